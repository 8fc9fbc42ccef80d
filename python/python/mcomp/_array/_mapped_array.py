"""`MappedArray`, the ndarray subclass for mapped cluster memory.

Its views are pickled as references to the shared memory, whereas copies and computed results should
be plain ndarrays. NumPy passes a subclass on to every array derived from it, so the hooks below
convert any result outside the mapping back to a plain ndarray. A copy that slips past them is still
pickled by value, because `_place` looks at the array's address rather than its class.

An ndarray needs its memory from the start, so a view cannot connect lazily as an `Array` does. If
unpickling cannot map it, the result is an `UnmappedView`, which tries again when it is used.
"""

from __future__ import annotations

import functools
import math
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, SupportsIndex

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _mapping_registry, _pickles
from mcomp._client import reports_change
from mcomp._errors import Error, NotFoundError, make
from mcomp._libraries import dask_internals, picklers
from mcomp._storage._storage import Storage

if TYPE_CHECKING:
    from mcomp._array._shared_array import Array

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
"""The ndarray methods that return a new array (or sometimes `self`).

We wrap them so that a new array is an ordinary `numpy.ndarray`, because it isn't in shared memory.
"""

_BINARY_OPERATORS = (
    "add", "and", "floordiv", "lshift", "matmul", "mod", "mul", "or", "pow", "rshift", "sub",
    "truediv", "xor",
)  # fmt: skip
_OTHER_SPECIAL_METHODS = (
    "abs", "array", "bool", "complex", "contains", "copy", "deepcopy", "divmod", "dlpack",
    "dlpack_device", "eq", "float", "format", "ge", "getitem", "gt", "int", "invert",
    "iter", "le", "len", "lt", "ne", "neg", "pos", "rdivmod", "setitem", "str",
)  # fmt: skip
"""The special methods that an `UnmappedView` forwards. Python bypasses `__getattr__` for them."""

_SLAB_BYTES = 1 << 20
"""The size of the private buffer through which `MappedArray.tofile` writes.

It is small enough to stay in the processor's cache between the copy and the system call.
"""

_SLOW_SECONDS = 1
"""If mapping an array takes longer than this and then fails, the cluster counts as unreachable."""

_OUTAGE_SECONDS = 30
"""How long we avoid contacting a cluster during unpickling, after we have failed to reach it.

In that time, unpickling a mapped array returns an `UnmappedView`, which maps it on first use.
"""

_outage_ends: dict[_pickles.Identity, float] = {}
"""For each unreachable cluster, the `time.monotonic` time at which unpickling may contact it again.

A Dask worker unpickles in its event loop. Without this delay, every array that it unpickles would
block the loop for a full connection timeout.
"""


class _Place(NamedTuple):
    """Describes a view of a mapped array, so that another process can map the same elements.

    `offset` is in bytes from the start of the `source` array.
    """

    source: Array
    mode: Literal["r+", "r"]
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @property
    def cluster(self) -> _pickles.Identity:
        """The cluster's name and configuration, without the addresses, which vary by sender."""
        return self.source._storage.to_reference().location[0][:2]

    def reduce(self) -> tuple[Any, ...]:
        """Pickle the view as a reference.

        `pickle.dump` might write to a pipe, whose reader would take a copy for the shared memory,
        so we raise. `joblib.Memory` gets the reference for the same reason.
        """
        _pickles.check_is_not_saved(self.source.name, "the view's copy()")
        return _map_again, tuple(self)

    def map(self) -> MappedArray:
        """Map the view into this process.

        If the cluster is unreachable, we record that in `_outage_ends`, so that unpickling doesn't
        wait for the same cluster again right away. A success clears that record.
        """
        start = time.monotonic()
        try:
            whole = self.source.mapped(self.mode)
        except Error as error:
            # An error that came without a wait might affect only this array. A slow one means that
            # a server or the pager doesn't respond, so the next array would have to wait too.
            is_slow = time.monotonic() - start > _SLOW_SECONDS
            if is_slow or error.kind in ("timeout", "unavailable"):
                _outage_ends[self.cluster] = time.monotonic() + _OUTAGE_SECONDS
            raise
        _outage_ends.pop(self.cluster, None)
        assert isinstance(whole, MappedArray)
        return new(self.source, whole._origin[1], self.dtype, self.shape, self.strides, self.offset)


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

    _origin: tuple[Array, NDArray[np.uint8]]
    """The `mcomp.Array` that was mapped, and the mapping's bytes.

    Only arrays made by `new` have this attribute. Views reach it through their chain of bases.
    """

    def __reduce__(self) -> Any:
        place = _place(self)
        if place is None:
            return np.asarray(self).__reduce__()
        if picklers.purpose() == "save":
            # We make a copy, because a system call can fail on mapped memory. Before protocol 5,
            # NumPy then makes another one.
            _core.check_copy(2 * self.nbytes, "save slices of the array, or take a snapshot()")
            return np.asarray, (np.array(self),)
        return place.reduce()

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

    def tofile(self, file: Any, sep: str = "", format: str = "%s") -> None:  # noqa: A002
        """Write the elements to a file, like `numpy.ndarray.tofile`. `numpy.save` calls this too.

        NumPy would pass the mapped memory to write(2), which fails for an ordinary user if a page
        is not resident. So we copy one slab at a time to private memory, and write that.
        """
        plain = np.asarray(self)
        if sep or plain.nbytes == 0 or plain.dtype.hasobject:
            # NumPy formats text in private memory, and it refuses to write objects as bytes.
            plain.tofile(file, sep, format)
        elif isinstance(file, (str, bytes, os.PathLike)):
            with open(file, "wb") as opened:
                self.tofile(opened)
        else:
            for slab in _private_slabs(plain):
                slab.tofile(file)


