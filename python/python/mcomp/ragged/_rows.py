"""Divides the rows that a caller passes into columns, and packs those into slabs for writing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mcomp._casts import _padding
from mcomp._named_bytes import is_instance
from mcomp._storage._transfer import SLAB_BYTES
from mcomp.ragged._column import Converter, Piece, RowType, arrow, as_column, numbered

SINGLE = ""
"""The key of the only column of a table whose rows have no fields."""

_SLAB_ROWS = 1 << 16
"""The number of rows, summed over all fields, after which we stop collecting."""


class Slab(NamedTuple):
    """The next rows of one column."""

    field: str
    lengths: NDArray[np.int64]
    values: NDArray[Any]


class Shape(NamedTuple):
    """All that we must know about a column to allocate it."""

    row_type: RowType
    row_count: int
    offsets: NDArray[np.int64] | None
    """None for numbers."""


class Rows:
    """The input of `put`: a column, a sequence of dicts, a dict of columns, or an Arrow table."""

    def __init__(self, rows: Any, dtype: Any) -> None:
        self._dtype = dtype
        self._converters: dict[str, Converter] = {}
        self._columns: dict[str, Any] = {}
        # Only its first row tells us whether a sequence has fields.
        self._sequence: Any = None

        fields: list[tuple[Any, Any]] | None
        if isinstance(rows, Mapping) or is_instance(rows, "pandas", "DataFrame"):
            fields = list(rows.items())
        elif is_instance(rows, "pyarrow", "Table") or is_instance(rows, "pyarrow", "RecordBatch"):
            # `as_column` would use Arrow's C interface, where pyarrow 18 crashes on string views.
            fields = list(zip(rows.column_names, rows.columns, strict=True))
        else:
            rows = as_column(rows)
            fields = arrow().fields_of(rows) if _is_arrow(rows) else None
        if fields == [] and len(rows) == 0:
            # A table that was built from no samples has no columns either.
            rows = []
            fields = None
        if fields is not None:
            self._add_columns(fields)
            return
        is_typed = _is_arrow(rows) or (isinstance(rows, np.ndarray) and rows.dtype != object)
        if len(rows) > 0 and not is_typed:
            self._sequence = rows
            return
        if len(rows) == 0 and isinstance(dtype, Mapping):
            # Without rows, we can't know the fields that `dtype` names.
            self._dtype = None
        self._add_single()
        self._columns[SINGLE] = rows

    def measure(self) -> dict[str, Shape]:
        """Check all rows, and return the shape of each column."""
        row_counts: defaultdict[str, int] = defaultdict(int)
        lengths: defaultdict[str, bytearray] = defaultdict(bytearray)
        for converter, piece in self._pieces():
            row_counts[converter.field] += len(piece.lengths)
            if converter.row_type.kind != "number":
                lengths[converter.field] += piece.lengths.tobytes()
        shapes = {}
        for field, converter in self._converters.items():
            row_type = converter.row_type
            converter.require(row_type)
            offsets = None
            if row_type.kind != "number":
                offsets = offsets_of(np.frombuffer(lengths.pop(field, b""), np.int64))
            shapes[field] = Shape(row_type, row_counts[field], offsets)
        return shapes

    def slabs(self) -> Iterator[Slab]:
        """Read the rows again, after `measure`."""
        return packed(self._pieces())

    def _add_single(self) -> None:
        if isinstance(self._dtype, Mapping):
            raise TypeError(f"the rows have no fields, unlike dtype={self._dtype}: pass one dtype")
        self._converters[SINGLE] = Converter(SINGLE, self._dtype)

    def _add_fields(self, fields: list[Any]) -> None:
        if not fields:
            raise ValueError("the rows have no fields: pass at least one")
        dtypes = {} if self._dtype is None else self._dtype
        if not isinstance(dtypes, Mapping):
            raise TypeError(
                f"the rows have fields, so dtype={dtypes!r} is ambiguous: pass a dict such as "
                f"{{{fields[0]!r}: {dtypes!r}}}"
            )
        for field in fields:
            if not isinstance(field, str) or field == SINGLE:
                raise TypeError(f"a field is named {field!r}: use a string that is not empty")
            if field in self._converters:
                raise ValueError(f"two fields are named {field!r}: rename one")
            self._converters[str(field)] = Converter(str(field), dtypes.get(field))
        for field in dtypes:
            if field not in self._converters:
                raise ValueError(f"dtype names the field {field!r}, but the rows have {fields}")

    def _add_columns(self, columns: list[tuple[Any, Any]]) -> None:
        self._add_fields([field for field, _ in columns])
        for field, (_, column) in zip(self._converters, columns, strict=True):
            try:
                self._columns[field] = as_column(column)
            except TypeError as error:
                raise TypeError(f"field {field!r} can't be stored: {error}") from error
        counts = {field: len(column) for field, column in self._columns.items()}
        shortest = min(counts, key=counts.__getitem__)
        if counts[shortest] < max(counts.values()):
            raise ValueError(
                f"row {counts[shortest]} has no field {shortest!r}, because the columns have the "
                f"lengths {counts}: make them equal"
            )

    def _pieces(self) -> Iterator[tuple[Converter, Piece]]:
        for field, column in self._columns.items():
            converter = self._converters[field]
            for piece in converter.pieces(column):
                yield converter, piece
        if self._sequence is None:
            return
        for position, row in numbered(self._sequence):
            if not self._converters and isinstance(row, Mapping):
                self._add_fields(list(row))
            elif not self._converters:
                self._add_single()
            if single := self._converters.get(SINGLE):
                yield single, single.row(position, row)
                continue
            self._check_fields(position, row)
            for field, converter in self._converters.items():
                yield converter, converter.row(position, row[field])

    def _check_fields(self, position: int, row: Any) -> None:
        if not isinstance(row, Mapping):
            raise TypeError(f"row {position} is {row!r:.60}, but row 0 is a dict: pass only dicts")
        if row.keys() == self._converters.keys():
            return
        for field in self._converters:
            if field not in row:
                raise ValueError(f"row {position} has no field {field!r}, unlike row 0: add it")
        for field in row:
            if field not in self._converters:
                raise ValueError(f"row {position} has a field {field!r}, unlike row 0: remove it")


def _is_arrow(column: Any) -> bool:
    return is_instance(column, "pyarrow", "ChunkedArray")


def packed(pieces: Iterable[tuple[Converter, Piece]]) -> Iterator[Slab]:
    """Join small pieces of each column. For all columns together, we hold back one slab's bytes."""
    held: dict[Converter, list[Piece]] = {}
    nbytes = 0
    count = 0
    for converter, piece in pieces:
        if nbytes + piece.values.nbytes > SLAB_BYTES or count >= _SLAB_ROWS:
            yield from map(_joined, held, held.values())
            held = {}
            nbytes = 0
            count = 0
        held.setdefault(converter, []).append(piece)
        nbytes += piece.values.nbytes
        count += len(piece.lengths)
    yield from map(_joined, held, held.values())


def _joined(converter: Converter, pieces: list[Piece]) -> Slab:
    row_type = converter.row_type
    lengths = np.concatenate([piece.lengths for piece in pieces])
    parts = [piece.values for piece in pieces if len(piece.values) > 0]
    if len(parts) == 1:
        # A row that is larger than a slab is alone in it, and we don't copy it.
        values = parts[0]
    else:
        values = np.zeros((lengths.sum(), *row_type.inner_shape), row_type.dtype)
        if parts:
            np.concatenate(parts, out=values)
            _padding.clear(values)
    return Slab(converter.field, lengths, values)


def offsets_of(lengths: NDArray[Any]) -> NDArray[np.int64]:
    """Return the start of each row, and the end of the last one."""
    offsets = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, dtype=np.int64, out=offsets[1:])
    return offsets
