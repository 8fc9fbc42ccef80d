//! The side of the home server: it orders the accesses to its blocks, and recalls them from pagers.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use mcomp_wire::limits::{MAX_PAGER_BLOCKS, MAX_PAGER_FETCHES, MAX_PAGER_MESSAGES};
use mcomp_wire::mapping::{Fetch, Message, Mode, PagerState, Recall, ToPager, Transfer};

use crate::mutant::{self, Mutant};
use crate::{Violation, check_run, overlap, range_around, range_while};

/// Maximum number of unanswered recalls of one pager. Further ones wait.
const MAX_RECALLS: usize = 64;

/// Number of a pager at one home, below 128.
pub type PagerId = u8;

/// Pagers that may hold a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Holders {
    /// One bit for each pager.
    pub pagers: u128,
    /// Whether the only holder may store to the block. The bytes of the home are stale then.
    pub is_exclusive: bool,
}

impl Holders {
    /// Right of a pager to the block.
    pub fn mode(self, pager: PagerId) -> Mode {
        match (self.pagers >> pager & 1, self.is_exclusive) {
            (0, _) => Mode::None,
            (_, false) => Mode::Read,
            (_, true) => Mode::Write,
        }
    }

    /// Bits of the pagers that must return the block before an access by `user`. `None` is the
    /// server itself.
    pub fn conflicting_holders(self, user: Option<PagerId>, mode: Mode) -> u128 {
        let own = user.map_or(0, |pager| 1 << pager);
        if self.is_exclusive || mode == Mode::Write {
            self.pagers & !own
        } else {
            0
        }
    }

    fn with(self, pager: PagerId, mode: Mode) -> Holders {
        let pagers = self.pagers & !(1 << pager) | u128::from(mode != Mode::None) << pager;
        Holders {
            pagers,
            is_exclusive: mode == Mode::Write,
        }
    }
}

/// Memory of a home. It outlives the server.
pub trait Blocks {
    /// Number of blocks.
    fn count(&self) -> u64;
    /// Returns the holders of a block.
    fn holders(&self, block: u64) -> Holders;
    /// Stores the holders of a block.
    fn set_holders(&mut self, block: u64, holders: Holders);
    /// Replaces the contents of a block.
    fn write(&mut self, block: u64, bytes: &[u8]);
    /// Marks the contents of a block as lost, unless the memory knows that the grant has never
    /// left.
    fn lose(&mut self, block: u64);
    /// Clears that mark, because the contents are right after all.
    fn unpoison(&mut self, block: u64);
    /// Whether the contents of a block are lost.
    fn is_lost(&self, block: u64) -> bool;
    /// The last pager that could store to a block. It only limits reading ahead, so a memory need
    /// not know it.
    fn last_writer(&self, _block: u64) -> Option<PagerId> {
        None
    }
    /// One bit for each pager that is not live.
    fn expired(&self) -> u128;
    /// Stores the standing of a pager.
    fn set_pager_state(&mut self, pager: PagerId, pager_state: PagerState);
}

/// Use that the server makes of pinned blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Need {
    /// It reads them.
    Read,
    /// It changes parts of them.
    Write,
    /// It replaces each block as a whole. The write takes a writable block from an expired pager,
    /// by clearing its mark.
    Overwrite,
    /// It reads them for a cut. That leaves out the writable blocks of an expired pager, which have
    /// a mark.
    Save,
}

impl Need {
    fn mode(self) -> Mode {
        match self {
            Need::Read | Need::Save => Mode::Read,
            Need::Write | Need::Overwrite => Mode::Write,
        }
    }
}

impl From<Mode> for Need {
    fn from(mode: Mode) -> Need {
        if mode == Mode::Write {
            Need::Write
        } else {
            Need::Read
        }
    }
}

/// Progress of a pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PinState {
    /// It waits for live pagers, or for earlier accesses.
    Waiting,
    /// It needs a block that this expired pager may have changed. Meanwhile it delays no other
    /// access.
    Blocked(PagerId),
    /// The server may use the blocks.
    Ready,
}

