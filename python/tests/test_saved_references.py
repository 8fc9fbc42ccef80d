"""A file never silently gets a reference to cluster memory, whereas another process does."""

import asyncio
import functools
import multiprocessing
import pickle
import shelve
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from pickle import dump as save

import cloudpickle
import joblib
import mcomp
import mcomp.cache
import mcomp.ragged
import mcomp.zarr
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from mcomp._array._mapped_array import UnmappedView, _place
from mcomp.shared_memory import ShareableList, SharedMemory
from support import TIMEOUT, run

VALUES = [[1, 2], [3, 4]]

REFUSAL = "the file would get only a reference"


@pytest.fixture(scope="module", autouse=True)
def cluster():
    with mcomp.scratch(1, "4MiB") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def holders(cluster):
    """Each kind of reference, with a function that makes the copy that its error recommends."""
    array = mcomp.put("array", np.array(VALUES))
    mcomp.xarray.put("dataset", xr.Dataset({"v": (("y", "x"), VALUES)}))
    chunked = zarr.create_array(mcomp.zarr.Store("zarr"), shape=(2, 2), dtype="i8")
    chunked[...] = VALUES
    memory, items = SharedMemory(create=True, size=2), ShareableList([1, 2])
    rows = mcomp.ragged.put("rows", list(np.array(VALUES)))
    saved = mcomp.snapshot(temporary=True)
    dataset = functools.partial(xr.open_dataset, "dataset", engine="mcomp")
    yield {
        "array": (array, lambda a: a[...]),
        "shard": (array.shards[0], lambda shard: shard.array[...]),
        "Dask array": (array.to_dask(), lambda lazy: lazy.compute()),
        "DataArray": (array.to_xarray(), lambda lazy: lazy.compute()),
        "dataset": (dataset(), lambda lazy: lazy.compute()),
        "chunked dataset": (dataset(chunks={}), lambda lazy: lazy.compute()),
        "ragged table": (rows, lambda table: table[:]),
        "cache": (mcomp.cache.CachedDataset(VALUES, "cache"), lambda cache: cache.dataset),
        "zarr array": (chunked, lambda z: z[...]),
        "shared memory": (memory, lambda memory: bytes(memory.buf)),
        "shared list": (items, list),
        "snapshot": (saved, lambda saved: saved.get("array")),
        "saved array": (saved["array"], lambda a: a[...]),
        "saved Dask array": (saved["array"].to_dask(), lambda lazy: lazy.compute()),
    }
    for each in memory, items.shm:
        each.close()
        each.unlink()


@pytest.fixture
def array(name):
    return mcomp.put(name, np.array(VALUES))


def to_open_file(dump):
    def write(value, path):
        with open(path, "wb") as file:
            dump(value, file)

    return write


def to_shelf(value, path):
    with shelve.open(path) as shelf:
        shelf["key"] = value


def in_thread(value, file):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(pickle.dump, value, file).result()


class Packed:
    """Pickles its value on its own."""

    def __init__(self, value):
        self.value = value

    def __getstate__(self):
        return pickle.dumps(self.value)


SAVERS = {
    "joblib": joblib.dump,
    "np.save": to_open_file(lambda value, file: np.save(file, value)),
    "np.savez": to_open_file(lambda value, file: np.savez(file, model=value)),
    "ndarray.dump": lambda value, path: np.array(value).dump(path),
    "pandas": pd.to_pickle,
}

# These can write to a pipe too.
DUMPERS = {
    "pickle": to_open_file(pickle.dump),
    "alias": to_open_file(lambda value, file: save(value, file, protocol=2)),
    "parameter": to_open_file(lambda value, file, saver=pickle.dump: saver(value, file)),
    "thread": to_open_file(in_thread),
    "asyncio": to_open_file(lambda *both: asyncio.run(asyncio.to_thread(pickle.dump, *both))),
    "nested": to_open_file(lambda value, file: pickle.dump(Packed(value), file)),
    "cloudpickle": to_open_file(cloudpickle.dump),
    "shelve": to_shelf,
}


