"""Reads rows in two round trips, however many fields and parts they have.

The first one fetches the offsets of all fields, and the second one their values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mcomp import _core
from mcomp._array._shared_array import Array
from mcomp._errors import make
from mcomp._storage import _transfer
from mcomp.ragged._column import RowType
from mcomp.ragged._rows import offsets_of
from mcomp.ragged._table import Table

Integers = NDArray[np.int64]

_OFFSETS = RowType("number", np.dtype("<i8"))


class Location(NamedTuple):
    """Where each selected row lies among the values of its part."""

    starts: Integers
    lengths: Integers


class _Request(NamedTuple):
    """A range for each run of a selection, along the first axis of its part's array."""

    arrays: list[Array]
    item_type: RowType
    starts: Integers
    lengths: Integers


class Selection:
    """Rows of a sequence of tables, where `first_rows` has the number of each one's first row.

    Attributes
    ----------
    parts : list of Table
        Only those that have a selected row, so that an unpickled table opens no others.
    sources : ndarray
        For each row, the index of its table in `parts`.
    is_first : ndarray
        Whether each row begins a run of consecutive rows in one part, which is read as one range.
    """

    def __init__(self, parts: Sequence[Table], first_rows: Integers, ids: Integers) -> None:
        self.is_first = np.ones(len(ids), bool)
        self.is_first[1:] = ids[1:] != ids[:-1] + 1
        if len(parts) == 1:
            self.parts = list(parts)
            self.sources = np.zeros(len(ids), np.int64)
            self._rows = ids
        else:
            part_indices = np.searchsorted(first_rows, ids, "right") - 1
            is_used = np.bincount(part_indices) > 0
            self.parts = [parts[index] for index in np.flatnonzero(is_used).tolist()]
            self.sources = (is_used.cumsum() - 1)[part_indices]
            self._rows = ids - first_rows[part_indices]
            self.is_first |= self._rows == 0
        self._firsts = self.is_first.nonzero()[0]

    def locate(self, types: dict[str, RowType]) -> dict[str, Location]:
        """Read and check the offsets of these fields."""
        ones = np.ones(len(self._rows), np.int64)
        locations = dict.fromkeys(types, Location(self._rows, ones))
        fields = [field for field, row_type in types.items() if row_type.kind != "number"]
        if not fields or len(self._rows) == 0:
            return locations

        # A run has one offset more than it has rows.
        starts = self._rows[self._firsts]
        lengths = np.add.reduceat(ones, self._firsts) + 1
        positions = (ones + self.is_first).cumsum() - 2
        requests = []
        for field in fields:
            arrays: list[Any] = [part.columns[field].offsets for part in self.parts]
            requests.append(_Request(arrays, _OFFSETS, starts, lengths))
        for field, offsets in zip(fields, self._fetch(requests), strict=True):
            locations[field] = self._checked(field, offsets[positions], offsets[1:][positions])
        return locations

    def read(self, types: dict[str, RowType]) -> list[tuple[NDArray[Any], Integers]]:
        """Return the values of each of these fields, and the offsets of the rows among them."""
        requests = []
        all_offsets = []
        for field, (starts, lengths) in self.locate(types).items():
            arrays = [part.columns[field].values for part in self.parts]
            run_lengths = np.add.reduceat(lengths, self._firsts)
            requests.append(_Request(arrays, types[field], starts[self._firsts], run_lengths))
            all_offsets.append(offsets_of(lengths))
        return list(zip(self._fetch(requests), all_offsets, strict=True))

    def _checked(self, field: str, starts: Integers, ends: Integers) -> Location:
        arrays = [part.columns[field].values for part in self.parts]
        limits = np.array([len(array) for array in arrays])[self.sources]
        at = first_true((starts < 0) | (starts > ends) | (ends > limits))
        if at is not None:
            name = arrays[self.sources[at]].name.removesuffix("/values")
            raise make(
                "usage",
                f"row {self._rows[at]} of {name!r} has the invalid offsets {starts[at]} and "
                f"{ends[at]}, for {limits[at]} values: put() the table again",
            )
        return Location(starts, ends - starts)

    def _fetch(self, requests: list[_Request]) -> list[NDArray[Any]]:
        """Return the concatenated ranges of each request."""
        if len(requests) == 1 and len(self._firsts) == 1:
            [([array], item_type, [start], [length])] = requests
            # A part with only empty rows might have another type.
            if length > 0:
                return [array.read(slice(start, start + length))]

        totals = [int(request.lengths.sum()) for request in requests]
        sizes = [request.item_type.item_bytes for request in requests]
        nbytes = sum(total * size for total, size in zip(totals, sizes, strict=True))
        if nbytes >= _core.LARGE_COPY_BYTES:
            _core.check_copy(nbytes, "read fewer rows at a time")
        sources = self.sources[self._firsts]
        results = []
        lists = []
        for request, total, size in zip(requests, totals, sizes, strict=True):
            _, dtype, inner_shape = request.item_type
            into = np.empty((total, *inner_shape), dtype)
            handles = [array._storage.handle for array in request.arrays]
            lists.append((handles, sources, request.starts * size, request.lengths * size, into))
            results.append(into)

        handles = [handle for each in lists for handle in each[0]]
        if len(handles) > 1 and all(isinstance(handle, _core.Cluster) for handle in handles):
            _core.read_lists(lists)
        else:
            for each in lists:
                _read_part_by_part(*each)
        return results


def _read_part_by_part(
    handles: list[Any], sources: Integers, starts: Integers, lengths: Integers, into: NDArray[Any]
) -> None:
    """Like `_core.read_lists` for one list, but also works on the handles of a snapshot."""
    if len(handles) == 1:
        handles[0].read_ranges(starts, lengths, into)
        return
    targets = offsets_of(lengths).tolist()
    buffer = _transfer.bytes_of(into)
    for source, handle in enumerate(handles):
        own = np.flatnonzero(sources == source)
        packed = np.empty(lengths[own].sum(), "u1")
        handle.read_ranges(starts[own], lengths[own], packed)
        at = 0
        for index, length in zip(own.tolist(), lengths[own].tolist(), strict=True):
            buffer[targets[index] : targets[index + 1]] = packed[at : at + length]
            at += length


def first_true(mask: NDArray[np.bool_]) -> int | None:
    """Return the position of the first True, if there is one."""
    return int(mask.argmax()) if mask.any() else None
