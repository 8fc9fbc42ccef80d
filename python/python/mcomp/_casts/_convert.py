"""The casting rules, and the conversion of any in-memory value under one of them."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mcomp._casts import _lossless, _masks_and_units
from mcomp._named_bytes import is_instance

Casting = Literal["unsafe", "exact", "same_kind", "in_range"]
"""Which changes to a value we accept.

- "unsafe" is the rule of a NumPy assignment.
- "exact" refuses any value that would change (`_lossless`).
- "same_kind" is NumPy's rule for a sum, in which integers wrap around.
- "in_range" also refuses that wrapping, which would give the wrong minimum or maximum.

The last two refuse masked elements, which the others turn into NaN.
"""


def convert(value: Any, dtype: np.dtype[Any], casting: Casting) -> Any:
    """Deal with a value's masks and units, and cast it to an ndarray of `dtype`.

    With "unsafe", we leave the cast to the caller, because NumPy's result depends on the index.
    """
    kind = type(value)
    if kind not in _masks_and_units.SCALARS and (kind is not np.ndarray or value.dtype.hasobject):
        value = _unwrapped(value, dtype, casting)
    if casting == "unsafe":
        return value
    if casting == "exact":
        return _lossless.cast(value, dtype)
    return _cast_same_kind(value, dtype, casting)


def _unwrapped(value: Any, dtype: np.dtype[Any], casting: Casting) -> Any:
    if _masks_and_units.is_nested(value):
        if not _masks_and_units.has_objects(value):
            return value
        if isinstance(value, tuple) and dtype.names and len(value) == len(dtype.names):
            fields = zip(value, dtype.names, strict=True)
            return tuple(convert(item, dtype[name].base, casting) for item, name in fields)
        items = [convert(item, dtype, casting) for item in value]
        return tuple(items) if isinstance(value, tuple) else items
    if is_instance(value, "pandas", "DataFrame") and value.size > 0:
        # NumPy would promote all columns to one dtype, which can round integers and lose masks.
        kinds = set(value.dtypes)
        is_mixed = casting == "exact" and len(kinds) > 1
        if is_mixed or not all(isinstance(kind, np.dtype) for kind in kinds):
            return np.stack(
                [convert(column, dtype, casting) for _, column in value.items()], axis=1
            )
    if is_instance(value, "pyarrow", "Table") or is_instance(value, "pyarrow", "RecordBatch"):
        return np.stack([convert(column, dtype, casting) for column in value.columns], axis=1)
    if (
        casting == "exact"
        and _masks_and_units.is_arrow_column(value)
        and getattr(value.type, "tz", None)
    ):
        raise _lossless.has_time_zone(value.type, dtype)
    value = _masks_and_units.to_numpy(value)
    if is_instance(value, "numpy.ma", "MaskedArray"):
        if not _masks_and_units.has_masked_elements(value):
            return np.asarray(value)
        if casting in ("same_kind", "in_range"):
            raise ValueError(
                "the values have masked elements, which the servers cannot skip: leave them out, "
                "or replace them with a neutral value, as with filled(0) for a sum"
            )
        return _masks_and_units.filled(value, dtype, is_exact=casting == "exact")
    is_array = isinstance(value, np.ndarray) or is_instance(value, "pandas", "Series")
    if (
        is_array
        and value.dtype == object
        and _masks_and_units.has_objects(np.asarray(value).ravel())
    ):
        return convert(np.asarray(value).tolist(), dtype, casting)
    return value


def _cast_same_kind(values: Any, dtype: np.dtype[Any], casting: Casting) -> NDArray[Any]:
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
    is_checked = casting == "in_range" and dtype.kind in "iu" and array.size > 0
    if is_checked and not np.can_cast(array.dtype, dtype):
        for value in (int(array.min()), int(array.max())):
            if not np.iinfo(dtype).min <= value <= np.iinfo(dtype).max:
                raise OverflowError(f"{value} is out of bounds for {dtype}: clip the values")
    return result
