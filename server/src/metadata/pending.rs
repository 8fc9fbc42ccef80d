//! Tracks the metadata commands and queries that are waiting for a reply.
//!
//! A new allocation must not be used until its servers have zeroed it. To save the client an extra
//! `AWAIT` request, we delay the reply until the memory is ready, provided that we will hear about
//! it. That is always the case for our own memory, and for all memory while we are the leader,
//! because the other servers report their progress to the leader. After [`READY_TIMEOUT_MS`] we
//! reply anyway, and the client has to send `AWAIT`.
//!
//! The reply to a command that frees an allocation is delayed in the same way, so that old handles
//! are already invalid when the call returns.

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::SyncSender;

use mcomp_meta::{CommandError, CommandKey};
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult, Query, QueryResult};
use mcomp_wire::timeouts::{LOG_TIMEOUT, Timeout};
use parking_lot::Mutex;

use super::log_control::MAX_PAUSE;
use crate::peers::backoff::interval_factor;
use crate::session::deferred_reply::DeferredReply;

/// We resubmit a command that has no result after this long. In large clusters, the delay doubles
/// with each attempt, up to a limit.
const RESEND_COMMAND_MS: u64 = 500;
/// We resubmit a query that has no result after this long. The delay is short because queries cost
/// no log entry, and a newly elected leader drops those that arrive too early.
const RESEND_QUERY_MS: u64 = 100;

/// That delay doubles up to this factor, even in a small cluster. Each resubmission makes the
/// leader exchange heartbeats with all voters, so a fixed rate can keep a slow leader overloaded.
const MAX_QUERY_FACTOR: u32 = 10;
/// How long we keep retrying a command or query after a client last asked for it.
const KEEP_TIME: Timeout = Timeout::from_secs(4);
/// How long the reply to an allocation waits for the memory to be zeroed. Overdue replies are sent
/// on the next Raft tick.
const READY_TIMEOUT_MS: u64 = 20;

/// The channel through which a waiting thread receives its result.
pub(super) type ResultSender<T> = SyncSender<Result<T, CommandError>>;

/// Where the result of a command should go.
#[derive(Debug)]
pub(crate) enum ReplyTarget {
    /// A thread in this server that is blocked on the result.
    Thread(ResultSender<CommandReply>),
    /// A client, to whose socket we write the reply directly.
    Client(DeferredReply),
}

impl ReplyTarget {
    /// Sends the result. Does nothing if the recipient has stopped waiting.
    pub(super) fn reply(self, result: Result<CommandReply, CommandError>) {
        match self {
            ReplyTarget::Thread(sender) => drop(sender.try_send(result)),
            ReplyTarget::Client(reply) => reply.send_result(result),
        }
    }
}

/// Commands and queries that have no result yet.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    /// The cluster's size, which limits the retry backoff.
    servers: u32,
    commands: HashMap<CommandKey, PendingCommand>,
    /// Queries by the ID of the linearizable Raft read that they wait for.
    queries: HashMap<u64, PendingQueries>,
    last_read: u64,
    /// Until this time, a snapshot cut defers new allocations (see `log_control`).
    paused_until_ms: u64,
    /// The snapshot cut that waits for the allocations which we submitted before its pause.
    pause_waiter: Option<SyncSender<()>>,
    /// The requests for a final pause that wait for the earlier changes of the allocations.
    change_waiters: Vec<SyncSender<()>>,
}

#[derive(Debug)]
struct PendingCommand {
    request: CommandRequest,
    /// Everyone who is waiting for the result, each with the time at which they asked.
    targets: Vec<(u64, ReplyTarget)>,
    submitted: Submitted,
    /// Whether this is an allocation that arrived during a pause, and has not been submitted yet.
    is_deferred: bool,
    /// When a client last asked for this command.
    requested_ms: u64,
}

/// Queries that are answered together by one linearizable Raft read.
#[derive(Debug)]
struct PendingQueries {
    queries: Vec<(Query, ResultSender<QueryResult>)>,
    submitted: Submitted,
    requested_ms: u64,
}

/// Retry state of a command or Raft read: when we last submitted it, and the current backoff.
#[derive(Clone, Copy, Debug)]
struct Submitted {
    at_ms: u64,
    /// Multiplier for the delay before the next submission.
    factor: u32,
}

impl Submitted {
    fn first(now_ms: u64) -> Submitted {
        Submitted {
            at_ms: now_ms,
            factor: 1,
        }
    }

