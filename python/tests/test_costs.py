"""An obvious call moves about its own bytes and needs bounded memory, with NumPy's result."""

import itertools
import warnings
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import dask.array
import h5py
import mcomp
import numpy as np
import pyarrow
import pytest
import xarray as xr
from mcomp import _mapping_registry
from mcomp._storage import _mask, _transfer
from support import TIMEOUT, memory_below, program

SLAB = 64 << 10
TABLE = np.arange(40_000 * 25, dtype="f4").reshape(-1, 25)
"""About 60 slabs."""

RECORD = np.dtype([("id", "i4"), ("text", "S200"), ("x", "f4"), ("y", ">f4"), ("rest", "f8", 20)])


class Recorder:
    """Passes an array's calls on to its native handle, and notes the data of each transfer."""

    def __init__(self, array):
        self.reads = []
        self.writes = []
        self._handle = array._storage.handle
        array._storage.handle = self

    def __getattr__(self, name):
        return getattr(self._handle, name)

    def read_into(self, offset, into):
        self.reads.append(len(into) if isinstance(into, bytearray) else into.nbytes)
        self._handle.read_into(offset, into)

    def read_strided(self, selection, into):
        self.reads.append(into.nbytes)
        self._handle.read_strided(selection, into)

    def write(self, offset, data):
        self.writes.append(range(offset, offset + data.nbytes))
        self._handle.write(offset, data)


@pytest.fixture(scope="module", autouse=True)
def _own_cluster():
    with mcomp.scratch(2, "32MiB"):
        yield


@pytest.fixture
def small_slabs(monkeypatch):
    monkeypatch.setattr(_transfer, "SLAB_BYTES", SLAB)


@pytest.fixture
def large_values(name, tmp_path, small_slabs):
    """TABLE in all forms that need not fit in a process."""
    mapped = []
    for number, value in enumerate([TABLE, TABLE.astype(">f8"), np.asfortranarray(TABLE)]):
        np.save(tmp_path / f"{number}.npy", value)
        mapped.append(np.load(tmp_path / f"{number}.npy", "r"))
    padded = mcomp.put(f"{name}/padded", TABLE, align_rows=True)
    columns = mcomp.put(f"{name}/columns", TABLE, dtype="i4", order="F")
    with h5py.File(tmp_path / "table.h5", "w") as file:
        chunked = file.create_dataset("table", data=TABLE, chunks=(1000, 10))
        yield [*mapped, padded, columns, padded.mapped("r"), chunked]
    mcomp.remove(name, recursive=True)


@pytest.mark.parametrize(
    "options", [{"order": "C"}, {"order": "F", "dtype": "f8"}, {"align_rows": True}]
)
def test_put_holds_a_few_slabs(name, large_values, options):
    for value in large_values:
        with memory_below(TABLE.nbytes / 4):
            array = mcomp.put(name, value, replace=True, **options)
        assert np.array_equal(array[...], TABLE)


ROWS = np.random.default_rng(0).integers(-len(TABLE), len(TABLE), len(TABLE))


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize(
    "index", [np.s_[1], np.s_[:, ::-1], np.s_[0, ROWS], (0, *np.ix_(ROWS, range(25)))]
)
def test_an_assignment_holds_a_few_slabs(name, large_values, order, index, monkeypatch):
    monkeypatch.setattr(_transfer, "_MAX_OFFSETS", 8192)
    expected = np.zeros((2, *TABLE.shape), "f4")
    expected[index] = TABLE
    array = mcomp.create(name, expected.shape, "f4", order=order)
    for value in large_values:
        array[...] = 0
        with memory_below(TABLE.nbytes / 4):
            array[index] = value
        assert np.array_equal(array[...], expected)