/// State of a home that ends with its process. Call [`Home::advance`] after changes.
///
/// Invariants, asserted by each connection, pin and grant:
/// - The number of a pager has a bit in [`Holders`].
/// - No two pins have the same id.
/// - A grant has no block that the server uses in a conflicting way (rule 2).
/// - A grant has no block of an unanswered recall to its pager (rule 6), and no withheld block.
/// - No grant allows stores to a pager that is paused for a cut (rule 8).
///
/// No assertion depends on the holders of a block, because they are in the segment, which may be
/// damaged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Home {
    peers: BTreeMap<PagerId, Peer>,
    /// Pins and fetches in the order of their arrival. Those that conflict are served in this
    /// order.
    queue: Vec<Access>,
    /// One bit for each pager whose grants for stores wait.
    paused: u128,
    /// Blocks for which all grants wait.
    withheld: Vec<Range<u64>>,
}

/// Messages to a pager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Peer {
    outbox: VecDeque<ToPager>,
    /// Recalls without a reply, the oldest first.
    recalls: VecDeque<Recall>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Access {
    Pin {
        id: u64,
        runs: Vec<(Range<u64>, Need)>,
        state: PinState,
    },
    /// A paused fetch delays no other access.
    Fetch {
        pager: PagerId,
        fetch: Fetch,
        is_paused: bool,
    },
}

impl Home {
    /// Begins a connection to a pager. Of the messages of its earlier connection, only recalls are
    /// repeated.
    pub fn connect(&mut self, pager: PagerId) {
        assert!(
            u32::from(pager) < u128::BITS,
            "pager {pager} has no bit among the holders"
        );
        self.disconnect(pager);
        let peer = self.peers.entry(pager).or_default();
        peer.outbox = peer.recalls.iter().cloned().map(ToPager::Recall).collect();
    }

    /// Ends the connection to a pager. It remains the holder of its blocks.
    pub fn disconnect(&mut self, pager: PagerId) {
        self.queue.retain(|access| !access.is_fetch_of(pager));
    }

    /// Takes all blocks from a pager that has given all changed ones, and makes it live. It holds
    /// none outside of `within`.
    pub fn rejoin(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64>,
        blocks: &mut impl Blocks,
    ) {
        self.disconnect(pager);
        if let Some(peer) = self.peers.get_mut(&pager) {
            peer.recalls.clear();
            peer.outbox
                .retain(|message| matches!(message, ToPager::Mapped(_) | ToPager::Revoke(..)));
        }
        release(pager, within, Mode::None, blocks);
        blocks.set_pager_state(pager, PagerState::Live);
    }

    /// Removes a pager that has given all changed blocks.
    pub fn detach(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64>,
        blocks: &mut impl Blocks,
    ) {
        self.rejoin(pager, within, blocks);
        self.peers.remove(&pager);
    }

    /// Marks the writable blocks of a pager whose lease has ended, and ends its connection. Returns
    /// the number of these blocks.
    pub fn expire(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64>,
        blocks: &mut impl Blocks,
    ) -> u64 {
        self.disconnect(pager);
        self.peers.remove(&pager);
        // A block of an expired pager that lacks its mark has been overwritten. So the marks come
        // first, and only once.
        let needs_poison = !is_expired(pager, blocks) && mutant::active() != Mutant::Revert;
        if mutant::active() == Mutant::ExpiredBeforePoison {
            blocks.set_pager_state(pager, PagerState::Expired);
        }
        let mut writable = 0;
        for block in within {
            if needs_poison && blocks.holders(block).mode(pager) == Mode::Write {
                blocks.lose(block);
                if !blocks.is_lost(block) {
                    lower(pager, block, Mode::None, blocks);
                }
            }
            writable += u64::from(blocks.holders(block).mode(pager) == Mode::Write);
        }
        if !is_expired(pager, blocks) {
            blocks.set_pager_state(pager, PagerState::Expired);
        }
        writable
    }

    /// Repairs the blocks of a pager for a new server. The last one may have been killed between a
    /// mark and its reason.
    pub fn recover(pager: PagerId, within: impl Iterator<Item = u64>, blocks: &mut impl Blocks) {
        for block in within {
            match blocks.holders(block).mode(pager) {
                Mode::Write if is_expired(pager, blocks) => take_if_overwritten(block, blocks),
                Mode::Write => blocks.unpoison(block),
                Mode::Read | Mode::None => {}
            }
        }
    }

    /// Removes a pager whose programs have lost their pages. Returns the number of blocks that are
    /// lost with it. The caller has revoked its token for good, and repeats this after a crash.
    pub fn expel(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64> + Clone,
        blocks: &mut impl Blocks,
    ) -> u64 {
        let lost = self.expire(pager, within.clone(), blocks);
        within.for_each(|block| lower(pager, block, Mode::None, blocks));
        lost
    }

