"""The buffers of an object, which hold the bytes of its leaves. `_objects` describes the format."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Leaf = dict[str, Any]
"""The description of a value that has a buffer, as JSON."""

_ALIGNMENT = 64


class UnsupportedError(TypeError):
    """A value would not return exactly, except from a pickle."""


def aligned(offset: int) -> int:
    """The first offset from this one on at which a buffer may begin."""
    return offset + -offset % _ALIGNMENT


class Buffers:
    """Numbered buffers. A writer adds them as pieces of its own memory, and a reader uses each one
    once.
    """

    def __init__(self) -> None:
        self._pieces: list[list[memoryview]] = []
        self._unused: dict[int, memoryview] = {}
        self._shared: dict[int, Any] = {}

    def add(self, *pieces: Any) -> int:
        """Adds a buffer of contiguous pieces without a copy, and returns its index."""
        views = [memoryview(piece) for piece in pieces]
        self._pieces.append([view.cast("B") for view in views if view.nbytes > 0])
        return len(self._pieces) - 1

    def sizes(self) -> list[int]:
        """Bytes of each buffer."""
        return [sum(map(len, pieces)) for pieces in self._pieces]

    def behind(self, head: bytes) -> list[memoryview]:
        """`head`, and then all pieces with their padding."""
        found = [memoryview(head)]
        end = len(head)
        for pieces, size in zip(self._pieces, self.sizes(), strict=True):
            padding = bytes(aligned(end) - end)
            found += [memoryview(padding), *pieces]
            end = aligned(end) + size
        return found

    @classmethod
    def of(cls, memory: memoryview, start: int, sizes: Any) -> Buffers:
        """The buffers that follow each other from `start` on. `sizes` is not trusted."""
        buffers = cls()
        for index, size in enumerate(sizes):
            if type(size) is not int or not 0 <= size <= len(memory) - start:
                raise ValueError(
                    f"buffer {index} of {size!r} bytes does not fit in the object ({len(memory)} "
                    "bytes)"
                )
            buffers._unused[index] = memory[start : start + size]
            start = aligned(start + size)
        return buffers

    def take(self, index: Any) -> memoryview:
        """A buffer for reading only. A second use raises, because a small object could otherwise
        cause many copies.
        """
        return self._pop(index).toreadonly()

    def share(self, index: Any, convert: Callable[[memoryview], Any]) -> Any:
        """The result of `convert` for a buffer, which may be writable. All uses get the same
        result.
        """
        if index not in self._shared:
            self._shared[index] = convert(self._pop(index))
        return self._shared[index]

    def _pop(self, index: Any) -> memoryview:
        if index not in self._unused:
            raise ValueError(f"buffer {index!r} is missing or used twice")
        return self._unused.pop(index)
