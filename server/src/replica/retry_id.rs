//! Retry IDs, which let any replica recognize a request that has already been executed.
//!
//! An ID consists of a session and a number. The number is a Lamport clock that is seeded from the
//! wall clock. Blocks remember only recent results, so an ID that is too old to look up has
//! *expired*, and we reject it rather than risk executing it twice. See "Exactly once" in
//! `docs/internals/replication.md` for why this is safe.

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use mcomp_quorum::{OpId, OpStatus, Parts, Replica};
use mcomp_shm::mutant;
use mcomp_wire::replica::{BlockFence, RetryId};
use mcomp_wire::{BLOCK_SIZE, Request, Status, limits};

use super::block_contents::{
    CLOCK, EXPIRED_UP_TO, FencedOp, Op, WriteSource, is_known, log_number,
};
use super::history::RECENT_PAGES;
use super::local_replica::LocalReplica;
use super::{BlockOp, Replicas};
use crate::memory::RequestError;
use crate::session::waiting_client::WaitingClient;

/// Retry ID numbers per microsecond of wall-clock time. There are enough for each item of a batch
/// to get its own.
const STEP: u64 = limits::MAX_BATCH as u64;
/// Retry ID numbers per second.
const SECOND: u64 = STEP * 1_000_000;
/// How far a retry ID can be ahead of our wall clock: one day, expressed in retry ID numbers.
const MAX_AHEAD: u64 = SECOND * 86_400;

/// Converts the current wall-clock time to a retry ID number.
fn current_number() -> u64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    (since.as_micros() as u64).saturating_mul(STEP)
}

/// Returns the highest retry ID number that we accept at time `now`.
///
/// `clock` is the highest block clock that we know of. It can be far in the future if some
/// machine's clock was once wrong. Clients then continue counting from there, so we have to accept
/// numbers slightly above it.
fn max_number(now: u64, clock: u64) -> u64 {
    now.saturating_add(MAX_AHEAD)
        .max(clock.saturating_add(SECOND))
}

/// What the block operations need to know about the request that they belong to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester<'a> {
    /// The connection on which we can send keepalives, if its thread waits for the operations.
    pub(crate) client: Option<WaitingClient<'a>>,
    pub(crate) retry_id: RetryId,
    /// Whether this is a retry, so that some replica might have executed the request already.
    pub(crate) is_repeated: bool,
    pub(crate) fence: BlockFence,
    /// See [`FencedOp::known`].
    pub(crate) known: Option<u64>,
    /// See [`FencedOp::newest_token`].
    pub(crate) newest_token: u64,
    /// Whether the request is tied to a specific allocation, as opposed to using plain addresses.
    pub(crate) is_owned: bool,
    /// Whether the request writes through a handle. Unlike `is_owned`, this ignores the source of a
    /// copy and the other items of a batch.
    pub(crate) writes_by_handle: bool,
}

impl Requester<'_> {
    /// Returns the requester for the batch item at `index`, which has its own retry ID.
    pub(super) fn of_item(self, index: usize) -> Self {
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

    /// Returns whether the request is allowed to read a block that got its current owner in log
    /// entry `zeroed_for`. If we hadn't applied that entry when we admitted the request, then its
    /// allocation might have been freed, and the bytes might belong to the next owner.
    pub(super) fn may_read(self, zeroed_for: u64) -> bool {
        mutant!(LateRead, return true);
        !self.is_owned || is_known(self.known, zeroed_for)
    }

    /// Wraps `op` with this request's retry ID and fencing state.
    pub(super) fn write(self, op: Op) -> BlockOp {
        BlockOp::Write(
            self.op_id(),
            FencedOp {
                op,
                fence: self.fence,
                known: self.known,
                newest_token: self.newest_token,
                is_allocated: false,
                source: if self.writes_by_handle {
                    WriteSource::Handle
                } else {
                    WriteSource::Address
                },
            },
        )
    }
}

impl Replicas {
    /// Sets the ID of the current Raft log, with which we tag log indexes and fencing tokens from
    /// now on.
    pub(crate) fn set_log_id(&self, log_id: u64) {
        self.log_id.store(log_id, Ordering::Relaxed);
    }

    /// Tags a log index or fencing token number with the current log's ID, which is the form that
    /// blocks store.
    pub(crate) fn log_number(&self, number: u64) -> u64 {
        log_number(number, self.log_id.load(Ordering::Relaxed))
    }

    /// Generates a retry ID for a request that has none. If the client resends such a request, it
    /// gets a new ID and is executed again.
    pub(crate) fn new_retry_id(&self) -> RetryId {
        let now = current_number();
        let next = |last: u64| Some(last.saturating_add(STEP).max(now));
        let last = self
            .clock
            .try_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .unwrap_or_default();
        RetryId {
            session: self.session,
            number: next(last).unwrap_or(last),
        }
    }

    /// Rejects a retry ID that is too far in the future. It would advance the clocks of the blocks
    /// that it writes, expiring the IDs of all other clients, and a block whose clock reached the
    /// maximum could never be written again. Our own clock might be the wrong one, so the error
    /// lets the client try another server.
    pub(crate) fn check_retry_id(
        &self,
        id: RetryId,
        request: &Request<'_>,
    ) -> Result<(), RequestError> {
        let is_possible =
            || id.number <= max_number(current_number(), self.clock.load(Ordering::Relaxed));
        if is_possible() {
            return Ok(());
        }
        // The blocks' clocks might already be that far ahead without us having noticed, if another
        // server coordinated the writes.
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

    /// Returns the highest logical clock among our replicas of the blocks that the request writes.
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

    /// Rejects a request's first attempt up front if its retry ID is too old for any of its blocks.
    /// The client can then safely pick a new ID, which it couldn't do once some blocks had been
    /// written.
    ///
    /// Retries must keep their ID, so we skip this check for them and let the Paxos rounds search
    /// the whole history.
    pub(super) fn check_not_expired(
        &self,
        request: &Request<'_>,
        requester: Requester<'_>,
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
        self.clock.fetch_max(clock, Ordering::Relaxed);
        Err(retry_expired(clock))
    }

    /// Yields the cluster-wide number and segment position of each block in an unvalidated address
    /// range. Stops at the first block that this server doesn't store.
    fn stored_blocks(&self, addr: u64, len: u64) -> impl Iterator<Item = (u64, u64)> {
        let blocks = addr / BLOCK_SIZE..addr.saturating_add(len).div_ceil(BLOCK_SIZE);
        blocks.map_while(|block| {
            let replica = self.replica_of(self.id, block)?;
            Some((block, self.segment_block(replica, block)))
        })
    }

    /// Returns the block's logical clock if `id` is so old that the recent history can't tell
    /// whether it was executed. `local` is the block's position in the segment.
    fn clock_if_expired(&self, block: u64, local: u64, id: OpId) -> Option<u64> {
        if id.number > self.segment.register_word(local, EXPIRED_UP_TO) {
            return None;
        }
        let shard = self.shard(block).lock();
        let replica = LocalReplica::new(&self.segment, local, true);
        let register = replica.value_without_contents();
        let search_recent =
            |mut search| shard.history.search_pages(block, &mut search, RECENT_PAGES);
        let recalled = register.recall(id, || Parts::ALL, search_recent);
        (recalled == OpStatus::Unknown).then(|| register.clock())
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
