//! Model of the history of a block whose value stores one result. Two replicas propose three
//! operations in every order, and repeat them. Each proposal reaches no other replica, the third
//! one, or all.
//!
//! No operation is executed twice, and each reply is that of the chosen value. A replica that has
//! seen all proposals knows each outcome. `register.rs` covers the orders of single messages.

use mcomp_quorum::mutant::{self, Mutant};
use mcomp_quorum::{
    Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object, OpId, OpOutcome, Parts,
    RecentResults, Register, Replica, ReplicaGroup, ReplicaRequest, handle,
};

/// Number of proposals in a sequence.
const DEPTH: usize = 4;
/// The replica that never coordinates.
const THIRD: u8 = 2;
/// The part of the block that operations 10 and 30 change.
const COMMON: Parts = Parts([1, 0, 0, 0]);

/// The executed operations in order. The result of each is its position.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Executed(Vec<Op>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Op {
    number: u64,
    expires_older: bool,
    parts: Parts,
}

impl Object for Executed {
    type Op = Op;
    type Output = usize;
    type ResultWindow = RecentResults<usize, 1>;
    type Diff = ();

    fn apply(&mut self, op: &Op) -> usize {
        self.0.push(*op);
        self.0.len() - 1
    }

    fn expires_older(op: &Op, _: &usize) -> bool {
        op.expires_older
    }

    fn parts(op: &Op) -> Parts {
        op.parts
    }
}

#[derive(Clone)]
struct State {
    replicas: [InMemoryReplica<Register<Executed>>; 3],
    /// Whether each replica must know all outcomes.
    knows_all: [bool; 3],
    replies: Vec<(Op, usize)>,
}

fn coordinator_of(me: u8) -> Coordinator<Executed> {
    let group = ReplicaGroup {
        me,
        replicas: 3,
        incarnation: Incarnation(u16::from(me) + 1),
    };
    Coordinator::new(group, 0)
}

impl State {
    fn new() -> State {
        let mut replica = InMemoryReplica::new(Register::new(Executed(Vec::new())));
        replica.begin_history();
        State {
            replicas: std::array::from_fn(|_| replica.clone()),
            knows_all: [true; 3],
            replies: Vec::new(),
        }
    }

    /// Replica `me` gets the promise of the third one, and proposes `op`. Its Accept reaches the
    /// replicas in `reach`.
    fn propose(&mut self, me: u8, op: Op, reach: &[u8]) -> Option<OpOutcome<Executed>> {
        self.propose_with(&mut coordinator_of(me), me, op, reach)
    }

    /// Like `propose`, with a coordinator that might still lead from an earlier round.
    fn propose_with(
        &mut self,
        coordinator: &mut Coordinator<Executed>,
        me: u8,
        op: Op,
        reach: &[u8],
    ) -> Option<OpOutcome<Executed>> {
        let own = usize::from(me);
        coordinator.write(
            &mut self.replicas[own],
            0,
            OpId {
                session: 1,
                number: op.number,
            },
            op,
        );
        loop {
            let action = coordinator.take_actions().next();
            let (attempt, ask) = match action {
                Some(CoordinatorAction::Send { attempt, ask, .. }) => (attempt, ask),
                Some(CoordinatorAction::Done(_, outcome)) => return Some(outcome),
                Some(CoordinatorAction::BackOff) => {
                    coordinator.retry(&mut self.replicas[own]);
                    continue;
                }
                None => {
                    coordinator.resend(&mut self.replicas[own]);
                    continue;
                }
            };
            let receivers = if matches!(ask, ReplicaRequest::Accept(..)) {
                reach
            } else {
                &[THIRD]
            };
            if receivers.is_empty() {
                return None;
            }
            for &to in receivers {
                let reply =
                    handle(&mut self.replicas[usize::from(to)], ask.clone()).expect("it votes");
                coordinator.on_reply(&mut self.replicas[own], to, attempt, reply);
            }
        }
    }

