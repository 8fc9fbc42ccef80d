//! Child allocations: unnamed allocations that belong to another allocation, their *parent*.
//!
//! A child holds data that is only meaningful together with its parent's contents, such as an
//! array's idempotency keys. So it is freed by whichever command frees the parent, and no command
//! can free, resize, map or publish it alone. A parent's children form a list, which can only be
//! appended to or freed as a whole.
//!
//! The commands need no session, so a resent one is executed again, possibly much later. Each
//! therefore carries a condition that its own execution makes false for good.

use std::collections::BTreeSet;

use mcomp_wire::meta::{AllocationSpec, CommandResult, LOST, Owner, ParentId, servers_of};
use mcomp_wire::{Status, limits};

use crate::records::AllocationEntry;
use crate::state::{ApplyContext, invalid};
use crate::{CommandError, MetadataState};

impl MetadataState {
    /// Appends a child to `parent`, unless its list of children has changed since it had `version`.
    pub(crate) fn add_child(
        &mut self,
        parent: ParentId,
        version: u64,
        spec: AllocationSpec,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let addr = parent.addr;
        if self.find_parent(parent)?.children_version != version {
            let message = format!(
                "the children of the allocation at {addr} have changed: look them up again"
            );
            return Err(CommandError::new(Status::Exists, message));
        }
        self.check_not_child(addr)?;
        if spec.name.is_some() || spec.lease_ms.is_some() {
            return Err(invalid(
                "a child allocation cannot have a name or a lease: it lives as long as its parent",
            ));
        }
        let position = self.child_count(addr);
        if position >= limits::MAX_CHILDREN {
            let message = format!(
                "the allocation at {addr} has {position} children, which is the limit: free them \
                 (for an array, `forget` its keys)"
            );
            return Err(CommandError::new(Status::Full, message));
        }
        self.check_memory_for_allocation(None)?;
        let child = self.allocate(Owner::Parent { addr, position }, spec, context)?;
        self.advance_children_version(addr);
        Ok(child)
    }

    /// Frees all children of `parent`, if the first one has the generation `first`.
    pub(crate) fn free_children(
        &mut self,
        parent: ParentId,
        first: u64,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.find_parent(parent)?;
        if let Some(child) = self.children.get(&(parent.addr, 0))
            && self.allocations[child].generation == first
        {
            self.remove_children(parent.addr, context);
            self.advance_children_version(parent.addr);
        }
        Ok(CommandResult::Done)
    }

    pub(crate) fn remove_children(&mut self, parent: u64, context: &mut ApplyContext) {
        let children: Vec<u64> = self.children_of(parent, 0).collect();
        for child in children {
            self.remove(child, context);
        }
    }

    /// Invalidates all children of each parent that has memory on `server`, or has a child with
    /// memory there, because that memory now reads as zeros.
    ///
    /// Such children no longer describe their parent. Freeing them would hide that: an array would
    /// forget its keys, and count their additions again. So we keep them, but revoke their
    /// generations, and give them the label [`LOST`] in place of those that explain their contents.
    pub(crate) fn mark_lost_children(&mut self, server: u32, context: &mut ApplyContext) {
        let is_affected = |addr: u64| {
            let mut runs = self.allocations[&addr].runs(addr);
            runs.any(|run| servers_of(run.addr, run.capacity, self.space.k()).contains(&server))
        };
        let mut parents = BTreeSet::new();
        for (&(parent, _), &child) in &self.children {
            if is_affected(parent) || is_affected(child) {
                parents.insert(parent);
            }
        }
        for parent in parents {
            let children: Vec<u64> = self.children_of(parent, 0).collect();
            for child in children {
                self.renew_generation(child, context);
                self.set_labels(child, vec![(LOST.0.to_owned(), LOST.1.to_owned())]);
            }
            self.advance_children_version(parent);
        }
    }

    fn advance_children_version(&mut self, parent: u64) {
        let parent = self
            .allocations
            .get_mut(&parent)
            .expect("the parent was found");
        parent.children_version = parent.children_version.wrapping_add(1);
    }

    /// Returns the addresses of the children of the allocation at `parent`, in the order of their
    /// creation, starting at position `from`.
    pub(crate) fn children_of(&self, parent: u64, from: u32) -> impl Iterator<Item = u64> {
        self.children
            .range((parent, from)..=(parent, u32::MAX))
            .map(|(_, child)| *child)
    }

    pub(crate) fn child_count(&self, parent: u64) -> u32 {
        let mut children = self.children.range((parent, 0)..=(parent, u32::MAX));
        children.next_back().map_or(0, |((_, last), _)| last + 1)
    }

    /// Looks up a parent. Like a request through a handle, this fails with `NotFound` even if
    /// another allocation has taken its address.
    pub(crate) fn find_parent(&self, parent: ParentId) -> Result<&AllocationEntry, CommandError> {
        self.find(parent.addr, Some(parent.generation))
            .map_err(|_| CommandError::new(Status::NotFound, parent.gone_message()))
    }

    /// Fails if the allocation at `addr` is a child, which must not be changed on its own.
    pub(crate) fn check_not_child(&self, addr: u64) -> Result<(), CommandError> {
        let Owner::Parent { addr: parent, .. } = self.allocations[&addr].owner else {
            return Ok(());
        };
        Err(invalid(format!(
            "the allocation at {addr} is a child of the one at {parent}: use that address"
        )))
    }

    /// Fails if the allocation at `addr` has children. Call this before moving or shrinking it,
    /// because the children might describe its present location or contents.
    pub(crate) fn check_childless(&self, addr: u64) -> Result<(), CommandError> {
        if self.child_count(addr) == 0 {
            return Ok(());
        }
        let message = format!(
            "the allocation at {addr} has children, so it cannot move or shrink: free them (for an \
             array, `forget` its keys) first"
        );
        Err(CommandError::new(Status::Locked, message))
    }
}
