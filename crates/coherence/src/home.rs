//! The side of the home server: it orders the accesses to its blocks, and recalls them from pagers.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use mcomp_wire::limits::{MAX_PAGER_BLOCKS, MAX_PAGER_FETCHES, MAX_PAGER_MESSAGES};
use mcomp_wire::mapping::{Fetch, Message, Mode, Recall, ToPager, Transfer};

use crate::mutant::{self, Mutant};
use crate::{Violation, check_run, overlap, run_while};

/// Maximum number of unanswered recalls of one pager. Further ones wait.
const MAX_RECALLS: usize = 64;

/// Number of a pager at one home, below 128.
pub type PagerId = u8;

/// Pagers that may hold a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Holders {
    /// One bit for each pager.
    pub pagers: u128,
    /// Whether the only holder may store to the block. The bytes of the home are outdated then.
    pub is_away: bool,
}

impl Holders {
    /// Right of a pager to the block.
    pub fn mode(self, pager: PagerId) -> Mode {
        match (self.pagers >> pager & 1, self.is_away) {
            (0, _) => Mode::None,
            (_, false) => Mode::Read,
            (_, true) => Mode::Write,
        }
    }

    /// Bits of the pagers that must return the block before an access by `user`. `None` is the server itself.
    pub fn rivals(self, user: Option<PagerId>, mode: Mode) -> u128 {
        let own = user.map_or(0, |pager| 1 << pager);
        if self.is_away || mode == Mode::Write { self.pagers & !own } else { 0 }
    }

    fn with(self, pager: PagerId, mode: Mode) -> Holders {
        let pagers = self.pagers & !(1 << pager) | u128::from(mode != Mode::None) << pager;
        Holders { pagers, is_away: mode == Mode::Write }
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
    /// Marks the contents of a block as lost.
    fn lose(&mut self, block: u64);
    /// Whether the contents of a block are lost.
    fn is_lost(&self, block: u64) -> bool;
}

/// State of a home that ends with its process. Call [`Home::advance`] after changes.
///
/// Invariants, asserted by each connection, pin and grant:
/// - The number of a pager has a bit in [`Holders`].
/// - No two pins have the same id.
/// - A grant has no block that the server uses in a conflicting way (rule 2).
/// - A grant has no block of an unanswered recall to its pager (rule 6), and no withheld block.
/// - No grant allows stores during a cut (rule 8).
///
/// No assertion depends on the holders of a block, because they are in the segment, which may be damaged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Home {
    peers: BTreeMap<PagerId, Peer>,
    /// Pins and fetches in the order of their arrival. Those that conflict are served in this order.
    queue: Vec<Access>,
    /// Whether grants for stores wait.
    is_cutting: bool,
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
    Pin { id: u64, runs: Vec<(Range<u64>, Mode)>, is_ready: bool },
    Fetch(PagerId, Fetch),
}

impl Home {
    /// Begins a connection to a pager. Of the messages of its earlier connection, only recalls are repeated.
    pub fn connect(&mut self, pager: PagerId) {
        assert!(u32::from(pager) < u128::BITS, "pager {pager} has no bit among the holders");
        self.disconnect(pager);
        let peer = self.peers.entry(pager).or_default();
        peer.outbox = peer.recalls.iter().cloned().map(ToPager::Recall).collect();
    }

    /// Ends the connection to a pager. It remains the holder of its blocks.
    pub fn disconnect(&mut self, pager: PagerId) {
        self.queue.retain(|access| !access.is_fetch_of(pager));
    }

    /// Removes a pager that has given all changed blocks. It holds none outside of `within`.
    pub fn detach(&mut self, pager: PagerId, within: impl Iterator<Item = u64>, blocks: &mut impl Blocks) {
        self.disconnect(pager);
        self.peers.remove(&pager);
        lower(pager, within, Mode::None, blocks);
    }

    /// Removes a pager whose lease has ended. Returns the number of blocks that are lost with it.
    pub fn expire(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64> + Clone,
        blocks: &mut impl Blocks,
    ) -> u64 {
        let mut lost = 0;
        for block in within.clone() {
            if blocks.holders(block).mode(pager) == Mode::Write && mutant::active() != Mutant::Revert {
                blocks.lose(block);
                lost += 1;
            }
        }
        self.detach(pager, within, blocks);
        lost
    }

