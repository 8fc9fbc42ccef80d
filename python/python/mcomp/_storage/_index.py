"""NumPy's indexing rules: which elements an index selects, and the shape of the result.

For example, take an array with shape (100, 8) and strides (32, 4). The index ``[7, 0, 7], 2:5``
selects shape (3, 3) with strides (0, 4) at offset 8, plus one `Lookup` with positions [[7], [0],
[7]] and stride 32.

We never copy or convert an integer ndarray here, so a large index costs no extra memory. To raise
exactly NumPy's errors, we replay a rejected index on a dummy ndarray with zero-sized elements.
"""

from __future__ import annotations

import enum
import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._casts import _masks_and_units
from mcomp._named_bytes import is_instance
from mcomp._storage._mask import PackedMask, is_worth_packing


class Kind(enum.Enum):
    """The kinds of index that have different assignment rules."""

    BASIC = enum.auto()
    ARRAYS = enum.auto()
    MASK = enum.auto()
    """A single boolean mask that covers all dimensions."""
    FIELDS = enum.auto()
    """A list of field names. An assignment must leave the rest of each record untouched."""


@dataclass(slots=True)
class Lookup:
    """The bounds-checked positions that an index array selects along one axis.

    `positions` has as many dimensions as the result, and broadcasts to its shape. `stride` is the
    indexed axis's stride in bytes.
    """

    positions: NDArray[Any]
    stride: int
    period: int
    """The axis's length in bytes, for wrapping negative positions, or 0 if none is negative."""

    def with_positions(self, positions: NDArray[Any]) -> Lookup:
        """Return this lookup with new positions: a subset, copy or transpose of the old ones."""
        return Lookup(positions, self.stride, self.period)

    @property
    def size(self) -> int:
        """The number of positions."""
        return self.positions.size

    def transposed(self, axes: Sequence[int]) -> Lookup:
        """Return the lookup for a result whose axes are permuted, as by `numpy.transpose`."""
        return self.with_positions(self.positions.transpose(axes))

    def piece(self, index: tuple[slice, ...]) -> Lookup:
        """Return the lookup for the part of the result that `index` selects."""
        own = (
            part if length > 1 else slice(None)
            for part, length in zip(index, self.positions.shape, strict=False)
        )
        return self.with_positions(self.positions[tuple(own)])

    def offsets(self) -> NDArray[np.int64]:
        """Return the positions as byte offsets, in a new C-ordered array."""
        offsets: NDArray[np.int64] = np.multiply(
            self.positions, self.stride, dtype=np.int64, order="C"
        )
        if self.period:
            offsets %= self.period
        return offsets


class MaskLookup(Lookup):
    """The lookup for a large mask, which computes `positions` only when they are used.

    A transfer first cuts its view into pieces, so only the positions of one piece exist at a time.
    One lookup covers all axes of the mask, and `stride` is a common divisor of their strides.
    """

    __slots__ = ("_mask", "_ndim", "_ranks", "axis")

    def __init__(self, mask: PackedMask, stride: int, ranks: range, axis: int, ndim: int) -> None:
        """Select the mask's positions with these ranks, along `axis` of a result's `ndim` axes."""
        self.stride = stride
        self.period = 0
        self.axis = axis
        self._mask = mask
        self._ranks = ranks
        self._ndim = ndim

    def __getattr__(self, name: str) -> NDArray[Any]:
        # Python calls this method for a slot that is still empty.
        if name != "positions":
            raise AttributeError(name)
        shape = [-1 if axis == self.axis else 1 for axis in range(self._ndim)]
        self.positions = self._mask.positions(self._ranks).reshape(shape)
        return self.positions

    @property
    def size(self) -> int:
        """The number of positions."""
        return len(self._ranks)

    def transposed(self, axes: Sequence[int]) -> Lookup:
        """Like `Lookup.transposed`, without computing any positions."""
        return MaskLookup(self._mask, self.stride, self._ranks, axes.index(self.axis), self._ndim)

    def piece(self, index: tuple[slice, ...]) -> Lookup:
        """Like `Lookup.piece`, without computing any positions. The mask's axis needs step 1."""
        ranks = self._ranks[index[self.axis]] if self.axis < len(index) else self._ranks
        return MaskLookup(self._mask, self.stride, ranks, self.axis, self._ndim)


Selection = tuple[tuple[int, ...], tuple[int, ...], int, tuple[Lookup, ...], Kind]
"""The result of applying an index: shape, strides, byte offset, lookups and kind of index.

Every lookup has at least two positions, because we add a single position directly to the offset.
"""


