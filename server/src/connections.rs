//! Open connections of a server, their limits, and whether each is executing a request.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use mcomp_net::{ConnectionLimiter, ConnectionPermit, LimitReached, PeerOrigin, Watchdog};
use mcomp_wire::Generation;
use parking_lot::Mutex;

use crate::preflight;

/// Open connections.
#[derive(Debug)]
pub(crate) struct Connections {
    /// Permits of all connections. There are a few more than clients may have, so that other
    /// servers and snapshot processes can always connect. A connection needs one before it says
    /// what it is.
    all: Arc<ConnectionLimiter>,
    /// Permits of clients and admins.
    clients: Arc<ConnectionLimiter>,
    /// Number of connections of other servers and snapshot processes. Relaxed: it is a count.
    nodes: AtomicUsize,
    configured: usize,
    next_id: AtomicU64,
    /// Guards the set. Taken last, for a map operation.
    open: Mutex<HashMap<u64, Arc<Activity>>>,
}

/// Counter that is odd while a connection executes a data request.
///
/// `begin` is SeqCst, and so is the close of the restore gate. So either the connection sees the
/// closed gate, or the closing thread sees the odd counter and waits for the request.
///
/// The connection's thread begins a request, and the thread that replies may end it
/// (`deferred_reply`). Both load the counter before they change it. This is safe because a
/// connection executes one request at a time, or several large writes that count as one. The next
/// request begins after the connection has its frame encoder back.
#[derive(Debug, Default)]
pub(crate) struct Activity(AtomicU64);

impl Activity {
    #[inline]
    pub(crate) fn begin(&self) {
        self.0
            .swap(self.0.load(Ordering::Relaxed) + 1, Ordering::SeqCst);
    }

    #[inline]
    pub(crate) fn end(&self) {
        self.0
            .store(self.0.load(Ordering::Relaxed) + 1, Ordering::Release);
    }

    /// Number of the request that is being executed now, if any.
    pub(crate) fn current(&self) -> Option<u64> {
        Some(self.0.load(Ordering::SeqCst)).filter(|count| count % 2 == 1)
    }

    /// Waits for the end of the request with this number, while `may_wait` holds.
    fn wait(&self, request: u64, may_wait: impl Fn() -> bool) {
        let mut tries = 0u64;
        while self.0.load(Ordering::Acquire) == request && may_wait() {
            // Most requests take microseconds. One that waits for another machine may take seconds.
            if tries < 1000 {
                std::thread::yield_now();
            } else {
                std::thread::sleep(Duration::from_micros(200));
            }
            tries += 1;
        }
    }
}

/// An open connection. Dropping it removes the connection from the set.
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    pub(crate) id: u64,
    pub(crate) activity: Arc<Activity>,
    pub(crate) origin: PeerOrigin,
    /// The last generation that was accepted, with the last entry that the server knew then.
    pub(crate) accepted: Cell<Option<(Generation, u64)>>,
    /// Permit of a client or an admin.
    client: Option<ConnectionPermit>,
    is_node: bool,
    connections: Arc<Connections>,
    // Dropped last, so that the set is empty once all permits are returned.
    _permit: ConnectionPermit,
}

impl Connections {
    /// Limits the connections of clients to `configured` in total and to `per_address` for each
    /// address, or to fewer if the process may not open so many files. `nodes` further ones are for
    /// other servers and snapshot processes.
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

    /// Adds a connection from `origin`, unless a limit is reached. Another one in its handshake may
    /// have to end for it.
    pub(crate) fn enter(
        self: &Arc<Connections>,
        origin: PeerOrigin,
        watchdog: &Watchdog,
    ) -> Result<ConnectionGuard, LimitReached> {
        let permit = self.all.take_or_evict(origin, watchdog)?;
        // Relaxed: the number only has to be unique.
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let activity = Arc::<Activity>::default();
        self.open.lock().insert(id, Arc::clone(&activity));
        Ok(ConnectionGuard {
            id,
            activity,
            origin,
            accepted: Cell::new(None),
            client: None,
            is_node: false,
            connections: Arc::clone(self),
            _permit: permit,
        })
    }

    /// Number of open connections, except those of other servers and snapshot processes.
    pub(crate) fn count(&self) -> usize {
        self.all
            .count()
            .saturating_sub(self.nodes.load(Ordering::Relaxed))
    }

    /// Maximum number of connections of clients.
    pub(crate) fn max(&self) -> usize {
        self.clients.max()
    }

    /// Configured maximum. The limit of open files may allow fewer.
    pub(crate) fn configured(&self) -> usize {
        self.configured
    }

    /// Waits for the end of all requests that other connections than `own` are executing now.
    pub(crate) fn wait_for_requests(&self, own: u64) {
        self.wait_for_running(Some(own), || true);
    }

    /// Waits for the end of all requests that are executed now, while `may_wait` holds.
    pub(crate) fn wait_for_requests_while(&self, may_wait: impl Fn() -> bool) {
        self.wait_for_running(None, may_wait);
    }

    fn wait_for_running(&self, except: Option<u64>, may_wait: impl Fn() -> bool) {
        // All are noted before the first wait. Otherwise later requests would count too, and the
        // waits would add up.
        let running: Vec<_> = {
            let open = self.open.lock();
            let others = open.iter().filter(|&(&id, _)| Some(id) != except);
            others
                .filter_map(|(_, activity)| {
                    activity
                        .current()
                        .map(|request| (Arc::clone(activity), request))
                })
                .collect()
        };
        for (activity, request) in &running {
            activity.wait(*request, &may_wait);
        }
    }

    /// Waits until no connection is open. Returns false if there still are some after `timeout`.
    pub(crate) fn wait_until_none(&self, timeout: Duration) -> bool {
        self.all.wait_until_none(timeout)
    }
}

impl ConnectionGuard {
    /// Counts the connection as one of a client or an admin, unless a limit is reached.
    pub(crate) fn register_client(&mut self) -> Result<(), LimitReached> {
        self.client = Some(self.connections.clients.take(self.origin)?);
        Ok(())
    }

    /// Counts the connection as one of another server or a snapshot process.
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
        // A panic in the middle of a request ends the request as well. Otherwise a restore would
        // wait for it for ever.
        if self.activity.0.load(Ordering::Relaxed) % 2 == 1 {
            self.activity.end();
        }
        self.connections.open.lock().remove(&self.id);
    }
}
