//! The server's registry of the local programs that map its segment, through which it
//! write-protects their pages.
//!
//! A mapping can outlive its connection, when the server restarts or the connection breaks. We call
//! such a mapping *disconnected* (`missing` in the code). Its file lock on the segment tells us
//! that it still exists, but we can't protect its pages. Any operation that needs its blocks
//! therefore waits until the program registers it again, or until it is gone.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mcomp_coherence::overlap;
use mcomp_shm::{LockedMapping, MissingProgram, PageTables, Segment};
use mcomp_wire::mapping::MappingSpec;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::error::Rejection;
use crate::program::{PROGRAMS_MAX, PageTable, Program};

/// How long we wait for the program behind a disconnected mapping to reconnect, before operations
/// on its blocks start to fail.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often we check whether a disconnected mapping still exists. We have to poll, because the
/// kernel doesn't notify us when a file lock is released.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long we give a program to answer a ping or to unmap revoked memory, before we consider it
/// unresponsive.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// All local programs that map a segment, and their mappings, whether or not they are currently
/// connected.
pub(crate) struct Programs {
    /// This is a weak reference because the segment owns this struct, and a strong one would form a
    /// cycle.
    segment: Weak<Segment>,
    /// Never held during a system call. If you need both locks, take `missing` first.
    connected: RwLock<Connected>,
    missing: Mutex<MissingMappings>,
    /// Used with the `missing` lock. Notified when a mapping is added or removed, when a program
    /// disconnects or answers a ping, and at shutdown.
    changed: Condvar,
    /// A range that covers every mapping without userfaultfd that has existed since the last call
    /// of [`Programs::take_plain_blocks`]. This is a leaf lock.
    plain_blocks: Mutex<Option<Range<u64>>>,
}

#[derive(Default)]
struct Connected {
    programs: Vec<Arc<Program>>,
    mappings: Vec<Arc<PageTable>>,
    /// The number of mappings that use each distinct spec.
    specs: HashMap<MappingSpec, usize>,
}

/// Mappings that still exist although their program isn't connected, either because they were made
/// before the server restarted or because the connection broke. We can't write-protect their pages.
struct MissingMappings {
    mappings: Vec<LockedMapping>,
    /// The process behind each disconnected mapping, by mapping ID. We normally notice that a
    /// mapping is gone when its file lock disappears. A forked child can inherit that lock, though,
    /// so we also check whether the process has exited.
    programs: HashMap<u32, Arc<Program>>,
    /// Whether blocks outside all known mappings might still be marked as exported (writable by
    /// local programs). That happens if a program exits while no server is running.
    has_unknown_blocks: bool,
    wait_until: Instant,
    /// The earliest time at which we check again whether the disconnected mappings still exist.
    check_due: Instant,
    is_stopping: bool,
}

impl Programs {
    /// Creates the registry for a newly opened segment. Any mappings that already exist count as
    /// disconnected until their programs register them again.
    pub(crate) fn new(segment: &Arc<Segment>) -> Result<Arc<Programs>, mcomp_shm::ShmError> {
        let missing = MissingMappings {
            mappings: segment.mappings()?,
            programs: HashMap::new(),
            has_unknown_blocks: true,
            wait_until: Instant::now() + RETURN_TIMEOUT,
            check_due: Instant::now(),
            is_stopping: false,
        };
        Ok(Arc::new(Programs {
            segment: Arc::downgrade(segment),
            connected: RwLock::default(),
            plain_blocks: Mutex::new(around_plain(&missing.mappings)),
            missing: Mutex::new(missing),
            changed: Condvar::new(),
        }))
    }

    /// Adds a newly connected process. Fails if there are already too many.
    pub(crate) fn connect(&self, program: &Arc<Program>) -> Result<(), Rejection> {
        let missing = self.missing.lock();
        if missing.is_stopping {
            // This process connected too late for `stop` to close its connection, so we close it
            // here. It will reconnect once the server has restarted.
            program.channel.close();
        }
        let mut connected = self.connected.write();
        if connected.programs.len() >= PROGRAMS_MAX {
            return Err(Rejection::TooManyPrograms { max: PROGRAMS_MAX });
        }
        connected.programs.push(Arc::clone(program));
        Ok(())
    }

