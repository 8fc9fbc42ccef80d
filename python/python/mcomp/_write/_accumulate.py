"""Which elements the servers can do arithmetic on, for `add_at`, `min_at` and `max_at`."""

from __future__ import annotations

import numpy as np

from mcomp._errors import make
from mcomp._operations import ADD, Operation
from mcomp._storage._view import View

_TYPES = {
    np.dtype(name).str: name
    for name in ("i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8")
}
"""The dtypes that servers can do arithmetic on. Maps `dtype.str` to the Rust client's name."""


def type_name(view: View, operation: Operation) -> str:
    """Return the native client's name for a view's dtype. Raises if `operation` can't handle it."""
    method = f"{operation.name}_at"
    part = view.dtype
    if part.fields:
        numeric = [field for field in part.fields if part[field].base.kind in "iufc"]
        field = [*numeric, *part.fields][0]
        size = part[field].base.alignment
        is_aligned = part.itemsize % size == 0 and part.fields[field][1] % size == 0
        first = "" if is_aligned else "create the dtype with align=True, and then "
        raise TypeError(
            f"{method} does not support records of dtype {part}: {first}update one field of "
            f"all records with a.{method}({field!r}, values). To choose the records too, "
            "keep each field in an array of its own"
        )
    if part.kind == "c":
        # To the servers, a complex number is two floats.
        part = np.dtype(f"{part.byteorder}f{part.itemsize // 2}")
    name = _TYPES.get(part.str)
    if name is None and not (part.name == "bfloat16" and part.isnative):
        raise TypeError(
            f"{method} does not support dtype {view.dtype}: "
            "use native integers, or floats or complex numbers of at most double precision"
        )
    if view.dtype.kind == "c" and operation != ADD:
        raise TypeError(
            f"{method} does not support dtype {view.dtype}, which has no order: "
            "keep the real and imaginary parts in separate arrays"
        )
    strides = [
        stride for length, stride in zip(view.shape, view.strides, strict=True) if length > 1
    ]
    if any(offset % part.itemsize for offset in (view.offset, *strides)):
        raise make(
            "usage",
            f"the {view.dtype} elements are not aligned, which {method} requires: "
            "create the structured dtype with align=True",
        )
    return name or "bfloat16"
