//! Starts and stops a server: opens its segment, log and sockets, spawns its threads, and shuts
//! them down in the right order.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{Endpoint, KeptListeners, ListenScope, Listener, Phase, in_effect, unix_name};
use mcomp_shm::{Kept, Opened, SavedMemory, Segment, SegmentSpec, ShmError};
use mcomp_wire::control::ServerStatus;
use mcomp_wire::mapping::MappingSpec;
use mcomp_wire::timeouts::{DRAIN_TIMEOUT, Timeout};
use mcomp_wire::{Problem, Role, Status};

use crate::context::{OpenedFiles, ServerContext};
use crate::error::StartError;
use crate::memory::RequestError;
use crate::metadata::{OpenLog, check_noted_version};
use crate::monitoring::health::ReadyWait;
use crate::monitoring::http::Http;
use crate::oplog::OpLog;
use crate::options::{ServerOptions, config_of_members};
use crate::restore::reason_if_closed;
use crate::threads::{SpawnThread, ThreadPool, spawn};
use crate::{accept, preflight};

/// How long a stopping server gives its clients to read their last replies before it shuts their
/// sockets down.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a restarting server lets accepted connections finish their handshakes.
const LAST_HANDSHAKES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping server waits for the connection threads to exit after it has shut their
/// sockets down.
pub(crate) const STOP_TIMEOUT: Timeout = Timeout::from_secs(5);
/// How long a new server waits for the previous one to exit and release the segment.
const PREVIOUS_EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if `keyring`, the secret that `config` names, lacks a key for one of `roles`. Servers and
/// snapshot processes need [`Role::ALL`], because they have to authenticate every kind of peer.
pub fn check_keys(
    config: &Config,
    keyring: Option<&Keyring>,
    roles: &[Role],
) -> Result<(), StartError> {
    let Some((keyring, path)) = keyring.zip(config.secret_file()) else {
        return Ok(());
    };
    for &role in roles {
        if keyring.of(role).next().is_none() {
            let path = path.to_owned();
            return Err(StartError::MissingKey { path, role });
        }
    }
    Ok(())
}

/// A running server. Dropping it stops it.
#[derive(Debug)]
pub struct Server {
    pub(crate) context: Arc<ServerContext>,
    listeners: Vec<Arc<Listener>>,
    pool: Arc<ThreadPool>,
    threads: Vec<JoinHandle<()>>,
    http: Option<Http>,
    opened: Opened,
}

impl Server {
    /// Opens the segment and the listening sockets, and starts serving on background threads.
    pub fn start(config: &Config, options: &ServerOptions) -> Result<Server, StartError> {
        Server::start_with(config, options, spawn)
    }

