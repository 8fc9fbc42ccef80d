"""Several machines write their stripes of one snapshot file, despite faults, and resume from it."""

import contextlib
import itertools
import logging.handlers
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jobs
import lab
import mcomp
import moosefs
import numpy as np
import pytest
from jobs import MIB, STRIPE
from support import ROOT, TIMEOUT, command, kill_pid, stop_pid, wait_until

pytestmark = pytest.mark.root("a lab needs root")
needs_strace = pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
needs_moosefs = pytest.mark.skipif(not moosefs.is_installed(), reason="MooseFS is not installed")
needs_fuse = pytest.mark.skipif(not os.path.exists("/dev/fuse"), reason="this machine has no FUSE")

SAVED = lab.FOLDER / "saved"
SHARE_MIB = 72
"""Each machine's part of the table, which fills one stripe and leaves some for the master."""


@pytest.fixture(autouse=True)
def _find_the_lab(monkeypatch):
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    monkeypatch.setenv("PATH", str(built), prepend=os.pathsep)


@contextlib.contextmanager
def job_with_table(machines, share_mib=SHARE_MIB, folder=SAVED, servers=None, **options):
    """Runs a cluster with an incompressible table, and yields the table's values. Each of `servers`
    holds a share of it, and by default all do.

    The folder contains two older checkpoints. The first must survive whatever the block does, and
    only a successful `snapshot(keep=1)` is allowed to replace the second.
    """
    servers = servers or range(machines)
    values = np.random.PCG64(0).random_raw(len(servers) * share_mib * MIB // 8)
    with jobs.scratch(machines, machines * share_mib, resume=folder, **options):
        table = mcomp.create("table", values.shape, values.dtype, split=servers)
        table[:1000] = 1
        older = Path(mcomp.snapshot().path)
        contents = older.read_bytes()
        mcomp.snapshot(keep=1)
        table[:] = values
        yield values
    assert older.read_bytes() == contents
    assert not list(folder.glob(".*.tmp"))


def check_file(path, values):
    command("snapshot", "verify", "--unsigned", path)
    assert np.array_equal(mcomp.open_snapshot(path, unsigned=True)["table"][:], values)


def check_resume(machines, source, values):
    """Returns the bytes on each machine's link during the start."""
    before = jobs.link_bytes(machines)
    with jobs.scratch(machines, values.nbytes // MIB, resume=source):
        traffic = jobs.link_bytes(machines) - before
        assert np.array_equal(mcomp.attach("table")[:], values)
        # This spares us a large exit snapshot.
        mcomp.remove("table")
    return traffic


def try_snapshot(values):
    """Takes a checkpoint, which must either be valid, or fail and leave all files as they were.
    Returns the error message, if any.
    """
    before = {path: path.read_bytes() for path in SAVED.glob("*.mcs")}
    try:
        path = mcomp.snapshot(keep=1).path
    except mcomp.Error as error:
        print("the snapshot failed:", error)
        assert {path: path.read_bytes() for path in SAVED.glob("*.mcs")} == before
        return str(error)
    check_file(path, values)
    return None


def newest_file():
    return max(SAVED.glob("*.mcs"))


def save_and_resume(share_mib):
    with job_with_table(2, share_mib) as values:
        before = jobs.link_bytes(2)
    saving = jobs.link_bytes(2) - before
    return saving, check_resume(2, SAVED, values)


def test_with_a_shared_folder_at_most_a_stripe_crosses_each_link():
    share_mib = 136
    saving, resuming = jobs.run(save_and_resume, share_mib, machines=2)
    assert max(*saving, *resuming) <= STRIPE + share_mib * MIB / 100


def damage_padding():
    with job_with_table(2, servers=[1]) as values:
        pass
    path = newest_file()
    check_file(path, values)
    verify = [*lab.MCOMP, "snapshot", "verify", "--unsigned", path]
    with open(path, "r+b") as file:
        # We try the end of the header's stripe, and the end of the first stripe of chunks.
        for end in STRIPE, 2 * STRIPE:
            assert os.pread(file.fileno(), 16, end - 16) == bytes(16), "this is not padding"
            os.pwrite(file.fileno(), b"\1", end - 1)
            assert subprocess.call(verify) == os.EX_DATAERR
            os.pwrite(file.fileno(), b"\0", end - 1)


def test_a_flipped_byte_in_padding_is_detected():
    jobs.run(damage_padding, machines=2)


@contextlib.contextmanager
def snapshot_held_at_a_write(writer, values):
    """Starts `try_snapshot`, and yields its future once the process `writer` tries to write.

    By then, the master has assigned a stripe to the writer. strace holds that system call back
    until the block exits.
    """
    log = lab.FOLDER / "strace.log"
    calls = "pwrite64,pwritev,pwritev2"
    line = ["strace", "--follow-forks", "--decode-fds", f"--attach={writer.pid}"]
    line += [f"--trace={calls}", f"--inject={calls}:delay_enter={lab.TIMEOUT_S}s"]
    with (
        ThreadPoolExecutor() as pool,
        open(log, "w") as output,
        subprocess.Popen(line, stderr=output) as strace,
    ):
        try:
            wait_until(lambda: "attached" in log.read_text())
            attempt = pool.submit(try_snapshot, values)
            wait_until(lambda: ".tmp>" in log.read_text() or attempt.done())
            assert ".tmp>" in log.read_text(), f"no stripe was written: {attempt.result()}"
            yield attempt
        finally:
            strace.kill()


def kill_writer():
    with job_with_table(2, servers=[1]) as values:
        writer = jobs.snapshot_process(1)
        with snapshot_held_at_a_write(writer, values) as attempt:
            writer.kill()
    check_file(newest_file(), values)
    return attempt.result()


@needs_strace
def test_a_killed_writer_fails_at_most_its_own_snapshot():
    error = jobs.run(kill_writer, machines=2)
    assert error is None or "snapshot process 1" in error


def pause_writer():
    # Only a cluster with replicas can take the later snapshot without the paused process.
    with job_with_table(3, servers=[1], replicas=3) as values:
        writer = jobs.snapshot_process(1)
        with snapshot_held_at_a_write(writer, values) as attempt:
            writer.suspend()
            error = attempt.result()
            later = mcomp.snapshot().path
            written = writer.io_counters().write_chars
        writer.resume()
        wait_until(lambda: writer.io_counters().write_chars > written)
        wait_until(lambda: not has_file_open(writer))
        check_file(later, values)
        for path in set(SAVED.glob("*.mcs")) - {Path(later)}:
            command("snapshot", "verify", path)
    check_file(newest_file(), values)
    return error


def has_file_open(process):
    """Whether a process has a file of the snapshot folder open, even a deleted one."""
    for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if descriptor.readlink().parent == SAVED:
                return True
    return False


@needs_strace
def test_a_writer_that_wakes_up_after_a_later_snapshot_damages_no_file():
    error = jobs.run(pause_writer, machines=3)
    assert error is None or "snapshot process 1" in error


def fill_disk():
    def resize(size):
        subprocess.check_call(["mount", "-o", f"remount,size={size}", lab.FOLDER.parent])

    with job_with_table(2, servers=[1]) as values:
        disk = shutil.disk_usage(SAVED)
        resize(disk.used + STRIPE // 2)
        try:
            error = try_snapshot(values)
        finally:
            resize(disk.total)
    check_file(newest_file(), values)
    return error


def test_a_full_disk_is_an_error_until_there_is_room_again():
    assert "No space left" in jobs.run(fill_disk, machines=2)


def use_another_folder():
    SAVED.mkdir()
    jobs.hide(SAVED, 1)
    with job_with_table(3) as values:
        pass
    jobs.shell(1, f'test -z "$(ls -A {SAVED})"')
    # For the resume, the other folder even has a valid snapshot with the right name.
    shutil.copy(min(SAVED.glob("*.mcs")), lab.FOLDER / "older")
    jobs.shell(1, f"cp {lab.FOLDER}/older {newest_file()}")
    check_resume(3, SAVED, values)


def test_a_machine_with_another_folder_at_the_same_path_saves_and_resumes():
    jobs.run(use_another_folder, machines=3)


def save_to_the_masters_own_disk():
    SAVED.mkdir()
    jobs.hide(SAVED, 0)
    for option in "resume", "snapshots":
        with pytest.raises(mcomp.Error, match=r"m0: .*shared file system.*run a server") as refused:
            jobs.scratch(1, 1, **{option: SAVED})
        assert ("remote_snapshots=True" in str(refused.value)) == (option == "snapshots")

    # An earlier run's record must not supersede ours.
    jobs.shell(0, f"umask 077; echo scratch-0123456789ab >{SAVED}/.mcomp.run")
    said = logging.handlers.BufferingHandler(100)
    logging.getLogger("mcomp").addHandler(said)
    with jobs.scratch(1, 1, snapshots=SAVED, remote_snapshots=True):
        mcomp.put("result", 7)
    jobs.shell(0, f"test -f {SAVED}/*.mcs; test ! -e {SAVED}/.mcomp.run")
    return [record.getMessage() for record in said.buffer]


def test_a_folder_that_only_the_master_sees_needs_an_option_and_is_named_with_its_machine():
    at_start, at_end = jobs.run(save_to_the_masters_own_disk, machines=1)
    assert at_start.endswith(f"{SAVED} on m0")
    assert at_end.endswith(".mcs on m0")


def drop_writes():
    SAVED.mkdir()
    # An overlay shows the master's file, but diverts all writes to a private copy of it.
    layers = f"lowerdir={SAVED},upperdir=/dev/shm/upper,workdir=/dev/shm/work"
    jobs.shell(1, f"mkdir /dev/shm/upper /dev/shm/work; mount -t overlay -o {layers} lossy {SAVED}")
    with job_with_table(2) as values:
        assert try_snapshot(values) is None
        mcomp.remove("table")
    find_copies = lab.command_on(1, "find", "/dev/shm/upper", "-size", f"+{STRIPE}c")
    assert subprocess.check_output(find_copies), "no stripe was written to the overlay"


def test_a_machine_whose_mount_drops_writes_saves_through_the_master():
    jobs.run(drop_writes, machines=2)


def count_in_order(counters, stop):
    """Writes each step to these elements in turn, so that none is ever ahead of an earlier one."""
    table = mcomp.attach("table")
    for step in itertools.count(1):
        for counter in counters:
            table[counter] = step
        if stop.is_set():
            return


def save_to_moosefs():
    moosefs.start(lab.FOLDER / "storage", machines=3)
    with job_with_table(2, folder=moosefs.FOLDER) as values:
        table, stop = mcomp.attach("table"), threading.Event()
        # Each of two writers has a row of counters, which are scattered over both machines.
        counters = np.random.default_rng(0).choice(len(values), (2, 50), replace=False)
        table[counters] = 0
        with ThreadPoolExecutor() as pool, contextlib.ExitStack() as at_end:
            at_end.callback(stop.set)
            writers = [pool.submit(count_in_order, row, stop) for row in counters]
            wait_until(lambda: table[counters].all())
            saved = mcomp.snapshot()
        for writer in writers:
            writer.result(TIMEOUT)
        written = [jobs.snapshot_process(machine).io_counters().write_chars for machine in (0, 1)]
        values[counters] = saved["table"][counters]
        mcomp.remove("table")
    for steps in values[counters].tolist():
        assert steps == sorted(steps, reverse=True)
        assert steps[-1] >= max(1, steps[0] - 1)
    for machines in 2, 3:
        check_resume(machines, saved.path, values)
    assert written[1] > STRIPE / 2, "machine 1 wrote no stripe"
    assert written[0] < values.nbytes + STRIPE / 2, "the master had to write the table again"


@needs_moosefs
@needs_fuse
def test_a_job_on_moosefs_saves_beside_writers_and_resumes_exactly():
    jobs.run(save_to_moosefs, machines=3)


JOB_TO_KILL = """
import mcomp, sys
with mcomp.scratch(1, "4MiB", resume=sys.argv[1]):
    mcomp.put("step", 7)
    mcomp.snapshot()
    print("saved", flush=True)
    sys.stdin.read()
"""


def resume_after_a_kill_on_moosefs():
    moosefs.start(lab.FOLDER / "storage", machines=1)
    folder = moosefs.FOLDER / "saved"
    before = set(jobs.processes(0))
    line = lab.command_on(0, sys.executable, "-c", JOB_TO_KILL, folder)
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        assert job.stdout.readline() == b"saved\n"
        prune = [sys.executable, "-m", "mcomp", "snapshot", "prune", "--all", "--unreplaced"]
        refused = subprocess.run([*prune, folder], capture_output=True, text=True, check=False)
        assert "a job is using" in refused.stderr, "the lock doesn't reach the login node"
        # We stop all of the job's processes first, so that none of them can clean up.
        victims = sorted(process.pid for process in set(jobs.processes(0)) - before)
        for pid in victims:
            stop_pid(pid)
        # Children go first, because the death of a parent can wake or kill them.
        for pid in reversed(victims):
            kill_pid(pid)
    assert job.returncode != 0
    with mcomp.scratch(1, "4MiB", resume=folder):
        assert mcomp.get("step") == 7


@needs_moosefs
@needs_fuse
def test_a_job_on_moosefs_resumes_after_one_that_was_killed_on_another_machine():
    """FUSE sends no unlock request for an open file description lock, so it is up to the file
    system to release one when its file is closed.
    """
    jobs.run(resume_after_a_kill_on_moosefs, machines=1)
