//! Handshake of a connection: authentication, role, session and features.
//!
//! With a secret, the server tells nothing about itself before the peer is authenticated, and sends no more bytes than
//! it has received. It also changes no state before that: only an authenticated client gets a session.

use mcomp_net::auth::{Keyring, ServerProof};
use mcomp_net::{Phase, ReceivedFrame, RejectionCause, check_role_without_secret};
use mcomp_wire::control::{Hello, Prove, Welcome, encode, features};
use mcomp_wire::{BLOCK_SIZE, HEADER_LEN, Header, Kind, Role, Status, limits};
use uuid::Uuid;

use super::{ConnectionEnd, ServedConnection, control};
use crate::memory::RequestError;

impl ServedConnection {
    /// Performs the TLS handshake, if the connection has TLS.
    pub(super) fn secure(&mut self) -> Result<(), ConnectionEnd> {
        Ok(self.stream.shake_hands()?)
    }

    pub(super) fn shake_hands(&mut self) -> Result<(), ConnectionEnd> {
        let frame = self.first_frame()?;
        if frame.kind() != Some(Kind::Hello) {
            return Err(self.refuse_and_end(frame.header, Status::Malformed, "the first frame is not a handshake"));
        }
        let hello: Result<Hello, RequestError> = control::decode(self.input.body(&frame));
        let hello = self.or_end(&frame, hello)?;
        let secret = self.context.keyring.clone();
        let last = match &secret {
            Some(keyring) => self.authenticate(keyring, &frame, &hello)?,
            None => {
                let allowed = check_role_without_secret(&self.stream, hello.role);
                allowed.map_err(|message| self.deny(&frame, RejectionCause::NoProof, &message))?;
                frame
            }
        };
        self.register_role(&last, &hello)?;
        let welcome = self.accept_hello(&hello);
        let welcome = self.or_end(&last, welcome)?;
        self.input.set_max_body(limits::MAX_BODY);
        self.answer_control(last.header, &encode(&welcome));
        self.encoder.checksum = welcome.features & features::CHECKSUM != 0;
        self.takes_corrections = welcome.features & features::CORRECTIONS != 0;
        self.may_stage = welcome.features & features::STAGING != 0;
        self.watch.enter(Phase::Idle);
        self.flush()
    }

    /// Counts the connection. Other servers and snapshot processes are always accepted; only clients have a limit here.
    fn register_role(&mut self, frame: &ReceivedFrame, hello: &Hello) -> Result<(), ConnectionEnd> {
        if hello.role == Role::Node {
            self.guard.register_node();
            return Ok(());
        }
        self.guard.register_client().map_err(|limit| {
            let message = self.context.reject_connection(&limit.into());
            self.reply_error(frame.header, Status::Busy, &message);
            ConnectionEnd::Refused
        })
    }

    fn first_frame(&mut self) -> Result<ReceivedFrame, ConnectionEnd> {
        loop {
            match self.next_frame()? {
                Some(frame) => return Ok(frame),
                None => self.receive()?,
            }
        }
    }

    fn or_end<T>(&mut self, frame: &ReceivedFrame, result: Result<T, RequestError>) -> Result<T, ConnectionEnd> {
        result.map_err(|error| self.refuse_and_end(frame.header, error.status, &error.message))
    }

    /// Checks that the peer knows a key of its role. From then on all frames carry a MAC. Returns the frame with the
    /// proof.
    fn authenticate(
        &mut self,
        keyring: &Keyring,
        frame: &ReceivedFrame,
        hello: &Hello,
    ) -> Result<ReceivedFrame, ConnectionEnd> {
        let proof = ServerProof::new(keyring, &frame.header, self.input.body(frame), hello);
        let (mut proof, challenge) = match proof {
            Ok(Some(proof)) => proof,
            Ok(None) => {
                let message = mcomp_wire::sentences::SECRET_REQUIRED;
                return Err(self.deny(frame, RejectionCause::NoProof, message));
            }
            Err(error) => return Err(self.refuse_and_end(frame.header, Status::Internal, &error.to_string())),
        };
        let body = encode(&challenge);
        let header = self.context.answer_header(&frame.header, Status::Ok);
        let header = Header { kind: Kind::Challenge as u8, ..header }.for_body(&body, false);
        proof.sent(&header, &body);
        self.out.make_room(body.len());
        self.out.bytes.extend_from_slice(&header.emit());
        self.out.bytes.extend_from_slice(&body);
        // `flush` would end the phase of the watchdog, but the deadline is for the whole handshake.
        self.send()?;

        let frame = self.first_frame().inspect_err(|end| {
            // A peer that knows none of the offered keys closes the connection. A timeout is counted elsewhere.
            if matches!(end, ConnectionEnd::Peer) && self.watch.overdue().is_none() {
                self.context.counters.reject(RejectionCause::NoProof);
            }
        });
        let frame = frame?;
        let prove: Result<Prove, RequestError> = match frame.kind() {
            Some(Kind::Prove) => control::decode(self.input.body(&frame)),
            _ => Err(RequestError::new(Status::Malformed, "the second frame is not a proof")),
        };
        let prove = self.or_end(&frame, prove)?;
        let Some((verifier, signer)) = proof.check(&prove) else {
            return Err(self.deny(&frame, RejectionCause::BadProof, "the proof is wrong"));
        };
        self.input.set_opener(verifier);
        self.encoder.sealer = Some(signer);
        self.unproven_bytes = None;
        Ok(frame)
    }

    fn deny(&mut self, frame: &ReceivedFrame, cause: RejectionCause, message: &str) -> ConnectionEnd {
        self.context.counters.reject(cause);
        self.reply_error(frame.header, Status::Denied, message);
        ConnectionEnd::Refused
    }

    fn accept_hello(&mut self, hello: &Hello) -> Result<Welcome, RequestError> {
        self.context.check_hello(hello)?;
        let mut resumed = false;
        if !hello.session.is_nil() {
            let taken = self.context.sessions.take(hello.session, self.guard.origin, self.stream.handle());
            let busy = || RequestError::new(Status::Busy, "this session is still in use by another connection");
            (self.session, resumed) = taken.ok_or_else(busy)?;
            self.session_id = Some(hello.session);
        }
        self.role = hello.role;
        self.listed = hello.n;
        let (segment, features) = (&self.context.segment, self.agree_on(hello));
        let has_id = features & features::CLUSTER_ID != 0;
        let cluster = [&segment.log_id().to_le_bytes()[..], &self.context.address_checksum.to_le_bytes()];
        Ok(Welcome {
            server: self.context.id,
            block_size: BLOCK_SIZE as u32,
            restore_epoch: if self.context.knows_restore_epoch() { segment.restore_epoch() } else { 0 },
            incarnation: segment.incarnation(),
            segment: Uuid::from_bytes(segment.segment_id()),
            features,
            resumed,
            cluster: if has_id { cluster.concat() } else { Vec::new() },
        })
    }

    /// Maximum length of an error message. Before the authentication, the peer gets no more bytes than it has sent.
    pub(super) fn max_message_len(&self) -> usize {
        self.unproven_bytes.map_or(limits::MAX_MESSAGE, |bytes| bytes.saturating_sub(HEADER_LEN + self.out.bytes.len()))
    }
}
