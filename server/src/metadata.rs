//! Runs the cluster's metadata (allocations, sessions, leases and locks) on this server. The
//! metadata is a state machine, defined in the `meta` crate, that the `consensus` crate replicates
//! with Raft. This module supplies the threads, sockets and disk.
//!
//! A command such as `alloc` takes this path:
//!
//! 1. The connection's thread submits it to the `driver` thread, which owns the Raft node.
//! 2. The driver persists log entries (`store`) and exchanges Raft messages with the other servers
//!    (`raft_transport`, which has one sender thread per peer).
//! 3. Once the entry is committed, the `apply` thread carries out its effects on this server's
//!    memory, for example by zeroing the new allocation.
//! 4. The client receives its reply (`pending`). If it gets a timeout instead, it resends the
//!    command to any server; the state machine deduplicates it, so it executes at most once.
//!
//! One more thread (`seeds`) polls other servers for the current server list, in case this server
//! has lost touch with the cluster.
//!
//! In Raft's eyes, a member is a *disk*: each log file has a random disk ID, and a server that
//! loses its log rejoins as a new member. Two processes can therefore share a server ID, for
//! example while a server moves to another machine.

mod apply;
mod block_uses;
mod driver;
mod fences;
mod freed;
mod log_control;
mod peers;
mod pending;
mod raft_transport;
mod removal_check;
mod seeds;
mod store;
mod version;
mod wal;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use mcomp_config::{AllocationPolicy, Config, ServerEntry};
use mcomp_consensus::{Node, NodeConfig, PeerMessage, RaftPeer, Random};
use mcomp_meta::{CommandError, CorruptState};
use mcomp_pager::Pager;
use mcomp_shm::{MemoryState, ReplicaState, Segment};
use mcomp_wire::members::ServerLocation;
use mcomp_wire::meta::{
    CommandReply, CommandRequest, MembersReport, PeerFragment, Query, QueryResult,
};
use mcomp_wire::recover::{LogReport, RecoverStep};
use mcomp_wire::timeouts::{LOG_TIMEOUT, RECOVER_TIMEOUT};
use mcomp_wire::versions::VersionRange;
use mcomp_wire::{ReplicaPlacement, Space, Status, limits};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::connections::Connections;
use crate::error::{MetadataError, StartError};
use crate::memory::RequestError;
use crate::move_state::MoveState;
use crate::options::{OnMoved, OnRemoved, OnResized};
use crate::peers::peer_connect::PeerConnector;
use crate::replica::{MetadataAccess, NewOwner, Preparation, Replicas};
use crate::reservations::Reservations;
use crate::session::deferred_reply::{DeferredReply, METADATA_TIMEOUT};
use crate::threads::SpawnThread;

use apply::Applier;
use driver::DriverStatus;
pub use driver::LOG_ABANDONED;
use fences::FenceTable;
pub(crate) use log_control::{FINAL_PAUSE_MESSAGE, LogControl};
use peers::PeerStates;
use pending::{AppliedTracker, ReplyTarget};
use raft_transport::RaftTransport;
use store::{LogProfile, LogStore};
pub use store::{check_log_opens, is_reading_damage, try_lock_log};
pub use version::{check_noted_version, noted_version};

/// Capacity of the driver thread's event queue.
const QUEUE: usize = 1024;
/// After `catch_up` fails, further calls fail immediately for this long. Otherwise, every frame of
/// a long write would wait for the full timeout.
const CATCH_UP_DELAY: Duration = Duration::from_secs(1);
/// While waiting for a log entry, we check this many times whether the memory has moved to another
/// process, in which case the entry would never be applied here.
const AWAIT_STEPS: u32 = 50;
/// Limit on the number of disk IDs per server for which we remember the newest connection.
const MAX_DISKS: usize = 8;