    pub(crate) fn start_with(
        config: &Config,
        options: &ServerOptions,
        spawn: SpawnThread,
    ) -> Result<Server, StartError> {
        let id = options.id;
        let last = config.n() - 1;
        let entry = config
            .servers()
            .get(id as usize)
            .ok_or(StartError::NoSuchServer { id, last })?;
        check_noted_version(&config.metadata_file(id), options.versions)?;
        let keyring = config.secret_file().map(in_effect::keyring).transpose()?;
        check_keys(config, keyring.as_ref(), Role::ALL)?;
        let tls = keyring.map(|keyring| Tls::new(&keyring, config.encrypt()));
        let address = entry.address.to_string();
        let local = options
            .listen
            .map_or_else(|| address.clone(), |local| local.to_string());
        let http = entry.http.as_ref().map(ToString::to_string);
        // Check the addresses before we create or take over the segment. Without a secret, only
        // loopback addresses are allowed.
        let scope = ListenScope::new(tls.is_some());
        check_addresses(id, scope, [&address, &local], http.as_deref())?;
        let start_http = |address: &str| start_http(options, address, scope, config, spawn);
        // Start the HTTP endpoint early, so that it responds while we allocate the memory. If this
        // fails we try again below, because an exiting server might still be using the address.
        let early_http = http.as_deref().and_then(|address| start_http(address).ok());
        let spec = segment_spec(config, id);
        let advise = |error: StartError| error.with_size_advice(config);
        preflight::check_file_size(&spec).map_err(advise)?;
        let log_path = options.op_log.clone().or_else(|| config.op_log(id));
        let oplog = log_path.as_deref().map(open_log).transpose()?;
        let (segment, opened) = open_memory(config, options, &spec).map_err(advise)?;
        let segment = Arc::new(segment);
        let is_new = matches!(opened, Opened::Created);
        let listeners = listen(
            options,
            &unix_name(config.name(), id, &address),
            &local,
            scope,
            config.is_scratch(),
        );
        let server = listeners.and_then(|listeners| {
            let http = match early_http {
                Some(http) => Ok(Some(http)),
                None => http.as_deref().map(start_http).transpose(),
            };
            let http = match http {
                // On a restart, serving the memory without metrics is better than not serving it at
                // all.
                Err(error) if options.is_restart => {
                    tracing::error!(%error, "cannot open the HTTP endpoint: serving without it");
                    None
                }
                http => http?,
            };
            let log = OpenLog::open(config, id, &segment, options.is_invited)?;
            let config = config_of_members(config, id, log.members())
                .map_err(|source| log.corrupt(source))?;
            let files = OpenedFiles { oplog, tls, log };
            let context = Arc::new(ServerContext::new(
                &config,
                options,
                Arc::clone(&segment),
                files,
                spawn,
            )?);
            let mut server = Server::new(context, listeners, opened, spawn);
            // If this fails, dropping `server` stops the threads that were already started.
            server
                .spawn_threads(&config, options, spawn, http)
                .map_err(StartError::Thread)?;
            if config.n() == 1 && !options.is_invited {
                // A single server needs no quorum to accept its new memory, so we can wait for that
                // here.
                server.context.wait_for_memory_report();
            }
            Ok(server)
        });
        // A failed start deletes the segment if it created it. An existing segment keeps its data.
        if server.is_err()
            && is_new
            && let Some(segment) = Arc::into_inner(segment)
        {
            let _ = segment.retire_and_unlink();
        }
        server
    }

    /// Prepares the memory for its first client, and assembles a server that doesn't accept
    /// connections yet.
    fn new(
        context: Arc<ServerContext>,
        listeners: Vec<Arc<Listener>>,
        opened: Opened,
        spawn: SpawnThread,
    ) -> Server {
        context.close_new_memory();
        connect_pager_to_metadata(&context);
        Server {
            context,
            listeners,
            pool: ThreadPool::new(spawn),
            threads: Vec::new(),
            http: None,
            opened,
        }
    }

    fn spawn_threads(
        &mut self,
        config: &Config,
        options: &ServerOptions,
        spawn: SpawnThread,
        http: Option<Http>,
    ) -> io::Result<()> {
        if let Some(http) = &http {
            http.attach(&self.context);
        }
        self.http = http;
        let context = Arc::clone(&self.context);
        self.threads
            .push(spawn("health", Box::new(move || context.monitor_health()))?);
        let cuts = Arc::clone(&self.context.cuts);
        self.threads
            .push(spawn("cut-timer", Box::new(move || cuts.run_timer()))?);
        if let Some(reservations) = self.context.reservations.clone() {
            self.threads
                .push(spawn("reservations", Box::new(move || reservations.run()))?);
        }
        for (name, listener) in ["accept-unix", "accept-tcp"]
            .into_iter()
            .zip(&self.listeners)
        {
            let listener = Arc::clone(listener);
            let context = Arc::clone(&self.context);
            let pool = Arc::clone(&self.pool);
            self.threads.push(spawn(
                name,
                Box::new(move || accept::run(&listener, context, pool)),
            )?);
        }
        let context = Arc::clone(&self.context);
        let config = config.clone();
        let is_invited = options.is_invited;
        let on_moved = options.on_moved.clone();
        let join = move || match &context.replicas {
            _ if context.is_removed => context.revoke_mappings_after_removal(),
            Some(replicas) => replicas.run_membership(&context.metadata),
            None => context.run_moves(&config, is_invited, on_moved.as_ref()),
        };
        self.threads.push(spawn("join", Box::new(join))?);
        Ok(())
    }

    /// Returns whether the segment was newly created or taken over from an earlier server.
    pub fn opened(&self) -> &Opened {
        &self.opened
    }

