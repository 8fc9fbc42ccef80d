//! The node daemon, which runs one machine's share of a scratch cluster for as long as the
//! controller stays connected.
//!
//! It creates no files until the controller has authenticated. On shutdown, it removes the cluster
//! before it closes the connection, so the controller knows that a closed connection means a clean
//! machine.

use std::collections::HashMap;
use std::fs;
use std::io::{self, BufRead, Read};
use std::net::{IpAddr, TcpListener};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::{Config, Overrides};
use mcomp_net::auth::Keyring;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::Access;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use signal_hook::consts::SIGHUP;

use super::addresses::{self, ReservedPort};
use super::channel::{self, ControllerMessage, DaemonMessage, Incoming, Outgoing};
use super::launch_spec::{self, Launcher};
use crate::exit::{CliError, ErrorReport, Exit};
use crate::globals::Globals;
use crate::output;
use crate::scratch_folder::{Presence, ScratchFolder};
use crate::up::{Events, ProcessEvent, run_servers, stop_signals};

/// How long we wait for the controller to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How often we poll for new connections while waiting for the controller, and for signals while
/// waiting for its requests.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of connections that we accept from one IP address. Each one occupies a thread
/// until its handshake succeeds or fails.
const CONNECTIONS_MAX: usize = 64;
const LAUNCH_SPEC_BYTES_MAX: u64 = 4096;

pub(super) fn run(globals: &Globals, host: Option<&str>) -> anyhow::Result<Exit> {
    let mut line = String::new();
    io::stdin()
        .lock()
        .take(LAUNCH_SPEC_BYTES_MAX)
        .read_line(&mut line)?;
    let (launcher, keyring) = launch_spec::decode(&line)?;
    if launcher == Launcher::Controller {
        // We are a direct child of the controller, so start a new session to avoid signals aimed at
        // its terminal or process group. `setsid` only fails for a process group leader, which we
        // are not.
        let _ = rustix::process::setsid();
    }
    ScratchFolder::remove_all_dead();
    let listeners = addresses::listen(launcher, host)
        .map_err(|error| CliError::io("listen for the controller", &error))?;
    announce(&listeners, launcher)?;
    let (mut controller, incoming) = await_controller(listeners, &keyring, launcher)?;
    if let Err(error) = serve(globals, &keyring, &mut controller, incoming) {
        // If sending fails, the controller is gone, and nobody else needs the error.
        let _ = controller.send(&DaemonMessage::Failed {
            reason: ErrorReport::of(&error).message,
        });
    }
    // Leave the connection open until this process exits. The controller waits for it to close, and
    // thereby also waits for our exit.
    std::mem::forget(controller);
    Ok(Exit::DONE)
}

fn announce(listeners: &[TcpListener], launcher: Launcher) -> io::Result<()> {
    let addresses = listeners
        .iter()
        .map(TcpListener::local_addr)
        .collect::<io::Result<Vec<_>>>()?;
    output::line(launch_spec::announce(&addresses))?;
    if launcher == Launcher::Owner {
        // The Python code that started us reads our output until end of file before it returns, so
        // close our side of the socket.
        rustix::net::shutdown(io::stdout(), rustix::net::Shutdown::Write)?;
    }
    Ok(())
}

