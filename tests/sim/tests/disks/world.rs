//! Real nodes whose messages a story delivers one by one. Links keep their order and lose nothing:
//! they only pause.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mcomp_consensus::{Compaction, Node, NodeConfig, PeerMessage, RaftPeer, Recovered};
use mcomp_sim::Disk;
use mcomp_wire::Space;
use mcomp_wire::members::{MemberState, ServerLocation};
use mcomp_wire::meta::{
    AllocationSpec, Command, CommandRequest, CommandResult, ConsensusReport, Query, QueryResult,
};
use mcomp_wire::recover::MemoryReport;
use uuid::Uuid;

/// Ticks in which a cluster without faults must become ready.
const HEAL_TICKS: usize = 200;

pub(super) struct Machine {
    pub(super) node: Node,
    pub(super) disk: Disk,
    /// Whether its process has ended for good.
    has_ended: bool,
}

#[derive(Default)]
pub(super) struct World {
    pub(super) machines: Vec<Machine>,
    pub(super) links: BTreeMap<(usize, usize), VecDeque<(RaftPeer, PeerMessage)>>,
    pub(super) replies: Vec<CommandResult>,
    /// Disk writes of all machines, and the messages that each one has received.
    pub(super) writes: usize,
    pub(super) received: BTreeMap<usize, usize>,
    /// The servers of mcomp.cfg.
    listed: Vec<ServerLocation>,
    /// The two ends of each connection.
    ends: BTreeMap<(usize, usize), (RaftPeer, RaftPeer)>,
    /// The leader of each term, by the id and the number of its log.
    leaders: BTreeMap<(u64, u64, u64), RaftPeer>,
    starts: u64,
}

/// The location of a machine, which is a zone of its own.
pub(super) fn location(at: usize) -> ServerLocation {
    ServerLocation::at(&format!("machine{at}:1"))
}

pub(super) fn allocate(name: &str, labels: usize) -> Command {
    let labels = (0..labels)
        .map(|key| (format!("k{key}"), "v".repeat(4000)))
        .collect();
    Command::Allocate(AllocationSpec {
        size: 4096,
        name: Some(name.into()),
        labels,
        ..AllocationSpec::default()
    })
}

impl World {
    /// A ready cluster whose leader is server 0.
    pub(super) fn new(n: usize) -> World {
        let mut world = World::before_bootstrap((0..n).map(location).collect());
        world.heal();
        assert_eq!(world.leader(), Some(0));
        world
    }

    /// Servers that have not talked yet.
    pub(super) fn before_bootstrap(listed: Vec<ServerLocation>) -> World {
        let mut world = World {
            listed: listed.clone(),
            ..World::default()
        };
        for (server, location) in (0..).zip(listed) {
            _ = world.add_machine(server, location);
        }
        world
    }

    pub(super) fn add_machine(&mut self, server: u32, location: ServerLocation) -> usize {
        self.listed
            .resize(self.listed.len().max(server as usize + 1), location.clone());
        let node = self.node(server, location, Recovered::default());
        self.machines.push(Machine {
            node,
            disk: Disk::default(),
            has_ended: false,
        });
        self.machines.len() - 1
    }

    fn node(&mut self, id: u32, location: ServerLocation, recovered: Recovered) -> Node {
        let mut listed = self.listed.clone();
        listed[id as usize] = location;
        let space = Space::new(1 << 20, listed.len() as u32).unwrap();
        let config = NodeConfig {
            id,
            space,
            listed,
            replicas: 3,
            spread: false,
            compaction: Compaction::DEFAULT,
            unix_ms: 0,
        };
        self.starts += 1;
        let mut random = fastrand::Rng::with_seed(self.starts);
        Node::new(config, recovered, Box::new(move || random.u128(..))).unwrap()
    }

    /// Restarts a process. Its connections begin anew, so no message of the former one arrives.
    pub(super) fn restart(&mut self, at: usize) {
        let Machine { node, disk, .. } = &self.machines[at];
        let recovered = Recovered {
            is_lost: node.state().index() > 1,
            ..disk.content()
        };
        self.machines[at].node = self.node(node.peer().server, node.location().clone(), recovered);
        self.links.retain(|(from, to), _| *from != at && *to != at);
        self.ends.retain(|(from, to), _| *from != at && *to != at);
    }

    pub(super) fn lose_disk(&mut self, at: usize) {
        self.machines[at].disk = Disk::default();
        self.restart(at);
    }

    /// The machines whose processes run.
    pub(super) fn all(&self) -> Vec<usize> {
        (0..self.machines.len())
            .filter(|at| !self.machines[*at].has_ended)
            .collect()
    }

    /// Lets a node store, apply and send.
    pub(super) fn flush(&mut self, at: usize) {
        while let Some(ready) = self.machines[at].node.ready() {
            let Machine { node, disk, .. } = &mut self.machines[at];
            self.writes += usize::from(!ready.persist.is_empty());
            disk.write(ready.persist);
            let (batch, own) = (node.advance().unwrap(), node.peer());
            self.replies.extend(
                batch
                    .replies
                    .into_iter()
                    .filter_map(|(_, reply)| Some(reply.ok()?.result)),
            );
            for (receiver, message) in ready.send.into_iter().chain(batch.send) {
                if let Some(to) = self
                    .machines
                    .iter()
                    .position(|machine| machine.node.peer() == receiver)
                {
                    self.links
                        .entry((at, to))
                        .or_default()
                        .push_back((own, message));
                }
            }
        }
        let node = &self.machines[at].node;
        if node.leader() == Some(node.peer()) {
            let term = (
                node.state().log_id(),
                node.state().members().position.log_number,
                self.report(at).term,
            );
            assert_eq!(
                *self.leaders.entry(term).or_insert(node.peer()),
                node.peer(),
                "two leaders in one term"
            );
        }
    }

