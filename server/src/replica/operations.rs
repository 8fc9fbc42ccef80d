//! Runs operations on individual blocks from start to finish.
//!
//! A block with operations in progress has a *coordinator*, a Paxos proposer state machine from the
//! `quorum` crate. We feed it new operations, replies from other replicas and timer events, and
//! carry out the actions that it returns.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mcomp_quorum::{
    CancelOutcome, Coordinator, CoordinatorAction, OpOutcome, ReplicaGroup, ReplicaRequest,
};
use mcomp_wire::replica::{BlockMessage, ReplicaMessage};
use mcomp_wire::timeouts::OP_TIMEOUT;
use parking_lot::{Condvar, Mutex, RwLockReadGuard};

use super::backlog::RequestWait;
use super::block_contents::{BlockContents, BlockOpReply, is_known};
use super::local_replica::LocalReplica;
use super::receive::with_request;
use super::resend::InFlight;
use super::shard::Shard;
use super::timer::WakeReason;
use super::{
    BACK_OFF_US, BlockOp, HOME_BACK_OFF_US, IDLE_COORDINATORS, Membership, OutgoingBatch, Replicas,
    rebuild,
};
use crate::session::waiting_client::WaitingClient;

/// The outcome of an operation on one block.
#[derive(Clone, Debug)]
pub(super) enum BlockOpResult {
    Read(BlockContents),
    Written(BlockOpReply),
    /// The operation had no effect and never will.
    NotApplied,
    /// The operation had no effect, because this server hasn't yet learned of the block's current
    /// owner.
    Behind,
    /// The operation might have been applied, or might still be applied later.
    Unknown,
    /// This attempt was not applied, because its retry ID is too old to deduplicate. An earlier
    /// attempt might have been applied. Contains the block's logical clock, from which the client
    /// can derive a new ID.
    RetryExpired(u64),
}

/// Collects the results of a request's block operations until all have finished.
#[derive(Debug)]
pub(super) struct PendingRequest {
    /// Leaf lock.
    state: Mutex<PendingResults>,
    /// Signalled when all operations have finished.
    done: Condvar,
    /// When the timer thread should cancel the operations. `None` if a thread is waiting for them
    /// and enforces the deadline itself.
    deadline: Option<Instant>,
}

#[derive(Debug)]
struct PendingResults {
    /// Number of operations that have no result yet.
    missing: usize,
    results: Vec<Option<BlockOpResult>>,
    then: Option<Completion>,
}

/// A callback that receives the results when no thread is waiting for them.
struct Completion(Box<dyn FnOnce(Vec<BlockOpResult>) + Send>);

impl fmt::Debug for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Completion")
    }
}

/// One block operation of a [`PendingRequest`].
#[derive(Clone, Debug)]
pub(super) struct PendingOp {
    pub(super) block: u64,
    request: Arc<PendingRequest>,
    /// The operation's index in the request's results.
    index: usize,
}

/// Operations that are in progress. The caller must pass this to [`Replicas::wait`], because
/// nothing else cancels them if they time out.
#[derive(Debug)]
#[must_use = "only `Replicas::wait` cancels overdue operations"]
pub(crate) struct StartedOps {
    request: Arc<PendingRequest>,
    /// The block and ID of each operation.
    ops: Vec<(u64, u64)>,
    deadline: Instant,
}

impl PendingRequest {
    /// Creates a request with `count` operations whose results a thread will wait for.
    fn new(count: usize) -> Arc<PendingRequest> {
        let state = PendingResults {
            missing: count,
            results: vec![None; count],
            then: None,
        };
        Arc::new(PendingRequest {
            state: Mutex::new(state),
            done: Condvar::new(),
            deadline: None,
        })
    }

    /// Creates a request that no thread waits for. Instead, the thread that delivers the last
    /// result calls `then` with all results in order. `count` must be at least 1.
    fn with_completion(
        deadline: Instant,
        count: usize,
        then: impl FnOnce(Vec<BlockOpResult>) + Send + 'static,
    ) -> Arc<PendingRequest> {
        debug_assert!(count > 0, "without operations, no thread would call `then`");
        let state = PendingResults {
            missing: count,
            results: vec![None; count],
            then: Some(Completion(Box::new(then))),
        };
        Arc::new(PendingRequest {
            state: Mutex::new(state),
            done: Condvar::new(),
            deadline: Some(deadline),
        })
    }

    /// Waits until all operations have finished or the deadline has passed. Returns the indices of
    /// the unfinished operations.
    fn wait(&self, deadline: Instant) -> Vec<usize> {
        let mut state = self.state.lock();
        while state.missing > 0 {
            if self.done.wait_until(&mut state, deadline).timed_out() {
                break;
            }
        }
        let missing = state
            .results
            .iter()
            .enumerate()
            .filter(|(_, result)| result.is_none());
        missing.map(|(index, _)| index).collect()
    }

