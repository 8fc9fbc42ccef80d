//! Allocations, sessions, leases and locks, replicated with Raft (crate `consensus`).
//!
//! One thread runs the Raft node (`driver`), one applies committed entries to the memory (`apply`),
//! and one for each link sends messages (`raft_transport`). Another one asks the seeds (`seeds`). A
//! connection's thread submits a command or a query and waits for the reply until a timeout. After
//! a timeout the client resends the command to any server. It is executed at most once.
//!
//! The crate `meta` executes the commands, and ends leases and sessions.

mod apply;
mod block_uses;
mod driver;
mod fences;
mod freed;
mod peers;
mod pending;
mod raft_transport;
mod removal_check;
mod seeds;
mod store;
mod version;
mod wal;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use mcomp_config::{AllocationPolicy, Config, ServerEntry};
use mcomp_consensus::{Compaction, Node, NodeConfig, PeerMessage, RaftPeer, Random};
use mcomp_meta::{CommandError, CorruptState};
use mcomp_pager::Pager;
use mcomp_shm::{MemoryState, ReplicaState, Segment};
use mcomp_wire::members::ServerLocation;
use mcomp_wire::meta::{
    CommandReply, CommandRequest, MembersReport, PeerFragment, Query, QueryResult,
};
use mcomp_wire::recover::{LogReport, RecoverStep};
use mcomp_wire::versions::VersionRange;
use mcomp_wire::{ReplicaPlacement, Space, Status, limits};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::connections::Connections;
use crate::error::{MetadataError, StartError};
use crate::memory::RequestError;
use crate::move_state::MoveState;
use crate::options::{OnGrown, OnMoved, OnRemoved};
use crate::peers::peer_connect::PeerConnector;
use crate::replica::{MetadataAccess, NewOwner, Replicas};
use crate::session::deferred_reply::{DeferredReply, METADATA_TIMEOUT, TIMEOUT};
use crate::threads::SpawnThread;

use apply::Applier;
use driver::DriverStatus;
use fences::FenceTable;
use peers::PeerStates;
use pending::{AppliedTracker, ReplyTarget};
use raft_transport::RaftTransport;
use store::LogStore;
pub use store::{is_reading_damage, look_at_log};
pub use version::{check_noted_version, noted_version};

/// Maximum number of events that wait for the driver.
const QUEUE: usize = 1024;
/// Time after a failure in which a server does not try again to catch up. Otherwise each frame of a
/// long write would wait.
const CATCH_UP_DELAY: Duration = Duration::from_secs(1);
/// Number of times that a wait for an entry looks at the gate of a move.
const AWAIT_STEPS: u32 = 50;
/// Time for a step of a recovery, which may apply a whole log and store its state.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of disks of one server whose newest connection is known.
const MAX_DISKS: usize = 8;

/// Checks that a server finds the log of its memory, which is at `known`, also at `path`.
///
/// # Errors
/// [`MetadataError::Elsewhere`].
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

/// Whether the log at `path` was ever written. Its server may have it open.
pub(crate) fn was_log_used(path: &Path) -> bool {
    wal::has_records(&path.with_extension("journal"))
}

/// Rejects a new server at the address of another one, whose files are still on this machine:
/// servers have changed places in mcomp.cfg, and their memory would be lost.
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

/// Input of the driver.
pub(crate) enum DriverEvent {
    Command(CommandRequest, ReplyTarget),
    Query(Query, SyncSender<Result<QueryResult, CommandError>>),
    /// Asks for the ranges in a server's part of the memory that got a new owner, in log order.
    NewOwners(u32, SyncSender<Result<Vec<NewOwner>, CommandError>>),
    /// The applier has skipped entries, and needs the whole state.
    WholeState,
    Peer(RaftPeer, PeerMessage),
    Recover(RecoverStep, SyncSender<Result<LogReport, CommandError>>),
    /// The reply of a seed.
    Heard {
        list: Box<MembersReport>,
        is_ready: bool,
    },
    /// The seeds have been asked for the first time.
    SeedsAsked,
    /// A connection to this address has begun.
    Connected(String, RaftPeer),
    Disconnected(String, RaftPeer),
    /// A thread waits for an entry, which a lazy learner must ask for.
    Hurry,
    /// A Raft snapshot was dropped.
    Unreachable(RaftPeer),
    /// An attempt to connect to this server has failed.
    Refused(u32),
    Stop,
}

