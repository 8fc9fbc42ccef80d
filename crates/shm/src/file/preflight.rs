//! Checks that enough memory is free before we allocate it.
//!
//! Simply trying is not an option. `posix_fallocate` fills up `/dev/shm` before it fails, and at
//! the limit of a memory cgroup or of the machine, the kernel's OOM killer terminates a process. So
//! we check all three limits first. Other programs can still use up the memory after our check, and
//! then only the limit of `/dev/shm` produces a proper error.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use mcomp_wire::control::memory::MemoryReport;

use crate::error::ShmError;
use crate::layout::AREA_BYTES;

/// The files that hold a memory cgroup's hard limit, in cgroup v2 and v1.
const HARD_LIMIT: &[&str] = &["memory.max", "memory.limit_in_bytes"];

/// How much memory must stay free when a segment grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Margin {
    /// A tenth of the limit, however large that is. A job's snapshot leaves it alone, because Ray
    /// starts to kill workers at 95 %.
    Tenth,
    /// A tenth of the limit, but at most 1 GiB. Large arrays leave that much for the job itself.
    /// It always exceeds the narrow margin, so that a full job can still add keys.
    Wide,
    /// For small values and key tables. It exceeds the minimal margin, so that a job that is full
    /// of those can resume even if its program has grown a little.
    Narrow,
    /// Just enough for the buffers of the snapshot process. For shadow pages and restores.
    Minimal,
}

impl Margin {
    /// Returns how much data the server that has sent `report` can add with this margin.
    pub fn room_in(self, report: &MemoryReport) -> u64 {
        let capacity = Capacity {
            limiter: Limiter::Machine,
            free_bytes: report.free_bytes,
            total_bytes: report.limit_bytes,
        };
        capacity.room_for_data(self).max(report.room_bytes)
    }

    /// Returns the margin for an allocation or a write of this size.
    pub fn for_size(bytes: u64) -> Margin {
        if bytes <= AREA_BYTES {
            Margin::Narrow
        } else {
            Margin::Wide
        }
    }
}

/// The free and total memory under one limit, such as the size of `/dev/shm`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The resource that imposes this limit.
    pub limiter: Limiter,
    /// Free bytes.
    pub free_bytes: u64,
    /// Total size in bytes.
    pub total_bytes: u64,
}

impl Capacity {
    /// Returns how much data an on-demand segment can add under this limit.
    pub fn room_for_data(&self, margin: Margin) -> u64 {
        // The block table adds 1/64, and each process's page tables 1/512.
        self.spare_bytes(margin) / 131 * 128
    }

    pub(crate) fn spare_bytes(&self, margin: Margin) -> u64 {
        let minimal = (self.total_bytes / 32).clamp(32 << 20, 256 << 20);
        self.free_bytes.saturating_sub(match margin {
            Margin::Tenth => (self.total_bytes / 10).max(minimal),
            Margin::Wide => (self.total_bytes / 10).clamp(minimal + minimal / 2, 1 << 30),
            Margin::Narrow => minimal + minimal / 4,
            Margin::Minimal => minimal,
        })
    }
}

/// A resource that limits how much memory segments can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Limiter {
    /// The size of the `/dev/shm` file system.
    Shm,
    /// The machine's RAM and swap.
    Machine,
    /// The memory cgroup with this folder, which is either this process's own cgroup or an
    /// ancestor.
    Cgroup(PathBuf),
}

impl Limiter {
    /// What an operator can do if this resource is too small. The server adds how to make the
    /// segment smaller, which depends on the kind of cluster.
    fn remedy(&self) -> &'static str {
        match self {
            Limiter::Shm => {
                "use `mcomp scratch -- COMMAND` without --size (/dev/shm doesn't limit that), \
                 purge unused segments, or have root enlarge /dev/shm"
            }
            Limiter::Machine => "stop other programs",
            Limiter::Cgroup(_) => "raise the memory limit of the job, service or container",
        }
    }
}

impl fmt::Display for Limiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Limiter::Shm => f.write_str("/dev/shm"),
            Limiter::Machine => f.write_str("this machine's memory"),
            Limiter::Cgroup(folder) => write!(f, "memory cgroup {}", folder.display()),
        }
    }
}

/// Fails if fewer than `needed_bytes` are free. The error describes the tightest limit.
pub(crate) fn check(needed_bytes: u64) -> Result<(), ShmError> {
    compare(needed_bytes, &capacities())
}

/// Builds the error for an allocation that failed even though [`check`] had passed.
pub(crate) fn full(needed_bytes: u64, capacities: &[Capacity]) -> ShmError {
    compare(needed_bytes, capacities)
        .err()
        .unwrap_or_else(|| ShmError::Full {
            needed_bytes,
            free_bytes: 0,
            total_bytes: 0,
            what: "/dev/shm or the memory (another program has just filled it)".into(),
            remedy: Limiter::Shm.remedy(),
        })
}

