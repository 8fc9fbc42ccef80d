"""`Array.sum` and the other reductions, which hold only one slab of the array at a time.

A *tile* is the part of the result that a slab contributes to. We finish each tile before starting
the next, so the running totals, whose dtype can be wider than the result's, stay small.

Functions such as `numpy.sum` need no dispatch, because they call their argument's method.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _display, _errors
from mcomp._storage._storage import Storage
from mcomp._storage._view import View

Axis = int | tuple[int, ...] | None

_SLAB_BYTES = 4 << 20
"""The limit for a slab, and for its totals. Larger slabs fall out of the CPU cache."""

_MIN_SPREAD_TERMS = 64
"""How many terms of each variance a slab should have."""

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
    is_spread = function in (np.var, np.std)
    own_options = {"ddof", "mean"} if is_spread else {"initial"}
    # `numpy.ma.min` tries an argument of its own and expects this error, so don't read before it.
    if unknown := options.keys() - {"dtype", "where", *own_options}:
        raise TypeError(f"{function.__name__}() got an unexpected argument {unknown.pop()!r}")
    array = array.frozen()
    dtype = np.dtype(options.get("dtype"))
    is_plain = options.keys() <= {"dtype", "ddof"} and not dtype.hasobject
    if is_spread and not _is_inexact(dtype):
        # With an integer `dtype`, NumPy truncates the mean, which slabs can't reproduce.
        is_plain = False
    if out is not None or not is_plain or array.ndim == 0:
        return function(array[...], axis=axis, out=out, keepdims=keepdims, **options)

    # Given at most one element, NumPy checks the arguments, chooses the result's dtype, and decides
    # what an empty axis means.
    prototype = np.zeros([min(length, 1) for length in array.shape], array.dtype)
    ddof = options.pop("ddof", 0)
    sample = function(prototype, axis=axis, keepdims=True, **options)
    axes = tuple(range(array.ndim))
    if axis is not None:
        axes = tuple(axes[at] for at in (axis if isinstance(axis, tuple) else [axis]))
    shape = tuple(1 if at in axes else length for at, length in enumerate(array.shape))
    result = array.empty(View(sample.dtype, shape, ()))
    if prototype.size == 0:
        result[...] = sample
    elif is_spread:
        _spread_of_slabs(function, array, axes, ddof, result)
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

    with _display.progress(array.name, array.whole.nbytes) as advance:
        for tile in _tiles(array, axes, steps):
            for number, slab in enumerate(_slabs(array, tile, axes, buffer, advance)):
                partial = ufunc.reduce(slab, axes, partial_dtype.type, keepdims=True)
                if number == 0:
                    total = partial.astype(total_dtype, copy=False)
                else:
                    ufunc(total, partial, out=total)
            result[tile] = total / count if function is np.mean else total


def _spread_of_slabs(
    function: Any, array: Storage, axes: tuple[int, ...], ddof: float, result: NDArray[Any]
) -> None:
    """Like `_reduce_slabs`, for `numpy.var` and `numpy.std`.

    We sum the deviations from an estimate of the mean, and their squares. The first sum corrects
    the second for the estimate's error (Chan, Golub and LeVeque, "Algorithms for Computing the
    Sample Variance", The American Statistician 37(3), 1983). Our estimate is the mean of a tile's
    first slab. If the correction then cancels digits that the result needs, we read the tile again.
    """
    dtype = np.promote_types(np.promote_types(array.dtype, result.dtype), "f8")
    count = math.prod(array.shape[at] for at in axes)
    # A slab of one long row would give a poor estimate, and sums that don't fit the CPU cache.
    steps = _slab_shape(array, _SLAB_BYTES // dtype.itemsize, axes, min(count, _MIN_SPREAD_TERMS))
    buffer = np.empty(steps, array.dtype, array.order)
    deviations = np.empty(steps, dtype, array.order)
    if ddof >= count:
        _errors.warn(RuntimeWarning("Degrees of freedom <= 0 for slice"))
    # Our sums have 53 bits. A result in single precision has 24, so the correction can cancel 20.
    # Any other result can spare only one.
    max_cancellation = 2**20 if result.dtype.itemsize <= 4 else 2

    def sums(slabs: Iterator[NDArray[Any]], estimate: Any) -> tuple[Any, Any, Any]:
        """Return a better estimate, the sum of the squares, and its corrected value."""
        residue: Any = 0
        squares: Any = 0
        for slab in slabs:
            if estimate is None:
                estimate = slab.mean(axes, dtype, keepdims=True)
            terms = np.subtract(slab, estimate, out=deviations[tuple(map(slice, slab.shape))])
            residue += np.add.reduce(terms, axes, keepdims=True)
            np.multiply(terms, terms.conj(), out=terms)
            squares += np.add.reduce(terms.real, axes, keepdims=True)
        error = residue / count
        correction = np.where(np.isfinite(squares), abs(error) * abs(residue), 0)
        return estimate + error, squares, np.maximum(squares - correction, 0)

    with _display.progress(array.name, array.whole.nbytes) as advance:
        for tile in _tiles(array, axes, steps):
            mean, squares, total = sums(_slabs(array, tile, axes, buffer, advance), None)
            has_cancelled = squares / max_cancellation > total
            # An infinite total comes from an overflow, or from an infinite element, for which NumPy
            # returns NaN. A second pass with the true mean computes inf - inf in the latter case.
            if has_cancelled.any() or np.isinf(total).any():
                _, _, total = sums(_slabs(array, tile, axes, buffer, lambda _: None), mean)
            total /= max(count - ddof, 0)
            result[tile] = total if function is np.var else np.sqrt(total)


def _tiles(
    array: Storage, axes: tuple[int, ...], steps: Sequence[int]
) -> Iterator[tuple[slice, ...]]:
    """Cut an array along the axes that a reduction keeps."""
    kept_axes = [at for at in range(array.ndim) if at not in axes]
    return _cut([slice(0, length) for length in array.shape], kept_axes, steps)


def _slabs(
    array: Storage,
    tile: tuple[slice, ...],
    axes: tuple[int, ...],
    buffer: NDArray[Any],
    advance: Callable[[int], None],
) -> Iterator[NDArray[Any]]:
    """Read the slabs of a tile into `buffer`, one after the other, and report their bytes."""
    for box in _cut(tile, axes, buffer.shape):
        view = array.whole.select(box)
        yield array.read(view, buffer[tuple(map(slice, view.shape))])
        advance(view.nbytes)


def _is_inexact(dtype: np.dtype[Any]) -> bool:
    """Return whether a dtype is a float or complex. `dtype.kind` doesn't tell for `ml_dtypes`."""
    return dtype.kind in "fc" or (np.can_cast(dtype, "f4") and not np.can_cast(dtype, "i8"))


def _slab_shape(
    array: Storage, max_size: int, axes: tuple[int, ...] = (), terms: int = 1
) -> list[int]:
    """Return a shape of at most `max_size` elements, with the longest possible runs in memory.

    It leaves room for this many `terms` along the `axes`.
    """
    shape = list(array.shape)
    max_kept_size = max_size // terms
    for axis in sorted(range(array.ndim), reverse=array.order == "C"):
        limit = max_size if axis in axes else min(max_size, max_kept_size)
        shape[axis] = max(min(shape[axis], limit), 1)
        max_size //= shape[axis]
        if axis not in axes:
            max_kept_size //= shape[axis]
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
