//! Checks the cluster's segments in /dev/shm. A segment can be in use, waiting for its server to
//! restart, or preventing that server from starting. We also check whether systemd-logind would
//! delete the segments at logout.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use indicatif::BinaryBytes;
use mcomp_monitor::sockets::{addresses_of, holder_of_tcp};
use mcomp_shm::{SavedMemory, SegmentInfo, SegmentProbe, ShmError, list};
use mcomp_wire::ClusterProcess;
use rustix::process::geteuid;

use super::environment::{Environment, Local};
use super::findings::{Finding, NO_LOCAL_SERVER};
use super::folders::{doctor_as, make_private};
use crate::output::shell_quoted;

const SEGMENT: &str = "segment";
const REMOVE_IPC: &str = "remove_ipc";

/// The highest user ID that counts as a system user. systemd-logind never deletes a system user's
/// shared memory.
const SYSTEM_USER_MAX: u32 = 999;

/// The folders that can contain systemd-logind's settings. Later folders override earlier ones, and
/// drop-in files override all main files.
const LOGIND_FOLDERS: [&str; 4] = [
    "usr/lib/systemd",
    "usr/local/lib/systemd",
    "run/systemd",
    "etc/systemd",
];

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    if environment.is_guest {
        return vec![Finding::skipped(SEGMENT, "/dev/shm", NO_LOCAL_SERVER)];
    }
    let segments = match &environment.segments {
        Ok(segments) => segments,
        Err(error) => return vec![Finding::fail(SEGMENT, "/dev/shm", error, "ls -ld /dev/shm")],
    };
    let mut findings: Vec<Finding> = segments
        .iter()
        .map(|listed| segment(environment, listed))
        .collect();
    findings.extend((0..environment.config.n()).filter_map(|id| saved_memory(environment, id)));
    if findings.is_empty() {
        let what = format!(
            "it has no segment of cluster {} yet",
            environment.config.name()
        );
        findings.push(Finding::ok(SEGMENT, "/dev/shm", what));
    }
    if environment.verbose {
        findings.extend(other_clusters(environment));
    }
    findings
}

fn saved_memory(environment: &Environment, id: u32) -> Option<Finding> {
    let saved = SavedMemory::beside(&environment.config.metadata_file(id));
    let what =
        format!("it has the memory of server {id}, whose next start loads it: keep this file");
    let fix = || environment.start_command(ClusterProcess::Server(id));
    saved
        .path()
        .exists()
        .then(|| Finding::warn(SEGMENT, saved.path().display(), what, fix()))
}

fn segment(environment: &Environment, listed: &SegmentInfo) -> Finding {
    let path = listed.path.display();
    let Some(local) = environment.local(listed.id) else {
        return unexpected(environment, listed);
    };
    let size = BinaryBytes(listed.allocated_bytes);
    if let Some((pid, address)) = served_elsewhere(local) {
        let what = format!(
            "{size}, served by process {pid} at {address}: another cluster with this name runs \
             here, so server {} cannot start at {}",
            local.id, local.entry.address
        );
        let config = shell_quoted(environment.config.path());
        let fix = format!(
            "change cluster.name in {config}; or stop the other cluster through its `mcomp up`, \
             and if it has none: kill {pid}"
        );
        return Finding::fail(SEGMENT, path, what, fix);
    }
    let start = || environment.start_command(ClusterProcess::Server(local.id));
    match &local.found {
        Ok(SegmentProbe::Served { pid }) => {
            Finding::ok(SEGMENT, path, format!("{size}, served by process {pid}"))
        }
        Ok(SegmentProbe::Left { clean: true }) => Finding::ok(
            SEGMENT,
            path,
            format!("{size} of a stopped server; its next start uses the memory again"),
        ),
        Ok(SegmentProbe::Left { clean: false }) => {
            let what = format!("{size} of a server that died; its next start recovers the memory");
            Finding::warn(SEGMENT, path, what, start())
        }
        Ok(SegmentProbe::Unfinished) => {
            let what = "its creation or deletion was interrupted; the next start creates it again";
            Finding::warn(SEGMENT, path, what, start())
        }
        Err(error) => Finding::fail(SEGMENT, path, error, fix_for(environment, listed, error)),
    }
}

/// If a process is serving this server's segment at a different address than mcomp.cfg says,
/// returns its PID and that address. A process that isn't listening anywhere yet is assumed to be
/// starting up.
fn served_elsewhere(local: &Local) -> Option<(u32, SocketAddr)> {
    if local.server_pid.is_some() {
        return None;
    }
    let pid = local.holder?;
    let expected = local.entry.address.resolve().ok()?;
    let is_expected = expected
        .into_iter()
        .filter_map(holder_of_tcp)
        .any(|holder| holder.pid == pid);
    if is_expected {
        return None;
    }
    let address = addresses_of(pid).into_iter().next()?;
    Some((pid, address))
}

