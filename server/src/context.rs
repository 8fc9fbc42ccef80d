//! State that all threads of a server share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{AcceptError, Watchdog, WatchdogLimits};
use mcomp_pager::{LeaseRules, Pager};
use mcomp_shm::{MemoryState, ReplicaState, SavedMemory, Segment};
use mcomp_wire::control::{Hello, Introduction, Launch, features};
use mcomp_wire::error_texts::{Mismatch, Sides};
use mcomp_wire::meta::Fence;
use mcomp_wire::versions::VersionRange;
use mcomp_wire::{
    ClusterSize, Generation, Header, NewMemory, ReplicaPlacement, Request, Space, Status, flags,
};
use parking_lot::{Condvar, Mutex};

use crate::connections::{ConnectionGuard, Connections};
use crate::counters::LiveCounters;
use crate::cut_participant::CutParticipant;
use crate::error::StartError;
use crate::launch;
use crate::memory::{DataError, Memory, RequestError};
use crate::metadata::{Metadata, MetadataContext, OpenLog};
use crate::move_state::MoveState;
use crate::oplog::OpLog;
use crate::options::{OnInvited, ServerOptions};
use crate::outgoing_copy::OutgoingCopy;
use crate::peers::peer_connect::PeerConnector;
use crate::replica::Replicas;
use crate::restore::Restores;
use crate::session::buffers::Budget;
use crate::session::progress_records::ProgressRecords;
use crate::session::reply_cache::ReplyCaches;
use crate::session::waiters::Waiters;
use crate::threads::SpawnThread;

/// Shared state of a server.
#[derive(Debug)]
pub(crate) struct ServerContext {
    pub(crate) id: u32,
    /// See [`OpenLog::is_removed`].
    pub(crate) is_removed: bool,
    pub(crate) segment: Arc<Segment>,
    pub(crate) memory: Memory,
    pub(crate) cuts: Arc<CutParticipant>,
    pub(crate) restores: Restores,
    pub(crate) moves: Arc<MoveState>,
    /// The copy that the target of a move is making.
    pub(crate) outgoing: Mutex<Option<OutgoingCopy>>,
    pub(crate) on_invited: Option<OnInvited>,
    pub(crate) reply_caches: ReplyCaches,
    pub(crate) progress_records: ProgressRecords,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) metadata: Metadata,
    pub(crate) connector: PeerConnector,
    /// Set if blocks are replicated.
    pub(crate) replicas: Option<Arc<Replicas>>,
    /// Set unless blocks are replicated.
    pub(crate) pager: Option<Arc<Pager>>,
    pub(crate) counters: Arc<LiveCounters>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) watchdog: Watchdog,
    pub(crate) oplog: Option<OpLog>,
    /// Keys that clients must prove. Set if there is a secret.
    pub(crate) keyring: Option<Arc<Keyring>>,
    /// Time for which a connection polls for the next request before its thread sleeps.
    pub(crate) spin: Duration,
    pub(crate) cluster: String,
    /// Place of the memory after a stop, if the segment cannot get its name again.
    pub(crate) saved: SavedMemory,
    /// The address space. It excludes a server that is still being added.
    pub(crate) space: Space,
    /// Number of replicas of each block.
    replica_count: u32,
    /// Number of servers, with one that is being added.
    servers: u32,
    /// The certificate, and the address for which it must be valid.
    pub(crate) certificate: Option<(Tls, String)>,
    pub(crate) launch: Launch,
    /// Cluster versions that this server can run.
    pub(crate) versions: VersionRange,
    /// Whether this server had all committed entries of the metadata after its start, and after
    /// each time without a leader. Relaxed: it guards nothing.
    pub(crate) has_caught_up: AtomicBool,
    /// Whether the files of the settings are those of a rejected reload. Relaxed: it guards
    /// nothing.
    pub(crate) has_rejected_reload: AtomicBool,
    pub(crate) started: Instant,
    /// Time since 1970.
    pub(crate) started_unix: Duration,
    /// Relaxed: a hint to leave a loop whose socket was closed.
    pub(crate) stopping: AtomicBool,
    /// Guards no data; it only belongs to `resume`. Taken alone.
    pub(crate) pause: Mutex<()>,
    pub(crate) resume: Condvar,
}

/// Files that a server opens and reads before it serves.
pub(crate) struct OpenedFiles {
    pub(crate) oplog: Option<OpLog>,
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(crate) tls: Option<Tls>,
    pub(crate) log: OpenLog,
}

