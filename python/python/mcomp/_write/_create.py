"""`create`, and `put` of an array. Both fill a draft, and then publish it under its name."""

from __future__ import annotations

import operator
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mcomp import _core, _named_bytes
from mcomp._casts import _convert, _masks_and_units, _padding
from mcomp._errors import (
    OrderWarning,
    make,
    warn,
)
from mcomp._named_bytes import is_instance
from mcomp._shards import Options
from mcomp._storage import _annotations, _label, _transfer
from mcomp._storage._storage import Storage, Stored, add_draft
from mcomp._storage._view import split_subarray
from mcomp._write import _checks, _dimensions, _executor, _key_checks, _meaning, _sources
from mcomp._write._sources import Source, source_of
from mcomp._write._write import Copy, write_to_draft


def create(
    core: _core.Cluster, name: str, shape: Any, fill_value: Any, lifetime: str, options: Options
) -> Storage:
    """Implement `Cluster.create`."""
    _named_bytes.check_name(name)
    if lifetime not in ("forever", "process"):
        raise make("usage", f"invalid lifetime {lifetime!r}: use 'forever' or 'process'")
    shape = lengths_of(shape)
    layout = _layout(np.dtype(options.dtype), shape, options)
    element, inner = split_subarray(np.dtype(options.dtype))
    fill = _padding.clear(_fill_element(element, fill_value))
    labels = _annotations.encode(layout, options.dims, options.attrs, fill)
    _sources.check_meaning(repr(name), element, options.attrs or {}, fill_value)
    if lifetime == "process":
        labels.append(_named_bytes.EPHEMERAL)
    source = source_of(fill) if _transfer.bytes_of(fill).any() else None
    return _publish(core, name, layout, labels, shape + inner, source, options)


def put(core: _core.Cluster, name: str, value: Any, options: Options) -> Storage:
    """Implement `Cluster.put` for an array. The value is converted as in an assignment."""
    element = None if options.dtype is None else np.dtype(options.dtype).base
    source = source_of(value, partial(_convert.to_new_array, dtype=element))
    source.check_shape_is_known()
    dims = tuple(options.dims) if isinstance(options.dims, Iterator) else options.dims
    if isinstance(dims, (list, tuple)) and _dimensions.needs_transpose(value, source.dims, dims):
        source = source_of(value.transpose(*dims))
    has_order = isinstance(value, np.ndarray) or _sources.is_source(value)
    if options.order is None and has_order and not options.align_rows and options.maxshape is None:
        options = replace(options, order=source.order)
        # An `Array` has that order on purpose.
        if options.order == "F" and not isinstance(value, Stored):
            warn(
                OrderWarning(
                    f"{name!r} keeps the order 'F' of its value, which makes reading and writing "
                    "rows slow: pass order='C' for fast rows, or order='F' for fast columns"
                )
            )
    dtype = source.dtype if options.dtype is None else _cast_dtype(source.dtype, options.dtype)
    if options.dtype is None and dtype.hasobject:
        raise _has_objects(value, source)
    layout = _layout(dtype, source.shape, options)
    fill = np.zeros((), dtype)
    if isinstance(source.data, Storage):
        # We cast the fill value like the elements that have it. If the cast rejects it, then either
        # no element has it or the copy fails too.
        with suppress(ValueError), np.errstate(all="ignore"):
            fill[...] = source.data.fill_element()
        _padding.clear(fill)
    attrs = _meaning.attrs_for_copy(source, dtype, options.attrs)
    if options.attrs is None and attrs:
        _annotations.check_inherited(layout, attrs, fill)
    labels = _annotations.encode(layout, source.dims if dims is None else dims, attrs, fill)
    # Zeros start afresh, as `create` does, so the old keys may go.
    if options.replace and not _key_checks.is_zeros(value):
        _key_checks.check_replacement(core, name)
    # As in an assignment, the arrays within a sequence must match our attributes and names.
    has_arrays = _masks_and_units.is_nested(value) and _masks_and_units.has_objects(value)
    if has_arrays:
        _sources.check_meaning(repr(name), dtype, attrs, value)
    contents = value if has_arrays and dims else source
    return _publish(core, name, layout, labels, source.shape, contents, options)


def _has_objects(value: Any, source: Source) -> TypeError:
    """Return the error for elements of varying size. A dtype of our choice might cut them off."""
    rows = "value"
    if _sources.is_hdf5_text(value):
        rows = "value.asstr()"
    if len(source.shape) != 1 or source.is_dask:
        rows = f"np.asarray({rows}[...]).ravel()"
    remedy = f"store strings or rows of any length with mcomp.ragged.put(name, {rows})"
    if is_instance(value, "xarray", "DataArray"):
        remedy = (
            "store strings or dates with mcomp.xarray.put(name, value.to_dataset(name='values'))"
        )
    elif source.dtype.names is not None:
        fields = "{field: value[field] for field in value.dtype.names}"
        remedy = f"store the fields with mcomp.ragged.put(name, {fields})"
    return TypeError(
        f"dtype {source.dtype} contains Python objects, which an array cannot hold: {remedy}"
    )


