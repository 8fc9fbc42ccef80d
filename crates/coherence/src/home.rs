//! The home server's side of the coherence protocol. It orders conflicting accesses to its blocks,
//! and recalls the blocks from the pagers that cache them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use mcomp_wire::limits::{MAX_PAGER_BLOCKS, MAX_PAGER_FETCHES, MAX_PAGER_MESSAGES};
use mcomp_wire::mapping::{Fetch, Message, Mode, PagerState, Recall, ToPager, Transfer};

use crate::mutant;
use crate::{Violation, check_range, overlap, range_around, range_while};

/// Maximum number of unacknowledged recalls per pager. Further recalls wait until some are
/// acknowledged.
const MAX_RECALLS: usize = 64;

/// Identifies a pager at one home server. IDs are below 128, so that a `u128` can serve as a bitmap
/// of pagers.
pub type PagerId = u8;

/// The pagers that might have a block in their cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Holders {
    /// Bitmap of the holders, indexed by pager ID.
    pub pagers: u128,
    /// Whether the block has a single holder with write access. If so, the home's own copy may be
    /// stale.
    pub is_exclusive: bool,
}

impl Holders {
    /// Returns the access that a pager has to the block.
    pub fn mode(self, pager: PagerId) -> Mode {
        if !contains(self.pagers, pager) {
            Mode::None
        } else if self.is_exclusive {
            Mode::Write
        } else {
            Mode::Read
        }
    }

    /// Returns the bitmap of the pagers from which we must recall the block before `user` can
    /// access it in this mode. `None` stands for the server itself.
    pub fn conflicting_holders(self, user: Option<PagerId>, mode: Mode) -> u128 {
        let own = user.map_or(0, |pager| 1 << pager);
        if self.is_exclusive || mode == Mode::Write {
            self.pagers & !own
        } else {
            0
        }
    }

    fn with(self, pager: PagerId, mode: Mode) -> Holders {
        let mut pagers = self.pagers & !(1 << pager);
        if mode != Mode::None {
            pagers |= 1 << pager;
        }
        Holders {
            pagers,
            is_exclusive: mode == Mode::Write,
        }
    }
}

/// The home's blocks and their coherence state. They live in the shared memory segment, so they
/// survive a restart of the server process.
pub trait Blocks {
    /// Number of blocks.
    fn count(&self) -> u64;
    /// Returns the holders of a block.
    fn holders(&self, block: u64) -> Holders;
    /// Stores the holders of a block.
    fn set_holders(&mut self, block: u64, holders: Holders);
    /// Replaces the contents of a block.
    fn write(&mut self, block: u64, bytes: &[u8]);
    /// Poisons a block, so that its stale contents can't be read. An implementation can skip this
    /// if it knows that the write grant was never actually sent to the pager.
    fn lose(&mut self, block: u64);
    /// Clears a block's poison, because the contents turned out to be up to date.
    fn unpoison(&mut self, block: u64);
    /// Whether a block is poisoned, and therefore unreadable.
    fn is_lost(&self, block: u64) -> bool;
    /// Returns the pager that last had write access to a block. This is only a hint for limiting
    /// read-ahead, so an implementation doesn't have to track it.
    fn last_writer(&self, _block: u64) -> Option<PagerId> {
        None
    }
    /// Returns the bitmap of the pagers whose lease has expired, including those whose lease was
    /// then broken.
    fn expired(&self) -> u128;
    /// Stores the state of a pager's lease.
    fn set_pager_state(&mut self, pager: PagerId, pager_state: PagerState);
}

/// What the server intends to do with the blocks that it pins (reserves) for its own use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Need {
    /// Read the blocks.
    Read,
    /// Modify parts of the blocks.
    Write,
    /// Replace each block entirely. The old contents don't matter, so this doesn't wait for an
    /// expired pager that holds a block for writing: the write clears the poison and takes the
    /// block from it.
    Overwrite,
    /// Read the blocks for a snapshot. This doesn't wait for an expired pager that holds a block
    /// for writing: the snapshot records the block as poisoned instead.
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

