"""An array's keys and its values stay together, or the call raises."""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import dask
import dask.array as da
import mcomp
import numpy as np
import pytest
import xarray as xr
from mcomp._write._write import Write
from mcomp.errors import KeyReusedError, ReplicasWarning, UsageError
from support import ROOT, command

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

EXAMPLES = json.loads((ROOT / "tests/data/key-claims.json").read_text())


@pytest.fixture
def name(name):
    yield name
    mcomp.remove(name, recursive=True, missing_ok=True)


def day(number):
    return xr.Dataset({"rain": ("day", [0.5])}, {"day": [number]})


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: str(example["key"]))
def test_a_call_stores_the_pinned_claim(name, example):
    """Snapshots contain claims, so a change here would break resumed jobs."""
    options = {"order": example.get("order", "C"), "maxshape": example.get("maxshape")}
    array = mcomp.create(name, example["shape"], "i4", **options)
    key = tuple(example["key"]) if isinstance(example["key"], list) else example["key"]
    match example:
        case {"patch": [starts, counts]}:
            index = tuple(slice(at, at + count) for at, count in zip(starts, counts, strict=True))
        case {"rows": rows}:
            index = rows
        case {"columns": columns}:
            index = slice(None), columns
        case _:
            index = ...
    shape = array[index].shape
    values = np.arange(np.prod(shape), dtype="i4").reshape(shape)
    if "maxshape" in example:
        array.append(values, once=key)
    elif "chunks" in example:
        array.add_at(index, da.from_array(values, example["chunks"]), once=key)
    else:
        array.add_at(index, values, once=key)
    stored = mcomp.raw.read(name) + mcomp.raw.read(array._storage.handle.last_child())
    assert int(example["claim"], 16).to_bytes(16, "little") in stored


def write_in_a_batch(array, index, value):
    with mcomp.batch() as batch:
        batch.set(array, index, value)


@pytest.fixture(params=["alone", "batch", "signal"])
def write(request, name):
    """Each way to assign, as a function of the array, the index and the value."""
    if request.param == "signal":
        ready = mcomp.create(f"{name}/ready", 1, "i8")
        return lambda array, index, value: array.write(index, value, signal=(ready, 0))
    return write_in_a_batch if request.param == "batch" else mcomp.Array.__setitem__


RESETS = [
    (..., 0),
    (np.s_[:], np.float32(1)),
    (np.s_[:50, ::-1], np.array(0)),
    (np.s_[:], np.zeros((50, 50))),
    (..., np.zeros(50, "i1")),
    (..., [0] * 50),
    (None, [(0.0,) * 50] * 50),
]


def test_a_reset_raises_while_any_client_has_used_keys(name, write):
    array = mcomp.create(name, (50, 50))
    write(array, ..., 0)
    with mcomp.connect() as other:
        other.attach(name).add_at((0, 1), 4, once="key")
    for index, value in RESETS:
        with pytest.raises(UsageError, match=r"forget\(\)"):
            write(array, index, value)
    write(array, ..., array[...] / 2)
    assert (array[...].sum(), array.pending(["key"])) == (2, [])
    array.forget()
    write(array, ..., 0)
    array.add_at((0, 1), 4, once="key")
    assert array[...].sum() == 4


@pytest.mark.parametrize("shape", [(), 1])
def test_only_zero_resets_a_single_element(name, write, shape):
    total = mcomp.create(name, shape)
    total.add_at(..., 1, once="key")
    write(total, ..., 2)
    with pytest.raises(UsageError, match="cannot reset"):
        write(total, (0,) * total.ndim, 0)
    assert total[...] == 2


def count_native_calls(function, *arguments):
    """Count the calls of the native client, through which every request passes."""
    calls = []

    def record(_frame, event, callee):
        if event == "c_call" and isinstance(callee.__self__, mcomp._core.Cluster):
            calls.append(callee)

    sys.setprofile(record)
    try:
        function(*arguments)
    finally:
        sys.setprofile(None)
    return len(calls)


def test_only_a_reset_costs_more_than_writing_a_part(name, write):
    field = mcomp.create(f"{name}/field", (2, 2))
    flag = mcomp.create(f"{name}/flag", 1)
    records = mcomp.create(f"{name}/records", 2, "f8,f8")
    part = count_native_calls(write, field, 0, 1)
    for assignment in [
        (field, ..., np.eye(2)[::-1]),
        (field, 0, np.zeros(2)),
        (field, ..., [1, 2]),
        (field, [0, 0], 1),
        (flag, 0, 1),
        (flag, ..., 1),
        (records, "f0", 1),
    ]:
        assert count_native_calls(write, *assignment) == part, assignment
    assert count_native_calls(write, field, ..., 1) == part + 1


def test_a_batch_that_resets_an_array_with_earlier_keys_sends_nothing(name):
    unused, old, new = (mcomp.create(f"{name}/{end}", 4) for end in ("unused", "old", "new"))
    old.add_at(0, 1, once="key")

    def reset_and_add():
        with mcomp.batch() as batch:
            for array in unused, old, new, old:
                batch.set(array, ..., 0)
            batch.add_at(new, 0, 1, once="key")

    with pytest.raises(UsageError, match=old.name):
        reset_and_add()
    assert (old[0], new[0]) == (1, 0)
    old.forget()
    reset_and_add()
    assert (old[0], new[0]) == (0, 1)


def test_resets_from_many_threads_find_no_keys(name):
    array = mcomp.create(name, 4)
    with ThreadPoolExecutor(64) as pool:
        list(pool.map(lambda _: write_in_a_batch(array, ..., 7), range(1000)))
    assert array[:].tolist() == [7] * 4


