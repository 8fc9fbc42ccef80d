//! The controller of a scratch cluster, which starts a node daemon on every machine and shuts them
//! all down again.
//!
//! Each machine gets a thread that connects to its node daemon and receives its replies. These
//! threads, and the signal handler, send a [`ControllerEvent`] to the main thread through one
//! channel, so a signal can interrupt any wait. Dropping the [`Controller`] blocks until every
//! responsive machine has cleaned up.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Child;
use std::sync::mpsc::{Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use mcomp_net::is_local;
use rustix::process::{Pid, Signal, kill_process};

use super::channel::{self, ControllerMessage, DaemonMessage, Incoming, Outgoing};
use super::launch_spec::{self, Launcher};
use super::launcher::{Machine, NoAnnouncement, Output};
use super::plan::{Endpoints, ScratchPlan};
use crate::exit::{CliError, Exit};
use crate::forward::Caught;
use crate::up::{LaunchError, NotReady, wait_for_servers};

/// Timeout for launching all node daemons, and again for them to create their folders.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for starting the servers. This is only a backstop, because each node daemon applies a
/// shorter timeout based on the size of its servers' memory.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for connecting to one of a node daemon's addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long we wait for the node daemons to clean up. Their launchers then get `EXIT_TIMEOUT` to
/// exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An event for the controller's main thread. Each `usize` is the index of the machine concerned.
pub(super) enum ControllerEvent {
    /// The program that owns the cluster (`--owner`) has tried to start a node daemon for us, and
    /// this is the node daemon's output.
    Launched(usize, Output),
    /// We have connected to a node daemon, and it has authenticated.
    Connected(usize, Outgoing),
    Reported(usize, DaemonMessage),
    /// A node daemon has exited or is unreachable, for the given reason. This is the last event
    /// from its connection.
    Gone(usize, String),
    /// A node daemon, or the launcher (such as ssh) that runs it, printed a line.
    Printed(usize, String),
    /// The readiness check of the newly started servers has finished.
    Checked(Result<(), NotReady>),
    Signal(Caught),
    /// The cluster is no longer needed, because the user's job or the owning program has finished.
    Finished,
}

/// Why the controller has no connection to a node daemon.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    NoAnnouncement(#[from] NoAnnouncement),
    #[error(transparent)]
    Thread(io::Error),
    #[error("cannot connect to {}: allow TCP between the machines", describe_attempts(.0))]
    Unreachable(Vec<(SocketAddr, io::Error)>),
}

fn describe_attempts(attempts: &[(SocketAddr, io::Error)]) -> String {
    let attempts: Vec<String> = attempts
        .iter()
        .map(|(address, error)| format!("{address} ({error})"))
        .collect();
    attempts.join(" or ")
}

/// What the controller knows about the node daemon on one machine.
struct NodeDaemon {
    machine: Machine,
    /// The process that runs the node daemon, such as ssh, if we started it ourselves.
    process: Option<Child>,
    connection: Option<Outgoing>,
    /// The node daemon's reply to our latest request, once it has arrived.
    report: Option<DaemonMessage>,
    /// Why the node daemon is gone, or `None` as long as it is still there.
    gone_reason: Option<String>,
}

/// Starts and stops the node daemons of a scratch cluster. The last entry in `node_daemons` is
/// always the one on this machine.
pub(super) struct Controller {
    plan: ScratchPlan,
    keyring: Keyring,
    node_daemons: Vec<NodeDaemon>,
    sender: Sender<ControllerEvent>,
    events: Receiver<ControllerEvent>,
}

impl Controller {
    pub(super) fn new(
        plan: ScratchPlan,
        machines: Vec<Machine>,
        sender: Sender<ControllerEvent>,
        events: Receiver<ControllerEvent>,
    ) -> io::Result<Controller> {
        let node_daemon = |machine| NodeDaemon {
            machine,
            process: None,
            connection: None,
            report: None,
            gone_reason: None,
        };
        let node_daemons = machines
            .into_iter()
            .chain([Machine::of_controller()])
            .map(node_daemon)
            .collect();
        Ok(Controller {
            plan,
            keyring: Keyring::random()?,
            node_daemons,
            sender,
            events,
        })
    }

    pub(super) fn sender(&self) -> Sender<ControllerEvent> {
        self.sender.clone()
    }

    /// Returns the line, including the cluster's secret, that the owning program (`--owner`) must
    /// write to the stdin of each node daemon that it starts for us. Returns `None` if we start all
    /// node daemons ourselves.
    pub(super) fn launch_spec(&self) -> Option<String> {
        let is_needed = self
            .node_daemons
            .iter()
            .any(|node_daemon| node_daemon.machine.launcher == Launcher::Owner);
        is_needed.then(|| launch_spec::encode(Launcher::Owner, &self.keyring))
    }

