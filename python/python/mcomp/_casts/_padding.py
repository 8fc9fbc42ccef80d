"""Zeroing the bytes of an element that are no part of its value.

Such padding lies between and after the fields of a record, and within an x87 `longdouble`. When we
copy or convert records, it must not bring heap contents to the cluster, or into a key's digest.

It isn't enough to assign the value to a zeroed array. Whether NumPy copies the padding depends on
its version, the dtype and the index, and it can even copy that of an uninitialized temporary.
"""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

_X87_VALUE_BYTES = 10
_REMEMBERED_MASKS = 64


def is_in(dtype: np.dtype[Any]) -> bool:
    """Return whether the elements of a dtype have padding."""
    return dtype.char in "gGV" and _mask_of(dtype) is not None


def clear(array: NDArray[Any]) -> NDArray[Any]:
    """Zero the padding of a C-contiguous array in place, and return that array."""
    if is_in(array.dtype):
        elements = np.ndarray((array.size, array.itemsize), "u1", array)
        elements &= _mask_of(array.dtype)
    return array


@functools.lru_cache(_REMEMBERED_MASKS)
def _mask_of(dtype: np.dtype[Any]) -> NDArray[np.uint8] | None:
    """Like `_value_bytes`, but returns None if the dtype has no padding."""
    mask = _value_bytes(dtype)
    return None if mask.all() else mask


def _value_bytes(dtype: np.dtype[Any]) -> NDArray[np.uint8]:
    """Return 255 for each byte of an element that belongs to its value, and 0 for the others."""
    if dtype.subdtype is not None:
        base, shape = dtype.subdtype
        return np.tile(_value_bytes(base), shape).ravel()
    if dtype.fields is not None:
        mask = np.zeros(dtype.itemsize, "u1")
        # Fields can overlap, so the padding within one of them might be the value of another.
        for field, offset, *_ in dtype.fields.values():
            mask[offset : offset + field.itemsize] |= _value_bytes(field)
        return mask
    mask = np.full(dtype.itemsize, 255, "u1")
    # The type code doesn't suffice, because ml_dtypes 0.5 also uses "G" for an 8-bit float.
    if dtype.type in (np.longdouble, np.clongdouble) and np.finfo(np.longdouble).nmant == 63:
        reals = mask.reshape(-1, np.dtype(np.longdouble).itemsize)
        if not dtype.isnative:
            reals = reals[:, ::-1]
        reals[:, _X87_VALUE_BYTES:] = 0
    return mask
