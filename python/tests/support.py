"""Processes, waits and memory limits for the tests."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
import tracemalloc
from pathlib import Path
from unittest import mock

import mcomp._jobs._scratch
import pytest

ROOT = Path(__file__).parents[2]
TESTS = Path(__file__).parent
TIMEOUT = 60

MACHINES = pytest.mark.parametrize("machine", [{}, {"MCOMP_PAGER": "a"}], ids=["in place", "pager"])


def has_version(module, *oldest):
    """Returns whether a library is at least as new as this, as in `has_version(np, 2, 1)`."""
    return tuple(map(int, module.__version__.split(".")[: len(oldest)])) >= oldest


def run(*command, **options):
    """Runs a program that must succeed, and returns its output."""
    ended = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.strip()


def command(*arguments):
    """Runs the command `mcomp` for the default cluster."""
    return run(sys.executable, "-m", "mcomp", *arguments)


@contextlib.contextmanager
def program(code, *arguments, **options):
    """Runs Python code in a process with pipes, and kills it at the end of the block."""
    line = [sys.executable, "-uc", "import mcomp, sys\n" + code, *map(str, arguments)]
    with subprocess.Popen(
        line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(event, interval=0.01, timeout=TIMEOUT):
    deadline = time.monotonic() + timeout
    while not event():
        assert time.monotonic() < deadline, "the event did not happen"
        time.sleep(interval)


def scratch(settings=""):
    """A cluster of one server, with a lease that no test reaches. `settings` are further keys of
    `[mapping]`.
    """
    text = f'[client]\ntimeout = "30s"\n[mapping]\nlease = "60s"\n{settings}'
    with mock.patch.object(mcomp._jobs._scratch, "_SECTIONS", text):
        return mcomp.scratch(1, "16MiB")


def as_ordinary_user():
    """A command prefix that makes system calls fail on mapped pages that are not resident."""
    no_device = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        'mount --bind /dev/null /dev/userfaultfd; exec "$@"',
        "sh",
    ]
    prefix = [*no_device, "setpriv", "--bounding-set=-sys_ptrace"]
    # Only a privileged user has these rights to give up.
    is_privileged = (
        os.geteuid() == 0
        and subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode == 0
    )
    return prefix if is_privileged else []


@contextlib.contextmanager
def pager():
    """Runs a pager. The value of the block is its process, and the environment of its programs."""
    variables = {**os.environ, "MCOMP_PAGER": "own"}
    with subprocess.Popen(
        [sys.executable, "-m", "mcomp", "pager"], stdout=subprocess.PIPE, env=variables
    ) as process:
        try:
            assert b"ready" in process.stdout.readline()
            yield process, variables
        finally:
            process.kill()


@contextlib.contextmanager
def memory_cgroup(limit):
    """Creates a cgroup with a limit in bytes, and yields its folder. That needs root."""
    is_v1 = Path("/sys/fs/cgroup/memory").is_dir()
    folder = Path("/sys/fs/cgroup", "memory" if is_v1 else "", f"mcomp-test-{os.urandom(8).hex()}")
    folder.mkdir()
    try:
        (folder / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(limit))
        yield folder
    finally:
        wait_until(lambda: not (folder / "cgroup.procs").read_text())
        folder.rmdir()


def delete_files_of(cluster, prefix=""):
    """systemd-logind does this with `RemoveIPC=yes`. Only names that start with `prefix` go."""
    # The folder goes last, so that its return shows that the node daemon has seen all deletions.
    for path in sorted(Path("/dev/shm").glob(f"{prefix}*{cluster.name}*"), key=Path.is_dir):
        # The folder disappears at once, so that the repair can't race with our deletion.
        doomed = path.rename(path.with_name(f"deleted-{os.getpid()}"))
        subprocess.run(["rm", "-r", doomed], check=True)


def stop(process):
    """Stops all threads of a child."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def stop_pid(pid):
    """Like `stop`, for a process that is not our child.

    Sending SIGSTOP is not enough. The kernel wakes one thread to receive it, and the other threads
    keep serving requests until that one gets a core.
    """
    os.kill(pid, signal.SIGSTOP)

    def has_stopped():
        # A thread can exit while we look.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            threads = Path(f"/proc/{pid}/task").iterdir()
            return all("(stopped)" in (each / "status").read_text() for each in threads)
        assert os.path.exists(f"/proc/{pid}")
        return False

    wait_until(has_stopped)


def has_exited(pid):
    """Returns whether all threads of a process have exited, so that its files are closed."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
    # The main thread is already a zombie while the other threads are still exiting.
    return "(zombie)" in status and "\nThreads:\t1\n" in status


def wait_for_exit(*pids):
    wait_until(lambda: all(map(has_exited, pids)))


def kill_pid(pid):
    """Kills a process and waits until it has exited. It need not be our child.

    Sending SIGKILL is not enough. The process keeps its sockets and locks until each of its threads
    has had a core.
    """
    os.kill(pid, signal.SIGKILL)
    wait_for_exit(pid)


def stop_unless_exited(pid):
    """Like `stop_pid`, for a process that can finish its work and exit at any moment."""

    def is_at_rest():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            threads = Path(f"/proc/{pid}/task").iterdir()
            if all("(stopped)" in (each / "status").read_text() for each in threads):
                return True
        return has_exited(pid)

    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
        wait_until(is_at_rest, interval=0.001)


def await_kernel_function(pid, name):
    """Waits until a process's main thread sleeps in a kernel function whose name contains `name`.

    Python misses a signal that arrives just before a blocking call, so signal it only after this.
    """
    wait_until(lambda: name in Path(f"/proc/{pid}/wchan").read_text())


def await_watched_job(controller):
    """Waits until `mcomp scratch` has told its node daemon which job to end if it is killed.

    The job is already running by then. The controller starts its thread "job" right afterwards.
    """

    def has_thread():
        # A thread can exit while we look.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            threads = Path(f"/proc/{controller.pid}/task").iterdir()
            return any((each / "comm").read_text() == "job\n" for each in threads)
        return False

    wait_until(has_thread)


def check_ctrl_c_ends(call):
    """The call must be one that would otherwise wait for longer than `TIMEOUT`."""
    main = threading.main_thread().ident
    ctrl_c = threading.Timer(0.2, signal.pthread_kill, [main, signal.SIGINT])
    deadline = time.monotonic() + TIMEOUT
    try:
        # The timer starts inside the block, or an early signal would end the whole run of pytest.
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            ctrl_c.start()
            call()
    finally:
        ctrl_c.cancel()
    # Python also raises the exception after a call that has ignored the signal.
    assert time.monotonic() < deadline


def check_exit_waits_for_the_pager(*line):
    """`line` is a command that behaves like capi/tests/exit.c."""
    with scratch(), pager() as (own_pager, variables):
        mcomp.create("word", 1, "u1")
        with subprocess.Popen(
            line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables
        ) as process:
            assert process.stdout.readline() == b"stored\n"
            stop(own_pager)
            process.stdin.close()
            try:
                with pytest.raises(subprocess.TimeoutExpired):
                    process.wait(0.5)
            finally:
                own_pager.send_signal(signal.SIGCONT)
            assert process.wait(TIMEOUT) == 0
        kill_pid(own_pager.pid)
        assert mcomp.raw.read("word") == b"\7"


@contextlib.contextmanager
def memory_below(limit):
    """Checks the peak of what Python and NumPy allocate. A mapped file's pages don't count."""
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < limit, f"the peak was {peak} bytes, and the limit is {limit}"
