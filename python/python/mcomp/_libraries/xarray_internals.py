"""The private names of xarray, and the way in which it lays out its files."""

from __future__ import annotations

import base64
import functools
import struct
import sys
from typing import Any


def is_in_memory(variable: Any) -> bool:
    """Return whether a `Variable` or a `DataArray` has loaded its elements."""
    return variable._in_memory


def wrapped_data(variable: Any) -> Any:
    """Return the array inside a `Variable`. Unlike its `data`, this never reads a file."""
    return variable._data


def innermost_data(variable: Any) -> Any:
    """Return the array behind all of xarray's wrappers for lazy indexing and caching."""
    data = wrapped_data(variable)
    while hasattr(data, "array"):
        data = data.array
    return data


def attrs_of_zarr(array: Any) -> dict[str, Any]:
    """Return the attributes of a zarr array, with the "_FillValue" that xarray would find."""
    attrs = dict(array.attrs)
    fill = attrs.get("_FillValue")
    if "_ARRAY_DIMENSIONS" in attrs and array.fill_value is not None:
        # In format 2, xarray uses the array's own fill value instead of an attribute.
        attrs["_FillValue"] = array.fill_value
    elif isinstance(fill, str) and array.dtype.kind == "f":
        # In format 3, it encodes a float in Base64, because JSON has no NaN.
        is_encoded = len(fill) == 12 and fill.endswith("=")
        number = struct.unpack("<d", base64.b64decode(fill))[0] if is_encoded else float(fill)
        attrs["_FillValue"] = array.dtype.type(number)
    return attrs


@functools.cache
def allow_names_without_files() -> None:
    """Let ``open_dataset(name, chunks=...)`` accept a name that is not the path of a file.

    After the backend has opened the dataset, xarray puts the file's modification time into a Dask
    token. Current releases ignore a missing file there, but older ones such as 2025.1 raise. A
    backend has no hook to prevent that, so we give those releases the current behavior.
    """
    api: Any = sys.modules.get("xarray.backends.api")
    if not hasattr(api, "_get_mtime"):
        return
    get_mtime = api._get_mtime

    def get_mtime_or_none(path: Any) -> float | None:
        try:
            return get_mtime(path)
        except OSError:
            return None

    try:
        get_mtime("/dev/null/missing")
    except OSError:
        api._get_mtime = get_mtime_or_none
