//! The server's coherence directory, which tracks the pagers on other machines and the blocks that
//! they cache. It connects the [`Home`] state machine to the shared memory segment, threads and the
//! clock.
//!
//! A single lock guards the directory's state. The longest operations under it are copying up to 1
//! MiB, and scanning a pager's blocks, for example when it expires, rejoins or leaves, and before a
//! snapshot. As long as no pager is attached, client requests don't take the lock at all.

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
use mcomp_wire::timeouts::RECALL_TIMEOUT;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::areas;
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

/// How many 1 MiB areas we recall at a time when collecting dirty blocks for a snapshot.
const CUT_AREAS: usize = 4;
/// The number of writable blocks (4 MiB) that a pager can keep until a snapshot cut begins. Writers
/// on all machines stall while these are recalled, so we drain pagers with more blocks beforehand.
const CUT_BLOCKS_MAX: usize = 1024;

/// Replaces a pager's token in the segment while we are expelling it. No pager can attach with this
/// value, and a restarted server that finds it completes the expulsion.
const EXPELLED_TOKEN: u64 = u64::MAX;

/// A callback that decides whether a new mapping is allowed. Its error is shown to the program.
pub(crate) type MappingCheck = Box<dyn Fn(&MappingSpec) -> Result<(), BoxError> + Send + Sync>;

/// Tracks the remote pagers that are attached to this server, and the blocks that they hold.
pub(crate) struct Directory {
    segment: Arc<Segment>,
    programs: Arc<Programs>,
    timers: Arc<Timers>,
    rules: LeaseRules,
    /// This machine's host name, for reports.
    machine: Arc<str>,
    pub(crate) check: OnceLock<MappingCheck>,
    /// The total number of page faults that we have served, for both local programs and remote
    /// pagers.
    pub(crate) faults: AtomicU64,
    /// Whether any remote pager is attached. We use `SeqCst` so that a concurrent client request
    /// either sees this flag, or is seen and waited for when the first pager attaches.
    has_pagers: AtomicBool,
    /// A connection thread holds this for reading while it prepares grants, which removes the
    /// granted pages from local programs. We take it for writing to replace a pager's connection or
    /// expire its lease. Otherwise the old thread could still remove a page that local programs are
    /// using again. Lock this before `state`.
    granting: RwLock<()>,
    state: Mutex<DirectoryState>,
    /// Notified whenever `state` changes.
    changed: Condvar,
    /// Notified when the server shuts down, to wake the lease timer thread.
    stopping: Condvar,
}

#[derive(Default)]
struct DirectoryState {
    home: Home,
    pagers: BTreeMap<PagerId, RemotePager>,
    busy: BusyBlocks,
    last_pin: u64,
    /// A bitmap of the pagers that a snapshot cut has paused.
    paused_for_cut: u128,
    /// Block reservations (pins) for local page faults that couldn't be granted immediately, by pin
    /// ID. Each has the waker of the thread that serves the fault, and the pin state that we last
    /// told it about.
    fault_pins: BTreeMap<u64, (Arc<Waker>, PinState)>,
    /// Counts the times that a pager has answered a recall or returned blocks. Waiting threads
    /// watch it to detect progress.
    returns: u64,
    /// The number of lease timer ticks since we loaded the list of pagers from the segment.
    ticks: u64,
    /// The number of initial ticks that don't count towards lease expiry. The previous server
    /// process may have granted longer leases than we do, and pagers still rely on those.
    excess_ticks: u64,
    is_stopping: bool,
}

/// What the server knows about a pager on another machine that might hold some of its blocks.
#[derive(Default)]
struct RemotePager {
    token: u64,
    machine: Arc<str>,
    /// The address or local user that the pager connected from. `None` if we loaded the pager from
    /// the segment and it hasn't reconnected yet.
    origin: Option<PeerOrigin>,
    /// Wakes the thread that serves this pager's connection. `None` while it is disconnected.
    waker: Option<Arc<Waker>>,
    /// The mappings that the pager has announced, by the ID that it chose for each.
    mappings: BTreeMap<u32, RemoteMapping>,
    /// Mappings that we rejected and that the pager hasn't unmapped yet, as a map from their ID to
    /// their tag (see `Pager::may_have_tag`). They could still be in use, because a previous server
    /// process may have accepted them.
    rejected: BTreeMap<u32, u64>,
    /// Whether the pager has announced all its mappings since this server process started.
    is_announced: bool,
    /// The indices of the 1 MiB areas in which the pager might hold blocks. This spares us from
    /// scanning the whole segment.
    areas: BTreeSet<u64>,
    /// The 1 MiB areas in which the pager held writable blocks when its lease expired. Reports scan
    /// only these for poisoned blocks, because the pager's cache could be very large.
    poisoned_areas: Vec<u64>,
    /// Lease timer ticks since the pager last renewed its lease.
    quiet_ticks: u64,
    /// For how many lease timer ticks we have been waiting for the pager to answer a recall or
    /// revocation, or to reconnect. After a whole lease period we reject its requests, so that
    /// heartbeats alone can't keep its lease alive.
    owing_ticks: u64,
    /// Whether the pager has fetched blocks while a recall was unanswered. That proves that it
    /// hasn't suspended access, so we don't accept returned blocks as a substitute for the answer.
    has_fetched_in_debt: bool,
    /// The time of the pager's oldest store that it hasn't written back yet, according to its last
    /// heartbeat.
    oldest_store: Option<Instant>,
}

