//! Tests of the state machine: random histories against a model in `model`, special cases in
//! `cases`.

use mcomp_wire::meta::{
    Allocation, AllocationSpec, Command, CommandReply, CommandRequest, CommandResult, FIRST_WAIT,
    Query, QueryResult,
};
use mcomp_wire::{Space, Status};
use uuid::Uuid;

use crate::{ApplyResult, CommandError, CommandKey, Entry, MetadataState, Stamp};

mod cases;
mod model;

pub(crate) const K_BYTES: u64 = 64 << 10;

/// A state with the parts of a leader that the tests need.
#[derive(Clone)]
pub(crate) struct Harness {
    pub(crate) state: MetadataState,
    pub(crate) now_ms: u64,
    last: ApplyResult,
    random: u128,
}

impl Harness {
    pub(crate) fn new() -> Harness {
        let state = MetadataState::new(Space::new(K_BYTES, 3).unwrap());
        Harness {
            state,
            now_ms: 1000,
            last: ApplyResult::default(),
            random: 1,
        }
    }

    pub(crate) fn apply(&mut self, request: Option<CommandRequest>) {
        self.random += 1;
        let random = Uuid::from_u128(self.random);
        let stamp = Stamp {
            now_ms: self.now_ms,
            random,
            spread: false,
        };
        self.last = self
            .state
            .apply(self.state.index() + 1, Entry { stamp, request });
        self.state.assert_invariants();
    }

    /// Lets time pass as a leader does, with an entry at each deadline.
    pub(crate) fn wait(&mut self, ms: u64) {
        let until_ms = self.now_ms + ms;
        while let Some(next_ms) = self.state.next_expiry_ms()
            && next_ms <= until_ms
        {
            self.now_ms = self.now_ms.max(next_ms);
            self.apply(None);
        }
        self.now_ms = until_ms;
    }

    /// The reply to a command in the last entry.
    pub(crate) fn reply_to(&self, key: CommandKey) -> Option<Result<CommandReply, CommandError>> {
        self.last
            .replies
            .iter()
            .find(|(to, _)| *to == key)
            .map(|(_, reply)| reply.clone())
    }

    pub(crate) fn open(&mut self, ttl_ms: u64) -> TestClient {
        let token = Uuid::from_u128(u128::from(self.state.index()));
        let command = Command::OpenSession { token, ttl_ms };
        self.apply(Some(CommandRequest::without_session(command)));
        match self.reply_to(CommandKey {
            session: token,
            number: 0,
            nonce: 0,
        }) {
            Some(Ok(CommandReply {
                result: CommandResult::Session { id, .. },
                ..
            })) => TestClient {
                session: id,
                number: 0,
            },
            other => panic!("{other:?}"),
        }
    }
}

/// A session and the number of its last command.
#[derive(Clone, Debug)]
pub(crate) struct TestClient {
    pub(crate) session: Uuid,
    pub(crate) number: u64,
}

impl TestClient {
    /// The key of the last command.
    pub(crate) fn key(&self) -> CommandKey {
        CommandKey {
            session: self.session,
            number: self.number,
            nonce: 0,
        }
    }

    /// Sends the next command, and returns its reply if it does not wait.
    pub(crate) fn send(
        &mut self,
        harness: &mut Harness,
        command: Command,
    ) -> Option<Result<CommandReply, CommandError>> {
        self.number += 1;
        self.repeat(harness, command)
    }

    /// Sends a command with the number of the last one.
    pub(crate) fn repeat(
        &mut self,
        harness: &mut Harness,
        command: Command,
    ) -> Option<Result<CommandReply, CommandError>> {
        self.number = if command.may_wait() {
            self.number | FIRST_WAIT
        } else {
            self.number & !FIRST_WAIT
        };
        harness.apply(Some(CommandRequest {
            session: self.session,
            number: self.number,
            acked_up_to: 0,
            command,
            nonce: 0,
        }));
        harness.reply_to(self.key())
    }

    /// Sends the next command, which must not wait.
    pub(crate) fn request(
        &mut self,
        harness: &mut Harness,
        command: Command,
    ) -> Result<CommandResult, Status> {
        let reply = self.send(harness, command).expect("a reply at once");
        reply
            .map(|reply| reply.result)
            .map_err(|error| error.status)
    }

    pub(crate) fn allocate(
        &mut self,
        harness: &mut Harness,
        spec: AllocationSpec,
    ) -> Result<Allocation, Status> {
        self.request(harness, Command::Allocate(spec))
            .map(|result| match result {
                CommandResult::Allocation(allocation) => *allocation,
                other => panic!("{other:?}"),
            })
    }
}

/// An allocation without a name or a lease.
pub(crate) fn bytes(size: u64) -> AllocationSpec {
    AllocationSpec {
        size,
        ..AllocationSpec::default()
    }
}