@pytest.mark.parametrize("saver", SAVERS | DUMPERS)
def test_a_reference_is_refused_and_the_recommended_copy_is_saved(holders, saver, tmp_path):
    write = (SAVERS | DUMPERS)[saver]
    for kind, (holder, copy) in holders.items():
        with pytest.raises(TypeError, match=REFUSAL):
            write({"model": holder}, tmp_path / "refused")
        write({"model": copy(holder)}, tmp_path / "saved")
        assert b"mcomp." not in pickle.dumps(copy(holder)), kind


def test_each_reference_can_be_sent(holders):
    for kind, (holder, copy) in holders.items():
        for dumps in pickle.dumps, cloudpickle.dumps:
            received = pickle.loads(dumps(holder))
            assert repr(copy(received)) == repr(copy(holder)), kind


@pytest.mark.parametrize("dumper", DUMPERS)
def test_a_mapped_view_is_not_copied_to_what_might_be_a_pipe(array, dumper, tmp_path):
    view = array.mapped()
    for each in view, view[1:], xr.DataArray(view), UnmappedView(_place(view)):
        with pytest.raises(TypeError, match=rf"{REFUSAL}.*copy\(\).*pickle\.dumps"):
            DUMPERS[dumper]({"weights": each}, tmp_path / "refused")
    DUMPERS[dumper](view.copy(), tmp_path / "saved")


@pytest.mark.parametrize("saver", SAVERS)
def test_a_saver_copies_a_mapped_view(array, saver, tmp_path):
    SAVERS[saver]({"weights": array.mapped()}, tmp_path / "saved")
    assert b"mcomp" not in (tmp_path / "saved").read_bytes()


SPELLINGS = """
import io, mcomp, pickle, pickle as pkl, sys
from pickle import dump

def local_module(a, f):
    import pickle as local
    _ = f; local.dump(a, f)

def local_function(a, f):
    from pickle import dump
    dump(a if f else None, f)

def closure(a, f):
    import pickle as local
    (lambda: [local.dump(each, f) for each in [a]])()

def several_lines(a, f):
    (pickle
        .dump(
            {"a": a},
            file=f,
        ))

a, f = mcomp.attach(sys.argv[1]), io.BytesIO()
for line in "pkl.dump(a, f)", "dump(a, f)", *(f"{name}(a, f)" for name in sys.argv[2:]):
    code = compile(line, "line", "exec")
    # Python specializes the instructions that it runs often.
    for _ in range(100):
        try:
            exec(code)
        except TypeError as error:
            assert "only a reference" in str(error)
        else:
            sys.exit(f"{line} has saved")
    assert pickle.loads(pickle.dumps(a)).name == a.name
"""


@pytest.mark.parametrize("flags", [[], ["-X", "no_debug_ranges"]], ids=["default", "no columns"])
def test_pickle_dump_is_recognized_however_it_is_spelled(array, flags):
    functions = "local_module", "local_function", "closure", "several_lines"
    run(sys.executable, *flags, "-c", SPELLINGS, array.name, *functions, timeout=TIMEOUT)


def test_a_send_keeps_none_of_its_callers_variables_alive(array):
    dumps, large = pickle.dumps, np.ones(3)
    is_alive = weakref.ref(large)
    dumps(array)
    del large
    assert is_alive() is None


def add_one(array, view):
    array.add_at((0, 0), 1)
    view[1, 1] += 1


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_new_process_gets_references(array, method):
    context = multiprocessing.get_context(method)
    process = context.Process(target=add_one, args=(array, array.mapped()))
    process.start()
    process.join(TIMEOUT)
    assert array[...].tolist() == [[2, 2], [3, 5]]


def test_joblibs_cache_keeps_references(array, holders, tmp_path):
    results = [array, array.mapped(), np.array([array.mapped(), None], object)]
    calls = []

    @joblib.Memory(tmp_path, verbose=0).cache
    def load(_store):
        calls.append(1)
        return results

    store = holders["zarr array"][0].store
    with pytest.warns(RuntimeWarning, match="only a reference"):
        load(store)
    cached, view, (inner, _) = load(store)
    assert len(calls) == 1
    array[0, 0] = 9
    assert cached[0, 0] == view[0, 0] == inner[0, 0] == 9
