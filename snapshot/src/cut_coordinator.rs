//! The master's side of a *cut*: the logical instant that a snapshot captures, at which all servers
//! switch to a new snapshot epoch.
//!
//! 0. **Drain** (only without replication). Each server fetches most of the dirty blocks from its
//!    pagers, the processes that cache its memory on other machines. Only pagers with many dirty
//!    blocks have to pause.
//! 1. **Prepare.** Each server pauses all its pagers and fetches their remaining dirty blocks. It
//!    then reports its current epoch and its segment ID.
//! 2. **Pause.** Each server defers new allocations, and we wait until the memory of the earlier
//!    ones has been zeroed.
//! 3. **Switch.** Each server starts the new epoch, and from then on withholds its replies to data
//!    requests.
//! 4. **Sync.** Once all servers have switched, each reports how far it has applied the metadata
//!    log. The highest index is the cut's [`LogPosition`].
//! 5. **Release.** Each server sends the withheld replies, and resumes allocations.
//! 6. **End.** Once the memory is copied or the snapshot has failed, each server frees its shadow
//!    pages, the saved pre-cut contents of blocks that were written since.
//!
//! The cut is consistent because no operation that the snapshot excludes is acknowledged until all
//! servers have switched. Any operation that causally depends on an excluded one is therefore
//! excluded too.
//!
//! With replication, servers hold back operations instead of replies. After the switch, a server
//! starts no new operations and lets the running ones finish. The servers that will be copied bring
//! their replicas up to date in the sync step, and the new epoch begins at the release.
//! docs/internals/replication.md explains why this is consistent.
//!
//! # Rules
//!
//! - We send each step to all servers before waiting for the first reply. Clients are blocked
//!   between switch and release, so in that interval the master does nothing but exchange messages.
//! - A server aborts the cut on its own if the release doesn't arrive within `hold_max` of the
//!   switch, or the master doesn't renew the cut within `time_limit`. It also aborts if the
//!   master's connection closes, another cut begins, or the server shuts down. It rejects later
//!   messages for that cut with CUT_ABORTED.
//! - If the metadata is unavailable, the cut has no [`LogPosition`].
//! - The switch fails if a restore has begun since step 1.
//! - Dropping a coordinator without calling [`CutCoordinator::end`] aborts the cut on every
//!   reachable server.
//!
//! docs/internals/protocol.md describes the messages. The server's side is in the `server` crate.

pub(crate) mod final_pause;

use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_client::snapshot::RequestError;
use mcomp_config::Config;
use mcomp_net::{CallError, Connection, Timeouts};
use mcomp_shm::mutant;
use mcomp_wire::control::{
    self, AwaitApplied, CutEnd, CutPrepare, CutPrepared, CutProtect, CutRelease, CutReleased,
    CutSwitch, CutSync, CutSynced,
};
use mcomp_wire::timeouts::{DRAIN_INTERVAL, RENEW_INTERVAL, STALLED_PAUSE_TIMEOUT};
use mcomp_wire::{Kind, Status, limits};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::SnapshotError;
use crate::allocation_table::LogPosition;
use crate::connect::{connect, connect_within};
use crate::deadline::Deadline;
use crate::file::Meta;
use crate::parallel::with_reports;

/// Timeout for reporting a failed snapshot to a server. It is short because that server may well be
/// the cause of the failure.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How often we check that a server is alive while it works on a step that takes longer for a
/// larger memory.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// How long we look for the reply to the previous renewal, which has normally arrived long ago.
const RENEWAL_POLL: Duration = Duration::from_millis(100);

/// The delay before we repeat a request that a busy server has rejected.
const BUSY_DELAY: Duration = Duration::from_millis(20);

/// What the servers do when they run short of memory for the old contents of changed blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnShortage {
    /// They abort the snapshot, so that no client has to wait.
    Abort,
    /// They pause new requests, and abort the snapshot only if other writes need too much.
    PauseRequests,
    /// They pause new requests, and block all other writes too.
    BlockAllWrites,
}

/// What the servers report at the end of a cut.
#[derive(Debug, Default)]
pub(crate) struct EndedCut {
    /// The longest time for which any of them has paused writes. If a server has aborted the cut,
    /// this is only an upper bound.
    pub(crate) paused: Duration,
    /// Set if a server had already aborted the cut, because it ran out of memory or its writers had
    /// waited in vain. That is the real cause of a failed copy.
    pub(crate) abort_cause: Option<SnapshotError>,
}

