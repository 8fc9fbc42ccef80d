//! Checks that the resource limits (`ulimit`) are high enough for the settings in mcomp.cfg.
//!
//! For a running process, we check its actual limits. For a stopped one, we check our own, which it
//! would inherit if it were started from the same shell. We ignore the limits on locked memory and
//! priority, which mcomp doesn't depend on.

use std::fs;

use indicatif::BinaryBytes;
use mcomp_server::{CONNECTION_FILES, OTHER_FILES, STACK_BYTES};
use mcomp_snapshot::MAX_CONNECTIONS;
use mcomp_snapshot::file::MAX_CHAIN_FILES;

use super::environment::Environment;
use super::findings::{Finding, NO_LOCAL_SERVER, as_root};
use crate::output::id_list;

const OPEN_FILES: &str = "open_files";
const FILE_SIZE: &str = "file_size";
const ADDRESS_SPACE: &str = "address_space";

/// The virtual address space that a server needs besides its segment and connection threads, mainly
/// for its code and initial stacks.
const OTHER_ADDRESSES_BYTES: u64 = 16 << 20;

/// If `max_connections` follows the system's limits, we check that they allow this many.
const RECOMMENDED_CONNECTIONS: u32 = 4096;

/// The sysctl file with the kernel's ceiling for the limit on open files.
const NR_OPEN: &str = "/proc/sys/fs/nr_open";

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    if environment.locals.is_empty() {
        let skipped = |check| Finding::skipped(check, "limits", NO_LOCAL_SERVER);
        return [OPEN_FILES, FILE_SIZE, ADDRESS_SPACE].map(skipped).into();
    }
    let servers = server_groups(environment);
    let snapshotters = snapshotter_groups(environment);
    let mut findings: Vec<Finding> = servers
        .iter()
        .map(|group| open_files(environment, group))
        .collect();
    findings.extend(
        snapshotters
            .iter()
            .map(|group| open_files_of_snapshotter(environment, group)),
    );
    findings.extend(servers.iter().map(|group| file_size(environment, group)));
    findings.extend(
        snapshotters
            .iter()
            .filter_map(|group| file_size_of_master(environment, group)),
    );
    findings.extend(
        servers
            .iter()
            .map(|group| address_space(environment, group)),
    );
    findings
}

/// Checks that the servers can open enough files for `max_connections`. Only the hard limit
/// matters, because a server raises its soft limit to match it.
fn open_files(environment: &Environment, group: &ProcessGroup) -> Finding {
    let (max, one_client) = connections(environment);
    let needed = max * CONNECTION_FILES + OTHER_FILES;
    let bound = group.bounds.open_files;
    let Some(limit) = bound.hard.filter(|limit| *limit < needed) else {
        let what =
            format!("{max} connections need {needed} open files, and the hard limit allows them");
        return Finding::ok(OPEN_FILES, group.servers(), what);
    };
    let served = limit.saturating_sub(OTHER_FILES) / CONNECTION_FILES;
    let what = format!(
        "{max} connections (max_connections in [limits]) need {needed} open files, but the hard \
         limit is {limit}: clients are rejected from about the {served}th connection on"
    );
    let fix = group.raise_open_files(bound, needed);
    if served < one_client {
        Finding::fail(OPEN_FILES, group.servers(), what, fix)
    } else {
        Finding::warn(OPEN_FILES, group.servers(), what, fix)
    }
}

/// Returns the number of connections that a server should accept, and the maximum that a single
/// client opens to it.
pub(super) fn connections(environment: &Environment) -> (u64, u64) {
    let configured = environment.config.limits().max_connections;
    let max = u64::from(configured.unwrap_or(RECOMMENDED_CONNECTIONS));
    (
        max,
        max.min(u64::from(environment.config.client().max_connections)),
    )
}

