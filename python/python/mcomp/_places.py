"""Places in the memory, as programs name them."""

from __future__ import annotations

import operator
from collections.abc import Callable

from mcomp._core import Allocation
from mcomp._errors import make

Place = int | str | Allocation | tuple[str | Allocation, int]
"""An address, an allocation or its name, or one of these two with an offset in bytes."""


def locate(find: Callable[[str], Allocation], place: Place, length: int | None) -> tuple[int, int]:
    """The address and the length of bytes at a place. Without `length`, they end with the allocation."""
    if not isinstance(place, (str, tuple, Allocation)):
        if length is None:
            raise make("usage", f"an address has no end: give the number of bytes to use at {place}")
        return operator.index(place), length
    whole, offset = place if isinstance(place, tuple) else (place, 0)
    allocation = find(whole) if isinstance(whole, str) else whole
    length = allocation.size - offset if length is None else length
    if min(offset, length) < 0 or offset + length > allocation.size:
        text = f"bytes {offset} to {offset + length} are outside {whole!r}, which has {allocation.size} bytes"
        raise make("out_of_range", text)
    return allocation.addr + offset, length
