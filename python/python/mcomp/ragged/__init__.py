"""Tables whose rows have different lengths, such as documents, encoded images or molecules.

A row is an array, a string, bytes, or a dict whose fields are those or numbers. `put` stores rows,
`create` allocates them for workers to fill, `attach` opens a table, and `concat` reads several as
one. Any selection of rows then takes two round trips. Delete a table with `mcomp.remove`, also
before you give its name to another kind of value, which would leave the table's arrays behind.

A column has the layout of `Arrow's large list
<https://arrow.apache.org/docs/format/Columnar.html#variable-size-list-layout>`_, in two ordinary
arrays, ``NAME/offsets`` and ``NAME/values``. Row ``i`` is ``values[offsets[i]:offsets[i + 1]]``.
A field is such a column under the name ``NAME/FIELD``, or a plain array if it is a number.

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
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, Literal, NoReturn

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

from mcomp import _client, _core, _display, _named_bytes, _pickles
from mcomp._array import _views
from mcomp._array._shared_array import Array
from mcomp._casts import _masks_and_units
from mcomp._client import reports_change
from mcomp._cluster import Cluster, default_cluster
from mcomp._errors import make
from mcomp._operations import ASSIGN
from mcomp._shards import Placement
from mcomp._snapshots import Snapshot
from mcomp._storage import _transfer
from mcomp._storage._storage import check_mode
from mcomp._write import _create, _executor, _updates
from mcomp._write._sources import source_of, with_loaded_items
from mcomp._write._write import Copy
from mcomp.ragged import _table
from mcomp.ragged._column import Converter, RowType, as_column, is_untyped
from mcomp.ragged._rows import SINGLE, Rows, Shape, offsets_of, packed
from mcomp.ragged._selection import Integers, Selection, first_true
from mcomp.ragged._table import Table

__all__ = ["Ragged", "attach", "concat", "create", "put"]

_BATCH_ROWS = 1024
"""The most rows that a loop reads ahead, and the most separate ranges in one batch of writes."""

_OBJECT_BYTES = 180
"""What Python's objects for one value of a row and for its offset take at most."""


