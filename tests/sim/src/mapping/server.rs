//! The server of a home: its pagers, requests and cuts, and the facts that the checks keep about
//! its blocks.

use mcomp_coherence::{Blocks, Holders, Home, Need, PagerId, PinState};
use mcomp_wire::mapping::{Message, PagerState, ToHome, ToPager};

use super::machine::{Frame, Wire, bit};
use super::segment::{Fuse, Segment};
use super::{Checked, Mistake};

/// Requests at a time. The id of a request's pin is its slot.
const SLOTS: usize = 2;
/// Id of the pin of a cut.
const CUT: u64 = SLOTS as u64;

#[derive(Clone, Hash)]
pub(super) struct Server {
    pub(super) home: Home,
    pub(super) segment: Segment,
    pub(super) cut: Option<CutStage>,
    slots: [Option<Request>; SLOTS],
    mistake: Option<Mistake>,
    /// With [`Mistake::TrustReadAhead`], one bit for each block that a fault has needed.
    needed: u8,
    /// The other fields outlive the server, and only the checks know them.
    pub(super) facts: Vec<Facts>,
    /// One bit for each pager from which the home has taken something.
    pub(super) deprived: u128,
    pub(super) is_restored: bool,
}

/// The history of a block. Later stores have higher values.
#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Facts {
    /// The last store on any machine.
    pub(super) last: u8,
    /// The last store that was acknowledged or synced.
    pub(super) durable: u8,
    /// Whether it had a reason to be lost.
    pub(super) may_be_lost: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(super) enum Request {
    Read(u64),
    /// It changes a part of the block.
    Write(u64),
    Overwrite(u64),
    /// It changes a part of the block, and all of the next.
    Straddle(u64),
    /// It has overwritten a block of an expired pager, and still has its pin.
    Written,
}

#[derive(Clone, Copy, PartialEq, Hash)]
pub(super) enum CutStage {
    Draining,
    Recalling,
    Prepared,
}

impl Request {
    fn needs(self) -> Vec<(u64, Need)> {
        match self {
            Request::Read(block) => vec![(block, Need::Read)],
            Request::Write(block) => vec![(block, Need::Write)],
            Request::Overwrite(block) => vec![(block, Need::Overwrite)],
            Request::Straddle(block) => vec![(block, Need::Write), (block + 1, Need::Overwrite)],
            Request::Written => Vec::new(),
        }
    }
}

impl Server {
    /// A server to which all pagers are attached.
    pub(super) fn new(blocks: usize, pagers: PagerId, mistake: Option<Mistake>) -> Server {
        let mut home = Home::default();
        for pager in 0..pagers {
            home.connect(pager);
        }
        Server {
            home,
            segment: Segment::new(blocks, pagers.into()),
            cut: None,
            slots: [None; SLOTS],
            mistake,
            needed: 0,
            facts: vec![Facts::default(); blocks],
            deprived: 0,
            is_restored: false,
        }
    }

    /// Serves what is possible after a change.
    pub(super) fn advance(&mut self) {
        self.note_taken(|home, segment| home.advance(segment));
    }

    /// Makes a change, and notes the pagers that lose a block by it.
    fn note_taken(&mut self, change: impl FnOnce(&mut Home, &mut Segment)) {
        let before = self.segment.blocks.clone();
        change(&mut self.home, &mut self.segment);
        for (before, after) in before.iter().zip(&self.segment.blocks) {
            self.deprived |= before.holders.pagers & !after.holders.pagers;
        }
    }

    /// Starts a new server with the segment of a killed one.
    pub(super) fn restart(&mut self) {
        (self.home, self.cut, self.slots) = Default::default();
        self.segment.fuse = Fuse::default();
        if self.mistake == Some(Mistake::ForgetHolders) {
            for block in self.segment.blocks.iter_mut() {
                block.holders = Holders::default();
            }
        }
        for pager in self.segment.known_pagers() {
            if self.segment.pager_state(pager) == Some(PagerState::LeaseBroken) {
                self.deprived |= 1 << pager;
                if self.mistake == Some(Mistake::ForgetBrokenLease) {
                    self.segment.set_pager_state(pager, PagerState::Expired);
                }
            }
            if self.mistake != Some(Mistake::TrustPoison) {
                self.note_taken(|_, segment| Home::recover(pager, segment.all(), segment));
            }
            if (self.segment.revoked >> pager) & 1 == 1 {
                self.expel(pager);
            }
        }
    }

    // Pagers.

    /// Returns the state of the pager, if it has a token.
    pub(super) fn attach(&mut self, pager: PagerId) -> Option<PagerState> {
        self.segment.pager_state(pager)?;
        self.home.connect(pager);
        self.advance();
        self.segment.pager_state(pager)
    }

