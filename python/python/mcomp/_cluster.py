"""`Cluster`: memory, arrays and locks of one cluster."""

from __future__ import annotations

import functools
import operator
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Self, overload

from mcomp import _core, _pickles
from mcomp._batch import Batch
from mcomp._client import Client, open_core
from mcomp._core import Allocation
from mcomp._default_client import default_client
from mcomp._display import Status
from mcomp._errors import LockLostError, NotFoundError, WaitError, make
from mcomp._places import Place, forget_handles, locate

if TYPE_CHECKING:
    from numpy.typing import DTypeLike, NDArray

    from mcomp._array import Array
    from mcomp._snapshots import Snapshot


class Cluster:
    """A client of one cluster. Any thread may use it, also after a fork. Addresses and lengths are
    in bytes.

    A call inside one block of 4 KiB is atomic. A longer one is a sequence of such parts.
    """

    def __init__(
        self,
        config: str | os.PathLike[str] | None = None,
        *,
        seeds: str | Iterable[str] | None = None,
        timeout: float | None = None,
    ) -> None:
        self._client = Client(open_core(config, seeds=seeds, timeout=timeout))

    @classmethod
    def _from_client(cls, client: Client) -> Self:
        cluster = cls.__new__(cls)
        cluster._client = client
        return cluster

    @property
    def _core(self) -> _core.Cluster:
        return self._client.core

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        if self._client.opened is None:
            return "<mcomp.Cluster, not used yet>"
        return f"<mcomp.Cluster {self.name!r} of {self.config}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle, _pickles.identity_of(self._core)

    @property
    def name(self) -> str:
        """Name of the cluster."""
        return self._core.name

    @property
    def config(self) -> str:
        """Path of its mcomp.cfg. A client without one has "seeds:" and its seeds."""
        return str(self._core.config)

    @property
    def size(self) -> int:
        """Size of the address space. It asks the servers, because some may have been added or
        removed.
        """
        return self._core.size

    def close(self) -> None:
        """Releases the locks of this client, and its arrays with lifetime "process". The next call
        connects again.
        """
        opened = self._client.opened
        if opened is not None:
            opened.close()

    def reconnect(self) -> None:
        """Accepts the present memory after a `RestoredError`. Arrays must be attached again."""
        self._core.reconnect()
        forget_handles()

    def status(self) -> Status:
        """The status of each server; {"error": ...} for a server that does not reply."""
        import json

        servers = Status()
        for is_ok, text in self._core.status():
            servers.append(json.loads(text) if is_ok else {"error": text})
        return servers

    def local_server(self) -> int | None:
        """Id of the server on this machine; the first of several, or None. It need not run."""
        return self._core.local_server()

    # Bytes

    def read(self, place: Place, length: int | None = None) -> bytes:
        """Returns `length` bytes; without `length`, all up to the end of the allocation."""
        handle, addr, length = locate(self._core, place, length)
        return handle.read(addr, length)

    def read_into(self, place: Place, into: Any) -> None:
        """Fills a contiguous buffer, such as a `bytearray` or a NumPy array."""
        if type(place) is int:
            (self._client.opened or self._core).read_into(place, into)
            return
        handle, addr, _ = locate(self._core, place, memoryview(into).nbytes)
        handle.read_into(addr, into)

    def write(self, place: Place, data: Any) -> None:
        """Writes the bytes of a contiguous buffer."""
        handle, addr, _ = locate(self._core, place, memoryview(data).nbytes)
        handle.write(addr, data)

    def fill(self, place: Place, length: int | None = None, byte: int = 0) -> None:
        """Writes `byte` to each of `length` bytes."""
        handle, addr, length = locate(self._core, place, length)
        handle.fill(addr, length, byte)

    def add(self, place: Place, delta: int) -> int:
        """Adds to an unsigned integer of 8 bytes, and returns the value before. Atomic, and done
        exactly once.
        """
        handle, addr, _ = locate(self._core, place, 8)
        return handle.add(addr, operator.index(delta) % 2**64)

    def compare_exchange(self, place: Place, expected: int, new: int) -> bool:
        """Stores `new` in 8 bytes if they contain `expected`, and returns whether they did. Atomic,
        and done once.
        """
        handle, addr, _ = locate(self._core, place, 8)
        swapped, _ = handle.compare_exchange(addr, expected, new)
        return swapped

    def wait(self, place: Place, seen: int, timeout: float | None = None) -> int:
        """Sleeps until an unsigned integer of 8 bytes differs from `seen`, and returns it.

        Each call that changes the integer ends the wait. A store through a mapping needs `notify`,
        or is found within a second. Raises `TimeoutError` after `timeout` seconds.
        """
        handle, addr, _ = locate(self._core, place, 8)
        value = handle.wait(addr, operator.index(seen) % 2**64, timeout)
        if value is None:
            raise make("timeout", f"the integer at {place!r} is still {seen} after {timeout} s")
        return value

    def notify(self, place: Place) -> bool:
        """Lets all callers of `wait` for this place read it again. Returns whether any of them was
        asleep.
        """
        handle, addr, _ = locate(self._core, place, 8)
        return handle.notify(addr)

    def batch(self) -> Batch:
        """Collects small operations during a `with` block, and sends them together at its end."""
        return Batch(self)

    def alloc(self, size: int, name: str | None = None) -> Allocation:
        """Allocates memory, which contains zeros. It stays until `free`."""
        return self._core.allocate(size, name, [], False)

    def free(self, allocation: Allocation | str) -> None:
        """Frees an allocation or a name."""
        if isinstance(allocation, str):
            self._core.free_named(allocation)
        else:
            self._core.free(allocation.addr, allocation.generation)

    # Arrays

    def create(
        self,
        name: str,
        shape: int | tuple[int, ...],
        dtype: DTypeLike = float,
        *,
        order: str = "C",
        lifetime: str = "forever",
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array:
        """Creates an array of zeros. Raises `FileExistsError` if the name is taken.

        With lifetime "process", the array is freed at `close`, or 10 seconds after this process was
        killed or stopped.

        `align_rows` pads each row to a power of two, so that no read sees half of a row's write. It
        needs order "C" and rows of at most 4 KiB.

        `server` puts the array on that server. `split=True` divides axis 0 equally among all
        servers, and a list of ids among those; it needs order "C". Both are demands: `MemoryError`
        names the full server. See `Array.shards`.
        """
        from mcomp import _array, _shards

        placement = _shards.Placement.of(server, split)
        return _array.create(self._core, name, shape, dtype, order, lifetime, align_rows, placement)

    @overload
    def put(
        self,
        name: str,
        value: NDArray[Any],
        *,
        replace: bool = False,
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array: ...

    @overload
    def put(
        self,
        name: str,
        value: Any,
        *,
        replace: bool = False,
        allow_pickle: bool = False,
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array | None: ...

    def put(
        self,
        name: str,
        value: Any,
        *,
        replace: bool = False,
        allow_pickle: bool = False,
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array | None:
        """Stores a copy of a value. Other programs find all of it or nothing. Returns an `Array`
        for an array.

        A value is an ndarray, a CPU tensor, an Arrow table, a DataFrame, bytes, a scalar of JSON or
        NumPy, or dicts, lists and tuples of these. Anything else raises `TypeError`, or is pickled
        with `allow_pickle`. Only a bare ndarray is mutable. A list of numbers of one type is a
        read-only array. `align_rows` is that of `create`, and needs an array.

        With `replace`, a value that has the name is freed at the same instant, so the cluster needs
        space for both. Handles of an old array then raise `FileNotFoundError`: attach again.

        `align_rows`, `server` and `split` are those of `create`. `split` divides the bytes of a
        value that is no array.
        """
        from mcomp import _shards, _store

        core = self._core
        placement = _shards.Placement.of(server, split)
        return _store.put(core, name, value, replace, allow_pickle, align_rows, placement)

    def get(self, name: str, *, allow_pickle: bool = False, wait: float = 0) -> Any:
        """Returns one version of a value, and waits for the name up to `wait` seconds.

        The arrays, tensors and tables of an immutable value are read-only views of one copy for
        this machine. They stay valid whatever happens to the name or the cluster. For a mutable
        array, the result is that of `Array.read`, and for a file it is its bytes. A pickle raises
        `ValueError` without `allow_pickle`, because it can run code.
        """
        from mcomp import _store

        return _store.get(self._core, name, allow_pickle, wait)

    def attach(self, name: str, *, mode: str = "r+", wait: float = 0) -> Array:
        """Returns the array with this name, and waits for it up to `wait` seconds. Mode "r" refuses
        writes.
        """
        from mcomp import _array

        return _array.attach(self._core, name, mode, wait)

    def remove(self, name: str, *, missing_ok: bool = False) -> None:
        """Frees what has this name. Its handles then raise `FileNotFoundError`."""
        try:
            self.free(name)
        except NotFoundError:
            if not missing_ok:
                raise

    def ls(self, prefix: str = "") -> list[str]:
        """The names that begin with `prefix`."""
        return [
            allocation.name
            for allocation in self._core.with_prefix(prefix)
            if allocation.name is not None
        ]

    # Snapshots

    def snapshot(self) -> Snapshot:
        """Saves all memory as of one instant in a file, while writers continue. Needs the role
        admin.

        The file is in the snapshot folder of the master, and stays until it is deleted. If this
        process cannot read that folder, the call succeeds, and each use of the result except `path`
        raises. A `RuntimeWarning` reports names that changed during the cut, and so have no value
        in the file.
        """
        from mcomp import _snapshots

        return _snapshots.create(self._client)

    def open_snapshot(self, path: str | os.PathLike[str], *, unsigned: bool = False) -> Snapshot:
        """Opens a snapshot file. This needs no server, and `mcomp.open_snapshot` needs no
        mcomp.cfg.

        If there is a mcomp.cfg with a secret, a node key of that secret must have signed the file.
        Otherwise this raises `PermissionError`, unless `unsigned` is set. So a file of another
        cluster needs `unsigned`, and so does one of an earlier `scratch()`. Without a secret, only
        checksums are checked. A wrong signature always raises `mcomp.FileError`.
        """
        from mcomp import _snapshots

        return _snapshots.open_snapshot(self._client, path, unsigned)

    # Locks

    @contextmanager
    def lock(self, name: str, *, wait: float | None = None) -> Iterator[Held]:
        """Holds a lock during a `with` block. `wait` limits the time in seconds until the lock is
        free.

        The value of the block is a `Cluster`. Its writes carry the token of the lock, so the
        servers reject them if the lock was lost, for example because this machine has slept.
        """
        deadline = None if wait is None else time.monotonic() + wait
        while True:
            left = _LONG_WAIT if deadline is None else max(deadline - time.monotonic(), 0)
            try:
                lock = self._core.lock(name, min(left, _LONG_WAIT))
                break
            except WaitError as error:
                if error.kind != "locked" or left < _LONG_WAIT:
                    raise
        try:
            yield Held._from_client(Client(lock.cluster))
        finally:
            _release(lock, name)

    def barrier(self, name: str, parties: int, *, wait: float = 3600) -> int:
        """Waits until `parties` threads or processes have called this. Returns the id of the round."""
        return self._core.barrier(name, parties, wait)


_LONG_WAIT = 600.0


class Held(Cluster):
    """A cluster as the holder of a lock uses it."""

    def __repr__(self) -> str:
        return f"<mcomp.Held {self.name!r} of {self.config} with token {self._core.fence}>"


def _release(lock: _core.Lock, name: str) -> None:
    try:
        lock.release()
    except LockLostError as error:
        text = (
            f"the lock {name!r} was lost before its `with` block finished: "
            "acquire it again, and check the data that it protects"
        )
        raise make(error.kind, text) from error


default_cluster = Cluster._from_client(default_client)
"""The cluster whose methods are the module-level functions of `mcomp`."""


def _unpickle(name: str, config: str) -> Cluster:
    client = _pickles.client_of(name, config)
    return default_cluster if client is default_client else _shared_cluster(client)


@functools.lru_cache(16)
def _shared_cluster(client: Client) -> Cluster:
    """Wrap a client. The cache makes all pickles of one cluster load as the same object."""
    return Cluster._from_client(client)
