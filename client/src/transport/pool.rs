//! The connection pool for one server. A call checks out a connection, and returns it when it is
//! done.
//!
//! An idle connection is either in the lock-free thread cache or in a list under the pool's lock
//! (see `checkout.rs`). A call that needs several servers checks out their connections in order of
//! server ID, also after a failover, so two calls can't deadlock.
//!
//! The pool also makes sure that all its connections reach the same memory. It remembers the
//! memory's identity from the first handshake, and rejects later connections if the memory has
//! since been restored or lost. Only [`Cluster::reconnect`](crate::Cluster::reconnect) resets this,
//! by starting a new *reconnect epoch*.

mod checkout;
mod connect;
mod thread_cache;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering, fence};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use mcomp_net::{Cancellation, Connection};
use mcomp_wire::control::Welcome;
use mcomp_wire::{Kind, Request, Status, StridedRange};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::error::ServerLabel;
use crate::health::ServerHealth;
use crate::lock::{Condvar, Mutex};
use crate::records::ServerAddress;
use crate::transport::abandoned::AbandonedRequests;
use crate::transport::connection::SessionConnection;
use crate::transport::outage::OutagePolicy;
use crate::transport::request::OutgoingRequest;
use crate::transport::retry_ids::RetryIds;
use crate::transport::segment::{LocalRange, LocalRead, LocalSegment, SegmentOffer};
use crate::transport::server_list::ServerList;
use crate::{Cause, Error, Options};

use thread_cache::{IdleConnection, ThreadCache};

pub(crate) use checkout::{PooledConnection, Reopen};
pub(crate) use connect::OpenError;

/// The client's connections to one server, and what it has learned about that server.
#[derive(Debug)]
pub(crate) struct Pool {
    label: ServerLabel,
    list: Arc<ServerList>,
    /// This and the next three fields are copied from `list`, because every request reads them.
    timeout: Duration,
    is_replicated: bool,
    cancellation: Cancellation,
    outages: Arc<OutagePolicy>,
    abandoned: AbandonedRequests,
    retry_ids: RetryIds,
    health: ServerHealth,
    /// The identity of the server's memory, from the first handshake since the program last called
    /// `Cluster::reconnect`. Later connections must match it. Only written under the `state` lock.
    memory: ArcSwapOption<MemoryId>,
    /// The server's shared memory segment, if the server runs on this machine and we have mapped
    /// the segment for direct reads.
    segment: ArcSwapOption<LocalSegment>,
    /// Whether we have checked, since the last `Cluster::reconnect`, that this server's restore
    /// epoch (which increases with every snapshot restore) is consistent with the other servers'.
    ///
    /// Only written under the `state` lock. We use Release and Acquire, so that a thread that sees
    /// `true` also sees the epochs that were compared.
    is_epoch_checked: AtomicBool,
    /// Whether `state.offer` might name a local segment that we could map. This lets reads skip the
    /// lock in the common case that it doesn't. Relaxed is enough, because a thread that sees
    /// `true` acquires the lock before it uses the offer.
    has_offer: AtomicBool,
    /// The current reconnect epoch, which `Cluster::reconnect` increments. Connections from earlier
    /// epochs are closed when they are returned.
    ///
    /// Only written under the `state` lock, but threads that return a connection read it without
    /// the lock. Relaxed is enough, because either the lock or the fence in `put_back` provides the
    /// ordering.
    reconnect_epoch: AtomicU32,
    /// The number of threads that are waiting for a connection. They have priority over new calls.
    /// Like `reconnect_epoch`, this is written under the `state` lock, and read without it behind
    /// the fence in `put_back`.
    waiters: AtomicUsize,
    /// Idle connections that threads can check out without locking.
    thread_cache: ThreadCache,
    /// The idle connections that aren't in the thread cache, and the total connection count. We
    /// never acquire another lock or do IO while holding this lock.
    state: Mutex<PoolState>,
    /// Notified when a connection has been reserved for a waiting thread.
    reserved: Condvar,
}

/// Identifies the memory that a server was serving at the time of a handshake. Restoring a snapshot
/// changes `restore_epoch`, and losing the memory, for example in a reboot, changes `segment_id`.
#[derive(Debug, PartialEq, Eq)]
struct MemoryId {
    restore_epoch: u64,
    /// The random ID of the server's shared memory segment. We use the nil UUID for replicated
    /// memory, because a lost segment is rebuilt from the other replicas and still counts as the
    /// same memory.
    segment_id: Uuid,
}

