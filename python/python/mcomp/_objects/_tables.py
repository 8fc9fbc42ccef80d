"""Encoding the Arrow tables within a stored object as Arrow IPC streams."""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Iterator
from typing import Any

from mcomp._objects._buffers import Buffers, Leaf, UnsupportedError

_OLDEST_ARROW = 15
"""The oldest major version we accept. Before 14.0.1, pyarrow loaded pickles found in a schema."""


class _Sink(list[Any]):
    """A file-like object that collects the buffers that Arrow writes, without copying them."""

    closed = False
    write = list.append


def describe(table: Any, buffers: Buffers) -> Leaf:
    """Return the JSON description of an Arrow table, and add its bytes to `buffers`."""
    from mcomp._objects import _slices

    arrow = import_arrow()
    for index in range(table.num_columns):
        _check_column(table.select([index]))
    sink = _Sink()
    with arrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(_slices.for_ipc(table))
        # Arrow only writes a column's dictionary along with a record batch, and an empty table
        # produces none, so we add an empty batch.
        if table.num_rows == 0 and table.num_columns > 0:
            columns = [_slices.trimmed(column.combine_chunks()) for column in table.columns]
            writer.write_batch(arrow.record_batch(columns, table.schema))
    return {"kind": "table", "buffer": buffers.add(*sink)}


def _check_column(table: Any) -> None:
    """Raise unless `load` would accept the only column of `table`, and return the same type."""
    arrow = import_arrow()
    field = table.field(0)
    path = f"[{field.name!r}]"
    if not _survives_ipc(field):
        raise UnsupportedError(
            f"Arrow's IPC format cannot represent the type {field.type}: cast the column to "
            "another type, for example by decoding its dictionary",
            path,
        )
    try:
        table.validate(full=True)
    except arrow.ArrowException as error:
        problem = str(error).removeprefix("Column 0: ")
        raise UnsupportedError(
            f"this Arrow column is invalid ({problem}): correct its values", path
        ) from error


def _survives_ipc(field: Any) -> bool:
    arrow = import_arrow()
    try:
        kept = arrow.ipc.read_schema(arrow.schema([field]).serialize())
    except Exception:
        # This runs the deserializers of extension types, which can raise anything.
        return False
    if next(unknown_extensions(kept), None) is None:
        return bool(kept.field(0).type == field.type)
    # Only a reader that has registered the extension gets it back, so we have nothing to compare.
    return not _has_ambiguous_layers(field.type)


def _has_ambiguous_layers(kind: Any) -> bool:
    """Return whether a type, at any depth, has layers that an IPC field cannot describe.

    A field has room for one extension and one dictionary, and is read with the extension outside.
    """
    arrow = import_arrow()
    if isinstance(kind, arrow.BaseExtensionType):
        kind = kind.storage_type
    if isinstance(kind, arrow.DictionaryType):
        kind = kind.value_type
    if isinstance(kind, (arrow.BaseExtensionType, arrow.DictionaryType)):
        return True
    return any(_has_ambiguous_layers(kind.field(index).type) for index in range(kind.num_fields))


def load(leaf: Leaf, buffers: Buffers) -> Any:
    """Decode the table that `leaf` describes, without copying its columns."""
    arrow = import_arrow()
    memory = buffers.take(leaf["buffer"]).toreadonly()
    try:
        options = arrow.ipc.IpcReadOptions(use_threads=False)
        schema = arrow.ipc.open_stream(arrow.py_buffer(memory), options=options).schema
        if any(name.startswith("pandas.") for name in unknown_extensions(schema)):
            # pandas only registers its periods and intervals with Arrow when it first needs them.
            with contextlib.suppress(ImportError):
                importlib.import_module("pandas.core.arrays.arrow.extension_types")
        table = arrow.ipc.open_stream(arrow.py_buffer(memory), options=options).read_all()
        # The buffer is untrusted, and Arrow follows string and list offsets without bounds checks.
        table.validate(full=True)
        return table
    except (arrow.ArrowException, OSError, AttributeError, AssertionError, SyntaxError) as error:
        raise ValueError(str(error)) from error


def unknown_extensions(fields: Any) -> Iterator[str]:
    """Yield the names of the extension types, at any depth, that this process has not registered.

    Arrow loads such a field as its storage type, and leaves the name in the field's metadata.
    """
    arrow = import_arrow()
    for field in fields:
        name = (field.metadata or {}).get(b"ARROW:extension:name")
        if name is not None:
            yield name.decode(errors="replace")
        kind = field.type
        while isinstance(kind, (arrow.DictionaryType, arrow.BaseExtensionType)):
            kind = kind.value_type if isinstance(kind, arrow.DictionaryType) else kind.storage_type
        yield from unknown_extensions(map(kind.field, range(kind.num_fields)))


def import_arrow() -> Any:
    """Import and return pyarrow, or raise `ImportError` if it is missing or unsafe."""
    import pyarrow

    if int(pyarrow.__version__.partition(".")[0]) < _OLDEST_ARROW:
        raise ImportError(
            f"pyarrow {pyarrow.__version__} is unsafe, because loading a table can run code: "
            f"install {_OLDEST_ARROW} or newer"
        )
    return pyarrow