/// Drives one snapshot cut on all servers, from the epoch switch until the memory has been copied.
#[derive(Debug)]
pub(crate) struct CutCoordinator {
    id: Uuid,
    epoch: u64,
    servers: Vec<CutServer>,
    /// Where to copy each server's share of the memory from, indexed by server ID.
    sources: Vec<CopySource>,
    hold: Duration,
    is_handle_only: bool,
    position: Option<LogPosition>,
    /// The highest metadata log index known to have been reached at the cut.
    log_index: u64,
    /// Whether we still have to tell the servers that the cut has ended.
    open: bool,
    on_shortage: OnShortage,
    began: Instant,
    /// When we last told the servers that the snapshot is making progress.
    renewed_at: Instant,
    /// Total time allowed for all servers to reply to one step. The drain and prepare steps have
    /// their own limits.
    timeout: Duration,
}

/// The server from which we copy one share of the memory, along with its reply to CUT_PREPARE. With
/// replication, this can be any up-to-date replica of that share.
#[derive(Clone, Debug)]
pub(crate) struct CopySource {
    pub(crate) server: u32,
    pub(crate) prepared: CutPrepared,
}

/// How far we know that the new allocations in one server's share of the memory have been zeroed.
#[derive(Clone, Copy, Debug, Default)]
struct Zeroing {
    /// The memory was zeroed for all metadata log entries up to this index.
    index: u64,
    /// The replica that we ask next, where 0 is the home server. We don't ask a replica again once
    /// it has failed to catch up, because the second wait would delay clients.
    replica: u32,
}

/// The master's connection to one server that takes part in the cut.
#[derive(Debug)]
struct CutServer {
    id: u32,
    name: String,
    connection: Connection,
    /// Whether we are still waiting for the server's reply to CUT_DRAIN.
    is_draining: bool,
    /// The same for CUT_RENEW.
    is_renewing: bool,
}

impl CutCoordinator {
    /// Performs a cut: all servers switch to a new snapshot epoch and then resume replying to
    /// clients. With replication, unreachable servers are left out. `can_copy` says whether a
    /// server's snapshot process is available to copy its segment.
    pub(crate) fn make(
        config: &Config,
        metadata: &Cluster,
        limit: &Deadline<'_>,
        on_shortage: OnShortage,
        can_copy: impl Fn(u32) -> bool,
    ) -> Result<CutCoordinator, SnapshotError> {
        let mut servers = connect_all(config)?;
        loop {
            let participants = servers.len();
            let mut cut = CutCoordinator {
                id: Uuid::new_v4(),
                epoch: 0,
                servers,
                sources: Vec::new(),
                hold: Duration::ZERO,
                is_handle_only: false,
                position: None,
                log_index: 0,
                open: true,
                on_shortage,
                began: Instant::now(),
                renewed_at: Instant::now(),
                timeout: config.client().command_timeout,
            };
            let Err(error) = cut.cut_all(config, metadata, limit, &can_copy) else {
                return Ok(cut);
            };
            cut.end(Some(&error.to_string()));
            if config.replicas() == 1
                || !matches!(
                    error,
                    SnapshotError::Request(RequestError::Unavailable { .. })
                )
            {
                return Err(error);
            }
            // If a server has died during the cut, the other replicas can do without it.
            servers = connect_all(config)?;
            if servers.len() >= participants {
                return Err(error);
            }
        }
    }

