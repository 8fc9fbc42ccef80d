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
import threading
import time
from pathlib import Path

import mcomp
import numpy as np
import psutil
import pytest
from distributed import Client, LocalCluster
from mcomp._jobs import _proxy
from mcomp._jobs._controller import Controller, spawn_controller
from support import (
    TIMEOUT,
    await_kernel_function,
    await_watched_job,
    command,
    delete_files_of,
    kill_pid,
    program,
    stop_pid,
    wait_until,
)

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
        mcomp.raw.write(0, b"kept")
        command("kill", "0")
        config = owner.stdout.readline().strip()
        daemon = parent_of(processes_with(config)[0])
        controller = parent_of(daemon)
        stop_pid(controller)
        kill_pid(daemon)
        kill_pid(controller)
        wait_until(lambda: not processes_with(config))
        with mcomp.scratch(1, "1MiB", snapshots=tmp_path / "new"):
            wait_until(lambda: not remains(config))
            snapshot = Path(command("snapshot", "create"))
        command("start", "0")
        assert living.raw.read(0, 4) == b"kept"
    assert not remains(living.config)
    assert snapshot.exists()
    assert snapshot.parent == tmp_path / "new"


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"servers": 2, "replicas": 3}, ValueError, "replicas"),
        ({"encrypt": ""}, TypeError, "True or False"),
        ({"on": "host"}, ValueError, "list of ssh hosts"),
        ({"on": ["-oProxyCommand=true"]}, ValueError, "not a host"),
        ({"launcher": "blaunch"}, ValueError, "list them with on="),
        ({"on": ["a"], "launcher": "true"}, ConnectionError, "on a: .*forwards its stdin"),
        (
            {"on": ["a", "b"], "launcher": "sh -c 'echo no $0 >&2'"},
            ConnectionError,
            "on a: .*no a.*; nor on b: .*no b",
        ),
        ({"interface": "ib7"}, ConnectionError, f"{NO_START}.*ib7.*one of .*lo"),
        ({"ports": range(9000, 9101)}, TypeError, 'a string such as "9000:9100"'),
        ({"ports": "9100:9000"}, ValueError, "9100:9000"),
        ({"resume": "s3://bucket/run"}, ValueError, "a path in the file system"),
        ({"workers": "slurm"}, ValueError, "pass a Dask Client"),
        (
            {"servers": 1, "snapshots": "/dev/null/folder"},
            ConnectionError,
            f"{NO_START}.*/dev/null",
        ),
        ({"servers": 1, "size": "64TiB"}, ConnectionError, f"{NO_START}.*size=.*more memory"),
    ],
)
def test_a_failed_start_says_why(arguments, error, text, cluster):
    controllers = processes_with(f"--owner={os.getpid()}\0")
    with pytest.raises(error, match=text):
        mcomp.scratch(**arguments)
    assert os.environ["MCOMP_CONFIG"] == cluster.config
    assert processes_with(f"--owner={os.getpid()}\0") == controllers


def test_a_size_in_bytes_is_rounded_up_to_whole_blocks():
    with mcomp.scratch(1, 1_000_000):
        assert mcomp.status()[0]["k"] == 245 * 4096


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
client.raw.write(0, payload)
"""
        with program(code, task.hex()) as worker:
            carried = relay_until_exit(worker, listener, address)
        assert worker.returncode == 0
        assert cluster.raw.read(0, len(payload)) == payload
    assert len(carried) > len(payload)
    assert (b"known plaintext" in carried) == is_plain


def has_pending_signal(pid):
    return not re.search(r"ShdPnd:\s+0+\n", Path(f"/proc/{pid}/status").read_text())


def test_the_command_passes_the_terminal_signals_and_the_exit_code():
    job = """
