//! The side of a pager: the blocks that its machine has of one home.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use mcomp_wire::limits::{MAX_PAGER_BLOCKS, MAX_PAGER_FETCHES};
use mcomp_wire::mapping::{Fetch, Message, Mode, Recall, ToHome, Transfer};

use crate::mutant::{self, Mutant};
use crate::{Violation, check_run, overlap, run_while};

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
/// The caller adds messages with [`Cache::reply_to_recalls`], [`Cache::give`] and [`Cache::fetch`], and sends
/// [`Cache::exchange`]. It adds no more before [`Cache::confirm`] or [`Cache::disconnect`].
///
/// Invariants, asserted when a message is added and in [`Cache::exchange`]:
/// - The reply to a recall follows the return of its blocks (rule 1).
/// - A block leaves with its bytes exactly if programs could store to it.
/// - A new fetch has no block of another fetch, and none whose return is unconfirmed (rule 3).
/// - An exchange carries at most [`MAX_PAGER_BLOCKS`] blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cache {
    /// Blocks in the cache. Each one with the right to store counts as changed.
    held: BTreeMap<u64, Mode>,
    /// Fetches without a reply. They have no block in common.
    fetches: Vec<Fetch>,
    /// Recalls without a reply, the oldest first.
    recalls: VecDeque<Recall>,
    messages: Vec<ToHome>,
    /// Contents of the blocks that `messages` carry.
    bytes: Vec<u8>,
}

impl Cache {
    /// Access to a block that programs may have.
    pub fn mode(&self, block: u64) -> Mode {
        self.held.get(&block).copied().unwrap_or(Mode::None)
    }

    /// Number of blocks in the cache.
    pub fn held_blocks(&self) -> u64 {
        self.held.len() as u64
    }

    /// First block in the cache from `block` on, or else the first one of all.
    pub fn next_held(&self, block: u64) -> Option<u64> {
        self.held.range(block..).chain(&self.held).next().map(|(block, _)| *block)
    }

    /// Whether this pager may have stores that the home lacks.
    pub fn has_changes(&self) -> bool {
        !self.bytes.is_empty() || self.held.values().any(|mode| *mode == Mode::Write)
    }

    /// Whether a recall waits for its reply.
    pub fn has_recalls(&self) -> bool {
        !self.recalls.is_empty()
    }

    /// Number of blocks to fetch from `block` on. It doubles with each fault of a program that moves upward, because
    /// the cache then has the blocks before. This needs no state, so it works for any number of interleaved scans.
    pub fn read_ahead(&self, block: u64, mode: Mode) -> u64 {
        // A recall waits behind the grants of all fetches, so they share two frames.
        let asked: u64 = self.fetches.iter().map(|fetch| fetch.blocks.end - fetch.blocks.start).sum();
        let max = (2 * MAX_PAGER_BLOCKS).saturating_sub(asked).min(MAX_PAGER_BLOCKS);
        let before = self.held.range(..block).rev().zip(1..=max);
        before.take_while(|((held, has), distance)| **held + distance == block && **has >= mode).count().max(1) as u64
    }

    /// Asks for the first of `blocks`, and for the others as far as possible. It does nothing if the block is on its
    /// way in either direction, so call it again after each exchange. `offset` is the accessed byte of the block.
    pub fn fetch(&mut self, blocks: &Range<u64>, mode: Mode, offset: u16) {
        let held = self.mode(blocks.start);
        let is_idle = |block| !self.is_fetched(block) && !self.is_given(block);
        if held < mode && is_idle(blocks.start) && self.fetches.len() < MAX_PAGER_FETCHES {
            let blocks = run_while(blocks, |block| self.mode(block) == held && is_idle(block));
            self.assert_may_fetch(&blocks);
            let fetch = Fetch { blocks, mode, has_copy: held == Mode::Read, offset };
            self.fetches.push(fetch.clone());
            self.messages.push(ToHome::Fetch(fetch));
        }
    }

    /// Takes a grant. The caller stores its bytes before a program accesses them. Returns the fetch that it ends.
    pub fn granted(&mut self, grant: &Transfer) -> Result<Fetch, Violation> {
        let fetch = self.end_fetch(grant.blocks.start)?;
        check_run(&grant.blocks, fetch.blocks.end)?;
        let held = if grant.has_bytes { Mode::None } else { Mode::Read };
        if grant.mode != fetch.mode || grant.blocks.clone().any(|block| self.mode(block) != held) {
            return Err(Violation("a grant does not fit its fetch"));
        }
        self.held.extend(grant.blocks.clone().map(|block| (block, grant.mode)));
        Ok(fetch)
    }

    /// Ends the fetch that begins at a block, because its reply has come.
    pub fn end_fetch(&mut self, block: u64) -> Result<Fetch, Violation> {
        let at = self.fetches.iter().position(|fetch| fetch.blocks.start == block);
        Ok(self.fetches.remove(at.ok_or(Violation("an answer without a fetch"))?))
    }

    /// Takes a recall.
    pub fn recall(&mut self, recall: Recall) -> Result<(), Violation> {
        check_run(&recall.blocks, u64::MAX)?;
        self.recalls.push_back(recall);
        Ok(())
    }

