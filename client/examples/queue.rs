//! A queue of jobs in shared memory. Any process of the cluster puts jobs in and takes them out.
//!
//! Run it where a cluster runs: start `mcomp up` in the top folder of the repository, and in a
//! second terminal
//!
//!     cargo run -p mcomp-client --example queue -- put resize-photos send-mail
//!     cargo run -p mcomp-client --example queue -- take
//!
//! It reads ./mcomp.cfg, or the file that $MCOMP_CONFIG names.
//!
//! - The queue is an allocation with a name, so that no process has to know its address. The
//!   addresses of its handle begin at 0.
//! - A job is written with a signal: the count of jobs grows only when the job is complete. `take`
//!   sleeps until the count includes the next job.
//! - One lock lets one process at a time put, and another one lets one take.
//! - Every request carries the fencing token of its lock. A process that was paused and lost the
//!   lock meanwhile gets an error, and changes nothing.

use std::error::Error;
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Session, Signal, Status};
use mcomp_config::{Config, Search};

/// The first block holds two counters: jobs taken and jobs put. A ring of slots follows.
const TAKEN: u64 = 0;
const PUT: u64 = 8;
const RING: u64 = 4096;
const SLOTS: u64 = 1024;
/// A slot holds the length of a job in one byte, and the job.
const SLOT_LEN: u64 = 256;
/// Time for which a process waits for a job, or for a free slot.
const TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let verb = args
        .next()
        .filter(|verb| ["put", "take"].contains(&verb.as_str()));
    let verb = verb.ok_or("usage: queue put JOB..., or queue take")?;
    let config = Config::load(&Search::of_process(None))?;
    let session = Cluster::connect(&config)?.session()?;
    // The lock ends with this variable, or with the process.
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

/// Finds the queue, or makes an empty one: allocated memory is zero.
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
    // A process that dies before the signal leaves the queue as it was.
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
    // The addition wakes a process that waits for a free slot.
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
