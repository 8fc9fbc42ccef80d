//! Limit for the blocks that scattered requests work on at the same time.
//!
//! A short list of ranges or items may touch a thousand blocks, and each changed one is sent whole
//! to the other replicas. With many such requests, replies would take longer than `RESEND_AFTER`.
//! The repeated messages would then displace all useful ones. So these requests wait here, where
//! waiting costs nothing. Small and contiguous requests never wait.

use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// A request begins while fewer blocks are in progress. Its own size does not count, so small
/// requests displace no large one.
const MAX_BLOCKS: usize = 256;
/// A request is scattered if it has more ranges or items than this, in more blocks than this.
/// Clients rely on the number.
pub(super) const FEW: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Number of blocks in progress. Taken alone.
    blocks: Mutex<usize>,
    has_room: Condvar,
}

/// Blocks that count as in progress until the drop.
pub(super) struct Admitted<'a> {
    throttle: &'a Throttle,
    blocks: usize,
}

impl Throttle {
    /// Waits until a request with so many ranges and blocks may begin. Returns `None` at the
    /// deadline.
    pub(super) fn admit(
        &self,
        ranges: usize,
        blocks: usize,
        deadline: Instant,
    ) -> Option<Admitted<'_>> {
        if ranges.min(blocks) <= FEW {
            return Some(Admitted {
                throttle: self,
                blocks: 0,
            });
        }
        let mut in_progress = self.blocks.lock();
        self.has_room
            .wait_while_until(&mut in_progress, |blocks| *blocks >= MAX_BLOCKS, deadline);
        if *in_progress >= MAX_BLOCKS {
            return None;
        }
        *in_progress += blocks;
        if *in_progress < MAX_BLOCKS {
            self.has_room.notify_one();
        }
        Some(Admitted {
            throttle: self,
            blocks,
        })
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        if self.blocks == 0 {
            return;
        }
        let mut in_progress = self.throttle.blocks.lock();
        *in_progress -= self.blocks;
        if *in_progress < MAX_BLOCKS {
            self.throttle.has_room.notify_one();
        }
    }
}
