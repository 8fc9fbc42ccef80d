"""Jobs for test_ranks.py. Each rank runs the function that the first argument names.

Ranks signal events to each other and to the test by creating files in the shared working folder.
"""

import multiprocessing
import os
import re
import signal
import socket
import sys
import time
import warnings
from pathlib import Path
from unittest import mock

import mcomp
import numpy as np
from mcomp._core import Recipient

warnings.filterwarnings("error", "this p", RuntimeWarning)


def wait_for(event):
    """The test's time limit ends the wait."""
    while not Path(event).exists():
        time.sleep(0.01)


def record(event, value=""):
    Path(f"{event}.new").write_text(str(value))
    Path(f"{event}.new").rename(event)


def world():
    from mpi4py import MPI

    return MPI.COMM_WORLD


def create_table(cluster, rank, barrier):
    if rank == 0 and cluster.resumed is None:
        mcomp.create("table", (64, 1024), "f4", split=True)
    barrier()
    return mcomp.attach("table")


def error_of(**arguments):
    """Returns how a start fails."""
    try:
        mcomp.scratch(**{"size": "1MiB", **arguments})
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


def train_with_mpi():
    comm = world()
    with mcomp.scratch(on=comm, size="1MiB", resume="saved") as cluster:
        # The helpers of multiprocessing outlive the cluster, but don't make the job unfinished.
        child = multiprocessing.get_context("forkserver").Process(target=mcomp.ls)
        child.start()
        child.join()
        assert child.exitcode == 0
        table = create_table(cluster, comm.rank, comm.barrier)
        table.add_at(..., comm.rank + 1)
        comm.barrier()
        hosts = [socket.gethostbyaddr(shard.host)[0] for shard in table.shards]
        record(f"rank{comm.rank}", (np.unique(table[...]).tolist(), hosts))


def outlive_the_others():
    """The last rank uses the cluster after all others have left, each in its own way."""
    from mpi4py import MPI

    comm = world()
    rank = comm.rank
    cluster = mcomp.scratch(on=comm, size="1MiB", snapshots="saved")
    table = create_table(cluster, rank, comm.barrier)
    pids = comm.allgather(os.getpid())
    if rank == 1:
        cluster.close()
    # A close that waited for the other ranks would deadlock here.
    comm.barrier()
    MPI.Finalize()
    if rank == 0:
        # The child outlives its rank, and must not keep the cluster alive.
        if os.fork() == 0:
            os.closerange(0, 3)
            os.setsid()
            while os.getppid() == pids[0]:
                time.sleep(0.01)
            record("exited")
            wait_for("closed")
        os._exit(0)
    if rank == 2:
        wait_for("exited")
        # A cluster that had ended with rank 0 would still answer for a moment.
        time.sleep(1)
        assert is_running(pids[1]), "rank 1 has not waited at its exit"
        table.add_at(..., 5)
        cluster.close()
        record("closed", len(list(Path("saved").glob("*.mcs"))))


def is_running(pid):
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


class WrongRecipient:
    def __init__(self):
        self.public_key = Recipient().public_key
        self.open = Recipient().open


def fail_to_start():
    comm = world()
    is_last = comm.rank == comm.size - 1
    errors = [
        error_of(on=comm, encrypt="no" if is_last else True),
        error_of(on=comm, servers=3 if is_last else 2),
        error_of(on=comm, replicas=3),
        error_of(on=comm, size="64TiB"),
        error_of(),
    ]
    # The last rank's machine cannot start a node daemon.
    path = mcomp._command.path
    if is_last:
        mcomp._command.path = lambda: "/missing/mcomp"
    errors.append(error_of(on=comm))
    mcomp._command.path = path
    # The last rank receives a launch spec that it cannot decrypt.
    with mock.patch("mcomp._jobs._on_ranks.Recipient", WrongRecipient if is_last else Recipient):
        errors.append(error_of(on=comm))
    errors.append(error_of(on=comm))
    record(f"rank{comm.rank}", errors)


