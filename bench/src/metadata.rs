//! Allocations of three servers with their logs on disk, beside the puts of a three-node etcd on
//! the same disk; and the time without a leader after the leader was killed.
//!
//! The clients of mcomp use the library, with one session for each thread. [`crate::etcd`] has the
//! clients of etcd.

use std::time::{Duration, Instant};

use anyhow::Context;
use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Session};
use rustix::process::{Pid, Signal, kill_process};

use crate::bench::{Bench, System};
use crate::case::Group;
use crate::etcd::{self, Etcd};
use crate::mcomp;
use crate::measure::Sample;
use crate::peer::{Conn, Op, Transport};
use crate::placement::Placement;
use crate::result::{CaseResult, Row, Unit};
use crate::scratch::Scratch;
use crate::servers::Servers;

const SERVERS: u32 = 3;
/// Bytes of each server.
const K_BYTES: u64 = 64 << 20;
/// Size of an allocation, and of a value in etcd.
const SIZE_BYTES: u64 = 64;
/// Maximum time until a cluster commits its first entry.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Measures one client and sixty-four clients in turn, then the death of leaders.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    let wanted: Vec<usize> = [1, 64]
        .into_iter()
        .filter(|clients| bench.wants(&id_of(*clients)))
        .collect();
    if !wanted.is_empty() {
        let measured = rates(bench, &wanted);
        bench.note_failure("agree/rates", measured)?;
    }
    let id = "agree/failover";
    if bench.wants(id) && bench.wants_system(mcomp::NAME) {
        let measured = failover(bench, id);
        bench.note_failure(id, measured)?;
    }
    Ok(())
}

fn id_of(clients: usize) -> String {
    format!("agree/{clients}")
}

fn rates(bench: &mut Bench, counts: &[usize]) -> anyhow::Result<()> {
    bench.cores.enter_client(Placement::Free)?;
    let folder = Scratch::disk_folder()?;
    let servers = Servers::start_in(&bench.scratch, SERVERS, K_BYTES, folder.path())?;
    let etcd = if bench.wants_system(etcd::NAME) {
        Etcd::start(&bench.scratch, folder.path(), SERVERS)?
    } else {
        None
    };
    let mut systems: Vec<System<'_>> = Vec::new();
    for &clients in counts {
        if bench.wants_system(mcomp::NAME) {
            let sessions = sessions(&servers.client(Transport::Tcp, clients)?, clients)?;
            systems.push((
                labelled(mcomp::NAME, clients),
                Box::new(move |window| allocations(&sessions, window)),
            ));
        }
        if let Some(etcd) = &etcd {
            let connect = |number| etcd.connect(Op::Set, SIZE_BYTES as usize, number);
            let mut conns = (0..clients)
                .map(connect)
                .collect::<anyhow::Result<Vec<_>>>()?;
            systems.push((
                labelled(etcd::NAME, clients),
                Box::new(move |window| puts(&mut conns, window)),
            ));
        }
    }
    let mut measured = bench.interleave("agree/rates", systems)?;
    for &clients in counts {
        let mut rows = Vec::new();
        for system in [mcomp::NAME, etcd::NAME] {
            let found = measured
                .iter()
                .position(|row| row.system == labelled(system, clients));
            rows.extend(found.map(|at| Row {
                system: system.to_owned(),
                ..measured.swap_remove(at)
            }));
        }
        let title = format!(
            "{clients} client{}, {SIZE_BYTES} bytes each",
            if clients == 1 { "" } else { "s" }
        );
        let (group, placement, unit) = (Group::Agree, Placement::Free, Unit::KiloOperations);
        let mut result = CaseResult {
            group,
            id: id_of(clients),
            title,
            placement,
            unit,
            rows,
        };
        result.compare(|_| Some(etcd::NAME.to_owned()));
        bench.keep(result);
    }
    Ok(())
}

fn labelled(system: &str, clients: usize) -> String {
    format!("{system} with {clients}")
}

/// Opens one session for each client, when the servers have a leader.
fn sessions(cluster: &Cluster, clients: usize) -> anyhow::Result<Vec<Session>> {
    let deadline = Instant::now() + TIMEOUT;
    let first = loop {
        match cluster.session() {
            Ok(session) => break session,
            Err(error) if Instant::now() >= deadline => return Err(error.into()),
            Err(_) => {}
        }
    };
    let rest = (1..clients).map(|_| Ok(cluster.session()?));
    std::iter::once(Ok(first)).chain(rest).collect()
}

