//! Keeps mapped memory coherent between machines. The protocol is written as state machines without
//! IO, clocks or threads; the `pager` crate connects them to sockets and page tables.
//!
//! Every 4 KiB block has a *home*: the server whose segment stores it. On other machines, a *pager*
//! process caches blocks for the programs that map them. A block has either one writer or any
//! number of readers. The home ([`Home`]) tracks which pagers hold each block, and *recalls* the
//! block from them ([`Cache`]) before it allows a conflicting access. A recall either invalidates
//! the pager's copy or downgrades it to read-only. This is the fixed distributed manager of Li and
//! Hudak, "Memory coherence in shared virtual memory systems" (1989), extended with leases so that
//! a failed pager can't block the others forever.
//!
//! A pager sends its messages in batches called *exchanges*, with at most one in flight. The home's
//! reply confirms the whole batch. Messages on a connection arrive in order.
//!
//! # Example
//!
//! Programs on the machines of pagers A and B map block 7. Initially, no pager holds it.
//!
//! | step | event | messages | holders afterwards |
//! |---|---|---|---|
//! | 1 | a program on A stores | A sends `Fetch(7, Write)` and receives `Grant(7, Write)` with the bytes | A, exclusively |
//! | 2 | a program on B loads | B sends `Fetch(7, Read)`, which waits; A receives `Recall(7, keeps Read)` | A, exclusively |
//! | 3 | A write-protects the page | A sends `Return(7, Read)` with the bytes, then `RecallAck` | A |
//! | 4 | the home serves B | B receives `Grant(7, Read)` with the bytes | A and B |
//! | 5 | a program on B stores | B sends `Fetch(7, Write)`, which waits; A receives `Recall(7, keeps None)` | A and B |
//! | 6 | A invalidates its copy | A sends `Return(7, None)` without bytes, then `RecallAck` | B |
//! | 7 | the home serves B | B receives `Grant(7, Write)` without bytes, because it already has a copy | B, exclusively |
//!
//! Between these steps, programs load and store without sending any message. While a pager holds
//! the block exclusively, the home's own copy is stale. If a client sends a read request after step
//! 7, the server therefore *pins* (reserves) the block and waits until B has answered
//! `Recall(7, keeps Read)`.
//!
//! If the reply to step 3 is lost, A reconnects and resends its `Return`. The home ignores the
//! bytes because A is no longer the writer, which makes resending idempotent.
//!
//! Now suppose that B loses its network after step 7.
//!
//! | step | event | messages | holders afterwards |
//! |---|---|---|---|
//! | 8 | B's lease is about to expire | B *suspends access*: it unmaps all pages from its programs and saves the dirty block 7 | B, exclusively |
//! | 9 | the lease expires | the home *poisons* block 7; a `Fetch(7, Read)` from A waits | B, exclusively |
//! | 10 | B reconnects | B sends `Return(7, None)` with the bytes, which clears the poison, then `Rejoin` | none |
//! | 11 | the home serves A | A receives `Grant(7, Read)` with B's stores | A |
//!
//! If B never comes back, the home eventually *expels* it and the block stays poisoned. A then
//! receives `Lost(7)`, never the stale bytes from step 3.
//!
//! # Rules
//!
//! 1. A pager acknowledges a recall only after all its programs have lost the recalled access.
//! 2. The server pins blocks before it uses them itself. A pin for reading recalls the writer, and
//!    a pin for writing recalls all holders.
//! 3. A pager resends returned blocks until the home confirms the exchange, and doesn't fetch them
//!    again in the meantime.
//! 4. The home accepts a block's bytes only from its current writer.
//! 5. The home records the new holder in the segment before it sends a grant. The recorded holders
//!    can include a pager that never received its grant, but never miss a real holder. A reconnect
//!    or a server restart therefore needs no reconciliation.
//! 6. The home doesn't grant a block to a pager that has yet to acknowledge a recall of that block.
//! 7. When a pager's lease expires, its writable blocks are poisoned but it remains their holder.
//!    It loses such a block only if a request overwrites the whole block, at the instant that this
//!    write clears the poison; the pager's messages are deferred during the write. It loses its
//!    read-only copies whenever a writer needs them. Taking any block from an expired pager *breaks
//!    its lease*.
//! 8. During a snapshot cut, the home grants no write access and recalls all live writers. Every
//!    block is then either up to date or poisoned.
//! 9. A pager suspends access before its lease expires at the home. The `pager` crate keeps that
//!    time.
//! 10. An expired pager can't fetch blocks or keep write access. It becomes live again only by
//!     sending `Rejoin`, after it has returned all dirty blocks.
//! 11. A pager that failed to suspend access in time has a [`LeaseOverrun`]. It suspends access to
//!     all homes and returns nothing until every home has confirmed that its lease is unbroken.
//! 12. A pager can *discard* blocks, including dirty ones. It returns them without bytes, and
//!     doesn't fetch them again until it has done so.
//!
//! `tests/sim/tests/mapping.rs` checks the state machines under every order of events, and shows
//! that the check fails when any one rule is broken.

mod cache;
mod home;
pub mod mutant;
mod overrun;

use std::ops::Range;

pub use cache::{Cache, Pages};
pub use home::{Blocks, Holders, Home, Need, PagerId, PinState};
pub use mcomp_mutant::mutant;
pub use overrun::LeaseOverrun;

/// A protocol violation: a message that no correct peer would send. The receiver closes the
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid message about mapped memory: {0}")]
pub struct Violation(pub &'static str);

/// Whether two ranges have a block in common.
pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    !common(one, other).is_empty()
}

/// Returns the intersection of two block ranges, which may be empty.
pub fn common(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// Returns the longest prefix of `blocks` for which `continues` is true. The first block is always
/// included, without being tested.
pub fn range_while(blocks: &Range<u64>, mut continues: impl FnMut(u64) -> bool) -> Range<u64> {
    for block in blocks.start + 1..blocks.end {
        if !continues(block) {
            return blocks.start..block;
        }
    }
    blocks.clone()
}

/// Grows a range from `block` in both directions while `continues` is true, staying inside
/// `within`.
pub fn range_around(
    block: u64,
    within: &Range<u64>,
    mut continues: impl FnMut(u64) -> bool,
) -> Range<u64> {
    let mut start = block.max(within.start);
    while start > within.start && continues(start - 1) {
        start -= 1;
    }
    start..range_while(&(block..within.end), continues).end
}

/// Checks that a block range from a peer is non-empty, fits in one message, and lies inside a
/// memory of `count` blocks.
fn check_range(blocks: &Range<u64>, count: u64) -> Result<(), Violation> {
    let is_inside = blocks.start < blocks.end && blocks.end <= count;
    let is_valid = is_inside && blocks.end - blocks.start <= mcomp_wire::limits::MAX_PAGER_BLOCKS;
    if is_valid {
        Ok(())
    } else {
        Err(Violation(
            "no blocks, too many, or blocks outside of the memory",
        ))
    }
}
