"""Ragged tables whose rows have fields, and tables in several parts, behave like lists of dicts."""

import cProfile
import itertools
import operator
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from mcomp import ragged
from support import wait_until
from test_ragged import CLUSTERS, MAKERS, assert_same, bytes_of, indices

FIELDS = MAKERS | {
    "energy": lambda random, _: np.float32(random.random()),
    "label": lambda random, _: random.integers(9),
}

SAMPLES = [
    {"tokens": np.array(tokens, "i4"), "text": text, "label": np.int64(label)}
    for tokens, text, label in [([1, 2], "ab", 7), ([], "", 8), ([3], "ü", 9)]
]


def columns_of(samples):
    return {field: [sample[field] for sample in samples] for field in samples[0]}


def assert_flat(flat, rows):
    if isinstance(flat, np.ndarray):
        assert_same(list(flat), rows)
        return
    values, offsets = flat
    found = [values[start:end].tobytes() for start, end in itertools.pairwise(offsets)]
    assert found == list(map(bytes_of, rows))


class TestOnEachCluster:
    @pytest.fixture(scope="class", params=CLUSTERS)
    @staticmethod
    def servers(request):
        count, replicas = CLUSTERS[request.param]
        with mcomp.scratch(count, "16MiB", replicas=replicas) as cluster:
            yield cluster

    @settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
    @given(
        counts=st.lists(st.sampled_from([0, 1, 2, 9]), min_size=1, max_size=4).filter(any),
        fields=st.lists(st.sampled_from(list(FIELDS)), min_size=1, max_size=4, unique=True),
        data=st.data(),
    )
    def test_every_index_selects_and_assigns_like_in_a_list(self, servers, counts, fields, data):
        random = np.random.default_rng(0)
        lengths = random.choice([0, 1, 7, 1500], (sum(counts), len(fields)))
        model = []
        for own in lengths:
            model.append({each: FIELDS[each](random, own[at]) for at, each in enumerate(fields)})
        names = [f"part-{number}" for number in range(len(counts))]
        for name, end, count in zip(names, np.cumsum(counts), counts, strict=True):
            ragged.put(name, model[end - count : end], split=True, replace=True)
        local = ragged.concat(names)
        # Only a server can check the fencing token of a lock, so this rules out local reads.
        with servers.lock("requests") as held:
            remote = ragged.concat(names, cluster=held)
            mixed = ragged.concat([ragged.attach(names[0], cluster=held), *names[1:]])
            for table in local, remote, mixed:
                index = data.draw(indices(len(model)))
                ids = np.arange(len(model))[index]
                expected = [model[row] for row in ids.ravel()]
                assert_same(table[index], expected if ids.ndim else expected[0])
                for field, flat in table.flat(index).items():
                    assert_flat(flat, [row[field] for row in expected])

                chosen = data.draw(st.lists(st.sampled_from(fields), min_size=1, unique=True))
                smaller = [{field: row[field] for field in chosen} for row in expected]
                assert_same(table[chosen][ids.ravel()], smaller)
                field = chosen[0]
                assert_same(list(table[field][ids.ravel()]), [row[field] for row in expected])
                own_lengths = lengths[ids.ravel(), fields.index(field)]
                new = [FIELDS[field](random, length) for length in own_lengths]
                table[field][index] = new if ids.ndim else new[0]
                for row, value in zip(expected, new, strict=True):
                    row[field] = value
        assert_same(list(local), model)

    def test_many_threads_put_their_parts_and_read_all(self, servers):
        def samples(worker):
            return [{"ids": np.arange(row), "worker": np.int64(worker)} for row in range(worker)]

        def read(seed):
            ids = np.random.default_rng(seed).integers(len(model), size=200)
            assert_same(table[ids], [model[row] for row in ids])

        model = [sample for worker in range(16) for sample in samples(worker)]
        with ThreadPoolExecutor(64) as pool, servers.lock("requests") as held:
            list(pool.map(lambda worker: ragged.put(f"own-{worker}", samples(worker)), range(16)))
            table = ragged.concat([f"own-{worker}" for worker in range(16)], cluster=held)
            list(pool.map(read, range(64)))

    def test_a_row_can_exceed_a_request_and_span_servers(self, servers):
        random = np.random.default_rng(0)
        model = [{"a": random.bytes(length), "b": b"b"} for length in (5, (1 << 20) + 4097, 0)]
        ragged.put("long", model, split=True)
        with servers.lock("requests") as held:
            assert ragged.concat(["long", "long"], cluster=held)[::-1] == model[::-1] * 2


