//! The thread that owns the Raft node. Its input is messages, commands and time, its output goes to
//! the disk, to other servers, to clients and to the applier.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use mcomp_consensus::{CommittedBatch, LogState, Node, PersistBatch, TICK_MS};
use mcomp_meta::{CommandError, CommandKey, CorruptState, MemoryEffect, MetadataCounts};
use mcomp_moves::Stage;
use mcomp_shm::{ReplicaState, Segment};
use mcomp_wire::members::MemberState;
use mcomp_wire::meta::{
    Allocation, Command, CommandReply, CommandRequest, CommandResult, ConsensusReport,
    MembersReport, Query, QueryResult,
};
use mcomp_wire::recover::{Contents, LogReport, MemoryReport, RecoverStep};
use mcomp_wire::{ClusterSize, Remedy, Status};
use parking_lot::{Condvar, Mutex};
use uuid::Uuid;

use super::apply::ApplyBatch;
use super::pending::{AppliedTracker, AwaitedServers, PendingRequests, ReplyTarget, ResultSender};
use super::raft_transport::RaftTransport;
use super::store::LogStore;
use super::version::VersionWatch;
use super::{DriverEvent, LogStatus, MetadataContext, unix_ms};
use crate::error::MetadataError;
use crate::move_state::{MoveState, MoveView};
use crate::options::{OnGrown, OnMoved, OnRemoved};
use crate::peers::backoff::interval_factor;
use crate::replica::{NewOwner, Replicas};

/// Delay between attempts to write to a disk that reports errors.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of events that share one write to the disk.
const MAX_EVENTS: usize = 512;

/// Delay before a server describes itself again, if its record still differs.
const DESCRIBE_DELAY_MS: u64 = 300;

/// Longest time after the start for which clients wait for the replies of the seeds.
const SEEDS_TIMEOUT: Duration = Duration::from_millis(300);

/// State of the thread.
pub(super) struct Driver {
    node: Node,
    /// `None` after a failed write. The next write opens the store again.
    store: Option<LogStore>,
    path: PathBuf,
    /// State that must be durable before the node continues.
    unsaved: Option<PersistBatch>,
    pending: PendingRequests,
    batches: SyncSender<ApplyBatch>,
    transport: RaftTransport,
    applied: Arc<AppliedTracker>,
    replicas: Option<Arc<Replicas>>,
    on_grown: Option<OnGrown>,
    on_moved: Option<OnMoved>,
    on_removed: Option<OnRemoved>,
    moves: Arc<MoveState>,
    segment: Arc<Segment>,
    version: VersionWatch,
    /// Size of the cluster at the start of this server, the number of servers with which it began,
    /// and that of its removals.
    size: SizeHistory,
    /// Servers to which an attempt to connect has failed.
    refused: HashSet<u32>,
    next_tick_ms: u64,
    next_describe_ms: u64,
    /// Whether a Raft snapshot has arrived, or a connection to the leader has begun, since the last
    /// look at the waiting requests.
    must_resend: bool,
    /// Last known leader and its term.
    leader: (Option<u32>, u64),
    /// Last entry that was passed to the applier.
    batched_index: u64,
    status: Arc<DriverStatus>,
}

/// State of the thread for health checks, and whether it must end. Relaxed, except for `index`: it
/// guards nothing.
#[derive(Debug)]
pub(crate) struct DriverStatus {
    /// A [`LogStatus`].
    log: AtomicU8,
    /// Taken alone, for a copy.
    summary: Mutex<MetadataSummary>,
    /// Taken alone, for a copy or a comparison.
    roster: Mutex<Arc<Roster>>,
    /// Time until which clients wait for the seeds, unless those have been asked. Taken alone.
    seeds_awaited: Mutex<Option<Instant>>,
    seeds_asked: Condvar,
    /// See [`DriverStatus::stop`].
    is_stopping: AtomicBool,
    /// The last applied entry, which a cut notes. SeqCst: it is stored before the entry has a reply
    /// or an effect.
    pub(crate) index: Arc<AtomicU64>,
}

