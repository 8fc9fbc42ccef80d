"""Encoding and decoding the NumPy arrays and scalars within a stored object.

Each one becomes a *leaf*, a JSON description that refers to a buffer. The leaf gives the dtype,
shape and order in the same format as the label of an `Array`.
"""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._core import Layout
from mcomp._objects._buffers import (
    Buffers,
    Leaf,
    NeedsPickleError,
    UnpicklableError,
    UnsupportedError,
)
from mcomp._storage import _label, _transfer
from mcomp._storage._view import View

_BYTE = np.dtype("u1")
_REMEMBERED_LAYOUTS = 4096
_MAX_REMEMBERED_LABEL = 256


def memory_of(array: NDArray[Any]) -> NDArray[np.uint8]:
    """Return an array's bytes, in F order if it is only F-contiguous and otherwise in C order.

    The result is a copy only if the array is not contiguous.
    """
    ordered = array if _transfer.order_of(array) == "C" else array.T
    return _transfer.bytes_of(ordered if ordered.flags.c_contiguous else _transfer.copy_of(ordered))


def reduce(value: NDArray[Any], writable: bool) -> Any:
    """Return the recipe that pickles an array by value, or `NotImplemented` for a subclass."""
    if not _transfer.is_plain(value):
        if _pickle_drops_attributes(value):
            raise _subclass_error(value)
        return NotImplemented
    array = np.asarray(value)
    # An array of Python objects is rebuilt from a list, so it is always writable afterwards.
    if writable and not array.flags.writeable and not array.dtype.hasobject:
        is_fortran = _transfer.order_of(array) == "F"
        array = _transfer.copy_of(array.T).T if is_fortran else _transfer.copy_of(array)
    return array.__reduce_ex__(5)


def describe(value: Any, buffers: Buffers) -> Leaf:
    """Return the JSON description of an array or scalar, and add its bytes to `buffers`."""
    array = np.asarray(value)
    is_scalar = isinstance(value, np.generic)
    if is_scalar and not _is_same_scalar(value, array[()]):
        raise UnsupportedError(f"{value!r} would be loaded as {array[()]!r}: store its item()")
    if not is_scalar and not _transfer.is_plain(value):
        raise _subclass_error(value)
    if array.dtype.hasobject:
        problem = f"dtype {array.dtype} contains Python objects, which cannot be shared"
        raise NeedsPickleError(problem, "convert it with tolist()")
    order = _transfer.order_of(array)
    try:
        layout = _label.new_layout(array.dtype, array.shape, order).label
    except (TypeError, ValueError) as error:
        raise UnsupportedError(str(error)) from error
    buffer = buffers.add(memory_of(array))
    return {"kind": "scalar" if is_scalar else "array", "layout": layout, "buffer": buffer}


def _subclass_error(value: NDArray[Any]) -> UnsupportedError:
    problem = f"a {type(value).__name__} might carry a mask or units, which would be lost"
    remedy = "store its parts as plain arrays"
    if value.dtype.kind in "biuf":
        remedy += ", or put() it by itself with dtype=float, which makes masked elements NaN"
    if _pickle_drops_attributes(value):
        return UnpicklableError(f"{problem}, even in a pickle: {remedy}")
    return NeedsPickleError(problem, remedy)


def _pickle_drops_attributes(value: Any) -> bool:
    """NumPy pickles only the elements of a subclass, unless that class has its own method."""
    methods = "__reduce__", "__reduce_ex__"
    inherits = all(getattr(type(value), each) is getattr(np.ndarray, each) for each in methods)
    return inherits and type(value) is not np.matrix and bool(getattr(value, "__dict__", None))


def _is_same_scalar(value: Any, kept: Any) -> bool:
    # Strings and bytes lose their trailing NULs when they pass through an array.
    return type(kept) is type(value) and (
        not isinstance(value, (str, bytes)) or len(kept) == len(value)
    )


def load(leaf: Leaf, buffers: Buffers) -> Any:
    """Decode the scalar or array that `leaf` describes. Arrays are views of a buffer."""
    label = leaf["layout"]
    # The names of a dtype's fields are mutable, so arrays of records must not share their dtype.
    can_remember = len(label) <= _MAX_REMEMBERED_LABEL and "fields" not in label
    view, bounds = (_remembered if can_remember else _parsed)(label, leaf["kind"])
    memory = buffers.take(leaf["buffer"])
    if bounds != (0, len(memory)):
        raise ValueError(
            f"an array of shape {view.shape} and dtype {view.dtype} does not match its buffer of "
            f"{len(memory)} bytes"
        )
    array = np.ndarray(view.shape, view.dtype, np.frombuffer(memory, _BYTE), 0, view.strides)
    return array[()] if leaf["kind"] == "scalar" else array


def _parsed(label: str, kind: str) -> tuple[View, tuple[int, int]]:
    """Check an untrusted label. Returns its view, and the range of bytes that the view spans."""
    layout = Layout.parse(label)
    view = _label.view_of(layout, kind)
    if layout.can_grow:
        raise ValueError("an array within an object cannot have a maxshape")
    return view, view.bounds() if view.size > 0 else (0, 0)


# Parsing is most of the work for a small object, and the samples of a dataset have few layouts.
_remembered = functools.lru_cache(_REMEMBERED_LAYOUTS)(_parsed)
