//! How much a resume can load into each server that takes its memory on demand.
//!
//! New arrays leave a wide margin of each machine's memory free. A resume goes down to the minimal
//! margin, because a job that had filled its machines must fit into them again. We only plan with
//! these numbers: the servers check their free memory again as they reserve it.

use std::collections::BTreeMap;

use mcomp_client::{Cluster, Error};
use mcomp_shm::{AREA_BYTES, Margin};
use mcomp_wire::Status;
use mcomp_wire::control::memory::{MemoryReport, no_room_when_empty, room_of_each};
use rangemap::RangeSet;

use crate::restore::reserve::within;

/// In how many steps we go from the wide margin to the minimal one.
const MARGIN_STEPS: u64 = 4;

/// The free memory of an empty cluster's machines.
pub(super) struct Room {
    k: u64,
    /// Each server's report, whose room leaves the wide margin.
    wide: Vec<MemoryReport>,
    /// The same with the minimal margin.
    minimal: Vec<MemoryReport>,
}

impl Room {
    /// Asks all servers. Returns `None` unless each of them knows a limit.
    pub(super) fn of(cluster: &Cluster) -> Result<Option<Room>, Error> {
        let mut wide = Vec::new();
        for server in 0..cluster.space().n() {
            match cluster.memory_report(server)? {
                Some(report) if report.limit_bytes > 0 => wide.push(report),
                _ => return Ok(None),
            }
        }
        let mut minimal = wide.clone();
        for report in &mut minimal {
            report.room_bytes = Margin::Minimal.room_in(report);
        }
        let k = cluster.space().k();
        Ok(Some(Room { k, wide, minimal }))
    }

    /// Whether each machine has memory for its part of these addresses, and for `headroom` more
    /// bytes on each of its servers that has a part.
    pub(super) fn holds(&self, addresses: &RangeSet<u64>, headroom: u64) -> bool {
        let mut by_machine = BTreeMap::<_, u64>::new();
        for (server, report) in (0_u64..).zip(&self.minimal) {
            let base = server * self.k;
            let areas: RangeSet<u64> = within(addresses, base..base + self.k)
                .map(|bytes| {
                    (bytes.start - base) / AREA_BYTES..(bytes.end - base).div_ceil(AREA_BYTES)
                })
                .collect();
            let count: u64 = areas.iter().map(|range| range.end - range.start).sum();
            let needed = by_machine
                .entry((&report.machine, &report.limit))
                .or_default();
            if count > 0 {
                *needed += count * AREA_BYTES + headroom;
            }
            if *needed > report.room_bytes {
                return false;
            }
        }
        true
    }

    /// Yields ever larger budgets, each with the bytes of every server. All machines give up their
    /// margins at the same rate, so that none is left without memory for its key tables.
    pub(super) fn budgets(&self) -> impl Iterator<Item = Vec<u64>> {
        let wide = room_of_each(&self.wide);
        let minimal = room_of_each(&self.minimal);
        (0..=MARGIN_STEPS).map(move |step| {
            let budget = |(wide, minimal): (&u64, &u64)| {
                let bytes = wide + minimal.saturating_sub(*wide) * step / MARGIN_STEPS;
                self.k.min(bytes - bytes % AREA_BYTES)
            };
            wide.iter().zip(&minimal).map(budget).collect()
        })
    }

    /// Builds the error for `bytes` that don't fit.
    pub(super) fn refusal(&self, bytes: u64) -> Error {
        Error::Metadata {
            status: Status::Full,
            message: no_room_when_empty(bytes, &self.minimal),
        }
    }
}
