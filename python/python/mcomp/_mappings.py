"""The mappings of this process. Each stays mapped while its object exists, also after a fork.

NumPy compares pointers to detect an overlap of two arrays, and one address has one protection. So
all arrays of an allocation share one mapping, which is read-only until one of them is mapped for
writing. *Readers* are the exception: arrays that were attached with mode "r". They share a second
mapping, which always stays read-only.

A shard is a view of that mapping too. If the whole array cannot be mapped, the shard gets a mapping
of its own bytes. So local rows need no other server, no pager and no userfaultfd.
"""

from __future__ import annotations

import sys
import warnings
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, NamedTuple

from mcomp import _core, _display
from mcomp._errors import CacheWarning, Error, MapError, OverlapWarning, make


class _Key(NamedTuple):
    """Identifies a mapping of arrays. `memory` is the name of the cluster, the generation and the
    fencing token.
    """

    memory: tuple[str, int, int | None]
    is_reader: bool
    bytes: range

    def overlaps(self, other: _Key) -> bool:
        """Whether another mapping has some of the same bytes."""
        is_disjoint = self.bytes.stop <= other.bytes.start or other.bytes.stop <= self.bytes.start
        return self != other and self.memory == other.memory and not is_disjoint


_all: weakref.WeakValueDictionary[int, _core.Mapping] = weakref.WeakValueDictionary()
"""All mappings, by their `id`."""

_shared: weakref.WeakValueDictionary[_Key, _core.Mapping] = weakref.WeakValueDictionary()
"""The mappings of whole arrays."""

_partial: weakref.WeakValueDictionary[_Key, _core.Mapping] = weakref.WeakValueDictionary()
"""The mappings of shards whose array could not be mapped."""


def sync(memory: Any) -> None:
    """Waits until the servers have all earlier stores to a mapping. `memory` is a mapped array or
    buffer, or a part of it.

    The call waits through an outage, and Ctrl-C ends it. Raises `MapError` if the mapping has
    ended.
    """
    mapping = _mapping_of(memory)
    if mapping is not None:
        mapping.sync()


@contextmanager
def pin(memory: Any) -> Iterator[None]:
    """Keeps a contiguous part of a writable mapping with this process, so that system calls in the
    `with` block can use it.

    Others that need its pages wait meanwhile. A pin lasts 1.5 s, or two fifths of `mapping.lease`
    if that is less. The end of a longer block raises `MapError`: repeat the input or output then,
    with fewer bytes.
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


def new(handle: _core.Cluster, name: str, is_read_only: bool = False) -> _core.Mapping:
    """Maps the allocation of a handle. `name` is for warnings."""
    mapping = _register(handle.map(is_read_only))
    cache = mapping.exceeded_cache
    if cache is not None:
        sizes = (
            f"{name!r} ({_display.size(handle.size)}) is larger than this machine's cache "
            f"({_display.size(cache)})"
        )
        _warn(
            CacheWarning(
                f"{sizes}, so each pass fetches pages again: "
                "work on one part at a time, or raise mapping.cache"
            )
        )
    return mapping


def shared(
    handle: _core.Cluster,
    allocation: _core.Allocation,
    used: range,
    *,
    is_reader: bool,
    is_read_only: bool,
    prefetch: bool,
) -> memoryview:
    """The `used` bytes of an allocation, in the mapping of other arrays if there is one."""
    name = allocation.name or ""
    own = _Key((handle.name, allocation.generation, handle.fence), is_reader, used)
    whole = own._replace(bytes=range(allocation.size))
    key = own if own in _partial else whole
    try:
        mapping = _existing(handle, key, used)
        if mapping is None:
            mapping = _new_shared(handle, key, used, name, is_read_only)
    except Error as error:
        if key == own or error.kind not in ("map", "timeout", "unavailable"):
            raise
        key = own
        mapping = _new_shared(handle, own, used, name, is_read_only)
    if not is_read_only:
        mapping.allow_stores()
    _warn_of_overlap(mapping, key, whole, name)
    start = used.start - key.bytes.start
    end = used.stop - key.bytes.start
    if prefetch:
        mapping.prefetch(start, end)
    memory = memoryview(mapping)[start:end]
    return memory.toreadonly() if is_read_only else memory


def renew_after_fork() -> None:
    """Makes all mappings accessible in the child of a fork."""
    for mapping in _living():
        try:
            mapping.after_fork()
        except Error as error:
            print(
                f"mcomp: mapped memory is not available in this process: {error}", file=sys.stderr
            )
            _shared.clear()
            _partial.clear()


def _register(mapping: _core.Mapping) -> _core.Mapping:
    _all[id(mapping)] = mapping
    return mapping


def _new_shared(
    handle: _core.Cluster, key: _Key, used: range, name: str, is_read_only: bool
) -> _core.Mapping:
    """Returns the mapping of another thread if that was faster."""
    if len(key.bytes) < handle.size:
        mapping = _register(handle.map(is_read_only, used.start, len(used)))
        return _partial.setdefault(key, mapping)
    if used == key.bytes:
        mapping = new(handle, name, is_read_only)
    else:
        # A shard touches only part of the mapping, so the cache warning of `new` would mislead.
        mapping = _register(handle.map(is_read_only))
    return _shared.setdefault(key, mapping)


def _existing(handle: _core.Cluster, key: _Key, used: range) -> _core.Mapping | None:
    """The shared mapping, unless it has ended."""
    mappings = _partial if len(key.bytes) < handle.size else _shared
    mapping = mappings.get(key)
    if mapping is None:
        return None
    # A mapping outlives its allocation, and a read does not.
    handle.read(used.start, 1)
    try:
        mapping.sync()
    except MapError:
        mappings.pop(key, None)
        return None
    return mapping


def _warn_of_overlap(mapping: _core.Mapping, key: _Key, whole: _Key, name: str) -> None:
    """Warns if some of the bytes have a second address, and one of the two is writable."""
    others = [whole._replace(is_reader=is_reader) for is_reader in (False, True)]
    others += [reference.key for reference in _partial.valuerefs()]
    for other_key in others:
        if not key.overlaps(other_key):
            continue
        other = _shared.get(other_key) or _partial.get(other_key)
        if other is not None and not (mapping.is_read_only and other.is_read_only):
            cause = "attach(mode='r')" if other_key.is_reader != key.is_reader else "a shard"
            facts = (
                f"{name!r} is mapped at two addresses because of {cause}, "
                "and at least one is writable"
            )
            _warn(
                OverlapWarning(
                    f"{facts}: NumPy cannot detect overlaps between them, "
                    "so copy() a source that overlaps its target"
                )
            )
            return


def _living() -> Iterator[_core.Mapping]:
    """All mappings. Other threads may add further ones meanwhile."""
    for reference in _all.valuerefs():
        mapping = reference()
        if mapping is not None:
            yield mapping


def _mapping_of(memory: Any) -> _core.Mapping | None:
    """The mapping in which a buffer lies; None for a buffer without bytes."""
    address = _core.address_of(memory)
    if address is None:
        return None
    for mapping in _living():
        if mapping.contains(address):
            return mapping
    raise make(
        "usage",
        f"this {type(memory).__name__} is private memory: "
        "pass the result of map() or mapped(), or a view of it",
    )


def _warn(warning: Warning) -> None:
    """Warns at the line of the program that has called this package."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in (
        "mcomp",
        "contextlib",
    ):
        frame = frame.f_back
        level += 1
    warnings.warn(warning, stacklevel=level)
