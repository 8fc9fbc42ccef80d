"""`mcomp.ragged` behaves like a Python list of rows."""

import copy
import itertools
import os
import pickle
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import xarray as xr
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from mcomp import ragged
from support import memory_below, program, run, wait_until

MIB = 1 << 20
CLUSTERS = {"one server": (1, 1), "three servers": (3, 1), "three replicas": (3, 3)}

MAKERS = {
    "int32": lambda random, length: random.integers(1 << 30, size=length, dtype="i4"),
    "points": lambda random, length: random.random((length, 3)).astype(">f4"),
    "times": lambda random, length: random.integers(99, size=length).astype("M8[s]"),
    "bytes": lambda random, length: random.bytes(length),
    "str": lambda random, length: "".join(random.choice(list("äöüß"), length)),
}


def assert_same(found, expected):
    assert type(found) is type(expected)
    if isinstance(expected, dict):
        assert list(found) == list(expected)
        assert_same(list(found.values()), list(expected.values()))
    elif isinstance(expected, list):
        for pair in zip(found, expected, strict=True):
            assert_same(*pair)
    elif isinstance(expected, np.ndarray):
        np.testing.assert_array_equal(found, expected, strict=True)
    else:
        assert found == expected


def bytes_of(row):
    if isinstance(row, np.ndarray):
        return row.tobytes()
    return row.encode() if isinstance(row, str) else row


def indices(count):
    masks = st.lists(st.booleans(), min_size=count, max_size=count)
    kinds = [st.slices(count), st.just(...), st.just([]), masks]
    if count > 0:
        rows = st.integers(-count, count - 1)
        lists = st.lists(rows, max_size=80)
        arrays = lists.map(lambda ids: np.array(ids, "i1"))
        kinds += [rows, rows.map(np.int16), lists, arrays, rows.map(range)]
    return st.one_of(kinds)


class TestOnEachCluster:
    @pytest.fixture(scope="class", params=CLUSTERS)
    @staticmethod
    def servers(request):
        count, replicas = CLUSTERS[request.param]
        with mcomp.scratch(count, "16MiB", replicas=replicas) as cluster:
            yield cluster

    @settings(max_examples=30, deadline=None, suppress_health_check=list(HealthCheck))
    @given(
        lengths=st.lists(st.sampled_from([0, 1, 2, 7, 1024, 3000]), max_size=20),
        kind=st.sampled_from(list(MAKERS)),
        data=st.data(),
    )
    def test_every_index_selects_and_assigns_like_in_a_list(self, servers, lengths, kind, data):
        random = np.random.default_rng(0)
        model = [MAKERS[kind](random, length) for length in lengths]
        local = ragged.put("rows", model, split=True, replace=True)
        # Only a server can check the fencing token of a lock, so this rules out local reads.
        with servers.lock("requests") as held:
            remote = ragged.attach("rows", cluster=held)
            for rows in (local, remote) * 3:
                index = data.draw(indices(len(model)))
                ids = np.arange(len(model))[index]
                expected = [model[row] for row in ids.ravel()]
                assert_same(rows[index], expected if ids.ndim else expected[0])
                values, offsets = rows.flat(index)
                found = [values[start:end].tobytes() for start, end in itertools.pairwise(offsets)]
                assert found == list(map(bytes_of, expected))

                new = [MAKERS[kind](random, lengths[row]) for row in ids.ravel()]
                rows[index] = new if ids.ndim else new[0]
                for row, value in zip(ids.ravel(), new, strict=True):
                    model[row] = value
        assert_same(list(local), model)
        assert local.lengths.tolist() == [each * (2 if kind == "str" else 1) for each in lengths]

    def test_a_row_can_exceed_a_request_and_span_servers(self, servers):
        random = np.random.default_rng(0)
        model = [random.bytes(length) for length in (5, MIB + 4097, 0, 9)]
        ragged.put("long", model, split=True)
        with servers.lock("requests") as held:
            assert ragged.attach("long", cluster=held)[::-1] == model[::-1]

    def test_many_threads_fill_and_read_their_own_rows(self, servers):
        lengths = np.arange(640) % 50

        def work(worker):
            rows = ragged.create("filled", lengths, "i8", split=True, exist_ok=True)
            own = [np.full(lengths[row], row) for row in range(worker, 640, 16)]
            rows[worker::16] = own
            assert_same(rows[worker::16], own)

        with ThreadPoolExecutor(16) as pool:
            list(pool.map(work, range(16)))
        assert_same(mcomp.get("filled/values"), np.repeat(np.arange(640), lengths))


