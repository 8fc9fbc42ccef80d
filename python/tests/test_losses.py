"""A scratch cluster saves periodically and at a notice, and fails at once when memory is lost.

Dask workers at different loopback addresses count as different machines. ecosystem/test_leaving.py
has real ones.
"""

import contextlib
import logging
import os
import signal
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp
import numpy as np
import psutil
import pytest
from distributed import Client, Nanny, Scheduler, SpecCluster
from mcomp._jobs import _scratch
from mcomp.errors import ClusterLostError
from support import TIMEOUT, command, kill_pid, stop_pid, wait_until


@pytest.fixture(autouse=True)
def endless_timeout(monkeypatch):
    """A call that waits for its timeout then fails its test."""
    monkeypatch.setattr(_scratch, "_SECTIONS", '[client]\ntimeout = "1h"')


def kinds_in(folder):
    return [mcomp.open_snapshot(path, unsigned=True).kind for path in sorted(folder.glob("*.mcs"))]


def await_new_snapshots(folder, count):
    seen = set(folder.glob("*.mcs"))
    wanted = len(seen) + count

    def look():
        seen.update(folder.glob("*.mcs"))
        return len(seen) >= wanted

    wait_until(look)


def test_periodic_snapshots_beside_many_writers_are_exact_and_stay_few(tmp_path):
    def add(thread):
        count = 0
        while not stop.is_set():
            total.add_at(..., 1, once=f"{thread} {count}")
            count += 1
        return [f"{thread} {number}" for number in range(count)]

    stop = threading.Event()
    with (
        warnings.catch_warnings(record=True, action="always") as warned,
        mcomp.scratch(3, "16MiB", resume=tmp_path, every=0.1, keep=2),
    ):
        total = mcomp.create("total", 3000, "i8", split=True)
        with ThreadPoolExecutor(16) as pool, contextlib.ExitStack() as at_end:
            at_end.callback(stop.set)
            results = pool.map(add, range(16))
            await_new_snapshots(tmp_path, 5)
        keys = [key for result in results for key in result]
    assert not [warning for warning in warned if warning.category is RuntimeWarning]
    assert kinds_in(tmp_path) == ["periodic", "finished"]
    with mcomp.scratch(2, resume=min(tmp_path.glob("*.mcs"))):
        total = mcomp.attach("total")
        for key in total.pending(keys):
            total.add_at(..., 1, once=key)
        assert (total[:] == len(keys)).all()


def test_a_failed_periodic_snapshot_is_a_warning_and_the_job_goes_on(tmp_path):
    link = tmp_path / "link"

    def point_to(target):
        (tmp_path / "next").symlink_to(target)
        (tmp_path / "next").replace(link)

    (tmp_path / "first").mkdir()
    point_to("first")
    with mcomp.scratch(1, "1MiB", resume=link, every="100ms"):
        await_new_snapshots(link, 2)
        with pytest.warns(RuntimeWarning, match="cannot save a snapshot.*link") as warned:  # noqa: PT031
            point_to("/dev/null")
            wait_until(lambda: any(warning.category is RuntimeWarning for warning in warned))
        reminder = r"keep failing, and the last good one, .*mcs, is [12] min old"
        with pytest.warns(RuntimeWarning, match=reminder) as warned:
            wait_until(
                lambda: any("keep failing" in str(warning.message) for warning in warned),
                timeout=60 + TIMEOUT,
            )
        with pytest.warns(RuntimeWarning, match="has a new key") as warned:  # noqa: PT031
            point_to(tmp_path)
            wait_until(lambda: any("new key" in str(warning.message) for warning in warned))
        await_new_snapshots(tmp_path, 2)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"every": "1s"}, "need a folder"),
        ({"every": "soon", "resume": "unused"}, "soon"),
        ({"every": 0, "resume": "unused"}, "out of range"),
    ],
)
def test_an_invalid_interval_is_refused(arguments, text):
    with pytest.raises(ValueError, match=text):
        mcomp.scratch(**arguments)


