//! `map_copy`: the time to send a few changed bytes of many pages, and to fetch these pages.

use std::time::{Duration, Instant};

use mcomp_client::MappedCopy;
use mcomp_shm::BLOCK_BYTES;

use crate::bench::{Bench, System};
use crate::case::Group;
use crate::measure::Sample;
use crate::peer::Transport;
use crate::placement::Placement;
use crate::result::{CaseResult, Unit};
use crate::servers::Servers;

/// Name of the case.
pub(crate) const ID: &str = "map/release";
/// Name of the row with a target.
pub(crate) const RELEASE: &str = "mcomp release";

const BYTES: u64 = 512 * BLOCK_BYTES as u64;

/// Measures a named mapping over TCP.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    if !bench.wants(ID) {
        return Ok(());
    }
    let placement = Placement::Free;
    bench.cores.enter_server(placement)?;
    let servers = Servers::start(&bench.scratch, 1, BYTES)?;
    bench.cores.enter_client(placement)?;
    servers.command(bench, &["alloc", &BYTES.to_string(), "--name", "grid"])?;
    let cluster = servers.client(Transport::Tcp, 1)?;
    let (mut first, mut second) = (cluster.map_copy("grid")?, cluster.map_copy("grid")?);
    let systems: Vec<System<'_>> = vec![
        (
            RELEASE.to_owned(),
            Box::new(|window| mean_ms(&mut first, false, window)),
        ),
        (
            "mcomp release and acquire".to_owned(),
            Box::new(|window| mean_ms(&mut second, true, window)),
        ),
    ];
    let rows = bench.interleave(ID, systems)?;
    let title = "map_copy over TCP, 512 pages with 8 changed bytes each".to_owned();
    bench.keep(CaseResult {
        group: Group::Mapped,
        id: ID.to_owned(),
        title,
        placement,
        unit: Unit::Milliseconds,
        rows,
    });
    Ok(())
}

fn mean_ms(grid: &mut MappedCopy, acquires: bool, window: Duration) -> anyhow::Result<Sample> {
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < window {
        for word in grid.values_mut::<u64>().iter_mut().step_by(BLOCK_BYTES / 8) {
            *word = !*word;
        }
        anyhow::ensure!(
            grid.release()? == 512 * 8,
            "other bytes than the changed ones were sent"
        );
        if acquires {
            grid.acquire()?;
        }
        count += 1;
    }
    Ok(Sample {
        value: start.elapsed().as_secs_f64() * 1e3 / f64::from(count),
        ..Sample::default()
    })
}
