"""Scratch clusters on the machines of a lab, through the real sshd, Slurm, Dask and Ray. Each end
leaves nothing.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pytest

sys.path[:0] = [str(Path(__file__).parents[1]), str(Path(__file__).parents[3] / "bench/lab")]
import lab  # noqa: E402
import schedulers  # noqa: E402
from schedulers import as_user, output  # noqa: E402
from support import ROOT, TIMEOUT, wait_until  # noqa: E402

pytestmark = [
    pytest.mark.skipif(
        os.geteuid() != 0 and not os.getenv("MCOMP_TEST_ALL"), reason="a lab needs root"
    ),
    pytest.mark.timeout(lab.TIMEOUT_S + 30),
]

OWNER = Path(__file__).with_name("owner.py")
SCRATCH = [sys.executable, "-m", "mcomp", "scratch", "--size=1MiB"]


@pytest.fixture(autouse=True)
def _find_the_lab(monkeypatch):
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    monkeypatch.setenv("PATH", str(built), prepend=os.pathsep)


def contents(pattern, folder=Path("/proc")):
    """The bytes of all files that can still be read."""
    for path in folder.glob(pattern):
        with contextlib.suppress(OSError):
            yield path.read_bytes() if path.is_file() else b""


def remains(machines=range(3)):
    """The processes and files of mcomp."""
    found = [path.name for path in lab.FOLDER.glob("mcomp*")]
    for machine in machines:
        script = "ls /dev/shm | grep mcomp; pgrep -af '/mcom[p] | --guar[d]'; true"
        found += subprocess.check_output(
            lab.command_on(machine, "sh", "-c", script), text=True
        ).splitlines()
    return found


def prepare(launcher):
    schedulers.create_user()
    getattr(schedulers, f"start_{launcher}")()


@contextlib.contextmanager
def started(machine, *words):
    """Runs a program, and waits for its first line. The value of the block is the process and the
    words of that line.
    """
    with subprocess.Popen(
        as_user(machine, *words), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process, process.stdout.readline().split()
        except BaseException:
            print((schedulers.LOGS / "daemons").read_text()[-5000:], *remains(), sep="\n")
            process.kill()
            raise


def kill(machine, name, target):
    output(machine, "sh", "-c", f"kill -s {name} -- {target}")


def end_in_each_way(launcher):
    prepare(launcher)
    for end in "normal", "Ctrl-C", "kill -9":
        with started(0, sys.executable, OWNER, launcher) as (owner, (pid, secret)):
            assert remains([1])
            public = [
                *contents("*/cmdline"),
                *contents("*/environ"),
                *contents("**/*", schedulers.LOGS),
            ]
            assert not any(secret.encode() in text for text in public)
            if end == "normal":
                owner.stdin.close()
                assert owner.wait(TIMEOUT) == 0
                assert not remains()
            elif end == "Ctrl-C":
                kill(0, "INT", f"-{pid}")
            else:
                kill(0, "KILL", pid)
            wait_until(lambda: not remains())


@pytest.mark.parametrize("launcher", ["ssh", "slurm", "dask", "ray"])
def test_each_end_of_a_program_leaves_nothing(launcher):
    lab.run(end_in_each_way, launcher)


def end_the_command(launcher, on):
    prepare(launcher)
    job = f"{sys.executable} -m mcomp write 0x100000 x -q && echo $PPID && exec cat"
    for name, target, code in [(None, None, 0), ("INT", "-{}", 130), ("KILL", "{}", None)]:
        with started(2, *SCRATCH, "--on", on, "--", "sh", "-c", job) as (controller, (pid,)):
            if name is None:
                controller.stdin.close()
            else:
                kill(2, name, target.format(pid))
            assert controller.stdout.read() == ""
            if code is not None:
                assert (controller.wait(TIMEOUT), remains()) == (code, [])
            wait_until(lambda: not remains())


@pytest.mark.parametrize(("launcher", "on"), [("ssh", "m0,m1"), ("slurm", "slurm")])
def test_each_end_of_the_command_leaves_nothing_on_a_machine_without_a_server(launcher, on):
    lab.run(end_the_command, launcher, on)


def run_batch_jobs():
    prepare("slurm")
    with started(0, *SCRATCH, "--on=slurm", "--", "sh", "-c", "echo; exec cat"):
        output(1, "pkill", "-KILL", "-f", "/mcom[p] ")
    assert all("mcomp" in name and " " not in name for name in remains())
    assert remains([1])
    output(0, "scancel", "1")
    del os.environ["SLURM_JOB_ID"], os.environ["SLURM_JOB_NODELIST"]
    mcomp = f"{sys.executable} -m mcomp"
    job = (
        "scancel --signal=USR1 $SLURM_JOB_ID; "
        f"srun {mcomp} add 0 1 && {mcomp} add 0 0 && {mcomp} snapshot create"
    )
    wrapped = f"{' '.join(SCRATCH)} --on slurm --snapshots saved -- sh -c '{job}'"
    output(
        2, "sh", "-c", 'sbatch --wait --nodes=2 --output=said --wrap "$0" || cat said >&2', wrapped
    )
    *counts, snapshot = (schedulers.HOME / "said").read_text().splitlines()
    return sorted(counts), Path(snapshot).exists(), remains()


def test_a_batch_job_uses_all_nodes_and_removes_what_a_killed_step_has_left():
    assert lab.run(run_batch_jobs) == (["0", "1", "2"], True, [])


def fail_and_find_addresses():
    prepare("ssh")
    failed = subprocess.run(
        as_user(0, *SCRATCH, "--on=m1,m2", "--", "true"),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (failed.returncode, remains()) == (69, [])
    assert "on m2: ssh: connect to host m2" in failed.stderr
    subprocess.check_call(lab.command_on(1, "mount", "-o", "remount,size=1m", "/dev/shm"))
    failed = subprocess.run(
        as_user(0, *SCRATCH, "--on=m0,m1", "--", "true"),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (failed.returncode, remains()) == (69, [])
    assert "on m1: " in failed.stderr
    subprocess.check_call(lab.command_on(1, "mount", "-o", "remount,size=1g", "/dev/shm"))

    # The default route leads away from the other machines.
    script = (
        "ip address add 198.51.100.1/24 dev lo && ip route replace default dev lo src 198.51.100.1"
    )
    subprocess.check_call(lab.command_on(1, "sh", "-c", script))
    return output(
        0,
        *SCRATCH,
        "--on=m1,localhost",
        "--servers=3",
        "--replicas=3",
        "--",
        "sh",
        "-c",
        'cat "$MCOMP_CONFIG"',
    )


def test_a_failed_start_names_the_machine_and_addresses_lead_to_other_machines():
    config = tomllib.loads(lab.run(fail_and_find_addresses))
    assert [server["address"].split(":")[0] for server in config["server"]] == [
        "192.0.2.2",
        "192.0.2.1",
        "192.0.2.2",
    ]
    assert config["snapshot"]["master"] == 1


def stop_one_controller_and_lose_another():
    prepare("ssh")
    job = ["--", "sh", "-c", f"echo $PPID && cat && {sys.executable} -m mcomp write 0 x"]
    with (
        started(0, *SCRATCH, "--on=m0", *job) as (stopped, (pid,)),
        started(2, *SCRATCH, "--on=m1", *job) as (lost, _),
    ):
        kill(0, "STOP", f"-{pid}")
        lab.link(2, "cut")
        start = time.monotonic()
        time.sleep(30)
        assert output(1, "ls", "/dev/shm")
        wait_until(lambda: not output(1, "ls", "/dev/shm"))
        time.sleep(max(start + 55 - time.monotonic(), 0))
        kill(0, "CONT", f"-{pid}")
        # nsenter has stopped with its child.
        stopped.send_signal(signal.SIGCONT)
        stopped.stdin.close()
        assert stopped.wait(TIMEOUT) == 0
    assert lost.returncode != 0
    wait_until(lambda: not remains())


def test_keepalive_finds_a_dead_machine_and_spares_a_stopped_controller():
    lab.run(stop_one_controller_and_lose_another)
