//! Client sessions, and the reply cache that deduplicates their commands.
//!
//! A session expires unless it receives commands or heartbeats. It caches each reply until the
//! client acknowledges it. A retried command therefore gets its original reply, even from another
//! server or after a change of leader (Raft dissertation, section 6.3).
//!
//! If a client's virtual machine is cloned, both copies send different commands under the same
//! numbers. We detect this by the nonce in each request. The session then rejects all commands
//! until it expires, which gives both copies time to notice before its locks pass to someone else.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_wire::meta::{
    Command, CommandRequest, CommandResult, FIRST_WAIT, Owner, SessionOrigin, is_ephemeral,
};
use mcomp_wire::{Status, limits};
use uuid::Uuid;

use crate::entry::CommandId;
use crate::records::{OriginUsage, SessionEntry, StoredCommand, StoredReply, WaitingCommands};
use crate::state::{ApplyContext, Expiry, invalid};
use crate::{CommandError, CommandKey, MetadataState, mutant, size};

/// The number of unacknowledged commands that a session may have when the metadata is full, or the
/// client has exhausted its quota.
const FULL_WINDOW: usize = 4;

impl StoredCommand {
    /// Classifies a request that has the same number as this earlier command: it is either a retry,
    /// or comes from a clone of the client.
    fn compare(&self, request: &CommandRequest) -> CommandStatus {
        let is_same_request = self.nonce == request.nonce;
        mutant!(AnyNonce, is_same_request = true);
        if !is_same_request {
            return CommandStatus::Copied;
        }
        self.reply
            .clone()
            .map_or(CommandStatus::Waits, CommandStatus::Done)
    }
}

/// What a session knows about an incoming command.
pub(crate) enum CommandStatus {
    New,
    /// The command was received before, and is still waiting for a lock or barrier.
    Waits,
    Done(StoredReply),
    /// The command is an unnumbered heartbeat, which is idempotent and needs no deduplication.
    Heartbeat,
    /// Two copies of the client, such as clones of a virtual machine, are using the same session.
    Copied,
}

impl MetadataState {
    pub(crate) fn open_session(
        &mut self,
        ttl_ms: u64,
        origin: Option<SessionOrigin>,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let min = limits::SESSION_TTL_MS.start();
        let max = limits::SESSION_TTL_MS.end();
        if !limits::SESSION_TTL_MS.contains(&ttl_ms) {
            return Err(invalid(format!(
                "a session of {ttl_ms} ms is not allowed: choose {min} to {max} ms"
            )));
        }
        if self.sessions.len() >= limits::MAX_SESSIONS {
            let message = format!(
                "the limit of {} sessions is reached: try again later",
                limits::MAX_SESSIONS
            );
            return Err(CommandError::new(Status::Busy, message));
        }
        self.check_share(origin)?;
        self.check_memory(origin)?;
        let id = context.stamp.random;
        if id.is_nil() || self.sessions.contains_key(&id) {
            return Err(CommandError::new(
                Status::Busy,
                "the random id of the session is in use: try again",
            ));
        }
        let deadline_ms = self.deadline_in(ttl_ms);
        let session = SessionEntry {
            origin,
            ttl_ms,
            deadline_ms,
            is_copied: false,
            acked_up_to: 0,
            replies: BTreeMap::new(),
            waits: WaitingCommands::default(),
            references: BTreeMap::new(),
            soft_reference_bytes: 0,
            owned: BTreeSet::new(),
            locks: BTreeSet::new(),
        };
        self.sessions.insert(id, session);
        self.origins.entry(origin).or_default().sessions += 1;
        self.expiries.insert((deadline_ms, Expiry::Session(id)));
        Ok(CommandResult::Session { id, ttl_ms })
    }

