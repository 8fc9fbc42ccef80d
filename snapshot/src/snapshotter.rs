//! The snapshot process. It accepts connections and serves each on its own thread. It also creates
//! the scheduled snapshots if it is the master, or is standing in for an unresponsive master.

mod last_snapshot;
mod metrics;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_client::snapshot::connect::{snapshot_address, tls};
use mcomp_config::Config;
use mcomp_net::http::MonitorEndpoint;
use mcomp_net::{
    AcceptError, Accepted, Backoff, ConnectionHandler, ConnectionLimiter, ConnectionPermit,
    HandshakeLimiter, HandshakeSlot, HandshakeSlots, KeptListeners, ListenError, ListenScope,
    Listener, PeerOrigin, Phase, RejectionCause, RejectionCounters, Stream, Watchdog,
    WatchdogLimits, unix_name,
};
use mcomp_shm::segment_owner;
use mcomp_wire::timeouts::Timeout;
use parking_lot::{Condvar, Mutex};

use crate::SnapshotError;
use crate::backup::Backups;
use crate::master::{Master, SnapshotRequest};
use crate::members::{cluster_id, has_departed, higher_priority_status, is_member};
use crate::recovery::{Recovery, RecoveryReport};
use crate::schedule::Schedule;
use crate::service::repeats::RecentRequests;
use crate::service::{PeerConnection, Service, max_copies};
use crate::stats::{CopyLimiter, SnapshotStats};

/// Maximum number of connections to a snapshot process. It can be small, because only the master
/// and a few operators connect.
pub const MAX_CONNECTIONS: usize = 64;

/// Maximum number of connections from one origin, so that no single peer can lock out the master or
/// an operator.
///
/// This is ample for legitimate use: the master runs only a few copies here at once, and we limit
/// how many requests can wait for a snapshot or for its backup copy.
const MAX_CONNECTIONS_PER_ORIGIN: usize = MAX_CONNECTIONS / 2;

/// How long after this process starts we wait for the server on this machine to start too, before
/// we consider that it may have moved elsewhere.
const SERVER_START_TIME: Duration = Duration::from_secs(10);

/// How long shutdown waits for the connection threads to exit.
const STOP_TIMEOUT: Timeout = Timeout::from_secs(5);

/// The minimum delay between startup and the first scheduled snapshot, which gives the other
/// processes time to start. It is also the initial backoff after a failed snapshot.
const FIRST_DELAY: Duration = Duration::from_secs(1);

/// The maximum backoff after failed snapshots. It is also how often we recompute the next
/// snapshot's due time, if we have found that it isn't due yet.
const MAX_DELAY: Duration = Duration::from_secs(300);
const BACKOFF: Backoff = Backoff::new(FIRST_DELAY, MAX_DELAY);

/// A standby process checks on the process that makes the scheduled snapshots whenever the next
/// snapshot is due. This is the minimum time between those checks, unless the schedule's interval
/// is shorter.
const SUBSTITUTE_DELAY: Duration = Duration::from_secs(10);

/// How often we check whether our server has deleted its segment.
const DEPARTURE_INTERVAL: Duration = Duration::from_secs(1);

/// A running snapshot process. Dropping it stops it.
#[derive(Debug)]
pub struct Snapshotter {
    shared: Arc<SnapshotterContext>,
    /// The TCP socket and the Unix socket.
    listeners: [Arc<Listener>; 2],
    threads: Vec<JoinHandle<()>>,
    http: Option<MonitorEndpoint>,
}

#[derive(Debug)]
struct SnapshotterContext {
    service: Arc<Service>,
    watchdog: Watchdog,
    /// Limits the open connections.
    connections: Arc<ConnectionLimiter>,
    stopping: AtomicBool,
    /// Guards no data. It exists so that threads can sleep on the `resume` condition variable.
    pause: Mutex<()>,
    /// Signalled at shutdown to wake sleeping threads.
    resume: Condvar,
}

impl Snapshotter {
    /// Starts the snapshot process for server `id`. It listens on the configured snapshot address
    /// and runs on background threads.
    pub fn start(config: &Config, id: u32) -> Result<Snapshotter, SnapshotError> {
        Snapshotter::start_on(config, id, None, &KeptListeners::default())
    }

