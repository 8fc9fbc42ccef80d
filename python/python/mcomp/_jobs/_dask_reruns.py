"""Keeps Dask from repeating the writes of a finished task.

Dask assumes that tasks have no side effects. When a worker is lost, it recomputes the results that
were there, even after later steps of the job, whose work a repeated assignment would then undo.

A task that writes says so in its metadata, which the worker sends to the scheduler along with the
task's completion. If its result is None, our scheduler plugin replaces the task by that constant.
Any other result has to be recomputed, so we can only warn if that changes an array again.

The constant keeps the task's dependencies, although Dask then recomputes them for nothing. The
workers remember those edges too, and would wait forever for one that we had removed.
"""

from __future__ import annotations

import asyncio
import pickle
import weakref
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass
from typing import Any

from distributed import Scheduler, SchedulerPlugin, Worker, WorkerPlugin
from distributed.core import Status
from distributed.scheduler import TaskState

from mcomp._errors import RerunWarning
from mcomp._libraries import dask_internals

task_spec = dask_internals.import_task_spec()

_WRITES = "mcomp.writes"
"""The key in a task's metadata. Its value says what harm a rerun has done, or is empty."""

_REGISTER_SECONDS = 30

_registered: weakref.WeakSet[Worker] = weakref.WeakSet()


def note_write(worker: Worker, key: Any, name: str | None, may_repeat: bool) -> None:
    """Implement `_tasks.note_write`. `key` is None unless we are in a task's own thread.

    `name` is None if we only know that the worker has a writable mapping.

    zarr writes from threads of its own, for example. We then mark all running tasks, which is safe
    because Dask itself assumes that tasks are pure, and can be replaced by their results.
    """
    tasks = worker.state.all_running_tasks if key is None else {worker.state.tasks.get(key)}
    is_certain = name is not None and len(tasks) == 1
    array = "a mapped array" if name is None else repr(name)
    harm = f"{'has' if is_certain else 'might have'} changed {array}"
    for task in filter(None, tasks):
        known = task.metadata.setdefault(_WRITES, "")
        # A certain harm replaces a suspected one.
        if not may_repeat and (is_certain or not known):
            task.metadata[_WRITES] = harm
    if tasks and worker not in _registered:
        loop = worker.loop.asyncio_loop  # type: ignore[attr-defined]
        _registered.add(worker)
        registration = asyncio.run_coroutine_threadsafe(_register(worker), loop)
        # Any other thread might be the one that runs the event loop, so waiting there could
        # deadlock.
        if key is not None:
            futures.wait([registration], _REGISTER_SECONDS)


def note_mapping(worker: Worker, might_store: Callable[[], bool]) -> None:
    """Implement `_tasks.note_mapping` for one worker."""

    def install() -> None:
        worker.plugins.setdefault("mcomp-mappings", _MappingWatcher(worker, might_store))
        note_write(worker, None, None, may_repeat=False)

    worker.loop.add_callback(install)


@dataclass
class _MappingWatcher(WorkerPlugin):
    """Marks each task that starts while its worker has a writable mapping."""

    worker: Worker
    might_store: Callable[[], bool]

    def transition(self, key: Any, start: str, finish: str, **_: Any) -> None:
        if finish == "executing" and self.might_store():
            note_write(self.worker, None, None, may_repeat=False)


async def _register(worker: Worker) -> None:
    """Install the plugin. The workers do that, because the Dask client need not use mcomp."""
    try:
        await worker.scheduler.register_scheduler_plugin(
            plugin=pickle.dumps(FinishedWrites()), name=FinishedWrites.name, idempotent=True
        )
    except OSError:
        # The worker is closing, or has lost its connection. Its next write tries again.
        _registered.discard(worker)
    except Exception as error:
        if worker.status in (Status.closing, Status.closed):
            return
        _warn_clients(
            worker,
            f"Dask's scheduler did not accept mcomp's plugin ({error!r}), so it will repeat the "
            "writes of finished tasks if a worker is lost: install mcomp for the scheduler",
        )


def _warn_clients(sender: Worker | Scheduler, message: str) -> None:
    """Send the same event as `distributed.warn`, which only works within a task."""
    event = {"message": pickle.dumps(message), "category": pickle.dumps(RerunWarning)}
    sender.log_event("warn", event)


class FinishedWrites(SchedulerPlugin):
    """Watches the tasks that have written through mcomp and finished."""

    name = "mcomp-finished-writes"

    async def start(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        # The original `run_spec` of each such task, by key.
        self._finished: dict[Any, Any] = {}
        self._latest_submission: str | None = None
        for task in scheduler.tasks.values():
            self._note_result(task, task.metadata)

    def restart(self, scheduler: Scheduler) -> None:
        self._finished.clear()

    def update_graph(self, scheduler: Scheduler, *, stimulus_id: str, **_: Any) -> None:
        self._latest_submission = stimulus_id

    def transition(
        self, key: Any, start: str, finish: str, *_: Any, stimulus_id: str, **details: Any
    ) -> None:
        task = self._scheduler.tasks[key]
        if finish == "memory":
            self._note_result(task, details.get("metadata"))
        elif finish == "forgotten":
            self._finished.pop(key, None)
        elif finish == "waiting" and key in self._finished:
            # If the program itself submits or retries the task, it wants the writes again. It might
            # not expect that of a retried task's ancestors, though, so those still cause a warning.
            is_retry = stimulus_id.startswith(dask_internals.RETRY_STIMULUS)
            if stimulus_id == self._latest_submission or (is_retry and task.who_wants):
                task.run_spec = self._finished.pop(key)
            elif is_retry:
                task.run_spec = self._finished[key]

    def _note_result(self, task: TaskState, metadata: dict[str, Any] | None) -> None:
        harm = (metadata or {}).get(_WRITES)
        if harm is None:
            return
        if harm and task.key in self._finished:
            _warn_clients(
                self._scheduler,
                f"Dask needed the result of a finished task {task.prefix.name!r} and has run it "
                f"again, which {harm} a second time: check that array. A task whose "
                "whole result is None is not repeated when a worker is lost",
            )
        self._finished.setdefault(task.key, task.run_spec)
        if task.type == "NoneType":
            task.run_spec = task_spec.DataNode(task.key, None)
