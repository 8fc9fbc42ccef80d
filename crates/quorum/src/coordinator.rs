//! The coordinator (the Paxos proposer), which executes operations on one block.
//!
//! Each coordinator runs alongside one replica, and that local replica accepts each ballot before
//! any other does. The replica's state therefore shows which ballots were used, so a restarted
//! coordinator never reuses one.
//!
//! A coordinator runs one round at a time, and batches the operations that arrive meanwhile into
//! the next round. By accepting a value, a replica also promises the coordinator's next ballot. So
//! the next round can skip the prepare phase, unless another coordinator has used a higher ballot.
//!
//! Any replica can coordinate at any time. Competing coordinators slow each other down, but cannot
//! violate safety.
//!
//! The caller provides the network and the timers. It calls [`Coordinator::resend`] when replies
//! are overdue, and [`Coordinator::retry`] a random delay after [`CoordinatorAction::BackOff`]. The
//! phases of a round are implemented in `round.rs`.

use std::collections::VecDeque;
use std::vec::Drain;

use crate::acceptor::{Replica, ReplicaReply, ReplicaRequest};
use crate::group::{ReplicaGroup, ReplicaSet, Votes};
use crate::register::{Applied, Change, Object, Register};
use crate::{Ballot, OpId, mutant};

/// A number that the caller assigns to an operation, to match it with its outcome.
pub type Ticket = u64;

/// A request to a replica that stores a [`Register`].
pub type RegisterRequest<O> = ReplicaRequest<Register<O>, Change<O>>;
/// A reply from a replica that stores a [`Register`].
pub type RegisterReply<O> = ReplicaReply<Register<O>>;

/// Something that the coordinator needs its caller to do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CoordinatorAction<O: Object> {
    /// Send a request to other replicas. Pass their replies to [`Coordinator::on_reply`] with the
    /// same `attempt`.
    Send {
        /// The replicas to send to.
        to: ReplicaSet,
        /// The request's sequence number.
        attempt: u64,
        /// The request.
        ask: RegisterRequest<O>,
    },
    /// Report the outcome of the operation with this ticket.
    Done(Ticket, OpOutcome<O>),
    /// The round was lost, usually to a competing coordinator. Call [`Coordinator::retry`] after a
    /// random delay.
    BackOff,
}

/// The outcome of a read or write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum OpOutcome<O: Object> {
    /// The write succeeded: a majority has accepted a value that includes it.
    Wrote {
        /// The write's result.
        reply: O::Output,
        /// The block's Lamport clock. The client must number its later operations above this.
        clock: u64,
    },
    /// The write is too old to execute safely: it might have been executed before and its result is
    /// no longer available, or a later operation has fenced it off. We also report this if we have
    /// to give up on a write that other replicas might have accepted.
    RetryExpired {
        /// Whether this coordinator might have executed the write in an earlier round. If false,
        /// the write can only have taken effect if the client also sent it to another coordinator.
        was_tried: bool,
        /// The block's Lamport clock, or 0 if we gave up on the write. The client must number its
        /// later operations above this.
        clock: u64,
    },
    /// The write was not executed, because [`Object::admits`] refused it. It can be retried with
    /// the same ID.
    Rejected,
    /// The block's contents at some instant after the read began.
    Read(O),
    /// This request was not executed, and never will be. That says nothing about other attempts
    /// with the same operation ID.
    NotApplied,
}

/// What is known about the outcome of a cancelled operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CancelOutcome {
    /// This request was not executed, and never will be. That says nothing about other attempts
    /// with the same operation ID.
    NotDone,
    /// The operation might have been executed, or might still be.
    Unknown,
}

/// A write in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingWrite<O: Object> {
    /// `None` once the caller has cancelled the write.
    pub(crate) ticket: Option<Ticket>,
    pub(crate) id: OpId,
    pub(crate) op: O::Op,
    /// Whether some replica might have accepted a value that includes this write.
    pub(crate) was_tried: bool,
}