    /// Rejects a new session if its origin (a client address or local user) has reached its quota.
    /// The quota is a fraction of the slots that are still free, but at least one. It shrinks as
    /// the table fills, so greedy origins leave room for others.
    fn check_share(&self, origin: Option<SessionOrigin>) -> Result<(), CommandError> {
        let share = (limits::MAX_SESSIONS - self.sessions.len()) / limits::SESSION_SHARES;
        let count = self.origins.get(&origin).map_or(0, |usage| usage.sessions);
        if count < share.max(1) {
            return Ok(());
        }
        let origin = origin.map_or_else(|| "this client".to_owned(), |origin| origin.to_string());
        let message = format!(
            "{origin} has {count} sessions, which is its share: close some (`mcomp session ls`)"
        );
        Err(CommandError::new(Status::Busy, message))
    }

    /// Renews the request's session, and determines whether the command is new or a retry.
    pub(crate) fn session_for(
        &mut self,
        request: &CommandRequest,
    ) -> Result<CommandStatus, CommandError> {
        let id = request.session;
        let now_ms = self.now_ms;
        let Some(session) = self.sessions.get_mut(&id) else {
            let message = format!("session {id} has ended or expired: open a new one");
            return Err(CommandError::new(Status::NoSession, message));
        };
        if session.is_copied || request.command == Command::ReportCopy {
            return Ok(CommandStatus::Copied);
        }
        let deadline_ms = now_ms.saturating_add(session.ttl_ms);
        self.expiries
            .remove(&(session.deadline_ms, Expiry::Session(id)));
        self.expiries.insert((deadline_ms, Expiry::Session(id)));
        session.deadline_ms = deadline_ms;
        if request.command == Command::KeepAlive && request.number == 0 {
            return Ok(CommandStatus::Heartbeat);
        }
        if request.command.may_wait() != (request.number >= FIRST_WAIT) {
            let message = format!(
                "number {} is for other commands: those that may wait begin at 2^63",
                request.number
            );
            return Err(invalid(message));
        }
        let origin = session.origin;
        let window = if self.check_memory(origin).is_ok() {
            limits::MAX_IN_FLIGHT
        } else {
            FULL_WINDOW
        };
        let status = self.change_session(id, |session| match request.number {
            FIRST_WAIT.. => session.waits.begin(request),
            _ => session.begin(request, window as u64),
        });
        self.trim_waits(id);
        status.expect("the session was found")
    }

    /// Limits the state that session `id` keeps for lock and barrier commands, whose replies
    /// clients never acknowledge. Once the client has used half of its memory quota, we drop all
    /// but the newest few replies. At the full quota we also forget skipped command numbers, which
    /// then count as used.
    pub(crate) fn trim_waits(&mut self, id: Uuid) {
        let bytes = self.bytes_of(self.sessions[&id].origin);
        let share = self.share();
        if bytes < share / 2 {
            return;
        }
        self.change_session(id, |SessionEntry { waits, .. }| {
            let completed = waits
                .replies
                .values()
                .filter(|command| command.reply.is_some())
                .count();
            for _ in FULL_WINDOW..completed {
                waits.drop_oldest_reply();
            }
            while bytes >= share && waits.unused.len() > FULL_WINDOW {
                waits.unused.pop_first();
            }
        });
    }

    /// Recomputes the resource usage of each origin (a client address or local user) from the
    /// sessions.
    pub(crate) fn count_origins(&self) -> BTreeMap<Option<SessionOrigin>, OriginUsage> {
        let mut origins = BTreeMap::<_, OriginUsage>::new();
        for session in self.sessions.values() {
            let usage = origins.entry(session.origin).or_default();
            usage.sessions += 1;
            usage.lock_links += session.locks.len();
            usage.reply_bytes += session.reply_bytes();
        }
        origins
    }

