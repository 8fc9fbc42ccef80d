"""`Batch`: many small operations in one request for each server."""

from __future__ import annotations

import functools
import operator
from typing import TYPE_CHECKING, Any, Protocol

from mcomp._errors import Error, make
from mcomp._places import Place, find, handle_of, locate

if TYPE_CHECKING:
    from mcomp import _core
    from mcomp._array import Array


class _Cluster(Protocol):
    """What a batch needs from `mcomp.Cluster`, which imports this module."""

    @property
    def _core(self) -> _core.Cluster: ...


class Batch:
    """Operations that are sent together at the end of a `with` block. They are independent of each
    other.

    `results` then has one entry for each operation: its value, or its exception. The block raises
    if any has failed.
    """

    def __init__(self, cluster: _Cluster) -> None:
        self.results: list[bytes | int | Error | None] = []
        self._core = cluster._core
        self._find = functools.cache(find)
        self._items: list[_core._BatchItem] = []

    def __enter__(self) -> Batch:
        return self

    def __exit__(self, exception: type[BaseException] | None, *_: object) -> None:
        items = self._items
        self._items = []
        self._find.cache_clear()
        if exception is not None:
            return
        self.results = self._core.batch(items)
        errors = [result for result in self.results if isinstance(result, Error)]
        if not errors:
            return
        if len(errors) == len(items) and all(error.outcome == "fail" for error in errors):
            raise errors[0]
        text = (
            f"{len(errors)} of {len(items)} operations failed (first error: {errors[0]}): "
            "see `results` for the outcome of each"
        )
        raise make("unknown", text, is_unknown=True) from errors[0]

    def read(self, place: Place, length: int | None = None) -> None:
        """Reads bytes, like `Cluster.read`."""
        self._items.append(("read", *locate(self._core, place, length, self._find)))

    def write(self, place: Place, data: Any) -> None:
        """Writes a copy of the bytes of a buffer."""
        data = memoryview(data).tobytes()
        handle, addr, _ = locate(self._core, place, len(data), self._find)
        self._items.append(("write", handle, addr, data))

    def add(self, place: Place, delta: int) -> None:
        """Adds atomically, like `Cluster.add`. The result is the value before."""
        handle, addr, _ = locate(self._core, place, 8, self._find)
        self._items.append(("add", handle, addr, operator.index(delta) % 2**64))

    def set(self, array: Array, index: Any, value: Any) -> None:
        """Does `array[index] = value` for one element or for contiguous ones."""
        if array._handle.name != self._core.name:
            raise make(
                "usage",
                f"{array.name!r} belongs to cluster {array._handle.name!r}: "
                "create the batch on that cluster",
            )
        if array._handle.fence not in (None, self._core.fence):
            raise make(
                "usage",
                f"{array.name!r} was attached under a lock: "
                "create the batch on the same `Held` cluster",
            )
        offset, data = array._as_write(index, value)
        self._items.append(("write", handle_of(self._core, array._allocation), offset, data))