import os, signal, mcomp
signal.pthread_sigmask(signal.SIG_BLOCK, numbers := [signal.SIGINT, signal.SIGTERM])
print(os.environ["MCOMP_CONFIG"], os.tcgetpgrp(0) == os.getpgrp(), flush=True)
while (number := signal.sigwait(numbers)) == signal.SIGINT:
    print(number.name, mcomp.raw.add(0, 1), flush=True)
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
        # The kernel would merge our signal with the terminal's, which is not passed on.
        wait_until(lambda: not has_pending_signal(controller.pid))
        controller.send_signal(signal.SIGINT)
        assert controller.stdout.readline() == "SIGINT 1\n"
        controller.terminate()
        assert (controller.wait(TIMEOUT), controller.stdout.read(), has_terminal) == (7, "", "True")
    assert not remains(config)


def test_ctrl_c_reaches_a_job_that_has_left_the_process_group():
    job = """
import os, sys
os.setpgid(0, 0)
print(os.getpid(), flush=True)
os.read(int(sys.argv[1]), 1)
"""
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
        await_kernel_function(int(controller.stdout.readline()), "pipe")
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
print(mcomp.snapshot(temporary=True).get("state"))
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


PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}

SAVES_AT_SIGTERM = """
import signal, mcomp
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
mcomp.put("state", b"early")
print("working", flush=True)
signal.sigwait([signal.SIGTERM])
print("saving", flush=True)
input()
mcomp.put("state", b"late", replace=True)
"""


def terminate_and_let_save(root, after=lambda: True):
    """Sends SIGTERM to a process and all of its descendants, as a batch system can. One of them
    runs `SAVES_AT_SIGTERM`, and writes its state once `after()` is true. Returns the later output.
    """
    assert root.stdout.readline() == "working\n"
    for process in [root, *psutil.Process(root.pid).children(recursive=True)]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()
    assert root.stdout.readline() == "saving\n"
    wait_until(after)
    with pytest.raises(subprocess.TimeoutExpired):
        root.wait(0.5)
    return root.communicate("\n", TIMEOUT)[0]


def saved_state(folder):
    return mcomp.open_snapshot(max(folder.glob("*.mcs"))).get("state")


@pytest.mark.parametrize("shell", [[], ["sh", "-c", '"$@"; exit', "sh"]], ids=["direct", "shell"])
def test_a_job_can_use_the_cluster_after_sigterm_reached_all_processes(shell, tmp_path):
    """The signal kills a shell at once, while the program that it started is still working."""
    job = [*shell, sys.executable, "-c", SAVES_AT_SIGTERM]
    line = [*SCRATCH, f"--snapshots={tmp_path}", "--", *job]
    with subprocess.Popen(line, text=True, **PIPES) as controller:
        terminate_and_let_save(controller)
    assert controller.returncode == (128 + signal.SIGTERM if shell else 0)
    assert saved_state(tmp_path) == b"late"


def test_a_program_without_a_handler_dies_of_sigterm_only_after_the_exit_snapshot(tmp_path):
    code = """
import subprocess
mcomp.scratch(1, "1MiB", snapshots=sys.argv[1])
subprocess.run([sys.executable, "-c", sys.argv[2]])
"""
    with program(code, tmp_path, SAVES_AT_SIGTERM) as owner:
        terminate_and_let_save(owner)
    assert owner.returncode == -signal.SIGTERM
    assert saved_state(tmp_path) == b"late"


def test_a_terminated_program_waits_for_its_fork_but_not_for_its_resource_tracker(tmp_path):
    code = """
import multiprocessing.resource_tracker, os
mcomp.scratch(1, "1MiB", snapshots=sys.argv[1])
multiprocessing.resource_tracker.ensure_running()
sys.stderr = sys.stdout
if os.fork() == 0:
    exec(sys.argv[2])
    os._exit(0)
os.wait()
"""
    with program(code, tmp_path, SAVES_AT_SIGTERM) as owner:
        assert "still running" not in terminate_and_let_save(owner)
    assert saved_state(tmp_path) == b"late"


def test_a_batch_job_keeps_its_cluster_while_a_process_outlives_its_shell(tmp_path):
    job = ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-c", SAVES_AT_SIGTERM]
    line = ["env", "PBS_JOBID=1", *SCRATCH, f"--snapshots={tmp_path}", "--", *job]
    with subprocess.Popen(line, text=True, **PIPES) as controller:
        # The controller saves once when it is tired of waiting, since SIGKILL can come any time.
        terminate_and_let_save(controller, after=lambda: any(tmp_path.glob("*.mcs")))
    states = [mcomp.open_snapshot(path).get("state") for path in sorted(tmp_path.glob("*.mcs"))]
    assert states == [b"early", b"late"]