/// The part of a connection pool that its lock protects.
///
/// - `open` counts all connections, whether they are in `idle`, in the thread cache or checked out.
///   It never exceeds `max_connections`.
/// - `idle` is a stack, so the most recently used connection is reused first.
/// - `reserved` counts the connections that are set aside for waiting threads. It exceeds neither
///   the number of those threads, nor the number of connections that are idle or could still be
///   opened.
#[derive(Debug, Default)]
struct PoolState {
    #[expect(
        clippy::vec_box,
        reason = "a connection keeps its box, so that checkout and return do not allocate"
    )]
    idle: Vec<Box<IdleConnection>>,
    open: usize,
    reserved: usize,
    /// The cluster ID from the first handshake that reported one, since the program last called
    /// `Cluster::reconnect`.
    cluster_id: Option<u64>,
    /// The local shared memory segment that the latest handshake named. We keep it here until a
    /// read tries to map it.
    offer: Option<SegmentOffer>,
}

impl Pool {
    /// Creates an empty pool. Connections are opened on demand.
    pub(crate) fn new(server: u32, list: Arc<ServerList>) -> Pool {
        let thread_cache = ThreadCache::new(list.options().max_connections);
        Pool {
            label: list.label(server),
            timeout: list.options().timeout,
            is_replicated: list.options().replicas > 1,
            cancellation: list.options().cancellation.clone(),
            outages: Arc::clone(&list.connector().outages),
            abandoned: AbandonedRequests::default(),
            list,
            retry_ids: RetryIds::new(),
            health: ServerHealth::default(),
            memory: ArcSwapOption::empty(),
            segment: ArcSwapOption::empty(),
            is_epoch_checked: AtomicBool::new(false),
            has_offer: AtomicBool::new(false),
            reconnect_epoch: AtomicU32::new(0),
            waiters: AtomicUsize::new(0),
            thread_cache,
            state: Mutex::default(),
            reserved: Condvar::new(),
        }
    }

