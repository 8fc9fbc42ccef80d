"""Keeps Dask from repeating the writes of a finished task.

Dask assumes that tasks have no side effects. When a worker is lost, it recomputes the results that
were there, even after later steps of the job, whose work a repeated assignment would then undo.

A task that writes says so in its metadata, which the worker sends to the scheduler along with the
task's completion. If its result is None, our scheduler plugin replaces the task by that constant.
Any other result has to be recomputed, so we can only warn if that changes an array again.
"""

from __future__ import annotations

import pickle
import weakref
from typing import Any

import distributed
from dask.task_spec import DataNode
from distributed import Scheduler, SchedulerPlugin, Worker
from distributed.utils import sync

from mcomp._errors import RerunWarning

_WRITES = "mcomp.writes"
"""The key in a task's metadata. Its value names what a rerun must not change, or is empty."""

_REGISTER_SECONDS = 30

_registered: weakref.WeakSet[Worker] = weakref.WeakSet()


def note_write(worker: Worker, key: Any, name: str, may_repeat: bool) -> None:
    """Implement `_tasks.note_write` for the task with this key."""
    if worker not in _registered:
        _register(worker)
        _registered.add(worker)
    task = worker.state.tasks.get(key)
    if task is not None and not task.metadata.get(_WRITES):
        task.metadata[_WRITES] = "" if may_repeat else repr(name)


def _register(worker: Worker) -> None:
    """Install the plugin. The workers do that, because the Dask client need not use mcomp."""
    try:
        sync(
            worker.loop,
            worker.scheduler.register_scheduler_plugin,
            plugin=pickle.dumps(FinishedWrites()),
            name=FinishedWrites.name,
            idempotent=True,
            callback_timeout=_REGISTER_SECONDS,
        )
    except Exception as error:
        distributed.warn(
            f"Dask's scheduler did not accept mcomp's plugin ({error!r}), so it will repeat the "
            "writes of finished tasks if a worker is lost: install mcomp for the scheduler",
            RerunWarning,
        )


class FinishedWrites(SchedulerPlugin):
    """Watches the tasks that have written through mcomp and finished."""

    name = "mcomp-finished-writes"

    async def start(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        # The original `run_spec` of each such task, by key.
        self._finished: dict[Any, Any] = {}
        self._latest_submission: str | None = None

    def restart(self, scheduler: Scheduler) -> None:
        self._finished.clear()

    def update_graph(self, scheduler: Scheduler, *, stimulus_id: str, **_: Any) -> None:
        self._latest_submission = stimulus_id

    def transition(
        self, key: Any, start: str, finish: str, *_: Any, stimulus_id: str, **details: Any
    ) -> None:
        if finish == "memory" and _WRITES in (details.get("metadata") or ()):
            task = self._scheduler.tasks[key]
            changed = details["metadata"][_WRITES]
            if key in self._finished and changed:
                self._warn(task.prefix.name, changed)
            self._finished.setdefault(key, task.run_spec)
            if task.type == "NoneType":
                task.run_spec = DataNode(key, None)
        elif finish == "waiting" and key in self._finished:
            # If the program itself submits or retries the task, it wants the writes again.
            task = self._scheduler.tasks[key]
            is_retried = stimulus_id.startswith("stimulus-retry") and task.who_wants
            if stimulus_id == self._latest_submission or is_retried:
                task.run_spec = self._finished.pop(key)
        elif finish == "forgotten":
            self._finished.pop(key, None)

    def _warn(self, function: str, changed: str) -> None:
        message = (
            f"Dask has lost the result of a finished task {function!r} and run it again, which has "
            f"changed {changed} a second time: check that array. To prevent this, let tasks that "
            "write return None, or release their futures before the next step"
        )
        # Clients show this event as a warning. It is what `distributed.warn` sends.
        event = {"message": pickle.dumps(message), "category": pickle.dumps(RerunWarning)}
        self._scheduler.log_event("warn", event)
