//! Check for free memory before an allocation.
//!
//! On a full /dev/shm, `posix_fallocate` fails, but fills the rest first. At the limit of a memory
//! cgroup or of the machine, the kernel kills a process. So all three limits are checked first.
//! Other programs may allocate memory after the check; then only the limit of /dev/shm still gives
//! an error.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use crate::error::ShmError;

/// Free memory of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The resource.
    pub limiter: Limiter,
    /// Free bytes.
    pub free_bytes: u64,
    /// Total size in bytes.
    pub total_bytes: u64,
}

/// A resource that limits the memory of segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Limiter {
    /// /dev/shm.
    Shm,
    /// Memory and swap of the machine.
    Machine,
    /// The memory cgroup of this process or one of its parents, by folder.
    Cgroup(PathBuf),
}

impl Limiter {
    /// Advice to the operator if the resource is too small.
    fn remedy(&self) -> &'static str {
        match self {
            Limiter::Shm => {
                "`mount -o remount,size=... /dev/shm`, purge unused segments, or choose a smaller k"
            }
            Limiter::Machine => "stop other programs, or choose a smaller k",
            Limiter::Cgroup(_) => {
                "raise the memory limit of the service or container, or choose a smaller k"
            }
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

/// Fails if `needed_bytes` are not free, with the numbers of the smallest resource.
pub(crate) fn check(needed_bytes: u64) -> Result<(), ShmError> {
    compare(needed_bytes, &rooms())
}

/// Error for an allocation that failed after the check had passed.
pub(crate) fn full(needed_bytes: u64) -> ShmError {
    compare(needed_bytes, &rooms())
        .err()
        .unwrap_or_else(|| ShmError::Full {
            needed_bytes,
            free_bytes: 0,
            total_bytes: 0,
            what: "/dev/shm (another program has just filled it)".into(),
            remedy: Limiter::Shm.remedy(),
        })
}

/// Memory that one server may take for shadow pages before it reads the free memory again, 0 if too
/// little is free.
///
/// It is a small part of the free memory, because other servers may take as much at the same time.
/// The limit of /dev/shm does not count: there an allocation fails without harm.
pub(crate) fn portion_bytes() -> u64 {
    let usable = |capacity: &Capacity| {
        capacity
            .free_bytes
            .saturating_sub(capacity.total_bytes / 32)
            / 16
    };
    rooms()
        .iter()
        .filter(|capacity| capacity.limiter != Limiter::Shm)
        .map(usable)
        .min()
        .unwrap_or(1 << 20)
}

/// Error for a cut that found no memory after `saved_bytes` of shadow pages.
pub(crate) fn cut_full(saved_bytes: u64) -> ShmError {
    let smallest = rooms()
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

fn compare(needed_bytes: u64, capacities: &[Capacity]) -> Result<(), ShmError> {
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

/// Free memory of all resources on this machine. Resources that cannot be read are left out.
pub fn rooms() -> Vec<Capacity> {
    let mut capacities: Vec<Capacity> = shm_capacity()
        .into_iter()
        .chain(machine_capacity())
        .collect();
    capacities.extend(
        cgroups("memory")
            .iter()
            .filter_map(|folder| cgroup_capacity(folder)),
    );
    capacities
}

/// Bytes that this process can still take before its machine swaps, or a cgroup reaches its limit.
pub fn free_memory() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let of_machine = number_after(&meminfo, "MemAvailable:").map(|kib| kib.saturating_mul(1024));
    let of_cgroups = cgroups("memory")
        .into_iter()
        .filter_map(|folder| cgroup_capacity(&folder));
    of_cgroups
        .map(|capacity| capacity.free_bytes)
        .chain(of_machine)
        .min()
}

fn shm_capacity() -> Option<Capacity> {
    let stat = rustix::fs::statvfs("/dev/shm").ok()?;
    // A tmpfs with size=0 has no limit, and reports zero blocks.
    (stat.f_blocks > 0).then(|| Capacity {
        limiter: Limiter::Shm,
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
    })
}

fn machine_capacity() -> Option<Capacity> {
    parse_machine(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// Free memory of the machine: memory that the kernel can free, and swap.
fn parse_machine(meminfo: &str) -> Option<Capacity> {
    let bytes = |key| number_after(meminfo, key).map(|kib| kib.saturating_mul(1024));
    Some(Capacity {
        limiter: Limiter::Machine,
        free_bytes: bytes("MemAvailable:")?.saturating_add(bytes("SwapFree:").unwrap_or(0)),
        total_bytes: bytes("MemTotal:")?.saturating_add(bytes("SwapTotal:").unwrap_or(0)),
    })
}

/// First number after `key` at the start of a line.
fn number_after(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Folders of the cgroups whose limits of `controller`, such as "memory", apply to this process:
/// its own group and all parents, for cgroup versions 1 and 2.
pub fn cgroups(controller: &str) -> Vec<PathBuf> {
    cgroups_of(
        &fs::read_to_string("/proc/self/cgroup").unwrap_or_default(),
        controller,
    )
}

/// Folders of the cgroups in `membership`, which is the text of /proc/self/cgroup.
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

/// Free memory of a memory cgroup, `None` if it has no limit.
fn cgroup_capacity(folder: &Path) -> Option<Capacity> {
    let text = |name: &str| fs::read_to_string(folder.join(name)).ok();
    let limit = text("memory.max").or_else(|| text("memory.limit_in_bytes"))?;
    let usage = text("memory.current").or_else(|| text("memory.usage_in_bytes"))?;
    parse_cgroup(
        folder,
        &limit,
        &usage,
        &text("memory.stat").unwrap_or_default(),
    )
}

/// Free memory of a memory cgroup, from the texts of its files. Cached file pages count as free,
/// because the kernel drops them before it kills a process. Pages of /dev/shm are in other lists.
fn parse_cgroup(folder: &Path, limit: &str, usage: &str, stat: &str) -> Option<Capacity> {
    // No limit is "max" in version 2, and a number near 2^63 in version 1.
    let total_bytes: u64 = limit.trim().parse().ok().filter(|&bytes| bytes < 1 << 62)?;
    let used_bytes: u64 = usage.trim().parse().ok()?;
    let lists = if stat.contains("total_inactive_file ") {
        ["total_inactive_file ", "total_active_file "]
    } else {
        ["inactive_file ", "active_file "]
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
