"""Dask arrays whose chunks are read on the machines that hold them.

Dask's graph optimization drops placement annotations, and fuses and renames tasks. So with a
`distributed.Client`, each task that reads a chunk contains a `ChunkSource` with the chunk's
machine, and a scheduler plugin (`_plugin`) finds it in the optimized graph. The graph itself
needs no state in Dask's cluster, so it survives a restart, and any scheduler can run it.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import importlib
import io
import itertools
import math
import os
import pickle
import socket
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import cloudpickle
import dask.array
import numpy as np
from dask.array.core import getter, normalize_chunks, slices_from_chunks
from numpy.typing import NDArray

from mcomp import _pickles
from mcomp._libraries import dask_internals, picklers
from mcomp._named_bytes import is_instance
from mcomp._storage import _transfer
from mcomp._storage._storage import Storage, check_dims

task_spec = dask_internals.import_task_spec()

_MAX_SEED_CHUNKS = 100_000

Check = Callable[[Storage, NDArray[Any]], None]
"""A function that can refuse the elements which a task has read from an array."""


def to_dask(
    array: Storage, chunks: Any, copy: bool, check: Check | None = None
) -> dask.array.Array:
    """Implement `Array.to_dask`."""
    lengths = chunk_lengths(array, _chunks_by_axis(array, chunks))
    shards = array.shards()
    # Use a random name, since a hash of the contents would not reflect later writes.
    name = f"mcomp-{os.urandom(16).hex()}"
    # A snapshot's array has no shards, and all workers read it equally fast.
    client = _current_client() if shards else None
    lazy: dask.array.Array
    if client is None and copy and check is None:
        lazy = dask.array.from_array(array, lengths, name=name)  # type: ignore[no-untyped-call]
        return lazy

    hosts_of_shards = []
    if client is not None:
        _register_plugin(client)
        addresses = [array.handle.host(server) for server, _ in shards]
        dask_hosts = _dask_hosts(client, set(addresses))
        hosts_of_shards = [dask_hosts[address] for address in addresses]
    pickled = pickle.dumps(array)
    tasks = {}
    keys = itertools.product([name], *(range(len(axis)) for axis in lengths))
    indices = slices_from_chunks(lengths)  # type: ignore[no-untyped-call]
    for key, index in zip(keys, indices, strict=True):
        nbytes = array.dtype.itemsize * math.prod(part.stop - part.start for part in index)
        shard = _shard_of(index, array.layout.split_axis, shards)
        hosts = hosts_of_shards[shard] if hosts_of_shards else frozenset()
        source = ChunkSource(pickled, nbytes, hosts, copy, check)
        # Dask merges a later slice into the read only if the task calls its own `getter`.
        tasks[key] = task_spec.Task(key, getter, task_spec.DataNode(None, source), index)
    return dask.array.Array(tasks, name, lengths, array.dtype)  # type: ignore[no-untyped-call]


@dataclass
class ChunkSource:
    """The array that one task reads its chunk from, and what the scheduler needs to place it."""

    pickled: bytes
    chunk_bytes: int
    hosts: frozenset[str]
    """The addresses by which Dask might know the chunk's machine."""

    copy: bool = True
    check: Check | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        if picklers.purpose() != "send":
            _pickles.check_array_is_not_saved(_load(self.pickled).name)
        return ChunkSource, (self.pickled, self.chunk_bytes, self.hosts, self.copy, self.check)

    def __getitem__(self, index: Any) -> NDArray[Any]:
        array = _load(self.pickled)
        elements = array[index] if self.copy else array.view_or_copy(index)
        if self.check is not None:
            self.check(array, np.asarray(elements))
        return elements


@functools.lru_cache(16)
def _load(pickled: bytes) -> Storage:
    """Unpickle an array. We cache the result, because its first use costs an extra request."""
    return pickle.loads(pickled)


def arrays_in(lazy: dask.array.Array) -> list[Storage | None]:
    """Return the shared arrays in the graph of a Dask array, with None for any unknown ones.

    Pickling is the only way to visit all that a task refers to, such as the variables of a closure.
    """
    found: set[Storage | None] = set()

    class Visitor(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, value: Any) -> bool | None:
            """Return None to look inside the value."""
            if isinstance(value, ChunkSource):
                value = _load(value.pickled)
            if isinstance(value, Storage):
                found.add(value)
                return True
            if isinstance(value, np.ndarray):
                if not value.dtype.hasobject and _transfer.is_mapped(value):
                    found.add(None)
                return True
            # An open file can't be pickled, but it can't refer to a shared array either.
            is_file = is_instance(value, "h5py", "Dataset")
            return is_file or is_instance(value, "netCDF4", "Variable") or None

    try:
        Visitor(io.BytesIO()).dump(lazy.dask)
    except Exception:
        found.add(None)
    return list(found)


