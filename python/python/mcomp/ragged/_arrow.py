"""Converts Arrow columns to lengths and values, many rows at a time.

See https://arrow.apache.org/docs/format/Columnar.html for the layouts. Only import this module
once pyarrow has been imported.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from mcomp._casts import _convert, _masks_and_units

_STRINGS = {"binary": "bytes", "large_binary": "bytes", "string": "str", "large_string": "str"}
_VIEWS = {"string_view": pa.large_string(), "binary_view": pa.large_binary()}

_CHUNK_OVERHEAD_BYTES = 1024
"""About what the objects of one chunk take, apart from its values."""


def fields_of(column: Any) -> list[tuple[str, Any]] | None:
    """Return the names and columns of a column of structs, or None if it has another type."""
    arrow_type = getattr(column.type, "storage_type", column.type)
    if not pa.types.is_struct(arrow_type):
        return None
    structs = pa.chunked_array(map(_storage_of, column.chunks), arrow_type)
    return list(zip([field.name for field in arrow_type], structs.flatten(), strict=True))


def blocks_of(column: Any, max_elements: int) -> Iterator[Any]:
    """Divide a column into decoded arrays. Only a single row can exceed `max_elements`."""
    if len(column) == 0:
        # An empty column still tells us the type of its rows.
        if not pa.types.is_null(column.type):
            yield _decoded(pa.nulls(0, column.type))[0]
        return
    for chunk in _with_small_chunks_joined(column, max_elements):
        array, indices = _decoded(chunk)
        sizes = _sizes_of(array)
        if indices is not None:
            sizes = np.append(sizes, 0)[indices.fill_null(0).to_numpy()]
        # An empty row counts too, so that we bound the number of rows.
        ends = np.cumsum(sizes + 1)
        first = 0
        while first < len(chunk):
            limit = ends[first] - sizes[first] + max_elements
            end = max(int(np.searchsorted(ends, limit)), first + 1)
            yield array[first:end] if indices is None else array.take(indices[first:end])
            first = end


def _with_small_chunks_joined(column: Any, max_bytes: int) -> Iterator[Any]:
    """Yield a column's chunks. A shuffled Hugging Face dataset has one for each row."""
    if "dictionary" in str(column.type):
        # Joining would merge the dictionaries, and pyarrow 27 then corrupts float16 values.
        yield from column.iterchunks()
        return
    group: list[Any] = []
    nbytes = 0
    for chunk in column.iterchunks():
        chunk_bytes = _bytes_of(chunk) + _CHUNK_OVERHEAD_BYTES
        if nbytes + chunk_bytes > max_bytes:
            yield from _joined(group)
            group = []
            nbytes = 0
        group.append(chunk)
        nbytes += chunk_bytes
    yield from _joined(group)


def _bytes_of(array: Any) -> int:
    try:
        return int(array.nbytes)
    except pa.ArrowTypeError:
        # Older releases can't measure views. This counts all of a slice's buffers.
        return int(array.get_total_buffer_size())


def _joined(chunks: list[Any]) -> list[Any]:
    if len(chunks) > 1:
        # Arrow can't join runs if their ends would overflow.
        with contextlib.suppress(pa.ArrowException):
            return [pa.concat_arrays(chunks)]
    return chunks


def convert(block: Any) -> tuple[str, NDArray[Any], NDArray[Any]] | None:
    """Return the kind, lengths and values of a block, or None if it has a null.

    If its values have a fixed shape, the kind is "items", and the first axis counts the rows.
    """
    if block.null_count > 0:
        return None
    if pa.types.is_fixed_size_binary(block.type):
        block = block.cast(pa.large_binary())
    block = _without_views(block)
    if kind := _STRINGS.get(str(block.type)):
        lengths = pc.binary_length(block).to_numpy()
        if not lengths.any():
            return kind, lengths, np.zeros(0, "u1")
        _, offsets, data = block.buffers()
        width = 8 if str(block.type).startswith("large") else 4
        [start] = np.frombuffer(offsets, f"i{width}", 1, width * block.offset)
        return kind, lengths, np.frombuffer(data, "u1", lengths.sum(), start)
    if not _is_list(block.type):
        values = items_of(block)
        return None if values is None else ("items", np.zeros(0), values)
    values = items_of(block.flatten())
    lengths = pc.list_value_length(block).to_numpy()
    return None if values is None else ("ndarray", lengths, values)


