//! The Raft node: the engine, the metadata, and the rules that connect them.

mod batch;
mod bootstrap;
mod check;
mod learners;
mod links;
mod receive;
mod voter_changes;

use std::collections::{BTreeMap, VecDeque};

use mcomp_meta::{CorruptState, Entry, MAX_DISK, MetadataState, Stamp, mutant};
use mcomp_wire::members::{MemberState, ServerLocation};
use mcomp_wire::meta::{Command, CommandRequest, ConsensusReport, Query, QueryResult};
use mcomp_wire::{Space, control};
use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, RawNode, StateRole};
use uuid::Uuid;

use crate::clock::Clock;
use crate::log::RaftLog;
use crate::message::{LogState, PeerMessage};
use crate::persist::{Disk, HardState, PersistBatch, RaftSnapshot, Recovered};
use crate::voters::{RaftPeer, Voters};

pub use batch::{CommittedBatch, Ready};
pub use bootstrap::RecoverError;
use learners::LazyLearners;
pub use links::Links;
use voter_changes::MemberReport;

/// Interval of [`Node::tick`], in milliseconds.
pub const TICK_MS: u64 = 100;
/// A follower without heartbeats starts an election after 8 to 16 ticks.
const ELECTION_TICKS: usize = 8;
/// A leader sends heartbeats to the voters every 2 ticks.
const HEARTBEAT_TICKS: usize = 2;
/// Maximum number of messages with entries that a member has not confirmed.
const MAX_IN_FLIGHT: usize = 256;
/// A cluster with more servers has lazy learners.
const MAX_SMALL_CLUSTER: u32 = 8;
/// After this many ticks without a message, a leader or a member counts as absent for now.
const QUIET_TICKS: u64 = 25;
/// After this many ticks without a confirmation, the Raft snapshot is sent again.
const SNAPSHOT_TICKS: u64 = 100;
/// Maximum number of commands that wait until a new leader knows the cluster's time.
const MAX_EARLY_COMMANDS: usize = 1024;
/// Time after which an entry for the same deadline is proposed again.
const EXPIRY_TIMEOUT_MS: u64 = 1000;
/// Maximum difference between the log's time and the cluster's time while something has a deadline.
/// After a restart of all servers, the time continues from the log's time.
const MAX_LAG_MS: u64 = 10_000;

/// Source of random numbers, 128 bits at a time. They become ids, so on a server they must be
/// unpredictable.
pub type Random = Box<dyn FnMut() -> u128 + Send>;

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Id of this server.
    pub id: u32,
    /// The address space of mcomp.cfg.
    pub space: Space,
    /// The servers of mcomp.cfg, including this one. Those of server 0 found a new cluster.
    pub listed: Vec<ServerLocation>,
    /// Number of replicas of each block.
    pub replicas: u32,
    /// Whether allocations are spread over the servers instead of packed.
    pub spread: bool,
    /// Thresholds for the compaction of the log.
    pub compaction: Compaction,
    /// The time of day in milliseconds since 1970, at which the time of a new log begins. So the
    /// fencing tokens of a new log are higher than those of earlier ones.
    pub unix_ms: u64,
}

/// Limits for the compaction of the log. A new snapshot is made when the entries since the last one
/// exceed `log_bytes` and twice the size of the last one.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    /// Size below which the log is not compacted.
    pub log_bytes: usize,
    /// Entries in the snapshot that are kept for servers that are slightly behind.
    pub kept_entries: u64,
}

impl Default for Compaction {
    fn default() -> Compaction {
        Compaction {
            log_bytes: 4 << 20,
            kept_entries: 1024,
        }
    }
}

