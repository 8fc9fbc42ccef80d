//! Builds the certificates that carry our Ed25519 keys, and decides which keys to present and to
//! accept.
//!
//! A certificate is only a container for its public key. We compare that key with the ones that we
//! know, and ignore the certificate's names, dates and issuer. Raw public keys (RFC 7250) would be
//! simpler, but common TLS libraries such as Python's `ssl` don't support them.
//!
//! While the secret is being rotated, either side can have an old key, a new key, or both. Each
//! side therefore lists the keys that it accepts in the `certificate_authorities` extension (RFC
//! 8446, section 4.2.4), and the other side presents a key from that list.

use std::sync::Arc;

use ring::digest::{SHA256, digest};
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    SignatureScheme,
};

use super::test_switches;
use crate::auth::PublicKey;

// Every field of our certificates has a fixed length, so we can assemble their DER encoding from
// constant pieces. The structures are defined in RFC 5280 and RFC 8410.

/// The bytes of a PKCS #8 private key that precede the 32-byte seed.
const PRIVATE_KEY_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The bytes of a `SubjectPublicKeyInfo` that precede the 32-byte public key.
const PUBLIC_KEY_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// The start of a `Name`. Its only field, a 16-character common name, follows.
const NAME_PREFIX: &[u8] = b"\x30\x1b\x31\x19\x30\x17\x06\x03\x55\x04\x03\x0c\x10";
/// The header of the outermost `Certificate` sequence.
const CERTIFICATE_PREFIX: &[u8] = b"\x30\x81\xe4";
/// The start of the signed `TBSCertificate`: its header, version 3, and serial number 1.
const SIGNED_PREFIX: &[u8] = b"\x30\x81\x97\xa0\x03\x02\x01\x02\x02\x01\x01";
/// The `AlgorithmIdentifier` of Ed25519.
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";
/// A `Validity` from 1970 to 9999.
const VALIDITY: &[u8] = b"\x30\x20\x17\x0d700101000000Z\x18\x0f99991231235959Z";
/// The header of the `BIT STRING` that contains the 64-byte signature.
const SIGNATURE_PREFIX: &[u8] = b"\x03\x41\x00";

/// An Ed25519 key pair with its self-signed certificate.
#[derive(Clone, Debug)]
pub(super) struct KeyPair {
    pub(super) public: PublicKey,
    pub(super) certified: Arc<CertifiedKey>,
}

impl KeyPair {
    pub(super) fn from_seed(seed: [u8; 32]) -> KeyPair {
        let pkcs8 = [PRIVATE_KEY_PREFIX, &seed].concat();
        let private = any_eddsa_type(&pkcs8.into()).expect("any 32 bytes are an Ed25519 seed");
        let key_info = private.public_key().expect("ring provides the public key");
        let public = parse_key_info(&key_info).expect("an Ed25519 key");
        let name = name_of(public);
        let name = name.as_ref();
        let signed = [SIGNED_PREFIX, ED25519, name, VALIDITY, name, &key_info].concat();
        let signature = private
            .choose_scheme(&[SignatureScheme::ED25519])
            .and_then(|signer| signer.sign(&signed).ok())
            .expect("an Ed25519 key can sign any message");
        let certificate = [
            CERTIFICATE_PREFIX,
            &signed,
            ED25519,
            SIGNATURE_PREFIX,
            &signature,
        ];
        let chain = vec![certificate.concat().into()];
        KeyPair {
            public,
            certified: Arc::new(CertifiedKey::new(chain, private)),
        }
    }
}

/// Extracts the public key from a certificate. Fails unless it is an Ed25519 key.
pub(crate) fn public_key_in(certificate: &CertificateDer<'_>) -> Result<PublicKey, Error> {
    let key_info = ParsedCertificate::try_from(certificate)?.subject_public_key_info();
    parse_key_info(&key_info).ok_or(CertificateError::UnknownIssuer.into())
}

fn parse_key_info(der: &[u8]) -> Option<PublicKey> {
    let bytes = der.strip_prefix(PUBLIC_KEY_PREFIX)?;
    Some(PublicKey(bytes.try_into().ok()?))
}

/// Returns the X.501 name under which a key appears in certificates and in the
/// `certificate_authorities` extension. Its common name is the start of the key's SHA-256 hash.
fn name_of(key: PublicKey) -> DistinguishedName {
    let mut name = NAME_PREFIX.to_vec();
    for byte in &digest(&SHA256, &key.0).as_ref()[..8] {
        name.extend_from_slice(format!("{byte:02x}").as_bytes());
    }
    name.into()
}

/// The keys that one side of a connection can present, and the keys that it accepts from the other
/// side. rustls calls it through the four traits below.
#[derive(Debug)]
pub(super) struct Identity {
    /// Our key pairs, newest first.
    own: Vec<KeyPair>,
    accepted: Vec<PublicKey>,
    /// The names of the `accepted` keys.
    accepted_names: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
    /// A test switch. We read it in advance, because handshakes also run on background threads,
    /// where reading the environment would race with the program's setenv(3).
    skips_signatures: bool,
}

impl Identity {
    pub(super) fn new(
        provider: &CryptoProvider,
        own: Vec<KeyPair>,
        accepted: Vec<PublicKey>,
    ) -> Arc<Identity> {
        Arc::new(Identity {
            own,
            accepted_names: accepted.iter().copied().map(name_of).collect(),
            accepted,
            algorithms: provider.signature_verification_algorithms,
            skips_signatures: test_switches::skips_signatures(),
        })
    }

    /// Returns our newest key whose name the peer has listed. Some TLS libraries can't send a list,
    /// so we fall back to our oldest key, which peers know both before and during a rotation.
    fn choose(&self, listed: &[&[u8]]) -> Option<Arc<CertifiedKey>> {
        let is_listed = |pair: &&KeyPair| listed.contains(&name_of(pair.public).as_ref());
        let pair = self.own.iter().find(is_listed).or(self.own.last())?;
        Some(Arc::clone(&pair.certified))
    }

    fn check_key(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if self.accepted.contains(&public_key_in(certificate)?) {
            Ok(())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    /// Checks that the peer has signed the handshake with the key in its certificate. This is what
    /// authenticates the peer, because anyone can copy a certificate.
    fn check_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if cfg!(feature = "mutants") && self.skips_signatures {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, listed: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.choose(listed)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let names = hello.certificate_authorities().unwrap_or_default();
        let listed: Vec<&[u8]> = names.iter().map(AsRef::as_ref).collect();
        self.choose(&listed)
    }
}

impl ServerCertVerifier for Identity {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_key(certificate)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, certificate, signature)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        Some(&self.accepted_names)
    }
}

impl ClientCertVerifier for Identity {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_key(certificate)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_signature(message, certificate, signature)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.accepted_names
    }
}
