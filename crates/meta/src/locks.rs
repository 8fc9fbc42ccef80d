//! Named locks, counting semaphores and barriers.
//!
//! A lock is a semaphore with one permit. Waiters are served first come, first served. A permit is
//! held by the command that acquired it rather than by its session, so threads that share a session
//! still exclude each other. Each holder gets a new fencing token. When a session ends, its permits
//! are released and its waits are cancelled.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mcomp_wire::meta::{CommandResult, FIRST_WAIT, Fence, lock_id};
use mcomp_wire::{Status, limits};
use uuid::Uuid;

use crate::entry::CommandId;
use crate::records::{BarrierEntry, LockEntry, WaitingCommand};
use crate::state::{ApplyContext, CommandOutcome, Expiry, invalid};
use crate::table::check_name;
use crate::{CommandError, MemoryEffect, MetadataState};

impl LockEntry {
    /// Builds the fencing token with serial `number` for this lock. Each holder of a semaphore gets
    /// a token with a distinct ID, because servers reject the lower of two tokens with the same ID,
    /// and concurrent holders must not fence each other off.
    pub(crate) fn fence(&self, name: &str, number: u64) -> Fence {
        let id = lock_id(name);
        let of_permit = Uuid::from_u128(id.as_u128() ^ u128::from(number));
        Fence {
            id: if self.permits > 1 { of_permit } else { id },
            number,
        }
    }
}

impl WaitingCommand {
    pub(crate) fn id(&self) -> CommandId {
        CommandId {
            session: self.session,
            number: self.number,
        }
    }

    fn new(id: CommandId, deadline_ms: u64) -> WaitingCommand {
        WaitingCommand {
            session: id.session,
            number: id.number,
            deadline_ms,
        }
    }
}

impl MetadataState {
    pub(crate) fn acquire(
        &mut self,
        id: CommandId,
        name: String,
        permits: u32,
        wait_ms: u64,
        context: &mut ApplyContext,
    ) -> CommandOutcome {
        self.check_lock_request(&name, permits, wait_ms)?;
        if self.barriers.contains_key(&name) {
            return Err(invalid(format!("{name:?} is a barrier, not a lock")));
        }
        let lock = self.locks.get(&name);
        if let Some(lock) = lock {
            lock.check(&name, permits)?;
        }
        let holders = lock.map_or(0, |lock| lock.holders.len());
        let is_free = holders < permits as usize && lock.is_none_or(|lock| lock.waiting.is_empty());
        if is_free {
            let lock = || LockEntry {
                permits,
                holders: BTreeMap::new(),
                waiting: VecDeque::new(),
            };
            self.locks.entry(name.clone()).or_insert_with(lock);
            return Ok(Some(self.grant_to(&name, id, context)));
        }
        if wait_ms == 0 {
            let message = format!("{name:?} is taken: {holders} of {permits} permits are in use");
            return Err(CommandError::new(Status::Locked, message));
        }
        let deadline_ms = self.deadline_in(wait_ms);
        let lock = self.locks.get_mut(&name).expect("the lock is held");
        if lock.waiting.len() >= limits::MAX_PARTIES as usize {
            let message = format!(
                "{} commands already wait for {name:?}: try again later",
                limits::MAX_PARTIES
            );
            return Err(CommandError::new(Status::Busy, message));
        }
        lock.waiting.push_back(WaitingCommand::new(id, deadline_ms));
        self.link_lock(id, &name, true);
        self.expiries
            .insert((deadline_ms, Expiry::LockWaiter(name, id)));
        Ok(None)
    }

    fn grant_to(&mut self, name: &str, id: CommandId, context: &mut ApplyContext) -> CommandResult {
        let number = self.next_serial();
        let lock = self
            .locks
            .get_mut(name)
            .expect("the caller has found the lock");
        lock.holders.insert(id, number);
        let fence = lock.fence(name, number);
        self.link_lock(id, name, true);
        context.effect(MemoryEffect::Hold(fence));
        CommandResult::Locked {
            id: fence.id,
            fence: number,
        }
    }

