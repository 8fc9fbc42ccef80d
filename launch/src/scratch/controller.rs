//! The controller of a scratch cluster, which starts a node daemon on every machine and shuts them
//! all down again. `driver.rs` uses it while the job runs.
//!
//! Each machine gets a thread that receives its node daemon's replies (`link.rs`). These
//! threads, and the signal handler, send a [`ControllerEvent`] to the main thread through one
//! channel, so a signal can interrupt any wait. Dropping the [`Controller`] blocks until every
//! responsive machine has cleaned up.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::Child;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::{in_effect, is_local};
use mcomp_process::spawn_thread;
use mcomp_snapshot::SnapshotError;
use mcomp_wire::control::{Baseline, Occasion, SnapshotCreated};
use mcomp_wire::timeouts::Timeout;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::SIGINT;

use super::channel::{Channel, ControllerMessage, DaemonMessage, OrphanPlan, Outbox, SigtermScope};
use super::launch_spec::{LaunchSpec, Launcher, RunningCluster};
use super::launcher::{self, Machine, Output};
use super::lifecycle::{JobEnd, Kill};
use super::link::{Link, LinkError};
use super::options::{PROGRESS_INTERVAL, Progress, ScratchOptions, ShowProgress};
use super::plan::{Endpoints, ScratchPlan};
use super::snapshots::{Snapshots, take_folder};
use crate::Error;
use crate::forward;
use crate::interrupt::{self, Caught, Guard, Response};
use crate::scratch_folder::ScratchFolder;
use crate::up::{LaunchError, RespawnReport, wait_for_servers};

/// Timeout for launching all node daemons, and again for them to create their folders.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for starting the servers, to which we add some time for each GiB on a machine. This is
/// only a backstop for a frozen node daemon, because each one watches the progress of its servers.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
const START_TIMEOUT_PER_GIB: Duration = Duration::from_secs(60);
/// How long we wait for the node daemons to clean up at shutdown. The processes that launched them,
/// such as ssh, then get another `EXIT_TIMEOUT` to exit.
const STOP_TIMEOUT: Timeout = Timeout::from_secs(30);
/// Added to `STOP_TIMEOUT`, because the kernel has to unmap and free every page of the segments.
const STOP_TIMEOUT_PER_GIB: Duration = Duration::from_secs(2);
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
    /// We have connected to a new node daemon, with this local and remote address, and it has
    /// authenticated.
    Connected(usize, [SocketAddr; 2]),
    /// An outage has begun. The text says why we can't reconnect.
    Silent(usize, String),
    Reconnected(usize),
    Reported(usize, DaemonMessage),
    /// A node daemon has exited or stays unreachable. This is its last event.
    Gone(usize, LinkError),
    /// A node daemon, or the launcher (such as ssh) that runs it, printed a line.
    Printed(usize, String),
    /// The work that [`Controller::in_background`] started has finished.
    WorkDone,
    /// A snapshot that the driver has requested is complete, or has failed.
    Saved(Box<Result<SnapshotCreated, SnapshotError>>),
    /// The file of the running snapshot is in place, or has been removed again.
    Published(Box<Option<SnapshotCreated>>),
    Signal(Caught),
    /// What the batch system has said about a SIGTERM, and when we must start to remove the cluster
    /// if SIGKILL is coming.
    KillForecast(Kill, Option<Instant>),
    /// The program that owns the cluster says that a machine might be about to leave.
    Notice(u64),
    /// The job's main process has received SIGTERM.
    JobTerminated,
    /// The program that owns the cluster has caught SIGTERM, and might go on running.
    OwnerCaughtSigterm,
    /// The job's main process has exited, or has closed the cluster.
    JobEnded(JobEnd),
    /// The program that has started a named cluster is no longer waiting for it.
    StarterGone,
}

