//! This server's part of a cut of replicated blocks.
//!
//! From the switch on, the server begins no operations, and those in progress end. So once all
//! servers have switched, no operation is in progress anywhere. Servers that cannot be reached have
//! not switched. They are a minority, and their requests are deferred.
//!
//! Then each server that will be copied updates its blocks. It compares ballots with the other
//! replicas, many at a time, and reads the blocks on which no majority agrees. Such a read writes
//! one value to a majority. The new epoch begins with the release, and everything continues.
//!
//! So the copy is the memory at one moment between the last switch and the first release. It
//! contains everything that was acknowledged before, and nothing that begins afterwards.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mcomp_quorum::Replica;
use mcomp_shm::mutant;
use mcomp_wire::Status;
use mcomp_wire::replica::{BlockMessage, DIGEST_BLOCKS, Envelope, ReplicaMessage};
use parking_lot::{Condvar, Mutex};

use super::operations::BlockOpResult;
use super::{BlockOp, Membership, Replicas};
use crate::memory::RequestError;

/// Time to wait for digests of ballots, plus [`RANGE_TIMEOUT`] for each range of blocks. Afterwards
/// the blocks are read instead.
const DIGEST_TIMEOUT: Duration = Duration::from_millis(15);
const RANGE_TIMEOUT: Duration = Duration::from_micros(20);
/// Maximum time of the update before a cut. The rest is left to the cut.
const EARLY_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the blocks of one range before a cut.
const EARLY_RANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the server checks whether operations are still in progress.
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// Maximum size of all deferred messages. Further ones are lost, and their senders repeat them.
const DEFERRED_BYTES: usize = 16 << 20;

/// State of this server during a cut.
#[derive(Debug, Default)]
pub(super) struct QuiesceGate {
    /// Whether operations must wait. Taken alone.
    is_closed: Mutex<bool>,
    opened: Condvar,
    /// Deferred messages of servers that have not switched. Taken last.
    deferred: Mutex<Vec<Vec<u8>>>,
    /// Taken last.
    digests: Mutex<Digests>,
    /// Signalled for each received digest.
    digest_received: Condvar,
}

/// Digests of ballots from other replicas.
#[derive(Debug, Default)]
struct Digests {
    /// Number of the present comparison. Replies to earlier ones are dropped.
    attempt: u64,
    /// Digests by the first block of the range and the replica.
    received: HashMap<(u64, u8), u64>,
}