def test_readers_get_one_version_while_the_table_is_replaced(name):
    def version(number):
        # All versions have the same size, so the offsets of one would fit the values of another.
        return [np.full(1 + (row + number) % 5, 100 * number + row) for row in range(20)]

    def read():
        while not done.is_set():
            rows = ragged.attach(name)
            try:
                found = rows[::-1][::-1]
            except FileNotFoundError:
                continue
            assert_same(found, version(found[0][0] // 100))
            seen.add(found[0][0] // 100)

    done = threading.Event()
    seen = set()
    first = ragged.put(name, version(0), split=True)
    with ThreadPoolExecutor(64) as pool:
        readers = [pool.submit(read) for _ in range(64)]
        try:
            for number in range(1, 6):
                ragged.put(name, version(number), split=True, replace=True)
                wait_until(lambda: number in seen)  # noqa: B023
        finally:
            done.set()
    for reader in readers:
        reader.result()
    with pytest.raises(FileNotFoundError):
        first[0]


NUMBERS = [[1, 2], [], [3], [4, 5, 6]]
TEXTS = ["ab", "", "ü\0", "last"]
BINARIES = [text.encode() for text in TEXTS]


@pytest.mark.parametrize(
    ("rows", "arrow_type", "row_type"),
    [
        (NUMBERS, pa.list_(pa.int32()), "int32[n]"),
        (NUMBERS, pa.large_list(pa.float32()), "float32[n]"),
        (NUMBERS, pa.list_view(pa.uint8()), "uint8[n]"),
        ([[1, 2], [3, 4]], pa.list_(pa.int8(), 2), "int8[n]"),
        ([[True], [False, True]], pa.list_(pa.bool_()), "bool[n]"),
        ([[[1, 2]], [], [[3, 4], [5, 6]]], pa.list_(pa.list_(pa.int8(), 2)), "int8[n, 2]"),
        (TEXTS, pa.string(), "str"),
        (TEXTS, pa.large_string(), "str"),
        (TEXTS, pa.string_view(), "str"),
        (TEXTS, pa.dictionary(pa.int8(), pa.string()), "str"),
        (BINARIES, pa.binary(), "bytes"),
        (BINARIES, pa.large_binary(), "bytes"),
    ],
    ids=str,
)
def test_arrow_columns_can_be_sliced_chunked_or_empty(name, rows, arrow_type, row_type):
    array = pa.array(rows, arrow_type)
    chunked = pa.chunked_array([array[1:], array[:0], array])
    for column in pa.chunked_array([], arrow_type), array[1:], chunked:
        table = ragged.put(name, column, replace=True)
        assert f"x {row_type}," in repr(table)
        table[:] = column
        found = [row.tolist() if isinstance(row, np.ndarray) else row for row in table]
        assert found == column.to_pylist()


def test_wrapped_arrow_lists_keep_their_dtype_and_axes(name):
    lists = pa.array(NUMBERS, pa.list_(pa.float32()))
    for rows in (
        list(lists),
        pd.Series(lists, dtype=pd.ArrowDtype(lists.type)),
        pa.DictionaryArray.from_arrays([0, 1, 2, 3], lists),
        pa.RunEndEncodedArray.from_arrays([1, 2, 3, 4], lists),
        pa.opaque(lists.type, "tokens", "test").wrap_array(lists),
    ):
        table = ragged.put(name, rows, replace=True)
        assert_same(table[:], [np.array(row, "f4") for row in NUMBERS])
    tensors = np.arange(12, dtype="f4").reshape(2, 2, 3)
    column = pa.FixedShapeTensorArray.from_numpy_ndarray(tensors)
    assert_same(ragged.put(name, column, replace=True)[:], list(tensors))
    assert_same(ragged.put(name, [column], replace=True)[0], tensors)


def test_a_dataset_has_as_many_rows_as_its_length_says(name):
    class Dataset:
        def __init__(self, rows):
            self.rows = rows

        def __len__(self):
            return 3

        def __getitem__(self, row):
            return self.rows[row]

    table = ragged.put(name, Dataset("abcde"))
    with pytest.raises(ValueError, match="row 2 is missing"):
        table[:] = Dataset("xy")
    assert table[:] == ["a", "b", "c"]


def test_a_null_does_not_become_nan(name):
    table = ragged.put(name, [[np.nan], [1.0]])
    masked = np.ma.array([2.0], mask=True)
    for row in [None], [pd.NA], np.array([None]), masked, pa.array([None], pa.float64()):
        with pytest.raises(ValueError, match="row 1 .* null"):
            table[:] = [[2.0], row]
    for lengths in pa.array([1, None]), np.ma.array([1, 2], mask=[False, True]):
        with pytest.raises(ValueError, match="row 1 .* null"):
            ragged.create(name, lengths, replace=True)
    assert_same(table.flat()[0], np.array([np.nan, 1]))


def test_a_column_of_xarray_works_once_it_is_computed(name):
    for rows in [np.arange(3), np.arange(1), np.arange(0)], [b"a\0", b""], TEXTS:
        column = xr.DataArray(np.array(rows, object)).chunk(2)
        for lazy in column, column.data:
            with pytest.raises(TypeError, match="call compute"):
                ragged.put(name, lazy, replace=True)
            assert_same(ragged.put(name, lazy.compute(), replace=True)[:], rows)


def test_a_tuple_can_be_a_record(name):
    for field, value in ("U2", "a"), ("1536f4", np.ones(1536, "f4")):
        dtype = np.dtype([("a", field), ("b", "i4")])
        table = ragged.put(name, [[(value, 1)]], dtype=dtype, replace=True)
        assert_same(table[:], [np.array([(value, 1)], dtype)])


def test_other_sequences(name):
    assert ragged.put(name, pd.Series(TEXTS, [3, 2, 1, 0]))[:] == TEXTS
    assert ragged.put(name, ragged.attach(name), replace=True)[:] == TEXTS
    assert ragged.put(name, [[], [[1, 2]]], dtype="u2", replace=True)[0].shape == (0, 2)
    assert ragged.put(name, [np.zeros(0, "i2")], replace=True)[0].dtype == "i2"
    assert ragged.put(name, [memoryview(b"abcd")[::2]], replace=True)[0] == b"ac"
    assert ragged.put(name, pa.array([]), replace=True)[:] == []
    assert ragged.create(name, [], str, replace=True)[:] == []
    assert ragged.create(name, [0, 2], bytes, replace=True)[:] == [b"", b"\0\0"]


@pytest.mark.parametrize(
    "rows",
    [
        [[7, 8], [0.5]],
        [[7, 8], [[9]]],
        [[7, 8], None],
        [[7, 8], [None]],
        [[7, 8], 9],
        [[7, 8], b"9"],
        [[7, 8], [[9], [9, 9]]],
        [[7, 8], np.ma.array([9], mask=True)],
        pa.array([[7, 8], None]),
        pa.chunked_array([[[7, 8]], [[None]]], pa.list_(pa.int64())),
    ],
)
def test_a_bad_row_is_named_and_changes_nothing(name, rows):
    table = ragged.put(name, NUMBERS)
    with pytest.raises((TypeError, ValueError), match="row 1 "):
        ragged.put(name, rows, replace=True)
    with pytest.raises((TypeError, ValueError), match="row 2 "):
        table[[0, 2]] = rows
    assert [row.tolist() for row in table] == NUMBERS


def test_other_bad_input(name):
    table = ragged.put(name, NUMBERS, dtype="i1")
    with pytest.raises(ValueError, match="row 3 .* length 3, not 1"):
        table[2:] = [[0], [0]]
    with pytest.raises(ValueError, match="2 rows are selected, but 1"):
        table[2:] = [[0]]
    with pytest.raises(OverflowError, match="row 2 "):
        table[2] = np.array([300])
    with pytest.raises(ValueError, match="mode='r'"):
        ragged.attach(name, mode="r")[2] = [0]
    with pytest.raises(TypeError, match="row 0 "):
        ragged.put(name, [np.ones((1, 2))], dtype="3f4", replace=True)
    for row in 4, -5, 2**64 - 1:
        with pytest.raises(IndexError, match=f"row {row} "):
            table[[row]]
    for index in (0, 1), [[0]], 1.0, [True], True, None, "a":
        with pytest.raises(IndexError, match="invalid index"):
            table[index]
    for rows in "text", iter(NUMBERS), {(1, 2)}:
        with pytest.raises(TypeError, match="not a sequence"):
            ragged.put(name, rows, replace=True)
    for lengths in [1, -1], [2**62, 2**62], np.array([1, 2**64 - 1], "u8"):
        with pytest.raises(ValueError, match="row 1 "):
            ragged.create(name, lengths, replace=True)
    assert [row.tolist() for row in table] == NUMBERS


def test_rows_that_change_between_the_passes_are_refused(name):
    class Growing(list):
        def __iter__(self):
            self[0] += "a"
            return super().__iter__()

    with pytest.raises(ValueError, match="changed"):
        ragged.put(name, Growing(TEXTS))
    assert mcomp.ls(name) == []


@pytest.mark.parametrize("offset", [-1, 1, 7, 2**62])
def test_invalid_offsets_are_refused(name, offset):
    table = ragged.put(name, NUMBERS)
    mcomp.attach(f"{name}/offsets")[2] = offset
    for index in 1, [3, 1], ...:
        with pytest.raises(ValueError, match="row 1 .* invalid offsets"):
            table[index]

    offsets = np.array([0, 2, 2, 3])
    column = pa.LargeListArray.from_arrays(offsets, [1, 2, 3])
    offsets[2] = offset
    with pytest.raises(ValueError, match="slot 2"):
        ragged.put(name, column, replace=True)


def test_exist_ok_keeps_only_a_table_of_the_same_type_and_lengths(name):
    ragged.put(name, ["ab", "c"])
    assert ragged.put(name, ["xy", "z"], exist_ok=True)[:] == ["ab", "c"]
    for rows in ["a", "bc"], ["ab"], [b"ab", b"c"]:
        with pytest.raises(FileExistsError, match="but"):
            ragged.put(name, rows, exist_ok=True)
    with pytest.raises(FileExistsError):
        ragged.put(name, ["ab", "c"])
    with pytest.raises(ValueError, match="mcomp.ragged.attach"):
        mcomp.get(name)


def test_a_loop_sees_its_own_assignments(name):
    table = ragged.create(name, [1] * 10, int)
    for row, value in enumerate(table):
        if 4 <= row < 9:
            table[row + 1] = value + 1
    assert table[9] == 5


def test_both_arrays_are_saved_restored_and_removed_together(tmp_path):
    with mcomp.scratch(2, resume=tmp_path):
        ragged.put("texts", TEXTS, split=True)
        saved = mcomp.snapshot()
        ragged.put("texts", TEXTS[::-1], replace=True)
        saved.restore("texts/values")
        with pytest.raises(ValueError, match="don't belong together"):
            ragged.attach("texts")
        mcomp.remove("texts")
        assert mcomp.ls() == []
        saved.restore("texts", to="old")
    with mcomp.scratch(1, resume=tmp_path):
        assert ragged.attach("old")[:] == TEXTS
    table = ragged.attach("texts", cluster=mcomp.open_snapshot(saved.path))
    assert pickle.loads(pickle.dumps(table))[::-1] == TEXTS[::-1]


def test_a_deep_copy_is_independent_of_the_table(name):
    table = ragged.put(name, TEXTS)
    copied = copy.deepcopy(table)
    table[0] = "xy"
    assert copied == TEXTS


def test_a_pickle_is_a_reference(name):
    table = ragged.create(name, np.full(100_000, 2), str)
    pickled = pickle.dumps(table)
    assert len(pickled) < 2000
    run(sys.executable, "-c", f"import pickle; pickle.loads({pickled!r})[[9, 7]] = ['ab', 'cd']")
    assert table.__getitems__((7, 9)) == ["cd", "ab"]


@pytest.mark.parametrize(
    "make",
    [
        lambda: [np.ones(MIB // 8)] * 80,
        lambda: ["ü" * MIB] * 40,
        lambda: [{"text": "ü" * MIB, "ones": np.ones(MIB // 8)}] * 30,
        lambda: [np.ones(1), np.broadcast_to(np.arange(2.0), (5 * MIB, 2)).T.ravel()[::-1]],
    ],
)
def test_put_never_copies_all_of_its_input(name, make):
    rows = make()
    with memory_below(64 * MIB):
        table = ragged.put(name, rows)
    assert_same(table[[-1, 0]], [rows[-1], rows[0]])


@pytest.mark.parametrize("permutation", [None, [0, 2, 1], [2, 0, 1]])
def test_arrow_tensors_keep_the_order_of_their_axes(name, permutation):
    def wrap(elements):
        tensor_type = pa.fixed_shape_tensor(pa.float64(), [2, 3, 4], permutation=permutation)
        return tensor_type.wrap_array(pa.FixedSizeListArray.from_arrays(elements, 24))

    values = np.arange(72.0)
    rows = [row.transpose(permutation or range(3)) for row in values.reshape(3, 2, 3, 4)]
    assert_same(ragged.put(name, wrap(values))[:], rows)
    lists = pa.ListArray.from_arrays([0, 1, 3], wrap(values))
    assert_same(ragged.put(name, lists, replace=True)[:], np.split(np.stack(rows), [1]))
    with_null = wrap(pa.array(values, mask=values == 30))
    for column in with_null, pa.ListArray.from_arrays([0, 1, 3], with_null):
        with pytest.raises(ValueError, match=r"row 1 .* null"):
            ragged.put(name, column, replace=True)


def test_a_stopped_or_killed_put_leaves_the_old_table(name):
    code = """
import signal
class Stopping(list):
    def __iter__(self):
        for row in super().__iter__():
            yield row
            if core.usage(60) != before:
                signal.raise_signal(signal.SIGSTOP)
core = mcomp._cluster.default_cluster._core
before = core.usage(60)
mcomp.ragged.put(sys.argv[1], Stopping("new"), replace=True)
"""
    with mcomp.scratch(1, "4MiB"):
        table = ragged.put(name, TEXTS)
        with program(code, name) as writer:
            assert os.WIFSTOPPED(os.waitpid(writer.pid, os.WUNTRACED)[1])
            assert ragged.attach(name)[:] == TEXTS
            writer.kill()
        assert table[:] == TEXTS
        assert ragged.put(name, BINARIES, replace=True)[:] == BINARIES


@pytest.mark.parametrize("steps", [1, 2])
def test_a_killed_removal_ends_the_table_and_can_be_repeated(name, steps):
    code = f"""
import signal
free_all = mcomp._named_bytes.free_all
def free_some(core, allocations):
    free_all(core, allocations[:{steps}])
    signal.raise_signal(signal.SIGKILL)
mcomp._named_bytes.free_all = free_some
mcomp.remove(sys.argv[1])
"""
    table = ragged.put(name, TEXTS)
    with program(code, name) as remover:
        assert remover.wait() == -signal.SIGKILL
    with pytest.raises(FileNotFoundError):
        table[0]
    with pytest.raises(FileNotFoundError):
        table[0] = "xy"
    with pytest.raises(FileNotFoundError, match=r"remove\("):
        ragged.attach(name)
    mcomp.remove(name)
    assert mcomp.ls(name) == []
