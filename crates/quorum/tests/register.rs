//! Model of a replicated block, under every order of messages. It uses the real coordinators and
//! acceptors. Messages are lost and repeated, clients repeat requests at other replicas, one
//! replica loses its memory, and one is suspected wrongly. Without any one of the rules, a model
//! finds a history that is not linearizable, or two values with the same ballot.
//!
//! Bounds: three replicas with two coordinators, a few operations, and a maximum ballot. The
//! simulator (crate `sim`) covers longer histories, and mutants that only they reveal.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};
use stateright::{Checker, HasDiscoveries, Model, Property};

use mcomp_quorum::mutant::{self, Mutant};
use mcomp_quorum::{
    Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object, OpId, OpOutcome,
    RecentResults, Register, RegisterReply, RegisterRequest, Replica, ReplicaGroup, handle,
};

/// A block with two fields.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Block([u8; 2]);

/// Operation of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Wish {
    Read,
    /// Sets a field. The result is the previous value of the block.
    Patch(u8, u8),
    /// Adds one to the first field.
    Add,
}

/// Result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Output {
    Holds(Block),
    /// Previous value of the field.
    Was(u8),
    NotDone,
}

impl Object for Block {
    type Op = Wish;
    type Output = Output;
    type ResultWindow = RecentResults<Output>;
    /// The new value of each field that has changed.
    type Diff = [Option<u8>; 2];

    fn diff(&self, parent: &Block) -> Option<Self::Diff> {
        let changed = |at: usize| (self.0[at] != parent.0[at]).then_some(self.0[at]);
        Some([changed(0), changed(1)])
    }

    fn patch(&mut self, diff: &Self::Diff) {
        for (field, new) in self.0.iter_mut().zip(diff) {
            *field = new.unwrap_or(*field);
        }
    }

    fn apply(&mut self, wish: &Wish) -> Output {
        match *wish {
            Wish::Read => Output::Holds(self.clone()),
            Wish::Patch(field, value) => {
                let before = self.clone();
                self.0[usize::from(field)] = value;
                Output::Holds(before)
            }
            Wish::Add => {
                self.0[0] += 1;
                Output::Was(self.0[0] - 1)
            }
        }
    }
}

impl SequentialSpec for Block {
    type Op = Wish;
    type Ret = Output;

    fn invoke(&mut self, wish: &Wish) -> Output {
        self.apply(wish)
    }

    fn is_valid_step(&mut self, wish: &Wish, told: &Output) -> bool {
        *told == Output::NotDone || self.apply(wish) == *told
    }
}

