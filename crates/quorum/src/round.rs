//! The rounds that a coordinator runs: a read-only query of the replicas' ballots, or Paxos's
//! prepare and accept phases.

use crate::acceptor::{self, Replica, ReplicaReply, ReplicaRequest};
use crate::coordinator::{
    AcceptRound, CoordinatorAction, OpOutcome, PrepareRound, QueryRound, RegisterRequest, Round,
    Ticket,
};
use crate::group::{ReplicaSet, Votes};
use crate::history::Origin;
use crate::register::{Applied, Object, Register, Results, Value};
use crate::{Ballot, Coordinator, mutant};

/// The maximum number of writes per round, including retries. This bounds the time spent computing
/// a round's value: each retry might search the whole history, and the caller cannot cancel overdue
/// writes meanwhile.
const MAX_WRITES: usize = 256;

impl<O: Object> Coordinator<O> {
    /// Starts a read-only round. We ask just enough replicas for their ballots to form a majority,
    /// avoiding those that seem to be down. If too few seem to be up, we ask all.
    pub(crate) fn query(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        let local_ballot = local.accepted();
        let local_contents = local.value().object().clone();
        let others = self.group.others();
        let wanted = self.group.majority() - 1;
        let likely = others.without(self.suspected);
        let asked = if likely.len() >= wanted {
            likely.first(wanted)
        } else {
            others
        };
        let agree = Votes::of(self.group.me);
        let reads = std::mem::take(&mut self.reads);
        self.round = Round::Query(QueryRound {
            reads,
            local_ballot,
            local_contents,
            asked,
            agree,
            differ: Votes::default(),
        });
        self.ask(asked, ReplicaRequest::GetBallot);
        self.reply_to_reads(local);
    }

    pub(crate) fn on_ballot(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        from: u8,
        ballot: Ballot,
    ) {
        let Round::Query(query) = &mut self.round else {
            return;
        };
        let agrees = ballot == query.local_ballot;
        mutant!(OneRoundRead, agrees = ballot <= query.local_ballot);
        if agrees {
            query.agree.add(from);
        } else {
            query.differ.add(from);
        }
        self.reply_to_reads(local);
    }

    /// Completes the reads if a majority has the same ballot as the local replica. That value is
    /// chosen, and includes every write that completed before the round began. If all asked
    /// replicas have replied without such a majority, we write the newest value back instead.
    fn reply_to_reads(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        let enough = self.group.quorum_size(self.suspected);
        let Round::Query(query) = &mut self.round else {
            return;
        };
        if query.agree.count() >= enough {
            self.group.assert_majority(query.agree);
            let value = query.local_contents.clone();
            let reads = std::mem::take(&mut query.reads);
            self.complete_reads(reads, &value);
            self.round = Round::Idle;
            return self.start_next_round(local);
        }
        let replied = query.agree.from().union(query.differ.from());
        if query.asked.without(replied).is_empty() {
            self.write_back(local);
        }
    }

    /// Turns an inconclusive read-only round into a full Paxos round, which makes a majority accept
    /// the newest value.
    pub(crate) fn write_back(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        let Round::Query(query) = std::mem::replace(&mut self.round, Round::Idle) else {
            return;
        };
        self.propose(local, query.reads);
    }

    /// Starts a Paxos round for the queued writes and `reads`. We skip the prepare phase if we won
    /// the previous round and the local replica has promised nothing higher since.
    pub(crate) fn propose(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        reads: Vec<Ticket>,
    ) {
        let can_skip_prepare = std::mem::take(&mut self.leads);
        if can_skip_prepare
            && let Some(ballot) = local.accepted().next(self.group.incarnation)
            && local.promised() == ballot
        {
            let newest = (local.accepted(), self.value_for_writes(local));
            return self.propose_value(local, ballot, newest, reads);
        }
        let highest = self.highest_nack.max(local.promised());
        let Some(ballot) = highest.next(self.group.incarnation) else {
            return self.abort_all(reads);
        };
        let known = local.accepted();
        mutant!(OthersFirst, {
            return self.start_prepare(local, ballot, Votes::default(), reads);
        });
        if acceptor::handle(local, ReplicaRequest::Prepare(ballot, known))
            != Some(ReplicaReply::Promised)
        {
            return self.abort_all(reads);
        }
        self.start_prepare(local, ballot, Votes::of(self.group.me), reads);
    }

    /// Asks the other replicas to promise `ballot`.
    fn start_prepare(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        ballot: Ballot,
        promised: Votes,
        reads: Vec<Ticket>,
    ) {
        let known = local.accepted();
        self.round = Round::Prepare(PrepareRound {
            ballot,
            reads,
            newest_ballot: known,
            newest_value: None,
            promised,
            rejected: Votes::default(),
        });
        self.ask(self.group.others(), ReplicaRequest::Prepare(ballot, known));
        self.finish_prepare(local);
    }

