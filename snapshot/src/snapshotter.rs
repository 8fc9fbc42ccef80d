//! The snapshot process: accepts connections, serves each on a thread, and makes scheduled
//! snapshots if it is the master, or if the master does not respond.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::http::MonitorEndpoint;
use mcomp_net::tls::Tls;
use mcomp_net::{
    AcceptError, Accepted, ConnectionHandler, ConnectionLimiter, ConnectionPermit, KeptListeners,
    ListenError, ListenScope, Listener, PeerOrigin, Phase, RejectionCause, RejectionCounters,
    Stream, Watchdog, WatchdogLimits,
};
use mcomp_shm::segment_owner;
use parking_lot::{Condvar, Mutex};

use crate::SnapshotError;
use crate::backup::Backups;
use crate::connect::{keyring, snapshot_address};
use crate::master::{Master, SnapshotRequest};
use crate::members::{cluster_id, has_departed, higher_priority_status};
use crate::metrics;
use crate::recovery::{Recovery, RecoveryReport};
use crate::schedule::Schedule;
use crate::service::{PeerConnection, Service, max_copies};
use crate::stats::{CopyLimiter, SnapshotStats};

/// Maximum number of connections. Only the master and a few operators connect.
pub const MAX_CONNECTIONS: usize = 64;

/// Maximum number of connections from one origin, so that none can block the master or an operator.
///
/// The master makes at most two copies here at once, and at most nine operators wait for a
/// snapshot.
const MAX_CONNECTIONS_PER_ORIGIN: usize = MAX_CONNECTIONS / 2;

/// Time that a stopping process waits for its connection threads.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time without progress after which the last snapshot before a stop is left for the next process
/// to copy.
const LAST_COPY_TIMEOUT: Duration = Duration::from_secs(3);

/// Time in which the other processes can start before the first snapshot, and the first delay after
/// a failed one.
const FIRST_DELAY: Duration = Duration::from_secs(1);

/// Longest delay after a failed snapshot, and between two looks at a schedule. The delay doubles
/// with each failure.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// Time after which a substitute asks again, if the snapshot of another process is due.
const SUBSTITUTE_DELAY: Duration = Duration::from_secs(10);

/// Time between two looks at the segment of the server.
const DEPARTURE_INTERVAL: Duration = Duration::from_secs(1);

/// A running snapshot process. Dropping it stops it.
#[derive(Debug)]
pub struct Snapshotter {
    shared: Arc<SnapshotterContext>,
    listener: Arc<Listener>,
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
    /// Guards nothing. Threads wait on it. Taken alone.
    pause: Mutex<()>,
    /// Signalled when the process stops.
    resume: Condvar,
}

impl Snapshotter {
    /// Listens on the snapshot address of server `id`, and serves from threads of its own.
    pub fn start(config: &Config, id: u32) -> Result<Snapshotter, SnapshotError> {
        Snapshotter::start_on(config, id, None, &KeptListeners::default())
    }

