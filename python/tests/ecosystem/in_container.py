"""The programs of test_containers.py. The argument names the function to run."""

import os
import signal
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp
import numpy as np
import pytest

sys.path.append(str(Path(__file__).parents[1]))
from support import delete_files_of, wait_until

MIB = 1 << 20
ROW = np.random.default_rng(0).integers(256, size=MIB, dtype="u1")


def kill_server():
    pid = mcomp.status()[0]["pid"]
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not Path(f"/proc/{pid}").exists())


def segment_mappings():
    """Returns the permissions with which this process maps anonymous segments."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    return {line.split()[1] for line in lines if "/memfd:/dev/shm/mcomp." in line}


def use_every_way():
    with tempfile.TemporaryDirectory() as saved:
        with mcomp.scratch(2, "64MiB", resume=saved):
            table = mcomp.create("table", (100, MIB), "u1", split=True, fill_value=1)
            assert table[0, 0] == 1
            assert segment_mappings() == {"r--s"}
            with table.map() as memory:
                assert "rw-s" in segment_mappings()
                memory[:, 0] += 1
                kill_server()
                memory[:, 0] += 1
            del memory
            with ThreadPoolExecutor(16) as pool:
                list(pool.map(table.add_at, [np.s_[:, 0]] * 97, [1] * 97))
            mcomp.put("object", {"ones": np.ones(MIB)})
            assert mcomp.get("object")["ones"].sum() == MIB
            assert (mcomp.snapshot()["table"][:, 0] == 100).all()
        with mcomp.scratch(1, resume=saved):
            assert (mcomp.attach("table")[:, :2] == [100, 1]).all()
    with tempfile.TemporaryDirectory() as saved:
        with mcomp.scratch(1, 256 * MIB, resume=saved):
            table = mcomp.put("table", np.ones(3))
            assert table[0] == 1
        # Two such clusters don't fit, so the old table's local reads must not keep its memory.
        with mcomp.scratch(1, 256 * MIB, resume=saved):
            assert mcomp.attach("table")[0] == 1
    with mcomp.scratch(3, "16MiB", replicas=3):
        table = mcomp.put("table", np.arange(MIB), split=True)
        kill_server()
        assert (table[:] == np.arange(MIB)).all()


def lose_files():
    """The links to anonymous memory and to the metadata return, so a server survives a kill."""
    # systemd-logind deletes all of them at a logout.
    for prefix in "mcomp", "mcomp-":
        with tempfile.TemporaryDirectory() as saved:
            cluster = mcomp.scratch(1, "64MiB", resume=saved)
            table = mcomp.put("table", np.arange(3))
            delete_files_of(cluster, prefix)
            wait_until(Path(cluster.config).exists)
            wait_until(Path(f"/dev/shm/mcomp.{cluster.name}.0").exists)
            kill_server()
            table[0] = 7
            cluster.close()
            with mcomp.scratch(1, resume=saved):
                assert mcomp.get("table").tolist() == [7, 1, 2]


def start_largest_cluster():
    with pytest.raises(ConnectionError, match=r"memory cgroup.*smaller size="):
        mcomp.scratch(1, 512 * MIB)
    for mib in range(448, 256, -8):
        try:
            mcomp.scratch(1, mib * MIB).close()
            # This program still grows a little.
            return mcomp.scratch(1, (mib - 8) * MIB)
        except ConnectionError as error:
            if "smaller size=" not in str(error):
                raise
    raise AssertionError("not even half of the memory can be used")


def take_all_memory():
    is_done = threading.Event()

    def update():
        while not is_done.is_set():
            table.add_at(np.s_[:, ::4096], 1)

    with start_largest_cluster() as cluster, ThreadPoolExecutor(1) as pool:
        table = mcomp.create("table", (cluster.size // MIB, MIB), "u1")
        for number in range(len(table)):
            table[number] = ROW
        mcomp.snapshot(keep=1, temporary=True)
        writer = pool.submit(update)
        try:
            for _ in range(3):
                mcomp.snapshot(keep=1, temporary=True)
        finally:
            is_done.set()
        writer.result()


def fit_without_a_size():
    """Runs under a limit of 2 GiB."""
    with tempfile.TemporaryDirectory() as saved:
        with mcomp.scratch(resume=saved):
            with pytest.raises(MemoryError, match=r"for 3\.00 GiB.*cgroup.* free of 2\.00 GiB"):
                mcomp.create("table", (3072, MIB), "u1")
            assert not mcomp.ls()
            mcomp.create("table", (1230, MIB), "u1")[:] = ROW
            with pytest.raises(MemoryError):
                mcomp.create("second", (1230, MIB), "u1")
        with mcomp.scratch(resume=saved):
            table = mcomp.attach("table")
            assert all((table[number] == ROW).all() for number in range(1230))


def create_until_refused(size):
    count = 0
    while True:
        try:
            array = mcomp.create(f"{size}/{count}", (size // MIB, MIB), "u1")
        except MemoryError:
            return count
        array[:] = ROW
        count += 1


def fill_with_ever_smaller_arrays():
    with tempfile.TemporaryDirectory() as saved:
        with mcomp.scratch(resume=saved):
            large = create_until_refused(32 * MIB)
            mcomp.attach(f"{32 * MIB}/0").add_at((0, 0), 1, once="key")
            small = create_until_refused(MIB)
            assert large >= 8
            assert small >= 8
            assert len(mcomp.snapshot().ls()) == large + small
        with mcomp.scratch(resume=saved):
            assert len(mcomp.ls()) == large + small
            # The new array doesn't fit into the old addresses, so it needs their memory back.
            for number in range(0, 8, 2):
                mcomp.remove(f"{32 * MIB}/{number}")
            mcomp.create("new", 48 * MIB, "u1")


def compete_for_memory():
    def is_refused(cluster):
        try:
            cluster.create("table", 1230 * MIB, "u1")
        except MemoryError:
            return True
        return False

    with mcomp.scratch() as first, mcomp.scratch() as second, ThreadPoolExecutor(2) as pool:
        refusals = list(pool.map(is_refused, [first, second]))
        assert any(refusals)
        assert [not cluster.ls() for cluster in (first, second)] == refusals


def stay():
    with mcomp.scratch(1, "200MiB") as cluster:
        link = Path(f"/dev/shm/mcomp.{cluster.name}.0")
        print(link, link.readlink(), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
