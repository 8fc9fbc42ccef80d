"""The label that marks an allocation as an array, and stores its dtype, shape and order.

Labels are key-value pairs in an allocation's metadata. This one has the key "array", and a JSON
object with "dtype", "shape" and "order" as its value. An array with padded rows also has
"row_stride", the row size in bytes rounded up to a power of two.

An array that can grow has "maxshape" instead of "shape", so that a reader that knows nothing about
growth rejects it. It also has "length_offset", the byte offset of its current length (see
`_growth`). That is always the padded size of "maxshape", rounded up to a whole block.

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
from typing import Any, NamedTuple

import numpy as np

from mcomp._array import _growth
from mcomp._array._view import View
from mcomp._core import Allocation
from mcomp._errors import make
from mcomp._values import ARRAY, DATASET, OBJECT

_TYPE = re.compile(r"[<>|]?([biufcSUV][0-9]{1,10}|[mM]8(\[([1-9][0-9]{0,9})?[A-Za-z]{1,2}\])?)")
"""Matches the strings that `dtype.str` can produce.

NumPy's own parser accepts more, and crashes the process on some inputs, such as "M8[s/0]".
"""

_FIXED_KEYS = {"dtype", "shape", "order", "row_stride"}
_GROWING_KEYS = {"dtype", "maxshape", "order", "row_stride", "length_offset"}

_MALFORMED = (ValueError, TypeError, LookupError, OverflowError, RecursionError)
"""The exceptions that `json` and NumPy raise for an invalid description."""


class Layout(NamedTuple):
    """The contents of a label. If the array can grow, `view` covers all rows of its `maxshape`."""

    view: View
    order: str
    can_grow: bool


def encode(view: View, order: str, can_grow: bool = False) -> tuple[str, str]:
    """Return the key and value of the label that describes an array's layout.

    Raises `TypeError` if parsing the label would not give back exactly this view.
    """
    _check(view, order, can_grow)
    shape_key = "maxshape" if can_grow else "shape"
    description = {"dtype": _describe(view.dtype), shape_key: view.shape, "order": order}
    if view != View.dense(view.dtype, view.shape, order):
        description["row_stride"] = view.strides[0]
    if can_grow:
        description["length_offset"] = _growth.length_offset(view)
    with contextlib.suppress(*_MALFORMED):
        text = json.dumps(description, separators=(",", ":"))
        if parse(text).view == view:
            return ARRAY, text
    raise TypeError(
        f"{view.dtype!r} cannot be stored exactly: store a view() with a different dtype"
    )


def decode(allocation: Allocation) -> Layout:
    """Return the layout of the array in an allocation, checking that it fits inside."""
    labels = dict(allocation.labels)
    text = labels.get(ARRAY)
    if DATASET in allocation.labels:
        raise make(
            "usage",
            f"{allocation.name!r} is a dataset, not an array: open it with mcomp.xarray.attach()",
        )
    if OBJECT in labels:
        raise make(
            "usage",
            f"{allocation.name!r} is an immutable object, not an array: load it with get(). To "
            "store a mutable array, put() an ndarray, such as tensor.detach().numpy()",
        )
    if text is None:
        raise make("usage", f"{allocation.name!r} is not an array: use read() to get its bytes")
    layout = layout_of(allocation.name, text)
    view = layout.view
    size = view.padded_bytes
    if layout.can_grow:
        size = _growth.length_offset(view) + _growth.LENGTH_BYTES
    if size > allocation.size:
        problem = (
            f"{allocation.name!r} has {allocation.size} bytes, too few for its shape {view.shape}"
        )
        raise make(
            "usage",
            f"{problem}: resize it to {size} bytes, or get its bytes with read()",
        )
    return layout


def layout_of(name: str | None, text: str) -> Layout:
    """Like `parse`, but reports an invalid label as an error about the array `name`."""
    try:
        return parse(text)
    except _MALFORMED as error:
        raise make("usage", f"{name!r} has an invalid array label: {error}") from error


def parse(text: str) -> Layout:
    """Return the layout that a label's JSON text describes."""
    description = json.loads(text)
    can_grow = "maxshape" in description
    shape = _shape_of(description["maxshape" if can_grow else "shape"])
    # A key from a later version could change what the bytes mean, so we must not ignore it.
    unknown = description.keys() - (_GROWING_KEYS if can_grow else _FIXED_KEYS)
    if unknown:
        raise ValueError(f"unexpected keys {sorted(unknown)}")
    order = description["order"]
    view = View.dense(_dtype_of(description["dtype"]), shape, order)
    _check(view, order, can_grow)
    if "row_stride" in description:
        view = view.with_aligned_rows(order)
        if description["row_stride"] != view.strides[0]:
            raise ValueError(
                f"row_stride is {description['row_stride']!r}, "
                f"but these rows need {view.strides[0]}"
            )
    if can_grow and description["length_offset"] != _growth.length_offset(view):
        raise ValueError(
            f"length_offset is {description['length_offset']!r}, "
            f"but this maxshape needs {_growth.length_offset(view)}"
        )
    return Layout(view, order, can_grow)


def _check(view: View, order: str, can_grow: bool) -> None:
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
    if can_grow and (order != "C" or not shape):
        raise make(
            "usage",
            f"an array of maxshape {shape} in order {order!r} cannot grow: "
            "use order 'C' and at least one dimension",
        )
    if any(length < 0 for length in shape):
        raise make("usage", f"shape {shape} has a negative dimension: use lengths of 0 or more")
    if math.prod(max(length, 1) for length in shape) * dtype.itemsize > sys.maxsize:
        raise make("usage", f"shape {shape} is too large for NumPy: use smaller lengths")
    # Let NumPy check the number of dimensions, because the limit depends on its version.
    np.empty((0,) * len(shape))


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
