//! Replicated memory. Each 4 KiB block is stored on 3 or 5 servers and runs its own instance of
//! Paxos. The `quorum` crate implements the algorithm; this module connects it to the segment, the
//! network and timers.
//!
//! A block's *home* is the server whose address range contains it. The replicas live on the home
//! and the servers that follow it ([`ReplicaPlacement`]). A segment is therefore divided into equal
//! *parts*, one for the server's own blocks and one for each preceding server that it replicates
//! ([`ReplicaLayout`]).
//!
//! Any replica can *coordinate* a request, that is, act as the Paxos proposer. For a write,
//! `execute` splits the request into one operation per block, `operations` passes each to the
//! block's coordinator, `replica_transport` sends the messages, and `receive` handles the replies.
//! The rounds for all blocks of a request run concurrently and share network frames. The thread
//! that receives the last result either wakes the client's connection thread or sends the reply
//! itself.
//!
//! # Locks
//!
//! Blocks are grouped into shards. A shard's lock guards all state of its blocks, both as acceptor
//! and as coordinator. Sending never blocks while we hold it, because a sender thread takes over
//! whatever the socket doesn't accept immediately.
//!
//! | lock | guards | acquired before |
//! |---|---|---|
//! | `Replicas::membership` | the current set of replicas | all others |
//! | `Shard` | a shard's blocks and their operations | `Timer`, `ReplicaSender`, `LocalPeers::segments`, `FreeList`, `FullPages`, `Waiters`, a block's semaphore in the segment |
//! | `Timer::state`, `ReplicaSender::queue`, `PendingRequest::state` | deadlines; outgoing frames; results | nothing |
//! | `Replicas::progress`, the locks in `QuiesceGate`, `LocalPeers::segments` | rebuild progress; snapshot cut state; mapped segments | nothing |
//! | `Replicas::allocated`, `Replicas::restored` | which blocks are allocated | nothing |
//! | the locks in `Throttle` | the number of blocks that throttled requests are working on; congestion | nothing |
//! | `ReplicaSender::probes` | the backlog of a link | nothing |
//! | `FreeList::items`, `FullPages` | reusable buffers; the operation history of all shards | nothing |

mod backlog;
mod block_buffer;
mod block_contents;
mod execute;
mod frame;
mod history;
mod history_file;
mod liveness;
mod local_peers;
mod local_replica;
mod neighbours;
mod new_owner;
mod operations;
mod quiesce;
mod rebuild;
mod receive;
mod relocate;
mod replica_transport;
mod resend;
mod retry_id;
mod shard;
mod shortcut;
mod throttle;
mod timer;
mod written;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use mcomp_config::Config;
use mcomp_quorum::{Incarnation, OpId, ReplicaSet};
use mcomp_shm::{ReplicaLayout, ReplicaState, Segment, SegmentReader};
use mcomp_wire::meta::MembersReport;
use mcomp_wire::replica::{BLOCK_LEN, BlockMessage, Envelope};
use mcomp_wire::{BLOCK_SIZE, HEADER_LEN, ReplicaPlacement, limits};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::error::StartError;
use crate::options::ServerOptions;
use crate::peers::peer_connect::PeerConnector;
use crate::session::waiters::Waiters;
use crate::threads::SpawnThread;

pub(crate) use execute::{PreparedWrite, is_one_round};
pub(crate) use new_owner::{NewOwner, Preparation};
pub(crate) use operations::StartedOps;
pub(crate) use rebuild::MetadataAccess;
pub(crate) use retry_id::Requester;

use block_buffer::BlockBuffer;
use block_contents::FencedOp;
use frame::{FramesByServer, OutgoingFrame};
use history::{FullPages, History};
use local_peers::LocalPeers;
use local_replica::LocalReplica;
use operations::{BlockOpResult, PendingOp};
use replica_transport::ReplicaTransport;
use shard::{PreparedBlocks, Shard};
use throttle::Throttle;
use timer::Timer;
use written::AllocatedBlocks;

