//! Enables, starts and reloads this host's systemd units for `mcomp join`.
//!
//! A host with one server runs `mcomp-server` and `mcomp-snapshotter`. A host with several runs
//! `mcomp-server@ID` and `mcomp-snapshotter@ID`. Switching between the two forms restarts the
//! existing server, which keeps its memory.
//!
//! We call `systemctl` without a timeout, because systemd already limits how long each start and
//! stop can take.

use std::fs;
use std::process::{Command, Stdio};

use mcomp_config::Config;
use mcomp_monitor::ENABLED_UNITS;
use mcomp_net::is_local;
use mcomp_wire::ClusterProcess;

use super::contents::Contents;
use crate::exit::{CliError, Exit};

const GATEWAY: &str = "mcomp-gateway";

/// The names of this machine's systemd units, grouped by what `mcomp join` has to do with them.
pub(super) struct Units {
    /// The units that the bundle needs.
    wanted: Vec<String>,
    /// The wanted units that need a restart, because a reload wouldn't apply their new
    /// configuration.
    changed: Vec<String>,
    /// Server and snapshot process units that are enabled, but that the bundle no longer needs.
    obsolete: Vec<String>,
}

impl Units {
    /// Works out which units the bundle needs. Returns `None` if systemd isn't running or mcomp's
    /// unit files aren't installed.
    pub(super) fn find(contents: &Contents, installed: Option<&Config>) -> Option<Units> {
        systemctl(&["cat"], &["mcomp-server".to_owned()]).ok()?;
        // A unit without an `@ID` suffix infers its server ID from the machine's addresses, which
        // only works if the machine has a single server.
        let needs_ids = contents.config.server_ids_local(is_local).len() > 1;
        let name = |process: ClusterProcess| {
            let instance = if needs_ids {
                format!("@{}", process.id())
            } else {
                String::new()
            };
            format!("mcomp-{}{instance}", process.subcommand())
        };
        let wanted: Vec<String> = contents.processes().map(name).collect();
        let obsolete = enabled()
            .into_iter()
            .filter(|unit| !wanted.is_empty() && !wanted.contains(unit))
            .collect();
        let is_changed = |process: &ClusterProcess| {
            installed.is_some_and(|old| contents.needs_restart(*process, old))
        };
        let changed = contents.processes().filter(is_changed).map(name).collect();
        Some(Units {
            wanted,
            changed,
            obsolete,
        })
    }

    /// Returns the names of the units that [`Units::start`] starts.
    pub(super) fn names(&self) -> Vec<String> {
        self.wanted.clone()
    }

    /// Fails if any of the units is running. We call this when no mcomp.cfg is installed yet, so a
    /// running unit must belong to another cluster.
    pub(super) fn check_stopped(&self) -> Result<(), CliError> {
        let running = running(self.wanted.iter().chain(&self.obsolete))?.join(" ");
        if running.is_empty() {
            return Ok(());
        }
        let text = format!(
            "another cluster runs here, and nothing was changed: stop it with `systemctl stop \
             {running}`"
        );
        Err(CliError::new(Exit::TRY_AGAIN, "busy", text))
    }

    /// Enables and starts the wanted units, and disables the obsolete ones. Units that are already
    /// running are reloaded or restarted.
    ///
    /// We reload even if no file has changed, because an earlier run may have been killed right
    /// after it wrote the files. A reload without changes doesn't disturb a process.
    pub(super) fn start(&self) -> Result<(), CliError> {
        let gateway = GATEWAY.to_owned();
        let stale = running(self.wanted.iter().chain([&gateway]))?;
        let (to_restart, to_reload): (Vec<_>, Vec<_>) = stale
            .into_iter()
            .partition(|unit| self.changed.contains(unit));
        systemctl(&["disable", "--now"], &self.obsolete)?;
        systemctl(&["restart"], &to_restart)?;
        systemctl(&["enable", "--now"], &self.wanted)?;
        systemctl(&["reload"], &to_reload).map(drop)
    }
}

/// Returns the names of the enabled server and snapshot process units.
fn enabled() -> Vec<String> {
    let is_of_package = |unit: &String| {
        let template = unit.split('@').next().unwrap_or_default();
        ["mcomp-server", "mcomp-snapshotter"].contains(&template)
    };
    let links = fs::read_dir(ENABLED_UNITS).into_iter().flatten().flatten();
    let units = links.filter_map(|link| {
        Some(
            link.file_name()
                .to_str()?
                .strip_suffix(".service")?
                .to_owned(),
        )
    });
    units.filter(is_of_package).collect()
}

/// Filters `units` down to those whose main process is running.
fn running<'a>(units: impl Iterator<Item = &'a String>) -> Result<Vec<String>, CliError> {
    let mut running = Vec::new();
    for unit in units {
        let pid = systemctl(
            &["show", "--value", "--property=MainPID"],
            std::slice::from_ref(unit),
        )?;
        if pid.trim().parse::<u32>().is_ok_and(|pid| pid != 0) {
            running.push(unit.clone());
        }
    }
    Ok(running)
}

/// Runs `systemctl` on the given units and returns its stdout. Does nothing if `units` is empty.
fn systemctl(arguments: &[&str], units: &[String]) -> Result<String, CliError> {
    if units.is_empty() {
        return Ok(String::new());
    }
    let mut command = Command::new("systemctl");
    // In a chroot, systemctl normally reports success without doing anything. `SYSTEMD_OFFLINE=0`
    // turns that off.
    command.env("SYSTEMD_OFFLINE", "0").stdin(Stdio::null());
    let output = command
        .args(arguments)
        .args(units)
        .output()
        .map_err(|error| CliError::io("run systemctl", &error))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    let text = format!(
        "`systemctl {} {}` failed: {}; see `journalctl -u 'mcomp-*'`, and repeat that command",
        arguments.join(" "),
        units.join(" "),
        reason
            .lines()
            .find(|line| !line.starts_with("Created symlink"))
            .unwrap_or_default()
    );
    Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text))
}
