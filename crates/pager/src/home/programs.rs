//! Page tables of the programs that map a segment, as their server sees them.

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

/// Time for which a server waits for a mapping that is missing.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval in which it checks whether such a mapping has ended. The kernel does not announce that.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Time in which a running program replies to a ping, or makes revoked memory inaccessible.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// All mappings of a segment.
pub(crate) struct Programs {
    /// Weak, because the segment owns this.
    segment: Weak<Segment>,
    /// Taken after `missing`, and not held during system calls.
    connected: RwLock<Connected>,
    missing: Mutex<MissingMappings>,
    /// Signalled when a program has come, replied or left, and at the end.
    changed: Condvar,
    /// Blocks around all plain mappings since the last call of [`Programs::take_plain_blocks`].
    /// Taken alone.
    plain_blocks: Mutex<Option<Range<u64>>>,
}

#[derive(Default)]
struct Connected {
    programs: Vec<Arc<Program>>,
    mappings: Vec<Arc<PageTable>>,
    /// Number of mappings of each claim.
    specs: HashMap<MappingSpec, usize>,
}

/// Mappings that exist, and whose program has no connection: they are from the time of an earlier
/// server, or the connection has broken. The server cannot protect their pages.
struct MissingMappings {
    mappings: Vec<LockedMapping>,
    /// Process of each whose connection has broken. After its end, a lock may still be with the
    /// child of a fork.
    programs: HashMap<u32, Arc<Program>>,
    /// Whether blocks may be exported that no known program maps. Their program may have ended
    /// while there was no server.
    has_unknown_blocks: bool,
    wait_until: Instant,
    /// Time of the next check whether they still exist.
    check_due: Instant,
    is_stopping: bool,
}

impl Programs {
    /// Programs of a segment that no server has served since it was opened.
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

    /// Adds a process, or returns the reason against it.
    pub(crate) fn connect(&self, program: &Arc<Program>) -> Result<(), Rejection> {
        let missing = self.missing.lock();
        if missing.is_stopping {
            // It has missed `stop`, and tries the next server.
            program.channel.close();
        }
        let mut connected = self.connected.write();
        if connected.programs.len() >= PROGRAMS_MAX {
            return Err(Rejection::TooManyPrograms { max: PROGRAMS_MAX });
        }
        connected.programs.push(Arc::clone(program));
        Ok(())
    }

