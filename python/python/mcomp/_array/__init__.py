"""`Array`: an array in the memory of a cluster.

An array is a handle of one allocation and a `View` of its elements. It never looks up its name
again: the servers reject its requests after the allocation has ended. The array of a shard has the
same handle, and a view of some rows.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, SupportsIndex

import numpy as np

from mcomp import _core, _display, _mapped, _mappings, _pickles, _shards, _values
from mcomp._array import _accumulate, _assignment, _label, _signals, _transfer
from mcomp._array._operators import Operators, read_only
from mcomp._array._view import View, is_element
from mcomp._errors import MapError, NotFoundError, make
from mcomp._places import find, handle_of

if TYPE_CHECKING:
    import dask.array
    from numpy.typing import ArrayLike, DTypeLike, NDArray

_JOBLIB_PROTOCOL = 3
"""Protocol of the pickles that joblib hashes. It has no other hook for the key of a cache."""


class Array(Operators):
    """An array in the memory of a cluster. Every process with the same name uses the same memory.

    `a[i]` returns a NumPy array of your own, and `a[i] = v` writes. Both take all indices of NumPy,
    and the last duplicate wins. `a[i] += 1` is a read and a write, not an atomic operation: see
    `add_at`. An access is atomic inside one block of 4 KiB, so rows of 2**n bytes up to that size
    never tear: see `align_rows` of `create`. `a + 1` and `a == 0` are a `TypeError`: compute with
    `a[...]` or `map`. After the array was removed or replaced, each access raises
    `FileNotFoundError`.
    """

    __slots__ = ("_allocation", "_handle", "_mode", "_name", "_order", "_rows", "_whole")

    def __init__(self, core: _core.Cluster, allocation: _core.Allocation, mode: str) -> None:
        self._whole, self._order = _label.decode(allocation)
        self._handle = handle_of(core, allocation)
        self._allocation = allocation
        self._name = allocation.name or ""
        self._mode = "r" if _values.IMMUTABLE in allocation.labels else mode
        self._rows: tuple[int, int] | None = None

    def _with_rows(self, rows: slice) -> Array:
        """A view of consecutive rows. `_rows` has their start and their end in the stored array."""
        if (rows.start, rows.stop) == (0, self.shape[0] if self.shape else 1):
            return self
        part = Array.__new__(Array)
        for slot in Array.__slots__:
            setattr(part, slot, getattr(self, slot))
        first = self._rows[0] if self._rows else 0
        part._rows = (first + rows.start, first + rows.stop)
        whole = self._whole if self.shape else self._whole.select(np.newaxis)
        part._whole = whole.select(rows)
        return part

    def _bytes(self) -> tuple[int, int]:
        """Start and end of the bytes that the array uses in its allocation."""
        if self._rows is None:
            return 0, self._allocation.size
        return self._whole.bounds() if self.size else (0, 0)

    @property
    def name(self) -> str:
        """Name with which other processes attach."""
        return self._name

    @property
    def order(self) -> str:
        """Order of the elements in the memory: "C" or "F"."""
        return self._order

    @property
    def dtype(self) -> np.dtype[Any]:
        """Type of the elements."""
        return self._whole.dtype

    @property
    def shape(self) -> tuple[int, ...]:
        """Number of elements in each dimension."""
        return self._whole.shape

    @property
    def ndim(self) -> int:
        """Number of dimensions."""
        return len(self._whole.shape)

    @property
    def size(self) -> int:
        """Number of elements."""
        return self._whole.size

    @property
    def nbytes(self) -> int:
        """Bytes of the elements, without the padding of aligned rows."""
        return self._whole.nbytes

    @property
    def addr(self) -> int:
        """First address in the cluster; a split array has none. Calls with it continue after the
        array has ended.
        """
        if self._allocation.is_split:
            raise AttributeError("addr")
        return self._allocation.addr + self._whole.offset

    @property
    def shards(self) -> tuple[_shards.Shard, ...]:
        """The rows of each server, in their order. A row that spans two servers belongs to that of
        its first byte.
        """
        found = _shards.rows_by_server(self._handle, self._whole)
        return tuple(_shards.Shard(server, rows, self._with_rows(rows)) for server, rows in found)

    @property
    def local(self) -> Array:
        """The rows on this machine, perhaps none, as a view. Raises `ValueError` unless they are
        adjacent.
        """
        return self._with_rows(_shards.local_rows(self._handle, self._whole, self._name))

    def to_dask(self, chunks: Any = "auto") -> dask.array.Array:
        """A Dask array that reads this one when it is computed. `chunks` is Dask's, but no chunk
        crosses a shard.

        With a `Client`, each chunk is read on the machine of its shard, and the result can only be
        computed by that client. Each call gives a new token, so Dask reuses no result of an earlier
        call.
        """
        from mcomp import _dask

        return _dask.to_dask(self, self.shards, chunks)

    def _facts(self) -> dict[str, object]:
        # A server may hold bytes of a whole array, although no row begins there.
        facts: dict[str, object] = {}
        if self._rows:
            facts["rows"] = "{}:{}".format(*self._rows)
            servers = [server for server, _ in _shards.rows_by_server(self._handle, self._whole)]
        else:
            servers = [server for server, _ in self._handle.shard_ends()]
        facts["shape"] = self.shape
        facts["dtype"] = self.dtype
        facts["server"] = ",".join(map(str, servers))
        facts["size"] = _display.size(self.nbytes)
        return facts

    def __repr__(self) -> str:
        facts = " ".join(f"{key}={value}" for key, value in self._facts().items())
        return f"<mcomp.Array {self.name!r} {facts}>"

    def _repr_html_(self) -> str:
        return _display.table(("mcomp.Array", self.name), *self._facts().items())

    # Pickles and caches

    def __reduce__(self) -> tuple[Any, ...]:
        identity = _pickles.identity_of(self._handle)
        allocation = self._allocation
        return _unpickle, (
            identity,
            self.name,
            allocation.addr,
            allocation.generation,
            self._mode,
            self._rows,
        )

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        load, arguments = self.__reduce__()
        if protocol == _JOBLIB_PROTOCOL:
            return load, (*arguments, self._checksum())
        return load, arguments

    def __dask_tokenize__(self) -> tuple[object, ...]:
        return (
            "mcomp.Array",
            self._handle.name,
            self._allocation.generation,
            self._mode,
            self._rows,
            self._checksum(),
        )

    def _checksum(self) -> int:
        start, end = self._bytes()
        return self._handle.checksum(start, end - start)

    # Reads and writes

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> NDArray[Any]:
        needs_cast = dtype is not None and np.dtype(dtype) != self.dtype
        if copy or (needs_cast and copy is None):
            return np.asarray(self.read(), dtype)
        if copy is None:
            return read_only(self.read())
        if needs_cast:
            raise make(
                "usage",
                f"{self.name!r} has dtype {self.dtype}, "
                f"and converting it to {dtype} requires a copy: omit copy=False",
            )
        try:
            return self.mapped()
        except MapError as error:
            raise make("usage", f"{self.name!r} cannot be used without a copy: {error}") from error

    def __getitem__(self, index: Any) -> Any:
        view = self._whole.select(index)
        found = self._read(view, self._zeros(view))
        return found[()] if is_element(index, view) else found

    def __getitems__(self, ids: ArrayLike) -> list[NDArray[Any]]:
        """Returns `[a[i] for i in ids]`, in one round trip. A `DataLoader` of PyTorch calls this
        for each batch.
        """
        positions = np.asarray(ids)
        return list(self[positions]) if positions.size > 0 else []

    def __setitem__(self, index: Any, value: ArrayLike) -> None:
        _transfer.write(self._handle, *self._assignment(index, value), self._name)

    def read(self, index: Any = ..., out: NDArray[Any] | None = None) -> NDArray[Any]:
        """Returns the elements of an index. `out` is filled and returned if it is given."""
        view = self._whole.select(index)
        if out is None:
            return self._read(view, self._zeros(view))
        if not isinstance(out, np.ndarray):
            raise TypeError(f"out has type {type(out).__name__}: pass a NumPy array")
        if out.shape != view.shape or out.dtype != view.dtype:
            text = (
                f"out has shape {out.shape} and dtype {out.dtype}: "
                f"pass an array with shape {view.shape} and dtype {view.dtype}"
            )
            raise make("usage", text)
        self._read(view, np.asarray(out))
        return out

    def write(
        self, index: Any, values: ArrayLike, *, signal: tuple[Array, Any] | None = None
    ) -> None:
        """Like `a[index] = values`. With `signal=(counters, i)`, it then adds 1 to the integer
        `counters[i]`, exactly once.

        A process that sees the new count also sees all values. The count never grows after an
        incomplete write. Up to 1 MiB take one round trip if one server without replicas has the
        elements and the counter, and otherwise two.
        """
        if signal is None:
            self[index] = values
            return
        if not (
            isinstance(signal, (tuple, list)) and len(signal) == 2 and isinstance(signal[0], Array)
        ):
            raise TypeError(
                f"invalid signal {signal!r}: pass a pair of an mcomp.Array and an index"
            )
        counters, counter_index = signal
        counter = counters._counter(counter_index)
        _signals.write(self._handle, *self._assignment(index, values), self._name, counter)

    def _read(self, view: View, out: NDArray[Any]) -> NDArray[Any]:
        _transfer.read(self._handle, *view.in_memory_order(out, self._order), self._name)
        return out

    def _zeros(self, view: View) -> NDArray[Any]:
        """A private array for the elements of a view. NumPy never writes the padding of records, so
        it stays zero.
        """
        return np.zeros(view.shape, view.dtype, self._order)  # type: ignore[call-overload]

    def _assignment(self, index: Any, value: ArrayLike) -> tuple[View, NDArray[Any]]:
        """The view of an index and its new elements, both in the order of the memory."""
        self._check_writable()
        view = self._whole.select(index)
        return view.in_memory_order(_assignment.elements(view, index, value), self._order)

    def _as_write(self, index: Any, value: ArrayLike) -> tuple[int, bytes]:
        """The offset and the bytes of an assignment to contiguous elements, or to adjacent rows
        with their padding.
        """
        view, data = self._assignment(index, value)
        if view.nbytes == 0:
            return 0, b""
        if view.is_contiguous():
            return view.offset, data.tobytes()
        if not view.is_rows_of(self._whole):
            raise make(
                "usage",
                f"the elements {index!r} of {self.name!r} are not contiguous: "
                "assign them outside the batch",
            )
        return view.offset, _transfer.padded(view, data).tobytes()

    def _check_writable(self) -> None:
        if self._mode == "r":
            _values.check_mutable(self._allocation)
            raise make(
                "usage",
                f"{self.name!r} was attached with mode='r': attach it with mode='r+' to write",
            )

    # Mappings

    @contextmanager
    def map(self, mode: str = "r+", *, prefetch: bool = False) -> Iterator[NDArray[Any]]:
        """Like `mapped`, for a `with` block. At its end, the servers have all stores."""
        memory = self.mapped(mode, prefetch=prefetch)
        yield memory
        _mappings.sync(memory)

    def mapped(self, mode: str = "r+", *, prefetch: bool = False) -> NDArray[Any]:
        """The shared memory itself as a NumPy array. `mcomp.sync` waits until the servers have its
        stores.

        The memory stays mapped while a part of the array is in use. That holds after `remove` too.
        After a restore, an access ends the process, as with a mapped file that was truncated.

        Mode "r" gives an array for reading only. A store that ignores NumPy's flag ends the
        process. For an array that was attached with mode "r+", that protection ends when this
        process also maps it for writing.

        The result is a subclass of ndarray. Its views pickle by name, and its copies are plain
        arrays.

        `prefetch` fetches all pages now. That saves round trips if the accesses are random.
        """
        _check_mode(mode)
        if self.size == 0:
            return self._zeros(self._whole)
        is_reader = self._mode == "r"
        memory = _mappings.shared(
            self._handle,
            self._allocation,
            range(*self._bytes()),
            is_reader=is_reader,
            is_read_only=is_reader or mode == "r",
            prefetch=prefetch,
        )
        # `frombuffer` keeps the view, so `setflags` cannot make a read-only array writable.
        return _mapped.new(
            self, np.frombuffer(memory, "u1"), self.dtype, self.shape, self._whole.strides, 0
        )

    def __dlpack__(
        self,
        *,
        stream: Any = None,
        max_version: tuple[int, int] | None = None,
        dl_device: tuple[int, int] | None = None,
        copy: bool | None = None,
    ) -> Any:
        """Exports the result of `mapped`, or with `copy=True` that of `read`. Otherwise it raises
        `BufferError`.
        """
        return _mapped.to_dlpack(
            self, self.dtype, copy, stream=stream, max_version=max_version, dl_device=dl_device
        )

    def __dlpack_device__(self) -> tuple[int, int]:
        return _mapped.DLPACK_CPU

    @contextmanager
    def map_release(self) -> Iterator[NDArray[Any]]:
        """A private copy for a `with` block. At its end, only the changed bytes are written; after
        an exception, none.

        So many processes can change different elements of one page, such as columns. This works
        with replicas too, and needs twice the size of the array in this process. Storing the value
        that an element had is no change.
        """
        self._check_writable()
        start, end = self._bytes()
        memory = self._handle.map_release(start, end - start)
        array = np.ndarray(self.shape, self.dtype, memory, 0, self._whole.strides)
        try:
            yield array
        finally:
            array.flags.writeable = False
        try:
            memory.release()
        except NotFoundError as error:
            raise make(
                "not_found",
                f"{self.name!r} was removed or replaced during the `with` block: attach it again",
            ) from error

    # Atomic operations

    def add_at(self, index: Any, values: ArrayLike) -> None:
        """Like `np.add.at`, computed by the servers. Every duplicate counts, and no concurrent
        addition is lost.

        The elements are native integers, which wrap around, float32 or float64. `values` broadcast,
        and are cast by "same_kind". Each element changes atomically and exactly once, and the whole
        call is not atomic. A task that Dask or Ray runs again adds again.
        """
        self._accumulate("add", index, values)

    def min_at(self, index: Any, values: ArrayLike) -> None:
        """Like `np.minimum.at`, with the rules of `add_at`. NaN propagates. A repetition is
        harmless.
        """
        self._accumulate("min", index, values)

    def max_at(self, index: Any, values: ArrayLike) -> None:
        """Like `np.maximum.at`, with the rules of `add_at`. NaN propagates. A repetition is
        harmless.
        """
        self._accumulate("max", index, values)

    def _accumulate(self, operation: _accumulate.Operation, index: Any, values: ArrayLike) -> None:
        self._check_writable()
        _accumulate.accumulate(
            self._handle, operation, self._whole.select(index), self._order, values, self._name
        )

    def add(self, index: Any, value: int) -> int:
        """Adds to one integer of 8 bytes, wraps around, and returns the value before. Atomic, and
        done exactly once.
        """
        self._check_writable()
        view = self._integer(index)
        return _from_bits(view, self._handle.add(view.offset, operator.index(value) % 2**64))

    def compare_exchange(self, index: Any, expected: int, new: int) -> bool:
        """Stores `new` in one integer of 8 bytes if it is `expected`, and returns whether it was.
        Atomic, and done once.
        """
        self._check_writable()
        view = self._integer(index)
        swapped, _ = self._handle.compare_exchange(
            view.offset, _to_bits(view, expected), _to_bits(view, new)
        )
        return swapped

    def wait(self, index: Any, seen: int, timeout: float | None = None) -> int:
        """Sleeps until one integer of 8 bytes differs from `seen`, and returns it. See
        `Cluster.wait`.
        """
        view = self._integer(index)
        bits = self._handle.wait(view.offset, _to_bits(view, seen), timeout)
        if bits is None:
            raise make(
                "timeout", f"element {index!r} of {self.name!r} is still {seen} after {timeout} s"
            )
        return _from_bits(view, bits)

    def notify(self, index: Any) -> bool:
        """Lets all callers of `wait` for this integer read it again, after a mapped store. Returns
        whether any slept.
        """
        return self._handle.notify(self._integer(index).offset)

    def barrier(self, index: Any, parties: int, timeout: float | None = None) -> int:
        """Waits until `parties` callers have arrived at one integer of 8 bytes, and returns the
        number of the round, from 1.

        The integer is zero before the first round, and counts all arrivals. A call takes two round
        trips. After `timeout` seconds it takes its arrival back, and raises `TimeoutError`.
        """
        handle, offset = self._counter(index)
        return handle.barrier_at(offset, _signals.parties_of(parties), timeout)

    def _counter(self, index: Any) -> _signals.Counter:
        self._check_writable()
        return self._handle, self._integer(index).offset

    def _integer(self, index: Any) -> View:
        view = self._whole.select(index)
        if view.size != 1 or view.dtype.str not in ("<i8", "<u8"):
            text = (
                f"{index!r} selects {view.size} elements of {view.dtype}: "
                "select exactly one int64 or uint64"
            )
            raise make(
                "usage", f"{text}, or use add_at() to add to several elements or other types"
            )
        return view


def create(
    core: _core.Cluster,
    name: str,
    shape: Any,
    dtype: DTypeLike,
    order: str,
    lifetime: str,
    align_rows: bool,
    placement: _shards.Placement,
) -> Array:
    """See `Cluster.create`."""
    _values.check_name(name)
    view = View.dense(np.dtype(dtype), _lengths(shape), order)
    if align_rows:
        view = view.with_aligned_rows(order)
    label = _label.encode(view, order)
    parts = placement.parts_of_array(core, view, order)
    if lifetime == "forever":
        allocation = _values.store(core, name, None, view.padded_bytes, (label,), False, parts)
    elif lifetime == "process":
        allocation = core.allocate(max(view.padded_bytes, 1), name, [label], True, parts)
    else:
        raise make("usage", f"invalid lifetime {lifetime!r}: use 'forever' or 'process'")
    return Array(core, allocation, "r+")


def put(
    core: _core.Cluster,
    name: str,
    array: ArrayLike,
    replace: bool,
    labels: tuple[tuple[str, str], ...],
    align_rows: bool,
    placement: _shards.Placement,
) -> Array:
    """See `Cluster.put`."""
    data = np.asarray(array)
    order = "C" if align_rows else _transfer.order_of(data)
    view = View.dense(data.dtype, data.shape, order)
    if align_rows:
        view = view.with_aligned_rows(order)
    label = _label.encode(view, order)
    parts = placement.parts_of_array(core, view, order)
    memory = _transfer.padded(*view.in_memory_order(data, order))
    allocation = _values.store(
        core, name, memory, view.padded_bytes, (label, *labels), replace, parts
    )
    return Array(core, allocation, "r+")


def attach(core: _core.Cluster, name: str, mode: str, wait: float) -> Array:
    """See `Cluster.attach`."""
    _check_mode(mode)
    return Array(core, find(core, name, wait), mode)


def _unpickle(
    identity: tuple[str, str],
    name: str,
    addr: int,
    generation: int,
    mode: str,
    rows: tuple[int, int] | None,
    _checksum: int | None = None,
) -> Array:
    """The array of a pickle, which may have another name by now. The checksum only serves the hash
    of the pickle.
    """
    core = _pickles.client_of(*identity).core
    allocation = core.find_at(addr)
    if allocation is None or allocation.generation != generation:
        raise make(
            "not_found",
            f"{name!r} was removed, replaced or restored after it was pickled: attach it again",
        )
    array = Array(core, allocation, mode)
    return array if rows is None else array._with_rows(slice(*rows))


def _check_mode(mode: str) -> None:
    if mode not in ("r", "r+"):
        raise make("usage", f"invalid mode {mode!r}: use 'r' or 'r+'")


def _lengths(shape: Any) -> tuple[int, ...]:
    """A shape as a tuple of Python's integers."""
    lengths = tuple(shape) if np.iterable(shape) else (shape,)
    is_unordered = isinstance(shape, (set, frozenset, dict))
    if is_unordered or any(isinstance(length, (bool, np.bool_)) for length in lengths):
        raise TypeError(f"invalid shape {shape!r}: use an integer or a tuple of integers")
    return tuple(map(operator.index, lengths))


def _to_bits(view: View, value: int) -> int:
    """A value of the view's integer type as an unsigned integer."""
    bits = operator.index(value) % 2**64
    if _from_bits(view, bits) != value:
        raise OverflowError(f"{value} is out of bounds for {view.dtype}")
    return bits


def _from_bits(view: View, bits: int) -> int:
    return bits - 2**64 if bits >= 2**63 and view.dtype.kind == "i" else bits