/// A Raft node with the metadata.
pub struct Node {
    config: NodeConfig,
    disk: Disk,
    raw: RawNode<RaftLog>,
    /// The log that this server has left. `state` then remains one of that log.
    left: Option<RaftLog>,
    state: MetadataState,
    clock: Clock,
    random: Random,
    /// The engine's batch between [`Node::ready`] and [`Node::advance`].
    current: Option<raft::Ready>,
    outbox: Vec<(RaftPeer, PeerMessage)>,
    /// Entries to propose with the next batch.
    proposals: Vec<eraftpb::Entry>,
    /// Commands that arrived after the election of this server, and before it knew the cluster's
    /// time.
    early_commands: Vec<CommandRequest>,
    /// Changes by the node itself for the next batch: a snapshot, or a new identity.
    to_persist: PersistBatch,
    /// A hard state in which only the commit index has changed. It is stored with the next batch,
    /// because a server that loses it receives it again.
    unsaved_hard_state: Option<HardState>,
    /// Ticks since the start.
    ticks: u64,
    /// Tick of the last message from a leader. The engine of a learner never forgets its leader.
    leader_heard_at: u64,
    /// Whether this server has led since the start, or has got a heartbeat that fits its log.
    is_confirmed: bool,
    /// Whether an election begins without a timeout, because there can be no leader.
    must_campaign: bool,
    /// The disk at the other end of each connection, by server and address.
    reached: BTreeMap<(u32, String), u64>,
    /// The [`Voters::changed_at`] on disk, and the one in the batch that is being stored.
    stored_change: u64,
    storing_change: Option<u64>,
    /// The change that all servers have stored according to the leader; 0 unless the cluster is
    /// ready.
    ready_change: u64,
    /// Empty unless this server leads.
    reports: BTreeMap<RaftPeer, MemberReport>,
    lazy: LazyLearners,
    links: Links,
    /// For each server of `links`: the tick at which its link ends without a new reason.
    linked_until: BTreeMap<u32, u64>,
    /// Whether the leader must look at the members before the next tick.
    needs_review: bool,
    /// Tick from which the leader may propose to record a disk.
    admit_at: u64,
    /// Random part of the context of each read. It distinguishes the reads of this process from all
    /// others.
    read_nonce: u64,
    /// The logs of the other servers, as far as they have reported them.
    peer_logs: BTreeMap<u32, (RaftPeer, LogState)>,
    /// See [`Recovered::is_lost`].
    is_lost: bool,
    /// Queries that wait for an applied index: the index, and the id of the query.
    reads: VecDeque<(u64, u64)>,
    /// Ticks since a server was sent a snapshot that it has not confirmed.
    snapshot_ticks: BTreeMap<u64, u64>,
    /// The deadline that was proposed last, and the local time of the proposal.
    proposed_expiry: Option<(u64, u64)>,
    /// Local time when an entry was last proposed only to advance the time in the log.
    proposed_time_ms: u64,
    /// Bytes of the entries that were applied since the last snapshot.
    applied_bytes: usize,
    /// Whether a new snapshot is needed because the voters or the number of servers have changed. A
    /// start reads both from the snapshot.
    needs_snapshot: bool,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.config.id)
            .field("report", &self.report())
            .finish_non_exhaustive()
    }
}

impl Node {
    /// Creates a node from its persistent state.
    pub fn new(
        config: NodeConfig,
        recovered: Recovered,
        mut random: Random,
    ) -> Result<Node, CorruptState> {
        let state = recovered_state(&recovered, config.space)?;
        let mut disk = recovered.disk;
        let is_lost = recovered.is_lost;
        let hard_state = recovered.hard_state;
        let mut to_persist = PersistBatch::default();
        if disk.id == 0 {
            disk.id = draw_disk_id(&mut random);
            to_persist.disk = Some(disk);
        }
        let own = RaftPeer {
            server: config.id,
            disk: disk.id,
        };
        if !own.is_valid() {
            return Err(CorruptState::Contradiction(format!(
                "the disk id {} is invalid",
                disk.id
            )));
        }
        let log = RaftLog::new(recovered);
        let (raw, left) = if disk.has_left {
            (engine(own, RaftLog::empty(hard_state), 0)?, Some(log))
        } else {
            (engine(own, log, state.index())?, None)
        };
        let voters = raw.store().voters();
        let mut node = Node {
            config,
            disk,
            stored_change: voters.changed_at,
            must_campaign: voters.voters.iter().eq([&own]),
            raw,
            left,
            clock: Clock::new(state.index(), state.now_ms()),
            state,
            read_nonce: random() as u64,
            random,
            current: None,
            outbox: Vec::new(),
            proposals: Vec::new(),
            early_commands: Vec::new(),
            to_persist,
            unsaved_hard_state: None,
            ticks: 0,
            leader_heard_at: 0,
            is_confirmed: false,
            reached: BTreeMap::new(),
            storing_change: None,
            ready_change: 0,
            reports: BTreeMap::new(),
            lazy: LazyLearners::default(),
            links: Links::default(),
            linked_until: BTreeMap::new(),
            needs_review: false,
            admit_at: 0,
            peer_logs: BTreeMap::new(),
            is_lost,
            reads: VecDeque::new(),
            snapshot_ticks: BTreeMap::new(),
            proposed_expiry: None,
            proposed_time_ms: 0,
            applied_bytes: 0,
            needs_snapshot: false,
        };
        if std::mem::take(&mut node.must_campaign) {
            let _ = node.raw.campaign();
        }
        node.bootstrap_new_cluster();
        node.draw_election_timeout();
        node.review_links();
        Ok(node)
    }