/// The progress of a pin, which is the server's request to reserve blocks for its own use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PinState {
    /// The pin is waiting for live pagers to answer recalls, or for earlier accesses to the same
    /// blocks.
    Waiting,
    /// The pin needs a block that this expired pager may have modified. That can take minutes, so
    /// other accesses don't queue up behind the pin.
    Blocked(PagerId),
    /// The server can use the blocks now.
    Ready,
}

/// The home server's volatile coherence state: queued accesses and outgoing messages. Call
/// [`Home::advance`] after every change.
///
/// Invariants, asserted on each connection, pin and grant:
/// - Every pager ID fits into the bitmap of [`Holders`].
/// - Pin IDs are unique.
/// - A grant never conflicts with blocks that the server has pinned and is using.
/// - A grant never includes a withheld block, or one whose recall the pager has yet to acknowledge.
/// - A pager that is paused for a snapshot cut is never granted write access.
///
/// We assert nothing about a block's holders, because they are stored in the shared segment, which
/// could be corrupt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Home {
    peers: BTreeMap<PagerId, Peer>,
    /// Pins and fetches in arrival order. Conflicting accesses are served in this order.
    queue: Vec<Access>,
    /// Bitmap of the pagers whose write fetches are delayed, because a snapshot cut is in progress.
    paused: u128,
    /// Block ranges that we currently grant to no pager.
    withheld: Vec<Range<u64>>,
}

/// The outgoing messages and outstanding recalls of one pager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Peer {
    outbox: VecDeque<ToPager>,
    /// Recalls that the pager hasn't acknowledged yet, oldest first.
    recalls: VecDeque<Recall>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Access {
    Pin {
        id: u64,
        ranges: Vec<(Range<u64>, Need)>,
        state: PinState,
    },
    /// A pager's request for blocks. While it is paused, later accesses can overtake it.
    Fetch {
        pager: PagerId,
        fetch: Fetch,
        is_paused: bool,
    },
}

impl Home {
    /// Starts a new connection to a pager. We resend the unacknowledged recalls of its previous
    /// connection and drop all other queued messages.
    pub fn connect(&mut self, pager: PagerId) {
        assert!(
            u32::from(pager) < u128::BITS,
            "pager {pager} has no bit among the holders"
        );
        self.disconnect(pager);
        let peer = self.peers.entry(pager).or_default();
        peer.outbox = peer.recalls.iter().cloned().map(ToPager::Recall).collect();
    }

    /// Drops a pager's queued fetches when its connection closes. The pager remains the holder of
    /// its blocks.
    pub fn disconnect(&mut self, pager: PagerId) {
        self.queue.retain(|access| !access.is_fetch_of(pager));
    }

    /// Makes a pager live again after it has returned all its dirty blocks, and releases whatever
    /// else it held. `within` must cover every block that the pager might hold.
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

    /// Removes a pager that is leaving cleanly, after it has returned all its dirty blocks.
    pub fn detach(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64>,
        blocks: &mut impl Blocks,
    ) {
        self.rejoin(pager, within, blocks);
        self.peers.remove(&pager);
    }

    /// Handles the expiry of a pager's lease: disconnects the pager and poisons the blocks that it
    /// holds for writing. Returns the number of those blocks.
    pub fn expire(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64>,
        blocks: &mut impl Blocks,
    ) -> u64 {
        self.disconnect(pager);
        self.peers.remove(&pager);
        // If an expired pager's writable block isn't poisoned, we conclude that a request has
        // overwritten it. So we must poison the blocks before we record the expiry, and never
        // poison them a second time.
        let needs_poison = !is_expired(pager, blocks);
        mutant!(Revert, needs_poison = false);
        mutant!(
            ExpiredBeforePoison,
            blocks.set_pager_state(pager, PagerState::Expired)
        );
        let mut writable = 0;
        for block in within {
            if needs_poison && blocks.holders(block).mode(pager) == Mode::Write {
                blocks.lose(block);
                if !blocks.is_lost(block) {
                    lower(pager, block, Mode::None, blocks);
                }
            }
            if blocks.holders(block).mode(pager) == Mode::Write {
                writable += 1;
            }
        }
        if !is_expired(pager, blocks) {
            blocks.set_pager_state(pager, PagerState::Expired);
        }
        writable
    }