    /// Runs `change` on a session, and updates the counters for the memory used by cached replies.
    /// Returns `None` if the session does not exist.
    pub(crate) fn change_session<T>(
        &mut self,
        id: Uuid,
        change: impl FnOnce(&mut SessionEntry) -> T,
    ) -> Option<T> {
        let session = self.sessions.get_mut(&id)?;
        let before = session.reply_bytes();
        let result = change(session);
        let after = session.reply_bytes();
        let usage = self.origins.entry(session.origin).or_default();
        usage.reply_bytes = usage.reply_bytes - before + after;
        self.reply_bytes = self.reply_bytes - before + after;
        Some(result)
    }

    /// Whether this command is currently waiting for a lock or at a barrier.
    pub fn is_waiting(&self, key: CommandKey) -> bool {
        let stored = self
            .sessions
            .get(&key.session)
            .and_then(|session| session.waits.replies.get(&key.number));
        stored
            == Some(&StoredCommand {
                nonce: key.nonce,
                reply: None,
            })
    }

    /// Returns the key under which to reply to a waiting command.
    pub(crate) fn key_of_wait(&self, id: CommandId) -> CommandKey {
        let stored = self
            .sessions
            .get(&id.session)
            .and_then(|session| session.waits.replies.get(&id.number));
        id.key(stored.map_or(0, |command| command.nonce))
    }

    /// Caches a command's reply in case the client retries. `None` records that the command is
    /// waiting.
    pub(crate) fn store_reply(&mut self, key: CommandKey, reply: Option<StoredReply>) {
        mutant!(NoMemory, return);
        let command = StoredCommand {
            nonce: key.nonce,
            reply,
        };
        self.change_session(key.session, |session| {
            let replies = if key.number >= FIRST_WAIT {
                &mut session.waits.replies
            } else {
                &mut session.replies
            };
            replies.insert(key.number, command);
        });
    }

    /// Completes a command that was waiting: caches its reply, and adds it to this entry's results.
    pub(crate) fn reply_late(
        &mut self,
        id: CommandId,
        reply: Result<CommandResult, CommandError>,
        context: &mut ApplyContext,
    ) {
        let key = self.key_of_wait(id);
        let reply = reply.map(|result| self.reply_with(result));
        self.store_reply(key, Some(reply.clone()));
        context.result.replies.push((key, reply));
    }

    /// Marks a session as used by two copies of a client, and fails its waiting commands. The
    /// session can no longer be renewed, so it will expire. Returns the error to send to both
    /// copies.
    pub(crate) fn reject_copies(
        &mut self,
        session: Uuid,
        context: &mut ApplyContext,
    ) -> CommandError {
        let message = format!(
            "session {session} is lost, because two copies of a process use it: open a new one"
        );
        let error = CommandError::new(Status::NoSession, message);
        let entry = self
            .sessions
            .get_mut(&session)
            .expect("the session was found");
        if !entry.is_copied {
            entry.is_copied = true;
            for (name, number) in entry.locks.clone() {
                let id = CommandId { session, number };
                if self.stop_waiting(&name, id) {
                    self.reply_late(id, Err(error.clone()), context);
                }
            }
        }
        error
    }

    /// Ends a session, releasing its locks and references. Its allocations pass to `owner`: the
    /// cluster if the client closed the session itself, and otherwise `Owner::Orphaned`.
    pub(crate) fn end_session(&mut self, id: Uuid, owner: Owner, context: &mut ApplyContext) {
        let session = self.sessions.remove(&id).expect("the session was found");
        self.reply_bytes -= session.reply_bytes();
        self.lock_links -= session.locks.len();
        let usage = self
            .origins
            .get_mut(&session.origin)
            .expect("its sessions are counted");
        usage.sessions -= 1;
        usage.lock_links -= session.locks.len();
        usage.reply_bytes -= session.reply_bytes();
        if usage.sessions == 0 {
            self.origins.remove(&session.origin);
        }
        self.drop_incoming(id);
        self.expiries
            .remove(&(session.deadline_ms, Expiry::Session(id)));
        for (&number, &addr) in &session.references {
            self.end_reference(
                CommandId {
                    session: id,
                    number,
                },
                addr,
                context,
            );
        }
        self.leave_allocations(&session, owner, context);
        self.release_session_locks(id, &session.locks, context);
    }