    /// Returns whether it is time to submit again, and if so, records the submission and doubles
    /// the backoff. `is_forced` submits immediately and resets the backoff.
    fn repeat(&mut self, now_ms: u64, delay_ms: u64, is_forced: bool, max_factor: u32) -> bool {
        let is_due = is_forced || now_ms >= self.at_ms + delay_ms * u64::from(self.factor);
        if is_due {
            let factor = if is_forced {
                1
            } else {
                max_factor.min(2 * self.factor)
            };
            *self = Submitted {
                at_ms: now_ms,
                factor,
            };
        }
        is_due
    }
}

impl PendingRequests {
    pub(super) fn new(servers: u32) -> PendingRequests {
        PendingRequests {
            servers,
            ..PendingRequests::default()
        }
    }

    /// Registers `target` to receive the result of a command. Returns whether the caller should
    /// submit the command now, which is unnecessary if the same command was submitted recently.
    /// A deferred allocation is returned by [`Self::due_for_resend`] when the pause ends.
    pub(super) fn add_command(
        &mut self,
        request: &CommandRequest,
        target: ReplyTarget,
        now_ms: u64,
    ) -> bool {
        let submitted = Submitted::first(now_ms);
        let is_deferred = now_ms < self.paused_until_ms && zeroes_memory(request);
        let new = || PendingCommand {
            request: request.clone(),
            targets: Vec::new(),
            submitted,
            is_deferred,
            requested_ms: now_ms,
        };
        let command = self
            .commands
            .entry(CommandKey::of(request))
            .or_insert_with(new);
        command.targets.push((now_ms, target));
        command.requested_ms = now_ms;
        if command.is_deferred {
            return false;
        }
        let is_first = command.targets.len() == 1 && command.submitted.factor == 1;
        command.submitted.repeat(
            now_ms,
            RESEND_COMMAND_MS,
            is_first,
            interval_factor(self.servers),
        )
    }

    /// Defers new allocations for at most [`MAX_PAUSE`]. `waiter` is notified when the earlier ones
    /// have been applied.
    pub(super) fn pause_allocations(&mut self, waiter: SyncSender<()>, now_ms: u64) {
        self.paused_until_ms = now_ms + MAX_PAUSE.as_millis() as u64;
        self.pause_waiter = Some(waiter);
    }

    pub(super) fn resume_allocations(&mut self) {
        self.paused_until_ms = 0;
        self.pause_waiter = None;
    }

    /// Notifies the snapshot cut that has paused allocations, once no submitted one is left.
    pub(super) fn notify_if_allocations_applied(&mut self) {
        let is_submitted_allocation =
            |command: &PendingCommand| !command.is_deferred && zeroes_memory(&command.request);
        if let Some(waiter) = &self.pause_waiter
            && !self.commands.values().any(is_submitted_allocation)
        {
            // This fails only if the cut has stopped waiting.
            let _ = waiter.try_send(());
            self.pause_waiter = None;
        }
    }

    pub(super) fn await_allocation_changes(&mut self, waiter: SyncSender<()>) {
        self.change_waiters.push(waiter);
    }

    /// Notifies those who wait for the changes of the allocations, once none is left.
    pub(super) fn notify_if_changes_finished(&mut self) {
        let is_change = |command: &PendingCommand| command.request.command.changes_allocations();
        if !self.change_waiters.is_empty() && !self.commands.values().any(is_change) {
            for waiter in self.change_waiters.drain(..) {
                // This fails only if it has stopped waiting.
                let _ = waiter.try_send(());
            }
        }
    }

    /// Removes a completed command, and returns everyone who is waiting for its result.
    pub(super) fn take_command(
        &mut self,
        key: CommandKey,
    ) -> impl Iterator<Item = ReplyTarget> + use<> {
        let targets = self.commands.remove(&key).map(|command| command.targets);
        targets.into_iter().flatten().map(|(_, target)| target)
    }

    /// Registers a group of queries, and returns the ID for the Raft read that will answer them.
    pub(super) fn add_queries(
        &mut self,
        queries: Vec<(Query, ResultSender<QueryResult>)>,
        now_ms: u64,
    ) -> u64 {
        self.last_read += 1;
        let submitted = Submitted::first(now_ms);
        self.queries.insert(
            self.last_read,
            PendingQueries {
                queries,
                submitted,
                requested_ms: now_ms,
            },
        );
        self.last_read
    }

    /// Answers the queries that were waiting for the Raft read `read`, which has completed.
    pub(super) fn reply_to_queries(
        &mut self,
        read: u64,
        result_of: impl Fn(&Query) -> QueryResult,
    ) {
        let Some(pending) = self.queries.remove(&read) else {
            return;
        };
        for (query, sender) in pending.queries {
            let _ = sender.try_send(Ok(result_of(&query)));
        }
    }

