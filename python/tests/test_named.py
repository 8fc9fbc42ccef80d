"""Scratch clusters that have a name, and stay until they are stopped."""

import contextlib
import fcntl
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp._jobs._named
import numpy as np
import psutil
import pytest
from support import (
    TIMEOUT,
    command,
    delete_files_of,
    has_exited,
    program,
    run,
    stop_pid,
    wait_until,
)

SCRATCH = [sys.executable, "-m", "mcomp", "scratch"]


def listed(name):
    clusters = json.loads(command("--json", "scratch", "--list"))["clusters"]
    return [entry for entry in clusters if entry["name"] == name]


def processes_of(name):
    """The controller, followed by its descendants."""
    [entry] = listed(name)
    controller = psutil.Process(entry["pid"])
    return [controller, *controller.children(recursive=True)]


def have_exited(processes):
    return all(not process.is_running() or has_exited(process.pid) for process in processes)


@pytest.fixture
def name(cluster):
    name = "test-" + uuid.uuid4().hex
    yield name
    subprocess.run([*SCRATCH, "--stop", name], capture_output=True, check=False, timeout=TIMEOUT)
    for client in list(mcomp._jobs._named._defaults):
        with contextlib.suppress(mcomp.Error):
            client.close()
    assert listed(name) == []
    assert os.environ["MCOMP_CONFIG"] == cluster.config


def test_a_cluster_belongs_to_nothing_of_its_starter(name, tmp_path):
    code = f"""
with mcomp.scratch(name={name!r}):
    mcomp.create("table", 3, fill_value=7)
print("loaded")
sys.stdin.read()
"""
    reader, writer = os.pipe()
    options = {"stderr": subprocess.PIPE, "start_new_session": True, "pass_fds": [writer]}
    with program(code, cwd=tmp_path, **options) as loader, open(reader) as inherited:
        os.close(writer)
        assert loader.stdout.readline() == "loaded\n"
        assert psutil.Process(loader.pid).children() == []
        os.killpg(loader.pid, signal.SIGKILL)
        [line] = loader.stderr.readlines()
        assert f"`mcomp scratch --stop {name}`" in line
        assert inherited.read() == ""
    processes = processes_of(name)
    assert {process.cwd() for process in processes} == {"/"}

    named = mcomp.connect(name=name)
    assert mcomp.ls("table") == []
    assert named.attach("table")[:].tolist() == [7, 7, 7]
    named.stop()
    assert list(Path("/dev/shm").glob(f"*{named._core.name}*")) == []
    assert have_exited(processes[1:])
    wait_until(lambda: have_exited(processes))
    with pytest.raises(ConnectionError, match="no running cluster"):
        mcomp.connect(name=name)
    named.stop()


def test_closing_restores_the_default_and_saves_nothing(name, cluster, tmp_path):
    first = mcomp.scratch(name=name, resume=tmp_path)
    mcomp.create("table", 3)
    with mcomp.scratch(name=name) as again:
        assert again is first
    assert os.environ["MCOMP_CONFIG"] == first.config
    assert repr(first).startswith(f"<mcomp.Cluster {name!r}")
    first.close()
    assert os.environ["MCOMP_CONFIG"] == cluster.config
    assert list(tmp_path.glob("*.mcs")) == []
    assert mcomp.connect(name=name).ls() == ["table"]


def test_options_must_agree_with_the_running_cluster(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("link").symlink_to("saved")
    config = mcomp.scratch(2, name=name, resume="saved", every=600, compress=False).config
    for options in (
        {},
        {"servers": 2, "replicas": 1, "keep": 3, "encrypt": True, "resume": "saved"},
        {"every": "10min", "resume": "link", "snapshots": tmp_path / "saved/"},
    ):
        assert mcomp.scratch(name=name, **options).config == config
    for options, text in (
        (
            {"servers": 1, "compress": True},
            "compress=false .*servers=2 instead of servers=1",
        ),
        ({"size": "1MiB"}, "no size instead of size=1MiB"),
        ({"resume": "other"}, "instead of resume=.*/other"),
    ):
        with pytest.raises(ValueError, match=text):
            mcomp.scratch(name=name, **options)
    assert not Path("other").exists()


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"on": ["a"]}, ValueError, "permanent cluster"),
        ({"workers": "ray"}, ValueError, "permanent cluster"),
        ({"name": "a/b"}, ValueError, "cannot name a cluster"),
        ({"name": 7}, TypeError, "pass a string"),
        ({"servers": 2, "replicas": 3}, ValueError, "replicas"),
        ({"resume": "/nonexistent/a.mcs"}, mcomp.Error, "a.mcs"),
    ],
)
def test_a_failed_start_leaves_the_name_free(name, options, error, text):
    with pytest.raises(error, match=text):
        mcomp.scratch(**{"name": name} | options)
    assert listed(name) == []


