//! The main thread of a long-running process: reloads after SIGHUP, and messages to systemd.
//!
//! A reload checks mcomp.cfg, the secret and the certificates first. If one of them is invalid, nothing changes. The log
//! level changes at once. For other changes the process starts its service again. That also ends the connections that old
//! keys have opened. If this start fails, the service starts with the settings from before.

use std::time::Duration;

use mcomp_config::{Config, Reloaded};
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_wire::printable;
use sd_notify::NotifyState;

use super::process::{StopSignals, Wakeup};
use crate::exit::ErrorReport;
use crate::flags::ParentFlag;
use crate::globals::Globals;
use crate::output::logging;

/// Longest time between two messages to systemd.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);

/// The work of a process, which runs on other threads.
pub(crate) trait Service {
    /// One line for `systemctl status`. If this call hangs, the watchdog of systemd ends the process.
    fn state(&self) -> String {
        "serving".to_owned()
    }

    /// Checks a file that only this service reads. Returns a word for it if it has changed.
    fn changed_file(&self) -> anyhow::Result<Option<&str>> {
        Ok(None)
    }

    /// Returns whether the service must start again for these changes: keys of mcomp.cfg, `secret` or `certificates`. An
    /// error rejects the reload.
    fn reload(&self, changed: &[&str]) -> anyhow::Result<bool> {
        Ok(!changed.is_empty())
    }
}

/// mcomp.cfg, and the contents of the files that it names.
struct Settings {
    config: Config,
    keyring: Option<Keyring>,
    tls: Option<Tls>,
}

impl Settings {
    fn load(config: Config) -> anyhow::Result<Settings> {
        let keyring = config.secret_file().map(Keyring::load).transpose()?;
        let tls = config.tls().map(|files| Tls::load(&files.ca, &files.cert, &files.key)).transpose()?;
        Ok(Settings { config, keyring, tls })
    }
}

/// A reload that was checked, and is not in effect yet.
struct Reload {
    settings: Settings,
    report: String,
}

/// Signals and settings of a process.
pub(crate) struct Daemon {
    pub(crate) signals: StopSignals,
    globals: Globals,
    settings: Settings,
    pending: Option<Reload>,
}

impl Daemon {
    pub(crate) fn new(globals: &Globals, parent: ParentFlag) -> anyhow::Result<Daemon> {
        let signals = StopSignals::catch(parent)?;
        let settings = Settings::load(globals.config_of_process()?)?;
        logging::set_level(settings.config.log_level());
        let globals = Globals { config_path: Some(settings.config.path().to_owned()), ..globals.clone() };
        Ok(Daemon { signals, globals, settings, pending: None })
    }

    /// The configuration in effect.
    pub(crate) fn config(&self) -> &Config {
        &self.settings.config
    }

    /// Starts the service, with the settings of the pending reload if there is one.
    pub(crate) fn start<S>(&mut self, start: impl Fn(&Config) -> anyhow::Result<S>) -> anyhow::Result<S> {
        if let Some(reload) = self.pending.take() {
            match start(&reload.settings.config) {
                Ok(service) => {
                    self.apply(reload);
                    return Ok(service);
                }
                Err(error) => log_rejection(&error),
            }
        }
        start(self.config())
    }

    /// Waits until the service must stop. After [`Wakeup::Reload`], the caller starts it again.
    pub(crate) fn wait(&mut self, service: &impl Service) -> Wakeup {
        let interval = sd_notify::watchdog_enabled().map_or(NOTIFY_INTERVAL, |limit| NOTIFY_INTERVAL.min(limit / 4));
        let interval = std::env::var_os("NOTIFY_SOCKET").map(|_| interval);
        loop {
            if interval.is_some() {
                // A newline would begin another message.
                let state = printable::line(&service.state());
                notify(&[NotifyState::Ready, NotifyState::Watchdog, NotifyState::Status(&state)]);
            }
            match self.signals.next(interval) {
                None => {}
                Some(Wakeup::Reload) => match self.reload(service) {
                    Ok(()) if self.pending.is_some() => return Wakeup::Reload,
                    Ok(()) => {}
                    Err(error) => log_rejection(&error),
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
        let Reloaded { config, mut changed, needs_restart } = self.config().reloaded(self.globals.config()?);
        let settings = Settings::load(config)?;
        if settings.keyring != self.settings.keyring {
            changed.push("secret".to_owned());
        }
        if settings.tls.iter().zip(&self.settings.tls).any(|(new, old)| !new.is_same_as(old)) {
            changed.push("certificates".to_owned());
        }
        changed.extend(service.changed_file()?.map(str::to_owned));
        let list = |keys: &[String]| if keys.is_empty() { "nothing".to_owned() } else { keys.join(", ") };
        let report = format!("reloaded; applied: {}; needs a restart: {}", list(&changed), list(&needs_restart));
        let of_service: Vec<&str> =
            changed.iter().map(String::as_str).filter(|key| *key != "trace.log_level").collect();
        match service.reload(&of_service)? {
            true => self.pending = Some(Reload { settings, report }),
            false => self.apply(Reload { settings, report }),
        }
        Ok(())
    }

    fn apply(&mut self, Reload { settings, report }: Reload) {
        logging::set_level(settings.config.log_level());
        self.settings = settings;
        tracing::warn!("{report}");
    }
}

fn log_rejection(error: &anyhow::Error) {
    tracing::error!("reload rejected, the settings from before stay: {}", ErrorReport::of(error).sentence);
}

/// Sends a message to systemd, if it has started this process.
pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "systemd cannot be notified");
    }
}
