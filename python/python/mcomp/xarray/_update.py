"""`write` and `append`, which change a stored dataset.

Both take the same steps. We match the given variables with the stored ones, compare those that we
won't write, convert the others, and only then write. Small values are loaded and sent in one batch.
Large ones that are in a file or in Dask are copied piece by piece, and so are checked only then.
"""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np
import xarray as xr
from numpy.typing import NDArray

from mcomp import _core, _keys
from mcomp._casts import _lossless, _masks_and_units
from mcomp._errors import make
from mcomp._storage import _transfer
from mcomp._storage._storage import Storage, check_dims
from mcomp._write import _checks, _executor, _growth, _sources
from mcomp._write._sources import Source
from mcomp._write._write import Copy, Write, naming
from mcomp.xarray import _stored
from mcomp.xarray._stored import StoredDataset, StoredVariable

_MAX_LOADED = 64 << 20
"""Up to this total size, we load the variables that are in a file or in Dask into this process."""

Region = dict[str, slice]
"""A range of positions for some dimensions. Each slice has a start and a stop, and no step."""


def write(core: _core.Cluster, name: str, dataset: xr.Dataset, region: Any) -> None:
    """Implement `mcomp.xarray.write`."""
    stored = _stored.open_for_writing(core, name)
    given = _match(stored, dataset)
    arrays, _ = stored.freeze()
    sizes = _sizes(stored, arrays)
    region = _resolve_region(stored, arrays, given, sizes, region)
    _check_sizes(name, given, {**sizes, **{dim: at.stop - at.start for dim, at in region.items()}})

    # The writers of all other regions share a variable that has none of these dimensions. Other
    # regions of a growing dimension might only appear later.
    cut_dims = {
        dim for dim, at in region.items() if at != slice(0, sizes[dim]) or dim == stored.growing_dim
    }
    shared = {key for key in given if cut_dims and cut_dims.isdisjoint(stored.variables[key].dims)}
    compared = {key: given[key] for key in given if key in shared or key in dataset.coords}
    # A template has gaps in such coordinates as the bounds of the time axis.
    fillable = {key for key in compared if key not in shared and key not in sizes}
    to_fill = _check_equal(stored, arrays, compared, region, fillable)

    keys = [key for key in given if key not in compared or key in to_fill]
    copies = _prepare([_copy_to(stored, arrays, key, region, given[key]) for key in keys])
    stored.before_write(keys)
    _executor.run(copies)


def _copy_to(
    stored: StoredDataset, arrays: Mapping[str, Storage], key: str, region: Region, source: Source
) -> Copy:
    own = stored.variables[key]
    view = arrays[key].whole.select(tuple(region.get(dim, slice(None)) for dim in own.dims))
    return Copy(Write(arrays[key], view, casting="exact", form=own.form), source)


def append(
    core: _core.Cluster, name: str, dataset: xr.Dataset, once: Any, check_values: bool
) -> slice:
    """Implement `mcomp.xarray.append`. The protocol is in client/src/array/growth.rs."""
    stored = _stored.open_for_writing(core, name)
    dim = stored.growing_dim
    if dim is None:
        raise make("usage", f"{name!r} has a fixed size: put() it with maxshape=")
    given = _match(stored, dataset)
    growing = [key for key, variable in stored.variables.items() if dim in variable.dims]
    if missing := [key for key in growing if key not in given]:
        raise make(
            "usage",
            f"the variables {missing} are missing, but {name!r} only grows as a whole: add them, "
            "for example filled with NaN",
        )
    count = given[growing[0]].shape[0]
    arrays = {key: variable.array for key, variable in stored.variables.items()}
    _check_sizes(name, given, {**_sizes(stored, arrays), dim: count})
    _check_equal(stored, arrays, {key: given[key] for key in given if key not in growing}, {})

    copies = []
    for key in growing:
        copies.append(Copy(_growth.new_rows(arrays[key], stored.variables[key].form), given[key]))
    with ExitStack() as cleanup:
        copies = _executor.staged(_prepare(copies), cleanup)
        contents = _checksums(copies) if _keys.is_key(once) else None
        if count > 0:
            stored.before_write(growing)
        return _growth.grow(stored, copies, count, once, contents, check_values=check_values)


