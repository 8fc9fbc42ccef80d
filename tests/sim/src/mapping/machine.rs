//! A machine with programs and a pager: an uplink to each home, and the lease overrun that they
//! share.
//!
//! A connection ends at both sides at once, and an attach is one event. A pager that acts before it
//! learns of either is the same as one that has acted earlier.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::Range;

use mcomp_coherence::{Cache, LeaseOverrun, Pages};
use mcomp_wire::mapping::{Mode, PagerState, ToHome, ToPager};

use super::{Checked, Mistake};

#[derive(Clone, Hash)]
pub(super) struct Machine {
    pub(super) uplinks: Vec<Uplink>,
    pub(super) overrun: LeaseOverrun,
    /// Whether its clock has missed the end of the leases.
    pub(super) is_frozen: bool,
    /// Whether a program could load stale bytes. Only the checks know it.
    pub(super) is_tainted: bool,
}

#[derive(Clone, Default, Hash)]
pub(super) struct Uplink {
    pub(super) cache: Cache,
    pub(super) pages: PageTable,
    pub(super) wire: Wire,
    /// Whether its lease has ended at the home, and it has not suspended access.
    pub(super) is_overrun: bool,
    /// Whether its last program has ended.
    pub(super) is_closed: bool,
    pub(super) has_ended: bool,
}

/// State of a connection.
#[derive(Clone, Default, Hash)]
pub(super) struct Wire {
    pub(super) is_open: bool,
    /// Messages of an exchange, and their bytes. They may arrive after the end of the connection,
    /// until the next attach.
    pub(super) request: Option<(Vec<ToHome>, Vec<u8>)>,
    pub(super) frames: VecDeque<Frame>,
    pub(super) awaits_reply: bool,
    /// Whether the home waits for an exchange after an attach or a push.
    pub(super) owes_exchange: bool,
    pub(super) may_push: bool,
    /// One bit for each block for which a program waits.
    pub(super) needed: u8,
}

/// A reply or a push.
#[derive(Clone, Hash)]
pub(super) struct Frame {
    pub(super) is_reply: bool,
    pub(super) messages: Vec<ToPager>,
    pub(super) bytes: Vec<u8>,
}

