//! Signal handling and startup helpers for the long-running commands: `server`, `snapshotter`,
//! `gateway` and `pager`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use mcomp_config::{Config, ConfigError};
use mcomp_launch::interrupt::{self, Caught, Guard, Response};
use mcomp_launch::up::{CLUSTER_STOP_SIGNAL, PRIVATE_STOP_SIGNAL, exit_with_parent, stop_signals};
use mcomp_net::is_local;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use serde::Serialize;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::low_level::signal_name;

use crate::exit::CliError;
use crate::flags::ParentFlag;
use crate::globals::Globals;
use crate::output;

/// How long the main thread has to pick up a stop signal before we terminate the process, as if it
/// had crashed. The main thread doesn't check for signals during startup or a configuration reload,
/// so it could otherwise ignore them forever if it hangs there.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long [`print_status`] waits for stdout to become writable, for example if it is a full pipe.
const PRINT_TIMEOUT: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

/// The reason why [`StopSignals::next`] woke up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wakeup {
    /// A signal has asked the process to stop. `may_linger` is set for a SIGTERM to a process that
    /// `mcomp up` doesn't supervise. Such a process is allowed to delay its shutdown, for example
    /// while the cluster still needs it.
    Stop { may_linger: bool },
    /// SIGHUP has requested a configuration reload.
    Reload,
    /// Another thread has called [`Waker::wake`].
    Woken,
}

/// Receives the signals that request a graceful shutdown (SIGINT and SIGTERM) or a reload (SIGHUP).
/// They are caught as soon as this value is created, so that a signal during startup isn't lost.
#[derive(Debug)]
pub(crate) struct StopSignals {
    /// Receives the number of each caught signal, or `None` when the [`Waker`] wakes us up.
    signals: Receiver<Option<i32>>,
    _guard: Guard,
    /// If set, we don't terminate the process when a stop signal goes unhandled for
    /// [`RECEIVE_TIMEOUT`].
    is_patient: Arc<AtomicBool>,
    waker: Arc<Waker>,
    /// Whether we have received a SIGHUP that we haven't reported as [`Wakeup::Reload`] yet.
    wants_reload: bool,
    /// Whether a parent such as `mcomp up` supervises this process, and so decides the order in
    /// which processes stop.
    is_supervised: bool,
    /// Whether that parent has told us that all servers stop after us.
    is_cluster_stopping: bool,
    /// Whether closing the terminal should stop the process. This is true if it was started on a
    /// terminal, without `nohup`, and its parent doesn't decide when it stops.
    stops_with_terminal: bool,
}

/// Lets another thread wake the thread that is waiting in [`StopSignals::next`].
#[derive(Debug)]
pub(crate) struct Waker {
    sender: Sender<Option<i32>>,
    is_woken: AtomicBool,
}

impl Waker {
    pub(crate) fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            // If sending fails, the receiver is gone, so there is nobody to wake.
            let _ = self.sender.send(None);
        }
    }

    /// Clears the wakeup flag, and returns whether it was set.
    pub(crate) fn reset(&self) -> bool {
        self.is_woken.swap(false, Ordering::SeqCst)
    }
}

impl StopSignals {
    /// Starts catching SIGHUP, SIGINT and SIGTERM. If `--die-with` was given, also asks the kernel
    /// to send us a stop signal when our parent exits.
    pub(crate) fn catch(parent: ParentFlag) -> anyhow::Result<StopSignals> {
        let stops_with_terminal =
            !parent.ignore_job_signals && stop_signals().contains(&SIGHUP) && has_terminal();
        let mut stop_signal = Signal::TERM;
        let mut numbers = vec![SIGHUP, SIGINT, SIGTERM];
        if parent.ignore_job_signals {
            stop_signal = PRIVATE_STOP_SIGNAL;
            numbers.extend([stop_signal, CLUSTER_STOP_SIGNAL].map(Signal::as_raw));
        }
        let (sender, signals) = channel();
        let waker = Arc::new(Waker {
            sender: sender.clone(),
            is_woken: AtomicBool::new(false),
        });
        let is_patient = Arc::new(AtomicBool::new(false));
        let has_no_timeout = Arc::clone(&is_patient);
        let handler = move |Caught { signal, .. }| {
            // Batch schedulers and systemd send these signals to every process of a job. If our
            // parent has asked for it, we ignore them and keep running until the parent stops us.
            if parent.ignore_job_signals && [SIGINT, SIGTERM].contains(&signal) {
                return Response::Handled;
            }
            let _ = sender.send(Some(signal));
            if signal == SIGHUP || has_no_timeout.load(Ordering::SeqCst) {
                Response::Handled
            } else {
                Response::Deferred(RECEIVE_TIMEOUT)
            }
        };
        let _guard = interrupt::catch(&numbers, handler)
            .map_err(|error| CliError::io("catch signals", &error))?
            .until_exit();
        if let Some(pid) = parent.die_with {
            exit_with_parent(pid, stop_signal)?;
        }
        let is_supervised = parent.die_with.is_some();
        Ok(StopSignals {
            signals,
            _guard,
            is_patient,
            waker,
            wants_reload: false,
            is_supervised,
            is_cluster_stopping: false,
            stops_with_terminal,
        })
    }

