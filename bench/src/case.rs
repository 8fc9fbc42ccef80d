//! Cases of the groups with sockets, which are rows of bench/measurements.md.

use serde::Serialize;

use crate::peer::{NO_SECRET_NAME, Op, PLAINTEXT_NAME, Peer, REDIS_TLS_NAME, Transport, Work};
use crate::placement::Placement;
use crate::raw;

/// Group of cases with a common table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Group {
    /// Round trips of one connection.
    Trip,
    /// Round trips that include waking a core.
    Placed,
    /// New connections, including their handshake.
    Connect,
    /// Atomics beside a write of eight bytes.
    Atomic,
    /// Many operations in flight on one connection.
    Deep,
    /// Many connections, small operations.
    Many,
    /// Many operations in flight on many connections.
    ManyDeep,
    /// Large operations side by side.
    Bulk,
    /// Memory on the same machine, without a socket.
    Segment,
    /// Memory that a program maps.
    Mapped,
    /// Memory of an idle connection.
    Idle,
    /// Full snapshots and restores.
    Snapshot,
    /// Incremental snapshots.
    Incremental,
    /// Writers during a snapshot.
    Writers,
    /// Metadata.
    Agree,
    /// Replicated memory.
    Replicas,
}

impl Group {
    /// All groups, in the order of the tables.
    pub(crate) const ALL: [Group; 16] = [
        Group::Trip,
        Group::Placed,
        Group::Connect,
        Group::Atomic,
        Group::Deep,
        Group::Many,
        Group::ManyDeep,
        Group::Bulk,
        Group::Segment,
        Group::Mapped,
        Group::Idle,
        Group::Snapshot,
        Group::Incremental,
        Group::Writers,
        Group::Agree,
        Group::Replicas,
    ];

    /// First part of the names of its cases.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Group::Trip => "trip",
            Group::Placed => "placed",
            Group::Connect => "connect",
            Group::Atomic => "atomic",
            Group::Deep => "deep",
            Group::Many => "many",
            Group::ManyDeep => "many-deep",
            Group::Bulk => "bulk",
            Group::Segment => "segment",
            Group::Mapped => "map",
            Group::Idle => "idle",
            Group::Snapshot => "snapshot",
            Group::Incremental => "incremental",
            Group::Writers => "writers",
            Group::Agree => "agree",
            Group::Replicas => "replicas",
        }
    }

    /// Heading of its table.
    pub(crate) fn title(self) -> &'static str {
        match self {
            Group::Trip => "Round trip, one connection, one request at a time, one core (p50)",
            Group::Placed => {
                "Round trip, one connection, one request at a time, cross and free (p50)"
            }
            Group::Connect => "A new connection, its first reply and its close, one core (p50)",
            Group::Atomic => "Atomics beside a write of 8 bytes, one connection, one core (p50)",
            Group::Deep => "One connection, 64 requests of 8 bytes in flight",
            Group::Many => {
                "Many connections, one request at a time, one blocking client thread each, free"
            }
            Group::ManyDeep => {
                "64 connections, 16 requests in flight on each, one blocking client thread each, \
                 cross"
            }
            Group::Bulk => "8 connections, large requests, one blocking client thread each, free",
            Group::Segment => "Reads of a local segment without a socket, one core",
            Group::Mapped => "Memory that a program maps, one client thread, free",
            Group::Idle => {
                "Idle connections: server memory for each, and connections served at a time"
            }
            Group::Snapshot => {
                "Full snapshot and restore, three servers full of random bytes, free"
            }
            Group::Incremental => {
                "Incremental snapshots of the same memory, by changed blocks: in runs of 1 MiB, or \
                 single"
            }
            Group::Writers => {
                "Writers during a full snapshot of the same memory, one client over TCP"
            }
            Group::Agree => {
                "Allocations of three servers, and puts of three etcd nodes, logs on one disk"
            }
            Group::Replicas => "Memory with three replicas, over TCP, free",
        }
    }
}

/// A case that is measured with all suitable systems.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Case {
    pub(crate) group: Group,
    pub(crate) placement: Placement,
    pub(crate) work: Work,
    pub(crate) connections: usize,
}

impl Case {
    /// Name on the command line and in JSON.
    pub(crate) fn id(&self) -> String {
        let Work { op, size_bytes, .. } = self.work;
        let size = size_word(size_bytes).replace(' ', "");
        match self.group {
            Group::Trip => format!("trip/{}-{size}", op.word()),
            Group::Connect => "connect/tcp".to_owned(),
            Group::Atomic => format!("atomic/{}", op.word()),
            Group::Deep | Group::Placed => {
                format!(
                    "{}/{}-{size}-{}",
                    self.group.word(),
                    op.word(),
                    self.placement.word().replace(' ', "-")
                )
            }
            group => format!("{}/{}-{size}-{}", group.word(), op.word(), self.connections),
        }
    }

