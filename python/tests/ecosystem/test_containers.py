"""Scratch clusters under the limits of a container: 64 MiB of /dev/shm, and a memory cgroup."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

sys.path[:0] = [str(Path(__file__).parents[1]), str(Path(__file__).parents[3] / "bench/lab")]
import lab  # noqa: E402
import schedulers  # noqa: E402
from schedulers import as_user, remains, run_in_lab  # noqa: E402
from support import TIMEOUT, wait_until  # noqa: E402

pytestmark = schedulers.MARKS

PROGRAM = Path(__file__).with_name("in_container.py")
LIMIT_BYTES = 512 << 20


@pytest.fixture
def cgroup():
    is_v1 = Path("/sys/fs/cgroup/memory").is_dir()
    folder = Path("/sys/fs/cgroup", "memory" if is_v1 else "", f"mcomp-test-{os.getpid()}")
    folder.mkdir()
    try:
        (folder / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(LIMIT_BYTES))
        yield folder
    finally:
        wait_until(lambda: not (folder / "cgroup.procs").read_text())
        folder.rmdir()


def counter(cgroup, name):
    for file in "memory.stat", "memory.events", "memory.oom_control":
        if (cgroup / file).exists():
            counters = dict(map(str.split, (cgroup / file).read_text().splitlines()))
            if name in counters:
                return int(counters[name])
    raise KeyError(name)


def prepare(cgroup, step):
    """Returns the command line that runs a function of `PROGRAM` under the limits."""
    schedulers.create_user()
    subprocess.check_call(lab.command_on(0, "mount", "-o", "remount,size=64m", "/dev/shm"))
    enter = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup]
    # The lab's own folders are in memory, so snapshots there would count against the limit.
    return [*enter, *as_user(0, "env", "TMPDIR=/var/tmp", sys.executable, PROGRAM, step)]


def run_step(cgroup, step):
    subprocess.check_call(prepare(cgroup, step), stdin=subprocess.DEVNULL)
    assert not remains()


@pytest.mark.parametrize("step", ["use_every_way", "lose_files", "take_all_memory"])
def test_a_cluster_works_within_the_limits(cgroup, step):
    run_in_lab(run_step, cgroup, step, machines=1)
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
        schedulers.output(0, "sh", "-c", "kill -s STOP -- -1; kill -s KILL -- -1")
        owner.kill()
        owner.wait(TIMEOUT)
    # Only the folder with the configuration is left.
    wait_until(lambda: counter(cgroup, "shmem") < 8 << 20)
    schedulers.output(0, *schedulers.SCRATCH, "--", "true")
    assert not remains()


def test_the_memory_is_private_and_ends_with_its_processes(cgroup):
    run_in_lab(intrude_and_kill, cgroup, machines=1)
