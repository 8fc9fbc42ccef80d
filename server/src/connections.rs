//! Tracks a server's open connections, enforces the connection limits, and lets a thread wait until
//! all currently running requests have finished.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use mcomp_net::{AcceptError, ConnectionLimiter, ConnectionPermit, PeerOrigin, Watchdog};
use mcomp_wire::Generation;
use parking_lot::Mutex;

use crate::preflight;

/// The set of a server's open connections.
#[derive(Debug)]
pub(crate) struct Connections {
    /// Limits the total number of connections, including those that haven't told us their role yet.
    /// This limit is a little higher than the one for clients, so that other servers and snapshot
    /// processes can always connect.
    all: Arc<ConnectionLimiter>,
    /// Limits the connections of clients and admins.
    clients: Arc<ConnectionLimiter>,
    /// The number of connections from other servers and snapshot processes. Relaxed, because it is
    /// only a statistic.
    nodes: AtomicUsize,
    configured: usize,
    next_id: AtomicU64,
    /// The busy marker of each open connection, by connection ID. No other lock is acquired while
    /// this one is held.
    open: Mutex<HashMap<u64, Arc<BusyMarker>>>,
}

/// Marks a connection as busy: `count` is odd while the connection is executing a data
/// request.
///
/// A request calls `begin` and then checks whether the memory is closed, for example for a restore.
/// The closing thread does the reverse, and all these accesses are SeqCst. So either the request
/// sees that the memory is closed, or the closing thread sees the odd counter and waits for the
/// request.
///
/// `begin` runs on the connection's thread, but `end` can run on another thread that sends a
/// deferred reply. Neither increments atomically. That is safe because the calls never overlap: a
/// connection executes one request at a time (pipelined writes count as one), and starts the next
/// only after it has taken its frame encoder back from the other thread.
#[derive(Debug, Default)]
pub(crate) struct BusyMarker {
    count: AtomicU64,
    /// The counter value of the latest request that another thread has waited for. Relaxed,
    /// because it is only a hint.
    awaited: AtomicU64,
}

impl BusyMarker {
    #[inline]
    pub(crate) fn begin(&self) {
        self.count
            .swap(self.count.load(Ordering::Relaxed) + 1, Ordering::SeqCst);
    }

    #[inline]
    pub(crate) fn end(&self) {
        self.count
            .store(self.count.load(Ordering::Relaxed) + 1, Ordering::Release);
    }

    /// Returns the counter value that identifies the running request, or `None` if the connection
    /// is idle.
    pub(crate) fn current(&self) -> Option<u64> {
        Some(self.count.load(Ordering::SeqCst)).filter(|count| count % 2 == 1)
    }

    /// Returns whether another thread is waiting for the running request.
    pub(crate) fn is_awaited(&self) -> bool {
        self.current() == Some(self.awaited.load(Ordering::Relaxed))
    }

    /// Waits until the request identified by this counter value has finished, or until `may_wait`
    /// returns false.
    fn wait(&self, request: u64, may_wait: impl Fn() -> bool) {
        let mut tries = 0u64;
        while self.count.load(Ordering::Acquire) == request && may_wait() {
            // Yield at first, because most requests take microseconds. Then sleep, because a
            // request that waits for another machine can take seconds.
            if tries < 1000 {
                std::thread::yield_now();
            } else {
                std::thread::sleep(Duration::from_micros(200));
            }
            tries += 1;
        }
    }
}

/// Registers a connection as open until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    pub(crate) id: u64,
    pub(crate) busy: Arc<BusyMarker>,
    pub(crate) origin: PeerOrigin,
    /// The last allocation generation that passed validation on this connection, and the index of
    /// the last applied log entry at that time. While both stay the same, we can skip the lookup.
    pub(crate) accepted: Cell<Option<(Generation, u64)>>,
    /// Counts against the limit on client connections. Set if the peer is a client or an admin.
    client: Option<ConnectionPermit>,
    is_node: bool,
    connections: Arc<Connections>,
    // Dropped last, so that once all permits have been returned, no connection is registered any
    // more.
    _permit: ConnectionPermit,
}