    /// Returns the server's status and counters, as shown by `mcomp status`.
    pub fn status(&self) -> ServerStatus {
        self.context.status()
    }

    /// Reopens the operation log, if there is one, for log rotation. On error, the server keeps
    /// writing to the old file.
    pub fn reopen_op_log(&self) -> Result<(), StartError> {
        let Some(log) = &self.context.oplog else {
            return Ok(());
        };
        log.reopen().map_err(|source| StartError::OpLog {
            path: log.path.clone(),
            source,
        })
    }

    /// Records whether the last attempt to reload the configuration files was rejected. While this
    /// is set, the server reports a health problem.
    pub fn set_rejected_reload(&self, is_rejected: bool) {
        self.context
            .has_rejected_reload
            .store(is_rejected, Ordering::Relaxed);
    }

    /// Whether a restore is running. Stopping the server would interrupt it.
    pub fn is_being_restored(&self) -> bool {
        self.context.restores.is_running()
    }

    /// Returns a handle for waiting until the server is ready.
    pub fn ready_wait(&self) -> ReadyWait {
        ReadyWait(Arc::clone(&self.context))
    }

    /// Stops accepting connections, and returns the listening sockets for the next server's
    /// [`ServerOptions::listeners`]. Until that server starts, new clients wait in the listen
    /// backlog instead of being refused. Call [`Server::stop`] afterwards.
    pub fn take_listeners(&mut self) -> KeptListeners {
        self.drain();
        let of_frames = self.listeners.iter().map(|listener| &**listener);
        let of_pager = self.context.pager.iter().map(|pager| pager.listener());
        let kept = KeptListeners::of(
            of_frames
                .chain(of_pager)
                .chain(self.http.iter().map(Http::listener)),
        );
        for listener in &self.listeners {
            listener.close();
        }
        let deadline = Instant::now() + LAST_HANDSHAKES_TIMEOUT;
        // Each accept thread holds a reference to its listener until it exits.
        let is_accepting = || {
            self.listeners
                .iter()
                .any(|listener| Arc::strong_count(listener) > 1)
        };
        while (is_accepting() || self.context.watchdog.has_any_in(Phase::Handshake))
            && Instant::now() < deadline
        {
            self.context.pause(Duration::from_millis(1));
        }
        kept
    }

    /// Stops the server gracefully. It stops accepting connections, answers every request that it
    /// has executed, and tells each client that no unanswered request was executed. The segment is
    /// kept, and marked as cleanly shut down.
    ///
    /// Returns false, without marking the segment, if a connection's thread didn't exit in time.
    /// Later calls do nothing and return true.
    pub fn stop(&mut self) -> bool {
        self.drain();
        if self.context.stopping.swap(true, Ordering::Relaxed) {
            return true;
        }
        for listener in &self.listeners {
            listener.close();
        }
        self.context.resume.notify_all();
        self.context.moves.stop();
        self.context.waiters.notify_all();
        if let Some(pager) = &self.context.pager {
            pager.stop_waiting();
        }
        self.context.cuts.stop();
        if let Some(reservations) = &self.context.reservations {
            reservations.stop();
        }
        if let Some(replicas) = &self.context.replicas {
            replicas.stop();
        }
        // This also fails any requests that are waiting for the metadata.
        self.context.metadata.stop();
        self.context.watchdog.finish_reading_all();
        let connections = &self.context.connections;
        let mut have_all_exited = connections.wait_until_none(LAST_REPLIES_TIMEOUT);
        if !have_all_exited {
            self.context.watchdog.shutdown_all();
            have_all_exited = connections.wait_until_none(STOP_TIMEOUT.get());
        }
        for thread in self.threads.drain(..) {
            // If the thread panicked, it has already printed the reason.
            let _ = thread.join();
        }
        self.pool.shut_down();
        // Close the sockets before the segment is released. A new server that is waiting for the
        // segment will bind the same addresses as soon as it gets it.
        self.listeners.clear();
        // We kept the HTTP endpoint up until now so that it could report the shutdown.
        self.http = None;
        if let Some(replicas) = &self.context.replicas {
            replicas.save_history();
        }
        if self.context.segment.must_move(&self.context.cluster) {
            // The memory will be copied to a new file, so the next server wouldn't see stores
            // through existing local mappings. Revoke them.
            if let Some(pager) = &self.context.pager {
                pager.revoke_in_place("the file of its segment was removed");
            }
        }
        // Stop the pager last, because the requests that we waited for may have needed it to recall
        // mapped blocks.
        if let Some(pager) = &self.context.pager {
            pager.stop();
        }
        if have_all_exited {
            self.context.final_pause.end_at_stop();
            self.context.segment.mark_clean();
        }
        have_all_exited
    }