    /// Repairs the state of a pager's blocks after a server restart. Changing a block's poison and
    /// changing its holder or the pager's state are separate stores, and the previous server could
    /// have been killed between them.
    pub fn recover(pager: PagerId, within: impl Iterator<Item = u64>, blocks: &mut impl Blocks) {
        for block in within {
            match blocks.holders(block).mode(pager) {
                Mode::Write if is_expired(pager, blocks) => take_if_overwritten(block, blocks),
                Mode::Write => blocks.unpoison(block),
                Mode::Read | Mode::None => {}
            }
        }
    }

    /// Permanently removes a pager whose programs can no longer access its cache. Returns the
    /// number of blocks that stay poisoned because it held them for writing.
    ///
    /// The caller must first revoke the pager's token so that it can't reconnect, and must call
    /// this again if the server crashes midway.
    pub fn expel(
        &mut self,
        pager: PagerId,
        within: impl Iterator<Item = u64> + Clone,
        blocks: &mut impl Blocks,
    ) -> u64 {
        let lost = self.expire(pager, within.clone(), blocks);
        for block in within {
            lower(pager, block, Mode::None, blocks);
        }
        lost
    }

    /// Delays write fetches from the pagers in this bitmap, and resumes those from all other
    /// pagers.
    pub fn pause(&mut self, pagers: u128) {
        mutant!(GrantInCut, pagers = 0);
        self.paused = pagers;
    }

    /// Delays all fetches of these blocks. Each call replaces the previous list.
    pub fn withhold(&mut self, blocks: Vec<Range<u64>>) {
        self.withheld = blocks;
    }

    /// Asks to pin (reserve) blocks for the server's own use. The server can use them from
    /// [`PinState::Ready`] until [`Home::unpin`]. Pins exclude pagers, but not other pins.
    pub fn pin(&mut self, id: u64, ranges: Vec<(Range<u64>, Need)>) {
        assert!(
            !self.queue.iter().any(|access| access.is_pin(id)),
            "pin {id} exists already"
        );
        mutant!(
            WriteKeepsCopies,
            ranges = ranges
                .into_iter()
                .map(|(range, _)| (range, Need::Read))
                .collect()
        );
        self.queue.push(Access::Pin {
            id,
            ranges,
            state: PinState::Waiting,
        });
    }

    /// Returns the progress of a pin, or `None` if there is no pin with this ID.
    pub fn pin_state(&self, pin: u64) -> Option<PinState> {
        self.queue.iter().find_map(|access| match access {
            Access::Pin { id, state, .. } if *id == pin => Some(*state),
            _ => None,
        })
    }

    /// Releases a pin, or cancels it if it isn't ready yet.
    pub fn unpin(&mut self, pin: u64, blocks: &mut impl Blocks) {
        self.take_overwritten(blocks);
        self.queue.retain(|access| !access.is_pin(pin));
    }

    /// Whether we must defer an expired pager's messages. The server might be overwriting one of
    /// the pager's writable blocks right now, and the pager must not return its own bytes for that
    /// block concurrently.
    pub fn defers(&self, pager: PagerId, blocks: &impl Blocks) -> bool {
        mutant!(ReturnDuringOverwrite, return false);
        is_expired(pager, blocks)
            && self
                .overwritable()
                .any(|block| expired_writer(block, blocks) == Some(pager))
    }

    /// Returns the blocks that the server has pinned for overwriting, and could be writing right
    /// now.
    fn overwritable(&self) -> impl Iterator<Item = u64> {
        let ranges = self.queue.iter().flat_map(|access| match access {
            Access::Pin {
                ranges,
                state: PinState::Ready,
                ..
            } => &ranges[..],
            _ => &[],
        });
        ranges
            .filter(|(_, need)| *need == Need::Overwrite)
            .flat_map(|(range, _)| range.clone())
    }

