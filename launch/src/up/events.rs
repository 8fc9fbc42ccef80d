//! Merges everything that a supervising process waits for into one channel: children becoming ready
//! or exiting, signals, and control requests.

use std::io;
use std::process::ExitStatus;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::control::PendingControl;
use super::server_line::{Departure, SegmentOrigin};
use crate::interrupt::{self, Caught, Guard, Response};

/// How long the main thread has to take a signal from the event channel. After that we assume that
/// it is stuck, for example writing to a full pipe, and terminate the process. Our child processes
/// then stop by themselves.
pub(crate) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The signal with which a supervisor stops its children, which ignore SIGTERM and SIGINT. We chose
/// one that no batch system sends to a job.
pub const PRIVATE_STOP_SIGNAL: Signal = Signal::POWER;

/// The signal that stops the snapshot master ahead of all other processes of its cluster, so that
/// it takes a last snapshot. Linux itself never sends it.
pub const CLUSTER_STOP_SIGNAL: Signal = Signal::STKFLT;

/// Returns the signals that request a graceful shutdown. They include SIGHUP, which is sent when
/// the terminal is closed, unless it is being ignored, as under `nohup`.
pub fn stop_signals() -> Vec<i32> {
    let mut signals = vec![SIGINT, SIGTERM];
    signals.extend(interrupt::unless_ignored(&[SIGHUP]));
    signals
}

/// An event for the main thread. A `pid` identifies a child. `Exited` is always a child's last
/// event, and its PID can be reused only once the child has been reaped.
#[derive(Debug)]
pub(crate) enum ProcessEvent {
    /// A child has printed its first line on stdout, which means that it has started up.
    Ready {
        pid: u32,
        segment: Option<SegmentOrigin>,
    },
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
    /// A child has logged this message, which the user of a scratch cluster needs to see.
    Warning(String),
    /// A signal has asked this process to stop.
    Signal { signal: i32 },
}

/// The main thread's event channel. Signals are delivered as events for as long as this value
/// exists. The process must exit soon after it drops this value.
#[derive(Debug)]
pub(crate) struct Events {
    sender: Sender<ProcessEvent>,
    receiver: Receiver<ProcessEvent>,
    _signals: Guard,
}

impl Events {
    /// Creates the event channel, and forwards `signals` to it as events, except for those that
    /// only [echo](is_echo) the previous one.
    pub(crate) fn listen(signals: &[i32]) -> io::Result<Events> {
        let mut previous = None;
        Events::with_handler(signals, move |signal, events| {
            let was_echo = previous.is_some_and(|previous| is_echo(previous, signal));
            if signal != SIGHUP || previous.is_none() {
                previous = Some(signal);
            }
            if was_echo {
                return Response::Handled;
            }
            // This fails only if the receiver is gone, in which case we are shutting down anyway.
            let _ = events.send(ProcessEvent::Signal { signal });
            Response::Deferred(RECEIVE_TIMEOUT)
        })
    }

    /// Creates the event channel. `handler` gets each of `signals`, as for [`interrupt::catch`],
    /// and decides which events to send.
    pub(crate) fn with_handler(
        signals: &[i32],
        mut handler: impl FnMut(i32, &Sender<ProcessEvent>) -> Response + Send + 'static,
    ) -> io::Result<Events> {
        let (sender, receiver) = channel();
        let events = sender.clone();
        let handle = move |Caught { signal, .. }| handler(signal, &events);
        Ok(Events {
            sender,
            receiver,
            _signals: interrupt::catch(signals, handle)?.until_exit(),
        })
    }

    /// Waits for the next event, or returns `None` when `deadline` passes.
    pub(crate) fn next_before(&self, deadline: Instant) -> Option<ProcessEvent> {
        let left = deadline.saturating_duration_since(Instant::now());
        // This struct holds a sender, so the only error is the timeout.
        let event = self.receiver.recv_timeout(left).ok()?;
        if matches!(event, ProcessEvent::Signal { .. }) {
            interrupt::acknowledge();
        }
        Some(event)
    }

    pub(crate) fn sender(&self) -> Sender<ProcessEvent> {
        self.sender.clone()
    }
}

/// Whether `signal` belongs to the same request as the `previous` one. Otherwise somebody insists,
/// and we kill our children, even during their final snapshot.
///
/// When systemd ends a login session, it sends SIGTERM and SIGHUP, which we can see in either
/// order. A terminal that closes can cause one SIGHUP from the shell and one from the kernel.
fn is_echo(previous: i32, signal: i32) -> bool {
    signal == SIGHUP || (previous, signal) == (SIGHUP, SIGTERM)
}
