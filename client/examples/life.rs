//! Conway's Game of Life, computed by several processes on one grid in shared memory.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     for part in 0 1 2; do cargo run -p mcomp-client --example life -- $part 3 100 & done; wait
//!
//! This starts three processes, which each compute a third of the rows up to step 100. They read
//! ./mcomp.cfg, or the file named by $MCOMP_CONFIG. Run them again with a higher step to continue.
//!
//! Every snapshot of the cluster is a valid checkpoint, although the program has no checkpointing
//! code. The grid is double-buffered: each step reads one copy and writes the other. A process
//! records the number of completed steps before it overwrites the older copy. Since a snapshot
//! captures the memory at a single instant, the copy for the recorded step is always complete.
//! After `mcomp restore`, the same command continues from that step.

use std::error::Error;
use std::time::Duration;

use mcomp_client::{Array, ArraySpec, Cluster};

/// The width and height of the grid, in cells. The grid wraps around at its edges.
const SIZE: u64 = 64;
/// The initial pattern: five live cells that keep evolving for a thousand steps.
const START: [(u64, u64); 5] = [(33, 32), (34, 32), (32, 33), (33, 33), (33, 34)];

fn main() -> Result<(), Box<dyn Error>> {
    let args: Result<Vec<u64>, _> = std::env::args().skip(1).map(|arg| arg.parse()).collect();
    let Ok([part, parts, last_step]) = args.as_deref() else {
        return Err("usage: life PART PARTS LAST-STEP, such as life 0 1 100".into());
    };
    let cluster = Cluster::from_env()?;
    let session = cluster.session()?;
    let all_are_here = || session.barrier("life", *parts as u32, Duration::from_secs(30));

    let grids = Array::<u8>::create_or_attach(&cluster, "life", &ArraySpec::new(&[2, SIZE, SIZE]))?;
    let steps = Array::<u64>::create_or_attach(&cluster, "life-steps", &ArraySpec::new(&[1]))?;
    let complete_steps = steps.atomic(&[0])?;
    if *part == 0 && complete_steps.load()? == 0 {
        for (x, y) in START {
            grids.set(&[0, y, x], 1)?;
        }
    }
    all_are_here()?;

    let rows = SIZE * part / parts..SIZE * (part + 1) / parts;
    for step in complete_steps.load()?..*last_step {
        let cells = grids.rows(&[step % 2])?.to_vec()?;
        let next: Vec<u8> = rows
            .clone()
            .flat_map(|y| (0..SIZE).map(move |x| (x, y)))
            .map(|at| next(&cells, at))
            .collect();
        let start = [(step + 1) % 2, rows.start, 0];
        let count = [1, rows.end - rows.start, SIZE];
        grids.patch(&start, &count)?.write(&next)?;
        all_are_here()?;
        complete_steps.fetch_max(step + 1)?;
    }
    if *part == 0 {
        let step = complete_steps.load()?;
        let cells = grids.rows(&[step % 2])?.to_vec()?;
        let living = cells.iter().filter(|cell| **cell == 1).count();
        println!("step {step}: {living} living cells");
    }
    Ok(())
}

/// Returns the state of the cell at (`x`, `y`) after one step: 1 if it is alive, otherwise 0.
fn next(cells: &[u8], (x, y): (u64, u64)) -> u8 {
    // The offsets -1, 0 and 1, modulo SIZE.
    const NEAR: [u64; 3] = [SIZE - 1, 0, 1];
    let cell = |dx: u64, dy: u64| cells[((y + dy) % SIZE * SIZE + (x + dx) % SIZE) as usize];
    let living: u8 = NEAR
        .iter()
        .map(|dy| NEAR.iter().map(|dx| cell(*dx, *dy)).sum::<u8>())
        .sum();
    // The sum includes the cell itself.
    u8::from(living == 3 || (living == 4 && cell(0, 0) == 1))
}
