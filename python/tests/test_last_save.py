"""Takes away each thing that a save uses, sends SIGTERM to the job, and resumes.

`NEEDS` follows the table in docs/reference/scratch-clusters.md, "What a save needs". The job runs
on the login node of a lab, the master on machine 0, and a second server on machine 1.
"""

import contextlib
import ctypes
import dataclasses
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jobs
import lab
import mcomp
import numpy as np
import psutil
import pytest
from support import (
    ROOT,
    TESTS,
    TIMEOUT,
    kill_pid,
    program,
    run,
    stop_pid,
    wait_for_exit,
    wait_until,
)

SAVED = lab.FOLDER / "saved"
KEY = SAVED / "mcomp.snapshot-key"
LOG = lab.FOLDER / "job.log"
VALUES = np.random.PCG64(0).random_raw(1 << 19)

# With at least a stripe of memory on each server, machine 1 tries to share the master's file.
JOB = f"""
import ctypes, itertools, jobs, signal, threading
import numpy as np
with jobs.scratch(2, 132, resume="{SAVED}", every="1h"):
    values = np.random.PCG64(0).random_raw({len(VALUES)})
    table = mcomp.put("table", values, split=True)
    for line in sys.stdin:
        exec(line)
        print()
"""


class Job:
    """A process that runs `JOB`. The callbacks of `undo` run before the next job starts."""

    def __init__(self, process, undo):
        self.process = process
        self.undo = undo
        self.run("pass")
        (self.controller,) = psutil.Process(process.pid).children()

    def run(self, line):
        print(line, file=self.process.stdin, flush=True)
        assert self.process.stdout.readline() == "\n"

    def repeat(self, call):
        """Makes a call over and over, on a new thread of the job."""
        self.run(call)
        loop = f"lambda: [{call} for _ in itertools.count()]"
        self.run(f"threading.Thread(target={loop}, daemon=True).start()")

    def start_helper(self, *line, **options):
        helper = self.undo.enter_context(subprocess.Popen(line, **options))
        self.undo.callback(helper.kill)
        return helper


def hold_the_gil(job):
    job.run("lock = ctypes.PyDLL(None).pthread_mutex_lock; mutex = ctypes.create_string_buffer(64)")
    job.run("lock(mutex); print(); lock(mutex)")
    wait_until(lambda: "futex" in Path(f"/proc/{job.process.pid}/wchan").read_text())


def kill_controller_and_hold_the_gil(job):
    hold_the_gil(job)
    kill(job.controller)


def handle_and_go_on(job):
    job.run("signal.signal(signal.SIGTERM, lambda *_: None)")


def hang_mount():
    """Mounts FUSE without a server, which behaves like NFS whose server is unreachable."""
    options = b"fd=%d,rootmode=40000,user_id=0,group_id=0" % os.open("/dev/fuse", os.O_RDWR)
    assert ctypes.CDLL(None).mount(b"hung", bytes(SAVED), b"fuse", 0, options) == 0
    lab.announce("mounted")
    lab.wait_for("ended")


def hang_other_mount(job):
    mount = lab.on(1, hang_mount)
    wait_until(lambda: lab.has_happened("mounted"))
    job.undo.callback(mount.result)
    job.undo.callback(lab.announce, "ended")


def hang_calls(job, calls, stripe_on):
    """Gives a server enough data for a stripe, and blocks these system calls on machine 1."""
    job.run(f"mcomp.put('stripe', np.tile(values, 17), split=[{stripe_on}])")
    line = ["strace", "--follow-forks", f"--attach={jobs.snapshot_process(1).pid}"]
    trace = lab.FOLDER / "strace.log"
    job.undo.callback(check_a_call_has_hung, trace)
    line += ["--trace=pread64,pwrite64", f"--output={trace}"]
    line += [f"--inject={calls}:delay_enter={lab.TIMEOUT_S}s"]
    assert b"attached" in job.start_helper(*line, stderr=subprocess.PIPE).stderr.readline()


def check_a_call_has_hung(trace):
    calls = trace.read_text()
    assert calls.count("64(") > len(re.findall(r"= \d+$", calls, re.MULTILINE))


