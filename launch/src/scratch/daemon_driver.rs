//! A node daemon's side of its connections. It accepts the controller and subscribers, and passes
//! the controller's requests on to the daemon's other threads. It also turns events and timers into
//! the inputs of the [`DaemonLifecycle`], and carries out its actions.
//!
//! The driver has one thread, which never waits for the snapshot folder, and for a peer only in its
//! last action. Each listener, each connection to the controller, each subscription and the save
//! have their own.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::{Backoff, Cancellation, in_effect};
use mcomp_process::spawn_thread;
use mcomp_snapshot::{FinalPause, SnapshotError, create_for_job, find_lost_majority};
use mcomp_wire::timeouts::DISMISSAL_TIMEOUT;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, statat};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::SIGHUP;

use super::channel::{
    Acceptor, CONNECT_TIMEOUT, Caller, Channel, ControllerMessage, Disconnect, Inbox, Incoming,
    Numbered, OrphanPlan, Outbox, Outgoing,
};
use super::daemon_lifecycle::{Action, Contact, DaemonLifecycle, Input, Memory, Peer, Timer};
use super::status::{self, Publisher, Status};
use super::{batch, snapshots};
use crate::up::ProcessEvent;

/// How much longer than the controller we wait for an outage to end, so that its last attempt to
/// connect still finds us.
const RECONNECT_TIME: Duration = Duration::from_secs(15);
/// We give up after this many outage timeouts without progress, which is an hour.
const STALL_FACTOR: u32 = 12;
/// Those two timeouts after SIGTERM.
const OUTAGE_AFTER_SIGTERM: Duration = Duration::from_secs(5);
const STALL_AFTER_SIGTERM: Duration = Duration::from_secs(60);
/// The delays between attempts to save.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// How often we tell our subscribers about the progress of a save.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two attempts to subscribe to a peer.
const SUBSCRIBE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a silent controller's own node daemon checks whether it has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// How many handshakes can run at once. Only those who know a token can start one.
const HANDSHAKES_MAX: usize = 64;

/// An event for the driver. We identify a connection to the controller by the thread that reads it.
pub(super) enum DaemonEvent {
    Connected(ThreadId, Outgoing),
    Request(Numbered<ControllerMessage>),
    Disconnected(ThreadId, Disconnect),
    /// The servers are about to start with this configuration.
    Configured(Box<Config>),
    /// One of our own servers has lost its memory.
    ServerLost(u32),
    Sigterm,
    /// The status of the peer with this index, or why we don't have it.
    Peer(usize, Result<Status, Disconnect>),
    /// Our running save has sent its nth report of progress.
    Progress(u64),
    Saved(Result<(), SnapshotError>),
}

/// A task for the thread that maintains the cluster's files while the servers run.
pub(super) enum Upkeep {
    /// The servers are ready, so the controller needs no more reports of their progress.
    Started,
    /// Tell this machine's programs that these servers are lost.
    Lost(Vec<u32>),
    /// Whether we are connected to the controller, which `mcomp scratch --list` needs to know.
    HasController(bool),
    /// Our batch job is ending, so SIGKILL can come at any time. SIGTERM came at this time, if it
    /// has come.
    Leave(Option<Instant>),
    Stop,
}

/// What the threads that accept connections need.
#[derive(Clone)]
pub(super) struct Connections {
    pub(super) channel: Channel,
    pub(super) publisher: Publisher,
    pub(super) events: Sender<DaemonEvent>,
}

impl Connections {
    /// Serves the callers of `listener` until this process exits.
    pub(super) fn listen(&self, listener: TcpListener) -> io::Result<()> {
        let mut acceptor = Acceptor::new(vec![listener], &self.channel)?;
        let connections = self.clone();
        // Each running handshake holds a reference.
        let handshakes = Arc::new(());
        let accept_all = move || {
            loop {
                for (caller, socket) in acceptor.poll(None) {
                    // A caller that we drop tries again.
                    if Arc::strong_count(&handshakes) <= HANDSHAKES_MAX {
                        let connections = connections.clone();
                        let handshake = Arc::clone(&handshakes);
                        let serve = move || connections.serve(caller, socket, handshake);
                        let _ = spawn_thread("connection", serve);
                    }
                }
            }
        };
        spawn_thread("accept", accept_all).map(drop)
    }