    /// Returns a health problem if the segment's file in `/dev/shm` has been deleted or replaced.
    pub fn segment_file_problem(&self) -> Option<Problem> {
        self.context.segment_file_problem()
    }

    /// Makes sure that the next server can find the memory. If the segment's file was deleted or
    /// replaced, this recreates it or saves the memory to disk. Call this after [`Server::stop`],
    /// once all requests have finished.
    pub fn keep_memory(&self) -> Result<(), ShmError> {
        let ServerContext {
            segment,
            cluster,
            saved,
            ..
        } = &*self.context;
        // A copy of an on-demand segment would fill its holes. We have reported it as stranded.
        if !segment.has_lost_name() || segment.is_on_demand() {
            return Ok(());
        }
        match segment.keep(cluster, saved)? {
            Kept::Named => {
                tracing::warn!(path = %segment.path().display(), "the memory has its file again")
            }
            Kept::Saved => {
                let path = saved.path().display();
                tracing::warn!(%path, "the memory is saved for the next start");
            }
        }
        Ok(())
    }

    /// Deletes the segment after another process has replaced this server, unless it holds the only
    /// copy of the data. Call this after [`Server::stop`].
    pub fn free_moved_memory(&self) -> Result<(), ShmError> {
        self.context
            .segment
            .unlink_if_replaced(self.context.replicas.is_some())
    }

    /// Turns away new requests for replicated memory, so that clients try other replicas, and waits
    /// for the running ones. This is the first step of a shutdown, because their Paxos rounds still
    /// need the connections to the other servers.
    fn drain(&self) {
        let Some(replicas) = &self.context.replicas else {
            return;
        };
        if !replicas.begin_drain() {
            return;
        }
        let deadline = Instant::now() + DRAIN_TIMEOUT.get();
        self.context
            .connections
            .wait_for_requests_while(|| replicas.reaches_majority() && Instant::now() < deadline);
    }

