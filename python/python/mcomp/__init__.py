"""NumPy arrays that processes on many machines share by name.

The module-level functions are the methods of a default `Cluster`, which is opened on first use.
`connect` explains how its configuration is found, and reaches other clusters. If you have no
cluster yet, `scratch` starts a temporary one.

`mcomp.raw` has the calls for raw bytes, and `mcomp.errors` has the exceptions and warnings.

Examples
--------
>>> import mcomp
>>> import numpy as np
>>> temps = mcomp.put("temps", np.zeros((100, 4), "f4"))
>>> temps[3] = [1, 2, 3, 4]  # visible to everyone once the statement returns

Any process on any machine can now attach to the array, and read from it:

>>> mcomp.attach("temps")[3, ::2]
array([1., 3.], dtype=float32)
"""

from __future__ import annotations

import atexit
import importlib
import os
from typing import TYPE_CHECKING, Any, overload

from mcomp import (
    _cluster,
    _mapping_registry,
    _resident,  # noqa: F401 (the native module calls _resident)
)
from mcomp import errors as errors
from mcomp import raw as raw
from mcomp._batch import Batch
from mcomp._cluster import Cluster
from mcomp._errors import Error
from mcomp._errors import make as _make_error
from mcomp._mapping_registry import pin, sync
from mcomp._objects import _copies

if TYPE_CHECKING:
    from mcomp import cache as cache
    from mcomp import ragged as ragged
    from mcomp import shared_memory as shared_memory
    from mcomp import xarray as xarray
    from mcomp import zarr as zarr
    from mcomp._array._shared_array import Array
    from mcomp._jobs._named import Named
    from mcomp._jobs._scratch import Scratch
    from mcomp._shards import Shard
    from mcomp._snapshots import Snapshot

    __version__: str

_default = _cluster.default_cluster
atexit.register(_default.close)
atexit.register(_copies.release)
os.register_at_fork(after_in_child=_mapping_registry.renew_after_fork)


@overload
def connect(*, name: str, timeout: float | None = ...) -> Named: ...  # numpydoc ignore=GL08
@overload
def connect(  # numpydoc ignore=GL08
    config: str | os.PathLike[str] | None = ...,
    *,
    seeds: str | list[str] | tuple[str, ...] | None = ...,
    timeout: float | None = ...,
) -> Cluster: ...
def connect(
    config: str | os.PathLike[str] | None = None,
    *,
    name: str | None = None,
    seeds: str | list[str] | tuple[str, ...] | None = None,
    timeout: float | None = None,
) -> Cluster:
    """Create a client for a cluster other than the default one.

    With a configuration file, no server is contacted until the first operation. With `seeds`, this
    call fetches the cluster's configuration from one of those servers.

    Parameters
    ----------
    config : str or path-like, optional
        Path to mcomp.cfg, or to a bundle (a configuration packed with credentials). By default,
        search as described in the notes.
    name : str, optional
        The name of one of your scratch clusters on this machine, as an alternative to a file.
        Unlike `scratch`, this call never starts it, and doesn't make it the default.
    seeds : str or sequence of str, optional
        The "host:port" of one or more servers, as an alternative to a file.
    timeout : float, optional
        Seconds that a call waits for a server that is away or silent. Defaults to the
        ``client.timeout`` setting, which is 30, or 360 in a scratch cluster.

    Returns
    -------
    Cluster
        A client with the same methods as this module. Use it in a ``with`` block, or close it.

    Raises
    ------
    ValueError
        If the configuration is missing or invalid.
    ConnectionError
        If none of the seeds can be reached, or if no cluster has that name.

    Notes
    -----
    If no argument selects a cluster, this call and the module-level functions use the servers in
    ``$MCOMP_SEEDS``, or else the file in ``$MCOMP_CONFIG``. If neither is set, they look for
    mcomp.cfg in the current folder, in ``~/.config/mcomp`` and in ``/etc/mcomp``. A file in the
    current folder that another user controls is skipped with a warning.

    Examples
    --------
    >>> with mcomp.scratch() as running:
    ...     with mcomp.connect(running.config) as cluster:
    ...         cluster.create("grid", (2, 3)).shape
    ...
    (2, 3)
    """
    if name is None:
        return Cluster(config, seeds=seeds, timeout=timeout)
    if config is not None or seeds is not None:
        raise _make_error(
            "usage", f"name={name!r} already selects a cluster: omit config and seeds"
        )
    from mcomp._jobs import _named

    return _named.connect(name, timeout)


