//! Applies one log entry: advances the clock, expires whatever is due, and executes the entry's
//! command unless it is a duplicate.

use std::collections::BTreeSet;

use mcomp_wire::lineage::SnapshotEvent;
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult, Owner, servers_of};
use mcomp_wire::{Status, limits};
use uuid::Uuid;

use crate::entry::CommandId;
use crate::sessions::CommandStatus;
use crate::state::{ApplyContext, CommandOutcome, Expiry, invalid};
use crate::{ApplyResult, CommandError, CommandKey, Entry, MemoryEffect, MetadataState, size};

/// A new log starts its serial numbers (generations and fencing tokens) at the Unix time in
/// milliseconds times this factor. We assume that no cluster averages more than 16,000 serial
/// numbers per second over its lifetime, so the tokens of any earlier log are lower.
const SERIALS_PER_MS: u64 = 16;

/// Returns the initial serial number for a log that is created at Unix time `unix_ms`.
pub(crate) fn first_serial(unix_ms: u64) -> u64 {
    unix_ms
        .saturating_mul(SERIALS_PER_MS)
        .min(limits::MAX_SERIAL_GIVEN)
}

impl MetadataState {
    /// Applies the entry at `index`, which must be higher than any index applied before.
    pub fn apply(&mut self, index: u64, entry: Entry) -> ApplyResult {
        self.skip(index);
        self.now_ms = self.now_ms.max(entry.stamp.now_ms);
        if self.log_id == 0 {
            self.log_id = entry.stamp.log_id();
            self.serial = self.serial.max(first_serial(self.now_ms));
        }
        let mut context = ApplyContext {
            stamp: entry.stamp,
            result: ApplyResult::default(),
        };
        self.expire(&mut context);
        if let Some(request) = entry.request {
            let key = CommandKey::of(&request);
            if let Some(reply) = self.execute(request, &mut context) {
                context.result.replies.push((key, reply));
            }
        }
        context.result
    }

    /// Expires all sessions, leases and waits whose deadline has passed.
    fn expire(&mut self, context: &mut ApplyContext) {
        while let Some((due_ms, _)) = self.expiries.first()
            && *due_ms <= self.now_ms
        {
            let (_, expiry) = self.expiries.pop_first().expect("the set is not empty");
            match expiry {
                Expiry::Session(id) => {
                    self.expired_sessions
                        .add(id, &self.sessions[&id], size::of_command);
                    self.end_session(id, Owner::Orphaned, context);
                }
                Expiry::Lease(id) => self.expire_lease(id, context),
                Expiry::LockWaiter(name, id) => self.expire_lock_waiter(&name, id, context),
                Expiry::BarrierWaiter(name, id) => self.expire_barrier_waiter(&name, id, context),
            }
        }
    }

    /// Executes a command, or returns its cached reply if it is a retry. Returns `None` if the
    /// command is waiting for a lock or barrier, in which case a later entry produces the reply.
    fn execute(
        &mut self,
        request: CommandRequest,
        context: &mut ApplyContext,
    ) -> Option<Result<CommandReply, CommandError>> {
        // Effects recorded so far come from expirations, and don't belong in this command's reply.
        let earlier = context.result.effects.len();
        let opened = match request.command {
            Command::OpenSession { ttl_ms, .. } => Some(self.open_session(ttl_ms, None, context)),
            Command::OpenSessionFrom { ttl_ms, origin, .. } => {
                Some(self.open_session(ttl_ms, Some(origin), context))
            }
            _ => None,
        };
        if let Some(opened) = opened {
            return Some(opened.map(|result| self.reply_with(result)));
        }
        if let Command::EndSession { session } = request.command {
            if !self.sessions.contains_key(&session) {
                let message = format!("no session {session}: it has ended");
                return Some(Err(CommandError::new(Status::NotFound, message)));
            }
            self.end_session(session, Owner::Orphaned, context);
            return Some(Ok(self.reply_after(
                CommandResult::Done,
                &context.result.effects[earlier..],
            )));
        }
        if let Some(result) = self.run_command_of_server(&request.command, context) {
            return Some(
                result.map(|result| self.reply_after(result, &context.result.effects[earlier..])),
            );
        }
        if let Command::AddChild { .. } | Command::FreeChildren { .. } = request.command {
            let result = self.change_children(request.command, context);
            return Some(
                result.map(|result| self.reply_after(result, &context.result.effects[earlier..])),
            );
        }
        if let Command::Record(event) = request.command {
            return Some(self.record(event));
        }
        if self.is_repeated_replacement(&request) {
            return Some(Ok(self.reply_with(CommandResult::Done)));
        }
        let key = CommandKey::of(&request);
        match self.session_for(&request) {
            Ok(CommandStatus::New) => {}
            Ok(CommandStatus::Waits) => return None,
            Ok(CommandStatus::Done(reply)) => return Some(reply),
            Ok(CommandStatus::Heartbeat) => return Some(Ok(self.reply_with(CommandResult::Done))),
            Ok(CommandStatus::Copied) => {
                return Some(Err(self.reject_copies(key.session, context)));
            }
            Err(error) => return Some(Err(error)),
        }
        let outcome = self.run_command(key.session, key.number, request.command, context);
        let reply = match outcome {
            Ok(None) => None,
            Ok(Some(result)) => Some(Ok(
                self.reply_after(result, &context.result.effects[earlier..])
            )),
            Err(error) => Some(Err(error)),
        };
        self.store_reply(key, reply.clone());
        reply
    }

