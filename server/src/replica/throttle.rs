//! Applies backpressure to scattered requests, by limiting how many blocks they work on
//! concurrently.
//!
//! A short list of ranges or batch items can touch a thousand blocks, and each of them takes a
//! Paxos round with the other replicas. With many such requests, replies would take longer than
//! `RESEND_AFTER`, and the resulting retransmissions would crowd out useful messages. So we make
//! these requests queue here, where waiting is free. Small or contiguous requests never wait.

use std::time::Instant;

use parking_lot::{Condvar, Mutex};

/// A request can start while fewer than this many blocks are in progress. We ignore the request's
/// own size, so that small requests can't starve a large one.
const MAX_BLOCKS: usize = 256;
/// A request is throttled only if it has more than this many ranges (or batch items) and also
/// touches more than this many blocks. Clients rely on this value.
pub(super) const FEW: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Number of blocks that throttled requests are working on. Leaf lock.
    blocks: Mutex<usize>,
    has_room: Condvar,
}

/// A permit from the throttle. Its blocks count as in progress until it is dropped.
pub(super) struct Admitted<'a> {
    throttle: &'a Throttle,
    blocks: usize,
}

impl Throttle {
    /// Waits until a request with this many ranges and blocks is allowed to start. Returns `None`
    /// if the deadline passes first.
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
