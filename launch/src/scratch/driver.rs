//! Runs a scratch cluster from the start of its job to the end: turns events and timers into the
//! inputs of the [`Lifecycle`], which makes the decisions, and carries out its actions.
//!
//! Slow work, such as a snapshot or a question to the batch system, runs on other threads, so the
//! main thread is always ready for a signal.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use mcomp_client::snapshot::RequestError;
use mcomp_config::Config;
use mcomp_net::{Backoff, Cancellation};
use mcomp_process::spawn_thread;
use mcomp_snapshot::{FinalPause, SnapshotError, create_for_job, find_lost_majority, make_way};
use mcomp_wire::Status;
use mcomp_wire::control::{Baseline, Occasion, SnapshotCreated, SnapshotProgress};
use mcomp_wire::timeouts::{DISMISSAL_TIMEOUT, RESCUE_TIMEOUT};
use rustix::process::{self, Pid, kill_process};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use super::batch::{self, Sigterm};
use super::channel::{ControllerMessage, DaemonMessage, SigtermScope};
use super::controller::{Controller, ControllerEvent, Started, signal_error};
use super::lifecycle::{
    Action, Diagnosis, Input, JobEnd, Kill, Lifecycle, Outcome, Policy, Signal, Timer,
};
use super::link::LinkError;
use super::options::Progress;
use super::snapshots;
use super::stragglers::{self, Stragglers, StragglersStatus};
use crate::interrupt::Caught;
use crate::up::RespawnReport;
use crate::{Error, forward};

const GATHER_TIME: Duration = Duration::from_millis(250);
const LINGER_TIME: Duration = Duration::from_secs(2);
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// A late worker's node daemon passes losses on twice a second, and a call that is connecting to a
/// vanished machine looks for them after two seconds.
const SPREAD_TIME: Duration = Duration::from_millis(2500);
const CANCEL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delays between attempts while we wait for the user to fix a problem such as a full disk.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
const RETRIES_MAX: u32 = 40;
/// The longest delay after a periodic snapshot has failed.
const PERIOD_AFTER_FAILURE: Duration = Duration::from_secs(60);
/// The delays between reminders while a job's snapshots keep failing.
const REMINDERS: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(3600));
/// How long after a process's restart we blame a failed snapshot on that restart. The servers might
/// have to elect a leader first.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// How long we wait for the node daemons to restart their processes.
const REVIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a command has between our SIGTERM and SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The user of a cluster: either a command that we have started, or the program that owns us.
pub(super) trait Job {
    /// Returns the job's main process.
    fn process(&self) -> JobProcess;
    /// Shows a message to the user.
    fn tell(&mut self, text: &str);
    /// Shows a message at once, even to a user who has passed `--quiet`.
    fn warn(&mut self, text: &str);
    /// Called after a successful snapshot, which makes earlier warnings obsolete.
    fn on_saved(&mut self) {}
    /// Called when the main process is done. We send it no signal after this.
    fn on_end(&mut self);
    /// Answers a [`ControllerEvent::Notice`].
    fn acknowledge(&mut self, _notice: u64) {}
}

#[derive(Clone, Copy)]
pub(super) enum JobProcess {
    Command(Pid),
    Owner(i32),
    /// A named cluster has no job.
    None,
}

/// What went wrong in a job's cluster, if anything.
pub(super) struct Failures {
    /// One of the cluster's processes kept dying while the job was running.
    pub(super) crash_loop: Option<Error>,
    /// The memory was lost, or could not be saved.
    pub(super) memory: Option<Error>,
}

impl Failures {
    /// Combines the failures into one error.
    pub(super) fn into_result(self) -> Result<(), Error> {
        match (self.crash_loop, self.memory) {
            (Some(first), Some(second)) => Err(second.with_text(format!("{first}; {second}"))),
            (Some(error), None) | (None, Some(error)) => Err(error),
            (None, None) => Ok(()),
        }
    }
}

/// A deadline of the driver. Those that aren't the lifecycle's are steps within one action.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Alarm {
    Lifecycle(Timer),
    KillJob,
    PollStragglers,
    StopReviving,
}

/// A snapshot that we have requested.
struct Save {
    occasion: Occasion,
    began: Instant,
    /// The machine that probably writes the file. If it vanishes, no reply will ever come.
    master_machine: usize,
    is_cancelled: Arc<AtomicBool>,
    /// Whether the master is copying the memory, which shows that it reaches all of it.
    is_copying: Arc<AtomicBool>,
    /// The new file, from the moment at which it is in place until the master is done with it.
    published: Option<SnapshotCreated>,
    /// Disconnects when the request has ended.
    ended: Option<Receiver<()>>,
}

