//! The users at both ends of a Unix socket. With them, the proof shows that no process stands
//! between client and server.
//!
//! No other process can change the bytes of a Unix socket, so its frames need no MAC. But a
//! stranger could listen on the name of a server, relay the handshake, and then send frames of its
//! own. So the client writes both users into its nonce, which the proof covers, and the server
//! compares them with those of its own socket:
//!
//! | connection | the client sees | the server sees | frames |
//! |---|---|---|---|
//! | direct | client, server | client, server | without MACs |
//! | through a stranger | client, stranger | stranger, server | with MACs |
//! | relayed to TCP | client, stranger | no users | with MACs |
//!
//! Leaves out user namespaces that number the users differently. Their connections keep the MACs.

use mcomp_wire::control::{Hello, features};

use crate::peer::{PeerProcess, own_user};
use crate::stream::Stream;

/// Users of a connection, as the kernel reports them to one side.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SocketUsers {
    client: u32,
    listener: u32,
}

impl SocketUsers {
    /// Users of a socket that this process has connected. `None` for TCP.
    pub(crate) fn of_connected(stream: &Stream) -> Option<SocketUsers> {
        let listener = PeerProcess::of(stream).ok()?.user;
        Some(SocketUsers {
            client: own_user(),
            listener,
        })
    }

    /// Users of a socket that this process has accepted. `None` for TCP.
    fn of_accepted(stream: &Stream) -> Option<SocketUsers> {
        let client = PeerProcess::of(stream).ok()?.user;
        Some(SocketUsers {
            client,
            listener: own_user(),
        })
    }

    /// Whether the listener can read the keys of the client anyway.
    pub(crate) fn is_listener_trusted(self) -> bool {
        self.listener == self.client || self.listener == 0
    }

    /// The beginning of the nonce.
    pub(crate) fn emit(self) -> Vec<u8> {
        [self.client.to_le_bytes(), self.listener.to_le_bytes()].concat()
    }
}

/// Whether the sender of a proven `hello` wants frames without MACs, and is itself at the other end
/// of the accepted `stream`.
pub fn may_omit_macs(stream: &Stream, hello: &Hello) -> bool {
    let is_named = |users: SocketUsers| hello.auth.starts_with(&users.emit());
    hello.features & features::NO_MAC != 0 && SocketUsers::of_accepted(stream).is_some_and(is_named)
}