    /// Drops all pending requests. Their clients get a timeout or "unavailable" reply, and retry at
    /// another process.
    pub(super) fn time_out_all(&mut self) {
        *self = PendingRequests {
            last_read: self.last_read,
            ..PendingRequests::new(self.servers)
        };
    }

    /// Returns the commands and Raft reads to resubmit: all of them if the leader has changed,
    /// otherwise just the overdue ones, and the deferred allocations if their pause has ended. Also
    /// forgets requests that no client has asked for recently.
    pub(super) fn due_for_resend(
        &mut self,
        now_ms: u64,
        has_new_leader: bool,
    ) -> (Vec<CommandRequest>, Vec<u64>) {
        let keep_ms = KEEP_TIME.get().as_millis() as u64;
        self.commands
            .retain(|_, command| now_ms < command.requested_ms + keep_ms);
        self.queries
            .retain(|_, queries| now_ms < queries.requested_ms + keep_ms);
        let timeout_ms = LOG_TIMEOUT.get().as_millis() as u64;
        let mut commands = Vec::new();
        for command in self.commands.values_mut() {
            // Dropping a target sends the timeout reply to its client.
            command
                .targets
                .retain(|(since_ms, _)| now_ms < since_ms + timeout_ms);
            if command.is_deferred && now_ms < self.paused_until_ms {
                continue;
            }
            let is_forced = has_new_leader || command.is_deferred;
            command.is_deferred = false;
            if command.submitted.repeat(
                now_ms,
                RESEND_COMMAND_MS,
                is_forced,
                interval_factor(self.servers),
            ) {
                commands.push(command.request.clone());
            }
        }
        let mut reads = Vec::new();
        for (read, queries) in &mut self.queries {
            if queries
                .submitted
                .repeat(now_ms, RESEND_QUERY_MS, has_new_leader, MAX_QUERY_FACTOR)
            {
                reads.push(*read);
            }
        }
        (commands, reads)
    }
}

/// Whether a command can give an allocation memory that has yet to be zeroed.
fn zeroes_memory(request: &CommandRequest) -> bool {
    matches!(
        request.command,
        Command::Allocate(_) | Command::AddChild { .. } | Command::Resize { .. }
    )
}

/// Tracks how far each server has applied the log to its memory, and holds back replies until the
/// relevant servers have caught up.
#[derive(Debug, Default)]
pub(super) struct AppliedTracker {
    /// Leaf lock. We release it before sending replies.
    state: Mutex<AppliedState>,
}

#[derive(Debug, Default)]
struct AppliedState {
    /// The last applied log index that we know of, by server ID.
    applied: BTreeMap<u32, u64>,
    waiting: Vec<WaitingReply>,
}

/// The servers that must apply a command's log entry before we send the reply.
#[derive(Debug)]
pub(super) struct AwaitedServers {
    /// The servers that store the allocation which the reply returns.
    pub(super) memory: Option<Vec<u32>>,
    /// The servers that stored the allocations which the command has freed.
    pub(super) end: Vec<u32>,
}

#[derive(Debug)]
struct WaitingReply {
    servers: AwaitedServers,
    reply: CommandReply,
    target: ReplyTarget,
    since_ms: u64,
}

impl AppliedTracker {
    /// Sends `reply` as soon as all `servers` have applied its log entry to their memory.
    pub(super) fn reply_when_applied(
        &self,
        servers: AwaitedServers,
        reply: CommandReply,
        target: ReplyTarget,
        now_ms: u64,
    ) {
        let waiting = WaitingReply {
            servers,
            reply,
            target,
            since_ms: now_ms,
        };
        let mut state = self.state.lock();
        if !state.is_ready(&waiting) {
            state.waiting.push(waiting);
            return;
        }
        drop(state);
        waiting.send_ready();
    }

    /// Records that `server` has applied the log up to `index`, and sends the replies that were
    /// waiting for this.
    pub(super) fn set_applied(&self, server: u32, index: u64) {
        let ready = {
            let mut state = self.state.lock();
            let last = state.applied.entry(server).or_default();
            *last = index.max(*last);
            state.take(|state, waiting| state.is_ready(waiting))
        };
        for waiting in ready {
            waiting.send_ready();
        }
    }

    /// Immediately sends the waiting replies whose allocation might have been freed again, without
    /// claiming that the memory is ready. We can't trust progress reports for those: a server that
    /// catches up from a Raft snapshot never zeroes such an allocation, but still reports its entry
    /// as applied.
    pub(super) fn stop_waiting_for(&self, has_ended: impl Fn(u64) -> bool) {
        let ended = self
            .state
            .lock()
            .take(|_, waiting| match &waiting.reply.result {
                CommandResult::Allocation(allocation) => has_ended(allocation.generation),
                _ => false,
            });
        for WaitingReply { reply, target, .. } in ended {
            target.reply(Ok(reply));
        }
    }

