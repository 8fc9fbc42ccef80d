"""Warnings about writes after which an array's idempotency keys might not describe its values.

We never drop keys by ourselves, because we can't tell a reset from a deliberate correction.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Iterable
from contextlib import suppress

import numpy as np

from mcomp import _core, _keys, _tasks
from mcomp._errors import Error, KeysWarning, NotFoundError, RerunWarning, UsageError
from mcomp._named_bytes import ARRAY
from mcomp._storage import _loaded, _transfer
from mcomp._storage._storage import Storage
from mcomp._write._sources import Source, of_storage
from mcomp._write._write import Write

_LOOKUP_SECONDS = 3
"""How long a write waits to learn whether there are keys. The write itself needs no Raft quorum."""

_OUTAGE_SECONDS = 60
"""How long we make no more lookups for an array after one has failed."""

_BURST = 16
"""How often in a row we look up keys after an update that is no reset. Then it is once a second."""

_SAMPLED_ELEMENTS = 61
"""A prime, so that the samples of a table rarely all come from its first column."""

_failed_at: weakref.WeakKeyDictionary[_core.Cluster, float] = weakref.WeakKeyDictionary()

_paid_until: weakref.WeakKeyDictionary[_core.Cluster, float] = weakref.WeakKeyDictionary()
"""A leaky bucket for each handle: the time at which its recent lookups no longer count."""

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


def check_reset(array: Storage, value: object, *, may_sample: bool = True) -> None:
    """Warn if an array that has been overwritten completely with `value` has keys.

    Only the Raft leader knows the keys of other processes. We ask it after each reset. But a
    simulation might store new data in each step, so for such values we limit the rate of our
    lookups. Without `may_sample`, they only warn of keys that this process has seen.
    """
    now = time.monotonic()
    if now < _failed_at.get(array.handle, -math.inf) + _OUTAGE_SECONDS:
        return
    if _is_new_data(value) and not _keys.keys_of(array.handle, array.layout).were_in_use:
        debt = max(_paid_until.get(array.handle, now) - now, 0)
        if not may_sample or debt >= _BURST:
            return
        _paid_until[array.handle] = now + debt + 1
    try:
        if array.handle.last_child(_LOOKUP_SECONDS) is None:
            return
        finding = "keeps its keys, so calls with those keys will add nothing"
    except (ConnectionError, TimeoutError, BlockingIOError):
        _failed_at[array.handle] = now
        finding = "keeps any keys that it has, which could not be looked up without a Raft leader"
    except Error:
        # The array is gone, and its keys with it.
        return
    remedy = "to start again, call its forget() first"
    _tasks.warn(KeysWarning(f"all of {array.name!r} is overwritten, but it {finding}: {remedy}"))


def _is_new_data(value: object) -> bool:
    """Return whether a value is an ndarray that doesn't repeat one element, as a reset would."""
    if not isinstance(value, np.ndarray) or value.size < 2:
        return False
    # Comparing every element would slow down large writes. A miss only costs a lookup.
    sample = np.asarray(value).squeeze().flat[:: value.size // _SAMPLED_ELEMENTS + 1]
    if sample.dtype.char in "gGV" and not sample.dtype.hasobject:
        sample = _transfer.copy_of(sample)
        _transfer.clear_padding(sample)
    return sample[1:].tobytes() != sample[:-1].tobytes()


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
    if any(handle.last_child(math.inf) for handle in owners.values()):
        message = (
            f"{name!r} is replaced by a copy without its keys, so finished calls count again: "
            "ask pending() beforehand, and run only those. To go back to a snapshot with its keys, "
            "use the snapshot's restore()"
        )
        _tasks.warn(KeysWarning(message))