    /// This server with its disk.
    pub fn peer(&self) -> RaftPeer {
        RaftPeer {
            server: self.config.id,
            disk: self.disk.id,
        }
    }

    /// The entry of this server in its mcomp.cfg.
    pub fn location(&self) -> &ServerLocation {
        &self.config.listed[self.config.id as usize]
    }

    /// The part of this process in the cluster as of the last applied entry. `None` if no record
    /// has its disk.
    pub fn member_state(&self) -> Option<MemberState> {
        self.state
            .members()
            .process(self.config.id, self.disk.id)
            .map(|(member_state, _)| member_state)
    }

    /// The leader, as far as this server knows.
    pub fn leader(&self) -> Option<RaftPeer> {
        let is_recent = self.raw.raft.state == StateRole::Leader
            || self.ticks - self.leader_heard_at < QUIET_TICKS;
        if !is_recent {
            return None;
        }
        RaftPeer::of_raft_id(self.raw.raft.leader_id)
    }

    /// The voters as of the last applied entry.
    pub fn voters(&self) -> &Voters {
        self.raw.store().voters()
    }

    /// The metadata as of the last applied entry.
    pub fn state(&self) -> &MetadataState {
        &self.state
    }

    /// Whether this server is leader and knows the cluster's time.
    pub fn leads(&self) -> bool {
        self.clock.leader_ms().is_some()
    }

    /// Whether this server follows a log, and has stored a snapshot of it.
    pub fn has_log(&self) -> bool {
        self.raw.store().last_snapshot().is_some()
    }

    fn log_number(&self) -> u64 {
        self.state.members().position.log_number
    }

    /// Sets the time of this machine's clock in milliseconds, which must also run while the machine
    /// sleeps. Call it before every other method that depends on the time, including
    /// [`Node::advance`] after a slow write to disk.
    pub fn set_time(&mut self, local_ms: u64) {
        self.clock.set(local_ms);
    }

    /// Call this every [`TICK_MS`].
    pub fn tick(&mut self) {
        self.ticks += 1;
        if self.leads() {
            self.leader_heard_at = self.ticks;
        }
        self.raw.tick();
        self.draw_election_timeout();
        self.bootstrap_new_cluster();
        self.resend_snapshots();
        self.propose_expiry();
        self.review_members();
        self.tick_learners();
        self.review_links();
        self.repeat_calls();
    }

    /// The engine waits without a timeout for the confirmation of a snapshot. This reports a
    /// failure after a while, so that it is sent again.
    fn resend_snapshots(&mut self) {
        let progress = self.raw.raft.prs().iter();
        let waits = progress
            .filter(|(_, progress)| progress.state == ProgressState::Snapshot)
            .map(|(id, _)| *id);
        let waits: Vec<u64> = waits.collect();
        self.snapshot_ticks.retain(|id, _| waits.contains(id));
        for id in waits {
            let ticks = self.snapshot_ticks.entry(id).or_default();
            *ticks += 1;
            if *ticks >= SNAPSHOT_TICKS {
                *ticks = 0;
                self.raw.report_snapshot(id, raft::SnapshotStatus::Failure);
            }
        }
    }