/// Builds the error for a snapshot that ran out of memory after allocating `saved_bytes` of shadow
/// pages.
pub(crate) fn cut_full(saved_bytes: u64, capacities: Vec<Capacity>) -> ShmError {
    let smallest = capacities
        .into_iter()
        .min_by_key(|capacity| capacity.free_bytes);
    let Capacity {
        limiter,
        free_bytes,
        total_bytes,
    } = smallest.unwrap_or(Capacity {
        limiter: Limiter::Shm,
        free_bytes: 0,
        total_bytes: 0,
    });
    ShmError::CutFull {
        saved_bytes,
        free_bytes,
        total_bytes,
        what: limiter.to_string(),
        remedy: limiter.remedy(),
    }
}

/// Like [`check`], for these limits.
pub(crate) fn compare(needed_bytes: u64, capacities: &[Capacity]) -> Result<(), ShmError> {
    match capacities.iter().min_by_key(|capacity| capacity.free_bytes) {
        Some(smallest) if smallest.free_bytes < needed_bytes => Err(ShmError::Full {
            needed_bytes,
            free_bytes: smallest.free_bytes,
            total_bytes: smallest.total_bytes,
            what: smallest.limiter.to_string(),
            remedy: smallest.limiter.remedy(),
        }),
        _ => Ok(()),
    }
}

/// Returns the free memory in `/dev/shm`, on the machine, and in each memory cgroup that limits
/// this process. Limits that can't be read are omitted.
pub fn capacities() -> Vec<Capacity> {
    shm_capacity()
        .into_iter()
        .chain(memory_capacities())
        .collect()
}

/// Like [`capacities`], without the size of `/dev/shm`, which doesn't limit anonymous memory.
pub fn memory_capacities() -> Vec<Capacity> {
    let mut capacities: Vec<Capacity> = machine_capacity().into_iter().collect();
    capacities.extend(
        cgroups("memory")
            .iter()
            .filter_map(|folder| cgroup_capacity(folder, HARD_LIMIT)),
    );
    capacities
}

/// Returns the limit at which the kernel would first kill a process if this one kept growing. Its
/// free bytes include the swap that we may use.
pub fn capacity_with_swap() -> Option<Capacity> {
    let mut capacities = memory_capacities();
    for capacity in &mut capacities {
        if capacity.limiter != Limiter::Machine {
            capacity.free_bytes += usable_swap();
        }
    }
    capacities
        .into_iter()
        .min_by_key(|capacity| capacity.free_bytes)
}

/// Returns how much of the machine's free swap our cgroups allow us.
fn usable_swap() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free_bytes = meminfo_bytes(&meminfo, "SwapFree:").unwrap_or(0);
    if free_bytes == 0 {
        return 0;
    }
    let allowances = cgroups("memory").into_iter().filter_map(|folder| {
        swap_allowance(|name| parse_limit(&fs::read_to_string(folder.join(name)).ok()?))
    });
    allowances.fold(free_bytes, u64::min)
}

/// Returns how much more a cgroup may swap out, or `None` if it sets no limit. `number` reads one
/// of its control files.
fn swap_allowance(number: impl Fn(&str) -> Option<u64>) -> Option<u64> {
    if number("memory.swappiness") == Some(0) {
        return Some(0);
    }
    let left = |limit, usage| Some(number(limit)?.saturating_sub(number(usage)?));
    left("memory.swap.max", "memory.swap.current").or_else(|| {
        // Cgroup v1 limits the sum of RAM and swap instead.
        let both = left("memory.memsw.limit_in_bytes", "memory.memsw.usage_in_bytes")?;
        Some(both.saturating_sub(left("memory.limit_in_bytes", "memory.usage_in_bytes")?))
    })
}

/// Returns how many more bytes this process can allocate before the machine starts swapping or one
/// of our cgroups reaches its limit. We also count `memory.high` as a limit, because cgroup v2
/// throttles processes above it.
pub fn free_memory() -> Option<u64> {
    ram_capacities().map(|capacity| capacity.free_bytes).min()
}

/// Returns the limit that leaves an on-demand segment the least room. It is one of those that
/// [`free_memory`] considers.
pub fn tightest_capacity(margin: Margin) -> Option<Capacity> {
    ram_capacities().min_by_key(|capacity| capacity.spare_bytes(margin))
}

