"""The optional labels of an array: its dimension names, attributes and fill value.

The Rust client encodes the names and the fill value. The attributes are a JSON object in which we
also allow NaN and the infinities, and only Python reads them. See docs/internals/arrays.md.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._array import _exact
from mcomp._core import Allocation, Layout
from mcomp._errors import make

_MAX_LABEL = 4096
"""The cluster's limit for the key and value of one label, in bytes."""


def encode(
    layout: Layout, dims: Iterable[str] | None, attrs: Mapping[str, Any] | None, fill: NDArray[Any]
) -> list[tuple[str, str]]:
    """Validate the arguments of `create` or `put`, and return the labels that store them."""
    labels = layout.annotations(None if dims is None else _checked_dims(dims), fill.tobytes())
    if attrs is not None and not isinstance(attrs, Mapping):
        raise TypeError(f"attrs has type {type(attrs).__name__}: pass a dict")
    if attrs:
        labels.append(("attrs", _to_json(_plain(attrs, "attrs"))))

    for key, text in labels:
        size = len(text.encode())
        if len(key) + size > _MAX_LABEL:
            raise make(
                "usage",
                f"{key} needs {size} bytes, but at most {_MAX_LABEL - len(key)} can be stored with "
                "an array: put() large values under a name of their own",
            )
    return labels


def fill_element(dtype: np.dtype[Any], fill_value: Any) -> NDArray[Any]:
    """Convert a fill value to a 0-dimensional array.

    Programs find unwritten elements by comparing with this value. A cast that wraps or truncates
    the value could make it look like real data, so we raise an error where an assignment would cast
    silently.
    """
    element = np.zeros((), dtype)
    # The default of 0 means the same as in `numpy.zeros`. For a string dtype, that is "", not "0".
    # h5py, zarr and netCDF4 spell their default as None.
    if fill_value is None or (type(fill_value) is int and fill_value == 0):
        return element
    if dtype.names is not None and not isinstance(fill_value, (tuple, np.void, np.ndarray)):
        # As in NumPy, a scalar fills all fields of a record.
        for name in dtype.names:
            element[name] = fill_element(dtype[name].base, fill_value)
        return element
    try:
        element[()] = _exact.cast(fill_value, dtype)
    except (ValueError, OverflowError) as error:
        raise make("usage", f"invalid fill_value: {error}") from None
    return element


def attrs_of(allocation: Allocation) -> dict[str, Any]:
    """Return a new dict with an array's attributes. Any client can have written the label."""
    text = dict(allocation.labels).get("attrs", "{}")
    with contextlib.suppress(ValueError, RecursionError):
        attrs = json.loads(text)
        if type(attrs) is dict:
            return attrs
    raise make(
        "usage",
        f"{allocation.name!r} has an invalid attrs label, {text!r:.80}: "
        "copy its elements to a new array",
    )


def _checked_dims(dims: Iterable[str]) -> list[str]:
    # As in xarray, a single string names the only dimension.
    names = [dims] if isinstance(dims, str) else list(dims)
    if isinstance(dims, (set, frozenset)) or not all(isinstance(name, str) for name in names):
        raise TypeError(f"invalid dims {dims!r}: use a tuple of strings")
    return names


def _plain(value: Any, path: str) -> Any:
    """Convert an attribute to the types of JSON. `path` locates it in error messages."""
    # We exclude dates and durations, which `tolist` would turn into integers without a unit.
    if isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "biufSUOT":
        value = value.tolist()
    # HDF5 files hold much of their text as bytes. We decode them as h5py decodes its other strings.
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        return [_plain(item, f"{path}[{at}]") for at, item in enumerate(value)]
    if not isinstance(value, Mapping):
        raise TypeError(
            f"{path} is {value!r:.80}, which cannot be stored as an attribute: "
            "convert it to a string, a number, or a list or dict of these"
        )
    plain = {}
    for key, item in value.items():
        if not isinstance(key, str):
            raise TypeError(f"{path} has the key {key!r}: use only strings as keys")
        plain[key] = _plain(item, f"{path}[{key!r}]")
    return plain


def _to_json(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    # UTF-8 cannot encode a lone surrogate, but Python's escape sequence for one is valid JSON.
    return text.encode(errors="backslashreplace").decode()
