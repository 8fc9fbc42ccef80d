//! Retry ids: a session and a number identify an operation on replicated blocks.
//!
//! The number is a Lamport clock that begins at the time of day. `docs/replication.md` explains
//! under "Exactly once" why this is safe.

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use mcomp_quorum::{OpId, Recalled, Replica};
use mcomp_shm::mutant;
use mcomp_wire::replica::{BlockFence, RetryId};
use mcomp_wire::{BLOCK_SIZE, Request, Status, limits};

use super::block_contents::{CLOCK, EXPIRED_UP_TO, FencedOp, Op, is_known, log_number};
use super::history::RECENT_PAGES;
use super::local_replica::LocalReplica;
use super::{BlockOp, Replicas};
use crate::memory::RequestError;

/// Numbers in a microsecond. Each item of a batch has one.
const STEP: u64 = limits::MAX_BATCH as u64;
/// Numbers in a second.
const SECOND: u64 = STEP * 1_000_000;
/// Maximum difference between clocks: the numbers in a day.
const MAX_AHEAD: u64 = SECOND * 86_400;

/// First number at the present time of day.
fn current_number() -> u64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    (since.as_micros() as u64).saturating_mul(STEP)
}

/// Highest number that a retry id may have now. `clock` is the highest known clock of a block. It
/// may be in the future, because a machine's clock was wrong once, and clients then continue from
/// there.
fn max_number(now: u64, clock: u64) -> u64 {
    now.saturating_add(MAX_AHEAD)
        .max(clock.saturating_add(SECOND))
}

/// Retry id and fencing token of an admitted request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) retry_id: RetryId,
    /// Whether a replica may have executed the request before.
    pub(crate) is_repeated: bool,
    pub(crate) fence: BlockFence,
    /// See [`FencedOp::known`].
    pub(crate) known: Option<u64>,
    /// Whether the request has a generation.
    pub(crate) is_owned: bool,
}

impl Requester {
    /// Returns the requester of one item in a batch.
    pub(super) fn of_item(self, index: usize) -> Requester {
        let number = self.retry_id.number.saturating_add(index as u64);
        Requester {
            retry_id: RetryId {
                number,
                ..self.retry_id
            },
            ..self
        }
    }

    pub(super) fn op_id(self) -> OpId {
        OpId {
            session: self.retry_id.session,
            number: self.retry_id.number,
        }
    }

    /// Whether the request may read a block that was zeroed last for this entry. If the server did
    /// not know the entry, the allocation may have ended, and the bytes may be those of the next
    /// owner.
    pub(super) fn may_read(self, zeroed_for: u64) -> bool {
        mutant!(LateRead, return true);
        !self.is_owned || is_known(self.known, zeroed_for)
    }

    /// Makes the operation of this request on one of its blocks.
    pub(super) fn write(self, op: Op) -> BlockOp {
        BlockOp::Write(
            self.op_id(),
            FencedOp {
                op,
                fence: self.fence,
                known: self.known,
                is_allocated: false,
            },
        )
    }
}

impl Replicas {
    /// Sets the Raft log to which numbers of entries and fencing tokens belong from now on.
    pub(crate) fn follow_log(&self, log_id: u64) {
        // Relaxed: see the field.
        self.log_id.store(log_id, Ordering::Relaxed);
    }

    /// Returns the number of an entry or a fencing token as blocks store it.
    pub(crate) fn log_number(&self, number: u64) -> u64 {
        // Relaxed: see the field.
        log_number(number, self.log_id.load(Ordering::Relaxed))
    }

    /// Makes a retry id for a request without one. If the client sends the request again, it is
    /// another operation.
    pub(crate) fn new_retry_id(&self) -> RetryId {
        let now = current_number();
        let next = |last: u64| Some(last.saturating_add(STEP).max(now));
        // Relaxed: the number only grows.
        let last = self
            .clock
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .unwrap_or_default();
        RetryId {
            session: self.session,
            number: next(last).unwrap_or(last),
        }
    }

