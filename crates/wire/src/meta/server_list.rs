//! The cluster's server list as the metadata reports it: where each server is, which segments hold
//! the replicas, and which changes are in progress. [`crate::members`] defines the records that it
//! consists of.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ClusterSize;
use crate::members::{
    ListPosition, MemberState, RemovalCheck, RemovedServer, ServerMove, ServerRecord,
    address_checksum,
};

/// The registration of a server's segment as one of the replicas, created by
/// [`Command::Join`](super::Command::Join).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The ID of the server's current segment.
    pub memory: Uuid,
    /// A short number that identifies this segment in Paxos ballots. It is never reused, so two
    /// proposers can't produce the same ballot.
    pub incarnation: u16,
    /// Whether this segment started out without the blocks that it should hold, because the server
    /// lost its previous segment or was added to a running cluster. It must then be rebuilt from
    /// the other replicas.
    pub lost_memory: bool,
    /// The ID of the server's previous segment. We remember it in order to reject a delayed `Join`
    /// from that stale segment.
    pub previous_memory: Option<Uuid>,
}

/// The cluster's server list: where each server is, which segments hold the replicas, and which
/// membership changes are in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersReport {
    /// The membership epoch, which increases whenever the set of replicas changes. Messages between
    /// replicas carry it, and are dropped if it doesn't match the receiver's.
    pub epoch: u64,
    /// The segment that each server has registered as a replica, by server ID. This is empty if the
    /// memory is not replicated.
    pub members: BTreeMap<u32, Member>,
    /// The number of servers, and the progress of adding another one.
    pub shape: ClusterSize,
    /// How many of the cluster's original servers remain. Servers with this ID or higher were added
    /// later.
    pub first_servers: u32,
    /// The version of this list, for comparing it with a copy from another server.
    pub position: ListPosition,
    /// The active cluster version, which selects the wire and file formats.
    pub version: u16,
    /// The record of each server, indexed by server ID, including a server that is being added or
    /// removed. This is empty if the sender has no metadata log.
    pub servers: Vec<ServerRecord>,
    /// The move of a server to another address that is in progress, if any.
    pub moving: Option<ServerMove>,
    /// The old processes of moved or removed servers that are still Raft members, each with its
    /// server ID.
    pub leaving: Vec<(u32, ServerRecord)>,
    /// The check for leftover data on a server that is being removed. If a check finds data and
    /// rejects the removal, it stays here so that the operator can see why.
    pub removal: Option<RemovalCheck>,
    /// How many servers have been removed from the cluster so far.
    pub removals: u16,
    /// Tombstones for the last [`limits::MAX_SERVERS`](crate::limits::MAX_SERVERS) removed servers,
    /// oldest first.
    pub removed: Vec<RemovedServer>,
}

impl MembersReport {
    /// Returns the [`address_checksum`] of the servers' addresses, leaving out a server that is
    /// still being added.
    pub fn address_checksum(&self) -> u32 {
        let in_space = self.servers.iter().take(self.shape.n as usize);
        address_checksum(
            &in_space
                .map(|record| record.location.address.clone())
                .collect::<Vec<_>>(),
        )
    }

    /// Iterates over every process in the list, with its server ID and state: first the current
    /// servers, then the target of a move, and finally the old processes that are leaving.
    pub fn processes(&self) -> impl Iterator<Item = (u32, MemberState, &ServerRecord)> {
        let present = (0..)
            .zip(&self.servers)
            .map(|(server, record)| (server, MemberState::Present, record));
        let target = self
            .moving
            .iter()
            .map(|moving| (moving.server, MemberState::Target, &moving.target));
        let leaving = self
            .leaving
            .iter()
            .map(|(server, record)| (*server, MemberState::Leaving, record));
        present.chain(target).chain(leaving)
    }

    /// Finds the process of `server` whose copy of the Raft log has the ID `disk`.
    pub fn process(&self, server: u32, disk: u64) -> Option<(MemberState, &ServerRecord)> {
        let found = self
            .processes()
            .find(|(id, _, record)| *id == server && record.disk == Some(disk));
        found.map(|(_, member_state, record)| (member_state, record))
    }

    /// Returns the check for a server removal that is still in progress, ignoring one that has
    /// already rejected its removal.
    pub fn open_removal(&self) -> Option<&RemovalCheck> {
        self.removal
            .as_ref()
            .filter(|check| check.written.is_none())
    }

    /// Whether the Raft log copy `disk` or the segment `memory` belonged to a server that has been
    /// removed.
    pub fn has_removed(&self, disk: u64, memory: Uuid) -> bool {
        self.removed
            .iter()
            .any(|removed| removed.disk == Some(disk) || removed.memory == Some(memory))
    }

    /// Returns a server's current address.
    pub fn address(&self, server: u32) -> Option<&str> {
        Some(&self.servers.get(server as usize)?.location.address)
    }

    /// Returns the address that a server is being moved to, or `None` if it isn't being moved.
    pub fn target_address(&self, server: u32) -> Option<&str> {
        let moving = self
            .moving
            .as_ref()
            .filter(|moving| moving.server == server)?;
        Some(&moving.target.location.address)
    }
}
