"""Tables whose rows have different lengths, such as documents, encoded images or molecules.

`put` stores rows, `create` allocates them for workers to fill, and `attach` opens a table. Any
selection of rows then takes two round trips. Delete a table with `mcomp.remove`, also before you
give its name to another kind of value, which would leave the table's arrays behind.

A table has the layout of `Arrow's large list
<https://arrow.apache.org/docs/format/Columnar.html#variable-size-list-layout>`_, in two ordinary
arrays, ``NAME/offsets`` and ``NAME/values``. Row ``i`` is ``values[offsets[i]:offsets[i + 1]]``.

Examples
--------
>>> words = mcomp.ragged.put("words", ["a", "ragged", "table"])
>>> words[[2, 0]]
['table', 'a']
>>> mcomp.get("words/offsets").tolist()
[0, 1, 7, 12]
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator
from typing import Any, Literal

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

from mcomp import _client, _core, _display, _named_bytes
from mcomp._array._shared_array import Array
from mcomp._casts import _masks_and_units
from mcomp._client import reports_change
from mcomp._cluster import Cluster, default_cluster
from mcomp._errors import make
from mcomp._places import find
from mcomp._shards import Placement
from mcomp._snapshots import Snapshot
from mcomp._storage import _transfer
from mcomp._storage._storage import check_mode
from mcomp._write import _create, _executor, _updates
from mcomp._write._sources import source_of, with_loaded_items
from mcomp._write._write import Copy
from mcomp.ragged import _table
from mcomp.ragged._rows import Rows, RowType

__all__ = ["Ragged", "attach", "create", "put"]

_Integers = NDArray[np.int64]

_BATCH_ROWS = 1024
"""The most rows that a loop reads ahead, and the most separate ranges in one batch of writes."""


class Ragged:  # numpydoc ignore=PR01
    """A shared table whose rows have different, fixed lengths.

    Get one from `put`, `create` or `attach`. ``rows[i]`` returns a copy of one row, as the ndarray,
    bytes or str that was stored. A slice, a list of integers or a boolean mask returns a list of
    rows. The ndarrays of such a list share one buffer, so copy a row to keep it without the others.

    The same indices assign rows. Each must have the stored length, and values that the dtype can
    hold, apart from the rounding of floats. Otherwise the error names the row, and nothing changes.
    An assignment is not atomic, so a concurrent reader can see a part of it.

    A table is a map-style dataset for PyTorch, and is pickled as a reference. Once it has been
    replaced or removed, reads and writes raise `FileNotFoundError`. As with an `Array`,
    `copy.deepcopy` reads all values, here as a list.

    Examples
    --------
    >>> rows = mcomp.ragged.put("tokens", [[1, 2, 3], [], [4]])
    >>> rows[0] = [7, 8, 9]
    >>> rows[::2]
    [array([7, 8, 9]), array([4])]
    """

    def __init__(self, table: _table.Table) -> None:
        self._table = table

    @property
    def name(self) -> str:
        """The name of the table."""
        return self.values.name.removesuffix("/values")

    @property
    def offsets(self) -> Array:
        """The read-only int64 array with the start of each row, and the end of the last one."""
        return self._table.offsets

    @property
    def values(self) -> Array:
        """The array of all rows, concatenated along their first axis. Strings are UTF-8."""
        return self._table.values

    @property
    def lengths(self) -> NDArray[np.int64]:
        """The length of each row, for strings in bytes. Each use reads all offsets."""
        return self._locate(np.arange(len(self)))[1]

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def __repr__(self) -> str:
        size = _display.size(self.values.nbytes)
        return f"<mcomp.ragged.Ragged {self.name!r}: {len(self)} x {self._table.row_type}, {size}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return Ragged, (self._table,)

    def __deepcopy__(self, memo: object) -> list[Any]:
        return self[:]

    def __getitem__(self, index: Any) -> Any:
        ids = self._ids(index)
        values, offsets = self._read(*self._locate(ids.ravel()))
        # Strings are copied into one `bytes`, cut up, and perhaps decoded. The objects for a row
        # and its offset take up to 180 bytes more.
        copies = {"ndarray": 0, "bytes": 2, "str": 3}[self._table.kind]
        needed = copies * values.nbytes + 180 * ids.size
        if needed >= _core.LARGE_COPY_BYTES:
            _core.check_copy(needed, "read fewer rows, or use flat()")
        data = values if self._table.kind == "ndarray" else values.tobytes()
        rows: list[Any] = [data[start:end] for start, end in itertools.pairwise(offsets.tolist())]
        if self._table.kind == "str":
            rows = [row.decode() for row in rows]
        return rows if ids.ndim else rows[0]

    def __getitems__(self, ids: ArrayLike) -> list[Any]:
        """Return a batch for PyTorch's `DataLoader`."""
        return self[np.asarray(ids)]

    def __iter__(self) -> Iterator[Any]:
        position = 0
        count = 1
        while position < len(self):
            # We read ahead, but start again with one row whenever this process writes or waits.
            change = _client.latest_change
            _, lengths = self._locate(self._ids(slice(position, position + count)))
            fitting = np.count_nonzero(lengths.cumsum() * self._item_bytes <= _transfer.SLAB_BYTES)
            count = min(2 * count, _BATCH_ROWS)
            for row in self[position : position + max(int(fitting), 1)]:
                yield row
                position += 1
                if _client.latest_change is not change:
                    count = 1
                    break

    def flat(self, index: Any = ...) -> tuple[NDArray[Any], NDArray[np.int64]]:
        """Read rows as one array and its offsets, which is faster than a list.

        Parameters
        ----------
        index : int, slice or array_like, default all rows
            The rows, as in ``rows[index]``.

        Returns
        -------
        values : ndarray
            The rows, concatenated along their first axis. Bytes and strings are uint8.
        offsets : ndarray of int64
            The start of each selected row in `values`, followed by ``len(values)``.

        Raises
        ------
        IndexError
            If a row does not exist.
        ValueError
            If a program has overwritten the stored offsets of these rows with invalid ones.

        Examples
        --------
        >>> import pyarrow as pa
        >>> rows = mcomp.ragged.put("tokens", [[1, 2, 3], [], [4]])
        >>> values, offsets = rows.flat([2, 0])
        >>> values, offsets
        (array([4, 1, 2, 3]), array([0, 1, 4]))
        >>> pa.LargeListArray.from_arrays(offsets, values).to_pylist()
        [[4], [1, 2, 3]]
        """
        return self._read(*self._locate(self._ids(index).ravel()))

    @reports_change
    def __setitem__(self, index: Any, rows: Any) -> None:
        self.values._storage.check_writable()
        ids = self._ids(index)
        # We check and convert all rows before we write the first one.
        ranges = list(self._ranges_to_write(ids.ravel(), rows if ids.ndim else [rows]))
        total = sum(values.nbytes for _, values in ranges)
        with _display.progress(self.name, total, writes=True) as advance:
            for first in range(0, len(ranges), _BATCH_ROWS):
                copies = []
                for start, values in ranges[first : first + _BATCH_ROWS]:
                    place = slice(start, start + len(values))
                    write = _updates.write_to(self.values._storage, place, "assign")
                    copies.append(Copy(write, source_of(values)))
                _executor.run(copies)
                advance(sum(source.nbytes for _, source in copies))

    def _ranges_to_write(self, ids: _Integers, rows: Any) -> Iterator[tuple[int, NDArray[Any]]]:
        """Yield the start and the new values of disjoint ranges. Adjacent rows share a range."""
        given = Rows(rows, self.values.dtype, ids)
        starts, lengths = self._locate(ids)
        # As in NumPy, the last of several values for a row wins.
        wins = np.zeros(len(ids), bool)
        wins[::-1][np.unique(ids[::-1], return_index=True)[1]] = True
        part = slice(0, 0)
        for own_lengths, values in given.slabs(self._table.row_type):
            part = slice(part.stop, part.stop + len(own_lengths))
            if (at := _first(own_lengths != lengths[part])) is not None:
                raise ValueError(
                    f"row {ids[part][at]} of {self.name!r} has the length {lengths[part][at]}, "
                    f"not {own_lengths[at]}: to change a length, replace the table"
                )
            if values.size > 0 and _transfer.is_mapped(values):
                # We might overwrite this memory before we have sent it.
                values = _transfer.copy_of(values)
            offsets = _offsets_of(own_lengths)
            is_joined = (np.diff(ids[part]) == 1) & wins[part][1:] & wins[part][:-1]
            cuts = [0, *(np.flatnonzero(~is_joined) + 1).tolist(), len(own_lengths)]
            for first, end in itertools.pairwise(cuts):
                if wins[part][first] and offsets[first] < offsets[end]:
                    yield int(starts[part][first]), values[offsets[first] : offsets[end]]

    def _ids(self, index: Any) -> _Integers:
        """Return the selected rows' numbers. The result has no axis if `index` is an integer."""
        count = len(self)
        if index is ...:
            return np.arange(count)
        if isinstance(index, slice):
            rows = range(count)[index]
            return np.arange(rows.start, rows.stop, rows.step, dtype=np.int64)
        ids = np.asarray(index)
        if ids.dtype == bool and ids.shape == (count,) and not isinstance(index, tuple):
            return np.flatnonzero(ids)
        is_integer = ids.dtype.kind in "iu" or ids.shape == (0,)
        if isinstance(index, tuple) or ids.ndim > 1 or not is_integer:
            raise IndexError(
                f"invalid index {index!r:.60}: select whole rows with an integer, a slice, a list "
                f"of integers, or {count} booleans"
            )
        lowest = int(ids.min()) if ids.size else 0
        if ids.size and not -count <= lowest <= int(ids.max()) < count:
            row = lowest if lowest < -count else ids.max()
            raise IndexError(f"row {row} is out of bounds, because {self.name!r} has {count} rows")
        ids = ids.astype(np.int64)
        if lowest < 0:
            ids %= count
        return ids

    def _locate(self, ids: _Integers) -> tuple[_Integers, _Integers]:
        """Read and check the start and the length of these rows."""
        if _is_consecutive(ids):
            offsets = self.offsets[ids[0] : ids[-1] + 2]
            starts = offsets[:-1]
            ends = offsets[1:]
        else:
            pairs = np.empty((len(ids), 2), np.int64)
            self.offsets._storage.handle.read_ranges(ids * 8, np.full(len(ids), 16), pairs)
            starts, ends = pairs.T
        if (at := _first((starts < 0) | (starts > ends) | (ends > len(self.values)))) is not None:
            raise make(
                "usage",
                f"row {ids[at]} of {self.name!r} has the invalid offsets {starts[at]} and "
                f"{ends[at]}, for {len(self.values)} values: put() the table again",
            )
        return starts, ends - starts

    def _read(self, starts: _Integers, lengths: _Integers) -> tuple[NDArray[Any], _Integers]:
        offsets = _offsets_of(lengths)
        total = int(offsets[-1])
        if len(starts) > 0 and (starts - offsets[:-1] == starts[0]).all():
            return self.values[starts[0] : starts[0] + total], offsets
        size = self._item_bytes
        if total * size >= _core.LARGE_COPY_BYTES:
            _core.check_copy(total * size, "read fewer rows at a time")
        values = np.empty((total, *self.values.shape[1:]), self.values.dtype)
        self.values._storage.handle.read_ranges(starts * size, lengths * size, values)
        return values, offsets

    @property
    def _item_bytes(self) -> int:
        """The size of one position along a row."""
        return self.values.dtype.itemsize * math.prod(self.values.shape[1:])