    /// The name of the machine with this index.
    pub(super) fn name(&self, machine: usize) -> &str {
        &self.node_daemons[machine].machine.name
    }

    /// Starts the cluster, waits until it is ready, and returns the path of its mcomp.cfg.
    pub(super) fn start(&mut self) -> anyhow::Result<PathBuf> {
        self.launch()?;
        let endpoints = self.prepare()?;
        // Snapshot files are stored on the snapshot master's machine, and programs can only read
        // them there. So we prefer a master on this machine.
        let master = endpoints
            .iter()
            .position(|[server, _]| is_local(*server))
            .unwrap_or(0);
        let text = self.plan.text(&endpoints, master as u32);
        let config = self.plan.parse(&text)?;
        let requests = (0..self.node_daemons.len()).map(|at| ControllerMessage::Start {
            config: text.clone(),
            ids: self.plan.ids_of(at),
        });
        self.request_all(requests.collect(), START_TIMEOUT)?;
        let sender = self.sender();
        let check = move || drop(sender.send(ControllerEvent::Checked(wait_for_servers(&config))));
        thread::Builder::new()
            .name("wait-ready".into())
            .spawn(check)?;
        self.await_check()?;
        Ok(self.plan.folder.config())
    }

    /// Asks the local node daemon to kill the process `job` if the controller dies.
    pub(super) fn watch(&mut self, job: Pid) {
        if let Some(connection) = self
            .node_daemons
            .last_mut()
            .and_then(|node_daemon| node_daemon.connection.as_mut())
        {
            // If sending fails, the node daemon is gone, which a separate event will report.
            let _ = connection.send(&ControllerMessage::Watch {
                pid: job.as_raw_pid(),
            });
        }
    }

    /// Waits for the next event that the caller needs to see. Events that only update our own state
    /// are handled along the way.
    pub(super) fn next(&mut self) -> ControllerEvent {
        loop {
            let event = self.events.recv().expect("this struct holds a sender");
            if let Some(event) = self.apply(event) {
                return event;
            }
        }
    }

    /// Launches all node daemons and waits until they are connected.
    ///
    /// If one machine fails, we still wait for the others before returning the error. We tell a
    /// node daemon to exit by closing its connection, so we need to be connected first. If the
    /// owning program (`--owner`) started the node daemon, we have no other way to make it exit
    /// promptly.
    fn launch(&mut self) -> anyhow::Result<()> {
        let program = crate::arguments::executable()
            .map_err(|error| CliError::io("find this executable", &error))?;
        for at in 0..self.node_daemons.len() {
            match self.node_daemons[at]
                .machine
                .launch(&program, &self.keyring)
            {
                Ok(Some((process, output))) => {
                    self.node_daemons[at].process = Some(process);
                    self.follow(at, output);
                }
                Ok(None) => {}
                Err(error) => self.node_daemons[at].gone_reason = Some(error.to_string()),
            }
        }
        Ok(self.await_all(LAUNCH_TIMEOUT, |node_daemon| {
            node_daemon.connection.is_some()
        })?)
    }

    /// Spawns the thread that connects to the node daemon on machine `at`, and turns its replies
    /// into events.
    fn follow(&mut self, at: usize, output: Output) {
        let keyring = self.keyring.clone();
        let events = self.sender();
        let follow = move || {
            let reason = match connect(at, output, &keyring, &events) {
                Ok(incoming) => receive_reports(at, incoming, &events),
                Err(error) => error.to_string(),
            };
            let _ = events.send(ControllerEvent::Gone(at, reason));
        };
        if let Err(error) = thread::Builder::new()
            .name("node-daemon".into())
            .spawn(follow)
        {
            self.node_daemons[at].gone_reason = Some(error.to_string());
        }
    }

    /// Asks every node daemon to create the cluster's folder and reserve ports, and returns the
    /// addresses for all servers. This is the first time that the other machines learn the folder's
    /// random name.
    fn prepare(&mut self) -> anyhow::Result<Vec<Endpoints>> {
        let ips = self.server_ips()?;
        let cluster = self.plan.folder.cluster();
        let request = |at| ControllerMessage::Prepare {
            cluster: cluster.into(),
            ip: ips[at],
            ports: 2 * self.plan.ids_of(at).len(),
        };
        self.request_all((0..ips.len()).map(request).collect(), LAUNCH_TIMEOUT)?;
        let mut endpoints = Vec::new();
        for at in (0..self.plan.servers).map(|id| self.plan.machine_of(id)) {
            if let Some(DaemonMessage::Prepared { ports }) = &mut self.node_daemons[at].report
                && let Some(server) = ports.pop()
                && let Some(snapshotter) = ports.pop()
            {
                endpoints.push([server, snapshotter].map(|port| SocketAddr::new(ips[at], port)));
            } else {
                return Err(failure(self.name(at), "its node daemon sent too few ports").into());
            }
        }
        Ok(endpoints)
    }

