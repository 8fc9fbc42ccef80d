"""Clusters work with the gaps of gVisor, with large pages, and under `ulimit -v`."""

import os
import resource
import subprocess
import sys
from pathlib import Path

import mcomp
import psutil
import pytest
from support import TESTS, TIMEOUT, run, wait_until

MIB = 1 << 20
SANDBOX = [sys.executable, Path(__file__).with_name("sandbox.py")]
MCOMP = [sys.executable, "-m", "mcomp"]

JOB = """
import mcomp, os, sys
from support import kill_pid
MIB = 1 << 20
folder, size = sys.argv[1], sys.argv[2] or None
with mcomp.scratch(1, size, resume=folder) as cluster:
    def memory():
        return os.stat(f"/dev/shm/mcomp.{cluster.name}.0").st_blocks * 512

    old = mcomp.create("old", 8 * MIB, "u1")
    reserved = memory()
    assert reserved > 8 * MIB
    old[:] = 1
    assert mcomp.snapshot()["old"][:].all()
    kill_pid(mcomp.status()[0]["pid"])
    old[0] = 2
    assert old[:].sum() == 8 * MIB + 1
    mcomp.remove("old")
    new = mcomp.create("new", 8 * MIB, "u1")
    assert not new[:].any()
    assert memory() < reserved + 4 * MIB
    with new.map_copy() as copy:
        copy[-1] = 7
    try:
        with new.map():
            pass
    except mcomp.Error as error:
        print(error)
with mcomp.scratch(1, size, resume=folder):
    assert mcomp.get("new").sum() == 7
"""

LARGE_PAGES = """
#include <unistd.h>
long __sysconf(int name);
long sysconf(int name) { return name == _SC_PAGESIZE ? 65536 : __sysconf(name); }
"""


@pytest.fixture(params=["file description locks", "pages of 65536 bytes"])
def host(request, tmp_path_factory):
    """A command prefix that simulates a host, and the reason why that host can't map memory."""
    if "locks" in request.param:
        return SANDBOX, request.param
    library = tmp_path_factory.mktemp("pages") / "pages.so"
    run("cc", "-shared", "-fPIC", "-o", library, "-xc", "-", input=LARGE_PAGES)
    return ["env", f"LD_PRELOAD={library}"], request.param


@pytest.mark.parametrize("size", ["", "16MiB"])
def test_a_job_survives_a_killed_server_reuses_memory_and_resumes(host, size, tmp_path):
    prefix, reason = host
    assert reason in run(
        *prefix, sys.executable, "-c", JOB, tmp_path, size, cwd=TESTS, timeout=TIMEOUT
    )


def test_the_demo_skips_its_pointers(host, tmp_path):
    prefix, _ = host
    (tmp_path / "input").write_bytes(os.urandom(1 << 16))
    assert "mappings need" in run(*prefix, *MCOMP, "demo", tmp_path / "input", timeout=TIMEOUT)


def test_many_cores_do_not_multiply_a_servers_addresses():
    code = """
import mcomp, psutil
mcomp.create("table", 1, "i8")
clients = [mcomp.connect().attach("table") for _ in range(40)]
for table in clients:
    table[0] = 1
server = psutil.Process(mcomp.status()[0]["pid"])
assert server.num_threads() > 40
print(server.memory_info().vms)
"""
    # This is glibc's default on 128 cores.
    limited = ["prlimit", f"--as={4096 * MIB}:", "env", "MALLOC_ARENA_MAX=1024"]
    job = ["prlimit", "--as=unlimited:", sys.executable, "-c", code]
    used = run(*limited, *MCOMP, "scratch", "--size=1MiB", "--", *job, timeout=TIMEOUT)
    assert int(used) < 1024 * MIB


def test_a_server_without_addresses_names_the_limit_and_keeps_serving():
    with mcomp.scratch(1, "1MiB") as cluster:
        table = mcomp.create("table", 1, "i8")
        table[0] = 7
        server = psutil.Process(mcomp.status()[0]["pid"])
        limit = server.memory_info().vms + 16 * MIB
        server.rlimit(resource.RLIMIT_AS, (limit, resource.RLIM_INFINITY))
        clients = []

        def is_rejected():
            try:
                clients.append(mcomp.connect(cluster.config, timeout=0.5).attach("table"))
            except mcomp.Error as error:
                return "`ulimit -v` leaves only" in str(error)
            return False

        wait_until(is_rejected)
        table.add_at([0], 1)
        assert table[0] == 8
        assert server.is_running()


def test_a_size_beyond_the_addresses_names_the_limit():
    line = ["prlimit", f"--as={512 * MIB}", *MCOMP, "scratch", "--size=512MiB", "--", "true"]
    variables = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
    ended = subprocess.run(line, env=variables, capture_output=True, timeout=TIMEOUT, check=False)
    assert b"512 MiB of addresses: raise `ulimit -v`" in ended.stderr
