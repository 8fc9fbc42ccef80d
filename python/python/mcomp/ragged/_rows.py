"""Checks the rows that a caller passes, and packs them into slabs of bounded size."""

from __future__ import annotations

import importlib
import itertools
import math
from array import ArrayType
from collections.abc import Iterator, Mapping, Set, Sized
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from mcomp._casts import _convert, _masks_and_units, _protocols
from mcomp._casts._lossless import MAX_DIMENSIONS
from mcomp._named_bytes import is_instance
from mcomp._storage._transfer import SLAB_BYTES, is_plain
from mcomp._storage._view import split_subarray
from mcomp._write._sources import is_lazy, is_xarray, with_loaded_items

_SLAB_ROWS = 1 << 14
_ARROW_BYTES = SLAB_BYTES // 8
"""Less than a slab, because a cast can widen values."""

_WORKING_BYTES = 16
"""What an element can take while we convert it and check the cast, however narrow it is."""

_BINARY_TYPES = bytes, bytearray, memoryview
_ARROW_KINDS = {"binary": "bytes", "large_binary": "bytes", "string": "str", "large_string": "str"}
_NULL = "it is or contains a null: replace that, for example with an empty row or NaN"


class RowType(NamedTuple):
    """What all rows of a table have in common."""

    kind: str
    """The Python type of a row: "ndarray", "bytes" or "str"."""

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

    def __str__(self) -> str:
        if self.kind != "ndarray":
            return self.kind
        return f"{self.dtype}[{', '.join(['n', *map(str, self.inner_shape)])}]"


class Slab(NamedTuple):
    """The next values of the input, and the lengths of the rows that end among them.

    If a single row exceeds `SLAB_BYTES`, its values may still need their cast, which is checked.
    """

    lengths: NDArray[np.int64]
    values: NDArray[Any]


