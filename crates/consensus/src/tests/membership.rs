//! Clusters whose servers are moved or added, while others die or lose their disks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};

use mcomp_meta::CommandKey;
use mcomp_meta::mutant::{self, Mutant};
use mcomp_wire::meta::{AllocationSpec, Command, CommandRequest, CommandResult};
use mcomp_wire::{ClusterSize, Space};
use uuid::Uuid;

use crate::{Compaction, Node, NodeConfig, PeerMessage, PersistBatch, RaftPeer, Recovered, TICK_MS};

/// A machine with a disk, and the process of a server if it is running.
struct Machine {
    server: u32,
    /// Number of servers in its mcomp.cfg.
    listed: u32,
    node: Option<Node>,
    disk: Recovered,
}

/// Machines, and the network between them.
struct Cluster {
    /// Number of servers at the start.
    first: u32,
    machines: Vec<Machine>,
    at: BTreeMap<RaftPeer, usize>,
    now_ms: u64,
    compaction: Compaction,
    number: u64,
    replies: BTreeMap<CommandKey, CommandResult>,
}

impl Cluster {
    fn new(compaction: Compaction) -> Cluster {
        Cluster::of(3, compaction)
    }

    fn of(first: u32, compaction: Compaction) -> Cluster {
        let at = (0..first).map(|server| (RaftPeer::first(server), server as usize)).collect();
        let mut cluster =
            Cluster { first, machines: Vec::new(), at, now_ms: 1000, compaction, number: 0, replies: BTreeMap::new() };
        for server in 0..first {
            cluster.add(server);
        }
        for to in 0..first {
            for from in (0..first).filter(|from| *from != to) {
                cluster.node(to as usize).connected(RaftPeer::first(from));
            }
        }
        cluster.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        (0..first)
            .for_each(|server| cluster.execute_at(Some(server as usize), join(server, u128::from(server) + 1, 0)));
        cluster
    }

    /// Adds a machine that runs a server.
    fn add(&mut self, server: u32) -> usize {
        let at = self.machines.len();
        let listed = self.first.max(1 + server);
        self.machines.push(Machine { server, listed, node: None, disk: Recovered::default() });
        self.start(at);
        at
    }

    fn start(&mut self, at: usize) {
        let Machine { server, listed, disk, .. } = &self.machines[at];
        let space = Space::new(4096, *listed).unwrap();
        let config = NodeConfig { id: *server, space, spread: false, compaction: self.compaction, unix_ms: 0 };
        let mut number = at as u128 * 1_000_003 + u128::from(self.now_ms);
        let random = move || {
            number = number.wrapping_mul(0x5851_f42d_4c95_7f2d_1405_7b7e_f767_814f).wrapping_add(1);
            number >> 64
        };
        let mut node = Node::new(config, disk.clone(), Box::new(random)).unwrap();
        node.set_time(self.now_ms);
        self.machines[at].node = Some(node);
    }

    fn kill(&mut self, at: usize) {
        self.machines[at].node = None;
    }

    fn node(&mut self, at: usize) -> &mut Node {
        self.machines[at].node.as_mut().expect("the machine runs")
    }

    fn leader(&self) -> Option<usize> {
        self.machines.iter().position(|machine| machine.node.as_ref().is_some_and(Node::leads))
    }

    /// Advances the time by one tick, and delivers all messages.
    fn step(&mut self) {
        self.now_ms += TICK_MS;
        for machine in &mut self.machines {
            if let Some(node) = &mut machine.node {
                node.set_time(self.now_ms);
                node.tick();
            }
        }
        let mut messages = VecDeque::new();
        for _ in 0..MAX_MESSAGES {
            for machine in &mut self.machines {
                let Some(node) = &mut machine.node else { continue };
                while let Some(ready) = node.ready() {
                    store(&mut machine.disk, ready.persist);
                    let batch = node.advance().unwrap();
                    let execute =
                        batch.replies.into_iter().filter_map(|(ticket, replies)| Some((ticket, replies.ok()?.result)));
                    self.replies.extend(execute);
                    let sent = ready.send.into_iter().chain(batch.send);
                    messages.extend(sent.map(|(to, message)| (node.peer(), to, message.encode())));
                }
            }
            let Some((from, to, bytes)) = messages.pop_front() else { return };
            if from.server == to.server {
                // Each of the two has an mcomp.cfg in which the server's address is its own.
                continue;
            }
            let Some(machine) = self.at.get(&to).map(|at| &mut self.machines[*at]) else { continue };
            let Some(node) = &mut machine.node else { continue };
            let message = PeerMessage::decode(&bytes, from, to.server).unwrap();
            node.receive(from, message).unwrap();
        }
        panic!("the messages do not end");
    }