    fn take_overwritten(&self, blocks: &mut impl Blocks) {
        if blocks.expired() != 0 {
            for block in self.overwritable() {
                take_if_overwritten(block, blocks);
            }
        }
    }

    /// Validates and queues a pager's request for blocks.
    pub fn fetch(
        &mut self,
        pager: PagerId,
        fetch: Fetch,
        blocks: &impl Blocks,
    ) -> Result<(), Violation> {
        check_range(&fetch.blocks, blocks.count())?;
        if fetch.mode == Mode::None || !fetch.blocks.contains(&first_of(&fetch)) {
            return Err(Violation(
                "a fetch without a mode, or without its needed block",
            ));
        }
        if is_expired(pager, blocks) {
            return Err(Violation("a fetch of an expired pager"));
        }
        let queued = self.queue.iter().filter(|access| access.is_fetch_of(pager));
        if queued.count() >= MAX_PAGER_FETCHES {
            return Err(Violation("too many fetches"));
        }
        self.queue.push(Access::Fetch {
            pager,
            fetch,
            is_paused: false,
        });
        Ok(())
    }

    /// Handles blocks that a pager returns or writes back. `bytes` holds their contents, or is
    /// empty if they are clean.
    pub fn return_blocks(
        pager: PagerId,
        transfer: &Transfer,
        bytes: &[u8],
        blocks: &mut impl Blocks,
    ) -> Result<(), Violation> {
        check_range(&transfer.blocks, blocks.count())?;
        // An expired pager must give up write access when it returns a block. Storing the bytes
        // clears the poison, which would be wrong for a block that the pager can still modify.
        let is_forbidden = transfer.mode == Mode::Write && is_expired(pager, blocks);
        mutant!(ExpiredKeepsRight, is_forbidden = false);
        if is_forbidden {
            return Err(Violation("an expired pager keeps the right to store"));
        }
        let block_bytes = bytes.len() / (transfer.blocks.end - transfer.blocks.start) as usize;
        for (block, bytes) in transfer
            .blocks
            .clone()
            .zip(bytes.chunks(block_bytes.max(1)))
        {
            // If the pager is no longer the writer, it is resending a message whose confirmation
            // was lost. Somebody else may have written the block since, so we ignore these bytes.
            let is_writer = blocks.holders(block).mode(pager) == Mode::Write;
            mutant!(BelieveAll, is_writer = true);
            mutant!(
                BelieveExpired,
                is_writer = is_writer || is_expired(pager, blocks)
            );
            if is_writer {
                blocks.write(block, bytes);
            }
        }
        release(pager, transfer.blocks.clone(), transfer.mode, blocks);
        Ok(())
    }

    /// Handles a pager's acknowledgement of its oldest outstanding recall.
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

    /// Whether a pager still has to acknowledge a recall.
    pub fn awaits(&self, pager: PagerId) -> bool {
        self.peers
            .get(&pager)
            .is_some_and(|peer| !peer.recalls.is_empty())
    }

    /// Queues a message for a pager. Does nothing if the pager is unknown, or hasn't reconnected
    /// since its lease expired.
    pub fn send(&mut self, pager: PagerId, message: ToPager) {
        if let Some(peer) = self.peers.get_mut(&pager) {
            peer.outbox.push_back(message);
        }
    }

    /// Number of messages queued for a pager.
    pub fn unsent(&self, pager: PagerId) -> usize {
        self.peers.get(&pager).map_or(0, |peer| peer.outbox.len())
    }

    /// Dequeues up to `count` messages for a pager, which together carry at most `room` blocks. The
    /// caller attaches the block contents to grants. Those can't change in the meantime, because
    /// the pager is already recorded as a holder.
    pub fn take_messages(&mut self, pager: PagerId, count: usize, mut room: u64) -> Vec<ToPager> {
        let Some(Peer { outbox, .. }) = self.peers.get_mut(&pager) else {
            return Vec::new();
        };
        let mut messages = Vec::new();
        while messages.len() < count.min(MAX_PAGER_MESSAGES)
            && let Some(message) = outbox.pop_front_if(|next| next.carried_blocks() <= room)
        {
            room -= message.carried_blocks();
            messages.push(message);
        }
        messages
    }