    /// Local time at which the leader must call [`Node::propose_expiry`] again.
    pub fn next_expiry_local_ms(&self) -> Option<u64> {
        let now_ms = self.clock.leader_ms()?;
        let deadline_ms = self.state.next_expiry_ms()?;
        match self.proposed_expiry {
            Some((proposed_ms, at_ms)) if proposed_ms == deadline_ms => {
                Some(at_ms + EXPIRY_TIMEOUT_MS)
            }
            _ => Some(self.clock.local_ms() + deadline_ms.saturating_sub(now_ms)),
        }
    }

    /// Proposes an entry if a deadline has passed, or if the log's time is too old while there are
    /// deadlines.
    pub fn propose_expiry(&mut self) {
        let local_ms = self.clock.local_ms();
        let Some(deadline_ms) = self.state.next_expiry_ms() else {
            return;
        };
        let Some(now_ms) = self.clock.leader_ms() else {
            return;
        };
        if deadline_ms <= now_ms {
            if self
                .next_expiry_local_ms()
                .is_some_and(|at_ms| at_ms <= local_ms)
            {
                self.proposed_expiry = Some((deadline_ms, local_ms));
                self.propose(None);
            }
        } else if now_ms >= self.state.now_ms() + MAX_LAG_MS
            && local_ms >= self.proposed_time_ms + MAX_LAG_MS
        {
            self.proposed_time_ms = local_ms;
            self.propose(None);
        }
    }

    /// Proposes a command, or forwards it to the leader. Without a known leader it is dropped. The
    /// client resends it until there is a reply, and it is executed once. A Join gets the id of
    /// this disk, and is dropped while the log would reject that.
    pub fn submit(&mut self, mut request: CommandRequest) {
        if let Command::Join { disk, .. } = &mut request.command {
            if !matches!(
                self.member_state(),
                Some(MemberState::Present | MemberState::Target)
            ) {
                return;
            }
            *disk = self.disk.id;
        }
        match self.leader() {
            Some(peer) if peer == self.peer() => self.propose(Some(request)),
            Some(peer) => self.outbox.push((peer, PeerMessage::Forward(request))),
            None => {}
        }
    }

    /// Begins a linearizable query with ReadIndex (Raft dissertation, section 6.4). Its id is
    /// returned in [`CommittedBatch::readable`] when the state is recent enough. Without a leader
    /// it is dropped, and the client must repeat it.
    pub fn read(&mut self, read: u64) {
        mutant!(StaleRead, return self.reads.push_back((0, read)));
        if self.has_log() {
            self.raw.read_index(self.read_context(read));
        }
    }

    /// Context by which the leader and this server recognize a read.
    fn read_context(&self, read: u64) -> Vec<u8> {
        [read, self.read_nonce].map(u64::to_le_bytes).concat()
    }

    /// Id of the read with this context, if this process has begun it.
    fn own_read(&self, context: &[u8]) -> Option<u64> {
        let read = u64::from_le_bytes(*context.first_chunk()?);
        (context == self.read_context(read)).then_some(read)
    }

    /// Executes a query on the local state.
    pub fn query(&self, query: &Query) -> QueryResult {
        match self.state.query(query) {
            QueryResult::Consensus(_) => QueryResult::Consensus(self.report()),
            mut result => {
                let elapsed_ms = self.clock.estimate_ms().saturating_sub(self.state.now_ms());
                for lease in leases_of(&mut result) {
                    lease.remaining_ms = lease.remaining_ms.saturating_sub(elapsed_ms);
                }
                result
            }
        }
    }

    fn propose(&mut self, request: Option<CommandRequest>) {
        let Some(now_ms) = self.clock.leader_ms() else {
            let may_wait = self.raw.raft.state == StateRole::Leader
                && self.early_commands.len() < MAX_EARLY_COMMANDS;
            if may_wait && let Some(request) = request {
                self.early_commands.push(request);
            }
            return;
        };
        let data = control::encode(&Entry {
            stamp: self.stamp(now_ms),
            request,
        })
        .into();
        self.proposals.push(eraftpb::Entry {
            data,
            ..eraftpb::Entry::default()
        });
    }

