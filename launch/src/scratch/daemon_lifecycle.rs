//! Decides what a node daemon does without its controller: how long it waits, whether it saves the
//! memory, and when it cleans up.
//!
//! This is a state machine without IO or clocks. `daemon_driver.rs` feeds it [`Input`]s and carries
//! out its [`Action`]s, and `tests/sim/tests/orphans.rs` explores several of them together, with
//! outages at each step. A node daemon is *orphaned* once its controller has exited, or has been
//! silent for longer than any outage. We guarantee the following:
//!
//! - Until a node daemon is orphaned, only a dismissal removes its memory. A controller that
//!   returns even later is welcome too.
//! - If the job has a snapshot folder, an orphan keeps its servers until some node daemon has saved
//!   the memory. The exceptions are memory that is lost already, and a long time without progress.
//! - Writes are paused before a save, and stay paused if the cluster ends with it, so it has all
//!   that were acknowledged. They go on as soon as the save fails, or the controller is back.
//! - If the node daemons with servers all reach each other, no save begins while one of them still
//!   has its controller, and only the first one saves.
//! - After the controller's exit, its machine's node daemon holds the folder's lock for as long as
//!   the save can succeed, so that a restarted job waits for it.

use serde::{Deserialize, Serialize};

/// What a node daemon knows about its controller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Contact {
    #[default]
    Connected,
    /// The connection has broken, and we are waiting for a new one.
    Silent,
    /// We have waited for too long.
    TimedOut,
    /// We or another node daemon have evidence of the controller's exit.
    Exited,
}

impl Contact {
    fn is_orphaned(self) -> bool {
        matches!(self, Contact::TimedOut | Contact::Exited)
    }
}

/// What we know about a node daemon that runs servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Peer {
    /// Our first connection attempt hasn't ended yet.
    Unknown,
    Unreachable,
    Running(Contact),
    /// It has saved the memory, and is about to exit.
    Saved,
    /// We have evidence of its exit.
    Gone,
}

/// Whether a snapshot can read all of the memory, counting replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Memory {
    Reachable,
    /// It would need a machine that is [`Peer::Unreachable`].
    Unreachable,
    Lost,
}

