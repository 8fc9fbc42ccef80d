"""`add_at`, `min_at` and `max_at` of Dask arrays agree with NumPy, and run on the workers."""

import os

import dask
import dask.array as da
import dask.dataframe as dd
import mcomp
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from distributed import Client
from mcomp import _keys

SHAPE = (6, 5, 4)
IDS = np.array([5, 0, 5, -1, 2, 2, 0])
MASK = np.arange(30).reshape(6, 5) % 4 == 0
UFUNCS = {"add_at": np.add, "min_at": np.minimum, "max_at": np.maximum}


@pytest.fixture(autouse=True)
def _temporary_directory(tmp_path):
    with dask.config.set(temporary_directory=str(tmp_path)):
        yield


def disguise(value, random):
    """Returns an ndarray as it is, or as a Dask array with random chunks, known or unknown."""
    if not isinstance(value, np.ndarray) or random.random() < 0.25:
        return value
    lazy = da.from_array(value, [int(random.integers(2, 6)) for _ in value.shape])
    if value.ndim == 0 or random.random() < 0.7:
        return lazy
    # Unknown chunks are paired by position, so all operands need the same ones.
    return lazy.rechunk({0: 3})[da.ones(len(value), dtype=bool, chunks=3)]


@pytest.mark.parametrize(
    "index",
    [
        IDS,
        IDS[:1],
        IDS[:0],
        np.array(2),
        (IDS, IDS % 5, 3),
        (IDS[:, None], np.array([1, 1, 4])),
        (slice(None, None, -2), IDS % 5),
        (IDS, slice(1, 4), IDS % 4),
        (None, 1, ..., IDS % 4),
        (slice(0, 0), IDS % 5),
        (MASK, slice(1, None)),
        (..., MASK[:5, :4]),
        (MASK[:, 0], np.array([1, 3])),
        (MASK[:, 0], MASK[0]),
        np.s_[1:, ::2],
        (1, 2, 3),
    ],
)
def test_any_index_agrees_with_numpy(name, index):
    random = np.random.default_rng(0)
    for order, method in zip("CFCF", ["add_at", *UFUNCS], strict=True):
        expected = random.integers(100, size=SHAPE)
        array = mcomp.put(name, expected, order=order, split=True, replace=True)
        selected = expected[index].shape
        shape = [length if random.random() < 0.8 else 1 for length in selected]
        values = random.integers(100, size=shape[random.integers(2) :])
        parts = index if isinstance(index, tuple) else (index,)
        lazy_index = tuple(disguise(part, random) for part in parts)
        getattr(array, method)(lazy_index, da.from_array(values, 2))
        UFUNCS[method].at(expected, index, values)
        if method == "add_at":
            array.add_at(lazy_index, values)
            np.add.at(expected, index, values)
        assert np.array_equal(array[...], expected)


def test_columns_and_masked_selections_are_computed_on_the_workers(name):
    table = pd.DataFrame({"cell": np.arange(100) % 10, "kelvin": np.arange(100.0)})
    total = mcomp.create(name, 10)
    reads = mcomp.create(f"{name}/reads", 1, "i8")
    client_pid = os.getpid()

    def read(part):
        assert os.getpid() != client_pid
        reads.fetch_add(0, 1)
        return part

    with Client(n_workers=1, dashboard_address=None):
        frame = dd.from_pandas(table, 4).map_partitions(read, meta=table[:0])
        frame = frame[frame.kelvin >= 30]
        total.add_at(frame.cell.values, frame.kelvin.values)
        # Dask reads the partitions once for each column, and not again for their lengths.
        assert reads[0] <= 2 * frame.npartitions
        total.add_at(frame.cell, frame.kelvin)
        cells, kelvin = (da.from_array(table[column].to_numpy(), 30) for column in table)
        total.add_at(cells[kelvin >= 30], kelvin[kelvin >= 30])

        for method in "disk", "p2p":
            shuffled = frame.shuffle("cell", shuffle_method=method)
            with pytest.raises(ValueError, match="separate shuffles"):
                total.add_at(shuffled.cell, shuffled.kelvin)
        records = shuffled.to_records()
        total.add_at(records["cell"], records["kelvin"])
    assert np.array_equal(total[:], 4 * np.bincount(table.cell[30:], table.kelvin[30:]))


def test_equal_calls_both_count_unless_they_have_the_same_key(name):
    hits = mcomp.create(name, 0, "u1", maxshape=3)
    hits.resize(3)
    ids = da.arange(9, chunks=2) % 3
    for key in {}, {}, {"once": False}, {"once": "key"}, {"once": "key"}:
        hits.add_at(ids, 1, **key)
    assert hits[:].tolist() == [12] * 3
    for other in (ids.rechunk(3), 1), (ids, 2):
        with pytest.raises(mcomp.errors.KeyReusedError):
            hits.add_at(*other, once="key")
    assert hits[:].tolist() == [12] * 3


def test_a_call_with_a_key_resumes(name):
    hits = mcomp.create(name, 10, "i8")

    def fail_last(chunk):
        if chunk[-1] == 9:
            raise OSError("the last file is missing")
        return chunk

    ids = da.arange(10, chunks=2)
    with pytest.raises(OSError, match="other chunks might have been written"):
        hits.add_at(ids.map_blocks(fail_last, meta=ids._meta), 1, once="key")
    assert hits.pending(["key", ("key", 0)]) == ["key", ("key", 0)]
    hits.add_at(ids, 1, once="key")
    assert (hits[:].tolist(), hits.pending(["key"])) == ([1] * 10, [])