    /// Executes a command that a server sends about itself or its peers. Such commands have no
    /// session. Returns `None` if `command` is of any other kind.
    fn run_command_of_server(
        &mut self,
        command: &Command,
        context: &mut ApplyContext,
    ) -> Option<Result<CommandResult, CommandError>> {
        Some(match *command {
            Command::Join {
                server,
                memory,
                disk,
                epoch,
            } => self.join(server, memory, disk, epoch),
            Command::CopiesReceived {
                server,
                memory,
                shape,
                replicas,
                epoch,
            } => self.copies_received(server, memory, shape, replicas, epoch),
            Command::ReportMemory {
                server,
                memory,
                on_loss,
            } => self.report_memory(server, memory, on_loss, context),
            Command::RemovalChecked {
                server,
                epoch,
                written,
            } => self.removal_checked(server, epoch, written),
            Command::Describe {
                server,
                disk,
                ref location,
                versions,
            } => self.describe(server, disk, location.clone(), versions),
            Command::AdmitDisk {
                server,
                ref address,
                disk,
            } => self.admit_disk(server, address, disk),
            Command::DecideMove {
                server,
                attempt,
                switches,
            } => self.decide_move(server, attempt, switches),
            _ => return None,
        })
    }

    /// Executes a command that adds or frees child allocations. These have no session either.
    fn change_children(
        &mut self,
        command: Command,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        self.check_no_restore(&command)?;
        match command {
            Command::AddChild {
                parent,
                version,
                spec,
            } => self.add_child(parent, version, spec, context),
            Command::FreeChildren { parent, first } => self.free_children(parent, first, context),
            _ => unreachable!("not a command about children"),
        }
    }

    fn record(&mut self, event: SnapshotEvent) -> Result<CommandReply, CommandError> {
        if !event.is_valid() {
            return Err(invalid(
                "the record has an invalid name, or too many ancestors",
            ));
        }
        self.snapshots.apply(event);
        Ok(self.reply_with(CommandResult::Done))
    }

    /// Builds the reply to a command that caused `effects`. The reply lists the servers on which
    /// the command revoked access to memory.
    fn reply_after(&self, result: CommandResult, effects: &[MemoryEffect]) -> CommandReply {
        let ended = effects.iter().filter_map(|effect| match *effect {
            MemoryEffect::End { addr, len, .. } => Some(servers_of(addr, len, self.space.k())),
            _ => None,
        });
        let mut servers: BTreeSet<u32> = ended.flatten().collect();
        // Nobody should wait for a server that the command has removed.
        servers.retain(|server| *server < self.space.n());
        CommandReply {
            ended_on: servers.into_iter().collect(),
            ..self.reply_with(result)
        }
    }

