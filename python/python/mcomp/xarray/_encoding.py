"""The part of xarray's `encoding` that we keep, so that `to_netcdf` writes what it would have.

It describes a file, and has no effect on how we store a variable.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.lib.format import drop_metadata
from numpy.typing import NDArray

from mcomp._errors import make
from mcomp._storage import _label
from mcomp._storage._storage import Storage
from mcomp._storage._variable import FILL_KEYS, is_neutral_fill

_PACKING_KEYS = (
    "scale_factor", "add_offset", "_Unsigned", "least_significant_digit", "significant_digits",
    "quantize_mode",
)  # fmt: skip
"""The keys that, like a narrower dtype, limit the values that the file can hold."""

_KEPT_KEYS = (
    *_PACKING_KEYS, *FILL_KEYS, "units", "calendar", "_Encoding", "char_dim_name",
    # The CF attributes that name other variables.
    "coordinates", "bounds", "cell_measures", "climatology", "formula_terms", "grid_mapping",
    "geometry", "node_coordinates", "node_count", "part_node_count", "interior_ring",
    # We omit the chunks, because `to_zarr` would insist that those of Dask agree with them.
    "zlib", "complevel", "shuffle",
)  # fmt: skip


def to_manifest(encoding: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that we keep, with values that an attribute could have."""
    kept = {key: encoding[key] for key in _KEPT_KEYS if key in encoding}
    # zarr gives complex variables a fill value, which netCDF doesn't have.
    kept = {key: value for key, value in kept.items() if not np.iscomplexobj(value)}
    dtype = encoding.get("dtype")
    if dtype is str:
        kept["dtype"] = "str"
    elif dtype is not None and np.dtype(dtype).kind in "biufcmMSU":
        dtype = np.dtype(dtype)
        kept["dtype"] = drop_metadata(dtype).str
        if dtype.metadata and "enum" in dtype.metadata:
            kept["enumeration"] = dict(dtype.metadata)
    return kept


def from_manifest(kept: Mapping[str, Any]) -> dict[str, Any]:
    """Reverse `to_manifest`."""
    encoding = dict(kept)
    enumeration = encoding.pop("enumeration", None)
    if kept.get("dtype") == "str":
        encoding["dtype"] = str
    elif "dtype" in kept:
        encoding["dtype"] = _label.builtin_dtype(kept["dtype"])
        if enumeration is not None:
            encoding["dtype"] = np.dtype(encoding["dtype"], metadata=enumeration)
    return encoding


def is_packed(encoding: Mapping[str, Any], dtype: np.dtype[Any]) -> bool:
    """Return whether a file with this encoding might silently change a value of `dtype`."""
    if any(key in encoding for key in _PACKING_KEYS):
        return True
    in_file = np.dtype(encoding.get("dtype") or dtype)
    # netCDF refuses a value that an enumeration lacks.
    if in_file.metadata and "enum" in in_file.metadata:
        return False
    # With "S1" or `str`, xarray makes room for the longest string.
    is_narrower = in_file not in ("S1", str) and not np.can_cast(dtype, in_file)
    return is_narrower or any(_hides_a_number(encoding.get(key)) for key in FILL_KEYS)


def _hides_a_number(fill_value: Any) -> bool:
    """Return whether a number that equals this fill value would be read back as missing."""
    return not (is_neutral_fill(fill_value) or isinstance(fill_value, (str, bytes)))


def check_still_fit(encoding: Mapping[str, Any], array: Storage, values: NDArray[Any]) -> None:
    """Raise if values that were written after a dataset was opened don't fit its packing.

    We can't take that packing away from the open dataset, nor tell whether it is being saved.
    """
    if array.membership is None or not array.membership.has_changed():
        return
    misfits = values[~_fit(encoding, values)]
    if misfits.size > 0:
        raise make(
            "usage",
            f"{array.name!r} now has the value {misfits[0]}, which to_netcdf() would change "
            "with the packing that the variable had when it was opened: open the dataset again",
        )


def _fit(encoding: Mapping[str, Any], values: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which numbers a file with this encoding would keep, apart from rounding them."""
    in_file = np.dtype(encoding.get("dtype") or values.dtype)
    fills = [encoding[key] for key in FILL_KEYS if encoding.get(key) is not None]
    packed = (values - np.float64(encoding.get("add_offset", 0))) / encoding.get("scale_factor", 1)
    read_as = in_file
    if in_file.kind in "iu":
        packed = np.rint(packed)
        kind = {"true": "u", "false": "i"}.get(str(encoding.get("_Unsigned")), in_file.kind)
        read_as = np.dtype(f"{kind}{in_file.itemsize}")
    with np.errstate(all="ignore"):
        stored = packed.astype(read_as)
        fit = stored == packed if in_file.kind != "f" else np.isinf(stored) == np.isinf(packed)
        for fill in fills:
            fit &= ~np.isin(stored, np.asarray(fill).astype(read_as))
    return np.where(np.isnan(packed), bool(fills) or in_file.kind == "f", fit)


def unpacked(encoding: Mapping[str, Any], dtype: np.dtype[Any]) -> dict[str, Any]:
    """Return an encoding with which a file holds any value of a packed variable of `dtype`."""
    result = {key: value for key, value in encoding.items() if key not in _PACKING_KEYS}
    in_file = np.dtype(result.pop("dtype", "f8"))
    # xarray only moves "units" to the encoding when it decodes times. We keep them, because other
    # programs misread a time axis whose bounds have other units.
    if "units" in encoding:
        is_integer = in_file.kind in "iu" and "scale_factor" not in encoding
        dtype = np.dtype("i8" if is_integer else "f8")
        result["dtype"] = dtype
    # A variable must keep some fill value, or a GeoTIFF would show its gaps as valid pixels. We
    # choose one that hides no value. A variable of integers has no NaN, so it keeps its fill value.
    for key in FILL_KEYS:
        if not _hides_a_number(result.get(key)):
            continue
        if dtype.kind == "f":
            result[key] = np.nan
        elif "units" in encoding:
            result[key] = np.iinfo("i8").min
    return result
