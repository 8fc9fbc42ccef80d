//! Page tables of the programs that map a segment, as their server sees them.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use mcomp_coherence::overlap;
use mcomp_shm::{LockedMapping, MissingProgram, PageTables, Segment};
use mcomp_wire::mapping::{Claim, MappingInfo};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::message::Notice;
use crate::program::Program;

/// Time after its start in which a server waits for programs that were registered with the server before it.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval in which it checks whether such a program has ended. The kernel does not announce that.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Time in which a running program answers a ping, or makes revoked memory inaccessible.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(1);

/// All mappings of a segment.
pub(crate) struct Programs {
    /// Weak, because the segment owns this.
    segment: Weak<Segment>,
    /// Taken after `missing`, and not held during system calls.
    known: RwLock<Vec<Arc<Program>>>,
    missing: Mutex<Missing>,
    /// Signalled when a program has come, answered or left, and at the end.
    changed: Condvar,
}

/// Mappings from the time of an earlier server, which may store to blocks that this server does not know.
struct Missing {
    mappings: Vec<LockedMapping>,
    /// Whether blocks may be exported that no known program maps. Their program may have ended while there was no server.
    has_unknown_blocks: bool,
    wait_until: Instant,
    is_stopping: bool,
}

impl Programs {
    /// Programs of a segment that no server has served since it was opened.
    pub(crate) fn new(segment: &Arc<Segment>) -> Result<Arc<Programs>, mcomp_shm::ShmError> {
        let missing = Missing {
            mappings: segment.mappings()?,
            has_unknown_blocks: true,
            wait_until: Instant::now() + RETURN_TIMEOUT,
            is_stopping: false,
        };
        Ok(Arc::new(Programs {
            segment: Arc::downgrade(segment),
            known: RwLock::default(),
            missing: Mutex::new(missing),
            changed: Condvar::new(),
        }))
    }

    pub(crate) fn add(&self, program: Arc<Program>) {
        let number = program.registration.number;
        let mut missing = self.missing.lock();
        if missing.is_stopping {
            // It has missed `stop`. An error means that the program has left.
            let _ = program.stream.shutdown(std::net::Shutdown::Both);
        }
        let was_plain = missing.mappings.iter().any(|missing| missing.number == number && missing.is_plain);
        program.keeps_at_home.store(was_plain, Relaxed);
        self.known.write().push(program);
        missing.mappings.retain(|missing| missing.number != number);
        self.changed.notify_all();
    }

    pub(crate) fn remove(&self, program: &Arc<Program>) {
        // With this lock, a thread that waits for the end of the mapping cannot miss it.
        let _missing = self.missing.lock();
        self.known.write().retain(|known| !Arc::ptr_eq(known, program));
        self.changed.notify_all();
    }

    pub(crate) fn is_known(&self, program: &Arc<Program>) -> bool {
        self.known.read().iter().any(|known| Arc::ptr_eq(known, program))
    }

    /// Ends the connections of processes that have ended.
    pub(crate) fn close_ended(&self) {
        let known = self.known.read().clone();
        known.iter().for_each(|program| program.close_if_ended());
    }

    /// Waits until no program has a pin.
    pub(crate) fn await_pins(&self) {
        let known = self.known.read().clone();
        known.iter().for_each(|program| program.pins.await_end(&program.blocks));
    }

    pub(crate) fn count(&self) -> usize {
        self.known.read().len()
    }

    /// Plain mappings of any of these blocks.
    pub(crate) fn plain(&self, blocks: &Range<u64>) -> Vec<Arc<Program>> {
        let known = self.known.read();
        known.iter().filter(|program| program.is_plain() && overlap(&program.blocks, blocks)).cloned().collect()
    }

    /// Whether a plain mapping keeps any of these blocks from other machines. It may be from the time of an earlier server.
    pub(crate) fn keep_at_home(&self, blocks: &Range<u64>) -> bool {
        let missing = self.missing.lock();
        missing.mappings.iter().any(|mapping| mapping.is_plain && overlap(&mapping.blocks, blocks))
            || self.plain(blocks).iter().any(|program| program.keeps_at_home.load(Relaxed))
    }

    /// Each mapping with the number of its faults.
    pub(crate) fn list(&self) -> Vec<(MappingInfo, u64)> {
        self.known
            .read()
            .iter()
            .map(|program| (program.registration.info.clone(), program.faults.load(Relaxed)))
            .collect()
    }

    /// Whether the server stops.
    pub(crate) fn is_stopping(&self) -> bool {
        self.missing.lock().is_stopping
    }

    /// Ends all waits and all connections.
    pub(crate) fn stop(&self) {
        self.missing.lock().is_stopping = true;
        self.changed.notify_all();
        for program in self.known.read().iter() {
            // An error means that the program has left.
            let _ = program.stream.shutdown(std::net::Shutdown::Both);
        }
    }

    /// Whether a mapping is still missing after the time for its return.
    pub(crate) fn has_overdue(&self) -> bool {
        let missing = self.missing.lock();
        !missing.mappings.is_empty() && Instant::now() >= missing.wait_until
    }

    /// Blocks of the mappings that are still missing.
    pub(crate) fn missing_blocks(&self) -> Vec<Range<u64>> {
        self.missing.lock().mappings.iter().map(|mapping| mapping.blocks.clone()).collect()
    }

