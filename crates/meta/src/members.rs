//! Tracks the identity of each server's memory, so that the cluster notices when a server has lost
//! it.
//!
//! A server reports its memory's random ID when it starts. With replication, new memory gets a new
//! *incarnation* number, which makes its Paxos ballots unique, and starts a new *membership epoch*.
//! Replicas drop messages from other epochs, so votes cast by the lost memory no longer count.

use mcomp_wire::Status;
use mcomp_wire::members::MemberState;
use mcomp_wire::meta::{CommandResult, Member, MembersReport, OnLoss};
use uuid::Uuid;

use crate::servers::{check_records, not_a_member};
use crate::state::{ApplyContext, InvariantResult, invalid};
use crate::{CommandError, MetadataState, mutant};

impl MetadataState {
    /// Returns the list of servers, with their addresses and the identity of their memory.
    pub fn members(&self) -> &MembersReport {
        &self.members
    }

    /// Registers a replicating server that has started with the given `memory`. `epoch` is the
    /// latest membership epoch in which that memory has voted, or 0 for new memory. If `disk`
    /// identifies the target of a move, this also completes the move.
    pub(crate) fn join(
        &mut self,
        server: u32,
        memory: Uuid,
        disk: u64,
        epoch: u64,
    ) -> Result<CommandResult, CommandError> {
        let Some((member_state, _)) = self.members.process(server, disk) else {
            return Err(not_a_member(server));
        };
        let may_join = matches!(member_state, MemberState::Present | MemberState::Target);
        mutant!(AnyMember, may_join = true);
        if !may_join {
            return Err(not_a_member(server));
        }
        if member_state == MemberState::Target {
            self.check_no_incoming()?;
        }
        self.check_not_removed(memory)?;
        self.raise_epoch(epoch);
        let joined = self.join_memory(server, memory, epoch > 0)?;
        if member_state == MemberState::Target {
            self.switch_move();
        }
        Ok(joined)
    }

    /// Raises the membership epoch to one that a server's memory has seen. If this log is behind,
    /// the memory dates from an earlier log that was lost, and we must not reuse that log's epochs
    /// or incarnation numbers.
    pub(crate) fn raise_epoch(&mut self, epoch: u64) {
        if epoch > self.members.epoch {
            self.members.epoch = epoch;
            // Every new incarnation started a new epoch, so the epoch is an upper bound for the
            // incarnation numbers used.
            self.last_incarnation = self
                .last_incarnation
                .max(u16::try_from(epoch).unwrap_or(u16::MAX));
        }
    }

    /// Records a server's memory, and assigns an incarnation number if it is new. `has_voted` says
    /// whether this memory has taken part in replication before.
    fn join_memory(
        &mut self,
        server: u32,
        memory: Uuid,
        has_voted: bool,
    ) -> Result<CommandResult, CommandError> {
        self.log_was_lost |= has_voted && self.members.members.is_empty();
        let previous = self.members.members.get(&server);
        // A server that was added later takes over existing blocks from other servers, so it must
        // rebuild them as if it had lost its memory.
        let is_added = server >= self.members.first_servers;
        mutant!(EmptyVoter, is_added = false);
        // If the log was lost while other servers kept their memory, the cluster is not new. A
        // server that shows up with fresh memory must then have lost its blocks.
        let is_lost_with_log = self.log_was_lost && !has_voted;
        let lost_memory = previous.is_some() || is_added || is_lost_with_log;
        if let Some(member) = previous.filter(|member| member.memory == memory) {
            return Ok(CommandResult::Joined(member.clone()));
        }
        // Reject memory that has been superseded, because it lacks later writes. Either it was left
        // behind on some machine, or this command was delayed.
        if previous.is_some_and(|member| member.previous_memory == Some(memory) || has_voted) {
            let message = format!(
                "the memory of server {server} is stale, because the server has new memory since: \
                 run `mcomp purge` on the machine with the old memory"
            );
            return Err(invalid(message));
        }
        let previous_memory = previous.map(|member| member.memory);
        let Some(incarnation) = self.last_incarnation.checked_add(1) else {
            let message = "all 65,535 incarnations are used, because servers lost their memory so \
                           often: restore a snapshot";
            return Err(CommandError::new(Status::Full, message));
        };
        self.last_incarnation = incarnation;
        let member = Member {
            memory,
            incarnation,
            lost_memory,
            previous_memory,
        };
        self.members.members.insert(server, member.clone());
        self.members.epoch += 1;
        Ok(CommandResult::Joined(member))
    }

    /// Records the memory ID of an unreplicated server, and reports whether the server's earlier
    /// memory is lost. `on_loss` decides whether the new ID then replaces the earlier one.
    pub(crate) fn report_memory(
        &mut self,
        server: u32,
        memory: Uuid,
        on_loss: OnLoss,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        if server >= self.members.shape.servers() {
            return Err(invalid(format!("there is no server {server}")));
        }
        self.check_not_removed(memory)?;
        let recorded = *self.memories.entry(server).or_insert(memory);
        if on_loss == OnLoss::Accept && recorded != memory {
            self.mark_lost_children(server, context);
        }
        if on_loss != OnLoss::Wait {
            self.memories.insert(server, memory);
        }
        Ok(CommandResult::MemoryReported {
            is_lost: self.memories[&server] != memory,
        })
    }

    /// Validates the server list and incarnation numbers of a decoded state.
    pub(crate) fn check_members(&self) -> InvariantResult {
        let mut used: Vec<u16> = self
            .members
            .members
            .values()
            .map(|member| member.incarnation)
            .collect();
        used.sort_unstable();
        let repeats = used.windows(2).any(|pair| pair[0] == pair[1]);
        let are_in_range = used
            .iter()
            .all(|incarnation| (1..=self.last_incarnation).contains(incarnation));
        if repeats || !are_in_range {
            return Err("the incarnations of the members are invalid".into());
        }
        let mut servers = self.members.members.keys().chain(self.memories.keys());
        let are_known = servers.all(|server| *server < self.members.shape.servers());
        if !are_known || self.members.epoch < u64::from(self.last_incarnation) {
            return Err("a member is unknown, or the membership epoch is too low".into());
        }
        check_records(&self.members)
    }
}