/// Reports a segment whose server mcomp.cfg doesn't assign to this machine. We don't suggest
/// deleting it: mcomp.cfg may be out of date, and the segment could be the only copy of an added or
/// moved server's memory.
fn unexpected(environment: &Environment, listed: &SegmentInfo) -> Finding {
    let SegmentInfo {
        id,
        path,
        allocated_bytes,
        served_by,
        ..
    } = listed;
    let reason = if *id < environment.config.n() {
        "which mcomp.cfg has on another machine"
    } else {
        "which mcomp.cfg does not list"
    };
    let config = shell_quoted(environment.config.path());
    let fix =
        format!("if the server was added or moved here, copy the newest mcomp.cfg to {config}");
    let served = served_by
        .map(|pid| format!(", served by process {pid}"))
        .unwrap_or_default();
    let what = format!(
        "{} of server {id}, {reason}{served}",
        BinaryBytes(*allocated_bytes)
    );
    Finding::warn(SEGMENT, path.display(), what, fix)
}

/// Suggests a fix for a segment that prevents its server from starting.
fn fix_for(environment: &Environment, listed: &SegmentInfo, error: &ShmError) -> String {
    let displace = |path| format!("mv {0} {0}.displaced", shell_quoted(path));
    let is_saved = SavedMemory::beside(&environment.config.metadata_file(listed.id))
        .path()
        .exists();
    match error {
        _ if is_saved => format!("as its owner or as root: {}", displace(&listed.path)),
        ShmError::NotAFile { path } => displace(path),
        // The segment is probably fine, and `mcomp doctor` was just run as the wrong user.
        ShmError::Foreign { owner, .. } => doctor_as(*owner, &environment.flags),
        ShmError::Exposed { path, .. } => make_private(path),
        ShmError::Mismatch { .. } => format!(
            "undo the changes in {}; or delete the memory of this server on this machine: mcomp \
             purge {} {}",
            shell_quoted(environment.config.path()),
            listed.id,
            environment.flags
        ),
        _ => format!("ls -l {}", shell_quoted(&listed.path)),
    }
}

/// Lists the segments of other clusters on this machine. They matter to us only because they use
/// memory.
fn other_clusters(environment: &Environment) -> Vec<Finding> {
    let clusters = mcomp_shm::clusters().unwrap_or_default();
    let others = clusters
        .iter()
        .filter(|cluster| *cluster != environment.config.name());
    let segments = others.flat_map(|cluster| list(cluster).unwrap_or_default());
    let finding = |listed: SegmentInfo| {
        let served = match listed.served_by {
            Some(pid) => format!("served by process {pid}"),
            None => "not served, as far as this user can see".to_owned(),
        };
        let size = BinaryBytes(listed.allocated_bytes);
        Finding::ok(
            SEGMENT,
            listed.path.display(),
            format!(
                "{size} of another cluster, of user {}, {served}",
                listed.owner
            ),
        )
    };
    segments.map(finding).collect()
}

/// Checks systemd-logind's `RemoveIPC` setting. By default, logind deletes a user's files in
/// /dev/shm when that user's last session ends, even if a server is still using them. The
/// PostgreSQL manual warns about the same problem.
pub(super) fn check_removal(environment: &Environment) -> Vec<Finding> {
    let subject = "systemd-logind";
    if environment.locals.is_empty() {
        return vec![Finding::skipped(REMOVE_IPC, subject, NO_LOCAL_SERVER)];
    }
    vec![removal(subject, Path::new("/"), geteuid().as_raw())]
}

fn removal(subject: &str, root: &Path, user: u32) -> Finding {
    // systemd-logind keeps its state in `/run/systemd/users`, so it can't be running if that folder
    // is missing. Otherwise we assume that it is, although systemd creates the folder at boot
    // either way.
    let what = if !root.join("run/systemd/users").is_dir() {
        "it does not run here".to_owned()
    } else if user <= SYSTEM_USER_MAX {
        format!("it keeps the segments of user {user}, a system user")
    } else if !removes(root) {
        "RemoveIPC=no: it keeps all segments".to_owned()
    } else if lingers(root, user) {
        format!("it keeps the segments of user {user}, because lingering is enabled for that user")
    } else {
        let what = format!(
            "RemoveIPC=yes: it deletes the segments of user {user} when that user logs out"
        );
        let fix = format!("loginctl enable-linger {user}");
        return Finding::warn(REMOVE_IPC, subject, what, fix);
    };
    Finding::ok(REMOVE_IPC, subject, what)
}

