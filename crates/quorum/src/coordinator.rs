//! Coordinator: executes operations on one block.
//!
//! Each coordinator belongs to a replica, and this replica accepts each ballot first. So its memory
//! shows which ballots were used, and a restart reuses none.
//!
//! One round runs at a time. Operations that arrive during a round are executed together in the
//! next one. A replica that accepts a value also promises the coordinator's next ballot. So the
//! next round needs no prepare phase, unless another coordinator has used a higher ballot.
//!
//! Any replica can coordinate at any time. Several coordinators of a block delay each other, but do
//! no harm.
//!
//! Leaves out time and the network. The caller calls [`Coordinator::resend`] if replies are
//! missing, and [`Coordinator::retry`] after a random delay when it gets
//! [`CoordinatorAction::BackOff`].

use std::collections::VecDeque;
use std::vec::Drain;

use crate::acceptor::{Replica, ReplicaReply, ReplicaRequest};
use crate::group::{ReplicaGroup, ReplicaSet, Votes};
use crate::register::{Applied, Object, Register};
use crate::{Ballot, OpId, mutant};

/// Id of an operation between the coordinator and its caller.
pub type Ticket = u64;

/// Request about a register.
pub type RegisterRequest<O> = ReplicaRequest<Register<O>>;
/// Reply about a register.
pub type RegisterReply<O> = ReplicaReply<Register<O>>;

/// Action that the caller must take.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CoordinatorAction<O: Object> {
    /// Send a request to some replicas. Their replies must have the same `attempt`.
    Send {
        /// The receivers.
        to: ReplicaSet,
        /// Number of the request.
        attempt: u64,
        /// The request.
        ask: RegisterRequest<O>,
    },
    /// An operation has ended.
    Done(Ticket, OpOutcome<O>),
    /// Another coordinator has interfered: call [`Coordinator::retry`] after a random delay.
    BackOff,
}

/// Outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum OpOutcome<O: Object> {
    /// A write is complete: a majority has accepted it.
    Wrote {
        /// Its result.
        reply: O::Output,
        /// Clock of the block. The client continues its numbers from here.
        clock: u64,
    },
    /// The operation was not executed, because it may have been executed before.
    RetryExpired {
        /// Whether this coordinator may have executed it. Otherwise only another one may have, if
        /// it has received the operation.
        was_tried: bool,
        /// Clock of the block. The client continues its numbers from here.
        clock: u64,
    },
    /// The operation was not executed, because the contents do not admit it. It may be repeated
    /// with the same id.
    Rejected,
    /// Value of the block at an instant since the read began.
    Read(O),
    /// It was not executed, and will not be.
    NotApplied,
}

/// Outcome of a cancelled operation, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CancelOutcome {
    /// It was not executed, and will not be.
    NotDone,
    /// It may have been executed, or may still be.
    Unknown,
}

/// A write in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingWrite<O: Object> {
    /// `None` after it was cancelled.
    pub(crate) ticket: Option<Ticket>,
    pub(crate) id: OpId,
    pub(crate) op: O::Op,
    /// Whether a replica may have accepted a value with this write.
    pub(crate) was_tried: bool,
}

