"""Refuses the writes after which an array's idempotency keys would not describe its values.

We never drop keys by ourselves, because we can't tell a reset from a deliberate correction.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from mcomp import _core, _keys, _named_bytes, _tasks
from mcomp._casts import _masks_and_units
from mcomp._errors import Error, ReplicasWarning, make
from mcomp._storage import _index
from mcomp._storage._storage import Storage
from mcomp._write._write import Write

_LOOKUP_SECONDS = 24 * 60 * 60
"""How long we wait to learn whether there are keys. The client's own timeout ends that sooner."""

_SAMPLES = 32
"""How many elements `is_zeros` looks at before it scans a whole array."""

_warned_of_replicas: weakref.WeakSet[_core.Cluster] = weakref.WeakSet()


def check_repeats(write: Write, is_lazy: bool) -> None:
    """Raise if a rerun task or a resumed job would apply a write twice."""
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
        raise make(
            "usage",
            f"{method} of Dask arrays to {write.target.name!r} needs once= in a cluster that saves "
            "snapshots, because a job that resumes from one would add the finished chunks again: "
            "pass once=key, or once=False if that does not matter",
        )


def is_reset(array: Storage, write: Write, value: Any) -> bool:
    """Return whether a write assigns a scalar, or nothing but zeros, to all of `array`."""
    view = write.view
    whole = write.target.whole
    if write.operation.accumulates or view.size != whole.size or array.rows is not None:
        return False
    if view.kind is not _index.Kind.BASIC or view.dtype != whole.dtype or whole.size == 0:
        return False
    if type(value) in _masks_and_units.SCALARS or getattr(value, "ndim", None) == 0:
        # An array of one element is often a flag, which must not need the Raft leader to be set.
        return whole.size > 1 or is_zeros(np.asarray(value))
    return is_zeros(value)


def is_zeros(value: Any) -> bool:
    """Return whether a value is a number, an ndarray or a list that has nothing but zeros."""
    if isinstance(value, (list, tuple)):
        return all(map(is_zeros, value))
    if type(value) in (bool, int, float, complex):
        return not value
    if not isinstance(value, (np.ndarray, np.generic)):
        return False
    data = np.asarray(value)
    step = data.size // _SAMPLES
    if step > _SAMPLES and np.count_nonzero(data.flat[::step]):
        return False
    return not np.count_nonzero(data)


def check_reset(arrays: Sequence[Storage]) -> None:
    """Raise if any of the arrays that a call is about to reset has keys."""
    flags = _have_keys(arrays[0].handle, [array.allocation for array in arrays])
    for array, has_keys in zip(arrays, flags, strict=True):
        if has_keys:
            raise make(
                "usage",
                f"cannot reset {array.name!r} while it has keys from once=, because calls with "
                "those keys would then add nothing: to start again, call its forget() first",
            )


def check_replacement(
    core: _core.Cluster, name: str, variables: Iterable[_core.Allocation] = ()
) -> None:
    """Raise if the array, or the dataset with these variables, that `put` will replace has keys.

    The new values might be a copy of the old ones, even if they come from an ndarray.
    """
    old = core.find(name)
    if old is None or not any(_have_keys(core, [old, *variables])):
        return
    is_dataset = _named_bytes.DATASET in dict(old.labels)
    forget = f"mcomp.xarray.forget({name!r})" if is_dataset else "its forget()"
    raise make(
        "usage",
        f"cannot replace {name!r} while it has keys from once=, because its finished calls would "
        f"then count again: ask pending() which calls are left, and call {forget} first. To go "
        "back to a snapshot with its keys, use the snapshot's restore()",
    )


def _have_keys(core: _core.Cluster, allocations: list[_core.Allocation]) -> list[bool]:
    """Return whether each allocation has keys.

    Any process might have used a key, so we ask the Raft leader, in one round trip for all of them.
    """
    try:
        return core.have_children(allocations, _LOOKUP_SECONDS)
    except Error as error:
        error.add_note(
            "nothing was written: resetting or replacing a whole array first looks for its keys, "
            "which needs a majority of the servers"
        )
        raise
