//! Batch operations that access many ranges or strided ranges.

use mcomp_wire::{AccumulateOp, Accumulation, ElementType, Pattern, Request, Source};

use super::{Batch, BatchOutcome};
use crate::Error;
use crate::ops::list::{Action, List};
use crate::ops::plan::TransferPlan;
use crate::ops::resumable::Progress;

impl<'a> Batch<'a> {
    /// Adds a read like [`Cluster::read_strided`](crate::Cluster::read_strided). Its result is
    /// [`BatchOutcome::Done`].
    pub fn read_strided(
        &mut self,
        starts: &[u64],
        pattern: &Pattern,
        into: &'a mut [u8],
    ) -> &mut Self {
        self.add_list(
            List::new(Action::Read, starts, pattern),
            into.len() as u64,
            into,
        )
    }

    /// Adds a write like [`Cluster::write_strided`](crate::Cluster::write_strided). The data is
    /// copied now.
    pub fn write_strided(
        &mut self,
        starts: &[u64],
        pattern: &Pattern,
        data: Source<'_>,
    ) -> &mut Self {
        self.add_list(
            List::new(Action::Write(data), starts, pattern),
            data.len(),
            &mut [],
        )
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
        self.add_list(List::new(action, starts, pattern), operands.len(), &mut [])
    }

    /// Adds an operation on `len` bytes in total.
    fn add_list(&mut self, list: List<'_>, len: u64, into: &'a mut [u8]) -> &mut Self {
        let plans = self.plan_pieces(list, len, &mut Progress::default());
        self.add_plans(plans, len, into)
    }

    /// Adds an accumulation that earlier attempts might have begun.
    pub(crate) fn add_resumable(&mut self, list: List<'_>, progress: &mut Progress) -> &mut Self {
        let len = list.starts.len() as u64 * list.row_len;
        let plans = self.plan_pieces(list, len, progress);
        self.add_plans(plans, len, &mut [])
    }

    fn add_plans(
        &mut self,
        plans: Result<Vec<TransferPlan<'_>>, Error>,
        len: u64,
        into: &'a mut [u8],
    ) -> &mut Self {
        let plans = match plans {
            Ok(plans) => plans,
            Err(error) => return self.add_failed(error),
        };
        let item = self.progress.add(BatchOutcome::Done, len, into);
        for plan in plans {
            self.add_plan(item, plan);
        }
        self
    }

    /// Plans all pieces up front, because an operation can't fail once it has parts in the batch.
    fn plan_pieces<'l>(
        &self,
        list: List<'l>,
        len: u64,
        progress: &mut Progress,
    ) -> Result<Vec<TransferPlan<'l>>, Error> {
        let handle = self.handles.usable()?;
        if !matches!(list.action, Action::Read) {
            handle.check_mutable()?;
        }
        list.check(handle, len)?;
        let plan = |index| handle.plan_piece(&list, list.piece(index), progress);
        (0..list.piece_count()).map(plan).collect()
    }

    /// Adds one request to the batch for each frame of a plan.
    pub(super) fn add_plan(&mut self, item: usize, mut plan: TransferPlan<'_>) {
        let action = plan.action;
        let is_replicated = self.handles.batch_cluster().replicas() > 1;
        if is_replicated && plan.is_long_list() {
            plan.sort_by_block();
        }
        for (server, planned_frames) in plan.shares() {
            for planned in planned_frames {
                let body = planned.body();
                let request = Request::parse(action.kind() as u8, &body);
                let request = request.expect("a plan keeps the protocol's limits");
                let frame = self.frames.frame_for(server, &request);
                let mut targets = 0;
                if let Action::Read = action {
                    let mut places = Vec::new();
                    planned.locate(|_, at, len| places.push(at..at + len));
                    targets = self.progress.add_targets(places);
                }
                frame.push_vectored(item, targets, planned.blocks as u32, &request);
                if let Some((index, generation)) = self.handles.selected() {
                    frame.set_handle_of_last(index, generation);
                }
                self.progress.expect_part();
            }
        }
        if let Action::Read = action {
            self.progress.add_repeats(item, plan.piece.repeats);
        }
    }
}
