"""Encoding the Arrow tables within a stored object as Arrow IPC streams."""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Iterator
from typing import Any

from mcomp._objects._buffers import Buffers, Leaf

_OLDEST_ARROW = 15
"""The oldest major version we accept. Before 14.0.1, pyarrow loaded pickles found in a schema."""


class _Sink(list[Any]):
    """A file-like object that collects the buffers that Arrow writes, without copying them."""

    closed = False
    write = list.append


def describe(table: Any, buffers: Buffers) -> Leaf:
    """Return the JSON description of an Arrow table, and add its bytes to `buffers`."""
    arrow = import_arrow()
    sink = _Sink()
    with arrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
        # Arrow only writes a column's dictionary along with a record batch, and an empty table
        # produces none, so we add an empty batch.
        if table.num_rows == 0 and table.num_columns > 0:
            writer.write_batch(
                arrow.record_batch(
                    [column.combine_chunks() for column in table.columns], table.schema
                )
            )
    return {"kind": "table", "buffer": buffers.add(*sink)}


def load(leaf: Leaf, buffers: Buffers) -> Any:
    """Decode the table that `leaf` describes, without copying its columns."""
    arrow = import_arrow()
    memory = buffers.take(leaf["buffer"])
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
