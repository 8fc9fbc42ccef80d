"""What Dask expects of an array: tokens, chunks, slices, and graphs that outlive their workers."""

import asyncio
import pickle
import subprocess
import sys
import types

import dask
import dask.array as da
import dask.dataframe as dd
import mcomp
import mcomp.shared_memory
import numpy as np
import pandas as pd
import pytest
from dask.base import tokenize
from distributed import Client, Event, Worker, get_worker
from mcomp._storage._storage import Storage
from support import TIMEOUT, has_version, wait_until

DATA = np.arange(300 * 50).reshape(300, 50)
IN_PROCESS = {"processes": False, "protocol": "tcp://", "dashboard_address": None}


@pytest.fixture(autouse=True)
def _temporary_directory(tmp_path):
    with dask.config.set(temporary_directory=str(tmp_path)):
        yield


@pytest.fixture
def array(name):
    return mcomp.put(name, DATA, split=True)


@pytest.fixture
def client():
    # The worker has another address than the servers, so it is asked for its machine.
    with Client(n_workers=1, threads_per_worker=2, **IN_PROCESS) as client:
        yield client


def test_each_token_is_new_and_reads_nothing(array, name):
    memory = mcomp.shared_memory.SharedMemory(create=True, size=1)
    view = array.mapped()[1:]
    values = [array, array.shards[0], array.add_at, view, mcomp.get, memory]
    values += [lambda: array, lambda: view, types.SimpleNamespace(inside=array)]
    # A checksum would now raise.
    mcomp.remove(name)
    with dask.config.set({"tokenize.ensure-deterministic": True}):
        for value in values:
            assert tokenize(value) != tokenize(value), value
    assert pickle.dumps(array) == pickle.dumps(array)
    assert tokenize(np.array(view, subok=True)) == tokenize(np.array(view, subok=True))
    memory.unlink()


@pytest.mark.parametrize("is_strict", [False, True])
def test_equal_tasks_all_run(client, name, is_strict):
    hits = mcomp.create(name, 1, "i8")

    def hit(handle):
        return handle.fetch_add(0, 1)

    with dask.config.set({"tokenize.ensure-deterministic": is_strict}):
        tasks = [client.submit(hit, hits) for _ in range(5)]
        tasks += [client.submit(lambda: hit(hits)) for _ in range(5)]
        tasks += client.map(hit, [hits] * 5)
        tasks += client.compute([dask.delayed(hit, pure=True)(hits) for _ in range(5)])
        assert sorted(client.gather(tasks)) == list(range(20))


@pytest.mark.parametrize(("pure", "runs"), [(True, 1), (False, 5)])
def test_equal_tasks_that_share_one_token_need_pure_false(client, name, pure, runs):
    hits = mcomp.create(name, 6, "i8")

    def hit(index, handle):
        return handle.fetch_add(index, 1)

    tasks = client.map(hits.fetch_add, [0] * 5, [1] * 5, pure=pure)
    tasks += client.map(hit, [1] * 5, handle=hits, pure=pure)
    tasks += client.map(lambda index: hit(index, hits), [2] * 5, pure=pure)
    add = dask.delayed(hits.fetch_add, pure=pure)
    tasks += client.compute([add(3, 1) for _ in range(5)])
    scattered = client.scatter(hits)
    tasks += [client.submit(hit, 4, scattered, pure=pure) for _ in range(5)]
    list(client.get_executor(pure=pure).map(hits.fetch_add, [5] * 5, [1] * 5, timeout=TIMEOUT))
    client.gather(tasks)
    assert hits[:].tolist() == [runs] * 6


def test_an_equal_store_writes_again_or_raises(client, array):
    if not has_version(dask, 2025, 4):
        with pytest.raises(ValueError, match="install Dask 2025.4"):
            da.store(da.ones(DATA.shape), array, lock=False)
        assert (array[...] == DATA).all()
        return
    held = []
    for value in (1, 2, 1):
        store = da.store(da.full(DATA.shape, value), array, lock=False, compute=False)
        held.append(store.persist())
        held[-1].compute()
    assert (array[...] == 1).all()


def test_collections_see_writes_despite_cached_results(client, array):
    frame = dd.from_pandas(pd.DataFrame({"row": range(6)}), npartitions=2)

    def look_up(part, table):
        return part.assign(value=table[part.row.to_numpy(), 0])

    held = []
    for value in (1, 2, 1):
        array[...] = da.full(DATA.shape, value)
        held.append(da.from_array(array, 100).persist())
        assert (held[-1] == value).all().compute()
        for lazy in (
            frame.map_partitions(look_up, array),
            frame.map_partitions(lambda part: look_up(part, array)),
        ):
            held.append(lazy[lazy.row > 0].persist())
            assert held[-1].value.sum().compute() == lazy.value[lazy.row > 0].sum().compute()
            assert held[-1].value.sum().compute() == 5 * value


