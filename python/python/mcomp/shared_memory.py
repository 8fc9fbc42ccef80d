"""`SharedMemory` and `ShareableList` with the interface of `multiprocessing.shared_memory`.

Only `unlink` removes memory, never the end of a process. The memory is in snapshots, and processes
on other machines can attach to it.
"""

from __future__ import annotations

import contextlib
import struct
import uuid
import weakref
from collections.abc import Iterable, Sequence
from typing import Any

from mcomp import _core, _mappings, _pickles, _values
from mcomp._cluster import Cluster, _unpickle, default_cluster
from mcomp._errors import Error, ExistsError
from mcomp._places import find


def _make_filename() -> str:
    return f"psm_{uuid.uuid4().hex[:8]}"


def _create(core: _core.Cluster, name: str | None, size: int) -> _core.Allocation:
    """Allocates zeros under this name, or under a random one."""
    while True:
        try:
            return _values.store(core, name or _make_filename(), None, size)
        except ExistsError:
            if name:
                raise


def _attach(kind: Any, name: str, cluster_name: str, config: str) -> Any:
    """The memory or the list of a pickle."""
    return kind(name=name, cluster=_unpickle(cluster_name, config))


class SharedMemory:
    """Named memory, as a writable `memoryview` in `buf`."""

    def __init__(
        self,
        name: str | None = None,
        create: bool = False,
        size: int = 0,
        *,
        track: bool = True,
        cluster: Cluster | None = None,
    ) -> None:
        """Creates memory, or attaches to that with this name. `track` has no effect.

        `cluster` is that of the module's functions by default.
        """
        if size < 0 or (create and size == 0):
            raise ValueError("'size' must be a positive number different from zero")
        if name is None and not create:
            raise ValueError("'name' can only be None if create=True")
        core = (cluster or default_cluster)._core
        if name is None or create:
            allocation = _create(core, name, size)
        else:
            allocation = find(core, name)
        self._core = core
        self._name = allocation.name or ""
        self._size = allocation.size
        try:
            self._handle = core.open(allocation)
            mapping = _mappings.new(self._handle, self._name)
        except BaseException:
            if create:
                with contextlib.suppress(Error):
                    core.free(allocation.addr, allocation.generation)
            raise
        self._mapping: _core.Mapping | None = mapping
        self._buf: memoryview | None = memoryview(mapping)
        # An array on `buf` keeps only that object, and uses the memory even after its release.
        keep_alive = weakref.finalize(self._buf, lambda _: None, mapping)
        keep_alive.atexit = False

    def __reduce__(self) -> tuple[Any, ...]:
        return _attach, (self.__class__, self._name, *_pickles.identity_of(self._core))

    def __repr__(self) -> str:
        return f"{self.__class__.__name__}({self._name!r}, size={self._size})"

    @property
    def buf(self) -> memoryview | None:
        """The memory; None after `close`."""
        return self._buf

    @property
    def name(self) -> str:
        """The name, with which other processes attach."""
        return self._name

    @property
    def size(self) -> int:
        """Size in bytes."""
        return self._size

    def close(self) -> None:
        """Ends the access through `buf`. Raises `BufferError` while a slice of it or another view
        exists.

        `np.ndarray(buffer=...)` holds no view. The memory stays mapped for such an array.
        """
        if self._buf is not None:
            self._buf.release()
            self._buf = None
        if self._mapping is not None and self._mapping.views > 0:
            raise BufferError(
                f"a view or an array still uses {self._name!r}: delete it, and call close() again"
            )
        self._mapping = None

    def unlink(self) -> None:
        """Frees the memory."""
        self._core.free_named(self._name)


_COUNT = struct.Struct("<Q")
_ENTRY = struct.Struct("<QQQQ")
"""Entry of an item: its offset, its room and its length in bytes, and the position of its type in
`_TYPES`.
"""

_TYPES = (int, float, bool, type(None), str, bytes)
_FORMATS: dict[type, str] = {int: "q", float: "d", bool: "xxxxxxx?", type(None): "xxxxxx?x"}


