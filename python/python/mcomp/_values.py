"""Bytes under a name. Arrays, zarr and fsspec store their data with these functions."""

from __future__ import annotations

import contextlib
from typing import Any

from mcomp import _core, _display
from mcomp._errors import Error, make

_EMPTY = ("length", "0")
"""Label of a value without bytes, because an allocation has at least one."""


def store(
    core: _core.Cluster, name: str, data: Any, size: int, labels: tuple[tuple[str, str], ...] = (), replace: bool = False
) -> _core.Allocation:
    """Gives a name to `size` bytes with the contents `data`; None for zeros. Others find all of them or none."""
    if not replace and core.find(name) is not None:
        text = f"{name!r} exists: attach() uses it, remove() frees it, and put(replace=True) replaces it"
        raise make("exists", text)
    # Until it has the name, the memory ends with this process.
    allocation = core.allocate(max(size, 1), None, [], True)
    is_published = False
    try:
        if data is not None and size > 0:
            _display.transfer(core.open(allocation).write, 0, data, name)
        is_published = True
        return core.publish(allocation.addr, name, [*labels, *([_EMPTY] if size == 0 else [])], replace)
    except BaseException as error:
        # If it may have the name already, then it stays.
        if not is_published or (isinstance(error, Error) and error.outcome == "fail"):
            with contextlib.suppress(Error):
                core.free(allocation.addr, allocation.generation)
        raise


def size_of(allocation: _core.Allocation) -> int:
    """Number of bytes of a value."""
    return 0 if _EMPTY in allocation.labels else allocation.size


def load(core: _core.Cluster, name: str, start: int = 0, end: int | None = None) -> bytes | None:
    """The bytes `start` to `end` of a value; None if there is no such value. Negative numbers count from its end."""
    allocation = core.find(name)
    while allocation is not None:
        first, last, _ = slice(start, end).indices(size_of(allocation))
        data = core.read(allocation.addr + first, max(last - first, 0))
        # The value may have been replaced during the read. Then its memory may have had other contents already.
        present = core.find(name)
        if present is not None and present.generation == allocation.generation:
            return data
        allocation = present
    return None
