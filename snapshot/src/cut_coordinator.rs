//! The master's side of a cut: the instant at which all servers switch to a new snapshot epoch.
//!
//! 0. **Drain**, without replicas: each server fetches most stores of its pagers. Only pagers with
//!    many of them wait.
//! 1. **Prepare**: each server reports its epoch and its segment.
//! 2. **Switch**: each server begins the new epoch. From then on, it withholds its replies to data
//!    requests.
//! 3. **Release**, when all servers have switched: each server sends the withheld replies.
//! 4. **End**, when the memory is copied or the snapshot has failed: each server frees its shadow
//!    pages.
//!
//! The cut is exact because no operation outside the snapshot has a reply until all servers have
//! switched. So an operation that begins after such a reply is outside the snapshot too.
//!
//! With replicated memory, servers withhold operations instead of replies. After the switch, a
//! server starts no new operations, and those in progress end. Then the servers that will be copied
//! update their blocks, and the new epoch begins with the release. docs/replication.md explains why
//! this cut is exact.
//!
//! Rules:
//! - Each step goes to all servers before the master waits for the first reply. Clients wait
//!   between switch and release, so the master only exchanges messages then.
//! - Each server aborts the cut by itself if the release does not arrive within `hold_max` after
//!   the switch, or the copy does not end within `time_limit`. It also does so if the master's
//!   connection closes, another cut begins, or the server stops. Later messages of this cut are
//!   rejected with CUT_ABORTED.
//! - The metadata is asked only before step 1 and after the release. Without it, the cut has no
//!   [`LogWindow`].
//! - The switch fails if a restore has begun since step 1.
//! - A coordinator that is dropped without [`CutCoordinator::end`] aborts the cut on all servers
//!   that it can reach.
//!
//! docs/protocol.md describes the messages. The server's side is in crate `server`.

use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_net::{CallError, Connection};
use mcomp_shm::mutant;
use mcomp_wire::control::{
    self, AwaitApplied, CutEnd, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch,
    CutSync,
};
use mcomp_wire::{Kind, Role, Status, limits};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::SnapshotError;
use crate::allocation_table::LogWindow;
use crate::connect::{connect, connect_within};
use crate::deadline::Deadline;

/// Time for a server to update replicated blocks.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time between two signs of life during a drain. A server resumes its pagers after 10 s without
/// one.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);

/// Time for a server to accept the report of a failure. Short, because that server may be the
/// reason.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// A cut in progress.
#[derive(Debug)]
pub(crate) struct CutCoordinator {
    id: Uuid,
    epoch: u64,
    servers: Vec<CutServer>,
    /// The sources from which the blocks of each server are copied, in order of the servers.
    sources: Vec<CopySource>,
    hold: Duration,
    window: Option<LogWindow>,
    /// The last entry of the metadata log that a server had applied at the cut.
    log_index: u64,
    open: bool,
    /// Timeout for the replies of all servers together, except in steps 0 and 1.
    timeout: Duration,
}

/// The server whose segment is copied for the blocks of one server, and its reply to CUT_PREPARE.
#[derive(Clone, Debug)]
pub(crate) struct CopySource {
    pub(crate) server: u32,
    pub(crate) prepared: CutPrepared,
}

/// Connection to one server.
#[derive(Debug)]
struct CutServer {
    id: u32,
    name: String,
    connection: Connection,
    /// Whether its reply to CUT_DRAIN is outstanding.
    is_draining: bool,
}

