//! Locks, counting semaphores and barriers, by name.
//!
//! A lock is a semaphore with one permit. Waiting commands are served in the order of their arrival. The holder is a
//! command, not its session, so threads that share a session wait for each other. Each holder gets a new fencing token.
//! The end of a session releases its permits and ends the waits of its commands.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mcomp_wire::meta::{CommandResult, FIRST_WAIT, Fence, lock_id};
use mcomp_wire::{Status, limits};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::state::{ApplyContext, CommandOutcome, Expiry, invalid};
use crate::table::check_name;
use crate::{CommandError, CommandKey, MemoryEffect, MetadataState};

/// A lock or a semaphore. It exists only while a session holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockEntry {
    pub(crate) permits: u32,
    /// The holders, with the numbers of their fencing tokens.
    pub(crate) holders: BTreeMap<CommandKey, u64>,
    /// In the order of their arrival.
    pub(crate) waiting: VecDeque<WaitingCommand>,
}

impl LockEntry {
    /// Fencing token of the holder with this number. Each permit of a semaphore has an id of its own, because a server
    /// rejects the lower of two tokens with the same id.
    pub(crate) fn fence(&self, name: &str, number: u64) -> Fence {
        let id = lock_id(name);
        let of_permit = Uuid::from_u128(id.as_u128() ^ u128::from(number));
        Fence { id: if self.permits > 1 { of_permit } else { id }, number }
    }
}

/// A barrier. It exists only while a session waits at it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BarrierEntry {
    pub(crate) parties: u32,
    pub(crate) arrived: Vec<WaitingCommand>,
}

/// A command that waits for a lock or at a barrier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingCommand {
    pub(crate) session: Uuid,
    pub(crate) number: u64,
    pub(crate) deadline_ms: u64,
}

impl WaitingCommand {
    pub(crate) fn key(&self) -> CommandKey {
        CommandKey { session: self.session, number: self.number }
    }

    fn new(key: CommandKey, deadline_ms: u64) -> WaitingCommand {
        WaitingCommand { session: key.session, number: key.number, deadline_ms }
    }
}

