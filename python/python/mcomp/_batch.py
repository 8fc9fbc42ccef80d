"""Batches, which combine many small operations into one request per server."""

from __future__ import annotations

import builtins
import functools
import numbers
import operator
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from mcomp import _core, _keys, _pickles, _tasks
from mcomp._client import reports_change
from mcomp._errors import Error, make, partly_done
from mcomp._operations import ADD, ASSIGN, Operation
from mcomp._places import Place, find, handle_of, locate

if TYPE_CHECKING:
    from mcomp._array._shared_array import Array
    from mcomp._storage._storage import Storage


@functools.cache
def _array_code() -> tuple[type[Array], Any, Any]:
    """Import the array code. Cached, because an import statement per call costs 20 %."""
    from mcomp._array._shared_array import Array
    from mcomp._write import _key_checks, _updates

    return Array, _updates, _key_checks


class Batch:  # numpydoc ignore=PR01
    """Operations that are queued during a `with` block and sent together when it exits.

    Create one with `mcomp.batch`. A batch saves round trips, but it is not a transaction: each
    operation succeeds or fails on its own. If the `with` block raises, nothing is sent. Queuing an
    operation outside the block raises `ValueError`.

    Attributes
    ----------
    results : list
        After the `with` block, one entry per operation: the elements for `get`, bytes for
        ``raw.read``, the previous value for ``raw.add``, None for the other operations, or the
        `mcomp.Error` with which the operation failed.

    Raises
    ------
    mcomp.errors.UnknownOutcomeError
        On leaving the `with` block, if any operation failed; `results` has the outcome of each. But
        if all of them failed without any effect, the first one's error is raised instead.

    Examples
    --------
    >>> users = mcomp.put("users", np.arange(6).reshape(3, 2))
    >>> items = mcomp.create("items", (100, 2), "i8")
    >>> with mcomp.batch() as batch:
    ...     batch.add_at(items, [7, 7], 1)
    ...     batch.get(users, [2, 0])
    ...     batch.get(items, 7)
    ...
    >>> _, user_rows, item_row = batch.results
    >>> user_rows.tolist(), item_row.tolist()
    ([[4, 5], [0, 1]], [2, 2])
    """

    def __init__(self, core: _core.Cluster) -> None:
        self.results: list[Any] = []
        self._core = core
        self._is_open = False
        self._find = functools.cache(find)
        self._items: list[_core._BatchItem] = []
        # The keys of the queued additions, each with its array's generation.
        self._keys: builtins.set[tuple[int, _core.Key]] = set()
        # For each array that can grow, the rows that we last saw in it.
        self._known_rows: dict[Storage, Storage] = {}
        # For the position of each `get`, a function that returns its elements once they are read.
        self._getters: dict[int, Callable[[], Any]] = {}
        # What the queued operations modify, apart from those that have the argument `once`.
        self._written: builtins.set[str] = set()
        # The arrays that an operation resets, by their generations.
        self._reset: dict[int, Storage] = {}

    def __enter__(self) -> Batch:
        self._is_open = True
        return self

    @reports_change
    def __exit__(self, exception: type[BaseException] | None, *_: object) -> None:
        self._is_open = False
        items = self._items
        getters = self._getters
        reset = list(self._reset.values())
        self._reset = {}
        self._written = set()
        self._items = []
        self._getters = {}
        self._keys = set()
        self._find.cache_clear()
        if exception is not None:
            return
        # We look for keys first, because the batch itself might use new ones after the fill.
        if reset:
            key_checks = _array_code()[2]
            key_checks.check_reset(reset)
        self.results = self._core.batch(items)
        for position, getter in getters.items():
            if self.results[position] is None:
                self.results[position] = getter()
        errors = [result for result in self.results if isinstance(result, Error)]
        if not errors:
            return
        if len(errors) == len(items) and all(error.outcome == "fail" for error in errors):
            raise errors[0]
        text = (
            f"{len(errors)} of {len(items)} operations failed (first error: {errors[0]}): "
            "see `results` for the outcome of each"
        )
        raise partly_done(errors[0], text) from errors[0]

    @property
    def raw(self) -> RawBatch:
        """The operations on raw bytes, which ignore the dtype of an array.

        ``batch.raw.read``, ``batch.raw.write`` and ``batch.raw.add`` take the same arguments as
        `mcomp.raw.read`, `mcomp.raw.write` and `mcomp.raw.add`, and queue that operation.
        """
        return RawBatch(self)

    def get(self, array: Array, index: Any) -> None:
        """Queue the read ``array[index]``. The elements appear in `results`.

        Parameters
        ----------
        array : Array
            An array of this batch's cluster.
        index : array_like, slice or tuple
            Any NumPy index.

        Raises
        ------
        IndexError
            If the index is invalid or out of bounds.
        ValueError
            If the array belongs to another cluster, or was attached through a lock's client while
            this batch was not created through it.

        Examples
        --------
        >>> tables = [mcomp.put(f"table{n}", np.arange(10) * n) for n in (1, 2)]
        >>> with mcomp.batch() as batch:
        ...     for table in tables:
        ...         batch.get(table, [9, 1])
        ...
        >>> batch.results
        [array([9, 1]), array([18,  2])]
        """
        from mcomp._storage._view import is_element

        handle = self._handle_of(array)
        view = self._rows_for(array._storage, index).whole.select(index)
        found = array._storage.empty(view)
        ordered_view, ordered = view.in_memory_order(found, array.order)
        packed = ordered if ordered.flags.c_contiguous else ordered.copy("C")
        is_scalar = is_element(index, view)

        def _getter() -> Any:
            if packed is not ordered:
                ordered[...] = packed
            return found[()] if is_scalar else found

        self._getters[len(self._items)] = _getter
        self._items.append(("read_strided", handle, ordered_view.selection(), packed))

    def set(self, array: Array, index: Any, value: Any) -> None:
        """Queue the assignment ``array[index] = value``.

        Parameters
        ----------
        array : Array
            An array of this batch's cluster.
        index : array_like, slice or tuple
            Any NumPy index, except a list of field names.
        value : array_like
            Broadcast to the selection, and copied now.

        Raises
        ------
        IndexError
            If the index is invalid or out of bounds.
        ValueError
            If the array is read-only, or in the same cases as `get`. Leaving the `with` block
            raises it, and sends nothing, if this resets an array that has keys, as in
            `Array.write`. All resets of a batch share one more round trip, which looks for keys.

        Examples
        --------
        >>> grid = mcomp.create("grid", (2, 2), "i4")
        >>> with mcomp.batch() as batch:
        ...     for i in range(2):
        ...         batch.set(grid, (i, i), 1)
        ...
        >>> grid[...].tolist()
        [[1, 0], [0, 1]]
        """
        self._queue_write(self._item(array, index, value, ASSIGN, _keys.UNSET), array.name)

    def add_at(
        self,
        array: Array,
        index: Any,
        values: Any,
        *,
        once: Any = _keys.UNSET,
        check_values: bool = True,
    ) -> None:
        """Queue ``array.add_at(index, values, once=once)``.

        A batch of only reads and `add_at` takes one round trip for up to 128 operations per server.
        It waits for a server that was killed, and still adds each value exactly once, but a `get`
        can then see later additions of the batch. Any other modification that follows an `add_at`
        on the same server costs a second round trip.

        Parameters
        ----------
        array : Array
            An array of this batch's cluster.
        index : array_like, slice or tuple
            Any NumPy index. Repeated indices accumulate.
        values : array_like
            Broadcast to the selection, cast with ``casting="same_kind"``, and copied now.
        once : int, str, bytes, path or tuple of these, optional
            An idempotency key, as in `Array.add_at`. A Dask or Ray task must pass one, or False.
            All keys of a batch share three more round trips.
        check_values : bool, default True
            As in `Array.add_at`.

        Raises
        ------
        TypeError
            If the array's dtype is not a native integer, float16 to float64, bfloat16, complex64 or
            complex128, or if `values` cannot be cast to it.
        ValueError
            If the array is read-only, if the batch already has this key for this array, or in the
            same cases as `get`.

        Notes
        -----
        If the key belongs to another call, this operation's entry in `results` is a
        `mcomp.errors.KeyReusedError`.

        Examples
        --------
        >>> sums, counts = mcomp.create("sums", 3), mcomp.create("counts", 3, "i8")
        >>> with mcomp.batch() as batch:
        ...     batch.add_at(sums, [0, 2, 2], [0.5, 1, 2])
        ...     batch.add_at(counts, [0, 2, 2], 1)
        ...
        >>> sums[:].tolist(), counts[:].tolist()
        ([0.5, 0.0, 3.0], [1, 0, 2])
        """
        item = self._item(array, index, values, ADD, once, check_values)
        if _keys.is_key(once):
            identity = array._storage.allocation.generation, _core.Key(once)
            if identity in self._keys:
                raise make(
                    "usage",
                    f"the batch already adds to {array.name!r} with the key {once!r}: "
                    "give each call its own key",
                )
            self._keys.add(identity)
        if once is _keys.UNSET:
            self._queue_write(item, array.name)
        else:
            _keys.note_write(array._storage, once)
            self._items.append(item)

    def _queue_write(self, item: _core._BatchItem, name: str) -> None:
        if name not in self._written:
            _tasks.note_write(name)
            self._written.add(name)
        self._items.append(item)

    def _item(
        self,
        array: Array,
        index: Any,
        value: Any,
        operation: Operation,
        key: Any,
        check_values: bool = True,
    ) -> _core._BatchItem:
        _, updates, key_checks = _array_code()
        handle = self._handle_of(array)
        storage = array._storage
        write = updates.write_to(
            self._rows_for(storage, index), index, operation, key, check_values
        )
        item = updates.batch_item(write, value, handle)
        if key_checks.is_reset(storage, write, value):
            self._reset[storage.allocation.generation] = storage
        return item

    def _check_open(self) -> None:
        if not self._is_open:
            raise make(
                "usage",
                "this batch has ended or has not begun, so it would never be sent: queue "
                "operations inside `with mcomp.batch() as batch:`",
            )

    def _locate(self, place: Place, length: int | None) -> tuple[_core.Cluster, int, int]:
        self._check_open()
        return locate(self._core, place, length, self._find)

    def _handle_of(self, array: Array) -> _core.Cluster:
        """Return a handle for the array's allocation that uses this batch's client."""
        array_type, _, _ = _array_code()
        self._check_open()
        if not isinstance(array, array_type):
            raise TypeError(
                f"expected an Array, not a {type(array).__name__}: pass the result of attach()"
            )
        if array._storage.handle.name != self._core.name:
            raise make(
                "usage",
                f"{array.name!r} belongs to cluster {array._storage.handle.name!r}: "
                "create the batch on that cluster",
            )
        if array._storage.handle.fence not in (None, self._core.fence):
            raise make(
                "usage",
                f"{array.name!r} was attached under a lock: "
                "create the batch on the client that lock() yielded",
            )
        return handle_of(self._core, array._storage.allocation)

    def _rows_for(self, array: Storage, index: Any) -> Storage:
        """Return an array in which `index` selects the same elements as in `array`.

        Indexing an array that can grow costs a round trip for its length, which would defeat the
        purpose of a batch. But it never shrinks, so we needn't ask again about a row that exists.
        """
        if array.capacity is None:
            return array
        row = index[0] if isinstance(index, tuple) and index else index
        known = self._known_rows.get(array)
        is_number = isinstance(row, numbers.Integral) and not isinstance(row, bool)
        if known is None or not (is_number and 0 <= row < known.shape[0]):
            known = array.frozen()
            self._known_rows[array] = known
        return known


