//! A queue of jobs in shared memory. Any process of the cluster puts jobs in and takes them out.
//!
//! Run it where a cluster runs: start `mcomp up` in the top folder of the repository, and in a second terminal
//!
//!     cargo run -p mcomp-client --example queue -- put resize-photos send-mail
//!     cargo run -p mcomp-client --example queue -- take
//!
//! It reads ./mcomp.cfg, or the file that $MCOMP_CONFIG names.
//!
//! - The queue is an allocation with a name, so that no process has to know its address. The addresses of its handle
//!   begin at 0.
//! - A lock lets one process at a time change the queue.
//! - Every request carries the fencing token of the lock. A process that was paused and lost the lock meanwhile gets an
//!   error, and changes nothing.

use std::error::Error;
use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster, Session};
use mcomp_config::{Config, Search};

/// The first block holds two counters: jobs taken and jobs put. A ring of slots follows.
const RING: u64 = 4096;
const SLOTS: u64 = 1024;
/// A slot holds the length of a job in one byte, and the job.
const SLOT_LEN: u64 = 256;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let config = Config::load(&Search::of_process(None))?;
    let session = Cluster::connect(&config)?.session()?;
    // The lock ends with this variable, or with the process.
    let lock = session.lock("jobs", Duration::from_secs(10))?;
    let queue = open_queue(&session)?.fenced(lock.fence());
    match args.next().as_deref() {
        Some("put") => args.try_for_each(|job| put(&queue, &job)),
        Some("take") => {
            println!("{}", take(&queue)?.ok_or("the queue is empty")?);
            Ok(())
        }
        _ => Err("usage: queue put JOB..., or queue take".into()),
    }
}

/// Finds the queue, or makes an empty one: allocated memory is zero.
fn open_queue(session: &Session) -> Result<Cluster, mcomp_client::Error> {
    let cluster = session.cluster();
    if let Some(queue) = cluster.allocation_named("jobs")? {
        return cluster.open_allocation(&queue);
    }
    let size = RING + SLOTS * SLOT_LEN;
    let queue =
        session.allocate(AllocationSpec { size, name: Some("jobs".to_owned()), ..AllocationSpec::default() })?;
    cluster.open_allocation(&queue)
}

fn put(queue: &Cluster, job: &str) -> Result<(), Box<dyn Error>> {
    let (taken, put) = counters(queue)?;
    if put - taken == SLOTS {
        return Err("the queue is full".into());
    }
    let len = u8::try_from(job.len()).map_err(|_| "a job has at most 255 bytes")?;
    queue.write_at(slot(put), &[&[len], job.as_bytes()].concat())?;
    // The job is in the queue from here on. A process that dies earlier leaves the queue as it was.
    queue.fetch_add(8, 1)?;
    Ok(())
}

fn take(queue: &Cluster) -> Result<Option<String>, Box<dyn Error>> {
    let (taken, put) = counters(queue)?;
    if taken == put {
        return Ok(None);
    }
    let slot = queue.read_vec(slot(taken), SLOT_LEN)?;
    let job = String::from_utf8(slot[1..][..usize::from(slot[0])].to_vec())?;
    queue.fetch_add(0, 1)?;
    Ok(Some(job))
}

fn counters(queue: &Cluster) -> Result<(u64, u64), mcomp_client::Error> {
    let (mut taken, mut put) = ([0; 8], [0; 8]);
    queue.read_vectored(&mut [(0, &mut taken), (8, &mut put)])?;
    Ok((u64::from_le_bytes(taken), u64::from_le_bytes(put)))
}

fn slot(number: u64) -> u64 {
    RING + number % SLOTS * SLOT_LEN
}
