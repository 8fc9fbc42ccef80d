//! The main thread of a long-running process: reloads after SIGHUP, and messages to systemd.
//!
//! A reload checks mcomp.cfg, the secret and the certificates first. If one of them is invalid or
//! would cut the process off, nothing changes. The log level changes at once. For other changes the
//! process starts its service again. That also ends the connections that old keys have opened. If
//! this start fails, the service starts with the settings from before.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use mcomp_config::{Config, HostPort, Reloaded};
use mcomp_wire::printable;
use sd_notify::NotifyState;

use super::cut_off::Settings;
use super::process::{StopSignals, Wakeup};
use crate::exit::ErrorReport;
use crate::flags::ParentFlag;
use crate::globals::Globals;
use crate::output::logging;
use crate::secret_file;

/// Longest time between two messages to systemd, and between two looks at the files of a rejected
/// reload.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which one message delays the time limit of a stop or a reload, in microseconds.
const EXTENSION_US: u32 = 30_000_000;

/// The work of a process, which runs on other threads.
pub(crate) trait Service {
    /// One line for `systemctl status`. If this call hangs, the watchdog of systemd ends the
    /// process.
    fn state(&self) -> String {
        "serving".to_owned()
    }

    /// Tells the service whether the files are still those of a rejected reload.
    fn report_rejection(&self, _is_rejected: bool) {}

    /// Checks a file that only this service reads. Returns a word for it if it has changed.
    fn changed_file(&self) -> anyhow::Result<Option<&str>> {
        Ok(None)
    }

    /// Returns whether the service must start again for these changes: keys of mcomp.cfg, `secret`
    /// or `certificates`. An error rejects the reload.
    fn reload(&self, changed: &[&str]) -> anyhow::Result<bool> {
        Ok(!changed.is_empty())
    }
}

/// A reload that was checked, and is not in effect yet.
struct Reload {
    settings: Settings,
    /// Keys of mcomp.cfg with new values, and words for changed files.
    changed: Vec<String>,
    needs_restart: Vec<String>,
}

/// Signals and settings of a process.
pub(crate) struct Daemon {
    pub(crate) signals: StopSignals,
    globals: Globals,
    settings: Settings,
    pending: Option<Reload>,
    /// Address of the process in mcomp.cfg. A gateway has none.
    pub(crate) address: Option<HostPort>,
    /// Whether the last reload was rejected, and the files still differ from the settings.
    is_rejected: bool,
}

impl Daemon {
    pub(crate) fn new(globals: &Globals, parent: ParentFlag) -> anyhow::Result<Daemon> {
        let signals = StopSignals::catch(parent)?;
        let config = globals.config_of_process()?;
        secret_file::create_pending(&config)?;
        let settings = Settings::load(config)?;
        logging::set_level(settings.config.log_level());
        let globals = Globals {
            config_path: Some(settings.config.path().to_owned()),
            ..globals.clone()
        };
        settings.put_into_effect();
        Ok(Daemon {
            signals,
            globals,
            settings,
            pending: None,
            address: None,
            is_rejected: false,
        })
    }

    /// The configuration in effect.
    pub(crate) fn config(&self) -> &Config {
        &self.settings.config
    }

    /// Starts the service, with the settings of the pending reload if there is one.
    pub(crate) fn start<S>(
        &mut self,
        start: impl Fn(&Config) -> anyhow::Result<S>,
    ) -> anyhow::Result<S> {
        if let Some(reload) = self.pending.take() {
            reload.settings.put_into_effect();
            match start(&reload.settings.config) {
                Ok(service) => {
                    self.apply(reload);
                    return Ok(service);
                }
                Err(error) => self.reject(&error),
            }
        }
        self.settings.put_into_effect();
        start(self.config())
    }

