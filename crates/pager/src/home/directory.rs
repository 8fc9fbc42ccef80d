//! The server as the home of blocks that other machines map: [`Home`] with a segment, threads and a
//! clock.
//!
//! One lock guards all of it. It is held while at most 1 MiB is copied, and while the blocks of a
//! pager that is expired or leaves are searched. A server without pagers does not take it for
//! requests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mcomp_coherence::{Blocks, Holders, Home, Need, PagerId, PinState, common, overlap};
use mcomp_net::PeerOrigin;
use mcomp_shm::Segment;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{
    MappingInfo, MappingReport, MappingSpec, MappingsReport, Mode, PagerReport, PagerState, ToPager,
};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::areas::{self, AREA_BLOCKS};
use crate::error::{BoxError, NotReturned, Rejection};
use crate::event::Waker;
use crate::home::busy::BusyBlocks;
use crate::home::programs::Programs;
use crate::home::timers::Timers;
use crate::program::PageTable;

mod leases;
mod link;

pub use leases::LeaseRules;
pub use link::{LinkError, PagerLink};

/// Time for which a pin waits while no pager returns anything. Clients wait longer for their reply.
const RECALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Areas that a cut recalls at a time.
const CUT_AREAS: usize = 4;
/// Writable blocks that a pager may have at the beginning of a cut, 4 MiB. All machines wait for
/// them.
const CUT_BLOCKS_MAX: usize = 1024;

/// Token of a pager while it is given up. No pager can attach with it.
const EXPELLED_TOKEN: u64 = u64::MAX;

/// Returns the reason if a program may not map memory.
pub(crate) type MappingCheck = Box<dyn Fn(&MappingSpec) -> Result<(), BoxError> + Send + Sync>;

/// The pagers of one server, and their blocks.
pub(crate) struct Directory {
    segment: Arc<Segment>,
    programs: Arc<Programs>,
    timers: Arc<Timers>,
    rules: LeaseRules,
    /// Name of this machine.
    machine: Arc<str>,
    pub(crate) check: OnceLock<MappingCheck>,
    /// Faults that were served, in place and for pagers.
    pub(crate) faults: AtomicU64,
    /// SeqCst: a request either sees it, or the first pager waits for that request.
    has_pagers: AtomicBool,
    /// Shared while grants are prepared. Exclusive while a link is replaced or its pager becomes
    /// expired, so that its thread hides no block that programs use again. Taken before `state`.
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
    /// The pins of faults that are not ready, each with the waker of its thread and the state that
    /// this knows.
    fault_pins: BTreeMap<u64, (Arc<Waker>, PinState)>,
    /// Number of answered recalls.
    returns: u64,
    /// Ticks of the timer since the pagers were read from the segment.
    ticks: u64,
    /// The first of these, which do not count: pagers still rely on the lease of an earlier server,
    /// which may have been longer.
    excess_ticks: u64,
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
    /// Its claims by their numbers.
    mappings: BTreeMap<u32, RemoteMapping>,
    /// Tags of rejected claims by their numbers, until it confirms their end. An earlier server may
    /// have allowed them.
    rejected: BTreeMap<u32, u64>,
    /// Whether it has announced all claims to this process.
    is_announced: bool,
    /// It holds no block outside of the areas with these numbers.
    areas: BTreeSet<u64>,
    /// Those with writable blocks when it became expired. Reports search only these, because a
    /// cache may be very large.
    poisoned_areas: Vec<u64>,
    /// Ticks since its last exchange.
    quiet_ticks: u64,
    /// Ticks for which it has owed a reply. After a whole lease its exchanges are rejected, so the
    /// lease runs out.
    owing_ticks: u64,
    /// Whether it has fetched while it owed that reply. Then it is not stopped.
    has_fetched_in_debt: bool,
    /// Time of the oldest store that it has not sent, by its last report.
    oldest_store: Option<Instant>,
}

struct RemoteMapping {
    info: MappingInfo,
    faults: u64,
    /// Reason of a revocation that the pager has not confirmed.
    revoked: Option<String>,
    /// The same for a revocation that no thread waits for.
    revoked_lazily: Option<String>,
}

impl RemotePager {
    /// Blocks that it may hold.
    fn blocks(&self, segment: &Segment) -> impl Iterator<Item = u64> + Clone {
        self.areas.iter().flat_map(|area| blocks_of(segment, *area))
    }

