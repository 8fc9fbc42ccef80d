//! Lets the application cancel blocking calls before their deadline, for example on Ctrl-C.
//!
//! Cancellation works by polling: long waits are split into short slices, and between slices we
//! call a function that the application provides.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// How often a waiting thread checks whether the application has cancelled the call.
const INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// Whether this thread's most recent cancellation check was positive. If so, the next wait
    /// checks again before it blocks, so that a call with several waits doesn't spend a whole
    /// polling interval in each.
    static WAS_CANCELLED: Cell<bool> = const { Cell::new(false) };
    /// Set only in helper threads: the cancellation flag of the call that this thread is working
    /// for. Helpers read this flag instead of invoking the application's callback.
    static CALL: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
}

/// An application callback that tells blocking calls to stop waiting. The default never cancels.
///
/// A waiting thread polls the callback about every 50 ms, and calls that don't have to wait
/// normally never invoke it. Once the callback returns `true`, it must keep doing so until the
/// cancelled call has returned.
///
/// ```
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicBool, Ordering};
/// let stop = Arc::new(AtomicBool::new(false)); // set by the handler of Ctrl-C
/// let cancellation = mcomp_net::Cancellation::when(move || stop.load(Ordering::Relaxed));
/// ```
#[derive(Clone, Default)]
pub struct Cancellation(Option<Arc<dyn Fn() -> bool + Send + Sync>>);

/// The error that a wait returns when the application has cancelled it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the program has cancelled the call")]
pub struct Cancelled;

impl Cancellation {
    /// Cancels waits for as long as `is_cancelled` returns `true`. The callback runs on the waiting
    /// thread.
    pub fn when(is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> Cancellation {
        Cancellation(Some(Arc::new(is_cancelled)))
    }

    /// Returns an error if the application has cancelled the current call.
    pub fn check(&self) -> Result<(), Cancelled> {
        let Some(ask) = &self.0 else { return Ok(()) };
        // Relaxed ordering suffices, because the flag synchronizes nothing else.
        let of_call = CALL.with_borrow(|call| {
            call.as_ref()
                .map(|is_cancelled| is_cancelled.load(Ordering::Relaxed))
        });
        let is_cancelled = of_call.unwrap_or_else(|| ask());
        WAS_CANCELLED.set(is_cancelled);
        if is_cancelled { Err(Cancelled) } else { Ok(()) }
    }

    /// Forgets that this thread's last wait was cancelled, so that its next wait runs for one
    /// polling interval before checking again. This gives a cancelled call a brief chance to clean
    /// up.
    pub fn reset_thread() {
        WAS_CANCELLED.set(false);
    }

    /// Checks for cancellation, but only if this thread's previous check was positive. Call this
    /// before blocking, so that an already cancelled call fails immediately.
    #[inline]
    pub fn check_if_already_cancelled(&self) -> Result<(), Cancelled> {
        if self.0.is_some() && WAS_CANCELLED.get() {
            self.check()
        } else {
            Ok(())
        }
    }

    /// Returns how long the next system call is allowed to block, given the time `left` until the
    /// deadline. If the call can be cancelled, this is at most one polling interval.
    #[inline]
    pub fn max_wait(&self, left: Duration) -> Duration {
        if self.0.is_some() {
            left.min(INTERVAL)
        } else {
            left
        }
    }

    /// Calls `wait` repeatedly until it returns a value, checking for cancellation in between. The
    /// argument tells `wait` how long it is allowed to block. Returns `None` if the deadline passes
    /// first.
    pub fn wait<T>(
        &self,
        deadline: Instant,
        mut wait: impl FnMut(Duration) -> Option<T>,
    ) -> Result<Option<T>, Cancelled> {
        self.check_if_already_cancelled()?;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let value = wait(self.max_wait(left));
            if value.is_some() || Instant::now() >= deadline {
                return Ok(value);
            }
            self.check()?;
        }
    }

    /// Sleeps for `time`, or returns an error early if the call is cancelled.
    pub fn sleep(&self, time: Duration) -> Result<(), Cancelled> {
        self.wait(Instant::now() + time, |time| {
            std::thread::sleep(time);
            None::<()>
        })?;
        self.check()
    }
}