@overload
def scratch(  # numpydoc ignore=GL08
    servers: int | None = ...,
    size: str | int | None = ...,
    *,
    name: str,
    replicas: int | None = ...,
    interface: str | None = ...,
    ports: str | None = ...,
    snapshots: str | os.PathLike[str] | None = ...,
    resume: str | os.PathLike[str] | None = ...,
    every: str | float | None = ...,
    keep: int | None = ...,
    compress: bool | None = ...,
    encrypt: bool | None = ...,
) -> Named: ...
@overload
def scratch(  # numpydoc ignore=GL08
    servers: int | None = ...,
    size: str | int | None = ...,
    *,
    name: None = ...,
    replicas: int | None = ...,
    on: Any = ...,
    workers: Any = ...,
    launcher: str | None = ...,
    interface: str | None = ...,
    ports: str | None = ...,
    snapshots: str | os.PathLike[str] | None = ...,
    remote_snapshots: bool | None = ...,
    resume: str | os.PathLike[str] | None = ...,
    every: str | float | None = ...,
    keep: int | None = ...,
    compress: bool | None = ...,
    encrypt: bool | None = ...,
) -> Scratch: ...
def scratch(
    servers: int | None = None,
    size: str | int | None = None,
    *,
    name: str | None = None,
    replicas: int | None = None,
    on: Any = None,
    workers: Any = None,
    launcher: str | None = None,
    interface: str | None = None,
    ports: str | None = None,
    snapshots: str | os.PathLike[str] | None = None,
    remote_snapshots: bool | None = None,
    resume: str | os.PathLike[str] | None = None,
    every: str | float | None = None,
    keep: int | None = None,
    compress: bool | None = None,
    encrypt: bool | None = None,
) -> Scratch | Named:
    """Start a temporary cluster, and make it the default.

    The module-level functions then use this cluster, in this process, in the processes that it
    starts, and in the Dask or Ray workers given by `on` or `workers`, also those that arrive later.
    The cluster and its memory disappear when the ``with`` block exits, when you close it, or when
    this process exits or is killed. It gets its own secret, so other users cannot connect.

    With a `name`, the cluster instead stays until its ``stop()`` is called, and your other programs
    on this machine join it with the same call. Closing it only disconnects. See
    :doc:`/docs/how-to/notebooks`.

    A server that dies is restarted with its memory. If one keeps dying, the cluster ends: calls
    then fail, and closing it raises the reason. If a machine leaves with its memory, the calls that
    need it raise `mcomp.errors.ClusterLostError`.

    Under torchrun or mpiexec, every rank calls this function with the same arguments, including
    ``on="torch"`` or a communicator. They all get one cluster, which lasts until the last of them
    has closed it. See :doc:`/docs/how-to/torchrun-and-mpi`.

    In a notebook or REPL, a second call with the same arguments returns the running cluster, so
    running a cell again keeps the arrays.

    Parameters
    ----------
    servers : int, optional
        Total number of servers. Defaults to one per machine, or to `replicas` if `on` is None.
    size : str or int, optional
        Memory that each server reserves at its start, such as "2GiB" or "1.5GB", or a number of
        bytes, which is rounded up to a multiple of 4 KiB. By default, the cluster takes memory when
        you create an array, and gives it back when you remove one. With replicas, the default is
        about 64 MiB instead, or what `resume` needs. The size of /dev/shm is no limit.
    name : str, optional
        Start your cluster of this name, or join it if it is running. Any other arguments that you
        pass must then agree with those of its start. Up to 64 ASCII letters, digits, dots,
        underscores and hyphens. It excludes `workers`, `launcher`, and any `on` but "here".
    replicas : {1, 3, 5}, default 1
        Number of copies of each block.
    on : distributed.Client, {"ray", "slurm", "torch", "here"}, MPI.Comm or list of str, optional
        Where to run the servers: on the machines of a Dask, Ray or Slurm job, on those of the ranks
        in PyTorch's default process group or in a communicator, or on a list of ssh hosts. Defaults
        to this machine. One of several ranks must pass "here" for that, because the others won't
        share its cluster.
    workers : distributed.Client or "ray", optional
        Workers that use the cluster without running its servers, so that they can come and go.
    launcher : str, optional
        A command that replaces ssh, such as "blaunch". It is run as ``launcher HOST /bin/sh``,
        unless it contains "{host}", and must forward its stdin.
    interface : str, optional
        The network interface for the servers, such as "ib0". Defaults to the one that the job's
        framework uses, or through which each machine is reached.
    ports : str, optional
        The range of TCP ports on which the cluster listens, such as "9000:9100", including both
        ends. A machine needs one port, and two more for each of its servers. Rank 0's machine needs
        another one. Defaults to any free ports. See :doc:`/docs/how-to/networks`.
    snapshots : str or path-like, optional
        A folder for snapshots, which is kept afterwards. The cluster saves an exit snapshot there
        when it is closed, also on SIGTERM unless the program handles that signal. Closing raises
        if that snapshot fails. Without a folder, `mcomp.snapshot` needs ``temporary=True``.
    remote_snapshots : bool, default False
        Accept a `snapshots` folder that only the servers' machines see. It excludes `resume`.
    resume : str or path-like, optional
        A folder of snapshots to start from, or one file in it. This implies `snapshots`. The
        cluster loads the newest snapshot. If the job takes checkpoints and was interrupted, it
        loads the last of those instead, unless the job passed `every`. If the folder is empty or
        missing, it starts empty. If `snapshots` names another folder that already has snapshots, it
        resumes from that folder instead.
    every : str or float, optional
        Also save a snapshot at this interval, such as "10min", or a number of seconds. This
        declares that the arrays are a valid state at any instant, as they are with ``once=`` keys.
        It needs `snapshots` or `resume`.
    keep : int, default 3
        Number of periodic and exit snapshots of this work that the folder keeps, at least 1. For a
        program's own checkpoints, see `mcomp.snapshot`.
    compress : bool, default True
        Whether to compress snapshots. Random rows are several times faster to read from an
        uncompressed one.
    encrypt : bool, default True
        Whether to encrypt the traffic between machines. Pass False only on a network that you
        trust, for faster transfers. Peers are then still authenticated when they connect, but
        anyone on the network path can read, change and take over the connection.

    Returns
    -------
    Cluster
        A client that owns the cluster: closing it stops the servers. With a `name`, its method
        ``stop()`` does that instead. Its attribute `resumed` is the path of the snapshot that was
        loaded, or None.

    Raises
    ------
    ValueError
        If the arguments are invalid, for example with more replicas than servers, if they
        contradict the running cluster of that name, if the job's other ranks wouldn't share the
        cluster, or if the snapshot to resume from is damaged.
    MemoryError
        If that snapshot doesn't fit the machines.
    ConnectionError
        If the cluster fails to start. The message names the machine.

    Warns
    -----
    RuntimeWarning
        If the cluster hides that of the command ``mcomp scratch``. Later, if a periodic snapshot
        fails.

    Notes
    -----
    To look at the cluster from a second terminal, print the result's `Cluster.config`, and set
    ``MCOMP_CONFIG`` to that path there. The ``mcomp`` command and Python programs of the same user
    then find this cluster.

    Examples
    --------
    >>> with mcomp.scratch(servers=2):
    ...     len(mcomp.status())
    ...
    2
    """
    arguments = {
        "servers": servers,
        "size": size,
        "replicas": replicas,
        "on": on,
        "workers": workers,
        "launcher": launcher,
        "interface": interface,
        "ports": ports,
        "snapshots": snapshots,
        "remote_snapshots": remote_snapshots,
        "resume": resume,
        "every": every,
        "keep": keep,
        "compress": compress,
        "encrypt": encrypt,
    }
    given: dict[str, Any] = {key: value for key, value in arguments.items() if value is not None}
    if name is not None:
        from mcomp._jobs import _named

        return _named.scratch(name, given)
    from mcomp._jobs import _scratch

    return _scratch.scratch(_scratch.Settings(**given))