    /// Lets fetches for stores wait, or serves them again.
    pub fn set_cutting(&mut self, is_cutting: bool) {
        self.is_cutting = is_cutting && mutant::active() != Mutant::GrantInCut;
    }

    /// Lets fetches of these blocks wait, and serves those of all others.
    pub fn withhold(&mut self, blocks: Vec<Range<u64>>) {
        self.withheld = blocks;
    }

    /// Asks for blocks for the server itself. It may use them from [`Home::is_ready`] until [`Home::unpin`]. Pins do
    /// not exclude each other.
    pub fn pin(&mut self, id: u64, mut runs: Vec<(Range<u64>, Mode)>) {
        assert!(!self.queue.iter().any(|access| access.is_pin(id)), "pin {id} exists already");
        if mutant::active() == Mutant::WriteKeepsCopies {
            runs.iter_mut().for_each(|(_, mode)| *mode = Mode::Read);
        }
        self.queue.push(Access::Pin { id, runs, is_ready: false });
    }

    /// Whether the blocks of a pin have come back.
    pub fn is_ready(&self, pin: u64) -> bool {
        self.queue.iter().any(|access| matches!(access, Access::Pin { id, is_ready: true, .. } if *id == pin))
    }

    /// Ends a pin, also one that is not ready.
    pub fn unpin(&mut self, pin: u64) {
        self.queue.retain(|access| !access.is_pin(pin));
    }

    /// Takes a pager's request for blocks.
    pub fn fetch(&mut self, pager: PagerId, fetch: Fetch, blocks: &impl Blocks) -> Result<(), Violation> {
        check_run(&fetch.blocks, blocks.count())?;
        if fetch.mode == Mode::None {
            return Err(Violation("a fetch without a mode"));
        }
        if self.queue.iter().filter(|access| access.is_fetch_of(pager)).count() >= MAX_PAGER_FETCHES {
            return Err(Violation("too many fetches"));
        }
        self.queue.push(Access::Fetch(pager, fetch));
        Ok(())
    }

    /// Takes blocks that a pager returns. `bytes` has their contents, or is empty.
    pub fn give(pager: PagerId, give: &Transfer, bytes: &[u8], blocks: &mut impl Blocks) -> Result<(), Violation> {
        check_run(&give.blocks, blocks.count())?;
        if give.mode == Mode::Write {
            return Err(Violation("a pager keeps the right to store to blocks that it gives"));
        }
        let block_bytes = bytes.len() / (give.blocks.end - give.blocks.start) as usize;
        for (block, bytes) in give.blocks.clone().zip(bytes.chunks(block_bytes.max(1))) {
            // Otherwise this repeats a message whose confirmation was lost, and the block may have changed since.
            if blocks.holders(block).mode(pager) == Mode::Write || mutant::active() == Mutant::BelieveAll {
                blocks.write(block, bytes);
            }
        }
        lower(pager, give.blocks.clone(), give.mode, blocks);
        Ok(())
    }

    /// Takes the reply to the oldest recall of a pager.
    pub fn recalled(&mut self, pager: PagerId, blocks: &mut impl Blocks) -> Result<(), Violation> {
        let recall = self.peers.get_mut(&pager).and_then(|peer| peer.recalls.pop_front());
        let recall = recall.ok_or(Violation("an answer without a recall"))?;
        lower(pager, recall.blocks, recall.keeps, blocks);
        Ok(())
    }

