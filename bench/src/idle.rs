//! Memory of idle connections, and the possible number of connections: private resident memory of a
//! server with 1,000 and with 10,000 of them.
//!
//! Memory of the kernel is not included. If the machine allows fewer connections, the row has their
//! number and the reason.

use crate::bench::Bench;
use crate::case::Group;
use crate::limits;
use crate::measure::Sample;
use crate::peer::{Conn, Op, PLAINTEXT_NAME, Peer, Transport, Work};
use crate::placement::Placement;
use crate::raw;
use crate::result::{CaseResult, Row, Unit};
use crate::systems;
use crate::usage;

/// Number of connections in each case.
const COUNTS: [usize; 2] = [1000, limits::MAX_CONNECTIONS];

/// Measures all systems with both numbers.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    for count in COUNTS {
        let (memory, served) = (format!("idle/{count}"), format!("idle/{count}-served"));
        if bench.wants(&memory) || bench.wants(&served) {
            run_case(bench, count, memory, served)?;
        }
    }
    Ok(())
}

fn run_case(bench: &mut Bench, count: usize, memory: String, served: String) -> anyhow::Result<()> {
    eprintln!("{memory}");
    let peers = systems::start(bench, Placement::Free)?;
    let (mut costs, mut counts) = (Vec::new(), Vec::new());
    for peer in peers
        .iter()
        .map(AsRef::as_ref)
        .filter(|peer| is_plain(*peer))
    {
        match hold(bench, peer, count) {
            Ok(held) => {
                let row = |value| {
                    Row::of(
                        peer.label(),
                        &[Sample {
                            value,
                            ..Sample::default()
                        }],
                    )
                };
                let fewer = held
                    .shortfall
                    .as_ref()
                    .map(|_| format!("over {} of them", held.served));
                costs.push(Row {
                    remark: fewer,
                    ..row(held.kib_each)
                });
                counts.push(Row {
                    remark: held.shortfall,
                    ..row(held.served as f64)
                });
            }
            Err(error) => bench
                .failures
                .push(format!("{memory}, {}: {error:#}", peer.label())),
        }
        // The signal may have ended it.
        bench.check_asked()?;
    }
    let title = format!("{count} connections after one write of 8 bytes each");
    let result = |id, title, unit, rows| CaseResult {
        group: Group::Idle,
        id,
        title,
        placement: Placement::Free,
        unit,
        rows,
    };
    bench.keep(result(memory, title, Unit::Kibibytes, costs));
    if count == limits::MAX_CONNECTIONS {
        let title = format!("{count} connections at a time, served");
        bench.keep(result(served, title, Unit::Connections, counts));
    }
    Ok(())
}

/// Small buffers and ranges do not matter for idle connections, and an idle plaintext connection
/// is the same as one without a secret.
fn is_plain(peer: &dyn Peer) -> bool {
    let is_variant = peer.name().ends_with("range")
        || [raw::SMALL_BUFFERS_NAME, PLAINTEXT_NAME].contains(&peer.name());
    peer.transport() == Transport::Tcp && !is_variant
}

/// Simultaneous connections.
#[derive(Debug)]
struct Held {
    /// Number of connections that were served while all were open.
    served: usize,
    /// Memory of each connection.
    kib_each: f64,
    /// Reason why there are fewer than selected.
    shortfall: Option<String>,
}

/// Opens as many connections as possible, and then sends a write on each.
fn hold(bench: &Bench, peer: &dyn Peer, count: usize) -> anyhow::Result<Held> {
    let before_bytes = usage::private_bytes(peer.pid())?;
    let mut conns: Vec<Box<dyn Conn>> = Vec::with_capacity(count);
    let mut end = None;
    while conns.len() < count && end.is_none() {
        bench.check_asked()?;
        match open(peer) {
            Ok(conn) => conns.push(conn),
            // If even the first connection fails, the reason is not a limit.
            Err(error) if conns.is_empty() => return Err(error),
            Err(error) => end = Some(error),
        }
    }
    let grown_bytes = usage::private_bytes(peer.pid())?.saturating_sub(before_bytes);
    let kib_each = grown_bytes as f64 / 1024.0 / conns.len() as f64;
    let mut served = 0;
    for conn in &mut conns {
        match conn.run() {
            Ok(()) => served += 1,
            Err(error) => end = end.or(Some(error)),
        }
    }
    let limit = limits::open_files();
    let shortfall =
        end.map(|error| format!("of {count}, with {limit} open files for a process: {error:#}"));
    Ok(Held {
        served,
        kib_each,
        shortfall,
    })
}

fn open(peer: &dyn Peer) -> anyhow::Result<Box<dyn Conn>> {
    let mut conn = peer.connect(Work {
        op: Op::Set,
        size_bytes: 8,
        depth: 1,
        lane: 0,
    })?;
    conn.run()?;
    Ok(conn)
}
