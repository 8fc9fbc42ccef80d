//! Runs the sieve of Eratosthenes with several processes, which all map the same memory and can run
//! on different machines.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     for worker in 1 2 3; do cargo run -p mcomp-client --example sieve & done; wait
//!
//! The last process to finish prints the number of primes below one million, 78498. Free the memory
//! afterwards with `mcomp free sieve` and `mcomp free sieve-counters`.

use mcomp_client::{Array, ArraySpec, Cluster, Error};

const NUMBERS: u64 = 1_000_000;

fn main() -> Result<(), Error> {
    let cluster = Cluster::from_env()?;
    let counters =
        Array::<u64>::create_or_attach(&cluster, "sieve-counters", &ArraySpec::new(&[2]))?;
    let next = counters.atomic(&[0])?;
    let running = counters.atomic(&[1])?;
    // An element is 1 if its index is a composite number.
    let sieve = Array::<u8>::create_or_attach(&cluster, "sieve", &ArraySpec::new(&[NUMBERS]))?;
    let sieve = sieve.map()?;

    running.fetch_add(1)?;
    loop {
        // The shared counter hands each number to exactly one process.
        let number = 2 + next.fetch_add(1)?;
        if number * number >= NUMBERS {
            break;
        }
        if sieve.get(&[number]) == 0 {
            for multiple in (number * number..NUMBERS).step_by(number as usize) {
                sieve.set(&[multiple], 1);
            }
        }
    }
    if running.fetch_sub(1)? == 1 {
        let primes = (2..NUMBERS).filter(|number| sieve.get(&[*number]) == 0);
        println!("{} prime numbers below {NUMBERS}", primes.count());
    }
    Ok(())
}