/// Range of the random backoff after losing a Paxos round to another coordinator, in microseconds.
const BACK_OFF_US: std::ops::Range<u64> = 1000..5000;
/// The shorter backoff range for a block's home server. It coordinates most of the block's
/// operations, so we let it retry first.
const HOME_BACK_OFF_US: std::ops::Range<u64> = 300..1000;
/// Maximum size of a frame to another replica. Smaller frames let the receiver start work while we
/// build the next one, but each frame costs a thread wakeup on both sides. This size fits into a
/// 256 KiB buffer together with the header.
const FRAME_BYTES: usize = (256 << 10) - BLOCK_LEN;
const _: () = assert!(FRAME_BYTES <= limits::MAX_PAYLOAD);
/// If a request has at least this many blocks, we send their contents with vectored IO instead of
/// copying them into the frame. For fewer blocks, copying is cheaper.
const SHARED_BLOCKS: usize = 16;
/// The bytes that a frame needs in addition to its messages.
const FRAME_OVERHEAD: usize = HEADER_LEN + Envelope::LEN;
/// Number of shards. Each has its own lock.
const SHARDS: u64 = 64;
/// Number of consecutive blocks that map to the same shard, which improves locality for sequential
/// access.
const SHARD_STRIPE_BLOCKS: u64 = 8;
/// Maximum number of idle coordinators that a shard keeps, so that it can reuse their heap
/// allocations.
const IDLE_COORDINATORS: usize = 16;

/// This server's replicas of blocks, and everything needed to coordinate operations on them.
#[derive(Debug)]
pub(crate) struct Replicas {
    id: u32,
    cluster: String,
    placement: ReplicaPlacement,
    /// Number of replicas of each block.
    replicas: u32,
    /// Number of blocks in each server's address range.
    part: u64,
    /// For each replica index (0 for our own blocks), the part of the segment that stores those
    /// blocks.
    segment_parts: [u8; 5],
    segment: Arc<Segment>,
    /// Leaf lock.
    allocated: RwLock<AllocatedBlocks>,
    /// The blocks that lie completely within an allocation of the latest restore. Leaf lock.
    restored: RwLock<AllocatedBlocks>,
    /// Whether the last server's blocks are closed because that server is about to be removed.
    /// `Relaxed` suffices, because this changes only under the `membership` lock, which we hold for
    /// every vote.
    is_last_closed: AtomicBool,
    /// Clients that are waiting for a word to change. We check them whenever this replica stores a
    /// value, no matter which server coordinated the write.
    pub(crate) waiters: Arc<Waiters>,
    membership: RwLock<Membership>,
    shards: Vec<Mutex<Shard>>,
    full_pages: Arc<FullPages>,
    /// The file in which the history of recent operations is kept across a restart.
    history_path: PathBuf,
    prepared: PreparedBlocks,
    /// For each home server that we have stood in for, the [`Replicas::log_number`] up to which its
    /// memory is known to be ready for its new owners. Leaf lock.
    ready_up_to: Mutex<HashMap<u64, u64>>,
    /// How many bytes are left of each range that we have partly prepared in place of its home
    /// server, by the range's [`Replicas::log_number`], address and length. Leaf lock.
    partly_prepared: Mutex<HashMap<(u64, u64, u64), u64>>,
    transport: ReplicaTransport,
    local_peers: LocalPeers,
    timer: Timer,
    throttle: Throttle,
    /// The origin of the timestamps in link probes.
    started_at: Instant,
    /// The next operation ID, local to this process. `Relaxed`, since IDs only have to be unique.
    next_op: AtomicU64,
    /// The attempt number that the next coordinator starts from. Attempt numbers match replies to
    /// their requests. `Relaxed`, since they only have to be unique.
    next_attempt: AtomicU64,
    /// This server generates retry IDs (deduplication keys) for requests that lack one. They
    /// consist of `session` and a number from `clock`, which only grows and can therefore be
    /// `Relaxed`.
    session: u64,
    clock: AtomicU64,
    /// The ID of the Raft log. `Relaxed` suffices, because it is set before any client can hold a
    /// fencing token from that log.
    log_id: AtomicU64,
    /// The restore epoch that the last `mcomp member recover` assigned, or 0. Relaxed, because the
    /// applier stores it before it updates `allocated`, which readers lock first.
    recovery_epoch: AtomicU64,
    /// Leaf lock.
    progress: Mutex<RebuildProgress>,
    /// Signalled when `progress` changes, and on shutdown.
    progressed: Condvar,
    /// Number of blocks rebuilt so far. `Relaxed`, since it is only used for reporting.
    rebuilt: AtomicU64,
    /// See [`Replicas::abandon_lost_blocks`]. `Relaxed` suffices, because other servers retry their
    /// rebuild requests until we answer.
    has_abandoned_lost_blocks: AtomicBool,
    gate: quiesce::QuiesceGate,
    /// See [`Replicas::begin_drain`]. `SeqCst`, to pair with the start of a request in
    /// [`crate::connections::BusyMarker`]: either a request sees this flag, or the shutdown waits
    /// for it.
    is_draining: AtomicBool,
    /// Set on shutdown. `Relaxed` suffices, because threads poll it.
    stopping: AtomicBool,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// The rebuild progress that the membership thread waits on.
#[derive(Debug, Default)]
struct RebuildProgress {
    /// Number of blocks rebuilt by this process.
    blocks: u64,
}

/// This server's view of the current set of replicas.
#[derive(Debug, Default)]
struct Membership {
    epoch: u64,
    /// The incarnation of this server's memory, which changes whenever the memory is lost and is
    /// part of our ballots. `None` until we have joined the replica set.
    own: Option<Incarnation>,
    /// While a snapshot has paused all new operations on this server, the epoch of that snapshot's
    /// cut.
    held: Option<u64>,
    members: MembersReport,
}

/// An operation on a single block.
#[derive(Debug)]
enum BlockOp {
    Read,
    Write(OpId, FencedOp),
}

/// Collects the messages and results that are produced under shard locks, so that we can deliver
/// them after releasing those locks. Dropping the batch delivers whatever is left.
struct OutgoingBatch<'a> {
    replicas: &'a Replicas,
    began: Instant,
    envelope: Envelope,
    /// Caches the last answer of `suspected`: a home server, and those replicas of its blocks that
    /// seem to be down.
    suspected: Option<(u32, ReplicaSet)>,
    /// The expected number of blocks per destination, used to size the buffers.
    blocks: usize,
    frames: FramesByServer,
    /// Replies that aren't urgent and can wait briefly to be sent with others.
    lazy_frames: FramesByServer,
    /// Full frames whose receiver reads the block contents directly from our segment. They are
    /// small, so we send them ourselves as soon as we hold no shard lock.
    full_frames: Vec<(u32, OutgoingFrame)>,
    /// Caches the mapped segment, if any, of the server whose message we handled last.
    local_segment: Option<(u32, Option<Arc<SegmentReader>>)>,
    results: Vec<(PendingOp, BlockOpResult)>,
}