    fn stamp(&mut self, now_ms: u64) -> Stamp {
        Stamp {
            now_ms,
            random: Uuid::from_u128((self.random)()),
            spread: self.config.spread,
        }
    }

    /// Proposes all new entries in one message, so that the other servers confirm them together.
    /// The engine's own `batch_append` is not used, because it can append entries to a message that
    /// they do not follow.
    fn propose_together(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(std::mem::take(&mut self.proposals).into());
        // The engine rejects this if the server is no longer leader, or if too much is in progress.
        // The clients resend their commands.
        let _ = self.raw.raft.step(message);
    }

    fn report(&self) -> ConsensusReport {
        ConsensusReport {
            leader: self.leader().map(|peer| peer.server),
            term: self.raw.raft.term,
            committed: self.raw.raft.raft_log.committed,
            applied: self.state.index(),
            now_ms: self.clock.estimate_ms(),
            voters: self
                .voters()
                .voters
                .iter()
                .map(|peer| peer.server)
                .collect(),
            learners: self
                .voters()
                .learners
                .iter()
                .map(|peer| peer.server)
                .collect(),
            is_ready: self.is_ready(),
        }
    }

    /// Sets the election timeout from [`Random`], because the engine uses the system's randomness
    /// and a simulation must be repeatable. The engine draws a new timeout whenever it resets its
    /// counter, and may draw the same value again. So a new timeout is set whenever the counter
    /// is 0.
    fn draw_election_timeout(&mut self) {
        if self.raw.raft.election_elapsed == 0 {
            let timeout = ELECTION_TICKS + ((self.random)() % ELECTION_TICKS as u128) as usize;
            self.raw.raft.set_randomized_election_timeout(timeout);
        }
    }
}

fn draw_disk_id(random: &mut Random) -> u64 {
    mutant!(SameId, return 1);
    1 + (random() % u128::from(MAX_DISK)) as u64
}

/// The Raft engine for a server and its log.
fn engine(own: RaftPeer, log: RaftLog, applied: u64) -> Result<RawNode<RaftLog>, CorruptState> {
    let config = raft::Config {
        id: own.raft_id(),
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        applied,
        max_size_per_msg: 512 << 10,
        max_inflight_msgs: MAX_IN_FLIGHT,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: 64 << 20,
        max_committed_size_per_ready: 8 << 20,
        ..raft::Config::default()
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, log, &logger)
        .map_err(|error| CorruptState::Contradiction(error.to_string()))
}

/// The metadata of the snapshot on disk, if the log is consistent.
fn recovered_state(recovered: &Recovered, space: Space) -> Result<MetadataState, CorruptState> {
    let (state, first) = match &recovered.snapshot {
        None => (MetadataState::new(space), 0),
        Some(snapshot) => (decode_snapshot(snapshot, space)?, snapshot.index + 1),
    };
    let entries = recovered
        .entries
        .iter()
        .filter(|entry| entry.index >= first);
    for (entry, index) in entries.zip(first..) {
        if entry.index != index {
            return Err(CorruptState::Contradiction(format!(
                "entry {index} is missing before entry {}",
                entry.index
            )));
        }
    }
    Ok(state)
}

/// The metadata in a snapshot.
fn decode_snapshot(snapshot: &RaftSnapshot, space: Space) -> Result<MetadataState, CorruptState> {
    let state = MetadataState::decode(&snapshot.data, space)?;
    if state.index() != snapshot.index
        || state.members().servers.is_empty()
        || !snapshot.voters.are_valid()
    {
        let index = snapshot.index;
        let of = state.index();
        return Err(CorruptState::Contradiction(format!(
            "the snapshot of entry {index} contains the state of entry {of}"
        )));
    }
    Ok(state)
}

fn leases_of(result: &mut QueryResult) -> Vec<&mut mcomp_wire::meta::Lease> {
    match result {
        QueryResult::Allocations { allocations, .. } => allocations
            .iter_mut()
            .filter_map(|allocation| allocation.lease.as_mut())
            .collect(),
        QueryResult::Allocation(Some(allocation)) => {
            allocation.lease.as_mut().into_iter().collect()
        }
        _ => Vec::new(),
    }
}
