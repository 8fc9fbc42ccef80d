"""Values that know more than their elements: which of them are missing, or what units they have.

NumPy drops both when it converts such a value. It then exposes the placeholders of masked elements,
which in a netCDF file are typically 1e20, and stores 1 km and 1 m as the same number. As in
`_sources`, we recognize the types of other packages without importing them.
"""

from __future__ import annotations

import array
import datetime
import itertools
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._casts import _lossless, _padding, _protocols
from mcomp._named_bytes import is_instance

SCALARS = frozenset(
    {bool, int, float, complex, str, bytes, datetime.date, datetime.datetime, datetime.timedelta}
    | {type(None)}
    | set(np.sctypeDict.values())
)
"""The usual types of single elements, none of which has a mask or units."""

_MISSING = {"f": np.nan, "c": np.nan, "m": "NaT", "M": "NaT", "S": "", "U": "", "O": None}
"""What a masked element becomes, by `dtype.kind`.

The string kinds are included because netCDF4 masks the NUL characters that pad a string. Replacing
those with "" restores the padding.
"""


class PlainList(list[Any]):
    """A list that `has_objects` has already searched in vain, which saves a second search."""


def is_nested(value: Any) -> bool:
    """Return whether a value is a sequence that can contain arbitrary objects, such as a deque."""
    if isinstance(value, (list, tuple)):
        return True
    is_flat = isinstance(value, (str, bytes, bytearray, memoryview, range, array.array))
    return not is_flat and isinstance(value, Sequence) and not hasattr(value, "__array__")


def marked_if_plain(value: Any) -> Any:
    """Return a list of numbers and ndarrays as a `PlainList`, and any other value as it is."""
    return PlainList(value) if type(value) is list and not has_objects(value) else value


def map_objects(value: Any, function: Callable[[Any], Any]) -> Any:
    """Apply a function to each item of a sequence that `has_objects`. Other values stay."""
    value = marked_if_plain(value)
    if not (is_nested(value) and has_objects(value)):
        return value
    items = list(map(function, value))
    return tuple(items) if isinstance(value, tuple) else items


def has_objects(items: Iterable[Any]) -> bool:
    """Return whether a nested list contains anything but plain scalars and ndarrays.

    We compare the types of a whole nesting level at once, because a list can hold millions of
    numbers.
    """
    if type(items) is PlainList:
        return False
    for _ in range(_lossless.MAX_DIMENSIONS):
        kinds = set(map(type, items)) - SCALARS
        if not kinds:
            return False
        for kind in kinds - {list, PlainList, tuple, np.ndarray}:
            # The times of pandas are subclasses of these.
            if not issubclass(kind, (datetime.date, datetime.timedelta)):
                return True
        if kinds.isdisjoint((list, tuple)):
            return False
        # Visit each distinct row once, in case a list contains itself several times.
        rows = {id(item): item for item in items if type(item) in (list, tuple)}
        items = list(itertools.chain.from_iterable(rows.values()))
    return False


def refuse_units(value: Any) -> None:
    """Raise if a value is a quantity of pint, astropy or unyt, or a column or image with a unit."""
    if is_instance(value, "numpy.ma", "MaskedArray") and not hasattr(value, "unit"):
        value = value.data
    if is_instance(value, "pint.facets.plain", "PlainQuantity"):
        remedy = "value.m_as(unit)"
    elif is_instance(value, "astropy.units", "Quantity") or is_instance(
        value, "unyt", "unyt_array"
    ):
        remedy = "value.to_value(unit)"
    elif is_instance(value, "astropy.table.column", "BaseColumn") and value.unit is not None:
        remedy = "column.data"
    elif is_instance(value, "astropy.nddata", "NDData") and value.unit is not None:
        remedy = "np.ma.array(value.data, mask=value.mask)"
    else:
        return
    unit = value.units if hasattr(value, "units") else value.unit
    raise TypeError(
        f"the values have the unit {str(unit)!r}, which the array would lose: "
        f"pass plain numbers in the array's unit, as from {remedy}"
    )


