//! The snapshot process's side of a snapshot cut: reading each block as it was at the instant of
//! the cut, while the server keeps writing.
//!
//! If a block has changed since the cut, its old contents are in its shadow page. Otherwise we read
//! the live block under its seqlock.

use std::time::Instant;

use crate::copy;
use crate::error::CutError;
use crate::layout::{BLOCK_BYTES, FLAG_OMITTED, FLAG_TORN, SegmentState, TORN_AT_CUT};
use crate::mutant;
use crate::reader::SegmentReader;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::fence;
use crate::sync::{CUT_SPINS, spin_loop, yield_now};

/// The metadata of a block as of a snapshot cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockMeta {
    /// The epoch in which the block last changed before the cut, or 0 if it was never written. The
    /// block has changed since an earlier snapshot of epoch P if this is at least P.
    pub change_epoch: u64,
    /// Whether the block was torn or lost at the cut. If so, its bytes are merely what the segment
    /// last contained, and not a valid value.
    pub is_torn: bool,
}

impl SegmentReader {
    /// Copies a block as it was at the snapshot cut of `epoch`. If a write is in progress, this
    /// waits for it until `deadline`, which only a frozen or dead server would miss.
    ///
    /// # Errors
    /// Any [`CutError`] means that the snapshot has failed.
    ///
    /// # Panics
    /// If `block` is out of range.
    pub fn cut_block(
        &self,
        block: u64,
        epoch: u64,
        bytes: &mut [u8; BLOCK_BYTES],
        deadline: Instant,
    ) -> Result<BlockMeta, CutError> {
        self.cut_with(block, epoch, Some(bytes), deadline)
    }

    /// Returns a block's metadata as of the snapshot cut of `epoch`, without copying its bytes. An
    /// incremental snapshot uses this to skip the blocks that haven't changed since its parent.
    ///
    /// # Errors
    /// The same as for [`SegmentReader::cut_block`].
    ///
    /// # Panics
    /// If `block` is out of range.
    pub fn cut_meta(
        &self,
        block: u64,
        epoch: u64,
        deadline: Instant,
    ) -> Result<BlockMeta, CutError> {
        self.cut_with(block, epoch, None, deadline)
    }

    fn cut_with(
        &self,
        block: u64,
        epoch: u64,
        mut bytes: Option<&mut [u8; BLOCK_BYTES]>,
        deadline: Instant,
    ) -> Result<BlockMeta, CutError> {
        let mut tries = 0;
        loop {
            if let Some(change) = self.cut_attempt(block, epoch, bytes.as_deref_mut())? {
                return Ok(BlockMeta {
                    change_epoch: change & !TORN_AT_CUT,
                    is_torn: change & TORN_AT_CUT != 0,
                });
            }
            tries += 1;
            if tries < CUT_SPINS {
                spin_loop();
            } else if Instant::now() < deadline {
                yield_now();
            } else {
                return Err(CutError::Contended { block });
            }
        }
    }

    /// Makes one attempt to read a block as of the snapshot cut. Returns the epoch of the block's
    /// last change, with `TORN_AT_CUT` set if it was torn, or `None` if we raced with a writer.
    ///
    /// We must load `seq` before the shadow epoch. In the opposite order, a complete write could
    /// fit between the two loads. We would then see neither a shadow page nor a change of `seq`,
    /// and mistake the new contents for the old.
    pub(crate) fn cut_attempt(
        &self,
        block: u64,
        epoch: u64,
        bytes: Option<&mut [u8; BLOCK_BYTES]>,
    ) -> Result<Option<u64>, CutError> {
        if !self.map.has_table(block) {
            // The fence has the same purpose as the one below.
            self.check_cut(epoch)?;
            fence(SeqCst);
            if let Some(bytes) = bytes {
                bytes.fill(0);
            }
            return Ok((!self.map.has_table(block)).then_some(0));
        }
        let entry = self.map.entry(block);
        let seq = entry.seq.load(Relaxed);
        fence(Acquire);
        self.check_cut(epoch)?;
        // A writer can check the header just before the snapshot starts, and so change the block
        // without saving a shadow page. Such a writer has already made `seq` odd, but our first
        // load of `seq` may have been too early to see that. This fence pairs with the writer's
        // SeqCst accesses, so we are sure to notice it below: either `seq` has changed, or a later
        // writer has saved a shadow page that includes the change.
        fence(SeqCst);
        let shadow_epoch = entry.shadow_epoch.load(Relaxed);
        fence(Acquire);
        let has_shadow_page = shadow_epoch == epoch;
        mutant!(NaiveCopy in self.mutant, has_shadow_page = false);
        let change = if has_shadow_page {
            self.read_shadow(block, bytes)?;
            entry.shadow_change.load(Relaxed)
        } else {
            match self.read_live(block, seq, bytes) {
                Some(change) => change,
                None => return Ok(None),
            }
        };
        // Shadow pages are freed when the snapshot cut ends, so our copy is valid only if the cut
        // is still active now.
        fence(Acquire);
        self.check_cut(epoch)?;
        Ok(Some(change))
    }

    /// Reads the live contents of a block that hasn't changed since the snapshot cut. `seq` is the
    /// sequence number that the caller loaded earlier. Returns `None` if it is odd or has changed
    /// since.
    fn read_live(
        &self,
        block: u64,
        seq: u64,
        bytes: Option<&mut [u8; BLOCK_BYTES]>,
    ) -> Option<u64> {
        if seq % 2 == 1 {
            return None;
        }
        let entry = self.map.entry(block);
        let flags = entry.flags.load(Relaxed);
        if let Some(bytes) = bytes {
            if flags & FLAG_OMITTED != 0 || !self.map.is_reserved(block) {
                bytes.fill(0);
            } else {
                // SAFETY: the block is mapped, and `bytes` is exactly one block long.
                unsafe {
                    copy::from_shared(self.map.block(block), bytes.as_mut_ptr(), BLOCK_BYTES)
                };
            }
        }
        let change_epoch = entry.change_epoch.load(Relaxed);
        fence(Acquire);
        if entry.seq.load(Relaxed) != seq {
            return None;
        }
        Some(if flags & FLAG_TORN == 0 {
            change_epoch
        } else {
            change_epoch | TORN_AT_CUT
        })
    }

    fn read_shadow(
        &self,
        block: u64,
        bytes: Option<&mut [u8; BLOCK_BYTES]>,
    ) -> Result<(), CutError> {
        let Some(bytes) = bytes else { return Ok(()) };
        self.pread_shadow(block, bytes)
            .map_err(|source| CutError::Shadow { block, source })
    }

    /// Fails unless the snapshot cut of `epoch` is still active.
    fn check_cut(&self, epoch: u64) -> Result<(), CutError> {
        if !matches!(self.state(), SegmentState::Serving | SegmentState::Clean) {
            return Err(CutError::Retired);
        }
        let word = self.cut_word();
        if word == (epoch << 1) | 1 {
            return Ok(());
        }
        Err(CutError::Superseded {
            asked: epoch,
            current: word >> 1,
            active: word & 1 == 1,
        })
    }

    /// Returns the raw snapshot state from the header: the epoch × 2, plus 1 while a cut is active.
    pub fn cut_word(&self) -> u64 {
        let word = self.header().cut.load(Relaxed);
        fence(Acquire);
        word
    }
}
