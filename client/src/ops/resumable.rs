//! Accumulations that any process can resume, because the servers count what they have applied.
//!
//! Sorting and merging a [list](super::list) doesn't depend on the servers, so every attempt at a
//! call produces the same sequence of elements. We call the part of that sequence which lies on one
//! server its *stream*. The server keeps a *progress record* with the number of operand bytes of
//! the stream that it has applied. Like a TCP segment, each request states its position in the
//! stream. The server skips what lies below the record, and rejects a request that would leave a
//! gap.
//!
//! A restore can divide the memory among the servers differently, and the old records then describe
//! streams that no server has. We drop the elements that they cover from the sequence, and count
//! the remaining ones in new records.

use mcomp_wire::{Resume, StridedRange};

/// How far a call has got. The default is that of an ordinary call, which has no records.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// For each server ID, the record, and the position at which the next piece starts.
    pub(crate) records: Vec<Option<Resume>>,
    /// What earlier attempts applied before each restore, oldest first.
    pub(crate) applied: Vec<Applied>,
}

/// The progress records of a call from before a restore.
#[derive(Debug)]
pub(crate) struct Applied {
    /// The offset at which each shard ended then, and the index of its stream. The offsets ascend,
    /// and the last one is the allocation's size.
    pub(crate) shards: Vec<(u64, usize)>,
    /// For each stream, how many of its bytes we have yet to drop.
    pub(crate) bytes: Vec<u64>,
}

impl Progress {
    /// Returns the sections of the call's next row that were not applied before a restore.
    pub(super) fn remainder_of<'p>(&mut self, row: StridedRange<'p>) -> Vec<StridedRange<'p>> {
        let mut sections = vec![row];
        for applied in &mut self.applied {
            for section in std::mem::take(&mut sections) {
                applied.drop_from(section, &mut sections);
            }
        }
        sections
    }
}

impl Applied {
    fn drop_from<'p>(&mut self, mut range: StridedRange<'p>, rest: &mut Vec<StridedRange<'p>>) {
        while range.len > 0 {
            let shard = self.shards.partition_point(|(end, _)| *end <= range.addr);
            let (end, stream) = self.shards[shard];
            let mut section = range.split_off(range.len_within(end - range.addr));
            let dropped = section.len.min(self.bytes[stream]);
            self.bytes[stream] -= dropped;
            section.split_off(dropped);
            if section.len > 0 {
                rest.push(section);
            }
        }
    }
}
