//! The part of a server around its node: its connections, its questions to the seeds, and its part
//! in moves and removals.

use mcomp_consensus::{Node, PeerMessage, RaftPeer};
use mcomp_wire::members::MemberState;
use mcomp_wire::meta::{Command, CommandRequest, MembersReport};
use uuid::Uuid;

use super::{Cluster, Event, Input};

/// First bytes of an encoded request for a vote.
const VOTE: [u8; 2] = [0, 3];

impl Cluster {
    /// Closes the connections of a machine that it no longer wants or whose ends have changed, and
    /// opens the missing ones.
    pub(super) fn renew_links(&mut self, from: usize) {
        let peer_of =
            |cluster: &Cluster, at: usize| cluster.servers[at].node.as_ref().map(Node::peer);
        for to in (0..self.servers.len()).filter(|to| *to != from) {
            let is_wanted = self.wants_link(from, to) && self.lists(from, to);
            let ends = peer_of(self, from)
                .zip(peer_of(self, to))
                .filter(|_| is_wanted);
            let link = &self.links[from][to];
            if link.ends.is_some() && (link.ends != ends || link.life != self.servers[to].life) {
                self.close(from, to);
            }
            // The receiver confirms the sender at its address.
            let is_passable =
                !self.links[from][to].weather.cut && !self.links[to][from].weather.cut;
            if let Some((_, receiver)) = ends
                && self.links[from][to].ends.is_none()
                && is_passable
                && self.is_awake(to)
                && self.lists(to, from)
            {
                (self.links[from][to].ends, self.links[from][to].life) =
                    (ends, self.servers[to].life);
                let address = self.servers[to].location.address.clone();
                self.servers[from]
                    .inbox
                    .push_back(Input::Connected(address, receiver));
            }
        }
    }

    fn wants_link(&self, at: usize, other: usize) -> bool {
        self.servers[at]
            .node
            .as_ref()
            .is_some_and(|node| node.links().servers.contains(&self.servers[other].id))
    }

    /// Whether the list of one machine has the address of another one.
    fn lists(&self, at: usize, other: usize) -> bool {
        let address = &self.servers[other].location.address;
        self.servers[at]
            .list
            .processes()
            .any(|(.., record)| record.location.address == *address)
    }

    fn close(&mut self, from: usize, to: usize) {
        let Some((_, receiver)) = self.links[from][to].ends.take() else {
            return;
        };
        let address = self.servers[to].location.address.clone();
        self.servers[from]
            .inbox
            .push_back(Input::Disconnected(address, receiver));
    }

    /// Sends each message over the connection that has named its disk. Messages outlive their
    /// sender.
    pub(super) fn send(&mut self, from: usize, messages: Vec<(RaftPeer, PeerMessage)>) {
        let own = self.servers[from].node.as_ref().expect("it lives").peer();
        for (receiver, message) in messages {
            let Some(to) = self.links[from]
                .iter()
                .position(|link| link.ends == Some((own, receiver)))
            else {
                continue;
            };
            let link = &mut self.links[from][to];
            let Some(at_ms) = link.send(self.now_ms, &mut self.rng) else {
                self.close(from, to);
                continue;
            };
            let (connection, life, bytes) = (link.connection, link.life, message.encode());
            let mut in_ms = at_ms - self.now_ms;
            if bytes.starts_with(&VOTE) && !self.healed && self.rng.u32(..8) == 0 {
                // The candidate is frozen in the middle of its requests.
                in_ms += self.freeze(from);
                self.tally.frozen_candidates += 1;
            }
            self.at(
                in_ms,
                Event::Deliver {
                    from,
                    to,
                    sender: own,
                    connection,
                    life,
                    bytes,
                },
            );
        }
    }

    /// Does what the other threads of a server do from time to time.
    pub(super) fn act_as_server(&mut self, at: usize) -> Result<(), String> {
        let Some(node) = self.servers[at]
            .node
            .as_ref()
            .filter(|_| self.rng.u32(..5) == 0)
        else {
            return Ok(());
        };
        if node.leader().is_none()
            || !matches!(
                node.member_state(),
                Some(MemberState::Present | MemberState::Target)
            )
        {
            return self.ask_seed(at);
        }
        let Some(command) = self.command_of_server(at) else {
            return Ok(());
        };
        // No client has this nonce, so the reply goes to none.
        self.input(
            at,
            Input::Submit(CommandRequest {
                nonce: u64::MAX,
                ..CommandRequest::without_session(command)
            }),
        )
    }

    /// The command with which a server decides its move, or reports the check of a removal.
    fn command_of_server(&mut self, at: usize) -> Option<Command> {
        let node = self.servers[at].node.as_ref()?;
        let RaftPeer { server, disk } = node.peer();
        let list = node.state().members();
        if let Some(check) = list.open_removal() {
            let written = (self.rng.u32(..6) == 0).then_some(0);
            return Some(Command::RemovalChecked {
                server,
                epoch: check.epoch,
                written,
            });
        }
        let attempt = list
            .moving
            .as_ref()
            .filter(|moving| moving.server == server)?
            .attempt;
        let is_target = node.member_state() == Some(MemberState::Target);
        if self.moves_by_join {
            return is_target.then(|| Command::Join {
                server,
                memory: Uuid::from_u128(disk.into()),
                disk: 0,
                epoch: 0,
            });
        }
        // The source sometimes cancels, in a race with the switch of the target.
        (is_target || self.rng.u32(..6) == 0).then_some(Command::DecideMove {
            server,
            attempt,
            switches: is_target,
        })
    }

    fn ask_seed(&mut self, at: usize) -> Result<(), String> {
        let seed = self.rng.usize(..self.servers.len());
        let replies = seed != at && self.is_awake(seed) && !self.links[at][seed].weather.cut;
        let Some(other) = self.servers[seed].node.as_ref().filter(|_| replies) else {
            return Ok(());
        };
        let (list, is_ready) = (other.state().members().clone(), other.is_ready());
        let server = &mut self.servers[at];
        if server
            .node
            .as_ref()
            .is_some_and(|node| may_end(node, &list, is_ready))
        {
            (server.node, server.writing, server.has_ended) = (None, None, true);
            self.tally.departures += 1;
            return Ok(());
        }
        let log_number = list.position.log_number;
        if list.position > server.list.position {
            server.list = list;
        }
        self.input(at, Input::Heard(log_number))
    }
}

/// Whether a process ends, because the list of another server says that it was removed or replaced.
fn may_end(node: &Node, list: &MembersReport, is_ready: bool) -> bool {
    let RaftPeer { server, disk } = node.peer();
    if list.has_removed(disk, Uuid::max()) {
        return !node.has_log() || is_ready && list.process(server, disk).is_none();
    }
    node.may_end(list, is_ready)
}
