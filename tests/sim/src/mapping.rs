//! Mapped memory between machines: the real state machines of crate `coherence`, with blocks of one byte.
//!
//! [`explore`] visits all orders of events of a small [`Scenario`], and [`walk`] one random order of a large one. After
//! each event they check:
//!
//! - Each page that a program can load has the last store, and so has each block that the server uses or saves.
//! - A block that is not away has the last store, or is marked as lost.
//! - No access waits while nothing is under way.
//!
//! Leaves out: real time, because a lease may end at any moment here; programs on the server's machine, which pin
//! blocks like requests; and the hold of a cut, which `crates/shm/tests/schedules` covers.

use std::collections::{HashSet, VecDeque};
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::rc::Rc;

use mcomp_coherence::{Blocks, Cache, Holders, Home, Need, PagerId, Pages, PinState};
use mcomp_wire::mapping::{Message, Mode, Standing, ToHome, ToPager};

/// Value that a program stores after its lease, when it may have loaded outdated bytes.
const TAINTED: u8 = u8::MAX;
/// Ids of the pins of a request and of a cut.
const REQUEST: u64 = 0;
const CUT: u64 = 1;

type Checked<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Size of a cluster, and how often each kind of event may happen.
#[derive(Clone, Copy, Debug, Default, Hash)]
#[expect(missing_docs, reason = "the fields are plain counts")]
pub struct Scenario {
    pub homes: u8,
    pub blocks_per_home: u8,
    pub pagers: u8,
    pub faults: u8,
    pub stores: u8,
    pub requests: u8,
    /// Evictions and syncs.
    pub gives: u8,
    /// Broken connections and killed servers.
    pub breaks: u8,
    pub expiries: u8,
    pub cuts: u8,
    pub mistake: Option<Mistake>,
}

/// A deliberate bug of the code around the state machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mistake {
    /// A new server knows no holders.
    ForgetHolders,
    /// Programs keep their pages after the lease has ended at a home.
    OutliveLease,
    /// A pager that was suspended beyond one lease continues with the other homes.
    GiveAfterOverrun,
    /// A cut saves the bytes that the home has.
    CutWithoutRecall,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// The pager fills an exchange in this order, and sends it.
    Exchange {
        link: usize,
        replies: bool,
        give: Option<(u64, Mode)>,
        fetch: Option<(u64, Mode)>,
    },
    HomeReceives {
        link: usize,
    },
    HomePushes {
        link: usize,
    },
    PagerReceives {
        link: usize,
    },
    Store {
        link: usize,
        block: u64,
    },
    Break {
        link: usize,
    },
    Expire {
        link: usize,
    },
    Kill {
        home: usize,
    },
    BeginRequest {
        home: usize,
        block: u64,
        mode: Mode,
    },
    EndRequest {
        home: usize,
    },
    CutStep {
        home: usize,
    },
}

/// Parts are shared between states until they change.
#[derive(Clone, Hash)]
struct World {
    left: Scenario,
    servers: Vec<Rc<HomeServer>>,
    links: Vec<Rc<PagerAtHome>>,
    /// Bits of the pagers that were suspended beyond a lease.
    overrun: u8,
}

#[derive(Clone, Default, Hash)]
struct HomeServer {
    home: Home,
    memory: HomeMemory,
    request: Option<(u64, Mode)>,
    cut: Option<CutStage>,
}

#[derive(Clone, Copy, PartialEq, Hash)]
enum CutStage {
    Recalling,
    Prepared,
}

#[derive(Clone, Default, Hash)]
struct HomeMemory(Vec<HomeBlock>);

#[derive(Clone, Copy, Default, Hash)]
struct HomeBlock {
    value: u8,
    /// Value of the last store on any machine. Only the checks know it.
    truth: u8,
    holders: Holders,
    is_lost: bool,
}

#[derive(Clone, Default, Hash)]
struct PagerAtHome {
    pager: PagerId,
    home: usize,
    cache: Cache,
    pages: PageTable,
    wire: Wire,
    is_expired: bool,
}

/// State that ends with a connection.
#[derive(Clone, Default, Hash)]
struct Wire {
    request: Option<(Vec<ToHome>, Vec<u8>)>,
    /// Frames to the pager: whether it is a reply, its messages and their bytes.
    frames: VecDeque<(bool, Vec<ToPager>, Vec<u8>)>,
    awaits_reply: bool,
    /// Whether the pager has made an exchange since the start and since the last push.
    has_exchanged: bool,
    may_push: bool,
    open_fetches: usize,
}

