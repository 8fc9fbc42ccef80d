"""`View`: the positions of an array's elements in its allocation.

A view is plain numbers, and the arrays of its index. It has no pointer to shared memory, so a
debugger can show all of it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._array import _index
from mcomp._array._index import Kind, Lookup
from mcomp._errors import make

BLOCK = 4096
"""Bytes of a block, the unit of atomicity."""


@dataclass(slots=True)
class View:
    """Elements of one type. `strides` and `offset` are in bytes.

    The offset of an element is the sum of `offset`, its position times `strides`, and its entry in
    each of the `lookups`. A dimension in which a lookup varies has the stride 0.
    """

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int = 0
    lookups: tuple[Lookup, ...] = ()
    kind: Kind = Kind.BASIC

    @classmethod
    def dense(cls, dtype: np.dtype[Any], shape: tuple[int, ...], order: str) -> View:
        """A whole array. As in NumPy, the dimensions of a dtype such as "(3,)f4" become dimensions
        of the array.
        """
        while dtype.subdtype is not None:
            dtype, inner = dtype.subdtype
            shape += inner
        strides = []
        for axis in range(len(shape)):
            faster_axes = shape[axis + 1 :] if order == "C" else shape[:axis]
            strides.append(dtype.itemsize * math.prod(faster_axes))
        return cls(dtype, shape, tuple(strides))

    def with_aligned_rows(self, order: str) -> View:
        """This dense array with a power of two as the stride of its rows. So no row crosses the
        border of a block.
        """
        if order != "C" or not self.shape:
            raise make(
                "usage",
                f"shape {self.shape} in order {order!r} has no rows to align: "
                "use order 'C' and at least one dimension",
            )
        row = self.strides[0]
        if row > BLOCK:
            raise make(
                "usage",
                f"rows of {row} bytes are larger than a block ({BLOCK} bytes): "
                "omit align_rows, and protect the rows with a lock",
            )
        stride = 1 << (row - 1).bit_length() if row > 0 else row
        return View(self.dtype, self.shape, (stride, *self.strides[1:]))

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """Bytes of the elements."""
        return math.prod(self.shape) * self.dtype.itemsize

    @property
    def padded_bytes(self) -> int:
        """Bytes of whole rows, with their padding."""
        if not self.shape or self.size == 0:
            return self.nbytes
        return max(self.nbytes, self.shape[0] * self.strides[0])

    def select(self, index: Any) -> View:
        """The elements of an index. They are always a subset of these elements, which have no
        lookups.
        """
        if isinstance(index, str):
            return self.field(index)
        if (
            self.dtype.names
            and type(index) is list
            and index
            and all(isinstance(name, str) for name in index)
        ):
            return View(self.dtype[index], self.shape, self.strides, self.offset, kind=Kind.FIELDS)
        shape, strides, offset, lookups, kind = _index.select(self.shape, self.strides, index)
        return View(self.dtype, shape, strides, self.offset + offset, lookups, kind)

    def field(self, name: str) -> View:
        """One field of these records, which have no lookups."""
        if self.dtype.fields is None:
            raise IndexError(
                f"cannot index with {name!r}, because dtype {self.dtype} has no fields"
            )
        if name not in self.dtype.fields:
            raise ValueError(f"there is no field {name!r}: use one of {self.dtype.names}")
        dtype, offset, *_ = self.dtype.fields[name]
        inner = View.dense(dtype, (), "C")
        return View(
            inner.dtype,
            self.shape + inner.shape,
            self.strides + inner.strides,
            self.offset + offset,
        )

    def in_memory_order(self, array: NDArray[Any], order: str) -> tuple[View, NDArray[Any]]:
        """This view and an array of its shape, both transposed so that C order follows the memory.

        The dimensions of the lookups keep their order, so the last duplicate stays the last one.
        """
        if order == "C" and not self.lookups:
            return self, array
        widest = max((abs(lookup.stride) for lookup in self.lookups), default=0)
        axes = sorted(range(len(self.shape)), key=lambda axis: -(abs(self.strides[axis]) or widest))
        if axes == sorted(axes):
            return self, array
        return self._transposed(axes), array.transpose(axes)

    def _transposed(self, axes: Sequence[int]) -> View:
        shape = tuple(self.shape[axis] for axis in axes)
        strides = tuple(self.strides[axis] for axis in axes)
        lookups = tuple(
            lookup.with_positions(lookup.positions.transpose(axes)) for lookup in self.lookups
        )
        return View(self.dtype, shape, strides, self.offset, lookups, self.kind)

    def inner(self, axis: int) -> View:
        """The dimensions from `axis` on, at offset 0 and without the lookups."""
        return View(self.dtype, self.shape[axis:], self.strides[axis:])

    def bounds(self) -> tuple[int, int]:
        """Offsets of the first byte and of the end of the elements, without the lookups."""
        first = self.offset
        last = self.offset
        for length, stride in zip(self.shape, self.strides, strict=True):
            if stride < 0:
                first += (length - 1) * stride
            else:
                last += (length - 1) * stride
        return first, last + self.dtype.itemsize

    def run(self) -> tuple[int, int]:
        """The first axis and the bytes of each run: the elements that follow each other in the
        memory as in C order.
        """
        axis = len(self.shape)
        length = self.dtype.itemsize
        while axis > 0 and (self.shape[axis - 1] <= 1 or self.strides[axis - 1] == length):
            axis -= 1
            length *= self.shape[axis]
        return axis, length

    def is_contiguous(self) -> bool:
        """Whether the elements are one run, and an assignment changes all of its bytes."""
        return self.run()[0] == 0 and self.kind is not Kind.FIELDS

    def is_rows_of(self, whole: View) -> bool:
        """Whether the elements are adjacent whole rows of an array."""
        return (
            self.kind is Kind.BASIC
            and self.strides == whole.strides
            and self.inner(1) == whole.inner(1)
        )

    def offsets(self, axis: int) -> NDArray[np.int64]:
        """The offset of the first element for each position in the dimensions before `axis`, in C
        order.

        No lookup varies in a later dimension.
        """
        offsets = np.full(
            self.shape[:axis] + (1,) * (len(self.shape) - axis), self.offset, np.int64
        )
        for lookup in self.lookups:
            offsets += lookup.offsets()
        for at, (length, stride) in enumerate(zip(self.shape[:axis], self.strides, strict=False)):
            if length > 1 and stride != 0:
                offsets += (np.arange(length) * stride).reshape(
                    -1, *[1] * (len(self.shape) - at - 1)
                )
        return offsets.ravel()

    def pieces(self, max_size: int) -> Iterator[tuple[tuple[slice, ...], View]]:
        """Cuts a larger view into pieces of at most `max_size` elements, in C order. Each comes
        with its index.

        Inner dimensions stay whole if they fit into a piece.
        """
        axis = 0
        while math.prod(self.shape[axis + 1 :]) > max_size:
            axis += 1
        step = max_size // math.prod(self.shape[axis + 1 :])
        for outer in np.ndindex(self.shape[:axis]):
            for start in range(0, self.shape[axis], step):
                index = (*(slice(at, at + 1) for at in outer), slice(start, start + step))
                yield index, self._piece(index)

    def _piece(self, index: tuple[slice, ...]) -> View:
        shape, strides, offset, _, _ = _index.select(self.shape, self.strides, index)
        lookups = []
        for lookup in self.lookups:
            own = (
                part if length > 1 else slice(None)
                for part, length in zip(index, lookup.positions.shape, strict=False)
            )
            lookups.append(lookup.with_positions(lookup.positions[tuple(own)]))
        return replace(
            self, shape=shape, strides=strides, offset=self.offset + offset, lookups=tuple(lookups)
        )


def is_element(index: Any, view: View) -> bool:
    """Whether NumPy treats the `view` of an index as a scalar, and not as an array without
    dimensions.
    """
    if view.shape or index is ... or isinstance(index, (str, list)):
        return False
    return not (isinstance(index, tuple) and any(part is ... for part in index))
