"""The Dask or Ray task that this thread is running, if any. We import neither package for that."""

from __future__ import annotations

import sys
import threading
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
    module = sys.modules.get("distributed.worker")
    if module is None or not (
        workers := getattr(getattr(module, "Worker", None), "_instances", ())
    ):
        return
    from mcomp._jobs import _dask_reruns

    if (task := _dask_task()) is not None:
        _dask_reruns.note_write(task.execution_state["worker"], task.key, name, may_repeat)
        return
    for worker in list(workers):
        if hasattr(worker, "state"):
            _dask_reruns.note_write(worker, None, name, may_repeat)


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
