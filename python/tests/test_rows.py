"""Rows by index arrays: their atomicity, memory and errors. test_indices.py compares the results
with NumPy.
"""

import json
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import mcomp._storage._transfer
import numpy as np
import pytest
from support import run


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(mcomp._storage._transfer, "_MAX_OFFSETS", 7)
    monkeypatch.setattr(mcomp._display, "PART", 3 * 4096)


def test_errors_have_the_words_of_numpy(name):
    local = np.zeros((4, 3))
    array = mcomp.put(name, local)
    for index in ([0, 4], (0, [-4]), [True], ([0, 1], [0, 1, 2]), [0.5], (..., ...)):
        with pytest.raises(IndexError) as expected:
            local[index]
        with pytest.raises(IndexError) as found:
            array[index] = 1
        assert str(found.value) == str(expected.value)


@pytest.mark.usefixtures("small_pieces")
def test_a_late_error_changes_nothing(name):
    array = mcomp.create(name, 100, "i4")
    for change in (array.__setitem__, array.add_at):
        with pytest.raises(IndexError):
            change([*range(100), 100], 1)
        with pytest.raises((ValueError, TypeError)):
            change(range(100), [1] * 99 + ["x"])
    assert not array[...].any()


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("method", ["__setitem__", "add_at"])
def test_an_error_after_the_first_piece_has_an_unknown_outcome(name, method, monkeypatch):
    array, send = mcomp.create(name, 100), mcomp._storage._transfer._send_piece
    monkeypatch.setattr(
        mcomp._storage._transfer,
        "_send_piece",
        lambda *arguments: (send(*arguments), mcomp.remove(name)),
    )
    with pytest.raises(mcomp.errors.UnknownOutcomeError):
        getattr(array, method)(range(100), 1)
    with pytest.raises(FileNotFoundError):
        getattr(array, method)(range(100), 1)


@pytest.mark.usefixtures("small_pieces")
def test_the_index_and_the_values_may_be_the_target(name):
    local = np.random.default_rng(1).permutation(100)
    array = mcomp.put(name, local)
    ids = local[::-1].copy()
    assert np.array_equal(array.read(ids[::-1], out=ids), local[local])
    with array.map() as memory:
        array[memory] = memory[::-1]
        local[local.copy()] = local[::-1].copy()
        array.read(memory[::-1], out=memory)
        local = local[local[::-1]]
        array.add_at(memory, memory)
        np.add.at(local, local.copy(), local.copy())
    assert np.array_equal(array[...], local)


def test_a_batch_of_rows_is_a_list(name):
    array = mcomp.put(name, np.arange(6).reshape(3, 2))
    for ids in ([2, 0, 2], (1, -1), np.array([1], "u1"), []):
        rows = array.__getitems__(ids)
        assert type(rows) is list
        assert [row.tolist() for row in rows] == [array[at].tolist() for at in ids]


def test_aligned_rows_work_with_all_kinds_of_access(name):
    local = np.arange(15, dtype="u1").reshape(5, 3)
    mcomp.put(name, np.asfortranarray(local), align_rows=True)
    array = pickle.loads(pickle.dumps(mcomp.attach(name)))
    assert json.loads(dict(array._storage.allocation.labels)["array"])["row_stride"] == 4
    with array.map() as memory:
        assert (memory.strides, array.nbytes) == ((4, 1), 15)
        memory[0] = local[0] = 20
    with array.map_copy() as private:
        private[:, 1] = local[:, 1] = 30
    with mcomp.batch() as batch:
        batch.set(array, 1, 40)
        batch.set(array, slice(3, 5), [[50], [60]])
        local[1], local[3:] = 40, [[50], [60]]
    assert mcomp.raw.read(name) == np.pad(local, [(0, 0), (0, 1)]).tobytes()


def test_only_rows_inside_a_block_can_be_aligned(name):
    for shape, order in (((2, 4097), "C"), ((), "C"), ((2, 3), "F")):
        with pytest.raises(ValueError, match="rows"):
            mcomp.create(name, shape, "u1", order=order, align_rows=True)
    for shape in ((2, 4096), (0, 3), (3, 0), (3,)):
        assert (
            mcomp.create(name, shape, "u1", align_rows=True, lifetime="process")[...].shape == shape
        )
        mcomp.remove(name)


