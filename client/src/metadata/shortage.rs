//! Places an allocation again after an on-demand server has found no memory for it.
//!
//! The allocator sees only addresses, of which such a server has plenty. Free memory changes all
//! the time, so it isn't in the metadata log. We ask the servers for it, but only after a failure,
//! so that creating an array normally costs no further round trip.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mcomp_shm::{AREA_BYTES, Margin};
use mcomp_wire::control::ServerStatus;
use mcomp_wire::control::memory::{MemoryReport, Rounded, no_room, room_of_each};
use mcomp_wire::meta::{Allocation, AllocationSpec, Command, SpaceReport, is_ephemeral};
use mcomp_wire::timeouts::METADATA_REPLY_TIMEOUT;
use mcomp_wire::{BLOCK_SIZE, Kind, Space, Status, shares};

use super::Session;
use crate::{Cluster, Error};

/// The server and the size of each part of an allocation.
type Parts = Vec<(u32, u64)>;

/// How often we place an allocation by the free memory, which other programs can take before we do.
const ATTEMPTS: u32 = 2;

/// Whether the servers have refused something for lack of room.
pub(super) fn is_full(error: &Error) -> bool {
    error.is_metadata(Status::Full)
}

impl Session {
    /// Implements [`Session::allocate`] for on-demand servers.
    pub(super) fn allocate_by_free_memory(
        &self,
        spec: &AllocationSpec,
    ) -> Result<Allocation, Error> {
        // A large allocation that would outlive us looks first. Otherwise a snapshot might save it
        // just before it is refused, and would then be too large to resume from.
        let is_draft = is_ephemeral(&spec.labels) && spec.size <= self.cluster().space().size();
        if is_draft || spec.size <= AREA_BYTES {
            match self.allocate_once(spec.clone()) {
                Err(error) if is_full(&error) => {}
                result => return result,
            }
        }
        let mut attempt = 1;
        loop {
            let is_last = attempt == ATTEMPTS;
            let parts = self
                .choose_parts(spec, is_last)
                .map_err(Error::of_unsent_request)?;
            match self.allocate_once(AllocationSpec {
                parts,
                ..spec.clone()
            }) {
                Err(error) if is_full(&error) && !is_last => attempt += 1,
                result => return result,
            }
        }
    }

    /// Places an allocation by the servers' reports. We revoke soft references if `reclaims` is
    /// set, or if their memory would help.
    fn choose_parts(&self, spec: &AllocationSpec, reclaims: bool) -> Result<Parts, Error> {
        let cluster = self.cluster();
        let space = cluster.space();
        // The reports must reflect all frees so far, including that of our last attempt.
        let command = if reclaims {
            Command::Reclaim
        } else {
            Command::KeepAlive
        };
        cluster.await_freed(&Vec::from_iter(0..space.n()), self.command(command)?.index);
        let ask_all = || cluster.memory_reports(METADATA_REPLY_TIMEOUT.get());
        let reports = cluster.outages().retry(ask_all)?;
        let mut usage = cluster.address_report(cluster.pool(0).timeout())?;
        let free = Vec::from_iter(usage.servers.iter().map(|(free, _)| *free));
        // If only addresses are short, the allocator can reclaim some, or else has the right error.
        for addresses in [free, vec![space.k(); reports.len()]] {
            if let Some(parts) = place(spec, space, &reports, &addresses) {
                return Ok(parts);
            }
        }
        // A server that is away might have room when it returns.
        if let Some(away) = reports
            .iter()
            .position(|report| *report == MemoryReport::default())
            && cluster.outages().waits()
            && cluster.await_memory_report(away as u32)?.is_some()
        {
            return self.choose_parts(spec, reclaims);
        }
        limit_to_memory(&mut usage, &reports);
        if !reclaims && usage.retained > 0 && spec.size <= usage.size - usage.allocated {
            return self.choose_parts(spec, true);
        }
        let room = room_of_each(&reports)
            .into_iter()
            .fold(0, u64::saturating_add);
        if spec.size > space.size() && spec.size <= room {
            let message = format!(
                "no memory for {}: the servers have only {} of addresses: raise `ulimit -v` and \
                 `ulimit -f`, or start the cluster with a larger size",
                Rounded(spec.size),
                Rounded(space.size())
            );
            return Err(Error::Metadata {
                status: Status::Full,
                message,
            });
        }
        let mut relevant = Vec::new();
        for (server, report) in (0..).zip(reports) {
            let is_named = spec.parts.iter().any(|(named, _)| *named == server);
            if (is_named || !has_fixed_parts(spec)) && report != MemoryReport::default() {
                relevant.push(report);
            }
        }
        Err(Error::Metadata {
            status: Status::Full,
            message: no_room(spec.size, &relevant),
        })
    }
}