/// Checks that the configured location of the metadata log hasn't changed by mistake. `path` is the
/// configured location, and `known` is the one recorded in the server's existing segment.
///
/// # Errors
/// [`MetadataError::Elsewhere`] if `path` doesn't exist but the log is still at `known`.
pub fn check_log_of(path: &Path, known: Option<PathBuf>) -> Result<(), MetadataError> {
    if let Some(found) = known
        && !path.exists()
        && found.is_file()
    {
        return Err(MetadataError::Elsewhere {
            path: path.to_owned(),
            found,
        });
    }
    Ok(())
}

/// Returns whether anything was ever written to the log at `path`. This is safe to call while
/// another server has the log open.
pub(crate) fn was_log_used(path: &Path) -> bool {
    wal::has_records(&path.with_extension("journal"))
}

/// Fails if the files on this machine show that `address` used to belong to a different server ID.
/// That means that someone has reordered the servers in mcomp.cfg, and starting under the new ID
/// would lose the server's memory.
fn check_former_id(config: &Config, id: u32, address: &str) -> Result<(), MetadataError> {
    let is_former = |other: &u32| {
        let path = config.metadata_file(*other);
        path.exists()
            && wal::address_in(&path.with_extension("journal")).as_deref() == Some(address)
    };
    match (0..config.n()).filter(|other| *other != id).find(is_former) {
        Some(former) => Err(MetadataError::OtherServer {
            id,
            former,
            address: address.to_owned(),
        }),
        None => Ok(()),
    }
}

/// An input for the driver thread, which owns the Raft node.
pub(crate) enum DriverEvent {
    Command(CommandRequest, ReplyTarget),
    Query(Query, SyncSender<Result<QueryResult, CommandError>>),
    /// Asks which ranges of the given server's memory have been assigned to a new owner, in log
    /// order.
    NewOwners(u32, SyncSender<Result<Vec<NewOwner>, CommandError>>),
    /// Asks for the allocated address ranges of the table that a restore has uploaded.
    IncomingRanges(SyncSender<Result<Vec<Range<u64>>, CommandError>>),
    /// The applier thread has skipped log entries and needs the whole state to catch up.
    FullState,
    Peer(RaftPeer, PeerMessage),
    Recover(RecoverStep, SyncSender<Result<LogReport, CommandError>>),
    /// Another server has answered our poll with its server list, and with whether it considers the
    /// cluster ready.
    Heard {
        list: Box<MembersReport>,
        is_ready: bool,
    },
    /// The startup poll of the other servers (the seeds) has finished.
    SeedsAsked,
    /// We have connected to the Raft peer at this address.
    Connected(String, RaftPeer),
    Disconnected(String, RaftPeer),
    /// A thread is waiting for a log entry. Learners in large clusters receive entries in delayed
    /// batches, so the node should ask the leader for them now.
    Hurry,
    /// A snapshot cut asks us to defer new allocations. We notify the sender once those that we
    /// have already submitted are applied.
    PauseAllocations(SyncSender<()>),
    ResumeAllocations,
    /// A final pause has begun. We notify the sender once no command that changes the allocations
    /// is waiting for its result.
    AwaitAllocationChanges(SyncSender<()>),
    /// A Raft snapshot for this peer could not be sent.
    Unreachable(RaftPeer),
    /// We have failed to connect to the server with this ID.
    Refused(u32),
    Stop,
}

/// The state of this server's copy of the metadata log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum LogStatus {
    /// The server has a working log.
    Joined,
    /// The cluster appears to be new: no reachable server has ever had a log.
    New,
    /// The server has no log yet, and is waiting for the other servers.
    Waiting,
    /// Too many servers have lost their logs, so an operator must run `mcomp member recover`.
    Lost,
    /// The log cannot be written, or is invalid.
    Stuck,
}