def _match(stored: StoredDataset, dataset: xr.Dataset) -> dict[str, Source]:
    """Return the given variables, with the dimensions of the stored ones in their order."""
    given = {}
    for key, variable in dataset.variables.items():
        if not isinstance(key, str) or key not in stored.variables:
            raise make(
                "usage",
                f"{stored.name!r} has no variable {key!r}, only {list(stored.variables)}: remove "
                "it with drop_vars(), or put() a dataset that has it",
            )
        own = stored.variables[key]
        _checks.check_attrs(own.array.name, own.form.dtype, own.attrs, variable)
        source = _source_of(own, variable)
        source.check_shape_is_known()
        if variable.dims != own.dims:
            # `isel(time=3)` leaves a scalar coordinate in place of the dimension.
            scalars = [dim for dim in own.dims if dim in dataset.coords and not dataset[dim].ndim]
            dims = [*map(str, variable.dims), *scalars]
            if sorted(own.dims) != sorted(set(dims)) or len(dims) != len(own.dims):
                raise make(
                    "usage",
                    f"{own.array.name!r} has the dimensions {own.dims}, not {variable.dims}: "
                    "rename() them, or add the missing ones with expand_dims()",
                )
            source = source.arranged([None if d in scalars else dims.index(d) for d in own.dims])
        given[key] = replace(source, dims=own.dims)
    return given


def _sizes(stored: StoredDataset, arrays: Mapping[str, Storage]) -> dict[str, int]:
    """Return the length of each dimension. For an array that can grow, that is its limit."""
    sizes: dict[str, int] = {}
    for key, variable in stored.variables.items():
        sizes.update(zip(variable.dims, arrays[key].maximal.shape, strict=True))
    return sizes


def _check_sizes(name: str, given: Mapping[str, Source], sizes: Mapping[str, int]) -> None:
    for key, source in given.items():
        for dim, size in zip(source.dims or (), source.shape, strict=True):
            if size != sizes[dim]:
                raise make(
                    "usage",
                    f"{key!r} has {size} elements along {dim!r}, but its place in {name!r} has "
                    f"{sizes[dim]}: select as many, or write() with a region, such as 'auto'",
                )


def _resolve_region(
    stored: StoredDataset,
    arrays: Mapping[str, Storage],
    given: Mapping[str, Source],
    sizes: Mapping[str, int],
    region: Any,
) -> Region:
    dims = {dim for key in given for dim in stored.variables[key].dims}
    if isinstance(region, str) and region == "auto":
        region = dict.fromkeys(dims, "auto")
    if not isinstance(region, Mapping):
        raise TypeError(f"invalid region {region!r}: pass 'auto', or a dict of slices by dimension")
    check_dims(region, dims)
    resolved = {}
    for dim, part in region.items():
        if isinstance(part, str) and part == "auto":
            part = slice(None)
            if dim in given and given[dim].dims == (dim,):
                part = _locate(stored.variables[dim], arrays[dim], given[dim])
        if not isinstance(part, slice) or part.step not in (None, 1):
            raise TypeError(
                f"invalid region {part!r} for {dim!r}: pass 'auto', or a slice without a step"
            )
        start, stop, _ = part.indices(sizes[dim])
        if start == sizes[dim] and (part.stop or 0) > start:
            raise make(
                "usage",
                f"the region {part} lies beyond the end of {dim!r}, which has the length {start}: "
                "append() new steps",
            )
        resolved[dim] = slice(start, max(start, stop))
    return resolved


