"""What a snapshot folder needs of its file system: locks, modes, and a safe rename."""

import errno
import fcntl
import os
import struct
import subprocess
import sys
from pathlib import Path

import mcomp
import pytest
from support import TIMEOUT, run

MCOMP = [sys.executable, "-m", "mcomp"]
SCRATCH = [*MCOMP, "scratch", "--servers=1", "--size=4MiB"]
LOCK_REQUEST = struct.Struct("hhqqi4x")
"""The type, whence, start, length and PID of a `struct flock`."""


def under(script, *arguments):
    return [sys.executable, Path(__file__).with_name(script), *arguments]


def error_of(*line):
    ended = subprocess.run(line, capture_output=True, text=True, check=False, timeout=TIMEOUT)
    assert ended.returncode != 0
    assert ended.stdout == ""
    return ended.stderr


def locks_during_job(prefix, option, folder):
    """Returns the fcntl lock on a running job's lock file, if any, and whether it has an flock."""
    line = [*prefix, *SCRATCH, f"--{option}={folder}", "--", "sh", "-c", "echo started; cat"]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        assert job.stdout.readline() == b"started\n"
        with open(folder / ".mcomp.lock", "r+") as file:
            request = LOCK_REQUEST.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
            found = LOCK_REQUEST.unpack(fcntl.fcntl(file, fcntl.F_OFD_GETLK, request))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                has_flock = False
            except BlockingIOError:
                has_flock = True
        job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0
    return (None if found[0] == fcntl.F_UNLCK else found), has_flock


@pytest.mark.parametrize(
    ("option", "kind"), [("resume", fcntl.F_WRLCK), ("snapshots", fcntl.F_RDLCK)]
)
def test_a_job_holds_only_an_open_file_description_lock(tmp_path, option, kind):
    # The length 0 covers the whole file, and only this kind of lock has the PID -1.
    assert locks_during_job([], option, tmp_path) == ((kind, os.SEEK_SET, 0, 0, -1), False)


def test_a_job_holds_an_flock_if_the_kernel_has_no_such_locks(tmp_path):
    assert locks_during_job(under("sandbox.py"), "resume", tmp_path) == (None, True)


def test_a_job_takes_no_flock_if_only_the_file_system_rejects_its_lock(tmp_path):
    mounted = under("network_locks.py", tmp_path, str(errno.EINVAL))
    assert locks_during_job(mounted, "resume", tmp_path) == (None, False)


@pytest.mark.parametrize("error", [errno.EAGAIN, errno.EACCES])
def test_a_held_lock_has_two_errors(tmp_path, error):
    mounted = under("network_locks.py", tmp_path, str(error))
    prune = [*MCOMP, "snapshot", "prune", "--all", "--unreplaced", tmp_path]
    assert "a job is using" in error_of(*mounted, *prune)


LACKS = {
    "modes": "its file system ignores modes, and gives a new file 0644",
    "links": "its file system has neither hard links nor RENAME_NOREPLACE",
}


def check_start_fails(folder, lack, *options):
    error = error_of(*under("bucket.py", folder, lack), *SCRATCH, *options, "--", "echo", "started")
    assert LACKS[lack] in error
    assert "save on a local disk or NFS" in error
    assert "chmod" not in error


@pytest.mark.parametrize("lack", LACKS)
@pytest.mark.parametrize("option", ["resume", "snapshots"])
def test_every_start_says_what_the_file_system_lacks(tmp_path, lack, option):
    for _ in range(2):
        check_start_fails(tmp_path, lack, f"--{option}={tmp_path}")
        assert os.listdir(tmp_path) == [".mcomp.lock"]


@pytest.mark.parametrize("lack", LACKS)
def test_a_folder_that_was_copied_to_such_a_file_system_fails_the_start_too(tmp_path, lack):
    mcomp.scratch(1, "4MiB", resume=tmp_path).close()
    before = sorted(os.listdir(tmp_path))
    check_start_fails(tmp_path, lack, f"--resume={tmp_path}")
    assert sorted(os.listdir(tmp_path)) == before


def test_resuming_into_another_folder_also_blames_the_file_system_for_the_keys_mode(tmp_path):
    copy = tmp_path / "copy"
    mcomp.scratch(1, "4MiB", resume=copy).close()
    check_start_fails(copy, "modes", f"--resume={copy}", f"--snapshots={tmp_path / 'own'}")


def test_hard_links_are_enough(tmp_path):
    mounted = under("bucket.py", tmp_path, "noreplace")
    run(*mounted, *SCRATCH, f"--resume={tmp_path}", "--", "true", timeout=TIMEOUT)
    assert len(list(tmp_path.glob("*.mcs"))) == 1
    assert not list(tmp_path.glob(".*.tmp"))
