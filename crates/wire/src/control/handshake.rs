//! The messages that open a connection. Every connection starts with a [`Hello`] from the client,
//! and the server accepts it with a [`Welcome`]. If the cluster has a secret, a TLS handshake comes
//! first. A server that connects to another server then says who it is, with [`Identify`].

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Role;
use crate::codec::decode;

/// The feature bits that are negotiated in the handshake. The client requests features in its
/// [`Hello`], and the server's [`Welcome`] contains those that it accepts.
pub mod features {
    /// Every frame body carries a CRC-32.
    pub const CHECKSUM: u32 = 1 << 0;
    /// The server can answer a large read with two frames: the bytes, followed by
    /// [`crate::Corrections`] for any that changed while they were being sent.
    pub const CORRECTIONS: u32 = 1 << 1;
    /// The client can pass large writes through a shared memory buffer; see [`crate::Kind::Stage`].
    pub const STAGING: u32 = 1 << 2;
    /// The server's `Welcome` includes the cluster's ID and a checksum of its server list.
    pub const CLUSTER_ID: u32 = 1 << 3;
    /// Both sides stop using TLS after the server's `Welcome`. The server accepts this on a Unix
    /// socket that nobody relays (see [`SocketUsers`](super::SocketUsers)), and on TCP if it has
    /// `security.encrypt = false`.
    pub const PLAINTEXT: u32 = 1 << 4;
    /// The session has a *progress record* in the server's segment, which counts how much of its
    /// last modifying request has been applied. The client can then safely resend that request
    /// even after the server has restarted.
    pub const PROGRESS: u32 = 1 << 5;
    /// Asks the server to create the session's progress record (see [`PROGRESS`]). The client must
    /// set this only in the session's first HELLO. A record created later would start from zero, so
    /// a resent request could be applied twice.
    pub const NEW_PROGRESS: u32 = 1 << 6;
    /// The client knows only the server's address, and asks for an
    /// [`Introduction`](super::Introduction) to the cluster. The server then doesn't check the
    /// server ID in the HELLO. If the cluster name is empty, it doesn't check the name, the memory
    /// size or the number of replicas either.
    pub const SEED: u32 = 1 << 7;
    /// The bit position of a three-bit field in the features of a [`Hello`](super::Hello). The
    /// field holds the number of replicas according to the client's `mcomp.cfg`, or 0 if the client
    /// doesn't specify it.
    pub const REPLICAS_SHIFT: u32 = 8;
    /// The server takes its memory on demand; see [`crate::control::memory`].
    pub const ON_DEMAND: u32 = 1 << 11;

    /// Extracts the number of replicas from the features of a [`Hello`](super::Hello), or returns
    /// `None` if the client didn't specify it.
    pub fn replicas(features: u32) -> Option<u32> {
        let replicas = (features >> REPLICAS_SHIFT) & 0b111;
        (replicas != 0).then_some(replicas)
    }
}

/// The first message on every connection, from the client to a server or snapshot process. It lets
/// the receiver check that both sides have the same configuration. The reply is a [`Welcome`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster's name. The server rejects the connection if its own is different.
    pub cluster: String,
    /// The role that the client claims, which determines the requests it may send.
    pub role: Role,
    /// The ID of the server or snapshot process that the client expects at this address.
    pub server: u32,
    /// The bytes of memory per server, according to the client's `mcomp.cfg`.
    pub k: u64,
    /// The number of servers that the client knows of, or 0 if it doesn't matter. It is only
    /// checked when the client starts a snapshot or a restore, which must cover every server.
    pub n: u32,
    /// A random ID that the client keeps across reconnects, or nil if it never resends requests.
    /// The server uses it together with the request ID to recognize a resent request.
    pub session: Uuid,
    /// The [`features`] that the client requests.
    pub features: u32,
    /// The users at both ends of the client's Unix socket. `None` over TCP, and without a secret.
    pub socket_users: Option<SocketUsers>,
}

impl Hello {
    /// Creates a minimal HELLO, which has no session or features, and doesn't specify the number of
    /// servers.
    pub fn new(cluster: &str, role: Role, server: u32, k: u64) -> Hello {
        Hello {
            cluster: cluster.to_owned(),
            role,
            server,
            k,
            n: 0,
            session: Uuid::nil(),
            features: 0,
            socket_users: None,
        }
    }
}

/// The user IDs at both ends of a Unix socket. If the client and the server see different ones,
/// another process may be relaying their connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketUsers {
    /// The user ID of the process that connected.
    pub client: u32,
    /// The user ID of the process that listens.
    pub listener: u32,
}

