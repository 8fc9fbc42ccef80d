"""Warnings about writes after which an array's idempotency keys might not describe its values.

We never drop keys by ourselves, because we can't tell a reset from a deliberate correction.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Iterable
from typing import Any

from mcomp import _core, _keys, _tasks
from mcomp._casts._masks_and_units import SCALARS
from mcomp._errors import Error, KeysWarning, RerunWarning
from mcomp._storage._storage import Storage
from mcomp._write._sources import Source
from mcomp._write._write import Write

_LOOKUP_SECONDS = 3
"""How long a write waits to learn whether there are keys. The write itself needs no Raft quorum."""

_RECHECK_SECONDS = 1
_OUTAGE_SECONDS = 60

_looked_up_at: weakref.WeakKeyDictionary[_core.Cluster, float] = weakref.WeakKeyDictionary()
"""When we last asked for the keys of each handle. During an outage, when we will ask again."""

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


def check_reset(array: Storage, write: Write, value: Any, *, shares_round_trip: bool) -> None:
    """Warn if an assignment covers all of an array that has keys.

    Only the Raft leader knows the keys of other processes. We always ask it about a fill with a
    scalar. A simulation can assign other values in each step, though, so for those we ask once a
    second, and not at all if the call `shares_round_trip` with others in order to save time.
    """
    view = write.view
    if array.rows is not None or view.lookups or not 0 < write.target.whole.size <= view.size:
        return
    is_element = not view.shape and array.ndim > 0
    if _keys.keys_of(array.handle, array.layout).were_in_use or (
        type(value) in SCALARS and not is_element
    ):
        interval = 0
    elif is_element or shares_round_trip:
        return
    else:
        interval = _RECHECK_SECONDS
    if time.monotonic() < _looked_up_at.get(array.handle, -math.inf) + interval:
        return
    _looked_up_at[array.handle] = time.monotonic()
    try:
        if array.handle.last_child(_LOOKUP_SECONDS) is None:
            return
        finding = "keeps its keys, so calls with those keys will add nothing"
    except (ConnectionError, TimeoutError, BlockingIOError) as error:
        _looked_up_at[array.handle] += _OUTAGE_SECONDS
        finding = f"keeps any keys that it has, which could not be looked up ({error})"
    except Error:
        # The array is gone, and its keys with it.
        return
    remedy = "to start again, call its forget() first"
    _tasks.warn(KeysWarning(f"all of {array.name!r} is overwritten, but it {finding}: {remedy}"))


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
    if any(handle.last_child(math.inf) for handle in owners.values()):
        message = (
            f"{name!r} is replaced by a copy without its keys, so finished calls count again: "
            "ask pending() beforehand, and run only those. To go back to a snapshot with its keys, "
            "use the snapshot's restore()"
        )
        _tasks.warn(KeysWarning(message))
