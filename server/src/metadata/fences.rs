//! Generations of allocations, and fencing tokens of leases and locks. Both are checked before a
//! request is executed.
//!
//! Example: a program is stopped between two frames of a write to generation 7. Another program
//! frees that allocation, and a third one gets its memory. The entry that frees it removes 7 from
//! this table before the memory is zeroed. So the second frame is rejected, however late it comes.
//!
//! The usual check costs one load: for a token if no memory is fenced, and for a generation if the
//! connection has used it since the last entry. Otherwise it takes the read lock for a few map
//! operations, and returns it before the memory is touched. After a change of the table, `apply`
//! waits until all requests that were checked before have ended.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mcomp_meta::MemoryEffect;
use mcomp_shm::mutant;
use mcomp_wire::meta::Fence;
use mcomp_wire::{Generation, Request, Status};
use parking_lot::{Condvar, Mutex, RwLock};
use uuid::Uuid;

use crate::connections::ConnectionGuard;
use crate::memory::RequestError;

/// Why a program is not allowed to map a range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MappingFenced {
    #[error("the lease or lock of its fence has ended")]
    StaleToken,
    #[error("the {len} bytes at {addr} are leased: map them with that fence")]
    Leased { addr: u64, len: u64 },
}

/// Generations and fencing tokens that this server has applied.
#[derive(Debug, Default)]
pub(crate) struct FenceTable {
    /// Number of fenced ranges. SeqCst: a request begins its activity and then loads this number. A
    /// change of the table stores it and then loads the activities. So the request sees the change,
    /// or the change waits for the request.
    ranges: AtomicUsize,
    /// Taken alone.
    table: RwLock<Fences>,
    /// Highest generation or number of a token that may be used. Stored with Release after a change
    /// of the table, and loaded with Acquire before the table is read.
    serial: AtomicU64,
    /// Last entry that the table contains. Stored after a change of the table, and loaded before
    /// the table is read. SeqCst, for the same reason as `ranges`.
    known: AtomicU64,
    /// Taken alone.
    progress: Mutex<AppliedProgress>,
    /// Signalled when `progress` changes.
    advanced: Condvar,
}

#[derive(Debug, Default)]
struct Fences {
    /// Generations of all allocations.
    generations: BTreeSet<u64>,
    /// Fenced ranges by their first address.
    ranges: BTreeMap<u64, GuardedRange>,
    /// Number of the token of each lease.
    leases: HashMap<Uuid, u64>,
    /// Tokens of the locks that are held.
    locks: HashSet<Fence>,
}

#[derive(Clone, Copy, Debug)]
struct GuardedRange {
    len: u64,
    fence: Fence,
    shared: bool,
}

#[derive(Debug, Default)]
struct AppliedProgress {
    /// Last entry that was applied to the memory.
    index: u64,
    /// Last entry whose fences were applied. They do not wait for memory that cannot be zeroed yet.
    fences_index: u64,
    /// Whether no further entry will be applied.
    is_closed: bool,
}

impl FenceTable {
    /// Checks that the allocation of a request has not ended. The activity of its connection must
    /// have begun before.
    #[inline]
    pub(crate) fn check_generation(
        &self,
        generation: Generation,
        guard: &ConnectionGuard,
    ) -> Result<(), RequestError> {
        let now = Some((generation, self.known()));
        if guard.accepted.get() != now {
            self.find_generation(generation.get())?;
            guard.accepted.set(now);
        }
        Ok(())
    }

    #[inline(never)]
    fn find_generation(&self, generation: u64) -> Result<(), RequestError> {
        if !self.has_applied(generation) {
            return Err(RequestError::new(
                Status::Busy,
                "this server has not applied that allocation yet: try again",
            ));
        }
        if self.table.read().generations.contains(&generation) {
            return Ok(());
        }
        mutant!(UncheckedGeneration, return Ok(()));
        let message = "the allocation was freed, replaced, moved or shrunk after it was opened: \
                       open it again";
        Err(RequestError::new(Status::NotFound, message))
    }

    /// Whether this server can judge the generation or the fencing token with this number.
    #[inline]
    pub(crate) fn has_applied(&self, number: u64) -> bool {
        number <= self.serial.load(Ordering::Acquire)
    }

    /// Checks whether a request may write to its ranges. Its activity must have begun before.
    #[inline]
    pub(crate) fn check(
        &self,
        request: &Request<'_>,
        fence: Option<Fence>,
    ) -> Result<(), RequestError> {
        if fence.is_none() && self.ranges.load(Ordering::SeqCst) == 0 {
            return Ok(());
        }
        self.check_table(request, fence)
    }

