//! Explores every order of exits, signals, notices, losses, timers and failed snapshots.
//!
//! The [`World`] plays the driver and everything behind it. It knows what has really happened, and
//! checks each action against that. From every state, the cluster must also end by itself once the
//! job does and nothing fails any more.

// The module is private to its crate, which debug builds don't optimize.
#[path = "../../../launch/src/scratch/lifecycle.rs"]
mod lifecycle;

use std::collections::HashSet;

use mcomp_wire::control::Occasion;

use lifecycle::{
    Action, Diagnosis, Input, JobEnd, Kill, Lifecycle, Outcome, Policy, Signal, Timer,
};

const ENDS: [JobEnd; 4] = [
    JobEnd::Succeeded,
    JobEnd::Failed,
    JobEnd::Idle,
    JobEnd::CallFailed,
];
const TIMERS: [Timer; 9] = [
    Timer::Gather,
    Timer::Retry,
    Timer::Settle,
    Timer::Linger,
    Timer::Spread,
    Timer::Period,
    Timer::Outage,
    Timer::Rescue,
    Timer::Cleanup,
];
/// The inputs that can arrive at any time, and any number of times.
const DISTURBANCES: [Input; 8] = [
    Input::Signal(Signal::Interrupt),
    Input::Signal(Signal::Hangup),
    Input::Signal(Signal::Terminate),
    Input::Signal(Signal::TerminateDaemon),
    Input::Signal(Signal::Other),
    Input::Notice,
    Input::MemoryLost,
    Input::CrashLoop,
];
/// We explore outages separately and with fewer signals, because all inputs together would make
/// 14 million states.
const DISTURBANCES_WITH_OUTAGES: [Input; 4] = [
    Input::Signal(Signal::Terminate),
    Input::Notice,
    Input::MemoryLost,
    Input::MemoryUnreachable,
];

/// A wrong version of the lifecycle. Each one falsifies its inputs or its actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    HandledSignalIsForgotten,
    StragglerMeansUnfinished,
    RunningSnapshotServesAsExit,
    PeriodicSnapshotServesNotice,
    NoticeDuringSnapshotIsDropped,
    FullDiskIsHopeless,
    SigtermAllowsNoLastAttempt,
    FirstCtrlCCancels,
    EchoDiscardsMemory,
    LossIsIgnored,
    LossNeedsNoTimeToSpread,
    EndingJobDismissesMachines,
    SigtermWaitsForJob,
    CheckpointWaits,
    CompleteFileComesFirst,
    ChangesServeAsCompleteFile,
    OutageEndsLastAttempt,
    OutageHasNoLimit,
    SilenceMeansLoss,
    SaveComesFirst,
    EachFileHasItsOwnPause,
    PauseOutlastsFailure,
    NoticePausesWrites,
}

impl Mutant {
    fn needs_outages(self) -> bool {
        matches!(
            self,
            Mutant::OutageEndsLastAttempt | Mutant::OutageHasNoLimit | Mutant::SilenceMeansLoss
        )
    }

