"""Keeps Dask from repeating the writes of a finished task.

Dask assumes that tasks have no side effects. When a worker is lost, it recomputes the results that
were there, even after later steps of the job, whose work a repeated assignment would then undo.

A task that writes says so in its metadata, which the worker sends to the scheduler along with the
task's completion. If the result is small, our worker plugin adds that too, and our scheduler plugin
replaces the task by a constant. A larger result has to be recomputed. The scheduler plugin then
wraps the task in `_run_again`, under which a write raises unless it is safe to repeat.

The constant keeps the task's dependencies, although Dask then recomputes them for nothing. The
workers remember those edges too, and would wait forever for one that we had removed.
"""

from __future__ import annotations

import asyncio
import io
import pickle
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

import cloudpickle
from distributed import Scheduler, SchedulerPlugin, Worker, WorkerPlugin
from distributed.core import Status
from distributed.scheduler import TaskState

from mcomp._errors import Error, make
from mcomp._libraries import dask_internals

task_spec = dask_internals.import_task_spec()

_WRITES = "mcomp.writes"
"""The key in the metadata of a task that might have written."""

_MAPS = "mcomp.maps"
"""The key in the metadata of a task that might have stored to a mapping."""

_RESULT = "mcomp.result"
"""The key in a writing task's metadata for its pickled result, which is None if it is too large."""

_MAX_RESULT_BYTES = 100 << 10
"""Up to this size, Ray also keeps a result with the task's caller, and so never recomputes it."""

_REGISTER_SECONDS = 30

_registrations: weakref.WeakKeyDictionary[Worker, futures.Future[str | None]] = (
    weakref.WeakKeyDictionary()
)
"""The latest call of `_register` by each worker."""

_in_rerun = ContextVar("mcomp.in_rerun", default=False)

_running_reruns: list[Any] = []
"""The keys of the finished tasks that are running again in this process."""

_might_store: Callable[[], bool] | None = None
"""The argument of `note_mapping`. Before that call, this process has no writable mapping."""


def note_write(worker: Worker, key: Any, name: str, may_repeat: bool) -> None:
    """Implement `_tasks.note_write`. `key` is None unless we are in a task's own thread."""
    if not may_repeat and is_rerun():
        raise _refusal(f"would change {name!r} a second time", "only let it make calls with a key")
    _mark(worker, key, _WRITES)


def note_mapping(worker: Worker, key: Any, might_store: Callable[[], bool]) -> None:
    """Implement `_tasks.note_mapping` for one worker."""
    global _might_store
    if is_rerun():
        raise _refusal_of_stores()
    _might_store = might_store
    _mark(worker, key, _WRITES, _MAPS)
    worker.loop.add_callback(_watch, worker)
    # The tasks that are already running can use the mapping too.
    worker.loop.add_callback(_mark, worker, None, _WRITES, _MAPS)


def is_rerun() -> bool:
    """Implement `_tasks.is_rerun`.

    zarr's threads inherit the context of the task that they work for. Those of a thread pool don't,
    so we have to assume that they work for any rerun that is going on.
    """
    if not _running_reruns:
        return False
    if dask_internals.has_worker_context():
        return _in_rerun.get()
    return threading.current_thread() is not threading.main_thread()


def _has_writable_mapping() -> bool:
    return _might_store is not None and _might_store()


def _refusal(problem: str, alternative: str) -> Error:
    return make(
        "usage",
        f"Dask has lost the result of a finished task, and running that task again {problem}: let "
        f"it return less than {_MAX_RESULT_BYTES >> 10} KiB, which the scheduler keeps, or "
        f"{alternative}",
    )


def _refusal_of_stores() -> Error:
    return _refusal("might repeat its stores to a mapping", "map the arrays with mode='r'")


# The worker's side


def _mark(worker: Worker, key: Any, *marks: str) -> None:
    """Add marks to a task's metadata, and make sure that both plugins are installed.

    Without a key we mark all running tasks, because zarr writes from threads of its own, for
    example. Outside a shuffle, Dask assumes that tasks are pure, so we can keep any task's result.
    """
    tasks = worker.state.all_running_tasks if key is None else {worker.state.tasks.get(key)}
    for task in filter(None, tasks):
        for mark in marks:
            task.metadata[mark] = True
    if not tasks:
        return
    registration = _registrations.get(worker)
    if registration is None:
        worker.loop.add_callback(_watch, worker)
        loop = worker.loop.asyncio_loop  # type: ignore[attr-defined]
        registration = asyncio.run_coroutine_threadsafe(_register(worker), loop)
        _registrations[worker] = registration
    # The event loop might be running in any other thread, or waiting for it, so waiting there could
    # deadlock.
    if key is not None and not registration.done():
        futures.wait([registration], _REGISTER_SECONDS)
    if registration.done() and not registration.cancelled() and registration.result():
        _registrations.pop(worker, None)
        raise make(
            "usage",
            f"Dask's scheduler did not accept mcomp's plugin ({registration.result()}), so it "
            "would repeat the writes of finished tasks if a worker were lost: install mcomp for "
            "the scheduler",
        )


