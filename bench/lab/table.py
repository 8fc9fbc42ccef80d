"""The life of a large table: saving it, saving its changes, resuming it, and short tasks.

A lab's machines share a few cores, so elapsed time can't show what would run in parallel. We count
each machine's processor time and traffic instead. The login node, where the controller runs, counts
as a machine too. All of mcomp's connections are encrypted.

Every system saves twice, and we measure the second save together with deleting the first.
"""

import argparse
import contextlib
import dataclasses
import os
import pickle
import shutil
import socket
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp
import numpy as np
import psutil

import jobs
import lab
import moosefs
import others
from jobs import MIB, STRIPE
from lab import Row

WIDTH = 64
ROW_BYTES = 4 * WIDTH
ROWS_PER_MIB = MIB // ROW_BYTES
BLOCK_BYTES = 4096
TASKS = 1000

# A large table on a slow disk needs more than the lab's usual time limit.
lab.TIMEOUT_S = 3600


@dataclasses.dataclass
class Work:
    """The cost of a step. Arrays have one value per machine, and the login node comes last."""

    seconds: float = 0
    processor_s: np.ndarray = None
    link_bytes: np.ndarray = None
    master_thread_s: float = 0
    """The processor time of the master's busiest thread."""
    private_bytes: int = 0
    """The peak anonymous memory of the largest snapshot process."""

    def __str__(self):
        each = " + ".join(f"{seconds:.2f}" for seconds in self.processor_s)
        return f"{self.seconds:.1f} s, processor {each} s"


def processor_seconds(machines):
    """Returns each machine's processor time so far, including that of children that have exited."""
    seconds = np.zeros(machines)
    for machine in range(machines):
        for process in jobs.processes(machine):
            with contextlib.suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                seconds[machine] += times.user + times.system
                seconds[machine] += times.children_user + times.children_system
    return seconds


@contextlib.contextmanager
def measured(machines):
    work = Work()
    bytes_before = jobs.link_bytes(machines + 1)
    processor_before = processor_seconds(machines + 1)
    start = time.perf_counter()
    yield work
    work.seconds = time.perf_counter() - start
    work.processor_s = processor_seconds(machines + 1) - processor_before
    work.link_bytes = jobs.link_bytes(machines + 1) - bytes_before


def thread_seconds(process):
    return {thread.id: thread.user_time + thread.system_time for thread in process.threads()}


def sample(snapshot_processes, work, stop):
    """Records threads and memory during a snapshot, because both are gone afterwards. Returns the
    processor time that the sampling itself took.
    """
    master = snapshot_processes[0]
    before = thread_seconds(master)
    while not stop.wait(0.02):
        for thread, seconds in thread_seconds(master).items():
            work.master_thread_s = max(work.master_thread_s, seconds - before.get(thread, 0))
        for process in snapshot_processes:
            memory = process.memory_info()
            work.private_bytes = max(work.private_bytes, memory.rss - memory.shared)
    return time.thread_time()


def random_rows(mib, seed):
    return np.random.default_rng(seed).standard_normal((mib * ROWS_PER_MIB, WIDTH), "f4")


def fill_local_rows(machine):
    local = mcomp.attach("table").local
    for start in range(0, len(local), ROWS_PER_MIB):
        rows = random_rows(1, (machine, start))[: len(local) - start]
        local[start : start + len(rows)] = rows


def create_table(machines, mib):
    table = mcomp.create("table", (mib * ROWS_PER_MIB, WIDTH), "f4", split=True)
    for machine in range(machines):
        lab.on(machine, fill_local_rows, machine).result()
    return table


def save(machines):
    first = Path(mcomp.snapshot(keep=1).path)
    processes = [jobs.snapshot_process(machine) for machine in range(machines)]
    stop = threading.Event()
    with measured(machines) as work, ThreadPoolExecutor() as pool:
        sampling = pool.submit(sample, processes, work, stop)
        try:
            path = mcomp.snapshot(keep=1).path
            while first.name in os.listdir(first.parent):
                time.sleep(0.01)
        finally:
            stop.set()
    work.processor_s[-1] -= sampling.result()
    return path, work


def save_and_resume(machines, mib, folder, is_shared):
    """Returns the work of saving, of resuming, and of starting an empty cluster."""
    if not is_shared:
        for machine in range(1, machines):
            jobs.hide(folder, machine)
    with jobs.scratch(machines, mib, resume=folder):
        some_rows = create_table(machines, mib)[::1000]
        path, saving = save(machines)
        # This spares us a large exit snapshot.
        mcomp.remove("table")
    with measured(machines) as resuming:
        cluster = jobs.scratch(machines, mib, resume=path)
    with cluster:
        assert np.array_equal(mcomp.attach("table")[::1000], some_rows)
        mcomp.remove("table")
    with measured(machines) as starting:
        cluster = jobs.scratch(machines, mib)
    cluster.close()
    return saving, resuming, starting


