"""The exceptions and warnings of mcomp.

Each exception is an `mcomp.Error`, and also the built-in exception that Python programs already
catch for that kind of failure. Most programs therefore don't need this module.

Examples
--------
>>> try:
...     mcomp.attach("missing")
... except mcomp.errors.NotFoundError as error:
...     isinstance(error, FileNotFoundError)
...
True
"""

from mcomp._errors import (
    BusyError,
    CacheWarning,
    ClusterLostError,
    CopyWarning,
    DeniedError,
    ExistsError,
    FileError,
    FullError,
    KeyReusedError,
    LockLostError,
    MapError,
    MemoryLostError,
    NotFoundError,
    OrderWarning,
    RangeError,
    ReplicasWarning,
    RestoredError,
    TimedOutError,
    UnavailableError,
    UnknownOutcomeError,
    UsageError,
)

__all__ = [
    "BusyError",
    "CacheWarning",
    "ClusterLostError",
    "CopyWarning",
    "DeniedError",
    "ExistsError",
    "FileError",
    "FullError",
    "KeyReusedError",
    "LockLostError",
    "MapError",
    "MemoryLostError",
    "NotFoundError",
    "OrderWarning",
    "RangeError",
    "ReplicasWarning",
    "RestoredError",
    "TimedOutError",
    "UnavailableError",
    "UnknownOutcomeError",
    "UsageError",
]

# Tracebacks and pickles should show the public name of each class.
for _name in __all__:
    globals()[_name].__module__ = __name__
