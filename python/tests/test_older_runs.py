"""A run that is still going after its job was restarted never replaces the newer run's results.
But its own results count if the newer run has only looked.

A run loses its lock on the folder together with its controller's machine. We delete the lock file
instead, which leaves the controller free to save too.
"""

import contextlib
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import mcomp
import psutil
import pytest
from support import TIMEOUT, program, stop_pid, wait_until

RECORD = ".mcomp.run"
STRANGER = "scratch-0123456789ab\n"

JOB = """
import warnings
with mcomp.scratch(1, "4MiB", resume=sys.argv[1], **{options!r}) as cluster:
    step = mcomp.create("step", 1, "i8", exist_ok=True)
    print(cluster.config)
    for line in sys.stdin:
        with warnings.catch_warnings(record=True, action="always") as caught:
            exec(line)
        print([str(warning.message) for warning in caught])
"""


class Run:
    """A job in another process, which executes the lines that we send."""

    def __init__(self, process):
        self.process = process
        self.config = process.stdout.readline().strip()

    def do(self, line):
        """Returns the text of the line's warnings."""
        print(line, file=self.process.stdin, flush=True)
        reply = self.process.stdout.readline()
        assert reply, "the job has failed"
        return reply.strip().removeprefix("[]")

    def finish(self):
        """Returns all that the job has logged."""
        said = self.process.communicate(timeout=TIMEOUT)[1]
        assert self.process.returncode == 0, said
        return said

    def kill_controller(self):
        """Returns once the node daemon has saved and cleaned up."""
        (controller,) = psutil.Process(self.process.pid).children()
        controller.kill()
        wait_until(lambda: not os.path.exists(self.config))


@contextlib.contextmanager
def without_lock(folder, **options):
    with program(JOB.format(options=options), folder, stderr=subprocess.PIPE) as process:
        job = Run(process)
        (folder / ".mcomp.lock").unlink()
        try:
            yield job
        finally:
            process.kill()
            wait_until(lambda: not os.path.exists(job.config))


def saved_steps(folder):
    return sorted(mcomp.open_snapshot(path)["step"][0] for path in folder.glob("*.mcs"))


def resumed_step(source):
    with mcomp.scratch(1, "4MiB", resume=source):
        return mcomp.attach("step")[0]


def finish_at(step, **options):
    with mcomp.scratch(1, "4MiB", **options):
        mcomp.create("step", 1, "i8", exist_ok=True)[0] = step


def test_an_older_runs_snapshots_are_superseded_and_delete_nothing(tmp_path, caplog):
    with without_lock(tmp_path, keep=1) as old:
        assert not old.do("step[0] = 1; mcomp.snapshot(keep=1)")
        (first,) = tmp_path.glob("*.mcs")
        finish_at(100, resume=tmp_path)
        # Where locks don't reach other machines, the new run's unfinished file looks like this.
        unfinished = tmp_path / ".mcs-1-0123456789abcdef.tmp"
        unfinished.touch()
        for step, arguments in enumerate(["keep=1, incremental=True"] * 2 + ["keep=1", ""], 2):
            assert "superseded" in old.do(f"step[0] = {step}; mcomp.snapshot({arguments})")
        old.do("step[0] = 6")
        line = [sys.executable, "-m", "mcomp", "--config", old.config, "snapshot", "create"]
        assert "superseded" in subprocess.run(line, check=True, capture_output=True).stderr.decode()
        old.do("step[0] = 7")
        assert "superseded" in old.finish()
    assert unfinished.exists()
    assert saved_steps(tmp_path) == [1, 2, 3, 4, 5, 6, 7, 100]

    # The new run can prune the old one's earlier files, so no superseded one builds on them.
    first.unlink()
    assert len(list(tmp_path.glob("*-incr-*.mcs"))) == 1
    assert saved_steps(tmp_path) == [2, 3, 4, 5, 6, 7, 100]
    assert resumed_step(tmp_path) == 100
    last = max(tmp_path.glob("*.mcs"), key=lambda path: mcomp.open_snapshot(path)["step"][0] % 100)
    assert f"resume from {last}" in caplog.text
    assert resumed_step(last) == 7


def test_a_superseded_mid_step_snapshot_is_not_offered_as_newer(tmp_path, caplog):
    with without_lock(tmp_path) as old:
        old.do("step[0] = 1; mcomp.snapshot(); step[0] = 2")
        finish_at(100, resume=tmp_path)
        old.kill_controller()
    assert resumed_step(tmp_path) == 100
    assert "a newer state" not in caplog.text