impl MetadataState {
    pub(crate) fn acquire(
        &mut self,
        key: CommandKey,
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
            let lock = || LockEntry { permits, holders: BTreeMap::new(), waiting: VecDeque::new() };
            self.locks.entry(name.clone()).or_insert_with(lock);
            return Ok(Some(self.grant_to(&name, key, context)));
        }
        if wait_ms == 0 {
            let message = format!("{name:?} is taken: {holders} of {permits} permits are in use");
            return Err(CommandError::new(Status::Locked, message));
        }
        let deadline_ms = self.deadline_in(wait_ms);
        let lock = self.locks.get_mut(&name).expect("the lock is held");
        if lock.waiting.len() >= limits::MAX_PARTIES as usize {
            let message = format!("{} commands already wait for {name:?}: try again later", limits::MAX_PARTIES);
            return Err(CommandError::new(Status::Busy, message));
        }
        lock.waiting.push_back(WaitingCommand::new(key, deadline_ms));
        self.link_lock(key, &name, true);
        self.expiries.insert((deadline_ms, Expiry::LockWaiter(name, key)));
        Ok(None)
    }

    fn grant_to(&mut self, name: &str, key: CommandKey, context: &mut ApplyContext) -> CommandResult {
        let number = self.next_serial();
        let lock = self.locks.get_mut(name).expect("the caller has found the lock");
        lock.holders.insert(key, number);
        let fence = lock.fence(name, number);
        self.link_lock(key, name, true);
        context.effect(MemoryEffect::Hold(fence));
        CommandResult::Locked { id: fence.id, fence: number }
    }

    /// Releases what the command `key` has taken, or ends its wait.
    pub(crate) fn unlock(
        &mut self,
        key: CommandKey,
        name: &str,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        if key.number < FIRST_WAIT {
            return Err(invalid(format!("command {} takes no locks", key.number)));
        }
        self.change_session(key.session, |session| session.waits.close(key.number));
        self.trim_waits(key.session);
        if self.is_held_by(name, key) {
            self.release_permit(name, key, context);
        } else if self.stop_waiting(name, key) {
            let error = CommandError::new(Status::Locked, format!("the wait for {name:?} was given up"));
            context.result.replies.push((key, Err(error)));
        } else {
            let message = format!("{name:?} is not held: it was released before, or never taken");
            return Err(CommandError::new(Status::NotFound, message));
        }
        Ok(CommandResult::Done)
    }

    /// Ends the wait of a command for a lock or at a barrier. Returns whether it waited.
    fn stop_waiting(&mut self, name: &str, key: CommandKey) -> bool {
        let arrived = self.barriers.get(name).and_then(|barrier| barrier.arrived.iter().find(|w| w.key() == key));
        if let Some(deadline_ms) = arrived.map(|waiter| waiter.deadline_ms) {
            self.expiries.remove(&(deadline_ms, Expiry::BarrierWaiter(name.to_owned(), key)));
            self.leave_barrier(name, key);
            return true;
        }
        let Some(lock) = self.locks.get_mut(name) else { return false };
        let Some(at) = lock.waiting.iter().position(|waiter| waiter.key() == key) else { return false };
        let waiter = lock.waiting.remove(at).expect("it was found");
        self.expiries.remove(&(waiter.deadline_ms, Expiry::LockWaiter(name.to_owned(), key)));
        self.link_lock(key, name, false);
        true
    }

    fn is_held_by(&self, name: &str, key: CommandKey) -> bool {
        self.locks.get(name).is_some_and(|lock| lock.holders.contains_key(&key))
    }

    /// Releases the permit of a holder, and grants it to the next waiting command.
    fn release_permit(&mut self, name: &str, key: CommandKey, context: &mut ApplyContext) {
        let lock = self.locks.get_mut(name).expect("the caller has found the lock");
        let number = lock.holders.remove(&key).expect("the command holds the lock");
        let fence = lock.fence(name, number);
        self.link_lock(key, name, false);
        context.effect(MemoryEffect::LetGo(fence));
        self.grant_to_waiting(name, context);
    }

    fn grant_to_waiting(&mut self, name: &str, context: &mut ApplyContext) {
        while let Some(lock) = self.locks.get_mut(name)
            && lock.holders.len() < lock.permits as usize
            && let Some(waiter) = lock.waiting.pop_front()
        {
            let key = waiter.key();
            self.expiries.remove(&(waiter.deadline_ms, Expiry::LockWaiter(name.to_owned(), key)));
            let result = self.grant_to(name, key, context);
            self.reply_late(key, Ok(result), context);
        }
        if self.locks.get(name).is_some_and(|lock| lock.holders.is_empty()) {
            self.locks.remove(name);
        }
    }

    pub(crate) fn expire_lock_waiter(&mut self, name: &str, key: CommandKey, context: &mut ApplyContext) {
        let lock = self.locks.get_mut(name).expect("a waiting command belongs to a lock");
        lock.waiting.retain(|waiter| waiter.key() != key);
        self.link_lock(key, name, false);
        let error = CommandError::new(Status::Locked, format!("{name:?} was not free in time"));
        self.reply_late(key, Err(error), context);
    }

    pub(crate) fn arrive(
        &mut self,
        key: CommandKey,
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
        let barrier = self.barriers.entry(name.clone()).or_insert(BarrierEntry { parties, arrived: Vec::new() });
        if barrier.parties != parties {
            let message = format!("the barrier {name:?} has {} parties, not {parties}", barrier.parties);
            return Err(invalid(message));
        }
        barrier.arrived.push(WaitingCommand::new(key, deadline_ms));
        let is_complete = barrier.arrived.len() == parties as usize;
        self.expiries.insert((deadline_ms, Expiry::BarrierWaiter(name.clone(), key)));
        self.link_lock(key, &name, true);
        if !is_complete {
            return Ok(None);
        }
        let barrier = self.barriers.remove(&name).expect("it was found");
        let round = self.next_serial();
        for waiter in barrier.arrived {
            self.link_lock(waiter.key(), &name, false);
            self.expiries.remove(&(waiter.deadline_ms, Expiry::BarrierWaiter(name.clone(), waiter.key())));
            if waiter.key() != key {
                self.reply_late(waiter.key(), Ok(CommandResult::Passed { round }), context);
            }
        }
        Ok(Some(CommandResult::Passed { round }))
    }

    pub(crate) fn expire_barrier_waiter(&mut self, name: &str, key: CommandKey, context: &mut ApplyContext) {
        self.leave_barrier(name, key);
        let message = format!("not all parties arrived at the barrier {name:?} in time");
        let error = CommandError::new(Status::Locked, message);
        self.reply_late(key, Err(error), context);
    }

    fn leave_barrier(&mut self, name: &str, key: CommandKey) {
        let barrier = self.barriers.get_mut(name).expect("a waiting command belongs to a barrier");
        barrier.arrived.retain(|waiter| waiter.key() != key);
        if barrier.arrived.is_empty() {
            self.barriers.remove(name);
        }
        self.link_lock(key, name, false);
    }

    /// Releases the locks of an ended session, and removes its waiting commands.
    pub(crate) fn leave_all(&mut self, session: Uuid, locks: &BTreeSet<(String, u64)>, context: &mut ApplyContext) {
        let locks = locks.iter().map(|(name, number)| (name, CommandKey { session, number: *number }));
        // First all waits end, so that no permit passes to the ended session.
        let held: Vec<_> = locks.filter(|(name, key)| !self.stop_waiting(name, *key)).collect();
        held.into_iter().for_each(|(name, key)| self.release_permit(name, key, context));
    }

    /// Adds a lock of a command to its session, or removes it.
    fn link_lock(&mut self, key: CommandKey, name: &str, is_linked: bool) {
        if let Some(session) = self.sessions.get_mut(&key.session) {
            let lock = (name.to_owned(), key.number);
            let usage = self.origins.entry(session.origin).or_default();
            usage.lock_links -= session.locks.len();
            self.lock_links -= session.locks.len();
            if is_linked {
                session.locks.insert(lock)
            } else {
                session.locks.remove(&lock)
            };
            usage.lock_links += session.locks.len();
            self.lock_links += session.locks.len();
        }
    }

    fn check_lock_request(&self, name: &str, parties: u32, wait_ms: u64) -> Result<(), CommandError> {
        check_name(name)?;
        if !(1..=limits::MAX_PARTIES).contains(&parties) {
            return Err(invalid(format!(
                "{parties} permits or parties are not allowed: choose 1 to {}",
                limits::MAX_PARTIES
            )));
        }
        if wait_ms > limits::MAX_WAIT_MS {
            let max = limits::MAX_WAIT_MS;
            return Err(invalid(format!("a wait of {wait_ms} ms is not allowed: choose at most {max} ms")));
        }
        let is_new = !self.locks.contains_key(name) && !self.barriers.contains_key(name);
        if is_new && self.locks.len() + self.barriers.len() >= limits::MAX_LOCKS {
            let message = format!("the limit of {} locks and barriers is reached", limits::MAX_LOCKS);
            return Err(CommandError::new(Status::Full, message));
        }
        Ok(())
    }
}

impl LockEntry {
    fn check(&self, name: &str, permits: u32) -> Result<(), CommandError> {
        if self.permits != permits {
            return Err(invalid(format!("{name:?} has {} permits, not {permits}", self.permits)));
        }
        Ok(())
    }
}
