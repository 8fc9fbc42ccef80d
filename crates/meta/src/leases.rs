//! Leases, which free an allocation at a deadline unless they are renewed. Each new holder of a
//! lease gets a higher fencing token.

use mcomp_wire::meta::{CommandResult, Lease, Owner};
use mcomp_wire::{Status, limits};
use uuid::Uuid;

use crate::records::LeaseState;
use crate::state::{ApplyContext, Expiry, invalid};
use crate::{CommandError, MemoryEffect, MetadataState};

fn check_duration(lease_ms: u64) -> Result<(), CommandError> {
    let min = limits::LEASE_MS.start();
    let max = limits::LEASE_MS.end();
    if !limits::LEASE_MS.contains(&lease_ms) {
        return Err(invalid(format!(
            "a lease of {lease_ms} ms is not allowed: choose {min} to {max} ms"
        )));
    }
    Ok(())
}

impl MetadataState {
    /// Checks the duration of a new lease, and that the limit on the number of leases allows it.
    pub(crate) fn check_lease(&self, lease_ms: u64) -> Result<(), CommandError> {
        check_duration(lease_ms)?;
        if self.leases.len() >= limits::MAX_LEASES {
            let message = format!("the limit of {} leases is reached", limits::MAX_LEASES);
            return Err(CommandError::new(Status::Full, message));
        }
        Ok(())
    }

    /// Creates a lease for the new allocation at `addr`, and returns the lease's ID.
    pub(crate) fn grant_lease(
        &mut self,
        addr: u64,
        lease_ms: u64,
        shared: bool,
        context: &ApplyContext,
    ) -> Uuid {
        let id = context.stamp.random;
        let fence = self.next_serial();
        let deadline_ms = self.deadline_in(lease_ms);
        self.leases.insert(
            id,
            LeaseState {
                addr,
                fence,
                deadline_ms,
                shared,
                moved_at: 0,
            },
        );
        self.expiries.insert((deadline_ms, Expiry::Lease(id)));
        id
    }

    pub(crate) fn renew_lease(
        &mut self,
        id: Uuid,
        lease_ms: u64,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.find_lease(id)?;
        check_duration(lease_ms)?;
        let deadline_ms = self.deadline_in(lease_ms);
        let lease = self.leases.get_mut(&id).expect("it was found");
        let before_ms = std::mem::replace(&mut lease.deadline_ms, deadline_ms);
        let addr = lease.addr;
        self.expiries.remove(&(before_ms, Expiry::Lease(id)));
        self.expiries.insert((deadline_ms, Expiry::Lease(id)));
        self.emit_guard(addr, context);
        Ok(CommandResult::Lease(self.lease(id)))
    }

    pub(crate) fn release_lease(
        &mut self,
        id: Uuid,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let addr = self.find_lease(id)?.addr;
        Ok(CommandResult::Freed {
            allocations: 1,
            bytes: self.remove(addr, context),
        })
    }

    pub(crate) fn transfer_lease(
        &mut self,
        id: Uuid,
        to: Uuid,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let addr = self.find_lease(id)?.addr;
        if !self.sessions.contains_key(&to) {
            return Err(CommandError::new(
                Status::NoSession,
                format!("session {to}, the new holder of the lease, has ended"),
            ));
        }
        let fence = self.next_serial();
        self.leases.get_mut(&id).expect("it was found").fence = fence;
        self.set_owner(addr, Owner::Session(to));
        self.move_lease(id, addr, context);
        Ok(CommandResult::Lease(self.lease(id)))
    }

    /// Attaches an existing lease to the allocation at `addr`, after the lease has changed its
    /// holder or its memory.
    pub(crate) fn move_lease(&mut self, id: Uuid, addr: u64, context: &mut ApplyContext) {
        let lease = self.leases.get_mut(&id).expect("it was found");
        lease.addr = addr;
        lease.moved_at = self.index;
        context.effect(MemoryEffect::Seal {
            addr,
            len: self.allocations[&addr].capacity,
        });
        self.emit_guard(addr, context);
    }

    pub(crate) fn expire_lease(&mut self, id: Uuid, context: &mut ApplyContext) {
        let addr = self.leases[&id].addr;
        self.remove(addr, context);
    }

    pub(crate) fn find_lease(&self, id: Uuid) -> Result<&LeaseState, CommandError> {
        let message = || format!("no lease {id}: it was released or has expired");
        self.leases
            .get(&id)
            .ok_or_else(|| CommandError::new(Status::NoLease, message()))
    }

    /// Returns the lease as reported to clients. Panics if it does not exist.
    pub(crate) fn lease(&self, id: Uuid) -> Lease {
        let LeaseState {
            fence,
            deadline_ms,
            shared,
            ..
        } = self.leases[&id];
        Lease {
            id,
            fence,
            deadline_ms,
            remaining_ms: deadline_ms.saturating_sub(self.now_ms),
            shared,
        }
    }
}