    /// Returns the local value to which the queued writes will be applied. If the first write
    /// overwrites the whole contents, we avoid reading them.
    fn value_for_writes(&self, local: &impl Replica<Value = Register<O>>) -> Register<O> {
        let first = self.writes.iter().min_by_key(|write| write.id.number);
        if let Some(first) = first
            && O::replaces(&first.op)
        {
            let without_contents = local.value_without_contents();
            let object = without_contents.object();
            if without_contents.is_new(first.id)
                && object.admits(&first.op)
                && !object.ignores(&first.op)
            {
                return without_contents;
            }
        }
        local.value()
    }

    /// Counts a promise. `newer` is the replica's value, if that is newer than the one we named.
    pub(crate) fn on_promise(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        from: u8,
        newer: Option<(Ballot, Register<O>)>,
    ) {
        let Round::Prepare(prepare) = &mut self.round else {
            return;
        };
        prepare.promised.add(from);
        if let Some((accepted, value)) = newer
            && accepted > prepare.newest_ballot
        {
            prepare.newest_ballot = accepted;
            prepare.newest_value = Some(value);
        }
        self.finish_prepare(local);
    }

    fn finish_prepare(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        let enough = self.group.quorum_size(self.suspected);
        let Round::Prepare(prepare) = &self.round else {
            return;
        };
        if prepare.promised.count() < enough {
            return;
        }
        if prepare.newest_value.is_none() && local.accepted() != prepare.newest_ballot {
            // A coordinator with a higher ballot has overwritten the value that we would build on.
            return self.back_off();
        }
        let Round::Prepare(prepare) = std::mem::replace(&mut self.round, Round::Idle) else {
            return;
        };
        self.group.assert_majority(prepare.promised);
        let accepted = prepare.newest_ballot;
        let value = prepare
            .newest_value
            .unwrap_or_else(|| self.value_for_writes(local));
        // We might have missed the proposals that led to this value, so record all its results in
        // our history.
        if accepted > Ballot::ZERO {
            local.witness(value.proposal(accepted).with_all_results());
        }
        self.propose_value(local, prepare.ballot, (accepted, value), prepare.reads);
    }

    /// Applies the queued writes to the newest value, and starts the accept phase for the result.
    fn propose_value(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        ballot: Ballot,
        (parent, newest): (Ballot, Register<O>),
        mut reads: Vec<Ticket>,
    ) {
        self.writes
            .make_contiguous()
            .sort_by_key(|write| write.id.number);
        let parent_contents = newest.object().clone();
        let mut register = newest.with_origin(Origin {
            parent,
            ..Origin::NONE
        });
        let mut writes = std::mem::take(&mut self.spare_writes);
        // All results of this round must fit into the value, which limits the number of new writes.
        // Retries add no result, so they don't count against that limit.
        while usize::from(register.origin().added) < O::ResultWindow::MAX
            && writes.len() < MAX_WRITES
            && let Some(write) = self.writes.pop_front()
        {
            let applied =
                register.apply_with_history(write.id, &write.op, |search| local.search(search));
            writes.push((write, applied));
        }
        acceptor::record(local, register.proposal(ballot));
        reads.append(&mut self.reads);
        // Overwritten contents must not depend on the old ones at any replica. A restore relies on
        // that, because the blocks that it overwrites might have been rebuilt from lost memory.
        let is_replaced = writes.iter().any(|(write, _)| O::replaces(&write.op));
        let change = register
            .change_from(&parent_contents)
            .filter(|change| !is_replaced || O::diff_replaces(&change.diff));
        let mut round = AcceptRound {
            ballot,
            clock: register.clock(),
            change,
            writes,
            reads: (!reads.is_empty()).then(|| (reads, register.object().clone())),
            accepted: Votes::default(),
            rejected: Votes::default(),
            late: None,
        };
        mutant!(OthersFirst, {
            round.late = Some(register.clone());
            return self.start_accept(local, round, register);
        });
        let is_accepted = acceptor::accept(local, ballot, |local, promised| {
            local.accept(ballot, promised, &register);
            true
        }) == Some(ReplicaReply::Accepted);
        if !is_accepted {
            // The local replica has promised a higher ballot to another coordinator. No replica has
            // accepted our value.
            self.round = Round::Accept(round);
            return self.back_off();
        }
        round.accepted.add(self.group.me);
        self.start_accept(local, round, register);
    }

    /// Asks the other replicas to accept `register` under the round's ballot.
    #[inline]
    fn start_accept(
        &mut self,
        local: &mut impl Replica<Value = Register<O>>,
        round: AcceptRound<O>,
        register: Register<O>,
    ) {
        self.ask(self.group.others(), round.request(|| register));
        self.round = Round::Accept(round);
        self.finish_accept(local);
    }

    /// Sends our whole value to a replica that could not apply the change of request `attempt`.
    ///
    /// The other replicas have often completed that round by now. We send our latest value anyway,
    /// because the replica could otherwise apply none of the later changes either. To the replica,
    /// this is just a delayed `Accept`.
    pub(crate) fn catch_up(
        &mut self,
        local: &impl Replica<Value = Register<O>>,
        replica: u8,
        attempt: u64,
    ) {
        // If the round is still running, the reply will count as a vote for its value. So we must
        // not send a value with which another coordinator has overwritten ours.
        let ballot = local.accepted();
        let is_own = ballot.incarnation() == self.group.incarnation;
        mutant!(ForeignCatchUp, is_own = true);
        if is_own && local.votes() {
            self.actions.push(CoordinatorAction::Send {
                to: ReplicaSet::of(replica),
                attempt,
                ask: ReplicaRequest::Accept(ballot, local.value()),
            });
        }
    }