    /// Removes a process. Its mappings are missing until their file locks are gone, because it may
    /// still load their pages.
    pub(crate) fn disconnect(&self, program: &Arc<Program>) {
        let is_own = |mapping: &PageTable| Arc::ptr_eq(&mapping.program, program);
        let mut left = self.mappings(is_own);
        left.retain(|mapping| !self.is_stopping() && self.exists(mapping.registration.mapping_id));
        let mut missing = self.missing.lock();
        for mapping in left {
            let number = mapping.registration.mapping_id;
            let is_plain = mapping.keeps_at_home.load(Relaxed);
            // The program may have registered it on a new connection.
            let newer =
                self.mappings(|other| other.registration.mapping_id == number && !is_own(other));
            if newer.is_empty() {
                missing.mappings.push(LockedMapping {
                    number,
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

    /// Adds a mapping. If its claim is new, returns the number of distinct claims.
    pub(crate) fn add(&self, mapping: Arc<PageTable>) -> Option<usize> {
        let number = mapping.registration.mapping_id;
        let mut missing = self.missing.lock();
        let was_plain = missing
            .mappings
            .iter()
            .any(|missing| missing.number == number && missing.is_plain);
        mapping.keeps_at_home.store(was_plain, Relaxed);
        missing.mappings.retain(|missing| missing.number != number);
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
        // With this lock, a thread that waits for the end of the mapping cannot miss it.
        let _missing = self.missing.lock();
        self.connected
            .write()
            .remove(|connected| std::ptr::eq(connected, mapping));
        self.changed.notify_all();
    }

    /// The known mappings for which `is_chosen` is true.
    pub(crate) fn mappings(&self, is_chosen: impl Fn(&PageTable) -> bool) -> Vec<Arc<PageTable>> {
        self.connected
            .read()
            .mappings
            .iter()
            .filter(|mapping| is_chosen(mapping))
            .cloned()
            .collect()
    }

    /// Waits until no program has a pin.
    pub(crate) fn await_pins(&self) {
        let programs = self.connected.read().programs.clone();
        for program in &programs {
            program.pins.await_end(&(0..u64::MAX));
        }
    }

    /// Plain mappings of any of these blocks.
    pub(crate) fn plain(&self, blocks: &Range<u64>) -> Vec<Arc<PageTable>> {
        self.mappings(|mapping| mapping.program.is_plain() && overlap(&mapping.blocks, blocks))
    }

    /// Notes that a plain mapping is about to store to these blocks.
    pub(crate) fn note_plain(&self, blocks: &Range<u64>) {
        let mut around = self.plain_blocks.lock();
        *around = Some(match around.take() {
            Some(earlier) => around_both(earlier, blocks.clone()),
            None => blocks.clone(),
        });
    }

    /// Blocks around those to which plain mappings may have stored since the last call.
    pub(crate) fn take_plain_blocks(&self, segment: &Segment) -> Option<Range<u64>> {
        let mut around = self.plain_blocks.lock();
        let current = match segment.mappings() {
            Ok(mappings) => around_plain(&mappings),
            Err(_) => Some(0..segment.blocks()),
        };
        std::mem::replace(&mut *around, current)
    }

    /// Process id of the mapping with this number, if it is known.
    pub(crate) fn pid_of(&self, number: u32) -> Option<u32> {
        let connected = self
            .mappings(|mapping| mapping.registration.mapping_id == number)
            .pop();
        match connected {
            Some(mapping) => Some(mapping.program.pid),
            None => Some(self.missing.lock().programs.get(&number)?.pid),
        }
    }

    /// Whether a plain mapping keeps any of these blocks from other machines. It may be missing.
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

    /// Blocks of the mappings that overlap `blocks`, also of missing ones.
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

    /// Whether a mapping with this tag may exist. The tag of a missing one is unknown.
    pub(crate) fn may_have_tag(&self, tag: u64) -> bool {
        let mut missing = self.missing.lock();
        self.forget_ended(&mut missing);
        // A server that stops forgets programs that continue.
        let is_unknown = missing.is_stopping || !missing.mappings.is_empty();
        is_unknown
            || self
                .connected
                .read()
                .specs
                .keys()
                .any(|spec| spec.tag == tag)
    }

    /// Whether the server stops.
    pub(crate) fn is_stopping(&self) -> bool {
        self.missing.lock().is_stopping
    }

    /// Ends all waits and all connections.
    pub(crate) fn stop(&self) {
        self.missing.lock().is_stopping = true;
        self.changed.notify_all();
        let programs = self.connected.read().programs.clone();
        for program in &programs {
            program.channel.close();
        }
    }

    /// Whether a mapping is still missing after the time for its return.
    pub(crate) fn has_overdue(&self) -> bool {
        let missing = self.missing.lock();
        !missing.mappings.is_empty() && Instant::now() >= missing.wait_until
    }

    /// Blocks of the mappings that are missing.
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

    /// Main function of the thread that waits for missing mappings. When each is known or has
    /// ended, it takes all blocks back. After that, only blocks of known programs are exported.
    /// Calls `on_change` whenever fewer mappings may be missing.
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

    /// Ends the mappings for which `ends` is true.
    pub(crate) fn revoke(&self, reason: &str, ends: &dyn Fn(&MappingSpec) -> bool) {
        // A repeated call does not wait again for a stopped program.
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
            // No fault is served afterwards.
            let serving = mapping.program.has_overrun.lock();
            mapping.revoked_at.lock().get_or_insert_with(Instant::now);
            drop(serving);
            if let Err(error) = segment.take_back_range(mapping.blocks.clone()) {
                tracing::warn!(%error, "a mapping that has ended may still store to its memory");
            }
            mapping.program.revoke(mapping.base(), reason);
        }
        // Running programs leave at once. A stopped one loads nothing.
        self.await_all(&ending, |_| false);
    }

    /// A plain mapping whose program does not reply to a ping. Its state in /proc would not show a
    /// frozen container.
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

    /// A plain mapping that has outlived its revocation.
    pub(crate) fn find_unrevoked(&self) -> Option<Arc<PageTable>> {
        let is_late = |mapping: &Arc<PageTable>| {
            mapping
                .revoked_at
                .lock()
                .is_some_and(|at| at.elapsed() >= REVOKE_TIMEOUT)
        };
        self.plain(&(0..u64::MAX)).into_iter().find(is_late)
    }

    /// Waits until each mapping has ended or is done. Returns one that is neither after
    /// [`REVOKE_TIMEOUT`].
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

    /// Forgets missing mappings that have ended. The kernel searches all locks for each, so this
    /// takes at most a fifth of the time.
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
                .extract_if(.., |mapping| has_ended(mapping.number))
                .collect();
            for mapping in ended {
                programs.remove(&mapping.number);
            }
            missing.check_due = began + 5 * began.elapsed();
        }
    }

    /// Waits until no mapping of any of these blocks is missing, at most until the end of the time
    /// for that.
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
        // The list is free during the system call, which may wait for the program's kernel.
        for mapping in
            self.mappings(|mapping| overlap(&mapping.blocks, &blocks) && is_meant(mapping))
        {
            mapping.program.pins.await_end(&blocks);
            mapping.protect(&blocks);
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

/// The same blocks in ranges that do not overlap, in their order.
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
