//! Coherence of mapped memory between machines, as two state machines without IO, clocks or threads.
//!
//! A block has one writer or many readers. Its home server ([`Home`]) knows the pagers that hold it, and recalls it
//! from them ([`Cache`]) before it allows a conflicting access. This is the fixed distributed manager of Li and Hudak,
//! "Memory coherence in shared virtual memory systems" (1989), with leases for pagers that fail.
//!
//! A pager sends its messages in *exchanges*, one at a time. The reply to an exchange confirms all of its messages.
//! Messages of a connection arrive in order.
//!
//! # Rules
//!
//! 1. A pager answers a recall after it has taken the blocks from all of its programs.
//! 2. A server *pins* blocks before it uses them itself. A read recalls the writer, a write recalls all holders.
//! 3. A pager repeats what it gave until an exchange is confirmed, and does not ask for these blocks before.
//! 4. A home takes bytes only from the writer of a block.
//! 5. The holders of a block are stored in the segment before a grant leaves. They may include a pager that never got
//!    its grant, but they lack none. So a new connection or a new server needs no further steps.
//! 6. A home grants a pager no block that it has recalled from it, until the answer has come.
//! 7. A block whose writer has expired is lost. Its older bytes are never served in silence.
//! 8. For a cut, a home grants no stores, and recalls all writers. Then its segment has all bytes.
//!
//! Crate `pager` adds the rules about time:
//!
//! 9. Programs lose their mappings before the lease of their pager ends at a home.
//! 10. A pager that was suspended beyond a lease gives nothing to any home: its programs may have loaded old bytes.
//!
//! `tests/sim/tests/mapping.rs` runs both state machines under all orders of events, and without each rule.

mod cache;
mod home;
pub mod mutant;

use std::ops::Range;

pub use cache::{Cache, Pages};
pub use home::{Blocks, Holders, Home, PagerId};

/// A message that no correct peer sends. The receiver closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid message about mapped memory: {0}")]
pub struct Violation(pub &'static str);

/// Whether two ranges have a block in common.
pub fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

/// The first block of `blocks`, and those after it as long as `continues` is true.
pub fn run_while(blocks: &Range<u64>, mut continues: impl FnMut(u64) -> bool) -> Range<u64> {
    blocks.start..(blocks.start + 1..blocks.end).find(|block| !continues(*block)).unwrap_or(blocks.end)
}

/// Checks the blocks of a message about a memory of `count` blocks.
fn check_run(blocks: &Range<u64>, count: u64) -> Result<(), Violation> {
    let is_inside = blocks.start < blocks.end && blocks.end <= count;
    let is_valid = is_inside && blocks.end - blocks.start <= mcomp_wire::limits::MAX_PAGER_BLOCKS;
    if is_valid { Ok(()) } else { Err(Violation("no blocks, too many, or blocks outside of the memory")) }
}
