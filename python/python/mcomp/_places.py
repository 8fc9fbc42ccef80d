"""Places in the memory, as programs name them.

A name or an allocation leads to a handle, whose requests stay in that allocation. A plain address
is not checked.
"""

from __future__ import annotations

import operator
import time
import weakref
from collections.abc import Callable

from mcomp import _core
from mcomp._core import Allocation
from mcomp._errors import make

Place = int | str | Allocation | tuple[str | Allocation, int]
"""An address, an allocation or its name, or one of these two with an offset in bytes."""

_MAX_HANDLES = 256
_POLL = 0.05

_handles: weakref.WeakKeyDictionary[_core.Cluster, dict[tuple[object, ...], _core.Cluster]] = (
    weakref.WeakKeyDictionary()
)
"""Recent handles of each client. They are kept because the first call of a handle needs an
additional request.
"""


def find(core: _core.Cluster, name: str, wait: float = 0) -> Allocation:
    """The allocation that has the name, or gets it within `wait` seconds."""
    deadline = time.monotonic() + wait
    while True:
        found = core.find(name)
        if found is not None:
            return found
        if time.monotonic() >= deadline:
            raise make("not_found", f"nothing is named {name!r}: use ls() to list the names")
        time.sleep(_POLL)


def locate(
    core: _core.Cluster,
    place: Place,
    length: int | None,
    find: Callable[[_core.Cluster, str], Allocation] = find,
) -> tuple[_core.Cluster, int, int]:
    """The handle for bytes at a place, their address in it, and their length. By default, they end
    with the allocation.
    """
    if not isinstance(place, (str, tuple, Allocation)):
        if length is None:
            raise make("usage", f"no length given for address {place}: pass the number of bytes")
        return core, operator.index(place), length
    whole, offset = place if isinstance(place, tuple) else (place, 0)
    offset = operator.index(offset)
    allocation = find(core, whole) if isinstance(whole, str) else whole
    length = allocation.size - offset if length is None else operator.index(length)
    if min(offset, length) < 0 or offset + length > allocation.size:
        text = (
            f"bytes {offset} to {offset + length} are outside {whole!r}, "
            f"which has {allocation.size} bytes"
        )
        raise make("out_of_range", text)
    return handle_of(core, allocation), offset, length


def handle_of(core: _core.Cluster, allocation: Allocation) -> _core.Cluster:
    """A handle of the allocation, with the fencing token of `core`."""
    recent = _handles.get(core)
    if recent is None:
        recent = _handles.setdefault(core, {})
    key = allocation.generation, allocation.size, allocation.name
    handle = recent.get(key)
    if handle is None:
        if len(recent) >= _MAX_HANDLES:
            recent.clear()
        handle = core.open(allocation)
        recent[key] = handle
    return handle


def forget_handles() -> None:
    """Drops the recent handles, because a reconnect has ended them."""
    _handles.clear()
