"""Copying between a `View` of cluster memory and a local ndarray of the same shape and dtype.

A view consists of *runs*, equally long stretches of elements that are contiguous in memory. We send
the native client a list of their offsets. To bound the size of that list, a large view is cut into
*pieces*, which we transfer one after another, so that the last of several writes to an element
wins. For reads and writes, a piece never ends in the middle of a run, so each run stays atomic
within a block.

The local array and the index arrays might themselves be mappings of the same allocation. As in
NumPy, the result must then be as if the data had gone through a temporary copy.

All functions are fastest if the caller has sorted the axes with `View.in_memory_order`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display
from mcomp._array._index import Kind
from mcomp._array._view import View

# A large view is transferred in pieces, each with a limited number of contiguous ranges (runs).
# That limit grows with the view's size, and is clamped to these bounds.
_MIN_RUNS = 1 << 13
_MAX_RUNS = 1 << 16

_BYTES_PER_RUN = 128
"""Estimated bytes of bookkeeping for each contiguous run, in Python and in the native client.

As far as `_MIN_RUNS` allows, we limit the runs per piece so that this overhead stays below the size
of the data.
"""

_RANGE_BYTES = 16
"""The bytes that a request spends on the offset and length of one contiguous range."""

_CLOSE = 4
"""If elements fill at least 1/_CLOSE of the range they span, we read the gaps along with them."""

Send = Callable[[NDArray[np.uint64], int, NDArray[Any]], None]
"""A native call that modifies equally long byte ranges, given their offsets, length and data."""


def read(handle: _core.Cluster, view: View, out: NDArray[Any], name: str) -> None:
    """Read the view's elements into `out`. `name` labels the progress bar."""
    # `out.nbytes` would be wrong for dtype "S0", which NumPy widens to one byte per element.
    nbytes = out.size * view.dtype.itemsize
    if nbytes == 0:
        return
    if not view.is_contiguous() or not out.flags.c_contiguous:
        _read_runs(handle, view, out, name)
    elif nbytes <= _display.PART or _is_mapped(out):
        # If `out` is mapped cluster memory, it might overlap the bytes that we read. The native
        # client only handles such an overlap correctly within a single call.
        handle.read_into(view.offset, out)
    else:
        _display.transfer(handle.read_into, view.offset, bytes_of(out), name)


def write(handle: _core.Cluster, view: View, data: NDArray[Any], name: str) -> None:
    """Write `data` to the view's elements. `name` labels errors and the progress bar."""
    nbytes = data.size * view.dtype.itemsize
    if nbytes == 0:
        return
    if view.kind is Kind.FIELDS:
        _write_fields(handle, view, copy_of(data), name)
        return
    if not view.is_contiguous():
        send(handle.scatter, view, data, name, view.run()[1])
        return
    if not data.flags.c_contiguous:
        data = copy_of(data)
    if nbytes <= _display.PART or _is_mapped(data):
        handle.write(view.offset, data)
    else:
        _display.transfer(handle.write, view.offset, bytes_of(data), name, writes=True)


def send(call: Send, view: View, data: NDArray[Any], name: str, uncut: int) -> None:
    """Pass the view's contiguous ranges and their `data` to `call`, in pieces of bounded size.

    `uncut` is the length in bytes of the unit (an element or a whole range) that must not be split
    between two pieces. We raise the size limit for a piece to that length if necessary.
    """
    max_size = _piece_size(view, view.run()[0], uncut)
    if view.size <= max_size:
        _send_piece(call, view, data)
        return
    view = _with_private_lookups(view)
    data = _private(data)
    with _display.progress(name, view.nbytes, writes=True) as advance:
        for index, piece in view.pieces(max_size):
            _send_piece(call, piece, data[index])
            advance(piece.nbytes)


def is_plain(value: Any) -> bool:
    """Return whether a value is an ndarray that is fully described by its elements.

    Subclasses other than `numpy.memmap` and our own might carry a mask or units.
    """
    kind = type(value)
    is_mapped = kind is np.memmap or kind.__module__.startswith("mcomp.")
    return isinstance(value, np.ndarray) and (kind is np.ndarray or is_mapped)


def order_of(array: NDArray[Any]) -> str:
    """Return "F" if the array is Fortran-contiguous but not C-contiguous, and "C" otherwise."""
    return "F" if array.flags.f_contiguous and not array.flags.c_contiguous else "C"


def copy_of(array: NDArray[Any]) -> NDArray[Any]:
    """Return a C-ordered copy in which the padding bytes of records are zero.

    NumPy's own copy leaves them uninitialized, which would leak heap contents to the cluster.
    """
    copy = np.zeros(array.shape, array.dtype)
    copy[...] = array
    return copy


def bytes_of(array: NDArray[Any]) -> NDArray[np.uint8]:
    """View a C-contiguous array as bytes. `memoryview` would reject dtypes such as datetime64."""
    return np.ndarray(array.nbytes, "u1", array)


def padded(view: View, data: NDArray[Any]) -> NDArray[np.uint8]:
    """Return the bytes to store for a view of whole rows: `data`, with zeros as any row padding.

    The caller must have transposed `view` and `data` with `View.in_memory_order`.
    """
    if view.padded_bytes == view.nbytes:
        return bytes_of(data if data.flags.c_contiguous else copy_of(data))
    memory = np.zeros(view.padded_bytes, "u1")
    np.ndarray(view.shape, view.dtype, memory, 0, view.strides)[...] = data
    return memory


