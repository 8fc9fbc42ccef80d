//! Adds a server at the end of the address space.
//!
//! Without replication, the address space grows immediately. With replication, some replicas must
//! first move to their new servers ([`mcomp_wire::ReplicaPlacement`]). This happens in *steps* with
//! one receiving server each, and a step completes when that server reports that it has all its
//! copies. Every step starts a new membership epoch, so that replication messages from servers
//! still using the old placement are dropped.

use mcomp_wire::members::{ServerLocation, VersionRange};
use mcomp_wire::meta::CommandResult;
use mcomp_wire::{ClusterSize, ReplicaPlacement, Space, Status, limits};
use uuid::Uuid;

use crate::allocator::{Allocator, MAX_SPACE_BYTES};
use crate::servers::being_replaced;
use crate::state::invalid;
use crate::{CommandError, MetadataState};

impl MetadataState {
    /// Starts adding a server. Without replication, this completes immediately.
    pub(crate) fn add_server(
        &mut self,
        server: u32,
        location: ServerLocation,
        versions: VersionRange,
        replicas: u32,
        epoch: u64,
    ) -> Result<CommandResult, CommandError> {
        if server >= self.members.first_servers
            && self.members.address(server) == Some(&location.address)
        {
            return Ok(CommandResult::Done);
        }
        let ClusterSize { n, step } = self.members.shape;
        let has_joined = self.members.members.contains_key(&n);
        if step > 0 && (server != n || has_joined) {
            return Err(CommandError::new(
                Status::Locked,
                format!("server {n} is being added: wait until that is done"),
            ));
        }
        if server != n || self.members.servers.is_empty() {
            return Err(invalid(format!(
                "there are {n} servers: the next one is server {n}, not {server}"
            )));
        }
        self.check_versions(server, versions)?;
        let record = self.new_record(location)?;
        self.check_epoch(epoch)?;
        self.check_no_move()?;
        if step > 0 {
            // The server is already being added but has not joined yet, so we can still change its
            // address.
            self.members.servers[server as usize] = record;
            self.note_list_change();
            return Ok(CommandResult::Done);
        }
        self.check_no_incoming()?;
        self.extended_space()?;
        if ReplicaPlacement::new(self.members.shape, replicas).is_none() {
            return Err(invalid(format!(
                "{replicas} replicas of each block are not possible on {n} servers"
            )));
        }
        self.members.servers.push(record);
        match replicas {
            1 => self.enter_shape(ClusterSize { n: n + 1, step: 0 }),
            _ => self.enter_shape(ClusterSize { n, step: 1 }),
        }
    }

    /// Handles a server's report that it has received all replicas that move to it in the current
    /// step of adding a server. This advances to the next step.
    pub(crate) fn copies_received(
        &mut self,
        server: u32,
        memory: Uuid,
        shape: ClusterSize,
        replicas: u32,
        epoch: u64,
    ) -> Result<CommandResult, CommandError> {
        let present = self.members.shape;
        if shape != present {
            // A report from an earlier epoch is a harmless duplicate or latecomer.
            return if epoch < self.members.epoch {
                Ok(CommandResult::Done)
            } else {
                Err(invalid("this step has not begun"))
            };
        }
        let receiver = ReplicaPlacement::new(shape, replicas).and_then(ReplicaPlacement::receiver);
        let is_present = self
            .members
            .members
            .get(&server)
            .is_some_and(|member| member.memory == memory);
        if receiver != Some(server) || !is_present {
            return Err(invalid(format!(
                "server {server} receives no copies in this step, or has other memory"
            )));
        }
        self.check_epoch(epoch)?;
        self.check_no_move()?;
        let next = shape.next(replicas);
        if next.n > shape.n {
            self.check_no_incoming()?;
        }
        self.enter_shape(next)
    }

    fn enter_shape(&mut self, shape: ClusterSize) -> Result<CommandResult, CommandError> {
        if shape.n > self.space.n() {
            self.space = self.extended_space()?;
            self.rebuild_allocator();
        }
        self.members.shape = shape;
        self.members.epoch += 1;
        self.note_list_change();
        Ok(CommandResult::Done)
    }

    /// Rebuilds the allocator from the allocation table, after the usable address space has
    /// changed.
    pub(crate) fn rebuild_allocator(&mut self) {
        let closed_slabs = self.allocator.closed_slabs();
        self.allocator = Allocator::new(self.space.k(), self.space.n());
        for run in self.taken_runs().into_iter().chain(self.closed_run()) {
            self.allocator
                .reserve(run)
                .expect("the runs do not overlap");
        }
        for addr in closed_slabs {
            self.allocator.close_slab(addr);
        }
    }

    /// Returns the address space extended by one server, or an error if that would exceed the
    /// limits.
    fn extended_space(&self) -> Result<Space, CommandError> {
        let n = self.space.n() + 1;
        match Space::new(self.space.k(), n) {
            Some(space) if space.size() <= MAX_SPACE_BYTES && n <= limits::MAX_SERVERS => Ok(space),
            _ => Err(CommandError::new(
                Status::Full,
                format!("a cluster of this size cannot have {n} servers"),
            )),
        }
    }

    /// Rejects a command that was prepared in a different membership epoch. The sender checked that
    /// no server had lost its memory. Every such loss starts a new epoch, so the check might no
    /// longer hold.
    pub(crate) fn check_epoch(&self, epoch: u64) -> Result<(), CommandError> {
        if epoch != self.members.epoch {
            let message = "the members have changed: check all servers and try again";
            return Err(CommandError::new(Status::Busy, message));
        }
        Ok(())
    }

    /// Rejects a change to the cluster's size while a server is moving. The moved server usually
    /// arrives without its memory, and resizing would leave a second server short of replicas at
    /// the same time.
    pub(crate) fn check_no_move(&self) -> Result<(), CommandError> {
        match &self.members.moving {
            Some(moving) => Err(being_replaced(moving.server)),
            None => Ok(()),
        }
    }

    /// Rejects a change to the servers while a restore is uploading its allocation table, which was
    /// made for the current address space.
    pub(crate) fn check_no_incoming(&self) -> Result<(), CommandError> {
        match self.incoming {
            None => Ok(()),
            Some(_) => Err(CommandError::new(
                Status::Restoring,
                "a restore is under way: change the servers when it is done",
            )),
        }
    }
}