@pytest.mark.parametrize("own_folder", [".", "other"])
def test_a_restart_waits_for_the_exit_snapshot_of_a_killed_program(tmp_path, own_folder):
    code = (
        'mcomp.scratch(1, "1MiB", resume=sys.argv[1]); mcomp.put("state", b"x"); print(); input()'
    )
    with program(code, tmp_path) as owner:
        owner.stdout.readline()
        (controller,) = processes_with(f"--owner={owner.pid}\0")
        stop_pid(controller)
    continues = threading.Timer(1, os.kill, [controller, signal.SIGCONT])
    continues.start()
    with mcomp.scratch(1, "1MiB", resume=tmp_path, snapshots=tmp_path / own_folder):
        assert mcomp.get("state") == b"x"


@pytest.mark.parametrize("pattern", ["base", "base/*.mcs"])
def test_a_requeued_job_prefers_its_own_snapshots_to_those_that_it_began_with(tmp_path, pattern):
    with mcomp.scratch(4, "20MiB", snapshots=tmp_path / "base"):
        mcomp.put("step", 0)
    (base,) = tmp_path.glob(pattern)
    for step in 0, 1:
        with mcomp.scratch(1, resume=base, snapshots=tmp_path / "own"):
            assert mcomp.get("step") == step
            mcomp.put("step", step + 1, replace=True)
            # The size of the first cluster is no limit.
            mcomp.raw.free(mcomp.raw.alloc(81 << 20))


BLOCK_THE_FOLDER = """
import os, mcomp, sys
mcomp.put("result", b"kept")
os.rename(sys.argv[1], sys.argv[1] + ".away")
open(sys.argv[1], "x").close()
"""


@contextlib.contextmanager
def job_that_cannot_save(folder, starter):
    """Runs a job whose snapshot folder is replaced by a file, until it says that it is waiting.
    Yields the job's main process and the ID of its controller.
    """
    if starter == "command":
        line = [*SCRATCH, "--quiet", f"--resume={folder}", "--", sys.executable, "-c"]
        line.append(BLOCK_THE_FOLDER)
    else:
        start = "import mcomp, sys; cluster = mcomp.scratch(1, '1MiB', resume=sys.argv[1])"
        line = [sys.executable, "-c", f"{start}{BLOCK_THE_FOLDER}cluster.close()"]
    with subprocess.Popen([*line, folder], stderr=subprocess.PIPE, text=True) as job:
        try:
            said = next(line for line in job.stderr if "exit snapshot" in line)
            assert re.search(f"keeps its memory.*{folder}", said)
            if starter == "python":
                await_kernel_function(job.pid, "futex")
            yield job, int(re.search(r"`kill (\d+)`", said)[1])
        finally:
            job.terminate()


@pytest.mark.parametrize(
    ("starter", "mishap"),
    [("command", None), ("python", None), ("python", signal.SIGINT), ("python", signal.SIGKILL)],
)
def test_memory_that_cannot_be_saved_is_kept_until_it_can(tmp_path, starter, mishap):
    folder = tmp_path / "saved"
    with job_that_cannot_save(folder, starter) as (job, _):
        if mishap is not None:
            job.send_signal(mishap)
            assert job.wait(TIMEOUT) == -mishap
        folder.unlink()
        # The folder and its key are created again.
        wait_until(lambda: any(folder.glob("*.mcs")))
        if mishap is None:
            assert job.wait(TIMEOUT) == 0
            assert "has a new key" in job.stderr.read()
    with mcomp.scratch(1, "1MiB", resume=folder):
        assert mcomp.get("result") == b"kept"


