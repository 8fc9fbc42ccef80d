//! Explores the node daemons of a job with a snapshot folder, with outages, resets, crashes and the
//! controller's exit at each step.
//!
//! The [`World`] plays the drivers, the network and the controller. Each node daemon learns of an
//! event at any later time. From every state, the node daemons must also save the memory and exit
//! once they reach each other again, even if the controller never returns.

// The module is private to its crate, which debug builds don't optimize.
#[path = "../../../launch/src/scratch/daemon_lifecycle.rs"]
mod daemon_lifecycle;

use std::collections::HashSet;

use daemon_lifecycle::{Action, DaemonLifecycle, Input, Memory, Peer, Timer};

const TIMERS: [Timer; 3] = [Timer::Outage, Timer::Stall, Timer::Retry];

/// Machines `0..servers` each run a server. The controller's machine is one of them, or the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Layout {
    servers: usize,
    /// How many of the servers a snapshot can do without.
    spare: usize,
    controller: usize,
}

/// A wrong version of the lifecycle. Each one falsifies its inputs or its actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    ResetMeansExit,
    ReturnIsIgnored,
    SilentPeerIsLost,
    FailedSaveIsGivenUp,
    FailedSaveIsNotRepeated,
    PeersAreNotAwaited,
    LockIsReleasedAtOnce,
    SaveComesFirst,
    WritesNeverResume,
}

impl Mutant {
    fn handle(self, lifecycle: &mut DaemonLifecycle, input: Input) -> Vec<Action> {
        let told = self.falsify(input);
        let mut actions = told.map_or_default(|input| lifecycle.handle(input));
        match self {
            Mutant::SaveComesFirst => actions.sort_by_key(|action| *action == Action::PauseWrites),
            Mutant::WritesNeverResume => actions.retain(|action| *action != Action::ResumeWrites),
            _ => {}
        }
        actions
    }

    fn falsify(self, input: Input) -> Option<Input> {
        match (self, input) {
            (Mutant::ResetMeansExit, Input::Disconnected) => Some(Input::ControllerExited),
            (Mutant::ReturnIsIgnored, Input::Connected) => None,
            (Mutant::SilentPeerIsLost, Input::Memory(Memory::Unreachable)) => {
                Some(Input::Memory(Memory::Lost))
            }
            (Mutant::FailedSaveIsGivenUp, Input::SaveFailed) => Some(Input::Saved),
            (Mutant::FailedSaveIsNotRepeated, Input::Expired(Timer::Retry)) => None,
            (Mutant::PeersAreNotAwaited, Input::Peer(index, Peer::Running(_))) => {
                Some(Input::Peer(index, Peer::Unreachable))
            }
            (Mutant::LockIsReleasedAtOnce, Input::Memory(Memory::Reachable)) => {
                Some(Input::Memory(Memory::Unreachable))
            }
            _ => Some(input),
        }
    }
}

/// A broken guarantee.
type Verdict = Result<(), &'static str>;

fn ensure(condition: bool, violation: &'static str) -> Verdict {
    if condition { Ok(()) } else { Err(violation) }
}

