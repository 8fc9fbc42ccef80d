//! The certificates and the key of this side, and the authorities that it accepts.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};

use super::objection::explain;
use super::{CertificateProblem, TlsError};
use crate::bundle::{Bundle, Part};
use crate::private::{self, UnsafeFile};

/// Maximum size of a file. The certificate bundles of operating systems are smaller.
const MAX_BYTES: u64 = 1 << 20;

/// TLS configuration of a process, both as a server and as a client.
#[derive(Clone, Debug)]
pub struct Tls {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) chain: Arc<[CertificateDer<'static>]>,
}

impl Tls {
    /// Reads three PEM files:
    /// - `ca`: the authorities that may issue the certificates of peers;
    /// - `cert`: the certificate of this side, with those between it and its authority;
    /// - `key`: the key of this side. Only this user may have access to the file.
    ///
    /// Each of them may be a bundle.
    pub fn load(ca: &Path, cert: &Path, key: &Path) -> Result<Tls, TlsError> {
        let authorities =
            certificates("authority", ca, &Part::Ca.or_whole(read("authority", ca)?))?;
        let chain = certificates(
            "certificate",
            cert,
            &Part::Cert.or_whole(read("certificate", cert)?),
        )?;
        let key_der = private_key(key, &Part::Key.or_whole(read_key(key)?))?;
        Tls::new(authorities, chain, key_der, [ca, key])
    }

    /// Like [`Tls::load`], for a bundle in memory. `path` names it in errors.
    pub fn of_bundle(bundle: &Bundle, path: &Path) -> Result<Tls, TlsError> {
        let authorities = certificates("authority", path, bundle.ca.as_bytes())?;
        let chain = certificates("certificate", path, bundle.cert.as_bytes())?;
        Tls::new(
            authorities,
            chain,
            private_key(path, bundle.key.as_bytes())?,
            [path; 2],
        )
    }

    fn new(
        authorities: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key_der: PrivateKeyDer<'static>,
        [ca, key]: [&Path; 2],
    ) -> Result<Tls, TlsError> {
        let unusable = |what, path: &Path| {
            let path = path.to_owned();
            move |error: &dyn std::fmt::Display| TlsError::Bad {
                what,
                path,
                why: format!("cannot be used: {error}"),
            }
        };
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots
                .add(authority)
                .map_err(|error| unusable("authority", ca)(&error))?;
        }
        let roots = Arc::new(roots);
        let provider = crypto_provider();
        let verifier = client_verifier(&roots, &provider)
            .map_err(|error| unusable("authority", ca)(&error))?;
        let only = &[&rustls::version::TLS13];
        let tls13 = "the provider supports TLS 1.3";
        let server =
            ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(only);
        let mut server = server
            .expect(tls13)
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key_der.clone_key())
            .map_err(|error| unusable("key", key)(&error))?;
        // Without tickets, a server keeps nothing of a closed connection, and sends nothing
        // unrequested.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(only);
        let mut client = client
            .expect(tls13)
            .with_root_certificates(Arc::clone(&roots))
            .with_client_auth_cert(chain.clone(), key_der)
            .map_err(|error| unusable("key", key)(&error))?;
        client.resumption = Resumption::disabled();
        Ok(Tls {
            client: Arc::new(client),
            server: Arc::new(server),
            roots,
            chain: chain.into(),
        })
    }

    /// Whether both have the same certificate and accept the same authorities.
    pub fn is_same_as(&self, other: &Tls) -> bool {
        self.chain == other.chain && self.roots.roots == other.roots.roots
    }

    /// Reason why a peer that accepts the same authorities would reject the certificate of this
    /// side at the time `at`. It is checked as the certificate of the server on `address`, or of a
    /// client if there is none.
    pub fn doubt(&self, address: Option<&str>, at: SystemTime) -> Option<CertificateProblem> {
        // A time before 1970 is before every certificate.
        let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default());
        match self.verify(address, at) {
            Ok(()) => None,
            Err(Error::InvalidCertificate(reason)) => Some(explain(&reason)),
            Err(error) => Some(CertificateProblem::Unfit(format!(
                "cannot be checked: {error}"
            ))),
        }
    }

    /// Whether this side accepts the authority that has issued the certificate of `other`, also if
    /// that has expired.
    pub fn trusts_issuer_of(&self, other: &Tls) -> bool {
        let now = SystemTime::now();
        let last_valid = other
            .expiry()
            .map_or(now, |expiry| UNIX_EPOCH + Duration::from_secs(expiry));
        let presented = Tls {
            chain: Arc::clone(&other.chain),
            ..self.clone()
        };
        !matches!(
            presented.doubt(None, now.min(last_valid)),
            Some(CertificateProblem::Authority(_))
        )
    }

    /// Time at which the certificate of this side expires, in seconds since 1970. None if it cannot
    /// be parsed.
    pub fn expiry(&self) -> Option<u64> {
        // rustls only tells the time in an error. Certificates have years of four digits, so this
        // is after all of them.
        let end_of_time = UnixTime::since_unix_epoch(Duration::from_secs(1 << 40));
        match self.verify(None, end_of_time) {
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after, ..
            })) => Some(not_after.as_secs()),
            _ => None,
        }
    }

    fn verify(&self, address: Option<&str>, at: UnixTime) -> Result<(), Error> {
        let general = |error: VerifierBuilderError| Error::General(error.to_string());
        let provider = crypto_provider();
        let (own, between) = self
            .chain
            .split_first()
            .expect("a file without certificates is not loaded");
        let Some(address) = address else {
            let verifier = client_verifier(&self.roots, &provider).map_err(general)?;
            return verifier.verify_client_cert(own, between, at).map(drop);
        };
        let name = server_name(address)
            .ok_or_else(|| Error::General(format!("{address} contains no host")))?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.roots), provider);
        verifier
            .build()
            .map_err(general)?
            .verify_server_cert(own, between, &name, &[], at)
            .map(drop)
    }
}

