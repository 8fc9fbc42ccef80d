"""`Array`, an array in a cluster's memory, and the modules that implement its operations.

An array combines a *handle*, a native client that is confined to one allocation, with a `View`,
which says where the elements lie within that allocation. We never look up the name again after
attaching, because the servers reject a handle's requests once its allocation has been freed. The
array for a shard (the rows on one server) uses the same handle, with a view of just those rows.

An unpickled array starts with only a `_pickles.Reference`, and leaves the slots for its handle and
view empty. Python calls `__getattr__` for an empty slot, which fills it. A connected array thus
pays nothing for this laziness.

An array that can grow (`_growth`) leaves the slot for its view, `_whole`, empty forever. Each use
of `_whole` then goes through `__getattr__`, which reads the current length from the cluster, and an
array of fixed size again pays nothing. A call must work with a single length. So a method that
needs the view or the shape more than once first calls `_frozen`.

An indexing operation first narrows the view (`_view`, `_index`), then converts the values
(`_assignment`, `_accumulate`), and finally moves the bytes (`_transfer`). A value that lives in a
file, in Dask or in another `Array` takes these steps piece by piece (`_sources`). An accumulation
of Dask arrays takes them on the workers (`_lazy`).

Every call that takes values passes them through two methods. `_aligned` matches dimension names and
units (`_dimensions`), once for the whole value. `_in_memory` then deals with masks and quantities
(`_extras`), and with the exact cast of an append (`_exact`), for each piece. If the array is a
variable of a dataset, both also apply that dataset's rules (`_variable`).
"""

from __future__ import annotations

import math
import operator
import textwrap
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, Self, SupportsIndex, TypeVar

import numpy as np

from mcomp import _core, _display, _mapped, _mappings, _pickles, _shards, _values
from mcomp._array import (
    _accumulate,
    _annotations,
    _assignment,
    _collate,
    _dimensions,
    _extras,
    _growth,
    _label,
    _signals,
    _sources,
    _transfer,
    _variable,
)
from mcomp._array._index import Kind
from mcomp._array._operators import Operators, read_only
from mcomp._array._read_ahead import ReadAhead
from mcomp._array._view import View, is_element, split_subarray
from mcomp._client import reports_change
from mcomp._errors import Error, FullError, MapError, NotFoundError, UsageError, make
from mcomp._jobs import _once
from mcomp._places import find, find_again, handle_of

if TYPE_CHECKING:
    import dask.array
    import xarray
    from numpy.typing import ArrayLike, DTypeLike, NDArray

_T = TypeVar("_T")

_JOBLIB_PROTOCOL = 3
"""The pickle protocol that joblib uses to hash arguments.

joblib offers no hook for cache keys. So when we are pickled with this protocol, we assume that
joblib is the caller, and add a checksum of the contents to the pickle.
"""

_NAMELESS = np.ndarray, float, int, np.generic, _sources.Source
"""The usual values that `Array._aligned` has nothing to do for."""


