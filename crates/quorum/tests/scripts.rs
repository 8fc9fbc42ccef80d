//! Scripts for a replicated block that contains one number: operations, the messages that arrive,
//! and the outcomes.
//!
//! `crates/meta/tests/scripts/format.rs` describes the format. Replicas are numbered from 0. A
//! ballot is shown as `NUMBER.INCARNATION`. A message stays in the network until a command delivers
//! it. The value stores two results.
//!
//! | command | |
//! |---|---|
//! | `replicas N` | starts again with N replicas; without it there are 3 |
//! | `add REPLICA AMOUNT id=N` | a client asks this replica to add; the same id makes it a retry |
//! | `read REPLICA` | a client asks this replica for the value |
//! | `deliver REPLICAS` | delivers messages between these replicas until none is left; `twice` repeats each request |
//! | `pass FROM TO` | delivers the oldest message from one replica to another |
//! | `drop` | loses all messages in the network |
//! | `timeout REPLICA` | its coordinator repeats its request, or continues after a lost round |
//! | `suspect REPLICA OTHERS` | its coordinator believes that the others are down |
//! | `restart REPLICA` | its coordinator forgets everything, and the memory and the history stay |
//! | `lose REPLICA` | the replica loses its memory |
//! | `rebuild REPLICA OTHERS` | the replica gets the states of the others |

use mcomp_quorum::mutant::{self, Mutant};
use mcomp_quorum::{
    Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object, OpId, OpOutcome, Rebuild,
    RecentResults, Register, RegisterReply, RegisterRequest, Replica, ReplicaGroup, ReplicaReply,
    ReplicaRequest, ReplicaSet, handle,
};

use format::Words;

#[path = "../../meta/tests/scripts/format.rs"]
mod format;

const MUTANTS: [Mutant; 14] = [
    Mutant::OneRoundRead,
    Mutant::ShrunkQuorum,
    Mutant::AmnesiacVoter,
    Mutant::NoOpId,
    Mutant::NackIsFail,
    Mutant::CountTwice,
    Mutant::FillFromOne,
    Mutant::AnyBranch,
    Mutant::SkipGap,
    Mutant::AnyParent,
    Mutant::ChangeWithoutResults,
    Mutant::MissingIsVote,
    Mutant::ForeignCatchUp,
    Mutant::OmitNewerValue,
];