    fn handle(self, lifecycle: &mut Lifecycle, facts: &Facts, input: Input) -> Vec<Action> {
        if self == Mutant::StragglerMeansUnfinished && input == Input::StragglersGone {
            lifecycle.handle(Input::Signal(Signal::Other));
        }
        let mut actions = lifecycle.handle(self.falsify(facts, input));
        let starts_save = |action: &mut Action| matches!(action, Action::Save(_));
        let skips_save = match self {
            Mutant::RunningSnapshotServesAsExit => facts.is_job_over(),
            Mutant::PeriodicSnapshotServesNotice => {
                facts.notice.is_some() && facts.end.is_none() && !facts.has_crash_loop
            }
            _ => false,
        };
        if skips_save && input == Input::Saved && actions.pop_if(starts_save).is_some() {
            actions.extend(lifecycle.handle(Input::Saved));
        }
        match (self, input) {
            (Mutant::FirstCtrlCCancels, Input::JobEnded(_)) => {
                actions.extend(lifecycle.handle(Input::Expired(Timer::Settle)));
            }
            (Mutant::LossNeedsNoTimeToSpread, Input::MemoryLost) => {
                actions.extend(lifecycle.handle(Input::Expired(Timer::Spread)));
            }
            (Mutant::EndingJobDismissesMachines, _) if actions == [Action::AcknowledgeNotices] => {
                actions.push(Action::DismissMachines);
            }
            (Mutant::SilenceMeansLoss, Input::MemoryUnreachable) => {
                actions = vec![Action::AnnounceLoss];
            }
            (Mutant::CompleteFileComesFirst, _) => {
                actions.retain(|action| *action != Action::MakeWay)
            }
            (Mutant::SaveComesFirst, _) => {
                actions.sort_by_key(|action| *action == Action::PauseWrites);
            }
            (Mutant::EachFileHasItsOwnPause, Input::SavedOnlyChanges) => {
                actions.splice(..0, [Action::ResumeWrites, Action::PauseWrites]);
            }
            (Mutant::PauseOutlastsFailure, _) => {
                actions.retain(|action| *action != Action::ResumeWrites);
            }
            (Mutant::NoticePausesWrites, Input::Expired(Timer::Gather)) => {
                if let [Action::Save(_)] = actions[..] {
                    actions.insert(0, Action::PauseWrites);
                }
            }
            (Mutant::CheckpointWaits, _) => {
                if let Some(Action::Save(Occasion::Interrupted { is_preemptible, .. })) =
                    actions.last_mut()
                {
                    *is_preemptible = false;
                }
            }
            _ => {}
        }
        actions
    }

    fn falsify(self, facts: &Facts, input: Input) -> Input {
        let nothing = Input::Expired(Timer::Retry);
        let hopeless = Input::Revived(Diagnosis::Hopeless);
        match (self, input) {
            (Mutant::HandledSignalIsForgotten, Input::Signal(Signal::Other)) => nothing,
            (Mutant::SigtermWaitsForJob, Input::Expired(Timer::Linger)) => nothing,
            (Mutant::ChangesServeAsCompleteFile, Input::SavedOnlyChanges) => Input::Saved,
            (Mutant::NoticeDuringSnapshotIsDropped, Input::Notice) if facts.is_saving => nothing,
            (Mutant::LossIsIgnored, Input::MemoryLost) if facts.is_set(Timer::Period) => nothing,
            (Mutant::FullDiskIsHopeless, Input::Revived(_)) => hopeless,
            (Mutant::OutageEndsLastAttempt, Input::Revived(Diagnosis::Outage)) => {
                Input::Revived(Diagnosis::Fixable)
            }
            (Mutant::OutageHasNoLimit, Input::Expired(Timer::Outage)) => nothing,
            (Mutant::SigtermAllowsNoLastAttempt, Input::Revived(_)) if facts.has_sigterm => {
                hopeless
            }
            (Mutant::EchoDiscardsMemory, Input::Signal(Signal::Terminate)) => {
                Input::Signal(Signal::TerminateDaemon)
            }
            _ => input,
        }
    }
}

/// A broken guarantee.
type Verdict = Result<(), &'static str>;

fn ensure(condition: bool, violation: &'static str) -> Verdict {
    if condition { Ok(()) } else { Err(violation) }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct RunningSave {
    occasion: Occasion,
    began_after_job: bool,
    began_after_sigterm: bool,
    began_after_silence: bool,
    is_cancelled: bool,
}

/// What has really happened, and which results the lifecycle is waiting for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Facts {
    has_outages: bool,
    timers: [bool; TIMERS.len()],
    end: Option<JobEnd>,
    has_stragglers: bool,
    job_got_signal: bool,
    has_sigterm: bool,
    /// Like `has_sigterm`, but also counts a signal that only the owning program has caught.
    fears_kill: bool,
    has_saved_changes: bool,
    /// If the batch system has yet to answer, whether it was only asked about echoes.
    question: Option<bool>,
    forecast: Option<Kill>,
    has_crash_loop: bool,
    /// Whether some servers have been silent for too long, and are not yet known to be lost.
    is_unreachable: bool,
    is_lost: bool,
    is_removed: bool,
    are_writes_paused: bool,
    /// Whether the snapshot that the cluster would end with has every acknowledged write. We assume
    /// that programs write whenever they can.
    has_all_writes: bool,
    is_saving: bool,
    is_reviving: bool,
    last_save: Option<RunningSave>,
    /// If a notice is unanswered, whether an attempt to save has served it.
    notice: Option<bool>,
    /// Whether [`Timer::Outage`] has expired while the lifecycle was retrying this snapshot.
    has_outwaited_outage: bool,
    has_exited: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    policy: Policy,
    lifecycle: Lifecycle,
    facts: Facts,
}

