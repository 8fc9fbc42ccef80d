//! Resends the requests of Paxos rounds that have had no reply.
//!
//! A timeout can't tell a lost message from one that is queued on a slow link. If we resent blocks
//! on a timeout, the copies would lengthen that queue and cause more timeouts, until no round
//! finishes (congestion collapse). So we send a small *probe* instead. Messages and their replies
//! stay in order, so if the probe's reply arrives first, the block was lost and we resend it.
//! The same goes for a Prepare, whose reply can contain a block. A read's query is simply repeated.

use std::time::{Duration, Instant};

use mcomp_quorum::ReplicaSet;
use mcomp_wire::replica::{BlockMessage, ReplicaMessage};

use super::shard::Shard;
use super::timer::WakeReason;
use super::{Membership, OutgoingBatch, Replicas};

/// How often we check a round that has no majority.
const RESEND_AFTER: Duration = Duration::from_millis(40);
/// The interval between a round's probes doubles, until it is this many checks.
const MAX_PROBE_INTERVAL: u32 = 8;
/// The same on a congested network, where the probes of a thousand rounds could fill the link.
const MAX_CONGESTED_INTERVAL: u32 = 128;

/// A request of a block's coordinator, which might still be waiting for replies.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    pub(super) block: u64,
    pub(super) attempt: u64,
    /// How often we have found it waiting.
    pub(super) checks: u32,
}

impl Replicas {
    /// Arranges to check later whether this attempt is still waiting for replies.
    pub(super) fn schedule_resend(&self, shard: &mut Shard, request: InFlight, now: Instant) {
        let due = now + RESEND_AFTER;
        if shard.in_flight.is_empty() {
            self.timer.set_about(due, request.block, WakeReason::Resend);
        }
        shard.in_flight.push_back((due, request));
    }

    /// Handles the shard's rounds that have had no reply in time. Also cancels overdue operations
    /// that no thread is waiting for.
    pub(super) fn resend(
        &self,
        membership: &Membership,
        shard: &mut Shard,
        out: &mut OutgoingBatch<'_>,
    ) {
        let overdue = shard.ops.iter().filter(|(_, op)| op.is_overdue(out.began));
        let overdue: Vec<u64> = overdue.map(|(id, _)| *id).collect();
        out.results
            .extend(overdue.into_iter().filter_map(|id| shard.cancel(id)));
        let count = shard
            .in_flight
            .partition_point(|(due, ..)| *due <= out.began);
        let due: Vec<_> = shard.in_flight.drain(..count).collect();
        if let Some((next, request)) = shard.in_flight.front() {
            self.timer
                .set_about(*next, request.block, WakeReason::Resend);
        }
        for (_, mut request) in due {
            if shard.is_running(request.block, request.attempt) {
                request.checks += 1;
                self.schedule_resend(shard, request, out.began);
                self.resend_or_probe(membership, shard, request, out);
            }
        }
    }

    fn resend_or_probe(
        &self,
        membership: &Membership,
        shard: &mut Shard,
        request: InFlight,
        out: &mut OutgoingBatch<'_>,
    ) {
        let InFlight {
            block,
            attempt,
            checks,
        } = request;
        let Some(home) = self.home(block) else {
            return;
        };
        let is_due = |longest| checks.is_power_of_two() || checks.is_multiple_of(longest);
        if self.throttle.is_congested(|| out.began) && !is_due(MAX_CONGESTED_INTERVAL) {
            return;
        }
        let mut silent = ReplicaSet::default();
        self.coordinate(membership, shard, block, out, |coordinator, local| {
            silent = coordinator.resend_lost(local, ReplicaSet::default());
        });
        if !is_due(MAX_PROBE_INTERVAL) {
            return;
        }
        let resent = shard.resent.get(&block).copied().unwrap_or_default();
        for replica in silent.iter() {
            let payload = ReplicaMessage::Probe(resent[usize::from(replica)]);
            let probe = BlockMessage {
                block,
                attempt,
                payload,
            };
            out.push(self.server(home, replica), &probe);
        }
    }

    /// Resends a request to the replica `from`, if it has only answered a later probe.
    pub(super) fn on_probe_reply(
        &self,
        membership: &Membership,
        from: u8,
        reply: &BlockMessage<'_>,
        number: u64,
        out: &mut OutgoingBatch<'_>,
    ) {
        let block = reply.block;
        let mut shard = self.shard(block).lock();
        if !shard.is_running(block, reply.attempt) {
            return;
        }
        let resent = &mut shard.resent.entry(block).or_default()[usize::from(from)];
        if number != *resent {
            // The probe is older than our latest copy, so it says nothing about that one.
            return;
        }
        *resent += 1;
        self.coordinate(membership, &mut shard, block, out, |coordinator, local| {
            coordinator.resend_lost(local, ReplicaSet::of(from));
        });
    }
}

impl Shard {
    fn is_running(&self, block: u64, attempt: u64) -> bool {
        let coordinator = self.coordinators.get(&block);
        coordinator.is_some_and(|coordinator| coordinator.attempt() == attempt)
    }
}