    /// Serves every queued access that can proceed now, and sends the recalls that the remaining
    /// ones need.
    pub fn advance(&mut self, blocks: &mut impl Blocks) {
        self.take_overwritten(blocks);
        for at in 0..self.queue.len() {
            self.update_pause(at, blocks);
        }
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
                    let mut reply = None;
                    if !*is_paused {
                        reply = self.reply(at, pager, &fetch, blocks);
                    }
                    // No program is waiting for a pure read-ahead, so we skip it instead of
                    // queueing it.
                    if reply.is_none() && fetch.needed.is_none() {
                        reply = Some(ToPager::Skipped(fetch.blocks.start));
                    }
                    if let Some(reply) = reply {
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

    /// Updates whether the access at queue position `at` is in for a long wait, during which others
    /// can overtake it. The causes are a snapshot cut, a withheld block, or an expired pager.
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
            Access::Pin { ranges, state, .. } => {
                *state =
                    blocking_pager(ranges, blocks).map_or(PinState::Waiting, PinState::Blocked);
            }
            Access::Fetch {
                pager,
                fetch,
                is_paused,
            } => {
                let first = first_of(fetch);
                let waits_for_cut = fetch.mode == Mode::Write && contains(*paused, *pager);
                let is_withheld = withheld.iter().any(|blocks| blocks.contains(&first));
                let is_poisoned = expired_writer(first, blocks).is_some();
                mutant!(GrantPoisoned, is_poisoned = false);
                *is_paused = waits_for_cut || is_withheld || is_poisoned;
            }
        }
    }

    fn is_withheld(&self, block: u64) -> bool {
        self.withheld.iter().any(|blocks| blocks.contains(&block))
    }

    fn advance_pin(&mut self, at: usize, blocks: &mut impl Blocks) {
        let Access::Pin { ranges, .. } = &self.queue[at] else {
            return;
        };
        for earlier in &self.queue[..at] {
            if let Access::Fetch { is_paused, .. } = earlier
                && !is_paused
                && ranges
                    .iter()
                    .any(|(range, need)| earlier.conflicts(range, need.mode()))
            {
                return;
            }
        }
        let mut is_free = true;
        for (range, need) in ranges {
            if !recall(&mut self.peers, range.clone(), None, need.mode(), blocks) {
                is_free = false;
            }
        }
        if is_free && let Access::Pin { ranges, state, .. } = &mut self.queue[at] {
            for (range, need) in ranges {
                if need.mode() == Mode::Write {
                    take_copies(range.clone(), blocks);
                }
            }
            *state = PinState::Ready;
        }
    }

    /// Whether the fetch at queue position `at` must leave `block` alone, because a conflicting
    /// access has priority.
    fn must_yield(&self, at: usize, block: u64, mode: Mode) -> bool {
        for (place, access) in self.queue.iter().enumerate() {
            let precedes = match access {
                Access::Pin { state, .. } => match state {
                    // Even a later pin can be ready. It overtakes a fetch that is paused, and
                    // doesn't wait for blocks that the fetch only wants to read ahead.
                    PinState::Ready => true,
                    PinState::Waiting => place < at,
                    PinState::Blocked(_) => false,
                },
                Access::Fetch { is_paused, .. } => place < at && !is_paused,
            };
            mutant!(GrantPinned, precedes = precedes && !access.is_ready_pin());
            mutant!(
                BlockedPinDelays,
                precedes = precedes || access.is_blocked_pin()
            );
            if precedes && access.conflicts(&(block..block + 1), mode) {
                return true;
            }
        }
        false
    }

    /// Tries to serve the fetch at queue position `at`. Returns `None` if it has to wait, in which
    /// case this may have sent recalls on its behalf.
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
        let holders = blocks.holders(first);
        let conflicting_holders = holders.conflicting_holders(Some(pager), mode);
        let held = holders.mode(pager);
        let live_conflicts = conflicting_holders & !blocks.expired();