impl Cluster {
    /// Whether the servers take their memory on demand. Only valid after a metadata request.
    pub(crate) fn is_on_demand(&self) -> bool {
        self.metadata_pool().is_on_demand.load(Relaxed)
    }

    /// Whether an allocation's machine has the memory for growing it in place to `size` bytes. We
    /// must ask first, because shrinking it again would invalidate its handles.
    pub(super) fn has_memory_to_grow(
        &self,
        allocation: &Allocation,
        size: u64,
    ) -> Result<bool, Error> {
        if !self.is_on_demand() || size <= allocation.capacity {
            return Ok(true);
        }
        let report = self.await_memory_report((allocation.addr / self.k()) as u32)?;
        Ok(report.is_none_or(|report| size - allocation.capacity <= report.room_bytes))
    }

    /// Fails if the machines lack the memory for a child's large parts. We must ask first, because
    /// a child can't be freed alone, and a resume would have to reserve all of it.
    pub(super) fn check_memory_for_child(&self, spec: &AllocationSpec) -> Result<(), Error> {
        if !self.is_on_demand() {
            return Ok(());
        }
        let mut by_machine = BTreeMap::<_, u64>::new();
        for &(server, bytes) in spec.parts.iter().filter(|(_, bytes)| *bytes > AREA_BYTES) {
            let Some(mut report) = self.await_memory_report(server)? else {
                continue;
            };
            report.room_bytes = Margin::Narrow.room_in(&report);
            let machine = (report.machine.clone(), report.limit.clone());
            let needed = by_machine.entry(machine).or_default();
            *needed = needed.saturating_add(bytes);
            if report.limit_bytes > 0 && *needed > report.room_bytes {
                return Err(Error::Metadata {
                    status: Status::Full,
                    message: no_room(*needed, &[report]),
                });
            }
        }
        Ok(())
    }

    /// Asks a server how much memory it has taken and can still get. Returns `None` if it has
    /// reserved all of its `k` bytes at its start.
    #[doc(hidden)]
    pub fn memory_report(&self, server: u32) -> Result<Option<MemoryReport>, Error> {
        self.memory_report_within(server, METADATA_REPLY_TIMEOUT.get())
    }

    /// Like [`Cluster::memory_report`], but waits for a server that is away.
    fn await_memory_report(&self, server: u32) -> Result<Option<MemoryReport>, Error> {
        self.outages().retry(|| self.memory_report(server))
    }

    fn memory_report_within(
        &self,
        server: u32,
        timeout: Duration,
    ) -> Result<Option<MemoryReport>, Error> {
        self.listed_pool(server)?;
        let status: ServerStatus = self.call_outside_pool(server, Kind::Status, &[], timeout)?;
        Ok(status.memory)
    }

    /// Like [`Cluster::memory_report`], for all servers. One that doesn't answer has no room. We
    /// fail only if none answers.
    pub(super) fn memory_reports(&self, timeout: Duration) -> Result<Vec<MemoryReport>, Error> {
        let n = self.space().n();
        let mut reports = vec![MemoryReport::default(); n as usize];
        let mut failures = 0;
        for server in 0..n {
            match self.memory_report_within(server, timeout) {
                Ok(report) => reports[server as usize] = report.unwrap_or_default(),
                Err(error @ Error::Cancelled(_)) => return Err(error),
                Err(error) if failures + 1 == n => return Err(error),
                Err(_) => failures += 1,
            }
        }
        Ok(reports)
    }
}

/// Reduces the free addresses in `space` to those for which the servers can get memory.
pub(super) fn limit_to_memory(space: &mut SpaceReport, reports: &[MemoryReport]) {
    let mut total_free = 0;
    for ((free, largest), room) in space.servers.iter_mut().zip(room_of_each(reports)) {
        *free = (room - room % AREA_BYTES).min(*free);
        *largest = (*free).min(*largest);
        total_free += *free;
    }
    let most_room = reports
        .iter()
        .map(|report| report.room_bytes)
        .max()
        .unwrap_or(0);
    space.largest_free = space.largest_free.min(most_room).min(total_free);
    space.size = space.allocated + space.retained + total_free;
}

