//! The demo's job: worker processes count how often each pair of adjacent bytes occurs in a file.
//!
//! The file and the 256 × 256 counts are arrays that are split over all servers. Each task reads a
//! slice of the file and adds its counts, with the task's number as the idempotency key. Like Dask,
//! we rerun all tasks of a dead worker, even the finished ones, so the keys alone keep the sums
//! exact.

use std::io;
use std::ops::Range;

use mcomp_client::array::{Array, ArraySpec, Key};
use mcomp_client::{Cluster, Error};
use mcomp_config::Config;

use super::child::DemoChild;
use super::report::check_failed;
use crate::exit::{CliError, Exit};
use crate::output;

pub(super) const TASKS: u64 = 64;
pub(super) const WORKERS: usize = 4;

/// The job's shared arrays.
pub(super) struct Job {
    /// The bytes of the file.
    pub(super) input: Array<u8>,
    /// Element (a, b) counts how often the byte b follows the byte a.
    pairs: Array<u64>,
}

impl Job {
    /// Creates both arrays, filled with zeros.
    pub(super) fn create(cluster: &Cluster, input_bytes: u64) -> Result<Job, Error> {
        let input = ArraySpec::new(&[input_bytes]).split();
        let pairs = ArraySpec::new(&[256, 256]).split();
        Ok(Job {
            input: Array::create(cluster, "input", &input)?,
            pairs: Array::create(cluster, "pairs", &pairs)?,
        })
    }

    pub(super) fn attach(cluster: &Cluster) -> Result<Job, Error> {
        Ok(Job {
            input: Array::attach(cluster, "input")?,
            pairs: Array::attach(cluster, "pairs")?,
        })
    }

    fn run_task(&self, task: u64, uses_keys: bool) -> Result<(), Error> {
        let range = bytes_of(task..task + 1, self.input.shape()?[0]);
        let slice = self.input.slice(range)?;
        let mut bytes = vec![0; slice.len()];
        slice.read(&mut bytes)?;
        let counts = count_pairs(&bytes);
        if uses_keys {
            self.pairs.all()?.add_once(&counts, task)
        } else {
            self.pairs.all()?.add(&counts)
        }
    }

    /// Returns the tasks that have not finished, according to their keys.
    pub(super) fn pending(&self) -> Result<Vec<u64>, Error> {
        let keys: Vec<Key> = (0..TASKS).map(Key::from).collect();
        let is_pending = self.pairs.pending(&keys)?;
        Ok((0..TASKS)
            .filter(|task| is_pending[*task as usize])
            .collect())
    }

    /// Waits until all servers reply. We ask for a checksum, because a read would copy from the
    /// segments, which outlive their servers.
    pub(super) fn await_servers(&self) -> Result<(), Error> {
        let pairs = self.pairs.handle();
        pairs.checksum(0, pairs.size()).map(drop)
    }

    /// Checks that the shared counts equal a serial count of the part of `file` that the first
    /// `tasks` tasks cover. Returns the number of pairs.
    pub(super) fn check(&self, file: &[u8], tasks: u64) -> anyhow::Result<u64> {
        let end = bytes_of(0..tasks, file.len() as u64).end;
        let serial = count_pairs(&file[..end as usize]);
        let shared: Vec<u64> = self.pairs.all()?.to_vec()?;
        if let Some(pair) = (0..serial.len()).find(|pair| shared[*pair] != serial[*pair]) {
            let text = format!(
                "the workers counted the pair {pair:04x} {} times, but a serial count gives {}",
                shared[pair], serial[pair]
            );
            return Err(check_failed(text).into());
        }
        Ok(shared.iter().sum())
    }
}

/// Returns the bytes that these tasks read from a file that isn't empty. Consecutive tasks overlap
/// by one byte, so that the pair on their boundary is counted too.
fn bytes_of(tasks: Range<u64>, file_bytes: u64) -> Range<u64> {
    let first_pair = |task| (file_bytes - 1) * task / TASKS;
    first_pair(tasks.start)..first_pair(tasks.end) + 1
}

fn count_pairs(bytes: &[u8]) -> Vec<u64> {
    let mut counts = vec![0; 256 * 256];
    for pair in bytes.windows(2) {
        counts[256 * usize::from(pair[0]) + usize::from(pair[1])] += 1;
    }
    counts
}

/// The main function of a worker process: runs each task whose number arrives on stdin, and then
/// prints that number.
pub(super) fn run_worker(config: &Config, uses_keys: bool) -> anyhow::Result<Exit> {
    let job = Job::attach(&Cluster::connect(config)?)?;
    for line in io::stdin().lines() {
        let task = line?.parse()?;
        job.run_task(task, uses_keys)?;
        output::line(task)?;
    }
    Ok(Exit::DONE)
}

/// The worker processes, which are killed when this is dropped.
pub(super) struct Pool {
    config: Config,
    uses_keys: bool,
    workers: Vec<Worker>,
}

struct Worker {
    process: DemoChild,
    /// The tasks that it has been given since the last [`Pool::wait`].
    tasks: Vec<u64>,
}

impl Pool {
    pub(super) fn start(config: &Config, uses_keys: bool) -> Result<Pool, CliError> {
        let mut workers = Vec::new();
        for _ in 0..WORKERS {
            workers.push(Worker {
                process: spawn_worker(config, uses_keys)?,
                tasks: Vec::new(),
            });
        }
        Ok(Pool {
            config: config.clone(),
            uses_keys,
            workers,
        })
    }

    /// Hands out tasks round-robin, without waiting for them.
    pub(super) fn submit(&mut self, tasks: impl IntoIterator<Item = u64>) -> Result<(), CliError> {
        for (index, task) in tasks.into_iter().enumerate() {
            let worker = &mut self.workers[index % WORKERS];
            worker.process.send(task)?;
            worker.tasks.push(task);
        }
        Ok(())
    }

    /// Kills the first worker once it has finished a task, and gives all of its tasks to a new
    /// process. So at least one task runs twice. Returns the number of resubmitted tasks.
    pub(super) fn kill_worker(&mut self) -> Result<usize, CliError> {
        let worker = &mut self.workers[0];
        worker.process.receive()?;
        // The assignment drops the old process, which kills it.
        worker.process = spawn_worker(&self.config, self.uses_keys)?;
        for task in &worker.tasks {
            worker.process.send(*task)?;
        }
        Ok(worker.tasks.len())
    }

    /// Waits until all submitted tasks have finished.
    pub(super) fn wait(&mut self) -> Result<(), CliError> {
        for worker in &mut self.workers {
            for _ in worker.tasks.drain(..) {
                worker.process.receive()?;
            }
        }
        Ok(())
    }
}

fn spawn_worker(config: &Config, uses_keys: bool) -> Result<DemoChild, CliError> {
    let mut flags = vec!["--worker"];
    if !uses_keys {
        flags.push("--no-keys");
    }
    DemoChild::spawn(config, &flags)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_belongs_to_exactly_one_task() {
        for file_bytes in [1, 2, TASKS, TASKS + 1, 4097] {
            let mut pairs = Vec::new();
            for task in 0..TASKS {
                let bytes = bytes_of(task..task + 1, file_bytes);
                pairs.extend(bytes.start..bytes.end - 1);
            }
            assert_eq!(pairs, Vec::from_iter(0..file_bytes - 1));
        }
    }

    #[test]
    fn overlapping_pairs_are_counted() {
        let counts = count_pairs(&[1, 1, 1, 2]);
        assert_eq!([counts[0x0101], counts[0x0102], counts[0x0201]], [2, 1, 0]);
    }
}