    /// Initializes a forked child's new pool from its parent's pool. The child inherits the
    /// identity of the server's memory, so that it also notices a restore, and the abandoned
    /// requests, but none of the connections.
    pub(crate) fn inherit(&self, parents: &Pool) {
        parents.close_copies();
        self.abandoned.inherit(&parents.abandoned);
        self.memory.store(parents.memory.load_full());
        self.state.lock().cluster_id = parents.state.try_lock().and_then(|state| state.cluster_id);
        self.reconnect_epoch.store(
            parents.reconnect_epoch.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
    }

    /// In a forked child, closes the idle connections inherited from the parent, and unmaps the
    /// server's segment. The parent is not affected.
    fn close_copies(&self) {
        for idle in self.thread_cache.take_all() {
            drop(idle);
        }
        self.segment.store(None);
        if let Some(mut state) = self.state.try_lock() {
            state.idle.clear();
            state.offer = None;
        }
    }

    pub(crate) fn options(&self) -> &Options {
        self.list.options()
    }

    pub(crate) fn label(&self) -> &ServerLabel {
        &self.label
    }

    /// Returns the generator of retry IDs for requests to this server's address range. Replicas use
    /// these IDs to deduplicate requests.
    pub(crate) fn retry_ids(&self) -> &RetryIds {
        &self.retry_ids
    }

    #[inline]
    pub(crate) fn outages(&self) -> &OutagePolicy {
        &self.outages
    }

    /// Returns the requests for this server's address range on which the client has given up.
    #[inline]
    pub(crate) fn abandoned(&self) -> &AbandonedRequests {
        &self.abandoned
    }

    pub(crate) fn health(&self) -> &ServerHealth {
        &self.health
    }

    /// Whether this server's memory is replicated on other servers.
    pub(crate) fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// Returns how long a request can go without progress before it fails.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the token through which the program cancels blocked calls.
    pub(crate) fn cancellation(&self) -> &Cancellation {
        &self.cancellation
    }

    /// Whether we have verified that this server's restore epoch is consistent with the other
    /// servers', so that no snapshot restore has gone unnoticed.
    pub(crate) fn is_epoch_checked(&self) -> bool {
        self.is_epoch_checked.load(Ordering::Acquire)
    }

    /// Records that the restore epoch from `connection`'s handshake is consistent with the other
    /// servers'. Does nothing if the program has called `Cluster::reconnect` since the connection
    /// was checked out.
    pub(crate) fn set_epoch_checked(&self, connection: &PooledConnection<'_>) {
        let _state = self.state.lock();
        if self.reconnect_epoch.load(Ordering::Relaxed) == connection.reconnect_epoch {
            self.is_epoch_checked.store(true, Ordering::Release);
        }
    }

    /// Returns the restore epoch (which increases with every snapshot restore) that this server
    /// reported to us. Returns `None` if we haven't connected since the last `Cluster::reconnect`,
    /// or if the server was removed from the cluster.
    pub(crate) fn restore_epoch(&self) -> Option<u64> {
        let records = self.list.records();
        records.listed(self.label.server)?;
        self.memory
            .load()
            .as_ref()
            .filter(|memory| !records.has_removed(memory.segment_id))
            .map(|memory| memory.restore_epoch)
    }

    /// Fails if this server and `other` have reported different cluster IDs. That happens if the
    /// cluster was deleted and recreated between the two handshakes.
    pub(crate) fn check_cluster_of(&self, other: &Pool) -> Result<(), Error> {
        let cluster_id = |pool: &Pool| pool.state.lock().cluster_id;
        match (cluster_id(self), cluster_id(other)) {
            (Some(own), Some(theirs)) if own != theirs => Err(self.label.stale_epoch()),
            _ => Ok(()),
        }
    }

    /// Checks that the server's memory hasn't been restored from a snapshot since we saw
    /// `restore_epoch`, and isn't being restored now.
    ///
    /// A handshake alone can't prove that. Near the end of a restore, this server might still
    /// report its old epoch and reject requests, while other servers already serve the restored
    /// memory. So we also send an empty read.
    pub(crate) fn check_restore_epoch(&self, restore_epoch: u64) -> Result<(), Error> {
        let mut connection = self.dedicated_and_watched()?;
        let result = if connection.welcome().restore_epoch == restore_epoch {
            let addr = u64::from(self.label.server) * self.options().space.k();
            let request = OutgoingRequest::new(0, Request::Read { addr, len: 0 });
            match connection.call(&request, Instant::now() + self.timeout) {
                // Lost memory isn't a restore, so it shouldn't fail a call to another server. Calls
                // that access this server will get the error themselves.
                Err(error) if error.is_rejected(Status::MemoryLost) => Ok(()),
                result => result.map_err(|error| self.label.no_reply(error, false, self.timeout)),
            }
        } else {
            Err(self.label.stale_epoch())
        };
        connection.close();
        result
    }

    /// Opens a connection that doesn't belong to the pool, and doesn't count towards
    /// `max_connections`. The caller needs this very server, so replicas don't shorten the timeout.
    pub(crate) fn dedicated(&self) -> Result<SessionConnection, Error> {
        self.open_dedicated(self.full_connect_timeout())
    }

    /// Sends an idempotent control request on a new connection, so that it isn't delayed when other
    /// calls are using all pooled connections. Returns the reply and the server's cluster ID.
    pub(crate) fn call_dedicated<A: DeserializeOwned>(
        &self,
        kind: Kind,
        body: Vec<u8>,
    ) -> Result<(A, Option<u64>), Error> {
        let mut connection = self.dedicated_and_watched()?;
        let cluster_id = connection.welcome().cluster_id();
        let reply = connection.control(kind, body, Instant::now() + self.timeout());
        connection.close();
        let reply = reply.map_err(|error| self.label().no_reply(error, false, self.timeout()))?;
        Ok((reply, cluster_id))
    }

    /// Like [`Pool::dedicated`], for a caller that can turn to another server. Gives up after
    /// `timeout` or the usual connect timeout, whichever is shorter.
    pub(crate) fn dedicated_within(&self, timeout: Duration) -> Result<SessionConnection, Error> {
        self.open_dedicated(timeout.min(self.connect_timeout()))
    }

    fn open_dedicated(&self, timeout: Duration) -> Result<SessionConnection, Error> {
        let session = Uuid::new_v4();
        let (socket, address) = self.connect(session, 0, timeout)?;
        Ok(SessionConnection::new(
            socket,
            address,
            session,
            self.timeout,
        ))
    }

    /// Tries to read the bytes at `addr` directly from the server's shared memory segment. Returns
    /// `None` if the caller must send a request instead.
    ///
    /// On success, returns the segment's `ended` word for the caller's ownership check; see
    /// [`LocalRead::Done`].
    #[inline(always)]
    pub(crate) fn read_local(&self, range: impl LocalRange, buffer: &mut [u8]) -> Option<u64> {
        // An abandoned write could still change the bytes, and only a request can settle it.
        if !self.abandoned.is_empty() {
            return None;
        }
        let segment = self.segment.load();
        let Some(segment) = &*segment else {
            return if self.has_offer.load(Ordering::Relaxed) {
                self.attach_and_read(range, buffer)
            } else {
                None
            };
        };
        match segment.read(range, buffer) {
            LocalRead::Done(ended) => Some(ended),
            LocalRead::AskServer => None,
            LocalRead::Detach => {
                // Compare and swap, so that we don't drop a newer segment that another thread has
                // attached in the meantime.
                self.segment.compare_and_swap(segment, None);
                None
            }
        }
    }

    #[inline(never)]
    fn attach_and_read(&self, range: impl LocalRange, buffer: &mut [u8]) -> Option<u64> {
        if !self.attach_segment() {
            return None;
        }
        self.read_local(range, buffer)
    }

    /// Whether reads can access the server's shared memory segment directly. This maps the segment
    /// if necessary.
    pub(crate) fn is_local(&self) -> bool {
        self.segment.load().is_some() || self.attach_segment()
    }

    /// Unmaps the server's segment, until a later handshake offers it again.
    pub(crate) fn detach_segment(&self) {
        self.segment.store(None);
    }

    /// Decides whether a call should try to read its `ranges` directly. A single contiguous range
    /// needn't ask, because its page faults cost no more than a request.
    pub(crate) fn admit_local<'p>(
        &self,
        ranges: impl Iterator<Item = StridedRange<'p>> + Clone,
    ) -> bool {
        if !self.is_local() {
            return false;
        }
        let segment = self.segment.load();
        segment
            .as_ref()
            .is_some_and(|segment| segment.admit(ranges))
    }