@pytest.mark.parametrize("ending", ["stop", "SIGTERM", "SIGKILL", "logout"])
def test_a_successor_resumes_from_the_newest_state(name, tmp_path, ending):
    first = mcomp.scratch(name=name, resume=tmp_path)
    table = mcomp.create("table", 1 << 20, fill_value=1)
    mcomp.snapshot()
    table[:] = 2
    first.close()
    processes = processes_of(name)
    if ending == "stop":
        first.stop()
    elif ending == "logout":
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGTERM)
                process.send_signal(signal.SIGHUP)
    else:
        processes[0].send_signal(signal.Signals[ending])
    # A slow controller is listed as unresponsive, and might not have seen the signal yet.
    wait_until(lambda: all(entry["state"] == "stopping" for entry in listed(name)))

    second = mcomp.scratch(name=name, resume=tmp_path)
    assert second.config != first.config
    assert second.resumed is not None
    first.stop()
    assert mcomp.attach("table")[-1] == 2


WRITER = """
import itertools, os, mcomp
mcomp.connect(name={name!r})
steps = mcomp.attach("steps")
if {change!r} == "store":
    steps = steps.map().__enter__()
for step in itertools.count(1):
    if {change!r} == "create":
        mcomp.create(f"step-{{step}}", 1)
    else:
        steps[0] = step
    os.pwrite(1, b"%20d" % step, 0)
"""


@pytest.mark.parametrize(
    ("change", "end"),
    [("write", "stop"), ("create", "terminate"), ("store", "stop"), ("write", "kill")],
)
def test_the_last_snapshot_has_every_acknowledged_change(name, tmp_path, change, end):
    folder, acknowledged = tmp_path / "saved", tmp_path / "acknowledged"
    cluster = mcomp.scratch(name=name, resume=folder)
    mcomp.put("ballast", np.random.default_rng(0).random(1 << 20))
    mcomp.create("steps", 1, "i8")
    processes = processes_of(name)
    line = [sys.executable, "-c", WRITER.format(name=name, change=change)]
    with acknowledged.open("w") as file, subprocess.Popen(line, stdout=file) as writer:
        try:
            wait_until(acknowledged.read_text)
            if end == "stop":
                cluster.stop()
            else:
                getattr(processes[0], end)()
            assert writer.wait(TIMEOUT) != 0
        finally:
            writer.kill()
    wait_until(lambda: have_exited(processes))
    assert len(list(folder.glob("*.mcs"))) == 1
    mcomp.scratch(name=name, resume=folder)
    saved = len(mcomp.ls("step-")) if change == "create" else mcomp.attach("steps")[0]
    assert saved >= int(acknowledged.read_text())


def test_a_stop_warns_of_a_mapping_that_it_cannot_pause(name, tmp_path):
    mcomp.scratch(name=name, resume=tmp_path)
    mcomp.create("steps", 1, "i8")
    code = "import mcomp\nwith mcomp.attach('steps').map(): input('mapped\\n')"
    line = [sys.executable, Path(__file__).with_name("old_kernel.py"), sys.executable, "-c", code]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        try:
            assert writer.stdout.readline() == b"mapped\n"
            line = [*SCRATCH, "--quiet", "--stop", name]
            said = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=True)
        finally:
            writer.kill()
    assert "are not saved" in said.stderr
    assert len(list(tmp_path.glob("*.mcs"))) == 1


def test_a_dead_cluster_frees_its_name(name):
    first = mcomp.connect(command("scratch", "--name", name))
    first.create("table", 3)
    controller, node_daemon, *_ = processes_of(name)
    node_daemon.kill()
    wait_until(lambda: have_exited([controller]))
    assert mcomp.scratch(name=name).ls() == []


def test_a_cluster_that_has_lost_its_memory_makes_way_for_a_resume(name, tmp_path):
    first = mcomp.scratch(name=name, size="1MiB", resume=tmp_path)
    first.create("table", 3, fill_value=7)
    first.snapshot()
    first.close()
    controller, *others = processes_of(name)
    [server] = [process for process in others if "server" in process.cmdline()]
    for mapping in server.memory_maps():
        if mapping.path.startswith("/dev/shm/"):
            Path(mapping.path).unlink(missing_ok=True)
    server.kill()
    wait_until(lambda: have_exited([controller]))
    assert mcomp.scratch(name=name, resume=tmp_path).attach("table")[0] == 7


def test_a_job_does_not_wait_for_the_cluster_that_it_has_started(name, tmp_path):
    line = [*SCRATCH, "--snapshots", tmp_path, "--", *SCRATCH, "--name", name]
    job = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=True)
    assert "still running" not in job.stderr