    /// Rejects a retry id that is too far in the future. It would raise the clocks of blocks, and
    /// expire the ids of all other clients. After the highest possible number, a block could not be
    /// changed any more. Another server may have a better clock, so the client may try there.
    pub(crate) fn check_retry_id(
        &self,
        id: RetryId,
        request: &Request<'_>,
    ) -> Result<(), RequestError> {
        // Relaxed: see the field.
        let is_possible =
            || id.number <= max_number(current_number(), self.clock.load(Ordering::Relaxed));
        if is_possible() {
            return Ok(());
        }
        // The clocks of the blocks may already be that far, and only another server has noticed.
        self.clock
            .fetch_max(self.clock_of(request), Ordering::Relaxed);
        if is_possible() {
            return Ok(());
        }
        let message = format!(
            "retry id {} is more than a day in the future: check the clocks of client and server",
            id.number
        );
        Err(RequestError::new(Status::Unavailable, message))
    }

    /// Returns the highest clock that this server stores for a block that the request writes.
    fn clock_of(&self, request: &Request<'_>) -> u64 {
        let writes = request.access().writes;
        let blocks = writes
            .iter()
            .flat_map(|(addr, len)| self.stored_blocks(addr, len));
        blocks
            .map(|(_, local)| self.segment.register_word(local, CLOCK))
            .max()
            .unwrap_or_default()
    }

    /// Rejects the first attempt of a request as a whole if its retry id is too old for one of its
    /// blocks. The client then takes a new id, which it could not do after a part was executed. A
    /// repeated request must keep its id, so its rounds search the whole history.
    pub(super) fn check_not_expired(
        &self,
        request: &Request<'_>,
        requester: Requester,
    ) -> Result<(), RequestError> {
        if requester.is_repeated {
            return Ok(());
        }
        if let Request::Batch(batch) = request {
            for (index, item) in batch.requests().enumerate() {
                self.check_not_expired(&item, requester.of_item(index))?;
            }
            return Ok(());
        }
        let writes = request.access().writes;
        let blocks = writes
            .iter()
            .flat_map(|(addr, len)| self.stored_blocks(addr, len));
        let expired = blocks
            .filter_map(|(block, local)| self.clock_if_expired(block, local, requester.op_id()));
        let Some(clock) = expired.max() else {
            return Ok(());
        };
        // Relaxed: see the field.
        self.clock.fetch_max(clock, Ordering::Relaxed);
        Err(retry_expired(clock))
    }

    /// Blocks of an unchecked range, each with its number in the segment. They end before the first
    /// one without a replica on this server.
    fn stored_blocks(&self, addr: u64, len: u64) -> impl Iterator<Item = (u64, u64)> {
        let blocks = addr / BLOCK_SIZE..addr.saturating_add(len).div_ceil(BLOCK_SIZE);
        blocks.map_while(|block| {
            let replica = self.replica_of(self.id, block)?;
            Some((block, self.segment_block(replica, block)))
        })
    }

    /// Returns the clock of a block if the recent history cannot tell whether it contains the
    /// operation. `local` is its number in the segment.
    fn clock_if_expired(&self, block: u64, local: u64, id: OpId) -> Option<u64> {
        if id.number > self.segment.register_word(local, EXPIRED_UP_TO) {
            return None;
        }
        let shard = self.shard(block).lock();
        let replica = LocalReplica::new(&self.segment, local, true);
        let register = replica.value_without_contents();
        let recalled = register.recall(id, u64::MAX, |mut search| {
            shard.history.search_pages(block, &mut search, RECENT_PAGES)
        });
        (recalled == Recalled::Unknown).then(|| register.clock())
    }
}

pub(super) fn retry_expired(clock: u64) -> RequestError {
    let message =
        "too late to retry: this attempt had no effect, an earlier one may have succeeded";
    RequestError {
        clock: Some(clock),
        ..RequestError::new(Status::RetryExpired, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_far_in_the_future_are_rejected() {
        let now = current_number();
        assert!((now..now + 2 * MAX_AHEAD).contains(&max_number(now, 0)));
        let clock = now + 500 * MAX_AHEAD;
        assert!(
            (clock + 1..clock + MAX_AHEAD).contains(&max_number(now, clock)),
            "a clock was wrong once"
        );
        assert_eq!(max_number(now, u64::MAX), u64::MAX);
    }
}
