//! Connections to one server. A call checks one out and returns it.
//!
//! Idle connections are in the thread cache, which needs no lock, or in the list of [`PoolState`];
//! see `checkout.rs`. A call that needs several servers checks out their connections in the order
//! of server ids, so two calls cannot deadlock.

mod checkout;
mod connect;
mod thread_cache;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering, fence};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use mcomp_net::{CallError, Cancellation, Connection};
use mcomp_wire::control::Welcome;
use mcomp_wire::{Request, Status};
use uuid::Uuid;

use crate::error::ServerLabel;
use crate::health::ServerHealth;
use crate::lock::{Condvar, Mutex};
use crate::records::ServerAddress;
use crate::transport::connection::SessionConnection;
use crate::transport::request::OutgoingRequest;
use crate::transport::retry_ids::RetryIds;
use crate::transport::segment::{LocalRead, LocalSegment, SegmentOffer};
use crate::transport::server_list::ServerList;
use crate::{Cause, Error, Options};

use thread_cache::{IdleConnection, ThreadCache};

pub(crate) use checkout::{PooledConnection, Reopen};
pub(crate) use connect::OpenError;

/// Timeout of one replica while others can be tried.
pub(crate) const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

/// Connections to one server, and what the client knows about the server.
#[derive(Debug)]
pub(crate) struct Pool {
    label: ServerLabel,
    list: Arc<ServerList>,
    /// Copied from the options, because each request reads them.
    timeout: Duration,
    is_replicated: bool,
    cancellation: Cancellation,
    retry_ids: RetryIds,
    health: ServerHealth,
    /// Memory of the first handshake since the last reconnect. Changed under the lock of `state`.
    memory: ArcSwapOption<MemoryId>,
    /// The server's segment, if it is on this machine and attached.
    segment: ArcSwapOption<LocalSegment>,
    /// Whether the server's restore epoch was compared with that of the other servers since the
    /// last reconnect. Changed under the lock of `state`. Release and Acquire: a thread that sees
    /// `true` also sees the compared epochs.
    is_epoch_checked: AtomicBool,
    /// Whether `state` holds an offer, so that reads need no lock to learn that it does not.
    /// Relaxed: a thread that sees `true` takes the lock before it uses the offer.
    has_offer: AtomicBool,
    /// Present reconnect epoch. Older connections are closed when they are returned. Changed under
    /// the lock of `state`, and read without it by threads that return a connection. Relaxed: the
    /// lock, or a fence in `checkout.rs`, orders it.
    reconnect_epoch: AtomicU32,
    /// Threads that wait for a connection and are served before others. Same accesses and ordering
    /// as `reconnect_epoch`.
    waiters: AtomicUsize,
    /// Idle connections that are found without a lock.
    thread_cache: ThreadCache,
    /// Guards the other idle connections and the number of all. A leaf lock, never held during IO.
    state: Mutex<PoolState>,
    /// Signals that a connection was reserved for a waiting thread.
    reserved: Condvar,
}

/// Memory that a server had at a handshake. A restore changes the epoch, and the loss of the memory
/// changes the segment.
#[derive(Debug, PartialEq, Eq)]
struct MemoryId {
    restore_epoch: u64,
    /// Nil for replicated memory, whose contents are restored from other replicas.
    segment_id: Uuid,
}

/// - `open` counts all connections: those in `idle`, in the thread cache, and checked out. It is at
///   most `max_connections`.
/// - `idle` is a stack: the connection used last is the last one.
/// - `reserved` is at most the number of waiting threads, and at most the number of connections
///   that are idle or may be opened.
#[derive(Debug, Default)]
struct PoolState {
    #[expect(
        clippy::vec_box,
        reason = "a connection keeps its box, so that checkout and return do not allocate"
    )]
    idle: Vec<Box<IdleConnection>>,
    open: usize,
    reserved: usize,
    /// Id of the cluster from the first handshake that had one since the last reconnect.
    cluster_id: Option<u64>,
    /// Segment of the last handshake, until a read tries to attach it.
    offer: Option<SegmentOffer>,
}

