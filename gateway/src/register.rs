//! Reads and writes *registers*: short, versioned texts that each occupy one block of the cluster's
//! memory. [`crate::layout`] defines their format and the write algorithm, and proves it correct.
//! This module runs that algorithm against the cluster.
//!
//! - Reads and writes are linearizable, even across several gateways and if a gateway crashes. Each
//!   write increments the register's version (its *tag*) by one, and a read returns a tag together
//!   with the text that was written with it.
//! - A write that fails before its final compare-and-swap has no visible effect.
//! - Conflicting writers retry after a random backoff. A writer that keeps losing eventually times
//!   out with the error `busy`.

use std::slice;
use std::time::{Duration, Instant};

use mcomp_client::{BatchOutcome, Cluster, Error, Outcome};

use crate::layout::{BLOCK, Block, CompareAndSwap, TEXT_LEN_MAX, TextRegister, WORD, WritePlan};
use crate::problem::Problem;

/// How long we wait for another writer's unfinished write to a register. After that, we assume that
/// the writer has crashed, and preempt it.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(50);

/// Range of the random backoff between write attempts, in microseconds.
const RETRY_DELAY_US: std::ops::Range<u64> = 50..1000;

/// Reads the text and version of the register that is stored in block `number`.
pub(crate) fn read(cluster: &Cluster, number: u64) -> Result<TextRegister, Problem> {
    let bytes = read_block(cluster, addr_of(cluster, number)?)?;
    Block::parse(&bytes)
        .and_then(|block| block.register())
        .ok_or_else(|| not_a_register(number))
}

/// Writes `text` to the register in block `number`, and returns the register's new version. If
/// other writers interfere, we retry until `timeout` expires.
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
    let mut first_conflict = None;
    let mut last_head = None;
    let mut since = Instant::now();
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
        // A snapshot might have paused our first attempt, which is not the other clients' fault.
        if first_conflict.get_or_insert_with(Instant::now).elapsed() >= timeout {
            let detail = format!(
                "register {number} is busy: other clients have written it for {timeout:?}; try \
                 again"
            );
            return Err(Problem::new(503, "busy", detail));
        }
        std::thread::sleep(Duration::from_micros(fastrand::u64(RETRY_DELAY_US)));
    }
}

/// Makes one attempt at a register write. Returns `true` if it succeeded, and `false` if the caller
/// should retry.
///
/// Only the final step, `publish`, is visible to readers. If an earlier step fails with an unknown
/// outcome, it is therefore safe to treat that like a conflict and retry.
fn execute(cluster: &Cluster, addr: u64, plan: &WritePlan) -> Result<bool, Error> {
    for step in [slice::from_ref(&plan.claim), &plan.stage] {
        match swap_all(cluster, addr, step) {
            Ok(true) => {}
            Err(error) if error.outcome() == Outcome::Fail => return Err(error),
            _ => return Ok(false),
        }
    }
    swap_all(cluster, addr, slice::from_ref(&plan.publish))
}

/// Sends compare-and-swaps for the block at `addr` as one batch, and returns whether they all
/// succeeded.
fn swap_all(cluster: &Cluster, addr: u64, swaps: &[CompareAndSwap]) -> Result<bool, Error> {
    let mut batch = cluster.batch();
    for CompareAndSwap { at, expected, new } in swaps {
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