    /// Returns all results. The caller must have cancelled any unfinished operations. A result can
    /// still be missing if another thread has finished the operation and is about to deliver it, so
    /// we wait for that.
    fn take(&self) -> Vec<BlockOpResult> {
        let mut state = self.state.lock();
        while state.missing > 0 {
            self.done.wait(&mut state);
        }
        state.take()
    }
}

impl PendingResults {
    fn take(&mut self) -> Vec<BlockOpResult> {
        let results = std::mem::take(&mut self.results);
        results
            .into_iter()
            .map(|result| result.expect("no result is missing"))
            .collect()
    }
}

impl PendingOp {
    /// Returns whether the timer thread should cancel this operation.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.request
            .deadline
            .is_some_and(|deadline| now >= deadline)
    }

    /// Delivers the operation's result, unless it already has one. The caller must not hold a shard
    /// lock, because the last result runs the completion callback, which can send a reply.
    pub(super) fn end(self, result: BlockOpResult) {
        let mut state = self.request.state.lock();
        let Some(place) = state
            .results
            .get_mut(self.index)
            .filter(|place| place.is_none())
        else {
            return;
        };
        *place = Some(result);
        state.missing -= 1;
        if state.missing > 0 {
            return;
        }
        match state.then.take() {
            Some(Completion(then)) => {
                let results = state.take();
                drop(state);
                then(results);
            }
            None => {
                self.request.done.notify_all();
            }
        }
    }
}

impl Replicas {
    /// Runs block operations concurrently and waits for their results. This server must have a
    /// replica of every block. We pull each operation from the iterator just before starting it, so
    /// that its bytes are still in the CPU cache.
    pub(super) fn run(
        &self,
        ops: impl IntoIterator<Item = (u64, BlockOp), IntoIter: ExactSizeIterator>,
        timeout: Duration,
    ) -> Vec<BlockOpResult> {
        self.run_until(ops.into_iter(), Instant::now() + timeout, None)
    }

    /// Like [`Replicas::run`], for the request of a client, which can wait longer for a slow link.
    pub(super) fn run_for(
        &self,
        client: Option<WaitingClient<'_>>,
        ops: impl IntoIterator<Item = (u64, BlockOp), IntoIter: ExactSizeIterator>,
    ) -> Vec<BlockOpResult> {
        self.run_until(ops.into_iter(), Instant::now() + OP_TIMEOUT.get(), client)
    }

    fn run_until(
        &self,
        ops: impl ExactSizeIterator<Item = (u64, BlockOp)>,
        deadline: Instant,
        client: Option<WaitingClient<'_>>,
    ) -> Vec<BlockOpResult> {
        match self.enter(deadline) {
            Some(membership) => self.wait(self.start_ops(membership, ops, deadline), client),
            None => vec![BlockOpResult::NotApplied; ops.len()],
        }
    }

    /// Like [`Replicas::run`], but doesn't wait for the results. The thread that receives the last
    /// one calls `then`, which must not block. `ops` must not be empty.
    pub(super) fn run_then(
        &self,
        ops: Vec<(u64, BlockOp)>,
        timeout: Duration,
        then: impl FnOnce(Vec<BlockOpResult>) + Send + 'static,
    ) {
        let deadline = Instant::now() + timeout;
        match self.enter(deadline) {
            Some(membership) => {
                let request = PendingRequest::with_completion(deadline, ops.len(), then);
                self.begin_ops(&membership, ops.into_iter(), &request, |_, _| {});
            }
            None => then(vec![BlockOpResult::NotApplied; ops.len()]),
        }
    }