type Value = Register<Block>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Message {
    Ask {
        from: u8,
        to: u8,
        attempt: u64,
        ask: RegisterRequest<Block>,
    },
    Reply {
        from: u8,
        to: u8,
        attempt: u64,
        reply: RegisterReply<Block>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    copies: Vec<InMemoryReplica<Value>>,
    coordinators: Vec<Coordinator<Block>>,
    backed_off: Vec<bool>,
    /// Messages by their hashes, so that their order is always the same.
    net: BTreeMap<u64, Message>,
    /// For each client, the number of its present operation, and how often it was sent.
    clients: Vec<(usize, u8)>,
    history: LinearizabilityTester<usize, Block>,
    has_lost: bool,
    has_suspected: bool,
    restarts: u8,
}

impl Message {
    fn key(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

impl State {
    fn send(&mut self, message: Message) {
        self.net.insert(message.key(), message);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    /// A client sends its operation, or repeats it.
    Ask {
        client: usize,
        of: u8,
    },
    Deliver(Message),
    Retry(u8),
    /// The last replica loses its memory.
    Lose,
    /// A coordinator suspects all other replicas.
    Suspect(u8),
    /// A coordinator restarts. Its replica keeps its memory.
    Restart(u8),
}

#[derive(Clone, Debug)]
struct Cluster {
    mutant: Mutant,
    /// For each client, the replica that it uses first, and its operations.
    clients: Vec<(u8, Vec<Wish>)>,
    /// How often a client sends an operation.
    tries: u8,
    loses: bool,
    suspects: bool,
    restarts: u8,
    doubles: bool,
    /// Highest number of an accepted ballot.
    ballots: u64,
}

const REPLICAS: u8 = 3;
const COORDINATORS: u8 = 2;

fn place(me: u8) -> ReplicaGroup {
    ReplicaGroup {
        me,
        replicas: REPLICAS,
        incarnation: Incarnation(u16::from(me) + 1),
    }
}

impl Cluster {
    fn of(clients: &[(u8, &[Wish])]) -> Cluster {
        let clients = clients
            .iter()
            .map(|(of, wishes)| (*of, wishes.to_vec()))
            .collect();
        let mutant = Mutant::None;
        Cluster {
            mutant,
            clients,
            tries: 1,
            loses: false,
            suspects: false,
            restarts: 0,
            doubles: false,
            ballots: 0,
        }
    }

    /// Executes the actions of a coordinator.
    fn drive(&self, state: &mut State, me: u8) {
        let effects: Vec<_> = state.coordinators[usize::from(me)].take_actions().collect();
        for effect in effects {
            match effect {
                CoordinatorAction::Send { to, attempt, ask } => {
                    for to in to.iter() {
                        state.send(Message::Ask {
                            from: me,
                            to,
                            attempt,
                            ask: ask.clone(),
                        });
                    }
                }
                CoordinatorAction::BackOff => state.backed_off[usize::from(me)] = true,
                CoordinatorAction::Done(ticket, outcome) => self.tell(state, ticket, outcome),
            }
        }
    }

    fn tell(&self, state: &mut State, ticket: u64, outcome: OpOutcome<Block>) {
        let (client, at) = (ticket as usize / 16, ticket as usize % 16);
        // An earlier request may have had a reply already.
        if state.clients[client].0 != at || state.clients[client].1 == 0 {
            return;
        }
        let reply = match outcome {
            OpOutcome::Wrote { reply, .. } => reply,
            OpOutcome::Read(block) => Output::Holds(block),
            OpOutcome::NotApplied if state.clients[client].1 == 1 => Output::NotDone,
            // The client does not learn the outcome.
            OpOutcome::NotApplied | OpOutcome::RetryExpired { .. } | OpOutcome::Rejected => return,
        };
        state.clients[client] = (at + 1, 0);
        state
            .history
            .on_return(client, reply)
            .expect("it has asked");
    }

    fn ask(&self, state: &mut State, client: usize, of: u8) {
        let (at, tries) = state.clients[client];
        let wish = self.clients[client].1[at];
        state.clients[client].1 += 1;
        if tries == 0 {
            state
                .history
                .on_invoke(client, wish)
                .expect("it has its answer");
        }
        let ticket = (client * 16 + at) as u64;
        let (coordinator, copy) = (
            &mut state.coordinators[usize::from(of)],
            &mut state.copies[usize::from(of)],
        );
        if wish == Wish::Read {
            coordinator.read(copy, ticket);
        } else {
            let id = OpId {
                session: client as u64,
                number: at as u64 + 1,
            };
            coordinator.write(copy, ticket, id, wish);
        }
        self.drive(state, of);
    }

    fn deliver(&self, state: &mut State, message: Message) {
        if !self.doubles {
            state.net.remove(&message.key());
        }
        match message {
            Message::Ask {
                from,
                to,
                attempt,
                ask,
            } => {
                if let Some(reply) = handle(&mut state.copies[usize::from(to)], ask) {
                    state.send(Message::Reply {
                        from: to,
                        to: from,
                        attempt,
                        reply,
                    });
                }
            }
            Message::Reply {
                from,
                to,
                attempt,
                reply,
            } => {
                let at = usize::from(to);
                state.coordinators[at].on_reply(&mut state.copies[at], from, attempt, reply);
                self.drive(state, to);
            }
        }
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let block = || Register::new(Block([0; 2]));
        vec![State {
            copies: (0..REPLICAS)
                .map(|_| InMemoryReplica::new(block()))
                .collect(),
            coordinators: (0..COORDINATORS)
                .map(|me| Coordinator::new(place(me), 0))
                .collect(),
            backed_off: vec![false; usize::from(COORDINATORS)],
            net: BTreeMap::new(),
            clients: vec![(0, 0); self.clients.len()],
            history: LinearizabilityTester::new(Block([0; 2])),
            has_lost: false,
            has_suspected: false,
            restarts: 0,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (client, (first, wishes)) in self.clients.iter().enumerate() {
            let (at, tries) = state.clients[client];
            if at < wishes.len() && tries < self.tries {
                let of = (first + tries) % COORDINATORS;
                actions.push(Action::Ask { client, of });
            }
        }
        actions.extend(state.net.values().cloned().map(Action::Deliver));
        for me in 0..COORDINATORS {
            if state.backed_off[usize::from(me)] {
                actions.push(Action::Retry(me));
            }
            if self.suspects && !state.has_suspected {
                actions.push(Action::Suspect(me));
            }
            if state.restarts < self.restarts {
                actions.push(Action::Restart(me));
            }
        }
        if self.loses && !state.has_lost {
            actions.push(Action::Lose);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        mutant::set(self.mutant);
        let mut state = state.clone();
        match action {
            Action::Ask { client, of } => self.ask(&mut state, client, of),
            Action::Deliver(message) => self.deliver(&mut state, message),
            Action::Retry(me) => {
                let at = usize::from(me);
                state.backed_off[at] = false;
                state.coordinators[at].retry(&mut state.copies[at]);
                self.drive(&mut state, me);
            }
            Action::Lose => {
                state.has_lost = true;
                state.copies[usize::from(REPLICAS) - 1] =
                    InMemoryReplica::lost(Register::new(Block([0; 2])));
            }
            Action::Suspect(me) => {
                state.has_suspected = true;
                state.coordinators[usize::from(me)].suspect(place(me).others());
            }
            Action::Restart(me) => {
                let at = usize::from(me);
                state.restarts += 1;
                state.coordinators[at] =
                    Coordinator::new(place(me), 100 * u64::from(state.restarts));
                state.backed_off[at] = false;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("linearizable", |_, state: &State| {
                state.history.is_consistent()
            }),
            Property::always("one value for each ballot", |_, state: &State| {
                state.copies.iter().all(|one| {
                    let agrees = |other: &InMemoryReplica<Value>| {
                        other.accepted() != one.accepted() || other.value() == one.value()
                    };
                    state.copies.iter().all(agrees)
                })
            }),
            Property::sometimes(
                "all clients have replies",
                |model: &Cluster, state: &State| {
                    state
                        .clients
                        .iter()
                        .zip(&model.clients)
                        .all(|((at, _), (_, wishes))| *at == wishes.len())
                },
            ),
        ]
    }

    fn within_boundary(&self, state: &State) -> bool {
        let is_near = |copy: &InMemoryReplica<Value>| {
            copy.accepted().number() <= self.ballots && copy.promised().number() <= self.ballots + 1
        };
        state.copies.iter().all(is_near)
    }
}

/// Checks all states up to a depth.
fn holds(model: Cluster) {
    let checker = model
        .checker()
        .threads(2)
        .target_max_depth(crate::depth())
        .spawn_bfs()
        .join();
    println!(
        "{} states, {} deep",
        checker.unique_state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
}

/// Searches until the model fails.
fn is_found(mutant: Mutant, model: Cluster) {
    let model = Cluster { mutant, ..model };
    let checker = model
        .checker()
        .threads(2)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    let found = checker
        .discovery("linearizable")
        .or_else(|| checker.discovery("one value for each ballot"))
        .unwrap_or_else(|| panic!("{mutant:?} was not noticed"));
    println!(
        "{mutant:?} was noticed after {} steps, {} states",
        found.into_actions().len(),
        checker.state_count()
    );
}

use Wish::{Add, Patch, Read};

/// Two reads during a write through another coordinator.
fn reads() -> Cluster {
    Cluster::of(&[(0, &[Patch(0, 1)]), (1, &[Read, Read])])
}

/// One read during a write.
fn read() -> Cluster {
    Cluster::of(&[(0, &[Patch(0, 1)]), (1, &[Read])])
}

/// Two writes to different fields.
fn patches() -> Cluster {
    Cluster {
        ballots: 1,
        ..Cluster::of(&[(0, &[Patch(0, 1)]), (1, &[Patch(1, 1)])])
    }
}

/// Two writes through one coordinator, so that a replica can miss the parent of the second change.
fn successive_patches() -> Cluster {
    Cluster {
        ballots: 1,
        ..Cluster::of(&[(0, &[Patch(0, 1), Patch(1, 1), Read])])
    }
}

/// One operation that is sent to two coordinators.
fn retries() -> Cluster {
    Cluster {
        tries: 2,
        ballots: 1,
        ..Cluster::of(&[(0, &[Add])])
    }
}

#[test]
fn reads_are_never_stale() {
    holds(reads());
}

#[test]
fn no_patch_loses_another() {
    holds(patches());
}

#[test]
fn a_replica_may_miss_the_parent_of_a_change() {
    holds(successive_patches());
}

#[test]
fn what_is_sent_again_is_done_once() {
    holds(retries());
}

#[test]
fn a_lost_memory_loses_nothing() {
    holds(Cluster {
        loses: true,
        ..reads()
    });
}

#[test]
fn suspicion_is_harmless() {
    holds(Cluster {
        suspects: true,
        ..reads()
    });
}

#[test]
fn a_coordinator_may_restart_at_any_time() {
    holds(Cluster {
        restarts: 1,
        ..reads()
    });
}

#[test]
fn messages_may_come_twice() {
    holds(Cluster {
        doubles: true,
        ..read()
    });
}

#[test]
fn wrong_versions_are_found() {
    // A value that only the coordinator's replica has, and a coordinator that has restarted.
    let two_reads = Cluster::of(&[(0, &[Patch(0, 1)]), (0, &[Read]), (1, &[Read])]);
    is_found(
        Mutant::OneRoundRead,
        Cluster {
            restarts: 1,
            ..two_reads
        },
    );
    is_found(
        Mutant::ShrunkQuorum,
        Cluster {
            suspects: true,
            ..reads()
        },
    );
    is_found(
        Mutant::AmnesiacVoter,
        Cluster {
            loses: true,
            ..reads()
        },
    );
    is_found(Mutant::PatchByAbd, patches());
    is_found(Mutant::NoOpId, retries());
    is_found(Mutant::AnyParent, successive_patches());
    is_found(Mutant::ChangeWithoutResults, retries());
    is_found(Mutant::OmitNewerValue, patches());
}
