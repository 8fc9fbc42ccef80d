//! The server as the home of blocks that other machines map: [`Home`] with a segment, threads and a clock.
//!
//! One lock guards all of it. It is held while at most 1 MiB is copied, and while the blocks of a pager that leaves are
//! searched. A server without pagers does not take it for requests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mcomp_coherence::{Blocks, Holders, Home, PagerId, overlap};
use mcomp_net::PeerOrigin;
use mcomp_shm::Segment;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Claim, MappingInfo, MappingReport, MappingsReport, Mode, ToPager};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::busy::BusyBlocks;
use crate::event::Waker;
use crate::program::Program;
use crate::programs::Programs;

mod link;

pub use link::{LinkError, PagerLink};

/// Ticks of the timer in one lease. Leases are counted in ticks, so a server that was suspended gives up no pager.
const LEASE_TICKS: u32 = 20;
/// Time for which a pin waits while no pager returns anything. Clients wait longer for their reply.
const RECALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Blocks of one *area*. The server searches the blocks of a pager only in areas from which it has fetched.
const AREA_BLOCKS: u64 = 256;
/// Areas that a cut recalls at a time.
const CUT_AREAS: usize = 4;

/// Returns the reason if a program may not map memory.
pub(crate) type Check = Box<dyn Fn(&Claim) -> Result<(), String> + Send + Sync>;

/// Blocks have not come back in time.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the pager of machine {machine:?} has not returned mapped memory: try again in {lease:?}, when its lease has ended"
)]
pub struct NotReturned {
    machine: Arc<str>,
    lease: Duration,
}

/// The pagers of one server, and their blocks.
pub(crate) struct Directory {
    segment: Arc<Segment>,
    programs: Arc<Programs>,
    pub(crate) lease: Duration,
    /// Name of this machine.
    machine: Arc<str>,
    pub(crate) check: OnceLock<Check>,
    /// Faults that were served, in place and for pagers.
    pub(crate) faults: AtomicU64,
    /// SeqCst: a request either sees it, or the first pager waits for that request.
    has_pagers: AtomicBool,
    /// Shared while grants are prepared. Exclusive while a link is replaced or given up, so that its thread hides no
    /// block that programs use again. Taken before `state`.
    granting: RwLock<()>,
    state: Mutex<DirectoryState>,
    /// Signalled after each change of `state`.
    changed: Condvar,
    /// Signalled when the server stops.
    stopping: Condvar,
}

#[derive(Default)]
struct DirectoryState {
    home: Home,
    pagers: BTreeMap<PagerId, RemotePager>,
    busy: BusyBlocks,
    last_pin: u64,
    /// Number of answered recalls.
    returns: u64,
    is_stopping: bool,
}

/// A pager that may hold blocks.
#[derive(Default)]
struct RemotePager {
    token: u64,
    machine: Arc<str>,
    /// Unknown until it connects to this process.
    origin: Option<PeerOrigin>,
    /// Wakes the thread of its connection, if it has one.
    waker: Option<Arc<Waker>>,
    /// Unknown until its first exchange with this process.
    mappings: Option<BTreeMap<u32, RemoteMapping>>,
    /// It holds no block outside of the areas with these numbers.
    areas: BTreeSet<u64>,
    /// Ticks since its last exchange.
    silent_ticks: u32,
    /// Ticks for which it has owed a reply. After a whole lease its exchanges are rejected, so the lease runs out.
    owing_ticks: u32,
}

struct RemoteMapping {
    info: MappingInfo,
    faults: u64,
    /// Reason of a revocation that the pager has not confirmed.
    revoked: Option<String>,
}

impl RemotePager {
    fn mappings(&self) -> impl Iterator<Item = &RemoteMapping> {
        self.mappings.iter().flat_map(BTreeMap::values)
    }

    /// Blocks that it may hold.
    fn blocks(&self, segment: &Segment) -> impl Iterator<Item = u64> + Clone {
        self.areas.iter().flat_map(|area| blocks_of(segment, *area))
    }

    fn has_revoked(&self) -> bool {
        self.mappings().any(|mapping| mapping.revoked.is_some())
    }
}

/// Blocks that the server uses. No pager gets a conflicting right to them until this is dropped.
#[must_use]
pub struct Pin<'a> {
    directory: &'a Directory,
    id: u64,
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        self.directory.change(|state| state.home.unpin(self.id));
    }
}