def test_a_late_save_does_not_supersede_the_new_runs_checkpoints(tmp_path):
    with without_lock(tmp_path) as old:
        old.do("step[0] = 1")
        with without_lock(tmp_path) as new:
            old.kill_controller()
            assert saved_steps(tmp_path) == [1]
            for step in 100, 101:
                assert not new.do(f"step[0] = {step}; mcomp.snapshot(keep=1)")
            new.do("step[0] = 102")
            new.kill_controller()
    assert resumed_step(tmp_path) == 101


def test_an_older_runs_checkpoints_do_not_make_the_new_runs_late_save_stale(tmp_path):
    with without_lock(tmp_path) as old, without_lock(tmp_path) as new:
        old.do("mcomp.snapshot()")
        new.do("step[0] = 100")
        new.kill_controller()
        old.do("mcomp.snapshot()")
        old.kill_controller()
    assert resumed_step(tmp_path) == 100


def test_an_older_runs_periodic_snapshots_stop_once_the_newer_run_has_saved(tmp_path):
    with without_lock(tmp_path, every=0.1, keep=1000) as old:
        finish_at(100, resume=tmp_path)
        while "cannot save a snapshot" not in (line := old.process.stderr.readline()):
            assert line
        assert "has taken over" in line


def test_after_a_look_a_jobs_snapshots_count_and_replace_only_each_other(tmp_path):
    with without_lock(tmp_path) as job:
        job.do("step[0] = 1; mcomp.snapshot(keep=1)")
        for step in 2, 3, 4:
            assert resumed_step(tmp_path) == step - 1
            assert "superseded" in job.do(f"step[0] = {step}; mcomp.snapshot(keep=1)")
        assert saved_steps(tmp_path) == [1, 4]
        job.do("step[0] = 5")
        job.finish()
    assert resumed_step(tmp_path) == 5


def test_after_a_look_a_jobs_periodic_snapshots_go_on(tmp_path):
    with without_lock(tmp_path, every=0.1, keep=1000) as job:
        job.do("step[0] = 1; mcomp.snapshot()")
        assert resumed_step(tmp_path) == 1
        job.do("step[0] = 2; mcomp.put('marker', 0)")
        wait_until(lambda: any("marker" in mcomp.open_snapshot(p) for p in tmp_path.glob("*.mcs")))
        assert resumed_step(tmp_path) == 2


@pytest.mark.parametrize("job_saves_meanwhile", [False, True])
def test_a_look_at_an_incremental_snapshot_saves_nothing(tmp_path, job_saves_meanwhile):
    checkpoint = "step[0] += 1; mcomp.snapshot(keep=1, incremental=True)"
    with without_lock(tmp_path) as job:
        job.do(checkpoint)
        job.do(checkpoint)
        with mcomp.scratch(1, "4MiB", resume=tmp_path, every=0.1) as look:
            assert "-incr-" in look.resumed
            if job_saves_meanwhile:
                job.do(checkpoint)
            name = look.name
        assert not list(tmp_path.glob(f"{name}*"))
        job.do("step[0] = 7")
        job.finish()
    assert resumed_step(tmp_path) == 7


def test_a_look_after_the_early_save_of_a_job_that_goes_on_saves_nothing(tmp_path):
    with without_lock(tmp_path) as job:
        job.do("import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)")
        for _ in range(2):
            job.do("step[0] += 1; mcomp.snapshot(keep=1, incremental=True)")
        job.do("step[0] = 3")
        (controller,) = psutil.Process(job.process.pid).children()
        controller.terminate()
        wait_until(lambda: 3 in saved_steps(tmp_path))
        assert resumed_step(tmp_path) == 2
        job.do("step[0] = 7; mcomp.snapshot()")
        job.finish()
    assert resumed_step(tmp_path) == 7


def test_a_resume_from_a_named_file_rolls_a_running_job_back_but_opening_it_does_not(tmp_path):
    with without_lock(tmp_path) as job:
        job.do("step[0] = 1; mcomp.snapshot()")
        (first,) = tmp_path.glob("*.mcs")
        assert mcomp.open_snapshot(first)["step"][0] == 1
        assert not job.do("step[0] = 2; mcomp.snapshot()")
        assert resumed_step(first) == 1
        assert "superseded" in job.do("step[0] = 3; mcomp.snapshot()")
    assert resumed_step(tmp_path) == 1


def test_a_look_before_the_jobs_first_snapshot_undoes_nothing(tmp_path):
    with without_lock(tmp_path) as job:
        with mcomp.scratch(1, "4MiB", resume=tmp_path):
            assert mcomp.ls() == []
        job.do("step[0] = 7")
        job.finish()
    assert resumed_step(tmp_path) == 7


