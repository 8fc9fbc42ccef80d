//! The Raft node, which ties together the Raft engine, the metadata state machine and the cluster
//! time.
//!
//! This file handles startup, ticks, commands and queries. The submodules add the other parts of
//! [`Node`].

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

/// The interval at which [`Node::tick`] must be called, in milliseconds.
pub const TICK_MS: u64 = 100;
/// The minimum election timeout. The actual timeout is random, up to twice as long.
const ELECTION_TICKS: usize = 8;
/// The interval between the leader's heartbeats to the voters.
const HEARTBEAT_TICKS: usize = 2;
/// Maximum number of unacknowledged append messages per member.
const MAX_IN_FLIGHT: usize = 256;
/// In clusters with more servers than this, the leader batches the entries for learners, and
/// servers without a log contact only server 0.
const MAX_SMALL_CLUSTER: u32 = 8;
/// A leader or member that has sent nothing for this many ticks counts as temporarily unavailable.
const QUIET_TICKS: u64 = 25;
/// The leader resends a Raft snapshot that is still unacknowledged after this many ticks.
const SNAPSHOT_TICKS: u64 = 100;
/// Maximum number of commands that a new leader queues until it has committed its first entry, and
/// can timestamp them.
const MAX_EARLY_COMMANDS: usize = 1024;
/// If the entry that should expire a deadline has not been applied after this long, the leader
/// proposes another.
const EXPIRY_TIMEOUT_MS: u64 = 1000;
/// While any deadline is pending, the leader logs a timestamp at least this often. If all servers
/// restart, the cluster's clock resumes from the last logged timestamp, so this bounds the time
/// that is lost.
const MAX_LAG_MS: u64 = 10_000;

/// A source of random numbers. They become session, lease and disk IDs, so outside of simulations
/// they must be unpredictable.
pub type Random = Box<dyn FnMut() -> u128 + Send>;

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This server's ID.
    pub id: u32,
    /// The address space configured in mcomp.cfg.
    pub space: Space,
    /// The servers listed in mcomp.cfg, including this one. A new cluster starts with server 0's
    /// list.
    pub listed: Vec<ServerLocation>,
    /// Number of replicas of each block.
    pub replicas: u32,
    /// Whether to spread allocations over the servers, rather than pack them at low addresses.
    pub spread: bool,
    /// When to compact the log.
    pub compaction: Compaction,
    /// The current Unix time in milliseconds. A new log starts its clock here and derives its first
    /// fencing token from it, so that its tokens are higher than those of any earlier log.
    pub unix_ms: u64,
}

/// Thresholds for log compaction. We take a snapshot once the entries applied since the last
/// snapshot reach both `log_bytes` and twice that snapshot's size. A log that grows slowly is
/// compacted by age instead.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    /// The log is not compacted until this many bytes of new entries have been applied.
    pub log_bytes: usize,
    /// How many entries to keep although the snapshot covers them, so that slightly lagging
    /// followers can catch up without a snapshot.
    pub kept_entries: u64,
}

impl Compaction {
    /// The thresholds for a log on a disk.
    pub const DEFAULT: Compaction = Compaction {
        log_bytes: 4 << 20,
        kept_entries: 1024,
    };
}