fn has_fixed_parts(spec: &AllocationSpec) -> bool {
    !spec.flexible && !spec.parts.is_empty()
}

/// Chooses a server for all of an allocation: one that has the free `addresses`, on the machine
/// with the most room, and there the one that holds the least.
fn emptiest(spec: &AllocationSpec, reports: &[MemoryReport], addresses: &[u64]) -> Option<u32> {
    let allowed = (0..)
        .zip(reports.iter().zip(addresses))
        .filter(|(server, (_, free))| !spec.avoid.contains(server) && spec.size <= **free)
        .map(|(server, (report, _))| (server, report));
    let (_, best) = allowed
        .clone()
        .max_by_key(|(_, report)| (report.room_bytes, report.free_bytes))?;
    let (server, _) = allowed
        .filter(|(_, report)| report.machine == best.machine && report.limit == best.limit)
        .min_by_key(|(_, report)| (report.room_bytes < spec.size, report.reserved_bytes))?;
    Some(server)
}

/// Returns parts that fit the reported memory and each server's free `addresses`. We prefer the
/// requested ones, then a single server, and then a division that is as even as the memory allows.
fn place(
    spec: &AllocationSpec,
    space: Space,
    reports: &[MemoryReport],
    addresses: &[u64],
) -> Option<Parts> {
    let shared_room = room_of_each(reports);
    let can_divide = spec.flexible && spec.lease_ms.is_none() && spec.size > BLOCK_SIZE;
    // The other programs on a machine keep changing their memory, so we first try to leave slack.
    for eighths in [7, 8] {
        let usable = |server: u32, room: u64| {
            let free = addresses.get(server as usize).copied().unwrap_or(0);
            room.min(free) / BLOCK_SIZE * eighths / 8 * BLOCK_SIZE
        };
        let fits = |&(server, bytes): &(u32, u64)| match reports.get(server as usize) {
            // A small part can use the margin that the reported room leaves out.
            Some(report) if *report != MemoryReport::default() => {
                bytes <= usable(server, report.room_bytes) || (bytes <= AREA_BYTES && eighths == 8)
            }
            // The allocation itself reports a server that is down or doesn't exist.
            _ => has_fixed_parts(spec),
        };
        let room = Vec::from_iter(
            (0..)
                .zip(&shared_room)
                .map(|(server, room)| usable(server, *room)),
        );
        let fits_together = has_fixed_parts(spec) || spec.size <= room.iter().sum();
        if !spec.parts.is_empty() && spec.parts.iter().all(fits) && fits_together {
            return Some(spec.parts.clone());
        }
        if has_fixed_parts(spec) {
            continue;
        }
        let whole = emptiest(spec, reports, addresses)
            .map(|server| (server, spec.size))
            .filter(fits);
        if can_divide
            && (spec.parts.len() > 1 || whole.is_none())
            && spec.size <= space.size()
            && let Some(parts) = shares::even_parts(space, spec.size, &room)
        {
            return Some(parts);
        }
        if let Some(whole) = whole {
            return Some(vec![whole]);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Places a flexible allocation on machines with this much room. All sizes are in MiB.
    fn placed(size: u64, room: [u64; 3]) -> Option<Parts> {
        let reports = [0, 1, 2].map(|machine| MemoryReport {
            machine: machine.to_string(),
            room_bytes: room[machine] << 20,
            ..MemoryReport::default()
        });
        let spec = AllocationSpec {
            size: size << 20,
            flexible: true,
            ..AllocationSpec::default()
        };
        let parts = place(
            &spec,
            Space::new(1 << 40, 3).unwrap(),
            &reports,
            &[1 << 40; 3],
        )?;
        Some(
            parts
                .into_iter()
                .map(|(server, bytes)| (server, bytes >> 20))
                .collect(),
        )
    }

    #[test]
    fn an_allocation_goes_where_the_memory_is() {
        assert_eq!(placed(600, [80, 800, 80]).unwrap(), [(1, 600)]);
        assert_eq!(
            placed(900, [800; 3]).unwrap(),
            [(0, 300), (1, 300), (2, 300)]
        );
        assert_eq!(
            placed(900, [80, 800, 800]).unwrap(),
            [(0, 66), (1, 417), (2, 417)]
        );
        assert_eq!(
            placed(2400, [800; 3]).unwrap(),
            [(0, 800), (1, 800), (2, 800)]
        );
        assert_eq!(placed(2401, [800; 3]), None);
    }
}
