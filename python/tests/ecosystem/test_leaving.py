"""A job on the real Dask or Ray outlives one of its three machines. leaving.py has its code."""

import os
import sys
from pathlib import Path

import lab
import pages
import pytest
import schedulers
from schedulers import HOME, output, remains, run_in_lab, started
from support import ROOT, wait_until

pytestmark = schedulers.MARKS

JOB = Path(__file__).with_name("leaving.py")
JOB_TIMEOUT_S = 150

RETIRE = """
from distributed import Client
with Client("m0:8786") as client:
    assert client.retire_workers([worker for worker in client.nthreads() if "192.0.2.2:" in worker])
"""


def loop_of_the_manual():
    blocks = pages.blocks((ROOT / "docs/how-to/dask-and-ray.md").read_text())
    (loop,) = [block.code for block in blocks if "ClusterLostError" in block.code]
    return loop


def signal_machine(name):
    output(1, "sh", "-c", f"kill -s {name} -- -1")


def lose_machine(system, mishap):
    """Removes m1. Returns the tasks that had finished before that, and all finished runs."""
    schedulers.create_user()
    if system == "dask":
        # The first server is the snapshot master, because the job's own machine has none.
        schedulers.start_dask(workers=(1, 2, 3))
    else:
        schedulers.start_ray(workers=(1, 2))
    if mishap == "vanishes":
        os.environ["MCOMP_TEST_OUTAGE"] = "5s"
    with started(0, sys.executable, JOB, system, loop_of_the_manual()) as (job, _):
        wait_until(lambda: len(list(HOME.glob("paused-*"))) == 3)
        early = [path.name.split()[0] for path in HOME.glob("runs/*")]
        if mishap == "retired":
            output(0, sys.executable, "-c", RETIRE)
            signal_machine("KILL")
        elif mishap == "batch job ends":
            signal_machine("TERM")
            wait_until(lambda: not remains([1]), interval=0.1)
        elif mishap == "shuts down":
            signal_machine("TERM")
            wait_until(lambda: any(HOME.glob("saved/*.mcs")))
            signal_machine("KILL")
        else:
            lab.link(1, "cut")
        (HOME / "go").touch()
        assert job.wait(JOB_TIMEOUT_S) == 0
        wait_until(lambda: not remains([0, 2, 3]), interval=0.1)
    return early, [path.name.split() for path in HOME.glob("runs/*")]


@pytest.mark.parametrize(
    ("system", "mishap"),
    [("dask", "retired"), ("dask", "batch job ends"), ("dask", "vanishes"), ("ray", "shuts down")],
)
def test_the_job_is_exact_and_repeats_nothing_that_a_notice_has_saved(system, mishap):
    early, runs = run_in_lab(lose_machine, system, mishap, machines=4)
    assert len({cluster for _, cluster in runs}) == 2
    repeated = len(runs) - len({path for path, _ in runs})
    assert repeated == (len(early) if mishap == "vanishes" else 0)


MAPS_A_LOST_SHARD = """
import mcomp
with mcomp.scratch(on=["m0", "m1"], size="1MiB"):
    memory = mcomp.create("table", (2, 4096), split=True).mapped()
    print("mapped", flush=True)
    input()
    memory[1, 0] = 1
"""


def fault_on_a_lost_machine():
    schedulers.create_user()
    schedulers.start_ssh()
    command = ["sh", "-c", '"$@"; kill -l $?', "sh", sys.executable, "-c", MAPS_A_LOST_SHARD]
    with started(2, *command) as (job, _):
        signal_machine("KILL")
        return job.communicate("\n", JOB_TIMEOUT_S)[0]


def test_a_page_fault_does_not_wait_for_a_lost_machine():
    assert run_in_lab(fault_on_a_lost_machine) == "BUS\n"
