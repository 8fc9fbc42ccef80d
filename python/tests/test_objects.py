"""`put` and `get`: each value returns exactly or is rejected, and no stored bytes are trusted.

test_copies.py has the files in /dev/shm, and ecosystem/test_torch.py the tensors.
"""

import collections
import datetime
import decimal
import enum
import io
import json
import random
import struct
import subprocess
import sys
import threading
import types

import mcomp
import ml_dtypes
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from mcomp import _named_bytes
from mcomp._objects import _codec
from mcomp.shared_memory import SharedMemory
from support import has_version, memory_below, program, run

ODD_NAN = struct.unpack(">d", bytes.fromhex("fff8000000000123"))[0]
SCALARS = [
    None,
    True,
    0,
    2**53 + 1,
    -(10**5000),
    0.1,
    -0.0,
    5e-324,
    float("inf"),
    ODD_NAN,
    "",
    "é\0",
    b"",
    b"a\0",
]
NUMPY_SCALARS = [
    np.float64(0.1),
    np.int8(-1),
    np.bool_(1),
    np.datetime64("NaT", "s"),
    np.str_("a"),
    ml_dtypes.bfloat16(1),
]
ARRAYS = [
    np.arange(6).reshape(2, 3), np.arange(6.0).reshape(2, 3).T, np.arange(9)[::-2], np.array(7),
    np.zeros((0, 3)), np.arange(3, dtype=">u2"), np.array(["a", "bc"]),
    np.ones(3, ml_dtypes.bfloat16), np.zeros(2, "M8[ms]"),
    np.array([(1, 2)], np.dtype("i1,i4", align=True)), np.broadcast_to(1, (2, 2)),
]  # fmt: skip


def assert_same(found, expected):
    assert type(found) is type(expected)
    if isinstance(expected, dict):
        assert_same(list(found.items()), list(expected.items()))
    elif isinstance(expected, (list, tuple)):
        for pair in zip(found, expected, strict=True):
            assert_same(*pair)
    elif isinstance(expected, (np.ndarray, np.generic, float)):
        found, expected = np.asarray(found), np.asarray(expected)
        assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
        assert (
            np.array_equal(found, expected)
            if found.dtype.names
            else found.tobytes() == expected.tobytes()
        )
    else:
        assert found == expected


def returned(name, value, **options):
    assert mcomp.put(name, value, replace=True, **options) is None
    return mcomp.get(name, **options)


def test_values_return_exactly(name):
    keys = {1: 0, "1": 1, None: 2, 0.5: 3, (1, (b"a",)): 4, np.int64(7): 5}
    lists = [
        [],
        [[], []],
        [1, None],
        [2**64],
        [np.ones(2), np.ones(2)],
        [np.ones(2), np.ones(3)],
        [[1], [1, 2]],
        ["leaf", 0],
        ["pickle", 0],
        (1, 2),
    ]
    ordered = collections.OrderedDict(b=1, a=[{}])
    for value in [
        *SCALARS,
        *NUMPY_SCALARS,
        *lists,
        "\ud83d" + "\ude00",
        keys,
        ordered,
        collections.Counter({30: 2, 10: 0}),
        {"all": (SCALARS, ARRAYS)},
    ]:
        assert_same(returned(name, value), value)


def test_arrays_are_aligned_and_stored_once(name):
    large = np.arange(100_000)
    _, *arrays, first, second = returned(name, [b"odd", *ARRAYS, large, large])
    assert first is second
    assert len(mcomp.raw.read(name)) < 1.1 * large.nbytes
    assert arrays[1].flags.f_contiguous
    for array in arrays:
        assert array.size == 0 or array.ctypes.data % 64 == 0


