//! The systemd units of a host.
//!
//! A host with one server runs `mcomp-server` and `mcomp-snapshotter`. One with several runs
//! `mcomp-server@ID` and `mcomp-snapshotter@ID`. A change between the two restarts the first
//! server, which keeps its memory.
//!
//! systemd limits the time of each start and stop.

use std::fs;
use std::process::{Command, Stdio};

use mcomp_config::Config;
use mcomp_monitor::ENABLED_UNITS;
use mcomp_net::is_local;
use mcomp_wire::ClusterProcess;

use super::contents::Contents;
use crate::exit::{CliError, Exit};

const GATEWAY: &str = "mcomp-gateway";

/// Names of the units of this machine.
pub(super) struct Units {
    /// Those that the bundle needs.
    wanted: Vec<String>,
    /// Those of them that a reload would not bring up to date.
    changed: Vec<String>,
    /// Enabled ones of servers and snapshot processes that it does not need.
    obsolete: Vec<String>,
}

impl Units {
    /// `None` without a running systemd, or without the units of the package.
    pub(super) fn find(contents: &Contents, installed: Option<&Config>) -> Option<Units> {
        systemctl(&["cat"], &["mcomp-server".to_owned()]).ok()?;
        // A plain unit finds its id by the addresses of the machine.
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

    /// The units that [`Units::start`] starts.
    pub(super) fn names(&self) -> Vec<String> {
        self.wanted.clone()
    }

    /// Fails if one of the units runs. Without an mcomp.cfg, it can only belong to another cluster.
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

    /// Enables and starts the units. Running ones are reloaded or restarted if they have new files.
    pub(super) fn start(&self, has_new_files: bool) -> Result<(), CliError> {
        let gateway = GATEWAY.to_owned();
        let stale = if has_new_files {
            running(self.wanted.iter().chain([&gateway]))?
        } else {
            Vec::new()
        };
        let (to_restart, to_reload): (Vec<_>, Vec<_>) = stale
            .into_iter()
            .partition(|unit| self.changed.contains(unit));
        systemctl(&["disable", "--now"], &self.obsolete)?;
        systemctl(&["restart"], &to_restart)?;
        systemctl(&["enable", "--now"], &self.wanted)?;
        systemctl(&["reload"], &to_reload).map(drop)
    }
}

/// The enabled units of servers and snapshot processes.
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

/// Those of the units that have a process.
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

/// Runs systemctl if there are units, and returns its output.
fn systemctl(arguments: &[&str], units: &[String]) -> Result<String, CliError> {
    if units.is_empty() {
        return Ok(String::new());
    }
    let mut command = Command::new("systemctl");
    // In a chroot, systemctl would otherwise succeed without any effect.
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