/// The metadata as of the last tick, for readers that must not wait for the thread.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MetadataSummary {
    pub(crate) leader: Option<u32>,
    pub(crate) term: u64,
    pub(crate) applied: u64,
    pub(crate) counts: MetadataCounts,
    /// Whether this process is the leader. Another one may have the same server id.
    pub(crate) leads: bool,
    /// Whether [`Node::is_ready`], and the record of this process is up to date.
    pub(crate) is_ready: bool,
    pub(crate) has_log: bool,
    /// See [`Node::member_state`].
    pub(crate) member_state: Option<MemberState>,
}

/// The servers and their roles as of the last tick, for the metrics.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    pub(crate) list: MembersReport,
    pub(crate) voters: Vec<u32>,
    pub(crate) learners: Vec<u32>,
    /// Whether this process votes. Another one may have the same server id.
    pub(crate) votes: bool,
}

impl DriverStatus {
    pub(crate) fn roster(&self) -> Arc<Roster> {
        Arc::clone(&self.roster.lock())
    }

    pub(crate) fn summary(&self) -> MetadataSummary {
        *self.summary.lock()
    }

    /// Whether this server, which is `id`, is the leader. One whose log is stuck does not learn of
    /// its successor.
    pub(crate) fn is_leader(&self, id: u32) -> bool {
        let summary = self.summary();
        summary.leads && summary.leader == Some(id) && self.log() != LogStatus::Stuck
    }

    /// Whether this server has the log of the metadata.
    pub(crate) fn log(&self) -> LogStatus {
        let log = self.log.load(Ordering::Relaxed);
        let all = [
            LogStatus::Joined,
            LogStatus::New,
            LogStatus::Waiting,
            LogStatus::Lost,
        ];
        all.into_iter()
            .find(|one| *one as u8 == log)
            .unwrap_or(LogStatus::Stuck)
    }

    /// Ends the thread after the present write to the disk. What is not written then is lost, as in
    /// a crash.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Waits until a server that has just started has asked the seeds. It may have been removed or
    /// replaced while it was down.
    pub(crate) fn await_seeds(&self) {
        let mut awaited = self.seeds_awaited.lock();
        if let Some(deadline) = *awaited {
            self.seeds_asked
                .wait_while_until(&mut awaited, |awaited| awaited.is_some(), deadline);
        }
    }

    /// Whether this server knows the Raft leader.
    pub(crate) fn has_leader(&self) -> bool {
        self.summary().leader.is_some()
    }
}

impl Driver {
    pub(super) fn new(
        node: Node,
        store: LogStore,
        batches: SyncSender<ApplyBatch>,
        transport: RaftTransport,
        applied: Arc<AppliedTracker>,
        context: MetadataContext,
    ) -> Driver {
        let MetadataContext {
            replicas,
            on_grown,
            on_moved,
            on_removed,
            moves,
            segment,
            versions,
            ..
        } = context;
        transport.connector().set_disk(node.peer().disk);
        Driver {
            path: store.path().to_owned(),
            store: Some(store),
            unsaved: None,
            pending: PendingRequests::new(node.state().members().shape.servers()),
            batches,
            transport,
            applied,
            replicas,
            on_grown,
            on_moved,
            on_removed,
            moves,
            segment,
            version: VersionWatch::new(versions),
            refused: HashSet::new(),
            next_describe_ms: 0,
            must_resend: false,
            size: cluster_size(node.state().members()),
            next_tick_ms: boot_time_ms() + TICK_MS,
            leader: (None, 0),
            batched_index: 0,
            status: Arc::new(DriverStatus {
                log: AtomicU8::new(LogStatus::Waiting as u8),
                summary: Mutex::default(),
                roster: Mutex::default(),
                seeds_awaited: Mutex::new(node.has_log().then(|| Instant::now() + SEEDS_TIMEOUT)),
                seeds_asked: Condvar::new(),
                is_stopping: AtomicBool::new(false),
                index: Arc::new(AtomicU64::new(node.state().index())),
            }),
            node,
        }
    }

    pub(super) fn status(&self) -> Arc<DriverStatus> {
        Arc::clone(&self.status)
    }