def test_a_store_changes_only_its_own_result(name):
    frame = pd.DataFrame(
        {
            "float": [0.5, 1.5],
            "nullable": pd.array([1, 2], "Int64"),
            "flag": pd.array([True, None], "boolean"),
            "text": ["a", "b"],
            "category": pd.Categorical(["a", "b"]),
            "zoned": pd.date_range("2020", periods=2, tz="UTC"),
            "period": pd.period_range("2020", periods=2, freq="D"),
            "interval": pd.interval_range(0, 2),
            "arrow": pd.array([1, 2], "int64[pyarrow]"),
        }
    )
    mcomp.put(name, [np.arange(2), frame])
    earlier = mcomp.get(name)
    array, changed = mcomp.get(name)
    array[0] = 7
    for column in frame:
        changed.loc[0, column] = changed.loc[1, column]
    assert array.tolist() == [7, 1]
    pd.testing.assert_frame_equal(changed, frame.loc[[1, 1]].reset_index(drop=True))
    for array, unchanged in earlier, mcomp.get(name):
        assert array.tolist() == [0, 1]
        pd.testing.assert_frame_equal(unchanged, frame)


def test_get_reads_arrays_lists_of_numbers_and_plain_bytes(name):
    mcomp.put(name, np.arange(3))[0] = 7
    mcomp.get(name)[1] = 8
    assert_same(mcomp.get(name), np.array([7, 1, 2]))
    for numbers in [1, 2.5], [True, 1], [2**63], [1j], [np.float32(1)], [[ODD_NAN]], [[True]] * 2:
        array = mcomp.put(name, numbers, replace=True)
        assert_same(mcomp.get(name), np.asarray(numbers))
        array[:] = 0
        assert not mcomp.get(name).any()
    _named_bytes.store(mcomp._default._core, name, b"", 0, replace=True)
    assert mcomp.get(name) == b""


def test_a_list_of_hashes_is_not_rounded(name):
    # NumPy's common dtype for these is float64.
    hashes = [2**63 + 1, 1]
    with pytest.raises(ValueError, match=str(hashes[0])):
        mcomp.put(name, hashes)
    assert mcomp.put(name, hashes, dtype="u8")[:].tolist() == hashes


def test_a_list_of_mixed_numbers_gets_the_dtype_of_numpy(name):
    for value in [1, 0.5], [True, 0.5], [1, 2j], [np.timedelta64(1, "s"), 0]:
        stored = mcomp.put(name, value, replace=True)[:]
        np.testing.assert_array_equal(stored, np.asarray(value), strict=True)


def test_an_object_can_be_placed(name, cluster):
    value = {"a": np.arange(100_000), "b": b"end"}
    for placement in {"server": 2}, {"split": True}, {"split": [2, 0]}:
        mcomp.put(name, value, replace=True, **placement)
        assert_same(mcomp.get(name), value)
    mcomp.put(name, value, replace=True, server=1)
    assert cluster._core.find(name).addr * 3 // cluster.size == 1


def test_get_waits_and_put_replaces_only_on_demand(name):
    with pytest.raises(FileNotFoundError):
        mcomp.get(name, wait=0.01)
    threading.Timer(0.1, mcomp.put, (name, "first")).start()
    assert mcomp.get(name, wait=60) == "first"
    with pytest.raises(FileExistsError, match="replace=True"):
        mcomp.put(name, "second")
    with pytest.raises(FileExistsError, match=r"remove\(\) it, or pass replace=True"):
        mcomp.create(name, 3)


def test_put_makes_no_copy_of_a_large_value(name):
    value = [
        [np.full(1 << 19, at, "u1") for at in range(32)],
        np.ones(16 << 20, "u1"),
        pa.table({"a": np.ones(2 << 20)}),
    ]
    with memory_below(12 << 20):
        mcomp.put(name, value)
    assert_same(mcomp.get(name), value)


def test_other_values_need_allow_pickle_in_both_calls(name):
    point, colour = collections.namedtuple("point", "x"), enum.IntEnum("colour", "red")
    cycle = []
    cycle += [cycle, cycle]
    labelled = collections.OrderedDict()
    labelled.unit = "m"
    for value in (
        point(1),
        colour.red,
        cycle,
        labelled,
        np.str_("a\0"),
        bytearray(1),
        1j,
        np.array([{1}]),
        {1},
    ):
        with pytest.raises(TypeError, match="allow_pickle"):
            mcomp.put(name, value)
    with pytest.raises(TypeError):
        mcomp.put(name, lambda: 0, allow_pickle=True)
    assert mcomp.ls(name) == []

    found = returned(
        name, types.SimpleNamespace(cycle=cycle, weights=np.arange(999)), allow_pickle=True
    )
    assert found.cycle[0] is found.cycle
    assert (found.weights[-1], found.weights.ctypes.data % 64, found.weights.flags.writeable) == (
        998,
        0,
        True,
    )
    with pytest.raises(ValueError, match="allow_pickle"):
        mcomp.get(name)
    assert returned(name, np.array([{1}]), allow_pickle=True)[0] == {1}
    mcomp.put(name, {"plain": 1}, replace=True, allow_pickle=True)
    assert mcomp.get(name) == {"plain": 1}


