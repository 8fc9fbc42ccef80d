//! The driver thread, which owns the Raft node and does its IO. It feeds the node with peer
//! messages, client commands and the time, and routes the node's output to the disk, other servers,
//! waiting clients and the applier thread.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use mcomp_consensus::{CommittedBatch, LogState, Node, PersistBatch, TICK_MS};
use mcomp_meta::{CommandError, CommandKey, CorruptState, MemoryEffect, MetadataCounts};
use mcomp_moves::Stage;
use mcomp_shm::{AREA_BYTES, ReplicaState, Segment};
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
use super::store::{LogProfile, LogStore};
use super::version::VersionWatch;
use super::{DriverEvent, FINAL_PAUSE_MESSAGE, LogStatus, MetadataContext, unix_ms};
use crate::error::MetadataError;
use crate::move_state::{MoveState, MoveView};
use crate::options::{OnMoved, OnRemoved, OnResized};
use crate::peers::backoff::interval_factor;
use crate::replica::{NewOwner, Replicas};

/// Delay before we retry a failed write to the log.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of events whose results are persisted in a single disk write (group commit).
const MAX_EVENTS: usize = 512;

/// Delay before we resubmit a correction of this server's record (its addresses, zone and versions)
/// in the metadata.
const DESCRIBE_DELAY_MS: u64 = 300;

/// After startup, client handshakes wait at most this long for our first poll of the other servers.
const SEEDS_TIMEOUT: Duration = Duration::from_millis(300);

/// What a scratch cluster's server logs when it abandons its metadata files. The node daemon looks
/// for this text, and passes the message on to the job.
pub const LOG_ABANDONED: &str =
    "keeps working, but will lose its copy of the names if it is killed before it can write them";

/// The state of the driver thread.
pub(super) struct Driver {
    node: Node,
    /// `None` after a failed write. The next write reopens the store.
    store: Option<LogStore>,
    path: PathBuf,
    profile: LogProfile,
    /// While the store is [abandoned](Driver::abandon_store), when we next try to recreate it.
    recreate_store_at: Option<Instant>,
    /// Raft state that must be persisted before the node can continue.
    unsaved: Option<PersistBatch>,
    pending: PendingRequests,
    batches: SyncSender<ApplyBatch>,
    transport: RaftTransport,
    applied: Arc<AppliedTracker>,
    replicas: Option<Arc<Replicas>>,
    on_resized: Option<OnResized>,
    on_moved: Option<OnMoved>,
    on_removed: Option<OnRemoved>,
    moves: Arc<MoveState>,
    segment: Arc<Segment>,
    version: VersionWatch,
    /// The cluster's size when this server started.
    size: SizeHistory,
    /// Servers that we have failed to connect to at least once.
    refused: HashSet<u32>,
    next_tick_ms: u64,
    next_describe_ms: u64,
    /// Whether the next tick must resubmit all pending requests, because we have installed a Raft
    /// snapshot or just connected to the leader.
    must_resend: bool,
    /// The last known leader and its term.
    leader: (Option<u32>, u64),
    /// Index of the last log entry that we passed to the applier.
    batched_index: u64,
    status: Arc<DriverStatus>,
}

/// The part of the driver's state that other threads can see, mainly for health checks. The atomics
/// other than `index` use `Relaxed` ordering because they guard no other data.
#[derive(Debug)]
pub(crate) struct DriverStatus {
    /// A [`LogStatus`], cast to `u8`.
    log: AtomicU8,
    /// Leaf lock, held only to copy the value.
    summary: Mutex<MetadataSummary>,
    /// Leaf lock, held only to clone, compare or update the value.
    roster: Mutex<Arc<Roster>>,
    /// Until this deadline, client handshakes wait for our startup poll of the other servers.
    /// `None` once that poll has finished, or if we started without a log and so don't poll. Leaf
    /// lock.
    seeds_awaited: Mutex<Option<Instant>>,
    seeds_asked: Condvar,
    /// See [`DriverStatus::stop`].
    is_stopping: AtomicBool,
    /// Index of the last entry applied to the metadata state, which snapshots use to find the
    /// allocations that existed at their cut. We store it (`SeqCst`) before the entry causes any
    /// reply or effect.
    pub(super) index: Arc<AtomicU64>,
}

