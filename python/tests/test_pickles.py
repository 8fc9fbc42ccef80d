"""An unpickled handle needs nothing until its first use, and then connects or raises."""

import copy
import os
import pickle
import shutil
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import joblib
import mcomp
import mcomp.zarr
import numpy as np
import pytest
import xarray as xr
from support import TIMEOUT, command, run, stop_pid

DATA = np.arange(6 * 1024).reshape(6, 1024)


@pytest.fixture
def array(name):
    return mcomp.put(name, DATA, split=True)


def copy_by_pickle(value):
    return pickle.loads(pickle.dumps(value))


WITHOUT_ACCESS = """
import pickle, sys, mcomp, mcomp.zarr
from dask.base import tokenize
from dask.sizeof import sizeof

# Any attempt to open a cluster or a snapshot now raises AttributeError.
del mcomp._core.Cluster, mcomp._core.Dataset
handles = pickle.loads(bytes.fromhex(sys.argv[1]))
for handle in handles.values():
    assert repr(handle) and sizeof(handle) and tokenize(handle, ensure_deterministic=True)
for array in handles["array"], handles["saved array"]:
    assert (array.shape, array.dtype, array.nbytes, len(array)) == ((6, 1024), "i8", 49152, 6)
    assert array.name in repr(array) and array.name in array._repr_html_()
assert handles["shard"].array.shape == handles["view"].shape == (2, 1024)
assert handles["cluster"].name in repr(handles["cluster"])
print(pickle.dumps(handles).hex())
"""


def test_a_process_without_access_passes_handles_on(array, name):
    with mcomp.connect() as cluster:
        saved = cluster.snapshot(temporary=True)
        handles = {
            "array": array,
            "shard": array.shards[1],
            "view": array.mapped()[::3],
            "cluster": cluster,
            "snapshot": saved,
            "saved array": saved[name],
            "store": mcomp.zarr.Store(name),
        }
        output = run(sys.executable, "-c", WITHOUT_ACCESS, pickle.dumps(handles).hex())
    back = pickle.loads(bytes.fromhex(output))
    for whole in back["array"], back["cluster"].attach(name), back["snapshot"][name]:
        assert np.array_equal(whole[...], DATA)
    assert np.array_equal(back["saved array"][1], DATA[1])
    assert np.array_equal(back["shard"].array[...], DATA[2:4])
    assert np.shares_memory(back["view"], handles["view"])
    assert back["store"].get_sync("missing") is None


def test_a_failed_connection_is_retried_at_the_next_use(tmp_path):
    with mcomp.scratch(1, "1MiB") as inner:
        mcomp.put("array", DATA)
        config = shutil.copy(inner.config, tmp_path / "mcomp.cfg")
        for other in os.scandir(os.path.dirname(inner.config)):
            if other.name == "mcomp.secret":
                shutil.copy(other, tmp_path)
        cluster = mcomp.connect(config)
        file = shutil.copy(cluster.snapshot(temporary=True).path, tmp_path / "copy.mcs")
        saved = cluster.open_snapshot(file)
        pickled = pickle.dumps([cluster.attach("array"), cluster, saved["array"], saved])
        del saved
        # Hide the files, and change the default cluster so that it is no fallback.
        with mcomp.scratch(1, "1MiB"):
            hidden = tmp_path.rename(f"{tmp_path}-hidden")
            array, cluster, saved_array, saved = pickle.loads(pickled)
            uses = [array.read, lambda: cluster.get("array")]
            uses += [saved_array.read, lambda: saved.get("array")]
            for use in uses:
                with pytest.raises(
                    mcomp.Error, match=r"belongs to cluster|has ended|at the same path"
                ):
                    use()
            hidden.rename(tmp_path)
            for use in uses:
                assert np.array_equal(use(), DATA)


def test_threads_can_share_the_first_use(array):
    start = threading.Barrier(8)
    handles = [copy_by_pickle(array.shards[1].array) for _ in range(20)]

    def use_all(thread):
        for handle in handles:
            start.wait(TIMEOUT)
            if thread % 2:
                assert copy_by_pickle(handle).shape == handle.shape == (2, 1024)
            handle.fetch_add((0, 0), 1)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(use_all, range(8)))
    assert array[2, 0] == DATA[2, 0] + 8 * 20


def test_an_unconnected_handle_never_reaches_the_next_owner_of_its_memory():
    with mcomp.scratch(1, "64KiB"):
        old = mcomp.put("array", DATA)
        handle = copy_by_pickle(old)
        mcomp.remove("array")
        new = mcomp.put("array", DATA)
        assert new._storage.allocation.addr == old._storage.allocation.addr
        for use in (
            handle.read,
            handle.mapped,
            lambda: handle.fetch_add((0, 0), 1),
            lambda: handle.shards,
        ):
            with pytest.raises(FileNotFoundError, match="removed, replaced or restored"):
                use()
        assert np.array_equal(new[...], DATA)


