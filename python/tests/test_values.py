"""Named values and zarr keys act like an object store: a reader gets one version or an error."""

import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import dask.array
import joblib
import mcomp
import numpy as np
import pytest
import zarr
from mcomp import _named_bytes
from mcomp.shared_memory import ShareableList, SharedMemory
from mcomp.zarr import Store
from support import command, run, wait_until
from zarr.abc.store import RangeByteRequest
from zarr.core import codec_pipeline
from zarr.core.buffer import cpu, default_buffer_prototype
from zarr.core.sync import sync


@pytest.fixture(scope="module")
def own_cluster():
    with mcomp.scratch(1, "8MiB") as cluster:
        yield cluster


@pytest.fixture
def core(own_cluster):
    """The native client of an empty cluster."""
    yield own_cluster._core
    for name in mcomp.ls():
        mcomp.remove(name)


def replace(name, data):
    _named_bytes.store(mcomp._default._core, name, data, len(data), replace=True)


def in_threads(count, function):
    start = threading.Barrier(count)

    def after_start(number):
        start.wait()
        return function(number)

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(after_start, range(count)))


def after_first_read(monkeypatch, action):
    """Runs `action` between the first read of a version and the next one."""
    read = _named_bytes.Version.read

    def interrupted(version, part):
        monkeypatch.setattr(_named_bytes.Version, "read", read)
        data = read(version, part)
        action()
        return data

    monkeypatch.setattr(_named_bytes.Version, "read", interrupted)


def test_the_ranges_of_one_call_have_one_version(core, monkeypatch):
    replace("z/key", b"old")
    after_first_read(monkeypatch, lambda: replace("z/key", b"new"))
    ranges = [("key", RangeByteRequest(start, start + 1)) for start in (0, 2)]
    parts = sync(Store("z").get_partial_values(default_buffer_prototype(), ranges))
    assert [part.to_bytes() for part in parts] == [b"n", b"w"]


@pytest.mark.parametrize(
    "pipeline",
    [
        name
        for name in ("BatchedCodecPipeline", "FusedCodecPipeline")
        if hasattr(codec_pipeline, name)
    ],
)
@pytest.mark.parametrize("location", ["start", "end"])
def test_a_shard_is_not_read_with_an_old_index(core, monkeypatch, location, pipeline):
    monkeypatch.setattr(mcomp.zarr, "_contended_until", {})
    shards = {"shape": (8,), "index_location": location}
    with zarr.config.set({"codec_pipeline.path": f"{codec_pipeline.__name__}.{pipeline}"}):
        array = zarr.create_array(
            Store("z"), shape=(8,), chunks=(2,), shards=shards, dtype="u1", compressors=None
        )
    array[:2] = 1
    other = mcomp.get("z/c/0")
    array[:] = [0, 0, 2, 2, 0, 0, 0, 0]
    after_first_read(monkeypatch, lambda: replace("z/c/0", other))
    with pytest.raises(FileNotFoundError, match="replaced"):
        array[2:4]
    assert array[:4].tolist() == [1, 1, 0, 0]


def test_readers_by_name_get_no_error_beside_writers(core):
    def work(number):
        for _ in range(15):
            if number % 2:
                replace("file", bytes([number]) * 50_000)
            else:
                assert len(set(mcomp.get("file"))) == 1

    replace("file", b"0")
    in_threads(8, work)


def test_deletes_get_no_error_beside_writers(core):
    store, value = Store("z"), cpu.Buffer.from_bytes(b"value")
    in_threads(
        8,
        lambda number: [
            store.set_sync("k", value) if number % 2 else store.delete_sync("k") for _ in range(20)
        ],
    )


def test_caches_notice_new_values_of_a_zarr_array(core):
    seen = []
    for value in (1, 2):
        array = zarr.create_array(Store("z"), name="a", shape=(2,), dtype="i4", overwrite=True)
        seen.append(joblib.hash(array))
        array[:] = value
        seen.append(joblib.hash(array))
        assert joblib.hash(array) == seen[-1]
        for _ in range(2):
            seen += [dask.array.from_zarr(array).name, dask.base.tokenize(array.store)]
    assert len(set(seen)) == len(seen)
    assert dask.array.from_zarr(zarr.ones(2)).sum().compute() == 2


def test_a_debugger_can_look_at_a_list_whose_memory_has_ended():
    code = """
import mcomp, mcomp.shared_memory
with mcomp.scratch(1, "1MiB"):
    items = mcomp.shared_memory.ShareableList([7])
    assert "[7]" in repr(items)
    items.shm.unlink()
    print(repr(items), len(items))
"""
    assert "<not_found>" in run(sys.executable, "-c", code)


def test_pickles_keep_their_cluster(core):
    replace("z/key", b"here")
    pickles = [pickle.dumps(each) for each in (Store("z"), ShareableList([7], name="list"))]
    with mcomp.scratch(1, "1MiB"):
        replace("z/key", b"else")
        store, items = map(pickle.loads, pickles)
        assert store.get_sync("key").to_bytes() == b"here"
        assert list(items) == [7]
        items.shm.close()


class Failing:
    """A client that raises in one of its calls, before or after the call has had its effect."""

    def __init__(self, core, call, error, is_done):
        self._core, self._call, self._error, self._is_done = core, call, error, is_done

    def __getattr__(self, call):
        def fail(*arguments):
            if self._is_done:
                getattr(self._core, call)(*arguments)
            raise self._error

        return fail if call == self._call else getattr(self._core, call)


@pytest.mark.parametrize("error", [KeyboardInterrupt, mcomp.errors.UnknownOutcomeError])
@pytest.mark.parametrize(
    ("call", "is_done"), [("allocate", True), ("open", True), ("publish", False), ("publish", True)]
)
def test_a_failed_store_leaves_one_version(core, error, call, is_done):
    replace("file", b"old")
    with pytest.raises(error):
        _named_bytes.store(Failing(core, call, error, is_done), "file", b"new", 3, (), True)
    assert mcomp.get("file") == (b"new" if (call, is_done) == ("publish", True) else b"old")
    wait_until(lambda: command("--json", "ls").count('"addr"') == 1)


def test_shared_memory_that_cannot_be_mapped_leaves_no_name(core, monkeypatch):
    monkeypatch.setattr(
        mcomp._default._client, "opened", Failing(core, "open", mcomp.errors.MapError, False)
    )
    with pytest.raises(mcomp.errors.MapError):
        SharedMemory(create=True, size=10)
    assert mcomp.ls() == []


def test_a_dead_server_is_no_missing_key():
    with mcomp.scratch(1, "1MiB") as cluster:
        store = Store("z", cluster=mcomp.connect(cluster.config, timeout=0.2))
        command("kill", "0")
        for call in (store.exists, store.get):
            with pytest.raises((ConnectionError, TimeoutError)):
                sync(call("key"))


@pytest.mark.parametrize(
    "scalar",
    [np.float64(1.5), np.int8(3), np.True_, np.str_("text"), np.datetime64("2024-12-01")],
    ids=repr,
)
def test_a_numpy_scalar_comes_back_as_a_scalar(name, scalar):
    """From NumPy 2.6 on, a scalar has `__dlpack__`, like the arrays of other packages."""
    assert mcomp.put(name, scalar) is None
    found = mcomp.get(name)
    assert type(found) is type(scalar)
    assert found == scalar
