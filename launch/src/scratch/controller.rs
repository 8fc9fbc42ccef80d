//! The controller of a scratch cluster, which starts a node daemon on every machine and shuts them
//! all down again.
//!
//! Each machine gets a thread that connects to its node daemon and receives its replies. These
//! threads, and the signal handler, send a [`ControllerEvent`] to the main thread through one
//! channel, so a signal can interrupt any wait. Dropping the [`Controller`] blocks until every
//! responsive machine has cleaned up.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::Child;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::{Backoff, is_local};
use mcomp_snapshot::{SnapshotError, create_exit_snapshot, find_lost_majority};
use mcomp_wire::Status;
use mcomp_wire::control::ExitSnapshot;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::batch::{self, Sigterm};
use super::channel::{self, ControllerMessage, DaemonMessage, Incoming, Outgoing};
use super::launch_spec::{LaunchSpec, Launcher, RunningCluster};
use super::launcher::{self, Machine, NoAnnouncement, Output};
use super::options::ScratchOptions;
use super::plan::{Endpoints, ScratchPlan};
use super::snapshots::Snapshots;
use crate::Error;
use crate::forward;
use crate::interrupt::{self, Caught, Guard, Response};
use crate::up::{LaunchError, RespawnReport, wait_for_servers};

/// Timeout for launching all node daemons, and again for them to create their folders.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for starting the servers. This is only a backstop, because each node daemon applies a
/// shorter timeout based on the size of its servers' memory.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for connecting to one of a node daemon's addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long we keep retrying a node daemon that drops or ignores our connections, which can happen
/// while other users flood its port. The node daemon itself waits only 20 s for us to connect.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long before the batch system's SIGKILL we start to remove the cluster.
const CLEANUP_TIME: Duration = Duration::from_secs(3);
/// How long after the job's exit we still attribute a signal to the end of the job. Ctrl-C sends
/// SIGINT to both the job and us, and we might see the job exit before we see our own signal. That
/// late signal must not be mistaken for a second Ctrl-C, which would cancel the exit snapshot.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);
/// How long after a process's restart we blame a failed exit snapshot on that restart, and try
/// again. The servers might have to elect a leader first.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
const SAVE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delays between attempts while we wait for the user to fix a problem such as a full disk.
const SAVE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// How many attempts in a row we blame on restarts before we report the failure. The exit snapshot
/// itself might be killing a process, by using too much memory.
const SAVE_ATTEMPTS_MAX: u32 = 40;
/// How long we wait for the node daemons to restart their processes, before we report that the exit
/// snapshot has failed or try it again.
const REVIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long we wait for the node daemons to clean up at shutdown. The processes that launched them,
/// such as ssh, then get another `EXIT_TIMEOUT` to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the main thread has to react to Ctrl-C before we terminate the process. The daemons
/// that we started on each machine then remove the temporary cluster by themselves.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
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
    /// A server or snapshot process has died, as the text describes.
    Died(usize, String),
    /// A process keeps dying, so the job must end with [`Controller::failure`].
    Failed,
    /// A node daemon has replied to [`ControllerMessage::Revive`], with the IDs of the servers
    /// whose memory has been deleted.
    Revived(usize, Vec<u32>),
    /// The work that [`Controller::in_background`] started has finished.
    WorkDone,
    Signal(Caught),
    /// The program that owns the cluster has received SIGTERM.
    OwnerTerminated,
    /// The program that owns the cluster has done its work, without a signal or an error.
    OwnerSucceeded,
    /// The batch system is about to kill our job. We must start to remove the cluster at the given
    /// instant, shortly before the SIGKILL.
    CleanupScheduled(Instant),
    /// Whether the batch system could tell us if SIGKILL will follow the latest SIGTERM.
    SigtermExplained(bool),
    /// We have removed the cluster, because the batch system is about to kill us.
    OutOfTime,
    /// The cluster is no longer needed, because the user's job or the owning program has finished.
    Finished,
}

/// A SIGTERM that one of the job's processes has received.
struct ReceivedSigterm {
    arrived: Instant,
    /// Whether this is probably our own SIGTERM, which the job has passed back to us.
    is_echo: bool,
}