impl CutCoordinator {
    /// Makes all servers switch and release. With replicated memory, servers that cannot be reached
    /// are left out. `can_copy` tells whether a server's blocks can be copied.
    pub(crate) fn make(
        config: &Config,
        id: Uuid,
        metadata: &Cluster,
        limit: &Deadline<'_>,
        can_copy: impl Fn(u32) -> bool,
    ) -> Result<CutCoordinator, SnapshotError> {
        let servers = connect_all(config)?;
        let timeout = config.client().timeout;
        let sources = Vec::new();
        let hold = Duration::ZERO;
        let mut cut = CutCoordinator {
            id,
            epoch: 0,
            servers,
            sources,
            hold,
            window: None,
            log_index: 0,
            open: true,
            timeout,
        };
        let result = cut.cut_all(config, metadata, limit, can_copy);
        if let Err(error) = result {
            cut.end(Some(&error.to_string()));
            return Err(error);
        }
        Ok(cut)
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
                          mcomp.cfg"
                .to_owned();
            return Err(SnapshotError::Unavailable {
                name: "the servers".to_owned(),
                reason,
            });
        }
        let id = self.id;
        let timeout = self.timeout;
        let prepare_timeout = config.snapshot().time_limit.min(PREPARE_TIMEOUT);
        // A server that has restarted may not know yet which entries are committed. A later restart
        // ends its connection.
        let committed = log_index(metadata);
        let window = committed
            .map(|index| self.begin_window(config, index, prepare_timeout))
            .transpose()?;
        if config.replicas() == 1 {
            self.drain(config, limit)?;
        }
        let prepared: Vec<CutPrepared> =
            self.call_all(Kind::CutPrepare, &CutPrepare { cut: id }, prepare_timeout)?;
        self.epoch = next_epoch(prepared.iter().map(|prepared| prepared.epoch));
        let candidates: Vec<CopySource> = self
            .servers
            .iter()
            .map(|server| server.id)
            .zip(prepared)
            .map(CopySource::of)
            .collect();
        self.sources = sources(config, &candidates, can_copy)?;
        let start = Instant::now();
        let switch = CutSwitch {
            cut: id,
            epoch: self.epoch,
        };
        self.call_all::<_, ()>(Kind::CutSwitch, &switch, timeout)?;
        if config.replicas() > 1 {
            self.sync_blocks(timeout)?;
        }
        let released: Vec<CutReleased> =
            self.call_all(Kind::CutRelease, &CutRelease { cut: id }, timeout)?;
        let longest = released.iter().map(|released| released.held_us).max();
        self.hold = Duration::from_micros(longest.unwrap_or(0));
        let took = start.elapsed();
        tracing::debug!(cut = %id, epoch = self.epoch, held = ?self.hold, ?took, "cut");
        let applied = released
            .iter()
            .map(|released| released.log.ready.max(released.log.first));
        self.log_index = applied.chain(committed).max().unwrap_or(0);
        self.window = window.and_then(|window| self.end_window(window, &released, metadata));
        Ok(())
    }

    /// Waits until all servers have drained their pagers. Only the time limit of the snapshot
    /// bounds that, because a large working set may cross a slow link.
    ///
    /// Meanwhile a server that has finished gets the request again, so its pagers stay drained. One
    /// that has not finished must accept a connection, so a dead one does not pause the pagers of
    /// all others for long.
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

    /// The window at an entry that is committed before the cut. Replicated memory is made ready up
    /// to that entry, because the position of a late or dead home server omits the zeroing that
    /// other replicas did in its place.
    fn begin_window(
        &mut self,
        config: &Config,
        index: u64,
        timeout: Duration,
    ) -> Result<LogWindow, SnapshotError> {
        let mut ready = vec![0; config.n() as usize];
        if config.replicas() > 1 {
            for home in 0..config.n() {
                if self.await_memory(config, home, index, timeout)? {
                    ready[home as usize] = index;
                }
            }
        }
        Ok(LogWindow {
            first: index,
            last: index,
            ready,
            k: config.k(),
        })
    }

    /// Asks the replicas of `home` in turn to make its memory ready up to an entry. Returns whether
    /// one has done so.
    fn await_memory(
        &mut self,
        config: &Config,
        home: u32,
        index: u64,
        timeout: Duration,
    ) -> Result<bool, SnapshotError> {
        for id in (0..config.replicas()).map(|replica| (home + replica) % config.n()) {
            let Some(server) = self.servers.iter_mut().find(|server| server.id == id) else {
                continue;
            };
            let request = AwaitApplied {
                index,
                home: Some(home).filter(|home| *home != id),
            };
            let sent = server
                .connection
                .start(Kind::Await, &control::encode(&request));
            match sent.and_then(|_| server.receive_reply(Instant::now() + timeout)) {
                Ok(()) => return Ok(true),
                Err(CallError::Rejected { .. }) => {}
                Err(error) => return Err(SnapshotError::call(&server.name, error)),
            }
        }
        Ok(false)
    }

    /// Moves the window to the positions that the servers have noted.
    fn end_window(
        &self,
        mut window: LogWindow,
        released: &[CutReleased],
        metadata: &Cluster,
    ) -> Option<LogWindow> {
        for (server, CutReleased { log, .. }) in self.servers.iter().zip(released) {
            window.first = window.first.max(log.first);
            window.last = window.last.max(log.last);
            let ready = &mut window.ready[server.id as usize];
            *ready = log.ready.max(*ready);
        }
        if self.servers.len() < window.ready.len() {
            // A server outside of the cut may have applied later entries.
            window.last = window.last.max(log_index(metadata)?);
        } else if self.servers.len() == 1 {
            // The switch of the only server is the cut.
            window.last = window.first;
        }
        Some(window)
    }

    /// Makes each source update the replicated blocks that will be copied from it.
    fn sync_blocks(&mut self, timeout: Duration) -> Result<(), SnapshotError> {
        let cut = self.id;
        let mut sent = Vec::new();
        for server in &mut self.servers {
            let copied = (0..)
                .zip(&self.sources)
                .filter(|(_, source)| source.server == server.id);
            let homes: Vec<u32> = copied.map(|(home, _)| home).collect();
            if !homes.is_empty() {
                let body = control::encode(&CutSync { cut, homes });
                server
                    .connection
                    .start(Kind::CutSync, &body)
                    .map_err(|error| SnapshotError::call(&server.name, error))?;
                sent.push(server);
            }
        }
        // All replies are received, so that the connections can be used to end the cut.
        let replies: Vec<Result<(), SnapshotError>> = replies_of::<()>(sent, timeout).collect();
        replies.into_iter().collect()
    }

    /// Ids of the cluster, as the servers name them.
    pub(crate) fn cluster_ids(&self) -> impl Iterator<Item = u64> {
        self.servers
            .iter()
            .filter_map(|server| server.connection.handshake().welcome.cluster_id())
    }

    /// Id of the cut.
    pub(crate) fn id(&self) -> Uuid {
        self.id
    }

    /// The epoch that began with the cut. The snapshot contains exactly the writes of earlier
    /// epochs.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Index of the metadata log at the cut. The servers know it also without a Raft leader.
    pub(crate) fn log_index(&self) -> u64 {
        self.log_index
    }

    /// The longest hold of a server.
    pub(crate) fn hold(&self) -> Duration {
        self.hold
    }

    /// Position of the cut in the log; `None` if the metadata was unavailable.
    pub(crate) fn window(&self) -> Option<&LogWindow> {
        self.window.as_ref()
    }

    /// The sources of the blocks of each server, in order of the servers.
    pub(crate) fn sources(&self) -> &[CopySource] {
        &self.sources
    }

    /// Ends the cut, so that the servers free their shadow pages. `failure` is the reason if the
    /// snapshot has failed. Returns the error of a server that had given the cut up before, because
    /// its memory was full.
    pub(crate) fn end(mut self, failure: Option<&str>) -> Option<SnapshotError> {
        self.end_all(failure)
    }

    fn end_all(&mut self, failure: Option<&str>) -> Option<SnapshotError> {
        if !std::mem::take(&mut self.open) {
            return None;
        }
        let body = control::encode(&CutEnd {
            cut: self.id,
            failure: failure.map(|failure| limits::cut_message(failure).to_owned()),
        });
        let mut sent = Vec::new();
        for server in &mut self.servers {
            // A server that is not reached ends the cut when the connection closes, or when it
            // starts again.
            if !server.is_draining && server.connection.start(Kind::CutEnd, &body).is_ok() {
                sent.push(server);
            }
        }
        let mut out_of_memory = None;
        for error in replies_of::<()>(sent, self.timeout).filter_map(Result::err) {
            tracing::debug!(%error, "a server did not confirm the end of the cut");
            if matches!(
                error,
                SnapshotError::Rejected {
                    status: Status::Full,
                    ..
                }
            ) {
                out_of_memory = Some(error);
            }
        }
        out_of_memory
    }

    /// Sends a request to all servers, then waits for all replies, at most `timeout` in total.
    /// Returns the first error, but receives all replies, so that the connections can be used to
    /// end the cut.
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
            match server.connection.start(kind, &body) {
                Ok(_) => sent.push(server),
                Err(error) => {
                    failure.get_or_insert(SnapshotError::call(&server.name, error));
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

impl CopySource {
    fn of((server, prepared): (u32, CutPrepared)) -> CopySource {
        CopySource { server, prepared }
    }
}

/// Chooses the sources for the blocks of each server: the first of its replicas that is complete
/// and can be copied.
///
/// A majority of the replicas of each block must take part in the cut. Otherwise the other replicas
/// could accept writes meanwhile.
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
        let present = (0..replicas).filter_map(find);
        if present.clone().count() as u32 <= replicas / 2 {
            return Err(unavailable(
                home,
                "a majority of its replicas must respond: start the servers that are down",
            ));
        }
        let source = present
            .clone()
            .find(|candidate| candidate.prepared.is_whole && can_copy(candidate.server));
        source.cloned().ok_or_else(|| {
            unavailable(
                home,
                "no complete replica has a snapshot process that responds: start the missing ones",
            )
        })
    };
    (0..n).map(source_of).collect()
}

