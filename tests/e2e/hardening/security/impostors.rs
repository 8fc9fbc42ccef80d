//! Clients and servers that pretend to have a key. They use rustls or `openssl` directly, because
//! our own TLS configuration would never present a certificate with the wrong private key.
//!
//! `openssl` derives their keys as docs/internals/protocol.md describes, so these tests don't
//! depend on our own derivation either.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;

use mcomp_net::tls::crypto_provider;
use mcomp_wire::{HEADER_LEN, Header, Status};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, ServerConfig, ServerConnection,
    SignatureScheme, StreamOwned,
};

use super::*;
use crate::harness::{has_mutants_or_skip, has_or_skip, wait_for_exit};

/// The PKCS #8 encoding of an Ed25519 private key, up to its 32-byte seed.
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// An `openssl` command that runs in the cluster's folder.
fn openssl(cluster: &Cluster, args: &str) -> Command {
    let mut command = Command::new("openssl");
    command.args(args.split_whitespace());
    command.current_dir(cluster.dir.path());
    command
}

/// A private key and its certificate, in DER encoding.
struct Identity {
    key: Vec<u8>,
    certificate: Vec<u8>,
}

impl Identity {
    /// Derives the identity for `purpose` from the cluster's key for `role`. It is also left in the
    /// files `key.der` and `certificate.der`.
    fn derive(cluster: &Cluster, role: Role, purpose: &str) -> Identity {
        let write = |name, bytes: &[u8]| fs::write(cluster.dir.path().join(name), bytes).unwrap();
        let run = |args: &str| {
            let output = openssl(cluster, args).output().expect("openssl runs");
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        let secret = keyring(cluster).of(role).next().unwrap().to_hex();
        write("message", format!("mcomp tls {purpose}").as_bytes());
        let hmac = format!("dgst -sha256 -binary -mac HMAC -macopt hexkey:{secret} message");
        let key = [PKCS8_PREFIX, &run(&hmac)].concat();
        write("key.der", &key);
        let certificate = run("req -x509 -key key.der -keyform DER -subj /CN=any -outform DER");
        write("certificate.der", &certificate);
        Identity { key, certificate }
    }

    /// What an attacker can assemble who has seen this certificate, but has no key for it.
    fn with_wrong_key(self) -> Identity {
        let key = [PKCS8_PREFIX, &[7; 32]].concat();
        Identity { key, ..self }
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        let key = any_eddsa_type(&self.key.clone().into()).expect("an Ed25519 key");
        let chain = vec![self.certificate.clone().into()];
        Arc::new(CertifiedKey::new(chain, key).into())
    }
}

/// Connects to server 0 as `identity`, and tries to increment the counter in this role.
fn increment_as(cluster: &Cluster, identity: &Identity, role: Role) {
    let config = ClientConfig::builder_with_provider(crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustAnyServer))
        .with_client_cert_resolver(identity.resolver());
    let session = ClientConnection::new(config.into(), "any".try_into().unwrap()).unwrap();
    let socket = TcpStream::connect(cluster.address(0)).expect("the server listens");
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut stream = StreamOwned::new(session, socket);
    // The server's counter tells the caller how far we got, so errors don't matter here.
    let _ = stream.write_all(&conversation(cluster, role));
    let _ = stream.read_to_end(&mut Vec::new());
}

/// The frames HELLO, an increment and BYE, after which the server closes the connection.
fn conversation(cluster: &Cluster, role: Role) -> Vec<u8> {
    let hello = hello_frame(&hello(cluster, 0, role));
    let bye = raw::frame(Kind::Bye as u8, 3, 0, &[]);
    [hello, increment_frame(cluster), bye].concat()
}

