"""Copying from *sources*: the arrays of h5py, zarr, netCDF4, Dask and xarray, and our own.

A source can be larger than this process's memory, so we never load it at once. A Dask array is
computed chunk by chunk, and its tasks write to the cluster themselves. We read any other source in
*slabs*: rectangular regions made of whole chunks of the source's file, so that each chunk is
decompressed only once.

We never import these packages to recognize their types. If the program hasn't imported a package,
no value can be one of its arrays.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, Literal, Protocol, TypeGuard

import numpy as np
from numpy.lib.format import drop_metadata
from numpy.typing import NDArray

from mcomp import _display
from mcomp._array import _exact, _extras, _transfer
from mcomp._array._view import View
from mcomp._errors import Error, KeyReusedError, make, partly_done
from mcomp._values import is_instance

_MAX_CHUNKS = 1024
"""The most chunks in a slab. HDF5 and zarr need several KiB of memory for each chunk of a read."""

_TYPES = (
    ("h5py", "Dataset"),
    ("h5py._hl.dataset", "AbstractView"),
    ("zarr", "Array"),
    ("netCDF4", "Variable"),
    ("dask.array", "Array"),
    ("xarray", "DataArray"),
    ("xarray", "Variable"),
)

Mode = Literal["assign", "exact", "add", "min", "max"]
"""How we store values: cast as in a NumPy assignment, cast by `_exact`, or accumulated."""

Box = tuple[slice, ...]
"""The position of a slab or chunk within its source, as one slice for each axis."""


class Target(Protocol):
    """Where we copy a source to. It is pickled if Dask workers write to it."""

    @property
    def is_fenced(self) -> bool:
        """Whether the writes carry a lock's fencing token, which must not leave this process."""

    def __setitem__(self, box: Box, values: NDArray[Any]) -> None: ...