class UnmappedView(_pickles.Placeholder):
    """A placeholder for a pickled view that this process did not map while unpickling it.

    It knows its shape and dtype, and pickles like the view. Any other use maps the view and is
    forwarded to it. If the mapping fails, that use raises, and the next one tries again.
    """

    # Without `__slots__`, an assignment such as `view.flat = 0` would silently set an attribute on
    # this placeholder instead of writing to the array. With it, the assignment raises.
    __slots__ = ("__weakref__", "_place", "_view")
    __hash__ = None  # type: ignore[assignment]

    dtype = property(lambda self: self._place.dtype)
    shape = property(lambda self: self._place.shape)
    ndim = property(lambda self: len(self.shape))
    size = property(lambda self: math.prod(self.shape))
    nbytes = property(lambda self: self.size * self.dtype.itemsize)

    def __init__(self, place: _Place) -> None:
        self._place = place
        self._view: MappedArray | None = None

    def __repr__(self) -> str:
        return f"<unmapped view of {self._place.source.name!r} shape={self.shape}>"

    def __reduce__(self) -> Any:
        if self._view is not None or picklers.purpose() == "save":
            # Pickle the mapped array rather than `_place`, because the user might have made the
            # array read-only since we mapped it.
            return self._mapped().__reduce__()
        return self._place.reduce()

    def __dask_tokenize__(self) -> bytes:
        return _pickles.new_token()

    def __getattr__(self, name: str) -> Any:
        # Libraries probe arbitrary objects with `hasattr`, which shouldn't make us contact the
        # cluster. So we map the view, which can raise, only for the public attributes of an
        # ndarray, such as `data` or `strides`.
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(f"an unmapped view has no attribute {name!r}")
        return getattr(self._mapped(), name)

    def __bytes__(self) -> bytes:
        return self._mapped().tobytes()

    def __index__(self) -> int:
        # `bytearray(view)` calls this first. After a TypeError, it would iterate over a vector of
        # integers and silently take each element for one byte, so we raise a different error.
        if self.ndim == 1 and self.dtype.kind in "iu" and self.dtype.itemsize > 1:
            raise BufferError("an unmapped view is neither a buffer nor an integer: pass view[...]")
        return self._mapped().__index__()

    def __array_function__(self, function: Any, _types: Any, arguments: Any, keywords: Any) -> Any:
        return function(*_with_views(arguments), **_with_views(keywords))

    def __array_ufunc__(self, ufunc: Any, method: str, *arguments: Any, **keywords: Any) -> Any:
        return getattr(ufunc, method)(*_with_views(arguments), **_with_views(keywords))

    def _mapped(self) -> MappedArray:
        if self._view is None:
            try:
                self._view = self._place.map()
            except Error as error:
                name = self._place.source.name
                raise make(
                    error.kind, f"a view of {name!r} was unpickled, but not mapped: {error}"
                ) from error
        return self._view