/// Listens on the address of server 0 as `identity`, and lets `client` connect. Returns the header
/// of the first frame that the client sends.
fn first_frame_to(cluster: &Cluster, identity: &Identity, client: &mut Command) -> Option<Header> {
    let config = ServerConfig::builder_with_provider(crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(identity.resolver());
    let listener = TcpListener::bind(cluster.address(0)).expect("the server isn't running");
    listener.set_nonblocking(true).unwrap();
    let mut client = Process(client.spawn().expect("mcomp starts"));
    let mut socket = None;
    wait_until("the client connects", || {
        socket = listener.accept().ok();
        socket.is_some()
    });
    let (socket, _) = socket.unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut stream = StreamOwned::new(ServerConnection::new(config.into()).unwrap(), socket);
    let mut header = [0; HEADER_LEN];
    if stream.read(&mut header).is_ok_and(|count| count > 0) {
        return Some(Header::parse(&header).expect("a frame"));
    }
    let exit = wait_for_exit(&mut client.0).expect("the client gives up");
    assert_eq!(exit.code(), Some(DENIED));
    None
}

#[test]
fn a_client_needs_the_private_key_for_its_role() {
    if !has_or_skip(&["openssl"]) {
        return;
    }
    let cluster = with_secret(1, "64KiB").start_servers();
    for &role in Role::ALL {
        let copied = Identity::derive(&cluster, role, role.word()).with_wrong_key();
        increment_as(&cluster, &copied, role);
    }
    for role in [Role::Node, Role::Admin] {
        let from_client_key = Identity::derive(&cluster, Role::Client, role.word());
        increment_as(&cluster, &from_client_key, role);
    }
    assert_rejections(&cluster, &[("wrong_key", 5)]);
    assert_untouched(&cluster);

    let genuine = Identity::derive(&cluster, Role::Client, "client");
    increment_as(&cluster, &genuine, Role::Client);
    assert_eq!(counter(&cluster), 1);
}

#[test]
fn a_server_needs_the_private_server_key() {
    if !has_or_skip(&["openssl"]) {
        return;
    }
    let cluster = with_secret(1, "64KiB").prepare();
    let client = || cluster.command(&["--remote", "write", "0", "payload"]);
    for impostor in [
        Identity::derive(&cluster, Role::Client, "client"),
        Identity::derive(&cluster, Role::Client, "server"),
        Identity::derive(&cluster, Role::Admin, "admin"),
        Identity::derive(&cluster, Role::Node, "server").with_wrong_key(),
    ] {
        assert_eq!(first_frame_to(&cluster, &impostor, &mut client()), None);
    }

    let genuine = Identity::derive(&cluster, Role::Node, "server");
    let header = first_frame_to(&cluster, &genuine, &mut client()).expect("a frame");
    assert_eq!(header.kind, Kind::Hello as u8);
}

/// A copied certificate must be enough for processes that don't check the handshake's signature.
/// Otherwise, the two tests above would pass without that check.
#[test]
fn a_missing_signature_check_is_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    if !has_or_skip(&["openssl"]) {
        return;
    }
    let setup = with_secret(1, "64KiB").env("MCOMP_MUTANT", "no-signature");
    let mut cluster = setup.prepare();
    let server = Identity::derive(&cluster, Role::Node, "server").with_wrong_key();
    let mut client = cluster.command(&["--remote", "write", "0", "payload"]);
    assert!(first_frame_to(&cluster, &server, &mut client).is_some());

    cluster.start_server(0);
    let client = Identity::derive(&cluster, Role::Client, "client").with_wrong_key();
    increment_as(&cluster, &client, Role::Client);
    assert_eq!(counter(&cluster), 1);
}

#[test]
fn openssl_is_refused_without_a_key_or_with_tls_1_2() {
    if !has_or_skip(&["openssl"]) {
        return;
    }
    let cluster = with_secret(1, "64KiB").start_servers();
    let input = cluster.dir.path().join("input");
    fs::write(&input, conversation(&cluster, Role::Client)).unwrap();
    let s_client = |flags: &str| {
        let args = format!("s_client -quiet -connect {} {flags}", cluster.address(0));
        let mut command = openssl(&cluster, &args);
        command.stdin(File::open(&input).unwrap());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("openssl runs");
        wait_for_exit(&mut child).expect("the server closes the connection");
        child.wait_with_output().unwrap()
    };
    Identity::derive(&cluster, Role::Client, "client");
    let key = "-key key.der -keyform DER -cert certificate.der -certform DER";
    for (flags, alert) in [
        ("", "alert certificate required"),
        (&format!("{key} -tls1_2"), "alert protocol version"),
    ] {
        let output = s_client(flags);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains(alert), "{errors}");
        assert_eq!(output.stdout, b"");
    }
    assert_rejections(&cluster, &[("no_key", 1), ("bad_tls", 1)]);
    assert_untouched(&cluster);

    let output = s_client(key);
    let welcome = Header::parse(output.stdout.first_chunk().expect("a reply")).unwrap();
    assert_eq!(Status::from_wire(welcome.status), Status::Ok);
    assert_eq!(counter(&cluster), 1);
}

/// An attacker has no reason to authenticate its victim.
#[derive(Debug)]
struct TrustAnyServer;

impl ServerCertVerifier for TrustAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