/// The present round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Round<O: Object> {
    Idle,
    /// Waits for [`Coordinator::retry`] after a lost round.
    BackedOff,
    /// Compares the ballots of a majority, to read.
    Query(QueryRound<O>),
    /// Prepare phase: waits for the promises of a majority.
    Prepare(PrepareRound<O>),
    /// Accept phase: waits until a majority has accepted the value.
    Accept(AcceptRound<O>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct QueryRound<O: Object> {
    pub(crate) reads: Vec<Ticket>,
    /// Ballot and value of the own replica at the start of the round.
    pub(crate) own: (Ballot, O),
    pub(crate) asked: ReplicaSet,
    pub(crate) agree: Votes,
    pub(crate) differ: Votes,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PrepareRound<O: Object> {
    pub(crate) ballot: Ballot,
    pub(crate) reads: Vec<Ticket>,
    pub(crate) newest: (Ballot, Register<O>),
    pub(crate) promised: Votes,
    pub(crate) rejected: Votes,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AcceptRound<O: Object> {
    pub(crate) ballot: Ballot,
    /// Clock of the value. The value itself is in the own replica.
    pub(crate) clock: u64,
    pub(crate) writes: Vec<(PendingWrite<O>, Applied<O::Output>)>,
    /// Reads in this round, and the value that they get.
    pub(crate) reads: Option<(Vec<Ticket>, O)>,
    pub(crate) accepted: Votes,
    pub(crate) rejected: Votes,
    /// Value that the own replica has not accepted yet. Only a mutant uses it.
    pub(crate) late: Option<Register<O>>,
}

/// Executes operations on one block.
///
/// - `attempt` grows with each request. Replies to earlier requests are ignored.
/// - `leads` means that the next round can skip the prepare phase: a majority has accepted the last
///   value of this replica, and promised the next ballot of this coordinator.
/// - `writes` has the writes that are not part of the present round. Those of a lost round return
///   to it.
///
/// Invariants, asserted when a phase ends and in [`Coordinator::take_effects`]:
/// - A phase ends with the votes of a majority, and the own replica is among them.
/// - No operation waits while there is no round, and no write waits during a query.
/// - A round that changes the block has a ballot of this incarnation. It has used up `leads`.
///
/// No assertion depends on the contents of a message or of the replica, because those may be forged
/// or damaged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator<O: Object> {
    pub(crate) group: ReplicaGroup,
    pub(crate) attempt: u64,
    /// Highest ballot in a rejection.
    pub(crate) highest_nack: Ballot,
    pub(crate) leads: bool,
    pub(crate) round: Round<O>,
    pub(crate) writes: VecDeque<PendingWrite<O>>,
    /// Empty buffer that the next round reuses.
    pub(crate) spare_writes: Vec<(PendingWrite<O>, Applied<O::Output>)>,
    pub(crate) reads: Vec<Ticket>,
    /// Replicas that get requests last.
    pub(crate) suspected: ReplicaSet,
    pub(crate) actions: Vec<CoordinatorAction<O>>,
}

impl<O: Object> Coordinator<O> {
    /// Creates an idle coordinator. `attempt` must be higher than any that an earlier coordinator
    /// of this replica has used.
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

    /// Reuses an idle coordinator for another block. `leads` is the last value of
    /// [`Coordinator::can_skip_prepare`] for that block, if the membership epoch is still the same.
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

    /// Starts a write.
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
        // The write also determines the value that the waiting reads get.
        if let Round::Query(query) = &mut self.round {
            self.reads.append(&mut query.reads);
            self.round = Round::Idle;
        }
        self.start_next_round(local);
    }

    /// Starts a read.
    pub fn read(&mut self, local: &mut impl Replica<Value = Register<O>>, ticket: Ticket) {
        if !local.votes() {
            self.actions
                .push(CoordinatorAction::Done(ticket, OpOutcome::NotApplied));
            return;
        }
        self.reads.push(ticket);
        self.start_next_round(local);
    }

    /// Number of the last request. It changes when the round makes progress.
    pub fn attempt(&self) -> u64 {
        self.attempt
    }

    /// Handles the reply of another replica to request number `attempt`.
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
        if attempt != self.attempt {
            return;
        }
        match (&mut self.round, reply) {
            (Round::Query(_), ReplicaReply::Ballot(ballot)) => self.on_ballot(local, from, ballot),
            (Round::Prepare(_), ReplicaReply::Promise(ballot, value)) => {
                self.on_promise(local, from, ballot, value)
            }
            (Round::Prepare(prepare), ReplicaReply::Nack(_)) => {
                prepare.rejected.add(from);
                self.on_nack();
            }
            (Round::Accept(_), ReplicaReply::Accepted) => self.on_accepted(local, from),
            (Round::Accept(accept), ReplicaReply::Nack(_)) => {
                accept.rejected.add(from);
                self.on_nack();
            }
            // The reply belongs to an earlier phase.
            _ => {}
        }
    }

    /// Repeats the request to all replicas that have not replied.
    ///
    /// A round with a rejection is given up instead, because the missing replies may never arrive.
    /// A round is also given up if all its operations were cancelled.
    pub fn resend(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        let has_caller = match &self.round {
            Round::Idle | Round::BackedOff => return,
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
            return self.start_next_round(local);
        }
        let was_rejected = match &self.round {
            Round::Prepare(prepare) => !prepare.rejected.from().is_empty(),
            Round::Accept(accept) => {
                // Another coordinator may have replaced the value since.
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
            return self.back_off();
        }
        let attempt = self.attempt;
        let others = self.group.others();
        let (replied, ask) = match &mut self.round {
            Round::Idle | Round::BackedOff => return,
            Round::Query(query) => {
                let replied = ReplicaSet::of(self.group.me)
                    .union(query.agree.from())
                    .union(query.differ.from());
                if replied.len() >= self.group.majority() {
                    return self.write_back(local);
                }
                query.asked = others;
                (replied, ReplicaRequest::GetBallot)
            }
            Round::Prepare(prepare) => (
                prepare.promised.from().union(prepare.rejected.from()),
                ReplicaRequest::Prepare(prepare.ballot),
            ),
            Round::Accept(accept) => {
                let replied = accept.accepted.from().union(accept.rejected.from());
                (
                    replied,
                    ReplicaRequest::Accept(accept.ballot, local.value()),
                )
            }
        };
        let to = others.without(replied);
        if !to.is_empty() {
            self.actions
                .push(CoordinatorAction::Send { to, attempt, ask });
        }
    }

    /// Continues after a lost round.
    pub fn retry(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        if matches!(self.round, Round::BackedOff) {
            self.round = Round::Idle;
            self.start_next_round(local);
        }
    }

    /// The membership epoch has changed, so earlier replies are no longer valid.
    pub fn on_epoch_change(&mut self) {
        mutant!(OldVotes, return);
        self.attempt += 1;
        self.leads = false;
        if !matches!(self.round, Round::Idle | Round::BackedOff) {
            self.back_off();
        }
    }

    /// Cancels an operation, and returns what is known of its outcome.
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

    /// Sets the replicas that seem to be down. They get requests last, and the size of a majority
    /// does not change.
    pub fn suspect(&mut self, suspected: ReplicaSet) {
        self.suspected = suspected;
    }

    /// Returns the actions that the caller must take, in order.
    pub fn take_effects(&mut self) -> Drain<'_, CoordinatorAction<O>> {
        self.assert_invariants();
        self.actions.drain(..)
    }

    /// Whether there is no operation. An idle coordinator can be dropped.
    pub fn is_idle(&self) -> bool {
        matches!(self.round, Round::Idle) && self.actions.is_empty()
    }

    /// Starts the next round if there is work and no round is running.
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
