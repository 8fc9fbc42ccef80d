"""The rules of NumPy for an index: which elements it selects, and in which shape.

Example: an array has the shape (100, 8) and the strides (32, 4). The index `[7, 0, 7], 2:5` gives the shape (3, 3), the
strides (0, 4), the offset 8, and one `Lookup` with the positions [[7], [0], [7]] and the stride 32.

No array of integers is copied or converted here, so a large one needs no further memory. The errors are those of NumPy:
a rejected index is tried on an ndarray whose elements have no bytes.
"""

from __future__ import annotations

import contextlib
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
    """Checked positions in one dimension of an array. They have the dimensions of the result, or the length 1 there."""

    positions: NDArray[Any]
    stride: int
    period: int
    """Bytes of the whole dimension if a position is negative, and otherwise 0."""

    def with_positions(self, positions: NDArray[Any]) -> Lookup:
        """The same dimension with some or all of these positions."""
        return Lookup(positions, self.stride, self.period)

    def offsets(self) -> NDArray[np.int64]:
        """The positions in bytes, as a new array in C order."""
        offsets: NDArray[np.int64] = np.multiply(self.positions, self.stride, dtype=np.int64, order="C")
        if self.period:
            offsets %= self.period
        return offsets


Selection = tuple[tuple[int, ...], tuple[int, ...], int, tuple[Lookup, ...], Kind]
"""Shape, strides, offset, lookups and kind. Each lookup has at least two positions."""


def select(shape: tuple[int, ...], strides: tuple[int, ...], index: Any) -> Selection:
    """The elements of an index in an array. Raises as NumPy does."""
    if type(index) is int and shape and 0 <= index < shape[0]:
        return shape[1:], strides[1:], index * strides[0], (), Kind.BASIC
    with contextlib.suppress(IndexError, TypeError, ValueError):
        return _select(shape, strides, index)
    np.empty(shape, "V0")[index]
    # Old versions of NumPy accept a few more indices, with a warning.
    return _select(shape, strides, index)


def _select(shape: tuple[int, ...], strides: tuple[int, ...], index: Any) -> Selection:
    parts = [_part(part) for part in index] if isinstance(index, tuple) else [_part(index)]
    unused = len(shape) - sum(map(_dimensions, parts))
    if unused < 0 or sum(part is ... for part in parts) > 1:
        raise IndexError(f"{index!r} has too many indices for the shape {shape}")
    walk = _Walk(shape, strides)
    for part in parts:
        walk.take(part, unused)
    walk.keep(len(shape) - walk.axis)
    if not walk.array_shapes:
        return tuple(walk.lengths), tuple(walk.steps), walk.offset, (), Kind.BASIC
    is_mask = len(parts) == 1 and parts[0].dtype == bool and parts[0].shape == shape
    return walk.with_arrays(Kind.MASK if is_mask else Kind.ARRAYS)


def _part(part: Any) -> Any:
    """A part of an index as None, `...`, a slice, an int, a mask, or an array of integers with dimensions."""
    if part is None or part is ... or type(part) in (int, slice):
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
        raise IndexError(f"an array of {array.dtype} is no index: use integers or booleans")
    return int(array) if array.ndim == 0 and array.dtype != bool else array


def _dimensions(part: Any) -> int:
    """Number of the array's dimensions to which a part applies."""
    if part is None or part is ...:
        return 0
    return part.ndim if isinstance(part, np.ndarray) and part.dtype == bool else 1