class Array(Operators):  # numpydoc ignore=PR01
    """An array in a cluster's memory, shared by every process that attaches to its name.

    Get one from `mcomp.create`, `mcomp.put` or `mcomp.attach`.

    ``a[i]`` reads elements into a private ndarray, and ``a[i] = v`` writes them. Both accept any
    NumPy index; `read` and `write` have the details. Because ``a[i]`` is a copy, ``a[i][j] = v``
    changes nothing in the cluster: write ``a[i, j] = v``. And ``a[i] += 1`` is a read followed by a
    write, so it can lose concurrent updates: use `add_at`.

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

    __slots__ = (
        "_allocation",
        "_capacity",
        "_handle",
        "_layout",
        "_membership",
        "_mode",
        "_name",
        "_order",
        "_reference",
        "_rows",
        "_whole",
    )

    def __init__(self, core: _core.Cluster, allocation: _core.Allocation, mode: str) -> None:
        layout = _label.layout_of(allocation)
        self._handle = handle_of(core, allocation)
        self._allocation = allocation
        # Only set if this array is a variable of a dataset.
        self._membership = _variable.Membership.of(self._handle, allocation)
        self._name = allocation.name or ""
        self._mode = "r" if _values.IMMUTABLE in allocation.labels else mode
        # If this array covers only some rows of the stored array (a shard), their start and end.
        self._rows: tuple[int, int] | None = None
        # Only set from unpickling until the array has connected.
        self._reference: _pickles.Reference | None = None
        self._set_layout(layout)

    @classmethod
    def _unconnected(
        cls, reference: _pickles.Reference, name: str, mode: str, rows: tuple[int, int] | None
    ) -> Self:
        """Create an array that connects at its first use."""
        array = cls.__new__(cls)
        array._reference = reference
        array._name = name
        array._mode = mode
        array._rows = rows
        return array

    if not TYPE_CHECKING:
        # Hidden from type checkers, which would otherwise accept any attribute name.
        def __getattr__(self, name: str) -> Any:
            if name == "_whole":
                # Reading `_capacity` fills our slot too, unless the array can grow.
                if self._capacity is not None:
                    return self._current_rows(self._capacity)
            elif name in ("_capacity", "_layout", "_order"):
                self._fill_layout()
            elif name in ("_allocation", "_handle", "_membership"):
                self._fill_connection()
            else:
                return super().__getattr__(name)
            return object.__getattribute__(self, name)

    def _fill_layout(self) -> None:
        """Compute the layout of an unpickled array, without connecting if its pickle has the label.

        We take no lock, because a forked child could inherit it in the locked state. Threads that
        race here store equivalent values. If we raise, the next use tries again.
        """
        reference = self._reference
        if reference is None or reference.label is None:
            self._set_layout(_label.layout_of(self._allocation))
        else:
            self._set_layout(_core.Layout.parse(reference.label))

    def _fill_connection(self) -> None:
        """Connect an unpickled array. Like `_fill_layout`, this takes no lock."""
        reference = self._reference
        if reference is not None:
            self._connect(reference)
            self._reference = None

    def _set_layout(self, layout: _core.Layout) -> None:
        view = _label.view_of(layout, self._name)
        can_grow = layout.can_grow
        self._layout = layout
        self._order = layout.order
        if self._rows is not None:
            self._whole = self._select_rows(view, slice(*self._rows))
        elif not can_grow:
            self._whole = view
        # If this array can grow, the view of all rows of `maxshape`. A shard never grows.
        self._capacity = view if can_grow and self._rows is None else None

    def _select_rows(self, view: View, rows: slice) -> View:
        """Select a range along the split axis. A 0-dimensional array counts as one row."""
        if not view.shape:
            view = view.select(None)  # like np.newaxis
        return view.select((slice(None),) * self._layout.split_axis + (rows,))

    def _current_rows(self, capacity: View) -> View:
        """Read the length of an array that can grow, and return the view of that many rows."""
        handle = self._handle
        if self._layout.length_offset is None:
            membership = self._membership or _variable.Membership(handle, self._allocation)
            handle, _ = membership.dataset()
        length = _growth.read_length(handle, self._layout, self._name)
        return View(capacity.dtype, (length, *capacity.shape[1:]), capacity.strides)

    def _frozen(self) -> Array:
        """Return an array of the rows that exist now. Unlike this one, it never grows."""
        if self._capacity is None:
            return self
        return self._part(self._capacity, slice(0, len(self)))

    def _connect(self, reference: _pickles.Reference) -> None:
        """Set `_allocation`, `_handle` and `_membership`.

        We find the allocation by its address and generation (an ID that is never reused), because
        its name might have changed or been reused.
        """
        identity, addr, generation = reference.location
        core = _pickles.client_of(*identity).core
        allocation = find_again(core, addr, generation, self._name)
        label = None if allocation is None else dict(allocation.labels).get(_values.ARRAY)
        if allocation is None or reference.label not in (None, label):
            raise make(
                "not_found",
                f"{self._name!r} was removed, replaced or restored after it was pickled: "
                "attach it again",
            )
        self._handle = handle_of(core, allocation)
        self._allocation = allocation
        self._membership = _variable.Membership.of(self._handle, allocation)

    def _to_reference(self) -> _pickles.Reference:
        """Return what a pickle needs to find this array again, without connecting."""
        reference = self._reference
        if reference is None:
            label = dict(self._allocation.labels)[_values.ARRAY]
            reference = _pickles.Reference(self._location(), label)
        return reference

    def _location(self) -> tuple[Any, ...]:
        allocation = self._allocation
        return _pickles.identity_of(self._handle), allocation.addr, allocation.generation

    def _stored_rows(self) -> tuple[int, int]:
        """Return the start and end of the rows that we cover, within the stored array."""
        return self._rows or (0, self.shape[self._layout.split_axis] if self.shape else 1)

    def _with_rows(self, rows: slice) -> Array:
        """Return an array that shares our handle, but covers only these consecutive rows."""
        start, end = self._stored_rows()
        if (rows.start, rows.stop) == (0, end - start):
            return self
        return self._part(self._whole, rows)

    def _part(self, view: View, rows: slice) -> Array:
        """Like `_with_rows`, but takes the rows from `view`, and always returns a new array."""
        part = Array.__new__(Array)
        for slot in Array.__slots__:
            if slot != "_whole":
                setattr(part, slot, getattr(self, slot))
        part._capacity = None
        first = self._rows[0] if self._rows else 0
        part._rows = (first + rows.start, first + rows.stop)
        part._whole = self._select_rows(view, rows)
        return part

    def _bytes(self) -> tuple[int, int]:
        """Return the start and end offsets of this array's bytes within its allocation."""
        if self._rows is None and self._capacity is None:
            return 0, self._allocation.size
        return self._whole.bounds() if self.size else (0, 0)

    @property
    def name(self) -> str:
        """The name by which other processes attach to this array."""
        return self._name

    @property
    def order(self) -> Literal["C", "F"]:
        """The memory layout: "C" for row-major, or "F" for column-major."""
        return self._order

    @property
    def dtype(self) -> np.dtype[Any]:
        """The data type of the elements."""
        return (self._capacity or self._whole).dtype

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of elements in each dimension. If the array can grow, this asks its server."""
        return self._whole.shape

    @property
    def maxshape(self) -> tuple[int, ...]:
        """The shape up to which the array can grow. For an array of fixed size, this is `shape`."""
        return (self._capacity or self._whole).shape

    @property
    def dims(self) -> tuple[str, ...] | None:
        """The names of the dimensions, or None if the array was created without `dims`."""
        dims = self._layout.dims(self._allocation)
        return None if dims is None else tuple(dims)

    @property
    def attrs(self) -> Mapping[str, Any]:
        """The attributes that the array was created with, such as its units. They are read-only."""
        attrs = self._own_attrs()
        if self._membership and isinstance(form := self._form(), _variable.Dates):
            # With these, a program can decode our integers like those of a netCDF variable.
            attrs.update(units=form.UNITS, calendar=form.calendar)
        return MappingProxyType(attrs)

    def _own_attrs(self) -> dict[str, Any]:
        if self._membership and _annotations.ATTRS_IN_DATASET in self._allocation.labels:
            return self._membership.attrs()
        return _annotations.attrs_of(self._allocation)

    @property
    def fill_value(self) -> Any:
        """The value of elements that have never been written, as a NumPy scalar."""
        return np.ndarray((), self.dtype, bytearray(self._layout.fill_value(self._allocation)))[()]

    def _form(self) -> _variable.Form:
        """Return how this array stores the values of a dataset's variable."""
        return _variable.form_of(self._allocation, self._layout, self.dtype)

    @property
    def ndim(self) -> int:
        """The number of dimensions."""
        return len(self.maxshape)

    @property
    def size(self) -> int:
        """The total number of elements."""
        return self._whole.size

    @property
    def nbytes(self) -> int:
        """The size of the elements in bytes, excluding the padding added by `align_rows`."""
        return self._whole.nbytes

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
        array = self._frozen()
        stored = array._stored_rows()
        shards = []
        for server, (start, end) in self._layout.shards(self._handle, stored):
            rows = slice(start - stored[0], end - stored[0])
            part = array._with_rows(rows)
            shards.append(_shards.Shard(server, self._layout.split_axis, rows, part))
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
        array = self._frozen()
        stored = array._stored_rows()
        start, end = self._layout.local_rows(self._handle, stored)
        return array._with_rows(slice(start - stored[0], end - stored[0]))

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
        gone. Its price is that some graphs read too far ahead: see :doc:`/docs/reference/limits`.

        Examples
        --------
        >>> ramp = mcomp.put("ramp", np.arange(10))
        >>> int(ramp.to_dask(chunks=5).sum().compute())
        45
        """
        from mcomp import _dask

        array = self._frozen()
        return _dask.to_dask(array, array.shards, array._chunks_by_axis(chunks), copy)

    def _view_or_copy(self, index: Any) -> NDArray[Any]:
        """Return elements as a read-only ndarray, which is the shared memory if they are local."""
        view = self._whole.select(index)
        # Besides a failed mapping, this catches local rows that are not adjacent.
        with suppress(MapError, UsageError):
            local = self.local
            start, end = local._bytes()
            first, last = view.bounds()
            if view.kind is Kind.BASIC and view.size > 0 and start <= first and last <= end:
                memory = local._mapped_bytes("r", prefetch=False)
                _mappings.linger(memory)
                buffer = np.frombuffer(memory, "u1")
                return np.ndarray(view.shape, view.dtype, buffer, view.offset - start, view.strides)
        return read_only(self.read(index))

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

    def _chunks_by_axis(self, chunks: Any) -> Any:
        """Convert a dict of chunk lengths to a tuple, because Dask ignores keys it doesn't know."""
        if not isinstance(chunks, Mapping):
            return chunks
        axes = range(self.ndim)
        dims = self.dims or tuple(f"dim_{axis}" for axis in axes)
        check_dims([key for key in chunks if key not in axes], dims)
        return tuple(chunks.get(dim, chunks.get(axis, -1)) for axis, dim in enumerate(dims))

    def _facts(self) -> dict[str, object]:
        """Return the fields that `repr` and the notebook table show."""
        # For a whole array, we list every server that holds any of its bytes, even a server that
        # only holds the tail of a row and so has no shard.
        facts: dict[str, object] = {}
        if self._rows:
            facts["columns" if self._layout.split_axis else "rows"] = "{}:{}".format(*self._rows)
            servers = [shard.server for shard in self.shards]
        else:
            servers = self._handle.servers()
        view = self._whole
        facts["shape"] = view.shape
        facts.update(self._label_facts())
        facts["server"] = ",".join(map(str, servers))
        facts["size"] = _display.size(view.nbytes)
        return facts

    def _label_facts(self) -> dict[str, object]:
        """Return those of the `_facts` that come from the label, and so need no request."""
        shape_key = "shape" if self._capacity is None else "maxshape"
        return {shape_key: self.maxshape, "dtype": self.dtype}

    def _known_facts(self) -> dict[str, object]:
        """Like `_facts`, but never fails, and never connects an unpickled array.

        Dask logs the arguments of failed tasks.
        """
        reference = self._reference
        if reference is None:
            try:
                facts = self._facts()
            except Error as error:
                # The array can grow, and we could not read its length.
                facts = {**self._label_facts(), "error": error.kind}
            # The labels might be invalid.
            with suppress(Error):
                if self.dims:
                    facts["dims"] = self.dims
                if self.attrs:
                    facts["attrs"] = textwrap.shorten(repr(dict(self.attrs)), 200)
            return facts
        facts = {}
        if reference.label is not None:
            # The dtype might come from a package that this process lacks.
            with suppress(Error):
                facts = self._label_facts()
        facts["connected"] = False
        return facts

    def __repr__(self) -> str:
        facts = " ".join(f"{key}={value}" for key, value in self._known_facts().items())
        return f"<mcomp.Array {self.name!r} {facts}>"

    def _repr_html_(self) -> str:
        return _display.table(("mcomp.Array", self.name), *self._known_facts().items())

    # Pickling and cache keys

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduce(_pickles.token_nonce())

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        if protocol == _JOBLIB_PROTOCOL:
            return self._reduce(self._frozen()._checksum())
        return self.__reduce__()

    def _reduce(self, cache_key: object) -> tuple[Any, ...]:
        (identity, addr, generation), label = self._to_reference()
        place = identity, self._name, addr, generation
        return _unpickle, (*place, self._mode, self._rows, cache_key, label)

    def __dask_tokenize__(self) -> object:
        return _pickles.new_token()

    def _checksum(self) -> tuple[tuple[int, ...], int]:
        start, end = self._bytes()
        return self.shape, self._handle.checksum(start, end - start)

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
        whole = self._whole
        if type(index) in (list, np.ndarray) and (rows := whole.few_rows(index)):
            found: Any = np.empty((len(index), *whole.shape[1:]), whole.dtype)
            self._handle.read_strided(rows, found)
            return found
        view = whole.select(index)
        found = self._read(view, self._zeros(view))
        return found[()] if is_element(index, view) else found

    def _loop(self, step: int) -> Iterator[Any]:
        """Iterate over the rows that exist now, forward or backward."""
        array = self._frozen()
        indices = range(len(array))[::step]
        rows = ReadAhead(array.read, array._allocation.generation, self._order, step)
        # A generator would end silently if a program continues with it after an error.
        return map(lambda index: read_only(rows.row(index))[()], indices)

    def __contains__(self, value: Any) -> bool:
        array = self._frozen()
        if isinstance(value, (list, tuple)):
            value = np.asarray(value)
        shape = np.shape(value)
        # NumPy compares with broadcasting. We can only cut a value that matches our last axes.
        matches = isinstance(value, np.ndarray) and shape == array.shape[-len(shape) :]
        # NumPy rejects a value of the wrong type even if there is nothing to compare it with.
        if (shape and not matches) or array.size == 0:
            return value in array.read()
        for box in _source_of(array).slabs():
            part = value[box[-len(shape) :]] if shape else value
            if part in array.read(box):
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
        value = self._aligned(index, value)
        if isinstance(value, _sources.Source):
            self._frozen()._assign_source(index, value, "exact" if value.is_exact else "assign")
        else:
            self._check_writable()
            self._store(self._whole.select(index), index, value, "assign")

    def _aligned(self, index: Any, value: Any) -> Any:
        """Match the dimension names and units of a value with the elements that `index` selects.

        For an array of another package or an `Array`, returns a `Source` that broadcasts correctly
        by position. Such arrays within a sequence are aligned and loaded. Any other value,
        including a `Source`, keeps its meaning.
        """
        is_labelled = type(index) is not int and _dimensions.has_labels(index)
        if is_labelled:
            # This checks the index, which we must also do for a value without names.
            self._selected_axes(index)
        if isinstance(value, _NAMELESS):
            return value
        if not _extras.is_nested(value):
            return self._aligned_source(index, value, is_row=False) if _is_source(value) else value
        if not (is_labelled or self.dims or "attrs" in dict(self._allocation.labels)):
            return value
        if _extras.has_objects(value):
            return self._aligned_items(index, value)
        return _extras.PlainList(value) if type(value) is list else value

    def _selected_axes(self, index: Any) -> list[_dimensions.Axis]:
        """Return the axes that `index` selects. Raises if its own names contradict them."""
        # We read the layout without asking for the length, and leave bounds checks to the caller.
        return _dimensions.selected_axes(self._capacity or self._whole, index, self.dims)

    def _aligned_source(self, index: Any, original: Any, *, is_row: bool) -> _sources.Source:
        """Like `_aligned` for one source. `is_row` means that it is an item of a sequence."""
        _dimensions.check_units(original, self.attrs)
        if self._membership is not None:
            _variable.check_source(self, index, original)
        source = _source_of(original)
        dims = self.dims
        if not source.dims or not (dims or _dimensions.has_labels(index)):
            return source
        axes = self._selected_axes(index)
        # A row can only lie along the last axes.
        return _dimensions.align(source, axes[-len(source.dims) :] if is_row else axes, dims)

    def _aligned_items(self, index: Any, value: Any, *, is_field: bool = False) -> Any:
        """Align and load the sources at any depth of a sequence."""
        if _is_source(value):
            if not is_field:
                return self._aligned_source(index, value, is_row=True).load()
            # The axes within a record's field have no names.
            _dimensions.check_units(value, self.attrs)
            return _source_of(value).load()
        if not (_extras.is_nested(value) and _extras.has_objects(value)):
            return value
        dtype = (
            (self._capacity or self._whole).field(index).dtype
            if isinstance(index, str)
            else self.dtype
        )
        is_field |= isinstance(value, tuple) and dtype.names is not None
        items = [self._aligned_items(index, item, is_field=is_field) for item in value]
        return tuple(items) if isinstance(value, tuple) else items

    def _in_memory(self, value: Any, dtype: np.dtype[Any], mode: _sources.Mode) -> Any:
        """Prepare a value, or one slab or chunk of it, for our elements or a field of `dtype`.

        This can run on a Dask worker, and can get its own result again.
        """
        if self._membership is None:
            return _sources.in_memory(value, dtype, mode)
        return self._form().in_memory(value, dtype, mode)

    def _store(self, view: View, index: Any, value: Any, mode: _sources.Mode) -> None:
        """Store a value that is in this process's memory. `view` is what `index` selects."""
        value = self._in_memory(value, view.dtype, mode)
        if _sources.accumulates(mode):
            view, data = _accumulate.operands(mode, view, self._order, value)
            _accumulate.accumulate(self._handle, mode, view, data, self._name)
        elif _assignment.is_large(view, value) and not self._might_overlap(value):
            data = _assignment.broadcast(view, np.asarray(value))
            _transfer.write_large(
                self._handle, *view.in_memory_order(data, self._order), self._name
            )
        else:
            _transfer.write(self._handle, *self._converted(view, index, value), self._name)

    def _might_overlap(self, value: NDArray[Any]) -> bool:
        """Return whether an ndarray might be a mapping of our allocation."""
        address, _ = value.__array_interface__["data"]
        generation = self._allocation.generation
        return _transfer.is_mapped(value) and _mappings.might_map(address, generation)

    def _assign_source(self, index: Any, source: _sources.Source, mode: _sources.Mode) -> None:
        """Assign or accumulate an array that might not fit in this process's memory."""
        self._check_writable()
        view = self._whole.select(index)
        source.check_fits(view)
        if source.is_dask:
            # Once Dask runs, any error might follow a partial write. So check now that we exist.
            self._handle.checksum(0, 1)
            needs_slabs = True
        elif source.is_in_memory:
            # A plain assignment casts in slabs by itself. The other modes would cast a whole file.
            is_large = mode == "exact" or isinstance(source.data, np.memmap)
            needs_cast = mode != "assign" and source.dtype != view.dtype
            needs_slabs = is_large and needs_cast and not self._might_overlap(source.data)
        else:
            cast_bytes = math.prod(source.shape) * view.dtype.itemsize
            needs_slabs = max(source.nbytes, cast_bytes) > _transfer.SLAB_BYTES
        if not (needs_slabs and source.can_stream_to(view)):
            self._store(view, index, source.load(), mode)
            return
        if _sources.accumulates(mode):
            # A partial accumulation can't be repeated, so we first look for bad values.
            slabs = (source.data[box] for box in source.slabs())
            if source.is_in_memory:
                _accumulate.check_values(mode, view, slabs)
            elif _values.is_instance(source.base, "netCDF4", "Variable") and source.base.mask:
                for slab in slabs:
                    self._in_memory(slab, view.dtype, mode)
        view = _transfer.with_private_lookups(view)
        with ExitStack() as cleanup:
            # As in NumPy, the result must be as if the source had been copied first. Otherwise
            # `a[::-1] = a` or `a[...] = a.to_dask().T` would read what it has already overwritten.
            if source.might_read(self._is_same_memory):
                source = cleanup.enter_context(self._computed(source, view.dtype, mode))
            elif self._shares_bytes(view, source.base):
                try:
                    source = cleanup.enter_context(self._temporary_copy(source, source.dtype))
                except FullError:
                    # Our own memory is the only other place for the copy.
                    source = _source_of(source.load())
            target = _Selection(self, view, source.shape, mode)
            source.in_order_for(view, self._order).copy_to(target, self._name, is_draft=False)

    def _computed(
        self, source: _sources.Source, dtype: np.dtype[Any], mode: _sources.Mode
    ) -> AbstractContextManager[_sources.Source]:
        """Like `_temporary_copy` for a Dask array, whose chunks we convert as if we stored them."""
        data = source.data.map_blocks(self._form().in_memory, dtype, mode, meta=np.empty(0, dtype))
        return self._temporary_copy(replace(source, data=data, dtype=dtype), dtype)

    @contextmanager
    def _temporary_copy(
        self, source: _sources.Source, dtype: np.dtype[Any]
    ) -> Iterator[_sources.Source]:
        """Copy or compute a source into a temporary array in the cluster, and yield that."""
        anywhere = _shards.Placement.of(None, False)
        with _values.Drafts(self._handle, replace=True) as drafts:
            copy = add_draft(drafts, self._name, source, anywhere, dtype=dtype, attrs={})
            yield _source_of(copy())

    def _shares_bytes(self, view: View, value: Any) -> bool:
        """Return whether a value is an `Array` that might overlap this view of our allocation."""
        if not self._is_same_memory(value):
            return False
        start, end = self._bytes() if view.lookups else view.bounds()
        other_start, other_end = value._bytes()
        return start < other_end and other_start < end

    def _is_same_memory(self, value: Any) -> bool | None:
        """Return whether a value is an array in our allocation, or None if it is no `Array`."""
        if not isinstance(value, Array):
            return None
        return type(value) is Array and value._allocation.generation == self._allocation.generation

    def read(self, index: Any = ..., out: NDArray[Any] | None = None) -> NDArray[Any]:
        """Copy the selected elements into private memory.

        Unlike ``a[index]``, this can reuse an existing array, and never returns a scalar.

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
        read repeatedly or at random all stay resident, although they are shared and not copied.

        A long transfer shows a progress bar in terminals and notebooks, if tqdm is installed.

        Examples
        --------
        >>> ramp = mcomp.put("ramp", np.arange(5.0))
        >>> out = np.empty(2)
        >>> ramp.read([4, 1], out=out)
        array([4., 1.])
        """
        view = self._whole.select(index)
        if out is None:
            return self._read(view, self._zeros(view))
        out = _pickles.unwrap(out)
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
            `Array`, or an array of h5py, zarr, netCDF4, Dask or xarray. If both have dimension
            names, it goes by name, as in xarray. Masked elements become NaN, NaT or empty strings.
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
            represent, have a dimension that the selection lacks, or have a "units" attribute that
            differs from the array's.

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
        once, if the index contains an array or a mask.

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
        >>> halo = mcomp.create("halo", 3)
        >>> ready = mcomp.create("ready", 1, "i8")
        >>> halo.write(..., 1.5, signal=(ready, 0))
        >>> ready.wait(0, seen=0, timeout=60)  # usually in another process
        1
        >>> halo[:]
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
        counter = counters._counter(counter_index)
        value = self._aligned(index, values)
        if getattr(value, "nbytes", 0) > _transfer.SLAB_BYTES:
            _signals.write_long(lambda: self.write(index, value), value.nbytes, self._name, counter)
        else:
            _signals.write(self._handle, *self._assignment(index, value), self._name, counter)

    def _read(self, view: View, out: NDArray[Any]) -> NDArray[Any]:
        _transfer.read(self._handle, *view.in_memory_order(out, self._order), self._name)
        return out

    def _zeros(self, view: View) -> NDArray[Any]:
        """Allocate a private array for a view's elements.

        We zero it because NumPy never writes the padding bytes of records, which would otherwise
        keep whatever was on the heap.
        """
        return np.zeros(view.shape, view.dtype, self._order)

    def _assignment(self, index: Any, value: ArrayLike) -> tuple[View, NDArray[Any]]:
        """Return the view that an assignment selects, and the elements to store there.

        Both are transposed so that iterating in C order follows the layout in the cluster.
        """
        self._check_writable()
        view = self._whole.select(index)
        value = self._in_memory(self._aligned(index, value), view.dtype, "assign")
        return self._converted(view, index, value)

    def _converted(self, view: View, index: Any, value: ArrayLike) -> tuple[View, NDArray[Any]]:
        """Like `_assignment`, for the view that `index` selects and a result of `_in_memory`."""
        return view.in_memory_order(_assignment.elements(view, index, value), self._order)

    def _check_writable(self) -> None:
        if self._mode == "r":
            _values.check_mutable(self._allocation)
            raise make(
                "usage",
                f"{self.name!r} was attached with mode='r': attach it with mode='r+' to write",
            )
        if self._membership is not None:
            self._membership.before_write()

    # Growing

    def append(self, rows: ArrayLike, *, once: Any = _once.UNSET) -> slice:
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
            key stays unused. The rows must fit in this process's memory.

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
            If this process was stopped for so long that it lost its turn. No rows were added.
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
        capacity = self._capacity_to_fill()
        value = self._aligned(..., rows)
        is_large = (
            _transfer.is_plain(value) and value.size * self.dtype.itemsize > _transfer.SLAB_BYTES
        )
        if is_large or isinstance(value, _sources.Source):
            value = _source_of(value).exactly(capacity.dtype)
        else:
            value = self._in_memory(value, capacity.dtype, "exact")
        count = _growth.count_rows(value.shape, capacity, self._name)
        if _once.check_key(once, "append"):
            return self._append_once(capacity, count, value, once)
        with ExitStack() as cleanup:
            if isinstance(value, _sources.Source) and value.is_dask:
                # Computing under the lock could deadlock, because all of Dask's threads might be
                # running tasks that wait for the same lock.
                value = cleanup.enter_context(self._computed(value, capacity.dtype, "exact"))
            return self._grow(capacity, count, value, is_total=False)

    def _append_once(self, capacity: View, count: int, rows: Any, once: Any) -> slice:
        keys, key = _once.resolve(self._handle, self._layout, once)
        # The digest covers the bytes that we store, so we convert the rows before anything else.
        data = np.zeros((count, *capacity.shape[1:]), capacity.dtype)
        data[...] = self._in_memory(rows, capacity.dtype, "exact")
        _transfer.clear_padding(data)
        append_key = keys.append_key(key, count, _transfer.bytes_of(data))
        with _once.naming(once):
            return self._grow(capacity, count, data, is_total=False, key=append_key)

    def resize(self, length: int) -> None:
        """Grow an array that was created with `maxshape`, filling the new rows with `fill_value`.

        The call is atomic, and behaves like `append` if a process or a server fails.

        Parameters
        ----------
        length : int
            The new number of rows. If the array already has exactly this many, nothing changes.

        Raises
        ------
        ValueError
            If `length` is less than the current length or exceeds `maxshape`, or if the array is
            read-only or has a fixed size.

        Examples
        --------
        >>> counts = mcomp.create("counts", 1, "i4", maxshape=100)
        >>> counts.resize(3)
        >>> counts[:].tolist()
        [0, 0, 0]
        """
        capacity = self._capacity_to_fill()
        if np.iterable(length):
            raise TypeError(f"invalid length {length!r}: pass only the new number of rows")
        (stop,) = _lengths(length)
        self._grow(capacity, stop, self.fill_value, is_total=True)

    def _capacity_to_fill(self) -> View:
        """Return `_capacity`, or raise if we cannot add rows through this array."""
        self._check_writable()
        if self._capacity is not None:
            return self._capacity
        if self._rows is not None:
            raise make("usage", f"a shard of {self.name!r} cannot grow: use the whole array")
        raise make("usage", f"{self.name!r} has a fixed size: create it with maxshape=")

    def _grow(
        self,
        capacity: View,
        count: int,
        value: Any,
        *,
        is_total: bool,
        key: _core.AppendKey | None = None,
    ) -> slice:
        """Grow by `count` rows, or to that many, and assign `value` to the new ones."""
        reservation = _growth.new_rows(
            self._handle, self._layout, self._name, count, is_total=is_total, key=key
        )
        with reservation as append:
            rows = slice(*append.rows)
            if not append.is_repeated:
                part = self._part(capacity, rows)
                part._handle = append.handle
                part[...] = value
        return rows

    # Mappings

    @contextmanager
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
        mcomp.errors.MapError
            If this machine does not allow the mapping, or the mapping is lost before the flush.
        ValueError
            If the cluster has replicas, or the array was attached through a lock. Use `map_release`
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
        _mappings.sync(memory)

    def mapped(self, mode: Literal["r+", "r"] = "r+", *, prefetch: bool = False) -> NDArray[Any]:
        """Map the array into this process, and return the shared memory as an ndarray.

        The memory stays mapped for as long as any view of it exists. Call `mcomp.sync` to wait
        until your stores have reached the servers.

        Parameters
        ----------
        mode : {"r+", "r"}, default "r+"
            With "r", the result is read-only, and a store that bypasses NumPy's writeable flag
            kills the process. That page protection is lifted once this process also maps the array
            for writing, unless this `Array` was attached with mode "r". Such an array is always
            mapped read-only, whatever mode you pass here.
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
            If this machine does not allow the mapping.
        ValueError
            If the cluster has replicas, or the array was attached through a lock. Use `map_release`
            instead.

        Warns
        -----
        CacheWarning
            If the part of the array that other machines hold does not fit in this machine's cache.
        OverlapWarning
            If the same elements are also mapped at another address, and one mapping is writable.
            NumPy then cannot see that ``writer[1:] = reader[:-1]`` overlaps, so copy the source.

        Notes
        -----
        A load or store cannot raise an exception. It waits while a server is down, and it kills the
        process if the memory is gone, for example after a restore of the whole cluster. If the
        array is removed or replaced, the mapping keeps the old memory, so later stores no longer
        reach the array of that name. See :doc:`/docs/reference/mappings`.

        ``memory[i] += 1`` is not atomic, and a load can see half of another process's write.

        System calls on the memory, as in ``file.readinto`` or `numpy.save`, can fail with EFAULT.
        Use `mcomp.pin`, or a copy. mcomp's own calls need neither.

        With ``align_rows=True``, the result is not contiguous, because the rows are padded.
        ``np.asarray(memory)`` is the same memory as a plain ndarray, which is pickled by value.

        Examples
        --------
        >>> grid = mcomp.create("grid", 3)
        >>> memory = grid.mapped()
        >>> memory[0] = 1
        >>> mcomp.sync(memory)
        >>> grid[:]
        array([1., 0., 0.])
        """
        if self._capacity is not None:
            return self._frozen().mapped(mode, prefetch=prefetch)
        _check_mode(mode)
        if mode == self._mode == "r+":
            self._check_writable()
        if self.size == 0:
            return self._zeros(self._whole)
        # `frombuffer` keeps our memoryview as the array's base, so if that view is read-only,
        # `setflags` cannot make the array writable.
        memory = np.frombuffer(self._mapped_bytes(mode, prefetch=prefetch), "u1")
        return _mapped.new(self, memory, self.dtype, self.shape, self._whole.strides, 0)

    def _mapped_bytes(self, mode: str, *, prefetch: bool) -> memoryview:
        is_reader = self._mode == "r"
        return _mappings.shared(
            self._handle,
            self._allocation,
            range(*self._bytes()),
            is_reader=is_reader,
            is_read_only=is_reader or mode == "r",
            prefetch=prefetch,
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

        Don't send the result of `torch.from_dlpack` to another process: `torch.multiprocessing`
        silently moves it out of the cluster, also for the sender. Send the `Array` instead.
        """
        return _mapped.to_dlpack(
            self, self.dtype, copy, stream=stream, max_version=max_version, dl_device=dl_device
        )

    def __dlpack_device__(self) -> tuple[int, int]:
        return _mapped.DLPACK_CPU

    @contextmanager
    def map_release(self) -> Iterator[NDArray[Any]]:
        """Work on a private copy during a `with` block, then write back the bytes that changed.

        Several processes can thus update different elements of the same page, such as different
        columns, without the page bouncing between them. Unlike `map`, this also works with
        replicas. It needs twice the array's size in local memory.

        Changes are found by comparison, so storing the value that an element already had writes
        nothing back. If the `with` block raises, nothing is written back. If two processes add to
        the same element, one addition is lost, because each adds to its own copy: use `add_at`.

        Yields
        ------
        ndarray
            A copy of the whole array. It becomes read-only when the `with` block exits. Views that
            you took from it stay writable, but later stores to them are lost.

        Raises
        ------
        FileNotFoundError
            If the array is removed or replaced before the `with` block exits.
        ValueError
            If the array is read-only.

        Examples
        --------
        >>> grid = mcomp.create("grid", (2, 2), "i4")
        >>> with grid.map_release() as copy:
        ...     copy[:, 1] = 7
        ...
        >>> grid[...].tolist()
        [[0, 7], [0, 7]]
        """
        self._check_writable()
        frozen = self._frozen()
        start, end = frozen._bytes()
        memory = self._handle.map_release(start, end - start)
        array = np.ndarray(frozen.shape, self.dtype, memory, 0, frozen._whole.strides)
        try:
            yield array
        finally:
            array.flags.writeable = False
        try:
            reports_change(memory.release)()
        except NotFoundError as error:
            raise make(
                "not_found",
                f"{self.name!r} was removed or replaced during the `with` block: attach it again",
            ) from error

    # Atomic operations

    def add_at(self, index: Any, values: ArrayLike, *, once: Any = _once.UNSET) -> None:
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
            costs three more round trips. ``False`` says that a rerun may add again. Without `once`,
            a call inside a Dask or Ray task warns with `mcomp.errors.RerunWarning`.

        Raises
        ------
        TypeError
            If the array's dtype is not a native integer, float16 to float64, bfloat16, complex64 or
            complex128, or if `values` cannot be cast to it.
        ValueError
            If the array is read-only, or the elements are an unaligned field of a record.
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
        its chunks are the same. If one chunk fails, others might have been added. Chunks of unknown
        length are paired by position, as in Dask's arithmetic; if the arguments differ in their
        number, Dask first computes the lengths.

        Prefer that to calling `add_at` in ``map_blocks`` or ``map_partitions``. Unless you pass
        ``meta``, Dask first calls your function on invented data to learn the type of its result,
        and that data would be added too. The same goes for `min_at`, `max_at` and assignments.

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
        self._accumulate("add", index, values, once)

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

        Examples
        --------
        >>> total = mcomp.create("total", 3)
        >>> total.add_at(0, 1.5, once="a.nc")
        >>> total.pending(["a.nc", "b.nc"])
        ['b.nc']
        """
        if isinstance(keys, (str, bytes)):
            raise TypeError(f"{keys!r} is a single key: pass a list of keys")
        keys = list(keys)
        flags = _once.keys_of(self._handle, self._layout).pending(keys)
        return [key for key, is_pending in zip(keys, flags, strict=True) if is_pending]

    @reports_change
    def forget(self) -> None:
        """Drop all keys of `add_at` and `append`, so that they can be used again.

        Call it between two rounds of a job. The elements stay as they are, and conversely,
        ``a[:] = 0`` keeps the keys. An `add_at` with a key that is running meanwhile can fail half
        done.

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
        self._check_writable()
        _once.keys_of(self._handle, self._layout).forget()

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
        self._accumulate("min", index, values)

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
        self._accumulate("max", index, values)

    def _operands(
        self, operation: _accumulate.Operation, index: Any, values: ArrayLike, *, has_key: bool
    ) -> tuple[View, NDArray[Any]]:
        """Like `_assignment`, for an accumulation in a batch."""
        if _sources.has_lazy(index, values):
            raise TypeError(
                "a batch can't add Dask arrays, because their chunks are added on the workers: "
                "call the array's own add_at()"
            )
        self._check_writable()
        view = self._whole.select(index)
        values = self._in_memory(self._aligned(index, values), view.dtype, operation)
        return _accumulate.operands(operation, view, self._order, values, has_key=has_key)

    @reports_change
    def _accumulate(
        self, operation: _accumulate.Operation, index: Any, values: ArrayLike, once: Any = False
    ) -> None:
        if _sources.has_lazy(index, values):
            from mcomp._array import _lazy

            _lazy.accumulate(self._frozen(), operation, index, values, once)
            return
        values = self._aligned(index, values)
        if _once.check_key(once, "add_at"):
            self._check_writable()
            self._add_once(self._whole.select(index), values, once)
        elif isinstance(values, (_sources.Source, np.memmap)):
            self._frozen()._assign_source(index, _source_of(values), operation)
        else:
            self._check_writable()
            self._store(self._whole.select(index), index, values, operation)

    def _add_once(self, view: View, values: ArrayLike, once: Any) -> None:
        """Add with a single native call, so that all languages cut it into the same pieces."""
        keys, key = _once.resolve(self._handle, self._layout, once)
        values = self._in_memory(values, view.dtype, "add")
        view, data = _accumulate.operands("add", view, self._order, values, has_key=True)
        native = _transfer.native_data(data, copy=_transfer.is_mapped(data))
        with _once.naming(once):
            keys.add(key, _accumulate.type_name(view), view.selection(), native)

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
        self._check_writable()
        view = self._integer(index)
        return _from_bits(view, self._handle.add(view.offset, operator.index(value) % 2**64))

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
        self._check_writable()
        view = self._integer(index)
        swapped, _ = self._handle.compare_exchange(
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
        bits = self._handle.wait(view.offset, _to_bits(view, seen), timeout)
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
        return self._handle.notify(self._integer(index).offset)

    @reports_change
    def barrier(self, index: Any, parties: int, timeout: float | None = None) -> int:
        """Block until `parties` callers have arrived, using one 64-bit integer as a barrier.

        The element counts the arrivals of all rounds, so it must be zero before the first round. A
        caller that is killed while it waits still counts, and so does one that was waiting when a
        snapshot was taken. The next round would then open too early, so reset the element before
        you restart a job. A call takes up to two round trips, plus one for each further second of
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
    *,
    dims: Iterable[str] | None,
    attrs: Mapping[str, Any] | None,
    fill_value: Any,
    maxshape: Any,
    replace: bool,
    exist_ok: bool,
) -> Array:
    """Implement `Cluster.create`."""
    _values.check_name(name)
    if lifetime not in ("forever", "process"):
        raise make("usage", f"invalid lifetime {lifetime!r}: use 'forever' or 'process'")
    shape = _lengths(shape)
    if maxshape is not None:
        if np.iterable(maxshape) and None in maxshape:
            raise make(
                "usage", f"maxshape {maxshape} is unlimited: choose the most rows to reserve"
            )
        maxshape = _lengths(maxshape)
    dtype = np.dtype(dtype)
    element, inner = split_subarray(dtype)
    layout = _label.new_layout(dtype, shape, order, maxshape=maxshape, align_rows=align_rows)
    fill = _annotations.fill_element(element, fill_value)
    labels = [(_values.ARRAY, layout.label), *_annotations.encode(layout, dims, attrs, fill)]
    _dimensions.check_units(fill_value, attrs or {})
    if lifetime == "process":
        labels.append(_values.EPHEMERAL)
    parts = layout.parts(core, placement.servers, placement.is_split)
    shape += inner

    def initialize(drafts: _values.Drafts) -> None:
        draft = drafts.add(name, layout.allocation_size, labels, parts, placement.is_flexible)
        with _values.filling(name):
            if maxshape is not None and shape[0] > 0:
                layout.set_initial_length(core.open(draft), shape[0])
            if 0 not in shape and _transfer.bytes_of(fill).any():
                open_draft(core, draft, name)[...] = fill

    allocation, is_new = _values.create(core, name, initialize, replace, exist_ok)
    if is_new:
        return Array(core, allocation, "r+")
    return _open_existing(core, allocation, layout, shape)