    /// Chooses the IP address for each machine's servers, which is normally the address at which we
    /// reached its node daemon. If the cluster includes remote machines, though, they cannot reach
    /// a loopback address. We then replace it with the local address of our connection to one of
    /// those machines.
    fn server_ips(&self) -> io::Result<Vec<IpAddr>> {
        let streams = self
            .node_daemons
            .iter()
            .flat_map(|node_daemon| &node_daemon.connection)
            .map(Outgoing::stream);
        let ends = streams
            .filter_map(|stream| stream.addresses().transpose())
            .collect::<io::Result<Vec<_>>>()?;
        let outward = ends
            .iter()
            .find(|(_, far)| !is_local(*far))
            .map(|(near, _)| near.ip());
        let mut ips = Vec::new();
        for (_, far) in ends {
            match outward {
                Some(outward) if far.ip().is_loopback() => ips.push(outward),
                _ => ips.push(far.ip()),
            }
        }
        Ok(ips)
    }

    /// Sends each node daemon its request from `requests`, and waits for all replies.
    fn request_all(
        &mut self,
        requests: Vec<ControllerMessage>,
        timeout: Duration,
    ) -> Result<(), CliError> {
        for (node_daemon, request) in self.node_daemons.iter_mut().zip(requests) {
            node_daemon.report = None;
            let connection = node_daemon
                .connection
                .as_mut()
                .expect("all node daemons are connected");
            connection
                .send(&request)
                .map_err(|error| failure(&node_daemon.machine.name, error))?;
        }
        self.await_all(timeout, |node_daemon| node_daemon.report.is_some())
    }

    /// Waits until every node daemon either satisfies `is_done` or is gone. Fails if one is gone,
    /// if the timeout expires, or if we are interrupted.
    fn await_all(
        &mut self,
        timeout: Duration,
        is_done: fn(&NodeDaemon) -> bool,
    ) -> Result<(), CliError> {
        let deadline = Instant::now() + timeout;
        while self
            .node_daemons
            .iter()
            .any(|node_daemon| !is_done(node_daemon) && node_daemon.gone_reason.is_none())
        {
            let Some(event) = self.receive(deadline) else {
                break;
            };
            if let Some(event) = self.apply(event) {
                check_interruption(&event)?;
            }
        }
        self.check_none_gone()?;
        match self
            .node_daemons
            .iter()
            .find(|node_daemon| !is_done(node_daemon))
        {
            Some(late) => Err(failure(
                &late.machine.name,
                format_args!("no reply within {} s", timeout.as_secs()),
            )),
            None => Ok(()),
        }
    }

