//! The source's side of one copy of its memory: the blocks that it has sent, and the position of
//! the pass.

use std::ops::Range;

use mcomp_shm::{BLOCK_BYTES, BlockState, BlockUse, Segment};
use mcomp_wire::moves::{CopiedBlock, CopyPart, HeldRange, MAX_PART_BLOCKS};

/// Maximum number of blocks that one part looks at, 16 GiB. That takes about 30 ms.
const MAX_SCANNED_BLOCKS: u64 = 1 << 22;

/// A copy in progress.
#[derive(Debug)]
pub(crate) struct OutgoingCopy {
    /// The connection of the target. No other one continues the copy.
    pub(crate) connection: u64,
    pub(crate) attempt: u64,
    pub(crate) pass: Pass,
    /// For each block: its [`version`] when it was sent, or 0.
    sent: Vec<u64>,
    /// The block with which the pass continues.
    next: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    /// The memory is served meanwhile.
    Early,
    /// The memory is closed.
    Last,
    /// The last pass has ended.
    Ended,
}

impl OutgoingCopy {
    pub(crate) fn new(connection: u64, attempt: u64, blocks: u64) -> OutgoingCopy {
        OutgoingCopy {
            connection,
            attempt,
            pass: Pass::Early,
            sent: vec![0; blocks as usize],
            next: 0,
        }
    }

    /// Whether the next part begins a pass.
    pub(crate) fn is_between_passes(&self) -> bool {
        self.next == 0
    }

    /// Sends these blocks again, whatever their `seq` is.
    pub(crate) fn forget(&mut self, blocks: Range<u64>) {
        self.sent[blocks.start as usize..blocks.end as usize].fill(0);
    }

    /// Continues the pass, and appends the bytes of the part.
    ///
    /// # Errors
    /// A block of the last pass to which a program may store.
    pub(crate) fn next_part(
        &mut self,
        segment: &Segment,
        bytes: &mut Vec<u8>,
    ) -> Result<CopyPart, u64> {
        let mut part = CopyPart {
            scanned: self.next..self.next,
            ..CopyPart::default()
        };
        for block in self.next..segment.blocks().min(self.next + MAX_SCANNED_BLOCKS) {
            let has_changed =
                |seq| version(seq, segment.block_use(block)) != self.sent[block as usize];
            if segment.written_seq(block).is_some_and(has_changed) {
                part.blocks.extend(self.read(segment, block, bytes)?);
            }
            if self.pass == Pass::Last {
                add_holders(segment, block, &mut part.held);
            }
            part.scanned.end = block + 1;
            if part.blocks.len().max(part.held.len()) == MAX_PART_BLOCKS {
                break;
            }
        }
        self.next = part.scanned.end % segment.blocks();
        if self.pass == Pass::Last && self.is_between_passes() {
            self.pass = Pass::Ended;
        }
        Ok(part)
    }

    /// Reads a block. An exported one waits for a later pass.
    fn read(
        &mut self,
        segment: &Segment,
        block: u64,
        bytes: &mut Vec<u8>,
    ) -> Result<Option<CopiedBlock>, u64> {
        if self.pass == Pass::Last {
            // Its program has ended.
            segment
                .take_back_range(block..block + 1)
                .map_err(|_| block)?;
        }
        let mut contents = [0; BLOCK_BYTES];
        let Some((seq, state)) = segment.read_for_move(block, &mut contents) else {
            return if self.pass == Pass::Last {
                Err(block)
            } else {
                Ok(None)
            };
        };
        let BlockState {
            change_epoch,
            is_torn,
            is_lost,
            block_use,
        } = state;
        self.sent[block as usize] = version(seq, block_use);
        let has_bytes = contents != [0; BLOCK_BYTES];
        if has_bytes {
            bytes.extend_from_slice(&contents);
        }
        let is_allocated = block_use == BlockUse::Allocated;
        let is_freed = block_use == BlockUse::Freed;
        let change_epoch = change_epoch.max(1);
        Ok(Some(CopiedBlock {
            block,
            change_epoch,
            is_torn,
            is_lost,
            is_allocated,
            is_freed,
            has_bytes,
        }))
    }
}

/// A number other than 0 that changes with the state of a block.
fn version(seq: u64, block_use: BlockUse) -> u64 {
    (seq << 2) | (block_use as u64 + 1)
}

fn add_holders(segment: &Segment, block: u64, held: &mut Vec<HeldRange>) {
    let pagers = segment.holders(block);
    if pagers == 0 {
        return;
    }
    let is_exclusive = segment.is_exclusive(block);
    if let Some(last) = held.last_mut()
        && last.blocks.end == block
        && last.pagers == pagers
        && last.is_exclusive == is_exclusive
    {
        last.blocks.end += 1;
    } else {
        held.push(HeldRange {
            blocks: block..block + 1,
            pagers,
            is_exclusive,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::Scratch;

    #[test]
    fn a_pass_has_only_written_blocks_that_have_changed() {
        let scratch = Scratch::new();
        let segment = &scratch.segment;
        let fill = |block: u64, byte| {
            segment
                .fill(segment.span(block * 4096, 8).unwrap(), byte)
                .unwrap()
        };
        let mut copy = OutgoingCopy::new(1, 2, segment.blocks());
        let pass = |copy: &mut OutgoingCopy| {
            let mut bytes = Vec::new();
            let part = copy.next_part(segment, &mut bytes).unwrap();
            assert!(copy.is_between_passes());
            (
                part.blocks
                    .iter()
                    .map(|block| block.block)
                    .collect::<Vec<_>>(),
                bytes.len(),
                part.held,
            )
        };
        fill(1, 7);
        fill(2, 0);
        for block in 0..2 {
            segment.set_holders(block, 4, false);
        }
        assert_eq!(pass(&mut copy), (vec![1, 2], 4096, Vec::new()));
        assert_eq!(pass(&mut copy), (Vec::new(), 0, Vec::new()));
        segment.lose(2);
        copy.forget(0..2);
        copy.pass = Pass::Last;
        assert_eq!(
            pass(&mut copy),
            (
                vec![1, 2],
                4096,
                vec![HeldRange {
                    blocks: 0..2,
                    pagers: 4,
                    is_exclusive: false
                }]
            )
        );
        assert_eq!(copy.pass, Pass::Ended);
    }
}
