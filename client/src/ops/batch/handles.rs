//! The handles whose addresses the items of a batch use.
//!
//! Frames carry the generation of the cluster that has made the batch, if it is a handle. An item
//! of another handle carries its own.

use mcomp_wire::Generation;

use crate::layout::Located;
use crate::{Cluster, Error};

/// Number of a handle in its batch. The cluster that has made the batch has 0.
pub(super) type HandleIndex = u32;

/// The cluster of a batch, and the handles that [`Batch::on`](super::Batch::on) has selected.
#[derive(Debug)]
pub(super) struct BatchHandles<'a> {
    batch_cluster: &'a Cluster,
    /// They have the fencing token of the batch. New items use the last one.
    others: Vec<Cluster>,
    /// Reason why the selected handle cannot be used.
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

    /// The selected handle and its generation, unless new items use the cluster of the batch.
    #[inline(always)]
    pub(super) fn selected(&self) -> Option<(HandleIndex, Option<Generation>)> {
        self.others
            .last()
            .map(|handle| (self.others.len() as HandleIndex, handle.generation()))
    }

    /// Rejects a new item that would change an immutable allocation.
    #[inline]
    pub(super) fn check_mutable(&self) -> Result<(), Error> {
        self.others
            .last()
            .unwrap_or(self.batch_cluster)
            .check_mutable()
    }

    /// Checks the range of a new item, and returns its addresses in the cluster.
    #[inline(always)]
    pub(super) fn locate(&self, addr: u64, len: u64) -> Result<Located<'_>, Error> {
        match self.others.last() {
            None => self.batch_cluster.locate(addr, len),
            Some(handle) => self.locate_in(handle, addr, len),
        }
    }

    #[inline(never)]
    fn locate_in<'h>(
        &self,
        handle: &'h Cluster,
        addr: u64,
        len: u64,
    ) -> Result<Located<'h>, Error> {
        match &self.unusable {
            Some(error) => Err(error.clone()),
            None => handle.locate(addr, len),
        }
    }
}
