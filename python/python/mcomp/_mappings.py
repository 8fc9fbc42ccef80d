"""The mappings of this process. Each stays mapped while its object exists, also after a fork.

NumPy compares pointers to detect an overlap of two arrays, and one address has one protection. So all arrays of an
allocation share one mapping, which is read-only until one of them is mapped for writing. *Readers* are the exception: arrays
that were attached with mode "r". They share a second mapping, which always stays read-only.
"""

from __future__ import annotations

import sys
import warnings
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

from mcomp import _core, _display
from mcomp._errors import CacheWarning, Error, MapError, OverlapWarning, make

_Key = tuple[str, int, int | None, bool]
"""The name of the cluster, the generation, the fencing token, and whether the arrays are readers."""

_all: weakref.WeakValueDictionary[int, _core.Mapping] = weakref.WeakValueDictionary()
"""All mappings, by their `id`."""

_shared: weakref.WeakValueDictionary[_Key, _core.Mapping] = weakref.WeakValueDictionary()
"""The mappings of arrays."""


def sync(memory: Any) -> None:
    """Waits until the servers have all earlier stores to a mapping. `memory` is a mapped array or buffer, or a part of it.

    The call waits through an outage, and Ctrl-C ends it. Raises `MapError` if the mapping has ended.
    """
    mapping = _mapping_of(memory)
    if mapping is not None:
        mapping.sync()


@contextmanager
def pin(memory: Any) -> Iterator[None]:
    """Keeps a contiguous part of a writable mapping with this process, so that system calls in the `with` block can use it.

    Others that need its pages wait meanwhile. A pin lasts 1.5 s, or two fifths of `mapping.lease` if that is less. The end
    of a longer block raises `MapError`: repeat the input or output then, with fewer bytes.
    """
    mapping = _mapping_of(memory)
    if mapping is None:
        yield
        return
    pinned = mapping.pin(memory)
    try:
        yield
        pinned.unpin()
    finally:
        with suppress(MapError):
            pinned.unpin()


def new(handle: _core.Cluster, name: str, is_read_only: bool = False, uses_all: bool = True) -> _core.Mapping:
    """Maps the allocation of a handle. `name` is for warnings, and `uses_all` is false if only some rows are needed."""
    mapping = handle.map(is_read_only)
    _all[id(mapping)] = mapping
    if uses_all and (cache := mapping.exceeded_cache) is not None:
        sizes = f"{name!r} has {_display.size(handle.size)}, and the cache of this machine {_display.size(cache)}"
        _warn(CacheWarning(f"{sizes}, so each pass fetches pages again: work on one part at a time, or see mapping.cache"))
    return mapping


def shared(
    handle: _core.Cluster, allocation: _core.Allocation, *, is_reader: bool, is_read_only: bool, uses_all: bool = True
) -> _core.Mapping:
    """Like `new`, but returns the mapping of other arrays if there is one."""
    memory, name = (handle.name, allocation.generation, handle.fence), allocation.name or ""
    key = *memory, is_reader
    mapping = _existing(handle, key) or _shared.setdefault(key, new(handle, name, is_read_only, uses_all))
    if not is_read_only:
        mapping.allow_stores()
    other = _shared.get((*memory, not is_reader))
    if other is not None and not (mapping.is_read_only and other.is_read_only):
        facts = f"{name!r} is mapped for writing, and at another address for attach(mode='r')"
        _warn(OverlapWarning(f"{facts}: NumPy sees no overlap, so copy() a source that overlaps its target"))
    return mapping


def renew_after_fork() -> None:
    """Makes all mappings accessible in the child of a fork."""
    for mapping in _living():
        try:
            mapping.after_fork()
        except Error as error:
            print(f"mcomp: mapped memory is not available in this process: {error}", file=sys.stderr)
            _shared.clear()


def _existing(handle: _core.Cluster, key: _Key) -> _core.Mapping | None:
    """The shared mapping, unless it has ended."""
    mapping = _shared.get(key)
    if mapping is None:
        return None
    # A mapping outlives its allocation, and a read does not.
    handle.read(0, 1)
    try:
        mapping.sync()
    except MapError:
        _shared.pop(key, None)
        return None
    return mapping


def _living() -> Iterator[_core.Mapping]:
    """All mappings. Other threads may add further ones meanwhile."""
    return (mapping for reference in _all.valuerefs() if (mapping := reference()) is not None)


def _mapping_of(memory: Any) -> _core.Mapping | None:
    """The mapping in which a buffer lies; None for a buffer without bytes."""
    address = _core.address_of(memory)
    if address is None:
        return None
    for mapping in _living():
        if mapping.contains(address):
            return mapping
    raise make("usage", f"this {type(memory).__name__} is private memory: pass a part of map() or mapped()")


def _warn(warning: Warning) -> None:
    """Warns at the line of the program that has called this package."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in ("mcomp", "contextlib"):
        frame, level = frame.f_back, level + 1
    warnings.warn(warning, stacklevel=level)
