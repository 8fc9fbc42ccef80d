"""Each failure is an exception with a sentence, and the interpreter continues."""

import signal
import subprocess
import sys
import threading
from pathlib import Path

import mcomp
import numpy as np
import pytest
from jupyter_client.manager import start_new_kernel
from mcomp._jobs import _scratch
from mcomp.shared_memory import SharedMemory
from support import TIMEOUT, command, program, wait_until

WAITS = {
    "wait": lambda name: mcomp.create(name, 1, "i8").wait(0, 0),
    "attach": lambda name: mcomp.attach(name, wait=3600),
    "barrier": lambda name: mcomp.barrier(name + "b", 2),
    "lock": lambda name: mcomp.lock(name).__enter__(),
}


@pytest.mark.parametrize("wait", WAITS)
def test_ctrl_c_ends_an_endless_wait(name, wait):
    def interrupted():
        threading.Timer(0.3, signal.raise_signal, (signal.SIGINT,)).start()
        WAITS[wait](name)

    with mcomp.lock(name), pytest.raises(KeyboardInterrupt):
        interrupted()


def test_ctrl_c_ends_the_command():
    with subprocess.Popen(
        [sys.executable, "-m", "mcomp", "watch", "0"], stderr=subprocess.PIPE
    ) as watch:
        assert b"watching" in watch.stderr.readline()
        watch.send_signal(signal.SIGINT)
        assert watch.wait(TIMEOUT) == -signal.SIGINT


def test_a_program_ends_while_a_thread_waits(name):
    mcomp.raw.alloc(8, name)
    code = (
        "import threading\nthreading.Thread(target=mcomp.raw.wait, args=(sys.argv[1], 0), "
        "daemon=True).start()\ninput()"
    )
    with program(code, name) as process:
        wait_until(lambda: mcomp.raw.notify(name))
        process.communicate("\n")
        assert process.returncode == 0


def test_close_with_a_live_view(name):
    memory = SharedMemory(name, create=True, size=100)
    view = memory.buf[:10]
    with pytest.raises(BufferError, match="delete it"):
        memory.close()
    view[0] = 7
    assert mcomp.raw.read(name, 1) == b"\7"
    del view
    memory.close()


def test_a_full_memory_a_dead_server_and_a_restore(monkeypatch):
    monkeypatch.setattr(_scratch, "_SECTIONS", '[client]\ntimeout = "30s"')
    with mcomp.scratch(1, "1MiB"):
        array = mcomp.put("first", np.ones(100_000))
        with pytest.raises(MemoryError, match=r"remove\(\)"):
            mcomp.put("second", np.ones(100_000))
        for options in {}, {"split": True}, {"server": 0}:
            with pytest.raises(MemoryError, match=r"total size of 1048576 .*size=") as raised:
                mcomp.create("huge", (10_000, 10_000), **options)
            assert "remove()" not in str(raised.value)

        command("kill", "0")
        with pytest.raises(ConnectionError, match="mcomp up"):
            wait_until(lambda: array[0] != 1)
        assert "unavailable" in repr(mcomp.status())
        command("start", "0")
        assert array[0] == 1

        snapshot = command("snapshot", "create", "--temporary")
        array[0] = 2
        with pytest.raises(mcomp.errors.MapError, match="restore"), mcomp.create("mapped", 1).map():
            command("restore", snapshot)
        with pytest.raises(ConnectionResetError, match=r"reconnect\(\)"):
            array[0] = 3
        mcomp.reconnect()
        assert mcomp.attach("first")[0] == 1
        mcomp.create("after", 1)


def test_a_lock_that_was_released_during_an_outage_becomes_free():
    with mcomp.scratch(1, "1MiB") as cluster, mcomp.connect(cluster.config, timeout=1) as hasty:

        def release_without_a_server():
            with hasty.lock("lock"):
                command("kill", "0")
                # This call discards the broken connection, so that the unlock is never even sent.
                with pytest.raises(ConnectionError):
                    hasty.ls()

        with pytest.raises(ConnectionError):
            release_without_a_server()
        command("start", "0")
        with mcomp.lock("lock", timeout=TIMEOUT):
            pass


def test_a_scratch_cluster_that_cannot_start_says_why():
    with pytest.raises(mcomp.Error, match="plenty"):
        mcomp.scratch(size="plenty")


def test_a_restart_of_the_kernel_keeps_only_lasting_arrays(name, tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    kernel, client = start_new_kernel()

    def execute(code):
        client.execute(f"import mcomp\n{code}", user_expressions={"result": "result"})
        while (reply := client.get_shell_msg(timeout=TIMEOUT))["msg_type"] != "execute_reply":
            pass
        assert reply["content"]["status"] == "ok", reply
        return eval(reply["content"]["user_expressions"]["result"]["data"]["text/plain"])

    try:
        config, cluster = execute(f"""
with mcomp.create("{name}", 3).map() as memory:
    memory[1] = 5
own = mcomp.create("{name}/own", 3, lifetime="process")
scratch = mcomp.scratch(1, "1MiB")
result = scratch.config, scratch.name
""")
        files = [Path(config).parent, Path(f"/dev/shm/mcomp.{cluster}.0")]
        assert all(file.exists() for file in files)
        assert mcomp.ls(name) == [name, f"{name}/own"]
        kernel.restart_kernel(now=True)
        client.wait_for_ready(TIMEOUT)
        assert execute(f"result = mcomp.attach('{name}')[...].tolist()") == [0, 5, 0]
    finally:
        client.stop_channels()
        kernel.shutdown_kernel(now=True)
    wait_until(lambda: not any(file.exists() for file in files))
    wait_until(lambda: mcomp.ls(name) == [name])
