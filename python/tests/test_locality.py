"""Split arrays on the machines of the lab: local rows and the chunks of Dask cause no traffic."""

import os
import socket
import subprocess
import sys

import lab
import mcomp
import numpy as np
import pytest
from test_lab import _find_the_lab, pytestmark  # noqa: F401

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
    with array.local.map_copy():
        return array[:: SHAPE[0] // 3, -1].tolist()


def moved_bytes():
    return sum(lab.link(machine)["bytes"] for machine in range(3))


def start_dask_workers():
    line = (
        sys.executable,
        "-m",
        "distributed.cli.dask_worker",
        "m3:8786",
        "--no-nanny",
        "--no-dashboard",
        "--nthreads=1",
    )
    for machine in range(3):
        subprocess.Popen(lab.command_on(machine, *line), stdout=subprocess.DEVNULL)


def sum_with_dask():
    import dask
    from distributed import Client, LocalCluster

    # An idle worker may steal a task. A loaded machine would make that a matter of chance.
    dask.config.set({"distributed.scheduler.work-stealing": False})
    options = {
        "host": socket.gethostbyname("m3"),
        "scheduler_port": 8786,
        "dashboard_address": None,
    }
    with LocalCluster(n_workers=0, **options) as scheduler, Client(scheduler) as client:
        client.wait_for_workers(3, timeout=lab.TIMEOUT_S)
        array, found = mcomp.attach("array"), []
        # Heartbeats count as traffic, and a loaded machine sends many during the workers' imports.
        array.to_dask().sum().compute()
        for chunks in "auto", (512, -1):
            before = moved_bytes()
            found.append((array.to_dask(chunks).sum().compute(), moved_bytes() - before))
        return found


def use_three_machines():
    os.environ |= {
        "DASK_TEMPORARY_DIRECTORY": str(lab.FOLDER),
        "DASK_LOGGING__DISTRIBUTED": "error",
    }
    lab.start_cluster("16MiB", servers=3)
    lab.on(3, create).result()
    filled = [lab.on(machine, fill_local_rows).result() for machine in range(3)]
    seen, sums = lab.on(3, look_from_outside).result(), lab.on(3, sum_with_dask)
    start_dask_workers()
    return filled, seen, sums.result()


@pytest.mark.timeout(600)
def test_work_on_local_rows_moves_at_most_a_hundredth():
    filled, seen, sums = lab.run(use_three_machines, machines=4)
    assert [server for server, _ in filled] == [0, 1, 2]
    assert all(moved <= NBYTES / 100 for _, moved in filled)
    assert seen == [3, 1, 2]
    assert all(total == 2 * np.prod(SHAPE) and moved <= NBYTES / 100 for total, moved in sums), sums