    /// Waits until the service must stop. After [`Wakeup::Reload`], the caller starts it again.
    pub(crate) fn wait(&mut self, service: &impl Service) -> Wakeup {
        let interval = sd_notify::watchdog_enabled()
            .map_or(NOTIFY_INTERVAL, |limit| NOTIFY_INTERVAL.min(limit / 4));
        let has_systemd = std::env::var_os("NOTIFY_SOCKET").is_some();
        loop {
            if self.is_rejected
                && let Ok(files) = self.read(service)
                && files.changed.is_empty()
            {
                self.is_rejected = false;
            }
            service.report_rejection(self.is_rejected);
            if has_systemd {
                // A newline would begin another message.
                let state = printable::line(&service.state());
                notify(&[
                    NotifyState::Ready,
                    NotifyState::Watchdog,
                    NotifyState::Status(&state),
                ]);
            }
            let must_poll = has_systemd || self.is_rejected;
            match self.signals.next(must_poll.then_some(interval)) {
                None => {}
                Some(Wakeup::Reload) => match self.reload(service) {
                    Ok(()) if self.pending.is_some() => return Wakeup::Reload,
                    Ok(()) => {}
                    Err(error) => self.reject(&error),
                },
                Some(Wakeup::Woken) => return Wakeup::Woken,
                Some(stop) => {
                    notify(&[NotifyState::Stopping]);
                    return stop;
                }
            }
        }
    }

    fn reload(&mut self, service: &impl Service) -> anyhow::Result<()> {
        notify(&[NotifyState::Reloading, NotifyState::monotonic_usec_now()?]);
        let reload = self.read(service)?;
        self.settings
            .check_reload(&reload.settings, self.address.as_ref())?;
        let of_service: Vec<&str> = reload
            .changed
            .iter()
            .map(String::as_str)
            .filter(|key| *key != "trace.log_level")
            .collect();
        if service.reload(&of_service)? {
            self.pending = Some(reload);
        } else {
            self.apply(reload);
        }
        Ok(())
    }

    /// Reads the files, and compares them with the settings in effect.
    fn read(&self, service: &impl Service) -> anyhow::Result<Reload> {
        let Reloaded {
            config,
            mut changed,
            needs_restart,
        } = self.config().reloaded(self.globals.config()?);
        let settings = Settings::load(config)?;
        if !settings.has_secret_of(&self.settings) {
            changed.push("secret".to_owned());
        }
        if !settings.has_certificates_of(&self.settings) {
            changed.push("certificates".to_owned());
        }
        changed.extend(service.changed_file()?.map(str::to_owned));
        Ok(Reload {
            settings,
            changed,
            needs_restart,
        })
    }

    fn apply(&mut self, reload: Reload) {
        let Reload {
            settings,
            changed,
            needs_restart,
        } = reload;
        logging::set_level(settings.config.log_level());
        self.settings = settings;
        self.is_rejected = false;
        let list = |keys: &[String]| {
            if keys.is_empty() {
                "nothing".to_owned()
            } else {
                keys.join(", ")
            }
        };
        tracing::warn!(
            "reloaded; applied: {}; needs a restart: {}",
            list(&changed),
            list(&needs_restart)
        );
    }

    fn reject(&mut self, error: &anyhow::Error) {
        self.is_rejected = true;
        tracing::error!(
            "reload rejected, keeping the previous settings: {}",
            ErrorReport::of(error).message
        );
    }
}

/// Keeps the watchdog and the time limits of systemd from killing the process during `work`, which
/// must not be able to hang.
pub(super) fn keep_alive<T>(work: impl FnOnce() -> T) -> T {
    let (is_working, end) = channel::<()>();
    let repeat = move || {
        while end.recv_timeout(NOTIFY_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            notify(&[
                NotifyState::Watchdog,
                NotifyState::ExtendTimeoutUsec(EXTENSION_US),
            ]);
        }
    };
    std::thread::scope(|scope| {
        // Without the thread, short work still succeeds.
        let _ = std::thread::Builder::new()
            .name("keep-alive".into())
            .spawn_scoped(scope, repeat);
        let result = work();
        drop(is_working);
        result
    })
}

/// Sends a message to systemd, if it has started this process.
pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "systemd cannot be notified");
    }
}
