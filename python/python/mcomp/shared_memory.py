"""Cluster-wide replacements for the classes in `multiprocessing.shared_memory`.

Processes on any machine can attach to this memory, and snapshots include it. Unlike in the standard
library, it is never freed when a process exits, only by `SharedMemory.unlink`.

Both classes attach as soon as they are unpickled, as in the standard library. That would also
happen in Dask's scheduler, so pass only their name to a Dask task.
"""

from __future__ import annotations

import contextlib
import struct
import uuid
import weakref
from collections.abc import Iterable, Sequence
from typing import Any

from mcomp import _core, _mapping_registry, _named_bytes, _pickles, _tasks
from mcomp._cluster import Cluster, _unpickle, default_cluster
from mcomp._errors import Error, ExistsError
from mcomp._places import find

__all__ = ["ShareableList", "SharedMemory"]


def _make_filename() -> str:
    return f"psm_{uuid.uuid4().hex[:8]}"


def _create(
    core: _core.Cluster, name: str | None, size: int, data: bytearray | None = None
) -> _core.Allocation:
    """Store `data`, or else zeros, under `name` or under an unused random name."""
    while True:
        try:
            return _named_bytes.store(core, name or _make_filename(), data, size)
        except ExistsError:
            if name:
                raise


def _attach(kind: Any, name: str, identity: _pickles.Identity, _nonce: object = None) -> Any:
    """Load a pickled `SharedMemory` or `ShareableList`. Stored pickles refer to this function.

    Unlike our other loaders, this one attaches immediately and can fail, as in CPython.
    """
    return kind(name=name, cluster=_unpickle(identity))


