"""Turning a stored dataset into an `xarray.Dataset`, for `attach` and for `xarray.open_dataset`.

pyproject.toml registers `Backend` with xarray under the name "mcomp".
"""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import xarray as xr
from numpy.typing import NDArray
from xarray.backends import BackendArray, BackendEntrypoint
from xarray.core import indexing

from mcomp import _named_bytes, _pickles
from mcomp._cluster import Cluster, default_cluster
from mcomp._libraries import xarray_internals
from mcomp._snapshots import Snapshot
from mcomp._storage._storage import Storage, check_dims
from mcomp._storage._variable import Form, Objects
from mcomp.xarray import _encoding, _stored

_MAX_UNCHUNKED_TIMES = 1 << 20
"""Up to this many times or strings, `attach` doesn't put a variable into Dask by itself."""

Lengths = tuple[int, ...]
"""The length of each chunk along one dimension."""


class Backend(BackendEntrypoint):
    """Opens a dataset that `mcomp.xarray.put` has stored."""

    description = "Open a dataset in the memory of an mcomp cluster"
    open_dataset_parameters = ("filename_or_obj", "drop_variables", "cluster")

    def open_dataset(
        self,
        filename_or_obj: Any,
        *,
        drop_variables: str | Iterable[str] | None = None,
        cluster: Cluster | Snapshot | None = None,
        **options: Any,
    ) -> xr.Dataset:
        """Open the dataset with this name. xarray then loads the indexes, and applies `chunks`."""
        if options:
            raise TypeError(
                f"the engine 'mcomp' takes no {', '.join(options)}, because it returns a dataset "
                "as it was put: pass decoding options when you open the original file, or to "
                "xarray.decode_cf()"
            )
        xarray_internals.allow_names_without_files()
        opened = _Opened(cluster, os.fspath(filename_or_obj))
        variables = {}
        for key, own in opened.stored.variables.items():
            data = opened.lazy_data(key)
            variables[key] = _ChangingVariable(own.dims, data, own.attrs, opened.encoding(key))
        if importlib.util.find_spec("dask") is not None:
            lengths = opened.common_chunks("auto")
            for variable in variables.values():
                preferred = {dim: lengths[dim] for dim in variable.dims if dim in lengths}
                variable.encoding["preferred_chunks"] = preferred
        return opened.dataset(variables).drop_vars(drop_variables or (), errors="ignore")


def attach(cluster: Cluster | Snapshot | None, name: str, chunks: Any) -> xr.Dataset:
    """Implement `mcomp.xarray.attach`."""
    from mcomp import _dask

    opened = _Opened(cluster, name)
    lengths = opened.common_chunks(chunks)
    variables = {}
    for key, array in opened.arrays.items():
        own = opened.stored.variables[key]
        # `to_netcdf` fits the units of times and the width of strings to the values, unless they
        # are in Dask. It then rejects encodings that would have worked for the original dataset.
        is_fitted = (
            own.form.value_dtype.kind in "mMOSU" and array.whole.size <= _MAX_UNCHUNKED_TIMES
        )
        data: Any
        if own.is_coordinate:
            data = own.form.decode(array[...])
        elif is_fitted and (chunks == "auto" or array.ndim == 0):
            data = indexing.CopyOnWriteArray(opened.lazy_data(key))
        else:
            own_lengths = tuple(lengths[dim] for dim in own.dims)
            data = _dask.to_dask(array, own_lengths, copy=True, check=opened.check_for(key))
            if isinstance(own.form, Objects):
                data = data.map_blocks(own.form.decode, meta=np.empty((0,) * data.ndim, object))
        variables[key] = xr.Variable(own.dims, data, own.attrs, opened.encoding(key))
    return opened.dataset(variables)


