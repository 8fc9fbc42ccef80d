//! Merges everything that a supervising process waits for into one channel: children becoming ready
//! or exiting, signals, and control requests.

use std::fs;
use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use super::control::PendingControl;
use super::server_line::Departure;

/// The signal with which a supervisor stops children that ignore SIGTERM and SIGINT. We chose one
/// that no batch system sends to a job.
pub(crate) const PRIVATE_STOP_SIGNAL: Signal = Signal::POWER;

/// Returns the signals that request a graceful shutdown. They include SIGHUP, which is sent when
/// the terminal is closed, unless it is being ignored, as under `nohup`.
pub(crate) fn stop_signals() -> Vec<i32> {
    let mut signals = vec![SIGINT, SIGTERM];
    if !is_ignored(SIGHUP) {
        signals.push(SIGHUP);
    }
    signals
}

/// Whether this process ignores `signal`. We read the `SigIgn` mask described in
/// proc_pid_status(5).
pub(crate) fn is_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| (mask >> (signal - 1)) & 1 == 1)
}

/// An event for the main thread. A `pid` identifies a child. `Exited` is always a child's last
/// event, and its PID can be reused only once the child has been reaped.
#[derive(Debug)]
pub(crate) enum ProcessEvent {
    /// A child has printed its first line on stdout, which means that it has started up.
    Ready { pid: u32, line: String },
    /// A child has exited and been reaped.
    Exited {
        pid: u32,
        status: ExitStatus,
        /// Set if the child exited on purpose, because its server was removed from the cluster or
        /// moved to another machine.
        departure: Option<Departure>,
    },
    /// A request has arrived at the control socket.
    Control(PendingControl),
    /// A signal has asked this process to stop.
    Signal { signal: i32 },
}

/// The main thread's event channel, and the thread that forwards signals to it. Dropping this stops
/// that thread.
#[derive(Debug)]
pub(crate) struct Events {
    sender: Sender<ProcessEvent>,
    receiver: Receiver<ProcessEvent>,
    /// The first stop signal that we received, or 0 if there was none. Relaxed ordering is enough,
    /// because it doesn't guard any other data.
    stop_signal: Arc<AtomicI32>,
    signals: Handle,
    thread: Option<JoinHandle<()>>,
}

impl Events {
    /// Creates the event channel, and starts a thread that catches `signals` and forwards them as
    /// events.
    pub(crate) fn listen(signals: &[i32]) -> io::Result<Events> {
        let mut signals = Signals::new(signals)?;
        let (sender, receiver) = channel();
        let stop_signal = Arc::new(AtomicI32::new(0));
        let handle = signals.handle();
        let forward = {
            let sender = sender.clone();
            let stop_signal = Arc::clone(&stop_signal);
            move || {
                for signal in signals.forever() {
                    let _ = stop_signal.compare_exchange(
                        0,
                        signal,
                        Ordering::Relaxed,
                        Ordering::Relaxed,
                    );
                    // This fails only if the receiver is gone, in which case we are shutting down
                    // anyway.
                    let _ = sender.send(ProcessEvent::Signal { signal });
                }
            }
        };
        let thread = std::thread::Builder::new()
            .name("signals".into())
            .spawn(forward)?;
        Ok(Events {
            sender,
            receiver,
            stop_signal,
            signals: handle,
            thread: Some(thread),
        })
    }

    /// Returns the first stop signal that this process received, if any.
    pub(crate) fn stop_signal(&self) -> Option<i32> {
        Some(self.stop_signal.load(Ordering::Relaxed)).filter(|signal| *signal != 0)
    }

    /// Waits for the next event.
    pub(crate) fn next(&self) -> ProcessEvent {
        self.receiver.recv().expect("this struct holds a sender")
    }

    /// Waits for the next event, or returns `None` when `deadline` passes.
    pub(crate) fn next_before(&self, deadline: Instant) -> Option<ProcessEvent> {
        let left = deadline.saturating_duration_since(Instant::now());
        match self.receiver.recv_timeout(left) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => unreachable!("this struct holds a sender"),
        }
    }

    pub(crate) fn sender(&self) -> Sender<ProcessEvent> {
        self.sender.clone()
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.signals.close();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