def test_later_tasks_need_no_lookup():
    with mcomp.scratch(3, "64KiB") as cluster:
        pickled = pickle.dumps(mcomp.put("array", DATA, split=True))
        assert np.array_equal(pickle.loads(pickled)[...], DATA)
        # Without a majority of the servers, a lookup would fail.
        others = [status["pid"] for status in cluster.status()[1:]]
        try:
            for pid in others:
                stop_pid(pid)
            pickle.loads(pickled)[0, 0] = 7
            assert pickle.loads(pickled)[0, 0] == 7
        finally:
            for pid in others:
                os.kill(pid, signal.SIGCONT)


def test_later_tasks_notice_that_their_array_has_ended():
    def used_pickle():
        pickled = pickle.dumps(mcomp.put("array", DATA, replace=True))
        assert np.array_equal(pickle.loads(pickled)[...], DATA)
        return pickled

    def check_fails(pickled, error=FileNotFoundError):
        for use in (mcomp.Array.read, mcomp.Array.mapped, lambda array: array.add_at(0, 1)):
            with pytest.raises(error):
                use(pickle.loads(pickled))

    with mcomp.scratch(1, "256KiB") as cluster:
        removed = used_pickle()
        pickle.loads(removed).mapped()
        # Another process removes it, so that ours can only learn that from the server.
        run(sys.executable, "-c", "import mcomp; mcomp.remove('array')")
        replaced = used_pickle()
        restored = used_pickle()
        check_fails(removed)
        check_fails(replaced)
        command("restore", mcomp.snapshot(temporary=True).path)
        check_fails(restored, mcomp.Error)
        cluster.reconnect()
        check_fails(restored)


def test_a_view_that_cannot_be_mapped_raises_at_each_use(array, name):
    pickled = pickle.dumps(array.mapped()[1:3])
    mcomp.remove(name)
    view = pickle.loads(pickled)
    assert (view.shape, view.dtype, copy_by_pickle(view).shape) == ((2, 1024), "i8", (2, 1024))
    assert not hasattr(view, "dask")
    uses = [
        np.asarray, np.sum, np.sin, np.from_dlpack, list, bool, copy.copy, copy.deepcopy,
        lambda v: v[0], lambda v: v.__setitem__(0, 1), lambda v: v.sum(), lambda v: v == 0,
        lambda v: 1 + v, lambda v: DATA[:2] * v, lambda v: np.copyto(v, 1),
        lambda v: np.add(1, 1, out=v), lambda v: np.array([v]),
    ]  # fmt: skip
    for use in uses:
        with pytest.raises(FileNotFoundError, match="not mapped"):
            use(view)


def test_an_outage_delays_only_one_view_and_placeholders_map_later(array, monkeypatch):
    attempts = []

    def time_out(*_):
        attempts.append(1)
        raise mcomp._errors.make("timeout", "no reply")

    pickled = pickle.dumps(array.mapped()[1])
    monkeypatch.setattr(mcomp._array._mapped_array, "_outage_ends", {})
    with monkeypatch.context() as outage:
        outage.setattr(mcomp.Array, "mapped", time_out)
        views = [pickle.loads(pickled) for _ in range(8)]
        assert len(attempts) == 1
        with pytest.raises(TimeoutError, match="not mapped: no reply"):
            views[0].sum()

    view = views[0]
    assert not isinstance(view, np.ndarray)
    assert np.array_equal(np.concatenate([view, 1 + view]), [*DATA[1], *DATA[1] + 1])
    assert (view.sum(), bytes(view)) == (DATA[1].sum(), DATA[1].tobytes())
    assert isinstance(pickle.loads(pickled), np.ndarray)
    with pytest.raises(AttributeError):
        view.flat = 0

    np.copyto(views[1], 1)
    np.add(views[2], 1, out=views[2])
    views[3] *= 2
    np.asarray(views[4])[:] += 1
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(views[5].__setitem__, range(8), [0] * 8))
    mcomp.sync(view)
    assert array[1].tolist() == [0] * 8 + [5] * 1016


def test_an_outage_is_remembered_whichever_addresses_the_senders_know(array, monkeypatch):
    attempts = []

    def time_out(*_):
        attempts.append(1)
        raise mcomp._errors.make("timeout", "no reply")

    view = array.mapped()
    identity = mcomp._pickles.identity_of(array._storage.handle)
    monkeypatch.setattr(mcomp._array._mapped_array, "_outage_ends", {})
    monkeypatch.setattr(mcomp.Array, "mapped", time_out)
    for sent in (identity, (*identity, "127.0.0.1:1")):
        monkeypatch.setattr(mcomp._pickles, "identity_of", lambda _, sent=sent: sent)
        pickle.loads(pickle.dumps(view))
    assert len(attempts) == 1


