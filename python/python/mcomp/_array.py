"""`Array`: an array in the memory of a cluster."""

from __future__ import annotations

import json
import operator
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.lib.stride_tricks import as_strided

from mcomp import _display, _values
from mcomp._cluster import Cluster, _default_cluster
from mcomp._core import Mapping
from mcomp._errors import MapError, UsageError, make

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, DTypeLike

    from mcomp._core import Allocation

_LABEL = "array"
"""Label of an allocation with the dtype, the shape and the order of its array, as JSON."""

_MANY_PARTS = 1 << 16
"""Parts of one request to the extension. More are sent in several."""

_CLOSE = 4
"""Elements between which there are fewer bytes than their own size times this are read with what is between them."""

_TRUST_SECONDS = 0.05
"""Time after which a handle looks up its name again. By default, replaced memory stays unused for twice as long."""


class Array:
    """An array in the memory of a cluster. Every process with the same name uses the same memory.

    `a[i]` returns a NumPy array of your own, and `a[i] = v` writes. Both take the basic indices of NumPy: integers, slices,
    `...`, `None` and names of fields. `a[i] += 1` is a read and a write, not an atomic operation: see `add`. A write is
    atomic inside one block of 4 KiB, and not over a whole line. `a + 1` is a `TypeError`: compute with `a[...]` or `map`.
    """

    __slots__ = (
        "_addr",
        "_cluster",
        "_core",
        "_generation",
        "_label",
        "_mode",
        "_origin",
        "_shadow",
        "_trusted",
        "name",
        "order",
    )

    def __init__(self, cluster: Cluster, allocation: Allocation, mode: str) -> None:
        label = dict(allocation.labels).get(_LABEL)
        if label is None:
            raise make("usage", f"{allocation.name!r} is no array: read() returns its bytes")
        description = json.loads(label)
        dtype = _dtype_of(description["dtype"])
        shape = tuple(description["shape"])
        self.name = allocation.name or ""
        self.order = description["order"]
        self._cluster, self._core, self._label = cluster, cluster._core, label
        self._trusted = time.monotonic() + _TRUST_SECONDS, _values.removals
        self._addr, self._generation = allocation.addr, allocation.generation
        self._mode = mode
        self._shadow: np.ndarray[Any, Any] = _shadow(dtype, shape, self.order)
        self._origin = self._shadow.ctypes.data
        if self._shadow.nbytes > allocation.size:
            raise make("usage", f"{allocation.name!r} has {allocation.size} bytes, too few for its shape {shape}")

    @property
    def dtype(self) -> np.dtype[Any]:
        """Type of the elements."""
        return self._shadow.dtype

    @property
    def shape(self) -> tuple[int, ...]:
        """Number of elements in each dimension."""
        return self._shadow.shape

    @property
    def ndim(self) -> int:
        """Number of dimensions."""
        return self._shadow.ndim

    @property
    def size(self) -> int:
        """Number of elements."""
        return self._shadow.size

    @property
    def nbytes(self) -> int:
        """Size in bytes."""
        return self._shadow.nbytes

    @property
    def addr(self) -> int:
        """First address of the array in the cluster."""
        return self._addr

    @property
    def servers(self) -> range:
        """Ids of the servers that hold the array."""
        each = self._core.server_size
        return range(self._addr // each, (self._addr + max(self.nbytes, 1) - 1) // each + 1)

    def __len__(self) -> int:
        return len(self._shadow)

    def _facts(self) -> dict[str, object]:
        servers = ",".join(map(str, self.servers))
        return {"shape": self.shape, "dtype": self.dtype, "server": servers, "size": _display.size(self.nbytes)}

    def __repr__(self) -> str:
        return f"<mcomp.Array {self.name!r} {' '.join(f'{key}={value}' for key, value in self._facts().items())}>"

    def _repr_html_(self) -> str:
        return _display.table(("mcomp.Array", self.name), *self._facts().items())

    def __reduce__(self) -> tuple[Any, ...]:
        cluster = None if self._cluster._is_default else self._cluster
        return _load, (self.name, self._mode, zlib.crc32(self._label.encode()), cluster)

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> np.ndarray[Any, Any]:
        if copy is not False:
            return np.asarray(self.read(), dtype)
        if dtype is not None and np.dtype(dtype) != self.dtype:
            raise make("usage", f"{self.name!r} has dtype {self.dtype}, so {dtype} needs a copy: leave out copy=False")
        try:
            return self._map()
        except MapError as error:
            raise make("usage", f"{self.name!r} cannot be used without a copy: {error}") from error

    def __iter__(self) -> Iterator[Any]:
        return (self[i] for i in range(len(self)))

    def __getitem__(self, index: Any) -> Any:
        view = self._view(index)
        found = self._read(view, None)
        self._check_name()
        # Like NumPy, an index for one element returns a scalar.
        return found[()] if view.ndim == 0 and not _has_ellipsis(index) else found

    def __setitem__(self, index: Any, value: ArrayLike) -> None:
        self._write(*self._assignment(index, value))

    def _assignment(self, index: Any, value: ArrayLike) -> tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]:
        """The view of an index, and its new elements."""
        view = self._view(index)
        if isinstance(value, np.ndarray) and (value.dtype, value.shape) == (view.dtype, view.shape):
            data = np.asarray(value)
        else:
            data = np.empty_like(view, subok=False)
            data[...] = value
        self._check_writable()
        self._check_name()
        return view, data

    def _as_write(self, index: Any, value: ArrayLike) -> tuple[int, bytes]:
        """The address and the bytes of an assignment to contiguous elements."""
        view, data = self._assignment(index, value)
        if not _is_contiguous(view):
            raise make("usage", f"the elements {index!r} of {self.name!r} are not contiguous: assign them directly")
        return self._addr + self._offset(view), data.tobytes("C" if view.flags.c_contiguous else "F")

    def _check_writable(self) -> None:
        if self._mode == "r":
            raise make("usage", f"{self.name!r} was attached with mode='r': attach it with mode='r+' to write")

    def _check_name(self, *, always: bool = False) -> None:
        """Raises if the name has other memory now. This precedes a write, and follows a read."""
        now, removals = time.monotonic(), _values.removals
        if not always and now < self._trusted[0] and removals == self._trusted[1]:
            return
        present = self._core.find(self.name)
        if present is None or present.generation != self._generation:
            self._core.read(self._addr, 1)  # After a restore, this has the better error.
            raise make("not_found", f"{self.name!r} was removed or replaced after it was attached: attach it again")
        self._trusted = now + _TRUST_SECONDS, removals

    def read(self, index: Any = ..., out: np.ndarray[Any, Any] | None = None) -> np.ndarray[Any, Any]:
        """Returns the elements of an index. `out` is filled and returned if it is given."""
        view = self._view(index)
        if out is not None and (out.shape != view.shape or out.dtype != view.dtype):
            text = f"out has shape {out.shape} and dtype {out.dtype}: it needs {view.shape} and {view.dtype}"
            raise make("usage", text)
        found = self._read(view, out)
        self._check_name()
        return found

    @contextmanager
    def map(self, mode: str = "r+") -> Iterator[np.ndarray[Any, Any]]:
        """The shared memory itself as a NumPy array, for a `with` block. At its end, the servers have all stores.

        Mode "r" gives an array for reading only. The memory stays mapped while a part of the array is in use. That
        holds after `remove` too. After a restore, an access ends the process, as with a mapped file that was truncated.
        """
        array = self._map(mode)
        yield array
        if isinstance(array.base, Mapping):
            array.base.sync()

    @contextmanager
    def map_release(self) -> Iterator[np.ndarray[Any, Any]]:
        """A private copy for a `with` block. At its end, only the changed bytes are written; after an exception, none.

        So many processes can change different elements of one page, such as columns. This works with replicas too, and needs
        twice the size of the array in this process. Storing the value that an element had is no change.
        """
        self._check_writable()
        memory = self._core.map_release(self.name)
        self._check_name(always=True)
        array = np.ndarray(self.shape, self.dtype, memory, 0, self._shadow.strides)
        try:
            yield array
        finally:
            array.flags.writeable = False
        memory.release()

    def _map(self, mode: str = "r+") -> np.ndarray[Any, Any]:
        _check_mode(mode)
        if self.size == 0:
            return np.empty_like(self._shadow, subok=False)
        is_writable = "+" in mode and "+" in self._mode
        memory = self._cluster._map(self.name, is_writable)
        self._check_name(always=True)
        return np.ndarray(self.shape, self.dtype, memory, 0, self._shadow.strides)

    def add(self, index: Any, value: int) -> int:
        """Adds to one integer of 8 bytes, wraps around, and returns the value before. Atomic, and done exactly once."""
        self._check_writable()
        return self._from_bits(index, self._core.add(self._integer(index), operator.index(value) % 2**64))

    def compare_exchange(self, index: Any, expected: int, new: int) -> bool:
        """Stores `new` in one integer of 8 bytes if it is `expected`, and returns whether it was. Atomic, and done once."""
        self._check_writable()
        addr = self._integer(index)
        return self._core.compare_exchange(addr, operator.index(expected) % 2**64, operator.index(new) % 2**64)[0]

    def wait(self, index: Any, seen: int, timeout: float | None = None) -> int:
        """Sleeps until one integer of 8 bytes differs from `seen`, and returns it. See `Cluster.wait`."""
        value = self._cluster.wait(self._integer(index), seen, timeout)
        self._check_name()
        return self._from_bits(index, value)

    def notify(self, index: Any) -> bool:
        """Lets all callers of `wait` for this integer read it again. Returns whether any of them was asleep."""
        return self._core.notify(self._integer(index))

    def _integer(self, index: Any) -> int:
        view = self._view(index)
        if view.size != 1 or view.dtype.str not in ("<i8", "<u8"):
            text = f"{index!r} selects {view.size} elements of {view.dtype}: atomic operations need one int64 or uint64"
            raise make("usage", text)
        self._check_name()
        return self._addr + self._offset(view)

    def _from_bits(self, index: Any, value: int) -> int:
        return value - 2**64 if value >= 2**63 and self._view(index).dtype.kind == "i" else value

    # NumPy itself says which bytes an index means: `_shadow` has the shape and the strides of the array, but no memory.
    # Nothing may read its elements.

    def _view(self, index: Any) -> np.ndarray[Any, Any]:
        parts = index if isinstance(index, tuple) else (index,)
        for part in parts:
            if not (part is None or part is ... or isinstance(part, (slice, str)) or _is_integer(part)):
                raise IndexError(
                    f"{part!r} is not an index of a shared array: use integers, slices, ..., None and names of fields, "
                    "or read() the array first"
                )
        if isinstance(index, str) or _has_ellipsis(index):
            return self._shadow[index]
        return self._shadow[(*parts, ...)]

    def _offset(self, view: np.ndarray[Any, Any]) -> int:
        return view.ctypes.data - self._origin

    def _read(self, view: np.ndarray[Any, Any], out: np.ndarray[Any, Any] | None) -> np.ndarray[Any, Any]:
        core, addr = self._core, self._addr + self._offset(view)
        if out is None:
            out = np.empty_like(view, subok=False)
        if out.size == 0:
            return out
        if view.strides == out.strides and _is_contiguous(out):
            _display.transfer(core.read_into, addr, _bytes_of(out), self.name)
            return out
        first, end = _bounds(view)
        if end - first <= _CLOSE * view.nbytes:
            span = np.empty(end - first, "u1")
            core.read_into(addr + first, span)
            out[...] = np.ndarray(view.shape, view.dtype, span, -first, view.strides)
            return out
        for part, of_out in _parts(view, out):
            starts, length = _runs(part)
            found = np.empty(part.shape, part.dtype)
            base = self._addr + self._offset(part)
            core.gather([base + start for start in starts], length, _bytes_of(found))
            of_out[...] = found
        return out

    def _write(self, view: np.ndarray[Any, Any], data: np.ndarray[Any, Any]) -> None:
        core = self._core
        if view.size == 0:
            return
        if _is_contiguous(view):
            ordered = np.empty_like(view, subok=False)
            if data.strides != ordered.strides or not _is_contiguous(data):
                ordered[...] = data
                data = ordered
            _display.transfer(core.write, self._addr + self._offset(view), _bytes_of(data), self.name, writes=True)
            return
        for part, of_data in _parts(view, data):
            starts, length = _runs(part)
            base = self._addr + self._offset(part)
            core.scatter([base + start for start in starts], length, _bytes_of(np.ascontiguousarray(of_data)))