def test_other_ways_to_write_hold_a_few_slabs(name, large_values):
    array = mcomp.create(name, (0, 25), "f4", maxshape=TABLE.shape)
    ready = mcomp.create(f"{name}/ready", 1, "i8")
    padded, chunked = large_values[3], large_values[-1]
    with memory_below(TABLE.nbytes / 4):
        array.append(padded)
        for value in large_values:
            array.write(..., value, signal=(ready, 0))
        array.add_at(..., padded)
        array.add_at(..., chunked)
        array.add_at(..., large_values[1])
    assert np.array_equal(array[...], 4 * TABLE)
    assert ready[0] == len(large_values)


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.parametrize(
    ("shape", "is_streamed"), [((100, 4, 1000), True), ((100, 1, 1000), True), ((4, 1000), False)]
)
def test_a_source_is_broadcast_over_index_arrays(name, shape, is_streamed, monkeypatch):
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 3000)
    random = np.random.default_rng(0)
    index = np.s_[:, random.integers(0, 50, (100, 4))]
    local = random.random(shape, "f4")
    expected = np.zeros((2, 50, 1000), "f4")
    expected[index] = local
    array = mcomp.create(name, expected.shape, "f4")
    source = mcomp.put(f"{name}/source", local)
    recorder = Recorder(source)
    array[index] = source
    assert np.array_equal(array[...], expected)
    assert (max(recorder.reads) <= 3000) is is_streamed
    mcomp.remove(name, recursive=True)


@pytest.mark.usefixtures("small_slabs")
def test_a_large_array_is_broadcast_like_an_ndarray(name):
    expected = np.zeros((2, 40_000, 3))
    array = mcomp.put(name, expected)
    for shape in (40_000, 1), (2, 40_000, 1), (1, 1, 40_000, 3):
        local = np.random.default_rng(0).random(shape, "f4")
        for value in local, mcomp.put(f"{name}/value", local, replace=True):
            array[...] = 0
            array[...] = value
            expected[...] = local
            assert np.array_equal(array[...], expected)
            with pytest.raises(ValueError, match="broadcast"):
                array[:, 1:] = value
    mcomp.remove(f"{name}/value")


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.parametrize("size", ["1MiB", "4MiB"], ids=["no room for a copy", "room"])
def test_an_array_may_overlap_its_target_through_any_handle(size):
    local = np.arange(150_000)
    with mcomp.scratch(2, size), mcomp.connect() as client:
        array = mcomp.put("ramp", local, split=True)
        twin = client.attach("ramp", mode="r")
        shard = twin.shards[0]
        shifted = slice(7, 7 + len(shard.array))
        shuffled = np.random.default_rng(0).permutation(len(local))
        for target, value, rows in [
            (np.s_[::-1], array, ...),
            (np.s_[::-1], twin, ...),
            (shuffled, twin, ...),
            (shifted, shard.array, shard.rows),
        ]:
            array[target] = value
            local[target] = local[rows].copy()
            assert np.array_equal(array[...], local)
        with twin.map() as memory:
            array[::-1] = memory
        del memory
        assert np.array_equal(array[...], local[::-1])


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.parametrize("dtype", ["f8", "S13"])
def test_a_converted_value_still_writes_each_block_once(name, dtype):
    array = mcomp.create(name, 50_000, dtype)
    recorder = Recorder(array)
    array[3:] = np.arange(3, 50_000)
    assert len(recorder.writes) > 1
    for earlier, later in itertools.pairwise(recorder.writes):
        assert (earlier.stop, later.start % 4096) == (later.start, 0)
    assert np.array_equal(array[3:], np.arange(3, 50_000).astype(dtype))


@pytest.mark.usefixtures("small_slabs")
def test_a_cast_that_fails_in_the_last_slab_writes_nothing(name):
    array = mcomp.create(name, 20_000)
    with pytest.raises(ValueError, match="could not convert"):
        array[...] = np.array(["1"] * 19_999 + ["x"])
    late_nan = np.append(np.ones(40_000), np.nan)
    integers = mcomp.create(f"{name}/integers", late_nan.shape, "i4")
    with warnings.catch_warnings(action="error"), pytest.raises(RuntimeWarning):
        integers[...] = late_nan
    with warnings.catch_warnings(), np.errstate(invalid="raise"):
        warnings.resetwarnings()
        with pytest.raises(FloatingPointError):
            integers[...] = late_nan
    assert not array[...].any()
    assert not integers[...].any()