@pytest.mark.parametrize(
    ("starter", "target", "number"),
    [
        ("command", "job", signal.SIGTERM),
        ("python", "job", signal.SIGTERM),
        ("python", "controller", signal.SIGTERM),
        ("command", "job", signal.SIGINT),
    ],
)
def test_giving_up_on_the_exit_snapshot_fails_a_successful_job(tmp_path, starter, target, number):
    def interrupt(job):
        job.send_signal(signal.SIGINT)
        return job.poll() is not None

    with job_that_cannot_save(tmp_path / "saved", starter) as (job, controller):
        os.kill(job.pid if target == "job" else controller, number)
        # A Ctrl-C in the first second is taken for the one that has ended the job.
        wait_until(lambda: number != signal.SIGINT or interrupt(job), interval=0.5)
        assert job.wait(TIMEOUT) != 0
        assert "no snapshot was saved" in job.stderr.read()
    assert not processes_with(str(tmp_path))


def test_closing_fails_if_the_controller_was_killed_but_the_memory_is_saved(tmp_path):
    cluster = mcomp.scratch(1, "1MiB", snapshots=tmp_path)
    mcomp.put("state", 7)
    os.kill(cluster._controller._pid, signal.SIGKILL)
    with pytest.raises(ConnectionError, match="`mcomp scratch` was killed"):
        cluster.close()
    with mcomp.scratch(1, resume=tmp_path):
        assert mcomp.get("state") == 7
    assert not remains(cluster.config)


def test_a_job_is_told_when_its_snapshots_will_not_be_what_it_expects(tmp_path, caplog):
    with mcomp.scratch(1, "1MiB", resume=tmp_path):
        assert "found no snapshot" in caplog.text
        with mcomp.scratch(1, "1MiB"):
            assert "will not be saved" in caplog.text
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path):
        assert "use resume instead" in caplog.text
        with pytest.raises(ConnectionError, match="already has a scratch cluster"):
            mcomp.scratch(1, "1MiB", snapshots=tmp_path)
    assert command("snapshot", "ls", str(tmp_path)).count("job exit") == 2


def test_a_job_that_submits_itself_again_waits_for_its_predecessor(tmp_path):
    line = [*SCRATCH, f"--snapshots={tmp_path}", "--", "sh", "-c", "echo $MCOMP_CONFIG; exec cat"]
    first = {**os.environ, "JOB_ID": "1"}
    with subprocess.Popen(line, env=first, text=True, stderr=subprocess.PIPE, **PIPES) as earlier:
        second = {**first, "JOB_ID": "2", "MCOMP_CONFIG": earlier.stdout.readline().strip()}
        threading.Timer(1, earlier.stdin.close).start()
        subprocess.run(line, env=second, stdin=subprocess.DEVNULL, check=True)
        assert "waiting for process" not in earlier.stderr.read()
    assert len(list(tmp_path.glob("*.mcs"))) == 2


def test_ctrl_c_ends_the_job_but_not_its_exit_snapshot(tmp_path):
    line = [*SCRATCH, f"--snapshots={tmp_path}", "--", "sh", "-c", "echo $$; exec cat"]
    with subprocess.Popen(line, text=True, **PIPES) as controller:
        # The controller can notice its job's exit before its own copy of the signal.
        job = Path(f"/proc/{int(controller.stdout.readline())}")
        os.kill(int(job.name), signal.SIGINT)
        wait_until(lambda: not job.exists(), interval=0)
        controller.send_signal(signal.SIGINT)
        assert controller.wait(TIMEOUT) == 128 + signal.SIGINT
    assert len(list(tmp_path.glob("*.mcs"))) == 1


def test_a_job_that_ends_right_after_its_files_were_deleted_is_saved(tmp_path):
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path) as cluster:
        mcomp.put("state", b"kept")
        delete_files_of(cluster)
    assert saved_state(tmp_path) == b"kept"


def test_the_cluster_works_after_its_files_were_deleted(tmp_path):
    with mcomp.scratch(2, "1MiB", snapshots=tmp_path) as cluster:
        mcomp.put("early", np.arange(1000), split=True)
        delete_files_of(cluster)
        wait_until(Path(cluster.config).exists)
        code = """
import numpy as np
early = mcomp.attach("early")
mcomp.put("state", {"sums": np.array([early[...].sum(), mcomp.snapshot()["early"][...].sum()])})
with mcomp.create("mapped", 1, "u1").map() as memory:
    memory[0] = 7
assert mcomp.get("state")["sums"].tolist() == [499500] * 2
"""
        with program(code) as latecomer:
            assert latecomer.wait(TIMEOUT) == 0
    assert not remains(cluster.config)
    last = mcomp.open_snapshot(max(tmp_path.glob("*.mcs")))
    assert last.kind == "finished"
    assert last["mapped"][0] == 7