/// Checks that the snapshot processes can open enough files. Unlike servers, they don't raise their
/// soft limit. The master needs the most, because it connects to every server and snapshot process,
/// and opens a full snapshot together with all its incremental ones.
fn open_files_of_snapshotter(environment: &Environment, group: &ProcessGroup) -> Finding {
    let subject = group.snapshotters(&group.ids);
    let snapshot = environment.config.snapshot();
    let of_master = if group.ids.contains(&snapshot.master) {
        2 * u64::from(environment.config.n())
            + u64::from(snapshot.full_every).min(MAX_CHAIN_FILES as u64)
    } else {
        0
    };
    let needed = MAX_CONNECTIONS as u64 * CONNECTION_FILES + of_master + OTHER_FILES;
    let bound = group.bounds.open_files;
    let Some(limit) = bound.soft.filter(|limit| *limit < needed) else {
        let what = format!("each needs up to {needed} open files, and the limit allows them");
        return Finding::ok(OPEN_FILES, subject, what);
    };
    let what = format!("each needs up to {needed} open files, but the limit is {limit}");
    let fix = group.raise_open_files(bound, needed);
    if limit < of_master + OTHER_FILES {
        Finding::fail(OPEN_FILES, subject, what, fix)
    } else {
        Finding::warn(OPEN_FILES, subject, what, fix)
    }
}

/// Checks the file size limit of the servers. It also applies to files in /dev/shm, so it can
/// prevent a server from creating its segment.
fn file_size(environment: &Environment, group: &ProcessGroup) -> Finding {
    let locals = group.ids.iter().filter_map(|id| environment.local(*id));
    let bytes = locals
        .filter(|local| !local.has_memory())
        .map(|local| local.sizes.file_bytes)
        .max();
    let bound = group.bounds.file_bytes;
    let Some(limit) = bound.soft else {
        return Finding::ok(FILE_SIZE, group.servers(), "file sizes are not limited");
    };
    let shown = BinaryBytes(limit);
    let Some(bytes) = bytes else {
        let what = format!("the limit on file sizes is {shown}, and all segments exist already");
        return Finding::ok(FILE_SIZE, group.servers(), what);
    };
    let what = format!(
        "a segment is a file of {}, and the limit on file sizes is {shown}",
        BinaryBytes(bytes)
    );
    if limit < bytes {
        Finding::fail(
            FILE_SIZE,
            group.servers(),
            what,
            group.raise("fsize", bound, bytes),
        )
    } else {
        Finding::ok(FILE_SIZE, group.servers(), what)
    }
}

/// Checks the file size limit of the master snapshot process, which writes the snapshot files. A
/// file can be as large as the cluster's memory, but compression usually makes it smaller, so a
/// lower limit is only a warning.
fn file_size_of_master(environment: &Environment, group: &ProcessGroup) -> Option<Finding> {
    let master = environment.config.snapshot().master;
    if !group.ids.contains(&master) {
        return None;
    }
    let limit = group.bounds.file_bytes.soft?;
    let space = environment.data_bytes();
    let subject = group.snapshotters(&[master]);
    let what = format!(
        "a snapshot needs up to {}, and the limit on file sizes is {}",
        BinaryBytes(space),
        BinaryBytes(limit)
    );
    Some(if limit < space {
        Finding::warn(
            FILE_SIZE,
            subject,
            what,
            group.raise("fsize", group.bounds.file_bytes, space),
        )
    } else {
        Finding::ok(FILE_SIZE, subject, what)
    })
}

/// Checks the servers' limit on virtual address space. A server maps its whole segment, and needs a
/// thread stack for each connection.
fn address_space(environment: &Environment, group: &ProcessGroup) -> Finding {
    let locals = group.ids.iter().filter_map(|id| environment.local(*id));
    let segment = locals
        .map(|local| local.sizes.file_bytes)
        .max()
        .unwrap_or(0);
    let minimum = segment.saturating_add(OTHER_ADDRESSES_BYTES);
    let needed = minimum.saturating_add(connections(environment).0 * STACK_BYTES as u64);
    let bound = group.bounds.address_bytes;
    let Some(limit) = bound.soft else {
        return Finding::ok(
            ADDRESS_SPACE,
            group.servers(),
            "address space is not limited",
        );
    };
    let what = format!(
        "a server needs {} of address space for its segment, {} with the stacks of \
         max_connections, and the limit is {}",
        BinaryBytes(segment),
        BinaryBytes(needed),
        BinaryBytes(limit)
    );
    // A running server has already mapped its segment, so only a stopped server can be kept from
    // starting.
    let cannot_start = limit < minimum && group.pids.is_empty();
    let fix = group.raise("as", bound, needed);
    if cannot_start {
        Finding::fail(ADDRESS_SPACE, group.servers(), what, fix)
    } else if limit < needed {
        Finding::warn(ADDRESS_SPACE, group.servers(), what, fix)
    } else {
        Finding::ok(ADDRESS_SPACE, group.servers(), what)
    }
}

