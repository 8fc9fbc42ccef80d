//! The node daemon, which runs one machine's share of a scratch cluster until the controller
//! dismisses it, or is lost for good (`daemon_lifecycle.rs`).
//!
//! It creates no files until the controller has authenticated. On shutdown, it removes the cluster
//! before it closes the connection, so the controller knows that a closed connection means a clean
//! machine.

use std::ffi::OsString;
use std::io::{self, BufRead, Read};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::{Config, Overrides};
use mcomp_process::{name_limit, spawn_thread};
use mcomp_server::segment_spec;
use mcomp_shm::AnonymousFile;
use mcomp_snapshot::file::Folder;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use signal_hook::consts::SIGHUP;
use uuid::Uuid;

use super::batch::{self, Sigterm};
use super::channel::{
    Acceptor, Caller, Channel, ControllerMessage, DaemonMessage, FreeMemory, Incoming,
    OnDemandLimits, Outbox, Outgoing, SigtermScope,
};
use super::client_node::{self, NodeDaemonEnd};
use super::daemon_driver::{Connections, DaemonDriver, DaemonEvent, Recipients, Upkeep};
use super::daemon_signals::listen_for_signals;
use super::launch_spec::{self, LaunchSpec, Launcher};
use super::options::PROGRESS_INTERVAL;
use super::ports::{Ports, ReservedPort};
use super::status::Publisher;
use super::{addresses, snapshots};
use crate::scratch_folder::{Presence, REPAIR_INTERVAL, ScratchFolder};
use crate::up::{Events, ProcessEvent, RespawnReport, run_servers, stop_signals};
use crate::{Console, Error};

/// How long we wait for the controller to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How often we check our stdin while waiting for the controller, and check for signals while
/// waiting for its requests.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const LAUNCH_SPEC_BYTES_MAX: u64 = 1 << 20;

/// The main thread's state, once the controller has connected.
struct Daemon {
    connections: Connections,
    controller: Outbox,
    /// Where the controller has reached us.
    address: SocketAddr,
    ports: Ports,
    events: Events,
    requests: Receiver<ControllerMessage>,
    upkeep: Sender<Upkeep>,
}

/// Runs the node daemon that the launch spec on stdin describes. Must be called from the main
/// thread. `host` is this machine's name as the launcher knows it, and the servers and snapshot
/// processes get `child_flags`.
pub fn run_node_daemon(
    console: &dyn Console,
    host: Option<&str>,
    child_flags: &[OsString],
) -> Result<NodeDaemonEnd, Error> {
    let mut line = String::new();
    io::stdin()
        .lock()
        .take(LAUNCH_SPEC_BYTES_MAX)
        .read_line(&mut line)?;
    let (spec, channel) = LaunchSpec::decode(&line)?;
    let launcher = spec.launcher;
    if launcher == Launcher::Controller {
        // We are a direct child of the controller, so start a new session to avoid signals aimed at
        // its terminal or process group. `setsid` only fails for a process group leader, which we
        // are not. rustix's wrapper panics in gVisor, where the call returns 0.
        let _ = nix::unistd::setsid();
    }
    ScratchFolder::remove_all_dead();
    let scope = spec.sigterm_scope();
    if let Some(cluster) = &spec.running {
        // Without servers, we have nothing to save when our own batch job ends.
        let events = match scope {
            SigtermScope::Machine => Events::listen(&stop_signals())?,
            _ => listen_for_signals(|| {})?,
        };
        return client_node::run(console, cluster, &channel, &events);
    }
    let listeners = addresses::listen(launcher, &spec.network, host, spec.ports)
        .map_err(|error| Error::system("listen for the controller", error))?;
    announce(console, &listeners, launcher)?;
    let (listener, outgoing, incoming) = await_controller(listeners, &channel, launcher)?;

    let controller = Outbox::default();
    let (to_driver, driver_events) = mpsc::channel();
    let (to_main, requests) = mpsc::channel();
    let (upkeep, tasks) = mpsc::channel();
    let events = listen_for_signals({
        let controller = controller.clone();
        let to_driver = to_driver.clone();
        let upkeep = upkeep.clone();
        move || {
            if scope == SigtermScope::Machine {
                let _ = upkeep.send(Upkeep::Leave(Some(Instant::now())));
            }
            let _ = to_driver.send(DaemonEvent::Sigterm);
            controller.send(&DaemonMessage::Terminated(scope));
        }
    })?;
    let connections = Connections {
        channel,
        publisher: Publisher::default(),
        events: to_driver,
    };
    let recipients = Recipients {
        controller: controller.clone(),
        main: to_main,
        supervisor: events.sender(),
        upkeep: upkeep.clone(),
    };
    // The driver's thread keeps the connection open until this process exits. The controller waits
    // for it to close, and thereby also waits for our exit.
    let is_beside_controller = launcher == Launcher::Controller;
    let driver = DaemonDriver::new(connections.clone(), recipients, is_beside_controller);
    spawn_thread("driver", move || driver.run(&driver_events))?;
    let first = connections.clone();
    spawn_thread("connection", move || {
        first.serve_controller(outgoing, incoming)
    })?;
    let address = listener.local_addr()?;
    connections.listen(listener)?;
    let daemon = Daemon {
        connections,
        controller,
        address,
        ports: spec.ports,
        events,
        requests,
        upkeep,
    };
    if let Err(error) = serve(console, child_flags, &daemon, tasks) {
        let reason = error.to_string();
        daemon.controller.send(&DaemonMessage::Failed { reason });
    }
    Ok(NodeDaemonEnd::Done)
}