#[test]
fn scripts_leave_their_traces() {
    format::check(
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts"),
        |broken| {
            let broken = broken.map(|name| {
                MUTANTS
                    .into_iter()
                    .find(|mutant| format!("{mutant:?}") == name)
                    .expect(name)
            });
            mutant::set(broken.unwrap_or(Mutant::None));
            let mut runner = Runner::new(3);
            Box::new(move |command| runner.run(&Words::of(command)))
        },
    );
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Counter(u64);

impl Object for Counter {
    type Op = u64;
    type Output = u64;
    type ResultWindow = RecentResults<u64, 2>;
    type Diff = u64;

    fn diff(&self, parent: &Counter) -> Option<u64> {
        Some(self.0 - parent.0)
    }

    fn patch(&mut self, amount: &u64) {
        self.0 += amount;
    }

    fn apply(&mut self, amount: &u64) -> u64 {
        self.0 += amount;
        self.0
    }
}

#[derive(Clone)]
struct Message {
    from: u8,
    to: u8,
    attempt: u64,
    body: Body,
}

#[derive(Clone)]
enum Body {
    Request(RegisterRequest<Counter>),
    Reply(RegisterReply<Counter>),
}

struct Server {
    group: ReplicaGroup,
    replica: InMemoryReplica<Register<Counter>>,
    coordinator: Coordinator<Counter>,
}

struct Runner {
    servers: Vec<Server>,
    network: Vec<Message>,
    trace: Vec<String>,
}

impl Runner {
    fn new(replicas: u8) -> Runner {
        let server = |me| {
            let group = ReplicaGroup {
                me,
                replicas,
                incarnation: Incarnation(u16::from(me) + 1),
            };
            let mut replica = InMemoryReplica::new(Register::new(Counter(0)));
            replica.begin_history();
            Server {
                group,
                replica,
                coordinator: Coordinator::new(group, 0),
            }
        };
        Runner {
            servers: (0..replicas).map(server).collect(),
            network: Vec::new(),
            trace: Vec::new(),
        }
    }

    fn run(&mut self, words: &Words<'_>) -> Vec<String> {
        let numbers: Vec<u8> = words
            .0
            .iter()
            .filter_map(|word| word.parse().ok())
            .collect();
        match words.at(0) {
            "replicas" => *self = Runner::new(numbers[0]),
            "deliver" => self.deliver_between(&numbers, words.has("twice")),
            "pass" => self.pass(numbers[0], numbers[1]),
            "drop" => self.network.clear(),
            "rebuild" => self.rebuild(numbers[0], &numbers[1..]),
            _ => self.run_at(numbers[0], &numbers[1..], words),
        }
        std::mem::take(&mut self.trace)
    }

    fn run_at(&mut self, me: u8, others: &[u8], words: &Words<'_>) {
        let Server {
            group,
            replica,
            coordinator,
        } = &mut self.servers[usize::from(me)];
        match words.at(0) {
            "add" => {
                let number = words
                    .option("id")
                    .and_then(|id| id.parse().ok())
                    .expect("id=N");
                coordinator.write(
                    replica,
                    number,
                    OpId { session: 1, number },
                    words.at(2).parse().expect("an amount"),
                );
            }
            "read" => coordinator.read(replica, 0),
            "timeout" => {
                coordinator.resend(replica);
                coordinator.retry(replica);
            }
            "suspect" => coordinator.suspect(
                others
                    .iter()
                    .copied()
                    .map(ReplicaSet::of)
                    .fold(ReplicaSet::default(), ReplicaSet::union),
            ),
            "restart" => *coordinator = Coordinator::new(*group, coordinator.attempt() + 1),
            "lose" => {
                group.incarnation.0 += u16::from(group.replicas);
                *replica = InMemoryReplica::lost(Register::new(Counter(0)));
                replica.begin_history();
                *coordinator = Coordinator::new(*group, coordinator.attempt() + 1);
                // Messages and votes of the old membership epoch are invalid.
                self.network.clear();
                for server in &mut self.servers {
                    server.coordinator.on_epoch_change();
                }
            }
            other => panic!("unknown command {other}"),
        }
        self.take_actions(me);
    }

    fn rebuild(&mut self, me: u8, others: &[u8]) {
        let at = usize::from(me);
        let mut rebuild = Rebuild::new(self.servers[at].group);
        for &other in others {
            if let Some(state) = handle(
                &mut self.servers[usize::from(other)].replica,
                ReplicaRequest::GetState,
            ) {
                rebuild.on_reply(&mut self.servers[at].replica, other, state);
            }
        }
        let replica = &self.servers[at].replica;
        self.trace.push(if replica.votes() {
            format!("{me}: rebuilt with value {}", replica.value().object().0)
        } else {
            format!("{me}: needs more states")
        });
    }

    fn pass(&mut self, from: u8, to: u8) {
        let is_wanted = |message: &Message| message.from == from && message.to == to;
        if let Some(at) = self.network.iter().position(is_wanted) {
            let message = self.network.remove(at);
            self.deliver(message);
        }
    }

    fn deliver_between(&mut self, side: &[u8], twice: bool) {
        while let Some(at) = self
            .network
            .iter()
            .position(|one| side.contains(&one.from) && side.contains(&one.to))
        {
            let message = self.network.remove(at);
            if twice && matches!(message.body, Body::Request(_)) {
                self.deliver(message.clone());
            }
            self.deliver(message);
        }
    }

    fn deliver(
        &mut self,
        Message {
            from,
            to,
            attempt,
            body,
        }: Message,
    ) {
        self.trace
            .push(format!("{from} -> {to} {}", describe(&body)));
        let Server {
            replica,
            coordinator,
            ..
        } = &mut self.servers[usize::from(to)];
        match body {
            Body::Request(request) => {
                let reply = handle(replica, request).map(Body::Reply);
                self.network.extend(reply.map(|body| Message {
                    from: to,
                    to: from,
                    attempt,
                    body,
                }));
            }
            Body::Reply(reply) => coordinator.on_reply(replica, from, attempt, reply),
        }
        self.take_actions(to);
    }

    fn take_actions(&mut self, me: u8) {
        for action in self.servers[usize::from(me)].coordinator.take_actions() {
            let event = match action {
                CoordinatorAction::Send { to, attempt, ask } => {
                    let message = |to| Message {
                        from: me,
                        to,
                        attempt,
                        body: Body::Request(ask.clone()),
                    };
                    self.network.extend(to.iter().map(message));
                    continue;
                }
                CoordinatorAction::BackOff => "round lost".to_owned(),
                CoordinatorAction::Done(id, OpOutcome::Wrote { reply, .. }) => {
                    format!("add {id} returns {reply}")
                }
                CoordinatorAction::Done(_, OpOutcome::Read(Counter(value))) => {
                    format!("read returns {value}")
                }
                CoordinatorAction::Done(_, outcome) => format!("{outcome:?}"),
            };
            self.trace.push(format!("{me}: {event}"));
        }
    }
}

fn describe(body: &Body) -> String {
    match body {
        Body::Request(ReplicaRequest::Accept(ballot, value)) => {
            format!("Accept({ballot:?}, value {})", value.object().0)
        }
        Body::Request(ReplicaRequest::AcceptChange(ballot, change)) => {
            let parent = change.origin.parent;
            format!("AcceptChange({ballot:?}, +{} on {parent:?})", change.diff)
        }
        Body::Request(ReplicaRequest::Prepare(ballot, _)) => format!("Prepare({ballot:?})"),
        Body::Reply(ReplicaReply::Promise(ballot, value)) => {
            format!("Promise({ballot:?}, value {})", value.object().0)
        }
        Body::Request(request) => format!("{request:?}"),
        Body::Reply(reply) => format!("{reply:?}"),
    }
}