impl Facts {
    fn is_job_over(&self) -> bool {
        self.end.is_some() && !self.has_stragglers
    }

    /// Whether a running program must lose its cluster, because a process keeps dying.
    fn is_taken_away(&self, policy: Policy) -> bool {
        self.has_crash_loop && !policy.is_command && self.end.is_none()
    }

    fn is_set(&self, timer: Timer) -> bool {
        self.timers[timer as usize]
    }

    /// Whether such a snapshot is running, and has not been asked to make way.
    fn is_writing(&self, occasion: Occasion) -> bool {
        self.is_saving
            && self
                .last_save
                .is_some_and(|save| save.occasion == occasion && !save.is_cancelled)
    }

    fn needs_changes_first(&self) -> bool {
        self.fears_kill && !self.has_saved_changes
    }

    fn possible_inputs(&self, policy: Policy) -> Vec<Input> {
        let mut inputs = Vec::new();
        if self.is_saving {
            inputs.extend([Input::Saved, Input::SaveFailed]);
        }
        if self.is_writing(Occasion::FinalChanges) {
            inputs.push(Input::SavedOnlyChanges);
        }
        if !policy.is_command && policy.saves {
            inputs.push(Input::OwnerCaughtSigterm);
        }
        if self.is_reviving {
            let diagnoses = [Diagnosis::Restart, Diagnosis::Fixable, Diagnosis::Hopeless];
            inputs.extend(diagnoses.map(Input::Revived));
            if self.has_outages {
                inputs.push(Input::Revived(Diagnosis::Outage));
            }
        }
        if self.has_stragglers {
            inputs.push(Input::StragglersGone);
        }
        let timers = TIMERS.into_iter().filter(|timer| self.is_set(*timer));
        inputs.extend(timers.map(Input::Expired));
        if self.end.is_none() {
            let ends = if policy.is_command { &ENDS[..2] } else { &ENDS };
            inputs.extend(ends.iter().copied().map(Input::JobEnded));
        }
        if let Some(are_echoes) = self.question {
            inputs.extend([Kill::Announced, Kill::Scheduled].map(Input::KillForecast));
            inputs.extend((!are_echoes).then_some(Input::KillForecast(Kill::Unpredictable)));
        }
        if self.has_outages {
            inputs.extend(DISTURBANCES_WITH_OUTAGES);
        } else {
            inputs.extend(DISTURBANCES);
        }
        inputs
    }

    fn observe(&mut self, policy: Policy, input: Input) {
        match input {
            Input::JobEnded(end) => self.end = Some(end),
            Input::OwnerCaughtSigterm => self.fears_kill = true,
            Input::SavedOnlyChanges => {
                self.is_saving = false;
                self.has_saved_changes = true;
            }
            Input::StragglersGone => self.has_stragglers = false,
            Input::Signal(signal) => self.observe_signal(policy, signal),
            Input::KillForecast(kill) => {
                self.question = None;
                self.forecast = Some(kill);
                self.timers[Timer::Cleanup as usize] = kill == Kill::Scheduled;
            }
            Input::Notice => self.notice = self.notice.or(Some(self.is_reviving)),
            Input::MemoryLost => self.observe_loss(),
            Input::MemoryUnreachable => self.is_unreachable = true,
            Input::CrashLoop => self.has_crash_loop |= self.end.is_none(),
            Input::Saved | Input::SaveFailed => {
                self.is_saving = false;
                if self
                    .last_save
                    .is_some_and(|save| save.occasion != Occasion::Periodic)
                {
                    self.notice = self.notice.and(Some(true));
                }
            }
            Input::Revived(_) => self.is_reviving = false,
            Input::Expired(timer) => {
                self.timers[timer as usize] = false;
                self.has_outwaited_outage |= timer == Timer::Outage;
                // A job that outlasts SIGTERM is owed a snapshot, like a machine that gives notice.
                if timer == Timer::Linger {
                    self.observe(policy, Input::Notice);
                }
            }
        }
    }

