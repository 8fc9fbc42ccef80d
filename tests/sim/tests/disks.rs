//! Stories of lost disks, changes of the voters, bootstrap and recovery, on the real nodes.
//!
//! Each story passes, and fails under the wrong rules that it names.

mod learners;
mod world;

use std::collections::BTreeSet;
use std::panic::catch_unwind;

use mcomp_consensus::PeerMessage;
use mcomp_meta::mutant::{Mutant, with};
use mcomp_wire::members::ServerLocation;
use mcomp_wire::meta::{Command, CommandResult};
use uuid::Uuid;

use world::{World, allocate, location};

/// Runs a story, and then each mutant of it. These must fail with a message that contains the given
/// text.
fn check(story: fn(), mutants: &[(Mutant, &str)]) {
    story();
    for (mutant, expected) in mutants {
        let Err(panic) = with(*mutant, || catch_unwind(story)) else {
            panic!("{mutant:?} is not detected")
        };
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        assert!(
            message.is_some_and(|message| message.contains(expected)),
            "{mutant:?}: {message:?}"
        );
    }
}

/// Restarts all processes, so that only stored state counts, and lets the cluster repair itself.
fn restart_and_heal(world: &mut World) {
    for at in world.all() {
        world.restart(at);
    }
    world.heal();
}

/// Moves a server to a new machine, up to the moment in which the target proposes the decision.
fn begin_move(world: &mut World, server: u32) {
    let (all, target) = (world.all(), world.machines.len());
    world.execute(
        &all,
        Command::Move {
            server,
            location: Some(location(target)),
        },
    );
    world.add_machine(server, location(target));
    world.heal();
    let memory = Uuid::from_u128(target as u128);
    world.submit(
        target,
        Uuid::nil(),
        0,
        Command::Join {
            server,
            memory,
            disk: 0,
            epoch: 0,
        },
    );
}

/// Server B of five votes for A, loses its disk, and is asked by another candidate of the same
/// term.
#[test]
fn a_lost_vote_makes_no_second_leader() {
    let story = || {
        let mut world = World::new(5);
        let (old, a, b, c, e) = (0, 1, 2, 3, 4);
        let sessions = [(); 2].map(|()| world.session(&[old, a, b, c, e]));
        // The leader is frozen. A wins the pre-vote and gets the vote of B. Its request to C is
        // still on the way.
        for (at, ticks) in [(b, 8), (c, 8), (a, 16)] {
            world.tick(at, ticks);
        }
        for (from, to) in [(a, b), (a, c), (b, a), (c, a), (a, b), (b, a)] {
            world.deliver(from, to);
        }
        // A is frozen. The old leader continues for a moment, and restarts. It elects a leader with
        // B and E.
        world.lose_disk(b);
        world.run(6, &[old, b, c, e]);
        world.restart(old);
        world.run(30, &[old, b, e]);
        // C hears none of them, and gets the request of A.
        world.tick(c, 8);
        world.settle(&[a, c]);
        let other = world.leader().expect("a leader");
        world.submit(other, sessions[0], 1, allocate("alice", 0));
        world.settle(&[old, b, e]);
        world.submit(a, sessions[1], 1, allocate("bob", 0));
        world.heal();
        let given = world.replies.iter().filter_map(|reply| match reply {
            CommandResult::Allocation(allocation) => {
                Some((allocation.addr, allocation.name.clone()))
            }
            _ => None,
        });
        let given: BTreeSet<_> = given.collect();
        let addresses: BTreeSet<u64> = given.iter().map(|(addr, _)| *addr).collect();
        assert!(
            !given.is_empty() && addresses.len() == given.len(),
            "{given:?}"
        );
    };
    check(story, &[(Mutant::SameId, "two leaders")]);
}

/// The added server has only a part of the log when the leader loses its disk.
#[test]
fn a_disk_is_lost_while_an_added_server_catches_up() {
    let story = || {
        for (n, messages) in [3, 4]
            .into_iter()
            .flat_map(|n| [0, 4, 8, 12, 40].map(|messages| (n, messages)))
        {
            let mut world = World::new(n);
            let old = world.all();
            let session = world.session(&old);
            let add = Command::AddServer {
                server: n as u32,
                location: location(n),
                versions: Default::default(),
                replicas: 1,
                epoch: 0,
            };
            world.submit(0, session, 1, add);
            world.add_machine(n as u32, location(n));
            world.deliver(0, n);
            world.settle(&old);
            for number in 2..100 {
                world.submit(0, session, number, allocate(&format!("n{number}"), 2));
                world.settle(&old);
            }
            for _ in 0..messages {
                if !world.deliver_one(n, 0) && !world.deliver_one(0, n) {
                    world.run(1, &old);
                }
                world.settle(&old);
            }
            world.lose_disk(0);
            world.heal();
            assert!(world.has_name(n, "n99"));
            assert_eq!(world.report(0).voters.len(), if n == 3 { 3 } else { 5 });
        }
    };
    check(story, &[(Mutant::EmptyDiskDoesNotVote, "stuck")]);
}

