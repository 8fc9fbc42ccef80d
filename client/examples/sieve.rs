//! Finds prime numbers with several processes, which may run on different machines. All map the
//! same memory.
//!
//! Run it where a cluster runs: start `mcomp up` in the top folder of the repository, and in a
//! second terminal
//!
//!     for worker in 1 2 3; do cargo run -p mcomp-client --example sieve & done; wait
//!
//! The last process to finish prints how many prime numbers there are below a million: 78498.
//! `mcomp free primes` frees the memory.

use std::error::Error;
use std::sync::atomic::Ordering::SeqCst;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Status};
use mcomp_config::{Config, Search};

const NUMBERS: usize = 1_000_000;
/// The first block holds two counters. One byte for each number follows, which is 1 if the number
/// has a divisor.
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
        // Another process was faster.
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
        // Each number is taken by one process.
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
