"""Matching the dimension names of a source with the axes that an index selects.

NumPy broadcasts by position, so a value along "y" would go along the last axis, and equal lengths
would hide that mistake. Like xarray, we go by name instead, and refuse a name that the selection
lacks. A source only goes by position in these cases:

- It has no names, or only xarray's defaults, "dim_0", "dim_1" and so on.
- It shares no name with the array, and only meets axes that come from index arrays. For example,
  the weights in ``histogram.add_at(bins, weights)`` lie along the samples, not along the bins.

Index arrays of xarray *label* the axes that they produce, even if the array has no names. We never
rearrange an index, so we refuse one whose labels contradict the positions of its axes.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from mcomp._errors import make
from mcomp._storage import _index
from mcomp._storage._view import View
from mcomp._write import _sources

_PLAIN_ENTRIES = frozenset({int, slice, type(...), type(None), list, np.ndarray})


class Axis(NamedTuple):
    """Where one axis of a selection comes from."""

    origin: int | None
    """The array's axis, or None for a new axis, or for one that mixes several of the array's."""

    entry: Any = None
    """The slice, or the 1-dimensional index array or mask, that selects along `origin`."""

    label: Hashable | None = None
    """The name of this axis in the index arrays, if they are arrays of xarray."""

    is_from_arrays: bool = False
    """Whether index arrays or masks produce this axis."""


def has_labels(index: Any) -> bool:
    """Return whether an index contains an array of xarray."""
    # Every write passes through here, so the usual entries skip the search.
    for entry in index if isinstance(index, tuple) else (index,):
        if type(entry) not in _PLAIN_ENTRIES and _sources.is_xarray(entry):
            return True
    return False


def selected_axes(whole: View, index: Any, dims: Sequence[str] | None = None) -> list[Axis]:
    """Describe each axis of ``whole.select(index)``. The index must be valid, but can be lazy.

    Raises if the labels of the index contradict each other, or the array's `dims`.
    """
    ndim = len(whole.shape)
    is_list_of_fields = type(index) is list and index and isinstance(index[0], str)
    if isinstance(index, str) or is_list_of_fields:
        inner = len(whole.select(index).shape) - ndim
        return [Axis(axis, slice(None)) for axis in range(ndim)] + [Axis(None)] * inner

    entries = index if isinstance(index, tuple) else (index,)
    parts = [entry if _sources.is_lazy(entry) else _index.normalize(entry) for entry in entries]
    unused = _index.unused_dimensions(parts, ndim)
    axes: list[Axis] = []
    arrays: list[tuple[int, Any, Any]] = []
    # For each integer and index array, its place in the index and how many axes precede it.
    advanced: list[tuple[int, int]] = []
    axis = 0
    for place, part in enumerate(parts):
        count = _index.dimensions(part)
        if part is None:
            axes.append(Axis(None))
        elif part is ...:
            count = unused
            axes += [Axis(axis + at, slice(None)) for at in range(count)]
        elif isinstance(part, slice):
            axes.append(Axis(axis, part))
        else:
            advanced.append((place, len(axes)))
            if not isinstance(part, int):
                arrays.append((axis, part, entries[place]))
                if dims and part.dtype == bool and _sources.is_xarray(entries[place]):
                    _check_mask(entries[place].dims, dims[axis : axis + count], dims)
        axis += count
    axes += [Axis(rest, slice(None)) for rest in range(axis, ndim)]
    if arrays:
        # As in `_index`, the axes of index arrays come first unless those arrays are adjacent.
        first_place, at = advanced[0]
        if advanced[-1][0] - first_place + 1 != len(advanced):
            at = 0
        axes[at:at] = _broadcast_axes(arrays)
    return axes


def _check_mask(own: Sequence[Hashable], covered: Sequence[str], dims: Sequence[str]) -> None:
    """Raise if a boolean index has one of the array's names, but on another axis."""
    if any(dim != wanted and dim in dims for dim, wanted in zip(own, covered, strict=True)):
        raise make(
            "usage",
            f"the mask has the dimensions {own}, but it selects along {tuple(covered)}: "
            "transpose or move it, or pass a plain array to go by position",
        )


