//! Replicated blocks.
//!
//! Path of a write: `execute` splits the request into blocks, `operations` runs each one on its
//! coordinator (crate `quorum`), `replica_transport` sends the messages, and `receive` handles
//! those of other servers. The thread that learns the last result wakes the connection, or sends
//! the reply itself.
//!
//! A block's home server is the one in whose part of the address space it lies. Its replicas are on
//! the home server and on the servers after it ([`ReplicaPlacement`]). A segment first has the
//! blocks of the server's own part, and then those of the parts before it ([`ReplicaLayout`]). Any
//! replica can coordinate a request. All blocks of a request go through the same rounds together.
//!
//! All state of a block is guarded by the lock of its shard: both this server's vote and its
//! coordinator. Sending under this lock never blocks, because the sender's own thread sends what a
//! socket does not take at once.
//!
//! | lock | guards | taken before |
//! |---|---|---|
//! | `Replicas::membership` | the current set of replicas | all others |
//! | `Shard` | the blocks of a shard, and the operations on them | `Timer`, `ReplicaSender`, `PendingRequest`, `FreeList`, `FullPages` |
//! | `Timer::state`, `ReplicaSender::queue`, `PendingRequest::state` | deadlines; frames to send; results | nothing |
//! | `Replicas::progress`, locks of `QuiesceGate`, `LocalPeers::segments` | progress of a rebuild; state of a cut; mapped segments | nothing |
//! | `Replicas::allocated` | which blocks are allocated | nothing |
//! | `Throttle::blocks` | the number of blocks of scattered requests | nothing |
//! | `FreeList::items`, `FullPages` | unused memory; the history of all shards | nothing |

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
mod retry_id;
mod shard;
mod shortcut;
mod throttle;
mod timer;
mod written;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::auth::MAC_LEN;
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
pub(crate) use new_owner::NewOwner;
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

/// Maximum time of an operation here. Afterwards the client may send it to another replica.
const OP_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time after which a message without a reply is sent again.
const RESEND_AFTER: Duration = Duration::from_millis(40);
/// Random delay after a round that another coordinator has won, in microseconds.
const BACK_OFF_US: std::ops::Range<u64> = 1000..5000;
/// The same for the home server. It continues first, because it has most of the operations.
const HOME_BACK_OFF_US: std::ops::Range<u64> = 300..1000;
/// Maximum size of a frame. Its receiver begins while the next one is made, but each frame wakes a
/// thread there, and its reply wakes one here. With the header and MAC it fits into a buffer of 256
/// KiB.
const FRAME_BYTES: usize = (256 << 10) - BLOCK_LEN - MAC_LEN;
const _: () = assert!(FRAME_BYTES <= limits::MAX_PAYLOAD);
/// From this number of blocks on, their contents are sent from where they are. Fewer are copied,
/// which costs less than separate slices.
const SHARED_BLOCKS: usize = 16;
/// Bytes of a frame beside its messages.
const FRAME_OVERHEAD: usize = HEADER_LEN + Envelope::LEN + MAC_LEN;
/// Number of shards, each with a lock.
const SHARDS: u64 = 64;
/// Adjacent blocks in one shard. The state of the next block is then near that of the last one.
const SHARD_STRIPE_BLOCKS: u64 = 8;
/// Maximum number of idle coordinators that a shard keeps for reuse, with their allocations.
const IDLE_COORDINATORS: usize = 16;

