"""The Dask or Ray task that this thread is running, if any. We import neither package for that.

A scheduler also calls a user's function when the program doesn't expect it: to recover a lost
result, or to learn the type of a result. `note_write` refuses the writes of such calls.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from mcomp import _errors
from mcomp._libraries import dask_internals


def scheduler() -> str | None:
    """Return "Dask" or "Ray" if that system might run the calling task again."""
    if dask_internals.current_task() is not None or dask_internals.might_serve_task():
        return "Dask"
    return "Ray" if _is_in_ray_task() else None


def warn(warning: Warning) -> None:
    """Issue a warning. A Dask task also sends it to the client, where the user is looking."""
    if dask_internals.current_task() is None:
        _errors.warn(warning)
    else:
        sys.modules["distributed"].warn(str(warning), type(warning))


def note_write(name: str, *, may_repeat: bool = False) -> None:
    """Call this before each write. It raises if Dask's call of the user's function must not write.

    Otherwise we tell Dask's scheduler that the calling task writes: see `_jobs._dask_reruns`.

    `may_repeat` allows the write in the rerun of a finished task: its key will make it a no-op, the
    user has passed ``once=False``, or nobody can see it yet.
    """
    if dask_internals.is_trial_call():
        raise _errors.make(
            "usage",
            f"Dask is only trying this function out, to learn the type of its result, so it must "
            f"not change {name!r}: pass meta= to map_blocks, map_partitions or apply (dtype= and "
            "shape= to apply_along_axis, template= to xarray's map_blocks)",
        )
    for worker, key in _dask_writers():
        from mcomp._jobs import _dask_reruns

        if dask_internals.is_store_without_token(key):
            raise _errors.make(
                "usage",
                f"Dask {sys.modules['dask'].__version__} skips a dask.array.store while it still "
                f"has the tasks of an equal one, so {name!r} could miss values: assign with "
                "a[...] = lazy, or install Dask 2025.4.0 or newer",
            )
        _dask_reruns.note_write(worker, key, name, may_repeat)


def note_mapping(might_store: Callable[[], bool]) -> None:
    """Like `note_write`, for a writable mapping. Tasks count as writers while `might_store` holds.

    We can't see the stores to a mapping, nor which task a view is unpickled for.
    """
    for worker, key in _dask_writers():
        from mcomp._jobs import _dask_reruns

        _dask_reruns.note_mapping(worker, key, might_store)


def is_rerun() -> bool:
    """Return whether Dask might be running the calling task again, although it had finished.

    Ray can't tell us that. A task only sees the number of its attempt, which also counts the
    retries of an unfinished task, and those must write again.
    """
    if not _dask_writers():
        return False
    from mcomp._jobs import _dask_reruns

    return _dask_reruns.is_rerun()


def _dask_writers() -> list[tuple[Any, Any]]:
    """Return the worker and key of this thread's task, or else each worker here with None."""
    if "distributed" not in sys.modules:
        return []
    task = dask_internals.current_task()
    writers = [(worker, None) for worker in dask_internals.workers()] if task is None else [task]
    if writers and dask_internals.is_too_old():
        consequence = "mcomp cannot keep it from repeating the writes of finished tasks"
        raise _errors.make("usage", dask_internals.too_old_message(consequence))
    return writers


def _is_in_ray_task() -> bool:
    """Return whether we are in a task that Ray retries. By default, it doesn't retry actors."""
    ray = sys.modules.get("ray")
    if ray is None or not hasattr(ray, "get_runtime_context") or not ray.is_initialized():
        return False
    context = ray.get_runtime_context()
    return context.worker.mode == ray.WORKER_MODE and context.get_actor_id() is None