    /// Blocks to which it may store, if it has this number.
    fn writable(&self, id: PagerId, segment: &Segment) -> impl Iterator<Item = u64> {
        self.blocks(segment)
            .filter(move |block| is_writer(segment, 1 << id, *block))
    }

    fn find_poisoned_areas(&mut self, id: PagerId, segment: &Segment) {
        let is_poisoned =
            |area: &u64| blocks_of(segment, *area).any(|block| is_writer(segment, 1 << id, block));
        self.poisoned_areas = self.areas.iter().copied().filter(is_poisoned).collect();
    }

    /// Number of its poisoned blocks, if it is expired and has this number.
    fn poisoned_blocks(&self, id: PagerId, segment: &Segment) -> u64 {
        let blocks = self
            .poisoned_areas
            .iter()
            .flat_map(|area| blocks_of(segment, *area));
        blocks
            .filter(|block| is_writer(segment, 1 << id, *block) && segment.is_torn(*block))
            .count() as u64
    }

    fn has_revoked(&self) -> bool {
        self.mappings
            .values()
            .any(|mapping| mapping.revoked.is_some())
    }
}

/// Blocks that the server uses. No pager gets a conflicting right to them until this is dropped.
#[must_use]
pub struct Pin<'a> {
    directory: &'a Directory,
    id: u64,
}

impl Pin<'_> {
    pub(crate) fn state(&self) -> PinState {
        self.directory.state.lock().pin_state(self.id)
    }
}

impl DirectoryState {
    fn pin_state(&self, id: u64) -> PinState {
        self.home.pin_state(id).expect("a pin that was not dropped")
    }

    fn machine_of(&self, pager: PagerId) -> Arc<str> {
        self.pagers
            .get(&pager)
            .map(|pager| Arc::clone(&pager.machine))
            .unwrap_or_default()
    }
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        self.directory.change(|state| {
            state.fault_pins.remove(&self.id);
            state.home.unpin(self.id, &mut self.directory.blocks());
        });
    }
}

impl Directory {
    pub(crate) fn new(
        segment: &Arc<Segment>,
        programs: &Arc<Programs>,
        timers: &Arc<Timers>,
        rules: LeaseRules,
        machine: &str,
    ) -> Directory {
        let directory = Directory {
            segment: Arc::clone(segment),
            programs: Arc::clone(programs),
            timers: Arc::clone(timers),
            rules,
            machine: machine.into(),
            check: OnceLock::new(),
            faults: AtomicU64::new(0),
            has_pagers: AtomicBool::new(false),
            granting: RwLock::default(),
            state: Mutex::default(),
            changed: Condvar::new(),
            stopping: Condvar::new(),
        };
        directory.load();
        directory
    }

    /// Takes the pagers of an earlier server from the segment. The live ones get a new lease, in
    /// which they can connect again. No link and no pin may exist.
    pub(crate) fn load(&self) {
        let segment = &self.segment;
        let lease = self.lease();
        let pagers = pagers_in(segment);
        segment.set_pager_lease(if pagers.is_empty() {
            lease
        } else {
            lease.max(segment.pager_lease())
        });
        let excess = segment.pager_lease().saturating_sub(lease);
        let excess_ticks = excess.div_duration_f64(self.rules.time_of(1)).ceil() as u64;
        self.change(|state| {
            self.has_pagers.store(!pagers.is_empty(), SeqCst);
            let last_pin = state.last_pin;
            let is_stopping = state.is_stopping;
            *state = DirectoryState {
                pagers,
                excess_ticks,
                last_pin,
                is_stopping,
                ..DirectoryState::default()
            };
            self.recover(state);
        });
    }

    /// Ends the connections of all pagers. They keep their blocks, as through a restart.
    pub(crate) fn disconnect_all(&self) {
        let _granting = self.granting.write();
        self.change(|DirectoryState { home, pagers, .. }| {
            for (id, pager) in pagers {
                home.disconnect(*id);
                if let Some(waker) = pager.waker.take() {
                    waker.wake();
                }
            }
        });
    }

    pub(crate) fn lease(&self) -> Duration {
        self.rules.lease
    }

    pub(crate) fn machine_of(&self, pager: PagerId) -> Arc<str> {
        self.state.lock().machine_of(pager)
    }

    #[inline]
    pub(crate) fn has_pagers(&self) -> bool {
        self.has_pagers.load(SeqCst)
    }

    /// Bits of the pagers that prevent an access of this machine. Without a pin, that may change at
    /// any time.
    pub(crate) fn conflicting_holders(&self, block: u64, mode: Mode) -> u128 {
        self.blocks().holders(block).conflicting_holders(None, mode)
    }

