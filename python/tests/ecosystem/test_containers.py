"""Scratch clusters under the limits of a container: 64 MiB of /dev/shm, and a memory cgroup."""

import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import lab
import pytest
import schedulers
from schedulers import as_user, remains, run_in_lab
from support import TIMEOUT, memory_cgroup, wait_for_exit, wait_until

pytestmark = schedulers.MARKS

PROGRAM = Path(__file__).with_name("in_container.py")
LIMIT_BYTES = 512 << 20


@pytest.fixture
def cgroup(request):
    with memory_cgroup(getattr(request, "param", LIMIT_BYTES)) as folder:
        yield folder


def counter(cgroup, name):
    for file in "memory.stat", "memory.events", "memory.oom_control":
        if (cgroup / file).exists():
            counters = dict(map(str.split, (cgroup / file).read_text().splitlines()))
            if name in counters:
                return int(counters[name])
    raise KeyError(name)


def inside(cgroup, *words):
    """Returns the command line that runs a program in a cgroup."""
    return ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup, *words]


def prepare(cgroup, step):
    """Returns the command line that runs a function of `PROGRAM` under the limits."""
    schedulers.create_user()
    subprocess.check_call(lab.command_on(0, "mount", "-o", "remount,size=64m", "/dev/shm"))
    # The lab's own folders are in memory, so snapshots there would count against the limit.
    return inside(cgroup, *as_user(0, "env", "TMPDIR=/var/tmp", sys.executable, PROGRAM, step))


def run_step(cgroup, step):
    subprocess.check_call(prepare(cgroup, step), stdin=subprocess.DEVNULL)
    assert not remains()


@pytest.mark.parametrize(
    ("step", "cgroup"),
    [
        ("use_every_way", LIMIT_BYTES),
        ("lose_files", LIMIT_BYTES),
        ("take_all_memory", LIMIT_BYTES),
        ("fill_with_ever_smaller_arrays", LIMIT_BYTES),
        ("fit_without_a_size", 2 << 30),
        ("compete_for_memory", 2 << 30),
    ],
    indirect=["cgroup"],
)
def test_a_cluster_works_within_the_limits(cgroup, step):
    run_in_lab(run_step, cgroup, step, machines=1)
    assert counter(cgroup, "oom_kill") == 0


def run_full_table(cgroup, *arguments):
    program = sys.executable, PROGRAM.with_name("full_table.py"), *map(str, arguments)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        subprocess.check_call(inside(cgroup, *lab.command_on(0, "env", "-C", folder, *program)))


@pytest.mark.parametrize(("framework", "limit_mib"), [("dask", 1024), ("ray", 1536)])
def test_a_table_that_fills_its_limit_is_saved_beside_its_writers(framework, limit_mib):
    with memory_cgroup(limit_mib << 20) as cgroup:
        run_in_lab(run_full_table, cgroup, framework, limit_mib, 550, 2, machines=1)
        assert counter(cgroup, "oom_kill") == 0


def intrude_and_kill(cgroup):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(prepare(cgroup, "stay"), text=True, **pipes) as owner:
        link, descriptor = owner.stdout.readline().split()
        stranger = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
        for path in link, descriptor:
            assert schedulers.succeeds(0, "head", "-c1", path)
            line = lab.command_on(0, *stranger, "head", "-c1", path)
            assert b"denied" in subprocess.run(line, capture_output=True, check=False).stderr
        assert counter(cgroup, "shmem") > 190 << 20
        pids = schedulers.output(0, "pgrep", "--uid", str(schedulers.USER_ID)).split()
        schedulers.output(0, "sh", "-c", "kill -s STOP -- -1; kill -s KILL -- -1")
        # The next cluster removes the folder only if nobody holds its lock.
        lab.on(0, wait_for_exit, *pids).result()
        owner.kill()
        owner.wait(TIMEOUT)
    # Only the folder with the configuration is left.
    wait_until(lambda: counter(cgroup, "shmem") < 8 << 20)
    schedulers.output(0, *schedulers.SCRATCH, "--", "true")
    assert not remains()


def test_the_memory_is_private_and_ends_with_its_processes(cgroup):
    run_in_lab(intrude_and_kill, cgroup, machines=1)


def move_between_dask_machines(small, large):
    schedulers.create_user()
    for port, cgroups in (8786, small), (8788, large):
        dask = [sys.executable, "-m", "dask"]
        schedulers.start(as_user(0, *dask, "scheduler", f"--port={port}", "--no-dashboard"))
        for machine, cgroup in enumerate(cgroups, start=1):
            worker = [*dask, "worker", f"m0:{port}", "--no-nanny", "--no-dashboard", "--nthreads=1"]
            schedulers.start(inside(cgroup, *as_user(machine, *worker)))
    job = [sys.executable, PROGRAM.with_name("larger_than_a_machine.py")]
    with schedulers.logs_on_failure():
        schedulers.output(0, "env", "TMPDIR=/var/tmp", *job)


def test_an_array_that_fits_no_dask_machine_resumes_on_fewer_and_larger_ones():
    with contextlib.ExitStack() as stack:
        limits = 300, 300, 300, 320, 440
        cgroups = [stack.enter_context(memory_cgroup(mib << 20)) for mib in limits]
        run_in_lab(move_between_dask_machines, cgroups[:3], cgroups[3:], machines=4)
        assert not any(counter(cgroup, "oom_kill") for cgroup in cgroups)


def run_epoch_with_torchrun(cgroups, folder):
    """Runs one rank on a machine in each cgroup. Returns the words that rank 0 prints."""
    launchers = []
    for machine, cgroup in enumerate(cgroups):
        torchrun = ["torchrun", f"--nnodes={len(cgroups)}", f"--node-rank={machine}"]
        torchrun += ["--master-addr=m0", PROGRAM.with_name("shuffled_samples.py")]
        line = inside(cgroup, *as_user(machine, "env", "-C", folder, *torchrun))
        launchers.append(subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE))
    words = launchers[0].communicate()[0].decode().split()
    assert not any(launcher.wait(TIMEOUT) for launcher in launchers)
    assert not remains()
    return words


def shuffle_and_resume(small, large):
    schedulers.create_user()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        os.chown(folder, schedulers.USER_ID, schedulers.USER_ID)
        return [run_epoch_with_torchrun(cgroups, folder) for cgroups in (small, large)]


def test_ranks_shuffle_samples_that_fit_no_machine_and_resume_on_fewer_and_larger_ones():
    small, large = 720 << 20, 900 << 20
    with contextlib.ExitStack() as stack:
        limits = small, small, small, large, large
        cgroups = [stack.enter_context(memory_cgroup(limit)) for limit in limits]
        first, second = run_in_lab(shuffle_and_resume, cgroups[:3], cgroups[3:])
        assert not any(counter(cgroup, "oom_kill") for cgroup in cgroups)
    assert (first[0], second[0]) == ("False", "True")
    assert int(first[1]) == int(second[1]) > small