def test_tables_return_without_a_copy(name):
    table = pa.table(
        {"n": range(10_000), "s": pa.array(["a", None] * 5000).dictionary_encode()},
        metadata={"a": "b"},
    )
    for value in (
        table,
        table.slice(7, 3),
        table.slice(0, 0),
        pa.concat_tables([table, pa.table(table[:1])]),
        pa.table({}),
    ):
        assert returned(name, value).equals(value, check_metadata=True)
    before = pa.total_allocated_bytes()
    found = returned(name, {"table": table})["table"]
    assert pa.total_allocated_bytes() - before < 1000
    assert not found["n"].chunk(0).buffers()[1].is_mutable


def columns_with_views(count):
    texts = [None if row % 7 == 0 else f"sentence number {row:08}" * 4 for row in range(count)]
    views = pa.array(texts, pa.string_view())
    steps = pa.array(range(count + 1), pa.int32())
    structs = pa.StructArray.from_arrays([views, steps[1:]], ["text", "n"], mask=views.is_null())
    return {
        "plain": pa.array(texts),
        "string": views,
        "binary": pa.array(texts, pa.binary_view()),
        "struct": structs,
        "list": pa.LargeListArray.from_arrays(steps, structs),
        "fixed list": pa.FixedSizeListArray.from_arrays(views, 1),
        "map": pa.MapArray.from_arrays(steps, steps[1:], views),
        "extension": pa.ExtensionArray.from_storage(pa.opaque(views.type, "a", "b"), views),
    }


@pytest.mark.parametrize("kind", columns_with_views(1))
@pytest.mark.parametrize("start", [0, 1003])
def test_a_slice_of_arrow_costs_only_its_rows(kind, start):
    column = columns_with_views(2000)[kind][start : start + 20]
    # The chunks of another column divide a table into batches.
    table = pa.table({"a": column, "b": pa.chunked_array([[0] * 10] * 2)}, metadata={"a": "b"})
    batch = pa.record_batch({"a": column})
    for value in table, table[:0], [table, {1}], batch, column, table["a"]:
        encoded = b"".join(_codec.encode(value, allow_pickle=True))
        assert len(encoded) < 6000
        assert _codec.decode(encoded, allow_pickle=True) == value


def test_a_pickle_drops_no_attribute_of_an_array(name):
    value = np.ones(2).view(Measurements)
    assert type(returned(name, value, allow_pickle=True)) is Measurements
    value.unit = "km"
    with pytest.raises(TypeError, match="even in a pickle"):
        mcomp.put(name, [value], allow_pickle=True, replace=True)


class Measurements(np.ndarray):
    pass


def test_an_arrow_column_that_would_not_return_is_rejected(name):
    class Unregistered(pa.ExtensionType):
        def __arrow_ext_serialize__(self):
            return b""

    def dictionary_of(values):
        return pa.DictionaryArray.from_arrays([0], values)

    bins = pd.DataFrame({"a": pd.cut([1, 2, 3], 2)})
    periods = pa.array(pd.period_range("2020", periods=1, freq="D").array)
    unregistered = pa.ExtensionArray.from_storage(Unregistered(pa.int64(), "test.x"), pa.array([1]))
    for column in [
        pa.array(bins["a"]),
        dictionary_of(periods),
        dictionary_of(pa.array([bytes(16)], pa.uuid())),
        dictionary_of(dictionary_of(["a"])),
        pa.ListArray.from_arrays([0, 1], dictionary_of(periods)),
        pa.ListArray.from_arrays([0, 1], dictionary_of(unregistered)),
        pa.array([b"\xff"]).view(pa.string()),
    ]:
        frame = pd.DataFrame({"a": pd.arrays.ArrowExtensionArray(column)})
        for value in pa.table({"good": range(len(column)), "a": column}), frame:
            with pytest.raises(TypeError, match=r"value\['a'\]: .*Arrow.*allow_pickle"):
                mcomp.put(name, value)
    assert_same_frame(returned(name, bins), bins)
    table = pa.Table.from_pandas(bins)
    assert returned(name, table, allow_pickle=True).equals(table)


