"""A store for zarr. Processes on many machines can write the chunks of one array, and read them at
once.

    import zarr, mcomp.zarr
    array = zarr.create_array(mcomp.zarr.Store("weather"), shape=(1000, 1000), chunks=(100, 100), dtype="f4")

Each key is an allocation with the name PREFIX/KEY. zarr rewrites a whole chunk or shard for each
change, so each one needs a single writer at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, SupportsIndex

from zarr.abc.store import ByteRequest, OffsetByteRequest, RangeByteRequest, SuffixByteRequest
from zarr.abc.store import Store as _Store
from zarr.core.buffer import Buffer, BufferPrototype
from zarr.core.buffer.core import default_buffer_prototype
from zarr.storage import StorePath

from mcomp import _values
from mcomp._array import _JOBLIB_PROTOCOL
from mcomp._cluster import Cluster, default_cluster
from mcomp._errors import ExistsError, NotFoundError


class _Index(NamedTuple):
    """A read of the start or the end of a value, where a shard has its index."""

    store: Store
    key: str
    request: ByteRequest
    version: _values.Version


_LAST_INDEX: ContextVar[_Index | None] = ContextVar("mcomp.zarr.index", default=None)
"""zarr reads a shard in one task: first its index, and then ranges that are right only for the
version of that index.
"""


class Store(_Store):
    """The values whose names begin with `prefix` and a slash. `cluster` is that of the module's
    functions by default.
    """

    supports_writes = True
    supports_deletes = True
    supports_listing = True
    supports_partial_writes = False

    def __init__(
        self, prefix: str, *, cluster: Cluster | None = None, read_only: bool = False
    ) -> None:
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
        hashed = {"_hashed": self._token("")} if protocol == _JOBLIB_PROTOCOL else {}
        return object.__new__, (type(self),), self.__dict__ | hashed

    def __dask_tokenize__(self) -> tuple[object, ...]:
        return self._token("")

    def _token(self, folder: str) -> tuple[object, ...]:
        """A key for caches. It changes when a value in the folder is set or deleted."""
        prefix = self._name(f"{folder}/" if folder else "")
        versions = [
            (each.name, each.generation) for each in self._cluster._core.with_prefix(prefix)
        ]
        return "mcomp.zarr.Store", self._cluster.name, prefix, self.read_only, versions

    def with_read_only(self, read_only: bool = False) -> Store:
        """The same values with or without the right to change them."""
        return Store(self._prefix, cluster=self._cluster, read_only=read_only)

    async def get(
        self,
        key: str,
        prototype: BufferPrototype | None = None,
        byte_range: ByteRequest | None = None,
    ) -> Buffer | None:
        """See `zarr.abc.store.Store`. A range that follows an index is from the version of that
        index, or raises.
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
            data = await asyncio.to_thread(index.version.read, part)
            _LAST_INDEX.set(index)
            return _buffer(prototype, data)
        found = await asyncio.to_thread(_values.load, self._cluster._core, self._name(key), [part])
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
        """Reads the present version of a value, in the calling thread."""
        _LAST_INDEX.set(None)
        found = _values.load(self._cluster._core, self._name(key), [_slice_of(byte_range)])
        if found is None:
            return None
        version, [data] = found
        self._note_index(key, byte_range, version)
        return _buffer(prototype, data)

    def _note_index(self, key: str, request: ByteRequest | None, version: _values.Version) -> None:
        if isinstance(request, SuffixByteRequest) or (
            isinstance(request, RangeByteRequest) and request.start == 0
        ):
            _LAST_INDEX.set(_Index(self, key, request, version))

    async def get_ranges(
        self,
        key: str,
        byte_ranges: Sequence[ByteRequest | None],
        *,
        prototype: BufferPrototype,
        **_: Any,
    ) -> AsyncIterator[Sequence[tuple[int, Buffer | None]]]:
        """Like `get_ranges_sync`, as one batch."""
        try:
            found = await asyncio.to_thread(
                self.get_ranges_sync, key, byte_ranges, prototype=prototype
            )
        finally:
            # The thread has changed only a copy of the context.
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
        """Numbered ranges of one version. After an index, they are from the version of that index,
        or the call raises.
        """
        index = _LAST_INDEX.get()
        _LAST_INDEX.set(None)
        if index is not None and index.store is self and index.key == key:
            # This error must stay outside a group. Otherwise zarr would return fill values for the
            # shard.
            buffers = []
            for request in byte_ranges:
                buffers.append(_buffer(prototype, index.version.read(_slice_of(request))))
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
        """See `zarr.abc.store.Store`. All ranges of one key are from one version."""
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
        found = _values.load(
            self._cluster._core, self._name(key), [_slice_of(request) for request in requests]
        )
        if found is None:
            return [None] * len(requests)
        _, parts = found
        return [_buffer(prototype, data) for data in parts]

    async def exists(self, key: str) -> bool:
        """See `zarr.abc.store.Store`."""
        return await asyncio.to_thread(self._cluster._core.find, self._name(key)) is not None

    async def set(self, key: str, value: Buffer) -> None:
        """See `zarr.abc.store.Store`."""
        await self._ensure_open()
        _LAST_INDEX.set(None)
        await asyncio.to_thread(self.set_sync, key, value)

    def set_sync(self, key: str, value: Buffer) -> None:
        """Like `set`, in the calling thread."""
        self._store(key, value, True)

    async def set_if_not_exists(self, key: str, value: Buffer) -> None:
        """See `zarr.abc.store.Store`."""
        with contextlib.suppress(ExistsError):
            await asyncio.to_thread(self._store, key, value, False)

    def _store(self, key: str, value: Buffer, replace: bool) -> None:
        self._check_writable()
        if not isinstance(value, Buffer):
            raise TypeError(f"the value of {key!r} is a {type(value).__name__}: pass a zarr Buffer")
        data = value.as_numpy_array().view("u1")
        _values.store(self._cluster._core, self._name(key), data, data.nbytes, (), replace)

    async def delete(self, key: str) -> None:
        """See `zarr.abc.store.Store`."""
        _LAST_INDEX.set(None)
        await asyncio.to_thread(self.delete_sync, key)

    def delete_sync(self, key: str) -> None:
        """Like `delete`, in the calling thread."""
        self._check_writable()
        self._cluster.remove(self._name(key), missing_ok=True)

    async def getsize(self, key: str) -> int:
        """See `zarr.abc.store.Store`."""
        allocation = await asyncio.to_thread(self._cluster._core.find, self._name(key))
        if allocation is None:
            raise NotFoundError(f"{self} has no key {key!r}")
        return _values.size_of(allocation)

    async def list(self) -> AsyncIterator[str]:
        """See `zarr.abc.store.Store`."""
        async for key in self.list_prefix(""):
            yield key

    async def list_prefix(self, prefix: str) -> AsyncIterator[str]:
        """See `zarr.abc.store.Store`."""
        for name in await asyncio.to_thread(self._cluster.ls, self._name(prefix)):
            yield name[len(self._name("")) :]

    async def list_dir(self, prefix: str) -> AsyncIterator[str]:
        """See `zarr.abc.store.Store`."""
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
        """Dask would hash a pickle of an array's path, and would not call
        `Store.__dask_tokenize__`.
        """
        return (
            path.store._token(path.path)
            if isinstance(path.store, Store)
            else _token_by_pickle(path)
        )

    normalize_token.register(StorePath, _token_of_path)  # type: ignore[no-untyped-call]


def _buffer(prototype: BufferPrototype | None, data: bytes) -> Buffer:
    return (prototype or default_buffer_prototype()).buffer.from_bytes(data)


def _slice_of(part: ByteRequest | None) -> slice:
    match part:
        case None:
            return _values.WHOLE
        case RangeByteRequest(start, end):
            return slice(start, end)
        case OffsetByteRequest(offset):
            return slice(offset, None)
        case SuffixByteRequest(suffix):
            return slice(-suffix, None) if suffix > 0 else slice(0)
    raise ValueError(f"Unexpected byte_range, got {part!r}: use a zarr ByteRequest")
