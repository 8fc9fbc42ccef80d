"""Batches, which combine many small operations into one request per server."""

from __future__ import annotations

import functools
import numbers
import operator
from typing import TYPE_CHECKING, Any, Protocol

from mcomp import _pickles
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
    """Operations that are queued during a `with` block and sent together when it exits.

    Create one with `Cluster.batch`. A batch saves round trips, but it is not a transaction: each
    operation succeeds or fails on its own. If the `with` block raises, nothing is sent.

    Parameters
    ----------
    cluster : Cluster
        The cluster that receives the operations.

    Attributes
    ----------
    results : list
        After the `with` block, one entry per operation: bytes for a read, the previous value for an
        addition, None for a write, or the `mcomp.Error` with which the operation failed.

    Raises
    ------
    mcomp.errors.UnknownOutcomeError
        On leaving the `with` block, if any operation failed; `results` has the outcome of each. But
        if all of them failed without any effect, the first one's error is raised instead.

    Examples
    --------
    >>> counters = mcomp.create("counters", 2, "u8")
    >>> with mcomp.batch() as batch:
    ...     batch.set(counters, 0, 7)
    ...     batch.add(("counters", 8), 5)
    >>> batch.results
    [None, 0]
    >>> counters[:].tolist()
    [7, 5]
    """

    def __init__(self, cluster: _Cluster) -> None:
        self.results: list[bytes | int | Error | None] = []
        self._core = cluster._core
        self._find = functools.cache(find)
        self._items: list[_core._BatchItem] = []
        # For each array that can grow, by `id`: that array, and the rows that we last saw in it.
        self._known_rows: dict[int, tuple[Array, Array]] = {}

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
        """Queue a read of raw bytes, like `mcomp.raw.read`. The bytes appear in `results`.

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
        ...     batch.read("text", 2)
        ...     batch.read(("text", 3))
        >>> batch.results
        [b'he', b'lo']
        """
        self._items.append(("read", *locate(self._core, place, length, self._find)))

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
        ...     batch.write(text, b"hi")
        >>> mcomp.raw.read(text)
        b'hi'
        """
        data = memoryview(_pickles.unwrap(data)).tobytes()
        handle, addr, _ = locate(self._core, place, len(data), self._find)
        self._items.append(("write", handle, addr, data))

    def add(self, place: Place, delta: int) -> None:
        """Queue an atomic addition, like `mcomp.raw.add`. The old value appears in `results`.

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
        ...     batch.add(counter, 5)
        >>> batch.results
        [0]
        """
        handle, addr, _ = locate(self._core, place, 8, self._find)
        self._items.append(("add", handle, addr, operator.index(delta) % 2**64))

    def set(self, array: Array, index: Any, value: Any) -> None:
        """Queue the assignment ``array[index] = value``.

        Parameters
        ----------
        array : Array
            An array of this batch's cluster.
        index : int, slice or tuple
            Must select one element, elements that are contiguous in memory, or adjacent whole rows.
        value : array_like
            Broadcast to the selection, and copied now.

        Raises
        ------
        ValueError
            If the selection is not contiguous, or if the array is read-only, belongs to another
            cluster, or was attached through a lock's client while this batch was not created
            through it.

        Examples
        --------
        >>> grid = mcomp.create("grid", (2, 2), "i4")
        >>> with mcomp.batch() as batch:
        ...     for i in range(2):
        ...         batch.set(grid, (i, i), 1)
        >>> grid[...].tolist()
        [[1, 0], [0, 1]]
        """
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
                "create the batch on the client that lock() yielded",
            )
        offset, data = self._rows_for(array, index)._as_write(index, value)
        self._items.append(("write", handle_of(self._core, array._allocation), offset, data))

    def _rows_for(self, array: Array, index: Any) -> Array:
        """Return an array in which `index` selects the same elements as in `array`.

        Indexing an array that can grow costs a round trip for its length, which would defeat the
        purpose of a batch. But it never shrinks, so we needn't ask again about a row that exists.
        """
        if array._capacity is None:
            return array
        row = index[0] if isinstance(index, tuple) and index else index
        _, known = self._known_rows.get(id(array), (array, None))
        is_number = isinstance(row, numbers.Integral) and not isinstance(row, bool)
        if known is None or not (is_number and 0 <= row < len(known)):
            known = array._frozen()
            self._known_rows[id(array)] = array, known
        return known