def _layout(dtype: np.dtype[Any], shape: tuple[int, ...], options: Options) -> _core.Layout:
    maxshape = options.maxshape
    if maxshape is not None:
        if np.iterable(maxshape) and None in maxshape:
            text = f"maxshape {maxshape} is unlimited: choose the most rows to reserve"
            raise make("usage", text)
        maxshape = lengths_of(maxshape)
    order = "C" if options.order is None else options.order
    return _label.new_layout(dtype, shape, order, maxshape=maxshape, align_rows=options.align_rows)


def _publish(
    core: _core.Cluster,
    name: str,
    layout: _core.Layout,
    labels: list[tuple[str, str]],
    shape: tuple[int, ...],
    contents: Source | Sequence[Any] | None,
    options: Options,
) -> Storage:
    """Create an array with these contents, or zeros. With `exist_ok`, prefer an existing one."""

    def fill(drafts: _named_bytes.Drafts) -> _core.Allocation:
        draft = add_draft(drafts, name, layout, labels, options.placement)
        with _named_bytes.filling(name):
            if layout.can_grow:
                draft = draft.part(slice(0, shape[0]))
                if shape[0] > 0:
                    layout.set_initial_length(draft.handle, shape[0])
            write = write_to_draft(draft, "unsafe")
            if isinstance(contents, Source):
                _executor.run([Copy(write, contents)])
            elif contents is not None:
                _executor.run([_checks.checked(write, contents)])
        return drafts.publish()

    allocation, is_new = _named_bytes.create(core, name, fill, options.replace, options.exist_ok)
    if is_new:
        return Storage(core, allocation, "r+")
    return _open_existing(core, allocation, layout, shape)


def _open_existing(
    core: _core.Cluster, allocation: _core.Allocation, layout: _core.Layout, shape: tuple[int, ...]
) -> Storage:
    """Open an array for `exist_ok`, if it can stand in for a new one with this layout and shape."""
    if _named_bytes.ARRAY not in dict(allocation.labels):
        raise _named_bytes.mismatch(allocation, "is not an array")
    array = Storage(core, allocation, "r+")
    dtype = _label.view_of(layout, array.name).dtype
    if array.dtype != dtype:
        raise _named_bytes.mismatch(allocation, f"has dtype {array.dtype}, not {dtype}")
    own = array.shape
    if layout.can_grow:
        maxshape = tuple(layout.maxshape)
        if array.maximal.shape != maxshape:
            raise _named_bytes.mismatch(
                allocation, f"has maxshape {array.maximal.shape}, not {maxshape}"
            )
        # Other processes might have appended rows already.
        if array.capacity is not None and own[0] > shape[0]:
            return array
    if own != shape:
        raise _named_bytes.mismatch(allocation, f"has shape {own}, not {shape}")
    return array


def _cast_dtype(source: np.dtype[Any], requested: DTypeLike) -> np.dtype[Any]:
    """Return the dtype that `astype` would give. Raises `TypeError` if there is no such cast."""
    dtype = np.dtype(requested)
    if dtype.subdtype is not None:
        raise TypeError(f"dtype {dtype} would change the shape: use {dtype.base}")
    if dtype.itemsize == 0 and source.kind in "OT":
        raise TypeError(
            f"dtype {dtype} has no length, and too short a one would cut strings off: store them "
            "with mcomp.ragged.put(), or specify the length of the longest"
        )
    if dtype.name in ("datetime64", "timedelta64") and source.kind in "OSTU":
        raise TypeError(f"dtype {dtype} has no unit of time: specify a unit, as in '{dtype}[s]'")
    # The cast fills in a missing length or unit of time.
    return np.empty(0, source).astype(dtype).dtype


def lengths_of(shape: Any) -> tuple[int, ...]:
    """Normalize a shape to a tuple of Python integers."""
    lengths = tuple(shape) if np.iterable(shape) else (shape,)
    is_unordered = isinstance(shape, (set, frozenset, dict))
    if is_unordered or any(isinstance(length, (bool, np.bool_)) for length in lengths):
        raise TypeError(f"invalid shape {shape!r}: use an integer or a tuple of integers")
    lengths = tuple(map(operator.index, lengths))
    if not all(0 <= length < 2**64 for length in lengths):
        raise make("usage", f"{lengths} has a negative or huge length: use lengths from 0 to 2**63")
    return lengths


def _fill_element(dtype: np.dtype[Any], fill_value: Any) -> NDArray[Any]:
    """Convert a fill value to a 0-dimensional array.

    Programs find unwritten elements by comparing with this value. A cast that wraps or truncates
    the value could make it look like real data, so we raise an error where an assignment would cast
    silently.
    """
    element = np.zeros((), dtype)
    # The default of 0 means the same as in `numpy.zeros`. For a string dtype, that is "", not "0".
    # h5py, zarr and netCDF4 spell their default as None.
    if fill_value is None or (type(fill_value) is int and fill_value == 0):
        return element
    if dtype.names is not None and not isinstance(fill_value, (tuple, np.void, np.ndarray)):
        # As in NumPy, a scalar fills all fields of a record.
        for name in dtype.names:
            element[name] = _fill_element(dtype[name].base, fill_value)
        return element
    exactly = partial(_convert.convert, dtype=dtype, casting="exact")
    try:
        element[()] = exactly(source_of(fill_value, exactly).load())
    except (ValueError, OverflowError) as error:
        raise make("usage", f"invalid fill_value: {error}") from None
    return element
