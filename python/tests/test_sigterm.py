"""SIGTERM ends a program without a handler, and its clusters, even if Python can't run."""

import contextlib
import os
import signal
import socket
import subprocess
import sys

import jobs
import lab
import mcomp
import psutil
import pytest
from support import TESTS, TIMEOUT, await_kernel_function, program, wait_until
from test_lab import _find_the_lab  # noqa: F401
from test_named import have_exited

HANG = """
import ctypes
def hang(library=ctypes.PyDLL):
    lock, mutex = library(None).pthread_mutex_lock, ctypes.create_string_buffer(64)
    lock(mutex)
    print(flush=True)
    lock(mutex)
"""
"""Defines a call that never returns, not even for a signal. With `PyDLL`, it holds the GIL."""


def terminate_in_hang(process, pid):
    assert process.stdout.readline() == "\n"
    await_kernel_function(pid, "futex")
    os.kill(pid, signal.SIGTERM)


def saved_state(folder):
    return mcomp.open_snapshot(max(folder.glob("*.mcs"))).get("state")


TWO_CLUSTERS = """
for name in "ab":
    mcomp.scratch(1, "1MiB", snapshots=f"{sys.argv[1]}/{name}").put("state", name)
# The exit snapshot waits for this process, and the controller says so.
import subprocess
straggler = subprocess.Popen("cat")
hang(getattr(ctypes, sys.argv[2]))
"""

STUCK_IN_HANDLER = """
import signal
from mcomp._jobs._controller import Controller
mcomp.scratch(1, "1MiB", snapshots=sys.argv[1]).put("state", 7)
# Another thread could take the GIL for good as soon as our handler has started.
Controller.begin_to_end = lambda _: hang()
signal.raise_signal(signal.SIGTERM)
"""

OWN_HANDLER = """
import signal
with mcomp.scratch(1, "1MiB", snapshots=sys.argv[1]):
    signal.signal(signal.SIGTERM, lambda *_: mcomp.put("state", "handled"))
    ctypes.PyDLL(None).system(b"kill $PPID; echo; cat")
"""

RANK = """
import multiprocessing.connection
from mcomp._jobs import _collectives, _scratch

class Pair(_collectives.Group):
    rank, size = int(sys.argv[2]), 2
    other = multiprocessing.connection.Connection(int(sys.argv[3]))

    def gather(self, value):
        return self.other.send(value) if self.rank else [value, self.other.recv()]

    def scatter(self, values):
        return self.other.recv() if self.rank else self.other.send(values[1]) or values[0]

    def own_address(self):
        return None

_scratch.group_of = lambda _: Pair()
mcomp.scratch(1, "1MiB", on="torch", snapshots=sys.argv[1])
if Pair.rank == 1:
    mcomp.put("state", 7)
hang()
"""


@pytest.fixture(scope="module")
def terminated(tmp_path_factory):
    """Each program and its folder after SIGTERM. They run at once, because each waits 10 s."""
    root = tmp_path_factory.mktemp("terminated")
    started = {}
    with contextlib.ExitStack() as stack:

        def start(name, folder, code, *arguments, **options):
            job = program(HANG + code, root / folder, *arguments, stderr=subprocess.PIPE, **options)
            started[name] = stack.enter_context(job), root / folder
            return started[name][0]

        own = start("own handler", "own", OWN_HANDLER)
        in_handler = start("in handler", "handler", STUCK_IN_HANDLER)
        stuck = [start(library, library, TWO_CLUSTERS, library) for library in ("PyDLL", "CDLL")]
        for rank, end in enumerate(socket.socketpair()):
            with end:
                passed = end.fileno()
                stuck.append(start(f"rank {rank}", "ranks", RANK, rank, passed, pass_fds=[passed]))
        # These two send the signal themselves, and so get it before the others.
        assert own.stdout.readline() == in_handler.stdout.readline() == "\n"
        for job in stuck:
            terminate_in_hang(job, job.pid)
        yield started


def assert_dies_without_doubt(job):
    assert job.wait(TIMEOUT) == -signal.SIGTERM
    assert "cannot tell" not in job.stderr.read()