    fn serve(&self, caller: Caller, socket: TcpStream, handshake: Arc<()>) {
        let Ok((outgoing, incoming)) = self.channel.accept(socket) else {
            return;
        };
        drop(handshake);
        match caller {
            Caller::Controller => self.serve_controller(outgoing, incoming),
            Caller::Subscriber => self.publisher.add(outgoing),
        }
    }

    /// Turns one of the controller's connections into events.
    pub(super) fn serve_controller(&self, outgoing: Outgoing, mut incoming: Incoming) {
        let id = thread::current().id();
        let _ = self.events.send(DaemonEvent::Connected(id, outgoing));
        let disconnect = loop {
            match incoming.receive() {
                Ok(request) => drop(self.events.send(DaemonEvent::Request(request))),
                Err(disconnect) => break disconnect,
            }
        };
        let _ = self.events.send(DaemonEvent::Disconnected(id, disconnect));
    }
}

/// How the driver reaches the controller, and the node daemon's other threads.
pub(super) struct Recipients {
    pub(super) controller: Outbox,
    /// Takes the requests that start the cluster.
    pub(super) main: Sender<ControllerMessage>,
    pub(super) supervisor: Sender<ProcessEvent>,
    pub(super) upkeep: Sender<Upkeep>,
}

pub(super) struct DaemonDriver {
    connections: Connections,
    recipients: Recipients,
    /// Whether the controller is our parent, and holds the other end of our stdin.
    is_beside_controller: bool,
    lifecycle: DaemonLifecycle,
    status: Status,
    timers: HashMap<Timer, Instant>,
    inbox: Inbox,
    current_connection: Option<ThreadId>,
    /// The PID of the user's command and its folder in /proc, if we must kill it.
    job: Option<(Pid, File)>,
    config: Option<Config>,
    plan: Option<OrphanPlan>,
    pause: Option<FinalPause>,
    /// The controller's lock on the snapshot folder.
    folder_lock: Option<OwnedFd>,
    /// Our own request for that lock, while we save after the controller's exit.
    queued_lock: Option<Sender<()>>,
    /// For each of the plan's machines, its state and the progress that it has reported.
    peers: Vec<(Peer, u64)>,
    lost_servers: BTreeSet<u32>,
    /// The most reports of progress that one of our attempts has sent. Repeating the same failure
    /// is no progress.
    best_progress: u64,
    next_progress_at: Instant,
    backoff: Backoff,
    sigterm_at: Option<Instant>,
    /// The `sigterm_at` of our last [`Upkeep::Leave`], if we have sent one.
    left_after: Option<Option<Instant>>,
}

impl DaemonDriver {
    pub(super) fn new(
        connections: Connections,
        recipients: Recipients,
        is_beside_controller: bool,
    ) -> DaemonDriver {
        DaemonDriver {
            connections,
            recipients,
            is_beside_controller,
            lifecycle: DaemonLifecycle::new(),
            status: Status::default(),
            timers: HashMap::new(),
            inbox: Inbox::default(),
            current_connection: None,
            job: None,
            config: None,
            plan: None,
            pause: None,
            folder_lock: None,
            queued_lock: None,
            peers: Vec::new(),
            lost_servers: BTreeSet::new(),
            best_progress: 0,
            next_progress_at: Instant::now(),
            backoff: BACKOFF,
            sigterm_at: None,
            left_after: None,
        }
    }

