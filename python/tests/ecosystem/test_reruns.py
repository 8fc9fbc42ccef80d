"""The real Dask reruns the tasks of a killed worker, which neither count twice nor undo a step."""

import asyncio
import os
import signal
import types
from concurrent.futures import ThreadPoolExecutor

import binning
import dask
import dask.array as da
import mcomp
import numpy as np
import pytest
from distributed import Client, futures_of, wait
from mcomp.errors import UsageError
from support import TIMEOUT, wait_until

LARGE = 200 << 10
"""The size of a result that the scheduler doesn't keep."""


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with (
        dask.config.set(temporary_directory=str(tmp_path_factory.mktemp("dask"))),
        # The scheduler checks that our plugin keeps its state consistent.
        dask.config.set({"distributed.scheduler.validate": True}),
        # Otherwise the cluster soon stops replacing the workers that we kill.
        dask.config.set({"distributed.deploy.lost-worker-timeout": "1h"}),
        Client(n_workers=2, threads_per_worker=1, dashboard_address=None) as client,
    ):
        yield client


def test_finished_tasks_run_again_with_three_replicas(client, tmp_path):
    paths = binning.write_files(tmp_path)
    with mcomp.scratch(3, "4MiB", replicas=3, workers=client):
        binning.create_arrays()
        tasks = client.map(binning.process, paths)
        client.gather(tasks)
        [holder] = client.who_has(tasks)[tasks[0].key]
        os.kill(client.run(os.getpid)[holder], signal.SIGKILL)
        # This task needs all results, so Dask must compute the lost ones again.
        client.submit(len, tasks).result(TIMEOUT)
        assert binning.pending(paths) == []
        assert binning.exact_arrays(paths) == binning.ONLY_KEYED


def test_each_chunk_of_a_dask_array_counts_once(client, name):
    hits = mcomp.create(name, 100, "i8", split=True)
    runs = mcomp.create(f"{name}/runs", 1, "i8")

    def kill_one_worker(chunk):
        # By the 20th chunk, this worker has finished some additions, whose results die with it.
        if runs.fetch_add(0, 1) == 20:
            os.kill(os.getpid(), signal.SIGKILL)
        return chunk

    client.wait_for_workers(2, TIMEOUT)
    ids = da.arange(3000, chunks=100) % 100
    hits.add_at(ids.map_blocks(kill_one_worker, meta=ids._meta), 1)
    assert runs[0] > ids.npartitions
    assert (hits[:] == 30).all()


@pytest.fixture
def in_a_batch():
    # The method's pickle names our cluster. A worker's default might be that of an earlier test.
    new_batch = mcomp.batch

    def call(method, *arguments, **keywords):
        with new_batch() as batch:
            getattr(batch, method)(*arguments, **keywords)

    return call


def in_a_thread(function, *arguments, **keywords):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments, **keywords).result()


def test_a_task_needs_once(client, name, in_a_batch):
    hits = mcomp.create(name, 1, "i8", maxshape=9)

    async def add(**once):
        hits.add_at(0, 1, **once)

    calls = [
        (hits.add_at, 0, 1),
        (hits.add_at, da.zeros(1, dtype=int), 1),
        (in_a_batch, "add_at", hits, 0, 1),
        (in_a_thread, hits.add_at, 0, 1),
        (add,),
        (hits.append, 7),
    ]
    for call in calls:
        with pytest.raises(UsageError, match="needs once= in a Dask task"):
            client.submit(*call, pure=False).result(TIMEOUT)
    assert hits[:].tolist() == [0]
    client.gather([client.submit(*call, once=False, pure=False) for call in calls])
    assert hits[:].tolist() == [5, 7]


def submit_together(client, *calls):
    """Runs each function with its arguments on one worker, and returns the finished futures."""
    client.wait_for_workers(2, TIMEOUT)
    options = {"workers": [min(client.nthreads())], "pure": False}
    tasks = [client.submit(*call, **options) for call in calls]
    client.gather(tasks)

    # A restriction that is loose from the start would let the other worker steal the tasks.
    def unpin(dask_scheduler, keys):
        for key in keys:
            dask_scheduler.tasks[key].loose_restrictions = True

    client.run_on_scheduler(unpin, keys=[task.key for task in tasks])
    return tasks


def lose_results(client, *tasks):
    """Kills the worker that holds the results, and returns each new result or exception."""
    wait(tasks, TIMEOUT)
    [holder] = {worker for workers in client.who_has(tasks).values() for worker in workers}
    os.kill(client.run(os.getpid, workers=[holder])[holder], signal.SIGKILL)
    wait_until(lambda: holder not in client.nthreads())
    # A future can still look finished, but a new task has to wait for its result.
    readers = [client.submit(lambda result: result, task, pure=False) for task in tasks]
    return [reader.exception(TIMEOUT) or reader.result(TIMEOUT) for reader in readers]


def is_refusal(outcome):
    return isinstance(outcome, UsageError) and "lost the result" in str(outcome)


def test_a_finished_task_with_a_small_result_stays_finished(client, name):
    grid = mcomp.create(name, 4, "i8")
    results = [None, 7, ["a", {"b": 2}], bytes(99 << 10)]

    def fill(row, value):
        grid[row] = value
        return results[row]

    tasks = submit_together(client, *[(fill, row, client.submit(abs, 1)) for row in range(4)])
    grid.add_at(..., 10, once="later")
    assert lose_results(client, *tasks) == results
    assert grid[:].tolist() == [11] * 4
    tasks[1].retry()
    assert grid.wait(1, 11, TIMEOUT) == 1


