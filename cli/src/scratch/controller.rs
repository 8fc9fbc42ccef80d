//! The controller's side of a scratch cluster: the start of all node daemons, and their end.
//!
//! Each machine has a thread that connects to its node daemon and receives its reports. All that
//! happens is an [`ControllerEvent`] for the main thread, so a signal ends any wait. Dropping the
//! [`Controller`] returns when all machines that reply are clean.

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Child;
use std::sync::mpsc::{Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use mcomp_net::is_local;
use rustix::process::{Pid, Signal, kill_process};

use super::channel::{self, ControllerMessage, DaemonMessage, Incoming, Outgoing, Side};
use super::launch_spec::{self, Launcher};
use super::launcher::{Machine, NoAnnouncement, Output};
use super::plan::{Endpoints, ScratchPlan};
use crate::exit::{CliError, Exit};
use crate::forward::Caught;
use crate::up::{LaunchError, NotReady, wait_for_servers};

/// Time limit for the start of all node daemons, and for their folders.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for the start of the servers. A node daemon has a shorter one, which depends on their
/// memory.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time limit for a connection to one address of a node daemon.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for the end of the node daemons, and then for that of their launchers.
const END_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An event for the main thread. A number is the position of a machine.
pub(super) enum ControllerEvent {
    /// The owner has started a node daemon, or has failed to.
    Launched(usize, Output),
    /// A node daemon has proved the secret.
    Connected(usize, Outgoing),
    Reported(usize, DaemonMessage),
    /// A node daemon has ended or cannot be reached, for this reason. No event of its connection
    /// follows.
    Gone(usize, String),
    /// A launcher or its node daemon has printed a line.
    Printed(usize, String),
    /// The servers work, or have this problem.
    Checked(Result<(), NotReady>),
    Signal(Caught),
    /// The job or the owner has ended.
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

/// The state of one machine.
struct NodeDaemon {
    machine: Machine,
    /// The launcher, if it is a child of this process.
    process: Option<Child>,
    connection: Option<Outgoing>,
    /// The reply to the last order.
    report: Option<DaemonMessage>,
    /// The reason for its end.
    gone_reason: Option<String>,
}

/// The node daemons of a cluster. The last one is that of this machine.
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

    /// The line for the stdin of the node daemons that the owner starts, if there are any.
    pub(super) fn launch_spec(&self) -> Option<String> {
        let is_needed = self
            .node_daemons
            .iter()
            .any(|node_daemon| node_daemon.machine.launcher == Launcher::Owner);
        is_needed.then(|| launch_spec::encode(Launcher::Owner, &self.keyring))
    }

    /// Name of a machine.
    pub(super) fn name(&self, machine: usize) -> &str {
        &self.node_daemons[machine].machine.name
    }

    /// Starts the cluster, and returns the path of its mcomp.cfg when it works.
    pub(super) fn start(&mut self) -> anyhow::Result<PathBuf> {
        self.launch()?;
        let endpoints = self.prepare()?;
        // A program can read the snapshots only on the machine of the master.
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

    /// Lets the node daemon of this machine kill the job if this process is killed.
    pub(super) fn watch(&mut self, job: Pid) {
        if let Some(connection) = self
            .node_daemons
            .last_mut()
            .and_then(|node_daemon| node_daemon.connection.as_mut())
        {
            // The end of that node daemon is an event of its own.
            let _ = connection.send(&ControllerMessage::Watch {
                pid: job.as_raw_pid(),
            });
        }
    }

    /// Waits for the next event that concerns the caller.
    pub(super) fn next(&mut self) -> ControllerEvent {
        loop {
            let event = self.events.recv().expect("this struct holds a sender");
            if let Some(event) = self.apply(event) {
                return event;
            }
        }
    }

    /// Connects to all node daemons. A failure waits for the other machines, because only a
    /// connection ends their node daemons at once.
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

    /// Starts the thread of a machine.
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

    /// Creates the folders, and returns the addresses of all servers. The name of the folder is
    /// unknown to any machine before.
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

    /// The address of each machine: the one at which its node daemon was reached. Other machines
    /// cannot reach loopback, so it is replaced by the address from which this machine reaches
    /// them.
    fn server_ips(&self) -> io::Result<Vec<IpAddr>> {
        let streams = self
            .node_daemons
            .iter()
            .flat_map(|node_daemon| &node_daemon.connection)
            .map(Outgoing::stream);
        let ends = streams
            .map(|stream| Ok((stream.local_addr()?, stream.peer_addr()?)))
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

    /// Sends an order to each node daemon, and waits for their reports.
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

    /// Waits until each node daemon is done or has left. Fails unless all are done.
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

    /// Waits for the check of the servers, which has a time limit of its own.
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

    /// Updates the state of the node daemons. Returns the event if it may concern the caller.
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

    /// Ends the connections, and waits until the node daemons close them.
    fn end_node_daemons(&mut self) {
        let deadline = Instant::now() + END_TIMEOUT;
        loop {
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
                // This fails only for a connection that has ended.
                let _ = connection.stream().shutdown(Shutdown::Write);
            }
            let Some(event) = self.receive(deadline) else {
                return;
            };
            self.apply(event);
        }
    }

    /// Reaps the launchers. Those without a connection may still wait for their machine, and have
    /// created nothing.
    fn end_launchers(&mut self) {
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
            // Both calls do nothing for a process that was reaped.
            if process.kill().is_ok() {
                let _ = process.wait();
            }
        }
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.end_node_daemons();
        self.end_launchers();
        // The node daemon of this machine may have been killed.
        self.plan.folder.remove_if_dead();
    }
}

/// Connects to the first announced address at which the node daemon proves the secret.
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
        match stream.and_then(|stream| channel::open(stream, keyring, Side::Controller)) {
            Ok((outgoing, incoming)) => {
                let _ = events.send(ControllerEvent::Connected(at, outgoing));
                return Ok(incoming);
            }
            Err(error) => errors.push((address, error)),
        }
    }
    Err(ConnectError::Unreachable(errors))
}

/// Passes the reports on, and returns the reason for the end of the node daemon.
fn receive_reports(at: usize, mut incoming: Incoming, events: &Sender<ControllerEvent>) -> String {
    loop {
        match incoming.receive() {
            Ok(DaemonMessage::Failed { reason }) => return reason,
            Ok(report) => drop(events.send(ControllerEvent::Reported(at, report))),
            Err(error) => return format!("its node daemon has ended: {error}"),
        }
    }
}

/// Fails if the event ends the start.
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