    /// Like [`Snapshotter::start`]. `listen` is the local address, if others reach the process at a
    /// different one.
    pub fn start_on(
        config: &Config,
        id: u32,
        listen: Option<SocketAddr>,
        kept: &KeptListeners,
    ) -> Result<Snapshotter, SnapshotError> {
        let address = snapshot_address(config, id)?;
        let keyring = keyring(config)?;
        let scope = ListenScope::new(keyring.is_some());
        // Other machines may reach the process at this address even if it listens on another one.
        if !scope.allows(&address) {
            return Err(SnapshotError::exposed(id, &address));
        }
        let tls = config
            .tls()
            .map(|files| Tls::load_for(&address, &files.ca, &files.cert, &files.key))
            .transpose()?;
        let address = listen.map_or(address, |local| local.to_string());
        let listener = match kept.open_tcp(&address, tls.as_ref(), scope) {
            Ok(listener) => Arc::new(listener),
            Err(ListenError::Exposed) => return Err(SnapshotError::exposed(id, &address)),
            Err(ListenError::Io(source)) => {
                return Err(SnapshotError::Listen {
                    id,
                    address,
                    source,
                });
            }
        };
        let limits = config.limits();
        let watchdog_limits = WatchdogLimits {
            handshake: limits.handshake_timeout,
            frame: limits.frame_timeout,
            // The master receives chunks as fast as it can write them. The time limit of the
            // snapshot ends this wait.
            write: config.snapshot().time_limit,
            // The master connects before the cut, and sends its request after it.
            request: config.snapshot().time_limit,
        };
        let shared = Arc::new(SnapshotterContext {
            service: Arc::new(Service {
                config: config.clone(),
                id,
                keyring,
                stats: SnapshotStats::default(),
                schedule: Schedule::new(config.clone()),
                rejections: RejectionCounters::default(),
                copies: CopyLimiter::new(max_copies(config.replicas())),
                master: Master::new(config.clone()),
                backups: Backups::start(config.clone(), id).map_err(SnapshotError::Thread)?,
                recovery: RecoveryReport::default(),
            }),
            watchdog: Watchdog::start(watchdog_limits).map_err(SnapshotError::Thread)?,
            connections: ConnectionLimiter::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_ORIGIN),
            stopping: AtomicBool::new(false),
            pause: Mutex::default(),
            resume: Condvar::new(),
        });
        let mut snapshotter = Snapshotter {
            shared,
            listener,
            threads: Vec::new(),
            http: None,
        };
        snapshotter.http = metrics::serve(&snapshotter.shared.service, kept, spawn)?;
        snapshotter
            .spawn_threads(config)
            .map_err(SnapshotError::Thread)?;
        Ok(snapshotter)
    }

    /// The sockets, for the next snapshot process in this process. They stay open after
    /// [`Snapshotter::stop`].
    pub fn keep_listeners(&self) -> KeptListeners {
        KeptListeners::of(
            self.http
                .iter()
                .map(MonitorEndpoint::listener)
                .chain([&*self.listener]),
        )
    }

    /// Calls `on_departure` from a new thread when the server of this process was removed or has
    /// moved away, and has deleted its segment and ended.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::Thread`]: the thread cannot start.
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

    /// Whether this process is the master of mcomp.cfg.
    pub fn is_master(&self) -> bool {
        self.shared.service.config.snapshot().master == self.shared.service.id
    }

    fn restores_on_loss(&self) -> bool {
        self.is_master() && self.shared.service.config.snapshot().restore_on_loss
    }

    /// Makes a last snapshot if a reboot of this machine would lose memory, and this process would
    /// restore it. Errors are logged.
    pub fn save_for_reboot(&self) {
        let Service {
            config,
            master,
            stats,
            backups,
            ..
        } = &*self.shared.service;
        if self.restores_on_loss() && config.replicas() == 1 {
            let Ok(created) = master.create(SnapshotRequest::Scheduled, stats, &mut |_| {}) else {
                return;
            };
            let _ = backups.copy(&created, LAST_COPY_TIMEOUT, &mut || true);
        }
    }

    /// Stops the process: aborts a snapshot in progress, and closes all connections. False when a
    /// thread did not end in time.
    pub fn stop(&mut self) -> bool {
        if self.shared.stopping.swap(true, Ordering::Relaxed) {
            return true;
        }
        self.shared.service.master.stop();
        self.shared.service.backups.stop();
        self.listener.close();
        self.http = None;
        self.shared.wake();
        self.shared.watchdog.shutdown_all();
        let drained = self.shared.connections.wait_until_none(STOP_TIMEOUT);
        for thread in self.threads.drain(..) {
            // A thread that panicked has printed its message to stderr.
            let _ = thread.join();
        }
        drained
    }

    fn spawn_threads(&mut self, config: &Config) -> std::io::Result<()> {
        let listener = Arc::clone(&self.listener);
        let shared = Arc::clone(&self.shared);
        self.threads.push(spawn("accept", move || {
            mcomp_net::accept(&listener, &*shared)
        })?);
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
        // Relaxed: only a hint to leave a loop whose socket was closed.
        self.stopping.load(Ordering::Relaxed)
    }

    /// Makes a snapshot every `every`, from start to start, unless another process is in charge.
    fn keep_schedule(&self, every: Duration) {
        let Service {
            config,
            id,
            schedule,
            stats,
            master,
            ..
        } = &*self.service;
        let mut retry_delay = FIRST_DELAY;
        // Start of the last snapshot of this schedule.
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
        while !self.is_stopping() {
            if !knows_cluster {
                knows_cluster = learn_cluster();
            }
            if let Some(status) = higher_priority_status(config, &master.current_config(), *id) {
                // No later snapshot of this process would replace it.
                stats.forget_error();
                let due_in = every.saturating_sub(Duration::from_millis(status.unsaved_ms));
                self.pause(due_in.max(SUBSTITUTE_DELAY).min(every));
                continue;
            }
            let by_last = last.map(|last| every.saturating_sub(last.elapsed()));
            let due_in = schedule
                .freshness()
                .due_in(every)
                .min(by_last.unwrap_or(every));
            if !due_in.is_zero() {
                // The id of the cluster may make the snapshot due earlier.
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
                retry_delay = FIRST_DELAY;
                self.pause(every.saturating_sub(began.elapsed()));
            } else {
                self.pause(retry_delay.min(every));
                retry_delay = MAX_DELAY.min(2 * retry_delay);
            }
        }
    }

    /// Returns whether the snapshot was published. The master counts and logs errors.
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

    /// Checks for lost memory until the process stops. A stop waits for a restore in progress.
    fn restore_on_loss(&self) {
        let mut recovery = Recovery::new(&self.service.recovery);
        while !self.is_stopping() {
            self.pause(recovery.check(&self.service.master.current_config()));
        }
    }

    /// Returns false if the process stops first. The servers are asked only while a segment that
    /// existed is missing.
    fn await_departure(&self, mut had_segment: bool) -> bool {
        let Service {
            config, id, master, ..
        } = &*self.service;
        while !self.is_stopping() {
            if self.has_segment() {
                had_segment = true;
            } else if had_segment && has_departed(config, &master.current_config(), *id) {
                return true;
            }
            self.pause(DEPARTURE_INTERVAL);
        }
        false
    }

    fn has_segment(&self) -> bool {
        segment_owner(self.service.config.name(), self.service.id).is_some()
    }

    /// Waits for this time, or until the process stops.
    fn pause(&self, duration: Duration) {
        let mut guard = self.pause.lock();
        if !self.is_stopping() {
            self.resume.wait_for(&mut guard, duration);
        }
    }

    /// Ends all waits, because the process stops.
    fn wake(&self) {
        // A thread that holds the lock has read the flag before the stop, and waits as soon as the
        // lock is free.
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
            watch,
            permit,
        })
    }

    fn serve(
        &self,
        Accepted {
            stream,
            watch,
            permit,
        }: Accepted<ConnectionPermit>,
    ) -> Result<(), AcceptError> {
        // A stop shuts down all watched connections. This one may have arrived a moment later.
        if self.is_stopping() {
            return Ok(());
        }
        let service = Arc::clone(&self.service);
        let serve = move || {
            let _permit = permit;
            PeerConnection::new(stream, watch, service).run();
        };
        spawn("peer", serve).map(drop).map_err(AcceptError::Thread)
    }

    fn rejected(&self, why: &AcceptError) -> String {
        self.service.rejections.count_cause(why.cause());
        // Strangers can cause this as often as they like, so it is only logged at the level
        // `debug`.
        tracing::debug!(%why, "connection rejected");
        why.to_string()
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
