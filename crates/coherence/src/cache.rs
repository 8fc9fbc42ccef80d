//! The pager's side of the coherence protocol: which blocks this machine has cached from one home
//! server, and which messages it has to send there next.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use mcomp_wire::limits::{MAX_PAGER_BLOCKS, MAX_PAGER_FETCHES};
use mcomp_wire::mapping::{Fetch, Message, Mode, Recall, ToHome, Transfer};

use crate::mutant;
use crate::{Violation, check_range, common, overlap, range_around, range_while};

/// The memory behind a [`Cache`]: the cached pages, and the page tables of the programs that map
/// them.
pub trait Pages {
    /// An operating system failure. The cache must not be used after one.
    type Error;

    /// Write-protects the blocks in all programs. When this succeeds, no store to them is in
    /// progress.
    fn protect(&mut self, blocks: &Range<u64>) -> Result<(), Self::Error>;
    /// Appends the contents of the blocks to `out`.
    fn read(&mut self, blocks: &Range<u64>, out: &mut Vec<u8>) -> Result<(), Self::Error>;
    /// Unmaps the blocks from all programs and frees their memory.
    fn discard(&mut self, blocks: &Range<u64>) -> Result<(), Self::Error>;
}

/// A pager's access rights to the blocks of one home server, and the next batch of messages
/// (*exchange*) to send there.
///
/// The caller builds the batch with [`Cache::reply_to_recalls`], [`Cache::return_blocks`],
/// [`Cache::return_discarded`], [`Cache::write_back`] and [`Cache::fetch`], or with
/// [`Cache::return_saved`] while access is suspended. It then sends [`Cache::exchange`], and must
/// not add anything until it has called [`Cache::confirm`] or [`Cache::disconnect`].
///
/// Invariants, asserted when a message is added and in [`Cache::exchange`]:
/// - A recall is acknowledged only after its blocks have been returned.
/// - A returned block carries its bytes if and only if it is dirty and wasn't discarded.
/// - A new fetch overlaps neither another fetch nor an unconfirmed return.
/// - An exchange carries at most [`MAX_PAGER_BLOCKS`] blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cache {
    held: BTreeMap<u64, Held>,
    /// Fetches that the home hasn't answered yet. They never overlap.
    fetches: Vec<Fetch>,
    /// Recalls that we haven't acknowledged yet, oldest first.
    recalls: VecDeque<Recall>,
    messages: Vec<ToHome>,
    /// The contents of the blocks that `messages` return, concatenated in message order.
    bytes: Vec<u8>,
    /// The dirty blocks that we saved when suspending access, until we have returned them to the
    /// home. `None` unless access is suspended.
    saved: Option<BTreeMap<u64, Box<[u8]>>>,
    /// Discarded block ranges (start to end) that we have yet to report to the home. These blocks
    /// are neither cached nor being fetched.
    discarded: BTreeMap<u64, u64>,
    /// Whether the home might list us as the writer of blocks that aren't in `held`. That happens
    /// if a grant was lost with its connection, or after we suspended access.
    may_have_other_rights: bool,
    /// How often [`Cache::shrink_exchanges`] has halved the size of an exchange.
    halvings: u32,
}

/// An exchange has room for at least 16 blocks.
const MAX_HALVINGS: u32 = (MAX_PAGER_BLOCKS / 16).ilog2();

/// The state of one cached block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Held {
    mode: Mode,
    /// Whether programs have had write access since we last copied the block for the home. We don't
    /// see individual stores, so a writable page counts as dirty.
    is_dirty: bool,
    /// Whether the block was fetched for reading and hasn't been recalled or written back since.
    /// Read-ahead treats only such blocks as evidence of a scan. Otherwise, a program that owns
    /// half of a grid would pull in 1 MiB of the other half whenever it reads a boundary row.
    is_loaded: bool,
}

const NOT_HELD: Held = Held {
    mode: Mode::None,
    is_dirty: false,
    is_loaded: false,
};

impl Cache {
    /// Returns the access to a block that the home has granted to this pager.
    pub fn mode(&self, block: u64) -> Mode {
        self.held(block).mode
    }