def create(cluster: Cluster, name: str, shape: int | tuple[int, ...], dtype: DTypeLike, order: str, lifetime: str) -> Array:
    """See `Cluster.create`."""
    dimensions = tuple(operator.index(length) for length in np.atleast_1d(shape))
    if any(length < 0 for length in dimensions):
        raise make("usage", f"{shape} is not a shape: lengths are at least 0")
    shadow = _shadow(np.dtype(dtype), dimensions, order)
    if lifetime == "process":
        return Array(cluster, cluster._core.allocate(max(shadow.nbytes, 1), name, [_label(shadow, order)], True), "r+")
    if lifetime != "forever":
        raise make("usage", f"{lifetime!r} is not a lifetime: use 'forever' or 'process'")
    return _publish(cluster, name, shadow, order, None, False)


def put(cluster: Cluster, name: str, array: ArrayLike, replace: bool) -> Array:
    """See `Cluster.put`."""
    if isinstance(array, np.ma.MaskedArray):
        raise TypeError(f"cannot store the mask of {name!r}: put `array.data` and `array.mask` under two names")
    data = np.asarray(array)
    order = "F" if data.flags.f_contiguous and not data.flags.c_contiguous else "C"
    return _publish(cluster, name, _shadow(data.dtype, data.shape, order), order, data, replace)