    /// Releases the permit that command `id` acquired, or cancels that command if it is still
    /// waiting.
    pub(crate) fn unlock(
        &mut self,
        id: CommandId,
        name: &str,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        if id.number < FIRST_WAIT {
            return Err(invalid(format!("command {} takes no locks", id.number)));
        }
        let key = self.key_of_wait(id);
        self.change_session(id.session, |session| session.waits.close(id.number));
        self.trim_waits(id.session);
        if self.is_held_by(name, id) {
            self.release_permit(name, id, context);
        } else if self.stop_waiting(name, id) {
            let error = CommandError::new(
                Status::Locked,
                format!("the wait for {name:?} was given up"),
            );
            context.result.replies.push((key, Err(error)));
        } else {
            let message = format!("{name:?} is not held: it was released before, or never taken");
            return Err(CommandError::new(Status::NotFound, message));
        }
        Ok(CommandResult::Done)
    }

    /// Removes command `id` from the waiters of the lock or barrier `name`. Returns whether it was
    /// waiting.
    pub(crate) fn stop_waiting(&mut self, name: &str, id: CommandId) -> bool {
        let arrived = self
            .barriers
            .get(name)
            .and_then(|barrier| barrier.arrived.iter().find(|w| w.id() == id));
        if let Some(deadline_ms) = arrived.map(|waiter| waiter.deadline_ms) {
            self.expiries
                .remove(&(deadline_ms, Expiry::BarrierWaiter(name.to_owned(), id)));
            self.leave_barrier(name, id);
            return true;
        }
        let Some(lock) = self.locks.get_mut(name) else {
            return false;
        };
        let Some(at) = lock.waiting.iter().position(|waiter| waiter.id() == id) else {
            return false;
        };
        let waiter = lock.waiting.remove(at).expect("it was found");
        self.expiries
            .remove(&(waiter.deadline_ms, Expiry::LockWaiter(name.to_owned(), id)));
        self.link_lock(id, name, false);
        true
    }

    fn is_held_by(&self, name: &str, id: CommandId) -> bool {
        self.locks
            .get(name)
            .is_some_and(|lock| lock.holders.contains_key(&id))
    }

    /// Releases the permit held by command `id`, and grants it to the next waiter.
    fn release_permit(&mut self, name: &str, id: CommandId, context: &mut ApplyContext) {
        let lock = self
            .locks
            .get_mut(name)
            .expect("the caller has found the lock");
        let number = lock
            .holders
            .remove(&id)
            .expect("the command holds the lock");
        let fence = lock.fence(name, number);
        self.link_lock(id, name, false);
        context.effect(MemoryEffect::LetGo(fence));
        self.grant_to_waiting(name, context);
    }

    fn grant_to_waiting(&mut self, name: &str, context: &mut ApplyContext) {
        while let Some(lock) = self.locks.get_mut(name)
            && lock.holders.len() < lock.permits as usize
            && let Some(waiter) = lock.waiting.pop_front()
        {
            let id = waiter.id();
            self.expiries
                .remove(&(waiter.deadline_ms, Expiry::LockWaiter(name.to_owned(), id)));
            let result = self.grant_to(name, id, context);
            self.reply_late(id, Ok(result), context);
        }
        if self
            .locks
            .get(name)
            .is_some_and(|lock| lock.holders.is_empty())
        {
            self.locks.remove(name);
        }
    }

    pub(crate) fn expire_lock_waiter(
        &mut self,
        name: &str,
        id: CommandId,
        context: &mut ApplyContext,
    ) {
        let lock = self
            .locks
            .get_mut(name)
            .expect("a waiting command belongs to a lock");
        lock.waiting.retain(|waiter| waiter.id() != id);
        self.link_lock(id, name, false);
        let error = CommandError::new(Status::Locked, format!("{name:?} was not free in time"));
        self.reply_late(id, Err(error), context);
    }