/// Rights of a request to the memory of its allocation, and to fenced memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rights {
    /// The generation and the fencing token in the request, if any. `known` is the last entry that
    /// this server had applied before it checked them.
    Client {
        generation: Option<Generation>,
        fence: Option<Fence>,
        known: u64,
    },
    /// The request belongs to a restore, which ends every lease.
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
        let OpenedFiles {
            oplog,
            keyring,
            tls,
            log,
        } = files;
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
            limits.max_connections,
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
            // A client may be idle between requests for any time.
            request: Duration::MAX,
        };
        let watchdog = Watchdog::start(watchdog_limits).map_err(StartError::Thread)?;
        let certificate = tls
            .clone()
            .map(|tls| (tls, config.servers()[id as usize].address.to_string()));
        let connector = PeerConnector::new(config, id, keyring.clone(), tls, Arc::clone(&segment));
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
        // Before the memory is used: programs and pagers may hold blocks of the server before this
        // one.
        let mapping = config.mapping();
        let rules = LeaseRules {
            lease: mapping.lease,
            give_up: mapping.give_up,
            accepts_loss: mapping.accepts_loss,
        };
        let pager = if replicas.is_none() {
            let pager = Pager::start(&segment, rules, mapping.users.clone(), &options.listeners);
            Some(Arc::new(pager.map_err(StartError::Pager)?))
        } else {
            None
        };
        let moves = MoveState::new(Arc::clone(&segment));
        let context = MetadataContext {
            moves: Arc::clone(&moves),
            segment: Arc::clone(&segment),
            connections: Arc::clone(&connections),
            replicas: replicas.clone(),
            pager: pager.clone(),
            is_removed,
            on_removed: options.on_removed.clone(),
            on_grown: options.on_grown.clone(),
            on_moved: options.on_moved.clone(),
            versions: options.versions,
        };
        let metadata = match Metadata::start(config, log, context, connector.clone(), spawn) {
            Ok(metadata) => metadata,
            Err(error) => {
                // Otherwise the replica threads would keep the segment open.
                if let Some(replicas) = &replicas {
                    replicas.stop();
                }
                return Err(error);
            }
        };
        let waiters = replicas
            .as_ref()
            .map_or_else(Arc::default, |replicas| Arc::clone(&replicas.waiters));
        let log_index = Arc::clone(&metadata.status.index);
        Ok(ServerContext {
            id,
            is_removed,
            metadata,
            connector,
            memory: Memory::new(Arc::clone(&segment), space, id),
            cuts: CutParticipant::new(
                Arc::clone(&segment),
                replicas.clone(),
                pager.clone(),
                Arc::clone(&counters),
                log_index,
                snapshot.hold_max,
                snapshot.time_limit,
            ),
            replicas,
            restores: Restores::new(
                Arc::clone(&segment),
                Arc::clone(&connections),
                pager.clone(),
            ),
            pager,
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
            keyring,
            spin: config.spin().server,
            segment,
            cluster: config.name().to_owned(),
            saved: SavedMemory::beside(&config.metadata_file(options.id)),
            space,
            replica_count: config.replicas(),
            servers: members.shape.servers(),
            certificate,
            launch: launch::describe(config),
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

    /// Whether the memory is new, accepted by the metadata, or has replaced lost memory.
    pub(crate) fn memory_state(&self) -> MemoryState {
        match &self.replicas {
            Some(_) if self.segment.life() == ReplicaState::Unknown => MemoryState::New,
            _ => self.segment.memory_state(),
        }
    }

    /// Whether some blocks of this server have lost most of their replicas.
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

    /// Rejects a request to a replica that lacks its memory, unless the other replicas can execute
    /// the request.
    #[cold]
    fn admit_without_memory(&self, rights: Rights) -> Result<(), RequestError> {
        let reason = if !self.knows_restore_epoch() {
            NewMemory::NotJoined
        } else if matches!(rights, Rights::Client { .. }) && self.has_lost_replicas() {
            NewMemory::NotRebuilt
        } else {
            return Ok(());
        };
        Err(RequestError::new(Status::Unavailable, reason.message()))
    }

    /// Ends the mappings of a removed server. Programs would go on with bytes that belong to no
    /// address.
    pub(crate) fn end_mappings_of_removed(&self) {
        // A mapping that remains is rejected when it registers.
        if let Some(pager) = &self.pager {
            let _ = pager.revoke_all("its server was removed");
        }
    }

    /// Sleeps until the duration is over or the server stops.
    pub(crate) fn pause(&self, duration: Duration) {
        let mut guard = self.pause.lock();
        if !self.is_stopping() {
            self.resume.wait_for(&mut guard, duration);
        }
    }

    /// Rejects a client that expects another cluster, server or address space.
    pub(crate) fn check_hello(&self, hello: &Hello) -> Result<(), RequestError> {
        if self.is_stopping() {
            return Err(RequestError::new(Status::Busy, "this server is stopping"));
        }
        if self.keyring.is_none() && !hello.auth.is_empty() {
            let message = "this server has no secret, and the client has one: set \
                           security.secret_file here too";
            return Err(RequestError::new(Status::Denied, message));
        }
        match self.mismatch(hello) {
            Some(mismatch) => Err(RequestError::new(
                Status::WrongCluster,
                mismatch.to_string(),
            )),
            None => Ok(()),
        }
    }

    /// The first difference between `hello` and this server.
    fn mismatch(&self, hello: &Hello) -> Option<Mismatch> {
        let is_seed = hello.features & features::SEED != 0;
        if is_seed && hello.cluster.is_empty() {
            return None;
        }
        if hello.cluster != self.cluster {
            return Some(Mismatch::Cluster(Sides {
                process: self.cluster.clone(),
                client: hello.cluster.clone(),
            }));
        }
        if hello.server != self.id && !is_seed {
            return Some(Mismatch::Server(Sides {
                process: self.id,
                client: hello.server,
            }));
        }
        if let Some(client) =
            features::replicas(hello.features).filter(|replicas| *replicas != self.replica_count)
        {
            return Some(Mismatch::Replicas(Sides {
                process: self.replica_count,
                client,
            }));
        }
        let sizes = Sides {
            process: self.space.k(),
            client: hello.k,
        };
        sizes.differ().then_some(Mismatch::Size(sizes))
    }

    /// The values that this server tells as a seed.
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

    /// Checks whether a data request may be executed now. The connection must have begun its
    /// activity before, so that a restore, a new fencing token or the end of an allocation either
    /// is seen here or waits for the request.
    ///
    /// Items of a batch with a generation of their own are checked when they are executed.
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
        if self.replicas.is_some() && self.segment.life() != ReplicaState::Complete {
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
        let fences = &self.metadata.fences;
        if let Some(generation) = generation {
            fences
                .check_generation(generation, guard)
                .map_err(DataError::NotExecuted)?;
        }
        if let Request::Copy {
            source: Some(source),
            ..
        } = *request
        {
            fences
                .check_generation(source, guard)
                .map_err(DataError::NotExecuted)?;
        }
        fences.check(request, fence).map_err(DataError::NotExecuted)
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

    /// Whether this server knows the epoch that data requests must carry. A replica with new memory
    /// learns it when it joins.
    #[inline]
    pub(crate) fn knows_restore_epoch(&self) -> bool {
        self.replicas.is_none() || self.segment.life() != ReplicaState::Unknown
    }

    /// Number of replicas of each block.
    pub(crate) fn copies(&self) -> u32 {
        self.replicas
            .as_ref()
            .map_or(1, |replicas| replicas.count())
    }

    /// Placement of the blocks on the servers, also without replicas.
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

    /// Number of servers.
    pub(crate) fn servers(&self) -> u32 {
        self.servers
    }

    /// Counts a rejected connection, and returns the message for the client.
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
                        "all {max} connections of this server are taken (limits.max_connections): \
                         try again"
                    )
                }
            }
            AcceptError::FullForOne { origin, max } => {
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

/// Connections of snapshot processes: for the cut, for the copy, for the allocation table, and one
/// that is still closing.
const SNAPSHOT_CONNECTIONS: u32 = 4;

/// Number of connections for other servers and snapshot processes, in addition to those of clients.
/// So the memory is saved however many clients there are.
///
/// Another server has one connection for the metadata, and one to ask for the list of servers. With
/// replicas it has one more for blocks. For each one with messages it briefly has another one, to
/// confirm a connection of this server. A server that is being replaced has as many again.
fn node_connections(config: &Config) -> u32 {
    let of_servers = match config.replicas() {
        1 => (config.n() - 1) * 3,
        _ => config.n() * 5,
    };
    of_servers + SNAPSHOT_CONNECTIONS
}
