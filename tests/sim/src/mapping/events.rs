//! The events of the simulation, and the states in which each is possible.
//!
//! An event is *due* if it happens sooner or later. All others are a choice of programs, operators
//! or faults, and the scenario limits their number. A state without a due event is *at rest*.

use mcomp_coherence::{PagerId, PinState};
use mcomp_wire::mapping::{Mode, PagerState};

use super::machine::{Contents, PageFault, ReturnKind};
use super::server::{Request, Server};
use super::world::World;
use super::{Checked, Scenario};

/// Stores to the segment after which a server may be killed within one event.
const CRASH_STORES_MAX: u8 = 5;

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    AtUplink(PagerId, usize, UplinkEvent),
    AtHome(usize, HomeEvent),
    /// The server of a home is killed, and a new one starts.
    Kill(usize),
    /// The same, after this many stores of an event.
    Crash(usize, HomeEvent, u8),
    Freeze(PagerId),
    Death(PagerId),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum UplinkEvent {
    Attach,
    Exchange(Contents),
    Receive,
    /// A program stores to this block.
    Store(u64),
    /// A program discards this block.
    Discard(u64),
    Break,
    SuspendInTime,
    /// The pager suspends access after the end of a lease, or in a lease overrun.
    SuspendLate,
    /// The last program has ended.
    Close,
    Abandon,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum HomeEvent {
    Receive(PagerId),
    Push(PagerId),
    EndLease(PagerId),
    /// The lease of a pager that has ended runs out.
    Miss(PagerId),
    Expel(PagerId),
    AcceptLoss,
    Restore,
    Pin(Request),
    /// The request in this slot uses its blocks.
    Serve(usize),
    /// The request in this slot waits no longer, or is rejected. Without that, it waits like a
    /// fault of the server's machine.
    Cancel(usize),
    /// A cut begins, with the drain of one pager or without.
    BeginCut(Option<PagerId>),
    ContinueCut,
}

impl Event {
    /// Share of the event in a random choice. With equal shares, all failures and accesses would
    /// happen at the start.
    pub(super) fn weight(&self) -> u32 {
        use {HomeEvent as H, UplinkEvent as U};
        match self {
            Event::Kill(_) | Event::Crash(..) | Event::Freeze(_) | Event::Death(_) => 1,
            Event::AtUplink(.., U::Close) | Event::AtHome(_, H::Restore) => 1,
            Event::AtUplink(.., U::Break)
            | Event::AtHome(_, H::EndLease(_) | H::Pin(_) | H::BeginCut(_)) => 4,
            Event::AtUplink(
                ..,
                U::SuspendInTime
                | U::Discard(_)
                | U::Exchange(Contents {
                    returned: Some(_), ..
                }),
            ) => 8,
            Event::AtUplink(.., U::Exchange(Contents { fault: Some(_), .. })) => 30,
            Event::AtHome(_, H::Expel(_) | H::AcceptLoss | H::Cancel(_) | H::ContinueCut) => 50,
            _ => 500,
        }
    }
}

impl Scenario {
    /// The scenario after an event, unless that exceeds it.
    pub(super) fn after(mut self, event: Event) -> Option<Scenario> {
        use {HomeEvent as H, UplinkEvent as U};
        let count = match event {
            Event::AtUplink(
                ..,
                U::Exchange(Contents {
                    returned, fault, ..
                }),
            ) => {
                self.returns = self.returns.checked_sub(returned.is_some().into())?;
                self.faults = self.faults.checked_sub(fault.is_some().into())?;
                return Some(self);
            }
            Event::Crash(home, event, _) => {
                self = self.after(Event::AtHome(home, event))?;
                &mut self.crashes
            }
            Event::AtUplink(.., U::Store(_)) => &mut self.stores,
            Event::AtUplink(.., U::Discard(_)) => &mut self.discards,
            Event::AtUplink(.., U::Break) | Event::Kill(_) => &mut self.breaks,
            Event::AtUplink(.., U::SuspendInTime | U::Close) => &mut self.suspensions,
            Event::AtHome(_, H::EndLease(_)) => &mut self.expiries,
            Event::AtHome(_, H::Expel(_) | H::AcceptLoss | H::Restore) => &mut self.verdicts,
            Event::AtHome(_, H::Pin(_)) => &mut self.requests,
            Event::AtHome(_, H::BeginCut(_)) => &mut self.cuts,
            Event::Freeze(_) => &mut self.freezes,
            Event::Death(_) => &mut self.deaths,
            Event::AtUplink(..) | Event::AtHome(..) => return Some(self),
        };
        *count = count.checked_sub(1)?;
        Some(self)
    }
}

/// Histories that lead to the distributions of the blocks among two pagers. A writer has stored
/// once.
pub(super) fn starts(scenario: Scenario) -> Vec<Vec<Event>> {
    use Mode::{Read, Write};
    let holdings: [&[(PagerId, Mode)]; 5] = [
        &[],
        &[(0, Read)],
        &[(0, Write)],
        &[(0, Read), (1, Read)],
        &[(1, Write)],
    ];
    let blocks = u64::from(scenario.blocks_per_home);
    let places =
        (0..scenario.homes.into()).flat_map(|home| (0..blocks).map(move |block| (home, block)));
    let mut starts = vec![Vec::new()];
    for (at, (home, block)) in places.enumerate() {
        // For the first block, the last holding would only mirror another.
        let holdings = &holdings[..if scenario.pagers == 1 {
            3
        } else {
            4 + at.min(1)
        }];
        let extended = |start: &Vec<Event>, holding: &[(PagerId, Mode)]| {
            let events = holding
                .iter()
                .flat_map(|(pager, mode)| access(*pager, home, block, *mode));
            start.iter().copied().chain(events).collect()
        };
        starts = starts
            .iter()
            .flat_map(|start| holdings.iter().map(|holding| extended(start, holding)))
            .collect();
    }
    starts
}

/// The events of an access that needs no recall.
fn access(pager: PagerId, home: usize, block: u64, mode: Mode) -> impl Iterator<Item = Event> {
    let fault = Some(PageFault {
        block,
        mode,
        reads_ahead: false,
    });
    let fetch = [
        Event::AtUplink(
            pager,
            home,
            UplinkEvent::Exchange(Contents {
                replies: false,
                returned: None,
                fault,
            }),
        ),
        Event::AtHome(home, HomeEvent::Receive(pager)),
        Event::AtUplink(pager, home, UplinkEvent::Receive),
    ];
    fetch
        .into_iter()
        .chain((mode == Mode::Write).then_some(Event::AtUplink(
            pager,
            home,
            UplinkEvent::Store(block),
        )))
}

/// The possible events of a state.
struct Choices {
    left: Scenario,
    events: Vec<Event>,
    is_at_rest: bool,
}

impl Choices {
    fn due(&mut self, is_due: bool, event: Event) {
        self.is_at_rest &= !is_due;
        self.possible(is_due, event);
    }

    fn possible(&mut self, is_possible: bool, event: Event) {
        if is_possible && self.left.after(event).is_some() {
            self.events.push(event);
        }
    }

    fn add_crashes(&mut self) {
        use HomeEvent::{EndLease, Expel, Miss, Pin, Receive};
        for at in 0..self.events.len() {
            if let Event::AtHome(
                home,
                event @ (Receive(_) | EndLease(_) | Miss(_) | Expel(_) | Pin(_)),
            ) = self.events[at]
            {
                for stores in 1..=CRASH_STORES_MAX {
                    self.possible(true, Event::Crash(home, event, stores));
                }
            }
        }
    }
}

impl World {
    /// The possible events. The error is a promise that a state at rest breaks.
    pub(super) fn events(&self) -> Checked<Vec<Event>> {
        let mut choices = Choices {
            left: self.left,
            events: Vec::with_capacity(32),
            is_at_rest: true,
        };
        for (pager, machine) in (0..).zip(&self.machines) {
            for home in 0..self.servers.len() {
                self.uplink_events(pager, home, &mut choices);
                self.link_events(pager, home, &mut choices);
            }
            let has_all_leases = machine
                .uplinks
                .iter()
                .all(|uplink| uplink.is_live() && !uplink.is_overrun);
            choices.possible(has_all_leases, Event::Freeze(pager));
            choices.possible(
                machine.uplinks.iter().any(|uplink| !uplink.has_ended),
                Event::Death(pager),
            );
        }
        for (home, server) in self.servers.iter().enumerate() {
            self.server_events(home, server, &mut choices);
        }
        if self.left.crashes > 0 {
            choices.add_crashes();
        }
        if choices.is_at_rest {
            self.check_rest()?;
        }
        Ok(choices.events)
    }

    fn uplink_events(&self, pager: PagerId, home: usize, choices: &mut Choices) {
        let machine = &self.machines[usize::from(pager)];
        let (uplink, at) = (&machine.uplinks[home], |event| {
            Event::AtUplink(pager, home, event)
        });
        if uplink.has_ended {
            let is_known = self.servers[home].segment.pager_state(pager).is_some();
            return choices.possible(
                is_known && machine.overrun.is_stale(),
                at(UplinkEvent::Abandon),
            );
        }
        let (wire, is_late) = (&uplink.wire, machine.is_late(home));
        choices.due(!wire.is_open, at(UplinkEvent::Attach));
        choices.due(!wire.frames.is_empty(), at(UplinkEvent::Receive));
        choices.due(is_late, at(UplinkEvent::SuspendLate));
        choices.possible(wire.is_open, at(UplinkEvent::Break));
        // A clock that has stood still is found only if the pager reaches a home before it suspends
        // access.
        let is_in_time = uplink.is_live() && !is_late && !uplink.is_overrun;
        choices.possible(is_in_time, at(UplinkEvent::SuspendInTime));
        choices.possible(is_in_time && !wire.awaits_reply, at(UplinkEvent::Close));
        for block in self.blocks() {
            choices.possible(
                machine.may_store(home, block),
                at(UplinkEvent::Store(block)),
            );
            // Bytes of a broken connection could still arrive, and the checks would not know the
            // value of the block.
            choices.possible(
                !wire.awaits_reply && wire.request.is_none(),
                at(UplinkEvent::Discard(block)),
            );
        }
        if wire.is_open && !wire.awaits_reply && machine.overrun.may_exchange() {
            self.exchanges(pager, home, choices);
        }
    }

    fn exchanges(&self, pager: PagerId, home: usize, choices: &mut Choices) {
        let uplink = self.uplink(pager, home);
        let (cache, at) = (&uplink.cache, |contents| {
            Event::AtUplink(pager, home, UplinkEvent::Exchange(contents))
        });
        let may_reply = cache.has_recalls() || cache.is_suspended();
        let kinds = [
            (ReturnKind::Evict, Mode::Read),
            (ReturnKind::Sync, Mode::Write),
            (ReturnKind::WriteBack, Mode::Write),
        ];
        let returns = self
            .blocks()
            .flat_map(|block| kinds.map(|(kind, needs)| (block, kind, needs)));
        let returns = returns
            .filter(|(block, _, needs)| self.left.returns > 0 && cache.mode(*block) >= *needs);
        for returned in returns
            .map(|(block, kind, _)| Some((block, kind)))
            .chain([None])
        {
            for replies in [false, true]
                .into_iter()
                .filter(|replies| may_reply || !replies)
            {
                let contents = Contents {
                    replies,
                    returned,
                    fault: None,
                };
                match returned {
                    Some(_) => choices.possible(true, at(contents)),
                    None => choices.due(
                        replies || uplink.wire.owes_exchange || cache.has_discarded(),
                        at(contents),
                    ),
                }
                for fault in self.faults().filter(|_| uplink.is_live()) {
                    let may_lack =
                        replies || returned.is_some() || cache.may_fetch(fault.block, fault.mode);
                    choices.possible(
                        may_lack,
                        at(Contents {
                            fault: Some(fault),
                            ..contents
                        }),
                    );
                }
            }
        }
    }

    fn faults(&self) -> impl Iterator<Item = PageFault> {
        let ahead: &[bool] = if self.left.blocks_per_home > 1 {
            &[false, true]
        } else {
            &[false]
        };
        let blocks = self.blocks().take_while(|_| self.left.faults > 0);
        let accesses = blocks.flat_map(|block| [(block, Mode::Read), (block, Mode::Write)]);
        accesses.flat_map(|(block, mode)| {
            ahead.iter().map(move |&reads_ahead| PageFault {
                block,
                mode,
                reads_ahead,
            })
        })
    }

    /// Events of a home that concern one pager.
    fn link_events(&self, pager: PagerId, home: usize, choices: &mut Choices) {
        let (server, uplink) = (&self.servers[home], self.uplink(pager, home));
        let Some(pager_state) = server.segment.pager_state(pager) else {
            return;
        };
        let at = |event| Event::AtHome(home, event);
        let is_heard = uplink.wire.request.is_some() && !server.home.defers(pager, &server.segment);
        choices.due(is_heard, at(HomeEvent::Receive(pager)));
        choices.due(
            uplink.wire.may_push && server.home.unsent(pager) > 0,
            at(HomeEvent::Push(pager)),
        );
        match pager_state {
            PagerState::Live if uplink.has_ended => choices.due(true, at(HomeEvent::Miss(pager))),
            PagerState::Live => choices.possible(true, at(HomeEvent::EndLease(pager))),
            PagerState::Expired | PagerState::LeaseBroken => {
                choices.possible(true, at(HomeEvent::Expel(pager)))
            }
        }
    }

    fn server_events(&self, home: usize, server: &Server, choices: &mut Choices) {
        let at = |event| Event::AtHome(home, event);
        choices.possible(true, Event::Kill(home));
        for (slot, _, state) in server.requests() {
            choices.due(state == PinState::Ready, at(HomeEvent::Serve(slot)));
            choices.possible(true, at(HomeEvent::Cancel(slot)));
        }
        for block in self.blocks().filter(|_| server.free_slot().is_some()) {
            for request in [
                Request::Read(block),
                Request::Write(block),
                Request::Overwrite(block),
            ] {
                choices.possible(true, at(HomeEvent::Pin(request)));
            }
            choices.possible(
                block + 1 < self.blocks().end,
                at(HomeEvent::Pin(Request::Straddle(block))),
            );
        }
        choices.due(server.may_continue_cut(), at(HomeEvent::ContinueCut));
        for drained in [None, Some(0)] {
            choices.possible(server.cut.is_none(), at(HomeEvent::BeginCut(drained)));
        }
        choices.possible(
            server.segment.blocks.iter().any(|block| block.is_lost),
            at(HomeEvent::AcceptLoss),
        );
        // A live pager confirms the end of its mappings first.
        let is_idle = |pager| {
            self.uplink(pager, home).is_idle()
                && self.machines[usize::from(pager)].overrun.may_exchange()
        };
        let has_confirmed =
            |pager| server.segment.pager_state(pager) != Some(PagerState::Live) || is_idle(pager);
        let is_unused = server.cut.is_none() && server.requests().next().is_none();
        choices.possible(
            is_unused && self.pagers().all(has_confirmed),
            at(HomeEvent::Restore),
        );
    }
}