/// Something that has happened, or the result of an [`Action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Input {
    /// The job has started, and has a snapshot folder. `machines` node daemons run servers, and we
    /// are the one at `own_index`, if any.
    MustSave {
        machines: usize,
        own_index: Option<usize>,
    },
    Connected,
    /// The connection to the controller has timed out or was reset.
    Disconnected,
    ControllerExited,
    Dismissed,
    Sigterm,
    Peer(usize, Peer),
    Memory(Memory),
    /// Our own save or a peer's has got further than before.
    Progress,
    Saved,
    SaveFailed,
    Expired(Timer),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Timer {
    /// The controller has been silent for longer than any outage.
    Outage,
    /// No save has made progress for a long time.
    Stall,
    /// We can try a failed save again.
    Retry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Start or restart a timer. After SIGTERM, timers are much shorter.
    Start(Timer),
    /// Subscribe to all peers, for the rest of our life. Leads to [`Input::Peer`].
    Subscribe,
    /// Start this machine's dead processes, which a save needs.
    Revive,
    /// Keep all clients from changing the memory. The next save waits for that.
    PauseWrites,
    ResumeWrites,
    /// Take a late snapshot, and possibly make a restarted job wait for it. Leads to
    /// [`Input::Saved`] or [`Input::SaveFailed`].
    Save {
        delays_restart: bool,
    },
    /// Let a restarted job have the snapshot folder.
    ReleaseLock,
    /// Remove the cluster from this machine and exit, after telling the subscribers whether we have
    /// saved it. This is the last action.
    CleanUp {
        has_saved: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Activity {
    Idle,
    Saving,
    /// The controller has been back since this save began, so the job might have written more.
    SavingOutdated,
    Pausing,
    Exited,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct DaemonLifecycle {
    contact: Contact,
    /// The node daemons with servers, in the order in which they take on the save. We ignore our
    /// own entry. This is empty unless the memory must be saved.
    peers: Vec<Peer>,
    own_index: Option<usize>,
    memory: Memory,
    activity: Activity,
    has_subscribed: bool,
    has_sigterm: bool,
    has_released_lock: bool,
}

impl DaemonLifecycle {
    /// Returns the state right after the controller's first connection.
    pub(super) fn new() -> DaemonLifecycle {
        DaemonLifecycle {
            contact: Contact::Connected,
            peers: Vec::new(),
            own_index: None,
            memory: Memory::Reachable,
            activity: Activity::Idle,
            has_subscribed: false,
            has_sigterm: false,
            has_released_lock: false,
        }
    }

    pub(super) fn contact(&self) -> Contact {
        self.contact
    }

    /// Applies an input, and returns what must be done, in order.
    pub(super) fn handle(&mut self, input: Input) -> Vec<Action> {
        let mut out = Vec::new();
        if self.activity == Activity::Exited {
            return out;
        }
        let was_saving = self.activity == Activity::Saving;
        match input {
            Input::MustSave {
                machines,
                own_index,
            } => {
                self.peers = vec![Peer::Unknown; machines];
                self.own_index = own_index;
            }
            Input::Connected if self.contact != Contact::Exited => {
                self.contact = Contact::Connected;
                self.on_controller_seen();
            }
            Input::Disconnected if self.contact == Contact::Connected => {
                self.contact = Contact::Silent;
                out.push(Action::Start(Timer::Outage));
            }
            Input::Connected | Input::Disconnected => {}
            Input::ControllerExited => self.become_orphan(Contact::Exited, &mut out),
            Input::Dismissed => self.clean_up(false, &mut out),
            Input::Sigterm => self.on_sigterm(&mut out),
            Input::Peer(index, peer) => self.on_peer(index, peer),
            Input::Memory(memory) => self.memory = memory,
            Input::Progress => out.push(Action::Start(Timer::Stall)),
            Input::Saved if self.activity == Activity::Saving => self.clean_up(true, &mut out),
            Input::Saved => self.activity = Activity::Idle,
            Input::SaveFailed => {
                self.activity = Activity::Pausing;
                out.extend([Action::Revive, Action::Start(Timer::Retry)]);
            }
            Input::Expired(timer) => self.on_expired(timer, &mut out),
        }
        if was_saving && !matches!(self.activity, Activity::Saving | Activity::Exited) {
            out.push(Action::ResumeWrites);
        }
        if self.activity != Activity::Exited && self.contact != Contact::Connected {
            self.act_alone(&mut out);
        }
        out
    }

    /// Disregards the saves so far, because the job can write more.
    fn on_controller_seen(&mut self) {
        if self.activity == Activity::Saving {
            self.activity = Activity::SavingOutdated;
        }
        for peer in &mut self.peers {
            if *peer == Peer::Saved {
                *peer = Peer::Gone;
            }
        }
    }

    fn become_orphan(&mut self, contact: Contact, out: &mut Vec<Action>) {
        if !self.contact.is_orphaned() {
            out.extend([Action::Revive, Action::Start(Timer::Stall)]);
        }
        self.contact = contact;
    }

    fn on_sigterm(&mut self, out: &mut Vec<Action>) {
        // Further signals must not postpone the end.
        if self.has_sigterm {
            return;
        }
        self.has_sigterm = true;
        match self.contact {
            Contact::Connected => {}
            Contact::Silent => out.push(Action::Start(Timer::Outage)),
            Contact::TimedOut | Contact::Exited => {
                out.extend([Action::Start(Timer::Stall), Action::Start(Timer::Retry)]);
            }
        }
    }

    fn on_peer(&mut self, index: usize, peer: Peer) {
        self.peers[index] = peer;
        if self.contact == Contact::Connected || peer == Peer::Running(Contact::Connected) {
            self.on_controller_seen();
        }
    }

    fn on_expired(&mut self, timer: Timer, out: &mut Vec<Action>) {
        match timer {
            Timer::Outage if self.contact == Contact::Silent => {
                self.become_orphan(Contact::TimedOut, out);
            }
            Timer::Stall if self.contact.is_orphaned() => self.clean_up(false, out),
            Timer::Retry if self.activity == Activity::Pausing => self.activity = Activity::Idle,
            Timer::Outage | Timer::Stall | Timer::Retry => {}
        }
    }

    /// Takes the next step while we have no connection to the controller.
    fn act_alone(&mut self, out: &mut Vec<Action>) {
        // We start this before we are orphaned, because a peer might have seen the controller exit.
        if !self.peers.is_empty() && !self.has_subscribed {
            self.has_subscribed = true;
            out.push(Action::Subscribe);
        }
        if self.peers.contains(&Peer::Running(Contact::Exited)) {
            self.become_orphan(Contact::Exited, out);
        }
        if !self.contact.is_orphaned() {
            return;
        }
        let is_cut_off = self.memory == Memory::Unreachable;
        if self.peers.is_empty()
            || self.peers.contains(&Peer::Saved)
            || self.memory == Memory::Lost
            || (is_cut_off && self.own_index.is_none())
        {
            return self.clean_up(false, out);
        }
        if is_cut_off && !self.has_released_lock {
            self.has_released_lock = true;
            out.push(Action::ReleaseLock);
        }
        if self.activity == Activity::Idle && self.is_our_turn() {
            self.activity = Activity::Saving;
            let delays_restart = self.contact == Contact::Exited && !self.has_released_lock;
            out.extend([Action::PauseWrites, Action::Save { delays_restart }]);
        }
    }

    /// Whether we should save now. We try even without the unreachable peers, because their servers
    /// might still answer.
    fn is_our_turn(&self) -> bool {
        let Some(own_index) = self.own_index else {
            return false;
        };
        for (index, peer) in self.peers.iter().enumerate() {
            let must_wait = match peer {
                Peer::Unknown => true,
                Peer::Running(contact) => index < own_index || !contact.is_orphaned(),
                Peer::Unreachable | Peer::Saved | Peer::Gone => false,
            };
            if must_wait && index != own_index {
                return false;
            }
        }
        true
    }

    fn clean_up(&mut self, has_saved: bool, out: &mut Vec<Action>) {
        self.activity = Activity::Exited;
        out.push(Action::CleanUp { has_saved });
    }
}
