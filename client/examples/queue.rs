//! A job queue in shared memory. Any process in the cluster can add and remove jobs.
//!
//! To run it, start `mcomp up` in the root of the repository, and then in a second terminal:
//!
//!     cargo run -p mcomp-client --example queue -- put resize-photos send-mail
//!     cargo run -p mcomp-client --example queue -- take
//!
//! It reads ./mcomp.cfg, or the file named by $MCOMP_CONFIG.
//!
//! The queue is a ring buffer in a named allocation, so no process needs to know its address. A
//! producer uses `write_and_signal`, which increments the job count only after the job has been
//! written completely. A consumer sleeps until the count includes the next job.
//!
//! One lock serializes the producers, and another the consumers. Every request carries its lock's
//! fencing token, so a process that loses the lock while it is paused gets an error instead of
//! corrupting the queue.

use std::error::Error;
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Session, Signal, Status};
use mcomp_config::{Config, Search};

/// The first 4 KiB block holds two counters, for the jobs taken and the jobs put. The ring of slots
/// follows.
const TAKEN: u64 = 0;
const PUT: u64 = 8;
const RING: u64 = 4096;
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
    let config = Config::load(&Search::of_process(None))?;
    let session = Cluster::connect(&config)?.session()?;
    // The lock is released when this variable is dropped, or after the process dies.
    let lock = session.lock(&format!("jobs/{verb}"), Duration::from_secs(60))?;
    let queue = open_queue(&session)?.fenced(lock.fence());
    if verb == "put" {
        for job in args {
            put(&queue, &job)?;
        }
        return Ok(());
    }
    println!("{}", take(&queue)?);
    Ok(())
}

/// Opens the queue, creating it if necessary. New memory is zeroed, which is an empty queue.
fn open_queue(session: &Session) -> Result<Cluster, mcomp_client::Error> {
    let size = RING + SLOTS * SLOT_LEN;
    let name = Some("jobs".to_owned());
    match session.allocate(AllocationSpec {
        size,
        name,
        ..AllocationSpec::default()
    }) {
        Ok(_)
        | Err(mcomp_client::Error::Metadata {
            status: Status::Exists,
            ..
        }) => session.cluster().open("jobs"),
        Err(error) => Err(error),
    }
}

fn put(queue: &Cluster, job: &str) -> Result<(), Box<dyn Error>> {
    let len = u8::try_from(job.len()).map_err(|_| "a job has at most 255 bytes")?;
    let number = count(queue, PUT)?;
    queue
        .wait_at_least(TAKEN, (number + 1).saturating_sub(SLOTS), TIMEOUT)?
        .ok_or("the queue is full")?;
    // If we die before the counter is incremented, consumers never see the partial job.
    queue.write_and_signal(
        slot(number),
        &[&[len], job.as_bytes()].concat(),
        Signal {
            counters: queue,
            addr: PUT,
        },
    )?;
    Ok(())
}

fn take(queue: &Cluster) -> Result<String, Box<dyn Error>> {
    let number = count(queue, TAKEN)?;
    queue
        .wait_at_least(PUT, number + 1, TIMEOUT)?
        .ok_or("the queue is empty")?;
    let slot = queue.read_vec(slot(number), SLOT_LEN)?;
    let job = String::from_utf8(slot[1..][..usize::from(slot[0])].to_vec())?;
    // Incrementing the counter also wakes a producer that is waiting for a free slot.
    queue.fetch_add(TAKEN, 1)?;
    Ok(job)
}

fn count(queue: &Cluster, counter: u64) -> Result<u64, mcomp_client::Error> {
    let mut word = [0; 8];
    queue.read_at(counter, &mut word)?;
    Ok(u64::from_le_bytes(word))
}

fn slot(number: u64) -> u64 {
    RING + number % SLOTS * SLOT_LEN
}
