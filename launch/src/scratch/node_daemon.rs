//! The node daemon, which runs one machine's share of a scratch cluster for as long as the
//! controller stays connected.
//!
//! It creates no files until the controller has authenticated. On shutdown, it removes the cluster
//! before it closes the connection, so the controller knows that a closed connection means a clean
//! machine.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, Read};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::{Config, Overrides};
use mcomp_net::auth::Keyring;
use mcomp_process::{name_limit, spawn_thread};
use mcomp_server::segment_spec;
use mcomp_shm::AnonymousFile;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, statat};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::addresses::{self, ReservedPort};
use super::batch::{self, Sigterm};
use super::channel::{
    Acceptor, ControllerMessage, DaemonMessage, FreeMemory, Incoming, OnDemandLimits, Outgoing,
    SigtermScope,
};
use super::client_node::{self, NodeDaemonEnd};
use super::launch_spec::{self, LaunchSpec, Launcher};
use super::options::PROGRESS_INTERVAL;
use super::{probe, snapshots};
use crate::interrupt::{self, Response};
use crate::scratch_folder::{Presence, REPAIR_INTERVAL, ScratchFolder};
use crate::up::{Events, ProcessEvent, run_servers, stop_signals};
use crate::{Console, Error};

/// How long we wait for the controller to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How often we check our stdin while waiting for the controller, and check for signals while
/// waiting for its requests.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const LAUNCH_SPEC_BYTES_MAX: u64 = 1 << 20;

/// A task for the thread that maintains the cluster's files while the servers run.
enum Upkeep {
    /// The servers are ready, so the controller needs no more reports of their progress.
    Started,
    /// Tell this machine's programs that these servers are lost.
    Lost(Vec<u32>),
    /// Our batch job is ending, so SIGKILL can come at any time.
    Leave,
    Stop,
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
    let (spec, keyring) = LaunchSpec::decode(&line)?;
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
        return client_node::run(console, cluster, &keyring, &events);
    }
    let listeners = addresses::listen(launcher, &spec.network, host)
        .map_err(|error| Error::system("listen for the controller", error))?;
    announce(console, &listeners, launcher)?;
    let (controller, incoming) = await_controller(listeners, &keyring, launcher)?;
    let controller = Arc::new(Mutex::new(controller));
    let (upkeep, tasks) = channel();
    let events = listen_for_signals({
        let controller = Arc::clone(&controller);
        let upkeep = upkeep.clone();
        move || {
            if scope == SigtermScope::Machine {
                let _ = upkeep.send(Upkeep::Leave);
            }
            let _ = controller.lock().send(&DaemonMessage::Terminated(scope));
        }
    })?;
    if let Err(error) = serve(
        console,
        child_flags,
        &keyring,
        &events,
        &controller,
        incoming,
        (upkeep, tasks),
    ) {
        // If sending fails, the controller is gone, and nobody else needs the error.
        let _ = controller.lock().send(&DaemonMessage::Failed {
            reason: error.to_string(),
        });
    }
    // Leave the connection open until this process exits. The controller waits for it to close, and
    // thereby also waits for our exit.
    std::mem::forget(controller);
    Ok(NodeDaemonEnd::Done)
}