/// A summary of the Raft state as of the last tick, for readers that must not wait for the driver
/// thread.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MetadataSummary {
    pub(crate) leader: Option<u32>,
    pub(crate) term: u64,
    pub(crate) applied: u64,
    pub(crate) counts: MetadataCounts,
    /// Whether this very process is the leader. Comparing server IDs is not enough, because two
    /// processes share one during a move.
    pub(crate) leads: bool,
    /// Whether [`Node::is_ready`] holds and the metadata's record of this process is up to date.
    pub(crate) is_ready: bool,
    pub(crate) has_log: bool,
    /// See [`Node::member_state`].
    pub(crate) member_state: Option<MemberState>,
}

/// The servers and their Raft roles as of the last tick, for the metrics.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    pub(crate) list: MembersReport,
    pub(crate) voters: Vec<u32>,
    pub(crate) learners: Vec<u32>,
    /// Whether this very process is a voter. Comparing server IDs is not enough, because two
    /// processes share one during a move.
    pub(crate) votes: bool,
}

impl DriverStatus {
    pub(crate) fn roster(&self) -> Arc<Roster> {
        Arc::clone(&self.roster.lock())
    }

    pub(crate) fn summary(&self) -> MetadataSummary {
        *self.summary.lock()
    }

    /// Returns whether this server, whose ID is `id`, is the Raft leader. A leader that can't write
    /// its log doesn't count, because it wouldn't notice being deposed.
    pub(crate) fn is_leader(&self, id: u32) -> bool {
        let summary = self.summary();
        summary.leads && summary.leader == Some(id) && self.log() != LogStatus::Stuck
    }

    /// Returns the state of this server's copy of the metadata log.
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

    /// Tells the driver thread to exit after its current disk write. Anything that is not persisted
    /// by then is lost, as in a crash.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Waits briefly until a newly started server has polled the other servers (the seeds). It
    /// might have been removed or replaced while it was down, and should find out before it serves
    /// clients.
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
            on_resized,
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
            profile: store.profile,
            recreate_store_at: None,
            store: Some(store),
            unsaved: None,
            pending: PendingRequests::new(node.state().members().shape.servers()),
            batches,
            transport,
            applied,
            replicas,
            on_resized,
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

    /// Returns whether the cluster appears to be new: neither this server nor any reachable server
    /// that we ask has ever had a log.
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

    /// Replays the committed entries from the log on disk. This must happen before we serve
    /// clients, so that fencing tokens that were stale before the restart are still rejected.
    pub(super) fn begin(&mut self) -> Result<(), MetadataError> {
        self.node.poll_time(boot_time_ms());
        self.version
            .record(&self.path, self.node.state().members().version)?;
        self.apply(ApplyBatch::full_state(self.node.state()));
        self.process_ready()?;
        self.update_log_status(false);
        Ok(())
    }

