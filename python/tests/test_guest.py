"""The library leaves the signals and the descriptors of a program alone."""

import os
import sys

import mcomp
import numpy as np
import pytest
from support import MACHINES, TIMEOUT, run


def output_of(code, *arguments, **variables):
    # The threads of OpenBLAS take signals.
    variables = {**os.environ, "OPENBLAS_NUM_THREADS": "1", **variables}
    line = sys.executable, "-uc", "import mcomp, os, signal, sys\n" + code, *arguments
    return run(*line, env=variables, timeout=TIMEOUT)


@MACHINES
def test_a_daemon_keeps_its_files_and_its_arrays(name, machine, tmp_path):
    array = mcomp.put(name, np.array([1, 2, 3]))
    code = """
array = mcomp.attach(sys.argv[1])
with array.map() as memory:
    if os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
    os.closerange(3, 1024)
    logs = [os.open(f"{sys.argv[2]}/{number}", os.O_WRONLY | os.O_CREAT) for number in range(40)]
    memory[0] = 7
    array[1] = array[0] + 1
    memory[2] = memory[1] + 1
    with mcomp.lock(sys.argv[1]):
        pass
del memory
mcomp._default.close()
for log in logs:
    os.write(log, b"a line")
"""
    output_of(code, name, tmp_path, **machine)
    assert array[...].tolist() == [7, 8, 9]
    assert [log.read_text() for log in tmp_path.iterdir()] == ["a line"] * 40


@MACHINES
def test_a_daemon_imports_the_package_after_the_fork(name, machine):
    array = mcomp.put(name, np.array([1, 2, 3]))
    code = """
import os, select, socket, sys
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
import mcomp
array = mcomp.attach(sys.argv[1])
with array.map() as memory:
    array[0] = 7
    os.closerange(3, 1024)
    sockets = [end for _ in range(20) for end in socket.socketpair()]
    array[1] = memory[0] + 1
    memory[2] = memory[1] + 1
del memory
assert select.select(sockets, [], [], 0)[0] == []
"""
    run(sys.executable, "-c", code, name, env={**os.environ, **machine}, timeout=TIMEOUT)
    assert array[...].tolist() == [7, 8, 9]


@MACHINES
def test_no_thread_takes_a_signal_and_no_handler_changes(name, machine):
    mcomp.create(name, 3)
    code = """
def status(thread, field):
    lines = open(f"/proc/self/task/{thread}/status").read().splitlines()
    return next(int(line.split()[1], 16) for line in lines if line.startswith(field))

def dispositions():
    # The C library uses the signals from 32 on for its threads.
    return [status(os.getpid(), field) % 2**31 for field in ("SigBlk", "SigIgn", "SigCgt")]

before = dispositions()
with mcomp.lock(sys.argv[1]), mcomp.attach(sys.argv[1]).map():
    assert dispositions() == before
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    os.kill(os.getpid(), signal.SIGTERM)
    print(signal.sigwait([signal.SIGTERM]).name)
"""
    assert output_of(code, name, **machine) == "SIGTERM"


def test_a_scratch_cluster_ends_although_signals_are_blocked_and_ignored():
    code = """
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
os.close(0)
with mcomp.scratch(1, "1MiB") as cluster:
    mcomp.raw.write(0, b"x")
print(os.path.exists(cluster.config))
"""
    assert output_of(code) == "False"


@pytest.mark.parametrize(
    ("mode", "reason"), [(0o700, "blocked 0, ignored 0"), (0o600, "not executable")]
)
def test_a_pager_inherits_no_signal_settings_and_its_failure_is_reported(
    name, mode, reason, tmp_path
):
    mcomp.raw.alloc(8, name)
    pager = tmp_path / "pager"
    pager.write_text(f"""#!{sys.executable}
import signal, sys
ignored = [
    number
    for number in (signal.SIGTERM, signal.SIGCHLD)
    if signal.getsignal(number) is signal.SIG_IGN
]
sys.exit(f"blocked {{len(signal.pthread_sigmask(signal.SIG_BLOCK, []))}}, ignored {{len(ignored)}}")
""")
    pager.chmod(mode)
    code = """
import mcomp.shared_memory
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
signal.signal(signal.SIGTERM, signal.SIG_IGN)
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
try:
    mcomp.shared_memory.SharedMemory(sys.argv[1])
except mcomp.errors.MapError as error:
    print(error)
"""
    assert reason in output_of(code, name, MCOMP_PAGER="failing", MCOMP_PROGRAM=str(pager))


def test_background_threads_do_not_read_the_environment(tmp_path):
    """They would crash if the program changed `os.environ` at the same time."""
    source = r"""
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
char *getenv(const char *name) {
    char thread[16];
    prctl(PR_GET_NAME, thread);
    if (strncmp(thread, "mcomp-", 6) == 0) dprintf(1, "%s read %s\n", thread, name);
    return secure_getenv(name);
}"""
    library = tmp_path / "getenv.so"
    run("cc", "-shared", "-fPIC", "-xc", "-", "-o", library, input=source)
    code = """
import subprocess, time
del os.environ["LD_PRELOAD"]
with mcomp.scratch(3, "1MiB"):
    mcomp.create("a", (8, 1024), split=True)
    for server in "012":
        subprocess.run([sys.executable, "-m", "mcomp", "kill", server], stdout=2, check=True)
    # The session's next renewal fails, and looks for new addresses in mcomp.cfg.
    time.sleep(5)
"""
    assert output_of(code, LD_PRELOAD=str(library)) == ""