class RawBatch:
    """The operations of a batch on raw bytes. Get it from `Batch.raw`.

    Parameters
    ----------
    batch : Batch
        The batch that queues the operations.

    Examples
    --------
    >>> with mcomp.batch() as batch:
    ...     batch.raw.read(mcomp.raw.alloc(2))
    ...
    >>> batch.results[0].hex()
    '0000'
    """

    def __init__(self, batch: Batch) -> None:
        self._batch = batch

    def read(self, place: Place, length: int | None = None) -> None:
        """Queue a read of raw bytes, like `mcomp.raw.read`. Its result is the bytes.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            Where to start, as described in `mcomp.raw`.
        length : int, optional
            Number of bytes. Defaults to the rest of the allocation; required for an address.

        Raises
        ------
        FileNotFoundError
            If the name does not exist.
        IndexError
            If the bytes extend beyond the allocation.

        Examples
        --------
        >>> _ = mcomp.put("text", np.array(b"hello"))
        >>> with mcomp.batch() as batch:
        ...     batch.raw.read("text", 2)
        ...     batch.raw.read(("text", 3))
        ...
        >>> batch.results
        [b'he', b'lo']
        """
        self._batch._items.append(("read", *self._batch._locate(place, length)))

    def write(self, place: Place, data: Any) -> None:
        """Queue a write of raw bytes, like `mcomp.raw.write`.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            Where to start, as described in `mcomp.raw`.
        data : bytes-like
            The bytes to write. They are copied now, so the buffer can be reused at once.

        Raises
        ------
        FileNotFoundError
            If the name does not exist.
        IndexError
            If the bytes extend beyond the allocation.

        Examples
        --------
        >>> text = mcomp.raw.alloc(2)
        >>> with mcomp.batch() as batch:
        ...     batch.raw.write(text, b"hi")
        ...
        >>> mcomp.raw.read(text)
        b'hi'
        """
        data = memoryview(_pickles.unwrap(data)).tobytes()
        handle, addr, _ = self._batch._locate(place, len(data))
        self._batch._queue_write(("write", handle, addr, data), str(place))

    def add(self, place: Place, delta: int) -> None:
        """Queue an atomic addition, like `mcomp.raw.add`. Its result is the old value.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            An unsigned 64-bit integer, aligned to 8 bytes. See `mcomp.raw` for the forms.
        delta : int
            The amount to add, which can be negative. The sum wraps around modulo 2**64.

        Raises
        ------
        FileNotFoundError
            If the name does not exist.
        IndexError
            If the integer extends beyond the allocation.

        Examples
        --------
        >>> counter = mcomp.raw.alloc(8)
        >>> with mcomp.batch() as batch:
        ...     batch.raw.add(counter, 5)
        ...
        >>> batch.results
        [0]
        """
        handle, addr, _ = self._batch._locate(place, 8)
        self._batch._queue_write(("add", handle, addr, operator.index(delta) % 2**64), str(place))