/// A running server's handle to its metadata threads.
#[derive(Debug)]
pub(crate) struct Metadata {
    events: SyncSender<DriverEvent>,
    pub(crate) fences: Arc<FenceTable>,
    id: u32,
    applied: Arc<AppliedTracker>,
    /// The ID of the newest connection from each peer. We reject messages that arrive over an older
    /// connection. Leaf lock.
    newest: Mutex<BTreeMap<RaftPeer, u64>>,
    /// When `catch_up` last failed. Leaf lock.
    failed_to_catch_up: Mutex<Option<Instant>>,
    /// Leaf lock, held while we start and join the threads.
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Sending wakes the thread that polls other servers for the server list, and dropping the
    /// sender stops that thread. Leaf lock.
    seeds_waker: Mutex<Option<SyncSender<()>>>,
    transport: RaftTransport,
    pub(crate) status: Arc<DriverStatus>,
    pub(crate) peers: Arc<PeerStates>,
}

/// A metadata log that has been read from disk, before [`Metadata::start`] starts the threads.
pub(crate) struct OpenLog {
    id: u32,
    store: LogStore,
    node: Node,
    /// Index of the last log entry whose effects have been applied to the memory.
    applied: u64,
}

/// The parts of the server that committed log entries act on.
pub(crate) struct MetadataContext {
    pub(crate) segment: Arc<Segment>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) replicas: Option<Arc<Replicas>>,
    pub(crate) pager: Option<Arc<Pager>>,
    pub(crate) reservations: Option<Arc<Reservations>>,
    /// See [`OpenLog::is_removed`].
    pub(crate) is_removed: bool,
    pub(crate) moves: Arc<MoveState>,
    pub(crate) on_resized: Option<OnResized>,
    pub(crate) on_moved: Option<OnMoved>,
    pub(crate) on_removed: Option<OnRemoved>,
    pub(crate) versions: VersionRange,
}

impl OpenLog {
    /// Opens the log of server `id`. `is_invited` means that an existing cluster has asked this
    /// process to join it, so we delete our own log and don't bootstrap a new one.
    pub(crate) fn open(
        config: &Config,
        id: u32,
        segment: &Segment,
        is_invited: bool,
    ) -> Result<OpenLog, MetadataError> {
        let path = config.metadata_file(id);
        if is_invited {
            LogStore::delete(&path)?;
        }
        check_log_of(&path, segment.log_path())?;
        let profile = if config.is_scratch() {
            LogProfile::SCRATCH
        } else {
            LogProfile::DURABLE
        };
        let (store, mut recovered) = LogStore::open(&path, profile)?;
        let corrupt = |source| store.corrupt(source);
        let space = Space::new(config.k(), config.n()).expect("mcomp.cfg has a valid space");
        let log_id = recovered.log_id(space).map_err(corrupt)?;
        if log_id != 0 && segment.log_id() != 0 && log_id != segment.log_id() {
            return Err(MetadataError::OtherCluster { path });
        }
        let is_new_memory = segment.replica_state() == ReplicaState::Unknown;
        // Memory that replaces lost memory also looks new, but it proves that the cluster has run
        // before.
        let has_run = is_invited || !is_new_memory || segment.memory_state() == MemoryState::Lost;
        // An empty log counts as lost, rather than new, if the server has run before. Records in
        // the write-ahead log that the database knows nothing about also prove that, because they
        // must be from an earlier database.
        recovered.is_lost =
            log_id == 0 && (has_run || (recovered.hard_state.term == 0 && was_log_used(&path)));
        let address = config.servers()[id as usize].address.to_string();
        if log_id == 0 && !recovered.is_lost {
            check_former_id(config, id, &address)?;
        }
        store.set_address(&address)?;
        let applied = if log_id == 0 {
            0
        } else {
            segment.applied_index(log_id)
        };
        let last = recovered.last_index();
        let is_old_copy = applied > last && !recovered.disk.has_left;
        // We accept no request for an allocation until we have replayed the log up to the segment's
        // `ended` index, the last entry that freed memory here. That entry is known to be
        // committed, so we replay it without waiting for a leader.
        let applied = applied.max(segment.ended_index(log_id)).min(last);
        recovered.was_applied_up_to(applied);
        let node_config = NodeConfig {
            id,
            space,
            listed: config.servers().iter().map(location_of).collect(),
            replicas: config.replicas(),
            spread: config.metadata().placement == AllocationPolicy::Spread,
            compaction: profile.compaction,
            unix_ms: unix_ms(),
        };
        let mut node = Node::new(node_config, recovered, random()).map_err(corrupt)?;
        if is_old_copy {
            // The memory has seen entries that the log lacks, so the log was rolled back. It might
            // have forgotten votes too, so we must rejoin Raft as a new member.
            tracing::warn!(
                path = %path.display(),
                last,
                "the log is an old copy: this server takes a new disk id"
            );
            node.leave_log(node.state().members().position.log_number);
        }
        let applied = if node.has_log() { applied } else { 0 };
        segment.set_log_path(&std::path::absolute(&path).unwrap_or(path));
        Ok(OpenLog {
            id,
            store,
            node,
            applied,
        })
    }

