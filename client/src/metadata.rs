//! Queries about the cluster's metadata (allocations, names, leases and locks), and the
//! failover logic that all metadata requests share.
//!
//! The servers replicate the metadata with Raft. Any server accepts a request, so if one doesn't
//! reply, we try the next. Queries are linearizable: a query sees every command that was
//! acknowledged before it. Commands, which modify the metadata, are sent through a [`Session`].

mod allocation;
mod children;
mod reference;
mod renewed_session;
mod session;
mod shortage;
mod soft_reference;

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mcomp_net::CallError;
use mcomp_wire::meta::{Allocation, ConsensusReport, LockReport, Query, QueryResult, SpaceReport};
use mcomp_wire::timeouts::METADATA_REPLY_TIMEOUT;
use mcomp_wire::{Kind, Status, control};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::{Cause, Cluster, Error, Outcome};

pub(crate) use allocation::ZEROED_PER_SECOND;
pub(crate) use reference::{Reference, Referent};
pub use renewed_session::RenewedSession;
pub use session::{Lock, Session};
pub use soft_reference::SoftReference;

/// The shortest that we wait for one server, because sockets don't accept a timeout of zero.
const MIN_TIMEOUT: Duration = Duration::from_millis(10);
/// Timeout for asking a server who the Raft leader is. It can be short, because that server has
/// just replied to us.
const LEADER_TIMEOUT: Duration = Duration::from_millis(100);
/// How long we keep trying when no server is reachable at all, and the call doesn't wait for
/// outages.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most servers that we ask before we tell the user that they have no majority.
const QUIET_ATTEMPTS: u32 = 5;
/// Range of the random backoff before we try the next server.
const RETRY_DELAY_MS: std::ops::Range<u64> = 10..50;

/// What a metadata request is for, which determines how it behaves during an outage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A call of the program, which follows the [rule for outages](crate::transport::outage).
    Call,
    /// Like `Call`, but the request blocks on the servers, for example for a lock. So it is normal
    /// that they have no answer yet.
    Wait,
    /// A heartbeat or a cleanup. It gives up early and silently if the cluster is down, because it
    /// is repeated later or becomes unnecessary when the session expires.
    Upkeep,
}

/// Why a metadata request failed, and whether it might have been executed.
enum MetadataCallError {
    /// The servers rejected the request.
    Rejected(Status, String),
    /// The servers rejected the last attempt, but an earlier attempt got no reply and might have
    /// been executed.
    RejectedLate(Status, String),
    /// No server was reachable, or all were busy, so the request was not executed.
    Unreachable(Error),
    /// We reached a server, but it didn't reply in time or reported that it is unavailable. A
    /// command might have been executed.
    NoReply(Error),
    /// The program cancelled the call. The `Outcome` only matters for commands, because a query
    /// never has an effect.
    Cancelled(Outcome),
}

impl MetadataCallError {
    /// Adjusts the error for the case that an earlier attempt reached a server, and so might have
    /// been executed.
    fn after_attempt(self) -> MetadataCallError {
        match self {
            MetadataCallError::Unreachable(error) => MetadataCallError::NoReply(error),
            MetadataCallError::Cancelled(_) => MetadataCallError::Cancelled(Outcome::Unknown),
            error => error,
        }
    }
}

impl Cluster {
    /// Opens the allocation with this name and returns a *handle*: a `Cluster` whose addresses are
    /// offsets into the allocation.
    ///
    /// All memory operations work on a handle. The server checks each request against the
    /// allocation, so a call either accesses this allocation's memory or fails, no matter how long
    /// any program was paused. The check doesn't need a quorum of servers.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "results", &ArraySpec::new(&[4096]))?;
    /// let results = cluster.open("results")?;
    /// results.write_at(0, b"first bytes of the allocation")?;
    /// let all = results.read_vec(0, results.size())?;
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    ///
    /// A handle keeps the size that the allocation had when it was opened. Its calls fail with
    /// [`Status::NotFound`] once the allocation has been freed, replaced, moved or shrunk, or its
    /// lease has expired. After [`Cluster::reconnect`], they fail with [`Error::Reconnected`].
    /// Sessions and metadata queries on a handle still apply to the whole cluster.
    ///
    /// # Errors
    ///
    /// [`Error::Metadata`] with [`Status::NotFound`] if no allocation has this name.
    pub fn open(&self, name: &str) -> Result<Cluster, Error> {
        let Some(allocation) = self.allocation_named(name)? else {
            return Err(Error::not_found(format!(
                "nothing is named {name:?}: `mcomp ls` lists the names"
            )));
        };
        self.open_allocation(&allocation)
    }

