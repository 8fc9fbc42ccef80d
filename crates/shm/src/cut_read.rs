//! Reads of a cut: each block as it was at the switch, while writers continue.

use std::time::Instant;

use crate::copy;
use crate::error::CutError;
use crate::layout::{BLOCK_BYTES, FLAG_TORN, SegmentState, TORN_AT_CUT};
use crate::mutant;
use crate::reader::SegmentReader;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::fence;
use crate::sync::{CUT_SPINS, spin_loop, yield_now};

/// Metadata of a block in a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockMeta {
    /// Epoch of the block's last change before the cut, 0 if it was never written. The block has
    /// changed since the cut of epoch P if this is at least P.
    pub change_epoch: u64,
    /// Whether the block was torn or lost at the cut. Its bytes are then the last ones of the
    /// segment, and not its value.
    pub is_torn: bool,
}

impl SegmentReader {
    /// Copies a block as it was at the cut of `epoch`.
    ///
    /// # Errors
    /// [`CutError`]: the snapshot fails. `deadline` limits the wait for a change in progress. Only the change of a frozen or
    /// dead server lasts that long.
    ///
    /// # Panics
    /// If the segment has no such block.
    pub fn cut_block(
        &self,
        block: u64,
        epoch: u64,
        bytes: &mut [u8; BLOCK_BYTES],
        deadline: Instant,
    ) -> Result<BlockMeta, CutError> {
        self.cut_with(block, epoch, Some(bytes), deadline)
    }

    /// Metadata of a block at the cut of `epoch`, without its bytes. An incremental snapshot copies
    /// only blocks whose change epoch is at least the epoch of the parent's cut.
    ///
    /// # Errors
    /// As [`SegmentReader::cut_block`].
    ///
    /// # Panics
    /// If the segment has no such block.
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

    /// Tries once. Returns the change epoch with the bit `TORN_AT_CUT`, or `None` if a writer
    /// changed the block meanwhile.
    ///
    /// `seq` is read before the shadow epoch. In the other order a whole write could fit between
    /// the two reads: the shadow epoch would say that no page was saved, and the changed block
    /// would pass for the old one.
    pub(crate) fn cut_attempt(
        &self,
        block: u64,
        epoch: u64,
        bytes: Option<&mut [u8; BLOCK_BYTES]>,
    ) -> Result<Option<u64>, CutError> {
        let entry = self.map.entry(block);
        let seq = entry.seq.load(Relaxed);
        fence(Acquire);
        self.check_cut(epoch)?;
        // Counterpart of the writer's SeqCst accesses to `seq` and `cut`. A writer that missed this
        // cut had made `seq` odd before. After this fence, the shadow epoch or the second read of
        // `seq` shows that writer.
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
        // The copy is valid only if the cut is still active after it.
        fence(Acquire);
        self.check_cut(epoch)?;
        Ok(Some(change))
    }

    /// Reads a block that has not changed since the cut. Returns `None` if `seq` is odd, or no
    /// longer the block's `seq`.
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
        if let Some(bytes) = bytes {
            // SAFETY: the block is mapped, and both are one block long.
            unsafe { copy::from_shared(self.map.block(block), bytes.as_mut_ptr(), BLOCK_BYTES) };
        }
        let change_epoch = entry.change_epoch.load(Relaxed);
        let flags = entry.flags.load(Relaxed);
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

    /// Fails unless the cut of `epoch` is active.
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

    /// Cut word of the header: epoch × 2 + (1 while a cut is active).
    pub fn cut_word(&self) -> u64 {
        let word = self.header().cut.load(Relaxed);
        fence(Acquire);
        word
    }
}
