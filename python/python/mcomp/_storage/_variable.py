"""What an array knows about the dataset of `mcomp.xarray` that it is a variable of.

A variable is an ordinary array with a few more labels, so a program can attach and write it without
xarray. Such a write must still keep the dataset's rules, so we need to know them here.
docs/internals/arrays.md specifies the labels, and the dataset's own allocation.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core
from mcomp._casts import _convert, _lossless, _padding
from mcomp._errors import Error, NotFoundError, make
from mcomp._named_bytes import VARIABLE
from mcomp._storage import _annotations, _transfer

FORM = "form"
"""The key of the label that says how a variable stores Python objects. See `Form`."""

PACKED = "packed"
"""The key of the label with the offset of a packed variable's *changed flag* within its dataset.

A file can store a variable in a narrower type, such as scaled integers, and we remember that for
`to_netcdf`. But xarray silently wraps values that don't fit. So the first write to such a variable
sets this byte, and a dataset that is opened afterwards no longer packs the variable.
"""

CHANGED_FLAGS = range(64, 4096)
"""Where a dataset has these flags. Its length and its last keyed append come before them."""

MANIFEST_OFFSET = CHANGED_FLAGS.stop

FILL_KEYS = ("_FillValue", "missing_value")

_WIDEN = (
    "for longer strings, put() the dataset with a dtype such as 'U64' in the variable's encoding"
)


@dataclass
class Form:
    """Converts between a variable's values and its stored elements. Here, they are the same."""

    dtype: np.dtype[Any]
    """The dtype of the stored elements."""

    def encode(self, values: Any) -> NDArray[Any]:
        """Return the elements for these values. Raises if `decode` would not give them back."""
        try:
            elements = _convert.convert(values, self.dtype, "exact")
        except ValueError as error:
            if self.dtype.kind in "SU":
                error.add_note(_WIDEN)
            raise
        # Padding bytes can hold anything, but a repeated append must have the same digest.
        if _padding.is_in(self.dtype):
            elements = _transfer.copy_of(elements)
        return elements

    def convert(self, value: Any, dtype: np.dtype[Any], casting: _convert.Casting) -> Any:
        """Like `_convert.convert`, for the variable's elements or one of their fields."""
        return self.encode(value) if casting == "exact" else _convert.convert(value, dtype, casting)

    def decode(self, elements: NDArray[Any]) -> NDArray[Any]:
        """Return the values of these elements."""
        return elements

    def is_missing(self, elements: NDArray[Any]) -> NDArray[np.bool_]:
        """Return which elements stand for a missing value, such as NaN or NaT."""
        return np.asarray(elements != elements)

    @property
    def value_dtype(self) -> np.dtype[Any]:
        """The dtype that `decode` returns."""
        return self.dtype


@dataclass
class Objects(Form):
    """The base of the forms for Python objects, which can also be missing."""

    missing: Any
    """The element that stands for a missing value. It is the array's fill value."""

    def encode(self, values: Any) -> NDArray[Any]:
        objects = to_objects(values)
        is_present = ~find_missing(objects)
        elements = np.full(objects.shape, self.missing, self.dtype)
        if is_present.any():
            elements[is_present] = self._encode_present(objects[is_present].tolist())
        return elements

    def convert(self, value: Any, dtype: np.dtype[Any], casting: _convert.Casting) -> Any:
        if casting != "unsafe":
            return super().convert(value, dtype, casting)
        value = _convert.convert(value, self.value_dtype, "unsafe")
        # The array returns stored elements, so it must also accept them.
        if isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind == dtype.kind:
            return _lossless.cast(value, dtype)
        return self.encode(value)

    def decode(self, elements: NDArray[Any]) -> NDArray[Any]:
        # We copy the elements, and each then needs a pointer and an object of about 56 bytes.
        _core.check_copy(elements.nbytes + 64 * elements.size, "load a part of the variable")
        objects = np.full(elements.shape, np.nan, object)
        is_present = ~self.is_missing(elements)
        if is_present.any():
            objects[is_present] = self._decode_present(elements[is_present])
        return objects

    def is_missing(self, elements: NDArray[Any]) -> NDArray[np.bool_]:
        return np.asarray(elements == self.missing)

    @property
    def value_dtype(self) -> np.dtype[Any]:
        return np.dtype(object)

    def label(self) -> tuple[str, str]:
        """Return the label from which `form_of` rebuilds this form."""
        raise NotImplementedError

    def _encode_present(self, items: list[Any]) -> NDArray[Any]:
        raise NotImplementedError

    def _decode_present(self, elements: NDArray[Any]) -> NDArray[Any]:
        raise NotImplementedError

    def _wrong_type(self, found: object) -> TypeError:
        raise NotImplementedError


