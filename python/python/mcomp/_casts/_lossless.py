"""A cast that keeps every value, or else raises.

NumPy's casting rules only look at the dtypes. "safe" rounds int64 to float64, and rejects an int64
that would fit in int16, while an assignment silently truncates, wraps and parses. So we cast as an
assignment does, and then compare the result with the original. The only change that we accept is
the rounding of a float to a narrower float type, without overflow.

We don't look at masks or units. The caller must have dealt with those.
"""

from __future__ import annotations

import datetime
import itertools
import numbers
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mcomp._casts import _padding

_PIECE_BYTES = 1 << 19
"""How much of an array we cast and compare at a time, which bounds the temporary memory."""

_SMALL_ROW_BYTES = 1 << 14
"""Below this size, stacking a list's rows costs less than casting each of them separately."""

MAX_DIMENSIONS = 64
"""NumPy's limit, which also ends our descent into a list that contains itself."""

_TARGETS = {
    **dict.fromkeys("biufc", "biufc"),
    **dict.fromkeys("SUT", "SUMm"),
    "M": "M",
    "m": "m",
}
"""For each `dtype.kind`, the kinds that can hold some of its values."""

_ISO_DATE = re.compile(r"\d{4}(-\d\d(-\d\d([T ]\d\d(:\d\d(:\d\d(\.\d{1,18})?)?)?)?)?)?", re.ASCII)
"""The dates that we let NumPy parse. It would also take "now", and "20240101" as a year."""

_DATE_DEFAULTS = "0000-01-01T00:00:00." + "0" * 18
"""What the parts mean that an ISO date leaves out."""


def cast(values: Any, dtype: DTypeLike) -> NDArray[Any]:
    """Convert an ndarray or a (nested) Python value to `dtype`, without changing any value.

    An ndarray that already has this dtype is not copied. Raises `TypeError` if values of this kind
    can't be converted, and `ValueError` or `OverflowError` for a value that would change.
    """
    dtype = np.dtype(dtype)
    if isinstance(values, np.ndarray) and values.dtype == dtype:
        return np.asarray(values)
    with np.errstate(all="ignore"):
        return _padding.clear(_cast(values, dtype))


def check_kinds(source: np.dtype[Any], dtype: np.dtype[Any]) -> None:
    """Raise `TypeError` if `cast` would refuse all values of the dtype `source`."""
    if source.kind == "O" or source == dtype:
        return
    if source.names is not None and dtype.names is not None:
        if _field_shapes(source) != _field_shapes(dtype):
            raise TypeError(
                f"the fields of dtype {source} differ from those of {dtype}: "
                "give them the same names and shapes"
            )
        for name in dtype.names:
            check_kinds(source[name].base, dtype[name].base)
        return
    kind = _kind(dtype)
    if source.names is not None or dtype.names is not None:
        fits = False
    elif kind == "V":
        fits = _kind(source) in "SV" and source.itemsize == dtype.itemsize
    elif kind == source.kind == "m":
        # Months and years have no fixed length in days.
        fits = np.can_cast(source, dtype, "same_kind")
    else:
        fits = kind in _TARGETS.get(_kind(source), "")
    if not fits:
        raise _wrong_kind(f"values of dtype {source}", dtype)


def _field_shapes(dtype: np.dtype[Any]) -> dict[str, tuple[int, ...]]:
    return {name: dtype[name].shape for name in dtype.names or ()}


def _is_ml_dtype(dtype: np.dtype[Any]) -> bool:
    return dtype.type.__module__ == "ml_dtypes"


def _kind(dtype: np.dtype[Any]) -> str:
    """Like `dtype.kind`, but also right for types such as bfloat16, which claim to be raw bytes."""
    if not _is_ml_dtype(dtype):
        return dtype.kind
    if "complex" in dtype.name:
        return "c"
    return "i" if "int" in dtype.name else "f"


def _wrong_kind(what: str, dtype: np.dtype[Any]) -> TypeError:
    return TypeError(f"{what} cannot be stored as {dtype}: convert the values yourself")


def has_time_zone(what: object, dtype: np.dtype[Any]) -> ValueError:
    """Return the error for a time, or a type of times, whose zone we would drop."""
    return ValueError(
        f"{what} has a time zone, which {dtype} cannot store: convert it to UTC, and remove "
        "the zone"
    )