def arrow_table():
    columns = columns_of(SAMPLES)
    return pa.table(columns | {"tokens": pa.array(columns["tokens"], pa.list_(pa.int32()))})


def with_extension(array):
    return pa.opaque(array.type, "tagged", "test").wrap_array(array)


@pytest.mark.parametrize(
    "make",
    [
        lambda: np.array(SAMPLES),
        lambda: columns_of(SAMPLES),
        lambda: (
            columns_of(SAMPLES) | {"label": np.arange(7, 10), "text": pa.array(["ab", "", "ü"])}
        ),
        lambda: pd.DataFrame(SAMPLES, index=[5, 3, 1]),
        lambda: arrow_table().to_pandas(types_mapper=pd.ArrowDtype),
        arrow_table,
        lambda: pa.concat_tables([arrow_table()[:1], arrow_table()[:0], arrow_table()[1:]]),
        lambda: arrow_table().to_batches()[0],
        lambda: with_extension(arrow_table().to_struct_array().chunk(0)),
    ],
)
def test_each_kind_of_input_gives_the_same_table(name, make):
    table = ragged.put(name, make())
    assert_same(table[:], SAMPLES)
    assert "3 x {'tokens': int32[n], 'text': str, 'label': int64}" in repr(table)
    assert mcomp.get(f"{name}/label").tolist() == [7, 8, 9]
    assert mcomp.get(f"{name}/tokens/offsets").tolist() == [0, 2, 2, 3]
    assert_same(ragged.put(name, table, replace=True)[:], SAMPLES)


def test_no_arrow_column_is_converted_row_by_row(name):
    count = 20_000
    numbers = pa.array(np.arange(2 * count, dtype="f4"))
    pairs = pa.FixedSizeListArray.from_arrays(with_extension(numbers), 2)
    lists = pa.ListArray.from_arrays(np.arange(count + 1), pairs)
    texts = pa.array(map(str, range(count)))
    columns = {
        "extension": with_extension(lists),
        "runs": pa.RunEndEncodedArray.from_arrays(np.arange(count) + 1, numbers[:count]),
        "list_view": pa.ListViewArray.from_arrays(np.arange(count)[::-1], [1] * count, numbers),
        "tensor": pa.FixedShapeTensorArray.from_numpy_ndarray(np.ones((count, 2, 3), "i1")),
        "dictionary": texts.dictionary_encode(),
        "string_view": texts.cast(pa.string_view()),
        "fixed": pa.array([b"ab"] * count, pa.binary(2)),
        "flag": pa.bool8().wrap_array(pa.array([2] * count, pa.int8())),
    }
    ragged.put(name, pa.table(columns)[:1])
    with cProfile.Profile() as profile:
        table = ragged.put(name, pa.table(columns)[1:], replace=True)
    assert sum(entry.callcount for entry in profile.getstats()) < count
    expected = [np.array([[2, 3]], "f4"), np.float32(1), np.array([count - 2], "f4")]
    expected += [np.ones((2, 3), "i1"), "1", "1", b"ab", np.True_]
    assert_same(table[0], dict(zip(columns, expected, strict=True)))


def test_chunks_of_single_rows_are_converted_together(name):
    count = 5000
    whole = pa.table({"n": range(count), "text": list(map(str, range(count)))})
    shuffled = pa.concat_tables(whole.slice(row, 1) for row in reversed(range(count)))
    ragged.put(name, whole)
    with cProfile.Profile() as profile:
        table = ragged.put(name, shuffled, replace=True)
    # We still look at each chunk, but a conversion takes a hundred calls.
    assert sum(entry.callcount for entry in profile.getstats()) < 50 * count
    assert table[:] == shuffled.to_pylist()


