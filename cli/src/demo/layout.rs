//! Where the demo stores its data in the cluster's address space. Each of the three servers
//! contributes k bytes.
//!
//! ```text
//! 0       64 KiB                                                3k - 64 KiB    3k
//! | counters | the file, on all three servers     | unused           | counters |
//! ```

/// The number of servers in the demo's first cluster, and in the second cluster that it restores
/// the snapshot to.
pub(super) const SERVERS_BEFORE: u32 = 3;
pub(super) const SERVERS_AFTER: u32 = 2;

/// The number of counters that each writer thread increments in sequence.
pub(super) const COUNTERS: usize = 4;

const BLOCK_BYTES: u64 = 4096;
/// The space reserved for counters at each end of the address space.
const ROOM_BYTES: u64 = 64 << 10;
const K_MIN_BYTES: u64 = 1 << 20;

/// The memory sizes and addresses that the demo uses.
///
/// - The stored file and the counters lie inside the address space and don't overlap.
/// - Consecutive counters are on different servers.
/// - The second cluster's two servers have at least as much memory in total as the first cluster's
///   three.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    /// Memory per server in the first cluster, which has three servers.
    pub(super) k_bytes: u64,
    /// Memory per server in the second cluster, which has two servers.
    pub(super) k_after_bytes: u64,
    /// The address at which the demo stores the file.
    pub(super) file_addr: u64,
    pub(super) file_bytes: u64,
    /// The counters' addresses, in the order in which a writer increments them.
    pub(super) counters: [u64; COUNTERS],
}

impl Layout {
    /// Computes the layout for a file of the given size. The first cluster has three servers, and
    /// we make each large enough for 5/12 of the file. The file then spans all three, and leaves
    /// room for the counters at the end of the last one.
    pub(super) fn of(file_bytes: u64) -> Layout {
        let k_bytes = (file_bytes * 5)
            .div_ceil(12)
            .next_multiple_of(BLOCK_BYTES)
            .max(K_MIN_BYTES);
        let end = u64::from(SERVERS_BEFORE) * k_bytes;
        Layout {
            k_bytes,
            k_after_bytes: end
                .div_ceil(u64::from(SERVERS_AFTER))
                .next_multiple_of(BLOCK_BYTES),
            file_addr: ROOM_BYTES,
            file_bytes,
            counters: [0, end - ROOM_BYTES, BLOCK_BYTES, end - BLOCK_BYTES],
        }
    }

    /// Returns how many bytes of the file each server of the first cluster stores, by server ID.
    pub(super) fn shares(&self) -> impl Iterator<Item = (u32, u64)> {
        let start = self.file_addr;
        let end = self.file_addr + self.file_bytes;
        (0..SERVERS_BEFORE).map(move |id| {
            let first = u64::from(id) * self.k_bytes;
            let last = first + self.k_bytes;
            (id, end.min(last).saturating_sub(start.max(first)))
        })
    }

    /// Estimates the space that the demo needs in /dev/shm. Each of the three segments has
    /// `k_bytes` of memory, a block table (64 bytes per block) and a few header pages. During a
    /// snapshot, copy-on-write can take up to another `k_bytes` per segment.
    pub(super) fn shared_memory_bytes(&self) -> u64 {
        let segment = 2 * self.k_bytes + self.k_bytes / 64 + (1 << 20);
        u64::from(SERVERS_BEFORE) * segment
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invariants_hold_for_files_of_any_size() {
        for file_bytes in [
            0,
            1,
            4095,
            600 << 10,
            2_500_000,
            3 << 20,
            15_728_641,
            200 << 20,
        ] {
            let layout = Layout::of(file_bytes);
            let Layout {
                k_bytes,
                k_after_bytes,
                file_addr,
                counters,
                ..
            } = layout;
            let end = 3 * k_bytes;
            assert!(
                counters[0] < counters[2] && counters[2] + 8 <= file_addr,
                "{layout:?}"
            );
            assert!(
                file_addr + file_bytes <= counters[1] && counters[1] < counters[3],
                "{layout:?}"
            );
            assert!(
                counters[3] + 8 <= end && counters[1] >= k_after_bytes,
                "{layout:?}"
            );
            assert!(
                k_after_bytes > k_bytes && 2 * k_after_bytes >= end,
                "{layout:?}"
            );
            assert_eq!(
                layout.shares().map(|(_, bytes)| bytes).sum::<u64>(),
                file_bytes,
                "{layout:?}"
            );
        }
    }

    #[test]
    fn executable_needs_more_than_two_servers() {
        assert!(Layout::of(15 << 20).shares().all(|(_, bytes)| bytes > 0));
    }
}
