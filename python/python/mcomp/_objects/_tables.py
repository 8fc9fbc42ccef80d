"""Encoding the Arrow tables and pandas DataFrames within a stored object as Arrow IPC streams.

Converting a DataFrame to Arrow silently changes some values. So `describe_frame` converts the
result back, and rejects the frame if it differs. The frame's JSON description (its *leaf*) records
three things that Arrow would lose: which columns hold Python objects ("objects"), their missing
values other than None ("gaps"), and the index's frequency ("frequency").
"""

from __future__ import annotations

import functools
import math
import re
import sys
from typing import Any

from mcomp._objects._buffers import Buffers, Leaf, UnsupportedError

_OLDEST_ARROW = 15
"""The oldest major version we accept. Before 14.0.1, pyarrow loaded pickles found in a schema."""

_DIVIDED_UNIT = re.compile(r"/\W*\d")
"""Matches a time unit with a divisor. NumPy crashes the process on a dtype such as "M8[s/0]"."""


class _Sink(list[Any]):
    """A file-like object that collects the buffers that Arrow writes, without copying them."""

    closed = False
    write = list.append


def describe_table(table: Any, buffers: Buffers) -> Leaf:
    """Return the JSON description of an Arrow table, and add its bytes to `buffers`."""
    arrow = _arrow()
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


def describe_frame(frame: Any, buffers: Buffers) -> Leaf:
    """Return the JSON description of a DataFrame, and add its bytes to `buffers`."""
    if type(frame) is not sys.modules["pandas"].DataFrame:
        raise UnsupportedError(
            f"a {type(frame).__name__} might hold more than its columns: "
            "convert it with pandas.DataFrame()"
        )
    if frame.columns.nlevels == 1 and frame.columns.inferred_type.startswith("mixed"):
        raise UnsupportedError(
            "this DataFrame has column labels of mixed types, "
            "which Arrow would turn into strings: convert them to one type"
        )
    objects = []
    gaps = {}
    for at, (_, column) in enumerate(frame.items()):
        if _has_python_objects(column):
            objects.append(at)
        if column.dtype == object:
            gaps[str(at)] = _gaps(column)
    leaf = {
        "kind": "frame",
        "objects": objects,
        "gaps": gaps,
        "frequency": getattr(frame.index, "freqstr", None),
    }
    try:
        arrow = _arrow()
    except ImportError as error:
        raise UnsupportedError(
            f"cannot store a DataFrame without Arrow ({error}): install pyarrow"
        ) from error
    try:
        table = arrow.Table.from_pandas(frame, nthreads=1)
        change = _first_change(frame, _frame_of(table, leaf))
    except (arrow.ArrowException, ValueError, TypeError, KeyError, OverflowError) as error:
        raise UnsupportedError(
            f"Arrow cannot hold this DataFrame ({error}): convert that part"
        ) from error
    if change is not None:
        raise UnsupportedError(f"Arrow would change {change} of this DataFrame: convert that part")
    return describe_table(table, buffers) | leaf


def _has_python_objects(column: Any) -> bool:
    """Return whether a column has dtype object and contains no ndarrays.

    We rebuild such columns from Python values when loading, because Arrow's conversion to pandas
    would turn lists into arrays, and integers next to a missing value into floats.
    """
    return column.dtype == object and not any(
        type(cell) is sys.modules["numpy"].ndarray for cell in column
    )


def _gaps(column: Any) -> dict[str, list[int]]:
    """Map each marker for missing data except None ("nan", "<NA>", "NaT") to its row numbers."""
    gaps: dict[str, list[int]] = {}
    cells = column.to_numpy()
    for row in column.isna().to_numpy().nonzero()[0].tolist():
        if cells[row] is not None:
            gaps.setdefault(str(cells[row]), []).append(row)
    return gaps


def _first_change(frame: Any, kept: Any) -> str | None:
    """Name the first part of `frame` that differs in its round-tripped copy, or return None."""
    from pandas.api.types import infer_dtype

    axes = [
        ("the index", frame.index, kept.index),
        ("the column labels", frame.columns, kept.columns),
    ]
    for what, labels, kept_labels in axes:
        has_other_type = len(labels) > 0 and labels.dtype not in (object, kept_labels.dtype)
        if (
            has_other_type
            or not labels.equals(kept_labels)
            or list(labels.names) != list(kept_labels.names)
        ):
            return what
    for (name, column), (_, kept_column) in zip(frame.items(), kept.items(), strict=True):
        # If a column mixes floats with integers or booleans, Arrow converts them all to floats. The
        # values still compare equal, so we compare the inferred types too.
        has_other_type = column.dtype != kept_column.dtype or infer_dtype(column) != infer_dtype(
            kept_column
        )
        if has_other_type or not column.equals(kept_column):
            return f"column {name!r}"
    return None if frame.attrs == kept.attrs else "the attrs"


def load(leaf: Leaf, buffers: Buffers) -> Any:
    """Decode the table or DataFrame that `leaf` describes, without copying columns if possible."""
    arrow = _arrow()
    memory = buffers.take(leaf["buffer"])
    if leaf["kind"] == "frame":
        _register_types_of_pandas()
    try:
        options = arrow.ipc.IpcReadOptions(use_threads=False)
        table = arrow.ipc.open_stream(arrow.py_buffer(memory), options=options).read_all()
        # The buffer is untrusted, and Arrow follows string and list offsets without bounds checks.
        table.validate(full=True)
        return table if leaf["kind"] == "table" else _frame_of(table, leaf)
    except (arrow.ArrowException, OSError, AttributeError, AssertionError, SyntaxError) as error:
        raise ValueError(str(error)) from error


@functools.cache
def _register_types_of_pandas() -> None:
    """Make pandas register its Arrow extension types, by converting a dummy period array.

    Until then, Arrow would load periods and intervals as plain numbers.
    """
    import pandas

    _arrow().array(pandas.array([], "period[D]"))


def _frame_of(table: Any, leaf: Leaf) -> Any:
    import pandas

    described = table.schema.pandas_metadata
    for column in (*described["columns"], *described["column_indexes"]):
        if _DIVIDED_UNIT.search(f"{column['numpy_type']} {column['pandas_type']}"):
            raise ValueError(f"invalid column description {column!r}")
    frame = table.to_pandas(split_blocks=True, use_threads=False)
    for at in set(leaf["objects"]):
        frame.isetitem(at, pandas.Series(table.column(at).to_pylist(), frame.index, object))
    missing = {str(value): value for value in (math.nan, pandas.NA, pandas.NaT)}
    for at in range(frame.shape[1]):
        for text, rows in leaf["gaps"].get(str(at), {}).items():
            cells = frame.iloc[:, at].to_numpy(object, copy=True)
            cells[rows] = missing[text]
            frame.isetitem(at, pandas.Series(cells, frame.index, object))
    if leaf["frequency"] is not None and isinstance(
        frame.index, (pandas.DatetimeIndex, pandas.TimedeltaIndex)
    ):
        frame.index.freq = leaf["frequency"]
    return frame


def _arrow() -> Any:
    import pyarrow

    if int(pyarrow.__version__.partition(".")[0]) < _OLDEST_ARROW:
        raise ImportError(
            f"pyarrow {pyarrow.__version__} is unsafe, because loading a table can run code: "
            f"install {_OLDEST_ARROW} or newer"
        )
    return pyarrow
