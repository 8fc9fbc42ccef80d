//! The side of a pager: the blocks that its machine has of one home.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use mcomp_wire::limits::{MAX_PAGER_BLOCKS, MAX_PAGER_FETCHES};
use mcomp_wire::mapping::{Fetch, Message, Mode, Recall, ToHome, Transfer};

use crate::mutant::{self, Mutant};
use crate::{Violation, check_run, common, overlap, range_around, range_while};

/// Pages of a cache, and the page tables of the programs that map them.
pub trait Pages {
    /// Failure of the system. The cache must not be used after it.
    type Error;

    /// Stops all stores to the blocks. When it returns, none is under way.
    fn protect(&mut self, blocks: &Range<u64>);
    /// Appends the contents of the blocks.
    fn read(&mut self, blocks: &Range<u64>, out: &mut Vec<u8>) -> Result<(), Self::Error>;
    /// Takes the blocks from all programs, and frees their memory.
    fn discard(&mut self, blocks: &Range<u64>) -> Result<(), Self::Error>;
}

/// Rights of a pager to the blocks of one home, and its next exchange.
///
/// The caller adds messages with [`Cache::reply_to_recalls`], [`Cache::return_blocks`],
/// [`Cache::return_discarded`], [`Cache::write_back`] and [`Cache::fetch`], or after a stop with
/// [`Cache::return_saved`]. It sends [`Cache::exchange`], and adds no more before
/// [`Cache::confirm`] or [`Cache::disconnect`].
///
/// Invariants, asserted when a message is added and in [`Cache::exchange`]:
/// - The reply to a recall follows the return of its blocks (rule 1).
/// - A block leaves with its bytes exactly if programs could store to it since it last left, and it
///   was not discarded.
/// - A new fetch has no block of another fetch, and none whose return is unconfirmed (rule 3).
/// - An exchange carries at most [`MAX_PAGER_BLOCKS`] blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cache {
    held: BTreeMap<u64, Held>,
    /// Fetches without a reply. They have no block in common.
    fetches: Vec<Fetch>,
    /// Recalls without a reply, the oldest first.
    recalls: VecDeque<Recall>,
    messages: Vec<ToHome>,
    /// Contents of the blocks that `messages` carry.
    bytes: Vec<u8>,
    /// Contents of the changed blocks from a stop until their return. `None` while the cache is in
    /// use.
    saved: Option<BTreeMap<u64, Box<[u8]>>>,
    /// Start and end of each discarded run whose return is in no exchange yet. Its blocks are
    /// neither held nor fetched.
    discarded: BTreeMap<u64, u64>,
    /// Whether the home may list this pager as the writer of blocks that are not in `held`: after a
    /// lost grant, or a stop.
    may_have_other_rights: bool,
}

/// A block in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Held {
    mode: Mode,
    /// Whether programs could store to it since its bytes were last copied for the home.
    is_dirty: bool,
    /// Whether it came for a load, and was not given since. Only such blocks are a sign of a scan.
    /// Otherwise the owner of one half of a grid would take 1 MiB of the other half with each row
    /// of the border.
    is_loaded: bool,
}

const NOT_HELD: Held = Held {
    mode: Mode::None,
    is_dirty: false,
    is_loaded: false,
};

impl Cache {
    /// Right of this pager to a block.
    pub fn mode(&self, block: u64) -> Mode {
        self.held(block).mode
    }

    /// Access to a block that programs may have. It is less than the right after a write-back,
    /// until [`Cache::allow_stores`].
    pub fn access(&self, block: u64) -> Mode {
        let Held { mode, is_dirty, .. } = self.held(block);
        if is_dirty { mode } else { mode.min(Mode::Read) }
    }

    /// Whether any of these blocks has at least this right.
    pub fn holds_any(&self, blocks: &Range<u64>, mode: Mode) -> bool {
        self.held
            .range(blocks.clone())
            .any(|(_, held)| held.mode >= mode)
    }

    /// Whether any of these blocks may have stores that no exchange has.
    pub fn is_any_dirty(&self, blocks: &Range<u64>) -> bool {
        self.held
            .range(blocks.clone())
            .any(|(_, held)| held.is_dirty)
    }

