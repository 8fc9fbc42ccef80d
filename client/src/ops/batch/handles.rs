//! Tracks which allocation each operation of a batch refers to.
//!
//! Servers use an allocation's generation (its unique ID) to reject requests for freed memory. If
//! the batch was created from a handle, each frame carries that handle's generation. An operation
//! on any other handle carries its own generation.

use mcomp_wire::Generation;

use crate::layout::Located;
use crate::{Cluster, Error};

/// Identifies a handle within a batch. Index 0 is the `Cluster` that created the batch.
pub(super) type HandleIndex = u32;

/// The `Cluster` that created a batch, and the allocation handles that were selected later with
/// [`Batch::on`](super::Batch::on).
#[derive(Debug)]
pub(super) struct BatchHandles<'a> {
    batch_cluster: &'a Cluster,
    /// The handles selected so far, cloned so that they carry the batch's fencing token. New
    /// operations use the last one.
    others: Vec<Cluster>,
    /// If the currently selected handle can't be used, the error with which its operations fail.
    unusable: Option<Error>,
}

impl<'a> BatchHandles<'a> {
    pub(super) fn new(batch_cluster: &'a Cluster) -> BatchHandles<'a> {
        BatchHandles {
            batch_cluster,
            others: Vec::new(),
            unusable: None,
        }
    }

    pub(super) fn batch_cluster(&self) -> &'a Cluster {
        self.batch_cluster
    }

    #[inline]
    pub(super) fn get(&self, index: HandleIndex) -> &Cluster {
        match index {
            0 => self.batch_cluster,
            _ => &self.others[index as usize - 1],
        }
    }

    pub(super) fn select(&mut self, handle: &Cluster) {
        self.unusable = self
            .batch_cluster
            .check_same_client(handle)
            .and_then(|()| handle.reconnect_epoch())
            .err();
        self.others
            .push(handle.with_fence(self.batch_cluster.fence()));
    }

    /// Returns the index of the currently selected handle and its allocation's generation (unique
    /// ID), or `None` if `Batch::on` was never called.
    #[inline(always)]
    pub(super) fn selected(&self) -> Option<(HandleIndex, Option<Generation>)> {
        self.others
            .last()
            .map(|handle| (self.others.len() as HandleIndex, handle.generation()))
    }

    /// Returns the handle that new operations refer to, or the reason why they can't use it.
    pub(super) fn usable(&self) -> Result<&Cluster, Error> {
        match &self.unusable {
            Some(error) => Err(error.clone()),
            None => Ok(self.others.last().unwrap_or(self.batch_cluster)),
        }
    }

    /// Fails if new operations currently refer to an immutable allocation.
    #[inline]
    pub(super) fn check_mutable(&self) -> Result<(), Error> {
        self.others
            .last()
            .unwrap_or(self.batch_cluster)
            .check_mutable()
    }

    /// Checks the bounds of a new operation against the currently selected handle, and translates
    /// its range to cluster-wide addresses.
    #[inline(always)]
    pub(super) fn locate(&self, addr: u64, len: u64) -> Result<Located<'_>, Error> {
        match self.others.last() {
            None => self.batch_cluster.locate(addr, len),
            Some(_) => self.locate_in_selected(addr, len),
        }
    }

    #[inline(never)]
    fn locate_in_selected(&self, addr: u64, len: u64) -> Result<Located<'_>, Error> {
        self.usable()?.locate(addr, len)
    }
}
