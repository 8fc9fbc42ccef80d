//! Runs the sieve of Eratosthenes with several processes, which all map the same memory and can run
//! on different machines.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     for worker in 1 2 3; do cargo run -p mcomp-client --example sieve & done; wait
//!
//! The last process to finish prints the number of primes below one million, 78498. Free the memory
//! afterwards with `mcomp free primes`.

use std::error::Error;
use std::sync::atomic::Ordering::SeqCst;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Status};
use mcomp_config::{Config, Search};

const NUMBERS: usize = 1_000_000;
/// The offset of the sieve, which has one byte per number: 1 if the number is composite. The block
/// before it holds two counters.
const FLAGS: usize = 4096;

fn main() -> Result<(), Box<dyn Error>> {
    let config = Config::load(&Search::of_process(None))?;
    let session = Cluster::connect(&config)?.session()?;
    let spec = AllocationSpec {
        size: (FLAGS + NUMBERS) as u64,
        name: Some("primes".to_owned()),
        ..AllocationSpec::default()
    };
    match session.allocate(spec) {
        // Another process has already allocated the sieve.
        Err(mcomp_client::Error::Metadata {
            status: Status::Exists,
            ..
        }) => {}
        allocated => drop(allocated?),
    }

    let memory = session.cluster().map("primes")?;
    let next = memory.atomic_u64(0)?;
    let running = memory.atomic_u64(8)?;
    let bytes = memory.view::<u8>()?;
    running.fetch_add(1, SeqCst);
    loop {
        // The shared counter hands each number to exactly one process.
        let number = 2 + next.fetch_add(1, SeqCst) as usize;
        if number * number >= NUMBERS {
            break;
        }
        if bytes.get(FLAGS + number) == 0 {
            for multiple in (number * number..NUMBERS).step_by(number) {
                bytes.set(FLAGS + multiple, 1);
            }
        }
    }
    if running.fetch_sub(1, SeqCst) == 1 {
        let primes = (2..NUMBERS)
            .filter(|number| bytes.get(FLAGS + number) == 0)
            .count();
        println!("{primes} prime numbers below {NUMBERS}");
    }
    Ok(())
}
