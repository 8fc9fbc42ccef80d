//! Replicas on the same machine. For large writes they copy the blocks from the segment of the
//! sender.
//!
//! The message then has only the ballot. No two values of a block have the same ballot, so a block
//! with this ballot has the right value. If the segment has another value by now, the message
//! counts as lost. When it is sent again, it contains the value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_shm::{Segment, SegmentReader, SegmentState};
use mcomp_wire::meta::MembersReport;
use parking_lot::RwLock;

/// Other servers on this machine.
#[derive(Debug)]
pub(super) struct LocalPeers {
    /// Mapped segments by server. Taken last.
    segments: RwLock<BTreeMap<u32, Arc<SegmentReader>>>,
    /// Whether each server reads the segment of this one. Relaxed: a message that the server cannot
    /// use is sent again.
    readers: Vec<AtomicBool>,
}

impl LocalPeers {
    pub(super) fn new(servers: u32) -> LocalPeers {
        LocalPeers {
            segments: RwLock::default(),
            readers: (0..servers).map(|_| AtomicBool::new(false)).collect(),
        }
    }

    /// Maps the segments of the members on this machine for which `is_wanted` holds, and closes all
    /// others. A mapped segment occupies memory, which a dead server may need for its new one.
    pub(super) fn follow(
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
            // The memory of a retired file may continue in a new one.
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

    /// Returns the segment of a server, if it is mapped.
    pub(super) fn segment(&self, server: u32) -> Option<Arc<SegmentReader>> {
        self.segments.read().get(&server).map(Arc::clone)
    }

    /// Records whether a server reads the segment of this one, as it says in its messages.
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