    /// Fails if this machine is a clone of a server that is still running. To the cluster, the
    /// clone would look like the original at a new address, and it would take over with stale
    /// memory.
    fn check_no_original(&self, connector: &PeerConnector) -> Result<(), MetadataError> {
        let disk = self.node.peer().disk;
        let Some((_, record)) = self.members().process(self.id, disk) else {
            return Ok(());
        };
        let address = &record.location.address;
        if address != connector.book.own_address() && connector.has_twin_at(address, disk) {
            return Err(MetadataError::Copy {
                path: self.store.path().to_owned(),
                address: address.clone(),
            });
        }
        Ok(())
    }

    /// Returns the cluster's server list as of the last entry in the recovered state.
    pub(crate) fn members(&self) -> &MembersReport {
        self.node.state().members()
    }

    /// Returns whether the log says that this server has been removed from the cluster. The process
    /// then serves no memory, and only takes part in Raft until it is no longer needed.
    pub(crate) fn is_removed(&self, segment: &Segment) -> bool {
        self.members().has_removed(
            self.node.peer().disk,
            Uuid::from_bytes(segment.segment_id()),
        )
    }

    /// Returns whether any log entry has been applied. Until then, the number of servers is known
    /// only from mcomp.cfg.
    pub(crate) fn has_begun(&self) -> bool {
        self.node.state().index() > 0
    }

    /// Returns the assignment of blocks to servers for the given number of replicas.
    pub(crate) fn placement(&self, replicas: u32) -> Result<ReplicaPlacement, MetadataError> {
        let shape = self.members().shape;
        let what = || {
            CorruptState::Contradiction(format!("{replicas} replicas of each block, and {shape:?}"))
        };
        ReplicaPlacement::new(shape, replicas).ok_or_else(|| self.corrupt(what()))
    }

    /// Builds the error that reports this log's contents as corrupt.
    pub(crate) fn corrupt(&self, source: CorruptState) -> MetadataError {
        self.store.corrupt(source)
    }
}

/// Reassembly buffer for a Raft message that arrives in several fragments.
#[derive(Debug, Default)]
pub(crate) struct PeerInbox {
    bytes: Vec<u8>,
}