def assert_same_frame(found, frame):
    assert type(found) is type(frame)
    if frame.ndim == 1:
        pd.testing.assert_series_equal(found, frame, check_exact=True, check_index_type=True)
    else:
        pd.testing.assert_frame_equal(
            found, frame, check_exact=True, check_index_type=True, check_column_type=True
        )
    # The assertions of pandas ignore attrs, unused levels, and the types of labels and cells.
    assert repr(found.attrs) == repr(frame.attrs)
    assert repr(found.to_numpy(object).tolist()) == repr(frame.to_numpy(object).tolist())
    for found_axis, axis in zip(found.axes, frame.axes, strict=True):
        assert repr(found_axis) == repr(axis)
        assert repr(getattr(found_axis, "levels", None)) == repr(getattr(axis, "levels", None))


def test_each_dtype_returns_as_a_column_a_series_and_an_axis():
    days = pd.date_range("2020", periods=2, tz="Europe/Berlin", name="day")
    cells = [
        [2**60 + 1, None], ["a", "b"], [1, "b"], [2.5, True], [b"a", "b"], [(1, 2), (3, 4)],
        [np.float32(1), np.float32(2)], [np.str_("a"), "b"], ["\ud83d", "a"], [2**70, 1],
        [datetime.date(2020, 1, 1), None], [decimal.Decimal("1.5"), None],
        list(days), [pd.Timestamp("2020-01-01"), pd.NaT], list(days - days[0]),
        list(pd.period_range("2020", periods=2, freq="M")),
    ]  # fmt: skip
    for values in [
        [2**53 + 1, 0], [-0.0, np.nan], [1j, 2], [True, False], ["a", None], range(4, 0, -2),
        days, days.tz_localize(None).as_unit("s"), days.tz_convert("+05:30"), days - days[0],
        pd.bdate_range("2020", periods=2, freq="C"), pd.period_range("2020", periods=2, freq="M"),
        pd.interval_range(0, 2, closed="left"), pd.cut([1, 5], 3), pd.Categorical(days),
        pd.Categorical(["b", None], ["z", "b"], ordered=True), pd.array([1, None]),
        pd.array([0.5, None]), pd.array([True, None]), pd.array(["a", None], "string[python]"),
        pd.array(["a", None], "string[pyarrow]"), pd.array(["a", None], pd.ArrowDtype(pa.string())),
        pd.arrays.ArrowExtensionArray(pa.array([0.5, None])),
        *(pd.Index(each, object, tupleize_cols=False) for each in cells),
    ]:  # fmt: skip
        axis = values if isinstance(values, pd.Index) else pd.Index(values, name=(1, "a"))
        frame = pd.DataFrame({0: pd.Series(axis), 1: 7})
        for value in frame, frame[:0], frame[0], pd.DataFrame(np.eye(2), axis, axis):
            assert_same_frame(_codec.decode(b"".join(_codec.encode(value, False)), False), value)


def test_the_default_strings_of_pandas_3_keep_their_dtype(name):
    dtype = "str" if has_version(pd, 3) else "string[pyarrow_numpy]"
    strings = pd.Series(["a", None], dtype=dtype)
    assert_same_frame(returned(name, strings), strings)


