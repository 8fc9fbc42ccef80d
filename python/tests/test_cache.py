"""`mcomp.cache`: a reader gets a whole sample or a miss, whatever the other workers do."""

import collections
import contextlib
import functools
import multiprocessing
import os
import pickle
import random
import signal
import struct
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction

import mcomp
import numpy as np
import pandas as pd
import pytest
from distributed import Client
from mcomp._named_bytes import Drafts
from mcomp.cache import CachedDataset, _room
from mcomp.cache._pieces import Pieces
from mcomp.cache._store import Store
from support import TIMEOUT, kill_pid, memory_cgroup, program, stop_pid, wait_until

MIB = 1 << 20
FORK = multiprocessing.get_context("fork")

# Such a cache computes only its misses. test_cache_checks.py covers the hits that others compute.
unchecked = functools.partial(CachedDataset, check=False)

pytestmark = pytest.mark.filterwarnings("error", "ignore:.*use of fork")


class Samples:
    """Samples of different lengths, around `nbytes`. It records the indices that it computes."""

    def __init__(self, length, nbytes=1000):
        self.length = length
        self.nbytes = nbytes
        self.computed = []

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.computed.append(index)
        return self.expected(index)

    def expected(self, index):
        return {"values": np.full(self.nbytes // 4 + index % 7, index, "i4"), "label": index}


def read(cached, ids=None):
    """Checks some samples or all, and returns the indices of the misses."""
    ids = list(range(len(cached))) if ids is None else ids
    cached.dataset.computed = []
    for first in range(0, len(ids), 16):
        batch = ids[first : first + 16]
        for index, sample in zip(batch, cached.__getitems__(batch), strict=True):
            assert sample["label"] == index
            assert np.array_equal(sample["values"], cached.dataset.expected(index)["values"])
    return cached.dataset.computed


def reserved_bytes(name):
    return struct.unpack("<Q", mcomp.raw.read((name, 0), 8))[0]


def piece_sizes(name):
    pieces = sorted(mcomp.ls(f"{name}/"), key=lambda piece: int(piece.rpartition("/")[2]))
    return [mcomp.attach(piece).size for piece in pieces]


def test_a_hit_has_the_types_of_its_miss(name):
    samples = [
        None,
        np.float32(0.5),
        (b"", [1, 2**70], "é"),
        collections.OrderedDict(a=np.zeros((0, 3)), b=np.ones((2, 3), order="F")),
        np.zeros(2, [("x", "f8")]),
    ]
    cached = CachedDataset(samples, name)
    list(cached)
    cached.dataset = None
    assert repr(list(cached)) == repr(samples)
    assert cached[3]["b"].flags.f_contiguous
    cached[4].dtype.names = ["renamed"]
    assert cached[4].dtype.names == ("x",)


def test_a_frame_is_a_sample_too(name):
    frame = pd.DataFrame({"x": [1.0, 2.0], "word": ["a", "b"]})
    cached = CachedDataset([frame], name)
    cached[0]
    hit = cached[0]
    hit.iloc[0, 0] = 7
    pd.testing.assert_frame_equal(cached[0], frame)


def test_a_transform_can_change_its_sample_in_place(name):
    def augment(sample):
        sample["values"] += 1
        return sample["values"][0]

    cached = unchecked(Samples(9), name, transform=augment)
    assert cached.dataset.computed == []
    for _ in range(3):
        assert cached.__getitems__([3, -1, np.int64(3)]) == [4, 9, 4]
    assert cached.dataset.computed == [3, 8, 3]
    assert cached.__getitems__([]) == []
    assert {"dataset", "transform"} <= vars(cached).keys()
    assert not hasattr(cached, "nbytes")
    assert repr(cached).endswith(f": 2 of 9 samples, {reserved_bytes(name) / 1024:.4g} KiB>")


@pytest.mark.parametrize("extra", [None, Fraction(1, 2)])
def test_a_miss_is_a_private_and_writable_copy_too(name, extra):
    buffer = np.zeros(3)
    read_only = np.broadcast_to(buffer, 3)

    class Reusing(Samples):
        def __getitem__(self, index):
            buffer[:] = index
            return read_only, extra

    def augment(sample):
        sample[0][0] += 10
        return sample[0][0]

    cached = CachedDataset(Reusing(4), name, transform=augment, allow_pickle=True)
    for _ in range(2):
        assert cached.__getitems__([0, 1, 1, 3]) == [10, 11, 11, 13]
    assert buffer[0] == 3


def test_a_pickled_sample_has_writable_arrays_in_their_own_order(name):
    arrays = [np.ones((2, 3), order="F"), np.ones((2, 4))[:, ::2], np.array([None, 1])]
    for array in arrays:
        array.flags.writeable = False
    cached = CachedDataset([(Fraction(1, 2), arrays, arrays[0])], name, allow_pickle=True)
    for _ in range(2):
        _, found, again = cached[0]
        assert repr(found) == repr(arrays)
        assert all(array.flags.writeable for array in found)
        assert found[0].flags.f_contiguous
        assert again is found[0]


def test_a_subclass_gives_indexing_and_batches_the_same_samples_or_is_refused(name):
    class OnlyItem(CachedDataset):
        def __getitem__(self, index):
            return -super().__getitem__(index)

    class OnlyBatch(CachedDataset):
        def __getitems__(self, indices):
            return [-sample for sample in super().__getitems__(indices)]

    class BatchFromItems(OnlyItem):
        def __getitems__(self, indices):
            return [self[index] for index in indices]

    class Both(OnlyBatch, OnlyItem):
        pass

    class ItemAfterBatch(OnlyItem, OnlyBatch):
        pass

    for kind in OnlyItem, ItemAfterBatch:
        with pytest.raises(TypeError, match=r"OnlyItem overrides __getitem__.* transform="):
            kind([1, 2], name)
    assert mcomp.ls(name) == []
    for kind in OnlyBatch, BatchFromItems, Both:
        cached = kind([1, 2], name)
        assert [cached[0], cached[1]] == cached.__getitems__([0, 1]) == [-1, -2]


@pytest.mark.parametrize("sample", [np.ones(3), (range(3), np.ones(3)), pd.Series([1.0])])
def test_the_first_sample_imports_none_of_our_modules(name, sample):
    """A worker that another thread forks during such an import would hang on the module's lock."""
    code = """
import pickle
cached = pickle.loads(bytes.fromhex(sys.argv[1]))
before = set(sys.modules)
cached[0], cached[0]
print([module for module in sys.modules.keys() - before if module.startswith("mcomp")])
"""
    pickled = pickle.dumps(CachedDataset([sample], name, allow_pickle=True))
    with program(code, pickled.hex()) as job:
        assert job.communicate(timeout=TIMEOUT)[0] == "[]\n"


def test_misses_use_the_datasets_own_batches(name):
    class Batched(Samples):
        def __getitems__(self, indices):
            self.computed.append(indices)
            return [self.expected(index) for index in indices]

    cached = unchecked(Batched(9), name)
    assert read(cached, [1, 5]) == [[1, 5]]
    assert read(cached, [7, 5, 2]) == [[7, 2]]
    assert read(cached, [1, 2]) == []
    cached.dataset.__getitems__ = lambda _: {"values": [], "label": []}
    with pytest.raises(TypeError, match="returned a dict of length 2"):
        cached.__getitems__([0, 8])


def test_an_empty_dataset_has_an_empty_cache(name):
    assert list(CachedDataset([], name)) == []


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_workers_share_the_cache(name, method):
    cached = unchecked(Samples(200), name)
    read(cached, [0])
    batches = [(cached, list(range(first, 200, 4))) for first in range(4)]
    with multiprocessing.get_context(method).Pool(2) as pool:
        assert sum(map(len, pool.starmap(read, batches))) == 199
    assert read(cached) == []


def test_pieces_grow_by_an_eighth_and_samples_span_them(name):
    cached = unchecked(Samples(400, 300_000), name)
    read(cached)
    assert read(pickle.loads(pickle.dumps(cached))) == []
    sizes = piece_sizes(name)
    assert sizes[:9] == [8 * MIB] * 9
    assert sizes[9] == 9 * MIB
    assert sum(sizes) < 1.2 * 400 * 300_000
    assert {shard.server for shard in mcomp.attach(mcomp.ls(f"{name}/")[0]).shards} == {0, 1, 2}


@pytest.mark.parametrize(("threads", "replicas"), [(200, 1), (8, 3)])
def test_programs_that_read_in_the_same_order_store_each_sample_once(threads, replicas):
    together = threading.Barrier(threads, timeout=TIMEOUT)

    class InStep(Samples):
        def __getitems__(self, indices):
            together.wait()
            return [self[index] for index in indices]

    def work(_):
        cached = unchecked(InStep(16, 600_000 // threads), "samples")
        read(cached)

    with mcomp.scratch(3, "16MiB", replicas=replicas), ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, range(threads)))
        cached = unchecked(Samples(16, 600_000 // threads), "samples")
        assert read(cached) == []
        assert cached._store.count() == (16, reserved_bytes("samples"))


@pytest.mark.parametrize(("threads", "replicas"), [(200, 1), (32, 3)])
def test_threads_fill_one_cache_without_errors(threads, replicas):
    def work(first):
        return cached.__getitems__(range(first, 800, threads))

    with mcomp.scratch(3, "32MiB", replicas=replicas), ThreadPoolExecutor(threads) as pool:
        cached = unchecked(Samples(800, 20_000), "samples")
        list(pool.map(work, range(threads)))
        assert read(cached) == []
        assert len(piece_sizes("samples")) == 2


def halt_before(owner, method, how, cached):
    """Sends a signal to this forked worker when it is about to call a method."""
    original = getattr(owner, method)

    def halt(*arguments):
        setattr(owner, method, original)
        os.kill(os.getpid(), how)
        return original(*arguments)

    setattr(owner, method, halt)
    read(cached)


@contextlib.contextmanager
def halted_worker(owner, method, how, cached):
    worker = FORK.Process(target=halt_before, args=(owner, method, how, cached))
    worker.start()
    try:
        os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
        yield worker
    finally:
        worker.kill()
        worker.join()


@pytest.mark.parametrize(
    ("owner", "method"), [(Store, "_reserve"), (Drafts, "publish"), (Pieces, "write")]
)
def test_a_later_miss_stores_the_samples_of_a_killed_worker(name, owner, method):
    cached = unchecked(Samples(16), name)
    with halted_worker(owner, method, signal.SIGKILL, cached):
        assert len(read(cached)) == 16
    assert read(cached) == []
    assert len(piece_sizes(name)) == 1


def test_a_stopped_worker_that_stores_late_does_no_harm(name):
    cached = unchecked(Samples(32), name)
    with halted_worker(Pieces, "write", signal.SIGSTOP, cached) as worker:
        assert len(read(cached)) == 32
        os.kill(worker.pid, signal.SIGCONT)
        worker.join(TIMEOUT)
        assert worker.exitcode == 0
    assert read(cached) == []


@pytest.mark.parametrize("recursive", [False, True])
@pytest.mark.parametrize(("owner", "method"), [(Drafts, "publish"), (Pieces, "write")])
def test_a_worker_of_a_removed_cache_leaves_nothing(name, recursive, owner, method, capfd):
    cached = unchecked(Samples(16), name)
    with halted_worker(owner, method, signal.SIGSTOP, cached) as worker:
        mcomp.remove(name, recursive=recursive)
        successor = unchecked(Samples(16, 8), name)
        os.kill(worker.pid, signal.SIGCONT)
        worker.join(TIMEOUT)
    assert "has been removed" in capfd.readouterr().err
    assert mcomp.ls(name) == [name]
    assert len(read(successor)) == 16
    for old in cached, pickle.loads(pickle.dumps(cached)):
        with pytest.raises(FileNotFoundError, match="has been removed"):
            old[0]
        assert "has been removed" in repr(old)


def test_a_stopped_worker_does_not_write_into_a_restored_cache(name, capfd):
    cached = unchecked(Samples(24, MIB), name)
    read(cached, [0])
    saved = mcomp.snapshot(temporary=True)
    read(cached, list(range(1, 9)))
    with halted_worker(Pieces, "write", signal.SIGSTOP, cached) as worker:
        saved.restore(name)
        restored = unchecked(Samples(24, MIB), name)
        assert len(read(restored, list(reversed(range(24))))) == 23
        os.kill(worker.pid, signal.SIGCONT)
        worker.join(TIMEOUT)
    assert "was restored" in capfd.readouterr().err
    assert read(restored) == []


def test_removing_again_frees_the_pieces_whose_index_is_gone(name):
    read(unchecked(Samples(3), name))
    mcomp.raw.free(name)
    mcomp.remove(name)
    assert mcomp.ls(name) == []


def test_removing_spares_other_values_below_the_name(name):
    read(unchecked(Samples(3), name))
    mcomp.put(f"{name}/notes", "text")
    mcomp.remove(name)
    assert mcomp.ls(name) == [f"{name}/notes"]
    read(unchecked(Samples(3), f"{name}/inner"))
    mcomp.remove(name, recursive=True)
    assert mcomp.ls(name) == []


def read_forever(cached, allowed):
    random.seed()
    while True:
        read(cached, random.sample(range(allowed.value + 4), 4))


def test_workers_are_killed_and_snapshots_are_taken_while_it_fills(tmp_path):
    def start_worker():
        worker = FORK.Process(target=read_forever, args=(cached, allowed))
        worker.start()
        return worker

    def end(worker):
        worker.kill()
        worker.join()
        assert worker.exitcode == -signal.SIGKILL, "it has read a wrong sample"

    snapshots = []
    with mcomp.scratch(3, snapshots=tmp_path):
        # One piece suffices, so that no killed creator delays this test.
        cached = unchecked(Samples(6000, 400), "samples")
        read(cached, [0])
        allowed = FORK.RawValue("i", 0)
        workers = collections.deque(start_worker() for _ in range(16))
        try:
            for share in 0.1, 0.4, 0.7:
                # The workers can't finish the cache, however slow we are.
                allowed.value = int((share + 0.2) * len(cached))
                deadline = time.monotonic() + TIMEOUT
                while cached._store.count()[0] < share * len(cached):
                    assert time.monotonic() < deadline
                    workers.append(start_worker())
                    end(workers.popleft())
                snapshots.append((share, mcomp.snapshot().path))
        finally:
            for worker in workers:
                worker.kill()
        for worker in workers:
            end(worker)
    for servers, (share, path) in zip((1, 2, 4), snapshots, strict=True):
        with mcomp.scratch(servers, resume=path):
            cached = unchecked(Samples(6000, 400), "samples")
            assert 0 < len(read(cached)) <= (1 - share) * len(cached)
            assert read(cached) == []


def test_a_restarted_server_costs_no_error():
    with mcomp.scratch(2), ThreadPoolExecutor(4) as pool:
        cached = unchecked(Samples(1500, 40_000), "samples")
        epochs = [pool.submit(read, cached, list(range(first, 1500, 4))) for first in range(4)]
        for pieces in 1, 3:
            wait_until(lambda pieces=pieces: len(mcomp.ls("samples/")) >= pieces)
            wait_until(lambda: "pid" in mcomp.status()[pieces // 2])  # noqa: B023
            kill_pid(mcomp.status()[pieces // 2]["pid"])
        for epoch in epochs:
            epoch.result(TIMEOUT)
        read(cached)
        assert read(cached) == []


@pytest.mark.filterwarnings("ignore:the cache .* is full")
@pytest.mark.parametrize("step", ["_claim", "_reserve", "_write", "_mark_full"])
def test_a_store_with_an_unknown_outcome_costs_no_error(step, caplog):
    """One step of the store goes to a stopped server, through a client that soon gives up."""
    with mcomp.scratch(1) as cluster, mcomp.connect(cluster.config, timeout=1) as hasty:
        cached = unchecked(Samples(8), "samples", size=4096)
        read(cached, [0])
        server = mcomp.status()[0]["pid"]
        store = Store(hasty._client, "samples", cached._store._id, len(cached), 4096)

        def has_connected():
            with contextlib.suppress(mcomp.Error):
                store.read(store.look_up([0]))
                # Local reads need no connection, but this addition does.
                hasty.raw.add(("samples", 0), 0)
                return True
            return False

        def on_stopped_server(*arguments):
            if step == "_write":
                arguments = store._index().pieces, *arguments[1:]
            stop_pid(server)
            return getattr(store, step)(*arguments)

        wait_until(has_connected)
        setattr(cached._store, step, on_stopped_server)
        try:
            assert read(cached) == list(range(1, 8))
        finally:
            os.kill(server, signal.SIGCONT)
        assert "might not have stored some samples" in caplog.text
        # The server can still execute the step, and so take a claim from us or mark the cache full.
        wait_until(lambda: read(unchecked(Samples(8), "samples")) == [])


def test_a_full_cache_warns_once_and_then_writes_nothing(name):
    cached = unchecked(Samples(100, 10_000), name, size="256KiB")
    other = pickle.loads(pickle.dumps(cached))
    with pytest.warns(RuntimeWarning, match="full at .* above 256 KiB.* leave room") as caught:
        read(cached)
    assert len(caught) == 1
    assert piece_sizes(name) == [256 << 10]
    assert "25 of 100 samples" in repr(cached)
    assert repr(cached).endswith(", full>")

    index = mcomp.raw.read(name)
    assert read(other) == list(range(25, 100))
    assert len(read(unchecked(Samples(100, 10_000), name, size=256 << 10))) == 75
    assert mcomp.raw.read(name) == index

    larger = unchecked(Samples(100, 10_000), name, size="1MiB")
    assert len(read(larger)) == 75
    assert read(cached) == []
    assert sum(piece_sizes(name)) == MIB


def test_it_leaves_half_of_a_cluster_with_a_size_and_reopens_when_there_is_room():
    with mcomp.scratch(2, "8MiB"):
        mcomp.create("table", 12 * MIB, "u1", split=True)
        with pytest.warns(RuntimeWarning, match="more memory"):
            read(unchecked(Samples(70, 100_000), "samples"))
        assert 1.9 * MIB < sum(piece_sizes("samples")) <= 2 * MIB
        assert len(read(unchecked(Samples(70, 100_000), "samples"))) == 50
        mcomp.remove("table")
        cached = unchecked(Samples(70, 100_000), "samples")
        assert len(read(cached)) == 50
        assert read(cached) == []


def test_a_size_beyond_the_memory_makes_it_full():
    with mcomp.scratch(1, "4MiB"):
        cached = unchecked(Samples(70, 100_000), "samples", size="1GiB")
        with pytest.warns(RuntimeWarning, match="more memory"):
            read(cached)
        assert 3 * MIB < reserved_bytes("samples") < 4 * MIB


def test_each_machine_keeps_as_much_room_as_the_cache_takes_there():
    machines = ["small", "full", "large", "large"]
    rooms = {"small": 10 * MIB, "full": 6 * MIB, "large": 100 * MIB}
    reports = {}
    for server, machine in enumerate(machines):
        reports[server] = {"machine": machine, "limit": "its RAM", "room_bytes": rooms[machine]}
    taken = {0: 2 * MIB, 1: 7 * MIB, 2: 15 * MIB, 3: 5 * MIB}
    usable = _room._usable_by_server(reports, taken)
    assert [blocks * 4096 / MIB for blocks in usable.values()] == [4, 0, 20, 20]


@pytest.mark.root("a cgroup needs root")
def test_two_caches_leave_room_under_a_memory_limit():
    code = """
import numpy as np, os, pathlib, warnings
pathlib.Path(sys.argv[1], "cgroup.procs").write_text(str(os.getpid()))
warnings.simplefilter("ignore")
images = np.broadcast_to(np.arange(2000, dtype="i4")[:, None], (2000, 1 << 16))
with mcomp.scratch(2):
    room = mcomp.status()[0]["memory"]["room_bytes"]
    caches = [mcomp.cache.CachedDataset(images, name) for name in "ab"]
    for index in range(2000):
        for cached in caches:
            cached[index]
    taken = [cached._store.count()[1] for cached in caches]
    print(min(taken) > room / 5, np.ones(max(taken) // 2, "u1").all())
"""
    with memory_cgroup(400 * MIB) as cgroup, program(code, cgroup) as job:
        assert job.communicate(timeout=TIMEOUT)[0] == "True True\n"


def fill_in_task(name):
    return len(read(unchecked(Samples(9), name)))


def test_a_dask_task_that_fills_it_is_no_writer(name, monkeypatch):
    noted = []
    with (
        warnings.catch_warnings(action="ignore"),
        Client(processes=False, dashboard_address=None) as dask,
        monkeypatch.context() as patch,
    ):
        patch.setattr(mcomp._tasks, "note_write", lambda name, **_: noted.append(name))
        assert dask.submit(fill_in_task, name).result(TIMEOUT) == 9
    assert noted == []


@pytest.mark.parametrize(
    ("dataset", "options", "error", "text"),
    [
        (iter([1]), {}, TypeError, "not a map-style dataset"),
        ({1}, {}, TypeError, "not a map-style dataset"),
        ([1], {"transform": "flip"}, TypeError, "pass a function"),
        ([1], {"size": "40GB"}, ValueError, "GiB"),
        ([1], {"size": 0.5}, TypeError, "whole number"),
        ([1], {"size": -1}, ValueError, "negative"),
    ],
)
def test_bad_arguments_create_nothing(name, dataset, options, error, text):
    with pytest.raises(error, match=text):
        CachedDataset(dataset, name, **options)
    assert mcomp.ls(name) == []


def test_a_name_must_hold_a_cache_of_this_length(name):
    mcomp.put(name, [1, 2])
    with pytest.raises(FileExistsError, match="is not a cache"):
        CachedDataset([1, 2], name)
    mcomp.remove(name)
    cached = CachedDataset([1, 2], name)
    with pytest.raises(FileExistsError, match="caches 2 samples, not 3"):
        CachedDataset([1, 2, 3], name)
    for call in mcomp.get, mcomp.attach:
        with pytest.raises(ValueError, match="is a cache"):
            call(name)
    for index in 2, -3:
        with pytest.raises(IndexError, match=f"index {index} is out of range for 2"):
            cached[index]
    for index in 1.0, slice(None), "a":
        with pytest.raises(TypeError):
            cached[index]


def test_pickles_need_permission(name):
    samples = [0, {"ratio": Fraction(1, 3)}]
    strict = CachedDataset(samples, name)
    with pytest.raises(TypeError, match=r"sample 1 .*'ratio'.*allow_pickle=True to CachedDataset"):
        strict.__getitems__([0, 1])
    trusting = CachedDataset(samples, name, allow_pickle=True)
    assert list(trusting) == list(trusting) == samples
    assert "2 of 2" in repr(trusting)
    with pytest.raises(ValueError, match=r"sample 1 .* is a pickle"):
        strict[1]


def test_the_datasets_exception_passes_through(name):
    class Missing(Samples):
        def __getitem__(self, index):
            return mcomp.get(f"{name}/{index}")

    with pytest.raises(FileNotFoundError, match="nothing is named"):
        CachedDataset(Missing(3), name)[1]
    assert read(unchecked(Samples(3), name)) == [0, 1, 2]


def test_a_wrong_entry_or_a_missing_piece_is_an_error(name):
    cached = unchecked(Samples(8), name)
    read(cached)
    start, length = struct.unpack("<QQ", mcomp.raw.read((name, 32 + 8), 16))
    other = mcomp.raw.read((name, 32 + 7 * 32 + 8), 16)
    places = [(start, 1), (start, length + 16), (start + 16, length), (2**63, 2**63), (0, 2**40)]
    for place in other, *(struct.pack("<QQ", *each) for each in places):
        mcomp.raw.write((name, 32 + 8), place)
        with pytest.raises(ValueError, match=r"is damaged .*sample 0"):
            cached[0]
    assert read(cached, [1]) == []
    mcomp.remove(mcomp.ls(f"{name}/")[0])
    mcomp.raw.write((name, 32 + 8), bytes(16))
    for each in cached, unchecked(Samples(8), name):
        for index in 0, 1:
            with pytest.raises(ValueError, match="is damaged"):
                each[index]