/// Replicated blocks of a server.
#[derive(Debug)]
pub(crate) struct Replicas {
    id: u32,
    cluster: String,
    placement: ReplicaPlacement,
    /// Number of replicas of each block.
    replicas: u32,
    /// Number of blocks in each server's part of the address space.
    part: u64,
    /// Part of the segment for each replica number.
    segment_parts: [u8; 5],
    segment: Arc<Segment>,
    /// Taken last.
    allocated: RwLock<AllocatedBlocks>,
    /// Whether the blocks of the last server are closed for its removal. Relaxed: it changes under
    /// the lock `membership`, which each vote holds.
    is_last_closed: AtomicBool,
    /// Each stored value wakes them, whichever server coordinates the change.
    pub(crate) waiters: Arc<Waiters>,
    membership: RwLock<Membership>,
    shards: Vec<Mutex<Shard>>,
    full_pages: Arc<FullPages>,
    /// File with the history while the server is stopped.
    history_path: PathBuf,
    prepared: PreparedBlocks,
    transport: ReplicaTransport,
    local_peers: LocalPeers,
    timer: Timer,
    throttle: Throttle,
    /// Id of the next operation in this process. Relaxed: it only has to be unique.
    next_op: AtomicU64,
    /// First attempt number of the next coordinator. Relaxed: it only has to be unique.
    next_attempt: AtomicU64,
    /// Session of the retry ids that this server makes, and their last number. Relaxed: the number
    /// only grows.
    session: u64,
    clock: AtomicU64,
    /// Id of the Raft log. Relaxed: it is set before a client can have a fencing token of this log.
    log_id: AtomicU64,
    /// Taken alone.
    progress: Mutex<RebuildProgress>,
    /// Signalled when `progress` changes, and at the stop.
    progressed: Condvar,
    /// Number of rebuilt blocks. Relaxed: it is a count.
    rebuilt: AtomicU64,
    /// See [`Replicas::abandon_lost_blocks`]. Relaxed: requests for blocks are repeated.
    has_abandoned_lost_blocks: AtomicBool,
    gate: quiesce::QuiesceGate,
    /// See [`Replicas::begin_drain`]. SeqCst, like the start of a request in
    /// [`crate::connections::Activity`].
    is_draining: AtomicBool,
    /// Relaxed: a flag that is read again soon.
    stopping: AtomicBool,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// State for which the membership thread waits.
#[derive(Debug, Default)]
struct RebuildProgress {
    /// Number of blocks rebuilt by this process.
    blocks: u64,
}

/// The current set of replicas.
#[derive(Debug, Default)]
struct Membership {
    epoch: u64,
    /// Incarnation of this server's memory, which is part of its ballots. `None` before it has
    /// joined.
    own: Option<Incarnation>,
    /// Epoch of the cut that quiesces this server.
    held: Option<u64>,
    members: MembersReport,
}

/// Operation on one block.
#[derive(Debug)]
enum BlockOp {
    Read,
    Write(OpId, FencedOp),
}

/// Messages and results that gather while the locks of shards are held. They leave without these
/// locks, at the latest when the batch is dropped.
struct OutgoingBatch<'a> {
    replicas: &'a Replicas,
    began: Instant,
    envelope: Envelope,
    /// Suspected replicas of the blocks of the last home server.
    suspected: Option<(u32, ReplicaSet)>,
    /// Expected number of blocks in the messages to each server. Buffers are allocated for it.
    blocks: usize,
    frames: FramesByServer,
    /// Messages that may wait a little.
    lazy_frames: FramesByServer,
    /// Complete frames that refer to contents in the segment. They are short, and leave as soon as
    /// no lock is held.
    full_frames: Vec<(u32, OutgoingFrame)>,
    /// Segment of the server whose messages were handled last.
    local_segment: Option<(u32, Option<Arc<SegmentReader>>)>,
    results: Vec<(PendingOp, BlockOpResult)>,
}

impl Replicas {
    /// Starts the threads. The server takes no part until [`Replicas::set_members`] and
    /// [`Replicas::run_membership`].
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
        // Before the first entry of the log, the number of servers is only that of mcomp.cfg.
        if members.epoch > 0 && id < placement.shape().servers() {
            relocate::relocate_copies(&segment, id, placement.replicas(), members);
        }
        let layout = segment.arrangement(placement.replicas());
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
            allocated: RwLock::new(AllocatedBlocks::new(segment.blocks())),
            is_last_closed: AtomicBool::new(false),
            prepared: PreparedBlocks::new(segment.blocks()),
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
            next_op: AtomicU64::new(0),
            next_attempt: AtomicU64::new(u64::from_le_bytes(random)),
            session: u64::from_le_bytes(random),
            clock: AtomicU64::new(0),
            log_id: AtomicU64::new(0),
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
        // A weak reference, because the transport belongs to `replicas`.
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

