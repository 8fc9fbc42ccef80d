"""`write` and `append`, which change a stored dataset.

Both take the same steps. We match the given variables with the stored ones, compare those that we
won't write, convert the others, and only then write. Small values are loaded and sent in one batch.
Large ones that are in a file or in Dask are copied piece by piece, and so are checked only then.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import xarray as xr
from numpy.typing import NDArray

from mcomp import _array, _core, _values
from mcomp._array import Array, _exact, _extras, _growth, _label, _sources, _transfer, _variable
from mcomp._array._sources import Source
from mcomp._errors import make
from mcomp._jobs import _once
from mcomp.xarray import _stored
from mcomp.xarray._stored import StoredDataset, StoredVariable
from mcomp.xarray._target import Target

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

    targets = {}
    for key in given:
        if key not in compared or key in to_fill:
            own = stored.variables[key]
            corner = tuple(region[dim].start if dim in region else 0 for dim in own.dims)
            targets[key] = Target(arrays[key], own.form, corner)
    with ExitStack() as cleanup:
        sources = _prepare(stored, {key: given[key] for key in targets})
        # As in NumPy, the result must be as if the values had been copied first.
        if _might_read(sources, [target.array for target in targets.values()]):
            sources = _stage(core, stored, sources, cleanup)
        stored.before_write(targets)
        _store(core, sources, targets, name, is_visible=True)


def append(core: _core.Cluster, name: str, dataset: xr.Dataset, once: Any) -> slice:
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

    with ExitStack() as cleanup:
        # Computing under the lock could deadlock, because all of Dask's threads might be running
        # tasks that wait for the same lock.
        sources = _prepare(stored, {key: given[key] for key in growing})
        sources = _stage(core, stored, sources, cleanup)
        append_key = None
        if _once.is_key(once):
            keys, native_key = _once.resolve(stored.handle, stored.layout, once)
            append_key = keys.append_key(native_key, count, _checksums(sources))
        reservation = _growth.new_rows(
            stored.handle, stored.layout, name, count, is_total=False, key=append_key
        )
        with _once.naming(once), reservation as rows:
            if count > 0 and not rows.is_repeated:
                stored.before_write(growing)
                _store_rows(stored, sources, rows)
    return slice(*rows.rows)


def _store_rows(stored: StoredDataset, sources: Mapping[str, Source], rows: _core.Append) -> None:
    """Write the new rows of all variables, with the fencing token of the append's lock."""
    targets = {}
    for key, source in sources.items():
        array = stored.variables[key].rows(*rows.rows)
        # A batch supplies the token itself, and a new handle would cost an extra request.
        if not _fits_batch(source):
            array._handle = rows.handle.open(array._allocation)
        targets[key] = Target.whole(array, stored.variables[key].form)
    _store(rows.handle, sources, targets, stored.name, is_visible=False)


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
        _variable.check_meaning(own.array.name, own.form.dtype, own.attrs, variable)
        source = _source_of(own, variable)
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


def _sizes(stored: StoredDataset, arrays: Mapping[str, Array]) -> dict[str, int]:
    """Return the length of each dimension. For an array that can grow, that is its limit."""
    sizes: dict[str, int] = {}
    for key, variable in stored.variables.items():
        sizes.update(zip(variable.dims, arrays[key].maxshape, strict=True))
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
    arrays: Mapping[str, Array],
    given: Mapping[str, Source],
    sizes: Mapping[str, int],
    region: Any,
) -> Region:
    dims = {dim for key in given for dim in stored.variables[key].dims}
    if isinstance(region, str) and region == "auto":
        region = dict.fromkeys(dims, "auto")
    if not isinstance(region, Mapping):
        raise TypeError(f"invalid region {region!r}: pass 'auto', or a dict of slices by dimension")
    _array.check_dims(region, dims)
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


def _locate(own: StoredVariable, array: Array, wanted: Source) -> slice:
    """Find the one place at which a stored coordinate has these labels, in this order."""
    with _naming(own):
        labels = own.form.encode(wanted.load())
    if labels.size == 0:
        return slice(0, 0)
    known = array.read()
    places = []
    for start in np.flatnonzero(known == labels[0]).tolist():
        if np.array_equal(known[start : start + labels.size], labels):
            places.append(slice(start, start + labels.size))
    if len(places) == 1:
        return places[0]
    is_unknown = ~np.isin(labels, known)
    if places:
        problem = "has these labels more than once: pass a slice as the region"
    elif is_unknown.any():
        problem = (
            f"has no label {own.form.decode(labels[is_unknown])[0]}: give the values "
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
    arrays: Mapping[str, Array],
    given: Mapping[str, Source],
    region: Region,
    fillable: Collection[str] = (),
) -> set[str]:
    """Raise unless the stored variables already have these values in the region.

    In `fillable` variables, stored values can also be missing. Returns those in which some are.
    """
    items: list[_core._BatchItem] = []
    found = {}
    for key in given:
        index = [region.get(dim, slice(None)) for dim in stored.variables[key].dims]
        view = arrays[key]._whole.select((*index, ...))
        found[key] = np.zeros(view.shape, view.dtype)
        items.append(("read_strided", arrays[key]._handle, view.selection(), found[key]))
    _stored.run_batch(stored.handle, items)
    loaded = _load(stored, given)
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
        _variable.check_same(own.array.name, own.form, found[key], loaded[key], remedy)
    return with_gaps