    /// Returns all allocations except [children](Cluster::add_child), sorted by address. A long
    /// list is fetched in pages, so it isn't necessarily a consistent view if allocations change in
    /// the meantime.
    pub fn allocations(&self) -> Result<Vec<Allocation>, Error> {
        let mut allocations = self.allocations_and_children()?;
        allocations.retain(|allocation| allocation.parent().is_none());
        Ok(allocations)
    }

    /// Like [`Cluster::allocations`], but includes children, and so covers all allocated memory.
    #[doc(hidden)]
    pub fn allocations_and_children(&self) -> Result<Vec<Allocation>, Error> {
        all_pages(0, |from| {
            match self.query(&Query::Allocations { from })? {
                QueryResult::Allocations { allocations, next } => Ok((allocations, next)),
                _ => Err(self.unexpected_reply()),
            }
        })
    }

    /// Returns the allocations whose names start with `prefix`, sorted by name.
    pub fn allocations_with_prefix(&self, prefix: &str) -> Result<Vec<Allocation>, Error> {
        all_pages(String::new(), |from| {
            let prefix = prefix.to_owned();
            match self.query(&Query::Names { prefix, from })? {
                QueryResult::Names { allocations, next } => Ok((allocations, next)),
                _ => Err(self.unexpected_reply()),
            }
        })
    }

    /// Returns the allocation that contains `addr`, if there is one.
    pub fn allocation_at(&self, addr: u64) -> Result<Option<Allocation>, Error> {
        self.find_allocation(&Query::At { addr })
    }

    /// Returns the allocation with this name, if there is one.
    pub fn allocation_named(&self, name: &str) -> Result<Option<Allocation>, Error> {
        self.find_allocation(&Query::Named {
            name: name.to_owned(),
        })
    }

    /// Returns the allocation that this lease covers, or `None` if the lease has expired or was
    /// released.
    pub fn allocation_leased(&self, lease: Uuid) -> Result<Option<Allocation>, Error> {
        self.find_allocation(&Query::Leased { lease })
    }

    /// Looks up an allocation, and waits until its servers have zeroed the memory, because the
    /// caller might use it right away.
    fn find_allocation(&self, query: &Query) -> Result<Option<Allocation>, Error> {
        let Some(mut allocation) = self.query_allocation(query)? else {
            return Ok(None);
        };
        match self.await_memory(&mut allocation, allocation::ReadyTimeout::WhileUp) {
            // The only server that stores the memory is down, so nobody can read it anyway. The
            // caller still wants to know about the allocation.
            Err((_, Error::Unavailable(_) | Error::Timeout(_))) if self.replicas() == 1 => {}
            // Its memory was never reserved. The caller must be able to find it and free it.
            Err((_, error)) if shortage::is_full(&error) => {}
            ready => ready.map_err(|(_, error)| error)?,
        }
        Ok(Some(allocation))
    }

