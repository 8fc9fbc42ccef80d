"""The attributes that decide what a variable's numbers mean, as the CF conventions define them.

The number 700 can stand for 700 K, for 280 K in packed form, for a day in one of several calendars,
or for a missing value. We never convert between such meanings. Instead, a new array keeps the
attributes of its value, and an existing one refuses a value whose attributes contradict its own.

See https://cfconventions.org/cf-conventions/cf-conventions.html, sections 2.5.1, 4.4 and 8.1.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Protocol

import numpy as np

from mcomp._casts import _lossless
from mcomp._errors import make
from mcomp._storage._variable import FILL_KEYS, is_neutral_fill

UNIT_KEYS = ("units", "calendar")
PACKING_KEYS = ("scale_factor", "add_offset", "_Unsigned")
KEYS = (*UNIT_KEYS, *PACKING_KEYS, *FILL_KEYS)

_NEUTRAL_SCALING = {"scale_factor": 1, "add_offset": 0}
_CALENDAR_ALIASES = {"gregorian": "standard", "365_day": "noleap", "366_day": "all_leap"}


class Described(Protocol):
    """Values with attributes, such as a `Source` or a variable of xarray."""

    @property
    def dtype(self) -> np.dtype[Any]: ...

    @property
    def attrs(self) -> Mapping[Any, Any]: ...

    @property
    def encoding(self) -> Collection[Any]:
        """The attributes of a file that its reader has already applied to the values."""


def check(target: str, dtype: np.dtype[Any], attrs: Mapping[str, Any], given: Described) -> None:
    """Raise if the given numbers would mean something else in an array with these attributes.

    `target` is what the error calls that array.
    """
    for key in KEYS:
        if key not in attrs and key not in given.attrs and key != "calendar":
            continue
        ours = _effect(attrs, key, dtype)
        theirs = _effect(given.attrs, key, dtype)
        if theirs is None:
            # Arithmetic drops xarray's encoding, so floats alone can show that values are decoded.
            takes_no_floats = key in _NEUTRAL_SCALING or dtype.kind in "iu"
            is_unpacked = given.dtype.kind == "f" and takes_no_floats and key not in UNIT_KEYS
            differs = ours is not None and (is_unpacked or key in given.encoding)
        elif ours is None:
            differs = key not in UNIT_KEYS
        else:
            differs = not np.array_equal(ours, theirs)
        if differs:
            raise make("usage", f"{target} {_difference(key, ours, theirs)}")
    _check_unsigned(given.attrs, given.dtype, dtype)


def _difference(key: str, ours: Any, theirs: Any) -> str:
    own = f"has no {key}" if ours is None else f"has the {key} {ours}"
    if theirs is None:
        return f"{own}, but the values are decoded: store them with other decoded values"
    if key in UNIT_KEYS:
        remedy = "convert them, or pass them without attributes if both mean the same"
    else:
        remedy = (
            "decode them as xarray.open_dataset() does, and store them with other decoded values. "
            "To keep them encoded, put() them under a name of their own"
        )
    return f"{own}, but the values have {theirs}: {remedy}"


def check_operands(given: Described) -> None:
    """Raise if the servers can't compute with these numbers as they would with decoded ones."""
    for key in "add_offset", "_Unsigned", *FILL_KEYS:
        if (value := _effect(given.attrs, key, given.dtype)) is not None:
            raise make(
                "usage",
                f"the values have the {key} {value}, which the servers would ignore: decode them "
                "as xarray.open_dataset() does, and replace the missing ones with fillna()",
            )


def attrs_for_copy(given: Described, dtype: np.dtype[Any], chosen: Any) -> Any:
    """Return the attributes for a copy in `dtype`. `chosen` is the argument `attrs` of `put`."""
    if chosen is None:
        return after_cast(given.attrs, given.dtype, dtype)
    if not isinstance(chosen, Mapping):
        return chosen
    for key in _NEUTRAL_SCALING:
        if key in given.encoding and _effect(chosen, key, dtype) is not None:
            raise make(
                "usage",
                f"attrs has the {key} {chosen[key]}, but the values have already been unpacked: "
                "leave out 'scale_factor' and 'add_offset'",
            )
    # The caller can do without the units, but not without what it takes to decode the numbers.
    needed = [key for key in KEYS if key != "units" and key not in chosen]
    return after_cast(select(given.attrs, given.dtype, needed), given.dtype, dtype) | dict(chosen)


def select(attrs: Mapping[str, Any], dtype: np.dtype[Any], keys: Collection[str]) -> dict[str, Any]:
    """Return those of a variable's attributes that have these keys, and can apply to its dtype."""
    selected = {}
    for key in keys:
        if key in attrs and (key in UNIT_KEYS or dtype.kind in "iuf"):
            value = _plain(attrs[key])
            # This leaves out None, and h5py's placeholder for an empty attribute.
            if np.asarray(value).dtype.kind in "biufU":
                selected[key] = value
    return selected


def after_cast(attrs: Mapping[str, Any], old: np.dtype[Any], new: np.dtype[Any]) -> dict[str, Any]:
    """Return the attributes for elements that are cast, whose fill values must be cast too."""
    result = dict(attrs)
    if old == new:
        return result
    _check_unsigned(attrs, old, new)
    for key in FILL_KEYS:
        fill = _effect(attrs, key, old)
        if not _is_numeric(fill):
            continue
        try:
            result[key] = _lossless.cast(fill, new.newbyteorder("="))[()]
        except (TypeError, ValueError, OverflowError) as error:
            text = f"the values have the {key} {fill}, which dtype {new} cannot hold"
            raise make("usage", f"{text}: keep their dtype, {old}") from error
    return result


def _check_unsigned(attrs: Mapping[str, Any], old: np.dtype[Any], new: np.dtype[Any]) -> None:
    """Raise if signed integers stand for unsigned ones, and a cast would extend their sign."""
    if _effect(attrs, "_Unsigned", old) is not None and not np.can_cast(old, new, "equiv"):
        raise make(
            "usage",
            f"the values have the attribute _Unsigned, which a cast from {old} to {new} would "
            "ignore: decode them as xarray.open_dataset() does, or keep their dtype",
        )


def _effect(attrs: Mapping[str, Any], key: str, dtype: np.dtype[Any]) -> Any:
    """Return an attribute in a form that we can compare, or None if it has no effect.

    `dtype` is that of the array, which rounds a fill value along with the elements that have it.
    """
    value = _plain(attrs.get(key))
    if key == "calendar" and " since " in str(_plain(attrs.get("units"))):
        value = str(value or "standard").lower()
        return _CALENDAR_ALIASES.get(value, value)
    if value is None:
        return None
    if key == "units":
        return str(value)
    if key in _NEUTRAL_SCALING and np.array_equal(value, _NEUTRAL_SCALING[key]):
        return None
    if key in FILL_KEYS and is_neutral_fill(value):
        return None
    if key in FILL_KEYS and dtype.kind == "f" and _is_numeric(value):
        with np.errstate(over="ignore"):
            return np.asarray(value).astype(dtype)[()]
    return value


def _plain(value: Any) -> Any:
    """Unwrap an attribute. HDF5 files often have bytes for text, and arrays of one element."""
    if isinstance(value, (np.ndarray, list)) and np.size(value) == 1:
        value = np.ravel(value)[0]
    return value.decode(errors="surrogateescape") if isinstance(value, bytes) else value


def _is_numeric(value: Any) -> bool:
    return np.asarray(value).dtype.kind in "iuf"