    /// Lets the fetches for stores wait of the pagers with these bits, and serves those of all
    /// others.
    pub fn pause(&mut self, pagers: u128) {
        self.paused = if mutant::active() == Mutant::GrantInCut {
            0
        } else {
            pagers
        };
    }

    /// Lets fetches of these blocks wait, and serves those of all others.
    pub fn withhold(&mut self, blocks: Vec<Range<u64>>) {
        self.withheld = blocks;
    }

    /// Asks for blocks for the server itself. It may use them from [`PinState::Ready`] until
    /// [`Home::unpin`]. Pins do not exclude each other.
    pub fn pin(&mut self, id: u64, mut runs: Vec<(Range<u64>, Need)>) {
        assert!(
            !self.queue.iter().any(|access| access.is_pin(id)),
            "pin {id} exists already"
        );
        if mutant::active() == Mutant::WriteKeepsCopies {
            runs.iter_mut().for_each(|(_, need)| *need = Need::Read);
        }
        self.queue.push(Access::Pin {
            id,
            runs,
            state: PinState::Waiting,
        });
    }

    /// Progress of a pin, if it exists.
    pub fn pin_state(&self, pin: u64) -> Option<PinState> {
        self.queue.iter().find_map(|access| match access {
            Access::Pin { id, state, .. } if *id == pin => Some(*state),
            _ => None,
        })
    }

    /// Ends a pin, also one that is not ready.
    pub fn unpin(&mut self, pin: u64, blocks: &mut impl Blocks) {
        self.take_overwritten(blocks);
        self.queue.retain(|access| !access.is_pin(pin));
    }

    /// Whether the messages of a pager must wait, because the server may be overwriting one of its
    /// writable blocks.
    pub fn defers(&self, pager: PagerId, blocks: &impl Blocks) -> bool {
        is_expired(pager, blocks)
            && mutant::active() != Mutant::ReturnDuringOverwrite
            && self
                .overwritable()
                .any(|block| expired_writer(block, blocks) == Some(pager))
    }

    /// Blocks that the server may replace now.
    fn overwritable(&self) -> impl Iterator<Item = u64> {
        let runs = self.queue.iter().flat_map(|access| match access {
            Access::Pin {
                runs,
                state: PinState::Ready,
                ..
            } => &runs[..],
            _ => &[],
        });
        runs.filter(|(_, need)| *need == Need::Overwrite)
            .flat_map(|(run, _)| run.clone())
    }

    fn take_overwritten(&self, blocks: &mut impl Blocks) {
        if blocks.expired() != 0 {
            self.overwritable()
                .for_each(|block| take_if_overwritten(block, blocks));
        }
    }

    /// Takes a pager's request for blocks.
    pub fn fetch(
        &mut self,
        pager: PagerId,
        fetch: Fetch,
        blocks: &impl Blocks,
    ) -> Result<(), Violation> {
        check_run(&fetch.blocks, blocks.count())?;
        if fetch.mode == Mode::None
            || fetch
                .needed
                .is_some_and(|needed| !fetch.blocks.contains(&needed))
        {
            return Err(Violation(
                "a fetch without a mode, or without its needed block",
            ));
        }
        if is_expired(pager, blocks) {
            return Err(Violation("a fetch of an expired pager"));
        }
        if self
            .queue
            .iter()
            .filter(|access| access.is_fetch_of(pager))
            .count()
            >= MAX_PAGER_FETCHES
        {
            return Err(Violation("too many fetches"));
        }
        self.queue.push(Access::Fetch {
            pager,
            fetch,
            is_paused: false,
        });
        Ok(())
    }

