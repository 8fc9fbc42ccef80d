//! Checks that the servers can start enough threads, since every connection needs one. Threads are
//! limited per user, kernel-wide, by the number of PIDs, by cgroups, and by the number of memory
//! mappings available for their stacks.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use mcomp_server::THREAD_MAPPINGS;
use mcomp_shm::cgroups;
use mcomp_snapshot::MAX_CONNECTIONS;
use rustix::process::geteuid;

use super::environment::Environment;
use super::findings::{Finding, NO_LOCAL_SERVER, as_root, set_kernel_file};
use super::limits::{connections, server_groups};

const THREADS: &str = "threads";
const SUBJECT: &str = "threads of all processes here";

/// How many threads a process needs in addition to one per connection.
const OTHER_THREADS: u64 = 16;
/// How many memory mappings a process needs in addition to its thread stacks.
const OTHER_MAPPINGS: u64 = 256;

/// A system limit that restricts the number of threads, with its current usage and what we need.
struct ThreadLimit {
    name: String,
    limit: u64,
    used: u64,
    needed: u64,
    /// How much of the limit we need to serve just one client. Having less is a failure rather than
    /// a warning.
    minimum: u64,
    /// Builds the shell command that raises the limit to a given value.
    raise: Box<dyn Fn(u64) -> String>,
}

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    if environment.locals.is_empty() {
        return vec![Finding::skipped(THREADS, SUBJECT, NO_LOCAL_SERVER)];
    }
    compare(&thread_limits(environment))
}

/// Returns a finding for each limit that is too low. If all are sufficient, returns a single
/// finding about the one with the least headroom.
fn compare(limits: &[ThreadLimit]) -> Vec<Finding> {
    let problems: Vec<Finding> = limits.iter().filter_map(ThreadLimit::problem).collect();
    if !problems.is_empty() {
        return problems;
    }
    let lowest = limits
        .iter()
        .min_by_key(|limit| limit.limit.saturating_sub(limit.used + limit.needed));
    match lowest {
        Some(ThreadLimit {
            name,
            limit,
            used,
            needed,
            ..
        }) => {
            let what = format!(
                "up to {needed} with max_connections; {name} = {limit} with {used} in use allows \
                 them"
            );
            vec![Finding::ok(THREADS, SUBJECT, what)]
        }
        None => vec![Finding::ok(THREADS, SUBJECT, "their number is not limited")],
    }
}

impl ThreadLimit {
    fn problem(&self) -> Option<Finding> {
        let ThreadLimit {
            name,
            limit,
            used,
            needed,
            minimum,
            ..
        } = self;
        let free = limit.saturating_sub(*used);
        let what = format!(
            "up to {needed} with max_connections, but {name} = {limit} with {used} in use leaves \
             {free}: further clients are rejected"
        );
        let fix = (self.raise)(used.saturating_add(*needed));
        if free < *minimum {
            Some(Finding::fail(THREADS, SUBJECT, what, fix))
        } else if free < *needed {
            Some(Finding::warn(THREADS, SUBJECT, what, fix))
        } else {
            None
        }
    }
}

fn thread_limits(environment: &Environment) -> Vec<ThreadLimit> {
    let (max, one_client) = connections(environment);
    let servers = environment.locals.len() as u64;
    let snapshotters = environment
        .locals
        .iter()
        .filter(|local| local.entry.snapshot.is_some())
        .count() as u64;
    let needed =
        servers * (max + OTHER_THREADS) + snapshotters * (MAX_CONNECTIONS as u64 + OTHER_THREADS);
    let minimum = servers * (one_client + OTHER_THREADS) + snapshotters * OTHER_THREADS;
    let threads = threads_of_machine();
    let mut limits: Vec<ThreadLimit> = Vec::new();
    for name in ["kernel.threads-max", "kernel.pid_max"] {
        limits.extend(sysctl(name, threads, needed, minimum));
    }
    let mappings = |threads: u64| threads * THREAD_MAPPINGS + OTHER_MAPPINGS;
    limits.extend(sysctl(
        "vm.max_map_count",
        0,
        mappings(max + OTHER_THREADS),
        mappings(one_client + OTHER_THREADS),
    ));
    limits.extend(
        cgroups("pids")
            .iter()
            .filter_map(|folder| cgroup(folder, needed, minimum)),
    );
    limits.extend(user_limit(environment, needed, minimum));
    limits
}