def existing_copy(
    core: _core.Cluster, allocation: _core.Allocation, value: Any, dtype: DTypeLike | None
) -> Array:
    """Open the array that `put` has found, if it has the shape and dtype of a copy of `value`."""
    source, dtype = _source_and_dtype(value, dtype)
    layout = _label.new_layout(dtype, source.shape, "C")
    return _open_existing(core, allocation, layout, tuple(layout.maxshape))


def _open_existing(
    core: _core.Cluster, allocation: _core.Allocation, layout: _core.Layout, shape: tuple[int, ...]
) -> Array:
    """Open an array for `exist_ok`, if it can stand in for a new one with this layout and shape."""
    if _values.ARRAY not in dict(allocation.labels):
        raise _values.mismatch(allocation, "is not an array")
    array = Array(core, allocation, "r+")
    dtype = _label.view_of(layout, array.name).dtype
    if array.dtype != dtype:
        raise _values.mismatch(allocation, f"has dtype {array.dtype}, not {dtype}")
    own = array.shape
    if layout.can_grow:
        maxshape = tuple(layout.maxshape)
        if array.maxshape != maxshape:
            raise _values.mismatch(allocation, f"has maxshape {array.maxshape}, not {maxshape}")
        # Other processes might have appended rows already.
        if array._capacity is not None and own[0] > shape[0]:
            return array
    if own != shape:
        raise _values.mismatch(allocation, f"has shape {own}, not {shape}")
    return array