    /// Rejects further requests of clients. Those in progress continue, and the server still votes.
    /// Returns false if this was done before.
    pub(crate) fn begin_drain(&self) -> bool {
        !self.is_draining.swap(true, Ordering::SeqCst)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Whether so few neighbours are disconnected that each block has a majority, wherever its
    /// replicas are.
    pub(crate) fn reaches_majority(&self) -> bool {
        self.transport.disconnected() <= self.replicas as usize / 2
    }

    /// Ends the threads. Waiting operations end with what is known of them.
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
            // A thread that panicked has printed the reason.
            let _ = thread.join();
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Applies a new set of replicas. Votes of the previous one no longer count.
    pub(crate) fn set_members(&self, members: &MembersReport) {
        if self.membership.read().members == *members {
            return;
        }
        self.transport.follow(members);
        self.local_peers
            .follow(&self.cluster, &self.segment, members, |server| {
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
        if membership.own.is_some() && self.segment.arrangement(self.replicas).is_none() {
            // The server was started before the first entry of the log.
            self.segment.set_arrangement(layout);
        }
        let has_layout = self
            .segment
            .arrangement(self.replicas)
            .is_none_or(|known| known == layout);
        // While a lost log is received again, its entries are older than what this memory has seen.
        if members.epoch < self.segment.replica_epoch() || !has_layout {
            membership.own = None;
        } else if membership.own.is_some() {
            self.segment.set_replica_epoch(members.epoch);
        }
        membership.members = members.clone();
        let is_same_epoch = membership.epoch == members.epoch;
        membership.epoch = members.epoch;
        if is_same_epoch && membership.own == own_before {
            // Only a record has changed.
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

    /// Number of replicas of each block.
    pub(crate) fn count(&self) -> u32 {
        self.replicas
    }

    /// Whether this server is one of the replicas, and knows whether its memory is complete.
    pub(crate) fn is_member(&self) -> bool {
        self.segment.life() != ReplicaState::Unknown && self.membership.read().own.is_some()
    }

    /// Server with replica number `replica` of the blocks of `home`.
    fn server(&self, home: u32, replica: u8) -> u32 {
        self.placement.server(home, replica.into())
    }

    /// Number of servers.
    fn servers(&self) -> u32 {
        self.placement.shape().servers()
    }

    /// Whether a server is being added.
    pub(crate) fn is_growing(&self) -> bool {
        self.placement.receiver().is_some()
    }

    /// Number of the replica of `block` that `server` has, if any.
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

    /// This server's replica of a block, which has number `replica`.
    fn local_replica(&self, membership: &Membership, replica: u8, block: u64) -> LocalReplica<'_> {
        let is_member = membership.own.is_some() && !self.is_closed(block);
        LocalReplica::new(&self.segment, self.segment_block(replica, block), is_member)
            .with_waiters(&self.waiters, block)
    }

    /// Number in the segment of a block whose replica has number `replica`.
    fn segment_block(&self, replica: u8, block: u64) -> u64 {
        u64::from(self.segment_parts[usize::from(replica)]) * self.part + block % self.part
    }

    /// Whether a block is closed because its home server is about to be removed.
    fn is_closed(&self, block: u64) -> bool {
        self.is_closed_for_removal() && block / self.part + 1 == u64::from(self.placement.shape().n)
    }

    /// Whether the blocks of the last server are closed.
    pub(crate) fn is_closed_for_removal(&self) -> bool {
        self.is_last_closed.load(Ordering::Relaxed)
    }

    /// Generation of a block as this server's replica has it.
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
            is_held: membership.held.is_some(),
            reads_yours: false,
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
            reads_yours: self.local_peers.segment(to).is_some(),
            ..envelope
        }
    }
}

impl OutgoingBatch<'_> {
    /// Suspected replicas of the blocks of `home`, except this server's, which has number `me`.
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

    /// Adds a message for a server. `contents` are those in the message. If there are many blocks,
    /// they are not copied.
    fn push_with_contents(
        &mut self,
        to: u32,
        message: &BlockMessage<'_>,
        contents: Option<&BlockBuffer>,
    ) {
        let frame = self.frames.to(to);
        // The caller holds the lock of a shard, so it must not send a long frame itself.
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

    /// Sends complete frames. The caller must hold no lock of a shard.
    fn send_full_frames(&mut self) {
        for (to, frame) in self.full_frames.drain(..) {
            self.replicas.transport.send(to, frame);
        }
    }
}

impl Drop for OutgoingBatch<'_> {
    /// Sends everything and delivers the results.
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