impl Replicas {
    /// Starts the sender and timer threads. This server doesn't vote until
    /// [`Replicas::set_members`] and [`Replicas::run_membership`] have made it a member.
    pub(crate) fn start(
        config: &Config,
        options: &ServerOptions,
        segment: Arc<Segment>,
        members: &MembersReport,
        placement: ReplicaPlacement,
        connector: &PeerConnector,
        spawn: SpawnThread,
    ) -> Result<Arc<Replicas>, StartError> {
        let id = options.id;
        let part = config.k() / BLOCK_SIZE;
        // Adapt the segment to the cluster's current size. We skip this before the first log entry,
        // when the size is just what mcomp.cfg says.
        if members.epoch > 0 && id < placement.shape().servers() {
            relocate::relocate_copies(&segment, id, placement.replicas(), members);
        }
        let layout = segment.replica_layout(placement.replicas());
        let mut random = [0; 8];
        getrandom::fill(&mut random).expect("the operating system has random numbers");
        let full_pages = Arc::default();
        let shard = |_| {
            Mutex::new(Shard {
                history: History::new(&full_pages),
                ..Shard::default()
            })
        };
        let shards = (0..SHARDS).map(shard).collect();
        let replicas = Arc::new(Replicas {
            id,
            cluster: config.name().to_owned(),
            placement,
            replicas: placement.replicas(),
            part,
            segment_parts: layout.map_or(ReplicaLayout::FIRST_PARTS, |layout| layout.parts),
            restored: RwLock::new(AllocatedBlocks::new(segment.blocks())),
            allocated: RwLock::new(AllocatedBlocks::new(segment.blocks())),
            is_last_closed: AtomicBool::new(false),
            prepared: PreparedBlocks::new(segment.blocks()),
            ready_up_to: Mutex::default(),
            partly_prepared: Mutex::default(),
            segment,
            waiters: Arc::default(),
            membership: RwLock::default(),
            shards,
            full_pages,
            history_path: config.history_file(id),
            transport: ReplicaTransport::new(
                config,
                id,
                neighbours::neighbours(placement, id),
                connector,
            ),
            local_peers: LocalPeers::new(config.n()),
            timer: Timer::default(),
            throttle: Throttle::default(),
            started_at: Instant::now(),
            next_op: AtomicU64::new(0),
            next_attempt: AtomicU64::new(u64::from_le_bytes(random)),
            session: u64::from_le_bytes(random),
            clock: AtomicU64::new(0),
            log_id: AtomicU64::new(0),
            recovery_epoch: AtomicU64::new(0),
            progress: Mutex::default(),
            progressed: Condvar::new(),
            rebuilt: AtomicU64::new(0),
            has_abandoned_lost_blocks: AtomicBool::new(false),
            gate: quiesce::QuiesceGate::default(),
            is_draining: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            threads: Mutex::default(),
        });
        replicas.load_history();
        // The transport is owned by `replicas`, so we use a weak reference to avoid a cycle.
        let weak = Arc::downgrade(&replicas);
        let heartbeat = move |to| {
            weak.upgrade()
                .map(|replicas| replicas.heartbeat(to))
                .unwrap_or_default()
        };
        let mut threads = Vec::new();
        for (name, run) in replicas.transport.sender_threads(heartbeat) {
            threads.push(spawn(&name, run).map_err(StartError::Thread)?);
        }
        let timed = Arc::clone(&replicas);
        let timer = spawn("block-timer", Box::new(move || timed.run_timer()))
            .map_err(StartError::Thread)?;
        threads.push(timer);
        *replicas.threads.lock() = threads;
        Ok(replicas)
    }

