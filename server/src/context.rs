//! The state shared by all threads of a server, and the checks that decide whether a handshake or a
//! data request is accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use mcomp_config::Config;
use mcomp_net::tls::Tls;
use mcomp_net::{
    AcceptError, HandshakeLimiter, HandshakeSlots, Rejection, Watchdog, WatchdogLimits,
};
use mcomp_pager::{LeaseRules, Pager};
use mcomp_shm::{BlockUse, MemoryState, ReplicaState, SavedMemory, Segment};
use mcomp_wire::control::{Hello, Introduction, Launch, RunningSettings, features};
use mcomp_wire::meta::Fence;
use mcomp_wire::timeouts::LOG_TIMEOUT;
use mcomp_wire::versions::VersionRange;
use mcomp_wire::{
    ClusterSize, Generation, Header, Mismatch, ReplicaPlacement, Request, Space, Status, flags,
};
use parking_lot::{Condvar, Mutex};

use crate::connections::{ConnectionGuard, Connections};
use crate::counters::LiveCounters;
use crate::cut_participant::CutParticipant;
use crate::cut_participant::final_pause::FinalPause;
use crate::error::{StartError, size_advice};
use crate::launch;
use crate::memory::{DataError, Memory, RequestError};
use crate::metadata::{FINAL_PAUSE_MESSAGE, Metadata, MetadataContext, OpenLog};
use crate::move_state::MoveState;
use crate::oplog::OpLog;
use crate::options::{OnInvited, ServerOptions};
use crate::outgoing_copy::OutgoingCopy;
use crate::peers::peer_connect::PeerConnector;
use crate::preflight::default_connections;
use crate::replica::Replicas;
use crate::reservations::Reservations;
use crate::restore::Restores;
use crate::session::buffers::Budget;
use crate::session::progress_records::ProgressRecords;
use crate::session::reply_cache::ReplyCaches;
use crate::session::waiters::Waiters;
use crate::threads::SpawnThread;

/// The state shared by all threads of a server.
#[derive(Debug)]
pub(crate) struct ServerContext {
    pub(crate) id: u32,
    /// Whether this server had already been removed from the cluster when it started. See
    /// [`OpenLog::is_removed`].
    pub(crate) is_removed: bool,
    pub(crate) segment: Arc<Segment>,
    pub(crate) memory: Memory,
    pub(crate) cuts: Arc<CutParticipant>,
    pub(crate) final_pause: FinalPause,
    /// The [`size_advice`] for a cut that runs out of memory.
    pub(crate) size_advice: &'static str,
    pub(crate) restores: Restores,
    pub(crate) moves: Arc<MoveState>,
    /// The state of the copy, while this server's memory is being moved to another process.
    pub(crate) outgoing: Mutex<Option<OutgoingCopy>>,
    pub(crate) on_invited: Option<OnInvited>,
    pub(crate) reply_caches: ReplyCaches,
    pub(crate) progress_records: ProgressRecords,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) metadata: Metadata,
    /// Held while a connection checks the cluster's first allocation, which includes waiting for
    /// the other servers. It guards no data, and their replies don't need it.
    pub(crate) first_allocation: Mutex<()>,
    pub(crate) connector: PeerConnector,
    /// Replicates blocks between servers. `None` if the memory is unreplicated.
    pub(crate) replicas: Option<Arc<Replicas>>,
    /// Serves programs that map the memory. `None` if the memory is replicated.
    pub(crate) pager: Option<Arc<Pager>>,
    /// `None` unless the segment takes its memory on demand.
    pub(crate) reservations: Option<Arc<Reservations>>,
    pub(crate) counters: Arc<LiveCounters>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) watchdog: Watchdog,
    pub(crate) oplog: Option<OpLog>,
    /// The keys that peers authenticate with. `None` if the cluster has no secret.
    pub(crate) tls: Option<Tls>,
    pub(crate) handshakes: HandshakeLimiter,
    pub(crate) handshake_slots: HandshakeSlots,
    /// How long a connection's thread busy-polls for the next request before it blocks.
    pub(crate) spin: Duration,
    pub(crate) cluster: String,
    /// Where we save the memory on disk at shutdown, if the segment's file in `/dev/shm` was
    /// deleted and can't be recreated.
    pub(crate) saved: SavedMemory,
    /// The cluster's address space, excluding any server that is still being added.
    pub(crate) space: Space,
    /// The number of replicas of each block.
    replica_count: u32,
    /// The number of servers, including one that is still being added.
    servers: u32,
    pub(crate) launch: Launch,
    /// This server's values of the settings that should be the same on all machines. We include
    /// them in status replies, so that `mcomp health` can compare them.
    pub(crate) settings: RunningSettings,
    /// The cluster versions that this server supports.
    pub(crate) versions: VersionRange,
    /// Whether this server has caught up with the committed metadata log since it started, or since
    /// it was last without a Raft leader. Relaxed, because it guards no other data.
    pub(crate) has_caught_up: AtomicBool,
    /// Whether the configuration files on disk were rejected by the last reload. Relaxed, because
    /// it guards no other data.
    pub(crate) has_rejected_reload: AtomicBool,
    pub(crate) started: Instant,
    /// When the server started, as time since the Unix epoch.
    pub(crate) started_unix: Duration,
    /// Set once the server is stopping. Relaxed, because threads only poll it to leave their loops,
    /// and it guards no other data.
    pub(crate) stopping: AtomicBool,
    /// The mutex for the `resume` condition variable, which wakes sleeping threads at shutdown and
    /// when the memory's state changes. It guards no data, but is held while mappings are revoked
    /// because the memory is new or lost.
    pub(crate) pause: Mutex<()>,
    pub(crate) resume: Condvar,
}