class Ragged:  # numpydoc ignore=PR01
    """A shared table whose rows have different, fixed lengths.

    Get one from `put`, `create`, `attach` or `concat`. ``rows[i]`` returns a copy of one row, as
    the ndarray, bytes, str or dict that was stored. A slice, a list of integers or a boolean mask
    returns a list of rows. The ndarrays of such a list share a buffer, so copy a row to keep it
    without the others. As with an `Array`, the ndarrays from an integer, a slice or a loop are
    read-only, because a store to them would not reach the table. ``rows[i] += x`` does.

    If the rows are dicts, ``rows["energy"]`` is a table of that field's values, and a list of names
    gives a table of smaller dicts. Neither reads anything. A number is a NumPy scalar, and several
    rows of a selected field of numbers are an ndarray.

    The same indices assign rows, through a single field if any: ``rows["energy"][ids] = values``.
    Each must have the stored length, and values that the dtype can hold, apart from the rounding of
    floats. Otherwise the error names the row, and nothing changes. An assignment is not atomic, so
    a concurrent reader can see a part of it.

    A table is a map-style dataset for PyTorch, and is pickled as a reference. Once it has been
    replaced or removed, reads and writes raise `FileNotFoundError`. As with an `Array`,
    `copy.deepcopy` reads all values, here as a list.

    Examples
    --------
    >>> rows = mcomp.ragged.put("tokens", [[1, 2, 3], [], [4]])
    >>> rows[0] = [7, 8, 9]
    >>> rows[::2]
    [array([7, 8, 9]), array([4])]
    >>> columns = {"text": ["dull", "great"], "stars": [1, 5]}
    >>> reviews = mcomp.ragged.put("reviews", columns)
    >>> reviews["stars"][0] = 2
    >>> reviews["stars"][:]
    array([2, 5])
    >>> reviews[["text"]][1]
    {'text': 'great'}
    """

    def __init__(self, parts: Sequence[Table]) -> None:
        self._parts = parts
        self._types = _common_types(parts)
        self._first_rows = offsets_of(np.array([part.row_count for part in parts]))

    @property
    def name(self) -> str:
        """The name of the table. A concatenation has no name, so we describe its parts."""
        first, *others = (part.name for part in self._parts)
        return f"{first} ... {others[-1]}" if others else first

    @property
    def fields(self) -> list[str]:
        """The keys of each row, or an empty list if the rows aren't dicts."""
        return [field for field in self._types if field != SINGLE]

    @property
    def offsets(self) -> Array:
        """The read-only int64 array with the start of each row, and the end of the last one.

        Like `values`, it exists only for a single column in one part.
        """
        offsets = self._only_column().offsets
        if offsets is None:
            raise AttributeError(f"{self.name!r} holds numbers, which have no offsets: use values")
        return offsets

    @property
    def values(self) -> Array:
        """The array of all rows, concatenated along their first axis. Strings are UTF-8."""
        return self._only_column().values

    @property
    def lengths(self) -> NDArray[np.int64]:
        """The length of each row of a single column, for strings in bytes. Each use reads them."""
        self._check_is_column(AttributeError)
        return self._select(np.arange(len(self))).locate(self._types)[SINGLE].lengths

    def __len__(self) -> int:
        return int(self._first_rows[-1])

    def __repr__(self) -> str:
        row = ", ".join(f"{field!r}: {row_type}" for field, row_type in self._types.items())
        row = f"{{{row}}}" if self.fields else str(self._types[SINGLE])
        nbytes = 0
        for part in self._parts:
            nbytes += sum(column.values.nbytes for column in part.columns.values())
        return f"<mcomp.ragged.Ragged {self.name!r}: {len(self)} x {row}, {_display.size(nbytes)}>"

    def __eq__(self, other: object) -> NoReturn:
        # Otherwise `table["label"] == 1` would be False, and select no row.
        raise TypeError("a shared table has no operators: use `is`, or compare table[:]")

    __hash__ = object.__hash__

    def __reduce__(self) -> tuple[Any, ...]:
        _pickles.check_is_not_saved(self.name, "a copy such as table[:]")
        return Ragged, (self._parts,)

    def __deepcopy__(self, memo: object) -> Any:
        return self[np.arange(len(self))]

    def __getitem__(self, index: Any) -> Any:
        if self._names_fields(index):
            return self._with_fields(index)
        ids = self._ids(index)
        flat = self._select(ids.ravel()).read(self._types)
        kinds = [row_type.kind for row_type in self._types.values()]
        # Strings are copied into one `bytes`, cut up, and perhaps decoded.
        needed = 0
        for kind, (values, _) in zip(kinds, flat, strict=True):
            needed += {"bytes": 2, "str": 3}.get(kind, 0) * values.nbytes
            if kind != "number" or self.fields:
                needed += _OBJECT_BYTES * ids.size
        if needed >= _core.LARGE_COPY_BYTES:
            _core.check_copy(needed, "read fewer rows, or use flat()")
        if ids.ndim == 0 or isinstance(index, slice) or index is ...:
            for values, _ in flat:
                _views.protect(values)
        columns = [_cut(kind, *each) for kind, each in zip(kinds, flat, strict=True)]
        rows = columns[0]
        if fields := self.fields:
            rows = [dict(zip(fields, row)) for row in zip(*columns)]  # noqa: B905
        return rows if ids.ndim else rows[0]

    def __getitems__(self, ids: ArrayLike) -> list[Any]:
        """Return a batch for PyTorch's `DataLoader`."""
        return list(self[np.asarray(ids)])

    def __iter__(self) -> Iterator[Any]:
        position = 0
        count = 1
        while position < len(self):
            # We read ahead, but start again with one row whenever this process writes or waits.
            change = _client.latest_change
            ahead = self._ids(slice(position, position + count))
            sizes = np.zeros(len(ahead), np.int64)
            for field, (_, lengths) in self._select(ahead).locate(self._types).items():
                sizes += lengths * self._types[field].item_bytes
            fitting = np.count_nonzero(sizes.cumsum() <= _transfer.SLAB_BYTES)
            count = min(2 * count, _BATCH_ROWS)
            for row in self[position : position + max(int(fitting), 1)]:
                yield row
                position += 1
                if _client.latest_change is not change:
                    count = 1
                    break

    def flat(self, index: Any = ...) -> Any:
        """Read rows as one array and its offsets, which is faster than a list.

        Parameters
        ----------
        index : int, slice or array_like, default all rows
            The rows, as in ``rows[index]``.

        Returns
        -------
        tuple, ndarray or dict
            The pair ``(values, offsets)``. The values are the rows, concatenated along their first
            axis, and are uint8 for bytes and strings. The offsets are int64: the start of each
            selected row, followed by ``len(values)``. Numbers are just an ndarray. If the rows have
            fields, the result is a dict with one of these for each.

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
        >>> columns = {"tokens": [[1, 2], [3]], "label": [0, 1]}
        >>> mcomp.ragged.put("samples", columns).flat()
        {'tokens': (array([1, 2, 3]), array([0, 2, 3])), 'label': array([0, 1])}
        """
        flat = self._select(self._ids(index).ravel()).read(self._types)
        columns = {}
        for (field, row_type), (values, offsets) in zip(self._types.items(), flat, strict=True):
            columns[field] = values if row_type.kind == "number" else (values, offsets)
        return columns if self.fields else columns[SINGLE]

    @reports_change
    def __setitem__(self, index: Any, rows: Any) -> None:
        if isinstance(index, str) and self.fields:
            self._with_fields(index)[:] = rows
            return
        self._check_is_column(TypeError)
        ids = self._ids(index)
        # We check and convert all rows before we write the first one.
        ranges = list(self._ranges_to_write(ids.ravel(), rows if ids.ndim else [rows]))
        total = sum(values.nbytes for _, _, values in ranges)
        with _display.progress(self.name, total, writes=True) as advance:
            for first in range(0, len(ranges), _BATCH_ROWS):
                copies = []
                for array, start, values in ranges[first : first + _BATCH_ROWS]:
                    place = slice(start, start + len(values))
                    write = _updates.write_to(array._storage, place, ASSIGN)
                    copies.append(Copy(write, source_of(values)))
                _executor.run(copies)
                advance(sum(source.nbytes for _, source in copies))

    def _ranges_to_write(
        self, ids: Integers, rows: Any
    ) -> Iterator[tuple[Array, int, NDArray[Any]]]:
        """Yield the array, start and new values of disjoint ranges. Adjacent rows share a range."""
        selection = self._select(ids)
        arrays = [part.columns[SINGLE].values for part in selection.parts]
        for array in arrays:
            array._storage.check_writable()
        column = as_column(rows)
        if len(column) != len(ids):
            raise ValueError(f"{len(ids)} rows are selected, but {len(column)} are assigned")
        converter = Converter(SINGLE, self._types[SINGLE].dtype, ids)
        converter.require(self._types[SINGLE])
        starts, lengths = selection.locate(self._types)[SINGLE]
        # As in NumPy, the last of several values for a row wins.
        wins = np.zeros(len(ids), bool)
        wins[::-1][np.unique(ids[::-1], return_index=True)[1]] = True
        span = slice(0, 0)
        for _, own_lengths, values in packed(
            (converter, each) for each in converter.pieces(column)
        ):
            span = slice(span.stop, span.stop + len(own_lengths))
            if (at := first_true(own_lengths != lengths[span])) is not None:
                raise ValueError(
                    f"row {ids[span][at]} of {self.name!r} has the length {lengths[span][at]}, "
                    f"not {own_lengths[at]}: to change a length, replace the table"
                )
            if values.size > 0 and _transfer.is_mapped(values):
                # We might overwrite this memory before we have sent it.
                values = _transfer.copy_of(values)
            offsets = offsets_of(own_lengths)
            is_joined = ~selection.is_first[span][1:] & wins[span][1:] & wins[span][:-1]
            cuts = [0, *(np.flatnonzero(~is_joined) + 1).tolist(), len(own_lengths)]
            for first, end in itertools.pairwise(cuts):
                row = span.start + first
                if offsets[first] < offsets[end] and wins[row]:
                    array = arrays[selection.sources[row]]
                    yield array, int(starts[row]), values[offsets[first] : offsets[end]]

    def _select(self, ids: Integers) -> Selection:
        return Selection(self._parts, self._first_rows, ids)

    def _names_fields(self, index: Any) -> bool:
        first = index[0] if isinstance(index, list) and index else index
        return isinstance(first, str) and (SINGLE not in self._types or len(self) == 0)

    def _with_fields(self, index: str | list[str]) -> Ragged:
        if SINGLE in self._types:
            # This is an empty part, whose fields `put` couldn't know.
            return self
        for field in [index] if isinstance(index, str) else index:
            if field not in self._types:
                raise KeyError(f"{self.name!r} has no field {field!r}, only {self.fields}")
        parts = []
        for name, columns in self._parts:
            if isinstance(index, str):
                parts.append(Table(f"{name}/{index}", {SINGLE: columns[index]}))
            else:
                parts.append(Table(name, {field: columns[field] for field in index}))
        return Ragged(parts)

    def _check_is_column(self, error_type: type[Exception]) -> None:
        if self.fields:
            raise error_type(
                f"{self.name!r} has fields: select one first, as with table[{self.fields[0]!r}]"
            )

    def _only_column(self) -> _table.Column:
        self._check_is_column(AttributeError)
        if len(self._parts) > 1:
            raise AttributeError(f"{self.name!r} has several parts: use flat(), or a single part")
        return self._parts[0].columns[SINGLE]

    def _ids(self, index: Any) -> Integers:
        """Return the selected rows' numbers. The result has no axis if `index` is an integer."""
        count = len(self)
        if index is ...:
            return np.arange(count)
        if isinstance(index, slice):
            rows = range(count)[index]
            return np.arange(rows.start, rows.stop, rows.step, dtype=np.int64)
        # We refuse a tuple below. Converting it could fail first, with NumPy's message.
        ids = np.asarray(() if isinstance(index, tuple) else index)
        if ids.dtype == bool and ids.shape == (count,):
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