        // A pure read-ahead never takes a block from another pager.
        let is_read_ahead = fetch.needed.is_none();
        if is_read_ahead && conflicting_holders != 0 {
            return None;
        }

        // If there is no new recall to send, we can only wait for the replies. Most waiting fetches
        // return here, which keeps scanning a long queue cheap.
        let needs_recall = |(id, peer): (&PagerId, &Peer)| {
            contains(live_conflicts, *id) && peer.may_recall(first, mode)
        };
        if live_conflicts != 0 && !self.peers.iter().any(needs_recall) {
            return None;
        }

        let is_free = |block| {
            let is_recalled = peer.is_recalled(block, Mode::Read);
            mutant!(GrantRecalled, is_recalled = false);
            !is_recalled && !self.must_yield(at, block, mode) && !self.is_withheld(block)
        };
        if !is_free(first) {
            return None;
        }

        let is_lost = blocks.is_lost(first);
        mutant!(GrantPoisoned, is_lost = false);
        if is_lost {
            return fetch.needed.map(ToPager::Lost);
        }

        // We extend the grant only over blocks that are shared exactly like the first one. That
        // way, read-ahead disturbs no pager that the needed block doesn't disturb anyway.
        let sharing = Sharing::of(first, pager, mode, blocks);
        if is_read_ahead && sharing.other_last_writer.is_some() {
            return None;
        }
        let range = range_around(first, &fetch.blocks, |block| {
            Sharing::of(block, pager, mode, blocks) == sharing
                && !blocks.is_lost(block)
                && is_free(block)
        });
        if live_conflicts != 0 {
            recall(&mut self.peers, range, Some(pager), mode, blocks);
            return None;
        }
        if conflicting_holders != 0 {
            take_copies(range.clone(), blocks);
        }
        // We can omit the bytes only if both sides agree that the pager has a copy. The holders may
        // list a pager that never received its grant, and a recall may have invalidated the copy
        // since the pager sent its fetch.
        let has_copy = fetch.has_copy && held != Mode::None;
        mutant!(TrustHolders, has_copy = held != Mode::None);
        mutant!(TrustCopy, has_copy = fetch.has_copy);
        self.assert_may_grant(pager, &range, mode);
        for block in range.clone() {
            blocks.set_holders(block, blocks.holders(block).with(pager, mode));
        }
        Some(ToPager::Grant(Transfer {
            blocks: range,
            mode,
            has_bytes: !has_copy,
        }))
    }

    fn assert_may_grant(&self, pager: PagerId, range: &Range<u64>, mode: Mode) {
        if mutant::is_any_active() {
            return;
        }
        let mut ready = self.queue.iter().filter(|access| access.is_ready_pin());
        let pin = ready.find(|pin| pin.conflicts(range, mode));
        assert_eq!(
            pin, None,
            "pager {pager} gets {mode:?} of the pinned blocks {range:?}"
        );
        let recall = self.peers[&pager]
            .recalls
            .iter()
            .find(|recall| overlap(&recall.blocks, range));
        assert_eq!(
            recall, None,
            "pager {pager} gets the recalled blocks {range:?}"
        );
        let withheld = self.withheld.iter().find(|blocks| overlap(blocks, range));
        assert_eq!(
            withheld, None,
            "pager {pager} gets the withheld blocks {range:?}"
        );
        let is_paused = contains(self.paused, pager);
        assert!(
            !is_paused || mode != Mode::Write,
            "pager {pager} may store to blocks {range:?} during a cut"
        );
    }
}

impl Peer {
    /// Whether we should recall a block from this pager to allow an access in `mode`. We shouldn't
    /// if an equivalent recall is outstanding, or if the pager has too many outstanding recalls.
    fn may_recall(&self, block: u64, mode: Mode) -> bool {
        self.recalls.len() < MAX_RECALLS && !self.is_recalled(block, kept_during(mode))
    }

