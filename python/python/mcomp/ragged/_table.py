"""Stores and opens the two arrays of a table. docs/internals/arrays.md specifies their labels."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display, _named_bytes
from mcomp._array._shared_array import Array
from mcomp._errors import make
from mcomp._shards import Placement
from mcomp._snapshots import Snapshot
from mcomp._storage import _label
from mcomp._storage._storage import Storage, add_draft
from mcomp._write import _executor
from mcomp._write._sources import source_of
from mcomp._write._write import Copy, write_to_draft
from mcomp.ragged._rows import Rows, RowType, Slab

_ROWS = "rows"
"""The key of the label that pairs both arrays. Its value is ``KIND/ID``, with a random ID."""

_OFFSET = np.dtype("<i8")
_COMPARED_OFFSETS = 1 << 20


class Table(NamedTuple):
    """One version of a table."""

    kind: str
    offsets: Array
    values: Array

    @property
    def row_type(self) -> RowType:
        return RowType(self.kind, self.values.dtype, self.values.shape[1:])


def store(
    core: _core.Cluster,
    name: str,
    row_type: RowType,
    offsets: NDArray[np.int64],
    rows: Rows | None,
    placement: Placement,
    replace: bool,
    exist_ok: bool,
) -> Table:
    """Fill drafts of both arrays, and publish them in one step. Without `rows`, values are 0."""
    labels = [(_ROWS, f"{row_type.kind}/{os.urandom(8).hex()}")]
    layouts = {
        "offsets": _label.new_layout(_OFFSET, offsets.shape, "C"),
        "values": _label.new_layout(row_type.dtype, (int(offsets[-1]), *row_type.inner_shape), "C"),
    }
    arrays: dict[str, Storage] = {}

    def publish(drafts: _named_bytes.Drafts) -> _core.Allocation:
        drafts.take_turn(name)
        marker = drafts.add(name, 0, [_named_bytes.RAGGED])
        for key, layout in layouts.items():
            arrays[key] = add_draft(drafts, f"{name}/{key}", layout, labels, placement)
        drafts.check_size()
        with _named_bytes.filling(name):
            _fill(arrays["offsets"], offsets)
            if rows is not None:
                _fill_values(arrays["values"], offsets, rows.slabs(row_type))
        drafts.publish_all()
        return marker

    marker, is_new = _named_bytes.create(core, name, publish, replace, exist_ok)
    if not is_new and _named_bytes.RAGGED not in marker.labels:
        raise _named_bytes.mismatch(marker, "is not a ragged table")
    table = open_live(core, name, "r+")
    if not is_new and (problem := _difference(table, row_type, offsets)):
        raise _named_bytes.mismatch(marker, problem)
    if is_new and labels[0] not in table.values._storage.allocation.labels:
        # Our table has already been replaced. As with an `Array`, its first use will say so.
        return Table(row_type.kind, Array(arrays["offsets"]), Array(arrays["values"]))
    return table


def _fill(draft: Storage, values: NDArray[Any]) -> None:
    _executor.run([Copy(write_to_draft(draft, "exact"), source_of(values))])


def _fill_values(draft: Storage, offsets: NDArray[np.int64], slabs: Iterable[Slab]) -> None:
    row = 0
    filled = 0
    with _display.progress(draft.name, draft.whole.nbytes) as advance:
        for lengths, values in slabs:
            bounds = offsets[row : row + len(lengths) + 1]
            if not np.array_equal(np.diff(bounds), lengths) or filled + len(values) > offsets[-1]:
                break
            _fill(draft.part(slice(filled, filled + len(values))), values)
            advance(values.size * draft.dtype.itemsize)
            filled += len(values)
            row += len(lengths)
    if row != len(offsets) - 1:
        raise ValueError(
            f"the lengths from row {row} on changed between our two passes: pass list(rows)"
        )


def _difference(table: Table, row_type: RowType, offsets: NDArray[np.int64]) -> str | None:
    """Say why an existing table can't stand in for a new one, as `exist_ok` asks."""
    if table.row_type != row_type:
        return f"its rows are {table.row_type}, not {row_type}"
    if len(table.offsets) != len(offsets):
        return f"has {len(table.offsets) - 1} rows, not {len(offsets) - 1}"
    for first in range(0, len(offsets), _COMPARED_OFFSETS):
        part = slice(first, first + _COMPARED_OFFSETS)
        differs = table.offsets[part] != offsets[part]
        if differs.any():
            return f"its row {first + differs.argmax() - 1} has another length"
    return None


def check_is_table(marker: _core.Allocation) -> None:
    """Raise unless this allocation stands for a table."""
    if _named_bytes.RAGGED not in marker.labels:
        text = f"{marker.name!r} is not a ragged table: use mcomp.attach() or mcomp.get()"
        raise make("usage", text)


def open_live(core: _core.Cluster, name: str, mode: str) -> Table:
    """Open a table in the cluster. One lookup finds both arrays, so they are of one version."""
    listed = {allocation.name: allocation for allocation in core.with_prefix(f"{name}/")}
    arrays = []
    for part in _named_bytes.ragged_parts(name):
        if part not in listed:
            text = f"{part!r} has been removed: remove({name!r}) deletes any rest of the table"
            raise make("not_found", text)
        arrays.append(Array(Storage(core, listed[part], mode)))
    # The lengths never change.
    arrays[0]._storage.mode = "r"
    return _paired(*arrays)


def open_saved(snapshot: Snapshot, name: str) -> Table:
    """Open a table in a snapshot."""
    check_is_table(snapshot._dataset.find(name))
    return _paired(*(snapshot[part] for part in _named_bytes.ragged_parts(name)))


def _paired(offsets: Array, values: Array) -> Table:
    """Check that two arrays form a table. Any program can replace one, or forge its labels."""
    label = dict(offsets._storage.allocation.labels).get(_ROWS, "")
    table = Table(label.partition("/")[0], offsets, values)
    is_valid = (
        (_ROWS, label) in values._storage.allocation.labels
        and (table.kind == "ndarray" or table.row_type in (RowType("bytes"), RowType("str")))
        and (offsets.dtype, offsets.ndim) == (_OFFSET, 1)
        and offsets.size > 0
        and values.ndim > 0
        and all(_is_packed(array._storage) for array in (offsets, values))
    )
    if not is_valid:
        raise make(
            "usage",
            f"{offsets.name!r} and {values.name!r} don't belong together, because one of them was "
            "replaced or restored alone: put() or restore() the whole table again",
        )
    return table


def _is_packed(array: Storage) -> bool:
    return array.capacity is None and (array.whole.size == 0 or array.whole.is_contiguous())
