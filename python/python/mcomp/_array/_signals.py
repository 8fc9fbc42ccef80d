"""Writes that add 1 to a counter when they are complete.

The extension sends a short write together with its addition. A long one is an ordinary transfer,
with a progress bar, and the addition follows it.
"""

from __future__ import annotations

import operator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display
from mcomp._array import _transfer
from mcomp._array._index import Kind
from mcomp._array._view import View
from mcomp._errors import Error, make

# Limits of a short write.
_MAX_BYTES = 1 << 24
_MAX_RUNS = 1 << 16

Counter = tuple[_core.Cluster, int]
"""A handle, and the offset of a word in it."""


def write(
    handle: _core.Cluster, view: View, data: NDArray[Any], name: str, counter: Counter
) -> None:
    """Like `_transfer.write`, and then adds 1 to the counter."""
    nbytes = data.size * view.dtype.itemsize
    axis, length = view.run()
    if nbytes == 0:
        counters, offset = counter
        counters.add(offset, 1)
    elif nbytes > min(_MAX_BYTES, _MAX_RUNS * length) or view.kind is Kind.FIELDS:
        _write_long(handle, view, data, name, counter)
    else:
        if not data.flags.c_contiguous:
            data = _transfer.copy_of(data)
        if axis == 0:
            handle.write_and_signal(view.offset, data, counter)
        else:
            handle.scatter_and_signal(view.offsets(axis).view(np.uint64), length, data, counter)


def parties_of(parties: int) -> int:
    """Checks the number of parties of a barrier."""
    if not 0 < operator.index(parties) < 2**32:
        raise make("usage", f"invalid number of barrier parties ({parties}): use 1 to {2**32 - 1}")
    return parties


def _write_long(
    handle: _core.Cluster, view: View, data: NDArray[Any], name: str, counter: Counter
) -> None:
    counters, offset = counter
    # A counter that has ended or is unaligned prevents the write.
    counters.wait(offset, 0, 0)
    _transfer.write(handle, view, data, name)
    try:
        counters.add(offset, 1)
    except Error as error:
        raise _display.partly_written(error, view.nbytes, name) from error