    fn wait_until(&mut self, description: &str, mut condition: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..300 {
            if condition(self) {
                return;
            }
            self.step();
        }
        panic!("timeout after 30 seconds: {description}");
    }

    /// Executes a command in a new session, and resends it until there is a reply.
    fn execute(&mut self, command: Command) {
        self.execute_at(None, command);
    }

    /// Like [`Cluster::execute`], but sends the command to one machine instead of the leader.
    fn execute_at(&mut self, at: Option<usize>, command: Command) {
        self.number += 1;
        let open = Command::OpenSession { token: Uuid::from_u128(self.number.into()), ttl_ms: 10_000 };
        let CommandResult::Session { id, .. } = self.send(None, Uuid::nil(), open) else {
            panic!("the reply is not a session")
        };
        self.send(at, id, command);
    }

    fn send(&mut self, at: Option<usize>, session: Uuid, command: Command) -> CommandResult {
        let request = CommandRequest { session, number: 1, acked_up_to: 0, command, nonce: 0 };
        let ticket = CommandKey::of(&request);
        self.wait_until(&format!("{:?} has a reply", request.command), |cluster| {
            if let Some(at) = at.or(cluster.leader()) {
                cluster.node(at).submit(request.clone());
                cluster.step();
            }
            cluster.replies.contains_key(&ticket)
        });
        self.replies[&ticket].clone()
    }

    /// The voters, if all running voters agree on them and no change is in progress.
    fn voters(&mut self) -> Option<BTreeSet<RaftPeer>> {
        let seen = self.machines.iter().filter_map(|machine| {
            let voters = machine.node.as_ref()?.voters();
            let ids =
                |ids: &[u64]| ids.iter().filter_map(|id| RaftPeer::of_raft_id(*id)).collect::<BTreeSet<RaftPeer>>();
            let own = machine.node.as_ref()?.peer();
            ids(&voters.voters).contains(&own).then(|| (ids(&voters.voters), voters.outgoing.is_empty()))
        });
        let seen: BTreeSet<_> = seen.collect();
        match seen.into_iter().collect::<Vec<_>>().as_slice() {
            [(voters, true)] => Some(voters.clone()),
            _ => None,
        }
    }

    /// Moves a server to a new machine. The test connects it to the network, as the server's connections would.
    fn replace(&mut self, server: u32, address_version: u16) -> usize {
        self.execute(Command::Move {
            server,
            address: Some(format!("h:{}", 100 * server + u32::from(address_version))),
        });
        let (peer, at) = (RaftPeer { server, address_version }, self.add(server));
        self.at.insert(peer, at);
        self.wait_until("the new machine has the log", |cluster| {
            cluster.node(at).peer() == peer && cluster.node(at).state().members().next(server).is_some()
        });
        self.execute_at(Some(at), join(server, u128::from(address_version) * 100, address_version));
        let expected = self.expected_voters();
        self.wait_until("the vote has passed", |cluster| cluster.voters().as_ref() == Some(&expected));
        at
    }

    /// Adds a server step by step. With `kills`, the leader is killed before each step and restarted later.
    fn grow(&mut self, kills: bool) -> usize {
        let server = self.machines.len() as u32;
        let at = self.add(server);
        self.at.insert(RaftPeer::first(server), at);
        let epoch = self.epoch();
        self.execute(Command::AddServer { server, address: "h:9".into(), replicas: 3, epoch });
        for (step, receiver) in [(1, server), (2, 0)] {
            if kills {
                let leader = self.leader().expect("there is one");
                self.kill(leader);
                self.wait_until("another one leads", |cluster| cluster.leader().is_some());
                self.start(leader);
            }
            let memory = self.memory_of(receiver).unwrap_or_else(|| {
                self.execute_at(None, join(receiver, u128::from(receiver) + 1, 0));
                self.memory_of(receiver).expect("it has joined")
            });
            let shape = ClusterSize { n: server, step };
            self.wait_until("the step has begun", |cluster| cluster.shape() == Some(shape));
            let epoch = self.epoch();
            self.execute(Command::CopiesReceived { server: receiver, memory, shape, replicas: 3, epoch });
        }
        let expected = self.expected_voters();
        self.wait_until("it votes", |cluster| cluster.voters().as_ref() == Some(&expected));
        at
    }

    /// The memory of a server, as the leader knows it.
    fn memory_of(&mut self, server: u32) -> Option<Uuid> {
        self.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        let leader = self.leader().expect("there is one");
        self.node(leader).state().members().members.get(&server).map(|member| member.memory)
    }