impl Connections {
    /// Allows `configured` client connections in total, or fewer if the process can't open that
    /// many files, and `per_address` from any one address. Another `nodes` connections are reserved
    /// for other servers and snapshot processes.
    pub(crate) fn new(configured: u32, per_address: Option<u32>, nodes: u32) -> Arc<Connections> {
        let per_address = per_address.unwrap_or(configured) as usize;
        let nodes = nodes as usize;
        let max = preflight::max_connections(configured);
        Arc::new(Connections {
            all: ConnectionLimiter::new(max + nodes, per_address + nodes),
            clients: ConnectionLimiter::new(max, per_address),
            nodes: AtomicUsize::new(0),
            configured: configured as usize,
            next_id: AtomicU64::new(1),
            open: Mutex::default(),
        })
    }

    /// Registers a new connection from `origin`, unless a limit is reached. To make room, we may
    /// close another connection that is still in its handshake.
    pub(crate) fn enter(
        self: &Arc<Connections>,
        origin: PeerOrigin,
        watchdog: &Watchdog,
    ) -> Result<ConnectionGuard, AcceptError> {
        let permit = self.all.take_or_evict(origin, watchdog)?;
        // Relaxed, because the ID only has to be unique.
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let busy = Arc::<BusyMarker>::default();
        self.open.lock().insert(id, Arc::clone(&busy));
        Ok(ConnectionGuard {
            id,
            busy,
            origin,
            accepted: Cell::new(None),
            client: None,
            is_node: false,
            connections: Arc::clone(self),
            _permit: permit,
        })
    }

    /// Returns the number of open connections, excluding those from other servers and snapshot
    /// processes.
    pub(crate) fn count(&self) -> usize {
        self.all
            .count()
            .saturating_sub(self.nodes.load(Ordering::Relaxed))
    }

    /// Returns the effective limit on client connections.
    pub(crate) fn max(&self) -> usize {
        self.clients.max()
    }

    /// Returns the configured limit on client connections. The effective limit is lower if the
    /// process can't open that many files.
    pub(crate) fn configured(&self) -> usize {
        self.configured
    }

    /// Waits until the requests that are currently running have finished, except on the connection
    /// with ID `own`.
    pub(crate) fn wait_for_requests(&self, own: u64) {
        self.wait_for_running(Some(own), || true);
    }

    /// Waits until the requests that are currently running have finished, or until `may_wait`
    /// returns false.
    pub(crate) fn wait_for_requests_while(&self, may_wait: impl Fn() -> bool) {
        self.wait_for_running(None, may_wait);
    }

    fn wait_for_running(&self, except: Option<u64>, may_wait: impl Fn() -> bool) {
        // Collect all running requests before we wait for any. Otherwise we would also wait for
        // requests that started in the meantime, and the waits would add up.
        let running: Vec<_> = {
            let open = self.open.lock();
            let others = open.iter().filter(|&(&id, _)| Some(id) != except);
            others
                .filter_map(|(_, busy)| busy.current().map(|request| (Arc::clone(busy), request)))
                .collect()
        };
        for (busy, request) in &running {
            busy.awaited.fetch_max(*request, Ordering::Relaxed);
        }
        for (busy, request) in &running {
            busy.wait(*request, &may_wait);
        }
    }

    /// Waits until all connections have closed. Returns false if some are still open after
    /// `timeout`.
    pub(crate) fn wait_until_none(&self, timeout: Duration) -> bool {
        self.all.wait_until_none(timeout)
    }
}

impl ConnectionGuard {
    /// Counts this as a client or admin connection. Fails if their limit is reached.
    pub(crate) fn register_client(&mut self) -> Result<(), AcceptError> {
        self.client = Some(self.connections.clients.take(self.origin)?);
        Ok(())
    }

    /// Counts this as a connection from another server or a snapshot process.
    pub(crate) fn register_node(&mut self) {
        self.is_node = true;
        self.connections.nodes.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if self.is_node {
            self.connections.nodes.fetch_sub(1, Ordering::Relaxed);
        }
        // If the thread panicked in the middle of a request, mark the request as finished.
        // Otherwise a restore would wait for it forever.
        if self.busy.count.load(Ordering::Relaxed) % 2 == 1 {
            self.busy.end();
        }
        self.connections.open.lock().remove(&self.id);
    }
}