def attach(cluster: Cluster, name: str, mode: str) -> Array:
    """See `Cluster.attach`."""
    _check_mode(mode)
    return Array(cluster, cluster._find(name), mode)


def _check_mode(mode: str) -> None:
    if mode not in ("r", "r+"):
        raise make("usage", f"{mode!r} is not a mode: use 'r' or 'r+'")


def _label(shadow: np.ndarray[Any, Any], order: str) -> tuple[str, str]:
    return _LABEL, json.dumps({"dtype": _dtype_to_json(shadow.dtype), "shape": shadow.shape, "order": order})


def _publish(
    cluster: Cluster, name: str, shadow: np.ndarray[Any, Any], order: str, data: np.ndarray[Any, Any] | None, replace: bool
) -> Array:
    memory = None if data is None else _bytes_of(np.asarray(data, order=order))  # type: ignore[call-overload]
    allocation = _values.store(cluster._core, name, memory, shadow.nbytes, (_label(shadow, order),), replace)
    return Array(cluster, allocation, "r+")


def _load(name: str, mode: str, checksum: int, cluster: Cluster | None) -> Array:
    """The array of a pickle. The checksum is that of its type and shape."""
    array = (cluster or _default_cluster()).attach(name, mode=mode)
    if zlib.crc32(array._label.encode()) != checksum:
        raise make("usage", f"{array!r} had another dtype or shape when it was pickled: send it again")
    return array


