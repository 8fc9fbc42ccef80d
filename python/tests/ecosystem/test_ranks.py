"""The ranks of the real mpiexec and torchrun share one scratch cluster. ranks.py has their code."""

import ast
import contextlib
import functools
import os
import subprocess
import sys
from pathlib import Path

import lab
import mcomp
import numpy as np
import pytest
import schedulers
from schedulers import HOME, as_user, remains, run_in_lab
from support import stop_pid, wait_until

pytestmark = schedulers.MARKS

RANKS = Path(__file__).with_name("ranks.py")
JOB_TIMEOUT_S = 90


def prepare_mpi():
    schedulers.create_user()
    schedulers.start_ssh()
    schedulers.configure_mpi()


def mpiexec(job, hosts):
    """The command that runs one rank for each entry of `hosts`."""
    ranks = [sys.executable, "-m", "mpi4py", RANKS, job]
    return ["mpiexec", "--host", hosts, *ranks]


def torchrun(*arguments):
    return ["torchrun", "--standalone", "--nproc-per-node=2", RANKS, "train_with_torch", *arguments]


@contextlib.contextmanager
def launched(command):
    """Runs a launcher on m0. After the block, nothing of the job or its cluster may remain."""
    for path in HOME.glob("rank?"):
        path.unlink()
    with schedulers.logs_on_failure():
        # The shell reports the launcher's ID in its machine's PID namespace.
        script = 'echo $$; exec "$@" >&2'
        line = as_user(0, "sh", "-c", script, "sh", *command)
        process = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        yield process, int(process.stdout.readline())
        process.wait(JOB_TIMEOUT_S)
        wait_until(lambda: not remains() and not has_ranks(), interval=0.1)


def kill(signal, pid):
    """Signals a process of m0."""
    schedulers.output(0, "kill", f"-{signal}", str(pid))


def has_ranks():
    return any(bytes(RANKS) in command for command in schedulers.contents("*/cmdline"))


def results(count):
    """Waits for what each of the ranks records."""
    paths = [HOME / f"rank{rank}" for rank in range(count)]
    wait_until(lambda: all(path.exists() for path in paths))
    return [ast.literal_eval(path.read_text()) for path in paths]


def run(command):
    with launched(command) as (process, _):
        assert process.wait(JOB_TIMEOUT_S) == 0
        # The launcher has waited for the last rank, and that rank for the machines.
        assert not remains()


def last_snapshot():
    """Returns the values in the saved table, and whether the job had finished."""
    path = max((HOME / "saved").glob("*.mcs"), key=lambda path: path.stat().st_mtime)
    snapshot = mcomp.open_snapshot(path, unsigned=True)
    return np.unique(snapshot["table"][...]).tolist(), snapshot.kind == "finished"


def train_and_resume_with_mpi():
    prepare_mpi()
    run(mpiexec("train_with_mpi", "m0,m0,m1"))
    assert results(3) == [([6], ["m0", "m1"])] * 3
    assert last_snapshot() == ([6], True)
    run(mpiexec("train_with_mpi", "m1,m1"))
    assert [values for values, _ in results(2)] == [[9]] * 2


def test_mpi_ranks_on_two_machines_train_one_table_and_resume_on_one():
    run_in_lab(train_and_resume_with_mpi)


def leave_one_by_one():
    prepare_mpi()
    with launched(mpiexec("outlive_the_others", "m0,m1,m1")) as (process, _):
        assert process.wait(JOB_TIMEOUT_S) == 0
    assert (HOME / "closed").read_text() == "1"
    # Rank 0 has vanished without closing the cluster.
    assert last_snapshot() == ([5], False)


def test_the_cluster_lives_until_the_last_rank_has_closed_it():
    run_in_lab(leave_one_by_one)


def fail_to_start():
    prepare_mpi()
    run(mpiexec("fail_to_start", "m0,m0,m1"))
    return results(3)


