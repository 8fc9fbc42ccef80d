//! Multiplies two matrices with several processes, which all map the same memory and can run on
//! different machines.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     for worker in 0 1 2; do cargo run -p mcomp-client --example matrix -- $worker 3 & done; wait
//!
//! Worker 0 prints the sum of the product's elements. Free the memory afterwards with `mcomp free
//! matrices`.

use std::error::Error;
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Status};
use mcomp_config::{Config, Search};

const N: usize = 192;
/// Where each matrix starts, as an index into the `f64` values. The first 4 KiB block is reserved
/// for the barrier.
const A: usize = 512;
const B: usize = A + N * N;
const PRODUCT: usize = B + N * N;
const TIMEOUT: Duration = Duration::from_secs(600);

fn main() -> Result<(), Box<dyn Error>> {
    let numbers = std::env::args()
        .skip(1)
        .map(|word| word.parse())
        .collect::<Result<Vec<usize>, _>>()?;
    let (worker, workers) = match numbers[..] {
        [worker, workers] if worker < workers => (worker, workers),
        _ => {
            return Err("usage: matrix WORKER WORKERS, with WORKER counted from 0".into());
        }
    };
    let cluster = Cluster::connect(&Config::load(&Search::of_process(None))?)?;
    let size = 8 * (PRODUCT + N * N) as u64;
    let name = Some("matrices".to_owned());
    let allocation = match cluster.session()?.allocate(AllocationSpec {
        size,
        name,
        ..AllocationSpec::default()
    }) {
        // Another worker has already allocated the matrices.
        Err(mcomp_client::Error::Metadata {
            status: Status::Exists,
            ..
        }) => cluster
            .allocation_named("matrices")?
            .ok_or("the matrices were freed")?,
        allocated => allocated?,
    };
    let matrices = cluster.open_allocation(&allocation)?;
    let barrier = matrices.barrier(0, workers as u32)?;
    let memory = matrices.map_range(0, size)?;
    let numbers = memory.view::<f64>()?;

    // Give each worker adjacent rows, so that two machines rarely write to the same 4 KiB block.
    let rows = worker * N / workers..(worker + 1) * N / workers;
    let cells = rows.flat_map(|row| (0..N).map(move |column| (row, column)));
    for (row, column) in cells.clone() {
        numbers.set(A + row * N + column, row as f64);
        numbers.set(B + row * N + column, column as f64);
    }
    barrier.wait(TIMEOUT)?;
    for (row, column) in cells {
        let products =
            (0..N).map(|at| numbers.get(A + row * N + at) * numbers.get(B + at * N + column));
        numbers.set(PRODUCT + row * N + column, products.sum());
    }
    barrier.wait(TIMEOUT)?;
    if worker == 0 {
        println!(
            "sum of the product: {}",
            numbers.iter().skip(PRODUCT).sum::<f64>()
        );
    }
    Ok(())
}