    /// Whether an outstanding recall already downgrades this pager's access to the block to `keeps`
    /// or less.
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

    fn is_ready_pin(&self) -> bool {
        matches!(self, Access::Pin { state, .. } if *state == PinState::Ready)
    }

    fn is_blocked_pin(&self) -> bool {
        matches!(
            self,
            Access::Pin {
                state: PinState::Blocked(_),
                ..
            }
        )
    }

    fn is_fetch_of(&self, pager: PagerId) -> bool {
        matches!(self, Access::Fetch { pager: of, .. } if *of == pager)
    }

    /// Whether this access conflicts with accessing any of `blocks` in `mode`. For a fetch, only
    /// the faulting block counts, not the read-ahead.
    fn conflicts(&self, blocks: &Range<u64>, mode: Mode) -> bool {
        let excludes = |own: Mode| own.max(mode) == Mode::Write;
        match self {
            Access::Pin { ranges, .. } => ranges
                .iter()
                .any(|(range, need)| excludes(need.mode()) && overlap(range, blocks)),
            Access::Fetch { fetch, .. } => {
                excludes(fetch.mode) && fetch.needed.is_some_and(|block| blocks.contains(&block))
            }
        }
    }
}

/// How a block is shared with other pagers, as seen by a pager that fetches it.
#[derive(PartialEq, Eq)]
struct Sharing {
    /// The access that the fetching pager already has.
    held: Mode,
    /// Bitmap of the pagers that must return the block before the fetch can be granted.
    conflicting_holders: u128,
    /// Bitmap with the bit of the other pager that holds the block exclusively, if there is one.
    exclusive_holder: u128,
    /// For a write fetch, the other pager that wrote the block last. Programs often partition an
    /// array, and we don't want to read ahead into another machine's partition.
    other_last_writer: Option<PagerId>,
}

impl Sharing {
    fn of(block: u64, pager: PagerId, mode: Mode, blocks: &impl Blocks) -> Sharing {
        let holders = blocks.holders(block);
        let mut other_last_writer = None;
        if mode == Mode::Write {
            other_last_writer = blocks.last_writer(block).filter(|writer| *writer != pager);
        }
        Sharing {
            held: holders.mode(pager),
            conflicting_holders: holders.conflicting_holders(Some(pager), mode),
            exclusive_holder: holders.conflicting_holders(Some(pager), Mode::Read),
            other_last_writer,
        }
    }
}

/// Whether a pager's bit is set in a bitmap of pagers.
fn contains(pagers: u128, pager: PagerId) -> bool {
    (pagers >> pager) & 1 == 1
}

/// Returns the block that determines whether a fetch can be granted: the faulting block, or the
/// first block of a pure read-ahead.
fn first_of(fetch: &Fetch) -> u64 {
    fetch.needed.unwrap_or(fetch.blocks.start)
}

fn is_expired(pager: PagerId, blocks: &impl Blocks) -> bool {
    contains(blocks.expired(), pager)
}

/// Returns the expired pager that holds a block for writing, if there is one.
fn expired_writer(block: u64, blocks: &impl Blocks) -> Option<PagerId> {
    let expired = blocks.holders(block).conflicting_holders(None, Mode::Read) & blocks.expired();
    if expired == 0 {
        return None;
    }
    Some(expired.trailing_zeros() as PagerId)
}

/// Returns an expired pager that may have modified one of these blocks, if the server can't proceed
/// without the latest bytes of that block.
fn blocking_pager(ranges: &[(Range<u64>, Need)], blocks: &impl Blocks) -> Option<PagerId> {
    if blocks.expired() == 0 {
        return None;
    }
    for (range, need) in ranges {
        let needs_latest_bytes = matches!(need, Need::Read | Need::Write);
        mutant!(
            CutWaitsForExpired,
            needs_latest_bytes = *need != Need::Overwrite
        );
        if needs_latest_bytes
            && let Some(pager) = range
                .clone()
                .find_map(|block| expired_writer(block, blocks))
        {
            return Some(pager);
        }
    }
    None
}

