"""`put` and `get`, which choose between two ways of storing a value.

- An ndarray, a list of numbers, an existing `Array`, or an array of another package
  (`_write._sources`) is copied into a new mutable `Array`. So is any value that an assignment
  takes, if `dtype`, `dims` or `maxshape` asks for an array.
- Anything else becomes an immutable object (`_objects._codec`), which is loaded through a copy
  shared by the processes on each machine (`_objects._copies`).

`server` and `split` play no part in that choice. They only say where the result lies, and a bare
tensor is refused with `split`.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from mcomp import _core, _named_bytes, _pickles
from mcomp._errors import UsageError, make
from mcomp._objects import _codec, _copies, _tensors
from mcomp._places import no_such_name

if TYPE_CHECKING:
    from mcomp._array._shared_array import Array
    from mcomp._shards import Options

_MAX_DIMENSIONS = 32


def put(
    core: _core.Cluster, name: str, value: Any, allow_pickle: bool, options: Options
) -> Array | None:
    """Implement `Cluster.put`."""
    _named_bytes.check_name(name)
    value = _pickles.unwrap(value)
    asks_for_array = any(
        each is not None for each in (options.dtype, options.dims, options.maxshape)
    )
    if type(value) is list and not asks_for_array:
        value = _as_array_if_numbers(value)
    if isinstance(value, (str, os.PathLike)) and options.dims is not None:
        raise make(
            "usage",
            f"put() does not open files, and would store {value!r:.80} itself: pass an array of "
            "np.load(), h5py, zarr or netCDF4, or pass the result of xarray.open_dataset() to "
            "mcomp.xarray.put()",
        )
    if _is_array(value, allow_pickle) or (asks_for_array and not isinstance(value, Mapping)):
        return _put_array(core, name, value, options)
    _put_object(core, name, value, allow_pickle, options)
    return None


def _put_array(core: _core.Cluster, name: str, value: Any, options: Options) -> Array:
    from mcomp._array._shared_array import Array
    from mcomp._write import _create

    return Array(_create.put(core, name, value, options))


def _put_object(
    core: _core.Cluster, name: str, value: Any, allow_pickle: bool, options: Options
) -> None:
    for what, is_given in [
        ("dims or attrs", options.dims is not None or options.attrs is not None),
        ("dtype or order", options.dtype is not None or options.order is not None),
        ("rows to align or append", options.align_rows or options.maxshape is not None),
    ]:
        if is_given:
            raise make(
                "usage",
                f"a {type(value).__name__} is stored as an object, which has no {what}: omit that "
                "option, or put an ndarray",
            )
    placement = options.placement
    # With `split`, the user expects rows that can be read, but an object is only split by bytes.
    if placement.is_split and _named_bytes.is_instance(value, "torch", "Tensor"):
        raise make(
            "usage",
            "a tensor is stored as an object, whose rows cannot be read or split: put "
            f"{_tensors.call_for_ndarray(value)} to get an array, or omit split",
        )

    def copy_object(drafts: _named_bytes.Drafts) -> _core.Allocation:
        pieces = _codec.encode(value, allow_pickle)
        labels = (_named_bytes.OBJECT, os.urandom(16).hex()), _named_bytes.IMMUTABLE
        size = sum(map(len, pieces))
        parts = placement.parts_of_bytes(core, size)
        draft = drafts.add(name, size, labels, parts, placement.is_flexible)
        _named_bytes.write(core.open(draft), pieces, name)
        return drafts.publish()

    allocation, _ = _named_bytes.create(core, name, copy_object, options.replace, options.exist_ok)
    if _named_bytes.OBJECT not in dict(allocation.labels):
        raise _named_bytes.mismatch(allocation, "is not an object")


def get(core: _core.Cluster, name: str, allow_pickle: bool, wait: float) -> Any:
    """Implement `Cluster.get`."""
    found = _named_bytes.read_version(core, name, functools.partial(_read, core), wait)
    if found is None:
        raise no_such_name(name)
    version, value = found
    if _named_bytes.OBJECT in dict(version.allocation.labels):
        return decode(name, value, allow_pickle)
    return value


def decode(name: str, memory: Any, allow_pickle: bool) -> Any:
    """Decode an object, adding its name to the message if that fails."""
    try:
        return _codec.decode(memory, allow_pickle)
    except UsageError as error:
        raise make(error.kind, f"{name!r} was not loaded: {error}") from error


def _read(core: _core.Cluster, version: _named_bytes.Version) -> Any:
    """Return the encoding of an object, or a private copy of any other kind of value."""
    _named_bytes.check_not_dataset(version.allocation)
    labels = dict(version.allocation.labels)
    if _named_bytes.OBJECT in labels:
        return _copies.memory_of(version.handle, version.allocation)
    _copies.remove_unused()
    if _named_bytes.ARRAY not in labels:
        return version.read(_named_bytes.WHOLE)
    from mcomp._storage._storage import Storage

    array = Storage(core, version.allocation, "r")
    # Unlike the array's own handle, that of a retained version survives a replacement.
    array.handle = version.handle
    return array[...]


def _is_array(value: Any, allow_pickle: bool) -> bool:
    """Return whether a value becomes a mutable array without an option that asks for one.

    ndarrays of Python objects don't qualify, since they can only be pickled.
    """
    import numpy as np

    from mcomp._casts import _protocols
    from mcomp._storage import _transfer
    from mcomp._write import _sources

    if _sources.is_source(value):
        return True
    if _protocols.exports_dlpack(value):
        # As an object, a tensor or a pickle comes back with its own type.
        return not (allow_pickle or _named_bytes.is_instance(value, "torch", "Tensor"))
    is_array = _transfer.is_plain(value) or type(value) in (np.matrix, np.recarray)
    return is_array and not value.dtype.hasobject


def _as_array_if_numbers(value: list[Any]) -> Any:
    """Convert a rectangular (nested) list of numbers to an ndarray, and return any other as is."""
    import numpy as np

    from mcomp._casts import _lossless, _padding

    rows = [value]
    for _ in range(_MAX_DIMENSIONS):
        # Visit each distinct row once. Otherwise, if a list contains itself several times, the
        # number of rows would grow exponentially from level to level.
        distinct_rows = {id(row): row for row in rows}.values()
        items = [item for row in distinct_rows for item in row]
        kinds = set(map(type, items))
        if not items or len(set(map(len, rows))) > 1:
            return value
        if all(issubclass(kind, (int, float, complex, np.number, np.bool_)) for kind in kinds):
            array = np.asarray(value)
            has_integers = any(issubclass(kind, (int, np.integer)) for kind in kinds)
            if has_integers and array.dtype.kind in "fc":
                return _lossless.cast(value, array.dtype)
            # No dtype holds an integer of more than 64 bits.
            return value if array.dtype.hasobject else _padding.clear(array)
        if kinds != {list}:
            return value
        rows = items
    return value
