"""The Dask or Ray task that this thread is running, if any. We import neither package for that."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from typing import Any

from mcomp import _errors


def scheduler() -> str | None:
    """Return "Dask" or "Ray" if that system might run the calling task again."""
    if _dask_task() is not None:
        return "Dask"
    return "Ray" if _is_in_ray_task() else None


def warn(warning: Warning) -> None:
    """Issue a warning. A Dask task also sends it to the client, where the user is looking."""
    if _dask_task() is None:
        _errors.warn(warning)
    else:
        sys.modules["distributed"].warn(str(warning), type(warning))


def note_write(name: str, *, may_repeat: bool = False) -> None:
    """Tell Dask's scheduler that the calling task writes to `name`. See `_jobs._dask_reruns`.

    `may_repeat` means that the write is no reason to warn about a rerun: its key has made it
    unnecessary, the user has passed ``once=False``, or nobody can see it yet.
    """
    if "distributed.worker" not in sys.modules:
        return
    task = _dask_task()
    for worker in _dask_workers() if task is None else [task.execution_state["worker"]]:
        from mcomp._jobs import _dask_reruns

        _dask_reruns.note_write(worker, None if task is None else task.key, name, may_repeat)


def note_mapping(might_store: Callable[[], bool]) -> None:
    """Treat this process's Dask tasks as writers while `might_store` holds.

    We can't see the stores to a mapping, nor which task a view is unpickled for.
    """
    note_write("", may_repeat=True)
    for worker in _dask_workers():
        from mcomp._jobs import _dask_reruns

        _dask_reruns.note_mapping(worker, might_store)


def _dask_workers() -> list[Any]:
    """Return the workers that are running in this process."""
    kind = getattr(sys.modules.get("distributed.worker"), "Worker", None)
    if kind is None or not kind._instances:
        return []
    return [worker for worker in list(kind._instances) if worker.status.name != "closed"]


def _dask_task() -> Any:
    """Return Dask's thread-local state if we are in a task. It doesn't rerun actors."""
    module = sys.modules.get("distributed.worker")
    if module is None:
        return None
    state = getattr(module, "thread_state", None)
    if not hasattr(state, "key") or getattr(state, "actor", False):
        return None
    # The child of a task's fork inherits that state in its main thread, but has no worker.
    return None if threading.current_thread() is threading.main_thread() else state


def _is_in_ray_task() -> bool:
    """Return whether we are in a task that Ray retries. By default, it doesn't retry actors."""
    ray = sys.modules.get("ray")
    if ray is None or not hasattr(ray, "get_runtime_context") or not ray.is_initialized():
        return False
    context = ray.get_runtime_context()
    return context.worker.mode == ray.WORKER_MODE and context.get_actor_id() is None