/// A request to the node daemons to start their dead processes.
struct Revival {
    /// The machines that have yet to reply.
    awaited: BTreeSet<usize>,
    /// The dead servers that have no memory. Their replicas might still rebuild it.
    empty_servers: BTreeSet<u32>,
}

struct Driver<'a> {
    controller: &'a mut Controller,
    job: &'a mut dyn Job,
    config: Config,
    lifecycle: Lifecycle,
    inputs: VecDeque<Input>,
    alarms: HashMap<Alarm, Instant>,
    /// Sends the time of each SIGTERM, and whether it is an echo, to [`forecast_kills`].
    sigterms: Sender<(Instant, bool)>,
    stragglers: Option<Stragglers>,
    revival: Option<Revival>,
    /// The notices that the owning program wants acknowledged.
    notices: Vec<u64>,
    /// The machines that wait to be dismissed.
    leaving: BTreeSet<usize>,
    /// The servers that won't return.
    lost_servers: BTreeSet<u32>,
    /// The servers that have been silent for longer than any outage. Other machines might still
    /// reach them.
    unreachable_servers: BTreeSet<u32>,
    /// The cause of the first loss of servers that no replica could cover.
    loss: Option<String>,
    /// Present for as long as the memory might still equal the snapshot that we have resumed from.
    baseline: Option<Baseline>,
    pause: Option<FinalPause>,
    last_save: Option<Save>,
    /// The file of our last successful snapshot.
    last_path: Option<String>,
    /// That snapshot's warning, which we don't repeat in every period.
    last_warning: Option<String>,
    /// Why the last snapshot has failed, if it has.
    save_error: Option<SnapshotError>,
    /// Whether an outage was the reason.
    has_failed_in_outage: bool,
    /// The warning and the kind of error that we have reported since the last successful snapshot.
    warned: Option<(Action, &'static str)>,
    /// When we repeat that warning if snapshots still fail, and the delays after that.
    remind_at: Instant,
    reminders: Backoff,
    /// When our last successful snapshot began, or else the job.
    saved_at: Instant,
    backoff: Backoff,
    has_explained_wait: bool,
    /// When a process last was restarted, or a machine was lost or has returned.
    disrupted_at: Option<Instant>,
    /// The first crash loop that a node daemon reported while the job was running.
    first_crash_loop: Option<String>,
    /// The most recent crash loop, even if it began after the job's end.
    last_crash_loop: Option<String>,
}

/// Serves `job` until its cluster can be removed.
pub(super) fn run(
    controller: &mut Controller,
    started: &Started,
    job: &mut dyn Job,
) -> Result<Failures, Error> {
    controller.pin_secret();
    let (sigterms, received) = mpsc::channel();
    let events = controller.sender();
    spawn_thread("batch", move || forecast_kills(&received, &events))?;
    let snapshots = &controller.plan().snapshots;
    let (lifecycle, mut actions) = Lifecycle::new(Policy {
        is_command: matches!(job.process(), JobProcess::Command(_)),
        saves: snapshots.folder.is_some(),
        is_periodic: snapshots.every.is_some(),
        is_always_valid: snapshots.is_always_valid,
        retries_max: RETRIES_MAX,
    });
    let mut driver = Driver {
        controller,
        job,
        config: started.config.clone(),
        lifecycle,
        inputs: VecDeque::new(),
        alarms: HashMap::new(),
        sigterms,
        stragglers: None,
        revival: None,
        notices: Vec::new(),
        leaving: BTreeSet::new(),
        lost_servers: BTreeSet::new(),
        unreachable_servers: BTreeSet::new(),
        loss: None,
        baseline: started.baseline,
        pause: None,
        last_save: None,
        last_path: None,
        last_warning: None,
        save_error: None,
        has_failed_in_outage: false,
        warned: None,
        remind_at: Instant::now(),
        reminders: REMINDERS,
        saved_at: Instant::now(),
        backoff: BACKOFF,
        has_explained_wait: false,
        disrupted_at: None,
        first_crash_loop: None,
        last_crash_loop: None,
    };
    loop {
        for action in actions {
            if let Some(outcome) = driver.perform(action) {
                if outcome == Outcome::Done {
                    driver.keep_writes_paused();
                }
                return Ok(driver.into_failures(outcome));
            }
        }
        let input = driver.next_input();
        actions = driver.lifecycle.handle(input);
    }
}