def split_the_world():
    comm = world()
    half = comm.Split(comm.rank % 2, -comm.rank)
    with mcomp.scratch(on=half, size="1MiB") as cluster:
        table = create_table(cluster, half.rank, half.barrier)
        table.add_at(..., comm.rank + 1)
        comm.barrier()
        record(f"rank{comm.rank}", (np.unique(table[...]).tolist(), len(table.shards)))


def block_in_mpi():
    """Rank 0 waits in Python, and the others in MPI, where they can't handle a signal."""
    comm = world()
    cluster = mcomp.scratch(on=comm, size="1MiB", snapshots="saved")
    create_table(cluster, comm.rank, comm.barrier).add_at(..., 1)
    comm.barrier()
    record(f"rank{comm.rank}", os.getpid())
    if comm.rank == 0:
        wait_for("fail")
        raise RuntimeError("rank 0 fails")
    comm.barrier()


def compute_until_told():
    """Rank 0 closes the cluster at once, so only rank 1 holds it."""
    # A shell's background jobs ignore SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    comm = world()
    with mcomp.scratch(1, "1MiB", on=comm, snapshots="saved") as cluster:
        table = create_table(cluster, comm.rank, comm.barrier)
        table.add_at(..., 1)
        comm.barrier()
        if comm.rank == 1:
            record("rank1", os.getpid())
            wait_for("add")
            table.add_at(..., 5)
            record("added")
            wait_for("close")
    if comm.rank == 0:
        record("rank0", os.getpid())


def start_without_showing_keys(dist):
    """Any user can read PyTorch's store, so neither a key nor a token must enter it."""
    store = mock.Mock(wraps=dist.distributed_c10d._get_default_store())
    store.timeout = dist.default_pg_timeout
    with mock.patch.object(dist.distributed_c10d, "_get_default_store", return_value=store):
        cluster = mcomp.scratch(on="torch", size="1MiB", resume="saved")
    assert store.set.called
    assert not re.search("[0-9a-f]{64}", str(store.set.mock_calls))
    return cluster


def fail_under_srun():
    """The rank in the second argument fails, while the other one waits."""
    import torch.distributed as dist

    rank = int(os.environ["SLURM_PROCID"])
    dist.init_process_group("gloo", "tcp://m0:29500", rank=rank, world_size=2)
    with start_without_showing_keys(dist) as cluster:
        create_table(cluster, rank, dist.barrier).add_at(..., 1)
        dist.barrier()
        if rank == int(sys.argv[2]):
            raise RuntimeError("this rank fails")
        wait_for("never")


def start_in_a_worker(rows):
    """A DataLoader worker is no rank, so it isn't refused."""
    mcomp.scratch(1, "1MiB").close()
    return np.array(rows)


def train_with_torch():
    import torch.distributed as dist
    from torch.utils.data import DataLoader

    too_early = error_of(on="torch")
    assert "init_process_group" in too_early
    assert "Lightning" in too_early
    # Like NCCL, this group has no backend for tensors on the CPU.
    dist.init_process_group("cuda:gloo")
    rank = dist.get_rank()
    assert "one of 2 ranks" in error_of()
    assert len(list(DataLoader([1], num_workers=1, collate_fn=start_in_a_worker))) == 1
    assert "keep=0" in error_of(on="torch", keep=1 - rank)

    with start_without_showing_keys(dist) as cluster:
        dist.destroy_process_group()
        table = create_table(cluster, rank, lambda: mcomp.barrier("created", 2))
        child = os.fork()
        if child == 0:
            sys.exit()
        os.waitpid(child, 0)
        assert sum(len(rows) for rows in DataLoader(table, 16, num_workers=1)) == 64
        table.add_at(..., rank + 1)
        mcomp.barrier("trained", 2)
        record(f"rank{rank}", np.unique(table[...]).tolist())
        # A call would notice the end of the cluster too, but only after the client's timeout.
        while sys.argv[2:] == ["forever"] and os.path.exists(cluster.config):
            time.sleep(0.1)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
