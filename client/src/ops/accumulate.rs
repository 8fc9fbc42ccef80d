//! Accumulation: element-wise sums, minima and maxima that the servers compute in place.

use mcomp_wire::{AccumulateOp, Accumulation, ElementType, Pattern, Source};

use crate::ops::plan::{Action, TransferPlan};
use crate::ops::vectored::unmapped;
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
    /// The call takes one round trip. With replication, a round trip with many ranges is limited to
    /// 16,384 of them, 1 MiB and 1,024 blocks per server.
    ///
    /// No operand is ever applied twice, even if a server is killed during the call.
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
        let sources: Vec<Source<'_>> = ranges.iter().map(|(_, data)| (*data).into()).collect();
        let action = Action::Accumulate(Accumulation { op, element }, &sources);
        self.accumulate_planned(action, &Pattern::CONTIGUOUS, |plan, cluster| {
            plan.add_buffers(
                cluster,
                ranges.iter().map(|(addr, data)| (*addr, data.len())),
            )
        })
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
        let accumulation = Accumulation { op, element };
        let pattern = &Pattern::CONTIGUOUS;
        self.accumulate_equal_ranges(accumulation, offsets, pattern, len as u64, operands.into())
    }

    /// Like [`Cluster::accumulate_runs`], but for the elements that `pattern` selects at each of
    /// the `starts`, as in [`Cluster::write_strided`]. The pattern's run and strides must be
    /// multiples of the element size.
    pub fn accumulate_strided(
        &self,
        op: AccumulateOp,
        element: ElementType,
        starts: &[u64],
        pattern: &Pattern,
        operands: Source<'_>,
    ) -> Result<(), Error> {
        let accumulation = Accumulation { op, element };
        self.accumulate_equal_ranges(
            accumulation,
            starts,
            pattern,
            pattern.selected_len(),
            operands,
        )
    }

    fn accumulate_equal_ranges(
        &self,
        accumulation: Accumulation,
        starts: &[u64],
        pattern: &Pattern,
        len: u64,
        operands: Source<'_>,
    ) -> Result<(), Error> {
        let mut copy = Vec::new();
        let action = Action::Accumulate(accumulation, &[unmapped(operands, &mut copy)]);
        self.accumulate_planned(action, pattern, |plan, cluster| {
            plan.add_equal_ranges(cluster, starts, len, operands.len())
        })
    }

    /// Executes an accumulation whose ranges `add_ranges` adds to an empty plan.
    fn accumulate_planned(
        &self,
        action: Action<'_>,
        pattern: &Pattern,
        add_ranges: impl Fn(&mut TransferPlan<'_>, &Cluster) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.check_mutable()?;
        let pinned = self.pin_epoch()?;
        let mut plan = pinned.new_plan(action, pattern);
        add_ranges(&mut plan, &pinned)?;
        pinned.send_planned(plan, |shares| pinned.send_changes(shares))
    }
}
