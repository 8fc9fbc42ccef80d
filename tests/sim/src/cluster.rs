//! The cluster and its events.

mod faults;
mod links;
mod operator;
mod tally;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fastrand::Rng;
use mcomp_consensus::{
    CommittedBatch, Compaction, Node, NodeConfig, PeerMessage, PersistBatch, RaftPeer, Recovered,
    TICK_MS,
};
use mcomp_wire::Space;
use mcomp_wire::members::{MemberState, ServerLocation, ServerRecord};
use mcomp_wire::meta::{CommandRequest, MembersReport, Owner};
use mcomp_wire::recover::LogReport;

use crate::client::Client;
use crate::disk::Disk;
use crate::network::Link;
use crate::oracle::{CLOCK_ERROR, Oracle, ensure};
use operator::Operator;
pub use tally::Tally;

/// State of the cluster at the end of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// All faults end.
    Safety,
    /// The faults of a majority end. The others continue.
    Liveness,
}

/// Duration of the faults, without and with changes of the servers.
const FAULTY_MS: [u64; 2] = [6000, 20_000];
/// Maximum number of servers, and of machines.
const MAX_SERVERS: u32 = 9;
const MAX_MACHINES: usize = 14;
/// Maximum time until everything works after the faults: elections, and the expiry of all leases
/// and sessions.
const HEALED_MS: u64 = 60_000;

/// A machine, with the process of a server.
#[derive(Debug, Default)]
struct Server {
    id: u32,
    location: ServerLocation,
    /// The newest list that it has, from its log or from a seed. Until then, the servers of its
    /// mcomp.cfg.
    list: MembersReport,
    /// Whether its memory has followed a log.
    has_run: bool,
    /// Whether it was replaced or removed, or is dead. Only the operator starts it again.
    has_ended: bool,
    /// Whether it has failed with its disk, and the operator tries to remove it instead of
    /// repairing it.
    is_dead: bool,
    /// Time of the last [`Event::Due`] that was scheduled.
    woken_at_ms: u64,
    frozen_until_ms: u64,
    node: Option<Node>,
    disk: Disk,
    /// Counts restarts. Events of earlier runs are dropped.
    life: u64,
    inbox: VecDeque<Input>,
    /// The write in progress.
    writing: Option<PersistBatch>,
    /// Its clock: the present time, and its speed.
    clock: (f64, f64),
    disk_ms: u64,
    is_broken: bool,
}

#[derive(Clone, Debug)]
enum Input {
    Tick,
    Due,
    Message(RaftPeer, PeerMessage),
    Connected(String, RaftPeer),
    Disconnected(String, RaftPeer),
    Heard(u64),
    Leave(u64),
    Bootstrap(Vec<LogReport>),
    Submit(CommandRequest),
    Read(u64),
}

#[derive(Clone, Debug)]
enum Event {
    Tick {
        server: usize,
        life: u64,
    },
    Due {
        server: usize,
        life: u64,
    },
    Deliver {
        from: usize,
        to: usize,
        sender: RaftPeer,
        connection: u64,
        life: u64,
        bytes: Vec<u8>,
    },
    Written {
        server: usize,
        life: u64,
    },
    Client(usize),
    Fault,
    Operator,
}

struct Cluster {
    mode: Mode,
    rng: Rng,
    now_ms: u64,
    /// The future events by their time, and by their number among all events.
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    servers: Vec<Server>,
    links: Vec<Vec<Link>>,
    clients: Vec<Client>,
    /// For each client, the servers that have received its present command.
    asked: Vec<Vec<usize>>,
    /// Last acknowledged index at the start of each read.
    reads: Vec<u64>,
    oracle: Oracle,
    tally: Tally,
    healed: bool,
    leader: Option<usize>,
    faulty_ms: u64,
    /// The newest list of any server.
    list: MembersReport,
    /// Machines that have lost a disk since the cluster was last ready.
    damaged: BTreeSet<usize>,
    /// Fewest servers that the cluster has had since then, or may get.
    fewest_servers: u32,
    /// Whether any number of disks may be lost. The operator recovers the metadata then.
    has_disasters: bool,
    /// Whether a Join decides a move, as with replicas. Otherwise a DecideMove does.
    moves_by_join: bool,
    operator: Operator,
}

