//! The records that make up the server list in the metadata.
//!
//! `mcomp.cfg` only bootstraps a cluster. From then on, these records are the authority on where
//! its servers are. Any server returns them in reply to
//! [`Query::LocalMembers`](crate::meta::Query::LocalMembers).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use crate::versions::VersionRange;

/// Returns how many Raft voters a cluster with this many servers should have. The remaining servers
/// are learners.
pub fn voters_for(servers: u32) -> usize {
    match servers {
        0..=2 => servers as usize,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Returns the CRC-32 of a postcard-encoded list of server addresses. A server sends this in the
/// handshake, so that the client can tell whether its own list is out of date.
pub fn address_checksum(addresses: &[String]) -> u32 {
    crc32fast::hash(&postcard::to_vec(addresses).expect("strings can be encoded"))
}

/// A server's network addresses and failure zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerLocation {
    /// The address on which the server listens, as `host:port`.
    pub address: String,
    /// The address of the server's snapshot process, if it has one.
    pub snapshot_address: Option<String>,
    /// The name of the server's zone: a group of servers that can fail together, such as a machine
    /// or a rack.
    pub zone: String,
}

impl ServerLocation {
    /// Returns the location of a server at `address` that has no snapshot process. As in
    /// `mcomp.cfg`, the zone defaults to the host.
    pub fn at(address: &str) -> ServerLocation {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let is_loopback = address
            .parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().is_loopback());
        let zone = if is_loopback {
            "localhost"
        } else {
            host.trim_matches(['[', ']'])
        };
        ServerLocation {
            address: address.to_owned(),
            snapshot_address: None,
            zone: zone.to_owned(),
        }
    }
}

/// The metadata's record of one server process. That can be a current server, the target of a move,
/// or a process that is leaving the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// The process's network addresses and failure zone.
    pub location: ServerLocation,
    /// The random ID of the process's copy of the Raft log. It is `None` until the leader has
    /// admitted the process as a Raft member.
    pub disk: Option<u64>,
    /// The cluster versions that the process can run, or `None` until it has reported them.
    pub versions: Option<VersionRange>,
    /// If this process became the server through a move, the ID of that move
    /// ([`ServerMove::attempt`]). Otherwise 0.
    pub switched: u64,
}

/// The part that a process in the server list currently plays in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The process is the current server for its ID.
    Present,
    /// The process is the target of a move, and will replace the current server if the move
    /// succeeds.
    Target,
    /// The process has been replaced or removed as a server, but Raft may still need its vote.
    Leaving,
}

/// A move of a server to another address that has been announced in the log, but neither committed
/// nor cancelled yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerMove {
    /// The ID of the server being moved.
    pub server: u32,
    /// Identifies this attempt to move the server. It is the index of the log entry that announced
    /// the move.
    pub attempt: u64,
    /// The process that will take over as the server.
    pub target: ServerRecord,
}

/// The state of the check that precedes the removal of the highest-numbered server. Programs can
/// write to plain addresses without allocating them, so each replica of that server's memory is
/// searched for blocks with such data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalCheck {
    /// The ID of the server being removed.
    pub server: u32,
    /// The number of replicas per block.
    pub replicas: u32,
    /// The membership epoch that began with this check. Servers quote it in their reports, to
    /// identify the check.
    pub epoch: u64,
    /// The servers that have blocked access to their replica of the memory being removed, and found
    /// no data in it. The removal goes ahead once they form a majority of the replicas.
    pub unwritten_on: Vec<u32>,
    /// The address of a block in which a server found data. If this is set, the check is over and
    /// the removal was rejected.
    pub written: Option<u64>,
}

/// A tombstone for a removed server, which keeps its old Raft log and segment from ever rejoining
/// the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedServer {
    /// The removed server's ID, which a server added later can reuse.
    pub server: u32,
    /// The ID of the removed server's copy of the Raft log, if it had one.
    pub disk: Option<u64>,
    /// The ID of the removed server's segment, if it had one.
    pub memory: Option<Uuid>,
}

/// The version of a server list. Newer lists compare as greater, which lets a client ignore a stale
/// one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListPosition {
    /// Which metadata log the list comes from. The cluster's first log is number 1, and each
    /// `mcomp member recover` starts one with a higher number. It is 0 if the sender has no log.
    pub log_number: u64,
    /// The index of the last log entry that changed the server list.
    pub index: u64,
}