struct RemoteMapping {
    info: MappingInfo,
    faults: u64,
    /// If we have revoked the mapping and are waiting for the pager to confirm that, the reason for
    /// the revocation.
    revoked: Option<String>,
    /// If we have revoked the mapping without waiting for the pager's confirmation, the reason for
    /// the revocation.
    revoked_lazily: Option<String>,
}

impl RemotePager {
    /// Returns a superset of the blocks that this pager holds: all blocks in the areas that it has
    /// fetched from.
    fn blocks(&self, segment: &Segment) -> impl Iterator<Item = u64> + Clone {
        self.areas.iter().flat_map(|area| blocks_of(segment, *area))
    }

    /// Returns the blocks that this pager holds with write access. `id` must be this pager's ID.
    fn writable(&self, id: PagerId, segment: &Segment) -> impl Iterator<Item = u64> {
        self.blocks(segment)
            .filter(move |block| is_writer(segment, 1 << id, *block))
    }

    fn find_poisoned_areas(&mut self, id: PagerId, segment: &Segment) {
        let is_poisoned =
            |area: &u64| blocks_of(segment, *area).any(|block| is_writer(segment, 1 << id, block));
        self.poisoned_areas = self.areas.iter().copied().filter(is_poisoned).collect();
    }

    /// Counts the blocks that are poisoned (unreadable) because this pager held them for writing
    /// when its lease expired. `id` must be this pager's ID.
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

/// A guard that reserves blocks for the server's own use. No remote pager is granted conflicting
/// access to them until it is dropped.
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

    /// Loads the list of pagers that a previous server process left in the segment. Those whose
    /// lease hadn't expired get a fresh lease, which gives them time to reconnect. There must be no
    /// pager connections and no pinned blocks when this is called.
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

    /// Closes the connections to all pagers. They keep their blocks, just as they would across a
    /// server restart.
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

    /// Returns a bitmap of the remote pagers that would have to return a block before this machine
    /// can access it in `mode`. Unless the block is pinned, the answer can change at any time.
    pub(crate) fn conflicting_holders(&self, block: u64, mode: Mode) -> u128 {
        self.blocks().holders(block).conflicting_holders(None, mode)
    }

    /// Asks the server's callback whether a new mapping is allowed. Blocks until that callback has
    /// been installed.
    pub(crate) fn check(&self, spec: &MappingSpec) -> Result<(), Rejection> {
        self.check.wait()(spec).map_err(Rejection::Check)
    }

    /// Reserves blocks for an access on this machine, and waits until the remote pagers with
    /// conflicting copies have returned them.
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

    /// Like [`Directory::pin`], but returns immediately. `waker` is woken whenever the result of
    /// [`Pin::state`] changes.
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

    /// Prepares for a snapshot cut by recalling all writable blocks while the programs keep
    /// running. Pagers that have acquired many writable blocks again by then lose write access
    /// until the cut is over, and we recall their blocks a second time.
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

    /// Recalls the dirty blocks of all pagers with a valid lease, so that the segment is up to date
    /// for a snapshot. No pager gets write access again until [`Directory::end_cut`].
    pub(crate) fn begin_cut(&self) -> Result<(), NotReturned> {
        self.pause(u128::MAX)
    }

    pub(crate) fn end_cut(&self) {
        self.change(|state| {
            state.paused_for_cut = 0;
        });
    }

    /// Takes account of a change of [`Segment::is_in_final_pause`].
    pub(crate) fn apply_final_pause(&self) {
        self.change(|_| {});
    }

    fn pause(&self, pagers: u128) -> Result<(), NotReturned> {
        self.change(|state| {
            state.paused_for_cut = pagers;
        });
        self.recall_writers(pagers).inspect_err(|_| self.end_cut())
    }

    /// Recalls the blocks that the pagers in this bitmap hold for writing. They keep read-only
    /// copies.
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

    /// After a server restart, waits until we know all remote mappings of these blocks. Every pager
    /// that might map them must either announce its mappings again, or be expelled when its lease
    /// expires.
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