    #[cold]
    fn check_table(&self, request: &Request<'_>, fence: Option<Fence>) -> Result<(), RequestError> {
        if let Some(fence) = fence
            && !self.has_applied(fence.number)
        {
            return Err(RequestError::new(
                Status::Busy,
                "this server has not applied that fence yet: try again",
            ));
        }
        let table = self.table.read();
        if let Some(fence) = fence
            && !table.is_valid(fence)
        {
            let message = format!(
                "fence {} of {} is stale: the lease or lock has ended",
                fence.number, fence.id
            );
            return Err(RequestError::new(Status::Fenced, message));
        }
        for (addr, len) in request.access().writes.iter() {
            if let Some((addr, range)) = table.find_conflict(addr, len, fence) {
                let message = format!(
                    "the {} bytes at {addr} are under lease {}: write with its fence, or wait \
                     until it has ended",
                    range.len, range.fence.id
                );
                return Err(RequestError::new(Status::Fenced, message));
            }
        }
        Ok(())
    }

    /// Whether the lease or lock of a token is known to have ended.
    pub(crate) fn has_ended(&self, fence: Fence) -> bool {
        self.has_applied(fence.number) && !self.table.read().is_valid(fence)
    }

    /// Returns the last entry whose fences a check from now on respects.
    #[inline]
    pub(crate) fn known(&self) -> u64 {
        self.known.load(Ordering::SeqCst)
    }

    /// Checks whether a program may map these bytes, to which it can then write at any time.
    pub(crate) fn check_mapping(
        &self,
        addr: u64,
        len: u64,
        fence: Option<Fence>,
    ) -> Result<(), MappingFenced> {
        // A server that has just started knows no fence yet. The mapping ends when it learns of
        // another lease.
        if fence.is_some_and(|fence| self.has_ended(fence)) {
            return Err(MappingFenced::StaleToken);
        }
        let table = self.table.read();
        match table.find_conflict(addr, len, fence) {
            None => Ok(()),
            Some((addr, range)) => Err(MappingFenced::Leased {
                addr,
                len: range.len,
            }),
        }
    }

    /// Waits for [`FenceTable::has_applied`]. Returns false after the timeout.
    pub(crate) fn wait_for_serial(&self, number: u64, timeout: Duration) -> bool {
        self.wait_until(timeout, |_| self.has_applied(number))
    }

    /// Waits until the entry at `index` was applied to the memory. Returns false after the timeout.
    pub(crate) fn wait_for_index(&self, index: u64, timeout: Duration) -> bool {
        self.wait_until(timeout, |progress| progress.index >= index)
    }

    /// Waits until the fences of the entry at `index` were applied. Returns false after the
    /// timeout.
    pub(super) fn wait_for_fences_of(&self, index: u64, timeout: Duration) -> bool {
        self.wait_until(timeout, |progress| progress.fences_index >= index)
    }

    fn wait_until(&self, timeout: Duration, is_reached: impl Fn(&AppliedProgress) -> bool) -> bool {
        let deadline = Instant::now() + timeout;
        let mut progress = self.progress.lock();
        while !is_reached(&progress) && !progress.is_closed {
            if self
                .advanced
                .wait_until(&mut progress, deadline)
                .timed_out()
            {
                break;
            }
        }
        is_reached(&progress)
    }

    /// Applies the effects of the entries up to `index` to the table. From now on, generations and
    /// tokens that have ended are rejected. New ones are rejected until
    /// [`FenceTable::accept_up_to`].
    pub(super) fn apply<'a>(&self, index: u64, effects: impl Iterator<Item = &'a MemoryEffect>) {
        let mut effects = effects.peekable();
        if effects.peek().is_some() {
            let mut table = self.table.write();
            for effect in effects {
                table.apply(effect);
            }
            self.ranges.store(table.ranges.len(), Ordering::SeqCst);
        }
        self.known.store(index, Ordering::SeqCst);
    }

    /// Accepts generations and tokens up to the number `serial`. All requests of earlier holders
    /// must have ended, or will be rejected.
    pub(super) fn accept_up_to(&self, serial: u64) {
        self.serial.store(serial, Ordering::Release);
    }

    /// Publishes the last entry that was applied to the memory, and the last one whose fences were
    /// applied.
    pub(super) fn publish(&self, index: u64, fences_index: u64) {
        let mut progress = self.progress.lock();
        progress.index = index;
        progress.fences_index = fences_index;
        drop(progress);
        self.advanced.notify_all();
    }

    /// Ends all waits, because no further entry will be applied.
    pub(super) fn close(&self) {
        self.progress.lock().is_closed = true;
        self.advanced.notify_all();
    }
}

