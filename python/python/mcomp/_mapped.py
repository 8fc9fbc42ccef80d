"""`MappedArray`: a NumPy array in mapped memory. Its views pickle by name, and its copies and
results are plain arrays.

NumPy gives the class of an array to everything that it derives from it. So the hooks below turn
each array outside the mapping into a plain one. An array that escapes them still pickles by value,
because `_place` decides by its memory.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, SupportsIndex

import numpy as np
from numpy.typing import NDArray

from mcomp import _core
from mcomp._errors import Error

if TYPE_CHECKING:
    _PlainCopies = np.ndarray[Any, Any]
else:
    _PlainCopies = _core.plain_copies(np.ndarray)

DLPACK_CPU = 1, 0
"""Type and number of the device of all arrays."""

_COPYING_METHODS = (
    "__copy__", "__deepcopy__", "argmax", "argmin", "argpartition", "argsort", "astype", "byteswap",
    "choose", "compress", "conj", "conjugate", "copy", "cumprod", "cumsum", "dot", "flatten",
    "repeat", "round", "searchsorted", "take", "trace",
)  # fmt: skip
"""The methods of ndarray that return a copy or the array itself, and are no ufuncs."""


class Source(Protocol):
    """An array of a cluster. It pickles by name."""

    def mapped(self, mode: str = ...) -> NDArray[Any]: ...
    def read(self) -> NDArray[Any]: ...


class _Place(NamedTuple):
    """The elements of a view. `offset` is in bytes from the first byte of the source."""

    source: Source
    mode: str
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int


_dask_rules: dict[tuple[str, str], Callable[[Any], Any]] = {}
"""Functions for `MappedArray` that are not registered yet, by the module and the name of their
table.
"""


class _KnownToDask(type):
    """Registers a class with Dask at the moment at which Dask looks it up, so the order of imports
    does not matter.

    Dask applies its rules for ndarray to all subclasses. It would send copies, and merge the tasks
    of equal views.
    """

    def __hash__(cls) -> int:
        for module, name in list(_dask_rules):
            table = getattr(sys.modules.get(module), name, None)
            if table is None:
                continue
            rule = _dask_rules.pop((module, name), None)
            if rule is not None:
                table.register(MappedArray, rule)
        return super().__hash__()


class MappedArray(_PlainCopies, metaclass=_KnownToDask):
    """The result of `Array.map`, or a view of it. Another process that loads its pickle maps the
    same elements.
    """

    __array_priority__ = -100.0

    _origin: tuple[Source, NDArray[np.uint8]]
    """The source and its bytes. Only the result of `new` has it, and is a base of all its views."""

    def __reduce__(self) -> Any:
        place = _place(self)
        if place is None:
            return np.asarray(self).__reduce__()
        return _map_again, tuple(place)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        if _place(self) is None:
            return np.asarray(self).__reduce_ex__(protocol)
        return self.__reduce__()

    def __iter__(self) -> Iterator[Any]:
        # A plain array iterates faster, and elements have no class to keep.
        return iter(np.asarray(self)) if self.ndim == 1 else super().__iter__()

    def __array_wrap__(
        self, array: Any, context: Any = None, return_scalar: bool | None = None
    ) -> Any:
        if array is self:
            return self
        # NumPy 1 has no third argument.
        is_scalar = array.ndim == 0 if return_scalar is None else return_scalar
        return array[()] if is_scalar else _plain_if_copy(array)

    def __array_function__(self, function: Any, types: Any, arguments: Any, keywords: Any) -> Any:
        return _plain_if_copy(super().__array_function__(function, types, arguments, keywords))

    def reshape(self, *arguments: Any, **keywords: Any) -> Any:
        return _plain_if_copy(super().reshape(*arguments, **keywords))

    def ravel(self, *arguments: Any, **keywords: Any) -> Any:
        return _plain_if_copy(super().ravel(*arguments, **keywords))


def new(
    source: Source,
    memory: NDArray[np.uint8],
    dtype: np.dtype[Any],
    shape: tuple[int, ...],
    strides: tuple[int, ...],
    offset: int,
) -> MappedArray:
    """The elements of `view` in `memory`, which has the mapped bytes of the source."""
    array = MappedArray(shape, dtype, memory, offset, strides)
    array._origin = source, memory
    return array


def to_dlpack(source: Source, dtype: np.dtype[Any], copy: bool | None, **options: Any) -> Any:
    """See `Array.__dlpack__`."""
    # Older versions of NumPy lack the options.
    options = {key: value for key, value in options.items() if value is not None}
    # Types and options are rejected before any transfer.
    np.empty(0, dtype).__dlpack__(**options)
    if copy:
        return source.read().__dlpack__(**options)
    try:
        memory = source.mapped()
    except Error as error:
        if error.kind not in ("map", "usage"):
            raise
        raise BufferError(
            f"{error}; pass copy=True to export a private copy through DLPack"
        ) from error
    return memory.__dlpack__(**options)


def _map_again(
    source: Source,
    mode: str,
    dtype: np.dtype[Any],
    shape: tuple[int, ...],
    strides: tuple[int, ...],
    offset: int,
) -> MappedArray:
    whole = source.mapped(mode)
    assert isinstance(whole, MappedArray)
    return new(source, whole._origin[1], dtype, shape, strides, offset)


def _place(array: MappedArray) -> _Place | None:
    """None for an array with private memory, or without elements."""
    base: Any = array
    while base is not None and not hasattr(base, "_origin"):
        base = getattr(base, "base", None)
    if base is None or array.size == 0:
        return None
    source, memory = base._origin
    # `flags.writeable` would warn for the results of `np.broadcast_arrays`.
    address, is_read_only = array.__array_interface__["data"]
    offset = address - memory.__array_interface__["data"][0]
    if not 0 <= offset < memory.size:
        return None
    return _Place(
        source, "r" if is_read_only else "r+", array.dtype, array.shape, array.strides, offset
    )


def _plain_if_copy(result: Any) -> Any:
    if type(result) in (tuple, list):
        return type(result)(map(_plain_if_copy, result))
    if isinstance(result, MappedArray) and _place(result) is None:
        return np.asarray(result)
    return result


def _on_plain_view(method: Callable[..., Any]) -> Callable[..., Any]:
    """A method of ndarray whose new arrays are plain, and own their memory."""

    @functools.wraps(method)
    def call(self: MappedArray, *arguments: Any, **keywords: Any) -> Any:
        plain = np.asarray(self)
        result = method(plain, *arguments, **keywords)
        return self if result is plain else _plain_if_copy(result)

    return call


def _dask_token(array: MappedArray) -> Any:
    place = _place(array)
    # The token of the source would need a checksum of all its elements.
    position = None if place is None else (repr(place.source.__reduce__()[1]), repr(place[1:]))
    return position, sys.modules["dask.base"].normalize_token(np.asarray(array))


def _leave_to_pickle(_array: MappedArray) -> Any:
    raise NotImplementedError


for _name in _COPYING_METHODS:
    setattr(MappedArray, _name, _on_plain_view(getattr(np.ndarray, _name)))

_dask_rules.update({
    ("dask.base", "normalize_token"): _dask_token,
    ("distributed.protocol", "dask_serialize"): _leave_to_pickle,
})  # fmt: skip
