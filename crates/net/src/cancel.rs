//! Waits that end before their deadline because the program gives up, for example after Ctrl-C.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Interval in which a waiting thread asks whether the program has cancelled.
const INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// Whether the last answer in this thread was yes. Then the next wait asks before it begins, so
    /// a call with several waits ends as quickly as one wait.
    static WAS_CANCELLED: Cell<bool> = const { Cell::new(false) };
    /// In a helper thread: whether the call for which it works was cancelled. Then the program is
    /// not asked.
    static CALL: RefCell<Option<Arc<AtomicBool>>> = const { RefCell::new(None) };
}

/// A question to the program: whether to give up waiting.
///
/// Each thread that waits asks it about every 50 ms. Calls that need not wait never ask. The answer
/// must stay `true` until the call has returned. By default, nothing is cancelled.
///
/// ```
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicBool, Ordering};
/// let stop = Arc::new(AtomicBool::new(false)); // set by the handler of Ctrl-C
/// let cancellation = mcomp_net::Cancellation::when(move || stop.load(Ordering::Relaxed));
/// ```
#[derive(Clone, Default)]
pub struct Cancellation(Option<Arc<dyn Fn() -> bool + Send + Sync>>);

/// Error of a wait that the program has cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the program has cancelled the call")]
pub struct Cancelled;

impl Cancellation {
    /// Cancels waits while `is_cancelled` returns `true`. It is called by the thread that waits.
    pub fn when(is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> Cancellation {
        Cancellation(Some(Arc::new(is_cancelled)))
    }

    /// Asks the program.
    pub fn check(&self) -> Result<(), Cancelled> {
        let Some(ask) = &self.0 else { return Ok(()) };
        // Relaxed: the answer orders nothing.
        let of_call = CALL.with_borrow(|call| {
            call.as_ref()
                .map(|is_cancelled| is_cancelled.load(Ordering::Relaxed))
        });
        let is_cancelled = of_call.unwrap_or_else(|| ask());
        WAS_CANCELLED.set(is_cancelled);
        if is_cancelled { Err(Cancelled) } else { Ok(()) }
    }

    /// Lets the next wait of this thread begin before it asks. For commands that clean up after a
    /// cancelled call.
    pub fn begin_anew() {
        WAS_CANCELLED.set(false);
    }

    /// Asks the program if this thread's last wait was cancelled. Call this before a wait.
    #[inline]
    pub fn check_again(&self) -> Result<(), Cancelled> {
        if self.0.is_some() && WAS_CANCELLED.get() {
            self.check()
        } else {
            Ok(())
        }
    }

    /// Maximum time for one system call, of `left` until the deadline.
    #[inline]
    pub fn step(&self, left: Duration) -> Duration {
        if self.0.is_some() {
            left.min(INTERVAL)
        } else {
            left
        }
    }

    /// Calls `wait` with the time for which it may block, until it returns a value. Returns `None`
    /// at the deadline.
    pub fn wait<T>(
        &self,
        deadline: Instant,
        mut wait: impl FnMut(Duration) -> Option<T>,
    ) -> Result<Option<T>, Cancelled> {
        self.check_again()?;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let value = wait(self.step(left));
            if value.is_some() || Instant::now() >= deadline {
                return Ok(value);
            }
            self.check()?;
        }
    }

    /// Sleeps for `time`.
    pub fn sleep(&self, time: Duration) -> Result<(), Cancelled> {
        self.wait(Instant::now() + time, |time| {
            std::thread::sleep(time);
            None::<()>
        })?;
        self.check()
    }
}

/// Threads that work for one call. Only the calling thread asks the program whether to cancel,
/// because the answer may depend on the thread.
#[derive(Clone, Debug)]
pub struct HelperThreads {
    cancellation: Cancellation,
    is_cancelled: Arc<AtomicBool>,
}

impl HelperThreads {
    /// Begins a call with helper threads.
    pub fn new(cancellation: &Cancellation) -> HelperThreads {
        HelperThreads {
            cancellation: cancellation.clone(),
            is_cancelled: Arc::default(),
        }
    }

    /// Makes the present thread a helper. Its waits end when the call is cancelled.
    pub fn join(&self) {
        CALL.set(Some(Arc::clone(&self.is_cancelled)));
    }

    /// Next value of the helpers, or `None` when they have dropped their senders. If the program
    /// cancels meanwhile, the helpers stop waiting, so this ends soon.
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

/// Whether `error` comes from [`Cancelled`].
pub(crate) fn is_cancelled(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<Cancelled>())
}

/// Whether a socket has reached its timeout.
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

    #[test]
    fn a_wait_ends_soon_after_the_program_cancels() {
        let asked = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&asked);
        let cancellation = Cancellation::when(move || count.fetch_add(1, Relaxed) >= 2);
        let began = Instant::now();
        assert_eq!(cancellation.sleep(Duration::from_secs(60)), Err(Cancelled));
        assert!(began.elapsed() >= 3 * INTERVAL && began.elapsed() < Duration::from_secs(30));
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
                helpers.join();
                let _ = send.send(1);
                let _ = send.send(
                    cancellation
                        .sleep(Duration::from_secs(60))
                        .map_or(2, |()| 3),
                );
                drop(send);
            });
            assert_eq!(
                [(); 3].map(|()| helpers.receive(&receive)),
                [Some(1), Some(2), None]
            );
        });
    }
}