    fn cut_all(
        &mut self,
        config: &Config,
        metadata: &Cluster,
        limit: &Deadline<'_>,
        can_copy: impl Fn(u32) -> bool,
    ) -> Result<(), SnapshotError> {
        if self.cluster_ids().min() != self.cluster_ids().max() {
            let reason = "they belong to two clusters of the same name: correct the addresses in \
                          mcomp.cfg";
            return Err(SnapshotError::unavailable("the servers", reason));
        }
        let id = self.id;
        let timeout = self.timeout;
        // A recently restarted server may not know yet which log entries are committed, so get a
        // lower bound from the metadata service. If a server restarts after this point, we notice
        // because its connection breaks.
        let committed = metadata
            .admin()
            .log_index()
            .inspect_err(|error| tracing::warn!(%error, "the metadata is unavailable"))
            .ok();
        let mut zeroing = vec![Zeroing::default(); config.n() as usize];
        if let Some(index) = committed {
            // Wait for large allocations and lagging servers now, while no client waits for us.
            self.await_zeroing(config, index, &mut zeroing, limit)?;
        }
        if config.replicas() == 1 {
            self.drain(config, limit)?;
        }
        let prepared = self.prepare_all(config, limit)?;
        self.epoch = next_epoch(prepared.iter().map(|prepared| prepared.epoch));
        let candidates: Vec<CopySource> = self
            .servers
            .iter()
            .zip(prepared)
            .map(|(server, prepared)| CopySource {
                server: server.id,
                prepared,
            })
            .collect();
        self.sources = sources(config, &candidates, can_copy)?;
        if self.on_shortage != OnShortage::Abort {
            let request = CutProtect {
                cut: id,
                may_be_last: self.on_shortage == OnShortage::BlockAllWrites,
            };
            self.call_all::<_, ()>(Kind::CutProtect, &request, timeout)?;
        }
        if let Some(committed) = committed {
            let applied: Vec<u64> =
                self.call_all(Kind::CutPause, &CutPrepare { cut: id }, timeout)?;
            let index = applied.into_iter().fold(committed, u64::max);
            self.await_zeroing(config, index, &mut zeroing, limit)?;
        }
        let start = Instant::now();
        let switch = CutSwitch {
            cut: id,
            epoch: self.epoch,
        };
        // A replica is allowed to use half of the hold for each of these two steps.
        let mut hold_timeout = timeout;
        if config.replicas() > 1 {
            hold_timeout = timeout.max(config.snapshot().hold_max);
        }
        self.call_all::<_, ()>(Kind::CutSwitch, &switch, hold_timeout)?;
        // A server that takes no part in the cut might have applied later entries than the others,
        // and only a linearizable query covers those.
        let is_partial = self.servers.len() < config.n() as usize;
        let committed = if is_partial && committed.is_some() {
            Some(metadata.admin().log_index()?)
        } else {
            committed
        };
        let synced = self.sync_all(hold_timeout)?;
        let released: Vec<CutReleased> =
            self.call_all(Kind::CutRelease, &CutRelease { cut: id }, timeout)?;
        self.is_handle_only = released.iter().all(|released| released.is_handle_only);
        let longest = released.iter().map(|released| released.held_us).max();
        self.hold = Duration::from_micros(longest.unwrap_or(0));
        let took = start.elapsed();
        tracing::debug!(cut = %id, epoch = self.epoch, held = ?self.hold, ?took, "cut");
        let applied = synced.iter().map(|log| log.applied.max(log.zeroed));
        self.log_index = applied.chain(committed).max().unwrap_or(0);
        let mut zeroed: Vec<u64> = zeroing.iter().map(|zeroing| zeroing.index).collect();
        for (server, log) in self.servers.iter().zip(&synced) {
            let home = server.id as usize;
            zeroed[home] = zeroed[home].max(log.zeroed);
        }
        if committed.is_some() {
            self.position = Some(LogPosition {
                index: self.log_index,
                zeroed,
                k: config.k(),
            });
        }
        Ok(())
    }

    /// Waits until all servers have fetched the dirty blocks from their pagers. Only the snapshot's
    /// overall time limit bounds this wait, because a large working set may have to cross a slow
    /// link.
    ///
    /// Meanwhile we keep resending the request to servers that have finished, so that their pagers
    /// stay drained. We also probe the unfinished servers with a new connection, so that a dead
    /// server doesn't keep everyone else's pagers paused for long.
    fn drain(&mut self, config: &Config, limit: &Deadline<'_>) -> Result<(), SnapshotError> {
        let body = control::encode(&CutPrepare { cut: self.id });
        loop {
            for server in &mut self.servers {
                server.start_drain(&body)?;
            }
            let deadline = Instant::now() + DRAIN_INTERVAL;
            let replies: Vec<_> = self
                .servers
                .iter_mut()
                .map(|server| server.await_drain(deadline))
                .collect();
            replies.into_iter().collect::<Result<(), _>>()?;
            if !self.servers.iter().any(|server| server.is_draining) {
                return Ok(());
            }
            limit.check()?;
            for server in self.servers.iter().filter(|server| server.is_draining) {
                server.check_alive(config)?;
            }
        }
    }

