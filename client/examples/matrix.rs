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

use mcomp_client::{Array, ArraySpec, Cluster};

const N: u64 = 192;
/// The positions of the three matrices in the array's first dimension.
const A: u64 = 0;
const B: u64 = 1;
const PRODUCT: u64 = 2;
const TIMEOUT: Duration = Duration::from_secs(600);

fn main() -> Result<(), Box<dyn Error>> {
    let numbers = std::env::args()
        .skip(1)
        .map(|word| word.parse())
        .collect::<Result<Vec<u64>, _>>()?;
    let (worker, workers) = match numbers[..] {
        [worker, workers] if worker < workers => (worker, workers),
        _ => {
            return Err("usage: matrix WORKER WORKERS, with WORKER counted from 0".into());
        }
    };
    let cluster = Cluster::from_env()?;
    let session = cluster.session()?;
    let all_are_here = || session.barrier("matrices", workers as u32, TIMEOUT);
    let spec = ArraySpec::new(&[3, N, N]);
    let matrices = Array::<f64>::create_or_attach(&cluster, "matrices", &spec)?;
    let numbers = matrices.map()?;

    // Give each worker adjacent rows, so that two machines rarely write to the same 4 KiB block.
    let rows = worker * N / workers..(worker + 1) * N / workers;
    let cells = rows.flat_map(|row| (0..N).map(move |column| (row, column)));
    for (row, column) in cells.clone() {
        numbers.set(&[A, row, column], row as f64);
        numbers.set(&[B, row, column], column as f64);
    }
    all_are_here()?;
    for (row, column) in cells {
        let products = (0..N).map(|at| numbers.get(&[A, row, at]) * numbers.get(&[B, at, column]));
        numbers.set(&[PRODUCT, row, column], products.sum());
    }
    all_are_here()?;
    if worker == 0 {
        let product = matrices.rows(&[PRODUCT])?.to_vec()?;
        println!("sum of the product: {}", product.iter().sum::<f64>());
    }
    Ok(())
}
