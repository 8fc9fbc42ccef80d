//! Reads and writes of registers in the memory of a cluster. [`crate::layout`] defines their bytes
//! and the steps of a write, and proves them correct.
//!
//! Promises
//! - Reads and writes are linearizable, also among several gateways and if one of them dies. Each
//!   write raises the tag by one, and a read returns the value that was written with its tag.
//! - A write that fails before its publication had no effect.
//! - Conflicting writers wait for random times. A writer that never succeeds fails as `busy` after
//!   a timeout.

use std::slice;
use std::time::{Duration, Instant};

use mcomp_client::{BatchOutcome, Cluster, Error, Outcome};

use crate::layout::{BLOCK, Block, Exchange, TEXT_LEN_MAX, TextRegister, WORD, WritePlan};
use crate::problem::Problem;

/// Time after which a write takes over a register whose writer makes no progress.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(50);

/// Range of the random delay between two attempts, in microseconds.
const RETRY_DELAY_US: std::ops::Range<u64> = 50..1000;

/// Reads register `number`.
pub(crate) fn read(cluster: &Cluster, number: u64) -> Result<TextRegister, Problem> {
    let bytes = read_block(cluster, addr_of(cluster, number)?)?;
    Block::parse(&bytes)
        .and_then(|block| block.register())
        .ok_or_else(|| not_a_register(number))
}

/// Writes `text` to register `number`, and returns its new tag. Repeats conflicting attempts until
/// `timeout`.
pub(crate) fn write(
    cluster: &Cluster,
    number: u64,
    text: &str,
    timeout: Duration,
) -> Result<u64, Problem> {
    if text.len() > TEXT_LEN_MAX {
        let detail = format!(
            "the value has {} bytes, but a register holds at most {TEXT_LEN_MAX}",
            text.len()
        );
        return Err(Problem::new(413, "too_large", detail));
    }
    let addr = addr_of(cluster, number)?;
    let start = Instant::now();
    let mut last_head = None;
    let mut since = start;
    loop {
        let bytes = read_block(cluster, addr)?;
        let block = Block::parse(&bytes).ok_or_else(|| not_a_register(number))?;
        if last_head != Some(block.head()) {
            last_head = Some(block.head());
            since = Instant::now();
        }
        if !block.head().is_claimed() || since.elapsed() >= CLAIM_TIMEOUT {
            let plan = block.plan(text).ok_or_else(|| not_a_register(number))?;
            if execute(cluster, addr, &plan)? {
                return Ok(plan.tag);
            }
        }
        if start.elapsed() >= timeout {
            let detail = format!(
                "register {number} is busy: other clients have written it for {timeout:?}; try \
                 again"
            );
            return Err(Problem::new(503, "busy", detail));
        }
        std::thread::sleep(Duration::from_micros(fastrand::u64(RETRY_DELAY_US)));
    }
}

/// Executes a write, and returns whether the text is published. Only the last step has a visible
/// effect, so an unknown outcome of an earlier step counts as a conflict.
fn execute(cluster: &Cluster, addr: u64, plan: &WritePlan) -> Result<bool, Error> {
    for step in [slice::from_ref(&plan.claim), &plan.stage] {
        match exchange_all(cluster, addr, step) {
            Ok(true) => {}
            Err(error) if error.outcome() == Outcome::Fail => return Err(error),
            _ => return Ok(false),
        }
    }
    exchange_all(cluster, addr, slice::from_ref(&plan.publish))
}

/// Executes the exchanges, and returns whether all of them succeeded.
fn exchange_all(cluster: &Cluster, addr: u64, exchanges: &[Exchange]) -> Result<bool, Error> {
    let mut batch = cluster.batch();
    for Exchange { at, expected, new } in exchanges {
        batch.compare_exchange_16(addr + (at * WORD) as u64, *expected, *new);
    }
    let mut all = true;
    for outcome in batch.run() {
        all &= matches!(outcome?, BatchOutcome::Exchanged16(exchanged) if exchanged.swapped);
    }
    Ok(all)
}

fn read_block(cluster: &Cluster, addr: u64) -> Result<[u8; BLOCK], Error> {
    let mut bytes = [0; BLOCK];
    cluster.read_at(addr, &mut bytes)?;
    Ok(bytes)
}

fn addr_of(cluster: &Cluster, number: u64) -> Result<u64, Problem> {
    let block = BLOCK as u64;
    let size = if number < cluster.size() / block {
        cluster.size()
    } else {
        cluster.present_size()?
    };
    let count = size / block;
    if number >= count {
        let detail = format!(
            "there is no register {number}: the memory has {count} registers, numbered from 0"
        );
        return Err(Problem::new(400, "out_of_range", detail));
    }
    Ok(number * block)
}

fn not_a_register(number: u64) -> Problem {
    let addr = number.saturating_mul(BLOCK as u64);
    let detail = format!(
        "block {number} contains other data than a register: use another number, or clear the \
         block with `mcomp fill {addr} {BLOCK} 0`"
    );
    Problem::new(409, "not_a_register", detail)
}