def _cut(kind: str, values: NDArray[Any], offsets: Integers) -> Any:
    """Cut the values of a column into its rows."""
    if kind == "number":
        return values
    data = values if kind == "ndarray" else values.tobytes()
    rows: list[Any] = [data[start:end] for start, end in itertools.pairwise(offsets.tolist())]
    return [row.decode() for row in rows] if kind == "str" else rows


def _common_types(parts: Sequence[Table]) -> dict[str, RowType]:
    """Return the type of each field. Raises if the parts disagree."""
    first = parts[0]
    for part in parts:
        if part.columns.keys() != first.columns.keys():
            raise ValueError(
                f"{part.name!r} has {_table.describe_fields(part.columns)}, but {first.name!r} "
                f"has {_table.describe_fields(first.columns)}: select the same ones in each part"
            )
    types = {}
    for field in first.columns:
        columns = [part.columns[field] for part in parts]
        are_untyped = [is_untyped(column.kind, column.values.shape) for column in columns]
        model = are_untyped.index(False) if False in are_untyped else 0
        expected = columns[model].row_type
        for part, column, fits_any in zip(parts, columns, are_untyped, strict=True):
            if column.row_type != expected and not (fits_any and column.kind == expected.kind):
                subject = "a row" if field == SINGLE else f"field {field!r}"
                raise TypeError(
                    f"{subject} is {column.row_type} in {part.name!r}, but {expected} in "
                    f"{parts[model].name!r}: {column.row_type.remedy(expected, field)}"
                )
        types[field] = expected
    return types


