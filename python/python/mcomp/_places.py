"""Resolving *places*, the ways in which callers can refer to raw bytes.

A name or an allocation resolves to a handle, a native client whose requests are confined to that
allocation. A plain address is passed on without any such check.
"""

from __future__ import annotations

import operator
import time
import weakref
from collections.abc import Callable
from typing import TypeVar

from mcomp import _core
from mcomp._client import report_change
from mcomp._core import Allocation
from mcomp._errors import Error, make

Place = int | str | Allocation | tuple[str | Allocation, int]
"""An address, an allocation, a name, or a pair of an allocation or name and a byte offset."""

_T = TypeVar("_T")

_MAX_HANDLES = 256
_POLL = 0.05

_handles: weakref.WeakKeyDictionary[_core.Cluster, dict[tuple[object, ...], _core.Cluster]] = (
    weakref.WeakKeyDictionary()
)
"""Each client's recently used allocation handles.

We cache them because the first use of a new handle costs an extra request.
"""

_found: weakref.WeakKeyDictionary[_core.Cluster, dict[int, Allocation]] = (
    weakref.WeakKeyDictionary()
)
"""Each client's recent results of `find_again`, by generation."""


def find(core: _core.Cluster, name: str, wait: float = 0) -> Allocation:
    """Look up an allocation by name, polling for up to `wait` seconds if it does not exist yet."""
    found = poll(core.find, name, wait)
    if found is None:
        raise no_such_name(name)
    return found


def find_again(core: _core.Cluster, addr: int, generation: int, name: str) -> Allocation | None:
    """Return the allocation that a pickle refers to, or None if we find that it has ended.

    Every task unpickles its arguments, and a lookup involves the Raft leader and most voters, so we
    remember the result. It can outlive its allocation, just like an array that a program keeps.
    That is safe because generations are never reused, and the servers check them in each request.
    """
    recent = _found.setdefault(core, {})
    allocation = recent.get(generation)
    # A different name means that the allocation was renamed, or that it was a draft, whose labels
    # change when it is published.
    if allocation is not None and allocation.name == name:
        return allocation
    allocation = core.find_at(addr)
    if allocation is None or allocation.generation != generation:
        return None
    if len(recent) >= _MAX_HANDLES:
        recent.clear()
    recent[generation] = allocation
    return allocation


def poll(look_up: Callable[[str], _T | None], name: str, wait: float) -> _T | None:
    """Call `look_up` until it finds the name. Returns None if `wait` seconds pass first."""
    deadline = time.monotonic() + wait
    while True:
        found = look_up(name)
        if found is not None or time.monotonic() >= deadline:
            break
        time.sleep(_POLL)
    # A caller waits for a name to learn that another process has finished its writes.
    if wait > 0:
        report_change()
    return found


def no_such_name(name: str) -> Error:
    """Build the error for a name that does not exist."""
    return make("not_found", f"nothing is named {name!r}: use ls() to list the names")


def locate(
    core: _core.Cluster,
    place: Place,
    length: int | None,
    find: Callable[[_core.Cluster, str], Allocation] = find,
) -> tuple[_core.Cluster, int, int]:
    """Resolve a place to a client or handle, an address relative to it, and a length in bytes.

    If `length` is None, the range extends to the end of the allocation.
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
    """Return a client confined to one allocation. It inherits any fencing token from `core`."""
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
    """Clear our caches after a reconnect, which invalidates the existing handles."""
    _found.clear()
    _handles.clear()
