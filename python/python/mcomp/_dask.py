"""Dask arrays whose chunks are read on the machines that hold them.

Dask's graph optimization drops placement annotations, but its scheduler prefers to run a task where
the task's input is. So with a `distributed.Client`, each chunk depends on an *anchor*: a small
future, placed on the shard's machine, that contains the pickled array.

Every chunk needs its own anchor, because Dask treats many tasks with one shared input as root
tasks, and hands those to any worker. An anchor's placement is only a preference, so a computation
survives the loss of a machine's workers.
"""

from __future__ import annotations

import bisect
import functools
import itertools
import math
import os
import pickle
import socket
import sys
from dataclasses import dataclass
from typing import Any, Protocol

import dask.array
import numpy as np
from dask.array.core import normalize_chunks, slices_from_chunks
from numpy.typing import NDArray


class Array(Protocol):
    """What we need from `mcomp.Array`, which imports this module."""

    @property
    def dtype(self) -> np.dtype[Any]: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    @property
    def order(self) -> str: ...
    def read(self, index: Any = ...) -> NDArray[Any]: ...


class Shard(Protocol):
    """What we need from `mcomp.Shard`."""

    @property
    def rows(self) -> slice: ...
    @property
    def host(self) -> str: ...


def to_dask(array: Array, shards: tuple[Shard, ...], chunks: Any) -> dask.array.Array:
    """Implement `Array.to_dask`."""
    lengths = _chunk_lengths(array, shards, chunks)
    indices = slices_from_chunks(lengths)  # type: ignore[no-untyped-call]
    # Use a random name, since a hash of the contents would not reflect later writes.
    name = f"mcomp-{os.urandom(16).hex()}"
    keys = itertools.product([name], *(range(len(axis)) for axis in lengths))
    tasks: list[tuple[Any, ...]]
    client = _current_client()
    if client is None:
        tasks = [(_Chunk(index, array),) for index in indices]
    else:
        anchors = _anchors(client, array, shards, indices)
        tasks = [(_Chunk(index), anchor) for index, anchor in zip(indices, anchors, strict=True)]
    return dask.array.Array(dict(zip(keys, tasks, strict=True)), name, lengths, array.dtype)  # type: ignore[no-untyped-call]


def without_shards(array: Array, chunks: Any) -> dask.array.Array:
    """Wrap a snapshot's array, which all workers read equally fast, without placing its tasks."""
    lazy: dask.array.Array = dask.array.from_array(array, _chunk_lengths(array, (), chunks))  # type: ignore[no-untyped-call]
    return lazy


@dataclass
class _Anchor:
    """The input of one chunk's task, which ties that task to a machine.

    It claims to be as large as the chunk, because running the task elsewhere would move that many
    bytes. The scheduler weighs this size before it lets an idle worker steal the task. The inflated
    size can also make a worker spill anchors to disk, but that is cheap.
    """

    pickled: bytes
    chunk_bytes: int

    def __sizeof__(self) -> int:
        return self.chunk_bytes


class _Chunk:
    """The task that reads one chunk, either from the given array or from the one in its anchor."""

    def __init__(self, index: tuple[slice, ...], array: Array | None = None) -> None:
        self._index = index
        self._array = array

    def __call__(self, anchor: _Anchor | None = None) -> NDArray[Any]:
        array = self._array if anchor is None else _load(anchor.pickled)
        assert array is not None
        return array.read(self._index)


@functools.lru_cache(16)
def _load(pickled: bytes) -> Array:
    """Unpickle an array. We cache the result, because unpickling sends a request to the cluster."""
    return pickle.loads(pickled)


def _chunk_lengths(
    array: Array, shards: tuple[Shard, ...], chunks: Any
) -> tuple[tuple[int, ...], ...]:
    """Return Dask's chunk lengths for each axis, with an extra cut at every shard boundary."""
    if not array.shape or 0 in array.shape:
        return tuple((length,) for length in array.shape)
    # Dask scales automatic chunks up from this shape. Starting from a whole row (or column, in
    # order "F") favors chunks that are contiguous in memory.
    seed = (1, *array.shape[1:]) if array.order == "C" else (*array.shape[:-1], 1)
    rows, *others = normalize_chunks(chunks, array.shape, dtype=array.dtype, previous_chunks=seed)  # type: ignore[no-untyped-call]
    borders = sorted({0, *itertools.accumulate(rows), *(shard.rows.stop for shard in shards)})
    return tuple(stop - start for start, stop in itertools.pairwise(borders)), *others


def _current_client() -> Any:
    """Return the `distributed.Client` that `compute()` would use, or None."""
    if "distributed" not in sys.modules:
        return None
    client = getattr(dask.base.get_scheduler(), "__self__", None)  # type: ignore[no-untyped-call]
    return client if isinstance(client, sys.modules["distributed"].Client) else None


def _anchors(
    client: Any, array: Array, shards: tuple[Shard, ...], indices: list[tuple[slice, ...]]
) -> list[Any]:
    """Submit one `_Anchor` per chunk, preferably to a worker on the machine with that chunk."""
    pickled = pickle.dumps(array)
    starts = [shard.rows.start for shard in shards]
    hosts = [shard.host for shard in shards]
    workers = _workers_on(client, set(hosts))

    def shard_of(index: tuple[slice, ...]) -> int:
        return bisect.bisect(starts, index[0].start) - 1 if index else 0

    anchors = []
    for shard, group in itertools.groupby(indices, shard_of):
        sizes = [
            array.dtype.itemsize * math.prod(part.stop - part.start for part in index)
            for index in group
        ]
        placement = {"workers": workers[hosts[shard]], "allow_other_workers": True}
        anchors += client.map(_Anchor, [pickled] * len(sizes), sizes, pure=False, **placement)
    return anchors


def _workers_on(client: Any, hosts: set[str]) -> dict[str, list[str]]:
    """Map each server's IP address to the names by which Dask knows the workers on that machine.

    Dask might use a different network than mcomp, so we ask the workers which addresses are theirs.
    """
    workers = {host: [host] for host in hosts}
    if client.asynchronous:
        return workers
    # As a side effect, this call makes the workers import this package. Otherwise that import would
    # delay the anchor tasks, and idle workers on other machines would steal them.
    for worker, own in client.run(_own_addresses, hosts, on_error="ignore").items():
        for host in own:
            workers[host].append(worker)
    return workers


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
