"""The one copy of an object on a machine: its users, its end, and the private copy in its place."""

import concurrent.futures
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import warnings
from pathlib import Path

import mcomp
import numpy as np
import pytest
from mcomp._objects import _copies
from support import TIMEOUT, command, program, run

SIZE = 20 << 20
HOLDER = "value = mcomp.get(sys.argv[1])\nprint('holding')\ninput()"

# The program stops after the first part of its file, before it reads the third one.
STOPPING_FILLER = """
import os, signal
def pwrite(*arguments, write=os.pwrite):
    os.pwrite, count = write, write(*arguments)
    os.kill(os.getpid(), signal.SIGSTOP)
    return count
os.pwrite = pwrite
print(mcomp.get(sys.argv[1])["a"].min())
"""

pytestmark = pytest.mark.filterwarnings("error::mcomp.errors.CopyWarning")


def copies(cluster=mcomp._default):
    return sorted(Path("/dev/shm").glob(f"mcomp.{cluster.name}.copy-*"))


def file_of(array):
    """The path and the inode of the mapping that contains an array."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, _, _, _, inode, *path = line.split()
        start, end = (int(address, 16) for address in addresses.split("-"))
        if start <= array.ctypes.data < end:
            return "".join(path), int(inode)
    raise AssertionError("the array is not mapped")


def copy_of(name):
    array = mcomp.get(name)["a"]
    assert array[-1] == 7
    return file_of(array)


@pytest.fixture
def model(name):
    """The name of an object of several parts, and the path of its copy."""
    mcomp.put(name, {"a": np.full(SIZE, 7, "u1")})
    path = Path(copy_of(name)[0])
    path.unlink(missing_ok=True)
    return name, path


def get_privately(name, reason):
    with pytest.warns(mcomp.errors.CopyWarning, match=reason):
        array = mcomp.get(name)["a"]
    assert (array.min(), array.max(), array.flags.writeable) == (7, 7, True)
    assert "mcomp" not in file_of(array)[0]


def test_the_last_holder_removes_the_file_at_its_exit(model):
    name, path = model
    with program(HOLDER, name) as first, program(HOLDER, name) as second:
        assert first.stdout.readline() == second.stdout.readline() == "holding\n"
        assert (path.stat().st_mode & 0o777, copy_of(name)) == (
            0o600,
            (str(path), path.stat().st_ino),
        )
        first.communicate("\n", TIMEOUT)
        assert path.exists()
        second.communicate("\n", TIMEOUT)
        assert not path.exists()


@pytest.mark.parametrize("cleaner", ["get", "exit", "purge"])
def test_the_file_of_a_killed_holder_is_removed(model, cleaner):
    name, path = model
    mcomp.put(f"{name}.other", {"a": np.full(1, 7)})
    other = mcomp.get(f"{name}.other")["a"]
    with program(HOLDER, name) as holder:
        assert holder.stdout.readline() == "holding\n"
    if cleaner == "get":
        mcomp.get(f"{name}.other")
    elif cleaner == "exit":
        run(sys.executable, "-c", "import mcomp")
    else:
        # The servers run, so the command keeps their files. Python's own exit must not help.
        code = "import mcomp, os; os._exit(mcomp._core.main(['mcomp', 'purge', '--yes']))"
        purged = subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, check=False
        )
        assert "stop that server first" in purged.stderr
    assert not path.exists()
    assert Path(file_of(other)[0]).exists()
    mcomp.remove(f"{name}.other")


def test_forked_processes_share_the_hold(model):
    name, path = model
    code = """
import os
value = mcomp.get(sys.argv[1])
if os.fork() == 0:
    sys.exit()
os.wait()
if os.fork() == 0:
    os.closerange(3, 1024)
    input()
    print(value["a"].min())
"""
    with program(code, name) as parent:
        assert parent.wait(TIMEOUT) == 0
        assert path.exists()
        assert parent.communicate("\n", TIMEOUT)[0] == "7\n"
    assert not path.exists()


def test_a_worker_of_multiprocessing_removes_its_file(model):
    name, path = model
    code = """