def test_chunks_that_arrow_cannot_join_keep_their_values(name):
    halves = [pa.DictionaryArray.from_arrays([0], np.array([each], "f2")) for each in (0.5, 2.5)]
    runs = [pa.RunEndEncodedArray.from_arrays(pa.array([30_000], "i2"), [each]) for each in (1, 2)]
    for chunks, expected in (halves, [0.5, 2.5]), (runs, [1, 2]):
        table = ragged.put(name, {"n": pa.chunked_array(chunks)}, replace=True)
        assert table["n"][[0, -1]].tolist() == expected


def test_a_comparison_with_a_field_is_refused(name):
    labels = ragged.put(name, SAMPLES)["label"]
    for compare in operator.eq, operator.ne:
        with pytest.raises(TypeError, match="no operators"):
            compare(labels, 1)


def test_dtype_casts_the_fields_that_it_names(name):
    rows = [{"energy": 1, "bonds": [], "id": 1}, {"energy": 0.5, "bonds": [[0, 1]], "id": 2}]
    table = ragged.put(name, rows, dtype={"energy": "f4", "bonds": "u2"})
    assert "{'energy': float32, 'bonds': uint16[n, 2], 'id': int64}" in repr(table)
    assert len(ragged.put(name, [], dtype={"energy": "f4"}, replace=True)) == 0
    with pytest.raises(TypeError, match="ambiguous"):
        ragged.put(name, rows, dtype="f4", replace=True)
    with pytest.raises(TypeError, match="have no fields"):
        ragged.put(name, [[1]], dtype={"energy": "f4"}, replace=True)
    with pytest.raises(ValueError, match="'energi'"):
        ragged.put(name, rows, dtype={"energi": "f4"}, replace=True)


@pytest.mark.parametrize(
    "rows",
    [
        [{"a": 1, "x": 1}, {"a": 1}],
        [{"a": 1}, {"a": 1, "x": 1}],
        [{"x": 1}, {"x": 0.5}],
        [{"x": 1}, {"x": []}],
        [{"x": []}, {"x": 1}],
        [{"x": "a"}, {"x": b"a"}],
        [{"x": [[1, 2]]}, {"x": [[1, 2, 3]]}],
        [{"x": 0.5}, {"x": None}],
        [{"x": [0.5]}, {"x": [None]}],
        [{"x": 1}, {"x": {"y": 1}}],
        [{"x": [[1]]}, {"x": [[1], [1, 2]]}],
        {"a": [1, 2], "x": [1]},
        {"x": np.ma.array([0.5, 0.5], mask=[False, True])},
        pd.DataFrame({"x": pd.array([1, None], "Int64")}),
        pd.DataFrame({"x": pd.Categorical([0.5, None])}),
        pd.DataFrame({"x": pd.array(["a", None], "string")}),
        pa.table({"x": [0.5, None]}),
        pa.table({"x": ["a", None]}),
        pa.table({"x": pa.DictionaryArray.from_arrays([0, 1], ["a", None])}),
        pa.table({"x": pa.array([[[1, 2]], [[1, None]]], pa.list_(pa.list_(pa.int8(), 2)))}),
        pa.array([{"x": 1}, None]),
    ],
)
def test_bad_input_names_its_row_and_field_and_changes_nothing(name, rows):
    table = ragged.put(name, SAMPLES)
    with pytest.raises((TypeError, ValueError), match=r"'x' of row 1 |row 1 has .* 'x'"):
        ragged.put(name, rows, replace=True)
    assert_same(table[:], SAMPLES)