def _broadcast_axes(arrays: list[tuple[int, Any, Any]]) -> list[Axis]:
    """Describe the axes of index arrays, given each one's axis, normalized and original form."""
    ndim = max(1 if part.dtype == bool else part.ndim for _, part, _ in arrays)
    origins: list[list[Axis]] = [[] for _ in range(ndim)]
    labels: list[set[Hashable]] = [set() for _ in range(ndim)]
    for axis, part, entry in arrays:
        if part.dtype == bool and part.ndim != 1:
            origins[-1].append(Axis(None))
            continue
        own = range(ndim - part.ndim, ndim)
        # The length of a Dask Series is lazy, so we can't compare it.
        lengths = [length if isinstance(length, int) else None for length in part.shape]
        varying = [at for at, length in zip(own, lengths, strict=True) if length != 1]
        if len(arrays) == part.ndim == 1:
            varying = [0]
        for at in varying:
            # An array that varies along one axis only, as from `numpy.ix_`, preserves its axis.
            flat = part.ravel() if isinstance(part, np.ndarray) else part
            origins[at].append(Axis(axis, flat) if len(varying) == 1 else Axis(None))
        if _sources.is_xarray(entry) and not _are_defaults(entry.dims):
            for at, dim in zip(own, entry.dims, strict=True):
                labels[at].add(dim)
    named = [entry.dims for _, _, entry in arrays if _sources.is_xarray(entry)]
    if any(len(names) > 1 for names in labels):
        raise make(
            "usage",
            f"the index arrays have the dimensions {named}, which differ where they are paired: "
            "align them with xarray.broadcast(), or pass plain arrays to go by position",
        )
    axes = []
    for found, names in zip(origins, labels, strict=True):
        only = found[0] if len(found) == 1 else Axis(None)
        axes.append(only._replace(label=next(iter(names), None), is_from_arrays=True))
    return axes


def align(source: _sources.Source, axes: list[Axis], dims: Sequence[str] | None) -> _sources.Source:
    """Arrange a source so that it broadcasts by name to these axes of an array with `dims`."""
    own = source.dims
    if not own:
        return source
    origins = [dims[axis.origin] if dims and axis.origin is not None else None for axis in axes]
    names = [{axis.label, origin} for axis, origin in zip(axes, origins, strict=True)]
    known = set(dims or ()).union(*names)
    foreign = [dim for dim in own if dim not in known]
    if len(foreign) == len(own):
        meets_slices = any(isinstance(axis.entry, slice) for axis in axes[-len(own) :])
        if _are_defaults(own) or not meets_slices or not dims:
            return source
    else:
        # Foreign names can take the axes that are left over, if there is no choice.
        free = [
            at for at, axis in enumerate(axes) if axis.label is None and names[at].isdisjoint(own)
        ]
        if dims:
            free = [at for at in free if axes[at].is_from_arrays]
        else:
            free = [at for at in free if at >= len(axes) - len(own)]
        if len(free) == len(foreign) and (len(free) == 1 or not dims):
            for at, dim in zip(free, foreign, strict=True):
                names[at].add(dim)
    # This also accepts a repeated name, as in a covariance matrix, which identifies no axis.
    if len(own) == len(names) and all(dim in names[at] for at, dim in enumerate(own)):
        return source
    places = {}
    for own_axis, dim in enumerate(own):
        matches = [at for at, of_axis in enumerate(names) if dim in of_axis]
        if len(matches) != 1 or matches[0] in places:
            shown = tuple(axis.label or origin for axis, origin in zip(axes, origins, strict=True))
            raise make(
                "usage",
                f"the value has the dimensions {own}, but the selection has {shown}, so {dim!r} "
                "doesn't identify an axis: rename it, or pass a plain array to go by position",
            )
        places[matches[0]] = own_axis
    return source.arranged([places.get(at) for at in range(min(places), len(axes))])


def needs_transpose(
    value: Any, source_dims: Sequence[Hashable] | None, dims: Sequence[str]
) -> bool:
    """Check a value for ``put(dims=dims)``, which can rename dimensions but not mix them up."""
    own = tuple(source_dims or ())
    pairs = zip(own, dims, strict=False)
    if len(own) != len(dims) or all(old == new or new not in own for old, new in pairs):
        return False
    if _sources.is_xarray(value) and set(own) == set(dims):
        return True
    raise make(
        "usage",
        f"the value has the dimensions {own}, so dims={tuple(dims)} would move a name to another "
        "axis: transpose the value, or omit dims",
    )


def _are_defaults(dims: Iterable[Hashable]) -> bool:
    return all(re.fullmatch(r"dim_\d+", str(dim)) for dim in dims)