/// Why the controller has no connection to a node daemon.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    NoAnnouncement(#[from] NoAnnouncement),
    #[error(transparent)]
    Thread(io::Error),
    #[error(
        "cannot connect to {}: allow TCP between the machines, or choose another network with \
         interface= (--interface)",
        describe_attempts(.0)
    )]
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
    /// The child process (for example, ssh) through which we started the node daemon. `None` if we
    /// didn't start the daemon.
    process: Option<Child>,
    connection: Option<Outgoing>,
    /// The node daemon's reply to our latest request, once it has arrived.
    report: Option<DaemonMessage>,
    /// Why the node daemon is gone, or `None` as long as it is still there.
    gone_reason: Option<String>,
}

/// A scratch cluster that is ready for the job.
pub(super) struct Started {
    pub(super) config: Config,
    /// The snapshot file that the cluster has loaded, if any.
    pub(super) resumed: Option<PathBuf>,
    /// Messages about the cluster's snapshots, to be shown to the user.
    pub(super) notes: Vec<String>,
    /// The line that a Dask or Ray worker writes to the stdin of a new node daemon, to make that
    /// daemon join this cluster. It contains the cluster's secret.
    pub(super) join_spec: String,
}

/// Starts and stops the node daemons of a scratch cluster. The last entry in `node_daemons` is
/// always the one on this machine.
pub(super) struct Controller {
    plan: ScratchPlan,
    keyring: Keyring,
    node_daemons: Vec<NodeDaemon>,
    sender: Sender<ControllerEvent>,
    events: Receiver<ControllerEvent>,
    /// Events that arrived while we were stopping the node daemons. [`Controller::next`] returns
    /// them before any new events.
    deferred: VecDeque<ControllerEvent>,
    /// Sends each SIGTERM to a background thread, which asks the batch system whether the signal is
    /// only a warning or will be followed by SIGKILL.
    sigterms: Sender<ReceivedSigterm>,
    /// When we must start to remove the cluster, in order to finish before the batch system's
    /// SIGKILL. `None` unless we know that a SIGKILL is coming.
    cleanup_at: Option<Instant>,
    is_out_of_time: bool,
    /// Whether SIGKILL might come at any time. It would leave the memory behind, so we must not
    /// wait for the user to make room for the exit snapshot.
    is_kill_unpredictable: bool,
    /// Whether any of the job's processes has received SIGTERM, as far as we know.
    is_terminating: bool,
    /// When we first sent SIGTERM to the job, because the cluster had failed.
    terminated_job_at: Option<Instant>,
    /// Whether we have received any signal, which might have cut the job's work short.
    was_signaled: bool,
    finished_at: Option<Instant>,
    /// When a node daemon last restarted one of its processes.
    restarted_at: Option<Instant>,
    /// Why a node daemon has most recently given up on one of its processes.
    failure: Option<String>,
    /// Whether we are about to exit, and are only waiting for the temporary cluster to be removed.
    is_exiting: bool,
    signals: Option<Guard>,
}

impl Controller {
    /// Validates `options`, and plans the cluster without starting any process.
    pub(super) fn new(options: &ScratchOptions) -> Result<Controller, Error> {
        let machines = launcher::machines(options)?;
        let plan = ScratchPlan::new(options, machines.len(), Snapshots::find(options)?)?;
        let (sender, events) = mpsc::channel();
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
        let (sigterms, received) = mpsc::channel();
        let scheduled = sender.clone();
        thread::Builder::new()
            .name("batch".into())
            .spawn(move || schedule_cleanup(&received, &scheduled))?;
        Ok(Controller {
            sigterms,
            deferred: VecDeque::new(),
            cleanup_at: None,
            is_out_of_time: false,
            is_kill_unpredictable: false,
            is_terminating: false,
            terminated_job_at: None,
            was_signaled: false,
            finished_at: None,
            restarted_at: None,
            failure: None,
            is_exiting: false,
            signals: None,
            plan,
            keyring: Keyring::random()?,
            node_daemons,
            sender,
            events,
        })
    }