    /// Returns the access that programs should currently have in their page tables. After a
    /// write-back, this is read-only even though we still hold the block for writing, so that the
    /// next store faults and [`Cache::allow_stores`] marks the block dirty again.
    pub fn access(&self, block: u64) -> Mode {
        let Held { mode, is_dirty, .. } = self.held(block);
        if is_dirty { mode } else { mode.min(Mode::Read) }
    }

    /// Whether we hold any of these blocks with at least the given access.
    pub fn holds_any(&self, blocks: &Range<u64>, mode: Mode) -> bool {
        self.held
            .range(blocks.clone())
            .any(|(_, held)| held.mode >= mode)
    }

    /// Whether any of these blocks is dirty. Blocks stop being dirty once they are copied into an
    /// outgoing batch.
    pub fn is_any_dirty(&self, blocks: &Range<u64>) -> bool {
        self.held
            .range(blocks.clone())
            .any(|(_, held)| held.is_dirty)
    }

    /// Number of blocks in the cache.
    pub fn held_blocks(&self) -> u64 {
        self.held.len() as u64
    }

    /// Whether this pager might have stores that haven't reached the home yet.
    pub fn has_changes(&self) -> bool {
        let has_saved = self.saved.as_ref().is_some_and(|saved| !saved.is_empty());
        has_saved || !self.bytes.is_empty() || self.is_any_dirty(&(0..u64::MAX))
    }

    /// Whether the home might list this pager as the writer of some block, which would be lost if
    /// the pager were expelled.
    pub fn may_be_writer(&self) -> bool {
        let has_rights = self.may_have_other_rights || self.has_discarded();
        has_rights || self.has_changes() || self.holds_any(&(0..u64::MAX), Mode::Write)
    }

    /// Whether [`Cache::return_discarded`] has blocks to return.
    pub fn has_discarded(&self) -> bool {
        !self.discarded.is_empty()
    }

    /// Whether any fetch is still waiting for the home's reply.
    pub fn has_fetches(&self) -> bool {
        !self.fetches.is_empty()
    }

    /// Whether we still have to acknowledge a recall.
    pub fn has_recalls(&self) -> bool {
        !self.recalls.is_empty()
    }

    /// Whether access is suspended. That lasts from [`Cache::suspend`] until the home confirms that
    /// we have rejoined or detached.
    pub fn is_suspended(&self) -> bool {
        self.saved.is_some()
    }

    /// Returns the range to fetch for a page fault at `block`, including read-ahead.
    ///
    /// Suppose that a program has read blocks 10, 12, 14 and 15, and now faults at block 16. Half
    /// of the preceding 8 blocks are cached, but fewer than half of the preceding 16, so we fetch 8
    /// blocks starting at 16. For a write fault, all the preceding blocks must be writable. Because
    /// the heuristic looks only at the cache contents, it handles any number of interleaved scans,
    /// in either direction.
    pub fn read_ahead(&self, block: u64, mode: Mode) -> Range<u64> {
        // The home's recalls queue up behind its grants on the same connection. To bound that
        // delay, we limit the read-ahead of all outstanding fetches to two frames' worth of blocks.
        let asked: u64 = self
            .fetches
            .iter()
            .map(|fetch| fetch.blocks.end - fetch.blocks.start)
            .sum();
        let max = (2 * self.exchange_blocks())
            .saturating_sub(asked)
            .min(self.exchange_blocks());
        match mode {
            Mode::Write => self.window(block, max, 1, |held| held.mode == Mode::Write),
            _ => self.window(block, max, 2, |held| held.is_loaded),
        }
    }

    /// Marks a block that we hold for writing as dirty, after a write fault. If programs are
    /// writing sequentially, in either direction, we also mark the blocks in `within` that they
    /// will reach next, to save them further faults. The caller must make the returned range
    /// writable.
    pub fn allow_stores(&mut self, block: u64, within: &Range<u64>) -> Range<u64> {
        assert_eq!(self.mode(block), Mode::Write, "a store to block {block}");
        let ahead = common(
            &self.window(block, MAX_PAGER_BLOCKS, 1, |held| held.is_dirty),
            within,
        );
        let range = range_around(block, &ahead, |block| self.mode(block) == Mode::Write);
        for (_, held) in self.held.range_mut(range.clone()) {
            held.is_dirty = true;
        }
        range
    }

