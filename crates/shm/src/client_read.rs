//! Direct reads by a client on the server's machine, which bypass the server.
//!
//! The client optimistically copies the bytes, and then checks the header words that could
//! invalidate the copy. If a check fails, the client falls back to sending the read to the server.

use crate::block::{self, ReadAttempt};
use crate::error::{ReadError, Torn};
use crate::export;
use crate::layout::{GATE_OPEN, SegmentState};
use crate::mutant;
use crate::reader::SegmentReader;
use crate::span::{BlockSpan, SelectedPart, Selection, Span};
use crate::strided;
use crate::sync::atomic::Ordering::{Acquire, Relaxed};
use crate::sync::atomic::fence;
use crate::sync::{READ_TRIES, spin_loop};

impl SegmentReader {
    /// Copies the span into `bytes` without a system call. The bytes within each block are read
    /// atomically. After an error, `bytes` may be partially overwritten.
    ///
    /// # Errors
    /// After any [`ReadError`], send the read to the server instead.
    ///
    /// # Panics
    /// If `bytes` and the span differ in length, or if the span was created for a larger segment.
    #[inline]
    pub fn read_into(&self, span: Span, bytes: &mut [u8]) -> Result<(), ReadError> {
        assert_eq!(span.len_bytes(), bytes.len(), "buffer of a read");
        for part in span.block_spans() {
            self.read_part(part, &mut bytes[part.skip_bytes..][..part.len_bytes])?;
        }
        self.check_state()
    }

    /// Checking after a copy is enough: a segment that is still valid now wasn't purged or replaced
    /// during the copy.
    #[inline]
    pub(crate) fn check_state(&self) -> Result<(), ReadError> {
        if matches!(self.state(), SegmentState::Serving | SegmentState::Clean) {
            Ok(())
        } else {
            Err(ReadError::Retired)
        }
    }

    /// Copies the span like [`SegmentReader::read_into`], and then checks that the server would
    /// have served this read too. `restore_epoch` is the value that the client received when it
    /// connected.
    ///
    /// Returns the header word `ended`, which changes whenever an allocation in this memory ends.
    /// The bytes belong to the client's allocation if the server confirmed that allocation after
    /// the client first saw this value.
    ///
    /// We check three things after the copy, in this order:
    /// * **Restores.** A restore closes the segment's gate, writes the memory, raises the restore
    ///   epoch and reopens the gate. A read that saw a restored byte therefore finds either a
    ///   closed gate or the new epoch.
    /// * **Snapshots.** The server starts holding back replies before the first write after a
    ///   snapshot cut. A read that saw such a write therefore finds the hold, unless it has already
    ///   been released.
    /// * **Reuse.** `ended` changes before memory is zeroed for a new owner, so a read that saw the
    ///   new owner's bytes returns the new value.
    ///
    /// # Errors
    /// After any [`ReadError`], send the read to the server instead.
    ///
    /// # Panics
    /// In the same cases as [`SegmentReader::read_into`].
    #[inline]
    pub fn read_as_client(
        &self,
        span: Span,
        bytes: &mut [u8],
        restore_epoch: u64,
    ) -> Result<u64, ReadError> {
        self.read_into(span, bytes)?;
        self.check_served(restore_epoch)
    }

    /// Like [`SegmentReader::read_as_client`], but for selections. Their bytes are stored back to
    /// back. We call `touched` with each block after we have accessed it.
    pub fn read_selections_as_client(
        &self,
        selections: &[Selection<'_>],
        mut bytes: &mut [u8],
        restore_epoch: u64,
        touched: impl Fn(u64),
    ) -> Result<u64, ReadError> {
        for part in strided::prefetching(&self.map, selections).flat_map(Selection::parts) {
            let packed = bytes.split_off_mut(..part.len_bytes());
            let result = self.read_selected_part(part, packed.expect("room for all selections"));
            touched(part.block());
            result?;
        }
        assert!(bytes.is_empty(), "buffer of a read");
        self.check_state()?;
        self.check_served(restore_epoch)
    }

    #[inline]
    fn read_selected_part(
        &self,
        part: SelectedPart<'_>,
        bytes: &mut [u8],
    ) -> Result<(), ReadError> {
        let block = part.block();
        if !self.is_exclusive(block) {
            for _ in 0..READ_TRIES {
                match strided::attempt(&self.map, part, bytes) {
                    ReadAttempt::Done => return Ok(()),
                    ReadAttempt::Torn => return Err(ReadError::Torn(Torn { block })),
                    ReadAttempt::Changing => spin_loop(),
                }
            }
        }
        Err(ReadError::Contended { block })
    }

    /// Makes the three checks that [`SegmentReader::read_as_client`] describes.
    #[inline]
    pub(crate) fn check_served(&self, restore_epoch: u64) -> Result<u64, ReadError> {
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
            // SAFETY: `bytes` is exactly as long as the part, and we borrow it exclusively.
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

    /// Returns the current lifecycle state of the segment.
    #[inline]
    pub fn state(&self) -> SegmentState {
        let word = self.header().state.load(Relaxed);
        fence(Acquire);
        SegmentState::from_word(word)
    }

    /// Whether the server currently rejects reads, for example during a restore or because its
    /// memory was lost.
    #[inline]
    pub fn is_closed(&self) -> bool {
        let word = self.header().gate.load(Relaxed);
        fence(Acquire);
        word != GATE_OPEN
    }

    /// Returns the restore epoch, which grows each time a snapshot is restored. The server rejects
    /// requests that carry a different epoch.
    #[inline]
    pub fn restore_epoch(&self) -> u64 {
        let word = self.header().restore_epoch.load(Relaxed);
        fence(Acquire);
        word
    }

    /// Loads the header word that changes whenever an allocation in this memory ends, for example
    /// by being freed.
    #[inline]
    fn ended(&self) -> u64 {
        let word = self.header().ended.load(Relaxed);
        fence(Acquire);
        word
    }

    /// Returns the epoch of the snapshot for which the server is holding back replies, or 0 if it
    /// isn't. A client checks this after a direct read. If it isn't 0, the client sends the read to
    /// the server, so that the result is held back like any other reply.
    #[inline]
    pub fn held(&self) -> u64 {
        let word = self.header().hold.load(Relaxed);
        fence(Acquire);
        word
    }
}