def _changed(value: Any, result: Any, dtype: np.dtype[Any], is_overflow: bool = False) -> Exception:
    shown = [repr(x.item()) if isinstance(x, np.character) else str(x) for x in (value, result)]
    error = OverflowError if is_overflow else ValueError
    return error(
        f"{shown[0]:.80} would become {shown[1]:.80} in dtype {dtype}: "
        "use a dtype that can hold it, or convert it yourself, for example with astype()"
    )


def _cast(values: Any, dtype: np.dtype[Any]) -> NDArray[Any]:
    if not hasattr(values, "__array__"):
        return _cast_nested(values, dtype)
    values = np.asarray(values)
    result = np.zeros(values.shape, dtype)
    if values.size > 0:
        check_kinds(values.dtype, dtype)
        _cast_into(np.atleast_1d(result), np.atleast_1d(values))
    return result


def _cast_into(out: NDArray[Any], values: NDArray[Any]) -> None:
    """Cast an array that has axes, and whose dtype `check_kinds` has accepted."""
    dtype = out.dtype
    if np.can_cast(values.dtype, dtype, "equiv"):
        out[...] = values
    elif values.size > 1 and max(values.nbytes, out.nbytes) > _PIECE_BYTES:
        axis = next(axis for axis, length in enumerate(values.shape) if length > 1)
        halves = np.array_split(out, 2, axis), np.array_split(values, 2, axis)
        for out_half, half in zip(*halves, strict=True):
            _cast_into(out_half, half)
    elif values.dtype.kind in "OT":
        out[...] = _cast_items(values.ravel().tolist(), dtype).reshape(out.shape)
    elif dtype.names is not None:
        for name in dtype.names:
            _cast_into(out[name], values[name])
    else:
        kept = _assign_and_compare(out, values)
        if not kept.all():
            at = np.unravel_index(np.argmin(kept), kept.shape)
            kinds = {_kind(values.dtype), _kind(dtype)}
            raise _changed(values[at], out[at], dtype, kinds <= {"i", "u"} or kinds == {"f"})


def _assign_and_compare(out: NDArray[Any], values: NDArray[Any]) -> NDArray[np.bool_]:
    """Assign ``out[...] = values``, and return for each element whether its value was kept."""
    kind = _kind(out.dtype)
    if kind in "biufc":
        values = _widened(values)
        # NumPy would warn about discarding the imaginary parts.
        out[...] = values if kind == "c" else values.real
        result = _widened(out)
        kept = _is_same_number(values.real, result.real)
        if values.dtype.kind == "c":
            kept &= _is_same_number(values.imag, result.imag) if kind == "c" else values.imag == 0
        if kind == "f" and _is_ml_dtype(out.dtype):
            # The smallest of these types have no infinity, and saturate instead.
            largest = float(sys.modules["ml_dtypes"].finfo(out.dtype).max)
            kept &= np.isinf(result) | ~(np.abs(values) > largest)
        return kept
    if kind in "Mm" and values.dtype.kind in "SU":
        return _parse_times(out, values)
    try:
        out[...] = values
    except UnicodeError as error:
        raise ValueError(
            f"{error.args[1]!r:.80} is not ASCII, so it cannot be stored as {out.dtype}: "
            "encode or decode it yourself"
        ) from None
    if kind == "V":
        return np.ones(values.shape, bool)
    if kind in "SU":
        return np.char.str_len(out) == np.char.str_len(values)
    if np.datetime_data(values.dtype)[0] == "generic":
        # A duration without a unit is just an integer.
        return np.isnat(values)
    return np.isnat(values) | (out.astype(values.dtype) == values)


def _widened(array: NDArray[Any]) -> NDArray[Any]:
    """Convert an array of `ml_dtypes` to a type of NumPy that has all of its values."""
    if _is_ml_dtype(array.dtype):
        return array.astype(f"{_kind(array.dtype)}8")
    return array


def _is_same_number(values: NDArray[Any], result: NDArray[Any]) -> NDArray[np.bool_]:
    """Compare real numbers with their cast, accepting only the rounding of a float to a float."""
    if values.dtype.kind == result.dtype.kind == "f":
        return (np.isinf(values) == np.isinf(result)) & (np.isnan(values) == np.isnan(result))
    floats, integers = (values, result) if values.dtype.kind == "f" else (result, values)
    kept: NDArray[np.bool_] = values == result
    if floats.dtype.kind == "f" and integers.itemsize == 8:
        # NumPy has compared them as float64, which rounds the integers, so we also compare them as
        # integers. That needs a range check, because some processors saturate in such a cast.
        kept &= floats.astype(integers.dtype) == integers
        kept &= floats < np.float64(np.iinfo(integers.dtype).max + 1)
    return kept


