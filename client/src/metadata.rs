//! Allocations, names, leases, locks and members: queries, and how a request finds a server that
//! replies.
//!
//! Any server can reply, so the client tries the next one if one does not reply. A query sees all
//! commands that had a reply before it. Commands belong to a [`Session`].

mod allocation;
mod history;
mod reference;
mod renewed_session;
mod restore;
mod session;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_net::CallError;
use mcomp_wire::meta::{
    Allocation, ConsensusReport, LockReport, MembersReport, Query, QueryResult, SessionReport,
    SpaceReport,
};
use mcomp_wire::{Kind, Status, control};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::{Cause, Cluster, Error, Outcome};

pub use history::AllocationHistory;
pub(crate) use reference::{Reference, Referent};
pub use renewed_session::RenewedSession;
pub use restore::AllocationRestore;
pub use session::{Lock, Session};

/// Maximum time to wait for one server before the next one is tried. Slightly longer than the
/// server's own timeout.
const TIMEOUT: Duration = Duration::from_millis(2500);
/// Minimum of the same, because a socket accepts no timeout of zero.
const MIN_TIMEOUT: Duration = Duration::from_millis(10);
/// Time in which a server that has just replied must name the leader.
const LEADER_TIMEOUT: Duration = Duration::from_millis(100);
/// Time for which servers are tried while none can be reached. A server that restarts is back by
/// then.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Random delay before the next server is tried.
const RETRY_DELAY_MS: std::ops::Range<u64> = 10..50;

/// Reason for which a request has no successful reply.
enum MetadataCallError {
    /// The servers rejected the request.
    Rejected(Status, String),
    /// The servers rejected the request, but a server that did not reply before may have executed
    /// it.
    RejectedLate(Status, String),
    /// No server could be reached, or all were busy, so the request was not executed.
    Unreachable(Error),
    /// No server replied in time. A command may have been executed.
    NoReply(Error),
    /// The program has cancelled the call. The outcome is that of a command.
    Cancelled(Outcome),
}

impl MetadataCallError {
    /// The same error after an attempt that a server may have executed.
    fn after_attempt(self) -> MetadataCallError {
        match self {
            MetadataCallError::Unreachable(error) => MetadataCallError::NoReply(error),
            MetadataCallError::Cancelled(_) => MetadataCallError::Cancelled(Outcome::Unknown),
            error => error,
        }
    }
}

impl Cluster {
    /// Returns a *handle* for the allocation with this name: a cluster whose addresses are offsets
    /// in the allocation.
    ///
    /// All calls for memory work on a handle. The servers check each of its requests. So a call
    /// uses the memory of this allocation or fails, however long any program was stopped. That
    /// needs no majority of the servers.
    ///
    /// ```no_run
    /// # fn f(cluster: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// let results = cluster.open("results")?;
    /// results.write_at(0, b"first bytes of the allocation")?;
    /// let all = results.read_vec(0, results.size())?;
    /// # Ok(()) }
    /// ```
    ///
    /// A handle keeps the size that the allocation had. Its calls fail with [`Status::NotFound`]
    /// after the allocation was freed, replaced, moved or shrunk, and after its lease. They fail
    /// with [`Error::Reconnected`] after a reconnect. Sessions and queries of a handle are those of
    /// the whole cluster.
    ///
    /// # Errors
    ///
    /// [`Error::Metadata`] with [`Status::NotFound`]: nothing has this name.
    pub fn open(&self, name: &str) -> Result<Cluster, Error> {
        let Some(allocation) = self.allocation_named(name)? else {
            return Err(Error::Metadata {
                status: Status::NotFound,
                message: format!("nothing is named {name:?}: `mcomp ls` lists the names"),
            });
        };
        self.open_allocation(&allocation)
    }

    /// Returns all allocations by address. Allocations may change while a long list is fetched in
    /// several parts.
    pub fn allocations(&self) -> Result<Vec<Allocation>, Error> {
        let mut all = Vec::new();
        let mut from = Some(0);
        while let Some(at) = from {
            let QueryResult::Allocations { allocations, next } =
                self.query(&Query::Allocations { from: at })?
            else {
                return Err(self.unexpected_reply());
            };
            all.extend(allocations);
            from = next;
        }
        Ok(all)
    }

