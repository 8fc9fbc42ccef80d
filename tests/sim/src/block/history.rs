//! History of operations and results, and the check of its linearizability.

use std::fmt;
use std::time::Duration;

use mcomp_quorum::Object;
use porcupine_rs::{CheckResult, Model, Operation};

use super::object::{Fields, Told, Wish};

/// Sequential specification of the block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sequential;

/// An operation with its result; `None` if the outcome is unknown.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) wish: Wish,
    pub(super) told: Option<Told>,
}

impl Model for Sequential {
    type State = Fields;
    type Op = Seen;
    type Metadata = ();

    fn init() -> Fields {
        Fields::default()
    }

    fn step(state: &Fields, seen: &Seen) -> (bool, Fields) {
        let mut next = state.clone();
        let told = next.apply(&seen.wish);
        (seen.told.as_ref().is_none_or(|seen| *seen == told), next)
    }
}

/// All operations, in simulated time.
#[derive(Debug, Default)]
pub(super) struct History(Vec<Operation<Sequential>>);

impl History {
    /// Records an operation with its result, or without one. It may then take effect at any later
    /// time, or never.
    pub(super) fn saw(
        &mut self,
        client: usize,
        asked_at: u64,
        told_at: u64,
        wish: Wish,
        told: Option<Told>,
    ) {
        let return_time = if told.is_some() {
            told_at as i64
        } else {
            i64::MAX
        };
        let client_id = Some(client as u32);
        let op = Seen { wish, told };
        self.0.push(Operation {
            client_id,
            call_time: asked_at as i64,
            return_time,
            op,
            metadata: None,
        });
    }

    /// Whether the history is linearizable. A timeout counts as a failure.
    pub(super) fn check(&self, timeout: Duration) -> Result<(), String> {
        match porcupine_rs::check_operations_timeout(&self.0, timeout) {
            CheckResult::Ok => Ok(()),
            verdict => Err(format!("the history is {verdict:?}{self}")),
        }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Operation {
            client_id,
            call_time,
            return_time,
            op,
            ..
        } in &self.0
        {
            let client = client_id.unwrap_or_default();
            match &op.told {
                Some(told) => write!(
                    f,
                    "\n{call_time}..{return_time} client {client}: {:?} {told:?}",
                    op.wish
                )?,
                None => write!(f, "\n{call_time}.. client {client}: {:?}", op.wish)?,
            }
        }
        Ok(())
    }
}
