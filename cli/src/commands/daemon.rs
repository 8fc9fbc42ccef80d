//! The main thread of a server, snapshot process or gateway. It reloads the configuration on
//! SIGHUP, and reports to systemd.
//!
//! A reload first validates mcomp.cfg and the secret. If either is invalid, or would cut the
//! process off from its peers (see `cut_off`), nothing changes. Otherwise a new log level takes
//! effect immediately, and other changes that affect the service restart it inside the same
//! process. If that restart fails, the service starts again with its previous settings. Some keys
//! can't be reloaded at all, and keep their old values until the whole process is restarted.
//!
//! Restarting is simpler than changing a live service. The data path can treat settings as
//! constants, and no connection outlives the key that authenticated it.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use mcomp_config::{Config, HostPort, Reloaded};
use mcomp_wire::{Role, printable};
use sd_notify::NotifyState;

use super::cut_off::Settings;
use super::process::{StopSignals, Wakeup};
use crate::exit::ErrorReport;
use crate::flags::ParentFlag;
use crate::globals::Globals;
use crate::output::logging;
use crate::secret_file;

/// The longest interval between notifications to systemd. After a rejected reload, we also reread
/// the configuration files this often, to notice when they have been reverted.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// How far each keep-alive message extends systemd's timeout for the current start, stop or reload,
/// in microseconds.
const EXTENSION_US: u32 = 30_000_000;

/// What a long-running process actually does, such as serving memory. The service runs on its own
/// threads while the main thread waits for signals.
pub(crate) trait Service {
    /// Returns a one-line status for `systemctl status`. This doubles as a liveness check: if the
    /// call hangs, systemd's watchdog kills the process.
    fn state(&self) -> String {
        "serving".to_owned()
    }

    /// Tells the service whether the last reload was rejected and the files on disk still differ
    /// from the settings in use.
    fn report_rejection(&self, _is_rejected: bool) {}

    /// Checks an additional file that only this service reads, such as the gateway's token. If the
    /// file has changed, returns a short name for it, to be added to the reload's list of changes.
    fn changed_file(&self) -> anyhow::Result<Option<&str>> {
        Ok(None)
    }

    /// Notifies the service of a reload, and returns whether it must restart to apply the changes.
    /// `changed` lists keys of mcomp.cfg, and names of changed files such as `secret`. Returning
    /// an error rejects the reload.
    fn reload(&self, changed: &[&str]) -> anyhow::Result<bool> {
        Ok(!changed.is_empty())
    }
}

/// Settings that were read for a reload but aren't in effect yet.
struct Reload {
    settings: Settings,
    /// The keys of mcomp.cfg that have new values, and short names for other changed files, such as
    /// `secret`.
    changed: Vec<String>,
    /// Changed keys that a reload can't apply. They keep their old values until the whole process
    /// is restarted.
    needs_restart: Vec<String>,
}

/// The signal handling and current settings of a long-running process.
pub(crate) struct Daemon {
    pub(crate) signals: StopSignals,
    globals: Globals,
    settings: Settings,
    pending: Option<Reload>,
    /// This process's address in mcomp.cfg. `None` for a gateway, which isn't listed there.
    pub(crate) address: Option<HostPort>,
    /// Whether the last reload was rejected and the files on disk still differ from the settings in
    /// use.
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

    /// Returns the configuration that is currently in effect.
    pub(crate) fn config(&self) -> &Config {
        &self.settings.config
    }

    /// Fails if the secret is only an export, which isn't enough for a process that listens.
    pub(crate) fn check_whole_secret(&self) -> anyhow::Result<()> {
        self.settings.check_roles(Role::ALL)
    }

    /// Reloads the settings of server `id` or of its snapshot process before the service has ever
    /// started. Nothing depends on the old settings yet, so every key can change, including the
    /// addresses.
    pub(super) fn reload_before_start(&mut self, id: u32) {
        let load = || -> anyhow::Result<Settings> {
            let config = self.globals.config()?;
            config.server(id)?;
            let settings = Settings::load(config)?;
            settings.check_roles(Role::ALL)?;
            Ok(settings)
        };
        match load() {
            Ok(settings) => {
                logging::set_level(settings.config.log_level());
                self.settings = settings;
                tracing::warn!("reloaded before the start; applied: everything");
            }
            Err(error) => self.reject(&error),
        }
    }

    /// Starts the service by calling `start`. If a reload is pending, we try its settings first,
    /// and fall back to the current settings if the service fails to start with them.
    pub(crate) fn start<S>(
        &mut self,
        start: impl Fn(&Config) -> anyhow::Result<S>,
    ) -> anyhow::Result<S> {
        self.signals.set_patient(false);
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

    /// Handles signals and notifies systemd until the service has to stop. If this returns
    /// [`Wakeup::Reload`], the caller must stop the service and restart it with [`Daemon::start`].
    ///
    /// From the time this returns until that restart, no signal terminates the process, because a
    /// service that is stopping may need minutes to preserve data. For example, it may take a final
    /// snapshot, or save shared memory whose file in /dev/shm has been deleted.
    pub(crate) fn wait(&mut self, service: &impl Service) -> Wakeup {
        let wakeup = self.handle_signals(service);
        self.signals.set_patient(true);
        wakeup
    }

    fn handle_signals(&mut self, service: &impl Service) -> Wakeup {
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
                // Escape the status, because systemd would treat a newline as the start of another
                // notification.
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

    /// Rereads mcomp.cfg and the secret, and works out what differs from the settings in effect.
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

/// Runs `work` while a background thread pings systemd's watchdog and extends its timeouts, so that
/// slow work doesn't get the process killed. This disables the watchdog's protection, so `work`
/// must not be able to hang.
pub(super) fn keep_alive<T>(work: impl FnOnce() -> T) -> T {
    keep_alive_while(|| true, work)
}

/// Like [`keep_alive`], but skips each notification for which `has_advanced` returns false, so that
/// systemd still notices if `work` hangs.
pub(super) fn keep_alive_while<T>(
    mut has_advanced: impl FnMut() -> bool + Send,
    work: impl FnOnce() -> T,
) -> T {
    let (is_working, end) = channel::<()>();
    let repeat = move || {
        while end.recv_timeout(NOTIFY_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if !has_advanced() {
                continue;
            }
            notify(&[
                NotifyState::Watchdog,
                NotifyState::ExtendTimeoutUsec(EXTENSION_US),
            ]);
        }
    };
    std::thread::scope(|scope| {
        // If the thread can't be spawned, we still do the work, which succeeds as long as it
        // finishes within systemd's timeouts.
        let _ = std::thread::Builder::new()
            .name("keep-alive".into())
            .spawn_scoped(scope, repeat);
        let result = work();
        drop(is_working);
        result
    })
}

/// Sends a notification to systemd. Does nothing if the process wasn't started by systemd.
pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "systemd cannot be notified");
    }
}