    /// Sends the replies that have waited too long. They still say that the memory isn't ready, so
    /// the client follows up with `AWAIT`.
    pub(super) fn send_late_replies(&self, now_ms: u64) {
        let late = self
            .state
            .lock()
            .take(|_, waiting| now_ms >= waiting.since_ms + READY_TIMEOUT_MS);
        for WaitingReply { reply, target, .. } in late {
            target.reply(Ok(reply));
        }
    }
}

impl AppliedState {
    fn is_ready(&self, waiting: &WaitingReply) -> bool {
        let has_applied = |server| {
            self.applied
                .get(&server)
                .is_some_and(|index| *index >= waiting.reply.index)
        };
        let AwaitedServers { memory, end } = &waiting.servers;
        memory.iter().flatten().chain(end).copied().all(has_applied)
    }

    /// Removes and returns the waiting replies for which `is_over` returns true.
    fn take(
        &mut self,
        is_over: impl Fn(&AppliedState, &WaitingReply) -> bool,
    ) -> Vec<WaitingReply> {
        let (over, waiting) = std::mem::take(&mut self.waiting)
            .into_iter()
            .partition(|waiting| is_over(self, waiting));
        self.waiting = waiting;
        over
    }
}

impl WaitingReply {
    /// Sends the reply, amended so that the client doesn't wait again for the servers that we have
    /// already waited for.
    fn send_ready(self) {
        let WaitingReply {
            servers,
            mut reply,
            target,
            ..
        } = self;
        if servers.memory.is_some()
            && let CommandResult::Allocation(allocation) = &mut reply.result
        {
            allocation.ready_at = 0;
        }
        reply
            .ended_on
            .retain(|server| !servers.end.contains(server));
        target.reply(Ok(reply));
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::sync::mpsc::{Receiver, sync_channel};

    use super::*;

    fn wait(
        tracker: &AppliedTracker,
        servers: RangeInclusive<u32>,
        index: u64,
    ) -> Receiver<Result<CommandReply, CommandError>> {
        let (sender, result) = sync_channel(1);
        let reply = CommandReply {
            index,
            result: CommandResult::Done,
            ended_on: servers.clone().collect(),
        };
        let servers = AwaitedServers {
            memory: None,
            end: servers.collect(),
        };
        tracker.reply_when_applied(servers, reply, ReplyTarget::Thread(sender), 1000);
        result
    }

    #[test]
    fn an_unanswered_query_backs_off() {
        let mut pending = PendingRequests::new(3);
        pending.add_queries(Vec::new(), 0);
        let resent = Vec::from_iter(
            (0..KEEP_TIME.get().as_millis() as u64)
                .filter(|now_ms| !pending.due_for_resend(*now_ms, false).1.is_empty()),
        );
        assert_eq!(resent, [100, 300, 700, 1500, 2500, 3500]);
    }

    #[test]
    fn commands_slow_down_only_in_a_large_cluster() {
        let repetitions = |servers| {
            let mut submitted = Submitted::first(0);
            (0..8000)
                .filter(|now_ms| {
                    submitted.repeat(*now_ms, RESEND_COMMAND_MS, false, interval_factor(servers))
                })
                .count()
        };
        assert_eq!([3, 100].map(repetitions), [15, 4]);
    }

    #[test]
    fn a_reply_waits_until_all_its_servers_have_applied_it() {
        let tracker = AppliedTracker::default();
        tracker.set_applied(1, 7);
        // The entry that the client must await, if there is a reply.
        let index = |result: &Receiver<Result<CommandReply, CommandError>>| {
            result
                .try_recv()
                .ok()
                .map(Result::unwrap)
                .map(|reply| reply.ended_on.first().map_or(0, |_| reply.index))
        };
        assert_eq!(index(&wait(&tracker, 1..=1, 7)), Some(0));
        let later = wait(&tracker, 1..=1, 9);
        let both = wait(&tracker, 1..=2, 7);
        tracker.set_applied(1, 8);
        assert_eq!((index(&later), index(&both)), (None, None));
        tracker.set_applied(2, 8);
        assert_eq!((index(&later), index(&both)), (None, Some(0)));
        // An earlier message arrives late.
        tracker.set_applied(1, 5);
        assert_eq!(index(&wait(&tracker, 1..=1, 8)), Some(0));
        tracker.send_late_replies(1000 + READY_TIMEOUT_MS - 1);
        assert_eq!(index(&later), None);
        tracker.send_late_replies(1000 + READY_TIMEOUT_MS);
        assert_eq!(index(&later), Some(9), "the client must send AWAIT");
    }
}
