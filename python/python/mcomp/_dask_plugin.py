"""The scheduler plugin that runs the tasks of `Array.to_dask` on the machines with their chunks.

It has its own module because it needs `distributed`, which `to_dask` does not require.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from dask.task_spec import DataNode, Task
from distributed import Scheduler, SchedulerPlugin
from distributed.core import Status


class ChunkPlacement(SchedulerPlugin):
    """Makes each task that contains a `source_type` (`_dask.ChunkSource`) prefer its hosts."""

    name = "mcomp-chunks"
    idempotent = True

    def __init__(self, source_type: type[Any]) -> None:
        self._source_type = source_type

    async def start(self, scheduler: Scheduler) -> None:
        """Remember the scheduler, which Dask does not pass to `transition`."""
        self._scheduler = scheduler

    def update_graph(self, scheduler: Scheduler, *, tasks: list[Any], **_: Any) -> None:
        """Place the reads of a new graph. Dask calls this before it assigns any of the tasks."""
        for key in tasks:
            task: Any = scheduler.tasks[key]
            if task.state != "released" or task.dependencies:
                continue
            # Restrictions that the user has passed to `compute` take precedence.
            if task.host_restrictions or task.worker_restrictions or task.resource_restrictions:
                continue
            source = self._find_source(task.run_spec)
            if source is not None:
                task.host_restrictions = set(source.hosts)
                task.loose_restrictions = _MayRunElsewhere(scheduler, key, source.chunk_bytes)

    def transition(self, key: Any, start: str, finish: str, *_: Any, **__: Any) -> None:
        """Drop the preference of a read that has found no running worker at all.

        When a worker arrives, Dask offers it only the waiting tasks whose restrictions it meets,
        even if those are loose. The read would wait forever if no worker came to its machine.
        """
        if finish != "no-worker":
            return
        task: Any = self._scheduler.tasks[key]
        if isinstance(task.loose_restrictions, _MayRunElsewhere):
            task.host_restrictions = None

    def _find_source(self, node: Any) -> Any:
        """Return the first chunk source in a task, which might be a fused one, or None."""
        if isinstance(node, DataNode):
            return node.value if isinstance(node.value, self._source_type) else None
        if not isinstance(node, Task):
            return None
        parts = node.args[0].values() if node.has_subgraph() else node.args
        for part in parts:
            source = self._find_source(part)
            if source is not None:
                return source
        return None


@dataclass
class _MayRunElsewhere:
    """A value for a task's `loose_restrictions` flag that is computed whenever Dask tests it.

    Dask thinks that a task without dependencies is free to move, so with a constant True, idle
    workers would steal reads and pull their chunks across the network. With a constant False, they
    could never help, however slow the tasks are. We apply the rule that Dask uses for its own data.
    """

    scheduler: Scheduler
    key: Any
    chunk_bytes: int

    def __bool__(self) -> bool:
        worker = self.scheduler.tasks[self.key].processing_on
        if worker is None or worker.status != Status.running:
            # Dask assigns a new task to another machine only if the preferred one has no worker.
            return True
        # A steal pays off if the worker's backlog exceeds the transfer plus one and a half tasks.
        task_seconds = worker.occupancy / len(worker.processing)
        transfer_seconds = self.chunk_bytes / self.scheduler.bandwidth
        return bool(worker.occupancy > transfer_seconds + 1.5 * task_seconds)