    pub(crate) fn on_accepted(&mut self, local: &mut impl Replica<Value = Register<O>>, from: u8) {
        let Round::Accept(accept) = &mut self.round else {
            return;
        };
        accept.accepted.add(from);
        mutant!(OthersFirst, {
            if let Some(register) = accept.late.take()
                && acceptor::handle(local, ReplicaRequest::Accept(accept.ballot, register))
                    == Some(ReplicaReply::Accepted)
            {
                accept.accepted.add(self.group.me);
            }
        });
        self.finish_accept(local);
    }

    fn finish_accept(&mut self, local: &mut impl Replica<Value = Register<O>>) {
        let enough = self.group.quorum_size(self.suspected);
        if !matches!(&self.round, Round::Accept(accept) if accept.accepted.count() >= enough) {
            return;
        }
        let Round::Accept(mut accept) = std::mem::replace(&mut self.round, Round::Idle) else {
            return;
        };
        self.group.assert_majority(accept.accepted);
        self.leads = true;
        let clock = accept.clock;
        for (write, applied) in accept.writes.drain(..) {
            let outcome = match applied {
                Applied::Done(reply) => OpOutcome::Wrote { reply, clock },
                Applied::RetryExpired => OpOutcome::RetryExpired {
                    was_tried: write.was_tried,
                    clock,
                },
                Applied::Rejected => OpOutcome::Rejected,
            };
            if let Some(ticket) = write.ticket {
                self.actions.push(CoordinatorAction::Done(ticket, outcome));
            }
        }
        self.spare_writes = accept.writes;
        if let Some((reads, value)) = accept.reads {
            self.complete_reads(reads, &value);
        }
        self.start_next_round(local);
    }

    /// Abandons the round if so many replicas have rejected it that a majority is impossible. Some
    /// replicas might have accepted the value, though, and another coordinator could still get it
    /// chosen. So we retry its writes rather than report them as failed.
    pub(crate) fn on_nack(&mut self) {
        let rejected = match &self.round {
            Round::Prepare(prepare) => prepare.rejected,
            Round::Accept(accept) => accept.rejected,
            _ => return,
        };
        if rejected.count() + self.group.majority() > u32::from(self.group.replicas) {
            self.back_off();
        }
    }

    pub(crate) fn back_off(&mut self) {
        match std::mem::replace(&mut self.round, Round::BackedOff) {
            Round::Query(query) => self.reads.extend(query.reads),
            Round::Prepare(prepare) => self.reads.extend(prepare.reads),
            Round::Accept(accept) => {
                if let Some((reads, _)) = accept.reads {
                    self.reads.extend(reads);
                }
                for (mut write, applied) in accept.writes.into_iter().rev() {
                    write.was_tried |= matches!(applied, Applied::Done(_));
                    mutant!(NackIsFail, {
                        if let Some(ticket) = write.ticket.take() {
                            self.actions
                                .push(CoordinatorAction::Done(ticket, OpOutcome::NotApplied));
                        }
                    });
                    if write.ticket.is_some() {
                        self.writes.push_front(write);
                    }
                }
            }
            _ => {}
        }
        self.actions.push(CoordinatorAction::BackOff);
    }

    /// Fails all pending operations, because the local replica can no longer vote or the block's
    /// ballot numbers are exhausted.
    fn abort_all(&mut self, reads: Vec<Ticket>) {
        for write in std::mem::take(&mut self.writes) {
            let Some(ticket) = write.ticket else {
                continue;
            };
            let outcome = if write.was_tried {
                // Other replicas might have accepted the write, and we will never find out.
                OpOutcome::RetryExpired {
                    was_tried: true,
                    clock: 0,
                }
            } else {
                OpOutcome::NotApplied
            };
            self.actions.push(CoordinatorAction::Done(ticket, outcome));
        }
        for ticket in reads.into_iter().chain(std::mem::take(&mut self.reads)) {
            self.actions
                .push(CoordinatorAction::Done(ticket, OpOutcome::NotApplied));
        }
    }

    fn complete_reads(&mut self, reads: Vec<Ticket>, value: &O) {
        self.actions.extend(
            reads
                .into_iter()
                .map(|ticket| CoordinatorAction::Done(ticket, OpOutcome::Read(value.clone()))),
        );
    }

    /// Sends a request under a new sequence number, so that replies to earlier requests are
    /// ignored.
    fn ask(&mut self, to: ReplicaSet, ask: RegisterRequest<O>) {
        self.attempt += 1;
        if !to.is_empty() {
            self.actions.push(CoordinatorAction::Send {
                to,
                attempt: self.attempt,
                ask,
            });
        }
    }
}
