"""The rules of NumPy for an index: which elements it selects, and in which shape.

Example: an array has the shape (100, 8) and the strides (32, 4). The index `[7, 0, 7], 2:5` gives
the shape (3, 3), the strides (0, 4), the offset 8, and one `Lookup` with the positions [[7], [0],
[7]] and the stride 32.

No array of integers is copied or converted here, so a large one needs no further memory. The errors
are those of NumPy: a rejected index is tried on an ndarray whose elements have no bytes.
"""

from __future__ import annotations

import enum
import operator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray


class Kind(enum.Enum):
    """Kinds of index that differ in their rules for an assignment."""

    BASIC = enum.auto()
    ARRAYS = enum.auto()
    MASK = enum.auto()
    """One mask for all dimensions."""
    FIELDS = enum.auto()
    """A list of fields. The other bytes of each record must not change."""


@dataclass(slots=True)
class Lookup:
    """Checked positions in one dimension of an array. They have the dimensions of the result, or
    the length 1 there.
    """

    positions: NDArray[Any]
    stride: int
    period: int
    """Bytes of the whole dimension if a position is negative, and otherwise 0."""

    def with_positions(self, positions: NDArray[Any]) -> Lookup:
        """The same dimension with some or all of these positions."""
        return Lookup(positions, self.stride, self.period)

    def offsets(self) -> NDArray[np.int64]:
        """The positions in bytes, as a new array in C order."""
        offsets: NDArray[np.int64] = np.multiply(
            self.positions, self.stride, dtype=np.int64, order="C"
        )
        if self.period:
            offsets %= self.period
        return offsets


Selection = tuple[tuple[int, ...], tuple[int, ...], int, tuple[Lookup, ...], Kind]
"""Shape, strides, offset, lookups and kind. Each lookup has at least two positions."""


def select(shape: tuple[int, ...], strides: tuple[int, ...], index: Any) -> Selection:
    """The elements of an index in an array. Raises as NumPy does."""
    if type(index) is int and shape and 0 <= index < shape[0]:
        return shape[1:], strides[1:], index * strides[0], (), Kind.BASIC
    try:
        return _select(shape, strides, index)
    except (IndexError, TypeError, ValueError):
        pass
    np.empty(shape, "V0")[index]
    # Old versions of NumPy accept a few more indices, with a warning.
    return _select(shape, strides, index)


def _select(shape: tuple[int, ...], strides: tuple[int, ...], index: Any) -> Selection:
    parts = [_part(part) for part in index] if isinstance(index, tuple) else [_part(index)]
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
            steps.append(strides[axis] * step if count > 1 else strides[axis])
            if count > 0:
                offset += start * strides[axis]
            axis += 1
        elif part is None:
            lengths.append(1)
            steps.append(0)
        elif part is ...:
            end = axis + _unused_dimensions(parts, len(shape))
            lengths += shape[axis:end]
            steps += strides[axis:end]
            axis = end
        else:
            end = axis + _dimensions(part)
            arrays.append(_IndexArray(part, axis, shape[axis:end], strides[axis:end], len(lengths)))
            axis = end
    basic: Selection = (*lengths, *shape[axis:]), (*steps, *strides[axis:]), offset, (), Kind.BASIC
    if not arrays:
        return basic
    is_mask = len(parts) == 1 and parts[0].dtype == bool and parts[0].shape == shape
    return _with_arrays(basic, arrays, _are_adjacent(parts), Kind.MASK if is_mask else Kind.ARRAYS)


@dataclass(slots=True)
class _IndexArray:
    """An array of integers or a mask, with the dimensions to which it applies."""

    array: NDArray[Any]
    axis: int
    lengths: tuple[int, ...]
    strides: tuple[int, ...]
    at: int
    """Number of the result's dimensions that the earlier parts of the index give."""

    def positions(self) -> tuple[tuple[int, ...], tuple[NDArray[Any], ...]]:
        """The shape of the positions, and the positions in each dimension."""
        array = self.array
        if len(self.lengths) != _dimensions(array):
            raise IndexError(f"too many indices, starting at axis {self.axis}")
        if array.dtype != bool:
            # NumPy takes 2**64 - 1 as -1.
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
        """Checks the positions in one of the dimensions."""
        length = self.lengths[dimension]
        stride = self.strides[dimension]
        lowest = int(positions.min())
        _check(lowest, self.axis + dimension, length)
        _check(int(positions.max()), self.axis + dimension, length)
        return Lookup(positions, stride, length * stride if lowest < 0 else 0)


def _with_arrays(
    basic: Selection, arrays: list[_IndexArray], are_adjacent: bool, kind: Kind
) -> Selection:
    """Inserts the dimensions of the arrays: in their place if they are adjacent, and otherwise in
    front.
    """
    lengths, steps, offset, _, _ = basic
    shapes, positions = zip(*(array.positions() for array in arrays), strict=True)
    common = shapes[0] if len(shapes) == 1 else np.broadcast_shapes(*shapes)
    at = arrays[0].at if are_adjacent else 0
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


def _part(part: Any) -> Any:
    """A part of an index as None, `...`, a slice, an int, a mask, or an array of integers with
    dimensions.
    """
    if type(part) is int or type(part) is slice or part is None or part is ...:
        return part
    if isinstance(part, (np.ndarray, bool, np.bool_)):
        array = np.asarray(part)
    else:
        try:
            return operator.index(part)
        except TypeError:
            array = np.asarray(part)
        if array.size == 0:
            return array.astype(np.intp)
    if array.dtype.kind not in "biu":
        raise IndexError(f"cannot index with an array of {array.dtype}: use integers or booleans")
    return int(array) if array.ndim == 0 and array.dtype != bool else array


def _dimensions(part: Any) -> int:
    """Number of the array's dimensions to which a part applies."""
    if part is None or part is ...:
        return 0
    return part.ndim if isinstance(part, np.ndarray) and part.dtype == bool else 1


def _unused_dimensions(parts: list[Any], ndim: int) -> int:
    """Number of dimensions for which `...` stands."""
    unused = ndim - sum(map(_dimensions, parts))
    if unused < 0 or sum(part is ... for part in parts) > 1:
        raise IndexError(f"the index has several ellipses, or more than {ndim} dimensions")
    return unused


def _are_adjacent(parts: list[Any]) -> bool:
    """Whether no slice, None or `...` separates the arrays and the integers."""
    places = [at for at, part in enumerate(parts) if isinstance(part, (int, np.ndarray))]
    return places[-1] - places[0] + 1 == len(places)


def _check(position: int, axis: int, length: int) -> None:
    if not -length <= position < length:
        raise IndexError(f"index {position} is out of bounds for axis {axis} with size {length}")
