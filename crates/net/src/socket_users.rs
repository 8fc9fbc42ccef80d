//! Detects relays on Unix sockets, so that direct connections can safely omit their MACs.
//!
//! No third process can tamper with the bytes on a Unix socket, so its frames wouldn't normally
//! need MACs. However, an attacker could listen on the server's socket name, relay the handshake to
//! the real server, and then inject frames. To detect this, the client puts the user IDs of both
//! socket ends into its nonce, which the handshake authenticates. The server compares them with the
//! user IDs on its own socket:
//!
//! | connection | users that the client sees | users that the server sees | frames |
//! |---|---|---|---|
//! | direct | client, server | client, server | without MACs |
//! | relayed to a Unix socket | client, attacker | attacker, server | with MACs |
//! | relayed to TCP | client, attacker | none | with MACs |
//!
//! If the server insists on MACs, the client keeps the connection only if the listener runs as root
//! or as the client's own user. Otherwise, it falls back to TCP, because a relay could still read
//! the frames.
//!
//! A client and server in user namespaces that map IDs differently also see different users, so
//! their connections are treated like relayed ones.

use mcomp_wire::control::{Hello, features};

use crate::peer::{PeerProcess, own_user};
use crate::stream::Stream;

/// The user IDs at both ends of a Unix socket, as seen from one side.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SocketUsers {
    client: u32,
    listener: u32,
}

impl SocketUsers {
    /// Returns the users at both ends of a connection that we opened as the client, or `None` for
    /// TCP.
    pub(crate) fn of_connected(stream: &Stream) -> Option<SocketUsers> {
        let listener = PeerProcess::of(stream).ok()?.user;
        Some(SocketUsers {
            client: own_user(),
            listener,
        })
    }

    /// Returns the users at both ends of a connection that we accepted as the server, or `None` for
    /// TCP.
    fn of_accepted(stream: &Stream) -> Option<SocketUsers> {
        let client = PeerProcess::of(stream).ok()?.user;
        Some(SocketUsers {
            client,
            listener: own_user(),
        })
    }

    /// Whether the listener runs as root or as the client's own user. It could then read the
    /// client's keys anyway, so it would gain nothing by relaying the connection.
    pub(crate) fn is_listener_trusted(self) -> bool {
        self.listener == self.client || self.listener == 0
    }

    /// Encodes the two user IDs as the prefix of the client's handshake nonce.
    pub(crate) fn emit(self) -> Vec<u8> {
        [self.client.to_le_bytes(), self.listener.to_le_bytes()].concat()
    }
}

/// Whether a server can omit MACs on the accepted `stream`. `hello` must already be authenticated.
///
/// The client must have asked for this, and the user IDs in its nonce must match those on our Unix
/// socket, which shows that no other user is relaying the connection.
pub fn may_omit_macs(stream: &Stream, hello: &Hello) -> bool {
    let is_named = |users: SocketUsers| hello.auth.starts_with(&users.emit());
    hello.features & features::NO_MAC != 0 && SocketUsers::of_accepted(stream).is_some_and(is_named)
}
