//! Stories of links and lazy learners. No tick passes in them unless the story says so, and so no
//! timer can hide a delay.

use std::collections::BTreeSet;

use mcomp_wire::meta::{AllocationSpec, Command, CommandResult, FIRST_WAIT};
use uuid::Uuid;

use super::world::World;

const LEADER: usize = 0;
const VOTERS: [usize; 5] = [0, 1, 2, 3, 4];

/// A cluster whose servers all know a session.
struct Story {
    world: World,
    session: Uuid,
    commands: u64,
}

impl Story {
    fn new(n: usize) -> Story {
        let mut world = World::new(n);
        let all = world.all();
        let session = world.session(&all);
        world.run(40, &all);
        Story {
            world,
            session,
            commands: 0,
        }
    }

    fn settle(&mut self) {
        self.world.settle(&self.world.all());
    }

    fn execute(&mut self, at: usize, command: Command) {
        self.commands += 1;
        self.world.submit(at, self.session, self.commands, command);
        self.settle();
    }

    /// The servers that have applied all entries.
    fn informed(&self) -> Vec<usize> {
        let index = |at: usize| self.world.machines[at].node.state().index();
        self.world
            .all()
            .into_iter()
            .filter(|at| index(*at) == index(LEADER))
            .collect()
    }

    #[track_caller]
    fn assert_informed(&self, learners: &[usize]) {
        assert_eq!(self.informed(), [&VOTERS, learners].concat());
    }
}

fn allocate_on(home: u32) -> Command {
    Command::Allocate(AllocationSpec {
        size: 64,
        parts: vec![(home, 64)],
        ..AllocationSpec::default()
    })
}

#[test]
fn only_the_leader_has_a_link_to_each_server() {
    let Story { world, .. } = Story::new(12);
    for (at, machine) in world.machines.iter().enumerate() {
        let expected = match at {
            LEADER => 0..12,
            _ if VOTERS.contains(&at) => 0..5,
            _ => 0..1,
        };
        assert_eq!(
            machine.node.links().servers,
            BTreeSet::from_iter(expected),
            "server {at}"
        );
    }
}

#[test]
fn a_learner_gets_one_heartbeat_a_second_and_none_for_a_read() {
    let mut story = Story::new(6);
    story.world.received.clear();
    for read in 0..30 {
        story.world.machines[1].node.read(read);
        story.world.run(1, &story.world.all());
    }
    assert_eq!(story.world.received[&5], 3);
}

#[test]
fn learners_are_lazy_above_eight_servers() {
    for (n, learners) in [(8, &[5, 6, 7][..]), (9, &[])] {
        let mut story = Story::new(n);
        story.execute(LEADER, allocate_on(0));
        story.assert_informed(learners);
        story.world.tick(LEADER, 1);
        story.settle();
        assert_eq!(story.informed().len(), n);
    }
}

#[test]
fn a_lazy_learner_is_told_at_once_of_its_own_memory() {
    let mut story = Story::new(12);
    story.execute(LEADER, allocate_on(7));
    story.assert_informed(&[7]);
    let Some(CommandResult::Allocation(allocation)) = story.world.replies.last().cloned() else {
        panic!()
    };
    story.execute(
        LEADER,
        Command::Free {
            addr: allocation.addr,
            generation: None,
        },
    );
    story.assert_informed(&[7, 8, 9]);
}

#[test]
fn a_lazy_learner_that_asks_gets_all_entries_at_once() {
    let mut story = Story::new(12);
    story.execute(6, allocate_on(0));
    story.assert_informed(&[6]);
    story.world.machines[8].node.read(1);
    story.world.machines[10].node.hurry();
    story.settle();
    story.assert_informed(&[6, 8, 10]);
}

#[test]
fn a_lazy_learner_learns_at_once_that_its_waiter_has_the_lock() {
    let mut story = Story::new(9);
    let lock = || Command::Acquire {
        name: "door".into(),
        permits: 1,
        wait_ms: 600_000,
    };
    story
        .world
        .submit(LEADER, story.session, FIRST_WAIT, lock());
    story.world.submit(
        LEADER,
        Uuid::nil(),
        0,
        Command::OpenSession {
            token: Uuid::from_u128(2),
            ttl_ms: 600_000,
        },
    );
    story.settle();
    let Some(&CommandResult::Session { id: waiter, .. }) = story.world.replies.last() else {
        panic!()
    };
    story.world.submit(7, waiter, FIRST_WAIT, lock());
    story.world.run(80, &story.world.all());
    story.execute(
        LEADER,
        Command::Unlock {
            name: "door".into(),
            taken_by: FIRST_WAIT,
        },
    );
    story.assert_informed(&[7]);
}

#[test]
fn all_learners_learn_at_once_of_a_new_membership_epoch() {
    let mut story = Story::new(9);
    story.world.submit(
        1,
        Uuid::nil(),
        0,
        Command::Join {
            server: 1,
            memory: Uuid::max(),
            disk: 0,
            epoch: 0,
        },
    );
    story.settle();
    story.assert_informed(&[5, 6, 7, 8]);
}

/// The voters and the home write each entry, and the 14 other learners all of them together.
#[test]
fn lazy_learners_write_once_in_a_tick() {
    let mut story = Story::new(20);
    story.world.writes = 0;
    for _ in 0..50 {
        story.execute(LEADER, allocate_on(19));
    }
    story.world.run(1, &story.world.all());
    assert_eq!(
        (story.informed().len(), story.world.writes),
        (20, 50 * (VOTERS.len() + 1) + 14)
    );
}

#[test]
fn a_lazy_learner_gets_lost_entries_again() {
    let mut story = Story::new(9);
    story.execute(LEADER, allocate_on(0));
    story.world.tick(LEADER, 1);
    story.world.links.remove(&(LEADER, 8));
    story.world.run(12, &story.world.all());
    assert_eq!(story.informed().len(), 9);
}

#[test]
fn a_promoted_learner_is_no_longer_lazy() {
    let mut story = Story::new(9);
    let others: Vec<usize> = (0..9).filter(|at| *at != 4).collect();
    story.world.run(320, &others);
    story.world.submit(LEADER, story.session, 1, allocate_on(0));
    story.world.settle(&others);
    let voters = story.world.report(LEADER).voters;
    assert!(
        !voters.contains(&4)
            && story
                .informed()
                .into_iter()
                .eq(voters.iter().map(|id| *id as usize)),
        "{voters:?}"
    );
}