    /// Whether we need to fetch a block to get this access, and can do so now. We can't while the
    /// block is already being fetched or returned, or while access is suspended.
    pub fn may_fetch(&self, block: u64, mode: Mode) -> bool {
        self.mode(block) < mode
            && !self.is_fetched(block)
            && !self.is_being_returned(block)
            && !self.is_suspended()
    }

    /// Fetches the block `needed`, and as much of the read-ahead range `blocks` as possible.
    /// `offset` is the faulting byte within the needed block.
    ///
    /// This does nothing if the needed block is already being fetched or returned, so call it again
    /// after each exchange.
    pub fn fetch(&mut self, needed: u64, blocks: &Range<u64>, mode: Mode, offset: u16) {
        if !self.may_fetch(needed, mode) || self.fetches.len() >= MAX_PAGER_FETCHES {
            return;
        }
        self.fetch_range(needed, blocks, mode, offset, Some(needed));
        let mut rest = blocks.clone();
        // Read-ahead may use only half of the allowed fetches. We keep the rest for page faults.
        while self.fetches.len() < MAX_PAGER_FETCHES / 2
            && let Some(first) = rest.find(|block| self.may_fetch(*block, mode))
        {
            self.fetch_range(first, &(first..rest.end), mode, offset, None);
        }
    }

    /// Handles a grant from the home and returns the fetch that it answers. The caller must put the
    /// granted bytes into the cache before it lets a program access them.
    pub fn granted(&mut self, grant: &Transfer) -> Result<Fetch, Violation> {
        let fetch = self.end_fetch(grant.blocks.start)?;
        check_range(&grant.blocks, fetch.blocks.end)?;
        let held = if grant.has_bytes {
            Mode::None
        } else {
            Mode::Read
        };
        let has_needed = fetch
            .needed
            .is_none_or(|needed| grant.blocks.contains(&needed));
        if grant.mode != fetch.mode
            || !has_needed
            || grant.blocks.clone().any(|block| self.mode(block) != held)
        {
            return Err(Violation("a grant does not fit its fetch"));
        }
        for block in grant.blocks.clone() {
            let is_dirty = grant.mode == Mode::Write;
            let is_loaded = !is_dirty || self.held(block).is_loaded;
            self.held.insert(
                block,
                Held {
                    mode: grant.mode,
                    is_dirty,
                    is_loaded,
                },
            );
        }
        Ok(fetch)
    }

    /// Removes and returns the outstanding fetch that contains `block`, once the home has answered
    /// it.
    pub fn end_fetch(&mut self, block: u64) -> Result<Fetch, Violation> {
        let position = self
            .fetches
            .iter()
            .position(|fetch| fetch.blocks.contains(&block));
        let position = position.ok_or(Violation("a reply without a fetch"))?;
        Ok(self.fetches.remove(position))
    }

    /// Queues a recall from the home. While access is suspended we ignore recalls, because
    /// rejoining releases all our blocks anyway.
    pub fn recall(&mut self, recall: Recall) -> Result<(), Violation> {
        check_range(&recall.blocks, u64::MAX)?;
        let must_reply = !self.is_suspended();
        mutant!(SuspendedReplies, must_reply = true);
        if must_reply {
            self.recalls.push_back(recall);
        }
        Ok(())
    }