    /// The next snapshot is entitled to a full wait of its own.
    fn forget_outage(&mut self) {
        self.timers[Timer::Outage as usize] = false;
        self.has_outwaited_outage = false;
    }

    fn observe_loss(&mut self) {
        self.is_lost = true;
        self.is_unreachable = false;
    }

    fn observe_signal(&mut self, policy: Policy, signal: Signal) {
        if !self.is_job_over() && (policy.is_command || signal != Signal::Interrupt) {
            self.job_got_signal = true;
        }
        match signal {
            Signal::Terminate | Signal::TerminateDaemon => {
                self.has_sigterm = true;
                self.fears_kill = true;
            }
            Signal::Hangup if self.end.is_none() && !policy.is_command => {
                self.end = Some(JobEnd::Failed);
            }
            Signal::Interrupt if self.is_set(Timer::Settle) => {}
            Signal::Interrupt | Signal::Hangup => self.has_stragglers = false,
            Signal::Other => {}
        }
    }

    /// Checks and performs an action that `input` has caused.
    fn perform(&mut self, policy: Policy, input: Input, action: Action) -> Verdict {
        ensure(!self.has_exited, "acts after its exit")?;
        let can_save = policy.saves && !self.is_lost && !self.is_removed;
        match action {
            Action::Start(timer) => self.timers[timer as usize] = true,
            Action::BackOff => self.timers[Timer::Retry as usize] = true,
            Action::PauseWrites => {
                let is_ending = self.is_job_over() || self.is_taken_away(policy);
                ensure(is_ending, "pauses a job that goes on")?;
                self.are_writes_paused = true;
            }
            Action::ResumeWrites => {
                self.are_writes_paused = false;
                self.has_all_writes = false;
            }
            Action::Save(occasion) => {
                ensure(can_save, "saves without memory or a folder")?;
                self.save(policy, occasion)?;
            }
            Action::MakeWay => {
                let is_needed = self.notice.is_some()
                    || self.has_crash_loop
                    || self.is_unreachable
                    || self.end.is_some();
                ensure(self.is_saving && is_needed, "cancels without a reason")?;
                ensure(
                    !self.is_writing(Occasion::FinalChanges),
                    "cancels without a reason",
                )?;
                if let Some(save) = &mut self.last_save {
                    save.is_cancelled = true;
                }
            }
            Action::Revive => self.is_reviving = true,
            Action::AskAboutKill { is_echo } => {
                let can_be_echo = input == Input::Signal(Signal::Terminate)
                    && policy.is_command
                    && self.has_crash_loop
                    && (self.end.is_none() || self.is_set(Timer::Settle));
                ensure(is_echo == can_be_echo, "misjudges an echo")?;
                if self.forecast != Some(Kill::Scheduled) {
                    self.question = Some(is_echo && self.question != Some(false));
                }
            }
            Action::StopJob => self.job_got_signal = true,
            Action::AwaitStragglers { .. } => {
                ensure(
                    policy.is_command || self.has_sigterm,
                    "waits for an idle pool",
                )?;
                self.has_stragglers = true;
            }
            Action::AcknowledgeNotices => {
                ensure(self.notice != Some(false) || !can_save, "wastes a notice")?;
                self.notice = None;
                self.forget_outage();
            }
            Action::DismissMachines => {
                ensure(self.notice.is_none(), "wastes a notice")?;
                ensure(
                    self.end.is_none() && !self.has_sigterm,
                    "dismisses a needed machine",
                )?;
            }
            Action::AnnounceLoss => {
                let has_tried = matches!(input, Input::Saved | Input::SaveFailed)
                    && self.last_save.is_some_and(|save| save.began_after_silence);
                let is_too_late = input == Input::Expired(Timer::Rescue);
                ensure(
                    !can_save || (self.is_unreachable && (has_tried || is_too_late)),
                    "gives up reachable memory",
                )?;
                self.observe_loss();
            }
            Action::WarnKeepingMemory => self.forget_outage(),
            Action::WarnNotSaved | Action::WarnAwaitingNetwork | Action::WarnOnlyChanges => {}
            Action::RemoveCluster => {
                ensure(input == Input::Expired(Timer::Cleanup), "discards memory")?;
                self.is_removed = true;
            }
            Action::Exit(outcome) => {
                self.check_exit(policy, input, outcome)?;
                let has_saved = policy.saves && outcome == Outcome::Done;
                ensure(
                    self.has_all_writes || !has_saved,
                    "loses acknowledged writes",
                )?;
                self.has_exited = true;
            }
        }
        Ok(())
    }

