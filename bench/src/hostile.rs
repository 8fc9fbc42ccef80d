//! Tail latency of a valid client while another one takes as much of a resource as it can get.
//!
//! The valid client uses the Unix socket and the hostile one TCP, so they are two origins. An error
//! of the valid client is a failure of the run.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use mcomp_client::meta::{Command, CommandRequest};
use mcomp_client::{Cluster, Kind};
use mcomp_net::ConnectError;
use mcomp_net::auth::{Key, Keyring};
use mcomp_net::tls::crypto_provider;
use mcomp_wire::control::encode;
use mcomp_wire::{Header, Status, limits};
use rustls::{ClientConfig, ClientConnection, ContentType, RootCertStore};
use uuid::Uuid;

use crate::bench::{Bench, System};
use crate::case::Group;
use crate::measure::{Sample, Trips};
use crate::peer::{Conn, Transport};
use crate::placement::Placement;
use crate::result::{CaseResult, Unit};
use crate::servers::{Connector, Servers};
use crate::socket::{Address, Socket};
use crate::usage;

/// Name of the row without a hostile client.
pub(crate) const ALONE: &str = "mcomp alone";
/// Name of the row with one.
pub(crate) const ATTACKED: &str = "mcomp under attack";

const K_BYTES: u64 = 1 << 20;
/// Connections that the hostile client keeps. Their frames exceed the default
/// `limits.buffer_budget`.
const KEPT: usize = 400;

/// One step of an attack. Returns a connection to keep.
type Attack = fn(&Attacker) -> anyhow::Result<Box<dyn Send>>;

const ATTACKS: [(&str, &str, Attack); 6] = [
    (
        "hostile/silent",
        "connections without a handshake",
        |attacker| Ok(Box::new(Socket::connect(&attacker.address, None)?)),
    ),
    (
        "hostile/tls-replay",
        "a stranger's replayed ClientHello, then a close",
        // This costs the attacker no cryptography, and the server a key exchange and a signature.
        |attacker| {
            attacker.replay_client_hello()?;
            Ok(Box::new(()))
        },
    ),
    (
        "hostile/tls-wrong-key",
        "a stranger's complete handshakes with a wrong key",
        |attacker| match attacker.stranger.open() {
            Err(ConnectError::Rejected {
                status: Status::Denied,
                ..
            }) => Ok(Box::new(())),
            Err(error) => Err(error.into()),
            Ok(_) => bail!("the server accepted a wrong key"),
        },
    ),
    (
        "hostile/buffers",
        "large frames that never end",
        |attacker| {
            let mut connection = attacker.insider.open()?;
            let header = Header {
                length: limits::MAX_BODY as u32,
                ..connection.header(Kind::Write, 2)
            };
            connection.send_frames(&header.emit())?;
            Ok(Box::new(connection))
        },
    ),
    (
        "hostile/replies",
        "broken connections with stored replies",
        |attacker| {
            attacker.insider.open()?.call_raw(Kind::Write, &[0; 16])?;
            Ok(Box::new(()))
        },
    ),
    ("hostile/sessions", "sessions of the metadata", |attacker| {
        let mut connection = attacker.insider.open()?;
        for _ in 0..64 {
            let command = Command::OpenSession {
                token: Uuid::new_v4(),
                ttl_ms: *limits::SESSION_TTL_MS.end(),
            };
            let request = CommandRequest::without_session(command);
            connection.call_raw(Kind::Command, &encode(&request))?;
        }
        Ok(Box::new(()))
    }),
];

/// Measures each attack on a server of its own.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    for (id, title, attack) in ATTACKS {
        if !bench.wants(id) {
            continue;
        }
        let placement = Placement::Free;
        bench.cores.enter_server(placement)?;
        let servers = Servers::start(&bench.scratch, 1, K_BYTES)?;
        bench.cores.enter_client(placement)?;
        let valid = servers.client(Transport::Unix, 1)?;
        let attacker = Attacker::new(&servers)?;
        // The first step must succeed, or nothing would be attacked.
        attack(&attacker)?;
        let systems: Vec<System<'_>> = vec![
            (ALONE.to_owned(), Box::new(|window| p99(&valid, window))),
            (
                ATTACKED.to_owned(),
                Box::new(|window| {
                    let sample = during(attack, &attacker, || p99(&valid, window))?;
                    await_idle(servers.pid(0))?;
                    Ok(sample)
                }),
            ),
        ];
        let rows = bench.interleave(id, systems)?;
        let (id, title) = (id.to_owned(), title.to_owned());
        let mut result = CaseResult {
            group: Group::Hostile,
            id,
            title,
            placement,
            unit: Unit::Microseconds,
            rows,
        };
        result.compare(|_| Some(ALONE.to_owned()));
        bench.results.push(result);
    }
    Ok(())
}