    /// Handles events until this process exits, which also releases the folder's lock. Events that
    /// have already arrived precede an expired timer, in case we were suspended.
    pub(super) fn run(mut self, events: &Receiver<DaemonEvent>) {
        loop {
            let first = self.timers.iter().min_by_key(|(_, at)| **at);
            let first = first.map(|(timer, at)| (*timer, *at));
            let mut timeout = first.map_or(IDLE_TIMEOUT, |(_, at)| {
                at.saturating_duration_since(Instant::now())
            });
            // A controller that is killed with unread messages resets its connections.
            if self.is_beside_controller && self.lifecycle.contact() == Contact::Silent {
                if has_stdin_hung_up() {
                    self.handle(Input::ControllerExited);
                    continue;
                }
                timeout = timeout.min(EXIT_POLL_INTERVAL);
            }
            if let Ok(event) = events.recv_timeout(timeout) {
                self.on_event(event);
            } else if let Some((timer, at)) = first
                && at <= Instant::now()
            {
                self.timers.remove(&timer);
                self.handle(Input::Expired(timer));
            }
        }
    }

    fn on_event(&mut self, event: DaemonEvent) {
        match event {
            DaemonEvent::Connected(id, outgoing) => {
                self.current_connection = Some(id);
                self.recipients.controller.attach(outgoing);
                self.handle(Input::Connected);
            }
            DaemonEvent::Request(numbered) => {
                if let Some(request) = self.inbox.admit(numbered) {
                    self.on_request(request);
                }
            }
            DaemonEvent::Disconnected(id, _) if Some(id) != self.current_connection => {}
            DaemonEvent::Disconnected(_, Disconnect::Outage(_)) => self.handle(Input::Disconnected),
            DaemonEvent::Disconnected(_, Disconnect::Exited(_)) => {
                self.handle(Input::ControllerExited);
            }
            DaemonEvent::Configured(config) => self.config = Some(*config),
            DaemonEvent::ServerLost(id) => {
                self.lost_servers.insert(id);
                self.assess_memory();
            }
            DaemonEvent::Sigterm => {
                self.sigterm_at = Some(Instant::now());
                self.handle(Input::Sigterm);
            }
            DaemonEvent::Peer(index, status) => self.on_peer(index, status),
            DaemonEvent::Progress(reports) => self.on_progress(reports),
            DaemonEvent::Saved(Ok(())) => self.handle(Input::Saved),
            DaemonEvent::Saved(Err(error)) => {
                if snapshots::is_memory_unusable(&error) {
                    self.handle(Input::Memory(Memory::Lost));
                }
                self.handle(Input::SaveFailed);
            }
        }
    }

    fn on_request(&mut self, request: ControllerMessage) {
        match request {
            ControllerMessage::Prepare { .. } | ControllerMessage::Start { .. } => {
                let _ = self.recipients.main.send(request);
            }
            ControllerMessage::SaveIfOrphaned(plan) => {
                if self.is_beside_controller {
                    self.folder_lock = snapshots::receive_lock(io::stdin());
                }
                self.peers = vec![(Peer::Unknown, 0); plan.machines.len()];
                let input = Input::MustSave {
                    machines: plan.machines.len(),
                    own_index: plan.own_index,
                };
                self.plan = Some(plan);
                self.handle(input);
            }
            ControllerMessage::Watch { pid } => {
                let open = |pid| Some((pid, File::open(format!("/proc/{pid}")).ok()?));
                self.job = pid.and_then(Pid::from_raw).and_then(open);
            }
            ControllerMessage::Revive => self.perform(Action::Revive),
            ControllerMessage::Lost { servers } => {
                self.lost_servers.extend(&servers);
                let _ = self.recipients.upkeep.send(Upkeep::Lost(servers.clone()));
                self.status.lost_servers = servers;
                self.publish();
                self.assess_memory();
            }
            ControllerMessage::Dismiss => self.handle(Input::Dismissed),
        }
    }

    fn on_peer(&mut self, index: usize, status: Result<Status, Disconnect>) {
        let (earlier, earlier_progress) = self.peers[index];
        let (peer, progress) = match status {
            Ok(status) if status.has_saved => (Peer::Saved, status.progress),
            Ok(status) => (Peer::Running(status.contact), status.progress),
            Err(Disconnect::Exited(_)) => (Peer::Gone, earlier_progress),
            Err(Disconnect::Outage(_)) => (Peer::Unreachable, earlier_progress),
        };
        self.peers[index] = (peer, progress);
        if progress > earlier_progress {
            self.handle(Input::Progress);
        }
        if peer != earlier {
            self.assess_memory();
            self.handle(Input::Peer(index, peer));
        }
    }

