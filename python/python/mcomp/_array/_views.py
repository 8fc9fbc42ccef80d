"""Makes a read's copy read-only where NumPy would have returned a view.

A program expects a store to ``a[i]`` to reach the array, so a store to our copy must raise. The
exception is ``a[i] += x``, where Python changes the copy and then assigns it to ``a[i]``.

`__getitem__` isn't told that this assignment will follow, so we look at its caller's bytecode. An
augmented assignment needs the container and the index twice, and duplicates them just before the
read::

    COPY 2; COPY 2; BINARY_SUBSCR            # a[i] += x; since Python 3.14, BINARY_OP
    COPY 3; COPY 3; COPY 3; BINARY_SLICE     # a[i:j] += x, since Python 3.12

If a later Python compiles it differently, the statement raises, but no write is lost.
"""

from __future__ import annotations

import functools
import sys
from opcode import opmap
from typing import Any

from numpy.typing import NDArray

from mcomp._storage._storage import read_only

_CACHE = opmap["CACHE"]
_READS = {opmap.get(name) for name in ("BINARY_SUBSCR", "BINARY_SLICE", "BINARY_OP")}
_DUPLICATIONS = tuple(bytes([opmap["COPY"], operands] * operands) for operands in (2, 3))


def protect(copy: NDArray[Any]) -> None:
    """Make `copy` read-only, unless Python will write it back. Call this from `__getitem__`."""
    try:
        caller = sys._getframe(2)
    except ValueError:
        # Native code has called `__getitem__`, in a thread without Python frames.
        read_only(copy)
        return
    if not _is_update(caller.f_code.co_code, caller.f_lasti):
        read_only(copy)


@functools.lru_cache(1024)
def _is_update(bytecode: bytes, offset: int) -> bool:
    """Return whether the instruction at `offset` is the read of an augmented assignment."""
    # Once Python has specialized the instruction, the offset can point into its inline cache.
    while bytecode[offset] == _CACHE:
        offset -= 2
    return bytecode.endswith(_DUPLICATIONS, 0, offset) and bytecode[offset] in _READS