    fn update_log_status(&self, is_stuck: bool) {
        let status = if is_stuck {
            LogStatus::Stuck
        } else if self.node.needs_recovery() {
            LogStatus::Lost
        } else if self.node.has_log() {
            LogStatus::Joined
        } else if self.seems_new() {
            LogStatus::New
        } else {
            LogStatus::Waiting
        };
        if self.status.log.swap(status as u8, Ordering::Relaxed) != status as u8 {
            self.transport.states().wake();
        }
    }

    /// Whether the cluster seems to be new: neither this server nor one that it asks and can reach
    /// has had a log.
    fn seems_new(&self) -> bool {
        let asked = self.node.asked_for_logs();
        let is_asked = |server: &u32| asked.contains(server) || *server == self.node.peer().server;
        let mut logs = (0..)
            .zip(self.node.listed_logs())
            .filter(|(server, _)| is_asked(server));
        logs.all(|(server, log)| {
            log.map_or(self.refused.contains(&server), |log| log == LogState::New)
        })
    }

    /// Applies the committed entries of the log on disk. This happens before the server serves
    /// clients, so that it rejects all fencing tokens that it had rejected before its restart.
    pub(super) fn begin(&mut self) -> Result<(), MetadataError> {
        self.node.set_time(boot_time_ms());
        self.version
            .follow(&self.path, self.node.state().members().version)?;
        self.apply(ApplyBatch::whole(self.node.state()));
        self.process_ready()?;
        self.update_log_status(false);
        Ok(())
    }

    /// Runs until it gets a stop event, or an error that a retry cannot fix.
    pub(super) fn run(mut self, events: &Receiver<DriverEvent>) {
        while let Some(mut result) = self.step(events) {
            self.update_log_status(result.is_err());
            if let Err(error @ (MetadataError::Store { .. } | MetadataError::Folder { .. })) =
                &result
            {
                tracing::error!(
                    %error,
                    "this server takes no part in the metadata until its log can be written"
                );
                let Some(written) = self.retry_write(events) else {
                    return;
                };
                result = written;
            }
            if let Err(error) = result {
                tracing::error!(%error, "this server takes no part in the metadata any more");
                if matches!(error, MetadataError::Version { .. })
                    && let Some(on_grown) = &self.on_grown
                {
                    on_grown.call();
                }
                return;
            }
        }
    }

    /// Repeats a failed write, because the disk may be full for a while. The server has promised
    /// nothing that is not on disk. Returns `None` after a stop event.
    fn retry_write(&mut self, events: &Receiver<DriverEvent>) -> Option<Result<(), MetadataError>> {
        loop {
            let retry_at = Instant::now() + DISK_RETRY_DELAY;
            loop {
                let unavailable = || CommandError {
                    status: Status::Unavailable,
                    message: "its log cannot be written".to_owned(),
                };
                match events.recv_timeout(retry_at.saturating_duration_since(Instant::now())) {
                    Ok(DriverEvent::Stop) | Err(RecvTimeoutError::Disconnected) => return None,
                    Ok(DriverEvent::Command(_, target)) => target.reply(Err(unavailable())),
                    Ok(DriverEvent::Query(_, sender)) => drop(sender.try_send(Err(unavailable()))),
                    Ok(DriverEvent::NewOwners(_, sender)) => {
                        drop(sender.try_send(Err(unavailable())))
                    }
                    Ok(DriverEvent::Recover(_, sender)) => {
                        drop(sender.try_send(Err(unavailable())))
                    }
                    Ok(DriverEvent::Connected(address, peer)) => {
                        self.node.connected(&address, peer)
                    }
                    Ok(DriverEvent::Disconnected(address, peer)) => {
                        self.node.disconnected(&address, peer)
                    }
                    // Other servers send their messages again, as to a server that is down.
                    Ok(_) => {}
                    Err(RecvTimeoutError::Timeout) => break,
                }
            }
            match self.save().and_then(|()| self.process_ready()) {
                Err(MetadataError::Store { .. } | MetadataError::Folder { .. }) => {}
                Err(error) => return Some(Err(error)),
                Ok(()) => {
                    tracing::info!("the metadata log can be written again");
                    return Some(Ok(()));
                }
            }
        }
    }

