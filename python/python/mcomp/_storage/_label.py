"""The dtype within an array's label, which is the only part that Python has to interpret.

The Rust client reads and writes the label, as a `_core.Layout`. It knows the numeric types, and
treats any other dtype as opaque JSON with a size. docs/internals/arrays.md specifies both parts.

Any client can write a label, so we treat its dtype as untrusted input.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import re
from typing import Any

import numpy as np

from mcomp._core import Allocation, Layout
from mcomp._errors import make
from mcomp._named_bytes import OBJECT, check_not_dataset
from mcomp._storage._view import View, split_subarray

_TYPE = re.compile(r"[<>|]([biufcSUV][0-9]{1,10}|[mM]8(\[([1-9][0-9]{0,9})?[A-Za-z]{1,2}\])?)")
"""Matches the strings that `dtype.str` can produce.

NumPy's own parser accepts more, and crashes the process on some inputs, such as "M8[s/0]".
"""

_MALFORMED = (ValueError, TypeError, LookupError, OverflowError, RecursionError)
"""The exceptions that `json` and NumPy raise for an invalid description."""


def new_layout(
    dtype: np.dtype[Any],
    shape: tuple[int, ...],
    order: str,
    *,
    maxshape: tuple[int, ...] | None = None,
    align_rows: bool = False,
) -> Layout:
    """Lay out a new array. Raises `TypeError` if its label would not give back this dtype."""
    dtype, inner = split_subarray(dtype)
    if dtype.hasobject:
        raise TypeError(
            f"dtype {dtype} contains Python objects, which cannot be shared between processes: "
            "use a fixed-size dtype"
        )
    if dtype.itemsize <= 0:
        raise make(
            "usage", f"dtype {dtype} has an item size of zero: specify a length, as in 'S16'"
        )
    _check_ndim(len(shape + inner))
    if maxshape is not None:
        maxshape += inner
    description = _to_json(dtype)
    return Layout(description, dtype.itemsize, shape + inner, maxshape, order, bool(align_rows))


def layout_of(allocation: Allocation) -> Layout:
    """Return the layout of the array in an allocation, checking that it fits inside."""
    labels = dict(allocation.labels)
    check_not_dataset(allocation)
    if OBJECT in labels:
        raise make(
            "usage",
            f"{allocation.name!r} is an immutable object, not an array: load it with get(). To "
            "store a mutable array, put() an ndarray, or pass dtype= with a tensor or a table",
        )
    return Layout.of(allocation)


def view_of(layout: Layout, name: str) -> View:
    """Return the view of all elements up to `maxshape`. Error messages call the array `name`."""
    try:
        dtype = _dtype_of(json.loads(layout.dtype))
        if dtype.itemsize != layout.itemsize or dtype.subdtype is not None or dtype.hasobject:
            raise ValueError(f"{dtype} is not a type for elements of {layout.itemsize} bytes")
        shape = tuple(layout.maxshape)
        _check_ndim(len(shape))
    except _MALFORMED as error:
        raise make("usage", f"{name!r} has an invalid array label: {error}") from error
    return View(dtype, shape, tuple(layout.strides))


def _check_ndim(ndim: int) -> None:
    """Let NumPy check the number of dimensions, because NumPy 1 allows fewer than a label."""
    np.empty((0,) * ndim)


def _to_json(dtype: np.dtype[Any]) -> str:
    description = _describe(dtype)
    with contextlib.suppress(*_MALFORMED):
        text = json.dumps(description, separators=(",", ":"), allow_nan=False)
        if _dtype_of(json.loads(text)) == dtype:
            return text
    raise TypeError(f"{dtype!r} cannot be stored exactly: store a view() with a different dtype")


def _describe(dtype: np.dtype[Any]) -> Any:
    # h5py marks its strings of fixed length with their encoding, which doesn't affect their bytes.
    if dtype.metadata and set(dtype.metadata) != {"h5py_encoding"}:
        raise TypeError(
            f"the metadata {dict(dtype.metadata)} of dtype {dtype} cannot be stored: "
            "store a view() without it"
        )
    if dtype.subdtype is not None:
        return {"base": _describe(dtype.subdtype[0]), "shape": dtype.subdtype[1]}
    if dtype.fields is not None:
        if dtype.type not in (np.void, np.record):
            raise TypeError(
                f"{dtype!r} is both a scalar type and a structured type: "
                "store a view() that is only one of them"
            )
        fields = [
            [name, _describe(dtype[name]), *dtype.fields[name][1:]] for name in dtype.names or ()
        ]
        is_record = dtype.type is np.record
        return {
            "fields": fields,
            "itemsize": dtype.itemsize,
            "aligned": dtype.isalignedstruct,
            "record": is_record,
        }
    if dtype.type.__module__ != "numpy":
        return {"name": dtype.name, "byteorder": dtype.str[0]}
    return dtype.str


def _dtype_of(described: Any) -> np.dtype[Any]:
    match described:
        case str() if _TYPE.fullmatch(described):
            return _single(described)
        case {"name": str(name), "byteorder": "<" | ">" | "|" as byteorder} if name.isidentifier():
            dtype = _registered(name)
            if dtype.type.__module__ == "numpy":
                raise ValueError(f"the built-in type {name} must be given by its code")
            return dtype if dtype.str[0] == byteorder else dtype.newbyteorder(byteorder)
        case {"base": base, "shape": shape}:
            return np.dtype((_dtype_of(base), _shape_of(shape)))
        case {
            "fields": list(fields),
            "itemsize": int(itemsize),
            "aligned": bool(is_aligned),
            "record": bool(is_record),
        }:
            dtype = _struct(fields, itemsize, is_aligned)
            return np.dtype((np.record, dtype)) if is_record else dtype
    raise ValueError(f"{described!r} is not a dtype")


def builtin_dtype(text: Any) -> np.dtype[Any]:
    """Parse the `dtype.str` of a built-in type, which can come from any client."""
    if not (isinstance(text, str) and _TYPE.fullmatch(text)):
        raise make("usage", f"{text!r:.80} is not a dtype: store the value that names it again")
    return np.dtype(text)


def _single(name: str) -> np.dtype[Any]:
    dtype = np.dtype(name)
    # In NumPy 1, the item size of a type such as "U1073741825" silently overflows.
    if dtype.itemsize < 0 or (name != dtype.str and name != dtype.name):
        raise ValueError(f"{name!r} is not the exact name of a type")
    return dtype


def _registered(name: str) -> np.dtype[Any]:
    """Look up a dtype, such as bfloat16, that another package registers with NumPy on import."""
    with contextlib.suppress(ImportError):
        importlib.import_module("ml_dtypes")
    try:
        return _single(name)
    except TypeError as error:
        raise ValueError(
            f"dtype {name} is unknown: install ml_dtypes, or import the package of that type"
        ) from error


def _struct(fields: list[Any], itemsize: int, is_aligned: bool) -> np.dtype[Any]:
    layout: Any = {"names": [], "formats": [], "offsets": [], "titles": [], "itemsize": itemsize}
    for name, described, offset, *title in fields:
        dtype = _dtype_of(described)
        if not 0 <= offset <= itemsize - dtype.itemsize:
            raise ValueError(f"field {name!r} is outside its record of {itemsize} bytes")
        layout["names"].append(name)
        layout["formats"].append(dtype)
        layout["offsets"].append(offset)
        layout["titles"].append(title[0] if title else None)
    return np.dtype(layout, align=is_aligned)


def _shape_of(described: Any) -> tuple[int, ...]:
    if not isinstance(described, list) or any(type(length) is not int for length in described):
        raise ValueError(f"{described!r} is not a shape")
    return tuple(described)
