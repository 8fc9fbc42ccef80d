"""`Array`, the public interface of an array in a cluster's memory."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import numpy as np

from mcomp import _core, _display, _keys, _mapping_registry, _operations, _pickles, _shards, _tasks
from mcomp._array import _collate, _mapped_array, _remedies, _views
from mcomp._array._operators import Operators
from mcomp._array._read_ahead import ReadAhead
from mcomp._array._reductions import Axis, reduce
from mcomp._client import reports_change
from mcomp._errors import MapError, make
from mcomp._libraries import dask_internals
from mcomp._places import find
from mcomp._storage import _transfer, _variable
from mcomp._storage._index import Kind
from mcomp._storage._storage import Storage, check_mode, read_only
from mcomp._storage._view import View, is_element
from mcomp._write import (
    _create,
    _growth,
    _signals,
    _sources,
    _updates,
)

if TYPE_CHECKING:
    import dask.array
    import xarray
    from numpy.typing import ArrayLike, DTypeLike, NDArray

_T = TypeVar("_T")

_VIEW_KINDS = (Kind.BASIC, Kind.FIELDS)
"""The kinds of index for which NumPy returns a view."""


class Array(Operators):  # numpydoc ignore=PR01
    """An array in a cluster's memory, shared by every process that attaches to its name.

    Get one from `mcomp.create`, `mcomp.put` or `mcomp.attach`.

    ``a[i]`` reads elements into a private ndarray, and ``a[i] = v`` writes them. Both accept any
    NumPy index; `read` and `write` have the details. Where NumPy would return a view, the copy is
    read-only, so ``a[i][j] = v`` raises: write ``a[i, j] = v``, or get a writable copy from `read`.
    ``a[i] += 1`` is a read followed by a write, so it can lose concurrent updates: use `add_at`.

    There are no operators, so ``a + 1`` and ``a == 0`` raise `TypeError`. Compute on a copy,
    ``a[...]``, or on the shared memory itself with `map`. See :doc:`/docs/reference/numpy`.

    Notes
    -----
    Once the array has been removed or replaced, every access raises `FileNotFoundError`, in all
    processes. The servers check each request, so even a process that was paused for a long time
    never touches another array that has reused the memory.

    A pickle contains a reference to the array, about 200 bytes, instead of its elements. You can
    therefore pass an array to `multiprocessing`, joblib, Dask or Ray, and the task works on the
    same memory. Unpickling never fails, because the result only connects at its first use, and
    tries again at the next use if that fails. It uses the sender's path of mcomp.cfg if that file
    describes the same cluster, and otherwise its default cluster if that has the same name.
    A file would get none of the values, so ``pickle.dump``, ``joblib.dump`` and ``torch.save``
    raise `TypeError`: save ``a[...]`` instead.

    Because the contents can change, an array gives Dask a new token each time that it asks. For the
    same reason, ``joblib.hash`` includes a CRC-32 of the contents, which the servers compute for
    each hash. Arrays in a `Snapshot` never change, so their tokens and hashes are stable.

    An array is also a dataset for PyTorch's ``DataLoader``, which fetches each batch with one call.
    ``torch.from_dlpack(a)`` and ``np.from_dlpack(a)`` map the array as `mapped` does. If it cannot
    be mapped, they raise `BufferError` unless you pass ``copy=True``.

    Examples
    --------
    >>> grid = mcomp.create("grid", (3, 2), "i4")
    >>> grid[[0, 2]] = [1, 2]
    >>> grid[...].tolist()
    [[1, 2], [0, 0], [1, 2]]
    """

    __slots__ = ()

    @property
    def name(self) -> str:
        """The name by which other processes attach to this array."""
        return self._storage.name

    @property
    def order(self) -> Literal["C", "F"]:
        """The memory layout: "C" for row-major, or "F" for column-major."""
        return self._storage.order

    @property
    def dtype(self) -> np.dtype[Any]:
        """The data type of the elements."""
        return self._storage.dtype

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of elements in each dimension. If the array can grow, this asks its server."""
        return self._storage.shape

    @property
    def maxshape(self) -> tuple[int, ...]:
        """The shape up to which the array can grow. For an array of fixed size, this is `shape`."""
        return self._storage.maximal.shape

    @property
    def dims(self) -> tuple[str, ...] | None:
        """The names of the dimensions, or None if the array was created without `dims`."""
        return self._storage.dims

    @property
    def attrs(self) -> Mapping[str, Any]:
        """The attributes that the array was created with, such as its units. They are read-only."""
        return _remedies.Attributes(self._storage.attrs)

    @property
    def fill_value(self) -> Any:
        """The value of elements that have never been written, as a NumPy scalar."""
        return self._storage.fill_element()[()]

    @property
    def ndim(self) -> int:
        """The number of dimensions."""
        return self._storage.ndim

    @property
    def size(self) -> int:
        """The total number of elements."""
        return self._storage.whole.size

    @property
    def nbytes(self) -> int:
        """The size of the elements in bytes, excluding the padding added by `align_rows`."""
        return self._storage.whole.nbytes

    @property
    def shards(self) -> tuple[_shards.Shard, ...]:
        """The rows that each server holds, as a tuple of `Shard` in row order.

        Every array has shards, even if it is not split, and they remain correct after a restore
        onto other servers. An array in order "F" is divided along its last axis instead, so a
        matrix is divided into columns.

        Notes
        -----
        Servers divide memory in blocks of 4 KiB, so shards can differ in size: `mcomp.create` moves
        a boundary by up to an eighth of a shard to reach a row that starts a block. If there is no
        such row, one row straddles two servers, and belongs to the shard that holds its first byte.
        With fewer rows or blocks than servers, the last servers get no shard.

        Examples
        --------
        >>> table = mcomp.create("table", (6, 1024), "f4", split=True)
        >>> for shard in table.shards:
        ...     print(shard.server, shard.rows)
        ...
        0 slice(0, 2, None)
        1 slice(2, 4, None)
        2 slice(4, 6, None)
        """
        array = self._storage.frozen()
        shards = []
        for server, rows in array.shards():
            part = Array(array.with_rows(rows))
            shards.append(_shards.Shard(server, array.layout.split_axis, rows, part))
        return tuple(shards)

    @property
    def local(self) -> Array:
        """The rows held by servers on this machine, as an `Array` that shares their memory.

        The result counts its rows from 0, and can be empty. If the local rows are not adjacent,
        this raises `ValueError`. In order "F", the result is a range along the last axis instead.

        Notes
        -----
        Mapping the result, or a `Shard.array`, gives a view of the whole array's mapping. If the
        whole array cannot be mapped, because another server is down or userfaultfd is unavailable,
        only the local rows are mapped.

        Examples
        --------
        >>> table = mcomp.create("table", (6, 1024), "f4", split=True)
        >>> with table.local.map() as rows:
        ...     rows += 1
        ...
        """
        return Array(self._storage.frozen().local())

    def to_dask(self, chunks: Any = "auto", *, copy: bool = True) -> dask.array.Array:
        """Wrap this array in a Dask array, which reads the elements when it is computed.

        Any Dask scheduler can compute the result. A single slice of it, made of integers and
        forward ranges, reads only those elements; for other indices, Dask reads whole chunks.
        Every call creates new task keys, so Dask never reuses stale results from an earlier call.

        Parameters
        ----------
        chunks : int, tuple, str or dict, default "auto"
            As in `dask.array.from_array`. If Dask chooses the chunks along `Shard.axis`, as with
            "auto" or "64MiB", they also end at every shard boundary, so their lengths can differ.
            Lengths that you specify stay as given. A dict maps dimension names or axis numbers to
            chunk lengths, and the axes that it omits are not divided.
        copy : bool, default True
            With False, the chunks are read-only. Those on the worker's own machine are then views
            of the shared memory, which saves copying them. Other chunks are still copied, and so is
            an array that cannot be mapped, for example because it has replicas.

        Returns
        -------
        dask.array.Array
            A lazy array with the same shape and dtype.

        Raises
        ------
        ValueError
            If `chunks` names an unknown dimension.

        Notes
        -----
        **Writing back.** ``dask.array.store(lazy, a, lock=False)`` needs no lock and no aligned
        chunks, because each task writes only its own elements. But never store into an array that
        the graph reads: ``dask.array.store(a.to_dask().T, a)`` corrupts ``a``, because some chunks
        are read after they have been overwritten. Write ``a[...] = a.to_dask().T`` instead.

        **Views** behave like those of `mapped`. They show later writes, even after ``persist()``,
        and a worker that uses one is killed if the memory is lost. Each worker maps the array once,
        until 3 seconds after its last read, and Dask counts the pages that it has used against its
        ``memory_limit``. So only pass ``copy=False`` if a machine's rows fit within that limit.

        **Placement.** If a `distributed.Client` is active during this call, each chunk is
        preferably read on the machine that holds it, for which mcomp registers a small plugin with
        the scheduler. This is only a preference, so the graph still runs after workers have come or
        gone. Its price is that some graphs read too far ahead: see :doc:`/docs/reference/python`.

        Examples
        --------
        >>> ramp = mcomp.put("ramp", np.arange(10))
        >>> int(ramp.to_dask(chunks=5).sum().compute())
        45
        """
        from mcomp import _dask

        return _dask.to_dask(self._storage.frozen(), chunks, copy)

    def to_xarray(self, chunks: Any = "auto") -> xarray.DataArray:
        """Wrap this array in a lazy `xarray.DataArray`, with its name, `dims` and `attrs`.

        Only the part of the name after its last slash is used, because a slash would denote a group
        in netCDF and zarr.

        The data is that of `to_dask`, so assigning to the result changes nothing in the cluster.
        An array has no coordinates; `mcomp.xarray.attach` returns them along with a dataset.

        Parameters
        ----------
        chunks : int, tuple, str or dict, default "auto"
            As in `to_dask`. Specify chunks if you call ``to_zarr`` on the result, because zarr
            needs chunks of equal length.

        Returns
        -------
        xarray.DataArray
            Without `dims`, its dimensions are called "dim_0", "dim_1" and so on.

        Raises
        ------
        ValueError
            If `chunks` names an unknown dimension.

        Examples
        --------
        >>> rain = mcomp.put("rain", np.ones((3, 2)), dims=("day", "station"))
        >>> rain.to_xarray().sum("day").values
        array([3., 3.])
        """
        import xarray

        name = self.name.rstrip("/").rpartition("/")[2]
        data = self.to_dask(chunks)
        return xarray.DataArray(data, dims=self.dims, name=name, attrs=dict(self.attrs))

    def __repr__(self) -> str:
        facts = " ".join(f"{key}={value}" for key, value in self._storage.known_facts().items())
        return f"<mcomp.Array {self.name!r} {facts}>"

    def _repr_html_(self) -> str:
        return _display.table(("mcomp.Array", self.name), *self._storage.known_facts().items())

    # Pickling and cache keys

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._storage,)

    def __dask_tokenize__(self) -> object:
        return self._storage.__dask_tokenize__()

    # Reads and writes

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> NDArray[Any]:
        needs_cast = dtype is not None and np.dtype(dtype) != self.dtype
        if copy or (needs_cast and copy is None):
            if needs_cast:
                both = self.dtype.itemsize + np.dtype(dtype).itemsize
                _core.check_copy(self.size * both, _transfer.USE_SLICES)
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
        whole = self._storage.whole
        if type(index) in (list, np.ndarray) and (rows := whole.few_rows(index)):
            found: Any = np.empty((len(index), *whole.shape[1:]), whole.dtype)
            self._storage.handle.read_strided(rows, found)
            return found
        view = whole.select(index)
        found = self._storage.read(view, self._storage.empty(view))
        if view.kind in _VIEW_KINDS:
            _views.protect(found)
        return found[()] if is_element(index, view) else found

    def _loop(self, step: int) -> Iterator[Any]:
        """Iterate over the rows that exist now, forward or backward."""
        array = self._storage.frozen()
        indices = range(len(Array(array)))[::step]
        rows = ReadAhead(array.__getitem__, array.allocation.generation, array.order, step)
        # A generator would end silently if a program continues with it after an error.
        return map(lambda index: read_only(rows.row(index))[()], indices)

    def __contains__(self, value: Any) -> bool:
        array = self._storage.frozen()
        if isinstance(value, (list, tuple)):
            value = np.asarray(value)
        shape = np.shape(value)
        # NumPy compares with broadcasting. We can only cut a value that matches our last axes.
        matches = isinstance(value, np.ndarray) and shape == array.shape[-len(shape) :]
        # NumPy rejects a value of the wrong type even if there is nothing to compare it with.
        if (shape and not matches) or 0 in array.shape:
            return value in array[...]
        for box in _sources.of_storage(array).slabs():
            part = value[box[-len(shape) :]] if shape else value
            if part in array[box]:
                return True
        return False

    def __getitems__(self, ids: ArrayLike) -> list[NDArray[Any]]:
        """Return ``[a[i] for i in ids]`` with a single indexing operation.

        PyTorch's `DataLoader` calls this method to fetch a whole batch at once.
        """
        positions = np.asanyarray(ids)
        return _collate.rows_of(self[positions]) if positions.size > 0 else []

    @reports_change
    def __setitem__(self, index: Any, value: ArrayLike) -> None:
        _updates.update(self._storage, index, value, _operations.ASSIGN)

    def read(self, index: Any = ..., out: NDArray[Any] | None = None) -> NDArray[Any]:
        """Copy the selected elements into private memory.

        Unlike ``a[index]``, this always returns a writable ndarray, and can reuse an existing one.

        Parameters
        ----------
        index : array_like, slice or tuple, optional
            Any NumPy index. Defaults to the whole array.
        out : ndarray, optional
            The array to fill. It must have exactly the shape and dtype of the selection.

        Returns
        -------
        ndarray
            The selected elements. This is `out` if it was given.

        Raises
        ------
        IndexError
            If the index is invalid or out of bounds.
        ValueError
            If `out` has the wrong shape or dtype.

        Notes
        -----
        These notes also apply to ``a[index]``, and to writes.

        **Atomicity.** Each block of 4 KiB is read atomically, but the selection as a whole is not.
        In order "C", a row whose size is a power of two up to 4 KiB is therefore never seen
        half-written. For other sizes, pass ``align_rows=True`` to `mcomp.create`, or use
        `mcomp.lock`. To read a whole array at one instant, read it from `mcomp.snapshot`.

        **Slices.** Only the selected elements cross the network, even for a column or every second
        element, because the servers receive the counts and strides. The same goes for a list of
        fields, but fields that are not adjacent can take separate requests, so that a record is
        not read or written atomically.

        **Index arrays and masks.** All servers are asked at once, so a call takes one round trip
        for up to 8,192 indices and 64 MiB, or for up to 262,144 rows of at least 32 bytes. A row
        that such a piece of the index names several times is fetched once. With replicas, a round
        trip covers at most 1,024 blocks per server. Larger calls work in pieces, and need little
        memory besides their result. That includes a mask, unless the same index has further arrays:
        it then needs 8 bytes for each selected position and dimension.

        **Local reads.** From a server on this machine, the elements are copied directly out of its
        memory. A sequential read leaves about 16 MiB of it resident in this process. Pages that you
        read repeatedly or at random become resident, although they are shared and not copied. Until
        then, scattered rows are requested from the server.

        A long transfer shows a progress bar in terminals and notebooks.

        Examples
        --------
        >>> ramp = mcomp.put("ramp", np.arange(5.0))
        >>> out = np.empty(2)
        >>> ramp.read([4, 1], out=out)
        array([4., 1.])
        """
        view = self._storage.whole.select(index)
        if out is None:
            return self._storage.read(view, self._storage.empty(view))
        out = _pickles.unwrap(out)
        if not isinstance(out, np.ndarray):
            raise TypeError(f"out has type {type(out).__name__}: pass a NumPy array")
        if out.shape != view.shape or out.dtype != view.dtype:
            text = (
                f"out has shape {out.shape} and dtype {out.dtype}: "
                f"pass an array with shape {view.shape} and dtype {view.dtype}"
            )
            raise make("usage", text)
        self._storage.read(view, np.asarray(out))
        return out

    @reports_change
    def write(
        self, index: Any, values: ArrayLike, *, signal: tuple[Array, Any] | None = None
    ) -> None:
        """Assign ``a[index] = values``, and optionally signal a counter afterwards.

        Parameters
        ----------
        index : array_like, slice or tuple
            Any NumPy index. If it repeats an element, the last value wins.
        values : array_like
            Broadcast to the selection, and cast as in a NumPy assignment. This can also be another
            `Array`, an array of h5py, zarr, netCDF4, Dask or xarray, or anything that exports Arrow
            or DLPack. If both have dimension names, it goes by name, as in xarray. Masked elements
            become NaN, NaT or empty strings.
        signal : tuple of (Array, index), optional
            One int64 or uint64 element that is incremented, exactly once, after the write. A
            process that sees the new count also sees all the values, and an incomplete write never
            increments the counter.

        Raises
        ------
        IndexError
            If an index is invalid or out of bounds.
        TypeError
            If the values are quantities of pint, astropy or unyt, which would lose their unit.
        ValueError
            If either array is read-only, or `signal` does not select exactly one 64-bit integer.
            Also if the values cannot be broadcast, have masked elements that the dtype cannot
            represent, have a dimension that the selection lacks, or have other units, another
            calendar, packing or fill value than the array. Finally, if the array has keys from
            ``once=``, and the call resets it by assigning a scalar or zeros to all of it: call
            `forget` first. For an array of one element, only zero counts. Looking for keys costs a
            reset one more round trip, and needs a majority of the servers.

        Notes
        -----
        When the call returns, the values are visible to every process. An invalid index, or an
        ndarray that does not fit the selection, raises before anything is written. `read` describes
        atomicity and round trips. A scalar or a broadcast row is sent once per request, however
        large the selection is. Replicas have to agree on each changed block, though, so with
        replicas, lay out an array so that you mostly write contiguous parts.

        **Large values** need not fit in this process's memory. An `Array`, a `numpy.memmap` or an
        array of another library is copied and cast in slabs of 8 MiB, as in `mcomp.put`, so a
        failure halfway leaves the slabs that were already written. Only a Dask array is loaded at
        once, if the index contains an array or a mask. After a call with a Dask array has raised,
        also at Ctrl-C, the servers reject its remaining chunks. If they could not confirm that, the
        exception says so.

        **Overlaps** give NumPy's result. If the value is an `Array` that overlaps the selection, or
        a Dask array that reads this array, it is first copied to a temporary array in the cluster.
        If that doesn't fit, an `Array` is copied to this process instead, as a mapping of this
        array always is. mcomp searches Dask's graph for the array, so it misses a task that
        attaches it by name or imports it from a module.

        **A signal** needs no round trip of its own if the write covers at most 1 MiB and 4,096
        positions of index arrays, the elements and the counter are on the same server, and the
        cluster has no replicas. Both arrays must also have been attached under the same lock, or
        under none. A counter says how many writes are complete but not which ones, so give each
        sender a counter of its own.

        Examples
        --------
        >>> halo = mcomp.create("halo", (2, 3))
        >>> ready = mcomp.create("ready", 1, "i8")
        >>> halo.write(0, 1.5, signal=(ready, 0))
        >>> ready.wait(0, seen=0, timeout=60)  # usually in another process
        1
        >>> halo[0]
        array([1.5, 1.5, 1.5])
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
        _updates.assign_and_signal(self._storage, index, values, counters._counter(counter_index))

    # Growing

    @reports_change
    def append(
        self, rows: ArrayLike, *, once: Any = _keys.UNSET, check_values: bool = True
    ) -> slice:
        """Add rows to the end of an array that was created with `maxshape`.

        The call is atomic: readers and snapshots see either all of the new rows or none. Any number
        of threads and processes can append, one after another. If one of them is stopped or killed
        during its call, the others wait for up to 10 seconds, and then continue without its rows.

        Parameters
        ----------
        rows : array_like
            Either several rows, with shape ``(n, *a.shape[1:])``, or a single one, with shape
            ``a.shape[1:]``. Dimension names, masks and units count as in `write`, but the rows are
            not broadcast, and every value must fit the dtype exactly. Only floats are rounded, to a
            narrower float type. A Dask array is first computed into a temporary array, so the
            cluster needs room for that.
        once : int, str, bytes, path or tuple of these, optional
            An idempotency key, as in `add_at`. Only the first call with this key adds the rows, and
            all of them return the same slice, with or without replicas. If no rows are added, the
            key stays unused. The rows must fit in this process's memory. A Dask or Ray task must
            pass a key, or ``False`` if a rerun may append again.
        check_values : bool, default True
            If false, a repetition only needs as many rows as the first call, whose values stay.

        Returns
        -------
        slice
            The positions of the new rows along axis 0.

        Raises
        ------
        TypeError
            If the rows are of another kind than the array, such as strings for numbers.
        OverflowError
            If a number is out of the dtype's range.
        ValueError
            If a value would change, such as 0.5 as an integer, or a string that is too long. Also
            if the rows have the wrong shape or would exceed `maxshape`, or if the array is
            read-only or has a fixed size.
        mcomp.errors.KeyReusedError
            If the key belongs to a call with other rows.
        mcomp.errors.LockLostError
            If the array was opened under a lock that has been lost since. No rows were added.
        mcomp.errors.UnknownOutcomeError
            If a server failed at the last step, so that the rows may or may not have been added.
            After any other `mcomp.Error`, they were not.

        Notes
        -----
        Appenders take turns through a lock, which costs five round trips per call, so append small
        rows several at a time. Readers never wait.

        Ctrl-C leaves the outcome open, just as `mcomp.errors.UnknownOutcomeError` does. To settle
        it, repeat the call with the same key. Without a key, append nothing with
        ``a.append(a[:0])``. Once that has succeeded, the earlier call can no longer take effect,
        and you can look for its rows.

        Every call on an array that can grow first reads its length, including ``len(a)`` and
        `shape`, which costs a round trip from another machine. A `Batch` reads it only once
        for rows that you select by a non-negative integer. The length is stored after the last row
        of `maxshape`, so every call needs the server that holds that row.

        Other processes, and pickles of the array, see the new rows without attaching again. But a
        ``for`` loop, `map`, `shards`, `local` and `to_dask` keep the rows that existed when you
        called them. The command ``mcomp ls`` shows `maxshape` instead of the current length.

        Examples
        --------
        >>> track = mcomp.create("track", (0, 2), "i4", maxshape=(100, 2))
        >>> track.append([[1, 2], [3, 4]])
        slice(0, 2, None)
        >>> track.append([5, 6])
        slice(2, 3, None)
        >>> track.shape, track[-1].tolist()
        ((3, 2), [5, 6])
        """
        self._storage.check_writable()
        return _growth.append(self._storage, rows, once, check_values)

    @reports_change
    def resize(self, size: int | tuple[int, ...], axis: int | None = None) -> None:
        """Grow an array that was created with `maxshape`, filling the new rows with `fill_value`.

        The call is atomic, and behaves like `append` if a process or a server fails.

        Parameters
        ----------
        size : int or tuple of int
            The new number of rows, or the new shape, as in h5py. If the array already has exactly
            this size, nothing changes.
        axis : int, optional
            Must be 0, because only the first axis can grow.

        Raises
        ------
        ValueError
            If the array would shrink, exceed `maxshape` or change on another axis, or if it is
            read-only or has a fixed size.

        Examples
        --------
        >>> counts = mcomp.create("counts", 1, "i4", maxshape=100)
        >>> counts.resize(3)
        >>> counts[:].tolist()
        [0, 0, 0]
        """
        self._storage.check_writable()
        lengths = _create.lengths_of(size)
        row_shape = self.maxshape[1:]
        if axis not in (None, 0) or not lengths or (np.iterable(size) and lengths[1:] != row_shape):
            raise make(
                "usage",
                f"cannot resize {self.name!r} to {size!r}, because only its first axis can grow: "
                f"keep the shape {row_shape} of its rows",
            )
        _growth.resize(self._storage, lengths[0])

    # Reductions

    def sum(
        self,
        axis: Axis = None,
        dtype: DTypeLike | None = None,
        out: Any = None,
        keepdims: bool = False,
        **options: Any,
    ) -> Any:
        """Add up the elements, like `numpy.sum`, which also calls this method.

        This process reads the array in slabs, and needs at most 64 MiB besides the result. To
        compute on several machines instead, use `to_dask`.

        Parameters
        ----------
        axis : int or tuple of int, optional
            The axes to reduce. Defaults to all of them.
        dtype : dtype, optional
            The type of the result. The default is NumPy's.
        out : ndarray, optional
            The array to fill. If you pass it, the whole array is read at once.
        keepdims : bool, default False
            Whether the reduced axes stay in the result, with length 1.
        **options
            NumPy's ``initial`` and ``where``. With these too, the whole array is read at once.

        Returns
        -------
        ndarray or scalar
            The sums, in private memory.

        Notes
        -----
        As with `read`, the elements are not all read at the same instant. Floats can round
        differently than in NumPy, because the sums of the slabs are added in double precision.

        Examples
        --------
        >>> grid = mcomp.put("grid", np.arange(6).reshape(2, 3))
        >>> grid.sum(axis=0)
        array([3, 5, 7])
        """
        return reduce(np.sum, self._storage, axis, out, keepdims, dtype=dtype, **options)

    def mean(
        self,
        axis: Axis = None,
        dtype: DTypeLike | None = None,
        out: Any = None,
        keepdims: bool = False,
        **options: Any,
    ) -> Any:  # numpydoc ignore=PR01,RT01
        """Return the average, like `numpy.mean`.

        See `sum` for the parameters, and the memory that this needs.

        Examples
        --------
        >>> mcomp.put("grid", np.arange(6).reshape(2, 3)).mean(axis=1)
        array([1., 4.])
        """
        return reduce(np.mean, self._storage, axis, out, keepdims, dtype=dtype, **options)

    def var(
        self,
        axis: Axis = None,
        dtype: DTypeLike | None = None,
        out: Any = None,
        ddof: float = 0,
        keepdims: bool = False,
        **options: Any,
    ) -> Any:  # numpydoc ignore=PR01,RT01
        """Return the variance, like `numpy.var`. Its divisor is the number of terms minus `ddof`.

        See `sum` for the other parameters, and the memory that this needs. We compute in at least
        double precision, and read the array a second time if accuracy requires it. With the option
        ``mean`` or an integer `dtype`, the whole array is read at once.

        Examples
        --------
        >>> mcomp.put("grid", [[1, 3], [2, 6]]).var(axis=1)
        array([1., 4.])
        """
        options |= {"dtype": dtype, "ddof": ddof}
        return reduce(np.var, self._storage, axis, out, keepdims, **options)

    def std(
        self,
        axis: Axis = None,
        dtype: DTypeLike | None = None,
        out: Any = None,
        ddof: float = 0,
        keepdims: bool = False,
        **options: Any,
    ) -> Any:  # numpydoc ignore=PR01,RT01
        """Return the standard deviation, like `numpy.std`. It is the square root of `var`.

        Examples
        --------
        >>> mcomp.put("grid", [[1, 3], [2, 6]]).std(axis=1)
        array([1., 2.])
        """
        options |= {"dtype": dtype, "ddof": ddof}
        return reduce(np.std, self._storage, axis, out, keepdims, **options)

    def min(
        self, axis: Axis = None, out: Any = None, keepdims: bool = False, **options: Any
    ) -> Any:  # numpydoc ignore=PR01,RT01
        """Return the minimum, like `numpy.min`.

        See `sum` for the parameters, and the memory that this needs.

        Examples
        --------
        >>> mcomp.put("grid", np.arange(6).reshape(2, 3)).min(axis=1)
        array([0, 3])
        """
        return reduce(np.min, self._storage, axis, out, keepdims, **options)

    def max(
        self, axis: Axis = None, out: Any = None, keepdims: bool = False, **options: Any
    ) -> Any:  # numpydoc ignore=PR01,RT01
        """Return the maximum, like `numpy.max`.

        See `sum` for the parameters, and the memory that this needs.

        Examples
        --------
        >>> mcomp.put("grid", np.arange(6).reshape(2, 3)).max(axis=1)
        array([2, 5])
        """
        return reduce(np.max, self._storage, axis, out, keepdims, **options)

    def any(
        self, axis: Axis = None, out: Any = None, keepdims: bool = False, **options: Any
    ) -> Any:  # numpydoc ignore=PR01,RT01
        """Return whether any element is true, like `numpy.any`.

        See `sum` for the parameters, and the memory that this needs.

        Examples
        --------
        >>> mcomp.put("grid", np.arange(6).reshape(2, 3)).any(axis=1)
        array([ True,  True])
        """
        return reduce(np.any, self._storage, axis, out, keepdims, **options)

    def all(
        self, axis: Axis = None, out: Any = None, keepdims: bool = False, **options: Any
    ) -> Any:  # numpydoc ignore=PR01,RT01
        """Return whether all elements are true, like `numpy.all`.

        See `sum` for the parameters, and the memory that this needs.

        Examples
        --------
        >>> mcomp.put("grid", np.arange(6).reshape(2, 3)).all(axis=1)
        array([False,  True])
        """
        return reduce(np.all, self._storage, axis, out, keepdims, **options)

    # Mappings

    @_remedies.mapping_block
    def map(
        self, mode: Literal["r+", "r"] = "r+", *, prefetch: bool = False
    ) -> Iterator[NDArray[Any]]:
        """Map the array for a `with` block, and flush the stores to the servers at its end.

        This is `mapped` followed by `mcomp.sync`. If the `with` block raises, the call does not
        wait for the flush, but stores already made are not undone.

        Parameters
        ----------
        mode : {"r+", "r"}, default "r+"
            With "r", the mapping is read-only.
        prefetch : bool, default False
            Fetch all pages up front, which saves round trips if the accesses are random.

        Yields
        ------
        ndarray
            The shared memory itself. See `mapped`.

        Raises
        ------
        FileNotFoundError
            If the mapping is writable, and the array is removed or replaced during the block.
        mcomp.errors.MapError
            If this machine does not allow the mapping, or the mapping is lost before the flush.
        ValueError
            If the cluster has replicas, or the array was attached through a lock. Use `map_copy`
            instead.

        Examples
        --------
        >>> ramp = mcomp.put("ramp", np.arange(4))
        >>> with ramp.map() as memory:
        ...     memory *= 2
        ...
        >>> ramp[:].tolist()
        [0, 2, 4, 6]
        """
        memory = self.mapped(mode, prefetch=prefetch)
        yield memory
        _mapping_registry.sync(memory)
        if mode == self._storage.mode == "r+" and memory.size > 0:
            _mapped_array.check_not_replaced(self._storage)

    def mapped(self, mode: Literal["r+", "r"] = "r+", *, prefetch: bool = False) -> NDArray[Any]:
        """Map the array into this process, and return the shared memory as an ndarray.

        The memory stays mapped for as long as any view of it exists. Call `mcomp.sync` to wait
        until your stores have reached the servers.

        Parameters
        ----------
        mode : {"r+", "r"}, default "r+"
            With "r", the result is read-only, and a store that bypasses NumPy's writeable flag
            kills the process. That page protection is lifted once this process also maps the array
            for writing. An array that was attached with mode "r" always gives a read-only result.
        prefetch : bool, default False
            Fetch all pages up front, which saves round trips if the accesses are random.

        Returns
        -------
        ndarray
            An ndarray subclass with this array's shape and dtype. Its views are pickled as
            references to the shared memory, while copies and computed results are plain ndarrays.

        Raises
        ------
        mcomp.errors.MapError
            If this machine does not allow the mapping, or if a shard had to be mapped at another
            address and still is.
        ValueError
            If the cluster has replicas, or the array was attached through a lock. Use `map_copy`
            instead.

        Warns
        -----
        CacheWarning
            If the part of the array that other machines hold does not fit in this machine's cache.

        Notes
        -----
        A load or store cannot raise an exception. It waits while a server is down, and it kills the
        process if the memory is gone, for example after a restore of the whole cluster. If this
        process closes the scratch cluster, the pages on this machine stay as private memory. If the
        array is removed or replaced, the mapping keeps the old memory, so later stores no longer
        reach the array of that name. See :doc:`/docs/reference/mappings`.

        ``memory[i] += 1`` is not atomic, and a load can see half of another process's write.

        System calls on the memory, as in ``file.readinto`` or h5py, can fail with EFAULT. Use
        `mcomp.pin`, or a copy. `numpy.save`, ``tofile`` and mcomp's own calls need neither.

        With ``align_rows=True``, the result is not contiguous, because the rows are padded.
        ``np.asarray(memory)`` is the same memory as a plain ndarray, which is pickled by value, and
        which `numpy.save` passes straight to a system call.

        Examples
        --------
        >>> grid = mcomp.create("grid", 3)
        >>> memory = grid.mapped()
        >>> memory[0] = 1
        >>> mcomp.sync(memory)
        >>> grid[:]
        array([1., 0., 0.])
        """
        if self._storage.capacity is not None:
            return Array(self._storage.frozen()).mapped(mode, prefetch=prefetch)
        check_mode(mode)
        if dask_internals.is_trial_call():
            # We can't tell whether the function only reads, and must not store its invented data.
            mode = "r"
        if mode == self._storage.mode == "r+":
            self._storage.check_writable()
            _tasks.note_mapping(_mapping_registry.has_writable)
        if self.size == 0:
            return self._storage.empty(self._storage.whole)
        # `frombuffer` keeps our memoryview as the array's base, so if that view is read-only,
        # `setflags` cannot make the array writable.
        memory = np.frombuffer(self._storage.mapped_bytes(mode, prefetch=prefetch), "u1")
        return _mapped_array.new(
            self, memory, self.dtype, self.shape, self._storage.whole.strides, 0
        )

    def __dlpack__(
        self,
        *,
        stream: Any = None,
        max_version: tuple[int, int] | None = None,
        dl_device: tuple[int, int] | None = None,
        copy: bool | None = None,
    ) -> Any:
        """Export the mapped array through DLPack, or a private copy with ``copy=True``.

        Raises `BufferError` if the array cannot be mapped and no copy was requested.

        PyTorch can't send the tensor to another process without moving it out of the cluster, so
        that raises `BufferError`, as `share_memory_` does. Send the `Array` instead.
        """
        return _mapped_array.to_dlpack(
            self, self.dtype, copy, stream=stream, max_version=max_version, dl_device=dl_device
        )

    def __dlpack_device__(self) -> tuple[int, int]:
        return _mapped_array.DLPACK_CPU

    @_remedies.mapping_block
    def map_copy(self) -> Iterator[NDArray[Any]]:
        """Work on a private copy during a `with` block, then write back the changed elements.

        Several processes can thus update different elements of the same page, such as different
        columns, without the page bouncing between them. Unlike `map`, this also works with
        replicas. It needs twice the array's size in local memory.

        Changes are found by comparison, so storing the value that an element already had writes
        nothing back. Of a record, only the changed fields are written. If the `with` block raises,
        nothing is written back. If two processes add to the same element, one addition is lost,
        because each adds to its own copy: use `add_at`.

        Yields
        ------
        ndarray
            A copy of the whole array. It becomes read-only when the `with` block exits. Views that
            you took from it stay writable, but later stores to them are lost.

        Raises
        ------
        FileNotFoundError
            If the array is removed or replaced before the `with` block exits.
        MemoryError
            If this machine has no room for twice the array.
        ValueError
            If the array is read-only.

        Examples
        --------
        >>> grid = mcomp.create("grid", (2, 2), "i4")
        >>> with grid.map_copy() as copy:
        ...     copy[:, 1] = 7
        ...
        >>> grid[...].tolist()
        [[0, 7], [0, 7]]
        """
        self._storage.check_writable()
        _tasks.note_write(self.name)
        yield from _mapped_array.copy_block(self._storage)

    # Atomic operations

    @reports_change
    def add_at(
        self, index: Any, values: ArrayLike, *, once: Any = _keys.UNSET, check_values: bool = True
    ) -> None:
        """Add `values` to the selected elements in place, like `numpy.add.at`.

        Each element is updated atomically on its server, so concurrent additions are never lost.
        The call as a whole is not atomic. It is applied exactly once even if requests have to be
        resent. But Dask and Ray run a task again when its worker dies, so a task must pass a key in
        `once`. Pass ``pure=False`` to Dask's ``Client.map`` if tasks can have equal arguments,
        because it would merge them.

        Parameters
        ----------
        index : array_like, slice or tuple
            Any NumPy index. Repeated indices accumulate.
        values : array_like
            Broadcast to the selection and cast with ``casting="same_kind"``. Integers wrap around.
            Dimension names and units count as in `write`, but masked elements are refused.
        once : int, str, bytes, path or tuple of these, optional
            An idempotency key, such as the name of the task's input file. However many processes
            make this call with this key, it counts once: a repetition adds only what an interrupted
            call has left out. The key belongs to this array until `forget`, also in snapshots, and
            costs three more round trips. ``False`` says that a rerun may add again. A Dask or Ray
            task must pass one or the other.
        check_values : bool, default True
            If false, a repetition only needs the same index as the key's first call, even if that
            one checked its values. Each element gets its value from exactly one attempt. Use this
            if your results vary between runs, as the last digits from a GPU do.

        Raises
        ------
        TypeError
            If the array's dtype is not a native integer, float16 to float64, bfloat16, complex64 or
            complex128, or if `values` cannot be cast to it.
        ValueError
            If the array is read-only, or the elements are an unaligned field of a record. Also if
            `once` is missing in a task, or with Dask arrays in a cluster that saves snapshots.
        mcomp.errors.KeyReusedError
            If the key belongs to a call with another index or other values.
        mcomp.errors.UnknownOutcomeError
            If the call failed, but some elements might have changed. With a key, repeat the call.
            With replicas, an interrupted call can't be resumed: its repetitions wait for the
            client's timeout, and then raise this error without adding anything.

        Notes
        -----
        **Dask arrays** can be the index, parts of it, or the values, and so can the columns of a
        Dask DataFrame. The call then returns when the workers have added all chunks, and counts
        each chunk once without needing `once`. With `once`, an interrupted call can be repeated, if
        its chunks are the same, and then skips all but four of the finished ones. So a task, or a
        job that saves snapshots, still needs a key. If one chunk fails, others might have been
        added. Chunks of unknown length are paired by position, as in Dask's arithmetic; if the
        arguments differ in their number, Dask first computes the lengths.

        In ``map_blocks`` or ``map_partitions``, pass ``meta``. Otherwise Dask first calls your
        function on invented data to learn the type of its result, and a write in that call raises.

        **Rounding.** The values of a repeated index are summed in their order before they are sent,
        within each piece of up to 262,144 indices and 64 MiB. For 16-bit floats, that sum is
        computed in float32 and then converted back, which can overflow. So the result can be
        rounded differently than that of `numpy.add.at`, but the same call on the same array always
        gives the same result. Concurrent calls arrive in any order, which can change the last
        digits. NaN propagates. The two parts of a complex number are added separately.

        Examples
        --------
        >>> counts = mcomp.create("counts", 3, "i4")
        >>> counts.add_at([0, 2, 2], 1)
        >>> counts[:].tolist()
        [1, 0, 2]
        >>> for attempt in range(3):
        ...     counts.add_at(1, 10, once="monday.csv")
        ...
        >>> counts[:].tolist()
        [1, 10, 2]
        """
        _updates.update(self._storage, index, values, _operations.ADD, once, check_values)

    @reports_change
    def pending(self, keys: Iterable[_T]) -> list[_T]:
        """Return the keys whose `add_at` or `append` has not finished, so a job can skip the rest.

        Parameters
        ----------
        keys : iterable
            Keys as for `once`. They need not have been used.

        Returns
        -------
        list
            Those of `keys` that are unused, or whose calls were interrupted or are still running,
            in their order.

        Raises
        ------
        TypeError
            If a key has an unsupported type, or `keys` is a single string.
        ValueError
            If a key belongs to an append to this array's dataset. Use `mcomp.xarray.pending`.

        Examples
        --------
        >>> total = mcomp.create("total", 3)
        >>> total.add_at(0, 1.5, once="a.nc")
        >>> total.pending(["a.nc", "b.nc"])
        ['b.nc']
        """
        array = self._storage
        found = _keys.pending(array.handle, array.layout, keys)
        if array.membership is not None and array.layout.can_grow:
            # We can't answer for the dataset, because an `add_at` here might use the same key.
            handle, dataset = array.membership.dataset()
            layout = _variable.length_layout(array.layout.maxshape[0])
            if len(_keys.pending(handle, layout, found)) < len(found):
                raise make(
                    "usage",
                    f"some of these keys belong to appends to the dataset of {self.name!r}: call "
                    f"mcomp.xarray.pending({dataset.name!r}, keys), and give add_at other keys",
                )
        return found

    @reports_change
    def forget(self) -> None:
        """Drop all keys of `add_at` and `append`, so that they can be used again.

        Call it between two rounds of a job, before ``a[:] = 0``, which raises while there are keys.
        The elements stay as they are. An `add_at` with a key that is running meanwhile can fail
        half done.

        Raises
        ------
        ValueError
            If the array is read-only.

        Examples
        --------
        >>> total = mcomp.create("total", 1, "i8")
        >>> for epoch in range(2):
        ...     total.add_at(0, 1, once="a.nc")
        ...     total.forget()
        ...
        >>> total[:].tolist()
        [2]
        """
        self._storage.check_writable()
        _tasks.note_write(self.name)
        _keys.keys_of(self._storage.handle, self._storage.layout).forget()

    @reports_change
    def min_at(self, index: Any, values: ArrayLike) -> None:
        """Lower the selected elements to `values` in place, like `numpy.minimum.at`.

        Each element is updated atomically on its server, but the call as a whole is not atomic.
        Unlike `add_at`, it needs no key to be idempotent. NaN propagates. The index and the values
        can be Dask arrays, as in `add_at`.

        Parameters
        ----------
        index : array_like, slice or tuple
            Any NumPy index. If an index is repeated, the smallest of its values counts.
        values : array_like
            Broadcast to the selection and cast with ``casting="same_kind"``. Dimension names, units
            and masks count as in `add_at`.

        Raises
        ------
        OverflowError
            If an integer value does not fit in the array's dtype.
        TypeError
            If the array's dtype is not a native integer, float16 to float64 or bfloat16, or if
            `values` cannot be cast to it.
        ValueError
            If the array is read-only, or the elements are an unaligned field of a record.

        Examples
        --------
        >>> best = mcomp.put("best", np.array([5, 5]))
        >>> best.min_at([0, 0, 1], [4, 2, 9])
        >>> best[:].tolist()
        [2, 5]
        """
        _updates.update(self._storage, index, values, _operations.MIN)

    @reports_change
    def max_at(self, index: Any, values: ArrayLike) -> None:
        """Raise the selected elements to `values` in place, like `numpy.maximum.at`.

        Each element is updated atomically on its server, but the call as a whole is not atomic.
        Unlike `add_at`, it needs no key to be idempotent. NaN propagates. The index and the values
        can be Dask arrays, as in `add_at`.

        Parameters
        ----------
        index : array_like, slice or tuple
            Any NumPy index. If an index is repeated, the largest of its values counts.
        values : array_like
            Broadcast to the selection and cast with ``casting="same_kind"``. Dimension names, units
            and masks count as in `add_at`.

        Raises
        ------
        OverflowError
            If an integer value does not fit in the array's dtype.
        TypeError
            If the array's dtype is not a native integer, float16 to float64 or bfloat16, or if
            `values` cannot be cast to it.
        ValueError
            If the array is read-only, or the elements are an unaligned field of a record.

        Examples
        --------
        >>> best = mcomp.put("best", np.array([5, 5]))
        >>> best.max_at([0, 0, 1], [6, 8, 1])
        >>> best[:].tolist()
        [8, 5]
        """
        _updates.update(self._storage, index, values, _operations.MAX)

    @reports_change
    def fetch_add(self, index: Any, value: int) -> int:
        """Atomically add to one 64-bit integer, and return its previous value.

        The addition is applied exactly once, even if the request has to be resent, but a retried
        Dask or Ray task adds twice. Pass ``pure=False`` to Dask's ``Client.map``, which otherwise
        merges tasks that have equal arguments.

        Parameters
        ----------
        index : int or tuple
            Must select exactly one int64 or uint64 element.
        value : int
            The amount to add, which can be negative. The sum wraps around.

        Returns
        -------
        int
            The element's value before the addition.

        Raises
        ------
        ValueError
            If the index does not select exactly one 64-bit integer, or the array is read-only.

        Examples
        --------
        >>> tickets = mcomp.create("tickets", 1, "i8")
        >>> tickets.fetch_add(0, 1), tickets.fetch_add(0, 1)
        (0, 1)
        """
        self._storage.check_writable()
        _tasks.note_write(self.name)
        view = self._integer(index)
        return _from_bits(
            view, self._storage.handle.add(view.offset, operator.index(value) % 2**64)
        )

    @reports_change
    def compare_exchange(self, index: Any, expected: int, new: int) -> bool:
        """Atomically replace one 64-bit integer if it has the expected value.

        The operation is applied exactly once, even if the request has to be resent.

        Parameters
        ----------
        index : int or tuple
            Must select exactly one int64 or uint64 element.
        expected : int
            The value that the element must have.
        new : int
            The value to store.

        Returns
        -------
        bool
            Whether the element was equal to `expected`, and so was replaced.

        Raises
        ------
        OverflowError
            If `expected` or `new` does not fit in the array's dtype.
        ValueError
            If the index does not select exactly one 64-bit integer, or the array is read-only.

        Examples
        --------
        >>> owner = mcomp.create("owner", 1, "i8")
        >>> owner.compare_exchange(0, 0, 7), owner.compare_exchange(0, 0, 8)
        (True, False)
        """
        self._storage.check_writable()
        _tasks.note_write(self.name)
        view = self._integer(index)
        swapped, _ = self._storage.handle.compare_exchange(
            view.offset, _to_bits(view, expected), _to_bits(view, new)
        )
        return swapped

    @reports_change
    def wait(self, index: Any, seen: int, timeout: float | None = None) -> int:
        """Block until one 64-bit integer differs from `seen`, like a futex.

        Any mcomp call that changes the element wakes the waiters. A store through a mapping does
        not, so follow it with `notify`; otherwise waiters take up to a second to notice it. The
        wait costs one round trip per second, and Ctrl-C interrupts it.

        Parameters
        ----------
        index : int or tuple
            Must select exactly one int64 or uint64 element.
        seen : int
            The value that the caller last saw.
        timeout : float, optional
            Maximum time to wait, in seconds. By default, wait forever.

        Returns
        -------
        int
            The new value.

        Raises
        ------
        TimeoutError
            If the element still equals `seen` after `timeout` seconds.
        ValueError
            If the index does not select exactly one 64-bit integer.

        Examples
        --------
        >>> steps = mcomp.create("steps", 1, "i8")
        >>> steps[0] = 3  # usually in another process
        >>> steps.wait(0, seen=0, timeout=60)
        3
        """
        view = self._integer(index)
        bits = self._storage.handle.wait(view.offset, _to_bits(view, seen), timeout)
        if bits is None:
            raise make(
                "timeout", f"element {index!r} of {self.name!r} is still {seen} after {timeout} s"
            )
        return _from_bits(view, bits)

    def notify(self, index: Any) -> bool:
        """Wake the callers of `wait` on this element. Use this after a store through a mapping.

        Parameters
        ----------
        index : int or tuple
            Must select exactly one int64 or uint64 element.

        Returns
        -------
        bool
            Whether any caller was waiting.

        Raises
        ------
        ValueError
            If the index does not select exactly one 64-bit integer.

        Examples
        --------
        >>> flag = mcomp.create("flag", 1, "i8")
        >>> with flag.map() as memory:
        ...     memory[0] = 1
        ...
        >>> flag.notify(0)
        False
        """
        return self._storage.handle.notify(self._integer(index).offset)

    @reports_change
    def barrier(self, index: Any, parties: int, timeout: float | None = None) -> int:
        """Block until `parties` callers have arrived, using one 64-bit integer as a barrier.

        The element must be zero before the first round. Its value is then opaque, and writing zero
        resets it. Arrivals from before a restore or a resume don't count. A caller that is killed
        while it waits does count, so reset the element if you restart the workers without either.
        After the first call, each takes up to two round trips, plus one for each further second of
        waiting.

        Parameters
        ----------
        index : int or tuple
            Must select exactly one int64 or uint64 element.
        parties : int
            Number of callers per round, including this one. All callers must pass the same number.
        timeout : float, optional
            Maximum time to wait, in seconds. By default, wait forever.

        Returns
        -------
        int
            The number of the round, starting at 1.

        Raises
        ------
        TimeoutError
            If too few parties arrive in time. The arrival is withdrawn, so the call can be retried.
        ValueError
            If the index does not select exactly one 64-bit integer, the array is read-only, or
            `parties` is less than 1.

        Examples
        --------
        >>> from concurrent.futures import ThreadPoolExecutor
        >>> arrivals = mcomp.create("arrivals", 1, "i8")
        >>> with ThreadPoolExecutor() as pool:
        ...     other = pool.submit(arrivals.barrier, 0, parties=2, timeout=60)
        ...     arrivals.barrier(0, parties=2, timeout=60), other.result()
        ...
        (1, 1)
        """
        handle, offset = self._counter(index)
        _tasks.note_write(self.name)
        return handle.barrier_at(offset, _signals.parties_of(parties), timeout)

    def _counter(self, index: Any) -> _signals.Counter:
        self._storage.check_writable()
        return self._storage.handle, self._integer(index).offset

    def _integer(self, index: Any) -> View:
        view = self._storage.whole.select(index)
        if view.size != 1 or view.dtype.str not in ("<i8", "<u8"):
            text = (
                f"{index!r} selects {view.size} elements of {view.dtype}: "
                "select exactly one int64 or uint64"
            )
            raise make(
                "usage", f"{text}, or use add_at() to add to several elements or other types"
            )
        return view


def attach(core: _core.Cluster, name: str, mode: str, wait: float) -> Array:
    """Implement `Cluster.attach`."""
    check_mode(mode)
    return Array(Storage(core, find(core, name, wait), mode))


def _to_bits(view: View, value: int) -> int:
    """Reinterpret a value of the view's 64-bit type as unsigned, the form that servers use."""
    bits = operator.index(value) % 2**64
    if _from_bits(view, bits) != value:
        raise OverflowError(f"{value} is out of bounds for {view.dtype}")
    return bits


def _from_bits(view: View, bits: int) -> int:
    return bits - 2**64 if bits >= 2**63 and view.dtype.kind == "i" else bits