    /// Returns the recalled blocks and acknowledges the recalls, oldest first. Stops at the first
    /// recall whose blocks `may_go` wants to keep for now, or when the outgoing batch is full.
    pub fn reply_to_recalls<P: Pages>(
        &mut self,
        may_go: impl Fn(&Range<u64>) -> bool,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        while let Some(mut recall) = self.recalls.pop_front_if(|recall| may_go(&recall.blocks)) {
            let recalled = recall.blocks.clone();
            self.lower(&mut recall.blocks, |_| recall.keeps, true, pages)?;
            if !recall.blocks.is_empty() {
                self.recalls.push_front(recall);
                break;
            }
            let kept = self
                .held
                .range(recalled)
                .find(|(_, held)| held.mode > recall.keeps);
            assert_eq!(
                kept, None,
                "a block stays after a recall that leaves {:?}",
                recall.keeps
            );
            self.messages.push(ToHome::RecallAck);
        }
        Ok(())
    }

    /// Voluntarily returns blocks to the home, keeping at most the access `keeps`. Stops when the
    /// outgoing batch is full, and leaves the unprocessed remainder in `blocks`.
    pub fn return_blocks<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        keeps: Mode,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        let is_recall = false;
        mutant!(EvictFetched, is_recall = true);
        self.lower(blocks, |_| keeps, is_recall, pages)
    }

    /// Writes back the dirty blocks while keeping write access to them. Writable blocks that are
    /// still clean from the previous write-back are downgraded to read-only. Stops when the
    /// outgoing batch is full, and leaves the unprocessed remainder in `blocks`.
    pub fn write_back<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        let keeps = |held: Held| {
            if held.is_dirty {
                Mode::Write
            } else {
                Mode::Read
            }
        };
        self.lower(blocks, keeps, false, pages)
    }

    /// Drops the first contiguous cached range in `blocks` without writing it back, and leaves the
    /// unprocessed remainder in `blocks`. Any of the blocks that were saved by [`Cache::suspend`]
    /// are dropped too.
    ///
    /// A read-only copy is kept while its upgrade is being fetched, because that grant won't
    /// include the bytes. Bytes that are already in an unconfirmed message are still sent.
    pub fn discard<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        if let Some(saved) = &mut self.saved {
            while let Some((&block, _)) = saved.range(blocks.clone()).next() {
                saved.remove(&block);
            }
        }
        let Some((&first, _)) = self
            .held
            .range(blocks.clone())
            .find(|(block, _)| !self.is_fetched(**block))
        else {
            blocks.start = blocks.end;
            return Ok(());
        };
        let may_go = |block| self.held.contains_key(&block) && !self.is_fetched(block);
        let range = range_while(&(first..blocks.end.min(first + MAX_PAGER_BLOCKS)), may_go);
        pages.discard(&range)?;
        for block in range.clone() {
            self.held.remove(&block);
        }
        self.discarded.insert(range.start, range.end);
        blocks.start = range.end;
        Ok(())
    }

    /// Tells the home that we no longer hold the discarded blocks, as far as the outgoing batch has
    /// room.
    pub fn return_discarded(&mut self) {
        while self.room() > 0
            && let Some((start, end)) = self.discarded.pop_first()
        {
            self.messages.push(ToHome::Return(Transfer {
                blocks: start..end,
                mode: Mode::None,
                has_bytes: false,
            }));
        }
    }

    /// Suspends access: unmaps all blocks from the programs, and saves the dirty ones for
    /// [`Cache::return_saved`].
    ///
    /// # Panics
    /// If the connection is still in use. Call [`Cache::disconnect`] first, unless all fetches are
    /// answered and all messages confirmed.
    pub fn suspend<P: Pages>(&mut self, pages: &mut P) -> Result<(), P::Error> {
        assert_eq!(
            self.fetches,
            [],
            "a grant could arrive after access is suspended"
        );
        // We can't simply resend an unconfirmed write-back later. An expired pager isn't allowed to
        // keep write access, and if the message gave that up, the home would ignore the newer bytes
        // that follow. So we merge its bytes into the saved blocks instead.
        self.save_unconfirmed();
        self.recalls.clear();
        self.may_have_other_rights |=
            self.has_discarded() || self.holds_any(&(0..u64::MAX), Mode::Write);
        self.discarded.clear();
        let (dirty, clean): (Vec<_>, Vec<_>) = self
            .ranges()
            .into_iter()
            .partition(|range| self.held(range.start).is_dirty);
        for range in &dirty {
            pages.protect(range)?;
        }

        // The lease is about to expire, so we drop the clean blocks before the slow work of copying
        // the dirty ones.
        mutant!(SuspendKeepsCopies, clean = Vec::new());
        for range in &clean {
            pages.discard(range)?;
        }
        let mut bytes = Vec::new();
        for range in dirty {
            bytes.clear();
            pages.read(&range, &mut bytes)?;
            pages.discard(&range)?;
            mutant!(SuspendDropsChanges, continue);
            self.save(range, &bytes);
        }
        self.held.clear();
        Ok(())
    }

    /// Returns the dirty blocks that [`Cache::suspend`] saved, as far as the outgoing batch has
    /// room. After the final block, it appends `last`, which is [`ToHome::Rejoin`] or
    /// [`ToHome::Detach`]. The suspension is over once the home confirms that message.
    pub fn return_saved(&mut self, last: ToHome) {
        let mut room = self.room();
        let Some(saved) = &mut self.saved else { return };
        mutant!(RejoinFirst, self.messages.push(last.clone()));
        while room > 0
            && let Some((&first, _)) = saved.first_key_value()
        {
            let blocks = range_while(&(first..first + room), |block| saved.contains_key(&block));
            for (_, bytes) in saved.extract_if(blocks.clone(), |_, _| true) {
                self.bytes.extend_from_slice(&bytes);
            }
            room -= blocks.end - blocks.start;
            self.messages.push(ToHome::Return(Transfer {
                blocks,
                mode: Mode::None,
                has_bytes: true,
            }));
        }
        if saved.is_empty() {
            self.messages.push(last);
        }
    }

    /// Number of blocks that still fit into the outgoing batch. A message without bytes counts as
    /// one block.
    pub fn room(&self) -> u64 {
        let mut used = 0;
        for message in &self.messages {
            used += message.carried_blocks().max(1);
        }
        self.exchange_blocks().saturating_sub(used)
    }

    /// The most blocks that we return in one exchange, or read ahead for one fault.
    pub fn exchange_blocks(&self) -> u64 {
        MAX_PAGER_BLOCKS >> self.halvings
    }

    /// Halves [`Cache::exchange_blocks`], down to a minimum.
    pub fn shrink_exchanges(&mut self) {
        self.halvings = MAX_HALVINGS.min(self.halvings + 1);
    }

    /// Doubles [`Cache::exchange_blocks`], up to [`MAX_PAGER_BLOCKS`].
    pub fn grow_exchanges(&mut self) {
        self.halvings = self.halvings.saturating_sub(1);
    }

    /// Returns the outgoing batch: its messages, and the block contents that they carry.
    pub fn exchange(&self) -> (&[ToHome], &[u8]) {
        let carried: u64 = self.messages.iter().map(Message::carried_blocks).sum();
        assert!(
            carried <= MAX_PAGER_BLOCKS,
            "an exchange carries {carried} blocks"
        );
        (&self.messages, &self.bytes)
    }

    /// Clears the outgoing batch after the home has confirmed it.
    pub fn confirm(&mut self) {
        if matches!(self.messages.last(), Some(ToHome::Rejoin | ToHome::Detach)) {
            self.saved = None;
            self.may_have_other_rights = false;
        }
        self.messages.clear();
        self.bytes.clear();
    }

    /// Resets the per-connection state after the connection broke. Unconfirmed returns stay in the
    /// outgoing batch, to be resent. Returns the fetches that will now never be answered.
    pub fn disconnect(&mut self) -> Vec<Fetch> {
        self.recalls.clear();
        self.messages
            .retain(|message| matches!(message, ToHome::Return(_)));
        mutant!(ForgetReturned, self.confirm());
        self.may_have_other_rights |= self.fetches.iter().any(|fetch| fetch.mode == Mode::Write);
        std::mem::take(&mut self.fetches)
    }

    fn held(&self, block: u64) -> Held {
        self.held.get(&block).copied().unwrap_or(NOT_HELD)
    }

    /// Detects a scan that is approaching `block`, and returns the range that it will probably
    /// access next.
    ///
    /// We look for the widest window directly below or above `block`, of at most `max` blocks, in
    /// which at least `1 / share` of the blocks satisfy `counts`. The result has the same width,
    /// and extends from `block` in the opposite direction.
    fn window(
        &self,
        block: u64,
        max: u64,
        share: u64,
        counts: impl Fn(&Held) -> bool,
    ) -> Range<u64> {
        let distance = |(other, held): (&u64, &Held)| counts(held).then_some(other.abs_diff(block));
        let below: Vec<u64> = self
            .held
            .range(block.saturating_sub(max)..block)
            .rev()
            .filter_map(distance)
            .collect();
        let above: Vec<u64> = self
            .held
            .range(block + 1..block + 1 + max)
            .filter_map(distance)
            .collect();
        let is_dense = |side: &[u64], width| {
            side.partition_point(|far| *far <= width) as u64 >= (width / share).max(2)
        };
        for width in (1..=max.max(1).ilog2()).rev().map(|bits| 1 << bits) {
            if is_dense(&below, width) {
                return block..block + width;
            }
            if is_dense(&above, width) {
                return (block + 1).saturating_sub(width)..block + 1;
            }
        }
        block..block + 1
    }

    /// Queues one fetch for `block` and for the adjacent blocks in `within` that are in the same
    /// state.
    fn fetch_range(
        &mut self,
        block: u64,
        within: &Range<u64>,
        mode: Mode,
        offset: u16,
        needed: Option<u64>,
    ) {
        let held = self.held(block);
        let blocks = range_around(block, within, |block| {
            self.held(block) == held && self.may_fetch(block, mode)
        });
        self.assert_may_fetch(&blocks);
        let fetch = Fetch {
            blocks,
            mode,
            has_copy: held.mode == Mode::Read,
            offset,
            needed,
        };
        self.fetches.push(fetch.clone());
        self.messages.push(ToHome::Fetch(fetch));
    }

    /// Splits the cached blocks into dirty and clean ranges. A dirty range is contiguous and has at
    /// most [`MAX_PAGER_BLOCKS`] blocks. A clean range can span uncached gaps, so that one call
    /// unmaps all of it.
    fn ranges(&self) -> Vec<Range<u64>> {
        let can_extend = |last: &Range<u64>, block: u64, is_dirty: bool| {
            let is_adjacent = last.end == block;
            !is_dirty || (is_adjacent && block - last.start < MAX_PAGER_BLOCKS)
        };
        let mut ranges = Vec::<Range<u64>>::new();
        let mut was_dirty = false;
        for (&block, &Held { is_dirty, .. }) in &self.held {
            if let Some(last) = ranges.last_mut()
                && was_dirty == is_dirty
                && can_extend(last, block, is_dirty)
            {
                last.end = block + 1;
            } else {
                ranges.push(block..block + 1);
            }
            was_dirty = is_dirty;
        }
        ranges
    }

    /// Empties the outgoing batch and moves the block contents that it carried into `saved`.
    fn save_unconfirmed(&mut self) {
        self.saved.get_or_insert_default();
        let messages = std::mem::take(&mut self.messages);
        let bytes = std::mem::take(&mut self.bytes);
        let carried: u64 = messages.iter().map(Message::carried_blocks).sum();
        let block_bytes = bytes.len() / carried.max(1) as usize;
        let mut rest = &bytes[..];
        for message in messages {
            let own = rest
                .split_off(..message.carried_blocks() as usize * block_bytes)
                .expect("the bytes of a message");
            let ToHome::Return(transfer) = message else {
                panic!("{message:?} is unconfirmed while suspending access")
            };
            self.may_have_other_rights = true;
            mutant!(SuspendKeepsRight, {
                self.messages.push(ToHome::Return(transfer));
                self.bytes.extend(own);
                continue;
            });
            mutant!(SuspendReturnsOlderFirst, {
                let mode = Mode::None;
                self.messages
                    .push(ToHome::Return(Transfer { mode, ..transfer }));
                self.bytes.extend(own);
                continue;
            });
            self.save(transfer.blocks, own);
        }
    }

    fn save(&mut self, blocks: Range<u64>, bytes: &[u8]) {
        let block_bytes = bytes.len() / (blocks.end - blocks.start) as usize;
        let saved = self.saved.get_or_insert_default();
        for (block, contents) in blocks.zip(bytes.chunks(block_bytes.max(1))) {
            saved.insert(block, Box::from(contents));
        }
    }

    /// Writes back the dirty blocks in the range and downgrades each block to at most `keeps`.
    /// Unless the home recalled them, we skip read-only copies whose upgrade is being fetched,
    /// because that grant won't include the bytes.
    fn lower<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        keeps: impl Fn(Held) -> Mode,
        is_recall: bool,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        loop {
            let may_go = |block| is_recall || !self.is_fetched(block);
            let must_go = |held: Held| held.is_dirty || held.mode > keeps(held);
            let mut all = self.held.range(blocks.clone());
            let Some((&first, &held)) =
                all.find(|(block, held)| must_go(**held) && may_go(**block))
            else {
                blocks.start = blocks.end;
                return Ok(());
            };
            let room = self.room();
            if room == 0 {
                return Ok(());
            }
            let is_alike = |other: Held| (other.mode, other.is_dirty) == (held.mode, held.is_dirty);
            let range = range_while(&(first..blocks.end.min(first + room)), |block| {
                is_alike(self.held(block)) && may_go(block)
            });
            blocks.start = range.end;
            let transfer = Transfer {
                blocks: range,
                mode: keeps(held),
                has_bytes: held.is_dirty,
            };
            self.return_range(transfer, pages)?;
        }
    }

    fn return_range<P: Pages>(
        &mut self,
        transfer: Transfer,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        let must_protect = transfer.has_bytes;
        mutant!(CopyUnprotected, must_protect = false);
        if must_protect {
            pages.protect(&transfer.blocks)?;
        }
        if transfer.has_bytes {
            pages.read(&transfer.blocks, &mut self.bytes)?;
        }

        let must_invalidate = transfer.mode == Mode::None;
        mutant!(ReplyFirst, must_invalidate = false);
        if must_invalidate {
            pages.discard(&transfer.blocks)?;
        }
        for block in transfer.blocks.clone() {
            let held = match transfer.mode {
                Mode::None => self.held.remove(&block),
                mode => self.held.insert(block, Held { mode, ..NOT_HELD }),
            };
            assert_eq!(
                held.map(|held| held.is_dirty),
                Some(transfer.has_bytes),
                "{transfer:?} returns block {block}"
            );
        }
        self.messages.push(ToHome::Return(transfer));
        Ok(())
    }

    fn assert_may_fetch(&self, blocks: &Range<u64>) {
        let fetch = self
            .fetches
            .iter()
            .find(|fetch| overlap(&fetch.blocks, blocks));
        assert_eq!(fetch, None, "blocks {blocks:?} are fetched twice");
        let transfer = self
            .unconfirmed_returns()
            .find(|transfer| overlap(&transfer.blocks, blocks));
        assert!(
            transfer.is_none() || mutant::is_any_active(),
            "blocks {blocks:?} are fetched before the reply to {transfer:?}"
        );
    }

    fn is_fetched(&self, block: u64) -> bool {
        self.fetches
            .iter()
            .any(|fetch| fetch.blocks.contains(&block))
    }

    fn is_being_returned(&self, block: u64) -> bool {
        mutant!(AskEarly, return false);
        let is_discarded = self
            .discarded
            .range(..=block)
            .next_back()
            .is_some_and(|(_, end)| block < *end);
        is_discarded
            || self
                .unconfirmed_returns()
                .any(|transfer| transfer.blocks.contains(&block))
    }

    fn unconfirmed_returns(&self) -> impl Iterator<Item = &Transfer> {
        self.messages.iter().filter_map(|message| match message {
            ToHome::Return(transfer) => Some(transfer),
            _ => None,
        })
    }
}
