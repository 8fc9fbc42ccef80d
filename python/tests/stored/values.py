"""A job with every kind of value that doesn't need PyTorch.

It has two checkpoints. The incremental one depends on the full one for most values, and adds,
changes, replaces, grows and removes others.

The samples spell out each dtype and time unit that pandas 2 and 3 would infer differently.
"""

import collections
import datetime
import decimal
import fractions
import math
import pickle
import types

import cftime
import mcomp
import ml_dtypes
import numpy as np
import pandas as pd
import pyarrow as pa
import xarray as xr
import zarr
from mcomp.cache import CachedDataset
from mcomp.shared_memory import ShareableList, SharedMemory

from stored import DATA, assert_same

JOB = DATA / "version-1/values"
COMPRESS = True

NUMBERS = ["b1", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8", "c8", "c16"]
RAMP = np.arange(3000, dtype="i4").reshape(1000, 3) % 11
RAW = b"\0raw\xff"
ITEMS = [7, -2.5, True, None, "Århus", b"\0\xff\0"]

ATTRS = {
    "plain": {"text": "µm", "list": [1, 0.5, None, True]},
    "not finite": [math.nan, math.inf, -math.inf],
    "bytes": b"\0\xff",
    "scalar": np.float32(0.25),
    "flag": np.bool_(True),
    "matrix": np.array([[1, 2], [3, 4]], "i2"),
    "time": np.datetime64("2024-02-29T12", "s"),
    "strings": np.array(["a", "Århus"]),
    "byte strings": np.array([b"a", b"\xff"]),
}


def arrays():
    """An array for each form of dtype and shape in docs/internals/arrays.md."""
    aligned = np.dtype([(("a title", "flag"), "u1"), ("point", "f8", (2,))], align=True)
    nested = np.dtype((np.record, [("id", ">i2"), ("inner", [("code", "S2")])]))
    return {
        **{code: np.array([0, 1, 100]).astype(code) for code in NUMBERS},
        "big-endian": np.array([1, -2], ">i4"),
        "text": np.array(["a", "Århus"]),
        "bytes": np.array([b"a", b"\xff\0b"]),
        "dates": np.array(["2024-02-29", "NaT"], "M8[D]"),
        "durations": np.array([1, -2], "m8[10ms]"),
        "bfloat16": np.array([0.5, -3], ml_dtypes.bfloat16),
        "aligned": np.array([(1, [0.5, 2]), (0, [3, 4])], aligned),
        "records": np.array([(1, (b"ab",)), (2, (b"c",))], nested),
        "fortran": np.asfortranarray(np.arange(6.0).reshape(2, 3)),
        "no axes": np.array(2.5),
        "empty": np.zeros((0, 3), "f4"),
    }


def objects():
    ordered = collections.OrderedDict(b=1, a=2)
    ordered._metadata = {"version": 2}
    twice = np.arange(3, dtype="i8")
    return {
        "json": [None, True, False, 7, -(2**53), 0.1, -0.0, "", "Århus 🌧", "\ud800"],
        "integers": (2**53 + 1, -(2**100)),
        "floats": (math.nan, -math.nan, math.inf, -math.inf),
        "containers": {"list": [[], [1, "a"]], "tuple": ((), (1,)), 3: {}, (None, 0.5): b"key"},
        "ordered": [ordered, collections.OrderedDict(z=0)],
        "counter": collections.Counter({5: 2, 2: 1}),
        "bytes": b"\0object\xff",
        "no bytes": b"",
        "text": "a string by itself",
        "arrays": arrays(),
        "scalars": (np.float32(1.5), np.uint8(255), np.str_("µ"), np.datetime64("2024-02-29")),
        "shared": [twice, twice],
        "table": table(),
        "empty table": table().slice(0, 0),
        **frames(),
    }


def table():
    columns = {
        "int": pa.array([1, None, 3], pa.int16()),
        "text": pa.array(["a", None, "Århus"]),
        "lists": pa.array([[0.5], [], None], pa.large_list(pa.float32())),
        "struct": pa.array([{"x": 1}, None, {"x": None}], pa.struct([("x", pa.int8())])),
        "dictionary": pa.array(["lo", "hi", "lo"]).dictionary_encode(),
        "time": pa.array([0, 1, None], pa.timestamp("ms", "UTC")),
        "decimal": pa.array([decimal.Decimal("1.25"), None, None], pa.decimal128(5, 2)),
        "chunks": pa.chunked_array([[b"a"], [b"", b"\xff"]]),
    }
    return pa.table(columns, metadata={"source": "gauges"})


def frames():
    """DataFrames and Series with each kind of column and axis."""

    def labels(*texts, name=None):
        return pd.Index(texts, dtype=object, name=name)

    def cells(*values):
        return pd.Series(np.fromiter(values, object), dtype=object)

    def frame(columns):
        result = pd.DataFrame(dict(enumerate(columns.values())))
        result.columns = labels(*columns)
        return result

    try:
        with_nan = pd.StringDtype("pyarrow", math.nan)
    except TypeError:
        with_nan = pd.StringDtype("pyarrow_numpy")
    days = pd.date_range("2024-02-28", periods=3, freq="D", unit="s", name="day")
    typed = {
        "numpy": np.array([1.5, math.nan, -0.0], "f4"),
        "arrow": pd.array([1, None, 3], pd.ArrowDtype(pa.int32())),
        "python strings": pd.array(["a", None, "µ"], pd.StringDtype("python")),
        "arrow strings": pd.array(["a", None, "µ"], pd.StringDtype("pyarrow")),
        "strings with NaN": pd.array(["a", None, "µ"], with_nan),
        "nullable": pd.array([1, None, 3], "Int16"),
        "zoned": days.tz_localize("UTC").array,
        "periods": pd.period_range("2024-01", periods=3, freq="M").array,
        "intervals": pd.arrays.IntervalArray.from_breaks([0, 1, 2, 4]),
        "categorical": pd.Categorical.from_codes([1, -1, 0], labels("lo", "hi"), ordered=True),
    }
    untyped = {
        "gaps": cells("a", None, math.nan, pd.NA, pd.NaT),
        "ndarrays": cells(*[np.arange(length, dtype="f4") for length in range(5)]),
        "lists": cells([1], [], [2, 3], None, [4]),
        "dates": cells(*[datetime.date(2024, 1, day) for day in range(1, 6)]),
        "boxed": cells(*pd.period_range("2024-01", periods=5, freq="M")),
        "mixed": cells(1, "a", (2.5,), None, b"b"),
    }
    annotated = frame({"x": np.arange(3, dtype="i8")})
    annotated.index = pd.RangeIndex(10, 4, -2, name="row")
    annotated.attrs = {"units": "mm"}
    annotated.flags.allows_duplicate_labels = False
    levels = [labels("a", "b"), pd.Index([1, 2], dtype="i8")]
    multi = pd.MultiIndex(levels, [[0, 0, 1], [0, 1, -1]], names=["site", None])
    return {
        "typed frame": frame(typed),
        "untyped frame": frame(untyped),
        "annotated frame": annotated,
        "multi frame": pd.DataFrame(np.arange(9.0).reshape(3, 3), multi, multi),
        "series": pd.Series([0.5, 1.5, 2.5], days, name="rain"),
        "dated series": pd.Series([True], labels("a", name="key"), name=datetime.date(2024, 2, 29)),
    }


def pickles():
    """The array gets an out-of-band buffer. Whether a pickled frame loads is up to pandas."""
    return {
        "plain": [{1, 2}, 1 + 2j, fractions.Fraction(1, 3), datetime.date(2024, 2, 29)],
        "instance": types.SimpleNamespace(weights=np.arange(4, dtype="f4"), step=7),
        "cells": np.array([1, "a", None], object),
    }


def ragged_tables():
    """The rows of each table."""
    return {
        "arrays": [np.arange(2 * length, dtype="f4").reshape(-1, 2) for length in (2, 0, 700)],
        "text": ["a", "", "Århus 🌧"],
        "bytes": [b"\0\xff", b""],
        "fields": [
            {"text": "dull", "tokens": np.array([1, 2], "i2"), "stars": np.int8(1), "raw": b"\0"},
            {"text": "søt", "tokens": np.array([], "i2"), "stars": np.int8(5), "raw": b"ab"},
        ],
    }


def samples():
    """The dataset behind the cache, which lacks the last sample."""
    ramps = [{"ramp": np.arange(index, dtype="i2"), "label": index} for index in range(3)]
    return [*ramps, fractions.Fraction(1, 3), "not cached"]


def step(number):
    """One step of the growing dataset."""
    rain = xr.Variable(("time", "site"), np.full((1, 2), number / 2, "f4"), {"units": "mm"})
    rain.encoding = {"dtype": np.dtype("i2"), "scale_factor": 0.5, "_FillValue": -99}
    level = xr.Variable("site", np.array([1.0, 2.0]))
    level.encoding = {"dtype": np.dtype("i1"), "scale_factor": 0.5}
    cloud = xr.Variable("site", np.array([0, 1], "u1"), {"history": "long " * 1000})
    cloud.encoding = {"dtype": np.dtype("u1", metadata={"enum": {"clear": 0, "overcast": 1}})}
    note = xr.Variable("time", np.array([math.nan if number == 2 else f"day {number}"], object))
    note.encoding = {"dtype": "U8"}
    time = np.array([cftime.DatetimeNoLeap(2024, 1, number)], object)
    return xr.Dataset(
        {"rain": rain, "level": level, "cloud": cloud, "note": note, "height": np.float32(2)},
        {"time": time, "site": np.array(["Oslo", "Århus"])},
        {"title": "gauges", "valid_range": np.array([0, 500], "i2")},
    )


def fill():
    fill_arrays()
    for name, value in objects().items():
        mcomp.put(f"objects/{name}", value)
    for name, value in pickles().items():
        mcomp.put(f"pickles/{name}", value, allow_pickle=True)
    for name, rows in ragged_tables().items():
        mcomp.ragged.put(f"ragged/{name}", rows, split=name == "arrays")
    fill_zarr()
    fill_memory()
    cache = CachedDataset(samples(), "cache", allow_pickle=True)
    cache.__getitems__([2, 0])
    mcomp.xarray.put("dataset", step(1), maxshape={"time": 9})
    changed = mcomp.put("history/changed", RAMP, split=True)
    mcomp.put("history/replaced", {"step": 1})
    mcomp.put("history/removed", {"step": 1})
    full = mcomp.snapshot()

    cache.__getitems__([1, 3])
    mcomp.xarray.append("dataset", step(2), once=2)
    # This sets the variable's changed flag, after which it is no longer packed.
    mcomp.attach("dataset/level")[0] = 1.0
    changed[-1] = -1
    mcomp.put("history/replaced", {"step": 2}, replace=True)
    mcomp.remove("history/removed")
    fill_references(full, cache)
    mcomp.snapshot(incremental=True)


def fill_arrays():
    for name, array in arrays().items():
        mcomp.put(f"arrays/{name}", array)
    annotated = mcomp.create(
        "annotated",
        (2, 3),
        "i2",
        dims=("time", "site"),
        attrs=ATTRS,
        fill_value=-7,
        maxshape=(2000, 3),
        align_rows=True,
        split=True,
    )
    annotated[0] = [1, 2, 3]


def fill_zarr():
    group = zarr.create_group(mcomp.zarr.Store("zarr"), attributes={"title": "gauges"})
    group.create_array("chunks", shape=RAMP.shape, chunks=(500, 3), dtype="i4")[:] = RAMP
    sharded = group.create_array(
        "shards", shape=RAMP.shape, chunks=(250, 3), shards=(1000, 3), dtype="i4"
    )
    sharded[:] = RAMP
    empty = zarr.core.buffer.cpu.Buffer.from_bytes(b"")
    zarr.core.sync.sync(mcomp.zarr.Store("zarr keys").set("empty", empty))


def fill_memory():
    mcomp.raw.alloc(len(RAW), "memory/raw")
    mcomp.raw.write("memory/raw", RAW)
    block = SharedMemory("memory/block", create=True, size=len(RAW))
    block.buf[:] = RAW
    block.close()
    ShareableList(ITEMS, name="memory/list").shm.close()


def fill_references(full, cache):
    """Stores pickles of our own classes, as a program does whose state has a handle in it."""
    array = mcomp.attach("history/changed")
    handles = {
        "array": array,
        "shard": array.shards[1],
        "cluster": mcomp.connect(),
        "snapshot": full,
        "saved array": full["history/changed"],
        "ragged": mcomp.ragged.attach("ragged/fields"),
        "cache": CachedDataset(range(len(cache)), "cache"),
    }
    mcomp.put("references/handles", handles, allow_pickle=True)
    # `put` would store a mapping's values. Shared memory attaches as soon as it is unpickled.
    mcomp.put("references/mapping", pickle.dumps(array.mapped("r")[:2]))
    block = SharedMemory("memory/block")
    mcomp.put("references/block", pickle.dumps(block))
    block.close()


@assert_same.register
def _(expected: types.SimpleNamespace, found):
    assert type(found) is type(expected)
    assert_same(vars(expected), vars(found))


@assert_same.register
def _(expected: pa.Table, found):
    assert type(found) is type(expected)
    assert found.equals(expected, check_metadata=True)


@assert_same.register
def _(expected: pd.Series, found):
    pd.testing.assert_series_equal(found, expected, check_index_type=True, check_exact=True)
    assert_same((expected.name, expected.attrs), (found.name, found.attrs))
    # pandas doesn't distinguish all kinds of missing values, or the types of cells.
    assert_same(expected.tolist(), found.tolist())


@assert_same.register
def _(expected: pd.DataFrame, found):
    pd.testing.assert_frame_equal(
        found, expected, check_index_type=True, check_column_type=True, check_exact=True
    )
    assert_same(expected.attrs, found.attrs)
    for position in range(expected.shape[1]):
        assert_same(expected.iloc[:, position].tolist(), found.iloc[:, position].tolist())