    /// Catches signals from now on, and turns them into events.
    pub(super) fn catch_signals(&mut self) -> Result<(), Error> {
        let events = self.sender();
        let guard = forward::catch(move |caught| {
            // Sending can only fail if the process is already exiting.
            let _ = events.send(ControllerEvent::Signal(caught));
            // Only SIGINT starts the termination timeout. Batch schedulers send other signals
            // repeatedly as warnings, and terminating on one of those would lose the snapshot that
            // we take when the user's command exits.
            if caught.signal == SIGINT {
                Response::Deferred(RECEIVE_TIMEOUT)
            } else {
                Response::Handled
            }
        });
        let guard = guard.map_err(|error| Error::system("listen for signals", error))?;
        self.signals = Some(guard.until_exit());
        Ok(())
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
        is_needed.then(|| self.spec_for(Launcher::Owner, 0).encode())
    }

    fn spec_for(&self, launcher: Launcher, machine: usize) -> LaunchSpec {
        LaunchSpec::new(launcher, self.plan.network_of(machine), &self.keyring)
    }

    /// Returns the name of the machine at index `machine` in `node_daemons`.
    pub(super) fn name(&self, machine: usize) -> &str {
        &self.node_daemons[machine].machine.name
    }

    /// Starts the cluster, waits until it is ready, and loads the snapshot to resume from.
    pub(super) fn start(&mut self) -> Result<Started, Error> {
        self.launch()?;
        let (endpoints, probe_addresses) = self.prepare()?;
        self.fit_size()?;
        // One server, the snapshot master, stores the snapshot files on its machine, and programs
        // can only read them there. So we prefer a server on this machine for that role.
        let master = endpoints
            .iter()
            .position(|[server, _]| is_local(*server))
            .unwrap_or(0);
        let text = self.plan.text(&endpoints, master as u32);
        let config = self.plan.parse(&text)?;
        let requests = (0..self.node_daemons.len()).map(|at| ControllerMessage::Start {
            config: text.clone(),
            ids: self.plan.ids_of(at),
            shared_key: self.plan.snapshots.shared_key.clone(),
        });
        self.request_all(requests.collect(), START_TIMEOUT)?;
        self.await_servers(&config)?;

        let mut join_spec = self.spec_for(Launcher::Owner, 0);
        join_spec.running = Some(RunningCluster {
            name: config.name().to_owned(),
            config: text,
            probe_addresses,
        });
        let mut started = Started {
            config,
            resumed: None,
            notes: self.plan.snapshots.notes.clone(),
            join_spec: join_spec.encode(),
        };
        self.plan.snapshots.remember_key();
        if let Some(resume) = self.plan.snapshots.resume.take() {
            started.resumed = Some(resume.path().to_owned());
            let config = started.config.clone();
            let load = move || resume.run(&config);
            self.in_background(load, Controller::check_start)??;
        }
        match self.failure() {
            Some(error) => Err(error),
            None => Ok(started),
        }
    }

    /// Whether we take an exit snapshot when the job ends. We do if the user gave a snapshot
    /// folder.
    pub(super) fn saves_at_exit(&self) -> bool {
        self.plan.snapshots.folder.is_some()
    }

    /// Whether the snapshot folder has another key than when the cluster started.
    pub(super) fn has_new_key(&self) -> bool {
        self.plan.snapshots.has_new_key()
    }

