"""SIGTERM ends a program without a handler, and its clusters, even if Python can't run."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import mcomp
import psutil
import pytest
from support import ROOT, TIMEOUT, program, wait_until
from test_lab import _find_the_lab, lab  # noqa: F401

import jobs  # isort: skip

HANG = """
import ctypes
def hang(library=ctypes.PyDLL):
    lock, mutex = library(None).pthread_mutex_lock, ctypes.create_string_buffer(64)
    lock(mutex)
    print(flush=True)
    lock(mutex)
"""
"""Defines a call that never returns, not even for a signal. With `PyDLL`, it holds the GIL."""


def await_kernel_function(pid, name):
    wait_until(lambda: name in Path(f"/proc/{pid}/wchan").read_text())


def terminate_in_hang(process, pid):
    assert process.stdout.readline() == "\n"
    await_kernel_function(pid, "futex")
    os.kill(pid, signal.SIGTERM)


def saved_state(folder):
    return mcomp.open_snapshot(max(folder.glob("*.mcs"))).get("state")


@pytest.mark.parametrize("library", ["PyDLL", "CDLL"])
def test_compiled_code_dies_after_all_clusters_have_ended(tmp_path, library):
    code = f"""
for name in "ab":
    mcomp.scratch(1, "1MiB", snapshots=f"{{sys.argv[1]}}/{{name}}").put("state", name)
# The exit snapshot waits for this process, and the controller says so.
import subprocess
straggler = subprocess.Popen("cat")
hang(ctypes.{library})
"""
    with program(HANG + code, tmp_path, stderr=subprocess.PIPE) as job:
        terminate_in_hang(job, job.pid)
        assert any("waiting for process" in line for line in job.stderr)
        job.stdin.close()
        assert job.wait(TIMEOUT) == -signal.SIGTERM
        assert "cannot tell" not in job.stderr.read()
    assert [saved_state(tmp_path / name) for name in "ab"] == ["a", "b"]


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


def test_a_handler_that_has_replaced_ours_gets_to_run_after_compiled_code(tmp_path):
    code = """
import ctypes, signal
with mcomp.scratch(1, "1MiB", snapshots=sys.argv[1]):
    signal.signal(signal.SIGTERM, lambda *_: mcomp.put("state", "handled"))
    ctypes.PyDLL(None).system(b"kill $PPID; cat")
"""
    with program(code, tmp_path) as job:
        # The controller saves later than we would have ended the cluster.
        wait_until(lambda: any(tmp_path.glob("*.mcs")))
        job.stdin.close()
        assert job.wait(TIMEOUT) == 0
    assert saved_state(tmp_path) == "handled"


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


def test_ranks_in_compiled_code_die_after_their_cluster_has_ended(tmp_path):
    ends = socket.socketpair()

    def start(rank):
        descriptor = ends[rank].fileno()
        return program(HANG + RANK, tmp_path, rank, descriptor, pass_fds=[descriptor])

    with ends[0], ends[1], start(0) as first, start(1) as second:
        for rank in second, first:
            terminate_in_hang(rank, rank.pid)
        for rank in second, first:
            assert rank.wait(TIMEOUT) == -signal.SIGTERM
            assert saved_state(tmp_path) == 7


def terminate_in_an_outage(access):
    code = f"""
import jobs
with jobs.scratch(2, 4, snapshots=sys.argv[1]):
    table = mcomp.create("table", 100_000, "i8", split=True)
    memory = table.mapped()
    print()
    input()
    {access}
"""
    options = {"stderr": subprocess.PIPE, "cwd": ROOT / "bench/lab"}
    with program(code, lab.FOLDER / "saved", **options) as job:
        assert job.stdout.readline() == "\n"
        # This cuts off the login node for good. The other machines end with the lab.
        lab.link(2, "cut")
        print(file=job.stdin, flush=True)
        if "memory" in access:
            await_kernel_function(job.pid, "handle_userfault")
        else:
            assert any("waiting for up to" in line for line in job.stderr)
        job.terminate()
        job.wait(TIMEOUT)
        os.set_blocking(job.stderr.fileno(), False)
        return job.returncode, job.stderr.buffer.read().decode()


@pytest.mark.root("a lab needs root")
@pytest.mark.parametrize("access", ["table[-1]", "memory[-1]"], ids=["call", "page fault"])
def test_sigterm_does_not_wait_for_an_outage(access):
    status, said = jobs.run(terminate_in_an_outage, access, machines=2)
    assert status == -signal.SIGTERM, said
    assert "no snapshot was saved" in said
