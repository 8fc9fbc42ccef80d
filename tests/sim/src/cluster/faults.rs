//! Faults of machines and links, and their end.

use super::{Cluster, Event, Mode};
use crate::disk::Disk;
use crate::network::Weather;

/// Number of voters that may fail in a cluster of so many servers.
pub(super) fn tolerated(servers: u32) -> usize {
    match servers {
        0..=2 => 0,
        3 | 4 => 1,
        _ => 2,
    }
}

impl Cluster {
    pub(super) fn fault(&mut self) {
        if self.healed {
            return;
        }
        let in_ms = self.rng.u64(50..800);
        self.at(in_ms, Event::Fault);
        let any = self.rng.usize(..self.servers.len());
        let at = self
            .leader
            .filter(|_| self.rng.u32(..4) == 0)
            .unwrap_or(any);
        match self.rng.u32(..13) {
            0 | 1 => self.crash(at),
            2..=5 => {
                if let Some(dead) = self
                    .servers
                    .iter()
                    .position(|server| server.node.is_none() && !server.has_ended)
                {
                    self.start(dead);
                }
            }
            6 => self.storm(at),
            7 => self.lose_disk(at),
            8 => self.lose_disk(
                self.damaged
                    .first()
                    .copied()
                    .filter(|_| !self.has_disasters)
                    .unwrap_or(at),
            ),
            9 => self.servers[at].disk_ms = self.rng.u64(0..120),
            10 => drop(self.freeze(at)),
            _ => {
                for link in self.links.iter_mut().flatten() {
                    link.weather = Weather::FAIR;
                }
            }
        }
    }

    fn crash(&mut self, at: usize) {
        let server = &mut self.servers[at];
        if server.node.take().is_none() {
            return;
        }
        if let Some(persist) = server.writing.take()
            && self.rng.bool()
        {
            server.disk.write(persist);
        }
        server.inbox.clear();
        self.tally.crashes += 1;
    }

    /// Freezes a process for a while, and returns that time.
    pub(super) fn freeze(&mut self, at: usize) -> u64 {
        let for_ms = self.rng.u64(100..4000);
        self.servers[at].frozen_until_ms = self.now_ms + for_ms;
        for_ms
    }

    /// Breaks links to and from a server, in one or both directions.
    fn storm(&mut self, at: usize) {
        for peer in 0..self.servers.len() {
            for (from, to) in [(at, peer), (peer, at)] {
                let max = [2, 50, 600][self.rng.usize(..3)];
                let weather = Weather {
                    cut: self.rng.u32(..3) == 0,
                    delay_ms: (0, max),
                    breaks: [0, 0, 20][self.rng.usize(..3)],
                };
                self.tally.cuts += u64::from(weather.cut);
                self.links[from][to].weather = weather;
            }
        }
    }

    /// Loses a disk, and sometimes the memory too. Without disasters, only a minority does so until
    /// the cluster is ready.
    fn lose_disk(&mut self, at: usize) {
        let is_tolerated =
            self.damaged.contains(&at) || self.damaged.len() < tolerated(self.fewest_servers);
        if self.servers[at].has_ended || !is_tolerated && !self.has_disasters {
            return;
        }
        self.destroy(at);
        if self.rng.u32(..4) > 0 {
            self.start(at);
        }
    }

    /// Ends a process, and erases its disk.
    pub(super) fn destroy(&mut self, at: usize) {
        self.crash(at);
        self.damaged.insert(at);
        self.servers[at].disk = Disk::default();
        self.servers[at].has_run &= self.has_disasters || self.rng.bool();
        self.tally.lost_disks += 1;
    }

    /// Allows the next losses if this machine leads, knows of all lost disks, and says that the
    /// cluster is ready.
    pub(super) fn note_if_ready(&mut self, at: usize) {
        let Some(node) = self.servers[at]
            .node
            .as_ref()
            .filter(|node| node.leads() && node.is_ready())
        else {
            return;
        };
        let list = node.state().members();
        let is_known = |damaged: &usize| {
            let server = &self.servers[*damaged];
            let mut records = list
                .processes()
                .filter(|(.., record)| record.location.address == server.location.address);
            records.all(|(.., record)| {
                server
                    .node
                    .as_ref()
                    .is_some_and(|node| record.disk == Some(node.peer().disk))
            })
        };
        if list.position == self.list.position && self.damaged.iter().all(is_known) {
            self.damaged.clear();
            self.fewest_servers = self.operator.fewest_servers(list);
        }
    }

    pub(super) fn heal(&mut self) {
        self.healed = true;
        let mut order: Vec<usize> = (0..self.servers.len())
            .filter(|at| !self.servers[*at].has_ended)
            .collect();
        self.rng.shuffle(&mut order);
        // The first start and a recovery need all servers.
        let may_break =
            self.mode == Mode::Liveness && self.oracle.acknowledged > 0 && !self.has_disasters;
        let stay_broken = if may_break {
            tolerated(self.fewest_servers).saturating_sub(self.damaged.len())
        } else {
            0
        };
        let (broken, healthy) = order.split_at(stay_broken);
        for &at in broken {
            self.servers[at].is_broken = true;
            if self.rng.bool() {
                self.crash(at);
            }
        }
        for (from, links) in self.links.iter_mut().enumerate() {
            for (to, link) in links.iter_mut().enumerate() {
                if broken.contains(&from) || broken.contains(&to) {
                    link.weather.cut |= self.rng.bool();
                } else {
                    link.weather = Weather::FAIR;
                }
            }
        }
        for &at in healthy {
            self.servers[at].disk_ms = 1;
            if self.servers[at].node.is_none() {
                self.start(at);
            }
        }
        for client in self.clients.iter_mut() {
            client.leaves = true;
        }
    }
}