def put(
    name: str,
    rows: Any,
    *,
    dtype: DTypeLike | Mapping[str, DTypeLike] | None = None,
    split: bool | Iterable[int] = False,
    replace: bool = False,
    exist_ok: bool = False,
    cluster: Cluster | None = None,
) -> Ragged:
    """Copy rows of different lengths into the cluster. The table appears in one atomic step.

    Parameters
    ----------
    name : str
        The name of the table, and the prefix of its arrays.
    rows : sequence, dict of columns, Arrow column or Arrow table
        Arrays that differ only in their first axis, or bytes, or strings. Or dicts with the same
        keys, whose fields can also be numbers. An Arrow column can hold lists, binaries or strings.
        Lists of a fixed size within its lists become further axes. Arrow is the fastest input, and
        keeps the dtypes, so pass ``dataset.with_format("arrow")[:]`` for Hugging Face, and
        ``awkward.to_arrow(events)`` for Awkward.
    dtype : dtype or dict, optional
        Cast the arrays to this type, which must hold their values. With fields, pass a dict that
        has the dtypes of some. By default, all rows that aren't empty must have the same dtype.
    split : bool or iterable of int, default False
        Divide each array among servers, as in `mcomp.create`.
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
        If a row is null, or doesn't have the fields and types of the others. The message names the
        row and the field. Also if there are more fields than one step can publish.

    Notes
    -----
    `rows` is read twice, first for the lengths. Apart from the offsets, the call needs up to 64 MiB
    of memory, and a few copies of the largest row.

    Examples
    --------
    >>> water, methane = np.zeros((3, 3), "f4"), np.ones((5, 3), "f4")
    >>> atoms = mcomp.ragged.put("atoms", [water, methane])
    >>> atoms[1].shape
    (5, 3)
    >>> sample = {"atoms": methane, "name": "CH4"}
    >>> mcomp.ragged.put("molecules", [sample])[0]["name"]
    'CH4'
    """
    _named_bytes.check_name(name)
    placement = Placement.of(None, split)
    given = Rows(rows, dtype)
    shapes = given.measure()
    core = (cluster or default_cluster)._core
    return Ragged([_table.store(core, name, shapes, given, placement, replace, exist_ok)])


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
        raise make("usage", f"the length of row {first_true(nullable.mask)} is null: use 0 instead")
    counts = np.asarray(nullable)
    if counts.ndim != 1 or (counts.dtype.kind not in "iu" and counts.size > 0):
        raise TypeError(f"invalid lengths {lengths!r:.60}: pass one integer for each row")
    offsets = offsets_of(counts)
    # An overflow also makes the offsets decrease.
    if (row := first_true(offsets[1:] < offsets[:-1])) is not None:
        raise make("usage", f"row {row} has the negative or huge length {counts[row]}: correct it")
    core = (cluster or default_cluster)._core
    shapes = {SINGLE: Shape(row_type, len(counts), offsets)}
    return Ragged([_table.store(core, name, shapes, None, placement, replace, exist_ok)])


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
    >>> saved = mcomp.snapshot(temporary=True)
    >>> mcomp.ragged.attach("files", cluster=saved)[1]
    b'%PDF'
    """
    _named_bytes.check_name(name)
    check_mode(mode)
    if isinstance(cluster, Snapshot):
        return Ragged([_table.open_saved(cluster, name)])
    return Ragged([_table.open_live((cluster or default_cluster)._core, name, mode, wait)])


def concat(
    parts: Iterable[Ragged | str],
    *,
    mode: Literal["r+", "r"] = "r+",
    wait: float = 0,
    cluster: Cluster | Snapshot | None = None,
) -> Ragged:
    """Read several tables as one, without copying them, like PyTorch's `ConcatDataset`.

    So each worker can `put` the rows that it has loaded, under a name of its own.

    Parameters
    ----------
    parts : iterable of Ragged or str
        The tables or their names, in the order of their rows. Those without rows are ignored.
    mode, wait, cluster
        As in `attach`, for each name.

    Returns
    -------
    Ragged
        A table that exists only as this object and its pickles. A row whose part has been replaced
        or removed raises `FileNotFoundError`.

    Raises
    ------
    FileNotFoundError
        If a name does not exist.
    TypeError or ValueError
        If there are no parts, or if they differ in their fields or types.

    Examples
    --------
    >>> first = mcomp.ragged.put("words-0", ["a", "ragged"])
    >>> _ = mcomp.ragged.put("words-1", ["table"])
    >>> mcomp.ragged.concat([first, "words-1"])[1:]
    ['ragged', 'table']
    """
    if isinstance(parts, (str, Ragged, Set)):
        raise TypeError(f"parts is a {type(parts).__name__}: pass a list of tables or names")
    tables: list[Table] = []
    for part in parts:
        if not isinstance(part, (Ragged, str)):
            raise TypeError(f"a part is a {type(part).__name__}: pass a ragged table or its name")
        if isinstance(part, str):
            part = attach(part, mode=mode, wait=wait, cluster=cluster)
        tables += part._parts
    if not tables:
        raise ValueError("there are no parts: pass at least one table or name")
    return Ragged([table for table in tables if table.row_count > 0] or tables[:1])
