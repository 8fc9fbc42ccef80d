//! Reads of a client on the same machine, without the server.
//!
//! The client copies the bytes first. Then it checks the words of the header that could make them
//! invalid. If a check fails, the client sends the read to the server.

use crate::block::{self, ReadAttempt};
use crate::error::{ReadError, Torn};
use crate::export;
use crate::layout::{GATE_OPEN, SegmentState};
use crate::mutant;
use crate::reader::SegmentReader;
use crate::span::{BlockSpan, Span};
use crate::sync::atomic::Ordering::{Acquire, Relaxed};
use crate::sync::atomic::fence;
use crate::sync::{READ_TRIES, spin_loop};

impl SegmentReader {
    /// Copies the span into `bytes`, which has its length, without a system call. Each block's part
    /// is the part at one instant. After an error, a part of `bytes` may have changed.
    ///
    /// # Errors
    /// [`ReadError`]: send the read to the server.
    ///
    /// # Panics
    /// If `bytes` has another length than the span, or the span is of a larger segment.
    #[inline]
    pub fn read_into(&self, span: Span, bytes: &mut [u8]) -> Result<(), ReadError> {
        assert_eq!(span.len_bytes(), bytes.len(), "buffer of a read");
        for part in span.block_spans() {
            self.read_part(part, &mut bytes[part.skip_bytes..][..part.len_bytes])?;
        }
        // After the copy: a segment that is not retired now was not retired during the copy.
        if matches!(self.state(), SegmentState::Serving | SegmentState::Clean) {
            Ok(())
        } else {
            Err(ReadError::Retired)
        }
    }

    /// Copies the span like [`SegmentReader::read_into`], for a client that connected in
    /// `restore_epoch`.
    ///
    /// All checks follow the copy, in this order:
    /// * **Restore.** A restore closes the gate, writes, raises the restore epoch and opens the
    ///   gate. A read that saw one of its bytes finds the gate closed; or it finds the gate open
    ///   again, and then the new epoch.
    /// * **Cut.** The hold of a cut begins before the first write of its epoch. A read that saw
    ///   such a write finds the hold, or the hold has ended.
    /// * **Owner.** The word `ended` changes before memory is zeroed for another owner. A read that
    ///   saw a byte of that owner returns the new word. The bytes are those of an allocation if the
    ///   server has confirmed it after this value was seen.
    ///
    /// # Errors
    /// [`ReadError`]: send the read to the server.
    ///
    /// # Panics
    /// As [`SegmentReader::read_into`].
    #[inline]
    pub fn read_as_client(
        &self,
        span: Span,
        bytes: &mut [u8],
        restore_epoch: u64,
    ) -> Result<u64, ReadError> {
        self.read_into(span, bytes)?;
        if self.is_closed() || self.restore_epoch() != restore_epoch {
            return Err(ReadError::Restored);
        }
        if self.held() != 0 {
            mutant!(HeldRead in self.mutant, return Ok(self.ended()));
            return Err(ReadError::Held);
        }
        Ok(self.ended())
    }

    #[inline]
    fn read_part(&self, part: BlockSpan, bytes: &mut [u8]) -> Result<(), ReadError> {
        assert_eq!(part.len_bytes, bytes.len(), "buffer of a part");
        if self.is_exclusive(part.block) {
            return Err(ReadError::Contended { block: part.block });
        }
        for _ in 0..READ_TRIES {
            // SAFETY: `bytes` has the part's length, and is borrowed exclusively.
            match unsafe { block::attempt(&self.map, part, bytes.as_mut_ptr()) } {
                ReadAttempt::Done => return Ok(()),
                ReadAttempt::Torn => return Err(ReadError::Torn(Torn { block: part.block })),
                ReadAttempt::Changing if export::is_exported(self.map.entry(part.block)) => {
                    let word = export::read_word(&self.map, part)
                        .ok_or(ReadError::Contended { block: part.block })?;
                    bytes.copy_from_slice(&word[..part.len_bytes]);
                    return Ok(());
                }
                ReadAttempt::Changing => spin_loop(),
            }
        }
        Err(ReadError::Contended { block: part.block })
    }

    /// State of the segment.
    #[inline]
    pub fn state(&self) -> SegmentState {
        let word = self.header().state.load(Relaxed);
        fence(Acquire);
        SegmentState::from_word(word)
    }

    /// Whether the server rejects reads, because of a restore or because its memory was lost.
    #[inline]
    pub fn is_closed(&self) -> bool {
        let word = self.header().gate.load(Relaxed);
        fence(Acquire);
        word != GATE_OPEN
    }

    /// Restore epoch: the server rejects requests with another one.
    #[inline]
    pub fn restore_epoch(&self) -> u64 {
        let word = self.header().restore_epoch.load(Relaxed);
        fence(Acquire);
        word
    }

    /// The word that changes whenever an allocation in this memory ends.
    #[inline]
    fn ended(&self) -> u64 {
        let word = self.header().ended.load(Relaxed);
        fence(Acquire);
        word
    }

    /// Epoch whose replies are withheld, 0 for none. A client checks it after a read. If it is not
    /// 0, the client sends the read to the server, which withholds the reply.
    #[inline]
    pub fn held(&self) -> u64 {
        let word = self.header().hold.load(Relaxed);
        fence(Acquire);
        word
    }
}
