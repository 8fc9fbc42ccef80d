//! The systemd unit of a process that does not reply, according to the unit files of this machine
//! or to another server.

use std::fs;
use std::path::Path;

use mcomp_wire::ClusterProcess;

/// The mcomp.cfg of a unit that names none.
pub(crate) const SYSTEM_CONFIG: &str = "/etc/mcomp/mcomp.cfg";

/// Folder with a link for each enabled unit.
pub const ENABLED_UNITS: &str = "/etc/systemd/system/multi-user.target.wants";

/// Folders with units. A file hides those with its name in later folders.
const FOLDERS: [&str; 5] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Whether systemd has booted this machine; see sd_booted(3).
pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether a unit starts at each boot.
fn is_enabled(unit: &str) -> bool {
    Path::new(ENABLED_UNITS)
        .join(format!("{unit}.service"))
        .is_symlink()
}

/// The unit of this machine that runs a process with this mcomp.cfg. Its name begins with `mcomp`.
/// The package has a plain unit and a template, so an enabled unit comes first, and then a plain
/// one.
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

/// Whether the text of a unit runs a process with this mcomp.cfg.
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

/// The unit of a process, if it is named like `unit`, which runs server `server`.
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