@pytest.mark.parametrize("chunks", ["auto", "20kB", ("auto", -1), {0: "auto"}])
def test_automatic_chunks_follow_the_shards(array, chunks):
    lazy = array.to_dask(chunks)
    assert {shard.rows.stop for shard in array.shards} <= set(np.cumsum(lazy.chunks[0]))
    assert lazy.chunks[1] == (50,)
    assert lazy.name != array.to_dask(chunks).name
    da.store(lazy + 1, array, lock=False)
    assert (lazy[5::3, 1:].compute() == DATA[5::3, 1:] + 1).all()


def test_automatic_chunks_follow_shards_of_columns(client, name):
    array = mcomp.put(name, DATA.T, order="F", split=True)
    assert array.to_dask().chunks == ((50,), (103, 102, 95))
    assert array.to_dask({0: 25, 1: "auto"}).chunks == ((25, 25), (103, 102, 95))
    assert array.to_dask(("auto", 150)).chunks == ((50,), (150, 150))
    assert np.array_equal(array.to_dask((25, "auto")).compute(), DATA.T)


def test_explicit_chunks_stay_as_given(client, array):
    for chunks in 40, -1, (-1, 7), (-1, "auto"), {0: 150}, {1: 9}, ((100, 200, 0), (50,)):
        lazy = array.to_dask(chunks)
        assert lazy.chunks == da.from_array(DATA, chunks).chunks
        assert np.array_equal(lazy.compute(), DATA)


@pytest.mark.parametrize("scheduler", [None, "threads"])
def test_arrays_without_rows_or_elements(client, name, scheduler):
    for data in np.array(7), DATA[:0], DATA[:, :0]:
        array = mcomp.put(name, data, replace=True)
        with dask.config.set(scheduler=scheduler or client):
            for chunks in "auto", 200:
                lazy = array.to_dask(chunks)
                assert lazy.chunks == da.from_array(data, chunks).chunks
                np.testing.assert_array_equal(lazy.compute(), data, strict=True)


@pytest.mark.parametrize("scheduler", [None, "threads"])
def test_a_slice_reads_only_that_slice(client, array, name, scheduler, monkeypatch):
    sizes = []
    read = Storage.read

    def counting_read(self, view, out):
        sizes.append(view.size)
        return read(self, view, out)

    monkeypatch.setattr(Storage, "read", counting_read)
    with dask.config.set(scheduler=scheduler or client):
        for source in array, mcomp.snapshot(temporary=True)[name]:
            for index in np.s_[5, :3], np.s_[90:210:7, 4], np.s_[7, 7]:
                sizes.clear()
                assert np.array_equal(source.to_dask((100, -1))[index].compute(), DATA[index])
                # The Dask of December 2024 doesn't merge slices, and so reads whole chunks.
                if has_version(dask, 2025):
                    assert sum(sizes) == DATA[index].size


@pytest.mark.parametrize("scheduler", [None, "threads"])
def test_chunks_without_a_copy_are_read_only_views_of_one_mapping(client, array, scheduler):
    def address(chunk):
        assert type(chunk) is np.ndarray
        assert not chunk.flags.writeable
        return np.array([[chunk.ctypes.data]])

    with dask.config.set(scheduler=scheduler or client), array.map("r") as memory:
        lazy = array.to_dask((70, -1), copy=False)
        addresses = lazy.map_blocks(address, chunks=(1, 1), meta=DATA[:0]).compute()
        assert addresses[:, 0].tolist() == [row.ctypes.data for row in memory[::70]]
        for index in ..., np.s_[5, :3], np.s_[210:90:-7, 4], np.s_[7, 7], [299, 0], np.s_[:0]:
            assert np.array_equal(lazy[index].compute(), DATA[index])
        array[...] = lazy[::-1]
        assert np.array_equal(lazy.compute(), DATA[::-1])


def test_the_mapping_behind_views_ends_by_itself(array, monkeypatch):
    monkeypatch.setattr(mcomp._mapping_registry, "_LINGER_SECONDS", 0.1)
    generation = array._storage.allocation.generation
    lazy = array.to_dask(copy=False)
    assert lazy.sum().compute() == DATA.sum()
    wait_until(
        lambda: all(key.memory[1] != generation for key in list(mcomp._mapping_registry._shared))
    )
    mcomp.remove(array.name)
    with pytest.raises(FileNotFoundError):
        lazy.sum().compute()