@pytest.mark.parametrize(
    ("rows", "text"),
    [
        (pa.table({"x": [{"y": 1}]}), "'x' of row 0 .* nested"),
        (pa.table({"x": [[[1], [1, 2]]]}), "'x' of row 0 .* nested"),
        (pa.table([[1], [2]], ["x", "x"]), "two fields"),
        ([{"x": 1}, [1]], "row 1 is"),
        ([{1: 1}], "is named 1"),
        ([{}], "no fields"),
        (pa.table({"x": pa.array([0], pa.timestamp("s", "UTC"))}), r"cast it to .*\('s'\)"),
        ([{"x": np.ones((2, 3))}, {"x": np.ones((2, 5))}], "transpose"),
        ({"x": 1}, "field 'x' .* not a sequence"),
        ([{"x": "a", "x/values": 1}], "rename it"),
        ([{f"{number:0100}": 1 for number in range(1000)}], r"number \d+ of 1000"),
        ([1, 2], "row 0 .* single number"),
    ],
)
def test_other_bad_input_stores_nothing(name, rows, text):
    with pytest.raises((TypeError, ValueError), match=text):
        ragged.put(name, rows)
    assert mcomp.ls(name) == []


def test_only_a_single_field_can_be_assigned(name):
    table = ragged.put(name, SAMPLES)
    table["label"] = [1, 2, 3]
    for index in 0, ["label"]:
        with pytest.raises(TypeError, match="select one first"):
            table[index] = SAMPLES[0]
    with pytest.raises(ValueError, match="row 2 "):
        table["label"][1:] = np.array([5, 0.5])
    with pytest.raises(ValueError, match="mode='r'"):
        ragged.concat([name], mode="r")["label"][0] = 5
    with pytest.raises(KeyError, match="no field 'lable'"):
        table["lable"]
    assert_same(table["label"][:], np.array([1, 2, 3]))


def test_a_selected_field_reads_no_other(name):
    table = ragged.put(name, SAMPLES)
    mcomp.remove(f"{name}/tokens/offsets")
    assert table[["text", "label"]][0] == {"text": "ab", "label": 7}
    with pytest.raises(FileNotFoundError, match="tokens/offsets"):
        table[0]
    with pytest.raises(FileNotFoundError, match=r"remove\("):
        ragged.attach(name)


def test_parts_must_agree_unless_they_are_empty(name):
    def part(suffix, rows):
        return ragged.put(f"{name}-{suffix}", rows)

    bonded = part("bonded", [{"bonds": [[0, 1]], "n": 2}])
    single = part("single", [{"n": 1, "bonds": []}])
    empty = part("empty", [])
    table = ragged.concat([empty, ragged.concat([single, empty]), bonded])
    assert_same(table["bonds"][:], [np.zeros((0, 2), int), np.array([[0, 1]])])
    assert_same(table["bonds"][0], np.zeros((0, 2), int))
    assert ragged.concat([empty["n"], empty[["n"]]])[:] == []
    tagged = pa.table({"n": with_extension(pa.array([1]))})
    empties = [{}, np.array([]), pd.DataFrame([]), pa.Table.from_pylist([]), tagged[:0]]
    for number, rows in enumerate(empties):
        assert len(ragged.concat([part(number, rows), bonded])) == 1
    with pytest.raises(ValueError, match=r"-other' has the fields \['n'\]"):
        ragged.concat([bonded, part("other", [{"n": 1}])])
    with pytest.raises(TypeError, match=r"field 'n' is float64 in .*-float'"):
        ragged.concat([bonded, part("float", [{"n": 0.5, "bonds": []}])])
    for parts in [], name, bonded, [[1]]:
        with pytest.raises((TypeError, ValueError), match="part"):
            ragged.concat(parts)


def test_a_replaced_or_removed_part_fails_only_its_own_rows():
    with mcomp.scratch(2) as cluster, cluster.lock("requests") as held:
        for name in "abc":
            ragged.put(name, SAMPLES, split=True)
        local = ragged.concat(["a", "b", "c"])
        tables = (
            local,
            ragged.concat(["a", "b", "c"], cluster=held),
            pickle.loads(pickle.dumps(local)),
        )
        ragged.put("b", [{"other": 1}], replace=True)
        mcomp.remove("c")
        for table in tables:
            assert_same(table[:3], SAMPLES)
            for row, name in (3, "b"), (6, "c"):
                for selected in table, table["label"]:
                    with pytest.raises(FileNotFoundError, match=f"{name}/.* removed"):
                        selected[[0, row]]