impl Directory {
    /// The pagers of an earlier server get a new lease, in which they can connect again.
    pub(crate) fn new(segment: &Arc<Segment>, programs: &Arc<Programs>, lease: Duration, machine: &str) -> Directory {
        let earlier = (0..).zip(segment.pager_tokens()).filter(|(_, token)| *token != 0);
        let mut pagers: BTreeMap<_, _> = earlier
            .map(|(id, token)| (id, RemotePager { token, machine: "unknown".into(), ..RemotePager::default() }))
            .collect();
        let areas = if pagers.is_empty() { 0 } else { segment.blocks().div_ceil(AREA_BLOCKS) };
        for area in 0..areas {
            let holders = blocks_of(segment, area).fold(0, |all, block| all | segment.holders(block));
            pagers
                .iter_mut()
                .filter(|(id, _)| holders >> **id & 1 == 1)
                .for_each(|(_, pager)| _ = pager.areas.insert(area));
        }
        segment.set_pager_lease(if pagers.is_empty() { lease } else { lease.max(segment.pager_lease()) });
        Directory {
            segment: Arc::clone(segment),
            programs: Arc::clone(programs),
            lease,
            machine: machine.into(),
            check: OnceLock::new(),
            faults: AtomicU64::new(0),
            has_pagers: AtomicBool::new(!pagers.is_empty()),
            granting: RwLock::default(),
            state: Mutex::new(DirectoryState { pagers, ..DirectoryState::default() }),
            changed: Condvar::new(),
            stopping: Condvar::new(),
        }
    }

    #[inline]
    pub(crate) fn has_pagers(&self) -> bool {
        self.has_pagers.load(SeqCst)
    }

    /// Bits of the pagers that prevent an access of this machine. Without a pin, that may change at any time.
    pub(crate) fn rivals(&self, block: u64, mode: Mode) -> u128 {
        self.blocks().holders(block).rivals(None, mode)
    }

    /// Returns the reason if a program may not map memory.
    pub(crate) fn check(&self, claim: &Claim) -> Result<(), String> {
        self.check.wait()(claim)
    }

