"""Reading ahead for a loop over an array, so that it doesn't need a request for each row.

As in a file system, the window grows while the loop runs undisturbed. It is dropped, and starts
again from one row, whenever this process might have changed a row (`_client`). A loop that writes
in each step thus reads no more than it uses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _client, _mapping_registry

_MAX_BYTES = 1 << 20
_GROWTH = 4


class ReadAhead:
    """Serves the rows of one loop, which goes forward if `step` is 1, and backward if it is -1."""

    def __init__(
        self, read: Callable[[slice], NDArray[Any]], generation: int, order: Any, step: int
    ) -> None:
        """Use `read` to fetch rows from the array in the allocation with this generation."""
        self._read = read
        self._generation = generation
        self._order = order
        self._step = step
        self._rows: NDArray[Any] = np.empty(0)
        self._first = 0
        self._change: object = None

    def row(self, index: int) -> NDArray[Any]:
        """Return a private copy of a row."""
        is_current = self._change is _client.latest_change
        if not (is_current and 0 <= index - self._first < len(self._rows)):
            self._fetch(index, is_current)
        row = self._rows[index - self._first, ...]
        if len(self._rows) == 1:
            return row
        # A view would keep the whole window in memory for as long as the program keeps the row.
        copy = np.zeros(row.shape, row.dtype, self._order)
        copy[...] = row
        return copy

    def _fetch(self, index: int, can_grow: bool) -> None:
        # We note the latest change first, so that one during the read invalidates the result.
        change = _client.latest_change
        count = 1
        # Nothing reports a store to a mapping.
        if can_grow and not _mapping_registry.might_store(self._generation):
            row_bytes = max(self._rows[:1].nbytes, 1)
            count = max(min(_GROWTH * len(self._rows), _MAX_BYTES // row_bytes), 1)
        first = index if self._step > 0 else max(index + 1 - count, 0)
        stop = index + count if self._step > 0 else index + 1
        self._rows = self._read(slice(first, stop))
        self._first = first
        self._change = change