fn announce(
    console: &dyn Console,
    listeners: &[TcpListener],
    launcher: Launcher,
) -> io::Result<()> {
    let addresses = listeners
        .iter()
        .map(TcpListener::local_addr)
        .collect::<io::Result<Vec<_>>>()?;
    console.line(&launch_spec::announce(&addresses))?;
    if launcher == Launcher::Owner {
        // The Python code that started us reads our output until end of file before it returns, so
        // close our side of the socket.
        rustix::net::shutdown(io::stdout(), rustix::net::Shutdown::Write)?;
    }
    Ok(())
}

/// Waits for the controller. Returns its first connection that authenticates, and the listener that
/// it has used. We close the other listeners.
fn await_controller(
    mut listeners: Vec<TcpListener>,
    channel: &Channel,
    launcher: Launcher,
) -> Result<(TcpListener, Outgoing, Incoming), Error> {
    let copies = listeners.iter().map(TcpListener::try_clone);
    let mut acceptor = Acceptor::new(copies.collect::<io::Result<_>>()?, channel)?;
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    // Only these launchers keep our stdin open for as long as the controller lives.
    let watches_stdin = matches!(
        launcher,
        Launcher::Controller | Launcher::Ssh | Launcher::Slurm
    );
    while Instant::now() < deadline && !(watches_stdin && is_stdin_closed()) {
        for (caller, socket) in acceptor.poll(Some(POLL_INTERVAL)) {
            let address = socket.local_addr().ok();
            let is_used = |listener: &TcpListener| listener.local_addr().ok() == address;
            if caller == Caller::Controller
                && let Some(index) = listeners.iter().position(is_used)
                && let Ok((outgoing, incoming)) = channel.accept(socket)
            {
                return Ok((listeners.swap_remove(index), outgoing, incoming));
            }
        }
    }
    Err(Error::Unavailable(
        "the controller has not connected".into(),
    ))
}

/// Returns whether stdin has been closed. Nothing is sent after the first line, which we have
/// already read, so any poll event means end of file.
fn is_stdin_closed() -> bool {
    poll(
        &mut [PollFd::new(&io::stdin(), PollFlags::IN)],
        Some(&Timespec::default()),
    )
    .is_ok_and(|ready| ready > 0)
}