impl Pool {
    /// Creates a pool without connections.
    pub(crate) fn new(server: u32, list: Arc<ServerList>) -> Pool {
        let thread_cache = ThreadCache::new(list.options().max_connections);
        Pool {
            label: list.label(server),
            timeout: list.options().timeout,
            is_replicated: list.options().replicas > 1,
            cancellation: list.options().cancellation.clone(),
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

    /// Lets the new pool of a forked process know the same memory as the pool of its parent.
    pub(crate) fn inherit(&self, parents: &Pool) {
        parents.close_copies();
        self.memory.store(parents.memory.load_full());
        self.state.lock().cluster_id = parents.state.try_lock().and_then(|state| state.cluster_id);
        self.reconnect_epoch.store(
            parents.reconnect_epoch.load(Ordering::Relaxed),
            Ordering::Relaxed,
        );
    }

    /// After a fork, closes this process's copies of the idle connections and unmaps the segment.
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

    /// Retry ids for the replicated blocks whose home server this is.
    pub(crate) fn retry_ids(&self) -> &RetryIds {
        &self.retry_ids
    }

    pub(crate) fn health(&self) -> &ServerHealth {
        &self.health
    }

    /// Whether the blocks of this server have several replicas.
    pub(crate) fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// Maximum time without progress of a request.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Cancellation of all waits.
    pub(crate) fn cancellation(&self) -> &Cancellation {
        &self.cancellation
    }

    /// Whether the restore epoch of this server is known to match that of the other servers.
    pub(crate) fn is_epoch_checked(&self) -> bool {
        self.is_epoch_checked.load(Ordering::Acquire)
    }

    /// Notes that the restore epoch of `connection` matches that of the other servers.
    pub(crate) fn set_epoch_checked(&self, connection: &PooledConnection<'_>) {
        let _state = self.state.lock();
        if self.reconnect_epoch.load(Ordering::Relaxed) == connection.reconnect_epoch {
            self.is_epoch_checked.store(true, Ordering::Release);
        }
    }

    /// Restore epoch of the connections since the last reconnect, if there were any and the server
    /// is still a member.
    pub(crate) fn restore_epoch(&self) -> Option<u64> {
        let records = self.list.records();
        records.listed(self.label.server)?;
        self.memory
            .load()
            .as_ref()
            .filter(|memory| !records.has_removed(memory.segment_id))
            .map(|memory| memory.restore_epoch)
    }

    /// Fails if this server names another cluster than `other` did before, as after a purge.
    pub(crate) fn check_cluster_of(&self, other: &Pool) -> Result<(), Error> {
        let cluster_id = |pool: &Pool| pool.state.lock().cluster_id;
        match (cluster_id(self), cluster_id(other)) {
            (Some(own), Some(theirs)) if own != theirs => Err(self.label.stale_epoch()),
            _ => Ok(()),
        }
    }

    /// Fails unless the server serves the memory of `restore_epoch`.
    ///
    /// The handshake alone does not show that: at the end of a restore a server may still report
    /// its old epoch and reject requests, while other servers are open again. So this reads zero
    /// bytes.
    pub(crate) fn check_restore_epoch(&self, restore_epoch: u64) -> Result<(), Error> {
        let mut connection = self.dedicated()?;
        let result = if connection.welcome().restore_epoch == restore_epoch {
            let addr = u64::from(self.label.server) * self.options().space.k();
            let request = OutgoingRequest::new(0, Request::Read { addr, len: 0 });
            match connection.call(&request, Instant::now() + self.timeout) {
                // There is no restore. Calls for the memory of this server get the error.
                Err(CallError::Rejected {
                    status: Status::MemoryLost,
                    ..
                }) => Ok(()),
                result => result.map_err(|error| self.label.no_reply(error, false, self.timeout)),
            }
        } else {
            Err(self.label.stale_epoch())
        };
        connection.close();
        result
    }

    /// Opens a connection outside the pool. It does not count towards `max_connections`.
    pub(crate) fn dedicated(&self) -> Result<SessionConnection, Error> {
        self.dedicated_within(self.connect_timeout())
    }

    /// Like [`Pool::dedicated`], with a shorter timeout.
    pub(crate) fn dedicated_within(&self, timeout: Duration) -> Result<SessionConnection, Error> {
        let session = Uuid::new_v4();
        let timeout = timeout.min(self.connect_timeout());
        let (socket, address) = self.connect(session, 0, timeout)?;
        Ok(SessionConnection::new(
            socket,
            address,
            session,
            self.timeout,
        ))
    }

    /// Fills `buffer` with the bytes from `addr` on from a segment on this machine. If that worked,
    /// returns the value of [`LocalRead::Done`].
    #[inline(always)]
    pub(crate) fn read_local(&self, addr: u64, buffer: &mut [u8]) -> Option<u64> {
        let segment = self.segment.load();
        let Some(segment) = &*segment else {
            return if self.has_offer.load(Ordering::Relaxed) {
                self.attach_and_read(addr, buffer)
            } else {
                None
            };
        };
        match segment.read(addr, buffer) {
            LocalRead::Done(ended) => Some(ended),
            LocalRead::AskServer => None,
            LocalRead::Detach => {
                // Has no effect if another thread has replaced the segment meanwhile.
                self.segment.compare_and_swap(segment, None);
                None
            }
        }
    }

    #[inline(never)]
    fn attach_and_read(&self, addr: u64, buffer: &mut [u8]) -> Option<u64> {
        if !self.attach_segment() {
            return None;
        }
        self.read_local(addr, buffer)
    }

    /// Whether reads can use a segment on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.segment.load().is_some() || self.attach_segment()
    }

    /// Tries to attach the segment of the last handshake, and returns whether that worked.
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
        // After a reconnect the segment of the old epoch must not be used.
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

    /// Moves the pool to `reconnect_epoch`, unless it is there or further already.
    ///
    /// Closes idle connections, lets the others be closed when they are returned, and forgets the
    /// restore epoch.
    pub(crate) fn advance_to(&self, reconnect_epoch: u32) {
        let is_behind = || {
            is_after(
                reconnect_epoch,
                self.reconnect_epoch.load(Ordering::Relaxed),
            )
        };
        // The epoch only grows, so a pool that is not behind needs no lock.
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
        // Closed and unmapped without the lock.
        drop((offer, segment));
        self.reserved.notify_all();
        for idle in idle {
            idle.connection.close();
        }
        // A thread that caches an old connection after this fence sees the new epoch; see
        // `Pool::put_back`.
        fence(Ordering::SeqCst);
        for idle in self.thread_cache.take_all() {
            self.put_in_list(idle);
        }
    }

    /// Whether a connection outside the pool reaches the memory of the connections since the last
    /// reconnect.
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

    /// Checks the handshake of a new connection, and keeps the segment that it names.
    ///
    /// Rejects calls of another reconnect epoch, and connections to other memory than before. Other
    /// memory has another restore epoch after a restore, or another segment after the server lost
    /// its memory. Replicated memory may be in a new segment, because other replicas restore its
    /// contents, but not in a new cluster.
    fn admit(
        &self,
        socket: &Connection,
        address: &Arc<ServerAddress>,
        reconnect_epoch: u32,
    ) -> Result<(), Error> {
        let welcome = &socket.handshake().welcome;
        let restore_epoch = welcome.restore_epoch;
        // Kept even while a segment is attached: its server may have died unnoticed.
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
            // A new cluster begins with the same restore epoch as the one before it. It may also
            // have the same memory after the loss of all logs, but it allocates that memory anew.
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
            // The server was removed and added again.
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
        // A panic may have interrupted the counting.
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

/// Whether epoch `a` is later than `b`. The numbers wrap around.
fn is_after(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() > 0
}

#[cfg(test)]
mod tests;
