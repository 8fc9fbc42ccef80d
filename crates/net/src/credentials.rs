//! What the two sides of a connection authenticate each other with.

use crate::tls::Tls;

/// The credentials that a client uses to authenticate itself and the server. Without a secret, it
/// trusts any remote server, and traffic is unencrypted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// The keys from the cluster's secret, if it has one.
    pub tls: Option<&'a Tls>,
    /// IDs of the local users that we trust to run servers, in addition to root and our own user.
    pub server_users: &'a [u32],
}