impl Driver<'_> {
    /// Waits for the next input. Events that have already arrived precede an expired alarm, so a
    /// signal is attributed correctly even if we were slow to see it.
    fn next_input(&mut self) -> Input {
        loop {
            if let Some(input) = self.inputs.pop_front() {
                return input;
            }
            let first = self.alarms.iter().min_by_key(|(_, at)| **at);
            let first = first.map(|(alarm, at)| (*alarm, *at));
            let deadline = first.map_or(Instant::now() + IDLE_TIMEOUT, |(_, at)| at);
            if let Some(event) = self.controller.next_before(deadline) {
                self.on_event(event);
            } else if let Some((alarm, _)) = first {
                self.alarms.remove(&alarm);
                self.on_alarm(alarm);
            }
        }
    }

    fn on_event(&mut self, event: ControllerEvent) {
        match event {
            ControllerEvent::JobEnded(end) => self.on_job_ended(end),
            ControllerEvent::JobTerminated => {
                self.inputs.push_back(Input::Signal(Signal::Terminate))
            }
            ControllerEvent::OwnerCaughtSigterm => self.inputs.push_back(Input::OwnerCaughtSigterm),
            ControllerEvent::Signal(caught) => self.on_signal(caught),
            ControllerEvent::KillForecast(kill, cleanup_at) => {
                if let Some(at) = cleanup_at {
                    self.alarms.insert(Alarm::Lifecycle(Timer::Cleanup), at);
                }
                self.inputs.push_back(Input::KillForecast(kill));
            }
            ControllerEvent::Notice(notice) => {
                self.notices.push(notice);
                self.inputs.push_back(Input::Notice);
            }
            ControllerEvent::Published(file) => {
                if let Some(save) = &mut self.last_save {
                    save.published = *file;
                }
            }
            ControllerEvent::Saved(result) => self.on_saved(*result),
            ControllerEvent::Reported(at, DaemonMessage::Terminated(scope)) => {
                self.on_daemon_sigterm(at, scope);
            }
            ControllerEvent::Reported(at, DaemonMessage::Respawn(report)) => {
                self.on_respawn(at, report);
            }
            ControllerEvent::Silent(at, reason) => self.on_silence(at, &reason),
            ControllerEvent::Reconnected(at) => self.on_reconnected(at),
            ControllerEvent::Gone(at, reason @ LinkError::Silent(..)) => {
                self.on_machine_unreachable(at, &reason.to_string());
            }
            ControllerEvent::Gone(at, reason) => self.on_machine_gone(at, &reason.to_string()),
            ControllerEvent::Printed(at, text) => self.tell_about(at, &text),
            _ => {}
        }
    }

    fn on_job_ended(&mut self, end: JobEnd) {
        self.job.on_end();
        self.explain_wait_for_exit_snapshot();
        self.inputs.push_back(Input::JobEnded(end));
    }

    /// Ends a named cluster, after an event at which any other cluster would wait for its job.
    fn end_if_without_job(&mut self) {
        if matches!(self.job.process(), JobProcess::None) {
            self.on_job_ended(JobEnd::Idle);
        }
    }

    fn on_alarm(&mut self, alarm: Alarm) {
        // The master has no time left to prune, but that doesn't make its snapshot a failure.
        if alarm == Alarm::Lifecycle(Timer::Cleanup)
            && let Some(created) = self.take_published()
        {
            self.on_saved(Ok(created));
        }
        let is_copying = |save: &Save| save.is_copying.load(Ordering::Relaxed);
        match alarm {
            Alarm::Lifecycle(Timer::Rescue) if self.last_save.as_ref().is_some_and(is_copying) => {
                self.set(alarm, RESCUE_TIMEOUT);
            }
            Alarm::Lifecycle(timer) => self.inputs.push_back(Input::Expired(timer)),
            Alarm::KillJob => self.signal_command(process::Signal::KILL),
            Alarm::PollStragglers => self.poll_stragglers(),
            // A machine that is still connected but doesn't reply might have all of its memory.
            Alarm::StopReviving => self.finish_revival(),
        }
    }

    fn on_signal(&mut self, caught: Caught) {
        if let Some(pid) = self.running_command() {
            forward::pass(caught, pid);
            if caught.signal == SIGINT {
                self.controller.report_silent_server(&self.config);
            }
        }
        self.inputs.push_back(Input::Signal(match caught.signal {
            SIGINT => Signal::Interrupt,
            SIGHUP | SIGQUIT => Signal::Hangup,
            SIGTERM => Signal::Terminate,
            _ => Signal::Other,
        }));
        if matches!(caught.signal, SIGTERM | SIGQUIT) {
            self.end_if_without_job();
        }
    }

    fn on_daemon_sigterm(&mut self, machine: usize, scope: SigtermScope) {
        if scope == SigtermScope::Machine {
            self.leaving.insert(machine);
        }
        self.inputs.push_back(match scope {
            SigtermScope::Job => Input::Signal(Signal::TerminateDaemon),
            SigtermScope::Machine | SigtermScope::Unknown => Input::Notice,
        });
        self.end_if_without_job();
    }

    fn on_respawn(&mut self, machine: usize, report: RespawnReport) {
        let mut own_servers = self.controller.plan().ids_of(machine);
        match report {
            RespawnReport::Died(text) => self.tell_about(machine, &text),
            RespawnReport::Warning(text) => {
                let name = self.controller.name(machine);
                self.job.warn(&format!("{name}: {text}"));
            }
            RespawnReport::Restarted => self.disrupted_at = Some(Instant::now()),
            RespawnReport::Lost { server, reason } => {
                own_servers.retain(|id| *id == server);
                self.lose_on(machine, &own_servers, &reason);
            }
            RespawnReport::GaveUp(reason) => {
                let text = format!("on {}, {reason}", self.controller.name(machine));
                if self.lifecycle.is_job_running() && self.first_crash_loop.is_none() {
                    self.first_crash_loop = Some(text.clone());
                }
                self.last_crash_loop = Some(text);
                self.inputs.push_back(Input::CrashLoop);
            }
            RespawnReport::Revived { lost_servers } => {
                own_servers.retain(|id| lost_servers.contains(id));
                if let Some(revival) = &mut self.revival {
                    revival.empty_servers.extend(own_servers);
                }
                self.stop_awaiting(machine);
            }
        }
    }

    fn on_silence(&mut self, machine: usize, reason: &str) {
        let name = self.controller.name(machine);
        let seconds = self.controller.plan().outage_timeout.as_secs();
        self.job.warn(&format!(
            "waiting for up to {seconds} s for {name}, which is unreachable: {reason}"
        ));
        if !self.lifecycle.is_job_running() {
            self.explain_wait_for_exit_snapshot();
        }
        self.stop_relying_on(machine);
    }

    /// Tells a user who has just ended the job why we stay, before they press Ctrl-C again.
    fn explain_wait_for_exit_snapshot(&mut self) {
        if self.controller.plan().snapshots.folder.is_some()
            && let Some(machine) = self.controller.awaited_machine()
            && !std::mem::replace(&mut self.has_explained_wait, true)
        {
            self.job.warn(&format!(
                "the job has ended, and its exit snapshot might have to wait until {machine} is \
                 reachable again: stopping this process before that can discard the results"
            ));
        }
    }

    fn on_reconnected(&mut self, machine: usize) {
        self.tell_about(machine, "it is reachable again");
        self.disrupted_at = Some(Instant::now());
        // A save that the outage has broken needn't wait for the rest of its backoff.
        self.backoff = BACKOFF;
        if let Some(retry_at) = self.alarms.get_mut(&Alarm::Lifecycle(Timer::Retry)) {
            *retry_at = Instant::now();
        }
    }

    fn on_machine_gone(&mut self, machine: usize, reason: &str) {
        self.lose_on(machine, &self.controller.plan().ids_of(machine), reason);
        self.disrupted_at = Some(Instant::now());
        self.stop_relying_on(machine);
        self.end_if_without_job();
    }

    fn on_machine_unreachable(&mut self, machine: usize, reason: &str) {
        self.tell_about(machine, reason);
        let servers = self.controller.plan().ids_of(machine);
        self.unreachable_servers.extend(servers);
        self.assess_loss(format!("{}: {reason}", self.controller.name(machine)));
        self.disrupted_at = Some(Instant::now());
        self.stop_relying_on(machine);
        self.end_if_without_job();
    }

    /// Stops waiting for a machine's replies. The lifecycle repeats a save that fails as a result,
    /// which can then use the replicas and a stand-in for the master.
    fn stop_relying_on(&mut self, machine: usize) {
        if let Some(save) = &self.last_save
            && save.master_machine == machine
        {
            save.is_cancelled.store(true, Ordering::Relaxed);
        }
        self.stop_awaiting(machine);
    }

    /// Records that these servers of a machine won't return, unless we knew that.
    fn lose_on(&mut self, machine: usize, servers: &[u32], reason: &str) {
        if servers.is_empty() || servers.iter().any(|id| !self.lost_servers.contains(id)) {
            self.tell_about(machine, reason);
            self.lost_servers.extend(servers);
            self.assess_loss(format!("{}: {reason}", self.controller.name(machine)));
        }
    }

    /// Reports the missing servers to the lifecycle, unless their replicas can do without them.
    fn assess_loss(&mut self, reason: String) {
        if !self.are_indispensable(&self.missing_servers()) {
            return;
        }
        self.loss.get_or_insert(reason);
        if self.are_indispensable(&self.lost_servers) {
            self.announce_loss();
            self.inputs.push_back(Input::MemoryLost);
        } else {
            self.inputs.push_back(Input::MemoryUnreachable);
        }
        self.end_if_without_job();
    }

    fn missing_servers(&self) -> BTreeSet<u32> {
        &self.lost_servers | &self.unreachable_servers
    }

    fn announce_loss(&self) {
        let servers = self.missing_servers().into_iter().collect();
        self.controller.announce_loss(servers);
    }

    fn are_indispensable(&self, servers: &BTreeSet<u32>) -> bool {
        find_lost_majority(&self.config, |id| servers.contains(&id)).is_some()
    }

    /// Carries out an action. Returns the outcome if it was the last one.
    fn perform(&mut self, action: Action) -> Option<Outcome> {
        match action {
            Action::Start(timer) => self.set(Alarm::Lifecycle(timer), self.duration_of(timer)),
            Action::BackOff => {
                let delay = self.backoff.next_delay();
                self.set(Alarm::Lifecycle(Timer::Retry), delay);
            }
            Action::PauseWrites => self.pause = Some(FinalPause::begin(&self.config)),
            Action::ResumeWrites => self.pause = None,
            Action::Save(occasion) => self.save(occasion),
            Action::MakeWay => self.make_way(),
            Action::Revive => self.revive(),
            // Sending only fails once the thread has scheduled the cleanup and exited.
            Action::AskAboutKill { is_echo } => drop(self.sigterms.send((Instant::now(), is_echo))),
            Action::StopJob => {
                self.job
                    .warn("ending the job, because the cluster has failed");
                self.signal_command(process::Signal::TERM);
                self.set(Alarm::KillJob, KILL_DELAY);
            }
            Action::AwaitStragglers { is_terminating } => {
                let owner = match self.job.process() {
                    JobProcess::Owner(pid) => Some(pid),
                    JobProcess::Command(_) | JobProcess::None => None,
                };
                self.stragglers = Some(Stragglers::new(self.config.path(), owner, is_terminating));
                self.set(Alarm::PollStragglers, Duration::ZERO);
            }
            Action::AcknowledgeNotices => {
                for notice in self.notices.drain(..) {
                    self.job.acknowledge(notice);
                }
            }
            Action::DismissMachines => {
                for machine in std::mem::take(&mut self.leaving) {
                    self.on_machine_gone(machine, "its batch job has ended");
                    self.controller.dismiss(machine);
                }
            }
            Action::WarnNotSaved | Action::WarnKeepingMemory => self.warn_not_saved(action),
            Action::AnnounceLoss => {
                self.announce_loss();
                // A snapshot that is still waiting for these servers must not delay our exit.
                if let Some(save) = &self.last_save {
                    save.is_cancelled.store(true, Ordering::Relaxed);
                }
            }
            Action::WarnAwaitingNetwork => self.warn_awaiting_network(),
            Action::WarnOnlyChanges => self.warn_only_changes(),
            Action::RemoveCluster => {
                // The local node daemon would normally kill the job when we dismiss it. We cancel
                // that, because the job might need the seconds until SIGKILL to write its files.
                self.controller.watch(None);
                self.controller.stop_node_daemons();
                self.job
                    .warn("removed the cluster, because Slurm is about to kill the job");
            }
            Action::Exit(outcome) => return Some(outcome),
        }
        None
    }

    fn set(&mut self, alarm: Alarm, delay: Duration) {
        self.alarms.insert(alarm, Instant::now() + delay);
    }

    fn duration_of(&self, timer: Timer) -> Duration {
        let every = self.controller.plan().snapshots.every.unwrap_or_default();
        match timer {
            Timer::Period if self.save_error.is_some() => every.min(PERIOD_AFTER_FAILURE),
            Timer::Period => every,
            Timer::Gather => GATHER_TIME,
            Timer::Linger => LINGER_TIME,
            Timer::Retry => RETRY_DELAY,
            Timer::Settle => SETTLE_TIME,
            Timer::Spread => SPREAD_TIME,
            Timer::Outage => self.controller.plan().outage_timeout,
            Timer::Rescue => RESCUE_TIMEOUT,
            Timer::Cleanup => unreachable!("the batch system determines this time"),
        }
    }

    /// Returns the command's PID, as long as it can't have been reused.
    fn running_command(&self) -> Option<Pid> {
        match self.job.process() {
            JobProcess::Command(pid) if self.lifecycle.is_job_running() => Some(pid),
            _ => None,
        }
    }

    fn signal_command(&self, signal: process::Signal) {
        if let Some(pid) = self.running_command() {
            // This can only fail if the job has switched to another user.
            let _ = kill_process(pid, signal);
        }
    }

    fn poll_stragglers(&mut self) {
        let Some(stragglers) = &mut self.stragglers else {
            return;
        };
        let cleanup_at = self.alarms.get(&Alarm::Lifecycle(Timer::Cleanup)).copied();
        match stragglers.poll(cleanup_at) {
            StragglersStatus::Gone => return self.inputs.push_back(Input::StragglersGone),
            StragglersStatus::Outlasting(pid) => {
                self.job.warn(&format!(
                    "process {pid} of the job is still running, but we no longer wait for it, so \
                     its later writes are lost: wait for it in the job"
                ));
                return self.inputs.push_back(Input::StragglersGone);
            }
            StragglersStatus::Lingering(pid) => {
                self.job
                    .tell(&format!("waiting for process {pid} of the job"));
            }
            StragglersStatus::Running => {}
        }
        self.set(Alarm::PollStragglers, stragglers::POLL_INTERVAL);
    }

    fn save(&mut self, occasion: Occasion) {
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let is_copying = Arc::new(AtomicBool::new(false));
        let (running, ended) = mpsc::channel();
        self.last_save = Some(Save {
            occasion,
            began: Instant::now(),
            master_machine: self.controller.machine_of_master(&self.config),
            is_cancelled: Arc::clone(&is_cancelled),
            is_copying: Arc::clone(&is_copying),
            published: None,
            ended: Some(ended),
        });
        let cancellation = Cancellation::when(move || is_cancelled.load(Ordering::Relaxed));
        let config = self.config.clone();
        let baseline = self.baseline;
        let events = self.controller.sender();
        let user_folder = self.controller.plan().snapshots.folder.clone();
        let ending_in = user_folder.filter(|_| !self.lifecycle.is_job_running());
        // A bar would get in the way of a running job's output.
        let show = if self.lifecycle.is_job_running() {
            |_| {}
        } else {
            self.controller.show_progress
        };
        let pause_start = self.pause.as_ref().map(FinalPause::start);
        let save = move || {
            let _sign = ending_in.map(snapshots::ask_successor_to_wait);
            if let Some(start) = pause_start {
                start.wait();
            }
            let published =
                &mut |file| drop(events.send(ControllerEvent::Published(Box::new(file))));
            let step = "saving";
            let progress = &mut |SnapshotProgress { done, total }| {
                is_copying.store(done > 0, Ordering::Relaxed);
                show(Some(Progress { step, done, total }));
            };
            let result = create_for_job(
                &config,
                occasion,
                baseline,
                &cancellation,
                progress,
                published,
            );
            show(None);
            drop(running);
            let _ = events.send(ControllerEvent::Saved(Box::new(result)));
        };
        if let Err(error) = spawn_thread("save", save) {
            self.on_saved(Err(SnapshotError::Thread(error)));
        }
    }

    /// Asks the master repeatedly, because the snapshot might not have begun yet. If that
    /// fails, the next snapshot merely has to wait.
    fn make_way(&mut self) {
        let Some(ended) = self.last_save.as_mut().and_then(|save| save.ended.take()) else {
            return;
        };
        let config = self.config.clone();
        let cancel = move || {
            while ended.recv_timeout(CANCEL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let _ = make_way(&config);
            }
        };
        let _ = spawn_thread("cancel", cancel);
    }

    fn take_published(&mut self) -> Option<SnapshotCreated> {
        self.last_save.as_mut()?.published.take()
    }

    fn on_saved(&mut self, result: Result<SnapshotCreated, SnapshotError>) {
        if let Some(save) = &self.last_save {
            save.is_copying.store(false, Ordering::Relaxed);
        }
        if let Some(file) = self.take_published() {
            self.last_path = Some(self.controller.locate(&self.config, &file.path));
        }
        let created = match result {
            Ok(created) => created,
            Err(error) => {
                self.has_failed_in_outage = self.is_due_to_outage(&error);
                self.save_error = Some(error);
                return self.inputs.push_back(Input::SaveFailed);
            }
        };
        // The memory is within the master's reach, so the next snapshot gets its full time.
        if let Some(at) = self.alarms.get_mut(&Alarm::Lifecycle(Timer::Rescue)) {
            *at = Instant::now() + RESCUE_TIMEOUT;
        }
        self.job.on_saved();
        self.save_error = None;
        self.has_failed_in_outage = false;
        self.warned = None;
        self.reminders = REMINDERS;
        if let Some(save) = &self.last_save {
            self.saved_at = save.began;
        }
        self.baseline = self.baseline.filter(|baseline| baseline.cut == created.cut);
        let occasion = self.last_save.as_ref().map(|save| save.occasion);
        if occasion == Some(Occasion::FinalChanges) && !created.full {
            self.inputs.push_back(Input::SavedOnlyChanges);
        } else {
            self.inputs.push_back(Input::Saved);
        }

        if let Some(warning) = &created.warning
            && created.warning != self.last_warning
        {
            self.job.warn(warning);
        }
        self.last_warning = created.warning;
        let path = self.controller.locate(&self.config, &created.path);
        if occasion != Some(Occasion::Periodic) {
            self.job.tell(&match self.baseline {
                Some(_) => format!("nothing has changed since {path}, so no snapshot was added"),
                None if self.lifecycle.is_job_running() => format!("saved a snapshot to {path}"),
                None => format!("saved an exit snapshot to {path}"),
            });
        }
        self.last_path = Some(path);
    }

    /// Keeps the writes paused until the servers stop, and tells the user of any that the exit
    /// snapshot might have missed.
    fn keep_writes_paused(&mut self) {
        let Some(pause) = self.pause.take() else {
            return;
        };
        let gaps = pause.keep_for(DISMISSAL_TIMEOUT);
        if let Some(warning) = gaps.about_servers() {
            self.job.warn(&warning);
        }
        // A job has finished its work, but a named cluster's programs don't know that it is ending.
        if let Some(warning) = gaps.about_mappings()
            && matches!(self.job.process(), JobProcess::None)
        {
            self.job.warn(warning);
        }
    }

    fn revive(&mut self) {
        let awaited = self.controller.broadcast(&ControllerMessage::Revive);
        let timeout = if awaited.is_empty() {
            Duration::ZERO
        } else {
            REVIVE_TIMEOUT
        };
        self.set(Alarm::StopReviving, timeout);
        self.revival = Some(Revival {
            awaited,
            empty_servers: BTreeSet::new(),
        });
    }

    fn stop_awaiting(&mut self, machine: usize) {
        if let Some(revival) = &mut self.revival {
            revival.awaited.remove(&machine);
            if revival.awaited.is_empty() {
                self.finish_revival();
            }
        }
    }

    fn finish_revival(&mut self) {
        let Some(revival) = self.revival.take() else {
            return;
        };
        if self.are_indispensable(&(&revival.empty_servers | &self.missing_servers())) {
            self.lost_servers.extend(revival.empty_servers);
            self.assess_loss("it was deleted from /dev/shm".to_owned());
        }
        self.inputs.push_back(Input::Revived(self.diagnose()));
    }

    fn diagnose(&self) -> Diagnosis {
        let began = self.last_save.as_ref().map(|save| save.began);
        match &self.save_error {
            Some(error) if snapshots::is_memory_unusable(error) => Diagnosis::Hopeless,
            _ if began < self.disrupted_at.map(|at| at + RECOVERY_TIME) => Diagnosis::Restart,
            // The memory is saved, and the error says where.
            Some(SnapshotError::Request(RequestError::NotShared { .. })) => Diagnosis::Hopeless,
            _ if self.has_failed_in_outage => Diagnosis::Outage,
            _ => Diagnosis::Fixable,
        }
    }

    /// Whether the network explains why the running snapshot has failed. We can't go by silent
    /// machines alone: their connections outlive a short outage, or one between two other machines.
    fn is_due_to_outage(&self, error: &SnapshotError) -> bool {
        let has_lost_master = |save: &Save| save.is_cancelled.load(Ordering::Relaxed);
        if self.last_save.as_ref().is_some_and(has_lost_master) {
            return true;
        }
        let SnapshotError::Request(error) = error else {
            return false;
        };
        // A busy process might still be serving an attempt that an outage has broken. Otherwise it
        // lacks a resource, such as threads.
        if error.status() == Status::Busy {
            return self.has_failed_in_outage;
        }
        // A process that keeps dying is unavailable too, but waiting won't help.
        error.is_outage() && self.last_crash_loop.is_none() && self.controller.has_remote_machine()
    }

    fn warn_not_saved(&mut self, warning: Action) {
        let Some(error) = &self.save_error else {
            return;
        };
        // The message names a new temporary file on each attempt, so we compare the kind.
        let is_reminder = self.warned == Some((warning, error.kind()));
        if is_reminder && (warning != Action::WarnNotSaved || Instant::now() < self.remind_at) {
            return;
        }
        self.remind_at = Instant::now() + self.reminders.next_delay();
        self.warned = Some((warning, error.kind()));
        let mut reason = error.to_string();
        if let Some(crash_loop) = &self.last_crash_loop {
            reason += &format!("; {crash_loop}");
        }
        if is_reminder {
            let minutes = self.saved_at.elapsed().as_secs() / 60;
            let last = match &self.last_path {
                Some(path) => format!("the last good one, {path}, is {minutes} min old"),
                None => format!("none has succeeded since this run began {minutes} min ago"),
            };
            return self.job.warn(&format!(
                "automatic snapshots keep failing, and {last}: {reason}"
            ));
        }
        if warning == Action::WarnNotSaved {
            return self.job.warn(&format!(
                "cannot save a snapshot, so the job's latest changes are only in memory: {reason}"
            ));
        }
        let discard = match batch::slurm_job_id() {
            Some(job) => format!("end the whole job with `scancel {job}`"),
            None => format!("run `kill {}`", std::process::id()),
        };
        self.job.warn(&format!(
            "cannot save the exit snapshot, so the cluster keeps its memory and goes on trying: \
             {reason}. Wait or fix that. To discard the memory, {discard}"
        ));
    }

    fn warn_awaiting_network(&mut self) {
        let Some(error) = &self.save_error else {
            return;
        };
        let seconds = self.controller.plan().outage_timeout.as_secs();
        self.job.warn(&format!(
            "cannot save a snapshot after SIGTERM, so we wait for the network for up to {seconds} \
             s: {error}"
        ));
    }

    fn warn_only_changes(&mut self) {
        let path = self.last_path.as_deref().unwrap_or_default();
        let reason = match &self.save_error {
            Some(error) => error.to_string(),
            None => "no time was left".to_owned(),
        };
        self.job.warn(&format!(
            "the job's results are saved, but not in one complete file ({reason}): keep {path} \
             together with the earlier files in its folder"
        ));
    }

    fn tell_about(&mut self, machine: usize, text: &str) {
        self.job
            .tell(&format!("{}: {text}", self.controller.name(machine)));
    }

    fn into_failures(mut self, outcome: Outcome) -> Failures {
        let memory = match outcome {
            Outcome::Done => None,
            Outcome::Lost => Some(Error::Lost(format!(
                "the scratch cluster has lost memory ({}): run the job again in a new cluster",
                self.loss.take().unwrap_or_default()
            ))),
            Outcome::NotSaved => self.save_error.take().map(|error| match error {
                SnapshotError::Request(RequestError::Rejected {
                    status: Status::MemoryLost,
                    ..
                }) => Error::Lost(error.to_string()),
                error => error.into(),
            }),
            Outcome::Cancelled => Some(signal_error(SIGINT)),
            Outcome::OutOfTime => Some(Error::Interrupted(
                "Slurm was about to kill the job: ask for an earlier warning, such as \
                 `sbatch --signal=B:TERM@300`"
                    .into(),
            )),
        };
        let has_failed =
            |text| Error::Unavailable(format!("the scratch cluster has failed: {text}"));
        Failures {
            memory: memory.map(|error| self.with_consequence(error)),
            crash_loop: self.first_crash_loop.map(has_failed),
        }
    }

    fn with_consequence(&self, error: Error) -> Error {
        if self.controller.plan().snapshots.folder.is_none() {
            return error;
        }
        let mut text = format!(
            "no snapshot was saved at the end of the job, so a resume would miss its latest \
             changes: {error}"
        );
        if self.first_crash_loop.is_none()
            && let Some(crash_loop) = &self.last_crash_loop
        {
            text += &format!("; {crash_loop}");
        }
        if let Some(path) = &self.last_path {
            text += &format!("; the last automatic snapshot is {path}");
        }
        if self.controller.is_cut_off() {
            text += "; if the unreachable machines still reach each other, they save by themselves";
        }
        error.with_text(text)
    }
}

/// Receives each SIGTERM, and asks the batch system whether a SIGKILL will follow. Returns once the
/// answer is yes.
fn forecast_kills(sigterms: &Receiver<(Instant, bool)>, events: &Sender<ControllerEvent>) {
    while let Ok((arrived, mut are_all_echoes)) = sigterms.recv() {
        // A query can be slow, so it answers for all the signals that have arrived before it.
        for (_, is_echo) in sigterms.try_iter() {
            are_all_echoes &= is_echo;
        }
        let (kill, cleanup_at) = match batch::explain_sigterm() {
            Some(Sigterm::CleanUpAfter(delay)) => (Kill::Scheduled, Some(arrived + delay)),
            Some(Sigterm::Warning) => (Kill::Announced, None),
            None if are_all_echoes => continue,
            None => (Kill::Unpredictable, None),
        };
        let _ = events.send(ControllerEvent::KillForecast(kill, cleanup_at));
        if kill == Kill::Scheduled {
            return;
        }
    }
}
