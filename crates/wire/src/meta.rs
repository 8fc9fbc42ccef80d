//! The commands and queries with which clients use the cluster's metadata (allocations, sessions,
//! leases, locks and the server list), and their results.
//!
//! A client can send a [`CommandRequest`] or a [`Query`] to any server. Commands go through the
//! Raft log and are executed by the state machine in the `meta` crate. Queries only read.
//!
//! These types are encoded with postcard ([`crate::control::encode`]), both on the wire and in the
//! log on disk, so the order of their fields and variants must not change. [`crate::limits`]
//! defines the limits on their values.
//!
//! Timestamps are in *cluster time*, a millisecond clock that only the Raft leader advances.

mod allocation;
mod command;
mod fence;
#[cfg(test)]
mod golden;
mod name;
mod peer_fragment;
mod query;
mod server_list;

pub use allocation::{
    Allocation, AllocationSpec, EPHEMERAL, Extent, Lease, Owner, ParentId, are_extents,
    is_ephemeral, reserved_ranges, servers_of,
};
pub use command::{
    Command, CommandReply, CommandRequest, CommandResult, FIRST_WAIT, LOST, OnLoss, Publication,
    Replaces, SessionOrigin,
};
pub use fence::{Fence, lock_id};
pub use name::{is_name, is_plain_name};
pub use peer_fragment::PeerFragment;
pub use query::{
    AllocationChange, ChangesReport, ChildrenPage, ConsensusReport, LockReport, PastCommand, Query,
    QueryResult, SessionReport, SpaceReport,
};
pub use server_list::{Member, MembersReport};