/// The server's reply to a [`Hello`], which completes the handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The ID of the replying server or snapshot process.
    pub server: u32,
    /// The size of a block in bytes.
    pub block_size: u32,
    /// The restore epoch that the client must put in its data requests. It rises each time a
    /// snapshot is restored. A replica that started with empty memory sends 0 until it has learned
    /// the epoch.
    pub restore_epoch: u64,
    /// A number that increases each time the server starts. If it has changed after a reconnect,
    /// the server has lost its cached replies, so the outcome of any unanswered request is unknown.
    pub incarnation: u64,
    /// The ID of the server's shared memory segment. If it has changed after a reconnect, the
    /// server no longer has the same memory.
    pub segment: Uuid,
    /// The [`features`] that the server accepted, a subset of those requested.
    pub features: u32,
    /// Whether the server still has the cached replies of the client's session, so that it is safe
    /// to resend unanswered requests.
    pub resumed: bool,
    /// Optional information about the cluster. With [`features::CLUSTER_ID`], it starts with 12
    /// bytes that [`Welcome::cluster_id`] and [`Welcome::address_checksum`] decode. With
    /// [`features::SEED`], an [`Introduction`] follows them.
    pub cluster: Vec<u8>,
}

impl Welcome {
    /// Returns the cluster's unique ID, which is the ID of its metadata log. This is `None` if the
    /// server didn't send it, or if the cluster has no metadata yet.
    pub fn cluster_id(&self) -> Option<u64> {
        Some(u64::from_le_bytes(*self.cluster.first_chunk()?)).filter(|id| *id != 0)
    }

    /// Returns the [`address_checksum`](crate::members::address_checksum) of the server's list of
    /// servers, if it sent one.
    pub fn address_checksum(&self) -> Option<u32> {
        Some(u32::from_le_bytes(
            *self.cluster.get(size_of::<u64>()..)?.first_chunk()?,
        ))
    }

    /// Returns the cluster's settings, if the client asked for them with [`features::SEED`].
    pub fn introduction(&self) -> Option<Introduction> {
        decode(self.cluster.get(size_of::<u64>() + size_of::<u32>()..)?).ok()
    }
}

/// The cluster's basic settings, which a server sends to a client that has no `mcomp.cfg` and knows
/// only the server's address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The cluster's name.
    pub cluster: String,
    /// The bytes of memory per server.
    pub k: u64,
    /// The number of replicas per block.
    pub replicas: u32,
    /// The replying server's address as it appears in the server list, which can differ from the
    /// address that the client dialed.
    pub address: String,
}

/// The number of random low bits in a cluster ID. The bits above them hold the time at which the
/// cluster was first started, in milliseconds since the Unix epoch.
pub const CLUSTER_ID_RANDOM_BITS: u32 = 22;

/// The body of IDENTIFY, with which a server says who it is after connecting to another server. The
/// receiver verifies this with CONFIRM_IDENTITY, and replies with the ID of its own copy of the
/// Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identify {
    /// The server ID that the sender claims.
    pub server: u32,
    /// A random token that belongs to the sending process. The receiver connects to the known
    /// address of `server`, and asks the process there to confirm the token.
    pub token: Uuid,
    /// The ID of the sender's copy of the Raft log.
    pub disk: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Malformed;
    use crate::control::{CutRelease, encode};

    #[test]
    fn golden_hello() {
        let hello = Hello {
            cluster: "demo".into(),
            role: Role::Client,
            server: 1,
            k: 16384,
            n: 3,
            session: Uuid::from_u128(0x0102),
            features: features::CHECKSUM,
            socket_users: None,
        };
        let bytes = encode(&hello);
        #[rustfmt::skip]
        assert_eq!(bytes, [
            4, b'd', b'e', b'm', b'o', 1, 1, 0x80, 0x80, 1, 3,
            16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2,
            1, 0,
        ]);
        assert_eq!(decode::<Hello>(&bytes), Ok(hello));
        assert!(decode::<Hello>(&bytes[..9]).is_err());
        assert_eq!(decode::<CutRelease>(&[16; 18]), Err(Malformed::Trailing(1)));
    }

    #[test]
    fn a_claimed_length_is_not_believed() {
        let claim = [0xff, 0xff, 0xff, 0xff, 0x0f, b'x'];
        assert!(decode::<Hello>(&claim).is_err());
    }
}
