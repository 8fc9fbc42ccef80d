//! Handles incoming messages from other replicas, and converts between the wire format and the
//! `quorum` crate's types.

use mcomp_quorum::{
    Ballot, Gap, Register, RegisterRequest, Replica, ReplicaReply, ReplicaRequest, accept, handle,
    record,
};
use mcomp_shm::{Accepted, SegmentReader};
use mcomp_wire::replica::{
    BlockChange, BlockMessage, BlockShortcut, BlockStep, BlockValue, Envelope, LINK_PROBE_ATTEMPT,
    ReplicaMessage,
};
use mcomp_wire::{Malformed, Status};

use super::block_contents::{self, BlockContents};
use super::frame::OutgoingFrame;
use super::local_replica::LocalReplica;
use super::{Membership, OutgoingBatch, Replicas, shortcut};
use crate::memory::RequestError;

impl Replicas {
    /// Handles a frame from another server. We send any replies over our own outgoing connection to
    /// that server.
    pub(crate) fn receive(&self, body: &[u8]) -> Result<(), RequestError> {
        let malformed = |error: &Malformed| {
            RequestError::new(
                Status::Malformed,
                format!("a message about blocks: {error}"),
            )
        };
        let (envelope, messages) = Envelope::parse(body).map_err(|error| malformed(&error))?;
        if envelope.from >= self.servers() {
            let message = format!(
                "there is no server {} yet: `mcomp member add` adds one",
                envelope.from
            );
            return Err(RequestError::new(Status::Unavailable, message));
        }
        if envelope.from == self.id {
            let message = format!("server {} has sent a message to itself", self.id);
            return Err(RequestError::new(Status::Malformed, message));
        }
        let membership = self.membership.read();
        // Ignore messages from a different membership epoch. Whichever side is behind will soon
        // catch up from the log, and the sender retries.
        if envelope.epoch != membership.epoch || membership.own.is_none() {
            return Ok(());
        }
        self.transport.heard_from(envelope.from);
        self.transport
            .set_hears_us(envelope.from, envelope.hears_receiver);
        self.local_peers
            .set_reader(envelope.from, envelope.can_read_segment);
        // During a snapshot cut, we postpone requests that would change our replicas if the sender
        // hasn't paused too.
        let is_deferred = self.defer_message(&membership, &envelope, body);
        let mut out = self.outgoing(&membership);
        for message in messages {
            // Match by reference, because messages are large and a frame can contain hundreds of
            // them.
            match &message {
                Ok(message) if is_deferred && message.payload.changes_replica() => {}
                // A reply would make the sender take the postponed requests for lost.
                Ok(message)
                    if is_deferred
                        && matches!(message.payload, ReplicaMessage::Probe(_))
                        && message.attempt != LINK_PROBE_ATTEMPT => {}
                Ok(message) => self.handle(&membership, &envelope, message, &mut out),
                Err(error) => return Err(malformed(error)),
            }
        }
        Ok(())
    }

