//! Clusters with TLS certificates: everything works, traffic is encrypted, and a rejected
//! certificate leads to an error with its solution and is counted. The tests have their own
//! certificate authorities.

/// Certificates and peers that are rejected.
mod rejected;

/// Timeouts and the end of a server, which are the same under TLS.
mod endings;

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use mcomp_client::{Cluster as Client, Options, TlsFiles};
use mcomp_net::auth::Keyring;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::harness::{Cluster, Setup, TIMEOUT};

const K: &str = "64KiB";
const SECRET_TEXT: &[u8] = b"a text that must be encrypted";
pub(crate) const SECURITY: &str =
    "[security]\ntls_ca = \"ca.pem\"\ntls_cert = \"cert.pem\"\ntls_key = \"key.pem\"";

/// A change that makes a certificate invalid.
type Twist = fn(&mut CertificateParams);

/// A certificate authority.
struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("an authority").pem();
        Authority {
            pem,
            issuer: Issuer::new(params, key),
        }
    }

    /// Writes a certificate for `host`, its key and the certificate of this authority to `folder`.
    fn issue(&self, folder: &Path, host: &str, twist: Twist) -> TlsFiles {
        let file = |name: &str| folder.join(name);
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new([host.to_owned()]).expect("a name");
        twist(&mut params);
        fs::create_dir_all(folder).expect("a folder");
        fs::write(file("ca.pem"), &self.pem).expect("a file");
        fs::write(
            file("cert.pem"),
            params
                .signed_by(&key, &self.issuer)
                .expect("a certificate")
                .pem(),
        )
        .expect("a file");
        fs::write(file("key.pem"), key.serialize_pem()).expect("a file");
        fs::set_permissions(file("key.pem"), fs::Permissions::from_mode(0o600)).expect("its mode");
        TlsFiles {
            ca: file("ca.pem"),
            cert: file("cert.pem"),
            key: file("key.pem"),
        }
    }
}

/// Makes a certificate that expired years ago.
fn expire(params: &mut CertificateParams) {
    (params.not_before, params.not_after) = (
        rcgen::date_time_ymd(2019, 1, 1),
        rcgen::date_time_ymd(2020, 1, 1),
    );
}

/// Gives all processes of a cluster a certificate that expired at the start of 2020.
pub(crate) fn issue_expired(cluster: &Cluster) {
    Authority::new(&cluster.name).issue(cluster.dir.path(), &host(cluster), expire);
}

fn host(cluster: &Cluster) -> String {
    let address = cluster.address(0);
    address.rsplit_once(':').expect("a port").0.to_owned()
}

/// A cluster whose certificates are for `host_of`, or for its real address.
pub(crate) fn with_tls(setup: Setup, host_of: Option<&str>) -> Cluster {
    let mut cluster = setup.prepare();
    let host = host_of.map_or_else(|| host(&cluster), str::to_owned);
    Authority::new(&cluster.name).issue(cluster.dir.path(), &host, |_| {});
    cluster.start_all_servers();
    cluster
}

/// Options of a client that connects as if it were on another machine.
fn remote_options(cluster: &Cluster) -> Options {
    Options {
        unix: false,
        segment: false,
        ..Options::from_config(&cluster.config())
    }
}

/// How often the server has rejected a connection for this cause, requested over the Unix socket.
fn rejections(cluster: &Cluster, cause: &str) -> u64 {
    cluster
        .client()
        .status(0)
        .expect("a status")
        .counters
        .rejected
        .get(cause)
        .copied()
        .unwrap_or(0)
}

#[test]
fn all_commands_work_under_tls_and_with_a_secret() {
    let setup = Setup::new(2, K).secret(&Keyring::random().expect("a secret"));
    let mut cluster = with_tls(
        setup.with(SECURITY.trim_start_matches("[security]\n")),
        None,
    );
    for id in 0..2 {
        cluster.start_snapshotter(id);
    }
    let run = |args: &[&str]| String::from_utf8(cluster.ok(args)).expect("text");
    run(&["--remote", "write", "65530", "hello, both of you"]);
    assert_eq!(
        run(&["--remote", "read", "65530", "18"]),
        "hello, both of you"
    );
    assert_eq!(run(&["read", "65530", "18"]), "hello, both of you");
    let large = vec![0x5a; 100_000];
    let client = Client::with_options(remote_options(&cluster)).expect("a client");
    client.write_at(1, &large).expect("a large write");
    assert!(
        client
            .read_vec(1, large.len() as u64)
            .expect("a large read")
            == large
    );
    assert_eq!(client.fetch_add(0x1f000, 7).expect("an add"), 0);
    run(&["--remote", "status"]);
    let file = run(&["--remote", "snapshot", "create", "-q"]);
    run(&["--remote", "fill", "0", "128KiB", "0"]);
    run(&["--remote", "restore", file.trim()]);
    let client = Client::with_options(remote_options(&cluster)).expect("a client");
    assert!(
        client
            .read_vec(1, large.len() as u64)
            .expect("a large read")
            == large
    );
    assert_eq!(rejections(&cluster, "bad_tls"), 0);
}

/// The same test runs without TLS, where it must find the text. Otherwise it would prove nothing.
#[test]
fn tls_encrypts_reads_and_writes() {
    for has_tls in [true, false] {
        let setup = Setup::new(1, K);
        let cluster = if has_tls {
            with_tls(setup.with(SECURITY), None)
        } else {
            setup.start_servers()
        };
        let proxy = TcpListener::bind((host(&cluster), 0)).expect("a port for the relay");
        let proxy_address = proxy.local_addr().expect("its address");
        let recorded = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            let _stop = StopProxy(proxy_address);
            let (server, recorded) = (cluster.address(0), &recorded);
            scope.spawn(move || record_connection(&proxy, &server, recorded));
            let options = Options {
                servers: vec![proxy_address.to_string()],
                timeout: TIMEOUT,
                ..remote_options(&cluster)
            };
            let client = Client::with_options(options).expect("a client");
            client.write_at(100, SECRET_TEXT).expect("a write");
            assert_eq!(
                client
                    .read_vec(100, SECRET_TEXT.len() as u64)
                    .expect("a read"),
                SECRET_TEXT
            );
        });
        let recorded = recorded.into_inner().expect("no thread has panicked");
        let found = recorded
            .windows(SECRET_TEXT.len())
            .filter(|bytes| *bytes == SECRET_TEXT)
            .count();
        assert!(
            recorded.len() > 2 * SECRET_TEXT.len(),
            "only {} bytes went through the proxy",
            recorded.len()
        );
        assert_eq!(
            found,
            if has_tls { 0 } else { 2 },
            "of {} bytes",
            recorded.len()
        );
    }
}

/// Ends the proxy, which waits in `accept` if there was no connection.
struct StopProxy(SocketAddr);

impl Drop for StopProxy {
    fn drop(&mut self) {
        let _ = TcpStream::connect(self.0);
    }
}

/// Forwards one connection, and records all its bytes.
fn record_connection(proxy: &TcpListener, server: &str, recorded: &Mutex<Vec<u8>>) {
    let (client, _) = proxy.accept().expect("a client");
    let server = TcpStream::connect(server).expect("the server listens");
    std::thread::scope(|scope| {
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            scope.spawn(move || {
                let mut bytes = [0; 4096];
                while let Ok(count @ 1..) = from.read(&mut bytes) {
                    recorded
                        .lock()
                        .expect("no thread has panicked")
                        .extend_from_slice(&bytes[..count]);
                    if to.write_all(&bytes[..count]).is_err() {
                        break;
                    }
                }
                // The thread of the other direction may have closed it already.
                let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            });
        }
    });
}