    /// Starts rejecting new client requests in preparation for shutdown. Requests in progress
    /// continue, and this server keeps voting. Returns false if we were already draining.
    pub(crate) fn begin_drain(&self) -> bool {
        !self.is_draining.swap(true, Ordering::SeqCst)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Returns whether we are connected to enough other servers that every block has a quorum, no
    /// matter where its replicas are.
    pub(crate) fn reaches_majority(&self) -> bool {
        self.transport.disconnected() <= self.replicas as usize / 2
    }

    /// Stops and joins the threads. Pending operations are cancelled, and complete as either not
    /// applied or unknown.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.transport.stop();
        self.timer.stop();
        {
            let _progress = self.progress.lock();
            self.progressed.notify_all();
        }
        for shard in &self.shards {
            let cancelled: Vec<_> = {
                let mut shard = shard.lock();
                let ops: Vec<u64> = shard.ops.keys().copied().collect();
                ops.into_iter().filter_map(|op| shard.cancel(op)).collect()
            };
            for (op, result) in cancelled {
                op.end(result);
            }
        }
        for thread in self.threads.lock().drain(..) {
            // If the thread panicked, it has already printed the reason.
            let _ = thread.join();
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Adopts a new server list from the metadata log. If the membership epoch has changed, our
    /// coordinators discard the votes that they have collected and retry their rounds.
    pub(crate) fn set_members(&self, members: &MembersReport) {
        if self.membership.read().members == *members {
            return;
        }
        self.transport.update_addresses(members);
        self.local_peers
            .update_mappings(&self.cluster, &self.segment, members, |server| {
                self.transport.is_neighbour(server)
            });
        let mut membership = self.membership.write();
        let own = members.members.get(&self.id);
        let own_before = membership.own;
        let is_own = |memory: uuid::Uuid| memory.as_bytes() == &self.segment.segment_id();
        membership.own = own
            .filter(|member| is_own(member.memory))
            .map(|member| Incarnation(member.incarnation));
        self.is_last_closed
            .store(members.open_removal().is_some(), Ordering::Relaxed);
        let layout = relocate::layout_of(members, self.segment_parts);
        if membership.own.is_some() && self.segment.replica_layout(self.replicas).is_none() {
            // We started before the log had any entries, so `start` couldn't record the layout.
            self.segment.set_replica_layout(layout);
        }
        let has_layout = self
            .segment
            .replica_layout(self.replicas)
            .is_none_or(|known| known == layout);
        // If we lost our log and are receiving it again, its entries can be older than what this
        // memory has already seen. We must not vote until it has caught up.
        if members.epoch < self.segment.replica_epoch() || !has_layout {
            membership.own = None;
        } else if membership.own.is_some() {
            self.segment.set_replica_epoch(members.epoch);
        }
        membership.members = members.clone();
        let is_same_epoch = membership.epoch == members.epoch;
        membership.epoch = members.epoch;
        if is_same_epoch && membership.own == own_before {
            // Only details such as an address have changed, so existing votes remain valid.
            return;
        }
        let mut out = self.outgoing(&membership);
        self.prepared.clear();
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.rebuilds.clear();
            let blocks: Vec<u64> = shard.coordinators.keys().copied().collect();
            for block in blocks {
                self.coordinate(
                    &membership,
                    &mut shard,
                    block,
                    &mut out,
                    |coordinator, _| {
                        coordinator.on_epoch_change();
                    },
                );
            }
        }
    }

    /// Records that part of a frame has arrived from `server`. On a slow link, a whole frame can
    /// take longer than the failure detector would wait.
    pub(crate) fn note_partial_frame(&self, server: u32) {
        self.transport.heard_from(server);
    }

    /// Number of replicas of each block.
    pub(crate) fn count(&self) -> u32 {
        self.replicas
    }

    /// Returns whether this server has joined the replica set and knows whether its memory needs a
    /// rebuild.
    pub(crate) fn is_member(&self) -> bool {
        self.segment.replica_state() != ReplicaState::Unknown
            && self.membership.read().own.is_some()
    }

    /// Returns the server that stores the replica with index `replica` of `home`'s blocks.
    fn server(&self, home: u32, replica: u8) -> u32 {
        self.placement.server(home, replica.into())
    }

    fn servers(&self) -> u32 {
        self.placement.shape().servers()
    }

    /// Returns whether a server is currently being added to the cluster.
    pub(crate) fn is_growing(&self) -> bool {
        self.placement.receiver().is_some()
    }

    /// Returns the index of the replica of `block` that `server` stores, if it stores one.
    fn replica_of(&self, server: u32, block: u64) -> Option<u8> {
        self.placement
            .replica_of(server, self.home(block)?)
            .map(|replica| replica as u8)
    }

    fn home(&self, block: u64) -> Option<u32> {
        u32::try_from(block / self.part)
            .ok()
            .filter(|home| *home < self.placement.shape().n)
    }

    /// Returns this server's replica of `block`. `replica` is our index among the block's replicas.
    fn local_replica(&self, membership: &Membership, replica: u8, block: u64) -> LocalReplica<'_> {
        let is_member = membership.own.is_some() && !self.is_closed(block);
        LocalReplica::new(&self.segment, self.segment_block(replica, block), is_member)
            .with_waiters(&self.waiters, block)
    }