def _first(mask: NDArray[np.bool_]) -> int | None:
    return int(mask.argmax()) if mask.any() else None


def _is_consecutive(ids: _Integers) -> bool:
    return len(ids) > 0 and ids[-1] - ids[0] == len(ids) - 1 and bool((np.diff(ids) == 1).all())


def _offsets_of(lengths: NDArray[Any]) -> _Integers:
    offsets = np.zeros(len(lengths) + 1, np.int64)
    np.cumsum(lengths, dtype=np.int64, out=offsets[1:])
    return offsets


def put(
    name: str,
    rows: Any,
    *,
    dtype: DTypeLike | None = None,
    split: bool | Iterable[int] = False,
    replace: bool = False,
    exist_ok: bool = False,
    cluster: Cluster | None = None,
) -> Ragged:
    """Copy rows of different lengths into the cluster. The table appears in one atomic step.

    Parameters
    ----------
    name : str
        The name of the table, and the prefix of its two arrays.
    rows : sequence or Arrow column
        Arrays that differ only in their first axis, or bytes, or strings. A column can hold lists,
        binaries or strings. Lists of a fixed size within its lists become further axes.
    dtype : dtype, optional
        Cast the arrays to this type, which must hold their values. By default, all arrays that
        aren't empty must have the same dtype.
    split : bool or iterable of int, default False
        Divide both arrays among servers, as in `mcomp.create`.
    replace : bool, default False
        Atomically replace an existing table. The cluster briefly needs room for both.
    exist_ok : bool, default False
        If the table exists, keep its values. It must have the same type and lengths.
    cluster : mcomp.Cluster, optional
        The cluster to use instead of the default one.

    Returns
    -------
    Ragged
        The shared table.

    Raises
    ------
    FileExistsError
        If one of the names is taken, unless `replace` or `exist_ok` allows that.
    MemoryError
        If there is not enough free memory.
    TypeError, ValueError or OverflowError
        If a row is null, or doesn't have the type of the others. The message names the row.

    Notes
    -----
    `rows` is read twice, first for the lengths. Apart from the offsets, the call needs up to 64 MiB
    of memory, because it converts a long row in parts. What another library loads to supply a row,
    such as a chunk of Dask, counts as input. If a single item of a row, such as a video's frame,
    exceeds 8 MiB before or after the cast, the row must be a plain ndarray or a tensor.

    Examples
    --------
    >>> water, methane = np.zeros((3, 3), "f4"), np.ones((5, 3), "f4")
    >>> atoms = mcomp.ragged.put("atoms", [water, methane])
    >>> atoms[1].shape
    (5, 3)
    """
    _named_bytes.check_name(name)
    placement = Placement.of(None, split)
    given = Rows(rows, dtype)
    row_type = given.infer_type()
    offsets = np.zeros(given.count + 1, np.int64)
    row = 0
    for lengths, _ in given.slabs(row_type):
        offsets[row + 1 : row + 1 + len(lengths)] = offsets[row] + lengths.cumsum()
        row += len(lengths)
    core = (cluster or default_cluster)._core
    return Ragged(_table.store(core, name, row_type, offsets, given, placement, replace, exist_ok))