    /// Like [`Snapshotter::start`], with control over the sockets. `listen` overrides the address
    /// to bind, for when peers reach this process through a different one. `kept` holds listening
    /// sockets to reuse from a previous instance.
    pub fn start_on(
        config: &Config,
        id: u32,
        listen: Option<SocketAddr>,
        kept: &KeptListeners,
    ) -> Result<Snapshotter, SnapshotError> {
        let address = snapshot_address(config, id)?;
        let tls = tls(config)?;
        let scope = ListenScope::new(tls.is_some());
        // Check the advertised address too. Even if we bind a loopback address, other machines may
        // reach us through the advertised one.
        if !scope.allows(&address) {
            return Err(SnapshotError::exposed(id, &address));
        }
        let local = listen.map_or_else(|| address.clone(), |local| local.to_string());
        let cannot_listen = |address, source| SnapshotError::Listen {
            id,
            address,
            source,
        };
        let name = unix_name(config.name(), id, &address);
        let open_unix = || {
            kept.open_unix(&name)
                .map_err(|source| cannot_listen(format!("@{name}"), source))
        };
        let tcp_failed = |error| match error {
            ListenError::Exposed => SnapshotError::exposed(id, &local),
            ListenError::Io(source) => cannot_listen(local.clone(), source),
        };
        let (unix, tcp) = if config.is_scratch() {
            let unix = open_unix()?;
            let tcp = kept.open_reserved_tcp(&local, scope).map_err(tcp_failed)?;
            (unix, tcp)
        } else {
            let tcp = kept.open_tcp(&local, scope).map_err(tcp_failed)?;
            (open_unix()?, tcp)
        };
        let limits = config.limits();
        let watchdog_limits = WatchdogLimits {
            handshake: limits.handshake_timeout,
            frame: limits.frame_timeout,
            // The master accepts chunks only as fast as its disk can write them, so a write may
            // block for as long as a snapshot may go without progress.
            write: config.snapshot().time_limit,
            // The master connects before the servers make the snapshot's cut, but sends its request
            // only afterwards.
            request: config.snapshot().time_limit,
        };
        let shared = Arc::new(SnapshotterContext {
            service: Arc::new(Service {
                config: config.clone(),
                id,
                tls,
                handshakes: HandshakeLimiter::default(),
                stats: SnapshotStats::default(),
                schedule: Schedule::new(config.clone()),
                rejections: RejectionCounters::default(),
                copies: CopyLimiter::new(max_copies(config.replicas())),
                openers: CopyLimiter::new(max_copies(config.replicas())),
                master: Master::new(config.clone()),
                recent_requests: RecentRequests::default(),
                backups: Backups::start(config.clone(), id).map_err(SnapshotError::Thread)?,
                recovery: RecoveryReport::default(),
                is_leaving: AtomicBool::new(false),
            }),
            watchdog: Watchdog::start(watchdog_limits).map_err(SnapshotError::Thread)?,
            connections: ConnectionLimiter::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_ORIGIN),
            stopping: AtomicBool::new(false),
            pause: Mutex::default(),
            resume: Condvar::new(),
        });
        let mut snapshotter = Snapshotter {
            shared,
            listeners: [tcp, unix].map(Arc::new),
            threads: Vec::new(),
            http: None,
        };
        snapshotter.http = metrics::serve(&snapshotter.shared.service, kept, spawn)?;
        snapshotter
            .spawn_threads(config)
            .map_err(SnapshotError::Thread)?;
        Ok(snapshotter)
    }

    /// Returns the listening sockets, so that a new `Snapshotter` in this process can take them
    /// over. They stay open after [`Snapshotter::stop`].
    pub fn keep_listeners(&self) -> KeptListeners {
        KeptListeners::of(
            self.http
                .iter()
                .map(MonitorEndpoint::listener)
                .chain(self.listeners.iter().map(Arc::as_ref)),
        )
    }

    /// Starts a thread that calls `on_departure` once our server has left this machine for good: it
    /// was removed from the cluster or moved elsewhere, and has deleted its segment and exited.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::Thread`] if the thread cannot be started.
    pub fn watch_departure(
        &mut self,
        on_departure: impl FnOnce() + Send + 'static,
    ) -> Result<(), SnapshotError> {
        let shared = Arc::clone(&self.shared);
        let had_segment = shared.has_segment();
        let watch = move || {
            if shared.await_departure(had_segment) {
                on_departure();
            }
        };
        self.threads
            .push(spawn("departure", watch).map_err(SnapshotError::Thread)?);
        Ok(())
    }

    /// Whether mcomp.cfg designates this process as the master.
    pub fn is_master(&self) -> bool {
        self.shared.service.config.snapshot().master == self.shared.service.id
    }

    /// Whether this process is taking a snapshot that makes progress.
    pub fn is_advancing(&self) -> bool {
        self.shared.service.master.is_advancing()
    }

    fn restores_on_loss(&self) -> bool {
        self.is_master() && self.shared.service.config.snapshot().restore_on_loss
    }

    /// Shuts down, aborting any snapshot in progress and closing all connections. Returns false if
    /// a connection thread didn't exit in time.
    pub fn stop(&mut self) -> bool {
        if self.shared.stopping.swap(true, Ordering::Relaxed) {
            return true;
        }
        self.shared.service.master.control().stop();
        self.shared.service.backups.stop();
        for listener in &self.listeners {
            listener.close();
        }
        self.http = None;
        self.shared.wake();
        self.shared.watchdog.shutdown_all();
        let drained = self.shared.connections.wait_until_none(STOP_TIMEOUT.get());
        for thread in self.threads.drain(..) {
            // If the thread panicked, its message is already on stderr.
            let _ = thread.join();
        }
        drained
    }

    fn spawn_threads(&mut self, config: &Config) -> std::io::Result<()> {
        for listener in self.listeners.clone() {
            let shared = Arc::clone(&self.shared);
            self.threads.push(spawn("accept", move || {
                mcomp_net::accept(&listener, &*shared, HandshakeSlots::default())
            })?);
        }
        if let Some(every) = config.snapshot().every {
            let shared = Arc::clone(&self.shared);
            self.threads
                .push(spawn("schedule", move || shared.keep_schedule(every))?);
        }
        if self.restores_on_loss() {
            let shared = Arc::clone(&self.shared);
            self.threads
                .push(spawn("recovery", move || shared.restore_on_loss())?);
        }
        Ok(())
    }
}

