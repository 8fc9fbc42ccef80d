//! Accepting side of the handshake, for servers and snapshot processes: a state machine without IO.
//!
//! The process passes each received frame to [`Admission::step`], and sends what that returns.
//! Afterwards it compares the HELLO with its configuration, and replies with its WELCOME. The
//! module `auth` describes the frames and the proof.
//!
//! Promises, if the process has a secret:
//! - The process gets the HELLO only after the proof. So it keeps no state for an unauthenticated
//!   peer.
//! - Until then, [`UnprovenBytes`] limits its replies to the bytes that it has received, so it
//!   amplifies no attack.
//! - From then on, the frames of both directions have a MAC, until the process agrees to omit it.
//!
//! Leaves out TLS, which comes before, and the deadline, which the watchdog enforces for the whole
//! handshake.

use mcomp_wire::control::{self, Hello, Prove};
use mcomp_wire::error_texts::SECRET_REQUIRED;
use mcomp_wire::{HEADER_LEN, Header, Kind, Role, Status, limits};
use serde::de::DeserializeOwned;

use crate::accept::rejections::{Rejection, RejectionCause};
use crate::auth::{FrameSigner, FrameVerifier, Keyring, ServerProof};
use crate::frame::{FrameEncoder, ReceiveBuffer};
use crate::peer::check_role_without_secret;
use crate::stream::Stream;

/// State of a handshake.
pub struct Admission<'k> {
    keyring: Option<&'k Keyring>,
    /// Set while the proof is awaited.
    challenged: Option<(Hello, ServerProof<'k>)>,
}

/// Next action of the process.
pub enum AdmissionStep {
    /// Send this frame, and pass the next frame of the peer.
    Challenge(Vec<u8>),
    /// The peer has proved a key of its role. Install the keys, and reply to the last frame.
    Proven(Hello, FrameKeys),
    /// The process has no secret. Call [`admit_without_secret`], and reply to the last frame.
    NoSecret(Hello),
}

impl<'k> Admission<'k> {
    /// Begins a handshake. With a keyring, the peer must prove a key of its role.
    pub fn new(keyring: Option<&'k Keyring>) -> Admission<'k> {
        Admission {
            keyring,
            challenged: None,
        }
    }

    /// Takes the next frame of the peer. `reply` is the header with which the process would reply
    /// to that frame. After a rejection, the process closes the connection.
    pub fn step(
        &mut self,
        header: &Header,
        body: &[u8],
        reply: Header,
    ) -> Result<AdmissionStep, Rejection> {
        match self.challenged.take() {
            None => self.on_hello(header, body, reply),
            Some((hello, proof)) => Ok(AdmissionStep::Proven(
                hello,
                check_proof(proof, header, body)?,
            )),
        }
    }

    /// Cause to count if the peer closes the connection now. A peer leaves after the challenge if
    /// it has none of the keys.
    pub fn cause_of_leaving(&self) -> Option<RejectionCause> {
        self.challenged.is_some().then_some(RejectionCause::NoProof)
    }

    fn on_hello(
        &mut self,
        header: &Header,
        body: &[u8],
        reply: Header,
    ) -> Result<AdmissionStep, Rejection> {
        if header.kind != Kind::Hello as u8 {
            return Err(Rejection::new(
                Status::Malformed,
                "the first frame is not a handshake",
            ));
        }
        let hello: Hello = decode(body)?;
        let Some(keyring) = self.keyring else {
            return Ok(AdmissionStep::NoSecret(hello));
        };
        let (mut proof, challenge) = match ServerProof::new(keyring, header, body, &hello) {
            Ok(Some(challenged)) => challenged,
            Ok(None) => return Err(Rejection::denied(RejectionCause::NoProof, SECRET_REQUIRED)),
            Err(error) => return Err(Rejection::new(Status::Internal, error.to_string())),
        };
        let challenge = control::encode(&challenge);
        let reply = Header {
            kind: Kind::Challenge as u8,
            ..reply
        }
        .for_body(&challenge, false);
        proof.sent(&reply, &challenge);
        self.challenged = Some((hello, proof));
        Ok(AdmissionStep::Challenge(
            [&reply.emit()[..], &challenge].concat(),
        ))
    }
}

/// Checks whether the peer of a process without a secret may have `role`. This asks the kernel for
/// the user of the peer.
pub fn admit_without_secret(stream: &Stream, role: Role) -> Result<(), Rejection> {
    check_role_without_secret(stream, role)
        .map_err(|error| Rejection::denied(RejectionCause::NoProof, error.to_string()))
}

fn check_proof(
    proof: ServerProof<'_>,
    header: &Header,
    body: &[u8],
) -> Result<FrameKeys, Rejection> {
    if header.kind != Kind::Prove as u8 {
        return Err(Rejection::new(
            Status::Malformed,
            "the second frame is not a proof",
        ));
    }
    let prove: Prove = decode(body)?;
    match proof.check(&prove) {
        Some((verifier, signer)) => Ok(FrameKeys { verifier, signer }),
        None => Err(Rejection::denied(
            RejectionCause::BadProof,
            "the proof is wrong",
        )),
    }
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Rejection> {
    control::decode(body).map_err(|error| Rejection::new(Status::Malformed, error.to_string()))
}

/// Keys for the MACs of a connection whose peer is authenticated.
#[must_use]
pub struct FrameKeys {
    verifier: FrameVerifier,
    signer: FrameSigner,
}

impl FrameKeys {
    /// Gives all later frames of both directions a MAC, and ends the limit on replies.
    pub fn install(
        self,
        input: &mut ReceiveBuffer,
        encoder: &mut FrameEncoder,
        unproven: &mut UnprovenBytes,
    ) {
        input.set_verifier(self.verifier);
        encoder.signer = Some(self.signer);
        unproven.0 = None;
    }
}

/// Bytes that a peer has sent before its proof, minus those that it has received.
#[derive(Debug)]
pub struct UnprovenBytes(Option<usize>);

impl UnprovenBytes {
    /// The count of a new connection. A process without a secret has no limit.
    pub fn new(has_secret: bool) -> UnprovenBytes {
        UnprovenBytes(has_secret.then_some(0))
    }

    /// Whether the peer has yet to prove a key.
    pub fn awaits_proof(&self) -> bool {
        self.0.is_some()
    }

    /// Counts bytes from the peer.
    #[inline]
    pub fn received(&mut self, count: usize) {
        self.0 = self.0.map(|bytes| bytes.saturating_add(count));
    }

    /// Counts bytes to the peer.
    #[inline]
    pub fn sent(&mut self, count: usize) {
        self.0 = self.0.map(|bytes| bytes.saturating_sub(count));
    }

    /// Maximum length of the sentence of a rejection that follows `unsent` bytes.
    pub fn max_message_len(&self, unsent: usize) -> usize {
        self.0.map_or(limits::MAX_MESSAGE, |bytes| {
            bytes.saturating_sub(HEADER_LEN + unsent)
        })
    }
}