    /// Transfers an ended session's allocations to `owner`, and frees those labelled as ephemeral.
    fn leave_allocations(
        &mut self,
        session: &SessionEntry,
        owner: Owner,
        context: &mut ApplyContext,
    ) {
        for addr in &session.owned {
            let allocation = self
                .allocations
                .get_mut(addr)
                .expect("an owned allocation exists");
            allocation.owner = owner;
            if is_ephemeral(&allocation.labels) {
                self.remove(*addr, context);
            }
        }
    }
}

impl SessionEntry {
    fn begin(
        &mut self,
        request: &CommandRequest,
        window: u64,
    ) -> Result<CommandStatus, CommandError> {
        let number = request.number;
        if let Some(stored) = self.replies.get(&number) {
            return Ok(stored.compare(request));
        }
        if number <= self.acked_up_to {
            return Err(result_lost(number));
        }
        let acked_up_to = request.acked_up_to.min(number - 1);
        if acked_up_to > self.acked_up_to {
            self.acked_up_to = acked_up_to;
            self.replies = self.replies.split_off(&(acked_up_to + 1));
        }
        if number > self.acked_up_to.saturating_add(window) {
            let message =
                format!("more than {window} commands of this session have no acknowledged reply");
            return Err(CommandError::new(Status::Busy, message));
        }
        Ok(CommandStatus::New)
    }

    /// Estimates the memory used by the session's cached replies, skipped command numbers and
    /// references.
    pub(crate) fn reply_bytes(&self) -> usize {
        let commands = self.replies.values().chain(self.waits.replies.values());
        commands
            .filter_map(|command| command.reply.as_ref())
            .map(size::of_reply)
            .sum::<usize>()
            + size::NUMBER * self.waits.unused.len()
            + size::REFERENCE * self.references.len()
            + self.soft_reference_bytes
    }
}

impl WaitingCommands {
    /// Determines whether a lock or barrier command is new or a retry. If it is new, marks its
    /// number as used.
    fn begin(&mut self, request: &CommandRequest) -> Result<CommandStatus, CommandError> {
        let number = request.number;
        if let Some(stored) = self.replies.get(&number) {
            return Ok(stored.compare(request));
        }
        if self.replies.len() >= limits::MAX_WAITING && !self.drop_oldest_reply() {
            let message = format!(
                "{} commands of this session wait for locks and barriers",
                limits::MAX_WAITING
            );
            return Err(CommandError::new(Status::Busy, message));
        }
        if self.use_up(number) {
            Ok(CommandStatus::New)
        } else {
            Err(result_lost(number))
        }
    }

    fn drop_oldest_reply(&mut self) -> bool {
        let oldest = self
            .replies
            .iter()
            .find(|(_, command)| command.reply.is_some())
            .map(|(number, _)| *number);
        let Some(number) = oldest else {
            return false;
        };
        self.replies.remove(&number);
        true
    }

    /// Marks a command number as used. Returns false if it already was.
    fn use_up(&mut self, number: u64) -> bool {
        if number <= self.last {
            return self.unused.remove(&number);
        }
        let first = (self.last + 1)
            .max(number.saturating_sub(limits::MAX_WAITING as u64))
            .max(FIRST_WAIT);
        self.unused.extend(first..number);
        while self.unused.len() > limits::MAX_WAITING {
            self.unused.pop_first();
        }
        self.last = number;
        true
    }

    /// Forgets a command whose client no longer wants the reply. If the command has not arrived
    /// yet, it will be rejected when it does.
    pub(crate) fn close(&mut self, number: u64) {
        self.use_up(number);
        self.replies.remove(&number);
    }
}

fn result_lost(number: u64) -> CommandError {
    let message =
        format!("the result of command {number} was acknowledged and is no longer stored");
    CommandError::new(Status::ResultLost, message)
}
