"""Conversion and broadcasting of an assigned value, following NumPy's rules.

This happens before any request is sent, so an invalid value never causes a partial write.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._casts import _padding
from mcomp._storage import _transfer
from mcomp._storage._index import Kind
from mcomp._storage._view import View, is_element

_MAX_EXPANDED_BYTES = 1024
"""Up to this size of a selection, repeating a value is cheaper than describing its repetition."""


def is_large(view: View, value: Any) -> bool:
    """Return whether a value is an ndarray that we should convert in slabs, not with `elements`.

    We only accept a value that obviously fits, so that the errors remain those of `elements`.
    """
    if not isinstance(value, np.ndarray):
        return False
    if value.size * view.dtype.itemsize <= _transfer.SLAB_BYTES or not _transfer.is_plain(value):
        return False
    # Slabs would expand a value that is repeated along an inner axis, and send every repetition.
    axes = zip(value.shape[::-1], value.strides[::-1], view.shape[::-1], strict=False)
    count = 1
    for own, stride, length in axes:
        if own != length or (stride == 0 and own > 1):
            break
        count *= own
    return count == value.size > 1


def elements(view: View, index: Any, value: Any) -> NDArray[Any]:
    """Return the elements that ``array[index] = value`` stores. `view` is what `index` selects.

    A value that is broadcast to a large selection is not repeated in memory: it gets strides of 0.
    """
    if _transfer.is_plain(value) and value.dtype == view.dtype and value.shape == view.shape:
        return np.asarray(value)
    is_record = view.dtype.names is not None
    # A Python sequence could be a list of records or the fields of one record. NumPy can only tell
    # from the target's shape, so we must not convert such a value on its own.
    is_ambiguous = is_record and not isinstance(value, np.ndarray)
    if view.kind is Kind.MASK or (view.kind is Kind.ARRAYS and not is_ambiguous):
        value = broadcast(view, np.asarray(value, view.dtype))
        # A conversion leaves padding uninitialized, so we clear that in a copy below.
        if not _padding.is_in(view.dtype):
            return value
    if view.nbytes > _MAX_EXPANDED_BYTES and view.shape:
        shape = _unrepeated_shape(view, value)
        # If we have misjudged the shape, the assignment below succeeds or raises NumPy's error.
        with suppress(ValueError):
            data = np.zeros(shape, view.dtype)
            data[...] = value
            return np.broadcast_to(_padding.clear(data), view.shape)
    data = np.zeros(view.shape, view.dtype)
    data[() if is_element(index, view) else ...] = value
    return _padding.clear(data)


def _unrepeated_shape(view: View, value: Any) -> tuple[int, ...]:
    """Return the view's shape, with a length of 1 on each axis where `value` seems to be broadcast.

    We only look at the first item of each nested sequence, so as not to convert the value twice.
    """
    sequences = (list, range) if view.dtype.names else (list, range, tuple)
    lengths = [1] * len(view.shape)
    for _ in view.shape:
        if not isinstance(value, sequences) or not value:
            break
        lengths.append(len(value))
        value = value[0]
    lengths += getattr(value, "shape", ())
    pairs = zip(lengths[-len(view.shape) :], view.shape, strict=True)
    return tuple(1 if own == 1 else length for own, length in pairs)


def broadcast(view: View, value: NDArray[Any]) -> NDArray[Any]:
    """Broadcast a value for an assignment, which allows extra leading axes of length 1."""
    if view.kind is Kind.MASK and value.ndim > 1:
        raise TypeError(
            f"too many dimensions ({value.ndim}) for assignment through a boolean mask: "
            "pass a scalar or a 1-dimensional value"
        )
    try:
        return np.broadcast_to(value.reshape(value.shape[-len(view.shape) :]), view.shape)
    except ValueError:
        text = (
            f"value array of shape {value.shape} could not be broadcast to indexing result of "
            f"shape {view.shape}"
        )
        raise ValueError(f"shape mismatch: {text}") from None