def test_without_a_raft_leader_only_resets_fail():
    with mcomp.scratch(3, "1MiB") as cluster:
        mcomp.create("sums", 4, server=0).add_at(0, 1, once="key")
        with mcomp.connect(cluster.config, timeout=2) as impatient:
            array = impatient.attach("sums")
            array[0] = 1
            command("kill", "1")
            command("kill", "2")
            array[:] = np.arange(4)
            with pytest.raises(mcomp.Error, match="nothing was written"):
                array[:] = 0
            assert array[:].tolist() == [0, 1, 2, 3]
        command("start", "1")


def test_put_does_not_replace_an_array_with_keys(name):
    array = mcomp.put(name, np.zeros(0), maxshape=1, replace=True)
    array.append(1, once="key")
    with pytest.raises(ValueError, match="no idempotency keys"):
        array.append(2, once="next")
    for copy in array, array[:]:
        with pytest.raises(UsageError, match=r"its forget\(\)"):
            mcomp.put(name, copy, maxshape=2, replace=True)
    assert mcomp.attach(name).pending(["key", "next"]) == ["next"]
    array.forget()
    mcomp.put(name, array, replace=True).add_at(0, 1, once="key")
    # These discard the values together with their keys.
    mcomp.put(name, np.zeros(1), replace=True).add_at(0, 1, once="key")
    assert mcomp.get(name) == 1
    mcomp.create(name, 1, replace=True)


def test_put_does_not_replace_a_dataset_whose_variable_has_keys(name):
    mcomp.xarray.put(name, day(0), replace=True)
    mcomp.attach(f"{name}/rain").add_at(0, 1, once="key")
    with pytest.raises(UsageError, match="mcomp.xarray.forget"):
        mcomp.xarray.put(name, day(0), replace=True)
    assert mcomp.get(f"{name}/rain") == 1.5
    mcomp.xarray.forget(name)
    mcomp.xarray.put(name, day(0), replace=True)


def test_a_dataset_has_keys_like_an_array(name):
    def ingest(number):
        mcomp.xarray.put(name, day(0).isel(day=[]), maxshape={"day": 9}, exist_ok=True)
        for key in mcomp.xarray.pending(name, [number % 4]):
            mcomp.xarray.append(name, day(key), once=key)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(ingest, range(16)))
    assert sorted(mcomp.get(f"{name}/day")) == [0, 1, 2, 3]
    assert mcomp.xarray.pending(name, range(5)) == [4]
    with pytest.raises(ValueError, match="mcomp.xarray.pending"):
        mcomp.attach(f"{name}/rain").pending(range(5))
    for other, length in (day(0), 10), (day(0).astype("f4"), 9), (day(0).drop_vars("day"), 9):
        with pytest.raises(FileExistsError):
            mcomp.xarray.put(name, other, maxshape={"day": length}, exist_ok=True)
    mcomp.xarray.forget(name)
    assert mcomp.xarray.append(name, day(0), once=0) == slice(4, 5)
    with pytest.raises(UsageError, match="has keys"):
        mcomp.xarray.put(name, mcomp.xarray.attach(name), maxshape={"day": 20}, replace=True)


def test_dask_arrays_need_a_key_in_a_cluster_that_saves(tmp_path):
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path):
        hits = mcomp.create("hits", 4)
        with pytest.raises(UsageError, match="saves"):
            hits.add_at(da.arange(4), 1)
        hits.add_at(da.arange(4), 1, once=False)
        hits.add_at(da.arange(4), 1, once="key")
        assert hits[:].tolist() == [2] * 4


def test_the_first_key_with_replicas_warns():
    with mcomp.scratch(3, "1MiB", replicas=3):
        hits = mcomp.create("hits", 4, maxshape=5)
        hits.append(0, once="append")
        with pytest.warns(ReplicasWarning, match="has replicas"):
            hits.add_at(0, 1, once=1)
        hits.add_at(0, 1, once=2)


def test_a_staged_dask_call_skips_its_finished_chunks_too(name, monkeypatch):
    hits = mcomp.create(name, 50, "i8")
    computed = []
    # We can't look into a graph that has no pickle, so it might read the array.
    lock = threading.Lock()

    def read(chunk):
        with lock:
            computed.append(chunk)
        return chunk

    def apply_40_chunks(write, *arguments, apply=Write.apply):
        if hits[:].sum() == 40:
            raise InterruptedError
        apply(write, *arguments)

    ids = da.arange(50, chunks=1).map_blocks(read, meta=np.empty(0, int))
    with dask.config.set(scheduler="sync"):
        with monkeypatch.context() as patch:
            patch.setattr(Write, "apply", apply_40_chunks)
            with pytest.raises(InterruptedError):
                hits.add_at(ids, 1, once="key")
        computed.clear()
        hits.add_at(ids, 1, once="key")
    assert len(computed) == 10 + 4
    assert (hits[:] == 1).all()


def test_a_repeated_dask_call_skips_its_finished_chunks(name):
    hits = mcomp.create(name, 50, "i8")
    computed = []

    def read(chunk):
        computed.append(chunk)
        if len(computed) == 41:
            raise InterruptedError
        return chunk

    ids = da.arange(50, chunks=1).map_blocks(read, meta=np.empty(0, int))
    with dask.config.set(scheduler="sync"):
        with pytest.raises(InterruptedError):
            hits.add_at(ids, 1, once="key")
        with pytest.raises(KeyReusedError, match="nothing was changed"):
            hits.add_at(ids, 2, once="key")
        assert hits[:].sum() == 40
        for expected in 10 + 4, 4:
            computed.clear()
            hits.add_at(ids, 1, once="key")
            assert len(computed) == expected
    assert (hits[:] == 1).all()