    /// Removes a process whose connection has closed. It might still be running and reading its
    /// pages, so we track its mappings as disconnected until their file locks disappear.
    pub(crate) fn disconnect(&self, program: &Arc<Program>) {
        let is_own = |mapping: &PageTable| Arc::ptr_eq(&mapping.program, program);
        let mut left = self.mappings(is_own);
        left.retain(|mapping| !self.is_stopping() && self.exists(mapping.registration.mapping_id));
        let mut missing = self.missing.lock();
        for mapping in left {
            let number = mapping.registration.mapping_id;
            let is_plain = mapping.keeps_at_home.load(Relaxed);
            // The program may already have registered the same mapping again on a new connection.
            let newer =
                self.mappings(|other| other.registration.mapping_id == number && !is_own(other));
            if newer.is_empty() {
                missing.mappings.push(LockedMapping {
                    id: number,
                    blocks: mapping.blocks.clone(),
                    is_plain,
                });
                missing.programs.insert(number, Arc::clone(program));
                missing.wait_until = Instant::now() + RETURN_TIMEOUT;
            }
        }
        let mut connected = self.connected.write();
        connected
            .programs
            .retain(|other| !Arc::ptr_eq(other, program));
        connected.remove(is_own);
        self.changed.notify_all();
    }

    /// Adds a mapping, and removes it from the disconnected mappings if it was one. If no other
    /// mapping has an identical `MappingSpec`, returns the new number of distinct specs.
    pub(crate) fn add(&self, mapping: Arc<PageTable>) -> Option<usize> {
        let number = mapping.registration.mapping_id;
        let mut missing = self.missing.lock();
        let was_plain = missing
            .mappings
            .iter()
            .any(|missing| missing.id == number && missing.is_plain);
        mapping.keeps_at_home.store(was_plain, Relaxed);
        missing.mappings.retain(|missing| missing.id != number);
        missing.programs.remove(&number);
        let Connected {
            mappings, specs, ..
        } = &mut *self.connected.write();
        let count = specs.entry(mapping.registration.spec.clone()).or_insert(0);
        *count += 1;
        let is_new_spec = *count == 1;
        mappings.push(mapping);
        self.changed.notify_all();
        is_new_spec.then_some(specs.len())
    }

    pub(crate) fn remove(&self, mapping: &PageTable) {
        // Threads that wait for a mapping to disappear check for it under this lock. Taking it here
        // ensures that they can't miss our notification.
        let _missing = self.missing.lock();
        self.connected
            .write()
            .remove(|connected| std::ptr::eq(connected, mapping));
        self.changed.notify_all();
    }

    /// Returns the mappings of connected programs for which `is_chosen` returns true.
    pub(crate) fn mappings(&self, is_chosen: impl Fn(&PageTable) -> bool) -> Vec<Arc<PageTable>> {
        self.connected
            .read()
            .mappings
            .iter()
            .filter(|mapping| is_chosen(mapping))
            .cloned()
            .collect()
    }

    /// Waits until every connected program has unpinned its pages, or its pins have expired.
    pub(crate) fn await_pins(&self) {
        let programs = self.connected.read().programs.clone();
        for program in &programs {
            program.pins.await_end(&(0..u64::MAX));
        }
    }

    /// Returns the *plain* mappings, those made without userfaultfd, that overlap these blocks.
    pub(crate) fn plain(&self, blocks: &Range<u64>) -> Vec<Arc<PageTable>> {
        self.mappings(|mapping| mapping.program.is_plain() && overlap(&mapping.blocks, blocks))
    }

    /// Records that a mapping without userfaultfd can store to these blocks from now on, without us
    /// noticing.
    pub(crate) fn note_plain(&self, blocks: &Range<u64>) {
        let mut around = self.plain_blocks.lock();
        *around = Some(match around.take() {
            Some(earlier) => around_both(earlier, blocks.clone()),
            None => blocks.clone(),
        });
    }

    /// Returns a range that covers all blocks which mappings without userfaultfd may have modified
    /// since the previous call.
    pub(crate) fn take_plain_blocks(&self, segment: &Segment) -> Option<Range<u64>> {
        let mut around = self.plain_blocks.lock();
        let current = match segment.mappings() {
            Ok(mappings) => around_plain(&mappings),
            Err(_) => Some(0..segment.blocks()),
        };
        std::mem::replace(&mut *around, current)
    }