async def _register(worker: Worker) -> str | None:
    """Install the scheduler plugin, and return the scheduler's objection if it has one.

    The workers do this, because the Dask client need not use mcomp.
    """
    try:
        await worker.scheduler.register_scheduler_plugin(
            plugin=pickle.dumps(FinishedWrites()), name=FinishedWrites.name, idempotent=True
        )
    except OSError:
        # The worker is closing, or has lost its connection. Its next write tries again.
        _registrations.pop(worker, None)
    except Exception as error:
        if worker.status not in (Status.closing, Status.closed):
            return repr(error)
    return None


def _watch(worker: Worker) -> None:
    """Install the worker plugin. Only the worker's event loop may call this."""
    worker.plugins.setdefault("mcomp-writes", _Watcher(worker))


@dataclass
class _Watcher(WorkerPlugin):
    """Marks each task that starts beside a writable mapping, and pickles the writers' results."""

    worker: Worker

    def transition(self, key: Any, start: str, finish: str, **_: Any) -> None:
        if finish == "executing" and _has_writable_mapping():
            _mark(self.worker, None, _WRITES, _MAPS)
        elif finish == "memory":
            # The message about the task's completion already exists, but shares this dictionary.
            metadata = self.worker.state.tasks[key].metadata
            if _WRITES in metadata:
                metadata[_RESULT] = self._pickle_if_small(key)

    def _pickle_if_small(self, key: Any) -> bytes | None:
        # Dask's estimate spares us from loading a large result that it has spilled to disk.
        if self.worker.state.tasks[key].get_nbytes() > _MAX_RESULT_BYTES:
            return None
        file = _SmallFile()
        try:
            # `cloudpickle.dump` would count as a save, which refuses references to arrays.
            cloudpickle.Pickler(file).dump(self.worker.data[key])
        except Exception:
            # Pickling runs the user's code, which can raise anything.
            return None
        return file.getvalue()


class _SmallFile(io.BytesIO):
    """Stops a pickler early, because Dask's estimate ignores what a user's object refers to."""

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > _MAX_RESULT_BYTES:
            raise OverflowError
        return super().write(data)


def _run_again(task: Any, has_mapped: bool, keys: list[Any], *inputs: Any) -> Any:
    """Recompute the result of a finished task from its inputs, which have these keys."""
    with _rerunning(task.key, has_mapped):
        return task(dict(zip(keys, inputs, strict=True)))


async def _await_again(task: Any, has_mapped: bool, keys: list[Any], *inputs: Any) -> Any:
    """Like `_run_again`, for a task whose function is a coroutine."""
    with _rerunning(task.key, has_mapped):
        return await task(dict(zip(keys, inputs, strict=True)))


@contextmanager
def _rerunning(key: Any, has_mapped: bool) -> Iterator[None]:
    # We can't intercept a store, so we must not even start beside an existing mapping.
    if has_mapped and _has_writable_mapping():
        raise _refusal_of_stores()
    _running_reruns.append(key)
    token = _in_rerun.set(True)
    try:
        yield
    finally:
        _in_rerun.reset(token)
        _running_reruns.remove(key)


# The scheduler's side


class FinishedWrites(SchedulerPlugin):
    """Replaces the tasks that have written through mcomp and finished."""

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
            # If the program itself submits or retries the task, it wants the writes again. That is
            # not so for the ancestors of a retried task, which Dask only needs for their results.
            is_retry = stimulus_id.startswith(dask_internals.RETRY_STIMULUS)
            if stimulus_id == self._latest_submission or (is_retry and task.who_wants):
                task.run_spec = self._finished.pop(key)

    def _note_result(self, task: TaskState, metadata: dict[str, Any] | None) -> None:
        if metadata is None or _WRITES not in metadata or task.key in self._finished:
            return
        if dask_internals.is_shuffle_barrier(task.key) or _is_alias(task):
            return
        original: Any = task.run_spec
        self._finished[task.key] = original
        if (result := metadata.get(_RESULT)) is not None and not _is_shuffle_transfer(task):
            task.run_spec = task_spec.Task(task.key, pickle.loads, result)
            return
        keys = list(original.dependencies)
        run = _await_again if original.is_coro else _run_again
        function = partial(run, original, _MAPS in metadata, keys)
        task.run_spec = task_spec.Task(task.key, function, *map(task_spec.TaskRef, keys))


def _is_shuffle_transfer(task: TaskState) -> bool:
    """Return whether a task sends its input to other workers, in a peer-to-peer shuffle.

    Such a shuffle restarts when it loses a worker, so its transfers and its barrier must really run
    again. If Dask has fused a transfer with earlier tasks, an alias stands before the barrier.
    """
    for dependent in task.dependents:
        if dask_internals.is_shuffle_barrier(dependent.key):
            return True
        if _is_alias(dependent) and _is_shuffle_transfer(dependent):
            return True
    return False


def _is_alias(task: TaskState) -> bool:
    return isinstance(task.run_spec, task_spec.Alias)
