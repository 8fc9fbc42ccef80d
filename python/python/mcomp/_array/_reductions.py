"""`Array.sum` and the other reductions, which hold only one slab of the array at a time.

A *tile* is the part of the result that a slab contributes to. We finish each tile before starting
the next, so the running totals, whose dtype can be wider than the result's, stay small.

Functions such as `numpy.sum` need no dispatch, because they call their argument's method.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _display
from mcomp._storage._storage import Storage
from mcomp._storage._view import View

Axis = int | tuple[int, ...] | None

_SLAB_BYTES = 4 << 20
"""The limit for a slab, and for its totals. Larger slabs fall out of the CPU cache."""

_UFUNCS: dict[Any, np.ufunc] = {
    np.sum: np.add,
    np.mean: np.add,
    np.min: np.minimum,
    np.max: np.maximum,
    np.any: np.logical_or,
    np.all: np.logical_and,
}


def reduce(
    function: Any, array: Storage, axis: Axis, out: Any, keepdims: bool, **options: Any
) -> Any:
    """Return what one of NumPy's reductions would return for a copy of the array."""
    # `numpy.ma.min` tries an argument of its own and expects this error, so don't read before it.
    if unknown := options.keys() - {"dtype", "initial", "where"}:
        raise TypeError(f"{function.__name__}() got an unexpected argument {unknown.pop()!r}")
    array = array.frozen()
    is_plain = options.keys() <= {"dtype"} and not np.dtype(options.get("dtype")).hasobject
    if out is not None or not is_plain or array.ndim == 0:
        return function(array[...], axis=axis, out=out, keepdims=keepdims, **options)

    # Given at most one element, NumPy checks the arguments, chooses the result's dtype, and decides
    # what an empty axis means.
    prototype = np.zeros([min(length, 1) for length in array.shape], array.dtype)
    sample = function(prototype, axis=axis, keepdims=True, **options)
    axes = tuple(range(array.ndim))
    if axis is not None:
        axes = tuple(axes[at] for at in (axis if isinstance(axis, tuple) else [axis]))
    shape = tuple(1 if at in axes else length for at, length in enumerate(array.shape))
    result = array.zeros(View(sample.dtype, shape, ()))
    if prototype.size == 0:
        result[...] = sample
    else:
        _reduce_slabs(function, array, axes, result)
    return result if keepdims else result.squeeze(axes)[()]


def _reduce_slabs(
    function: Any, array: Storage, axes: tuple[int, ...], result: NDArray[Any]
) -> None:
    """Fill `result`, which has length 1 along the reduced `axes`."""
    ufunc = _UFUNCS[function]
    partial_dtype = total_dtype = result.dtype
    if ufunc is np.add and _is_inexact(result.dtype):
        # A slab's sum could overflow float16 although the total fits, and adding up thousands of
        # sums in float32 would be less accurate than NumPy's pairwise summation.
        total_dtype = np.promote_types(result.dtype, "f8")
        # NumPy sums pairwise only along contiguous elements, so the columns of a slab need double
        # precision too.
        fastest_first = sorted(range(array.ndim), reverse=array.order == "C")
        is_pairwise = set(axes) == set(fastest_first[: len(axes)])
        partial_dtype = np.promote_types(result.dtype, "f4") if is_pairwise else total_dtype
    steps = _slab_shape(array, _SLAB_BYTES // max(array.dtype.itemsize, total_dtype.itemsize))
    buffer = np.empty(steps, array.dtype, array.order)
    count = math.prod(array.shape[at] for at in axes)
    kept_axes = [at for at in range(array.ndim) if at not in axes]
    everything = [slice(0, length) for length in array.shape]

    with _display.progress(array.name, array.whole.nbytes) as advance:
        for tile in _cut(everything, kept_axes, steps):
            for number, box in enumerate(_cut(tile, axes, steps)):
                view = array.whole.select(box)
                slab = array.read(view, buffer[tuple(map(slice, view.shape))])
                partial = ufunc.reduce(slab, axes, partial_dtype.type, keepdims=True)
                if number == 0:
                    total = partial.astype(total_dtype, copy=False)
                else:
                    ufunc(total, partial, out=total)
                advance(view.nbytes)
            result[tile] = total / count if function is np.mean else total


def _is_inexact(dtype: np.dtype[Any]) -> bool:
    """Return whether a dtype is a float or complex. `dtype.kind` doesn't tell for `ml_dtypes`."""
    return dtype.kind in "fc" or (np.can_cast(dtype, "f4") and not np.can_cast(dtype, "i8"))


def _slab_shape(array: Storage, max_size: int) -> list[int]:
    """Return the largest shape whose elements, at most `max_size`, follow each other in memory."""
    shape = list(array.shape)
    for axis in sorted(range(array.ndim), reverse=array.order == "C"):
        shape[axis] = max(min(shape[axis], max_size), 1)
        max_size //= shape[axis]
    return shape


def _cut(
    box: Sequence[slice], axes: Sequence[int], steps: Sequence[int]
) -> Iterator[tuple[slice, ...]]:
    """Cut a box along some axes, into parts with the lengths in `steps`.

    `itertools.product` would hold all slices at once, and a terabyte has millions of them.
    """
    if not axes:
        yield tuple(box)
        return
    axis, *later_axes = axes
    part = list(box)
    for start in range(box[axis].start, box[axis].stop, steps[axis]):
        part[axis] = slice(start, start + steps[axis])
        yield from _cut(part, later_axes, steps)