def _locate(own: StoredVariable, array: Storage, wanted: Source) -> slice:
    """Find the one place at which a stored coordinate has these labels, in this order."""
    with naming(own.array.name):
        labels = own.form.encode(wanted.load())
    if labels.size == 0:
        return slice(0, 0)
    known = array[...]
    are_close = _checks.matcher(known, wanted.dtype)
    places = []
    for start in np.flatnonzero(are_close(known, labels[0])).tolist():
        part = known[start : start + labels.size]
        if part.size == labels.size and are_close(part, labels).all():
            places.append(slice(start, start + labels.size))
    if len(places) == 1:
        return places[0]
    unequal = np.flatnonzero(~np.isin(labels, known))
    unknown = next((at for at in unequal if not are_close(known, labels[at]).any()), None)
    if places:
        problem = "has these labels more than once: pass a slice as the region"
    elif unknown is not None:
        problem = (
            f"has no label {own.form.decode(labels[[unknown]])[0]}: give the values "
            "the stored labels, or append() them if they are new steps"
        )
    else:
        problem = (
            "has these labels, but in another order or with others between them: sort the values "
            "like the stored ones, or write them one by one"
        )
    raise make("usage", f"the coordinate {array.name!r} {problem}")


def _check_equal(
    stored: StoredDataset,
    arrays: Mapping[str, Storage],
    given: Mapping[str, Source],
    region: Region,
    fillable: Collection[str] = (),
) -> set[str]:
    """Raise unless the stored variables already have these values in the region.

    In `fillable` variables, stored values can also be missing. Returns those in which some are.
    """
    items: list[_core._BatchItem] = []
    found = {}
    copies = [_copy_to(stored, arrays, key, region, given[key]) for key in given]
    loaded = {}
    for key, (write, source) in zip(given, _executor.loaded(copies), strict=True):
        loaded[key] = source.data
        found[key] = np.zeros(write.view.shape, write.view.dtype)
        items.append(("read_strided", write.target.handle, write.view.selection(), found[key]))
    _executor.run_batch(stored.handle, items)
    with_gaps = set()
    # If a coordinate differs, that is probably why other variables do.
    for key in sorted(loaded, key=lambda key: not stored.variables[key].is_coordinate):
        own = stored.variables[key]
        if key in fillable and (is_gap := own.form.is_missing(found[key])).any():
            found[key][is_gap] = loaded[key][is_gap]
            with_gaps.add(key)
        if own.dims == (key,):
            remedy = "sort, select or interpolate the values so that it agrees"
        elif own.is_coordinate or key in fillable:
            remedy = "to overwrite it, pass it to write() as a data variable, with reset_coords()"
        else:
            remedy = "remove it with drop_vars(), and write() it in a call of its own"
        rounded_to = given[key].dtype if own.is_coordinate else None
        _checks.check_same(arrays[key], found[key], loaded[key], remedy, rounded_to)
    return with_gaps


def _source_of(own: StoredVariable, variable: xr.Variable) -> Source:
    with naming(own.array.name):
        # pandas has dtypes of its own, as for the strings of an index, or integers with gaps.
        if isinstance(variable, xr.IndexVariable) or not isinstance(variable.dtype, np.dtype):
            return _sources.source_of(np.asanyarray(_masks_and_units.to_numpy(variable.data)))
        return _sources.source_of(variable)


def _prepare(copies: list[Copy]) -> list[Copy]:
    """Load and convert what we can, so that a refused value changes nothing."""
    is_lazy = [not _executor.is_loaded(source) for _, source in copies]
    if sum(source.nbytes for _, source in itertools.compress(copies, is_lazy)) <= _MAX_LOADED:
        return _executor.loaded(copies)
    for write, source in itertools.compress(copies, is_lazy):
        if write.form is not None and source.nbytes > 0:
            with naming(write.target.name):
                _lossless.check_kinds(source.dtype, write.form.value_dtype)
    pairs = zip(copies, is_lazy, strict=True)
    return [copy if stays else _executor.loaded([copy])[0] for copy, stays in pairs]


def _checksums(copies: list[Copy]) -> NDArray[np.uint8]:
    """Identify the elements of staged sources by the CRC-32 of each, wherever they are."""
    checksums = []
    for _, source in copies:
        if source.is_in_memory:
            elements = np.ascontiguousarray(source.data)
            checksums.append(zlib.crc32(_transfer.bytes_of(elements).data))
        else:
            checksums.append(source.data.handle.checksum(0, source.nbytes))
    return _transfer.bytes_of(np.array(checksums, "<u4"))
