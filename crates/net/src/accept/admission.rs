//! The server side of the handshake, as a state machine without IO. Memory servers and snapshot
//! processes both use it. The `auth` module describes the frames that are exchanged.
//!
//! The caller passes each received frame to [`Admission::step`] and does what the result says. Once
//! it has the peer's HELLO, the caller checks it against its configuration and replies with
//! WELCOME. Any TLS handshake happens earlier, and the watchdog enforces the handshake timeout.
//!
//! If the process has a secret:
//! - The caller sees the HELLO only after the peer has authenticated, so it never creates state for
//!   an unauthenticated peer.
//! - Until then, [`UnprovenBytes`] keeps our replies no larger than what the peer has sent, so that
//!   we can't be used for an amplification attack.
//! - Afterwards, frames in both directions carry a MAC, unless the caller agrees to omit it.

use mcomp_wire::control::{self, Hello, Prove};
use mcomp_wire::error_texts::SECRET_REQUIRED;
use mcomp_wire::{HEADER_LEN, Header, Kind, Role, Status, limits};
use serde::de::DeserializeOwned;

use crate::accept::rejections::{Rejection, RejectionCause};
use crate::auth::{FrameSigner, FrameVerifier, Keyring, ServerProof};
use crate::frame::{FrameEncoder, ReceiveBuffer};
use crate::peer::check_role_without_secret;
use crate::stream::Stream;

/// The server-side state of one connection's handshake.
pub struct Admission<'k> {
    keyring: Option<&'k Keyring>,
    /// The peer's HELLO and the state for verifying its proof. Set from the time that we send our
    /// challenge until the peer answers it.
    challenged: Option<(Hello, ServerProof<'k>)>,
}

/// What the caller of [`Admission::step`] must do next.
pub enum AdmissionStep {
    /// Send this challenge frame to the peer, and pass its answer to [`Admission::step`].
    Challenge(Vec<u8>),
    /// The peer has proved that it knows a key for the role that it requested. Install the MAC
    /// keys, and then reply to the peer's last frame.
    Proven(Hello, FrameKeys),
    /// This process has no secret, so the peer is unauthenticated. Check its role with
    /// [`admit_without_secret`], and then reply to its HELLO.
    NoSecret(Hello),
}

impl<'k> Admission<'k> {
    /// Starts a handshake. If there is a keyring, the peer must prove that it knows one of the keys
    /// for the role that it requests.
    pub fn new(keyring: Option<&'k Keyring>) -> Admission<'k> {
        Admission {
            keyring,
            challenged: None,
        }
    }

    /// Handles the peer's next handshake frame. `reply` is the header that the caller would use to
    /// reply to this frame. On error, the caller sends the rejection and closes the connection.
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

    /// Returns the rejection cause to count if the peer disconnects at this point of the handshake.
    /// A peer that disconnects instead of answering our challenge typically has none of our keys.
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

/// Checks whether an unauthenticated peer is allowed to act in `role`, for processes without a
/// secret. Anyone can be a client, but the privileged roles require the kernel to confirm that the
/// peer runs on this machine as root or as our own user.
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

/// The keys for signing and verifying the frames of a newly authenticated connection.
#[must_use]
pub struct FrameKeys {
    verifier: FrameVerifier,
    signer: FrameSigner,
}

impl FrameKeys {
    /// Turns on MACs for all subsequent frames in both directions, and lifts the limit on the size
    /// of replies to unauthenticated peers.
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

/// The budget for replies to a peer that hasn't authenticated yet: the bytes received from it minus
/// the bytes sent to it. Staying within this budget prevents amplification attacks. The value is
/// `None` when no limit applies.
#[derive(Debug)]
pub struct UnprovenBytes(Option<usize>);

impl UnprovenBytes {
    /// Creates the reply budget for a new connection. It starts at zero, or is unlimited if the
    /// process has no secret.
    pub fn new(has_secret: bool) -> UnprovenBytes {
        UnprovenBytes(has_secret.then_some(0))
    }

    /// Whether the peer still has to authenticate.
    pub fn awaits_proof(&self) -> bool {
        self.0.is_some()
    }

    /// Adds bytes received from the peer to the reply budget.
    #[inline]
    pub fn received(&mut self, count: usize) {
        self.0 = self.0.map(|bytes| bytes.saturating_add(count));
    }

    /// Deducts bytes sent to the peer from the reply budget.
    #[inline]
    pub fn sent(&mut self, count: usize) {
        self.0 = self.0.map(|bytes| bytes.saturating_sub(count));
    }

    /// Returns the longest error message, in bytes, that a rejection frame can carry without
    /// exceeding the reply budget. `unsent` is the number of bytes already queued for this peer.
    pub fn max_message_len(&self, unsent: usize) -> usize {
        self.0.map_or(limits::MAX_MESSAGE, |bytes| {
            bytes.saturating_sub(HEADER_LEN + unsent)
        })
    }
}