#[test]
fn a_server_loses_its_disk_again_at_any_step_of_the_repair() {
    let story = || {
        for steps in 0..90 {
            let mut world = World::new(3);
            world.lose_disk(1);
            for _ in 0..steps {
                world.step();
            }
            world.lose_disk(1);
            restart_and_heal(&mut world);
        }
    };
    check(story, &[(Mutant::AddBeforeRemove, "stuck")]);
}

#[test]
fn the_leader_loses_its_disk_as_soon_as_the_cluster_is_ready() {
    let story = || {
        let mut world = World::new(3);
        world.lose_disk(1);
        let is_repaired = |world: &World| {
            let (leader, disk) = (&world.machines[0].node, world.machines[1].node.peer().disk);
            leader.is_ready() && leader.state().members().process(1, disk).is_some()
        };
        let steps = (0..1000).find(|_| {
            world.step();
            is_repaired(&world)
        });
        assert!(steps.is_some(), "never ready");
        world.lose_disk(0);
        restart_and_heal(&mut world);
    };
    check(
        story,
        &[
            Mutant::ReadyWithLog,
            Mutant::ReadyAtLeader,
            Mutant::CommitNotStored,
        ]
        .map(|mutant| (mutant, "stuck")),
    );
}

#[test]
fn another_disk_is_lost_at_any_step_of_a_move() {
    let story = || {
        for steps in 0..90 {
            let mut world = World::new(3);
            begin_move(&mut world, 1);
            for _ in 0..steps {
                world.step();
            }
            world.lose_disk(0);
            restart_and_heal(&mut world);
        }
    };
    check(
        story,
        &[
            (Mutant::RemoveHealthyFirst, "stuck"),
            (Mutant::LeaveAtOwnRemoval, "stuck"),
        ],
    );
}

#[test]
fn all_servers_move_in_turn_and_their_old_processes_end() {
    let story = || {
        for n in [2, 3, 6] {
            let mut world = World::new(n);
            for server in 0..n as u32 {
                begin_move(&mut world, server);
                world.heal();
            }
            assert_eq!(world.all(), (n..2 * n).collect::<Vec<_>>());
            assert!(world.machines[n].node.state().members().leaving.is_empty());
        }
    };
    check(story, &[(Mutant::LeadsOn, "stuck")]);
}

#[test]
fn an_unresponsive_voter_gives_its_vote_to_a_learner() {
    let mut world = World::new(4);
    assert_eq!(
        (world.report(0).voters, world.report(0).learners),
        (vec![0, 1, 2], vec![3])
    );
    world.run(290, &[0, 2, 3]);
    assert_eq!(
        (world.report(0).voters, world.report(0).is_ready),
        (vec![0, 1, 2], true)
    );
    world.run(20, &[0, 2, 3]);
    assert_eq!(
        (world.report(0).voters, world.report(0).is_ready),
        (vec![0, 2, 3], false)
    );
    world.heal();
    world.tick(1, 30);
    assert_eq!(
        world.report(1).leader,
        None,
        "a learner forgets an unresponsive leader"
    );
}

#[test]
fn voters_spread_over_the_zones() {
    let in_zone = |at, zone: &str| ServerLocation {
        zone: zone.into(),
        ..location(at)
    };
    let mut world = World::before_bootstrap(
        ["a", "a", "a", "a", "b", "b", "a"]
            .into_iter()
            .enumerate()
            .map(|(at, zone)| in_zone(at, zone))
            .collect(),
    );
    world.heal();
    assert_eq!(world.report(0).voters, [0, 1, 2, 4, 5]);
    world.execute(
        &world.all(),
        Command::AddServer {
            server: 7,
            location: in_zone(7, "c"),
            versions: Default::default(),
            replicas: 1,
            epoch: 0,
        },
    );
    world.add_machine(7, in_zone(7, "c"));
    world.heal();
    assert_eq!(world.report(0).voters, [0, 1, 4, 5, 7]);
}

/// Steps until the bootstrapping server has sent the first snapshot, which is for server 1.
fn until_first_snapshot() -> World {
    let mut world = World::before_bootstrap((0..3).map(location).collect());
    let is_sent = |world: &World| {
        world
            .links
            .get(&(0, 1))
            .and_then(|link| link.front())
            .is_some_and(|(_, message)| message.has_snapshot())
    };
    (0..1000)
        .find(|_| {
            is_sent(&world) || {
                world.step();
                false
            }
        })
        .expect("a snapshot");
    world
}

fn assert_one_log(world: &World) {
    let ids = world
        .machines
        .iter()
        .map(|machine| machine.node.state().log_id())
        .filter(|id| *id != 0);
    assert_eq!(ids.collect::<BTreeSet<_>>().len(), 1, "two logs");
}

#[test]
fn a_bootstrapper_loses_its_disk_after_one_server_has_the_log() {
    let story = || {
        let mut world = until_first_snapshot();
        world.deliver_one(0, 1);
        world.lose_disk(0);
        world.run(20, &[0, 2]);
        assert_one_log(&world);
        world.heal();
    };
    check(story, &[(Mutant::MajorityIsNew, "two logs")]);
}