/// Catches signals. Only SIGHUP stops this node daemon. SIGTERM and SIGINT are warnings, after
/// which the job still needs its memory, so we only call `on_sigterm`.
fn listen_for_signals(on_sigterm: impl Fn() + Send + 'static) -> io::Result<Events> {
    let warnings = interrupt::catch(&[SIGINT, SIGTERM], move |caught| {
        if caught.signal == SIGTERM {
            on_sigterm();
        }
        Response::Handled
    })?;
    std::mem::forget(warnings);
    Events::listen(&interrupt::unless_ignored(&[SIGHUP]))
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

/// Waits for the controller, and returns the first connection that authenticates.
fn await_controller(
    listeners: Vec<TcpListener>,
    keyring: &Keyring,
    launcher: Launcher,
) -> Result<(Outgoing, Incoming), Error> {
    let mut acceptor = Acceptor::new(listeners, keyring)?;
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    // Only these launchers keep our stdin open for as long as the controller lives.
    let watches_stdin = matches!(
        launcher,
        Launcher::Controller | Launcher::Ssh | Launcher::Slurm
    );
    while Instant::now() < deadline && !(watches_stdin && is_stdin_closed()) {
        if let Some(connection) = acceptor.poll(POLL_INTERVAL) {
            return Ok(connection);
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
    keyring: &Keyring,
    events: &Events,
    controller: &Mutex<Outgoing>,
    incoming: Incoming,
    (upkeep, tasks): (Sender<Upkeep>, Receiver<Upkeep>),
) -> Result<(), Error> {
    let (sender, requests) = channel();
    let supervisor = events.sender();
    let losses = upkeep.clone();
    spawn_thread("controller", move || {
        receive_requests(incoming, &sender, &supervisor, &losses)
    })?;

    let Some(ControllerMessage::Prepare { cluster, ip, ports }) = next_request(&requests, events)
    else {
        return Ok(());
    };
    let folder = ScratchFolder::named(&cluster)?;
    let mut presence = folder.enter()?;
    // We keep the ports reserved until the cluster ends, so that the kernel cannot assign one to
    // another program while its process is being restarted.
    let reserved = (0..ports)
        .map(|_| ReservedPort::new(ip))
        .collect::<io::Result<Vec<_>>>();
    let reserved =
        reserved.map_err(|error| Error::system(format_args!("find free ports at {ip}"), error))?;
    let probe_port = probe::answer(ip, keyring.clone(), folder.lost_servers())
        .map_err(|error| Error::system(format_args!("listen at {ip}"), error))?;
    controller.lock().send(&DaemonMessage::Prepared {
        probe_port,
        ports: reserved.iter().map(|reserved| reserved.port).collect(),
        free_memory: free_memory(),
        on_demand: on_demand_limits(ports as u64 / 2),
    })?;

    let Some(ControllerMessage::Start {
        config: text,
        ids,
        shared_key,
    }) = next_request(&requests, events)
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
    if ids.contains(&config.snapshot().master) {
        prepare_snapshots(&mut presence, &config, shared_key)?;
    }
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
                        let _ = controller.lock().send(&DaemonMessage::Allocated { bytes });
                    }
                }
                Ok(Upkeep::Started) => is_starting = false,
                // If this fails, the programs here wait for their timeout.
                Ok(Upkeep::Lost(servers)) => drop(folder.lost_servers().add(&servers)),
                Ok(Upkeep::Leave) => {
                    presence.prepare_for_sigkill();
                    stop_before_sigkill(supervisor.clone());
                }
                Ok(Upkeep::Stop) | Err(RecvTimeoutError::Disconnected) => return,
            }
        };
        thread::Builder::new()
            .name("upkeep".into())
            .spawn_scoped(scope, maintain)
            .map_err(name_limit)?;
        // We can ignore a failure to send the reply, because a broken connection also makes
        // `receive_requests` stop the servers.
        let on_start = || {
            let _ = upkeep.send(Upkeep::Started);
            let _ = controller.lock().send(&DaemonMessage::Started);
        };
        let report = |report| drop(controller.lock().send(&DaemonMessage::Respawn(report)));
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
fn stop_before_sigkill(supervisor: Sender<ProcessEvent>) {
    let arrived = Instant::now();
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

/// Forwards the controller's requests to the main thread. When the connection closes, kills the
/// user's job if we were asked to watch it, and shuts the node daemon down by simulating a SIGHUP.
fn receive_requests(
    mut incoming: Incoming,
    requests: &Sender<ControllerMessage>,
    supervisor: &Sender<ProcessEvent>,
    upkeep: &Sender<Upkeep>,
) {
    let mut job = None;
    while let Ok(request) = incoming.receive() {
        match request {
            ControllerMessage::Watch { pid } => {
                let pid = pid.and_then(Pid::from_raw);
                job = pid.and_then(|pid| Some((pid, File::open(format!("/proc/{pid}")).ok()?)));
            }
            ControllerMessage::Revive => drop(supervisor.send(ProcessEvent::Revive)),
            ControllerMessage::Lost { servers } => drop(upkeep.send(Upkeep::Lost(servers))),
            request => drop(requests.send(request)),
        }
    }
    // Kill the user's command only if it is still running. In a normal shutdown it has already
    // exited, and its PID may have been reused. We detect that through the /proc/PID directory that
    // we opened earlier, which becomes empty once the process is gone. A pidfd would need Linux
    // 5.3.
    if let Some((pid, folder)) = job
        && statat(folder, "stat", AtFlags::empty()).is_ok()
    {
        let _ = kill_process(pid, Signal::KILL);
    }
    let _ = supervisor.send(ProcessEvent::Signal { signal: SIGHUP });
}

/// Waits for the controller's next request. Returns `None` if a signal arrives or the connection
/// closes first.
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

/// Creates the snapshot folder on the snapshot master's machine. If there is a `shared_key`, checks
/// that the folder contains the signing key with this fingerprint.
fn prepare_snapshots(
    presence: &mut Presence,
    config: &Config,
    shared_key: Option<String>,
) -> Result<(), Error> {
    let dir = &config.snapshot().dir;
    if *dir == presence.folder().snapshots() {
        return presence.create_snapshots().map(drop);
    }
    let key = snapshots::prepare_folder(dir)?;
    if shared_key.is_some_and(|shared| shared != key) {
        let text = format!(
            "{} is not the folder that the controller sees, so the next job could not resume from \
             it: choose a folder on a shared file system",
            dir.display()
        );
        return Err(Error::Usage(text));
    }
    Ok(())
}
