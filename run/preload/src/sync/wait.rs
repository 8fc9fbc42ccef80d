//! Waiting for a word in shared memory to change, by polling.
//!
//! One machine's kernel can't wake threads on another, so a waiter alternates between loading the
//! word and sleeping. That is cheap: loading from a cached page sends no message, and a store on
//! another machine invalidates the page, so the next load sees the new value.
//!
//! Each sleep lasts an eighth of the time waited so far, between 10 µs and 10 ms. So polling
//! prolongs a wait by about an eighth at most, and a long wait costs 100 loads per second.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr;
use std::time::{Duration, Instant};

use libc::{clockid_t, sigset_t, timespec};

use crate::failure::{errno, set_errno};
use crate::views::{self, View};

const SLEEP_MIN: Duration = Duration::from_micros(10);
const SLEEP_MAX: Duration = Duration::from_millis(10);
/// The size of the kernel's signal mask, which is smaller than glibc's `sigset_t`.
const MASK_BYTES: usize = 8;
/// The number of bits that a thread ID can occupy; see `PID_MAX_LIMIT` in proc(5).
pub(crate) const THREAD_BITS: u32 = 22;

unsafe extern "C-unwind" {
    fn pthread_testcancel();
}

unsafe extern "C" {
    fn _pthread_cleanup_push(
        buffer: *mut CleanupBuffer,
        routine: extern "C" fn(*mut c_void),
        argument: *mut c_void,
    );
    fn _pthread_cleanup_pop(buffer: *mut CleanupBuffer, executes: c_int);
}

/// Storage for glibc's `struct _pthread_cleanup_buffer`.
type CleanupBuffer = MaybeUninit<[usize; 4]>;

thread_local! {
    /// This thread's cached thread ID, or 0 if we haven't looked it up yet.
    static THREAD: Cell<u32> = const { Cell::new(0) };
}

/// The program's pointer to a synchronization object, such as a mutex. `T` describes our layout for
/// the object's bytes, and consists of atomics.
#[repr(transparent)]
pub(crate) struct SyncPtr<T>(pub(crate) *mut T);

impl<T> Clone for SyncPtr<T> {
    fn clone(&self) -> SyncPtr<T> {
        *self
    }
}

impl<T> Copy for SyncPtr<T> {}

impl<T> SyncPtr<T> {
    /// Runs `work` if the pointer is inside a mapped shared object. Returns `None` otherwise, so
    /// that the caller can fall back to the C library.
    #[inline]
    pub(crate) fn if_shared<R>(self, work: impl FnOnce(&T, &View) -> R) -> Option<R> {
        // SAFETY: the program passed a pointer to a valid object. `T` contains only atomics, so
        // concurrent access is sound.
        views::at(self.0).map(|view| work(unsafe { &*self.0 }, &view))
    }
}

/// Returns the value that identifies the calling thread as a lock owner. Thread IDs aren't unique
/// across machines, so we prefix the ID with the mapping's random tag.
pub(crate) fn owner(view: &View) -> u64 {
    if THREAD.get() == 0 {
        THREAD.set(
            rustix::thread::gettid()
                .as_raw_nonzero()
                .get()
                .cast_unsigned(),
        );
    }
    (view.tag << THREAD_BITS) | u64::from(THREAD.get())
}

/// Clears the cached thread ID in a forked child, where the thread has a new ID.
pub(crate) fn forget_thread() {
    THREAD.set(0);
}

/// A timeout argument from the program: either null, or a pointer that is valid during the call.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Time(pub(crate) *const timespec);

/// When a wait times out.
#[derive(Clone, Copy)]
pub(crate) enum Timeout {
    Never,
    /// Try once without waiting, as `pthread_mutex_trylock` does.
    Now,
    At(clockid_t, timespec),
    After(timespec),
}

impl Time {
    pub(crate) fn on(self, clock: clockid_t) -> Timeout {
        self.get()
            .map_or(Timeout::Never, |time| Timeout::At(clock, time))
    }

    pub(crate) fn relative(self) -> Timeout {
        self.get().map_or(Timeout::Never, Timeout::After)
    }