impl PeerInbox {
    /// Returns the number of buffered bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

impl Metadata {
    /// Replays the committed entries of `log`, and starts the metadata threads.
    pub(crate) fn start(
        config: &Config,
        log: OpenLog,
        context: MetadataContext,
        connector: PeerConnector,
        spawn: SpawnThread,
    ) -> Result<Metadata, StartError> {
        log.check_no_original(&connector)?;
        let OpenLog {
            id,
            store,
            node,
            applied: applied_index,
            ..
        } = log;
        let space = node.state().space();
        let has_log = node.has_log();
        let (events, received) = sync_channel(QUEUE);
        let fences = Arc::<FenceTable>::default();
        let first = u64::from(id) * space.k();
        let own = first..first + space.k();
        let applied = Arc::<AppliedTracker>::default();
        let peers = Arc::new(PeerStates::new(id, config.n()));
        let transport = RaftTransport::new(
            id,
            events.clone(),
            connector.clone(),
            Arc::clone(&peers),
            spawn,
        );
        let (applier, batches) = Applier::new(
            id,
            own,
            &context,
            Arc::clone(&fences),
            Arc::clone(&applied),
            transport.clone(),
            events.clone(),
        );
        let mut driver = driver::Driver::new(
            node,
            store,
            batches,
            transport.clone(),
            Arc::clone(&applied),
            context,
        );
        let status = driver.status();

        let (seeds_waker, seeds_wakes) = sync_channel(1);
        let ask_seeds = {
            let status = Arc::clone(&status);
            let events = events.clone();
            move || seeds::run(&connector, &status, &events, &seeds_wakes, has_log)
        };
        let seeds_waker = Mutex::new(Some(seeds_waker));
        let metadata = Metadata {
            events,
            fences,
            id,
            applied,
            newest: Mutex::default(),
            failed_to_catch_up: Mutex::default(),
            threads: Mutex::default(),
            seeds_waker,
            transport,
            status,
            peers,
        };
        let applier =
            spawn("raft-apply", Box::new(move || applier.run())).map_err(StartError::Thread)?;
        metadata.threads.lock().push(applier);
        if let Err(error) = driver.begin() {
            // Dropping the driver closes the applier's channel, so that thread exits and can be
            // joined.
            drop((driver, received));
            return Err(error.into());
        }
        metadata
            .fences
            .wait_for_fences_of(applied_index, LOG_TIMEOUT.get());
        let driver =
            spawn("raft", Box::new(move || driver.run(&received))).map_err(StartError::Thread)?;
        metadata.threads.lock().push(driver);
        let seeds = spawn("seeds", Box::new(ask_seeds)).map_err(StartError::Thread)?;
        metadata.threads.lock().push(seeds);
        Ok(metadata)
    }

    /// Submits a command and waits for its result.
    pub(crate) fn command(&self, request: CommandRequest) -> Result<CommandReply, RequestError> {
        let (sender, result) = sync_channel(1);
        self.wait(
            DriverEvent::Command(request, ReplyTarget::Thread(sender)),
            &result,
        )
    }

    /// Submits a command without waiting. The thread that learns the result sends it to the client
    /// through `reply`.
    pub(crate) fn submit(&self, request: CommandRequest, reply: DeferredReply) {
        let event = DriverEvent::Command(request, ReplyTarget::Client(reply));
        let (event, error) = match self.events.try_send(event) {
            Ok(()) => return,
            Err(TrySendError::Full(event)) => (event, queue_full()),
            Err(TrySendError::Disconnected(event)) => (event, driver_exited()),
        };
        if let DriverEvent::Command(_, target) = event {
            target.reply(Err(CommandError {
                status: error.status,
                message: error.message,
            }));
        }
    }

    /// Returns a non-blocking callback that closes the session of a process that has exited.
    pub(crate) fn session_closer(&self) -> impl Fn(u128) + Send + Sync + use<> {
        let events = self.events.clone();
        move |id| {
            let session = Uuid::from_u128(id);
            let (sender, _) = sync_channel(1);
            // Best effort: if the command is lost, the session expires anyway.
            let _ = events.try_send(DriverEvent::Command(
                CommandRequest::closing(session),
                ReplyTarget::Thread(sender),
            ));
        }
    }

    /// Asks the leader to send all committed entries now, in case this server is a learner that
    /// normally receives them in delayed batches. Does not wait.
    pub(crate) fn hurry(&self) {
        // If the queue is full, the entries simply arrive with the leader's next tick.
        let _ = self.events.try_send(DriverEvent::Hurry);
    }

