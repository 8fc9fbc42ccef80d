//! Cases that random histories rarely reach: votes of a replica that has lost its memory, ballots
//! that two coordinators of one replica use, and cancelled operations. The first two fail under a
//! mutant.

use mcomp_quorum::mutant::{self, Mutant};
use mcomp_quorum::{
    Ballot, CancelOutcome, Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, Object,
    OpId, OpOutcome, Rebuild, RecentResults, Register, RegisterRequest, ReplicaGroup, ReplicaReply,
    ReplicaSet, handle,
};

/// A block with operations that set bits.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Bits(u8);

impl Object for Bits {
    type Op = u8;
    type Output = ();
    type ResultWindow = RecentResults<()>;
    type Diff = ();

    fn apply(&mut self, bit: &u8) {
        self.0 |= bit;
    }
}

type Value = Register<Bits>;

/// Replicas of one block without a network. The tests deliver messages.
struct Block {
    copies: Vec<InMemoryReplica<Value>>,
}

/// Messages and outcomes of a coordinator.
#[derive(Default)]
struct Said {
    asks: Vec<(ReplicaSet, u64, RegisterRequest<Bits>)>,
    done: Vec<OpOutcome<Bits>>,
}

fn place(me: u8, replicas: u8) -> ReplicaGroup {
    ReplicaGroup {
        me,
        replicas,
        incarnation: Incarnation(u16::from(me) + 1),
    }
}

fn take(coordinator: &mut Coordinator<Bits>) -> Said {
    let mut said = Said::default();
    for effect in coordinator.take_actions() {
        match effect {
            CoordinatorAction::Send { to, attempt, ask } => said.asks.push((to, attempt, ask)),
            CoordinatorAction::Done(_, outcome) => said.done.push(outcome),
            CoordinatorAction::BackOff => {}
        }
    }
    said
}

impl Block {
    fn new(replicas: u8) -> Block {
        Block {
            copies: (0..replicas)
                .map(|_| InMemoryReplica::new(Register::new(Bits(0))))
                .collect(),
        }
    }

    fn write(&mut self, coordinator: &mut Coordinator<Bits>, me: u8, number: u64, bit: u8) {
        let id = OpId {
            session: u64::from(me),
            number,
        };
        coordinator.write(&mut self.copies[usize::from(me)], number, id, bit);
    }

    /// Replica 0 starts a write, up to the promise of one other replica.
    fn propose(&mut self, home: &mut Coordinator<Bits>, number: u64, bit: u8) {
        self.write(home, 0, number, bit);
        let (_, attempt, prepare) = take(home).asks.remove(0);
        self.hear(home, 0, &[1], (attempt, prepare));
    }

    /// Delivers a request to some replicas, and their replies to the coordinator.
    fn hear(
        &mut self,
        coordinator: &mut Coordinator<Bits>,
        me: u8,
        by: &[u8],
        (attempt, ask): (u64, RegisterRequest<Bits>),
    ) {
        for at in by {
            if let Some(reply) = handle(&mut self.copies[usize::from(*at)], ask.clone()) {
                coordinator.on_reply(&mut self.copies[usize::from(me)], *at, attempt, reply);
            }
        }
    }

    /// Completes the operations of a coordinator with the help of these replicas.
    fn run(
        &mut self,
        coordinator: &mut Coordinator<Bits>,
        me: u8,
        by: &[u8],
    ) -> Vec<OpOutcome<Bits>> {
        let mut done = Vec::new();
        for _ in 0..10 {
            coordinator.resend(&mut self.copies[usize::from(me)]);
            coordinator.retry(&mut self.copies[usize::from(me)]);
            let said = take(coordinator);
            done.extend(said.done);
            for (to, attempt, ask) in said.asks {
                let by: Vec<u8> = by.iter().copied().filter(|at| to.has(*at)).collect();
                self.hear(coordinator, me, &by, (attempt, ask));
            }
        }
        done.extend(take(coordinator).done);
        done
    }

    /// Result of a read through a new coordinator.
    fn read(&mut self, me: u8, by: &[u8]) -> u8 {
        let mut coordinator = Coordinator::new(place(me, self.copies.len() as u8), 1000);
        coordinator.read(&mut self.copies[usize::from(me)], 1);
        match &self.run(&mut coordinator, me, by)[..] {
            [OpOutcome::Read(bits)] => bits.0,
            outcome => panic!("it reads {outcome:?}"),
        }
    }
}

/// Five replicas. Replica 1 promises a ballot to the last one, loses its memory, and is rebuilt
/// from replicas that have not received the request. Then the first replica writes with its help
/// under a lower ballot, and the last one continues. Returns the final value.
fn a_promise_outlives_a_memory() -> u8 {
    let mut block = Block::new(5);
    // The first ballot would be too low for this case.
    block.write(&mut Coordinator::new(place(4, 5), 0), 4, 1, 0);
    let mut last = Coordinator::new(place(4, 5), 100);
    block.write(&mut last, 4, 2, 4);
    let (_, attempt, prepare) = take(&mut last).asks.remove(0);
    block.hear(&mut last, 4, &[1], (attempt, prepare));

    block.copies[1] = InMemoryReplica::lost(Register::new(Bits(0)));
    last.on_epoch_change();
    let mut refill = Rebuild::new(place(1, 5));
    for from in [0, 2, 3] {
        let shown = handle(
            &mut block.copies[usize::from(from)],
            mcomp_quorum::ReplicaRequest::GetState,
        )
        .expect("it votes");
        assert!(matches!(shown, ReplicaReply::State(..)));
        let is_filled = refill.on_reply(&mut block.copies[1], from, shown);
        assert_eq!(is_filled, from == 3, "three of the other four are needed");
    }

    let mut first = Coordinator::new(place(0, 5), 0);
    block.write(&mut first, 0, 3, 1);
    assert_eq!(
        block.run(&mut first, 0, &[1, 2]).len(),
        1,
        "three of five have it"
    );
    assert_eq!(
        block.run(&mut last, 4, &[1, 3]).len(),
        1,
        "and these three have that"
    );
    block.read(4, &[1, 3])
}