def test_a_failed_start_raises_on_all_ranks():
    for rank, errors in enumerate(run_in_lab(fail_to_start)):
        invalid, different, replicas, size, private, daemon, sealed, retry = errors
        assert "pass True or False" in invalid
        assert invalid.startswith("TypeError") if rank == 2 else "on rank 2" in invalid
        assert "rank 2 calls mcomp.scratch(servers=3" in different
        assert "replicas" in replicas
        assert "more memory" in size
        assert private.startswith("UsageError: this process is one of 3 ranks")
        assert "did not start on m1" in daemon
        assert "/missing/mcomp" in daemon
        assert "rank 2 cannot decrypt its launch spec" in sealed
        assert retry == "no error"


def split_the_world():
    prepare_mpi()
    run(mpiexec("split_the_world", "m0,m0,m1"))
    return results(3)


def test_each_communicator_has_its_own_cluster():
    assert run_in_lab(split_the_world) == [([4], 2), ([2], 1), ([4], 2)]


def end_mpi_job(mishap):
    prepare_mpi()
    with launched(mpiexec("block_in_mpi", "m0,m1")) as (_, launcher):
        first_rank, _ = results(2)
        if mishap == "rank fails":
            (HOME / "fail").touch()
        elif mishap == "rank is terminated":
            kill("SIGTERM", first_rank)
        else:
            kill(mishap, launcher)
    assert last_snapshot() == ([2], False)


@pytest.mark.parametrize("mishap", ["SIGKILL", "SIGTERM", "rank fails", "rank is terminated"])
def test_an_mpi_job_that_dies_is_saved_and_leaves_nothing(mishap):
    run_in_lab(end_mpi_job, mishap)


@functools.cache
def proxy_port():
    pid = schedulers.output(0, "pgrep", "-f", "_proxy.py").strip()
    listeners = schedulers.output(0, "ss", "-Htlnp").splitlines()
    [address] = [row.split()[3] for row in listeners if f"pid={pid}," in row]
    return address.rpartition(":")[2]


def connections_to_proxy(machine, *options):
    """Returns the addresses of the ranks' connections, as one machine has them."""
    ends = f"( sport = :{proxy_port()} or dport = :{proxy_port()} )"
    line = ["ss", "-Htn", *options, "state", "established", ends]
    rows = subprocess.check_output(lab.command_on(machine, *line), text=True).splitlines()
    return {tuple(row.split()[2:]) for row in rows}


def reset_and_await_reconnection(machine):
    old = connections_to_proxy(machine, "--kill")
    assert old
    wait_until(lambda: connections_to_proxy(machine) - old, interval=0.1)


def finish_despite_resets_and_an_outage():
    prepare_mpi()
    with launched(mpiexec("compute_until_told", "m0,m1")) as (process, _):
        results(2)
        reset_and_await_reconnection(0)
        reset_and_await_reconnection(1)
        (HOME / "add").touch()
        wait_until((HOME / "added").exists)
        # The rank's report that it has succeeded is lost with its connection.
        lab.link(1, "cut")
        (HOME / "close").touch()
        wait_until(lambda: not connections_to_proxy(0) | connections_to_proxy(1), interval=0.2)
        lab.link(1, "mend")
        assert process.wait(JOB_TIMEOUT_S) == 0
    assert last_snapshot() == ([7], True)


def test_a_rank_keeps_its_hold_and_finishes_through_resets_and_an_outage():
    run_in_lab(finish_despite_resets_and_an_outage)


def is_alive(machine, pid):
    return schedulers.succeeds(machine, "grep", "-q", "^State:.[^Z]", f"/proc/{pid}/status")


def stop_a_rank_that_is_cut_off(signal):
    prepare_mpi()
    with launched(mpiexec("compute_until_told", "m0,m1")):
        first, rank = results(2)
        lab.link(1, "cut")
        schedulers.output(1, "kill", f"-{signal}", str(rank))
        wait_until(lambda: not is_alive(1, rank), interval=0.2)
        # Once mpiexec learns of that death, it gives rank 0 only a second before SIGKILL.
        kill("SIGTERM", first)
        wait_until(lambda: not is_alive(0, first), interval=0.2)
        # The node daemon has missed its dismissal, and would otherwise wait out the outage.
        daemon = schedulers.output(1, "pgrep", "-f", "scratch --node-daemon").strip()
        schedulers.output(1, "kill", "-SIGTERM", daemon)
        lab.link(1, "mend")
    assert last_snapshot() == ([2], False)