    fn get(self) -> Option<timespec> {
        // SAFETY: a `Time` is either null or valid during the program's call.
        unsafe { self.0.as_ref().copied() }
    }
}

/// The state of a polling wait. It must not have a destructor, because thread cancellation can
/// unwind through it.
pub(crate) struct Wait {
    timeout: Timeout,
    /// When the first sleep began.
    began: Option<Instant>,
}

impl Wait {
    pub(crate) fn new(timeout: Timeout) -> Wait {
        Wait {
            timeout,
            began: None,
        }
    }

    pub(crate) fn has_timeout(&self) -> bool {
        !matches!(self.timeout, Timeout::Never)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    /// Returns the time remaining until the wait times out.
    ///
    /// # Errors
    /// `ETIMEDOUT` if no time remains, `EBUSY` for [`Timeout::Now`], and `EINVAL` for an invalid
    /// time or clock.
    pub(crate) fn left(&self) -> Result<Duration, c_int> {
        let left = match self.timeout {
            Timeout::Never => Duration::MAX,
            Timeout::Now => return Err(libc::EBUSY),
            Timeout::At(clock, time) => duration(time)?.saturating_sub(duration(now(clock)?)?),
            Timeout::After(time) => duration(time)?.saturating_sub(self.elapsed()),
        };
        if left.is_zero() {
            Err(libc::ETIMEDOUT)
        } else {
            Ok(left)
        }
    }

    /// Sleeps for one polling interval. Fails like [`Wait::left`] if the wait has timed out.
    pub(crate) fn sleep(&mut self) -> Result<(), c_int> {
        self.sleep_with(None).map(drop)
    }

    /// Sleeps for one polling interval, with `mask` as the temporary signal mask. Returns whether a
    /// signal handler interrupted the sleep.
    fn sleep_with(&mut self, mask: Option<&sigset_t>) -> Result<bool, c_int> {
        let time = (self.elapsed() / 8)
            .clamp(SLEEP_MIN, SLEEP_MAX)
            .min(self.left()?);
        self.began.get_or_insert_with(Instant::now);
        let mut time = timespec {
            tv_sec: 0,
            tv_nsec: time.subsec_nanos().into(),
        };
        let mask = mask.map_or(ptr::null(), ptr::from_ref);
        let earlier = errno();
        // SAFETY: we pass no descriptors, `time` is valid, and `mask` is valid or null. We make the
        // raw system call because glibc's `ppoll` is a cancellation point.
        let result = unsafe {
            libc::syscall(
                libc::SYS_ppoll,
                0_usize,
                0_usize,
                &raw mut time,
                mask,
                MASK_BYTES,
            )
        };
        set_errno(earlier);
        Ok(result != 0)
    }

    /// Like [`Wait::until`], but fails with `EINTR` when a signal would interrupt a blocking system
    /// call. We block such signals between sleeps, since their handlers could otherwise run without
    /// us noticing.
    ///
    /// `is_done` receives a closure that restores the signal mask, which it must run if the thread
    /// is cancelled.
    pub(crate) fn until_interrupted(
        mut self,
        is_done: impl Fn(&Wait, &dyn Fn()) -> bool,
    ) -> Result<(), c_int> {
        if is_done(&self, &|| {}) {
            return Ok(());
        }
        self.left()?;
        let earlier = interrupting_signals(self.has_timeout())
            .map(|signals| set_mask(libc::SIG_BLOCK, &signals));
        let restore = || {
            if let Some(mask) = &earlier {
                set_mask(libc::SIG_SETMASK, mask);
            }
        };
        let result = loop {
            match self.sleep_with(earlier.as_ref()) {
                Ok(true) if earlier.is_some() => break Err(libc::EINTR),
                Ok(_) if is_done(&self, &restore) => break Ok(()),
                Ok(_) => {}
                Err(code) => break Err(code),
            }
        };
        restore();
        result
    }

    /// Polls until `is_done` returns `true`. Returns 0, or the error code from [`Wait::left`] on
    /// timeout.
    pub(crate) fn until(mut self, mut is_done: impl FnMut() -> bool) -> c_int {
        while !is_done() {
            if let Err(code) = self.sleep() {
                return code;
            }
        }
        0
    }
}

/// Acts as a cancellation point: if the program has called pthread_cancel(3) on this thread, the
/// thread exits here. `cleanup` then runs before the program's own cleanup handlers.
pub(crate) fn allow_cancellation(cleanup: &dyn Fn()) {
    // SAFETY: cancellation unwinds through our callers, none of which holds a value with a
    // destructor.
    with_cleanup(cleanup, || unsafe { pthread_testcancel() });
}

/// Runs `work`. If the thread is cancelled meanwhile, `cleanup` runs before the program's own
/// cleanup handlers. We need this because Rust doesn't promise to run destructors in that case.
pub(crate) fn with_cleanup<T>(mut cleanup: &dyn Fn(), work: impl FnOnce() -> T) -> T {
    extern "C" fn run(cleanup: *mut c_void) {
        // SAFETY: the pointer refers to `cleanup` in the enclosing function, whose stack frame
        // still exists while cleanup handlers run.
        unsafe { (*cleanup.cast::<&dyn Fn()>())() }
    }
    let mut buffer = CleanupBuffer::uninit();
    // SAFETY: `buffer` and `cleanup` outlive their registration.
    unsafe { _pthread_cleanup_push(&raw mut buffer, run, (&raw mut cleanup).cast()) };
    let result = work();
    // SAFETY: `buffer` is this thread's latest registration.
    unsafe { _pthread_cleanup_pop(&raw mut buffer, 0) };
    result
}

/// Changes this thread's signal mask, and returns the previous mask.
pub(crate) fn set_mask(how: c_int, signals: &sigset_t) -> sigset_t {
    let mut earlier = MaybeUninit::zeroed();
    // SAFETY: the call writes only to `earlier`, which is already a valid empty set.
    unsafe {
        libc::pthread_sigmask(how, signals, earlier.as_mut_ptr());
        earlier.assume_init()
    }
}

/// Returns the signals that would interrupt a blocking call, or `None` if there are none. These are
/// the signals with a handler, except that `SA_RESTART` handlers don't interrupt a call without a
/// timeout.
///
/// We can't tell which signal ended a sleep, so if any of these handlers is installed, every signal
/// causes `EINTR`. Such a program has to expect that error anyway.
fn interrupting_signals(has_timeout: bool) -> Option<sigset_t> {
    let faults = [
        libc::SIGSEGV,
        libc::SIGBUS,
        libc::SIGFPE,
        libc::SIGILL,
        libc::SIGABRT,
        libc::SIGTRAP,
        libc::SIGSYS,
    ];
    let mut found = None;
    for signal in (1..=libc::SIGSYS)
        .chain(libc::SIGRTMIN()..=libc::SIGRTMAX())
        .filter(|signal| !faults.contains(signal))
    {
        // SAFETY: the calls write only to `action` and to the set. All zeros is a valid value for
        // both.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, ptr::null(), &raw mut action);
            let has_handler = ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction);
            if has_handler && (has_timeout || action.sa_flags & libc::SA_RESTART == 0) {
                libc::sigaddset(found.get_or_insert(std::mem::zeroed()), signal);
            }
        }
    }
    found
}

fn now(clock: clockid_t) -> Result<timespec, c_int> {
    let mut time = timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    let is_valid = [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC].contains(&clock);
    // SAFETY: the call writes only to `time`.
    if is_valid && unsafe { libc::clock_gettime(clock, &raw mut time) } == 0 {
        Ok(time)
    } else {
        Err(libc::EINVAL)
    }
}

fn duration(timespec { tv_sec, tv_nsec }: timespec) -> Result<Duration, c_int> {
    let nanoseconds = u32::try_from(tv_nsec)
        .ok()
        .filter(|count| *count < 1_000_000_000)
        .ok_or(libc::EINVAL)?;
    Ok(u64::try_from(tv_sec).map_or(Duration::ZERO, |seconds| {
        Duration::new(seconds, nanoseconds)
    }))
}