@pytest.mark.parametrize(
    ("rows", "length"), [(3, 512), (5, 100), (40, 4096), (200, 400), (40, 3000)]
)
def test_rows_do_not_tear(name, rows, length, monkeypatch):
    monkeypatch.setattr(mcomp._storage._transfer, "_MAX_OFFSETS", 150)
    monkeypatch.setattr(mcomp._display, "PART", 25 * 4096)
    array = mcomp.create(name, (rows, length), "u1", align_rows=length.bit_count() > 1)
    indices = [
        np.random.default_rng(1).permutation(rows),
        slice(1, None),
        np.arange(rows) > 0,
        slice(None, None, -1),
    ]
    has_ended = threading.Event()

    def write():
        try:
            for value in range(60):
                array[indices[value % len(indices)]] = value
        finally:
            has_ended.set()

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        while not has_ended.is_set():
            for index in indices:
                found = array[index]
                assert (found == found[:, :1]).all()
        writer.result()


def test_accumulated_values_are_cast_by_kind(name):
    array = mcomp.put(name, np.array([250, 5], "u1"))
    assert array.add_at([0, 1], [10, -1]) is None
    for values in (0.5, [1.0], np.int8(1), np.ones(2, int), "1", None, 1j):
        with pytest.raises(TypeError):
            array.add_at(..., values)
    for method, value in (
        (array.min_at, 256),
        (array.max_at, -1),
        (array.max_at, np.array([0, 300], "u2")),
    ):
        with pytest.raises(OverflowError):
            method(..., value)
    with pytest.raises(ValueError, match="mode"):
        mcomp.attach(name, mode="r").add_at(0, 1)
    assert array[...].tolist() == [4, 4]


def test_only_aligned_native_numbers_accumulate(name):
    for dtype in ("?", ">f2", ">i4", ">c8", "g", "G", "m8[s]", "S1"):
        with pytest.raises(TypeError, match="native"):
            mcomp.put(name, np.zeros(2, dtype), replace=True).add_at([], 1)
    with pytest.raises(TypeError, match="one field"):
        mcomp.put(name, np.zeros(2, "i4,i4"), replace=True).add_at([], 1)
    with pytest.raises(TypeError, match="no order"):
        mcomp.put(name, np.zeros(2, "c8"), replace=True).max_at([], 1)
    with pytest.raises(ValueError, match="aligned"):
        mcomp.put(name, np.zeros(2, "f4,u1"), replace=True).add_at("f0", 1)
    array = mcomp.put(name, np.zeros(2, np.dtype("u1,f4", align=True)), replace=True)
    array.add_at("f1", [1, 2])
    assert array[...].tolist() == [(0, 1), (0, 2)]


def test_nan_propagates(name):
    for method in ("add_at", "min_at", "max_at"):
        array = mcomp.put(name, np.array([np.nan, 0, 0]), replace=True)
        getattr(array, method)([0, 1, 1], [1, np.nan, 1])
        assert np.isnan(array[...]).tolist() == [True, True, False]


def test_threads_lose_no_addition(name):
    array = mcomp.create(name, (50, 3), "f4")
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda task: array.add_at(np.arange(100) % 50, task), range(64)))
    assert (array[...] == 2 * sum(range(64))).all()


@pytest.mark.parametrize("dtype", ["u1", "f4", "V32"])
def test_a_million_indices_need_little_memory(name, dtype):
    """The fence of a lock keeps reads from the segment, whose pages would count too."""
    code = """
import re, sys
import mcomp, numpy as np

def kib(key):
    return int(re.search(key + r":\\s*(\\d+)", open("/proc/self/status").read())[1])

with mcomp.lock(sys.argv[1]) as held:
    array = held.create(sys.argv[1], 1 << 20, sys.argv[2])
    ids = np.random.default_rng(1).integers(-len(array), len(array), 1_000_000, "i4")
    array[ids[:100]]
    with open("/proc/self/clear_refs", "w") as peak:
        peak.write("5")
    before = kib("VmRSS")
    result = array[ids]
    print((kib("VmHWM") - before) * 1024 / result.nbytes)
"""
    assert float(run(sys.executable, "-c", code, name, dtype)) <= 3