class _Shadow(np.ndarray[Any, Any]):
    """An array without memory. Debuggers and tracebacks print variables, so its text must not need the elements."""

    def __repr__(self) -> str:
        return f"<shadow shape={self.shape} dtype={self.dtype}>"

    __str__ = __repr__


def _shadow(dtype: np.dtype[Any], shape: tuple[int, ...], order: str) -> np.ndarray[Any, Any]:
    """An array with this shape whose elements have no memory."""
    if dtype.hasobject:
        raise TypeError(f"dtype {dtype} contains Python objects, which exist in one process only: use a type of fixed size")
    if dtype.itemsize == 0:
        raise make("usage", f"elements of dtype {dtype} have no bytes: give the length, as in 'S16'")
    if order not in ("C", "F"):
        raise make("usage", f"{order!r} is not an order: use 'C' or 'F'")
    strides, step = [], dtype.itemsize
    for length in reversed(shape) if order == "C" else shape:
        strides.append(step)
        step *= max(length, 1)
    return as_strided(np.empty(1, dtype), shape, strides[::-1] if order == "C" else strides, writeable=False).view(_Shadow)


def _is_integer(value: Any) -> bool:
    return hasattr(value, "__index__") and not isinstance(value, (bool, np.bool_)) and getattr(value, "ndim", 0) == 0


