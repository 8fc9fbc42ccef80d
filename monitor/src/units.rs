//! Finds the systemd unit of a process that can't tell us itself because it isn't replying. We
//! either search this machine's unit files, or infer the name from another server's unit.

use std::fs;
use std::path::Path;

use mcomp_wire::ClusterProcess;

/// The configuration file that a systemd unit uses if it doesn't specify one.
pub(crate) const SYSTEM_CONFIG: &str = "/etc/mcomp/mcomp.cfg";

/// The directory that contains a symlink for each enabled systemd unit.
pub const ENABLED_UNITS: &str = "/etc/systemd/system/multi-user.target.wants";

/// The directories that systemd searches for unit files. A file overrides any file with the same
/// name in a later directory.
const FOLDERS: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Whether this machine was booted with systemd; see sd_booted(3).
pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether a systemd unit is enabled, so that it starts at boot.
fn is_enabled(unit: &str) -> bool {
    Path::new(ENABLED_UNITS)
        .join(format!("{unit}.service"))
        .is_symlink()
}

/// Finds the systemd unit on this machine that runs `process` with the configuration file `config`.
/// Only units whose names start with `mcomp` are considered.
///
/// Several units can match, because our package installs both a plain unit and a template. We
/// prefer an enabled unit, and after that a plain one.
pub(crate) fn installed(process: ClusterProcess, config: &str) -> Option<String> {
    let mut seen = Vec::new();
    let mut units = Vec::new();
    for file in FOLDERS.iter().flat_map(fs::read_dir).flatten().flatten() {
        let file_name = file.file_name().to_string_lossy().into_owned();
        let Some(name) = file_name.strip_suffix(".service") else {
            continue;
        };
        if !name.starts_with("mcomp") || seen.contains(&file_name) {
            continue;
        }
        let text = fs::read_to_string(file.path()).unwrap_or_default();
        if runs(&text, process, config) {
            let instance = if name.ends_with('@') {
                process.id().to_string()
            } else {
                String::new()
            };
            units.push(format!("{name}{instance}"));
        }
        seen.push(file_name);
    }
    units
        .into_iter()
        .min_by_key(|unit| (!is_enabled(unit), unit.contains('@')))
}

/// Whether the systemd unit file with the contents `text` runs `process` with the configuration
/// file `config`.
fn runs(text: &str, process: ClusterProcess, config: &str) -> bool {
    let Some(command) = text
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
    else {
        return false;
    };
    let words: Vec<&str> = command.split([' ', '=']).collect();
    let id = words.iter().skip_while(|word| **word != "--id").nth(1);
    let has_id = id.is_none_or(|id| *id == "%i" || id.parse() == Ok(process.id()));
    let names_config = text.contains("--config") || text.contains("MCOMP_CONFIG");
    let has_config = if names_config {
        text.contains(config)
    } else {
        config == SYSTEM_CONFIG
    };
    words.contains(&process.subcommand()) && has_id && has_config
}

/// Guesses the name of the systemd unit for `process`, by analogy with `unit`, which is known to
/// run server `server`. For example, if server 0 runs as `mcomp-server@0`, snapshot process 2
/// probably runs as `mcomp-snapshotter@2`.
pub(crate) fn named_like(unit: &str, server: u32, process: ClusterProcess) -> Option<String> {
    let unit = match unit.strip_suffix(&server.to_string()) {
        Some(stem) => format!("{stem}{}", process.id()),
        None => unit.to_owned(),
    };
    match process {
        ClusterProcess::Server(_) => Some(unit),
        ClusterProcess::Snapshotter(_) => unit
            .contains("server")
            .then(|| unit.replace("server", "snapshotter")),
    }
}

#[cfg(test)]
mod tests {
    use ClusterProcess::{Server, Snapshotter};

    use super::*;

    #[test]
    fn the_units_of_the_package_run_only_the_cluster_of_the_system() {
        let server = include_str!("../../deploy/systemd/mcomp-server.service");
        let snapshotter = include_str!("../../deploy/systemd/mcomp-snapshotter.service");
        assert!(
            runs(server, Server(2), SYSTEM_CONFIG)
                && runs(snapshotter, Snapshotter(2), SYSTEM_CONFIG)
        );
        assert!(
            !runs(server, Snapshotter(2), SYSTEM_CONFIG)
                && !runs(snapshotter, Server(2), SYSTEM_CONFIG)
        );
        assert!(!runs(server, Server(2), "/home/ana/mcomp.cfg"));
    }

    #[test]
    fn a_unit_may_name_an_id() {
        let has_id = |flag: &str| {
            runs(
                &format!("ExecStart=/bin/mcomp server {flag}"),
                Server(1),
                SYSTEM_CONFIG,
            )
        };
        assert_eq!(
            ["--id 1", "--id=%i", "--id 2"].map(has_id),
            [true, true, false]
        );
        assert_eq!(
            named_like("mcomp-server@0", 0, Snapshotter(1)).as_deref(),
            Some("mcomp-snapshotter@1")
        );
        assert_eq!(
            named_like("mcomp-server", 0, Server(1)).as_deref(),
            Some("mcomp-server")
        );
        assert_eq!(named_like("memory", 0, Snapshotter(1)), None);
    }
}