def new(
    source: Array,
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


def check_not_replaced(storage: Storage) -> None:
    """Raise if the stores of a `map` block went to an array that no longer exists."""
    # The stores have already arrived, so an outage is no reason to fail.
    with suppress(ConnectionError, TimeoutError), _explaining_removal(storage.name):
        storage.handle.read(storage.bounds()[0], 1)


def copy_block(storage: Storage) -> Iterator[NDArray[Any]]:
    """Implement `Array.map_copy`."""
    frozen = storage.frozen()
    start, end = frozen.bounds()
    memory = storage.handle.map_copy(start, end - start)
    if storage.dtype.names is not None:
        memory.set_field_offsets(np.flatnonzero(~_inner_bytes(storage.dtype)).tolist())
    array = np.ndarray(frozen.shape, storage.dtype, memory, 0, frozen.whole.strides)
    try:
        with _mapping_registry.track_copy(memory):
            yield array
    finally:
        array.flags.writeable = False
    with _explaining_removal(storage.name):
        reports_change(memory.release)()


def _inner_bytes(dtype: np.dtype[Any]) -> NDArray[np.bool_]:
    """Return a mask of an element's bytes, which is true for all but the first of each scalar."""
    if dtype.subdtype is not None:
        base, shape = dtype.subdtype
        return np.tile(_inner_bytes(base), math.prod(shape))
    if dtype.fields is None:
        return np.arange(dtype.itemsize) > 0
    mask = np.zeros(dtype.itemsize, bool)
    for field, offset, *_ in dtype.fields.values():
        mask[offset : offset + field.itemsize] |= _inner_bytes(field)
    return mask


@contextmanager
def _explaining_removal(name: str) -> Iterator[None]:
    try:
        yield
    except NotFoundError as error:
        raise make(
            "not_found",
            f"{name!r} was removed or replaced during the `with` block: attach it again",
        ) from error


def to_dlpack(source: Array, dtype: np.dtype[Any], copy: bool | None, **options: Any) -> Any:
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


def _map_again(*fields: Any) -> MappedArray | UnmappedView:
    """Load a pickled view. Stored pickles refer to this function by module and name."""
    place = _Place(*fields)
    # Dask's scheduler usually just pickles the array again, and waiting for an unreachable cluster
    # would block its event loop. If its process also has a Dask client or worker, we do map the
    # array, because the scheduler might hand them the object directly.
    is_scheduler = dask_internals.is_standalone_scheduler()
    if is_scheduler or time.monotonic() < _outage_ends.get(place.cluster, 0):
        return UnmappedView(place)
    try:
        return place.map()
    except Exception:
        # An exception during unpickling could bring down a Dask or Ray worker. We defer every error
        # until the view is first used, so that it only fails the task that needs the view.
        return UnmappedView(place)


def _place(array: MappedArray) -> _Place | None:
    """Locate an array within its mapping. Returns None if it is empty or in private memory."""
    base: Any = array
    while base is not None and not hasattr(base, "_origin"):
        base = getattr(base, "base", None)
    if base is None or array.size == 0:
        return None
    source, memory = base._origin
    if memory.base.obj.is_private:
        return None
    # Avoid `flags.writeable`, which warns for the results of `np.broadcast_arrays`.
    address, is_read_only = array.__array_interface__["data"]
    offset = address - memory.__array_interface__["data"][0]
    if not 0 <= offset < memory.size:
        return None
    return _Place(
        source, "r" if is_read_only else "r+", array.dtype, array.shape, array.strides, offset
    )


def _private_slabs(array: NDArray[Any]) -> Iterator[NDArray[np.void]]:
    """Copy an array's bytes in C order into one private buffer, and yield each filling of it."""
    # Copy opaque elements, because NumPy would skip the padding of a structured dtype.
    elements = array.view(f"V{array.itemsize}")
    length = max(1, _SLAB_BYTES // array.itemsize)
    buffer = np.empty(length, elements.dtype)
    for part in np.nditer(elements, ["external_loop", "buffered"], order="C", buffersize=length):
        slab = buffer[: len(part)]
        slab[:] = part
        yield slab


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
        if method.__name__ in ("__copy__", "__deepcopy__", "copy"):
            _core.check_copy(plain.nbytes, "copy slices of the array, or use it in place")
        result = method(plain, *arguments, **keywords)
        return self if result is plain else _plain_if_copy(result)

    return call


def _with_views(value: Any) -> Any:
    """Replace each `UnmappedView` among the arguments of a NumPy function by its mapped view."""
    if type(value) is dict:
        return {key: _with_views(item) for key, item in value.items()}
    if type(value) in (tuple, list, deque):
        return type(value)(map(_with_views, value))
    return _pickles.unwrap(value)


def _forward(name: str) -> None:
    """Add the method `name` to `UnmappedView`. It maps the array and forwards the call to it."""

    def call(self: UnmappedView, *arguments: Any, **keywords: Any) -> Any:
        return getattr(self._mapped(), name)(*arguments, **keywords)

    setattr(UnmappedView, name, call)


def _dask_token(array: MappedArray) -> Any:
    if _place(array) is None:
        return sys.modules["dask.base"].normalize_token(np.asarray(array))
    return _pickles.new_token()


def _leave_to_pickle(_array: MappedArray) -> Any:
    """Decline Dask's ndarray serialization, which makes it fall back to pickle."""
    raise NotImplementedError


for _name in _COPYING_METHODS:
    setattr(MappedArray, _name, _on_plain_view(getattr(np.ndarray, _name)))

for _name in _BINARY_OPERATORS:
    _forward(f"__{_name}__")
    _forward(f"__r{_name}__")
    _forward(f"__i{_name}__")

for _name in _OTHER_SPECIAL_METHODS:
    _forward(f"__{_name}__")

_dask_rules.update({
    ("dask.base", "normalize_token"): _dask_token,
    ("distributed.protocol", "dask_serialize"): _leave_to_pickle,
})  # fmt: skip