    /// Returns the handle through which snapshot cuts read the log index and pause allocations.
    pub(crate) fn log_control(&self) -> LogControl {
        LogControl {
            events: self.events.clone(),
            index: Arc::clone(&self.status.index),
        }
    }

    /// Sends this server's health report to all connected Raft peers immediately.
    pub(crate) fn report_health(&self) {
        self.transport.report_health();
    }

    /// Submits a query and waits for the result. Queries are linearizable, except for those about
    /// this server's local state.
    pub(crate) fn query(&self, query: Query) -> Result<QueryResult, RequestError> {
        let (sender, result) = sync_channel(1);
        self.wait(DriverEvent::Query(query, sender), &result)
    }

    /// Waits until this server's table of live allocations and fencing tokens reflects every
    /// committed log entry. Returns false on timeout.
    pub(crate) fn catch_up(&self, timeout: Duration) -> bool {
        if self
            .failed_to_catch_up
            .lock()
            .is_some_and(|at| at.elapsed() < CATCH_UP_DELAY)
        {
            return false;
        }
        let began = Instant::now();
        let left = || timeout.saturating_sub(began.elapsed());
        let query = |query| {
            let (sender, result) = sync_channel(1);
            self.wait_at_most(left(), DriverEvent::Query(query, sender), &result)
        };
        // The first query is a linearizable read, so when it returns, our node has applied
        // everything that was committed before the call. The second query tells us that index.
        if query(Query::Members).is_ok()
            && let Ok(QueryResult::Consensus(report)) = query(Query::Consensus)
            && self.fences.wait_for_fences_of(report.applied, left())
        {
            return true;
        }
        *self.failed_to_catch_up.lock() = Some(Instant::now());
        false
    }

    fn wait<T>(
        &self,
        event: DriverEvent,
        result: &Receiver<Result<T, CommandError>>,
    ) -> Result<T, RequestError> {
        self.wait_at_most(LOG_TIMEOUT.get(), event, result)
    }

    fn wait_at_most<T>(
        &self,
        timeout: Duration,
        event: DriverEvent,
        result: &Receiver<Result<T, CommandError>>,
    ) -> Result<T, RequestError> {
        match self.events.try_send(event) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => return Err(queue_full()),
            Err(TrySendError::Disconnected(_)) => return Err(driver_exited()),
        }
        match result.recv_timeout(timeout) {
            Ok(result) => result.map_err(|error| RequestError::new(error.status, error.message)),
            Err(RecvTimeoutError::Disconnected) => Err(driver_exited()),
            Err(RecvTimeoutError::Timeout) => Err(RequestError::new(
                METADATA_TIMEOUT.status,
                METADATA_TIMEOUT.message,
            )),
        }
    }

    /// Executes a step of `mcomp member recover`.
    pub(crate) fn recover(&self, step: RecoverStep) -> Result<LogReport, RequestError> {
        let (sender, result) = sync_channel(1);
        self.wait_at_most(
            RECOVER_TIMEOUT.get(),
            DriverEvent::Recover(step, sender),
            &result,
        )
    }

    /// Adopts the server list of a cluster that has invited this process to join, and wakes the
    /// thread that polls those servers.
    pub(crate) fn adopt_invitation(&self, list: &MembersReport) {
        self.transport.adopt_list(list);
        if let Some(seeds) = &*self.seeds_waker.lock() {
            let _ = seeds.try_send(());
        }
    }