    /// Waits for the result of the servers' readiness check. We need no timeout here, because the
    /// check has its own.
    fn await_check(&mut self) -> Result<(), CliError> {
        loop {
            match self.next() {
                ControllerEvent::Checked(Ok(())) => return Ok(()),
                ControllerEvent::Checked(Err(problem)) => {
                    let place = |id| format!("{id} on {}", self.name(self.plan.machine_of(id)));
                    let places: Vec<String> = (0..self.plan.servers).map(place).collect();
                    let text = format!(
                        "the cluster (servers {}) does not work: {problem}",
                        places.join(", ")
                    );
                    return Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text));
                }
                event => {
                    check_interruption(&event)?;
                    self.check_none_gone()?;
                }
            }
        }
    }

    fn check_none_gone(&self) -> Result<(), CliError> {
        for node_daemon in &self.node_daemons {
            if let Some(reason) = &node_daemon.gone_reason {
                return Err(failure(&node_daemon.machine.name, reason));
            }
        }
        Ok(())
    }

    fn receive(&self, deadline: Instant) -> Option<ControllerEvent> {
        self.events
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            .ok()
    }

    /// Updates the node daemons' state from `event`. Returns the event if the caller may also need
    /// to act on it.
    fn apply(&mut self, event: ControllerEvent) -> Option<ControllerEvent> {
        match event {
            ControllerEvent::Launched(at, output) if at < self.node_daemons.len() => {
                self.follow(at, output)
            }
            ControllerEvent::Launched(..) => {}
            ControllerEvent::Connected(at, connection) => {
                self.node_daemons[at].connection = Some(connection)
            }
            ControllerEvent::Reported(at, report) => self.node_daemons[at].report = Some(report),
            ControllerEvent::Gone(at, ref reason) => {
                self.node_daemons[at].gone_reason = Some(reason.clone());
                return Some(event);
            }
            event => return Some(event),
        }
        None
    }

    /// Tells the node daemons to exit by shutting down our side of each connection. Then waits for
    /// them to close their side, which they do once they have cleaned up.
    fn stop_node_daemons(&mut self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            // Repeat the shutdown on every pass, because a node daemon may have connected in the
            // meantime.
            let living = self
                .node_daemons
                .iter()
                .filter(|node_daemon| node_daemon.gone_reason.is_none());
            let open: Vec<&Outgoing> = living
                .flat_map(|node_daemon| &node_daemon.connection)
                .collect();
            if open.is_empty() {
                return;
            }
            for connection in open {
                connection.stream().finish_writing();
            }
            let Some(event) = self.receive(deadline) else {
                return;
            };
            self.apply(event);
        }
    }

    /// Reaps the launcher processes, such as ssh, and kills any that don't exit in time. A launcher
    /// whose node daemon never connected may still be waiting for its machine. It has created
    /// nothing there, so we terminate it right away.
    fn stop_launchers(&mut self) {
        for node_daemon in &mut self.node_daemons {
            let Some(process) = &mut node_daemon.process else {
                continue;
            };
            drop(process.stdin.take());
            if node_daemon.connection.is_none() {
                let _ = kill_process(Pid::from_child(process), Signal::TERM);
            }
        }
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for process in self
            .node_daemons
            .iter_mut()
            .flat_map(|node_daemon| &mut node_daemon.process)
        {
            while matches!(process.try_wait(), Ok(None)) && Instant::now() < deadline {
                thread::sleep(POLL_INTERVAL);
            }
            // Both `kill` and `wait` are harmless if the process has already been reaped.
            if process.kill().is_ok() {
                let _ = process.wait();
            }
        }
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.stop_node_daemons();
        self.stop_launchers();
        // Normally the local node daemon removes the cluster's folder, but it may have been killed.
        self.plan.folder.remove_if_dead();
    }
}

/// Reads the addresses that a node daemon announces in `output`, and connects to the first one at
/// which it authenticates. Any further output is forwarded as events.
fn connect(
    at: usize,
    mut output: Output,
    keyring: &Keyring,
    events: &Sender<ControllerEvent>,
) -> Result<Incoming, ConnectError> {
    let addresses = output.addresses()?;
    let printed = events.clone();
    let forward = move || {
        for line in output {
            let _ = printed.send(ControllerEvent::Printed(at, line));
        }
    };
    thread::Builder::new()
        .name("output".into())
        .spawn(forward)
        .map_err(ConnectError::Thread)?;
    let mut errors = Vec::new();
    for address in addresses {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
        match stream.and_then(|stream| channel::connect(stream, keyring)) {
            Ok((outgoing, incoming)) => {
                let _ = events.send(ControllerEvent::Connected(at, outgoing));
                return Ok(incoming);
            }
            Err(error) => errors.push((address, error)),
        }
    }
    Err(ConnectError::Unreachable(errors))
}

/// Forwards a node daemon's replies as events until it fails or disconnects, and returns the
/// reason.
fn receive_reports(at: usize, mut incoming: Incoming, events: &Sender<ControllerEvent>) -> String {
    loop {
        match incoming.receive() {
            Ok(DaemonMessage::Failed { reason }) => return reason,
            Ok(report) => drop(events.send(ControllerEvent::Reported(at, report))),
            Err(error) => return format!("its node daemon has ended: {error}"),
        }
    }
}

/// Returns an error if `event` should abort the cluster's startup.
fn check_interruption(event: &ControllerEvent) -> Result<(), CliError> {
    match *event {
        ControllerEvent::Signal(Caught { signal, .. }) => {
            let text = CliError::from(LaunchError::Signal { signal }).to_string();
            Err(CliError::new(Exit::of_signal(signal), "interrupted", text))
        }
        ControllerEvent::Finished => Err(CliError::new(
            Exit::TRY_AGAIN,
            "interrupted",
            "the program cancelled the start",
        )),
        _ => Ok(()),
    }
}

fn failure(machine: &str, reason: impl std::fmt::Display) -> CliError {
    CliError::new(
        Exit::UNAVAILABLE,
        "unavailable",
        format!("the cluster did not start on {machine}: {reason}"),
    )
}