    /// Handles the next events together. Returns `None` after a stop event.
    fn step(&mut self, events: &Receiver<DriverEvent>) -> Option<Result<(), MetadataError>> {
        if self.status.is_stopping.load(Ordering::Relaxed) {
            return None;
        }
        let mut queries = Vec::new();
        self.node.set_time(boot_time_ms());
        let first = match events.recv_timeout(self.idle_time()) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return None,
        };
        self.node.set_time(boot_time_ms());
        for event in first.into_iter().chain(events.try_iter()).take(MAX_EVENTS) {
            match event {
                DriverEvent::Stop => return None,
                DriverEvent::Query(query, sender) => queries.push((query, sender)),
                event => {
                    if let Err(error) = self.handle(event) {
                        return Some(Err(error));
                    }
                }
            }
        }
        self.submit_queries(queries);
        self.tick();
        Some(self.process_ready())
    }

    /// Time until the node has to act by itself.
    fn idle_time(&self) -> Duration {
        let now_ms = boot_time_ms();
        let wake_ms = self
            .node
            .next_expiry_local_ms()
            .unwrap_or(u64::MAX)
            .min(self.next_tick_ms);
        Duration::from_millis(wake_ms.saturating_sub(now_ms))
    }

    fn handle(&mut self, event: DriverEvent) -> Result<(), MetadataError> {
        match event {
            DriverEvent::Command(_, target) if self.node.is_log_lost_everywhere() => {
                target.reply(Err(log_is_lost()))
            }
            DriverEvent::Command(request, target) => {
                if self.pending.add_command(&request, target, boot_time_ms()) {
                    self.submit(request);
                }
            }
            DriverEvent::Peer(from, message) => {
                if let Err(error) = self.node.receive(from, message) {
                    tracing::warn!(peer = ?from, %error, "message ignored");
                }
            }
            DriverEvent::NewOwners(server, sender) => {
                let k = self.node.state().space().k();
                let part = u64::from(server) * k..(u64::from(server) + 1) * k;
                let effects = self.node.state().new_owners_since(0).into_iter();
                let ranges = effects.filter_map(|effect| NewOwner::of(effect, &part));
                // This fails if the receiver has stopped waiting.
                let _ = sender.try_send(Ok(ranges.collect()));
            }
            DriverEvent::WholeState => self.apply(ApplyBatch::whole(self.node.state())),
            DriverEvent::Recover(step, sender) => {
                let report = self.recover(step)?;
                let _ = sender.try_send(report);
            }
            DriverEvent::Heard { list, is_ready } => {
                // The leader's messages may be unreadable for this server.
                if list.version > self.version.versions.max {
                    self.version.follow(&self.path, list.version)?;
                }
                self.hear(&list, is_ready);
            }
            DriverEvent::Connected(address, peer) => {
                self.node.connected(&address, peer);
                if self.node.leader() == Some(peer) {
                    // A learner hears a new leader before it has the connection for its requests.
                    self.must_resend = true;
                    self.next_describe_ms = 0;
                }
            }
            DriverEvent::Disconnected(address, peer) => self.node.disconnected(&address, peer),
            DriverEvent::SeedsAsked => {
                *self.status.seeds_awaited.lock() = None;
                self.status.seeds_asked.notify_all();
            }
            DriverEvent::Hurry => self.node.hurry(),
            DriverEvent::Unreachable(peer) => self.node.unreachable(peer),
            DriverEvent::Refused(server) => {
                self.refused.insert(server);
            }
            DriverEvent::Query(..) | DriverEvent::Stop => unreachable!("`step` handles these"),
        }
        Ok(())
    }

    /// Executes a step of a recovery, and returns its reply when the step is on disk.
    fn recover(
        &mut self,
        step: RecoverStep,
    ) -> Result<Result<LogReport, CommandError>, MetadataError> {
        let memory = self.memory_report();
        let end = self.node.log_report(memory).end;
        let result = match step {
            RecoverStep::Look => Ok(()),
            RecoverStep::Leave {
                log_number,
                is_empty,
            } if log_number <= end.log_number || (is_empty && end.index > 0) => {
                Err(format!("this server has log {} by now", end.log_number))
            }
            RecoverStep::Leave { log_number, .. } => {
                tracing::warn!(
                    log_number,
                    "an operator recovers the metadata: this server leaves its log"
                );
                self.node.leave_log(log_number);
                Ok(())
            }
            RecoverStep::Follow { server, address } => {
                let connector = self.transport.connector();
                connector
                    .keep_seeds(std::iter::once((server, address)).chain(connector.book.kept()));
                Ok(())
            }
            RecoverStep::Found(reports) => self
                .node
                .recover(unix_ms(), &reports)
                .map_err(|error| error.to_string()),
        };
        self.process_ready()?;
        let rejected = |message| CommandError {
            status: Status::Invalid,
            message,
        };
        let report = LogReport {
            versions: Some(self.version.versions),
            ..self.node.log_report(memory)
        };
        Ok(result.map(|()| report).map_err(rejected))
    }

    fn memory_report(&self) -> MemoryReport {
        let segment = &self.segment;
        let gate = self.segment.move_gate();
        let contents = match gate.stage {
            Stage::Open if self.has_memory() => Contents::Open(gate.attempt),
            Stage::Closed => Contents::Closed(gate.attempt),
            Stage::Complete => Contents::Copy(gate.attempt),
            Stage::Gone => Contents::Gone(gate.attempt),
            Stage::Open | Stage::Empty | Stage::Incoming => Contents::Empty,
        };
        let layout = match &self.replicas {
            Some(replicas) if self.has_memory() => segment.arrangement(replicas.count()),
            _ => None,
        };
        let (n, step) = layout.map_or((segment.servers(), 0), |layout| (layout.n, layout.step));
        MemoryReport {
            id: Uuid::from_bytes(segment.segment_id()),
            log_id: segment.log_id(),
            size: ClusterSize { n, step },
            removals: layout.map(|layout| layout.removals),
            contents,
            applied: segment.applied_index(segment.log_id()),
            restore_epoch: segment.restore_epoch(),
            membership_epoch: segment.replica_epoch(),
        }
    }

    /// Whether the cluster has ever accepted this segment.
    fn has_memory(&self) -> bool {
        self.segment.life() != ReplicaState::Unknown
    }

    /// Takes the list of another server. It may have new addresses, belong to a later log, or lack
    /// this process.
    fn hear(&mut self, list: &MembersReport, is_ready: bool) {
        self.transport.follow(list);
        if self.is_removed_in(list) || self.is_id_removed_in(list) {
            return self.leave_removed(list, is_ready);
        }
        if !self.node.may_end(list, is_ready) {
            return self.node.hear_of_log(list.position.log_number);
        }
        let own = self.node.peer().server;
        match list.address(own) {
            // The source of a move still has stored replies.
            Some(address) if self.replicas.is_none() => self.moves.note_replaced(address),
            Some(address) => {
                if let Some(on_moved) = &self.on_moved {
                    on_moved.call(address);
                }
            }
            None if list.removed.iter().any(|removed| removed.server == own) => {
                self.leave_removed(list, is_ready);
            }
            None => {}
        }
    }

    fn is_removed_in(&self, list: &MembersReport) -> bool {
        list.has_removed(
            self.node.peer().disk,
            Uuid::from_bytes(self.segment.segment_id()),
        )
    }

    /// Whether the server of this process was removed since the end of its log. The list names only
    /// the last process of it.
    fn is_id_removed_in(&self, list: &MembersReport) -> bool {
        let own = self.node.peer();
        let known = self.node.state().members();
        let mut missed = list
            .removed
            .iter()
            .rev()
            .take(list.removals.saturating_sub(known.removals).into());
        let is_unlisted = self.node.has_log() && list.process(own.server, own.disk).is_none();
        is_unlisted
            && list.position.log_number == known.position.log_number
            && missed.any(|removed| removed.server == own.server)
    }

    /// Closes the memory of this removed server, and gives up its files as soon as Raft does not
    /// need it.
    fn leave_removed(&self, list: &MembersReport, is_ready: bool) {
        self.segment.set_closed_for_removal(true);
        let own = self.node.peer();
        // A cluster that waits for a new server at this address cannot become ready.
        let is_added_again = list.address(own.server) == Some(&self.node.location().address);
        let is_member = list.process(own.server, own.disk).is_some();
        if is_added_again || (is_ready && !is_member) {
            let was_there = !is_added_again && self.is_removed_in(self.node.state().members());
            if let Some(on_removed) = &self.on_removed {
                on_removed.call(was_there);
            }
        }
    }

    /// Whether the record of this process differs from mcomp.cfg, or from the versions of this
    /// build.
    fn has_stale_record(&self) -> bool {
        let own = self.node.peer();
        let Some((_, record)) = self.node.state().members().process(own.server, own.disk) else {
            return false;
        };
        record.location != *self.node.location() || record.versions != Some(self.version.versions)
    }

    /// Corrects a stale record of this process.
    fn describe(&mut self, now_ms: u64) {
        if self.has_stale_record()
            && self.node.leader().is_some()
            && now_ms >= self.next_describe_ms
        {
            let own = self.node.peer();
            let location = self.node.location();
            let versions = self.version.versions;
            self.next_describe_ms =
                now_ms + DESCRIBE_DELAY_MS * u64::from(interval_factor(self.size.shape.servers()));
            let command = Command::Describe {
                server: own.server,
                disk: own.disk,
                location: location.clone(),
                versions,
            };
            self.node.submit(CommandRequest::without_session(command));
        }
    }

    /// Replies to queries about this server at once. All others share one Raft read.
    fn submit_queries(&mut self, queries: Vec<(Query, ResultSender<QueryResult>)>) {
        let is_local = |query: &Query| matches!(query, Query::Consensus | Query::LocalMembers);
        let (local, shared): (Vec<_>, Vec<_>) =
            queries.into_iter().partition(|(query, _)| is_local(query));
        for (query, sender) in local {
            // A process without a leader may have heard a newer list than that of its log. That of
            // an invitation is unconfirmed.
            let may_be_invited = !self.node.has_log() && self.size.shape.servers() == 1;
            let is_behind =
                query == Query::LocalMembers && self.node.leader().is_none() && !may_be_invited;
            let book = &self.transport.connector().book;
            let result =
                if is_behind && let Some(list) = book.newer_than(self.node.state().members()) {
                    QueryResult::Members(list)
                } else {
                    self.node.query(&query)
                };
            let _ = sender.try_send(Ok(result));
        }
        if self.node.is_log_lost_everywhere() {
            for (_, sender) in shared {
                let _ = sender.try_send(Err(log_is_lost()));
            }
        } else if !shared.is_empty() {
            let read = self.pending.add_queries(shared, boot_time_ms());
            self.node.read(read);
        }
    }

    /// Advances the node. After a delay of this thread, missed ticks are not made up for: the other
    /// servers were not idle in that time.
    fn tick(&mut self) {
        let now_ms = boot_time_ms();
        if now_ms >= self.next_tick_ms {
            self.next_tick_ms = now_ms + TICK_MS;
            self.node.tick();
            self.applied.send_late_replies(now_ms);
        }
        self.describe(now_ms);
        self.node.propose_expiry();
        let QueryResult::Consensus(report) = self.node.query(&Query::Consensus) else {
            return;
        };
        let leader = (report.leader, report.term);
        let has_new_leader = leader != self.leader && leader.0.is_some();
        if has_new_leader {
            tracing::info!(
                leader = report.leader,
                term = report.term,
                "the metadata has a leader"
            );
        }
        let has_changed = leader != self.leader;
        self.leader = leader;
        if self.status.summary().member_state == Some(MemberState::Present)
            && self.node.member_state() == Some(MemberState::Leaving)
        {
            self.pending.time_out_all();
        }
        let counts = self.node.state().counts();
        *self.status.summary.lock() = MetadataSummary {
            leader: report.leader,
            term: report.term,
            applied: report.applied,
            counts,
            leads: self.is_leader(),
            is_ready: report.is_ready && !self.has_stale_record(),
            has_log: self.node.has_log(),
            member_state: self.node.member_state(),
        };
        self.update_roster(report);
        if has_changed {
            self.transport.states().wake();
        }
        let resends_all = std::mem::take(&mut self.must_resend) || has_new_leader;
        let (commands, reads) = self.pending.due_for_resend(now_ms, resends_all);
        for command in commands {
            self.submit(command);
        }
        for read in reads {
            self.node.read(read);
        }
    }

    fn update_roster(&self, report: ConsensusReport) {
        let ConsensusReport {
            voters, learners, ..
        } = report;
        let list = self.node.state().members();
        let votes = self.node.voters().voters.contains(&self.node.peer());
        let mut roster = self.status.roster.lock();
        let is_current = roster.list.position == list.position
            && roster.voters == voters
            && roster.learners == learners
            && roster.votes == votes;
        if !is_current {
            if self.node.has_log() {
                let mut processes: Vec<_> = list.processes().collect();
                processes.sort_by_key(|(server, ..)| !voters.contains(server));
                let seeds = processes
                    .into_iter()
                    .map(|(server, _, record)| (server, record.location.address.clone()));
                self.transport.connector().keep_seeds(seeds);
            }
            *roster = Arc::new(Roster {
                list: list.clone(),
                voters,
                learners,
                votes,
            });
        }
    }

    /// Submits a command, unless it already waits for a lock or at a barrier. Each copy would cost
    /// an entry in the log.
    fn submit(&mut self, request: CommandRequest) {
        if !self.node.state().is_waiting(CommandKey::of(&request)) {
            self.node.submit(request);
        }
    }

    /// Processes the output of the node until it has none.
    fn process_ready(&mut self) -> Result<(), MetadataError> {
        while !self.status.is_stopping.load(Ordering::Relaxed)
            && let Some(ready) = self.node.ready()
        {
            self.transport.send(ready.send);
            let committed = self.node.apply_committed();
            self.accept(committed)?;
            self.unsaved = Some(ready.persist);
            self.save()?;
        }
        // The next start must find the new size on disk. Otherwise it would be followed by another
        // one.
        if cluster_size(self.node.state().members()) != self.size
            && let Some(on_grown) = &self.on_grown
        {
            on_grown.call();
        }
        self.transport.link(self.node.links());
        Ok(())
    }

    /// Makes the node's state durable, and lets the node continue.
    fn save(&mut self) -> Result<(), MetadataError> {
        let Some(unsaved) = &self.unsaved else {
            return Ok(());
        };
        let mut store = match self.store.take() {
            Some(store) => store,
            None => LogStore::open(&self.path)?.0,
        };
        store.write(unsaved)?;
        self.store = Some(store);
        self.unsaved = None;
        self.transport.connector().set_disk(self.node.peer().disk);
        self.node.set_time(boot_time_ms());
        let committed = self.node.advance();
        self.accept(committed)
    }

    /// Distributes the results of applied entries, unless they belong to a cluster version that
    /// this server cannot run. Such entries may also be unreadable, so the version is checked
    /// first.
    fn accept(
        &mut self,
        committed: Result<CommittedBatch, CorruptState>,
    ) -> Result<(), MetadataError> {
        self.version
            .follow(&self.path, self.node.state().members().version)?;
        self.distribute(committed.map_err(|source| corrupt(&self.path, source))?);
        Ok(())
    }

    /// Sends messages, passes effects to the applier, and replies to commands and queries.
    fn distribute(&mut self, committed: CommittedBatch) {
        self.status
            .index
            .store(self.node.state().index(), Ordering::SeqCst);
        // First, because the messages may contain a Raft snapshot without these allocations.
        let ended = ended_generations(&committed.effects);
        self.applied
            .stop_waiting_for(|generation| committed.is_new_state || ended.contains(&generation));
        self.transport.send(committed.send);
        let prepared = ranges_to_prepare(&committed.effects);
        // The effects come first, because the owners of new memory wait for them.
        if committed.is_new_state {
            self.must_resend = true;
            self.apply(ApplyBatch::whole(self.node.state()));
        } else if self.node.state().index() > self.batched_index {
            self.apply(ApplyBatch::of(self.node.state(), committed.effects));
        }
        for (key, result) in committed.replies {
            for target in self.pending.take_command(key) {
                self.reply(target, result.clone(), |index, allocation| {
                    prepared.contains(&(index, allocation.addr))
                        && !ended.contains(&allocation.generation)
                });
            }
        }
        for read in committed.readable {
            self.pending
                .reply_to_queries(read, |query| self.node.query(query));
        }
    }

    fn is_leader(&self) -> bool {
        self.node.leader() == Some(self.node.peer())
    }

    /// Replies to a command. The reply waits until servers have applied it, for the allocations
    /// that it has ended and for the memory that its entry prepares. This server learns of that for
    /// its own memory, and as the leader for all memory.
    fn reply(
        &self,
        target: ReplyTarget,
        result: Result<CommandReply, CommandError>,
        is_prepared: impl Fn(u64, &Allocation) -> bool,
    ) {
        let Ok(reply) = result else {
            return target.reply(result);
        };
        let own = self.node.peer().server;
        let reports_here = |server: &u32| self.is_leader() || *server == own;
        let memory = match &reply.result {
            CommandResult::Allocation(allocation) if is_prepared(reply.index, allocation) => {
                Some(allocation.servers(self.node.state().space().k()))
            }
            _ => None,
        };
        let servers = AwaitedServers {
            memory: memory.filter(|servers| servers.iter().all(reports_here)),
            end: reply
                .ended_on
                .iter()
                .copied()
                .filter(reports_here)
                .collect(),
        };
        self.applied
            .reply_when_applied(servers, reply, target, boot_time_ms());
    }

    /// Passes a batch to the applier. After a change of the cluster's size, that is left to the
    /// next start.
    fn apply(&mut self, mut batch: ApplyBatch) {
        batch.report = self
            .node
            .leader()
            .filter(|leader| *leader != self.node.peer());
        let own = self.node.peer();
        batch.moves = self
            .replicas
            .is_none()
            .then(|| MoveView::of(self.node.state(), own.server, own.disk));
        self.batched_index = self.node.state().index();
        let members = self.node.state().members();
        if self.is_removed_in(members) {
            self.leave_removed(members, false);
        }
        if cluster_size(members) != self.size {
            // The placement of the blocks has changed, and maybe this server's part of the memory.
            // The next start takes both from the log.
            tracing::info!(
                servers = members.shape.servers(),
                step = members.shape.step,
                "the cluster has a new size"
            );
            return;
        }
        self.transport.follow(members);
        // This must not wait for the applier, which may itself wait for replicas.
        if let Some(replicas) = &self.replicas {
            replicas.set_members(members);
        }
        // This fails if the applier has ended, because the server is stopping.
        let _ = self.batches.send(batch);
    }
}