@pytest.mark.parametrize("library", ["PyDLL", "CDLL"])
def test_compiled_code_dies_after_all_clusters_have_ended(terminated, library):
    job, folder = terminated[library]
    assert any("waiting for process" in line for line in job.stderr)
    job.stdin.close()
    assert_dies_without_doubt(job)
    assert [saved_state(folder / name) for name in "ab"] == ["a", "b"]


@pytest.mark.parametrize("name", ["rank 1", "rank 0", "in handler"])
def test_a_program_that_holds_the_gil_dies_after_its_cluster_has_ended(terminated, name):
    job, folder = terminated[name]
    assert_dies_without_doubt(job)
    assert saved_state(folder) == 7


def test_a_handler_that_has_replaced_ours_gets_to_run_after_compiled_code(terminated):
    # Once a program that got SIGTERM later has died, we would have ended this one too.
    later, _ = terminated["rank 0"]
    later.wait(TIMEOUT)
    job, folder = terminated["own handler"]
    job.stdin.close()
    assert job.wait(TIMEOUT) == 0
    assert saved_state(folder) == "handled"


@pytest.mark.root("a PID namespace")
def test_compiled_code_dies_as_pid_1(tmp_path):
    code = "import mcomp, sys; mcomp.scratch(1, '1MiB', snapshots=sys.argv[1]).put('state', 7)"
    container = ["unshare", "--pid", "--kill-child", "--mount-proc"]
    line = [*container, sys.executable, "-c", f"{HANG}{code}; hang()", tmp_path]
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
        try:
            (job,) = wait_for_children(process)
            terminate_in_hang(process, job.pid)
            assert process.wait(TIMEOUT) == 128 + signal.SIGTERM
        finally:
            process.kill()
    assert saved_state(tmp_path) == 7


def wait_for_children(process):
    children = psutil.Process(process.pid).children
    wait_until(children)
    return children()


def terminate_in_an_outage():
    code = """
import jobs
with jobs.scratch(2, 4, snapshots=sys.argv[1]):
    memory = mcomp.create("table", 100_000, "i8", split=True).mapped()
    print()
    input()
    memory[-1]
"""
    options = {"stderr": subprocess.PIPE, "cwd": TESTS}
    with program(code, lab.FOLDER / "saved", **options) as job:
        assert job.stdout.readline() == "\n"
        # The page never arrives, but the master still reaches it. That machine ends with the lab.
        jobs.shell(1, f"ip route add blackhole {socket.gethostbyname('m2')}")
        print(file=job.stdin, flush=True)
        await_kernel_function(job.pid, "handle_userfault")
        job.terminate()
        job.wait(TIMEOUT)
        os.set_blocking(job.stderr.fileno(), False)
        return job.returncode, job.stderr.buffer.read().decode()


@pytest.mark.root("a lab needs root")
def test_a_page_fault_dies_without_waiting_for_an_outage():
    status, said = jobs.run(terminate_in_an_outage, machines=2)
    assert status == -signal.SIGTERM, said
    assert "saved an exit snapshot" in said


@pytest.mark.parametrize("numbers", [("SIGTERM", "SIGHUP"), ("SIGHUP", "SIGTERM")])
def test_the_end_of_a_login_session_saves(tmp_path, numbers):
    """At a reboot, systemd sends both signals to every process, and they arrive in any order."""
    code = """
mcomp.scratch(1, "1MiB", snapshots=sys.argv[1]).put("state", 7)
print(flush=True)
sys.stdin.read()
"""
    with program(code, tmp_path) as job:
        assert job.stdout.readline() == "\n"
        owner = psutil.Process(job.pid)
        processes = owner.children(recursive=True)
        # The program comes last, so that it can't begin to save before the node daemon is hit.
        for process in [*reversed(processes), owner]:
            for number in numbers:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.Signals[number])
        wait_until(lambda: have_exited(processes))
    with mcomp.scratch(1, "1MiB", resume=tmp_path):
        assert mcomp.get("state") == 7