fn sysctl(name: &str, used: u64, needed: u64, minimum: u64) -> Option<ThreadLimit> {
    let limit = number(Path::new(&format!("/proc/sys/{}", name.replace('.', "/"))))?;
    let key = name.to_owned();
    let raise = Box::new(move |value| as_root(format_args!("sysctl -w {key}={value}")));
    Some(ThreadLimit {
        name: name.to_owned(),
        limit,
        used,
        needed,
        minimum,
        raise,
    })
}

/// Reads a cgroup's thread limit. Returns `None` if it is unlimited, because the file then contains
/// "max", which doesn't parse as a number.
fn cgroup(folder: &Path, needed: u64, minimum: u64) -> Option<ThreadLimit> {
    let file = folder.join("pids.max");
    let limit = number(&file)?;
    let used = number(&folder.join("pids.current"))?;
    let name = file.display().to_string();
    let raise = Box::new(move |value| set_kernel_file(&file, value));
    Some(ThreadLimit {
        name,
        limit,
        used,
        needed,
        minimum,
        raise,
    })
}

/// Returns the per-user limit (`ulimit -u`), which counts the threads of all the user's processes.
/// It doesn't apply to root.
fn user_limit(environment: &Environment, needed: u64, minimum: u64) -> Option<ThreadLimit> {
    let user = geteuid().as_raw();
    if user == 0 {
        return None;
    }
    let groups = server_groups(environment);
    let lowest = groups
        .into_iter()
        .min_by_key(|group| group.bounds.processes.soft.unwrap_or(u64::MAX))?;
    let bound = lowest.bounds.processes;
    let limit = bound.soft?;
    let name = format!("the limit of user {user} (ulimit -u)");
    let raise = Box::new(move |value| lowest.raise("nproc", bound, value));
    Some(ThreadLimit {
        name,
        limit,
        used: threads_of_user(user),
        needed,
        minimum,
        raise,
    })
}

fn number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Returns the total number of threads on this machine. The fourth field of /proc/loadavg has the
/// form `running/total`.
fn threads_of_machine() -> u64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let field = text
        .split_whitespace()
        .nth(3)
        .and_then(|field| field.split_once('/'));
    field.and_then(|(_, all)| all.parse().ok()).unwrap_or(0)
}

/// Counts the threads in all of a user's processes.
fn threads_of_user(user: u32) -> u64 {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter(|entry| {
        entry
            .file_name()
            .to_string_lossy()
            .bytes()
            .all(|b| b.is_ascii_digit())
    });
    let own = processes.filter(|entry| entry.metadata().is_ok_and(|stat| stat.uid() == user));
    let threads = own.filter_map(|entry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        status
            .lines()
            .find_map(|line| line.strip_prefix("Threads:"))?
            .trim()
            .parse::<u64>()
            .ok()
    });
    threads.sum()
}

#[cfg(test)]
mod tests {
    use super::super::findings::Level;
    use super::*;

    fn limit(limit: u64) -> ThreadLimit {
        let raise = Box::new(|value| format!("raise to {value}"));
        ThreadLimit {
            name: "x".into(),
            limit,
            used: 100,
            needed: 1000,
            minimum: 50,
            raise,
        }
    }

    #[test]
    fn too_few_threads_for_one_client_fail() {
        let level = |value| compare(&[limit(9999), limit(value)])[0].level;
        assert_eq!(
            [level(1100), level(1099), level(150), level(149)],
            [Level::Ok, Level::Warn, Level::Warn, Level::Fail]
        );
        let finding = limit(10).problem().unwrap();
        assert_eq!(finding.fix.as_deref(), Some("raise to 1100"));
        assert!(
            finding.what.contains("x = 10 with 100 in use leaves 0"),
            "{}",
            finding.what
        );
    }

    #[test]
    fn lowest_limit_is_named() {
        let lowest = ThreadLimit {
            name: "lowest".into(),
            ..limit(1200)
        };
        assert!(
            compare(&[limit(5000), lowest])[0]
                .what
                .contains("lowest = 1200")
        );
        assert_eq!(compare(&[])[0].level, Level::Ok);
    }

    #[test]
    fn threads_are_counted() {
        assert!(threads_of_machine() > 0);
        assert!(threads_of_user(geteuid().as_raw()) > 0);
    }
}
