"""`write` and `append`, which change a stored dataset.

Both take the same steps. We match the given variables with the stored ones, compare those that we
won't write, convert the others, and only then write. Small values are loaded and sent in one batch.
Large ones that are in a file or in Dask are copied piece by piece, and so are checked only then.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import xarray as xr
from numpy.typing import NDArray

from mcomp import _array, _core, _values
from mcomp._array import Array, _exact, _growth, _label, _sources, _transfer, _variable
from mcomp._array._sources import Source
from mcomp._errors import make
from mcomp._jobs import _once
from mcomp.xarray import _stored
from mcomp.xarray._stored import StoredDataset, StoredVariable
from mcomp.xarray._target import Target

_MAX_LOADED = 64 << 20
"""Up to this total size, we load the variables that are in a file or in Dask into this process."""

_UNIT_KEYS = ("units", "calendar")
_PACKING_KEYS = ("scale_factor", "add_offset", "_Unsigned", "_FillValue", "missing_value")

Region = dict[str, slice]
"""A range of positions for some dimensions. Each slice has a start and a stop, and no step."""


def write(core: _core.Cluster, name: str, dataset: xr.Dataset, region: Any) -> None:
    """Implement `mcomp.xarray.write`."""
    stored = _stored.open_live(core, name, "r+")
    given = _match(stored, dataset)
    arrays, _ = stored.freeze()
    sizes = _sizes(stored, arrays)
    region = _resolve_region(stored, arrays, given, sizes, region)
    _check_sizes(name, given, {**sizes, **{dim: at.stop - at.start for dim, at in region.items()}})

    # A variable that lies outside of the region is shared with the writers of all other regions.
    cut_dims = {dim for dim, at in region.items() if at != slice(0, sizes[dim])}
    compared = {}
    for key, variable in given.items():
        is_coordinate = key in dataset.coords and stored.variables[key].is_coordinate
        if is_coordinate or (cut_dims and cut_dims.isdisjoint(variable.dims)):
            compared[key] = variable
    _check_equal(stored, arrays, compared, region)

    targets = {}
    for key, variable in given.items():
        if key not in compared:
            corner = tuple(region[dim].start if dim in region else 0 for dim in variable.dims)
            targets[key] = Target(arrays[key], stored.variables[key].form, corner)
    with ExitStack() as cleanup:
        sources = _prepare(stored, {key: given[key] for key in targets})
        # As in NumPy, the result must be as if the values had been copied first.
        if _might_read(sources, [target.array for target in targets.values()]):
            sources = _stage(core, stored, sources, cleanup)
        stored.before_write(targets)
        with _sources.writing_chunks(name):
            _store(core, sources, targets)


def append(core: _core.Cluster, name: str, dataset: xr.Dataset, once: Any) -> slice:
    """Implement `mcomp.xarray.append`. The protocol is in client/src/array/growth.rs."""
    stored = _stored.open_live(core, name, "r+")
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
    _store(rows.handle, sources, targets)


def _match(stored: StoredDataset, dataset: xr.Dataset) -> dict[str, xr.Variable]:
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
        if variable.dims != own.dims:
            # `isel(time=3)` leaves a scalar coordinate in place of the dimension.
            scalars = [dim for dim in own.dims if dim in dataset.coords and not dataset[dim].ndim]
            if sorted(own.dims) != sorted([*map(str, variable.dims), *scalars]):
                raise make(
                    "usage",
                    f"{own.array.name!r} has the dimensions {own.dims}, not {variable.dims}: "
                    "rename() them, or add the missing ones with expand_dims()",
                )
            if scalars:
                variable = variable.set_dims(own.dims)  # type: ignore[no-untyped-call]
            variable = variable.transpose(*own.dims)
        _check_meaning(own, variable)
        given[key] = variable
    return given


def _check_meaning(own: StoredVariable, variable: xr.Variable) -> None:
    """Raise if a variable's attributes show that its numbers mean something else than ours."""
    for key in _UNIT_KEYS + _PACKING_KEYS:
        ours = own.attrs.get(key)
        theirs = variable.attrs.get(key)
        if theirs is None:
            # xarray moves an attribute to the encoding when it applies it.
            differs = ours is not None and key in variable.encoding
        elif ours is None:
            differs = key in _PACKING_KEYS and not _is_nan(theirs)
        else:
            differs = not (np.array_equal(ours, theirs) or _is_nan(ours) and _is_nan(theirs))
        if differs:
            remedy = "convert them" if key in _UNIT_KEYS else "decode them with xarray.decode_cf()"
            if theirs is None:
                remedy = "open them with decode_cf=False, like the stored ones"
            raise make(
                "usage",
                f"{own.array.name!r} has the {key} {ours!r}, but the values have {theirs!r}: "
                f"{remedy}",
            )


