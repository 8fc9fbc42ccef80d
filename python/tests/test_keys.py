"""An array's keys and its values stay together, or the user is told."""

import itertools
import json
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import dask
import dask.array as da
import mcomp
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from mcomp._write._write import Write
from mcomp.errors import KeyReusedError, KeysWarning, RerunWarning
from support import ROOT, command, wait_until

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning", "ignore:this snapshot will be")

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


def reset_in_a_batch(array):
    with mcomp.batch() as batch:
        batch.set(array, ..., np.arange(4))


def reset_and_signal(array):
    ready = mcomp.create(f"{array.name[:-2]}-ready", 1, "i8", exist_ok=True)
    array.write(..., np.arange(4), signal=(ready, 0))


@pytest.mark.parametrize(
    "reset",
    [
        lambda array: array.write(slice(None), 0),
        lambda array: array.write(..., np.zeros(4)),
        lambda array: array.write(..., da.zeros(4, chunks=2)),
        lambda array: mcomp.xarray.write(array.name[:-2], xr.Dataset({"v": ("x", np.zeros(4))})),
        lambda array: array.write([3, 0, -3, 2], 0),
        lambda array: array.write(..., np.arange(4)),
        reset_in_a_batch,
        reset_and_signal,
    ],
)
def test_a_reset_warns_of_the_keys_of_any_client(name, reset):
    mcomp.xarray.put(name, xr.Dataset({"v": ("x", np.zeros(4))}))
    array = mcomp.attach(f"{name}/v")
    for _ in range(40):
        reset(array)
    with mcomp.connect() as other:
        other.attach(array.name).add_at(0, 1, once="key")
    array[1:] = 0
    array[[1, 1, 2, 3]] = 0
    with pytest.warns(KeysWarning, match=r"forget\(\)"):
        reset(array)
    assert array.pending(["key"]) == []
    array.forget()
    reset(array)


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize("shape", [(1,), (2,), (1, 2), (2, 2), (2, 2, 2)], ids=str)
def test_an_index_warns_exactly_if_it_selects_every_element(name, shape, order):
    array = mcomp.create(name, shape, order=order)
    array.add_at(0, 1, once="key")
    basic = [0, np.int64(-1), ..., None, slice(1), slice(None, None, -1)]
    lists = [[0, 0], [1, -1], [-1, 0], [[0], [1]], [0, 0, 1, 1], [0, 1, 0, 1], pd.Index([1, 0])]
    masks = [True, [True, True], [True, False], np.ones((2, 2), bool)]
    parts = basic + lists + masks
    for index in [*parts, *itertools.product(parts, parts)]:
        is_selected = np.zeros(shape, bool)
        try:
            is_selected[index] = True
        except IndexError:
            continue
        with warnings.catch_warnings(record=True, action="always") as caught:
            array[index] = 0
        assert len(caught) == is_selected.all(), index


def test_only_all_fields_together_are_a_reset(name):
    records = mcomp.create(name, 0, [("x", "f8"), ("y", "f8", 3)], maxshape=2)
    records.append(np.zeros(1, records.dtype), once="key")
    for index in 0, "x", "y", ["y"]:
        records[index] = 0
    with pytest.warns(KeysWarning):
        records[["y", "x"]] = 0


def test_a_batch_warns_once_of_each_reset_array_with_earlier_keys(name):
    unused, old, new = (mcomp.create(f"{name}/{end}", 4) for end in ("unused", "old", "new"))
    old.add_at(0, 1, once="key")

    def reset_and_add():
        with mcomp.batch() as batch:
            for array in unused, old, new, old:
                batch.set(array, ..., 0)
            batch.add_at(new, 0, 1, once="key")

    with pytest.warns(KeysWarning, match=old.name) as caught:
        reset_and_add()
    assert len(caught) == 1


def test_resets_from_many_threads_find_no_keys(name):
    array = mcomp.create(name, 4)
    with ThreadPoolExecutor(64) as pool:
        list(pool.map(reset_in_a_batch, [array] * 1000))
    assert array[:].tolist() == [0, 1, 2, 3]


def test_without_a_raft_leader_each_reset_is_written_and_warns():
    with mcomp.scratch(3, "1MiB"):
        array = mcomp.create("sums", 4, server=0)
        array.add_at(0, 1, once="key")
        command("kill", "1")
        command("kill", "2")
        for value in 7, 8:
            with pytest.warns(KeysWarning, match="could not be looked up"):
                array[:] = value
            assert array[:].tolist() == [value] * 4
        command("start", "1")
        array.forget()

        def resets_quietly():
            with warnings.catch_warnings(record=True, action="always") as caught:
                array[:] = 0
            return not caught

        wait_until(resets_quietly)


def test_a_copy_in_place_of_an_array_warns_of_its_keys(name):
    for copy_of, maxshape in [
        (lambda a: a, None),
        (lambda a: a.to_dask() + 0, None),
        (lambda _: mcomp.snapshot()[name], None),
        (lambda a: a[:], None),
        (lambda a: a.read(), None),
        (lambda a: a.__copy__(), None),
        (lambda _: mcomp.get(name), None),
        (lambda _: mcomp.snapshot()[name][...], None),
        (lambda a: a[:].copy(), 2),
    ]:
        array = mcomp.create(name, 0, maxshape=1, replace=True)
        array.append(1, once="key")
        with pytest.raises(ValueError, match="no idempotency keys"):
            array.append(2, once="next")
        with pytest.warns(KeysWarning, match="without its keys"):
            array = mcomp.put(name, copy_of(array), maxshape=maxshape, replace=True)
        mcomp.put(name, copy_of(array), replace=True)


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
    with pytest.warns(KeysWarning, match="without its keys"):
        mcomp.xarray.put(name, mcomp.xarray.attach(name), maxshape={"day": 20}, replace=True)


def test_dask_arrays_need_a_key_in_a_cluster_that_saves(tmp_path):
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path):
        hits = mcomp.create("hits", 4)
        with pytest.warns(RerunWarning, match="saves"):
            hits.add_at(da.arange(4), 1)
        hits.add_at(da.arange(4), 1, once=False)
        hits.add_at(da.arange(4), 1, once="key")


def test_the_first_key_with_replicas_warns():
    with mcomp.scratch(3, "1MiB", replicas=3):
        hits = mcomp.create("hits", 4, maxshape=5)
        hits.append(0, once="append")
        with pytest.warns(KeysWarning, match="has replicas"):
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
