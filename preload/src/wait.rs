//! Waits for words of shared memory.
//!
//! One kernel cannot wake the threads of another. So a waiter only loads, and sleeps in between. A load of a cached page costs no
//! message, and the store of another machine takes the page away. A sleep lasts an eighth of the time waited so far, and at most
//! 10 ms. So a wait is at most an eighth longer than necessary, and a long one costs a hundred loads a second.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr;
use std::time::{Duration, Instant};

use libc::{clockid_t, timespec};
use rustix::thread::{NanosleepRelativeResult, Timespec, nanosleep};

use crate::views::{self, View};

const SLEEP_MIN: Duration = Duration::from_micros(10);
const SLEEP_MAX: Duration = Duration::from_millis(10);
/// Bits of a thread id, see `PID_MAX_LIMIT` in proc(5).
pub(crate) const THREAD_BITS: u32 = 22;

unsafe extern "C-unwind" {
    fn pthread_testcancel();
}

unsafe extern "C" {
    fn _pthread_cleanup_push(buffer: *mut CleanupBuffer, routine: extern "C" fn(*mut c_void), argument: *mut c_void);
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

/// The owner of a lock. Thread ids repeat between machines, so it begins with the tag of the mapping.
pub(crate) fn owner(view: &View) -> u64 {
    if THREAD.get() == 0 {
        THREAD.set(rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned());
    }
    view.tag << THREAD_BITS | u64::from(THREAD.get())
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
        self.get().map_or(Limit::Never, |time| Limit::At(clock, time))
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
        if left.is_zero() { Err(libc::ETIMEDOUT) } else { Ok(left) }
    }

    /// Sleeps once, and returns whether the handler of a signal has run. The errors are those of [`Wait::left`].
    pub(crate) fn sleep(&mut self) -> Result<bool, c_int> {
        let time = (self.elapsed() / 8).clamp(SLEEP_MIN, SLEEP_MAX).min(self.left()?);
        self.began.get_or_insert_with(Instant::now);
        let slept = nanosleep(&Timespec { tv_sec: 0, tv_nsec: time.subsec_nanos().into() });
        Ok(matches!(slept, NanosleepRelativeResult::Interrupted(_)))
    }

    /// Like [`Wait::sleep`], and fails with `EINTR` where a system call would.
    pub(crate) fn sleep_interruptibly(&mut self) -> Result<(), c_int> {
        let is_interrupted = self.sleep()? && (self.has_limit() || has_interrupting_handler());
        if is_interrupted { Err(libc::EINTR) } else { Ok(()) }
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

/// Ends the thread if the program has cancelled it. `cleanup` runs before the handlers of the program then.
pub(crate) fn allow_cancellation(mut cleanup: &dyn Fn()) {
    extern "C" fn run(cleanup: *mut c_void) {
        // SAFETY: the argument below, whose frame still exists.
        unsafe { (*cleanup.cast::<&dyn Fn()>())() }
    }
    let mut buffer = CleanupBuffer::uninit();
    // SAFETY: the buffer and the argument outlive their registration. No caller in this library has a value with a destructor.
    unsafe {
        _pthread_cleanup_push(&raw mut buffer, run, (&raw mut cleanup).cast());
        pthread_testcancel();
        _pthread_cleanup_pop(&raw mut buffer, 0);
    }
}

/// A sleep does not tell which signal has ended it. A program that has a handler without `SA_RESTART` must expect `EINTR`.
fn has_interrupting_handler() -> bool {
    let is_fault =
        |signal: &c_int| [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGABRT].contains(signal);
    let signals = (1..=libc::SIGSYS).chain(libc::SIGRTMIN()..=libc::SIGRTMAX());
    signals.filter(|signal| !is_fault(signal)).any(|signal| {
        let mut action = MaybeUninit::<libc::sigaction>::zeroed();
        // SAFETY: the call only fills the action, and zeros are the default one.
        let action = unsafe {
            libc::sigaction(signal, ptr::null(), action.as_mut_ptr());
            action.assume_init()
        };
        ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction) && action.sa_flags & libc::SA_RESTART == 0
    })
}

fn now(clock: clockid_t) -> Result<timespec, c_int> {
    let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
    let is_valid = [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC].contains(&clock);
    // SAFETY: the call writes only the time.
    if is_valid && unsafe { libc::clock_gettime(clock, &raw mut time) } == 0 { Ok(time) } else { Err(libc::EINVAL) }
}

fn duration(timespec { tv_sec, tv_nsec }: timespec) -> Result<Duration, c_int> {
    let nanoseconds = u32::try_from(tv_nsec).ok().filter(|count| *count < 1_000_000_000).ok_or(libc::EINVAL)?;
    Ok(u64::try_from(tv_sec).map_or(Duration::ZERO, |seconds| Duration::new(seconds, nanoseconds)))
}