def select(shape: tuple[int, ...], strides: tuple[int, ...], index: Any) -> Selection:
    """Apply an index to an array with this shape and strides, raising the same errors as NumPy."""
    if type(index) is int and shape and 0 <= index < shape[0]:
        return shape[1:], strides[1:], index * strides[0], (), Kind.BASIC
    try:
        return _select(shape, strides, index)
    except (IndexError, TypeError, ValueError):
        pass
    # Let NumPy raise its own error for this index.
    np.empty(shape, "V0")[index]
    # Old NumPy versions accept a few more indices, with only a warning. We still reject those, so
    # run again to raise our own error.
    return _select(shape, strides, index)


def _select(shape: tuple[int, ...], strides: tuple[int, ...], index: Any) -> Selection:
    parts = [normalize(part) for part in index] if isinstance(index, tuple) else [normalize(index)]
    lengths: list[int] = []
    steps: list[int] = []
    arrays: list[_IndexArray] = []
    offset = 0
    axis = 0
    for part in parts:
        if type(part) is int:
            _check(part, axis, shape[axis])
            offset += part % shape[axis] * strides[axis]
            axis += 1
        elif type(part) is slice:
            start, stop, step = part.indices(shape[axis])
            count = len(range(start, stop, step))
            lengths.append(count)
            # An axis with one position has no direction, so its stride is never negative.
            steps.append(strides[axis] * step if count > 1 else abs(strides[axis]))
            if count > 0:
                offset += start * strides[axis]
            axis += 1
        elif part is None:
            lengths.append(1)
            steps.append(0)
        elif part is ...:
            end = axis + unused_dimensions(parts, len(shape))
            lengths += shape[axis:end]
            steps += strides[axis:end]
            axis = end
        else:
            end = axis + dimensions(part)
            arrays.append(_IndexArray(part, axis, shape[axis:end], strides[axis:end], len(lengths)))
            axis = end
    basic: Selection = (*lengths, *shape[axis:]), (*steps, *strides[axis:]), offset, (), Kind.BASIC
    if not arrays:
        return basic
    is_mask = len(parts) == 1 and parts[0].dtype == bool and parts[0].shape == shape
    kind = Kind.MASK if is_mask else Kind.ARRAYS
    # As in NumPy, the dimensions of the index arrays replace the indexed axes if the arrays are
    # adjacent in the index, and otherwise come first.
    at = arrays[0].at if _are_adjacent(parts) else 0
    if len(arrays) == 1 and arrays[0].is_large_mask():
        return _with_large_mask(basic, arrays[0], at, kind)
    return _with_arrays(basic, arrays, at, kind)


@dataclass(slots=True)
class _IndexArray:
    """An integer array or boolean mask within an index, and the axes that it applies to."""

    array: NDArray[Any]
    axis: int
    lengths: tuple[int, ...]
    strides: tuple[int, ...]
    at: int
    """The number of result dimensions produced by the basic indices that precede this array."""

    def is_large_mask(self) -> bool:
        """Return whether this is a valid mask whose positions we shouldn't compute all at once."""
        array = self.array
        return array.dtype == bool and array.shape == self.lengths and is_worth_packing(array)

    def positions(self) -> tuple[tuple[int, ...], tuple[NDArray[Any], ...]]:
        """Return the shape of the selected positions, and one position array per indexed axis."""
        array = self.array
        if len(self.lengths) != dimensions(array):
            raise IndexError(f"too many indices, starting at axis {self.axis}")
        if array.dtype != bool:
            # NumPy reinterprets uint64 indices as signed, so 2**64 - 1 means -1.
            is_wide = array.dtype.kind == "u" and array.itemsize == 8
            if is_wide:
                array = array.view(array.dtype.str.replace("u", "i"))
            return array.shape, (array,)
        if any(
            own not in (0, length) for own, length in zip(array.shape, self.lengths, strict=True)
        ):
            raise IndexError(
                f"a mask of shape {array.shape} does not match the indexed dimensions "
                f"{self.lengths}"
            )
        if array.ndim == 0:
            return (int(array),), ()
        positions = array.nonzero()
        return positions[0].shape, positions

    def lookup(self, dimension: int, positions: NDArray[Any]) -> Lookup:
        """Bounds-check the positions for one of the indexed axes, and wrap them in a `Lookup`."""
        length = self.lengths[dimension]
        stride = self.strides[dimension]
        lowest = int(positions.min())
        _check(lowest, self.axis + dimension, length)
        _check(int(positions.max()), self.axis + dimension, length)
        return Lookup(positions, stride, length * stride if lowest < 0 else 0)