    /// Takes an exchange, and replies to it.
    ///
    /// The real server drops an exchange that the end of the lease has overtaken. Here [`Home`]
    /// gets it, and may reject it.
    pub(super) fn receive(&mut self, pager: PagerId, wire: &mut Wire) -> Checked {
        let (messages, bytes) = wire.request.take().expect("a request");
        let is_late = !wire.is_open && self.segment.pager_state(pager) != Some(PagerState::Live);
        if self.mistake == Some(Mistake::ExchangeRevives) {
            self.segment.set_pager_state(pager, PagerState::Live);
        }
        let mut bytes = &bytes[..];
        let taken = messages.into_iter().try_for_each(|message| {
            let own = bytes
                .split_off(..message.carried_blocks() as usize)
                .expect("the bytes of a message");
            self.take(pager, message, own)
        });
        self.advance();
        if wire.is_open {
            self.send(pager, wire, true);
        }
        if is_late { Ok(()) } else { taken }
    }

    pub(super) fn send(&mut self, pager: PagerId, wire: &mut Wire, is_reply: bool) {
        let messages =
            self.home
                .take_messages(pager, usize::MAX, if is_reply { u64::MAX } else { 1 });
        let carried = messages.iter().flat_map(|message| match message {
            ToPager::Grant(grant) if grant.has_bytes => grant.blocks.clone(),
            _ => 0..0,
        });
        let bytes = carried
            .map(|block| self.segment.blocks[block as usize].value)
            .collect();
        wire.frames.push_back(Frame {
            is_reply,
            messages,
            bytes,
        });
        wire.may_push = is_reply;
    }

    pub(super) fn expire(&mut self, pager: PagerId) {
        let trusts_read_ahead = self.mistake == Some(Mistake::TrustReadAhead);
        let blocks = self
            .segment
            .all()
            .filter(|block| !trusts_read_ahead || (self.needed >> block) & 1 == 1);
        self.home.expire(pager, blocks, &mut self.segment);
        if self.mistake == Some(Mistake::ExpelAtLease) {
            self.home
                .expel(pager, self.segment.all(), &mut self.segment);
            self.segment.remove_token(pager);
        }
    }

    pub(super) fn expel(&mut self, pager: PagerId) {
        if self.mistake != Some(Mistake::RevokeTokenLast) {
            self.segment.revoke_token(pager);
        }
        self.take_all(pager);
        self.segment.remove_token(pager);
    }

    pub(super) fn detach(&mut self, pager: PagerId) {
        self.home
            .detach(pager, self.segment.all(), &mut self.segment);
        self.segment.remove_token(pager);
    }

    /// Expels the expired pagers that have writable blocks, and serves the last bytes of all lost
    /// blocks.
    pub(super) fn accept_loss(&mut self) {
        for pager in self.segment.expired_pagers() {
            if self
                .segment
                .all()
                .any(|block| self.segment.is_writer(pager, block))
            {
                self.expel_unless(Mistake::AcceptKeepsToken, pager);
            }
        }
        for (block, facts) in self
            .segment
            .blocks
            .iter_mut()
            .zip(&mut self.facts)
            .filter(|(block, _)| block.is_lost)
        {
            (block.is_lost, facts.last) = (false, block.value);
        }
    }

    /// Expels the expired pagers, and fills all blocks with `value`. The others have left.
    pub(super) fn restore(&mut self, value: u8) {
        for pager in self.segment.expired_pagers() {
            self.expel_unless(Mistake::RestoreKeepsToken, pager);
        }
        for block in self.segment.all() {
            self.write(block, value);
        }
        self.is_restored = true;
    }

    fn take(&mut self, pager: PagerId, message: ToHome, bytes: &[u8]) -> Checked {
        match message {
            ToHome::Fetch(fetch) => {
                self.needed |= bit(fetch
                    .needed
                    .filter(|_| self.mistake == Some(Mistake::TrustReadAhead)));
                self.home.fetch(pager, fetch, &self.segment)?;
            }
            ToHome::Return(returned) => {
                Home::return_blocks(pager, &returned, bytes, &mut self.segment)?
            }
            ToHome::RecallAck => self.home.recall_acked(pager, &mut self.segment)?,
            ToHome::Rejoin => self
                .home
                .rejoin(pager, self.segment.all(), &mut self.segment),
            ToHome::Detach => self.detach(pager),
            other => unreachable!("a cache has sent {other:?}"),
        }
        Ok(())
    }

    fn expel_unless(&mut self, keeps_token: Mistake, pager: PagerId) {
        if self.mistake == Some(keeps_token) {
            self.take_all(pager)
        } else {
            self.expel(pager)
        }
    }