    /// Returns the reason if a program may not map memory.
    pub(crate) fn check(&self, spec: &MappingSpec) -> Result<(), Rejection> {
        self.check.wait()(spec).map_err(Rejection::Check)
    }

    /// Recalls blocks for an access of this machine.
    pub(crate) fn pin(&self, ranges: Vec<(Range<u64>, Need)>) -> Result<Pin<'_>, NotReturned> {
        let mut state = self.state.lock();
        let pin = self.add_pin(&mut state, ranges);
        let mut timeout = RecallTimeout::new(state.returns, self.lease());
        while state.pin_state(pin.id) == PinState::Waiting && !state.is_stopping {
            let Some(deadline) = timeout.deadline(state.returns) else {
                break;
            };
            self.changed.wait_until(&mut state, deadline);
        }
        let result = match state.pin_state(pin.id) {
            PinState::Ready => Ok(()),
            PinState::Blocked(pager) => Err(NotReturned::Expired(state.machine_of(pager))),
            PinState::Waiting => {
                let owing = state
                    .pagers
                    .iter()
                    .filter(|(id, _)| state.home.awaits(**id));
                let longest = owing.max_by_key(|(_, pager)| pager.owing_ticks);
                Err(NotReturned::Late(
                    longest
                        .map(|(id, _)| state.machine_of(*id))
                        .unwrap_or_default(),
                ))
            }
        };
        drop(state);
        result.map(|()| pin)
    }

    /// Like [`Directory::pin`], without a wait. `waker` announces each change of [`Pin::state`].
    pub(crate) fn pin_for_fault(&self, range: (Range<u64>, Need), waker: &Arc<Waker>) -> Pin<'_> {
        let mut state = self.state.lock();
        let pin = self.add_pin(&mut state, vec![range]);
        if let first @ (PinState::Waiting | PinState::Blocked(_)) = state.pin_state(pin.id) {
            state.fault_pins.insert(pin.id, (Arc::clone(waker), first));
        }
        pin
    }

    fn add_pin(&self, state: &mut DirectoryState, ranges: Vec<(Range<u64>, Need)>) -> Pin<'_> {
        state.last_pin += 1;
        state.home.pin(state.last_pin, ranges);
        self.advance(state, None);
        Pin {
            directory: self,
            id: state.last_pin,
        }
    }

    /// Recalls all changed blocks while programs continue. Then it pauses the pagers that have many
    /// again, and recalls those.
    pub(crate) fn drain(&self) -> Result<(), NotReturned> {
        self.recall_writers(u128::MAX)?;
        let state = self.state.lock();
        let mut busy = 0;
        for (id, pager) in &state.pagers {
            if pager
                .writable(*id, &self.segment)
                .nth(CUT_BLOCKS_MAX)
                .is_some()
            {
                busy |= 1 << id;
            }
        }
        drop(state);
        self.pause(busy)
    }

    /// Brings the stores of all live pagers into the segment, and allows no more until
    /// [`Directory::end_cut`].
    pub(crate) fn begin_cut(&self) -> Result<(), NotReturned> {
        self.pause(u128::MAX)
    }

    pub(crate) fn end_cut(&self) {
        self.change(|state| state.home.pause(0));
    }

    fn pause(&self, pagers: u128) -> Result<(), NotReturned> {
        self.change(|state| state.home.pause(pagers));
        self.recall_writers(pagers).inspect_err(|_| self.end_cut())
    }

    /// Recalls the writable blocks of the pagers with these bits.
    pub(crate) fn recall_writers(&self, pagers: u128) -> Result<(), NotReturned> {
        let areas: BTreeSet<u64> = self
            .state
            .lock()
            .pagers
            .values()
            .flat_map(|pager| &pager.areas)
            .copied()
            .collect();
        let ranges = areas
            .into_iter()
            .map(|area| (blocks_of(&self.segment, area), Need::Save));
        let exclusive: Vec<_> = ranges
            .filter(|(range, _)| {
                range
                    .clone()
                    .any(|block| is_writer(&self.segment, pagers, block))
            })
            .collect();
        for ranges in exclusive.chunks(CUT_AREAS) {
            drop(self.pin(ranges.to_vec())?);
        }
        Ok(())
    }

    /// Waits until each pager of an earlier server that may map these blocks has announced its
    /// mappings, or is given up.
    pub(crate) fn await_mappings(&self, blocks: &Range<u64>) {
        let reason = "it has not announced its mappings since this server started, and some of \
                      them may have to be revoked";
        self.await_pagers(self.state.lock(), reason, |id, pager| {
            self.may_map_unknown(id, pager, blocks)
        });
    }

    fn may_map_unknown(&self, id: PagerId, pager: &RemotePager, blocks: &Range<u64>) -> bool {
        !pager.is_announced && overlap(&self.segment.pager_span(id), blocks)
    }

    /// Whether a pager may have a claim with this tag.
    pub(crate) fn may_have_tag(&self, tag: u64) -> bool {
        self.state.lock().pagers.values().any(|pager| {
            let allowed = pager
                .mappings
                .values()
                .map(|mapping| &mapping.info.spec.tag);
            !pager.is_announced
                || allowed
                    .chain(pager.rejected.values())
                    .any(|known| *known == tag)
        })
    }

    /// Blocks of the known claims, of all machines, that name no allocation.
    pub(crate) fn mapped_by_address(&self) -> Vec<Range<u64>> {
        let in_place = self
            .programs
            .mappings(|mapping| !mapping.registration.spec.is_allocation);
        let state = self.state.lock();
        let specs = state
            .pagers
            .values()
            .flat_map(|pager| pager.mappings.values())
            .map(|mapping| &mapping.info.spec);
        let remote = specs
            .filter(|spec| !spec.is_allocation)
            .map(MappingSpec::blocks);
        in_place
            .iter()
            .map(|mapping| mapping.blocks.clone())
            .chain(remote)
            .collect()
    }

    /// Rejects the blocks of a plain mapping to pagers from now on. Returns false if a pager maps
    /// one of them already.
    pub(crate) fn keep_at_home(&self, plain: &PageTable) -> bool {
        self.await_mappings(&plain.blocks);
        let state = self.state.lock();
        let mut mappings = state
            .pagers
            .values()
            .flat_map(|pager| pager.mappings.values());
        let is_alone = !mappings.any(|mapping| overlap(&mapping.info.spec.blocks(), &plain.blocks));
        plain.keeps_at_home.store(is_alone, Relaxed);
        is_alone
    }

    /// Ends known mappings of other machines, and waits until their pagers have confirmed that or
    /// are given up.
    pub(crate) fn revoke(&self, reason: &str, ends: &dyn Fn(&MappingSpec) -> bool) {
        let mut state = self.state.lock();
        let DirectoryState { home, pagers, .. } = &mut *state;
        for (id, pager) in pagers {
            for (spec_id, mapping) in &mut pager.mappings {
                if mapping.revoked.is_none() && ends(&mapping.info.spec) {
                    mapping.revoked = Some(reason.to_owned());
                    home.send(*id, ToPager::Revoke(*spec_id, reason.to_owned()));
                }
            }
        }
        self.advance(&mut state, None);
        self.await_pagers(
            state,
            &format!("memory that it maps is gone: {reason}"),
            |_, pager| pager.has_revoked(),
        );
    }

    /// Ends mappings of other machines without a wait. Returns false without a change if some of
    /// `blocks` may be unknown.
    pub(crate) fn revoke_lazily(
        &self,
        reason: &str,
        blocks: &Range<u64>,
        ends: &dyn Fn(&MappingSpec) -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        let DirectoryState { home, pagers, .. } = &mut *state;
        if pagers
            .iter()
            .any(|(id, pager)| self.may_map_unknown(*id, pager, blocks))
        {
            return false;
        }
        for (id, pager) in pagers {
            for (spec_id, mapping) in &mut pager.mappings {
                if mapping.revoked_lazily.is_none() && ends(&mapping.info.spec) {
                    mapping.revoked_lazily = Some(reason.to_owned());
                    self.segment.set_uninformed(*id, true);
                    home.send(*id, ToPager::Revoke(*spec_id, reason.to_owned()));
                }
            }
        }
        self.advance(&mut state, None);
        true
    }

    /// Waits until no pager is awaited. An expired one is given up for `reason` instead.
    fn await_pagers(
        &self,
        mut state: MutexGuard<'_, DirectoryState>,
        reason: &str,
        is_awaited: impl Fn(PagerId, &RemotePager) -> bool,
    ) {
        while !state.is_stopping
            && state
                .pagers
                .iter()
                .any(|(id, pager)| is_awaited(*id, pager))
        {
            match self
                .expired_pagers(&state)
                .into_iter()
                .find(|id| is_awaited(*id, &state.pagers[id]))
            {
                Some(id) => {
                    self.expel(&mut state, id, reason, self.rules.accepts_loss);
                }
                None => self.changed.wait(&mut state),
            }
        }
    }

    /// Grants no blocks of programs that have not registered with this server, because it cannot
    /// take their pages.
    pub(crate) fn withhold_missing(&self) {
        // Under the lock, so that no older list replaces a newer one.
        self.change(|state| state.home.withhold(self.programs.missing_blocks()));
    }

    /// Counts that a program of this machine takes a block from a pager.
    pub(crate) fn count_move(&self, offset: u64) {
        self.state.lock().busy.count(&self.machine, offset);
    }

    pub(crate) fn report(&self, first_addr: u64) -> MappingsReport {
        let report = |machine: &str, info: MappingInfo, is_in_place, faults| {
            let MappingInfo {
                pid,
                userfault_level,
                spec,
            } = info;
            let addr = first_addr + spec.bytes.start;
            let len = spec.bytes.end - spec.bytes.start;
            MappingReport {
                machine: machine.to_owned(),
                pid,
                userfault: userfault_level,
                is_in_place,
                addr,
                len,
                faults,
            }
        };
        let in_place = self
            .programs
            .mappings(|mapping| mapping.is_admitted.load(Relaxed))
            .into_iter();
        let mut mappings: Vec<_> = in_place
            .map(|one| report(&self.machine, one.info(), true, one.faults.load(Relaxed)))
            .collect();
        let state = self.state.lock();
        for pager in state.pagers.values() {
            mappings.extend(
                pager
                    .mappings
                    .values()
                    .map(|one| report(&pager.machine, one.info.clone(), false, one.faults)),
            );
        }
        let pagers = state
            .pagers
            .iter()
            .map(|(id, pager)| self.report_pager(*id, pager))
            .collect();
        let busy_blocks = state.busy.report(first_addr);
        drop(state);
        mappings.sort_by_key(|mapping| std::cmp::Reverse(mapping.faults));
        mappings.truncate(mcomp_wire::limits::MAX_REPORTED_MAPPINGS);
        MappingsReport {
            mappings,
            busy_blocks,
            faults: self.faults.load(SeqCst),
            pagers,
        }
    }

    /// See [`crate::Pager::report_pagers`].
    pub(crate) fn report_pagers(&self) -> (Vec<PagerReport>, u64) {
        // Marks are set and cleared under this lock.
        let state = self.state.lock();
        let pagers: Vec<_> = state
            .pagers
            .iter()
            .map(|(id, pager)| self.report_pager(*id, pager))
            .collect();
        let poisoned_blocks = pagers.iter().map(|pager| pager.poisoned_blocks).sum();
        (
            pagers,
            self.segment.torn_blocks().saturating_sub(poisoned_blocks),
        )
    }

    fn report_pager(&self, id: PagerId, pager: &RemotePager) -> PagerReport {
        let is_expired = self.pager_state(id) != PagerState::Live;
        let quiet = self.rules.time_of(pager.quiet_ticks);
        let poisoned_blocks = if is_expired {
            pager.poisoned_blocks(id, &self.segment)
        } else {
            0
        };
        let reported = pager.oldest_store.map(|time| time.elapsed());
        // An expired pager may have stored right after its last report.
        let oldest_store = if is_expired {
            (poisoned_blocks > 0).then(|| reported.unwrap_or(quiet))
        } else {
            reported
        };
        let ms = |time: Duration| time.as_millis() as u64;
        PagerReport {
            machine: pager.machine.to_string(),
            is_expired,
            quiet_ms: ms(quiet),
            expel_in_ms: ms(self.rules.give_up.saturating_sub(quiet)),
            oldest_store_ms: oldest_store.map(ms),
            poisoned_blocks,
        }
    }

    /// Ends the timer, and all waits for pagers.
    pub(crate) fn stop(&self) {
        // After a failed start, programs go on and register with the next server.
        self.check.get_or_init(|| Box::new(|_| Ok(())));
        self.change(|state| {
            state.is_stopping = true;
        });
        self.stopping.notify_all();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    fn change(&self, change: impl FnOnce(&mut DirectoryState)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.advance(&mut state, None);
    }

    /// Serves what is possible after a change, and wakes the threads that have work. `own` is the
    /// pager of this thread.
    fn advance(&self, state: &mut DirectoryState, own: Option<PagerId>) {
        state.home.advance(&mut self.blocks());
        for (id, pager) in &state.pagers {
            let has_messages = Some(*id) != own && state.home.unsent(*id) > 0;
            if has_messages && let Some(waker) = &pager.waker {
                waker.wake();
            }
        }
        for (id, (waker, last_seen)) in &mut state.fault_pins {
            if let Some(current) = state.home.pin_state(*id)
                && current != *last_seen
            {
                *last_seen = current;
                waker.wake();
            }
        }
        // Each request reads this word, so it is written only if it changes.
        let has_pagers = !state.pagers.is_empty();
        if self.has_pagers() != has_pagers {
            self.has_pagers.store(has_pagers, SeqCst);
        }
        self.changed.notify_all();
    }

    fn blocks(&self) -> SegmentBlocks<'_> {
        SegmentBlocks {
            segment: &self.segment,
            has_pagers: self.has_pagers(),
        }
    }
}

