"""Recognizes ndarrays that came from reading a whole array, for the warning about lost keys."""

from __future__ import annotations

from typing import Any

from numpy.typing import NDArray

_MAX_NAMES = 4096

_latest: dict[str, tuple[int, bytes]] = {}
"""By name, the `_fingerprint` of the latest copy."""


def remember(name: str, copy: NDArray[Any]) -> None:
    """Record that `copy` is the result of reading all of the array `name`."""
    if len(_latest) >= _MAX_NAMES:
        _latest.clear()
    _latest[name] = _fingerprint(copy)


def is_copy_of(name: str, value: NDArray[Any]) -> bool:
    """Return whether an ndarray is the latest result of reading all of the array `name`."""
    return name in _latest and _latest[name] == _fingerprint(value)


def _fingerprint(value: NDArray[Any]) -> tuple[int, bytes]:
    # Python reuses IDs. A weak reference would be exact, but would make `ndarray.resize` fail.
    start = value.ravel("K")[: 64 // (value.itemsize or 1)].tobytes() if value.flags.forc else b""
    return id(value), start