def limit_threads(job, machine, spare):
    """Lets a machine's snapshot process start only `spare` more threads."""
    process = jobs.snapshot_process(machine)
    is_v1 = Path("/sys/fs/cgroup/pids").is_dir()
    group = Path("/sys/fs/cgroup", "pids" if is_v1 else "", f"mcomp-test-{os.urandom(8).hex()}")
    group.mkdir()
    job.undo.callback(group.rmdir)
    job.undo.callback(wait_until, lambda: not (group / "cgroup.procs").read_text())
    job.undo.callback(kill, job.controller)
    (group / "cgroup.procs").write_text(str(process.pid))
    (group / "pids.max").write_text(str(process.num_threads() + spare))


def leave_few_threads(job):
    limit_threads(job, 0, spare=6)
    limit_threads(job, 1, spare=1)


def fill_shm(job):
    for machine in 0, 1:
        jobs.shell(machine, "mount -o remount,size=96m /dev/shm; ! cat /dev/zero >/dev/shm/filler")
        job.undo.callback(jobs.shell, machine, "rm /dev/shm/filler")


def map_an_array(job):
    job.run("mapped = mcomp.put('mapped', values[:8192], split=True)")
    job.run("mapping = mapped.map(); memory = mapping.__enter__(); memory += 1")


def write_in_a_full_shm(job):
    map_an_array(job)
    fill_shm(job)
    job.repeat("table.__setitem__(..., values)")
    job.repeat("(memory.fill(1), mapped.add_at(..., 1))")
    job.repeat("mcomp.put('new', values[:1024], replace=True)")


def freeze_pager(job):
    map_an_array(job)
    # This read recalls the changed pages, so the pager is left with copies.
    job.run("mapped[:]")
    (pager,) = (each for each in psutil.process_iter(["cmdline"]) if is_our_pager(each))
    stop_pid(pager.pid)
    job.undo.callback(kill, pager)


def is_our_pager(process):
    if "pager" not in (process.info["cmdline"] or []):
        return False
    with contextlib.suppress(OSError):
        return os.path.samefile(f"/proc/{process.pid}/ns/net", "/proc/self/ns/net")
    return False


def on_all_machines(script):
    subprocess.check_call(script, shell=True)
    for machine in 0, 1:
        jobs.shell(machine, script)


def expose_key(job):
    KEY.chmod(0o664)
    job.undo.callback(KEY.chmod, 0o600)


def give_key_away(job):
    os.chown(KEY, 12345, -1)
    job.undo.callback(os.chown, KEY, os.geteuid(), -1)


def damage_earlier_file(job):
    job.run("table[:10] = 0; import os; os.truncate(mcomp.snapshot().path, 100_000)")
    job.run("table[:10] = values[:10]")


def leave_room(job, free_bytes):
    def resize(size):
        subprocess.check_call(["mount", "-o", f"remount,size={size}", lab.FOLDER.parent])

    disk = shutil.disk_usage(SAVED)
    resize(disk.used + free_bytes)
    job.undo.callback(resize, disk.total)