    /// Waits until the log entries up to `index` have been applied to this server's memory, or at
    /// least to the addresses `within`. Fails on timeout, or if the memory moves to another
    /// process. A timeout is reported as BUSY if we have made progress, so that the client keeps
    /// waiting.
    pub(crate) fn await_index(
        &self,
        index: u64,
        within: Option<&[Range<u64>]>,
        moves: &MoveState,
    ) -> Result<(), RequestError> {
        self.hurry_to(index);
        let progress = self.fences.progress_towards(index, within);
        // On a busy machine each step takes longer, but the client still needs our reply in time.
        let deadline = Instant::now() + LOG_TIMEOUT.get();
        while Instant::now() < deadline {
            moves.check_after_decision()?;
            if self
                .fences
                .wait_for_index(index, within, LOG_TIMEOUT.get() / AWAIT_STEPS)
            {
                return Ok(());
            }
        }
        if self.fences.progress_towards(index, within) != progress {
            return Err(still_zeroing(index));
        }
        let message =
            format!("this server has not applied entry {index} to its memory yet: try again");
        Err(RequestError::new(Status::Unavailable, message))
    }

    /// Prepares the replicated memory of server `home` for its new owners, up to the log entry at
    /// `index`. Normally `home` zeroes its own memory, but any replica can step in, and `home`
    /// later finds the work already done. `within` limits the work to these addresses.
    pub(crate) fn make_ready(
        &self,
        replicas: &Replicas,
        index: u64,
        home: u32,
        within: Option<&[Range<u64>]>,
    ) -> Result<(), RequestError> {
        let not_yet = || {
            let message = "no majority of the replicas has this memory ready yet: try again";
            RequestError::new(Status::Unavailable, message)
        };
        self.hurry_to(index);
        // Wait until we have the entry ourselves, or the list below would be missing its ranges.
        if !self.fences.wait_for_fences_of(index, LOG_TIMEOUT.get()) {
            return Err(not_yet());
        }
        let (sender, result) = sync_channel(1);
        let ranges = match self.wait(DriverEvent::NewOwners(home, sender), &result) {
            // The client would mistake BUSY for progress.
            Err(error) if error.status == Status::Busy => return Err(not_yet()),
            ranges => ranges?,
        };
        let count = ranges.partition_point(|range| range.index <= index);
        let is_wanted =
            |range: &NewOwner| within.is_none_or(|within| range.holds_up(index, within));
        // The peer needs a sign of progress before its request times out.
        let pause_at = Some(Instant::now() + LOG_TIMEOUT.get() / 4);
        match replicas.prepare_ranges(&ranges[..count], is_wanted, pause_at) {
            Some(Preparation::Finished) => Ok(()),
            Some(Preparation::Paused) => Err(still_zeroing(index)),
            None => Err(not_yet()),
        }
    }

    /// Returns the allocated address ranges of the table that a restore has uploaded.
    pub(crate) fn incoming_ranges(&self) -> Result<Vec<Range<u64>>, RequestError> {
        let (sender, result) = sync_channel(1);
        self.wait(DriverEvent::IncomingRanges(sender), &result)
    }

    /// Asks the leader to send entries right away if we don't have the entry at `index` yet.
    fn hurry_to(&self, index: u64) {
        if self.fences.known() < index {
            self.hurry();
        }
    }

    /// Handles one fragment of a peer's message, and dispatches the message once it is complete.
    /// `connection` is the ID of the connection that it arrived on.
    pub(crate) fn receive(
        &self,
        inbox: &mut PeerInbox,
        from: RaftPeer,
        fragment: &PeerFragment<'_>,
        connection: u64,
    ) -> Result<(), RequestError> {
        let malformed = |message: String| RequestError::new(Status::Malformed, message);
        if inbox.bytes.len() + fragment.bytes.len() > limits::MAX_PEER_MESSAGE {
            return Err(RequestError::new(
                Status::TooLarge,
                "a message about the metadata is too long",
            ));
        }
        // All fragments but the last must be full, so that a peer can't drag out a message forever
        // by sending tiny pieces.
        if fragment.more && fragment.bytes.len() != limits::MAX_PEER_PART {
            return Err(malformed(format!(
                "a fragment of {} bytes that is not the last",
                fragment.bytes.len()
            )));
        }
        inbox.bytes.extend_from_slice(fragment.bytes);
        if fragment.more {
            return Ok(());
        }
        let bytes = std::mem::take(&mut inbox.bytes);
        let message = PeerMessage::decode(&bytes, from, self.id)
            .map_err(|error| malformed(error.to_string()))?;
        self.check_newest(from, connection)?;
        // During a move, two processes share a server ID. Only the one that currently is the server
        // can speak for the server's health and memory.
        let is_current = self.transport.is_current(from);
        if is_current {
            let state = if let PeerMessage::Alive(state) = &message {
                Some(*state)
            } else {
                None
            };
            self.peers.heard_from(from.server, state);
        }
        match message {
            PeerMessage::Applied(index) if is_current => {
                self.applied.set_applied(from.server, index)
            }
            PeerMessage::Unwell { servers, unwell } => {
                self.peers.receive_list(from.server, servers, &unwell)
            }
            PeerMessage::Alive(_) | PeerMessage::Applied(_) => {}
            message => self
                .events
                .send(DriverEvent::Peer(from, message))
                .map_err(|_| driver_exited())?,
        }
        Ok(())
    }

