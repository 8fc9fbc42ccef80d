//! What a server that takes its memory on demand says about that memory.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::BLOCK_SIZE;

/// An error message describes at most this many machines.
const MAX_NAMED_MACHINES: usize = 4;

/// The last sentence of an error about a machine's free memory. It names the two users of memory
/// that outlive their programs, and so are easily overlooked.
pub const HIDDEN_MEMORY_HINT: &str = "A named cluster or an earlier job's node daemon may hold \
                                      memory: `mcomp scratch --list` on that machine shows them";

/// How much memory an on-demand server has taken, and how much more it can get.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryReport {
    /// The host name of the server's machine.
    pub machine: String,
    /// The tightest limit there, such as "memory cgroup /sys/fs/cgroup/job".
    pub limit: String,
    /// The size of that limit in bytes.
    pub limit_bytes: u64,
    /// The bytes that are free under that limit.
    pub free_bytes: u64,
    /// The size of the largest array that fits. It leaves a margin of the free bytes, and includes
    /// freed memory that the server has yet to return.
    pub room_bytes: u64,
    /// The bytes that the server has taken for data.
    pub reserved_bytes: u64,
    /// The length of a prefix of the server's addresses that contains all that ever had memory.
    /// Heat maps cover only this part.
    pub span_bytes: u64,
}

impl fmt::Display for MemoryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} has room for {} ({} has {} free of {}, and some must stay free)",
            self.machine,
            Rounded(self.room_bytes),
            self.limit,
            Rounded(self.free_bytes),
            Rounded(self.limit_bytes),
        )
    }
}

/// Returns how many bytes each of these servers can take if all of them do, in whole blocks.
/// Servers under the same limit of one machine share its room equally.
pub fn room_of_each(reports: &[MemoryReport]) -> Vec<u64> {
    let mut sharers = BTreeMap::<_, u64>::new();
    for report in reports {
        *sharers.entry((&report.machine, &report.limit)).or_default() += 1;
    }
    let share = |report: &MemoryReport| {
        report.room_bytes / sharers[&(&report.machine, &report.limit)] / BLOCK_SIZE * BLOCK_SIZE
    };
    reports.iter().map(share).collect()
}

/// Builds the message for `bytes` that don't fit the machines of these servers.
pub fn no_room(bytes: u64, reports: &[MemoryReport]) -> String {
    let shortage = describe_shortage(bytes, reports);
    format!("{shortage}, or remove arrays. {HIDDEN_MEMORY_HINT}")
}

/// Like [`no_room`], for a cluster that has no arrays to remove.
pub fn no_room_when_empty(bytes: u64, reports: &[MemoryReport]) -> String {
    let shortage = describe_shortage(bytes, reports);
    format!("{shortage}. {HIDDEN_MEMORY_HINT}")
}

fn describe_shortage(bytes: u64, reports: &[MemoryReport]) -> String {
    let machines: BTreeMap<_, _> = reports
        .iter()
        .map(|report| ((&report.machine, &report.limit), report))
        .collect();
    let mut message = format!("no memory for {}: ", Rounded(bytes));
    for report in machines.values().take(MAX_NAMED_MACHINES) {
        message += &format!("{report}; ");
    }
    if machines.len() > MAX_NAMED_MACHINES {
        let room = room_of_each(reports)
            .into_iter()
            .fold(0, u64::saturating_add);
        message += &format!(
            "all {} machines have room for {}; ",
            machines.len(),
            Rounded(room)
        );
    }
    message + "give the job more memory or more machines"
}

/// Displays a number of bytes in MiB or GiB.
#[derive(Clone, Copy, Debug)]
pub struct Rounded(pub u64);

impl fmt::Display for Rounded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = self.0.div_ceil(1 << 20);
        if mib < 1024 {
            write!(f, "{mib} MiB")
        } else {
            write!(f, "{:.2} GiB", mib as f64 / 1024.0)
        }
    }
}
