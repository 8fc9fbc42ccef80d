//! Executes control requests (status, snapshots, restores, metadata commands and so on), and
//! receives the messages of other servers. Each is checked against the peer's role.

use mcomp_consensus::RaftPeer;
use mcomp_net::{PeerOrigin, ReceivedFrame, begin_frame};
use mcomp_wire::control::{AwaitApplied, Identify, RestoreEnd, RestorePoison, encode};
use mcomp_wire::meta::{Command, CommandRequest, OnLoss, PeerFragment, Query, SessionOrigin};
use mcomp_wire::replica::Envelope;
use mcomp_wire::{Header, Kind, Role, Status, control, limits};
use serde::de::DeserializeOwned;

use super::ServedConnection;
use crate::context::ServerContext;
use crate::memory::RequestError;
use crate::reservations::Owner;
use crate::session::deferred_reply::METADATA_TIMEOUT;

/// Who is at each end of a connection between two servers, as established by IDENTIFY. A disk ID
/// identifies a server's copy of the Raft log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Identified {
    peer: RaftPeer,
    own_disk: u64,
}

impl ServedConnection {
    /// Executes a control request and queues its reply. The reply to a metadata command may instead
    /// be sent later by another thread.
    pub(super) fn handle_control(
        &mut self,
        kind: Kind,
        frame: &ReceivedFrame,
    ) -> Result<(), RequestError> {
        if matches!(
            kind,
            Kind::PagerAttach
                | Kind::Notify
                | Kind::RestoreBegin
                | Kind::AcceptLoss
                | Kind::AcceptLostBlocks
        ) {
            self.context.moves.check_after_decision()?;
        }
        if kind == Kind::Command && self.can_defer() {
            let command = self.read_command(frame)?;
            let reply = self.defer_reply(frame.header, METADATA_TIMEOUT);
            self.context.metadata.submit(command, reply);
            return Ok(());
        }
        if kind == Kind::PagerAttach {
            return self.attach_pager(frame);
        }
        if kind == Kind::ResumeWrites {
            decode::<()>(self.input.body(frame))?;
            self.resume_writes(frame.header);
            return Ok(());
        }
        if kind == Kind::Notify {
            return self.notify(frame);
        }
        let body = self.execute_control(kind, frame)?;
        self.reply_to_control(frame.header, &body);
        Ok(())
    }