@dataclass
class Source:
    """An array of any of the supported packages, behind one interface."""

    data: Any
    """An ndarray, a Dask array, or anything else that we can index with a `Box`."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    chunks: Sequence[int] | None = None
    """The shape of the units in which the elements are stored, or None if they are contiguous."""

    is_compressed: bool = True
    """Whether reading part of a chunk might cost as much as reading all of it."""

    is_seekable: bool = False
    """Whether slabs of any shape are cheap to read, as from memory, but not from a file."""

    order: str = "C"
    dims: tuple[str, ...] | None = None
    attrs: Mapping[str, Any] | None = None

    is_exact: bool = False
    """Whether an assignment of this source refuses a value that its cast would change."""

    target_itemsize: int = 0
    """The size of an element after its cast, which must also fit in a slab."""

    @property
    def nbytes(self) -> int:
        """The size of the elements in bytes."""
        return math.prod(self.shape) * self.dtype.itemsize

    @property
    def is_dask(self) -> bool:
        """Whether the elements are the result of a Dask computation."""
        return is_instance(self.data, "dask.array", "Array")

    @property
    def is_in_memory(self) -> bool:
        """Whether `data` is an ndarray, so that loading it costs nothing."""
        return isinstance(self.data, np.ndarray)

    @property
    def base(self) -> Any:
        """The array that we read in the end, behind our own wrappers and those of xarray."""
        data = self.data.source.base if isinstance(self.data, _Arranged) else self.data
        if is_instance(data, "xarray", "Variable"):
            data = data._data
            while hasattr(data, "array"):
                data = data.array
        return data

    def exactly(self, dtype: np.dtype[Any]) -> Source:
        """Return this source with `is_exact`. Raises at once if `dtype` can't hold its kind."""
        if 0 not in self.shape:
            _exact.check_kinds(self.dtype, dtype)
        return replace(self, is_exact=True)

    def arranged(self, axes: Sequence[int | None]) -> Source:
        """Return a source with our axes in this order, and a new axis of length 1 for each None."""
        if list(axes) == list(range(len(self.shape))):
            return self
        shape = tuple(1 if axis is None else self.shape[axis] for axis in axes)
        chunks = self.chunks and [1 if axis is None else self.chunks[axis] for axis in axes]
        if self.is_dask or self.is_in_memory:
            data = _arrange(self.data, axes)
        else:
            data = _Arranged(self, axes)
        return replace(self, data=data, shape=shape, chunks=chunks, dims=None)

    def check_fits(self, view: View) -> None:
        """Reject a source that is too large for `view` before we read any data."""
        if math.prod(self.shape) > view.size > 0:
            raise ValueError(f"could not broadcast shape {self.shape} into shape {view.shape}")

    def can_stream_to(self, view: View) -> bool:
        """Return whether assigning slab by slab has the same result as assigning all at once."""
        if not self.shape or not view.shape:
            return False
        lengths = itertools.zip_longest(self.shape[::-1], view.shape[::-1], fillvalue=1)
        if any(own not in (1, length) for own, length in lengths):
            return False
        # An index array can repeat an element, whose last value must win. Dask's tasks run in any
        # order.
        if self.is_dask:
            return not view.lookups
        # A slab covers the whole of an axis on which we are broadcast. That keeps the order of the
        # values only if we don't vary along a later axis of index arrays.
        shape = (1,) * len(view.shape) + self.shape
        is_broadcast = [shape[axis - len(view.shape)] == 1 for axis in view.index_axes()]
        return is_broadcast == sorted(is_broadcast)

    def in_order_for(self, view: View, order: str) -> Source:
        """Return this source with the best slabs for `view`, of an array with this order."""
        source = replace(self, target_itemsize=view.dtype.itemsize)
        if len(view.index_axes()) > 1:
            # Only with these slabs does the last of several values for an element come last.
            return replace(source, order="C", chunks=None)
        return replace(source, order=order) if self.is_seekable else source

    def might_read(self, is_target: Callable[[Any], bool | None]) -> bool:
        """Return whether computing this source might read the array that we are assigning to.

        `is_target` returns whether an object is that array, or None if the object is not an
        `mcomp.Array` at all.
        """
        if not self.is_dask:
            return False
        from mcomp import _dask

        def judge(value: Any) -> bool | None:
            if isinstance(value, np.ndarray):
                return not value.dtype.hasobject and _transfer.is_mapped(value)
            # `might_contain` searches unknown objects by pickling them, and assumes a match if that
            # fails. An open file cannot be pickled, but it cannot refer to the target array either,
            # so we rule it out here.
            if is_instance(value, "h5py", "Dataset") or is_instance(value, "netCDF4", "Variable"):
                return False
            return is_target(value)

        return _dask.might_contain(self.data, judge)

    def load(self) -> NDArray[Any]:
        """Read all elements at once. The result can be a masked array."""
        if self.is_in_memory:
            return self.data
        return self._read((slice(None),) * len(self.shape), self.shape)

    def copy_to(self, target: Target, name: str, is_draft: bool) -> None:
        """Copy all elements to `target`. `name` labels errors and the progress bar.

        `is_draft` means that the target has not been published under a name yet. Otherwise, other
        processes can see a partial copy, and an error must say so.
        """
        # We run a Dask graph in a single call, so that tasks which several chunks depend on run
        # only once.
        if self.is_dask and not target.is_fenced:
            with nullcontext() if is_draft else writing_chunks(name):
                self.data.store(_Checked(target), lock=False)
            return
        source = self
        if self.is_dask:
            # The fencing token must not leave this process, so Dask's workers cannot write to the
            # target. They keep the result instead, and we fetch and write it in slabs.
            source = replace(self, data=self.data.persist(), chunks=self.data.chunksize)
        with _display.progress(name, self.nbytes, writes=not is_draft) as advance:
            for box in source.slabs():
                shape = tuple(part.stop - part.start for part in box)
                target[box] = source._read(box, shape)
                advance(math.prod(shape) * self.dtype.itemsize)

    def _read(self, box: Box, shape: tuple[int, ...]) -> NDArray[Any]:
        # An HDF5 element can itself be an array. Its axes are part of our shape, but h5py does not
        # accept an index for them.
        part = self.data[box[: self.data.ndim]]
        values = np.asanyarray(part.compute() if self.is_dask else part)
        if values.shape != shape:
            raise ValueError(
                f"the source returned shape {values.shape} instead of {shape}: don't resize it "
                "while it is copied"
            )
        return values

    def slabs(self) -> Iterator[Box]:
        """Yield the position of each slab."""
        if 0 in self.shape:
            return
        slab = self._slab_shape()
        starts = [range(0, length, step) for length, step in zip(self.shape, slab, strict=True)]
        for corner in itertools.product(*starts):
            axes = zip(corner, slab, self.shape, strict=True)
            yield tuple(slice(start, min(start + step, length)) for start, step, length in axes)

    def _slab_shape(self) -> list[int]:
        element = [1 if axis < self.data.ndim else length for axis, length in enumerate(self.shape)]
        if self.chunks is None:
            return self._repeat(element, self.shape, sys.maxsize)
        chunk = [*map(min, self.chunks, self.shape), *element[self.data.ndim :]]
        if not self.is_compressed and self._slab_bytes(chunk) > _transfer.SLAB_BYTES:
            return self._repeat(element, chunk, sys.maxsize)
        return self._repeat(chunk, self.shape, _MAX_CHUNKS)

    def _slab_bytes(self, shape: Sequence[int]) -> int:
        return math.prod(shape) * max(self.dtype.itemsize, self.target_itemsize)

    def _repeat(self, unit: list[int], bounds: Sequence[int], max_units: int) -> list[int]:
        """Return the shape of a slab that consists of whole units, and has at least one.

        We extend the slab along the fastest axis first, which keeps it as contiguous as possible.
        """
        unit_bytes = max(self._slab_bytes(unit), 1)
        units = min(_transfer.SLAB_BYTES // unit_bytes, max_units)
        slab = list(unit)
        axes = range(len(slab))
        for axis in reversed(axes) if self.order == "C" else axes:
            count = max(min(units, math.ceil(bounds[axis] / unit[axis])), 1)
            slab[axis] *= count
            units //= count
        return slab


@dataclass
class _Arranged:
    """The data of `Source.arranged` for an array that can't transpose itself without being read."""

    source: Source
    axes: Sequence[int | None]

    @property
    def ndim(self) -> int:
        return len(self.axes)

    def __getitem__(self, box: Box) -> NDArray[Any]:
        own = tuple(box[self.axes.index(axis)] for axis in range(len(self.source.shape)))
        return _arrange(np.asanyarray(self.source.data[own]), self.axes)


def _arrange(array: Any, axes: Sequence[int | None]) -> Any:
    transposed = array.transpose([axis for axis in axes if axis is not None])
    return transposed[tuple(None if axis is None else slice(None) for axis in axes)]


@dataclass
class Copy:
    """A source, where it goes, and the name that labels errors and the progress bar."""

    source: Source
    target: Target
    name: str


def copy_all(copies: Sequence[Copy], is_draft: bool, also: Sequence[Any] = ()) -> list[Any]:
    """Like `Source.copy_to` for each copy, but a Dask task that several of them need runs once.

    `also` has further Dask arrays for the same computation, whose values we return.
    """
    lazy = [copy for copy in copies if copy.source.is_dask]
    results: list[Any] = []
    if lazy or also:
        from dask.base import compute, persist

        arrays = [copy.source.data for copy in lazy]
        if any(copy.target.is_fenced for copy in lazy):
            kept, also = persist(arrays, list(also))  # type: ignore[no-untyped-call]
            for copy, data in zip(lazy, kept, strict=True):
                replace(copy.source, data=data).copy_to(copy.target, copy.name, is_draft)
            stores = []
        else:
            stores = [
                data.store(_Checked(copy.target), lock=False, compute=False)
                for copy, data in zip(lazy, arrays, strict=True)
            ]
        _, results = compute(stores, list(also))  # type: ignore[no-untyped-call]
    for copy in copies:
        if not copy.source.is_dask:
            copy.source.copy_to(copy.target, copy.name, is_draft)
    return results


@contextmanager
def writing_chunks(name: str) -> Iterator[None]:
    """Report the failure of one Dask task as a partial write to the array `name`."""
    try:
        yield
    except Exception as error:
        text = f"other chunks might have been written to {name!r}"
        # An unknown outcome invites a retry, which can't help if a key was reused.
        if isinstance(error, Error) and not isinstance(error, KeyReusedError):
            raise partly_done(error, f"{error}; {text}") from error
        error.add_note(text)
        raise


@dataclass
class _Checked:
    """Passes Dask's chunks on to a target, unless their shape isn't what their array declares.

    Dask trusts the `chunks` that a program gives to `map_blocks` or `from_delayed`. If they are
    wrong, we would silently broadcast the real values.
    """

    target: Target

    def __setitem__(self, box: Box, chunk: Any) -> None:
        values = np.asanyarray(chunk)
        check_chunk_shape(values.shape, tuple(part.stop - part.start for part in box))
        self.target[box] = values


def check_chunk_shape(shape: tuple[int, ...], declared: tuple[int, ...]) -> None:
    """Raise unless a result of Dask has the shape that its array declares."""
    if shape != declared:
        raise ValueError(
            f"a Dask chunk has shape {shape}, but its array declares {declared}: "
            "correct the array's chunks"
        )


def _check_dtype(chunk: Any, declared: np.dtype[Any]) -> NDArray[Any]:
    """Cast a Dask chunk to the dtype that its array declares, unless that would truncate it.

    Dask doesn't check such declarations. We accept the rounding of floats, because Dask often
    declares float32 for a result in float64.
    """
    values = np.asanyarray(_extras.to_numpy(chunk))
    if values is np.ma.masked or values.dtype == declared or declared.kind in "OT":
        return values
    try:
        if not np.ma.isMaskedArray(values):
            return _exact.cast(values, declared)
        # The placeholders of masked elements need not fit.
        data = _exact.cast(np.ma.filled(values, np.zeros(1, values.dtype)[0]), declared)
        return np.ma.array(data, mask=np.ma.getmask(values))
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(
            f"a Dask chunk has dtype {values.dtype}, but its array declares {declared}: "
            "correct the array's dtype"
        ) from error


def is_source(value: Any) -> bool:
    """Return whether a value is an array of one of the supported packages, or a `Source`."""
    # Every assignment passes through here, so the usual values skip the search.
    if isinstance(value, (np.ndarray, np.generic, int, float, list)):
        return False
    return isinstance(value, Source) or any(is_instance(value, *kind) for kind in _TYPES)


def is_xarray(value: Any) -> bool:
    """Return whether a value is a `DataArray` or a `Variable`."""
    return is_instance(value, "xarray", "DataArray") or is_instance(value, "xarray", "Variable")


def accumulates(mode: Mode) -> TypeGuard[Literal["add", "min", "max"]]:
    """Return whether a mode combines the values with the elements, instead of replacing those."""
    return mode not in ("assign", "exact")


def is_lazy(value: Any) -> bool:
    """Return whether a value is a Dask collection, or an array of xarray that contains one."""
    # Every accumulation passes through here, so the usual values skip the search.
    if isinstance(value, (np.ndarray, int, float, slice)):
        return False
    return hasattr(type(value), "__dask_graph__") and value.__dask_graph__() is not None


def has_lazy(index: Any, values: Any) -> bool:
    """Return whether Dask must compute a part of the index or the values."""
    if isinstance(index, tuple):
        return is_lazy(values) or any(map(is_lazy, index))
    return is_lazy(values) or is_lazy(index)


def source_of(value: Any) -> Source:
    """Describe an ndarray, or a value that `is_source` accepts."""
    if isinstance(value, Source):
        return value
    if is_instance(value, "xarray", "DataArray"):
        return _of_xarray(value.variable)
    if is_instance(value, "xarray", "Variable"):
        return _of_xarray(value)
    if is_instance(value, "netCDF4", "Variable"):
        return _of_netcdf(value)
    if is_instance(value, "h5py", "Dataset"):
        return _of_hdf5(value, value)
    if is_instance(value, "h5py._hl.dataset", "AbstractView"):
        return _of_hdf5(value._dset, value)
    if is_instance(value, "zarr", "Array"):
        # Format 2 of zarr has no dimension names, so xarray keeps them in an attribute.
        names = getattr(getattr(value, "metadata", None), "dimension_names", None)
        dims = _complete_dims(names or value.attrs.get("_ARRAY_DIMENSIONS"), value.shape)
        return Source(value, value.dtype, value.shape, value.chunks, dims=dims)
    if isinstance(value, np.ndarray):
        order = _transfer.order_of(value)
        return Source(value, value.dtype, value.shape, is_seekable=True, order=order)
    _extras.refuse_units(value._meta)
    if any(math.isnan(length) for length in value.shape):
        raise make(
            "usage",
            f"the Dask array has the unknown shape {value.shape}: call compute_chunk_sizes() first",
        )
    checked = value.map_blocks(_check_dtype, value.dtype, dtype=value.dtype, meta=value._meta)
    return Source(checked, value.dtype, tuple(map(int, value.shape)))


def units_of(value: Any) -> str | None:
    """Return the "units" attribute of an `Array`, or of a value that `is_source` accepts."""
    if is_instance(value, "netCDF4", "Variable"):
        return units_in({"units": getattr(value, "units", None)})
    if is_instance(value, "h5py._hl.dataset", "AbstractView"):
        value = value._dset
    return units_in(getattr(value, "attrs", None) or {})


def units_in(attrs: Mapping[str, Any]) -> str | None:
    """Return the attribute "units" as text. HDF5 files often have bytes, or an array of one."""
    units = attrs.get("units")
    if isinstance(units, (np.ndarray, list)) and np.size(units) == 1:
        units = np.ravel(units)[0]
    if isinstance(units, bytes):
        return units.decode(errors="surrogateescape")
    return None if units is None else str(units)


def _file_attrs(variable: Any) -> dict[str, str]:
    """Return the attributes for a copy of a file's variable.

    We only keep the units. Others, such as "scale_factor", can describe the encoding in the file.
    """
    units = units_of(variable)
    return {} if units is None else {"units": units}


def in_memory(value: Any, dtype: np.dtype[Any], mode: Mode) -> Any:
    """Prepare a value for an array of `dtype`: load a source, and deal with masks and units.

    In the mode "exact", the result is an ndarray of `dtype`. Otherwise the caller still casts it.
    """
    kind = type(value)
    if kind not in _extras.SCALARS and (kind is not np.ndarray or value.dtype.hasobject):
        value = _without_extras(value, dtype, mode)
    return _exact.cast(value, dtype) if mode == "exact" else value


def _without_extras(value: Any, dtype: np.dtype[Any], mode: Mode) -> Any:
    if _extras.is_nested(value):
        if not _extras.might_hide_in(value):
            return value
        if isinstance(value, tuple) and dtype.names and len(value) == len(dtype.names):
            fields = zip(value, dtype.names, strict=True)
            return tuple(in_memory(item, dtype[name].base, mode) for item, name in fields)
        items = [in_memory(item, dtype, mode) for item in value]
        return tuple(items) if isinstance(value, tuple) else items
    if is_source(value):
        value = source_of(value).load()
    if is_instance(value, "pandas", "DataFrame") and value.size > 0:
        # NumPy would promote all columns to one dtype, which can round integers and lose masks.
        kinds = set(value.dtypes)
        is_mixed = mode == "exact" and len(kinds) > 1
        if is_mixed or not all(isinstance(kind, np.dtype) for kind in kinds):
            return np.stack([in_memory(column, dtype, mode) for _, column in value.items()], axis=1)
    if is_instance(value, "pyarrow", "Table") or is_instance(value, "pyarrow", "RecordBatch"):
        return np.stack([in_memory(column, dtype, mode) for column in value.columns], axis=1)
    if mode == "exact" and _extras.is_arrow_column(value) and getattr(value.type, "tz", None):
        raise _exact.has_time_zone(value.type, dtype)
    value = _extras.to_numpy(value)
    if is_instance(value, "numpy.ma", "MaskedArray"):
        if not _extras.has_masked_elements(value):
            return np.asarray(value)
        if accumulates(mode):
            raise ValueError(
                f"the values have masked elements, which {mode}_at cannot skip: leave them out, or "
                "replace them with a neutral value, as with filled(0) for a sum"
            )
        return _extras.filled(value, dtype, is_exact=mode == "exact")
    is_array = isinstance(value, np.ndarray) or is_instance(value, "pandas", "Series")
    if is_array and value.dtype == object and _extras.might_hide_in(np.asarray(value).ravel()):
        return in_memory(np.asarray(value).tolist(), dtype, mode)
    return value


def _of_hdf5(dataset: Any, view: Any) -> Source:
    """Describe `view`, which is `dataset` or the result of its `astype`, `asstr` or `fields`."""
    if dataset.shape is None:
        raise TypeError(f"the HDF5 data set {dataset.name!r} is empty and has no shape: skip it")
    # h5py describes enumerations in the dtype's metadata. We only keep their integers.
    element = np.dtype(view.dtype)
    dtype = drop_metadata(element.base)
    is_compressed = dataset.id.get_create_plist().get_nfilters() > 0
    shape = dataset.shape + element.shape
    dims = _complete_dims([dim.label for dim in dataset.dims], shape)
    return Source(
        view, dtype, shape, dataset.chunks, is_compressed, dims=dims, attrs=_file_attrs(dataset)
    )


def _of_netcdf(variable: Any) -> Source:
    shape = variable.shape
    # If characters have an encoding, netCDF4 joins those along the last axis into one string.
    if variable.dtype == "S1" and variable.chartostring and "_Encoding" in variable.ncattrs():
        shape = shape[:-1]
    # The declared dtype is that of the packed integers in the file, so we read an empty slice to
    # learn the dtype of the unpacked values.
    sample = variable[(slice(0, 0),) * len(shape)]
    if sample is not np.ma.masked:
        dtype = np.asanyarray(sample).dtype
    else:
        # The variable is a missing scalar, which netCDF4 returns without a dtype.
        keys = {"scale_factor", "add_offset"}.intersection(variable.ncattrs())
        packing = [variable.getncattr(key) for key in keys if variable.scale]
        dtype = np.result_type(variable.dtype, *packing)
    source = Source(variable, dtype, shape, dims=variable.dimensions[: len(shape)])
    source.attrs = _file_attrs(variable)
    chunks = variable.chunking()
    if chunks not in (None, "contiguous"):
        source.chunks = chunks[: len(shape)]
        source.is_compressed = _has_filters(variable.filters())
    return source


def _of_xarray(variable: Any) -> Source:
    _extras.refuse_units(variable._data)
    # xarray has no public way to ask whether `data` would read a whole file.
    if variable.chunks is None and not variable._in_memory:
        source = Source(variable, variable.dtype, variable.shape)
        preferred = variable.encoding.get("preferred_chunks")
        if preferred and all(isinstance(length, int) for length in preferred.values()):
            source.chunks = [preferred.get(dim, 1) for dim in variable.dims]
            source.is_compressed = _has_filters(variable.encoding)
    elif is_source(variable.data) or type(variable.data).__module__.startswith(("numpy", "mcomp.")):
        source = source_of(variable.data)
    elif is_instance(variable.data, "astropy.utils.masked", "Masked"):
        source = source_of(_extras.to_numpy(variable.data))
    else:
        raise TypeError(
            f"the xarray variable holds a {type(variable.data).__name__}, which might carry more "
            "than its elements: convert it with as_numpy()"
        )
    source.dims = variable.dims
    source.attrs = variable.attrs
    return source


def _complete_dims(names: Sequence[Any] | None, shape: tuple[int, ...]) -> tuple[str, ...] | None:
    """Return a file's dimension names, or None unless every axis has one."""
    if names and len(names) == len(shape) and all(names):
        return tuple(names)
    return None


def _has_filters(settings: Mapping[str, Any]) -> bool:
    """Return False if netCDF4's settings of a variable show that its chunks are stored verbatim."""
    filters = "zlib", "szip", "zstd", "bzip2", "blosc", "shuffle", "fletcher32"
    return any(settings.get(name, True) for name in filters)