    /// Tries to map the shared memory segment that the latest handshake named, and returns whether
    /// that succeeded. We try only once per handshake.
    fn attach_segment(&self) -> bool {
        if !self.has_offer.load(Ordering::Relaxed) || !self.is_epoch_checked() {
            return false;
        }
        let Some((offer, reconnect_epoch)) = self.take_offer() else {
            return false;
        };
        let options = self.options();
        let Some(segment) = LocalSegment::attach(
            offer,
            &options.cluster,
            self.label.server,
            options.space.k(),
        ) else {
            return false;
        };
        tracing::debug!(server = self.label.server, "attached the segment for reads");
        let _state = self.state.lock();
        // If the program called `Cluster::reconnect` while we were mapping the segment, it might
        // belong to the old memory, so we must not use it.
        let is_current = self.reconnect_epoch.load(Ordering::Relaxed) == reconnect_epoch;
        if is_current {
            self.segment.store(Some(Arc::new(segment)));
        }
        is_current
    }

    fn take_offer(&self) -> Option<(SegmentOffer, u32)> {
        let mut state = self.state.lock();
        self.has_offer.store(false, Ordering::Relaxed);
        Some((
            state.offer.take()?,
            self.reconnect_epoch.load(Ordering::Relaxed),
        ))
    }

    /// Resets the pool after the program has called `Cluster::reconnect`. Does nothing if the pool
    /// has already reached or passed `reconnect_epoch`.
    ///
    /// We close the idle connections, unmap the server's segment, and forget the identity of its
    /// memory. Connections that are checked out are closed when they are returned.
    pub(crate) fn advance_to(&self, reconnect_epoch: u32) {
        let is_behind = || {
            is_after(
                reconnect_epoch,
                self.reconnect_epoch.load(Ordering::Relaxed),
            )
        };
        // The epoch never decreases, so if the pool has already caught up, we don't need the lock.
        if !is_behind() {
            return;
        }
        let (idle, offer, segment) = {
            let mut state = self.state.lock();
            if !is_behind() {
                return;
            }
            self.memory.store(None);
            self.reconnect_epoch
                .store(reconnect_epoch, Ordering::Relaxed);
            state.cluster_id = None;
            self.is_epoch_checked.store(false, Ordering::Release);
            state.open -= state.idle.len();
            (
                std::mem::take(&mut state.idle),
                state.offer.take(),
                self.segment.swap(None),
            )
        };
        // Close the socket and unmap the segment only after releasing the lock.
        drop((offer, segment));
        self.reserved.notify_all();
        for idle in idle {
            idle.connection.close();
        }
        // This pairs with the fence in `Pool::put_back`. A thread that is returning an old
        // connection either sees the new epoch, or has already put the connection into the cache
        // that we drain below.
        fence(Ordering::SeqCst);
        for idle in self.thread_cache.take_all() {
            self.put_in_list(idle);
        }
    }

