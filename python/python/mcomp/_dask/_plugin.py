"""A Dask scheduler plugin that runs each `Array.to_dask` task on the machine storing its chunk.

It has its own module because it needs `distributed`, which `to_dask` does not require.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from distributed import Scheduler, SchedulerPlugin
from distributed.core import Status

from mcomp._libraries import dask_internals

task_spec = dask_internals.import_task_spec()


class ChunkPlacement(SchedulerPlugin):
    """Makes each task that reads an array chunk prefer the machine that stores the chunk.

    We recognize such a task by an argument of type `source_type`, which is `_dask.ChunkSource`.
    """

    name = "mcomp-chunks"
    idempotent = True

    def __init__(self, source_type: type[Any]) -> None:
        self._source_type = source_type

    async def start(self, scheduler: Scheduler) -> None:
        """Remember the scheduler, which Dask does not pass to `transition`."""
        self._scheduler = scheduler

    def update_graph(self, scheduler: Scheduler, *, tasks: list[Any], **_: Any) -> None:
        """Set the preferred hosts of the chunk-reading tasks in a newly submitted graph.

        Dask calls this before it assigns any of the tasks to a worker.
        """
        for key in tasks:
            task: Any = scheduler.tasks[key]
            if task.state != "released" or task.dependencies:
                continue
            # Restrictions that the user has passed to `compute` take precedence.
            if task.host_restrictions or task.worker_restrictions or task.resource_restrictions:
                continue
            source = self._find_source(task.run_spec)
            # A graph that was built without a client has no hosts.
            if source is not None and source.hosts:
                task.host_restrictions = set(source.hosts)
                task.loose_restrictions = _MayRunElsewhere(scheduler, key, source.chunk_bytes)

    def transition(self, key: Any, start: str, finish: str, *_: Any, **__: Any) -> None:
        """Remove our host preference from a task for which Dask has found no running worker.

        When a new worker arrives, Dask offers it only the waiting tasks whose host restrictions it
        meets, even if those are just preferences. The task would therefore wait forever unless a
        worker started on its preferred machine.
        """
        if finish != "no-worker":
            return
        task: Any = self._scheduler.tasks[key]
        if isinstance(task.loose_restrictions, _MayRunElsewhere):
            task.host_restrictions = None

    def _find_source(self, node: Any) -> Any:
        """Return the first `ChunkSource` among a task's arguments, or None if there is none.

        The search is recursive, because Dask might have fused several tasks into one.
        """
        if isinstance(node, task_spec.DataNode):
            return node.value if isinstance(node.value, self._source_type) else None
        if not isinstance(node, task_spec.Task):
            return None
        for part in dask_internals.parts_of(node):
            source = self._find_source(part)
            if source is not None:
                return source
        return None


@dataclass
class _MayRunElsewhere:
    """A value for a task's `loose_restrictions` flag that is computed whenever Dask tests it.

    The flag lets a task run on other machines than its preferred one. Dask assumes that moving a
    task without dependencies costs nothing, so with a constant True, idle workers would steal our
    read tasks and pull their chunks across the network. With a constant False, idle workers could
    never help an overloaded one. So we allow a steal only if it saves more time than the transfer
    costs, as Dask does for tasks that depend on its own data.
    """

    scheduler: Scheduler
    key: Any
    chunk_bytes: int

    def __bool__(self) -> bool:
        worker = self.scheduler.tasks[self.key].processing_on
        if worker is None or worker.status != Status.running:
            # The task isn't assigned to a running worker, so Dask is scheduling it rather than
            # stealing it. We can safely let it run elsewhere, because Dask picks another machine
            # only if the preferred one has no worker.
            return True
        # Let another worker steal the task if the current worker's queue would take longer than
        # transferring the chunk plus running 1.5 average tasks.
        task_seconds = worker.occupancy / len(worker.processing)
        transfer_seconds = self.chunk_bytes / self.scheduler.bandwidth
        return bool(worker.occupancy > transfer_seconds + 1.5 * task_seconds)
