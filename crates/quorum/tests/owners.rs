//! Model of memory that gets a new owner while a server is late: the former owner never changes it
//! afterwards.
//!
//! An entry of the Raft log gives the block to a new owner. A server that has applied the entry
//! rejects the former owner, and prepares the block: it zeroes it and stores the entry in it. Then
//! the new owner is told. The other server may apply the entry much later, or never, because its
//! link is cut. Until then it accepts the former owner.
//!
//! So each operation carries the last entry that its server had applied before it checked the
//! request, and a block rejects an operation that is older than its own entry. The model breaks
//! each part of this rule, and finds the lost memory.
//!
//! Bounds: three replicas, two of which coordinate, one write of the former owner, and ballots up
//! to a number.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use stateright::{Checker, HasDiscoveries, Model, Property};

use mcomp_quorum::mutant::{self, Mutant};
use mcomp_quorum::{
    Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object, OpId, OpOutcome,
    RecentResults, Register, RegisterReply, RegisterRequest, Replica, ReplicaGroup, handle,
};

const REPLICAS: u8 = 3;
const SERVERS: u8 = 2;
const MAX_BALLOT: u64 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Block {
    has_old_bytes: bool,
    has_new_owner: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Op {
    /// Write of the former owner. The server had applied the entry before its check, or not.
    Write { knew_entry: bool },
    /// Prepares the block for the new owner.
    Prepare,
}

impl Object for Block {
    type Op = Op;
    type Output = ();
    type ResultWindow = RecentResults<()>;
    type Diff = ();

    fn admits(&self, op: &Op) -> bool {
        !self.has_new_owner || !matches!(op, Op::Write { knew_entry: false })
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Write { .. } => self.has_old_bytes = true,
            Op::Prepare if self.has_new_owner => {}
            Op::Prepare => {
                *self = Block {
                    has_old_bytes: false,
                    has_new_owner: true,
                }
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Message {
    Request {
        from: u8,
        to: u8,
        attempt: u64,
        request: RegisterRequest<Block>,
    },
    Reply {
        from: u8,
        to: u8,
        attempt: u64,
        reply: RegisterReply<Block>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum FormerOwner {
    Waits,
    /// The server has accepted the request, and has not begun the write.
    Admitted {
        server: u8,
        knew_entry: bool,
    },
    HasWritten,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    replicas: Vec<InMemoryReplica<Register<Block>>>,
    coordinators: Vec<Coordinator<Block>>,
    backed_off: [bool; SERVERS as usize],
    /// Whether each server has applied the entry, and whether it has begun to prepare the block.
    has_applied: [bool; SERVERS as usize],
    prepares: [bool; SERVERS as usize],
    former_owner: FormerOwner,
    new_owner_was_told: bool,
    /// Messages by their hashes, and so in a fixed order.
    net: BTreeMap<u64, Message>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Apply(u8),
    Prepare(u8),
    Admit(u8),
    Begin,
    Deliver(u64),
    Retry(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// The operation carries the entry that the server knows when it begins, and not the one before
    /// the check.
    IndexAfterCheck,
    /// The new owner is told when a server has applied the entry, and not when the block is
    /// prepared.
    ToldEarly,
}

#[derive(Clone, Debug)]
struct Cluster {
    bug: Bug,
    mutant: Mutant,
}

impl State {
    fn send(&mut self, message: Message) {
        let mut hasher = DefaultHasher::new();
        message.hash(&mut hasher);
        self.net.insert(hasher.finish(), message);
    }

    /// Calls `step` with a server's coordinator and replica, and carries out the actions.
    fn coordinate(
        &mut self,
        server: u8,
        step: impl FnOnce(&mut Coordinator<Block>, &mut InMemoryReplica<Register<Block>>),
    ) {
        let at = usize::from(server);
        step(&mut self.coordinators[at], &mut self.replicas[at]);
        let actions: Vec<_> = self.coordinators[at].take_actions().collect();
        for action in actions {
            match action {
                CoordinatorAction::Send { to, attempt, ask } => {
                    for to in to.iter() {
                        self.send(Message::Request {
                            from: server,
                            to,
                            attempt,
                            request: ask.clone(),
                        });
                    }
                }
                CoordinatorAction::BackOff => self.backed_off[at] = true,
                CoordinatorAction::Done(0, OpOutcome::Wrote { .. }) => {
                    self.new_owner_was_told = true
                }
                CoordinatorAction::Done(..) => {}
            }
        }
    }

    /// Whether a majority has accepted bytes of the former owner.
    fn has_old_bytes(&self) -> bool {
        self.replicas.iter().any(|replica| {
            let same = self
                .replicas
                .iter()
                .filter(|other| other.accepted() == replica.accepted());
            replica.value().object().has_old_bytes && same.count() > usize::from(REPLICAS / 2)
        })
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let block = || {
            Register::new(Block {
                has_old_bytes: false,
                has_new_owner: false,
            })
        };
        let group = |me| ReplicaGroup {
            me,
            replicas: REPLICAS,
            incarnation: Incarnation(u16::from(me) + 1),
        };
        vec![State {
            replicas: (0..REPLICAS)
                .map(|_| InMemoryReplica::new(block()))
                .collect(),
            coordinators: (0..SERVERS)
                .map(|me| Coordinator::new(group(me), 0))
                .collect(),
            backed_off: Default::default(),
            has_applied: Default::default(),
            prepares: Default::default(),
            former_owner: FormerOwner::Waits,
            new_owner_was_told: false,
            net: BTreeMap::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for server in 0..SERVERS {
            let at = usize::from(server);
            match (state.has_applied[at], state.prepares[at]) {
                (false, _) => actions.push(Action::Apply(server)),
                (true, false) => actions.push(Action::Prepare(server)),
                (true, true) => {}
            }
            // A server that has applied the entry rejects the former owner.
            if state.former_owner == FormerOwner::Waits && !state.has_applied[at] {
                actions.push(Action::Admit(server));
            }
            if state.backed_off[at] {
                actions.push(Action::Retry(server));
            }
        }
        if matches!(state.former_owner, FormerOwner::Admitted { .. }) {
            actions.push(Action::Begin);
        }
        actions.extend(state.net.keys().map(|key| Action::Deliver(*key)));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        mutant::set(self.mutant);
        let mut state = state.clone();
        match action {
            Action::Apply(server) => {
                state.has_applied[usize::from(server)] = true;
                state.new_owner_was_told |= self.bug == Bug::ToldEarly;
            }
            Action::Prepare(server) => {
                state.prepares[usize::from(server)] = true;
                let id = OpId {
                    session: server.into(),
                    number: 1,
                };
                state.coordinate(server, |coordinator, replica| {
                    coordinator.write(replica, 0, id, Op::Prepare)
                });
            }
            Action::Admit(server) => {
                let knew_entry = state.has_applied[usize::from(server)];
                state.former_owner = FormerOwner::Admitted { server, knew_entry };
            }
            Action::Begin => {
                let FormerOwner::Admitted {
                    server,
                    mut knew_entry,
                } = state.former_owner
                else {
                    return None;
                };
                knew_entry |=
                    self.bug == Bug::IndexAfterCheck && state.has_applied[usize::from(server)];
                state.former_owner = FormerOwner::HasWritten;
                let (id, op) = (
                    OpId {
                        session: 9,
                        number: 1,
                    },
                    Op::Write { knew_entry },
                );
                state.coordinate(server, |coordinator, replica| {
                    coordinator.write(replica, 1, id, op)
                });
            }
            Action::Retry(server) => {
                state.backed_off[usize::from(server)] = false;
                state.coordinate(server, |coordinator, replica| coordinator.retry(replica));
            }
            Action::Deliver(key) => match state.net.remove(&key)? {
                Message::Request {
                    from,
                    to,
                    attempt,
                    request,
                } => {
                    let reply = handle(&mut state.replicas[usize::from(to)], request)?;
                    state.send(Message::Reply {
                        from: to,
                        to: from,
                        attempt,
                        reply,
                    });
                }
                Message::Reply {
                    from,
                    to,
                    attempt,
                    reply,
                } => {
                    state.coordinate(to, |coordinator, replica| {
                        coordinator.on_reply(replica, from, attempt, reply)
                    });
                }
            },
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("only the new owner writes", |_, state: &State| {
                !state.new_owner_was_told || !state.has_old_bytes()
            }),
            Property::sometimes("the former owner writes", |_, state: &State| {
                state.has_old_bytes()
            }),
            Property::sometimes("the new owner is told", |_, state: &State| {
                state.new_owner_was_told
            }),
        ]
    }

    fn within_boundary(&self, state: &State) -> bool {
        state
            .replicas
            .iter()
            .all(|replica| replica.promised().number() <= MAX_BALLOT)
    }
}

#[test]
fn a_former_owner_never_writes_through_a_late_server() {
    let checker = Cluster {
        bug: Bug::None,
        mutant: Mutant::None,
    }
    .checker()
    .threads(2)
    .target_max_depth(16);
    let checker = checker.spawn_bfs().join();
    println!(
        "{} states, {} deep",
        checker.unique_state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
}

#[test]
fn each_part_of_the_rule_is_needed() {
    for (bug, mutant) in [
        (Bug::None, Mutant::AdmitAll),
        (Bug::IndexAfterCheck, Mutant::None),
        (Bug::ToldEarly, Mutant::None),
    ] {
        let checker = Cluster { bug, mutant }
            .checker()
            .threads(2)
            .finish_when(HasDiscoveries::AnyFailures);
        let found = checker
            .spawn_bfs()
            .join()
            .discovery("only the new owner writes");
        println!(
            "{bug:?}, {mutant:?}: found after {} steps",
            found.expect("the bug is found").into_actions().len()
        );
    }
}
