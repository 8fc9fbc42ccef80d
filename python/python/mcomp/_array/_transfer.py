"""Copies between a `View` of an allocation and a NumPy array of the same dtype and shape.

A view of many runs is copied in pieces, so its offsets need little memory. No piece ends inside a
run, and the pieces of a write follow each other, so the last duplicate wins.

The array, and those of the index, may be a mapping of the same allocation. As in NumPy, the result
is then that of a copy through private memory. All functions are fastest after
`View.in_memory_order`.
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

# Limits of the runs in a piece.
_MIN_RUNS = 1 << 13
_MAX_RUNS = 1 << 16

_BYTES_PER_RUN = 128
"""Memory for one run in a piece, here and in the extension. Within the limits, a piece needs less
than the whole array.
"""

_RANGE_BYTES = 16
"""Bytes with which a request names one run."""

_CLOSE = 4
"""Elements that fill at least one in this many bytes of their range are read together with the gaps
between them.
"""

Send = Callable[[NDArray[np.uint64], int, NDArray[Any]], None]
"""A call that changes runs. It takes their offsets, the length of each, and their bytes."""


def read(handle: _core.Cluster, view: View, out: NDArray[Any], name: str) -> None:
    """Fills `out`. `name` is for the progress bar."""
    # NumPy gives one byte to each element of an array of "S0".
    nbytes = out.size * view.dtype.itemsize
    if nbytes == 0:
        return
    if not view.is_contiguous() or not out.flags.c_contiguous:
        _read_runs(handle, view, out, name)
    elif nbytes <= _display.PART or _is_mapped(out):
        handle.read_into(view.offset, out)
    else:
        _display.transfer(handle.read_into, view.offset, bytes_of(out), name)


def write(handle: _core.Cluster, view: View, data: NDArray[Any], name: str) -> None:
    """Writes `data`. `name` is for the progress bar and for errors."""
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
    """Passes the runs of a view with their `data` to `call`. A piece may always have `uncut` bytes."""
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
    """Whether a value is an array that consists of its elements only. Other subclasses may have
    masks or units.
    """
    kind = type(value)
    is_mapped = kind is np.memmap or kind.__module__.startswith("mcomp.")
    return isinstance(value, np.ndarray) and (kind is np.ndarray or is_mapped)


def order_of(array: NDArray[Any]) -> str:
    """The order in which an array needs no copy, if there is one."""
    return "F" if array.flags.f_contiguous and not array.flags.c_contiguous else "C"


def copy_of(array: NDArray[Any]) -> NDArray[Any]:
    """A copy in C order. NumPy's own copy would have old bytes of the heap in the padding of
    records.
    """
    copy = np.zeros(array.shape, array.dtype)
    copy[...] = array
    return copy


def bytes_of(array: NDArray[Any]) -> NDArray[np.uint8]:
    """The memory of an array in C order. `memoryview` rejects some types, such as datetime64."""
    return np.ndarray(array.nbytes, "u1", array)


def padded(view: View, data: NDArray[Any]) -> NDArray[np.uint8]:
    """The bytes of whole rows, as the memory has them. `data` is in the order of the memory."""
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
    """Reads the dimensions from `axis` on as one run, with their gaps."""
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
    """Reads runs. Short ones are read with their gaps, if that moves no more bytes than a list of
    them.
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
    """The first axis from which on the elements are close to each other, and have no lookup."""
    axis, _ = view.run()
    while axis > 0 and (view.strides[axis - 1] != 0 or view.shape[axis - 1] == 1):
        inner = view.inner(axis - 1)
        first, end = inner.bounds()
        if end - first > _CLOSE * inner.nbytes:
            break
        axis -= 1
    return axis


def _piece_size(view: View, axis: int, uncut: int) -> int:
    """Elements of a piece whose runs consist of the dimensions from `axis` on."""
    runs = min(max(view.nbytes // _BYTES_PER_RUN, _MIN_RUNS), _MAX_RUNS)
    max_bytes = max(_display.PART // _CLOSE, uncut)
    return min(runs * math.prod(view.shape[axis:]), max_bytes // view.dtype.itemsize)


def _with_private_lookups(view: View) -> View:
    return replace(
        view,
        lookups=tuple(lookup.with_positions(_private(lookup.positions)) for lookup in view.lookups),
    )


def _private(array: NDArray[Any]) -> NDArray[Any]:
    """The array, or a copy if an earlier piece could change it."""
    return copy_of(array) if _is_mapped(array) else array


def _is_mapped(array: NDArray[Any]) -> bool:
    first = array[(slice(1),) * array.ndim + (...,)]
    return _core.Cluster.is_mapped(first)