def test_ordinary_data_frames_return_exactly(name):
    text = "name,age,day,member\nAda,36,2020-01-01,True\nBob,,2020-01-03,\nAda,7,2020-01-04,False\n"

    def read(**options):
        return pd.read_csv(io.StringIO(text), parse_dates=["day"], **options)

    people = read()
    labelled = people.set_flags(allows_duplicate_labels=False)
    labelled.attrs = {"unit": "m", "channels": {1: ("red", np.float32(2))}}
    nested = {"lists": [[1], []], "dicts": [{"x": 1}, {"y": 2}], "rows": [np.ones(2), np.ones(1)]}
    for frame in [
        people, labelled, labelled["age"], people[["age"]].T, read(dtype_backend="pyarrow"),
        read(dtype_backend="pyarrow", index_col=[0, 1]), read(dtype_backend="numpy_nullable"),
        people.set_index(["name", "day"])[1:2], people.groupby("name").agg({"age": ["min", "max"]}),
        people.resample("D", on="day")["age"].sum(), people.value_counts("name"),
        people[["name", "age"]].iloc[0], people.describe(include="number"),
        pd.crosstab(people["name"], people["age"], margins=True), pd.DataFrame(nested, [7, 7]),
        people.groupby(["name", "age"], dropna=False).count(), people.set_index("day").iloc[0],
        people.set_index("day").tz_localize("Europe/Berlin").iloc[0],
        pd.DataFrame(), pd.DataFrame(index=["a"]), pd.DataFrame([[1, 2]], columns=["a", "a"]),
    ]:  # fmt: skip
        assert_same_frame(returned(name, frame), frame)


def test_the_columns_of_a_data_frame_are_stored_once_and_not_copied(name):
    frame = pd.DataFrame({"a": np.arange(100_000)})
    first, second = returned(name, [frame, frame])
    assert np.shares_memory(first["a"].to_numpy(), second["a"].to_numpy())
    assert len(mcomp.raw.read(name)) < 1.1 * frame["a"].nbytes


def test_a_frequency_that_would_change_is_rejected(name):
    for frequency in [
        pd.offsets.CustomBusinessDay(holidays=["2024-12-25"]),
        pd.offsets.CustomBusinessDay(weekmask="Mon Tue"),
        pd.offsets.CustomBusinessDay(calendar=np.busdaycalendar("1111110")),
        pd.offsets.CustomBusinessMonthEnd(holidays=["2030-12-31"]),
        pd.offsets.BusinessHour(end="18:00"),
        pd.offsets.MonthEnd(normalize=True),
        pd.DateOffset(months=1),
    ]:
        days = pd.date_range("2024-12-23", periods=2, freq=frequency)
        for path, frame in [
            ("index", pd.Series(1, days)),
            ("columns", pd.DataFrame(columns=days)),
            ("index", pd.Series(1, pd.MultiIndex([days, ["a"]], [[0, 1], [0, 0]]))),
        ]:
            with pytest.raises(TypeError, match=rf"value\.{path}: the frequency .* freq to None"):
                mcomp.put(name, frame)


def test_other_data_frames_are_rejected_with_the_name_of_the_part(name):
    class Survey(pd.DataFrame):
        pass

    noon = datetime.datetime(2020, 1, 1, 12, tzinfo=datetime.UTC)
    # This zone has no daylight saving time, unlike the one that its name stands for.
    winter = datetime.timezone(datetime.timedelta(hours=1), "CET")
    for values in [
        pd.arrays.SparseArray([0, 1]),
        pd.DatetimeIndex([noon]).tz_convert(winter),
        pd.Series([noon, noon.astimezone(winter)], dtype=object),
        pd.Series([pd.Timestamp(noon).tz_convert(winter)], dtype=object),
        pd.Series([pd.Timestamp(noon).as_unit(unit) for unit in ("s", "ns")], dtype=object),
        [decimal.Decimal("NaN")],
        [{1}],
    ]:
        frame = pd.DataFrame({"a": values})
        with pytest.raises(TypeError, match=r"value\[0\]\['a'\]: .*allow_pickle"):
            mcomp.put(name, [frame], replace=True)
        assert_same_frame(returned(name, frame, allow_pickle=True), frame)
    labelled = pd.Series([1])
    labelled.attrs["when"] = noon
    for value, words in (labelled, r"value\.attrs: .*datetime"), (Survey(), "Survey"):
        with pytest.raises(TypeError, match=words):
            mcomp.put(name, value, replace=True)


def test_each_missing_value_of_a_data_frame_keeps_its_kind(name):
    columns = {
        "s": ["a", None, np.nan, pd.NA, pd.NaT],
        "x": [0.5, np.nan, None, 1.5, 2.5],
        "rows": [np.ones(2), *[np.nan] * 4],
    }
    frame = pd.DataFrame(columns, [7] * 5, dtype=object)
    assert repr(returned(name, frame).to_numpy().tolist()) == repr(frame.to_numpy().tolist())


