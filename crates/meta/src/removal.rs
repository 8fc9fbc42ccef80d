//! Removes the last server, which shrinks the address space.
//!
//! No allocation may overlap that server. Programs can also write to plain addresses without
//! allocating, which only the memory itself reveals. So unless the operator chooses to discard such
//! data, a removal starts with a *check*:
//!
//! 1. The first log entry closes the server's address range to new allocations, and starts a new
//!    membership epoch.
//! 2. Each server that holds a replica of the range stops serving it, scans it for written blocks,
//!    and reports the result.
//! 3. If any server finds a written block, the removal fails and the range reopens. If a majority
//!    of the replicas finds none, the server is removed. Every acknowledged write is stored on a
//!    majority, so at least one of them would have found it.
//!
//! Only a log entry reopens the range. A removed server's memory and log never become valid again.
//!
//! With replication, each block that had a replica on the removed server gets a new one on the next
//! server in the shortened ring, rebuilt from the remaining replicas. So the removal takes a single
//! step, and needs nothing from the removed server.

use std::collections::BTreeSet;

use mcomp_wire::members::{RemovalCheck, RemovedServer};
use mcomp_wire::meta::{CommandResult, Owner};
use mcomp_wire::{ClusterSize, ReplicaPlacement, Space, Status, limits};
use uuid::Uuid;

use crate::allocator::Run;
use crate::state::{ApplyContext, InvariantResult, invalid};
use crate::{CommandError, MetadataState};

/// The maximum number of allocations that an error message lists.
const NAMED: usize = 5;
/// Allocation names in error messages are truncated to this many bytes.
const NAME_BYTES: usize = 48;

impl MetadataState {
    /// Starts removing the last server by asking its replicas to check for written blocks. We skip
    /// the check and remove it immediately if `discard` is set, or if the server is still being
    /// added and so has no addresses yet.
    pub(crate) fn remove_server(
        &mut self,
        server: u32,
        replicas: u32,
        discard: bool,
        epoch: u64,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.check_last(server, replicas)?;
        self.check_epoch(epoch)?;
        self.check_no_move()?;
        self.check_no_incoming()?;
        if server < self.space.n() {
            self.reclaim_until(context, |state| {
                state.allocator.largest_free_run_on(server) == state.space.k()
            });
        }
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

    /// Handles one replica's report on whether the server being removed holds data. `written` is
    /// the address of a written block, if the replica found one.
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
            // The check has already finished, so this report is no longer needed.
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
            // Some server has lost its memory since the check began. Abort, because its blocks
            // cannot afford to lose another replica.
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

    /// Rejects the removal of the last server if any allocation overlaps it, or if freed memory on
    /// it is still mapped.
    fn check_no_allocations(&self, server: u32) -> Result<(), CommandError> {
        let first = u64::from(server) * self.space.k();
        let is_there = |run: Run| run.addr + run.capacity > first;
        // No listing shows children, so we name their parents instead.
        let mut addrs = BTreeSet::new();
        for (&addr, allocation) in self.allocations.iter() {
            if allocation.runs(addr).any(is_there) {
                addrs.insert(match allocation.owner {
                    Owner::Parent { addr: parent, .. } => parent,
                    _ => addr,
                });
            }
        }
        let allocations = addrs.iter().map(|addr| match &self.allocations[addr].name {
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
        self.rebuild_allocator();
        self.note_list_change();
    }

    /// Returns the address range of the server being removed, if any. We reserve it in the
    /// allocator so that nothing new is placed there.
    pub(crate) fn closed_run(&self) -> Option<Run> {
        let k = self.space.k();
        self.members.open_removal().map(|check| Run {
            addr: u64::from(check.server) * k,
            capacity: k,
        })
    }

    /// Fails if a server is being removed. Call this for commands that must not run concurrently
    /// with a removal.
    pub(crate) fn check_no_removal(&self) -> Result<(), CommandError> {
        let Some(RemovalCheck { server, .. }) = self.members.open_removal() else {
            return Ok(());
        };
        let message = format!(
            "server {server} is being removed: wait for that with `mcomp member remove {server}`"
        );
        Err(CommandError::new(Status::Locked, message))
    }

    /// Rejects memory that belonged to a removed server, because its contents are stale.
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

    /// Validates the pending removal and the list of removed servers in a decoded state.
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

/// Joins the first few items with commas, followed by "and N more". Returns `None` if there are no
/// items.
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