impl Drop for Snapshotter {
    fn drop(&mut self) {
        self.stop();
    }
}

impl SnapshotterContext {
    fn is_stopping(&self) -> bool {
        // Relaxed ordering suffices, because the flag only tells loops to exit and guards no other
        // data.
        self.stopping.load(Ordering::Relaxed)
    }

    /// Creates a snapshot at intervals of `every`, measured from start to start, until shutdown. We
    /// stand by while a process that precedes us in failover order responds.
    fn keep_schedule(&self, every: Duration) {
        let Service {
            config,
            id,
            schedule,
            stats,
            master,
            ..
        } = &*self.service;
        let mut backoff = BACKOFF;
        // When this thread started its last successful snapshot.
        let mut last: Option<Instant> = None;
        let learn_cluster = || {
            let Some(cluster_id) = cluster_id(config, *id) else {
                return false;
            };
            schedule.set_cluster_id(cluster_id);
            true
        };
        let mut knows_cluster = learn_cluster();
        self.pause(FIRST_DELAY.min(every));
        while !self.is_stopping() && !self.service.is_leaving.load(Ordering::SeqCst) {
            if !knows_cluster {
                knows_cluster = learn_cluster();
            }
            let current = master.current_config();
            if let Some(status) = higher_priority_status(config, &current, *id) {
                // Another process is responsible now. Clear our last error, or we would keep
                // reporting it with no later snapshot to replace it.
                stats.forget_error();
                let due_in = every.saturating_sub(Duration::from_millis(status.unsaved_ms));
                self.pause(due_in.max(SUBSTITUTE_DELAY).min(every));
                continue;
            }
            if !is_member(config, &current, *id) {
                self.pause(SUBSTITUTE_DELAY.min(every));
                continue;
            }
            let by_last = last.map(|last| every.saturating_sub(last.elapsed()));
            let due_in = schedule
                .freshness()
                .due_in(every)
                .min(by_last.unwrap_or(every));
            if !due_in.is_zero() {
                // The cluster ID tells us when the cluster first started, which can make the
                // snapshot due earlier. So check again soon if we don't know it yet.
                let max_delay = if knows_cluster {
                    MAX_DELAY
                } else {
                    FIRST_DELAY
                };
                self.pause(due_in.min(max_delay));
                continue;
            }
            let began = Instant::now();
            if self.make_scheduled() {
                last = Some(began);
                backoff = BACKOFF;
                self.pause(every.saturating_sub(began.elapsed()));
            } else {
                self.pause(backoff.next_delay().min(every));
            }
        }
    }

    /// Creates a scheduled snapshot and queues its backup copy. Returns whether it succeeded;
    /// `Master::create` has already counted and logged any error.
    fn make_scheduled(&self) -> bool {
        let Service {
            master,
            stats,
            backups,
            ..
        } = &*self.service;
        let Ok(created) = master.create(SnapshotRequest::Scheduled, stats, &mut |_| {}) else {
            return false;
        };
        backups.copy_in_background(&created);
        true
    }

