"""Copies of Arrow's slices that no longer hold the buffers of their parent.

A slice shares those buffers. Arrow's IPC format trims them, except for the text behind string and
binary views, and a pickle trims nothing. A dictionary stays whole in either case, because its
unused entries are categories of the column.

Only import this module once pyarrow has been imported. See
https://arrow.apache.org/docs/format/Columnar.html for the layouts.
"""

from __future__ import annotations

import contextlib
from typing import Any

import numpy as np
import pyarrow as pa

_CONTIGUOUS_TYPES = {"string_view": pa.large_string(), "binary_view": pa.large_binary()}

_MAX_VIEWED_BYTES = 2**31 - 1
"""A view has an offset of 32 bits into its buffer."""


def for_ipc(table: Any) -> Any:
    """Return an equal table whose IPC stream has only the bytes of its own rows."""
    if not any(map(_has_views, table.schema.types)):
        return table
    # The stream repeats a chunk's text in each batch, and any column can end a batch.
    batches = []
    for batch in table.to_batches():
        columns = [trimmed(each) if _has_views(each.type) else each for each in batch.columns]
        batches.append(pa.RecordBatch.from_arrays(columns, schema=table.schema))
    return pa.Table.from_batches(batches, table.schema)


def for_pickle(array: Any) -> Any:
    """Like `trimmed`, but leaves an invalid array alone, because copying it could crash."""
    try:
        array.validate(full=True)
    except pa.ArrowException:
        return array
    return trimmed(array)


def trimmed(array: Any) -> Any:
    """Return an array, or a copy of it, whose buffers have only its own rows. It must be valid."""
    # Arrow can't measure or concatenate every type. Such an array is only larger than necessary.
    with contextlib.suppress(pa.ArrowNotImplementedError, pa.ArrowTypeError):
        if _has_views(array.type):
            return _with_own_text(pa.concat_arrays([array]))
        if _is_wasteful(array.nbytes, array.get_total_buffer_size()):
            return pa.concat_arrays([array])
    return array


def _is_wasteful(used_bytes: int, held_bytes: int) -> bool:
    """Return whether a copy is worth its memory. Even a whole array has some spare room."""
    return held_bytes > used_bytes + used_bytes // 8


def _has_views(kind: Any) -> bool:
    if isinstance(kind, pa.BaseExtensionType):
        return _has_views(kind.storage_type)
    children = (kind.field(index).type for index in range(kind.num_fields))
    return str(kind) in _CONTIGUOUS_TYPES or any(map(_has_views, children))


def _with_own_text(array: Any) -> Any:
    """Trim the text behind the views, at any depth, of an array that is not a slice otherwise."""
    kind = array.type
    if not _has_views(kind):
        return array
    if isinstance(kind, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(kind, _with_own_text(array.storage))
    if str(kind) in _CONTIGUOUS_TYPES:
        return _trimmed_views(array)
    if pa.types.is_struct(kind) or pa.types.is_union(kind):
        children = [array.field(index) for index in range(kind.num_fields)]
    elif pa.types.is_run_end_encoded(kind):
        children = [array.run_ends, array.values]
    else:
        children = [array.values]
    buffers = array.buffers()[: kind.num_buffers]
    children = [_with_own_text(child) for child in children]
    return pa.Array.from_buffers(kind, len(array), buffers, children=children)


def _trimmed_views(array: Any) -> Any:
    _, views, *texts = array.buffers()
    # Each view has four words, and the first one is the length. A null's length is arbitrary.
    lengths = np.frombuffer(views or b"", "i4")[4 * array.offset :: 4][: len(array)]
    used_bytes = int(lengths.sum(dtype="i8", where=np.asarray(array.is_valid())))
    if not _is_wasteful(used_bytes, sum(text.size for text in texts if text is not None)):
        return array
    if used_bytes > _MAX_VIEWED_BYTES:
        half = len(array) // 2
        return pa.concat_arrays([_trimmed_views(array[:half]), _trimmed_views(array[half:])])
    return array.cast(_CONTIGUOUS_TYPES[str(array.type)]).cast(array.type)