    /// Acquires the membership lock for starting operations, waiting while a snapshot has paused
    /// them. Returns `None` if they are still paused at the deadline.
    pub(super) fn enter(&self, deadline: Instant) -> Option<RwLockReadGuard<'_, Membership>> {
        let mut membership = self.membership.read();
        while membership.held.is_some() && Instant::now() < deadline {
            drop(membership);
            self.wait_for_resume(deadline);
            membership = self.membership.read();
        }
        membership.held.is_none().then_some(membership)
    }

    /// Like [`Replicas::run`], but ignores the pause during a snapshot. This is for the snapshot's
    /// own reads.
    pub(super) fn run_quiesced(
        &self,
        ops: Vec<(u64, BlockOp)>,
        timeout: Duration,
    ) -> Vec<BlockOpResult> {
        let deadline = Instant::now() + timeout;
        let started = self.start_ops(self.membership.read(), ops.into_iter(), deadline);
        self.wait(started, None)
    }

    /// Starts block operations. The caller must follow up with [`Replicas::wait`].
    pub(super) fn start_ops(
        &self,
        membership: RwLockReadGuard<'_, Membership>,
        ops: impl ExactSizeIterator<Item = (u64, BlockOp)>,
        deadline: Instant,
    ) -> StartedOps {
        let request = PendingRequest::new(ops.len());
        let mut started = Vec::with_capacity(ops.len());
        self.begin_ops(&membership, ops, &request, |block, id| {
            started.push((block, id))
        });
        StartedOps {
            request,
            ops: started,
            deadline,
        }
    }

    /// Waits for the operations to finish, cancels any that miss the deadline, and returns all
    /// results.
    pub(super) fn wait(
        &self,
        started: StartedOps,
        client: Option<WaitingClient<'_>>,
    ) -> Vec<BlockOpResult> {
        let StartedOps {
            request,
            ops,
            deadline,
        } = started;
        let mut wait = RequestWait::new(client, deadline);
        let mut unfinished = request.wait(wait.next_check());
        while let Some(&first) = unfinished.first()
            && wait.can_continue(self, ops[first].0)
        {
            let before = unfinished.len();
            unfinished = request.wait(wait.next_check());
            if unfinished.len() < before {
                wait.note_progress();
            }
        }
        for index in unfinished {
            let (block, id) = ops[index];
            let cancelled = self.shard(block).lock().cancel(id);
            // `None` means that the operation has finished in the meantime.
            if let Some((op, result)) = cancelled {
                tracing::debug!(block, ?result, "no majority replied in time");
                op.end(result);
            }
        }
        request.take()
    }

    /// Hands each operation to its block's coordinator, and calls `note` with the block and the
    /// operation's ID.
    fn begin_ops(
        &self,
        membership: &Membership,
        ops: impl ExactSizeIterator<Item = (u64, BlockOp)>,
        request: &Arc<PendingRequest>,
        mut note: impl FnMut(u64, u64),
    ) {
        let mut out = self.outgoing(membership);
        out.blocks = ops.len();
        for (index, (block, mut op)) in ops.enumerate() {
            let id = self.next_op.fetch_add(1, Ordering::Relaxed);
            let pending = PendingOp {
                block,
                request: Arc::clone(request),
                index,
            };
            note(block, id);
            if let BlockOp::Write(_, op) = &mut op {
                self.describe_target(block, op);
            }
            let mut shard = self.shard(block).lock();
            // `stop` sets its flag before it locks the shards to cancel operations. So either it
            // will find this operation, or we see the flag here.
            if membership.own.is_none() || self.is_stopping() {
                out.results.push((pending, BlockOpResult::NotApplied));
                continue;
            }
            if let BlockOp::Write(_, op) = &op
                && self
                    .replica_of(self.id, block)
                    .is_some_and(|me| !is_known(op.known, self.generation(me, block)))
            {
                out.results.push((pending, BlockOpResult::Behind));
                continue;
            }
            shard.ops.insert(id, pending);
            self.coordinate(
                membership,
                &mut shard,
                block,
                &mut out,
                |coordinator, replica| match op {
                    BlockOp::Read => coordinator.read(replica, id),
                    BlockOp::Write(op_id, op) => coordinator.write(replica, id, op_id, op),
                },
            );
            drop(shard);
            out.send_full_frames();
        }
    }

    /// Calls `step` on the block's coordinator, creating one if necessary, and then carries out the
    /// resulting actions. Does nothing unless this server has a replica of the block.
    pub(super) fn coordinate(
        &self,
        membership: &Membership,
        shard: &mut Shard,
        block: u64,
        out: &mut OutgoingBatch<'_>,
        step: impl FnOnce(&mut Coordinator<BlockContents>, &mut LocalReplica<'_>),
    ) {
        let Some(home) = self.home(block) else {
            return;
        };
        let Some(me) = self.replica_of(self.id, block) else {
            return;
        };
        let Shard {
            coordinators,
            idle,
            history,
            ops,
            resent,
            ..
        } = shard;
        let mut replica = self
            .local_replica(membership, me, block)
            .with_history(history, block);
        let coordinator = coordinators.entry(block).or_insert_with(|| {
            let incarnation = membership.own.unwrap_or(rebuild::NO_INCARNATION);
            let group = ReplicaGroup {
                me,
                replicas: self.replicas as u8,
                incarnation,
            };
            let attempt = self.next_attempt.fetch_add(1 << 32, Ordering::Relaxed);
            let mut coordinator = idle
                .pop()
                .unwrap_or_else(|| Box::new(Coordinator::new(group, attempt)));
            let leads = self.prepared.take(replica.block);
            coordinator.begin(group, attempt, leads);
            coordinator
        });
        let suspected = out.suspected(home, me);
        coordinator.suspect(suspected);
        let earlier_attempt = (!coordinator.is_idle()).then(|| coordinator.attempt());
        step(coordinator, &mut replica);
        for gap in &replica.gaps {
            self.request_shortcut(home, block, *gap, out);
        }
        for action in coordinator.take_actions() {
            match action {
                CoordinatorAction::Send { to, attempt, ask } => {
                    // These replicas form a majority together with us, so only their replies are
                    // urgent. The others can delay and batch theirs, which saves us thread wakeups.
                    let urgent = to.without(suspected).first(self.replicas / 2);
                    let contents = match &ask {
                        ReplicaRequest::Accept(_, register) => Some(&register.object().bytes),
                        _ => None,
                    };
                    with_request(&ask, |payload| {
                        for replica in to.iter() {
                            let payload = match payload {
                                ReplicaMessage::Accept(ballot, value) if !urgent.has(replica) => {
                                    ReplicaMessage::AcceptLazy(ballot, value)
                                }
                                ReplicaMessage::AcceptChange(ballot, change)
                                    if !urgent.has(replica) =>
                                {
                                    ReplicaMessage::AcceptChangeLazy(ballot, change)
                                }
                                payload => payload,
                            };
                            let message = BlockMessage {
                                block,
                                attempt,
                                payload,
                            };
                            out.push_with_contents(self.server(home, replica), &message, contents);
                        }
                    });
                }
                CoordinatorAction::Done(id, outcome) => {
                    if let OpOutcome::RetryExpired { clock, .. } = outcome {
                        // Advance our clock, so that the retry IDs that we generate from now on are
                        // new enough for this block.
                        self.clock.fetch_max(clock, Ordering::Relaxed);
                    }
                    if let Some(op) = ops.remove(&id) {
                        out.results.push((op, result_of(outcome)));
                    }
                }
                CoordinatorAction::BackOff => {
                    let range_us = if me == 0 {
                        HOME_BACK_OFF_US
                    } else {
                        BACK_OFF_US
                    };
                    let delay = Duration::from_micros(fastrand::u64(range_us));
                    self.timer
                        .set(Instant::now() + delay, block, WakeReason::BackOff);
                }
            }
        }
        if !coordinator.is_idle() {
            let attempt = coordinator.attempt();
            if earlier_attempt != Some(attempt) {
                let request = InFlight {
                    block,
                    attempt,
                    checks: 0,
                };
                self.schedule_resend(shard, request, out.began);
            }
        } else if let Some(coordinator) = coordinators.remove(&block) {
            resent.remove(&block);
            if coordinator.can_skip_prepare() {
                self.prepared.insert(replica.block);
            }
            if idle.len() < IDLE_COORDINATORS {
                idle.push(coordinator);
            }
        }
    }

    /// The timer thread's main loop.
    pub(super) fn run_timer(&self) {
        while let Some((block, reason)) = self.timer.next() {
            let membership = self.membership.read();
            let mut out = self.outgoing(&membership);
            let mut shard = self.shard(block).lock();
            match reason {
                WakeReason::BackOff if shard.coordinators.contains_key(&block) => {
                    self.coordinate(
                        &membership,
                        &mut shard,
                        block,
                        &mut out,
                        |coordinator, replica| {
                            coordinator.retry(replica);
                        },
                    );
                }
                WakeReason::BackOff => {}
                WakeReason::Resend => self.resend(&membership, &mut shard, &mut out),
            }
        }
    }
}

impl Shard {
    /// Cancels an operation and returns it with its outcome, or `None` if it has already finished.
    pub(super) fn cancel(&mut self, id: u64) -> Option<(PendingOp, BlockOpResult)> {
        let op = self.ops.remove(&id)?;
        let outcome = self
            .coordinators
            .get_mut(&op.block)
            .map(|coordinator| coordinator.cancel(id));
        let result = match outcome {
            Some(CancelOutcome::Unknown) => BlockOpResult::Unknown,
            _ => BlockOpResult::NotApplied,
        };
        Some((op, result))
    }
}

fn result_of(outcome: OpOutcome<BlockContents>) -> BlockOpResult {
    match outcome {
        OpOutcome::Wrote { reply, .. } => BlockOpResult::Written(reply),
        OpOutcome::Read(contents) => BlockOpResult::Read(contents),
        OpOutcome::NotApplied => BlockOpResult::NotApplied,
        OpOutcome::Rejected => BlockOpResult::Behind,
        OpOutcome::RetryExpired {
            was_tried: true, ..
        } => BlockOpResult::Unknown,
        OpOutcome::RetryExpired {
            was_tried: false,
            clock,
        } => BlockOpResult::RetryExpired(clock),
    }
}
