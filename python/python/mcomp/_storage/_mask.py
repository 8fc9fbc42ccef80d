"""`PackedMask`, which finds the positions of a large boolean mask one range at a time.

`numpy.nonzero` needs 8 bytes for each selected position and dimension, which is often several times
the size of the indexed array. We keep one bit for each element of the mask instead.
"""

from __future__ import annotations

import bisect
from typing import Any

import numpy as np
from numpy.typing import NDArray

MAX_POSITIONS = 1 << 18
"""The most positions of a `PackedMask` that a transfer expands at a time."""

_CHUNK_ELEMENTS = 1 << 16


def is_worth_packing(mask: NDArray[Any]) -> bool:
    """Return whether a mask selects so much that its positions would be larger than itself."""
    if mask.size <= MAX_POSITIONS:
        return False
    count = int(np.count_nonzero(mask))
    return count > MAX_POSITIONS and 8 * mask.ndim * count > mask.size


class PackedMask:
    """A private copy of a mask, so it stays the same if an assignment overwrites the original."""

    def __init__(self, mask: NDArray[Any], strides: tuple[int, ...]) -> None:
        """Pack a mask for axes with these strides."""
        self._shape = mask.shape
        self._strides = strides
        # For each chunk of the flattened mask: the index of its first element, its bits, and how
        # many positions the earlier chunks select.
        self._starts: list[int] = []
        self._bits: list[NDArray[np.uint8]] = []
        self._ranks: list[int] = []
        self.count = 0
        start = 0
        chunk: Any
        # Unlike `ravel`, this does not copy the whole mask if it is transposed or broadcast.
        flags: Any = ["external_loop", "buffered"]
        for chunk in np.nditer(mask, flags, order="C", buffersize=_CHUNK_ELEMENTS):
            bits = np.packbits(chunk)
            self._starts.append(start)
            self._bits.append(bits)
            self._ranks.append(self.count)
            # We count in our copy, because another process might be changing a mapped mask.
            self.count += int(np.count_nonzero(np.unpackbits(bits)))
            start += len(chunk)

    def positions(self, ranks: range) -> NDArray[np.int64]:
        """Locate consecutive selected elements, where rank 0 is the first one in C order.

        The result is each element's dot product with the strides.
        """
        flat = np.empty(len(ranks), np.int64)
        chunk = bisect.bisect(self._ranks, ranks.start) - 1
        done = 0
        while done < len(flat):
            found = np.flatnonzero(np.unpackbits(self._bits[chunk]).view(bool))
            skipped = ranks.start + done - self._ranks[chunk]
            found = found[skipped : skipped + len(flat) - done]
            flat[done : done + len(found)] = found + self._starts[chunk]
            done += len(found)
            chunk += 1
        # We start as if the axes were contiguous. For each axis that isn't, we then add its gap
        # once for each step along it. That is much faster than `numpy.unravel_index`.
        positions = flat * self._strides[-1]
        inner = 1
        for axis in reversed(range(len(self._shape) - 1)):
            inner *= self._shape[axis + 1]
            gap = self._strides[axis] - self._shape[axis + 1] * self._strides[axis + 1]
            if gap != 0:
                positions += flat // inner * gap
        return positions
