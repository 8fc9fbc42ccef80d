//! The connection handshake: authenticates the peer, then establishes its role, session and
//! features.
//!
//! [`Admission`] does the authentication. The server changes no state until that has succeeded, so
//! only an authenticated client can create or resume a session.

use mcomp_net::{Admission, AdmissionStep, Phase, ReceivedFrame, admit_without_secret};
use mcomp_wire::control::{Hello, Welcome, encode, features};
use mcomp_wire::{BLOCK_SIZE, Header, Role, Status, limits};
use uuid::Uuid;

use super::{ConnectionEnd, ServedConnection};
use crate::memory::RequestError;
use crate::session::progress_records::InUse;

impl ServedConnection {
    /// Performs the TLS handshake, if the connection uses TLS.
    pub(super) fn secure(&mut self) -> Result<(), ConnectionEnd> {
        Ok(self.stream.handshake()?)
    }

    pub(super) fn shake_hands(&mut self) -> Result<(), ConnectionEnd> {
        let (hello, last) = self.authenticate()?;
        self.register_role(last, &hello)?;
        let welcome = self.accept_hello(&hello);
        let welcome =
            welcome.map_err(|error| self.reject_and_close(last, error.status, &error.message))?;
        self.input.set_max_body(limits::MAX_BODY);
        self.reply_to_control(last, &encode(&welcome));
        // Turn MACs off only now. The reply above must carry one, because it proves to the peer
        // that the server knows the secret.
        if welcome.features & features::NO_MAC != 0 {
            self.encoder.signer = None;
            self.input.omit_macs();
        }
        self.encoder.checksum = welcome.features & features::CHECKSUM != 0;
        self.accepts_corrections = welcome.features & features::CORRECTIONS != 0;
        self.may_stage = welcome.features & features::STAGING != 0;
        self.watch.enter(Phase::Idle);
        self.flush()
    }

    /// Counts the connection under its role, and rejects a client or an admin if their connection
    /// limit is reached. Other servers and snapshot processes are exempt from that limit.
    fn register_role(&mut self, request: Header, hello: &Hello) -> Result<(), ConnectionEnd> {
        if hello.role == Role::Node {
            self.guard.register_node();
            return Ok(());
        }
        if let Err(limit) = self.guard.register_client() {
            let message = self.context.reject_connection(&limit.into());
            self.reply_error(request, Status::Busy, &message);
            return Err(ConnectionEnd::Rejected);
        }
        Ok(())
    }

    /// Exchanges frames until the peer has been authenticated for the role that it asked for.
    /// Returns the peer's HELLO, and the header of its last frame, which we still have to answer.
    fn authenticate(&mut self) -> Result<(Hello, Header), ConnectionEnd> {
        let keyring = self.context.keyring.clone();
        let mut admission = Admission::new(keyring.as_deref());
        loop {
            let frame = match self.handshake_frame() {
                Ok(frame) => frame,
                Err(end) => {
                    self.count_leaving(&admission, &end);
                    return Err(end);
                }
            };
            let reply = self.context.reply_header(&frame.header, Status::Ok);
            let step = admission.step(&frame.header, self.input.body(&frame), reply);
            match step.map_err(|rejection| self.close_with(frame.header, &rejection))? {
                AdmissionStep::Challenge(challenge) => {
                    self.out.make_room(challenge.len());
                    self.out.bytes.extend_from_slice(&challenge);
                    // Don't use `flush`, which would cancel the watchdog's deadline. That deadline
                    // has to cover the whole handshake.
                    self.send()?;
                }
                AdmissionStep::Proven(hello, keys) => {
                    keys.install(&mut self.input, &mut self.encoder, &mut self.unproven_bytes);
                    return Ok((hello, frame.header));
                }
                AdmissionStep::NoSecret(hello) => {
                    let admitted = admit_without_secret(&self.stream, hello.role);
                    admitted.map_err(|rejection| self.close_with(frame.header, &rejection))?;
                    return Ok((hello, frame.header));
                }
            }
        }
    }

    fn handshake_frame(&mut self) -> Result<ReceivedFrame, ConnectionEnd> {
        loop {
            match self.next_frame()? {
                Some(frame) => return Ok(frame),
                None => self.receive()?,
            }
        }
    }

    /// Updates the rejection counters if the peer hung up during authentication. Timeouts are
    /// counted elsewhere.
    fn count_leaving(&self, admission: &Admission<'_>, end: &ConnectionEnd) {
        let has_left = matches!(end, ConnectionEnd::Peer) && self.watch.overdue().is_none();
        if has_left && let Some(cause) = admission.cause_of_leaving() {
            self.context.counters.count_cause(cause);
        }
    }

    /// Checks the HELLO of an authenticated peer, creates or resumes its session, and returns our
    /// reply.
    fn accept_hello(&mut self, hello: &Hello) -> Result<Welcome, RequestError> {
        self.context.check_hello(hello)?;
        if hello.role != Role::Node && self.context.replicas.is_none() {
            self.context.metadata.status.await_seeds();
        }
        if hello.features & features::PROGRESS != 0 {
            self.context.moves.check_session()?;
        }
        let mut resumed = false;
        if !hello.session.is_nil() {
            let taken = self.context.reply_caches.take(
                hello.session,
                self.guard.origin,
                self.stream.handle(),
            );
            let busy = || {
                RequestError::new(
                    Status::Busy,
                    "this session is still in use by another connection",
                )
            };
            (self.replies, resumed) = taken.ok_or_else(busy)?;
            self.session_id = Some(hello.session);
            if hello.features & features::PROGRESS != 0 {
                let is_new = hello.features & features::NEW_PROGRESS != 0;
                let taken =
                    self.context
                        .progress_records
                        .take(hello.session, self.guard.origin, is_new);
                self.progress_record = taken.map_err(|InUse| busy())?;
            }
        }
        self.role = hello.role;
        self.expected_servers = hello.n;
        let segment = &self.context.segment;
        let features = self.agree_on(hello);
        let has_id = features & features::CLUSTER_ID != 0;
        let introduction = if features & features::SEED != 0 {
            encode(&self.context.introduction())
        } else {
            Vec::new()
        };
        let cluster = [
            &segment.log_id().to_le_bytes()[..],
            &self.context.connector.book.checksum().to_le_bytes(),
            &introduction,
        ];
        Ok(Welcome {
            server: self.context.id,
            block_size: BLOCK_SIZE as u32,
            restore_epoch: if self.context.knows_restore_epoch() {
                segment.restore_epoch()
            } else {
                0
            },
            incarnation: segment.incarnation(),
            segment: Uuid::from_bytes(segment.segment_id()),
            features,
            resumed,
            cluster: if has_id { cluster.concat() } else { Vec::new() },
        })
    }
}