    /// Waits until the memory of new allocations has been zeroed up to the metadata log entry at
    /// `index`, and records that in `zeroing`, which is indexed by home server. If a home server is
    /// lagging or dead, we ask its other replicas in turn to do the zeroing in its place.
    ///
    /// It is no error if none of them succeeds, because that memory might have no new allocation.
    /// [`LogPosition::read_table`] decides that after the cut.
    fn await_zeroing(
        &mut self,
        config: &Config,
        index: u64,
        zeroing: &mut [Zeroing],
        limit: &Deadline<'_>,
    ) -> Result<(), SnapshotError> {
        let n = config.n();
        let mut replica = 0;
        while replica < config.replicas() {
            let is_due = |zeroing: &Zeroing| zeroing.replica == replica && zeroing.index < index;
            let mut homes = Vec::new();
            let mut sent = Vec::new();
            for server in &mut self.servers {
                let home = (server.id + n - replica) % n;
                if is_due(&zeroing[home as usize]) {
                    let request = AwaitApplied {
                        index,
                        home: (replica > 0).then_some(home),
                        within: None,
                    };
                    server.start(Kind::Await, &control::encode(&request))?;
                    homes.push(home);
                    sent.push(server);
                }
            }
            let replies: Vec<Result<(), SnapshotError>> = slow_replies_of(sent, config, limit);
            let mut is_progressing = false;
            for (home, reply) in homes.into_iter().zip(replies) {
                match reply {
                    Ok(()) => zeroing[home as usize].index = index,
                    // The server is still zeroing a large allocation, so we ask it again.
                    Err(error) if error.is_rejected(Status::Busy) => is_progressing = true,
                    Err(SnapshotError::Request(RequestError::Rejected { status, .. }))
                        if status != Status::Stopping => {}
                    Err(error) => return Err(error),
                }
            }
            if is_progressing {
                std::thread::sleep(BUSY_DELAY);
                limit.advance();
                limit.check()?;
                continue;
            }
            for zeroing in zeroing.iter_mut().filter(|zeroing| is_due(zeroing)) {
                zeroing.replica += 1;
            }
            replica += 1;
        }
        Ok(())
    }

    fn prepare_all(
        &mut self,
        config: &Config,
        limit: &Deadline<'_>,
    ) -> Result<Vec<CutPrepared>, SnapshotError> {
        let body = control::encode(&CutPrepare { cut: self.id });
        for server in &mut self.servers {
            server.start(Kind::CutPrepare, &body)?;
        }
        let replies = slow_replies_of(self.servers.iter_mut().collect(), config, limit);
        replies.into_iter().collect()
    }

    /// Collects each server's positions in the metadata log. With replication, the servers that we
    /// will copy from also bring the relevant replicas up to date.
    fn sync_all(&mut self, timeout: Duration) -> Result<Vec<CutSynced>, SnapshotError> {
        let cut = self.id;
        for server in &mut self.servers {
            let copied = (0..)
                .zip(&self.sources)
                .filter(|(_, source)| source.server == server.id);
            let homes: Vec<u32> = copied.map(|(home, _)| home).collect();
            server.start(Kind::CutSync, &control::encode(&CutSync { cut, homes }))?;
        }
        // Receive all replies even after an error, so that we can still use the connections to end
        // the cut.
        let replies: Vec<_> = replies_of(self.servers.iter_mut().collect(), timeout).collect();
        replies.into_iter().collect()
    }

    /// Returns the cluster ID that each server reported in its handshake, skipping servers that
    /// reported none.
    pub(crate) fn cluster_ids(&self) -> impl Iterator<Item = u64> {
        self.servers
            .iter()
            .filter_map(|server| server.connection.handshake().welcome.cluster_id())
    }

    pub(crate) fn id(&self) -> Uuid {
        self.id
    }

    /// The snapshot epoch that began with this cut. The snapshot contains exactly the writes from
    /// earlier epochs.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The index of the metadata log at the cut. This is available even when there is no Raft
    /// leader, because the servers report it themselves.
    pub(crate) fn log_index(&self) -> u64 {
        self.log_index
    }

    /// The longest time for which any server withheld its replies to clients.
    pub(crate) fn hold(&self) -> Duration {
        self.hold
    }

    /// Whether all servers say that nothing was written or mapped by plain address before the cut.
    pub(crate) fn is_handle_only(&self) -> bool {
        self.is_handle_only
    }

    /// The cut's position in the metadata log, or `None` if the metadata was unavailable.
    pub(crate) fn position(&self) -> Option<&LogPosition> {
        self.position.as_ref()
    }

