"""Bytes under a name. Arrays, objects and zarr store their data with these functions.

New contents are written to an allocation without a name, which then takes the name at one instant.
So each allocation is one `Version` of its value, and a handle reads that version or raises.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import Any

from mcomp import _core, _display
from mcomp._errors import Error, NotFoundError, make

_EMPTY = ("length", "0")
"""Label of a value without bytes, because an allocation has at least one."""

ARRAY = "array"
"""Key of the label that describes an array."""

OBJECT = "object"
"""Key of the label of an object. Its value is random."""

IMMUTABLE = ("access", "immutable")
"""Label of an object, and of an array that holds a list of numbers. The client library rejects
writes to them.
"""

_STAGED = 4 << 20
"""Pieces below this number of bytes are sent together, because their copy costs less than a round
trip for each.
"""

WHOLE = slice(None)


class Version:
    """The contents that a name had at one lookup."""

    def __init__(self, core: _core.Cluster, allocation: _core.Allocation) -> None:
        self.allocation = allocation
        self._handle = core.open(allocation)

    def read(self, part: slice) -> bytes:
        """A slice of the bytes. Raises `NotFoundError` after this version was replaced or removed."""
        start, end, _ = part.indices(size_of(self.allocation))
        try:
            return self._handle.read(start, max(end - start, 0))
        except NotFoundError as error:
            text = (
                f"{self.allocation.name!r} was replaced or removed while it was being read: "
                "read it again from the start"
            )
            raise make("not_found", text) from error


def check_name(name: object) -> None:
    """Raises for a forgotten name, before the other arguments cause an error that would mislead."""
    if not isinstance(name, str):
        raise TypeError(
            f"the first argument has type {type(name).__name__}: pass the name first, as a str"
        )


def size_of(allocation: _core.Allocation) -> int:
    """Number of bytes of a value."""
    return 0 if _EMPTY in allocation.labels else allocation.size


def check_mutable(allocation: _core.Allocation) -> None:
    """Raises for an immutable value."""
    if IMMUTABLE in allocation.labels:
        raise make(
            "usage",
            f"{allocation.name!r} is immutable: "
            "replace it with put(replace=True), or put() an ndarray",
        )


def load(
    core: _core.Cluster, name: str, parts: Sequence[slice] = (WHOLE,)
) -> tuple[Version, list[bytes]] | None:
    """One version of a value, with slices of its bytes; None if there is no such value."""
    while True:
        allocation = core.find(name)
        if allocation is None:
            return None
        version = Version(core, allocation)
        with contextlib.suppress(NotFoundError):
            return version, [version.read(part) for part in parts]


def store(
    core: _core.Cluster,
    name: str,
    data: Any,
    size: int,
    labels: tuple[tuple[str, str], ...] = (),
    replace: bool = False,
    parts: Sequence[tuple[int, int]] = (),
) -> _core.Allocation:
    """Gives a name to `size` bytes with the contents `data`; None for zeros. Others find all of
    them or none.

    `data` is a contiguous buffer, or a list of pieces.
    `parts` are servers with their bytes; without them, the value may be anywhere.
    """
    if not replace and core.find(name) is not None:
        text = (
            f"{name!r} already exists: "
            "attach() to it, remove() it, or overwrite it with put(replace=True)"
        )
        raise make("exists", text)
    # Until it has the name, the memory ends with this process, and has this label.
    draft = "draft", os.urandom(16).hex()
    try:
        allocation = core.allocate(max(size, 1), None, [draft], True, parts)
        if data is not None and size > 0:
            _write(core.open(allocation), data, name)
        if size == 0:
            labels = (*labels, _EMPTY)
        return core.publish(allocation, name, list(labels), replace)
    except BaseException:
        core.discard(draft)
        raise


def _write(handle: _core.Cluster, data: Any, name: str) -> None:
    pieces = data if isinstance(data, list) else [memoryview(data).cast("B")]
    try:
        with _display.progress(name, sum(map(len, pieces))) as advance:
            offset = 0
            for part in _parts_of(pieces):
                handle.write(offset, part)
                offset += len(part)
                advance(len(part))
    except Error as error:
        # A part may have been written, but no other program can see it.
        kind = "unavailable" if error.kind == "unknown" else error.kind
        raise make(kind, f"{name!r} was not stored: {error}") from error


def _parts_of(pieces: list[memoryview]) -> Iterator[bytes | memoryview]:
    """The same bytes in parts for one write each."""
    small: list[memoryview] = []
    size = 0
    for piece in pieces:
        is_direct = len(piece) >= _STAGED or len(pieces) == 1
        if small and (is_direct or size >= _STAGED):
            yield b"".join(small)
            small = []
            size = 0
        if is_direct:
            for at in range(0, len(piece), _display.PART):
                yield piece[at : at + _display.PART]
        else:
            small.append(piece)
            size += len(piece)
    if small:
        yield b"".join(small)