    /// Waits until every mapping from the time of an earlier server is known or has ended, and takes all blocks back. After
    /// that, only blocks of known programs are exported. Calls `on_change` whenever fewer mappings may be missing. Returns
    /// early if the server stops.
    pub(crate) fn settle(&self, segment: &Segment, on_change: impl Fn()) {
        let mut warn_at = Some(self.missing.lock().wait_until);
        loop {
            let mut missing = self.missing.lock();
            self.forget_ended(&mut missing);
            let is_complete = missing.mappings.is_empty();
            MutexGuard::unlocked(&mut missing, &on_change);
            if missing.is_stopping {
                return;
            }
            if is_complete && MutexGuard::unlocked(&mut missing, || segment.take_back_all()).is_ok() {
                missing.has_unknown_blocks = false;
                return;
            }
            if warn_at.take_if(|at| Instant::now() >= *at).is_some() {
                tracing::warn!(
                    "a program that maps the memory has not answered since this server started, so snapshots and other \
                     users of its blocks wait: continue or end it (`fuser {}` shows its process id)",
                    segment.path().display()
                );
            }
            self.changed.wait_for(&mut missing, CHECK_INTERVAL);
        }
    }

    /// Ends the mappings for which `ends` is true.
    pub(crate) fn revoke(&self, reason: &str, ends: &dyn Fn(&Claim) -> bool) {
        let known = self.known.read();
        let mut ending: Vec<_> =
            known.iter().filter(|program| ends(&program.registration.info.claim)).cloned().collect();
        drop(known);
        // A repeated call does not wait again for a stopped program.
        ending.retain(|program| !(program.is_plain() && *program.is_revoked.lock()));
        let Some(segment) = self.segment.upgrade().filter(|_| !ending.is_empty()) else { return };
        for program in &ending {
            *program.is_revoked.lock() = true;
            program.silent_since.lock().get_or_insert_with(Instant::now);
            if let Err(error) = segment.take_back_range(program.blocks.clone()) {
                tracing::warn!(%error, "a mapping that has ended may still store to its memory");
            }
            // After an error the program has left.
            let _ = Notice::Revoked(reason.to_owned()).send(&program.stream);
        }
        // Running programs leave at once. A stopped one loads nothing.
        self.await_all(&ending, |_| false);
    }

    /// A plain mapping whose program does not answer a ping. Its state in /proc would not show a frozen container.
    pub(crate) fn find_silent(&self) -> Option<Arc<Program>> {
        let plain = self.plain(&(0..u64::MAX));
        plain.iter().for_each(|program| program.ping());
        self.await_all(&plain, |program| program.silent_since.lock().is_none()).cloned()
    }

    pub(crate) fn note_reply(&self, program: &Program) {
        let _missing = self.missing.lock();
        *program.silent_since.lock() = None;
        self.changed.notify_all();
    }

    /// A plain mapping that has outlived its revocation.
    pub(crate) fn find_unrevoked(&self) -> Option<Arc<Program>> {
        self.plain(&(0..u64::MAX)).into_iter().find(|program| {
            program.is_revoked.try_lock().is_some_and(|is_revoked| *is_revoked)
                && program.silent_since.lock().is_some_and(|since| since.elapsed() >= REVOKE_TIMEOUT)
        })
    }

    /// Waits until each program has left or is done. Returns one that is neither after [`REVOKE_TIMEOUT`].
    fn await_all<'a>(
        &self,
        programs: &'a [Arc<Program>],
        is_done: impl Fn(&Program) -> bool,
    ) -> Option<&'a Arc<Program>> {
        let wait_until = Instant::now() + REVOKE_TIMEOUT;
        let mut missing = self.missing.lock();
        loop {
            let awaited = programs.iter().find(|program| self.is_known(program) && !is_done(program))?;
            if missing.is_stopping || Instant::now() >= wait_until {
                return Some(awaited);
            }
            self.changed.wait_until(&mut missing, wait_until);
        }
    }

    /// Forgets missing mappings that have ended.
    fn forget_ended(&self, missing: &mut Missing) {
        if let Some(segment) = self.segment.upgrade() {
            missing.mappings.retain(|mapping| segment.has_mapping(mapping.number).unwrap_or(true));
        }
    }

    /// Waits until no mapping of any of these blocks is missing, at most until the end of the time for that.
    pub(crate) fn await_missing(&self, blocks: &Range<u64>) -> Result<(), MissingProgram> {
        let is_needed = |missing: &Missing| missing.mappings.iter().any(|mapping| overlap(&mapping.blocks, blocks));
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

impl PageTables for Programs {
    fn protect(&self, mapping: Option<u32>, blocks: Range<u64>) -> Result<(), MissingProgram> {
        self.await_missing(&blocks)?;
        let known = self.known.read();
        let of_mapping = |program: &&Arc<Program>| mapping.is_none_or(|number| program.registration.number == number);
        let mut programs = known.iter().filter(of_mapping);
        // Most blocks belong to one program. The list is free during the system call, which may wait for the program's kernel.
        let (first, more) = (programs.next().cloned(), programs.cloned().collect::<Vec<_>>());
        drop(known);
        for program in first.into_iter().chain(more) {
            program.pins.await_end(&blocks);
            program.protect(&blocks);
        }
        Ok(())
    }

    fn mapped(&self) -> Result<Vec<Range<u64>>, MissingProgram> {
        self.await_missing(&(0..u64::MAX))?;
        let has_unknown_blocks = self.missing.lock().has_unknown_blocks;
        match self.segment.upgrade() {
            Some(segment) if has_unknown_blocks => Ok(std::iter::once(0..segment.blocks()).collect()),
            _ => Ok(self.known.read().iter().map(|program| program.blocks.clone()).collect()),
        }
    }

    fn is_mapped(&self, block: u64) -> bool {
        self.known.read().iter().any(|program| program.blocks.contains(&block))
    }
}
