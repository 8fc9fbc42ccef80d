"""A scratch cluster restarts its processes when they die, and saves their memory in the end."""

import contextlib
import os
import re
import socket
import subprocess
import sys
import threading
import tomllib
from pathlib import Path

import mcomp
import numpy as np
import psutil
import pytest
from distributed import Client, LocalCluster
from mcomp import _command
from support import TIMEOUT, command, stop_unless_exited, wait_until

SCRATCH = [sys.executable, "-m", "mcomp", "scratch", "--servers=1", "--size=1MiB"]


def find(config, kind, server):
    """Returns the cluster's server or snapshot process with this ID, or None if it is dead."""
    for process in psutil.process_iter(["cmdline"]):
        words = process.info["cmdline"] or []
        if config in words and f" {kind} --id {server} " in " ".join(words):
            return process
    return None


def kill(config, kind, server):
    """Kills a process if it is running, and waits until its node daemon has reaped it."""
    process = find(config, kind, server)
    if process is not None:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
        wait_until(lambda: not process.is_running(), interval=0.001)


def is_serving(server):
    with contextlib.suppress(mcomp.Error):
        return "pid" in mcomp.status()[server]
    return False


def only_snapshot(folder):
    (path,) = folder.glob("*.mcs")
    return mcomp.open_snapshot(path, unsigned=True)


def port_of(config, key):
    host, port = re.search(f'{key} = "(.*):(\\d+)"', Path(config).read_text()).groups()
    return host, int(port)


def test_ten_kills_in_a_row_are_no_crash_loop(tmp_path, caplog):
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path) as cluster:
        counts = mcomp.create("counts", 1000, "i8")
        for _ in range(10):
            kill(cluster.config, "server", 0)
            wait_until(lambda: is_serving(0))
            counts.add_at(..., 1)
    assert (only_snapshot(tmp_path)["counts"][...] == 10).all()
    assert only_snapshot(tmp_path).kind == "finished"
    assert caplog.text.count("was killed by SIGKILL") == 10


@pytest.mark.parametrize(
    "victims",
    [[("server", 1)], [("snapshotter", 0)], [("server", 0), ("server", 1), ("snapshotter", 1)]],
    ids=["server", "master", "most"],
)
def test_a_kill_just_before_the_exit_snapshot_loses_nothing(tmp_path, victims):
    with mcomp.scratch(2, "1MiB", snapshots=tmp_path) as cluster:
        mcomp.put("result", np.arange(30_000), split=True)
        for kind, server in victims:
            find(cluster.config, kind, server).kill()
    with mcomp.scratch(1, "2MiB", resume=tmp_path):
        assert np.array_equal(mcomp.get("result"), np.arange(30_000))


def kill_during_exit_snapshot(folder, victim):
    """Runs a job, checks its results, and returns whether the kill came before they were saved."""

    def interfere():
        # The master creates its temporary file after the cut, and then waits for the copy.
        wait_until(lambda: any(folder.glob(".mcs-*.tmp")) or any(folder.glob("*.mcs")), interval=0)
        with contextlib.suppress(psutil.NoSuchProcess):
            stop_unless_exited(copier.pid)
            if not any(folder.glob("*.mcs")):
                was_in_time.set()
                process.kill()
            copier.resume()

    noise = np.random.default_rng(1).integers(2**63, size=3 << 20)
    was_in_time = threading.Event()
    with mcomp.scratch(2, "16MiB", snapshots=folder) as cluster:
        mcomp.put("noise", noise, split=True)
        process = find(cluster.config, *victim)
        copier = find(cluster.config, "snapshotter", 1)
        killer = threading.Thread(target=interfere)
        killer.start()
    killer.join()
    newest = mcomp.open_snapshot(max(folder.glob("*.mcs")), unsigned=True)
    assert np.array_equal(newest["noise"][...], noise)
    assert not any(folder.glob(".mcs-*.tmp"))
    return was_in_time.is_set()


@pytest.mark.parametrize("victim", [("server", 1), ("snapshotter", 0), ("snapshotter", 1)])
def test_a_kill_during_the_exit_snapshot_loses_nothing(tmp_path, victim):
    assert any(kill_during_exit_snapshot(tmp_path / str(run), victim) for run in range(10))