    pub(super) fn handle(
        &self,
        membership: &Membership,
        envelope: &Envelope,
        message: &BlockMessage<'_>,
        out: &mut OutgoingBatch<'_>,
    ) {
        // We answer a probe for any block, because the sender would take silence for a backlog.
        if let ReplicaMessage::Probe(number) = message.payload {
            let payload = ReplicaMessage::ProbeReply(number);
            out.push(
                envelope.from,
                &BlockMessage {
                    payload,
                    ..*message
                },
            );
            return;
        }
        let block = message.block;
        let replicas = (
            self.replica_of(self.id, block),
            self.replica_of(envelope.from, block),
        );
        // Both sides should store the block, but servers with different configurations can disagree
        // about its placement.
        let (Some(me), Some(from)) = replicas else {
            return;
        };
        if let Some(ballot) = message.payload.highest_ballot().map(Ballot::from_bits)
            && !ballot.is_plausible(|| self.local_replica(membership, me, block).promised())
        {
            tracing::warn!(
                from = envelope.from,
                block,
                ?ballot,
                "message ignored: its ballot is too high"
            );
            return;
        }
        match incoming(&message.payload) {
            IncomingMessage::Probe => unreachable!("it was answered above"),
            IncomingMessage::ProbeReply(nanos) if message.attempt == LINK_PROBE_ATTEMPT => {
                self.on_link_probe_reply(envelope.from, nanos);
            }
            IncomingMessage::ProbeReply(number) => {
                self.on_probe_reply(membership, from, message, number, out);
            }
            IncomingMessage::GetDigest => {
                if let Some(digest) = self.digest(membership, block) {
                    let attempt = message.attempt;
                    let payload = ReplicaMessage::DigestValue(digest);
                    out.push(
                        envelope.from,
                        &BlockMessage {
                            block,
                            attempt,
                            payload,
                        },
                    );
                }
            }
            IncomingMessage::Digest(digest) => {
                self.add_digest(from, block, message.attempt, digest)
            }
            IncomingMessage::GetShortcut(gap) => {
                self.send_shortcut(envelope.from, message, gap, out)
            }
            IncomingMessage::Shortcut(gap, found) => {
                self.shard(block).lock().history.add_shortcut(
                    block,
                    gap,
                    shortcut::from_frame(found),
                );
            }
            IncomingMessage::Accept(ballot, value, urgency) => {
                let mut shard = self.shard(block).lock();
                let mut replica = self
                    .local_replica(membership, me, block)
                    .with_history(&mut shard.history, block);
                record(&mut replica, block_contents::proposal_of(ballot, value));
                let store = |replica: &mut LocalReplica<'_>, promised| {
                    replica.store(ballot, promised, value);
                    true
                };
                let reply = accept(&mut replica, ballot, store);
                out.reply_to_accept(envelope.from, message, reply, urgency);
            }
            IncomingMessage::AcceptChange(ballot, change, urgency) => {
                let change = block_contents::from_change(change);
                let mut shard = self.shard(block).lock();
                let mut replica = self
                    .local_replica(membership, me, block)
                    .with_history(&mut shard.history, block);
                let reply = handle(&mut replica, ReplicaRequest::AcceptChange(ballot, change));
                out.reply_to_accept(envelope.from, message, reply, urgency);
            }
            IncomingMessage::AcceptFromSegment(ballot, step, urgency) => {
                let Some(segment) = out.segment_of(envelope.from) else {
                    return;
                };
                let Some(part) = segment.part_of_replica(from.into(), self.replicas) else {
                    return;
                };
                let wanted = Accepted {
                    block: part * self.part + block % self.part,
                    ballot: ballot.to_bits(),
                    epoch: envelope.epoch,
                };
                let mut shard = self.shard(block).lock();
                let mut replica = self
                    .local_replica(membership, me, block)
                    .with_history(&mut shard.history, block);
                record(&mut replica, block_contents::from_step(ballot, step));
                // If the sender's segment has a different value by now, we don't reply, and the
                // sender retries with the value included.
                let copy = |replica: &mut LocalReplica<'_>, promised| {
                    replica.copy_from(segment, wanted, promised)
                };
                let reply = accept(&mut replica, ballot, copy);
                drop(shard);
                out.reply_to_accept(envelope.from, message, reply, urgency);
            }
            IncomingMessage::Request(ReplicaRequest::GetState)
                if self.has_abandoned_lost_blocks() =>
            {
                let _shard = self.shard(block).lock();
                let replica = self.local_replica(membership, me, block);
                let state =
                    ReplicaReply::State(replica.promised(), replica.accepted(), replica.value());
                out.reply(envelope.from, message, Some(state));
            }
            IncomingMessage::Request(request) => {
                let _shard = self.shard(block).lock();
                out.reply(
                    envelope.from,
                    message,
                    handle(&mut self.local_replica(membership, me, block), request),
                );
            }
            IncomingMessage::Reply(reply @ ReplicaReply::State(..)) => {
                self.rebuild_block(membership, me, from, block, reply);
            }
            IncomingMessage::Reply(reply) => {
                let mut shard = self.shard(block).lock();
                // A replica that has fallen behind needs our value even if the round is over.
                let is_behind = matches!(reply, ReplicaReply::MissingParent);
                if is_behind || shard.coordinators.contains_key(&block) {
                    self.coordinate(
                        membership,
                        &mut shard,
                        block,
                        out,
                        |coordinator, replica| {
                            coordinator.on_reply(replica, from, message.attempt, reply);
                        },
                    );
                }
            }
        }
    }
}

