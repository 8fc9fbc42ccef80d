//! Commands that publish, rename and free allocations by name.
//!
//! Each command looks up and changes its names within one log entry, so it is atomic. Two clients
//! that race for a name can therefore never free an allocation that neither of them meant.

use std::collections::BTreeSet;

use mcomp_wire::Status;
use mcomp_wire::meta::{CommandResult, Owner, Publication, Replaces, is_ephemeral};
use uuid::Uuid;

use crate::state::{ApplyContext, invalid};
use crate::table::{check_labels, check_name, name_in_use};
use crate::{CommandError, MetadataState, size};

impl MetadataState {
    /// Atomically names and labels some of the session's allocations, and transfers their ownership
    /// to the cluster unless the new labels mark them as ephemeral. We validate all publications
    /// before changing anything.
    pub(crate) fn publish(
        &mut self,
        session: Uuid,
        publications: Vec<Publication>,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let first = publications
            .first()
            .ok_or_else(|| invalid("the list to publish is empty"))?
            .addr;
        check_distinct(&publications)?;
        for publication in &publications {
            self.check_publication(session, publication)?;
        }
        for Publication {
            addr, name, labels, ..
        } in publications
        {
            self.assign_name(addr, name, context);
            if !is_ephemeral(&labels) {
                self.set_owner(addr, Owner::Cluster);
            }
            self.set_labels(addr, labels);
        }
        Ok(CommandResult::Allocation(Box::new(self.allocation(first))))
    }

    fn check_publication(
        &self,
        session: Uuid,
        publication: &Publication,
    ) -> Result<(), CommandError> {
        let Publication {
            addr,
            generation,
            name,
            labels,
            replaces,
        } = publication;
        check_name(name)?;
        check_labels(labels)?;
        let allocation = self.find(*addr, Some(*generation))?;
        if allocation.name.is_some()
            || allocation.lease.is_some()
            || allocation.owner != Owner::Session(session)
        {
            let message = format!(
                "the allocation at {addr} cannot be published: it has a name, a lease or another \
                 owner"
            );
            return Err(invalid(message));
        }
        self.check_replaceable(name, *replaces)
    }

    /// Renames an allocation, freeing any other allocation named `to`. Its handles, mappings, lease
    /// and owner are unaffected.
    pub(crate) fn rename(
        &mut self,
        from: &str,
        to: String,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        check_name(&to)?;
        let addr = self.addr_named(from)?;
        if from != to {
            self.check_replaceable(&to, Replaces::Anything)?;
            self.assign_name(addr, to, context);
        }
        Ok(CommandResult::Allocation(Box::new(self.allocation(addr))))
    }

    pub(crate) fn free_named(
        &mut self,
        name: &str,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.free(self.addr_named(name)?, None, context)
    }

    /// Frees the session's allocations that carry `label` and have neither a name nor a lease.
    pub(crate) fn discard(
        &mut self,
        session: Uuid,
        label: &(String, String),
        context: &mut ApplyContext,
    ) -> CommandResult {
        let is_meant = |addr: &u64| {
            let allocation = &self.allocations[addr];
            allocation.name.is_none()
                && allocation.lease.is_none()
                && allocation.labels.contains(label)
        };
        let addrs: Vec<u64> = self.sessions[&session]
            .owned
            .iter()
            .copied()
            .filter(is_meant)
            .collect();
        self.free_all(&addrs, context)
    }

    /// Checks that `replaces` matches the allocation currently named `name`, if any, and that this
    /// allocation can be freed.
    fn check_replaceable(&self, name: &str, replaces: Replaces) -> Result<(), CommandError> {
        let Some(addr) = self.names.get(name).copied() else {
            return match replaces {
                Replaces::Nothing | Replaces::Anything => Ok(()),
                Replaces::Generation(_) => Err(no_such_name(name)),
            };
        };
        let present = Replaces::Generation(self.allocations[&addr].generation);
        if replaces != Replaces::Anything && replaces != present {
            return Err(name_in_use(name, addr));
        }
        self.check_unleased(addr, None)
    }

    /// Sets the name of the allocation at `addr`. If another allocation has that name, it is freed.
    fn assign_name(&mut self, addr: u64, name: String, context: &mut ApplyContext) {
        if let Some(replaced) = self.names.get(&name).copied() {
            self.remove(replaced, context);
        }
        let allocation = self
            .allocations
            .get_mut(&addr)
            .expect("the allocation was found");
        self.text_bytes -= size::of_texts(allocation.name.as_ref(), &[]);
        self.text_bytes += size::of_texts(Some(&name), &[]);
        if let Some(old) = allocation.name.replace(name.clone()) {
            self.names.remove(&old);
        }
        self.names.insert(name, addr);
    }

    pub(crate) fn set_labels(&mut self, addr: u64, labels: Vec<(String, String)>) {
        let allocation = self
            .allocations
            .get_mut(&addr)
            .expect("the allocation was found");
        self.text_bytes -= size::of_texts(None, &allocation.labels);
        self.text_bytes += size::of_texts(None, &labels);
        allocation.labels = labels;
    }

    pub(crate) fn addr_named(&self, name: &str) -> Result<u64, CommandError> {
        check_name(name)?;
        self.names
            .get(name)
            .copied()
            .ok_or_else(|| no_such_name(name))
    }
}

/// Rejects a list that contains an address or a name twice. One publication could otherwise
/// invalidate the checks made for another.
fn check_distinct(publications: &[Publication]) -> Result<(), CommandError> {
    let addrs: BTreeSet<u64> = publications
        .iter()
        .map(|publication| publication.addr)
        .collect();
    let names: BTreeSet<&str> = publications
        .iter()
        .map(|publication| publication.name.as_str())
        .collect();
    if addrs.len().min(names.len()) < publications.len() {
        return Err(invalid(
            "the list to publish has an allocation or a name twice",
        ));
    }
    Ok(())
}

fn no_such_name(name: &str) -> CommandError {
    CommandError::new(
        Status::NotFound,
        format!("nothing is named {name:?}: it may have been freed or renamed"),
    )
}
