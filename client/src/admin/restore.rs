//! Replaces all allocations in the metadata with those from a snapshot, as one step of a restore.

use std::time::{Duration, SystemTime};

use mcomp_wire::control::AwaitApplied;
use mcomp_wire::meta::{Allocation, Command};
use mcomp_wire::{control, limits};

use super::Admin;
use crate::metadata::ZEROED_PER_SECOND;
use crate::{Error, Session};

/// Time to live of the session in which we restore a snapshot's allocations. If we stop sending
/// heartbeats, the servers abort the restore after this long, and nobody can allocate until then.
const TTL: Duration = Duration::from_secs(20);
/// Maximum encoded size of the allocations in one command. It leaves room in the control message
/// for the other fields.
const MAX_PART_BYTES: usize = limits::MAX_CONTROL - 1024;

/// A snapshot's allocations that the servers have received and validated, but not yet put into
/// effect.
///
/// Nobody can allocate while this value exists. Dropping it without calling
/// [`AllocationRestore::commit`] keeps the current allocations.
#[derive(Debug)]
pub struct AllocationRestore {
    session: Session,
    /// How many commands we have sent, which is also the number of the next part.
    parts: u32,
    /// Fencing tokens and generations (allocation IDs) that are issued after the restore must be
    /// greater than this.
    above: u64,
}

impl Admin<'_> {
    /// Sends a snapshot's allocations to the servers. They take effect with
    /// [`AllocationRestore::commit`].
    ///
    /// The servers restore each allocation's address, size, name and labels. Its owner and lease
    /// only determine the [owner after the restore](Allocation::owner_after_restore). Once this
    /// call returns, no server zeroes memory until the restore has finished, so it is safe to write
    /// the snapshot's contents.
    ///
    /// Requires [`Role::Admin`]. Cancels any other restore that hasn't been committed.
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn restore_allocations(
        &self,
        allocations: Vec<Allocation>,
    ) -> Result<AllocationRestore, Error> {
        let mut restore = AllocationRestore {
            session: self.cluster.session_with_ttl(TTL)?,
            parts: 0,
            above: 0,
        };
        // We send the allocations in numbered parts. Part 0 is empty, and cancels any earlier
        // restore that wasn't committed.
        let mut index = restore.send(false, Vec::new())?;
        let mut part = Vec::new();
        let mut bytes = 0;
        for allocation in allocations {
            let allocation_bytes = control::encode(&allocation).len();
            if bytes + allocation_bytes > MAX_PART_BYTES {
                index = restore.send(false, std::mem::take(&mut part))?;
                bytes = 0;
            }
            bytes += allocation_bytes;
            part.push(allocation);
        }
        if !part.is_empty() {
            index = restore.send(false, part)?;
        }
        // Allow extra time: a server that has lost its memory first zeroes every allocation in the
        // log again.
        let mut bytes = self.cluster.k();
        if let Ok(Some(report)) = self.cluster.memory_report(0) {
            bytes = report.reserved_bytes;
        }
        restore.await_all(index, Duration::from_secs(bytes / ZEROED_PER_SECOND))?;
        Ok(restore)
    }
}

impl AllocationRestore {
    /// Replaces all allocations, terminates every session, lease and lock, and waits until all
    /// servers have applied the change.
    ///
    /// The contents of the memory are not touched. Returns the index of the commit in the metadata
    /// log.
    pub fn commit(mut self) -> Result<u64, Error> {
        let index = self.send(true, Vec::new())?;
        self.await_all(index, Duration::ZERO)?;
        Ok(index)
    }

    /// Makes future fencing tokens and generations (allocation IDs) greater than any that were ever
    /// issued for this memory.
    ///
    /// Call this if the snapshot comes from a different cluster, or from an earlier incarnation of
    /// this one. The log that tracked the old tokens might no longer exist, so this cluster could
    /// otherwise issue them again.
    pub fn raise_fences(&mut self) {
        self.above = fence_above_all();
    }

    /// Sends the next batch of allocations, and returns the log index of its command. `last`
    /// commits the restore.
    fn send(&mut self, last: bool, allocations: Vec<Allocation>) -> Result<u64, Error> {
        let command = Command::ReplaceAllocations {
            part: self.parts,
            last,
            above: self.above,
            allocations,
        };
        let reply = self.session.command(command)?;
        self.parts += 1;
        Ok(reply.index)
    }

    fn await_all(&self, index: u64, zeroing: Duration) -> Result<(), Error> {
        let cluster = self.session.cluster();
        for server in 0..cluster.space().n() {
            let request = AwaitApplied {
                index,
                home: None,
                within: None,
            };
            cluster.await_revocations(server, request, cluster.pool(server).timeout() + zeroing)?;
        }
        Ok(())
    }
}

/// Returns a number that is greater than any fencing token that a cluster can have issued so far:
/// 16 times the milliseconds since 1970.
///
/// Tokens are issued consecutively, through the metadata log. We assume that a cluster averages
/// fewer than 16,000 of them per second, so that they never catch up with this clock.
fn fence_above_all() -> u64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    (since.as_millis() as u64 * 16).min(limits::MAX_SERIAL_GIVEN)
}
