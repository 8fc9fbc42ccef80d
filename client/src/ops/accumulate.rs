//! Sums, minima and maxima that the servers compute in their memory.
//!
//! A call goes through rounds. In each round, each server gets one request, because its progress
//! record counts the parts of only one. [`crate::transport::pipeline`] repeats a request that a
//! restart has interrupted. This module waits for a server that is down before a round.

use std::time::Instant;

use mcomp_pager::mapped_address;
use mcomp_wire::{AccumulateOp, Accumulation, ElementType, Kind};

use crate::ops::plan::{Frame, Share, TransferPlan};
use crate::transport::pipeline::pause;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

impl Cluster {
    /// Combines the elements from each address on with those of its slice, which are little-endian.
    ///
    /// Each operand counts, also if ranges overlap, and in the given order. Each element changes
    /// atomically, the call does not. Up to 16,384 ranges and 1 MiB for each server take one round
    /// trip; with replicas, in up to 1,024 blocks. The slices must not lie in a mapping of the
    /// ranges.
    ///
    /// No operand counts twice. The call waits for [`Options::timeout`](crate::Options::timeout)
    /// while a server restarts, also after a kill, and then continues.
    ///
    /// ```no_run
    /// # use mcomp_client::{AccumulateOp, ElementType};
    /// # fn f(sums: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// let half = 0.5f64.to_le_bytes();
    /// sums.accumulate(AccumulateOp::Add, ElementType::F64, &[(0, &half), (64, &half), (0, &half)])?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Unaligned`], [`Error::Usage`]: an address or a length is not a multiple of the
    ///   element's size.
    /// - [`Error::Unknown`]: each operand has counted once or not at all.
    pub fn accumulate(
        &self,
        op: AccumulateOp,
        element: ElementType,
        ranges: &[(u64, &[u8])],
    ) -> Result<(), Error> {
        let lens = || {
            ranges
                .iter()
                .map(|(addr, operands)| (*addr, operands.len()))
        };
        self.check_mutable()?;
        check_elements(element, lens())?;
        let pinned = self.pin_epoch()?;
        let plan = pinned.retry_while_down(|| pinned.plan_buffers(lens()))?;
        pinned.accumulate_planned(Accumulation { op, element }, plan, ranges)
    }

    /// Like [`Cluster::accumulate`], for a run of `len` bytes at each offset. `operands` has the
    /// runs one after the other, as for [`Cluster::scatter`], and may lie in any mapping.
    pub fn accumulate_runs(
        &self,
        op: AccumulateOp,
        element: ElementType,
        offsets: &[u64],
        len: usize,
        operands: &[u8],
    ) -> Result<(), Error> {
        self.check_mutable()?;
        check_elements(element, offsets.iter().map(|offset| (*offset, len)))?;
        let pinned = self.pin_epoch()?;
        let plan = pinned.retry_while_down(|| pinned.plan_runs(offsets, len, operands.len()))?;
        let copy = mapped_address(operands.as_ptr()).map(|_| operands.to_vec());
        pinned.accumulate_planned(
            Accumulation { op, element },
            plan,
            &[(0, copy.as_deref().unwrap_or(operands))],
        )
    }

    fn accumulate_planned(
        &self,
        accumulation: Accumulation,
        plan: TransferPlan,
        buffers: &[(u64, &[u8])],
    ) -> Result<(), Error> {
        let request = |frame: &Frame<'_>| {
            let mut body = Vec::new();
            accumulation.emit(&frame.ranges(), &mut body);
            frame.append_data(buffers, &mut body);
            OutgoingRequest::from_bytes(0, Kind::Accumulate, body, 0, true)
        };
        self.in_rounds(Kind::Accumulate, plan, |round: &[Share<'_>]| {
            let shares = || {
                round
                    .iter()
                    .map(|(server, frames)| (*server, frames.iter().map(request)))
            };
            self.retry_while_down(|| self.call_many(shares(), &mut |_, _, _: &[u8]| Ok(())))
        })
    }

    /// Repeats a step until the timeout, as long as it has no effect because a server is down or
    /// starts.
    fn retry_while_down<T>(&self, step: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        let deadline = Instant::now() + self.pool(0).timeout();
        loop {
            match step() {
                Err(error) if error.is_transient() && pause(deadline, self.cancellation())? => {}
                result => return result,
            }
        }
    }
}

/// Rejects ranges that do not consist of whole, aligned elements.
fn check_elements(
    element: ElementType,
    ranges: impl Iterator<Item = (u64, usize)>,
) -> Result<(), Error> {
    let size = element.size();
    let mask = size - 1;
    for (addr, len) in ranges {
        if addr & mask != 0 {
            return Err(Error::Unaligned { addr, align: size });
        }
        if len as u64 & mask != 0 {
            return Err(Error::Usage(format!(
                "{len} bytes are not a whole number of {element} elements: use a multiple of {size}"
            )));
        }
    }
    Ok(())
}