/// The numbers are indexes of machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// A node daemon notices that its connection is dead or closed, or gets a new one.
    Link(usize),
    /// A node daemon learns the current state of a peer.
    Observe(usize, usize),
    FinishSave(usize),
    Expire(usize, Timer),
    Heal,
    /// The last message of a node daemon that has saved reaches a peer.
    HearOfSave(usize, usize),
    Fault(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    CutOff(usize),
    Reset(usize),
    Crash(usize),
    FailSave(usize),
    /// An hour passes without progress.
    Stall(usize),
    Sigterm(usize),
    /// The controller dismisses a node daemon, and the others might never hear of it.
    Dismiss(usize),
    KillController,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Daemon {
    lifecycle: DaemonLifecycle,
    timers: [bool; TIMERS.len()],
    is_connected: bool,
    /// Whether the outage timer has expired since the connection broke.
    has_waited: bool,
    /// Empty until the daemon subscribes.
    views: Vec<Peer>,
    /// If it is saving, whether its controller has been back since it began.
    save: Option<bool>,
    has_paused_writes: bool,
    /// Whether its last save has every acknowledged write. We assume that programs write whenever
    /// they can.
    has_all_writes: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    layout: Layout,
    /// `None` after a node daemon's exit.
    daemons: Vec<Option<Daemon>>,
    cut_off: Option<usize>,
    is_controller_dead: bool,
    /// Whether the controller has stopped reconnecting, although nobody has seen it exit.
    has_controller_left: bool,
    saved_by: Option<usize>,
    has_had_outage: bool,
    /// Whether a peer's view might be wrong, rather than merely old.
    has_confusion: bool,
    faults_left: u32,
}

impl World {
    fn new(layout: Layout, faults: u32) -> World {
        let mut daemons = Vec::new();
        for machine in 0..layout.servers.max(layout.controller + 1) {
            let mut lifecycle = DaemonLifecycle::new();
            lifecycle.handle(Input::MustSave {
                machines: layout.servers,
                own_index: (machine < layout.servers).then_some(machine),
            });
            daemons.push(Some(Daemon {
                lifecycle,
                timers: Default::default(),
                is_connected: true,
                has_waited: false,
                views: Vec::new(),
                save: None,
                has_paused_writes: false,
                has_all_writes: false,
            }));
        }
        World {
            layout,
            daemons,
            cut_off: None,
            is_controller_dead: false,
            has_controller_left: false,
            saved_by: None,
            has_had_outage: false,
            has_confusion: false,
            faults_left: faults,
        }
    }

    fn living(&self) -> impl Iterator<Item = (usize, &Daemon)> {
        let numbered = self.daemons.iter().enumerate();
        numbered.filter_map(|(machine, daemon)| Some((machine, daemon.as_ref()?)))
    }

    fn daemon(&mut self, machine: usize) -> &mut Daemon {
        self.daemons[machine].as_mut().unwrap()
    }

    fn has_path(&self, from: usize, to: usize) -> bool {
        from == to || self.cut_off.is_none_or(|cut| cut != from && cut != to)
    }

    fn can_reach_controller(&self, machine: usize) -> bool {
        let is_there = !self.is_controller_dead && !self.has_controller_left;
        is_there && self.has_path(machine, self.layout.controller)
    }

    fn is_memory_lost(&self) -> bool {
        let servers = &self.daemons[..self.layout.servers];
        servers.iter().filter(|daemon| daemon.is_none()).count() > self.layout.spare
    }

    /// Returns what `machine` would learn from connecting to `peer` now.
    fn truth(&self, machine: usize, peer: usize) -> Peer {
        match &self.daemons[peer] {
            _ if !self.has_path(machine, peer) => Peer::Unreachable,
            Some(daemon) => Peer::Running(daemon.lifecycle.contact()),
            None => Peer::Gone,
        }
    }

    fn assess(&self, views: &[Peer]) -> Memory {
        let count = |wanted: Peer| views.iter().filter(|view| **view == wanted).count();
        let gone = count(Peer::Gone) + count(Peer::Saved);
        if gone > self.layout.spare {
            Memory::Lost
        } else if gone + count(Peer::Unreachable) > self.layout.spare {
            Memory::Unreachable
        } else {
            Memory::Reachable
        }
    }

    /// Returns the events that must happen sooner or later. Timers come last.
    fn due_events(&self) -> Vec<Event> {
        let mut events = Vec::from_iter(self.cut_off.map(|_| Event::Heal));
        let mut timers = Vec::new();
        for (machine, daemon) in self.living() {
            if daemon.is_connected != self.can_reach_controller(machine) {
                events.push(Event::Link(machine));
            }
            for (peer, view) in daemon.views.iter().enumerate() {
                if peer != machine && *view != Peer::Gone && *view != self.truth(machine, peer) {
                    events.push(Event::Observe(machine, peer));
                }
            }
            events.extend(daemon.save.map(|_| Event::FinishSave(machine)));
            for timer in [Timer::Outage, Timer::Retry] {
                if daemon.timers[timer as usize] {
                    timers.push(Event::Expire(machine, timer));
                }
            }
        }
        [events, timers].concat()
    }

    fn possible_events(&self) -> Vec<Event> {
        let mut events = self.due_events();
        let mut faults =
            Vec::from_iter((!self.is_controller_dead).then_some(Fault::KillController));
        for (machine, daemon) in self.living() {
            if let Some(saver) = self.saved_by
                && let Some(Peer::Running(_)) = daemon.views.get(saver)
            {
                events.push(Event::HearOfSave(machine, saver));
            }
            faults.extend([Fault::Crash(machine), Fault::Sigterm(machine)]);
            faults.extend(self.cut_off.is_none().then_some(Fault::CutOff(machine)));
            if daemon.is_connected {
                faults.extend([Fault::Reset(machine), Fault::Dismiss(machine)]);
            }
            faults.extend(daemon.save.map(|_| Fault::FailSave(machine)));
            faults.extend(daemon.timers[Timer::Stall as usize].then_some(Fault::Stall(machine)));
        }
        if self.faults_left > 0 {
            events.extend(faults.into_iter().map(Event::Fault));
        }
        events
    }

    fn step(&mut self, event: Event, mutant: Option<Mutant>) -> Verdict {
        let (machine, input) = match event {
            Event::Heal => {
                self.cut_off = None;
                return Ok(());
            }
            Event::Link(machine) => (machine, self.update_link(machine)),
            Event::Observe(machine, peer) => {
                return self.observe(machine, peer, self.truth(machine, peer), mutant);
            }
            Event::HearOfSave(machine, peer) => {
                return self.observe(machine, peer, Peer::Saved, mutant);
            }
            Event::FinishSave(machine) => {
                self.deliver(machine, Input::Progress, mutant)?;
                let peers = 0..self.layout.servers;
                let views: Vec<Peer> = peers.map(|peer| self.truth(machine, peer)).collect();
                match self.assess(&views) {
                    Memory::Reachable => (machine, Input::Saved),
                    Memory::Unreachable | Memory::Lost => (machine, Input::SaveFailed),
                }
            }
            Event::Expire(machine, timer) => (machine, Input::Expired(timer)),
            Event::Fault(fault) => {
                self.faults_left -= 1;
                match self.inject(fault) {
                    Some(effect) => effect,
                    None => return Ok(()),
                }
            }
        };
        self.deliver(machine, input, mutant)
    }

    fn update_link(&mut self, machine: usize) -> Input {
        let sees_exit = self.is_controller_dead && self.has_path(machine, self.layout.controller);
        if !self.daemon(machine).is_connected {
            self.has_confusion |= self.daemon(machine).has_waited;
            Input::Connected
        } else if sees_exit {
            Input::ControllerExited
        } else {
            Input::Disconnected
        }
    }

    /// Returns the input that a fault causes at once, and its recipient.
    fn inject(&mut self, fault: Fault) -> Option<(usize, Input)> {
        match fault {
            Fault::CutOff(machine) => {
                self.cut_off = Some(machine);
                self.has_had_outage = true;
                self.has_confusion |= machine < self.layout.servers;
            }
            Fault::Crash(machine) => self.daemons[machine] = None,
            Fault::KillController => self.is_controller_dead = true,
            Fault::Reset(machine) => return Some((machine, Input::Disconnected)),
            Fault::FailSave(machine) => return Some((machine, Input::SaveFailed)),
            Fault::Stall(machine) => return Some((machine, Input::Expired(Timer::Stall))),
            Fault::Dismiss(machine) => return Some((machine, Input::Dismissed)),
            Fault::Sigterm(machine) => return Some((machine, Input::Sigterm)),
        }
        None
    }

    fn observe(
        &mut self,
        machine: usize,
        peer: usize,
        view: Peer,
        mutant: Option<Mutant>,
    ) -> Verdict {
        self.daemon(machine).views[peer] = view;
        let views = self.daemon(machine).views.clone();
        self.deliver(machine, Input::Memory(self.assess(&views)), mutant)?;
        if self.daemons[machine].is_none() {
            return Ok(());
        }
        self.deliver(machine, Input::Peer(peer, view), mutant)
    }

    fn deliver(&mut self, machine: usize, input: Input, mutant: Option<Mutant>) -> Verdict {
        let daemon = self.daemon(machine);
        let mut is_fresh_save = false;
        match input {
            Input::Connected => {
                daemon.is_connected = true;
                daemon.has_waited = false;
                daemon.save = daemon.save.and(Some(true));
            }
            Input::Disconnected | Input::ControllerExited => daemon.is_connected = false,
            Input::Saved => is_fresh_save = daemon.save.take() == Some(false),
            Input::SaveFailed => daemon.save = None,
            Input::Expired(timer) => {
                daemon.timers[timer as usize] = false;
                daemon.has_waited |= timer == Timer::Outage && !daemon.is_connected;
            }
            _ => {}
        }
        let actions = match mutant {
            Some(mutant) => mutant.handle(&mut daemon.lifecycle, input),
            None => daemon.lifecycle.handle(input),
        };
        for action in actions {
            if let Action::CleanUp { has_saved: true } = action {
                ensure(is_fresh_save, "discards memory")?;
                let has_all_writes = self.daemon(machine).has_all_writes;
                ensure(has_all_writes, "loses acknowledged writes")?;
                self.saved_by = Some(machine);
            }
            self.perform(machine, input, action)?;
        }
        // A pause is pointless without a save that can end the cluster.
        let is_justified =
            |daemon: &Daemon| !daemon.has_paused_writes || daemon.save == Some(false);
        ensure(
            self.daemons[machine].as_ref().is_none_or(is_justified),
            "leaves writers waiting",
        )
    }

    /// Checks and performs an action that `input` has caused.
    fn perform(&mut self, machine: usize, input: Input, action: Action) -> Verdict {
        let servers = self.layout.servers;
        let is_orphaned = self.daemon(machine).has_waited || self.is_controller_dead;
        let is_settled = self.saved_by.is_some()
            || self.is_memory_lost()
            || input == Input::Expired(Timer::Stall);
        let lets_go = matches!(action, Action::ReleaseLock | Action::CleanUp { .. });
        if lets_go && input != Input::Dismissed {
            ensure(is_orphaned, "mistakes silence for an exit")?;
            if machine < servers && action != Action::ReleaseLock {
                ensure(is_settled, "discards memory")?;
            }
            if machine == self.layout.controller {
                ensure(is_settled || self.has_had_outage, "lets a restart go first")?;
            }
        }
        match action {
            Action::Start(timer) => self.daemon(machine).timers[timer as usize] = true,
            Action::Subscribe => self.daemon(machine).views = vec![Peer::Unknown; servers],
            Action::Save { delays_restart } => {
                let views = self.daemon(machine).views.clone();
                let might_succeed = self.assess(&views) == Memory::Reachable;
                let may_delay = self.is_controller_dead && might_succeed;
                ensure(may_delay || !delays_restart, "locks a restart out")?;
                ensure(is_orphaned, "mistakes silence for an exit")?;
                let is_busy = |(other, daemon): (usize, &Daemon)| {
                    daemon.save.is_some() || (daemon.is_connected && other < servers)
                };
                ensure(
                    self.has_confusion || !self.living().any(is_busy),
                    "saves out of turn",
                )?;
                let daemon = self.daemon(machine);
                daemon.save = Some(false);
                daemon.has_all_writes = daemon.has_paused_writes;
            }
            Action::PauseWrites => self.daemon(machine).has_paused_writes = true,
            Action::ResumeWrites => {
                let daemon = self.daemon(machine);
                daemon.has_paused_writes = false;
                daemon.has_all_writes = false;
            }
            Action::CleanUp { .. } => self.daemons[machine] = None,
            Action::Revive | Action::ReleaseLock => {}
        }
        Ok(())
    }

    /// Ends the outage, but without the controller. All node daemons must then exit before their
    /// hour is over, and [`World::perform`] checks that they have saved.
    fn check_progress(mut self, mutant: Option<Mutant>) -> Verdict {
        self.has_controller_left = true;
        for _ in 0..100 {
            let Some(&event) = self.due_events().first() else {
                return ensure(self.living().count() == 0, "hangs");
            };
            self.step(event, mutant)?;
        }
        Err("never rests")
    }
}

/// Visits all states with this many faults. Returns their number, or a violation and its state.
fn explore(
    layout: Layout,
    faults: u32,
    mutant: Option<Mutant>,
) -> Result<usize, (&'static str, String)> {
    let mut pending = vec![World::new(layout, faults)];
    let mut seen = HashSet::new();
    while let Some(world) = pending.pop() {
        for event in world.possible_events() {
            let describe = |violation| (violation, format!("{event:?} in {world:#?}"));
            let mut next = world.clone();
            next.step(event, mutant).map_err(describe)?;
            if seen.insert(next.clone()) {
                next.clone().check_progress(mutant).map_err(describe)?;
                pending.push(next);
            }
        }
    }
    Ok(seen.len())
}

const fn layout(servers: usize, spare: usize, controller: usize) -> Layout {
    Layout {
        servers,
        spare,
        controller,
    }
}

#[test]
fn no_outage_loses_memory_or_hangs() {
    for (layout, faults) in [
        (layout(1, 0, 1), 4),
        (layout(2, 0, 0), 3),
        (layout(2, 0, 2), 2),
        (layout(3, 1, 0), 1),
    ] {
        match explore(layout, faults, None) {
            Ok(states) => println!("{layout:?}: {states} states"),
            Err((violation, state)) => panic!("a node daemon {violation} after {state}"),
        }
    }
}

#[test]
fn no_random_history_of_replicas_loses_memory_or_hangs() {
    for seed in 0..2000 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut world = World::new(layout(5, 1, rng.usize(..=5)), 5);
        let mut history = Vec::new();
        let mut verdict = Ok(());
        while history.len() < 80 && verdict.is_ok() {
            // Most of the possible events are faults, which would otherwise all come first.
            let due = rng.choice(world.due_events()).filter(|_| rng.u32(..5) > 0);
            let Some(event) = due.or_else(|| rng.choice(world.possible_events())) else {
                break;
            };
            history.push(event);
            verdict = world.step(event, None);
        }
        let verdict = verdict.and_then(|()| world.check_progress(None));
        assert_eq!(verdict, Ok(()), "seed {seed}: {history:?}");
    }
}

#[test]
fn each_mutant_breaks_its_guarantee() {
    for (mutant, expected) in [
        (Mutant::ResetMeansExit, "mistakes silence for an exit"),
        (Mutant::ReturnIsIgnored, "mistakes silence for an exit"),
        (Mutant::SilentPeerIsLost, "discards memory"),
        (Mutant::FailedSaveIsGivenUp, "discards memory"),
        (Mutant::FailedSaveIsNotRepeated, "hangs"),
        (Mutant::PeersAreNotAwaited, "saves out of turn"),
        (Mutant::LockIsReleasedAtOnce, "lets a restart go first"),
        (Mutant::SaveComesFirst, "loses acknowledged writes"),
        (Mutant::WritesNeverResume, "leaves writers waiting"),
    ] {
        let found = explore(layout(2, 0, 2), 2, Some(mutant)).map_err(|(violation, _)| violation);
        assert_eq!(found, Err(expected), "{mutant:?}");
    }
}