    fn execute_control(&self, kind: Kind, frame: &ReceivedFrame) -> Result<Vec<u8>, RequestError> {
        let ServerContext { cuts, restores, .. } = &*self.context;
        let id = self.guard.id;
        let epoch = frame.header.restore_epoch;
        Ok(match kind {
            Kind::Status => {
                decode::<()>(self.input.body(frame))?;
                encode(&self.context.status())
            }
            Kind::Activity => encode(&self.context.activity(&decode(self.input.body(frame))?)),
            Kind::PauseWrites => {
                let request = self.read_control(frame, Role::Node)?;
                encode(&self.context.final_pause.hold(id, &request)?)
            }
            Kind::CutDrain => {
                let request = self.read_control(frame, Role::Node)?;
                self.check_servers()?;
                encode(&cuts.drain(id, &request)?)
            }
            Kind::CutPrepare => {
                let request = self.read_control(frame, Role::Node)?;
                self.check_servers()?;
                encode(&cuts.prepare(id, &request, self.context.garbage_filter())?)
            }
            Kind::CutPause => encode(&cuts.pause(id, &self.read_control(frame, Role::Node)?)?),
            Kind::CutProtect => encode(&self.protect_cut(&self.read_control(frame, Role::Node)?)?),
            Kind::CutSwitch => encode(&cuts.switch(id, &self.read_control(frame, Role::Node)?)?),
            Kind::CutSync => encode(&cuts.sync(id, &self.read_control(frame, Role::Node)?)?),
            Kind::CutRelease => encode(&cuts.release(id, &self.read_control(frame, Role::Node)?)?),
            Kind::CutRenew => encode(&cuts.renew(id, &self.read_control(frame, Role::Node)?)?),
            Kind::CutEnd => {
                let ended = cuts.end(id, &self.read_control(frame, Role::Node)?);
                let paused = ended.map_err(|mut error| {
                    if error.status == Status::Full {
                        error.message += self.context.size_advice;
                    }
                    error
                })?;
                encode(&(paused.as_micros() as u64))
            }
            Kind::RestoreBegin => {
                let request = self.read_control(frame, Role::Admin)?;
                self.check_servers()?;
                self.context.wait_for_memory_report();
                restores.begin(id, epoch, &request)?;
                self.context.metadata.peers.wake();
                encode(&())
            }
            Kind::RestoreJoin => {
                // Both the restoring command and this server's snapshot process load memory.
                let role = if self.role == Role::Node {
                    Role::Node
                } else {
                    Role::Admin
                };
                encode(&restores.join(id, &self.read_control(frame, role)?)?)
            }
            Kind::RestoreReserve => {
                encode(&restores.reserve(id, &self.read_control(frame, Role::Admin)?)?)
            }
            Kind::ReservedRanges => {
                encode(&restores.reserved_ranges(self.read_control(frame, Role::Admin)?)?)
            }
            Kind::RestoreRevoke => {
                restores.revoke(id, &self.read_control(frame, Role::Admin)?)?;
                if let Some(replicas) = &self.context.replicas {
                    replicas.set_restored_allocations(&self.context.metadata.incoming_ranges()?);
                }
                encode(&())
            }
            Kind::RestorePoison => {
                let RestorePoison { restore, addr, len } = self.read_control(frame, Role::Admin)?;
                restores.check(id, restore)?;
                encode(&restores.poison(id, self.context.memory.span(addr, len)?)?)
            }
            Kind::RestoreEnd => {
                let request: RestoreEnd = self.read_control(frame, Role::Admin)?;
                restores.check(id, request.restore)?;
                self.context.replace_lost_memory(OnLoss::Restored)?;
                restores.end(id, &request)?;
                self.context.final_pause.end_if_saved();
                encode(&())
            }
            Kind::RestoreAbort => {
                encode(&restores.abort(id, &self.read_control(frame, Role::Admin)?)?)
            }
            Kind::AcceptLoss => {
                let () = self.read_control(frame, Role::Admin)?;
                match &self.context.replicas {
                    Some(replicas) if restores.has_written(id) => replicas.abandon_lost_blocks(),
                    _ => self.context.accept_loss()?,
                }
                encode(&())
            }
            Kind::Recover => {
                let step = self.read_control(frame, Role::Admin)?;
                encode(&self.context.metadata.recover(step)?)
            }
            Kind::Mappings => {
                decode::<()>(self.input.body(frame))?;
                let pager = self.context.pager.as_ref();
                encode(&pager.map(|pager| pager.report()).unwrap_or_default())
            }
            Kind::IsMapped => {
                let tag = decode(self.input.body(frame))?;
                let ServerContext { moves, pager, .. } = &*self.context;
                moves.check_not_gone()?;
                let may_be_mapped = moves.check().is_err()
                    || pager.as_ref().is_some_and(|pager| pager.may_have_tag(tag));
                encode(&may_be_mapped)
            }
            Kind::AcceptLostBlocks => {
                let () = self.read_control(frame, Role::Admin)?;
                let of_expired_pagers = self
                    .context
                    .pager
                    .as_ref()
                    .map_or(0, |pager| pager.accept_loss());
                encode(&(of_expired_pagers + self.context.segment.accept_lost_blocks()))
            }
            Kind::Command => encode(&self.context.metadata.command(self.read_command(frame)?)?),
            Kind::Query => {
                let query = decode(self.input.body(frame))?;
                if !matches!(query, Query::LocalMembers | Query::Consensus) {
                    self.context.moves.check_not_gone()?;
                }
                encode(&self.context.metadata.query(query)?)
            }
            Kind::MoveCopy => {
                let request = self.read_control(frame, Role::Node)?;
                self.context.copy_memory(id, request)?
            }
            Kind::MoveInvite => {
                let (cluster, list) = self.read_control(frame, Role::Node)?;
                encode(&self.context.accept_invitation(cluster, list)?)
            }
            Kind::Await => {
                let AwaitApplied {
                    index,
                    home,
                    within,
                } = decode(self.input.body(frame))?;
                let within = within.as_deref();
                if let Some(within) = within
                    && within.len() > AwaitApplied::MAX_RANGES
                {
                    let message = format!(
                        "an AWAIT names {} address ranges: name at most {}",
                        within.len(),
                        AwaitApplied::MAX_RANGES
                    );
                    return Err(RequestError::new(Status::TooLarge, message));
                }
                let metadata = &self.context.metadata;
                match (home, &self.context.replicas) {
                    (Some(home), Some(replicas)) => {
                        metadata.make_ready(replicas, index, home, within)?
                    }
                    _ => metadata.await_index(index, within, &self.context.moves)?,
                }
                if let (Some(reservations), Some(within)) = (&self.context.reservations, within) {
                    reservations.reserve(within, Owner::Allocations)?;
                }
                encode(&())
            }
            Kind::PlainData => {
                let () = self.read_control(frame, Role::Node)?;
                encode(&self.context.plain_data())
            }
            Kind::RevocationTime => {
                decode::<()>(self.input.body(frame))?;
                encode(&(restores.revocation_time().as_millis() as u64))
            }
            Kind::ConfirmIdentity => {
                let token = decode(self.input.body(frame))?;
                if !self.context.connector.has_token(token) {
                    let message = "this server has not opened a connection with this token";
                    return Err(RequestError::new(Status::Denied, message));
                }
                encode(&())
            }
            _ => {
                return Err(RequestError::new(
                    Status::UnknownKind,
                    format!("a memory server does not answer {kind}"),
                ));
            }
        })
    }