/// Deadline of a pin. It moves while pagers return blocks, because many blocks take long on a slow
/// network.
struct RecallTimeout {
    returns: u64,
    deadline: Instant,
    limit: Instant,
}

impl RecallTimeout {
    fn new(returns: u64, lease: Duration) -> RecallTimeout {
        let now = Instant::now();
        RecallTimeout {
            returns,
            deadline: now + RECALL_TIMEOUT,
            limit: now + lease.max(RECALL_TIMEOUT),
        }
    }

    /// The deadline, unless it has passed.
    fn deadline(&mut self, returns: u64) -> Option<Instant> {
        let now = Instant::now();
        if self.returns != returns {
            self.returns = returns;
            self.deadline = self.limit.min(now + RECALL_TIMEOUT);
        }
        (now < self.deadline).then_some(self.deadline)
    }
}

/// The pagers that have a token in the segment.
fn pagers_in(segment: &Segment) -> BTreeMap<PagerId, RemotePager> {
    let mut pagers = BTreeMap::new();
    for (id, token) in (0..).zip(segment.pager_tokens()) {
        if token != 0 {
            let pager = RemotePager {
                token,
                machine: "unknown".into(),
                ..RemotePager::default()
            };
            pagers.insert(id, pager);
        }
    }
    if pagers.is_empty() {
        return pagers;
    }
    for area in 0..segment.blocks().div_ceil(AREA_BLOCKS) {
        let holders = blocks_of(segment, area).fold(0, |all, block| all | segment.holders(block));
        for (id, pager) in &mut pagers {
            if (holders >> *id) & 1 == 1 {
                pager.areas.insert(area);
            }
        }
    }
    pagers
}

