//! Checks that this machine has enough memory for its servers' segments.
//!
//! We add up the needs of all local servers, because `mcomp up` starts them together. We compare
//! the sum with the same limits that a starting server checks: the size of /dev/shm, the machine's
//! memory, and the memory cgroups. Note that we see our own cgroups, and a systemd service may run
//! in different ones.
//!
//! We don't count the copy-on-write memory that a snapshot needs, because we can't know how many
//! blocks will change while it runs.

use std::path::{Path, PathBuf};

use indicatif::BinaryBytes;
use mcomp_shm::{Capacity, Limiter, capacities};
use rustix::fs::Access;

use super::environment::{Environment, Local};
use super::findings::{Finding, NO_LOCAL_SERVER, as_root, set_kernel_file};
use super::folders::{Disk, check_access};
use crate::output::id_list;

const SHM: &str = "shm";
const MEMORY: &str = "memory";
const FOLDER: &str = "/dev/shm";

/// Sizes in suggested fixes are rounded to a whole number of MiB.
const MIB: u64 = 1 << 20;

pub(super) fn check(environment: &Environment) -> Vec<Finding> {
    if environment.is_guest {
        return vec![Finding::skipped(SHM, FOLDER, NO_LOCAL_SERVER)];
    }
    let need = MemoryNeed::of(environment);
    let mut findings: Vec<Finding> = folder_problem().into_iter().collect();
    let capacities = capacities();
    if !capacities
        .iter()
        .any(|capacity| capacity.limiter == Limiter::Shm)
        && findings.is_empty()
    {
        findings.push(Finding::ok(SHM, FOLDER, "its size is not limited"));
    }
    findings.extend(capacities.iter().map(|capacity| need.compare(capacity)));
    findings
}

/// Checks that /dev/shm exists, is writable, and is a tmpfs.
fn folder_problem() -> Option<Finding> {
    let mount = as_root("mount -t tmpfs -o mode=1777,nosuid,nodev tmpfs /dev/shm");
    let disk = match Disk::of(Path::new(FOLDER)) {
        Ok(disk) => disk,
        Err(error) => {
            let fix = format!("{} && {mount}", as_root("mkdir -p /dev/shm"));
            return Some(Finding::fail(
                SHM,
                FOLDER,
                format!("it cannot be used: {error}"),
                fix,
            ));
        }
    };
    if let Err(error) = check_access(FOLDER.as_ref(), Access::WRITE_OK | Access::EXEC_OK) {
        let what = format!("segments cannot be created: {error}");
        return Some(Finding::fail(
            SHM,
            FOLDER,
            what,
            as_root("chmod 1777 /dev/shm"),
        ));
    }
    (!disk.is_memory).then(|| {
        Finding::warn(
            SHM,
            FOLDER,
            "it is not a tmpfs: segments would be on a disk",
            mount,
        )
    })
}

/// How much additional memory this machine's servers need in order to start.
struct MemoryNeed {
    /// The IDs of the servers that still have to create their segment.
    starting: Vec<u32>,
    /// The total memory that those new segments need.
    start_bytes: u64,
    /// The number of servers on this machine, including those that already have a segment.
    locals: u64,
}

impl MemoryNeed {
    fn of(environment: &Environment) -> MemoryNeed {
        let starting: Vec<&Local> = environment
            .locals
            .iter()
            .filter(|local| !local.has_memory())
            .collect();
        // A server deletes an unusable old segment before creating the new one, so we subtract the
        // memory that this frees.
        let start = starting.iter().map(|local| {
            local
                .sizes
                .start_bytes
                .saturating_sub(local.allocated_bytes)
        });
        MemoryNeed {
            start_bytes: start.sum(),
            starting: starting.iter().map(|local| local.id).collect(),
            locals: environment.locals.len() as u64,
        }
    }

    fn compare(&self, capacity: &Capacity) -> Finding {
        let check = if capacity.limiter == Limiter::Shm {
            SHM
        } else {
            MEMORY
        };
        let free = BinaryBytes(capacity.free_bytes);
        let total = BinaryBytes(capacity.total_bytes);
        let what = format!("{free} free of {total}; {}", self.describe());
        if capacity.free_bytes >= self.start_bytes {
            Finding::ok(check, &capacity.limiter, what)
        } else {
            Finding::fail(check, &capacity.limiter, what, self.fix(capacity))
        }
    }

