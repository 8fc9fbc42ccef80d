//! Waits for words of shared memory.
//!
//! One kernel cannot wake the threads of another. So a waiter only loads, and sleeps in between. A
//! load of a cached page costs no message, and the store of another machine takes the page away. A
//! sleep lasts an eighth of the time waited so far, and at most 10 ms. So a wait is at most an
//! eighth longer than necessary, and a long one costs a hundred loads a second.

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
/// Size of the kernel's mask of signals.
const MASK_BYTES: usize = 8;
/// Bits of a thread id, see `PID_MAX_LIMIT` in proc(5).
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

/// `struct _pthread_cleanup_buffer` of glibc.
type CleanupBuffer = MaybeUninit<[usize; 4]>;

thread_local! {
    /// 0 before its first use.
    static THREAD: Cell<u32> = const { Cell::new(0) };
}

/// A pointer of the program to a pthread object. `T` lays atomics over its bytes.
#[repr(transparent)]
pub(crate) struct Object<T>(pub(crate) *mut T);

impl<T> Clone for Object<T> {
    fn clone(&self) -> Object<T> {
        *self
    }
}

impl<T> Copy for Object<T> {}

impl<T> Object<T> {
    /// Does `work` if the object lies in shared memory.
    #[inline]
    pub(crate) fn if_shared<R>(self, work: impl FnOnce(&T, &View) -> R) -> Option<R> {
        // SAFETY: the caller of the C function has passed an object, and `T` has only atomics.
        views::at(self.0).map(|view| work(unsafe { &*self.0 }, &view))
    }
}

/// The owner of a lock. Thread ids repeat between machines, so it begins with the tag of the
/// mapping.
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

/// The thread has another id in the child of a fork.
pub(crate) fn forget_thread() {
    THREAD.set(0);
}

/// A time of the program: null, or a pointer that is valid during the call.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Time(pub(crate) *const timespec);

/// The end of a wait.
#[derive(Clone, Copy)]
pub(crate) enum Limit {
    Never,
    /// There is one attempt.
    Now,
    At(clockid_t, timespec),
    After(timespec),
}

impl Time {
    pub(crate) fn on(self, clock: clockid_t) -> Limit {
        self.get()
            .map_or(Limit::Never, |time| Limit::At(clock, time))
    }

    pub(crate) fn relative(self) -> Limit {
        self.get().map_or(Limit::Never, Limit::After)
    }

    fn get(self) -> Option<timespec> {
        // SAFETY: see the type.
        unsafe { self.0.as_ref().copied() }
    }
}

/// A wait in progress. It has no destructor, so a cancellation may unwind through it.
pub(crate) struct Wait {
    limit: Limit,
    /// Set by the first sleep.
    began: Option<Instant>,
}

impl Wait {
    pub(crate) fn new(limit: Limit) -> Wait {
        Wait { limit, began: None }
    }

    pub(crate) fn has_limit(&self) -> bool {
        !matches!(self.limit, Limit::Never)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    /// Time until the limit.
    ///
    /// # Errors
    /// `EBUSY` for [`Limit::Now`], `ETIMEDOUT`, or `EINVAL` for a wrong time or clock.
    pub(crate) fn left(&self) -> Result<Duration, c_int> {
        let left = match self.limit {
            Limit::Never => Duration::MAX,
            Limit::Now => return Err(libc::EBUSY),
            Limit::At(clock, time) => duration(time)?.saturating_sub(duration(now(clock)?)?),
            Limit::After(time) => duration(time)?.saturating_sub(self.elapsed()),
        };
        if left.is_zero() {
            Err(libc::ETIMEDOUT)
        } else {
            Ok(left)
        }
    }

    /// Sleeps once. The errors are those of [`Wait::left`].
    pub(crate) fn sleep(&mut self) -> Result<(), c_int> {
        self.sleep_with(None).map(drop)
    }

    /// Sleeps with this mask of signals, and returns whether a handler has run.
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
        // SAFETY: there are no descriptors, and the other pointers are valid or null. ppoll(3)
        // would be a cancellation point.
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

    /// Like [`Wait::until`], and fails with `EINTR` where a system call would. A handler could run
    /// unnoticed between two sleeps, so its signal is blocked there. `is_done` gets the cleanup for
    /// a cancellation.
    pub(crate) fn until_interrupted(
        mut self,
        is_done: impl Fn(&Wait, &dyn Fn()) -> bool,
    ) -> Result<(), c_int> {
        if is_done(&self, &|| {}) {
            return Ok(());
        }
        self.left()?;
        let earlier = interrupting_signals(self.has_limit())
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

    /// Sleeps until `is_done`. Returns 0, or an error of [`Wait::left`].
    pub(crate) fn until(mut self, mut is_done: impl FnMut() -> bool) -> c_int {
        while !is_done() {
            if let Err(code) = self.sleep() {
                return code;
            }
        }
        0
    }
}

/// Ends the thread if the program has cancelled it. `cleanup` runs before the handlers of the
/// program then.
pub(crate) fn allow_cancellation(mut cleanup: &dyn Fn()) {
    extern "C" fn run(cleanup: *mut c_void) {
        // SAFETY: the argument below, whose frame still exists.
        unsafe { (*cleanup.cast::<&dyn Fn()>())() }
    }
    let mut buffer = CleanupBuffer::uninit();
    // SAFETY: the buffer and the argument outlive their registration. No caller in this library has
    // a value with a destructor.
    unsafe {
        _pthread_cleanup_push(&raw mut buffer, run, (&raw mut cleanup).cast());
        pthread_testcancel();
        _pthread_cleanup_pop(&raw mut buffer, 0);
    }
}

/// Changes the mask of this thread, and returns the earlier one.
pub(crate) fn set_mask(how: c_int, signals: &sigset_t) -> sigset_t {
    let mut earlier = MaybeUninit::zeroed();
    // SAFETY: the call writes only the earlier mask, and zeros are an empty one.
    unsafe {
        libc::pthread_sigmask(how, signals, earlier.as_mut_ptr());
        earlier.assume_init()
    }
}

/// The signals whose handlers end a wait, if there are any. A sleep does not tell which signal has
/// ended it, but a program with such a handler must expect `EINTR`.
fn interrupting_signals(has_limit: bool) -> Option<sigset_t> {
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
        // SAFETY: the calls write only the action and the set. Zeros are the default action, and
        // the empty set.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, ptr::null(), &raw mut action);
            let has_handler = ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction);
            if has_handler && (has_limit || action.sa_flags & libc::SA_RESTART == 0) {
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
    // SAFETY: the call writes only the time.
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