@pytest.mark.usefixtures("small_slabs")
def test_any_exception_after_a_partial_write_says_so(name):
    array = mcomp.create(name, 20_000, "i1")
    values = mcomp.put(f"{name}/values", np.append(np.full(19_999, -1), 1000))
    with pytest.raises(OverflowError, match="had already been written"):
        array.min_at(..., values)
    assert array[[0, -1]].tolist() == [-1, 0]
    with pytest.raises(ValueError, match="might have been written"):
        array[:2] = dask.array.from_array(np.array(["1", "x"]), chunks=1)
    growing = mcomp.create(f"{name}/growing", 0, maxshape=20_000)
    with pytest.raises(ValueError, match="no rows were added"):
        growing.append(mcomp.put(f"{name}/large", np.array([1] * 19_999 + [2**53 + 1])))


@pytest.mark.usefixtures("small_slabs")
def test_a_list_of_fields_costs_only_those_fields(name):
    local = np.zeros(10_000, RECORD)
    local["text"] = "kept"
    array = mcomp.put(name, local)
    chosen = ["y", "id", "x"]
    values = np.arange(30_000, dtype="f4").view("f4,f4,f4")
    with memory_below(local.nbytes / 4):
        array[chosen] = values
    local[chosen] = values
    assert np.array_equal(array[...], local)
    recorder = Recorder(array)
    np.testing.assert_array_equal(array[chosen], local[chosen], strict=True)
    assert recorder.reads == [40_000, 80_000]


@pytest.mark.parametrize("options", [{"order": "C"}, {"order": "F"}, {"align_rows": True}])
@pytest.mark.parametrize("leading", [(), (slice(None, None, -1),)])
def test_a_mask_needs_less_memory_than_its_array(name, options, leading, monkeypatch):
    monkeypatch.setattr(_mask, "MAX_POSITIONS", 4096)
    monkeypatch.setattr(_mask, "_CHUNK_ELEMENTS", 4096)
    shape = (2, 300, 500) if leading else (600, 20, 25)
    if leading and "align_rows" in options:
        options = {"split": True}
    local = np.ones(shape, "f4")
    array = mcomp.put(name, local, **options)
    index = (*leading, np.random.default_rng(0).random(shape[len(leading) :]) < 0.5)
    values = np.arange(local[index].size, dtype="f4").reshape(local[index].shape)
    found = np.empty_like(values)
    with memory_below(local.nbytes / 2):
        array[index] = 7
        array.add_at(index, values)
        array.read(index, out=found)
    local[index] = 7 + values
    assert np.array_equal(found, local[index])
    assert np.array_equal(array[...], local)


def test_a_large_mask_may_be_its_own_target(name, monkeypatch):
    monkeypatch.setattr(_mask, "MAX_POSITIONS", 100)
    local = np.random.default_rng(0).random(5000) < 0.5
    array = mcomp.put(name, local)
    with array.map("r") as memory:
        array[memory[::-1]] = False
    assert np.array_equal(array[...], local & ~local[::-1])


def test_to_dask_needs_no_memory_for_each_row(name):
    array = mcomp.create(name, 10_000_000, "u1")
    array.to_dask(-1)  # imports its modules
    with memory_below(array.nbytes / 2):
        lazy = array.to_dask("1MB")
    assert set(lazy.chunks[0]) == {1_000_000}


@pytest.mark.parametrize("store", [mcomp.put, mcomp.create])
def test_replacing_an_array_unmaps_what_dask_has_mapped(name, store, monkeypatch):
    monkeypatch.setattr(_mapping_registry, "_LINGER_SECONDS", TIMEOUT)
    ones = mcomp.put(name, np.ones(1000))
    assert ones.to_dask(copy=False).sum().compute(scheduler="sync") == 1000
    assert _mapping_registry._lingering
    store(name, 1, replace=True)
    assert not _mapping_registry._lingering


def assert_same(found, expected):
    assert type(found) is type(expected)
    np.testing.assert_array_equal(found, expected, strict=True)
    assert found.strides == expected.strides or found.size == 0