@pytest.mark.parametrize("signal", ["SIGTERM", "SIGINT"])
def test_a_signal_ends_a_rank_without_waiting_for_an_outage(signal):
    run_in_lab(stop_a_rank_that_is_cut_off, signal)


def terminate_a_rank_during_a_slow_save():
    prepare_mpi()
    with launched(mpiexec("compute_until_told", "m0,m1")):
        _, rank = results(2)
        controller = int(schedulers.output(0, "pgrep", "-f", "scratch .*--owner="))
        lab.on(0, stop_pid, controller).result()
        schedulers.output(1, "kill", "-SIGTERM", str(rank))
        reset_and_await_reconnection(0)
        assert is_alive(1, rank)
        kill("SIGCONT", controller)
        wait_until(lambda: not is_alive(1, rank), interval=0.1)
        assert last_snapshot() == ([2], False)


def test_a_terminated_rank_waits_for_the_save_while_it_reaches_the_proxy():
    run_in_lab(terminate_a_rank_during_a_slow_save)


def fail_a_rank_under_srun():
    schedulers.create_user()
    schedulers.start_slurm_daemons(nodes=2)
    # With cgroups, Slurm kills all that a node's last rank has left. A lab's Slurm misses the
    # detached processes, so the ranks' wrapper does that for it.
    wrapper = ["sh", "-c", '"$@"; kill -s KILL -- -1; exit 1', "sh"]
    srun = ["srun", "--nodes=2", "--kill-on-bad-exit", *wrapper, sys.executable, RANKS]
    with schedulers.logs_on_failure():
        for failing, total in (1, 2), (0, 4):
            line = as_user(2, *srun, "fail_under_srun", str(failing))
            subprocess.run(line, stdin=subprocess.DEVNULL, timeout=JOB_TIMEOUT_S, check=False)
            assert last_snapshot() == ([total], False)


def test_a_rank_that_fails_under_srun_has_the_cluster_saved_first():
    run_in_lab(fail_a_rank_under_srun)


def start_private_clusters_under_slurm():
    schedulers.create_user()
    schedulers.start_slurm_daemons(nodes=2)
    (HOME / "job").write_text(
        f"#!/bin/sh\n{' '.join(schedulers.SCRATCH)} -- echo $SLURM_STEP_NUM_TASKS\n"
    )

    def srun(*words, stream=subprocess.DEVNULL):
        line = as_user(2, "srun", "--ntasks=2", *words)
        subprocess.run(line, stdin=stream, stdout=stream, timeout=JOB_TIMEOUT_S, check=False)

    with schedulers.logs_on_failure():
        # A batch script inherits the variables of the rank that submits it.
        submit = 'test "$SLURM_PROCID" = 1 || sbatch --wait --ntasks=2 --output=said job'
        srun("sh", "-c", submit)
        assert (HOME / "said").read_text() == "2\n"

        # Only the first of these shells gets the terminal, but it can start real ranks.
        keyboard, terminal = os.openpty()
        with open(keyboard), open(terminal):
            typed = "test -t 0 || exit 0; sh job >typed 2>&1; srun --overlap sh job >nested 2>&1"
            srun("--pty", "sh", "-c", typed, stream=terminal)
        assert (HOME / "typed").read_text() == "2\n"
        assert (HOME / "nested").read_text().count("one of 2 ranks") == 2


def test_under_slurm_only_ranks_are_refused_a_private_cluster():
    run_in_lab(start_private_clusters_under_slurm)


def train_with_torchrun():
    schedulers.create_user()
    with launched(torchrun("forever")) as (_, launcher):
        assert results(2) == [[3]] * 2
        kill("SIGTERM", launcher)
    assert last_snapshot() == ([3], False)

    # torchrun starts each rank in a session of its own, so the ranks outlive it. They exit
    # only because the cluster ends.
    with launched(torchrun("forever")) as (_, launcher):
        assert results(2) == [[6]] * 2
        kill("SIGKILL", launcher)
    assert last_snapshot() == ([6], False)

    run(torchrun())
    assert last_snapshot() == ([9], True)


def test_torchrun_trains_one_table_through_kills_and_resumes():
    run_in_lab(train_with_torchrun, machines=1)
