"""Stores and opens the arrays of a table. docs/internals/arrays.md specifies their labels."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display, _named_bytes
from mcomp._array._shared_array import Array
from mcomp._errors import Error, UsageError, make
from mcomp._named_bytes import FIELD, ROWS
from mcomp._places import find
from mcomp._shards import Placement
from mcomp._snapshots import Snapshot
from mcomp._storage import _label
from mcomp._storage._storage import Storage, add_draft
from mcomp._write import _executor
from mcomp._write._sources import source_of
from mcomp._write._write import Copy, write_to_draft
from mcomp.ragged._column import RowType
from mcomp.ragged._rows import SINGLE, Rows, Shape, Slab

_FIELDS = "fields"
"""The key of the label that marks a table with fields. Its value is ``ID/COUNT``."""

_OFFSET = np.dtype("<i8")
_COMPARED_OFFSETS = 1 << 20


class Column(NamedTuple):
    """The arrays of one field, or of a table without fields. Numbers need no offsets."""

    kind: str
    offsets: Array | None
    values: Array

    @property
    def row_type(self) -> RowType:
        return RowType(self.kind, self.values.dtype, self.values.shape[1:])

    @property
    def row_count(self) -> int:
        return len(self.values) if self.offsets is None else len(self.offsets) - 1


class Table(NamedTuple):
    """One version of a table."""

    name: str
    columns: dict[str, Column]

    @property
    def row_count(self) -> int:
        return next(iter(self.columns.values())).row_count


def store(
    core: _core.Cluster,
    name: str,
    shapes: dict[str, Shape],
    rows: Rows | None,
    placement: Placement,
    replace: bool,
    exist_ok: bool,
) -> Table:
    """Fill drafts of all arrays, and publish them in one step. Without `rows`, values are 0."""
    table_id = os.urandom(8).hex()
    names = _array_names(name, shapes)
    drafted = Table(name, {})
    superseded: list[_core.Allocation] = []

    def publish(drafts: _named_bytes.Drafts) -> _core.Allocation:
        drafts.take_turn(name)
        if replace:
            _superseded_by(core, name, names)
        labels = [_named_bytes.RAGGED]
        if SINGLE not in shapes:
            labels.append((_FIELDS, f"{table_id}/{len(shapes)}"))
        marker = drafts.add(name, 0, labels)
        for index, (field, shape) in enumerate(shapes.items()):
            labels = [(ROWS, f"{shape.row_type.kind}/{table_id}")]
            if field != SINGLE:
                labels.append((FIELD, f"{index}/{field}"))
            try:
                drafted.columns[field] = _add_drafts(drafts, name, field, shape, labels, placement)
                drafts.check_size()
            except UsageError as error:
                if field == SINGLE:
                    raise
                text = f"field {field!r}, number {index + 1} of {len(shapes)}, can't be stored"
                raise make("usage", f"{text}: {error}") from error
        with _named_bytes.filling(name):
            _fill_table(drafted, shapes, rows)
        if replace:
            superseded[:] = _superseded_by(core, name, names)
        drafts.publish_all()
        return marker

    marker, is_new = _named_bytes.create(core, name, publish, replace, exist_ok)
    if not is_new:
        if _named_bytes.RAGGED not in marker.labels:
            raise _named_bytes.mismatch(marker, "is not a ragged table")
        table = open_live(core, name, "r+")
        if problem := _difference(table, shapes):
            raise _named_bytes.mismatch(marker, problem)
        return table
    _named_bytes.free_all(core, superseded)
    table = open_live(core, name, "r+")
    arrays = [column.values._storage.allocation for column in table.columns.values()]
    # If our table has already been replaced, its first use will say so, as with an `Array`.
    return table if _identity_of(arrays[0])[1] == table_id else drafted


def _names_of(name: str, field: str, kind: str) -> list[str]:
    """Return the names of a column's offsets, if it has any, and of its values."""
    prefix = name if field == SINGLE else f"{name}/{field}"
    return [prefix] if kind == "number" else [f"{prefix}/offsets", f"{prefix}/values"]


def _array_names(name: str, shapes: dict[str, Shape]) -> set[str]:
    names: set[str] = set()
    for field, shape in shapes.items():
        for each in _names_of(name, field, shape.row_type.kind):
            if each in names:
                raise ValueError(f"field {field!r} needs {each!r}, like another one: rename it")
            names.add(each)
    return names


