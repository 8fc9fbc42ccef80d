//! Model of a cut of replicated blocks, under every order of messages.
//!
//! 1. The master sends SWITCH to all servers. A server that has switched starts no operations,
//!    completes those in progress, and defers changes that servers before their switch request.
//! 2. When a majority is quiet, SYNC updates each block on the server from which it will be copied.
//! 3. RELEASE ends the cut. The copy of a block is its value at the release of that server.
//!
//! Between the last switch and the first release no value is accepted, because each majority has a
//! member that has switched. So the cut contains every write that was complete before, and none
//! that began after it.
//!
//! Bounds: three servers, of which the master reaches two; two blocks; and one client that writes
//! to the first block and then to the second. Without any one of the rules, the model finds a cut
//! with the second write but without the first.
//!
//! Leaves out digests of ballots, and membership epochs.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use stateright::{Checker, HasDiscoveries, Model, Property};

use mcomp_quorum::{
    Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object, OpId, OpOutcome,
    RecentResults, Register, RegisterReply, RegisterRequest, Replica, ReplicaGroup, handle,
};

/// Value of a block.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Number(u8);

impl Object for Number {
    type Op = u8;
    type Output = ();
    type ResultWindow = RecentResults<()>;
    type Diff = u8;

    fn diff(&self, parent: &Number) -> Option<u8> {
        Some(self.0 ^ parent.0)
    }

    fn patch(&mut self, flipped: &u8) {
        self.0 ^= flipped;
    }

    fn apply(&mut self, value: &u8) {
        self.0 = *value;
    }
}

