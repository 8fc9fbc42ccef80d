"""`Source`, the one form in which the write path knows a value, and the conversion to it.

The arrays of h5py, zarr, netCDF4, Dask and xarray, and our own, can be larger than this process's
memory, so we only describe them. A Dask array is later computed chunk by chunk. The others are read
in *slabs*: rectangular regions made of whole chunks of the source's file, so that each chunk is
decompressed only once. Any other value becomes an ndarray at once.

We never import these packages to recognize their types. If the program hasn't imported a package,
no value can be one of its arrays.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.lib.format import drop_metadata
from numpy.typing import NDArray

from mcomp._casts import _lossless, _masks_and_units
from mcomp._errors import make
from mcomp._libraries import dask_internals, h5py_internals, xarray_internals
from mcomp._named_bytes import is_instance
from mcomp._storage import _transfer
from mcomp._storage._storage import Storage, Stored
from mcomp._storage._variable import FILL_KEYS
from mcomp._storage._view import View
from mcomp._write import _meaning

_MAX_CHUNKS = 1024
"""The most chunks in a slab. HDF5 and zarr need several KiB of memory for each chunk of a read."""

_TYPES = (
    ("h5py", "Dataset"),
    ("zarr", "Array"),
    ("netCDF4", "Variable"),
    ("dask.array", "Array"),
    ("xarray", "DataArray"),
    ("xarray", "Variable"),
)

Box = tuple[slice, ...]
"""The position of a slab or chunk within its source, as one slice for each axis."""


@dataclass
class Source:
    """An array of any of the supported packages, behind one interface."""

    data: Any
    """An ndarray, a Dask array, or anything else that we can index with a `Box`."""

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    """As in Dask, an unknown length is NaN. Only accumulations accept that."""

    chunks: Sequence[int] | None = None
    """The shape of the units in which the elements are stored, or None if they are contiguous."""

    is_compressed: bool = True
    """Whether reading part of a chunk might cost as much as reading all of it."""

    is_seekable: bool = False
    """Whether slabs of any shape are cheap to read, as from memory, but not from a file."""

    order: str = "C"
    dims: tuple[str, ...] | None = None
    attrs: Mapping[str, Any] = field(default_factory=dict)
    """Of a file's attributes, we only keep those that `_meaning` knows."""

    encoding: Collection[str] = ()
    """The attributes that the file's reader applies, which no longer describe the elements."""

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
            return xarray_internals.innermost_data(data)
        return data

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

    def can_stream_to(self, view: View) -> bool:
        """Return whether assigning slab by slab has the same result as assigning all at once."""
        if self.shape and not view.shape:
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

    def inputs(self) -> list[Storage | None]:
        """Return the shared arrays that we read piece by piece. None stands for unknown ones."""
        if self.is_dask:
            from mcomp import _dask

            return _dask.arrays_in(self.data)
        return [self.base] if isinstance(self.base, Storage) else []

    def check_shape_is_known(self) -> None:
        """Raise unless Dask knows the lengths of our chunks."""
        if any(map(math.isnan, self.shape)):
            text = f"the Dask array has the unknown shape {self.shape}"
            raise make("usage", f"{text}: call compute_chunk_sizes() first")

    def load(self) -> NDArray[Any]:
        """Read all elements at once. The result can be a masked array."""
        if self.is_in_memory and self.data.shape == self.shape:
            return self.data
        self.check_shape_is_known()
        return self.read((slice(None),) * len(self.shape))

    def read(self, box: Box) -> NDArray[Any]:
        """Read one slab."""
        shape = tuple(len(range(own)[part]) for own, part in zip(self.shape, box, strict=True))
        # An HDF5 element can itself be an array. Its axes are part of our shape, but h5py does not
        # accept an index for them.
        part = self.data[box[: self.data.ndim]]
        values = np.asanyarray(part.compute() if self.is_dask else part)
        if values.shape != shape:
            raise ValueError(
                f"the source returned shape {values.shape}, but declares {shape}: don't resize it "
                "while it is copied, or correct its Dask chunks"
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


def _check_dtype(chunk: Any, declared: np.dtype[Any]) -> NDArray[Any]:
    """Cast a Dask chunk to the dtype that its array declares, unless that would truncate it.

    Dask doesn't check such declarations. We accept the rounding of floats, because Dask often
    declares float32 for a result in float64.
    """
    values = np.asanyarray(_masks_and_units.to_numpy(chunk))
    if values is np.ma.masked or values.dtype == declared or declared.kind in "OT":
        return values
    try:
        if not np.ma.isMaskedArray(values):
            return _lossless.cast(values, declared)
        # The placeholders of masked elements need not fit.
        data = _lossless.cast(np.ma.filled(values, np.zeros(1, values.dtype)[0]), declared)
        return np.ma.array(data, mask=np.ma.getmask(values))
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(
            f"a Dask chunk has dtype {values.dtype}, but its array declares {declared}: "
            "correct the array's dtype"
        ) from error


def is_source(value: Any) -> bool:
    """Return whether a value is an array that we can read in pieces, or a `Source`."""
    # Every assignment passes through here, so the usual values skip the search.
    if isinstance(value, (np.ndarray, np.generic, int, float, list)):
        return False
    if isinstance(value, (Source, Stored)) or h5py_internals.is_view(value):
        return True
    return any(is_instance(value, *kind) for kind in _TYPES)


def is_xarray(value: Any) -> bool:
    """Return whether a value is a `DataArray` or a `Variable`."""
    return is_instance(value, "xarray", "DataArray") or is_instance(value, "xarray", "Variable")


def is_hdf5_text(value: Any) -> bool:
    """Return whether a value is a data set of strings, which h5py reads as bytes by default."""
    if not is_instance(value, "h5py", "Dataset"):
        return False
    return sys.modules["h5py"].check_string_dtype(value.dtype) is not None


def is_lazy(value: Any) -> bool:
    """Return whether a value is a Dask collection, or an array of xarray that contains one."""
    # Every accumulation passes through here, so the usual values skip the search.
    if isinstance(value, (np.ndarray, int, float, slice)):
        return False
    return hasattr(type(value), "__dask_graph__") and value.__dask_graph__() is not None


def source_of(value: Any, to_ndarray: Callable[[Any], NDArray[Any]] = np.asanyarray) -> Source:
    """Convert any value to a source.

    `to_ndarray` handles the values whose elements depend on their destination, such as a list, a
    table, or an array with a mask.
    """
    if not is_source(value):
        array = value if _transfer.is_plain(value) else to_ndarray(with_loaded_items(value))
        order = _transfer.order_of(array)
        return Source(array, array.dtype, array.shape, is_seekable=True, order=order)
    if isinstance(value, Source):
        return value
    if isinstance(value, Stored):
        return of_storage(value._storage.frozen())
    if is_instance(value, "xarray", "DataArray"):
        return _of_xarray(value.variable)
    if is_instance(value, "xarray", "Variable"):
        return _of_xarray(value)
    if is_instance(value, "netCDF4", "Variable"):
        return _of_netcdf(value)
    if is_instance(value, "h5py", "Dataset"):
        return _of_hdf5(value, value)
    if h5py_internals.is_view(value):
        view = h5py_internals.View(value)
        return _of_hdf5(view.dataset, view)
    if is_instance(value, "zarr", "Array"):
        return _of_zarr(value)
    meta = dask_internals.meta_of(value)
    _masks_and_units.refuse_units(meta)
    checked = value.map_blocks(_check_dtype, value.dtype, dtype=value.dtype, meta=meta)
    shape = tuple(length if math.isnan(length) else int(length) for length in value.shape)
    return Source(checked, value.dtype, shape)


def of_storage(array: Storage) -> Source:
    """Describe a shared array that is `frozen`, or an array in a snapshot."""
    source = Source(array, array.dtype, array.shape, dims=array.dims, attrs=array.attrs)
    return replace(source, is_seekable=type(array) is Storage, order=array.order)


def with_loaded_items(value: Any) -> Any:
    """Load the sources at any depth of a sequence."""
    if is_source(value):
        return source_of(value).load()
    if is_lazy(value) and hasattr(type(value), "to_dask_array"):
        # The columns of a Dask DataFrame can have several dtypes, and nulls.
        return value.compute()
    return _masks_and_units.map_objects(value, with_loaded_items)


def check_meaning(target: str, dtype: np.dtype[Any], attrs: Mapping[str, Any], value: Any) -> None:
    """Apply `_meaning.check` to a source, or to the sources at any depth of a sequence."""
    if not is_source(value):
        _masks_and_units.map_objects(value, partial(check_meaning, target, dtype, attrs))
    elif has_attrs(value):
        _meaning.check(target, dtype, attrs, source_of(value))


def has_attrs(value: Any) -> bool:
    """Return whether a source can say what its numbers mean. Dask's are plain, like NumPy's."""
    return not is_instance(value, "dask.array", "Array")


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
    attrs = _meaning.select(dataset.attrs, dataset.dtype.base, _meaning.KEYS)
    attrs = _meaning.after_cast(attrs, dataset.dtype.base, dtype)
    return Source(view, dtype, shape, dataset.chunks, is_compressed, dims=dims, attrs=attrs)


def _of_zarr(array: Any) -> Source:
    # Format 2 of zarr has no dimension names, so xarray keeps them in an attribute.
    names = getattr(getattr(array, "metadata", None), "dimension_names", None)
    dims = _complete_dims(names or array.attrs.get("_ARRAY_DIMENSIONS"), array.shape)
    attrs = _meaning.select(xarray_internals.attrs_of_zarr(array), array.dtype, _meaning.KEYS)
    return Source(array, array.dtype, array.shape, array.chunks, dims=dims, attrs=attrs)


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
    source.encoding = _meaning.PACKING_KEYS if variable.scale else ()
    source.attrs = _attrs_of_netcdf(variable, dtype)
    chunks = variable.chunking()
    if chunks not in (None, "contiguous"):
        source.chunks = chunks[: len(shape)]
        source.is_compressed = _has_filters(variable.filters())
    return source


def _attrs_of_netcdf(variable: Any, dtype: np.dtype[Any]) -> dict[str, Any]:
    """Return the attributes that netCDF4 doesn't apply. By default, it masks and unpacks."""
    keys = [key for key in variable.ncattrs() if key in _meaning.KEYS]
    attrs = _meaning.select({key: variable.getncattr(key) for key in keys}, dtype, keys)
    packing = {}
    if variable.scale:
        packing = {key: attrs.pop(key) for key in _meaning.PACKING_KEYS if key in attrs}
    for key in FILL_KEYS:
        if variable.mask:
            attrs.pop(key, None)
        elif packing and key in attrs:
            # Without a mask, netCDF4 unpacks a fill value like any other element.
            fill = np.array(attrs[key], ndmin=1).astype(variable.dtype)
            if packing.get("_Unsigned") in ("true", "True"):
                fill = fill.view(fill.dtype.str.replace("i", "u"))
            unpacked = fill * packing.get("scale_factor", 1) + packing.get("add_offset", 0)
            attrs[key] = unpacked.squeeze()[()]
    return attrs


def _of_xarray(variable: Any) -> Source:
    _masks_and_units.refuse_units(xarray_internals.wrapped_data(variable))
    if variable.chunks is None and not xarray_internals.is_in_memory(variable):
        source = Source(variable, variable.dtype, variable.shape)
        preferred = variable.encoding.get("preferred_chunks")
        if preferred and all(isinstance(length, int) for length in preferred.values()):
            source.chunks = [preferred.get(dim, 1) for dim in variable.dims]
            source.is_compressed = _has_filters(variable.encoding)
    elif is_source(variable.data) or type(variable.data).__module__.startswith(("numpy", "mcomp.")):
        source = source_of(variable.data)
    elif is_instance(variable.data, "astropy.utils.masked", "Masked"):
        source = source_of(_masks_and_units.to_numpy(variable.data))
    else:
        raise TypeError(
            f"the xarray variable holds a {type(variable.data).__name__}, which might carry more "
            "than its elements: convert it with as_numpy()"
        )
    source.dims = variable.dims
    source.attrs = variable.attrs
    source.encoding = variable.encoding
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