def _superseded_by(core: _core.Cluster, name: str, names: set[str]) -> list[_core.Allocation]:
    """Return the table's arrays that a version with these `names` wouldn't replace.

    Raises if that version would replace a value that is not part of the table.
    """
    superseded = []
    for allocation in core.with_prefix(f"{name}/"):
        is_own = _named_bytes.is_ragged_array(name, allocation)
        if is_own and allocation.name not in names:
            superseded.append(allocation)
        if not is_own and allocation.name in names:
            raise _named_bytes.mismatch(allocation, f"does not belong to the table {name!r}")
    return superseded


def _add_drafts(
    drafts: _named_bytes.Drafts,
    name: str,
    field: str,
    shape: Shape,
    labels: list[tuple[str, str]],
    placement: Placement,
) -> Column:
    kind, dtype, inner_shape = shape.row_type
    names = _names_of(name, field, kind)
    offsets = None
    total = shape.row_count
    if shape.offsets is not None:
        layout = _label.new_layout(_OFFSET, shape.offsets.shape, "C")
        offsets = Array(add_draft(drafts, names[0], layout, labels, placement))
        total = int(shape.offsets[-1])
    layout = _label.new_layout(dtype, (total, *inner_shape), "C")
    return Column(kind, offsets, Array(add_draft(drafts, names[-1], layout, labels, placement)))


def _fill_table(drafted: Table, shapes: dict[str, Shape], rows: Rows | None) -> None:
    for field, column in drafted.columns.items():
        offsets = shapes[field].offsets
        if column.offsets is not None and offsets is not None:
            _fill(column.offsets._storage, offsets)
    if rows is not None:
        _fill_values(drafted, shapes, rows.slabs())


def _fill(draft: Storage, values: NDArray[Any]) -> None:
    _executor.run([Copy(write_to_draft(draft, "exact"), source_of(values))])


def _fill_values(drafted: Table, shapes: dict[str, Shape], slabs: Iterable[Slab]) -> None:
    filled_rows = dict.fromkeys(shapes, 0)
    total = sum(column.values.nbytes for column in drafted.columns.values())
    with _display.progress(drafted.name, total) as advance:
        for field, lengths, values in slabs:
            row = filled_rows[field]
            offsets = shapes[field].offsets
            if row + len(lengths) > shapes[field].row_count:
                raise _changed(row)
            start = row
            if offsets is not None:
                if not np.array_equal(np.diff(offsets[row : row + len(lengths) + 1]), lengths):
                    raise _changed(row)
                start = int(offsets[row])
            draft = drafted.columns[field].values._storage
            _fill(draft.part(slice(start, start + len(values))), values)
            advance(values.nbytes)
            filled_rows[field] += len(lengths)
    if min(filled_rows.values()) != drafted.row_count:
        raise _changed(min(filled_rows.values()))


def _changed(row: int) -> ValueError:
    return ValueError(
        f"the lengths from row {row} on changed between our two passes: pass list(rows)"
    )


def _difference(table: Table, shapes: dict[str, Shape]) -> str | None:
    """Say why an existing table can't stand in for a new one, as `exist_ok` asks."""
    if table.columns.keys() != shapes.keys():
        return f"has {describe_fields(table.columns)}, not {describe_fields(shapes)}"
    for field, (row_type, row_count, offsets) in shapes.items():
        column = table.columns[field]
        where = "" if field == SINGLE else f" in field {field!r}"
        if column.row_type != row_type:
            return f"its rows are {column.row_type}{where}, not {row_type}"
        if column.row_count != row_count:
            return f"has {column.row_count} rows, not {row_count}"
        if column.offsets is None or offsets is None:
            continue
        for first in range(0, len(offsets), _COMPARED_OFFSETS):
            part = slice(first, first + _COMPARED_OFFSETS)
            differs = column.offsets[part] != offsets[part]
            if differs.any():
                return f"its row {first + differs.argmax() - 1} has another length{where}"
    return None


def describe_fields(fields: Iterable[str]) -> str:
    """Name the keys of a table's columns in an error."""
    names = list(fields)
    return "no fields" if names == [SINGLE] else f"the fields {names}"


