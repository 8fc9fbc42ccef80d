"""Scratch clusters on one machine, from Python and from the command. ecosystem/test_jobs.py has
several machines.
"""

import contextlib
import os
import pickle
import pty
import re
import select
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import mcomp
import numpy as np
import psutil
import pytest
from distributed import Client, LocalCluster
from support import TIMEOUT, command, program, wait_until

NO_START = f"^the cluster did not start on {os.uname().nodename}: "
SCRATCH = [sys.executable, "-m", "mcomp", "scratch", "--servers=1", "--size=1MiB"]


def processes_with(text):
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            found += [int(path.parent.name)] * (text.encode() in path.read_bytes())
        except OSError:
            continue
    return found


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def remains(config):
    """The files and servers of a cluster."""
    name = Path(config).parent.name.removeprefix("mcomp-")
    return [*Path("/dev/shm").glob(f"*{name}*"), *processes_with(config)]


def test_a_killed_owner_leaves_nothing_although_its_child_lives():
    code = """
import os, numpy as np
cluster = mcomp.scratch(1, "1MiB")
mcomp.put("object", {"a": b"x"})
held = mcomp.get("object")
memory = np.asarray(mcomp.create("mapped", 1), copy=False)
if os.fork() == 0:
    print(cluster.config)
sys.stdin.read()
"""
    pager = f"pager-of-{os.getpid()}"
    with program(code, env=os.environ | {"MCOMP_PAGER": pager}) as owner:
        config = owner.stdout.readline().strip()
        snapshots = Path(config).with_name("snapshots").resolve(strict=True)
        pagers = Path(config).with_name("pagers").stat().st_ino

        def has_pager():
            return f":{pagers} " in Path("/proc/locks").read_text()

        assert has_pager()
        owner.kill()
        wait_until(lambda: not (remains(config) or snapshots.exists() or has_pager()))


def test_the_next_node_daemon_removes_a_dead_cluster_and_no_living_one(tmp_path):
    with (
        program("print(mcomp.scratch(1, '1MiB').config); input()") as owner,
        mcomp.scratch(1, "1MiB") as living,
    ):
        mcomp.write(0, b"kept")
        command("kill", "0")
        config = owner.stdout.readline().strip()
        daemon = parent_of(processes_with(config)[0])
        controller = parent_of(daemon)
        os.kill(controller, signal.SIGSTOP)
        os.kill(daemon, signal.SIGKILL)
        os.kill(controller, signal.SIGKILL)
        wait_until(lambda: not processes_with(config))
        with mcomp.scratch(1, "1MiB", snapshots=tmp_path / "new"):
            wait_until(lambda: not remains(config))
            snapshot = Path(command("snapshot", "create"))
        command("start", "0")
        assert living.read(0, 4) == b"kept"
    assert not remains(living.config)
    assert snapshot.exists()
    assert snapshot.parent == tmp_path / "new"


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"servers": 2, "replicas": 3}, ValueError, "replicas"),
        ({"encrypt": None}, TypeError, "True or False"),
        ({"on": "host"}, ValueError, "list of ssh hosts"),
        ({"on": ["-oProxyCommand=true"]}, ValueError, "not a host"),
        (
            {"servers": 1, "snapshots": "/dev/null/folder"},
            ConnectionError,
            f"{NO_START}.*/dev/null",
        ),
        ({"servers": 1, "size": "64TiB"}, ConnectionError, f"{NO_START}.*server 0"),
    ],
)
def test_a_failed_start_says_why(arguments, error, text, cluster):
    controllers = processes_with(f"--owner={os.getpid()}\0")
    with pytest.raises(error, match=text):
        mcomp.scratch(**arguments)
    assert os.environ["MCOMP_CONFIG"] == cluster.config
    assert processes_with(f"--owner={os.getpid()}\0") == controllers


