//! Handshake of a connection to a snapshot process. With a secret, a peer learns nothing before its proof, and gets no
//! more bytes than it has sent.

use std::io;
use std::sync::Arc;

use mcomp_net::auth::{Keyring, ServerProof};
use mcomp_net::{ReceivedFrame, RejectionCause, check_role_without_secret};
use mcomp_wire::control::{Hello, Prove, Welcome, encode};
use mcomp_wire::sentences::{Mismatch, Sides};
use mcomp_wire::{HEADER_LEN, Header, Kind, Status, flags, limits};
use uuid::Uuid;

use super::{PeerConnection, RequestFailure, ServiceError};

impl PeerConnection {
    /// Performs the TLS handshake if the connection uses TLS.
    pub(super) fn secure(&mut self) -> io::Result<()> {
        let Err(error) = self.stream.shake_hands() else { return Ok(()) };
        tracing::debug!(peer = self.stream.peer(), %error, "the TLS handshake failed");
        Err(error)
    }

    /// Performs the handshake. A rejected peer gets the reason, and the connection ends.
    pub(super) fn shake_hands(&mut self) -> io::Result<()> {
        let hello = self.next_frame(false)?;
        let mut last = hello.header;
        match self.accept_peer(&hello, &mut last) {
            Ok(()) => Ok(()),
            Err(RequestFailure::Socket(error)) => Err(error),
            Err(RequestFailure::Refused(rejection)) => {
                self.refuse(last, &rejection)?;
                self.stream.linger();
                Err(io::Error::other(rejection.message))
            }
        }
    }

    /// Checks HELLO and the proof, and accepts the peer. `last` becomes the frame that gets the final reply.
    fn accept_peer(&mut self, frame: &ReceivedFrame, last: &mut Header) -> Result<(), RequestFailure> {
        if frame.kind() != Some(Kind::Hello) {
            return Err(ServiceError::new(Status::Malformed, "the first frame is not a handshake").into());
        }
        let hello: Hello = self.decode(frame)?;
        let service = Arc::clone(&self.service);
        match &service.keyring {
            Some(keyring) => self.ask_for_proof(keyring, frame, &hello, last)?,
            None if hello.auth.is_empty() => {
                let allowed = check_role_without_secret(&self.stream, hello.role);
                let denied = |message| ServiceError::because(RejectionCause::NoProof, Status::Denied, message);
                allowed.map_err(denied)?;
            }
            None => {
                let message = "this process has no secret, but the peer has one: set security.secret_file here too";
                return Err(ServiceError::new(Status::Denied, message).into());
            }
        }
        self.check(&hello)?;
        (self.role, self.n) = (hello.role, hello.n);
        let kind = Kind::from_wire(last.kind).unwrap_or(Kind::Hello);
        Ok(self.answer(*last, kind, 0, &welcome(service.id))?)
    }

    /// Requests a proof that the peer knows a key of its role. From then on, all frames have a MAC.
    fn ask_for_proof(
        &mut self,
        keyring: &Keyring,
        frame: &ReceivedFrame,
        hello: &Hello,
        last: &mut Header,
    ) -> Result<(), RequestFailure> {
        let denied = |cause, message: &str| RequestFailure::from(ServiceError::because(cause, Status::Denied, message));
        let server_proof = ServerProof::new(keyring, &frame.header, self.inbox.body(frame), hello)?;
        let Some((mut server_proof, challenge)) = server_proof else {
            return Err(denied(RejectionCause::NoProof, mcomp_wire::sentences::SECRET_REQUIRED));
        };
        let body = encode(&challenge);
        let (kind, request_id, flags) = (Kind::Challenge as u8, frame.header.request_id, flags::ANSWER);
        let header = Header { kind, request_id, flags, ..Header::default() }.for_body(&body, false);
        server_proof.sent(&header, &body);
        // The time limit covers the whole handshake.
        self.write_in_phase(&[&header.emit(), &body[..]].concat())?;
        let frame = self.next_frame(false).inspect_err(|error| {
            // A client that has none of these keys leaves. If the watchdog has cut the connection off, that is counted
            // instead.
            if error.kind() == io::ErrorKind::UnexpectedEof && self.watch.overdue().is_none() {
                self.service.refusals.reject(RejectionCause::NoProof);
            }
        })?;
        *last = frame.header;
        if frame.kind() != Some(Kind::Prove) {
            return Err(ServiceError::new(Status::Malformed, "PROVE was expected").into());
        }
        let prove: Prove = self.decode(&frame)?;
        let wrong = || denied(RejectionCause::BadProof, "the proof is wrong: use the secret of this cluster");
        let (verifier, signer) = server_proof.check(&prove).ok_or_else(wrong)?;
        self.inbox.set_opener(verifier);
        self.finish.sealer = Some(signer);
        self.unproven_bytes = None;
        Ok(())
    }

    fn check(&self, hello: &Hello) -> Result<(), ServiceError> {
        let config = &self.service.config;
        let id = Sides { process: self.service.id, client: hello.server };
        let cluster = Sides { process: config.name().to_owned(), client: hello.cluster.clone() };
        let k = Sides { process: config.k(), client: hello.k };
        // The number of servers may have grown since this process or the peer started.
        if id.differ() || cluster.differ() || k.differ() {
            return Err(ServiceError::new(Status::WrongCluster, Mismatch::Snapshotter { id, cluster, k }.to_string()));
        }
        Ok(())
    }

    /// Maximum length of a message to the peer. Before the required proof, the whole frame must be no longer than what
    /// the peer has sent.
    pub(super) fn max_message_len(&self) -> usize {
        self.unproven_bytes.map_or(limits::MAX_MESSAGE, |bytes| bytes.saturating_sub(HEADER_LEN))
    }
}

fn welcome(id: u32) -> Welcome {
    Welcome {
        server: id,
        block_size: mcomp_wire::BLOCK_SIZE as u32,
        restore_epoch: 0,
        incarnation: 0,
        segment: Uuid::nil(),
        features: 0,
        resumed: false,
        cluster: Vec::new(),
    }
}