/// Returns the smallest limit's total, paired with the least free memory under any limit. A margin
/// is then a fraction of the job's cgroup, and not of a large host that its neighbors have filled.
pub(crate) fn own_capacity() -> Option<Capacity> {
    let capacities: Vec<Capacity> = ram_capacities().collect();
    let free_bytes = capacities.iter().map(|limit| limit.free_bytes).min()?;
    let smallest = capacities
        .into_iter()
        .min_by_key(|limit| limit.total_bytes)?;
    Some(Capacity {
        free_bytes,
        ..smallest
    })
}

fn ram_capacities() -> impl Iterator<Item = Capacity> {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let of_cgroups = cgroups("memory").into_iter().flat_map(|folder| {
        [HARD_LIMIT, &["memory.high"]].map(|limit| cgroup_capacity(&folder, limit))
    });
    of_cgroups.flatten().chain(parse_ram(&meminfo))
}

pub(crate) fn shm_capacity() -> Option<Capacity> {
    let stat = rustix::fs::statvfs("/dev/shm").ok()?;
    // A tmpfs mounted with size=0 is unlimited, and reports zero blocks.
    (stat.f_blocks > 0).then(|| Capacity {
        limiter: Limiter::Shm,
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
    })
}

/// Returns the size of this machine's RAM and swap, which no segment's pages can exceed.
pub fn machine_bytes() -> Option<u64> {
    Some(machine_capacity()?.total_bytes)
}

