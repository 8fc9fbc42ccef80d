//! Batch operations that access many ranges or strided ranges.

use mcomp_wire::{AccumulateOp, Accumulation, ElementType, Pattern, Request, Source};

use super::{Batch, BatchOutcome};
use crate::ops::plan::{Action, Part};

impl<'a> Batch<'a> {
    /// Adds a read like [`Cluster::read_strided`](crate::Cluster::read_strided). Its result is
    /// [`BatchOutcome::Done`].
    pub fn read_strided(
        &mut self,
        starts: &[u64],
        pattern: &Pattern,
        into: &'a mut [u8],
    ) -> &mut Self {
        self.add_planned(Action::Read, starts, pattern, into.len() as u64, into)
    }

    /// Adds a write like [`Cluster::write_strided`](crate::Cluster::write_strided). The data is
    /// copied now.
    pub fn write_strided(
        &mut self,
        starts: &[u64],
        pattern: &Pattern,
        data: Source<'_>,
    ) -> &mut Self {
        self.add_planned(Action::Write(data), starts, pattern, data.len(), &mut [])
    }

    /// Adds an accumulation like
    /// [`Cluster::accumulate_strided`](crate::Cluster::accumulate_strided). The operands are copied
    /// now.
    pub fn accumulate_strided(
        &mut self,
        op: AccumulateOp,
        element: ElementType,
        starts: &[u64],
        pattern: &Pattern,
        operands: Source<'_>,
    ) -> &mut Self {
        let action = Action::Accumulate(Accumulation { op, element }, operands);
        self.add_planned(action, starts, pattern, operands.len(), &mut [])
    }

    /// Adds an operation on `len` bytes in total, by building a transfer plan and adding one
    /// request to the batch for each frame of that plan.
    fn add_planned(
        &mut self,
        action: Action<'_>,
        starts: &[u64],
        pattern: &Pattern,
        len: u64,
        into: &'a mut [u8],
    ) -> &mut Self {
        let planned = self.handles.usable().and_then(|handle| {
            if !matches!(action, Action::Read) {
                handle.check_mutable()?;
            }
            let mut plan = handle.new_plan(action, pattern);
            plan.add_equal_ranges(handle, starts, pattern.selected_len(), len)?;
            Ok(plan)
        });
        let mut plan = match planned {
            Ok(plan) => plan,
            Err(error) => return self.add_failed(error),
        };
        let is_replicated = self.handles.batch_cluster().replicas() > 1;
        if is_replicated && plan.is_long_list() {
            plan.sort_by_block();
        }
        let item = self.progress.add(BatchOutcome::Done, len, into);
        for (server, planned_frames) in plan.shares() {
            for planned in planned_frames {
                let body = planned.body();
                let request = Request::parse(action.kind() as u8, &body);
                let request = request.expect("a plan keeps the protocol's limits");
                let frame = self.frames.frame_for(server, &request);
                let mut targets = 0;
                if let Action::Read = action {
                    targets = self
                        .progress
                        .add_targets(planned.parts.iter().map(Part::bytes));
                }
                frame.push_vectored(item, targets, planned.blocks as u32, &request);
                if let Some((index, generation)) = self.handles.selected() {
                    frame.set_handle_of_last(index, generation);
                }
                self.progress.expect_part();
            }
        }
        self
    }
}
