"""`Cluster`, the entry point to a cluster's raw bytes, arrays, snapshots and locks.

Methods import the array and snapshot modules when called, because those import NumPy, which would
slow down `import mcomp`.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self, overload

from mcomp import _core, _display, _mapping_registry, _named_bytes, _pickles, _tasks
from mcomp._batch import Batch
from mcomp._client import Client, acquire_lock, open_core, reports_change, retry_wait
from mcomp._core import Allocation
from mcomp._default_client import default_client
from mcomp._display import Status
from mcomp._errors import Error, LockLostError, NotFoundError, make
from mcomp._places import Place, forget_handles, locate

if TYPE_CHECKING:
    from numpy.typing import DTypeLike, NDArray

    from mcomp._array._shared_array import Array
    from mcomp._snapshots import Snapshot

_REPR_SECONDS = 1


class Cluster:
    """A client of one cluster.

    Its methods are also available as module-level functions, such as `mcomp.create`, which use the
    default cluster. A client can be shared between threads, and keeps working after a fork.

    If a server restarts, a call waits for it and takes effect exactly once. Besides the errors that
    each method lists, any call that needs a server can raise `ConnectionError`, `TimeoutError` or
    another `mcomp.Error`. See :doc:`/docs/reference/errors`.

    Parameters
    ----------
    config : str or path-like, optional
        Path to mcomp.cfg, or to a bundle (a configuration packed with credentials). See
        `mcomp.connect`.
    seeds : str or iterable of str, optional
        The "host:port" of one or more servers, as an alternative to a file.
    timeout : float, optional
        Seconds that a call waits for a server that is away or silent.

    Raises
    ------
    ValueError
        If the configuration is missing or invalid.

    Examples
    --------
    >>> with mcomp.Cluster() as cluster:
    ...     cluster.create("grid", (2, 3)).shape
    ...
    (2, 3)
    """

    def __init__(
        self,
        config: str | os.PathLike[str] | None = None,
        *,
        seeds: str | Iterable[str] | None = None,
        timeout: float | None = None,
    ) -> None:
        self._client = Client(open_core(config, seeds=seeds, timeout=timeout))

    @classmethod
    def _from_client(cls, client: Client) -> Self:
        cluster = cls.__new__(cls)
        cluster._client = client
        return cluster

    @property
    def _core(self) -> _core.Cluster:
        return self._client.core

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        if self._client.opened is None:
            name = "" if self._client is default_client else f" {self.name!r}"
            return f"<mcomp.Cluster{name}, not used yet>"
        return f"<mcomp.Cluster {self.name!r} of {self.config}: {self._describe()}>"

    def _describe(self) -> str:
        """Describe the memory and the last snapshot. A `repr` must neither fail nor wait long."""
        try:
            used, total = self._core.usage(_REPR_SECONDS)
        except Error:
            return "not reachable"
        memory = f"{_display.size(used)} used, {_display.size(total - used)} free"
        try:
            age_ms = _core.snapshot_age(self._core, _REPR_SECONDS)
        except Error:
            return f"{memory}, last snapshot unknown"
        if age_ms is None:
            return f"{memory}, {self._without_snapshot()}"
        return f"{memory}, last snapshot {_display.age(age_ms / 1000)}"

    def _without_snapshot(self) -> str:
        return "no snapshot yet"

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickle, (_pickles.identity_of_client(self._client), *_pickles.token_nonce())

    def __dask_tokenize__(self) -> bytes:
        return _pickles.new_token()

    @property
    def name(self) -> str:
        """The name of the cluster."""
        if isinstance(self._client, _pickles.PickledClient):
            return self._client.identity[0]
        return self._core.name

    @property
    def config(self) -> str:
        """The path to the cluster's mcomp.cfg, or "seeds:" followed by the seeds' addresses."""
        return self._core.config

    @property
    def size(self) -> int:
        """The size of the cluster's address space in bytes.

        Each access asks the servers, because servers can be added or removed at any time. A scratch
        cluster without a size has far more addresses than memory: print it to see what is free.
        """
        return self._core.size

    @property
    def raw(self) -> Raw:
        """The functions of `mcomp.raw`, for this cluster."""
        return Raw(self)

    def close(self) -> None:
        """Release this client's locks, and free the arrays it created with lifetime "process".

        The client stays usable: it starts a new session with the cluster when it next needs one.

        Examples
        --------
        >>> cluster = mcomp.connect()
        >>> _ = cluster.create("temporary", 3, lifetime="process")
        >>> cluster.close()
        >>> mcomp.ls("temporary")
        []
        """
        _mapping_registry.stop_lingering()
        opened = self._client.opened
        if isinstance(self._client, _pickles.PickledClient):
            # All unpickled copies share one native client, so another copy might have used it. If
            # the cluster is not found, there is nothing to release.
            with suppress(Error):
                opened = self._core
        if opened is not None:
            opened.close()

    @reports_change
    def reconnect(self) -> None:
        """Resume work after the cluster's memory was restored from a snapshot.

        After a restore, calls raise `mcomp.errors.RestoredError` so that a program cannot overlook
        that its data went back in time. This call acknowledges the restore. Attach your arrays
        again afterwards.

        Examples
        --------
        >>> grid = mcomp.create("grid", 3)
        >>> try:
        ...     grid[0] = 1
        ... except mcomp.errors.RestoredError:
        ...     mcomp.reconnect()
        ...     grid = mcomp.attach("grid")
        ...
        """
        self._core.reconnect()
        forget_handles()

    def status(self) -> Status:
        """Ask every server for its status.

        Returns
        -------
        list of dict
            One entry per server. If a server does not reply, its entry is ``{"error": message}``.
            The list prints as a table, with the memory that each server has taken.

        Examples
        --------
        >>> [server["state"] for server in mcomp.status()]
        ['serving', 'serving', 'serving']
        """
        import json

        servers = Status()
        for is_ok, text in self._core.status():
            servers.append(json.loads(text) if is_ok else {"error": text})
        return servers

    def local_server(self) -> int | None:
        """Return the ID of the server that is configured on this machine.

        Returns
        -------
        int or None
            The first such server, whether or not it is running, or None if there is none.

        Examples
        --------
        >>> near = mcomp.create("near", 10, server=mcomp.local_server())
        >>> near.shards[0].is_local
        True
        """
        return self._core.local_server()

    def batch(self) -> Batch:
        """Start a batch, which sends many small operations in one request per server.

        Returns
        -------
        Batch
            A context manager that queues operations, and sends them when its `with` block exits.

        Examples
        --------
        >>> squares = mcomp.create("squares", 4, "i4")
        >>> with mcomp.batch() as batch:
        ...     for i in range(4):
        ...         batch.set(squares, i, i * i)
        ...
        >>> squares[:].tolist()
        [0, 1, 4, 9]
        """
        return Batch(self._core)

    # Arrays and other named values

    def create(
        self,
        name: str,
        shape: int | tuple[int, ...],
        dtype: DTypeLike = float,
        *,
        dims: Iterable[str] | None = None,
        attrs: Mapping[str, Any] | None = None,
        fill_value: Any = 0,
        maxshape: int | tuple[int, ...] | None = None,
        replace: bool = False,
        exist_ok: bool = False,
        order: Literal["C", "F"] = "C",
        lifetime: Literal["forever", "process"] = "forever",
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array:
        """Create a shared array, filled with zeros or with `fill_value`.

        Parameters
        ----------
        name : str
            The name by which other processes attach.
        shape : int or tuple of int
            Number of elements in each dimension.
        dtype : data-type, default float
            Any fixed-size dtype that contains no Python objects and has no metadata.
        dims : tuple of str, optional
            One name for each dimension. See `Array.dims`.
        attrs : dict, optional
            Attributes such as units, which cannot be changed later. The keys are strings, and the
            values are strings, bytes, real numbers, None, or lists and dicts of these. NumPy's
            scalars and arrays keep their types, so you can pass the ``attrs`` of an h5py dataset.
            See `Array.attrs`.
        fill_value : scalar, default 0
            The initial value of every element, which `dtype` must be able to hold; floats are
            rounded. The name only appears once the array is filled. With 0 or None, the elements
            are those of `numpy.zeros`.
        maxshape : int or tuple of int, optional
            Let the array grow up to this shape, with `Array.append` and `Array.resize`. It can
            differ from `shape` only in axis 0, and requires order "C". All its memory is reserved
            at once. `split` divides the rows of `maxshape`, so the first rows all lie on one
            server.
        replace : bool, default False
            Atomically replace an existing value with this name, as in `put`.
        exist_ok : bool, default False
            If the name is taken, return that array, provided that it has this shape and dtype. With
            `maxshape`, it must have that too, and can have grown. No other argument is compared.
        order : {"C", "F"}, default "C"
            Row-major or column-major layout.
        lifetime : {"forever", "process"}, default "forever"
            With "forever", the array exists until it is removed. With "process", it is also freed
            when this client is closed, or 10 seconds after this process is killed, stopped or cut
            off from the servers.
        align_rows : bool, default False
            Pad each row to a power of two in bytes, so that no row crosses a block boundary and
            `Array.read` never returns a half-written row. Requires order "C" and rows of at most
            4 KiB. The padding is part of the bytes that `mcomp.raw.read` returns.
        server : int, optional
            ID of the server that must hold the whole array. By default, the cluster chooses, and
            splits the array evenly if no single server has room. With replicas, this is the
            first of the servers that store a copy.
        split : bool or iterable of int, default False
            Divide axis 0, or in order "F" the last axis, evenly among all servers (True), or among
            the listed server IDs. With True, other servers take what a full server has no room
            for. Cannot be combined with `server`. See `Array.shards`.

        Returns
        -------
        Array
            The array, open for writing.

        Raises
        ------
        FileExistsError
            If the name is taken, unless `replace` or `exist_ok` allows that.
        MemoryError
            If there is not enough free memory. `server` and a list in `split` are requirements, so
            this includes one of those servers being full. The message names that server.
        TypeError
            If the dtype cannot be shared, or an attribute cannot be stored.
        ValueError
            If the arguments are invalid or contradict each other, or if the name, the dtype or the
            attributes exceed the :doc:`/docs/reference/limits`.

        Notes
        -----
        If several processes create the same name, one of them allocates and fills the array, and
        the others wait for as long as that takes. If it fails, the next one takes over; if it is
        killed or stopped, after 10 seconds. Calls with `replace` don't wait, and neither do calls
        without `exist_ok` for less than 64 KiB.

        Examples
        --------
        >>> grid = mcomp.create("grid", (2, 3), "i4")
        >>> grid[0] = 7
        >>> grid[...].tolist()
        [[7, 7, 7], [0, 0, 0]]

        Dimension names and attributes stay with the array, also in snapshots:

        >>> sst = mcomp.create(
        ...     "sst", 2, dims=("time",), attrs={"units": "K"}, fill_value=np.nan
        ... )
        >>> sst.dims, sst.attrs["units"], sst[:].tolist()
        (('time',), 'K', [nan, nan])
        """
        from mcomp._array._shared_array import Array
        from mcomp._shards import Options, Placement
        from mcomp._write import _create

        place = Placement.of(server, split)
        options = Options(dtype, order, dims, attrs, maxshape, align_rows, place, replace, exist_ok)
        return Array(_create.create(self._core, name, shape, fill_value, lifetime, options))

    @overload
    def put(  # numpydoc ignore=GL08
        self,
        name: str,
        value: NDArray[Any],
        *,
        dtype: DTypeLike | None = None,
        order: Literal["C", "F"] | None = None,
        dims: Iterable[str] | None = None,
        attrs: Mapping[str, Any] | None = None,
        maxshape: int | tuple[int, ...] | None = None,
        replace: bool = False,
        exist_ok: bool = False,
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array: ...

    @overload
    def put(  # numpydoc ignore=GL08
        self,
        name: str,
        value: Any,
        *,
        dtype: DTypeLike | None = None,
        order: Literal["C", "F"] | None = None,
        dims: Iterable[str] | None = None,
        attrs: Mapping[str, Any] | None = None,
        maxshape: int | tuple[int, ...] | None = None,
        replace: bool = False,
        exist_ok: bool = False,
        allow_pickle: bool = False,
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array | None: ...

    def put(
        self,
        name: str,
        value: Any,
        *,
        dtype: DTypeLike | None = None,
        order: Literal["C", "F"] | None = None,
        dims: Iterable[str] | None = None,
        attrs: Mapping[str, Any] | None = None,
        maxshape: int | tuple[int, ...] | None = None,
        replace: bool = False,
        exist_ok: bool = False,
        allow_pickle: bool = False,
        align_rows: bool = False,
        server: int | None = None,
        split: bool | Iterable[int] = False,
    ) -> Array | None:
        """Store a copy of a value under a name.

        The name appears atomically, so other processes see either the whole value or none of it.

        An array becomes a writable `Array`. So does a list of numbers, or nested lists of equal
        lengths, with the dtype that `numpy.asarray` gives it; it is an error if that would round an
        integer. Any other value, including an empty list and a container of arrays, becomes an
        immutable object for `get`. For rows of different lengths, see `mcomp.ragged.put`.

        `dtype` asks for a mutable `Array` of any value that `Array.write` takes, such as a tuple, a
        masked array, a tensor or a table of numbers. So do `dims` and `maxshape`, which only an
        array can have. `server` and `split` never change what is stored.

        An `Array`, a `numpy.memmap`, and the arrays of h5py, zarr, netCDF4, Dask and xarray are
        copied piece by piece, so they need not fit in this process's memory. For a whole
        `xarray.Dataset`, use `mcomp.xarray.put`.

        Parameters
        ----------
        name : str
            The name by which other processes find the value.
        value : object
            An array, a CPU tensor, an Arrow table, a DataFrame or Series, bytes, a JSON or NumPy
            scalar, or nested dicts, lists and tuples of these, such as a PyTorch checkpoint.
        dtype : data-type, optional
            Cast the elements as `numpy.ndarray.astype` does, one piece at a time. Defaults to the
            value's dtype, including its byte order. The servers only compute in native byte order,
            so convert big-endian data for `Array.add_at`.
        order : {"C", "F"}, optional
            As in `create`. Only valid if the value becomes an `Array`. Defaults to "F" if the value
            is Fortran-contiguous, like the result of ``DataFrame.to_numpy()``, and otherwise "C".
        dims : tuple of str, optional
            As in `create`. Defaults to the dimension names of `value`, if it has a name for every
            axis. New names rename its axes, but its own names in another order transpose an array
            of xarray, and are otherwise refused.
        attrs : dict, optional
            As in `create`. Only valid if the value becomes an `Array`. Defaults to the attributes
            of an `Array` or an `xarray.DataArray`, and to the "units" of h5py, netCDF4 or zarr.
            The value's calendar, packing and fill value are added unless you give others.
        maxshape : int or tuple of int, optional
            Let the array grow up to this shape, as in `create`.
        replace : bool, default False
            Atomically replace an existing value with this name. The cluster briefly needs room for
            both. Handles to a replaced array raise `FileNotFoundError`, and must attach again.
            The new array has no keys from ``once=``.
        exist_ok : bool, default False
            If the name is taken, keep its value and don't read `value`. An array must have the
            shape and dtype that the copy would have, and any object stands in for an object.
            Concurrent calls take turns, as in `create`.
        allow_pickle : bool, default False
            Pickle a value of any other type instead of rejecting it. `get` then needs
            `allow_pickle` too. The ndarrays inside are still shared, an `Array` inside stays a
            handle, and a mapped array is copied.
        align_rows : bool, default False
            As in `create`. Only valid if the value becomes an `Array`.
        server : int, optional
            As in `create`.
        split : bool or iterable of int, default False
            As in `create`. An object is split by bytes instead of rows, and an array without
            dimensions is refused. So is a bare tensor: pass ``tensor.detach().numpy()``.

        Returns
        -------
        Array or None
            The stored array, or None if the value became an object.

        Raises
        ------
        FileExistsError
            If the name is taken, unless `replace` or `exist_ok` allows that.
        MemoryError
            If there is not enough free memory.
        TypeError
            If `get` could not return the value unchanged, and `allow_pickle` is false. The message
            names the offending part, such as ``value['run']['args']``. See
            :doc:`/docs/reference/python`.
        ValueError
            If an array of integers has missing elements, if `dims` or `attrs` are invalid, or if a
            string or path is given with `dims`. Also if the new array would replace one that has
            keys from ``once=``, unless it is an ndarray of zeros. Call `Array.forget` first.

        Warns
        -----
        OrderWarning
            If an ndarray's order "F" is kept although `order` was not given. The elements of each
            row are then far apart, which makes ``a[ids]`` slow.

        Notes
        -----
        **Files.** Pass the library's array itself. Calling `numpy.asarray` on it first would load
        all of it, and turn netCDF's missing values into numbers such as 1e20. The file is read in
        slabs of 8 MiB that consist of whole chunks, so copying an HDF5 dataset needs less than
        64 MiB, unless a single compressed chunk is larger. To copy only some fields of such a
        dataset, pass its ``fields("x")``.

        netCDF4 and xarray unpack their variables. Missing floats then become NaN, missing times
        NaT, and missing strings empty. For integers with missing values, pass a floating-point
        `dtype`. h5py and zarr decode nothing, so the array gets their numbers with attributes such
        as "scale_factor", which `xarray.decode_cf` applies. An `xarray.DataArray` loses its
        coordinates. For strings of varying length, use `mcomp.ragged.put`.

        **Dask arrays** are computed once, and the workers write their chunks directly to the
        cluster. For a single small chunk, or through the client that `lock` yields, Dask keeps the
        whole result instead, and this process copies it.

        **Objects** come back exactly, including their dict keys, NaN, large integers, tied tensors
        and bfloat16. A PyTorch checkpoint can hold the state dicts of the model, optimizer,
        scheduler and ``GradScaler``, the states of random generators, and values such as a
        ``torch.Size``, a dtype or a device. A DataFrame or Series keeps its dtypes, labels,
        frequency, ``attrs`` and flags.

        Examples
        --------
        >>> mcomp.put("ramp", np.arange(4))[1:].tolist()
        [1, 2, 3]
        >>> mcomp.put("model", {"step": 7, "weights": np.ones(2)})
        >>> mcomp.get("model")
        {'step': 7, 'weights': array([1., 1.])}
        """
        from mcomp import _put_get
        from mcomp._shards import Options, Placement

        place = Placement.of(server, split)
        options = Options(dtype, order, dims, attrs, maxshape, align_rows, place, replace, exist_ok)
        return _put_get.put(self._core, name, value, allow_pickle, options)

    def get(self, name: str, *, allow_pickle: bool = False, wait: float = 0) -> Any:
        """Load the value stored under a name.

        If the name is replaced concurrently, the result is either the old or the new value, never a
        mixture of the two. The call finishes however often the name is replaced: the cluster
        keeps one version for it, unless a writer needs that memory.

        All of a user's processes on one machine share a single copy of an immutable object. The
        arrays and tensors in the result are copy-on-write views of it, so a store changes only this
        result. They stay valid whatever happens to the name or the cluster afterwards.

        Parameters
        ----------
        name : str
            The name of the value.
        allow_pickle : bool, default False
            Load the value even if it is a pickle. A pickle can run arbitrary code, so only allow
            this if you trust every client of the cluster.
        wait : float, default 0
            Seconds to wait for the name to appear.

        Returns
        -------
        object
            The object that was passed to `put`. For an array, also one made from a list, this is
            an ndarray with a copy of its current contents, and for raw memory it is `bytes`.

        Raises
        ------
        FileNotFoundError
            If the name does not exist after `wait` seconds.
        MemoryError
            If this machine has no room for the copy. Also if the value keeps being replaced, and
            the cluster has no room to keep an old version.
        ValueError
            If the value is damaged, or if it is a pickle and `allow_pickle` is false. Also if a
            column has an Arrow extension type whose package you have not imported yet.

        Warns
        -----
        CopyWarning
            If the object had to be copied into this process instead of being shared. That happens
            if /dev/shm is too small, or if the process that fills the shared copy stalls for 5
            seconds.

        Notes
        -----
        The shared copy is a file in /dev/shm, even on a machine that runs a server. The first call
        fills it, and later calls only look up the name. Files that no process uses any more are
        removed by the next `get`, when a process exits, when an array or another copy needs their
        memory, and by ``mcomp purge``.

        If a value is replaced often, leave room in the cluster for two versions, plus one for each
        slow reader. A reader never makes a writer fail: the writer takes the memory back, and the
        reader gets `MemoryError`.

        Examples
        --------
        >>> mcomp.put("settings", {"rate": 0.5, "layers": (64, 64)})
        >>> mcomp.get("settings")
        {'rate': 0.5, 'layers': (64, 64)}
        """
        from mcomp import _put_get

        return _put_get.get(self._core, name, allow_pickle, wait)

    def attach(self, name: str, *, mode: Literal["r+", "r"] = "r+", wait: float = 0) -> Array:
        """Open an existing shared array, without copying its elements.

        Parameters
        ----------
        name : str
            The name of the array.
        mode : {"r+", "r"}, default "r+"
            With "r", the returned array rejects writes.
        wait : float, default 0
            Seconds to wait for the name to appear.

        Returns
        -------
        Array
            A handle to the array that currently has this name.

        Raises
        ------
        FileNotFoundError
            If the name does not exist after `wait` seconds.
        ValueError
            If the name refers to an object or to raw memory rather than an array.

        Notes
        -----
        Looking up a name needs a majority of the voting servers, of which there are up to five. So
        do `create`, `remove`, `Array.map`, and writes of Dask arrays. Otherwise, once attached, an
        array needs only the servers that hold it.

        Examples
        --------
        >>> _ = mcomp.create("grid", (2, 3), "f4")
        >>> grid = mcomp.attach("grid", mode="r")
        >>> grid.shape, grid.dtype
        ((2, 3), dtype('float32'))
        """
        from mcomp._array import _shared_array

        return _shared_array.attach(self._core, name, mode, wait)

    @reports_change
    def remove(self, name: str, *, recursive: bool = False, missing_ok: bool = False) -> None:
        """Delete a name and free its memory.

        Existing handles then raise `FileNotFoundError`, in every process. Existing mappings keep
        the old memory until they are dropped.

        Parameters
        ----------
        name : str
            The name of an array, a ragged table, a cache, an object or a raw allocation.
        recursive : bool, default False
            Also delete all names that start with `name` and a slash, such as the variables of a
            dataset. They are deleted one by one, after `name` itself, which need not exist.
        missing_ok : bool, default False
            Do nothing if the name does not exist.

        Raises
        ------
        FileNotFoundError
            If there is nothing to delete and `missing_ok` is false.
        ValueError
            If the name refers to a dataset of `mcomp.xarray` and `recursive` is false.

        Examples
        --------
        >>> _ = mcomp.create("grid", 3)
        >>> mcomp.remove("grid")
        >>> mcomp.remove("grid", missing_ok=True)
        >>> for name in ("run/u", "run/v", "run2"):
        ...     _ = mcomp.create(name, 3)
        ...
        >>> mcomp.remove("run", recursive=True)
        >>> mcomp.ls()
        ['run2']
        """
        _mapping_registry.stop_lingering()
        found = self._core.find(name)
        labels = [] if found is None or recursive else found.labels
        if _named_bytes.DATASET in dict(labels):
            raise make(
                "usage", f"{name!r} is a dataset: pass recursive=True to remove its variables too"
            )
        _tasks.note_write(name)
        if _named_bytes.RAGGED in labels:
            # One lookup finds one version. The table's own name goes last, so that a killed call
            # can be repeated.
            listed = self._core.with_prefix(name)
            arrays = [each for each in listed if _named_bytes.is_ragged_array(name, each)]
            markers = [each for each in listed if each.name == name]
            _named_bytes.free_all(self._core, arrays + markers)
            return
        children = self._core.with_prefix(name.removesuffix("/") + "/") if recursive else []
        try:
            self._core.free_named(name)
        except NotFoundError:
            # An earlier call might have been killed after it had freed a cache's index.
            has_parts = bool(children) or _named_bytes.free_dead_pieces(self._core, name)
            if not has_parts and not missing_ok:
                raise
        for child in children:
            with suppress(NotFoundError):
                self._core.free_named(child.name or "")
        # Workers can add pieces to a cache until its index is gone.
        for freed in children if found is None else [found, *children]:
            if _named_bytes.CACHE in dict(freed.labels):
                _named_bytes.free_dead_pieces(self._core, freed.name or "")

    def ls(self, prefix: str = "") -> list[str]:
        """List the names in the cluster.

        Parameters
        ----------
        prefix : str, default ""
            Only list names that start with this string.

        Returns
        -------
        list of str
            The names, sorted.

        Examples
        --------
        >>> for name in ("sim/v", "sim/u", "other"):
        ...     _ = mcomp.create(name, 3)
        ...
        >>> mcomp.ls("sim/")
        ['sim/u', 'sim/v']
        """
        return [
            allocation.name
            for allocation in self._core.with_prefix(prefix)
            if allocation.name is not None
        ]

    # Snapshots

    def snapshot(
        self, *, keep: int | None = None, incremental: bool = False, temporary: bool = False
    ) -> Snapshot:
        """Save all of the cluster's memory to a file, while writers keep running.

        The file shows the memory as of a single instant. That instant can fall in the middle of a
        step of your program, so take a checkpoint while the writers wait at a barrier.

        The file is written to the snapshot folder on the machine that ``snapshot.master`` names in
        mcomp.cfg, and stays there until it is deleted. A `mcomp.scratch` cluster needs a folder
        from its argument `resume` or `snapshots`, unless the snapshot is `temporary`.

        Parameters
        ----------
        keep : int, optional
            Delete this checkpoint once that many later ones have been taken with `keep`, by this
            cluster or by one that has resumed its work. By default, mcomp never deletes it.
        incremental : bool, default False
            Save only the 4 KiB blocks that have changed since an earlier snapshot of this cluster.
            The file is then useless without the earlier ones in its folder. It is complete anyway
            if there is none to build on, and with `keep` now and then, so that old files can go.
        temporary : bool, default False
            Accept that a scratch cluster without a folder deletes the file when it ends, because
            you only want a consistent read. This has no effect in other clusters.

        Returns
        -------
        Snapshot
            The new snapshot. If this process cannot read the snapshot folder, the call still
            succeeds, but every use of the result except `Snapshot.path` raises.

        Raises
        ------
        ValueError
            If this is a scratch cluster without a folder, and `temporary` is false.
        PermissionError
            If this client does not have the admin role.
        mcomp.errors.FileError
            If a failure has left the file incomplete: some memory was lost, or a majority of the
            servers was down, so that no names could be saved. The message names the file, which
            stays and has all the rest.

        Warns
        -----
        RuntimeWarning
            Once if the machines share the folder, but could not write the file in parallel. Also if
            something is wrong with the folder's key.

        Examples
        --------
        >>> ramp = mcomp.put("ramp", np.arange(3))
        >>> saved = mcomp.snapshot(temporary=True)
        >>> ramp[:] = 0
        >>> saved["ramp"][:].tolist()
        [0, 1, 2]
        """
        from mcomp import _snapshots

        return _snapshots.create(self._client, keep, incremental, temporary)

    def open_snapshot(self, path: str | os.PathLike[str], *, unsigned: bool = False) -> Snapshot:
        """Open a snapshot file.

        No server has to be running, and `mcomp.open_snapshot` even works without a mcomp.cfg. The
        file must be signed with the cluster's secret, or with your own ``mcomp.snapshot-key`` in
        the same folder. A permanent cluster with a secret ignores that key. If there is neither,
        the file must belong to you or root, and be writable for nobody else.

        Parameters
        ----------
        path : str or path-like
            A .mcs file on this machine.
        unsigned : bool, default False
            Accept a file that fails these checks, such as one from another cluster or user. Anyone
            who can write to the file or its folder might have forged it.

        Returns
        -------
        Snapshot
            The contents of the file.

        Raises
        ------
        FileNotFoundError
            If the file does not exist.
        PermissionError
            If the file fails these checks and `unsigned` is false.
        mcomp.errors.FileError
            If the file is damaged, or its signature is wrong (even with `unsigned`).

        Examples
        --------
        >>> _ = mcomp.put("ramp", np.arange(3))
        >>> path = mcomp.snapshot(temporary=True).path
        >>> mcomp.open_snapshot(path).ls()
        ['ramp']
        """
        from mcomp import _snapshots

        return _snapshots.open_snapshot(self._client, path, unsigned)

    # Locks and barriers

    @contextmanager
    def lock(self, name: str, *, timeout: float | None = None) -> Iterator[Cluster]:
        """Hold a cluster-wide lock for the duration of a `with` block.

        A holder can lose the lock without noticing, for example while its machine is suspended. So
        inside the block, this thread's writes to the cluster carry the lock's fencing token, and
        the servers reject them once they know of the loss. Creating, replacing or removing a name
        fails then too. In nested blocks, the loss of any of the locks has that effect.

        Other threads and forked children have no token, but a thread can use the yielded client.
        Stores through a mapping never have one: use an index, or `Array.map_copy` inside the block.

        Parameters
        ----------
        name : str
            The name of the lock, which needs no prior creation.
        timeout : float, optional
            Maximum time to wait for the lock, in seconds. By default, wait forever.

        Yields
        ------
        Cluster
            A client whose reads and writes carry the token in any thread, as do those of arrays
            attached through it. They can't be pickled or mapped.

        Raises
        ------
        TimeoutError
            If the lock is still held by someone else after `timeout` seconds.
        mcomp.errors.LockLostError
            If the lock was lost: at the next write, or else on leaving the `with` block.

        Examples
        --------
        >>> total = mcomp.create("total", 1, "i4")
        >>> with mcomp.lock("total", timeout=5):
        ...     total[0] += 1
        ...
        """
        lock = acquire_lock(self._core, name, timeout)
        try:
            yield Held._from_client(Client(lock.cluster))
        except BaseException:
            lock.discard()
            raise
        _release(lock, name)

    @reports_change
    def barrier(self, name: str, parties: int, timeout: float | None = None) -> int:
        """Block until `parties` threads or processes have reached the barrier with this name.

        This barrier needs no shared memory, but writes each arrival to the servers' disks. In an
        inner loop, use `Array.barrier` instead.

        Parameters
        ----------
        name : str
            The name of the barrier, which needs no prior creation.
        parties : int
            Number of callers to wait for, including this one.
        timeout : float, optional
            Maximum time to wait, in seconds. By default, wait forever.

        Returns
        -------
        int
            An ID for this round, which grows each time the barrier opens.

        Raises
        ------
        TimeoutError
            If too few parties arrive in time.

        Examples
        --------
        >>> from concurrent.futures import ThreadPoolExecutor
        >>> with ThreadPoolExecutor(2) as pool:
        ...     first, second = pool.map(mcomp.barrier, ["step", "step"], [2, 2])
        ...
        >>> first == second
        True
        """
        return retry_wait(partial(self._core.barrier, name, parties), timeout)


class Raw:
    """The calls for a cluster's raw bytes. See `mcomp.raw`, which has those of the default cluster.

    Parameters
    ----------
    cluster : Cluster
        The client that sends the requests.

    Examples
    --------
    >>> with mcomp.connect() as cluster:
    ...     cluster.raw.read(cluster.raw.alloc(2)).hex()
    ...
    '0000'
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def read(self, place: Place, length: int | None = None) -> bytes:
        """Read raw bytes.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            An address, an allocation, a name, or a pair of an allocation or name and a byte offset.
        length : int, optional
            Number of bytes. Defaults to the rest of the allocation; required for an address.

        Returns
        -------
        bytes
            A copy of the memory.

        Raises
        ------
        FileNotFoundError
            If the name does not exist, or the allocation has been freed.
        IndexError
            If the bytes extend beyond the allocation or the address space.

        Examples
        --------
        >>> _ = mcomp.put("text", np.array(b"hello"))
        >>> mcomp.raw.read(("text", 1), 3)
        b'ell'
        """
        handle, addr, length = locate(self._cluster._core, place, length)
        return handle.read(addr, length)

    def read_into(self, place: Place, into: Any) -> None:
        """Read raw bytes into an existing buffer.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            Where to start, as in `read`.
        into : writable bytes-like
            A C-contiguous buffer, such as a `bytearray` or an ndarray. It is filled completely.

        Raises
        ------
        FileNotFoundError
            If the name does not exist, or the allocation has been freed.
        IndexError
            If the bytes extend beyond the allocation or the address space.

        Examples
        --------
        >>> _ = mcomp.put("text", np.array(b"hello"))
        >>> buffer = bytearray(4)
        >>> mcomp.raw.read_into("text", buffer)
        >>> buffer
        bytearray(b'hell')
        """
        # Fast path: for a small read from a local server, `locate` would dominate the time.
        if type(place) is int and not isinstance(into, _pickles.Placeholder):
            client = self._cluster._client
            (client.opened or client.core).read_into(place, into)
            return
        into = _pickles.unwrap(into)
        handle, addr, _ = locate(self._cluster._core, place, memoryview(into).nbytes)
        handle.read_into(addr, into)

    @reports_change
    def write(self, place: Place, data: Any) -> None:
        """Write raw bytes.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            Where to start, as in `read`.
        data : bytes-like
            A C-contiguous buffer.

        Raises
        ------
        FileNotFoundError
            If the name does not exist, or the allocation has been freed.
        IndexError
            If the bytes extend beyond the allocation or the address space.
        ValueError
            If the allocation holds an immutable value.

        Examples
        --------
        >>> _ = mcomp.raw.alloc(4, "text")
        >>> mcomp.raw.write(("text", 1), b"hi")
        >>> list(mcomp.raw.read("text"))
        [0, 104, 105, 0]
        """
        data = _pickles.unwrap(data)
        handle, addr, _ = locate(self._cluster._core, place, memoryview(data).nbytes)
        _tasks.note_write(str(place))
        handle.write(addr, data)

    @reports_change
    def fill(self, place: Place, length: int | None = None, byte: int = 0) -> None:
        """Set every byte in a range to the same value.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            Where to start, as in `read`.
        length : int, optional
            Number of bytes. Defaults to the rest of the allocation; required for an address.
        byte : int, default 0
            The value, from 0 to 255.

        Raises
        ------
        FileNotFoundError
            If the name does not exist, or the allocation has been freed.
        IndexError
            If the bytes extend beyond the allocation or the address space.
        ValueError
            If the allocation holds an immutable value.

        Examples
        --------
        >>> _ = mcomp.raw.alloc(4, "text")
        >>> mcomp.raw.fill("text", byte=ord("x"))
        >>> mcomp.raw.read("text")
        b'xxxx'
        """
        handle, addr, length = locate(self._cluster._core, place, length)
        _tasks.note_write(str(place))
        handle.fill(addr, length, byte)

    @reports_change
    def add(self, place: Place, delta: int) -> int:
        """Atomically add to an unsigned 64-bit integer, and return its previous value.

        The addition is applied exactly once, even if the request has to be resent, but a retried
        Dask or Ray task adds twice. Pass ``pure=False`` to Dask's ``Client.map``, which otherwise
        merges tasks that have equal arguments.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            The integer's position, as in `read`. It must be aligned to 8 bytes.
        delta : int
            The amount to add, which can be negative. The sum wraps around modulo 2**64.

        Returns
        -------
        int
            The value before the addition.

        Raises
        ------
        ValueError
            If the integer is not aligned, or the allocation holds an immutable value.

        Examples
        --------
        >>> _ = mcomp.raw.alloc(8, "tickets")
        >>> mcomp.raw.add("tickets", 1), mcomp.raw.add("tickets", 1)
        (0, 1)
        """
        handle, addr, _ = locate(self._cluster._core, place, 8)
        _tasks.note_write(str(place))
        return handle.add(addr, operator.index(delta) % 2**64)

    @reports_change
    def compare_exchange(self, place: Place, expected: int, new: int) -> bool:
        """Atomically replace an unsigned 64-bit integer if it has the expected value.

        The operation is applied exactly once, even if the request has to be resent.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            The integer's position, as in `read`. It must be aligned to 8 bytes.
        expected : int
            The value that the integer must have.
        new : int
            The value to store.

        Returns
        -------
        bool
            Whether the integer was equal to `expected`, and so was replaced.

        Raises
        ------
        OverflowError
            If `expected` or `new` is negative, or does not fit in 64 bits.
        ValueError
            If the integer is not aligned, or the allocation holds an immutable value.

        Examples
        --------
        >>> _ = mcomp.raw.alloc(8, "owner")
        >>> mcomp.raw.compare_exchange("owner", 0, 7)
        True
        >>> mcomp.raw.compare_exchange("owner", 0, 8)
        False
        """
        handle, addr, _ = locate(self._cluster._core, place, 8)
        _tasks.note_write(str(place))
        swapped, _ = handle.compare_exchange(addr, expected, new)
        return swapped

    @reports_change
    def wait(self, place: Place, seen: int, timeout: float | None = None) -> int:
        """Block until an unsigned 64-bit integer differs from `seen`, like a futex.

        Any mcomp call that changes the integer wakes the waiters. A store through a mapping does
        not, so follow it with `notify`; otherwise waiters take up to a second to notice it. A
        change that is undone immediately can be missed, so prefer counters that only grow.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            The integer's position, as in `read`. It must be aligned to 8 bytes.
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
            If the integer still equals `seen` after `timeout` seconds.

        Examples
        --------
        >>> _ = mcomp.raw.alloc(8, "jobs")
        >>> _ = mcomp.raw.add("jobs", 3)  # usually in another process
        >>> mcomp.raw.wait("jobs", seen=0, timeout=60)
        3
        """
        handle, addr, _ = locate(self._cluster._core, place, 8)
        value = handle.wait(addr, operator.index(seen) % 2**64, timeout)
        if value is None:
            raise make("timeout", f"the integer at {place!r} is still {seen} after {timeout} s")
        return value

    def notify(self, place: Place) -> bool:
        """Wake the callers of `wait` on this integer. Use this after a store through a mapping.

        Parameters
        ----------
        place : int, str, Allocation or tuple
            The integer's position, as in `read`. It must be aligned to 8 bytes.

        Returns
        -------
        bool
            Whether any caller was waiting.

        Raises
        ------
        ValueError
            If the integer is not aligned.

        Examples
        --------
        >>> with mcomp.create("flag", 1, "u8").map() as memory:
        ...     memory[0] = 1
        ...
        >>> mcomp.raw.notify("flag")
        False
        """
        handle, addr, _ = locate(self._cluster._core, place, 8)
        return handle.notify(addr)

    def alloc(self, size: int, name: str | None = None) -> Allocation:
        """Allocate zero-filled raw memory, which stays allocated until `free` is called.

        Parameters
        ----------
        size : int
            Number of bytes, at least 1.
        name : str, optional
            A name by which other processes can find the memory.

        Returns
        -------
        Allocation
            The new allocation, which can be passed as a place to `read`, `write` and others.

        Raises
        ------
        FileExistsError
            If the name is taken.
        MemoryError
            If the cluster has too little free memory.

        Examples
        --------
        >>> allocation = mcomp.raw.alloc(16, "buffer")
        >>> allocation.name, allocation.size
        ('buffer', 16)
        """
        return self._cluster._core.allocate(size, name, [], False)

    @reports_change
    def free(self, allocation: Allocation | str) -> None:
        """Free an allocation.

        Parameters
        ----------
        allocation : Allocation or str
            The allocation or its name. An `Allocation` never frees a later allocation that reuses
            its address.

        Raises
        ------
        FileNotFoundError
            If the name does not exist, or the allocation has already been freed.

        Examples
        --------
        >>> mcomp.raw.free(mcomp.raw.alloc(16, "buffer"))
        >>> mcomp.ls("buffer")
        []
        """
        if isinstance(allocation, str):
            self._cluster._core.free_named(allocation)
        else:
            self._cluster._core.check_locks()
            self._cluster._core.free(allocation.addr, allocation.generation)


class Held(Cluster):
    """A `Cluster` whose requests carry the fencing token of a lock. See `Cluster.lock`."""

    def __repr__(self) -> str:
        return f"<mcomp.Cluster {self.name!r} of {self.config} with token {self._core.fence}>"


def _release(lock: _core.Lock, name: str) -> None:
    try:
        lock.release()
    except LockLostError as error:
        text = (
            f"the lock {name!r} was lost before its `with` block finished: "
            "acquire it again, and check the data that it protects"
        )
        raise make(error.kind, text) from error


default_cluster = Cluster._from_client(default_client)
"""The cluster whose methods are the module-level functions of `mcomp`."""


def _unpickle(identity: _pickles.Identity, _nonce: object = None) -> Cluster:
    """Load a pickled `Cluster`. Stored pickles refer to this function by module and name."""
    return Cluster._from_client(_pickles.PickledClient(identity))