    /// Takes blocks that a pager returns. `bytes` has their contents, or is empty.
    pub fn return_blocks(
        pager: PagerId,
        give: &Transfer,
        bytes: &[u8],
        blocks: &mut impl Blocks,
    ) -> Result<(), Violation> {
        check_run(&give.blocks, blocks.count())?;
        // The write would clear the marks of blocks that can still change.
        if give.mode == Mode::Write
            && is_expired(pager, blocks)
            && mutant::active() != Mutant::ExpiredKeepsRight
        {
            return Err(Violation("an expired pager keeps the right to store"));
        }
        let block_bytes = bytes.len() / (give.blocks.end - give.blocks.start) as usize;
        for (block, bytes) in give.blocks.clone().zip(bytes.chunks(block_bytes.max(1))) {
            let is_believed = match mutant::active() {
                Mutant::BelieveAll => true,
                Mutant::BelieveExpired if is_expired(pager, blocks) => true,
                // Otherwise this repeats a message whose confirmation was lost, and the block may
                // have changed since.
                _ => blocks.holders(block).mode(pager) == Mode::Write,
            };
            if is_believed {
                blocks.write(block, bytes);
            }
        }
        release(pager, give.blocks.clone(), give.mode, blocks);
        Ok(())
    }

    /// Takes the reply to the oldest recall of a pager.
    pub fn recall_acked(
        &mut self,
        pager: PagerId,
        blocks: &mut impl Blocks,
    ) -> Result<(), Violation> {
        let recall = self
            .peers
            .get_mut(&pager)
            .and_then(|peer| peer.recalls.pop_front());
        let recall = recall.ok_or(Violation("a reply without a recall"))?;
        release(pager, recall.blocks, recall.keeps, blocks);
        Ok(())
    }

    /// Whether a pager has not answered all recalls.
    pub fn awaits(&self, pager: PagerId) -> bool {
        self.peers
            .get(&pager)
            .is_some_and(|peer| !peer.recalls.is_empty())
    }

    /// Appends a message to those for the present connection of a pager.
    pub fn send(&mut self, pager: PagerId, message: ToPager) {
        if let Some(peer) = self.peers.get_mut(&pager) {
            peer.outbox.push_back(message);
        }
    }

    /// Number of messages that wait to be sent to a pager.
    pub fn unsent(&self, pager: PagerId) -> usize {
        self.peers.get(&pager).map_or(0, |peer| peer.outbox.len())
    }

    /// Takes the next messages for a pager: at most `count`, which carry at most `room` blocks. The
    /// caller adds the bytes of grants; they do not change while the pager is a holder.
    pub fn take_messages(&mut self, pager: PagerId, count: usize, mut room: u64) -> Vec<ToPager> {
        let Some(Peer { outbox, .. }) = self.peers.get_mut(&pager) else {
            return Vec::new();
        };
        let fits = |message: &&ToPager| {
            room.checked_sub(message.carried_blocks())
                .map(|left| room = left)
                .is_some()
        };
        let count = outbox
            .iter()
            .take(count.min(MAX_PAGER_MESSAGES))
            .take_while(fits)
            .count();
        outbox.drain(..count).collect()
    }

    /// Serves all accesses that are possible now, and recalls the blocks of the others.
    pub fn advance(&mut self, blocks: &mut impl Blocks) {
        self.take_overwritten(blocks);
        (0..self.queue.len()).for_each(|at| self.update_pause(at, blocks));
        let mut at = 0;
        while let Some(access) = self.queue.get(at) {
            match access {
                Access::Pin {
                    state: PinState::Waiting,
                    ..
                } => self.advance_pin(at, blocks),
                Access::Fetch {
                    pager,
                    fetch,
                    is_paused,
                } => {
                    let pager = *pager;
                    let fetch = fetch.clone();
                    let is_paused = *is_paused;
                    let granted = if is_paused {
                        None
                    } else {
                        self.reply(at, pager, &fetch, blocks)
                    };
                    let skipped = fetch
                        .needed
                        .is_none()
                        .then_some(ToPager::Skipped(fetch.blocks.start));
                    if let Some(reply) = granted.or(skipped) {
                        self.send(pager, reply);
                        self.queue.remove(at);
                        continue;
                    }
                }
                Access::Pin { .. } => {}
            }
            at += 1;
        }
    }

    /// Finds out whether the access at this place of the queue waits for a cut, a missing program
    /// or an expired pager.
    fn update_pause(&mut self, at: usize, blocks: &impl Blocks) {
        let Home {
            queue,
            paused,
            withheld,
            ..
        } = self;
        match &mut queue[at] {
            Access::Pin {
                state: PinState::Ready,
                ..
            } => {}
            Access::Pin { runs, state, .. } => {
                *state = blocking_pager(runs, blocks).map_or(PinState::Waiting, PinState::Blocked);
            }
            Access::Fetch {
                pager,
                fetch,
                is_paused,
            } => {
                let first = first_of(fetch);
                *is_paused = fetch.mode == Mode::Write && *paused >> *pager & 1 == 1
                    || withheld.iter().any(|blocks| blocks.contains(&first))
                    || expired_writer(first, blocks).is_some()
                        && mutant::active() != Mutant::GrantPoisoned;
            }
        }
    }

