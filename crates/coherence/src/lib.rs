//! Coherence of mapped memory between machines, as state machines without IO, clocks or threads.
//!
//! A block has one writer or many readers. Its home server ([`Home`]) knows the pagers that hold
//! it, and recalls it from them ([`Cache`]) before it allows a conflicting access. This is the
//! fixed distributed manager of Li and Hudak, "Memory coherence in shared virtual memory systems"
//! (1989), with leases for pagers that fail.
//!
//! A pager sends its messages in *exchanges*, one at a time. The reply to an exchange confirms all
//! of its messages. Messages of a connection arrive in order.
//!
//! # Example
//!
//! Programs on the machines of pagers A and B map block 7 of a home. At first, no pager holds it.
//!
//! | step | event | messages | holders afterwards |
//! |---|---|---|---|
//! | 1 | a program of A stores | A sends `Fetch(7, Write)`, and gets `Grant(7, Write)` with the bytes | A, *away* |
//! | 2 | a program of B loads | B sends `Fetch(7, Read)`, which waits; A gets `Recall(7, keeps Read)` | A, away |
//! | 3 | A stops the stores | A sends `Return(7, Read)` with the bytes, and `RecallAck` | A |
//! | 4 | the home serves B | B gets `Grant(7, Read)` with the bytes | A and B |
//! | 5 | a program of B stores | B sends `Fetch(7, Write)`, which waits; A gets `Recall(7, keeps None)` | A and B |
//! | 6 | A discards its copy | A sends `Return(7, None)` without bytes, and `RecallAck` | B |
//! | 7 | the home serves B | B gets `Grant(7, Write)` without bytes, because it has a copy | B, away |
//!
//! Between these steps, programs load and store without any message. While the block is away, the
//! bytes of the home are stale. So a client's read after step 7 pins the block, and waits until B
//! has answered `Recall(7, keeps Read)`.
//!
//! Suppose that the reply to the exchange of step 3 is lost. A connects again, and repeats its
//! `Return`. The home ignores the bytes, because A is no longer the writer.
//!
//! Suppose that B is cut off after step 7.
//!
//! | step | event | messages | holders afterwards |
//! |---|---|---|---|
//! | 8 | the lease of B is nearly over | B *stops*: it takes all pages from its programs, and saves the bytes of block 7 | B, away |
//! | 9 | the lease ends, so B is *expired* | the home *marks* block 7 as lost; a `Fetch(7, Read)` of A waits | B, away |
//! | 10 | B connects again | B sends `Return(7, None)` with the bytes, which clears the mark, and `Rejoin` | none |
//! | 11 | the home serves A | A gets `Grant(7, Read)` with the stores of B | A |
//!
//! If B never returns, the home *gives it up*. The mark stays then. A gets `Lost(7)`, and never the
//! bytes of step 3.
//!
//! # Rules
//!
//! 1. A pager answers a recall after it has taken the blocks from all of its programs.
//! 2. A server *pins* blocks before it uses them itself. A read recalls the writer, a write recalls
//!    all holders.
//! 3. A pager repeats what it gave until an exchange is confirmed, and does not ask for these
//!    blocks before.
//! 4. A home takes bytes only from the writer of a block.
//! 5. The holders of a block are stored in the segment before a grant leaves. They may include a
//!    pager that never got its grant, but they lack none. So a new connection or a new server needs
//!    no further steps.
//! 6. A home grants a pager no block that it has recalled from it, until the reply has come.
//! 7. The writable blocks of an expired pager are poisoned, and keep their holder. Only a write of
//!    a whole block takes one, at the instant when it clears the mark. The pager's messages wait
//!    meanwhile. Its copies are taken when a writer needs them. Taking any block makes the pager
//!    *overtaken*.
//! 8. For a cut, a home grants no stores, and recalls all live writers. Then each block has all
//!    stores, or a mark.
//! 9. A pager stops before its lease ends at a home. Crate `pager` has the clock for that.
//! 10. An expired pager fetches nothing, and keeps no right to store. Only `Rejoin` makes it live,
//!     after all its changes.
//! 11. A pager that has not stopped in time is in [`LeaseOverrun`]. It stops everywhere, and gives
//!     nothing to any home until each has said that it is not overtaken.
//! 12. A pager may *discard* blocks with their changes. It gives them without bytes, and does not
//!     ask for them before.
//!
//! `tests/sim/tests/mapping.rs` runs the state machines under all orders of events, and without
//! each rule.

mod cache;
mod home;
pub mod mutant;
mod overrun;

use std::ops::Range;

pub use cache::{Cache, Pages};
pub use home::{Blocks, Holders, Home, Need, PagerId, PinState};
pub use mcomp_mutant::mutant;
pub use overrun::LeaseOverrun;

/// A message that no correct peer sends. The receiver closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid message about mapped memory: {0}")]
pub struct Violation(pub &'static str);

/// Whether two ranges have a block in common.
pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    !common(one, other).is_empty()
}

/// Blocks that are in both ranges.
pub fn common(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// The first block of `blocks`, and those after it as long as `continues` is true.
pub fn range_while(blocks: &Range<u64>, mut continues: impl FnMut(u64) -> bool) -> Range<u64> {
    blocks.start
        ..(blocks.start + 1..blocks.end)
            .find(|block| !continues(*block))
            .unwrap_or(blocks.end)
}

/// `block`, and its neighbours in `within` on both sides as long as `continues` is true.
pub fn range_around(
    block: u64,
    within: &Range<u64>,
    mut continues: impl FnMut(u64) -> bool,
) -> Range<u64> {
    let start = (within.start..block)
        .rev()
        .find(|block| !continues(*block))
        .map_or(within.start, |block| block + 1);
    start..range_while(&(block..within.end), continues).end
}

/// Checks the blocks of a message about a memory of `count` blocks.
fn check_run(blocks: &Range<u64>, count: u64) -> Result<(), Violation> {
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