    /// Returns the allocations with names that begin with `prefix`, by name.
    pub fn allocations_with_prefix(&self, prefix: &str) -> Result<Vec<Allocation>, Error> {
        let mut all = Vec::new();
        let mut from = Some(String::new());
        while let Some(at) = from {
            let query = Query::Names {
                prefix: prefix.to_owned(),
                from: at,
            };
            let QueryResult::Names { allocations, next } = self.query(&query)? else {
                return Err(self.unexpected_reply());
            };
            all.extend(allocations);
            from = next;
        }
        Ok(all)
    }

    /// Returns the allocation that contains `addr`, if there is one.
    pub fn allocation_at(&self, addr: u64) -> Result<Option<Allocation>, Error> {
        self.find_allocation(&Query::At { addr })
    }

    /// Like [`Cluster::allocation_at`], but does not wait for the servers of the memory. So its
    /// bytes may not be zeroed yet.
    pub fn peek_allocation_at(&self, addr: u64) -> Result<Option<Allocation>, Error> {
        self.query_allocation(&Query::At { addr })
    }

    /// Returns the allocation with this name, if there is one.
    pub fn allocation_named(&self, name: &str) -> Result<Option<Allocation>, Error> {
        self.find_allocation(&Query::Named {
            name: name.to_owned(),
        })
    }

    /// Returns the allocation with this lease, if the lease has not ended.
    pub fn allocation_leased(&self, lease: Uuid) -> Result<Option<Allocation>, Error> {
        self.find_allocation(&Query::Leased { lease })
    }

    /// The caller may use the allocation at once, so this waits until its memory is ready.
    fn find_allocation(&self, query: &Query) -> Result<Option<Allocation>, Error> {
        let Some(mut allocation) = self.query_allocation(query)? else {
            return Ok(None);
        };
        match self.await_memory(&mut allocation, allocation::ReadyTimeout::Full) {
            // The memory is down with its only server. The allocation itself is still worth
            // knowing.
            Err((_, Error::Unavailable(_) | Error::Timeout(_))) if self.replicas() == 1 => {}
            ready => ready.map_err(|(_, error)| error)?,
        }
        Ok(Some(allocation))
    }

