"""Values that export their elements through Arrow's PyCapsule interface, or through DLPack.

See https://arrow.apache.org/docs/format/CDataInterface/PyCapsuleInterface.html and
https://dmlc.github.io/dlpack/latest/python_spec.html.
"""

from __future__ import annotations

import importlib
import sys
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._named_bytes import is_instance

_HOST_DEVICES = 1, 3, 11
"""DLPack's device types for main memory: plain, or pinned by CUDA or ROCm."""


def exports_arrow(value: Any) -> bool:
    """Return whether a value is a column or table of Arrow. pandas has rules of its own."""
    kind = type(value)
    if not (hasattr(kind, "__arrow_c_array__") or hasattr(kind, "__arrow_c_stream__")):
        return False
    if is_instance(value, "xarray", "DataArray") or is_instance(value, "PIL.Image", "Image"):
        # Both flatten their values. xarray adds the coordinates, and Pillow pads RGB to 4 bytes.
        return False
    return not (is_instance(value, "pandas", "DataFrame") or is_instance(value, "pandas", "Series"))


def has_polars_objects(value: Any) -> bool:
    """Return whether a value is a column or table of Polars that holds Python objects."""
    if is_instance(value, "polars", "Series"):
        return bool(value.dtype == sys.modules["polars"].Object)
    return is_instance(value, "polars", "DataFrame") and any(map(has_polars_objects, value))


def import_arrow(value: Any) -> Any:
    """Import a value as a `pyarrow.ChunkedArray`. A table becomes a column of structs."""
    if is_instance(value, "pyarrow", "ChunkedArray"):
        # pyarrow 18 can crash when it exports string views through the C interface.
        return value
    if has_polars_objects(value):
        raise TypeError("polars exports an Object as its address: convert it with to_list()")
    try:
        pyarrow = importlib.import_module("pyarrow")
    except ImportError:
        raise TypeError(
            f"a {type(value).__name__} is Arrow data, whose nulls we can't see without pyarrow: "
            "install pyarrow, or convert the value to an ndarray"
        ) from None
    return pyarrow.chunked_array(value)


def from_arrow(value: Any) -> Any:
    """Like `import_arrow`, but decodes runs, dictionaries and views."""
    column = import_arrow(value)
    pyarrow = sys.modules["pyarrow"]
    if pyarrow.types.is_run_end_encoded(column.type):
        column = importlib.import_module("pyarrow.compute").run_end_decode(column)
    if pyarrow.types.is_dictionary(column.type):
        # The dictionary itself can contain a null.
        column = column.cast(column.type.value_type)
    # pyarrow can't drop the nulls of these types.
    views = {"string_view": pyarrow.large_string(), "binary_view": pyarrow.large_binary()}
    return column.cast(views[str(column.type)]) if str(column.type) in views else column


def exports_dlpack(value: Any) -> bool:
    """Return whether a value is an array that NumPy and Arrow have no rules for."""
    # From NumPy 2.6 on, its scalars have this method too.
    return hasattr(type(value), "__dlpack__") and not (
        isinstance(value, (np.ndarray, np.generic)) or exports_arrow(value)
    )


def from_dlpack(value: Any) -> NDArray[Any]:
    """Return the elements of a value that `exports_dlpack`, if possible without copying them."""
    if is_instance(value, "torch", "Tensor"):
        # DLPack would refuse a gradient, and ignore a pending negation.
        value = value.detach().resolve_conj().resolve_neg()
        torch = sys.modules["torch"]
        if value.dtype == torch.bfloat16:
            dtype = importlib.import_module("ml_dtypes").bfloat16
            return from_dlpack(value.view(torch.int16)).view(dtype)
    if hasattr(value, "__array__"):
        # NumPy's own protocol has more dtypes, but some packages only define it to refuse.
        with suppress(TypeError, RuntimeError):
            return np.asarray(value)
    if value.__dlpack_device__()[0] not in _HOST_DEVICES:
        raise TypeError(f"the {type(value).__name__} is not in main memory: move it to the CPU")
    return np.from_dlpack(value)
