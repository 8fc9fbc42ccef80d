"""Silence deletes nothing, and nodes that have lost their controller save before they clean up.

Each job runs on the login node of a lab, and has its servers on the other machines.
"""

import contextlib
import os
import socket
import subprocess

import jobs
import lab
import mcomp
import numpy as np
import psutil
import pytest
from support import TESTS, TIMEOUT, kill_pid, program, wait_until
from test_lab import _find_the_lab, pytestmark  # noqa: F401

SAVED = lab.FOLDER / "saved"
LOG = lab.FOLDER / "job.log"

JOB = """
import jobs
with jobs.scratch({machines}, 4, **{options!r}):
    mcomp.create("table", 100_000, "i8", split=True)[:] = 1
    print()
    sys.stdin.read()
"""


@contextlib.contextmanager
def started(machines, **options):
    """Starts a job, and yields its process. The job ends when its stdin is closed."""
    script = JOB.format(machines=machines, options=options)
    with LOG.open("a") as log, program(script, stderr=log, cwd=TESTS) as job:
        try:
            assert job.stdout.readline() == "\n"
            yield job
        finally:
            print(LOG.read_text())


def controller_of(job):
    (controller,) = psutil.Process(job.pid).children()
    return controller


def is_clean(machine):
    files = subprocess.check_output(lab.command_on(machine, "ls", "/dev/shm"))
    lines = []
    for process in jobs.processes(machine):
        with contextlib.suppress(psutil.NoSuchProcess):
            lines += process.cmdline()
    return b"mcomp" not in files and "--node-daemon" not in lines


def resumed_values():
    with mcomp.scratch(1, resume=SAVED):
        return np.unique(mcomp.get("table")).tolist()


def outlive_an_outage():
    with started(2, resume=str(SAVED)) as job:
        lab.link(1, "cut")
        # The end of the job must wait for the machine, and so must its exit snapshot.
        job.stdin.close()
        wait_until(lambda: "waiting for up to 300 s for m1" in LOG.read_text())
        lab.link(1, "mend")
        assert job.wait(TIMEOUT) == 0
    assert is_clean(0)
    assert is_clean(1)
    return resumed_values()


def test_a_job_waits_for_a_machine_whose_connection_has_broken():
    assert jobs.run(outlive_an_outage, machines=2) == [1]


@contextlib.contextmanager
def separated(first, second):
    """Drops the packets between two machines, both of which still reach all others."""
    route = f"blackhole {socket.gethostbyname(f'm{second}')}"
    jobs.shell(first, f"ip route add {route}")
    yield
    jobs.shell(first, f"ip route delete {route}")


def terminate_in_an_outage(is_endless):
    if is_endless:
        os.environ["MCOMP_TEST_OUTAGE"] = "1s"
    with started(2, resume=str(SAVED)) as job:
        with separated(0, 1):
            controller_of(job).terminate()
            job.stdin.close()
            wait_until(lambda: "we wait for the network" in LOG.read_text())
            if is_endless:
                job.wait(TIMEOUT)
        job.wait(TIMEOUT)
    assert is_clean(0)
    assert is_clean(1)
    return resumed_values() if any(SAVED.glob("*.mcs")) else None


@pytest.mark.parametrize(("is_endless", "expected"), [(False, [1]), (True, None)])
def test_sigterm_waits_for_the_network_but_not_forever(is_endless, expected):
    assert jobs.run(terminate_in_an_outage, is_endless, machines=2) == expected


def lose_sight_of(machine):
    os.environ["MCOMP_TEST_OUTAGE"] = "2s"
    cluster = jobs.scratch(2, 4, resume=SAVED)
    table = mcomp.create("table", 100_000, "i8", split=True)
    table[:] = 1
    with separated(machine, 2):
        with pytest.raises(mcomp.errors.ClusterLostError):
            table[:]
        with pytest.raises(mcomp.errors.ClusterLostError, match="the last automatic snapshot"):
            cluster.close()
    wait_until(lambda: is_clean(0) and is_clean(1))
    return resumed_values()


@pytest.mark.parametrize("machine", [0, 1], ids=["master", "other"])
def test_memory_that_only_the_controller_cannot_reach_is_saved_before_its_loss(machine):
    assert jobs.run(lose_sight_of, machine, machines=2) == [1]


def lose_the_login_node(machines, options):
    os.environ["MCOMP_TEST_OUTAGE"] = "5s"
    with started(machines, **options) as job:
        lab.link(machines, "cut")
        wait_until(lambda: all(is_clean(machine) for machine in range(machines)))
        job.stdin.close()
        job.wait(TIMEOUT)
    return resumed_values() if options else None


@pytest.mark.parametrize(
    ("machines", "options", "expected"),
    [
        (2, {}, None),
        (2, {"resume": str(SAVED)}, [1]),
        (3, {"resume": str(SAVED), "replicas": 3}, [1]),
    ],
)
def test_nodes_that_stay_cut_off_save_and_clean_up(machines, options, expected):
    assert jobs.run(lose_the_login_node, machines, options, machines=machines) == expected


def restart_at_once():
    with started(2, resume=str(SAVED)) as job:
        kill_pid(controller_of(job).pid)
        return resumed_values()


def test_a_restarted_job_waits_for_the_nodes_of_a_killed_controller():
    assert jobs.run(restart_at_once, machines=2) == [1]


def overtake_a_late_save():
    os.environ["MCOMP_TEST_OUTAGE"] = "5s"
    with started(1, resume=str(SAVED)) as job:
        # The node's attempts to save fail until the second run is over.
        jobs.shell(0, f"mount --bind -o ro {SAVED} {SAVED}")
        lab.link(1, "cut")
        kill_pid(controller_of(job).pid)
    with mcomp.scratch(1, resume=SAVED, keep=1):
        mcomp.put("table", np.full(9, 2))
    (own,) = SAVED.glob("*.mcs")
    jobs.shell(0, f"umount --lazy {SAVED}")
    wait_until(lambda: is_clean(0))
    (late,) = set(SAVED.glob("*.mcs")) - {own}
    line = [*lab.MCOMP, "scratch", f"--resume={SAVED}", "--", "true"]
    said = subprocess.run(line, check=True, capture_output=True, text=True).stderr
    assert f"resumed from {own}" in said
    assert f"resume from {late}" in said
    assert (mcomp.open_snapshot(late)["table"][:] == 1).all()
    return resumed_values()


def test_a_late_save_does_not_replace_the_results_of_a_restarted_job():
    assert jobs.run(overtake_a_late_save, machines=1) == [2]