class Rows:
    """A sequence or an Arrow column, which we can read more than once.

    With a `dtype`, we cast each row to it. An error names a row by its entry in `ids`, or else by
    its position. Without `ids`, a long row can span several slabs, which bounds our memory.
    """

    def __init__(self, rows: Any, dtype: DTypeLike | None, ids: NDArray[Any] | None = None) -> None:
        # A loop over a column of pandas would yield Python lists, which have no dtype.
        rows = _arrow_behind(rows)
        self._is_arrow = _protocols.exports_arrow(rows)
        if self._is_arrow:
            rows = _protocols.import_arrow(rows)
            # This refuses offsets that decrease or exceed the values, and names their row.
            rows.validate(full=True)
        is_sequence = isinstance(rows, Sized) and not hasattr(rows, "columns")
        if not is_sequence or isinstance(rows, (str, Mapping, Set, Iterator, *_BINARY_TYPES)):
            raise TypeError(
                f"a {type(rows).__name__} is no sequence of rows: pass a list or a single column"
            )
        self.count = len(rows)
        if ids is not None and len(ids) != self.count:
            raise ValueError(f"{len(ids)} rows are selected, but {self.count} are assigned")
        self._rows: Any = rows
        self._ids = range(self.count) if ids is None else ids
        self._splits_rows = ids is None
        self._requested = None if dtype is None else RowType.of(dtype)
        self._dtype = None if self._requested is None else self._requested.dtype

    def infer_type(self) -> RowType:
        """Return the type of the first row that has one. An empty list, for example, has none."""
        row_type = self._requested or RowType.of(float)
        if row_type.inner_shape:
            return row_type
        for _, kind, _, values in self._pieces():
            row_type = self._type_of(kind, values)
            if not _is_untyped(kind, values):
                break
        if self._requested is not None and self._requested.kind != row_type.kind:
            return self._requested
        return row_type

    def slabs(self, row_type: RowType) -> Iterator[Slab]:
        """Yield all rows. Raises at the first one that doesn't have this type."""
        lengths: list[int] = []
        parts: list[NDArray[Any]] = []
        nbytes = 0
        for position, kind, own_lengths, values in self._pieces():
            own_type = self._type_of(kind, values)
            if own_type != row_type and not _is_untyped(kind, values):
                raise TypeError(
                    f"row {self._ids[position]} is {own_type}, but the table's rows are "
                    f"{row_type}: convert it"
                )
            own_bytes = max(values.nbytes, values.size * row_type.dtype.itemsize)
            if (parts and nbytes + own_bytes > SLAB_BYTES) or len(lengths) >= _SLAB_ROWS:
                yield _joined(lengths, parts, row_type)
                lengths = []
                parts = []
                nbytes = 0
            lengths += own_lengths
            if len(values) > 0:
                parts.append(values)
                nbytes += own_bytes
        if lengths:
            yield _joined(lengths, parts, row_type)

    def _type_of(self, kind: str, values: NDArray[Any]) -> RowType:
        dtype = self._dtype if kind == "ndarray" and self._dtype is not None else values.dtype
        return RowType(kind, dtype, values.shape[1:])

    def _pieces(self) -> Iterator[tuple[int, str, list[int], NDArray[Any]]]:
        """Yield the position, kind, lengths and values of a row, a part of one, or several."""
        if self._is_arrow:
            # Decoding a dictionary or string views would copy the whole column, so we take those
            # row by row. If there are no rows, only the decoded column can tell us their type.
            column = self._rows if self.count > 0 else _protocols.from_arrow(self._rows)
            if hasattr(column.type, "value_field") or str(column.type) in _ARROW_KINDS:
                return self._arrow_pieces(0, column)
        return self._python_pieces()

    def _python_pieces(self) -> Iterator[Any]:
        # A loop over a map-style dataset ends at the first `IndexError`, which might never come,
        # or come too early.
        position = -1
        for position, row in enumerate(itertools.islice(self._rows, self.count)):
            yield from self._row_pieces(position, row)
        if position + 1 < self.count:
            raise ValueError(
                f"row {self._ids[position + 1]} is missing, because the sequence ended after "
                f"{position + 1} of its {self.count} rows: correct its __len__ or __getitem__"
            )

    def _row_pieces(self, position: int, row: Any) -> Iterator[Any]:
        try:
            is_arrow = False
            if type(row) not in (np.ndarray, bytes, str, list):
                row = _unboxed(row)
            if is_instance(row, "pyarrow", "Scalar"):
                row = _from_arrow_scalar(row)
                is_arrow = is_instance(row, "pyarrow", "Array")
            if self._splits_rows and _needs_parts(row, self._dtype):
                for kind, lengths, values in _converted_in_parts(row, self._dtype, is_arrow):
                    yield position, kind, lengths, values
            else:
                kind, values = _converted(row, self._dtype, is_arrow)
                yield position, kind, [len(values)], values
        except (TypeError, ValueError, OverflowError) as error:
            raise self._error_in(position, error) from error

    def _arrow_pieces(self, position: int, column: Any) -> Iterator[Any]:
        """Halve a column until it can be converted, which also finds the row behind an error."""
        if len(column) == 1 and str(column.type) not in _ARROW_KINDS:
            yield from self._row_pieces(position, column[0])
            return
        if len(column) <= 1 or _fits_slab(column):
            try:
                kind, lengths, values = _from_arrow(column)
                if kind == "ndarray":
                    values = _to_ndarray(values, self._dtype)
            except (TypeError, ValueError, OverflowError) as error:
                if len(column) == 0:
                    raise
                if len(column) == 1:
                    raise self._error_in(position, error) from error
            else:
                yield position, kind, lengths, values
                return
        half = len(column) // 2
        yield from self._arrow_pieces(position, column[:half])
        yield from self._arrow_pieces(position + half, column[half:])

    def _error_in(self, position: int, error: Exception) -> Exception:
        kinds = TypeError, OverflowError, ValueError
        kind = next(each for each in kinds if isinstance(error, each))
        return kind(f"row {self._ids[position]} can't be stored: {error}")


def _unboxed(row: Any) -> Any:
    """Take a row out of an image, or out of the 0-d array that a loop over xarray yields."""
    if is_instance(row, "PIL.Image", "Image"):
        return np.asarray(row)
    is_box = getattr(row, "ndim", None) == 0
    if is_lazy(row) and (is_box or hasattr(type(row), "to_dask_array")):
        # Dask would compute a whole chunk for each box, and doesn't know a table's length.
        raise TypeError("it is a table or a single element of Dask: call compute() first")
    return row.item() if is_box and is_xarray(row) else row


def _needs_parts(row: Any, dtype: np.dtype[Any] | None) -> bool:
    """Return whether converting a row as a whole could take more memory than a slab."""
    if type(row) is np.ndarray and (dtype is None or dtype == row.dtype):
        return False
    if type(row) is bytes or (isinstance(row, memoryview) and row.c_contiguous):
        return False
    shape, itemsize = _measure(row, dtype)
    is_sliceable = len(shape) > 0 and hasattr(row, "__getitem__")
    return is_sliceable and math.prod(shape) * max(itemsize, _WORKING_BYTES) > SLAB_BYTES


