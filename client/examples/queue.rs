//! A job queue in shared memory. Any process in the cluster can add and remove jobs.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     cargo run -p mcomp-client --example queue -- put resize-photos send-mail
//!     cargo run -p mcomp-client --example queue -- take
//!
//! It reads ./mcomp.cfg, or the file named by $MCOMP_CONFIG.
//!
//! The queue is a ring buffer with one row for each job. A producer increments the job count only
//! after the job has been written completely. A consumer sleeps until the count includes the next
//! job.
//!
//! One lock serializes the producers, and another the consumers. Every request carries its lock's
//! fencing token, so a process that loses the lock while it is paused gets an error instead of
//! corrupting the queue.

use std::error::Error;
use std::time::Duration;

use mcomp_client::array::Atomic;
use mcomp_client::{Array, ArraySpec, Cluster};

const SLOTS: u64 = 1024;
/// A slot holds the job's length in one byte, followed by the job itself.
const SLOT_LEN: u64 = 256;
/// How long a process waits for a job, or for a free slot.
const TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let verb = args
        .next()
        .filter(|verb| ["put", "take"].contains(&verb.as_str()));
    let verb = verb.ok_or("usage: queue put JOB..., or queue take")?;
    let cluster = Cluster::from_env()?;
    let session = cluster.session()?;
    // The lock is released when this variable is dropped, or after the process dies.
    let lock = session.lock(&format!("jobs/{verb}"), Duration::from_secs(60))?;

    // New arrays are zeroed, which is an empty queue.
    let ring = Array::create_or_attach(&cluster, "jobs", &ArraySpec::new(&[SLOTS, SLOT_LEN]))?;
    let counts = Array::create_or_attach(&cluster, "job-counts", &ArraySpec::new(&[2]))?;
    let counts = counts.fenced(lock.fence());
    let queue = Queue {
        ring: ring.fenced(lock.fence()),
        jobs_put: counts.atomic(&[0])?,
        jobs_taken: counts.atomic(&[1])?,
    };
    if verb == "put" {
        for job in args {
            queue.put(&job)?;
        }
        return Ok(());
    }
    println!("{}", queue.take()?);
    Ok(())
}

struct Queue<'a> {
    ring: Array<u8>,
    jobs_put: Atomic<'a, u64>,
    jobs_taken: Atomic<'a, u64>,
}

impl Queue<'_> {
    fn put(&self, job: &str) -> Result<(), Box<dyn Error>> {
        let len = u8::try_from(job.len()).map_err(|_| "a job has at most 255 bytes")?;
        let mut slot = [&[len], job.as_bytes()].concat();
        slot.resize(SLOT_LEN as usize, 0);
        let number = self.jobs_put.load()?;
        self.jobs_taken
            .wait_at_least((number + 1).saturating_sub(SLOTS), TIMEOUT)?
            .ok_or("the queue is full")?;
        self.ring.rows(&[number % SLOTS])?.write(&slot)?;
        // If we die before the counter is incremented, consumers never see the job.
        self.jobs_put.fetch_add(1)?;
        Ok(())
    }

    fn take(&self) -> Result<String, Box<dyn Error>> {
        let number = self.jobs_taken.load()?;
        self.jobs_put
            .wait_at_least(number + 1, TIMEOUT)?
            .ok_or("the queue is empty")?;
        let slot = self.ring.rows(&[number % SLOTS])?.to_vec()?;
        let job = String::from_utf8(slot[1..][..usize::from(slot[0])].to_vec())?;
        // Incrementing the counter also wakes a producer that is waiting for a free slot.
        self.jobs_taken.fetch_add(1)?;
        Ok(job)
    }
}