    /// Converts a cluster-wide block number to its position in our segment. `replica` is our index
    /// among the block's replicas.
    fn segment_block(&self, replica: u8, block: u64) -> u64 {
        u64::from(self.segment_parts[usize::from(replica)]) * self.part + block % self.part
    }

    /// Returns whether a block is unavailable because its home server is about to be removed.
    fn is_closed(&self, block: u64) -> bool {
        self.is_closed_for_removal() && block / self.part + 1 == u64::from(self.placement.shape().n)
    }

    /// Returns whether the last server's blocks are unavailable because that server is about to be
    /// removed.
    pub(crate) fn is_closed_for_removal(&self) -> bool {
        self.is_last_closed.load(Ordering::Relaxed)
    }

    /// Returns the log entry for which the block was last handed to a new owner, according to our
    /// own replica.
    fn generation(&self, replica: u8, block: u64) -> u64 {
        self.segment.register_word(
            self.segment_block(replica, block),
            block_contents::GENERATION,
        )
    }

    fn shard(&self, block: u64) -> &Mutex<Shard> {
        &self.shards[(block / SHARD_STRIPE_BLOCKS % SHARDS) as usize]
    }

    fn envelope(&self, membership: &Membership) -> Envelope {
        Envelope {
            from: self.id,
            epoch: membership.epoch,
            restore_epoch: self.segment.restore_epoch(),
            cut_epoch: membership.held.unwrap_or_else(|| self.segment.epoch()),
            is_paused: membership.held.is_some(),
            can_read_segment: false,
            hears_receiver: false,
        }
    }

