//! Accumulation: element-wise sums, minima and maxima that the servers compute in place.
//!
//! An addition is not idempotent, so a server counts the finished parts of each accumulation in a
//! *progress record*. The record lives in shared memory and survives a crash, which lets
//! [`crate::transport::pipeline`] resend an interrupted request without applying any part twice.
//!
//! A session's progress record only covers its latest request. A large call therefore proceeds in
//! rounds, with one request per server in each round. If a server is down when a round starts, we
//! wait for it to come back.

use std::time::Instant;

use mcomp_pager::mapped_address;
use mcomp_wire::{AccumulateOp, Accumulation, ElementType, Kind};

use crate::ops::plan::{Frame, Share, TransferPlan};
use crate::transport::pipeline::pause;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

impl Cluster {
    /// Combines values into memory element by element, for example by adding them. Each entry of
    /// `ranges` is a start address and the little-endian operands for the consecutive elements
    /// there.
    ///
    /// The operands are applied in order, and all of them take effect even if ranges overlap. Each
    /// element is updated atomically, but the call as a whole is not atomic. The operands must not
    /// lie in a [`Mapping`](crate::Mapping) of the memory that is being updated.
    ///
    /// One round trip can carry up to 16,384 ranges and 1 MiB per server. With replication, it is
    /// also limited to 1,024 blocks per server.
    ///
    /// No operand is ever applied twice. If a server restarts, even after being killed, the call
    /// waits up to [`Options::timeout`](crate::Options::timeout) and then continues where it left
    /// off.
    ///
    /// ```no_run
    /// # use mcomp_client::{AccumulateOp, ElementType};
    /// # fn f(sums: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// let half = 0.5f64.to_le_bytes();
    /// sums.accumulate(
    ///     AccumulateOp::Add,
    ///     ElementType::F64,
    ///     &[(0, &half), (64, &half), (0, &half)],
    /// )?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::Unaligned`]: an address is not a multiple of the element size.
    /// - [`Error::Usage`]: a length is not a multiple of the element size.
    /// - [`Error::Unknown`]: each operand was applied either once or not at all.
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

    /// Like [`Cluster::accumulate`], but for ranges that all have the same length: `len` bytes at
    /// each of the `offsets`.
    ///
    /// `operands` holds the operands of all ranges back to back, as in [`Cluster::scatter`]. It can
    /// lie in a [`Mapping`](crate::Mapping), even one of the memory that is being updated.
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
        let plan =
            pinned.retry_while_down(|| pinned.plan_equal_ranges(offsets, len, operands.len()))?;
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

    /// Retries `step` until the timeout, as long as it fails without any effect and for a temporary
    /// reason, such as a server that is down or still starting.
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

/// Checks that each range, given as an address and a length, consists of whole, aligned elements.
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