/// One server's Raft node, together with its copy of the metadata.
pub struct Node {
    config: NodeConfig,
    disk: Disk,
    raw: RawNode<RaftLog>,
    /// The log that this server has abandoned, kept because a recovery might continue from it.
    /// While this is set, `state` still belongs to the abandoned log.
    left: Option<RaftLog>,
    state: MetadataState,
    clock: Clock,
    random: Random,
    /// The engine's batch in progress, between [`Node::ready`] and [`Node::advance`].
    current: Option<raft::Ready>,
    outbox: Vec<(RaftPeer, PeerMessage)>,
    /// Entries to propose with the next batch.
    proposals: Vec<eraftpb::Entry>,
    /// Commands that arrived after this server won an election, but before it applied an entry of
    /// its own term. Until then it cannot timestamp them.
    early_commands: Vec<CommandRequest>,
    /// Changes to persist with the next batch that come from us rather than the engine: a local
    /// snapshot, or a new disk ID.
    to_persist: PersistBatch,
    /// A hard state that is not worth a disk write of its own, typically because only the commit
    /// index changed. It goes out with the next write. Losing it is harmless, since the leader
    /// resends the commit index.
    unsaved_hard_state: Option<HardState>,
    /// Ticks since this node was created.
    ticks: u64,
    /// The tick at which we last heard from a leader. We track this ourselves because a learner's
    /// engine never forgets its leader.
    leader_heard_at: u64,
    /// Whether we know that our log file is current, rather than a restored old copy. Set once we
    /// become leader, or receive a heartbeat that is consistent with our log.
    is_confirmed: bool,
    /// Whether to start an election without waiting for the timeout, because there cannot be a
    /// leader yet.
    must_campaign: bool,
    /// The disk ID that the peer reported on each open connection, keyed by server ID and address.
    /// A disk ID identifies the peer's log file, so a new one tells us that the peer has lost or
    /// abandoned its log.
    reached: BTreeMap<(u32, String), u64>,
    /// The log index of the latest change of voters ([`Voters::changed_at`]) that we have
    /// persisted.
    stored_change: u64,
    /// The value that `stored_change` will have once the batch in progress is on disk. `None`
    /// unless that batch contains a snapshot.
    storing_change: Option<u64>,
    /// The log index of the current change of voters, if the leader has announced that every server
    /// has persisted it and that no further voter needs to be added. Otherwise 0. Followers copy
    /// this value from the leader's messages.
    ready_change: u64,
    /// What the leader last heard from each member. Empty on other servers.
    reports: BTreeMap<RaftPeer, MemberReport>,
    lazy: LazyLearners,
    links: Links,
    /// For each server that we keep a connection to, the tick at which we drop the connection
    /// unless it is needed again.
    linked_until: BTreeMap<u32, u64>,
    /// Whether the leader should check for membership changes after the current batch, rather than
    /// wait for the next tick.
    needs_review: bool,
    /// The earliest tick at which the leader may propose another `AdmitDisk` command, which records
    /// a server's new disk ID.
    admit_at: u64,
    /// A random number included in every ReadIndex context, so that we never mistake a response
    /// meant for another process for our own.
    read_nonce: u64,
    /// Whether each peer has a log, as last reported by that peer. Keyed by server ID.
    peer_logs: BTreeMap<u32, (RaftPeer, LogState)>,
    /// Whether this server once had a log that is now missing. See [`Recovered::is_lost`].
    is_lost: bool,
    /// Queries waiting for the state machine to reach their read index, as (read index, query ID).
    reads: VecDeque<(u64, u64)>,
    /// For each member with an unacknowledged snapshot, the ticks since we sent it. Keyed by Raft
    /// ID.
    snapshot_ticks: BTreeMap<u64, u64>,
    /// The last deadline for which we proposed an expiry entry, and the local time of that
    /// proposal.
    proposed_expiry: Option<(u64, u64)>,
    /// The local time at which we last proposed an entry just to log a fresh timestamp.
    proposed_time_ms: u64,
    /// Total size of the entries applied since the last snapshot.
    applied_bytes: usize,
    /// The tick at which we last took a snapshot.
    compacted_at: u64,
    /// Whether to take a snapshot after this batch because the Raft members, the number of servers
    /// or the cluster version changed. A restarting server reads these from the snapshot.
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
    /// Creates a node from the state that was recovered from disk.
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
            compacted_at: 0,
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

    /// Returns this server's identity in Raft.
    pub fn peer(&self) -> RaftPeer {
        RaftPeer {
            server: self.config.id,
            disk: self.disk.id,
        }
    }

    /// Returns this server's addresses, as listed in its own mcomp.cfg.
    pub fn location(&self) -> &ServerLocation {
        &self.config.listed[self.config.id as usize]
    }

    /// Returns this process's role in the cluster as of the last applied entry, or `None` if the
    /// metadata has no record with our disk ID.
    pub fn member_state(&self) -> Option<MemberState> {
        self.state
            .members()
            .process(self.config.id, self.disk.id)
            .map(|(member_state, _)| member_state)
    }

    /// Returns the current leader, or `None` if we have not heard from one recently.
    pub fn leader(&self) -> Option<RaftPeer> {
        let is_recent = self.raw.raft.state == StateRole::Leader
            || self.ticks - self.leader_heard_at < QUIET_TICKS;
        if !is_recent {
            return None;
        }
        RaftPeer::of_raft_id(self.raw.raft.leader_id)
    }

    /// Returns the Raft members as of the last applied entry.
    pub fn voters(&self) -> &Voters {
        self.raw.store().voters()
    }

    /// Returns the metadata as of the last applied entry.
    pub fn state(&self) -> &MetadataState {
        &self.state
    }