def _shard_of(index: tuple[slice, ...], axis: int, shards: list[tuple[int, slice]]) -> int:
    """Return the position of the shard with a chunk's middle, as a chunk can span shards."""
    middle = (index[axis].start + index[axis].stop) // 2 if index else 0
    return bisect.bisect(shards, middle, key=lambda shard: shard[1].start) - 1


def _chunks_by_axis(array: Storage, chunks: Any) -> Any:
    """Convert a dict of chunk lengths to a tuple, because Dask ignores keys it doesn't know."""
    if not isinstance(chunks, Mapping):
        return chunks
    axes = range(array.ndim)
    dims = array.dims or tuple(f"dim_{axis}" for axis in axes)
    check_dims([key for key in chunks if key not in axes], dims)
    return tuple(chunks.get(dim, chunks.get(axis, -1)) for axis, dim in enumerate(dims))


def chunk_lengths(array: Storage, chunks: Any) -> tuple[tuple[int, ...], ...]:
    """Return Dask's chunk lengths for each axis. Automatic chunks end at every shard boundary."""
    if not array.shape:
        return ()
    lengths: tuple[tuple[int, ...], ...]
    if 0 in array.shape:
        # Dask would divide by zero to choose chunks, and there is nothing to divide anyway.
        asked = chunks if isinstance(chunks, (tuple, list)) else (chunks,) * len(array.shape)
        chunks = tuple(-1 if isinstance(each, str) else each for each in asked)
        lengths = normalize_chunks(chunks, array.shape, dtype=array.dtype)  # type: ignore[no-untyped-call]
        return lengths
    # Dask scales automatic chunks up from this shape. Starting from a whole row (or column, in
    # order "F") favors chunks that are contiguous in memory. Dask first lists all chunks of that
    # shape, though, so for a long axis we start from several rows.
    seed = list(array.shape)
    slowest = 0 if array.order == "C" else -1
    seed[slowest] = math.ceil(seed[slowest] / _MAX_SEED_CHUNKS)
    lengths = normalize_chunks(chunks, array.shape, dtype=array.dtype, previous_chunks=tuple(seed))  # type: ignore[no-untyped-call]
    axis = array.layout.split_axis
    if not _is_automatic(chunks, axis):
        return lengths
    borders = {0, *itertools.accumulate(lengths[axis]), *(rows.stop for _, rows in array.shards())}
    cut = tuple(stop - start for start, stop in itertools.pairwise(sorted(borders)))
    return *lengths[:axis], cut, *lengths[axis + 1 :]


def _is_automatic(chunks: Any, axis: int) -> bool:
    """Return whether `chunks` lets Dask choose for an axis, with "auto" or a size such as "1MB"."""
    if isinstance(chunks, (tuple, list)):
        return isinstance(chunks[axis], str)
    return isinstance(chunks, str)


def _current_client() -> Any:
    """Return the `distributed.Client` that `compute()` would use, or None."""
    if sys.modules.get("distributed") is None:
        return None
    # Unlike `sys.modules`, an import waits for another thread that is still loading the module.
    distributed = importlib.import_module("distributed")
    try:
        get = dask.base.get_scheduler()  # type: ignore[no-untyped-call]
    except RuntimeError:
        # Dask refuses to return an asynchronous client, whose users call `client.compute` instead.
        with contextlib.suppress(ValueError):
            return distributed.default_client()
        return None
    client = getattr(get, "__self__", None)
    return client if isinstance(client, distributed.Client) else None


def _register_plugin(client: Any) -> None:
    """Make the scheduler place our tasks. The plugin stays registered across `client.restart()`."""
    from mcomp._dask._plugin import ChunkPlacement

    plugin = ChunkPlacement(ChunkSource)
    if client.asynchronous:
        client.loop.add_callback(client.register_plugin, plugin)
    else:
        client.register_plugin(plugin)


def _dask_hosts(client: Any, hosts: set[str]) -> dict[str, frozenset[str]]:
    """Map each server's IP address to the addresses by which Dask might know that machine.

    Dask might use a different network than mcomp, so we ask the workers which addresses are theirs.
    We keep only their hosts, because a worker gets a new port when it restarts.
    """
    from distributed.comm.addressing import get_address_host

    found = {host: frozenset([host]) for host in hosts}
    if client.asynchronous:
        return found
    # As a side effect, this call makes the workers import this package. Otherwise that import would
    # delay the first tasks, and idle workers on other machines would steal them.
    for worker, own in client.run(_own_addresses, hosts, on_error="ignore").items():
        for host in own:
            found[host] |= {get_address_host(worker)}
    return found


def _own_addresses(hosts: set[str]) -> list[str]:
    """Return those `hosts` that are addresses of this machine, found by trying to bind to them."""
    own = []
    for host in hosts:
        try:
            with socket.socket(
                socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM
            ) as probe:
                probe.bind((host, 0))
        except OSError:
            continue
        own.append(host)
    return own