def _is_nan(value: Any) -> bool:
    return isinstance(value, (float, np.floating)) and bool(np.isnan(value))


def _sizes(stored: StoredDataset, arrays: Mapping[str, Array]) -> dict[str, int]:
    """Return the length of each dimension. For an array that can grow, that is its limit."""
    sizes: dict[str, int] = {}
    for key, variable in stored.variables.items():
        sizes.update(zip(variable.dims, arrays[key].maxshape, strict=True))
    return sizes


def _check_sizes(name: str, given: Mapping[str, xr.Variable], sizes: Mapping[str, int]) -> None:
    for key, variable in given.items():
        for dim, size in zip(variable.dims, variable.shape, strict=True):
            if size != sizes[str(dim)]:
                raise make(
                    "usage",
                    f"{key!r} has {size} elements along {dim!r}, but its place in {name!r} has "
                    f"{sizes[str(dim)]}: select as many, or write() to a region that has as many",
                )


def _resolve_region(
    stored: StoredDataset,
    arrays: Mapping[str, Array],
    given: Mapping[str, xr.Variable],
    sizes: Mapping[str, int],
    region: Any,
) -> Region:
    dims = {str(dim) for variable in given.values() for dim in variable.dims}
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
        resolved[dim] = slice(start, max(start, stop))
    return resolved


def _locate(own: StoredVariable, array: Array, wanted: xr.Variable) -> slice:
    """Find the one place at which a stored coordinate has these labels, in this order."""
    with _naming(own):
        labels = own.form.encode(wanted.values)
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
            f"has no label {wanted.values[is_unknown][0]}: append() new steps, or reindex() the "
            "values to the stored labels"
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
    given: Mapping[str, xr.Variable],
    region: Region,
) -> None:
    """Raise unless the stored variables already have these values in the region."""
    items: list[_core._BatchItem] = []
    found = {}
    for key, variable in given.items():
        array = arrays[key]
        view = array._whole.select((*(region.get(str(d), slice(None)) for d in variable.dims), ...))
        found[key] = np.zeros(view.shape, view.dtype)
        items.append(("read_strided", array._handle, view.selection(), found[key]))
    _stored.run_batch(stored.handle, items)
    sources = {key: _source_of(stored.variables[key], variable) for key, variable in given.items()}
    loaded = _load(stored, sources)
    # If a coordinate differs, that is probably why other variables do.
    for key in sorted(loaded, key=lambda key: not stored.variables[key].is_coordinate):
        own = stored.variables[key]
        if own.is_coordinate and own.dims != (key,):
            remedy = "to overwrite it, pass it to write() as a data variable, with reset_coords()"
        elif own.is_coordinate:
            remedy = "sort, select or interpolate the values so that it agrees"
        else:
            remedy = "remove it with drop_vars(), and write() it in a call of its own"
        _variable.check_same(own.array.name, own.form, found[key], loaded[key], remedy)


def _source_of(own: StoredVariable, variable: xr.Variable) -> Source:
    with _naming(own):
        # pandas has dtypes of its own, as for the strings of an index.
        if isinstance(variable, xr.IndexVariable) or not isinstance(variable.dtype, np.dtype):
            return _sources.source_of(variable.values)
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
        # A mapping might be of a variable that we overwrite, and padding bytes can hold anything.
        if _transfer.is_mapped(elements) or elements.dtype.char in "gGV":
            elements = _transfer.copy_of(elements)
            _transfer.clear_padding(elements)
        loaded[key] = elements
    return loaded


def _prepare(stored: StoredDataset, given: Mapping[str, xr.Variable]) -> dict[str, Source]:
    """Return a source for each variable. Those that are in memory hold the elements to store."""
    sources = {key: _source_of(stored.variables[key], variable) for key, variable in given.items()}
    large = {key: source for key, source in sources.items() if not source.is_in_memory}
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
        if not source.is_in_memory:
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
        if source.is_in_memory:
            elements = np.ascontiguousarray(source.data)
            checksums.append(zlib.crc32(_transfer.bytes_of(elements).data))
        else:
            checksums.append(source.data._handle.checksum(0, source.nbytes))
    return _transfer.bytes_of(np.array(checksums, "<u4"))


def _fits_batch(source: Source) -> bool:
    return source.is_in_memory and source.nbytes <= _transfer.SLAB_BYTES


def _store(
    client: _core.Cluster, sources: Mapping[str, Source], targets: Mapping[str, Target]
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
        if source.is_in_memory or isinstance(source.data, Array):
            # These already hold the elements to store.
            target = replace(target, form=_variable.Form(target.form.dtype))
        copies.append(_sources.Copy(source, target, target.array.name))
    _stored.run_batch(client, items)
    _sources.copy_all(copies, is_draft=False)