def test_a_cluster_keeps_its_name_and_memory_while_it_cannot_save(name, tmp_path):
    folder = tmp_path / "saved"
    mcomp.scratch(name=name, resume=folder).create("table", 3, fill_value=7)
    folder.rename(tmp_path / "away")
    folder.touch()
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with contextlib.ExitStack() as stack:
        stopper = stack.enter_context(subprocess.Popen([*SCRATCH, "--stop", name], **pipes))
        stack.callback(stopper.kill)
        assert "keeps its memory" in stopper.stderr.readline()
        with pytest.raises(ConnectionError, match="not finished its stop: cannot save") as refusal:
            mcomp.connect(name=name)
        [config] = re.findall(r'mcomp.connect\("(.*?)"\)', str(refusal.value))
        with mcomp.connect(config) as rescuer:
            rescuer.attach("table").add_at([0], 1)
        line = [*SCRATCH, "--name", name, "--resume", folder]
        starter = stack.enter_context(subprocess.Popen(line, **pipes))
        stack.callback(starter.kill)
        assert "which is stopping: cannot save" in starter.stderr.readline()
        folder.unlink()
        assert stopper.wait(TIMEOUT) == 0
        assert starter.wait(TIMEOUT) == 0
    assert mcomp.connect(name=name).attach("table")[0] == 8


def test_sixteen_programs_share_one_cluster_although_the_first_is_killed(name):
    code = f"""
print("ready")
sys.stdin.readline()
print(mcomp.scratch(name={name!r}).config)
"""
    with contextlib.ExitStack() as stack:
        programs = []
        for _ in range(16):
            programs.append(stack.enter_context(program(code, start_new_session=True)))
        for each in programs:
            assert each.stdout.readline() == "ready\n"
        first, *others = programs
        print(file=first.stdin, flush=True)
        wait_until(lambda: psutil.Process(first.pid).children() or listed(name))
        for each in others:
            print(file=each.stdin, flush=True)
        for process in psutil.Process(first.pid).children():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        first.kill()
        configs = {each.stdout.readline().strip() for each in others}
    assert configs == {entry["config"] for entry in listed(name)}
    assert len(configs) == 1


def test_many_threads_join_and_stop_without_errors(name, tmp_path):
    mcomp.scratch(name=name, snapshots=tmp_path).close()
    with ThreadPoolExecutor(100) as pool:
        clients = list(pool.map(lambda _: mcomp.connect(name=name), range(200)))
        assert len({client.config for client in clients}) == 1
        list(pool.map(lambda client: client.stop(), clients[:8]))
    assert len(list(tmp_path.glob("*.mcs"))) == 1


def test_the_command_runs_programs_in_the_cluster(name):
    run(*SCRATCH, "--name", name, "--", *SCRATCH[:-1], "write", "0", "kept")
    assert "kept" in run(*SCRATCH, "--name", name, "--", *SCRATCH[:-1], "read", "0", "4")
    assert subprocess.call([*SCRATCH, "--name", name, "--", "sh", "-c", "exit 7"]) == 7
    assert subprocess.call([*SCRATCH, "--name", name, "--", "/nonexistent"]) == 127
    assert f"{name} " in command("scratch", "--list")
    with program("mcomp.ls()", stderr=subprocess.PIPE, env={}, cwd="/") as lost:
        assert f'mcomp.scratch(name="{name}")' in lost.stderr.read()
    command("scratch", "--stop", name)
    assert subprocess.call([*SCRATCH, "--stop", name]) == 69


@pytest.mark.parametrize("servers", [1, 2])
def test_the_memory_is_mapped_in_place_after_a_logout(name, servers):
    cluster = mcomp.scratch(servers, name=name)
    table = mcomp.create("table", 1 << 16, fill_value=7, split=True)
    delete_files_of(cluster._core)
    wait_until(lambda: listed(name) and Path(cluster.config).exists())
    code = f"""
with mcomp.connect(name={name!r}).attach("table").map() as memory:
    memory += 1
    mappings = [line.split() for line in open("/proc/self/maps") if " rw-s " in line]
    print(len({{words[5] for words in mappings if words[5].startswith("/memfd:/dev/shm/")}}))
"""
    with program(code) as latecomer:
        assert latecomer.stdout.read() == f"{servers}\n"

    # The metadata has returned too, so the servers survive a kill.
    for status in mcomp.status():
        server = psutil.Process(status["pid"])
        server.kill()
        wait_until(lambda: not server.is_running())  # noqa: B023
    assert mcomp.ls() == ["table"]
    assert (table[:] == 8).all()


def test_the_list_shows_how_much_a_cluster_holds(name):
    mcomp.scratch(2, name=name).create("table", 20 << 20, "u1", split=True)
    [entry] = listed(name)
    assert 20 << 20 <= entry["memory_bytes"] < 40 << 20
    assert re.search(rf"{name} +running +{entry['pid']} +[23]\d MiB", command("scratch", "--list"))