    /// Number of blocks in the cache.
    pub fn held_blocks(&self) -> u64 {
        self.held.len() as u64
    }

    /// Whether this pager may have stores that the home lacks.
    pub fn has_changes(&self) -> bool {
        let has_saved = self.saved.as_ref().is_some_and(|saved| !saved.is_empty());
        has_saved || !self.bytes.is_empty() || self.is_any_dirty(&(0..u64::MAX))
    }

    /// Whether the home may lose blocks if it gives this pager up.
    pub fn may_be_writer(&self) -> bool {
        let has_rights = self.may_have_other_rights || self.has_discarded();
        has_rights || self.has_changes() || self.holds_any(&(0..u64::MAX), Mode::Write)
    }

    /// Whether [`Cache::return_discarded`] has blocks to return.
    pub fn has_discarded(&self) -> bool {
        !self.discarded.is_empty()
    }

    /// Whether a fetch waits for its reply.
    pub fn has_fetches(&self) -> bool {
        !self.fetches.is_empty()
    }

    /// Whether a recall waits for its reply.
    pub fn has_recalls(&self) -> bool {
        !self.recalls.is_empty()
    }

    /// Whether the cache is between a stop and the confirmation of its return.
    pub fn is_suspended(&self) -> bool {
        self.saved.is_some()
    }

    /// Blocks to fetch for a fault at `block`, which is one of them.
    ///
    /// Suppose that a program has loaded blocks 10, 12, 14 and 15, and now loads block 16. Half of
    /// the 8 blocks below are cached, and fewer than half of the 16. So the result is the 8 blocks
    /// from 16 up. For a store, all blocks of the window must be writable. This needs no state, so
    /// it works for any number of interleaved scans, upward and downward.
    pub fn read_ahead(&self, block: u64, mode: Mode) -> Range<u64> {
        // A recall waits behind the grants of all fetches, so they share two frames.
        let asked: u64 = self
            .fetches
            .iter()
            .map(|fetch| fetch.blocks.end - fetch.blocks.start)
            .sum();
        let max = (2 * MAX_PAGER_BLOCKS)
            .saturating_sub(asked)
            .min(MAX_PAGER_BLOCKS);
        match mode {
            Mode::Write => self.window(block, max, 1, |held| held.mode == Mode::Write),
            _ => self.window(block, max, 2, |held| held.is_loaded),
        }
    }

    /// Counts a writable block as changed, and its neighbours in `within` if programs store in
    /// sequence. The caller lets programs store to the returned blocks.
    pub fn allow_stores(&mut self, block: u64, within: &Range<u64>) -> Range<u64> {
        assert_eq!(self.mode(block), Mode::Write, "a store to block {block}");
        let ahead = common(
            &self.window(block, MAX_PAGER_BLOCKS, 1, |held| held.is_dirty),
            within,
        );
        let run = range_around(block, &ahead, |block| self.mode(block) == Mode::Write);
        self.held
            .range_mut(run.clone())
            .for_each(|(_, held)| held.is_dirty = true);
        run
    }

    /// Whether a block lacks this right, and is not on its way in either direction.
    pub fn may_fetch(&self, block: u64, mode: Mode) -> bool {
        self.mode(block) < mode
            && !self.is_fetched(block)
            && !self.is_being_returned(block)
            && !self.is_suspended()
    }

    /// Asks for the block `needed`, and for the others of `blocks` as far as possible. It does
    /// nothing if the block is on its way in either direction, so call it again after each
    /// exchange. `offset` is the accessed byte of the block.
    pub fn fetch(&mut self, needed: u64, blocks: &Range<u64>, mode: Mode, offset: u16) {
        if !self.may_fetch(needed, mode) || self.fetches.len() >= MAX_PAGER_FETCHES {
            return;
        }
        self.fetch_run(
            needed,
            blocks,
            Fetch {
                blocks: 0..0,
                mode,
                has_copy: false,
                offset,
                needed: Some(needed),
            },
        );
        let mut rest = blocks.clone();
        // The other half of the fetches is for faults.
        while self.fetches.len() < MAX_PAGER_FETCHES / 2
            && let Some(first) = rest.find(|block| self.may_fetch(*block, mode))
        {
            self.fetch_run(
                first,
                &(first..rest.end),
                Fetch {
                    blocks: 0..0,
                    mode,
                    has_copy: false,
                    offset,
                    needed: None,
                },
            );
        }
    }

