"""The mappings of this process. Each stays mapped while its object exists, also after a fork."""

from __future__ import annotations

import sys
import weakref

from mcomp import _core
from mcomp._errors import Error, MapError

_all: weakref.WeakSet[_core.Mapping] = weakref.WeakSet()

_shared: weakref.WeakValueDictionary[tuple[str, int, int | None], _core.Mapping] = weakref.WeakValueDictionary()
"""The mappings of arrays, by the name of the cluster, the generation and the fencing token."""


def new(handle: _core.Cluster) -> _core.Mapping:
    """Maps the allocation of a handle."""
    mapping = handle.map()
    _all.add(mapping)
    return mapping


def shared(handle: _core.Cluster, generation: int) -> _core.Mapping:
    """Like `new`, but all callers get the same mapping. NumPy compares pointers to detect an overlap of two arrays."""
    key = handle.name, generation, handle.fence
    mapping = _shared.get(key)
    if mapping is not None:
        # A mapping outlives its allocation, and a read does not.
        handle.read(0, 1)
        try:
            mapping.sync()
            return mapping
        except MapError:
            _shared.pop(key, None)
    return _shared.setdefault(key, new(handle))


def renew_after_fork() -> None:
    """Makes all mappings accessible in the child of a fork."""
    for mapping in list(_all):
        try:
            mapping.after_fork()
        except Error as error:
            print(f"mcomp: mapped memory is not available in this process: {error}", file=sys.stderr)
            _shared.clear()
