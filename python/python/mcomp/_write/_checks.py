"""Comparing what a value says about itself with its destination, before we read any of it.

That covers its shape and dtype, its dimension names (`_dimensions`), its units and packing
(`_meaning`), and for a variable of a dataset also its coordinates and their projection.
"""

from __future__ import annotations

import importlib
import math
import operator
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _named_bytes
from mcomp._casts import _lossless, _masks_and_units
from mcomp._errors import make
from mcomp._named_bytes import is_instance
from mcomp._storage import _index
from mcomp._storage._storage import Storage
from mcomp._write import _accumulate, _dimensions, _meaning, _sources
from mcomp._write._sources import Source, source_of
from mcomp._write._write import Copy, Write

_GRID_MAPPING_KEYS = frozenset({"grid_mapping_name", "crs_wkt", "spatial_ref"})
"""The attributes that mark a variable as a map projection (CF conventions, section 5.6)."""

_NOT_PROJECTION_KEYS = frozenset({"GeoTransform", "comment", "history", "long_name"})
"""The attributes of such a variable in which tiles of the same projection can differ."""


def checked(write: Write, value: Any) -> Copy:
    """Pair a write with its value, arranged so that it broadcasts correctly by position."""
    if write.operation.accumulates:
        # An unsupported target explains an error better than a failed cast would.
        _accumulate.type_name(write.view, write.operation)
    if write.has_lazy_index or (write.operation.accumulates and _sources.is_lazy(value)):
        from mcomp._write import _chunks

        if _sources.is_lazy(value) and not _sources.is_source(value):
            value = _chunks.to_dask_array(value)
        return _chunks.checked(write, _aligned(write, value))
    source = _aligned(write, value)
    if not source.is_in_memory:
        source.check_shape_is_known()
        if write.casting == "exact" and 0 not in source.shape:
            _lossless.check_kinds(source.dtype, write.view.dtype)
        if write.is_visible and math.prod(source.shape) > write.view.size > 0:
            shapes = f"shape {source.shape} into shape {write.view.shape}"
            raise ValueError(f"could not broadcast {shapes}")
    return Copy(write, source)


def _aligned(write: Write, value: Any) -> Source:
    if _sources.is_source(value):
        return _aligned_array(write, value, is_row=False)
    return source_of(_aligned_items(write, value), write.to_ndarray)


def _aligned_array(write: Write, value: Any, *, is_row: bool) -> Source:
    """Check and arrange one array. `is_row` means that it is an item of a sequence."""
    target = write.target
    source = _checked_source(write, value)
    if target.membership is not None:
        _check_variable(target, write.index, value)
    dims = target.dims
    if not source.dims or not (dims or _dimensions.has_labels(write.index)):
        return source
    axes = _dimensions.selected_axes(target.maximal, write.index, dims)
    # A row can only lie along the last axes.
    return _dimensions.align(source, axes[-len(source.dims) :] if is_row else axes, dims)


def _aligned_items(write: Write, value: Any, *, is_field: bool = False) -> Any:
    """Check and arrange the arrays at any depth of a sequence."""
    if _sources.is_source(value):
        if not is_field:
            return _aligned_array(write, value, is_row=True)
        # The axes within a record's field have no names.
        return _checked_source(write, value)
    is_field |= isinstance(value, tuple) and write.view.dtype.names is not None
    return _masks_and_units.map_objects(
        value, lambda item: _aligned_items(write, item, is_field=is_field)
    )


def _checked_source(write: Write, value: Any) -> Source:
    """Describe an array, unless its attributes contradict the target's or the operation."""
    source = source_of(value)
    if _sources.has_attrs(value):
        target = write.target
        # If we store dates, the attributes that describe our integers only apply to numbers.
        attrs = target.own_attrs() if source.dtype == object else target.attrs
        check_attrs(target.name, write.view.dtype, attrs, source)
        if write.operation.accumulates:
            _meaning.check_operands(source)
    return source


def _check_variable(array: Storage, index: Any, value: Any) -> None:
    """Refuse a value whose coordinates contradict ``array[index]``, which is part of a dataset."""
    dims = array.dims
    if not (dims and is_instance(value, "xarray", "DataArray")):
        return
    coords = value.coords.variables
    projections = [key for key in coords if not _GRID_MAPPING_KEYS.isdisjoint(coords[key].attrs)]
    find: Callable[[str], _core.Allocation | None] = array.handle.find
    if projections:
        # One request finds them along with the other coordinates.
        listed = array.handle.with_prefix(array.name.rpartition("/")[0] + "/")
        find = {allocation.name: allocation for allocation in listed}.get
    for key in projections:
        if own := _sibling(array, str(key), find):
            _check_projection(own.name, own.attrs, coords[key].attrs)
    # An integer drops its axis, but the value can still have a scalar coordinate for it.
    entries = []
    for entry in index if isinstance(index, tuple) else (index,):
        is_opaque = _sources.is_lazy(entry) or isinstance(entry, str)
        part = None if is_opaque else _index.normalize(entry)
        entries.append(slice(part, part + 1 or None) if type(part) is int else entry)
    index = tuple(entries) if len(entries) != 1 else entries[0]
    for axis in _dimensions.selected_axes(array.whole, index, dims):
        dim = None if axis.origin is None else dims[axis.origin]
        if dim is None or dim not in value.coords or value[dim].dims not in ((), (dim,)):
            continue
        coordinate = None if _sources.is_lazy(axis.entry) else _sibling(array, dim, find)
        if coordinate is None or coordinate.dims != (dim,):
            continue
        if array.rows is not None and axis.origin == 0:
            coordinate = coordinate.part(slice(*array.rows))
        stored = coordinate[axis.entry]
        # Other lengths either fail later, or repeat one step on purpose.
        if value[dim].size == stored.size:
            form = coordinate.form()
            check_attrs(coordinate.name, form.dtype, coordinate.own_attrs(), value[dim])
            given = form.encode(value[dim].values.ravel())
            remedy = f"sort the values, or store them by position with drop_vars({dim!r})"
            check_same(coordinate, stored, given, remedy, value[dim].dtype)


