"""Conversion of the argument of `put` to an ndarray, without a change of any value.

`np.asarray` finds one dtype for all values. It rounds large integers beside a float, turns numbers beside a string into
text, and drops masks and units. `exact_array` raises in these cases.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

_SCALARS = (bool, int, float, complex, str, bytes)

_CURE = "convert it to a NumPy array yourself, with the dtype that you mean"


def exact_array(value: Any) -> NDArray[Any]:
    """An array with the values of an array, a scalar, or nested sequences of them."""
    array = _plain_array(value) if _is_array(value) else np.asarray(value)
    if array.dtype.hasobject:
        raise TypeError(f"this {type(value).__name__} becomes an array of Python objects, which cannot be shared: {_CURE}")
    if not _is_array(value):
        _check(value, array)
    return array


def _check(value: Any, kept: NDArray[Any]) -> None:
    """Raises unless `kept` has the same values."""
    if _is_array(value):
        _check_array(value, kept)
    elif isinstance(value, _SCALARS):
        _check_scalar(value, kept.item(), kept.dtype)
    elif kept.ndim == 1:
        for at, (item, kept_item) in enumerate(zip(value, kept.tolist(), strict=True)):
            if type(item) in _SCALARS:
                _check_scalar(item, kept_item, kept.dtype)
            elif type(item) is not kept.dtype.type or item.dtype != kept.dtype:
                _check(item, kept[at, ...])
    else:
        for item, part in zip(value, kept, strict=True):
            _check(item, part)


def _is_array(value: Any) -> bool:
    """Whether NumPy takes the dtype from the value, and not from its items."""
    if type(value) in (list, tuple, *_SCALARS):
        return False
    if any(hasattr(value, name) for name in ("__array__", "__array_interface__", "__array_struct__")):
        return True
    try:
        memoryview(value).release()
    except TypeError:
        return False
    return not isinstance(value, bytes)


def _check_scalar(value: Any, kept: Any, dtype: np.dtype[Any]) -> None:
    is_nan = value != value and kept != kept
    if (value != kept and not is_nan) or dtype.kind in "mM":
        raise ValueError(f"{value!r} would become {kept!r} in an array of {dtype}: {_CURE}")


def _check_array(value: Any, kept: NDArray[Any]) -> None:
    original = _plain_array(value)
    if original.dtype == kept.dtype:
        return
    if original.dtype.kind not in "mM":
        for item, kept_item in zip(original.ravel().tolist(), kept.ravel().tolist(), strict=True):
            _check_scalar(item, kept_item, kept.dtype)
    # Python has no exact type for all units of time.
    elif kept.dtype.kind != original.dtype.kind or kept.astype(original.dtype).tobytes() != original.tobytes():
        raise ValueError(f"{value!r} would become {kept!r}: {_CURE}")


def _plain_array(value: Any) -> NDArray[Any]:
    """The elements of an array or a table. Raises if it is more than these."""
    # The `__array__` of Dask drops a mask.
    array = np.asanyarray(value.compute() if hasattr(value, "__dask_graph__") else value)
    if isinstance(array, np.ma.MaskedArray):
        raise TypeError("a mask cannot be stored: put `array.data` and `array.mask` under two names")
    kind = type(value).__name__
    if type(array).__module__.partition(".")[0] != "numpy":
        raise TypeError(f"a {kind} may have units or other additions, which cannot be stored: put np.asarray() of it")
    for declared in _declared_types(value):
        if getattr(declared, "name", str(declared).removeprefix("torch.")) != array.dtype.name:
            raise TypeError(f"a {kind} with values of type {declared} would become {array.dtype}: {_CURE}")
    return np.asarray(array)


def _declared_types(value: Any) -> list[Any]:
    """The types that an array or a table declares for its values."""
    if hasattr(value, "columns") and hasattr(value, "dtypes"):
        return list(value.dtypes)
    if hasattr(value, "dtype"):
        return [value.dtype]
    # Arrow turns integers beside a missing value into floats.
    if hasattr(value, "__arrow_c_array__") or hasattr(value, "__arrow_c_stream__"):
        return ["Arrow"]
    return []