def _with_arrays(basic: Selection, arrays: list[_IndexArray], at: int, kind: Kind) -> Selection:
    """Insert the index arrays' broadcast dimensions at axis `at` of the basic selection."""
    lengths, steps, offset, _, _ = basic
    shapes, positions = zip(*(array.positions() for array in arrays), strict=True)
    common = shapes[0] if len(shapes) == 1 else np.broadcast_shapes(*shapes)
    shape = (*lengths[:at], *common, *lengths[at:])
    strides = (*steps[:at], *[0] * len(common), *steps[at:])
    if 0 in common:
        return shape, strides, offset, (), kind
    lookups = []
    for array, of_array in zip(arrays, positions, strict=True):
        for dimension, each in enumerate(of_array):
            before = at + len(common) - each.ndim
            after = len(lengths) - at
            lookup = array.lookup(
                dimension, each.reshape((1,) * before + each.shape + (1,) * after)
            )
            if each.size == 1:
                offset += lookup.offsets().item()
            else:
                lookups.append(lookup)
    return shape, strides, offset, tuple(lookups), kind


def _with_large_mask(basic: Selection, array: _IndexArray, at: int, kind: Kind) -> Selection:
    """Like `_with_arrays`, for an index whose only array is a large mask."""
    lengths, steps, offset, _, _ = basic
    unit = math.gcd(*array.strides) or 1
    mask = PackedMask(array.array, tuple(stride // unit for stride in array.strides))
    shape = (*lengths[:at], mask.count, *lengths[at:])
    strides = (*steps[:at], 0, *steps[at:])
    lookup = MaskLookup(mask, unit, range(mask.count), at, len(shape))
    # The count can only be this low if another process has just changed a mapped mask.
    if mask.count < 2:
        return shape, strides, offset + int(lookup.offsets().sum()), (), kind
    return shape, strides, offset, (lookup,), kind


def normalize(part: Any) -> Any:
    """Normalize one entry of an index to None, `...`, a slice, an int, a mask or an int array.

    A 0-dimensional integer array becomes an int.
    """
    if type(part) is int or type(part) is slice or part is None or part is ...:
        return part
    if isinstance(part, (np.ndarray, bool, np.bool_)):
        array = unmasked(part)
    else:
        try:
            return operator.index(part)
        except (TypeError, BufferError):
            # `UnmappedView.__index__` raises BufferError for a vector of integers.
            array = unmasked(part)
        if array.size == 0:
            return array.astype(np.intp)
    if array.dtype.kind not in "biu":
        raise IndexError(f"cannot index with an array of {array.dtype}: use integers or booleans")
    return int(array) if array.ndim == 0 and array.dtype != bool else array


def unmasked(part: Any) -> NDArray[Any]:
    """Convert an index array to an ndarray, unless that would expose masked placeholders."""
    if type(part) is np.ndarray or type(part) is list:
        return np.asarray(part)
    array = np.asanyarray(part.compute() if is_instance(part, "dask.array", "Array") else part)
    if hasattr(array, "mask") and _masks_and_units.has_masked_elements(array):
        raise IndexError(
            "the index has masked elements: leave them out, or use filled(False) for booleans"
        )
    return np.asarray(array)


def dimensions(part: Any) -> int:
    """Return how many of the array's axes this entry of an index consumes."""
    if part is None or part is ...:
        return 0
    return 1 if isinstance(part, (int, slice)) or part.dtype != bool else part.ndim


def unused_dimensions(parts: list[Any], ndim: int) -> int:
    """Return how many axes the ellipsis stands for."""
    unused = ndim - sum(map(dimensions, parts))
    if unused < 0 or sum(part is ... for part in parts) > 1:
        raise IndexError(f"the index has several ellipses, or more than {ndim} dimensions")
    return unused


def _are_adjacent(parts: list[Any]) -> bool:
    """Return whether no slice, None or `...` lies between the index's arrays and integers."""
    places = [at for at, part in enumerate(parts) if isinstance(part, (int, np.ndarray))]
    return places[-1] - places[0] + 1 == len(places)


def _check(position: int, axis: int, length: int) -> None:
    if not -length <= position < length:
        raise IndexError(f"index {position} is out of bounds for axis {axis} with size {length}")