    fn epoch(&mut self) -> u64 {
        self.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        let leader = self.leader().expect("there is one");
        self.node(leader).state().members().epoch
    }

    fn shape(&mut self) -> Option<ClusterSize> {
        let leader = self.leader()?;
        Some(self.node(leader).state().members().shape)
    }

    /// Waits until all running machines have the same state.
    fn wait_for_equal_states(&mut self) {
        self.wait_until("all states are equal", |cluster| {
            let states = cluster.machines.iter().filter_map(|machine| Some(machine.node.as_ref()?.state().encode()));
            states.collect::<BTreeSet<_>>().len() == 1
        });
    }

    fn expected_voters(&mut self) -> BTreeSet<RaftPeer> {
        let leader = self.leader().expect("there is a leader");
        let members = self.node(leader).state().members().clone();
        (0..members.shape.servers())
            .map(|server| RaftPeer { server, address_version: members.address_version(server) })
            .collect()
    }
}

fn join(server: u32, memory: u128, address_version: u16) -> Command {
    Command::Join {
        server,
        memory: Uuid::from_u128(memory),
        address_version,
        address: format!("first:{}", 1 + server),
        epoch: 0,
    }
}

fn store(disk: &mut Recovered, persist: PersistBatch) {
    if let Some(snapshot) = persist.snapshot {
        match persist.forget_up_to {
            Some(up_to) => disk.entries.retain(|entry| entry.index > up_to),
            None => disk.entries.clear(),
        }
        disk.snapshot = Some(snapshot);
    }
    if let Some(first) = persist.entries.first() {
        disk.entries.retain(|entry| entry.index < first.index);
        disk.entries.extend(persist.entries.iter().cloned());
    }
    disk.hard_state = persist.hard_state.unwrap_or(disk.hard_state);
    disk.joined |= persist.joined;
    disk.address_version = persist.address_version.unwrap_or(disk.address_version);
}

/// Limit for the messages in one step.
const MAX_MESSAGES: usize = 10_000;
const LONG: Compaction = Compaction { log_bytes: 1 << 20, kept_entries: 0 };
const SHORT: Compaction = Compaction { log_bytes: 1, kept_entries: 0 };

#[test]
fn all_servers_are_replaced_in_turn() {
    for compaction in [LONG, SHORT] {
        let mut cluster = Cluster::new(compaction);
        // The leader is replaced last, so its own vote moves too.
        let leader = cluster.leader().unwrap() as u32;
        for server in (1..=3).map(|n| (leader + n) % 3) {
            cluster.replace(server, 1);
        }
        let moved: BTreeSet<RaftPeer> = (0..3).map(|server| RaftPeer { server, address_version: 1 }).collect();
        assert_eq!(cluster.voters(), Some(moved));
        (0..3).for_each(|old| cluster.kill(old));
        cluster.execute(Command::FreeOrphans);
        (0..3).for_each(|new| cluster.kill(3 + new));
        (0..3).for_each(|old| cluster.start(old));
        (0..100).for_each(|_| cluster.step());
        assert_eq!(cluster.leader(), None, "the replaced servers elect no leader");
        // The replaced servers cannot join again when there is a leader.
        (0..3).for_each(|new| cluster.start(3 + new));
        cluster.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        let request = |server| CommandRequest::without_session(join(server, 55, 0));
        let leader = cluster.leader().expect("there is one");
        cluster.node(leader).receive(RaftPeer::first(0), PeerMessage::Forward(request(0))).unwrap();
        (0..10).for_each(|_| cluster.step());
        assert!(!cluster.replies.contains_key(&CommandKey::of(&request(0))), "the server was replaced");
    }
}

#[test]
fn a_dead_server_is_replaced_before_another_dies() {
    for compaction in [LONG, SHORT] {
        let mut cluster = Cluster::new(compaction);
        let dead = cluster.leader().unwrap();
        cluster.kill(dead);
        let new = cluster.replace(dead as u32, 1);
        cluster.kill((dead + 1) % 3);
        cluster.execute(Command::FreeOrphans);
        // The address version is on the new machine's disk.
        cluster.kill(new);
        cluster.start(new);
        assert_eq!(cluster.node(new).peer(), RaftPeer { server: dead as u32, address_version: 1 });
        cluster.execute(Command::FreeOrphans);
    }
}