    /// Whether a pager has not answered all recalls.
    pub fn awaits(&self, pager: PagerId) -> bool {
        self.peers.get(&pager).is_some_and(|peer| !peer.recalls.is_empty())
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

    /// Takes the next messages for a pager: at most `count`, which carry at most `room` blocks. The caller adds the
    /// bytes of grants; they do not change while the pager is a holder.
    pub fn take_messages(&mut self, pager: PagerId, count: usize, mut room: u64) -> Vec<ToPager> {
        let Some(Peer { outbox, .. }) = self.peers.get_mut(&pager) else { return Vec::new() };
        let fits = |message: &&ToPager| room.checked_sub(message.carried_blocks()).map(|left| room = left).is_some();
        let count = outbox.iter().take(count.min(MAX_PAGER_MESSAGES)).take_while(fits).count();
        outbox.drain(..count).collect()
    }

    /// Serves all accesses that are possible now, and recalls the blocks of the others.
    pub fn advance(&mut self, blocks: &mut impl Blocks) {
        let mut at = 0;
        while let Some(access) = self.queue.get(at) {
            match access {
                Access::Pin { is_ready: false, .. } => self.advance_pin(at, blocks),
                Access::Fetch(pager, fetch) if !self.is_paused(fetch) => {
                    let (pager, fetch) = (*pager, fetch.clone());
                    if let Some(reply) = self.reply(at, pager, &fetch, blocks) {
                        self.send(pager, reply);
                        self.queue.remove(at);
                        continue;
                    }
                }
                Access::Pin { .. } | Access::Fetch(..) => {}
            }
            at += 1;
        }
    }

    fn is_paused(&self, fetch: &Fetch) -> bool {
        self.is_cutting && fetch.mode == Mode::Write || self.is_withheld(fetch.blocks.start)
    }

    fn is_withheld(&self, block: u64) -> bool {
        self.withheld.iter().any(|blocks| blocks.contains(&block))
    }

    fn advance_pin(&mut self, at: usize, blocks: &impl Blocks) {
        let Access::Pin { runs, .. } = &self.queue[at] else { return };
        let mut earlier = self.queue[..at].iter().filter(|access| self.is_active_fetch(access));
        if earlier.any(|fetch| runs.iter().any(|(run, mode)| fetch.conflicts(run, *mode))) {
            return;
        }
        let mut is_home = true;
        for (run, mode) in runs {
            is_home &= recall(&mut self.peers, run.clone(), None, *mode, blocks);
        }
        if let Access::Pin { is_ready, .. } = &mut self.queue[at] {
            *is_ready = is_home;
        }
    }

    fn is_active_fetch(&self, access: &Access) -> bool {
        matches!(access, Access::Fetch(_, fetch) if !self.is_paused(fetch))
    }

    /// Whether the fetch at this place of the queue must leave a block to another access.
    fn must_yield(&self, at: usize, block: u64, mode: Mode) -> bool {
        self.queue.iter().enumerate().any(|(place, access)| {
            let precedes = match access {
                // A later pin becomes ready while the fetch is paused, or if it has only blocks that are read ahead.
                Access::Pin { is_ready: true, .. } => mutant::active() != Mutant::GrantPinned,
                Access::Pin { .. } => place < at,
                Access::Fetch(..) => place < at && self.is_active_fetch(access),
            };
            precedes && access.conflicts(&(block..block + 1), mode)
        })
    }

    /// Returns the reply to the fetch at this place of the queue, or `None` if it has to wait.
    fn reply(&mut self, at: usize, pager: PagerId, fetch: &Fetch, blocks: &mut impl Blocks) -> Option<ToPager> {
        let (first, mode) = (fetch.blocks.start, fetch.mode);
        let peer = self.peers.get(&pager)?;
        let is_recalled = |block| peer.is_recalled(block, Mode::Read) && mutant::active() != Mutant::GrantRecalled;
        let likeness = |block| (blocks.holders(block).rivals(Some(pager), mode), blocks.holders(block).mode(pager));
        let (rivals, held) = likeness(first);
        // Most waiting fetches end here, which keeps a long queue cheap.
        let needs_recall = |(id, peer): (&PagerId, &Peer)| rivals >> id & 1 == 1 && peer.may_recall(first, mode);
        if rivals != 0 && !self.peers.iter().any(needs_recall) {
            return None;
        }
        let is_free = |block| !self.must_yield(at, block, mode) && !is_recalled(block) && !self.is_withheld(block);
        if !is_free(first) {
            return None;
        }
        if blocks.is_lost(first) {
            return Some(ToPager::Lost(first));
        }
        // Reading ahead disturbs only those pagers that the first block disturbs anyway.
        let is_alike = |block| likeness(block) == (rivals, held) && !blocks.is_lost(block);
        let run = run_while(&fetch.blocks, |block| is_alike(block) && is_free(block));
        if rivals != 0 {
            recall(&mut self.peers, run, Some(pager), mode, blocks);
            return None;
        }
        let has_copy = match mutant::active() {
            Mutant::TrustHolders => held != Mode::None,
            Mutant::TrustCopy => fetch.has_copy,
            _ => fetch.has_copy && held != Mode::None,
        };
        self.assert_may_grant(pager, &run, mode);
        run.clone().for_each(|block| blocks.set_holders(block, blocks.holders(block).with(pager, mode)));
        Some(ToPager::Grant(Transfer { blocks: run, mode, has_bytes: !has_copy }))
    }

    fn assert_may_grant(&self, pager: PagerId, run: &Range<u64>, mode: Mode) {
        if mutant::is_any_active() {
            return;
        }
        let mut ready = self.queue.iter().filter(|access| matches!(access, Access::Pin { is_ready: true, .. }));
        let pin = ready.find(|pin| pin.conflicts(run, mode));
        assert_eq!(pin, None, "pager {pager} gets {mode:?} of the pinned blocks {run:?}");
        let recall = self.peers[&pager].recalls.iter().find(|recall| overlap(&recall.blocks, run));
        assert_eq!(recall, None, "pager {pager} gets the recalled blocks {run:?}");
        let withheld = self.withheld.iter().find(|blocks| overlap(blocks, run));
        assert_eq!(withheld, None, "pager {pager} gets the withheld blocks {run:?}");
        assert!(!self.is_cutting || mode != Mode::Write, "pager {pager} may store to blocks {run:?} during a cut");
    }
}

impl Peer {
    /// Whether a recall of a block for an access of this mode is new, and possible now.
    fn may_recall(&self, block: u64, mode: Mode) -> bool {
        self.recalls.len() < MAX_RECALLS && !self.is_recalled(block, kept_beside(mode))
    }