/// What the controller knows about the node daemon on one machine.
struct NodeDaemon {
    machine: Machine,
    /// The child process (for example, ssh) through which we started the node daemon. `None` if we
    /// didn't start the daemon.
    process: Option<Child>,
    outbox: Outbox,
    /// The local and remote address of our first connection, once we have had one.
    ends: Option<[SocketAddr; 2]>,
    is_silent: bool,
    /// The node daemon's reply to our latest request, once it has arrived.
    report: Option<DaemonMessage>,
    /// How much memory its servers have allocated during their start.
    allocated_bytes: u64,
    /// Why the node daemon is gone, or `None` as long as it is still there.
    gone_reason: Option<String>,
    /// The last line that it has printed during the startup. A node daemon that fails before it
    /// serves its connection can explain itself only there.
    last_line: Option<String>,
}

impl NodeDaemon {
    fn is_reachable(&self) -> bool {
        self.ends.is_some() && !self.is_silent && self.gone_reason.is_none()
    }
}

/// A scratch cluster that is ready for the job.
pub(super) struct Started {
    pub(super) config: Config,
    /// The snapshot file that the cluster has loaded, if any.
    pub(super) resumed: Option<PathBuf>,
    /// Lets us prove later that the memory still equals that file.
    pub(super) baseline: Option<Baseline>,
    /// Messages about the cluster's snapshots, to be shown to the user.
    pub(super) notes: Vec<String>,
    /// The line that a Dask or Ray worker writes to the stdin of a new node daemon, to make that
    /// daemon join this cluster. It contains the cluster's secret.
    pub(super) join_spec: String,
    /// The addresses of the node daemons that run servers.
    server_daemons: Vec<SocketAddr>,
}

/// Starts and stops the node daemons of a scratch cluster. The last entry in `node_daemons` is
/// always the one on this machine.
pub(super) struct Controller {
    plan: ScratchPlan,
    channel: Channel,
    node_daemons: Vec<NodeDaemon>,
    sender: Sender<ControllerEvent>,
    events: Receiver<ControllerEvent>,
    /// Events that arrived while we were starting or stopping the node daemons.
    /// [`Controller::next_before`] returns them before any new events.
    deferred: VecDeque<ControllerEvent>,
    /// Whether we are about to exit, and are only waiting for the temporary cluster to be removed.
    is_exiting: bool,
    signals: Option<Guard>,
    pub(super) show_progress: ShowProgress,
    /// The size of all segments, or 0 until we have chosen it.
    total_bytes: u64,
}

impl Controller {
    /// Validates `options`, and plans the cluster without starting any process.
    pub(super) fn new(options: &ScratchOptions) -> Result<Controller, Error> {
        Controller::in_folder(options, ScratchFolder::random()?)
    }