impl OutgoingBatch<'_> {
    /// Returns the segment of `server`, if it is on this machine and we have mapped it.
    fn segment_of(&mut self, server: u32) -> Option<&SegmentReader> {
        if self
            .local_segment
            .as_ref()
            .is_none_or(|(known, _)| *known != server)
        {
            self.local_segment = Some((server, self.replicas.local_peers.segment(server)));
        }
        self.local_segment
            .as_ref()
            .and_then(|(_, segment)| segment.as_deref())
    }

    fn reply_to_accept(
        &mut self,
        to: u32,
        request: &BlockMessage<'_>,
        reply: Option<ReplicaReply<Register<BlockContents>>>,
        urgency: ReplyUrgency,
    ) {
        match reply {
            Some(ReplicaReply::Accepted) if urgency == ReplyUrgency::Lazy => {
                self.push_lazy_accepted(to, request)
            }
            reply => self.reply(to, request, reply),
        }
    }

    /// Adds an `Accepted` reply that isn't urgent, so it can be delayed briefly and sent with other
    /// messages.
    fn push_lazy_accepted(&mut self, to: u32, request: &BlockMessage<'_>) {
        let frame = self.lazy_frames.to(to);
        if frame.is_empty() {
            *frame = OutgoingFrame::new(
                &self.replicas.envelope_to(to, self.envelope),
                BlockMessage::MIN,
            );
        }
        frame.push(&BlockMessage {
            payload: ReplicaMessage::Accepted,
            ..*request
        });
    }

    /// Adds `reply` to the outgoing messages, unless it is `None`.
    fn reply(
        &mut self,
        to: u32,
        request: &BlockMessage<'_>,
        reply: Option<ReplicaReply<Register<BlockContents>>>,
    ) {
        if let Some(reply) = reply {
            with_reply(&reply, |payload| {
                self.push(
                    to,
                    &BlockMessage {
                        payload,
                        ..*request
                    },
                )
            });
        }
    }
}

/// Whether the coordinator needs our reply for its majority, or we can delay it.
#[derive(PartialEq, Eq)]
enum ReplyUrgency {
    Urgent,
    Lazy,
}

enum IncomingMessage<'a> {
    /// Asks us to accept the value that the message contains.
    Accept(Ballot, &'a BlockValue<'a>, ReplyUrgency),
    /// Asks us to accept the value that results from applying a change to ours.
    AcceptChange(Ballot, &'a BlockChange<'a>, ReplyUrgency),
    /// Asks us to accept a value that we must copy from the sender's segment.
    AcceptFromSegment(Ballot, &'a BlockStep<'a>, ReplyUrgency),
    Request(RegisterRequest<BlockContents>),
    Reply(ReplicaReply<Register<BlockContents>>),
    GetDigest,
    Digest(u64),
    Probe,
    ProbeReply(u64),
    GetShortcut(Gap),
    Shortcut(Gap, &'a BlockShortcut<'a>),
}