    /// Whether an unanswered recall leaves the pager at most `keeps` of a block.
    fn is_recalled(&self, block: u64, keeps: Mode) -> bool {
        self.recalls.iter().any(|recall| recall.blocks.contains(&block) && recall.keeps <= keeps)
    }
}

impl Access {
    fn is_pin(&self, pin: u64) -> bool {
        matches!(self, Access::Pin { id, .. } if *id == pin)
    }

    fn is_fetch_of(&self, pager: PagerId) -> bool {
        matches!(self, Access::Fetch(of, _) if *of == pager)
    }

    /// Whether this access needs one of the blocks in a way that excludes `mode`.
    fn conflicts(&self, blocks: &Range<u64>, mode: Mode) -> bool {
        let excludes = |own: Mode| own.max(mode) == Mode::Write;
        match self {
            Access::Pin { runs, .. } => runs.iter().any(|(run, own)| excludes(*own) && overlap(run, blocks)),
            Access::Fetch(_, fetch) => excludes(fetch.mode) && blocks.contains(&fetch.blocks.start),
        }
    }
}

/// Right that other pagers may keep beside an access.
fn kept_beside(mode: Mode) -> Mode {
    if mode == Mode::Write { Mode::None } else { Mode::Read }
}

/// Recalls the blocks of `run` from the pagers that prevent an access. Returns whether there are no such pagers.
fn recall(
    peers: &mut BTreeMap<PagerId, Peer>,
    mut run: Range<u64>,
    user: Option<PagerId>,
    mode: Mode,
    blocks: &impl Blocks,
) -> bool {
    let rivals = |block| blocks.holders(block).rivals(user, mode);
    let mut is_home = true;
    while let Some(first) = run.find(|block| rivals(*block) != 0) {
        let pagers = rivals(first);
        let alike = run_while(&(first..run.end.min(first + MAX_PAGER_BLOCKS)), |block| rivals(block) == pagers);
        for (_, peer) in peers.iter_mut().filter(|(pager, _)| pagers >> **pager & 1 == 1) {
            if peer.may_recall(first, mode) {
                let recall = Recall { blocks: alike.clone(), keeps: kept_beside(mode) };
                peer.recalls.push_back(recall.clone());
                peer.outbox.push_back(ToPager::Recall(recall));
            }
        }
        (is_home, run.start) = (false, alike.end);
    }
    is_home
}

/// Leaves a pager at most `keeps` of the blocks of `run`.
fn lower(pager: PagerId, run: impl Iterator<Item = u64>, keeps: Mode, blocks: &mut impl Blocks) {
    for block in run {
        let holders = blocks.holders(block);
        if holders.mode(pager) > keeps {
            blocks.set_holders(block, holders.with(pager, keeps));
        }
    }
}