@pytest.mark.parametrize("order", "CF")
def test_take_and_compress_read_what_they_return(name, order):
    local = np.asarray(TABLE[:6000].reshape(200, 30, 25), order=order)
    array = mcomp.put(name, local, order=order)
    recorder = Recorder(array)
    for call in [
        lambda a: np.take(a, [7, -1, 7], axis=0),
        lambda a: np.take(a, np.array([[3], [20]], "u1"), -1),
        lambda a: np.take(a, 3, 1),
        lambda a: np.take(a, [[0, -1], [99_999, -751]]),
        lambda a: np.take(a=a, indices=-2),
        lambda a: np.take(a, [], 0),
        lambda a: np.take(a, [True, False], 0),
        lambda a: np.take(a, [-5, 777], 0, mode="wrap"),
        lambda a: np.take(a, [-5, 10**9], mode="clip"),
        lambda a: np.take(a, [1, 2], out=np.zeros(2, "f4")),
        lambda a: np.compress([0, 1, 1], a, axis=0),
        lambda a: np.compress(np.ma.array([1, 1, 1], mask=[0, 1, 0]), a, axis=0),
    ]:
        recorder.reads.clear()
        assert_same(call(array), call(local))
        assert sum(recorder.reads) <= 3 * call(local).nbytes
    for arguments, error in [
        (([200], 0), IndexError),
        (([0], 3), np.exceptions.AxisError),
        ((np.array([0.5]),), TypeError),
        (([0], None, array), TypeError),
    ]:
        with pytest.raises(error):
            np.take(array, *arguments)
    for flat in local.size, [0, -local.size - 1]:
        with pytest.raises(IndexError, match=r"index (150000|-150001) .* size 150000"):
            np.take(array, flat)


@pytest.mark.parametrize("order", "CF")
def test_the_like_functions_read_nothing(name, order):
    local = np.ones((4, 1, 3), ">i2", order)
    array = mcomp.put(name, local, order=order)
    recorder = Recorder(array)
    for call in [
        np.zeros_like,
        lambda a: np.ones_like(a=a, dtype="f4"),
        lambda a: np.full_like(a, [1, 2, 3], order="C"),
        lambda a: np.zeros_like(a, shape=(2, 5, 7)),
        lambda a: np.full_like(a, 7, None, "K", True, None),
    ]:
        assert_same(call(array), call(local))
    assert np.empty_like(array).strides == np.empty_like(local).strides
    assert recorder.reads == []


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.parametrize("order", "CF")
def test_a_search_holds_a_few_slabs_and_stops_at_a_hit(name, order):
    array = mcomp.put(name, TABLE, order=order)
    for value in -1, TABLE[-1, -1], None, [*[-1] * 24, 49], TABLE[0, ::-1] + 0.5:
        expected = value in TABLE
        with memory_below(TABLE.nbytes / 4):
            assert (value in array) is expected
    assert [[[7]]] in array
    recorder = Recorder(array)
    assert 0 in array
    assert sum(recorder.reads) <= SLAB
    mcomp.remove(name)


def test_other_functions_and_libraries_see_an_ordinary_object(name):
    array = mcomp.put(name, np.arange(2))
    for other in np.arange(2), array, array.mapped("r"), np.ma.arange(2):
        assert np.concatenate([array, other]).tolist() == [0, 1, 0, 1]
        assert np.concatenate(deque([array, other])).tolist() == [0, 1, 0, 1]
    for pair in itertools.permutations([array, dask.array.arange(2)]):
        assert np.concatenate(deque(pair)).compute().tolist() == [0, 1, 0, 1]
    assert (xr.DataArray(array) + 1).values.tolist() == [1, 2]


@pytest.mark.parametrize("shape", [2000, (2000, 3)])
def test_a_loop_needs_few_requests(name, shape):
    local = np.random.default_rng(0).random(shape)
    array = mcomp.put(name, local)
    recorder = Recorder(array)
    for call, expected in [
        (list, local),
        (lambda rows: list(reversed(rows)), local[::-1]),
    ]:
        recorder.reads.clear()
        assert np.array_equal(call(array), expected)
        assert len(recorder.reads) < 10
        assert sum(recorder.reads) == local.nbytes


