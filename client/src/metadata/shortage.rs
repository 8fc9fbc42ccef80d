//! Places an allocation again after an on-demand server has found no memory for it.
//!
//! The allocator sees only addresses, of which such a server has plenty. Free memory changes all
//! the time, so it isn't in the metadata log. We ask the servers for it, but only after a failure,
//! so that other allocations cost no further round trip.

use std::sync::atomic::Ordering::Relaxed;

use mcomp_wire::control::ServerStatus;
use mcomp_wire::memory::{MemoryReport, no_room, room_of_each};
use mcomp_wire::meta::{Allocation, AllocationSpec, Command};
use mcomp_wire::timeouts::METADATA_REPLY_TIMEOUT;
use mcomp_wire::{BLOCK_SIZE, Kind, Space, Status, shares};

use super::Session;
use crate::{Cluster, Error};

/// Whether the servers have refused something for lack of room.
pub(super) fn is_full(error: &Error) -> bool {
    matches!(
        error,
        Error::Metadata {
            status: Status::Full,
            ..
        }
    )
}

impl Session {
    /// Handles the `error` of an allocation. If on-demand servers lacked room, we make one more
    /// attempt, where their memory is free.
    pub(super) fn retry_by_free_memory(
        &self,
        mut spec: AllocationSpec,
        error: Error,
    ) -> Result<Allocation, Error> {
        let cluster = self.cluster();
        let Error::Metadata {
            status: status @ (Status::Full | Status::ExceedsCluster),
            ..
        } = error
        else {
            return Err(error);
        };
        let Ok(Some(_)) = cluster.memory_report(cluster.metadata_pool().preferred.load(Relaxed))
        else {
            return Err(error);
        };
        let servers = Vec::from_iter(0..cluster.space().n());
        if status == Status::Full {
            let reclaimed = self
                .command(Command::Reclaim)
                .map_err(Error::of_unsent_request)?;
            cluster.await_freed(&servers, reclaimed.index);
        }
        // A server that doesn't answer gets no part.
        let mut reports = Vec::new();
        for server in servers {
            reports.push(
                cluster
                    .memory_report(server)
                    .ok()
                    .flatten()
                    .unwrap_or_default(),
            );
        }
        let is_placed_by_caller = !spec.flexible && !spec.parts.is_empty();
        if status == Status::Full && is_placed_by_caller {
            return self.allocate_once(spec);
        }
        if status == Status::Full
            && let Some(parts) = place(&spec, cluster.space(), &reports)
        {
            spec.parts = parts;
            return self.allocate_once(spec);
        }
        reports.retain(|report| *report != MemoryReport::default());
        Err(Error::Metadata {
            status,
            message: no_room(spec.size, &reports),
        })
    }
}

impl Cluster {
    /// Asks a server how much memory it has taken and can still get. Returns `None` if it has
    /// reserved all of its `k` bytes at its start.
    pub fn memory_report(&self, server: u32) -> Result<Option<MemoryReport>, Error> {
        self.listed_pool(server)?;
        let status: ServerStatus =
            self.call_outside_pool(server, Kind::Status, &[], METADATA_REPLY_TIMEOUT)?;
        Ok(status.memory)
    }
}

/// Chooses the server with the most room. If that isn't enough, or the caller wants several parts,
/// we divide a flexible allocation as evenly as the memory allows.
fn place(spec: &AllocationSpec, space: Space, reports: &[MemoryReport]) -> Option<Vec<(u32, u64)>> {
    let (server, emptiest) = (0..)
        .zip(reports)
        .max_by_key(|(_, report)| (report.room_bytes, report.free_bytes))?;
    // A small allocation can use the margin that the reported room leaves out.
    let fits_one_server = spec.size <= emptiest.room_bytes.max(mcomp_shm::AREA_BYTES);
    let can_divide = spec.flexible && spec.lease_ms.is_none() && spec.size > BLOCK_SIZE;
    if can_divide && (spec.parts.len() > 1 || !fits_one_server) {
        let room = Vec::from_iter(
            room_of_each(reports)
                .into_iter()
                .map(|bytes| bytes.min(space.k())),
        );
        if let Some(parts) = shares::even_parts(space, spec.size, &room) {
            return Some(parts);
        }
    }
    fits_one_server.then(|| vec![(server, spec.size)])
}
