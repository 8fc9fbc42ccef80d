"""A zarr store in cluster memory, which processes on many machines can use concurrently.

Each key is stored as an allocation named PREFIX/KEY. zarr rewrites a whole chunk (or shard) for
every change, so two writers of one chunk lose data even if they change different elements. Give
each chunk one writer at a time, or use an `mcomp.Array`, which writes only the selected elements.

Examples
--------
>>> import zarr
>>> store = mcomp.zarr.Store("weather")
>>> rain = zarr.create_array(store, shape=(8, 8), chunks=(4, 4), dtype="f4")
>>> rain[0, :3] = 1.5
>>> zarr.open_array(store)[0, :4].tolist()
[1.5, 1.5, 1.5, 0.0]
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, SupportsIndex, TypeGuard

import zarr

from mcomp import _named_bytes, _pickles
from mcomp._cluster import Cluster, default_cluster
from mcomp._errors import ExistsError, NotFoundError

try:
    from zarr.abc.store import ByteRequest, OffsetByteRequest, RangeByteRequest, SuffixByteRequest
    from zarr.abc.store import Store as _Store
    from zarr.core.buffer import Buffer, BufferPrototype
    from zarr.core.buffer.core import default_buffer_prototype
    from zarr.storage import StorePath
except ImportError as error:
    if not zarr.__version__.startswith("2."):
        raise
    raise ImportError(
        f"zarr {zarr.__version__} lacks the store interface that mcomp.zarr implements: "
        "install zarr 3.0.0 or newer"
    ) from error

__all__ = ["Store"]


class _Index(NamedTuple):
    """A read from the start or end of a value, which is where a zarr shard keeps its index."""

    store: Store
    key: str
    request: ByteRequest
    version: _named_bytes.Version

    def read(self, part: slice) -> bytes:
        """Read from the version that the index came from."""
        try:
            return self.version.read(part)
        except NotFoundError:
            _contended_until[self.store._prefix] = time.monotonic() + _RETAIN_SECONDS
            raise


_LAST_INDEX: ContextVar[_Index | None] = ContextVar("mcomp.zarr.index", default=None)
"""The current task's latest read that might have been a shard's index, or None.

zarr reads a shard within one task: first the index, then the byte ranges that the index points to.
Those ranges are only valid for the same version of the shard, so we remember that version.
"""

_contended_until: dict[str, float] = {}
"""Until when we retain a shard's version before reading its index, by the prefix of the store.

