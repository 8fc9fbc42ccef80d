//! Connections over real sockets, with certificates that the tests issue.

use std::fs;
use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mcomp_wire::Status;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

use super::{CertificateProblem, Tls, TlsError, is_tls};
use crate::{
    CallError, Cancellation, Endpoint, KeptListeners, ListenScope, Listener, SocketState, Stream,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const HOST: &str = "127.0.0.1";

/// A certificate authority, and the folder with its certificates.
struct Authority {
    folder: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Authority {
        let folder = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        fs::write(
            folder.path().join("ca"),
            params.self_signed(&key).unwrap().pem(),
        )
        .unwrap();
        Authority {
            folder,
            issuer: Issuer::new(params, key),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn issue(&self, name: &str, params: CertificateParams) {
        let key = KeyPair::generate().unwrap();
        fs::write(
            self.path(name),
            params.signed_by(&key, &self.issuer).unwrap().pem(),
        )
        .unwrap();
        let path = self.path(&format!("{name}.key"));
        fs::write(&path, key.serialize_pem()).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Issues a certificate for `host`. Its owner accepts the certificates of `of`.
    fn tls(&self, host: &str, accepted: &Authority) -> Tls {
        self.issue(host, CertificateParams::new([host.to_owned()]).unwrap());
        Tls::load(
            &accepted.path("ca"),
            &self.path(host),
            &self.path(&format!("{host}.key")),
        )
        .unwrap()
    }
}

/// Listens on a free port.
fn listen(tls: Option<&Tls>) -> (Listener, Endpoint) {
    let listener = KeptListeners::default()
        .open_tcp(&format!("{HOST}:0"), tls, ListenScope::Any)
        .unwrap();
    let endpoint = Endpoint::Tcp(listener.tcp_address().unwrap().to_string());
    (listener, endpoint)
}

/// Connects a client and a server. Returns both ends, or their errors.
fn connect_pair(
    client: &Tls,
    server: &Tls,
) -> (Result<Stream, CallError>, (Stream, std::io::Result<()>)) {
    let (listener, endpoint) = listen(Some(server));
    std::thread::scope(|scope| {
        let accepting = scope.spawn(move || {
            let mut stream = listener.accept().unwrap();
            stream.set_timeout(Some(TIMEOUT)).unwrap();
            let result = stream.handshake();
            (stream, result)
        });
        let stream = Stream::connect(&endpoint, TIMEOUT).unwrap();
        let stream = stream.secure(Some(client), &endpoint, TIMEOUT, &Cancellation::default());
        (stream, accepting.join().unwrap())
    })
}

fn pair() -> (Stream, Stream) {
    let authority = Authority::new();
    let tls = authority.tls(HOST, &authority);
    let (near, (far, result)) = connect_pair(&tls, &tls);
    result.unwrap();
    let near = near.unwrap();
    near.set_timeout(Some(TIMEOUT)).unwrap();
    (near, far)
}

/// The explanation of the error that the client gets, at the latest when it reads.
fn client_error(client: Result<Stream, CallError>) -> (Status, String) {
    let error = match client {
        Ok(mut stream) => {
            stream.set_timeout(Some(TIMEOUT)).unwrap();
            CallError::Lost(stream.read(&mut [0]).unwrap_err())
        }
        Err(error) => error,
    };
    match error {
        CallError::Lost(error) => super::objection(&error).unwrap_or_else(|| panic!("{error}")),
        CallError::Rejected { status, message } => (status, message),
        error => panic!("{error}"),
    }
}

#[test]
fn any_number_of_bytes_arrives_in_both_directions() {
    let (mut near, mut far) = pair();
    for len in [1, 100, 4096, 16 << 10, (16 << 10) + 1, 1 << 20] {
        let bytes: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        for direction in 0..2 {
            let (from, to) = if direction == 0 {
                (&mut near, &mut far)
            } else {
                (&mut far, &mut near)
            };
            let got = std::thread::scope(|scope| {
                scope.spawn(|| {
                    let mut parts = &mut [
                        IoSlice::new(&bytes[..len / 3]),
                        IoSlice::new(&bytes[len / 3..]),
                    ][..];
                    while !parts.is_empty() {
                        let written = from.write_vectored(parts).unwrap();
                        IoSlice::advance_slices(&mut parts, written);
                    }
                });
                let mut got = vec![0; len];
                let (head, rest) = got.split_at_mut(len / 2);
                let mut have = to
                    .read_vectored(&mut [IoSliceMut::new(head), IoSliceMut::new(rest)])
                    .unwrap();
                assert!(have > 0);
                while have < len {
                    have += to.read(&mut got[have..]).unwrap();
                }
                got
            });
            assert!(got == bytes, "{len} bytes");
        }
    }
    assert_eq!(
        (near.socket_state(), far.socket_state()),
        (SocketState::Empty, SocketState::Empty)
    );
}

#[test]
fn socket_state_sees_decrypted_bytes() {
    let (mut near, mut far) = pair();
    near.write_all(b"two").unwrap();
    assert_eq!(far.read(&mut [0]).unwrap(), 1);
    assert_eq!(far.socket_state(), SocketState::Readable);
    let mut rest = [0; 9];
    assert_eq!(far.read(&mut rest).unwrap(), 2);
    assert_eq!(far.socket_state(), SocketState::Empty);
    near.finish_writing();
    assert_eq!(far.read(&mut rest).unwrap(), 0);
    assert_eq!(far.read(&mut rest).unwrap(), 0);
    assert!(far.has_ended());
    far.write_all(b"more").unwrap();
    assert_eq!(near.read(&mut rest).unwrap(), 4);
}

#[test]
fn another_handle_can_shut_the_connection_down() {
    let (near, mut far) = pair();
    near.handle().shutdown();
    assert_eq!(far.read(&mut [0]).unwrap(), 0);
}

#[test]
fn a_rejected_certificate_is_explained() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let good = ours.tls(HOST, &ours);
    // A client with a certificate of another authority. It accepts certificates of `ours`.
    let (client, (_, server)) = connect_pair(&theirs.tls(HOST, &ours), &good);
    assert!(is_tls(&server.unwrap_err()));
    let (status, message) = client_error(client);
    assert!(
        status == Status::Denied && message.contains("tls_cert must be valid"),
        "{message}"
    );
    // A server with a certificate of another authority.
    let (client, (_, server)) = connect_pair(&good, &theirs.tls(HOST, &ours));
    assert!(is_tls(&server.unwrap_err()));
    let (status, message) = client_error(client);
    assert!(
        status == Status::Denied
            && message.contains("not come from an authority in security.tls_ca"),
        "{message}"
    );
    // A server whose certificate is for another host, and one whose certificate has expired.
    let (client, (_, server)) = connect_pair(&good, &ours.tls("127.0.0.2", &ours));
    assert!(is_tls(&server.unwrap_err()));
    let (status, message) = client_error(client);
    assert!(
        status == Status::Denied
            && message.contains("is for 127.0.0.2, but")
            && message.contains(HOST),
        "{message}"
    );
    let mut expired = CertificateParams::new([HOST.to_owned()]).unwrap();
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    ours.issue("old", expired);
    let old = Tls::load(&ours.path("ca"), &ours.path("old"), &ours.path("old.key")).unwrap();
    let (status, message) = client_error(connect_pair(&good, &old).0);
    assert!(
        status == Status::Denied && message.contains("expired") && message.contains("days ago"),
        "{message}"
    );
    let (status, message) = client_error(connect_pair(&old, &good).0);
    assert!(
        status == Status::Denied && message.contains("CertificateExpired"),
        "{message}"
    );
}

#[test]
fn problems_of_the_own_certificate_are_found() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let (now, tls) = (SystemTime::now(), ours.tls(HOST, &ours));
    assert_eq!(
        (tls.doubt(None, now), tls.doubt(Some("127.0.0.1:7401"), now)),
        (None, None)
    );
    let named = ours
        .tls("a.example", &ours)
        .doubt(Some("127.0.0.1:7401"), now);
    assert!(
        named
            .as_ref()
            .is_some_and(|doubt| doubt.to_string().starts_with("is for a.example, but")),
        "{named:?}"
    );
    let elsewhere = tls.doubt(Some("[::1]:7401"), now);
    assert!(
        matches!(&elsewhere, Some(CertificateProblem::Unfit(what)) if what.contains("::1")),
        "{elsewhere:?}"
    );
    assert!(matches!(
        tls.doubt(Some("no host:1"), now),
        Some(CertificateProblem::Unfit(_))
    ));
    let century = Duration::from_secs(3_000_000_000);
    assert!(matches!(
        tls.doubt(None, now - Duration::from_secs(1_700_000_000)),
        Some(CertificateProblem::Time(_))
    ));
    assert!(matches!(
        tls.doubt(None, UNIX_EPOCH - century),
        Some(CertificateProblem::Time(_))
    ));
    let mut short = CertificateParams::new([HOST.to_owned()]).unwrap();
    (short.not_before, short.not_after) = (
        rcgen::date_time_ymd(2020, 1, 1),
        rcgen::date_time_ymd(2020, 1, 3),
    );
    ours.issue("short", short);
    let short = Tls::load(
        &ours.path("ca"),
        &ours.path("short"),
        &ours.path("short.key"),
    )
    .unwrap();
    let day = |number: u64| UNIX_EPOCH + Duration::from_secs((18_262 + number) * 86_400);
    let problem = |at| {
        short
            .doubt(None, at)
            .map_or(String::new(), |doubt| doubt.to_string())
    };
    assert_eq!(problem(day(1)), "");
    assert!(
        problem(day(6)).starts_with("expired 4 days ago"),
        "{}",
        problem(day(6))
    );
    let early = problem(day(0) - Duration::from_secs(60));
    assert!(
        early.starts_with("is not valid for another 60 seconds"),
        "{early}"
    );
    let foreign = theirs.tls(HOST, &ours).doubt(None, now);
    assert!(
        matches!(foreign, Some(CertificateProblem::Authority(_))),
        "{foreign:?}"
    );
    let mut of_servers = CertificateParams::new([HOST.to_owned()]).unwrap();
    of_servers.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    ours.issue("half", of_servers);
    let half = Tls::load(&ours.path("ca"), &ours.path("half"), &ours.path("half.key")).unwrap();
    assert_eq!(half.doubt(Some("127.0.0.1:7401"), now), None);
    assert!(
        half.doubt(None, now)
            .is_some_and(|doubt| doubt.to_string().contains("clientAuth"))
    );
}

#[test]
fn a_client_without_a_certificate_is_rejected() {
    let authority = Authority::new();
    let good = authority.tls(HOST, &authority);
    let mut roots = rustls::RootCertStore::empty();
    let ca = authority.path("ca");
    let pem = std::fs::read(&ca).unwrap();
    roots
        .add(
            super::certificates::certificates("authority", &ca, &pem)
                .unwrap()
                .remove(0),
        )
        .unwrap();
    let provider = super::crypto_provider();
    let without_certificate = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let (client, (_, server)) = connect_pair(
        &Tls {
            client: without_certificate.into(),
            ..good.clone()
        },
        &good,
    );
    assert!(is_tls(&server.unwrap_err()));
    let (status, message) = client_error(client);
    assert!(
        status == Status::Denied && message.contains("CertificateRequired"),
        "{message}"
    );
}

/// Only BUSY is accepted from a server without TLS.
#[test]
fn of_replies_without_tls_only_busy_is_accepted() {
    let authority = Authority::new();
    let tls = authority.tls(HOST, &authority);
    for (status, expected) in [
        (Status::Busy, Status::Busy),
        (Status::Ok, Status::Denied),
        (Status::StaleEpoch, Status::Denied),
    ] {
        let (listener, endpoint) = listen(None);
        let stream = Stream::connect(&endpoint, TIMEOUT).unwrap();
        let mut out = Vec::new();
        crate::error_frame(
            &mut out,
            mcomp_wire::Kind::Hello as u8,
            0,
            status,
            "a sentence",
        );
        listener.accept().unwrap().write_all(&out).unwrap();
        let (status, message) =
            client_error(stream.secure(Some(&tls), &endpoint, TIMEOUT, &Cancellation::default()));
        assert_eq!(
            (status, message == "a sentence"),
            (expected, expected == Status::Busy),
            "{message}"
        );
    }
}

#[test]
fn discard_does_not_block() {
    let (mut near, mut far) = pair();
    near.write_all(b"two").unwrap();
    assert_eq!(far.read(&mut [0]).unwrap(), 1);
    let mut unread = [0; 9];
    assert_eq!(
        (far.socket_state(), far.discard(&mut unread).unwrap()),
        (SocketState::Readable, 2)
    );
    assert_eq!(far.socket_state(), SocketState::Empty);
}

/// An idle peer, or one that sends other bytes, cannot block the server or make it panic.
#[test]
fn bytes_without_tls_end_the_handshake() {
    let authority = Authority::new();
    let tls = authority.tls(HOST, &authority);
    for bytes in [
        &b""[..],
        b"GET / HTTP/1.1\r\n\r\n",
        &[0x16, 3, 1, 0, 5, 1, 2, 3, 4, 5],
        &[0xff; 70_000],
    ] {
        let (listener, _) = listen(Some(&tls));
        let mut peer = TcpStream::connect(listener.tcp_address().unwrap()).unwrap();
        let mut stream = listener.accept().unwrap();
        peer.write_all(bytes).unwrap();
        peer.shutdown(std::net::Shutdown::Write).unwrap();
        let error = stream.handshake().unwrap_err();
        assert_eq!(is_tls(&error), !bytes.is_empty(), "{error}");
    }
    let (_silent, endpoint) = listen(None);
    let stream = Stream::connect(&endpoint, TIMEOUT).unwrap();
    let limit = Duration::from_millis(20);
    let error = stream
        .secure(Some(&tls), &endpoint, limit, &Cancellation::default())
        .unwrap_err();
    assert!(
        matches!(error, CallError::TimedOut(after) if after == limit),
        "{error}"
    );
}

#[test]
fn a_rejected_file_is_named() {
    let authority = Authority::new();
    authority.tls(HOST, &authority);
    let (ca, cert, key) = (
        authority.path("ca"),
        authority.path(HOST),
        authority.path(&format!("{HOST}.key")),
    );
    authority.issue("other", CertificateParams::new([HOST.to_owned()]).unwrap());
    let none = authority.path("none");
    let bad = [
        (Tls::load(&none, &cert, &key), "authority"),
        (Tls::load(&ca, &none, &key), "certificate"),
        (Tls::load(&ca, &cert, &none), "key"),
        (Tls::load(&key, &cert, &key), "contains no certificate"),
        (
            Tls::load(&ca, &cert, &authority.path("other.key")),
            "cannot be used",
        ),
    ];
    for (loaded, part) in bad {
        let error = loaded.unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
    fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    let error = Tls::load(&ca, &cert, &key).unwrap_err();
    assert!(
        matches!(&error, TlsError::Bad { .. }) && error.to_string().contains("chmod 600"),
        "{error}"
    );
    fs::set_permissions(&cert, fs::Permissions::from_mode(0o600)).unwrap();
    let error = Tls::load(&ca, &cert, &cert).unwrap_err();
    assert!(error.to_string().contains("contains no key"), "{error}");
}