def test_a_server_that_was_killed_on_request_stays_dead_until_the_exit_snapshot(tmp_path):
    with mcomp.scratch(3, "1MiB", snapshots=tmp_path) as cluster:
        mcomp.put("result", np.arange(30_000), split=True)
        command("kill", "2")
        kill(cluster.config, "server", 1)
        wait_until(lambda: is_serving(1))
        assert find(cluster.config, "server", 2) is None
    assert np.array_equal(only_snapshot(tmp_path)["result"][...], np.arange(30_000))


def test_a_server_is_not_restarted_without_its_memory(tmp_path, caplog):
    cluster = mcomp.scratch(1, "1MiB", snapshots=tmp_path)
    os.remove(f"/dev/shm/mcomp.{cluster.name}.0")
    # `rm -r` would fail if the node daemon restored a link in the folder that it had just emptied.
    Path(cluster.config).with_name("metadata").rename(Path(cluster.config).with_name("deleted"))
    kill(cluster.config, "server", 0)
    with pytest.raises(ConnectionError, match="no snapshot was saved"):
        cluster.close()
    assert "server 0 cannot be restarted, because its memory" in caplog.text
    assert not any(tmp_path.glob("*.mcs"))


def kill_until_given_up(config, kind):
    """Kills a process as often as its node daemon tolerates."""
    for _ in range(20):
        wait_until(lambda: find(config, kind, 0), interval=0.001)
        kill(config, kind, 0)


@pytest.mark.parametrize("kind", ["server", "snapshotter"])
def test_a_crash_loop_ends_the_command_after_the_memory_is_saved(tmp_path, kind):
    job = "import mcomp; mcomp.put('state', b'kept'); print(mcomp.connect().config); input()"
    line = [*SCRATCH, f"--snapshots={tmp_path}", "--", sys.executable, "-uc", job]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(line, text=True, **pipes) as controller:
        kill_until_given_up(controller.stdout.readline().strip(), kind)
        assert controller.wait(TIMEOUT) == 69
        assert f"{kind} 0 keeps dying" in controller.stderr.read()
    assert only_snapshot(tmp_path).get("state") == b"kept"
    assert only_snapshot(tmp_path).kind == "interrupted"


def test_a_crash_loop_ends_a_programs_cluster_after_the_memory_is_saved(tmp_path):
    with contextlib.closing(mcomp.scratch(1, "1MiB", snapshots=tmp_path)) as cluster:
        mcomp.put("state", b"kept")
        kill_until_given_up(cluster.config, "server")
        wait_until(lambda: not Path(cluster.config).exists())
        with pytest.raises(ConnectionError, match=r"server 0 keeps dying.*SIGKILL"):
            cluster.close()
    assert only_snapshot(tmp_path).get("state") == b"kept"
    assert only_snapshot(tmp_path).kind == "interrupted"


def test_a_process_that_cannot_start_says_why_and_keeps_its_memory(tmp_path, caplog):
    def has_warned():
        with contextlib.suppress(BlockingIOError):
            while True:
                squatter.accept()[0].close()
        return "keeps its memory" in caplog.text

    def free_the_name():
        with squatter:
            wait_until(has_warned)

    with mcomp.scratch(1, "1MiB", snapshots=tmp_path) as cluster:
        mcomp.put("state", b"kept")
        command("kill", "0")
        # A server doesn't start while its own user listens on its Unix socket.
        name = tomllib.loads(Path(cluster.config).read_text())["cluster"]["name"]
        host, port = port_of(cluster.config, "address")
        squatter = socket.socket(socket.AF_UNIX)
        squatter.bind(f"\0mcomp.{name}.0.{port}.{host}")
        squatter.listen()
        squatter.setblocking(False)
        user = threading.Thread(target=free_the_name)
        user.start()
    user.join()
    assert re.search("keeps its memory.*keeps dying.*in use", caplog.text)
    assert only_snapshot(tmp_path).get("state") == b"kept"


def socket_of_another_user():
    os.seteuid(54321)
    try:
        return socket.socket()
    finally:
        os.seteuid(0)


@pytest.mark.root("only root can act as another user")
@pytest.mark.parametrize("ports", [None, "21400:21420"])
def test_no_other_user_gets_the_port_of_a_dead_process(ports):
    with mcomp.scratch(1, "1MiB", ports=ports) as cluster:
        mcomp.put("state", b"kept")
        for key, process in [("address", ["0"]), ("snapshot", ["0", "--snapshotter"])]:
            address = port_of(cluster.config, key)
            command("kill", *process)
            with socket_of_another_user() as other:
                other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                with pytest.raises(OSError, match="in use"):
                    other.bind(address)
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(address)
            command("start", *process)
            socket.create_connection(address).close()
        assert mcomp.get("state") == b"kept"


