"""Warnings about writes after which an array's idempotency keys might not describe its values.

We never drop keys by ourselves, because we can't tell a reset from a deliberate correction.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress

import numpy as np

from mcomp import _core, _keys, _tasks
from mcomp._errors import (
    ClusterLostError,
    Error,
    KeysWarning,
    NotFoundError,
    RerunWarning,
    RestoredError,
    UsageError,
)
from mcomp._named_bytes import ARRAY
from mcomp._storage import _loaded
from mcomp._storage._storage import Storage
from mcomp._write._sources import Source, of_storage
from mcomp._write._write import Write

_LOOKUP_SECONDS = 3
"""How long a write waits to learn whether there are keys. The write itself needs no Raft quorum."""

_OUTAGE_LOOKUP_SECONDS = 0.05
"""How long it waits during an outage, so that a program without a quorum keeps running."""

_OUTAGE_SECONDS = 20
"""How long we assume an outage after a failed lookup, unless another one succeeds."""

_outage_ends: dict[str, float] = {}
"""The monotonic time until which we assume an outage, by the name of the cluster."""

_warned_of_replicas: weakref.WeakSet[_core.Cluster] = weakref.WeakSet()


def check_addition(write: Write, is_lazy: bool) -> None:
    """Warn if a killed worker or a resumed job would leave the sum wrong or unfinished."""
    handle = write.target.handle
    if _keys.check_key(write.key, "add_at"):
        if handle.replicas > 1 and handle not in _warned_of_replicas:
            _warned_of_replicas.add(handle)
            message = (
                f"{write.target.name!r} has replicas, so an add_at whose worker is killed halfway "
                "can't be completed, and blocks its key: to survive that, use replicas=1 with "
                "snapshots"
            )
            _tasks.warn(KeysWarning(message))
    elif is_lazy and write.key is _keys.UNSET and handle.saves:
        message = (
            "add_at was called with Dask arrays and without once=, in a cluster that saves "
            "snapshots. A job that resumes from one would add the finished chunks again: pass "
            "once=key, or once=False if that does not matter"
        )
        _tasks.warn(RerunWarning(message))


def check_reset(arrays: Sequence[Storage]) -> None:
    """Warn about those arrays that have keys, because a call overwrites them completely.

    Any process might have used a key, so we ask the metadata, in one round trip for all arrays.
    """
    if not arrays:
        return
    finding = "keeps its keys, so calls with those keys will add nothing"
    flags = _have_keys(arrays)
    if flags is None:
        finding = "keeps any keys that it has, which could not be looked up (see mcomp.status())"
        flags = [True] * len(arrays)
    for array, might_have_keys in zip(arrays, flags, strict=True):
        if might_have_keys:
            message = (
                f"all of {array.name!r} is being overwritten, but it {finding}: to start again, "
                "call its forget() first"
            )
            _tasks.warn(KeysWarning(message))


def _have_keys(arrays: Sequence[Storage]) -> list[bool] | None:
    """Return whether each of a cluster's arrays has keys, or None if we could not find out."""
    handle = arrays[0].handle
    is_outage = time.monotonic() < _outage_ends.get(handle.name, -math.inf)
    timeout = _OUTAGE_LOOKUP_SECONDS if is_outage else _LOOKUP_SECONDS
    try:
        flags = handle.have_children([array.allocation for array in arrays], timeout)
    except (ClusterLostError, RestoredError):
        # The keys no longer matter, and a warning would distract from the error of the next write.
        return [False] * len(arrays)
    except Error:
        if not is_outage:
            _outage_ends[handle.name] = time.monotonic() + _OUTAGE_SECONDS
        return None
    _outage_ends.pop(handle.name, None)
    return flags


def outgrown(
    core: _core.Cluster, old: _core.Allocation | None, length: int, max_length: int
) -> list[Source]:
    """Return the replaced array as a source, if its successor has its length but more room.

    The successor is then a copy, even if the program has loaded its values in between.
    """
    if old is None or ARRAY not in dict(old.labels):
        return []
    # A damaged array must stay replaceable.
    with suppress(UsageError, NotFoundError):
        array = Storage(core, old, "r")
        if array.capacity and 0 < length <= array.capacity.shape[0] < max_length:
            source = of_storage(array.frozen())
            return [source] if source.shape[0] == length else []
    return []


def loaded_from(core: _core.Cluster, name: str, value: object) -> list[Source]:
    """Return the replaced array as a source, if `value` came from reading all of that name."""
    if type(value) is not np.ndarray or not _loaded.is_copy_of(name, value):
        return []
    # Zeros are a fresh start, wherever they came from.
    if np.count_nonzero(value) and (old := core.find(name)) is not None:
        with suppress(UsageError, NotFoundError):
            source = of_storage(Storage(core, old, "r").frozen())
            return [source] if source.shape == value.shape else []
    return []


def check_replacement(name: str, sources: Iterable[Source]) -> None:
    """Warn if an array or a dataset is replaced by a copy that leaves keys behind."""
    owners = {}
    for source in sources:
        for array in source.inputs():
            if array is None or not f"{array.name}/".startswith(f"{name}/"):
                continue
            owners[array.allocation.generation] = array.handle
            if array.name != name and array.membership is not None:
                handle, dataset = array.membership.dataset()
                owners[dataset.generation] = handle
    if any(handle.last_child() for handle in owners.values()):
        message = (
            f"{name!r} is replaced by a copy without its keys, so finished calls count again: "
            "ask pending() beforehand, and run only those. To go back to a snapshot with its keys, "
            "use the snapshot's restore()"
        )
        _tasks.warn(KeysWarning(message))
