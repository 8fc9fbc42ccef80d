//! Counts the byte pairs of a file into the shared array "pairs", with four threads.
//! Then it takes a snapshot, and prints its path. Run it with
//! `mcomp scratch --snapshots saved -- cargo run -p mcomp-client --example pairs FILE`.

use std::error::Error;
use std::{env, fs, thread};

use mcomp_client::{Array, ArraySpec, Cluster};

const THREADS: usize = 4;

fn main() -> Result<(), Box<dyn Error>> {
    let bytes = fs::read(env::args_os().nth(1).ok_or("usage: pairs FILE")?)?;
    let cluster = Cluster::from_env()?;
    let spec = ArraySpec::new(&[256, 256]).split().replace();
    let pairs = Array::<u64>::create(&cluster, "pairs", &spec)?;

    let share = bytes.len().div_ceil(THREADS);
    let count = |task: usize| {
        let mut counts = vec![0; 256 * 256];
        for pair in bytes.windows(2).skip(task * share).take(share) {
            counts[usize::from(pair[0]) * 256 + usize::from(pair[1])] += 1;
        }
        // The task's number is its key, so a repeated task would count only once.
        pairs.all()?.add_once(&counts, task)
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..THREADS)
            .map(|task| scope.spawn(move || count(task)))
            .collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().unwrap())
    })?;

    println!("{}", cluster.snapshot()?.path.display());
    Ok(())
}