def test_pyarrow_keeps_its_options(name):
    array = mcomp.put(name, np.array([1, np.nan], ">f8"))
    assert pyarrow.array(array, from_pandas=True).to_pylist() == [1, None]


def test_a_loop_holds_little_and_reads_little_in_vain(name):
    array = mcomp.create(name, (200, 10_000))
    with memory_below(array.nbytes / 4):
        kept = list(itertools.islice(array, 0, None, 20))
    assert len(kept) == 10
    recorder = Recorder(array)
    for number, _ in enumerate(array):
        array[number, 0] = 1
    assert sum(recorder.reads) == array.nbytes


def in_batch(array, at):
    with mcomp.batch() as batch:
        batch.set(array, at, 1)


def in_mapping(array, at):
    with array.map() as memory:
        memory[at] = 1


def in_a_mapped_copy(array, at):
    with array.map_copy() as copy:
        copy[at] = 1


def in_thread(array, at):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(array.write, at, 1).result(TIMEOUT)


@pytest.mark.parametrize(
    "set_to_one",
    [
        lambda array, at: array.__setitem__(at, 1),
        lambda array, at: array.write(0, 0, signal=(array, at)),
        lambda array, at: array.add_at([at], 1),
        lambda array, at: array.fetch_add(at, 1),
        lambda array, at: array.compare_exchange(at, 0, 1),
        lambda array, at: mcomp.raw.write((array.name, 8 * at), b"\1"),
        lambda array, at: mcomp.raw.fill((array.name, 8 * at), 1, 1),
        lambda array, at: mcomp.raw.add((array.name, 8 * at), 1),
        lambda array, at: mcomp.raw.compare_exchange((array.name, 8 * at), 0, 1),
        in_batch,
        in_mapping,
        in_a_mapped_copy,
        in_thread,
    ],
)
def test_a_loop_sees_the_writes_of_its_process(name, set_to_one):
    loop = iter(mcomp.create(name, 100, "i8"))
    assert not any(itertools.islice(loop, 50))
    set_to_one(mcomp.attach(name), 50)
    assert next(loop) == 1


def test_a_loop_reads_again_after_a_barrier(name):
    array = mcomp.create(name, 100, "i8")
    loop = iter(array)
    assert not any(itertools.islice(loop, 50))
    array.barrier(50, 1)
    assert next(loop) == array[50] != 0


def test_a_loop_sees_stores_to_an_earlier_mapping(name):
    array = mcomp.create(name, 100, "i8")
    with array.map() as memory:
        for number, value in zip(range(99), array, strict=False):
            memory[number + 1] = value + 1
    assert array[-1] == 99


@pytest.mark.parametrize("look_up", [mcomp.get, mcomp.attach])
def test_a_loop_sees_writes_that_precede_an_awaited_name(name, look_up):
    loop = iter(mcomp.create(name, 100, "i8"))
    assert not any(itertools.islice(loop, 50))
    code = "mcomp.attach(sys.argv[1])[50:] = 1; mcomp.create(sys.argv[1] + '/done', 1)"
    with program(code, name):
        look_up(f"{name}/done", wait=TIMEOUT)
    assert all(loop)


def test_a_loop_sees_writes_that_it_has_waited_for_and_a_removal(name):
    array = mcomp.create(name, 100, "i8")
    loop = iter(array)
    assert not any(itertools.islice(loop, 50))
    with program("mcomp.attach(sys.argv[1])[50:] = 1", name):
        array.wait(50, seen=0, timeout=TIMEOUT)
    assert all(itertools.islice(loop, 10))
    mcomp.remove(name)
    with pytest.raises(FileNotFoundError):
        next(loop)


def test_a_late_value_of_a_mapped_file_fails_before_any_change(name, tmp_path):
    values = np.memmap(tmp_path / "values", "i8", "w+", shape=_transfer.SLAB_BYTES // 4)
    values[:] = 1
    values[-1] = 2**40
    array = mcomp.create(name, len(values), "i4")
    with pytest.raises(OverflowError):
        array.max_at(..., values)
    assert not array[...].any()