    fn save(&mut self, policy: Policy, occasion: Occasion) -> Verdict {
        ensure(
            !self.is_saving && !self.is_reviving,
            "takes two snapshots at once",
        )?;
        let has_succeeded = self.end == Some(JobEnd::Succeeded) && !self.job_got_signal;
        let has_finished = self.is_job_over() && (has_succeeded || self.end == Some(JobEnd::Idle));
        let is_right = match occasion {
            Occasion::Finished => has_finished,
            Occasion::Orphaned { .. } => false,
            Occasion::FinalChanges => has_finished && self.needs_changes_first(),
            Occasion::Periodic => policy.is_periodic && self.end.is_none(),
            Occasion::Interrupted {
                is_always_valid,
                is_preemptible,
            } => {
                let might_take_checkpoint = self.fears_kill && !self.is_job_over();
                ensure(
                    is_preemptible == might_take_checkpoint
                        || self.has_crash_loop
                        || self.is_unreachable,
                    "misjudges a checkpoint's priority",
                )?;
                !has_finished && is_always_valid == policy.is_always_valid
            }
        };
        ensure(is_right, "mislabels a snapshot")?;
        self.is_saving = true;
        // The complete file of a finished job can fail, so its changes must already be enough.
        if !self.has_saved_changes {
            self.has_all_writes = self.are_writes_paused;
        }
        self.last_save = Some(RunningSave {
            occasion,
            began_after_job: self.is_job_over(),
            began_after_sigterm: self.forecast == Some(Kill::Unpredictable),
            began_after_silence: self.is_unreachable,
            is_cancelled: false,
        });
        Ok(())
    }

    fn check_exit(&self, policy: Policy, input: Input, outcome: Outcome) -> Verdict {
        let is_taken_away = self.is_taken_away(policy);
        ensure(self.is_job_over() || is_taken_away, "discards memory")?;
        if self.has_saved_changes {
            let was_attempted = self
                .last_save
                .is_some_and(|save| save.occasion == Occasion::Finished);
            ensure(
                was_attempted || self.is_lost || self.is_removed,
                "skips the complete file",
            )?;
            return ensure(outcome == Outcome::Done, "fails a saved job");
        }
        let last_save = self
            .last_save
            .filter(|save| save.began_after_job || is_taken_away);
        let is_justified = match outcome {
            Outcome::Done if policy.saves => input == Input::Saved && last_save.is_some(),
            Outcome::Done if self.end == Some(JobEnd::CallFailed) => {
                self.is_removed || (matches!(input, Input::Revived(_)) && !self.is_lost)
            }
            Outcome::Done => true,
            Outcome::Lost => {
                ensure(!self.is_set(Timer::Spread), "leaves programs waiting")?;
                self.is_lost
            }
            Outcome::NotSaved => last_save.is_some_and(|save| match input {
                Input::Revived(Diagnosis::Hopeless) => true,
                Input::Revived(Diagnosis::Outage) if !self.has_outwaited_outage => false,
                _ => save.began_after_sigterm,
            }),
            Outcome::Cancelled => {
                input == Input::Signal(Signal::Interrupt) && !self.is_set(Timer::Settle)
            }
            Outcome::OutOfTime => self.is_removed,
        };
        ensure(is_justified, "discards memory")
    }
}