    /// Makes one proposal, and checks its outcome.
    fn step(&mut self, me: u8, op: Op, reach: &[u8]) -> Result<(), &'static str> {
        let other = 1 - me;
        self.knows_all[usize::from(other)] &= reach.contains(&other);
        if op.expires_older && op.parts.overlaps(COMMON) {
            self.knows_all = [false; 3];
        }
        match self.propose(me, op, reach) {
            None => return Ok(()),
            Some(OpOutcome::Wrote { reply, .. }) => self.replies.push((op, reply)),
            Some(_) if self.knows_all[usize::from(me)] => return Err("an outcome is unknown"),
            Some(_) => {}
        }
        self.check(&self.replicas[usize::from(me)].value().object().0)
    }

    fn check(&self, chosen: &[Op]) -> Result<(), &'static str> {
        for (position, op) in chosen.iter().enumerate() {
            let earlier = &chosen[..position];
            if earlier.contains(op) {
                return Err("an operation is executed twice");
            }
            let expires = |other: &Op| {
                other.expires_older && other.number > op.number && other.parts.overlaps(op.parts)
            };
            if earlier.iter().any(expires) {
                return Err("an expired operation is executed");
            }
        }
        let is_right = self
            .replies
            .iter()
            .all(|(op, position)| chosen.get(*position) == Some(op));
        if is_right {
            Ok(())
        } else {
            Err("a reply is wrong")
        }
    }

    /// Checks all sequences of `depth` further proposals.
    fn explore(&self, ops: &[Op], depth: usize) -> Result<(), &'static str> {
        let Some(depth) = depth.checked_sub(1) else {
            return Ok(());
        };
        for me in [0, 1] {
            for reach in [&[][..], &[THIRD], &[THIRD, 1 - me]] {
                for op in ops {
                    let mut next = self.clone();
                    next.step(me, *op, reach)?;
                    next.explore(ops, depth)?;
                }
            }
        }
        Ok(())
    }
}

/// Checks the model. Operation 20 expires older ones on the parts in `expiring`.
fn check(mutant: Mutant, expiring: Option<Parts>) -> Result<(), &'static str> {
    mutant::set(mutant);
    let mut state = State::new();
    let mut ops = [10, 20, 30].map(|number| Op {
        number,
        expires_older: false,
        parts: COMMON,
    });
    if let Some(parts) = expiring {
        ops[1] = Op {
            number: 20,
            expires_older: true,
            parts,
        };
    }
    if expiring.is_some() {
        // A search cannot pass the first value of a block.
        state.step(
            0,
            Op {
                number: 1,
                expires_older: false,
                parts: COMMON,
            },
            &[THIRD, 1],
        )?;
    }
    state.explore(&ops, DEPTH)
}

#[test]
fn a_repeated_operation_gets_its_first_result() {
    assert_eq!(check(Mutant::None, None), Ok(()));
    assert_eq!(check(Mutant::AnyBranch, None), Err("a reply is wrong"));
    assert_eq!(
        check(Mutant::SkipGap, None),
        Err("an operation is executed twice")
    );
}

#[test]
fn the_history_revives_no_expired_operation() {
    assert_eq!(check(Mutant::None, Some(COMMON)), Ok(()));
    assert_eq!(
        check(Mutant::PastExpiry, Some(COMMON)),
        Err("an expired operation is executed")
    );
}

#[test]
fn an_expiry_spares_other_parts_of_the_block() {
    let others = Parts::of_range(1..Parts::COUNT);
    assert_eq!(check(Mutant::None, Some(others)), Ok(()));
}

/// The leader skips the prepare phase, and all histories have dropped the block's last step.
#[test]
fn an_expiry_spares_other_parts_of_a_block_that_was_idle() {
    let write = |number| Op {
        number,
        expires_older: false,
        parts: COMMON,
    };
    let expiry = Op {
        number: 30,
        expires_older: true,
        parts: Parts::of_range(1..2),
    };
    // The retries reach the leader, or another replica because the leader has been killed.
    for me in [0, 1] {
        let mut state = State::new();
        let mut leader = coordinator_of(0);
        state.propose_with(&mut leader, 0, write(10), &[THIRD, 1]);
        for replica in &mut state.replicas {
            replica.begin_history();
        }
        state.propose_with(&mut leader, 0, expiry, &[1, THIRD]);
        for (number, position) in [(20, 2), (10, 0)] {
            let outcome = state.propose(me, write(number), &[THIRD]);
            assert!(
                matches!(outcome, Some(OpOutcome::Wrote { reply, .. }) if reply == position),
                "operation {number} at replica {me}: {outcome:?}"
            );
        }
    }
}