def pid_of(server):
    return mcomp.status()[server]["pid"]


def kill_with_their_files(cluster, pids):
    """Deletes the segments and the metadata of servers, and kills them. `pids` is by server ID."""
    (daemon,) = {psutil.Process(pid).ppid() for pid in pids.values()}
    # Once a second, the node daemon restores the links to the metadata that a server has locked.
    # We therefore keep it stopped until the servers have exited and released those locks.
    stop_pid(daemon)
    try:
        for server, pid in pids.items():
            os.remove(f"/dev/shm/mcomp.{cluster.name}.{server}")
            for log in Path(cluster.config).parent.glob(f"metadata/*.{server}.*"):
                log.unlink()
            kill_pid(pid)
    finally:
        os.kill(daemon, signal.SIGCONT)


@pytest.mark.parametrize("replicas", [1, 3])
def test_waiting_calls_fail_as_soon_as_memory_is_lost(replicas):
    with mcomp.scratch(3, "4MiB", replicas=replicas) as cluster, ThreadPoolExecutor(8) as pool:
        table = mcomp.put("table", np.ones((3, 4096)), split=True)
        flag = mcomp.create("flag", 3 * 4096, "u8", split=True)
        pids = {server: pid_of(server) for server in (1, 2)}
        for pid in pids.values():
            stop_pid(pid)
        calls = [
            lambda: table.add_at(np.s_[1:], 1),
            lambda: table.add_at(2, 1, once="key"),
            lambda: table.__setitem__(..., 1),
            lambda: mcomp.create("new", 1),
            lambda: mcomp.attach("table"),
            lambda: flag.wait(0, 0),
            lambda: mcomp.snapshot(temporary=True),
        ]
        waiting = [pool.submit(call) for call in calls]
        kill_with_their_files(cluster, pids)
        errors = [future.exception(TIMEOUT) for future in waiting]
        errors += [pool.submit(call).exception(TIMEOUT) for call in calls]
        assert [type(error) for error in errors] == [ClusterLostError] * len(errors), errors
        assert "mcomp start" not in str(errors)
        if replicas == 1:
            assert (table[0] == 1).all()


@pytest.mark.parametrize(
    ("saves", "ending", "raised"),
    [
        (False, mcomp.errors.TimedOutError, ClusterLostError),
        (False, KeyError, KeyError),
        (True, KeyError, ClusterLostError),
        (True, KeyboardInterrupt, KeyboardInterrupt),
    ],
)
def test_leaving_the_block_reports_a_loss_that_no_call_has_seen(tmp_path, saves, ending, raised):
    cluster = mcomp.scratch(3, "1MiB", snapshots=tmp_path if saves else None)
    command("kill", "2")
    os.remove(f"/dev/shm/mcomp.{cluster.name}.2")
    with pytest.raises(raised), cluster:
        raise ending


