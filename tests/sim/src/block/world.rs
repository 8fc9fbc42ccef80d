//! The servers of one block, and the events.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use fastrand::Rng;
use mcomp_quorum::mutant::{self, Mutant};
use mcomp_quorum::{
    Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, OpOutcome, Rebuild, Register,
    RegisterReply, RegisterRequest, Replica, ReplicaGroup, ReplicaRequest, ReplicaSet,
    ReplicaVersion, handle,
};

use super::Tally;
use super::client::{Client, Next};
use super::history::History;
use super::object::{Fields, Told, Wish};

/// Duration of the faults in microseconds.
const FAULTY_US: u64 = 2_000_000;
/// Maximum time until all operations succeed after the faults.
const HEALED_US: u64 = 4_000_000;
/// Maximum number of operations with an unknown outcome. Each one doubles the work of the
/// linearizability check.
const MAX_UNKNOWN: u64 = 6;
/// Number of operations of each client.
const WISHES: u32 = 14;

pub(super) type Value = Register<Fields>;

#[derive(Clone, Debug)]
pub(super) enum Message {
    Ask(RegisterRequest<Fields>),
    Reply(RegisterReply<Fields>),
}

#[derive(Clone, Debug)]
pub(super) enum Event {
    Deliver {
        from: u8,
        to: u8,
        epoch: u64,
        attempt: u64,
        message: Message,
    },
    /// The request of a client arrives.
    Request {
        client: usize,
        number: u64,
        wish: Wish,
        of: u8,
    },
    /// The reply arrives at the client.
    ClientReply {
        client: usize,
        number: u64,
        outcome: OpOutcome<Fields>,
    },
    /// A client's request for the replica's value arrives.
    Look {
        client: usize,
        number: u64,
        of: u8,
    },
    /// The value arrives at the client.
    Seen {
        client: usize,
        number: u64,
        stand: ReplicaVersion,
        fields: Fields,
    },
    Timeout {
        client: usize,
        number: u64,
        tries: u32,
    },
    Begin {
        client: usize,
    },
    /// A coordinator continues after a lost round.
    Retry {
        server: u8,
        life: u64,
    },
    /// A timer of a server expires.
    Tick {
        server: u8,
    },
    /// A server learns a membership epoch.
    Learn {
        server: u8,
        epoch: u64,
    },
    Restart {
        server: u8,
        keeps: bool,
    },
    Fault,
}

pub(super) struct Server {
    /// Number of its replica, also after its replacement.
    pub(super) me: u8,
    pub(super) is_up: bool,
    pub(super) life: u64,
    pub(super) epoch: u64,
    pub(super) incarnation: Incarnation,
    pub(super) copy: InMemoryReplica<Value>,
    pub(super) coordinator: Coordinator<Fields>,
    pub(super) refill: Option<Rebuild<Value>>,
    /// Whether it is disconnected.
    pub(super) is_mute: bool,
    pub(super) is_deaf: bool,
}

pub(super) struct World {
    /// Number of replicas.
    pub(super) replicas: u8,
    pub(super) rng: Rng,
    pub(super) now_us: u64,
    pub(super) sequence: u64,
    pub(super) events: BinaryHeap<Reverse<(u64, u64)>>,
    pub(super) bodies: Vec<Option<Event>>,
    /// The replicas, and then the replaced servers that do not know it yet.
    pub(super) servers: Vec<Server>,
    pub(super) clients: Vec<Client>,
    pub(super) history: History,
    pub(super) epoch: u64,
    pub(super) last_incarnation: u16,
    /// One of so many messages is lost, and one of so many is repeated.
    pub(super) loses: u32,
    pub(super) doubles: u32,
    pub(super) delay_us: u64,
    /// Whether servers are replaced. Only some histories have replacements, because they prevent
    /// other events.
    pub(super) moves: bool,
    pub(super) healed: bool,
    /// Servers with faults that do not end.
    pub(super) broken: ReplicaSet,
    pub(super) tally: Tally,
}

