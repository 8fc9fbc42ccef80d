//! Commands and queries that wait for a reply.
//!
//! The reply to an allocation waits until the memory is ready, because the owner must not use it
//! before its servers have zeroed it. Otherwise each allocation would need one more request, AWAIT.
//! A server delays such a reply if it will learn that the memory is ready: always for its own
//! memory, and for all memory while it is the leader, because servers report to the leader. After
//! [`READY_TIMEOUT_MS`] the reply is sent anyway, and the client must send AWAIT.
//!
//! A command that ends an allocation waits in the same way, so that old handles fail as soon as it
//! has returned.

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::SyncSender;

use mcomp_meta::{CommandError, CommandKey};
use mcomp_wire::meta::{CommandReply, CommandRequest, CommandResult, Query, QueryResult};
use parking_lot::Mutex;

use crate::peers::backoff::interval_factor;
use crate::session::deferred_reply::{DeferredReply, TIMEOUT};

/// Time after which a command without a result is submitted again. In a large cluster, it doubles
/// with each repetition.
const RESEND_COMMAND_MS: u64 = 500;
/// The same for a query, which costs no entry in the log. A new leader drops queries that arrive
/// too early.
const RESEND_QUERY_MS: u64 = 100;
/// Time for which a command or query is kept after the last client has asked for it.
const KEEP_MS: u64 = 4000;
/// Time for which the reply to an allocation waits for the memory. Overdue replies are sent at the
/// next tick.
const READY_TIMEOUT_MS: u64 = 20;

/// Sender of the result to a waiting thread.
pub(super) type ResultSender<T> = SyncSender<Result<T, CommandError>>;

/// Receiver of a command's result.
#[derive(Debug)]
pub(crate) enum ReplyTarget {
    /// A thread of this server.
    Thread(ResultSender<CommandReply>),
    /// A client.
    Client(DeferredReply),
}

impl ReplyTarget {
    /// Sends the result. Has no effect if the receiver has stopped waiting.
    pub(super) fn reply(self, result: Result<CommandReply, CommandError>) {
        match self {
            ReplyTarget::Thread(sender) => drop(sender.try_send(result)),
            ReplyTarget::Client(reply) => reply.send_result(result),
        }
    }
}

/// Commands and queries without a result.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    /// Number of servers.
    servers: u32,
    commands: HashMap<CommandKey, PendingCommand>,
    /// Queries by the number of their Raft read.
    queries: HashMap<u64, PendingQueries>,
    last_read: u64,
}

#[derive(Debug)]
struct PendingCommand {
    request: CommandRequest,
    /// Receivers of the result, each with the time of its request.
    targets: Vec<(u64, ReplyTarget)>,
    submitted: Submitted,
    /// Time of the last request.
    requested_ms: u64,
}

/// Queries that share a Raft read.
#[derive(Debug)]
struct PendingQueries {
    queries: Vec<(Query, ResultSender<QueryResult>)>,
    submitted: Submitted,
    requested_ms: u64,
}

/// The last submission of a command or a Raft read.
#[derive(Clone, Copy, Debug)]
struct Submitted {
    at_ms: u64,
    /// Factor for the time until the next one.
    factor: u32,
}

impl Submitted {
    fn first(now_ms: u64) -> Submitted {
        Submitted {
            at_ms: now_ms,
            factor: 1,
        }
    }