def add_draft(
    drafts: _values.Drafts,
    name: str,
    value: Any,
    placement: _shards.Placement,
    *,
    dtype: DTypeLike | None = None,
    order: str | None = None,
    dims: Iterable[str] | None = None,
    attrs: Mapping[str, Any] | None = None,
    align_rows: bool = False,
    is_immutable: bool = False,
) -> Callable[[], Array]:
    """Allocate a draft for a copy of `value`. See `Cluster.put` for the arguments.

    Returns a function that makes the copy, and returns the draft as an array.
    """
    source, dtype = _source_and_dtype(value, dtype)
    if order is None:
        order = "C" if align_rows else source.order
    layout = _label.new_layout(dtype, source.shape, order, align_rows=align_rows)
    view = _label.view_of(layout, name)
    dims = source.dims if dims is None else dims
    attrs = source.attrs if attrs is None else attrs
    fill = np.zeros((), view.dtype)
    if isinstance(value, Array):
        # We cast the fill value like the elements that have it. If the cast rejects it, then either
        # no element has it or the copy fails too.
        with suppress(ValueError), np.errstate(all="ignore"):
            fill[...] = np.array(value.fill_value, value.dtype)
    labels = [(_values.ARRAY, layout.label), *_annotations.encode(layout, dims, attrs, fill)]
    if is_immutable:
        labels.append(_values.IMMUTABLE)
    size = layout.allocation_size
    parts = layout.parts(drafts.core, placement.servers, placement.is_split)
    allocation = drafts.add(name, size, labels, parts, placement.is_flexible)

    def copy() -> Array:
        draft = open_draft(drafts.core, allocation, name)
        data = source.data
        has_layout = _transfer.is_plain(data) and data.flags[f"{order}_CONTIGUOUS"]
        if has_layout and data.dtype == view.dtype and data.nbytes == size:
            _, stored = view.in_memory_order(data, order)
            _values.write(draft._handle, _transfer.bytes_of(stored), name)
        else:
            target = _Selection(draft, view, source.shape)
            with _values.filling(name):
                source.in_order_for(view, order).copy_to(target, name, is_draft=True)
        return draft

    return copy