def _send_piece(call: Send, view: View, data: NDArray[Any]) -> None:
    axis, length = view.run()
    if not data.flags.c_contiguous:
        data = copy_of(data)
    call(view.offsets(axis).view(np.uint64), length, data)


def _write_fields(handle: _core.Cluster, view: View, data: NDArray[Any], name: str) -> None:
    """Write a selection of fields one by one, leaving the rest of each record untouched."""
    fields = {key: view.field(key) for key in view.dtype.names or ()}
    with _display.progress(
        name, sum(field.nbytes for field in fields.values()), writes=True
    ) as advance:
        for key, field in fields.items():
            write(handle, field, data[key], name)
            advance(field.nbytes)


def _read_runs(handle: _core.Cluster, view: View, out: NDArray[Any], name: str) -> None:
    axis = _first_close_axis(view)
    max_size = _piece_size(view, axis, view.run()[1])
    if view.size <= max_size:
        _read_piece(handle, view, axis, out)
        return
    # If `out` might share memory with the source or with an index array, storing one piece could
    # change what the later pieces read. In that case we read into a temporary array.
    is_input = _is_mapped(out) or any(
        np.may_share_memory(out, lookup.positions) for lookup in view.lookups
    )
    found = np.zeros(out.shape, out.dtype) if is_input else out
    with _display.progress(name, view.nbytes) as advance:
        for index, piece in _with_private_lookups(view).pieces(max_size):
            _read_piece(handle, piece, axis, found[index])
            advance(piece.nbytes)
    if is_input:
        out[...] = found


def _read_piece(handle: _core.Cluster, view: View, axis: int, out: NDArray[Any]) -> None:
    """Read a view into `out` with a single native call.

    For each position in the axes before `axis`, we fetch one byte range that covers all the later
    axes, including any gaps between their elements.
    """
    offsets = view.offsets(axis)
    run_axis, _ = view.run()
    if run_axis <= axis and out.flags.c_contiguous:
        _gather(handle, offsets, view.nbytes // len(offsets), out)
        return
    first, end = view.inner(axis).bounds()
    runs = np.empty((*view.shape[:axis], end - first), "u1")
    _gather(handle, offsets + first, end - first, runs)
    out[...] = np.ndarray(
        view.shape, view.dtype, runs, -first, runs.strides[:-1] + view.strides[axis:]
    )


def _gather(
    handle: _core.Cluster, offsets: NDArray[np.int64], length: int, out: NDArray[Any]
) -> None:
    """Read `length` bytes from each offset into `out`.

    If the ranges are short and close together, we read the whole span that contains them and pick
    them out locally, because that moves fewer bytes than sending all their offsets.
    """
    if len(offsets) == 1:
        handle.read_into(int(offsets[0]), out)
        return
    if length <= _RANGE_BYTES:
        first = int(offsets.min())
        last = int(offsets.max())
        if last - first < len(offsets) * (length + _RANGE_BYTES):
            span = np.empty(last + length - first, "u1")
            handle.read_into(first, span)
            at_each_byte = np.ndarray(last - first + 1, f"V{length}", span, 0, (1,))
            np.ndarray(len(offsets), f"V{length}", out)[...] = at_each_byte[offsets - first]
            return
    handle.gather(offsets.view(np.uint64), length, out)


def _first_close_axis(view: View) -> int:
    """Return the first of the trailing axes that are dense enough to read along with their gaps.

    An axis that comes from an index array never qualifies, since its elements can lie anywhere.
    """
    axis, _ = view.run()
    while axis > 0 and (view.strides[axis - 1] != 0 or view.shape[axis - 1] == 1):
        inner = view.inner(axis - 1)
        first, end = inner.bounds()
        if end - first > _CLOSE * inner.nbytes:
            break
        axis -= 1
    return axis


def _piece_size(view: View, axis: int, uncut: int) -> int:
    """Return the maximum number of elements to transfer in one native call.

    The axes from `axis` on are transferred as a single byte range. The result always covers at
    least `uncut` bytes.
    """
    runs = min(max(view.nbytes // _BYTES_PER_RUN, _MIN_RUNS), _MAX_RUNS)
    max_bytes = max(_display.PART // _CLOSE, uncut)
    return min(runs * math.prod(view.shape[axis:]), max_bytes // view.dtype.itemsize)


def _with_private_lookups(view: View) -> View:
    return replace(
        view,
        lookups=tuple(lookup.with_positions(_private(lookup.positions)) for lookup in view.lookups),
    )


def _private(array: NDArray[Any]) -> NDArray[Any]:
    """Copy an array if it is mapped cluster memory, and otherwise return it unchanged.

    A transfer in several pieces could otherwise overwrite its own input before it has used it all.
    """
    return copy_of(array) if _is_mapped(array) else array


def _is_mapped(array: NDArray[Any]) -> bool:
    first = array[(slice(1),) * array.ndim + (...,)]
    return _core.Cluster.is_mapped(first)