    /// Recalls blocks for an access of this machine.
    pub(crate) fn pin(&self, runs: Vec<(Range<u64>, Mode)>) -> Result<Pin<'_>, NotReturned> {
        let mut state = self.state.lock();
        state.last_pin += 1;
        let id = state.last_pin;
        state.home.pin(id, runs);
        self.advance(&mut state, None);
        let mut patience = Patience::new(state.returns, self.lease);
        while !state.home.is_ready(id) && !state.is_stopping {
            let Some(deadline) = patience.deadline(state.returns) else { break };
            self.changed.wait_until(&mut state, deadline);
        }
        let late = (!state.home.is_ready(id)).then(|| {
            let owing = state.pagers.iter().filter(|(id, _)| state.home.awaits(**id)).map(|(_, pager)| pager);
            owing.max_by_key(|pager| pager.owing_ticks).map(|pager| Arc::clone(&pager.machine)).unwrap_or_default()
        });
        drop(state);
        let pin = Pin { directory: self, id };
        late.map_or(Ok(pin), |machine| Err(NotReturned { machine, lease: self.lease }))
    }

    /// Brings the stores of all other machines into the segment, and allows no more until [`Directory::end_cut`].
    ///
    /// Programs continue during the first pass. They wait only for the blocks that they have changed meanwhile.
    pub(crate) fn begin_cut(&self) -> Result<(), NotReturned> {
        self.recall_writers()?;
        self.change(|state| state.home.set_cutting(true));
        self.recall_writers().inspect_err(|_| self.end_cut())
    }

    pub(crate) fn end_cut(&self) {
        self.change(|state| state.home.set_cutting(false));
    }

    fn recall_writers(&self) -> Result<(), NotReturned> {
        let areas: BTreeSet<u64> = self.state.lock().pagers.values().flat_map(|pager| &pager.areas).copied().collect();
        let runs = areas.into_iter().map(|area| (blocks_of(&self.segment, area), Mode::Read));
        let away: Vec<_> = runs.filter(|(run, _)| run.clone().any(|block| self.segment.is_away(block))).collect();
        away.chunks(CUT_AREAS).try_for_each(|runs| self.pin(runs.to_vec()).map(drop))
    }

    /// Waits until each pager of an earlier server has announced its mappings, or has expired.
    pub(crate) fn await_mappings(&self) {
        let has_unknown = |state: &DirectoryState| state.pagers.values().any(|pager| pager.mappings.is_none());
        self.changed.wait_while(&mut self.state.lock(), |state| has_unknown(state) && !state.is_stopping);
    }

    /// Rejects the blocks of a plain mapping to pagers from now on. Returns false if a pager maps one of them already.
    pub(crate) fn keep_at_home(&self, program: &Program) -> bool {
        self.await_mappings();
        let state = self.state.lock();
        let mut mappings = state.pagers.values().flat_map(RemotePager::mappings);
        let is_alone = !mappings.any(|mapping| overlap(&mapping.info.claim.blocks(), &program.blocks));
        program.keeps_at_home.store(is_alone, Relaxed);
        is_alone
    }

    /// Ends known mappings of other machines, and waits until their pagers have confirmed that or have expired.
    pub(crate) fn revoke(&self, reason: &str, ends: &dyn Fn(&Claim) -> bool) {
        let mut state = self.state.lock();
        let DirectoryState { home, pagers, .. } = &mut *state;
        for (id, pager) in pagers {
            for (number, mapping) in pager.mappings.iter_mut().flatten() {
                if mapping.revoked.is_none() && ends(&mapping.info.claim) {
                    mapping.revoked = Some(reason.to_owned());
                    home.send(*id, ToPager::Revoke(*number, reason.to_owned()));
                }
            }
        }
        self.advance(&mut state, None);
        self.changed
            .wait_while(&mut state, |state| state.pagers.values().any(RemotePager::has_revoked) && !state.is_stopping);
    }

    /// Grants no blocks of programs that have not registered with this server, because it cannot take their pages.
    pub(crate) fn withhold_missing(&self) {
        let missing = self.programs.missing_blocks();
        self.change(|state| state.home.withhold(missing));
    }

    /// Counts that a program of this machine takes a block from a pager.
    pub(crate) fn count_move(&self, offset: u64) {
        self.state.lock().busy.count(&self.machine, offset);
    }

    pub(crate) fn report(&self, first_addr: u64) -> MappingsReport {
        let report = |machine: &str, MappingInfo { pid, grade, claim }: MappingInfo, is_in_place, faults| {
            let (addr, len) = (first_addr + claim.bytes.start, claim.bytes.end - claim.bytes.start);
            MappingReport { machine: machine.to_owned(), pid, grade, is_in_place, addr, len, faults }
        };
        let in_place = self.programs.list().into_iter();
        let mut mappings: Vec<_> = in_place.map(|(info, faults)| report(&self.machine, info, true, faults)).collect();
        let state = self.state.lock();
        for pager in state.pagers.values() {
            mappings.extend(pager.mappings().map(|one| report(&pager.machine, one.info.clone(), false, one.faults)));
        }
        let busy_blocks = state.busy.report(first_addr);
        drop(state);
        mappings.sort_by_key(|mapping| std::cmp::Reverse(mapping.faults));
        mappings.truncate(mcomp_wire::limits::MAX_REPORTED_MAPPINGS);
        MappingsReport { mappings, busy_blocks, faults: self.faults.load(SeqCst) }
    }

    /// Ends the timer, and all waits for pagers.
    pub(crate) fn stop(&self) {
        // After a failed start, programs go on and register with the next server.
        self.check.get_or_init(|| Box::new(|_| Ok(())));
        self.change(|state| state.is_stopping = true);
        self.stopping.notify_all();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    /// Main function of the thread that gives up silent pagers and ended programs.
    pub(crate) fn run_timer(&self) {
        // Pagers still rely on the lease of an earlier server, which may have been longer.
        let excess = self.segment.pager_lease().saturating_sub(self.lease);
        self.stopping.wait_while_for(&mut self.state.lock(), |state| !state.is_stopping, excess);
        for tick in 1u64.. {
            self.programs.close_ended();
            let mut state = self.state.lock();
            self.stopping.wait_while_for(&mut state, |state| !state.is_stopping, self.lease / LEASE_TICKS);
            let DirectoryState { home, pagers, is_stopping: false, .. } = &mut *state else { return };
            if tick == u64::from(LEASE_TICKS) {
                self.segment.set_pager_lease(self.lease);
            }
            for (id, pager) in pagers.iter_mut() {
                pager.silent_ticks += 1;
                let owes = pager.waker.is_none() || home.awaits(*id) || pager.has_revoked();
                pager.owing_ticks += u32::from(owes);
            }
            if pagers.values().any(|pager| pager.silent_ticks > LEASE_TICKS) {
                drop(state);
                let _granting = self.granting.write();
                self.change(|state| self.expire(state));
            }
        }
    }

    fn expire(&self, DirectoryState { home, pagers, .. }: &mut DirectoryState) {
        for (id, pager) in pagers.extract_if(.., |_, pager| pager.silent_ticks > LEASE_TICKS) {
            let lost_blocks = home.expire(id, pager.blocks(&self.segment), &mut self.blocks());
            self.segment.set_pager_token(id, 0);
            pager.waker.iter().for_each(|waker| waker.wake());
            tracing::warn!(machine = &*pager.machine, lost_blocks, "the lease of a pager has ended");
        }
    }

    fn change(&self, change: impl FnOnce(&mut DirectoryState)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.advance(&mut state, None);
    }

    /// Serves what is possible after a change, and wakes the threads that have work. `own` is the pager of this thread.
    fn advance(&self, state: &mut DirectoryState, own: Option<PagerId>) {
        state.home.advance(&mut self.blocks());
        let has_messages = |id: PagerId| Some(id) != own && state.home.unsent(id) > 0;
        let waiting = state.pagers.iter().filter(|(id, _)| has_messages(**id));
        waiting.filter_map(|(_, pager)| pager.waker.as_deref()).for_each(Waker::wake);
        // Each request reads this word, so it is written only if it changes.
        if self.has_pagers() == state.pagers.is_empty() {
            self.has_pagers.store(!state.pagers.is_empty(), SeqCst);
        }
        self.changed.notify_all();
    }

    fn blocks(&self) -> SegmentBlocks<'_> {
        SegmentBlocks { segment: &self.segment, has_pagers: self.has_pagers() }
    }
}