/// Allocations per second of all sessions. They are freed after the window.
fn allocations(sessions: &[Session], window: Duration) -> anyhow::Result<Sample> {
    let start = Instant::now();
    let one = |session: &Session| -> anyhow::Result<Vec<u64>> {
        let mut addrs = Vec::new();
        while start.elapsed() < window {
            addrs.push(
                session
                    .allocate(AllocationSpec {
                        size: SIZE_BYTES,
                        ..AllocationSpec::default()
                    })?
                    .addr,
            );
        }
        Ok(addrs)
    };
    let allocated: anyhow::Result<Vec<Vec<u64>>> = std::thread::scope(|scope| {
        let threads: Vec<_> = sessions
            .iter()
            .map(|session| scope.spawn(move || one(session)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a client does not panic"))
            .collect()
    });
    let (allocated, elapsed) = (allocated?, start.elapsed());
    let count: usize = allocated.iter().map(Vec::len).sum();
    std::thread::scope(|scope| {
        for (session, addrs) in sessions.iter().zip(&allocated) {
            // Remaining allocations only take space.
            scope.spawn(move || {
                for addr in addrs.iter() {
                    drop(session.free(*addr, None));
                }
            });
        }
    });
    Ok(Sample {
        value: count as f64 / elapsed.as_secs_f64() / 1e3,
        ..Sample::default()
    })
}

/// Puts per second of all clients.
fn puts(conns: &mut [etcd::Client], window: Duration) -> anyhow::Result<Sample> {
    let start = Instant::now();
    let one = |conn: &mut etcd::Client| -> anyhow::Result<u64> {
        let mut count = 0;
        while start.elapsed() < window {
            conn.run()?;
            count += 1;
        }
        Ok(count)
    };
    let counts: anyhow::Result<Vec<u64>> = std::thread::scope(|scope| {
        let threads: Vec<_> = conns
            .iter_mut()
            .map(|conn| scope.spawn(move || one(conn)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a client does not panic"))
            .collect()
    });
    let count: u64 = counts?.iter().sum();
    Ok(Sample {
        value: count as f64 / start.elapsed().as_secs_f64() / 1e3,
        ..Sample::default()
    })
}

/// Kills the leader, and measures the time until another one has committed an entry. The killed
/// server restarts for the next round.
fn failover(bench: &mut Bench, id: &str) -> anyhow::Result<()> {
    const KILLS: usize = 20;
    bench.cores.enter_client(Placement::Free)?;
    eprintln!("{id}");
    let folder = Scratch::disk_folder()?;
    let mut servers = Servers::start_in(&bench.scratch, SERVERS, K_BYTES, folder.path())?;
    let mut samples = Vec::new();
    for _ in 0..KILLS.min(bench.settings.rounds * 5) {
        bench.check_asked()?;
        let cluster = servers.client(Transport::Tcp, 1)?;
        drop(sessions(&cluster, 1)?);
        let leader = leader(&cluster).context("there is no leader")?;
        let pid =
            Pid::from_raw(servers.pid(leader as usize).cast_signed()).context("a process id")?;
        kill_process(pid, Signal::KILL)?;
        let killed = Instant::now();
        // A new client, which does not know the killed server.
        drop(sessions(&servers.client(Transport::Tcp, 1)?, 1)?);
        samples.push(Sample {
            value: killed.elapsed().as_secs_f64() * 1e3,
            ..Sample::default()
        });
        servers.restart_one(&bench.scratch, leader)?;
    }
    let rows = vec![Row::of(mcomp::NAME.to_owned(), &samples)];
    let title = format!(
        "from kill -9 of the leader to the next commit, {} times",
        samples.len()
    );
    let (group, placement, unit) = (Group::Agree, Placement::Free, Unit::Milliseconds);
    bench.keep(CaseResult {
        group,
        id: id.to_owned(),
        title,
        placement,
        unit,
        rows,
    });
    Ok(())
}

fn leader(cluster: &Cluster) -> Option<u32> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let leader = (0..SERVERS).find_map(|id| cluster.admin().consensus(id).ok()?.leader);
        if leader.is_some() {
            return leader;
        }
    }
    None
}