def save_and_resume_on_moosefs(machines, mib, folder, is_shared):
    moosefs.start(folder / "storage", machines)
    return save_and_resume(machines, mib, moosefs.FOLDER, is_shared)


def torch_rank(rank, machines, mib, folder):
    """Returns this rank's processor time and elapsed time, for saving and for loading."""
    import torch
    import torch.distributed as dist
    from torch.distributed import checkpoint
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    def timed(step):
        dist.barrier()
        processor, start = time.process_time(), time.perf_counter()
        step()
        return time.process_time() - processor, time.perf_counter() - start

    def replace_checkpoint():
        checkpoint.save(state, checkpoint_id=folder / "second")
        if rank == 0:
            shutil.rmtree(folder / "first")

    torch.set_num_threads(1)
    dist.init_process_group("gloo", "tcp://m0:29500", rank=rank, world_size=machines)
    rows = torch.from_numpy(random_rows(mib // machines, rank))
    state = {"table": DTensor.from_local(rows, init_device_mesh("cpu", (machines,)), [Shard(0)])}
    checkpoint.save(state, checkpoint_id=folder / "first")
    saving = timed(replace_checkpoint)
    some_rows = rows[::1000].clone()
    rows.zero_()
    loading = timed(lambda: checkpoint.load(state, checkpoint_id=folder / "second"))
    assert rows[::1000].equal(some_rows)
    dist.barrier()
    dist.destroy_process_group()
    return saving, loading


def torch_save_and_load(machines, mib, folder):
    ranks = [lab.on(rank, torch_rank, rank, machines, mib, folder) for rank in range(machines)]
    times = np.array([rank.result() for rank in ranks])
    return [Work(times[:, step, 1].max(), times[:, step, 0]) for step in range(2)]


def dask_save(machines, mib, folder):
    import dask.array
    from distributed import wait

    others.start_dask(machines, range(machines))
    with others.dask(machines, machines):
        shape, chunks = (mib * ROWS_PER_MIB, WIDTH), (32 * ROWS_PER_MIB, WIDTH)
        table = dask.array.random.default_rng(0).standard_normal(shape, chunks=chunks)
        table = table.astype("f4").persist()
        wait(table)
        table.to_zarr(str(folder / "first"))
        with measured(machines) as work:
            table.to_zarr(str(folder / "second"))
            shutil.rmtree(folder / "first")
    return work


def receive_file(path):
    buffer = memoryview(bytearray(MIB))
    with socket.create_server(("", 7)) as server, open(path, "wb") as file:
        lab.announce(path.name)
        connection, _ = server.accept()
        start = time.thread_time()
        while count := connection.recv_into(buffer, MIB, socket.MSG_WAITALL):
            file.write(buffer[:count])
        os.fsync(file)
        return time.thread_time() - start


def copy_socket_to_file(_machines, mib, folder):
    """Returns the receiver's processor time in the best of three copies, without encryption."""
    data, seconds = os.urandom(MIB), []
    for name in "first", "second", "third":
        receiver = lab.on(0, receive_file, folder / name)
        lab.wait_for(name)
        with socket.create_connection(("m0", 7)) as connection:
            for _ in range(mib):
                connection.sendall(data)
        seconds.append(receiver.result())
        (folder / name).unlink()
    return min(seconds)


def save_changes(machines, mib, folder):
    """Returns the bytes of an incremental snapshot, and of the blocks that have changed."""
    with jobs.scratch(machines, mib, resume=folder):
        table = create_table(machines, mib)
        mcomp.snapshot()
        ids = np.random.default_rng(0).choice(len(table), len(table) // 100, replace=False)
        table.add_at(ids, 1)
        file_bytes = os.path.getsize(lab.command(0, "snapshot", "create", "--incremental").strip())
        mcomp.remove("table")
    return file_bytes, len(np.unique(ids * ROW_BYTES // BLOCK_BYTES)) * BLOCK_BYTES


def run_tasks(machines, _mib, _folder):
    """Returns the cost of a task with an unpickled array, and with a kept one."""
    with jobs.scratch(machines, machines):
        table = create_table(machines, machines)
        ids, pickled = [shard.rows.start for shard in table.shards], pickle.dumps(table)
        kept = lab.typical(lambda _: table[ids], TASKS)
        # A worker keeps no reference to the array between its tasks.
        table = None
        return lab.typical(lambda _: pickle.loads(pickled)[ids], TASKS), kept


@contextlib.contextmanager
def quiet():
    """Shows our children's stderr only if the block fails, so that it doesn't bury the rows."""
    with tempfile.TemporaryFile() as log, open(os.dup(2), "wb") as stderr:
        os.dup2(log.fileno(), 2)
        try:
            yield
        except ChildProcessError:
            log.seek(0)
            shutil.copyfileobj(log, stderr)
            raise
        finally:
            os.dup2(stderr.fileno(), 2)


def run(job, machines, options, *arguments):
    """Runs a job in a new lab, with an empty folder."""
    with tempfile.TemporaryDirectory(dir=options.folder.resolve()) as folder, quiet():
        return jobs.run(job, machines, options.mib, Path(folder), *arguments, machines=machines)


def processor_row(title, ours, other, theirs):
    ratio = ours.processor_s.sum() / theirs.processor_s.sum()
    return Row(f"{title}: processor time / {other}", ratio, f"{other}: {theirs}")


def shared(options):
    busiest = {"save": {}, "resume": {}}
    for machines in options.machines:
        title = f"{machines} machines"
        saving, resuming, starting = run(save_and_resume, machines, options, True)
        limit_mib = round(STRIPE / MIB + options.mib / machines / 100, 1)
        # When saving, the master's link carries the sum of what the other machines send.
        for step, work, links in (
            ("save", saving, saving.link_bytes[1:-1]),
            ("resume", resuming, resuming.link_bytes[:-1]),
        ):
            busiest[step][machines] = work.processor_s.max()
            mib = links.max() / MIB
            yield Row(f"{title}, {step}: MiB on a link", mib, str(work), at_most=limit_mib)
        yield Row(f"{title}, save: private MiB of a snapshot process", saving.private_bytes / MIB)
        if options.no_others:
            continue
        torch_saving, torch_loading = run(torch_save_and_load, machines, options)
        yield processor_row(f"{title}, save", saving, "PyTorch", torch_saving)
        yield processor_row(f"{title}, save", saving, "to_zarr", run(dask_save, machines, options))
        yield processor_row(f"{title}, resume", resuming, "PyTorch", torch_loading)
        # A resume includes the cluster's start, whereas PyTorch loads into ranks that already run.
        yield processor_row(f"{title}, an empty start", starting, "PyTorch's load", torch_loading)
    for step, seconds in busiest.items():
        if 2 in seconds and 6 in seconds:
            title = f"{step}: processor time of the busiest machine, on 6 / on 2"
            yield Row(title, seconds[6] / seconds[2])


def unshared(options):
    copy_s = run(copy_socket_to_file, 1, options)
    for machines in options.machines:
        title = f"{machines} machines, not shared"
        saving, resuming, _ = run(save_and_resume, machines, options, False)
        yield Row(
            f"{title}: master's busiest thread / socket to file",
            saving.master_thread_s / copy_s,
            f"{saving.master_thread_s:.2f} s / {copy_s:.2f} s; save: {saving}; resume: {resuming}",
        )
        yield Row(f"{title}: private MiB of a snapshot process", saving.private_bytes / MIB)


def changes(options):
    file_bytes, changed_bytes = run(save_changes, min(options.machines), options)
    details = f"{file_bytes / MIB:.1f} MiB / {changed_bytes / MIB:.1f} MiB"
    title = "1 % of the rows changed: file / changed blocks"
    yield Row(title, file_bytes / changed_bytes, details, at_most=1.2)


def tasks(options):
    for machines in options.machines:
        unpickled, kept = run(run_tasks, machines, options)
        title = f"{machines} machines, {TASKS:,} tasks that unpickle"
        yield lab.compared(title, unpickled, "kept array", kept)


def on_moosefs(options):
    if not moosefs.is_installed():
        raise ChildProcessError("MooseFS is not installed: see tests/support/programs")
    for machines in options.machines:
        direct = run(save_and_resume_on_moosefs, machines, options, True)
        relayed = run(save_and_resume_on_moosefs, machines, options, False)
        for step, ours, theirs in zip(["save", "resume"], direct, relayed, strict=False):
            title = f"{machines} machines, MooseFS, {step}"
            yield lab.compared(title, ours, "through the master", theirs)


def main():
    cases = {case.__name__: case for case in [shared, unshared, changes, tasks, on_moosefs]}
    parser = argparse.ArgumentParser(description="Measure saving and resuming a large table")
    parser.add_argument(
        "--only", action="append", choices=cases, help="run only this case; may be repeated"
    )
    parser.add_argument("--mib", type=int, default=3072, help="size of the table (default: 3072)")
    parser.add_argument(
        "--machines", type=int, nargs="+", default=[2, 4, 6], help="cluster sizes (default: 2 4 6)"
    )
    parser.add_argument(
        "--folder", type=Path, default="/var/tmp", help="the disk to save to (default: /var/tmp)"
    )
    parser.add_argument("--no-others", action="store_true", help="leave out PyTorch and Dask")
    options = parser.parse_args()
    has_failed = False
    print(Row.HEAD, flush=True)
    for name in options.only or cases:
        try:
            for row in cases[name](options):
                print(row, flush=True)
        except ChildProcessError as error:
            print(f"failed: {error}", flush=True)
            has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