def test_a_shuffle_that_ran_beside_a_mapping_restarts_without_a_worker(client, name):
    grid = mcomp.create(name, 1)
    expected = np.arange(64).reshape(4, 16)
    # The worker that an earlier test has killed might still be restarting.
    client.wait_for_workers(2, TIMEOUT)
    client.run(lambda dask_worker: setattr(dask_worker, "memory", grid.mapped()))
    columns = da.from_array(expected, (1, 16)).rechunk((4, 4), method="p2p").persist()
    wait(columns, TIMEOUT)
    client.run(lambda dask_worker: delattr(dask_worker, "memory"))
    first = futures_of(columns)[0]
    [again] = lose_results(client, first)
    assert np.array_equal(again, expected[:, 4 * first.key[2] :][:, :4])


def test_the_rerun_for_a_large_result_raises_before_it_writes(client, name, in_a_batch):
    grid = mcomp.create(name, 2, "i8", maxshape=9)

    def large(function, *arguments, **keywords):
        def task(size):
            function(*arguments, **keywords)
            # Dask takes this for a small object.
            return types.SimpleNamespace(data=bytes(size))

        return task, client.submit(abs, LARGE)

    async def assign():
        grid[0] = 1
        return bytes(LARGE)

    tasks = submit_together(
        client,
        large(grid.write, 0, 1),
        large(grid.min_at, 0, 1),
        large(grid.fetch_add, 0, 1),
        large(grid.write, slice(1), da.ones(1)),
        large(in_a_batch, "set", grid, 0, 1),
        large(in_a_thread, grid.write, 0, 1),
        large(lambda: asyncio.run(asyncio.to_thread(grid.write, 0, 1))),
        large(mcomp.raw.write, name, b"\1"),
        large(mcomp.put, f"{name}/step", 1, replace=True),
        large(grid.add_at, 0, 1, once="forgotten"),
        large(in_a_batch, "add_at", grid, 0, 1, once="in a batch"),
        large(grid.add_at, da.zeros(1, dtype=int), 1, once="chunks"),
        large(grid.append, 1, once="append"),
        (assign,),
    )
    grid.forget()
    grid[:] = 10
    mcomp.put(f"{name}/step", 2, replace=True)
    outcomes = lose_results(client, *tasks)
    assert [each for each in outcomes if not is_refusal(each)] == []
    assert (grid[:].tolist(), mcomp.get(f"{name}/step")) == ([10] * 3, 2)


def test_the_rerun_for_a_large_result_may_repeat_what_is_safe(client, name, in_a_batch):
    hits = mcomp.create(name, 4, "i8", maxshape=9)

    def count():
        hits.add_at(0, 1, once="call")
        in_a_batch("add_at", hits, 1, 1, once="batch")
        hits.add_at(da.full(1, 2), 1, once="chunks")
        hits.add_at(3, 1, once=False)
        hits.append(np.empty(0, "i8"), once="nothing")
        return hits.append(1, once="append"), bytes(LARGE)

    assert lose_results(client, client.submit(count)) == [(slice(4, 5), bytes(LARGE))]
    assert hits[:].tolist() == [1, 1, 1, 2, 1]


def test_a_task_that_is_submitted_again_writes_again(client, name):
    grid = mcomp.create(name, 2, "i8")
    fill = dask.delayed(grid.write)(0, 1)
    # For this result, the scheduler remembers the task after it has released it.
    dependent = client.compute(dask.delayed(str)(fill))
    wait(dependent, TIMEOUT)
    grid[0] = 0
    fill.compute()
    assert grid[0] == 1


@pytest.mark.parametrize("is_mapped", [False, True])
def test_a_task_can_write_from_a_thread_or_to_a_mapping(client, name, is_mapped):
    grid = mcomp.create(name, 2, "i8")

    def fill(array):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(array.__setitem__, 0, 1).result()

    # By the time of the loss, Dask has released the writer's own result.
    filled = dask.delayed(fill)(grid.mapped() if is_mapped else grid)
    last = client.compute(dask.delayed(str)(filled))
    wait(last, TIMEOUT)
    wait_until(
        lambda: (
            "mcomp-finished-writes"
            in client.run_on_scheduler(lambda dask_scheduler: list(dask_scheduler.plugins))
        )
    )
    grid.add_at(0, 10)
    assert (lose_results(client, last), grid[0]) == (["None"], 11)


def test_the_rerun_for_a_large_result_stores_to_no_mapping(client, name):
    grid = mcomp.create(name, 2, "i8")

    def fill(view):
        (grid.mapped() if view is None else view)[0] = 1
        return bytes(LARGE)

    tasks = submit_together(client, (fill, None), (fill, grid.mapped()))
    grid[0] = 10
    assert all(map(is_refusal, lose_results(client, *tasks)))
    assert grid[0] == 10


def test_the_inputs_of_a_lost_or_retried_task_stay_finished(client, name):
    runs = mcomp.create(name, 2, "i8")

    def prepare():
        return runs.fetch_add(0, 1)

    def finish(_prepared):
        runs.fetch_add(1, 1)

    task = client.compute(dask.delayed(finish)(dask.delayed(prepare)()))
    assert (lose_results(client, task), runs[:].tolist()) == ([None], [1, 1])
    task.retry()
    runs.wait(1, 1, TIMEOUT)
    assert runs[:].tolist() == [1, 2]