/// Value of each page, and the access that programs have to it.
#[derive(Clone, Default, Hash)]
struct PageTable(Vec<(u8, Mode)>);

/// Visits all states, and returns their number. The error has a shortest history that breaks a promise.
pub fn explore(scenario: Scenario) -> Result<usize, String> {
    let (hasher, mut seen) = (RandomState::new(), HashSet::new());
    let mut steps: Vec<(Option<usize>, Event)> = Vec::new();
    let mut open = VecDeque::from([(World::new(scenario), None)]);
    while let Some((world, step)) = open.pop_front() {
        for event in world.events() {
            let mut next = world.clone();
            if let Err(error) = next.step(event) {
                let earlier = std::iter::successors(Some((step, event)), |(step, _)| step.map(|step| steps[step]));
                let history = earlier.fold(String::new(), |later, (_, event)| format!("\n  {event:?}{later}"));
                return Err(format!("{error}, after:{history}"));
            }
            if seen.insert(hasher.hash_one(&next)) {
                open.push_back((next, Some(steps.len())));
                steps.push((step, event));
            }
        }
    }
    Ok(seen.len())
}

/// Runs one random history to its end, and returns the number of its stores.
pub fn walk(scenario: Scenario, seed: u64) -> Result<u64, String> {
    let (mut world, mut random) = (World::new(scenario), fastrand::Rng::with_seed(seed));
    // Otherwise all failures and accesses would happen at the start.
    let weight = |event: &Event| match event {
        Event::Expire { .. } | Event::Kill { .. } | Event::Break { .. } => 1,
        Event::Exchange { give: Some(_), .. } | Event::BeginRequest { .. } => 3,
        Event::Exchange { fetch: Some(_), .. } | Event::CutStep { .. } => 10,
        _ => 100,
    };
    loop {
        let events = world.events();
        let mut ticket = random.u32(..events.iter().map(weight).sum::<u32>().max(1));
        let wins = |event: &Event| ticket.checked_sub(weight(event)).map(|rest| ticket = rest).is_none();
        let Some(event) = events.into_iter().find(wins) else {
            return Ok((scenario.stores - world.left.stores).into());
        };
        world.step(event).map_err(|error| format!("{error}; repeat with MCOMP_TEST_SEED={seed}"))?;
    }
}

impl World {
    fn new(scenario: Scenario) -> World {
        let (homes, blocks) = (usize::from(scenario.homes), usize::from(scenario.blocks_per_home));
        let mut server = HomeServer { memory: HomeMemory(vec![HomeBlock::default(); blocks]), ..Default::default() };
        (0..scenario.pagers).for_each(|pager| server.home.connect(pager));
        let link = |(pager, home)| {
            let wire = Wire { has_exchanged: true, may_push: true, ..Wire::default() };
            let pages = PageTable(vec![(0, Mode::None); blocks]);
            Rc::new(PagerAtHome { pager, home, pages, wire, ..PagerAtHome::default() })
        };
        let pairs = (0..scenario.pagers).flat_map(|pager| (0..homes).map(move |home| (pager, home)));
        let servers = (0..homes).map(|_| Rc::new(server.clone())).collect();
        World { left: scenario, servers, links: pairs.map(link).collect(), overrun: 0 }
    }

    fn is_overrun(&self, link: &PagerAtHome) -> bool {
        self.overrun >> link.pager & 1 == 1
    }

    /// Each block with each of these modes.
    fn accesses(&self, modes: [Mode; 2]) -> impl Iterator<Item = (u64, Mode)> {
        (0..self.left.blocks_per_home.into()).flat_map(move |block| modes.map(|mode| (block, mode)))
    }

