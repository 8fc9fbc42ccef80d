"""Scratch clusters that have a name, and stay until they are stopped."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp._jobs._named
import psutil
import pytest
from support import TIMEOUT, command, program, run, stop_server, wait_until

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
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                return False
    return True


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
    wait_until(lambda: [entry["state"] for entry in listed(name)] != ["running"])

    second = mcomp.scratch(name=name, resume=tmp_path)
    assert second.config != first.config
    assert second.resumed is not None
    first.stop()
    assert mcomp.attach("table")[-1] == 2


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
        line = [*SCRATCH, "--name", name, "--resume", folder]
        starter = stack.enter_context(subprocess.Popen(line, **pipes))
        stack.callback(starter.kill)
        assert "which is stopping: cannot save" in starter.stderr.readline()
        folder.unlink()
        assert stopper.wait(TIMEOUT) == 0
        assert starter.wait(TIMEOUT) == 0
    assert mcomp.connect(name=name).attach("table")[0] == 7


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


def test_the_name_returns_after_its_folder_was_deleted(name):
    config = command("scratch", "--name", name)
    shutil.rmtree(Path(config).parent, ignore_errors=True)
    wait_until(lambda: listed(name) and Path(config).exists())
    assert mcomp.scratch(name=name).config == config


def test_a_paused_controller_keeps_its_name(name):
    config = command("scratch", "--name", name)
    controller = processes_of(name)[0]
    stop_server(controller.pid)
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
