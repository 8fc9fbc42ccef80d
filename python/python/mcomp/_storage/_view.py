"""`View`, which describes where an array's elements lie within its allocation.

A view holds only numbers and index arrays. It contains no pointer into shared memory, so a debugger
can safely display it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core
from mcomp._storage import _index, _mask
from mcomp._storage._index import Kind, Lookup, MaskLookup

MAX_AXES = 8
"""The maximum number of strided axes in a request."""

_FEW_ROWS = 64
"""The longest index list that a Python loop resolves faster than NumPy."""

_FEW_ROWS_BYTES = 8 << 20
"""Larger results take the general path, which checks the free memory and shows its progress."""

_BLOCK = 4096
"""The size of a block in bytes."""


@dataclass(slots=True)
class View:
    """The layout of a set of elements, like an ndarray without its data.

    An element's byte offset is the sum of `offset`, the dot product of its position with `strides`,
    and its entry in each of the `lookups`, which represent index arrays. An axis that comes from an
    index array has stride 0.
    """

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int = 0
    lookups: tuple[Lookup, ...] = ()
    kind: Kind = Kind.BASIC

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        """The size of the elements in bytes."""
        return math.prod(self.shape) * self.dtype.itemsize

    def select(self, index: Any) -> View:
        """Return the view that an index selects. `self` must not use index arrays itself.

        The index is bounds-checked, so the result never reaches outside this view.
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

    def few_rows(self, index: list[Any] | NDArray[Any]) -> _core._Selection | None:
        """Describe a short list of contiguous rows for the native client, or else return None.

        This is a fast path, because `select` needs a dozen calls of NumPy for any index array.
        """
        if isinstance(index, np.ndarray):
            if index.ndim != 1 or index.size > _FEW_ROWS or index.dtype.kind not in "iu":
                return None
            index = index.tolist()
        if not self.shape or len(index) > _FEW_ROWS:
            return None
        length = self.shape[0]
        stride = self.strides[0]
        offsets = []
        for row in index:
            if type(row) is not int or not -length <= row < length:
                return None
            offsets.append(self.offset + row % length * stride)
        row_bytes = self.dtype.itemsize * math.prod(self.shape[1:])
        if not 0 < len(index) * row_bytes <= _FEW_ROWS_BYTES or self.run()[0] > 1:
            return None
        return offsets, (row_bytes, [])

    def field(self, name: str) -> View:
        """Return the view of one field of a structured dtype. `self` must not use index arrays."""
        if self.dtype.fields is None:
            raise IndexError(
                f"cannot index with {name!r}, because dtype {self.dtype} has no fields"
            )
        if name not in self.dtype.fields:
            raise ValueError(f"there is no field {name!r}: use one of {self.dtype.names}")
        dtype, offset, *_ = self.dtype.fields[name]
        base, shape = split_subarray(dtype)
        strides = [base.itemsize * math.prod(shape[axis + 1 :]) for axis in range(len(shape))]
        return View(base, self.shape + shape, (*self.strides, *strides), self.offset + offset)

    def in_memory_order(
        self, array: NDArray[Any], order: str, *, by_columns: bool = True
    ) -> tuple[View, NDArray[Any]]:
        """Make the strides positive and decreasing, in this view and an array of the same shape.

        Iterating in C order then follows the layout in the cluster's memory. Axes that come from
        index arrays keep their relative order, so the last of several duplicate indices is still
        written last. With `by_columns`, they come first if they select just a few columns.
        """
        if self.strides and min(self.strides) < 0:
            flip = tuple(slice(None, None, -1 if stride < 0 else 1) for stride in self.strides)
            return self.piece(flip).in_memory_order(array[flip], order, by_columns=by_columns)
        if order == "C" and not self.lookups:
            return self, array
        widest = max((abs(lookup.stride) for lookup in self.lookups), default=0)
        if self.lookups and by_columns and self._has_few_columns(widest):
            widest = max(self.strides) + 1
        axes = sorted(range(len(self.shape)), key=lambda axis: -(abs(self.strides[axis]) or widest))
        if axes == sorted(axes):
            return self, array
        return self._transposed(axes), array.transpose(axes)

    def _has_few_columns(self, lookup_stride: int) -> bool:
        """Return whether to transfer a selection like ``a[:, [3, 70]]`` column by column.

        A column is then one strided range, instead of an offset for each of its elements. But the
        server visits a block once for each column, so there must not be many columns in a block.
        """
        rows = 1
        columns = 1
        element_bytes = self.dtype.itemsize
        for length, stride in zip(self.shape, self.strides, strict=True):
            if stride > lookup_stride:
                rows *= length
            elif stride == 0:
                columns *= length
            else:
                element_bytes *= length
        if rows < 16 or element_bytes > 64:
            return False
        return columns <= max(16, 8 * max(self.strides) // _BLOCK)

    def _transposed(self, axes: Sequence[int]) -> View:
        shape = tuple(self.shape[axis] for axis in axes)
        strides = tuple(self.strides[axis] for axis in axes)
        lookups = tuple(lookup.transposed(axes) for lookup in self.lookups)
        return View(self.dtype, shape, strides, self.offset, lookups, self.kind)

    def bounds(self) -> tuple[int, int]:
        """Return the start and end of the byte range that the view spans, ignoring index arrays."""
        first = self.offset
        last = self.offset
        for length, stride in zip(self.shape, self.strides, strict=True):
            if stride < 0:
                first += (length - 1) * stride
            else:
                last += (length - 1) * stride
        return first, last + self.dtype.itemsize

    def run(self) -> tuple[int, int]:
        """Find the trailing axes that are C-contiguous in memory, which together form a *run*.

        Returns the first of those axes, and a run's length in bytes. The axis is 0 if the whole
        view is one run, and `ndim` if each element is a run of its own.
        """
        axis = len(self.shape)
        length = self.dtype.itemsize
        while axis > 0 and (self.shape[axis - 1] <= 1 or self.strides[axis - 1] == length):
            axis -= 1
            length *= self.shape[axis]
        return axis, length

    def is_contiguous(self) -> bool:
        """Return whether the view is one byte range that an assignment can overwrite completely.

        A selection of record fields never qualifies, because the other fields must be preserved.
        """
        return self.run()[0] == 0 and self.kind is not Kind.FIELDS

    def pattern(self) -> tuple[int, _core._Pattern]:
        """Find the trailing axes that a request can describe by counts and strides.

        Returns the first of those axes, and the pattern: the length of a run, and the count and
        stride of each axis that repeats it. The view must be in memory order.
        """
        axis, run = self.run()
        axes: list[tuple[int, int]] = []
        while axis > 0 and len(axes) < MAX_AXES:
            if self.shape[axis - 1] > 1:
                if self.strides[axis - 1] == 0:
                    break
                axes.insert(0, (self.shape[axis - 1], self.strides[axis - 1]))
            axis -= 1
        return axis, (run, axes)

    def selection(self) -> _core._Selection:
        """Describe a view in memory order for the native client, as offsets and a pattern.

        A view made of slices needs only one offset. Index arrays need one for each position.
        """
        if self.size == 0:
            return np.empty(0, np.uint64), (1, [])
        axis, pattern = self.pattern()
        if axis == 0 and not self.lookups:
            return self.offset, pattern
        return self.offsets(axis).view(np.uint64), pattern

    def offsets(self, axis: int) -> NDArray[np.int64]:
        """Return one byte offset per position in the axes before `axis`, flattened in C order.

        Each offset is that of the first element at this position. The axes from `axis` on must not
        come from index arrays.
        """
        shape = self.shape[:axis] + (1,) * (len(self.shape) - axis)
        terms = (lookup.offsets() for lookup in self.lookups)
        # Usually the first index array has the full shape, and we can save a pass over the offsets.
        offsets = next(terms, np.zeros((), np.int64))
        if offsets.shape != shape:
            offsets = np.broadcast_to(offsets, shape).copy()
        if self.offset:
            offsets += self.offset
        for term in terms:
            offsets += term
        for at, (length, stride) in enumerate(zip(self.shape[:axis], self.strides, strict=False)):
            if length > 1 and stride != 0:
                offsets += (np.arange(length) * stride).reshape(
                    -1, *[1] * (len(self.shape) - at - 1)
                )
        return offsets.ravel()

    def index_axes(self) -> list[int]:
        """Return the axes that come from index arrays, and have several positions."""
        axes = enumerate(zip(self.shape, self.strides, strict=True))
        return [axis for axis, (length, stride) in axes if length > 1 and stride == 0]

    def limit_for_mask(self, max_size: int) -> int:
        """Lower the size of a piece if it would need too many positions of a large mask."""
        for lookup in self.lookups:
            if isinstance(lookup, MaskLookup):
                return min(max_size, _mask.MAX_POSITIONS * math.prod(self.shape[lookup.axis + 1 :]))
        return max_size

    def pieces(self, max_size: int) -> Iterator[tuple[tuple[slice, ...], View]]:
        """Cut a view that has axes and elements into pieces of at most `max_size` elements.

        Yields the index and the view of each piece, in C order. Trailing axes stay whole as long as
        they fit in a piece.
        """
        axis = 0
        while math.prod(self.shape[axis + 1 :]) > max_size:
            axis += 1
        step = max_size // math.prod(self.shape[axis + 1 :])
        for outer in np.ndindex(self.shape[:axis]):
            for start in range(0, self.shape[axis], step):
                index = (*(slice(at, at + 1) for at in outer), slice(start, start + step))
                yield index, self.piece(index)

    def piece(self, index: tuple[slice, ...]) -> View:
        """Return the part that slices of the leading axes select, also along index arrays."""
        shape, strides, offset, _, _ = _index.select(self.shape, self.strides, index)
        lookups = []
        for whole in self.lookups:
            lookup = whole.piece(index)
            # With a single position, the piece might look contiguous, so `offset` must be complete.
            if lookup.size == 1:
                offset += lookup.offsets().item()
            else:
                lookups.append(lookup)
        return replace(
            self, shape=shape, strides=strides, offset=self.offset + offset, lookups=tuple(lookups)
        )


def split_subarray(dtype: np.dtype[Any]) -> tuple[np.dtype[Any], tuple[int, ...]]:
    """Return the element type and the dimensions of a dtype such as "(3,)f4".

    As in NumPy, those dimensions are appended to an array's shape.
    """
    shape: tuple[int, ...] = ()
    while dtype.subdtype is not None:
        dtype, inner = dtype.subdtype
        shape += inner
    return dtype, shape


def is_element(index: Any, view: View) -> bool:
    """Return whether NumPy would return a scalar for this index, rather than an array."""
    if view.shape or index is ... or isinstance(index, (str, list)):
        return False
    return not (isinstance(index, tuple) and any(part is ... for part in index))
