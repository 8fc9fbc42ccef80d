//! Mutual TLS 1.3 (RFC 8446) with keys that are derived from the cluster's secret.
//!
//! If the cluster has a secret, every connection starts with a TLS handshake, over TCP and Unix
//! sockets alike. There are no certificate authorities, host names or expiry dates:
//!
//! - Each key in the [`Keyring`] yields an Ed25519 key pair. The client authenticates with the pair
//!   for the role that it wants, so its public key tells the server what it is allowed to do.
//! - The node key also yields the *server key*, with which every listening process authenticates. A
//!   secret that was exported for clients contains only the public half, so a client can't
//!   impersonate a server.
//! - Sessions are never resumed, so every connection proves both keys afresh.
//!
//! `keys` builds and verifies the certificates, and `session` encrypts a connection. After the
//! handshake, both sides can agree to continue without encryption (see [`may_use_plaintext`]).
//!
//! [`may_use_plaintext`]: crate::may_use_plaintext

use std::io;
use std::sync::Arc;

use mcomp_wire::Role;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{cipher_suite, kx_group};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;
use rustls::{AlertDescription, ClientConfig, ClientConnection, ServerConfig};

use crate::auth::{Keyring, PublicKey};
use crate::call_error::{CallError, denied};
use keys::{Identity, KeyPair};

mod client_hello;
mod keys;
mod session;
mod test_switches;
#[cfg(test)]
mod tests;

pub(crate) use client_hello::ClientHello;
pub(crate) use keys::public_key_in;
pub use session::BATCH_BYTES;
pub(crate) use session::{HandshakeStep, TlsSession};

/// The TLS configuration for one keyring, for both connecting and accepting. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Tls {
    /// A configuration for each role that the keyring has a key for.
    clients: Vec<(Role, Arc<ClientConfig>)>,
    server: Arc<ServerConfig>,
    /// The public keys that we accept from clients, and the role that each one grants.
    roles: Vec<(PublicKey, Role)>,
    encrypt: bool,
}

impl Tls {
    /// Derives the TLS keys from `keyring`, which takes a fraction of a millisecond.
    ///
    /// `encrypt` is the setting `security.encrypt`. If it is false on both sides of a TCP
    /// connection, they use TLS only for the handshake. Accepting connections requires a node key.
    pub fn new(keyring: &Keyring, encrypt: bool) -> Tls {
        let provider = Arc::new(CryptoProvider {
            cipher_suites: vec![test_switches::limit_records(
                cipher_suite::TLS13_AES_128_GCM_SHA256,
            )],
            kx_groups: vec![kx_group::X25519],
            ..crypto_provider()
        });
        let server_keys = keyring.server_keys();
        let mut clients = Vec::new();
        let mut roles = Vec::new();
        for &role in Role::ALL {
            let mut pairs = Vec::new();
            for key in keyring.of(role) {
                let pair = KeyPair::from_seed(key.client_seed(role));
                roles.push((pair.public, role));
                pairs.push(pair);
            }
            if !pairs.is_empty() {
                let identity = Identity::new(&provider, pairs, server_keys.clone());
                clients.push((role, client_config(&provider, identity)));
            }
        }
        let server_pairs = keyring
            .of(Role::Node)
            .map(|key| KeyPair::from_seed(key.server_seed()))
            .collect();
        let client_keys = roles.iter().map(|(key, _)| *key).collect();
        let identity = Identity::new(&provider, server_pairs, client_keys);
        Tls {
            clients,
            server: server_config(&provider, identity),
            roles,
            encrypt,
        }
    }

    /// Whether this side insists on encrypting TCP connections (`security.encrypt`).
    pub fn encrypts(&self) -> bool {
        self.encrypt
    }

    /// Creates the client side of a session, or returns `None` if we have no key for `role`.
    pub(crate) fn client_session(&self, role: Role) -> io::Result<Option<TlsSession>> {
        let Some((_, config)) = self.clients.iter().find(|(own, _)| *own == role) else {
            return Ok(None);
        };
        // rustls requires a server name, but we neither send nor verify it.
        let name = ServerName::try_from("mcomp").expect("a valid DNS name");
        let connection = ClientConnection::new(Arc::clone(config), name).map_err(io_error)?;
        Ok(Some(TlsSession::new(connection.into(), 0)))
    }

    /// Returns the role that the key in a client's certificate grants, or `None` if the key isn't
    /// ours.
    pub(crate) fn role_of(&self, certificate: &CertificateDer<'_>) -> Option<Role> {
        let key = public_key_in(certificate).ok()?;
        let (_, role) = self.roles.iter().find(|(known, _)| *known == key)?;
        Some(*role)
    }
}

fn client_config(provider: &Arc<CryptoProvider>, identity: Arc<Identity>) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&TLS13])
        .expect("the cipher suite is for TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(identity.clone())
        .with_client_cert_resolver(identity);
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Arc::new(config)
}

fn server_config(provider: &Arc<CryptoProvider>, identity: Arc<Identity>) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&TLS13])
        .expect("the cipher suite is for TLS 1.3")
        .with_client_cert_verifier(identity.clone())
        .with_cert_resolver(identity);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Returns all of ring's algorithms, for HTTPS connections to other systems. Our own connections
/// use a subset.
#[allow(
    deprecated,
    reason = "ring has no post-quantum algorithms, but builds with any C compiler"
)]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The ways in which a TLS connection can fail, other than by a socket error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsFailure {
    /// The client didn't use TLS, or presented no certificate.
    NoKey,
    /// We don't accept the peer's public key, or the peer couldn't prove that it has the private
    /// key.
    PeerKeyRejected,
    /// The peer doesn't accept our key.
    OwnKeyRejected,
    /// The peer violated the TLS protocol, or a record was modified in transit.
    Protocol,
}

impl TlsFailure {
    /// Classifies an error from a [`Stream`](crate::Stream). Returns `None` if it didn't come from
    /// the TLS layer.
    pub(crate) fn of(error: &io::Error) -> Option<TlsFailure> {
        use AlertDescription::{BadCertificate, CertificateRequired, DecryptError, UnknownCA};
        Some(match error.get_ref()?.downcast_ref()? {
            rustls::Error::NoCertificatesPresented => TlsFailure::NoKey,
            rustls::Error::InvalidCertificate(_) => TlsFailure::PeerKeyRejected,
            rustls::Error::AlertReceived(
                BadCertificate | CertificateRequired | DecryptError | UnknownCA,
            ) => TlsFailure::OwnKeyRejected,
            _ => TlsFailure::Protocol,
        })
    }
}

/// If a step of the client's handshake failed in the TLS layer, replaces the error with one that
/// tells the user what to do.
pub(crate) fn explain_tls_error(error: CallError, role: Role) -> CallError {
    let CallError::Lost(source) = &error else {
        return error;
    };
    match TlsFailure::of(source) {
        None => error,
        Some(TlsFailure::PeerKeyRejected) => denied(
            "it has another secret than this side: check security.secret_file on both sides, \
             or get the current bundle",
        ),
        Some(TlsFailure::OwnKeyRejected) => denied(format!(
            "it accepts no key that this side has for the role {role}: check security.secret_file \
             on both sides, or get the current bundle"
        )),
        Some(TlsFailure::NoKey | TlsFailure::Protocol) => {
            CallError::BadReply(format!("the TLS handshake failed: {source}"))
        }
    }
}

/// Returns the error for a client that didn't authenticate. See [`TlsFailure::NoKey`].
pub(crate) fn no_key() -> io::Error {
    io_error(rustls::Error::NoCertificatesPresented)
}

fn io_error(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
