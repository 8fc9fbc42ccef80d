"""The Dask or Ray task that this thread is running, if any. We import neither package for that."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from mcomp import _errors
from mcomp._libraries import dask_internals


def scheduler() -> str | None:
    """Return "Dask" or "Ray" if that system might run the calling task again."""
    if dask_internals.current_task() is not None:
        return "Dask"
    return "Ray" if _is_in_ray_task() else None


def warn(warning: Warning) -> None:
    """Issue a warning. A Dask task also sends it to the client, where the user is looking."""
    if dask_internals.current_task() is None:
        _errors.warn(warning)
    else:
        sys.modules["distributed"].warn(str(warning), type(warning))


@functools.cache
def warn_of_old_dask() -> None:
    """Warn, once per process, that our safeguards don't work with the installed Dask."""
    consequence = (
        "mcomp cannot keep it from repeating the writes of finished tasks, or from merging equal "
        "tasks that use a shared array"
    )
    warn(_errors.RerunWarning(dask_internals.too_old_message(consequence)))


@functools.cache
def _warn_of_old_store() -> None:
    message = (
        f"Dask {sys.modules['dask'].__version__} skips a dask.array.store while it still has the "
        "tasks of an equal one: assign with a[...] = lazy, or install Dask 2025.4.0 or newer"
    )
    warn(RuntimeWarning(message))


def note_write(name: str, *, may_repeat: bool = False) -> None:
    """Tell Dask's scheduler that the calling task writes to `name`. See `_jobs._dask_reruns`.

    `may_repeat` means that the write is no reason to warn about a rerun: its key has made it
    unnecessary, the user has passed ``once=False``, or nobody can see it yet.
    """
    if "distributed" not in sys.modules:
        return
    task = dask_internals.current_task()
    writers = [(worker, None) for worker in _dask_workers()] if task is None else [task]
    # The write might have happened already, so it is too late to refuse it.
    if writers and dask_internals.is_too_old():
        warn_of_old_dask()
        return
    for worker, key in writers:
        from mcomp._jobs import _dask_reruns

        _dask_reruns.note_write(worker, key, name, may_repeat)
        if dask_internals.is_store_without_token(key):
            _warn_of_old_store()


def note_mapping(might_store: Callable[[], bool]) -> None:
    """Treat this process's Dask tasks as writers while `might_store` holds.

    We can't see the stores to a mapping, nor which task a view is unpickled for.
    """
    note_write("", may_repeat=True)
    if dask_internals.is_too_old():
        return
    for worker in _dask_workers():
        from mcomp._jobs import _dask_reruns

        _dask_reruns.note_mapping(worker, might_store)


def _dask_workers() -> list[Any]:
    """Return the workers that are running in this process."""
    return [worker for worker in dask_internals.workers() if worker.status.name != "closed"]


def _is_in_ray_task() -> bool:
    """Return whether we are in a task that Ray retries. By default, it doesn't retry actors."""
    ray = sys.modules.get("ray")
    if ray is None or not hasattr(ray, "get_runtime_context") or not ray.is_initialized():
        return False
    context = ray.get_runtime_context()
    return context.worker.mode == ray.WORKER_MODE and context.get_actor_id() is None
