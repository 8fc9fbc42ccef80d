//! Tracks one copy of a server's memory on the source's side of a move. The target fetches the
//! memory in repeated passes, and each pass sends only the blocks that have changed since they were
//! last sent. A pass is split into *parts*, one per reply.

use std::ops::Range;

use mcomp_shm::{BLOCK_BYTES, BlockState, BlockUse, Segment};
use mcomp_wire::moves::{CopiedBlock, CopyPart, HeldRange, MAX_PART_BLOCKS};

/// The maximum number of blocks that we scan for changes to answer one request. This is 16 GiB, and
/// takes about 30 ms.
const MAX_SCANNED_BLOCKS: u64 = 1 << 22;

/// The source's state while the target of a move is copying its memory.
#[derive(Debug)]
pub(crate) struct OutgoingCopy {
    /// The ID of the target's connection. The copy can't be continued over any other connection.
    pub(crate) connection: u64,
    pub(crate) attempt: u64,
    pub(crate) pass: Pass,
    /// The [`version`] of each block when we last sent it, or 0 if it still has to be sent.
    sent: Vec<u64>,
    /// The next block to scan in the current pass.
    next: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Any pass before the final one. Clients can still modify the memory.
    Early,
    /// The final pass, during which the memory is closed to clients.
    Last,
    /// The final pass is complete.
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

    /// Whether the next request from the target starts a new pass over the memory.
    pub(crate) fn is_between_passes(&self) -> bool {
        self.next == 0
    }

    /// Forgets that these blocks were sent, so that they are resent even if they appear unchanged.
    pub(crate) fn forget(&mut self, blocks: Range<u64>) {
        self.sent[blocks.start as usize..blocks.end as usize].fill(0);
    }

    /// Continues the current pass. Returns a description of the next changed blocks, and appends
    /// their contents to `bytes`.
    ///
    /// # Errors
    /// Returns a block's number if this is the final pass and a local program can still store to
    /// that block.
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

    /// Reads a block for sending, and appends its contents to `bytes` unless they are all zeros. A
    /// block that local programs can currently store to is skipped until a later pass, and is an
    /// error in the final pass.
    fn read(
        &mut self,
        segment: &Segment,
        block: u64,
        bytes: &mut Vec<u8>,
    ) -> Result<Option<CopiedBlock>, u64> {
        if self.pass == Pass::Last {
            // All local mappings are gone by now, but the block can still be marked as writable by
            // a program that has exited. Clear that mark.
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

/// Combines a block's seqlock counter and its allocation state into a non-zero number that changes
/// whenever either of them does.
fn version(seq: u64, block_use: BlockUse) -> u64 {
    (seq << 2) | (block_use as u64 + 1)
}

/// Records which remote pagers cache `block`, extending the last range in `held` if possible.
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
