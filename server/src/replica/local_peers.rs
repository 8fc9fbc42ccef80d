//! An optimization for replicas on the same machine: in large writes, the receiver copies blocks
//! directly from the sender's segment instead of receiving them over the socket.
//!
//! The message then identifies the value by its ballot. A ballot determines a block's value
//! uniquely, so if the sender's block still has that ballot, it has the right bytes. If the block
//! has changed since, the receiver treats the message as lost, and the sender retries with the
//! value included.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_shm::{Segment, SegmentReader, SegmentState};
use mcomp_wire::meta::MembersReport;
use parking_lot::RwLock;

/// The other servers on this machine whose segments we read, or that read ours.
#[derive(Debug)]
pub(super) struct LocalPeers {
    /// The segments that we have mapped, by server ID. Leaf lock.
    segments: RwLock<BTreeMap<u32, Arc<SegmentReader>>>,
    /// For each server, whether it can read our segment. `Relaxed` suffices: a stale value at worst
    /// causes a message to be resent.
    readers: Vec<AtomicBool>,
}

impl LocalPeers {
    pub(super) fn new(servers: u32) -> LocalPeers {
        LocalPeers {
            segments: RwLock::default(),
            readers: (0..servers).map(|_| AtomicBool::new(false)).collect(),
        }
    }

    /// Maps the segments of the members on this machine that satisfy `is_wanted`, and unmaps all
    /// others. Unmapping matters because our mapping keeps a dead server's memory allocated, and
    /// that server might need the space for its new segment.
    pub(super) fn update_mappings(
        &self,
        cluster: &str,
        own: &Segment,
        members: &MembersReport,
        is_wanted: impl Fn(u32) -> bool,
    ) {
        let mut opened = BTreeMap::new();
        for (&server, member) in &members.members {
            let segment_id = member.memory.as_bytes();
            if segment_id == &own.segment_id() || !is_wanted(server) {
                continue;
            }
            // Keep an existing mapping unless its file has been retired. The same memory can live
            // on in a new file, so we then open it again.
            if let Some(known) = self.segment(server)
                && known.state() != SegmentState::Retired
                && &known.segment_id() == segment_id
            {
                opened.insert(server, known);
            } else if let Ok(reader) = SegmentReader::open(cluster, server) {
                let is_current = &reader.segment_id() == segment_id;
                let is_compatible = reader.blocks() == own.blocks() && reader.has_registers();
                if is_current && is_compatible {
                    opened.insert(server, Arc::new(reader));
                }
            }
        }
        let closed_without_the_lock = std::mem::replace(&mut *self.segments.write(), opened);
        drop(closed_without_the_lock);
    }

    /// Returns the segment of `server` if we have mapped it.
    pub(super) fn segment(&self, server: u32) -> Option<Arc<SegmentReader>> {
        self.segments.read().get(&server).map(Arc::clone)
    }

    /// Records whether `server` can read our segment, which it tells us in every frame.
    pub(super) fn set_reader(&self, server: u32, reads: bool) {
        if let Some(reader) = self.readers.get(server as usize) {
            reader.store(reads, Ordering::Relaxed);
        }
    }

    pub(super) fn is_reader(&self, server: u32) -> bool {
        self.readers
            .get(server as usize)
            .is_some_and(|reader| reader.load(Ordering::Relaxed))
    }
}