    /// Answers recalls in their order, while `may_go` accepts their blocks and the exchange has room.
    pub fn reply_to_recalls<P: Pages>(
        &mut self,
        may_go: impl Fn(&Range<u64>) -> bool,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        while let Some(mut recall) = self.recalls.pop_front_if(|recall| may_go(&recall.blocks)) {
            let recalled = recall.blocks.clone();
            self.lower(&mut recall.blocks, recall.keeps, true, pages)?;
            if !recall.blocks.is_empty() {
                self.recalls.push_front(recall);
                break;
            }
            let kept = self.held.range(recalled).find(|(_, mode)| **mode > recall.keeps);
            assert_eq!(kept, None, "a block stays after a recall that leaves {:?}", recall.keeps);
            self.messages.push(ToHome::Recalled);
        }
        Ok(())
    }

    /// Returns blocks without a recall, as far as the exchange has room. `blocks` becomes the rest.
    pub fn give<P: Pages>(&mut self, blocks: &mut Range<u64>, keeps: Mode, pages: &mut P) -> Result<(), P::Error> {
        self.lower(blocks, keeps, mutant::active() == Mutant::EvictFetched, pages)
    }

    /// Messages of the next exchange, and the bytes that they carry.
    pub fn exchange(&self) -> (&[ToHome], &[u8]) {
        let carried: u64 = self.messages.iter().map(Message::carried_blocks).sum();
        assert!(carried <= MAX_PAGER_BLOCKS, "an exchange carries {carried} blocks");
        (&self.messages, &self.bytes)
    }

    /// Ends an exchange whose reply has come.
    pub fn confirm(&mut self) {
        self.messages.clear();
        self.bytes.clear();
    }

    /// Forgets the state of a broken connection. The next exchange gives the same blocks again. Returns the fetches that get no
    /// answer.
    pub fn disconnect(&mut self) -> Vec<Fetch> {
        self.recalls.clear();
        self.messages.retain(|message| matches!(message, ToHome::Give(_)));
        if mutant::active() == Mutant::ForgetGiven {
            self.confirm();
        }
        std::mem::take(&mut self.fetches)
    }

    /// Discards all unchanged blocks without a message. No grant may follow on this connection.
    pub fn discard_copies<P: Pages>(&mut self, pages: &mut P) -> Result<(), P::Error> {
        let mut rest = 0..u64::MAX;
        while let Some((&first, _)) = self.held.range(rest.clone()).find(|(_, mode)| **mode == Mode::Read) {
            let run = run_while(&(first..rest.end), |block| self.mode(block) == Mode::Read);
            pages.discard(&run)?;
            rest.start = run.end;
        }
        self.held.retain(|_, mode| *mode == Mode::Write);
        Ok(())
    }

    /// Leaves at most `keeps` of the blocks. Without a recall, a copy stays while a fetch relies on it.
    fn lower<P: Pages>(
        &mut self,
        blocks: &mut Range<u64>,
        keeps: Mode,
        is_recall: bool,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        loop {
            let may_go = |block| is_recall || !self.is_fetched(block);
            let mut held = self.held.range(blocks.clone());
            let Some((&first, &mode)) = held.find(|(block, mode)| **mode > keeps && may_go(**block)) else {
                blocks.start = blocks.end;
                return Ok(());
            };
            let used: u64 = self.messages.iter().map(|message| message.carried_blocks().max(1)).sum();
            if used >= MAX_PAGER_BLOCKS {
                return Ok(());
            }
            let end = blocks.end.min(first + MAX_PAGER_BLOCKS - used);
            let run = run_while(&(first..end), |block| self.mode(block) == mode && may_go(block));
            blocks.start = run.end;
            self.give_run(Transfer { blocks: run, mode: keeps, has_bytes: mode == Mode::Write }, pages)?;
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
                mode => self.held.insert(block, mode),
            };
            assert_eq!(give.has_bytes, held == Some(Mode::Write), "{give:?} returns block {block} of mode {held:?}");
        }
        self.messages.push(ToHome::Give(give));
        Ok(())
    }

    fn assert_may_fetch(&self, blocks: &Range<u64>) {
        let fetch = self.fetches.iter().find(|fetch| overlap(&fetch.blocks, blocks));
        assert_eq!(fetch, None, "blocks {blocks:?} are fetched twice");
        let gives = |message: &&ToHome| matches!(message, ToHome::Give(give) if overlap(&give.blocks, blocks));
        let give = self.messages.iter().find(gives);
        assert!(
            give.is_none() || mutant::is_any_active(),
            "blocks {blocks:?} are fetched before the reply to {give:?}"
        );
    }

    fn is_fetched(&self, block: u64) -> bool {
        self.fetches.iter().any(|fetch| fetch.blocks.contains(&block))
    }

    fn is_given(&self, block: u64) -> bool {
        let gives = |message: &ToHome| matches!(message, ToHome::Give(give) if give.blocks.contains(&block));
        self.messages.iter().any(gives) && mutant::active() != Mutant::AskEarly
    }
}