def with_dims(value: Any, dims: Iterable[str] | None) -> Any:
    """Return the value to copy for ``put(value, dims=dims)``."""
    if not _is_source(value) or not isinstance(dims, (list, tuple)):
        return value
    return _dimensions.for_put(value, _source_of(value).dims, dims)


def _source_and_dtype(value: Any, dtype: DTypeLike | None) -> tuple[_sources.Source, np.dtype[Any]]:
    """Return the source for a copy of `value`, and the copy's dtype if `dtype` is requested."""
    if dtype is not None and np.dtype(dtype).kind in "iu" and type(value) in (int, list, tuple):
        # Unlike a cast from int64, this rejects a Python integer that is out of range.
        value = np.array(value, dtype)
    source = _source_of(value)
    return source, source.dtype if dtype is None else _cast_dtype(source.dtype, dtype)


def _cast_dtype(source: np.dtype[Any], requested: DTypeLike) -> np.dtype[Any]:
    """Return the dtype that `astype` would give. Raises `TypeError` if there is no such cast."""
    dtype = np.dtype(requested)
    if dtype.subdtype is not None:
        raise TypeError(f"dtype {dtype} would change the shape: use {dtype.base}")
    if dtype.itemsize == 0 and source.kind in "OT":
        raise TypeError(f"dtype {dtype} has no length: specify one, as in 'U16'")
    if dtype.name in ("datetime64", "timedelta64") and source.kind in "OSTU":
        raise TypeError(f"dtype {dtype} has no unit of time: specify a unit, as in '{dtype}[s]'")
    # The cast fills in a missing length or unit of time.
    return np.empty(0, source).astype(dtype).dtype


