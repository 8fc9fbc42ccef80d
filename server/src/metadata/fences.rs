//! The table of live allocations and valid fencing tokens, against which we check each request
//! before executing it. An allocation is identified by its *generation*, a number that is never
//! reused. Fencing tokens belong to leases and locks.
//!
//! For example, suppose a program is paused between two frames of a write to generation 7. A second
//! program frees that allocation, and a third is given the same memory. The log entry that frees it
//! removes 7 from this table before the memory is zeroed, so the second frame is rejected however
//! late it arrives.
//!
//! The common case costs a single atomic load: there is nothing to check for tokens if no memory is
//! leased, nor for a generation that the connection has already used since the last log entry.
//! Otherwise we take a read lock for a few lookups, and release it before touching the memory. That
//! is safe because the applier, after changing the table, waits for all requests that were checked
//! against the old one.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mcomp_meta::MemoryEffect;
use mcomp_shm::mutant;
use mcomp_wire::meta::Fence;
use mcomp_wire::{Generation, Request, Status};
use parking_lot::{Condvar, Mutex, RwLock};
use uuid::Uuid;

use crate::connections::ConnectionGuard;
use crate::memory::RequestError;
use crate::replica::NewOwner;

/// Why a program is not allowed to map a range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MappingFenced {
    #[error("the lease or lock of its fence has ended")]
    StaleToken,
    #[error("the {len} bytes at {addr} are leased: map them with that fence")]
    Leased { addr: u64, len: u64 },
}

/// The live allocations and valid fencing tokens, as far as this server has applied the log.
#[derive(Debug, Default)]
pub(crate) struct FenceTable {
    /// Number of leased ranges in `table`, so that requests can skip the lock if there are none.
    ///
    /// `SeqCst`: a request first marks its connection as active and then loads this count, while
    /// the applier first stores the count and then looks for active connections. So either the
    /// request sees the change, or the applier waits for the request.
    ranges: AtomicUsize,
    /// Leaf lock.
    table: RwLock<Fences>,
    /// The highest generation or token number that we accept so far. Stored with `Release` after
    /// changing the table, and loaded with `Acquire` before reading it.
    serial: AtomicU64,
    /// Index of the last log entry that the table reflects. Stored after changing the table and
    /// loaded before reading it, with `SeqCst` for the same reason as `ranges`.
    known: AtomicU64,
    /// Whether `table` has ever had an allocation. Stored (`SeqCst`) before that allocation's
    /// memory is zeroed or written.
    has_had_allocation: AtomicBool,
    /// Leaf lock.
    progress: Mutex<AppliedProgress>,
    /// Signalled when `progress` changes.
    advanced: Condvar,
}

#[derive(Debug, Default)]
struct Fences {
    /// The generations (unique IDs) of all live allocations.
    generations: BTreeSet<u64>,
    /// Leased ranges by start address.
    ranges: BTreeMap<u64, GuardedRange>,
    /// The current token number of each lease, by lease ID.
    leases: HashMap<Uuid, u64>,
    /// The tokens of all locks that are currently held.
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
    /// Index of the last log entry that has been fully applied to the memory.
    index: u64,
    /// Index of the last log entry applied to the fence table. This runs ahead of `index` while we
    /// are still zeroing memory.
    fences_index: u64,
    /// The ranges that entries up to `fences_index` have given to new owners, and that aren't ready
    /// yet. `None` if the owners have to wait for `index` instead.
    unprepared: Option<Vec<NewOwner>>,
    /// How many steps of preparing memory for new owners have succeeded so far.
    steps: u64,
    /// Whether the applier has exited, so that no more entries will be applied.
    is_closed: bool,
}

impl FenceTable {
    /// Checks that the allocation with this generation still exists. The caller must already have
    /// marked the connection as active, so that a concurrent free waits for the request.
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

    /// Returns whether we have applied enough of the log to tell if the generation or fencing token
    /// with this number is valid.
    #[inline]
    pub(crate) fn has_applied(&self, number: u64) -> bool {
        number <= self.serial()
    }

    /// Whether the entries that we have applied since the server started include an allocation,
    /// even one that was restored or has been freed.
    pub(crate) fn has_had_allocation(&self) -> bool {
        self.has_had_allocation.load(Ordering::SeqCst)
    }

    /// Returns the highest generation or token number that the table reflects. Any later check sees
    /// at least the log entry that issued it.
    #[inline]
    pub(crate) fn serial(&self) -> u64 {
        self.serial.load(Ordering::Acquire)
    }

