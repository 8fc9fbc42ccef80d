//! All servers and machines, and the effect of each event on them.

use std::ops::Range;
use std::rc::Rc;

use mcomp_coherence::{Blocks, PagerId};
use mcomp_wire::mapping::{PagerState, ToPager};

use super::events::{Event, HomeEvent, UplinkEvent};
use super::machine::{Machine, Uplink};
use super::segment::Fuse;
use super::server::Server;
use super::{Checked, Scenario};

/// Value that a program stores after it could load stale bytes.
pub(super) const TAINTED: u8 = u8::MAX;

/// Parts are shared between states until they change.
#[derive(Clone, Hash)]
pub(super) struct World {
    pub(super) left: Scenario,
    pub(super) servers: Vec<Rc<Server>>,
    pub(super) machines: Vec<Rc<Machine>>,
    /// Value of the last store or write.
    last_value: u8,
}

impl World {
    pub(super) fn new(scenario: Scenario) -> World {
        let (homes, blocks) = (scenario.homes.into(), scenario.blocks_per_home.into());
        let servers = (0..homes)
            .map(|_| Rc::new(Server::new(blocks, scenario.pagers, scenario.mistake)))
            .collect();
        let machines = (0..scenario.pagers)
            .map(|_| Rc::new(Machine::new(homes, blocks)))
            .collect();
        World {
            left: scenario,
            servers,
            machines,
            last_value: 0,
        }
    }

    pub(super) fn pagers(&self) -> Range<PagerId> {
        0..self.left.pagers
    }

    /// Blocks of each home.
    pub(super) fn blocks(&self) -> Range<u64> {
        0..self.left.blocks_per_home.into()
    }

    pub(super) fn uplink(&self, pager: PagerId, home: usize) -> &Uplink {
        &self.machines[usize::from(pager)].uplinks[home]
    }

    /// Takes an event that counts against the scenario.
    pub(super) fn step(&mut self, event: Event) -> Checked {
        self.left = self.left.after(event).expect("a possible event");
        self.apply(event)
    }

    /// Takes an event, and checks the new state.
    pub(super) fn apply(&mut self, event: Event) -> Checked {
        match event {
            Event::AtUplink(pager, home, event) => {
                self.at_uplink(pager, home, event)?;
                self.machine(pager).watch_clock();
            }
            Event::AtHome(home, event) => self.at_home(home, event)?,
            Event::Kill(home) => self.kill(home),
            Event::Crash(home, event, stores) => {
                self.server(home).segment.fuse = Fuse(Some(stores));
                self.at_home(home, event)?;
                self.kill(home);
            }
            Event::Freeze(pager) => {
                self.machine(pager).is_frozen = true;
                (0..self.servers.len())
                    .try_for_each(|home| self.at_home(home, HomeEvent::EndLease(pager)))?;
            }
            Event::Death(pager) => self.machine(pager).die(),
        }
        self.check()
    }

    pub(super) fn machine(&mut self, pager: PagerId) -> &mut Machine {
        Rc::make_mut(&mut self.machines[usize::from(pager)])
    }

    fn server(&mut self, home: usize) -> &mut Server {
        Rc::make_mut(&mut self.servers[home])
    }

    /// Both ends of a connection.
    fn link(&mut self, pager: PagerId, home: usize) -> (&mut Server, &mut Uplink) {
        let machine = Rc::make_mut(&mut self.machines[usize::from(pager)]);
        (
            Rc::make_mut(&mut self.servers[home]),
            &mut machine.uplinks[home],
        )
    }

    fn next_value(&mut self) -> u8 {
        self.last_value += 1;
        self.last_value
    }

    fn at_uplink(&mut self, pager: PagerId, home: usize, event: UplinkEvent) -> Checked {
        match event {
            UplinkEvent::Attach => self.attach(pager, home)?,
            UplinkEvent::Exchange(contents) => self.machine(pager).uplinks[home].exchange(contents),
            UplinkEvent::Receive => self.receive(pager, home)?,
            UplinkEvent::Store(block) => self.store(pager, home, block),
            UplinkEvent::Discard(block) => self.discard(pager, home, block),
            UplinkEvent::Break => self.machine(pager).uplinks[home].disconnect(),
            UplinkEvent::SuspendInTime | UplinkEvent::SuspendLate => {
                self.machine(pager).suspend(home)
            }
            UplinkEvent::Close => self.machine(pager).uplinks[home].close(),
            UplinkEvent::Abandon => self.at_home(home, HomeEvent::Expel(pager))?,
        }
        Ok(())
    }

