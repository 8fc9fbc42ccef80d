//! Remembers the replies of the sessions that have expired most recently.
//!
//! A network outage can outlast a client's session while a command has no reply. The client could
//! then neither rely on the command nor repeat it, so it asks us what became of it.
//!
//! This is a cache outside the replicated state. It is not part of a Raft snapshot, and no command
//! depends on it, so servers can differ in what they remember.

use std::collections::{BTreeMap, VecDeque};

use mcomp_wire::meta::{FIRST_WAIT, PastCommand};
use uuid::Uuid;

use crate::CommandKey;
use crate::records::{SessionEntry, StoredCommand};

/// The estimated memory use above which we forget the oldest sessions.
const MAX_BYTES: usize = 4 << 20;
/// The estimated memory use of a session without its commands.
const SESSION_BYTES: usize = 500;
/// How many of a session's latest replies to lock and barrier commands we keep. Clients never
/// acknowledge those, so a session can have a thousand.
const MAX_WAIT_REPLIES: usize = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct ExpiredSessions {
    /// Oldest first.
    sessions: VecDeque<ExpiredSession>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct ExpiredSession {
    id: Uuid,
    commands: BTreeMap<u64, StoredCommand>,
    /// An ordinary command with a higher number has never arrived, unless it is in `commands`.
    acked_up_to: u64,
    /// The same for the commands that can wait.
    last_wait: u64,
    bytes: usize,
}

impl ExpiredSessions {
    /// Remembers a session that is about to expire. `size_of` estimates the bytes of a command.
    pub(crate) fn add(
        &mut self,
        id: Uuid,
        session: &SessionEntry,
        size_of: fn(&StoredCommand) -> usize,
    ) {
        if session.is_copied {
            return;
        }
        let latest_waits = session.waits.replies.iter().rev().take(MAX_WAIT_REPLIES);
        let mut commands = BTreeMap::new();
        let mut bytes = SESSION_BYTES;
        for (number, command) in session.replies.iter().chain(latest_waits) {
            commands.insert(*number, command.clone());
            bytes += size_of(command);
        }
        self.sessions.push_back(ExpiredSession {
            id,
            commands,
            acked_up_to: session.acked_up_to,
            last_wait: session.waits.last,
            bytes,
        });
        self.bytes += bytes;
        while self.bytes > MAX_BYTES
            && let Some(oldest) = self.sessions.pop_front()
        {
            self.bytes -= oldest.bytes;
        }
    }

    pub(crate) fn outcome_of(&self, key: CommandKey) -> PastCommand {
        let Some(session) = self
            .sessions
            .iter()
            .rfind(|session| session.id == key.session)
        else {
            return PastCommand::Forgotten;
        };
        let forgotten_up_to = match key.number {
            FIRST_WAIT.. => session.last_wait,
            _ => session.acked_up_to,
        };
        match session.commands.get(&key.number) {
            Some(command) if command.nonce != key.nonce => PastCommand::Forgotten,
            Some(command) => match &command.reply {
                Some(Ok(reply)) => PastCommand::Done(Box::new(reply.clone())),
                Some(Err(_)) | None => PastCommand::NoEffect,
            },
            None if key.number > forgotten_up_to => PastCommand::NoEffect,
            None => PastCommand::Forgotten,
        }
    }
}
