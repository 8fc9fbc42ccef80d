"""The casting rules, and the conversion of any in-memory value under one of them."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from mcomp import _core
from mcomp._casts import _lossless, _masks_and_units, _padding, _protocols
from mcomp._casts._masks_and_units import has_objects
from mcomp._named_bytes import is_instance

Casting = Literal["unsafe", "exact", "same_kind", "in_range"]
"""Which changes to a value we accept.

- "unsafe" is the rule of a NumPy assignment.
- "exact" refuses any value that would change (`_lossless`).
- "same_kind" is NumPy's rule for a sum, in which integers wrap around.
- "in_range" also refuses that wrapping, which would give the wrong minimum or maximum.

The last two refuse masked elements, which the others turn into NaN.
"""

_USE_PARTS = "pass fewer values at a time"
"""What to do if there is no memory for the converted values."""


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


def to_new_array(value: Any, dtype: np.dtype[Any] | None) -> NDArray[Any]:
    """Return what an assignment would store in an array of `dtype`, or of the value's own dtype.

    An ndarray keeps its dtype in any case, so that the caller can cast it in slabs.
    """
    if dtype is not None and (dtype.itemsize == 0 or dtype.name in ("datetime64", "timedelta64")):
        # The length or the unit of time depends on the values.
        return np.asarray(_unwrapped(value, None, "unsafe"), dtype)
    value = _unwrapped(value, dtype, "unsafe")
    if isinstance(value, np.ndarray):
        return np.asarray(value)
    converted = np.asarray(value, dtype)
    # NumPy's common dtype can round an integer, or turn a number into a string.
    if dtype is None and _masks_and_units.is_nested(value) and not converted.dtype.hasobject:
        converted = _lossless.cast(value, converted.dtype)
    if not _padding.is_in(converted.dtype):
        return converted
    # We copy the elements, because they might still be in the memory of the caller's value.
    return _padding.clear(converted.copy())


def _unwrapped(value: Any, dtype: np.dtype[Any] | None, casting: Casting) -> Any:
    """Reduce a value to one that NumPy understands, and that loses nothing in NumPy's hands."""
    if _masks_and_units.is_nested(value):
        if not has_objects(value):
            return value
        if isinstance(value, tuple) and dtype is not None and len(value) == len(dtype.names or ()):
            return tuple(convert(item, dtype[at].base, casting) for at, item in enumerate(value))
        items = [_converted_part(item, dtype, casting) for item in value]
        return tuple(items) if isinstance(value, tuple) else items
    if is_instance(value, "pandas", "DataFrame") and len(value.columns) > 0:
        kinds = set(value.dtypes)
        is_record = dtype is not None and dtype.names is not None
        if is_record or len(kinds) > 1 or not isinstance(kinds.pop(), np.dtype):
            return _stacked(list(value.items()), dtype, casting)
    if _protocols.exports_arrow(value):
        value = _protocols.from_arrow(value)
        if is_instance(value.type, "pyarrow", "StructType"):
            names = [field.name for field in value.type]
            return _stacked(list(zip(names, value.flatten(), strict=True)), dtype, casting)
        if hasattr(value.type, "scale") and casting in ("same_kind", "in_range"):
            # The sums of DuckDB are decimals, which NumPy only knows as objects.
            kind = np.dtype(dtype).kind if value.type.scale == 0 else "f"
            value = value.cast({"i": "int64", "u": "uint64"}.get(kind, "float64"))
        if getattr(value.type, "tz", None):
            if dtype is None:
                raise TypeError(f"no dtype can hold {value.type}: pass dtype= to store it as UTC")
            if casting == "exact":
                raise _lossless.has_time_zone(value.type, dtype)
    value = _masks_and_units.to_numpy(value)
    if is_instance(value, "numpy.ma", "MaskedArray"):
        return _filled(value, value.dtype if dtype is None else dtype, casting)
    is_array = isinstance(value, np.ndarray) or is_instance(value, "pandas", "Series")
    if is_array and value.dtype == object and has_objects(np.asarray(value).ravel()):
        return _converted_part(np.asarray(value).tolist(), dtype, casting)
    return value


def _converted_part(part: Any, dtype: np.dtype[Any] | None, casting: Casting) -> Any:
    return _unwrapped(part, None, casting) if dtype is None else convert(part, dtype, casting)


def _stacked(
    columns: list[tuple[Any, Any]], dtype: np.dtype[Any] | None, casting: Casting
) -> NDArray[Any]:
    """Join the named columns of a table to a matrix, or to records.

    We cast each column by itself, because promoting them first can round integers.
    """
    if dtype is not None and dtype.names is not None:
        if sorted(str(name) for name, _ in columns) != sorted(dtype.names):
            raise TypeError(f"the table's columns are not the fields {dtype.names}: rename them")
        records = np.zeros(len(columns[0][1]), dtype)
        for name, column in columns:
            records[str(name)].T[...] = np.asarray(
                convert(column, dtype[str(name)].base, casting)
            ).T
        return _padding.clear(records)
    parts = [np.asarray(_converted_part(column, dtype, casting)) for _, column in columns]
    if dtype is None and not (common := np.result_type(*{part.dtype for part in parts})).hasobject:
        parts = [_lossless.cast(part, common) for part in parts]
    matrix = np.stack(parts, axis=1, dtype=dtype, casting="unsafe")
    if _padding.is_in(matrix.dtype):
        matrix = _padding.clear(np.ascontiguousarray(matrix))
    return matrix


def _filled(masked: Any, dtype: np.dtype[Any], casting: Casting) -> NDArray[Any]:
    if not _masks_and_units.has_masked_elements(masked):
        return np.asarray(masked)
    if casting in ("same_kind", "in_range"):
        raise ValueError(
            "the values have masked elements, which the servers cannot skip: leave them out, or "
            "replace them with a neutral value, as with filled(0) for a sum"
        )
    # Besides the result, we copy the elements that aren't masked, and invert the mask.
    unmasked_bytes = (masked.size - int(np.count_nonzero(masked.mask))) * masked.itemsize
    _core.check_copy(masked.size * (dtype.itemsize + 1) + unmasked_bytes, _USE_PARTS)
    return _masks_and_units.filled(masked, dtype, is_exact=casting == "exact")


def _cast_same_kind(values: Any, dtype: np.dtype[Any], casting: Casting) -> NDArray[Any]:
    """Cast `values` with ``casting="same_kind"``.

    Python integers are neither signed nor unsigned, so we accept them for unsigned dtypes too.
    """
    array = np.asarray(values)
    is_integer = array.dtype.kind in "iu" or array.size == 0
    is_untyped = is_integer and isinstance(values, (int, list, tuple, range))
    # NumPy doesn't know that bfloat16, from another package, is of the same kind as its floats.
    is_real = dtype.kind == "V" and array.dtype.kind in "biuf"
    if array.size * dtype.itemsize >= _core.LARGE_COPY_BYTES and array.dtype != dtype:
        _core.check_copy(array.size * dtype.itemsize, _USE_PARTS)
    result = array.astype(
        dtype, casting="unsafe" if is_untyped or is_real else "same_kind", copy=False
    )
    is_checked = casting == "in_range" and dtype.kind in "iu" and array.size > 0
    if is_checked and not np.can_cast(array.dtype, dtype):
        for value in (int(array.min()), int(array.max())):
            if not np.iinfo(dtype).min <= value <= np.iinfo(dtype).max:
                raise OverflowError(f"{value} is out of bounds for {dtype}: clip the values")
    return result
