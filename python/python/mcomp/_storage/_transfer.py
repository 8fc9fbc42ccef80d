"""Copying between a `View` of cluster memory and a local ndarray of the same shape and dtype.

We describe a view to the native client by a *pattern* of counts and strides, which the servers
expand, and by the offsets at which that pattern starts. Only index arrays need several offsets. To
bound the size of that list and of temporary copies, a large view is cut into *pieces*. We transfer
them one after another, so that the last of several writes to an element wins. For reads and writes,
a piece never ends in the middle of a *run* of contiguous elements, so each run stays atomic within
a block.

The local array and the index arrays might themselves be mappings of the same allocation. As in
NumPy, the result must then be as if the data had gone through a temporary copy.

The caller must have brought each view and its array into order with `View.in_memory_order`.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display
from mcomp._casts import _padding
from mcomp._storage._index import Kind, MaskLookup
from mcomp._storage._view import MAX_AXES, View

_MAX_OFFSETS = 1 << 20
"""The maximum number of offsets in one native call, which sorts a quarter of them at a time."""

# A read also limits its offsets by the size of its result, so that it needs less than twice that
# much memory for bookkeeping. It does so only down to `_MIN_OFFSETS`.
_BOOKKEEPING_BYTES = 20
_MIN_OFFSETS = 1 << 13

SLAB_BYTES = 8 << 20
"""How much of a large value we hold at a time, while we convert it or copy it from elsewhere."""

_BLOCK_BYTES = 4096

_REQUEST_BYTES = 32 << 10
"""About how many bytes we could transfer in the time that an additional request takes."""

USE_SLICES = (
    'work on smaller slices of the array, for example with to_dask(chunks="8MiB"). Outside a '
    "snapshot, mapped() needs no copy either, but NumPy's result and temporaries must fit"
)
"""What to do if there is no memory for a copy of an array's elements."""

Send = Callable[["_core._Selection", "_core._Data"], None]
"""A native call that modifies the selected elements."""


def read(handle: _core.Cluster, view: View, out: NDArray[Any], name: str) -> None:
    """Read the view's elements into `out`. `name` labels the progress bar."""
    # `out.nbytes` would be wrong for dtype "S0", which NumPy widens to one byte per element.
    nbytes = out.size * view.dtype.itemsize
    if nbytes == 0:
        return
    if view.kind is Kind.FIELDS:
        _read_fields(handle, view, out, name)
    elif not view.is_contiguous() or not out.flags.c_contiguous:
        _read_pieces(handle, view, out, name)
    elif nbytes <= _display.PART or is_mapped(out):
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
        _write_fields(handle, view, _compact_copy_of(data), name)
        return
    if not view.is_contiguous() or _without_repetitions(data).size < data.size:
        send(handle.write_strided, view, data, name, view.run()[1])
        return
    if not data.flags.c_contiguous:
        data = copy_of(data)
    if nbytes <= _display.PART or is_mapped(data):
        handle.write(view.offset, data)
    else:
        _display.transfer(handle.write, view.offset, bytes_of(data), name, writes=True)


