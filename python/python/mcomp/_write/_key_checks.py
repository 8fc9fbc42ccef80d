"""Warnings about writes after which an array's idempotency keys might not describe its values.

We never drop keys by ourselves, because we can't tell a reset from a deliberate correction.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Iterable, Sequence

from mcomp import _core, _keys, _tasks
from mcomp._errors import (
    ClusterLostError,
    Error,
    LostKeysWarning,
    ReplicasWarning,
    RerunWarning,
    RestoredError,
    StaleKeysWarning,
)
from mcomp._storage._storage import Storage
from mcomp._write._write import Write

_LOOKUP_SECONDS = 3
"""How long a write waits to learn whether there are keys. A fill itself needs no Raft quorum."""

_OUTAGE_LOOKUP_SECONDS = 0.05
"""How long it waits during an outage, so that a program without a quorum keeps running."""

_OUTAGE_SECONDS = 20
"""How long we assume an outage after a failed lookup, unless another one succeeds."""

_outage_ends: dict[str, float] = {}
"""The monotonic time until which we assume an outage, by the name of the cluster."""

_warned_of_replicas: weakref.WeakSet[_core.Cluster] = weakref.WeakSet()


def check_repeats(write: Write, is_lazy: bool) -> None:
    """Warn if a killed worker or a resumed job would apply a write twice, or only in part."""
    handle = write.target.handle
    method = f"{write.operation.name}_at"
    if _keys.check_key(write.key, method):
        if handle.replicas > 1 and handle not in _warned_of_replicas:
            _warned_of_replicas.add(handle)
            message = (
                f"{write.target.name!r} has replicas, so an {method} whose worker is killed "
                "halfway can't be completed, and blocks its key: to survive that, use replicas=1 "
                "with snapshots"
            )
            _tasks.warn(ReplicasWarning(message))
    elif is_lazy and write.key is _keys.UNSET and handle.saves:
        message = (
            f"{method} was called with Dask arrays and without once=, in a cluster that saves "
            "snapshots. A job that resumes from one would add the finished chunks again: pass "
            "once=key, or once=False if that does not matter"
        )
        _tasks.warn(RerunWarning(message))


def check_fill(arrays: Sequence[Storage]) -> None:
    """Warn about those arrays that have keys, because a call fills them with a scalar."""
    finding = "keeps its keys, so calls with those keys will add nothing"
    flags = _have_keys(arrays[0].handle, [array.allocation for array in arrays])
    if flags is None:
        finding = "keeps any keys that it has, which could not be looked up (see mcomp.status())"
        flags = [True] * len(arrays)
    for array, might_have_keys in zip(arrays, flags, strict=True):
        if might_have_keys:
            message = (
                f"all of {array.name!r} is being overwritten, but it {finding}: to start again, "
                "call its forget() first"
            )
            _tasks.warn(StaleKeysWarning(message))


def check_replacement(
    core: _core.Cluster, name: str, variables: Iterable[_core.Allocation] = ()
) -> None:
    """Warn if the array, or the dataset with these variables, that `put` will replace has keys."""
    old = core.find(name)
    if old is None:
        return
    flags = _have_keys(core, [old, *variables])
    if flags is None or any(flags):
        keys = "its keys" if flags else "any keys that it has, which could not be looked up"
        message = (
            f"{name!r} is being replaced and loses {keys}, so finished calls count again: ask "
            "pending() beforehand and run only those, or call forget() first to start again. To go "
            "back to a snapshot with its keys, use the snapshot's restore()"
        )
        _tasks.warn(LostKeysWarning(message))


def _have_keys(core: _core.Cluster, allocations: list[_core.Allocation]) -> list[bool] | None:
    """Return whether each allocation has keys, or None if we could not find out.

    Any process might have used a key, so we ask the Raft leader, in one round trip for all of them.
    """
    is_outage = time.monotonic() < _outage_ends.get(core.name, -math.inf)
    timeout = _OUTAGE_LOOKUP_SECONDS if is_outage else _LOOKUP_SECONDS
    try:
        flags = core.have_children(allocations, timeout)
    except (ClusterLostError, RestoredError):
        # The keys no longer matter, and a warning would distract from the error of the next write.
        return [False] * len(allocations)
    except Error:
        if not is_outage:
            _outage_ends[core.name] = time.monotonic() + _OUTAGE_SECONDS
        return None
    _outage_ends.pop(core.name, None)
    return flags
