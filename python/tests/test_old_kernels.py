"""Everything but the features that need userfaultfd works on Linux 4.18, as on RHEL 8."""

import os
import socket
import subprocess
import sys
import uuid
from pathlib import Path

import mcomp
from support import TIMEOUT, await_watched_job, run, wait_until

OLD_PYTHON = [sys.executable, str(Path(__file__).with_name("old_kernel.py")), sys.executable]
OLD_MCOMP = [*OLD_PYTHON, "-m", "mcomp"]


def python(code, *arguments, **options):
    line = [*OLD_PYTHON, "-c", "import ctypes, mcomp, os, sys\n" + code, *arguments]
    return run(*line, timeout=TIMEOUT, **options)


def test_a_program_uses_a_scratch_cluster_and_resumes_it(tmp_path):
    code = """
assert ctypes.CDLL(None).syscall(434, os.getpid(), 0) == -1, "the filter allows pidfd_open"
with mcomp.scratch(2, "16MiB", snapshots=sys.argv[1]):
    array = mcomp.create("array", 1 << 20, "i8", split=True)
    array[...] = 1
    with mcomp.lock("lock"):
        array.add_at([0, -1], 2)
    with array.map_copy() as copy:
        copy[1] = 5
    mcomp.put("value", {"a": b"x"})
    snapshot = mcomp.snapshot()
    array[...] = 0
    snapshot.restore("array")
with mcomp.scratch(2, "16MiB", resume=sys.argv[1]):
    print(mcomp.attach("array")[...].sum() - (1 << 20), mcomp.get("value"))
"""
    assert python(code, tmp_path) == "8 {'a': b'x'}"


def test_only_the_memory_of_this_machine_can_be_mapped(name):
    code = """
array = mcomp.attach(sys.argv[1])
try:
    with array.map() as memory:
        memory[0] = 7
    print(array[0])
except mcomp.Error as error:
    print(error)
"""
    mcomp.create(name, 1, "i8")
    assert python(code, name) == "7"
    other_machine = os.environ | {"MCOMP_PAGER": "old"}
    assert "need Linux 5.19" in python(code, name, env=other_machine)


def test_the_command_runs_a_cluster_and_names_what_needs_a_newer_kernel(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        server, snapshotter = (f"127.0.0.1:{port.getsockname()[1]}" for port in (a, b))
    config = tmp_path / "mcomp.cfg"
    config.write_text(
        f"cluster = {{ name = 'old-{uuid.uuid4().hex[:8]}', k = '1MiB', n = 1 }}\n"
        f"[[server]]\naddress = '{server}'\nsnapshot = '{snapshotter}'\n"
    )
    line = [*OLD_MCOMP, f"--config={config}"]

    def command(*arguments):
        return run(*line, *arguments, timeout=TIMEOUT)

    with subprocess.Popen([*line, "up"], stdout=subprocess.PIPE, text=True) as up:
        try:
            assert "ready" in up.stdout.readline()
            command("lock", "lock", "--", *line, "write", "0", "kept")
            command("snapshot", "create")
            command("write", "0", "lost")
            command("restore", "latest")
            assert command("read", "0", "4") == "kept"
            doctor = subprocess.run([*line, "doctor", "--json"], capture_output=True, check=False)
            assert b"need Linux 5.19" in doctor.stdout
            assert b"not implemented" not in doctor.stdout
            old_profile = os.environ | {"OLD_PROFILE": "1"}
            doctor = subprocess.run(
                [*line, "doctor"], env=old_profile, capture_output=True, check=False
            )
            assert b"metadata" in doctor.stdout
            assert b"not permitted" not in doctor.stdout
        finally:
            up.terminate()
            up.wait(TIMEOUT)
            command("purge", "--yes")
    assert up.returncode == 0


def test_a_profile_that_forbids_threads_is_named():
    profile = os.environ | {"OLD_PROFILE": "clone3", "OPENBLAS_NUM_THREADS": "1"}
    options = {"env": profile, "capture_output": True, "check": False, "timeout": TIMEOUT}
    start_thread = [*OLD_PYTHON, "-c", "import threading; threading.Thread().start()"]
    ended = subprocess.run([*OLD_MCOMP, "status"], **options)
    # Before version 2.34, glibc doesn't use clone3.
    if subprocess.run(start_thread, **options).returncode == 0:
        assert ended.returncode == 0
    else:
        assert ended.returncode == 77
        assert b"allow the system call clone3" in ended.stderr


def test_a_killed_scratch_command_ends_its_job():
    job = 'echo "$MCOMP_CONFIG"; exec cat'
    line = [*OLD_MCOMP, "scratch", "--servers=1", "--size=1MiB", "--", "sh", "-c", job]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(line, **pipes) as controller:
        config = controller.stdout.readline().strip()
        run(*OLD_MCOMP, "--config", config, "read", "0", "1")
        await_watched_job(controller)
        controller.kill()
        os.set_blocking(controller.stdout.fileno(), False)
        wait_until(lambda: controller.stdout.buffer.raw.read(1) == b"")
    wait_until(lambda: not os.path.exists(config))


def test_a_killed_program_leaves_no_cluster_although_its_child_lives():
    code = """
import mcomp, os, sys
cluster = mcomp.scratch(1, "1MiB")
if os.fork() == 0:
    print(cluster.config, flush=True)
sys.stdin.read()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*OLD_PYTHON, "-c", code], **pipes) as owner:
        config = owner.stdout.readline().strip()
        assert os.path.exists(config)
        owner.kill()
        wait_until(lambda: not os.path.exists(config))
