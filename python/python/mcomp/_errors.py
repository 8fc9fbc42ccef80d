"""Errors. Each one is an `Error`, and also the built-in exception that programs catch for such a
failure.
"""

from __future__ import annotations

from mcomp._core import printable


class Error(Exception):
    """An operation of mcomp has failed.

    `kind` is a stable word, the same as in the JSON of the command `mcomp`. `outcome` is "fail" if
    the operation had no effect, and "unknown" if it may have had one: then read the memory before
    you repeat the operation.
    """

    kind: str = "usage"
    outcome: str = "fail"


class NotFoundError(Error, FileNotFoundError):
    """There is no allocation with this name."""


class ExistsError(Error, FileExistsError):
    """The name is taken."""


class FullError(Error, MemoryError):
    """The cluster has no space for the allocation."""


class RangeError(Error, IndexError):
    """The bytes are outside the memory."""


class UsageError(Error, ValueError):
    """An argument or mcomp.cfg is wrong."""


class UnavailableError(Error, ConnectionError):
    """A server does not reply."""


class WaitError(Error, TimeoutError):
    """A server or another holder of a lock took too long."""


class BusyError(Error, BlockingIOError):
    """A server is at one of its limits. Try again."""


class DeniedError(Error, PermissionError):
    """The server has rejected the secret or the role of this client."""


class LockLostError(DeniedError):
    """The lock or the lease of a write has ended, so the servers have rejected the write."""


class MapError(Error, OSError):
    """The system does not allow a mapping, or mapped memory has ended."""


class MemoryLostError(Error, OSError):
    """A server has lost the bytes, or a snapshot has no value for them. Restore a snapshot that has
    them.
    """


class FileError(Error, OSError, ValueError):
    """A file of this machine, such as a snapshot, is damaged or cannot be read."""


class RestoredError(Error, ConnectionResetError):
    """The memory was restored from a snapshot. `Cluster.reconnect()` accepts it."""


class UnknownOutcomeError(Error, OSError):
    """The operation may have had an effect.

    This is neither a `TimeoutError` nor a `ConnectionError`, because many programs repeat an
    operation after those.
    """


class CacheWarning(RuntimeWarning):
    """A mapping is larger than the cache of this machine, so each pass over it fetches pages again."""


class CopyWarning(RuntimeWarning):
    """An object is in the memory of this process alone, because the machine cannot have a shared
    copy of it.
    """


class OverlapWarning(RuntimeWarning):
    """An array is mapped at two addresses of this process, so NumPy cannot see that the two
    overlap.
    """


_CLASSES = {
    "not_found": NotFoundError,
    "exists": ExistsError,
    "full": FullError,
    "out_of_range": RangeError,
    "unaligned": UsageError,
    "too_large": UsageError,
    "invalid": UsageError,
    "usage": UsageError,
    "config": UsageError,
    "unavailable": UnavailableError,
    "timeout": WaitError,
    "locked": WaitError,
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
        "Free memory with remove() (ls() lists the names), "
        "spread the value over all servers with split=True, or pass a larger size to scratch()"
    ),
    "unavailable": (
        "Check the servers with status(), and start them with `mcomp up`. "
        "A scratch() cluster stops when its `with` block exits"
    ),
    "stale_epoch": (
        "Call reconnect() if you have not done so since the restore, then attach your arrays again"
    ),
    "config": "To start a temporary cluster without a configuration file, call mcomp.scratch()",
}


def make(kind: str, message: str, is_unknown: bool = False) -> Error:
    """The exception for an error of this kind. Its message is safe to print."""
    # Each problem of mcomp.cfg has a line.
    lines = message.split("\n") if kind == "config" else [message]
    error_class = UnknownOutcomeError if is_unknown else _CLASSES.get(kind, Error)
    error = error_class("\n".join(map(printable, lines)))
    error.kind = kind
    error.outcome = "unknown" if is_unknown else "fail"
    return error


def of_library(kind: str, message: str, is_unknown: bool) -> Error:
    """The exception for an error of the client library. Its message also says what to do in Python."""
    if kind in _REMEDIES:
        message = f"{message}. {_REMEDIES[kind]}"
    return make(kind, message, is_unknown)
