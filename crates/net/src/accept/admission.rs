//! Checks the first frame of an accepted connection. Memory servers and snapshot processes both use
//! this, and create no state for a peer until it has passed.

use mcomp_wire::control::{self, Hello, features};
use mcomp_wire::{Kind, Status};

use crate::accept::rejections::{AcceptError, Rejection, RejectionCause};
use crate::frame::{ReceiveBuffer, ReceivedFrame};
use crate::peer::check_user_without_secret;
use crate::stream::Stream;

/// Decodes the peer's HELLO, and checks that the peer is allowed to act in the role that it
/// requests.
///
/// A process with a secret must have called [`Stream::accept_tls`], and the role must be the one
/// whose key the peer presented. Without a secret, the kernel must confirm that the peer runs on
/// this machine as root or as our own user, and it can then have any role.
pub fn admit(
    stream: &Stream,
    input: &ReceiveBuffer,
    frame: &ReceivedFrame,
) -> Result<Hello, Rejection> {
    if frame.header.kind != Kind::Hello as u8 {
        return Err(Rejection::new(
            Status::Malformed,
            "the first frame is not a handshake",
        ));
    }
    let hello: Hello = control::decode(input.body(frame))
        .map_err(|error| Rejection::new(Status::Malformed, error.to_string()))?;
    match stream.peer_role() {
        Some(role) if role == hello.role => {}
        Some(role) => {
            let message = format!(
                "the handshake asks for the role {}, but the TLS key is for the role {role}",
                hello.role
            );
            return Err(Rejection::denied(RejectionCause::WrongKey, message));
        }
        None => match check_user_without_secret(stream) {
            Ok(()) => {}
            Err(denied) if denied.is_out_of_files() => {
                return Err(Rejection::busy(&AcceptError::OpenFiles));
            }
            Err(denied) => {
                return Err(Rejection::denied(RejectionCause::NoKey, denied.to_string()));
            }
        },
    }
    // These bytes were encrypted, but we might read the rest of their frame from the bare socket,
    // and would then take ciphertext for data.
    if stream.is_encrypted() && hello.features & features::PLAINTEXT != 0 && input.is_mid_frame() {
        return Err(Rejection::new(
            Status::Malformed,
            "more bytes follow a HELLO that asks for plaintext: wait for the WELCOME first",
        ));
    }
    Ok(hello)
}