/// The parts of an exchange, in the order in which the pager adds them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contents {
    /// Whether it replies to the recalls. A suspended pager does that by rejoining, for which an
    /// exchange may have no room.
    pub(super) replies: bool,
    /// It concerns this block and the next.
    pub(super) returned: Option<(u64, ReturnKind)>,
    pub(super) fault: Option<PageFault>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ReturnKind {
    Evict,
    Sync,
    WriteBack,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PageFault {
    pub(super) block: u64,
    pub(super) mode: Mode,
    /// Whether the pager asks for all other blocks too.
    pub(super) reads_ahead: bool,
}

/// Value of each page, and the access that programs have to it.
#[derive(Clone, Default, Hash)]
pub(super) struct PageTable(pub(super) Vec<(u8, Mode)>);

impl Machine {
    /// A machine that is attached to all homes, and has no block.
    pub(super) fn new(homes: usize, blocks: usize) -> Machine {
        let wire = Wire {
            is_open: true,
            may_push: true,
            ..Wire::default()
        };
        let uplink = Uplink {
            pages: PageTable(vec![(0, Mode::None); blocks]),
            wire,
            ..Uplink::default()
        };
        Machine {
            uplinks: vec![uplink; homes],
            overrun: LeaseOverrun::default(),
            is_frozen: false,
            is_tainted: false,
        }
    }

    /// Whether the pager knows that it must suspend access at a home.
    pub(super) fn is_late(&self, home: usize) -> bool {
        self.uplinks[home].is_live()
            && (self.has_no_lease(home) || self.overrun.must_suspend(home as u64))
    }

    /// Whether a program can store to a block, at most after a fault that needs no message.
    pub(super) fn may_store(&self, home: usize, block: u64) -> bool {
        let Uplink { cache, pages, .. } = &self.uplinks[home];
        pages.0[block as usize].1 == Mode::Write
            || cache.mode(block) == Mode::Write && !self.has_no_lease(home)
    }

    /// Begins a lease overrun if a lease has ended before access was suspended. The real pager does
    /// that before each use of the overrun.
    pub(super) fn watch_clock(&mut self) {
        self.is_frozen &= self.uplinks.iter().any(|uplink| uplink.is_overrun);
        if (0..self.uplinks.len()).any(|home| self.has_no_lease(home)) {
            self.begin_overrun();
        }
    }

    /// Takes the reply to an attach. `None`: the home does not know the token.
    pub(super) fn attached(
        &mut self,
        home: usize,
        pager_state: Option<PagerState>,
        mistake: Option<Mistake>,
    ) {
        if pager_state != Some(PagerState::Live)
            && self.uplinks[home].is_live()
            && mistake != Some(Mistake::TrustClock)
        {
            self.begin_overrun();
        }
        self.overrun.note_pager_state(home as u64, pager_state);
        self.uplinks[home].wire = Wire {
            is_open: true,
            owes_exchange: true,
            ..Wire::default()
        };
        if self.overrun.is_stale() {
            for uplink in self.uplinks.iter_mut() {
                Uplink::end(uplink);
            }
        } else if pager_state.is_none() {
            self.uplinks[home].end();
        }
    }

    pub(super) fn suspend(&mut self, home: usize) {
        self.uplinks[home].disconnect();
        self.uplinks[home].suspend();
        self.overrun.note_suspended(home as u64);
    }

    pub(super) fn die(&mut self) {
        for uplink in self.uplinks.iter_mut() {
            Uplink::end(uplink);
        }
        (self.overrun, self.is_tainted) = Default::default();
    }

    fn has_no_lease(&self, home: usize) -> bool {
        self.uplinks[home].is_overrun && !self.is_frozen
    }

    fn begin_overrun(&mut self) {
        let live = (0..)
            .zip(&self.uplinks)
            .filter(|(_, uplink)| uplink.is_live());
        self.overrun.raise(live.map(|(home, _)| home));
    }
}

impl Uplink {
    pub(super) fn is_live(&self) -> bool {
        !self.has_ended && !self.cache.is_suspended()
    }

    /// Whether it has nothing to return, and nothing under way.
    pub(super) fn is_idle(&self) -> bool {
        let is_quiet = self.wire.is_open && !self.wire.awaits_reply && !self.cache.has_fetches();
        self.is_live() && is_quiet && !self.cache.may_be_writer()
    }

    pub(super) fn store(&mut self, block: u64, value: u8, mistake: Option<Mistake>) {
        if self.pages.0[block as usize].1 != Mode::Write && mistake != Some(Mistake::StoreUncounted)
        {
            let allowed = self.cache.allow_stores(block, &self.pages.all());
            self.show(allowed);
        }
        self.pages.0[block as usize].0 = value;
    }

    pub(super) fn exchange(&mut self, contents: Contents) {
        if !self.cache.is_suspended() {
            let Ok(()) = self.gather(contents);
        } else if contents.replies {
            self.cache.return_saved(if self.is_closed {
                ToHome::Detach
            } else {
                ToHome::Rejoin
            });
        }
        let (messages, bytes) = self.cache.exchange();
        for message in messages {
            if let ToHome::Fetch(fetch) = message {
                self.wire.needed |= bit(fetch.needed);
            }
        }
        self.wire.request = Some((messages.to_vec(), bytes.to_vec()));
        (self.wire.awaits_reply, self.wire.owes_exchange) = (true, false);
    }

    /// Takes the next frame. Returns the blocks that it confirms, each with its value.
    pub(super) fn receive(&mut self) -> Checked<Vec<(u64, u8)>> {
        let Frame {
            is_reply,
            messages,
            bytes,
        } = self.wire.frames.pop_front().expect("a frame");
        let mut bytes = bytes.into_iter();
        for message in messages {
            self.take(message, &mut bytes)?;
        }
        if !is_reply {
            self.wire.owes_exchange |= !self.wire.awaits_reply;
            return Ok(Vec::new());
        }
        let confirmed = self.carried();
        self.cache.confirm();
        self.wire.awaits_reply = false;
        if self.is_closed && !self.cache.is_suspended() {
            self.end();
        }
        Ok(confirmed)
    }

    /// Blocks that the unconfirmed messages carry, each with its value.
    pub(super) fn carried(&self) -> Vec<(u64, u8)> {
        let (messages, bytes) = self.cache.exchange();
        let carried = messages.iter().flat_map(|message| match message {
            ToHome::Return(returned) if returned.has_bytes => returned.blocks.clone(),
            _ => 0..0,
        });
        carried.zip(bytes.iter().copied()).collect()
    }

    pub(super) fn disconnect(&mut self) {
        self.wire = Wire {
            request: self.wire.request.take(),
            ..Wire::default()
        };
        self.cache.disconnect();
    }

    /// Suspends access after the last program. The connection stays if nothing is under way.
    pub(super) fn close(&mut self) {
        if self.cache.has_fetches() || !self.cache.exchange().0.is_empty() {
            self.disconnect();
        }
        self.suspend();
        self.is_closed = true;
    }

    pub(super) fn end(&mut self) {
        self.disconnect();
        let Ok(()) = self.pages.discard(&self.pages.all());
        (self.cache, self.is_overrun, self.is_closed) = Default::default();
        self.has_ended = true;
    }

    fn suspend(&mut self) {
        let Ok(()) = self.cache.suspend(&mut self.pages);
        self.is_overrun = false;
    }

    fn gather(
        &mut self,
        Contents {
            replies,
            returned,
            fault,
        }: Contents,
    ) -> Result<(), Infallible> {
        let Uplink { cache, pages, .. } = self;
        cache.reply_to_recalls(|_| replies, pages)?;
        cache.return_discarded();
        if let Some((block, kind)) = returned {
            let blocks = &mut (block..block + 2);
            match kind {
                ReturnKind::Evict => cache.return_blocks(blocks, Mode::None, pages)?,
                ReturnKind::Sync => cache.return_blocks(blocks, Mode::Read, pages)?,
                ReturnKind::WriteBack => cache.write_back(blocks, pages)?,
            }
        }
        if let Some(PageFault {
            block,
            mode,
            reads_ahead,
        }) = fault
        {
            cache.fetch(
                block,
                &if reads_ahead {
                    pages.all()
                } else {
                    block..block + 1
                },
                mode,
                0,
            );
        }
        Ok(())
    }

    fn take(&mut self, message: ToPager, bytes: &mut impl Iterator<Item = u8>) -> Checked {
        match message {
            ToPager::Grant(grant) => {
                self.wire.needed &= !bit(self.cache.granted(&grant)?.needed);
                if grant.has_bytes {
                    for page in self.pages.of(&grant.blocks).iter_mut() {
                        page.0 = bytes.next().expect("a byte");
                    }
                }
                self.show(grant.blocks);
            }
            ToPager::Lost(block) | ToPager::Skipped(block) => {
                self.wire.needed &= !bit(self.cache.end_fetch(block)?.needed);
            }
            ToPager::Recall(recall) => self.cache.recall(recall)?,
            other => unreachable!("a home has sent {other:?}"),
        }
        Ok(())
    }

    fn show(&mut self, blocks: Range<u64>) {
        for block in blocks {
            self.pages.0[block as usize].1 = self.cache.access(block);
        }
    }
}

/// The bit of a block in a set.
pub(super) fn bit(block: Option<u64>) -> u8 {
    block.map_or(0, |block| 1 << block)
}

impl PageTable {
    fn all(&self) -> Range<u64> {
        0..self.0.len() as u64
    }

    fn of(&mut self, blocks: &Range<u64>) -> &mut [(u8, Mode)] {
        &mut self.0[blocks.start as usize..blocks.end as usize]
    }
}

impl Pages for PageTable {
    type Error = Infallible;

    fn protect(&mut self, blocks: &Range<u64>) -> Result<(), Infallible> {
        for (_, mode) in self.of(blocks).iter_mut() {
            *mode = Mode::Read.min(*mode);
        }
        Ok(())
    }

    fn read(&mut self, blocks: &Range<u64>, out: &mut Vec<u8>) -> Result<(), Infallible> {
        out.extend(self.of(blocks).iter().map(|(value, _)| *value));
        Ok(())
    }

    fn discard(&mut self, blocks: &Range<u64>) -> Result<(), Infallible> {
        self.of(blocks).fill((0, Mode::None));
        Ok(())
    }
}