impl Fences {
    fn apply(&mut self, effect: &MemoryEffect) {
        match *effect {
            MemoryEffect::Begin(generation) => {
                self.generations.insert(generation);
            }
            MemoryEffect::End { generation, .. } => {
                self.generations.remove(&generation);
            }
            MemoryEffect::Free { .. } | MemoryEffect::Zero { .. } | MemoryEffect::Seal { .. } => {}
            MemoryEffect::Guard {
                addr,
                len,
                fence,
                shared,
                ..
            } => {
                self.leases.insert(fence.id, fence.number);
                self.ranges
                    .insert(addr, GuardedRange { len, fence, shared });
            }
            MemoryEffect::Unguard { addr } => {
                if let Some(range) = self.ranges.remove(&addr) {
                    self.leases.remove(&range.fence.id);
                }
            }
            MemoryEffect::Hold(fence) => {
                self.locks.insert(fence);
            }
            MemoryEffect::LetGo(fence) => {
                self.locks.remove(&fence);
            }
            MemoryEffect::Clear => *self = Fences::default(),
        }
    }

    /// Whether the token belongs to a present lease or a held lock.
    fn is_valid(&self, fence: Fence) -> bool {
        self.leases.get(&fence.id) == Some(&fence.number) || self.locks.contains(&fence)
    }

    /// Returns a fenced range that overlaps with the given one and belongs to another token.
    fn find_conflict(
        &self,
        addr: u64,
        len: u64,
        fence: Option<Fence>,
    ) -> Option<(u64, GuardedRange)> {
        let end = addr.saturating_add(len);
        let before = self.ranges.range(..addr).next_back();
        let mut near = before.into_iter().chain(self.ranges.range(addr..end));
        let conflict = near.find(|(at, range)| {
            let overlaps = **at + range.len > addr && **at < end;
            overlaps && !range.shared && fence != Some(range.fence)
        });
        conflict.map(|(at, range)| (*at, *range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Fence = Fence {
        id: Uuid::from_u128(1),
        number: 5,
    };
    const LOCK: Fence = Fence {
        id: Uuid::from_u128(2),
        number: 6,
    };

    fn table(shared: bool) -> FenceTable {
        let table = FenceTable::default();
        let guard = MemoryEffect::Guard {
            addr: 100,
            len: 50,
            fence: LEASE,
            deadline_ms: 0,
            shared,
        };
        table.apply(1, [guard, MemoryEffect::Hold(LOCK)].iter());
        table.accept_up_to(6);
        table
    }

    fn write(table: &FenceTable, addr: u64, len: usize, fence: Option<Fence>) -> Status {
        let data = vec![0; len];
        let checked = table.check(&Request::Write { addr, data: &data }, fence);
        checked.map_or_else(|error| error.status, |()| Status::Ok)
    }

    #[test]
    fn leased_memory_needs_the_token_of_its_lease() {
        let table = table(false);
        for (addr, len, touches) in [
            (0, 100, false),
            (50, 51, true),
            (149, 1, true),
            (150, 9, false),
            (120, 1, true),
        ] {
            let expected = if touches { Status::Fenced } else { Status::Ok };
            assert_eq!(write(&table, addr, len, None), expected, "{addr} {len}");
            assert_eq!(
                write(&table, addr, len, Some(LOCK)),
                expected,
                "the token of a lock is not enough"
            );
            assert_eq!(write(&table, addr, len, Some(LEASE)), Status::Ok);
        }
        assert_eq!(
            write(&table, 0, 1, Some(Fence { number: 4, ..LEASE })),
            Status::Fenced,
            "an earlier holder"
        );
        assert_eq!(
            write(&table, 0, 1, Some(Fence { number: 7, ..LEASE })),
            Status::Busy,
            "not applied yet"
        );
        let next = Fence { number: 7, ..LOCK };
        table.apply(2, [MemoryEffect::Hold(next)].iter());
        assert_eq!(
            write(&table, 0, 1, Some(next)),
            Status::Busy,
            "an earlier holder's write may be in progress"
        );
        table.apply(
            3,
            [
                MemoryEffect::Unguard { addr: 100 },
                MemoryEffect::LetGo(LOCK),
            ]
            .iter(),
        );
        assert_eq!(write(&table, 100, 50, None), Status::Ok);
        assert_eq!(write(&table, 0, 1, Some(LEASE)), Status::Fenced);
        assert_eq!(write(&table, 0, 1, Some(LOCK)), Status::Fenced);
    }

    #[test]
    fn shared_leases_need_no_token() {
        assert_eq!(write(&table(true), 100, 50, None), Status::Ok);
    }

    #[test]
    fn a_wait_ends_at_the_index_or_at_the_close() {
        let table = table(false);
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| table.wait_for_index(3, Duration::from_secs(60)));
            table.publish(2, 9);
            table.publish(3, 9);
            assert!(waits.join().unwrap());
            let waits = scope.spawn(|| table.wait_for_index(4, Duration::from_secs(60)));
            table.close();
            assert!(!waits.join().unwrap());
        });
    }
}