def test_a_folder_that_others_can_write_to_is_no_cluster(name):
    fake = Path("/dev/shm", f"mcomp-scratch-{os.urandom(6).hex()}")
    with contextlib.ExitStack() as stack:
        fake.mkdir()
        stack.callback(shutil.rmtree, fake)
        fake.chmod(0o770)
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(fake / f"name.{name}"))
        listener.listen()
        fcntl.lockf(stack.enter_context(open(fake / "guards", "w")), fcntl.LOCK_EX)
        (fake / "mcomp.cfg").touch()
        assert listed(name) == []
        with program("mcomp.ls()", stderr=subprocess.PIPE, env={}, cwd="/") as lost:
            assert name not in lost.stderr.read()
        assert Path(mcomp.scratch(name=name).config).parent != fake


def test_a_stop_says_if_the_folder_has_become_writable(name):
    cluster = mcomp.scratch(name=name)
    folder = Path(cluster.config).parent
    folder.chmod(0o770)
    try:
        with pytest.raises(ConnectionError, match=f"chmod 700 {folder}"):
            cluster.stop()
    finally:
        folder.chmod(0o700)
    cluster.stop()


@pytest.mark.root("a network namespace needs root")
def test_a_cluster_in_another_network_namespace_is_refused(name):
    command("scratch", "--name", name)
    code = f"""
import mcomp, pytest
for join in mcomp.scratch, mcomp.connect:
    with pytest.raises(ConnectionError, match="another network namespace"):
        join(name={name!r})
"""
    run("unshare", "--net", sys.executable, "-c", code, timeout=TIMEOUT)
    run("unshare", "--net", *SCRATCH, "--stop", name, timeout=TIMEOUT)


def unattended_daemons(config):
    daemons = json.loads(command("--json", "scratch", "--list"))["node_daemons"]
    return [daemon for daemon in daemons if daemon["config"] == config]


@pytest.mark.parametrize(("ending", "saves"), [(signal.SIGTERM, True), (signal.SIGHUP, False)])
def test_a_node_daemon_with_a_silent_controller_is_listed_and_obeys(tmp_path, ending, saves):
    job = f"""
import os
launcher = "sh -c 'exec sh'"
cluster = mcomp.scratch(on=["localhost"], launcher=launcher, snapshots={str(tmp_path)!r})
mcomp.create("table", 20 << 20, "u1")[0] = 7
print(cluster.config, mcomp.status()[0]["pid"])
sys.stdin.read()
"""
    with program(job) as owner, contextlib.ExitStack() as stack:
        config, server = owner.stdout.readline().split()
        daemon = psutil.Process(int(server)).parent()
        stack.callback(lambda: have_exited([daemon]) or daemon.send_signal(signal.SIGHUP))
        assert unattended_daemons(config) == []

        # A controller that dies with an unread report resets its connection, like an outage.
        [controller] = psutil.Process(owner.pid).children()
        stop_pid(controller.pid)
        stack.callback(lambda: have_exited([controller]) or controller.kill())
        os.kill(int(server), signal.SIGKILL)
        with mcomp.connect(config) as client:
            wait_until(lambda: client.status()[0].get("pid") not in (None, int(server)))
        controller.kill()
        wait_until(lambda: daemon.pid in [each["pid"] for each in unattended_daemons(config)])
        text = command("scratch", "--list")
        assert re.search(rf"{daemon.pid} +[23]\d MiB +{config}", text)
        assert re.search("(?s)may still be running.*SIGTERM.*saves first.*SIGHUP.*discards", text)
        assert list(tmp_path.glob("*.mcs")) == []

        daemon.send_signal(ending)
        wait_until(lambda: have_exited([daemon]) and not Path(config).parent.exists())
    saved = [mcomp.open_snapshot(path)["table"][0] for path in tmp_path.glob("*.mcs")]
    assert saved == ([7] if saves else [])


def test_a_paused_controller_keeps_its_name(name):
    config = command("scratch", "--name", name)
    controller = processes_of(name)[0]
    stop_pid(controller.pid)
    try:
        assert [entry["state"] for entry in listed(name)] == ["unresponsive"]
    finally:
        controller.resume()
    assert mcomp.scratch(name=name).config == config


@pytest.mark.root("only root can act as another user")
def test_another_user_neither_blocks_nor_impersonates_a_name(name):
    fake = Path("/dev/shm", f"mcomp-scratch-{os.urandom(6).hex()}")
    with contextlib.ExitStack() as stack:
        fake.mkdir()
        stack.callback(shutil.rmtree, fake)
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(fake / f"name.{name}"))
        listener.listen()
        for path in (fake, *fake.iterdir()):
            os.chown(path, 54321, 54321)
        folder = Path(mcomp.scratch(name=name).config).parent
        assert folder != fake
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
    assert subprocess.call(["ls", folder], user=54321) != 0