def test_an_error_names_the_path_of_the_rejected_value(name):
    value = {"runs": [0, collections.OrderedDict({7: (1j,)})]}
    with pytest.raises(TypeError, match=r"^value\['runs'\]\[1\]\[7\]\[0\]: .* complex"):
        mcomp.put(name, value)


def test_a_pickle_has_the_elements_of_a_mapped_array(name):
    with mcomp.create(name, 9).map() as memory:
        mcomp.put(f"{name}.copy", [{1}, memory, memory[::2]], allow_pickle=True)
        memory[:] = 1
    _, whole, part = mcomp.get(f"{name}.copy", allow_pickle=True)
    mcomp.remove(f"{name}.copy")
    assert (whole.tolist(), part.tolist()) == ([0] * 9, [0] * 5)


def test_a_new_process_knows_the_types_of_pandas(name):
    mcomp.put(name, pd.DataFrame({"a": [1]}, pd.period_range("2020", periods=1, freq="M")))
    assert (
        run(sys.executable, "-c", "import mcomp, sys; print(mcomp.get(sys.argv[1]).index[0])", name)
        == "2020-01"
    )


READ_EXTENSION_TYPES = """
import mcomp, sys
for name in sys.argv[1:]:
    try:
        column = mcomp.get(name)
        print(column.dtype, column.tolist())
    except ValueError as error:
        print(error)
"""


def test_an_arrow_extension_type_returns_in_a_new_process_or_raises(name):
    class Metres(pa.ExtensionType):
        def __arrow_ext_serialize__(self):
            return b""

    periods = pa.array(pd.period_range("2020", periods=1, freq="M").array)
    intervals = pa.array(pd.interval_range(0, 1).array)
    known = [pa.ListArray.from_arrays([0, 1], periods), periods, intervals]
    metres = pa.ExtensionArray.from_storage(Metres(pa.int64(), "test.metres"), pa.array([1]))
    record = pa.StructArray.from_arrays([metres], ["a"])
    unknown = [
        metres,
        pa.ListArray.from_arrays([0, 1], record),
        pa.DictionaryArray.from_arrays([0], record),
        pa.MapArray.from_arrays([0, 1], ["a"], metres),
        pa.MapArray.from_arrays([0, 1], metres, ["a"]),
    ]
    columns = [pd.Series(pd.arrays.ArrowExtensionArray(values)) for values in known + unknown]
    names = [f"{name}.{number}" for number in range(len(columns))]
    for each, column in zip(names, columns, strict=True):
        mcomp.put(each, column)
    lines = run(sys.executable, "-c", READ_EXTENSION_TYPES, *names).splitlines()
    for each in names:
        mcomp.remove(each)
    assert lines[:3] == [f"{column.dtype} {column.tolist()}" for column in columns[:3]]
    assert ["extension type 'test.metres'" in line for line in lines[3:]] == [True] * 5, lines


def test_nothing_writes_to_an_immutable_value(name):
    value = {"a": np.arange(9)}

    def write_in_batch(operation, *arguments):
        with mcomp.batch() as batch:
            getattr(batch.raw, operation)(*arguments)

    mcomp.put(name, value)
    before = mcomp.raw.read(name)
    for write in [
        lambda: mcomp.raw.write(name, b"x"), lambda: mcomp.raw.fill(name),
        lambda: mcomp.raw.add((name, 8), 1),
        lambda: mcomp.raw.compare_exchange(name, 1, 2), lambda: write_in_batch("write", name, b"x"),
        lambda: write_in_batch("add", name, 1), lambda: SharedMemory(name),
    ]:  # fmt: skip
        with pytest.raises(ValueError, match="immutable"):
            write()
    for words in ["write", name, "x"], ["copy", name, f"{name}+8", "8"]:
        ended = subprocess.run(
            [sys.executable, "-m", "mcomp", *words], capture_output=True, text=True, check=False
        )
        assert "immutable" in ended.stderr
    assert mcomp.raw.read(name) == before
    assert_same(mcomp.get(name), value)


def test_attach_advises_get(name):
    mcomp.put(name, {})
    with pytest.raises(ValueError, match=r"get\(\)"):
        mcomp.attach(name)