def _converted_in_parts(row: Any, dtype: np.dtype[Any] | None, is_arrow: bool) -> Iterator[Any]:
    """Yield the kind, lengths and values of each part. Only the last one has the row's length."""
    (total, *item_shape), itemsize = _measure(row, dtype)
    item_elements = math.prod(item_shape)
    part_elements = max(SLAB_BYTES // max(itemsize, _WORKING_BYTES), 1)
    if item_elements * itemsize > SLAB_BYTES:
        if _protocols.exports_dlpack(row):
            row = _masks_and_units.to_numpy(row)
        if not is_plain(row):
            raise ValueError(
                f"one of its items takes {item_elements * itemsize} bytes, but the limit for a "
                f"{type(row).__name__} is {SLAB_BYTES}: pass the row as a plain ndarray, or use "
                "ragged.create and assign it"
            )
        # We only check the cast, and leave it to the write, which can divide an item.
        for start in range(0, row.size, part_elements):
            _to_ndarray(row.flat[start : start + part_elements], dtype)
        yield "ndarray", [total], row
        return

    step = max(part_elements // item_elements, 1)
    if dtype is None and _is_list(row):
        # One float among integers decides the dtype of all parts, and so their length too.
        dtypes = {_to_ndarray(part, None).dtype for part in _slices(row, total, step)}
        yield from _converted_in_parts(row, np.result_type(*dtypes), is_arrow)
        return
    length = 0
    for start, part in zip(range(0, total, step), _slices(row, total, step), strict=True):
        stop = min(start + step, total)
        kind, values = _converted(part, dtype, is_arrow)
        if kind == "ndarray" and len(values) != stop - start:
            raise TypeError(f"[{start}:{stop}] gives {len(values)} items: pass an ndarray")
        length += len(values)
        yield kind, [length] if stop == total else [], values


def _slices(row: Any, total: int, step: int) -> Iterator[Any]:
    starts = range(0, total, step)
    if _masks_and_units.is_nested(row):
        # A deque, for example, can't be sliced.
        iterator = iter(row)
        return (list(itertools.islice(iterator, step)) for _ in starts)
    # Before version 3, pandas slices an index of floats by label.
    items = row.iloc if hasattr(type(row), "iloc") else row
    return (items[start : min(start + step, total)] for start in starts)


def _is_list(value: Any) -> bool:
    return isinstance(value, range) or _masks_and_units.is_nested(value)


def _measure(row: Any, dtype: np.dtype[Any] | None) -> tuple[list[int], int]:
    """Estimate a row's shape, and the larger of an element's sizes before and after the cast."""
    shape: list[int] = []
    whole = row
    while _is_list(row) and len(row) > 0 and len(shape) < MAX_DIMENSIONS:
        if isinstance(row, tuple) and dtype is not None and dtype.names is not None:
            # This tuple is a record, not an axis.
            return shape, dtype.itemsize
        shape.append(len(row))
        row = row[0]
    if shape and isinstance(row, (str, bytes)):
        # NumPy pads all strings to the longest one, with up to 4 bytes for a character.
        return shape, max(4 * _longest_string(whole), 0 if dtype is None else dtype.itemsize)
    if shape and type(row) not in _masks_and_units.SCALARS and not hasattr(row, "dtype"):
        # Only a conversion tells us the size of this item, which might be an image.
        row = _to_ndarray([row], dtype)[0, ...]

    # NumPy gives a Python number 8 bytes.
    itemsize = getattr(getattr(row, "dtype", None), "itemsize", 8)
    if isinstance(row, (str, ArrayType)):
        shape, itemsize = [len(row)], 8
    elif is_instance(row, "pyarrow", "Array") or is_instance(row, "pyarrow", "ChunkedArray"):
        item_elements, itemsize = _measure_arrow(row.type)
        shape = [len(row), item_elements]
    elif is_instance(row, "pyarrow", "Table") or is_instance(row, "pyarrow", "RecordBatch"):
        shape = [len(row), sum(_measure_arrow(field.type)[0] for field in row.schema)]
    else:
        shape += getattr(row, "shape", ())
    return shape, itemsize if dtype is None else max(itemsize, dtype.itemsize)


def _longest_string(value: Any) -> int:
    if isinstance(value, (str, bytes)):
        return len(value)
    return max(map(_longest_string, value), default=0) if _is_list(value) else 0


def _measure_arrow(arrow_type: Any) -> tuple[int, int]:
    """Return the number of elements in a value of this type, such as a tensor, and their size."""
    storage = getattr(arrow_type, "storage_type", arrow_type)
    if hasattr(storage, "list_size"):
        count, itemsize = _measure_arrow(storage.value_type)
        return storage.list_size * count, itemsize
    try:
        return 1, math.ceil(storage.bit_width / 8)
    except ValueError:
        # Its values have no fixed width.
        return 1, 8


def _converted(row: Any, dtype: np.dtype[Any] | None, is_arrow: bool) -> tuple[str, NDArray[Any]]:
    """Return the kind and the values of a row. `is_arrow` means the items of an Arrow list."""
    if isinstance(row, str):
        return "str", np.frombuffer(row.encode(), "u1")
    if isinstance(row, _BINARY_TYPES):
        is_contiguous = not isinstance(row, memoryview) or row.c_contiguous
        return "bytes", np.frombuffer(row if is_contiguous else bytes(row), "u1")
    if is_arrow:
        row = _from_arrow_items(row)
    return "ndarray", _to_ndarray(row, dtype)


def _to_ndarray(row: Any, dtype: np.dtype[Any] | None) -> NDArray[Any]:
    if row is None:
        raise ValueError(_NULL)
    if type(row) is not np.ndarray:
        row = with_loaded_items(row)
    if dtype is not None:
        values = _convert.convert(row, dtype, "exact")
    else:
        values = row if type(row) is np.ndarray else _convert.to_new_array(row, None)
    if values.ndim == 0 or values.dtype.hasobject:
        raise TypeError(f"{row!r:.60} is no array of numbers: pass one, or dtype= to cast it")
    # The conversion has turned any null into NaN or NaT, if the dtype has such a value.
    if values.dtype.kind not in "biuSU" and _has_null(row):
        raise ValueError(_NULL)
    return values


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
    return getattr(value, "dtype", None) == np.dtype(object) and any(map(_has_null, value))


def _arrow_behind(value: Any) -> Any:
    """Return the Arrow array that backs a column of pandas, and any other value as it is."""
    if is_instance(getattr(value, "dtype", None), "pandas", "ArrowDtype"):
        return importlib.import_module("pyarrow").array(value)
    return value


def _is_untyped(kind: str, values: NDArray[Any]) -> bool:
    return kind == "ndarray" and values.shape == (0,)


def _joined(lengths: list[int], parts: list[NDArray[Any]], row_type: RowType) -> Slab:
    # A row that is larger than a slab is alone in its slab, and we don't copy it.
    if len(parts) == 1:
        return Slab(np.array(lengths, np.int64), parts[0])
    values = np.zeros((sum(map(len, parts)), *row_type.inner_shape), row_type.dtype)
    if parts:
        np.concatenate(parts, out=values)
    return Slab(np.array(lengths, np.int64), values)


def _fits_slab(column: Any) -> bool:
    if len(column) > _SLAB_ROWS:
        return False
    # Arrow packs booleans into bits.
    limit = _ARROW_BYTES // 8 if "bool" in str(column.type) else _ARROW_BYTES
    # It can't measure a slice of list views, so we take those row by row.
    return "list_view" not in str(column.type) and column.nbytes <= limit


def _from_arrow(column: Any) -> tuple[str, list[int], NDArray[Any]]:
    """Return the kind, lengths and values of a `ChunkedArray` of lists, binaries or strings."""
    compute = importlib.import_module("pyarrow.compute")
    array = column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
    _check_no_null(array)
    kind = _ARROW_KINDS.get(str(array.type))
    if kind is not None:
        lengths = compute.binary_length(array).to_numpy().tolist()
        if not any(lengths):
            return kind, lengths, np.zeros(0, "u1")
        _, offsets, data = array.buffers()
        width = 8 if str(array.type).startswith("large") else 4
        [start] = np.frombuffer(offsets, f"i{width}", 1, width * array.offset)
        return kind, lengths, np.frombuffer(data, "u1", sum(lengths), start)

    lengths = compute.list_value_length(array).to_numpy().tolist()
    return "ndarray", lengths, _from_arrow_items(array.flatten())


def _from_arrow_scalar(scalar: Any) -> Any:
    """Like `as_py`, but a list or a tensor keeps its dtype and its axes."""
    if not scalar.is_valid:
        return None
    if is_instance(scalar, "pyarrow", "FixedShapeTensorScalar"):
        _check_no_null(scalar.value.values)
        return _masks_and_units.to_numpy(scalar)
    if is_instance(scalar, "pyarrow", "ListScalar"):
        return scalar.values
    # The scalars of dictionaries, runs and extension types wrap another scalar.
    inner = getattr(scalar, "value", None)
    return _from_arrow_scalar(inner) if is_instance(inner, "pyarrow", "Scalar") else scalar.as_py()


def _from_arrow_items(items: Any) -> NDArray[Any]:
    """Convert the concatenated items of Arrow lists. Tensors and fixed-size lists become axes."""
    shape = [len(items)]
    _check_no_null(items)
    while hasattr(items.type, "list_size"):
        shape.append(items.type.list_size)
        items = items.flatten()
        _check_no_null(items)
    if items.type.num_fields > 0:
        raise TypeError(f"its items are nested ({items.type}): use numbers or fixed-size lists")
    if str(items.type) == "null" and math.prod(shape) == 0:
        return np.zeros(shape)
    values = _convert.to_new_array(items, None)
    if values.ndim > 1 and _has_null(items):
        raise ValueError(_NULL)
    return values.reshape(*shape, *values.shape[1:])


def _check_no_null(array: Any) -> None:
    if array.null_count > 0:
        raise ValueError(_NULL)