def _is_source(value: Any) -> bool:
    return isinstance(value, Array) or _sources.is_source(value)


def _source_of(value: Any) -> _sources.Source:
    if isinstance(value, Array):
        value = value._frozen()
        return _sources.Source(
            value,
            value.dtype,
            value.shape,
            is_seekable=type(value) is Array,
            order=value.order,
            dims=value.dims,
            attrs=value.attrs,
        )
    if _sources.is_source(value) or isinstance(value, np.memmap):
        return _sources.source_of(value)
    return _sources.source_of(np.asarray(value))


def open_draft(core: _core.Cluster, draft: _core.Allocation, name: str) -> Array:
    """Open an unnamed allocation as an array, which error messages call `name`."""
    array = Array(core, draft, "r+")
    array._name = name
    return array


class _Selection:
    """The elements of an array that a source is copied to, one slab or chunk at a time.

    `shape` is that of the source, which we broadcast to the view.
    """

    def __init__(
        self,
        array: Array,
        view: View,
        shape: tuple[int, ...],
        mode: _sources.Mode = "assign",
    ) -> None:
        self._array = array
        self._view = view
        self._shape = shape
        self._mode = mode
        self.is_fenced = array._handle.fence is not None

    def __setitem__(self, box: _sources.Box, values: NDArray[Any]) -> None:
        if values.size == 0:
            return
        index = [slice(None)] * len(self._view.shape)
        for axis in range(-min(len(index), len(box)), 0):
            if self._shape[axis] > 1:
                index[axis] = box[axis]
        self._array._store(self._view.piece(tuple(index)), ..., values, self._mode)

    def __dask_tokenize__(self) -> object:
        return _pickles.new_token()