    fn query_allocation(&self, query: &Query) -> Result<Option<Allocation>, Error> {
        match self.query(query)? {
            QueryResult::Allocation(found) => Ok(found.map(|allocation| *allocation)),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Returns how much memory is allocated and free.
    pub fn space_report(&self) -> Result<SpaceReport, Error> {
        match self.query(&Query::Space)? {
            QueryResult::Space(report) => Ok(report),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Returns all locks, semaphores and barriers by name.
    pub fn locks(&self) -> Result<Vec<LockReport>, Error> {
        let mut all = Vec::new();
        let mut from = Some(String::new());
        while let Some(at) = from {
            let QueryResult::Locks { locks, next } = self.query(&Query::Locks { from: at })? else {
                return Err(self.unexpected_reply());
            };
            all.extend(locks);
            from = next;
        }
        Ok(all)
    }

    /// Returns all sessions by id.
    pub fn sessions(&self) -> Result<Vec<SessionReport>, Error> {
        let mut all = Vec::new();
        let mut from = Some(Uuid::nil());
        while let Some(at) = from {
            let QueryResult::Sessions { sessions, next } =
                self.query(&Query::Sessions { from: at })?
            else {
                return Err(self.unexpected_reply());
            };
            all.extend(sessions);
            from = next;
        }
        Ok(all)
    }

    /// Returns the records of all servers, and the incarnations of their memory. It needs a leader,
    /// unlike [`Cluster::renew_servers`].
    pub fn members(&self) -> Result<MembersReport, Error> {
        match self.query(&Query::Members)? {
            QueryResult::Members(report) if report.shape.is_sound() => {
                self.list().take(&report);
                Ok(report)
            }
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Returns the Raft status of one server: the leader that it knows, and its position in the
    /// log.
    pub fn consensus(&self, server: u32) -> Result<ConsensusReport, Error> {
        let pool = self.listed_pool(server)?;
        let mut connection = pool.dedicated()?;
        let body = control::encode(&Query::Consensus);
        let result = connection.control(Kind::Query, body, Instant::now() + pool.timeout());
        connection.close();
        match result.map_err(|error| pool.label().no_reply(error, false, pool.timeout()))? {
            QueryResult::Consensus(report) => Ok(report),
            _ => Err(self.unexpected_reply()),
        }
    }

    fn query(&self, query: &Query) -> Result<QueryResult, Error> {
        let deadline = Instant::now() + self.pool(0).timeout();
        self.call_metadata(Kind::Query, || control::encode(query), deadline)
            .map_err(|error| match error {
                MetadataCallError::Rejected(status, message)
                | MetadataCallError::RejectedLate(status, message) => {
                    Error::Metadata { status, message }
                }
                MetadataCallError::Unreachable(error) => error,
                MetadataCallError::NoReply(error) => explain_timeout(error),
                MetadataCallError::Cancelled(_) => Error::Cancelled(Outcome::Fail),
            })
    }

    pub(crate) fn unexpected_reply(&self) -> Error {
        self.pool(0)
            .label()
            .protocol("the reply to a metadata request has an unexpected type")
    }

    /// Tries one server after the other until one replies. A server that was reached but did not
    /// reply may still execute the request.
    fn call_metadata<A: DeserializeOwned>(
        &self,
        kind: Kind,
        encode: impl Fn() -> Vec<u8>,
        deadline: Instant,
    ) -> Result<A, MetadataCallError> {
        let pool = self.metadata_pool();
        let first = pool.preferred.load(Relaxed);
        let mut failed: Option<MetadataCallError> = None;
        let began = Instant::now();
        for attempt in 0.. {
            // A failed attempt may have renewed the list.
            let n = self.space().n();
            let server = (first + attempt) % n;
            let untried = n - attempt % n;
            // Each server gets its share of the time, so that a paused one leaves time for the
            // others.
            let left = deadline.saturating_duration_since(Instant::now());
            let may_be_done = matches!(failed, Some(MetadataCallError::NoReply(_)));
            match self.ask_server(server, kind, &encode(), TIMEOUT.min(left / untried)) {
                Ok(reply) => {
                    pool.preferred.store(server, Relaxed);
                    if failed.is_some() {
                        self.prefer_leader();
                    }
                    return Ok(reply);
                }
                Err(MetadataCallError::Rejected(status, message)) if may_be_done => {
                    return Err(MetadataCallError::RejectedLate(status, message));
                }
                Err(
                    rejected @ (MetadataCallError::Rejected(..)
                    | MetadataCallError::RejectedLate(..)),
                ) => {
                    return Err(rejected);
                }
                Err(cancelled @ MetadataCallError::Cancelled(_)) => {
                    return Err(after(&failed, cancelled));
                }
                // Keeps `NoReply`, because the request may have been executed.
                Err(MetadataCallError::Unreachable(_)) if may_be_done => {}
                Err(error) => failed = Some(error),
            }
            let pause = Duration::from_millis(fastrand::u64(RETRY_DELAY_MS));
            let has_tried_all = untried == 1;
            let is_unreachable = match &failed {
                Some(MetadataCallError::Unreachable(Error::Busy(_))) => false,
                Some(MetadataCallError::Unreachable(error)) => {
                    error.server_cause() != Cause::Moving
                }
                _ => false,
            };
            let is_cluster_down =
                has_tried_all && is_unreachable && began.elapsed() >= UNREACHABLE_TIMEOUT;
            if is_cluster_down || Instant::now() + pause >= deadline {
                break;
            }
            if self.cancellation().sleep(pause).is_err() {
                return Err(after(&failed, MetadataCallError::Cancelled(Outcome::Fail)));
            }
        }
        Err(failed.expect("a cluster has at least one server"))
    }

    /// Makes the leader the preferred server, because other servers would only forward commands to
    /// it. Asks the server that replied last.
    fn prefer_leader(&self) {
        let preferred = &self.metadata_pool().preferred;
        let body = control::encode(&Query::Consensus);
        let report = self.ask_server(preferred.load(Relaxed), Kind::Query, &body, LEADER_TIMEOUT);
        if let Ok(QueryResult::Consensus(ConsensusReport {
            leader: Some(leader),
            ..
        })) = report
            && leader < self.space().n()
        {
            preferred.store(leader, Relaxed);
        }
    }

    /// Sends a request that changes nothing and has an empty reply. It uses no connection that
    /// calls for memory need.
    pub(crate) fn call_outside_pool<A: DeserializeOwned>(
        &self,
        server: u32,
        kind: Kind,
        body: &[u8],
        timeout: Duration,
    ) -> Result<A, Error> {
        self.ask_server(server, kind, body, timeout)
            .map_err(|error| match error {
                MetadataCallError::Cancelled(_) => Error::Cancelled(Outcome::Fail),
                MetadataCallError::Unreachable(error) | MetadataCallError::NoReply(error) => error,
                MetadataCallError::Rejected(status, message)
                | MetadataCallError::RejectedLate(status, message) => {
                    Error::Metadata { status, message }
                }
            })
    }

    /// Time for which `server` may wait for dead pagers before it gives memory to a new owner or a
    /// restore. It is zero for a server without pagers.
    pub fn revocation_time(&self, server: u32) -> Result<Duration, Error> {
        self.revocation_time_within(server, self.listed_pool(server)?.timeout())
    }

    fn revocation_time_within(&self, server: u32, timeout: Duration) -> Result<Duration, Error> {
        let ms: u64 = self.call_outside_pool(server, Kind::RevocationTime, &[], timeout)?;
        Ok(Duration::from_millis(
            ms.min(mcomp_wire::limits::MAX_WAIT_MS),
        ))
    }

    /// Sends a request to one server.
    fn ask_server<A: DeserializeOwned>(
        &self,
        server: u32,
        kind: Kind,
        body: &[u8],
        timeout: Duration,
    ) -> Result<A, MetadataCallError> {
        let timeout = timeout.max(MIN_TIMEOUT);
        let deadline = Instant::now() + timeout;
        let pool = self.pool(server);
        let (mut connection, was_idle) = match self.metadata_pool().take(server) {
            Some(connection) => (connection, true),
            None => match pool.dedicated_within(timeout) {
                Ok(connection) => (connection, false),
                Err(Error::Cancelled(outcome)) => {
                    return Err(MetadataCallError::Cancelled(outcome));
                }
                Err(error) => return Err(MetadataCallError::Unreachable(error)),
            },
        };
        match connection.control(kind, body.to_vec(), deadline) {
            Ok(reply) => {
                self.metadata_pool().put(server, connection);
                Ok(reply)
            }
            // An idle connection may have ended long ago, so another one is opened at once.
            Err(CallError::Lost(_)) if was_idle => {
                // It may also have ended after the server got the request.
                self.ask_server(server, kind, body, timeout)
                    .map_err(MetadataCallError::after_attempt)
            }
            Err(CallError::Cancelled(_)) => Err(MetadataCallError::Cancelled(Outcome::Unknown)),
            Err(CallError::Rejected { status, message }) => {
                if status == Status::Moved {
                    let error = match pool.renew_after_moved(connection.address()) {
                        Ok(()) => pool.label().rejected(status, message),
                        Err(error) => error,
                    };
                    return Err(MetadataCallError::Unreachable(error));
                }
                if connection.is_clean() {
                    self.metadata_pool().put(server, connection);
                }
                match status {
                    Status::Busy => Err(MetadataCallError::Unreachable(
                        pool.label().rejected(status, message),
                    )),
                    Status::Unavailable | Status::Stopping => Err(MetadataCallError::NoReply(
                        pool.label().rejected(status, message),
                    )),
                    _ => Err(MetadataCallError::Rejected(status, message)),
                }
            }
            Err(error) => Err(MetadataCallError::NoReply(pool.label().no_reply(
                error,
                false,
                pool.timeout(),
            ))),
        }
    }
}

/// Error of a call whose earlier attempt has `failed`.
fn after(failed: &Option<MetadataCallError>, error: MetadataCallError) -> MetadataCallError {
    if matches!(failed, Some(MetadataCallError::NoReply(_))) {
        error.after_attempt()
    } else {
        error
    }
}

/// Adds the probable reason to the timeout of a server that was reached.
fn explain_timeout(error: Error) -> Error {
    match error {
        Error::Timeout(mut error) => {
            error.message += "; most servers have to agree, and some may be down";
            Error::Unavailable(error)
        }
        error => error,
    }
}