    fn attach(&mut self, pager: PagerId, home: usize) -> Checked {
        let (pager_state, mistake) = (self.server(home).attach(pager), self.left.mistake);
        // The reply to its own detach may have been lost.
        let is_unknown = pager_state.is_none() && !self.uplink(pager, home).is_closed;
        let machine = self.machine(pager);
        machine.attached(home, pager_state, mistake);
        if is_unknown || machine.overrun.is_stale() {
            self.check_end(pager)
        } else {
            Ok(())
        }
    }

    fn receive(&mut self, pager: PagerId, home: usize) -> Checked {
        for message in &self.uplink(pager, home).wire.frames[0].messages {
            if let ToPager::Lost(block) = message {
                self.servers[home].check_loss(*block, "a fault")?;
            }
        }
        for (block, value) in self.machine(pager).uplinks[home].receive()? {
            let facts = &mut self.server(home).facts[block as usize];
            facts.durable = facts.durable.max(value);
        }
        Ok(())
    }

    fn store(&mut self, pager: PagerId, home: usize, block: u64) {
        let value = if self.machine(pager).is_tainted {
            TAINTED
        } else {
            self.next_value()
        };
        let mistake = self.left.mistake;
        let (server, uplink) = self.link(pager, home);
        uplink.store(block, value, mistake);
        // Otherwise the page is stale from now on.
        let is_overwritten =
            (server.segment.expired() >> pager) & 1 == 1 && !server.segment.is_lost(block);
        if server.segment.is_writer(pager, block) && !is_overwritten {
            server.facts[block as usize].last = value;
        }
    }

    /// The block has the last value that was sent, or else that of the home.
    fn discard(&mut self, pager: PagerId, home: usize, block: u64) {
        let (server, uplink) = self.link(pager, home);
        let Ok(()) = uplink
            .cache
            .discard(&mut (block..block + 1), &mut uplink.pages);
        let is_overwritten =
            (server.segment.expired() >> pager) & 1 == 1 && !server.segment.is_lost(block);
        if server.segment.is_writer(pager, block) && !is_overwritten {
            let sent = uplink
                .carried()
                .into_iter()
                .rfind(|(carried, _)| *carried == block);
            let at_home = server.segment.blocks[block as usize].value;
            server.facts[block as usize].last = sent.map_or(at_home, |(_, value)| value);
        }
    }

    fn at_home(&mut self, home: usize, event: HomeEvent) -> Checked {
        match event {
            HomeEvent::Receive(pager) => {
                let (server, uplink) = self.link(pager, home);
                return server.receive(pager, &mut uplink.wire);
            }
            HomeEvent::Push(pager) => {
                let (server, uplink) = self.link(pager, home);
                server.send(pager, &mut uplink.wire, false);
            }
            HomeEvent::EndLease(pager) | HomeEvent::Miss(pager) => self.end_lease(pager, home),
            HomeEvent::Expel(pager) => self.remove_pagers(home, |server| server.expel(pager)),
            HomeEvent::AcceptLoss => self.remove_pagers(home, Server::accept_loss),
            HomeEvent::Restore => self.restore(home),
            HomeEvent::Pin(request) => self.server(home).pin(request),
            HomeEvent::Serve(slot) => {
                let value = self.next_value();
                return self.server(home).serve(slot, value);
            }
            HomeEvent::Cancel(slot) => self.server(home).unpin(slot),
            HomeEvent::BeginCut(drained) => self.server(home).begin_cut(drained),
            HomeEvent::ContinueCut => self.server(home).continue_cut()?,
        }
        self.server(home).advance();
        Ok(())
    }

    fn end_lease(&mut self, pager: PagerId, home: usize) {
        let (server, uplink) = self.link(pager, home);
        server.expire(pager);
        uplink.disconnect();
        uplink.is_overrun = uplink.is_live();
        self.machine(pager).watch_clock();
    }

    fn restore(&mut self, home: usize) {
        for pager in self.pagers() {
            if self.servers[home].segment.pager_state(pager) == Some(PagerState::Live) {
                let (server, uplink) = self.link(pager, home);
                server.detach(pager);
                uplink.end();
            }
        }
        let value = self.next_value();
        self.remove_pagers(home, |server| server.restore(value));
    }

    /// Makes a change, and ends the connections of the pagers that lose their token by it.
    fn remove_pagers(&mut self, home: usize, change: impl FnOnce(&mut Server)) {
        let known = self.servers[home].segment.known_pagers();
        change(self.server(home));
        for pager in known {
            if self.servers[home].segment.pager_state(pager).is_none() {
                self.cut_off(pager, home);
            }
        }
    }

    fn kill(&mut self, home: usize) {
        self.server(home).restart();
        for pager in self.pagers() {
            self.cut_off(pager, home);
        }
    }

    /// Ends a connection, with the exchange that is on its way.
    fn cut_off(&mut self, pager: PagerId, home: usize) {
        let uplink = &mut self.machine(pager).uplinks[home];
        uplink.disconnect();
        uplink.wire.request = None;
    }
}