    /// Takes a grant. The caller stores its bytes before a program accesses them. Returns the fetch
    /// that it ends.
    pub fn granted(&mut self, grant: &Transfer) -> Result<Fetch, Violation> {
        let fetch = self.end_fetch(grant.blocks.start)?;
        check_run(&grant.blocks, fetch.blocks.end)?;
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

    /// Ends the fetch of a block, because its reply has come.
    pub fn end_fetch(&mut self, block: u64) -> Result<Fetch, Violation> {
        let at = self
            .fetches
            .iter()
            .position(|fetch| fetch.blocks.contains(&block));
        Ok(self
            .fetches
            .remove(at.ok_or(Violation("a reply without a fetch"))?))
    }

    /// Takes a recall. A stopped cache ignores it, because its return replies to all recalls.
    pub fn recall(&mut self, recall: Recall) -> Result<(), Violation> {
        check_run(&recall.blocks, u64::MAX)?;
        if !self.is_suspended() || mutant::active() == Mutant::SuspendedReplies {
            self.recalls.push_back(recall);
        }
        Ok(())
    }

    /// Replies to recalls in their order, while `may_go` accepts their blocks and the exchange has
    /// room.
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

    /// Returns blocks without a recall, as far as the exchange has room. `blocks` becomes the rest.
    pub fn return_blocks<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        keeps: Mode,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        self.lower(
            blocks,
            |_| keeps,
            mutant::active() == Mutant::EvictFetched,
            pages,
        )
    }

