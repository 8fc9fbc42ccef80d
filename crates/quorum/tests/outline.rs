//! Writes that replace the contents do not read them, and have the same results as with the
//! contents.

use mcomp_quorum::{
    Ballot, Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object, OpId, OpOutcome,
    RecentResults, Register, Replica, ReplicaGroup,
};

/// Marks omitted contents.
const LEFT_OUT: u64 = 0xdead;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Number(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Op {
    Set(u64),
    Add(u64),
}

impl Object for Number {
    type Op = Op;
    type Output = u64;
    type ResultWindow = RecentResults<u64>;
    type Diff = ();

    fn replaces(op: &Op) -> bool {
        matches!(op, Op::Set(_))
    }

    fn apply(&mut self, op: &Op) -> u64 {
        match op {
            Op::Set(new) => self.0 = *new,
            Op::Add(more) => self.0 += more,
        }
        self.0
    }
}

/// A replica that omits the contents whenever it may.
struct Sparing(InMemoryReplica<Register<Number>>);

impl Replica for Sparing {
    type Value = Register<Number>;

    fn votes(&self) -> bool {
        self.0.votes()
    }

    fn promised(&self) -> Ballot {
        self.0.promised()
    }

    fn accepted(&self) -> Ballot {
        self.0.accepted()
    }

    fn value(&self) -> Register<Number> {
        self.0.value()
    }

    fn value_without_contents(&self) -> Register<Number> {
        let value = self.value();
        Register::from_parts(
            Number(LEFT_OUT),
            value.clock(),
            value.expired_up_to(),
            value.results().clone(),
        )
    }

    fn promise(&mut self, ballot: Ballot) {
        self.0.promise(ballot);
    }

    fn fill(&mut self, promised: Ballot, accepted: Ballot, value: Register<Number>) {
        self.0.fill(promised, accepted, value);
    }

    fn accept(&mut self, ballot: Ballot, promised: Ballot, value: &Register<Number>) {
        self.0.accept(ballot, promised, value);
    }
}

/// Results of a sequence of writes at a single replica.
fn outcomes(
    mut replica: impl Replica<Value = Register<Number>>,
    writes: &[(u64, Op)],
) -> (Vec<OpOutcome<Number>>, u64) {
    let place = ReplicaGroup {
        me: 0,
        replicas: 1,
        incarnation: Incarnation(1),
    };
    let mut coordinator = Coordinator::new(place, 0);
    let mut done = Vec::new();
    for (number, op) in writes {
        coordinator.write(
            &mut replica,
            0,
            OpId {
                session: 1,
                number: *number,
            },
            *op,
        );
        done.extend(
            coordinator
                .take_actions()
                .filter_map(|effect| match effect {
                    CoordinatorAction::Done(_, outcome) => Some(outcome),
                    _ => None,
                }),
        );
    }
    (done, replica.value().object().0)
}

#[test]
fn replacing_writes_do_not_need_the_contents() {
    let block = || InMemoryReplica::new(Register::new(Number(0)));
    // With new ids, with a repeated id, and with an expired one.
    let steps = [
        (true, Op::Set(5)),
        (true, Op::Add(1)),
        (false, Op::Set(6)),
        (false, Op::Add(2)),
    ];
    for sequence in 0..steps.len().pow(5) {
        let mut number = 100;
        let mut writes: Vec<(u64, Op)> = (1..=14).map(|number| (number, Op::Add(1))).collect();
        for at in 0..5 {
            let (is_new, op) = steps[sequence / steps.len().pow(at) % steps.len()];
            number += u64::from(is_new);
            writes.push((number, op));
        }
        writes.push((1, Op::Set(7)));
        let (outcomes_of_sparing, left) = outcomes(Sparing(block()), &writes);
        assert_eq!(
            (outcomes_of_sparing, left),
            outcomes(block(), &writes),
            "{writes:?}"
        );
        assert!(left < LEFT_OUT, "{writes:?}");
    }
}