/// Whether a server has the log of the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum LogStatus {
    /// The server has the log.
    Joined,
    /// No server that can be reached has had a log.
    New,
    /// The server has no log, and waits for the other servers.
    Waiting,
    /// Too many servers have lost the log, so they wait for a recovery.
    Lost,
    /// The log cannot be written, or is invalid.
    Stuck,
}

/// The metadata of a running server.
#[derive(Debug)]
pub(crate) struct Metadata {
    events: SyncSender<DriverEvent>,
    pub(crate) fences: Arc<FenceTable>,
    id: u32,
    applied: Arc<AppliedTracker>,
    /// Id of the newest connection of each other process. Messages over an older one are rejected.
    /// Taken alone.
    newest: Mutex<BTreeMap<RaftPeer, u64>>,
    /// Time of the last failure to catch up. Taken alone.
    failed_to_catch_up: Mutex<Option<Instant>>,
    /// Taken alone. Held while threads start and end.
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Wakes the thread that asks the seeds, and is dropped to end it. Taken alone.
    seeds_run: Mutex<Option<SyncSender<()>>>,
    transport: RaftTransport,
    pub(crate) status: Arc<DriverStatus>,
    pub(crate) peers: Arc<PeerStates>,
}

/// The log of a server before its threads start.
pub(crate) struct OpenLog {
    id: u32,
    store: LogStore,
    node: Node,
    /// Last entry that was applied to the memory.
    applied: u64,
}

/// The parts of a server on which the metadata acts.
pub(crate) struct MetadataContext {
    pub(crate) segment: Arc<Segment>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) replicas: Option<Arc<Replicas>>,
    pub(crate) pager: Option<Arc<Pager>>,
    /// See [`OpenLog::is_removed`].
    pub(crate) is_removed: bool,
    pub(crate) moves: Arc<MoveState>,
    pub(crate) on_grown: Option<OnGrown>,
    pub(crate) on_moved: Option<OnMoved>,
    pub(crate) on_removed: Option<OnRemoved>,
    pub(crate) versions: VersionRange,
}

impl OpenLog {
    /// Opens the log of server `id`. A server that `is_invited` by another cluster deletes its log,
    /// and founds no new one.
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
        let (store, mut recovered) = LogStore::open(&path)?;
        let corrupt = |source| MetadataError::Corrupt {
            path: path.clone(),
            source,
        };
        let space = Space::new(config.k(), config.n()).expect("mcomp.cfg has a valid space");
        let log_id = recovered.log_id(space).map_err(corrupt)?;
        if log_id != 0 && segment.log_id() != 0 && log_id != segment.log_id() {
            return Err(MetadataError::OtherCluster { path });
        }
        let is_new_memory = segment.life() == ReplicaState::Unknown;
        // Lost memory is new, but the cluster is not.
        let has_run = is_invited || !is_new_memory || segment.memory_state() == MemoryState::Lost;
        // Records that the database does not know are those of an earlier one.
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
        // The server accepts no generation before it has the entry `ended`. That must not need a
        // leader.
        let applied = applied.max(segment.ended_index(log_id)).min(last);
        recovered.was_applied_up_to(applied);
        if config.metadata().has_quarantine {
            tracing::warn!(
                "metadata.quarantine has no effect, because servers check each request: remove it"
            );
        }
        let node_config = NodeConfig {
            id,
            space,
            listed: config.servers().iter().map(location_of).collect(),
            replicas: config.replicas(),
            spread: config.metadata().placement == AllocationPolicy::Spread,
            compaction: Compaction::default(),
            unix_ms: unix_ms(),
        };
        let mut node = Node::new(node_config, recovered, random()).map_err(corrupt)?;
        if is_old_copy {
            // Votes of this server may be missing too.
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

    /// Rejects the disk of a cloned machine. It would look like its server at a new address, and
    /// take over with old memory.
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

    /// Servers of the cluster as of the last known entry.
    pub(crate) fn members(&self) -> &MembersReport {
        self.node.state().members()
    }

    /// Whether the log has removed this server. The process then only takes part in Raft, until it
    /// may end.
    pub(crate) fn is_removed(&self, segment: &Segment) -> bool {
        self.members().has_removed(
            self.node.peer().disk,
            Uuid::from_bytes(segment.segment_id()),
        )
    }

    /// Whether an entry was applied. Before that, only mcomp.cfg says how many servers there are.
    pub(crate) fn has_begun(&self) -> bool {
        self.node.state().index() > 0
    }

    /// Placement of the blocks on the servers, with this number of replicas.
    pub(crate) fn placement(&self, replicas: u32) -> Result<ReplicaPlacement, MetadataError> {
        let shape = self.members().shape;
        let what = || {
            CorruptState::Contradiction(format!("{replicas} replicas of each block, and {shape:?}"))
        };
        ReplicaPlacement::new(shape, replicas).ok_or_else(|| self.corrupt(what()))
    }

    /// Makes an error about the contents of this log.
    pub(crate) fn corrupt(&self, source: CorruptState) -> MetadataError {
        self.store.corrupt(source)
    }
}

/// Bytes of an incomplete message of another server.
#[derive(Debug, Default)]
pub(crate) struct PeerInbox {
    bytes: Vec<u8>,
}

impl PeerInbox {
    /// Number of bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

impl Metadata {
    /// Starts the threads.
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