    /// Handles events until the server stops or an error occurs that retrying can't fix.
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
                let Some(written) = self.retry_write(events, error) else {
                    return;
                };
                result = written;
            }
            if let Err(error) = result {
                tracing::error!(%error, "this server takes no part in the metadata any more");
                if matches!(error, MetadataError::Version { .. })
                    && let Some(on_resized) = &self.on_resized
                {
                    on_resized.call(());
                }
                return;
            }
        }
    }

    /// Retries a failed log write until it succeeds, since the disk might be full only temporarily.
    /// This is safe because we haven't acknowledged anything that isn't on disk. Meanwhile, clients
    /// get an error that names the `cause`. Returns `None` if the server stops.
    fn retry_write(
        &mut self,
        events: &Receiver<DriverEvent>,
        cause: &MetadataError,
    ) -> Option<Result<(), MetadataError>> {
        loop {
            let retry_at = Instant::now() + DISK_RETRY_DELAY;
            loop {
                let unavailable = || CommandError {
                    status: Status::Unavailable,
                    message: cause.to_string(),
                };
                match events.recv_timeout(retry_at.saturating_duration_since(Instant::now())) {
                    Ok(DriverEvent::Stop) | Err(RecvTimeoutError::Disconnected) => return None,
                    Ok(DriverEvent::Command(_, target)) => target.reply(Err(unavailable())),
                    Ok(DriverEvent::Query(_, sender)) => drop(sender.try_send(Err(unavailable()))),
                    Ok(DriverEvent::NewOwners(_, sender)) => {
                        drop(sender.try_send(Err(unavailable())))
                    }
                    Ok(DriverEvent::IncomingRanges(sender)) => {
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
                    // Drop everything else. Peers will resend their messages, as if we were down.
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

    /// Waits for events and handles them as one batch. Returns `None` if the server is stopping.
    fn step(&mut self, events: &Receiver<DriverEvent>) -> Option<Result<(), MetadataError>> {
        if self.status.is_stopping.load(Ordering::Relaxed) {
            return None;
        }
        let mut queries = Vec::new();
        self.node.poll_time(boot_time_ms());
        let first = match events.recv_timeout(self.idle_time()) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return None,
        };
        self.node.poll_time(boot_time_ms());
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
        let result = self.process_ready();
        self.pending.notify_if_allocations_applied();
        self.pending.notify_if_changes_finished();
        Some(result)
    }

    /// Returns how long we can sleep before the next tick, or before a lease or session expires.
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
            // We check this here, so that a command either precedes `AwaitAllocationChanges`, or
            // sees the pause.
            DriverEvent::Command(request, target)
                if self.segment.is_in_final_pause() && request.command.changes_allocations() =>
            {
                target.reply(Err(CommandError {
                    status: Status::Paused,
                    message: FINAL_PAUSE_MESSAGE.to_owned(),
                }))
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
                // This fails only if the caller has timed out.
                let _ = sender.try_send(Ok(ranges.collect()));
            }
            DriverEvent::IncomingRanges(sender) => {
                // This fails only if the caller has timed out.
                let _ = sender.try_send(Ok(self.node.state().incoming_ranges()));
            }
            DriverEvent::FullState => self.apply(ApplyBatch::full_state(self.node.state())),
            DriverEvent::Recover(step, sender) => {
                let report = self.recover(step)?;
                let _ = sender.try_send(report);
            }
            DriverEvent::Heard { list, is_ready } => {
                // If the cluster's version is too new for this build, we might be unable to decode
                // the leader's messages, so this is our only chance to notice.
                if list.version > self.version.versions.max {
                    self.version.record(&self.path, list.version)?;
                }
                self.handle_polled_list(&list, is_ready);
            }
            DriverEvent::Connected(address, peer) => {
                self.node.connected(&address, peer);
                if self.node.leader() == Some(peer) {
                    // A learner hears from a new leader before it has connected back to it, so
                    // requests that we forwarded in between were lost.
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
            DriverEvent::PauseAllocations(waiter) => {
                self.pending.pause_allocations(waiter, boot_time_ms());
            }
            DriverEvent::ResumeAllocations => self.pending.resume_allocations(),
            DriverEvent::AwaitAllocationChanges(waiter) => {
                self.pending.await_allocation_changes(waiter);
            }
            DriverEvent::Unreachable(peer) => self.node.unreachable(peer),
            DriverEvent::Refused(server) => {
                self.refused.insert(server);
            }
            DriverEvent::Query(..) | DriverEvent::Stop => unreachable!("`step` handles these"),
        }
        Ok(())
    }

    /// Executes one step of `mcomp member recover`, and returns the reply once the step is durable.
    /// The outer error is a failure of our own log, and the inner error rejects the step.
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
            RecoverStep::Bootstrap(reports) => self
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
            Some(replicas) if self.has_memory() => segment.replica_layout(replicas.count()),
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

    /// Returns whether the cluster has ever accepted this segment as the server's memory.
    fn has_memory(&self) -> bool {
        self.segment.replica_state() != ReplicaState::Unknown
    }

    /// Handles a server list that we polled from another server. From it we can learn new
    /// addresses, that a recovery has started a newer log, or that this process has been removed or
    /// replaced.
    fn handle_polled_list(&mut self, list: &MembersReport, is_ready: bool) {
        self.transport.adopt_list(list);
        if self.is_removed_in(list) || self.is_id_removed_in(list) {
            return self.leave_removed(list, is_ready);
        }
        if !self.node.may_end(list, is_ready) {
            return self.node.hear_of_log(list.position.log_number);
        }
        let own = self.node.peer().server;
        match list.address(own) {
            // We have been replaced by a move, but don't exit yet: clients might still need our
            // cached replies for their retries.
            Some(address) if self.replicas.is_none() => self.moves.note_replaced(address),
            Some(address) => {
                if let Some(on_moved) = &self.on_moved {
                    on_moved.call(address.to_owned());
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

    /// Returns whether our server ID was removed from the cluster after the last entry in our log.
    /// `is_removed_in` can miss this, because the list names only the last process that ran under
    /// that ID.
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

    /// Closes the memory because this server has been removed. As soon as Raft no longer needs this
    /// process, also calls `on_removed`, which stops the server and deletes its files.
    fn leave_removed(&self, list: &MembersReport, is_ready: bool) {
        self.segment.set_closed_for_removal(true);
        let own = self.node.peer();
        // If a new server is being added at our address, the cluster can't become ready until we
        // make room, so we must not wait for that.
        let is_added_again = list.address(own.server) == Some(&self.node.location().address);
        let is_member = list.process(own.server, own.disk).is_some();
        if is_added_again || (is_ready && !is_member) {
            let was_there = !is_added_again && self.is_removed_in(self.node.state().members());
            if let Some(on_removed) = &self.on_removed {
                on_removed.call(was_there);
            }
        }
    }

    /// Returns whether the metadata's record of this process disagrees with mcomp.cfg, or with the
    /// cluster versions that this build supports.
    fn has_stale_record(&self) -> bool {
        let own = self.node.peer();
        let Some((_, record)) = self.node.state().members().process(own.server, own.disk) else {
            return false;
        };
        record.location != *self.node.location() || record.versions != Some(self.version.versions)
    }

    /// Submits a command that corrects the metadata's record of this process, if the record is
    /// stale.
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

    /// Answers queries about this server's local state immediately. All other queries share a
    /// single linearizable Raft read.
    fn submit_queries(&mut self, queries: Vec<(Query, ResultSender<QueryResult>)>) {
        let is_local = |query: &Query| matches!(query, Query::Consensus | Query::LocalMembers);
        let (local, shared): (Vec<_>, Vec<_>) =
            queries.into_iter().partition(|(query, _)| is_local(query));
        for (query, sender) in local {
            // Without a leader, our log might be behind a server list that we polled from another
            // server, so we prefer that list. The exception is a list that came with an invitation
            // to join another cluster, which nobody has confirmed.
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

    /// Ticks the Raft node if a tick is due, publishes the status, and resubmits overdue requests.
    ///
    /// If this thread was delayed, we don't make up for the missed ticks. The delay was ours, so it
    /// must not count as time in which the other servers were unresponsive.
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

    /// Submits a command, unless it is already queued for a lock or waiting at a barrier. A
    /// duplicate would only waste a log entry.
    fn submit(&mut self, request: CommandRequest) {
        if !self.node.state().is_waiting(CommandKey::of(&request)) {
            self.node.submit(request);
        }
    }

    /// Sends, applies and persists the Raft node's output until there is none left.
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
        self.recreate_store_if_due();
        // A new cluster size requires a restart. We request it only now that the size is on disk,
        // because otherwise the restarted server would come up with the old size and have to
        // restart again.
        if cluster_size(self.node.state().members()) != self.size
            && let Some(on_resized) = &self.on_resized
        {
            on_resized.call(());
        }
        self.transport.link(self.node.links());
        Ok(())
    }

    /// Persists the pending Raft state, and then tells the node that it can advance.
    fn save(&mut self) -> Result<(), MetadataError> {
        let Some(unsaved) = self.unsaved.take() else {
            return Ok(());
        };
        if self.recreate_store_at.is_none()
            && let Err(error) = self.write(&unsaved)
            && !self.abandon_store(&error)
        {
            self.unsaved = Some(unsaved);
            return Err(error);
        }
        self.transport.connector().set_disk(self.node.peer().disk);
        self.node.poll_time(boot_time_ms());
        let committed = self.node.advance();
        self.accept(committed)
    }

    fn write(&mut self, batch: &PersistBatch) -> Result<(), MetadataError> {
        let mut store = match self.store.take() {
            Some(store) => store,
            None => LogStore::open(&self.path, self.profile)?.0,
        };
        store.write(batch)?;
        self.store = Some(store);
        Ok(())
    }

    /// Stops persisting the log if its files are expendable, and returns whether it did.
    ///
    /// A scratch cluster has no operator to repair the files, and its last snapshot needs a working
    /// Raft group. The files only serve to restart a killed server, so we give that up instead.
    /// Raft stays safe because we delete the database before we acknowledge anything that it lacks:
    /// a restarted server has then lost its log, rather than a part of it.
    fn abandon_store(&mut self, cause: &MetadataError) -> bool {
        if !self.profile.is_expendable {
            return false;
        }
        if let Err(error) = std::fs::remove_file(&self.path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return false;
        }
        tracing::error!("this server {LOG_ABANDONED}: {cause}");
        self.recreate_store_at = Some(Instant::now() + DISK_RETRY_DELAY);
        true
    }

    /// Tries to replace an abandoned store, so that the server survives a kill again.
    fn recreate_store_if_due(&mut self) {
        if self.recreate_store_at.is_none_or(|at| Instant::now() < at) {
            return;
        }
        if let Some(state) = self.node.persistent_state()
            && let Ok(store) = LogStore::recreate(&self.path, self.profile, &state)
        {
            tracing::info!("the metadata log can be written again");
            self.store = Some(store);
            self.recreate_store_at = None;
        } else {
            self.recreate_store_at = Some(Instant::now() + DISK_RETRY_DELAY);
        }
    }

    /// Distributes the results of newly committed entries. Fails if the cluster has moved to a
    /// version that this build doesn't support. We check that first, because such entries might be
    /// undecodable and would look like corruption.
    fn accept(
        &mut self,
        committed: Result<CommittedBatch, CorruptState>,
    ) -> Result<(), MetadataError> {
        self.version
            .record(&self.path, self.node.state().members().version)?;
        self.distribute(committed.map_err(|source| corrupt(&self.path, source))?);
        Ok(())
    }

    /// Sends Raft messages, passes memory effects to the applier, and replies to commands and
    /// queries.
    fn distribute(&mut self, committed: CommittedBatch) {
        self.status
            .index
            .store(self.node.state().index(), Ordering::SeqCst);
        // Release the replies that wait for allocations which have been freed since. This must come
        // before sending: the messages can include a Raft snapshot without those allocations, whose
        // receiver would report the entry as applied without zeroing the memory.
        let ended = ended_generations(&committed.effects);
        self.applied
            .stop_waiting_for(|generation| committed.is_new_state || ended.contains(&generation));
        self.transport.send(committed.send);
        let prepared = ranges_to_prepare(&committed.effects);
        // Hand the effects to the applier before replying, because the owners of new memory are
        // waiting for it to be zeroed.
        if committed.is_new_state {
            self.must_resend = true;
            self.apply(ApplyBatch::full_state(self.node.state()));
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

    /// Replies to a command once the affected servers have applied its entry to their memory. Those
    /// are the servers that store a new allocation, or an allocation that the command freed.
    ///
    /// We can only wait for servers whose progress we hear about: always this server, and all
    /// others if we are the leader. The client has to wait for the remaining ones itself.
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
        let is_on_demand = self.segment.is_on_demand();
        let memory = match &reply.result {
            // A large allocation gets its memory only through the client's AWAIT.
            CommandResult::Allocation(allocation)
                if is_on_demand && allocation.capacity > AREA_BYTES =>
            {
                None
            }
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

    /// Passes a batch to the applier. If the cluster's size has changed, we drop the batch instead,
    /// because the server is about to restart and will replay it then.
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
            // The placement of the blocks has changed, and possibly this server's address range
            // too. Both are fixed while the server runs, and the restart reads them from the log.
            tracing::info!(
                servers = members.shape.servers(),
                step = members.shape.step,
                "the cluster has a new size"
            );
            return;
        }
        self.transport.adopt_list(members);
        // We update the replicas' membership here rather than in the applier, which might itself be
        // waiting for the replicas.
        if let Some(replicas) = &self.replicas {
            replicas.set_members(members);
        }
        // This fails only if the applier has exited because the server is stopping.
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

/// Returns the log index and start address of each range that gets a new owner. The servers of such
/// a range report back when they have prepared it.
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

/// The cluster's current size, its initial size, and the number of removals so far. The server must
/// restart when any of these changes.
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

/// Returns the milliseconds since the machine booted, including any time spent suspended.
fn boot_time_ms() -> u64 {
    mcomp_net::boot_time().as_millis() as u64
}
