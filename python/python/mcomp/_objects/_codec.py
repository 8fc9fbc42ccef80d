"""The byte format of an *object*, an immutable tree of containers, arrays, tensors and tables.

An object consists of, in this order:

- the magic bytes "mcomp.o1";
- the length of the tree, as 8 little-endian bytes;
- the tree, as JSON;
- the buffers, each starting at a multiple of 64 bytes.

The tree is {"buffers": [SIZE, ...], "leaves": [LEAF, ...], "value": NODE}, and a node is one of:

    null, true, 7, 0.5, "text"
    ["int", "ffffffffffffffffff"]       an integer too large for JSON, in hexadecimal
    ["float", "7ff8000000000000"]       the bits of a NaN or an infinity, in hexadecimal
    ["list", NODE, ...]
    ["tuple", NODE, ...]
    ["dict", KEY, NODE, ...]
    ["ordered", DICT, DICT]             an OrderedDict's items, and its `_metadata` attribute
    ["counter", DICT, DICT]             the same for a Counter, which MultiStepLR saves
    ["torch", KIND, CONTENT]            a "size", "dtype", "device" or "version" of PyTorch
    ["frame", NODE, ...]                a DataFrame's attrs, flag, index, labels and columns
    ["series", NODE, ...]               a Series's attrs, flag, index, name and values
    ["leaf", INDEX]                     several nodes can refer to the same leaf
    ["pickle", BUFFER, BUFFER, ...]     a pickle and its out-of-band buffers; only as the root

A *leaf* describes a value whose bytes are in a buffer. It has a "kind" and the index of its
"buffer". Only tensors can share a buffer. `_frames` describes the nodes within a frame or series.

Any client can write an object, so `decode` treats it as untrusted input. Apart from a pickle,
nothing in the tree can name code to run. We import NumPy, PyTorch, Arrow and pandas only when we
meet a value that needs them.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import io
import json
import math
import pickle
import struct
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Generator, MappingView
from typing import Any

from mcomp import _core, _pickles
from mcomp._errors import Error, make
from mcomp._named_bytes import OBJECT, is_instance
from mcomp._objects import _copies, _lazy, _tables, _tensors
from mcomp._objects._buffers import (
    Buffers,
    Leaf,
    MissingDataError,
    NeedsPickleError,
    UnpicklableError,
    UnsupportedError,
    aligned,
)

__all__ = ["OBJECT", "decode", "encode", "import_encoders"]

_MAGIC = b"mcomp.o1"
_HEAD = struct.Struct("<8sQ")
_FLOAT = struct.Struct(">d")

_JSON_CONTAINERS = (list, dict)

_MAX_DEPTH = 100
"""The maximum nesting of containers, low enough that no reader runs out of stack."""

_REMEMBERED_TREES = 2048
_MAX_REMEMBERED_BYTES = 512

_MALFORMED = (ValueError, TypeError, LookupError, ArithmeticError, RuntimeError, struct.error)
"""The exceptions that Python, NumPy and PyTorch raise when we decode a malformed object."""


def import_encoders() -> None:
    """Import now what `encode` and `decode` would import when they first meet an array or a frame.

    If a process forks while another of its threads is importing a module, the child inherits that
    module's lock, and hangs when it needs the module too.
    """
    _array_loader()
    if sys.modules.get("pandas") is not None:
        from mcomp._objects import _frames  # noqa: F401
    if sys.modules.get("pyarrow") is not None:
        from mcomp._objects import _slices  # noqa: F401


def encode(
    value: Any, allow_pickle: bool, callers: str = "put() and get()", *, as_copy: bool = False
) -> list[memoryview]:
    """Encode a value as a list of pieces, whose concatenation is the object.

    Contiguous arrays and tensors are not copied, so their pieces alias the caller's memory. If
    `decode` would not return the same value, we pickle it if allowed, or else raise `TypeError`.
    That error names the `callers` that take `allow_pickle`.

    A pickle keeps a read-only array read-only, and holds the whole storage of a tensor subclass.
    With `as_copy`, it has what `copy.deepcopy` makes of those two instead. Copying the whole value
    would also duplicate the storage behind each view of a plain tensor.
    """
    try:
        encoder = _Encoder()
        return encoder.pieces(encoder.node(value, 0))
    except UnsupportedError as error:
        place = f"value{error.path:.200}: " if error.path else ""
        if isinstance(error, MissingDataError):
            raise ValueError(f"{place}{error}") from None
        use_pickle = f"pass allow_pickle=True to {callers}"
        if isinstance(error, NeedsPickleError) and not allow_pickle:
            raise TypeError(f"{place}{error}: {use_pickle}, or {error.alternative}") from None
        if isinstance(error, UnpicklableError) and not allow_pickle:
            raise TypeError(f"{place}{error}") from None
        if not allow_pickle:
            raise TypeError(f"{place}{error}; or {use_pickle}") from None
    encoder = _Encoder()
    return encoder.pieces(encoder.pickled(value, as_copy))


def decode(memory: Any, allow_pickle: bool) -> Any:
    """Decode the object in `memory`. Arrays and tensors in the result are views of that buffer.

    If `memory` is writable, so are they, and it must be private to this result. If it is read-only,
    tensors are copies, because PyTorch has no read-only tensors.
    """
    try:
        tree, buffers = _split(memoryview(memory).cast("B"))
        if len(memory) >= _core.LARGE_COPY_BYTES:
            copied = {leaf["buffer"] for leaf in tree["leaves"] if leaf["kind"] == "bytes"}
            sizes = [size for index, size in enumerate(tree["buffers"]) if index in copied]
            _core.check_copy(sum(sizes), _copies.USE_ARRAYS)
        leaves = [_load_leaf(leaf, buffers) for leaf in tree["leaves"]]
        match tree["value"]:
            case ["pickle", first, *others]:
                pickled = buffers.take(first)
                outside = [buffers.take(index) for index in others]
            case root:
                return _value_of(root, leaves)
    except Error:
        raise
    except _MALFORMED as error:
        raise make("usage", f"the object is damaged ({error!s:.200}): put() it again") from error
    if not allow_pickle:
        raise make(
            "usage",
            "the object is a pickle, which can run arbitrary code: "
            "pass allow_pickle=True if you trust all clients of the cluster",
        )
    # `io.BytesIO` copies the pickle, and the objects take at least as much again.
    _core.check_copy(2 * len(pickled), _copies.USE_ARRAYS)
    return _Unpickler(pickled, outside, leaves).load()


class _Encoder:
    """Walks a value, collecting its leaves (arrays, tensors, tables, bytes) and their buffers."""

    def __init__(self) -> None:
        self._buffers = Buffers()
        self._leaves: list[Leaf] = []
        self._tensors: list[tuple[Leaf, Any]] = []
        # Maps the `id()` of a value to its leaf index. We keep the value alive too, since Python
        # could otherwise reuse its ID for a different one.
        self._seen: dict[int, tuple[int, Any]] = {}
        # The same for the nodes of DataFrames and Series, so that we store their columns only once.
        self._frames: dict[int, tuple[Any, Any]] = {}

    def node(self, value: Any, depth: int) -> Any:
        """Encode a value as a node of the JSON tree.

        We compare types exactly, because a subclass would be loaded as its base class.
        """
        kind = type(value)
        if value is None or kind in (bool, str):
            return value
        if kind is int:
            return value if abs(value) <= 2**53 else ["int", f"{value:x}"]
        if kind is float:
            return value if math.isfinite(value) else ["float", _FLOAT.pack(value).hex()]
        is_container = kind in (list, tuple, dict, OrderedDict, Counter)
        if not is_container and not _is_frame(value):
            return _tensors.node_of(value) or ["leaf", self.leaf(value)]
        if depth >= _MAX_DEPTH:
            raise UnsupportedError(
                f"a {kind.__name__} contains itself or is nested more than {_MAX_DEPTH} levels "
                "deep: flatten it"
            )
        if not is_container:
            return self._frame(value, depth)
        if kind in (OrderedDict, Counter):
            return self._dict_subclass(value, depth)
        node = [kind.__name__]
        for key, item in value.items() if kind is dict else enumerate(value):
            try:
                if kind is dict:
                    node.append(self.node(key, depth + 1))
                node.append(self.node(item, depth + 1))
            except UnsupportedError as error:
                error.path = f"[{key!r}]{error.path}"
                raise
        return node

    def _dict_subclass(self, value: dict[Any, Any], depth: int) -> Any:
        others = vars(value).keys() - {"_metadata"}
        if others:
            raise UnsupportedError(
                f"the attributes {sorted(others)} of this {type(value).__name__} cannot be stored: "
                "delete them"
            )
        tag = "counter" if type(value) is Counter else "ordered"
        return [tag, self.node(dict(value), depth), self.node(vars(value), depth)]

    def _frame(self, frame: Any, depth: int) -> Any:
        from mcomp._objects import _frames

        if id(frame) not in self._frames:
            node = ["series" if frame.ndim == 1 else "frame"]
            for suffix, part in _frames.split(frame):
                try:
                    node.append(self.node(part, depth + 1))
                except UnsupportedError as error:
                    # The path within a part would mean nothing to the caller.
                    error.path = suffix
                    raise
            self._frames[id(frame)] = node, frame
        return self._frames[id(frame)][0]

    def leaf(self, value: Any) -> int:
        """Return the index of a value's leaf, adding the leaf the first time we see the value."""
        if id(value) not in self._seen:
            self._leaves.append(self._describe(_pickles.unwrap(value)))
            self._seen[id(value)] = len(self._leaves) - 1, value
        return self._seen[id(value)][0]

    def _describe(self, value: Any) -> Leaf:
        if type(value) is bytes:
            return {"kind": "bytes", "buffer": self._buffers.add(value)}
        if is_instance(value, "numpy", "ndarray") or is_instance(value, "numpy", "generic"):
            from mcomp._objects import _ndarrays

            return _ndarrays.describe(value, self._buffers)
        if is_instance(value, "torch", "Tensor"):
            leaf = _tensors.describe(value)
            self._tensors.append((leaf, value))
            return leaf
        if is_instance(value, "pyarrow", "Table"):
            return _tables.describe(value, self._buffers)
        kind = type(value)
        name = f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")
        _lazy.refuse(value)
        problem = f"Python objects of type {name} cannot be stored"
        if is_instance(value, "xarray", "Dataset"):
            raise UnsupportedError(f"{problem}: use mcomp.xarray.put()")
        if is_instance(value, "PIL.Image", "Image"):
            raise UnsupportedError(
                f"{problem}: convert it with np.array(), or for torchvision with PILToTensor()"
            )
        if isinstance(value, Generator | MappingView):
            raise UnpicklableError(f"{problem}: convert it with list()")
        raise NeedsPickleError(problem, _conversion_of(value))

    def pickled(self, value: Any, as_copy: bool) -> Any:
        """Pickle a value, and return the root node of the JSON tree that refers to the pickle.

        We pickle the whole value, not just its unsupported parts, to preserve sharing and cycles.
        """
        file = io.BytesIO()
        outside: list[pickle.PickleBuffer] = []
        pickler = _TensorPickler if sys.modules.get("torch") else _Pickler
        try:
            pickler(file, outside, self, as_copy).dump(value)
        except UnsupportedError:
            raise
        except (pickle.PicklingError, AttributeError, RecursionError) as error:
            raise TypeError(f"this {type(value).__name__} cannot be pickled: {error}") from error
        except TypeError as error:
            raise TypeError(
                f"this {type(value).__name__} cannot be pickled: {error}. If it refers to a file, "
                "load its data into memory, and store that"
            ) from error
        node = ["pickle", self._buffers.add(file.getbuffer())]
        for buffer in outside:
            node.append(self._buffers.add(buffer.raw()))
        return node

    def pieces(self, root: Any) -> list[memoryview]:
        """Finish the object whose root node is `root`, and return its pieces."""
        _tensors.place(self._tensors, self._buffers)
        tree = {"buffers": self._buffers.sizes(), "leaves": self._leaves, "value": root}
        # We avoid JSON's ASCII escapes, because two adjacent lone surrogates would then be decoded
        # as a single character.
        text = json.dumps(tree, ensure_ascii=False, separators=(",", ":")).encode(
            errors="surrogatepass"
        )
        return self._buffers.behind(_HEAD.pack(_MAGIC, len(text)) + text)


