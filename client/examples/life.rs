//! Conway's Game of Life on one grid in shared memory, computed by several processes.
//!
//! Run it where a cluster runs: start `mcomp up` in the top folder of the repository, and in a
//! second terminal
//!
//!     for part in 0 1 2; do cargo run -p mcomp-client --example life -- $part 3 100 & done; wait
//!
//! That is three processes, each with a third of the rows, until step 100. They read ./mcomp.cfg,
//! or the file that $MCOMP_CONFIG names. A later run with a larger number continues.
//!
//! Any snapshot is a checkpoint, without a line of code for it. There are two copies of the grid: a
//! step reads one and writes the other. Each process stores the number of complete steps before it
//! overwrites the older copy. A snapshot holds the memory of one instant, so the copy that this
//! number names is always complete. After `mcomp restore`, the same command continues from there.

use std::error::Error;
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Session};
use mcomp_config::{Config, Search};

/// Cells in a row, and rows. The grid has no edges: the last column is beside the first one.
const SIZE: u64 = 64;
/// The first block holds the number of complete steps. The two copies of the grid follow, one byte
/// a cell.
const GRID: u64 = 4096;
/// Five living cells that keep changing for a thousand steps.
const START: [(u64, u64); 5] = [(33, 32), (34, 32), (32, 33), (33, 33), (33, 34)];

fn main() -> Result<(), Box<dyn Error>> {
    let args: Result<Vec<u64>, _> = std::env::args().skip(1).map(|arg| arg.parse()).collect();
    let Ok([part, parts, last_step]) = args.as_deref() else {
        return Err("usage: life PART PARTS LAST-STEP, such as life 0 1 100".into());
    };
    let config = Config::load(&Search::of_process(None))?;
    let session = Cluster::connect(&config)?.session()?;
    let all_are_here = || session.barrier("life", *parts as u32, Duration::from_secs(30));

    if *part == 0 {
        create_grid(&session)?;
    }
    all_are_here()?;
    // The addresses of a handle begin at 0. Its calls fail if the grid is freed.
    let memory = session.cluster().open("life")?;
    let copy = |step: u64| GRID + step % 2 * SIZE * SIZE;
    let rows = SIZE * part / parts..SIZE * (part + 1) / parts;

    for step in complete_steps(&memory)?..*last_step {
        let cells = memory.read_vec(copy(step), SIZE * SIZE)?;
        let next: Vec<u8> = rows
            .clone()
            .flat_map(|y| (0..SIZE).map(move |x| (x, y)))
            .map(|at| next(&cells, at))
            .collect();
        memory.write_at(copy(step + 1) + rows.start * SIZE, &next)?;
        all_are_here()?;
        memory.fetch_max(0, step + 1)?;
    }
    if *part == 0 {
        let step = complete_steps(&memory)?;
        let living = memory
            .read_vec(copy(step), SIZE * SIZE)?
            .iter()
            .filter(|cell| **cell == 1)
            .count();
        println!("step {step}: {living} living cells");
    }
    Ok(())
}

fn create_grid(session: &Session) -> Result<(), mcomp_client::Error> {
    let cluster = session.cluster();
    let grid = match cluster.allocation_named("life")? {
        Some(grid) => grid,
        None => {
            let size = GRID + 2 * SIZE * SIZE;
            session.allocate(AllocationSpec {
                size,
                name: Some("life".to_owned()),
                ..AllocationSpec::default()
            })?
        }
    };
    let memory = cluster.open_allocation(&grid)?;
    if complete_steps(&memory)? == 0 {
        for (x, y) in START {
            memory.write_at(GRID + y * SIZE + x, &[1])?;
        }
    }
    Ok(())
}

fn complete_steps(memory: &Cluster) -> Result<u64, mcomp_client::Error> {
    let mut steps = [0; 8];
    memory.read_at(0, &mut steps)?;
    Ok(u64::from_le_bytes(steps))
}

/// The cell at `x`, `y` after one step: 1 if it lives.
fn next(cells: &[u8], (x, y): (u64, u64)) -> u8 {
    // One less than SIZE is the neighbour before.
    const NEAR: [u64; 3] = [SIZE - 1, 0, 1];
    let cell = |dx: u64, dy: u64| cells[((y + dy) % SIZE * SIZE + (x + dx) % SIZE) as usize];
    let living: u8 = NEAR
        .iter()
        .map(|dy| NEAR.iter().map(|dx| cell(*dx, *dy)).sum::<u8>())
        .sum();
    // The sum includes the cell itself.
    u8::from(living == 3 || (living == 4 && cell(0, 0) == 1))
}
