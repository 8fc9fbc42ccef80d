//! Adding a server at the end of the address space.
//!
//! Without replicas, the address space grows at once. With replicas, copies of blocks move first,
//! one server at a time ([`mcomp_wire::ReplicaPlacement`]). A step ends when the receiving server
//! reports that it has its copies. Each step begins a new membership epoch, so messages from
//! servers that have not applied it are dropped.

use mcomp_wire::members::{ServerLocation, VersionRange};
use mcomp_wire::meta::CommandResult;
use mcomp_wire::{ClusterSize, ReplicaPlacement, Space, Status, limits};
use uuid::Uuid;

use crate::allocator::{Allocator, MAX_SPACE_BYTES};
use crate::servers::being_replaced;
use crate::state::invalid;
use crate::{CommandError, MetadataState};

impl MetadataState {
    /// Starts to add a server; without replicas, adds it at once.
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
            // The new server has not joined, so it may still get another address.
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

    /// Ends a step: the receiving server has all copies that move to it.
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
            // A report about an earlier step was repeated or delayed.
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
            self.renew_allocator();
        }
        self.members.shape = shape;
        self.members.epoch += 1;
        self.note_list_change();
        Ok(CommandResult::Done)
    }

    /// Makes the allocator for the present address space, which holds all allocations.
    pub(crate) fn renew_allocator(&mut self) {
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

    /// The address space with one more server.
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

    /// Rejects a command that is based on an older membership epoch. Its sender saw that all
    /// servers had their memory, and one may have lost it since: each loss begins a new epoch.
    pub(crate) fn check_epoch(&self, epoch: u64) -> Result<(), CommandError> {
        if epoch != self.members.epoch {
            let message = "the members have changed: check all servers and try again";
            return Err(CommandError::new(Status::Busy, message));
        }
        Ok(())
    }

    /// Rejects a step while a server is moved: it arrives without its memory, and the receiver of
    /// copies lacks some too.
    pub(crate) fn check_no_move(&self) -> Result<(), CommandError> {
        match &self.members.moving {
            Some(moving) => Err(being_replaced(moving.server)),
            None => Ok(()),
        }
    }

    /// Rejects a change of the address space while an allocation table for the present one is
    /// received.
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
