//! Tail latency of a valid client while another one takes as much of a resource as it can get.
//!
//! The valid client uses the Unix socket and the hostile one TCP, so they are two origins. An error
//! of the valid client is a failure of the run.

use std::collections::VecDeque;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mcomp_client::meta::{Command, CommandRequest};
use mcomp_client::{Cluster, Kind, Role};
use mcomp_net::{Connection, Credentials, Endpoint, Timeouts};
use mcomp_wire::control::{Hello, encode};
use mcomp_wire::{Header, flags, limits};
use uuid::Uuid;

use crate::bench::{Bench, System};
use crate::case::Group;
use crate::measure::{Sample, Trips};
use crate::peer::{Conn, Transport};
use crate::placement::Placement;
use crate::result::{CaseResult, Unit};
use crate::servers::Servers;

/// Name of the row without a hostile client.
pub(crate) const ALONE: &str = "mcomp alone";
/// Name of the row with one.
pub(crate) const ATTACKED: &str = "mcomp under attack";

const K_BYTES: u64 = 1 << 20;
/// Connections that the hostile client keeps. Their frames exceed the default
/// `limits.buffer_budget`.
const KEPT: usize = 400;

/// One step of an attack. Returns a connection to keep.
type Attack = fn(&Servers) -> anyhow::Result<Box<dyn Send>>;

const ATTACKS: [(&str, &str, Attack); 4] = [
    (
        "hostile/silent",
        "connections without a handshake",
        |servers| {
            Ok(Box::new(crate::socket::connect::<TcpStream>(
                &servers.address(0).parse::<SocketAddr>()?.into(),
            )?))
        },
    ),
    (
        "hostile/buffers",
        "large frames that never end",
        |servers| {
            let mut connection = connect(servers)?;
            let header = Header {
                length: limits::MAX_BODY as u32,
                flags: flags::MAC,
                ..connection.header(Kind::Write, 2)
            };
            connection.send_frames(&header.emit())?;
            Ok(Box::new(connection))
        },
    ),
    (
        "hostile/replies",
        "broken connections with stored replies",
        |servers| {
            connect(servers)?.call_raw(Kind::Write, &[0; 16])?;
            Ok(Box::new(()))
        },
    ),
    ("hostile/sessions", "sessions of the metadata", |servers| {
        let mut connection = connect(servers)?;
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
        // The first step must succeed, or nothing would be attacked.
        attack(&servers)?;
        let systems: Vec<System<'_>> = vec![
            (ALONE.to_owned(), Box::new(|window| p99(&valid, window))),
            (
                ATTACKED.to_owned(),
                Box::new(|window| during(attack, &servers, || p99(&valid, window))),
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

fn connect(servers: &Servers) -> anyhow::Result<Connection> {
    let (cluster, session) = (servers.name().to_owned(), Uuid::new_v4());
    let hello = Hello {
        cluster,
        role: Role::Client,
        server: 0,
        k: K_BYTES,
        n: 1,
        session,
        features: 0,
        auth: Vec::new(),
    };
    let timeouts = Timeouts {
        connect: Duration::from_secs(2),
        request: Duration::from_secs(2),
    };
    let keyring = servers.keyring()?;
    let credentials = Credentials {
        keyring: keyring.as_ref(),
        ..Credentials::default()
    };
    Ok(Connection::open(
        &Endpoint::Tcp(servers.address(0)),
        &hello,
        timeouts,
        credentials,
    )?)
}

fn during<T>(attack: Attack, servers: &Servers, measure: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut kept = VecDeque::new();
            while !is_done.load(Ordering::Relaxed) {
                // A rejected step does not end the attack.
                kept.push_front(attack(servers));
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