    /// Whether this server is the leader and has applied an entry of its own term, so that it can
    /// timestamp new entries.
    pub fn leads(&self) -> bool {
        self.clock.leader_ms().is_some()
    }

    /// Whether this server has a Raft log. Every log begins with a snapshot, so this is false until
    /// we have persisted one.
    pub fn has_log(&self) -> bool {
        self.raw.store().last_snapshot().is_some()
    }

    fn log_number(&self) -> u64 {
        self.state.members().position.log_number
    }

    /// Tells the node the local time in milliseconds, from a clock that keeps running while the
    /// machine is suspended. Call this before any method that depends on the time, including
    /// [`Node::advance`] after a slow disk write.
    pub fn set_time(&mut self, local_ms: u64) {
        self.clock.set(local_ms);
    }

    /// Like [`Node::set_time`], for a caller that does this at least every [`TICK_MS`]. A much
    /// longer gap then means that this server was stalled, which must not make its clients'
    /// sessions expire.
    pub fn poll_time(&mut self, local_ms: u64) {
        let next_expiry_ms = || self.state.next_expiry_ms();
        self.clock.set_polled(local_ms, next_expiry_ms);
    }

    /// Advances the node's timers. Call this every [`TICK_MS`] milliseconds.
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

    /// Retries snapshots that remain unacknowledged. The engine would wait forever, so after a
    /// timeout we tell it that the transfer failed.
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

    /// Returns the local time at which to call [`Node::propose_expiry`] next, or `None` if we are
    /// not the leader or no deadline is pending.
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

    /// Proposes an entry that only carries a timestamp, if we are the leader and one is needed.
    /// That is the case when a deadline has passed, since the state machine expires things only
    /// while applying an entry. It is also the case when deadlines are pending and the last logged
    /// timestamp is getting old.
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

    /// Proposes a command, or forwards it to the leader. If no leader is known, the command is
    /// dropped. That is safe because clients retry until they get a reply, and the state machine
    /// deduplicates the retries.
    ///
    /// For a `Join` command we fill in our disk ID. We drop the command until the metadata lists
    /// that disk, because the state machine would reject it.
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

    /// Starts a linearizable query using ReadIndex (Raft dissertation, section 6.4). The ID `read`
    /// appears in [`CommittedBatch::readable`] once the local state is fresh enough to answer. If
    /// there is no leader, the query is dropped and the client must retry.
    pub fn read(&mut self, read: u64) {
        mutant!(StaleRead, return self.reads.push_back((0, read)));
        if self.has_log() {
            self.raw.read_index(self.read_context(read));
        }
    }

    /// Builds the ReadIndex context, which the leader echoes so that we can match its response to
    /// the query.
    fn read_context(&self, read: u64) -> Vec<u8> {
        [read, self.read_nonce].map(u64::to_le_bytes).concat()
    }

    /// Extracts the query ID from a ReadIndex context, unless another process created the context.
    fn own_read(&self, context: &[u8]) -> Option<u64> {
        let read = u64::from_le_bytes(*context.first_chunk()?);
        (context == self.read_context(read)).then_some(read)
    }

    /// Runs a query against the local state. To make it linearizable, call [`Node::read`] first.
    pub fn query(&self, query: &Query) -> QueryResult {
        match self.state.query(query) {
            QueryResult::Consensus(_) => QueryResult::Consensus(self.report()),
            mut result => {
                // The state's clock stands still between entries, so we subtract the time since the
                // last entry from what remains of each lease.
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

    /// Hands all pending proposals to the engine in one message, so that followers persist and
    /// acknowledge them together. We avoid the engine's `batch_append` option, because it can merge
    /// non-consecutive entries into one message.
    fn propose_together(&mut self) {
        if self.proposals.is_empty() {
            return;
        }
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(std::mem::take(&mut self.proposals).into());
        // The engine drops the proposals if we are no longer the leader, or if too many entries are
        // uncommitted. Clients will retry their commands.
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

    /// Replaces the engine's randomized election timeout with one drawn from [`Random`], so that
    /// simulations are reproducible.
    ///
    /// The engine picks a new timeout whenever it resets its election timer. It might pick the same
    /// value again, so we cannot detect this from the timeout. Instead we override the timeout
    /// whenever the timer is at 0.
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

/// Creates the Raft engine for member `own`, whose state machine has applied `log` up to index
/// `applied`.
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

/// Decodes the metadata in the recovered snapshot, and checks that the recovered entries follow it
/// without a gap.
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

/// Decodes the metadata in a snapshot, and checks that it matches the snapshot's header.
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
