"""The label that marks an allocation as an array, and stores its dtype, shape and order.

Labels are key-value pairs in an allocation's metadata. This one has the key "array", and a JSON
object with "dtype", "shape" and "order" as its value. An array with padded rows also has
"row_stride", the row size in bytes rounded up to a power of two.

The dtype takes one of these forms:

    "<f4"                                      a built-in NumPy type
    {"name": "bfloat16", "byteorder": "<"}     a type registered by another package
    {"base": DTYPE, "shape": [3]}              a subarray within a field
    {"fields": [[NAME, DTYPE, OFFSET, TITLE], ...],
     "itemsize": 12, "aligned": true, "record": false}     a structured type; TITLE is optional

Any client can write a label, so `decode` treats it as untrusted input.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import math
import re
import sys
from typing import Any

import numpy as np

from mcomp._array._view import View
from mcomp._core import Allocation
from mcomp._errors import make
from mcomp._values import ARRAY, OBJECT

_TYPE = re.compile(r"[<>|]?([biufcSUV][0-9]{1,10}|[mM]8(\[([1-9][0-9]{0,9})?[A-Za-z]{1,2}\])?)")
"""Matches the strings that `dtype.str` can produce.

NumPy's own parser accepts more, and crashes the process on some inputs, such as "M8[s/0]".
"""

_MALFORMED = (ValueError, TypeError, LookupError, OverflowError, RecursionError)
"""The exceptions that `json` and NumPy raise for an invalid description."""


def encode(view: View, order: str) -> tuple[str, str]:
    """Return the key and value of the label that describes an array's layout.

    Raises `TypeError` if parsing the label would not give back exactly this view.
    """
    _check(view, order)
    description = {"dtype": _describe(view.dtype), "shape": view.shape, "order": order}
    if view != View.dense(view.dtype, view.shape, order):
        description["row_stride"] = view.strides[0]
    with contextlib.suppress(*_MALFORMED):
        text = json.dumps(description, separators=(",", ":"))
        if parse(text)[0] == view:
            return ARRAY, text
    raise TypeError(
        f"{view.dtype!r} cannot be stored exactly: store a view() with a different dtype"
    )


def decode(allocation: Allocation) -> tuple[View, str]:
    """Return the view and order of the array in an allocation, checking that it fits inside."""
    labels = dict(allocation.labels)
    text = labels.get(ARRAY)
    if OBJECT in labels:
        raise make(
            "usage", f"{allocation.name!r} is an immutable object, not an array: load it with get()"
        )
    if text is None:
        raise make("usage", f"{allocation.name!r} is not an array: use read() to get its bytes")
    view, order = layout_of(allocation.name, text)
    if view.padded_bytes > allocation.size:
        problem = (
            f"{allocation.name!r} has {allocation.size} bytes, too few for its shape {view.shape}"
        )
        raise make(
            "usage",
            f"{problem}: resize it to {view.padded_bytes} bytes, or get its bytes with read()",
        )
    return view, order


def layout_of(name: str | None, text: str) -> tuple[View, str]:
    """Like `parse`, but reports an invalid label as an error about the array `name`."""
    try:
        return parse(text)
    except _MALFORMED as error:
        raise make("usage", f"{name!r} has an invalid array label: {error}") from error


def parse(text: str) -> tuple[View, str]:
    """Return the view and order that a label's JSON text describes."""
    description = json.loads(text)
    shape = _shape_of(description["shape"])
    order = description["order"]
    view = View.dense(_dtype_of(description["dtype"]), shape, order)
    _check(view, order)
    if "row_stride" in description:
        view = view.with_aligned_rows(order)
        if description["row_stride"] != view.strides[0]:
            raise ValueError(
                f"row_stride is {description['row_stride']!r}, "
                f"but these rows need {view.strides[0]}"
            )
    return view, order


def _check(view: View, order: str) -> None:
    """Raise unless this is a valid NumPy array whose elements can live in shared memory."""
    dtype = view.dtype
    shape = view.shape
    if dtype.hasobject:
        raise TypeError(
            f"dtype {dtype} contains Python objects, which cannot be shared between processes: "
            "use a fixed-size dtype"
        )
    if dtype.itemsize <= 0:
        raise make(
            "usage", f"dtype {dtype} has an item size of zero: specify a length, as in 'S16'"
        )
    if order not in ("C", "F"):
        raise make("usage", f"invalid order {order!r}: use 'C' or 'F'")
    if any(length < 0 for length in shape):
        raise make("usage", f"shape {shape} has a negative dimension: use lengths of 0 or more")
    if math.prod(max(length, 1) for length in shape) * dtype.itemsize > sys.maxsize:
        raise make("usage", f"shape {shape} is too large for NumPy: use smaller lengths")
    # Let NumPy check the number of dimensions, because the limit depends on its version.
    np.empty((0,) * len(shape))


def _describe(dtype: np.dtype[Any]) -> Any:
    if dtype.metadata:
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


def _single(name: str) -> np.dtype[Any]:
    dtype = np.dtype(name)
    # In NumPy 1, the item size of a type such as "U1073741825" silently overflows.
    if dtype.itemsize < 0 or name.lstrip("<>|") not in (dtype.str[1:], dtype.name):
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