#[test]
fn the_log_of_a_lost_bootstrapper_arrives_late() {
    let story = || {
        let mut world = until_first_snapshot();
        let (sender, late): (_, PeerMessage) = world.links[&(0, 1)][0].clone();
        world.lose_disk(0);
        world.deliver(1, 0);
        world.machines[1].node.receive(sender, late).unwrap();
        world.flush(1);
        world.deliver(0, 1);
        world.settle(&[0, 2]);
        assert_one_log(&world);
        world.heal();
    };
    check(story, &[(Mutant::OldBootstrapperHeard, "two logs")]);
}

/// Without the vote of the source, the two other voters could not afford a loss.
#[test]
fn a_paused_source_votes_until_its_target_can() {
    let mut world = World::new(3);
    world.add_machine(2, location(3));
    world.execute(
        &world.all(),
        Command::Move {
            server: 2,
            location: Some(location(3)),
        },
    );
    world.run(10, &world.all());
    world.run(30, &[0, 1]);
    let attempt = world.machines[0]
        .node
        .state()
        .members()
        .moving
        .as_ref()
        .expect("a move")
        .attempt;
    world.submit(
        0,
        Uuid::nil(),
        0,
        Command::DecideMove {
            server: 2,
            attempt,
            switches: true,
        },
    );
    world.run(5, &[0, 1]);
    assert_eq!(world.machines[0].node.state().members().leaving.len(), 1);
    world.lose_disk(1);
    world.heal();
}

/// Voters without a log cannot begin an election, and server 0 does not found again beside a log.
#[test]
fn the_bootstrapper_is_lost_when_only_a_learner_has_heard_it() {
    let story = || {
        let mut world = World::before_bootstrap((0..4).map(location).collect());
        for other in [2, 3].into_iter().chain([1; 10]) {
            if world.report(0).leader.is_none() {
                world.deliver(0, other);
                world.deliver(other, 0);
            }
        }
        assert_eq!(
            (world.report(0).leader, world.report(0).learners),
            (Some(0), vec![3])
        );
        world.settle(&[0, 3]);
        world.lose_disk(0);
        world.heal();
    };
    check(story, &[(Mutant::LearnerFirst, "stuck")]);
}

/// Just after a change, one of two voters may lack committed entries. So only an operator may
/// decide to continue.
#[test]
fn one_of_two_waits_for_a_recovery() {
    let story = || {
        for lost in [0, 1] {
            let mut world = World::new(2);
            world.execute(&[0, 1], allocate("kept", 0));
            world.lose_disk(lost);
            world.run(100, &[0, 1]);
            assert!(
                world.leader().is_none() && world.machines[1 - lost].node.needs_recovery(),
                "it goes on alone"
            );
            assert_eq!(world.recover(&[0, 1], 2), 1 - lost);
            world.heal();
            assert!(world.has_name(lost, "kept"));
        }
    };
    check(story, &[(Mutant::OneOfTwoGoesOn, "goes on alone")]);
}

#[test]
fn a_recovery_takes_the_longer_log_of_a_learner() {
    let story = || {
        let mut world = World::new(4);
        world.execute(&[0, 1, 3], allocate("kept", 0));
        for at in [0, 1] {
            world.lose_disk(at);
        }
        world.recover(&[2, 3, 0, 1], 2);
        world.heal();
        assert!(world.has_name(0, "kept"), "an entry is lost");
    };
    check(story, &[(Mutant::RecoverFromAnyLog, "an entry is lost")]);
}

#[test]
fn the_bootstrapper_of_a_recovery_loses_its_disk() {
    let story = || {
        let mut world = World::new(5);
        let all = world.all();
        world.execute(&all, allocate("kept", 0));
        for at in 0..3 {
            world.lose_disk(at);
        }
        let bootstrapper = world.recover(&all, 2);
        world.lose_disk(bootstrapper);
        world.run(30, &all);
        assert!(
            world
                .machines
                .iter()
                .all(|machine| machine.node.needs_recovery())
        );
        world.recover(&all, 3);
        world.heal();
        assert!(world.has_name(bootstrapper, "kept"), "an entry is lost");
    };
    check(
        story,
        &[(Mutant::RecoverDeletesLogsFirst, "an entry is lost")],
    );
}

#[test]
fn a_disk_that_has_missed_a_recovery_gets_a_new_id() {
    let mut world = World::new(3);
    world.execute(&[0, 1], allocate("lost", 0));
    world.lose_disk(1);
    let gone = world.machines[0].node.peer();
    world.recover(&[1, 2], 2);
    world.run(30, &[1, 2]);
    world.restart(0);
    world.heal();
    assert!(world.machines[0].node.peer() != gone && !world.has_name(0, "lost"));
}

#[test]
fn an_old_copy_of_a_disk_gets_a_new_id() {
    let mut world = World::new(3);
    let (copy, before) = (
        world.machines[1].disk.clone(),
        world.machines[1].node.peer(),
    );
    world.execute(&[0, 1, 2], allocate("kept", 0));
    world.machines[1].disk = copy;
    world.restart(1);
    world.heal();
    assert!(world.machines[1].node.peer() != before && world.has_name(1, "kept"));
}