class _Pickler(pickle.Pickler):
    """A pickler that keeps array data in out-of-band buffers, so that readers can share it."""

    def __init__(
        self,
        file: io.BytesIO,
        outside: list[pickle.PickleBuffer],
        encoder: _Encoder,
        as_copy: bool,
    ) -> None:
        super().__init__(file, 5, buffer_callback=outside.append)
        self._encoder = encoder
        self._as_copy = as_copy

    def reducer_override(self, value: Any) -> Any:
        """Pickle a mapped array by value. A reference would let an immutable object change."""
        value = _pickles.unwrap(value)
        _lazy.refuse(value)
        if is_instance(value, "numpy", "ndarray"):
            from mcomp._objects import _ndarrays

            return _ndarrays.reduce(value, self._as_copy)
        # Arrow's tables, batches and columns all pickle their arrays.
        if is_instance(value, "pyarrow", "Array"):
            from mcomp._objects import _slices

            return _slices.for_pickle(value).__reduce_ex__(5)
        return NotImplemented


class _TensorPickler(_Pickler):
    """A pickler that also keeps tensor data out of the pickle, where PyTorch would copy it."""

    def persistent_id(self, value: Any) -> int | None:
        if _tensors.is_plain(value) and not vars(value):
            return self._encoder.leaf(value)
        return None

    def reducer_override(self, value: Any) -> Any:
        if self._as_copy and _tensors.has_own_deepcopy(value):
            # PyTorch can't copy some tensors.
            with contextlib.suppress(RuntimeError):
                compact = copy.deepcopy(value)
                # Such a copy can lack the attributes that the program has added.
                vars(compact).update(vars(value))
                return compact.__reduce_ex__(5)
        return super().reducer_override(value)