def test_a_call_resumes_with_other_values_if_it_does_not_check_them(name):
    hits = mcomp.create(name, 10, "i8")
    ids = da.arange(10, chunks=2)
    computed = []

    def fail_fourth(chunk):
        computed.append(chunk)
        if len(computed) == 4:
            raise InterruptedError
        return chunk

    with dask.config.set(scheduler="sync"), pytest.raises(InterruptedError):
        hits.add_at(ids.map_blocks(fail_fourth, meta=ids._meta), 1, once="key")
    expected = np.where(hits[:], 1, 2).tolist()
    with pytest.raises(mcomp.errors.KeyReusedError, match="check_values=False"):
        hits.add_at(ids, 2, once="key")
    for index in ids.rechunk(5), 9 - ids:
        with pytest.raises(mcomp.errors.KeyReusedError):
            hits.add_at(index, 2, once="key", check_values=False)
    hits.add_at(ids, 2, once="key", check_values=False)
    assert (hits[:].tolist(), hits.pending(["key"])) == (expected, [])


def test_operands_that_read_the_array_see_its_old_values(name):
    array = mcomp.put(name, np.arange(8))
    with dask.config.set(scheduler="sync"):
        lazy = array.to_dask(2)
        array.add_at(7 - lazy, lazy)
    assert array[:].tolist() == [7] * 8


def test_fields_xarray_and_locks(name):
    records = mcomp.create(name, 4, np.dtype([("a", "i8"), ("b", "f8")]))
    records.add_at("b", xr.DataArray(da.arange(4, chunks=3)))
    with mcomp.lock(name) as held:
        held.attach(name).add_at("a", da.ones(4, dtype=int, chunks=3))
    assert records[:].tolist() == [(1, 0), (1, 1), (1, 2), (1, 3)]


def test_wrong_arguments_change_nothing(name):
    array = mcomp.create(name, 4, "i8")
    ids = da.arange(4, chunks=2)
    for error, text, index, values in [
        (ValueError, r"lengths \[4, 3\]", ids, ids[:3]),
        (ValueError, r"lengths \[1, 4\]", ids[:1], ids),
        (ValueError, r"lengths \[3, 4\]", ids[ids > 0], np.arange(4)),
        (ValueError, "compute_chunk_sizes", ids[ids >= 0], ids[ids % 2 == 0]),
        (ValueError, "into 1 dimensions", ids, ids[None]),
        (IndexError, "mask of shape", ids[:3] > 0, 1),
        (IndexError, "too many indices", (ids, ids), 1),
        (IndexError, "out of bounds", ids + 4, 1),
        (IndexError, "integers or booleans", ids / 2, 1),
        (IndexError, "declares integers", ids.map_blocks(np.isfinite, dtype=int), 1),
        (TypeError, "Cannot cast", ids, ids / 2),
        (TypeError, "convert it to a Dask array", ids, dask.delayed(1)),
    ]:
        with pytest.raises(error, match=text):
            array.add_at(index, values)
    with pytest.raises(ValueError, match="mode='r'"):
        mcomp.attach(name, mode="r").add_at(ids, 1)
    for arguments in (ids, 1), (..., ids):
        with pytest.raises(TypeError, match="a batch can't add Dask"), mcomp.batch() as batch:
            batch.add_at(array, *arguments)
    assert not array[:].any()


def test_other_values_for_a_concurrent_call_have_an_unknown_outcome(name):
    hits = mcomp.create(name, 4, "i8")
    ids = da.arange(4, chunks=2)

    def after_the_other_call(chunk):
        mcomp.attach(name).add_at(ids, 1, once="key")
        return chunk

    with (
        dask.config.set(scheduler="synchronous"),
        pytest.raises(mcomp.errors.KeyReusedError, match="chunks of both") as caught,
    ):
        hits.add_at(ids.map_blocks(after_the_other_call, meta=ids._meta), 7, once="key")
    assert (caught.value.outcome, caught.value.is_complete) == ("unknown", False)


def test_a_key_needs_a_shuffle_that_can_be_repeated(name):
    hits = mcomp.create(name, 4, "i8")
    frame = dd.from_pandas(pd.DataFrame({"cell": np.arange(40) % 4}), 4)
    with pytest.raises(ValueError, match="shuffle_method='tasks'"):
        hits.add_at(frame.shuffle("cell", shuffle_method="disk").cell, 1, once="key")
    for _ in range(2):
        hits.add_at(frame.shuffle("cell", shuffle_method="tasks").cell, 1, once="key")
    assert hits[:].tolist() == [10] * 4


def test_forget_stops_the_late_chunks_of_a_failed_call(name):
    hits = mcomp.create(name, 2, "i8")
    with _keys.chunk_keys(hits._storage, "key", ((1, 1),), 2) as chunks:
        hits.add_at(0, 1, once=chunks.keys[0])
    hits.forget()
    for _ in ("without tables", "with those of the next round"):
        with pytest.raises(ValueError, match="keys were forgotten"):
            hits.add_at(1, 1, once=chunks.keys[1])
        hits.add_at(0, 0, once="next")
    assert hits[:].tolist() == [1, 0]


def test_the_scalar_of_a_dataframe_is_a_value(name):
    hits = mcomp.create(name, 2, "i8")
    hits.add_at(0, dd.from_pandas(pd.Series([3, 4]), 2).sum())
    assert hits[:].tolist() == [7, 0]