    fn take_all(&mut self, pager: PagerId) {
        for (block, facts) in (0..).zip(&mut self.facts) {
            facts.may_be_lost |= self.segment.is_writer(pager, block);
        }
        self.deprived |= 1 << pager;
        self.home
            .expel(pager, self.segment.all(), &mut self.segment);
    }

    // Requests.

    /// Each request with its slot and the state of its pin.
    pub(super) fn requests(&self) -> impl Iterator<Item = (usize, Request, PinState)> {
        (0..SLOTS)
            .filter_map(|slot| Some((slot, self.slots[slot]?, self.home.pin_state(slot as u64)?)))
    }

    pub(super) fn free_slot(&self) -> Option<usize> {
        self.slots.iter().position(Option::is_none)
    }

    pub(super) fn pin(&mut self, request: Request) {
        let slot = self.free_slot().expect("a free slot");
        self.slots[slot] = Some(request);
        let ranges = request
            .needs()
            .into_iter()
            .map(|(block, need)| (block..block + 1, need));
        self.home.pin(slot as u64, ranges.collect());
    }

    pub(super) fn unpin(&mut self, slot: usize) {
        self.slots[slot] = None;
        self.note_taken(|home, segment| home.unpin(slot as u64, segment));
    }

    /// Takes the next step of a request whose pin is ready.
    pub(super) fn serve(&mut self, slot: usize, value: u8) -> Checked {
        let needs = self.slots[slot].expect("a request").needs();
        self.execute(&needs, value)?;
        if needs
            .iter()
            .any(|(block, _)| self.segment.holders(*block).is_exclusive)
        {
            // The write needs no lock of the home, which learns of it later.
            self.slots[slot] = Some(Request::Written);
        } else {
            self.unpin(slot);
            self.advance();
        }
        Ok(())
    }

    /// Writes nothing if the request needs the bytes of a lost block.
    fn execute(&mut self, needs: &[(u64, Need)], value: u8) -> Checked {
        for (block, _) in needs.iter().filter(|(_, need)| *need != Need::Overwrite) {
            if self.segment.is_lost(*block) {
                return self.check_loss(*block, "a request");
            }
            self.check_value(*block, "a request reads")?;
        }
        for (block, _) in needs.iter().filter(|(_, need)| *need != Need::Read) {
            self.write(*block, value);
        }
        Ok(())
    }

    fn write(&mut self, block: u64, value: u8) {
        self.segment.write(block, &[value]);
        let facts = &mut self.facts[block as usize];
        (facts.last, facts.durable) = (value, value);
    }

    // Cuts.

    pub(super) fn begin_cut(&mut self, drained: Option<PagerId>) {
        match drained {
            Some(pager) => self.recall_for_cut(CutStage::Draining, 1 << pager),
            None => self.recall_for_cut(CutStage::Recalling, u128::MAX),
        }
    }

    pub(super) fn may_continue_cut(&self) -> bool {
        self.cut == Some(CutStage::Prepared) || self.home.pin_state(CUT) == Some(PinState::Ready)
    }

    pub(super) fn continue_cut(&mut self) -> Checked {
        self.home.unpin(CUT, &mut self.segment);
        match self.cut.take().expect("a cut") {
            CutStage::Draining => self.begin_cut(None),
            CutStage::Recalling => self.cut = Some(CutStage::Prepared),
            CutStage::Prepared => {
                let has_poison = |block| {
                    self.segment.is_lost(block) && self.mistake != Some(Mistake::CutWithoutPoison)
                };
                let mut exact = self.segment.all().filter(|block| !has_poison(*block));
                exact.try_for_each(|block| self.check_value(block, "a snapshot has"))?;
                self.home.pause(0);
            }
        }
        Ok(())
    }

    fn recall_for_cut(&mut self, stage: CutStage, paused: u128) {
        let blocks = if self.mistake == Some(Mistake::CutWithoutRecall) {
            0..0
        } else {
            self.segment.all()
        };
        self.home.pause(paused);
        self.home.pin(CUT, vec![(blocks, Need::Save)]);
        self.cut = Some(stage);
    }

    // Checks of single blocks.

    pub(super) fn check_value(&self, block: u64, subject: &str) -> Checked {
        let is_last = self.segment.blocks[block as usize].value == self.facts[block as usize].last;
        if is_last {
            Ok(())
        } else {
            Err(format!("{subject} stale bytes that are not poisoned").into())
        }
    }

    pub(super) fn check_loss(&self, block: u64, subject: &str) -> Checked {
        let has_reason = self.facts[block as usize].may_be_lost;
        if has_reason {
            Ok(())
        } else {
            Err(format!("{subject} finds a block lost without a reason").into())
        }
    }
}