fn blocks_of(segment: &Segment, area: u64) -> Range<u64> {
    common(&areas::blocks_of(area), &(0..segment.blocks()))
}

/// Whether one of the pagers with these bits may store to a block.
fn is_writer(segment: &Segment, pagers: u128, block: u64) -> bool {
    segment.is_exclusive(block) && segment.holders(block) & pagers != 0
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
        if !self.has_pagers {
            return Holders::default();
        }
        Holders {
            pagers: self.segment.holders(block),
            is_exclusive: self.segment.is_exclusive(block),
        }
    }

    fn set_holders(&mut self, block: u64, holders: Holders) {
        self.segment
            .set_holders(block, holders.pagers, holders.is_exclusive);
    }

    fn write(&mut self, block: u64, bytes: &[u8]) {
        let span = self
            .segment
            .span(block * BLOCK_SIZE, BLOCK_SIZE)
            .expect("a checked block");
        // Only an exported block can fail. That one has never left, so no correct pager has bytes
        // of it.
        if let Err(error) = self.segment.write(span, bytes) {
            tracing::warn!(%error, "cannot store a block that a pager returned");
        }
    }

    fn lose(&mut self, block: u64) {
        self.segment.lose(block);
    }

    fn unpoison(&mut self, block: u64) {
        self.segment.unpoison(block);
    }

    fn is_lost(&self, block: u64) -> bool {
        self.segment.is_torn(block)
    }

    fn last_writer(&self, block: u64) -> Option<PagerId> {
        self.segment.last_pager(block)
    }

    fn expired(&self) -> u128 {
        self.segment.expired_pagers()
    }

    fn set_pager_state(&mut self, pager: PagerId, pager_state: PagerState) {
        self.segment.set_pager_state(
            pager,
            pager_state != PagerState::Live,
            pager_state == PagerState::LeaseBroken,
        );
    }
}