/// The state of the current round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Round<O: Object> {
    Idle,
    /// The last round was lost, and we are waiting for [`Coordinator::retry`].
    BackedOff,
    /// A read is checking whether a majority has accepted the same ballot.
    Query(QueryRound<O>),
    /// Paxos phase 1: waiting for promises from a majority.
    Prepare(PrepareRound<O>),
    /// Paxos phase 2: waiting for a majority to accept the value.
    Accept(AcceptRound<O>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct QueryRound<O: Object> {
    pub(crate) reads: Vec<Ticket>,
    /// The local replica's accepted ballot when the round began.
    pub(crate) local_ballot: Ballot,
    /// The contents that the local replica had accepted under `local_ballot`.
    pub(crate) local_contents: O,
    pub(crate) asked: ReplicaSet,
    pub(crate) agree: Votes,
    pub(crate) differ: Votes,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PrepareRound<O: Object> {
    pub(crate) ballot: Ballot,
    pub(crate) reads: Vec<Ticket>,
    /// The highest accepted ballot among the replicas that have promised.
    pub(crate) newest_ballot: Ballot,
    /// The value with that ballot, or `None` if it is the local replica's.
    pub(crate) newest_value: Option<Register<O>>,
    pub(crate) promised: Votes,
    pub(crate) rejected: Votes,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AcceptRound<O: Object> {
    pub(crate) ballot: Ballot,
    /// The Lamport clock of the proposed value. We keep no copy of the value, since the local
    /// replica stores it.
    pub(crate) clock: u64,
    /// What we send instead of the whole value, if that is shorter.
    pub(crate) change: Option<Change<O>>,
    pub(crate) writes: Vec<(PendingWrite<O>, Applied<O::Output>)>,
    /// The reads that complete with this round, and the contents that they will return.
    pub(crate) reads: Option<(Vec<Ticket>, O)>,
    pub(crate) accepted: Votes,
    pub(crate) rejected: Votes,
    /// Always `None` in correct code. The `OthersFirst` test mutant keeps the value here, to let
    /// the local replica accept it last.
    pub(crate) late: Option<Register<O>>,
}

impl<O: Object> AcceptRound<O> {
    /// Returns this round's request. `value` returns the proposed value, in case it is sent whole.
    pub(crate) fn request(&self, value: impl FnOnce() -> Register<O>) -> RegisterRequest<O> {
        match &self.change {
            Some(change) => ReplicaRequest::AcceptChange(self.ballot, change.clone()),
            None => ReplicaRequest::Accept(self.ballot, value()),
        }
    }
}

/// Executes reads and writes on one block, acting as its Paxos proposer.
///
/// Invariants, asserted at the end of each phase and in [`Coordinator::take_actions`]:
/// - A phase ends only with votes from a majority that includes the local replica.
/// - No operation is queued while the coordinator is idle, and no write is queued behind a
///   read-only round.
/// - The prepare and accept phases use a ballot of our own incarnation, and `leads` is false during
///   both.
///
/// No assertion depends on the contents of a message or of the replica, because those could be
/// forged or corrupt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator<O: Object> {
    pub(crate) group: ReplicaGroup,
    /// The sequence number of our latest request. Replies to earlier requests are ignored.
    pub(crate) attempt: u64,
    /// The highest ballot that any replica has reported in a `Nack`.
    pub(crate) highest_nack: Ballot,
    /// Whether the next round can skip the prepare phase, because a majority accepted our last
    /// value and thereby promised our next ballot.
    pub(crate) leads: bool,
    pub(crate) round: Round<O>,
    /// Writes waiting for an accept phase. If a round is lost, its writes return here.
    pub(crate) writes: VecDeque<PendingWrite<O>>,
    /// An empty vector, kept so that the next accept phase can reuse its allocation.
    pub(crate) spare_writes: Vec<(PendingWrite<O>, Applied<O::Output>)>,
    pub(crate) reads: Vec<Ticket>,
    /// Replicas that seem to be down. Reads avoid asking them if possible.
    pub(crate) suspected: ReplicaSet,
    pub(crate) actions: Vec<CoordinatorAction<O>>,
}

impl<O: Object> Coordinator<O> {
    /// Creates an idle coordinator. Its requests are numbered upwards from `attempt`, which must
    /// exceed the numbers used by this replica's earlier coordinators, so that late replies to
    /// those are ignored.
    pub fn new(group: ReplicaGroup, attempt: u64) -> Coordinator<O> {
        group.assert_valid();
        Coordinator {
            group,
            attempt,
            highest_nack: Ballot::ZERO,
            leads: false,
            round: Round::Idle,
            writes: VecDeque::new(),
            spare_writes: Vec::new(),
            reads: Vec::new(),
            suspected: ReplicaSet::default(),
            actions: Vec::new(),
        }
    }

    /// Reuses an idle coordinator for another block. For `leads`, pass the last result of
    /// [`Coordinator::can_skip_prepare`] for that block, or false if the set of replicas has
    /// changed since.
    pub fn begin(&mut self, group: ReplicaGroup, attempt: u64, leads: bool) {
        group.assert_valid();
        assert!(
            self.is_idle(),
            "{:?} is reused during attempt {}",
            self.group,
            self.attempt
        );
        self.group = group;
        self.attempt = attempt;
        self.leads = leads;
        self.highest_nack = Ballot::ZERO;
    }

    /// Whether the next round can skip the prepare phase.
    pub fn can_skip_prepare(&self) -> bool {
        self.leads
    }

    /// Starts a write. Its outcome is reported as a [`CoordinatorAction::Done`] with `ticket`.
    pub fn write(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        ticket: Ticket,
        id: OpId,
        op: O::Op,
    ) {
        if !local.votes() {
            self.actions
                .push(CoordinatorAction::Done(ticket, OpOutcome::NotApplied));
            return;
        }
        self.writes.push_back(PendingWrite {
            ticket: Some(ticket),
            id,
            op,
            was_tried: false,
        });
        // Abandon a read-only round in progress. The write's round will also produce a chosen value
        // for those reads.
        if let Round::Query(query) = &mut self.round {
            self.reads.append(&mut query.reads);
            self.round = Round::Idle;
        }
        self.start_next_round(local);
    }

    /// Starts a read. Its outcome is reported as a [`CoordinatorAction::Done`] with `ticket`.
    pub fn read(&mut self, local: &mut impl Replica<Value = Register<O>>, ticket: Ticket) {
        if !local.votes() {
            self.actions
                .push(CoordinatorAction::Done(ticket, OpOutcome::NotApplied));
            return;
        }
        self.reads.push(ticket);
        self.start_next_round(local);
    }

    /// Returns the sequence number of the latest request. It changes with each new phase, so the
    /// caller can use it to detect progress.
    pub fn attempt(&self) -> u64 {
        self.attempt
    }

    /// Handles the reply from replica `from` to the request numbered `attempt`. Even an idle
    /// coordinator has to see [`ReplicaReply::MissingParent`].
    pub fn on_reply(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        from: u8,
        attempt: u64,
        reply: RegisterReply<O>,
    ) {
        if !self.group.is_other(from) {
            return;
        }
        if let ReplicaReply::Nack(ballot) = reply {
            self.highest_nack = self.highest_nack.max(ballot);
        }
        mutant!(MissingIsVote, {
            if reply == ReplicaReply::MissingParent {
                return self.on_reply(local, from, attempt, ReplicaReply::Accepted);
            }
        });
        if let ReplicaReply::MissingParent = reply {
            return self.catch_up(local, from, attempt);
        }
        if attempt != self.attempt {
            return;
        }
        match (&mut self.round, reply) {
            (Round::Query(_), ReplicaReply::Ballot(ballot)) => self.on_ballot(local, from, ballot),
            (Round::Prepare(_), ReplicaReply::Promise(ballot, value)) => {
                self.on_promise(local, from, Some((ballot, value)))
            }
            (Round::Prepare(_), ReplicaReply::Promised) => self.on_promise(local, from, None),
            (Round::Prepare(prepare), ReplicaReply::Nack(_)) => {
                prepare.rejected.add(from);
                self.on_nack();
            }
            (Round::Accept(_), ReplicaReply::Accepted) => self.on_accepted(local, from),
            (Round::Accept(accept), ReplicaReply::Nack(_)) => {
                accept.rejected.add(from);
                self.on_nack();
            }
            // The reply does not match the current phase.
            _ => {}
        }
    }

    /// Resends the current request to all replicas that have not replied.
    ///
    /// If any replica has rejected the round, we back off instead, because the missing replies
    /// might never arrive. For the same reason, a read that has conflicting replies from a majority
    /// stops waiting and writes the newest value back. We also abandon a round whose operations
    /// have all been cancelled.
    pub fn resend(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        self.resend_lost(local, self.group.others());
    }

    /// Like [`Coordinator::resend`], but a Prepare or an Accept goes only to the replicas in
    /// `lost`, because it or its reply can carry a large value. Returns the replicas left out.
    pub fn resend_lost(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        lost: ReplicaSet,
    ) -> ReplicaSet {
        let has_caller = match &self.round {
            Round::Idle | Round::BackedOff => return ReplicaSet::default(),
            Round::Query(query) => !query.reads.is_empty(),
            Round::Prepare(prepare) => !prepare.reads.is_empty() || !self.writes.is_empty(),
            Round::Accept(accept) => {
                let has_reads = accept
                    .reads
                    .as_ref()
                    .is_some_and(|(reads, _)| !reads.is_empty());
                has_reads
                    || accept
                        .writes
                        .iter()
                        .any(|(write, _)| write.ticket.is_some())
            }
        };
        if !has_caller {
            self.round = Round::Idle;
            self.start_next_round(local);
            return ReplicaSet::default();
        }
        let was_rejected = match &self.round {
            Round::Prepare(prepare) => !prepare.rejected.from().is_empty(),
            Round::Accept(accept) => {
                // We resend the value from the local replica, but another coordinator might have
                // overwritten it there.
                let is_current = local.accepted() == accept.ballot;
                mutant!(
                    OthersFirst,
                    is_current = is_current || accept.late.is_some()
                );
                !is_current || !accept.rejected.from().is_empty()
            }
            Round::Idle | Round::BackedOff | Round::Query(_) => false,
        };
        if was_rejected {
            self.back_off();
            return ReplicaSet::default();
        }
        let attempt = self.attempt;
        let others = self.group.others();
        let (replied, ask) = match &mut self.round {
            Round::Idle | Round::BackedOff => return ReplicaSet::default(),
            Round::Query(query) => {
                let replied = ReplicaSet::of(self.group.me)
                    .union(query.agree.from())
                    .union(query.differ.from());
                if replied.len() >= self.group.majority() {
                    self.write_back(local);
                    return ReplicaSet::default();
                }
                query.asked = others;
                (replied, ReplicaRequest::GetBallot)
            }
            Round::Prepare(prepare) => (
                prepare.promised.from().union(prepare.rejected.from()),
                ReplicaRequest::Prepare(prepare.ballot, prepare.newest_ballot),
            ),
            Round::Accept(accept) => {
                let replied = accept.accepted.from().union(accept.rejected.from());
                (replied, accept.request(|| local.value()))
            }
        };
        let silent = others.without(replied);
        let skipped = match ask {
            ReplicaRequest::GetBallot => ReplicaSet::default(),
            _ => silent.without(lost),
        };
        let to = silent.without(skipped);
        if !to.is_empty() {
            self.actions
                .push(CoordinatorAction::Send { to, attempt, ask });
        }
        skipped
    }

    /// Starts a new round after a [`CoordinatorAction::BackOff`].
    pub fn retry(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        if matches!(self.round, Round::BackedOff) {
            self.round = Round::Idle;
            self.start_next_round(local);
        }
    }

    /// Reports that the set of replicas has changed, which invalidates all votes collected so far.
    /// Any round in progress backs off.
    pub fn on_epoch_change(&mut self) {
        mutant!(OldVotes, return);
        self.attempt += 1;
        self.leads = false;
        if !matches!(self.round, Round::Idle | Round::BackedOff) {
            self.back_off();
        }
    }

    /// Cancels an operation, and returns what is known about its outcome.
    pub fn cancel(&mut self, ticket: Ticket) -> CancelOutcome {
        let is_cancelled = |write: &PendingWrite<O>| write.ticket == Some(ticket);
        if let Round::Accept(accept) = &mut self.round
            && let Some((write, _)) = accept
                .writes
                .iter_mut()
                .find(|(write, _)| is_cancelled(write))
        {
            write.ticket = None;
            return CancelOutcome::Unknown;
        }
        if let Some(at) = self.writes.iter().position(is_cancelled) {
            let write = self.writes.remove(at).expect("it was found");
            return if write.was_tried {
                CancelOutcome::Unknown
            } else {
                CancelOutcome::NotDone
            };
        }
        let round_reads = match &mut self.round {
            Round::Query(query) => &mut query.reads,
            Round::Prepare(prepare) => &mut prepare.reads,
            Round::Accept(AcceptRound {
                reads: Some((reads, _)),
                ..
            }) => reads,
            Round::Idle | Round::BackedOff | Round::Accept(_) => &mut Vec::new(),
        };
        round_reads.retain(|read| *read != ticket);
        self.reads.retain(|read| *read != ticket);
        CancelOutcome::NotDone
    }

    /// Sets the replicas that seem to be down, so that reads ask the others first. This never
    /// changes the quorum size.
    pub fn suspect(&mut self, suspected: ReplicaSet) {
        self.suspected = suspected;
    }

    /// Drains the actions that the caller must perform, in order.
    pub fn take_actions(&mut self) -> Drain<'_, CoordinatorAction<O>> {
        self.assert_invariants();
        self.actions.drain(..)
    }

    /// Whether no operation or action is pending, so that the coordinator can be dropped or reused.
    pub fn is_idle(&self) -> bool {
        matches!(self.round, Round::Idle) && self.actions.is_empty()
    }

    /// Starts a round if operations are queued and no round is running.
    pub(crate) fn start_next_round(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        if !matches!(self.round, Round::Idle) {
            return;
        }
        if !self.writes.is_empty() {
            self.propose(local, Vec::new());
        } else if !self.reads.is_empty() {
            self.query(local);
        }
    }

    fn assert_invariants(&self) {
        let group = self.group;
        let leads = self.leads;
        let writes = self.writes.len();
        let reads = self.reads.len();
        let assert_ballot = |ballot: Ballot| {
            assert_eq!(
                ballot.incarnation(),
                group.incarnation,
                "{group:?} uses ballot {ballot:?}"
            );
            assert!(
                !leads,
                "{group:?} may skip the next prepare phase before ballot {ballot:?} is accepted"
            );
        };
        match &self.round {
            Round::Idle => assert!(
                writes + reads == 0,
                "{group:?} is idle with {writes} writes and {reads} reads"
            ),
            Round::BackedOff => assert!(
                !leads,
                "{group:?} may skip the prepare phase after a lost round"
            ),
            Round::Query(_) => assert!(
                writes == 0,
                "{group:?} lets {writes} writes wait for a query"
            ),
            Round::Prepare(prepare) => assert_ballot(prepare.ballot),
            Round::Accept(accept) => assert_ballot(accept.ballot),
        }
    }
}