@pytest.fixture
def placeholder(array, monkeypatch):
    """Returns a function that unpickles row 1 of `array` while that cannot be mapped."""
    pickled = pickle.dumps(array.mapped()[1])

    def refuse(*_):
        raise mcomp._errors.make("map", "out of address space")

    def load():
        with monkeypatch.context() as failure:
            failure.setattr(mcomp.Array, "mapped", refuse)
            view = pickle.loads(pickled)
        assert not isinstance(view, np.ndarray)
        return view

    return load


def test_the_failure_of_one_mapping_is_not_an_outage(array, placeholder):
    placeholder()
    assert isinstance(copy_by_pickle(array.mapped()), np.ndarray)


def test_a_placeholder_prints_and_pickles_like_its_view(placeholder):
    assert str(placeholder()) == f"{placeholder()}" == str(DATA[1])
    view = placeholder()
    view.flags.writeable = False
    assert not copy_by_pickle(view).flags.writeable


def test_a_placeholder_is_an_index_but_is_not_mistaken_for_bytes(array, placeholder):
    array[1] = 2
    with pytest.raises(BufferError, match="neither a buffer"):
        bytearray(placeholder())
    assert np.arange(3)[placeholder()].tolist() == [2] * 1024
    assert np.array_equal(array[0, placeholder()], [DATA[0, 2]] * 1024)


def test_our_functions_accept_a_placeholder(array, name, placeholder):
    mcomp.sync(placeholder())
    with mcomp.pin(placeholder()):
        pass
    other = f"{name}.copy"
    assert np.array_equal(mcomp.put(other, placeholder())[...], DATA[1])
    mcomp.raw.write((name, 0), placeholder())
    assert np.array_equal(array[0], DATA[1])
    mcomp.raw.fill(other)
    with mcomp.batch() as batch:
        batch.raw.write(other, placeholder())
    assert np.array_equal(mcomp.get(other), DATA[1])

    # The set forces a pickle, which must hold the elements rather than a reference.
    for extra in None, {1}:
        mcomp.put(other, [placeholder(), extra], replace=True, allow_pickle=extra is not None)
        array[1] = 0
        assert np.array_equal(mcomp.get(other, allow_pickle=True)[0], DATA[1])
        array.read(0, out=placeholder())
    mcomp.remove(other)
    array[0] = 7
    mcomp.raw.read_into(name, placeholder())
    assert (placeholder() == 7).all()


def test_unpickled_clusters_share_the_client_that_they_close(name):
    with mcomp.connect() as cluster:
        copy_by_pickle(cluster).create(name, 3, lifetime="process")
        copy_by_pickle(cluster).close()
    assert mcomp.ls(name) == []
    mcomp._cluster._unpickle(("missing", "/missing/mcomp.cfg")).close()


def test_an_array_says_that_its_scratch_cluster_has_ended():
    with mcomp.scratch(1, "1MiB"):
        pickled = pickle.dumps(mcomp.create("array", 1))
    with pytest.raises(ValueError, match=r"^cluster 'scratch-.*' has ended") as raised:
        pickle.loads(pickled).read()
    assert "another user" not in str(raised.value.__cause__)


def test_a_loaded_model_says_how_to_find_its_resumed_table(tmp_path):
    path = tmp_path / "model.pkl"
    with mcomp.scratch(resume=tmp_path / "saved"):
        model = {"table": mcomp.put("table", DATA)}
        path.write_bytes(pickle.dumps(model))
    with mcomp.scratch(resume=tmp_path / "saved"):
        table = joblib.load(path)["table"]
        with pytest.raises(ValueError, match=r"resumed .* mcomp\.attach\(a\.name\)"):
            table[0]
        assert np.array_equal(mcomp.attach(table.name)[...], DATA)


def test_a_dumped_mapping_keeps_its_values(array, tmp_path):
    view = array.mapped()
    state = {"view": view, "xarray": xr.DataArray(view)}
    joblib.dump(state, tmp_path / "state.pkl")
    np.save(tmp_path / "state.npy", state)
    reference = pickle.dumps(view)
    array[...] = -1
    assert (pickle.loads(reference) == -1).all()
    for path, load in [
        (tmp_path / "state.pkl", joblib.load),
        (tmp_path / "state.npy", lambda path: np.load(path, allow_pickle=True).item()),
    ]:
        assert b"mcomp" not in path.read_bytes()
        assert all(np.array_equal(value, DATA) for value in load(path).values())
    with pytest.warns(RuntimeWarning, match="only a reference"):
        joblib.Memory(tmp_path, verbose=0).cache(lambda: view)()