class Strings(Objects):
    """Instances of `str` or of `bytes`, stored in a dtype of fixed width."""

    def label(self) -> tuple[str, str]:
        return FORM, '"strings"'

    def _encode_present(self, items: list[Any]) -> NDArray[Any]:
        width = width_of(self.dtype)
        for item in items:
            if not isinstance(item, self._item_type):
                raise self._wrong_type(type(item).__name__)
            if len(item) > width:
                raise ValueError(
                    f"{item!r:.80} is longer than the {width} characters that the variable has "
                    f"room for: {_WIDEN}"
                )
            if item == self.missing:
                raise ValueError(f"{item!r} marks the variable's missing strings: use another one")
        return _lossless.cast(np.array(items, object), self.dtype)

    def _decode_present(self, elements: NDArray[Any]) -> NDArray[Any]:
        return elements

    @property
    def _item_type(self) -> type[str] | type[bytes]:
        return str if self.dtype.kind == "U" else bytes

    def _wrong_type(self, found: object) -> TypeError:
        return TypeError(
            f"the variable holds {self._item_type.__name__}, not {found}: convert the values with "
            "astype()"
        )


@dataclass
class Dates(Objects):
    """Dates of cftime, stored as integers."""

    UNITS = "microseconds since 1970-01-01"
    """This is cftime's full resolution, and covers 292,000 years each way."""

    calendar: str
    has_year_zero: bool

    def label(self) -> tuple[str, str]:
        fields = {"calendar": self.calendar, "has_year_zero": self.has_year_zero}
        return FORM, _annotations.to_json(fields)

    def _encode_present(self, items: list[Any]) -> NDArray[Any]:
        import cftime

        for item in items:
            if not isinstance(item, cftime.datetime):
                raise self._wrong_type(type(item).__name__)
            # cftime would keep the year, month and day, and so silently mean another day.
            if item.calendar != self.calendar or (
                item.year < 1 and item.has_year_zero != self.has_year_zero
            ):
                raise self._wrong_type(repr(item))
        numbers = cftime.date2num(items, self.UNITS, self.calendar, self.has_year_zero)
        return _lossless.cast(np.asarray(numbers), self.dtype)

    def _decode_present(self, elements: NDArray[Any]) -> NDArray[Any]:
        import cftime

        return cftime.num2date(
            elements, self.UNITS, self.calendar, has_year_zero=self.has_year_zero
        )

    def _wrong_type(self, found: object) -> TypeError:
        return TypeError(
            f"the variable holds cftime dates of the calendar {self.calendar!r}, not {found}: "
            "convert the values with convert_calendar(use_cftime=True)"
        )


def width_of(dtype: np.dtype[Any]) -> int:
    """Return how many characters a string dtype has room for."""
    return dtype.itemsize // (4 if dtype.kind == "U" else 1)


def to_objects(values: Any) -> NDArray[Any]:
    """Convert values to an array of Python objects, with None for masked elements."""
    values = _convert.convert(values, np.dtype(object), "unsafe")
    if isinstance(values, np.ndarray) and values.dtype.kind in "mM":
        # A cast would turn some of these into plain integers.
        return np.array(list(values.flat), object).reshape(values.shape)
    return np.asarray(values, object)


