//! Takes a consistent snapshot cut of replicated memory, by briefly pausing (*quiescing*) all
//! servers.
//!
//! 1. The snapshot master tells each server to *switch*. The server then starts no new operations
//!    and finishes those in progress, so once all have switched, nothing is in progress anywhere.
//!    Unreachable servers don't switch, but they are a minority and we defer their requests.
//! 2. Each server whose segment will be copied brings its replicas up to date. It compares digests
//!    of its ballots with the other replicas, and does a quorum read of the ranges on which no
//!    majority agrees with it. Such a read writes the latest value back to a majority.
//! 3. The master *releases* the servers, which start the new snapshot epoch and resume.
//!
//! The snapshot therefore shows the memory at one instant between the last switch and the first
//! release. It contains every write that was acknowledged before that instant, and none that
//! started after it.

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

/// How long we wait for a majority to answer one batch of requests for ballot digests. This is
/// generous, because we then fall back to reading the blocks, which is far slower.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How much longer we wait for the remaining replicas, which might be dead, if that majority
/// doesn't agree with us. We add [`RANGE_TIMEOUT`] for each range of blocks.
const DIGEST_TIMEOUT: Duration = Duration::from_millis(15);
const RANGE_TIMEOUT: Duration = Duration::from_micros(20);
/// The number of digests that we request at a time. Asking for those of a large memory all at once
/// would overflow the send queues, and hold up the heartbeats behind them.
const BATCH_RANGES: usize = 1024;
/// Timeout for reading one range of blocks while catching up before a snapshot cut.
const EARLY_RANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often we check whether the operations in progress have finished.
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// Limit on the total size of the messages that we defer during a snapshot cut. We drop any further
/// messages, and their senders retry.
const DEFERRED_BYTES: usize = 16 << 20;

/// The state needed to pause operations and compare replicas during a snapshot cut.
#[derive(Debug, Default)]
pub(super) struct QuiesceGate {
    /// Whether new operations have to wait. Leaf lock.
    is_closed: Mutex<bool>,
    opened: Condvar,
    /// Frames from servers that haven't paused for this cut, which we handle when we resume. Leaf
    /// lock.
    deferred: Mutex<Vec<Vec<u8>>>,
    /// Leaf lock.
    digests: Mutex<Digests>,
    /// Signalled whenever a digest arrives.
    digest_received: Condvar,
}

/// The ballot digests that other replicas have sent us for the current comparison.
#[derive(Debug, Default)]
struct Digests {
    /// Identifies the current comparison, so that we can ignore replies to earlier ones.
    attempt: u64,
    /// Each sender's replica index and digest, by the range's first block.
    received: HashMap<u64, Vec<(u8, u64)>>,
}

impl Digests {
    fn of(&self, first: u64) -> &[(u8, u64)] {
        self.received.get(&first).map_or(&[], Vec::as_slice)
    }
}

impl Replicas {
    /// Pauses new operations for the snapshot cut `epoch`, and waits for those in progress. If they
    /// don't finish within `timeout`, resumes and returns false.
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
                    // Servers that paused before we did have deferred our messages. Resend them,
                    // now marked as coming from a paused server, so that the operation can finish.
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

