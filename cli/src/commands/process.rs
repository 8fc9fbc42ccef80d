//! Code shared by the commands that run until a signal arrives: `server`, `snapshotter`, `gateway`
//! and `pager`.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mcomp_config::{Config, ConfigError};
use mcomp_net::is_local;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::SignalOnly;
use signal_hook::low_level::signal_name;

use crate::exit::CliError;
use crate::flags::ParentFlag;
use crate::globals::Globals;
use crate::output;
use crate::up::{end_with, stop_signals};

/// Reason why a wait for signals has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wakeup {
    /// A signal stops the process. `may_linger` allows a delay for the sake of the cluster.
    Stop { may_linger: bool },
    /// SIGHUP asks for a reload.
    Reload,
    /// Another thread has called [`Waker::wake`].
    Woken,
}

/// Signals that stop a process normally, and SIGHUP. They are caught from the creation of this
/// value, so that a signal during the start is not lost.
#[derive(Debug)]
pub(crate) struct StopSignals {
    signals: SignalDelivery<UnixStream, SignalOnly>,
    waker: Arc<Waker>,
    /// Whether SIGHUP has arrived and was not returned yet.
    wants_reload: bool,
    /// Whether a parent chooses the order in which processes stop.
    is_supervised: bool,
    /// Whether the process has started on a terminal, and without `nohup`.
    ends_with_terminal: bool,
}

/// Ends a wait for signals from another thread.
#[derive(Debug)]
pub(crate) struct Waker {
    socket: UnixStream,
    is_woken: AtomicBool,
}

impl Waker {
    pub(crate) fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            // Without the other end, no thread waits.
            let _ = (&self.socket).write(&[0]);
        }
    }

    /// Returns whether there was a call of `wake` since the last call of this function.
    pub(crate) fn reset(&self) -> bool {
        self.is_woken.swap(false, Ordering::SeqCst)
    }
}

impl StopSignals {
    /// Catches the signals. With `parent`, the kernel also sends SIGTERM when the parent ends.
    pub(crate) fn catch(parent: ParentFlag) -> anyhow::Result<StopSignals> {
        let ends_with_terminal = stop_signals().contains(&SIGHUP) && has_terminal();
        let caught = UnixStream::pair().and_then(|(read, write)| {
            let waker = Arc::new(Waker {
                socket: write.try_clone()?,
                is_woken: AtomicBool::new(false),
            });
            Ok((
                SignalDelivery::with_pipe(read, write, SignalOnly, [SIGHUP, SIGINT, SIGTERM])?,
                waker,
            ))
        });
        let (signals, waker) = caught.map_err(|error| CliError::io("catch signals", &error))?;
        if let Some(pid) = parent.die_with {
            end_with(pid)?;
        }
        let is_supervised = parent.die_with.is_some();
        Ok(StopSignals {
            signals,
            waker,
            wants_reload: false,
            is_supervised,
            ends_with_terminal,
        })
    }

    /// Lets the process continue when its terminal is closed.
    pub(crate) fn outlive_terminal(&mut self) {
        self.ends_with_terminal = false;
    }

    pub(crate) fn waker(&self) -> Arc<Waker> {
        Arc::clone(&self.waker)
    }

    /// Waits for at most `timeout`. May return `None` earlier.
    pub(crate) fn next(&mut self, timeout: Option<Duration>) -> Option<Wakeup> {
        if let Some(wakeup) = self.pending() {
            return Some(wakeup);
        }
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        // An interrupted wait is the same as one that ends early.
        let _ = poll(
            &mut [PollFd::new(self.signals.get_read(), PollFlags::IN)],
            timeout.as_ref(),
        );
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

    /// Returns whether a signal has arrived that stops the process. Each signal is returned once.
    pub(crate) fn has_come(&mut self) -> bool {
        self.pending_stop().is_some()
    }

    fn pending_stop(&mut self) -> Option<Wakeup> {
        for signal in self.signals.pending() {
            // A terminal that is closed sends SIGHUP too.
            if signal != SIGHUP || (self.ends_with_terminal && !has_terminal()) {
                tracing::info!(
                    signal = signal_name(signal).unwrap_or("a signal"),
                    "stopping"
                );
                return Some(Wakeup::Stop {
                    may_linger: signal == SIGTERM && !self.is_supervised,
                });
            }
            self.wants_reload = true;
        }
        None
    }
}

fn has_terminal() -> bool {
    matches!(
        rustix::fs::open("/dev/tty", OFlags::CLOEXEC, Mode::empty()),
        Ok(_) | Err(Errno::MFILE)
    )
}

/// The configured id, or that of the only server whose address belongs to this machine.
pub(crate) fn own_id(config: &Config, id: Option<u32>) -> Result<u32, ConfigError> {
    match id {
        Some(id) => config.server(id).map(|_| id),
        None => config.own_id(is_local),
    }
}

/// Prints that the process is ready. Ignores a closed stdout.
pub(crate) fn say_ready(globals: &Globals, text: &str, fields: &impl Serialize) {
    let _ = if globals.json {
        output::ok(fields)
    } else {
        output::line(text)
    };
}

/// Raises the soft limit on open files to the hard limit. The usual soft limit protects programs
/// that call select(2), and is too low for the connections that mcomp.cfg allows.
pub(crate) fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, a server prints how many connections it can serve.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
}
