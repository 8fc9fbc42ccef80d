//! Cost of a dead or frozen server: the rate of clients after they have detected it, and the time
//! for which the blocks of a killed home server are unavailable.
//!
//! Each round affects another server. Each part of a round has new clients, which connect before
//! the fault.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::bench::Bench;
use crate::case::{Group, size_word};
use crate::measure::{self, Sample};
use crate::peer::{Conn, Op, Transport};
use crate::placement::Placement;
use crate::replicas::{
    K_BYTES, REPLICATED, SERVERS, SIZE_BYTES, TIMEOUT, await_serving, connect, start,
};
use crate::result::{CaseResult, Row, Unit};
use crate::servers::Servers;

/// Names of the rows.
pub(crate) const HEALTHY: &str = "mcomp, all three";
pub(crate) const FROZEN: &str = "mcomp, one frozen";
pub(crate) const DEAD: &str = "mcomp, one dead";

/// The case that measures the unavailability.
pub(crate) const HOME_DEATH: &str = "replicas/home-death";

const CLIENTS: usize = 8;
/// Number of windows in which clients can detect the fault, and of those that are measured. From
/// time to time, a client tries a frozen server again and waits for it.
const TO_NOTICE: u32 = 8;
const TO_MEASURE: u32 = 12;
/// Time after which no further round begins.
const ENOUGH: Duration = Duration::from_secs(40);

/// Rates of one operation.
struct Rates {
    id: &'static str,
    op: Op,
    samples: [Vec<Sample>; 3],
}

/// Measures the rates, and then the deaths of home servers.
pub(super) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    if !bench.wants_system(REPLICATED) {
        return Ok(());
    }
    for (id, op) in [
        ("replicas/faults-get-4KiB-8", Op::Get),
        ("replicas/faults-set-4KiB-8", Op::Set),
    ] {
        if bench.wants(id) {
            let measured = rates(
                bench,
                Rates {
                    id,
                    op,
                    samples: Default::default(),
                },
            );
            bench.note_failure(id, measured)?;
        }
    }
    if bench.wants(HOME_DEATH) {
        let measured = home_death(bench);
        bench.note_failure(HOME_DEATH, measured)?;
    }
    Ok(())
}

fn rates(bench: &mut Bench, mut found: Rates) -> anyhow::Result<()> {
    let mut servers = start(bench, SERVERS)?;
    let mut hit = 0;
    bench.repeat(found.id, ENOUGH, |bench| {
        hit = (hit + 1) % SERVERS;
        let pid = Pid::from_raw(servers.pid(hit as usize).cast_signed()).context("a process id")?;
        found.samples[0].push(rate(bench, &servers, found.op, || Ok(()))?);
        let mut frozen = None;
        found.samples[1].push(rate(bench, &servers, found.op, || {
            frozen = Some(Frozen::stop(pid)?);
            Ok(())
        })?);
        drop(frozen);
        await_serving(bench, &servers)?;
        found.samples[2].push(rate(bench, &servers, found.op, || {
            Ok(kill_process(pid, Signal::KILL)?)
        })?);
        servers.restart_one(&bench.scratch, hit)?;
        await_serving(bench, &servers)
    })?;
    let rows = [HEALTHY, FROZEN, DEAD].into_iter().zip(&found.samples);
    let rows = rows
        .map(|(name, samples)| Row::of(name.to_owned(), samples))
        .collect();
    let title = format!(
        "{} {}, {CLIENTS} clients",
        found.op.word(),
        size_word(SIZE_BYTES)
    );
    let (group, id) = (Group::Replicas, found.id.to_owned());
    let mut result = CaseResult {
        group,
        id,
        title,
        placement: Placement::Free,
        unit: Unit::KiloOperations,
        rows,
    };
    result.compare(|_| Some(HEALTHY.to_owned()));
    bench.keep(result);
    Ok(())
}

/// Measures the rate of new clients after `hit`, and after some time to detect it.
fn rate(
    bench: &Bench,
    servers: &Servers,
    op: Op,
    hit: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Sample> {
    bench.check_asked()?;
    let mut conns: Vec<Box<dyn Conn>> = connect(servers, op, SIZE_BYTES, CLIENTS)?;
    hit()?;
    measure::rate(&mut conns, 1, &[], bench.settings.window * TO_NOTICE)?;
    bench.check_asked()?;
    measure::rate(&mut conns, 1, &[], bench.settings.window * TO_MEASURE)
}

/// A process that is frozen until this value is dropped.
struct Frozen(Pid);

impl Frozen {
    fn stop(pid: Pid) -> anyhow::Result<Frozen> {
        kill_process(pid, Signal::STOP)?;
        Ok(Frozen(pid))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

/// Kills one server after the other, and measures the time until a client can use one of its blocks
/// again.
fn home_death(bench: &mut Bench) -> anyhow::Result<()> {
    let mut servers = start(bench, SERVERS)?;
    let mut samples = Vec::new();
    bench.repeat(HOME_DEATH, ENOUGH, |bench| {
        (0..SERVERS).try_for_each(|home| {
            samples.push(Sample {
                value: death_ms(&servers, home)?,
                ..Sample::default()
            });
            servers.restart_one(&bench.scratch, home)?;
            await_serving(bench, &servers)
        })
    })?;
    let rows = vec![Row::of(REPLICATED.to_owned(), &samples)];
    let title = format!(
        "from kill -9 of a home server to a write and read of its block, {} times",
        samples.len()
    );
    let (group, id, placement, unit) = (
        Group::Replicas,
        HOME_DEATH.to_owned(),
        Placement::Free,
        Unit::Milliseconds,
    );
    bench.keep(CaseResult {
        group,
        id,
        title,
        placement,
        unit,
        rows,
    });
    Ok(())
}

fn death_ms(servers: &Servers, home: u32) -> anyhow::Result<f64> {
    let (cluster, addr) = (
        servers.client(Transport::Tcp, 1)?,
        u64::from(home) * K_BYTES,
    );
    let mut buffer = vec![0x5a; SIZE_BYTES];
    cluster.write_at(addr, &buffer)?;
    kill_process(
        Pid::from_raw(servers.pid(home as usize).cast_signed()).context("a process id")?,
        Signal::KILL,
    )?;
    let killed = Instant::now();
    while let Err(error) = cluster
        .write_at(addr, &buffer)
        .and_then(|()| cluster.read_at(addr, &mut buffer))
    {
        if killed.elapsed() > TIMEOUT {
            bail!("the blocks of server {home}, which was killed, do not answer: {error}");
        }
    }
    Ok(killed.elapsed().as_secs_f64() * 1e3)
}