def finish_without_room(job):
    job.run("table[:10] = 0; mcomp.snapshot(); table[:10] = values[:10]")
    leave_room(job, VALUES.nbytes // 2)
    job.process.stdin.close()
    wait_until(lambda: "No space" in LOG.read_text())


def finish_without_room_beside_a_handler(job):
    handle_and_go_on(job)
    finish_without_room(job)


def server(machine):
    return next(each for each in jobs.processes(machine) if "server" in each.cmdline())


def kill_processes(_):
    for process in jobs.snapshot_process(0), server(1):
        kill(process)


def lose_memory(_):
    jobs.shell(1, "rm /dev/shm/mcomp.*")
    kill(server(1))


def kill_node_daemon(_):
    children = server(1), jobs.snapshot_process(1)
    kill(children[0].parent())
    # They die only after their parent, and could complete a save until then.
    wait_for_exit(*(child.pid for child in children))


def kill(process):
    with contextlib.suppress(ProcessLookupError):
        kill_pid(process.pid)


@dataclasses.dataclass
class Need:
    take_away: Callable[[Job], object]
    message: str = ""
    """A pattern for what the job must print."""
    is_essential: bool = False
    needs_sigkill: bool = False


NEEDS = {
    "the GIL": Need(hold_the_gil),
    "a handler that exits": Need(handle_and_go_on, needs_sigkill=True),
    "another machine's mount": Need(hang_other_mount),
    "another machine's writes": Need(
        lambda job: hang_calls(job, "pwrite64", stripe_on=1), needs_sigkill=True
    ),
    "another machine's check": Need(
        # A thread that only opens the file reads it once.
        lambda job: hang_calls(job, "pread64:when=2+", stripe_on=0),
        needs_sigkill=True,
    ),
    "most threads": Need(leave_few_threads),
    "room in /dev/shm": Need(fill_shm),
    "memory for overwritten blocks": Need(write_in_a_full_shm),
    "a pager without changes": Need(freeze_pager),
    "the files in /dev/shm": Need(
        lambda _: on_all_machines("cd /dev/shm; mkdir gone; mv mcomp[.-]* gone; rm -r gone")
    ),
    "their privacy": Need(lambda _: on_all_machines("chmod -R a+rw /dev/shm/mcomp[.-]*")),
    "running processes": Need(kill_processes),
    "the folder": Need(lambda _: shutil.rmtree(SAVED), "has a new key"),
    "the earlier files": Need(damage_earlier_file),
    "a private key": Need(expose_key, "saved, but a resume cannot use the snapshot key.*0664"),
    "our own key": Need(give_key_away, "saved, but a resume .* belongs to user 12345"),
    "a valid key": Need(lambda _: KEY.write_text("damaged"), "key could not be read"),
    "room for a complete file": Need(finish_without_room, "not in one complete file.*No space"),
    "that room, with a handler": Need(finish_without_room_beside_a_handler, "not in one complete"),
    "the memory": Need(lose_memory, "lost memory", is_essential=True),
    "room for the changes": Need(
        lambda job: leave_room(job, 1 << 20), f"{SAVED}.*No space", is_essential=True
    ),
    "the master's mount": Need(
        lambda _: jobs.shell(0, f"mount --bind -o ro {SAVED} {SAVED}"),
        f"{SAVED}.*Read-only",
        is_essential=True,
    ),
    "any thread": Need(lambda job: limit_threads(job, 1, spare=0), "thread", is_essential=True),
    "a node daemon": Need(kill_node_daemon, "m1: its node daemon has ended", is_essential=True),
    # If SIGTERM arrives just before a blocking read, Python doesn't run its handler. Our native
    # fallback thread then ends the job, and prints the second of these messages.
    "the controller": Need(
        lambda job: kill(job.controller), "`mcomp scratch` was killed|cannot tell whether"
    ),
    "the controller and the GIL": Need(kill_controller_and_hold_the_gil, "cannot tell whether"),
}


def terminate_and_resume(name):
    need = NEEDS[name]
    with contextlib.ExitStack() as undo:
        undo.callback(lambda: print(LOG.read_text()))
        log = undo.enter_context(LOG.open("w"))
        job = Job(undo.enter_context(program(JOB, stderr=log, cwd=TESTS)), undo)
        need.take_away(job)
        job.process.terminate()
        if need.needs_sigkill:
            wait_until(lambda: any(SAVED.glob("*.mcs")))
            # A job that outlived its controller would report the save as failed.
            job.process.kill()
            kill(job.controller)
        else:
            job.process.wait(TIMEOUT)

    if need.is_essential:
        assert re.search(f"no snapshot was saved.*{need.message}", LOG.read_text())
        return
    assert re.search(need.message, LOG.read_text())
    assert "no snapshot was saved" not in LOG.read_text()
    with mcomp.scratch(1, "80MiB", resume=SAVED):
        assert np.array_equal(mcomp.get("table"), VALUES)


@pytest.mark.root("a lab needs root")
@pytest.mark.parametrize("name", NEEDS)
def test_a_job_is_saved_or_told_what_is_missing(name, monkeypatch):
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    monkeypatch.setenv("PATH", str(built), prepend=os.pathsep)
    jobs.run(terminate_and_resume, name, machines=2)


def test_a_command_is_saved_although_its_stderr_and_slurm_hang(tmp_path, monkeypatch):
    (tmp_path / "squeue").write_text("#!/bin/sh\nexec tail --follow /dev/null --pid=$PPID")
    (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    job = """
import fcntl, os, signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
os.write(2, bytes(fcntl.fcntl(2, fcntl.F_GETPIPE_SZ)))
print(flush=True)
os.read(0, 1)
"""
    line = [*lab.MCOMP, "scratch", "--servers=1", f"--snapshots={tmp_path}", "--"]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen([*line, sys.executable, "-c", job], **pipes) as controller:
        controller.stdout.readline()
        controller.send_signal(signal.SIGTERM)
        wait_until(lambda: any(tmp_path.glob("*.mcs")))
        # The controller can't print that it has saved, but must still take the exit snapshot.
        controller.stdin.close()
        wait_until(lambda: len(list(tmp_path.glob("*.mcs"))) == 2)


START = "cluster = mcomp.scratch(1, '1MiB', snapshots=sys.argv[1])\n"
START_ON_THREAD = f"ThreadPoolExecutor().submit(exec, {START!r}, globals()).result()\n"
ASYNCIO = "loop = asyncio.new_event_loop(); loop.add_signal_handler(signal.SIGTERM, int)\n"


@pytest.mark.parametrize(
    ("setup", "is_init"),
    [
        pytest.param(START + ASYNCIO, False, id="asyncio afterwards"),
        pytest.param(ASYNCIO + START, False, id="asyncio before"),
        pytest.param("signal.signal(15, print)\n" + START_ON_THREAD, False, id="thread"),
        pytest.param(START_ON_THREAD, True, id="PID 1", marks=pytest.mark.root("a PID namespace")),
    ],
)
def test_compiled_code_is_saved_without_the_wakeup_descriptor(tmp_path, setup, is_init):
    code = f"""
import asyncio, ctypes, mcomp, signal, sys
from concurrent.futures import ThreadPoolExecutor
{setup}
print(flush=True)
# This holds the GIL until our stdin closes, whatever signals arrive.
ctypes.PyDLL(None).system(b"cat")
cluster.close()
"""
    container = ["unshare", "--pid", "--kill-child", "--mount-proc"] if is_init else []
    line = [*container, sys.executable, "-c", code, tmp_path]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        job = psutil.Process(process.pid).children()[0] if is_init else process

        def is_saved():
            # We repeat the signal, because a new handler goes unnoticed for a moment.
            job.terminate()
            return any(tmp_path.glob("*.mcs"))

        wait_until(is_saved, interval=0.2)
        process.communicate(timeout=TIMEOUT)


def add_through_saves(folder, replicas, is_shm_full):
    """Each thread adds to the blocks of its column in turn, so their sum determines each value."""
    threads, blocks = 16, 32
    is_done = threading.Event()

    def add(column):
        count = 0
        while not is_done.is_set():
            table.add_at((count % blocks, column, 0), 1)
            count += 1
        return count

    def counts_in(array):
        added = array[:, :, 0] - 1
        counts = added.sum(axis=0)
        assert (added == (counts + np.arange(blocks)[::-1, None]) // blocks).all()
        return counts.tolist()

    if is_shm_full:
        run("mount", "-t", "tmpfs", "-o", "size=128m", "tmpfs", "/dev/shm")
    signal.signal(signal.SIGTERM, lambda *_: None)
    cluster = mcomp.scratch(3, "2MiB", replicas=replicas, resume=folder)
    with cluster, ThreadPoolExecutor(threads) as pool:
        table = mcomp.create("table", (blocks, threads, 512), "i8", split=True, fill_value=1)
        if is_shm_full:
            run("sh", "-c", "! cat /dev/zero >/dev/shm/filler")
        adders = pool.map(add, range(threads))
        try:
            signal.raise_signal(signal.SIGTERM)
            wait_until(lambda: any(folder.glob("*.mcs")))
            counts_in(mcomp.open_snapshot(next(folder.glob("*.mcs")))["table"])
            counts_in(mcomp.snapshot()["table"])
        finally:
            is_done.set()
        counts = list(adders)
        mcomp.snapshot()
    if is_shm_full:
        os.remove("/dev/shm/filler")
    with mcomp.scratch(1, "8MiB", resume=folder):
        assert counts_in(mcomp.attach("table")) == counts


def test_writers_get_no_error_from_the_saves_after_sigterm(tmp_path):
    run(sys.executable, __file__, tmp_path, "1", "roomy", timeout=4 * TIMEOUT)


@pytest.mark.root("a mount needs root")
@pytest.mark.parametrize("replicas", ["1", "3"])
def test_writers_wait_for_saves_that_have_no_memory(tmp_path, replicas):
    line = [sys.executable, __file__, tmp_path, replicas, "full"]
    run("unshare", "--mount", *line, timeout=4 * TIMEOUT)


if __name__ == "__main__":
    add_through_saves(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3] == "full")
