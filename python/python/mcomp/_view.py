"""`View`: the positions of an array's elements in its allocation, and the basic indexing of NumPy on them.

A view is plain numbers. It has no pointer, so a debugger can show all of it.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np


@dataclass(slots=True)
class View:
    """Elements of one type. `strides` and `offset` are in bytes, and `offset` is that of element 0."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int = 0

    @classmethod
    def dense(cls, dtype: np.dtype[Any], shape: tuple[int, ...], order: str) -> View:
        """A whole array. As in NumPy, the dimensions of a dtype such as "(3,)f4" become dimensions of the array."""
        while dtype.subdtype is not None:
            dtype, inner = dtype.subdtype
            shape += inner
        others = (shape[axis + 1 :] if order == "C" else shape[:axis] for axis in range(len(shape)))
        return cls(dtype, shape, tuple(dtype.itemsize * math.prod(lengths) for lengths in others))

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """Bytes of the elements."""
        return math.prod(self.shape) * self.dtype.itemsize

    def transposed(self) -> View:
        """The same elements with the dimensions in reverse order."""
        return View(self.dtype, self.shape[::-1], self.strides[::-1], self.offset)

    def select(self, index: Any) -> View:
        """The elements of an index. They are always a subset of these elements."""
        if isinstance(index, str):
            return self._field(index)
        shape, strides, offset, axis = [], [], self.offset, 0
        for part in self._without_ellipsis(index) if isinstance(index, tuple) or index is ... else (index,):
            if part is None:
                shape.append(1)
                strides.append(0)
                continue
            if axis == len(self.shape):
                raise IndexError(f"{index!r} has too many indices for an array with {axis} dimensions")
            length, stride = self.shape[axis], self.strides[axis]
            if isinstance(part, slice):
                start, stop, step = part.indices(length)
                count = len(range(start, stop, step))
                shape.append(count)
                strides.append(stride * step if count > 1 else stride)
                offset += start * stride if count > 0 else 0
            else:
                offset += _position(part, axis, length) * stride
            axis += 1
        return View(self.dtype, (*shape, *self.shape[axis:]), (*strides, *self.strides[axis:]), offset)

    def _without_ellipsis(self, index: Any) -> tuple[Any, ...]:
        """The parts of an index, with slices in place of its first `...`."""
        parts = index if isinstance(index, tuple) else (index,)
        for at, part in enumerate(parts):
            if part is ...:
                used = sum(other is not None for other in parts) - 1
                return *parts[:at], *[slice(None)] * (len(self.shape) - used), *parts[at + 1 :]
        return parts

    def _field(self, name: str) -> View:
        if self.dtype.fields is None:
            raise IndexError(f"{name!r} is not an index, because dtype {self.dtype} has no fields")
        if name not in self.dtype.fields:
            raise ValueError(f"there is no field {name!r}: use one of {self.dtype.names}")
        dtype, offset, *_ = self.dtype.fields[name]
        inner = View.dense(dtype, (), "C")
        return View(inner.dtype, self.shape + inner.shape, self.strides + inner.strides, self.offset + offset)

    def bounds(self) -> tuple[int, int]:
        """Offsets of the first byte and of the end of the elements."""
        steps = [(length - 1) * stride for length, stride in zip(self.shape, self.strides, strict=True)]
        first = self.offset + sum(min(step, 0) for step in steps)
        last = self.offset + sum(max(step, 0) for step in steps)
        return first, last + self.dtype.itemsize

    def run_bytes(self) -> int:
        """Length of each run: the elements that follow each other in the memory as they do in C order."""
        length = self.dtype.itemsize
        for axis in range(len(self.shape) - 1, -1, -1):
            if self.shape[axis] > 1 and self.strides[axis] != length:
                break
            length *= self.shape[axis]
        return length

    def run_offsets(self, max_runs: int) -> Iterator[Any]:
        """The offsets of all runs in C order, in lists of at most `max_runs`."""
        step = self.run_bytes() // self.dtype.itemsize
        for first in range(0, self.size, max_runs * step):
            numbers = np.arange(first, min(first + max_runs * step, self.size), step)
            positions = np.unravel_index(numbers, self.shape)
            yield self.offset + np.dot(self.strides, positions)


def is_element(index: Any, view: View) -> bool:
    """Whether NumPy treats the `view` of an index as a scalar, and not as an array without dimensions."""
    if view.shape or index is ... or isinstance(index, str):
        return False
    return not (isinstance(index, tuple) and any(part is ... for part in index))


def _position(part: Any, axis: int, length: int) -> int:
    """The position that an integer means in a dimension."""
    position = part if type(part) is int else _integer(part)
    if not -length <= position < length:
        raise IndexError(f"index {position} is out of bounds for axis {axis} with size {length}")
    return position % length


def _integer(part: Any) -> int:
    text = "use integers, slices, one ..., None or the name of a field, or read() the array first"
    try:
        if not isinstance(part, (bool, np.bool_)) and getattr(part, "ndim", 0) == 0:
            return operator.index(part)
    except TypeError:
        pass
    raise IndexError(f"{part!r} is not an index of a shared array: {text}")