@pytest.mark.parametrize(
    ("prefix", "start"),
    [([], "mcomp.scratch(1, '1MiB', resume='.')"), ([*SCRATCH, "--resume=.", "--"], "")],
    ids=["python", "command"],
)
def test_ctrl_c_names_a_silent_server_that_the_exit_snapshot_waits_for(tmp_path, prefix, start):
    code = f"import mcomp, os\n{start}\nprint(mcomp.status()[0]['pid'], os.getpid())\ninput()"
    line = [*prefix, sys.executable, "-uc", code]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen(line, cwd=tmp_path, text=True, **pipes) as job:
        server, python = (psutil.Process(int(pid)) for pid in job.stdout.readline().split())
        await_kernel_function(python.pid, "pipe")
        try:
            stop_pid(server.pid)
            job.send_signal(signal.SIGINT)
            said = ""
            while "might have to wait for the network: server 0" not in said:
                assert select.select([job.stderr], [], [], TIMEOUT)[0], said
                part = os.read(job.stderr.fileno(), 4096).decode()
                assert part, said
                said += part
        finally:
            server.resume()
        assert "saved an exit snapshot" in job.stderr.read()


def test_a_job_whose_segment_is_too_large_is_told_of_size_and_not_of_k():
    line = ["prlimit", f"--fsize={1 << 20}", *SCRATCH, "--", "true"]
    ended = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert "of a service); or pass a smaller size=" in ended.stderr


def test_a_notebook_keeps_its_arrays_when_a_cell_runs_again():
    cells = """
import mcomp
first = mcomp.scratch(1, "1MiB")
mcomp.put("kept", b"x")
print(mcomp.scratch(1, "1MiB") is first)
with mcomp.scratch(1, "1MiB"): pass

mcomp.scratch(1, "2MiB")
print(mcomp.ls())
first.close()
print(mcomp.scratch(1, "2MiB").ls())
"""
    repl = [sys.executable, "-i"]
    ended = subprocess.run(repl, input=cells, capture_output=True, text=True, check=True)
    assert ended.stdout.splitlines()[-3:] == ["True", "['kept']", "[]"]
    assert "keep them with mcomp.scratch(servers=1, size='1MiB')" in ended.stderr


def test_a_script_is_warned_when_a_second_cluster_hides_its_arrays():
    with contextlib.closing(mcomp.scratch(1, "1MiB")):
        mcomp.put("hidden", b"x")
        with pytest.warns(RuntimeWarning, match="'hidden'"), mcomp.scratch(1, "1MiB"):
            assert mcomp.ls() == []
        assert mcomp.ls() == ["hidden"]


def test_a_job_of_the_command_is_warned_of_a_private_cluster():
    line = [*SCRATCH, "--", sys.executable, "-c", "import mcomp; mcomp.scratch(1, '1MiB')"]
    ended = subprocess.run(line, capture_output=True, text=True, check=True)
    assert "<string>:1: RuntimeWarning: this program runs under `mcomp scratch`" in ended.stderr


def test_only_a_rank_with_the_token_can_hold_a_cluster():
    proxy = [sys.executable, _proxy.__file__]
    connection, pid = spawn_controller(["--servers=1", "--size=1MiB"], proxy)
    first = Controller(connection, pid)
    with contextlib.ExitStack() as stack:
        stack.callback(first.close)
        first.await_cluster()
        first.send({"listen": "127.0.0.1", "ports": None, "token": "right", "ranks": 2})
        address = ("127.0.0.1", first.receive("port")["port"])

        def greet(text):
            peer = stack.enter_context(socket.create_connection(address, TIMEOUT))
            peer.sendall(text)
            return peer

        slow = greet(b"r")
        assert greet(b"wrong\n").recv(100) == b""
        # The proxy finds the rank at the head of a flood.
        stop_pid(pid)
        try:
            rank = greet(b'right\n{"rank": 1, "received": 0}\n')
            for _ in range(_proxy._STRANGERS_MAX + 50):
                greet(b"r")
        finally:
            os.kill(pid, signal.SIGCONT)
        assert rank.recv(100) == b'{"joined": 0}\n'
        with pytest.raises(ConnectionResetError):
            slow.recv(100)