    /// Connects if necessary, and delivers one message. Returns whether there was one.
    pub(super) fn deliver_one(&mut self, from: usize, to: usize) -> bool {
        let ends = (
            self.machines[from].node.peer(),
            self.machines[to].node.peer(),
        );
        if self.ends.insert((from, to), ends) != Some(ends) {
            let address = self.machines[to].node.location().address.clone();
            self.machines[from].node.connected(&address, ends.1);
        }
        self.flush(from);
        let Some((sender, message)) = self.links.entry((from, to)).or_default().pop_front() else {
            return false;
        };
        *self.received.entry(to).or_default() += 1;
        // A server ignores an invalid message.
        let _ = self.machines[to].node.receive(sender, message);
        self.flush(to);
        true
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize) {
        while self.deliver_one(from, to) {}
    }

    /// Delivers the first message in a group, in the order of the links.
    fn deliver_any(&mut self, group: &[usize]) -> bool {
        group.iter().any(|from| {
            group
                .iter()
                .any(|to| from != to && self.deliver_one(*from, *to))
        })
    }

    pub(super) fn settle(&mut self, group: &[usize]) {
        while self.deliver_any(group) {}
    }

    pub(super) fn tick(&mut self, at: usize, ticks: usize) {
        for _ in 0..ticks {
            self.machines[at].node.tick();
            self.flush(at);
        }
    }

    /// The group runs and talks. All other machines are frozen.
    pub(super) fn run(&mut self, ticks: usize, group: &[usize]) {
        for _ in 0..ticks {
            for at in group.iter() {
                self.tick(*at, 1);
            }
            self.settle(group);
        }
    }

    /// Delivers one message, or lets a tick pass if there is none.
    pub(super) fn step(&mut self) {
        let all = self.all();
        if !self.deliver_any(&all) {
            for at in all.iter() {
                self.tick(*at, 1);
            }
        }
        self.ask_leader();
    }

    /// Gives each process the list of the leader, as a seed does.
    fn ask_leader(&mut self) {
        let Some(leader) = self.leader().map(|at| &self.machines[at].node) else {
            return;
        };
        let (list, is_ready) = (leader.state().members().clone(), leader.is_ready());
        for machine in &mut self.machines {
            machine.has_ended |= machine.node.may_end(&list, is_ready);
            machine.node.hear_of_log(list.position.log_number);
        }
    }

    /// Runs without faults until all servers are ready, and have the same state.
    pub(super) fn heal(&mut self) {
        for _ in 0..HEAL_TICKS {
            self.run(1, &self.all());
            self.ask_leader();
            let nodes = || self.all().into_iter().map(|at| &self.machines[at].node);
            if nodes().all(|node| {
                node.is_ready()
                    && matches!(
                        node.member_state(),
                        Some(MemberState::Present | MemberState::Target)
                    )
            }) {
                let states: BTreeSet<Vec<u8>> = nodes().map(|node| node.state().encode()).collect();
                return assert_eq!(states.len(), 1, "the servers have different states");
            }
        }
        panic!(
            "stuck: {:#?}",
            self.machines
                .iter()
                .map(|machine| &machine.node)
                .collect::<Vec<_>>()
        );
    }

    pub(super) fn report(&self, at: usize) -> ConsensusReport {
        let QueryResult::Consensus(report) = self.machines[at].node.query(&Query::Consensus) else {
            unreachable!()
        };
        report
    }

    /// The leader of the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        self.all()
            .into_iter()
            .filter(|at| self.machines[*at].node.leads())
            .max_by_key(|at| self.report(*at).term)
    }

    pub(super) fn submit(&mut self, at: usize, session: Uuid, number: u64, command: Command) {
        let acked_up_to = number.saturating_sub(1);
        self.machines[at].node.submit(CommandRequest {
            session,
            number,
            acked_up_to,
            command,
            nonce: 0,
        });
        self.flush(at);
    }

    /// Opens a session with the help of a group.
    pub(super) fn session(&mut self, group: &[usize]) -> Uuid {
        let open = Command::OpenSession {
            token: Uuid::max(),
            ttl_ms: 3_600_000,
        };
        self.submit(group[0], Uuid::nil(), 0, open);
        self.settle(group);
        let Some(CommandResult::Session { id, .. }) = self.replies.last() else {
            panic!("{:?}", self.replies)
        };
        *id
    }

    /// Executes a command with the help of a group.
    pub(super) fn execute(&mut self, group: &[usize], command: Command) {
        let session = self.session(group);
        self.submit(group[0], session, 1, command);
        self.settle(group);
    }

    pub(super) fn has_name(&self, at: usize, name: &str) -> bool {
        matches!(
            self.machines[at]
                .node
                .query(&Query::Named { name: name.into() }),
            QueryResult::Allocation(Some(_))
        )
    }

    /// Lets a group leave its logs, and the first machine that agrees found the next one. Returns
    /// that machine.
    pub(super) fn recover(&mut self, group: &[usize], log_number: u64) -> usize {
        let memory = MemoryReport {
            size: mcomp_wire::ClusterSize {
                n: self.listed.len() as u32,
                step: 0,
            },
            ..MemoryReport::default()
        };
        for at in group {
            self.machines[*at].node.leave_log(log_number);
            self.flush(*at);
        }
        let reports: Vec<_> = group
            .iter()
            .map(|at| self.machines[*at].node.log_report(memory))
            .collect();
        let bootstrapper = *group
            .iter()
            .find(|at| self.machines[**at].node.recover(0, &reports).is_ok())
            .expect("a server to bootstrap");
        self.flush(bootstrapper);
        bootstrapper
    }
}
