//! Memory that is mapped through a pager, as on another machine than its server's; and cuts beside
//! mapped memory.

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Context;
use mcomp_client::{Cluster, Kind, Mapping, Options, Role};
use mcomp_shm::BLOCK_BYTES;
use mcomp_wire::control::{CutEnd, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch};

use crate::bench::{Bench, System};
use crate::case::{Group, size_word};
use crate::measure::{self, Sample};
use crate::peer::{Op, Transport, Work};
use crate::placement::Placement;
use crate::raw::{self, Raw};
use crate::result::{CaseResult, Row, Unit};
use crate::servers::Servers;

/// Names of the rows.
pub(crate) const PAGED: &str = "through a pager";
pub(crate) const IN_PLACE: &str = "in place";
pub(crate) const RAW: &str = "raw TCP";
pub(crate) const STREAM: &str = "stream read";

const BLOCK_WORDS: usize = BLOCK_BYTES / 8;

/// Measures all cases.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    for placement in [Placement::SameCore, Placement::Cross] {
        if bench.wants("map/fault") && bench.cores.allow(placement) {
            with_pager(bench, placement, 64 << 20, |bench, _, cluster| {
                fault(bench, cluster, placement)
            })?;
        }
    }
    let bytes = bench.settings.large_bytes;
    if bench.wants("map/scan") {
        with_pager(bench, Placement::Free, bytes, |bench, _, cluster| {
            scan(bench, cluster)
        })?;
    }
    if bench.wants("map/cut") {
        with_pager(bench, Placement::Free, bytes, cuts)?;
    }
    Ok(())
}

/// Measures with one server, and with a pager on the client's cores that reaches it over TCP.
fn with_pager(
    bench: &mut Bench,
    placement: Placement,
    bytes: u64,
    measure: impl FnOnce(&mut Bench, &Servers, &Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    bench.cores.enter_server(placement)?;
    let servers = Servers::start(&bench.scratch, 1, bytes)?;
    bench.cores.enter_client(placement)?;
    let options = Options {
        pager: Some("bench".to_owned()),
        cache_bytes: Some(bytes),
        ..servers.options(Transport::Tcp, 4)
    };
    let cluster = Cluster::with_options(options)?;
    let pager = cluster.admin().pager()?;
    std::thread::scope(|scope| {
        let running = scope.spawn(|| pager.run(None));
        let measured = measure(bench, &servers, &cluster);
        pager.stop();
        running.join().expect("the pager does not panic")?;
        measured
    })
}

/// Maps all memory with an empty cache: a write recalls all copies.
fn map_cold(cluster: &Cluster) -> anyhow::Result<Mapping> {
    cluster.fill(0, cluster.size(), 1)?;
    Ok(cluster.map_range(0, cluster.size())?)
}

fn fault(bench: &mut Bench, cluster: &Cluster, placement: Placement) -> anyhow::Result<()> {
    bench.cores.enter_server(placement)?;
    let peers = Raw::start(&bench.scratch, raw::Kind::Threads)?;
    bench.cores.enter_client(placement)?;
    let peer = peers
        .iter()
        .find(|peer| peer.transport() == Transport::Tcp)
        .context("no raw server for TCP")?;
    let mut raw = peer.connect(Work {
        op: Op::Get,
        size_bytes: BLOCK_BYTES,
        depth: 1,
        lane: 0,
    })?;
    let faults = |_| {
        let mapping = map_cold(cluster)?;
        let words = mapping.view::<u64>()?;
        // With gaps, the pager does not read ahead.
        let mut times: Vec<_> = (0..words.len())
            .step_by(4 * BLOCK_WORDS)
            .map(|at| time(|| words.get(at)))
            .collect();
        times.sort_unstable();
        Ok(sample(times[times.len() / 2].as_secs_f64() * 1e6))
    };
    let trips = |window| measure::trips(&mut *raw, &[], window);
    let systems: Vec<System<'_>> = vec![
        (RAW.to_owned(), Box::new(trips)),
        (PAGED.to_owned(), Box::new(faults)),
    ];
    let rows = bench.interleave("map/fault", systems)?;
    add(
        bench,
        "map/fault",
        "first load from a page".to_owned(),
        placement,
        Unit::Microseconds,
        rows,
    );
    Ok(())
}