/// Returns the effective value of systemd-logind's `RemoveIPC` setting. If it isn't set, we use the
/// commented-out line that documents the distribution's default, and otherwise assume yes.
fn removes(root: &Path) -> bool {
    let texts: Vec<String> = logind_files(root)
        .iter()
        .filter_map(|path| fs::read_to_string(path).ok())
        .collect();
    let last = |key: &str| {
        let assignments = texts
            .iter()
            .flat_map(|text| text.lines())
            .filter_map(|line| line.split_once('='));
        assignments
            .filter(|(name, _)| name.trim() == key)
            .filter_map(|(_, value)| boolean(value.trim()))
            .next_back()
    };
    last("RemoveIPC")
        .or_else(|| last("#RemoveIPC"))
        .unwrap_or(true)
}

/// Parses a boolean in systemd's configuration syntax.
fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "y" | "true" | "t" | "on" => Some(true),
        "0" | "no" | "n" | "false" | "f" | "off" => Some(false),
        _ => None,
    }
}

/// Lists systemd-logind's configuration files, ordered so that later files override earlier ones.
fn logind_files(root: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = LOGIND_FOLDERS
        .iter()
        .map(|folder| root.join(folder).join("logind.conf"))
        .collect();
    let mut drop_ins: Vec<PathBuf> = Vec::new();
    for folder in LOGIND_FOLDERS {
        let entries = fs::read_dir(root.join(folder).join("logind.conf.d"))
            .into_iter()
            .flatten()
            .flatten();
        drop_ins.extend(
            entries
                .map(|entry| entry.path())
                .filter(|path| path.extension().is_some_and(|e| e == "conf")),
        );
    }
    drop_ins.sort_by_key(|path| path.file_name().map(ToOwned::to_owned));
    files.extend(drop_ins);
    files
}

/// Whether lingering is enabled for a user (`loginctl enable-linger`). systemd then keeps the
/// user's services and shared memory after logout.
fn lingers(root: &Path, user: u32) -> bool {
    let passwd = fs::read_to_string(root.join("etc/passwd")).unwrap_or_default();
    let name = mcomp_monitor::name_in(&passwd, user);
    name.is_some_and(|name| root.join("var/lib/systemd/linger").join(name).exists())
}

#[cfg(test)]
mod tests {
    use super::super::findings::Level;
    use super::*;

    /// A root folder on which systemd-logind runs, with these files.
    fn machine(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [("run/systemd/users/1000", "")].iter().chain(files) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    fn level(files: &[(&str, &str)], user: u32) -> Level {
        removal("systemd-logind", machine(files).path(), user).level
    }

    #[test]
    fn last_setting_counts() {
        assert_eq!(level(&[], 1000), Level::Warn);
        assert_eq!(
            level(
                &[("etc/systemd/logind.conf", "[Login]\n#RemoveIPC=no\n")],
                1000
            ),
            Level::Ok
        );
        let both = [
            ("etc/systemd/logind.conf", "RemoveIPC=yes\n"),
            ("etc/systemd/logind.conf.d/x.conf", "RemoveIPC = off"),
        ];
        assert_eq!(level(&both, 1000), Level::Ok);
        let both = [
            ("usr/lib/systemd/logind.conf.d/b.conf", "RemoveIPC=1"),
            ("etc/systemd/logind.conf.d/a.conf", "RemoveIPC=0"),
        ];
        assert_eq!(
            level(&both, 1000),
            Level::Warn,
            "drop-ins are sorted by name"
        );
    }

    #[test]
    fn segments_of_system_and_lingering_users_stay() {
        assert_eq!(level(&[], 0), Level::Ok);
        assert_eq!(level(&[], 999), Level::Ok);
        let passwd = (
            "etc/passwd",
            "root:x:0:0::/:/bin/sh\nana:x:1000:1000::/home/ana:/bin/sh\n",
        );
        assert_eq!(
            level(&[passwd, ("var/lib/systemd/linger/ana", "")], 1000),
            Level::Ok
        );
        assert_eq!(
            level(&[passwd, ("var/lib/systemd/linger/bob", "")], 1000),
            Level::Warn
        );
        let nothing = tempfile::tempdir().unwrap();
        assert_eq!(
            removal("systemd-logind", nothing.path(), 1000).level,
            Level::Ok
        );
    }
}