/// Propagates cancellation to the helper threads that work on one call. Only the calling thread
/// polls the application's callback, because the result may depend on which thread invokes it. The
/// helpers read a shared flag.
#[derive(Clone, Debug)]
pub struct HelperThreads {
    cancellation: Cancellation,
    is_cancelled: Arc<AtomicBool>,
}

impl HelperThreads {
    /// Creates the shared cancellation state for one call's helper threads.
    pub fn new(cancellation: &Cancellation) -> HelperThreads {
        HelperThreads {
            cancellation: cancellation.clone(),
            is_cancelled: Arc::default(),
        }
    }

    /// Registers the current thread as a helper, so that its waits are aborted when the call is
    /// cancelled.
    pub fn register_current_thread(&self) {
        CALL.set(Some(Arc::clone(&self.is_cancelled)));
    }

    /// Waits for the next value from the helper threads. Returns `None` once they have all dropped
    /// their senders.
    ///
    /// While waiting, we poll for cancellation and pass it on to the helpers. They then abort their
    /// own waits, so this returns promptly.
    pub fn receive<T>(&self, helpers: &Receiver<T>) -> Option<T> {
        loop {
            match helpers.recv_timeout(INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {
                    let is_cancelled = self.cancellation.check().is_err();
                    self.is_cancelled.fetch_or(is_cancelled, Ordering::Relaxed);
                }
                received => return received.ok(),
            }
        }
    }
}

impl fmt::Debug for Cancellation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() {
            "Cancellation::when(..)"
        } else {
            "Cancellation::default()"
        })
    }
}

impl From<Cancelled> for io::Error {
    fn from(error: Cancelled) -> io::Error {
        io::Error::other(error)
    }
}

/// Whether `error` wraps [`Cancelled`].
pub(crate) fn is_cancelled(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Cancelled>())
}

/// Whether `error` is a socket timeout, which can be reported as either `WouldBlock` or `TimedOut`.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    )
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
    use std::sync::mpsc::channel;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_wait_ends_soon_after_the_program_cancels() {
        let asked = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&asked);
        let cancellation = Cancellation::when(move || count.fetch_add(1, Relaxed) >= 2);
        let began = Instant::now();
        assert_eq!(cancellation.sleep(HOUR), Err(Cancelled));
        assert!(began.elapsed() >= 3 * INTERVAL);
        assert_eq!(
            cancellation.wait(Instant::now() + INTERVAL, |_| -> Option<()> {
                unreachable!()
            }),
            Err(Cancelled)
        );
        assert_eq!(asked.load(Relaxed), 4);
    }

    #[test]
    fn a_thread_can_wait_again_after_a_cancelled_call() {
        let stop = Arc::new(AtomicBool::new(true));
        let of_hook = Arc::clone(&stop);
        let cancellation = Cancellation::when(move || of_hook.load(Relaxed));
        assert_eq!(cancellation.sleep(Duration::ZERO), Err(Cancelled));
        stop.store(false, Relaxed);
        assert_eq!(cancellation.sleep(Duration::ZERO), Ok(()));
        assert_eq!(cancellation.wait(Instant::now(), |_| Some(7)), Ok(Some(7)));
        assert_eq!(
            Cancellation::default().wait(Instant::now(), |_| None::<()>),
            Ok(None)
        );
    }

    #[test]
    fn helpers_stop_when_their_call_is_cancelled() {
        let caller = std::thread::current().id();
        let cancellation = Cancellation::when(move || std::thread::current().id() == caller);
        let helpers = HelperThreads::new(&cancellation);
        std::thread::scope(|scope| {
            let (send, receive) = channel();
            scope.spawn(|| {
                helpers.register_current_thread();
                let _ = send.send(1);
                let _ = send.send(cancellation.sleep(HOUR).map_or(2, |()| 3));
                drop(send);
            });
            assert_eq!(
                [(); 3].map(|()| helpers.receive(&receive)),
                [Some(1), Some(2), None]
            );
        });
    }
}