    /// Returns whether the next submission is due, and records it.
    fn repeat(&mut self, now_ms: u64, delay_ms: u64, is_forced: bool, servers: u32) -> bool {
        let is_due = is_forced || now_ms >= self.at_ms + delay_ms * u64::from(self.factor);
        if is_due {
            let factor = if is_forced {
                1
            } else {
                interval_factor(servers).min(2 * self.factor)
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

    /// Adds a receiver for the result of a command. Returns whether the command must be submitted.
    pub(super) fn add_command(
        &mut self,
        request: &CommandRequest,
        target: ReplyTarget,
        now_ms: u64,
    ) -> bool {
        let submitted = Submitted::first(now_ms);
        let new = || PendingCommand {
            request: request.clone(),
            targets: Vec::new(),
            submitted,
            requested_ms: now_ms,
        };
        let command = self
            .commands
            .entry(CommandKey::of(request))
            .or_insert_with(new);
        command.targets.push((now_ms, target));
        command.requested_ms = now_ms;
        let is_first = command.targets.len() == 1 && command.submitted.factor == 1;
        command
            .submitted
            .repeat(now_ms, RESEND_COMMAND_MS, is_first, self.servers)
    }

    /// Removes a command that has a result, and returns the receivers.
    pub(super) fn take_command(
        &mut self,
        key: CommandKey,
    ) -> impl Iterator<Item = ReplyTarget> + use<> {
        let targets = self.commands.remove(&key).map(|command| command.targets);
        targets.into_iter().flatten().map(|(_, target)| target)
    }

    /// Adds queries and returns the number of their Raft read.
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

    /// Replies to the queries of a Raft read that is complete.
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

    /// Sends the timeout reply to all receivers, so that their clients ask another process.
    pub(super) fn time_out_all(&mut self) {
        *self = PendingRequests {
            last_read: self.last_read,
            ..PendingRequests::new(self.servers)
        };
    }

    /// Returns the commands and Raft reads that must be submitted again: all of them after a change
    /// of the leader, otherwise those that have waited too long.
    pub(super) fn due_for_resend(
        &mut self,
        now_ms: u64,
        has_new_leader: bool,
    ) -> (Vec<CommandRequest>, Vec<u64>) {
        self.commands
            .retain(|_, command| now_ms < command.requested_ms + KEEP_MS);
        self.queries
            .retain(|_, queries| now_ms < queries.requested_ms + KEEP_MS);
        let timeout_ms = TIMEOUT.as_millis() as u64;
        let mut commands = Vec::new();
        for command in self.commands.values_mut() {
            // A dropped target sends the timeout reply.
            command
                .targets
                .retain(|(since_ms, _)| now_ms < since_ms + timeout_ms);
            if command
                .submitted
                .repeat(now_ms, RESEND_COMMAND_MS, has_new_leader, self.servers)
            {
                commands.push(command.request.clone());
            }
        }
        let mut reads = Vec::new();
        for (read, queries) in &mut self.queries {
            if queries
                .submitted
                .repeat(now_ms, RESEND_QUERY_MS, has_new_leader, self.servers)
            {
                reads.push(*read);
            }
        }
        (commands, reads)
    }
}

/// Last entry that each server has applied to its memory, and the replies that wait for it.
#[derive(Debug, Default)]
pub(super) struct AppliedTracker {
    /// Taken last. Replies are sent without it.
    state: Mutex<AppliedState>,
}

#[derive(Debug, Default)]
struct AppliedState {
    /// Last applied entry by server, as far as this server knows.
    applied: BTreeMap<u32, u64>,
    waiting: Vec<WaitingReply>,
}

/// Servers that must apply the entry of a reply.
#[derive(Debug)]
pub(super) struct AwaitedServers {
    /// Those of the allocation in the reply.
    pub(super) memory: Option<Vec<u32>>,
    /// Those of the allocations that the command has ended.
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
    /// Sends `reply` as soon as all `servers` have applied its entry to their memory.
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

    /// Records that a server has applied the entry at `index`.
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

    /// Sends the replies whose allocation may have ended, without the claim that its memory is
    /// ready. A server that starts from a Raft snapshot does not zero such memory, and still
    /// reports the entry as applied.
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

    /// Sends the replies that have waited too long. They are unchanged, so the client sends AWAIT.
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

    /// Removes and returns the replies for which `is_over` holds.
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
    /// Sends the reply, and tells the client what it need not wait for.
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
    fn repetitions_slow_down_only_in_a_large_cluster() {
        let repetitions = |servers| {
            let mut submitted = Submitted::first(0);
            (0..8000)
                .filter(|now_ms| submitted.repeat(*now_ms, RESEND_COMMAND_MS, false, servers))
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