def check_dims(used: Iterable[str], dims: Collection[str]) -> None:
    """Raise unless all `used` names are among `dims`."""
    for dim in used:
        if dim not in dims:
            raise make("usage", f"there is no dimension {dim!r}: use one of {sorted(dims)}")


def attach(core: _core.Cluster, name: str, mode: str, wait: float) -> Array:
    """Implement `Cluster.attach`."""
    _check_mode(mode)
    return Array(core, find(core, name, wait), mode)


def _unpickle(
    identity: _pickles.Identity,
    name: str,
    addr: int,
    generation: int,
    mode: str,
    rows: tuple[int, int] | None,
    _cache_key: object = None,
    label: str | None = None,
) -> Array:
    """Load a pickled `Array`. Stored pickles refer to this function by module and name.

    The cache key is ignored: it only exists to change the hash that joblib or Dask computes from
    the pickle.
    """
    reference = _pickles.Reference((identity, addr, generation), label)
    return Array._unconnected(reference, name, mode, rows)


def _check_mode(mode: str) -> None:
    if mode not in ("r", "r+"):
        raise make("usage", f"invalid mode {mode!r}: use 'r' or 'r+'")


def _lengths(shape: Any) -> tuple[int, ...]:
    """Normalize a shape to a tuple of Python integers."""
    lengths = tuple(shape) if np.iterable(shape) else (shape,)
    is_unordered = isinstance(shape, (set, frozenset, dict))
    if is_unordered or any(isinstance(length, (bool, np.bool_)) for length in lengths):
        raise TypeError(f"invalid shape {shape!r}: use an integer or a tuple of integers")
    lengths = tuple(map(operator.index, lengths))
    if not all(0 <= length < 2**64 for length in lengths):
        raise make("usage", f"{lengths} has a negative or huge length: use lengths from 0 to 2**63")
    return lengths


def _to_bits(view: View, value: int) -> int:
    """Reinterpret a value of the view's 64-bit type as unsigned, the form that servers use."""
    bits = operator.index(value) % 2**64
    if _from_bits(view, bits) != value:
        raise OverflowError(f"{value} is out of bounds for {view.dtype}")
    return bits


def _from_bits(view: View, bits: int) -> int:
    return bits - 2**64 if bits >= 2**63 and view.dtype.kind == "i" else bits