/// The files that a server opens or loads before it starts serving.
pub(crate) struct OpenedFiles {
    pub(crate) oplog: Option<OpLog>,
    pub(crate) tls: Option<Tls>,
    pub(crate) log: OpenLog,
}

/// The credentials that a data request presents for the memory that it accesses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rights {
    /// An ordinary request, with the generation (unique ID) of its allocation and its fencing
    /// token, if it carries them. `known` is the index of the last log entry that this server had
    /// applied before validating them, and `newest_token` the highest token number that it knew
    /// then.
    Client {
        generation: Option<Generation>,
        fence: Option<Fence>,
        known: u64,
        newest_token: u64,
    },
    /// The request is part of a restore. A restore revokes all leases, so it needs no fencing
    /// token.
    Restorer,
}

impl ServerContext {
    pub(crate) fn new(
        config: &Config,
        options: &ServerOptions,
        segment: Arc<Segment>,
        files: OpenedFiles,
        spawn: SpawnThread,
    ) -> Result<ServerContext, StartError> {
        let OpenedFiles { oplog, tls, log } = files;
        let id = options.id;
        let limits = config.limits();
        let members = log.members().clone();
        let is_removed = log.is_removed(&segment);
        if is_removed {
            segment.set_closed_for_removal(true);
        } else if log.has_begun() {
            segment.set_servers(members.shape.servers());
        }
        let space = Space::new(config.k(), members.shape.n).expect("the log has a space");
        let connections = Connections::new(
            limits.max_connections.unwrap_or_else(default_connections),
            limits.max_connections_per_address,
            node_connections(config),
        );
        let exports_metrics = config.servers()[id as usize].http.is_some();
        let counters = Arc::new(LiveCounters::new(exports_metrics, config.slow_request()));
        let snapshot = config.snapshot();
        let watchdog_limits = WatchdogLimits {
            handshake: limits.handshake_timeout,
            frame: limits.frame_timeout,
            write: limits.write_timeout,
            // Clients are allowed to stay idle between requests indefinitely.
            request: Duration::MAX,
        };
        let watchdog = Watchdog::start(watchdog_limits).map_err(StartError::Thread)?;
        let connector = PeerConnector::new(config, id, tls.clone(), Arc::clone(&segment));
        let replicas = match config.replicas() {
            1 => None,
            count => {
                let segment = Arc::clone(&segment);
                let placement = log.placement(count)?;
                Some(Replicas::start(
                    config, options, segment, &members, placement, &connector, spawn,
                )?)
            }
        };
        // Start the pager before anything uses the memory, because programs and remote pagers may
        // still hold blocks that our predecessor on this segment granted them.
        let mapping = config.mapping();
        let rules = LeaseRules {
            lease: mapping.lease,
            give_up: mapping.give_up,
            accepts_loss: mapping.accepts_loss,
        };
        let pager = if replicas.is_none() {
            // Without a secret, other users get in through none of our sockets.
            let users = if tls.is_some() {
                mapping.users.clone()
            } else {
                Vec::new()
            };
            let pager = Pager::start(&segment, rules, users, &options.listeners);
            Some(Arc::new(pager.map_err(StartError::Pager)?))
        } else {
            None
        };
        let reservations = pager
            .as_ref()
            .filter(|_| segment.is_on_demand())
            .map(|pager| Reservations::new(&segment, pager));
        let moves = MoveState::new(Arc::clone(&segment));
        let context = MetadataContext {
            moves: Arc::clone(&moves),
            segment: Arc::clone(&segment),
            connections: Arc::clone(&connections),
            replicas: replicas.clone(),
            pager: pager.clone(),
            reservations: reservations.clone(),
            is_removed,
            on_removed: options.on_removed.clone(),
            on_resized: options.on_resized.clone(),
            on_moved: options.on_moved.clone(),
            versions: options.versions,
        };
        let metadata = match Metadata::start(config, log, context, connector.clone(), spawn) {
            Ok(metadata) => metadata,
            Err(error) => {
                // Stop the replication threads, which would otherwise keep the segment open.
                if let Some(replicas) = &replicas {
                    replicas.stop();
                }
                return Err(error);
            }
        };
        let waiters = replicas
            .as_ref()
            .map_or_else(Arc::default, |replicas| Arc::clone(&replicas.waiters));
        let log = metadata.log_control();
        let final_pause = FinalPause::new(
            Arc::clone(&segment),
            pager.clone(),
            Arc::clone(&connections),
            metadata.log_control(),
        );
        Ok(ServerContext {
            id,
            is_removed,
            metadata,
            first_allocation: Mutex::default(),
            connector,
            memory: Memory::new(Arc::clone(&segment), space, id),
            size_advice: size_advice(config),
            final_pause,
            cuts: CutParticipant::new(
                Arc::clone(&segment),
                replicas.clone(),
                pager.clone(),
                Arc::clone(&counters),
                log,
                snapshot.hold_max,
                snapshot.time_limit,
            ),
            replicas,
            restores: Restores::new(
                Arc::clone(&segment),
                Arc::clone(&connections),
                pager.clone(),
                reservations.clone(),
            ),
            pager,
            reservations,
            moves,
            outgoing: Mutex::default(),
            on_invited: options.on_invited.clone(),
            reply_caches: ReplyCaches::new(limits.retry_window),
            progress_records: ProgressRecords::load(Arc::clone(&segment)),
            waiters,
            connections,
            counters,
            budget: Budget::new(usize::try_from(limits.buffer_budget_bytes).unwrap_or(usize::MAX)),
            watchdog,
            oplog,
            tls,
            handshakes: HandshakeLimiter::default(),
            handshake_slots: HandshakeSlots::default(),
            spin: config.spin().server,
            segment,
            cluster: config.name().to_owned(),
            saved: SavedMemory::beside(&config.metadata_file(options.id)),
            space,
            replica_count: config.replicas(),
            servers: members.shape.servers(),
            launch: launch::describe(config),
            settings: RunningSettings {
                values: config.server_settings(),
                overridden: config.overridden_keys(),
            },
            versions: options.versions,
            has_caught_up: AtomicBool::new(false),
            has_rejected_reload: AtomicBool::new(false),
            started: Instant::now(),
            started_unix: SystemTime::now()
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default(),
            stopping: AtomicBool::new(false),
            pause: Mutex::default(),
            resume: Condvar::new(),
        })
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Returns whether this server's memory is new, has been accepted by the cluster, or replaces
    /// memory that was lost.
    pub(crate) fn memory_state(&self) -> MemoryState {
        match &self.replicas {
            Some(_) if self.segment.replica_state() == ReplicaState::Unknown => MemoryState::New,
            _ => self.segment.memory_state(),
        }
    }

    /// Whether a majority of the replicas of some of this server's blocks has been lost.
    pub(crate) fn has_lost_replicas(&self) -> bool {
        let Some(replicas) = &self.replicas else {
            return false;
        };
        let states = self.metadata.peers.all();
        replicas.has_lost_majority(|server| {
            if server == self.id {
                return !replicas.has_memory();
            }
            matches!(states.get(server as usize), Some(Some(state)) if !state.has_memory)
        })
    }

    /// Checks whether a replica whose own memory is missing or incomplete can still coordinate a
    /// request, relying on the other replicas.
    #[cold]
    fn admit_without_memory(&self, rights: Rights) -> Result<(), RequestError> {
        let message = if !self.knows_restore_epoch() {
            "this server has not joined the replicas yet: its memory is new"
        } else if matches!(rights, Rights::Client { .. }) && self.has_lost_replicas() {
            "this server cannot be rebuilt: its memory is new"
        } else {
            return Ok(());
        };
        Err(RequestError::new(Status::NewMemory, message))
    }

    /// Revokes all mappings after this server was removed from the cluster. Otherwise, programs
    /// would keep using memory that is no longer part of the address space.
    pub(crate) fn revoke_mappings_after_removal(&self) {
        // We can ignore a failure, because any mapping that we missed is rejected when its program
        // registers it with us.
        if let Some(pager) = &self.pager {
            let _ = pager.revoke_all("its server was removed");
        }
    }

    /// Sleeps for up to `duration`. Wakes up early if the server stops or the memory's state
    /// changes.
    pub(crate) fn pause(&self, duration: Duration) {
        let mut guard = self.pause.lock();
        if !self.is_stopping() {
            self.resume.wait_for(&mut guard, duration);
        }
    }

    /// Rejects a peer that expects a different cluster, server or memory layout, or that uses a
    /// secret when we have none. A stopping server rejects every peer.
    pub(crate) fn check_hello(&self, hello: &Hello) -> Result<(), Rejection> {
        if self.is_stopping() {
            return Err(Rejection::new(Status::Busy, "this server is stopping"));
        }
        match self.mismatch(hello) {
            Some((mismatch, values)) => {
                let message = format!("{values} in the mcomp.cfg of the client");
                Err(Rejection::wrong_cluster(mismatch, message))
            }
            None => Ok(()),
        }
    }

    /// Returns the first difference between what `hello` expects and this server's configuration,
    /// and its description. A peer that only uses us as a seed, to discover the cluster, doesn't
    /// have to know our ID or the cluster's name.
    fn mismatch(&self, hello: &Hello) -> Option<(Mismatch, String)> {
        let is_seed = hello.features & features::SEED != 0;
        if is_seed && hello.cluster.is_empty() {
            return None;
        }
        if hello.cluster != self.cluster {
            // Control characters in the peer's name could manipulate the terminal that shows it.
            let client = hello.cluster.escape_debug();
            let process = &self.cluster;
            let values = format!("the cluster's name is \"{process}\" here and \"{client}\"");
            return Some((Mismatch::Cluster, values));
        }
        if hello.server != self.id && !is_seed {
            let values = format!("the server's id is {} here and {}", self.id, hello.server);
            return Some((Mismatch::Id, values));
        }
        let process = self.replica_count;
        if let Some(client) = features::replicas(hello.features)
            && client != process
        {
            let values = format!("the number of replicas is {process} here and {client}");
            return Some((Mismatch::Replicas { process, client }, values));
        }
        let process = self.space.k();
        let client = hello.k;
        if client != process {
            let values = format!("each server has {process} bytes here and {client} bytes");
            return Some((Mismatch::Size { process, client }, values));
        }
        None
    }

    /// Returns the cluster's basic parameters, for a client that knows nothing but this server's
    /// address.
    pub(crate) fn introduction(&self) -> Introduction {
        let cluster = self.cluster.clone();
        let address = self.connector.book.own_address().to_owned();
        Introduction {
            cluster,
            k: self.space.k(),
            replicas: self.replica_count,
            address,
        }
    }

    /// Checks whether a data request is currently allowed to execute.
    ///
    /// The connection must already be marked as busy. That way, if a restore starts, a fencing
    /// token is revoked or an allocation is freed concurrently, either we see the change here or it
    /// waits for this request to finish.
    ///
    /// Batch items that carry their own allocation generation are checked later, as they are
    /// executed.
    #[inline(always)]
    pub(crate) fn admit(
        &self,
        guard: &ConnectionGuard,
        header: &Header,
        request: &Request<'_>,
        rights: Rights,
    ) -> Result<(), DataError> {
        if self.segment.is_closed() {
            self.moves.check().map_err(DataError::NotExecuted)?;
            self.restores
                .admit(guard.id, request.modifies())
                .map_err(DataError::NotExecuted)?;
        }
        if self.replicas.is_some() && self.segment.replica_state() != ReplicaState::Complete {
            self.admit_without_memory(rights)
                .map_err(DataError::NotExecuted)?;
        }
        self.restores
            .check_epoch(header.restore_epoch)
            .map_err(DataError::NotExecuted)?;
        let Rights::Client {
            generation, fence, ..
        } = rights
        else {
            return Ok(());
        };
        if self.segment.is_in_final_pause() && request.modifies() {
            return Err(DataError::NotExecuted(reject_final_write(header)));
        }
        let fences = &self.metadata.fences;
        if let Some(generation) = generation {
            fences
                .check_generation(generation, guard)
                .map_err(DataError::NotExecuted)?;
        }
        if let Some(generation) = request.second_generation() {
            fences
                .check_generation(generation, guard)
                .map_err(DataError::NotExecuted)?;
        }
        fences
            .check(request, fence)
            .map_err(DataError::NotExecuted)?;
        if generation.is_none() && request.modifies() && self.replicas.is_none() {
            self.memory
                .note_plain_writes(request)
                .map_err(|error| DataError::NotExecuted(error.into()))?;
        }
        Ok(())
    }

    /// Returns whether a replicated request that is waiting for a slow link can continue, although
    /// another thread wants all running requests to finish.
    pub(crate) fn can_readmit(
        &self,
        guard: &ConnectionGuard,
        header: &Header,
        request: &Request<'_>,
        rights: Rights,
    ) -> bool {
        let is_draining = self
            .replicas
            .as_ref()
            .is_some_and(|replicas| replicas.is_draining());
        if let Request::Batch(batch) = request {
            let fences = &self.metadata.fences;
            let mut generations = batch.items().filter_map(|item| item.generation);
            if generations.any(|generation| fences.check_generation(generation, guard).is_err()) {
                return false;
            }
        }
        // The request might not have reserved any shadow pages.
        !is_draining
            && !self.segment.is_shadow_scarce()
            && self.admit(guard, header, request, rights).is_ok()
    }

    /// Returns a function that tells whether a block of the segment holds nothing but the bytes of
    /// a freed allocation, so that a snapshot can omit it.
    pub(crate) fn garbage_filter(&self) -> impl Fn(u64) -> bool {
        // Replicas receive blocks from each other, so their memory can be ahead of their log. If we
        // can't catch up, we omit nothing.
        let known = match &self.replicas {
            Some(replicas) if self.metadata.catch_up(LOG_TIMEOUT.get()) => {
                Some(replicas.log_number(self.metadata.fences.known()))
            }
            _ => None,
        };
        move |block| match &self.replicas {
            Some(replicas) => known.is_some_and(|known| replicas.is_garbage(block, known)),
            None => {
                self.segment.block_use(block) == BlockUse::Freed
                    && self.segment.is_handle_only(block)
            }
        }
    }

    /// Returns the header of the reply to `request`.
    pub(crate) fn reply_header(&self, request: &Header, status: Status) -> Header {
        Header {
            kind: request.kind,
            flags: flags::REPLY,
            request_id: request.request_id,
            restore_epoch: self.segment.restore_epoch(),
            cut_epoch: self.segment.epoch(),
            status: status as u16,
            ..Header::default()
        }
    }

    /// Whether this server knows the current restore epoch, which data requests must carry. A
    /// replica that starts with new memory learns the epoch when it joins the other replicas.
    #[inline]
    pub(crate) fn knows_restore_epoch(&self) -> bool {
        self.replicas.is_none() || self.segment.replica_state() != ReplicaState::Unknown
    }

    /// Returns the number of replicas of each block, which is 1 for unreplicated memory.
    pub(crate) fn replica_count(&self) -> u32 {
        self.replicas
            .as_ref()
            .map_or(1, |replicas| replicas.count())
    }

    /// Returns which servers store which blocks. Unreplicated memory counts as having one replica.
    pub(crate) fn placement(&self) -> ReplicaPlacement {
        if let Some(replicas) = &self.replicas {
            return replicas.placement();
        }
        let size = ClusterSize {
            n: self.space.n(),
            step: 0,
        };
        ReplicaPlacement::new(size, 1).expect("a valid size")
    }

    /// Returns the number of servers, including one that is still being added.
    pub(crate) fn servers(&self) -> u32 {
        self.servers
    }

    /// Counts a rejected connection, and returns the error message to send to the client.
    pub(crate) fn reject_connection(&self, error: &AcceptError) -> String {
        self.counters.count_cause(error.cause());
        tracing::debug!(%error, "connection rejected");
        match error {
            AcceptError::Full { .. } => {
                let max = self.connections.max();
                if max < self.connections.configured() {
                    format!(
                        "all {max} connections that this server's limit of open files allows are \
                         taken: try again"
                    )
                } else {
                    format!(
                        "all {max} connections of this server are taken (limits.max_connections, \
                         which by default follows the system's limits on open files and threads): \
                         try again"
                    )
                }
            }
            AcceptError::FullForOrigin { origin, max } => {
                let limit = "limits.max_connections_per_address";
                format!(
                    "{origin} has all the {max} connections that {limit} allows: close some, or \
                     try again"
                )
            }
            error => error.to_string(),
        }
    }
}

/// Rejects a write during a final pause. After PAUSED, a client resends it with a new retry ID,
/// which must not happen if another replica might have executed it.
#[cold]
fn reject_final_write(request: &Header) -> RequestError {
    let status = if request.flags & flags::REPEATED == 0 {
        Status::Paused
    } else {
        Status::Unavailable
    };
    RequestError::new(status, FINAL_PAUSE_MESSAGE)
}

/// Connections reserved for snapshot processes: one each for coordinating the snapshot, copying
/// blocks and reading the allocation table, plus one that is still closing.
const SNAPSHOT_CONNECTIONS: u32 = 4;

/// Returns how many connections to reserve for other servers and snapshot processes, so that
/// replication and snapshots keep working however many clients there are.
///
/// Every other server needs one connection for Raft messages and one to ask for the server list.
/// With replicas, it needs a third for block messages. For each kind of message, it also briefly
/// opens a connection to verify our identity. The count for replicated memory includes one extra
/// server, to allow for a server that is being replaced.
fn node_connections(config: &Config) -> u32 {
    let of_servers = match config.replicas() {
        1 => (config.n() - 1) * 3,
        _ => config.n() * 5,
    };
    of_servers + SNAPSHOT_CONNECTIONS
}