zarr does not start a read again if its shard is replaced, so that read fails. A caller's retry can
span many shards, so we then retain versions throughout the store. We don't always do so, because it
costs two Raft entries per shard. The key is the prefix because Dask copies a `Store` for each task.
"""

_RETAIN_SECONDS = 60.0
"""How long a store counts as contended after a failed read, and how long we retain each version."""


class Store(_Store):
    """A zarr store whose keys are names in a cluster, below a common prefix.

    Each value is replaced atomically, and a read returns a single version as `mcomp.get` does. If
    a shard is replaced while zarr reads a part of it, that read can raise `FileNotFoundError`. For
    the next minute, the cluster then keeps the version of each shard that this process reads from
    the store, so a retry succeeds unless a writer needs that memory.

    The ``joblib.hash`` of a zarr array in this store changes with each write.

    Parameters
    ----------
    prefix : str
        The key "a/b" is stored under the name "PREFIX/a/b". Slashes around `prefix` are ignored.
    cluster : Cluster, optional
        Defaults to the cluster of the module-level functions.
    read_only : bool, default False
        Reject writes and deletions.

    Examples
    --------
    >>> import zarr
    >>> store = mcomp.zarr.Store("weather")
    >>> _ = zarr.create_array(store, shape=(10,), dtype="f4")
    >>> mcomp.ls("weather/")
    ['weather/zarr.json']
    """

    supports_writes = True
    supports_deletes = True
    supports_listing = True
    supports_partial_writes = False

    def __init__(
        self, prefix: str, *, cluster: Cluster | None = None, read_only: bool = False
    ) -> None:
        if not isinstance(cluster, Cluster | None):
            raise TypeError(
                f"a zarr store needs a Cluster, not a {type(cluster).__name__}: to read a saved "
                f"store, first copy it into a cluster with snapshot.restore({prefix!r})"
            )
        super().__init__(read_only=read_only)
        self._prefix = prefix.strip("/")
        self._cluster = cluster or default_cluster

    def __str__(self) -> str:
        return f"mcomp://{self._prefix}"

    def __repr__(self) -> str:
        return f"Store({str(self)!r})"

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, Store)
            and self._prefix == other._prefix
            and self._cluster.config == other._cluster.config
            and self.read_only == other.read_only
        )

    __hash__ = None  # type: ignore[assignment]

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        _pickles.check_is_not_saved(str(self), "a copy such as z[...] of each zarr array")
        hashed = {"_hashed": self._versions()} if protocol == _pickles.JOBLIB_PROTOCOL else {}
        return object.__new__, (type(self),), self.__dict__ | hashed

    def __dask_tokenize__(self) -> bytes:
        return _pickles.new_token()

    def _versions(self) -> list[tuple[str | None, int]]:
        """Return a cache key for joblib that changes whenever a value is set or deleted."""
        allocations = self._cluster._core.with_prefix(self._name(""))
        return [(each.name, each.generation) for each in allocations]

    def with_read_only(self, read_only: bool = False) -> Store:
        """Return a store for the same values, with different write permission.

        Parameters
        ----------
        read_only : bool, default False
            Whether the new store rejects writes and deletions.

        Returns
        -------
        Store
            The new store.

        Examples
        --------
        >>> mcomp.zarr.Store("demo").with_read_only(True).read_only
        True
        """
        return Store(self._prefix, cluster=self._cluster, read_only=read_only)

    async def get(
        self,
        key: str,
        prototype: BufferPrototype | None = None,
        byte_range: ByteRequest | None = None,
    ) -> Buffer | None:
        """Read a value, or a part of it.

        If the previous read in this task might have been the index of the same shard, a byte range
        is read from the version that this index came from.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.
        prototype : BufferPrototype, optional
            Determines the type of the result. Defaults to zarr's default prototype.
        byte_range : ByteRequest, optional
            The part to read. Defaults to the whole value.

        Returns
        -------
        Buffer or None
            The bytes, or None if the key does not exist.

        Raises
        ------
        FileNotFoundError
            If the shard was replaced or deleted after its index was read.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> asyncio.run(store.get("a/b")).to_bytes()
        b'hello'
        """
        await self._ensure_open()
        part = _slice_of(byte_range)
        index = _LAST_INDEX.get()
        _LAST_INDEX.set(None)
        is_range = isinstance(byte_range, RangeByteRequest)
        if (
            is_range
            and index is not None
            and index.store is self
            and index.key == key
            and index.request != byte_range
        ):
            data = await asyncio.to_thread(index.read, part)
            _LAST_INDEX.set(index)
            return _buffer(prototype, data)
        found = await asyncio.to_thread(self._load, key, byte_range)
        if found is None:
            return None
        version, [data] = found
        self._note_index(key, byte_range, version)
        return _buffer(prototype, data)

    def get_sync(
        self,
        key: str,
        *,
        prototype: BufferPrototype | None = None,
        byte_range: ByteRequest | None = None,
    ) -> Buffer | None:
        """Read the current version of a value, or a part of it, in the calling thread.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.
        prototype : BufferPrototype, optional
            Determines the type of the result. Defaults to zarr's default prototype.
        byte_range : ByteRequest, optional
            The part to read. Defaults to the whole value.

        Returns
        -------
        Buffer or None
            The bytes, or None if the key does not exist.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> store.get_sync("a/b").to_bytes()
        b'hello'
        """
        _LAST_INDEX.set(None)
        found = self._load(key, byte_range)
        if found is None:
            return None
        version, [data] = found
        self._note_index(key, byte_range, version)
        return _buffer(prototype, data)

    def _load(
        self, key: str, request: ByteRequest | None
    ) -> tuple[_named_bytes.Version, Sequence[bytes]] | None:
        is_contended = time.monotonic() < _contended_until.get(self._prefix, 0)
        retain = is_contended and _might_be_index(request)
        return _named_bytes.load(self._cluster._core, self._name(key), [_slice_of(request)], retain)

    def _note_index(
        self, key: str, request: ByteRequest | None, version: _named_bytes.Version
    ) -> None:
        if _might_be_index(request):
            _LAST_INDEX.set(_Index(self, key, request, version))
            # zarr doesn't tell us when it is done with a shard, and this thread might go idle.
            version.release_after(_RETAIN_SECONDS)

    async def get_ranges(
        self,
        key: str,
        byte_ranges: Sequence[ByteRequest | None],
        *,
        prototype: BufferPrototype,
        **_: Any,
    ) -> AsyncIterator[Sequence[tuple[int, Buffer | None]]]:
        """Read several parts from a single version of a value. See `get_ranges_sync`.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.
        byte_ranges : sequence of ByteRequest or None
            The parts to read. None stands for the whole value.
        prototype : BufferPrototype
            Determines the type of the buffers.
        **_
            zarr's options for merging and scheduling reads, which are ignored.

        Yields
        ------
        sequence of (int, Buffer)
            A single batch with each range's position in `byte_ranges` and its bytes.

        Raises
        ------
        FileNotFoundError
            If the shard was replaced or deleted after its index was read.
        ExceptionGroup
            Containing a `FileNotFoundError`, if the key does not exist.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> async def main():
        ...     prototype = cpu.buffer_prototype
        ...     batches = store.get_ranges("a/b", [None], prototype=prototype)
        ...     async for [(position, part)] in batches:
        ...         print(position, part.to_bytes())
        >>> asyncio.run(main())
        0 b'hello'
        """
        try:
            found = await asyncio.to_thread(
                self.get_ranges_sync, key, byte_ranges, prototype=prototype
            )
        finally:
            # The worker thread ran in a copy of our context, so clearing `_LAST_INDEX` there did
            # not affect this task.
            _LAST_INDEX.set(None)
        if found:
            yield found

    def get_ranges_sync(
        self,
        key: str,
        byte_ranges: Sequence[ByteRequest | None],
        *,
        prototype: BufferPrototype,
        **_: Any,
    ) -> Sequence[tuple[int, Buffer | None]]:
        """Read several parts from a single version of a value, in the calling thread.

        If the previous read in this task might have been the index of the same shard, the parts
        come from the same version as that index.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.
        byte_ranges : sequence of ByteRequest or None
            The parts to read. None stands for the whole value.
        prototype : BufferPrototype
            Determines the type of the buffers.
        **_
            zarr's options for merging reads, which are ignored.

        Returns
        -------
        sequence of (int, Buffer)
            Each range's position in `byte_ranges`, and its bytes.

        Raises
        ------
        FileNotFoundError
            If the shard was replaced or deleted after its index was read.
        ExceptionGroup
            Containing a `FileNotFoundError`, if the key does not exist.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> prototype = cpu.buffer_prototype
        >>> [(_, part)] = store.get_ranges_sync("a/b", [None], prototype=prototype)
        >>> part.to_bytes()
        b'hello'
        """
        index = _LAST_INDEX.get()
        _LAST_INDEX.set(None)
        if index is not None and index.store is self and index.key == key:
            # If the shard was replaced, the read raises a bare `NotFoundError`. We must not wrap it
            # in an `ExceptionGroup`, because zarr would then treat the shard as missing and return
            # fill values.
            buffers = []
            for request in byte_ranges:
                buffers.append(_buffer(prototype, index.read(_slice_of(request))))
            return [*enumerate(buffers)]
        parts = self._get_parts(key, prototype, byte_ranges)
        if any(part is None for part in parts):
            raise ExceptionGroup(
                "failed to read byte ranges", [NotFoundError(f"{self} has no key {key!r}")]
            )
        return [*enumerate(parts)]

    async def get_partial_values(
        self, prototype: BufferPrototype, key_ranges: Iterable[tuple[str, ByteRequest | None]]
    ) -> list[Buffer | None]:
        """Read parts of several values. All parts of one key come from a single version.

        Parameters
        ----------
        prototype : BufferPrototype
            Determines the type of the buffers.
        key_ranges : iterable of (str, ByteRequest or None)
            The key and byte range of each part. A key can occur several times.

        Returns
        -------
        list of Buffer or None
            The parts in the requested order, with None where a key does not exist.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> wanted = [("a/b", None), ("missing", None)]
        >>> reading = store.get_partial_values(cpu.buffer_prototype, wanted)
        >>> found, missing = asyncio.run(reading)
        >>> found.to_bytes(), missing
        (b'hello', None)
        """
        key_ranges = [*key_ranges]
        requests: dict[str, list[ByteRequest | None]] = {}
        for key, request in key_ranges:
            requests.setdefault(key, []).append(request)
        reads = (
            asyncio.to_thread(self._get_parts, key, prototype, of_key)
            for key, of_key in requests.items()
        )
        parts = await asyncio.gather(*reads)
        remaining = {key: iter(of_key) for key, of_key in zip(requests, parts, strict=True)}
        buffers = []
        for key, _ in key_ranges:
            buffers.append(next(remaining[key]))
        return buffers

    def _get_parts(
        self, key: str, prototype: BufferPrototype | None, requests: Sequence[ByteRequest | None]
    ) -> Sequence[Buffer | None]:
        slices = [_slice_of(request) for request in requests]
        found = _named_bytes.load(self._cluster._core, self._name(key), slices)
        if found is None:
            return [None] * len(requests)
        _, parts = found
        return [_buffer(prototype, data) for data in parts]

    async def exists(self, key: str) -> bool:
        """Check whether a key exists.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.

        Returns
        -------
        bool
            Whether a value is stored under the key.

        Examples
        --------
        >>> asyncio.run(mcomp.zarr.Store("demo").exists("missing"))
        False
        """
        return await asyncio.to_thread(self._cluster._core.find, self._name(key)) is not None

    async def set(self, key: str, value: Buffer) -> None:
        """Store a value, atomically replacing any previous one.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.
        value : Buffer
            The bytes to store.

        Raises
        ------
        MemoryError
            If the cluster has no room for the new value in addition to the old one.
        ValueError
            If the store is read-only.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> asyncio.run(store.set("a/b", cpu.Buffer.from_bytes(b"hello")))
        >>> mcomp.get("demo/a/b")
        b'hello'
        """
        await self._ensure_open()
        _LAST_INDEX.set(None)
        await asyncio.to_thread(self.set_sync, key, value)

    def set_sync(self, key: str, value: Buffer) -> None:
        """Store a value like `set`, but in the calling thread.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.
        value : Buffer
            The bytes to store.

        Raises
        ------
        MemoryError
            If the cluster has no room for the new value in addition to the old one.
        ValueError
            If the store is read-only.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> mcomp.get("demo/a/b")
        b'hello'
        """
        self._store(key, value, True)

    async def set_if_not_exists(self, key: str, value: Buffer) -> None:
        """Store a value unless the key exists. If several writers race, exactly one value is kept.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.
        value : Buffer
            The bytes to store.

        Raises
        ------
        MemoryError
            If the cluster has no room for the value.
        ValueError
            If the store is read-only.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> ignored = cpu.Buffer.from_bytes(b"ignored")
        >>> asyncio.run(store.set_if_not_exists("a/b", ignored))
        >>> store.get_sync("a/b").to_bytes()
        b'hello'
        """
        with contextlib.suppress(ExistsError):
            await asyncio.to_thread(self._store, key, value, False)

    def _store(self, key: str, value: Buffer, replace: bool) -> None:
        self._check_writable()
        if not isinstance(value, Buffer):
            raise TypeError(f"the value of {key!r} is a {type(value).__name__}: pass a zarr Buffer")
        data = value.as_numpy_array().view("u1")
        _named_bytes.store(self._cluster._core, self._name(key), data, data.nbytes, (), replace)

    async def set_partial_values(self, key_start_values: Iterable[Any]) -> None:
        """Raise `NotImplementedError`. zarr 3.0 requires this method, but never calls it.

        Parameters
        ----------
        key_start_values : iterable
            Ignored.

        Examples
        --------
        >>> mcomp.zarr.Store("data").supports_partial_writes
        False
        """
        raise NotImplementedError(f"{self} cannot write part of a value: use set()")

    async def delete(self, key: str) -> None:
        """Delete a key, if it exists.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.

        Raises
        ------
        ValueError
            If the store is read-only.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> asyncio.run(store.delete("a/b"))
        >>> mcomp.ls("demo/")
        []
        """
        _LAST_INDEX.set(None)
        await asyncio.to_thread(self.delete_sync, key)

    def delete_sync(self, key: str) -> None:
        """Delete a key like `delete`, but in the calling thread.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.

        Raises
        ------
        ValueError
            If the store is read-only.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> store.delete_sync("a/b")
        >>> mcomp.ls("demo/")
        []
        """
        self._check_writable()
        self._cluster.remove(self._name(key), missing_ok=True)

    async def getsize(self, key: str) -> int:
        """Return the size of a value without reading it.

        Parameters
        ----------
        key : str
            The key, relative to the store's prefix.

        Returns
        -------
        int
            The size in bytes.

        Raises
        ------
        FileNotFoundError
            If the key does not exist.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> asyncio.run(store.getsize("a/b"))
        5
        """
        allocation = await asyncio.to_thread(self._cluster._core.find, self._name(key))
        if allocation is None:
            raise NotFoundError(f"{self} has no key {key!r}")
        return _named_bytes.size_of(allocation)

    async def list(self) -> AsyncIterator[str]:
        """List all keys in the store.

        Yields
        ------
        str
            Each key, in sorted order.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> asyncio.run(anext(store.list()))
        'a/b'
        """
        async for key in self.list_prefix(""):
            yield key

    async def list_prefix(self, prefix: str) -> AsyncIterator[str]:
        """List the keys that start with a prefix.

        Parameters
        ----------
        prefix : str
            The start of the keys, relative to the store's own prefix.

        Yields
        ------
        str
            Each matching key in full, in sorted order.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> asyncio.run(anext(store.list_prefix("a/")))
        'a/b'
        """
        for name in await asyncio.to_thread(self._cluster.ls, self._name(prefix)):
            yield name[len(self._name("")) :]

    async def list_dir(self, prefix: str) -> AsyncIterator[str]:
        """List the immediate children of a folder, treating slashes in keys as separators.

        Parameters
        ----------
        prefix : str
            The folder, or "" for the root of the store.

        Yields
        ------
        str
            The name of each key or subfolder, relative to the folder.

        Examples
        --------
        >>> from zarr.core.buffer import cpu
        >>> store = mcomp.zarr.Store("demo")
        >>> store.set_sync("a/b", cpu.Buffer.from_bytes(b"hello"))
        >>> asyncio.run(anext(store.list_dir("")))
        'a'
        """
        folder = f"{prefix.rstrip('/')}/" if prefix.strip("/") else ""
        found: dict[str, None] = {}
        async for key in self.list_prefix(folder):
            found.setdefault(key[len(folder) :].split("/", 1)[0])
        for name in found:
            yield name

    def _name(self, key: str) -> str:
        return f"{self._prefix}/{key}"


with contextlib.suppress(ImportError):
    from dask.base import normalize_token

    _token_by_pickle = normalize_token.dispatch(StorePath)  # type: ignore[no-untyped-call]

    def _token_of_path(path: StorePath) -> object:
        """Give a zarr array in one of our stores a new token each time, like the store itself."""
        if isinstance(path.store, Store):
            return _pickles.new_token()
        return _token_by_pickle(path)

    normalize_token.register(StorePath, _token_of_path)  # type: ignore[no-untyped-call]


def _buffer(prototype: BufferPrototype | None, data: bytes) -> Buffer:
    return (prototype or default_buffer_prototype()).buffer.from_bytes(data)


def _might_be_index(request: ByteRequest | None) -> TypeGuard[ByteRequest]:
    return isinstance(request, SuffixByteRequest) or (
        isinstance(request, RangeByteRequest) and request.start == 0
    )


def _slice_of(part: ByteRequest | None) -> slice:
    match part:
        case None:
            return _named_bytes.WHOLE
        case RangeByteRequest(start, end):
            return slice(start, end)
        case OffsetByteRequest(offset):
            return slice(offset, None)
        case SuffixByteRequest(suffix):
            return slice(-suffix, None) if suffix > 0 else slice(0)
    raise ValueError(f"Unexpected byte_range, got {part!r}: use a zarr ByteRequest")
