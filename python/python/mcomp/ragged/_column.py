"""Converts the values of one column or field that a caller passes, and checks their type."""

from __future__ import annotations

import importlib.util
import itertools
import math
import numbers
from collections.abc import Iterator, Mapping, Sequence, Set, Sized
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mcomp._casts import _convert, _masks_and_units, _protocols
from mcomp._named_bytes import is_instance
from mcomp._storage._transfer import SLAB_BYTES, is_plain
from mcomp._storage._view import split_subarray
from mcomp._write._sources import check_meaning, is_lazy, is_source, is_xarray, with_loaded_items

_BLOCK_ELEMENTS = SLAB_BYTES // 16
"""How many elements of a column we convert at a time. A cast can widen each to 16 bytes."""

_BINARY_TYPES = bytes, bytearray, memoryview
_BAD_VALUE = TypeError, OverflowError, ValueError
_WHAT_A_ROW_IS = (
    "a row is an array of numbers, a str, bytes, or a dict of these and of numbers. Convert each "
    "row to that, or store the whole list with mcomp.put(name, rows, allow_pickle=True)"
)
_NULL = "it is or contains a null: replace that, for example with an empty row or NaN"


class RowType(NamedTuple):
    """What all rows of a column have in common."""

    kind: str
    """What a row is in Python: "ndarray", "bytes", "str" or "number"."""

    dtype: np.dtype[Any] = np.dtype("u1")
    inner_shape: tuple[int, ...] = ()

    @classmethod
    def of(cls, dtype: DTypeLike, inner_shape: tuple[int, ...] = ()) -> RowType:
        """Interpret the argument `dtype`, which can also be the type `bytes` or `str`."""
        if dtype is bytes or dtype is str:
            if inner_shape:
                raise ValueError(f"strings can't have the further axes {inner_shape}: omit them")
            return cls("bytes" if dtype is bytes else "str")
        element, axes = split_subarray(np.dtype(dtype))
        return cls("ndarray", element, inner_shape + axes)

    @property
    def item_bytes(self) -> int:
        """The size of one position along a row."""
        return self.dtype.itemsize * math.prod(self.inner_shape)

    def remedy(self, expected: RowType, field: str) -> str:
        """Say what to do about a row that has this type instead of the expected one."""
        if self.kind != expected.kind:
            return "convert it"
        if self.inner_shape != expected.inner_shape:
            return "only the first axis can vary, so transpose or reshape it"
        common = f"{{{field!r}: ...}}" if field else ""
        return f"pass a dtype={common} that holds both"

    def __str__(self) -> str:
        if self.kind == "ndarray":
            return f"{self.dtype}[{', '.join(['n', *map(str, self.inner_shape)])}]"
        return str(self.dtype) if self.kind == "number" else self.kind


class Piece(NamedTuple):
    """Consecutive rows, concatenated along their first axis. A number has the length 1."""

    lengths: NDArray[np.int64]
    values: NDArray[Any]


def is_untyped(kind: str, shape: tuple[int, ...]) -> bool:
    """Return whether values might come from empty lists, which fit any dtype and further axes."""
    return kind == "ndarray" and shape == (0,)


