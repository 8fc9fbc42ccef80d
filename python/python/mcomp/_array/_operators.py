"""The special methods of `Array`, such as iteration, comparison and arithmetic.

Most of them exist because Python's default would silently do the wrong thing. A few only replace
Python's error with a more helpful one. We don't define numeric conversions or unary operators, so
those raise Python's usual `TypeError`. Except for those in `_functions` and `_reductions`, NumPy's
functions read the whole array through `__array__`. They all refuse to use it as an output.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from mcomp._array import _functions
from mcomp._storage._storage import Stored

XARRAY_ATTRIBUTES = ("coords", "isel", "sel", "to_netcdf", "to_zarr", "values")
"""What users of xarray are likely to try on an array that has dimension names."""

_WITHOUT_A_COPY = (
    "or use a.to_dask() if the array is large. a.mapped() needs no copy either, but NumPy's result "
    "and temporaries must fit"
)

_IN_PLACE_REMEDIES = {
    "fill": "a[...] = value",
    "flat": "a[...].flat to read, and a[np.unravel_index(index, a.shape)] = values to write",
    "itemset": "a[index] = value",
    "partition": "a[...] = np.partition(a, kth)",
    "put": "a[np.unravel_index(index, a.shape)] = values",
    "setfield": "a[field] = value",
    "setflags": "mcomp.attach(name, mode='r') for a read-only array",
    "sort": "a[...] = np.sort(a)",
}
"""What replaces the attributes of an ndarray that change it, since ``a[...]`` is read-only."""


class Operators(Stored):
    """The base class of `Array`. Each method here either behaves as on an ndarray, or raises."""

    __slots__ = ()

    __array_function__ = _functions.OnClassOnly(_functions.dispatch_function)
    __array_ufunc__ = _functions.OnClassOnly(_functions.dispatch_ufunc)

    if TYPE_CHECKING:

        def _loop(self, step: int) -> Iterator[Any]: ...

    else:
        # Hidden from type checkers, which would otherwise accept any attribute name.
        def __getattr__(self, name: str) -> NoReturn:
            if name in XARRAY_ATTRIBUTES:
                raise AttributeError(f"only xarray has {name!r}: use a.to_xarray().{name}")
            if name in _IN_PLACE_REMEDIES:
                raise AttributeError(
                    f"a shared array has no attribute {name!r}: use {_IN_PLACE_REMEDIES[name]}"
                )
            remedy = (
                f": use a[...].{name} to work on a copy, {_WITHOUT_A_COPY}"
                if hasattr(np.ndarray, name)
                else ""
            )
            raise AttributeError(f"a shared array has no attribute {name!r}{remedy}")

    def __len__(self) -> int:
        shape = self._storage.shape
        if not shape:
            raise TypeError("a 0-dimensional array has no length: use a[()] to read its value")
        return shape[0]

    def __iter__(self) -> Iterator[Any]:
        return self._loop(1)

    def __reversed__(self) -> Iterator[Any]:
        return self._loop(-1)

    def __bool__(self) -> bool:
        array = self._storage.frozen()
        if any(length != 1 for length in array.shape):
            raise ValueError(
                f"the truth value of an array of shape {array.shape} is ambiguous: "
                "use a.any() or a.size"
            )
        return bool(array[...])

    def __eq__(self, other: object) -> NoReturn:
        raise TypeError(
            f"a shared array has no operators: use `is`, or compare a[...], {_WITHOUT_A_COPY}"
        )

    __ne__ = __eq__
    __hash__ = None  # type: ignore[assignment]

    def __add__(self, other: object) -> Any:
        if type(other) in (bool, int, float, complex) or isinstance(other, Operators):
            raise TypeError(
                "a shared array has no operators: "
                f"compute with a[...], which is a copy, {_WITHOUT_A_COPY}"
            )
        # Let the other operand, such as an ndarray, compute the result.
        return NotImplemented

    __sub__ = __mul__ = __matmul__ = __truediv__ = __floordiv__ = __mod__ = __pow__ = __add__
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = __rmod__ = __rpow__ = __add__
    __lt__ = __le__ = __gt__ = __ge__ = __add__

    # Without in-place operators, `a += ndarray` would rebind `a` to a private sum and leave the
    # shared array unchanged.
    def __iadd__(self, other: object) -> NoReturn:
        raise TypeError(
            "a shared array has no operators: "
            "use add_at(), map(), or `a[...] += x`, which is not atomic"
        )

    __isub__ = __imul__ = __imatmul__ = __itruediv__ = __ifloordiv__ = __imod__ = __ipow__ = (
        __iadd__
    )
    __ilshift__ = __irshift__ = __iand__ = __ior__ = __ixor__ = __iadd__

    # By default, `copy` would go through pickling and return a second handle to the same memory.
    def __copy__(self) -> NDArray[Any]:
        return self._storage[...]

    def __deepcopy__(self, memo: object) -> NDArray[Any]:
        return self._storage[...]