def write_large(handle: _core.Cluster, view: View, data: NDArray[Any], name: str) -> None:
    """Like `write`, for `data` of any dtype and layout, without making a copy of all of it.

    `data` must not overlap the view.
    """
    is_packed = data.dtype == view.dtype and data.flags.c_contiguous
    # Otherwise `write` would copy mapped memory or fields, in case they overlap.
    if is_packed and (view.is_contiguous() or not (view.kind is Kind.FIELDS or is_mapped(data))):
        write(handle, view, data, name)
        return
    view = with_private_lookups(view)
    slab_size = max(SLAB_BYTES // view.dtype.itemsize, 1)
    run_size = 1 if view.kind is Kind.FIELDS else view.run()[1] // view.dtype.itemsize
    _check_cast(view, data, slab_size)
    with _display.progress(name, view.nbytes, writes=True) as advance:
        for index, piece in view.pieces(max(slab_size, run_size)):
            if run_size > slab_size:
                _write_long_run(handle, piece, data[index], slab_size, advance)
            else:
                write(handle, piece, copy_of(data[index], view.dtype), name)
                advance(piece.nbytes)


def _check_cast(view: View, data: NDArray[Any], slab_size: int) -> None:
    """Try a cast that can fail for some values, so that it fails before we write anything."""
    if data.dtype != view.dtype and (data.dtype.kind not in "biufc" or might_overflow_raise()):
        for index, _ in view.pieces(slab_size):
            copy_of(data[index], view.dtype)


def might_overflow_raise() -> bool:
    """Return whether an overflow or a NaN in a cast might raise. By default, NumPy only warns."""
    if not {"raise", "call", "log"}.isdisjoint(np.geterr().values()):
        return True
    return any(
        action == "error" and issubclass(RuntimeWarning, category)
        for action, _, category, _, _ in warnings.filters
    )


def _write_long_run(
    handle: _core.Cluster,
    view: View,
    data: NDArray[Any],
    slab_size: int,
    advance: Callable[[int], None],
) -> None:
    """Convert and write a contiguous view in slabs.

    If a slab ends within a block, we hold back its last bytes for the next write, so that each
    block is still written atomically.
    """
    held = np.empty(0, "u1")
    for index, slab in view.pieces(slab_size):
        buffer = np.zeros(len(held) + slab.nbytes, "u1")
        buffer[: len(held)] = held
        elements = np.ndarray(slab.shape, view.dtype, buffer, len(held))
        elements[...] = data[index]
        _padding.clear(elements)
        start = slab.offset - len(held)
        end = slab.offset + slab.nbytes
        if end < view.offset + view.nbytes:
            end -= end % _BLOCK_BYTES
        length = max(end - start, 0)
        if length > 0:
            handle.write(start, buffer[:length])
            advance(length)
        held = buffer[length:].copy()


def send(call: Send, view: View, data: NDArray[Any], name: str, uncut: int) -> None:
    """Pass the view and its `data` to `call`, in pieces of bounded size.

    `uncut` is the length in bytes of the unit (an element or a whole run) that must not be split
    between two pieces. We raise the size limit for a piece to that length if necessary.
    """
    max_size = view.limit_for_mask(_piece_size(view, uncut, _MAX_OFFSETS))
    if view.size <= max_size:
        _send_piece(call, view, data)
        return
    view = with_private_lookups(view)
    data = _private(data)
    with _display.progress(name, view.nbytes, writes=True) as advance:
        for index, piece in view.pieces(max_size):
            _send_piece(call, piece, data[index])
            advance(piece.nbytes)


def native_data(data: NDArray[Any], *, copy: bool = False) -> _core._Data:
    """Describe an array for the native client, without expanding the axes that it broadcasts.

    Set `copy` if the result must not share memory with the array.
    """
    compact = _without_repetitions(data)
    if compact.size == data.size or sum(length > 1 for length in data.shape) > MAX_AXES:
        return (data if data.flags.c_contiguous and not copy else copy_of(data)), None
    if copy or not compact.flags.c_contiguous:
        compact = copy_of(compact)
    strides = np.broadcast_to(compact, data.shape).strides
    axes = [axis for axis in zip(data.shape, strides, strict=True) if axis[0] > 1]
    return compact, (data.itemsize, axes)


def is_plain(value: Any) -> bool:
    """Return whether a value is an ndarray that is fully described by its elements.

    Subclasses other than `numpy.memmap` and our own might carry a mask or units.
    """
    kind = type(value)
    is_ours = kind is np.memmap or kind.__module__.startswith("mcomp.")
    return isinstance(value, np.ndarray) and (kind is np.ndarray or is_ours)


def order_of(array: NDArray[Any]) -> str:
    """Return "F" if the array is Fortran-contiguous but not C-contiguous, and "C" otherwise."""
    return "F" if array.flags.f_contiguous and not array.flags.c_contiguous else "C"


def copy_of(array: NDArray[Any], dtype: np.dtype[Any] | None = None) -> NDArray[Any]:
    """Return a C-ordered copy, optionally cast, in which all padding bytes are zero."""
    copy = np.zeros(array.shape, array.dtype if dtype is None else dtype)
    if copy.nbytes >= _core.LARGE_COPY_BYTES:
        _core.check_copy(copy.nbytes, USE_SLICES)
    copy[...] = array
    return _padding.clear(copy)


def bytes_of(array: NDArray[Any]) -> NDArray[np.uint8]:
    """View a C-contiguous array as bytes. `memoryview` would reject dtypes such as datetime64."""
    return np.ndarray(array.nbytes, "u1", array)


def _send_piece(call: Send, view: View, data: NDArray[Any]) -> None:
    call(view.selection(), native_data(data))


def _without_repetitions(array: NDArray[Any]) -> NDArray[Any]:
    """Reduce each axis that the array broadcasts to a length of 1."""
    if 0 not in array.strides:
        return array
    return array[tuple(slice(None) if stride else slice(1) for stride in array.strides)]


def _write_fields(handle: _core.Cluster, view: View, data: NDArray[Any], name: str) -> None:
    """Write a selection of fields one by one, leaving the rest of each record untouched."""
    fields = {key: view.field(key) for key in view.dtype.names or ()}
    with _display.progress(
        name, sum(field.nbytes for field in fields.values()), writes=True
    ) as advance:
        for key, field in fields.items():
            write(handle, field, data[key], name)
            advance(field.nbytes)


def _read_fields(handle: _core.Cluster, view: View, out: NDArray[Any], name: str) -> None:
    """Read a selection of fields, with a call for each group of adjacent ones if that pays."""
    spans = _field_spans(view.dtype)
    selected = view.size * sum(map(len, spans))
    saved = view.nbytes - selected
    # If `out` is mapped, storing one field might change what we read for the next.
    if saved < max(selected // 4, len(spans) * _REQUEST_BYTES) or is_mapped(out):
        _read_pieces(handle, view, out, name)
        return
    for span in spans:
        dtype = np.dtype(f"V{len(span)}")
        part = View(dtype, view.shape, view.strides, view.offset + span.start)
        read(handle, part, out.getfield(dtype, span.start), name)


def _field_spans(dtype: np.dtype[Any]) -> list[range]:
    """Return the bytes that fields occupy within a record, as ranges that don't touch."""
    fields = {(offset, field.itemsize) for field, offset, *_ in (dtype.fields or {}).values()}
    spans: list[range] = []
    for offset, length in sorted(fields):
        if spans and offset <= spans[-1].stop:
            spans[-1] = range(spans[-1].start, max(spans[-1].stop, offset + length))
        elif length > 0:
            spans.append(range(offset, offset + length))
    return spans


def _read_pieces(handle: _core.Cluster, view: View, out: NDArray[Any], name: str) -> None:
    offsets = min(max(view.nbytes // _BOOKKEEPING_BYTES, _MIN_OFFSETS), _MAX_OFFSETS)
    max_size = view.limit_for_mask(_piece_size(view, view.run()[1], offsets))
    if view.size <= max_size:
        _read_piece(handle, view, out)
        return
    # If `out` might share memory with the source or with an index array, storing one piece could
    # change what the later pieces read. In that case we read into a temporary array.
    is_input = is_mapped(out) or any(
        np.may_share_memory(out, lookup.positions)
        for lookup in view.lookups
        if not isinstance(lookup, MaskLookup)
    )
    if is_input:
        _core.check_copy(out.nbytes, USE_SLICES)
    found = np.zeros(out.shape, out.dtype) if is_input else out
    with _display.progress(name, view.nbytes) as advance:
        for index, piece in with_private_lookups(view).pieces(max_size):
            _read_piece(handle, piece, found[index])
            advance(piece.nbytes)
    if is_input:
        out[...] = found


def _read_piece(handle: _core.Cluster, view: View, out: NDArray[Any]) -> None:
    """Read a view into `out` with a single native call."""
    if out.flags.c_contiguous:
        handle.read_strided(view.selection(), out)
        return
    if 2 * out.nbytes >= _core.LARGE_COPY_BYTES:
        # If `out` is new, it hasn't taken its own memory yet.
        _core.check_copy(2 * out.nbytes, USE_SLICES)
    packed = np.empty(out.shape, out.dtype)
    handle.read_strided(view.selection(), packed)
    out[...] = packed


def _piece_size(view: View, uncut: int, offsets: int) -> int:
    """Return the maximum number of elements to transfer with this many offsets.

    The result always covers at least `uncut` bytes.
    """
    axis, _ = view.pattern()
    max_bytes = max(_display.PART, uncut)
    return min(offsets * math.prod(view.shape[axis:]), max_bytes // view.dtype.itemsize)


def with_private_lookups(view: View) -> View:
    """Apply `_private` to the view's index arrays. A large mask has already been copied."""
    lookups = []
    for lookup in view.lookups:
        if not isinstance(lookup, MaskLookup):
            lookup = lookup.with_positions(_private(lookup.positions))
        lookups.append(lookup)
    return replace(view, lookups=tuple(lookups))


def _private(array: NDArray[Any]) -> NDArray[Any]:
    """Copy an array if it is mapped cluster memory, and otherwise return it unchanged.

    A transfer in several pieces could otherwise overwrite its own input before it has used it all.
    """
    return _compact_copy_of(array) if is_mapped(array) else array


def _compact_copy_of(array: NDArray[Any]) -> NDArray[Any]:
    """Like `copy_of`, but the result is read-only, and broadcasts the same axes as the array."""
    return np.broadcast_to(copy_of(_without_repetitions(array)), array.shape)


def is_mapped(array: NDArray[Any]) -> bool:
    first = array[(slice(1),) * array.ndim + (...,)]
    return _core.Cluster.is_mapped(first)
