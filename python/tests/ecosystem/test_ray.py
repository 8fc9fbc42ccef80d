"""Ray's workers end at any time. That loses no store of an actor to a mapped array, and repeats no
addition of a task that has a key.
"""

import contextlib
import ctypes
import os
import signal
import tempfile
import uuid
from pathlib import Path

import binning
import mcomp
import numpy as np
import pytest
from support import TIMEOUT, wait_until

# Ray reads some of them when it is imported. Without the first one, it listens on all addresses of
# the machine.
os.environ |= {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0"}

import ray  # noqa: E402
from ray.cluster_utils import Cluster  # noqa: E402

PR_SET_CHILD_SUBREAPER = 36
# The rows of the two actors meet within a block.
SHAPE = (2, 100_000)
NODE = {"num_cpus": 1, "object_store_memory": 80 << 20, "include_dashboard": False}


@ray.remote(num_cpus=0)
class Writer:
    """Owns one row. It never syncs."""

    def __init__(self, name, row, pager):
        if pager is not None:
            os.environ["MCOMP_PAGER"] = pager
        self.row = mcomp.attach(name).mapped()[row]

    def add(self, value):
        self.row += value
        return np.unique(self.row).tolist()

    def pid(self):
        return os.getpid()

    def exit_actor(self):
        ray.actor.exit_actor()

    def exit_at_once(self):
        os._exit(1)


# An actor ends normally when its last handle is dropped.
ENDS = {
    "return": None,
    "exit_actor": lambda actor, pid: actor.exit_actor.remote(),
    "ray.kill": lambda actor, pid: ray.kill(actor),
    "SIGTERM": lambda actor, pid: os.kill(pid, signal.SIGTERM),
    "SIGKILL": lambda actor, pid: os.kill(pid, signal.SIGKILL),
    "os._exit": lambda actor, pid: actor.exit_at_once.remote(),
}


@pytest.fixture(scope="module", autouse=True)
def ray_cluster(cluster):
    """Runs Ray, and checks that none of its processes and no pager remains. Orphans become children
    of this process.
    """
    assert ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) == 0
    before = children()
    # The folder has sockets, so its path must be short.
    with (
        tempfile.TemporaryDirectory(prefix="ray-") as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        for variable in ["HOME", "TMPDIR", "RAY_TMPDIR"]:
            patch.setenv(variable, folder)
        patch.setenv("PYTHONPATH", str(Path(__file__).parent))
        # By default, the workers have such a low priority that they starve on a busy machine.
        patch.setenv("RAY_worker_niceness", "0")
        # Even without statistics, Ray asks the metadata services of clouds where it runs. Nothing
        # listens at this proxy.
        patch.setenv("http_proxy", "http://127.0.0.1:9")
        patch.setenv("no_proxy", "127.0.0.1,localhost")
        nodes = Cluster()
        try:
            nodes.add_node(**NODE)
            nodes.connect()
            yield nodes
        finally:
            ray.shutdown()
            nodes.shutdown()
            wait_until(lambda: all(reap(pid) for pid in children() - before))


def children():
    pids = set()
    for path in Path("/proc/self/task").glob("*/children"):
        # The thread may have ended.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pids.update(map(int, path.read_text().split()))
    return pids


def reap(pid):
    """Returns whether a child has ended."""
    try:
        return os.waitpid(pid, os.WNOHANG)[0] == pid
    except ChildProcessError:
        return True


def result(call):
    return ray.get(call, timeout=TIMEOUT)


def end_actor(actors, row, end):
    """Ends an actor, and waits until its process is gone."""
    pid = result(actors[row].pid.remote())
    if ENDS[end] is None:
        del actors[row]
    else:
        ENDS[end](actors[row], pid)
    wait_until(lambda: not Path(f"/proc/{pid}").exists())


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(
    ("is_remote", "leaver"),
    [(True, 0), (True, 1), (False, 0)],
    ids=["starter of the pager", "guest of the pager", "in place"],
)
def test_an_actor_outlives_the_other(name, is_remote, leaver, end):
    array = mcomp.create(name, SHAPE, "i8")
    # A new name makes the first actor start a pager, as on another machine.
    pager = uuid.uuid4().hex[:8] if is_remote else None
    actors = {}
    for row in range(2):
        actors[row] = Writer.remote(name, row, pager)
        assert result(actors[row].add.remote(1)) == [1]
    survivor = 1 - leaver

    # These stores are too young for a write-back.
    assert result([actors[row].add.remote(1) for row in range(2)]) == [[2], [2]]
    end_actor(actors, leaver, end)
    assert result(actors[survivor].add.remote(1)) == [3]
    assert (array[leaver] == 2).all()

    # The pager outlives the last actor too, until the servers have its stores.
    assert result(actors[survivor].add.remote(1)) == [4]
    end_actor(actors, survivor, end)
    assert (array[leaver] == 2).all()
    assert (array[survivor] == 4).all()


def test_the_tasks_of_killed_workers_count_once(tmp_path):
    paths = binning.write_files(tmp_path)
    binning.create_arrays()
    process = ray.remote(binning.process)
    faults = {2: "exit", 5: "kill", 8: "kill"}
    result([process.remote(path, faults.get(number)) for number, path in enumerate(paths)])
    assert binning.pending(paths) == []
    assert binning.exact_arrays(paths) == binning.ONLY_KEYED


def test_a_finished_task_runs_again_only_if_its_node_held_the_result(ray_cluster, name):
    runs = mcomp.create(name, 2, "i8")
    off_head = {"off_head": 1}

    @ray.remote(resources=off_head)
    def task(index, size):
        runs.add_at(index, 1, once=False)
        return bytes(size) if size else None

    node = ray_cluster.add_node(**NODE, resources=off_head)
    # A result above 100 KiB stays on its node until it is fetched. Others go to the caller at once.
    tasks = [task.remote(0, None), task.remote(1, 1 << 20)]
    _, unfinished = ray.wait(tasks, num_returns=2, timeout=TIMEOUT, fetch_local=False)
    assert unfinished == []
    assert runs[:].tolist() == [1, 1]

    # SIGKILL has the same effect, but Ray takes about 15 s to notice it.
    ray_cluster.remove_node(node, allow_graceful=True)
    replacement = ray_cluster.add_node(**NODE, resources=off_head)
    assert result(tasks) == [None, bytes(1 << 20)]
    assert runs[:].tolist() == [1, 2]
    ray_cluster.remove_node(replacement)


def test_a_task_finds_the_scratch_cluster_of_its_job():
    @ray.remote(max_retries=0, max_calls=1)
    def fill():
        mcomp.attach("grid")[0] = 7

    with mcomp.scratch(1, "4MiB", on="ray"):
        grid = mcomp.create("grid", 2)
        result(fill.remote())
        assert grid[0] == 7


def test_only_a_task_needs_once(name):
    hits = mcomp.create(name, 1, "i8")

    def is_refused(**key):
        try:
            hits.add_at(0, 1, **key)
        except mcomp.errors.UsageError as error:
            return "needs once= in a Ray task" in str(error)
        return False

    @ray.remote
    def task():
        return [is_refused(**key) for key in ({"once": 1}, {"once": False}, {}, {})]

    @ray.remote(num_cpus=0)
    class Actor:
        def call(self):
            return is_refused()

    assert result(task.remote()) == [False, False, True, True]
    actor = Actor.remote()
    assert result(actor.call.remote()) is False
