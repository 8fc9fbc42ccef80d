"""The registry of this process's mappings of cluster memory.

Memory stays mapped for as long as its Python object exists, including in the child of a fork.

NumPy detects overlapping arrays by comparing pointers, so all arrays of an allocation should share
one mapping. But an address has only one protection, so that mapping is read-only until the first
array is mapped for writing, and writable for all of them afterwards.

A shard normally uses the mapping of its whole array too. If the whole array cannot be mapped, we
map just the shard's bytes. Local rows are therefore usable without the other servers, a pager or
userfaultfd. While such a mapping exists, we refuse another one of the same bytes, unless both are
read-only.
"""

from __future__ import annotations

import gc
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from mcomp import _core, _display, _pickles, _tasks
from mcomp._client import report_change
from mcomp._errors import CacheWarning, Error, MapError, make, warn
from mcomp._libraries import torch_internals


class _Key(NamedTuple):
    """Identifies a mapping that arrays share.

    `memory` consists of the cluster's name, the allocation's generation (its unique ID), and the
    fencing token if it was attached under a lock. Such an array can't be mapped, and the token
    keeps it from finding another array's mapping. `bytes` is the mapped range within the
    allocation.
    """

    memory: tuple[str, int, int | None]
    bytes: range

    def covers(self, other: _Key) -> bool:
        """Return whether this mapping includes all bytes of `other`."""
        is_inside = self.bytes.start <= other.bytes.start and other.bytes.stop <= self.bytes.stop
        return self.memory == other.memory and is_inside

    def overlaps(self, other: _Key) -> bool:
        """Return whether `other` is a different mapping that covers some of the same bytes."""
        is_disjoint = self.bytes.stop <= other.bytes.start or other.bytes.stop <= self.bytes.start
        return self != other and self.memory == other.memory and not is_disjoint


_all: weakref.WeakValueDictionary[int, _core.Mapping] = weakref.WeakValueDictionary()
"""Every live mapping, by its `id()`."""

_shared: weakref.WeakValueDictionary[_Key, _core.Mapping] = weakref.WeakValueDictionary()
"""The mappings that cover a whole allocation."""

_partial: weakref.WeakValueDictionary[_Key, _core.Mapping] = weakref.WeakValueDictionary()
"""The mappings that cover just a shard, because the whole array could not be mapped."""

_copies: set[range] = set()
"""The addresses of each mapped copy whose `with` block is still running."""


@dataclass
class _Lingering:
    """A reference that keeps memory mapped until `deadline`, a time of `time.monotonic`."""

    memory: memoryview
    deadline: float = 0


_LINGER_SECONDS = 3

_lingering: dict[int, _Lingering] = {}
"""The mappings that were recently passed to `linger`, by their `id()`."""


def sync(memory: Any) -> None:
    """Block until all earlier stores to a mapping have reached the servers.

    During an outage, the call keeps waiting. Ctrl-C interrupts it.

    Parameters
    ----------
    memory : ndarray or memoryview
        A mapped array, the buffer of a `mcomp.shared_memory.SharedMemory`, or a view of either. The
        whole mapping is flushed, not only this view.

    Raises
    ------
    ValueError
        If `memory` is private memory, such as a copy of a mapped array.
    mcomp.errors.MapError
        If the mapping is no longer valid, for example after a restore.

    Examples
    --------
    >>> memory = mcomp.create("grid", 3).mapped()
    >>> memory[0] = 1
    >>> mcomp.sync(memory)
    """
    memory = _pickles.unwrap(memory)
    mapping = _mapping_of(memory)
    if mapping is not None:
        if _is_writable(memory):
            _tasks.note_write("a mapping")
        mapping.sync()


@contextmanager
def pin(memory: Any) -> Iterator[None]:
    """Keep mapped pages resident during a `with` block, so that system calls can use them.

    Without a pin, a system call on mapped memory can fail with EFAULT. Anyone else who needs the
    pinned pages has to wait, so a pin expires after 1.5 seconds, or after two fifths of the
    ``mapping.lease`` setting if that is shorter. ``O_DIRECT`` and io_uring always need a pin.

    Parameters
    ----------
    memory : ndarray or memoryview
        A contiguous part of a writable mapping.

    Raises
    ------
    ValueError
        If `memory` is private memory, or is an ndarray that is not contiguous.
    mcomp.errors.MapError
        On leaving the `with` block, if the pin has expired. Repeat the I/O with fewer bytes.

    Examples
    --------
    >>> row = mcomp.create("grid", (4, 512), "u1").mapped()[2]
    >>> with open("/dev/zero", "rb", buffering=0) as file, mcomp.pin(row):
    ...     file.readinto(row)
    ...
    512
    """
    memory = _pickles.unwrap(memory)
    mapping = _mapping_of(memory)
    if mapping is None:
        yield
        return
    pinned = mapping.pin(memory)
    try:
        yield
        pinned.unpin()
    finally:
        # If the `with` block raised, unpin without hiding its exception. Otherwise we have already
        # unpinned, and this is a no-op.
        with suppress(MapError):
            pinned.unpin()


