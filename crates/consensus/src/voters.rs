//! Raft membership: member identities, the set of voters and learners, and the log entries that
//! change it.

use std::collections::BTreeSet;

use mcomp_meta::MAX_DISK;
use mcomp_wire::limits;
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};
use serde::{Deserialize, Serialize};

/// The identity of a Raft member: a server together with its log file. Raft is unsafe if a member
/// forgets its log or its vote, so a server that loses the file gets a new disk ID and counts as a
/// brand-new member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RaftPeer {
    /// The server ID.
    pub server: u32,
    /// The disk ID, which is chosen at random when the server creates its log file.
    pub disk: u64,
}

impl RaftPeer {
    /// Whether both IDs are in range. Check this for any value that comes from a peer or a file.
    pub fn is_valid(self) -> bool {
        self.server < limits::MAX_SERVERS && (1..=MAX_DISK).contains(&self.disk)
    }

    /// Returns the member's ID in the Raft engine: the disk ID in the high 48 bits, and the server
    /// ID in the low 16.
    pub fn raft_id(self) -> u64 {
        (self.disk << 16) | u64::from(self.server)
    }

    /// The inverse of [`RaftPeer::raft_id`].
    pub(crate) fn of_raft_id(id: u64) -> Option<RaftPeer> {
        let peer = RaftPeer {
            server: (id as u16).into(),
            disk: id >> 16,
        };
        peer.is_valid().then_some(peer)
    }
}

/// The Raft members as of some log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// Members that vote in elections and count towards the quorum.
    pub voters: BTreeSet<RaftPeer>,
    /// Members that receive the log but do not vote.
    pub learners: BTreeSet<RaftPeer>,
    /// Index of the last entry that changed `voters`. Changes to `learners` alone don't count.
    pub changed_at: u64,
}

impl Voters {
    /// Whether this is a valid configuration for the Raft engine, which panics on an invalid one.
    pub(crate) fn are_valid(&self) -> bool {
        !self.voters.is_empty()
            && self.voters.is_disjoint(&self.learners)
            && self.all().all(RaftPeer::is_valid)
    }

    /// Returns all members, voters first.
    pub(crate) fn all(&self) -> impl Iterator<Item = RaftPeer> {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub(crate) fn of(conf: &ConfState, changed_at: u64) -> Voters {
        let peers = |ids: &[u64]| {
            ids.iter()
                .copied()
                .filter_map(RaftPeer::of_raft_id)
                .collect()
        };
        Voters {
            voters: peers(&conf.voters),
            learners: peers(&conf.learners),
            changed_at,
        }
    }

    pub(crate) fn to_conf(&self) -> ConfState {
        let ids = |peers: &BTreeSet<RaftPeer>| {
            peers.iter().map(|peer| peer.raft_id()).collect::<Vec<_>>()
        };
        ConfState::from((ids(&self.voters), ids(&self.learners)))
    }
}

/// The role that a membership change gives to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoterRole {
    /// The member votes and counts towards the quorum.
    Voter,
    /// The member receives the log but does not vote.
    Learner,
    /// The member is removed from the Raft group.
    Removed,
}

/// A membership change, which adds, promotes, demotes or removes a single member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterChange {
    /// The member to change.
    pub peer: RaftPeer,
    /// The member's new role.
    pub role: VoterRole,
}

impl VoterChange {
    /// Converts the change to the Raft engine's type.
    pub(crate) fn to_raft(self) -> ConfChange {
        let change_type = match self.role {
            VoterRole::Voter => ConfChangeType::AddNode,
            VoterRole::Learner => ConfChangeType::AddLearnerNode,
            VoterRole::Removed => ConfChangeType::RemoveNode,
        };
        ConfChange {
            change_type,
            node_id: self.peer.raft_id(),
            ..ConfChange::default()
        }
    }

    /// Encodes the change as the Raft engine expects it in a log entry.
    pub(crate) fn to_raft_bytes(self) -> Vec<u8> {
        self.to_raft()
            .write_to_bytes()
            .expect("writing to memory succeeds")
    }

    /// The inverse of [`VoterChange::to_raft_bytes`]. Returns `None` if the member's ID is invalid.
    pub(crate) fn of_raft_bytes(bytes: &[u8]) -> Option<VoterChange> {
        let change =
            ConfChange::parse_from_bytes(bytes).expect("this process has encoded the change");
        let role = match change.change_type {
            ConfChangeType::AddNode => VoterRole::Voter,
            ConfChangeType::AddLearnerNode => VoterRole::Learner,
            ConfChangeType::RemoveNode => VoterRole::Removed,
        };
        Some(VoterChange {
            peer: RaftPeer::of_raft_id(change.node_id)?,
            role,
        })
    }
}