def _has_ellipsis(index: Any) -> bool:
    return index is ... or (isinstance(index, tuple) and any(part is ... for part in index))


def _is_contiguous(array: np.ndarray[Any, Any]) -> bool:
    return array.flags.c_contiguous or array.flags.f_contiguous


def _bytes_of(array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """The memory of a contiguous array. Some types, such as datetime64, have no buffer of their own."""
    line = array if array.flags.c_contiguous else array.T
    return line.reshape(-1).view("u1")


def _bounds(view: np.ndarray[Any, Any]) -> tuple[int, int]:
    """First byte and end of a view, counted from its element 0."""
    steps = [(length - 1) * stride for length, stride in zip(view.shape, view.strides, strict=True)]
    return sum(min(step, 0) for step in steps), sum(max(step, 0) for step in steps) + view.itemsize


def _runs(view: np.ndarray[Any, Any]) -> tuple[list[int], int]:
    """Where the contiguous parts of a view begin, counted from its element 0, and the bytes of each."""
    length, inner = view.itemsize, view.ndim
    while inner > 0 and (view.strides[inner - 1] == length or view.shape[inner - 1] == 1):
        inner -= 1
        length *= view.shape[inner]
    starts = np.zeros((), "i8")
    for count, stride in zip(view.shape[:inner], view.strides[:inner], strict=True):
        starts = starts[..., None] + np.arange(count) * stride
    return starts.reshape(-1).tolist(), length


def _parts(view: np.ndarray[Any, Any], other: np.ndarray[Any, Any]) -> Iterator[tuple[np.ndarray[Any, Any], ...]]:
    """Splits two arrays of the same shape into parts that one request can carry."""
    if view.size <= _MANY_PARTS:
        yield view, other
        return
    longest = max(range(view.ndim), key=lambda dimension: view.shape[dimension])
    half = view.shape[longest] // 2
    for part in (slice(None, half), slice(half, None)):
        index = (slice(None),) * longest + (part,)
        yield from _parts(view[index], other[index])


def _dtype_to_json(dtype: np.dtype[Any]) -> Any:
    described = np.lib.format.dtype_to_descr(dtype)
    # Types of other packages, such as bfloat16, are only known by their name.
    return described if dtype.names or np.dtype(described) == dtype else {"name": dtype.name}


def _dtype_of(described: Any) -> np.dtype[Any]:
    if isinstance(described, dict):
        try:
            import ml_dtypes  # noqa: F401  # registers its names
        except ImportError as error:
            raise UsageError(f"dtype {described['name']} needs the package ml_dtypes") from error
        return np.dtype(described["name"])
    return np.lib.format.descr_to_dtype(_with_tuples(described))


def _with_tuples(described: Any) -> Any:
    """JSON has no tuples, which the description of a field is."""
    if isinstance(described, str):
        return described
    if described and isinstance(described[0], list):
        return [tuple(_field(field)) for field in described]
    return tuple(_field(described))


def _field(field: list[Any]) -> Iterator[Any]:
    """The name, the type and perhaps the shape of a field. A title and a name are a list of two strings."""
    name, kind, *shape = field
    yield tuple(name) if isinstance(name, list) else name
    yield _with_tuples(kind)
    yield from (tuple(part) for part in shape)