/// Carries out the controller's requests: prepares the folder, and then runs the servers until we
/// are told to stop. By the time this returns, our share of the cluster has been removed.
fn serve(
    console: &dyn Console,
    child_flags: &[OsString],
    daemon: &Daemon,
    tasks: Receiver<Upkeep>,
) -> Result<(), Error> {
    let Daemon {
        connections,
        controller,
        events,
        requests,
        upkeep,
        ..
    } = daemon;
    let keyring = &connections.channel.keyring;
    let Some(ControllerMessage::Prepare { cluster, ip, ports }) = next_request(requests, events)
    else {
        return Ok(());
    };
    let folder = ScratchFolder::named(&cluster)?;
    let mut presence = folder.enter()?;
    // We keep the ports reserved until the cluster ends, so that no other program or user gets one
    // while its process is being restarted.
    let reserved = (0..ports)
        .map(|_| daemon.ports.reserve(ip)?.share_with_child())
        .collect::<io::Result<Vec<_>>>();
    let reserved =
        reserved.map_err(|error| Error::system(format_args!("find free ports at {ip}"), error))?;
    let mut daemon_port = daemon.address.port();
    if ip != daemon.address.ip() {
        let listener = daemon.ports.reserve(ip).and_then(ReservedPort::listen);
        let listener =
            listener.map_err(|error| Error::system(format_args!("listen at {ip}"), error))?;
        daemon_port = listener.local_addr()?.port();
        connections.listen(listener)?;
    }
    controller.send(&DaemonMessage::Prepared {
        daemon_port,
        ports: reserved.iter().map(|port| port.address.port()).collect(),
        free_memory: free_memory(),
        on_demand: on_demand_limits(ports as u64 / 2),
    });

    let Some(ControllerMessage::Start {
        config: text,
        ids,
        shared_key,
        takes_folder,
    }) = next_request(requests, events)
    else {
        return Ok(());
    };
    let config = Config::parse(&text, &folder.config(), &Overrides::default())?;
    for id in &ids {
        config.server(*id)?;
    }
    presence.set_servers(&ids, &segment_spec(&config, 0))?;
    presence.hold_metadata(&config)?;
    presence.configure(keyring, &text)?;
    let mut newest_cut = None;
    if ids.contains(&config.snapshot().master) {
        newest_cut = prepare_snapshots(&mut presence, &config, shared_key, takes_folder)?;
    }
    let to_driver = &connections.events;
    let _ = to_driver.send(DaemonEvent::Configured(Box::new(config.clone())));
    thread::scope(|scope| {
        let presence = &mut presence;
        let text = &text;
        let supervisor = events.sender();
        let mut is_starting = true;
        let maintain = move || loop {
            let interval = if is_starting {
                PROGRESS_INTERVAL
            } else {
                REPAIR_INTERVAL
            };
            match tasks.recv_timeout(interval) {
                Err(RecvTimeoutError::Timeout) => {
                    presence.repair(console, keyring, text);
                    if is_starting {
                        let bytes = presence.allocated_bytes();
                        controller.send(&DaemonMessage::Allocated { bytes });
                    }
                }
                Ok(Upkeep::Started) => is_starting = false,
                // If this fails, the programs here wait for their timeout.
                Ok(Upkeep::Lost(servers)) => drop(folder.lost_servers().add(&servers)),
                Ok(Upkeep::HasController(has_controller)) => {
                    presence.set_has_controller(has_controller);
                }
                Ok(Upkeep::Leave(sigterm_at)) => {
                    presence.prepare_for_sigkill();
                    if let Some(arrived) = sigterm_at {
                        stop_before_sigkill(arrived, supervisor.clone());
                    }
                }
                Ok(Upkeep::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            }
        };
        thread::Builder::new()
            .name("upkeep".into())
            .spawn_scoped(scope, maintain)
            .map_err(name_limit)?;
        let on_start = || {
            let _ = upkeep.send(Upkeep::Started);
            controller.send(&DaemonMessage::Started { newest_cut });
        };
        let report = |report| {
            if let RespawnReport::Lost { server, .. } = report {
                let _ = to_driver.send(DaemonEvent::ServerLost(server));
            }
            controller.send(&DaemonMessage::Respawn(report));
        };
        let result = run_servers(
            console,
            &config,
            child_flags,
            ids,
            events,
            on_start,
            &report,
        );
        let _ = upkeep.send(Upkeep::Stop);
        result
    })
}

/// If the batch system says when it will kill us, arranges to stop shortly before that, even if the
/// controller is still saving. SIGKILL would leave the cluster's folder and its caches behind.
fn stop_before_sigkill(arrived: Instant, supervisor: Sender<ProcessEvent>) {
    let _ = spawn_thread("batch", move || {
        if let Some(Sigterm::CleanUpAfter(delay)) = batch::explain_sigterm() {
            thread::sleep(delay.saturating_sub(arrived.elapsed()));
            let _ = supervisor.send(ProcessEvent::Signal { signal: SIGHUP });
        }
    });
}

/// Returns the tightest limit on new segments on this machine.
fn free_memory() -> Option<FreeMemory> {
    let capacities = mcomp_shm::memory_capacities();
    let tightest = capacities.iter().min_by_key(|limit| limit.free_bytes)?;
    Some(FreeMemory {
        bytes: tightest.free_bytes,
        limit: tightest.limiter.to_string(),
    })
}

/// Returns the limits for this many servers, which inherit our resource limits.
fn on_demand_limits(servers: u64) -> Option<OnDemandLimits> {
    if servers == 0 || !AnonymousFile::is_supported() {
        return None;
    }
    Some(OnDemandLimits {
        machine_bytes: mcomp_shm::machine_bytes()?,
        max_k: mcomp_shm::max_on_demand_k(servers),
    })
}

/// Waits for the controller's next request. Returns `None` if a signal arrives or we must clean
/// up first.
fn next_request(
    requests: &Receiver<ControllerMessage>,
    events: &Events,
) -> Option<ControllerMessage> {
    while events.next_before(Instant::now()).is_none() {
        if let Ok(request) = requests.recv_timeout(POLL_INTERVAL) {
            return Some(request);
        }
    }
    None
}

/// Creates and checks the snapshot folder on the snapshot master's machine. Returns the cut ID of
/// the newest snapshot in the user's folder, if we can see one.
fn prepare_snapshots(
    presence: &mut Presence,
    config: &Config,
    shared_key: Option<String>,
    takes_folder: bool,
) -> Result<Option<Uuid>, Error> {
    let dir = &config.snapshot().dir;
    if *dir == presence.folder().snapshots() {
        return presence.create_snapshots().map(|_| None);
    }
    snapshots::prepare_for_master(dir, shared_key.as_deref(), takes_folder)?;
    let newest_cut = Folder::open(dir).and_then(|folder| folder.newest_cut());
    Ok(newest_cut.ok().flatten())
}
