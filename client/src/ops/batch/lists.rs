//! Reads ranges of many allocations in one round trip, for Python's tables with fields and parts.

use mcomp_wire::Pattern;

use super::{Batch, BatchOutcome};
use crate::ops::list::Action;
use crate::ops::plan::TransferPlan;
use crate::{Cluster, Error};

/// Like the arguments of [`Cluster::gather_ranges`], but each range names its allocation.
#[derive(Debug)]
pub struct RangeList<'a> {
    /// The allocations.
    pub handles: Vec<&'a Cluster>,
    /// For each range, the index of its allocation in `handles`.
    pub sources: &'a [u64],
    /// For each range, its offset in that allocation.
    pub offsets: &'a [u64],
    /// For each range, its length in bytes.
    pub lengths: &'a [u64],
    /// Receives the ranges back to back. It must not lie in a mapping.
    pub into: &'a mut [u8],
}

/// Reads all lists in one batch. An allocation of another client than the first one, or with
/// another fencing token, can't join that batch, and takes its own round trip.
///
/// # Errors
///
/// Returns [`Error::Usage`] if a list's fields don't fit each other. After any error, the contents
/// of the buffers are unspecified.
pub fn gather_lists(lists: Vec<RangeList<'_>>) -> Result<(), Error> {
    let Some(&first) = lists.iter().find_map(|list| list.handles.first()) else {
        return Ok(());
    };
    let mut planned = Vec::new();
    for list in lists {
        let mut reads = Vec::new();
        for (&handle, mut plan) in list.handles.iter().zip(list.plans()?) {
            if first.check_same_client(handle).is_ok() && first.fence() == handle.fence() {
                reads.push((handle, plan));
                continue;
            }
            let reconnect_epoch = handle.reconnect_epoch()?;
            if handle.read_from_segments(&mut plan, list.into)? {
                handle.send_plan(&mut plan, list.into, &mut || ())?;
            }
            handle.check_epoch(reconnect_epoch)?;
        }
        let into = list.into;
        planned.push(PlannedList { reads, into });
    }
    let direct_servers = choose_direct_servers(first, &planned);
    let mut batch = first.batch();
    for list in planned {
        batch.add_planned_list(list, &direct_servers)?;
    }
    if batch.is_empty() {
        return Ok(());
    }
    for outcome in batch.run() {
        outcome?;
    }
    Ok(())
}

/// The reads of one list that can join the batch, each with the handle of its allocation.
struct PlannedList<'a> {
    reads: Vec<(&'a Cluster, TransferPlan<'static>)>,
    into: &'a mut [u8],
}

/// Returns the servers from whose shared memory we read directly.
///
/// All allocations would share one request to a server, so direct reads save that round trip only
/// once. We therefore weigh it against the page faults of all of them together.
fn choose_direct_servers(client: &Cluster, lists: &[PlannedList<'_>]) -> Vec<u32> {
    let reads = lists.iter().flat_map(|list| &list.reads);
    let plans = reads.map(|(_, plan)| plan);
    let server_count = plans.clone().map(|plan| plan.parts.len()).max();
    let mut direct_servers = Vec::new();
    for server in 0..server_count.unwrap_or(0) as u32 {
        let involved = plans.clone().filter(|plan| plan.involves(server));
        let ranges = involved.flat_map(|plan| plan.footprint(server));
        let is_involved = ranges.clone().next().is_some();
        if is_involved && client.admits_direct_read(server, ranges) {
            direct_servers.push(server);
        }
    }
    direct_servers
}

impl<'a> Batch<'a> {
    /// Reads what we can from the memory of `direct_servers`, and adds one item for the rest.
    fn add_planned_list(
        &mut self,
        list: PlannedList<'a>,
        direct_servers: &[u32],
    ) -> Result<(), Error> {
        let mut remaining = Vec::new();
        for (handle, mut plan) in list.reads {
            let reconnect_epoch = handle.reconnect_epoch()?;
            for &server in direct_servers {
                if plan.involves(server) {
                    handle.read_from_segment(server, &mut plan, list.into)?;
                }
            }
            if plan.has_parts() {
                remaining.push((handle, plan));
            }
            handle.check_epoch(reconnect_epoch)?;
        }
        if remaining.is_empty() {
            return Ok(());
        }
        let len = list.into.len() as u64;
        let item = self.progress.add(BatchOutcome::Done, len, list.into);
        for (handle, plan) in remaining {
            self.on(handle).handles.usable()?;
            self.add_plan(item, plan);
        }
        Ok(())
    }
}

impl RangeList<'_> {
    /// Checks the ranges, and returns a plan for each allocation.
    fn plans(&self) -> Result<Vec<TransferPlan<'static>>, Error> {
        let count = self.sources.len();
        let total: u128 = self.lengths.iter().copied().map(u128::from).sum();
        let is_known = |source: &u64| *source < self.handles.len() as u64;
        let fits = self.offsets.len() == count
            && self.lengths.len() == count
            && total == self.into.len() as u128
            && self.sources.iter().all(is_known);
        if !fits {
            return Err(Error::Usage(format!(
                "{count} ranges of {total} bytes in all don't fit their offsets, their \
                 allocations or a buffer of {} bytes",
                self.into.len()
            )));
        }
        let mut plans = Vec::new();
        for handle in &self.handles {
            plans.push(handle.new_plan(Action::Read, &Pattern::CONTIGUOUS));
        }
        let mut at = 0;
        for (index, &len) in self.lengths.iter().enumerate() {
            let source = self.sources[index] as usize;
            plans[source].add(self.handles[source], self.offsets[index], len, at)?;
            at += len;
        }
        Ok(plans)
    }
}