class Converter:
    """Converts the rows of one column, to `dtype` if there is one.

    The first row decides the type of all. An error names a row by its entry in `ids`, or else by
    its position.
    """

    def __init__(self, field: str, dtype: DTypeLike | None, ids: NDArray[Any] | None = None):
        self.field = field
        self.row_type = RowType.of(float if dtype is None else dtype)
        self._ids = ids
        self._dtype = None if dtype is None else self.row_type.dtype
        # The kinds of row that can still change `row_type`.
        self._open_kinds = {"ndarray", "number", "bytes", "str"}
        if self.row_type.inner_shape or self.row_type.kind != "ndarray":
            self._open_kinds = set()
        elif dtype is not None:
            self._open_kinds = {"ndarray", "number"}

    def require(self, row_type: RowType) -> None:
        """Refuse rows of any other type from now on."""
        self.row_type = row_type
        self._open_kinds = set()

    def pieces(self, column: Any) -> Iterator[Piece]:
        """Convert a whole column, which comes from `as_column`."""
        blocks: Iterator[Any]
        if is_instance(column, "pyarrow", "ChunkedArray"):
            blocks = arrow().blocks_of(column, _BLOCK_ELEMENTS)
        elif _is_block(column):
            step = max(_BLOCK_ELEMENTS // max(math.prod(column.shape[1:]), 1), 1)
            blocks = (column[at : at + step] for at in range(0, max(len(column), 1), step))
        else:
            yield from itertools.starmap(self.row, numbered(column, self._ids))
            return
        position = 0
        for block in blocks:
            yield from self._block_pieces(position, block)
            position += len(block)

    def row(self, position: int, row: Any) -> Piece:
        """Convert a single row."""
        try:
            kind, values = _from_row(row, self._dtype)
            self._check(kind, values)
            return Piece(np.array([len(values)]), values)
        except _BAD_VALUE as error:
            raise self._error_in(position, error) from error

    def _block_pieces(self, position: int, block: Any) -> Iterator[Piece]:
        """Convert many rows at once. If that fails, we halve them to find the row to blame."""
        try:
            kind, lengths, values = _from_block(block, self._dtype)
            self._check(kind, values)
        except _BAD_VALUE as error:
            if len(block) <= 1:
                raise self._error_in(position, error) from error
        else:
            yield Piece(lengths.astype(np.int64, copy=False), values)
            return
        half = len(block) // 2
        yield from self._block_pieces(position, block[:half])
        yield from self._block_pieces(position + half, block[half:])

    def _check(self, kind: str, values: NDArray[Any]) -> None:
        """Raise unless the values have the column's type, or else let them decide it."""
        if not self._open_kinds and (kind, values.dtype, values.shape[1:]) == self.row_type:
            return
        if kind == "number" and self.row_type.kind != "number" and not self.field:
            if len(values) == 0:
                kind = "ndarray"
            elif kind in self._open_kinds:
                raise TypeError(
                    "it is a single number or record: use mcomp.put(), or make it a dict's field"
                )
        own_type = RowType(kind, values.dtype, values.shape[1:])
        fits_any = is_untyped(kind, values.shape)
        if kind in self._open_kinds:
            self.row_type = own_type
            self._open_kinds = {kind} if fits_any else set()
        if own_type != self.row_type and not (fits_any and self.row_type.kind == kind):
            raise TypeError(
                f"it is {own_type}, but the table's rows are {self.row_type}: "
                + own_type.remedy(self.row_type, self.field)
            )

    def _error_in(self, position: int, error: Exception) -> Exception:
        kind = next(each for each in _BAD_VALUE if isinstance(error, each))
        place = f"row {position}"
        if self._ids is not None and position < len(self._ids):
            place = f"row {self._ids[position]}"
        if self.field:
            place = f"field {self.field!r} of {place}"
        return kind(f"{place} can't be stored: {error}")


def arrow() -> Any:
    """Return the module `_arrow`, which needs the optional pyarrow."""
    return importlib.import_module("mcomp.ragged._arrow")


def as_column(rows: Any) -> Any:
    """Return a `pyarrow.ChunkedArray`, or a sequence that we can read more than once."""
    if is_source(rows):
        _check_is_decoded(rows)
    if is_instance(rows, "zarr", "Array") and rows.ndim > 0:
        return _ZarrRows(rows)
    # A loop over a column of pandas would yield Python objects, which have no dtype.
    rows = _arrow_behind(rows)
    is_text = _has_pandas_dtype(rows, "StringDtype")
    if is_text and importlib.util.find_spec("pyarrow") is not None:
        rows = importlib.import_module("pyarrow").array(rows)
    elif is_text or _has_pandas_dtype(rows, "CategoricalDtype"):
        # A loop would also yield NaN for a missing value.
        return rows.to_numpy(object, na_value=None)
    if _protocols.exports_arrow(rows):
        rows = _protocols.import_arrow(rows)
        # This refuses offsets that decrease or exceed the values, and names their row.
        rows.validate(full=True)
        return rows
    if is_instance(rows, "pandas", "Series") and isinstance(rows.dtype, np.dtype):
        return rows.to_numpy()
    if is_instance(rows, "torch", "Tensor") and not rows.is_nested and rows.ndim > 0:
        return _masks_and_units.to_numpy(rows)
    if any(is_instance(rows, "scipy.sparse", name) for name in ("spmatrix", "sparray")):
        raise TypeError(
            "a sparse matrix is not a sequence of rows: with m = matrix.tocsr(), pass "
            "{field: np.split(getattr(m, field), m.indptr[1:-1]) for field in ('indices', 'data')}"
            ', or see "Random rows of a sparse matrix" in the manual'
        )
    is_sequence = isinstance(rows, Sized) and not hasattr(rows, "columns")
    if not is_sequence or isinstance(rows, (str, Mapping, Set, Iterator, *_BINARY_TYPES)):
        raise TypeError(f"{type(rows).__name__} is not a sequence of rows: pass a list or a column")
    return rows


class _ZarrRows:
    """The rows of a zarr array, whose own loop would decode a whole chunk for each of them."""

    def __init__(self, array: Any) -> None:
        self._array = array

    def __len__(self) -> int:
        return int(self._array.shape[0])

    def __iter__(self) -> Iterator[Any]:
        step = self._array.chunks[0]
        for start in range(0, len(self), step):
            yield from self._array[start : start + step]


def _check_is_decoded(value: Any) -> None:
    """Refuse packed numbers and fill values, because a table has no attributes to explain them."""
    check_meaning("a ragged table", np.dtype(float), {}, value)


def numbered(rows: Any, ids: NDArray[Any] | None = None) -> Iterator[tuple[int, Any]]:
    """Like `enumerate`, but yields exactly ``len(rows)`` rows."""
    # A loop over a map-style dataset ends at the first `IndexError`, which might never come, or
    # come too early.
    count = len(rows)
    found = 0
    for found, row in enumerate(itertools.islice(rows, count), 1):
        yield found - 1, row
    if found < count:
        raise ValueError(
            f"row {found if ids is None else ids[found]} is missing, because the sequence ended "
            f"after {found} of its {count} rows: correct its __len__ or __getitem__"
        )


def _is_block(column: Any) -> bool:
    return is_plain(column) and column.dtype.kind not in "OSUT"


def _from_block(block: Any, dtype: np.dtype[Any] | None) -> tuple[str, NDArray[Any], NDArray[Any]]:
    """Return the kind, lengths and values of an ndarray's rows, or of an Arrow array."""
    converted: tuple[str, NDArray[Any], NDArray[Any]] | None
    if isinstance(block, np.ndarray):
        converted = "items", np.zeros(0), np.asarray(block)
    else:
        converted = arrow().convert(block)
    if converted is None:
        raise ValueError(_NULL)
    kind, lengths, values = converted
    if kind in ("bytes", "str"):
        return converted
    values = _to_ndarray(values, dtype)
    if kind == "ndarray":
        return kind, lengths, values
    if values.ndim == 1:
        return "number", np.ones(len(values), np.int64), values
    count, length, *inner_shape = values.shape
    return "ndarray", np.full(count, length), values.reshape(count * length, *inner_shape)


def _from_row(row: Any, dtype: np.dtype[Any] | None) -> tuple[str, NDArray[Any]]:
    """Return the kind and the values of a row."""
    if type(row) not in (np.ndarray, bytes, str, list, int, float):
        row = _unboxed(row)
    if isinstance(row, str):
        return "str", np.frombuffer(row.encode(), "u1")
    if isinstance(row, _BINARY_TYPES):
        is_contiguous = not isinstance(row, memoryview) or row.c_contiguous
        return "bytes", np.frombuffer(row if is_contiguous else bytes(row), "u1")
    try:
        values = _to_ndarray(row, dtype)
    except (*_BAD_VALUE, LookupError) as error:
        # NumPy would describe its attempt to read the row as a number or as nested lists.
        if _is_other_object(row):
            raise TypeError(f"its type is {type(row).__name__}, but {_WHAT_A_ROW_IS}") from error
        if any(text in str(error) for text in ("element with a sequence", "ragged sequence")):
            raise ValueError(f"its items differ in shape, but {_WHAT_A_ROW_IS}") from error
        raise
    return ("ndarray", values) if values.ndim > 0 else ("number", values[np.newaxis])


def _is_other_object(row: Any) -> bool:
    """Return whether a row is neither a null, a number, a sequence nor some library's array."""
    if _has_null(row) or isinstance(row, numbers.Number | Sequence | Mapping) or is_lazy(row):
        return False
    return not any(hasattr(type(row), name) for name in ("__array__", "__dlpack__"))


def _unboxed(row: Any) -> Any:
    """Take a row out of an image, an Arrow scalar, or the 0-d array of a loop over xarray."""
    if is_instance(row, "PIL.Image", "Image"):
        return np.asarray(row)
    if is_instance(row, "pyarrow", "Scalar"):
        return arrow().from_scalar(row)
    is_box = getattr(row, "ndim", None) == 0
    if is_lazy(row) and (is_box or hasattr(type(row), "to_dask_array")):
        # Dask would compute a whole chunk for each box, and doesn't know a table's length.
        raise TypeError("it is a table or a single element of Dask: call compute() first")
    if is_box and is_xarray(row):
        return row.values[()]
    return row


def _to_ndarray(row: Any, dtype: np.dtype[Any] | None) -> NDArray[Any]:
    if row is None:
        raise ValueError(_NULL)
    if type(row) is not np.ndarray:
        row = _masks_and_units.marked_if_plain(row)
        _check_is_decoded(row)
        row = with_loaded_items(row)
    if dtype is not None:
        values = _convert.convert(row, dtype, "exact")
    else:
        values = row if type(row) is np.ndarray else _convert.to_new_array(row, None)
    # The conversion has turned any null into NaN, NaT or an object, if the dtype has such a value.
    if values.dtype.kind not in "biuSU" and _has_null(row):
        raise ValueError(_NULL)
    if values.dtype.hasobject:
        raise TypeError(
            f"{row!r:.60} is not an array of numbers: flatten it if it is nested, or cast it with "
            "dtype=, such as 'U32' for a list of strings"
        )
    return np.asarray(values)


def _has_null(value: Any) -> bool:
    """Return whether a value is or contains None, pandas' NA, Arrow's null or a masked element."""
    if type(value) in _masks_and_units.SCALARS:
        return value is None
    if _masks_and_units.is_nested(value):
        return any(map(_has_null, value))
    if type(value) is not np.ndarray:
        if is_instance(value, "pandas", "DataFrame"):
            return any(_has_null(column) for _, column in value.items())
        # pandas overlooks a null in the dictionary of an Arrow column.
        value = _arrow_behind(value)
        if _protocols.exports_arrow(value):
            value = _protocols.from_arrow(value)
            if is_instance(value.type, "pyarrow", "StructType"):
                return any(map(_has_null, value.flatten()))
        value = _masks_and_units.to_numpy(value)
    if is_instance(value, "numpy.ma", "MaskedArray"):
        return _masks_and_units.has_masked_elements(value)
    if getattr(value, "dtype", None) != np.dtype(object):
        return False
    return any(map(_has_null, np.ravel(value)))


def _arrow_behind(value: Any) -> Any:
    """Return the Arrow array that backs a column of pandas, and any other value as it is."""
    if _has_pandas_dtype(value, "ArrowDtype"):
        return importlib.import_module("pyarrow").array(value)
    return value


def _has_pandas_dtype(value: Any, name: str) -> bool:
    return is_instance(getattr(value, "dtype", None), "pandas", name)
