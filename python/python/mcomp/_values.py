"""Storing and loading named byte strings, the layer below arrays, objects and the zarr store.

We write new contents to an unnamed allocation, and then give it the name in one atomic step. Each
allocation is therefore one `Version` of the name's value, and a handle either reads that version or
raises.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import Any

from mcomp import _core, _display
from mcomp._errors import Error, NotFoundError, make

_EMPTY = ("length", "0")
"""The label that marks an empty value, because an allocation always has at least one byte."""

ARRAY = "array"
"""The key of the label that describes an array's dtype and shape."""

OBJECT = "object"
"""The key of the label that marks an encoded Python object. Its value is random for each `put`."""

IMMUTABLE = ("access", "immutable")
"""The label that makes the Rust client refuse writes. Objects and lists of numbers carry it."""

_STAGED = 4 << 20
"""We join buffers smaller than this before writing, since a copy is cheaper than a round trip."""

WHOLE = slice(None)


class Version:
    """The allocation that a name referred to at the time of one lookup."""

    def __init__(self, core: _core.Cluster, allocation: _core.Allocation) -> None:
        self.allocation = allocation
        self._handle = core.open(allocation)

    def read(self, part: slice) -> bytes:
        """Read a slice of the bytes. Raises `NotFoundError` if this version is gone."""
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
    """Raise a clear error if the caller omitted the name, which would shift the other arguments."""
    if not isinstance(name, str):
        raise TypeError(
            f"the first argument has type {type(name).__name__}: pass the name first, as a str"
        )


def size_of(allocation: _core.Allocation) -> int:
    """Return the length of a value in bytes, which unlike its allocation's size can be zero."""
    return 0 if _EMPTY in allocation.labels else allocation.size


def check_mutable(allocation: _core.Allocation) -> None:
    """Raise if the allocation holds an immutable value."""
    if IMMUTABLE in allocation.labels:
        raise make(
            "usage",
            f"{allocation.name!r} is immutable: "
            "replace it with put(replace=True), or put() an ndarray",
        )


def load(
    core: _core.Cluster, name: str, parts: Sequence[slice] = (WHOLE,)
) -> tuple[Version, list[bytes]] | None:
    """Read several slices from a single version of a value, retrying if it is replaced meanwhile.

    Returns None if the name does not exist.
    """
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
    """Store `size` bytes under a name, so that other processes see all of them or none.

    `data` is a contiguous buffer, a list of buffers to concatenate, or None for zeros. `parts`
    lists the server and size of each part of the allocation. If `parts` is empty, the cluster
    chooses.
    """
    if not replace and core.find(name) is not None:
        text = (
            f"{name!r} already exists: "
            "attach() to it, remove() it, or overwrite it with put(replace=True)"
        )
        raise make("exists", text)
    # Until `publish` gives it the name, the allocation is ephemeral, so it is freed if this process
    # dies. The unique label lets us discard it even if `allocate` raised without returning it.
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
        # Part of the data might have been written, but nobody can see an unpublished allocation. So
        # the outcome is a definite failure, never "unknown".
        kind = "unavailable" if error.kind == "unknown" else error.kind
        raise make(kind, f"{name!r} was not stored: {error}") from error


def _parts_of(pieces: list[memoryview]) -> Iterator[bytes | memoryview]:
    """Regroup pieces into one buffer per write, joining small pieces and splitting huge ones."""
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
