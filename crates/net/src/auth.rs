//! Authentication of peers and frames with the cluster's shared secret.
//!
//! The secret contains separate keys for each role that a connecting peer can request (see
//! [`Keyring`]). The handshake is a challenge-response in which both sides prove that they know a
//! key for that role, without revealing it:
//!
//! | frame | sender | contents |
//! |---|---|---|
//! | HELLO | client | the requested role and a nonce |
//! | CHALLENGE | server | a nonce and the IDs of the keys that it accepts for the role |
//! | PROVE | client | the *proof*: a keyed hash of the two previous frames |
//! | WELCOME | server | the reply to HELLO, whose MAC shows that the server knows the key too |
//!
//! From then on, every frame carries a MAC over its sequence number, header and body, with a
//! separate key for each direction. A frame that is modified, dropped, replayed, reordered or
//! reflected to its sender causes a MAC failure, which closes the connection. `blake3` compares the
//! hashes in constant time.
//!
//! A direct connection over a Unix socket can omit the MACs after the handshake. See
//! [`may_omit_macs`](crate::may_omit_macs).
//!
//! MACs don't hide a frame's contents. Encryption is the job of [`tls`](crate::tls).

mod file;
mod handshake;
mod keyring;
mod mac;

pub use file::SecretError;
pub use handshake::ClientProof;
pub(crate) use handshake::ServerProof;
pub use keyring::{BadSecret, Key, Keyring, MAX_KEYS, SecretProblem};
pub use mac::{FrameSigner, FrameVerifier, MAC_LEN};
