//! Answers the ACTIVITY request, which monitors such as `mcomp top` poll to show where the memory
//! is being written.
//!
//! We derive the number of changes from the blocks' seqlock counters, so this costs writers
//! nothing.

use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::{Activity, GetActivity};

use crate::context::ServerContext;

/// The maximum number of blocks that we inspect per replica. Larger memories are sampled, so that a
/// scan takes at most about 2 ms.
const MAX_SAMPLES: u64 = 1 << 18;

impl ServerContext {
    pub(crate) fn activity(&self, request: &GetActivity) -> Activity {
        let placement = self.placement();
        let status = self.quick_status();
        let blocks = status.span_bytes() / BLOCK_SIZE;
        let changes = |replica| {
            Some((
                placement.home(self.id, replica)?,
                self.changes(replica, blocks, request.slices),
            ))
        };
        Activity {
            status,
            is_leader: self.metadata.status.is_leader(self.id),
            applied: self.metadata.status.summary().applied,
            durations: self.counters.watch_durations(),
            changes: (0..placement.replicas()).filter_map(changes).collect(),
        }
    }

    /// Divides the first `blocks` of one of this server's replicas into equal slices, and estimates
    /// how often the blocks in each slice have been changed. The counts wrap around.
    fn changes(&self, replica: u32, blocks: u64, slices: u32) -> Vec<u32> {
        let first = u64::from(replica) * (self.space.k() / BLOCK_SIZE);
        let slices = blocks.min(slices.min(GetActivity::MAX_SLICES).into());
        let step = blocks.div_ceil(MAX_SAMPLES);
        let start = |slice: u64| first + slice * blocks / slices;
        let count = |slice: u64| {
            let sample = (start(slice)..start(slice + 1)).step_by(step as usize);
            sample
                .map(|block| self.segment.changes(block))
                .fold(0, u64::wrapping_add)
                .wrapping_mul(step) as u32
        };
        (0..slices).map(count).collect()
    }
}