    /// Takes the cluster's exit snapshot and returns its path, or returns `None` if the user gave
    /// no snapshot folder. Ctrl-C cancels the snapshot. SIGTERM doesn't, because SIGTERM is usually
    /// the very reason why we are saving.
    ///
    /// `is_clean` says that the job has reported success and left no process running. The snapshot
    /// is then marked as finished, unless we have seen a signal or the cluster has failed.
    ///
    /// If an attempt fails although the memory is intact, `should_wait` gets the kind of the
    /// error and its message, and decides whether we try again later.
    pub(super) fn save(
        &mut self,
        config: &Config,
        is_clean: bool,
        should_wait: impl FnMut(&'static str, &str) -> bool,
    ) -> Result<Option<PathBuf>, Error> {
        if !self.saves_at_exit() {
            return Ok(None);
        }
        // A job that handles a signal can exit before we have looked at our own copy of it.
        while self.next_before(Instant::now()).is_some() {}
        let is_disturbed = self.was_signaled || self.is_terminating || self.failure.is_some();
        let exit = self.plan.snapshots.exit_snapshot(is_clean && !is_disturbed);
        let earlier_failure = self.failure.clone();
        let error = match self.save_with_retries(config, exit, should_wait) {
            Ok(path) => return Ok(Some(path)),
            Err(error) => error,
        };
        let mut text = format!(
            "no snapshot was saved at the end of the job, so a resume would miss its latest \
             changes: {error}"
        );
        if self.failure != earlier_failure
            && let Some(failure) = &self.failure
        {
            text += &format!("; {failure}");
        }
        let (exit_code, kind) = error.exit_code_and_kind();
        Err(Error::Caused {
            exit_code,
            kind,
            text,
        })
    }

    /// Takes the exit snapshot. If that fails, we have the node daemons start every dead process.
    /// We then try again if a restart explains the failure, or if waiting can still save the
    /// memory.
    fn save_with_retries(
        &mut self,
        config: &Config,
        exit: ExitSnapshot,
        mut should_wait: impl FnMut(&'static str, &str) -> bool,
    ) -> Result<PathBuf, Error> {
        let mut attempts = 1;
        let mut backoff = SAVE_BACKOFF;
        loop {
            self.check_time()?;
            let began = Instant::now();
            let is_last = self.is_kill_unpredictable;
            let own_config = config.clone();
            let folder = self.plan.folder.clone();
            let create = move || {
                folder.await_repair();
                create_exit_snapshot(&own_config, exit)
            };
            let error = match self.in_background(create, Controller::check_save)? {
                Ok(path) => return Ok(path),
                Err(error) => error,
            };
            let lost_servers = self.revive()?;
            let is_intact = find_lost_majority(config, |id| lost_servers.contains(&id)).is_none();
            let is_recovering = self
                .restarted_at
                .is_some_and(|at| began < at + RECOVERY_TIME);
            if is_recovering && attempts < SAVE_ATTEMPTS_MAX {
                attempts += 1;
                backoff = SAVE_BACKOFF;
                self.pause_saving(SAVE_RETRY_DELAY)?;
            } else {
                let mut reason = error.to_string();
                if let Some(failure) = &self.failure {
                    reason += &format!("; {failure}");
                }
                if is_last
                    || !is_worth_waiting(&error, is_intact)
                    || !should_wait(error.kind(), &reason)
                {
                    return Err(error.into());
                }
                attempts = 1;
                self.pause_saving(backoff.next_delay())?;
            }
        }
    }

    /// Waits for `delay` before the next attempt at an exit snapshot. If the job is about to be
    /// killed, we wait only briefly.
    fn pause_saving(&mut self, delay: Duration) -> Result<(), Error> {
        let retry_at = Instant::now() + delay;
        loop {
            let step_end = Instant::now() + SAVE_RETRY_DELAY;
            while let Some(event) = self.next_before(step_end) {
                self.check_save(&event)?;
            }
            let is_urgent = self.is_kill_unpredictable || self.cleanup_at.is_some();
            if is_urgent || Instant::now() >= retry_at {
                return Ok(());
            }
        }
    }

    /// Asks the node daemons to start their dead processes, and waits until they have tried.
    /// Returns the IDs of the servers that have lost their memory, or their machine.
    fn revive(&mut self) -> Result<Vec<u32>, Error> {
        let mut awaited = Vec::new();
        for (at, node_daemon) in self.node_daemons.iter_mut().enumerate() {
            if node_daemon.gone_reason.is_none()
                && let Some(connection) = &mut node_daemon.connection
                && connection.send(&ControllerMessage::Revive).is_ok()
            {
                awaited.push(at);
            }
        }
        // A machine that is still connected but doesn't reply might have all of its memory.
        let mut lost_servers = Vec::new();
        let deadline = Instant::now() + REVIVE_TIMEOUT;
        while !awaited.is_empty()
            && let Some(event) = self.next_before(deadline)
        {
            self.check_save(&event)?;
            if let ControllerEvent::Revived(at, ids) = &event {
                let own_ids = self.plan.ids_of(*at).into_iter();
                lost_servers.extend(own_ids.filter(|id| ids.contains(id)));
            }
            if let ControllerEvent::Revived(at, _) | ControllerEvent::Gone(at, _) = event {
                awaited.retain(|other| *other != at);
            }
        }
        for (at, node_daemon) in self.node_daemons.iter().enumerate() {
            if node_daemon.gone_reason.is_some() {
                lost_servers.extend(self.plan.ids_of(at));
            }
        }
        Ok(lost_servers)
    }

    /// Returns an error if the exit snapshot must be abandoned after `event`.
    fn check_save(&self, event: &ControllerEvent) -> Result<(), Error> {
        match event {
            ControllerEvent::Signal(Caught { signal: SIGINT, .. }) => check_interruption(event),
            _ => self.check_time(),
        }
    }

    /// Asks the local node daemon to kill the process `job` if the controller dies. Passing `None`
    /// cancels that request.
    pub(super) fn watch(&mut self, job: Option<Pid>) {
        if let Some(connection) = self
            .node_daemons
            .last_mut()
            .and_then(|node_daemon| node_daemon.connection.as_mut())
        {
            // If sending fails, the node daemon is gone, which a separate event will report.
            let _ = connection.send(&ControllerMessage::Watch {
                pid: job.map(Pid::as_raw_pid),
            });
        }
    }

    /// Returns when we will start to remove the cluster, which is shortly before the batch system's
    /// SIGKILL. Returns `None` unless we know that a SIGKILL is coming.
    pub(super) fn cleanup_at(&self) -> Option<Instant> {
        self.cleanup_at
    }

    /// Whether the user's job or the owning program has finished.
    pub(super) fn is_job_over(&self) -> bool {
        self.finished_at.is_some()
    }

    /// Returns the error with which the job must end, if one of the cluster's processes keeps
    /// dying.
    pub(super) fn failure(&self) -> Option<Error> {
        let text = format!("the scratch cluster has failed: {}", self.failure.as_ref()?);
        Some(Error::Unavailable(text))
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.is_terminating
    }

    /// Waits for the next event that the caller needs to see. Events that only update our own state
    /// are handled along the way.
    pub(super) fn next(&mut self) -> ControllerEvent {
        loop {
            if let Some(event) = self.next_before(Instant::now() + START_TIMEOUT) {
                return event;
            }
        }
    }

    /// Like [`Controller::next`], but returns `None` when `deadline` passes.
    pub(super) fn next_before(&mut self, deadline: Instant) -> Option<ControllerEvent> {
        loop {
            if let Some(event) = self.deferred.pop_front() {
                return Some(event);
            }
            let cleanup_at = self.cleanup_at.filter(|_| !self.is_out_of_time);
            if cleanup_at.is_some_and(|at| at <= Instant::now()) {
                self.is_out_of_time = true;
                // The local node daemon would normally kill the job when we disconnect. We cancel
                // that, because the job might need the seconds until SIGKILL to write its files.
                self.watch(None);
                self.stop_node_daemons();
                return Some(ControllerEvent::OutOfTime);
            }
            match self.receive(cleanup_at.map_or(deadline, |at| at.min(deadline))) {
                Some(event) => {
                    if let Some(event) = self.apply(event) {
                        return Some(event);
                    }
                }
                None if Instant::now() >= deadline => return None,
                None => {}
            }
        }
    }

    /// Runs `work` on another thread and returns its result, while this thread handles events. If
    /// `check` rejects an event, we return that error and abandon the work.
    fn in_background<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
        check: impl Fn(&Controller, &ControllerEvent) -> Result<(), Error>,
    ) -> Result<T, Error> {
        let sender = self.sender();
        let worker = thread::Builder::new().name("work".into()).spawn(move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            let _ = sender.send(ControllerEvent::WorkDone);
            result
        })?;
        loop {
            match self.next() {
                ControllerEvent::WorkDone => break,
                event => check(self, &event)?,
            }
        }
        Ok(worker
            .join()
            .flatten()
            .unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// Launches all node daemons and waits until they are connected.
    ///
    /// If one machine fails, we still wait for the others before returning the error. We tell a
    /// node daemon to exit by closing its connection, so we need to be connected first. If the
    /// owning program (`--owner`) started the node daemon, we have no other way to make it exit
    /// promptly.
    fn launch(&mut self) -> Result<(), Error> {
        let program = crate::arguments::executable()
            .map_err(|error| Error::system("find this executable", error))?;
        for at in 0..self.node_daemons.len() {
            let machine = &self.node_daemons[at].machine;
            match machine.launch(&program, &self.spec_for(machine.launcher, at)) {
                Ok(Some((process, output))) => {
                    self.node_daemons[at].process = Some(process);
                    self.follow(at, output);
                }
                Ok(None) => {}
                Err(error) => self.node_daemons[at].gone_reason = Some(error.to_string()),
            }
        }
        self.await_all(LAUNCH_TIMEOUT, |node_daemon| {
            node_daemon.connection.is_some()
        })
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

    /// Asks every node daemon to create the cluster's folder in /dev/shm and to reserve ports.
    /// Returns the addresses of each server and its snapshot process, and the addresses at which
    /// late workers probe the node daemons. The folder's name is random, and this request is the
    /// first to reveal it to the other machines.
    fn prepare(&mut self) -> Result<(Vec<Endpoints>, Vec<SocketAddr>), Error> {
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
            if let Some(DaemonMessage::Prepared { ports, .. }) = &mut self.node_daemons[at].report
                && let Some(server) = ports.pop()
                && let Some(snapshotter) = ports.pop()
            {
                endpoints.push([server, snapshotter].map(|port| SocketAddr::new(ips[at], port)));
            } else {
                return Err(failure(self.name(at), "its node daemon sent too few ports"));
            }
        }
        let mut probe_addresses = Vec::new();
        for (node_daemon, ip) in self.node_daemons.iter().zip(ips) {
            if let Some(DaemonMessage::Prepared {
                probe_port: Some(port),
                ..
            }) = node_daemon.report
            {
                probe_addresses.push(SocketAddr::new(ip, port));
            }
        }
        Ok((endpoints, probe_addresses))
    }

    /// Checks that the servers fit into the free memory that each node daemon has reported. If the
    /// user didn't choose the servers' memory size, we reduce it as needed.
    fn fit_size(&mut self) -> Result<(), Error> {
        for (at, node_daemon) in self.node_daemons.iter().enumerate() {
            if let Some(DaemonMessage::Prepared {
                free_memory: Some(free),
                ..
            }) = &node_daemon.report
            {
                let fitted = self.plan.fit(at, free);
                fitted.map_err(|error| failure(&node_daemon.machine.name, error))?;
            }
        }
        Ok(())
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
    ) -> Result<(), Error> {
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

    /// Waits until every node daemon either satisfies `is_done` or is gone, and then fails if any
    /// is gone. Also fails if the timeout expires, or if we are interrupted.
    fn await_all(
        &mut self,
        timeout: Duration,
        is_done: fn(&NodeDaemon) -> bool,
    ) -> Result<(), Error> {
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

    /// Waits until the newly started servers are ready for requests. We set no timeout here,
    /// because `wait_for_servers` has its own.
    fn await_servers(&mut self, config: &Config) -> Result<(), Error> {
        let config = config.clone();
        let wait = move || wait_for_servers(&config);
        let Err(problem) = self.in_background(wait, Controller::check_start)? else {
            return Ok(());
        };
        let place = |id| format!("{id} on {}", self.name(self.plan.machine_of(id)));
        let places: Vec<String> = (0..self.plan.servers).map(place).collect();
        let text = format!(
            "the cluster (servers {}) does not work: {problem}",
            places.join(", ")
        );
        Err(Error::Unavailable(text))
    }

    /// Returns an error if the startup must be aborted after `event`.
    fn check_start(&self, event: &ControllerEvent) -> Result<(), Error> {
        check_interruption(event)?;
        self.check_time()?;
        self.check_none_gone()
    }

    fn check_time(&self) -> Result<(), Error> {
        if !self.is_out_of_time {
            return Ok(());
        }
        Err(Error::Interrupted(
            "Slurm was about to kill the job: ask for an earlier warning, such as \
             `sbatch --signal=B:TERM@300`"
                .into(),
        ))
    }

    /// Fails if any node daemon is gone. The error quotes several machines, because a wrong setting
    /// can fail in different ways, and the first machine's reason might not reveal the cause.
    fn check_none_gone(&self) -> Result<(), Error> {
        let mut gone = self.node_daemons.iter().filter_map(|node_daemon| {
            Some((&node_daemon.machine.name, node_daemon.gone_reason.as_ref()?))
        });
        let Some((machine, reason)) = gone.next() else {
            return Ok(());
        };
        let mut text = reason.clone();
        let different = gone.filter(|(_, other_reason)| *other_reason != reason);
        for (other_machine, other_reason) in different.take(2) {
            text += &format!("; nor on {other_machine}: {other_reason}");
        }
        Err(failure(machine, text))
    }

    fn receive(&self, deadline: Instant) -> Option<ControllerEvent> {
        self.events
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            .ok()
    }

    /// Updates the node daemons' state from `event`. Returns the event if the caller may also need
    /// to act on it.
    fn apply(&mut self, event: ControllerEvent) -> Option<ControllerEvent> {
        if matches!(event, ControllerEvent::Signal(_)) {
            self.was_signaled = true;
        }
        // Acknowledging a signal cancels the timeout that would terminate this process. During
        // shutdown we skip that, so that Ctrl-C still works if a daemon on another machine hangs.
        if matches!(event, ControllerEvent::Signal(_)) && !self.is_exiting {
            interrupt::acknowledge();
        }
        match event {
            ControllerEvent::Launched(at, output) if at < self.node_daemons.len() => {
                self.follow(at, output)
            }
            ControllerEvent::Launched(..) => {}
            ControllerEvent::Connected(at, connection) => {
                self.node_daemons[at].connection = Some(connection)
            }
            ControllerEvent::Reported(_, DaemonMessage::Terminated)
            | ControllerEvent::OwnerTerminated => self.note_sigterm(),
            ControllerEvent::Signal(caught) if caught.signal == SIGTERM => {
                // Only a signal to this process can be an echo, because the node daemons are not in
                // the job's process group.
                self.ask_about(ReceivedSigterm {
                    arrived: caught.arrived,
                    is_echo: is_echo(caught.arrived, self.terminated_job_at, self.finished_at),
                });
                return Some(event);
            }
            ControllerEvent::Signal(caught)
                if caught.signal == SIGINT
                    && self
                        .finished_at
                        .is_some_and(|at| caught.arrived < at + SIGNAL_DELAY) => {}
            ControllerEvent::Finished => {
                self.finished_at = Some(Instant::now());
                return Some(event);
            }
            ControllerEvent::CleanupScheduled(at) => self.cleanup_at = Some(at),
            ControllerEvent::SigtermExplained(is_explained) => {
                self.is_kill_unpredictable = !is_explained
            }
            ControllerEvent::Reported(at, DaemonMessage::Respawn(report)) => match report {
                RespawnReport::Died(text) => return Some(ControllerEvent::Died(at, text)),
                RespawnReport::Restarted => self.restarted_at = Some(Instant::now()),
                RespawnReport::GaveUp(reason) => {
                    self.failure = Some(format!("on {}, {reason}", self.name(at)));
                    return Some(ControllerEvent::Failed);
                }
                RespawnReport::Revived { lost_servers } => {
                    return Some(ControllerEvent::Revived(at, lost_servers));
                }
            },
            ControllerEvent::Reported(at, report) => self.node_daemons[at].report = Some(report),
            ControllerEvent::Gone(at, ref reason) => {
                self.node_daemons[at].gone_reason = Some(reason.clone());
                return Some(event);
            }
            event => return Some(event),
        }
        None
    }

    /// Sends SIGTERM to the job.
    pub(super) fn terminate_job(&mut self, job: Pid) {
        self.terminated_job_at.get_or_insert_with(Instant::now);
        // This can only fail if the job has switched to another user.
        let _ = kill_process(job, Signal::TERM);
    }

    /// Records that another one of the job's processes has received SIGTERM.
    pub(super) fn note_sigterm(&mut self) {
        self.ask_about(ReceivedSigterm {
            arrived: Instant::now(),
            is_echo: false,
        });
    }

    /// Passes a SIGTERM to the background thread, which asks the batch system about it.
    fn ask_about(&mut self, sigterm: ReceivedSigterm) {
        self.is_terminating = true;
        // Sending only fails once the thread has scheduled the cleanup and exited.
        let _ = self.sigterms.send(sigterm);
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
            match self.apply(event) {
                Some(ControllerEvent::Gone(..)) | None => {}
                Some(event) => self.deferred.push_back(event),
            }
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
        self.is_exiting = true;
        self.stop_node_daemons();
        self.stop_launchers();
        // Normally the local node daemon removes the cluster's folder, but it may have been killed.
        self.plan.folder.remove_if_dead();
    }
}

/// Whether to keep the memory after an exit snapshot has failed with `error`, because a later
/// attempt can succeed once the user has freed space on the disk, for example. `is_intact` says
/// whether enough servers still have their memory, even if they are not running.
fn is_worth_waiting(error: &SnapshotError, is_intact: bool) -> bool {
    match error {
        SnapshotError::Rejected { status, .. } => match status {
            Status::LocalIo => true,
            Status::MemoryLost | Status::Restoring => false,
            _ => is_intact,
        },
        // The memory is saved, and the error says where.
        SnapshotError::NotShared { .. } => false,
        _ => is_intact,
    }
}

/// Whether a SIGTERM is probably the one that we sent to the job at `sent`. Shell scripts often
/// pass it on to their process group with `kill 0`, which is no request to discard the memory.
/// `finished` is when the job exited, if it has.
fn is_echo(arrived: Instant, sent: Option<Instant>, finished: Option<Instant>) -> bool {
    let is_after_ours = sent.is_some_and(|sent| sent <= arrived);
    is_after_ours && finished.is_none_or(|finished| arrived < finished + SIGNAL_DELAY)
}

/// Receives each SIGTERM, and asks the batch system whether a SIGKILL will follow. Once the answer
/// is yes, tells the main thread when to remove the cluster, and returns.
fn schedule_cleanup(sigterms: &Receiver<ReceivedSigterm>, events: &Sender<ControllerEvent>) {
    while let Ok(first) = sigterms.recv() {
        // A query can be slow, so it answers for all the signals that have arrived before it.
        let mut are_all_echoes = first.is_echo;
        for sigterm in sigterms.try_iter() {
            are_all_echoes &= sigterm.is_echo;
        }
        let meaning = batch::explain_sigterm();
        if meaning.is_some() || !are_all_echoes {
            let _ = events.send(ControllerEvent::SigtermExplained(meaning.is_some()));
        }
        if let Some(Sigterm::KillAfter(delay)) = meaning {
            let cleanup_at = first.arrived + delay - CLEANUP_TIME.min(delay / 2);
            let _ = events.send(ControllerEvent::CleanupScheduled(cleanup_at));
            return;
        }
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
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let mut errors = Vec::new();
        for address in &addresses {
            let stream = TcpStream::connect_timeout(address, CONNECT_TIMEOUT);
            match stream.and_then(|stream| channel::connect(stream, keyring)) {
                Ok((outgoing, incoming)) => {
                    let _ = events.send(ControllerEvent::Connected(at, outgoing));
                    return Ok(incoming);
                }
                Err(error) => errors.push((*address, error)),
            }
        }
        let is_final = |(_, error): &(SocketAddr, io::Error)| {
            use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
            [ConnectionRefused, HostUnreachable, NetworkUnreachable].contains(&error.kind())
        };
        if errors.iter().all(is_final) || Instant::now() >= deadline {
            return Err(ConnectError::Unreachable(errors));
        }
        thread::sleep(RETRY_DELAY);
    }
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
fn check_interruption(event: &ControllerEvent) -> Result<(), Error> {
    match *event {
        ControllerEvent::Signal(Caught { signal, .. }) => {
            let text = Error::from(LaunchError::Signal { signal }).to_string();
            // The exit code is the one that a shell would report if the signal had killed us.
            let exit_code = u8::try_from(128 + signal).unwrap_or(u8::MAX);
            Err(Error::Caused {
                exit_code,
                kind: "interrupted",
                text,
            })
        }
        ControllerEvent::Finished => {
            Err(Error::Interrupted("the program cancelled the start".into()))
        }
        _ => Ok(()),
    }
}

fn failure(machine: &str, reason: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("the cluster did not start on {machine}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sigterm_between_ours_and_the_exit_of_the_job_is_an_echo() {
        let start = Instant::now();
        let at = |steps: u32| start + SIGNAL_DELAY * steps;
        let sent = Some(at(1));
        let finished = Some(at(5));

        assert!(!is_echo(at(2), None, None));
        assert!(!is_echo(at(0), sent, finished));
        assert!(is_echo(at(2), sent, None));
        assert!(is_echo(at(2), sent, finished));
        assert!(is_echo(at(5) + SIGNAL_DELAY / 2, sent, finished));
        assert!(!is_echo(at(6), sent, finished));
    }
}