/// The soft and hard values of one resource limit. `None` means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bound {
    pub(super) soft: Option<u64>,
    pub(super) hard: Option<u64>,
}

/// The resource limits of a process that matter to mcomp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    open_files: Bound,
    file_bytes: Bound,
    address_bytes: Bound,
    pub(super) processes: Bound,
}

/// Local servers, or local snapshot processes, that have identical resource limits and so share one
/// finding.
pub(super) struct ProcessGroup {
    /// The server IDs of the processes.
    ids: Vec<u32>,
    /// The processes' PIDs. Empty if this is a group of stopped processes.
    pids: Vec<u32>,
    pub(super) bounds: Bounds,
}

/// Groups this machine's servers by their resource limits.
pub(super) fn server_groups(environment: &Environment) -> Vec<ProcessGroup> {
    let locals = environment.locals.iter();
    group_by_limits(locals.map(|local| (local.id, local.server_pid)))
}

/// Groups this machine's snapshot processes by their resource limits.
fn snapshotter_groups(environment: &Environment) -> Vec<ProcessGroup> {
    let locals = environment
        .locals
        .iter()
        .filter(|local| local.entry.snapshot.is_some());
    group_by_limits(locals.map(|local| (local.id, local.snapshotter_pid)))
}

/// Groups processes by their resource limits, keeping running and stopped processes apart. Each
/// item of `processes` is a server ID and, if the process is running, its PID.
fn group_by_limits(processes: impl Iterator<Item = (u32, Option<u32>)>) -> Vec<ProcessGroup> {
    let mut groups: Vec<ProcessGroup> = Vec::new();
    for (id, pid) in processes {
        let Some((pid, bounds)) = bounds_of(pid) else {
            continue;
        };
        match groups
            .iter_mut()
            .find(|group| group.bounds == bounds && group.pids.is_empty() == pid.is_none())
        {
            Some(group) => {
                group.ids.push(id);
                group.pids.extend(pid);
            }
            None => groups.push(ProcessGroup {
                ids: vec![id],
                pids: pid.into_iter().collect(),
                bounds,
            }),
        }
    }
    groups
}

/// Returns the PID and resource limits of a running process. If it isn't running, or its limits are
/// unreadable, returns no PID and our own limits, which it would inherit if it were started from
/// here.
fn bounds_of(pid: Option<u32>) -> Option<(Option<u32>, Bounds)> {
    let read =
        |name: String| parse_bounds(&fs::read_to_string(format!("/proc/{name}/limits")).ok()?);
    if let Some(pid) = pid
        && let Some(bounds) = read(pid.to_string())
    {
        return Some((Some(pid), bounds));
    }
    Some((None, read("self".to_owned())?))
}

/// Parses the contents of /proc/PID/limits.
fn parse_bounds(text: &str) -> Option<Bounds> {
    let bound = |name: &str| {
        let mut fields = text
            .lines()
            .find_map(|line| line.strip_prefix(name))?
            .split_whitespace();
        let mut limit = || match fields.next()? {
            "unlimited" => Some(None),
            number => number.parse().ok().map(Some),
        };
        Some(Bound {
            soft: limit()?,
            hard: limit()?,
        })
    };
    Some(Bounds {
        open_files: bound("Max open files")?,
        file_bytes: bound("Max file size")?,
        address_bytes: bound("Max address space")?,
        processes: bound("Max processes")?,
    })
}