class BrokenJob:
    """A job whose processes are killed at every restart, until `repair` is called."""

    CODE = "import mcomp; mcomp.put('state', b'kept'); print(mcomp.connect().config); input()"
    # The script passes the controller's SIGTERM on to its process group, and so to the controller.
    SCRIPT = """trap 'trap - TERM; kill 0' TERM; exec 3<&0; "$@" <&3 & wait"""

    def __init__(self, folder, *flags):
        self.executable = folder / "mcomp"
        self.log = folder / "log"
        self.repair()
        line = [self.executable, "scratch", "--size=1MiB", f"--snapshots={folder}", *flags, "--"]
        line += ["sh", "-c", self.SCRIPT, "sh", sys.executable, "-uc", self.CODE]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with self.log.open("w") as said:
            self.controller = subprocess.Popen(line, stderr=said, process_group=0, **pipes)
        self.config = self.controller.stdout.readline().decode().strip()
        self.install("#!/bin/sh\nkill -KILL $$\n")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self.controller:
            self.controller.kill()

    def install(self, script):
        new = self.executable.with_name("new")
        new.write_text(script)
        new.chmod(0o700)
        new.replace(self.executable)

    def repair(self):
        self.install(Path(_command.path()).read_text())

    def delete_segment(self, server):
        name = tomllib.loads(Path(self.config).read_text())["cluster"]["name"]
        os.remove(f"/dev/shm/mcomp.{name}.{server}")

    def keeps_memory(self):
        """Waits until the controller has either given up or announced that it goes on trying."""

        def is_announced():
            return re.search("keeps its memory.*keeps dying", self.log.read_text()) is not None

        wait_until(lambda: self.controller.poll() is not None or is_announced())
        return is_announced()


@pytest.mark.parametrize("kind", ["server", "snapshotter"])
def test_a_process_that_dies_at_every_start_keeps_its_memory(tmp_path, kind):
    with BrokenJob(tmp_path, "--servers=1") as job:
        kill(job.config, kind, 0)
        assert job.keeps_memory()
        job.repair()
        assert job.controller.wait(TIMEOUT) == 69
    assert only_snapshot(tmp_path).get("state") == b"kept"


def test_memory_with_most_of_its_replicas_is_kept_until_it_is_discarded(tmp_path):
    with BrokenJob(tmp_path, "--servers=6", "--replicas=3") as job:
        # These two servers share no block.
        for server in (1, 4):
            command("--config", job.config, "kill", str(server))
            job.delete_segment(server)
        kill(job.config, "server", 2)
        assert job.keeps_memory()

        def discard():
            # The controller takes a SIGTERM right after the job's exit for the script's.
            job.controller.terminate()
            return "no snapshot was saved" in job.log.read_text()

        wait_until(discard, interval=0.2)
        job.controller.wait(TIMEOUT)


def test_a_job_does_not_wait_for_dying_replicas_without_memory(tmp_path):
    with BrokenJob(tmp_path, "--servers=3", "--replicas=3") as job:
        command("--config", job.config, "kill", "1")
        job.delete_segment(1)
        job.delete_segment(2)
        kill(job.config, "server", 2)
        assert not job.keeps_memory()
        assert job.controller.returncode == 69
    assert "no snapshot was saved" in job.log.read_text()


@pytest.mark.parametrize("change", ["remove", "add 127.0.0.1:1", "replace 0 127.0.0.1:1"])
def test_the_servers_of_a_scratch_cluster_are_fixed(change):
    line = [sys.executable, "-m", "mcomp", "member", *change.split()]
    result = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert result.returncode == 64
    assert "whose servers are fixed" in result.stderr


def test_a_late_worker_does_not_take_a_restart_for_the_end():
    options = {"n_workers": 1, "threads_per_worker": 1, "dashboard_address": None}
    with (
        LocalCluster(**options) as workers,
        Client(workers) as client,
        mcomp.scratch(1, "1MiB", workers=client) as cluster,
    ):
        command("kill", "0", "--snapshotter")
        command("kill", "0")
        client.restart()
        command("start", "0")
        assert set(client.run(os.getenv, "MCOMP_CONFIG").values()) == {cluster.config}
