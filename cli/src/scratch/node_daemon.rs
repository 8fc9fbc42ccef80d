//! The node daemon: runs the part of a scratch cluster on one machine, as long as the controller's
//! connection lasts.
//!
//! It creates no file before the controller has proved the secret. Its connection closes after the
//! removal, so the controller knows when the machine is clean.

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
use super::channel::{self, ControllerMessage, DaemonMessage, Incoming, Outgoing, Side};
use super::launch_spec::{self, Launcher};
use crate::exit::{CliError, ErrorReport, Exit};
use crate::globals::Globals;
use crate::output;
use crate::scratch_folder::{Presence, ScratchFolder};
use crate::up::{Events, ProcessEvent, run_servers, stop_signals};

/// Time limit for the connection of the controller.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time between two checks for a signal or a proof, before the servers run.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of connections from one address. Each needs a thread until its proof has failed.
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
        // Signals to the controller's terminal or group must not reach the node daemon. A child is
        // no leader, so this succeeds.
        let _ = rustix::process::setsid();
    }
    ScratchFolder::remove_all_dead();
    let listeners = addresses::listen(launcher, host)
        .map_err(|error| CliError::io("listen for the controller", &error))?;
    announce(&listeners, launcher)?;
    let (mut controller, incoming) = await_controller(listeners, &keyring, launcher)?;
    if let Err(error) = serve(globals, &keyring, &mut controller, incoming) {
        // Without the controller, no process needs the reason.
        let _ = controller.send(&DaemonMessage::Failed {
            reason: ErrorReport::of(&error).message,
        });
    }
    // The connection closes with this process, so the controller waits for that too.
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
        // The launcher reads up to the end, and returns.
        rustix::net::shutdown(io::stdout(), rustix::net::Shutdown::Write)?;
    }
    Ok(())
}

/// Returns the first connection with a proof. Each has a thread, so that a silent stranger does not
/// delay the controller.
fn await_controller(
    listeners: Vec<TcpListener>,
    keyring: &Keyring,
    launcher: Launcher,
) -> anyhow::Result<(Outgoing, Incoming)> {
    for listener in &listeners {
        listener.set_nonblocking(true)?;
    }
    let (sender, proven) = channel();
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    // The stdin of the other node daemons ends with the controller.
    let is_controller_gone = || launcher != Launcher::Owner && has_stdin_ended();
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
                let prove = move || {
                    if let Ok(connection) = channel::open(stream, &keyring, Side::NodeDaemon) {
                        let _ = sender.send(connection);
                    }
                };
                // Without a thread, the connection is closed.
                let _ = thread::Builder::new().name("proof".into()).spawn(prove);
            }
        }
        if let Ok(connection) = proven.recv_timeout(POLL_INTERVAL) {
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

/// No bytes follow the launch spec, so any event is the end.
fn has_stdin_ended() -> bool {
    poll(
        &mut [PollFd::new(&io::stdin(), PollFlags::IN)],
        Some(&Timespec::default()),
    )
    .is_ok_and(|ready| ready > 0)
}

/// Executes the orders, and returns when the cluster is removed from this machine.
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
    // A lost connection ends the run by itself.
    Ok(run_servers(globals, &config, ids, &events, || {
        drop(controller.send(&DaemonMessage::Started))
    })?)
}

/// Passes the orders on. The end of the connection kills the job, and stops the node daemon like a
/// signal.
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
        // After a normal end, the process is gone already.
        let _ = pidfd_send_signal(job, Signal::KILL);
    }
    let _ = stop.send(ProcessEvent::Signal { signal: SIGHUP });
}

/// Returns `None` after a signal or the end of the connection.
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

/// Creates the master's folder, so that a wrong path fails the start and not the first snapshot.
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