def find_missing(objects: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which Python objects are None, NaN, NaT or pandas' NA."""
    not_available = getattr(sys.modules.get("pandas"), "NA", None)
    flags = [item is None or item is not_available or item != item for item in objects.flat]
    return np.array(flags, bool).reshape(objects.shape)


def is_neutral_fill(value: Any) -> bool:
    """Return whether a fill value is absent or NaN, and so hides no other value."""
    return value is None or (isinstance(value, (float, np.floating)) and bool(np.isnan(value)))


def form_of(allocation: _core.Allocation, layout: _core.Layout, dtype: np.dtype[Any]) -> Form:
    """Return an array's form. Any client can have written the label."""
    text = dict(allocation.labels).get(FORM)
    if text is None:
        return Form(dtype)
    fill_value = np.frombuffer(layout.fill_value(allocation), dtype)[0]
    match _annotations.from_json(text):
        case "strings" if dtype.kind in "SU":
            return Strings(dtype, fill_value)
        case {"calendar": str(calendar), "has_year_zero": bool(has_year_zero)} if dtype == "<i8":
            return Dates(dtype, fill_value, calendar, has_year_zero)
    raise _invalid_label(allocation, FORM)


def changed_flag_of(allocation: _core.Allocation) -> int | None:
    """Return the offset of a variable's changed flag, or None if the variable is not packed."""
    text = dict(allocation.labels).get(PACKED)
    if text is None:
        return None
    if text.isdecimal() and int(text) in CHANGED_FLAGS:
        return int(text)
    raise _invalid_label(allocation, PACKED)


def _invalid_label(allocation: _core.Allocation, key: str) -> Error:
    return make("usage", f"{allocation.name!r} has an invalid {key} label: put() its dataset again")


def length_layout(max_length: int) -> _core.Layout:
    """Describe a dataset's allocation as an array of up to this many empty rows."""
    return _core.Layout('"|u1"', 1, (0, 0), (max_length, 0), "C", False)


def read_manifest(handle: _core.Cluster, dataset: _core.Allocation) -> dict[str, Any]:
    """Load and validate the description of a dataset, which any client could have written."""
    text = bytearray(max(dataset.size - MANIFEST_OFFSET, 0))
    if text:
        handle.read_into(MANIFEST_OFFSET, text)
    manifest = _annotations.from_json(text)
    match manifest:
        case {
            "attrs": dict(),
            "encoding": dict(),
            "maxshape": None | [str(), int()],
            "variables": dict(variables),
        } if all(map(_is_entry, variables.values())):
            return dict(manifest)
    raise make("usage", f"the dataset {dataset.name!r} is damaged: put() it again")


def _is_entry(entry: Any) -> bool:
    match entry:
        case {"is_coordinate": bool(), "encoding": dict(), "attrs": None | dict()}:
            return True
    return False


class Membership:
    """An array's link to its dataset, which we look up only when we need it."""

    def __init__(self, handle: _core.Cluster, allocation: _core.Allocation) -> None:
        self._handle = handle
        self._allocation = allocation
        self._dataset: tuple[_core.Cluster, _core.Allocation] | None = None
        self._is_marked = False
        self.dataset_id, _, self.key = dict(allocation.labels).get(VARIABLE, "").partition("/")

    @classmethod
    def of(cls, handle: _core.Cluster, allocation: _core.Allocation) -> Membership | None:
        """Return the link of an array, or None if it is no variable or is still a draft."""
        if allocation.name is None or VARIABLE not in dict(allocation.labels):
            return None
        return cls(handle, allocation)

    def dataset(self) -> tuple[_core.Cluster, _core.Allocation]:
        """Return the dataset's handle and allocation. Raises `NotFoundError` if it is gone."""
        if self._dataset is None:
            allocation = self._handle.dataset_of(self._allocation)
            self._dataset = self._handle.open(allocation), allocation
        return self._dataset

    def attrs(self) -> dict[str, Any]:
        """Read the attributes that were too large for the variable's label."""
        entry = read_manifest(*self.dataset())["variables"].get(self.key)
        if entry is None or entry["attrs"] is None:
            raise _invalid_label(self._allocation, "attrs")
        return entry["attrs"]

    def has_changed(self) -> bool:
        """Read the variable's changed flag, if it has one."""
        flag = bytearray(1)
        offset = changed_flag_of(self._allocation)
        if offset is not None:
            self.dataset()[0].read_into(offset, flag)
        return flag != b"\0"

    def before_write(self) -> None:
        """Set the variable's changed flag, if it has one."""
        if self._is_marked:
            return
        offset = changed_flag_of(self._allocation)
        if offset is not None:
            # A variable that has been restored under another name has no dataset to tell.
            with suppress(NotFoundError):
                self.dataset()[0].write(offset, b"\1")
        self._is_marked = True