const SERVERS: u8 = 3;
const MAJORITY: usize = 2;
/// First server that the master reaches. It does not reach server 0.
const REACHED: u8 = 1;
const BLOCKS: usize = 2;
const MASTER: u8 = SERVERS;
/// Ticket of the reads that update a block.
const SETTLE: u64 = 100;
/// Maximum number of retries in one history.
const RETRIES: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Body {
    Ask(usize, u64, RegisterRequest<Number>),
    Reply(usize, u64, RegisterReply<Number>),
    /// From the master.
    Switch,
    Settle(usize),
    Release,
    /// To the master.
    Quiet,
    Settled(usize),
    /// Values of the blocks at the release.
    Released([u8; BLOCKS]),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Message {
    from: u8,
    to: u8,
    /// Whether the sender had switched and was not released yet.
    held: bool,
    body: Body,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Phase {
    Before,
    /// It has switched, and still has operations.
    Busy,
    Quiet,
    Released,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Server {
    copies: Vec<InMemoryReplica<Register<Number>>>,
    /// Coordinators by block.
    coordinators: BTreeMap<usize, Coordinator<Number>>,
    phase: Phase,
    aside: Vec<Message>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Master {
    Idle,
    /// Servers that are quiet.
    Switching(Vec<u8>),
    /// For each block: the server from which it is copied, and whether it is updated there.
    Settling([u8; BLOCKS], [bool; BLOCKS]),
    /// Values in the cut, as far as they are known.
    Releasing([u8; BLOCKS], [Option<u8>; BLOCKS]),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    servers: Vec<Server>,
    net: BTreeMap<u64, Message>,
    master: Master,
    /// Number of writes that have begun, and that have ended.
    begun: usize,
    replied: usize,
    /// Coordinators that have lost a round, and the number of retries.
    beaten: Vec<(u8, usize)>,
    retries: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Write,
    Cut,
    Retry(u8, usize),
    Deliver(Message),
}

/// The rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    None,
    /// Servers that have switched start operations.
    Hold,
    /// They accept changes of servers that have not switched.
    Aside,
    /// Blocks are copied without an update.
    Settle,
}

#[derive(Clone, Copy, Debug)]
struct Cluster {
    broken: Broken,
    /// Servers that execute the writes, in order.
    asked: [u8; BLOCKS],
}

impl State {
    /// The cut, when it is complete.
    fn cut(&self) -> Option<[u8; BLOCKS]> {
        match self.master {
            Master::Releasing(_, [Some(first), Some(second)]) => Some([first, second]),
            _ => None,
        }
    }

    fn send(&mut self, from: u8, to: u8, body: Body) {
        let phase = self
            .servers
            .get(usize::from(from))
            .map(|server| server.phase);
        let held = matches!(phase, Some(Phase::Busy | Phase::Quiet));
        let message = Message {
            from,
            to,
            held,
            body,
        };
        let mut hasher = DefaultHasher::new();
        message.hash(&mut hasher);
        self.net.insert(hasher.finish(), message);
    }

    /// Calls a coordinator and executes its actions.
    fn drive(
        &mut self,
        me: u8,
        block: usize,
        act: impl FnOnce(&mut Coordinator<Number>, &mut InMemoryReplica<Register<Number>>),
    ) {
        let server = &mut self.servers[usize::from(me)];
        let place = ReplicaGroup {
            me,
            replicas: SERVERS,
            incarnation: Incarnation(u16::from(me) + 1),
        };
        let coordinator = server
            .coordinators
            .entry(block)
            .or_insert_with(|| Coordinator::new(place, 0));
        act(coordinator, &mut server.copies[block]);
        let effects: Vec<_> = coordinator.take_actions().collect();
        for effect in effects {
            match effect {
                CoordinatorAction::Send { to, attempt, ask } => {
                    for to in to.iter() {
                        self.send(me, to, Body::Ask(block, attempt, ask.clone()));
                    }
                }
                CoordinatorAction::Done(SETTLE, _) => self.send(me, MASTER, Body::Settled(block)),
                CoordinatorAction::Done(_, OpOutcome::Wrote { .. }) => self.replied += 1,
                CoordinatorAction::BackOff => self.beaten.push((me, block)),
                effect => panic!("there are no reads and no failures here: {effect:?}"),
            }
        }
        self.look_if_quiet(me);
    }

    fn look_if_quiet(&mut self, me: u8) {
        let server = &mut self.servers[usize::from(me)];
        if server.phase == Phase::Busy && server.coordinators.values().all(Coordinator::is_idle) {
            server.phase = Phase::Quiet;
            self.send(me, MASTER, Body::Quiet);
        }
    }
}

impl Cluster {
    fn deliver(&self, state: &mut State, message: Message) {
        let me = message.to;
        if me == MASTER {
            return self.tell_master(state, &message);
        }
        let server = &mut state.servers[usize::from(me)];
        let is_held = matches!(server.phase, Phase::Busy | Phase::Quiet);
        match message.body {
            // A request for a ballot changes nothing.
            Body::Ask(
                _,
                _,
                RegisterRequest::Prepare(..)
                | RegisterRequest::Accept(..)
                | RegisterRequest::AcceptChange(..),
            ) if is_held
                && !message.held
                && !matches!(self.broken, Broken::Aside | Broken::Hold) =>
            {
                server.aside.push(message);
            }
            Body::Ask(block, attempt, ask) => {
                if let Some(reply) = handle(&mut server.copies[block], ask) {
                    state.send(me, message.from, Body::Reply(block, attempt, reply));
                }
            }
            Body::Reply(block, attempt, reply) => {
                state.drive(me, block, |coordinator, copy| {
                    coordinator.on_reply(copy, message.from, attempt, reply)
                });
            }
            Body::Switch => {
                server.phase = Phase::Busy;
                let blocks: Vec<usize> = server.coordinators.keys().copied().collect();
                // Servers that switched earlier have deferred the first request.
                for block in blocks {
                    state.drive(me, block, Coordinator::resend);
                }
                state.look_if_quiet(me);
            }
            Body::Settle(block) => state.drive(me, block, |coordinator, copy| {
                coordinator.read(copy, SETTLE)
            }),
            Body::Release => {
                server.phase = Phase::Released;
                let held = [0, 1].map(|block: usize| server.copies[block].value().object().0);
                let aside = std::mem::take(&mut server.aside);
                state.send(me, MASTER, Body::Released(held));
                for message in aside {
                    self.deliver(state, message);
                }
            }
            Body::Quiet | Body::Settled(_) | Body::Released(_) => {
                unreachable!("those are for the master")
            }
        }
    }

    fn tell_master(&self, state: &mut State, message: &Message) {
        match (&mut state.master, &message.body) {
            (Master::Switching(quiet), Body::Quiet) => {
                quiet.push(message.from);
                quiet.sort_unstable();
                if quiet.len() == MAJORITY {
                    // Each block comes from another server, so they are not copied at the same
                    // instant.
                    let sources = [quiet[1], quiet[0]];
                    state.master =
                        Master::Settling(sources, [self.broken == Broken::Settle; BLOCKS]);
                    match self.broken {
                        Broken::Settle => self.release(state),
                        _ => {
                            for (block, source) in sources.into_iter().enumerate() {
                                state.send(MASTER, source, Body::Settle(block));
                            }
                        }
                    }
                }
            }
            (Master::Settling(_, settled), Body::Settled(block)) => {
                settled[*block] = true;
                self.release(state);
            }
            (Master::Releasing(sources, cut), Body::Released(held)) => {
                for block in (0..BLOCKS).filter(|block| sources[*block] == message.from) {
                    cut[block] = Some(held[block]);
                }
            }
            _ => {}
        }
    }

    fn release(&self, state: &mut State) {
        if let Master::Settling(sources, [true, true]) = state.master {
            state.master = Master::Releasing(sources, [None; BLOCKS]);
            for server in REACHED..SERVERS {
                state.send(MASTER, server, Body::Release);
            }
        }
    }

    fn write(state: &mut State, server: u8, block: usize, number: u64, value: u8) {
        let id = OpId { session: 1, number };
        state.drive(server, block, |coordinator, copy| {
            coordinator.write(copy, number, id, value)
        });
    }

    fn may_begin(&self, state: &State) -> bool {
        let is_due = state.begun == state.replied && state.begun < BLOCKS;
        let is_held = |server: u8| {
            matches!(
                state.servers[usize::from(server)].phase,
                Phase::Busy | Phase::Quiet
            )
        };
        is_due && (self.broken == Broken::Hold || !is_held(self.asked[state.begun]))
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let server = || Server {
            copies: (0..BLOCKS)
                .map(|_| InMemoryReplica::new(Register::new(Number(0))))
                .collect(),
            coordinators: BTreeMap::new(),
            phase: Phase::Before,
            aside: Vec::new(),
        };
        let servers = (0..SERVERS).map(|_| server()).collect();
        let (net, beaten) = (BTreeMap::new(), Vec::new());
        let mut state = State {
            servers,
            net,
            master: Master::Idle,
            begun: 0,
            replied: 0,
            beaten,
            retries: 0,
        };
        // The coordinators begin after a first round, which would otherwise make the model larger.
        for (block, server) in self.asked.into_iter().enumerate() {
            Cluster::write(&mut state, server, block, 1, 0);
            while let Some((_, message)) = state.net.pop_first() {
                self.deliver(&mut state, message);
            }
        }
        state.replied = 0;
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if self.may_begin(state) {
            actions.push(Action::Write);
        }
        if state.master == Master::Idle {
            actions.push(Action::Cut);
        }
        if state.retries < RETRIES {
            actions.extend(
                state
                    .beaten
                    .iter()
                    .map(|(server, block)| Action::Retry(*server, *block)),
            );
        }
        actions.extend(state.net.values().cloned().map(Action::Deliver));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Write => {
                let block = state.begun;
                state.begun += 1;
                Cluster::write(&mut state, self.asked[block], block, 2, 1);
            }
            Action::Cut => {
                state.master = Master::Switching(Vec::new());
                for server in REACHED..SERVERS {
                    state.send(MASTER, server, Body::Switch);
                }
            }
            Action::Retry(server, block) => {
                state.beaten.retain(|beaten| *beaten != (server, block));
                state.retries += 1;
                state.drive(server, block, Coordinator::retry);
            }
            Action::Deliver(message) => {
                state.net.retain(|_, other| *other != message);
                self.deliver(&mut state, message);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // The cut may contain the second write only with the first one.
            Property::always("exact", |_, state: &State| {
                state.cut().is_none_or(|[first, second]| first >= second)
            }),
            Property::sometimes("a cut in the middle", |_, state: &State| {
                state.cut() == Some([1, 0])
            }),
        ]
    }
}

/// The server that the master does not reach executes both writes.
const ASTRAY: Cluster = Cluster {
    broken: Broken::None,
    asked: [0, 0],
};
/// The other servers execute the writes.
const AWAY: Cluster = Cluster {
    broken: Broken::None,
    asked: [2, 1],
};

#[test]
fn a_cut_is_exact() {
    let mut in_the_middle = false;
    for model in [ASTRAY, AWAY] {
        let checker = model
            .checker()
            .threads(2)
            .target_max_depth(crate::depth() + 8)
            .spawn_bfs()
            .join();
        println!(
            "{model:?}: {} states, {} deep",
            checker.unique_state_count(),
            checker.max_depth()
        );
        checker.assert_no_discovery("exact");
        in_the_middle |= checker.discovery("a cut in the middle").is_some();
    }
    assert!(
        in_the_middle,
        "no cut came between the writes: the depth is too small to tell"
    );
}

#[test]
fn each_rule_is_needed() {
    for (broken, course) in [
        (Broken::Hold, AWAY),
        (Broken::Aside, ASTRAY),
        (Broken::Settle, ASTRAY),
    ] {
        let model = Cluster { broken, ..course };
        let checker = model
            .checker()
            .threads(2)
            .finish_when(HasDiscoveries::AnyFailures)
            .spawn_bfs()
            .join();
        let found = checker
            .discovery("exact")
            .unwrap_or_else(|| panic!("{broken:?} does no harm"));
        println!(
            "{broken:?}: found after {} steps, {} states",
            found.into_actions().len(),
            checker.state_count()
        );
    }
}