    fn is_withheld(&self, block: u64) -> bool {
        self.withheld.iter().any(|blocks| blocks.contains(&block))
    }

    fn advance_pin(&mut self, at: usize, blocks: &mut impl Blocks) {
        let Access::Pin { runs, .. } = &self.queue[at] else {
            return;
        };
        let mut earlier = self.queue[..at].iter().filter(|access| {
            matches!(
                access,
                Access::Fetch {
                    is_paused: false,
                    ..
                }
            )
        });
        if earlier.any(|fetch| {
            runs.iter()
                .any(|(run, need)| fetch.conflicts(run, need.mode()))
        }) {
            return;
        }
        let mut is_home = true;
        for (run, need) in runs {
            is_home &= recall(&mut self.peers, run.clone(), None, need.mode(), blocks);
        }
        if is_home && let Access::Pin { runs, state, .. } = &mut self.queue[at] {
            let written = runs.iter().filter(|(_, need)| need.mode() == Mode::Write);
            written.for_each(|(run, _)| take_copies(run.clone(), blocks));
            *state = PinState::Ready;
        }
    }

    /// Whether the fetch at this place of the queue must leave a block to another access.
    fn must_yield(&self, at: usize, block: u64, mode: Mode) -> bool {
        self.queue.iter().enumerate().any(|(place, access)| {
            let precedes = match access {
                // A later pin becomes ready while the fetch is paused, or if it has only blocks
                // that are read ahead.
                Access::Pin {
                    state: PinState::Ready,
                    ..
                } => mutant::active() != Mutant::GrantPinned,
                Access::Pin {
                    state: PinState::Waiting,
                    ..
                } => place < at,
                Access::Pin {
                    state: PinState::Blocked(_),
                    ..
                } => mutant::active() == Mutant::BlockedPinDelays,
                Access::Fetch { is_paused, .. } => place < at && !is_paused,
            };
            precedes && access.conflicts(&(block..block + 1), mode)
        })
    }

    /// Returns the reply to the fetch at this place of the queue, or `None` if it has to wait.
    fn reply(
        &mut self,
        at: usize,
        pager: PagerId,
        fetch: &Fetch,
        blocks: &mut impl Blocks,
    ) -> Option<ToPager> {
        let first = first_of(fetch);
        let mode = fetch.mode;
        let peer = self.peers.get(&pager)?;
        let is_recalled = |block| {
            peer.is_recalled(block, Mode::Read) && mutant::active() != Mutant::GrantRecalled
        };
        let likeness = |block| {
            (
                blocks.holders(block).conflicting_holders(Some(pager), mode),
                blocks.holders(block).mode(pager),
            )
        };
        let (conflicting_holders, held) = likeness(first);
        let live_conflicts = conflicting_holders & !blocks.expired();
        // Most waiting fetches end here, which keeps a long queue cheap.
        let needs_recall = |(id, peer): (&PagerId, &Peer)| {
            live_conflicts >> id & 1 == 1 && peer.may_recall(first, mode)
        };
        if conflicting_holders != 0 && fetch.needed.is_none()
            || live_conflicts != 0 && !self.peers.iter().any(needs_recall)
        {
            return None;
        }
        let is_free = |block| {
            !self.must_yield(at, block, mode) && !is_recalled(block) && !self.is_withheld(block)
        };
        if !is_free(first) {
            return None;
        }
        if blocks.is_lost(first) && mutant::active() != Mutant::GrantPoisoned {
            return fetch.needed.map(ToPager::Lost);
        }
        // Reading ahead disturbs only those pagers that the needed block disturbs anyway. For
        // stores it ends where the part of another pager begins, because that one would lose its
        // blocks with this one.
        let other_writer = |block| {
            blocks
                .last_writer(block)
                .filter(|writer| *writer != pager && mode == Mode::Write)
        };
        let part = |block| {
            (
                other_writer(block),
                blocks
                    .holders(block)
                    .conflicting_holders(Some(pager), Mode::Read),
            )
        };
        if fetch.needed.is_none() && other_writer(first).is_some() {
            return None;
        }
        let is_alike = |block| {
            likeness(block) == (conflicting_holders, held)
                && part(block) == part(first)
                && !blocks.is_lost(block)
        };
        let run = range_around(first, &fetch.blocks, |block| {
            is_alike(block) && is_free(block)
        });
        if live_conflicts != 0 {
            recall(&mut self.peers, run, Some(pager), mode, blocks);
            return None;
        }
        if conflicting_holders != 0 {
            take_copies(run.clone(), blocks);
        }
        let has_copy = match mutant::active() {
            Mutant::TrustHolders => held != Mode::None,
            Mutant::TrustCopy => fetch.has_copy,
            _ => fetch.has_copy && held != Mode::None,
        };
        self.assert_may_grant(pager, &run, mode);
        run.clone()
            .for_each(|block| blocks.set_holders(block, blocks.holders(block).with(pager, mode)));
        Some(ToPager::Grant(Transfer {
            blocks: run,
            mode,
            has_bytes: !has_copy,
        }))
    }

