"""Arrays that processes on many machines share.

    import mcomp, numpy as np

    temps = mcomp.put("temps", np.zeros((1000, 1000), "f4"))
    temps[3] = np.arange(1000)    # the line is written when the statement is done

    temps = mcomp.attach("temps")    # in any process on any machine
    row = temps[3, ::2]              # a NumPy array of your own

The functions of this module use the cluster of `$MCOMP_SEEDS`, `$MCOMP_CONFIG` (also a bundle),
`./mcomp.cfg` or `mcomp join`. For another one, `connect` returns a `Cluster` with the same methods.
`scratch` starts a cluster for a `with` block.
"""

from __future__ import annotations

import atexit
import importlib
import os
from typing import TYPE_CHECKING, Any

from mcomp import _cluster, _mappings
from mcomp._batch import Batch
from mcomp._cluster import Cluster, Held
from mcomp._core import Allocation
from mcomp._errors import (
    BusyError,
    CacheWarning,
    CopyWarning,
    DeniedError,
    Error,
    ExistsError,
    FileError,
    FullError,
    LockLostError,
    MapError,
    MemoryLostError,
    NotFoundError,
    OverlapWarning,
    RangeError,
    RestoredError,
    UnavailableError,
    UnknownOutcomeError,
    UsageError,
    WaitError,
)
from mcomp._mappings import pin, sync
from mcomp._objects import _copies

if TYPE_CHECKING:
    from mcomp._array import Array
    from mcomp._shards import Shard
    from mcomp._snapshots import Snapshot

_default = _cluster.default_cluster
atexit.register(_default.close)
atexit.register(_copies.release)
os.register_at_fork(after_in_child=_mappings.renew_after_fork)


def connect(
    config: str | os.PathLike[str] | None = None,
    *,
    seeds: str | list[str] | tuple[str, ...] | None = None,
    timeout: float | None = None,
) -> Cluster:
    """Returns a client of the cluster that the file `config` describes. The first call connects it.

    `seeds` replaces the file: "host:port" of any server, or several of them. This call then asks
    them for the cluster. A server that takes longer than `timeout` seconds for one step raises
    `WaitError`.
    """
    return Cluster(config, seeds=seeds, timeout=timeout)


def scratch(
    servers: int | None = None,
    size: str | int = "64MiB",
    *,
    replicas: int = 1,
    on: Any = None,
    snapshots: str | os.PathLike[str] | None = None,
) -> Cluster:
    """Starts a temporary cluster. `size` is the memory of each server.

    `on` names the machines: a `Client` of Dask, "ray", "slurm" or a list of ssh hosts. Each gets
    one server, unless `servers` gives another total. Without `on`, this machine gets three.
    `snapshots` is a folder for snapshots that stays.

    The functions of this module then use that cluster, also in processes that the program starts,
    and in the workers of Dask or Ray. The cluster and its memory end with the `with` block, with
    `close()`, or with this process, even if it is killed. It has a secret, so other users have no
    access.

    A failed start raises `ConnectionError` with the name of the machine.
    """
    from mcomp._jobs._scratch import Scratch

    return Scratch(servers, size, replicas, on, snapshots)


def __getattr__(name: str) -> Any:
    """Imports the parts that need NumPy or other packages at their first use."""
    if name == "Array":
        from mcomp._array import Array

        return Array
    if name == "Shard":
        from mcomp._shards import Shard

        return Shard
    if name == "Snapshot":
        from mcomp._snapshots import Snapshot

        return Snapshot
    if name in ("shared_memory", "zarr"):
        return importlib.import_module(f"mcomp.{name}")
    raise AttributeError(f"module 'mcomp' has no attribute {name!r}")


create = _default.create
put = _default.put
get = _default.get
attach = _default.attach
remove = _default.remove
ls = _default.ls
snapshot = _default.snapshot
open_snapshot = _default.open_snapshot

read = _default.read
read_into = _default.read_into
write = _default.write
fill = _default.fill
add = _default.add
compare_exchange = _default.compare_exchange
wait = _default.wait
notify = _default.notify
batch = _default.batch
alloc = _default.alloc
free = _default.free

lock = _default.lock
barrier = _default.barrier
status = _default.status
local_server = _default.local_server
reconnect = _default.reconnect

__all__ = [
    "Allocation", "Array", "Batch", "BusyError", "CacheWarning", "Cluster", "CopyWarning",
    "DeniedError", "Error", "ExistsError", "FileError", "FullError", "Held", "LockLostError",
    "MapError", "MemoryLostError", "NotFoundError", "OverlapWarning", "RangeError", "RestoredError",
    "Shard", "Snapshot", "UnavailableError", "UnknownOutcomeError", "UsageError", "WaitError",
    "add", "alloc", "attach", "barrier", "batch", "compare_exchange", "connect", "create", "fill",
    "free", "get", "local_server", "lock", "ls", "notify", "open_snapshot", "pin", "put", "read",
    "read_into", "reconnect", "remove", "scratch", "snapshot", "status", "sync", "wait", "write",
]  # fmt: skip