    pub(crate) fn query_allocation(&self, query: &Query) -> Result<Option<Allocation>, Error> {
        match self.query(query)? {
            QueryResult::Allocation(found) => Ok(found.map(|allocation| *allocation)),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Returns how much memory is allocated and free. In a cluster that takes its memory on demand,
    /// only what the machines have room for counts as free, and as part of the size.
    pub fn space_report(&self) -> Result<SpaceReport, Error> {
        self.space_report_within(self.pool(0).timeout())
    }

    /// Like [`Cluster::space_report`], but waits for at most `timeout` for each reply.
    #[doc(hidden)]
    pub fn space_report_within(&self, timeout: Duration) -> Result<SpaceReport, Error> {
        let mut space = self.address_report(timeout)?;
        if self.is_on_demand() {
            let reports = self.memory_reports(timeout.min(METADATA_REPLY_TIMEOUT.get()))?;
            shortage::limit_to_memory(&mut space, &reports);
        }
        Ok(space)
    }

    /// Returns the allocator's own report, which counts addresses whether or not they have memory.
    fn address_report(&self, timeout: Duration) -> Result<SpaceReport, Error> {
        match self.query_within(&Query::Space, timeout)? {
            QueryResult::Space(report) => Ok(report),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Returns all locks, semaphores and barriers, sorted by name.
    pub fn locks(&self) -> Result<Vec<LockReport>, Error> {
        all_pages(String::new(), |from| {
            match self.query(&Query::Locks { from })? {
                QueryResult::Locks { locks, next } => Ok((locks, next)),
                _ => Err(self.unexpected_reply()),
            }
        })
    }

    pub(crate) fn query(&self, query: &Query) -> Result<QueryResult, Error> {
        self.query_within(query, self.pool(0).timeout())
    }

    fn query_within(&self, query: &Query, timeout: Duration) -> Result<QueryResult, Error> {
        let deadline = Instant::now() + timeout;
        self.call_metadata(
            Kind::Query,
            || control::encode(query),
            deadline,
            Purpose::Call,
        )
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

    /// Sends a metadata request to one server after another, until one replies or the deadline
    /// passes. A server that we reached but that didn't reply might still execute the request, and
    /// the returned error reflects that.
    fn call_metadata<A: DeserializeOwned>(
        &self,
        kind: Kind,
        encode: impl Fn() -> Vec<u8>,
        mut deadline: Instant,
        purpose: Purpose,
    ) -> Result<A, MetadataCallError> {
        let outages = self.outages();
        let pool = self.metadata_pool();
        let first = pool.preferred.load(Relaxed);
        let mut failed: Option<MetadataCallError> = None;
        let began = Instant::now();
        let timeout = deadline.saturating_duration_since(began);
        let mut last_contact = began;
        for attempt in 0.. {
            // Read the server count on every attempt, because a failure might have refreshed the
            // server list.
            let n = self.space().n();
            let server = (first + attempt) % n;
            let untried = n - attempt % n;
            // Divide the remaining time among the untried servers, so that a single paused server
            // can't use all of it.
            let left = deadline.saturating_duration_since(Instant::now());
            let may_be_done = matches!(failed, Some(MetadataCallError::NoReply(_)));
            let mut has_replied = false;
            let mut is_silent = false;
            let error = match self.ask_server(
                server,
                kind,
                &encode(),
                METADATA_REPLY_TIMEOUT.get().min(left / untried),
            ) {
                Ok(reply) => {
                    pool.preferred.store(server, Relaxed);
                    if failed.is_some() {
                        self.prefer_leader();
                    }
                    return Ok(reply);
                }
                // Like a paused write, the command waits until the cluster ends or goes on.
                Err(MetadataCallError::Rejected(status @ Status::Paused, message)) => {
                    let error = match outages.wait_for_snapshot(began) {
                        Ok(true) => {
                            last_contact = Instant::now();
                            deadline = last_contact + timeout;
                            continue;
                        }
                        Ok(false) => MetadataCallError::Unreachable(
                            self.pool(server).label().rejected(status, message),
                        ),
                        Err(_) => MetadataCallError::Cancelled(Outcome::Fail),
                    };
                    return Err(after_failure(&failed, error));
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
                    return Err(after_failure(&failed, cancelled));
                }
                Err(MetadataCallError::NoReply(error)) => {
                    has_replied = matches!(error, Error::Unavailable(_));
                    is_silent = matches!(error, Error::Timeout(_));
                    last_contact = Instant::now();
                    failed = Some(MetadataCallError::NoReply(error.clone()));
                    explain_timeout(error)
                }
                Err(MetadataCallError::Unreachable(error)) => {
                    // Don't overwrite an earlier `NoReply`, because that attempt might have been
                    // executed.
                    if !may_be_done {
                        failed = Some(MetadataCallError::Unreachable(error.clone()));
                    }
                    error
                }
            };
            let is_under_way = matches!(failed, Some(MetadataCallError::NoReply(_)))
                || matches!(error, Error::Busy(_))
                || error.server_cause() == Cause::Moving;
            let waits = purpose != Purpose::Upkeep && outages.waits_after(&error);
            let max_silence = if is_under_way || waits {
                self.pool(0).timeout()
            } else {
                UNREACHABLE_TIMEOUT
            };
            let has_tried_all = untried == 1;
            // After a loss, we still ask a surviving server, but only once. If it has no answer, it
            // is probably waiting for a quorum, or for a program, that won't return.
            let is_unanswered = matches!(failed, Some(MetadataCallError::NoReply(_)));
            let has_asked_survivor = is_unanswered && !outages.lost_servers().contains(server);
            if (has_asked_survivor || has_tried_all)
                && let Err(lost) = self.check_not_lost()
            {
                return Err(after_failure(&failed, MetadataCallError::Unreachable(lost)));
            }
            if outages.has_cluster_ended() {
                return Err(after_failure(
                    &failed,
                    MetadataCallError::Unreachable(error),
                ));
            }
            let is_cluster_down = has_tried_all && last_contact.elapsed() >= max_silence;
            let pause = Duration::from_millis(fastrand::u64(RETRY_DELAY_MS));
            if is_cluster_down || Instant::now() + pause >= deadline {
                break;
            }
            match purpose {
                // A server that lacks a majority isn't the one that we are waiting for, so we first
                // look for one that doesn't reply.
                Purpose::Call if has_replied && attempt + 1 < n.min(QUIET_ATTEMPTS) => {}
                Purpose::Call if is_silent => {
                    let address = self.pool(server).label().address();
                    let reason = format_args!("server {server} at {address} does not reply");
                    outages.report(began.elapsed(), &reason);
                }
                Purpose::Call => outages.report(began.elapsed(), &error),
                Purpose::Wait => outages.report(last_contact.elapsed(), &error),
                Purpose::Upkeep => {}
            }
            if self.cancellation().sleep(pause).is_err() {
                return Err(after_failure(
                    &failed,
                    MetadataCallError::Cancelled(Outcome::Fail),
                ));
            }
        }
        Err(failed.expect("a cluster has at least one server"))
    }

    /// Asks the server that replied last who the Raft leader is, and sends future requests there
    /// first. Any other server would only forward our commands to the leader.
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

    /// Sends a control request without side effects to one server. We use one of the connections
    /// that are set aside for metadata requests, so that the request doesn't compete with reads and
    /// writes for the server's connection pool.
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

    pub(crate) fn revocation_time_within(
        &self,
        server: u32,
        timeout: Duration,
    ) -> Result<Duration, Error> {
        let ms: u64 = self.call_outside_pool(server, Kind::RevocationTime, &[], timeout)?;
        Ok(Duration::from_millis(
            ms.min(mcomp_wire::limits::MAX_WAIT_MS),
        ))
    }

    /// Sends a metadata request to one server, on an idle connection if there is one.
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
        if self.outages().lost_servers().contains(server) {
            return Err(MetadataCallError::Unreachable(pool.label().lost()));
        }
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
        let is_on_demand = connection.welcome().features & control::features::ON_DEMAND != 0;
        self.metadata_pool()
            .is_on_demand
            .store(is_on_demand, Relaxed);
        match connection.control(kind, body.to_vec(), deadline) {
            Ok(reply) => {
                self.metadata_pool().put(server, connection);
                Ok(reply)
            }
            // The idle connection might have been closed long ago, so retry at once on another one.
            Err(CallError::Lost(_)) if was_idle => {
                // It might also have broken after the server received the request, so count this as
                // an attempt that might have been executed.
                self.ask_server(server, kind, body, timeout)
                    .map_err(MetadataCallError::after_attempt)
            }
            Err(CallError::Cancelled(_)) => Err(MetadataCallError::Cancelled(Outcome::Unknown)),
            Err(CallError::Rejected { status, message }) => {
                if status == Status::Moved {
                    let error = match pool.refresh_after_moved(connection.address()) {
                        Ok(()) => pool.label().rejected(status, message),
                        Err(error) => error,
                    };
                    return Err(MetadataCallError::Unreachable(error));
                }
                // A BUSY that rejects the whole connection is not a reply to our request.
                let reports_progress = kind == Kind::Await && connection.is_clean();
                if connection.is_clean() {
                    self.metadata_pool().put(server, connection);
                }
                match status {
                    Status::Busy if !reports_progress => Err(MetadataCallError::Unreachable(
                        pool.label().rejected(status, message),
                    )),
                    Status::Unavailable | Status::Stopping => Err(MetadataCallError::NoReply(
                        pool.label().rejected(status, message),
                    )),
                    _ => Err(MetadataCallError::Rejected(status, message)),
                }
            }
            Err(error) => {
                // If a NAT has forgotten this connection, it has forgotten the others too, and each
                // would cost another timeout.
                if was_idle {
                    self.metadata_pool().close_idle(server);
                }
                let error = pool.label().no_reply(error, false, pool.timeout());
                Err(MetadataCallError::NoReply(error))
            }
        }
    }
}

/// Collects a list that the servers send in pages. `fetch` returns the page that starts at a key,
/// and the key of the next page if there is one.
pub(crate) fn all_pages<K, T>(
    first: K,
    fetch: impl Fn(K) -> Result<(Vec<T>, Option<K>), Error>,
) -> Result<Vec<T>, Error> {
    let mut all = Vec::new();
    let mut from = Some(first);
    while let Some(key) = from {
        let (page, next) = fetch(key)?;
        all.extend(page);
        from = next;
    }
    Ok(all)
}

/// Adjusts `error` for an earlier failure of the same call. If that attempt got no reply, the
/// request might have been executed.
fn after_failure(
    failed: &Option<MetadataCallError>,
    error: MetadataCallError,
) -> MetadataCallError {
    if matches!(failed, Some(MetadataCallError::NoReply(_))) {
        error.after_attempt()
    } else {
        error
    }
}

/// Adds the likely reason to a timeout: a server that accepts a metadata request but doesn't answer
/// it probably can't reach a Raft quorum.
fn explain_timeout(error: Error) -> Error {
    match error {
        Error::Timeout(mut error) => {
            error.message += "; most servers have to agree, and some may be down";
            Error::Unavailable(error)
        }
        error => error,
    }
}