    fn describe(&self) -> String {
        if self.locals == 0 {
            return NO_LOCAL_SERVER.to_owned();
        }
        match self.starting[..] {
            [] => "all servers have their memory".to_owned(),
            ref ids => {
                let verb = if ids.len() == 1 { "needs" } else { "need" };
                format!(
                    "{} {verb} {} to start",
                    id_list(ids, "server", "servers"),
                    BinaryBytes(self.start_bytes)
                )
            }
        }
    }

    /// Suggests how to make the segments fit: a command that raises the limit or, if the machine
    /// itself is too small, less memory per server.
    fn fix(&self, capacity: &Capacity) -> String {
        let missing = self.start_bytes.saturating_sub(capacity.free_bytes);
        let needed = capacity
            .total_bytes
            .saturating_add(missing)
            .checked_next_multiple_of(MIB)
            .unwrap_or(u64::MAX);
        match &capacity.limiter {
            Limiter::Shm => as_root(format_args!(
                "mount -o remount,size={}M /dev/shm",
                needed / MIB
            )),
            Limiter::Cgroup(folder) => set_kernel_file(&limit_file(folder), needed),
            Limiter::Machine => self.smaller_k(capacity.free_bytes).unwrap_or_else(|| {
                "ps -eo rss,pid,args --sort=-rss | head; then stop what is not needed".to_owned()
            }),
        }
    }

    /// Suggests a smaller `k` (memory per server) with which all local servers would fit into
    /// `free_bytes`. Each server needs `k` bytes, plus `k / 64` for its block table. Returns `None`
    /// if some servers already have their segment, or if not even 1 MiB would fit.
    fn smaller_k(&self, free_bytes: u64) -> Option<String> {
        let each = free_bytes / self.locals.max(1);
        let k_mib = (u128::from(each) * 64 / 65 / u128::from(MIB)) as u64;
        let all_start = self.starting.len() as u64 == self.locals;
        (all_start && k_mib > 0)
            .then(|| format!("in [cluster] of mcomp.cfg, on every machine: k = \"{k_mib}MiB\""))
    }
}

/// Returns the file that sets a memory cgroup's limit, for either cgroup v2 or v1.
fn limit_file(folder: &Path) -> PathBuf {
    let version_2 = folder.join("memory.max");
    if version_2.exists() {
        version_2
    } else {
        folder.join("memory.limit_in_bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::super::findings::Level;
    use super::*;

    fn need(start_mib: u64) -> MemoryNeed {
        let starting = if start_mib > 0 {
            vec![0, 1]
        } else {
            Vec::new()
        };
        MemoryNeed {
            starting,
            start_bytes: start_mib * MIB,
            locals: 2,
        }
    }

    fn capacity(limiter: Limiter, free_mib: u64) -> Capacity {
        Capacity {
            limiter,
            free_bytes: free_mib * MIB,
            total_bytes: 100 * MIB,
        }
    }

    #[test]
    fn missing_memory_for_a_start_fails() {
        let level =
            |need: MemoryNeed, free_mib| need.compare(&capacity(Limiter::Shm, free_mib)).level;
        assert_eq!(level(need(10), 10), Level::Ok);
        assert_eq!(level(need(10), 9), Level::Fail);
        assert_eq!(level(need(0), 0), Level::Ok);
    }

    #[test]
    fn fixes_provide_the_needed_memory() {
        let fix = |limiter, free_mib| need(129).compare(&capacity(limiter, free_mib)).fix.unwrap();
        assert!(fix(Limiter::Shm, 29).ends_with("mount -o remount,size=200M /dev/shm"));
        let fix = fix(Limiter::Cgroup("/sys/fs/cgroup/there is none".into()), 29);
        assert!(
            fix.contains("209715200 |")
                && fix.contains("'/sys/fs/cgroup/there is none/memory.limit"),
            "{fix}"
        );
        // 65 MiB for two servers: each gets 32 MiB and a table of half a MiB.
        let machine = need(1000)
            .compare(&capacity(Limiter::Machine, 65))
            .fix
            .unwrap();
        assert!(machine.ends_with("k = \"32MiB\""), "{machine}");
    }

    #[test]
    fn words_contain_the_needed_memory() {
        assert_eq!(need(65).describe(), "servers 0, 1 need 65.00 MiB to start");
        assert_eq!(need(0).describe(), "all servers have their memory");
    }
}