    /// Lets operations start again after a snapshot cut, and handles the messages that we deferred
    /// during it.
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
            // This can't fail, because we already parsed the frame when it arrived.
            let Ok((envelope, messages)) = Envelope::parse(&body) else {
                continue;
            };
            if envelope.epoch == membership.epoch
                && membership.own.is_some()
                && membership.held.is_none()
            {
                let mut out = self.outgoing(&membership);
                for message in messages.flatten() {
                    if message.payload.changes_replica() {
                        self.handle(&membership, &envelope, &message, &mut out);
                    }
                }
            }
        }
    }

    /// Waits until operations are no longer paused for a snapshot cut, or until the deadline.
    pub(super) fn wait_for_resume(&self, deadline: Instant) {
        let mut is_closed = self.gate.is_closed.lock();
        self.gate
            .opened
            .wait_while_until(&mut is_closed, |is_closed| *is_closed, deadline);
    }

    /// Defers a frame if we are paused for a snapshot cut and its sender isn't, since the sender's
    /// operations must not change our replicas during the cut. Returns true if the caller must skip
    /// the frame's messages that would change a replica.
    pub(super) fn defer_message(
        &self,
        membership: &Membership,
        envelope: &Envelope,
        body: &[u8],
    ) -> bool {
        let Some(epoch) = membership.held else {
            return false;
        };
        if envelope.is_paused && envelope.cut_epoch == epoch {
            return false;
        }
        let mut deferred = self.gate.deferred.lock();
        let bytes: usize = deferred.iter().map(Vec::len).sum();
        if bytes + body.len() <= DEFERRED_BYTES {
            deferred.push(body.to_vec());
        }
        true
    }

    /// Does most of the work of [`Replicas::sync_for_cut`] ahead of a snapshot cut, while we still
    /// serve requests. This server might have missed many writes, and we don't want the whole
    /// cluster paused while it catches up. This is best effort; the cut itself handles whatever
    /// remains.
    pub(crate) fn sync_before_cut(&self, is_cancelled: impl Fn() -> bool) {
        mutant!(Unsettled, return);
        let homes = (0..self.replicas).filter_map(|replica| self.placement.home(self.id, replica));
        let firsts: Vec<u64> = homes.flat_map(|home| self.digest_ranges(home)).collect();
        for first in self.differing(&firsts, None) {
            if is_cancelled() {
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

    /// Brings our replicas of the blocks of `homes` up to date, while all servers are paused for a
    /// snapshot cut.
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
        for first in self.differing(&firsts, Some(deadline)) {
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

    /// Compares ballot digests with the other replicas, and returns the ranges for which no
    /// majority is known to agree with us. Each range is identified by its first block.
    ///
    /// If there is a `deadline`, each wait takes at most half of the remaining time, which leaves
    /// the caller some for reading the blocks.
    fn differing(&self, firsts: &[u64], deadline: Option<Instant>) -> Vec<u64> {
        let attempt = self.next_attempt.fetch_add(1 << 32, Ordering::Relaxed);
        *self.gate.digests.lock() = Digests {
            attempt,
            ..Digests::default()
        };
        let end_of_wait = |timeout: Duration| {
            let now = Instant::now();
            let left = deadline.map_or(Duration::MAX, |end| end.saturating_duration_since(now));
            now + timeout.min(left / 2)
        };
        // This many other replicas form a majority together with us.
        let needed = self.replicas as usize / 2;
        let is_answered = |digests: &Digests, first| digests.of(first).len() >= needed;
        let mut own = HashMap::new();
        let mut was_late = false;
        for batch in firsts.chunks(BATCH_RANGES) {
            let membership = self.membership.read();
            self.request_digests(&membership, attempt, batch);
            for &first in batch {
                if let Some(digest) = self.digest(&membership, first) {
                    own.insert(first, digest);
                }
            }
            drop(membership);
            let is_in_time =
                self.await_digests(attempt, batch, end_of_wait(BATCH_TIMEOUT), is_answered);
            // Late digests still count, so we only give up after two timeouts in a row.
            if !is_in_time && was_late {
                break;
            }
            was_late = !is_in_time;
        }
        let agrees = |digests: &Digests, first| {
            let is_equal = |(_, digest): &&(u8, u64)| own.get(&first) == Some(digest);
            digests.of(first).iter().filter(is_equal).count() >= needed
        };
        let is_decided = |digests: &Digests, first| {
            agrees(digests, first) || digests.of(first).len() + 1 == self.replicas as usize
        };
        let timeout = DIGEST_TIMEOUT + RANGE_TIMEOUT * firsts.len() as u32;
        self.await_digests(attempt, firsts, end_of_wait(timeout), is_decided);
        let mut differing = firsts.to_vec();
        let mut digests = self.gate.digests.lock();
        if digests.attempt == attempt {
            let digests = std::mem::take(&mut *digests);
            differing.retain(|first| !agrees(&digests, *first));
        }
        differing
    }

    /// Asks the other replicas for their digests of the ranges that start at `firsts`.
    fn request_digests(&self, membership: &Membership, attempt: u64, firsts: &[u64]) {
        let mut out = self.outgoing(membership);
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
                    payload: ReplicaMessage::GetDigest,
                };
                out.push(self.server(home, replica), &message);
            }
        }
    }

    /// Waits until the received digests satisfy `is_enough` for each of these ranges. Returns false
    /// if the deadline passes, or another comparison begins.
    fn await_digests(
        &self,
        attempt: u64,
        firsts: &[u64],
        deadline: Instant,
        is_enough: impl Fn(&Digests, u64) -> bool,
    ) -> bool {
        let mut digests = self.gate.digests.lock();
        for &first in firsts {
            while !is_enough(&digests, first) {
                if digests.attempt != attempt || Instant::now() >= deadline {
                    return false;
                }
                self.gate.digest_received.wait_until(&mut digests, deadline);
            }
        }
        true
    }

    /// Splits the blocks of `home` into the ranges that get one digest each, and yields the first
    /// block of each range.
    fn digest_ranges(&self, home: u32) -> impl Iterator<Item = u64> + use<> {
        let blocks = u64::from(home) * self.part..(u64::from(home) + 1) * self.part;
        blocks.step_by(DIGEST_BLOCKS as usize)
    }

    fn digest_range(&self, first: u64) -> std::ops::Range<u64> {
        let part_ends = (first / self.part + 1) * self.part;
        first..part_ends.min(first + DIGEST_BLOCKS)
    }

    /// Hashes the accepted ballots of the range that starts at block `first`. Returns `None` if we
    /// can't vote on one of its blocks.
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

    /// Records a ballot digest from another replica, unless it belongs to an earlier comparison.
    pub(super) fn add_digest(&self, from: u8, first: u64, attempt: u64, digest: u64) {
        let mut digests = self.gate.digests.lock();
        if digests.attempt == attempt {
            let received = digests.received.entry(first).or_default();
            received.retain(|(sender, _)| *sender != from);
            received.push((from, digest));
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
