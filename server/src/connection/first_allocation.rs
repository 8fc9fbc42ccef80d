//! Keeps a cluster's first allocation from erasing data that was written by plain address.
//!
//! The allocator knows nothing about such data, and zeroes whatever it hands out. So until a server
//! has seen an allocation, it asks all servers for a written block before it submits one, and
//! rejects the command if there is such a block. From then on, unallocated memory belongs to the
//! allocator, and the check costs one atomic load.
//!
//! Unlike the check before a server's removal, this one closes no memory and waits for no absent
//! server, because allocations have to work without them. It therefore misses a write that races
//! with it, and data whose servers are all unreachable.
//!
//! The metadata doesn't record whether there ever was an allocation, so servers go by the log
//! entries that they have applied since their start. If the table is empty and all of them restart
//! from a compacted log, as after a change of the cluster's size, they check again. So does a
//! new cluster that has loaded a snapshot without allocations. That can only refuse an allocation.

use std::ops::Range;
use std::thread;
use std::time::Duration;

use mcomp_net::CallError;
use mcomp_shm::MemoryState;
use mcomp_wire::control::PlainData;
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{BLOCK_SIZE, Kind, Status};

use crate::context::ServerContext;
use crate::memory::RequestError;

/// A server that hasn't completed our handshake within this time counts as unreachable.
const CONNECT_TIMEOUT: Timeout = Timeout::from_secs(1);
/// How long a reachable server may take to reply. It might have to read all of its memory.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

impl ServerContext {
    /// Fails if an allocation would be the cluster's first, and a server has data that it could
    /// erase.
    pub(super) fn check_first_allocation(&self) -> Result<(), RequestError> {
        let fences = &self.metadata.fences;
        if fences.has_had_allocation() {
            return Ok(());
        }
        // A job's workers all begin at once. Taking turns spares all but the first few the check.
        let _turn = self.first_allocation.lock();
        if fences.has_had_allocation() {
            return Ok(());
        }
        let replies = self.ask_all_for_plain_data()?;
        if replies.contains(&PlainData::Unprotected) {
            return Ok(());
        }
        let ranges = replies.into_iter().filter_map(|reply| match reply {
            PlainData::Within(range) => Some(range),
            _ => None,
        });
        let Some(Range { start, end }) = ranges.min_by_key(|range| range.start) else {
            return Ok(());
        };
        let len = end - start;
        let message = format!(
            "the cluster's first allocation could erase data that was written by plain address, \
             first within the {len} bytes at {start}: copy what you need and clear them with \
             `mcomp fill {start} {len} 0`, or allocate first and write to the allocation"
        );
        Err(RequestError::new(Status::Invalid, message))
    }

    /// Returns the replies of all reachable servers, including this one.
    fn ask_all_for_plain_data(&self) -> Result<Vec<PlainData>, RequestError> {
        let others = self.connector.book.processes(self.connector.disk());
        thread::scope(|scope| {
            let mut calls = Vec::new();
            for (server, address) in &others {
                let ask = move || self.ask_for_plain_data(*server, address);
                calls.push((thread::Builder::new().spawn_scoped(scope, ask), ask));
            }
            let mut replies = vec![self.plain_data()];
            for (thread, ask) in calls {
                let reply = match thread {
                    Ok(thread) => thread.join().expect("a call doesn't panic"),
                    Err(_) => ask(),
                };
                replies.extend(reply?);
            }
            Ok(replies)
        })
    }

    /// Returns `None` if the server is unreachable, or has an older release.
    fn ask_for_plain_data(
        &self,
        server: u32,
        address: &str,
    ) -> Result<Option<PlainData>, RequestError> {
        let Ok(mut connection) = self.connector.open(address, server, CONNECT_TIMEOUT.get()) else {
            return Ok(None);
        };
        let reply = connection
            .set_request_timeout(SCAN_TIMEOUT)
            .map_err(CallError::from)
            .and_then(|()| connection.call(Kind::PlainData, &()));
        // BUSY makes the client try again, which it does because nothing was submitted.
        let failed = |reason: &dyn std::fmt::Display| {
            let message = format!("cannot ask server {server} for its data: {reason}: try again");
            RequestError::new(Status::Busy, message)
        };
        match reply {
            Ok(PlainData::Within(range)) if range.is_empty() => Err(failed(&"an empty range")),
            Ok(reply) => Ok(Some(reply)),
            Err(CallError::Rejected {
                status: Status::UnknownKind,
                ..
            }) => Ok(None),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Returns our reply to PLAIN_DATA.
    pub(super) fn plain_data(&self) -> PlainData {
        let fences = &self.metadata.fences;
        let mut blocks = None;
        if !fences.has_had_allocation() && self.serves_memory() {
            blocks = self.written_blocks();
        }
        // What we have found might belong to an allocation that was made during the scan.
        if fences.has_had_allocation() {
            return PlainData::Unprotected;
        }
        match blocks {
            Some(blocks) => PlainData::Within(blocks.start * BLOCK_SIZE..blocks.end * BLOCK_SIZE),
            None => PlainData::Absent,
        }
    }

    /// Whether the segment's contents count, so that `mcomp fill` could clear them. That excludes
    /// the copy that a move or a removal leaves behind.
    fn serves_memory(&self) -> bool {
        self.segment.memory_state() == MemoryState::Accepted
            && !self.segment.is_restoring()
            && !self.is_removed
            && self.moves.check_not_gone().is_ok()
    }

    /// Returns cluster-wide block numbers that begin and end with a written block. They don't span
    /// a gap in memory on demand, because filling that would take memory.
    fn written_blocks(&self) -> Option<Range<u64>> {
        let segment = &self.segment;
        let per_server = self.space.k() / BLOCK_SIZE;
        let blocks_of = |home: u32| u64::from(home) * per_server..u64::from(home + 1) * per_server;
        if let Some(replicas) = &self.replicas {
            if segment.bytes_used() == 0 {
                return None;
            }
            let placement = replicas.placement();
            return (0..self.space.n())
                .filter(|home| placement.replica_of(self.id, *home).is_some())
                .find_map(|home| trim(blocks_of(home), |block| replicas.is_written(block)));
        }
        if !segment.has_plain_use() {
            return None;
        }
        // A mapping's stores don't always mark their blocks as changed while it lasts.
        let mapped = self.pager.as_ref()?.mapped_by_address();
        let is_written = |block| {
            let is_mapped = mapped.iter().any(|blocks| blocks.contains(&block));
            segment.is_written(block) || (is_mapped && !segment.is_zero(block))
        };
        let found = segment
            .reserved_ranges(0..segment.blocks())
            .find_map(|blocks| trim(blocks, is_written))?;
        let first = blocks_of(self.id).start;
        Some(first + found.start..first + found.end)
    }
}

/// Shortens `blocks` at both ends, to its first and last written block.
fn trim(mut blocks: Range<u64>, is_written: impl Fn(u64) -> bool) -> Option<Range<u64>> {
    let first = blocks.find(|block| is_written(*block))?;
    let last = blocks.rfind(|block| is_written(*block)).unwrap_or(first);
    Some(first..last + 1)
}