    /// Where to copy each server's share of the memory from, indexed by server ID.
    pub(crate) fn sources(&self) -> &[CopySource] {
        &self.sources
    }

    /// Whether `meta` describes an earlier cut of the same segments. Only then do the blocks'
    /// change epochs tell us what has changed since, because those of different segments aren't
    /// comparable.
    pub(crate) fn has_segments_of(&self, meta: &Meta) -> bool {
        let segments = self.sources.iter().map(|source| source.prepared.segment);
        meta.cut_epoch < self.epoch && segments.eq(meta.servers.iter().map(|server| server.segment))
    }

    /// Runs `work`, and keeps the cut alive on the servers for as long as it makes progress.
    pub(crate) fn renew_during<T: Send>(
        &mut self,
        limit: &Deadline<'_>,
        work: impl FnOnce() -> T + Send,
    ) -> T {
        let mut interval = limit.time_limit() / 4;
        if self.on_shortage == OnShortage::PauseRequests {
            interval = interval.min(RENEW_INTERVAL);
        }
        let body = control::encode(&CutPrepare { cut: self.id });
        with_reports(work, || {
            if self.renewed_at.elapsed() >= interval && limit.has_advanced_since(self.renewed_at) {
                self.renewed_at = Instant::now();
                for server in &mut self.servers {
                    server.renew(&body);
                }
            }
        })
    }

    /// Ends the cut, so that the servers can free the old block contents they saved for it. If the
    /// snapshot failed, `failure` tells them why.
    pub(crate) fn end(mut self, failure: Option<&str>) -> EndedCut {
        self.end_all(failure)
    }

    fn end_all(&mut self, failure: Option<&str>) -> EndedCut {
        if !std::mem::take(&mut self.open) {
            return EndedCut::default();
        }
        let body = control::encode(&CutEnd {
            cut: self.id,
            failure: failure.map(|failure| limits::truncate_message(failure).to_owned()),
        });
        let mut sent = Vec::new();
        for server in &mut self.servers {
            // It's fine to skip a server here: it ends the cut by itself when our connection
            // closes, or when it restarts.
            if !server.is_draining && server.connection.start(Kind::CutEnd, &body).is_ok() {
                sent.push(server);
            }
        }
        let mut ended = EndedCut::default();
        for reply in replies_of::<u64>(sent, self.timeout) {
            match reply {
                Ok(paused_us) => ended.paused = ended.paused.max(Duration::from_micros(paused_us)),
                Err(error) if matches!(error.status(), Status::Full | Status::LocalIo) => {
                    ended.abort_cause = Some(error);
                    let latest_end =
                        Instant::now().min(self.renewed_at + STALLED_PAUSE_TIMEOUT.get());
                    ended.paused = latest_end - self.began;
                }
                Err(error) => {
                    tracing::debug!(%error, "a server did not confirm the end of the cut")
                }
            }
        }
        // No pause can outlast its cut, whatever a peer says.
        ended.paused = ended.paused.min(self.began.elapsed());
        ended
    }