    fn events(&self) -> Vec<Event> {
        let (left, mut events) = (self.left, Vec::new());
        let mut add = |is_possible: bool, event| events.extend(is_possible.then_some(event));
        for (link, at) in self.links.iter().enumerate().filter(|(_, at)| !at.is_expired) {
            let (wire, is_overrun) = (&at.wire, self.is_overrun(at));
            add(wire.request.is_some(), Event::HomeReceives { link });
            add(left.expiries > 0 || is_overrun, Event::Expire { link });
            for (block, (_, mode)) in (0..).zip(&at.pages.0) {
                add(left.stores > 0 && *mode == Mode::Write, Event::Store { link, block });
            }
            if is_overrun && left.mistake != Some(Mistake::GiveAfterOverrun) {
                continue;
            }
            add(wire.may_push && self.servers[at.home].home.unsent(at.pager) > 0, Event::HomePushes { link });
            add(!wire.frames.is_empty(), Event::PagerReceives { link });
            add(left.breaks > 0, Event::Break { link });
            if !wire.awaits_reply {
                self.exchanges(link, &mut add);
            }
        }
        for (home, server) in self.servers.iter().enumerate() {
            add(left.breaks > 0, Event::Kill { home });
            add(server.is_ready(REQUEST), Event::EndRequest { home });
            for (block, mode) in self.accesses([Mode::Read, Mode::Write]) {
                add(left.requests > 0 && server.request.is_none(), Event::BeginRequest { home, block, mode });
            }
            let may_continue = |stage| stage == CutStage::Prepared || server.is_ready(CUT);
            add(server.cut.map_or(left.cuts > 0, may_continue), Event::CutStep { home });
        }
        events
    }

    fn exchanges(&self, link: usize, add: &mut impl FnMut(bool, Event)) {
        let PagerAtHome { cache, wire, .. } = &*self.links[link];
        let may_give = |(block, keeps): &(u64, Mode)| self.left.gives > 0 && cache.mode(*block) > *keeps;
        for give in self.accesses([Mode::None, Mode::Read]).filter(may_give).map(Some).chain([None]) {
            for replies in [false, true].into_iter().filter(|replies| cache.has_recalls() || !replies) {
                let lowers = replies || give.is_some();
                add(lowers || !wire.has_exchanged, Event::Exchange { link, replies, give, fetch: None });
                for (block, mode) in self.accesses([Mode::Read, Mode::Write]) {
                    let faults = self.left.faults > 0 && (lowers || cache.mode(block) < mode);
                    add(faults, Event::Exchange { link, replies, give, fetch: Some((block, mode)) });
                }
            }
        }
    }

    fn step(&mut self, event: Event) -> Checked {
        match event {
            Event::Exchange { link, replies, give, fetch } => {
                self.left.gives -= u8::from(give.is_some());
                self.left.faults -= u8::from(fetch.is_some());
                Rc::make_mut(&mut self.links[link]).exchange(replies, give, fetch);
            }
            Event::PagerReceives { link } => Rc::make_mut(&mut self.links[link]).receive()?,
            Event::HomeReceives { link } => self.at_both(link, HomeServer::receive)?,
            Event::HomePushes { link } => self.at_both(link, |server, link| server.send(link, false)),
            Event::Store { link, block } => {
                let value = if self.is_overrun(&self.links[link]) { TAINTED } else { self.next_value() };
                self.left.stores -= 1;
                self.at_both(link, |server, link| {
                    (link.pages.0[block as usize].0, server.memory.0[block as usize].truth) = (value, value);
                });
            }
            Event::Break { link } => {
                self.left.breaks -= 1;
                self.at_both(link, HomeServer::reconnect);
            }
            Event::Expire { link } => self.expire(link),
            Event::Kill { home } => self.kill(home),
            Event::BeginRequest { home, block, mode } => {
                self.left.requests -= 1;
                self.at_server(home, |server| {
                    server.request = Some((block, mode));
                    server.home.pin(REQUEST, vec![(block..block + 1, mode.into())]);
                });
            }
            Event::EndRequest { home } => {
                let value = self.next_value() + 128;
                self.at_server(home, |server| server.end_request(value))?;
            }
            Event::CutStep { home } => {
                self.left.cuts -= u8::from(self.servers[home].cut.is_none());
                let recalls = self.left.mistake != Some(Mistake::CutWithoutRecall);
                self.at_server(home, |server| server.continue_cut(recalls))?;
            }
        }
        self.check()
    }

    fn next_value(&self) -> u8 {
        self.left.stores + self.left.requests
    }

    fn at_server<T>(&mut self, home: usize, act: impl FnOnce(&mut HomeServer) -> T) -> T {
        Rc::make_mut(&mut self.servers[home]).change(act)
    }

    fn at_both<T>(&mut self, link: usize, act: impl FnOnce(&mut HomeServer, &mut PagerAtHome) -> T) -> T {
        let link = Rc::make_mut(&mut self.links[link]);
        Rc::make_mut(&mut self.servers[link.home]).change(|server| act(server, link))
    }