    /// Checks that a cluster-wide operation, such as a snapshot or a restore, would cover every
    /// server. Fails if the peer assumes a different number of servers, or if a server is being
    /// added or removed.
    fn check_servers(&self) -> Result<(), RequestError> {
        let expected = self.expected_servers;
        let servers = self.context.servers();
        if expected != 0 && expected != servers {
            let message = format!(
                "the cluster has {servers} servers, and the client knows {expected}: try again"
            );
            return Err(RequestError::new(Status::WrongCluster, message));
        }
        match &self.context.replicas {
            Some(replicas) if replicas.is_growing() => Err(RequestError::new(
                Status::Busy,
                "a server is being added: try again when that is done",
            )),
            Some(replicas) if replicas.is_closed_for_removal() => Err(being_removed()),
            _ if self.context.segment.is_closed_for_removal() => Err(being_removed()),
            _ => Ok(()),
        }
    }

    /// Decodes a metadata command and checks that this peer is allowed to send it. A command that
    /// opens a session is rewritten to include the peer's IP address or local user ID.
    fn read_command(&self, frame: &ReceivedFrame) -> Result<CommandRequest, RequestError> {
        let mut request: CommandRequest = decode(self.input.body(frame))?;
        self.context.moves.check_not_gone()?;
        let action = match request.command {
            Command::OpenSession { token, ttl_ms } => {
                let origin = match self.guard.origin {
                    PeerOrigin::Address(ip) => SessionOrigin::Address(ip),
                    PeerOrigin::User(id) => SessionOrigin::User {
                        server: self.context.id,
                        id,
                    },
                };
                request.command = Command::OpenSessionFrom {
                    token,
                    ttl_ms,
                    origin,
                };
                return Ok(request);
            }
            Command::Allocate(_) => {
                self.context.check_first_allocation()?;
                return Ok(request);
            }
            Command::OpenSessionFrom { .. } => {
                let message = "only servers add the origin of a session";
                return Err(RequestError::new(Status::Denied, message));
            }
            Command::Join { .. }
            | Command::CopiesReceived { .. }
            | Command::RemovalChecked { .. }
            | Command::ReportMemory { .. }
            | Command::Describe { .. }
            | Command::AdmitDisk { .. } => {
                let message =
                    "only servers themselves join, and report their memory and their disks";
                return Err(RequestError::new(Status::Denied, message));
            }
            Command::Move { .. } | Command::AddServer { .. } | Command::RemoveServer { .. }
                if self.context.segment.is_on_demand() =>
            {
                let message = "a cluster without a size keeps its servers: save it, and resume on \
                               other machines";
                return Err(RequestError::new(Status::Invalid, message));
            }
            Command::AddServer { replicas, .. } | Command::RemoveServer { replicas, .. }
                if replicas != self.context.replica_count() =>
            {
                let ours = self.context.replica_count();
                let message = format!(
                    "each block has {ours} replicas here, and {replicas} in the mcomp.cfg of the \
                     client"
                );
                return Err(RequestError::new(Status::WrongCluster, message));
            }
            Command::ReplaceAllocations { .. } => "replacing the allocations",
            Command::Record(_) if self.role != Role::Node => "recording a snapshot or a restore",
            Command::EndSession { .. } => "ending a session",
            Command::DecideMove { switches: true, .. } if self.context.replicas.is_some() => {
                return Err(RequestError::new(
                    Status::Invalid,
                    "with replicas, the target of a move takes over by itself",
                ));
            }
            Command::Move { .. } | Command::DecideMove { .. } => "moving a server",
            Command::AddServer { .. } => "adding a server",
            Command::RemoveServer { .. } => "removing a server",
            Command::Upgrade { .. } => "raising the cluster version",
            _ => return Ok(request),
        };
        match self.role {
            Role::Admin => Ok(request),
            role => Err(RequestError::new(
                Status::Denied,
                format!("{action} is for an admin, and this is a {role}"),
            )),
        }
    }

