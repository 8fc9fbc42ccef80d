//! Decides when a running scratch cluster saves its memory, and when it is removed.
//!
//! This is a state machine without IO or clocks. `driver.rs` feeds it [`Input`]s and carries out
//! its [`Action`]s, and `tests/sim/tests/controller.rs` explores every order of inputs. It
//! guarantees the following:
//!
//! - Intact memory is only discarded after a snapshot that began when the job was over. The
//!   exceptions are a user who asks us to stop, an imminent SIGKILL, a machine that must leave, and
//!   a process that keeps dying. Each of them is reported as an error.
//! - Writes are paused before a snapshot that ends the cluster, and stay paused if it succeeds, so
//!   it has all that were acknowledged. They are never paused for another snapshot, or while we
//!   wait to repeat one that has failed, unless a finished job's changes are already saved.
//! - A snapshot is marked as finished exactly if the job has succeeded and no signal has reached
//!   it. No other snapshot follows that one.
//! - SIGTERM leads to a snapshot even if the job never reacts to it. As long as the job runs, its
//!   own checkpoints preempt that snapshot.
//! - After SIGTERM, an attempt that an outage has broken is repeated until [`Timer::Outage`].
//! - Silent servers are only declared lost after one more attempt to save, because the other
//!   machines might still reach them.
//! - After SIGTERM, a finished job saves its changes before it attempts a complete file. Once they
//!   are saved, nothing turns the job into a failure.
//! - A machine that gives notice is only dismissed after a snapshot, or after repeated attempts.
//!   Notices that arrive in the meantime share that snapshot.
//! - We take one snapshot at a time, and none once memory is lost.
//! - After a loss, the cluster stays long enough for all waiting programs to learn of it.

use mcomp_wire::control::Occasion;

/// How often we repeat a snapshot before a machine leaves, if no restart explains its failure.
const NOTICE_RETRIES: u32 = 2;

/// What the user has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Policy {
    /// Whether the job is a command that we have started, rather than the program that owns us.
    pub(super) is_command: bool,
    /// Whether the user gave a snapshot folder.
    pub(super) saves: bool,
    pub(super) is_periodic: bool,
    /// Whether the memory is a valid state at any instant.
    pub(super) is_always_valid: bool,
    /// How often we repeat a failed snapshot at once, after a restart or before a machine leaves.
    /// The snapshot itself might be killing a process, by using too much memory.
    pub(super) retries_max: u32,
}

/// Something that has happened, or the result of an [`Action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Input {
    /// The job's main process has exited, or has closed the cluster.
    JobEnded(JobEnd),
    /// The job's other processes have exited, or we have waited long enough.
    StragglersGone,
    Signal(Signal),
    /// The program that owns us has caught SIGTERM, although its handler might never get to run.
    /// What the signal means is up to that program, so this is only a reason to save soon.
    OwnerCaughtSigterm,
    /// The batch system's answer about a SIGTERM.
    KillForecast(Kill),
    /// A machine with servers might be about to leave.
    Notice,
    MemoryLost,
    /// Servers that no replica can replace have been silent for longer than any outage.
    MemoryUnreachable,
    /// One of the cluster's processes keeps dying.
    CrashLoop,
    Saved,
    /// [`Occasion::FinalChanges`] has succeeded, but its file depends on earlier ones.
    SavedOnlyChanges,
    SaveFailed,
    Revived(Diagnosis),
    Expired(Timer),
}

/// What a job says about its own end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum JobEnd {
    Succeeded,
    /// No signal can have cut any work short, because a notebook was between two cells, or the
    /// cluster has a name instead of a job.
    Idle,
    Failed,
    /// One of its calls to the cluster has failed, and it wants to know whether memory is lost.
    CallFailed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Signal {
    /// SIGINT, as from Ctrl-C.
    Interrupt,
    /// SIGHUP or SIGQUIT.
    Hangup,
    /// SIGTERM, to this process or to the job.
    Terminate,
    /// SIGTERM to a node daemon that belongs to the same batch job.
    TerminateDaemon,
    Other,
}