    pub(crate) fn arrive(
        &mut self,
        id: CommandId,
        name: String,
        parties: u32,
        wait_ms: u64,
        context: &mut ApplyContext,
    ) -> CommandOutcome {
        self.check_lock_request(&name, parties, wait_ms)?;
        if self.locks.contains_key(&name) {
            return Err(invalid(format!("{name:?} is a lock, not a barrier")));
        }
        let deadline_ms = self.deadline_in(wait_ms);
        let barrier = self.barriers.entry(name.clone()).or_insert(BarrierEntry {
            parties,
            arrived: Vec::new(),
        });
        if barrier.parties != parties {
            let message = format!(
                "the barrier {name:?} has {} parties, not {parties}",
                barrier.parties
            );
            return Err(invalid(message));
        }
        barrier.arrived.push(WaitingCommand::new(id, deadline_ms));
        let is_complete = barrier.arrived.len() == parties as usize;
        self.expiries
            .insert((deadline_ms, Expiry::BarrierWaiter(name.clone(), id)));
        self.link_lock(id, &name, true);
        if !is_complete {
            return Ok(None);
        }
        let barrier = self.barriers.remove(&name).expect("it was found");
        let round = self.next_serial();
        for waiter in barrier.arrived {
            self.link_lock(waiter.id(), &name, false);
            self.expiries.remove(&(
                waiter.deadline_ms,
                Expiry::BarrierWaiter(name.clone(), waiter.id()),
            ));
            if waiter.id() != id {
                self.reply_late(waiter.id(), Ok(CommandResult::Passed { round }), context);
            }
        }
        Ok(Some(CommandResult::Passed { round }))
    }

    pub(crate) fn expire_barrier_waiter(
        &mut self,
        name: &str,
        id: CommandId,
        context: &mut ApplyContext,
    ) {
        self.leave_barrier(name, id);
        let message = format!("not all parties arrived at the barrier {name:?} in time");
        let error = CommandError::new(Status::Locked, message);
        self.reply_late(id, Err(error), context);
    }

    fn leave_barrier(&mut self, name: &str, id: CommandId) {
        let barrier = self
            .barriers
            .get_mut(name)
            .expect("a waiting command belongs to a barrier");
        barrier.arrived.retain(|waiter| waiter.id() != id);
        if barrier.arrived.is_empty() {
            self.barriers.remove(name);
        }
        self.link_lock(id, name, false);
    }

    /// Releases all locks of a session that has ended, and cancels its waits.
    pub(crate) fn release_session_locks(
        &mut self,
        session: Uuid,
        locks: &BTreeSet<(String, u64)>,
        context: &mut ApplyContext,
    ) {
        // Cancel all waits first, so that a released permit cannot go to the ending session.
        let mut held = Vec::new();
        for (name, number) in locks {
            let id = CommandId {
                session,
                number: *number,
            };
            if !self.stop_waiting(name, id) {
                held.push((name, id));
            }
        }
        for (name, id) in held {
            self.release_permit(name, id, context);
        }
    }

    /// Adds `name` to, or removes it from, the session's set of locks and barriers, and updates the
    /// usage counters.
    fn link_lock(&mut self, id: CommandId, name: &str, is_linked: bool) {
        if let Some(session) = self.sessions.get_mut(&id.session) {
            let lock = (name.to_owned(), id.number);
            let usage = self.origins.entry(session.origin).or_default();
            usage.lock_links -= session.locks.len();
            self.lock_links -= session.locks.len();
            if is_linked {
                session.locks.insert(lock);
            } else {
                session.locks.remove(&lock);
            }
            usage.lock_links += session.locks.len();
            self.lock_links += session.locks.len();
        }
    }

    fn check_lock_request(
        &self,
        name: &str,
        parties: u32,
        wait_ms: u64,
    ) -> Result<(), CommandError> {
        check_name(name)?;
        if !(1..=limits::MAX_PARTIES).contains(&parties) {
            return Err(invalid(format!(
                "{parties} permits or parties are not allowed: choose 1 to {}",
                limits::MAX_PARTIES
            )));
        }
        if wait_ms > limits::MAX_WAIT_MS {
            let max = limits::MAX_WAIT_MS;
            return Err(invalid(format!(
                "a wait of {wait_ms} ms is not allowed: choose at most {max} ms"
            )));
        }
        let is_new = !self.locks.contains_key(name) && !self.barriers.contains_key(name);
        if is_new && self.locks.len() + self.barriers.len() >= limits::MAX_LOCKS {
            let message = format!(
                "the limit of {} locks and barriers is reached",
                limits::MAX_LOCKS
            );
            return Err(CommandError::new(Status::Full, message));
        }
        Ok(())
    }
}

impl LockEntry {
    fn check(&self, name: &str, permits: u32) -> Result<(), CommandError> {
        if self.permits != permits {
            return Err(invalid(format!(
                "{name:?} has {} permits, not {permits}",
                self.permits
            )));
        }
        Ok(())
    }
}
