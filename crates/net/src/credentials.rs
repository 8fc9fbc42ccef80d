//! Keys and certificates with which the two sides of a connection authenticate each other.

use crate::auth::Keyring;
use crate::tls::Tls;

/// Credentials that this side requires. Without keys and certificates, it accepts every peer, and
/// the traffic can be read on the way.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// Keys, of which both sides must prove one.
    pub keyring: Option<&'a Keyring>,
    /// Certificates for connections over TCP.
    pub tls: Option<&'a Tls>,
    /// Users of this machine whose processes may be servers, besides root and the user of this
    /// process.
    pub server_users: &'a [u32],
}