def create(
    name: str,
    lengths: ArrayLike,
    dtype: DTypeLike = float,
    inner_shape: int | tuple[int, ...] = (),
    *,
    split: bool | Iterable[int] = False,
    replace: bool = False,
    exist_ok: bool = False,
    cluster: Cluster | None = None,
) -> Ragged:
    """Allocate a table of zeros, whose rows any number of workers can then assign.

    Parameters
    ----------
    name : str
        The name of the table, and the prefix of its two arrays.
    lengths : array_like of int
        The length of each row. For strings, count the bytes of their UTF-8.
    dtype : dtype, bytes or str, default float
        The type of the elements. With `bytes` or `str`, each row is one such object.
    inner_shape : int or tuple of int, default ()
        Any further axes, so that row ``i`` has the shape ``(lengths[i], *inner_shape)``.
    split, replace, exist_ok, cluster
        As in `put`.

    Returns
    -------
    Ragged
        The shared table.

    Raises
    ------
    FileExistsError, MemoryError
        As in `put`.
    TypeError or ValueError
        If a length is not an integer, or is negative.

    Examples
    --------
    >>> atoms = mcomp.ragged.create("atoms", [2, 5], "f4", 3)
    >>> atoms[0] = [[0, 0, 0], [0, 0, 0.74]]
    >>> atoms.values.shape
    (7, 3)
    """
    _named_bytes.check_name(name)
    placement = Placement.of(None, split)
    row_type = RowType.of(dtype, _create.lengths_of(inner_shape))
    nullable = _masks_and_units.to_numpy(with_loaded_items(lengths))
    if np.ma.is_masked(nullable):
        raise make("usage", f"the length of row {_first(nullable.mask)} is null: use 0 instead")
    counts = np.asarray(nullable)
    if counts.ndim != 1 or (counts.dtype.kind not in "iu" and counts.size > 0):
        raise TypeError(f"invalid lengths {lengths!r:.60}: pass one integer for each row")
    offsets = _offsets_of(counts)
    # An overflow also makes the offsets decrease.
    if (row := _first(offsets[1:] < offsets[:-1])) is not None:
        raise make("usage", f"row {row} has the negative or huge length {counts[row]}: correct it")
    core = (cluster or default_cluster)._core
    return Ragged(_table.store(core, name, row_type, offsets, None, placement, replace, exist_ok))