    /// Like [`Controller::new`], for a cluster whose folder the caller has chosen.
    pub(super) fn in_folder(
        options: &ScratchOptions,
        folder: ScratchFolder,
    ) -> Result<Controller, Error> {
        let machines = launcher::machines(options)?;
        let plan = ScratchPlan::new(options, machines.len(), folder, Snapshots::find(options)?)?;
        let (sender, events) = mpsc::channel();
        let node_daemon = |machine| NodeDaemon {
            machine,
            process: None,
            outbox: Outbox::default(),
            ends: None,
            is_silent: false,
            report: None,
            allocated_bytes: 0,
            gone_reason: None,
            last_line: None,
        };
        let node_daemons = machines
            .into_iter()
            .chain([Machine::of_controller()])
            .map(node_daemon)
            .collect();
        Ok(Controller {
            deferred: VecDeque::new(),
            is_exiting: false,
            signals: None,
            show_progress: options.show_progress.unwrap_or(|_| {}),
            total_bytes: 0,
            channel: Channel {
                keyring: Keyring::random()?,
                outage_timeout: plan.outage_timeout,
            },
            plan,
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
        let network = self.plan.network_of(machine);
        LaunchSpec::new(launcher, network, self.plan.ports, &self.channel)
    }

    /// Returns the name of the machine at index `machine` in `node_daemons`.
    pub(super) fn name(&self, machine: usize) -> &str {
        &self.node_daemons[machine].machine.name
    }

    /// Starts the cluster, waits until it is ready, and loads the snapshot to resume from.
    pub(super) fn start(&mut self) -> Result<Started, Error> {
        self.launch()?;
        let (endpoints, mut server_daemons) = self.prepare()?;
        let controller_daemon = server_daemons[self.node_daemons.len() - 1];
        server_daemons.truncate(self.plan.machines_with_servers());
        self.fit_size()?;
        self.total_bytes = self.plan.segment_bytes()? * u64::from(self.plan.servers);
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
            takes_folder: self.plan.snapshots.takes_folder,
        });
        let timeout = START_TIMEOUT + START_TIMEOUT_PER_GIB * self.plan.gib_per_machine();
        self.request_all(requests.collect(), timeout)?;
        self.await_servers(&config)?;

        let mut join_spec = self.spec_for(Launcher::Owner, 0);
        join_spec.running = Some(RunningCluster {
            name: config.name().to_owned(),
            config: text,
            server_daemons: server_daemons.clone(),
            controller_daemon,
        });
        let mut started = Started {
            config,
            resumed: None,
            baseline: None,
            notes: self.plan.snapshots.notes.clone(),
            join_spec: join_spec.encode(),
            server_daemons,
        };
        if self.plan.snapshots.is_remote {
            let folder = started.config.snapshot().dir.display().to_string();
            let place = self.locate(&started.config, &folder);
            started.notes.push(format!("snapshots go to {place}"));
        }
        if let Some(resume) = self.plan.snapshots.resume.take() {
            started.resumed = Some(resume.path().to_owned());
            let config = started.config.clone();
            let show = self.show_progress;
            let step = "resuming";
            let mut progress = move |done, total| show(Some(Progress { step, done, total }));
            let load = move || resume.run(&config, &mut progress);
            let resumed = self.in_background(load)??;
            started.baseline = resumed.baseline;
            started.notes.extend(resumed.warning);
        }
        // This comes last, so that a start that fails supersedes no run that is still going.
        if let Some(folder) = self.plan.snapshots.folder_to_take() {
            let cluster = started.config.name().to_owned();
            let note = self.in_background(move || take_folder(&folder, &cluster))??;
            started.notes.extend(note);
        }
        (self.show_progress)(None);
        Ok(started)
    }

    /// Makes this process connect with the secret that it holds in memory, so that it can save
    /// whatever happens to the secret's file.
    pub(super) fn pin_secret(&self) {
        let keyring = self.channel.keyring.clone();
        in_effect::set(Some((self.plan.folder.secret(), keyring)));
    }

    pub(super) fn plan(&self) -> &ScratchPlan {
        &self.plan
    }

    /// Returns the name of a machine whose outage we are waiting out, if there is one.
    pub(super) fn awaited_machine(&self) -> Option<&str> {
        let is_awaited = |daemon: &&NodeDaemon| daemon.is_silent && daemon.gone_reason.is_none();
        Some(&self.node_daemons.iter().find(is_awaited)?.machine.name)
    }

    /// Whether the cluster spans a network, and can therefore have outages.
    pub(super) fn has_remote_machine(&self) -> bool {
        let mut ends = self.node_daemons.iter().filter_map(|daemon| daemon.ends);
        ends.any(|[_, far]| !is_local(far))
    }