class _Unpickler(pickle.Unpickler):
    def __init__(self, pickled: memoryview, outside: list[memoryview], leaves: list[Any]) -> None:
        super().__init__(io.BytesIO(pickled), buffers=outside)
        self._leaves = leaves

    def persistent_load(self, index: int) -> Any:
        return self._leaves[index]


def _conversion_of(value: Any) -> str:
    """Advise on a value of an unsupported type. Joining columns in an ndarray would round them."""
    from mcomp._casts import _protocols

    if _protocols.has_polars_objects(value):
        return "convert its columns of dtype Object with to_list()"
    if _protocols.exports_arrow(value):
        is_table = hasattr(type(value), "columns")
        table = "value" if is_table else "{'values': pyarrow.chunked_array(value)}"
        return f"convert it with pyarrow.table({table})"
    is_extension = is_instance(value, "pandas.api.extensions", "ExtensionArray")
    if is_extension or is_instance(value, "pandas", "Index"):
        return "convert it with pandas.Series(value)"
    if is_instance(value, "xarray", "DataArray") or is_instance(value, "xarray", "Variable"):
        return "put() it by itself"
    dtype = getattr(value, "dtype", None) if hasattr(type(value), "__array__") else None
    if is_instance(dtype, "numpy", "dtype"):
        return "convert it with np.asarray(), which drops any masks and units"
    return "convert it to a dict, a string or another plain value"


