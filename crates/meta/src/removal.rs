//! Removing the last server, and with it the end of the address space.
//!
//! No allocation may have a byte on that server. Programs may also have written there by plain
//! addresses, and only the memory knows that. So a removal begins with a *check*, unless the
//! operator discards those bytes:
//!
//! 1. The first entry ends allocations in the range, and begins a membership epoch.
//! 2. Each server with a replica of the range closes it, looks for a written block, and reports the
//!    result.
//! 3. One report of a written block rejects the removal, and the range opens again. Reports without
//!    one from a majority of the replicas remove the server. Each acknowledged write is on a
//!    majority, so one of them would have found it.
//!
//! With replicas, each block that had a copy on the removed server gets one on the next server of
//! the shorter ring. That copy is rebuilt from the other replicas. So the removal is one step, and
//! it needs nothing from the removed server.

use mcomp_wire::members::{RemovalCheck, RemovedServer};
use mcomp_wire::meta::CommandResult;
use mcomp_wire::{ClusterSize, ReplicaPlacement, Space, Status, limits};
use uuid::Uuid;

use crate::allocator::Run;
use crate::state::{InvariantResult, invalid};
use crate::{CommandError, MetadataState};

/// Number of allocations that an error names.
const NAMED: usize = 5;
/// Bytes of a name in that error.
const NAME_BYTES: usize = 48;

impl MetadataState {
    /// Begins the check of the last server, or removes it at once with `discard`. A server that is
    /// still being added has no addresses, and needs no check.
    pub(crate) fn remove_server(
        &mut self,
        server: u32,
        replicas: u32,
        discard: bool,
        epoch: u64,
    ) -> Result<CommandResult, CommandError> {
        self.check_last(server, replicas)?;
        self.check_epoch(epoch)?;
        self.check_no_move()?;
        self.check_no_incoming()?;
        self.check_no_allocations(server)?;
        if discard || self.members.shape.step > 0 {
            self.drop_last_server();
        } else {
            self.members.epoch += 1;
            let check = RemovalCheck {
                server,
                replicas,
                epoch: self.members.epoch,
                unwritten_on: Vec::new(),
                written: None,
            };
            self.set_removal(Some(check));
        }
        Ok(CommandResult::Done)
    }

    /// Takes the result of the check on one replica. `written` is the address of a written block.
    pub(crate) fn removal_checked(
        &mut self,
        reporter: u32,
        epoch: u64,
        written: Option<u64>,
    ) -> Result<CommandResult, CommandError> {
        let Some(mut check) = self
            .members
            .open_removal()
            .filter(|check| check.epoch == epoch)
            .cloned()
        else {
            // The check has ended without this report.
            return Ok(CommandResult::Done);
        };
        let placement = ReplicaPlacement::new(self.members.shape, check.replicas);
        if placement
            .and_then(|placement| placement.replica_of(reporter, check.server))
            .is_none()
        {
            return Err(invalid(format!(
                "server {reporter} has no replica of the memory of server {}",
                check.server
            )));
        }
        check.written = written;
        if written.is_none() && !check.unwritten_on.contains(&reporter) {
            check.unwritten_on.push(reporter);
        }
        if epoch != self.members.epoch {
            // A server has lost its memory meanwhile, so its blocks cannot spare another replica.
            self.set_removal(None);
        } else if check.unwritten_on.len() as u32 > check.replicas / 2 {
            self.drop_last_server();
        } else {
            self.set_removal(Some(check));
        }
        Ok(CommandResult::Done)
    }

    fn check_last(&self, server: u32, replicas: u32) -> Result<(), CommandError> {
        let last = self.members.shape.servers() - 1;
        if server > last || self.members.servers.is_empty() {
            return Err(invalid(format!(
                "there is no server {server}: the last one is server {last}"
            )));
        }
        if server < last {
            return Err(invalid(format!(
                "server {server} is not the last one, and the address space can have no hole: to \
                 free its machine, remove server {last}, and move server {server} to its place \
                 with `mcomp member replace`"
            )));
        }
        if last == 0 {
            return Err(invalid(
                "server 0 is the only one: to delete the cluster, stop it and run `mcomp purge`",
            ));
        }
        if ReplicaPlacement::new(ClusterSize { n: last, step: 0 }, replicas).is_none() {
            return Err(invalid(format!(
                "{last} servers would be left, and each block needs {replicas} for its replicas: \
                 keep server {server}, or move it with `mcomp member replace`"
            )));
        }
        if self.members.removals == u16::MAX {
            let message = "65,535 servers were removed, which is the limit: restore a snapshot \
                           into a new cluster";
            return Err(CommandError::new(Status::Full, message));
        }
        Ok(())
    }

