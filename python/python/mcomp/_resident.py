"""Limits the resident memory that reads from local servers leave behind in a Dask worker.

Dask pauses or kills a worker according to its resident memory, which includes the pages of a local
server that the worker has read. The native module calls `limit` before reads, and keeps those pages
below the result.
"""

from __future__ import annotations

import sys

# Dask starts to spill at 60 % of a worker's memory limit and pauses it at 80 %, so our share has to
# be well below that difference.
_SHARE = 0.1
_UNLIMITED = 2**64 - 1


def limit() -> int | None:
    """Return the limit in bytes, or None to keep the previous one."""
    module = sys.modules.get("distributed.worker")
    if module is None:
        return _UNLIMITED
    try:
        # `get_worker()` only works in a task's own thread, not in the threads that a task starts.
        limits = [worker.memory_manager.memory_limit for worker in module.Worker._instances]
    except (AttributeError, RuntimeError):
        # Another thread is in the middle of importing the module or of creating a worker.
        return None
    return min((int(size * _SHARE) for size in limits if size), default=_UNLIMITED)