impl World {
    fn new(policy: Policy, has_outages: bool) -> World {
        let (lifecycle, actions) = Lifecycle::new(policy);
        let mut facts = Facts {
            has_outages,
            ..Facts::default()
        };
        facts.timers[Timer::Period as usize] = actions == [Action::Start(Timer::Period)];
        World {
            policy,
            lifecycle,
            facts,
        }
    }

    fn step(&mut self, input: Input, mutant: Option<Mutant>) -> Verdict {
        let policy = self.policy;
        let was_serving_notice = self.facts.is_writing(Occasion::Interrupted {
            is_always_valid: policy.is_always_valid,
            is_preemptible: true,
        });
        self.facts.observe(policy, input);
        let actions = match mutant {
            Some(mutant) => mutant.handle(&mut self.lifecycle, &self.facts, input),
            None => self.lifecycle.handle(input),
        };
        for action in actions {
            self.facts.perform(policy, input, action)?;
        }
        let facts = &mut self.facts;
        let is_ending = facts.is_saving || facts.has_saved_changes || facts.has_exited;
        ensure(
            is_ending || !facts.are_writes_paused,
            "leaves writers waiting",
        )?;
        // No later action can be justified by this attempt, and forgetting it merges many states.
        if !facts.is_saving && !facts.is_reviving && !facts.has_saved_changes {
            facts.last_save = None;
        }
        // Neither timer matters any more, and forgetting them merges many states too.
        if facts.is_lost || facts.is_removed {
            facts.forget_outage();
            facts.timers[Timer::Rescue as usize] = false;
        } else if facts.is_unreachable {
            ensure(facts.is_set(Timer::Rescue), "leaves programs waiting")?;
        }
        let is_sigterm = matches!(
            input,
            Input::OwnerCaughtSigterm | Input::Signal(Signal::Terminate | Signal::TerminateDaemon)
        );
        // A job that outlasts SIGTERM needs a new snapshot, not one that was already running.
        let is_postponed =
            input == Input::Expired(Timer::Linger) && was_serving_notice && !facts.is_removed;
        if (is_sigterm || is_postponed) && policy.saves && !facts.is_job_over() {
            ensure(facts.is_set(Timer::Linger), "hangs")?;
        }
        ensure(
            !(facts.is_writing(Occasion::Finished) && facts.needs_changes_first()),
            "risks a finished job's changes",
        )?;
        let is_running = self.facts.end.is_none();
        ensure(
            self.lifecycle.is_job_running() == is_running,
            "would signal a reaped job",
        )
    }

    /// Lets everything that is under way succeed. The cluster must then have ended if its job has,
    /// and otherwise have answered all notices and be waiting for its next period.
    fn check_progress(mut self, mutant: Option<Mutant>) -> Verdict {
        let policy = self.policy;
        let is_benign = |input: &Input| match input {
            Input::Expired(Timer::Period | Timer::Rescue | Timer::Cleanup) => false,
            Input::Expired(_) => true,
            input => matches!(
                input,
                Input::Saved | Input::Revived(_) | Input::StragglersGone
            ),
        };
        for _ in 0..20 {
            if self.facts.has_exited {
                return Ok(());
            }
            let Some(input) = self
                .facts
                .possible_inputs(policy)
                .into_iter()
                .find(is_benign)
            else {
                ensure(
                    self.facts.end.is_none() && self.facts.notice.is_none(),
                    "hangs",
                )?;
                ensure(!self.facts.is_unreachable || self.facts.is_removed, "hangs")?;
                return ensure(
                    self.facts.is_set(Timer::Period) == policy.is_periodic,
                    "hangs",
                );
            };
            self.step(input, mutant)?;
        }
        Err("never rests")
    }

    /// Lets an outage break every snapshot. A job that has ended must still obey SIGTERM.
    fn check_endless_outage(&self, mutant: Option<Mutant>) -> Verdict {
        let must_end = self.facts.is_job_over() && self.facts.forecast == Some(Kill::Unpredictable);
        if !must_end || !self.facts.has_outages {
            return Ok(());
        }
        let mut world = self.clone();
        for _ in 0..20 {
            let facts = &world.facts;
            let input = if facts.has_exited || facts.is_lost {
                return Ok(());
            } else if facts.is_set(Timer::Outage) {
                Input::Expired(Timer::Outage)
            } else if facts.is_saving {
                Input::SaveFailed
            } else if facts.is_reviving {
                Input::Revived(Diagnosis::Outage)
            } else {
                Input::Expired(Timer::Retry)
            };
            world.step(input, mutant)?;
        }
        Err("waits for the network forever")
    }
}

