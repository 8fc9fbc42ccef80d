"""The optional labels of an array: its dimension names, attributes and fill value.

The Rust client encodes the names and the fill value. Only Python reads the attributes, which are
JSON with two extensions: NaN and the infinities, and *typed values* for bytes and for NumPy's
scalars and arrays. See docs/internals/arrays.md.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._core import Allocation, Layout
from mcomp._errors import make

MAX_LABEL = 4096
"""The cluster's limit for the key and value of one label, in bytes."""

ATTRS_IN_DATASET = ("attrs", '"dataset"')
"""The label of a dataset's variable whose attributes are in the dataset's manifest instead."""

_TYPE_KEY = "$dtype"
"""The key that marks a JSON object as a typed value."""

_TYPES = re.compile(r"[SU]|\|b1|[<>|][iu][1248]|[<>]f[248]|[<>][mM]8(\[[A-Za-z]{1,2}\])?")
"""Matches the dtypes of typed values. The width of strings is that of their values."""


def encode(
    layout: Layout, dims: Iterable[str] | None, attrs: Mapping[str, Any] | None, fill: NDArray[Any]
) -> list[tuple[str, str]]:
    """Validate the arguments of `create` or `put`, and return the labels that store them."""
    labels = layout.annotations(None if dims is None else _checked_dims(dims), fill.tobytes())
    if attrs is not None and not isinstance(attrs, Mapping):
        raise TypeError(f"attrs has type {type(attrs).__name__}: pass a dict")
    if attrs:
        labels.append(("attrs", to_json(attrs)))

    for key, text in labels:
        size = len(text.encode())
        if len(key) + size > MAX_LABEL:
            raise make(
                "usage",
                f"{key} needs {size} bytes, but at most {MAX_LABEL - len(key)} can be stored with "
                "an array: put() large values under a name of their own",
            )
    return labels


def check_inherited(layout: Layout, attrs: Mapping[str, Any] | None, fill: NDArray[Any]) -> None:
    """Raise if `put` can't copy a value's own attributes, which its caller might not know of."""
    try:
        encode(layout, None, attrs, fill)
    except (TypeError, ValueError) as error:
        text = f"the value's own attrs cannot be stored: pass attrs={{}} to omit them ({error})"
        raise (TypeError(text) if isinstance(error, TypeError) else make("usage", text)) from error


def attrs_of(allocation: Allocation) -> dict[str, Any]:
    """Return a new dict with an array's attributes. Any client can have written the label."""
    text = dict(allocation.labels).get("attrs", "{}")
    attrs = from_json(text)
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


def to_json(value: Any, path: str = "attrs") -> str:
    """Encode attributes. Raises `TypeError` for other values, whose place in `path` it names."""
    text = json.dumps(_plain(value, path), ensure_ascii=False, separators=(",", ":"))
    # UTF-8 cannot encode a lone surrogate, but Python's escape sequence for one is valid JSON.
    return text.encode(errors="backslashreplace").decode()


def from_json(text: str | bytearray) -> Any:
    """Decode the result of `to_json`. Returns None if the text is invalid."""
    try:
        return json.loads(text, object_hook=_from_typed)
    except (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError):
        return None


def _plain(value: Any, path: str) -> Any:
    """Convert an attribute to the types of JSON. `path` locates it in error messages."""
    if isinstance(value, np.generic) or type(value) is np.ndarray:
        dtype = value.dtype.kind if value.dtype.kind in "SU" else value.dtype.str
        if _TYPES.fullmatch(dtype):
            return _to_typed(value, dtype)
        if value.dtype.kind in "OT":
            return _plain(value.tolist(), path)
    elif isinstance(value, bytes):
        return {_TYPE_KEY: "bytes", "values": [value.decode("latin-1")]}
    elif value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        return [_plain(item, f"{path}[{at}]") for at, item in enumerate(value)]
    if not isinstance(value, Mapping):
        raise TypeError(
            f"{path} is {value!r:.80}, which cannot be stored as an attribute: "
            "convert it to a string, a real number, or a list or dict of these"
        )
    plain = {}
    for key, item in value.items():
        if not isinstance(key, str) or key == _TYPE_KEY:
            raise TypeError(f"{path} has the key {key!r}: use strings other than {_TYPE_KEY!r}")
        plain[key] = _plain(item, f"{path}[{key!r}]")
    return plain


def _to_typed(value: Any, dtype: str) -> dict[str, Any]:
    flat = np.ravel(value)
    if flat.dtype.kind in "mM":
        flat = flat.astype("i8")
    values = flat.tolist()
    if dtype == "S":
        values = [item.decode("latin-1") for item in values]
    if dtype in ("S", "U"):
        _check_widths(values)
    if isinstance(value, np.generic):
        return {_TYPE_KEY: dtype, "values": values}
    return {_TYPE_KEY: dtype, "values": values, "shape": value.shape}


def _check_widths(strings: list[str]) -> None:
    """Refuse strings that need far more memory in an array, which pads them, than in JSON."""
    lengths = list(map(str.__len__, strings))
    if len(lengths) * max(lengths, default=0) > 1024 * (len(lengths) + sum(lengths)):
        raise ValueError("an attribute has one long string among many short ones: make it a list")


def _from_typed(fields: dict[str, Any]) -> Any:
    if _TYPE_KEY not in fields:
        return fields
    dtype = fields[_TYPE_KEY]
    values = fields["values"]
    if dtype in ("S", "U"):
        _check_widths(values)
    if dtype in ("S", "bytes"):
        values = [item.encode("latin-1") for item in values]
    if dtype == "bytes":
        return values[0]
    if not _TYPES.fullmatch(dtype):
        raise ValueError(f"{dtype!r} is not the dtype of an attribute")
    array = np.array(values, dtype)
    return array.reshape(fields["shape"]) if "shape" in fields else array.reshape(())[()]
