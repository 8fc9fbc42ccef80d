"""Arrow tables and DataFrames as leaves of an object. Their buffer is a stream of Arrow's IPC
format.

A DataFrame passes through Arrow, which changes some values in silence. So `describe_frame` reads
its result back, and compares it. The leaf has three things that Arrow forgets: the columns of
Python objects, their missing values other than None, and the frequency of the index.
"""

from __future__ import annotations

import functools
import math
import re
import sys
from typing import Any

from mcomp._objects._buffers import Buffers, Leaf, UnsupportedError

_OLDEST_ARROW = 15
"""Major version. Arrow before 14.0.1 loads pickles that it finds in a schema."""

_DIVIDED_UNIT = re.compile(r"/\W*\d")
"""NumPy ends the process for a type such as "M8[s/0]"."""


class _Sink(list[Any]):
    """A file that keeps the buffers of Arrow, without a copy."""

    closed = False
    write = list.append


def describe_table(table: Any, buffers: Buffers) -> Leaf:
    """The leaf of an Arrow table."""
    arrow = _arrow()
    sink = _Sink()
    with arrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
        # Dictionaries are written with a batch, and a table without rows has none.
        if table.num_rows == 0 and table.num_columns > 0:
            writer.write_batch(
                arrow.record_batch(
                    [column.combine_chunks() for column in table.columns], table.schema
                )
            )
    return {"kind": "table", "buffer": buffers.add(*sink)}


def describe_frame(frame: Any, buffers: Buffers) -> Leaf:
    """The leaf of a DataFrame."""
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
    """Whether a column has objects other than arrays. Arrow would turn lists into arrays, and
    integers into floats.
    """
    return column.dtype == object and not any(
        type(cell) is sys.modules["numpy"].ndarray for cell in column
    )


def _gaps(column: Any) -> dict[str, list[int]]:
    """The rows of each missing value other than None, by its text."""
    gaps: dict[str, list[int]] = {}
    cells = column.to_numpy()
    for row in column.isna().to_numpy().nonzero()[0].tolist():
        if cells[row] is not None:
            gaps.setdefault(str(cells[row]), []).append(row)
    return gaps


def _first_change(frame: Any, kept: Any) -> str | None:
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
        # Arrow turns integers and booleans beside a float into floats, which are equal to them.
        has_other_type = column.dtype != kept_column.dtype or infer_dtype(column) != infer_dtype(
            kept_column
        )
        if has_other_type or not column.equals(kept_column):
            return f"column {name!r}"
    return None if frame.attrs == kept.attrs else "the attrs"


def load(leaf: Leaf, buffers: Buffers) -> Any:
    """A table or a DataFrame. Columns stay in their buffer where their type allows that."""
    arrow = _arrow()
    memory = buffers.take(leaf["buffer"])
    if leaf["kind"] == "frame":
        _register_types_of_pandas()
    try:
        options = arrow.ipc.IpcReadOptions(use_threads=False)
        table = arrow.ipc.open_stream(arrow.py_buffer(memory), options=options).read_all()
        # Arrow follows the offsets of strings and lists without a check.
        table.validate(full=True)
        return table if leaf["kind"] == "table" else _frame_of(table, leaf)
    except (arrow.ArrowException, OSError, AttributeError, AssertionError, SyntaxError) as error:
        raise ValueError(str(error)) from error


@functools.cache
def _register_types_of_pandas() -> None:
    """Arrow reads periods and intervals as plain numbers until this process has converted such a
    value.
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