def test_replace_and_remove_touch_only_the_table(name):
    ragged.put(name, SAMPLES)
    mcomp.put(f"{name}/notes", "mine")
    inner = ragged.put(f"{name}/inner", SAMPLES)
    strangers = set(mcomp.ls(f"{name}/inner")) | {f"{name}/notes"}
    for rows in [{"notes": 1}], [{"inner/label": 1}]:
        with pytest.raises(FileExistsError, match="does not belong"):
            ragged.put(name, rows, replace=True)
    ragged.put(name, [{"text": 1}], replace=True)
    assert set(mcomp.ls(name)) - strangers == {name, f"{name}/text"}
    ragged.put(name, ["a"], replace=True)
    assert set(mcomp.ls(name)) - strangers == {name, f"{name}/offsets", f"{name}/values"}
    ragged.put(name, SAMPLES, replace=True)
    mcomp.remove(name)
    assert set(mcomp.ls(name)) == strangers
    assert_same(inner[:], SAMPLES)


def test_a_table_with_fields_spares_values_that_are_named_like_a_column(name):
    mcomp.put(f"{name}/offsets", np.arange(3))
    inner = ragged.put(f"{name}/values", ["a"])
    strangers = mcomp.ls(f"{name}/")
    ragged.put(name, SAMPLES, replace=True)
    mcomp.remove(name)
    assert mcomp.ls(f"{name}/") == strangers
    assert inner[:] == ["a"]


def test_exist_ok_keeps_only_a_table_with_the_same_fields(name):
    ragged.put(name, [{"a": 1, "b": "x"}])
    assert ragged.put(name, [{"a": 2, "b": "y"}], exist_ok=True)[0] == {"a": 1, "b": "x"}
    for rows in [{"a": 1}], [{"a": 0.5, "b": "x"}], [{"a": 1, "b": "xy"}], ["x"]:
        with pytest.raises(FileExistsError, match="but"):
            ragged.put(name, rows, exist_ok=True)


def test_readers_get_one_version_while_the_fields_change(name):
    def version(number):
        return [{"number": number, "text": str(number), f"only-{number % 3}": "x"}]

    def read():
        while not done.is_set():
            table = ragged.attach(name)
            try:
                found = table[:]
            except FileNotFoundError:
                continue
            assert found == version(found[0]["number"])
            seen.add(found[0]["number"])

    done = threading.Event()
    seen = set()
    ragged.put(name, version(0))
    with ThreadPoolExecutor(16) as pool:
        readers = [pool.submit(read) for _ in range(16)]
        try:
            for number in range(1, 9):
                ragged.put(name, version(number), replace=True)
                wait_until(lambda: number in seen)  # noqa: B023
        finally:
            done.set()
    for reader in readers:
        reader.result()


def test_all_fields_are_saved_and_restored_together(tmp_path):
    with mcomp.scratch(2, resume=tmp_path):
        ragged.put("a", SAMPLES, split=True)
        ragged.put("b", SAMPLES[::-1])
        saved = mcomp.snapshot()
        ragged.put("a", [sample | {"extra": 1} for sample in SAMPLES], replace=True)
        saved.restore("a/label")
        with pytest.raises(FileNotFoundError, match="restored alone"):
            ragged.attach("a")
        saved.restore("a")
        assert_same(ragged.attach("a")[:], SAMPLES)
        saved.restore("b", to="c")
    with mcomp.scratch(1, resume=tmp_path):
        assert_same(ragged.concat(["a", "c"])[:], SAMPLES + SAMPLES[::-1])
    table = ragged.concat(["a", "b"], cluster=mcomp.open_snapshot(saved.path))
    expected = [SAMPLES[row] for row in (0, 2, 2, 1)]
    assert_same(pickle.loads(pickle.dumps(table))[[5, 2, 3, 1]], expected)