/// Runs the history of a seed, and checks it for at most `timeout`. An error describes the failure,
/// and how to repeat it.
pub fn run(seed: u64, timeout: Duration) -> Result<Tally, String> {
    let mut world = World::new(seed);
    let ended = world.run().and_then(|()| world.history.check(timeout));
    ended.map_err(|wrong| format!("seed {seed}, at {} us: {wrong}", world.now_us))?;
    Ok(world.tally)
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = Rng::with_seed(seed);
        let replicas = if rng.u32(..4) == 0 { 5 } else { 3 };
        let server = |me: u8| {
            let incarnation = Incarnation(u16::from(me) + 1);
            let place = ReplicaGroup {
                me,
                replicas,
                incarnation,
            };
            let mut copy = InMemoryReplica::new(Register::new(Fields::default()));
            copy.begin_history();
            Server {
                me,
                is_up: true,
                life: 0,
                epoch: 0,
                incarnation,
                copy,
                coordinator: Coordinator::new(place, 0),
                refill: None,
                is_mute: false,
                is_deaf: false,
            }
        };
        let servers = (0..replicas).map(server).collect();
        let clients = (0..rng.u64(2..6))
            .map(|session| Client::new(session, WISHES))
            .collect();
        let (loses, doubles) = ([0, 50, 10][rng.usize(..3)], [0, 50, 8][rng.usize(..3)]);
        let delay_us = [300, 3000, 30_000][rng.usize(..3)];
        let moves = rng.u32(..3) == 0;
        World {
            replicas,
            rng,
            now_us: 0,
            sequence: 0,
            events: BinaryHeap::new(),
            bodies: Vec::new(),
            servers,
            clients,
            history: History::default(),
            epoch: 0,
            last_incarnation: u16::from(replicas),
            loses,
            doubles,
            delay_us,
            moves,
            healed: false,
            broken: ReplicaSet::default(),
            tally: Tally::default(),
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for client in 0..self.clients.len() {
            self.after(1000, Event::Begin { client });
        }
        for server in 0..self.replicas {
            self.after(10_000, Event::Tick { server });
        }
        self.after(100_000, Event::Fault);
        while !self.is_done() {
            let Some(Reverse((at, which))) = self.events.pop() else {
                return Err("nothing happens any more".into());
            };
            self.now_us = at;
            if self.now_us > FAULTY_US && !self.healed {
                self.heal();
            }
            if self.now_us > FAULTY_US + HEALED_US {
                return Err(format!(
                    "no end after it healed, but for {:?}: {:?}",
                    self.broken, self.clients
                ));
            }
            let event = self.bodies[which as usize]
                .take()
                .expect("an event happens once");
            self.happen(event);
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.clients
            .iter()
            .all(|client| client.left == 0 && client.asked.is_none())
    }

    pub(super) fn place(&self, server: u8) -> ReplicaGroup {
        let Server {
            me, incarnation, ..
        } = self.servers[usize::from(server)];
        ReplicaGroup {
            me,
            replicas: self.replicas,
            incarnation,
        }
    }

    pub(super) fn after(&mut self, us: u64, event: Event) {
        self.events.push(Reverse((self.now_us + us, self.sequence)));
        self.sequence += 1;
        self.bodies.push(Some(event));
    }

    /// A random duration, mostly a short one.
    fn while_us(&mut self) -> u64 {
        let max = if self.rng.u32(..20) == 0 {
            self.delay_us * 20
        } else {
            self.delay_us
        };
        self.rng.u64(10..max)
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Begin { client } => self.begin(client),
            Event::Request {
                client,
                number,
                wish,
                of,
            } => self.request(client, number, wish, of),
            Event::ClientReply {
                client,
                number,
                outcome,
            } => self.on_reply(client, number, outcome),
            Event::Look { client, number, of } => self.look(client, number, of),
            Event::Seen {
                client,
                number,
                stand,
                fields,
            } => self.seen(client, number, stand, fields),
            Event::Timeout {
                client,
                number,
                tries,
            } => self.timed_out(client, number, tries),
            Event::Deliver {
                from,
                to,
                epoch,
                attempt,
                message,
            } => self.deliver(from, to, epoch, attempt, message),
            Event::Retry { server, life } => {
                let at = &mut self.servers[usize::from(server)];
                if at.is_up && at.life == life {
                    at.coordinator.retry(&mut at.copy);
                    self.drive(server);
                }
            }
            Event::Tick { server } => self.tick(server),
            Event::Learn { server, epoch } => self.learn(server, epoch),
            Event::Restart { server, keeps } => self.restart(server, keeps),
            Event::Fault => self.fault(),
        }
    }

    // Clients.

    fn begin(&mut self, client: usize) {
        if self.clients[client].left == 0 {
            return;
        }
        // Mostly the home server.
        let of = if self.rng.u32(..4) == 0 {
            self.rng.u8(..self.replicas)
        } else {
            0
        };
        let (now, rng) = (self.now_us, &mut self.rng);
        self.clients[client].begin(now, of, rng);
        self.ask(client);
    }

    /// Sends the operation of a client to its next replica.
    fn ask(&mut self, client: usize) {
        let asked = self.clients[client].asked.expect("it has begun");
        let delay_us = self.while_us();
        let (number, wish, of, tries) = (asked.number, asked.wish, asked.of, asked.tries);
        if wish == Wish::Read && tries == 1 && self.clients[client].asks_all() {
            for next in 0..=self.replicas / 2 {
                let delay_us = self.while_us();
                self.after(
                    delay_us,
                    Event::Look {
                        client,
                        number,
                        of: (of + next) % self.replicas,
                    },
                );
            }
        } else if self.loses == 0 || self.rng.u32(..self.loses) > 0 {
            self.after(
                delay_us,
                Event::Request {
                    client,
                    number,
                    wish,
                    of,
                },
            );
        }
        let timeout_us = self.rng.u64(20_000..150_000);
        self.after(
            timeout_us,
            Event::Timeout {
                client,
                number,
                tries,
            },
        );
        self.tally.retries += u64::from(tries > 1);
    }

    /// The server that a client uses for a replica. The client may not know of a replacement yet.
    fn found(&mut self, of: u8) -> u8 {
        let mut before = (self.replicas..self.servers.len() as u8)
            .filter(|at| self.servers[usize::from(*at)].me == of);
        let before = before
            .next_back()
            .filter(|_| !self.healed && self.rng.u32(..4) == 0);
        before.unwrap_or(of)
    }

    fn look(&mut self, client: usize, number: u64, of: u8) {
        let of = self.found(of);
        let server = &self.servers[usize::from(of)];
        if server.is_up && !server.is_deaf && !server.is_mute && server.copy.votes() {
            let stand = ReplicaVersion {
                epoch: server.epoch,
                accepted: server.copy.accepted(),
            };
            let fields = server.copy.value().object().clone();
            let delay_us = self.while_us();
            self.after(
                delay_us,
                Event::Seen {
                    client,
                    number,
                    stand,
                    fields,
                },
            );
        }
    }

    fn seen(&mut self, client: usize, number: u64, stand: ReplicaVersion, fields: Fields) {
        match self.clients[client].seen(self.replicas, number, stand, fields) {
            None => {}
            Some(Some(fields)) => {
                self.tally.one_round += 1;
                self.end(client, Some(Told::Holds(fields)));
            }
            // The replicas differ, so a coordinator must read.
            Some(None) => self.ask(client),
        }
    }

    fn request(&mut self, client: usize, number: u64, wish: Wish, of: u8) {
        let id = self.clients[client].id(number);
        let of = self.found(of);
        let server = &mut self.servers[usize::from(of)];
        if !server.is_up || server.is_deaf {
            return;
        }
        let ticket = ((client as u64) << 32) | number;
        match wish {
            Wish::Read => server.coordinator.read(&mut server.copy, ticket),
            _ => server.coordinator.write(&mut server.copy, ticket, id, wish),
        }
        self.drive(of);
    }

    fn on_reply(&mut self, client: usize, number: u64, outcome: OpOutcome<Fields>) {
        match self.clients[client].told(number, outcome) {
            None => {}
            Some(Ok(told)) => self.end(client, Some(told)),
            Some(Err(Next::GiveUp)) => self.end(client, None),
            Some(Err(Next::Drop)) => {
                self.clients[client].asked = None;
                self.after(1000, Event::Begin { client });
            }
            Some(Err(Next::Ask(_))) => self.ask(client),
        }
    }

    fn timed_out(&mut self, client: usize, number: u64, tries: u32) {
        let replicas = self.replicas;
        if !matches!(&self.clients[client].asked, Some(asked) if asked.number == number && asked.tries == tries)
        {
            return;
        }
        let may_give_up = self.tally.unknown < MAX_UNKNOWN;
        match self.clients[client].timed_out(replicas, may_give_up) {
            Next::Ask(_) => self.ask(client),
            Next::GiveUp | Next::Drop => self.end(client, None),
        }
    }

    fn end(&mut self, client: usize, told: Option<Told>) {
        let asked = self.clients[client]
            .asked
            .take()
            .expect("what ends has begun");
        let is_known = told.is_some();
        self.tally.replies += u64::from(is_known);
        self.tally.unknown += u64::from(!is_known);
        // A read with an unknown outcome has no meaning.
        if is_known || asked.wish != Wish::Read {
            self.history
                .saw(client, asked.asked_at, self.now_us, asked.wish, told);
        }
        let pause_us = if self.healed {
            1000
        } else {
            self.rng.u64(100..200_000)
        };
        self.after(pause_us, Event::Begin { client });
    }

    // Servers.

    /// Executes the actions of a coordinator.
    pub(super) fn drive(&mut self, me: u8) {
        let at = usize::from(me);
        let effects: Vec<_> = self.servers[at].coordinator.take_actions().collect();
        for effect in effects {
            match effect {
                CoordinatorAction::Send { to, attempt, ask } => {
                    for to in to.iter() {
                        self.send(me, to, attempt, Message::Ask(ask.clone()));
                    }
                }
                CoordinatorAction::Done(ticket, outcome) => {
                    let (client, number) = ((ticket >> 32) as usize, ticket & u64::from(u32::MAX));
                    let delay_us = self.while_us();
                    if !self.servers[at].is_mute
                        && (self.loses == 0 || self.rng.u32(..self.loses) > 0)
                    {
                        self.after(
                            delay_us,
                            Event::ClientReply {
                                client,
                                number,
                                outcome,
                            },
                        );
                    }
                }
                CoordinatorAction::BackOff => {
                    self.tally.lost_rounds += 1;
                    let (life, pause_us) = (self.servers[at].life, self.rng.u64(100..20_000));
                    self.after(pause_us, Event::Retry { server: me, life });
                }
            }
        }
        let place = self.place(me);
        let coordinator = &mut self.servers[at].coordinator;
        if coordinator.is_idle() {
            // Real servers keep no more state of an idle coordinator.
            let (attempt, leads) = (coordinator.attempt() + 1, coordinator.can_skip_prepare());
            coordinator.begin(place, attempt, leads);
        }
    }

    fn send(&mut self, from: u8, to: u8, attempt: u64, message: Message) {
        let server = &self.servers[usize::from(from)];
        if server.is_mute || self.loses > 0 && self.rng.u32(..self.loses) == 0 {
            return;
        }
        let (epoch, from) = (server.epoch, server.me);
        let copies = 1 + u32::from(self.doubles > 0 && self.rng.u32(..self.doubles) == 0);
        for _ in 0..copies {
            let delay_us = self.while_us();
            self.after(
                delay_us,
                Event::Deliver {
                    from,
                    to,
                    epoch,
                    attempt,
                    message: message.clone(),
                },
            );
        }
    }

    fn deliver(&mut self, from: u8, to: u8, epoch: u64, attempt: u64, message: Message) {
        let is_for = |server: &Server| {
            let is_of_now = server.epoch == epoch || mutant::active() == Mutant::AnyEpoch;
            server.me == to && server.is_up && !server.is_deaf && is_of_now
        };
        let all =
            (0..self.servers.len() as u8).filter(|at| is_for(&self.servers[usize::from(*at)]));
        for at in all.collect::<Vec<u8>>() {
            self.hear(at, from, attempt, message.clone());
        }
    }

    fn hear(&mut self, at: u8, from: u8, attempt: u64, message: Message) {
        let server = &mut self.servers[usize::from(at)];
        match message {
            Message::Ask(ask) => {
                if let Some(reply) = handle(&mut server.copy, ask) {
                    self.send(at, from, attempt, Message::Reply(reply));
                }
            }
            Message::Reply(reply @ mcomp_quorum::ReplicaReply::State(..)) => {
                if let Some(refill) = &mut server.refill
                    && refill.on_reply(&mut server.copy, from, reply)
                {
                    server.refill = None;
                    self.tally.refills += 1;
                }
            }
            Message::Reply(reply) => {
                server
                    .coordinator
                    .on_reply(&mut server.copy, from, attempt, reply);
                self.drive(at);
            }
        }
    }

    fn tick(&mut self, me: u8) {
        let place = self.place(me);
        let pause_us = self.rng.u64(10_000..40_000);
        self.after(pause_us, Event::Tick { server: me });
        let server = &mut self.servers[usize::from(me)];
        if !server.is_up {
            return;
        }
        server.coordinator.resend(&mut server.copy);
        if server.refill.is_some() {
            for to in place.others().iter() {
                self.send(me, to, 0, Message::Ask(ReplicaRequest::GetState));
            }
        }
        self.drive(me);
    }

    fn learn(&mut self, me: u8, epoch: u64) {
        let place = self.place(me);
        let server = &mut self.servers[usize::from(me)];
        if !server.is_up || server.epoch >= epoch {
            return;
        }
        if me >= self.replicas {
            // It was replaced.
            server.is_up = false;
            return;
        }
        server.epoch = epoch;
        server.coordinator.on_epoch_change();
        server.refill = (!server.copy.votes()).then(|| Rebuild::new(place));
        self.drive(me);
    }
}