@contextlib.contextmanager
def dask_on(hosts, **options):
    """Runs a worker at 127.0.0.N for each N in `hosts`."""
    workers = {}
    for name, host in enumerate(hosts):
        workers[name] = {"cls": Nanny, "options": {"host": f"127.0.0.{host}", **options}}
    addresses = {"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
    scheduler = {"cls": Scheduler, "options": addresses}
    with (
        SpecCluster(workers, scheduler, silence_logs=logging.CRITICAL) as dask,
        Client(dask) as client,
    ):
        client.wait_for_workers(len(hosts))
        yield client


def test_dask_keeps_the_last_worker_beside_a_server_and_saves_before_it_is_retired(tmp_path):
    def dispensable():
        return sorted(client.sync(client.scheduler.workers_to_close, target=0))

    with dask_on([2, 2, 3]) as client:
        needed, *others = sorted(client.nthreads())
        with mcomp.scratch(1, "1MiB", on=client, resume=tmp_path):
            assert dispensable() == others
            client.retire_workers(others[:1])
            assert kinds_in(tmp_path) == []
            client.retire_workers([needed])
            assert kinds_in(tmp_path) == ["interrupted"]
            # The machine has stayed after all.
            mcomp.put("state", b"later")
        assert kinds_in(tmp_path) == ["interrupted", "finished"]
        with mcomp.scratch(1, "1MiB", on=client):
            assert dispensable() == []
        assert dispensable() == others[1:]


@pytest.mark.parametrize("how", ["scale", "lifetime"])
def test_a_worker_that_closes_waits_for_the_snapshot(tmp_path, how):
    async def restart(dask_worker):
        # If a heartbeat reaches the scheduler after the retirement, Dask closes the nanny too.
        dask_worker.periodic_callbacks["heartbeat"].stop()
        await dask_worker.heartbeat()
        dask_worker.loop.add_callback(dask_worker.close_gracefully, restart=True)

    with dask_on([2]) as client, mcomp.scratch(1, "1MiB", on=client, resume=tmp_path) as cluster:
        (pid,) = client.run(os.getpid).values()
        wait_until(lambda: client.cluster.workers[0].plugins)
        # The snapshot takes longer than the 5 s that a nanny gives its worker.
        stop_pid(cluster._controller._pid)
        threading.Timer(6, os.kill, [cluster._controller._pid, signal.SIGCONT]).start()
        if how == "scale":
            client.cluster.scale(0)
        else:
            client.run(restart)
        wait_until(lambda: not psutil.pid_exists(pid))
        assert kinds_in(tmp_path) == ["interrupted"]
        if how == "lifetime":
            client.wait_for_workers(1, timeout=TIMEOUT)


def test_running_a_cell_again_resumes_a_lost_cluster(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    with contextlib.closing(mcomp.scratch(1, "1MiB", resume=tmp_path)) as lost:
        saved = mcomp.snapshot()
        psutil.Process(pid_of(0)).parent().kill()
        wait_until(lost._core.has_lost_memory)
        with pytest.raises(ClusterLostError, match="copy what you need"):
            mcomp.scratch()
        with (
            pytest.warns(RuntimeWarning, match="has lost memory"),
            mcomp.scratch(1, "1MiB", resume=tmp_path) as new,
        ):
            assert new.resumed == saved.path


def test_notices_share_a_snapshot_and_sigkill_would_free_the_memory(tmp_path):
    with dask_on([2, 3], env={"PBS_JOBID": "2"}) as client:
        cluster = mcomp.scratch(size="1MiB", on=client, resume=tmp_path)
        table = mcomp.put("table", np.arange(5000), split=True)
        daemons = [psutil.Process(pid_of(server)).parent() for server in (0, 1)]
        stop_pid(cluster._controller._pid)
        try:
            for daemon in daemons:
                daemon.terminate()
            wait_until(lambda: not any(Path("/dev/shm").glob(f"mcomp.{cluster.name}.?")))
            table.add_at(..., 1)
        finally:
            os.kill(cluster._controller._pid, signal.SIGCONT)
        wait_until(cluster._core.has_lost_memory)
        with pytest.raises(ClusterLostError, match="its batch job has ended"):
            cluster.close()
    assert kinds_in(tmp_path) == ["interrupted"]
    with mcomp.scratch(1, resume=tmp_path):
        assert np.array_equal(mcomp.get("table"), np.arange(5000) + 1)


def test_a_killed_command_resumes_from_its_periodic_snapshot(tmp_path):
    scratch = [sys.executable, "-m", "mcomp", "scratch", "--size=1MiB", f"--resume={tmp_path}"]
    job = "import mcomp, os; mcomp.put('state', 7); print(os.environ['MCOMP_CONFIG']); input()"
    line = [*scratch, "--every=100ms", "--", sys.executable, "-uc", job]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as controller:
        config = controller.stdout.readline().strip()
        await_new_snapshots(tmp_path, 2)
        controller.kill()
    wait_until(lambda: not os.path.exists(config))
    with mcomp.scratch(1, resume=tmp_path):
        assert mcomp.get("state") == 7
