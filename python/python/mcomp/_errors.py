"""The exceptions and warnings that `mcomp.errors` exports, and the choice among them."""

from __future__ import annotations

import sys
import warnings
from types import FrameType

from mcomp._core import printable


class Error(Exception):
    """The base class for all failures of mcomp operations. `mcomp.errors` has its subclasses.

    Attributes
    ----------
    kind : str
        An identifier for the failure, the same as in the JSON output of the ``mcomp``
        command. See :doc:`/docs/reference/errors`.
    outcome : {"fail", "unknown"}
        "fail" if the operation had no effect. "unknown" if it might have had one, in which case you
        should check the memory before retrying.

    Examples
    --------
    >>> try:
    ...     mcomp.attach("missing")
    ... except mcomp.Error as error:
    ...     print(error.kind, error.outcome, isinstance(error, FileNotFoundError))
    ...
    not_found fail True
    """

    __module__ = "mcomp"

    kind: str = "usage"
    outcome: str = "fail"


class NotFoundError(Error, FileNotFoundError):
    """The name or snapshot file does not exist, or the array or allocation has been freed."""


class ExistsError(Error, FileExistsError):
    """The name is already in use."""


# Dask unpickles exceptions through tblib, which calls `FullError.__new__`. That resolves to
# `MemoryError.__new__`, which CPython rejects unless `MemoryError` is the first base class.
class FullError(MemoryError, Error):
    """The servers have too little free memory for an allocation, or this machine for a copy."""


class RangeError(Error, IndexError):
    """The bytes lie outside the allocation or the cluster's address space."""


class UsageError(Error, ValueError):
    """An argument or the configuration is invalid."""


class KeyReusedError(UsageError):
    """The key in ``once=`` belongs to a call with another index or other values.

    Each call needs its own key, and a task that is run again must compute the same values or pass
    ``check_values=False``. Nothing was changed, unless `outcome` is "unknown": a call with Dask
    arrays can learn halfway that it differs from an interrupted one.

    Attributes
    ----------
    is_complete : bool
        Whether that other call has finished.
    """

    is_complete: bool = False


class UnavailableError(Error, ConnectionError):
    """A server cannot be reached, or a scratch cluster failed to start."""


class ClusterLostError(UnavailableError):
    """A scratch cluster has lost memory for good, usually because a machine has left.

    Retrying the call cannot help. Close the cluster, and resume the job in a new one, as in
    :doc:`/docs/how-to/dask-and-ray`. If `outcome` is "unknown", the call might have changed memory
    on the remaining servers.
    """


class TimedOutError(Error, TimeoutError):
    """A wait timed out, whether for a server, a lock, a barrier or a change of a value."""


class BusyError(Error, BlockingIOError):
    """A server has reached one of its limits, or a restore is in progress. Retry later."""


class DeniedError(Error, PermissionError):
    """Access was denied, for example because of this client's secret or role."""


class LockLostError(DeniedError):
    """The lock or lease that protected an operation has expired or passed to another holder."""


class MapError(Error, OSError):
    """The memory cannot be mapped, or an existing mapping or pin is no longer valid."""


class MemoryLostError(Error, OSError):
    """A server has lost these bytes, or a snapshot contains no value for them.

    Restore a snapshot that does contain them.
    """


class FileError(Error, OSError, ValueError):
    """A local file, such as a snapshot, is damaged or unreadable."""


class RestoredError(Error, ConnectionResetError):
    """The cluster's memory was restored from a snapshot. Call `mcomp.reconnect` to continue."""


class UnknownOutcomeError(Error, OSError):
    """The operation failed, but might have taken effect in whole or in part.

    This deliberately is neither a `TimeoutError` nor a `ConnectionError`, because many programs
    blindly retry after those.
    """


class CacheWarning(RuntimeWarning):
    """A mapping's remote pages do not fit in this machine's cache, so every pass refetches them."""


