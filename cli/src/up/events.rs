//! Events of a process with children: exits of children, signals, and control requests, in one
//! channel.

use std::fs;
use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use super::control::PendingControl;
use super::server_line::Departure;

/// Signals that stop a process normally. SIGHUP arrives when the terminal is closed. It is left out
/// if it is ignored, as `nohup` arranges.
pub(crate) fn stop_signals() -> Vec<i32> {
    let mut signals = vec![SIGINT, SIGTERM];
    if !is_ignored(SIGHUP) {
        signals.push(SIGHUP);
    }
    signals
}

/// Whether this process ignores a signal, according to proc_pid_status(5).
pub(crate) fn is_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| (mask >> (signal - 1)) & 1 == 1)
}

/// An event. Process ids are those of children, and are not used again before the exit event, which
/// is the last event of a child.
#[derive(Debug)]
pub(crate) enum ProcessEvent {
    /// A child has printed its first line.
    Ready { pid: u32, line: String },
    /// A child has ended and was reaped.
    Exited {
        pid: u32,
        status: ExitStatus,
        /// The reason why the process has left this machine for good.
        departure: Option<Departure>,
    },
    /// A request has arrived at the control socket.
    Control(PendingControl),
    /// A signal asks this process to stop.
    Signal { signal: i32 },
}

/// The channel of events. Dropping it ends the handling of signals.
#[derive(Debug)]
pub(crate) struct Events {
    sender: Sender<ProcessEvent>,
    receiver: Receiver<ProcessEvent>,
    /// The first signal; 0 before. Relaxed: it orders no other memory.
    stop_signal: Arc<AtomicI32>,
    signals: Handle,
    thread: Option<JoinHandle<()>>,
}

impl Events {
    /// Handles `signals` from now on, in a thread of its own.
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
                    // This fails only if the process is ending anyway.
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

    /// The first signal that asked this process to stop.
    pub(crate) fn stop_signal(&self) -> Option<i32> {
        Some(self.stop_signal.load(Ordering::Relaxed)).filter(|signal| *signal != 0)
    }

    /// Waits for the next event.
    pub(crate) fn next(&self) -> ProcessEvent {
        self.receiver.recv().expect("this struct holds a sender")
    }

    /// Waits for the next event until `deadline`.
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