    /// Returns the PID of the process that owns the mapping with this ID, if we know it.
    pub(crate) fn pid_of(&self, number: u32) -> Option<u32> {
        let connected = self
            .mappings(|mapping| mapping.registration.mapping_id == number)
            .pop();
        match connected {
            Some(mapping) => Some(mapping.program.pid),
            None => Some(self.missing.lock().programs.get(&number)?.pid),
        }
    }

    /// Whether any of these blocks must not be granted to other machines, because a local program
    /// maps it without userfaultfd. This includes programs that are currently disconnected.
    pub(crate) fn keep_at_home(&self, blocks: &Range<u64>) -> bool {
        let missing = self.missing.lock();
        missing
            .mappings
            .iter()
            .any(|mapping| mapping.is_plain && overlap(&mapping.blocks, blocks))
            || self
                .plain(blocks)
                .iter()
                .any(|mapping| mapping.keeps_at_home.load(Relaxed))
    }

    /// Returns the block ranges of all local mappings that overlap `blocks`, including disconnected
    /// mappings. The ranges are sorted and merged, but not clipped to `blocks`.
    pub(crate) fn loadable(&self, blocks: &Range<u64>) -> Vec<Range<u64>> {
        let missing = self.missing.lock();
        let connected = self.connected.read();
        let all = missing.mappings.iter().map(|mapping| &mapping.blocks);
        let all = all.chain(connected.mappings.iter().map(|mapping| &mapping.blocks));
        merged(
            all.filter(|mapped| overlap(mapped, blocks))
                .cloned()
                .collect(),
        )
    }

    /// Whether a local mapping with this tag (an ID that the program chose for it) might exist. We
    /// don't know the tags of disconnected mappings, so the answer is true as long as there are
    /// any.
    pub(crate) fn may_have_tag(&self, tag: u64) -> bool {
        let mut missing = self.missing.lock();
        self.forget_ended(&mut missing);
        // During shutdown we forget mappings although their programs keep running, so a mapping
        // with the requested tag could exist without our knowing.
        let is_unknown = missing.is_stopping || !missing.mappings.is_empty();
        is_unknown
            || self
                .connected
                .read()
                .specs
                .keys()
                .any(|spec| spec.tag == tag)
    }

    /// Whether the server is shutting down.
    pub(crate) fn is_stopping(&self) -> bool {
        self.missing.lock().is_stopping
    }

    /// Interrupts all threads that are waiting for programs, and closes the connections to all
    /// programs.
    pub(crate) fn stop(&self) {
        self.missing.lock().is_stopping = true;
        self.changed.notify_all();
        let programs = self.connected.read().programs.clone();
        for program in &programs {
            program.channel.close();
        }
    }

    /// Whether some mapping is still disconnected although its program has had enough time to
    /// reconnect.
    pub(crate) fn has_overdue(&self) -> bool {
        let missing = self.missing.lock();
        !missing.mappings.is_empty() && Instant::now() >= missing.wait_until
    }

    /// Returns the sorted and merged block ranges of all disconnected mappings.
    pub(crate) fn missing_blocks(&self) -> Vec<Range<u64>> {
        merged(
            self.missing
                .lock()
                .mappings
                .iter()
                .map(|mapping| mapping.blocks.clone())
                .collect(),
        )
    }

    /// The main loop of the thread that watches mappings whose program isn't connected to this
    /// server. `on_change` is called whenever some of them may have reconnected or disappeared.
    ///
    /// A program that exited while no server was running leaves its blocks marked as exported
    /// (writable by local programs). To clear those stale marks, we revoke the programs' write
    /// access to all blocks once after startup, as soon as no mapping is disconnected.
    pub(crate) fn settle(&self, segment: &Segment, on_change: impl Fn()) {
        let mut missing = self.missing.lock();
        let mut has_warned = false;
        while !missing.is_stopping {
            self.forget_ended(&mut missing);
            let is_complete = missing.mappings.is_empty();
            let since = missing.wait_until;
            MutexGuard::unlocked(&mut missing, &on_change);
            let mut is_settled = is_complete;
            if is_complete && missing.has_unknown_blocks {
                is_settled = MutexGuard::unlocked(&mut missing, || segment.take_back_all()).is_ok();
            }
            if is_settled {
                missing.has_unknown_blocks = false;
                has_warned = false;
                let is_calm = |missing: &mut MissingMappings| {
                    missing.mappings.is_empty() && missing.wait_until == since
                };
                self.changed.wait_while(&mut missing, |missing| {
                    is_calm(missing) && !missing.is_stopping
                });
                continue;
            }
            if Instant::now() >= missing.wait_until && !has_warned {
                has_warned = true;
                tracing::warn!(
                    "a program that maps the memory has not connected to this server, so \
                     snapshots and other users of its blocks wait: continue or end it (`fuser {}` \
                     shows its process id)",
                    segment.path().display()
                );
            }
            let is_waiting = |missing: &mut MissingMappings| {
                !missing.is_stopping && (is_complete || !missing.mappings.is_empty())
            };
            self.changed
                .wait_while_for(&mut missing, is_waiting, CHECK_INTERVAL);
        }
    }

