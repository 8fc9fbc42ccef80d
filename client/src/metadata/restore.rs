//! Replacing all allocations by those of a snapshot, as a part of a restore.

use std::time::{Duration, SystemTime};

use mcomp_wire::meta::{Allocation, Command};
use mcomp_wire::{control, limits};

use super::Session;
use super::allocation::ZEROED_PER_SECOND;
use crate::{Cluster, Error};

/// Time without a heartbeat after which the servers give up the restore. Nothing is allocated until
/// then.
const TTL: Duration = Duration::from_secs(20);
/// Maximum bytes of allocations in one command. The rest of a control body is for the other fields.
const MAX_PART_BYTES: usize = limits::MAX_CONTROL - 1024;

/// Allocations that the servers have received and checked, but do not use yet.
///
/// Nothing can be allocated while it exists. Dropping it without [`AllocationRestore::commit`]
/// keeps the present allocations.
#[derive(Debug)]
pub struct AllocationRestore {
    session: Session,
    /// Number of commands sent.
    parts: u32,
    /// Lower bound for new fencing tokens and generations.
    above: u64,
}

impl Cluster {
    /// Sends the allocations of a snapshot to the servers. They take effect with
    /// [`AllocationRestore::commit`].
    ///
    /// The servers use addresses, sizes, names and labels. Owners and leases only decide the [owner
    /// after the restore](Allocation::owner_after_restore). After this call no server zeroes memory
    /// until the restore ends. Needs [`Role::Admin`], and cancels another restore that was not
    /// committed.
    ///
    /// [`Role::Admin`]: crate::Role::Admin
    pub fn restore_allocations(
        &self,
        allocations: Vec<Allocation>,
    ) -> Result<AllocationRestore, Error> {
        let mut restore = AllocationRestore {
            session: self.session_with_ttl(TTL)?,
            parts: 0,
            above: 0,
        };
        // Part 0 is empty and cancels an earlier restore.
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
        // After a loss of memory, the servers first zero all allocations of the log again.
        restore.await_all(index, Duration::from_secs(self.k() / ZEROED_PER_SECOND))?;
        Ok(restore)
    }
}

impl AllocationRestore {
    /// Replaces all allocations, ends every session, lease and lock, and waits until all servers
    /// have done so.
    ///
    /// The contents of the memory stay as they are. Returns the index of the entry in the metadata
    /// log.
    pub fn commit(mut self) -> Result<u64, Error> {
        let index = self.send(true, Vec::new())?;
        self.await_all(index, Duration::ZERO)?;
        Ok(index)
    }

    /// Makes new fencing tokens and generations greater than all that were ever issued for this
    /// memory.
    ///
    /// Needed if the snapshot comes from another cluster, or from an earlier incarnation of this
    /// one. The log that counted its tokens may be gone.
    pub fn raise_fences(&mut self) {
        self.above = fence_above_all();
    }

    /// Sends the next part, and returns its log index.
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
            cluster.await_revocations(server, index, cluster.pool(server).timeout() + zeroing)?;
        }
        Ok(())
    }
}

/// Returns a number above all fencing tokens that a cluster can have issued by now: 16 for each
/// millisecond since 1970.
///
/// Tokens are counted one by one, and no disk can commit 16,000 log entries a second for long.
fn fence_above_all() -> u64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    (since.as_millis() as u64 * 16).min(limits::MAX_SERIAL_GIVEN)
}
