"""`MappedArray`, the ndarray subclass for mapped cluster memory.

Its views are pickled as references to the shared memory, whereas copies and computed results should
be plain ndarrays. NumPy passes a subclass on to every array derived from it, so the hooks below
convert any result outside the mapping back to a plain ndarray. A copy that slips past them is still
pickled by value, because `_place` looks at the array's address rather than its class.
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
"""DLPack's device type and device ID for main memory."""

_COPYING_METHODS = (
    "__copy__", "__deepcopy__", "argmax", "argmin", "argpartition", "argsort", "astype", "byteswap",
    "choose", "compress", "conj", "conjugate", "copy", "cumprod", "cumsum", "dot", "flatten",
    "repeat", "round", "searchsorted", "take", "trace",
)  # fmt: skip
"""The ndarray methods that return a new array (or `self`), which we wrap to return plain copies."""


class Source(Protocol):
    """The `mcomp.Array` that was mapped. It is pickled by reference."""

    def mapped(self, mode: str = ...) -> NDArray[Any]: ...
    def read(self) -> NDArray[Any]: ...


class _Place(NamedTuple):
    """Everything needed to map a view again. `offset` is in bytes from the start of the source."""

    source: Source
    mode: str
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int


_dask_rules: dict[tuple[str, str], Callable[[Any], Any]] = {}
"""Handlers not yet registered with Dask, keyed by the module and name of Dask's dispatch table."""


class _KnownToDask(type):
    """A metaclass that registers `MappedArray` with Dask just in time.

    By default, Dask treats any subclass like an ndarray: it would send copies to the workers, and
    merge tasks on different views that have equal contents. We don't want to import Dask ourselves,
    and it can be imported before or after us. But its dispatchers hash a class in order to look it
    up, so `__hash__` is the last moment at which we can register our handlers.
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
    """The result of `Array.mapped`, or a view of it. Unpickling it maps the same elements again."""

    __array_priority__ = -100.0

    _origin: tuple[Source, NDArray[np.uint8]]
    """The `mcomp.Array` that was mapped, and the mapping's bytes.

    Only arrays made by `new` have this attribute. Views reach it through their chain of bases.
    """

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
        # A plain ndarray iterates faster. We can only use it in one dimension, where the items are
        # scalars. Otherwise they are views, which must keep our class.
        return iter(np.asarray(self)) if self.ndim == 1 else super().__iter__()

    def __array_wrap__(
        self, array: Any, context: Any = None, return_scalar: bool | None = None
    ) -> Any:
        if array is self:
            return self
        # NumPy 1 does not pass `return_scalar`.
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
    """Create an array over `memory`, the mapped bytes of `source`. `offset` is in bytes."""
    array = MappedArray(shape, dtype, memory, offset, strides)
    array._origin = source, memory
    return array


def to_dlpack(source: Source, dtype: np.dtype[Any], copy: bool | None, **options: Any) -> Any:
    """Implement `Array.__dlpack__`."""
    # Pass on only the options that were set, because older NumPy versions lack some of them.
    options = {key: value for key, value in options.items() if value is not None}
    # Let NumPy reject an unsupported dtype or option before we transfer anything.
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
    """Load a pickled view. Stored pickles refer to this function by module and name."""
    whole = source.mapped(mode)
    assert isinstance(whole, MappedArray)
    return new(source, whole._origin[1], dtype, shape, strides, offset)


def _place(array: MappedArray) -> _Place | None:
    """Locate an array within its mapping. Returns None if it is empty or in private memory."""
    base: Any = array
    while base is not None and not hasattr(base, "_origin"):
        base = getattr(base, "base", None)
    if base is None or array.size == 0:
        return None
    source, memory = base._origin
    # Avoid `flags.writeable`, which warns for the results of `np.broadcast_arrays`.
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
    """Wrap an ndarray method so that its copies are ordinary ndarrays that own their data."""

    @functools.wraps(method)
    def call(self: MappedArray, *arguments: Any, **keywords: Any) -> Any:
        plain = np.asarray(self)
        result = method(plain, *arguments, **keywords)
        return self if result is plain else _plain_if_copy(result)

    return call


def _dask_token(array: MappedArray) -> Any:
    place = _place(array)
    # Identify the underlying `mcomp.Array` by its pickle arguments. Its own Dask token would
    # checksum the whole array, even for a small view.
    position = None if place is None else (repr(place.source.__reduce__()[1]), repr(place[1:]))
    return position, sys.modules["dask.base"].normalize_token(np.asarray(array))


def _leave_to_pickle(_array: MappedArray) -> Any:
    """Decline Dask's ndarray serialization, which makes it fall back to pickle."""
    raise NotImplementedError


for _name in _COPYING_METHODS:
    setattr(MappedArray, _name, _on_plain_view(getattr(np.ndarray, _name)))

_dask_rules.update({
    ("dask.base", "normalize_token"): _dask_token,
    ("distributed.protocol", "dask_serialize"): _leave_to_pickle,
})  # fmt: skip