def to_numpy(value: Any) -> Any:
    """Refuse a value with units, and convert the masks of other packages to NumPy's."""
    refuse_units(value)
    if is_instance(value, "astropy.utils.masked", "Masked"):
        return np.ma.array(value.unmasked, mask=value.mask)
    if is_instance(value, "astropy.table", "Table"):
        for column in value.itercols():
            refuse_units(column)
        return value.as_array()
    if is_instance(value, "astropy.table", "Row"):
        return to_numpy(value.table[[value.index]]).reshape(())
    if is_instance(value, "astropy.nddata", "NDData"):
        return np.ma.array(value.data, mask=False if value.mask is None else value.mask)
    if is_instance(value, "pyarrow", "FixedShapeTensorScalar"):
        # Arrow's own conversions get the strides of a permuted tensor wrong.
        if not value.is_valid:
            return np.ma.masked
        tensor = to_numpy(value.value.values).reshape(value.type.shape)
        return tensor.transpose(value.type.permutation or range(tensor.ndim))
    if _protocols.exports_arrow(value):
        return _from_arrow_column(_protocols.from_arrow(value))
    if _protocols.exports_dlpack(value):
        return _protocols.from_dlpack(value)
    pandas = sys.modules.get("pandas")
    if pandas is None:
        return value
    if value is pandas.NA:
        return np.ma.masked
    is_column = isinstance(
        value, (pandas.Series, pandas.Index, pandas.api.extensions.ExtensionArray)
    )
    if not is_column or isinstance(value.dtype, np.dtype):
        return value
    mask = np.asarray(value.isna())
    if not mask.any():
        return value
    return _with_gaps(np.asarray(value[~mask]), mask)


def _from_arrow_column(column: Any) -> Any:
    """Convert nulls to a mask, and lists or tensors of a fixed size to further axes."""
    if is_instance(column.type, "pyarrow", "FixedShapeTensorType"):
        shape = column.type.shape
        tensors = to_numpy(column.combine_chunks().storage).reshape(len(column), *shape)
        axes = column.type.permutation or range(len(shape))
        return tensors.transpose(0, *(axis + 1 for axis in axes))
    present = column.drop_null() if column.null_count > 0 else column
    if hasattr(column.type, "list_size"):
        items = to_numpy(present.combine_chunks().flatten())
        values = items.reshape(len(present), column.type.list_size, *items.shape[1:])
    else:
        values = np.asarray(present)
    return _with_gaps(values, np.asarray(column.is_null())) if column.null_count > 0 else values


def _with_gaps(present: NDArray[Any], is_missing: NDArray[np.bool_]) -> Any:
    """Rebuild a nullable column. Converting it as a whole would round its integers to floats."""
    column = np.ma.array(np.zeros((len(is_missing), *present.shape[1:]), present.dtype), mask=True)
    column[~is_missing] = present
    return column


def has_masked_elements(value: Any) -> bool:
    """Return whether any element of a masked array is masked."""
    # The mask of a record has one flag for each field.
    return bool(np.ascontiguousarray(value.mask).view(bool).any())


def filled(value: Any, dtype: np.dtype[Any], *, is_exact: bool) -> NDArray[Any]:
    """Cast a masked array to `dtype`, with NaN, NaT or "" in place of its masked elements."""
    if value.dtype.names is not None:
        _lossless.check_kinds(value.dtype, dtype)
    kind = "f" if dtype.name == "bfloat16" else dtype.kind
    if kind not in _MISSING:
        raise ValueError(
            f"the values have masked elements, but dtype {dtype} has no NaN: store them in an "
            "array of floats, or choose a marker with filled(), fillna(), fill_null() or "
            "netCDF4's set_auto_mask(False)"
        )
    result = np.full(value.shape, _MISSING[kind], dtype)
    # We only cast the other elements, because a placeholder need not fit in `dtype`.
    is_present = ~value.mask
    present = np.asarray(value)[is_present]
    if present.size > 0:
        result[is_present] = _lossless.cast(present, dtype) if is_exact else present
    return _padding.clear(result)