/// Invalidates all read-only copies of these blocks that expired pagers hold. This breaks those
/// pagers' leases.
fn take_copies(range: Range<u64>, blocks: &mut impl Blocks) {
    let expired = blocks.expired();
    if expired == 0 {
        return;
    }
    for block in range {
        let Holders {
            pagers,
            is_exclusive,
        } = blocks.holders(block);
        mutant!(TakeBeforeWrite, is_exclusive = false);
        if is_exclusive {
            continue;
        }
        for pager in 0..u128::BITS as PagerId {
            if contains(pagers & expired, pager) {
                blocks.set_pager_state(pager, PagerState::LeaseBroken);
                lower(pager, block, Mode::None, blocks);
            }
        }
    }
}

/// Takes a block from its expired writer if a request has overwritten it, which we can tell because
/// the write cleared the poison.
fn take_if_overwritten(block: u64, blocks: &mut impl Blocks) {
    let Some(pager) = expired_writer(block, blocks) else {
        return;
    };
    if blocks.is_lost(block) {
        return;
    }
    mutant!(
        OverwriteUnnoted,
        return lower(pager, block, Mode::None, blocks)
    );
    blocks.set_pager_state(pager, PagerState::LeaseBroken);
    mutant!(OverwriteKeepsHolder, return);
    lower(pager, block, Mode::None, blocks);
}

/// Returns the access that other pagers can keep while somebody accesses a block in `mode`.
fn kept_during(mode: Mode) -> Mode {
    if mode == Mode::Write {
        Mode::None
    } else {
        Mode::Read
    }
}

/// Recalls the blocks from all live pagers whose access conflicts with that of `user`. Returns true
/// if there are no such pagers, so that the access can proceed.
fn recall(
    peers: &mut BTreeMap<PagerId, Peer>,
    mut range: Range<u64>,
    user: Option<PagerId>,
    mode: Mode,
    blocks: &impl Blocks,
) -> bool {
    let live = !blocks.expired();
    let conflicting_holders = |block| blocks.holders(block).conflicting_holders(user, mode) & live;
    let mut is_free = true;
    while let Some(first) = range.find(|block| conflicting_holders(*block) != 0) {
        let pagers = conflicting_holders(first);
        let alike = range_while(&(first..range.end.min(first + MAX_PAGER_BLOCKS)), |block| {
            conflicting_holders(block) == pagers
        });
        for (pager, peer) in peers.iter_mut() {
            if contains(pagers, *pager) && peer.may_recall(first, mode) {
                let recall = Recall {
                    blocks: alike.clone(),
                    keeps: kept_during(mode),
                };
                peer.recalls.push_back(recall.clone());
                peer.outbox.push_back(ToPager::Recall(recall));
            }
        }
        is_free = false;
        range.start = alike.end;
    }
    is_free
}

/// Downgrades a pager's access to `keeps`, after the pager has told us that it has returned all its
/// changes to these blocks.
fn release(
    pager: PagerId,
    range: impl Iterator<Item = u64>,
    keeps: Mode,
    blocks: &mut impl Blocks,
) {
    for block in range {
        let has_own_poison =
            is_expired(pager, blocks) && blocks.holders(block).mode(pager) == Mode::Write;
        mutant!(RejoinKeepsPoison, has_own_poison = false);
        mutant!(RejoinClearsAllPoison, has_own_poison = true);
        // We clear the poison before we change the holder. If the server is killed in between, its
        // successor treats the block as overwritten and finishes the job. In the other order, an
        // up-to-date block would stay poisoned with no holder to clear it.
        if has_own_poison {
            blocks.unpoison(block);
        }
        lower(pager, block, keeps, blocks);
    }
}

/// Downgrades a pager's access to a block to at most `keeps`.
fn lower(pager: PagerId, block: u64, keeps: Mode, blocks: &mut impl Blocks) {
    let holders = blocks.holders(block);
    if holders.mode(pager) > keeps {
        blocks.set_holders(block, holders.with(pager, keeps));
    }
}