def new(handle: _core.Cluster, name: str, is_read_only: bool = False) -> _core.Mapping:
    """Map a handle's whole allocation anew, rather than reusing an existing mapping.

    Warns if the allocation's remote pages do not fit in this machine's cache. `name` is the
    allocation's name, for that warning.
    """
    mapping = _register(handle.map(is_read_only))
    cache = mapping.exceeded_cache
    if cache is not None:
        sizes = (
            f"{name!r} ({_display.size(handle.size)}) is larger than this machine's cache "
            f"({_display.size(cache)})"
        )
        warn(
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
    is_read_only: bool,
    prefetch: bool,
) -> memoryview:
    """Map the byte range `used` of an allocation, reusing an existing mapping if possible."""
    name = allocation.name or ""
    own = _Key((handle.name, allocation.generation, handle.fence), used)
    whole = own._replace(bytes=range(allocation.size))
    key = next((key for key in _partial_keys() if key.covers(own)), whole)
    try:
        mapping = _find_or_map(handle, key, used, name, is_read_only)
    except Error as error:
        if key == own or error.kind not in ("map", "timeout", "unavailable"):
            raise
        key = own
        mapping = _find_or_map(handle, own, used, name, is_read_only)
    if not is_read_only:
        mapping.allow_stores()
        report_change()
    start = used.start - key.bytes.start
    end = used.stop - key.bytes.start
    if prefetch:
        mapping.prefetch(start, end)
    memory = memoryview(mapping)[start:end]
    return memory.toreadonly() if is_read_only else memory


@contextmanager
def track_copy(memory: _core.MappedCopy) -> Iterator[None]:
    """Keep PyTorch from moving tensors out of a mapped copy, whose stores we would then miss."""
    start = _core.address_of(memory) or 0
    addresses = range(start, start + memoryview(memory).nbytes)
    _copies.add(addresses)
    torch_internals.forbid_moves(_is_mapped)
    try:
        yield
    finally:
        _copies.discard(addresses)


def keep_after_end(core: _core.Cluster) -> None:
    """Let the local pages of our mappings become private memory when a cluster ends.

    Call `settle_mappings` once it has ended.
    """
    stop_lingering()
    # An error only concerns pages that another machine hasn't returned. Those are revoked, with a
    # message, and must not keep the cluster from ending.
    with suppress(Error):
        core.keep_mappings()


def might_map(address: int, generation: int) -> bool:
    """Return whether an address in mapped memory might belong to the allocation `generation`."""
    return not any(mapping.contains(address) for mapping in _of_other_allocations(generation))


def has_writable() -> bool:
    """Return whether this process has any writable mapping."""
    return any(not mapping.is_read_only for mapping in _living())


def might_store(generation: int) -> bool:
    """Return whether this process might have a writable mapping of the allocation `generation`."""
    others = set(map(id, _of_other_allocations(generation)))
    return any(not mapping.is_read_only and id(mapping) not in others for mapping in _living())


def linger(memory: memoryview) -> None:
    """Keep a result of `shared` mapped for a few seconds, so that its next user has no page faults.

    We can't keep it forever, because a mapping prevents the reuse of a removed array's memory.
    """
    key = id(memory.obj)
    new = _Lingering(memory)
    entry = _lingering.setdefault(key, new)
    entry.deadline = time.monotonic() + _LINGER_SECONDS
    if entry is new:
        threading.Thread(target=_expire, args=(key,), name="mcomp-unmap", daemon=True).start()


def _expire(key: int) -> None:
    # We hold no reference to the entry while we sleep, so that `stop_lingering` unmaps at once.
    while (seconds := getattr(_lingering.get(key), "deadline", 0) - time.monotonic()) > 0:
        time.sleep(seconds)
    _lingering.pop(key, None)


def stop_lingering() -> None:
    """Unmap all memory that only `linger` keeps mapped."""
    _lingering.clear()


