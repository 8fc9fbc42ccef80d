"""Encoding the Arrow tables within a stored object as Arrow IPC streams."""

from __future__ import annotations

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
        table = arrow.ipc.open_stream(arrow.py_buffer(memory), options=options).read_all()
        # The buffer is untrusted, and Arrow follows string and list offsets without bounds checks.
        table.validate(full=True)
        return table
    except (arrow.ArrowException, OSError, AttributeError, AssertionError, SyntaxError) as error:
        raise ValueError(str(error)) from error


def import_arrow() -> Any:
    """Import and return pyarrow, or raise `ImportError` if it is missing or unsafe."""
    import pyarrow

    if int(pyarrow.__version__.partition(".")[0]) < _OLDEST_ARROW:
        raise ImportError(
            f"pyarrow {pyarrow.__version__} is unsafe, because loading a table can run code: "
            f"install {_OLDEST_ARROW} or newer"
        )
    return pyarrow
