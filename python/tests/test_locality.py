"""Split arrays on the machines of the lab: local rows and the chunks of Dask cause no traffic."""

import os
import socket
import subprocess
import sys

import mcomp
import numpy as np
import pytest
from test_lab import _find_the_lab, lab, pytestmark  # noqa: F401

SHAPE = (3 << 10, 1 << 10)
NBYTES = 8 * SHAPE[0] * SHAPE[1]


def create():
    mcomp.create("array", SHAPE, split=[2, 0, 1])


def fill_local_rows():
    array = mcomp.attach("array")
    with lab.measured() as cost:
        with array.local.map(prefetch=True) as rows:
            rows[...] = 1
        array.local[...] += mcomp.local_server()
    [shard] = [shard for shard in array.shards if shard.is_local]
    assert shard.host == socket.gethostbyname(socket.gethostname())
    # One pointer has the pages of the segment and those of the cache.
    assert array.mapped()[:: SHAPE[0] // 3, 0].tolist() == array[:: SHAPE[0] // 3, 0].tolist()
    return shard.server, cost.bytes


def look_from_outside():
    array = mcomp.attach("array")
    assert array.local.mapped().shape == array.local[...].shape == (0, SHAPE[1])
    assert mcomp.local_server() is None
    with array.local.map_release():
        return array[:: SHAPE[0] // 3, -1].tolist()


def moved_bytes():
    return sum(lab.link(machine)["bytes"] for machine in range(3))


def sum_with_dask():
    # An idle worker may steal a task. A loaded machine would make that a matter of chance.
    os.environ["DASK_DISTRIBUTED__SCHEDULER__WORK_STEALING"] = "False"
    os.environ["DASK_TEMPORARY_DIRECTORY"] = str(lab.FOLDER)
    from distributed import Client, LocalCluster

    address = socket.gethostbyname("m3")
    with LocalCluster(n_workers=0, host=address, dashboard_address=None) as scheduler, Client(scheduler) as client:
        for machine in range(3):
            worker = "-m", "distributed.cli.dask_worker", scheduler.scheduler_address, "--no-nanny", "--no-dashboard"
            subprocess.Popen(lab.command_on(machine, sys.executable, *worker, "--nthreads=1"), stderr=subprocess.DEVNULL)
        client.wait_for_workers(3)
        array, found = mcomp.attach("array"), []
        for chunks in "auto", (512, -1):
            before = moved_bytes()
            found.append((array.to_dask(chunks).sum().compute(), moved_bytes() - before))
        return found


def use_three_machines():
    lab.start_cluster("16MiB", servers=3)
    lab.on(3, create).result()
    filled = [lab.on(machine, fill_local_rows).result() for machine in range(3)]
    return filled, lab.on(3, look_from_outside).result(), lab.on(3, sum_with_dask).result()


@pytest.mark.timeout(600)
def test_work_on_local_rows_moves_at_most_a_hundredth():
    filled, seen, sums = lab.run(use_three_machines, machines=4)
    assert [server for server, _ in filled] == [0, 1, 2]
    assert all(moved <= NBYTES / 100 for _, moved in filled)
    assert seen == [3, 1, 2]
    assert all(total == 2 * np.prod(SHAPE) and moved <= NBYTES / 100 for total, moved in sums), sums