    fn on_progress(&mut self, reports: u64) {
        if reports <= self.best_progress {
            return;
        }
        self.best_progress = reports;
        self.handle(Input::Progress);
        if Instant::now() >= self.next_progress_at {
            self.next_progress_at = Instant::now() + PROGRESS_INTERVAL;
            self.status.progress = reports;
            self.publish();
        }
    }

    fn assess_memory(&mut self) {
        let Some(config) = &self.config else { return };
        let Some(plan) = &self.plan else { return };
        let needs_any_of = |missing: &[Peer]| {
            let mut servers = self.lost_servers.clone();
            for ((_, ids), (peer, _)) in plan.machines.iter().zip(&self.peers) {
                if missing.contains(peer) {
                    servers.extend(ids);
                }
            }
            find_lost_majority(config, |id| servers.contains(&id)).is_some()
        };
        let memory = if needs_any_of(&[Peer::Gone, Peer::Saved]) {
            Memory::Lost
        } else if needs_any_of(&[Peer::Gone, Peer::Saved, Peer::Unreachable]) {
            Memory::Unreachable
        } else {
            Memory::Reachable
        };
        self.handle(Input::Memory(memory));
    }

    fn handle(&mut self, input: Input) {
        let actions = self.lifecycle.handle(input);
        let contact = self.lifecycle.contact();
        if contact != self.status.contact {
            let task = Upkeep::HasController(contact == Contact::Connected);
            let _ = self.recipients.upkeep.send(task);
        }
        self.status.contact = contact;
        self.publish();
        if contact == Contact::Exited {
            self.kill_job();
        }
        // The controller normally removes the cluster before a batch system kills it. Such a system
        // also ends the job when the controller, its main process, has exited.
        let fears_sigkill = match contact {
            Contact::Connected | Contact::Silent => false,
            Contact::TimedOut => self.sigterm_at.is_some(),
            Contact::Exited => self.sigterm_at.is_some() || batch::job_id().is_some(),
        };
        if fears_sigkill && self.left_after != Some(self.sigterm_at) {
            self.left_after = Some(self.sigterm_at);
            let _ = self.recipients.upkeep.send(Upkeep::Leave(self.sigterm_at));
        }
        for action in actions {
            self.perform(action);
        }
    }