    /// Rejects a removal while an allocation has a byte on the last server, or freed memory there
    /// is still mapped.
    fn check_no_allocations(&self, server: u32) -> Result<(), CommandError> {
        let first = u64::from(server) * self.space.k();
        let is_there = |run: Run| run.addr + run.capacity > first;
        let allocations = self
            .allocations
            .iter()
            .filter(|(addr, allocation)| allocation.runs(**addr).any(is_there));
        let allocations = allocations.map(|(addr, allocation)| match &allocation.name {
            Some(name) => format!("{:?}", &name[..name.floor_char_boundary(NAME_BYTES)]),
            None => format!("the one at {addr}"),
        });
        let mapped = self
            .withheld()
            .filter(|run| is_there(*run))
            .map(|run| run.addr.to_string());
        let message = match (list(allocations), list(mapped)) {
            (None, None) => return Ok(()),
            (Some(allocations), _) => format!(
                "server {server} has memory of allocations: {allocations}; free them, or copy \
                 them to other servers (`mcomp ls` lists all)"
            ),
            (None, Some(addrs)) => format!(
                "server {server} has freed memory that is still mapped, at {addrs}: end these \
                 mappings (`mcomp map ls`)"
            ),
        };
        Err(CommandError::new(Status::Locked, message))
    }

    fn drop_last_server(&mut self) {
        let server = self.members.shape.servers() - 1;
        let record = self
            .members
            .servers
            .pop()
            .expect("each server has a record");
        let replicated = self
            .members
            .members
            .remove(&server)
            .map(|member| member.memory);
        let memory = self.memories.remove(&server).or(replicated);
        let members = &mut self.members;
        if members.removed.len() == limits::MAX_SERVERS as usize {
            members.removed.remove(0);
        }
        members.removed.push(RemovedServer {
            server,
            disk: record.disk,
            memory,
        });
        members.removals += 1;
        members.first_servers = members.first_servers.min(server);
        members.shape = ClusterSize { n: server, step: 0 };
        members.epoch += 1;
        self.space = Space::new(self.space.k(), server).expect("a smaller space is valid");
        self.begin_leaving(server, record);
        self.set_removal(None);
    }

    fn set_removal(&mut self, check: Option<RemovalCheck>) {
        self.members.removal = check;
        self.renew_allocator();
        self.note_list_change();
    }

    /// The memory that is closed to allocations during a check.
    pub(crate) fn closed_run(&self) -> Option<Run> {
        let k = self.space.k();
        self.members.open_removal().map(|check| Run {
            addr: u64::from(check.server) * k,
            capacity: k,
        })
    }

    /// Rejects a command that must not run beside a check.
    pub(crate) fn check_no_removal(&self) -> Result<(), CommandError> {
        let Some(RemovalCheck { server, .. }) = self.members.open_removal() else {
            return Ok(());
        };
        let message = format!(
            "server {server} is being removed: wait for that with `mcomp member remove {server}`"
        );
        Err(CommandError::new(Status::Locked, message))
    }

    /// Rejects the memory of a server that was removed. It would return with the bytes of that
    /// time.
    pub(crate) fn check_not_removed(&self, memory: Uuid) -> Result<(), CommandError> {
        match self
            .members
            .removed
            .iter()
            .find(|removed| removed.memory == Some(memory))
        {
            None => Ok(()),
            Some(RemovedServer { server, .. }) => Err(invalid(format!(
                "this memory is that of server {server} before its removal: run `mcomp purge`"
            ))),
        }
    }

    /// Checks the removals of a decoded state.
    pub(crate) fn check_removals(&self) -> InvariantResult {
        let ClusterSize { n, step } = self.members.shape;
        if let Some(check) = self.members.open_removal() {
            let remaining = ClusterSize {
                n: check.server,
                step,
            };
            let fits_replicas = ReplicaPlacement::new(remaining, check.replicas).is_some();
            let is_last = check.server == n - 1 && step == 0 && !self.members.servers.is_empty();
            if !fits_replicas || !is_last || self.members.removals == u16::MAX {
                return Err("the server that is being removed cannot be removed".into());
            }
        }
        if self.members.removed.len() > limits::MAX_SERVERS as usize {
            return Err("too many removed servers are listed".into());
        }
        Ok(())
    }
}

/// The first items, and the number of the others. `None` without items.
fn list(mut items: impl Iterator<Item = String>) -> Option<String> {
    let named = items
        .by_ref()
        .take(NAMED)
        .reduce(|list, item| format!("{list}, {item}"))?;
    Some(match items.count() {
        0 => named,
        others => format!("{named} and {others} more"),
    })
}