    /// Whether `connection`, which was opened outside the pool, reaches the same memory as the
    /// pool's own connections. It doesn't if the memory was restored or lost in between.
    pub(crate) fn has_memory_of(&self, connection: &SessionConnection) -> bool {
        let welcome = connection.welcome();
        let memory = self.memory_of(welcome);
        let is_same_cluster = self
            .state
            .lock()
            .cluster_id
            .is_none_or(|known| welcome.cluster_id() == Some(known));
        self.is_epoch_checked() && is_same_cluster && self.memory.load().as_deref() == Some(&memory)
    }

    fn memory_of(&self, welcome: &Welcome) -> MemoryId {
        let segment_id = if self.is_replicated() {
            Uuid::nil()
        } else {
            welcome.segment
        };
        MemoryId {
            restore_epoch: welcome.restore_epoch,
            segment_id,
        }
    }

    /// Checks the handshake of a new connection before the pool uses it. If the server is local, we
    /// also remember its segment for direct reads.
    ///
    /// Fails if the program has called `Cluster::reconnect` since this call began, or if the server
    /// no longer serves the memory that we saw before. We recognize a snapshot restore by a new
    /// restore epoch, and lost memory by a new segment ID. A new segment is fine for replicated
    /// memory, which is rebuilt from the other replicas, but a new cluster ID never is.
    fn admit(
        &self,
        socket: &Connection,
        address: &Arc<ServerAddress>,
        reconnect_epoch: u32,
    ) -> Result<(), Error> {
        let welcome = &socket.handshake().welcome;
        let restore_epoch = welcome.restore_epoch;
        // Remember the segment even if we already have one mapped. The server might have restarted
        // without us noticing yet, and then we will have to map it again.
        let wants_segment =
            self.options().segment && !self.is_replicated() && address.peer.is_local();
        let handle = wants_segment.then(|| socket.stream().handle());
        if restore_epoch == 0 {
            let message = "its memory is new, and it is not one of the replicas yet";
            return Err(Error::Busy(
                self.label.error_with(Cause::NewMemory, message),
            ));
        }
        let mut state = self.state.lock();
        self.check_reconnect_epoch(reconnect_epoch)?;
        match (state.cluster_id, welcome.cluster_id()) {
            // Comparing restore epochs isn't enough, because a recreated cluster starts at the same
            // epoch as its predecessor. If all Raft logs were lost, it can even have the same
            // segments, but it allocates that memory afresh.
            (Some(known), Some(id)) if known != id => return Err(self.label.stale_epoch()),
            (Some(_), None) if self.is_replicated() => {
                let message = "its memory is new, and it does not know its cluster yet";
                return Err(Error::Busy(
                    self.label.error_with(Cause::NewMemory, message),
                ));
            }
            (Some(_), None) => return Err(self.label.stale_epoch()),
            (_, id) => state.cluster_id = id,
        }
        let memory = self.memory_of(welcome);
        match &*self.memory.load() {
            // The memory differs because the server was removed from the cluster and later added
            // again. That is not a restore, so accept the new memory.
            Some(known)
                if **known != memory && self.list.records().has_removed(known.segment_id) =>
            {
                self.is_epoch_checked.store(false, Ordering::Release);
                self.memory.store(Some(Arc::new(memory)));
            }
            Some(known) if **known != memory => return Err(self.label.stale_epoch()),
            Some(_) => {}
            None => self.memory.store(Some(Arc::new(memory))),
        }
        if let Some(connection) = handle {
            let segment_id = welcome.segment;
            let incarnation = welcome.incarnation;
            let address = Arc::clone(address);
            state.offer = Some(SegmentOffer {
                segment_id,
                incarnation,
                address,
                restore_epoch,
                connection,
            });
            self.has_offer.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        let idle: Vec<_> = std::mem::take(&mut state.idle)
            .into_iter()
            .chain(self.thread_cache.take_all())
            .collect();
        // A panic might have left the connection count inconsistent, so don't check it while
        // unwinding.
        if !std::thread::panicking() {
            debug_assert_eq!(
                idle.len(),
                state.open,
                "connections were lost, or counted twice"
            );
        }
        for idle in idle {
            idle.connection.close();
        }
    }
}

/// Whether epoch `a` is later than epoch `b`, allowing for wraparound.
fn is_after(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() > 0
}

#[cfg(test)]
mod tests;
