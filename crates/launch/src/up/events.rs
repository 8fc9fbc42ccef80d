//! Merges everything that a supervising process waits for into one channel: children becoming ready
//! or exiting, signals, and control requests.

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::control::PendingControl;
use super::server_line::Departure;
use crate::interrupt::{self, Caught, Guard, Response};

/// How long the main thread has to take a signal from the event channel. After that we assume that
/// it is stuck, for example writing to a full pipe, and terminate the process. Our child processes
/// then stop by themselves.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The signal with which a supervisor stops children that ignore SIGTERM and SIGINT. We chose one
/// that no batch system sends to a job.
pub(crate) const PRIVATE_STOP_SIGNAL: Signal = Signal::POWER;

/// Returns the signals that request a graceful shutdown. They include SIGHUP, which is sent when
/// the terminal is closed, unless it is being ignored, as under `nohup`.
pub(crate) fn stop_signals() -> Vec<i32> {
    let mut signals = vec![SIGINT, SIGTERM];
    signals.extend(interrupt::unless_ignored(&[SIGHUP]));
    signals
}

/// An event for the main thread. A `pid` identifies a child. `Exited` is always a child's last
/// event, and its PID can be reused only once the child has been reaped.
#[derive(Debug)]
pub(crate) enum ProcessEvent {
    /// A child has printed its first line on stdout, which means that it has started up.
    Ready { pid: u32, line: String },
    /// A stopping snapshot process has begun its final snapshot.
    Saving { pid: u32 },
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
    /// The controller of a scratch cluster needs all children running, to save their memory.
    Revive,
    /// A signal has asked this process to stop.
    Signal { signal: i32 },
}

/// The main thread's event channel. Signals are delivered as events for as long as this value
/// exists.
#[derive(Debug)]
pub(crate) struct Events {
    sender: Sender<ProcessEvent>,
    receiver: Receiver<ProcessEvent>,
    /// The first stop signal that we received, or 0 if there was none. Relaxed ordering is enough,
    /// because it doesn't guard any other data.
    stop_signal: Arc<AtomicI32>,
    _signals: Guard,
}

impl Events {
    /// Creates the event channel, and forwards `signals` to it as events.
    pub(crate) fn listen(signals: &[i32]) -> io::Result<Events> {
        Events::listen_with_timeout(signals, RECEIVE_TIMEOUT)
    }

    /// Like [`Events::listen`], but uses `timeout` instead of [`RECEIVE_TIMEOUT`].
    pub(crate) fn listen_with_timeout(signals: &[i32], timeout: Duration) -> io::Result<Events> {
        let (sender, receiver) = channel();
        let stop_signal = Arc::new(AtomicI32::new(0));
        let forward = {
            let sender = sender.clone();
            let stop_signal = Arc::clone(&stop_signal);
            move |Caught { signal, .. }| {
                let relaxed = Ordering::Relaxed;
                let _ = stop_signal.compare_exchange(0, signal, relaxed, relaxed);
                // This fails only if the receiver is gone, in which case we are shutting down
                // anyway.
                let _ = sender.send(ProcessEvent::Signal { signal });
                Response::Deferred(timeout)
            }
        };
        Ok(Events {
            sender,
            receiver,
            stop_signal,
            _signals: interrupt::catch(signals, forward)?,
        })
    }

    /// Returns the first stop signal that this process received, if any.
    pub(crate) fn stop_signal(&self) -> Option<i32> {
        Some(self.stop_signal.load(Ordering::Relaxed)).filter(|signal| *signal != 0)
    }

    /// Waits for the next event.
    pub(crate) fn next(&self) -> ProcessEvent {
        acknowledged(self.receiver.recv().expect("this struct holds a sender"))
    }

    /// Waits for the next event, or returns `None` when `deadline` passes.
    pub(crate) fn next_before(&self, deadline: Instant) -> Option<ProcessEvent> {
        let left = deadline.saturating_duration_since(Instant::now());
        match self.receiver.recv_timeout(left) {
            Ok(event) => Some(acknowledged(event)),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => unreachable!("this struct holds a sender"),
        }
    }

    pub(crate) fn sender(&self) -> Sender<ProcessEvent> {
        self.sender.clone()
    }
}

fn acknowledged(event: ProcessEvent) -> ProcessEvent {
    if matches!(event, ProcessEvent::Signal { .. }) {
        interrupt::acknowledge();
    }
    event
}