class ShareableList(Sequence[Any]):
    """A list of numbers, strings, bytes and None with a fixed length, in memory that other
    processes can attach to.

    Unlike in the standard library, strings and bytes keep zeros at their end.
    """

    # The memory has the number of items, their entries, and their bytes.

    def __init__(
        self,
        sequence: Iterable[Any] | None = None,
        *,
        name: str | None = None,
        cluster: Cluster | None = None,
    ) -> None:
        """Creates a list. With a name alone, attaches to one."""
        if sequence is None and name is not None:
            self.shm = SharedMemory(name, cluster=cluster)
            self._length: int = _COUNT.unpack_from(self._buf)[0]
            return
        items = [] if sequence is None else list(sequence)
        memory = bytearray(_COUNT.pack(len(items)) + bytes(len(items) * _ENTRY.size))
        for position, item in enumerate(items):
            kind, data = _encode(item)
            room = 8 if _TYPES[kind] in _FORMATS else max(len(item), len(data) - 1) // 8 * 8 + 8
            _ENTRY.pack_into(
                memory, _COUNT.size + position * _ENTRY.size, len(memory), room, len(data), kind
            )
            memory += data.ljust(room, b"\0")
        self.shm = SharedMemory(name, create=True, size=len(memory), cluster=cluster)
        self._buf[:] = memory
        self._length = len(items)

    @property
    def _buf(self) -> memoryview:
        if self.shm.buf is None:
            raise ValueError(f"list {self.shm.name!r} is closed: attach to it again")
        return self.shm.buf

    def _entry_at(self, position: int) -> int:
        if not -len(self) <= position < len(self):
            raise IndexError(f"index {position} is out of range for {len(self)} items")
        return _COUNT.size + position % len(self) * _ENTRY.size

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: int | slice) -> Any:
        if isinstance(position, slice):
            return list(self)[position]
        return self._item(self._buf, position)

    def _item(self, memory: bytes | memoryview, position: int) -> Any:
        offset, _, length, kind = _ENTRY.unpack_from(memory, self._entry_at(position))
        return _decode(_TYPES[kind], bytes(memory[offset : offset + length]))

    def _copy(self) -> bytes:
        """The memory, for calls that a debugger makes. A request raises where a load would end the
        process.
        """
        return self.shm._handle.read(0, self.shm.size)

    def __setitem__(self, position: int, value: Any) -> None:
        entry = self._entry_at(position)
        kind, data = _encode(value)
        offset, room, _, _ = _ENTRY.unpack_from(self._buf, entry)
        if len(data) > room:
            raise ValueError(
                f"an item of {len(data)} bytes exceeds available storage: "
                f"item {position} has {room} bytes"
            )
        self._buf[offset : offset + len(data)] = data
        # `pack_into` would first clear the entry, which other processes read.
        self._buf[entry : entry + _ENTRY.size] = _ENTRY.pack(offset, room, len(data), kind)

    def __reduce__(self) -> tuple[Any, ...]:
        return _attach, (self.__class__, self.shm.name, *_pickles.identity_of(self.shm._core))

    def __repr__(self) -> str:
        try:
            memory = self._copy()
        except Error as error:
            return f"{self.__class__.__name__}(<{error.kind}>, name={self.shm.name!r})"
        items = [self._item(memory, at) for at in range(len(self))]
        return f"{self.__class__.__name__}({items}, name={self.shm.name!r})"

    def _get_packing_format(self, position: int, memory: bytes | None = None) -> str:
        _, room, _, kind = _ENTRY.unpack_from(memory or self._buf, self._entry_at(position))
        return _FORMATS.get(_TYPES[kind], f"{room}s")

    @property
    def format(self) -> str:
        """The formats of all items, as for the module `struct`."""
        memory = self._copy()
        return "".join(self._get_packing_format(at, memory) for at in range(len(self)))


def _encode(item: Any) -> tuple[int, bytes]:
    kind = type(item)
    if kind not in _TYPES:
        raise TypeError(
            f"a {kind.__name__} cannot be shared: use int, float, bool, str, bytes or None"
        )
    if kind in _FORMATS:
        return _TYPES.index(kind), struct.pack("<" + _FORMATS[kind], item)
    return _TYPES.index(kind), item.encode() if kind is str else item


def _decode(kind: type, data: bytes) -> Any:
    if kind in _FORMATS:
        return None if kind is type(None) else struct.unpack("<" + _FORMATS[kind], data)[0]
    return data.decode() if kind is str else data