def forged(value, leaves=(), buffers=(64,)):
    tree = json.dumps({"buffers": buffers, "leaves": leaves, "value": value}).encode()
    return b"mcomp.o1" + struct.pack("<Q", len(tree)) + tree + bytes(128)


def test_a_forged_tree_is_rejected():
    def array(dtype, shape):
        layout = {"dtype": dtype, "itemsize": 8, "shape": shape, "order": "C"}
        return {
            "kind": "array",
            "buffer": 0,
            "layout": json.dumps(layout),
        }

    assert _codec.decode(forged(["leaf", 0], [array("<i8", [8])]), False).tolist() == [0] * 8
    leaves = [
        array("<i8", [9]),
        array("|O", [8]),
        array("<M8[s/0]", [8]),
        array("u1", [-64]),
        {"kind": "os.system"},
        1,
    ]
    nodes = [
        ["leaf", 0],
        ["leaf", -1],
        ["dict", 1],
        ["dict", ["list"], 1],
        {},
        [],
        ["float", "00"],
        ["pickle", 0],
        ["frame"],
        ["series", ["dict"], True, ["list", "range", None, 0, 2, 1], None, ["list", "arrow", 1]],
        ["frame", ["dict"], True, *[["list", "range", None, 0, 2, 1]] * 2],
    ]
    for memory in [
        b"", b"mcomp.o1" + bytes([255] * 8), b"mcomp.o1" + struct.pack("<Q", 10**5) + b"[" * 10**5,
        *(forged(None, [leaf]) for leaf in leaves), *map(forged, nodes),
        forged(None, [{"kind": "bytes", "buffer": 0}] * 2),
        *(forged(None, buffers=[size]) for size in (-1, 2**70, 1.0, 999)),
        forged(None, [{"kind": "table", "buffer": 0}]),
        forged(["ordered", ["dict"], ["dict", "items", 1]]),
    ]:  # fmt: skip
        with pytest.raises(mcomp.errors.UsageError):
            _codec.decode(memory, False)


def test_a_forged_table_is_rejected():
    strings = pd.array(["abc", "de"], "string[pyarrow]")
    frame = pd.DataFrame({"s": strings, "t": pd.interval_range(0, 2)})
    stored = b"".join(_codec.encode(frame, False))
    offsets = struct.pack("<3q", 0, 3, 5), struct.pack("<3q", 0, 1 << 30, 5)
    for old, new in offsets, (b'"interval[int64, right]"', b'"interval[M8[s/0]]"     '):
        assert old in stored
        with pytest.raises(mcomp.errors.UsageError):
            _codec.decode(stored.replace(old, new), False)


def test_random_damage_gives_a_value_or_an_error():
    stored = b"".join(
        _codec.encode([SCALARS[:4], ARRAYS[:3], b"a", pa.table({"s": [["a"], None]})], False)
    )
    choices = random.Random(1)
    for _ in range(1000):
        damaged = bytearray(stored)
        damaged[choices.randrange(len(stored))] = choices.choice(b'019-"[],\0\xff')
        try:
            _codec.decode(damaged, False)
        except mcomp.errors.UsageError:
            continue


def test_values_need_only_their_own_packages(name):
    code = """
import sys
sys.modules.update(dict.fromkeys(["torch", "pyarrow", "pandas"]))
import mcomp
mcomp.put(sys.argv[1], {"a": [b"b", 1]})
print(mcomp.get(sys.argv[1]))
"""
    assert run(sys.executable, "-c", code, name) == "{'a': [b'b', 1]}"


def test_a_reader_of_a_replaced_model_always_gets_one_version(name):
    def model(version):
        return {
            "version": version,
            "layers": [np.full(20_000 + version % 3, version) for _ in range(8)],
        }

    code = """
version = mcomp.get(sys.argv[1])["version"]
print("reading")
while version < 100:
    model = mcomp.get(sys.argv[1])
    assert model["version"] >= version
    version = model["version"]
    assert all((layer == version).all() for layer in model["layers"])
print("done")
"""
    mcomp.put(name, model(0))
    with program(code, name) as first, program(code, name) as second:
        assert first.stdout.readline() == second.stdout.readline() == "reading\n"
        for version in range(1, 101):
            mcomp.put(name, model(version), replace=True)
        assert first.stdout.read() == second.stdout.read() == "done\n"
