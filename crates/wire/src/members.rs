//! The record of each server, as the metadata log has it.
//!
//! mcomp.cfg founds a cluster. Afterwards these records say where its servers are, and any server
//! replies with them ([`Query::LocalMembers`](crate::meta::Query::LocalMembers)).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use crate::versions::VersionRange;

/// Number of voters that a cluster of so many servers should have.
pub fn voters_for(servers: u32) -> usize {
    match servers {
        0..=2 => servers as usize,
        3 | 4 => 3,
        _ => 5,
    }
}

/// CRC-32 of the addresses of the servers in the address space, encoded as a list of strings.
pub fn address_checksum(addresses: &[String]) -> u32 {
    crc32fast::hash(&postcard::to_extend(addresses, Vec::new()).expect("strings can be encoded"))
}

/// Addresses and zone of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerLocation {
    /// Address of the server, as host:port.
    pub address: String,
    /// Address of its snapshot process, if it has one.
    pub snapshot_address: Option<String>,
    /// Name of the machines that may fail together with its own.
    pub zone: String,
}

impl ServerLocation {
    /// A server without a snapshot process, in the zone that mcomp.cfg gives its host by default.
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

/// One process that is, was or will be a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// Its addresses and zone.
    pub location: ServerLocation,
    /// Id of its metadata log. `None` until the leader has made it a member.
    pub disk: Option<u64>,
    /// Cluster versions that it can run. `None` until it has reported them.
    pub versions: Option<VersionRange>,
    /// [`ServerMove::attempt`] of the move that has made it the server, or 0.
    pub switched: u64,
}

/// The part that the process of a record has in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It is the server.
    Present,
    /// It takes the place of the server if the move succeeds.
    Target,
    /// It was the server, and Raft may still need its vote.
    Leaving,
}

/// A move of a server that is announced, and not decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerMove {
    /// Id of the server.
    pub server: u32,
    /// Number of the attempt: the index of the entry that has announced it.
    pub attempt: u64,
    /// The process that will take its place.
    pub target: ServerRecord,
}

/// The search for written blocks before the last server is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalCheck {
    /// Id of the server.
    pub server: u32,
    /// Number of replicas of each block.
    pub replicas: u32,
    /// The membership epoch that the check has begun.
    pub epoch: u64,
    /// Servers that have closed their replica of the memory, and found no written block.
    pub unwritten_on: Vec<u32>,
    /// Address of a written block. With it, the removal is rejected, and the check has ended.
    pub written: Option<u64>,
}

/// A server that was removed. Its log and its memory never become valid again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedServer {
    /// Its id, which a later server may have.
    pub server: u32,
    /// Id of its metadata log, if it had one.
    pub disk: Option<u64>,
    /// Id of its segment, if it had one.
    pub memory: Option<Uuid>,
}

/// Age of a list of servers. Later ones compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListPosition {
    /// Number of the log: 1 for the first one, and higher after each `mcomp member recover`. 0
    /// without a log.
    pub log_number: u64,
    /// Index of the last entry that has changed the list.
    pub index: u64,
}