fn log_index(metadata: &Cluster) -> Option<u64> {
    metadata
        .log_index()
        .inspect_err(warn_without_allocations)
        .ok()
}

/// Logs that the metadata is unavailable. The memory is saved nevertheless.
pub(crate) fn warn_without_allocations(error: &mcomp_client::Error) {
    tracing::warn!(%error, "saving a snapshot without the allocations: no server returned them");
}

fn unavailable(home: u32, reason: &str) -> SnapshotError {
    SnapshotError::Unavailable {
        name: format!("the memory of server {home}"),
        reason: reason.to_owned(),
    }
}

impl CutServer {
    fn start_drain(&mut self, body: &[u8]) -> Result<(), SnapshotError> {
        if !self.is_draining {
            self.is_draining = true;
            self.connection
                .start(Kind::CutDrain, body)
                .map_err(|error| SnapshotError::call(&self.name, error))?;
        }
        Ok(())
    }

    /// Receives the reply to CUT_DRAIN, if it arrives in time.
    fn await_drain(&mut self, deadline: Instant) -> Result<(), SnapshotError> {
        match self.receive_reply(deadline) {
            Err(CallError::TimedOut(_)) => Ok(()),
            reply => {
                self.is_draining = false;
                reply.map_err(|error| SnapshotError::call(&self.name, error))
            }
        }
    }