/// Three replicas. The first one proposes a value and restarts before the others receive it. Then
/// it proposes another value, and the others receive both in different orders. Returns the results
/// of two reads.
fn a_ballot_in_two_lives() -> [u8; 2] {
    let mut block = Block::new(3);
    let mut former = Coordinator::new(place(0, 3), 0);
    block.write(&mut former, 0, 1, 1);
    let (_, attempt, prepare) = take(&mut former).asks.remove(0);
    block.hear(&mut former, 0, &[1, 2], (attempt, prepare));
    let (_, _, late) = take(&mut former).asks.remove(0);

    let mut latter = Coordinator::new(place(0, 3), 100);
    block.write(&mut latter, 0, 2, 2);
    let (_, attempt, prepare) = take(&mut latter).asks.remove(0);
    block.hear(&mut latter, 0, &[1, 2], (attempt, prepare));
    let (_, attempt, accept) = take(&mut latter).asks.remove(0);
    handle(&mut block.copies[1], late);
    block.hear(&mut latter, 0, &[1, 2], (attempt, accept));
    assert_eq!(
        take(&mut latter).done.len(),
        1,
        "a majority says that it holds the second value"
    );
    [block.read(1, &[0]), block.read(2, &[0])]
}

#[test]
fn votes_end_with_the_epoch() {
    mutant::set(Mutant::None);
    assert_eq!(
        a_promise_outlives_a_memory(),
        1 | 4,
        "what was chosen is kept"
    );
    mutant::set(Mutant::OldVotes);
    assert_eq!(
        a_promise_outlives_a_memory(),
        4,
        "without the rule, a write is lost"
    );
}

#[test]
fn no_ballot_is_used_by_two_lives() {
    mutant::set(Mutant::None);
    let [one, other] = a_ballot_in_two_lives();
    assert_eq!(one, other, "both see one value");
    assert!(one & 2 == 2, "which has what was answered: {one}");
    mutant::set(Mutant::OthersFirst);
    let [one, other] = a_ballot_in_two_lives();
    assert!(
        one != other || one & 2 == 0,
        "without the rule, one ballot has two values: {one}, {other}"
    );
}

#[test]
fn what_nobody_waits_for_was_not_done_or_may_have_been() {
    mutant::set(Mutant::None);
    let mut block = Block::new(3);
    let mut home = Coordinator::new(place(0, 3), 0);
    block.write(&mut home, 0, 1, 1);
    assert_eq!(
        home.cancel(1),
        CancelOutcome::NotDone,
        "no replica has the value in the prepare phase"
    );
    block.propose(&mut home, 2, 2);
    assert_eq!(
        home.cancel(2),
        CancelOutcome::Unknown,
        "its value is on its way"
    );
    assert!(
        block.run(&mut home, 0, &[1, 2]).is_empty(),
        "there is no outcome to report"
    );
    assert_eq!(
        block.read(1, &[0, 2]),
        2,
        "what was given up in time is not there, the rest may be"
    );
}

#[test]
fn what_nobody_waits_for_any_more_ends_without_a_majority() {
    mutant::set(Mutant::None);
    let mut block = Block::new(3);
    let mut home = Coordinator::new(place(0, 3), 0);
    home.read(&mut block.copies[0], 1);
    home.resend(&mut block.copies[0]);
    assert!(!home.is_idle(), "a read waits");
    assert_eq!(home.cancel(1), CancelOutcome::NotDone);
    home.resend(&mut block.copies[0]);
    take(&mut home);
    assert!(home.is_idle());

    block.propose(&mut home, 2, 2);
    assert_eq!(home.cancel(2), CancelOutcome::Unknown);
    home.resend(&mut block.copies[0]);
    take(&mut home);
    assert!(home.is_idle());
    assert_eq!(block.read(0, &[1, 2]), 2, "a later read shows the outcome");
}

#[test]
fn who_votes_no_more_does_not_deny_what_others_may_hold() {
    mutant::set(Mutant::None);
    let mut block = Block::new(3);
    let mut home = Coordinator::new(place(0, 3), 0);
    block.propose(&mut home, 1, 1);
    // The membership epoch changes while the value is being sent.
    home.on_epoch_change();
    block.write(&mut home, 0, 2, 2);
    block.copies[0] = InMemoryReplica::lost(Register::new(Bits(0)));
    take(&mut home);
    home.retry(&mut block.copies[0]);
    let unknown = OpOutcome::RetryExpired {
        was_tried: true,
        clock: 0,
    };
    assert_eq!(take(&mut home).done, [unknown, OpOutcome::NotApplied]);
}

#[test]
fn a_block_at_the_last_ballot_rejects_writes() {
    mutant::set(Mutant::None);
    let mut block = Block::new(3);
    let last = Ballot::from_bits(u64::MAX);
    let accept = RegisterRequest::Accept(last, Register::new(Bits(1)));
    assert_eq!(
        handle(&mut block.copies[0], accept),
        None,
        "no later ballot can be promised"
    );
    handle(
        &mut block.copies[0],
        RegisterRequest::Prepare(last, Ballot::ZERO),
    );
    let mut home = Coordinator::new(place(0, 3), 0);
    block.write(&mut home, 0, 1, 1);
    assert_eq!(take(&mut home).done, [OpOutcome::NotApplied]);
}
