//! A server without replicas moves to another machine, under all orders of events.
//!
//! The real rules ([`Gate`]) decide which process may open, close and apply. The log, the copy and
//! the other users of the memory are modelled. Each process applies the log at its own pace, and
//! begins again after a kill. A first attempt may be cancelled.
//!
//! Leaves out: Raft, expired pagers, and operators that give the memory up. The last test has the
//! steps for these operators.

/// The source, the target and the log.
mod model;

/// The users of the memory: a client, a cut, mappings and an allocation.
mod users;

use std::collections::{HashMap, VecDeque};

use mcomp_moves::{Gate, LogView, MoveAction, Stage};
use mcomp_test_support::scale::doublings;

use model::{Bug, Model, State, Violation};
use users::Users;

/// A broken promise, and a shortest history that leads to it.
type Found = (Violation, Vec<&'static str>);

/// Visits all states. Returns the number of those in which the scenario has been played to its end.
fn explore(model: &Model) -> Result<usize, Found> {
    let mut origins: HashMap<State, Option<(State, &'static str)>> =
        HashMap::from([(model.start(), None)]);
    let mut queue = VecDeque::from([model.start()]);
    let mut ends = 0;
    while let Some(state) = queue.pop_front() {
        if let Some(violation) = state.violation() {
            let backward = std::iter::successors(origins[&state], |(before, _)| origins[before]);
            let mut history: Vec<_> = backward.map(|(_, what)| what).collect();
            history.reverse();
            return Err((violation, history));
        }
        ends += usize::from(model.is_end(&state));
        for (what, next) in model.steps(&state) {
            origins.entry(next).or_insert_with(|| {
                queue.push_back(next);
                Some((state, what))
            });
        }
    }
    eprintln!("{:?}: {} states", model.users, origins.len());
    Ok(ends)
}

/// A scale of 2 or more allows a second fault.
#[test]
fn a_move_keeps_its_promises() {
    for users in [
        Users::Client,
        Users::Cut,
        Users::Mappings,
        Users::Allocation,
    ] {
        let faults = 1 + u8::from(doublings() > 0);
        let ends = explore(&Model {
            users,
            faults,
            bug: Bug::None,
        })
        .unwrap_or_else(|found| panic!("{found:?}"));
        assert!(ends > 0, "the move never ends beside {users:?}");
    }
}

fn violation(users: Users, bug: Bug) -> Option<Violation> {
    explore(&Model {
        users,
        faults: 1,
        bug,
    })
    .err()
    .map(|(violation, _)| violation)
}

#[test]
fn each_mutant_of_the_rules_is_detected() {
    for (bug, users, expected) in [
        (Bug::OpenAfterTimeout, Users::Client, Violation::TwoServers),
        (Bug::AnyCancelOpens, Users::Client, Violation::TwoServers),
        (Bug::OpenBeforeCommit, Users::Client, Violation::TwoServers),
        (
            Bug::OpenWithoutCopy,
            Users::Allocation,
            Violation::WrongBlock,
        ),
        (
            Bug::TargetAppliesEarly,
            Users::Allocation,
            Violation::WrongBlock,
        ),
        (
            Bug::ClosedSourceApplies,
            Users::Allocation,
            Violation::WrongBlock,
        ),
    ] {
        assert_eq!(violation(users, bug), Some(expected), "{bug:?}");
    }
}

#[test]
fn each_step_around_the_rules_is_needed() {
    for (bug, users, expected) in [
        (Bug::NoWaitForRequests, Users::Client, Violation::LostWrite),
        (Bug::NoLastCopy, Users::Client, Violation::LostWrite),
        (Bug::GateInProcess, Users::Client, Violation::TwoServers),
        (Bug::SwitchOfAnyAttempt, Users::Client, Violation::NoServer),
        (
            Bug::MovedBeforeStoredReply,
            Users::Client,
            Violation::ExecutedTwice,
        ),
        (
            Bug::ResendAtNewAddress,
            Users::Client,
            Violation::ExecutedTwice,
        ),
        (Bug::ReaderIgnoresGate, Users::Client, Violation::OldBytes),
        (Bug::NoRecall, Users::Mappings, Violation::LostWrite),
        (
            Bug::InPlaceCheckedEarly,
            Users::Mappings,
            Violation::LostWrite,
        ),
        (
            Bug::AppliedIndexNotCopied,
            Users::Allocation,
            Violation::WrongBlock,
        ),
        (
            Bug::CutSurvivesClose,
            Users::Cut,
            Violation::EffectWithoutCause,
        ),
        (
            Bug::CutOfClosedMemory,
            Users::Cut,
            Violation::EffectWithoutCause,
        ),
    ] {
        assert_eq!(violation(users, bug), Some(expected), "{bug:?}");
    }
}

#[test]
fn memory_that_was_given_up_is_not_served() {
    let gate = |stage| Gate { stage, attempt: 5 };
    let switched = LogView {
        index: 9,
        switched: 8,
        ..LogView::default()
    };
    let leaving = LogView {
        is_leaving: true,
        ..switched
    };
    assert_eq!(
        gate(Stage::Open).next_step(&leaving),
        Some(MoveAction::Set(Gate {
            stage: Stage::Gone,
            attempt: 9
        }))
    );
    assert_eq!(
        gate(Stage::Open).next_step(&LogView {
            index: 4,
            ..leaving
        }),
        None,
        "it has returned since"
    );
    let server = LogView {
        is_server: true,
        ..switched
    };
    assert_eq!(
        gate(Stage::Closed).next_step(&server),
        Some(MoveAction::Set(gate(Stage::Gone)))
    );
    for stage in [Stage::Gone, Stage::Incoming, Stage::Complete] {
        assert_eq!(
            gate(stage).next_step(&server),
            Some(MoveAction::Discard),
            "{stage:?}"
        );
    }
}