    fn expire(&mut self, link: usize) {
        self.left.expiries -= u8::from(!self.is_overrun(&self.links[link]));
        self.overrun |= u8::from(self.left.mistake != Some(Mistake::OutliveLease)) << self.links[link].pager;
        self.at_both(link, |server, link| {
            server.home.give_up(link.pager, 0..server.memory.count(), &mut server.memory);
            (link.is_expired, link.wire, link.cache) = (true, Wire::default(), Cache::default());
        });
    }

    fn kill(&mut self, home: usize) {
        self.left.breaks -= 1;
        let mut memory = self.servers[home].memory.clone();
        if self.left.mistake == Some(Mistake::ForgetHolders) {
            memory.0.iter_mut().for_each(|block| block.holders = Holders::default());
        }
        self.servers[home] = Rc::new(HomeServer { memory, ..HomeServer::default() });
        for link in 0..self.links.len() {
            if self.links[link].home == home && !self.links[link].is_expired {
                self.at_both(link, HomeServer::reconnect);
            }
        }
    }

    fn check(&self) -> Checked {
        for link in self.links.iter().filter(|link| !self.is_overrun(link)) {
            let mut pages = link.pages.0.iter().zip(&self.servers[link.home].memory.0);
            if pages.any(|((value, mode), block)| *mode != Mode::None && *value != block.truth) {
                return Err(format!("a program of pager {} can load an outdated value", link.pager).into());
            }
        }
        for (home, server) in self.servers.iter().enumerate() {
            let mut at_home = server.memory.0.iter().filter(|block| !block.holders.is_away);
            at_home.try_for_each(|block| block.check("the home has"))?;
            let mut links = self.links.iter().filter(|link| link.home == home && !link.is_expired);
            let is_idle = |link: &Rc<PagerAtHome>| {
                link.is_idle() && !self.is_overrun(link) && server.home.unsent(link.pager) == 0
            };
            let may_continue =
                server.is_ready(REQUEST) || server.is_ready(CUT) || server.cut == Some(CutStage::Prepared);
            if !may_continue
                && links.clone().all(is_idle)
                && (server.request.is_some() || server.cut.is_some() || links.any(|link| link.wire.open_fetches > 0))
            {
                return Err("an access waits for ever".into());
            }
        }
        Ok(())
    }
}

impl HomeBlock {
    fn check(&self, subject: &str) -> Checked {
        match self.value {
            TAINTED => Err(format!("{subject} a store from after a lease").into()),
            value if value != self.truth && !self.is_lost => Err(format!("{subject} an outdated value").into()),
            _ => Ok(()),
        }
    }
}

impl HomeServer {
    fn is_ready(&self, pin: u64) -> bool {
        self.home.pin_state(pin) == Some(PinState::Ready)
    }

    fn change<T>(&mut self, act: impl FnOnce(&mut HomeServer) -> T) -> T {
        let result = act(self);
        self.home.advance(&mut self.memory);
        result
    }

    fn receive(&mut self, link: &mut PagerAtHome) -> Checked {
        let (messages, bytes) = link.wire.request.take().expect("a request");
        let mut bytes = &bytes[..];
        for message in messages {
            let own = bytes.split_off(..message.carried_blocks() as usize).expect("the bytes of a message");
            match message {
                ToHome::Fetch(fetch) => self.home.fetch(link.pager, fetch, &self.memory)?,
                ToHome::Give(give) => Home::give(link.pager, &give, own, &mut self.memory)?,
                ToHome::Recalled => self.home.recalled(link.pager, &mut self.memory)?,
                other => unreachable!("a cache has sent {other:?}"),
            }
        }
        self.home.advance(&mut self.memory);
        self.send(link, true);
        Ok(())
    }

    fn send(&mut self, link: &mut PagerAtHome, is_reply: bool) {
        let messages = self.home.take_messages(link.pager, usize::MAX, if is_reply { u64::MAX } else { 1 });
        let carried = messages.iter().flat_map(|message| match message {
            ToPager::Grant(grant) if grant.has_bytes => grant.blocks.clone(),
            _ => 0..0,
        });
        let bytes = carried.map(|block| self.memory.0[block as usize].value).collect();
        link.wire.frames.push_back((is_reply, messages, bytes));
        link.wire.may_push = is_reply;
    }

    fn reconnect(&mut self, link: &mut PagerAtHome) {
        link.wire = Wire::default();
        link.cache.disconnect();
        self.home.connect(link.pager);
    }