/// Runs the history of a seed. An error describes the failure, and how to repeat it.
pub fn run(seed: u64, mode: Mode) -> Result<Tally, String> {
    Cluster::new(seed, mode, false).run_seed(seed)
}

/// Like [`run`], with up to nine servers that are added, moved and removed, and with recoveries in
/// each fourth history.
pub fn run_with_changes(seed: u64, mode: Mode) -> Result<Tally, String> {
    Cluster::new(seed, mode, true).run_seed(seed)
}

impl Cluster {
    fn new(seed: u64, mode: Mode, has_changes: bool) -> Cluster {
        let mut rng = Rng::with_seed(seed);
        let sizes: &[u32] = if has_changes {
            &[1, 2, 3, 3, 3, 4, 4, 5, 5, 6, 7, 9]
        } else {
            &[1, 3, 3, 3, 4, 5]
        };
        let n = sizes[rng.usize(..sizes.len())];
        let clients = 1 + rng.usize(..4);
        // Only some histories have restores, because a restore ends everything else.
        let restores = seed.is_multiple_of(4);
        let mut cluster = Cluster {
            mode,
            now_ms: 0,
            events: BTreeMap::new(),
            scheduled: 0,
            servers: Vec::new(),
            links: vec![vec![Link::new(); MAX_MACHINES]; MAX_MACHINES],
            clients: (0..clients).map(|_| Client::new(restores)).collect(),
            asked: vec![Vec::new(); clients],
            reads: Vec::new(),
            oracle: Oracle::default(),
            tally: Tally::default(),
            healed: false,
            leader: None,
            faulty_ms: FAULTY_MS[usize::from(has_changes)],
            list: MembersReport::default(),
            damaged: BTreeSet::new(),
            fewest_servers: n,
            has_disasters: has_changes && rng.u32(..4) == 0,
            moves_by_join: has_changes && rng.bool(),
            operator: Operator::default(),
            rng,
        };
        for id in 0..n {
            let at = cluster.add_machine(id);
            let location = cluster.servers[at].location.clone();
            cluster.list.servers.push(ServerRecord {
                location,
                ..Default::default()
            });
        }
        for at in 0..n as usize {
            cluster.start(at);
        }
        if has_changes {
            cluster.at(500, Event::Operator);
        }
        for client in 0..clients {
            cluster.at(client as u64, Event::Client(client));
        }
        cluster.at(200, Event::Fault);
        cluster
    }

    /// Adds a machine for server `id` in one of three zones, without a process.
    fn add_machine(&mut self, id: u32) -> usize {
        let (at, zone) = (self.servers.len(), format!("zone{}", self.rng.u32(..3)));
        let location = ServerLocation {
            zone,
            ..ServerLocation::at(&format!("machine{at}:1"))
        };
        let clock = (
            self.rng.f64() * 1e6,
            1.0 + (self.rng.f64() * 2.0 - 1.0) * CLOCK_ERROR,
        );
        self.servers.push(Server {
            id,
            location,
            clock,
            disk_ms: 1,
            ..Server::default()
        });
        at
    }

    fn run_seed(&mut self, seed: u64) -> Result<Tally, String> {
        self.run().map_err(|wrong| {
            format!(
                "seed {seed}, {:?}, at {} ms: {wrong}",
                self.mode, self.now_ms
            )
        })
    }

    fn at(&mut self, in_ms: u64, event: Event) {
        self.events
            .insert((self.now_ms + in_ms, self.scheduled), event);
        self.scheduled += 1;
    }

    fn run(&mut self) -> Result<Tally, String> {
        while let Some(((at_ms, _), event)) = self.events.pop_first() {
            self.now_ms = self.now_ms.max(at_ms);
            if !self.healed && self.now_ms >= self.faulty_ms {
                self.heal();
            }
            self.happen(event)?;
            if self.healed && self.is_quiet() {
                return self.end();
            }
            ensure(self.now_ms < self.faulty_ms + HEALED_MS, || self.describe())?;
        }
        Err("nothing happens any more".to_owned())
    }