fn incoming<'a>(payload: &'a ReplicaMessage<'a>) -> IncomingMessage<'a> {
    use IncomingMessage::{
        Accept, AcceptChange, AcceptFromSegment, Digest, GetDigest, GetShortcut, Probe, ProbeReply,
        Reply, Request, Shortcut,
    };
    let ballot = |bits: u64| Ballot::from_bits(bits);
    match payload {
        ReplicaMessage::GetBallot => Request(ReplicaRequest::GetBallot),
        ReplicaMessage::Prepare(at, known) => {
            Request(ReplicaRequest::Prepare(ballot(*at), ballot(*known)))
        }
        ReplicaMessage::AcceptChange(at, change) => {
            AcceptChange(ballot(*at), change, ReplyUrgency::Urgent)
        }
        ReplicaMessage::AcceptChangeLazy(at, change) => {
            AcceptChange(ballot(*at), change, ReplyUrgency::Lazy)
        }
        ReplicaMessage::Accept(at, value) => Accept(ballot(*at), value, ReplyUrgency::Urgent),
        ReplicaMessage::AcceptLazy(at, value) => Accept(ballot(*at), value, ReplyUrgency::Lazy),
        ReplicaMessage::AcceptFromSegment(at, step) => {
            AcceptFromSegment(ballot(*at), step, ReplyUrgency::Urgent)
        }
        ReplicaMessage::AcceptFromSegmentLazy(at, step) => {
            AcceptFromSegment(ballot(*at), step, ReplyUrgency::Lazy)
        }
        ReplicaMessage::GetState => Request(ReplicaRequest::GetState),
        ReplicaMessage::Ballot(at) => Reply(ReplicaReply::Ballot(ballot(*at))),
        ReplicaMessage::Promise(at, value) => Reply(ReplicaReply::Promise(
            ballot(*at),
            block_contents::from_value(value),
        )),
        ReplicaMessage::Promised => Reply(ReplicaReply::Promised),
        ReplicaMessage::Accepted => Reply(ReplicaReply::Accepted),
        ReplicaMessage::MissingParent => Reply(ReplicaReply::MissingParent),
        ReplicaMessage::State(promised, accepted, value) => Reply(ReplicaReply::State(
            ballot(*promised),
            ballot(*accepted),
            block_contents::from_value(value),
        )),
        ReplicaMessage::Nack(at) => Reply(ReplicaReply::Nack(ballot(*at))),
        ReplicaMessage::GetDigest => GetDigest,
        ReplicaMessage::DigestValue(digest) => Digest(*digest),
        ReplicaMessage::Probe(_) => Probe,
        ReplicaMessage::ProbeReply(number) => ProbeReply(*number),
        ReplicaMessage::GetShortcut(at, id) => GetShortcut(shortcut::gap_at(*at, *id)),
        ReplicaMessage::Shortcut(at, id, found) => Shortcut(shortcut::gap_at(*at, *id), found),
    }
}

/// Calls `visit` with the wire representation of `request`.
pub(super) fn with_request(
    request: &RegisterRequest<BlockContents>,
    visit: impl FnOnce(ReplicaMessage<'_>),
) {
    match request {
        ReplicaRequest::GetBallot => visit(ReplicaMessage::GetBallot),
        ReplicaRequest::Prepare(ballot, known) => {
            visit(ReplicaMessage::Prepare(ballot.to_bits(), known.to_bits()))
        }
        ReplicaRequest::AcceptChange(ballot, change) => {
            let change = block_contents::to_change(change);
            visit(ReplicaMessage::AcceptChange(ballot.to_bits(), change));
        }
        ReplicaRequest::Accept(ballot, value) => {
            block_contents::with_value(value, |value| {
                visit(ReplicaMessage::Accept(ballot.to_bits(), value))
            });
        }
        ReplicaRequest::GetState => visit(ReplicaMessage::GetState),
    }
}

fn with_reply(
    reply: &ReplicaReply<Register<BlockContents>>,
    visit: impl FnOnce(ReplicaMessage<'_>),
) {
    match reply {
        ReplicaReply::Ballot(ballot) => visit(ReplicaMessage::Ballot(ballot.to_bits())),
        ReplicaReply::Promise(ballot, value) => {
            block_contents::with_value(value, |value| {
                visit(ReplicaMessage::Promise(ballot.to_bits(), value))
            });
        }
        ReplicaReply::Promised => visit(ReplicaMessage::Promised),
        ReplicaReply::Accepted => visit(ReplicaMessage::Accepted),
        ReplicaReply::MissingParent => visit(ReplicaMessage::MissingParent),
        ReplicaReply::State(promised, accepted, value) => {
            block_contents::with_value(value, |value| {
                visit(ReplicaMessage::State(
                    promised.to_bits(),
                    accepted.to_bits(),
                    value,
                ));
            })
        }
        ReplicaReply::Nack(ballot) => visit(ReplicaMessage::Nack(ballot.to_bits())),
    }
}