def attach(
    name: str,
    *,
    mode: Literal["r+", "r"] = "r+",
    wait: float = 0,
    cluster: Cluster | Snapshot | None = None,
) -> Ragged:
    """Open a table, without reading its offsets or values.

    Parameters
    ----------
    name : str
        The name of the table.
    mode : {"r+", "r"}, default "r+"
        With "r", the table rejects assignments.
    wait : float, default 0
        Seconds to wait for the name to appear.
    cluster : mcomp.Cluster or mcomp.Snapshot, optional
        The cluster to use instead of the default one, or a snapshot to read the table from.

    Returns
    -------
    Ragged
        One version of the table.

    Raises
    ------
    FileNotFoundError
        If the table or one of its arrays does not exist.
    ValueError
        If the name refers to something else, or one of the arrays was replaced alone.

    Examples
    --------
    >>> _ = mcomp.ragged.put("files", [b"GIF89a", b"%PDF"])
    >>> saved = mcomp.open_snapshot(mcomp.snapshot().path)
    >>> mcomp.ragged.attach("files", cluster=saved)[1]
    b'%PDF'
    """
    _named_bytes.check_name(name)
    check_mode(mode)
    if isinstance(cluster, Snapshot):
        return Ragged(_table.open_saved(cluster, name))
    core = (cluster or default_cluster)._core
    _table.check_is_table(find(core, name, wait))
    return Ragged(_table.open_live(core, name, mode))