fn log_is_lost() -> CommandError {
    let message = format!(
        "all servers have lost their metadata, and the cluster is not new: {}",
        Remedy::RecoverMetadata
    );
    CommandError {
        status: Status::MemoryLost,
        message,
    }
}

fn corrupt(path: &Path, source: CorruptState) -> MetadataError {
    MetadataError::Corrupt {
        path: path.to_owned(),
        source,
    }
}

/// Entries and first addresses of the ranges that got a new owner. Their servers report when the
/// memory is ready.
fn ranges_to_prepare(effects: &[(u64, MemoryEffect)]) -> HashSet<(u64, u64)> {
    let range = |(index, effect): &(u64, MemoryEffect)| match effect {
        MemoryEffect::Zero { addr, .. } | MemoryEffect::Seal { addr, .. } => Some((*index, *addr)),
        _ => None,
    };
    effects.iter().filter_map(range).collect()
}

fn ended_generations(effects: &[(u64, MemoryEffect)]) -> HashSet<u64> {
    let ended = |(_, effect): &(u64, MemoryEffect)| match effect {
        MemoryEffect::End { generation, .. } => Some(*generation),
        _ => None,
    };
    effects.iter().filter_map(ended).collect()
}

/// The cluster's size and how it came about. The server must restart when any of this changes.
#[derive(PartialEq, Eq)]
struct SizeHistory {
    shape: ClusterSize,
    first_servers: u32,
    removals: u16,
}

fn cluster_size(members: &MembersReport) -> SizeHistory {
    SizeHistory {
        shape: members.shape,
        first_servers: members.first_servers,
        removals: members.removals,
    }
}

/// Milliseconds since the machine was started, including the time in which it was suspended.
fn boot_time_ms() -> u64 {
    mcomp_net::boot_time().as_millis() as u64
}