    fn run_command(
        &mut self,
        session: Uuid,
        number: u64,
        command: Command,
        context: &mut ApplyContext,
    ) -> CommandOutcome {
        let id = CommandId { session, number };
        self.check_no_restore(&command)?;
        if let Command::ReplaceAllocations { .. }
        | Command::Move { .. }
        | Command::AddServer { .. } = command
        {
            self.check_no_removal()?;
        }
        let origin = self.sessions[&session].origin;
        match command {
            Command::Allocate(_)
            | Command::Resize { .. }
            | Command::Replace { .. }
            | Command::Publish(_) => self.check_memory_for_allocation(origin)?,
            Command::Acquire { .. }
            | Command::Arrive { .. }
            | Command::Retain { .. }
            | Command::RetainSoftly { .. }
            | Command::Rename { .. } => self.check_memory(origin)?,
            _ => {}
        }
        match command {
            Command::KeepAlive => Ok(Some(CommandResult::Done)),
            Command::CloseSession => {
                self.end_session(session, Owner::Cluster, context);
                Ok(Some(CommandResult::Done))
            }
            Command::Allocate(spec) => self
                .allocate(Owner::Session(session), spec, context)
                .map(Some),
            Command::Free { addr, generation } => self.free(addr, generation, context).map(Some),
            Command::Resize {
                addr,
                size,
                generation,
            } => self
                .resize(session, addr, size, generation, context)
                .map(Some),
            Command::Replace {
                from,
                to,
                generation,
            } => self
                .replace(session, from, (to, generation), context)
                .map(Some),
            Command::Publish(publications) => {
                self.publish(session, publications, context).map(Some)
            }
            Command::Rename { from, to } => self.rename(&from, to, context).map(Some),
            Command::FreeNamed { name } => self.free_named(&name, context).map(Some),
            Command::Discard { label } => Ok(Some(self.discard(session, &label, context))),
            Command::Retain {
                addr,
                generation,
                size,
            } => self.retain(id, addr, generation, size).map(Some),
            Command::RetainSoftly { name } => self.retain_softly(id, &name, context).map(Some),
            Command::Unretain { taken_by } => self
                .unretain(
                    CommandId {
                        session,
                        number: taken_by,
                    },
                    context,
                )
                .map(Some),
            Command::Renew { lease, lease_ms } => {
                self.renew_lease(lease, lease_ms, context).map(Some)
            }
            Command::Release { lease } => self.release_lease(lease, context).map(Some),
            Command::Transfer { lease, to } => self.transfer_lease(lease, to, context).map(Some),
            Command::Acquire {
                name,
                permits,
                wait_ms,
            } => self.acquire(id, name, permits, wait_ms, context),
            Command::Unlock { name, taken_by } => self
                .unlock(
                    CommandId {
                        session,
                        number: taken_by,
                    },
                    &name,
                    context,
                )
                .map(Some),
            Command::Arrive {
                name,
                parties,
                wait_ms,
            } => self.arrive(id, name, parties, wait_ms, context),
            Command::Reclaim => Ok(Some(self.reclaim_all(context))),
            Command::FreeOrphans => Ok(Some(self.free_orphans(context))),
            Command::ReplaceAllocations {
                part,
                last,
                above,
                allocations,
            } => self
                .replace_allocations(session, part, last.then_some(above), allocations, context)
                .map(Some),
            Command::Move { server, location } => self.move_server(server, location).map(Some),
            Command::AddServer {
                server,
                location,
                versions,
                replicas,
                epoch,
            } => self
                .add_server(server, location, versions, replicas, epoch)
                .map(Some),
            Command::RemoveServer {
                server,
                replicas,
                discard,
                epoch,
            } => self
                .remove_server(server, replicas, discard, epoch, context)
                .map(Some),
            Command::Upgrade { version } => self.upgrade(version).map(Some),
            Command::OpenSession { .. }
            | Command::OpenSessionFrom { .. }
            | Command::EndSession { .. }
            | Command::Join { .. }
            | Command::CopiesReceived { .. }
            | Command::ReportMemory { .. }
            | Command::RemovalChecked { .. }
            | Command::Describe { .. }
            | Command::AdmitDisk { .. }
            | Command::DecideMove { .. }
            | Command::AddChild { .. }
            | Command::FreeChildren { .. }
            | Command::Record(_)
            | Command::ReportCopy => unreachable!("executed without a stored reply"),
        }
    }
}