def _is_frame(value: Any) -> bool:
    return is_instance(value, "pandas", "DataFrame") or is_instance(value, "pandas", "Series")


def _split(memory: memoryview) -> tuple[Any, Buffers]:
    """Parse an object's header, and return its tree and its buffers."""
    magic, length = _HEAD.unpack_from(memory)
    end = _HEAD.size + length
    if magic != _MAGIC or end > len(memory):
        raise ValueError(f"invalid header with magic {magic!r} and a tree of {length} bytes")
    if length <= _MAX_REMEMBERED_BYTES:
        tree = _remembered_tree(memory[_HEAD.size : end].tobytes())
    else:
        # We copy the JSON into a `str`, and its values take at least as much again.
        _core.check_copy(2 * length, _copies.USE_ARRAYS)
        tree = _parsed_tree(memory[_HEAD.size : end])
    return tree, Buffers.of(memory, aligned(end), tree["buffers"])


def _parsed_tree(text: bytes | memoryview) -> Any:
    return json.loads(str(text, "utf-8", "surrogatepass"))


# Samples of one shape and class have the same tree. No decoder changes a tree, or returns a list of
# it, so they can share one.
_remembered_tree = functools.lru_cache(_REMEMBERED_TREES)(_parsed_tree)


def _load_leaf(leaf: Leaf, buffers: Buffers) -> Any:
    match leaf["kind"]:
        case "bytes":
            return bytes(buffers.take(leaf["buffer"]))
        case "array" | "scalar":
            return _array_loader()(leaf, buffers)
        case "tensor":
            return _tensors.load(leaf, buffers)
        case "table":
            return _tables.load(leaf, buffers)
    raise ValueError(f"unknown leaf kind {leaf['kind']!r}")


@functools.cache
def _array_loader() -> Callable[[Leaf, Buffers], Any]:
    """Import NumPy on first use. An import statement would cost a microsecond for every array."""
    from mcomp._objects import _ndarrays

    return _ndarrays.load


def _value_of(node: Any, leaves: list[Any]) -> Any:
    if type(node) not in _JSON_CONTAINERS:
        return node
    match node:
        case ["leaf", index] if isinstance(index, int) and index >= 0:
            return leaves[index]
        case ["list" | "tuple" | "dict" as kind, *nodes]:
            items = [
                _value_of(each, leaves) if type(each) in _JSON_CONTAINERS else each
                for each in nodes
            ]
            if kind == "dict":
                return dict(zip(items[::2], items[1::2], strict=True))
            return items if kind == "list" else tuple(items)
        case ["int", str(digits)]:
            return int(digits, 16)
        case ["float", str(digits)]:
            return _FLOAT.unpack(bytes.fromhex(digits))[0]
        case [
            "ordered" | "counter" as kind,
            ["dict", *_] as entries,
            ["dict"] | ["dict", "_metadata", _] as attributes,
        ]:
            subclass = Counter if kind == "counter" else OrderedDict
            mapping = subclass(_value_of(entries, leaves))
            vars(mapping).update(_value_of(attributes, leaves))
            return mapping
        case ["torch", str(kind), content]:
            return _tensors.value_of(kind, content)
        case ["frame" | "series" as kind, *nodes]:
            from mcomp._objects import _frames

            return _frames.join(kind, [_value_of(each, leaves) for each in nodes])
    raise ValueError(f"invalid node {node!r:.80}")