impl Replicas {
    /// Stops new operations and waits for those in progress. If they do not end in time, resumes
    /// and returns false.
    pub(crate) fn quiesce(&self, epoch: u64, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        mutant!(ColourOnly, return true);
        *self.gate.is_closed.lock() = true;
        let mut busy: Vec<u64> = {
            let mut membership = self.membership.write();
            membership.held = Some(epoch);
            let mut out = self.outgoing(&membership);
            let mut busy = Vec::new();
            for shard in &self.shards {
                let mut shard = shard.lock();
                let blocks: Vec<u64> = shard.coordinators.keys().copied().collect();
                for block in blocks {
                    // Servers that switched earlier have deferred the first message.
                    self.coordinate(
                        &membership,
                        &mut shard,
                        block,
                        &mut out,
                        |coordinator, replica| {
                            coordinator.resend(replica);
                        },
                    );
                    busy.push(block);
                }
            }
            busy
        };
        loop {
            busy.retain(|block| self.shard(*block).lock().coordinators.contains_key(block));
            if busy.is_empty() {
                return true;
            }
            if Instant::now() >= deadline {
                tracing::debug!(
                    blocks = busy.len(),
                    "operations are still in progress: no cut"
                );
                self.resume();
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Allows operations again, and handles the deferred messages.
    pub(crate) fn resume(&self) {
        {
            let mut membership = self.membership.write();
            membership.held = None;
        }
        *self.gate.is_closed.lock() = false;
        self.gate.opened.notify_all();
        let deferred = std::mem::take(&mut *self.gate.deferred.lock());
        let membership = self.membership.read();
        for body in deferred {
            // The body was valid when it arrived.
            let Ok((envelope, messages)) = Envelope::parse(&body) else {
                continue;
            };
            if envelope.epoch == membership.epoch
                && membership.own.is_some()
                && membership.held.is_none()
            {
                let mut out = self.outgoing(&membership);
                for message in messages.flatten() {
                    if message.word.changes_replica() {
                        self.handle(&membership, &envelope, &message, &mut out);
                    }
                }
            }
        }
    }

    /// Waits while a cut quiesces this server, at most until the deadline.
    pub(super) fn wait_for_resume(&self, deadline: Instant) {
        let mut is_closed = self.gate.is_closed.lock();
        self.gate
            .opened
            .wait_while_until(&mut is_closed, |is_closed| *is_closed, deadline);
    }

    /// Defers the messages of a frame that may change this replica, if their sender has not
    /// switched. Returns whether it did.
    pub(super) fn defer_message(
        &self,
        membership: &Membership,
        envelope: &Envelope,
        body: &[u8],
    ) -> bool {
        let Some(epoch) = membership.held else {
            return false;
        };
        if envelope.is_held && envelope.cut_epoch == epoch {
            return false;
        }
        let mut deferred = self.gate.deferred.lock();
        let bytes: usize = deferred.iter().map(Vec::len).sum();
        if bytes + body.len() <= DEFERRED_BYTES {
            deferred.push(body.to_vec());
        }
        true
    }

    /// Does most of the work of [`Replicas::sync_for_cut`] before a cut, while requests are served.
    /// This server may have missed many writes, and a cut must not wait for all of them. Failures
    /// are left to the cut.
    pub(crate) fn sync_before_cut(&self, is_cancelled: impl Fn() -> bool) {
        mutant!(Unsettled, return);
        let deadline = Instant::now() + EARLY_SYNC_TIMEOUT;
        let homes = (0..self.replicas).filter_map(|replica| self.placement.home(self.id, replica));
        let firsts: Vec<u64> = homes.flat_map(|home| self.digest_ranges(home)).collect();
        let timeout = DIGEST_TIMEOUT + RANGE_TIMEOUT * firsts.len() as u32;
        for first in self.differing(&firsts, Instant::now() + timeout) {
            if is_cancelled() || Instant::now() >= deadline {
                return;
            }
            let reads: Vec<_> = self
                .digest_range(first)
                .map(|block| (block, BlockOp::Read))
                .collect();
            if !were_all_read(&self.run(reads, EARLY_RANGE_TIMEOUT)) {
                return;
            }
        }
    }

    /// Updates this server's replicas of the blocks of `homes`, while all servers are quiesced.
    pub(crate) fn sync_for_cut(
        &self,
        homes: &[u32],
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let deadline = Instant::now() + timeout;
        mutant!(Unsettled, return Ok(()));
        let mut firsts = Vec::new();
        for &home in homes {
            if self.placement.replica_of(self.id, home).is_none() {
                let message = format!(
                    "server {} has no replicas of the blocks of server {home}",
                    self.id
                );
                return Err(RequestError::new(Status::Malformed, message));
            }
            firsts.extend(self.digest_ranges(home));
        }
        let timeout = DIGEST_TIMEOUT + RANGE_TIMEOUT * firsts.len() as u32;
        for first in self.differing(&firsts, deadline.min(Instant::now() + timeout)) {
            let reads: Vec<_> = self
                .digest_range(first)
                .map(|block| (block, BlockOp::Read))
                .collect();
            let left = deadline.saturating_duration_since(Instant::now());
            let results = self.run_quiesced(reads, left);
            if !were_all_read(&results) {
                return Err(RequestError::new(
                    Status::CutAborted,
                    "no majority of the replicas replied in time",
                ));
            }
        }
        Ok(())
    }

    /// Compares ballots with the other replicas. Returns those ranges, by their first blocks, for
    /// which no majority has the same ballots as this server.
    fn differing(&self, firsts: &[u64], deadline: Instant) -> Vec<u64> {
        let attempt = {
            let membership = self.membership.read();
            let mut digests = self.gate.digests.lock();
            // Relaxed: it only has to be unique.
            digests.attempt = self.next_attempt.fetch_add(1 << 32, Ordering::Relaxed);
            digests.received.clear();
            let attempt = digests.attempt;
            drop(digests);
            let mut out = self.outgoing(&membership);
            for &first in firsts {
                let Some(home) = self.home(first) else {
                    continue;
                };
                let Some(me) = self.replica_of(self.id, first) else {
                    continue;
                };
                for replica in (0..self.replicas as u8).filter(|replica| *replica != me) {
                    let message = BlockMessage {
                        block: first,
                        attempt,
                        word: ReplicaMessage::GetDigest,
                    };
                    out.push(self.server(home, replica), &message);
                }
            }
            attempt
        };
        // Together with this server, these are a majority.
        let needed = self.replicas / 2;
        let own: HashMap<u64, Option<u64>> = {
            let membership = self.membership.read();
            firsts
                .iter()
                .map(|first| (*first, self.digest(&membership, *first)))
                .collect()
        };
        let differs = |digests: &Digests, first: u64| {
            let received = (0..self.replicas as u8)
                .filter_map(|replica| digests.received.get(&(first, replica)));
            let own = own.get(&first).copied().flatten();
            let equal = received.filter(|digest| Some(**digest) == own).count() as u32;
            equal < needed
        };
        let mut digests = self.gate.digests.lock();
        while digests.attempt == attempt && firsts.iter().any(|first| differs(&digests, *first)) {
            if self
                .gate
                .digest_received
                .wait_until(&mut digests, deadline)
                .timed_out()
            {
                break;
            }
        }
        firsts
            .iter()
            .copied()
            .filter(|first| differs(&digests, *first))
            .collect()
    }

    /// First blocks of the ranges in which the blocks of a home server are compared.
    fn digest_ranges(&self, home: u32) -> impl Iterator<Item = u64> + use<> {
        let blocks = u64::from(home) * self.part..(u64::from(home) + 1) * self.part;
        blocks.step_by(DIGEST_BLOCKS as usize)
    }

    fn digest_range(&self, first: u64) -> std::ops::Range<u64> {
        let part_ends = (first / self.part + 1) * self.part;
        first..part_ends.min(first + DIGEST_BLOCKS)
    }

    /// Returns a digest of the accepted ballots of a range, or `None` if this server has no vote
    /// for one of its blocks.
    pub(super) fn digest(&self, membership: &Membership, first: u64) -> Option<u64> {
        let me = self.replica_of(self.id, first)?;
        let mut digest = 0xcbf2_9ce4_8422_2325_u64;
        for block in self.digest_range(first) {
            let replica = self.local_replica(membership, me, block);
            if !replica.votes() {
                return None;
            }
            let mixed = (digest ^ replica.accepted().to_bits()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            digest = mixed ^ (mixed >> 29);
        }
        Some(digest)
    }

    /// Records the digest of another replica.
    pub(super) fn add_digest(&self, from: u8, first: u64, attempt: u64, digest: u64) {
        let mut digests = self.gate.digests.lock();
        if digests.attempt == attempt {
            digests.received.insert((first, from), digest);
            drop(digests);
            self.gate.digest_received.notify_all();
        }
    }
}

fn were_all_read(results: &[BlockOpResult]) -> bool {
    results
        .iter()
        .all(|result| matches!(result, BlockOpResult::Read(_)))
}