    fn describe(&self) -> String {
        let describe = |server: &Server| {
            let (address, voters) = (
                &server.location.address,
                server.node.as_ref().map(Node::voters),
            );
            format!(
                "{address}, broken: {}, {:?}, {voters:?}",
                server.is_broken, server.node
            )
        };
        let servers: Vec<String> = self.servers.iter().map(describe).collect();
        format!(
            "it is stuck: {servers:#?}, {:?}, {:?}",
            self.list, self.clients
        )
    }

    fn happen(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Tick { server, life } if self.lives(server, life) => {
                // A slow clock ticks later.
                let tick_ms = (TICK_MS as f64 / self.servers[server].clock.1) as u64;
                self.at(tick_ms, Event::Tick { server, life });
                if self.is_awake(server) {
                    self.renew_links(server);
                    self.input(server, Input::Tick)?;
                    self.act_as_server(server)?;
                }
            }
            Event::Due { server, life } if self.lives(server, life) => {
                self.input(server, Input::Due)?
            }
            Event::Deliver {
                from,
                to,
                sender,
                connection,
                life,
                bytes,
            } => {
                let link = &self.links[from][to];
                if link.connection == connection && !link.weather.cut && self.lives(to, life) {
                    let message = PeerMessage::decode(&bytes, sender, self.servers[to].id)
                        .map_err(|e| e.to_string())?;
                    self.input(to, Input::Message(sender, message))?;
                }
            }
            Event::Written { server, life } if self.lives(server, life) => self.written(server)?,
            Event::Client(client) => self.client(client)?,
            Event::Fault => self.fault(),
            Event::Operator => self.operate()?,
            _ => {}
        }
        Ok(())
    }

    fn lives(&self, server: usize, life: u64) -> bool {
        self.servers[server].node.is_some() && self.servers[server].life == life
    }

    fn is_awake(&self, at: usize) -> bool {
        self.servers[at].node.is_some() && self.servers[at].frozen_until_ms <= self.now_ms
    }

    /// Messages wait while the disk writes, and while the process is frozen.
    fn input(&mut self, server: usize, input: Input) -> Result<(), String> {
        self.servers[server].inbox.push_back(input);
        self.work(server)
    }

    fn work(&mut self, at: usize) -> Result<(), String> {
        while self.servers[at].writing.is_none() && self.is_awake(at) {
            let local_ms = self.local_ms(at);
            let server = &mut self.servers[at];
            let node = server.node.as_mut().expect("it lives");
            node.set_time(local_ms);
            while let Some(input) = server.inbox.pop_front() {
                match input {
                    Input::Tick => node.tick(),
                    Input::Due => node.propose_expiry(),
                    Input::Message(from, message) => {
                        node.receive(from, message).map_err(|e| e.to_string())?
                    }
                    Input::Connected(address, peer) => node.connected(&address, peer),
                    Input::Disconnected(address, peer) => node.disconnected(&address, peer),
                    Input::Heard(log_number) => node.hear_of_log(log_number),
                    Input::Leave(log_number) => node.leave_log(log_number),
                    // The operator begins again after a failure.
                    Input::Bootstrap(reports) => drop(node.recover(self.now_ms, &reports)),
                    Input::Submit(ask) => node.submit(ask),
                    Input::Read(read) => node.read(read),
                }
            }
            let Some(ready) = node.ready() else { break };
            let (life, disk_ms) = (server.life, server.disk_ms);
            let is_slow = !ready.persist.is_empty() && disk_ms > 0;
            server.writing = Some(ready.persist);
            let agreed = node.apply_committed().map_err(|error| error.to_string())?;
            self.send(at, ready.send);
            self.hear(at, &agreed)?;
            if is_slow {
                self.at(disk_ms, Event::Written { server: at, life });
                return Ok(());
            }
            self.written(at)?;
        }
        self.wait_for_due(at);
        Ok(())
    }

    /// Wakes a leader for a deadline before its next tick. Each wake-up schedules the next one, so
    /// a second one for the same time would never end.
    fn wait_for_due(&mut self, at: usize) {
        let Some(due_ms) = self.servers[at]
            .node
            .as_ref()
            .and_then(Node::next_expiry_local_ms)
        else {
            return;
        };
        let in_ms = due_ms.saturating_sub(self.local_ms(at)).max(1);
        let server = &mut self.servers[at];
        if in_ms < TICK_MS && server.woken_at_ms != self.now_ms + in_ms {
            server.woken_at_ms = self.now_ms + in_ms;
            self.at(
                in_ms,
                Event::Due {
                    server: at,
                    life: self.servers[at].life,
                },
            );
        }
    }

    fn written(&mut self, at: usize) -> Result<(), String> {
        let local_ms = self.local_ms(at);
        let server = &mut self.servers[at];
        server
            .disk
            .write(server.writing.take().expect("it was writing"));
        let node = server.node.as_mut().expect("it lives");
        node.set_time(local_ms);
        let advanced = node.advance().map_err(|error| error.to_string())?;
        self.oracle.look_at(node)?;
        if node.leads() && self.leader != Some(at) {
            self.leader = Some(at);
            self.tally.leaders += 1;
        }
        server.has_run |= node.state().index() > 1;
        let list = node.state().members();
        if list.position > server.list.position {
            server.list = list.clone();
        }
        if list.position > self.list.position {
            let list = list.clone();
            self.count_changes(&list);
            self.list = list;
        }
        self.note_if_ready(at);
        self.tally.images += u64::from(advanced.is_new_state);
        self.hear(at, &advanced)?;
        self.send(at, advanced.send);
        self.work(at)
    }

    fn hear(&mut self, at: usize, advanced: &CommittedBatch) -> Result<(), String> {
        for (ticket, told) in &advanced.replies {
            // Clients use the number of a command as its nonce.
            if ticket.nonce != ticket.number {
                self.operator.told(*ticket, told);
                continue;
            }
            self.oracle.told(*ticket, told)?;
            let asker = self
                .clients
                .iter()
                .position(|client| client.ticket() == Some(*ticket));
            if let Some(client) = asker.filter(|client| self.asked[*client].contains(&at)) {
                self.clients[client].told(told, &mut self.oracle)?;
                self.asked[client].clear();
                self.tally.replies += 1;
            }
        }
        for (index, effect) in &advanced.effects {
            self.oracle.effect(*index, effect, self.now_ms)?;
        }
        let index = self.servers[at]
            .node
            .as_ref()
            .expect("it lives")
            .state()
            .index();
        for read in &advanced.readable {
            let acknowledged = self.reads[*read as usize];
            ensure(index >= acknowledged, || {
                format!("a read found {index}, and {acknowledged} was acknowledged")
            })?;
            self.tally.reads += 1;
        }
        Ok(())
    }

    fn client(&mut self, client: usize) -> Result<(), String> {
        let in_ms = self.rng.u64(5..150);
        self.at(in_ms, Event::Client(client));
        let at = self.rng.usize(..self.servers.len());
        if self.servers[at].node.is_none() {
            return Ok(());
        }
        if self.rng.u32(..4) == 0 {
            self.reads.push(self.oracle.acknowledged);
            return self.input(at, Input::Read(self.reads.len() as u64 - 1));
        }
        let Some(ask) = self.clients[client].ask(self.now_ms, &mut self.rng, &mut self.oracle)
        else {
            return Ok(());
        };
        if !self.asked[client].contains(&at) {
            self.asked[client].push(at);
        }
        self.input(at, Input::Submit(ask))
    }

    fn local_ms(&self, at: usize) -> u64 {
        let (offset, rate) = self.servers[at].clock;
        (offset + self.now_ms as f64 * rate) as u64
    }

    /// Starts the process of a machine. Its mcomp.cfg has the present servers, and itself.
    fn start(&mut self, at: usize) {
        let mut random = Rng::with_seed(self.rng.u64(..));
        let server = &mut self.servers[at];
        let mut records = self.list.servers.clone();
        let own = ServerRecord {
            location: server.location.clone(),
            ..ServerRecord::default()
        };
        records.resize(records.len().max(server.id as usize + 1), own.clone());
        records[server.id as usize] = own;
        let listed: Vec<ServerLocation> = records
            .iter()
            .map(|record| record.location.clone())
            .collect();
        let space = Space::new(64 << 10, listed.len() as u32).expect("a small space");
        let compaction = Compaction {
            log_bytes: 3000,
            kept_entries: 5,
        };
        let settings = NodeConfig {
            id: server.id,
            space,
            listed,
            replicas: 1,
            spread: false,
            compaction,
            unix_ms: 0,
        };
        // The only server of its mcomp.cfg would found another cluster.
        let is_alone = records.len() == 1 && self.list.position.log_number > 0;
        let recovered = Recovered {
            is_lost: server.has_run || is_alone,
            ..server.disk.content()
        };
        let node = Node::new(settings, recovered, Box::new(move || random.u128(..)));
        let node = node.expect("what a node has written it can read");
        server.list = node.state().members().clone();
        if server.list.servers.is_empty() {
            server.list.servers = records;
        }
        (server.node, server.life, server.frozen_until_ms) = (Some(node), server.life + 1, 0);
        let life = server.life;
        for link in self.links[at].iter_mut() {
            link.ends = None;
        }
        let in_ms = self.rng.u64(0..TICK_MS);
        self.at(in_ms, Event::Tick { server: at, life });
    }

    /// The machine at an address.
    fn machine_at(&self, address: &str) -> usize {
        self.servers
            .iter()
            .position(|server| server.location.address == address)
            .expect("a machine")
    }

    /// The nodes of the present servers, except for broken ones.
    fn healthy(&self) -> impl Iterator<Item = &Node> {
        let present = self
            .list
            .servers
            .iter()
            .map(|record| &self.servers[self.machine_at(&record.location.address)]);
        present
            .filter(|server| !server.is_broken)
            .filter_map(|server| server.node.as_ref())
    }

    /// Whether all clients have freed their allocations, everything has expired, and all servers
    /// know it.
    fn is_quiet(&self) -> bool {
        if !self.clients.iter().all(Client::is_done) {
            return false;
        }
        let healthy = || self.healthy();
        let Some(index) = healthy().map(|node| node.state().index()).max() else {
            return false;
        };
        let is_at_rest =
            |node: &Node| node.state().index() == index && node.state().next_expiry_ms().is_none();
        // A leader with faults may remain the leader, and leave another server without entries.
        let rest = match self.mode {
            Mode::Safety => {
                let is_settled = self
                    .list
                    .processes()
                    .all(|(_, member_state, _)| member_state == MemberState::Present)
                    && self.list.open_removal().is_none();
                let is_complete =
                    healthy().filter(|node| node.is_ready()).count() == self.list.servers.len();
                is_settled && is_complete && healthy().all(is_at_rest)
            }
            Mode::Liveness => healthy().any(is_at_rest),
        };
        // Servers that have just restarted do not know yet which entries are committed.
        rest && index >= self.oracle.certain()
    }

    fn end(&mut self) -> Result<Tally, String> {
        let mut images = Vec::new();
        for node in self.healthy().filter(|node| node.has_log()) {
            node.state().assert_invariants();
            images.push((node.state().index(), node.state().encode()));
        }
        images.sort_unstable();
        let differ = images
            .windows(2)
            .any(|pair| pair[0].0 == pair[1].0 && pair[0].1 != pair[1].1);
        ensure(!differ, || "servers have come to different states".into())?;
        let newest = self
            .healthy()
            .max_by_key(|node| node.state().index())
            .expect("a healthy server");
        let left: Vec<_> = newest.state().all_allocations().collect();
        let leaked = left.iter().find(|allocation| {
            matches!(allocation.owner, Owner::Session(_)) || allocation.lease.is_some()
        });
        ensure(leaked.is_none(), || format!("leaked: {leaked:?}"))?;
        self.oracle.found(left.iter())?;
        let replied = self
            .clients
            .iter()
            .map(|client| client.replied)
            .sum::<u64>();
        ensure(replied == self.tally.replies, || {
            "replies are missing".to_owned()
        })?;
        self.tally.restores = self.oracle.resets;
        Ok(self.tally)
    }
}