    /// Returns the block ranges that remote pagers map, or might map if they haven't announced
    /// their mappings since the server started.
    pub(crate) fn maybe_mapped(&self) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        for (id, pager) in &self.state.lock().pagers {
            if !pager.is_announced {
                ranges.push(self.segment.pager_span(*id));
            }
            // A pager learns of a lazy revocation before its programs can use the mapping again.
            let live = pager
                .mappings
                .values()
                .filter(|mapping| mapping.revoked_lazily.is_none());
            ranges.extend(live.map(|mapping| mapping.info.spec.blocks()));
        }
        ranges
    }

    /// Whether any remote pager might have a mapping with this tag (an ID that the program chose
    /// for it). We have to assume so while a pager hasn't announced its mappings since the server
    /// started.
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

    /// Returns the block ranges of all known mappings, local or remote, that were made by plain
    /// address rather than through an allocation.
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

    /// Stops granting the blocks of a plain mapping (one without userfaultfd) to remote pagers,
    /// because we couldn't take them back from that program. Returns false if a remote pager
    /// already maps any of them.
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

    /// Revokes the known remote mappings for which `ends` returns true. Waits until each affected
    /// pager has confirmed the revocation, or has been expelled because its lease expired.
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

    /// Revokes the remote mappings for which `ends` returns true, without waiting for the pagers to
    /// confirm. Returns false and does nothing if some pager might map part of `blocks` but hasn't
    /// announced its mappings since the server started.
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

    /// Waits until `is_awaited` is false for every pager. We don't wait for a pager whose lease has
    /// expired, but expel it and log `reason`.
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

    /// Stops granting blocks that are mapped by local programs which currently have no connection
    /// to this server. Without a connection, we can't remove those pages from the program.
    pub(crate) fn withhold_missing(&self) {
        // Compute the list under the directory lock, so that a concurrent call can't overwrite a
        // newer list with an older one.
        self.change(|state| state.home.withhold(self.programs.missing_blocks()));
    }

    /// Updates the contention statistics after a local program's access at `offset` took a block
    /// from a remote pager.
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

    /// Returns the status of each remote pager, and the number of unreadable blocks that no expired
    /// pager can still return.
    pub(crate) fn report_pagers(&self) -> (Vec<PagerReport>, u64) {
        // Holding the lock keeps the two counts consistent, because no pager can expire or return
        // poisoned blocks in between.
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
        // If an expired pager last reported no unsent stores, it could still have stored right
        // after that report. Assume that it did.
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

    /// Stops the lease timer thread, and interrupts all threads that are waiting for pagers.
    pub(crate) fn stop(&self) {
        // If the server failed to start, the callback that checks new mappings was never installed.
        // Unblock the waiting programs by accepting their mappings, so that they keep running and
        // register with the next server.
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

    /// Runs the coherence state machine after a change, and wakes every thread that now has work.
    /// `own` is the pager whose connection the calling thread serves, which doesn't need waking.
    fn advance(&self, state: &mut DirectoryState, own: Option<PagerId>) {
        state.home.pause(if self.segment.is_in_final_pause() {
            u128::MAX
        } else {
            state.paused_for_cut
        });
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
        // Every client request reads this flag, so write it only when it changes to avoid
        // invalidating their cache line.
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

/// The timeout for waiting for recalled blocks. It is extended whenever a pager makes progress, up
/// to a fixed limit, because returning many blocks over a slow network takes a while.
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
            deadline: now + RECALL_TIMEOUT.get(),
            limit: now + lease.max(RECALL_TIMEOUT.get()),
        }
    }

    /// Returns the current deadline, or `None` if it has passed. We first extend it if the progress
    /// counter `returns` has changed since the last call.
    fn deadline(&mut self, returns: u64) -> Option<Instant> {
        let now = Instant::now();
        if self.returns != returns {
            self.returns = returns;
            self.deadline = self.limit.min(now + RECALL_TIMEOUT.get());
        }
        (now < self.deadline).then_some(self.deadline)
    }
}

/// Reconstructs the list of pagers, and the areas in which they hold blocks, from the state stored
/// in the segment.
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
    for area in segment
        .table_ranges(0..u64::MAX)
        .flat_map(|blocks| areas::areas_of(&blocks))
    {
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

/// Whether any of the pagers in this bitmap holds the block with write access.
fn is_writer(segment: &Segment, pagers: u128, block: u64) -> bool {
    segment.is_exclusive(block) && segment.holders(block) & pagers != 0
}

struct SegmentBlocks<'a> {
    segment: &'a Segment,
    /// If no pager is attached, no block has holders, and we can skip reading the block table.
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
        // The write can fail only if local programs have write access to the block. Such a block
        // was never handed to a remote pager, so a correct pager can't be returning it.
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