    fn assert_may_grant(&self, pager: PagerId, run: &Range<u64>, mode: Mode) {
        if mutant::is_any_active() {
            return;
        }
        let mut ready = self.queue.iter().filter(|access| {
            matches!(
                access,
                Access::Pin {
                    state: PinState::Ready,
                    ..
                }
            )
        });
        let pin = ready.find(|pin| pin.conflicts(run, mode));
        assert_eq!(
            pin, None,
            "pager {pager} gets {mode:?} of the pinned blocks {run:?}"
        );
        let recall = self.peers[&pager]
            .recalls
            .iter()
            .find(|recall| overlap(&recall.blocks, run));
        assert_eq!(
            recall, None,
            "pager {pager} gets the recalled blocks {run:?}"
        );
        let withheld = self.withheld.iter().find(|blocks| overlap(blocks, run));
        assert_eq!(
            withheld, None,
            "pager {pager} gets the withheld blocks {run:?}"
        );
        let is_paused = self.paused >> pager & 1 == 1;
        assert!(
            !is_paused || mode != Mode::Write,
            "pager {pager} may store to blocks {run:?} during a cut"
        );
    }
}

impl Peer {
    /// Whether a recall of a block for an access of this mode is new, and possible now.
    fn may_recall(&self, block: u64, mode: Mode) -> bool {
        self.recalls.len() < MAX_RECALLS && !self.is_recalled(block, kept_beside(mode))
    }

    /// Whether an unanswered recall leaves the pager at most `keeps` of a block.
    fn is_recalled(&self, block: u64, keeps: Mode) -> bool {
        self.recalls
            .iter()
            .any(|recall| recall.blocks.contains(&block) && recall.keeps <= keeps)
    }
}

impl Access {
    fn is_pin(&self, pin: u64) -> bool {
        matches!(self, Access::Pin { id, .. } if *id == pin)
    }

    fn is_fetch_of(&self, pager: PagerId) -> bool {
        matches!(self, Access::Fetch { pager: of, .. } if *of == pager)
    }

    /// Whether this access needs one of the blocks in a way that excludes `mode`.
    fn conflicts(&self, blocks: &Range<u64>, mode: Mode) -> bool {
        let excludes = |own: Mode| own.max(mode) == Mode::Write;
        match self {
            Access::Pin { runs, .. } => runs
                .iter()
                .any(|(run, need)| excludes(need.mode()) && overlap(run, blocks)),
            Access::Fetch { fetch, .. } => {
                excludes(fetch.mode) && fetch.needed.is_some_and(|block| blocks.contains(&block))
            }
        }
    }
}

/// The block that decides about a fetch.
fn first_of(fetch: &Fetch) -> u64 {
    fetch.needed.unwrap_or(fetch.blocks.start)
}

fn is_expired(pager: PagerId, blocks: &impl Blocks) -> bool {
    blocks.expired() >> pager & 1 == 1
}

/// The expired pager that may have changed a block.
fn expired_writer(block: u64, blocks: &impl Blocks) -> Option<PagerId> {
    let expired = blocks.holders(block).conflicting_holders(None, Mode::Read) & blocks.expired();
    (expired != 0).then(|| expired.trailing_zeros() as PagerId)
}