    /// Rejects a message that arrived on `connection` if its sender has opened a newer connection
    /// since.
    fn check_newest(&self, from: RaftPeer, connection: u64) -> Result<(), RequestError> {
        let mut newest = self.newest.lock();
        let first = RaftPeer { disk: 0, ..from };
        let last = RaftPeer {
            disk: u64::MAX,
            ..from
        };
        let disks = newest.range(first..=last);
        if disks.clone().count() > MAX_DISKS
            && let Some((&oldest, _)) = disks.min_by_key(|(_, connection)| **connection)
        {
            newest.remove(&oldest);
        }
        let last = newest.entry(from).or_default();
        if connection < *last {
            let message = "the same server has opened a newer connection";
            return Err(RequestError::new(Status::Malformed, message));
        }
        *last = connection;
        Ok(())
    }

    /// Stops and joins the metadata threads, which closes the log.
    pub(crate) fn stop(&self) {
        self.status.stop();
        self.peers.wake();
        self.seeds_waker.lock().take();
        // Wake the driver. If its queue is full, it is awake anyway.
        let _ = self.events.try_send(DriverEvent::Stop);
        self.transport.stop();
        for thread in self.threads.lock().drain(..) {
            // If the thread panicked, it has already printed the reason.
            let _ = thread.join();
        }
    }
}

impl MetadataAccess for Metadata {
    fn command(&self, request: CommandRequest) -> Result<CommandReply, RequestError> {
        Metadata::command(self, request)
    }
}

impl Drop for Metadata {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Converts a server's entry in mcomp.cfg to the location that the log records.
fn location_of(entry: &ServerEntry) -> ServerLocation {
    let snapshot_address = entry.snapshot.as_ref().map(ToString::to_string);
    ServerLocation {
        address: entry.address.to_string(),
        snapshot_address,
        zone: entry.zone.clone(),
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64
}

/// Builds the reply to an AWAIT for entry `index` that has made progress, but isn't done.
fn still_zeroing(index: u64) -> RequestError {
    let message = format!("this server is still zeroing memory for entry {index}: try again");
    RequestError::new(Status::Busy, message)
}

fn queue_full() -> RequestError {
    RequestError::new(
        Status::Busy,
        "too many requests wait for the metadata: try again",
    )
}

fn driver_exited() -> RequestError {
    RequestError::new(
        Status::Unavailable,
        "this server takes no part in the metadata any more: see its log",
    )
}

/// Returns a source of unpredictable random numbers. Every log entry needs one, so we fetch them
/// from the operating system in bulk.
fn random() -> Random {
    let mut pool = [0; 2048];
    let mut used = pool.len();
    Box::new(move || {
        if used == pool.len() {
            getrandom::fill(&mut pool).expect("the operating system has random numbers");
            used = 0;
        }
        let bits = pool[used..used + 16].try_into().expect("16 bytes");
        used += 16;
        u128::from_le_bytes(bits)
    })
}