def open_live(core: _core.Cluster, name: str, mode: str, wait: float = 0) -> Table:
    """Open one version of a table in the cluster."""

    def open_array(allocation: _core.Allocation) -> Array:
        return Array(Storage(core, allocation, mode))

    marker = find(core, name, wait)
    while True:
        _check_is_table(marker)
        arrays = {}
        for allocation in core.with_prefix(f"{name}/"):
            if _named_bytes.is_ragged_array(name, allocation):
                arrays[allocation.name or ""] = allocation
        try:
            return _assembled(name, marker, arrays, open_array)
        except Error:
            # The table might have been replaced between our two lookups.
            previous = marker
            marker = find(core, name, 0)
            if marker.generation == previous.generation:
                raise


def open_saved(snapshot: Snapshot, name: str) -> Table:
    """Open a table in a snapshot."""
    marker = snapshot._dataset.find(name)
    _check_is_table(marker)
    arrays = {}
    for each in snapshot.ls(f"{name}/"):
        allocation = snapshot._dataset.find(each)
        if _named_bytes.is_ragged_array(name, allocation):
            arrays[each] = allocation
    return _assembled(name, marker, arrays, lambda allocation: snapshot[allocation.name or ""])


def _check_is_table(marker: _core.Allocation) -> None:
    if _named_bytes.RAGGED not in marker.labels:
        text = f"{marker.name!r} is not a ragged table: use mcomp.attach() or mcomp.get()"
        raise make("usage", text)


def _identity_of(allocation: _core.Allocation) -> tuple[str, str]:
    """Return the kind of an array's rows, and the ID of its table."""
    kind, _, table_id = dict(allocation.labels).get(ROWS, "").partition("/")
    return kind, table_id


def _assembled(
    name: str,
    marker: _core.Allocation,
    arrays: dict[str, _core.Allocation],
    open_array: Callable[[_core.Allocation], Array],
) -> Table:
    """Check that arrays form a table. Any program can replace one, or forge its labels."""
    columns = {}
    for field, identity in _fields_of(name, marker, arrays).items():
        opened = []
        for each in _names_of(name, field, identity[0]):
            if each not in arrays:
                raise _incomplete(name, f"{each!r} has been removed or replaced")
            if _identity_of(arrays[each]) != identity:
                raise _mismatched(name)
            opened.append(open_array(arrays[each]))
        columns[field] = Column(identity[0], opened[0] if len(opened) == 2 else None, opened[-1])
    if not all(map(_is_valid, columns.values())):
        raise _mismatched(name)
    if len({column.row_count for column in columns.values()}) != 1:
        raise _mismatched(name)
    for column in columns.values():
        if column.offsets is not None:
            # The lengths never change.
            column.offsets._storage.mode = "r"
    return Table(name, columns)


def _fields_of(
    name: str, marker: _core.Allocation, arrays: dict[str, _core.Allocation]
) -> dict[str, tuple[str, str]]:
    """Return the table's fields in their order, each with the result of `_identity_of`."""
    label = dict(marker.labels).get(_FIELDS)
    if label is None:
        offsets = arrays.get(f"{name}/offsets")
        return {SINGLE: ("", "") if offsets is None else _identity_of(offsets)}
    table_id, _, count = label.partition("/")
    by_index = {}
    for allocation in arrays.values():
        index, _, field = dict(allocation.labels).get(FIELD, "").partition("/")
        if field != SINGLE and _identity_of(allocation)[1] == table_id:
            by_index[index] = field, _identity_of(allocation)
    indices = [str(index) for index in range(len(by_index))]
    if str(len(by_index)) != count or by_index.keys() != set(indices):
        raise _incomplete(name, f"a field of {name!r} has been removed, replaced or restored alone")
    return dict(by_index[index] for index in indices)


def _is_valid(column: Column) -> bool:
    kind, offsets, values = column
    if values.ndim == 0 or not _is_packed(values._storage):
        return False
    if offsets is None:
        return values.ndim == 1
    is_known = kind == "ndarray" or column.row_type in (RowType("bytes"), RowType("str"))
    has_offsets = (offsets.dtype, offsets.ndim) == (_OFFSET, 1) and offsets.size > 0
    return is_known and has_offsets and _is_packed(offsets._storage)


def _is_packed(array: Storage) -> bool:
    return array.capacity is None and (array.whole.size == 0 or array.whole.is_contiguous())


def _incomplete(name: str, problem: str) -> Error:
    return make("not_found", f"{problem}: remove({name!r}) deletes what is left of the table")


def _mismatched(name: str) -> Error:
    return make(
        "usage",
        f"the arrays of {name!r} don't belong together, because one of them was replaced or "
        "restored alone: put() or restore() the whole table again",
    )
