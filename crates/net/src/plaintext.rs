//! Decides whether a connection continues without encryption after its handshake.
//!
//! The client asks for this in its HELLO, and the server agrees in its WELCOME. Both frames travel
//! inside TLS, so nobody on the network can force the switch. It happens in two cases:
//!
//! - Over TCP, if both sides have set `security.encrypt = false`.
//! - Over a Unix socket, which no third process can read or modify.
//!
//! An attacker could still listen on the name of the server's Unix socket, relay the handshake to
//! the real server, and take over the connection afterwards. To detect this, the client puts the
//! user IDs of both ends of its socket into its HELLO, and the server compares them with its own:
//!
//! | connection | users that the client sees | users that the server sees | result |
//! |---|---|---|---|
//! | direct | client, server | client, server | plaintext |
//! | relayed to a Unix socket | client, attacker | attacker, server | stays encrypted |
//! | relayed to TCP | client, attacker | none | stays encrypted |
//!
//! A client and server in user namespaces that map IDs differently also see different users, so
//! their connections stay encrypted too.

use mcomp_wire::control::{Hello, SocketUsers, features};

use crate::peer::{PeerProcess, own_user};
use crate::stream::Stream;
use crate::tls::Tls;

/// Adds the request for plaintext to a client's `hello`, if we are willing to use it on `stream`.
pub(crate) fn request_plaintext(stream: &Stream, tls: &Tls, hello: &mut Hello) {
    hello.socket_users = PeerProcess::of(stream).ok().map(|listener| SocketUsers {
        client: own_user(),
        listener: listener.user,
    });
    if hello.socket_users.is_some() || (!stream.is_unix() && !tls.encrypts()) {
        hello.features |= features::PLAINTEXT;
    }
}

/// Whether a server should grant [`features::PLAINTEXT`] to the client that sent `hello` over the
/// accepted `stream`. `tls` is the server's configuration, if it has a secret.
pub fn may_use_plaintext(stream: &Stream, tls: Option<&Tls>, hello: &Hello) -> bool {
    let Some(tls) = tls else {
        return false;
    };
    if hello.features & features::PLAINTEXT == 0 {
        return false;
    }
    if !stream.is_unix() {
        return !tls.encrypts() && hello.socket_users.is_none();
    }
    let Ok(client) = PeerProcess::of(stream) else {
        return false;
    };
    let users = SocketUsers {
        client: client.user,
        listener: own_user(),
    };
    hello.socket_users == Some(users)
}