/// Deadline of a pin. It moves while pagers return blocks, because many blocks take long on a slow network.
struct Patience {
    returns: u64,
    deadline: Instant,
    limit: Instant,
}

impl Patience {
    fn new(returns: u64, lease: Duration) -> Patience {
        let now = Instant::now();
        Patience { returns, deadline: now + RECALL_TIMEOUT, limit: now + lease.max(RECALL_TIMEOUT) }
    }

    /// The deadline, unless it has passed.
    fn deadline(&mut self, returns: u64) -> Option<Instant> {
        let now = Instant::now();
        if std::mem::replace(&mut self.returns, returns) != returns {
            self.deadline = self.limit.min(now + RECALL_TIMEOUT);
        }
        (now < self.deadline).then_some(self.deadline)
    }
}

fn blocks_of(segment: &Segment, area: u64) -> Range<u64> {
    area * AREA_BLOCKS..segment.blocks().min((area + 1) * AREA_BLOCKS)
}

struct SegmentBlocks<'a> {
    segment: &'a Segment,
    /// Without pagers, the block table need not be read.
    has_pagers: bool,
}

impl Blocks for SegmentBlocks<'_> {
    fn count(&self) -> u64 {
        self.segment.blocks()
    }

    fn holders(&self, block: u64) -> Holders {
        match self.has_pagers {
            true => Holders { pagers: self.segment.holders(block), is_away: self.segment.is_away(block) },
            false => Holders::default(),
        }
    }

    fn set_holders(&mut self, block: u64, holders: Holders) {
        self.segment.set_holders(block, holders.pagers, holders.is_away);
    }

    fn write(&mut self, block: u64, bytes: &[u8]) {
        let span = self.segment.span(block * BLOCK_SIZE, BLOCK_SIZE).expect("a checked block");
        // Only an exported block can fail. That one has never left, so no correct pager has bytes of it.
        if let Err(error) = self.segment.write(span, bytes) {
            tracing::warn!(%error, "a block of a pager was not taken");
        }
    }

    fn lose(&mut self, block: u64) {
        self.segment.lose(block);
    }

    fn is_lost(&self, block: u64) -> bool {
        self.segment.is_torn(block)
    }
}
