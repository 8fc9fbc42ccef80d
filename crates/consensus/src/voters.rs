//! The members of Raft, and entries that change them.

use std::collections::BTreeSet;

use mcomp_meta::MAX_DISK;
use mcomp_wire::limits;
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};
use serde::{Deserialize, Serialize};

/// A member of Raft: one disk of a server. A server that has lost its disk is a member that Raft
/// has never seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RaftPeer {
    /// Id of the server.
    pub server: u32,
    /// Random id of its log.
    pub disk: u64,
}

impl RaftPeer {
    /// Whether both ids are in their ranges. Values from peers and files must be checked.
    pub fn is_valid(self) -> bool {
        self.server < limits::MAX_SERVERS && (1..=MAX_DISK).contains(&self.disk)
    }

    /// The id in the Raft engine: the disk in the high 48 bits, and the server in the low 16.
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

/// The members as of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// The voters. A decision needs a majority of them.
    pub voters: BTreeSet<RaftPeer>,
    /// Members that receive the log but do not vote.
    pub learners: BTreeSet<RaftPeer>,
    /// Index of the last entry that has changed `voters`.
    pub changed_at: u64,
}

impl Voters {
    /// Whether the Raft engine accepts these members. It would panic otherwise.
    pub(crate) fn are_valid(&self) -> bool {
        !self.voters.is_empty()
            && self.voters.is_disjoint(&self.learners)
            && self.all().all(RaftPeer::is_valid)
    }

    /// The voters, and then the learners.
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

/// The new role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoterRole {
    /// It votes.
    Voter,
    /// It receives the log but does not vote.
    Learner,
    /// It leaves the configuration.
    Removed,
}

/// An entry that changes the role of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterChange {
    /// The member.
    pub peer: RaftPeer,
    /// Its new role.
    pub role: VoterRole,
}

impl VoterChange {
    /// The change in the type of the Raft engine.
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

    /// The change as the Raft engine encodes it in an entry.
    pub(crate) fn to_raft_bytes(self) -> Vec<u8> {
        self.to_raft()
            .write_to_bytes()
            .expect("writing to memory succeeds")
    }

    /// Decodes the bytes of [`VoterChange::to_raft_bytes`]. `None` for an invalid member.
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