    fn publish(&self) {
        self.connections.publisher.publish(&self.status);
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Start(timer) => {
                let at = Instant::now() + self.duration_of(timer);
                self.timers.insert(timer, at);
            }
            Action::Subscribe => self.subscribe(),
            Action::Revive => drop(self.recipients.supervisor.send(ProcessEvent::Revive)),
            Action::PauseWrites => self.pause_writes(),
            Action::ResumeWrites => self.pause = None,
            Action::Save { delays_restart } => self.save(delays_restart),
            Action::ReleaseLock => {
                self.folder_lock = None;
                self.queued_lock = None;
            }
            Action::CleanUp { has_saved } => {
                if has_saved && let Some(pause) = self.pause.take() {
                    pause.keep_for(DISMISSAL_TIMEOUT).log();
                }
                self.status.has_saved = has_saved;
                self.publish();
                self.kill_job();
                let stop = ProcessEvent::Signal { signal: SIGHUP };
                let _ = self.recipients.supervisor.send(stop);
            }
        }
    }

    fn duration_of(&mut self, timer: Timer) -> Duration {
        let outage = self.connections.channel.outage_timeout;
        match (timer, self.sigterm_at) {
            (Timer::Outage, None) => outage + RECONNECT_TIME.min(outage),
            (Timer::Outage, Some(_)) => OUTAGE_AFTER_SIGTERM,
            (Timer::Stall, None) => outage * STALL_FACTOR,
            (Timer::Stall, Some(_)) => STALL_AFTER_SIGTERM,
            (Timer::Retry, None) => self.backoff.next_delay(),
            (Timer::Retry, Some(_)) => Duration::from_millis(500),
        }
    }

    /// Kills the user's command if it is still running. In a normal shutdown it has already exited,
    /// and its PID may have been reused. We detect that through the /proc/PID directory that we
    /// opened earlier, which becomes empty once the process is gone. A pidfd would need Linux 5.3.
    fn kill_job(&mut self) {
        if let Some((pid, folder)) = self.job.take()
            && statat(folder, "stat", AtFlags::empty()).is_ok()
        {
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    fn subscribe(&self) {
        let Some(plan) = &self.plan else { return };
        for (index, &(address, _)) in plan.machines.iter().enumerate() {
            if plan.own_index == Some(index) {
                continue;
            }
            let connections = self.connections.clone();
            let follow = move || follow_peer(&connections, index, address);
            if let Err(error) = spawn_thread("peer", follow) {
                let event = DaemonEvent::Peer(index, Err(error.into()));
                let _ = self.connections.events.send(event);
            }
        }
    }

    fn pause_writes(&mut self) {
        let Some(config) = &self.config else { return };
        // We must be able to pause and to save whatever happens to the secret's file.
        let keyring = self.connections.channel.keyring.clone();
        in_effect::set(config.secret_file().map(|path| (path.to_owned(), keyring)));
        self.pause = Some(FinalPause::begin(config));
    }

    fn save(&mut self, delays_restart: bool) {
        let Some(config) = self.config.clone() else {
            return;
        };
        let Some(plan) = self.plan.clone() else {
            return;
        };
        // The controller's machine normally holds the lock, but it might be killed too.
        if delays_restart && self.queued_lock.is_none() {
            self.queued_lock = Some(snapshots::queue_for_lock(plan.folder.clone()));
        }
        let events = self.connections.events.clone();
        let pause_start = self.pause.as_ref().map(FinalPause::start);
        let save = move || {
            let _sign =
                delays_restart.then(|| snapshots::ask_successor_to_wait(plan.folder.clone()));
            if let Some(start) = pause_start {
                start.wait();
            }
            let mut reports = 0;
            let progress = &mut |_| {
                reports += 1;
                let _ = events.send(DaemonEvent::Progress(reports));
            };
            let result = create_for_job(
                &config,
                plan.occasion,
                plan.baseline,
                &Cancellation::default(),
                progress,
                &mut drop,
            );
            let _ = events.send(DaemonEvent::Saved(result.map(drop)));
        };
        if let Err(error) = spawn_thread("save", save) {
            let failed = DaemonEvent::Saved(Err(SnapshotError::Thread(error)));
            let _ = self.connections.events.send(failed);
        }
    }
}

/// Reports each status of the peer with this index, until it has exited.
fn follow_peer(connections: &Connections, index: usize, address: SocketAddr) {
    let report = |status| drop(connections.events.send(DaemonEvent::Peer(index, status)));
    // A peer can turn us away for a moment, while all others are subscribing too.
    let mut reached_at = Instant::now();
    loop {
        let began = Instant::now();
        match status::subscribe(&connections.channel, address, CONNECT_TIMEOUT) {
            // However this connection ends, the next attempt tells us whether the peer is gone.
            Ok((status, mut incoming)) => {
                report(Ok(status));
                while let Ok(status) = incoming.receive() {
                    report(Ok(status));
                }
                reached_at = Instant::now();
            }
            Err(exited @ Disconnect::Exited(_)) => return report(Err(exited)),
            Err(outage) if reached_at.elapsed() >= CONNECT_TIMEOUT => report(Err(outage)),
            Err(_) => {}
        }
        thread::sleep(SUBSCRIBE_INTERVAL.saturating_sub(began.elapsed()));
    }
}

fn has_stdin_hung_up() -> bool {
    let stdin = io::stdin();
    let mut polled = [PollFd::new(&stdin, PollFlags::HUP)];
    poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
