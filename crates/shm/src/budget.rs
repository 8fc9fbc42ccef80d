//! Decides how much of a machine's free memory a job's snapshot can use.
//!
//! A job needs more than it holds at any one moment, because its temporaries come and go. So a
//! snapshot takes only half of what is free beyond a tenth of the limit. With 9 of 12 GiB in use,
//! that is 0.9 GiB. It covers the buffers of all snapshot processes on the machine, and the shadow
//! pages of all its servers, which share them in proportion to their sizes.
//!
//! If less than a tenth is free, new requests get no shadow pages. The save then takes only a small
//! allowance for its buffers, and the same for the writes that can't be paused.

use std::os::unix::fs::MetadataExt;
use std::thread::available_parallelism;

use crate::file::preflight::{self, Capacity, Margin};
use crate::file::{anonymous, object};

/// The most data that a snapshot process buffers, in a stripe and its queue.
const BUFFERED_BYTES: u64 = 96 << 20;
/// What it needs for each copying thread.
const BYTES_PER_THREAD: u64 = 4 << 20;
/// What the master needs for its queue, and for each server of the cluster.
const MASTER_BYTES: u64 = 16 << 20;
const MASTER_BYTES_PER_SERVER: u64 = 2 << 20;

/// The memory that one snapshot of a job can use on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotBudget {
    /// The limit for the buffers of all snapshot processes together.
    pub buffer_bytes: u64,
    /// The same for a job's last save, which must end before the job is killed. It can use up to
    /// 1/32 of the limit, so that a server with 4 GiB can still write its own stripes of the file.
    pub urgent_buffer_bytes: u64,
    /// How much of `buffer_bytes` the processes can fill at most. Shadow pages get the remainder.
    pub(crate) used_buffer_bytes: u64,
    /// For the shadow pages that requests cause, on all servers together.
    pub(crate) shadow_bytes: u64,
    /// For further shadow pages of writes that can't be paused, even within the last tenth.
    pub(crate) allowance_bytes: u64,
    /// The memory of all of the cluster's segments on this machine.
    pub(crate) segment_bytes: u64,
}

impl SnapshotBudget {
    /// Computes the budget from the memory that is free now, for a cluster of `n` servers. Returns
    /// `None` if no limit can be read.
    pub fn measure(cluster: &str, n: u32) -> Option<SnapshotBudget> {
        let capacity = preflight::own_capacity()?;
        let files = (0..n).filter_map(|id| anonymous::metadata(&object::path(cluster, id)).ok());
        let segments: Vec<u64> = files.map(|file| file.blocks() * 512).collect();
        let cores = available_parallelism().map_or(1, usize::from) as u64;
        Some(SnapshotBudget::of(&capacity, &segments, n, cores))
    }

    fn of(capacity: &Capacity, segments: &[u64], n: u32, cores: u64) -> SnapshotBudget {
        let segment_bytes: u64 = segments.iter().sum();
        // The snapshot processes map the segments, which takes 8 bytes for each page.
        let page_table_bytes = segment_bytes.min(capacity.total_bytes) / 512;
        let total_bytes =
            (capacity.spare_bytes(Margin::Tenth) / 2).saturating_sub(page_table_bytes);
        // Any snapshot process might stand in for the master.
        let mut useful_bytes = MASTER_BYTES + u64::from(n) * MASTER_BYTES_PER_SERVER;
        for bytes in segments {
            useful_bytes += BUFFERED_BYTES.min(*bytes) + cores * BYTES_PER_THREAD;
        }
        let allowance_bytes = (capacity.total_bytes / 256).min(capacity.free_bytes / 4);
        let buffer_bytes = allowance_bytes.max(total_bytes / 2);
        let used_buffer_bytes = buffer_bytes.min(useful_bytes);
        let urgent_allowance_bytes = (capacity.total_bytes / 32).min(capacity.free_bytes / 2);
        SnapshotBudget {
            buffer_bytes,
            urgent_buffer_bytes: buffer_bytes.max(urgent_allowance_bytes),
            used_buffer_bytes,
            shadow_bytes: total_bytes.saturating_sub(used_buffer_bytes),
            allowance_bytes,
            segment_bytes,
        }
    }

    /// Returns the part of `bytes` that belongs to a segment with `own_bytes` of memory.
    pub(crate) fn share_of(&self, bytes: u64, own_bytes: u64) -> u64 {
        let all_bytes = self.segment_bytes.max(own_bytes).max(1);
        (u128::from(bytes) * u128::from(own_bytes) / u128::from(all_bytes)) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::preflight::Limiter;

    const GIB: u64 = 1 << 30;

    fn budget(free_bytes: u64, segments: &[u64], cores: u64) -> SnapshotBudget {
        let capacity = Capacity {
            limiter: Limiter::Machine,
            free_bytes,
            total_bytes: 100 * GIB,
        };
        SnapshotBudget::of(&capacity, segments, 64, cores)
    }

    #[test]
    fn all_servers_together_take_half_of_what_is_free_beyond_a_tenth() {
        for segments in [&[60 * GIB][..], &[50 * GIB, 10 * GIB, 0], &[GIB; 60]] {
            for cores in [1, 128] {
                let budget = budget(30 * GIB, segments, cores);
                let shares = segments
                    .iter()
                    .map(|own| budget.share_of(budget.shadow_bytes, *own));
                let total = shares.sum::<u64>() + budget.used_buffer_bytes;
                assert!((9 * GIB..=10 * GIB).contains(&total), "{budget:?}");
            }
        }
    }

    #[test]
    fn a_full_machine_has_buffers_but_no_shadow_pages_for_requests() {
        let budget = budget(8 * GIB, &[90 * GIB], 128);
        assert_eq!(budget.shadow_bytes, 0);
        assert_eq!(budget.buffer_bytes, 400 << 20);
        assert_eq!(budget.urgent_buffer_bytes, 3200 << 20);
    }
}
