"""The buffers of a stored object, which hold the raw bytes of its arrays, tensors and tables.

See `_codec` for the format.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Leaf = dict[str, Any]
"""The JSON description of a value whose bytes are stored in a buffer, such as an array."""

_ALIGNMENT = 64


class UnsupportedError(TypeError):
    """The value cannot be stored exactly in our format, so it needs a pickle.

    `path` locates the offending value within the object in Python's syntax, such as "['a'][0]".
    Each container prepends its own key as the error propagates.
    """

    def __init__(self, message: str, path: str = "") -> None:
        super().__init__(message)
        self.path = path


class NeedsPickleError(UnsupportedError):
    """Only a pickle keeps all of the value, so we advise that before the `alternative`."""

    def __init__(self, problem: str, alternative: str, path: str = "") -> None:
        super().__init__(problem, path)
        self.alternative = alternative


class UnpicklableError(UnsupportedError):
    """A pickle would fail too, or lose a part of the value, so we don't advise one."""


class MissingDataError(UnsupportedError, ValueError):
    """The value has lost its contents, so a pickle could not store it either."""


def aligned(offset: int) -> int:
    """Round an offset up to the next position at which a buffer can start."""
    return offset + -offset % _ALIGNMENT


class Buffers:
    """The numbered buffers that hold the raw bytes of one stored object's arrays and tables.

    An encoder collects them with `add`, without copying. A decoder finds them with `of`, and then
    claims each one through `take` or `share`.
    """

    def __init__(self) -> None:
        self._pieces: list[list[memoryview]] = []
        self._unused: dict[int, memoryview] = {}
        self._shared: dict[int, Any] = {}

    def add(self, *pieces: Any) -> int:
        """Add a buffer made by concatenating contiguous pieces, and return its index."""
        views = [memoryview(piece) for piece in pieces]
        self._pieces.append([view.cast("B") for view in views if view.nbytes > 0])
        return len(self._pieces) - 1

    def sizes(self) -> list[int]:
        """Return the size of each buffer in bytes."""
        return [sum(map(len, pieces)) for pieces in self._pieces]

    def behind(self, head: bytes) -> list[memoryview]:
        """Return `head` followed by every buffer's pieces, with padding to align each buffer."""
        found = [memoryview(head)]
        end = len(head)
        for pieces, size in zip(self._pieces, self.sizes(), strict=True):
            padding = bytes(aligned(end) - end)
            found += [memoryview(padding), *pieces]
            end = aligned(end) + size
        return found

    @classmethod
    def of(cls, memory: memoryview, start: int, sizes: Any) -> Buffers:
        """Locate consecutive buffers in `memory`, beginning at `start`. `sizes` is untrusted."""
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
        """Claim a buffer as a view, which is writable if the object's memory is.

        A second claim raises, because otherwise a small forged object could make us copy the same
        buffer any number of times.
        """
        if index not in self._unused:
            raise ValueError(f"buffer {index!r} is missing or used twice")
        return self._unused.pop(index)

    def share(self, index: Any, convert: Callable[[memoryview], Any]) -> Any:
        """Claim a buffer that several tensors can share, and return ``convert(buffer)``.

        `convert` runs only once per buffer.
        """
        if index not in self._shared:
            self._shared[index] = convert(self.take(index))
        return self._shared[index]