fn machine_capacity() -> Option<Capacity> {
    parse_machine(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// Parses `/proc/meminfo`. Reclaimable memory and unused swap both count as free.
fn parse_machine(meminfo: &str) -> Option<Capacity> {
    let ram = parse_ram(meminfo)?;
    let swap = |key| meminfo_bytes(meminfo, key).unwrap_or(0);
    Some(Capacity {
        free_bytes: ram.free_bytes.saturating_add(swap("SwapFree:")),
        total_bytes: ram.total_bytes.saturating_add(swap("SwapTotal:")),
        ..ram
    })
}

fn parse_ram(meminfo: &str) -> Option<Capacity> {
    Some(Capacity {
        limiter: Limiter::Machine,
        free_bytes: meminfo_bytes(meminfo, "MemAvailable:")?,
        total_bytes: meminfo_bytes(meminfo, "MemTotal:")?,
    })
}

fn meminfo_bytes(meminfo: &str, key: &str) -> Option<u64> {
    number_after(meminfo, key).map(|kib| kib.saturating_mul(1024))
}

/// Finds the line that starts with `key`, and parses the number that follows.
fn number_after(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Returns the folders of all cgroups that can limit this process through `controller`, such as
/// "memory". These are its own cgroup and all ancestors, in both cgroup v1 and v2.
pub fn cgroups(controller: &str) -> Vec<PathBuf> {
    cgroups_of(
        &fs::read_to_string("/proc/self/cgroup").unwrap_or_default(),
        controller,
    )
}

/// Implements [`cgroups`], given the contents of `/proc/self/cgroup` as `membership`.
fn cgroups_of(membership: &str, controller: &str) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for line in membership.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let Some(controllers) = fields.next() else {
            continue;
        };
        let Some(group) = fields.next() else {
            continue;
        };
        let root = match controllers {
            "" => PathBuf::from("/sys/fs/cgroup"),
            list if list.split(',').any(|one| one == controller) => {
                Path::new("/sys/fs/cgroup").join(controller)
            }
            _ => continue,
        };
        let own = root.join(group.trim_start_matches('/'));
        folders.extend(
            own.ancestors()
                .take_while(|folder| folder.starts_with(&root))
                .map(Path::to_path_buf),
        );
    }
    folders
}

/// Returns the free memory of a memory cgroup, or `None` if it is unlimited. The limit is in the
/// first of `limit_files` that exists.
fn cgroup_capacity(folder: &Path, limit_files: &[&str]) -> Option<Capacity> {
    let text = |name: &str| fs::read_to_string(folder.join(name)).ok();
    let limit = limit_files.iter().find_map(|name| text(name))?;
    // Reading the statistics is slow, and most cgroups have no limit.
    parse_limit(&limit)?;
    let usage = text("memory.current").or_else(|| text("memory.usage_in_bytes"))?;
    parse_cgroup(
        folder,
        &limit,
        &usage,
        &text("memory.stat").unwrap_or_default(),
    )
}

/// An unlimited cgroup reports "max" in cgroup v2, and a number close to 2^63 in v1.
fn parse_limit(limit: &str) -> Option<u64> {
    limit.trim().parse().ok().filter(|&bytes| bytes < 1 << 62)
}

/// Computes a cgroup's free memory from the contents of its control files. Cached file pages count
/// as free, because the kernel reclaims them before it kills a process. That doesn't include pages
/// of `/dev/shm`, which the kernel accounts separately.
fn parse_cgroup(folder: &Path, limit: &str, usage: &str, stat: &str) -> Option<Capacity> {
    let total_bytes = parse_limit(limit)?;
    let used_bytes: u64 = usage.trim().parse().ok()?;
    // Only cgroup v2 tells how much kernel memory is reclaimable, such as cached directory entries.
    let lists: &[&str] = if stat.contains("total_inactive_file ") {
        &["total_inactive_file ", "total_active_file "]
    } else {
        &["inactive_file ", "active_file ", "slab_reclaimable "]
    };
    let cached_bytes: u64 = lists.iter().filter_map(|key| number_after(stat, key)).sum();
    Some(Capacity {
        limiter: Limiter::Cgroup(folder.into()),
        free_bytes: total_bytes.saturating_sub(used_bytes.saturating_sub(cached_bytes)),
        total_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capacity(limiter: Limiter, free_bytes: u64) -> Capacity {
        Capacity {
            limiter,
            free_bytes,
            total_bytes: 1000,
        }
    }

    #[test]
    fn the_smallest_resource_decides_and_is_named() {
        let capacities = [
            capacity(Limiter::Shm, 500),
            capacity(Limiter::Cgroup("/g".into()), 300),
            capacity(Limiter::Machine, 400),
        ];
        assert!(compare(300, &capacities).is_ok());
        let message = compare(301, &capacities).unwrap_err().to_string();
        assert!(
            message.starts_with(
                "301 bytes are needed, but memory cgroup /g has 300 free of 1000: raise "
            ),
            "{message}"
        );
        assert!(compare(u64::MAX, &[]).is_ok());
    }

    #[test]
    fn both_cgroup_versions_limit_the_swap() {
        let allowance = |files| swap_allowance(|name| number_after(files, name));
        let version_1 = "memory.limit_in_bytes 100\nmemory.usage_in_bytes 60\n\
                         memory.memsw.limit_in_bytes 200\nmemory.memsw.usage_in_bytes 70";
        assert_eq!(allowance(version_1), Some(90));
        assert_eq!(allowance("memory.swappiness 0"), Some(0));
        let version_2 = "memory.swap.max 9\nmemory.swap.current 2";
        assert_eq!(allowance(version_2), Some(7));
        assert_eq!(allowance("memory.swap.current 2"), None);
    }

    #[test]
    fn all_parent_cgroups_are_found() {
        let folders = |text: &str| -> Vec<String> {
            cgroups_of(text, "memory")
                .iter()
                .map(|folder| folder.display().to_string())
                .collect()
        };
        assert_eq!(
            folders("0::/user.slice/session\n"),
            [
                "/sys/fs/cgroup/user.slice/session",
                "/sys/fs/cgroup/user.slice",
                "/sys/fs/cgroup"
            ]
        );
        assert_eq!(
            folders("9:cpu,memory:/a\n3:cpuset:/b\n"),
            ["/sys/fs/cgroup/memory/a", "/sys/fs/cgroup/memory"]
        );
        assert_eq!(
            cgroups_of("9:cpu,memory:/a\n3:pids:/b\n", "pids")[0],
            Path::new("/sys/fs/cgroup/pids/b")
        );
        assert!(folders("nonsense\n\n").is_empty());
    }

    #[test]
    fn cached_pages_of_a_cgroup_count_as_free() {
        let folder = Path::new("/g");
        let free = |limit, usage, stat| {
            parse_cgroup(folder, limit, usage, stat).map(|capacity| capacity.free_bytes)
        };
        assert_eq!(
            free(
                "1000\n",
                "700\n",
                "anon 500\ninactive_file 150\nactive_file 50\n"
            ),
            Some(500)
        );
        assert_eq!(
            free(
                "1000\n",
                "700\n",
                "inactive_file 1\ntotal_inactive_file 100\n"
            ),
            Some(400)
        );
        assert_eq!(free("1000\n", "1200\n", ""), Some(0));
        assert_eq!(free("max\n", "700\n", ""), None);
        assert_eq!(free("9223372036854771712\n", "700\n", ""), None);
    }

    #[test]
    fn memory_of_the_machine_includes_swap() {
        let text = "MemTotal: 100 kB\nMemFree: 1 kB\nMemAvailable: 60 kB\nSwapTotal: 50 \
                    kB\nSwapFree: 20 kB\n";
        let machine = parse_machine(text).unwrap();
        assert_eq!(
            (machine.free_bytes, machine.total_bytes),
            (80 * 1024, 150 * 1024)
        );
        assert_eq!(parse_machine("MemTotal: 100 kB\n"), None);
    }

    #[test]
    fn limits_of_this_machine_are_readable() {
        assert!(shm_capacity().is_some() && machine_capacity().is_some());
        assert!(check(u64::MAX).is_err());
        assert!(check(0).is_ok());
    }
}