    /// Watches for lost memory and restores it, until shutdown. Shutdown waits for a running
    /// restore to finish. If another machine has replaced this one as the snapshot master, we leave
    /// the restore to that machine.
    fn restore_on_loss(&self) {
        let Service {
            config, id, master, ..
        } = &*self.service;
        let mut recovery = Recovery::new(&self.service.recovery, self.service.backups.location());
        while !self.is_stopping() {
            let current = master.current_config();
            if is_member(config, &current, *id) {
                self.pause(recovery.check(&current));
            } else {
                self.pause(DEPARTURE_INTERVAL);
            }
        }
    }

    /// Waits until our server has left this machine for good, or returns false if we shut down
    /// first. To avoid needless requests, we ask the cluster only while the server has no shared
    /// memory segment here.
    ///
    /// If a machine boots again after it was replaced, its server may exit before we ever see a
    /// segment. The Raft log on disk then tells us that the server used to run here. The server
    /// might also be about to move back to this machine, though, so we first give it
    /// [`SERVER_START_TIME`] to create its segment.
    fn await_departure(&self, mut had_segment: bool) -> bool {
        let Service {
            config, id, master, ..
        } = &*self.service;
        let started = Instant::now();
        while !self.is_stopping() {
            if self.has_segment() {
                had_segment = true;
            } else if had_segment {
                if has_departed(config, &master.current_config(), *id) {
                    return true;
                }
            } else if started.elapsed() >= SERVER_START_TIME
                && config.metadata_file(*id).exists()
                && master.is_replaced(*id)
            {
                // Check the segment again. While we were asking the cluster, our server may have
                // started in order to move back here, and creating its segment is its first step.
                if !self.has_segment() {
                    return true;
                }
            }
            self.pause(DEPARTURE_INTERVAL);
        }
        false
    }

    fn is_member(&self) -> bool {
        let Service {
            config, id, master, ..
        } = &*self.service;
        is_member(config, &master.current_config(), *id)
    }

    fn has_segment(&self) -> bool {
        segment_owner(self.service.config.name(), self.service.id).is_some()
    }

    /// Sleeps for `duration`, or until shutdown.
    fn pause(&self, duration: Duration) {
        let mut guard = self.pause.lock();
        if !self.is_stopping() {
            self.resume.wait_for(&mut guard, duration);
        }
    }

    /// Wakes all threads that are sleeping in `pause`. The caller must set `stopping` first.
    fn wake(&self) {
        // Acquire the lock to avoid a lost wakeup. A thread that saw the flag unset holds the lock
        // until it is actually waiting.
        drop(self.pause.lock());
        self.resume.notify_all();
    }
}

impl ConnectionHandler for SnapshotterContext {
    type Permit = ConnectionPermit;

    fn admit(
        &self,
        stream: Stream,
        origin: PeerOrigin,
    ) -> Result<Accepted<ConnectionPermit>, AcceptError> {
        let permit = self.connections.take_or_evict(origin, &self.watchdog)?;
        let watch = self.watchdog.watch(&stream, origin, Phase::Handshake);
        Ok(Accepted {
            stream,
            origin,
            watch,
            permit,
        })
    }

    fn serve(
        &self,
        Accepted {
            stream,
            origin,
            watch,
            permit,
        }: Accepted<ConnectionPermit>,
        // We needn't keep the slot, because `MAX_CONNECTIONS` is the stricter limit on threads.
        _slot: HandshakeSlot,
    ) -> Result<(), AcceptError> {
        // Shutdown closes all connections that the watchdog knows, but this one may have been
        // registered just after that.
        if self.is_stopping() {
            return Ok(());
        }
        if self.service.tls.is_some() {
            self.service.handshakes.check(origin)?;
        }
        let service = Arc::clone(&self.service);
        let serve = move || {
            PeerConnection::new(stream, origin, watch, service).run();
            drop(permit);
        };
        spawn("peer", serve).map(drop).map_err(AcceptError::Thread)
    }

    fn rejected(&self, why: &AcceptError) -> String {
        self.service.reject_connection(why)
    }

    fn timed_out(&self) {
        self.service
            .rejections
            .count_cause(RejectionCause::HandshakeTimeout);
    }

    fn pause(&self, duration: Duration) {
        SnapshotterContext::pause(self, duration);
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(512 << 10)
        .spawn(work)
}
