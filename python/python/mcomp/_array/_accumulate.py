"""`add_at`, `min_at` and `max_at`: the checks and the cast of their values. The servers compute."""

from __future__ import annotations

from functools import partial
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mcomp import _core
from mcomp._array import _transfer
from mcomp._array._view import View
from mcomp._errors import make

Operation = Literal["add", "min", "max"]

_TYPES = {
    np.dtype(name).str: name
    for name in ("i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f4", "f8")
}
"""Names of the types in which servers compute, by their `dtype.str`."""


def accumulate(
    handle: _core.Cluster, operation: Operation, view: View, order: str, values: Any, name: str
) -> None:
    """Combines each element of a view with its value. `name` is for the progress bar and for
    errors.
    """
    _check(view, operation)
    data = np.broadcast_to(_cast(values, view.dtype, operation), view.shape)
    if view.size > 0:
        call = partial(handle.accumulate, operation, _TYPES[view.dtype.str])
        _transfer.send(call, *view.in_memory_order(data, order), name, view.dtype.itemsize)


def _check(view: View, operation: Operation) -> None:
    if view.dtype.str not in _TYPES:
        raise TypeError(
            f"{operation}_at does not support dtype {view.dtype}: "
            "use native integers, float32 or float64"
        )
    strides = [
        stride for length, stride in zip(view.shape, view.strides, strict=True) if length > 1
    ]
    if any(offset % view.dtype.itemsize for offset in (view.offset, *strides)):
        raise make(
            "usage",
            f"the {view.dtype} elements are not aligned, which {operation}_at requires: "
            "create the structured dtype with align=True",
        )


def _cast(values: Any, dtype: np.dtype[Any], operation: Operation) -> NDArray[Any]:
    """Casts by "same_kind". Integers of Python have no kind, so they suit unsigned types too."""
    array = np.asarray(values)
    is_integer = array.dtype.kind in "iu" or array.size == 0
    is_untyped = is_integer and isinstance(values, (int, list, tuple, range))
    cast = array.astype(dtype, casting="unsafe" if is_untyped else "same_kind", copy=False)
    # A sum wraps to the same result in each type. A comparison does not.
    if (
        operation != "add"
        and dtype.kind != "f"
        and not np.can_cast(array.dtype, dtype)
        and array.size > 0
    ):
        for value in (int(array.min()), int(array.max())):
            if not np.iinfo(dtype).min <= value <= np.iinfo(dtype).max:
                raise OverflowError(f"{value} is out of bounds for {dtype}: clip the values")
    return cast