        let (seeds_run, seeds_wakes) = sync_channel(1);
        let ask_seeds = {
            let status = Arc::clone(&status);
            let events = events.clone();
            move || seeds::run(&connector, &status, &events, &seeds_wakes, has_log)
        };
        let seeds_run = Mutex::new(Some(seeds_run));
        let metadata = Metadata {
            events,
            fences,
            id,
            applied,
            newest: Mutex::default(),
            failed_to_catch_up: Mutex::default(),
            threads: Mutex::default(),
            seeds_run,
            transport,
            status,
            peers,
        };
        let applier =
            spawn("raft-apply", Box::new(move || applier.run())).map_err(StartError::Thread)?;
        metadata.threads.lock().push(applier);
        if let Err(error) = driver.begin() {
            // The applier ends with the last sender of batches.
            drop((driver, received));
            return Err(error.into());
        }
        metadata.fences.wait_for_fences_of(applied_index, TIMEOUT);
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

    /// Submits a command whose result `reply` sends. Does not wait.
    pub(crate) fn submit(&self, request: CommandRequest, reply: DeferredReply) {
        let event = DriverEvent::Command(request, ReplyTarget::Client(reply));
        let (event, error) = match self.events.try_send(event) {
            Ok(()) => return,
            Err(TrySendError::Full(event)) => (event, queue_full()),
            Err(TrySendError::Disconnected(event)) => (event, driver_ended()),
        };
        if let DriverEvent::Command(_, target) = event {
            target.reply(Err(CommandError {
                status: error.status,
                message: error.message,
            }));
        }
    }

    /// Returns a function that closes the session of a process that has ended. It does not wait.
    pub(crate) fn session_closer(&self) -> impl Fn(u128) + Send + Sync + use<> {
        let events = self.events.clone();
        move |id| {
            let session = Uuid::from_u128(id);
            let (sender, _) = sync_channel(1);
            // If the command fails, the session expires.
            let _ = events.try_send(DriverEvent::Command(
                CommandRequest::closing(session),
                ReplyTarget::Thread(sender),
            ));
        }
    }

    /// Makes a lazy learner ask the leader for all entries. Does not wait.
    pub(crate) fn hurry(&self) {
        // With a full queue, the entries come with the leader's next tick.
        let _ = self.events.try_send(DriverEvent::Hurry);
    }

    /// Sends the report of health over all links now.
    pub(crate) fn report_health(&self) {
        self.transport.report_health();
    }

    /// Submits a query and waits for its result, which is up to date.
    pub(crate) fn query(&self, query: Query) -> Result<QueryResult, RequestError> {
        let (sender, result) = sync_channel(1);
        self.wait(DriverEvent::Query(query, sender), &result)
    }

    /// Waits until this server has the fences of all committed entries. Returns false after the
    /// timeout.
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
        // After the first query, the node has applied what was committed before.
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
        self.wait_at_most(TIMEOUT, event, result)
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
            Err(TrySendError::Disconnected(_)) => return Err(driver_ended()),
        }
        match result.recv_timeout(timeout) {
            Ok(result) => result.map_err(|error| RequestError::new(error.status, error.message)),
            Err(RecvTimeoutError::Disconnected) => Err(driver_ended()),
            Err(RecvTimeoutError::Timeout) => Err(RequestError::new(
                METADATA_TIMEOUT.status,
                METADATA_TIMEOUT.message,
            )),
        }
    }