    /// Turns off the timeout that terminates the process when the main thread doesn't pick up a
    /// stop signal in time. Passing false turns the timeout back on.
    pub(crate) fn set_patient(&self, is_patient: bool) {
        self.is_patient.store(is_patient, Ordering::SeqCst);
        if is_patient {
            // Cancel the timeout of a signal that has just arrived. The signal itself stays queued.
            interrupt::acknowledge();
        }
    }

    /// Keeps the process running when its terminal is closed.
    pub(crate) fn outlive_terminal(&mut self) {
        self.stops_with_terminal = false;
    }

    /// Whether a parent such as `mcomp up` supervises this process.
    pub(crate) fn is_supervised(&self) -> bool {
        self.is_supervised
    }

    /// Whether the stop signal was [`CLUSTER_STOP_SIGNAL`].
    pub(crate) fn is_cluster_stopping(&self) -> bool {
        self.is_cluster_stopping
    }

    pub(crate) fn waker(&self) -> Arc<Waker> {
        Arc::clone(&self.waker)
    }

    /// Waits for a signal or a wakeup, for at most `timeout`. Can spuriously return `None` before
    /// the timeout.
    pub(crate) fn next(&mut self, timeout: Option<Duration>) -> Option<Wakeup> {
        if let Some(wakeup) = self.pending() {
            return Some(wakeup);
        }
        if let Ok(Some(signal)) = self.signals.recv_timeout(timeout.unwrap_or(Duration::MAX))
            && let Some(stop) = self.receive(signal)
        {
            return Some(stop);
        }
        self.pending()
    }

    fn pending(&mut self) -> Option<Wakeup> {
        if let Some(stop) = self.pending_stop() {
            return Some(stop);
        }
        if self.waker.reset() {
            return Some(Wakeup::Woken);
        }
        if self.wants_reload {
            self.wants_reload = false;
            return Some(Wakeup::Reload);
        }
        None
    }

    /// Returns whether a stop signal has arrived, without blocking. This consumes the signal, so it
    /// is reported only once.
    pub(crate) fn is_stop_requested(&mut self) -> bool {
        self.pending_stop().is_some()
    }

    fn pending_stop(&mut self) -> Option<Wakeup> {
        while let Ok(message) = self.signals.try_recv() {
            if let Some(stop) = message.and_then(|signal| self.receive(signal)) {
                return Some(stop);
            }
        }
        None
    }

    /// Returns [`Wakeup::Stop`] for a stop signal, and otherwise remembers to reload.
    fn receive(&mut self, signal: i32) -> Option<Wakeup> {
        // SIGHUP normally requests a reload, but it is also sent when the terminal is closed. We
        // tell the two apart by checking whether the terminal is still there.
        if signal == SIGHUP && (!self.stops_with_terminal || has_terminal()) {
            self.wants_reload = true;
            return None;
        }
        interrupt::acknowledge();
        self.is_cluster_stopping |= signal == CLUSTER_STOP_SIGNAL.as_raw();
        tracing::info!(
            signal = signal_name(signal).unwrap_or("a signal"),
            "stopping"
        );
        Some(Wakeup::Stop {
            may_linger: signal == SIGTERM && !self.is_supervised,
        })
    }
}

fn has_terminal() -> bool {
    matches!(
        rustix::fs::open("/dev/tty", OFlags::CLOEXEC, Mode::empty()),
        Ok(_) | Err(Errno::MFILE)
    )
}

/// Determines this process's server ID. Validates `id` if one was given, and otherwise picks the
/// only server in mcomp.cfg whose address belongs to this machine.
pub(crate) fn own_id(config: &Config, id: Option<u32>) -> Result<u32, ConfigError> {
    match id {
        Some(id) => config.server(id).map(|_| id),
        None => config.own_id(is_local),
    }
}

/// Prints a status line such as "ready" on stdout, using `fields` for `--json` and `text`
/// otherwise. Errors are ignored, so that a closed stdout doesn't stop the process. If stdout stays
/// full, we drop the line, because a blocked write would keep the process from shutting down.
pub(crate) fn print_status(globals: &Globals, text: &str, fields: &impl Serialize) {
    let stdout = io::stdout();
    let mut writable = [PollFd::new(&stdout, PollFlags::OUT)];
    if retry_on_intr(|| poll(&mut writable, Some(&PRINT_TIMEOUT))) == Ok(0) {
        return tracing::warn!("stdout is full, so this line is missing there: {text}");
    }
    let _ = output::reply(globals.json, fields, text);
}

/// Raises the soft limit on open files to the hard limit. The default soft limit exists to protect
/// programs that use select(2), and is too low for the number of connections that mcomp.cfg allows.
pub(crate) fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // Failure isn't fatal. If the limit is too low, the server logs how many connections it can
    // handle.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
}
