"""`put` and `get`, which choose among three ways of storing a value.

- An ndarray, an existing `Array`, or an array of another package (`_array._sources`) is copied into
  a new mutable `Array`.
- A list of numbers of one type becomes an immutable `Array`, which `get` turns back into a list.
- Anything else becomes an immutable object (`_objects._codec`), which is loaded through a copy
  shared by the processes on each machine (`_objects._copies`).
"""

from __future__ import annotations

import functools
import importlib.util
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from mcomp import _core, _mappings, _pickles, _values
from mcomp._errors import OrderWarning, UsageError, make
from mcomp._objects import _codec, _copies
from mcomp._places import no_such_name

if TYPE_CHECKING:
    from numpy.typing import DTypeLike

    from mcomp._array import Array
    from mcomp._shards import Placement

_MAX_DIMENSIONS = 32


def put(
    core: _core.Cluster,
    name: str,
    value: Any,
    replace: bool,
    allow_pickle: bool,
    align_rows: bool,
    placement: Placement,
    *,
    dtype: DTypeLike | None,
    order: str | None,
    dims: Iterable[str] | None,
    attrs: Mapping[str, Any] | None,
    exist_ok: bool,
) -> Array | None:
    """Implement `Cluster.put`."""
    _values.check_name(name)
    value = _pickles.unwrap(value)
    is_list = _is_list_of_numbers(value)
    if is_list or _is_array(value):
        from mcomp import _array

        if isinstance(dims, Iterator):
            dims = tuple(dims)
        value = _array.with_dims(value, dims)
        if order is None and not align_rows:
            _warn_of_order(name, value)

        def copy_array(drafts: _values.Drafts) -> None:
            copy = _array.add_draft(
                drafts,
                name,
                value,
                placement,
                dtype=dtype,
                order=order,
                dims=dims,
                attrs=attrs,
                align_rows=align_rows,
                is_immutable=is_list,
            )
            copy()

        allocation, is_new = _values.create(core, name, copy_array, replace, exist_ok)
        if is_new:
            return _array.Array(core, allocation, "r+")
        return _array.existing_copy(core, allocation, value, dtype)
    if isinstance(value, (str, os.PathLike)) and (placement.is_split or dims is not None):
        raise make(
            "usage",
            f"put() does not open files, and would store {value!r:.80} itself: pass an array of "
            "np.load(), h5py, zarr or netCDF4, or pass the result of xarray.open_dataset() to "
            "mcomp.xarray.put()",
        )
    if dims is not None or attrs is not None:
        raise make(
            "usage",
            f"a {type(value).__name__} is stored as an object, which has no dims or attrs: "
            "omit them, or put an ndarray",
        )
    if dtype is not None or order is not None:
        raise make(
            "usage",
            f"a {type(value).__name__} is stored as an object, which has no dtype or order: "
            "omit them, or put an ndarray that doesn't contain Python objects",
        )
    if align_rows:
        raise make(
            "usage",
            f"a {type(value).__name__} has no rows to align: omit align_rows, or put an ndarray",
        )

    def copy_object(drafts: _values.Drafts) -> None:
        pieces = _codec.encode(value, allow_pickle)
        labels = (_values.OBJECT, os.urandom(16).hex()), _values.IMMUTABLE
        size = sum(map(len, pieces))
        parts = placement.parts_of_bytes(core, size)
        draft = drafts.add(name, size, labels, parts, placement.is_flexible)
        _values.write(core.open(draft), pieces, name)

    allocation, _ = _values.create(core, name, copy_object, replace, exist_ok)
    if _values.OBJECT not in dict(allocation.labels):
        raise _values.mismatch(allocation, "is not an object")
    return None


def _warn_of_order(name: str, value: Any) -> None:
    """Warn if a copy of `value` would get order "F". An `Array` has that order on purpose."""
    import numpy as np

    from mcomp._array import _sources

    if not (isinstance(value, np.ndarray) or _sources.is_source(value)):
        return
    if _sources.source_of(value).order == "F":
        _mappings.warn(
            OrderWarning(
                f"{name!r} keeps the order 'F' of its value, which makes reading and writing rows "
                "slow: pass order='C' for fast rows, or order='F' for fast columns"
            )
        )


def get(core: _core.Cluster, name: str, allow_pickle: bool, wait: float) -> Any:
    """Implement `Cluster.get`."""
    found = _values.read_version(core, name, functools.partial(_read, core), wait)
    if found is None:
        raise no_such_name(name)
    version, value = found
    if _values.OBJECT in dict(version.allocation.labels):
        return decode(name, value, allow_pickle)
    return value


def decode(name: str, memory: Any, allow_pickle: bool) -> Any:
    """Decode an object, adding its name to the message if that fails."""
    try:
        return _codec.decode(memory, allow_pickle)
    except UsageError as error:
        raise make(error.kind, f"{name!r} was not loaded: {error}") from error


def _read(core: _core.Cluster, version: _values.Version) -> Any:
    """Return the encoding of an object, or a private copy of any other kind of value."""
    _values.check_not_dataset(version.allocation)
    labels = dict(version.allocation.labels)
    if _values.OBJECT in labels:
        return _copies.memory_of(version.handle, version.allocation)
    _copies.remove_unused()
    if _values.ARRAY not in labels:
        return version.read(_values.WHOLE)
    from mcomp._array import Array

    array = Array(core, version.allocation, "r")
    # Unlike the array's own handle, that of a retained version survives a replacement.
    array._handle = version.handle
    return value_of(array)


def value_of(array: Array) -> Any:
    """Read a whole array. If it was stored from a list of numbers, convert it back to a list."""
    copy = array.read()
    return copy.tolist() if _values.IMMUTABLE in array._allocation.labels else copy


def _is_array(value: Any) -> bool:
    """Return whether a value should be stored as a mutable array.

    ndarrays of Python objects don't qualify, since they can only be pickled.
    """
    if sys.modules.get("numpy") is None:
        return False
    import numpy as np

    from mcomp import _array
    from mcomp._array import _sources, _transfer

    if _sources.is_source(value):
        return True
    is_array = (
        _transfer.is_plain(value)
        or type(value) in (np.matrix, np.recarray)
        or isinstance(value, _array.Array)
    )
    return is_array and not value.dtype.hasobject


def _is_list_of_numbers(value: Any) -> bool:
    """Return whether a value is a (nested) list that survives a round trip through an ndarray."""
    if type(value) is not list:
        return False
    rows = [value]
    for _ in range(_MAX_DIMENSIONS):
        # Visit each distinct row once. Otherwise, if a list contains itself several times, the
        # number of rows would grow exponentially from level to level.
        distinct_rows = {id(row): row for row in rows}.values()
        items = [item for row in distinct_rows for item in row]
        kinds = set(map(type, items))
        if len(set(map(len, rows))) > 1 or kinds not in ({list}, {bool}, {int}, {float}):
            return False
        if kinds != {list}:
            fits = kinds != {int} or -(2**63) <= min(items) <= max(items) < 2**63
            return fits and importlib.util.find_spec("numpy") is not None
        rows = items
    return False