    /// Revokes the local mappings for which `ends` returns true: write-protects their pages, tells
    /// their programs, and waits briefly for those to unmap them.
    pub(crate) fn revoke(&self, reason: &str, ends: &dyn Fn(&MappingSpec) -> bool) {
        // Skip mappings that an earlier call already revoked and waited for, so that a stopped
        // program doesn't delay every call.
        let is_repeated = |mapping: &PageTable| {
            mapping
                .revoked_at
                .lock()
                .is_some_and(|at| mapping.program.is_plain() || at.elapsed() >= REVOKE_TIMEOUT)
        };
        let ending =
            self.mappings(|mapping| ends(&mapping.registration.spec) && !is_repeated(mapping));
        if ending.is_empty() {
            return;
        }
        let Some(segment) = self.segment.upgrade() else {
            return;
        };
        for mapping in &ending {
            // The page fault thread holds this lock while it serves a fault. Marking the mapping
            // under the lock guarantees that no fault for it is served afterwards.
            let serving = mapping.program.has_overrun.lock();
            mapping.revoked_at.lock().get_or_insert_with(Instant::now);
            drop(serving);
            if let Err(error) = segment.take_back_range(mapping.blocks.clone()) {
                tracing::warn!(%error, "a mapping that has ended may still store to its memory");
            }
            mapping.program.revoke(mapping.base(), reason);
        }
        // A running program unmaps the memory right away. If the wait times out, the program is
        // stopped, and isn't reading the memory anyway.
        self.await_all(&ending, |_| false);
    }

    /// Pings all programs that map memory without userfaultfd, and returns a mapping whose program
    /// doesn't answer in time. Checking the process state in `/proc` wouldn't do, because it
    /// doesn't reveal a frozen container.
    pub(crate) fn find_unresponsive(&self) -> Option<Arc<PageTable>> {
        let plain = self.plain(&(0..u64::MAX));
        for mapping in &plain {
            mapping.program.ping();
        }
        self.await_all(&plain, |mapping| mapping.program.pinged_at.lock().is_none())
            .cloned()
    }

    pub(crate) fn note_reply(&self, program: &Program) {
        let _missing = self.missing.lock();
        *program.pinged_at.lock() = None;
        self.changed.notify_all();
    }

    /// Returns a mapping without userfaultfd that its program has failed to unmap in time after we
    /// revoked it.
    pub(crate) fn find_unrevoked(&self) -> Option<Arc<PageTable>> {
        let is_late = |mapping: &Arc<PageTable>| {
            mapping
                .revoked_at
                .lock()
                .is_some_and(|at| at.elapsed() >= REVOKE_TIMEOUT)
        };
        self.plain(&(0..u64::MAX)).into_iter().find(is_late)
    }