def items_of(items: Any) -> NDArray[Any] | None:
    """Convert an array, or return None if it has a null. Fixed-size lists become further axes."""
    shape = [len(items)]
    items = _storage_of(items)
    while items.null_count == 0 and hasattr(items.type, "list_size"):
        shape.append(items.type.list_size)
        items = _storage_of(items.flatten())
    if items.type.num_fields > 0 and items.null_count == 0:
        raise TypeError(
            f"it is nested ({items.type}): flatten it, or cast the inner lists to a fixed size"
        )
    if getattr(items.type, "tz", None):
        raise TypeError(
            f"it has a time zone, which NumPy lacks: to store it as UTC, cast it to "
            f"pyarrow.timestamp({items.type.unit!r})"
        )
    if pa.types.is_null(items.type) and math.prod(shape) == 0:
        return np.zeros(shape)
    if items.null_count > 0:
        return None
    # A tensor or a dictionary can hide a null.
    is_plain = pa.types.is_primitive(items.type)
    if not is_plain and np.ma.is_masked(_masks_and_units.to_numpy(items)):
        return None
    values = _convert.to_new_array(items, None)
    return values.reshape(*shape, *values.shape[1:])


def from_scalar(scalar: Any) -> Any:
    """Like `as_py`, but keeps the dtype and the axes. Returns None if there is a null."""
    if not scalar.is_valid:
        return None
    if isinstance(scalar, pa.FixedShapeTensorScalar):
        return _masks_and_units.to_numpy(scalar)
    if isinstance(scalar, pa.ListScalar):
        return items_of(scalar.values)
    if pa.types.is_primitive(scalar.type):
        return _convert.to_new_array(pa.repeat(scalar, 1), None)[0]
    # The scalars of dictionaries, runs and extension types wrap another scalar.
    inner = getattr(scalar, "value", None)
    return from_scalar(inner) if isinstance(inner, pa.Scalar) else scalar.as_py()


def _storage_of(array: Any) -> Any:
    """Drop an extension type, unless it gives the values their shape."""
    if isinstance(array.type, pa.Bool8Type):
        return array.storage.cast(pa.bool_())
    while hasattr(array.type, "storage_type") and not hasattr(array.type, "permutation"):
        array = array.storage
    return array


def _decoded(array: Any) -> tuple[Any, Any]:
    """Return the distinct values of a dictionary or of runs, and each row's index among them.

    Any other array has no indices. We don't expand it, because it might grow without bound.
    """
    array = _storage_of(array)
    if pa.types.is_dictionary(array.type):
        return _without_views(_storage_of(array.dictionary)), array.indices
    if pa.types.is_run_end_encoded(array.type):
        rows = np.arange(array.offset, array.offset + len(array))
        indices = np.searchsorted(array.run_ends.to_numpy(), rows, "right")
        return _without_views(_storage_of(array.values)), pa.array(indices)
    return array, None


def _without_views(array: Any) -> Any:
    """Convert string views, which few of pyarrow's functions support."""
    plain_type = _VIEWS.get(str(array.type))
    return array if plain_type is None else array.cast(plain_type)


def _is_list(arrow_type: Any) -> bool:
    return hasattr(arrow_type, "value_field") and not pa.types.is_map(arrow_type)


def _sizes_of(array: Any) -> NDArray[np.int64]:
    """Return the number of elements or bytes in each row."""
    if str(array.type) in _VIEWS and len(array) > 0:
        # Each view has four words, and the first one is the length. A null's length is arbitrary.
        words = np.frombuffer(array.buffers()[1], "i4")
        return words[4 * array.offset :: 4][: len(array)].clip(0).astype(np.int64)
    if str(array.type) in _STRINGS:
        return pc.binary_length(array).fill_null(0).to_numpy().astype(np.int64)
    if _is_list(array.type):
        lengths = pc.list_value_length(array).fill_null(0).to_numpy().astype(np.int64)
        return lengths * _elements_of(array.type.value_type)
    return np.full(len(array), _elements_of(array.type))


def _elements_of(arrow_type: Any) -> int:
    """Return the number of elements in each value of a type that has a fixed size."""
    storage = getattr(arrow_type, "storage_type", arrow_type)
    if hasattr(storage, "list_size"):
        return int(storage.list_size) * _elements_of(storage.value_type)
    return int(storage.byte_width) if pa.types.is_fixed_size_binary(storage) else 1