def test_chunks_that_cannot_be_mapped_are_copied():
    with mcomp.scratch(3, "1MiB", replicas=3):
        for source in mcomp.put("data", DATA), mcomp.snapshot(temporary=True)["data"]:
            assert np.array_equal(source.to_dask(100, copy=False).compute(), DATA)


def test_a_graph_outlives_its_workers_and_its_client(array, name):
    with Client(n_workers=1, **IN_PROCESS) as client:
        lazy = array.to_dask(100)
        scheduler = client.cluster.scheduler
        assert lazy.sum().compute() == DATA.sum()
        client.restart(wait_for_workers=False)
        client.cluster.scale(0)
        wait_until(lambda: not scheduler.workers and not client.cluster.workers)

        # The next worker is on a machine that no task prefers.
        total = client.compute(lazy.sum())
        wait_until(lambda: len(scheduler.unrunnable) == lazy.npartitions)
        assert all(task.loose_restrictions for task in scheduler.unrunnable)
        client.cluster.new_spec["options"]["host"] = "127.0.0.77"
        client.cluster.scale(1)
        assert total.result(TIMEOUT) == DATA.sum()

    array[...] = 1
    assert lazy.sum().compute(scheduler="threads") == DATA.size
    mcomp.remove(name)
    with pytest.raises(FileNotFoundError):
        lazy.max().compute(scheduler="threads")


def test_fused_reads_prefer_their_machine(client, array):
    first, second = array.to_dask(100), array.to_dask(100)
    for lazy in first, first[::2] + 1, (first + second).sum(1):
        held = lazy.persist()
        held.compute()
        reads = [task for task in client.cluster.scheduler.tasks.values() if not task.dependencies]
        assert reads
        assert all(array.shards[0].host in task.host_restrictions for task in reads)


def test_other_machines_help_with_a_backlog(client, array):
    def meet(chunk):
        # Both threads of the preferred worker block until the other worker has stolen a chunk.
        if get_worker().name == "helper":
            Event("stolen").set()
        assert Event("stolen").wait(TIMEOUT)
        return chunk

    lazy = array.to_dask((25, -1)).map_blocks(meet, meta=DATA[:0])

    async def compute_with_helper():
        # The helper arrives after `to_dask`, so nothing tells Dask that it shares our machine.
        async with Worker(client.scheduler.address, name="helper", host="127.0.0.77"):
            return await asyncio.to_thread(lazy.compute, scheduler=client)

    assert np.array_equal(asyncio.run(compute_with_helper()), DATA)


def test_an_asynchronous_client_gets_the_plugin(array):
    async def compute():
        async with Client(n_workers=1, asynchronous=True, **IN_PROCESS) as client:
            total = await client.compute(array.to_dask().sum())
            return total, "mcomp-chunks" in client.cluster.scheduler.plugins

    assert asyncio.run(compute()) == (DATA.sum(), True)


def test_a_stale_handle_fails_only_its_task(client, array, name):
    handles = array, array.mapped()[1:]
    workers = client.nthreads()
    mcomp.remove(name)
    for handle in handles:
        with pytest.raises(FileNotFoundError):
            client.submit(np.sum, handle).result(TIMEOUT)
    assert client.nthreads() == workers


def test_the_scheduler_only_connects_if_it_uses_a_view(array, tmp_path):
    file = tmp_path / "scheduler.json"
    line = [sys.executable, "-m", "distributed.cli.dask_scheduler", "--scheduler-file", file]
    line += ["--host=127.0.0.1", "--port=0", "--no-dashboard", "--dashboard-address=127.0.0.1:0"]

    def has_connected():
        return sys.modules["mcomp._default_client"].default_client.opened is not None

    async def compute():
        async with (
            Client(scheduler_file=str(file), asynchronous=True, timeout=TIMEOUT) as client,
            Worker(client.scheduler.address),
        ):
            await client.submit(np.copyto, array.mapped()[1], 0)
            await client.submit(array.fetch_add, (1, 0), 5)
            assert await client.compute(array.to_dask()[1].sum()) == 5
            assert not await client.run_on_scheduler(has_connected)
            # For this graph, the scheduler itself slices the view.
            frame = dd.from_array(array.mapped()[2:], chunksize=100)
            assert await client.compute(frame[0].sum()) == DATA[2:, 0].sum()

    with subprocess.Popen(line, stderr=subprocess.DEVNULL) as scheduler:
        try:
            asyncio.run(asyncio.wait_for(compute(), TIMEOUT))
        finally:
            scheduler.kill()