/// What we know about the SIGKILL with which a batch system ends a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kill {
    /// Nobody has received SIGTERM.
    Unannounced,
    /// So far, SIGTERM was only a warning.
    Announced,
    /// It can come at any time, and would leave the memory behind.
    Unpredictable,
    /// [`Timer::Cleanup`] expires shortly before it.
    Scheduled,
}

/// Why a snapshot has failed, as far as we can tell after reviving the dead processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Diagnosis {
    /// A process had just been restarted.
    Restart,
    /// One machine could not reach another.
    Outage,
    /// The memory is intact, but the user must fix something, such as a full disk.
    Fixable,
    Hopeless,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Timer {
    /// The next periodic snapshot is due.
    Period,
    /// Any notices that belong to the first one have arrived.
    Gather,
    /// A job that has received SIGTERM has had its chance to end promptly.
    Linger,
    /// We can try a failed snapshot again.
    Retry,
    /// Our own copy of the signal that ended the job has arrived by now.
    Settle,
    /// All waiting programs have learned of the loss.
    Spread,
    /// We have repeated a snapshot for as long as an outage can last.
    Outage,
    /// Since [`Input::MemoryUnreachable`], no snapshot has been able to start copying.
    Rescue,
    /// The batch system is about to kill us.
    Cleanup,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Start or restart a timer.
    Start(Timer),
    /// Like `Start(Timer::Retry)`, with a delay that grows each time.
    BackOff,
    /// Keep all clients from changing the memory. The next snapshot waits for that.
    PauseWrites,
    ResumeWrites,
    /// Take a snapshot. Leads to [`Input::Saved`], [`Input::SavedOnlyChanges`] or
    /// [`Input::SaveFailed`].
    Save(Occasion),
    /// Ask the running snapshot to skip what it can. It still ends with one of the usual inputs.
    MakeWay,
    /// Have all dead processes started, and find out which machines are still there. Leads to
    /// [`Input::Revived`], after [`Input::MemoryLost`] if that is what we find.
    Revive,
    /// Ask the batch system about a SIGTERM. If it has no answer, the signal makes the kill
    /// unpredictable, unless it is the echo of our own [`Action::StopJob`].
    AskAboutKill {
        is_echo: bool,
    },
    /// Send SIGTERM to the command, and SIGKILL later.
    StopJob,
    /// Leads to [`Input::StragglersGone`].
    AwaitStragglers {
        is_terminating: bool,
    },
    /// Tell the programs that have given notice that we have done what we can.
    AcknowledgeNotices,
    /// Stop the node daemons whose own batch job is ending.
    DismissMachines,
    /// Tell all programs that the unreachable servers are lost.
    AnnounceLoss,
    /// Warn that a snapshot has failed, and that the job goes on.
    WarnNotSaved,
    /// Warn that we keep the memory until we can save it.
    WarnKeepingMemory,
    /// Warn that we are waiting for the network, although we have received SIGTERM.
    WarnAwaitingNetwork,
    /// Warn that a finished job leaves only its changes, rather than a complete file.
    WarnOnlyChanges,
    /// Remove the cluster, although the job might still be running.
    RemoveCluster,
    /// Remove the cluster and exit. This is the last action.
    Exit(Outcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Outcome {
    /// The memory is saved, or nobody wanted that.
    Done,
    Lost,
    /// The last attempt to save has failed.
    NotSaved,
    /// The user has pressed Ctrl-C.
    Cancelled,
    OutOfTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Job {
    Running,
    /// The main process is done, and we are waiting for the others.
    Draining(JobEnd),
    Over(JobEnd),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Memory {
    Intact,
    /// Lost, and some programs might not know that yet.
    JustLost,
    Lost,
    Removed,
}

/// The state of one reason to take a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Need {
    None,
    Gathering,
    Due,
}

/// The state of [`Timer::Outage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum OutageWait {
    NotStarted,
    Running,
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Reason {
    Period,
    Notice,
    CrashLoop,
    /// We are about to declare unreachable servers lost.
    Rescue,
    Exit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Attempt {
    reason: Reason,
    occasion: Occasion,
    /// Whether it began after an unexplained SIGTERM, so that we must not wait for another one.
    is_last: bool,
    /// Whether it began after [`Input::MemoryUnreachable`], so that its failure means a loss.
    is_rescue: bool,
    /// Whether we have asked it to make way.
    is_cancelled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Activity {
    Idle,
    Saving(Attempt),
    /// The attempt has failed, and we are finding out why.
    Diagnosing(Attempt),
    Pausing,
    /// We are finding out for a job without a snapshot folder whether memory is lost.
    Checking,
    Exited,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Lifecycle {
    policy: Policy,
    job: Job,
    memory: Memory,
    /// Whether the memory is intact as far as we know, but we have to save it or declare it lost.
    needs_rescue: bool,
    activity: Activity,
    kill: Kill,
    outage_wait: OutageWait,
    period: Need,
    notice: Need,
    crash_loop: Need,
    /// Whether a signal has reached the job. That counts even if the job has handled it.
    was_signaled: bool,
    /// Whether we know of any SIGTERM, including one that only the owning program has caught.
    has_sigterm: bool,
    /// Whether [`Timer::Linger`] is running.
    is_lingering: bool,
    /// Whether a finished job's changes are saved, so that only its complete file is missing.
    has_saved_changes: bool,
    are_writes_paused: bool,
    has_stopped_job: bool,
    /// Whether the job has only just ended. A signal to our process group reaches both the job and
    /// us, and we might see the job's exit first.
    is_settling: bool,
    retries: u32,
}

impl Lifecycle {
    /// Returns the state in which the job starts, and the first actions.
    pub(super) fn new(policy: Policy) -> (Lifecycle, Vec<Action>) {
        let lifecycle = Lifecycle {
            policy,
            job: Job::Running,
            memory: Memory::Intact,
            needs_rescue: false,
            activity: Activity::Idle,
            kill: Kill::Unannounced,
            outage_wait: OutageWait::NotStarted,
            period: Need::None,
            notice: Need::None,
            crash_loop: Need::None,
            was_signaled: false,
            has_sigterm: false,
            is_lingering: false,
            has_saved_changes: false,
            are_writes_paused: false,
            has_stopped_job: false,
            is_settling: false,
            retries: 0,
        };
        let first = policy.is_periodic.then_some(Action::Start(Timer::Period));
        (lifecycle, Vec::from_iter(first))
    }

    /// Whether the job's main process is still running.
    pub(super) fn is_job_running(&self) -> bool {
        self.job == Job::Running
    }

    fn is_job_over(&self) -> bool {
        matches!(self.job, Job::Over(_))
    }

    /// Applies an input, and returns what must be done, in order.
    pub(super) fn handle(&mut self, input: Input) -> Vec<Action> {
        let mut out = Vec::new();
        match input {
            Input::JobEnded(end) => self.on_job_ended(end, &mut out),
            Input::StragglersGone => self.stop_draining(),
            Input::Signal(signal) => self.on_signal(signal, &mut out),
            Input::OwnerCaughtSigterm => self.on_sigterm(&mut out),
            Input::KillForecast(kill) => {
                self.kill = kill;
                self.end_pause();
            }
            Input::Notice if self.notice == Need::None => {
                self.notice = Need::Gathering;
                out.push(Action::Start(Timer::Gather));
            }
            Input::Notice => {}
            Input::MemoryLost => self.on_loss(&mut out),
            Input::MemoryUnreachable => self.on_unreachable(&mut out),
            Input::CrashLoop => self.on_crash_loop(&mut out),
            Input::Saved => self.on_saved(&mut out),
            Input::SavedOnlyChanges => {
                self.has_saved_changes = true;
                self.conclude(Reason::Exit, &mut out);
            }
            Input::SaveFailed => self.on_save_failed(&mut out),
            Input::Revived(diagnosis) => self.on_revived(diagnosis, &mut out),
            Input::Expired(timer) => self.on_expired(timer, &mut out),
        }
        if self.are_writes_paused && !self.needs_writes_paused() {
            self.are_writes_paused = false;
            out.push(Action::ResumeWrites);
        }
        if self.activity == Activity::Idle {
            self.begin_next(&mut out);
        } else if let Activity::Saving(attempt) = self.activity
            && !attempt.is_cancelled
            && self.is_in_the_way(attempt)
        {
            self.activity = Activity::Saving(Attempt {
                is_cancelled: true,
                ..attempt
            });
            out.push(Action::MakeWay);
        }
        out
    }

    /// Whether the cluster can still end with a snapshot that began during the current pause.
    fn needs_writes_paused(&self) -> bool {
        self.has_saved_changes || matches!(self.activity, Activity::Saving(_) | Activity::Exited)
    }

    /// Whether a more urgent snapshot is waiting for the `running` one.
    fn is_in_the_way(&self, running: Attempt) -> bool {
        match self.next_reason() {
            Some(Reason::Exit) => {
                running.reason != Reason::Exit || running.occasion != self.occasion(Reason::Exit)
            }
            Some(Reason::Notice | Reason::CrashLoop | Reason::Rescue) => {
                running.reason == Reason::Period
            }
            Some(Reason::Period) | None => false,
        }
    }

    fn on_loss(&mut self, out: &mut Vec<Action>) {
        if self.memory == Memory::Intact {
            self.memory = Memory::JustLost;
            self.needs_rescue = false;
            self.end_pause();
            out.push(Action::Start(Timer::Spread));
        }
    }

    fn on_unreachable(&mut self, out: &mut Vec<Action>) {
        if !self.policy.saves || self.memory != Memory::Intact {
            self.announce_loss(out);
        } else if !self.needs_rescue {
            self.needs_rescue = true;
            self.end_pause();
            out.push(Action::Start(Timer::Rescue));
        }
    }

    fn announce_loss(&mut self, out: &mut Vec<Action>) {
        out.push(Action::AnnounceLoss);
        self.on_loss(out);
    }

    fn on_job_ended(&mut self, end: JobEnd, out: &mut Vec<Action>) {
        if self.job != Job::Running {
            return;
        }
        self.job = Job::Draining(end);
        self.is_settling = true;
        out.push(Action::Start(Timer::Settle));
        // After SIGTERM, the other processes might still be saving their work. A shell script can
        // also leave work in the background, whereas a program's remaining workers are idle.
        let is_terminating = self.kill != Kill::Unannounced;
        let has_background = self.policy.is_command && self.policy.saves;
        if (is_terminating || has_background) && end != JobEnd::Idle {
            out.push(Action::AwaitStragglers { is_terminating });
            if is_terminating {
                // The job might be killed before we are done waiting.
                self.start_lingering(out);
            }
        } else {
            self.stop_draining();
        }
    }

    /// Settles how the job has ended. Later signals don't change that.
    fn stop_draining(&mut self) {
        match self.job {
            Job::Draining(JobEnd::Succeeded) if self.was_signaled => {
                self.job = Job::Over(JobEnd::Failed);
            }
            Job::Draining(end) => self.job = Job::Over(end),
            Job::Running | Job::Over(_) => {}
        }
    }

    fn on_signal(&mut self, signal: Signal, out: &mut Vec<Action>) {
        // A program handles Ctrl-C by itself, and tells us whether that has ended its work.
        if signal != Signal::Interrupt || self.policy.is_command {
            self.was_signaled = true;
        }
        match (signal, self.job) {
            (Signal::Terminate | Signal::TerminateDaemon, _) => {
                if self.kill == Kill::Unannounced {
                    self.kill = Kill::Announced;
                }
                // Shell scripts often pass our SIGTERM on to their process group with `kill 0`,
                // which is no request to discard the memory.
                let is_echo = signal == Signal::Terminate
                    && self.policy.is_command
                    && self.has_stopped_job
                    && (self.job == Job::Running || self.is_settling);
                out.push(Action::AskAboutKill { is_echo });
                self.on_sigterm(out);
            }
            (Signal::Interrupt, _) if self.is_settling => {}
            (Signal::Interrupt, Job::Over(_)) if self.policy.saves => {
                self.exit(Outcome::Cancelled, out);
            }
            (Signal::Interrupt | Signal::Hangup, Job::Draining(_)) => self.stop_draining(),
            (Signal::Hangup, Job::Running) if !self.policy.is_command => {
                self.on_job_ended(JobEnd::Failed, out);
            }
            _ => {}
        }
    }

    fn on_sigterm(&mut self, out: &mut Vec<Action>) {
        self.has_sigterm = true;
        self.end_pause();
        // Further signals must not postpone the snapshot.
        if !self.is_lingering && !self.is_job_over() {
            self.start_lingering(out);
        }
    }

    fn start_lingering(&mut self, out: &mut Vec<Action>) {
        if self.policy.saves {
            self.is_lingering = true;
            out.push(Action::Start(Timer::Linger));
        }
    }

    fn on_crash_loop(&mut self, out: &mut Vec<Action>) {
        if self.job != Job::Running || self.has_stopped_job {
            return;
        }
        self.has_stopped_job = true;
        if self.policy.is_command {
            self.was_signaled = true;
            out.push(Action::StopJob);
        } else {
            // We can only stop a program by taking its cluster away.
            self.crash_loop = Need::Due;
        }
    }

    fn on_expired(&mut self, timer: Timer, out: &mut Vec<Action>) {
        match timer {
            Timer::Period => self.period = Need::Due,
            Timer::Gather if self.notice == Need::Gathering => self.notice = Need::Due,
            Timer::Spread if self.memory == Memory::JustLost => self.memory = Memory::Lost,
            Timer::Outage if self.outage_wait == OutageWait::Running => {
                self.outage_wait = OutageWait::Expired;
            }
            Timer::Rescue if self.needs_rescue => self.announce_loss(out),
            Timer::Gather | Timer::Spread | Timer::Outage | Timer::Rescue => {}
            // An earlier notice's snapshot might lack the job's latest writes, so we don't share
            // it, but come back later.
            Timer::Linger if self.notice == Need::Due && !self.is_job_over() => {
                self.start_lingering(out)
            }
            Timer::Linger => {
                self.is_lingering = false;
                // The job has outlasted SIGTERM, so we save as if its machines had given notice.
                self.notice = Need::Due;
            }
            Timer::Retry => self.end_pause(),
            Timer::Settle => self.is_settling = false,
            Timer::Cleanup => {
                self.memory = Memory::Removed;
                self.needs_rescue = false;
                self.activity = Activity::Idle;
                out.push(Action::RemoveCluster);
            }
        }
    }

    fn end_pause(&mut self) {
        if self.activity == Activity::Pausing {
            self.activity = Activity::Idle;
        }
    }

    /// Returns the most urgent reason to save.
    fn next_reason(&self) -> Option<Reason> {
        match self.job {
            Job::Over(_) => Some(Reason::Exit),
            _ if self.needs_rescue => Some(Reason::Rescue),
            Job::Running if self.crash_loop == Need::Due => Some(Reason::CrashLoop),
            _ if self.notice == Need::Due => Some(Reason::Notice),
            Job::Running if self.period == Need::Due && self.notice == Need::None => {
                Some(Reason::Period)
            }
            _ => None,
        }
    }

    fn begin_next(&mut self, out: &mut Vec<Action>) {
        while self.activity == Activity::Idle
            && let Some(reason) = self.next_reason()
        {
            if self.policy.saves && self.memory == Memory::Intact {
                let is_last = self.kill == Kill::Unpredictable;
                let occasion = self.occasion(reason);
                self.activity = Activity::Saving(Attempt {
                    reason,
                    occasion,
                    is_last,
                    is_rescue: self.needs_rescue,
                    is_cancelled: false,
                });
                if matches!(reason, Reason::Exit | Reason::CrashLoop) && !self.are_writes_paused {
                    self.are_writes_paused = true;
                    out.push(Action::PauseWrites);
                }
                out.push(Action::Save(occasion));
            } else if reason == Reason::Exit {
                return self.exit_without_saving(out);
            } else if reason == Reason::CrashLoop && self.memory == Memory::Intact {
                self.exit(Outcome::Done, out);
            } else {
                self.conclude(reason, out);
            }
        }
    }

    fn occasion(&self, reason: Reason) -> Occasion {
        match (reason, self.job) {
            (Reason::Period, _) => Occasion::Periodic,
            (_, Job::Over(JobEnd::Succeeded | JobEnd::Idle)) => {
                if self.has_sigterm && !self.has_saved_changes {
                    Occasion::FinalChanges
                } else {
                    Occasion::Finished
                }
            }
            _ => Occasion::Interrupted {
                is_always_valid: self.policy.is_always_valid,
                is_preemptible: reason == Reason::Notice && self.has_sigterm,
            },
        }
    }

    fn exit_without_saving(&mut self, out: &mut Vec<Action>) {
        let wants_check = self.job == Job::Over(JobEnd::CallFailed);
        match self.memory {
            Memory::Intact if wants_check => {
                self.activity = Activity::Checking;
                out.push(Action::Revive);
            }
            Memory::JustLost => {}
            Memory::Lost if self.policy.saves || wants_check => self.exit(Outcome::Lost, out),
            Memory::Removed if self.policy.saves => self.exit(Outcome::OutOfTime, out),
            _ => self.exit(Outcome::Done, out),
        }
    }

    fn on_saved(&mut self, out: &mut Vec<Action>) {
        let Activity::Saving(Attempt { reason, .. }) = self.activity else {
            return;
        };
        match (reason, self.job) {
            (Reason::Exit, _) | (Reason::CrashLoop, Job::Running) => self.exit(Outcome::Done, out),
            _ => self.conclude(reason, out),
        }
    }

    fn on_save_failed(&mut self, out: &mut Vec<Action>) {
        let Activity::Saving(attempt) = self.activity else {
            return;
        };
        let has_made_way_for_exit = attempt.is_cancelled && self.is_job_over();
        if self.memory != Memory::Intact || has_made_way_for_exit {
            self.activity = Activity::Idle;
        } else if attempt.is_rescue {
            out.push(Action::WarnNotSaved);
            self.activity = Activity::Idle;
            self.announce_loss(out);
        } else if attempt.reason == Reason::Period {
            // We revive nothing for a periodic snapshot, so `mcomp kill` still has its effect.
            if !attempt.is_cancelled {
                out.push(Action::WarnNotSaved);
            }
            self.conclude(Reason::Period, out);
        } else {
            self.activity = Activity::Diagnosing(attempt);
            out.push(Action::Revive);
        }
    }

    fn on_revived(&mut self, diagnosis: Diagnosis, out: &mut Vec<Action>) {
        match self.activity {
            Activity::Checking | Activity::Diagnosing(_) if self.memory != Memory::Intact => {
                self.activity = Activity::Idle;
            }
            Activity::Checking => self.exit(Outcome::Done, out),
            Activity::Diagnosing(_) if self.needs_rescue => self.activity = Activity::Idle,
            Activity::Diagnosing(_) if self.should_await_network(diagnosis) => {
                self.await_network(out);
            }
            Activity::Diagnosing(attempt) => self.retry_or_give_up(attempt, diagnosis, out),
            _ => {}
        }
    }

    /// Whether to repeat a snapshot that would otherwise be our last attempt. Before SIGTERM, a
    /// failed exit snapshot is repeated anyway.
    fn should_await_network(&self, diagnosis: Diagnosis) -> bool {
        diagnosis == Diagnosis::Outage
            && self.has_sigterm
            && !self.has_saved_changes
            && self.outage_wait != OutageWait::Expired
    }

    fn await_network(&mut self, out: &mut Vec<Action>) {
        if self.outage_wait == OutageWait::NotStarted {
            self.outage_wait = OutageWait::Running;
            out.extend([Action::WarnAwaitingNetwork, Action::Start(Timer::Outage)]);
        }
        self.activity = Activity::Pausing;
        out.push(Action::Start(Timer::Retry));
    }

    fn retry_or_give_up(&mut self, attempt: Attempt, diagnosis: Diagnosis, out: &mut Vec<Action>) {
        let deserves_retry = match diagnosis {
            Diagnosis::Restart => true,
            // After SIGTERM, there might never be an exit snapshot to make up for this one.
            Diagnosis::Fixable | Diagnosis::Outage => {
                attempt.reason == Reason::Notice
                    && (self.has_sigterm || self.retries < NOTICE_RETRIES)
            }
            Diagnosis::Hopeless => false,
        };
        if deserves_retry && self.retries < self.policy.retries_max {
            if diagnosis != Diagnosis::Restart {
                // The machine might be gone before we give up.
                out.push(Action::WarnNotSaved);
            }
            self.retries += 1;
            self.activity = Activity::Pausing;
            out.push(Action::Start(Timer::Retry));
        } else if attempt.reason != Reason::Exit {
            // After a crash loop, the program itself might be using up the memory that the dying
            // process needs, so the exit snapshot has a better chance.
            out.push(Action::WarnNotSaved);
            self.conclude(attempt.reason, out);
        } else if attempt.is_last || self.has_saved_changes || diagnosis == Diagnosis::Hopeless {
            self.exit(Outcome::NotSaved, out);
        } else {
            // Redis refuses to shut down in the same situation.
            self.retries = 0;
            self.outage_wait = OutageWait::NotStarted;
            self.activity = Activity::Pausing;
            out.push(Action::WarnKeepingMemory);
            out.push(match self.kill {
                // SIGTERM has just arrived, and the changes might fit where this file didn't.
                _ if self.is_in_the_way(attempt) => Action::Start(Timer::Retry),
                Kill::Unannounced | Kill::Announced => Action::BackOff,
                Kill::Unpredictable | Kill::Scheduled => Action::Start(Timer::Retry),
            });
        }
    }

    /// Records that we have done what we can about a reason to save, while the job goes on.
    fn conclude(&mut self, reason: Reason, out: &mut Vec<Action>) {
        self.activity = Activity::Idle;
        self.retries = 0;
        self.outage_wait = OutageWait::NotStarted;
        match reason {
            Reason::Period => {
                self.period = Need::None;
                out.push(Action::Start(Timer::Period));
            }
            Reason::Notice => {
                self.notice = Need::None;
                out.push(Action::AcknowledgeNotices);
                // A job that is ending needs all machines for its exit snapshot.
                if self.job == Job::Running && self.kill == Kill::Unannounced {
                    out.push(Action::DismissMachines);
                }
            }
            Reason::CrashLoop => self.crash_loop = Need::None,
            // A job that has ended in the meantime gets its exit snapshot first.
            Reason::Rescue if !self.is_job_over() => self.announce_loss(out),
            Reason::Rescue | Reason::Exit => {}
        }
    }

    fn exit(&mut self, mut outcome: Outcome, out: &mut Vec<Action>) {
        if self.has_saved_changes && outcome != Outcome::Done {
            out.push(Action::WarnOnlyChanges);
            outcome = Outcome::Done;
        }
        self.activity = Activity::Exited;
        out.push(Action::Exit(outcome));
    }
}
