"""Writes that increment a counter once they are complete.

For a short write, one native call sends both the data and the increment. A long write is an
ordinary transfer with a progress bar, followed by a separate increment.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from typing import Any

from numpy.typing import NDArray

from mcomp import _core, _display
from mcomp._errors import Error, make
from mcomp._storage import _transfer
from mcomp._storage._index import Kind
from mcomp._storage._view import View

# A write is sent together with its increment only if it stays within these limits on its size and
# on the number of offsets that its index arrays need.
_MAX_BYTES = 1 << 24
_MAX_OFFSETS = 1 << 16

Counter = tuple["_core.Cluster", int]
"""A handle, and the byte offset of a 64-bit integer within its allocation."""


def write(
    handle: _core.Cluster, view: View, data: NDArray[Any], name: str, counter: Counter
) -> None:
    """Write like `_transfer.write`, then add 1 to the counter."""
    nbytes = data.size * view.dtype.itemsize
    offset_count = math.prod(view.shape[: view.pattern()[0]])
    if nbytes == 0:
        counters, offset = counter
        counters.add(offset, 1)
    elif nbytes > _MAX_BYTES or offset_count > _MAX_OFFSETS or view.kind is Kind.FIELDS:
        write_long(lambda: _transfer.write(handle, view, data, name), view.nbytes, name, counter)
    elif view.is_contiguous() and data.flags.c_contiguous:
        handle.write_and_signal(view.offset, data, counter)
    else:
        handle.write_strided(view.selection(), _transfer.native_data(data), counter)


def parties_of(parties: int) -> int:
    """Validate and return the number of parties for a barrier."""
    if not 0 < operator.index(parties) < 2**32:
        raise make("usage", f"invalid number of barrier parties ({parties}): use 1 to {2**32 - 1}")
    return parties


def write_long(assign: Callable[[], object], nbytes: int, name: str, counter: Counter) -> None:
    """Call `assign`, which writes `nbytes` to the array `name`, then add 1 to the counter."""
    counters, offset = counter
    # Probe the counter with a zero-timeout wait, so that we fail before writing any data if it has
    # been freed or is unaligned.
    counters.wait(offset, 0, 0)
    assign()
    try:
        counters.add(offset, 1)
    except Error as error:
        raise _display.partly_written(error, nbytes, name) from error