    /// Handles IDENTIFY, in which the peer claims to be a certain server. We verify the claim by
    /// connecting to that server's known address and asking whether it opened this connection.
    pub(super) fn identify(&mut self, frame: &ReceivedFrame) -> Result<(), RequestError> {
        let claim: Identify = decode(self.input.body(frame))?;
        let addresses = self.context.connector.addresses_of(claim.server);
        if addresses.is_empty() {
            let message = format!(
                "there is no server {} yet: `mcomp member add` adds one",
                claim.server
            );
            return Err(RequestError::new(Status::Unavailable, message));
        }
        if !self.context.connector.confirms(&claim, &addresses) {
            let message = format!(
                "server {} does not confirm at {} that it has opened this connection",
                claim.server,
                addresses.join(" or ")
            );
            return Err(RequestError::new(Status::Denied, message));
        }
        let peer = RaftPeer {
            server: claim.server,
            disk: claim.disk,
        };
        let own_disk = self.context.connector.disk();
        self.identified = Some(Identified { peer, own_disk });
        self.reply_to_control(frame.header, &encode(&own_disk));
        Ok(())
    }

    /// Checks that `from`, the sender named in a message, is the server that identified itself on
    /// this connection.
    fn check_sender(&self, from: u32) -> Result<Identified, RequestError> {
        match self.identified {
            Some(identified) if identified.peer.server == from => Ok(identified),
            _ => {
                let message = format!("server {from} has not identified itself on this connection");
                Err(RequestError::new(Status::Denied, message))
            }
        }
    }

    /// Receives one fragment of another server's message about the Raft log. There is no reply.
    pub(super) fn receive_raft_fragment(
        &mut self,
        frame: &ReceivedFrame,
    ) -> Result<(), RequestError> {
        let fragment = PeerFragment::parse(self.input.body(frame));
        let fragment =
            fragment.map_err(|error| RequestError::new(Status::Malformed, error.to_string()))?;
        let Identified { peer, own_disk } = self.check_sender(fragment.from)?;
        if !peer.is_valid() || own_disk != self.context.connector.disk() {
            return Err(RequestError::new(
                Status::Unavailable,
                "a disk id of this connection is not valid: connect again",
            ));
        }
        self.share
            .force_to(self.buffer_bytes() + fragment.bytes.len());
        self.context
            .metadata
            .receive(&mut self.peer_inbox, peer, &fragment, self.guard.id)?;
        self.share.shrink_to(self.buffer_bytes());
        Ok(())
    }

    /// Receives block replication messages from another server. Any replies are sent over our own
    /// outgoing connection to that server, not over this one.
    pub(super) fn receive_replica_messages(
        &mut self,
        frame: &ReceivedFrame,
    ) -> Result<(), RequestError> {
        match &self.context.replicas {
            Some(replicas) => {
                let body = self.input.body(frame);
                // If the envelope is malformed, `receive` below reports the error.
                if let Ok((envelope, _)) = Envelope::parse(body) {
                    self.check_sender(envelope.from)?;
                    self.replica_peer = Some(envelope.from);
                }
                replicas.receive(body)
            }
            None => Err(RequestError::new(
                Status::UnknownKind,
                "the blocks of this server are not replicated",
            )),
        }
    }

    /// Decodes the body of a control request, after checking that the peer has the required `role`.
    pub(super) fn read_control<T: DeserializeOwned>(
        &self,
        frame: &ReceivedFrame,
        role: Role,
    ) -> Result<T, RequestError> {
        if self.role != role {
            let kind = Kind::from_wire(frame.header.kind).map_or("this", Kind::word);
            return Err(RequestError::new(
                Status::Denied,
                format!("{kind} is for the role {role}, and this is a {}", self.role),
            ));
        }
        decode(self.input.body(frame))
    }

    /// Queues a successful reply to a control request.
    pub(super) fn reply_to_control(&mut self, request: Header, body: &[u8]) {
        // We append the reply even if the buffer budget is exhausted. That overdraws it only
        // slightly, because ordinary control replies are small. The only large ones carry the
        // memory of a server that is being moved, and those go to a single connection.
        self.out.make_room(body.len());
        let at = begin_frame(&mut self.out.bytes);
        self.out.bytes.extend_from_slice(body);
        let header = self.context.reply_header(&request, Status::Ok);
        self.encoder.frame(&mut self.out.bytes, at, header);
    }
}

fn being_removed() -> RequestError {
    RequestError::new(
        Status::Busy,
        "a server is being removed: try again when that is done",
    )
}

/// Decodes the body of a control request, enforcing the size limit.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, RequestError> {
    if body.len() > limits::MAX_CONTROL {
        let message = format!(
            "a control request of {} bytes; at most {} are allowed",
            body.len(),
            limits::MAX_CONTROL
        );
        return Err(RequestError::new(Status::TooLarge, message));
    }
    control::decode(body).map_err(|error| RequestError::new(Status::Malformed, error.to_string()))
}
