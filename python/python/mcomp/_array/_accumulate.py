"""The client side of `add_at`, `min_at` and `max_at`.

We validate the dtype, cast the values and send them. The servers do the arithmetic.
"""

from __future__ import annotations

from collections.abc import Iterable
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
    for name in ("i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8")
}
"""The dtypes that servers can do arithmetic on. Maps `dtype.str` to the Rust client's name."""


def accumulate(
    handle: _core.Cluster, operation: Operation, view: View, data: NDArray[Any], name: str
) -> None:
    """Apply `operation` to each element of `view` and the corresponding one of `data`.

    Both must come from `operands`. `name` labels errors and the progress bar.
    """
    if view.size > 0:
        call = partial(handle.accumulate, operation, type_name(view))
        _transfer.send(call, view, data, name, view.dtype.itemsize)


def operands(
    operation: Operation, view: View, order: str, values: Any, *, has_key: bool = False
) -> tuple[View, NDArray[Any]]:
    """Cast and broadcast `values` to a view. Returns both in memory order."""
    data = np.broadcast_to(cast(operation, view, values), view.shape)
    # With a key, the order of the elements is part of the format. Rows in order "F" must be listed
    # as Rust and C list them, however few they are.
    return view.in_memory_order(data, order, by_columns=not (has_key and order == "F"))


def cast(operation: Operation, view: View, values: Any) -> NDArray[Any]:
    """Cast `values` to the dtype of a view. Raises unless that dtype supports `operation`."""
    _check(view, operation)
    return _cast(values, view.dtype, operation)


def check_values(operation: Operation, view: View, slabs: Iterable[NDArray[Any]]) -> None:
    """Try a cast that can reject some values, so that it fails before anything changes."""
    _check(view, operation)
    if operation != "add" or _transfer.might_overflow_raise():
        for slab in slabs:
            _cast(slab, view.dtype, operation)


def type_name(view: View) -> str:
    """Return the native client's name for the dtype of a view that `operands` has accepted."""
    return _name_of(_part_of(view.dtype)) or ""


def _part_of(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the type of the numbers that servers see. A complex number is two floats to them."""
    if dtype.kind == "c":
        return np.dtype(f"{dtype.byteorder}f{dtype.itemsize // 2}")
    return dtype


def _name_of(dtype: np.dtype[Any]) -> str | None:
    if dtype.str in _TYPES:
        return _TYPES[dtype.str]
    return "bfloat16" if dtype.name == "bfloat16" and dtype.isnative else None


def _check(view: View, operation: Operation) -> None:
    """Raise unless the elements have a supported dtype and are aligned to their size."""
    part = _part_of(view.dtype)
    if _name_of(part) is None:
        raise TypeError(
            f"{operation}_at does not support dtype {view.dtype}: "
            "use native integers, or floats or complex numbers of at most double precision"
        )
    if view.dtype.kind == "c" and operation != "add":
        raise TypeError(
            f"{operation}_at does not support dtype {view.dtype}, which has no order: "
            "keep the real and imaginary parts in separate arrays"
        )
    strides = [
        stride for length, stride in zip(view.shape, view.strides, strict=True) if length > 1
    ]
    if any(offset % part.itemsize for offset in (view.offset, *strides)):
        raise make(
            "usage",
            f"the {view.dtype} elements are not aligned, which {operation}_at requires: "
            "create the structured dtype with align=True",
        )


def _cast(values: Any, dtype: np.dtype[Any], operation: Operation) -> NDArray[Any]:
    """Cast `values` with ``casting="same_kind"``.

    Python integers are neither signed nor unsigned, so we accept them for unsigned dtypes too.
    """
    array = np.asarray(values)
    is_integer = array.dtype.kind in "iu" or array.size == 0
    is_untyped = is_integer and isinstance(values, (int, list, tuple, range))
    # NumPy doesn't know that bfloat16, from another package, is of the same kind as its floats.
    is_real = dtype.kind == "V" and array.dtype.kind in "biuf"
    result = array.astype(
        dtype, casting="unsafe" if is_untyped or is_real else "same_kind", copy=False
    )
    # The cast wraps integers that are out of range. That is harmless for a sum, which wraps anyway,
    # but would give the wrong minimum or maximum, so we check the range for those.
    if (
        operation != "add"
        and dtype.kind in "iu"
        and not np.can_cast(array.dtype, dtype)
        and array.size > 0
    ):
        for value in (int(array.min()), int(array.max())):
            if not np.iinfo(dtype).min <= value <= np.iinfo(dtype).max:
                raise OverflowError(f"{value} is out of bounds for {dtype}: clip the values")
    return result