#[test]
fn a_move_survives_the_death_of_the_leader() {
    for steps in 0..12 {
        let mut cluster = Cluster::new(if steps % 2 == 0 { LONG } else { SHORT });
        let server = (cluster.leader().unwrap() as u32 + 1) % 3;
        cluster.execute(Command::Move { server, address: Some("h:1".into()) });
        let (peer, at) = (RaftPeer { server, address_version: 1 }, cluster.add(server));
        cluster.at.insert(peer, at);
        cluster.wait_until("the new machine has the log", |cluster| {
            cluster.node(at).state().members().next(server).is_some()
        });
        cluster.execute_at(Some(at), join(server, 77, 1));
        (0..steps / 3).for_each(|_| cluster.step());
        if let Some(leader) = cluster.leader() {
            cluster.kill(leader);
            (0..steps).for_each(|_| cluster.step());
            cluster.start(leader);
        }
        cluster.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        let expected = cluster.expected_voters();
        assert!(expected.contains(&peer));
        cluster.wait_until("the vote has passed", |cluster| cluster.voters().as_ref() == Some(&expected));
    }
}

#[test]
fn a_cancelled_move_leaves_no_learner() {
    let mut cluster = Cluster::new(LONG);
    let server = (cluster.leader().unwrap() as u32 + 1) % 3;
    cluster.execute(Command::Move { server, address: Some("h:1".into()) });
    let learners = |cluster: &mut Cluster| cluster.leader().map(|at| cluster.node(at).voters().learners.len());
    cluster.wait_until("the new address version is a learner", |cluster| learners(cluster) == Some(1));
    cluster.execute(Command::Move { server, address: None });
    cluster.wait_until("the learner is removed", |cluster| learners(cluster) == Some(0));
}

/// Each mutant makes one of the tests above fail.
#[test]
fn mutants_are_detected() {
    let story = all_servers_are_replaced_in_turn;
    for mutant in [Mutant::OneSeat, Mutant::LeadsOn, Mutant::AnySeat] {
        let result = mutant::with(mutant, || catch_unwind(AssertUnwindSafe(story)));
        assert!(result.is_err(), "{mutant:?} is not detected");
    }
}

#[test]
fn added_servers_vote_and_have_the_same_state() {
    for (compaction, kills) in [(LONG, false), (SHORT, false), (LONG, true), (SHORT, true)] {
        let mut cluster = Cluster::new(compaction);
        let spec = AllocationSpec { size: 8000, name: Some("before".into()), ..AllocationSpec::default() };
        cluster.execute(Command::Allocate(spec));
        let fourth = cluster.grow(kills);
        let fifth = cluster.grow(kills);
        cluster.wait_for_equal_states();
        assert_eq!(cluster.shape(), Some(ClusterSize { n: 5, step: 0 }));
        // Three of five servers are a majority, and two of the initial three are not needed.
        (0..2).for_each(|old| cluster.kill(old));
        cluster.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        cluster.execute(Command::Allocate(AllocationSpec { size: 3 * 4096, ..AllocationSpec::default() }));
        cluster.wait_for_equal_states();
        [fourth, fifth].into_iter().for_each(|new| cluster.kill(new));
        (0..2).for_each(|old| cluster.start(old));
        cluster.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        cluster.kill(2);
        (0..100).for_each(|_| cluster.step());
        assert_eq!(cluster.leader(), None, "two of five servers are no majority");
        [fourth, fifth].into_iter().for_each(|new| cluster.start(new));
        cluster.wait_until("there is a leader", |cluster| cluster.leader().is_some());
        cluster.wait_for_equal_states();
    }
}

/// A server lost its log, and its mcomp.cfg lists a server that is not added yet. It must not assume that the log began
/// with four servers.
#[test]
fn a_server_without_a_log_learns_the_cluster_size() {
    let story = || {
        let mut cluster = Cluster::new(Compaction { kept_entries: 1024, ..LONG });
        let victim = (cluster.leader().expect("there is one") + 1) % 3;
        cluster.kill(victim);
        let machine = &mut cluster.machines[victim];
        (machine.disk, machine.listed) = (Recovered::default(), 4);
        cluster.start(victim);
        cluster.execute(Command::Allocate(AllocationSpec { size: 8000, ..AllocationSpec::default() }));
        cluster.wait_for_equal_states();
        assert_eq!(cluster.shape(), Some(ClusterSize { n: 3, step: 0 }));
        let expected = cluster.expected_voters();
        cluster.wait_until("it votes", |cluster| cluster.voters().as_ref() == Some(&expected));
    };
    story();
    let result = mutant::with(Mutant::LongMemory, || catch_unwind(AssertUnwindSafe(story)));
    assert!(result.is_err(), "LongMemory is not detected");
}