    /// Waits until each of the mappings has either been removed or satisfies `is_done`. If that
    /// takes longer than [`REVOKE_TIMEOUT`], returns a mapping that is still pending.
    fn await_all<'a>(
        &self,
        mut mappings: &'a [Arc<PageTable>],
        is_done: impl Fn(&PageTable) -> bool,
    ) -> Option<&'a Arc<PageTable>> {
        let wait_until = Instant::now() + REVOKE_TIMEOUT;
        let is_connected = |mapping| {
            self.connected
                .read()
                .mappings
                .iter()
                .any(|connected| Arc::ptr_eq(connected, mapping))
        };
        let mut missing = self.missing.lock();
        loop {
            let first_pending = mappings
                .iter()
                .position(|mapping| is_connected(mapping) && !is_done(mapping))?;
            mappings = &mappings[first_pending..];
            if missing.is_stopping || Instant::now() >= wait_until {
                return mappings.first();
            }
            self.changed.wait_until(&mut missing, wait_until);
        }
    }

    fn exists(&self, number: u32) -> bool {
        self.segment
            .upgrade()
            .is_some_and(|segment| segment.has_mapping(number).unwrap_or(true))
    }

    /// Forgets the disconnected mappings that no longer exist. Each check makes the kernel search
    /// all file locks, so we rate-limit this to use at most a fifth of the time.
    fn forget_ended(&self, missing: &mut MissingMappings) {
        let began = Instant::now();
        if began >= missing.check_due {
            let MissingMappings {
                mappings, programs, ..
            } = missing;
            let has_ended = |number| {
                programs
                    .get(&number)
                    .is_some_and(|program| program.has_ended())
                    || !self.exists(number)
            };
            let ended: Vec<_> = mappings
                .extract_if(.., |mapping| has_ended(mapping.id))
                .collect();
            for mapping in ended {
                programs.remove(&mapping.id);
            }
            missing.check_due = began + 5 * began.elapsed();
        }
    }

    /// Waits until no disconnected mapping overlaps these blocks. Fails if a program doesn't
    /// reconnect by the deadline, or if the server shuts down.
    pub(crate) fn await_missing(&self, blocks: &Range<u64>) -> Result<(), MissingProgram> {
        let is_needed = |missing: &MissingMappings| {
            missing
                .mappings
                .iter()
                .any(|mapping| overlap(&mapping.blocks, blocks))
        };
        let mut missing = self.missing.lock();
        while is_needed(&missing) {
            self.forget_ended(&mut missing);
            if !is_needed(&missing) {
                break;
            }
            if missing.is_stopping || Instant::now() >= missing.wait_until {
                return Err(MissingProgram);
            }
            self.changed.wait_for(&mut missing, CHECK_INTERVAL);
        }
        Ok(())
    }
}

impl Connected {
    fn remove(&mut self, is_chosen: impl Fn(&PageTable) -> bool) {
        for mapping in self.mappings.extract_if(.., |mapping| is_chosen(mapping)) {
            let spec = &mapping.registration.spec;
            match self.specs.get_mut(spec) {
                Some(count @ 2..) => *count -= 1,
                _ => {
                    self.specs.remove(spec);
                }
            }
        }
    }
}

impl PageTables for Programs {
    fn protect(&self, number: Option<u32>, blocks: Range<u64>) -> Result<(), MissingProgram> {
        self.await_missing(&blocks)?;
        let is_meant = |mapping: &PageTable| {
            number.is_none_or(|number| mapping.registration.mapping_id == number)
        };
        // `mappings` returns a copy of the list, so we hold no lock during the ioctl, which can
        // block on the program's address space lock.
        for mapping in
            self.mappings(|mapping| overlap(&mapping.blocks, &blocks) && is_meant(mapping))
        {
            mapping.program.pins.await_end(&blocks);
            mapping.protect(&blocks).map_err(|_| MissingProgram)?;
        }
        Ok(())
    }

    fn mapped(&self) -> Result<Vec<Range<u64>>, MissingProgram> {
        self.await_missing(&(0..u64::MAX))?;
        let has_unknown_blocks = self.missing.lock().has_unknown_blocks;
        match self.segment.upgrade() {
            Some(segment) if has_unknown_blocks => {
                Ok(std::iter::once(0..segment.blocks()).collect())
            }
            _ => Ok(self.loadable(&(0..u64::MAX))),
        }
    }

    fn is_mapped(&self, block: u64) -> bool {
        self.connected
            .read()
            .mappings
            .iter()
            .any(|mapping| mapping.blocks.contains(&block))
    }
}

fn around_plain(mappings: &[LockedMapping]) -> Option<Range<u64>> {
    mappings
        .iter()
        .filter(|mapping| mapping.is_plain)
        .map(|mapping| mapping.blocks.clone())
        .reduce(around_both)
}

fn around_both(one: Range<u64>, other: Range<u64>) -> Range<u64> {
    one.start.min(other.start)..one.end.max(other.end)
}

/// Sorts block ranges, and merges those that overlap or touch.
fn merged(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|blocks| blocks.start);
    let mut merged: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        if let Some(last) = merged.last_mut()
            && range.start <= last.end
        {
            last.end = last.end.max(range.end);
        } else {
            merged.push(range);
        }
    }
    merged
}