    /// Fails if a new connection gets no reply. A rejection is a reply.
    fn check_alive(&self, config: &Config) -> Result<(), SnapshotError> {
        let address = config.servers()[self.id as usize].address.to_string();
        match connect(config, address, self.id, Role::Node, &self.name) {
            Err(error @ SnapshotError::Unavailable { .. }) => Err(error),
            _ => Ok(()),
        }
    }

    fn receive_reply<A: DeserializeOwned>(&mut self, deadline: Instant) -> Result<A, CallError> {
        self.connection
            .set_request_timeout(deadline.saturating_duration_since(Instant::now()))?;
        let (_, body) = self.connection.next_reply()?;
        Ok(control::decode(body)?)
    }
}

/// Receives one reply from each server, with one deadline for all. So two frozen servers take no
/// longer than one.
fn replies_of<A: DeserializeOwned>(
    servers: Vec<&mut CutServer>,
    timeout: Duration,
) -> impl Iterator<Item = Result<A, SnapshotError>> {
    let deadline = Instant::now() + timeout;
    servers.into_iter().map(move |server| {
        server.receive_reply(deadline).map_err(|error| match error {
            // The error names the whole timeout, not the part that was left for this server.
            CallError::TimedOut(_) => {
                SnapshotError::call(&server.name, CallError::TimedOut(timeout))
            }
            error => SnapshotError::call(&server.name, error),
        })
    })
}

impl Drop for CutCoordinator {
    fn drop(&mut self) {
        self.end_all(Some("the snapshot was aborted"));
    }
}

/// Tells all servers that reply why a snapshot has failed outside its cut, so that their health
/// shows it.
pub(crate) fn report_failure(config: &Config, error: &SnapshotError) {
    let failure = Some(limits::cut_message(&error.to_string()).to_owned());
    let body = control::encode(&CutEnd {
        cut: Uuid::nil(),
        failure,
    });
    let report = |id| {
        let mut connection = connect_within(config, id, REPORT_TIMEOUT).ok()?;
        connection.start(Kind::CutEnd, &body).ok()?;
        connection.next_reply().ok().map(drop)
    };
    std::thread::scope(|scope| {
        for id in 0..config.n() {
            // A server that is not told notices that its last snapshot gets too old.
            let _ = std::thread::Builder::new()
                .name("report".to_owned())
                .spawn_scoped(scope, move || report(id));
        }
    });
}

/// The epoch after the latest one of all servers. After the last possible epoch it stays the same,
/// and the servers reject it.
pub(crate) fn next_epoch(epochs: impl Iterator<Item = u64>) -> u64 {
    epochs.max().unwrap_or(0).saturating_add(1)
}

/// Whether another cut may succeed at once, because the servers were only too slow.
pub(crate) fn is_worth_retrying(error: &SnapshotError) -> bool {
    matches!(
        error,
        SnapshotError::Rejected {
            status: Status::CutAborted,
            ..
        }
    )
}

fn connect_all(config: &Config) -> Result<Vec<CutServer>, SnapshotError> {
    let connect_one = |(id, entry): (u32, &mcomp_config::ServerEntry)| {
        let address = entry.address.to_string();
        let name = format!("server {id} ({address})");
        let connection = connect(config, address, id, Role::Node, &name)?;
        Ok(CutServer {
            id,
            name,
            connection,
            is_draining: false,
        })
    };
    let opened = (0..).zip(config.servers()).map(connect_one);
    if config.replicas() == 1 {
        return opened.collect();
    }
    // With replicated memory, other replicas replace servers that cannot be reached. Whether they
    // suffice is checked later. Errors about the wrong cluster are kept, because they mean that
    // mcomp.cfg does not match the server.
    let mut servers = Vec::new();
    for result in opened {
        match result {
            Ok(server) => servers.push(server),
            Err(
                error @ SnapshotError::Rejected {
                    status: Status::WrongCluster,
                    ..
                },
            ) => return Err(error),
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