def relay_until_exit(process, listener, address):
    """Forwards the listener's connections to `address`, and returns the bytes that they carried."""
    host, _, port = address.rpartition(":")
    carried = bytearray()
    other_end = {}
    deadline = time.monotonic() + TIMEOUT
    with contextlib.ExitStack() as sockets:
        while process.poll() is None:
            assert time.monotonic() < deadline, "the process did not exit"
            readable, _, _ = select.select([listener, *other_end], [], [], 0.01)
            for source in readable:
                if source is listener:
                    near = sockets.enter_context(listener.accept()[0])
                    far = sockets.enter_context(socket.create_connection((host, int(port))))
                    other_end |= {near: far, far: near}
                    continue
                data = b""
                with contextlib.suppress(ConnectionError):
                    data = source.recv(65536)
                    other_end[source].sendall(data)
                carried += data
                if not data:
                    del other_end[source]
    return bytes(carried)


@pytest.mark.parametrize(("options", "is_plain"), [({}, False), ({"encrypt": False}, True)])
def test_the_network_sees_a_workers_data_only_without_encryption(options, is_plain, tmp_path):
    payload = b"known plaintext " * 1024
    with (
        mcomp.scratch(1, "1MiB", **options) as cluster,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        assert cluster.status()[0]["allows_plaintext"] == is_plain

        # A copy of the configuration that sends everything over TCP, through our listener.
        text = Path(cluster.config).read_text()
        address = re.search('address = "(.*)"', text)[1]
        text = text.replace(f'"{address}"', f'"127.0.0.1:{listener.getsockname()[1]}"')
        relayed = tmp_path / "mcomp.cfg"
        relayed.write_text(f"{text}\n[client]\nunix = false\nsegment = false\n")
        with mcomp.connect(relayed) as client:
            task = pickle.dumps((client, payload))

        code = """
import pickle
client, payload = pickle.loads(bytes.fromhex(sys.argv[1]))
client.write(0, payload)
"""
        with program(code, task.hex()) as worker:
            carried = relay_until_exit(worker, listener, address)
        assert worker.returncode == 0
        assert cluster.read(0, len(payload)) == payload
    assert len(carried) > len(payload)
    assert (b"known plaintext" in carried) == is_plain


def test_the_command_passes_the_terminal_signals_and_the_exit_code():
    job = """
import os, signal, mcomp
signal.pthread_sigmask(signal.SIG_BLOCK, numbers := [signal.SIGINT, signal.SIGTERM])
print(os.environ["MCOMP_CONFIG"], os.tcgetpgrp(0) == os.getpgrp(), flush=True)
while (number := signal.sigwait(numbers)) == signal.SIGINT:
    print(number.name, mcomp.add(0, 1), flush=True)
raise SystemExit(7)
"""
    terminal, far = pty.openpty()
    line = ["setsid", "--ctty", *SCRATCH, "--", sys.executable, "-c", job]
    with (
        open(terminal, "wb", 0) as keys,
        subprocess.Popen(line, stdin=far, stdout=subprocess.PIPE, text=True) as controller,
    ):
        os.close(far)
        config, has_terminal = controller.stdout.readline().split()
        keys.write(b"\x03")
        assert controller.stdout.readline() == "SIGINT 0\n"
        controller.send_signal(signal.SIGINT)
        assert controller.stdout.readline() == "SIGINT 1\n"
        controller.terminate()
        assert (controller.wait(TIMEOUT), controller.stdout.read(), has_terminal) == (7, "", "True")
    assert not remains(config)


def test_ctrl_c_reaches_a_job_that_has_left_the_process_group():
    job = "import os, sys; os.setpgid(0, 0); print(flush=True); os.read(int(sys.argv[1]), 1)"
    (terminal, far), (reader, writer) = pty.openpty(), os.pipe()
    line = ["setsid", "--ctty", *SCRATCH, "--", sys.executable, "-c", job, str(reader)]
    options = {"stdin": far, "stdout": subprocess.PIPE, "pass_fds": [reader]}
    # The end of the pipe ends the job after a failure.
    with (
        open(terminal, "wb", 0) as keys,
        subprocess.Popen(line, **options) as controller,
        open(writer, "wb"),
    ):
        os.close(far)
        os.close(reader)
        controller.stdout.readline()
        keys.write(b"\x03")
        assert controller.wait(TIMEOUT) == 128 + signal.SIGINT


@pytest.mark.parametrize("is_command", [False, True], ids=["Python", "command"])
def test_a_signal_for_a_checkpoint_ends_no_process(is_command):
    """Slurm sends it to all processes of a step."""
    job = """
import os, signal, mcomp
signal.signal(signal.SIGUSR1, signal.SIG_IGN)
if "MCOMP_CONFIG" not in os.environ:
    mcomp.scratch(1, "1MiB")
mcomp.put("state", b"kept")
print(flush=True)
input()
print(mcomp.snapshot().get("state"))
"""
    line = [
        *([*SCRATCH, "--"] if is_command else ["env", "-u", "MCOMP_CONFIG"]),
        sys.executable,
        "-c",
        job,
    ]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(line, text=True, **pipes) as controller:
        controller.stdout.readline()
        for process in [
            psutil.Process(controller.pid),
            *psutil.Process(controller.pid).children(recursive=True),
        ]:
            process.send_signal(signal.SIGUSR1)
        assert controller.communicate("\n", TIMEOUT)[0] == "b'kept'\n"


def test_a_killed_command_ends_its_job():
    line = [*SCRATCH, "--", "sh", "-c", 'echo "$MCOMP_CONFIG"; exec sleep 600']
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as controller:
        config = controller.stdout.readline().strip()
        # The node daemon learns of the job a moment after its start.
        command("--config", config, "read", "0", "1")
        controller.kill()
        assert controller.stdout.read() == ""
    wait_until(lambda: not remains(config))


@pytest.fixture(scope="module")
def client(cluster):
    options = {"n_workers": 2, "threads_per_worker": 1, "dashboard_address": None}
    with LocalCluster(**options) as workers, Client(workers) as client:
        yield client


def defaults_of_workers(client):
    return set(client.run(lambda: (mcomp._default.name, os.environ["MCOMP_CONFIG"])).values())


def test_two_workers_of_dask_fill_an_array(cluster, client):
    def fill(row):
        mcomp.attach("rows")[row] = mcomp.get("values")[row]

    with mcomp.scratch(size="1MiB", on=client) as own:
        assert len(own.status()) == 1
        rows = mcomp.create("rows", (2, 3))
        mcomp.put("values", [7, 8])
        client.gather(
            [
                client.submit(fill, row, workers=[worker])
                for row, worker in enumerate(client.nthreads())
            ]
        )
        assert client.submit(np.sum, rows).result() == 45
        saved = mcomp.snapshot()
        assert client.submit(np.sum, saved["rows"]).result() == 45
    assert not remains(own.config)
    assert defaults_of_workers(client) == {(cluster.name, cluster.config)}
    # The temporary file is deleted, but open.
    assert not os.path.exists(saved.path)
    assert saved["rows"][1, 2] == 8


def test_a_snapshot_outlasts_its_cluster_also_on_workers(client, tmp_path):
    with mcomp.scratch(2, "1MiB", on=client, snapshots=tmp_path) as own:
        mcomp.put("rows", np.ones((4, 1024)), split=True)
        saved = own.snapshot()
        assert client.submit(lambda saved: saved.restore("rows", to="copy"), saved).result() == [
            "copy"
        ]
        assert own.ls() == ["copy", "rows"]
    assert client.submit(lambda saved: saved["rows"][...].sum(), saved).result() == 4096
    assert mcomp.open_snapshot(saved.path, unsigned=True)["rows"].to_dask().sum().compute() == 4096
    with pytest.raises(ValueError, match=own.name):
        pickle.loads(pickle.dumps(saved)).restore("rows")


def test_workers_of_dask_forget_the_cluster_of_a_killed_owner(cluster, client):
    code = (
        "import distributed; "
        "print(mcomp.scratch(size='1MiB', on=distributed.Client(sys.argv[1])).config); input()"
    )
    with program(code, client.scheduler.address) as owner:
        config = owner.stdout.readline().strip()
        assert {path for _, path in defaults_of_workers(client)} == {config}
    wait_until(
        lambda: (
            defaults_of_workers(client) == {(cluster.name, cluster.config)} and not remains(config)
        )
    )
