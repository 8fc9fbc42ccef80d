//! Keys and certificates with which the two sides of a connection authenticate each other.

use crate::auth::Keyring;
use crate::tls::Tls;

/// The credentials that a client uses to authenticate itself and the server. Without keys or
/// certificates, it trusts any remote server. Without certificates, traffic is unencrypted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// The cluster's secret keys. If set, both sides must prove that they know one of them.
    pub keyring: Option<&'a Keyring>,
    /// The TLS certificates. If set, TCP connections use TLS.
    pub tls: Option<&'a Tls>,
    /// IDs of the local users that we trust to run servers, in addition to root and our own user.
    pub server_users: &'a [u32],
}