class _Opened:
    """A stored dataset with the length that it had when we opened it."""

    def __init__(self, cluster: Cluster | Snapshot | None, name: str) -> None:
        _named_bytes.check_name(name)
        if isinstance(cluster, Snapshot):
            self.stored = _stored.open_saved(cluster, name)
        else:
            self.stored = _stored.open_live((cluster or default_cluster)._core, name, "r")
        self.arrays, self._changed = self.stored.freeze()

    def encoding(self, key: str) -> dict[str, Any]:
        encoding = _encoding.from_manifest(self.stored.variables[key].encoding)
        if key in self._changed:
            return _encoding.unpacked(encoding, self.arrays[key].dtype)
        return encoding

    def check_for(self, key: str) -> Callable[[Storage, NDArray[Any]], None] | None:
        """Return the check for each read of a variable whose `encoding` could wrap new numbers."""
        own = self.stored.variables[key]
        is_packed = own.changed_flag is not None and key not in self._changed
        # The arrays of a snapshot are of a subclass, and never change.
        if is_packed and own.form.value_dtype.kind in "iuf" and type(own.array) is Storage:
            return partial(_encoding.check_still_fit, self.encoding(key))
        return None

    def lazy_data(self, key: str) -> Any:
        reader = _Reader(self.arrays[key], self.stored.variables[key].form, self.check_for(key))
        return indexing.LazilyIndexedArray(reader)

    def dataset(self, variables: Mapping[str, xr.Variable]) -> xr.Dataset:
        coordinates = [key for key, own in self.stored.variables.items() if own.is_coordinate]
        dataset = xr.Dataset(variables, attrs=self.stored.attrs).set_coords(coordinates)
        dataset.encoding = dict(self.stored.encoding)
        return dataset

    def common_chunks(self, chunks: Any) -> dict[Any, Lengths]:
        """Choose the chunks of each dimension, as the largest variable that has it would."""
        from mcomp import _dask

        variables = self.stored.variables
        dims = {dim for own in variables.values() for dim in own.dims}
        if isinstance(chunks, Mapping):
            check_dims(chunks, dims)
            wanted = {dim: chunks.get(dim, -1) for dim in dims}
        else:
            wanted = dict.fromkeys(dims, chunks)
        lengths: dict[Any, Lengths] = {}
        for key in sorted(variables, key=lambda key: -self.arrays[key].whole.nbytes):
            array = self.arrays[key]
            own_dims = variables[key].dims
            if all(dim in lengths for dim in own_dims):
                continue
            asked = tuple(lengths.get(dim, wanted[dim]) for dim in own_dims)
            chosen = _dask.chunk_lengths(array, asked)
            for dim, of_dim in zip(own_dims, chosen, strict=True):
                lengths.setdefault(dim, of_dim)
        return lengths


class _ChangingVariable(xr.Variable):
    """A variable that gets new Dask keys whenever it is chunked.

    `open_dataset` derives the keys from the name of the dataset, and offers a backend no hook to
    change that. Dask would then take two opens for the same data, whatever was written in between.
    """

    __slots__ = ()

    def chunk(self, *arguments: Any, **options: Any) -> Any:
        for_dask = options.get("from_array_kwargs") or {}
        if for_dask.get("name"):
            options["from_array_kwargs"] = {**for_dask, "name": f"mcomp-{os.urandom(16).hex()}"}
        return self.to_base_variable().chunk(*arguments, **options)

    def __reduce__(self) -> tuple[Any, ...]:
        # A dataset that has been loaded must be readable without mcomp.
        data = xarray_internals.wrapped_data(self)
        return xr.Variable, (self.dims, data, self.attrs, self.encoding, True)


@dataclass(eq=False)
class _Reader(BackendArray):
    """Reads just the elements of an array that xarray selects."""

    array: Storage
    form: Form
    check: Callable[[Storage, NDArray[Any]], None] | None = None

    @property
    def shape(self) -> tuple[int, ...]:
        return self.array.shape

    @property
    def dtype(self) -> np.dtype[Any]:
        return self.form.value_dtype

    def __getitem__(self, key: indexing.ExplicitIndexer) -> NDArray[Any]:
        # xarray's lazy wrappers only pass vectorized indexers without slices, which mean the same
        # as in NumPy.
        if isinstance(key, indexing.OuterIndexer):
            elements = self._read_outer(key.tuple)
        else:
            elements = self.array[*key.tuple, ...]
        if self.check is not None:
            self.check(self.array, elements)
        return self.form.decode(elements)

    def _read_outer(self, parts: tuple[Any, ...]) -> NDArray[Any]:
        """Read all combinations of the positions, as `numpy.ix_` would select them."""
        integer_axes = tuple(axis for axis, part in enumerate(parts) if isinstance(part, int))
        index = list(parts)
        for axis in integer_axes:
            position = range(self.shape[axis])[parts[axis]]
            index[axis] = slice(position, position + 1)
        # NumPy only leaves the axes of index arrays in place if there is no slice between them.
        array_axes = [axis for axis, part in enumerate(parts) if isinstance(part, np.ndarray)]
        if len(array_axes) > 1:
            axes = range(array_axes[0], array_axes[-1] + 1)
            positions = [np.arange(self.shape[axis])[index[axis]] for axis in axes]
            index[axes.start : axes.stop] = np.ix_(*positions)
        return self.array[*index, ...].squeeze(integer_axes)

    def __dask_tokenize__(self) -> object:
        return _pickles.new_token()