/// Waits for the controller, and returns the first connection that authenticates. Each handshake
/// runs on its own thread, so that a stranger who connects and sends nothing cannot hold up the
/// controller.
fn await_controller(
    listeners: Vec<TcpListener>,
    keyring: &Keyring,
    launcher: Launcher,
) -> anyhow::Result<(Outgoing, Incoming)> {
    for listener in &listeners {
        listener.set_nonblocking(true)?;
    }
    let (sender, authenticated) = channel();
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    // When the controller launched us, directly or via ssh or srun, our stdin closes if it dies.
    // That doesn't hold when the owning Python program launched us.
    let is_controller_gone = || launcher != Launcher::Owner && is_stdin_closed();
    while Instant::now() < deadline && !is_controller_gone() {
        for (stream, peer) in listeners
            .iter()
            .filter_map(|listener| listener.accept().ok())
        {
            let count = counts.entry(peer.ip()).or_default();
            *count += 1;
            if *count <= CONNECTIONS_MAX {
                let sender = sender.clone();
                let keyring = keyring.clone();
                let handshake = move || {
                    if let Ok(connection) = channel::accept(stream, &keyring) {
                        let _ = sender.send(connection);
                    }
                };
                // If we can't spawn a thread, the connection is simply dropped.
                let _ = thread::Builder::new()
                    .name("handshake".into())
                    .spawn(handshake);
            }
        }
        if let Ok(connection) = authenticated.recv_timeout(POLL_INTERVAL) {
            return Ok(connection);
        }
    }
    Err(CliError::new(
        Exit::UNAVAILABLE,
        "unavailable",
        "the controller has not connected",
    )
    .into())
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
    globals: &Globals,
    keyring: &Keyring,
    controller: &mut Outgoing,
    incoming: Incoming,
) -> anyhow::Result<()> {
    let events = Events::listen(&stop_signals())?;
    let (sender, requests) = channel();
    let stop = events.sender();
    thread::Builder::new()
        .name("controller".into())
        .spawn(move || receive_requests(incoming, &sender, &stop))?;

    let Some(ControllerMessage::Prepare { cluster, ip, ports }) = next_request(&requests, &events)
    else {
        return Ok(());
    };
    let folder = ScratchFolder::of(&cluster)
        .ok_or_else(|| CliError::usage(format!("{cluster:?} is not a valid cluster name")))?;
    let presence = folder.enter();
    let presence = presence.map_err(|error| {
        CliError::io(format_args!("create {}", folder.path().display()), &error)
    })?;
    let reserved = (0..ports)
        .map(|_| ReservedPort::new(ip))
        .collect::<io::Result<Vec<_>>>();
    let reserved =
        reserved.map_err(|error| CliError::io(format_args!("find free ports at {ip}"), &error))?;
    controller.send(&DaemonMessage::Prepared {
        ports: reserved.iter().map(|reserved| reserved.port).collect(),
    })?;

    let Some(ControllerMessage::Start { config: text, ids }) = next_request(&requests, &events)
    else {
        return Ok(());
    };
    let config = Config::parse(&text, &folder.config(), &Overrides::default())?;
    for id in &ids {
        config.server(*id)?;
    }
    presence.configure(keyring, &text)?;
    if ids.contains(&config.snapshot().master) {
        prepare_snapshots(&presence, &config)?;
    }
    // We can ignore a failure to send the reply, because a broken connection also makes
    // `receive_requests` stop the servers.
    Ok(run_servers(globals, &config, ids, &events, || {
        drop(controller.send(&DaemonMessage::Started))
    })?)
}

/// Forwards the controller's requests to the main thread. When the connection closes, kills the
/// user's job if we were asked to watch it, and shuts the node daemon down by simulating a SIGHUP.
fn receive_requests(
    mut incoming: Incoming,
    requests: &Sender<ControllerMessage>,
    stop: &Sender<ProcessEvent>,
) {
    let mut job = None;
    while let Ok(request) = incoming.receive() {
        match request {
            ControllerMessage::Watch { pid } => {
                job = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok())
            }
            request => drop(requests.send(request)),
        }
    }
    if let Some(job) = job {
        // In a normal shutdown the job has already exited, and this call fails harmlessly.
        let _ = pidfd_send_signal(job, Signal::KILL);
    }
    let _ = stop.send(ProcessEvent::Signal { signal: SIGHUP });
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

/// Creates the snapshot folder on the snapshot master's machine. We do this up front, so that a bad
/// path fails the cluster's startup rather than its first snapshot.
fn prepare_snapshots(presence: &Presence, config: &Config) -> Result<(), CliError> {
    let dir = &config.snapshot().dir;
    if *dir == presence.folder().snapshots() {
        let created = presence.create_snapshots();
        return created.map_err(|error| CliError::io("create a folder in $TMPDIR", &error));
    }
    let created =
        fs::create_dir_all(dir).and_then(|()| Ok(rustix::fs::access(dir, Access::WRITE_OK)?));
    created
        .map_err(|error| CliError::io(format_args!("use {} for snapshots", dir.display()), &error))
}