    fn end_request(&mut self, value: u8) -> Checked {
        let (block, mode) = self.request.take().expect("a request");
        let block = &mut self.memory.0[block as usize];
        block.check("a request finds")?;
        if mode == Mode::Write {
            (block.value, block.truth, block.is_lost) = (value, value, false);
        }
        self.home.unpin(REQUEST);
        Ok(())
    }

    fn continue_cut(&mut self, recalls: bool) -> Checked {
        self.cut = match self.cut {
            None => {
                self.home.pause(u128::MAX);
                self.home.pin(CUT, vec![(0..if recalls { self.memory.count() } else { 0 }, Need::Save)]);
                Some(CutStage::Recalling)
            }
            Some(CutStage::Recalling) => {
                self.home.unpin(CUT);
                Some(CutStage::Prepared)
            }
            Some(CutStage::Prepared) => {
                self.memory.0.iter().try_for_each(|block| block.check("a snapshot has"))?;
                self.home.pause(0);
                None
            }
        };
        Ok(())
    }
}

impl PagerAtHome {
    fn is_idle(&self) -> bool {
        self.wire.has_exchanged && !self.wire.awaits_reply && self.wire.frames.is_empty() && !self.cache.has_recalls()
    }

    fn exchange(&mut self, replies: bool, give: Option<(u64, Mode)>, fetch: Option<(u64, Mode)>) {
        let Ok(()) = self.cache.reply_to_recalls(|_| replies, &mut self.pages);
        if let Some((block, keeps)) = give {
            let Ok(()) = self.cache.give(&mut (block..block + 2), keeps, &mut self.pages);
        }
        if let Some((block, mode)) = fetch {
            self.cache.fetch(block, &(block..self.pages.0.len() as u64), mode, 0);
        }
        let (messages, bytes) = self.cache.exchange();
        self.wire.open_fetches += messages.iter().filter(|message| matches!(message, ToHome::Fetch(_))).count();
        self.wire.request = Some((messages.to_vec(), bytes.to_vec()));
        (self.wire.awaits_reply, self.wire.has_exchanged) = (true, true);
    }

    fn receive(&mut self) -> Checked {
        let (is_reply, messages, bytes) = self.wire.frames.pop_front().expect("a frame");
        let mut bytes = bytes.into_iter();
        for message in messages {
            self.wire.open_fetches -= usize::from(!matches!(message, ToPager::Recall(_)));
            match message {
                ToPager::Grant(grant) => {
                    self.cache.granted(&grant)?;
                    for page in self.pages.of(&grant.blocks) {
                        *page = (if grant.has_bytes { bytes.next().expect("a byte") } else { page.0 }, grant.mode);
                    }
                }
                ToPager::Lost(block) | ToPager::Skipped(block) => _ = self.cache.end_fetch(block)?,
                ToPager::Recall(recall) => self.cache.recall(recall)?,
                other => unreachable!("a home has sent {other:?}"),
            }
        }
        if is_reply {
            self.cache.confirm();
            self.wire.awaits_reply = false;
        } else if !self.wire.awaits_reply {
            self.wire.has_exchanged = false;
        }
        Ok(())
    }
}

impl PageTable {
    fn of(&mut self, blocks: &Range<u64>) -> &mut [(u8, Mode)] {
        &mut self.0[blocks.start as usize..blocks.end as usize]
    }
}

impl Pages for PageTable {
    type Error = Infallible;

    fn protect(&mut self, blocks: &Range<u64>) {
        self.of(blocks).iter_mut().for_each(|(_, mode)| *mode = Mode::Read.min(*mode));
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

impl Blocks for HomeMemory {
    fn count(&self) -> u64 {
        self.0.len() as u64
    }

    fn holders(&self, block: u64) -> Holders {
        self.0[block as usize].holders
    }

    fn set_holders(&mut self, block: u64, holders: Holders) {
        self.0[block as usize].holders = holders;
    }

    fn write(&mut self, block: u64, bytes: &[u8]) {
        self.0[block as usize].value = bytes[0];
    }

    fn lose(&mut self, block: u64) {
        self.0[block as usize].is_lost = true;
    }

    fn unmark(&mut self, _: u64) {}

    fn silent(&self) -> u128 {
        0
    }

    fn set_standing(&mut self, _: PagerId, _: Standing) {}

    fn is_lost(&self, block: u64) -> bool {
        self.0[block as usize].is_lost
    }
}