def test_a_resume_does_not_choose_between_two_superseded_runs(tmp_path):
    finish_at(1, resume=tmp_path)
    with without_lock(tmp_path) as first, without_lock(tmp_path) as second:
        assert resumed_step(tmp_path) == 1
        for step, job in enumerate([first, second], 2):
            job.do(f"step[0] = {step}")
            job.finish()
    with pytest.raises(ValueError, match="name the file to resume from") as refused:
        resumed_step(tmp_path)
    files = re.findall(r"\S+\.mcs", str(refused.value))
    assert [mcomp.open_snapshot(path)["step"][0] for path in files] == [3, 2]
    assert resumed_step(files[1]) == 2
    assert resumed_step(tmp_path) == 2


def test_an_interruption_after_a_look_is_offered_as_newer(tmp_path, caplog):
    with without_lock(tmp_path) as job:
        job.do("step[0] = 1; mcomp.snapshot()")
        assert resumed_step(tmp_path) == 1
        job.do("step[0] = 2; mcomp.snapshot(); step[0] = 3")
        job.kill_controller()
    assert resumed_step(tmp_path) == 2
    assert "a newer state" in caplog.text


def test_a_checkpoint_that_is_under_way_during_the_takeover_is_superseded(tmp_path):
    with without_lock(tmp_path) as old, ThreadPoolExecutor() as pool:
        old.do("import numpy as np; mcomp.put('ballast', np.random.rand(450_000)); step[0] = 1")
        descendants = psutil.Process(old.process.pid).children(recursive=True)
        (master,) = [each for each in descendants if "snapshotter" in each.cmdline()]
        try:
            # We try again if the checkpoint is faster than we are.
            for _ in range(100):
                checkpoint = pool.submit(old.do, "mcomp.snapshot(keep=2)")
                while not checkpoint.done() and not any(tmp_path.glob(".mcs-*.tmp")):
                    pass
                stop_pid(master.pid)
                if any(file.stat().st_size < 1 << 20 for file in tmp_path.glob(".mcs-*.tmp")):
                    break
                master.resume()
                checkpoint.result(TIMEOUT)
            finish_at(100, resume=tmp_path)
        finally:
            master.resume()
        assert "superseded" in checkpoint.result(TIMEOUT)
    assert resumed_step(tmp_path) == 100


def test_a_start_that_fails_or_saves_elsewhere_takes_nothing(tmp_path):
    folder = tmp_path / "saved"
    with without_lock(folder) as old:
        old.do("step[0] = 1; mcomp.snapshot()")
        with pytest.raises(mcomp.Error, match="launcher exited"):
            mcomp.scratch(on=["127.0.0.1"], launcher="false", resume=folder)
        finish_at(100, resume=folder, snapshots=tmp_path / "other")
        assert not old.do("step[0] = 2; mcomp.snapshot()")


def test_a_run_that_does_not_resume_clears_the_record(tmp_path):
    finish_at(1, resume=tmp_path)
    finish_at(2, snapshots=tmp_path)
    assert resumed_step(tmp_path) == 2


def test_a_doubtful_record_supersedes_nothing(tmp_path, caplog):
    record = tmp_path / RECORD
    valid = tmp_path / "valid"
    valid.touch(0o600)
    valid.write_text(STRANGER)

    def write(text, mode=0o600):
        record.write_text(text)
        record.chmod(mode)

    with without_lock(tmp_path) as job:
        write(STRANGER)
        assert "superseded" in job.do("mcomp.snapshot()")
        for spoil in [
            lambda: write(""),
            lambda: write(STRANGER[:-3] + "\n"),
            lambda: write(STRANGER * 100),
            lambda: write(STRANGER, 0o666),
            lambda: record.symlink_to(valid),
            lambda: os.mkfifo(record, 0o600),
            record.mkdir,
        ]:
            record.unlink()
            spoil()
            assert not job.do("mcomp.snapshot()")
    # The next run can't replace a folder, so it goes on without a record.
    finish_at(2, resume=tmp_path)
    assert "no earlier run" in caplog.text
    assert resumed_step(tmp_path) == 2


@pytest.mark.root("only root can give a file to another user")
def test_another_users_record_supersedes_nothing(tmp_path):
    with without_lock(tmp_path) as job:
        (tmp_path / RECORD).write_text(STRANGER)
        os.chown(tmp_path / RECORD, 12345, 12345)
        assert not job.do("mcomp.snapshot()")