    /// Name in tables.
    pub(crate) fn title(&self) -> String {
        let size = size_word(self.work.size_bytes);
        let op = self.work.op.word();
        match self.group {
            Group::Trip => format!("{op} {size}"),
            Group::Connect => "new connection".to_owned(),
            Group::Atomic => {
                if self.work.op == Op::Set {
                    format!("set {size}")
                } else {
                    op.to_owned()
                }
            }
            Group::Deep | Group::Placed => format!("{op} {size}, {}", self.placement.word()),
            _ => format!("{op} {size}, {} connections", self.connections),
        }
    }

    /// Whether the result is the time of a round trip, not a rate.
    pub(crate) fn is_trip(&self) -> bool {
        matches!(
            self.group,
            Group::Trip | Group::Placed | Group::Connect | Group::Atomic
        )
    }

    /// Whether the case is meaningful for a system.
    pub(crate) fn fits(&self, peer: &dyn Peer) -> bool {
        let both_ways = self.group == Group::Trip;
        let is_plain = !peer.name().ends_with("range");
        // Buffers matter only for operations of at least their size.
        if peer.name() == raw::SMALL_BUFFERS_NAME && self.work.size_bytes < 64 << 10 {
            return false;
        }
        // These systems exist to show the cost of TLS.
        if [NO_SECRET_NAME, PLAINTEXT_NAME, REDIS_TLS_NAME].contains(&peer.name())
            && !matches!(self.group, Group::Trip | Group::Connect)
        {
            return false;
        }
        peer.does(self.work.op)
            && (peer.transport() == Transport::Tcp || both_ways)
            && (is_plain || both_ways)
    }
}

/// All cases with sockets.
pub(crate) fn socket_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut add = |group, placement, op, size_bytes, depth, connections| {
        cases.push(Case {
            group,
            placement,
            work: Work {
                op,
                size_bytes,
                depth,
                lane: 0,
            },
            connections,
        });
    };
    for size_bytes in [8, 64, 4 << 10, 64 << 10, 1 << 20] {
        for op in [Op::Get, Op::Set] {
            add(Group::Trip, Placement::SameCore, op, size_bytes, 1, 1);
        }
    }
    add(Group::Connect, Placement::SameCore, Op::Connect, 8, 1, 1);
    for op in [Op::Set, Op::Add, Op::Exchange] {
        add(Group::Atomic, Placement::SameCore, op, 8, 1, 1);
    }
    for op in [Op::Get, Op::Set] {
        for placement in [Placement::SameCore, Placement::Cross] {
            add(Group::Deep, placement, op, 8, 64, 1);
        }
        for size_bytes in [8, 4 << 10] {
            for connections in [8, 64] {
                add(Group::Many, Placement::Free, op, size_bytes, 1, connections);
            }
        }
        for placement in [Placement::Cross, Placement::Free] {
            add(Group::Placed, placement, op, 8, 1, 1);
        }
        // On two cores, one side can decrypt while the other is still encrypting.
        add(Group::Placed, Placement::Cross, op, 1 << 20, 1, 1);
        add(Group::ManyDeep, Placement::Cross, op, 8, 16, 64);
        for size_bytes in [64 << 10, 1 << 20] {
            add(Group::Bulk, Placement::Free, op, size_bytes, 1, 8);
        }
    }
    cases
}

/// Formats a size.
pub(crate) fn size_word(bytes: usize) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{} KiB", bytes >> 10),
        _ if bytes.is_multiple_of(1 << 30) => format!("{} GiB", bytes >> 30),
        _ => format!("{} MiB", bytes >> 20),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_case_has_a_name_of_its_own() {
        let mut ids: Vec<String> = socket_cases().iter().map(Case::id).collect();
        let count = ids.len();
        ids.sort();
        ids.dedup();
        assert_eq!(ids.len(), count);
    }

    #[test]
    fn the_widest_case_fits_into_the_memory_of_a_server() {
        let room = |case: &Case| {
            let last = Work {
                lane: case.connections - 1,
                ..case.work
            };
            last.addr() + (last.size_bytes * last.depth) as u64
        };
        assert!(socket_cases().iter().map(room).max() <= Some(16 << 20));
    }
}