#[test]
fn committed_commands_have_replies_before_the_disk_write() {
    let mut cluster = Cluster::new(Compaction::default());
    let leader = cluster.leader().expect("there is one");
    let follower = (leader + 1) % 3;
    let open =
        |token| CommandRequest::without_session(Command::OpenSession { token: Uuid::from_u128(token), ttl_ms: 1000 });
    let (first, second) = (open(1001), open(1002));
    cluster.node(leader).submit(first.clone());
    // Leader and follower store the first command, and the leader receives the confirmation.
    for (from, to) in [(leader, follower), (follower, leader)] {
        while let Some(ready) = cluster.node(from).ready() {
            let sent = ready.send.into_iter().chain(cluster.node(from).advance().unwrap().send);
            let sender = cluster.node(from).peer();
            let sent: Vec<_> = sent.filter(|(peer, _)| *peer == RaftPeer::first(to as u32)).collect();
            sent.into_iter().for_each(|(_, message)| cluster.node(to).receive(sender, message).unwrap());
        }
    }
    let node = cluster.node(leader);
    node.submit(second);
    let ready = node.ready().expect("the second one");
    assert!(!ready.persist.is_empty());
    let replies: Vec<CommandKey> =
        node.apply_committed().unwrap().replies.into_iter().map(|(ticket, _)| ticket).collect();
    assert_eq!(replies, [CommandKey::of(&first)]);
    assert!(node.advance().unwrap().replies.is_empty(), "the second command is not committed");
}

/// Returns whether a replaced leader commits an entry with a server that has lost its disk.
fn replaced_leader_commits() -> bool {
    let mut cluster = Cluster::new(LONG);
    let old = cluster.leader().unwrap();
    let frozen = cluster.machines[old].node.take();
    cluster.execute(Command::FreeOrphans);
    let new = cluster.leader().unwrap();
    let third = 3 - old - new;
    cluster.kill(new);
    cluster.machines[third].disk = Recovered::default();
    cluster.start(third);
    cluster.machines[old].node = frozen;
    let command = Command::OpenSession { token: Uuid::max(), ttl_ms: 10_000 };
    let request = CommandRequest::without_session(command);
    cluster.node(old).submit(request.clone());
    (0..30).for_each(|_| cluster.step());
    if cluster.replies.contains_key(&CommandKey::of(&request)) {
        return true;
    }
    cluster.start(new);
    cluster.wait_until("the third server votes again", |cluster| cluster.node(third).has_joined());
    cluster.wait_for_equal_states();
    false
}

#[test]
fn a_lost_disk_does_not_help_a_replaced_leader() {
    assert!(!replaced_leader_commits());
    assert!(mutant::with(Mutant::ForgottenTerm, replaced_leader_commits));
}

/// Its mcomp.cfg may list a third server that is not added yet.
#[test]
fn one_of_two_servers_gets_its_log_from_the_other() {
    for (listed, down_ticks) in [(2, 0), (3, 0), (2, 30)] {
        let mut cluster = Cluster::of(2, LONG);
        // The follower, then the leader.
        let leader = cluster.leader().unwrap();
        for lost in [1 - leader, leader] {
            let members = cluster.node(lost).state().members().clone();
            cluster.kill(lost);
            (0..down_ticks).for_each(|_| cluster.step());
            (cluster.machines[lost].disk, cluster.machines[lost].listed) = (Recovered::default(), listed);
            cluster.start(lost);
            cluster.wait_until("it votes again", |cluster| cluster.node(lost).has_joined());
            assert_eq!(*cluster.node(lost).state().members(), members);
            cluster.execute(Command::FreeOrphans);
        }
    }
}

/// A leader sends entries before it stores them. After its crash, the joining server has the longer log.
#[test]
fn one_of_two_servers_votes_for_a_shorter_log() {
    let mut cluster = Cluster::of(2, LONG);
    let (leader, lost) = cluster.leader().map(|leader| (leader, 1 - leader)).unwrap();
    cluster.kill(lost);
    let stored = cluster.machines[leader].disk.last_index();
    let command = Command::OpenSession { token: Uuid::max(), ttl_ms: 10_000 };
    cluster.node(leader).submit(CommandRequest { session: Uuid::nil(), number: 1, acked_up_to: 0, command, nonce: 0 });
    cluster.step();
    // The crash below takes this entry.
    assert_eq!(cluster.machines[leader].disk.last_index(), stored + 1);
    cluster.machines[lost].disk = cluster.machines[leader].disk.clone();
    cluster.machines[lost].disk.joined = false;
    cluster.kill(leader);
    cluster.machines[leader].disk.entries.pop();
    [leader, lost].into_iter().for_each(|at| cluster.start(at));
    cluster.wait_until("it votes again", |cluster| cluster.node(lost).has_joined());
    cluster.execute(Command::FreeOrphans);
}