    /// Sends the bytes of changed blocks, and keeps the right to store to them. Writable blocks
    /// that are unchanged become copies. This goes as far as the exchange has room, and `blocks`
    /// becomes the rest.
    pub fn write_back<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        self.lower(
            blocks,
            |held| {
                if held.is_dirty {
                    Mode::Write
                } else {
                    Mode::Read
                }
            },
            false,
            pages,
        )
    }

    /// Frees the first run of cached blocks with its changes, and all saved blocks. `blocks`
    /// becomes the rest.
    ///
    /// A copy stays while a fetch relies on it. An unconfirmed message keeps its bytes.
    pub fn discard<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        if let Some(saved) = &mut self.saved {
            saved.extract_if(blocks.clone(), |_, _| true).for_each(drop);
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
        let run = range_while(&(first..blocks.end.min(first + MAX_PAGER_BLOCKS)), may_go);
        pages.discard(&run)?;
        run.clone().for_each(|block| _ = self.held.remove(&block));
        self.discarded.insert(run.start, run.end);
        blocks.start = run.end;
        Ok(())
    }

    /// Returns discarded blocks without their bytes, as far as the exchange has room.
    pub fn return_discarded(&mut self) {
        while self.has_discarded() && self.room() > 0 {
            let blocks = self
                .discarded
                .pop_first()
                .map(|(start, end)| start..end)
                .expect("a run");
            self.messages.push(ToHome::Return(Transfer {
                blocks,
                mode: Mode::None,
                has_bytes: false,
            }));
        }
    }

    /// Takes all blocks from the programs, and saves the changed ones for [`Cache::return_saved`].
    ///
    /// # Panics
    /// If a fetch waits for its reply, or if a message is neither confirmed nor left by
    /// [`Cache::disconnect`].
    pub fn suspend<P: Pages>(&mut self, pages: &mut P) -> Result<(), P::Error> {
        assert_eq!(self.fetches, [], "a grant could follow the stop");
        // An expired pager must keep no right, and the home takes no newer bytes after a message
        // that keeps none.
        self.save_unconfirmed();
        self.recalls.clear();
        self.may_have_other_rights |=
            self.has_discarded() || self.holds_any(&(0..u64::MAX), Mode::Write);
        self.discarded.clear();
        let (dirty, clean): (Vec<_>, Vec<_>) = self
            .runs()
            .into_iter()
            .partition(|run| self.held(run.start).is_dirty);
        dirty.iter().for_each(|run| pages.protect(run));
        // These come first, because copying the others takes long.
        if mutant::active() != Mutant::SuspendKeepsCopies {
            clean.iter().try_for_each(|run| pages.discard(run))?;
        }
        let mut bytes = Vec::new();
        for run in dirty {
            bytes.clear();
            pages.read(&run, &mut bytes)?;
            pages.discard(&run)?;
            if mutant::active() != Mutant::SuspendDropsChanges {
                self.save(run, &bytes);
            }
        }
        self.held.clear();
        Ok(())
    }

    /// Returns the blocks that a stop has saved, as far as the exchange has room. After all of them
    /// it adds `last`, which is [`ToHome::Rejoin`] or [`ToHome::Detach`]. The confirmation of that
    /// message ends the stop.
    pub fn return_saved(&mut self, last: ToHome) {
        let mut room = self.room();
        let Some(saved) = &mut self.saved else { return };
        if mutant::active() == Mutant::RejoinFirst {
            self.messages.push(last.clone());
        }
        while room > 0
            && let Some((&first, _)) = saved.first_key_value()
        {
            let blocks = range_while(&(first..first + room), |block| saved.contains_key(&block));
            blocks
                .clone()
                .filter_map(|block| saved.remove(&block))
                .for_each(|bytes| self.bytes.extend_from_slice(&bytes));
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

    /// Number of blocks that the next exchange can still give.
    pub fn room(&self) -> u64 {
        MAX_PAGER_BLOCKS.saturating_sub(
            self.messages
                .iter()
                .map(|message| message.carried_blocks().max(1))
                .sum(),
        )
    }

    /// Messages of the next exchange, and the bytes that they carry.
    pub fn exchange(&self) -> (&[ToHome], &[u8]) {
        let carried: u64 = self.messages.iter().map(Message::carried_blocks).sum();
        assert!(
            carried <= MAX_PAGER_BLOCKS,
            "an exchange carries {carried} blocks"
        );
        (&self.messages, &self.bytes)
    }

    /// Ends an exchange whose reply has come.
    pub fn confirm(&mut self) {
        if matches!(self.messages.last(), Some(ToHome::Rejoin | ToHome::Detach)) {
            self.saved = None;
            self.may_have_other_rights = false;
        }
        self.messages.clear();
        self.bytes.clear();
    }

    /// Forgets the state of a broken connection. The next exchange gives the same blocks again.
    /// Returns the fetches that get no reply.
    pub fn disconnect(&mut self) -> Vec<Fetch> {
        self.recalls.clear();
        self.messages
            .retain(|message| matches!(message, ToHome::Return(_)));
        if mutant::active() == Mutant::ForgetReturned {
            self.confirm();
        }
        self.may_have_other_rights |= self.fetches.iter().any(|fetch| fetch.mode == Mode::Write);
        std::mem::take(&mut self.fetches)
    }

    fn held(&self, block: u64) -> Held {
        self.held.get(&block).copied().unwrap_or(NOT_HELD)
    }

    /// Finds the widest window of at most `max` blocks beside `block`, of which one in `share`
    /// counts. Returns as many blocks from `block` on to the other side.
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

    /// Adds a fetch of `block`, and of its neighbours in `within` that are in the same state.
    fn fetch_run(&mut self, block: u64, within: &Range<u64>, fetch: Fetch) {
        let held = self.held(block);
        let blocks = range_around(block, within, |block| {
            self.held(block) == held && self.may_fetch(block, fetch.mode)
        });
        self.assert_may_fetch(&blocks);
        let fetch = Fetch {
            blocks,
            has_copy: held.mode == Mode::Read,
            ..fetch
        };
        self.fetches.push(fetch.clone());
        self.messages.push(ToHome::Fetch(fetch));
    }

    /// All blocks in runs: changed ones of at most [`MAX_PAGER_BLOCKS`], and between them unchanged
    /// ones with their gaps.
    fn runs(&self) -> Vec<Range<u64>> {
        let mut runs = Vec::<Range<u64>>::new();
        let mut was_changed = false;
        for (&block, &Held { is_dirty, .. }) in &self.held {
            let has_room = |run: &Range<u64>| {
                !is_dirty || run.end == block && block - run.start < MAX_PAGER_BLOCKS
            };
            match runs
                .last_mut()
                .filter(|run| was_changed == is_dirty && has_room(run))
            {
                Some(run) => run.end = block + 1,
                None => runs.push(block..block + 1),
            }
            was_changed = is_dirty;
        }
        runs
    }

    /// Takes the messages out of the next exchange, and saves the blocks that they carry.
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
            let ToHome::Return(give) = message else {
                panic!("{message:?} is unconfirmed at a stop")
            };
            self.may_have_other_rights = true;
            let repeated = match mutant::active() {
                Mutant::SuspendKeepsRight => give,
                Mutant::SuspendReturnsOlderFirst => Transfer {
                    mode: Mode::None,
                    ..give
                },
                _ => {
                    self.save(give.blocks, own);
                    continue;
                }
            };
            self.messages.push(ToHome::Return(repeated));
            self.bytes.extend(own);
        }
    }

    fn save(&mut self, blocks: Range<u64>, bytes: &[u8]) {
        let block_bytes = bytes.len() / (blocks.end - blocks.start) as usize;
        self.saved
            .get_or_insert_default()
            .extend(blocks.zip(bytes.chunks(block_bytes.max(1)).map(Box::from)));
    }

    /// Sends the changes of the blocks, and leaves at most `keeps` of each. Without a recall, a
    /// copy stays while a fetch relies on it.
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
            let run = range_while(&(first..blocks.end.min(first + room)), |block| {
                is_alike(self.held(block)) && may_go(block)
            });
            blocks.start = run.end;
            self.give_run(
                Transfer {
                    blocks: run,
                    mode: keeps(held),
                    has_bytes: held.is_dirty,
                },
                pages,
            )?;
        }
    }

    fn give_run<P: Pages>(&mut self, give: Transfer, pages: &mut P) -> Result<(), P::Error> {
        if give.has_bytes {
            if mutant::active() != Mutant::CopyUnprotected {
                pages.protect(&give.blocks);
            }
            pages.read(&give.blocks, &mut self.bytes)?;
        }
        if give.mode == Mode::None && mutant::active() != Mutant::ReplyFirst {
            pages.discard(&give.blocks)?;
        }
        for block in give.blocks.clone() {
            let held = match give.mode {
                Mode::None => self.held.remove(&block),
                mode => self.held.insert(block, Held { mode, ..NOT_HELD }),
            };
            assert_eq!(
                held.map(|held| held.is_dirty),
                Some(give.has_bytes),
                "{give:?} returns block {block}"
            );
        }
        self.messages.push(ToHome::Return(give));
        Ok(())
    }

    fn assert_may_fetch(&self, blocks: &Range<u64>) {
        let fetch = self
            .fetches
            .iter()
            .find(|fetch| overlap(&fetch.blocks, blocks));
        assert_eq!(fetch, None, "blocks {blocks:?} are fetched twice");
        let gives = |message: &&ToHome| matches!(message, ToHome::Return(give) if overlap(&give.blocks, blocks));
        let give = self.messages.iter().find(gives);
        assert!(
            give.is_none() || mutant::is_any_active(),
            "blocks {blocks:?} are fetched before the reply to {give:?}"
        );
    }

    fn is_fetched(&self, block: u64) -> bool {
        self.fetches
            .iter()
            .any(|fetch| fetch.blocks.contains(&block))
    }

    fn is_being_returned(&self, block: u64) -> bool {
        let gives = |message: &ToHome| matches!(message, ToHome::Return(give) if give.blocks.contains(&block));
        let is_discarded = self
            .discarded
            .range(..=block)
            .next_back()
            .is_some_and(|(_, end)| block < *end);
        (is_discarded || self.messages.iter().any(gives)) && mutant::active() != Mutant::AskEarly
    }
}