    /// Executes a step of `mcomp member recover`.
    pub(crate) fn recover(&self, step: RecoverStep) -> Result<LogReport, RequestError> {
        let (sender, result) = sync_channel(1);
        self.wait_at_most(RECOVER_TIMEOUT, DriverEvent::Recover(step, sender), &result)
    }

    /// Takes the addresses in the list of an invitation, and asks the server there.
    pub(crate) fn ask_server_of(&self, list: &MembersReport) {
        self.transport.follow(list);
        if let Some(seeds) = &*self.seeds_run.lock() {
            let _ = seeds.try_send(());
        }
    }

    /// Waits until the entry at `index` was applied to this server's memory, unless that memory
    /// moves away.
    pub(crate) fn await_index(&self, index: u64, moves: &MoveState) -> Result<(), RequestError> {
        self.hurry_to(index);
        for _ in 0..AWAIT_STEPS {
            moves.hold()?;
            if self.fences.wait_for_index(index, TIMEOUT / AWAIT_STEPS) {
                return Ok(());
            }
        }
        let message =
            format!("this server has not applied entry {index} to its memory yet: try again");
        Err(RequestError::new(Status::Unavailable, message))
    }

    /// Applies the entries up to `index` to the memory of server `home`, in its place. That server
    /// later finds the work done.
    pub(crate) fn make_ready(
        &self,
        replicas: &Replicas,
        index: u64,
        home: u32,
    ) -> Result<(), RequestError> {
        let not_yet = || {
            let message = "no majority of the replicas has this memory ready yet: try again";
            RequestError::new(Status::Unavailable, message)
        };
        self.hurry_to(index);
        // Before this server has the entry, the list below would lack its ranges.
        if !self.fences.wait_for_fences_of(index, TIMEOUT) {
            return Err(not_yet());
        }
        let (sender, result) = sync_channel(1);
        let ranges = self.wait(DriverEvent::NewOwners(home, sender), &result)?;
        let count = ranges.partition_point(|range| range.index <= index);
        if replicas.prepare_in_order(&ranges[..count]) {
            Ok(())
        } else {
            Err(not_yet())
        }
    }

    /// Asks the leader for the entry at `index`, unless this server has it.
    fn hurry_to(&self, index: u64) {
        if self.fences.known() < index {
            self.hurry();
        }
    }

    /// Receives a fragment of another server's message over the connection with this id.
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
        // Only the last fragment is shorter, so that a message does not take for ever.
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
        // Another process with the same server id has neither the health nor the memory of the
        // server.
        let is_present = self.transport.is_present(from);
        if is_present {
            let state = if let PeerMessage::Alive(state) = &message {
                Some(*state)
            } else {
                None
            };
            self.peers.heard_from(from.server, state);
        }
        match message {
            PeerMessage::Applied(index) if is_present => {
                self.applied.set_applied(from.server, index)
            }
            PeerMessage::Unwell { servers, unwell } => {
                self.peers.receive_list(from.server, servers, &unwell)
            }
            PeerMessage::Alive(_) | PeerMessage::Applied(_) => {}
            message => self
                .events
                .send(DriverEvent::Peer(from, message))
                .map_err(|_| driver_ended())?,
        }
        Ok(())
    }

    /// Rejects a message if its sender has opened a newer connection.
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

    /// Ends the threads and closes the log.
    pub(crate) fn stop(&self) {
        self.status.stop();
        self.peers.wake();
        self.seeds_run.lock().take();
        // This wakes the driver. With a full queue it is awake.
        let _ = self.events.try_send(DriverEvent::Stop);
        self.transport.stop();
        for thread in self.threads.lock().drain(..) {
            // A thread that panicked has printed the reason.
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

/// The location of a server according to mcomp.cfg.
fn location_of(entry: &ServerEntry) -> ServerLocation {
    let snapshot_address = entry.snapshot.as_ref().map(ToString::to_string);
    ServerLocation {
        address: entry.address.to_string(),
        snapshot_address,
        zone: entry.zone.clone(),
    }
}

/// The time of day in milliseconds since 1970.
fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64
}

fn queue_full() -> RequestError {
    RequestError::new(
        Status::Busy,
        "too many requests wait for the metadata: try again",
    )
}

fn driver_ended() -> RequestError {
    RequestError::new(
        Status::Unavailable,
        "this server takes no part in the metadata any more: see its log",
    )
}

/// Returns a source of unpredictable bits. Each entry of the log needs some, so they are taken from
/// the operating system in larger amounts.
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