    /// Tells a user who has pressed Ctrl-C if a server doesn't reply, because the node daemons'
    /// connections take much longer to reveal an outage. Asks on another thread.
    pub(super) fn report_silent_server(&self, config: &Config) {
        let mut options = Options::for_command(config);
        options.timeout = Duration::from_secs(2);
        options.default_timeout = None;
        let machines: Vec<usize> = (0..config.n()).map(|id| self.plan.machine_of(id)).collect();
        let events = self.sender();
        let ask = move || {
            let Ok(cluster) = Cluster::with_options(options) else {
                return;
            };
            for (machine, status) in machines.into_iter().zip(cluster.admin().statuses()) {
                if let Err(error) = status {
                    let text = format!("the job's end might have to wait for the network: {error}");
                    let _ = events.send(ControllerEvent::Printed(machine, text));
                    return;
                }
            }
        };
        // If this fails, the user merely hears of the outage later.
        let _ = spawn_thread("probe", ask);
    }

    /// Whether all machines with servers have gone silent, so that they might save without us.
    pub(super) fn is_cut_off(&self) -> bool {
        let with_servers = &self.node_daemons[..self.plan.machines_with_servers()];
        with_servers.iter().all(|daemon| daemon.is_silent)
    }

    /// Returns the machine of the snapshot master, or of its stand-in if that machine is
    /// unreachable.
    pub(super) fn machine_of_master(&self, config: &Config) -> usize {
        let master = config.snapshot().master;
        let in_failover_order = (master..config.n()).chain(0..master);
        let mut machines = in_failover_order.map(|id| self.plan.machine_of(id));
        let first = machines.find(|at| self.node_daemons[*at].is_reachable());
        first.unwrap_or_default()
    }

    /// Describes a path in the snapshot folder, with its machine if the user might not see it here.
    pub(super) fn locate(&self, config: &Config, path: &str) -> String {
        if !self.plan.snapshots.is_remote {
            return path.to_owned();
        }
        let machine = self.plan.machine_of(config.snapshot().master);
        format!("{path} on {}", self.name(machine))
    }

    /// Sends a message to all node daemons, and returns the indexes of those that can receive it
    /// now. The others get it if they return from their outage.
    pub(super) fn broadcast(&self, message: &ControllerMessage) -> BTreeSet<usize> {
        let mut machines = BTreeSet::new();
        for (at, node_daemon) in self.node_daemons.iter().enumerate() {
            node_daemon.outbox.send(message);
            if node_daemon.is_reachable() {
                machines.insert(at);
            }
        }
        machines
    }

    /// Makes the calls that need these servers fail at once, on all machines.
    pub(super) fn announce_loss(&self, servers: Vec<u32>) {
        // This machine's own node daemon might be the one that is gone.
        let _ = self.plan.folder.lost_servers().add(&servers);
        self.broadcast(&ControllerMessage::Lost { servers });
    }

    /// Tells a node daemon to remove the cluster from its machine and exit.
    pub(super) fn dismiss(&self, machine: usize) {
        let outbox = &self.node_daemons[machine].outbox;
        outbox.send(&ControllerMessage::Dismiss);
    }

    /// Asks the local node daemon to kill the process `job` if the controller dies. Passing `None`
    /// cancels that request.
    pub(super) fn watch(&self, job: Option<Pid>) {
        let pid = job.map(Pid::as_raw_pid);
        if let Some(local) = self.node_daemons.last() {
            local.outbox.send(&ControllerMessage::Watch { pid });
        }
    }

    /// Tells the node daemons to save the memory if they lose us, provided that the job has a
    /// snapshot folder. Before this, the memory might hold only a part of the resumed snapshot.
    pub(super) fn save_if_orphaned(&self, started: &Started) {
        let snapshots = &self.plan.snapshots;
        let Some(folder) = &snapshots.folder else {
            return;
        };
        if let Some(local) = self.node_daemons.last()
            && let Some(process) = &local.process
            && let Some(stdin) = &process.stdin
        {
            snapshots.share_lock(stdin);
        }
        let master = self.plan.machine_of(started.config.snapshot().master);
        let newest_at_start = match self.node_daemons[master].report {
            Some(DaemonMessage::Started { newest_cut }) => newest_cut,
            _ => None,
        };
        let order: Vec<usize> = (master..started.server_daemons.len())
            .chain(0..master)
            .collect();
        let describe = |at: &usize| (started.server_daemons[*at], self.plan.ids_of(*at));
        let machines: Vec<_> = order.iter().map(describe).collect();
        for (at, node_daemon) in self.node_daemons.iter().enumerate() {
            let plan = OrphanPlan {
                folder: folder.clone(),
                occasion: Occasion::Orphaned {
                    is_always_valid: snapshots.is_always_valid,
                    newest_at_start,
                },
                baseline: started.baseline,
                machines: machines.clone(),
                own_index: order.iter().position(|other| *other == at),
            };
            let message = ControllerMessage::SaveIfOrphaned(plan);
            node_daemon.outbox.send(&message);
        }
    }