create = _default.create
put = _default.put
get = _default.get
attach = _default.attach
remove = _default.remove
ls = _default.ls
snapshot = _default.snapshot
open_snapshot = _default.open_snapshot

batch = _default.batch
lock = _default.lock
barrier = _default.barrier
status = _default.status
local_server = _default.local_server
reconnect = _default.reconnect

__all__ = [
    "Array", "Batch", "Cluster", "Error", "Shard", "Snapshot", "attach", "barrier", "batch",
    "connect", "create", "get", "local_server", "lock", "ls", "open_snapshot", "pin", "put",
    "reconnect", "remove", "scratch", "snapshot", "status", "sync",
]  # fmt: skip

# We import these on first use, so that `import mcomp` stays fast.
_LAZY_CLASSES = {"Array": "_array._shared_array", "Shard": "_shards", "Snapshot": "_snapshots"}
_LAZY_MODULES = ["cache", "ragged", "shared_memory", "xarray", "zarr"]


def __dir__() -> list[str]:
    # `help` and `inspect.getmembers` fetch every listed name, so we omit the lazy modules, which
    # can need packages that are not installed.
    return [*__all__, "__version__", "errors", "raw"]


if not TYPE_CHECKING:
    # Hidden from type checkers, which would otherwise accept any misspelled name.
    def __getattr__(name: str) -> Any:
        if name in _LAZY_CLASSES:
            return getattr(importlib.import_module(f"mcomp.{_LAZY_CLASSES[name]}"), name)
        if name in _LAZY_MODULES:
            return importlib.import_module(f"mcomp.{name}")
        if name == "__version__":
            return importlib.import_module("importlib.metadata").version("mcomp")
        message = f"module 'mcomp' has no attribute {name!r}"
        for module in (errors, raw):
            if name in module.__all__:
                message += f": use {module.__name__}.{name}"
        raise AttributeError(message)