/// The cryptography of all TLS connections.
#[allow(
    deprecated,
    reason = "ring has no post-quantum algorithms, but builds with any C compiler"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Verifier of client certificates. It does not tell clients which authorities this side accepts.
fn client_verifier(
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider));
    verifier.clear_root_hint_subjects().build()
}

/// Host for which the certificate of the server at `address` must be. None if there can be no such
/// certificate.
pub(super) fn server_name(address: &str) -> Option<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    ServerName::try_from(host.to_owned()).ok()
}

/// The certificates in `pem`, the contents of `path`.
pub(super) fn certificates(
    what: &'static str,
    path: &Path,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bad = |why: String| TlsError::Bad {
        what,
        path: path.into(),
        why,
    };
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let found = found.map_err(|error| bad(format!("is not a PEM file: {error}")))?;
    if found.is_empty() {
        Err(bad("contains no certificate in PEM format".into()))
    } else {
        Ok(found)
    }
}

/// The key in `pem`, the contents of `path`. An error contains nothing from the file.
fn private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let why = "contains no key in PEM format".into();
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| TlsError::Bad {
        what: "key",
        path: path.into(),
        why,
    })
}

fn read(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut pem = Vec::new();
    let file = private::check_not_planted(path).and_then(|()| File::open(path));
    let read = file.and_then(|file| file.take(MAX_BYTES).read_to_end(&mut pem));
    read.map_err(|source| TlsError::Io {
        what,
        path: path.into(),
        source,
    })?;
    Ok(pem)
}

fn read_key(path: &Path) -> Result<Vec<u8>, TlsError> {
    let bad = |why: String| TlsError::Bad {
        what: "key",
        path: path.into(),
        why,
    };
    private::read(path, MAX_BYTES).map_err(|error| match error {
        UnsafeFile::Io(source) => TlsError::Io {
            what: "key",
            path: path.into(),
            source,
        },
        UnsafeFile::NotAFile | UnsafeFile::Linked { .. } => bad("is not a regular file".into()),
        UnsafeFile::Foreign { owner, ours } => bad(format!(
            "belongs to user {owner}, but this process runs as user {ours}: run it as that user, \
             or give it a copy of its own"
        )),
        UnsafeFile::Exposed { mode } => bad(format!(
            "has mode {mode:04o}, so other users have access: create a new one, or run `chmod 600 \
             {}` if no other user can have read it",
            path.display()
        )),
        UnsafeFile::TooLong => bad(format!("has more than {MAX_BYTES} bytes")),
    })
}