def test_the_proxy_resumes_a_reset_connection_and_gives_up_a_rank_that_stays_away(monkeypatch):
    monkeypatch.setenv("MCOMP_TEST_OUTAGE", "1s")
    proxy = [sys.executable, _proxy.__file__]
    first = Controller(*spawn_controller(["--servers=1", "--size=1MiB"], proxy))
    with contextlib.closing(first):
        first.await_cluster()
        first.send({"listen": "127.0.0.1", "ports": None, "token": "right", "ranks": 3})
        address = ("127.0.0.1", first.receive("port")["port"])

        def send_and_reset(number, messages, replies):
            with socket.create_connection(address, TIMEOUT) as peer, peer.makefile() as lines:
                peer.sendall(f'right\n{{"rank": {number}, "received": 0}}\n{messages}'.encode())
                _proxy.reset_on_close(peer)
                assert lines.readline() == '{"joined": 0}\n'
                return [lines.readline() for _ in range(replies)]

        closed = '{"closed": true, "sequence": 1}\n'
        assert send_and_reset(1, closed, 1) == ['{"remaining": 1}\n']
        assert send_and_reset(1, closed, 1) == ['{"remaining": 1}\n']
        # Closing returns only when the proxy has given up this rank.
        send_and_reset(2, "", 0)


def test_snapshots_can_be_left_uncompressed():
    sizes = {}
    for compress in True, False:
        with mcomp.scratch(1, "1MiB", compress=compress):
            mcomp.put("ones", np.ones(500_000, "u1"))
            sizes[compress] = os.path.getsize(mcomp.snapshot(temporary=True).path)
    assert sizes[True] < 50_000 < 500_000 < sizes[False]


def test_a_killed_command_ends_its_job():
    line = [*SCRATCH, "--", "sh", "-c", 'echo "$MCOMP_CONFIG"; exec sleep 600']
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as controller:
        config = controller.stdout.readline().strip()
        await_watched_job(controller)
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
        saved = mcomp.snapshot(temporary=True)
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


def plugins_of(client):
    """The names of the plugins that a scheduler and its workers keep."""

    def in_scheduler(dask_scheduler):
        for_new_workers = [*dask_scheduler.worker_plugins, *dask_scheduler.nanny_plugins]
        return [*dask_scheduler.plugins, *for_new_workers]

    in_workers = client.run(lambda dask_worker: list(dask_worker.plugins))
    return set(client.run_on_scheduler(in_scheduler)).union(*in_workers.values())


def test_dask_forgets_a_cluster_that_has_outlived_its_client(client):
    with (
        Client(client.scheduler.address, set_as_default=False) as owner,
        mcomp.scratch(1, "1MiB", workers=owner) as new,
    ):
        owner.close()
        assert new.config in plugins_of(client)
    wait_until(lambda: new.config not in plugins_of(client))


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
    wait_until(lambda: config not in plugins_of(client))


def test_a_worker_that_cannot_join_does_not_use_another_cluster(cluster, client):
    def break_the_command():
        mcomp._command.working_path = mcomp._command.path
        mcomp._command.path = lambda: "/nonexistent/mcomp"

    def repair_the_command():
        mcomp._command.path = mcomp._command.working_path

    client.run(break_the_command)
    try:
        with mcomp.scratch(1, "1MiB", workers=client) as new:
            error = client.submit(lambda: mcomp.ls(), pure=False).exception()
            assert "could-not-join" in str(error)
            client.run(repair_the_command)
            wait_until(lambda: set(client.run(os.getenv, "MCOMP_CONFIG").values()) == {new.config})
    finally:
        client.run(repair_the_command)
    assert defaults_of_workers(client) == {(cluster.name, cluster.config)}
