"""A scratch cluster's metadata stays small, and never stands in the way of a save."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import mcomp
import numpy as np
import psutil
import pytest
from support import TIMEOUT, delete_files_of, run, wait_until

pytestmark = pytest.mark.filterwarnings("ignore:.*keeps working")


def server_processes():
    return [psutil.Process(server["pid"]) for server in mcomp.status()]


def database_of(cluster):
    return Path(cluster.config).with_name("metadata") / f"{cluster.name}.0.redb"


def kill(process):
    process.kill()
    wait_until(lambda: not process.is_running())


def put_names(numbers):
    for number in numbers:
        mcomp.put(f"name-{number}", np.full(3, number))


def check_resume(folder, count):
    with mcomp.scratch(1, "8MiB", resume=folder):
        for number in range(count):
            assert mcomp.get(f"name-{number}").tolist() == [number] * 3


def test_the_files_stay_small_however_many_calls_there_are():
    # A long name makes large entries, so that few calls cause several compactions.
    name = "n" * 200
    with mcomp.scratch(1, "1MiB") as cluster:
        files = [database_of(cluster), database_of(cluster).with_suffix(".journal")]
        for step in range(2000):
            mcomp.put(name, np.full(3, step), replace=True)
            assert sum(file.stat().st_blocks * 512 for file in files) < 1536 << 10
        kill(*server_processes())
        assert mcomp.get(name)[0] == 1999


def fill_shm():
    with open("/dev/shm/filler", "ab", buffering=0) as filler, contextlib.suppress(OSError):
        while True:
            filler.write(bytes(1 << 20))
    assert psutil.disk_usage("/dev/shm").free == 0


def work_in_a_full_shm(folder):
    run("mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", "/dev/shm")
    with mcomp.scratch(2, "2MiB", snapshots=folder):
        for turn, process in enumerate(server_processes()):
            fill_shm()
            put_names(range(150 * turn, 150 * (turn + 1)))
            kill(process)
        fill_shm()
    Path("/dev/shm/filler").unlink()
    check_resume(folder, 300)


@pytest.mark.root("a mount needs root")
def test_a_full_shm_stops_neither_names_nor_restarts_nor_the_save(tmp_path):
    run("unshare", "--mount", sys.executable, __file__, tmp_path, timeout=4 * TIMEOUT)


def forbid_writes(process):
    process.rlimit(psutil.RLIMIT_FSIZE, (0, psutil.RLIM_INFINITY))


@pytest.mark.parametrize("servers", [1, 3])
def test_an_unwritable_log_loses_no_name(tmp_path, servers):
    with mcomp.scratch(servers, "1MiB", snapshots=tmp_path):
        put_names(range(5))
        for process in server_processes():
            forbid_writes(process)
        put_names(range(5, 10))
    check_resume(tmp_path, 10)


def test_an_unwritable_log_says_where_and_why(tmp_path):
    job = """if True:
        import mcomp, resource, sys
        resource.prlimit(mcomp.status()[0]["pid"], resource.RLIMIT_FSIZE, (0, 0))
        mcomp.put("name", 1)
        sys.stdin.read()
    """
    scratch = [sys.executable, "-m", "mcomp", "scratch", "--servers=1", "--size=1MiB"]
    line = [*scratch, "--", sys.executable, "-c", job]
    warning = r"server 0 keeps working.*/metadata/scratch-.*File too large"
    log = tmp_path / "stderr"
    with log.open("w") as stderr, subprocess.Popen(line, stdin=subprocess.PIPE, stderr=stderr):
        wait_until(lambda: re.search(warning, log.read_text()))


def test_a_server_gets_an_abandoned_log_back_from_the_others(tmp_path):
    with mcomp.scratch(3, "1MiB", snapshots=tmp_path) as cluster:
        process = server_processes()[0]
        forbid_writes(process)
        put_names(range(5))
        wait_until(lambda: not database_of(cluster).exists())
        kill(process)
        put_names(range(5, 10))
    check_resume(tmp_path, 10)


def test_a_server_can_be_killed_after_its_links_were_deleted():
    with mcomp.scratch(1) as cluster:
        (process,) = server_processes()
        put_names(range(5))
        delete_files_of(cluster)
        # The node daemon writes the configuration after it has restored the links.
        wait_until(Path(cluster.config).exists)
        assert database_of(cluster).exists()
        kill(process)
        assert mcomp.get("name-4").tolist() == [4] * 3


def test_a_lone_server_never_returns_with_an_outdated_log(tmp_path):
    with contextlib.closing(mcomp.scratch(1, "1MiB", snapshots=tmp_path)) as cluster:
        (process,) = server_processes()
        forbid_writes(process)
        put_names(range(5))
        # The node daemon restores deleted links, but not this one.
        delete_files_of(cluster)
        wait_until(Path(cluster.config).exists)
        assert not database_of(cluster).exists()
        kill(process)
        with pytest.raises(mcomp.errors.ClusterLostError):
            cluster.close()
    assert not any(tmp_path.glob("*.mcs"))


def test_a_lone_server_warns_at_once_and_writes_its_log_again_when_it_can(tmp_path, recwarn):
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path) as cluster:
        (process,) = server_processes()
        put_names(range(5))
        forbid_writes(process)
        put_names(range(5, 10))
        wait_until(lambda: any("keeps working" in str(each.message) for each in recwarn))
        process.rlimit(psutil.RLIMIT_FSIZE, (psutil.RLIM_INFINITY, psutil.RLIM_INFINITY))
        wait_until(database_of(cluster).exists)
        put_names(range(10, 15))
        kill(process)
        put_names(range(15, 20))
    check_resume(tmp_path, 20)


if __name__ == "__main__":
    work_in_a_full_shm(sys.argv[1])
