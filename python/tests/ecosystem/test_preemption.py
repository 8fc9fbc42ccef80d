"""Slurm ends batch jobs that have a scratch cluster, and they keep their work."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import binning
import lab
import mcomp
import schedulers
from schedulers import HOME, LOGS, SCRATCH, output, remains, run_in_lab
from support import wait_until

pytestmark = schedulers.MARKS

RESUMABLE = Path(__file__).with_name("resumable.py")

# The job's last write comes from its handler of SIGTERM. It waits for a second first, because a
# cluster that stopped at the same signal would still answer for a moment.
HANDLES_SIGTERM = """
import mcomp, pathlib, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
state = mcomp.create("state", (2, 4096), "u1", split=True)
state[...] = 1
pathlib.Path(sys.argv[1] + ".working").touch()
signal.sigwait([signal.SIGTERM])
time.sleep(1)
state.add_at(..., 1)
"""

IGNORES_SIGTERM = """
import mcomp, pathlib, signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
mcomp.create("state", (2, 4096), "u1", split=True)
pathlib.Path(sys.argv[1] + ".working").touch()
signal.pause()
"""

# NumPy runs no signal handler during this sum, which would take days.
IN_A_LONG_CALL = """
import mcomp, numpy as np, pathlib
with mcomp.scratch(on="slurm", size="1MiB", resume="computing"):
    mcomp.put("state", np.arange(10_000), split=True)
    endless = np.broadcast_to(1.0, (10**7, 10**8))
    pathlib.Path("computing.working").touch()
    endless.sum()
"""

RESUMES = """
import mcomp, numpy as np
with mcomp.scratch(on="slurm", resume="computing"):
    assert np.array_equal(mcomp.get("state"), np.arange(10_000))
"""


def submit(name, options, *words):
    """Submits a batch job, and returns its ID."""
    options = [*options.split(), f"--output={LOGS / name}", "--open-mode=append"]
    script = "exec " + shlex.join(map(str, words))
    return output(0, "sbatch", "--parsable", *options, "--wrap", script).strip()


def preempt(node):
    """Occupies a node with an urgent job, and returns that job's ID."""
    return submit("urgent", f"--partition=urgent --nodelist={node} --exclusive", "sleep", "inf")


def state_of(job):
    return output(0, "squeue", "--noheader", "--states=all", "--format=%T", "--jobs", job).strip()


def wait_for_state(job, state):
    wait_until(lambda: state_of(job) == state, interval=0.25)


def processes_of_the_user():
    users = ["pgrep", "--list-full", "--uid", str(schedulers.USER_ID)]
    return subprocess.run(users, capture_output=True, text=True, check=False).stdout.splitlines()


def preempt_and_resume():
    schedulers.create_user()
    schedulers.start_slurm_daemons(nodes=4, grace_time_s=2)
    with schedulers.logs_on_failure():
        options = "--partition=preemptible --requeue --nodes=1-2 --exclude=m[2-3]"
        job = submit("job", options, sys.executable, RESUMABLE)
        for step in "3.npy.attempted", "7.npy.attempted", "midway":
            wait_until((HOME / step).exists)
        secret = output(0, "sh", "-c", "cat /dev/shm/mcomp-scratch-*/mcomp.secret").split()[-1]
        assert not schedulers.is_public(secret)

        # The job loses the node of its script, of its Dask scheduler and of the snapshot master.
        preempt("m0")
        wait_for_state(job, "PENDING")
        # Slurm would hold a requeued job for two minutes. It needs some delay, because a node
        # rejects a launch in the same second in which it has revoked the job's old credential.
        subprocess.check_call(
            lab.command_on(0, "scontrol", "update", f"job={job}", "StartTime=now+2")
        )
        wait_until((HOME / "finished").exists)
        wait_for_state(job, "COMPLETED")

        # Besides the urgent job, a worker that started too late can still wait for its scheduler.
        output(0, "scancel", "--me")
        wait_until(lambda: not processes_of_the_user(), interval=0.25)
        assert not remains()
        assert not schedulers.is_public(secret)
    return [json.loads(line) for line in (HOME / "events").read_text().splitlines()]


def test_a_job_is_exact_after_kills_pauses_and_a_resume_on_fewer_nodes():
    first, second, end = run_in_lab(preempt_and_resume, machines=4)
    assert first == {"servers": ["m0", "m1"], "todo": list(range(binning.FILES))}
    assert second["servers"] == ["m1"]
    # File 9 was paused at a random moment, which might have been after its last call.
    assert second["todo"] in ([8, 9, 10, 11], [8, 10, 11])
    assert end == {"exact": binning.ONLY_KEYED, "todo": []}


def end_jobs_in_each_way():
    """The jobs run side by side, because Slurm checks time limits only every 30 s."""
    schedulers.create_user()
    schedulers.start_slurm_daemons(nodes=4, grace_time_s=60)

    def start(name, options, code, *launcher):
        scratch = [*SCRATCH, "--on=slurm", f"--snapshots={name}", "--"]
        return submit(name, options, *scratch, *launcher, sys.executable, "-c", code, name)

    with schedulers.logs_on_failure():
        shared = "--nodes=2 --nodelist=m[0-1]"
        expired = start("expired", f"{shared} --time=10", HANDLES_SIGTERM)
        cancelled = start("cancelled", shared, HANDLES_SIGTERM)
        killed = start("killed", shared, IGNORES_SIGTERM)
        # Slurm announces a preemption only to the steps of a job, and not to its script.
        own = "--nodes=2 --nodelist=m[2-3] --partition=preemptible --no-requeue"
        preempted = start("preempted", own, HANDLES_SIGTERM, "srun", "--nodes=1", "--ntasks=1")
        wait_until(lambda: len(list(HOME.glob("*.working"))) == 4)

        subprocess.check_call(
            lab.command_on(0, "scontrol", "update", f"job={expired}", "EndTime=now+1")
        )
        output(0, "scancel", cancelled, killed)
        urgent = preempt("m3")
        wait_for_state(urgent, "RUNNING")
        output(0, "scancel", urgent)
        # That job has exited by itself within its grace time.
        wait_for_state(preempted, "COMPLETED")
        wait_for_state(cancelled, "CANCELLED")
        wait_for_state(killed, "CANCELLED")
        wait_for_state(expired, "TIMEOUT")

        for name in "preempted", "cancelled", "expired":
            path = max((HOME / name).glob("*.mcs"))
            assert (mcomp.open_snapshot(path, unsigned=True)["state"][...] == 2).all(), name
        wait_until(lambda: not processes_of_the_user(), interval=0.25)
        assert not remains()


def test_the_memory_outlasts_sigterm_and_nothing_outlasts_sigkill():
    run_in_lab(end_jobs_in_each_way, machines=4)


def cancel_inside_numpy():
    schedulers.create_user()
    schedulers.start_slurm_daemons(nodes=2, grace_time_s=60)
    with schedulers.logs_on_failure():
        job = submit("computing", "--nodes=2", sys.executable, "-c", IN_A_LONG_CALL)
        wait_until((HOME / "computing.working").exists)
        output(0, "scancel", job)
        wait_for_state(job, "CANCELLED")
        assert "exit snapshot" not in (LOGS / "computing").read_text(), "Python has reacted"
        wait_for_state(submit("next", "--nodes=1", sys.executable, "-c", RESUMES), "COMPLETED")


def test_a_job_that_is_cancelled_inside_a_long_call_resumes_with_its_arrays():
    run_in_lab(cancel_inside_numpy, machines=2)