class CopyWarning(RuntimeWarning):
    """`mcomp.get` made a private copy of an object, because it could not share one."""


class OrderWarning(RuntimeWarning):
    """`mcomp.put` kept the column-major order of a value, in which rows are slow."""


class ReplicasWarning(RuntimeWarning):
    """With replicas, an ``add_at(once=)`` that is killed halfway can't be completed."""


_CLASSES = {
    "not_found": NotFoundError,
    "exists": ExistsError,
    "full": FullError,
    "out_of_range": RangeError,
    "unaligned": UsageError,
    "too_large": UsageError,
    "usage": UsageError,
    "config": UsageError,
    "key_reused": KeyReusedError,
    "unavailable": UnavailableError,
    "cluster_lost": ClusterLostError,
    "timeout": TimedOutError,
    "locked": TimedOutError,
    "busy": BusyError,
    "restoring": BusyError,
    "denied": DeniedError,
    "fenced": LockLostError,
    "no_session": LockLostError,
    "map": MapError,
    "memory_lost": MemoryLostError,
    "torn": MemoryLostError,
    "bad_data": FileError,
    "io": FileError,
    "wrong_cluster": DeniedError,
    "stale_epoch": RestoredError,
}

_REMEDIES = {
    "full": (
        "Free memory with remove() (ls() lists the names), or leave size= out of scratch(), which "
        "then takes memory as needed. With replicas, pass a larger size"
    ),
    "exceeds_cluster": (
        "With scratch(), leave size= out to take memory as needed, or pass a larger size if you "
        "use replicas. In mcomp.cfg, k is each server's memory, which is fixed at the first start"
    ),
    "snapshot_full": "To free memory, remove() arrays",
    "unavailable": (
        "Check the servers with status(). A scratch() cluster ends with its `with` block or, if it "
        "has a name, with stop(): connect() to its successor, and pass arrays instead of names to "
        "older workers. In a permanent cluster, `mcomp start ID` restarts a server that has died, "
        "and `mcomp up` starts them all"
    ),
    "stale_epoch": (
        "Call reconnect() if you have not done so since the restore, then attach your arrays again"
    ),
}
"""Python-specific advice to append to the Rust client's messages, by error kind."""

_PUBLIC_KINDS = {"exceeds_cluster": "full", "snapshot_full": "full"}
"""The kinds that only exist to get other advice, each with the kind that users see."""

_NO_MEMORY = "no memory for "
"""Marks the refusal of a cluster without a size, which has its own remedy (wire/src/memory.rs)."""


def make(kind: str, message: str, is_unknown: bool = False) -> Error:
    """Build the exception for an error kind, escaping any control characters in the message."""
    # A configuration error lists one problem per line, so we keep its line breaks.
    lines = message.split("\n") if kind == "config" else [message]
    error_class = _CLASSES.get(kind, Error)
    if is_unknown and error_class is not ClusterLostError:
        error_class = UnknownOutcomeError
    error = error_class("\n".join(map(printable, lines)))
    error.kind = kind
    error.outcome = "unknown" if is_unknown else "fail"
    return error


def partly_done(cause: BaseException, message: str) -> Error:
    """Build the exception for a call that `cause` has ended after some of its writes."""
    kind = "cluster_lost" if isinstance(cause, ClusterLostError) else "unknown"
    return make(kind, message, is_unknown=True)


def of_library(kind: str, message: str, is_unknown: bool) -> Error:
    """Build the exception for an error from the Rust client. Called by python/src/error.rs."""
    if kind in _REMEDIES and _NO_MEMORY not in message:
        message = f"{message}. {_REMEDIES[kind]}"
    return make(_PUBLIC_KINDS.get(kind, kind), message, is_unknown)


def warn(warning: Warning) -> None:
    """Issue a warning that points at the user's call into this package."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in (
        "mcomp",
        "contextlib",
    ):
        frame = frame.f_back
        level += 1
    warnings.warn(warning, stacklevel=level)