    /// Waits for the requests that were still running when [`Server::stop`] returned false. Returns
    /// false if they haven't finished within `timeout`.
    pub fn wait_for_requests(&self, timeout: Duration) -> bool {
        self.context.connections.wait_until_none(timeout)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns the specification of a server's segment, which has room for all replicas that the server
/// stores.
pub fn segment_spec(config: &Config, id: u32) -> SegmentSpec {
    let replicas = config.replicas();
    let k_bytes = config.k() * u64::from(replicas);
    SegmentSpec {
        cluster: config.name().to_owned(),
        id,
        n: config.n(),
        k_bytes,
        registers: replicas > 1,
        is_on_demand: config.is_on_demand(),
    }
}

/// Fails if `scope` forbids one of the server's TCP addresses, or its HTTP address.
fn check_addresses(
    id: u32,
    scope: ListenScope,
    tcp: [&str; 2],
    http: Option<&str>,
) -> Result<(), StartError> {
    for address in tcp {
        if !scope.allows(address) {
            let address = address.to_owned();
            return Err(StartError::Exposed { id, address });
        }
    }
    if let Some(address) = http
        && !scope.allows(address)
    {
        let address = address.to_owned();
        return Err(StartError::ExposedHttp { id, address });
    }
    Ok(())
}

/// Lets the pager close the sessions of programs that have exited, and reject mappings of memory
/// that is closed or leased to someone else.
fn connect_pager_to_metadata(context: &ServerContext) {
    let Some(pager) = &context.pager else {
        return;
    };
    pager.set_session_closer(context.metadata.session_closer());
    let fences = Arc::clone(&context.metadata.fences);
    let segment = Arc::clone(&context.segment);
    let first = u64::from(context.id) * context.space.k();
    pager.set_check(move |spec| {
        let MappingSpec { bytes, fence, .. } = spec;
        // A move is no reason to reject a mapping, because mappings on other machines survive it.
        if let Some(reason) = reason_if_closed(&segment)
            && reason.status != Status::Moved
        {
            return Err(reason.message);
        }
        fences
            .check_mapping(first + bytes.start, bytes.end - bytes.start, *fence)
            .map_err(|error| error.to_string())?;
        let blocks = spec.blocks().start..spec.blocks().end.min(segment.blocks());
        if !spec.is_allocation {
            segment
                .use_by_address(blocks)
                .map_err(|error| RequestError::from(error).message)?;
        } else if !segment.is_reserved(blocks) {
            // Clients wait for an allocation's memory before they map it.
            return Err("it was freed, or its machine has no memory for it".to_owned());
        }
        Ok(())
    });
}

/// Opens the segment that the server will serve, after loading any memory that the previous server
/// saved on disk. An invited server discards the old contents.
fn open_memory(
    config: &Config,
    options: &ServerOptions,
    spec: &SegmentSpec,
) -> Result<(Segment, Opened), StartError> {
    SavedMemory::beside(&config.metadata_file(options.id)).load(spec)?;
    let (segment, opened) = open_segment(spec, PREVIOUS_EXIT_TIMEOUT)?;
    let (segment, opened) = discard_if_torn(spec, segment, opened)?;
    if options.is_invited {
        segment.retire_and_unlink()?;
        return Ok(Segment::open(spec)?);
    }
    Ok((segment, opened))
}

/// Opens the segment. If another process holds it, waits up to `timeout`, because that may be a
/// server that was just stopped or killed and is still exiting.
fn open_segment(spec: &SegmentSpec, timeout: Duration) -> Result<(Segment, Opened), StartError> {
    let deadline = Instant::now() + timeout;
    loop {
        match Segment::open(spec) {
            // `Segment::open` sleeps while it waits for the lock, so this loop does not spin.
            Err(ShmError::Busy { .. }) if Instant::now() < deadline => {}
            Err(ShmError::Busy { path, pid }) => {
                return Err(StartError::AlreadyRunning {
                    id: spec.id,
                    path,
                    pid,
                });
            }
            opened => return Ok(opened?),
        }
    }
}

/// If a replicated segment contains half-written blocks, replaces it with an empty one, to be
/// rebuilt from the other replicas. A replica must not vote with memory that might be incomplete.
fn discard_if_torn(
    spec: &SegmentSpec,
    segment: Segment,
    opened: Opened,
) -> Result<(Segment, Opened), ShmError> {
    if !spec.registers || segment.torn_blocks() == 0 {
        return Ok((segment, opened));
    }
    tracing::warn!(
        blocks = segment.torn_blocks(),
        "the memory has torn blocks: it is discarded, and rebuilt from the other replicas"
    );
    segment.retire_and_unlink()?;
    Segment::open(spec)
}

fn open_log(path: &Path) -> Result<OpLog, StartError> {
    OpLog::open(path).map_err(|source| StartError::OpLog {
        path: path.to_owned(),
        source,
    })
}

/// Listens on the Unix socket named `unix` and on the TCP address `tcp`, whose port `is_reserved`
/// if a node daemon holds it for us.
fn listen(
    options: &ServerOptions,
    unix: &str,
    tcp: &str,
    scope: ListenScope,
    is_reserved: bool,
) -> Result<Vec<Arc<Listener>>, StartError> {
    let id = options.id;
    let kept = &options.listeners;
    let failed = |endpoint, error| StartError::listen(id, &endpoint, error);
    let unix = kept
        .open_unix(unix)
        .map_err(|error| failed(Endpoint::Unix(unix.to_owned()), error.into()))?;
    let opened = if is_reserved {
        kept.open_reserved_tcp(tcp, scope)
    } else {
        kept.open_tcp(tcp, scope)
    };
    let tcp = opened.map_err(|error| failed(Endpoint::Tcp(tcp.to_owned()), error))?;
    Ok(vec![Arc::new(unix), Arc::new(tcp)])
}

/// Starts the HTTP monitoring endpoint on `address`.
fn start_http(
    options: &ServerOptions,
    address: &str,
    scope: ListenScope,
    config: &Config,
    spawn: SpawnThread,
) -> Result<Http, StartError> {
    let failed = |error| StartError::listen(options.id, &Endpoint::Tcp(address.to_owned()), error);
    let listener = options.listeners.open_tcp(address, scope).map_err(failed)?;
    Http::start(listener, config.limits(), spawn).map_err(StartError::Thread)
}

#[cfg(test)]
mod tests {
    use mcomp_test_support::scratch::Shape;
    use mcomp_test_support::wait::TIMEOUT;

    use super::*;
    use crate::test_support::{Running, one_server};

    #[test]
    fn an_open_socket_without_a_secret_is_rejected() {
        let unix = format!("mcomp-server-open.{}", std::process::id());
        let open = |scope| listen(&ServerOptions::default(), &unix, "0.0.0.0:0", scope, false);
        assert!(matches!(
            open(ListenScope::Loopback),
            Err(StartError::Exposed { .. })
        ));
        open(ListenScope::Any).expect("there is a secret");
    }

    /// The segment is free when the server is dropped, which is later. The next server must then
    /// find the addresses free.
    #[test]
    fn a_stopped_server_has_freed_its_addresses() {
        let mut running = Running::start();
        let address = running.config.servers()[0].address.to_string();
        let unix = unix_name(running.config.name(), 0, &address);
        let open = || {
            listen(
                &ServerOptions::default(),
                &unix,
                &address,
                ListenScope::Loopback,
                false,
            )
        };
        assert!(matches!(open(), Err(StartError::Listen { .. })));
        assert!(running.server.stop());
        open().expect("the addresses are free");
    }

    #[test]
    fn only_a_restart_serves_without_its_http_address() {
        let cluster = one_server();
        let stranger = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let http = format!("http = \"{}\"", stranger.local_addr().unwrap());
        cluster.write_config(&Shape::new(1, "64KiB").with(&http));
        let config = cluster.config();

        let error = Server::start(&config, &ServerOptions::default()).unwrap_err();
        assert!(matches!(error, StartError::Listen { .. }), "{error}");

        let restart = ServerOptions {
            is_restart: true,
            ..ServerOptions::default()
        };
        let mut server = Server::start(&config, &restart).expect("it serves the memory anyway");
        assert!(server.http.is_none());
        assert!(server.stop());
    }

    #[test]
    fn a_start_waits_for_the_previous_server_to_exit() {
        let cluster = one_server();
        let spec = segment_spec(&cluster.config(), 0);
        let previous = Segment::open(&spec).unwrap();
        std::thread::scope(|scope| {
            let next = scope.spawn(|| open_segment(&spec, TIMEOUT));
            // Hold the segment for longer than a single `Segment::open` waits for it.
            let attempt = Segment::open(&spec);
            assert!(matches!(attempt, Err(ShmError::Busy { .. })));
            let attempt = Segment::open(&spec);
            assert!(matches!(attempt, Err(ShmError::Busy { .. })));
            drop(previous);
            let (_segment, opened) = next.join().unwrap().expect("the segment is free");
            assert!(matches!(opened, Opened::TakenOver { .. }), "{opened:?}");
        });
    }

    /// The machine has no thread left when the last one is started.
    #[test]
    fn a_failed_start_leaves_nothing_behind() {
        let cluster = one_server();
        let config = cluster.config();
        let no_tcp: SpawnThread = |name, work| {
            if name == "accept-tcp" {
                Err(io::Error::other(name))
            } else {
                spawn(name, work)
            }
        };
        let error = Server::start_with(&config, &ServerOptions::default(), no_tcp).unwrap_err();
        assert!(matches!(error, StartError::Thread(_)), "{error}");
        // A remaining thread would keep a listening socket, and a remaining segment would be taken
        // over.
        let server =
            Server::start(&config, &ServerOptions::default()).expect("nothing is in its way");
        assert!(
            matches!(server.opened(), Opened::Created),
            "{:?}",
            server.opened()
        );
        let path = server.context.segment.path().to_owned();
        drop(server);
        let error = Server::start_with(&config, &ServerOptions::default(), no_tcp).unwrap_err();
        assert!(matches!(error, StartError::Thread(_)), "{error}");
        std::fs::remove_file(path).expect("an older segment keeps its data");
    }
}
