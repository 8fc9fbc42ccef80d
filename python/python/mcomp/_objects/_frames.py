"""Splits a pandas DataFrame or Series into simpler values that mcomp can store without loss.

We don't use Arrow's conversion of whole frames, because it silently changes labels, dtypes and
missing values. Instead each column and each axis becomes a *part*, a list of ndarrays, Arrow tables
and plain values. We rebuild every part before we store it, and reject the frame if the result
differs. So a feature of pandas that we don't know causes an error instead of a changed frame.
The one change that we accept is to `Decimal` cells, which keep only their numeric value.
Arrow uses one scale per column and has no negative zero, so 1.5 next to 1.25 comes back as 1.50.

The part of a column is one of the following. Each TABLE has a single column.

    ["numpy", NDARRAY]
    ["arrow", TABLE]                            an `ArrowDtype`
    ["string", STORAGE, USES_NAN, TABLE]        a `StringDtype`
    ["extension", DTYPE, TABLE]                 nullable types, time zones, periods and intervals
    ["categorical", CODES, AXIS, ORDERED]
    ["objects", HAS_NDARRAYS, GAPS, TABLE]      Python objects that Arrow returns equal
    ["boxed", COLUMN]                           Timestamp, Timedelta or Period objects
    ["list", CELLS]                             other Python objects

Arrow has only one missing value, so GAPS maps "nan", "<NA>" and "NaT" to the rows that held them.
The part of an axis is one of:

    ["range", NAME, START, STOP, STEP]
    ["multi", NAMES, [AXIS, ...], [CODES, ...], SORTORDER]
    ["index", NAME, COLUMN, FREQUENCY]

The name of a Series is a plain value, or a COLUMN of one cell if it is a date, duration or period.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import math
import re
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd

from mcomp._errors import make
from mcomp._objects._buffers import NeedsPickleError, UnsupportedError
from mcomp._objects._tables import import_arrow, unknown_extensions

_DIVIDED_UNIT = re.compile(r"/\W*\d")
"""Matches a datetime64 unit with a divisor, as in "M8[s/10]". A divisor of zero crashes NumPy."""

_MISSING = {str(value): value for value in (math.nan, pd.NA, pd.NaT)}

_CONVERSION_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError, NotImplementedError)
"""The exceptions that pandas and Arrow raise for a value that they cannot convert."""


def split(frame: Any) -> list[tuple[str, Any]]:
    """Split a DataFrame or Series into storable parts: its metadata, axes and columns.

    Returns (suffix, part) pairs. The suffix, such as ``.index`` or ``['price']``, is the Python
    syntax for accessing that part of the frame, and is used in error messages.
    """
    if type(frame) not in (pd.DataFrame, pd.Series):
        base = "Series" if isinstance(frame, pd.Series) else "DataFrame"
        raise NeedsPickleError(
            f"a {type(frame).__name__} might hold more than its values",
            f"convert it with pandas.{base}()",
        )
    parts = [
        (".attrs", frame.attrs),
        (".flags", frame.flags.allows_duplicate_labels),
        _checked(".index", frame.index, _split_axis, _join_axis),
    ]
    if type(frame) is pd.Series:
        if isinstance(frame.name, (datetime.date, datetime.timedelta, pd.Period)):
            cell = np.fromiter([frame.name], object)
            parts.append(_checked(".name", cell, _split_column, _join_column))
        else:
            parts.append((".name", frame.name))
        parts.append(_checked(".values", _values_of(frame), _split_column, _join_column))
        return parts
    parts.append(_checked(".columns", frame.columns, _split_axis, _join_axis))
    for label, column in frame.items():
        parts.append(_checked(f"[{label!r}]", _values_of(column), _split_column, _join_column))
    return parts


def join(kind: str, parts: list[Any]) -> Any:
    """Rebuild a DataFrame or Series from the parts that `split` produced.

    `kind` is "frame" or "series". The parts come from storage, so they might be malformed. NumPy
    columns are not copied.
    """
    attrs, allows_duplicate_labels, axis, labels, *columns = parts
    try:
        index = _join_axis(axis)
        # We attach the real index last, so that pandas doesn't align the columns by their labels.
        rows = pd.RangeIndex(len(index))
        series = [
            pd.Series(values, rows, values.dtype, copy=False)
            for values in map(_join_column, columns)
        ]
        if kind == "series":
            [frame] = series
            frame.name = _join_column(labels)[0] if type(labels) is list else labels
        else:
            frame = pd.DataFrame(dict(enumerate(series)), rows, copy=False)
            frame.columns = _join_axis(labels)
        frame.index = index
    except (AttributeError, AssertionError, OSError, SyntaxError) as error:
        raise ValueError(str(error)) from error
    frame.attrs = attrs
    frame.flags.allows_duplicate_labels = allows_duplicate_labels
    return frame


def _checked(
    suffix: str, value: Any, to_part: Callable[[Any], Any], from_part: Callable[[Any], Any]
) -> tuple[str, Any]:
    """Convert a column or an axis to its stored form with `to_part`, and return it with `suffix`.

    Raises `UnsupportedError` unless `from_part` restores the original value from that form.
    """
    try:
        part = to_part(value)
        if _is_same(value, from_part(part)):
            return suffix, part
        message = f"this {type(value).__name__} of {value.dtype} would change: convert it"
    except UnsupportedError as error:
        error.path = suffix
        raise
    except ImportError as error:
        message = f"dtype {value.dtype} cannot be stored without Arrow ({error}): install pyarrow"
    except _CONVERSION_ERRORS as error:
        problem = f"dtype {value.dtype} cannot be stored ({error})"
        raise NeedsPickleError(problem, "convert it with astype()", suffix) from error
    raise UnsupportedError(message, suffix)


def _values_of(holder: Any) -> Any:
    """Return the ndarray or the extension array behind a Series or an Index."""
    return np.asarray(holder) if isinstance(holder.dtype, np.dtype) else holder.array


def _split_axis(axis: Any) -> list[Any]:
    if isinstance(axis, pd.RangeIndex):
        return ["range", axis.name, axis.start, axis.stop, axis.step]
    if isinstance(axis, pd.MultiIndex):
        levels = [_split_axis(level) for level in axis.levels]
        return ["multi", list(axis.names), levels, list(axis.codes), axis.sortorder]
    return ["index", axis.name, _split_column(_values_of(axis)), _frequency_of(axis)]


def _frequency_of(axis: Any) -> str | None:
    """Return the frequency of a time index as a pandas string such as "D", or None if it has none.

    Raises if the string would lose some of the frequency's settings, such as custom holidays.
    """
    if not isinstance(axis, (pd.DatetimeIndex, pd.TimedeltaIndex)) or axis.freq is None:
        return None
    try:
        kept = pd.tseries.frequencies.to_offset(axis.freqstr)
    except ValueError:
        kept = None
    if not _is_same(axis.freq, kept):
        raise UnsupportedError(
            f"the frequency {axis.freq!r} has settings that would be lost, such as holidays: "
            "set freq to None"
        )
    return str(axis.freqstr)


def _join_axis(part: Any) -> Any:
    match part:
        case ["range", name, start, stop, step]:
            return pd.RangeIndex(start, stop, step, name=name)
        case ["multi", names, levels, codes, sortorder]:
            levels = [_join_axis(level) for level in levels]
            # The stored codes might be invalid, so we build the index once just to let pandas
            # verify them. We return a second, unverified index, because verification rewrites the
            # codes that point to a NaN in a level, as produced by `groupby(dropna=False)`.
            pd.MultiIndex(levels, codes, sortorder, names)
            return pd.MultiIndex(levels, codes, sortorder, names, verify_integrity=False)
        case ["index", name, column, frequency]:
            values = _join_column(column)
            axis = pd.Index(values, values.dtype, copy=False, name=name, tupleize_cols=False)
            if frequency is not None:
                axis.freq = frequency
            return axis
    raise ValueError(f"invalid axis {part!r:.80}")


def _split_column(values: Any) -> list[Any]:
    dtype = values.dtype
    if isinstance(dtype, np.dtype):
        return _split_objects(values) if dtype.kind == "O" else ["numpy", values]
    if isinstance(dtype, pd.CategoricalDtype):
        return ["categorical", values.codes, _split_axis(dtype.categories), dtype.ordered]
    arrow = import_arrow()
    table = arrow.table({"": arrow.array(values)})
    if isinstance(dtype, pd.ArrowDtype):
        return ["arrow", table]
    if isinstance(dtype, pd.StringDtype):
        storage = "pyarrow" if dtype.storage == "pyarrow_numpy" else dtype.storage
        return ["string", storage, dtype.na_value is not pd.NA, table]
    return ["extension", str(dtype), table]


def _split_objects(cells: Any) -> list[Any]:
    """Return the stored form of a column with dtype `object`.

    We use the first encoding that restores the cells exactly: an Arrow table, then a column with a
    pandas time dtype. The fallback is a plain list, which takes the most space.
    """
    for to_part in _split_with_arrow, _split_boxed:
        with contextlib.suppress(ImportError, *_CONVERSION_ERRORS):
            part = to_part(cells)
            if _is_same(cells, _join_column(part)):
                return part
    return ["list", cells.tolist()]


def _split_with_arrow(cells: Any) -> list[Any]:
    gaps: dict[str, list[int]] = {}
    for row in pd.isna(cells).nonzero()[0].tolist():
        if cells[row] is not None:
            gaps.setdefault(str(cells[row]), []).append(row)
    arrow = import_arrow()
    table = arrow.table({"": arrow.array(cells, from_pandas=True)})
    return ["objects", np.ndarray in map(type, cells), gaps, table]


def _split_boxed(cells: Any) -> list[Any]:
    times = pd.Series(cells, dtype=object).infer_objects()
    if times.dtype.kind not in "mM" and not isinstance(times.dtype, pd.PeriodDtype):
        raise TypeError("the cells are not times of one dtype")
    if times.dtype.kind in "mM" and times.notna().any():
        # pandas 2 infers nanoseconds, whatever unit the cells have.
        first = cells[times.first_valid_index()]
        times = times.dt.as_unit(getattr(first, "unit", times.dt.unit))
    return ["boxed", _split_column(_values_of(times))]


def _join_column(part: Any) -> Any:
    match part:
        case ["numpy", np.ndarray() as values]:
            return values
        case ["arrow", table]:
            return pd.arrays.ArrowExtensionArray(_typed_column(table))
        case ["string", storage, uses_nan, table]:
            dtype = _string_dtype_with_nan(storage) if uses_nan else pd.StringDtype(storage)
            return dtype.__from_arrow__(table.column(0))
        case ["extension", str(name), table] if not _DIVIDED_UNIT.search(name):
            dtype = pd.api.types.pandas_dtype(name)
            # Without a copy, the column would be a read-only view of Arrow's memory.
            return dtype.__from_arrow__(table.column(0)).copy()
        case ["categorical", codes, categories, ordered]:
            return pd.Categorical.from_codes(codes, _join_axis(categories), ordered)
        case ["objects", has_ndarrays, gaps, table]:
            # Arrow's conversion to NumPy would turn lists into ndarrays, and integers next to a
            # missing value into floats, so we only use it for cells that were ndarrays.
            column = _typed_column(table)
            cells = np.fromiter(column.to_numpy() if has_ndarrays else column.to_pylist(), object)
            for text, rows in gaps.items():
                cells[rows] = _MISSING[text]
            return cells
        case ["boxed", column]:
            return np.fromiter(pd.Series(_join_column(column)), object)
        case ["list", list(cells)]:
            return np.fromiter(cells, object)
    raise ValueError(f"invalid column {part!r:.80}")


def _string_dtype_with_nan(storage: str) -> Any:
    """Return the dtype that pandas 3 calls "str", and pandas 2.2 "string[pyarrow_numpy]"."""
    try:
        return pd.StringDtype(storage, math.nan)
    except TypeError:
        return pd.StringDtype("pyarrow_numpy")


def _typed_column(table: Any) -> Any:
    """Return the only column of an Arrow table.

    Raises if the column has an extension type that isn't registered in this process, because Arrow
    would silently return the underlying storage type instead.
    """
    unknown = next(unknown_extensions(table.schema), None)
    if unknown is not None:
        raise make(
            "usage",
            f"a column has the Arrow extension type {unknown!r:.80}, which this process does not "
            "know: import the package that registers it",
        )
    return table.column(0)


def _is_same(value: Any, kept: Any) -> bool:
    """Return whether `kept`, the rebuilt copy of an axis, column or cell, is the same as `value`.

    This is stricter than `equals` in pandas, which treats 1, 1.0 and True as the same value, and
    ignores the dtype of an axis and the time zone of a cell. We do compare `Decimal` cells by
    numeric value only, so 1.5 and 1.50 count as the same.
    """
    if value is kept:
        return True
    if type(value) is not type(kept):
        return False
    if isinstance(value, (str, bytes, int, decimal.Decimal)):
        return bool(value == kept)
    if isinstance(value, (list, tuple)):
        return len(value) == len(kept) and all(map(_is_same, value, kept))
    if isinstance(value, dict):
        return _is_same(list(value.items()), list(kept.items()))
    if isinstance(value, np.ndarray):
        if value.dtype != kept.dtype or value.shape != kept.shape:
            return False
        if value.dtype == object:
            return all(map(_is_same, value.flat, kept.flat))
        return value.tobytes() == kept.tobytes()
    if isinstance(value, pd.Timestamp):
        return repr((value, value.unit, value.tz)) == repr((kept, kept.unit, kept.tz))
    if isinstance(value, pd.Timedelta):
        return bool(value == kept and value.unit == kept.unit)
    if isinstance(value, pd.RangeIndex):
        return bool(value.equals(kept))
    if isinstance(value, pd.MultiIndex):
        return _is_same([*value.levels, *value.codes], [*kept.levels, *kept.codes])
    if isinstance(value, pd.Index):
        return _is_same(_values_of(value), _values_of(kept))
    if isinstance(value, pd.Categorical):
        return _is_same([value.categories, value.codes], [kept.categories, kept.codes])
    if isinstance(value, pd.arrays.ArrowExtensionArray):
        # We only compare dtypes, because Arrow's comparison treats NaN as unequal to itself. The
        # values can't have changed, since we never converted them out of Arrow, and
        # `_tables.describe` separately checks that they survive Arrow's serialization.
        return bool(value.dtype == kept.dtype)
    if isinstance(value, pd.api.extensions.ExtensionArray):
        return bool(value.dtype == kept.dtype and value.equals(kept))
    if isinstance(value, pd.offsets.BaseOffset):
        # pandas considers two date offsets equal even if their business-day calendars have
        # different working days, so we compare the calendars' `weekmask` too.
        if getattr(value, "calendar", None) is None:
            return bool(value == kept)
        return bool(value == kept) and _is_same(value.calendar.weekmask, kept.calendar.weekmask)
    return repr(value) == repr(kept)
