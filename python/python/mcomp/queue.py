"""A bounded queue for processes on many machines, with the methods of `queue.Queue`.

    jobs = mcomp.queue.Queue("jobs", maxsize=100)    # the first process creates it
    jobs.put({"rows": (0, 500)})
    job = jobs.get(timeout=5)

The queue is in mapped memory and has no lock. A producer that is killed or stopped in the middle of `put` delays consumers
for a second. A killed consumer loses only the item that it has taken.

Items are pickled, so a client of the cluster can run code in the consumers. `put_bytes` and `get_bytes` avoid that.
"""

from __future__ import annotations

import contextlib
import os
import pickle
from queue import Empty, Full
from typing import Any

from mcomp import _core
from mcomp._cluster import Cluster, _default_cluster
from mcomp._errors import ExistsError, make

__all__ = ["Empty", "Full", "Queue"]


class Queue:
    """The queue with this name. Each item goes to one consumer, and the items of one producer keep their order.

    With `maxsize`, a missing queue is created for that many items of up to `item_size` bytes. It stays until `remove`.
    """

    def __init__(self, name: str, maxsize: int | None = None, item_size: int = 4096, cluster: Cluster | None = None) -> None:
        self.name = name
        self._cluster = cluster or _default_cluster()
        if maxsize is not None:
            with contextlib.suppress(ExistsError):
                self._cluster._core.create_queue(name, maxsize, item_size)
        self._opened, self._process = self._cluster._core.queue(name), os.getpid()
        self.maxsize, self.item_size = self._opened.capacity, self._opened.max_item_len
        if maxsize is not None and (maxsize, item_size) != (self.maxsize, self.item_size):
            raise make("exists", f"{self!r} exists with other sizes: leave out maxsize to use it, or remove() it")

    @property
    def _queue(self) -> _core.Queue:
        # The child of a fork does not inherit mapped memory.
        if self._process != os.getpid():
            self._opened, self._process = self._cluster._core.queue(self.name), os.getpid()
        return self._opened

    def __reduce__(self) -> tuple[Any, ...]:
        return Queue, (self.name, None, self.item_size, self._cluster)

    def __repr__(self) -> str:
        return f"Queue({self.name!r}, maxsize={self.maxsize}, item_size={self.item_size})"

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Appends an item. Raises `Full` if there is no room after `timeout` seconds."""
        self.put_bytes(pickle.dumps(item), timeout if block else 0)

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Removes and returns the oldest item. Raises `Empty` if there is none after `timeout` seconds."""
        return pickle.loads(self.get_bytes(timeout if block else 0))

    def put_nowait(self, item: Any) -> None:
        """Like `put` with a timeout of 0."""
        self.put(item, block=False)

    def get_nowait(self) -> Any:
        """Like `get` with a timeout of 0."""
        return self.get(block=False)

    def put_bytes(self, data: Any, timeout: float | None = None) -> None:
        """Like `put` for the bytes of a contiguous buffer."""
        if not self._queue.put(data, timeout):
            raise Full(f"queue {self.name!r} still has {self.maxsize} items after {timeout} s")

    def get_bytes(self, timeout: float | None = None) -> bytes:
        """Like `get` for an item of `put_bytes`."""
        data = self._queue.get(timeout)
        if data is None:
            raise Empty(f"queue {self.name!r} is still empty after {timeout} s")
        return data

    def qsize(self) -> int:
        """Number of items, including those that are being written. Other processes change it at any time."""
        return self._queue.count()

    def empty(self) -> bool:
        """Whether `qsize` is 0."""
        return self.qsize() == 0

    def full(self) -> bool:
        """Whether `qsize` is `maxsize`."""
        return self.qsize() == self.maxsize
