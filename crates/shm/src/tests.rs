//! Tests of whole segments.
//!
//! Each test has its own cluster with a random name, so it meets neither the segments of a parallel
//! run nor those that a killed run has left. A guard removes the segments, also after a panic.

use uuid::Uuid;

use crate::{Opened, Segment, SegmentSpec};

mod anonymous; // segments outside /dev/shm
mod concurrent; // many threads on one segment
mod death; // recovery of interrupted writes
mod life; // creation, take-over, rejections, torn blocks, purge
mod model; // all operations, compared with a `Vec<u8>`
mod moved; // the gate and the copy of a move
mod on_demand;
mod probe; // `probe` and `sizes` agree with `Segment::open`
mod semaphore; // semaphores with real threads and futexes
mod span; // checked addresses, and the blocks of a span

/// Bytes of 128 redo slots with their pages, and of the progress records.
const SLOTS_BYTES: u64 = 128 * (768 + 4096) + 4096 * 64;

/// The cluster of one test. Dropping it removes its segments.
pub(crate) struct Scratch {
    cluster: String,
}

impl Scratch {
    pub(crate) fn new() -> Scratch {
        Scratch {
            cluster: format!("test-{}", Uuid::new_v4().simple()),
        }
    }

    fn spec(&self, blocks: u64) -> SegmentSpec {
        SegmentSpec {
            cluster: self.cluster.clone(),
            id: 0,
            n: 1,
            k_bytes: blocks * 4096,
            registers: false,
            is_on_demand: false,
        }
    }

    pub(crate) fn segment(&self, blocks: u64) -> Segment {
        Segment::open(&self.spec(blocks))
            .expect("a scratch segment")
            .0
    }

    fn reopen(&self, blocks: u64) -> (Segment, Opened) {
        Segment::open(&self.spec(blocks)).expect("the same scratch segment")
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        for id in 0..2 {
            let _ = std::fs::remove_file(crate::file::object::path(&self.cluster, id));
        }
    }
}