def _parse_times(out: NDArray[Any], values: NDArray[Any]) -> NDArray[np.bool_]:
    """Like `_assign_and_compare`, from strings to dates, or from "NaT" to durations."""
    texts = values.astype("U").ravel().tolist()
    for text in texts:
        if text.lower() != "nat" and not (out.dtype.kind == "M" and _ISO_DATE.fullmatch(text)):
            raise ValueError(
                f"{text!r:.80} cannot be stored as {out.dtype}: "
                "pass NumPy's times, or ISO dates without a time zone, like '2024-01-31T12:00'"
            )
    out[...] = np.array(texts, out.dtype.newbyteorder("=")).reshape(out.shape)
    # We compare texts, because no single unit of time can hold all dates that a text can.
    kept = []
    for text, result in zip(texts, map(str, out.flat), strict=True):
        kept.append(text.lower() == "nat" or _padded_date(text) == _padded_date(result))
    return np.reshape(kept, out.shape)


def _padded_date(text: str) -> str:
    return text.replace(" ", "T") + _DATE_DEFAULTS[len(text) :]


def _cast_nested(value: Any, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cast a scalar or a nested sequence.

    `numpy.asarray` would first promote all items to one dtype, which already rounds an integer next
    to a float, and turns a number next to a string into text.
    """
    shape: list[int] = []
    first = value
    while _is_axis(type(first), dtype):
        if len(shape) == MAX_DIMENSIONS:
            raise ValueError("the values are nested too deeply: does a list contain itself?")
        shape.append(len(first))
        first = first[0] if len(first) > 0 else None
    inner: tuple[int, ...] = ()
    if hasattr(first, "__array__") or _is_buffer(first):
        inner = np.shape(first)

    items = [value]
    for axis, length in enumerate(shape):
        if not all(_is_axis(kind, dtype) for kind in set(map(type, items))):
            inner = (*shape[axis:], *inner)
            del shape[axis:]
            break
        if set(map(len, items)) != {length}:
            raise _ragged()
        items = list(itertools.chain.from_iterable(items))
    if not inner:
        return _cast_items(items, dtype).reshape(shape)
    is_small = set(map(type, items)) == {np.ndarray} and items[0].nbytes < _SMALL_ROW_BYTES
    if is_small and items[0].shape == inner and _have_one_layout(items):
        return _cast(np.array(items, items[0].dtype), dtype).reshape((*shape, *inner))
    result = np.zeros((len(items), *inner), dtype)
    for at, item in enumerate(items):
        row = _cast(np.asarray(item) if _is_buffer(item) else item, dtype)
        if row.shape != inner:
            raise _ragged()
        result[at] = row
    return result.reshape((*shape, *inner))


def _have_one_layout(items: list[Any]) -> bool:
    """Return whether NumPy's arrays or scalars can be stacked without converting any of them."""
    dtype = items[0].dtype
    shape = items[0].shape
    return all(item.dtype == dtype and item.shape == shape for item in items)


def _is_axis(kind: type, dtype: np.dtype[Any]) -> bool:
    """Return whether values of this type are sequences of elements. A tuple can be one record."""
    if issubclass(kind, tuple):
        return dtype.names is None
    return issubclass(kind, Sequence) and not issubclass(kind, (str, bytes, memoryview))


def _is_buffer(value: Any) -> bool:
    """Return whether NumPy can read a value as an array, although it has no `__array__`."""
    if isinstance(value, (bytes, str, int, float, tuple, np.generic)):
        return False
    with suppress(TypeError), memoryview(value):
        return True
    return hasattr(value, "__array_interface__")


def _ragged() -> ValueError:
    return ValueError("the values are a ragged sequence: give all rows the same shape")


def _cast_items(items: list[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cast a flat list of scalars. Those of one type are cast together, for speed."""
    result = np.zeros(len(items), dtype)
    kinds = set(map(type, items))
    if len(kinds) == 1:
        result[:] = _cast_alike(items, dtype)
        return result
    for kind in dict.fromkeys(map(type, items)):
        places = [at for at, item in enumerate(items) if type(item) is kind]
        result[places] = _cast_alike([items[at] for at in places], dtype)
    return result


def _cast_alike(items: list[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cast scalars that all have the same type."""
    first = items[0]
    if isinstance(first, tuple) and dtype.names is not None:
        return _cast_tuples(items, dtype)
    if isinstance(first, (str, bytes)):
        base: Any = str if isinstance(first, str) else bytes
        if type(first) is not base:
            # NumPy would call `str`, which gives the name of an enum's member instead of its value.
            items = [base.__getitem__(item, slice(None)) for item in items]
        _check_strings(items, dtype)
        return _cast(np.array(items), dtype)
    if isinstance(first, (datetime.date, datetime.timedelta)):
        items = [_numpy_time(item, dtype) for item in items]
        first = items[0]
    is_numpy_number = isinstance(first, np.generic) and _kind(first.dtype) in "biufc"
    if is_numpy_number or isinstance(first, (bool, float, complex)):
        return _cast(np.array(items), dtype)
    if isinstance(first, np.generic) and _have_one_layout(items):
        return _cast(np.array(items, first.dtype), dtype)
    if isinstance(first, int):
        try:
            integers = np.array(items, np.int64)
        except OverflowError:
            pass
        else:
            return _cast(integers, dtype)
    result = np.zeros(len(items), dtype)
    for at, item in enumerate(items):
        result[at] = _cast_item(item, dtype)
    return result


def _check_strings(items: list[Any], dtype: np.dtype[Any]) -> None:
    """Reject what `numpy.array` would hide: it pads strings with NULs, and later strips them."""
    if dtype.kind == "V":
        if set(map(len, items)) != {dtype.itemsize}:
            raise _wrong_kind(f"strings of other than {dtype.itemsize} bytes", dtype)
        return
    nul = "\0" if isinstance(items[0], str) else b"\0"
    for item in items:
        if item.endswith(nul):
            raise _changed(repr(item), repr(item.rstrip(nul)), dtype)


def _cast_tuples(items: list[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    names = dtype.names or ()
    if set(map(len, items)) != {len(names)}:
        raise ValueError(f"a tuple has the wrong length: pass one value for each of {names}")
    result = np.zeros(len(items), dtype)
    for name, column in zip(names, zip(*items, strict=True), strict=True):
        field = _cast(list(column), dtype[name].base)
        if field.shape[1:] not in ((), dtype[name].shape):
            raise ValueError(
                f"a value for the field {name!r} has shape {field.shape[1:]}: "
                f"pass one of shape {dtype[name].shape}"
            )
        # As in NumPy, a scalar fills a field that is an array.
        result[name].T[...] = field.T
    return result


def _cast_item(item: Any, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cast a scalar whose type doesn't tell which dtype can hold it."""
    if item is None and _kind(dtype) in "fcMm":
        item = np.array("NaT", dtype) if dtype.kind in "Mm" else np.float64("nan")
    if hasattr(item, "__array__") or isinstance(item, (list, tuple)):
        result = _cast(item, dtype)
        if result.shape:
            raise _ragged()
        return result
    if not isinstance(item, numbers.Number) or _kind(dtype) not in "biufc":
        raise _wrong_kind(f"{item!r:.80}", dtype)
    # This is a large integer, a Decimal or a Fraction, which Python compares exactly.
    number: Any = item
    if isinstance(number, int):
        if -(2**63) <= number < 2**64:
            return _cast(np.array(number, "i8" if number < 0 else "u8"), dtype)
        if _kind(dtype) in "biu":
            raise OverflowError(f"{number} is out of bounds for {dtype}: store it as a float")
    nearest = float(number)
    result = _cast(np.float64(nearest), dtype)
    if _widened(result).item() != number and not np.isnan(nearest):
        raise _changed(number, result[()], dtype)
    return result


def _numpy_time(item: Any, dtype: np.dtype[Any]) -> Any:
    """Convert a time of `datetime` or pandas to a NumPy scalar."""
    if getattr(item, "tzinfo", None) is not None:
        raise has_time_zone(item, dtype)
    if item != item and dtype.kind in "Mm":
        # pandas has one NaT for both dates and durations.
        return np.array("NaT", dtype)
    if hasattr(item, "to_numpy"):
        # NumPy would drop pandas' nanoseconds.
        return item.to_numpy()
    time = np.datetime64(item) if isinstance(item, datetime.date) else np.timedelta64(item)
    if time.item() != item:
        raise _changed(item, time, dtype, is_overflow=True)
    return time
