"""A cluster without a size takes memory for its arrays, and returns it when they are removed.

The tests under a memory limit are in ecosystem/test_containers.py.
"""

import itertools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp
import numpy as np
import pytest
from support import wait_until

MIB = 1 << 20
# The header, the redo slots and the bitmaps of one segment, and an area for its small arrays.
BASE_BYTES = 3 * MIB
THREADS = 8
CREATING, FILLING, MAPPING, REMOVING = range(4)


def memory(cluster):
    """Returns the bytes that the kernel has allocated for the segments."""
    links = Path("/dev/shm").glob(f"mcomp.{cluster.name}.[0-9]")
    return sum(link.stat().st_blocks * 512 for link in links)


def kill_server(cluster, server):
    def pid():
        return cluster.status()[server].get("pid")

    old = pid()
    os.kill(old, signal.SIGKILL)
    wait_until(lambda: pid() not in (old, None))


def test_memory_follows_the_arrays():
    with mcomp.scratch() as cluster:
        assert memory(cluster) < BASE_BYTES
        for number in range(16):
            mcomp.create(f"small/{number}", MIB // 2, "u1")
        table = mcomp.create("table", 32 * MIB, "u1")
        assert 40 * MIB < memory(cluster) < 40 * MIB + BASE_BYTES
        table[:] = 1
        kill_server(cluster, 0)
        for name in mcomp.ls():
            mcomp.remove(name)
        wait_until(lambda: memory(cluster) < BASE_BYTES)
        with pytest.raises(mcomp.errors.NotFoundError):
            table[:]
        assert memory(cluster) < BASE_BYTES
        assert not mcomp.create("table", 40 * MIB, "u1")[:].any()


def test_a_removed_array_keeps_its_memory_while_it_is_mapped():
    with mcomp.scratch() as cluster:
        table = mcomp.create("table", 8 * MIB, "u1", fill_value=1)
        mcomp.create("other", 8 * MIB, "u1")
        mapped = table.mapped()
        mapped[::4096] = 2
        mcomp.remove("table")
        kill_server(cluster, 0)
        mcomp.remove("other")
        wait_until(lambda: memory(cluster) < 8 * MIB + BASE_BYTES)
        assert mapped.sum() == 8 * MIB + 2048
        del mapped
        wait_until(lambda: memory(cluster) < BASE_BYTES)


def test_many_threads_create_and_remove_without_an_error():
    def work(number):
        table = mcomp.create(str(number), number * 20_011, "u1", split=number % 2 == 0)
        assert not table[::512].any()
        table[::512] = 1
        assert table[::512].all()
        mcomp.remove(str(number))

    with mcomp.scratch(2) as cluster, ThreadPoolExecutor(64) as pool:
        list(pool.map(work, range(1, 129)))
        wait_until(lambda: memory(cluster) < 3 * BASE_BYTES)


def value_of(thread, turn):
    return 2 * (turn * THREADS + thread) + 1


def churn(thread, steps, is_done):
    """Keeps replacing an array, and announces each step before it takes it."""
    random = np.random.default_rng(thread)
    for turn in itertools.count():
        steps[thread] = 4 * turn + CREATING
        if is_done.is_set():
            return
        length = int(2 ** random.uniform(12, 20))
        array = mcomp.create(f"{thread}/{turn}", length, "i8", split=turn % 2 == 0)
        assert not array[:].any()
        steps[thread] = 4 * turn + FILLING
        array[:] = value_of(thread, turn)
        steps[thread] = 4 * turn + MAPPING
        with array.map() as mapped:
            mapped += 1
        del mapped
        steps[thread] = 4 * turn + REMOVING
        if turn > 0:
            mcomp.remove(f"{thread}/{turn - 1}")


def check(snapshot):
    for thread, word in enumerate(snapshot["steps"][:]):
        turn, step = divmod(int(word), 4)
        value = value_of(thread, turn)
        previous = f"{thread}/{turn - 1}"
        if turn > 0 and (step != REMOVING or previous in snapshot):
            assert (snapshot[previous][:] == value_of(thread, turn - 1) + 1).all()
        current = f"{thread}/{turn}"
        if step != CREATING or current in snapshot:
            allowed = [[0], [0, value], [value, value + 1], [value + 1]][step]
            assert np.isin(snapshot[current][:], allowed).all()


def test_arrays_come_and_go_beside_snapshots_and_killed_servers(tmp_path):
    """MCOMP_TEST_SCALE=100 turns this into a soak test."""
    is_done = threading.Event()
    with mcomp.scratch(3, snapshots=tmp_path) as cluster, ThreadPoolExecutor(THREADS) as pool:
        steps = mcomp.create("steps", THREADS, "i8")
        workers = [pool.submit(churn, thread, steps, is_done) for thread in range(THREADS)]
        try:
            for number in range(3 * int(os.getenv("MCOMP_TEST_SCALE", "1"))):
                goal = steps[:] + 4
                wait_until(
                    lambda goal=goal: (
                        (steps[:] >= goal).all() or any(worker.done() for worker in workers)
                    )
                )
                check(mcomp.snapshot(keep=2))
                check(mcomp.snapshot(keep=2))
                kill_server(cluster, number % 3)
        finally:
            is_done.set()
        for worker in workers:
            worker.result()
        check(mcomp.snapshot(keep=2))

        arrays = [mcomp.attach(name) for name in mcomp.ls()]
        # Each shard can reach into one more area at either end.
        bound = sum(array.nbytes + 2 * MIB * len(array.shards) for array in arrays)
        wait_until(lambda: memory(cluster) < bound + 3 * BASE_BYTES)
        for array in arrays:
            mcomp.remove(array.name)
        wait_until(lambda: memory(cluster) < 3 * BASE_BYTES)
