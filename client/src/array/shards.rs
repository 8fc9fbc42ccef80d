//! How an array is divided among servers.
//!
//! An array is split along the axis that varies slowest in memory, so that each shard is one range
//! of bytes. In this module, a *row* is one position along that axis, which for a matrix in order
//! "F" is a column. A row belongs to the shard that contains its first byte.
//!
//! We don't store shards, but derive them from the allocation's addresses. Every array therefore
//! has shards, and they remain correct after a restore onto different servers.

use std::ops::Range;

use mcomp_wire::Space;
use mcomp_wire::meta::Allocation;

use super::{Layout, find_label, name_of};
use crate::{Cluster, Error, split_rows};

/// The label that marks an array whose creator has asked to split it among all servers.
pub(super) const SPLIT: (&str, &str) = ("split", "all");

/// Whether an array's creator has asked to split it among all servers. Its extents don't show that
/// if the cluster had only one.
pub fn was_created_split(allocation: &Allocation) -> bool {
    find_label(allocation, SPLIT.0) == Some(SPLIT.1)
}

/// The servers that are to hold a new array.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The cluster chooses, and splits the array evenly if no single server has room for it.
    Anywhere,
    /// The server with this ID holds the whole array.
    On(u32),
    /// The array is divided evenly among the servers with these IDs, in this order. The empty list
    /// is [`Placement::ALL_SERVERS`].
    Split(Vec<u32>),
}

impl Placement {
    /// The array is divided evenly among all servers. If one is full, the rest take its excess.
    pub const ALL_SERVERS: Placement = Placement::Split(Vec::new());

    /// Whether any free memory will do. Only servers that the caller has named are required.
    #[doc(hidden)]
    pub fn is_flexible(&self) -> bool {
        match self {
            Placement::Anywhere => true,
            Placement::On(_) => false,
            Placement::Split(servers) => servers.is_empty(),
        }
    }
}

impl Layout {
    /// Returns the [parts](crate::AllocationSpec::parts) of the allocation for a new array.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if a server doesn't exist, or an array without dimensions is to be split.
    pub fn parts(
        &self,
        cluster: &Cluster,
        placement: &Placement,
    ) -> Result<Vec<(u32, u64)>, Error> {
        match placement {
            Placement::Anywhere => Ok(Vec::new()),
            Placement::On(server) => cluster.split_rows(1, self.allocation_size(), &[*server]),
            Placement::Split(servers) => self.split(cluster.space_with(servers)?, servers),
        }
    }

    /// Like [`Layout::parts`] with [`Placement::Split`], for a cluster that needn't be running.
    pub fn split(&self, space: Space, servers: &[u32]) -> Result<Vec<(u32, u64)>, Error> {
        if self.maxshape().is_empty() {
            return Err(Error::Usage(
                "an array without dimensions has no rows to split: put it on one server".to_owned(),
            ));
        }
        let (rows, stride) = self.rows();
        let mut parts = split_rows(space, rows, stride, servers)?;
        // The last server also gets the block with the length of an array that can grow.
        let (last, others) = parts.split_last_mut().expect("there is always a part");
        let before: u64 = others.iter().map(|(_, size)| size).sum();
        last.1 = self.allocation_size().max(1) - before;
        Ok(parts)
    }

    /// Divides a range of positions along the [split axis](Layout::split_axis) by the server that
    /// holds them, and returns each server's ID and range. If the range has no bytes, there is a
    /// single entry. `handle` must be the array's handle. This sends no message.
    pub fn shards(&self, handle: &Cluster, rows: Range<u64>) -> Vec<(u32, Range<u64>)> {
        let (_, stride) = self.rows();
        let stored = handle.shards();
        if rows.is_empty() || stride == 0 {
            return vec![(stored[0].server, rows)];
        }
        let mut shards = Vec::new();
        let mut first = rows.start;
        for shard in stored {
            let end = shard.bytes.end.div_ceil(stride).min(rows.end);
            if end > first {
                shards.push((shard.server, first..end));
                first = end;
            }
        }
        shards
    }

    /// Like [`Layout::shards`], but joins the shards of the servers that `is_chosen` accepts. If
    /// there are none, the result is the empty range at the start of `rows`.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if those shards are not adjacent.
    pub fn joined_shards(
        &self,
        handle: &Cluster,
        rows: Range<u64>,
        is_chosen: impl Fn(u32) -> Result<bool, Error>,
    ) -> Result<Range<u64>, Error> {
        let mut joined = rows.start..rows.start;
        for (server, next) in self.shards(handle, rows) {
            if !is_chosen(server)? {
                continue;
            }
            if joined.is_empty() {
                joined = next;
            } else if joined.end == next.start {
                joined.end = next.end;
            } else {
                return Err(Error::Usage(format!(
                    "the shards {joined:?} and {next:?} of {:?} are not adjacent: go through its \
                     shards one by one instead",
                    name_of(handle)
                )));
            }
        }
        Ok(joined)
    }
}