def _source_of(own: StoredVariable, variable: xr.Variable) -> Source:
    with _naming(own):
        # pandas has dtypes of its own, as for the strings of an index, or integers with gaps.
        if isinstance(variable, xr.IndexVariable) or not isinstance(variable.dtype, np.dtype):
            return _sources.source_of(np.asanyarray(_extras.to_numpy(variable.data)))
        return _sources.source_of(variable)


@contextmanager
def _naming(own: StoredVariable) -> Iterator[None]:
    try:
        yield
    except (TypeError, ValueError, OverflowError) as error:
        error.add_note(f"while converting the values for {own.array.name!r}")
        raise


def _load(stored: StoredDataset, sources: Mapping[str, Source]) -> dict[str, NDArray[Any]]:
    """Return the elements to store for each source. All Dask arrays are computed together."""
    lazy = {key: source.data for key, source in sources.items() if source.is_dask}
    computed = dict(zip(lazy, _sources.copy_all([], False, list(lazy.values())), strict=True))
    loaded = {}
    for key, source in sources.items():
        values = computed[key] if key in computed else source.load()
        with _naming(stored.variables[key]):
            _sources.check_chunk_shape(np.shape(values), source.shape)
            elements = stored.variables[key].form.encode(values)
        # A mapping might be of a variable that we overwrite.
        if _transfer.is_mapped(elements):
            elements = _transfer.copy_of(elements)
        loaded[key] = elements
    return loaded


def _prepare(stored: StoredDataset, given: Mapping[str, Source]) -> dict[str, Source]:
    """Convert what we can. A result for which `_is_loaded` holds has the elements to store."""
    sources = dict(given)
    large = {key: source for key, source in sources.items() if not _is_loaded(source)}
    if sum(source.nbytes for source in large.values()) <= _MAX_LOADED:
        large = {}
    for key, source in large.items():
        if source.nbytes > 0:
            with _naming(stored.variables[key]):
                _exact.check_kinds(source.dtype, stored.variables[key].form.value_dtype)
    small = {key: source for key, source in sources.items() if key not in large}
    for key, elements in _load(stored, small).items():
        sources[key] = _sources.source_of(elements)
    return sources


def _is_loaded(source: Source) -> bool:
    return source.is_in_memory and not isinstance(source.data, np.memmap)


def _might_read(sources: Mapping[str, Source], arrays: list[Array]) -> bool:
    """Return whether copying the sources piece by piece might read one of the arrays."""
    generations = {array._allocation.generation for array in arrays}

    def is_target(value: Any) -> bool | None:
        if not isinstance(value, Array):
            return None
        return type(value) is Array and value._allocation.generation in generations

    return any(is_target(each.base) or each.might_read(is_target) for each in sources.values())


def _stage(
    core: _core.Cluster, stored: StoredDataset, sources: Mapping[str, Source], cleanup: ExitStack
) -> dict[str, Source]:
    """Replace each source that is not in memory with its elements in a temporary array."""
    staged = dict(sources)
    drafts = cleanup.enter_context(_values.Drafts(core, replace=True))
    copies = []
    for key, source in sources.items():
        if not _is_loaded(source):
            own = stored.variables[key]
            layout = _label.new_layout(own.form.dtype, source.shape, "C")
            name = own.array.name
            draft = drafts.add(name, layout.allocation_size, [(_values.ARRAY, layout.label)])
            array = _array.open_draft(core, draft, name)
            copies.append(_sources.Copy(source, Target.whole(array, own.form), name))
            staged[key] = Source(array, array.dtype, array.shape, is_seekable=True)
    with _values.filling(stored.name):
        _sources.copy_all(copies, is_draft=True)
    return staged


def _checksums(sources: Mapping[str, Source]) -> NDArray[np.uint8]:
    """Identify the elements of staged sources by the CRC-32 of each, wherever they are."""
    checksums = []
    for source in sources.values():
        if _is_loaded(source):
            elements = np.ascontiguousarray(source.data)
            checksums.append(zlib.crc32(_transfer.bytes_of(elements).data))
        else:
            checksums.append(source.data._handle.checksum(0, source.nbytes))
    return _transfer.bytes_of(np.array(checksums, "<u4"))


def _fits_batch(source: Source) -> bool:
    return _is_loaded(source) and source.nbytes <= _transfer.SLAB_BYTES


def _store(
    client: _core.Cluster,
    sources: Mapping[str, Source],
    targets: Mapping[str, Target],
    name: str,
    *,
    is_visible: bool,
) -> None:
    """Copy the result of `_prepare` or `_stage`. The batch has the fencing token of `client`."""
    items: list[_core._BatchItem] = []
    copies = []
    for key, source in sources.items():
        target = targets[key]
        if _fits_batch(source):
            box = tuple(slice(0, length) for length in source.shape)
            view, elements = target.in_order(box, source.data)
            data = _transfer.native_data(elements)
            items.append(("write_strided", target.array._handle, view.selection(), data))
            continue
        if _is_loaded(source) or isinstance(source.data, Array):
            # These already hold the elements to store.
            target = replace(target, form=_variable.Form(target.form.dtype))
        copies.append(_sources.Copy(source, target, target.array.name))
    _stored.run_batch(client, items, is_visible)
    with _sources.writing_chunks(name) if is_visible else nullcontext():
        _sources.copy_all(copies, is_draft=not is_visible)