class _Walk:
    """Applies the parts of an index to the dimensions of an array, from left to right."""

    def __init__(self, shape: tuple[int, ...], strides: tuple[int, ...]) -> None:
        self.shape, self.strides = shape, strides
        self.axis = 0
        self.offset = 0
        # Dimensions of the result, without those of the arrays.
        self.lengths: list[int] = []
        self.steps: list[int] = []
        # Arrays of positions, each with its axis. A mask without dimensions has only a shape.
        self.arrays: list[tuple[NDArray[Any], int]] = []
        self.array_shapes: list[tuple[int, ...]] = []
        # For each group of adjacent arrays and integers, the number of dimensions before it.
        self.groups: list[int] = []
        self.is_in_group = False

    def take(self, part: Any, unused: int) -> None:
        """Applies the next part. `...` stands for `unused` dimensions."""
        was_in_group, self.is_in_group = self.is_in_group, isinstance(part, (int, np.ndarray))
        if self.is_in_group and not was_in_group:
            self.groups.append(len(self.lengths))
        if part is None:
            self.lengths.append(1)
            self.steps.append(0)
        elif part is ...:
            self.keep(unused)
        elif isinstance(part, slice):
            self._take_slice(part)
        elif isinstance(part, int):
            self.offset += self._offset_of(part, self.axis)
            self.axis += 1
        elif part.dtype == bool:
            self._take_mask(part)
        else:
            self._take_positions(part)

    def keep(self, count: int) -> None:
        """Takes the next dimensions as they are."""
        self.lengths += self.shape[self.axis : self.axis + count]
        self.steps += self.strides[self.axis : self.axis + count]
        self.axis += count

    def with_arrays(self, kind: Kind) -> Selection:
        """The result. The dimensions of the arrays replace their group, or come first if there are several groups."""
        common = self.array_shapes[0] if len(self.array_shapes) == 1 else np.broadcast_shapes(*self.array_shapes)
        at = self.groups[0] if len(self.groups) == 1 else 0
        shape = (*self.lengths[:at], *common, *self.lengths[at:])
        strides = (*self.steps[:at], *[0] * len(common), *self.steps[at:])
        offset, lookups = self.offset, []
        for positions, axis in self.arrays if all(common) else ():
            before, after = at + len(common) - positions.ndim, len(self.lengths) - at
            lookup = self._lookup(positions.reshape((1,) * before + positions.shape + (1,) * after), axis)
            if positions.size == 1:
                offset += lookup.offsets().item() if all(shape) else 0
            else:
                lookups.append(lookup)
        return shape, strides, offset, tuple(lookups), kind

    def _take_slice(self, part: slice) -> None:
        start, stop, step = part.indices(self.shape[self.axis])
        count, stride = len(range(start, stop, step)), self.strides[self.axis]
        self.lengths.append(count)
        self.steps.append(stride * step if count > 1 else stride)
        self.offset += start * stride if count > 0 else 0
        self.axis += 1

    def _take_mask(self, mask: NDArray[np.bool_]) -> None:
        if mask.ndim == 0:
            self.array_shapes.append((int(mask),))
            return
        if any(length not in (0, self.shape[axis]) for axis, length in enumerate(mask.shape, self.axis)):
            raise IndexError(f"a mask of shape {mask.shape} does not fit axis {self.axis} of the shape {self.shape}")
        for positions in mask.nonzero():
            self._take_positions(positions)

    def _take_positions(self, positions: NDArray[Any]) -> None:
        if positions.dtype.kind == "u" and positions.itemsize == 8:
            # NumPy takes 2**64 - 1 as -1.
            positions = positions.view(positions.dtype.str.replace("u", "i"))
        self.arrays.append((positions, self.axis))
        self.array_shapes.append(positions.shape)
        self.axis += 1

    def _lookup(self, positions: NDArray[Any], axis: int) -> Lookup:
        lowest = int(positions.min())
        self._check(lowest, axis)
        self._check(int(positions.max()), axis)
        stride = self.strides[axis]
        return Lookup(positions, stride, self.shape[axis] * stride if lowest < 0 else 0)

    def _offset_of(self, position: int, axis: int) -> int:
        self._check(position, axis)
        return position % self.shape[axis] * self.strides[axis]

    def _check(self, position: int, axis: int) -> None:
        if not -self.shape[axis] <= position < self.shape[axis]:
            raise IndexError(f"index {position} is out of bounds for axis {axis} with size {self.shape[axis]}")