    /// Checks that the request's fencing token, if any, is current, and that the request doesn't
    /// write to memory leased by someone else. The caller must already have marked the connection
    /// as active, so that a concurrent change of leases waits for the request.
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
        let writes = request.access().writes;
        let conflict = |(addr, len)| table.find_conflict(addr, len, fence);
        // The first search is much shorter for a sorted list, but also finds leases in its gaps.
        if writes.iter().find_map(conflict).is_some()
            && let Some((addr, range)) = writes.iter_listed().find_map(conflict)
        {
            let message = format!(
                "the {} bytes at {addr} are under lease {}: write with its fence, or wait until it \
                 has ended",
                range.len, range.fence.id
            );
            return Err(RequestError::new(Status::Fenced, message));
        }
        Ok(())
    }

    /// Returns whether we know for certain that the token's lease or lock has been released or has
    /// expired.
    pub(crate) fn is_stale(&self, fence: Fence) -> bool {
        self.has_applied(fence.number) && !self.table.read().is_valid(fence)
    }

    /// Returns the index of the last log entry that the table reflects. Any later check sees at
    /// least this entry.
    #[inline]
    pub(crate) fn known(&self) -> u64 {
        self.known.load(Ordering::SeqCst)
    }

    /// Checks whether a program is allowed to map a range. A mapping can store at any time, so we
    /// treat it like a write to the whole range.
    pub(crate) fn check_mapping(
        &self,
        addr: u64,
        len: u64,
        fence: Option<Fence>,
    ) -> Result<(), MappingFenced> {
        // We reject only tokens that are known to be stale, because a server that has just started
        // doesn't know any tokens yet. If it later learns of a conflicting lease, it revokes the
        // mapping.
        if fence.is_some_and(|fence| self.is_stale(fence)) {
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

    /// Waits until [`FenceTable::has_applied`] is true for `number`. Returns false on timeout.
    pub(crate) fn wait_for_serial(&self, number: u64, timeout: Duration) -> bool {
        self.wait_until(timeout, |_| self.has_applied(number))
    }

    /// Waits until the log entries up to `index` have been applied to the memory, or at least to
    /// the addresses `within`. Returns false on timeout.
    pub(crate) fn wait_for_index(
        &self,
        index: u64,
        within: Option<&[Range<u64>]>,
        timeout: Duration,
    ) -> bool {
        self.wait_until(timeout, |progress| match (within, &progress.unprepared) {
            (Some(within), Some(unprepared)) => {
                progress.fences_index >= index
                    && !unprepared.iter().any(|range| range.holds_up(index, within))
            }
            _ => progress.index >= index,
        })
    }

    /// Returns a number that changes whenever we have prepared some of the memory that
    /// [`FenceTable::wait_for_index`] would wait for.
    pub(super) fn progress_towards(&self, index: u64, within: Option<&[Range<u64>]>) -> u64 {
        let progress = self.progress.lock();
        let Some(unprepared) = &progress.unprepared else {
            // Ranges are prepared in log order, so every step helps every waiter.
            return progress.steps;
        };
        let holds_up = |range: &&NewOwner| match within {
            Some(within) => range.holds_up(index, within),
            None => range.index <= index,
        };
        unprepared
            .iter()
            .filter(holds_up)
            .map(|range| range.len)
            .sum()
    }

    /// Records that the applier has prepared some more memory for a new owner.
    pub(super) fn count_step(&self) {
        self.progress.lock().steps += 1;
    }

    /// Waits until the log entry at `index` has been applied to this table, though not necessarily
    /// to the memory. Returns false on timeout.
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

    /// Applies the effects of the log entries up to `index` to the table. Freed allocations and
    /// stale tokens are rejected immediately, but new ones become usable only with
    /// [`FenceTable::accept_up_to`].
    pub(super) fn apply<'a>(&self, index: u64, effects: impl Iterator<Item = &'a MemoryEffect>) {
        let mut effects = effects.peekable();
        if effects.peek().is_some() {
            let mut table = self.table.write();
            for effect in effects {
                table.apply(effect);
                if matches!(effect, MemoryEffect::Begin(_)) && !self.has_had_allocation() {
                    self.has_had_allocation.store(true, Ordering::SeqCst);
                }
            }
            self.ranges.store(table.ranges.len(), Ordering::SeqCst);
        }
        self.known.store(index, Ordering::SeqCst);
    }

    /// Starts accepting generations and tokens with numbers up to `serial`. The caller must ensure
    /// that every request from a previous owner or holder has either finished or will be rejected.
    pub(super) fn accept_up_to(&self, serial: u64) {
        self.serial.store(serial, Ordering::Release);
    }

    /// Publishes how far the log has been applied to the memory (`index`) and to this table
    /// (`fences_index`), and wakes waiting threads. If `unprepared` lists the work that is left,
    /// all other memory counts as ready up to `fences_index`.
    pub(super) fn publish(&self, index: u64, fences_index: u64, unprepared: Option<Vec<NewOwner>>) {
        let mut progress = self.progress.lock();
        progress.index = index;
        progress.fences_index = fences_index;
        progress.unprepared = unprepared;
        drop(progress);
        self.advanced.notify_all();
    }

    /// Wakes all waiting threads for good, because no more entries will be applied.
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

    /// Returns whether the token belongs to a current lease or to a lock that is still held.
    fn is_valid(&self, fence: Fence) -> bool {
        self.leases.get(&fence.id) == Some(&fence.number) || self.locks.contains(&fence)
    }

    /// Finds an exclusively leased range that overlaps the given range and requires a token other
    /// than `fence`.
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
    fn a_wait_for_addresses_ignores_other_memory() {
        let table = table(false);
        let is_ready = |index, within: Range<u64>| {
            table.wait_for_index(index, Some(&[within]), Duration::ZERO)
        };
        let large = NewOwner {
            addr: 100,
            len: 900,
            index: 5,
            keeps_contents: false,
        };
        table.publish(4, 9, Some(vec![large]));
        assert!(is_ready(9, 0..100) && is_ready(9, 1000..1001) && is_ready(4, 100..200));
        assert!(!is_ready(5, 99..101) && !is_ready(9, 999..1001) && !is_ready(10, 0..100));
        assert!(!table.wait_for_index(9, None, Duration::ZERO));
        table.publish(4, 9, None);
        assert!(!is_ready(9, 0..100), "without replicas");
    }

    #[test]
    fn a_wait_ends_at_the_index_or_at_the_close() {
        let table = table(false);
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| table.wait_for_index(3, None, Duration::from_secs(60)));
            table.publish(2, 9, None);
            table.publish(3, 9, None);
            assert!(waits.join().unwrap());
            let waits = scope.spawn(|| table.wait_for_index(4, None, Duration::from_secs(60)));
            table.close();
            assert!(!waits.join().unwrap());
        });
    }
}