fn scan(bench: &mut Bench, cluster: &Cluster) -> anyhow::Result<()> {
    let rate = |taken: Duration| Ok(sample(cluster.size() as f64 / taken.as_secs_f64() / 1e9));
    let stream = |_| {
        let since = Instant::now();
        cluster
            .chunks(0, cluster.size(), 1 << 20)?
            .try_for_each(|chunk| chunk.map(drop))?;
        rate(since.elapsed())
    };
    let paged = |_| {
        let mapping = map_cold(cluster)?;
        let words = mapping.view::<u64>()?;
        rate(time(|| {
            (0..words.len())
                .step_by(BLOCK_WORDS)
                .fold(0, |all, at| all ^ words.get(at))
        }))
    };
    let systems: Vec<System<'_>> = vec![
        (STREAM.to_owned(), Box::new(stream)),
        (PAGED.to_owned(), Box::new(paged)),
    ];
    let rows = bench.interleave("map/scan", systems)?;
    let title = format!(
        "load from each page of {}",
        size_word(cluster.size() as usize)
    );
    add(
        bench,
        "map/scan",
        title,
        Placement::Free,
        Unit::GigabytesPerSecond,
        rows,
    );
    Ok(())
}

fn cuts(bench: &mut Bench, servers: &Servers, paged: &Cluster) -> anyhow::Result<()> {
    let (in_place, timeout) = (
        servers.client(Transport::Segment, 1)?,
        Duration::from_secs(60),
    );
    let node = Cluster::with_options(Options {
        role: Role::Node,
        timeout,
        ..servers.options(Transport::Tcp, 1)
    })?;
    let mut stores = [Vec::new(), Vec::new()];
    let [of_in_place, of_paged] = &mut stores;
    let systems: Vec<System<'_>> = vec![
        (
            IN_PLACE.to_owned(),
            Box::new(|_| cut_beside_stores(&node, &in_place, of_in_place)),
        ),
        (
            PAGED.to_owned(),
            Box::new(|_| cut_beside_stores(&node, paged, of_paged)),
        ),
    ];
    let mut rows = bench.interleave("map/cut", systems)?;
    for row in &mut rows {
        let times = &mut stores[usize::from(row.system == PAGED)];
        times.sort_unstable();
        let remark = |longest| {
            format!(
                "stores: p99 {:.1?}, longest {longest:.1?}",
                times[times.len() * 99 / 100]
            )
        };
        row.remark = times.last().map(remark);
    }
    let title = format!(
        "hold of a cut, with {} changed through pointers",
        size_word(paged.size() as usize)
    );
    add(
        bench,
        "map/cut",
        title,
        Placement::Free,
        Unit::Milliseconds,
        rows,
    );
    Ok(())
}

/// Makes a cut while a thread stores to one page after the other. Appends the times of these
/// stores.
fn cut_beside_stores(
    node: &Cluster,
    cluster: &Cluster,
    times: &mut Vec<Duration>,
) -> anyhow::Result<Sample> {
    let mapping = cluster.map_range(0, cluster.size())?;
    let (words, is_over) = (mapping.view::<u64>()?, AtomicBool::new(false));
    let pages = (0..words.len()).step_by(BLOCK_WORDS);
    for at in pages.clone() {
        words.set(at, 1);
    }
    std::thread::scope(|scope| {
        let cutting = scope.spawn(|| {
            let held = cut(node);
            is_over.store(true, Relaxed);
            held
        });
        times.extend(
            pages
                .cycle()
                .take_while(|_| !is_over.load(Relaxed))
                .map(|at| time(|| words.set(at, 2))),
        );
        cutting.join().expect("a cut does not panic")
    })
}

fn cut(node: &Cluster) -> anyhow::Result<Sample> {
    let (mut server, cut) = (node.admin().dedicated(0)?, Default::default());
    let prepared: CutPrepared = server.call(Kind::CutPrepare, &CutPrepare { cut })?;
    let since = Instant::now();
    let () = server.call(
        Kind::CutSwitch,
        &CutSwitch {
            cut,
            epoch: prepared.epoch + 1,
        },
    )?;
    let _: CutReleased = server.call(Kind::CutRelease, &CutRelease { cut })?;
    let held = since.elapsed();
    let _paused_us: u64 = server.call(Kind::CutEnd, &CutEnd { cut, failure: None })?;
    Ok(sample(held.as_secs_f64() * 1e3))
}

fn time<T>(act: impl FnOnce() -> T) -> Duration {
    let since = Instant::now();
    black_box(act());
    since.elapsed()
}

fn sample(value: f64) -> Sample {
    Sample {
        value,
        ..Sample::default()
    }
}

/// Adds a result whose rows are compared with the first one.
fn add(
    bench: &mut Bench,
    id: &str,
    title: String,
    placement: Placement,
    unit: Unit,
    rows: Vec<Row>,
) {
    let baseline = rows.first().map(|row| row.system.clone());
    let mut result = CaseResult {
        group: Group::Mapped,
        id: id.to_owned(),
        title,
        placement,
        unit,
        rows,
    };
    result.compare(|_| baseline.clone());
    bench.results.push(result);
}