impl ProcessGroup {
    /// Describes a group of servers, for use as the subject of a finding.
    fn servers(&self) -> String {
        self.subject(&id_list(&self.ids, "server", "servers"))
    }

    fn snapshotters(&self, ids: &[u32]) -> String {
        self.subject(&id_list(ids, "snapshot process", "snapshot processes"))
    }

    fn subject(&self, names: &str) -> String {
        if self.pids.is_empty() {
            format!("{names}, if started from here")
        } else {
            format!("{names}, running")
        }
    }

    /// Like [`ProcessGroup::raise`], for the limit on open files. If necessary, the command first
    /// raises the kernel's ceiling for that limit.
    fn raise_open_files(&self, bound: Bound, needed: u64) -> String {
        let raise = self.raise("nofile", bound, needed);
        let max: Option<u64> = fs::read_to_string(NR_OPEN)
            .ok()
            .and_then(|text| text.trim().parse().ok());
        if max.is_some_and(|max| max < needed) {
            format!(
                "{} && {raise}",
                as_root(format_args!("sysctl -w fs.nr_open={needed}"))
            )
        } else {
            raise
        }
    }

    /// Returns a shell command that raises a resource limit to `needed` for all processes in the
    /// group, or for the user's shell if they aren't running. `flag` is the limit's option name in
    /// prlimit(1).
    pub(super) fn raise(&self, flag: &str, bound: Bound, needed: u64) -> String {
        let is_allowed = bound.hard.is_none_or(|hard| hard >= needed);
        let raise = |pid: &str| {
            if is_allowed {
                format!("prlimit --pid {pid} --{flag}={needed}:")
            } else {
                as_root(format_args!(
                    "prlimit --pid {pid} --{flag}={needed}:{needed}"
                ))
            }
        };
        if self.pids.is_empty() {
            raise("$$")
        } else {
            self.pids
                .iter()
                .map(|pid| raise(&pid.to_string()))
                .collect::<Vec<_>>()
                .join(" && ")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
Limit                     Soft Limit           Hard Limit           Units
Max file size             unlimited            1024                 bytes
Max processes             5                    unlimited            processes
Max open files            64                   128                  files
Max address space         unlimited            unlimited            bytes
";

    fn group(pids: &[u32]) -> ProcessGroup {
        ProcessGroup {
            ids: vec![0, 1],
            pids: pids.into(),
            bounds: parse_bounds(TEXT).unwrap(),
        }
    }

    #[test]
    fn limits_of_the_kernel_are_parsed() {
        let bounds = parse_bounds(TEXT).unwrap();
        assert_eq!(
            bounds.open_files,
            Bound {
                soft: Some(64),
                hard: Some(128)
            }
        );
        assert_eq!(
            bounds.file_bytes,
            Bound {
                soft: None,
                hard: Some(1024)
            }
        );
        assert_eq!(
            bounds.processes,
            Bound {
                soft: Some(5),
                hard: None
            }
        );
        assert_eq!(parse_bounds("Max open files lots many"), None);
        assert!(bounds_of(None).is_some(), "the limits of this process");
    }

    #[test]
    fn root_is_needed_only_above_the_hard_limit() {
        let bound = parse_bounds(TEXT).unwrap().open_files;
        assert_eq!(
            group(&[]).raise("nofile", bound, 100),
            "prlimit --pid $$ --nofile=100:"
        );
        let both = group(&[7, 8]).raise("nofile", bound, 100);
        assert_eq!(
            both,
            "prlimit --pid 7 --nofile=100: && prlimit --pid 8 --nofile=100:"
        );
        assert!(
            group(&[])
                .raise("nofile", bound, 500)
                .ends_with("prlimit --pid $$ --nofile=500:500")
        );
        assert_eq!(group(&[]).servers(), "servers 0, 1, if started from here");
        assert_eq!(group(&[7]).servers(), "servers 0, 1, running");
    }
}