import multiprocessing, os
kept = []
context = multiprocessing.get_context("fork")
worker = context.Process(target=lambda: kept.append(mcomp.get(sys.argv[1])))
worker.start()
worker.join()
print(worker.exitcode, os.path.exists(sys.argv[2]))
"""
    with program(code, name, path) as parent:
        assert parent.stdout.read() == "0 False\n"


def test_results_need_no_descriptors_and_stray_stores_are_private(model):
    name, _ = model
    first = mcomp.get(name)["a"]
    descriptors = len(os.listdir("/proc/self/fd"))
    others = [mcomp.get(name)["a"] for _ in range(50)]
    assert len(os.listdir("/proc/self/fd")) < descriptors + 10
    ctypes.memset(first.ctypes.data, 9, 1)
    assert (first[0], others[0][0], mcomp.get(name)["a"][0]) == (9, 7, 7)


def test_results_outlast_a_restore_and_the_cluster():
    with mcomp.scratch(1, "1MiB") as cluster:
        mcomp.put("model", [np.full(9, 1)])
        snapshot = command("snapshot", "create", "--temporary")
        found = mcomp.get("model")
        mcomp.put("model", [np.full(9, 2)], replace=True)
        found += mcomp.get("model")
        command("restore", snapshot)
        mcomp.reconnect()
        found += mcomp.get("model")
        mcomp.put("model", [np.full(9, 3)], replace=True)
        found += mcomp.get("model")
        assert len(copies(cluster)) == 4
    assert copies(cluster) == []
    assert [array[-1] for array in found] == [1, 2, 1, 3]


@pytest.mark.parametrize("end", [signal.SIGCONT, signal.SIGKILL])
def test_a_stopped_filler_delays_others_only_briefly(model, end, monkeypatch):
    name, path = model
    with program(STOPPING_FILLER, name) as filler:
        os.waitpid(filler.pid, os.WUNTRACED)
        with monkeypatch.context() as patch:
            patch.setattr(_copies, "STALL_SECONDS", 0.1)
            get_privately(name, "stopped")
        filler.send_signal(end)
        if end == signal.SIGKILL:
            # Until it has exited, it holds its lock and looks like a stopped filler.
            filler.wait(TIMEOUT)
        array = mcomp.get(name)["a"]
        assert (array.min(), file_of(array)[0]) == (7, str(path))
        assert filler.stdout.read() == ("7\n" if end == signal.SIGCONT else "")
    assert not Path(f"{path}-new").exists()


def test_a_filler_starts_again_after_a_replacement(model):
    name, path = model
    with program(STOPPING_FILLER, name) as filler:
        os.waitpid(filler.pid, os.WUNTRACED)
        mcomp.put(name, {"a": np.full(SIZE, 8, "u1")}, replace=True)
        filler.send_signal(signal.SIGCONT)
        assert filler.stdout.read() == "8\n"
    assert not Path(f"{path}-new").exists()


ONLY_ROOT = pytest.mark.root("only root can give a file to another user")


@pytest.mark.parametrize("is_foreign", [False, pytest.param(True, marks=ONLY_ROOT)])
@pytest.mark.parametrize("suffix", ["", "-new"])
def test_files_and_links_of_strangers_are_left_alone(model, suffix, is_foreign):
    def foreign_file():
        planted.touch(0o600)
        os.truncate(planted, victim.stat().st_size)
        os.chown(planted, 65534, -1)

    def open_file():
        planted.touch()
        os.truncate(planted, victim.stat().st_size)
        planted.chmod(0o666)

    name, path = model
    planted, victim = Path(f"{path}{suffix}"), Path(f"/dev/shm/victim-of-{path.name}")
    try:
        victim.touch(0o600)
        os.truncate(victim, len(mcomp.raw.read(name)))
        for plant in (
            foreign_file if is_foreign else open_file,
            lambda: planted.symlink_to(victim),
            lambda: planted.hardlink_to(victim),
        ):
            plant()
            get_privately(name, planted.name)
            _copies.remove_unused()
            planted.unlink()
        os.mkfifo(planted, 0o600)
        get_privately(name, planted.name)
        assert victim.stat().st_blocks == 0
    finally:
        victim.unlink()
        planted.unlink(missing_ok=True)


def test_a_failed_write_gives_a_private_copy(model):
    name, path = model
    code = """
import resource, warnings
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
with warnings.catch_warnings(record=True) as caught:
    print(mcomp.get(sys.argv[1])["a"].min(), caught[0].category.__name__)
"""
    with program(code, name) as limited:
        assert limited.stdout.read() == "7 CopyWarning\n"
    assert list(path.parent.glob(f"{path.name}*")) == []


@pytest.mark.root("a mount needs root")
def test_a_small_folder_gives_a_private_copy(model):
    code = """if True:
        import mcomp, os, subprocess, sys
        mcomp.ls()  # reads mcomp.cfg, which the mount hides
        subprocess.run("mount -t tmpfs -o size=1m tmpfs /dev/shm".split(), check=True)
        sys.stderr = sys.stdout
        print(mcomp.get(sys.argv[1])["a"].min(), os.listdir("/dev/shm"))
    """
    output = run("unshare", "--mount", sys.executable, "-c", code, model[0])
    assert "768 KiB are available" in output
    assert output.endswith("7 []")


def get_with_threads(name, count, processes):
    """The files that `count` threads get at the same time as those of the other processes."""

    def get(_):
        threads.wait(TIMEOUT)
        return mcomp.get(name)["a"]

    warnings.simplefilter("error", mcomp.errors.CopyWarning)
    threads = threading.Barrier(count)
    with concurrent.futures.ThreadPoolExecutor(count) as pool:
        mcomp.barrier(name, processes, timeout=TIMEOUT)
        arrays = list(pool.map(get, range(count)))
    files = {file_of(array) for array in arrays if array[-1] == 7}
    mcomp.barrier(name, processes, timeout=TIMEOUT)
    return files


@pytest.mark.parametrize(("processes", "threads"), [(8, 1), (4, 50)])
def test_many_readers_share_one_copy_without_an_error(model, processes, threads):
    name, path = model
    with multiprocessing.get_context("fork").Pool(processes) as pool:
        found = pool.starmap(get_with_threads, [(name, threads, processes)] * processes, 1)
    [(shared, _)] = set.union(*found)
    assert shared == str(path)