/// An expired pager for which a pin has to wait.
fn blocking_pager(runs: &[(Range<u64>, Need)], blocks: &impl Blocks) -> Option<PagerId> {
    if blocks.expired() == 0 {
        return None;
    }
    let waits = |need: Need| match need {
        Need::Read | Need::Write => true,
        Need::Overwrite => false,
        Need::Save => mutant::active() == Mutant::CutWaitsForExpired,
    };
    let mut needed = runs
        .iter()
        .filter(|(_, need)| waits(*need))
        .flat_map(|(run, _)| run.clone());
    needed.find_map(|block| expired_writer(block, blocks))
}

/// Takes the copies of the blocks of `run` from all expired pagers.
fn take_copies(run: Range<u64>, blocks: &mut impl Blocks) {
    let expired = blocks.expired();
    for block in run.take_while(|_| expired != 0) {
        let Holders {
            pagers,
            is_exclusive,
        } = blocks.holders(block);
        if is_exclusive && mutant::active() != Mutant::TakeBeforeWrite {
            continue;
        }
        for pager in (0..u128::BITS as PagerId).filter(|pager| (pagers & expired) >> pager & 1 == 1)
        {
            blocks.set_pager_state(pager, PagerState::LeaseBroken);
            lower(pager, block, Mode::None, blocks);
        }
    }
}

/// Takes a writable block from an expired pager, if a write has cleared its mark.
fn take_if_overwritten(block: u64, blocks: &mut impl Blocks) {
    let Some(pager) = expired_writer(block, blocks).filter(|_| !blocks.is_lost(block)) else {
        return;
    };
    if mutant::active() != Mutant::OverwriteUnnoted {
        blocks.set_pager_state(pager, PagerState::LeaseBroken);
    }
    if mutant::active() != Mutant::OverwriteKeepsHolder {
        lower(pager, block, Mode::None, blocks);
    }
}

/// Right that other pagers may keep beside an access.
fn kept_beside(mode: Mode) -> Mode {
    if mode == Mode::Write {
        Mode::None
    } else {
        Mode::Read
    }
}

/// Recalls the blocks of `run` from the live pagers that prevent an access. Returns whether there
/// are no such pagers.
fn recall(
    peers: &mut BTreeMap<PagerId, Peer>,
    mut run: Range<u64>,
    user: Option<PagerId>,
    mode: Mode,
    blocks: &impl Blocks,
) -> bool {
    let live = !blocks.expired();
    let conflicting_holders = |block| blocks.holders(block).conflicting_holders(user, mode) & live;
    let mut is_home = true;
    while let Some(first) = run.find(|block| conflicting_holders(*block) != 0) {
        let pagers = conflicting_holders(first);
        let alike = range_while(&(first..run.end.min(first + MAX_PAGER_BLOCKS)), |block| {
            conflicting_holders(block) == pagers
        });
        for (_, peer) in peers
            .iter_mut()
            .filter(|(pager, _)| pagers >> **pager & 1 == 1)
        {
            if peer.may_recall(first, mode) {
                let recall = Recall {
                    blocks: alike.clone(),
                    keeps: kept_beside(mode),
                };
                peer.recalls.push_back(recall.clone());
                peer.outbox.push_back(ToPager::Recall(recall));
            }
        }
        is_home = false;
        run.start = alike.end;
    }
    is_home
}

/// Lowers the right of a pager at its own word: it has given all changes of these blocks.
fn release(pager: PagerId, run: impl Iterator<Item = u64>, keeps: Mode, blocks: &mut impl Blocks) {
    for block in run {
        let has_own_poison = match mutant::active() {
            Mutant::RejoinKeepsPoison => false,
            Mutant::RejoinClearsAllPoison => true,
            _ => is_expired(pager, blocks) && blocks.holders(block).mode(pager) == Mode::Write,
        };
        // The mark goes first. If the server is killed in between, the next one takes the block as
        // overwritten.
        if has_own_poison {
            blocks.unpoison(block);
        }
        lower(pager, block, keeps, blocks);
    }
}

/// Leaves a pager at most `keeps` of a block.
fn lower(pager: PagerId, block: u64, keeps: Mode, blocks: &mut impl Blocks) {
    let holders = blocks.holders(block);
    if holders.mode(pager) > keeps {
        blocks.set_holders(block, holders.with(pager, keeps));
    }
}
