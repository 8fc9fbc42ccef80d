"""Limits how much of the local servers' memory stays resident in a Dask worker.

Pages that a worker has read from a server on the same machine count toward its resident memory,
which Dask uses to decide when to pause or kill it. The native module calls `limit` before reading,
and keeps the total size of those pages below the returned value.
"""

from __future__ import annotations

from mcomp._libraries import dask_internals

# The fraction of a Dask worker's memory limit that resident pages of local servers may occupy. Dask
# spills to disk at 60 % of the limit and pauses the worker at 80 %, so we stay well below that gap.
_SHARE = 0.1
_UNLIMITED = 2**64 - 1


def limit() -> int | None:
    """Return how many bytes of local servers' memory may stay resident in this process.

    Returns None if we can't tell right now, in which case the caller keeps the previous limit.
    """
    try:
        # We list all Dask workers in this process, because `distributed.get_worker()` only works in
        # a task's own thread, not in the threads that a task starts.
        limits = [worker.memory_manager.memory_limit for worker in dask_internals.workers()]
    except (AttributeError, RuntimeError):
        # Another thread is still creating a Dask worker.
        return None
    return min((int(size * _SHARE) for size in limits if size), default=_UNLIMITED)