def _sibling(
    array: Storage, key: str, find: Callable[[str], _core.Allocation | None]
) -> Storage | None:
    """Open another variable of an array's dataset, if it has one with this key."""
    membership = array.membership
    if membership is None or key == membership.key:
        return None
    allocation = find(array.name.removesuffix(membership.key) + key)
    label = _named_bytes.VARIABLE, f"{membership.dataset_id}/{key}"
    if allocation is None or label not in allocation.labels:
        return None
    return Storage(array.handle, allocation, "r")


def check_same(
    array: Storage,
    stored: NDArray[Any],
    given: NDArray[Any],
    remedy: str,
    rounded_to: np.dtype[Any] | None,
) -> None:
    """Raise unless the given elements equal those that a variable has in their place.

    For a coordinate, `rounded_to` is the original dtype of the given labels.
    """
    # Only NaN and NaT differ from themselves.
    is_same = (stored == given) | ((stored != stored) & (given != given))
    if not is_same.all() and rounded_to is not None:
        labels = array[...] if array.ndim == 1 else stored
        is_same |= matcher(labels, rounded_to)(stored, given)
    if not is_same.all():
        ours = array.form().decode(stored[~is_same][:1])[0]
        theirs = array.form().decode(given[~is_same][:1])[0]
        raise make("usage", f"{array.name!r} is {ours} where the values have {theirs}: {remedy}")


def matcher(labels: NDArray[Any], other: np.dtype[Any]) -> Callable[[Any, Any], NDArray[np.bool_]]:
    """Return a function that compares some of these labels with others, up to rounding.

    `other` is the dtype that the others had. A raster's labels are computed from its corner, which
    can be far away, so we also allow a tiny part of a pixel, but never so much that a label could
    match two of ours.
    """
    if labels.dtype.kind != "f":
        return operator.eq
    epsilon = max(float(np.finfo(each).eps) for each in (labels.dtype, other) if each.kind == "f")
    finite = np.unique(labels[np.isfinite(labels)]).astype("f8")
    pixels = np.diff(finite)
    # A label near zero has the errors of the larger numbers that it was computed from. We estimate
    # those from the median, which ignores an outlier such as 1e20 among several labels.
    typical = 4 * np.median(np.abs(finite)) if finite.size > 2 else 0
    if labels.ndim == 1 and pixels.size > 0:
        # If these bounds cross, `numpy.clip` takes the upper one.
        bounds = max(pixels.min() * 1e-6, epsilon * typical), pixels.min() / 4
    else:
        # Without a pixel size, the next float32 might be a label of its own.
        epsilon /= 2
        bounds = 16 * sys.float_info.epsilon * typical, math.inf
    epsilon = max(epsilon, 16 * sys.float_info.epsilon)

    def are_close(ours: Any, theirs: Any) -> NDArray[np.bool_]:
        with np.errstate(invalid="ignore"):
            tolerance = np.clip(epsilon * np.abs(ours), *bounds)
            return (ours == theirs) | (np.isfinite(ours) & (np.abs(ours - theirs) <= tolerance))

    return are_close


def _check_projection(name: str, ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> None:
    """Raise if these are the attributes of two different grid mappings."""
    if _GRID_MAPPING_KEYS.isdisjoint(ours) or _GRID_MAPPING_KEYS.isdisjoint(theirs):
        return
    keys = ours.keys() & theirs.keys()
    if _GRID_MAPPING_KEYS.isdisjoint(keys):
        keys = ours.keys() | theirs.keys()
    compared = sorted(keys - _NOT_PROJECTION_KEYS)
    different = [
        key for key in compared if not np.array_equal(ours.get(key, ()), theirs.get(key, ()))
    ]
    if not different:
        return
    # Versions of GDAL spell the same projection in different ways, which only PROJ can compare.
    with suppress(ImportError, RuntimeError, KeyError):
        parse = importlib.import_module("pyproj").CRS.from_cf
        if parse(dict(ours)).equals(parse(dict(theirs)), ignore_axis_order=True):
            return
    raise make(
        "usage",
        f"the values have another grid mapping than {name!r}, with other {different}: reproject "
        "them, or remove that variable with drop_vars() if both mean the same",
    )


def check_attrs(
    name: str, dtype: np.dtype[Any], attrs: Mapping[str, Any], given: _meaning.Described
) -> None:
    """Raise if the attributes of the given values contradict those of the array `name`."""
    _check_projection(name, attrs, given.attrs)
    _meaning.check(repr(name), dtype, attrs, given)
