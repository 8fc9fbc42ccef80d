"""Builds the writes to existing elements: assignments and accumulations, also for a batch."""

from __future__ import annotations

from typing import Any

import numpy as np

from mcomp import _core, _keys, _tasks
from mcomp._casts import _masks_and_units
from mcomp._operations import ASSIGN, Operation
from mcomp._storage import _transfer
from mcomp._storage._storage import Storage
from mcomp._write import (
    _checks,
    _dimensions,
    _executor,
    _key_checks,
    _signals,
    _sources,
)
from mcomp._write._write import Write

_PLAIN_TYPES = _masks_and_units.SCALARS | {np.ndarray, _masks_and_units.PlainList}
"""The values that need no check and no executor. They take the fast path to `Write.apply`."""


def write_to(
    array: Storage,
    index: Any,
    operation: Operation,
    key: Any = _keys.UNSET,
    check_values: bool = True,
) -> Write:
    """Check an index, and return the write to the elements that it selects."""
    array.check_writable()
    target = array if array.capacity is None else array.frozen()
    is_lazy = False
    if type(index) not in (int, slice, np.ndarray):
        if _dimensions.has_labels(index):
            # This raises if the labels of the index contradict the array's.
            _dimensions.selected_axes(target.whole, index, target.dims)
        # An assignment computes its index here, because the last of several values must win.
        entries = index if isinstance(index, tuple) else (index,)
        is_lazy = operation.accumulates and any(map(_sources.is_lazy, entries))
    view = target.whole if is_lazy else target.whole.select(index)
    casting = operation.casting
    form = None if target.membership is None else target.form()
    return Write(
        target, view, index, operation, casting, key, form, is_lazy, check_values=check_values
    )


def update(
    array: Storage,
    index: Any,
    value: Any,
    operation: Operation,
    key: Any = _keys.UNSET,
    check_values: bool = True,
) -> None:
    """Implement an assignment, `add_at`, `min_at` or `max_at`."""
    write = write_to(array, index, operation, key, check_values)
    if not operation.is_idempotent:
        _key_checks.check_repeats(write, write.has_lazy_index or _sources.is_lazy(value))
    value = _masks_and_units.marked_if_plain(value)
    if _key_checks.is_reset(array, write, value):
        _key_checks.check_reset([array])
    if type(value) in _PLAIN_TYPES and not write.has_lazy_index:
        write.apply(value, array.handle)
    else:
        _executor.run([_checks.checked(write, value)])


def assign_and_signal(array: Storage, index: Any, value: Any, counter: _signals.Counter) -> None:
    """Implement `Array.write` with a signal."""
    write = write_to(array, index, ASSIGN)
    if _key_checks.is_reset(array, write, value):
        _key_checks.check_reset([array])
    if type(value) not in _PLAIN_TYPES or getattr(value, "nbytes", 0) > _transfer.SLAB_BYTES:
        copy = _checks.checked(write, value)
        nbytes = copy.source.nbytes
        if nbytes > _transfer.SLAB_BYTES:
            _signals.write_long(lambda: _executor.run([copy]), nbytes, array.name, counter)
            return
        value = copy.source.load()
    _tasks.note_write(array.name)
    _signals.write(array.handle, *write.in_memory_order(write.convert(value)), array.name, counter)


def batch_item(write: Write, value: Any, handle: _core.Cluster) -> _core._BatchItem:
    """Return a write as the operation of a `Batch`, with a copy of its value."""
    if write.has_lazy_index or (write.operation.accumulates and _sources.is_lazy(value)):
        raise TypeError(
            "a batch can't add Dask arrays, because their chunks are added on the workers: "
            "call the array's own add_at()"
        )
    if not write.operation.is_idempotent:
        _key_checks.check_repeats(write, is_lazy=False)
    value = _masks_and_units.marked_if_plain(value)
    if type(value) not in _PLAIN_TYPES:
        value = _checks.checked(write, value).source.load()
    return write.batch_item(value, handle, copy=True)
