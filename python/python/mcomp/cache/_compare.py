"""Finds a difference between a cached sample and the one that its dataset returns now.

Types, keys, shapes, integers and bytes must be equal. Floats only have to be close, because their
last digits depend on the machine and the number of threads. We skip text, since it often holds a
path or an ID that varies harmlessly, and any object that we can't look into.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import datetime
import numbers
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._named_bytes import is_instance

_TOLERANCE = 1e-3
"""How far a float can be off, as a share of the largest finite value in its array."""

_EXACT_TYPES = (numbers.Number, bytes, bytearray, datetime.date, datetime.timedelta)
_TEXT_KINDS = "SUT"


def first_difference(cached: Any, fresh: Any) -> str | None:
    """Describe a difference, as in "sample['label'] was 1, and is now 2", or return None."""
    pending = collections.deque([("sample", cached, fresh)])
    # A pickled sample can have cycles. We keep the values alive, so that their IDs stay unique.
    visited: dict[tuple[int, int], Any] = {}
    while pending:
        path, old, new = pending.popleft()
        if old is new or (id(old), id(new)) in visited:
            continue
        visited[id(old), id(new)] = old, new
        if type(old) is not type(new):
            return f"{path} had type {type(old).__name__}, and now has {type(new).__name__}"
        # Looking into a value runs the code of its class, which can raise anything.
        with contextlib.suppress(Exception):
            old = _plain(old)
            new = _plain(new)
            if problem := _own_difference(old, new):
                return f"{path}{problem}"
            old_parts = _parts(old)
            new_parts = _parts(new)
            for suffix in old_parts | new_parts:
                if suffix not in old_parts:
                    return f"{path}{suffix} is new"
                if suffix not in new_parts:
                    return f"{path}{suffix} is gone"
                pending.append((path + suffix, old_parts[suffix], new_parts[suffix]))
    return None


def _plain(value: Any) -> Any:
    """Convert floats, images, tensors and tables to ndarrays, or to dicts of their parts."""
    if is_instance(value, "torch", "Tensor"):
        # NumPy lacks bfloat16 and the floats of 8 bits.
        is_narrow = value.is_floating_point() and value.element_size() < 4
        return {value.dtype: (value.float() if is_narrow else value).numpy(force=True)}
    if is_instance(value, "numpy.ma", "MaskedArray"):
        return {"mask": np.ma.getmaskarray(value), "data": value.filled()}
    if is_instance(value, "pandas", "DataFrame"):
        return {(at, label): column for at, (label, column) in enumerate(value.items())}
    if is_instance(value, "pandas", "Series"):
        return {"index": value.index, "values": np.asarray(value)}
    if is_instance(value, "pyarrow", "Table"):
        return dict(zip(value.column_names, value.columns, strict=True))
    kind = type(value)
    is_array = hasattr(kind, "__array__") or hasattr(kind, "__array_interface__")
    return np.asarray(value) if is_array or isinstance(value, float | complex) else value


def _parts(value: Any) -> dict[str, Any]:
    """Return the values within a plain value, each under the suffix that extends its path."""
    if isinstance(value, Mapping):
        return {f"[{key!r}]": item for key, item in value.items()}
    if isinstance(value, list | tuple):
        return {f"[{at}]": item for at, item in enumerate(value)}
    if isinstance(value, np.ndarray):
        if value.dtype == object:
            return {f".flat[{at}]": item for at, item in enumerate(value.flat)}
        return {f"[{name!r}]": value[name] for name in value.dtype.names or ()}
    if dataclasses.is_dataclass(value):
        return {f".{field.name}": getattr(value, field.name) for field in dataclasses.fields(value)}
    return {f".{name}": item for name, item in getattr(value, "__dict__", {}).items()}


def _own_difference(old: Any, new: Any) -> str | None:
    """Compare two plain values of one type, except for their `_parts`."""
    if isinstance(old, np.ndarray):
        return _array_difference(old, new)
    if isinstance(old, _EXACT_TYPES) and old != new:
        return f" was {old!r:.40}, and is now {new!r:.40}"
    return None


def _array_difference(old: NDArray[Any], new: NDArray[Any]) -> str | None:
    if old.shape != new.shape:
        return f" had shape {old.shape}, and now has {new.shape}"
    kind = old.dtype.kind
    has_parts = kind == "O" or old.dtype.names is not None
    if kind == new.dtype.kind and (kind in _TEXT_KINDS or has_parts):
        return None
    if old.dtype != new.dtype:
        return f" had dtype {old.dtype}, and now has {new.dtype}"
    if kind in "fc":
        with np.errstate(all="ignore"):
            largest = np.abs(old[np.isfinite(old)]).max(initial=0)
            differs = ~np.isclose(old, new, rtol=0, atol=_TOLERANCE * largest, equal_nan=True)
    elif kind in "mM":
        differs = (old != new) & ~(np.isnat(old) & np.isnat(new))
    else:
        differs = old != new
    if not differs.any():
        return None
    at = tuple(map(int, np.unravel_index(differs.argmax(), old.shape)))
    return f"{list(at) or ''} was {old[at]}, and is now {new[at]}"
