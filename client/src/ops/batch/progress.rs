//! Results of the items of a batch.

use mcomp_wire::{AtomicReply, Cas16Reply, Malformed};

use super::frame::ItemPart;
use super::{BatchOutcome, INITIAL_CAPACITY};
use crate::cluster::zeros;
use crate::{Cluster, Error, Exchanged, Exchanged16, Outcome};

/// State of all items, by index.
///
/// An item has succeeded if none of its parts is open or has failed. So a part without a reply can
/// never count as a success. Until then `outcomes` only holds the kind of the expected result.
#[derive(Debug, Default)]
pub(super) struct BatchProgress<'a> {
    outcomes: Vec<Result<BatchOutcome, Error>>,
    items: Vec<ItemState<'a>>,
}

#[derive(Debug, Default)]
struct ItemState<'a> {
    /// Number of parts without a reply.
    open_parts: usize,
    /// A server on which a part changed memory.
    changed_on: Option<u32>,
    /// Bytes of all parts.
    len: u64,
    /// The caller's buffer for a read.
    buffer: &'a mut [u8],
}

impl<'a> BatchProgress<'a> {
    /// Number of items.
    pub(super) fn len(&self) -> usize {
        self.outcomes.len()
    }

    /// Adds an item that is not sent.
    #[cold]
    pub(super) fn add_failed(&mut self, error: Error) {
        self.outcomes.push(Err(error));
        self.items.push(ItemState::default());
    }

    /// Adds an item of `len` bytes, and returns its index.
    #[inline(always)]
    pub(super) fn add(&mut self, outcome: BatchOutcome, len: u64, buffer: &'a mut [u8]) -> usize {
        if self.outcomes.capacity() == 0 {
            self.outcomes.reserve(INITIAL_CAPACITY);
            self.items.reserve(INITIAL_CAPACITY);
        }
        self.outcomes.push(Ok(outcome));
        self.items.push(ItemState {
            open_parts: 0,
            changed_on: None,
            len,
            buffer,
        });
        self.items.len() - 1
    }

    /// Adds an open part to the last item.
    #[inline]
    pub(super) fn expect_part(&mut self) {
        self.items
            .last_mut()
            .expect("a part belongs to an item")
            .open_parts += 1;
    }

    /// Notes that a part succeeded or was rejected, and is no longer open.
    #[inline]
    pub(super) fn finish_part(&mut self, part: &ItemPart) {
        self.items[part.item].open_parts -= 1;
    }

    /// Whether all parts of this part's item have succeeded.
    pub(super) fn has_succeeded(&self, part: &ItemPart) -> bool {
        self.items[part.item].open_parts == 0 && self.outcomes[part.item].is_ok()
    }

    /// Lets `read` fill the buffer of an open part, and finishes the part if that worked.
    #[inline]
    pub(super) fn read_part(
        &mut self,
        part: &ItemPart,
        read: impl FnOnce(&mut [u8]) -> bool,
    ) -> bool {
        let item = &mut self.items[part.item];
        let bytes = part.offset..part.offset + part.reply_len;
        let is_read = match &mut self.outcomes[part.item] {
            Ok(BatchOutcome::Done) => read(&mut item.buffer[bytes]),
            Ok(BatchOutcome::Bytes(all)) => {
                let is_new = all.is_empty();
                let len = item.len as usize;
                if is_new && all.try_reserve_exact(len).is_ok() {
                    all.resize(len, 0);
                }
                let is_read = all.get_mut(bytes).is_some_and(read);
                if is_new && !is_read {
                    all.clear();
                }
                is_read
            }
            _ => false,
        };
        if is_read {
            item.open_parts -= 1;
        }
        is_read
    }

    /// Takes the successful reply to a part from `server`.
    #[inline(always)]
    pub(super) fn take_reply(
        &mut self,
        part: &ItemPart,
        body: &[u8],
        server: u32,
    ) -> Result<(), Malformed> {
        match body.len().checked_sub(part.reply_len) {
            Some(0) => {}
            Some(more) => return Err(Malformed::Trailing(more)),
            None => return Err(Malformed::Short),
        }
        let item = &mut self.items[part.item];
        match &mut self.outcomes[part.item] {
            // A write or a fill, or another part of the item has failed.
            _ if body.is_empty() => {}
            Err(_) => {}
            Ok(BatchOutcome::Done) => {
                item.buffer[part.offset..][..body.len()].copy_from_slice(body)
            }
            Ok(BatchOutcome::Bytes(bytes)) => {
                if let Err(error) = store_bytes(bytes, item.len, part.offset, body) {
                    self.fail(part, error);
                }
            }
            Ok(BatchOutcome::Previous(previous)) => *previous = AtomicReply::parse(body)?.previous,
            Ok(BatchOutcome::Exchanged(exchanged)) => {
                let AtomicReply { previous, applied } = AtomicReply::parse(body)?;
                *exchanged = Exchanged {
                    swapped: applied,
                    previous,
                };
            }
            Ok(BatchOutcome::Exchanged16(exchanged)) => {
                let Cas16Reply { previous, applied } = Cas16Reply::parse(body)?;
                *exchanged = Exchanged16 {
                    swapped: applied,
                    previous,
                };
            }
        }
        if part.modifies {
            self.items[part.item].changed_on = Some(server);
        }
        Ok(())
    }

    /// Notes that a part failed. An item keeps its first error, unless a later one has an unknown
    /// outcome.
    pub(super) fn fail(&mut self, part: &ItemPart, error: Error) {
        let outcome = &mut self.outcomes[part.item];
        let replaces = match outcome {
            Ok(_) => true,
            Err(first) => first.outcome() == Outcome::Fail && error.outcome() == Outcome::Unknown,
        };
        if replaces {
            *outcome = Err(error);
        }
    }

    /// Fails all items before any was sent.
    pub(super) fn fail_all(mut self, error: &Error) -> Vec<Result<BatchOutcome, Error>> {
        for item in &mut self.items {
            item.buffer.fill(0);
        }
        vec![Err(error.clone()); self.len()]
    }

    /// Returns the results of all items. A read that has failed leaves zeros, because it may have
    /// seen another allocation.
    pub(super) fn finish(mut self, cluster: &Cluster) -> Vec<Result<BatchOutcome, Error>> {
        for (outcome, item) in self.outcomes.iter_mut().zip(&mut self.items) {
            match (&mut *outcome, item.changed_on) {
                (Ok(_), _) => assert_eq!(
                    item.open_parts, 0,
                    "a part of a batch item has neither a reply nor an error"
                ),
                (Err(error), Some(server)) => {
                    *outcome = Err(cluster.pool(server).label().partly_done(error.clone()))
                }
                (Err(_), None) => item.buffer.fill(0),
            }
        }
        self.outcomes
    }
}

/// Stores the bytes at `offset` of a read of `len` bytes. Allocates `bytes` with the first part.
fn store_bytes(bytes: &mut Vec<u8>, len: u64, offset: usize, body: &[u8]) -> Result<(), Error> {
    if body.len() as u64 == len {
        bytes
            .try_reserve_exact(body.len())
            .map_err(|_| Error::TooLarge {
                len,
                max: isize::MAX as u64,
            })?;
        bytes.extend_from_slice(body);
        return Ok(());
    }
    if bytes.is_empty() {
        *bytes = zeros(len)?;
    }
    bytes[offset..][..body.len()].copy_from_slice(body);
    Ok(())
}