    /// Sends a request to all servers, then waits up to `timeout` in total for their replies.
    /// Returns the first error, but only after receiving all replies, so that we can still use the
    /// connections to end the cut.
    fn call_all<Q: Serialize, A: DeserializeOwned>(
        &mut self,
        kind: Kind,
        request: &Q,
        timeout: Duration,
    ) -> Result<Vec<A>, SnapshotError> {
        let body = control::encode(request);
        let mut failure = None;
        let mut sent = Vec::with_capacity(self.servers.len());
        for server in &mut self.servers {
            if matches!(kind, Kind::CutSwitch | Kind::CutRelease) && !sent.is_empty() {
                mutant::stretch_switch();
            }
            match server.start(kind, &body) {
                Ok(()) => sent.push(server),
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        let mut replies = Vec::with_capacity(sent.len());
        for reply in replies_of(sent, timeout) {
            match reply {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        failure.map_or(Ok(replies), Err)
    }
}

/// Chooses where to copy each server's share of the memory from: the first replica that is complete
/// and has a reachable snapshot process.
///
/// Fails unless a majority of each share's replicas take part in the cut. Otherwise the remaining
/// replicas could form a quorum and accept writes during the cut.
fn sources(
    config: &Config,
    candidates: &[CopySource],
    can_copy: impl Fn(u32) -> bool,
) -> Result<Vec<CopySource>, SnapshotError> {
    let n = config.n();
    let replicas = config.replicas();
    let source_of = |home: u32| {
        let find = |replica: u32| {
            candidates
                .iter()
                .find(|candidate| candidate.server == (home + replica) % n)
        };
        let participants = (0..replicas).filter_map(find);
        if participants.clone().count() as u32 <= replicas / 2 {
            return Err(unavailable(
                home,
                "a majority of its replicas must respond: start the servers that are down",
            ));
        }
        let source = participants
            .clone()
            .find(|candidate| candidate.prepared.has_all_blocks && can_copy(candidate.server));
        source.cloned().ok_or_else(|| {
            unavailable(
                home,
                "no complete replica has a snapshot process that responds: start the missing ones",
            )
        })
    };
    (0..n).map(source_of).collect()
}

fn unavailable(home: u32, reason: &str) -> SnapshotError {
    SnapshotError::unavailable(format!("the memory of server {home}"), reason)
}

impl CutServer {
    fn start(&mut self, kind: Kind, body: &[u8]) -> Result<(), SnapshotError> {
        match self.connection.start(kind, body) {
            Ok(_) => Ok(()),
            Err(error) => Err(SnapshotError::call(&self.name, error)),
        }
    }

    fn start_drain(&mut self, body: &[u8]) -> Result<(), SnapshotError> {
        if !self.is_draining {
            self.is_draining = true;
            self.start(Kind::CutDrain, body)?;
        }
        Ok(())
    }

    /// Waits until `deadline` for the reply to CUT_DRAIN. A timeout is not an error, and leaves
    /// `is_draining` set.
    fn await_drain(&mut self, deadline: Instant) -> Result<(), SnapshotError> {
        match self.receive_reply(deadline) {
            Err(CallError::TimedOut(_)) => Ok(()),
            reply => {
                self.is_draining = false;
                reply.map_err(|error| SnapshotError::call(&self.name, error))
            }
        }
    }

    /// Checks that the server is alive by opening a new connection to it. Even a rejection counts
    /// as a sign of life.
    fn check_alive(&self, config: &Config) -> Result<(), SnapshotError> {
        match connect(config, self.id, &self.name) {
            Err(error @ SnapshotError::Request(RequestError::Unavailable { .. })) => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends CUT_RENEW, unless the previous one is unanswered. We don't wait for the reply, so that
    /// a frozen server delays nobody. If it has lost the cut and we still need it, its copy fails.
    fn renew(&mut self, body: &[u8]) {
        if self.finish_renewal(Instant::now() + RENEWAL_POLL).is_ok() {
            self.is_renewing = self.connection.start(Kind::CutRenew, body).is_ok();
        }
    }

    fn finish_renewal(&mut self, deadline: Instant) -> Result<(), CallError> {
        if self.is_renewing {
            self.connection
                .set_request_timeout(deadline.saturating_duration_since(Instant::now()))?;
            match self.connection.next_reply() {
                Ok(_) | Err(CallError::Rejected { .. }) => self.is_renewing = false,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn receive_reply<A: DeserializeOwned>(&mut self, deadline: Instant) -> Result<A, CallError> {
        self.finish_renewal(deadline)?;
        self.connection
            .set_request_timeout(deadline.saturating_duration_since(Instant::now()))?;
        let (_, body) = self.connection.next_reply()?;
        Ok(control::decode(body)?)
    }
}

/// Receives one reply from each server. All servers share one deadline, so two frozen servers delay
/// us no longer than one.
fn replies_of<A: DeserializeOwned>(
    servers: Vec<&mut CutServer>,
    timeout: Duration,
) -> impl Iterator<Item = Result<A, SnapshotError>> {
    let deadline = Instant::now() + timeout;
    servers.into_iter().map(move |server| {
        server.receive_reply(deadline).map_err(|error| match error {
            // Report the full timeout, rather than whatever was left of it for this server.
            CallError::TimedOut(_) => {
                SnapshotError::call(&server.name, CallError::TimedOut(timeout))
            }
            error => SnapshotError::call(&server.name, error),
        })
    })
}

/// Receives one reply from each server, for a step that takes longer for a larger memory. The
/// servers give up by themselves if they make no progress, so we wait as long as they are alive.
fn slow_replies_of<A: DeserializeOwned>(
    servers: Vec<&mut CutServer>,
    config: &Config,
    limit: &Deadline<'_>,
) -> Vec<Result<A, SnapshotError>> {
    let interval = PROBE_INTERVAL.min(config.snapshot().time_limit);
    let mut probe_at = Instant::now() + interval;
    let receive = |server: &mut CutServer| loop {
        match server.receive_reply(probe_at) {
            Err(CallError::TimedOut(_)) => {
                server.check_alive(config)?;
                limit.check()?;
                probe_at = Instant::now() + interval;
            }
            reply => return reply.map_err(|error| SnapshotError::call(&server.name, error)),
        }
    };
    servers.into_iter().map(receive).collect()
}

impl Drop for CutCoordinator {
    fn drop(&mut self) {
        self.end_all(Some("the snapshot was aborted"));
    }
}

/// Tells all reachable servers about a snapshot that failed while no cut was open, so that the
/// failure shows up in their health reports.
pub(crate) fn report_failure(config: &Config, error: &SnapshotError) {
    let failure = Some(limits::truncate_message(&error.to_string()).to_owned());
    let body = control::encode(&CutEnd {
        cut: Uuid::nil(),
        failure,
    });
    let timeouts = Timeouts {
        connect: REPORT_TIMEOUT,
        request: REPORT_TIMEOUT,
    };
    let report = |id| {
        let mut connection = connect_within(config, id, timeouts).ok()?;
        connection.start(Kind::CutEnd, &body).ok()?;
        connection.next_reply().ok().map(drop)
    };
    std::thread::scope(|scope| {
        for id in 0..config.n() {
            // Best effort: a server that we fail to tell will still notice that its last snapshot
            // is getting old.
            let _ = std::thread::Builder::new()
                .name("report".to_owned())
                .spawn_scoped(scope, move || report(id));
        }
    });
}

/// Returns the epoch after the highest of `epochs`. At `u64::MAX` it saturates, and the servers
/// will then reject the unchanged epoch.
pub(crate) fn next_epoch(epochs: impl Iterator<Item = u64>) -> u64 {
    epochs.max().unwrap_or(0).saturating_add(1)
}

/// Whether an immediate retry might succeed, because a server merely aborted the cut, typically on
/// a timeout.
pub(crate) fn is_worth_retrying(error: &SnapshotError) -> bool {
    error.is_rejected(Status::CutAborted)
}

fn connect_all(config: &Config) -> Result<Vec<CutServer>, SnapshotError> {
    let connect_one = |(id, entry): (u32, &mcomp_config::ServerEntry)| {
        let name = format!("server {id} ({})", entry.address);
        let connection = connect(config, id, &name)?;
        Ok(CutServer {
            id,
            name,
            connection,
            is_draining: false,
            is_renewing: false,
        })
    };
    let opened = (0..).zip(config.servers()).map(connect_one);
    if config.replicas() == 1 {
        return opened.collect();
    }
    // With replication, we skip unreachable servers and check later whether enough replicas remain.
    // A `WrongCluster` rejection is still fatal, because it means that mcomp.cfg doesn't match the
    // server.
    let mut servers = Vec::new();
    for result in opened {
        match result {
            Ok(server) => servers.push(server),
            Err(error) if error.is_rejected(Status::WrongCluster) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(servers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::TestPeer;

    #[test]
    fn frozen_servers_share_one_deadline() {
        let mut peers: Vec<TestPeer> = (0..2).map(|_| TestPeer::start(|_, _| {})).collect();
        let connect_one = |peers: &mut TestPeer| CutServer {
            id: 0,
            name: "a server".to_owned(),
            connection: peers.connect(),
            is_draining: false,
            is_renewing: false,
        };
        let mut servers: Vec<CutServer> = peers.iter_mut().map(connect_one).collect();
        for server in &mut servers {
            server.connection.start(Kind::CutEnd, &[]).unwrap();
        }
        let timeout = Duration::from_millis(300);
        let deadline = Instant::now() + timeout;
        let waits: Vec<Duration> = servers
            .iter_mut()
            .map(|server| waited(server.receive_reply::<()>(deadline)))
            .collect();
        assert!(
            waits[1] < timeout / 2,
            "the second server got a timeout of its own: {waits:?}"
        );
    }

    /// The timeout of a call that got no reply.
    fn waited(reply: Result<(), CallError>) -> Duration {
        match reply {
            Err(CallError::TimedOut(wait)) => wait,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_last_epoch_does_not_overflow() {
        assert_eq!(next_epoch([3, 9, 4].into_iter()), 10);
        assert_eq!(next_epoch([1, u64::MAX].into_iter()), u64::MAX);
    }
}
