//! Authentication of peers and frames.
//!
//! In the handshake, both sides prove that they know a key of the client's role, without showing
//! it. From then on, each frame carries a MAC: a keyed hash over its number, its header and its
//! body. Each direction has its own key. A frame that was changed, omitted, repeated, reordered, or
//! returned to its sender has a wrong MAC, and ends the connection.
//!
//! A direct connection over a Unix socket needs no MACs after the handshake: see
//! [`may_omit_macs`](crate::may_omit_macs).
//!
//! Leaves out: encryption, which is the task of [`tls`](crate::tls). `blake3` compares hashes in
//! constant time.

mod file;
mod handshake;
mod keyring;
mod mac;

pub use file::SecretError;
pub use handshake::ClientProof;
pub(crate) use handshake::ServerProof;
pub use keyring::{BadSecret, Key, Keyring, MAX_KEYS, SecretProblem};
pub use mac::{FrameSigner, FrameVerifier, MAC_LEN};
