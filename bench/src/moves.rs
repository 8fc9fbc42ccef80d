//! The pause of a server without replicas that moves, while a client changes 1 % of its blocks in
//! each second.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use mcomp_client::Cluster;
use mcomp_wire::BLOCK_SIZE;

use crate::bench::Bench;
use crate::case::{Group, size_word};
use crate::measure::Sample;
use crate::peer::Transport;
use crate::placement::Placement;
use crate::result::{CaseResult, Row, Unit};
use crate::scratch::Scratch;
use crate::servers::Servers;

pub(crate) const ID: &str = "move/pause";
/// Row with the longest time that one write of the client has taken.
pub(crate) const LONGEST_WRITE: &str = "longest write";
const ROWS: [&str; 3] = [
    LONGEST_WRITE,
    "pause that the command reports",
    "whole command",
];

pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    if !bench.wants(ID) {
        return Ok(());
    }
    let measured = run_case(bench).map(|result| bench.keep(result));
    bench.note_failure(ID, measured)
}

fn run_case(bench: &mut Bench) -> anyhow::Result<CaseResult> {
    bench.cores.enter_client(Placement::Free)?;
    eprintln!("{ID}");
    let k_bytes = bench.settings.large_bytes / BLOCK_SIZE * BLOCK_SIZE;
    let mut samples = [const { Vec::new() }; ROWS.len()];
    for _ in 0..bench.settings.rounds {
        bench.check_asked()?;
        let values = measure(bench, k_bytes)?;
        for (samples, value) in samples.iter_mut().zip(values) {
            samples.push(Sample {
                value,
                ..Sample::default()
            })
        }
    }
    let rows = ROWS
        .iter()
        .zip(&samples)
        .map(|(name, samples)| Row::of((*name).to_owned(), samples))
        .collect();
    let title = format!("k = {}", size_word(k_bytes as usize));
    let (group, placement, unit) = (Group::Move, Placement::Free, Unit::Milliseconds);
    Ok(CaseResult {
        group,
        id: ID.to_owned(),
        title,
        placement,
        unit,
        rows,
    })
}

/// Moves one full server, and returns the values of [`ROWS`]. Each error of the client fails the
/// measurement.
fn measure(bench: &Bench, k_bytes: u64) -> anyhow::Result<[f64; 3]> {
    let folder = Scratch::disk_folder()?;
    let mut servers = Servers::start_in(&bench.scratch, 1, k_bytes, folder.path())?;
    let client = servers.client(Transport::Tcp, 1)?;
    client.fill(0, k_bytes, 0xa5)?;
    let address = servers.start_target(&bench.scratch, 0)?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_until(&client, &is_over));
        let began = Instant::now();
        let result = servers.command(bench, &["member", "replace", "0", &address]);
        let whole = began.elapsed();
        is_over.store(true, Ordering::Relaxed);
        let longest = writer.join().expect("the writer does not panic")?;
        let pause_ms = result?["pause_ms"]
            .as_f64()
            .context("the command has reported no pause")?;
        Ok([
            longest.as_secs_f64() * 1e3,
            pause_ms,
            whole.as_secs_f64() * 1e3,
        ])
    })
}

/// Adds 1 to random blocks, and checks them at the end. Returns the longest time of one addition.
fn write_until(client: &Cluster, is_over: &AtomicBool) -> anyhow::Result<Duration> {
    let blocks = client.size() / BLOCK_SIZE;
    let interval = Duration::from_secs(100) / blocks as u32;
    let mut expected = vec![u64::from_le_bytes([0xa5; 8]); blocks as usize];
    let (mut due, mut longest) = (Instant::now(), Duration::ZERO);
    while !is_over.load(Ordering::Relaxed) {
        let (block, began) = (fastrand::u64(..blocks), Instant::now());
        let found = client.fetch_add(block * BLOCK_SIZE, 1)?;
        longest = longest.max(began.elapsed());
        anyhow::ensure!(
            found == expected[block as usize],
            "block {block} has {found:#x}"
        );
        expected[block as usize] += 1;
        due += interval;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    let starts: Vec<u64> = (0..blocks).map(|block| block * BLOCK_SIZE).collect();
    let mut found = vec![0; 8 * starts.len()];
    client.gather(&starts, 8, &mut found)?;
    anyhow::ensure!(
        found
            .into_iter()
            .eq(expected.into_iter().flat_map(u64::to_le_bytes)),
        "an addition is lost"
    );
    Ok(longest)
}
