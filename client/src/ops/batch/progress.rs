//! Collects the result of each operation (*item*) in a batch, as the replies to its requests
//! (*parts*) arrive.

use std::ops::Range;

use mcomp_wire::{AtomicReply, Cas16Reply, Malformed};

use super::frame::ItemPart;
use super::{BatchOutcome, INITIAL_CAPACITY};
use crate::local_memory::{with_capacity, zeros};
use crate::ops::list::Repeats;
use crate::{Cluster, Error, Exchanged, Exchanged16, Outcome};

/// The results so far of all operations (*items*) in a batch, indexed in the order in which they
/// were added.
///
/// An item can consist of several requests (*parts*). It has only succeeded once every part has a
/// successful reply, so a lost reply can never pass for a success. Until then, an `Ok` in
/// `outcomes` is just a placeholder that tells us which kind of result to expect.
#[derive(Debug, Default)]
pub(super) struct BatchProgress<'a> {
    outcomes: Vec<Result<BatchOutcome, Error>>,
    items: Vec<ItemState<'a>>,
    /// For each vectored read request, the places in its operation's buffer that the reply fills.
    targets: Vec<Vec<Range<usize>>>,
    /// The index of a vectored read, and rows of its buffer that we copy instead of fetching them.
    repeats: Vec<(usize, Repeats)>,
}

#[derive(Debug, Default)]
struct ItemState<'a> {
    /// The number of this operation's requests that are still waiting for a reply.
    open_parts: usize,
    /// A server on which part of this operation has modified memory. If another part fails, the
    /// operation's outcome is unknown.
    changed_on: Option<u32>,
    /// The length of the whole operation, in bytes.
    len: u64,
    /// The caller's destination buffer for `Batch::read_into`. It is empty for all other
    /// operations.
    buffer: &'a mut [u8],
}

impl<'a> BatchProgress<'a> {
    /// Returns the number of operations in the batch.
    pub(super) fn len(&self) -> usize {
        self.outcomes.len()
    }

    /// Adds an operation that has already failed, and for which nothing will be sent.
    #[cold]
    pub(super) fn add_failed(&mut self, error: Error) {
        self.outcomes.push(Err(error));
        self.items.push(ItemState::default());
    }

    /// Adds an operation on `len` bytes, and returns its index. `outcome` is a placeholder for its
    /// result.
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

    /// Remembers where the bytes of a vectored read request belong, and returns their index.
    pub(super) fn add_targets(&mut self, targets: Vec<Range<usize>>) -> usize {
        self.targets.push(targets);
        self.targets.len() - 1
    }

    /// Remembers rows of a vectored read that must be filled in once all replies have arrived.
    pub(super) fn add_repeats(&mut self, item: usize, repeats: Repeats) {
        self.repeats.push((item, repeats));
    }

    /// Records that the most recently added operation needs one more reply.
    #[inline]
    pub(super) fn expect_part(&mut self) {
        self.items
            .last_mut()
            .expect("a part belongs to an item")
            .open_parts += 1;
    }

    /// Records that a request is no longer outstanding, because it has succeeded or was rejected.
    #[inline]
    pub(super) fn finish_part(&mut self, part: &ItemPart) {
        self.items[part.item].open_parts -= 1;
    }

    /// Whether the whole operation that `part` belongs to has succeeded, including its other
    /// requests.
    pub(super) fn has_succeeded(&self, part: &ItemPart) -> bool {
        self.items[part.item].open_parts == 0 && self.outcomes[part.item].is_ok()
    }

    /// Completes a read request without asking the server, by letting `read` fill its destination
    /// buffer. If `read` returns `false`, so does this method, and the request stays outstanding.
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

    /// Decodes the successful reply that `server` sent for one request, and stores it in the result
    /// of the request's operation.
    #[inline(always)]
    pub(super) fn record_reply(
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
            // There is nothing to store for a write or a fill, whose reply is empty, or if another
            // part of the operation has already failed.
            _ if body.is_empty() => {}
            Err(_) => {}
            Ok(BatchOutcome::Done) if part.is_vectored => {
                let mut rest = body;
                for target in &self.targets[part.offset] {
                    let (bytes, after) = rest.split_at(target.len());
                    item.buffer[target.clone()].copy_from_slice(bytes);
                    rest = after;
                }
            }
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

    /// Records that a request failed, which fails its whole operation. We keep the operation's
    /// first error, unless that error claims "no effect" and the new one has an unknown outcome.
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

    /// Fails every operation with `error`, and zeroes the callers' read buffers. Only call this
    /// before anything has been sent.
    pub(super) fn fail_all(mut self, error: &Error) -> Vec<Result<BatchOutcome, Error>> {
        for item in &mut self.items {
            item.buffer.fill(0);
        }
        vec![Err(error.clone()); self.len()]
    }

    /// Returns the final result of each operation.
    ///
    /// An operation that failed after part of it had modified memory gets an unknown outcome. The
    /// buffer of a failed read is zeroed, because it might hold bytes of another allocation.
    pub(super) fn finish(mut self, cluster: &Cluster) -> Vec<Result<BatchOutcome, Error>> {
        for (item, repeats) in &self.repeats {
            repeats.fill_in(self.items[*item].buffer);
        }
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

/// Copies one reply's `body` to `offset` in `bytes`, the result of a read of `len` bytes in total.
/// Allocates `bytes` if it is still empty.
fn store_bytes(bytes: &mut Vec<u8>, len: u64, offset: usize, body: &[u8]) -> Result<(), Error> {
    if body.len() as u64 == len {
        *bytes = with_capacity(len)?;
        bytes.extend_from_slice(body);
        return Ok(());
    }
    if bytes.is_empty() {
        *bytes = zeros(len)?;
    }
    bytes[offset..][..body.len()].copy_from_slice(body);
    Ok(())
}
