"""Copies between a `View` of an allocation and a NumPy array of the same dtype and shape.

The array may be a mapping of the same allocation. As in NumPy, the result is then that of a copy through private memory.
Both functions are fastest in C order, so the caller transposes an array in Fortran order.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display
from mcomp._errors import Error
from mcomp._view import View

_MAX_RUNS = 1 << 16
"""Runs in one call of the extension."""

_CLOSE = 4
"""Elements that fill at least one in this many bytes of their range are read together with the gaps between them."""


def read(handle: _core.Cluster, view: View, out: NDArray[Any], name: str) -> None:
    """Fills `out`. `name` is for the progress bar."""
    # NumPy gives one byte to each element of an array of "S0".
    nbytes = out.size * view.dtype.itemsize
    if nbytes == 0:
        return
    if view.run_bytes() != nbytes or not out.flags.c_contiguous:
        out[...] = _fetch(handle, view)
    elif nbytes <= _display.PART or handle.is_mapped(out):
        handle.read_into(view.offset, out)
    else:
        _display.transfer(handle.read_into, view.offset, bytes_of(out), name)


def write(handle: _core.Cluster, view: View, data: NDArray[Any], name: str) -> None:
    """Writes `data`. `name` is for the progress bar and for errors."""
    nbytes = data.size * view.dtype.itemsize
    if nbytes == 0:
        return
    if view.run_bytes() != nbytes:
        _scatter(handle, view, bytes_of(copy_of(data)), name)
        return
    if not data.flags.c_contiguous:
        data = copy_of(data)
    if nbytes <= _display.PART or handle.is_mapped(data):
        handle.write(view.offset, data)
    else:
        _display.transfer(handle.write, view.offset, bytes_of(data), name, writes=True)


def copy_of(array: NDArray[Any]) -> NDArray[Any]:
    """A copy in C order. NumPy's own copy would have old bytes of the heap in the padding of records."""
    copy = np.zeros(array.shape, array.dtype)
    copy[...] = array
    return copy


def bytes_of(array: NDArray[Any]) -> NDArray[np.uint8]:
    """The memory of an array in C order. `memoryview` rejects some types, such as datetime64."""
    return np.ndarray(array.nbytes, "u1", array)


def _fetch(handle: _core.Cluster, view: View) -> NDArray[Any]:
    """The elements in private memory."""
    first, end = view.bounds()
    if end - first <= _CLOSE * view.nbytes:
        span = np.empty(end - first, "u1")
        handle.read_into(first, span)
        return np.ndarray(view.shape, view.dtype, span, view.offset - first, view.strides)
    found = np.empty(view.shape, view.dtype)
    rest, length = bytes_of(found), view.run_bytes()
    for offsets in view.run_offsets(_MAX_RUNS):
        count = len(offsets) * length
        handle.gather(offsets, length, rest[:count])
        rest = rest[count:]
    return found


def _scatter(handle: _core.Cluster, view: View, data: NDArray[np.uint8], name: str) -> None:
    done, length = 0, view.run_bytes()
    try:
        for offsets in view.run_offsets(_MAX_RUNS):
            count = len(offsets) * length
            handle.scatter(offsets, length, data[done : done + count])
            done += count
    except Error as error:
        if done > 0:
            raise _display.partly_written(error, done, name) from error
        raise
