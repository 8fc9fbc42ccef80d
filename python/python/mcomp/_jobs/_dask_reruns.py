"""Keeps Dask from repeating the writes of a finished task.

Dask assumes that tasks have no side effects. When a worker is lost, it recomputes the results that
were there, even after later steps of the job, whose work a repeated assignment would then undo.

A task that writes says so in its metadata, which the worker sends to the scheduler along with the
task's completion. If its result is None, our scheduler plugin replaces the task by that constant
whenever Dask wants to recompute it. Any other result has to be recomputed, so we can only warn if
that changes an array again.
"""

from __future__ import annotations

import asyncio
import pickle
import weakref
from concurrent import futures
from typing import Any

from dask.task_spec import DataNode
from distributed import Scheduler, SchedulerPlugin, Worker
from distributed.scheduler import TaskState

from mcomp._errors import RerunWarning

_WRITES = "mcomp.writes"
"""The key in a task's metadata. Its value names what a rerun must not change, or is empty."""

_REGISTER_SECONDS = 30

_registrations: weakref.WeakKeyDictionary[Worker, futures.Future[None]] = (
    weakref.WeakKeyDictionary()
)


def note_write(worker: Worker, key: Any, name: str, may_repeat: bool) -> None:
    """Implement `_tasks.note_write`. `key` is None unless we are in a task's own thread.

    zarr writes from threads of its own, for example. We then mark all running tasks, which is safe
    because Dask itself assumes that a task is as good as its result.
    """
    tasks = worker.state.all_running_tasks if key is None else {worker.state.tasks.get(key)}
    for task in tasks:
        if task is not None and not task.metadata.get(_WRITES):
            task.metadata[_WRITES] = "" if may_repeat or len(tasks) > 1 else repr(name)
    if tasks and worker not in _registrations:
        loop = worker.loop.asyncio_loop  # type: ignore[attr-defined]
        _registrations[worker] = asyncio.run_coroutine_threadsafe(_register(worker), loop)
        # Any other thread might be the one that runs the event loop.
        if key is not None:
            futures.wait([_registrations[worker]], _REGISTER_SECONDS)


async def _register(worker: Worker) -> None:
    """Install the plugin. The workers do that, because the Dask client need not use mcomp."""
    try:
        await worker.scheduler.register_scheduler_plugin(
            plugin=pickle.dumps(FinishedWrites()), name=FinishedWrites.name, idempotent=True
        )
    except Exception as error:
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
        tasks = scheduler.tasks
        self._finished = {key for key in tasks if _WRITES in (tasks[key].metadata or ())}
        # The original `run_spec` and dependencies of each task that is a constant at the moment.
        self._replaced: dict[TaskState, tuple[Any, list[TaskState]]] = {}
        self._latest_submission: str | None = None

    def restart(self, scheduler: Scheduler) -> None:
        self._finished.clear()
        self._replaced.clear()

    def update_graph(self, scheduler: Scheduler, *, stimulus_id: str, **_: Any) -> None:
        self._latest_submission = stimulus_id
        for task in [task for task in self._replaced if task.state == "released"]:
            self._restore(task)

    def transition(
        self, key: Any, start: str, finish: str, *_: Any, stimulus_id: str, **details: Any
    ) -> None:
        task = self._scheduler.tasks[key]
        if finish == "forgotten":
            self._finished.discard(key)
            self._replaced.pop(task, None)
            return
        if finish in ("memory", "erred", "released"):
            self._restore(task)
        if finish == "memory":
            self._note_result(task, (details.get("metadata") or {}).get(_WRITES))
        elif stimulus_id == self._latest_submission or stimulus_id.startswith("stimulus-retry"):
            # The program asks for this run. Only the ancestors of a retried task deserve a warning.
            if finish == "waiting" and (task.who_wants or stimulus_id == self._latest_submission):
                self._finished.discard(key)
        elif finish == "released" and (task.who_wants or task.waiters):
            self._replace(task)
        elif finish == "waiting":
            # Dask is about to recompute the dependencies that it has released.
            for dependency in task.dependencies:
                self._replace(dependency)

    def _replace(self, task: TaskState) -> None:
        """Make a released task a constant, if it has written and returned None.

        It also loses its dependencies, or else Dask would run those again for nothing.
        """
        is_eligible = task.key in self._finished and task.type == "NoneType"
        if not is_eligible or task.state != "released" or task in self._replaced:
            return
        self._replaced[task] = task.run_spec, list(task.dependencies)
        task.run_spec = DataNode(task.key, None)
        for dependency in task.dependencies:
            dependency.dependents.discard(task)
        task.dependencies.clear()

    def _restore(self, task: TaskState) -> None:
        """Undo `_replace`, so that the program can still submit or retry the real task."""
        if task not in self._replaced:
            return
        task.run_spec, dependencies = self._replaced.pop(task)
        for dependency in dependencies:
            if dependency.state == "forgotten":
                task.has_lost_dependencies = True
            else:
                task.add_dependency(dependency)

    def _note_result(self, task: TaskState, changed: str | None) -> None:
        if changed and task.key in self._finished:
            _warn_clients(
                self._scheduler,
                f"Dask needed the result of a finished task {task.prefix.name!r} and has run it "
                f"again, which has changed {changed} a second time: check that array. A task that "
                "returns None is not repeated when a worker is lost",
            )
        if changed is not None:
            self._finished.add(task.key)