    fn outgoing(&self, membership: &Membership) -> OutgoingBatch<'_> {
        OutgoingBatch {
            replicas: self,
            began: Instant::now(),
            envelope: self.envelope(membership),
            suspected: None,
            blocks: 1,
            frames: FramesByServer::default(),
            lazy_frames: FramesByServer::default(),
            full_frames: Vec::new(),
            local_segment: None,
            results: Vec::new(),
        }
    }

    fn heartbeat(&self, to: u32) -> OutgoingFrame {
        OutgoingFrame::new(
            &self.envelope_to(to, self.envelope(&self.membership.read())),
            0,
        )
    }

    fn envelope_to(&self, to: u32, envelope: Envelope) -> Envelope {
        Envelope {
            can_read_segment: self.local_peers.segment(to).is_some(),
            hears_receiver: self.transport.has_heard_lately(to),
            ..envelope
        }
    }
}

impl OutgoingBatch<'_> {
    /// Returns the replicas of `home`'s blocks that seem to be down. `me` is our own replica index,
    /// which is never included.
    fn suspected(&mut self, home: u32, me: u8) -> ReplicaSet {
        if let Some((cached_home, suspected)) = self.suspected
            && cached_home == home
        {
            return suspected;
        }
        let replicas = self.replicas;
        let mut suspected = ReplicaSet::default();
        for replica in (0..replicas.replicas as u8).filter(|replica| *replica != me) {
            let server = replicas.server(home, replica);
            if replicas.transport.suspects(server, self.began) {
                suspected.add(replica);
            }
        }
        self.suspected = Some((home, suspected));
        suspected
    }

    fn push(&mut self, to: u32, message: &BlockMessage<'_>) {
        self.push_with_contents(to, message, None);
    }

    /// Adds a message for server `to`. If the message carries a block's contents, pass them as
    /// `contents` too, so that large requests can share the buffer instead of copying it.
    fn push_with_contents(
        &mut self,
        to: u32,
        message: &BlockMessage<'_>,
        contents: Option<&BlockBuffer>,
    ) {
        let frame = self.frames.to(to);
        // Start a new frame if this one is full. The caller holds a shard lock, so we must not send
        // the full frame from here.
        if frame.weight() + BlockMessage::MAX > FRAME_BYTES {
            let full = std::mem::take(frame);
            if full.refers_to_segment() {
                self.full_frames.push((to, full));
            } else {
                self.replicas.transport.send_by_thread(to, full);
            }
        }
        let shared = if self.blocks >= SHARED_BLOCKS {
            contents
        } else {
            None
        };
        if frame.is_empty() {
            let envelope = self.replicas.envelope_to(to, self.envelope);
            *frame = match shared {
                Some(_) => {
                    let reads_segment = self.replicas.local_peers.is_reader(to)
                        && self.replicas.transport.is_near(to);
                    OutgoingFrame::for_blocks(
                        &envelope,
                        self.blocks.min(FRAME_BYTES / BLOCK_LEN),
                        reads_segment,
                    )
                }
                None if self.blocks > 1 => OutgoingFrame::new(
                    &envelope,
                    self.blocks.min(SHARED_BLOCKS) * BlockMessage::MAX,
                ),
                None => OutgoingFrame::new(&envelope, message.size()),
            };
        }
        match shared {
            Some(contents) => frame.push_sharing(message, contents),
            None => frame.push(message),
        }
    }

    /// Sends the frames that have filled up. The caller must not hold a shard lock.
    fn send_full_frames(&mut self) {
        for (to, frame) in self.full_frames.drain(..) {
            self.replicas.transport.send(to, frame);
        }
    }
}

impl Drop for OutgoingBatch<'_> {
    /// Sends all remaining frames and delivers the results.
    fn drop(&mut self) {
        self.send_full_frames();
        for (op, result) in self.results.drain(..) {
            op.end(result);
        }
        for (to, frame) in self.frames.drain() {
            self.replicas.transport.send(to, frame);
        }
        for (to, frame) in self.lazy_frames.drain() {
            self.replicas.transport.send_soon(to, frame);
        }
    }
}