/// Everything that the attacks need. We prepare it once, so that each step is cheap for the
/// attacker.
struct Attacker {
    address: Address,
    /// Connects with a valid key.
    insider: Connector,
    /// Connects with a random key. It knows the server's public key, which every handshake reveals,
    /// so it doesn't abort before the server has rejected it.
    stranger: Connector,
    /// The first message of a TLS handshake.
    client_hello: Vec<u8>,
}

impl Attacker {
    fn new(servers: &Servers) -> anyhow::Result<Attacker> {
        let keyring = servers.keyring()?.context("the cluster has no secret")?;
        let wrong_keys = Keyring::parse(&format!(
            "client {}\nserver {}",
            Key::random()?.to_hex(),
            keyring.server_keys()[0]
        ))?;
        let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let mut session = ClientConnection::new(Arc::new(config), "mcomp".try_into()?)?;
        let mut client_hello = Vec::new();
        session.write_tls(&mut client_hello)?;
        let attacker = Attacker {
            address: Address::Tcp(servers.address(0).parse::<SocketAddr>()?),
            insider: servers.connector(Some(&keyring)),
            stranger: servers.connector(Some(&wrong_keys)),
            client_hello,
        };
        // The flood never reads a reply, so check here that the server does the expensive work
        // instead of sending an alert.
        let mut record_type = [0];
        attacker
            .replay_client_hello()?
            .read_exact(&mut record_type)?;
        ensure!(
            ContentType::from(record_type[0]) == ContentType::Handshake,
            "the server rejected the ClientHello that the attack replays"
        );
        Ok(attacker)
    }

    fn replay_client_hello(&self) -> anyhow::Result<Socket> {
        let mut socket = Socket::connect(&self.address, None)?;
        socket.write_all(&self.client_hello)?;
        Ok(socket)
    }
}

/// Waits until the server has worked off the connections that an attack left in its queue.
/// Otherwise they would slow down the next measurement without an attack, and flatter the ratio.
fn await_idle(server: u32) -> anyhow::Result<()> {
    const INTERVAL: Duration = Duration::from_millis(20);
    const TIMEOUT: Duration = Duration::from_secs(20);
    let began = Instant::now();
    while began.elapsed() < TIMEOUT {
        let before_ns = usage::cpu_ns(server)?;
        std::thread::sleep(INTERVAL);
        if Duration::from_nanos(usage::cpu_ns(server)? - before_ns) < INTERVAL / 20 {
            return Ok(());
        }
    }
    bail!("the server is still busy {TIMEOUT:?} after the attack")
}

fn during<T>(attack: Attack, attacker: &Attacker, measure: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut kept = VecDeque::new();
            while !is_done.load(Ordering::Relaxed) {
                // A rejected step does not end the attack.
                kept.push_front(attack(attacker));
                kept.truncate(KEPT);
            }
        });
        let measured = measure();
        is_done.store(true, Ordering::Relaxed);
        measured
    })
}

struct Writer<'a>(&'a Cluster);

impl Conn for Writer<'_> {
    fn run(&mut self) -> anyhow::Result<()> {
        Ok(self.0.write_at(4096, &[1; 4096])?)
    }
}

fn p99(valid: &Cluster, window: Duration) -> anyhow::Result<Sample> {
    let trips = Trips::run(&mut Writer(valid), |elapsed| elapsed < window)?;
    // The resources under attack are still available: a large buffer, and a session.
    valid.read_vec(0, K_BYTES)?;
    valid.session()?.close()?;
    Ok(Sample {
        value: trips.quantile_us(0.99),
        ..Sample::default()
    })
}