def renew_after_fork() -> None:
    """Re-establish every mapping in the child of a fork, at the same addresses."""
    for mapping in _living():
        try:
            mapping.after_fork()
        except Error as error:
            print(
                f"mcomp: mapped memory is not available in this process: {error}", file=sys.stderr
            )
            _shared.clear()
            _partial.clear()
    # The threads that would end the lingering don't exist in the child.
    stop_lingering()


def _register(mapping: _core.Mapping) -> _core.Mapping:
    _all[id(mapping)] = mapping
    torch_internals.forbid_moves(_is_mapped)
    report_change()
    return mapping


def _is_mapped(address: int) -> bool:
    """Return whether an address lies in a mapping that is still shared, or in a mapped copy."""
    is_in_copy = any(address in addresses for addresses in _copies.copy())
    return is_in_copy or any(each.contains(address) and not each.is_private for each in _living())


def _find_or_map(
    handle: _core.Cluster, key: _Key, used: range, name: str, is_read_only: bool
) -> _core.Mapping:
    """Return the mapping for `key`, unless it would hide overlapping operands from NumPy."""
    mapping = _existing(handle, key, used)
    whole = key._replace(bytes=range(handle.size))
    if _is_aliased(key, whole, is_read_only):
        # The program might no longer use the other mapping.
        stop_lingering()
        gc.collect()
        if _is_aliased(key, whole, is_read_only):
            raise make(
                "map",
                f"some rows of {name!r} are already mapped at another address, where NumPy cannot "
                "detect overlaps with them: delete the views of that earlier mapping first",
            )
    return mapping or _new_shared(handle, key, used, name, is_read_only)


def _is_aliased(key: _Key, whole: _Key, is_read_only: bool) -> bool:
    """Return whether some of these bytes are also mapped elsewhere, and either side is writable."""
    for other_key in filter(key.overlaps, [whole, *_partial_keys()]):
        other = _shared.get(other_key) or _partial.get(other_key)
        if other is not None and not (is_read_only and other.is_read_only):
            return True
    return False


def _partial_keys() -> list[_Key]:
    """Return the keys of `_partial`. Other threads can safely add mappings meanwhile."""
    return [reference.key for reference in _partial.valuerefs()]


def _new_shared(
    handle: _core.Cluster, key: _Key, used: range, name: str, is_read_only: bool
) -> _core.Mapping:
    """Create and register a mapping. If another thread won the race, return its mapping."""
    if len(key.bytes) < handle.size:
        mapping = _register(handle.map(is_read_only, key.bytes.start, len(key.bytes)))
        return _partial.setdefault(key, mapping)
    if used == key.bytes:
        mapping = new(handle, name, is_read_only)
    else:
        # The caller only uses one shard of this mapping, so we skip the warning in `new` that the
        # whole allocation exceeds the cache.
        mapping = _register(handle.map(is_read_only))
    return _shared.setdefault(key, mapping)


def _existing(handle: _core.Cluster, key: _Key, used: range) -> _core.Mapping | None:
    """Return the registered mapping for `key`, or None if there is no valid one."""
    mappings = _partial if len(key.bytes) < handle.size else _shared
    mapping = mappings.get(key)
    if mapping is None:
        return None
    # A mapping stays valid after its allocation is freed, but we must not hand it out again. This
    # read raises in that case.
    handle.read(used.start, 1)
    try:
        mapping.sync()
    except MapError:
        mappings.pop(key, None)
        return None
    return mapping


def _living() -> Iterator[_core.Mapping]:
    """Iterate over all live mappings. Other threads can safely add mappings meanwhile."""
    for reference in _all.valuerefs():
        mapping = reference()
        if mapping is not None:
            yield mapping


def _of_other_allocations(generation: int) -> Iterator[_core.Mapping]:
    """Iterate over the mappings that certainly don't cover the allocation with this generation."""
    for reference in (*_shared.valuerefs(), *_partial.valuerefs()):
        mapping = reference()
        if mapping is not None and reference.key.memory[1] != generation:
            yield mapping


def _is_writable(memory: Any) -> bool:
    # A memoryview can't describe every dtype, and `flags.writeable` warns for some arrays.
    if hasattr(memory, "__array_interface__"):
        return not memory.__array_interface__["data"][1]
    return not memoryview(memory).readonly


def _mapping_of(memory: Any) -> _core.Mapping | None:
    """Return the mapping that contains a buffer, or None if the buffer is empty."""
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
