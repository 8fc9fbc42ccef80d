"""The private names of `dask` and `distributed`, and the differences between their releases."""

from __future__ import annotations

import contextlib
import functools
import importlib
import re
import sys
import threading
import traceback
from types import FrameType
from typing import Any

UNORDERED_SHUFFLE = re.compile("zpartd|shuffle-transfer|hash-join-transfer")
"""Finds the tasks of those DataFrame shuffles that leave rows in the order of their arrival."""

DISK_SHUFFLE = "zpartd"
"""Part of a task's key in a shuffle on disk."""

RETRY_STIMULUS = "stimulus-retry"
"""The prefix of the stimulus ID that scheduler plugins see after `Future.retry`."""

SELF_RETIREMENT_STIMULUS = "worker-close-gracefully"
"""The prefix of the stimulus ID that scheduler plugins see when a worker retires itself."""

_TRIALS = {
    "apply_infer_dtype": "dask.array",
    "compute_meta": "dask.array",
    "apply_along_axis": "dask.array",
    "emulate": "dask",
    "_emulate": "dask",
    "_meta": "dask",
    "_meta_chunk": "dask",
    "infer_template": "xarray",
}
"""The functions that try out a user's function, each with a prefix of its module's name.

Until 2025, the DataFrames were in the package `dask_expr`.
"""


@functools.cache
def _find_task_spec() -> Any:
    # The module became public in Dask 2025.1. `List` is the newest of the classes that we need.
    for name in ("dask.task_spec", "dask._task_spec"):
        with contextlib.suppress(ModuleNotFoundError):
            module = importlib.import_module(name)
            if hasattr(module, "List"):
                return module
    return None


def is_too_old() -> bool:
    """Return whether the program has imported a Dask whose tasks we can't build or replace."""
    return "dask.base" in sys.modules and _find_task_spec() is None


def too_old_message(consequence: str) -> str:
    """Return the text of an error or a warning about a Dask that `is_too_old`."""
    version = importlib.import_module("dask").__version__
    return f"Dask {version} is too old, so {consequence}: install Dask 2024.12.0 or newer"


def import_task_spec() -> Any:
    """Return the module with `Task` and the other nodes of a graph, or raise `ImportError`."""
    module = _find_task_spec()
    if module is None:
        raise ImportError(too_old_message("mcomp cannot read or write Dask arrays"))
    return module


def parts_of(task: Any) -> Any:
    """Return the tasks that Dask has fused into a `Task`, or else its arguments."""
    # Dask 2025.1 and older lack `Task.has_subgraph`.
    if getattr(task.func, "__name__", None) == "_execute_subgraph":
        return task.args[0].values()
    return task.args


def meta_of(array: Any) -> Any:
    """Return an empty array of the same type as the chunks of a Dask array."""
    return array._meta


def tokenize_call() -> object | None:
    """Return an object that identifies this thread's running call of `tokenize`, if there is one.

    Each such call holds `tokenize_lock`, and creates its own `_SEEN`.
    """
    module = sys.modules.get("dask.tokenize")
    lock = getattr(module, "tokenize_lock", None)
    if lock is None or not lock._is_owned():
        return None
    return getattr(module, "_SEEN", None)


def might_tokenize_unnoticed() -> bool:
    """Return whether we were called by a Dask that is too old for `tokenize_call`."""
    return is_too_old() and _is_called_by("dask.base", "dask.tokenize")


def is_store_without_token(key: Any) -> bool:
    """Return whether a task belongs to a `dask.array.store` that ignored its target's token.

    Before Dask 2025.4, the key depends on the target's `id` instead, so equal calls share tasks.
    """
    is_old = sys.modules["dask"].__version__.startswith(("2024.", "2025.1.", "2025.2.", "2025.3."))
    return is_old and "store-map" in str(key)


def is_shuffle_barrier(key: Any) -> bool:
    """Return whether a task is the one that waits for all transfers of a peer-to-peer shuffle."""
    return isinstance(key, str) and key.startswith("shuffle-barrier-")


def is_trial_call() -> bool:
    """Return whether Dask is only calling a user's function to learn the type of its result.

    Dask leaves no other sign of that than its frames. Every write asks, so this loop is kept lean.
    """
    # Dask's DataFrames import its arrays too, but `distributed` alone does not.
    if "dask.array" not in sys.modules:
        return False
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name in _TRIALS:
            module = frame.f_globals.get("__name__", "")
            if module.startswith(_TRIALS[frame.f_code.co_name]):
                return True
        frame = frame.f_back
    return False


def workers() -> list[Any]:
    """Return the workers that are running in this process."""
    kind = getattr(sys.modules.get("distributed.worker"), "Worker", None)
    if kind is None or not kind._instances:
        return []
    return [worker for worker in list(kind._instances) if worker.status.name != "closed"]


def current_task() -> tuple[Any, Any] | None:
    """Return the worker and the key of this thread's task. An actor's method is not a task."""
    state: Any = getattr(sys.modules.get("distributed.worker"), "thread_state", None)
    if not hasattr(state, "key") or getattr(state, "actor", False):
        return None
    # The child of a task's fork inherits that state in its main thread, but has no worker.
    if threading.current_thread() is threading.main_thread():
        return None
    return state.execution_state["worker"], state.key


def has_worker_context() -> bool:
    """Return whether our context variables are those of a task or an actor, or a copy of them."""
    try:
        sys.modules["distributed"].get_worker()
    except ValueError:
        return False
    return True


def might_serve_task() -> bool:
    """Return whether we might be in a thread that a task has started, or in an async task.

    We can only assume that in a worker's own process, whose main thread runs its event loop.
    """
    main = threading.main_thread()
    own = [worker for worker in workers() if getattr(worker, "thread_id", None) == main.ident]
    if not any(worker.state.all_running_tasks for worker in own):
        return False
    if threading.current_thread() is main:
        return has_worker_context()
    return not getattr(sys.modules["distributed.worker"].thread_state, "actor", False)


def occupies_worker_thread() -> bool:
    """Return whether we run in the thread pool of a worker, and haven't seceded from it."""
    state = getattr(sys.modules.get("distributed.threadpoolexecutor"), "thread_state", None)
    return getattr(state, "proceed", False)


def is_standalone_scheduler() -> bool:
    """Return whether we were called by a scheduler whose process has no client and no worker."""
    distributed = sys.modules.get("distributed")
    for kind in ("Client", "Worker"):
        if getattr(getattr(distributed, kind, None), "_instances", True):
            return False
    return _is_called_by("distributed.scheduler")


def _is_called_by(*modules: str) -> bool:
    stack = traceback.walk_stack(sys._getframe())
    return any(frame.f_globals.get("__name__") in modules for frame, _ in stack)