class SharedMemory:
    """A named block of cluster memory, mapped into this process as `buf`.

    Parameters
    ----------
    name : str, optional
        The name to create or attach to. When creating, it defaults to a random name.
    create : bool, default False
        Create new, zero-filled memory instead of attaching to existing memory.
    size : int, default 0
        Number of bytes to create. Ignored when attaching.
    track : bool, default True
        Ignored. Accepted for compatibility with the standard library.
    cluster : Cluster, optional
        Defaults to the cluster of the module-level functions.

    Raises
    ------
    FileExistsError
        If `create` is true and the name is taken.
    FileNotFoundError
        If `create` is false and the name does not exist.
    MemoryError
        If the cluster has too little free memory. The standard library would instead crash with
        SIGBUS at a later store.
    ValueError
        If `size` is negative, or zero when creating, or if `name` is missing when attaching.
    mcomp.errors.MapError
        If the memory cannot be mapped.

    Examples
    --------
    >>> from mcomp.shared_memory import SharedMemory
    >>> first = SharedMemory(create=True, size=5)
    >>> first.buf[:] = b"hello"
    >>> second = SharedMemory(first.name)  # usually in another process
    >>> bytes(second.buf)
    b'hello'
    """

    def __init__(
        self,
        name: str | None = None,
        create: bool = False,
        size: int = 0,
        *,
        track: bool = True,
        cluster: Cluster | None = None,
    ) -> None:
        if size < 0 or (create and size == 0):
            raise ValueError("'size' must be a positive number different from zero")
        if name is None and not create:
            raise ValueError("'name' can only be None if create=True")
        core = (cluster or default_cluster)._core
        if name is None or create:
            allocation = _create(core, name, size)
        else:
            allocation = find(core, name)
        self._map(core, allocation, is_new=create)

    def _map(self, core: _core.Cluster, allocation: _core.Allocation, is_new: bool) -> None:
        self._core = core
        self._name = allocation.name or ""
        self._size = allocation.size
        try:
            self._handle = core.open(allocation)
            mapping = _mapping_registry.new(self._handle, self._name)
            _tasks.note_mapping(_mapping_registry.has_writable)
        except BaseException:
            if is_new:
                with contextlib.suppress(Error):
                    core.free(allocation.addr, allocation.generation)
            raise
        self._mapping: _core.Mapping | None = mapping
        self._buf: memoryview | None = memoryview(mapping)
        # `np.ndarray(buffer=buf)` keeps a reference to the memoryview object, but does not stop it
        # from being released. Keep the mapping alive for as long as that object exists, so that
        # such an array never points to unmapped memory.
        keep_alive = weakref.finalize(self._buf, lambda _: None, mapping)
        keep_alive.atexit = False

    def __reduce__(self) -> tuple[Any, ...]:
        _pickles.check_is_not_saved(self._name, "a copy such as bytes(memory.buf)")
        identity = _pickles.identity_of(self._core)
        return _attach, (self.__class__, self._name, identity, *_pickles.token_nonce())

    def __repr__(self) -> str:
        return f"{self.__class__.__name__}({self._name!r}, size={self._size})"

    @property
    def buf(self) -> memoryview | None:
        """The memory as a writable `memoryview`, or None after `close`."""
        return self._buf

    @property
    def name(self) -> str:
        """The name by which other processes attach."""
        return self._name

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self._size

    def close(self) -> None:
        """Stop using the memory through this object, without freeing it in the cluster.

        An array made with ``np.ndarray(buffer=shm.buf)`` does not count as a view. It does not
        prevent closing, and the memory stays mapped for as long as that array exists.

        Raises
        ------
        BufferError
            If a slice or another view of `buf` still exists. Delete it, and call `close` again.

        Examples
        --------
        >>> shm = mcomp.shared_memory.SharedMemory(create=True, size=5)
        >>> shm.close()
        >>> shm.buf is None
        True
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
        """Remove the name from the cluster. The memory is freed once nobody maps it any more.

        Raises
        ------
        FileNotFoundError
            If the name has already been removed.

        Examples
        --------
        >>> shm = mcomp.shared_memory.SharedMemory("block", create=True, size=5)
        >>> shm.close()
        >>> shm.unlink()
        >>> mcomp.ls("block")
        []
        """
        self._core.free_named(self._name)


_COUNT = struct.Struct("<Q")
_ENTRY = struct.Struct("<QQQQ")
"""An item's entry: its offset, capacity and length in bytes, and its type's index in `_TYPES`."""

_TYPES = (int, float, bool, type(None), str, bytes)
_FORMATS: dict[type, str] = {int: "q", float: "d", bool: "xxxxxxx?", type(None): "xxxxxx?x"}


class ShareableList(Sequence[Any]):
    """A fixed-length list of numbers, strings, bytes and None in cluster memory.

    Items can be replaced, but a new value must fit in the space reserved for the original one.
    Unlike in the standard library, strings and bytes keep their trailing NULs.

    Parameters
    ----------
    sequence : iterable, optional
        The initial items, of type int, float, bool, str, bytes or None. Omit this and pass `name`
        to attach to an existing list.
    name : str, optional
        The name to create or attach to. When creating, it defaults to a random name.
    cluster : Cluster, optional
        Defaults to the cluster of the module-level functions.

    Attributes
    ----------
    shm : SharedMemory
        The underlying memory. Use it to close or unlink the list.

    Raises
    ------
    FileExistsError
        If the name is taken when creating.
    FileNotFoundError
        If the name does not exist when attaching.
    TypeError
        If an item has an unsupported type.

    Examples
    --------
    >>> from mcomp.shared_memory import ShareableList
    >>> first = ShareableList([1, 2.5, "three"], name="items")
    >>> second = ShareableList(name="items")  # usually in another process
    >>> second[0] = 10
    >>> list(first)
    [10, 2.5, 'three']
    """

    # Memory layout: the item count (`_COUNT`), one `_ENTRY` per item, and then the items' bytes.

    def __init__(
        self,
        sequence: Iterable[Any] | None = None,
        *,
        name: str | None = None,
        cluster: Cluster | None = None,
    ) -> None:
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
        # The name must appear with the items, or a process that attaches would see an empty list.
        core = (cluster or default_cluster)._core
        self.shm = SharedMemory.__new__(SharedMemory)
        self.shm._map(core, _create(core, name, len(memory), memory), is_new=True)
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
        """Read the list's bytes with an explicit read call instead of through the mapping.

        We use this for `repr` and for properties, which debuggers evaluate on their own. If the
        memory is gone, the read raises an exception, whereas a load from the mapping could kill the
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
        # Avoid `pack_into`, which zeroes the entry first, while other processes might be reading
        # it.
        self._buf[entry : entry + _ENTRY.size] = _ENTRY.pack(offset, room, len(data), kind)

    def __reduce__(self) -> tuple[Any, ...]:
        _pickles.check_is_not_saved(self.shm.name, "a copy such as list(items)")
        identity = _pickles.identity_of(self.shm._core)
        return _attach, (self.__class__, self.shm.name, identity, *_pickles.token_nonce())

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
        """The `struct` format codes of all items, concatenated."""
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