    /// Waits for the next event that the driver needs to see, or returns `None` when `deadline`
    /// passes.
    pub(super) fn next_before(&mut self, deadline: Instant) -> Option<ControllerEvent> {
        if let Some(event) = self.deferred.pop_front() {
            return Some(event);
        }
        loop {
            if let Some(event) = self.apply(self.receive(deadline)?) {
                return Some(event);
            }
        }
    }

    /// Runs a step of the startup on another thread and returns its result, while this thread
    /// handles events. If one of them aborts the startup, we abandon the work.
    fn in_background<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let sender = self.sender();
        let worker = spawn_thread("work", move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            let _ = sender.send(ControllerEvent::WorkDone);
            result
        })?;
        while let Ok(event) = self.events.recv()
            && !matches!(event, ControllerEvent::WorkDone)
        {
            self.apply_during_startup(event)?;
            self.check_none_gone()?;
        }
        Ok(worker
            .join()
            .flatten()
            .unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// Launches all node daemons and waits until they are connected.
    ///
    /// If one machine fails, we still wait for the others before returning the error. We can
    /// only dismiss a node daemon once we are connected to it. If the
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
        self.await_all(LAUNCH_TIMEOUT, |node_daemon| node_daemon.ends.is_some())
    }

    /// Spawns the thread that connects to the node daemon on machine `at`, and turns its replies
    /// into events.
    fn follow(&mut self, at: usize, output: Output) {
        let link = Link {
            machine: at,
            channel: self.channel.clone(),
            outbox: self.node_daemons[at].outbox.clone(),
            events: self.sender(),
        };
        let follow = move || {
            let Err(error) = link.run(output);
            let _ = link.events.send(ControllerEvent::Gone(at, error));
        };
        if let Err(error) = spawn_thread("node-daemon", follow) {
            self.node_daemons[at].gone_reason = Some(error.to_string());
        }
    }

    /// Asks every node daemon to create the cluster's folder in /dev/shm and to reserve ports.
    /// Returns the addresses of each server and its snapshot process, and those of the node
    /// daemons. The folder's name is random, and this request is the
    /// first to reveal it to the other machines.
    fn prepare(&mut self) -> Result<(Vec<Endpoints>, Vec<SocketAddr>), Error> {
        let ips = self.server_ips();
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
        let mut daemon_addresses = Vec::new();
        for (node_daemon, ip) in self.node_daemons.iter().zip(ips) {
            let Some(DaemonMessage::Prepared { daemon_port, .. }) = node_daemon.report else {
                return Err(failure(
                    &node_daemon.machine.name,
                    "its node daemon sent no ports",
                ));
            };
            daemon_addresses.push(SocketAddr::new(ip, daemon_port));
        }
        Ok((endpoints, daemon_addresses))
    }

    /// Chooses the servers' size unless the user did, and checks that they fit into the free memory
    /// that each node daemon has reported.
    fn fit_size(&mut self) -> Result<(), Error> {
        let mut limits = Vec::new();
        for node_daemon in &self.node_daemons {
            if let Some(DaemonMessage::Prepared { on_demand, .. }) = node_daemon.report {
                limits.extend(on_demand);
            }
        }
        self.plan.choose_memory(&limits)?;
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
    fn server_ips(&self) -> Vec<IpAddr> {
        let ends: Vec<[SocketAddr; 2]> = self
            .node_daemons
            .iter()
            .filter_map(|node_daemon| node_daemon.ends)
            .collect();
        let outward = ends
            .iter()
            .find(|[_, far]| !is_local(*far))
            .map(|[near, _]| near.ip());
        let mut ips = Vec::new();
        for (at, [_, far]) in ends.iter().enumerate() {
            // Without servers, a second node daemon at one address would only take up a port.
            let needs = |ip| at < self.plan.machines_with_servers() || !ips.contains(&ip);
            match outward {
                Some(outward) if far.ip().is_loopback() && needs(outward) => ips.push(outward),
                _ => ips.push(far.ip()),
            }
        }
        ips
    }

    /// Sends each node daemon its request from `requests`, and waits for all replies.
    fn request_all(
        &mut self,
        requests: Vec<ControllerMessage>,
        timeout: Duration,
    ) -> Result<(), Error> {
        for (node_daemon, request) in self.node_daemons.iter_mut().zip(requests) {
            node_daemon.report = None;
            node_daemon.outbox.send(&request);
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
            let allocated = self
                .node_daemons
                .iter()
                .map(|node_daemon| node_daemon.allocated_bytes);
            let progress = Progress {
                step: "starting",
                done: allocated.fold(0, u64::saturating_add).min(self.total_bytes),
                total: self.total_bytes,
            };
            let Some(event) = self.receive_showing(progress, deadline) else {
                break;
            };
            self.apply_during_startup(event)?;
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
        let Err(problem) = self.in_background(wait)? else {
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

    /// Like [`Controller::apply`], but fails if `event` aborts the startup.
    fn apply_during_startup(&mut self, event: ControllerEvent) -> Result<(), Error> {
        match self.apply(event) {
            Some(ControllerEvent::Signal(caught)) => Err(signal_error(caught.signal)),
            Some(ControllerEvent::JobEnded(_) | ControllerEvent::StarterGone) => {
                Err(Error::Interrupted("the program cancelled the start".into()))
            }
            Some(ControllerEvent::Reported(at, report)) => match report {
                DaemonMessage::Respawn(RespawnReport::GaveUp(reason)) => {
                    Err(failure(self.name(at), reason))
                }
                DaemonMessage::Terminated(SigtermScope::Machine) => {
                    let error = failure(self.name(at), "its batch job is ending");
                    Err(Error::Lost(error.to_string()))
                }
                report => {
                    self.deferred
                        .push_back(ControllerEvent::Reported(at, report));
                    Ok(())
                }
            },
            Some(ControllerEvent::Printed(at, line)) => {
                self.node_daemons[at].last_line = Some(line);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Fails if any node daemon is gone. The error quotes several machines, because a wrong setting
    /// can fail in different ways, and the first machine's reason might not reveal the cause.
    fn check_none_gone(&self) -> Result<(), Error> {
        let mut gone = self
            .node_daemons
            .iter()
            .filter_map(|node_daemon| Some((node_daemon, node_daemon.gone_reason.as_ref()?)));
        let Some((first, reason)) = gone.next() else {
            return Ok(());
        };
        let mut text = reason.clone();
        if let Some(line) = &first.last_line
            && !reason.contains(line)
        {
            text += &format!("; its last message was: {line}");
        }
        let different = gone.filter(|(_, other_reason)| *other_reason != reason);
        for (other, other_reason) in different.take(2) {
            text += &format!("; nor on {}: {other_reason}", other.machine.name);
        }
        let error = failure(&first.machine.name, text);
        // A machine that has left after a successful start says nothing against another attempt.
        let has_left = |node_daemon: &NodeDaemon| {
            node_daemon.gone_reason.is_some()
                && matches!(node_daemon.report, Some(DaemonMessage::Started { .. }))
        };
        if self.node_daemons.iter().any(has_left) {
            return Err(Error::Lost(error.to_string()));
        }
        Err(error)
    }

    fn receive(&self, deadline: Instant) -> Option<ControllerEvent> {
        self.events
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
            .ok()
    }

    /// Like [`Controller::receive`], but keeps showing `progress`, so that its clock goes on.
    fn receive_showing(&self, progress: Progress, deadline: Instant) -> Option<ControllerEvent> {
        while Instant::now() < deadline {
            (self.show_progress)(Some(progress));
            if let Some(event) = self.receive(deadline.min(Instant::now() + PROGRESS_INTERVAL)) {
                return Some(event);
            }
        }
        self.receive(deadline)
    }

    /// Updates the node daemons' state from `event`. Returns the event if the caller may also need
    /// to act on it.
    fn apply(&mut self, event: ControllerEvent) -> Option<ControllerEvent> {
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
            ControllerEvent::Connected(at, ends) => self.node_daemons[at].ends = Some(ends),
            ControllerEvent::Silent(at, _) | ControllerEvent::Reconnected(at) => {
                self.node_daemons[at].is_silent = matches!(event, ControllerEvent::Silent(..));
                return Some(event);
            }
            ControllerEvent::Reported(
                at,
                report @ (DaemonMessage::Prepared { .. } | DaemonMessage::Started { .. }),
            ) => self.node_daemons[at].report = Some(report),
            ControllerEvent::Reported(at, DaemonMessage::Allocated { bytes }) => {
                self.node_daemons[at].allocated_bytes = bytes;
            }
            ControllerEvent::Gone(at, ref reason) => {
                self.node_daemons[at].gone_reason = Some(reason.to_string());
                return Some(event);
            }
            event => return Some(event),
        }
        None
    }

    /// Dismisses the node daemons, and waits for them to close their connections, which they do
    /// once they have cleaned up. We don't wait for a machine in an outage. Its node daemon
    /// cleans up when it has waited for us in vain.
    pub(super) fn stop_node_daemons(&mut self) {
        let deadline = Instant::now()
            + STOP_TIMEOUT.get()
            + STOP_TIMEOUT_PER_GIB * self.plan.gib_per_machine();
        self.broadcast(&ControllerMessage::Dismiss);
        while self.node_daemons.iter().any(NodeDaemon::is_reachable) {
            let progress = Progress {
                step: "closing",
                done: 0,
                total: 0,
            };
            let Some(event) = self.receive_showing(progress, deadline) else {
                break;
            };
            match self.apply(event) {
                Some(ControllerEvent::Gone(..)) | None => {}
                Some(event) => self.deferred.push_back(event),
            }
        }
        (self.show_progress)(None);
    }

    /// Reaps the launcher processes, such as ssh, and kills any that don't exit in time. A launcher
    /// whose node daemon never connected may still be waiting for its machine. It has created
    /// nothing there, so we terminate it right away. So we do with an ssh in an outage, which
    /// wouldn't hear of its node daemon's exit. We spare such an srun, whose death would make Slurm
    /// kill the node daemon before it has saved or cleaned up.
    fn stop_launchers(&mut self) {
        for node_daemon in &mut self.node_daemons {
            let Some(process) = &mut node_daemon.process else {
                continue;
            };
            drop(process.stdin.take());
            if node_daemon.is_silent && node_daemon.machine.launcher == Launcher::Slurm {
                node_daemon.process = None;
            } else if node_daemon.ends.is_none() || node_daemon.is_silent {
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

/// Returns the error for work that `signal` has cancelled.
pub(super) fn signal_error(signal: i32) -> Error {
    Error::Caused {
        // The exit code is the one that a shell would report if the signal had killed us.
        exit_code: u8::try_from(128 + signal).unwrap_or(u8::MAX),
        kind: "interrupted",
        text: Error::from(LaunchError::Signal { signal }).to_string(),
    }
}

fn failure(machine: &str, reason: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("the cluster did not start on {machine}: {reason}"))
}