/// Visits all states breadth first. Returns their number, or a violation and the state before it.
fn explore(mutant: Option<Mutant>, has_outages: bool) -> Result<usize, (&'static str, String)> {
    let mut frontier = Vec::new();
    for is_command in [false, true] {
        for (saves, is_periodic) in [(false, false), (true, false), (true, true)] {
            let policy = Policy {
                is_command,
                saves,
                is_periodic,
                is_always_valid: is_periodic,
                retries_max: 1,
            };
            // To save time, only a program has outages together with periodic snapshots.
            if !has_outages || is_periodic != is_command {
                frontier.push(World::new(policy, has_outages));
            }
        }
    }
    let mut seen = HashSet::new();
    while !frontier.is_empty() {
        for world in std::mem::take(&mut frontier) {
            for input in world.facts.possible_inputs(world.policy) {
                let describe = |violation| (violation, format!("{input:?} in {world:#?}"));
                let mut next = world.clone();
                next.step(input, mutant).map_err(describe)?;
                if !next.facts.has_exited && seen.insert(next.clone()) {
                    next.clone().check_progress(mutant).map_err(describe)?;
                    next.check_endless_outage(mutant).map_err(describe)?;
                    frontier.push(next);
                }
            }
        }
    }
    Ok(seen.len())
}

#[test]
fn no_order_of_events_loses_memory_or_hangs() {
    for has_outages in [false, true] {
        match explore(None, has_outages) {
            Ok(states) => println!("{states} states"),
            Err((violation, state)) => panic!("the controller {violation} after {state}"),
        }
    }
}

#[test]
fn each_mutant_breaks_its_guarantee() {
    for (mutant, expected) in [
        (Mutant::HandledSignalIsForgotten, "mislabels a snapshot"),
        (Mutant::StragglerMeansUnfinished, "mislabels a snapshot"),
        (Mutant::RunningSnapshotServesAsExit, "discards memory"),
        (Mutant::PeriodicSnapshotServesNotice, "wastes a notice"),
        (Mutant::NoticeDuringSnapshotIsDropped, "hangs"),
        (Mutant::SigtermWaitsForJob, "hangs"),
        (Mutant::CheckpointWaits, "misjudges a checkpoint's priority"),
        (
            Mutant::CompleteFileComesFirst,
            "risks a finished job's changes",
        ),
        (
            Mutant::ChangesServeAsCompleteFile,
            "skips the complete file",
        ),
        (Mutant::SaveComesFirst, "loses acknowledged writes"),
        (Mutant::EachFileHasItsOwnPause, "loses acknowledged writes"),
        (Mutant::PauseOutlastsFailure, "leaves writers waiting"),
        (Mutant::NoticePausesWrites, "pauses a job that goes on"),
        (Mutant::FullDiskIsHopeless, "discards memory"),
        (Mutant::SigtermAllowsNoLastAttempt, "discards memory"),
        (Mutant::OutageEndsLastAttempt, "discards memory"),
        (Mutant::OutageHasNoLimit, "waits for the network forever"),
        (Mutant::SilenceMeansLoss, "gives up reachable memory"),
        (Mutant::FirstCtrlCCancels, "discards memory"),
        (Mutant::EchoDiscardsMemory, "misjudges an echo"),
        (Mutant::LossIsIgnored, "saves without memory or a folder"),
        (Mutant::LossNeedsNoTimeToSpread, "leaves programs waiting"),
        (
            Mutant::EndingJobDismissesMachines,
            "dismisses a needed machine",
        ),
    ] {
        let found =
            explore(Some(mutant), mutant.needs_outages()).map_err(|(violation, _)| violation);
        assert_eq!(found, Err(expected), "{mutant:?}");
    }
}
