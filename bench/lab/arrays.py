"""Arrays between machines, beside Redis, Ray, Dask and sockets in the same run. scripts/bench-lab
runs this file.

Each case has a lab of its own, and its cluster has a secret. The other systems authenticate no
data. Each case checks its results. A missed target is no failure of the run.
"""

import contextlib
import operator
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import mcomp
import numpy as np

import cache
import datasets
import global_arrays
import keys
import lab
import lists
import others
import ragged
import slices
from lab import Row, compared, median, peak_bytes, typical

MIB = 1 << 20
WIDTH = 128
"""Floats in a row of a table: 512 bytes."""
BATCH = 1024
MACHINES = 4


def new_table(is_quick):
    return np.random.default_rng(0).random((5_000 if is_quick else 200_000, WIDTH), "f4")


def batches(length, count, size=BATCH, seed=1):
    """Random numbers of rows for each call of `typical`."""
    return np.random.default_rng(seed).integers(length, size=(count + 1, size))


def rows(is_quick):
    """Machine 2 reads and writes a table that is split over machines 0 and 1. Redis on machine 0
    has a key for each row.
    """
    lab.start_cluster("128MiB", servers=2)
    others.start_redis(0)
    return lab.on(2, use_rows, is_quick).result()


def use_rows(is_quick):
    table, redis, count = new_table(is_quick), others.redis(0), 3 if is_quick else 200
    shared, ids = mcomp.put("table", table, split=True), batches(len(table), count)
    for first in range(0, len(table), BATCH):
        redis.mset(
            {
                first + number: row.tobytes()
                for number, row in enumerate(table[first : first + BATCH])
            }
        )

    def from_redis(number):
        return np.frombuffer(b"".join(redis.mget(ids[number].tolist())), "f4").reshape(-1, WIDTH)

    assert np.array_equal(shared[ids[0]], table[ids[0]])
    assert np.array_equal(from_redis(0), table[ids[0]])
    read, mget = typical(lambda number: shared[ids[number]], count), typical(from_redis, count)
    firsts = ids[:, 0].tolist()
    one = typical(lambda number: shared[firsts[number]], count)
    get = typical(lambda number: np.frombuffer(redis.get(firsts[number]), "f4"), count)
    values, block = table[:BATCH], table[: MIB // (4 * WIDTH)]
    write = typical(lambda number: shared.write(ids[number], values), count)
    add = typical(lambda number: shared.add_at(ids[number], values), count)
    write_block = typical(lambda _: shared.write(slice(len(block)), block), count)
    set_block = typical(lambda _: redis.set("block", memoryview(block).cast("B")), count)
    return [
        compared("read 1,024 random rows", read, "Redis", mget),
        Row(
            "read 1,024 random rows: round trips for each server",
            round(read.round_trips / 2, 1),
            at_most=1,
        ),
        compared("read one row", one, "Redis", get),
        compared("write 1 MiB", write_block, "Redis", set_block),
        Row(
            "add_at of 1,024 rows: time / write",
            add.seconds / write.seconds,
            f"add_at: {add}; write: {write}",
        ),
    ]


def many_indices(is_quick):
    """The growth of the resident memory during one call, with its result."""
    lab.start_cluster("64MiB", servers=2)
    count = 10_000 if is_quick else 1_000_000
    lab.on(0, put_numbers, count).result()
    return [lab.on(2, index_widely, count).result()]


def put_numbers(count):
    mcomp.put("numbers", np.arange(count, dtype="f4"), split=True)


def index_widely(count):
    shared, ids = mcomp.attach("numbers"), batches(count, 0, count)[0]
    shared[ids[:BATCH]]
    peak_bytes()
    before = peak_bytes()
    with lab.measured() as cost:
        found = shared[ids]
    peak = peak_bytes() - before
    assert np.array_equal(found, ids)
    return Row(f"{count:,} indices: memory / result", peak / found.nbytes, str(cost), at_most=3)


def dataloader(is_quick):
    """A DataLoader of PyTorch on machine 2 shuffles the table of `rows`, and a copy of it in the
    local page cache.
    """
    lab.start_cluster("128MiB", servers=2)
    return [lab.on(2, load_epochs, is_quick).result()]


def load_epochs(is_quick):
    from torch.utils.data import DataLoader

    table = new_table(is_quick)
    np.save(lab.FOLDER / "table.npy", table)

    def epoch(dataset):
        assert sum(
            len(batch) for batch in DataLoader(dataset, batch_size=256, shuffle=True)
        ) == len(table)

    shared, local = mcomp.put("table", table, split=True), np.load(lab.FOLDER / "table.npy", "r+")
    ours, theirs = typical(lambda _: epoch(shared), 3), typical(lambda _: epoch(local), 3)
    return compared("epoch of a DataLoader", ours, "local memmap", theirs)


def sparse_sgd(is_quick):
    """Machines 1 and 2 read 256 rows and add to them, in a loop. The table is on machine 0, for Ray
    in an actor.
    """
    lab.start_cluster("128MiB")
    shape, steps = new_table(is_quick).shape, 5 if is_quick else 500
    lab.on(0, create, "table", shape).result()
    ours = slowest(
        lab.on(machine, train_with_mcomp, machine, shape[0], steps) for machine in (1, 2)
    )
    added = 2 * (steps + 1) * 256 * WIDTH
    lost = added - lab.on(0, total, "table").result()
    others.start_ray(3, 100 * MIB)
    lab.on(0, create_actor, shape).result()
    theirs = slowest(
        lab.on(machine, train_with_ray, machine, shape[0], steps) for machine in (1, 2)
    )
    return [
        compared("step of sparse SGD", ours, "Ray", theirs),
        Row("sparse SGD: lost additions", lost, f"of {added:,}", at_most=0),
    ]


def slowest(calls):
    """Starts all calls, and returns the cost of the slowest one."""
    return max((call.result() for call in list(calls)), key=lambda cost: cost.seconds)


def create(name, shape, dtype="f4", server=None):
    mcomp.create(name, shape, dtype, server=server)


def total(name):
    return mcomp.attach(name).read().sum(dtype="f8")


def train(name, machine, length, steps, read, add):
    ids = batches(length, steps, 256, machine)
    lab.announce(f"{name}-{machine}")
    lab.wait_for(f"{name}-{3 - machine}")
    return typical(lambda step: add(ids[step], np.ones_like(read(ids[step]))), steps)


def train_with_mcomp(machine, length, steps):
    table = mcomp.attach("table")
    return train("mcomp", machine, length, steps, table.read, table.add_at)


def create_actor(shape):
    ray = others.ray()

    @ray.remote(num_cpus=0, resources={"m0": 1})
    class Table:
        def __init__(self):
            self.rows = np.zeros(shape, "f4")

        def read(self, ids):
            return self.rows[ids]

        def add(self, ids, values):
            self.rows[ids] += values  # faster than np.add.at, but duplicates count once

    ray.get(
        Table.options(name="table", namespace="lab", lifetime="detached").remote().read.remote(0)
    )


def train_with_ray(machine, length, steps):
    ray = others.ray()
    table = ray.get_actor("table", "lab")
    # The additions are not awaited: the actor executes the calls of one worker in order.
    return train(
        "ray", machine, length, steps, lambda ids: ray.get(table.read.remote(ids)), table.add.remote
    )


def model(is_quick):
    """Machine 0 stores a model of 100 matrices. Workers on machine 1 fetch it, and multiply a
    vector with all of them.
    """
    side, versions = (64, 1) if is_quick else (512, 3)
    lab.start_cluster("512MiB")
    lab.on(0, put_models, side, versions).result()
    ours = [lab.on(1, get_twice, f"model/{version}").result() for version in range(versions)]
    others.start_ray(2, 512 * MIB)
    lab.on(0, put_models_in_ray, side, versions)
    lab.wait_for("stored")
    theirs = [lab.on(1, get_from_ray, version).result() for version in range(versions)]
    first, second = (median(costs) for costs in zip(*ours, strict=True))
    return [
        compared(
            f"first result of a model of {400 * side**2 // MIB} MiB",
            first,
            "Ray",
            median(theirs),
        ),
        Row("model: round trips of the second worker", second.round_trips, str(second), at_most=30),
    ]


def new_model(side):
    return {f"layer{number}.weight": np.eye(side, dtype="f4") for number in range(100)}


def infer(weights):
    vector = np.ones(len(weights["layer0.weight"]), "f4")
    for matrix in weights.values():
        vector = matrix @ vector
    assert (vector == 1).all()
    return weights


def put_models(side, versions):
    for version in range(versions):
        mcomp.put(f"model/{version}", new_model(side))


def get_once(name):
    with lab.measured() as cost:
        weights = infer(mcomp.get(name))
    return cost, weights


def get_twice(name):
    """The costs of a first worker, and of a second that starts while the first holds the model."""
    first, _weights = get_once(name)
    return first, lab.Call([], get_again, [name]).result()


def get_again(name):
    return get_once(name)[0]


def put_models_in_ray(side, versions):
    ray = others.ray()
    stored = [ray.put(new_model(side)) for _ in range(versions)]
    (lab.FOLDER / "references").write_bytes(ray.cloudpickle.dumps(stored))
    lab.announce("stored")
    # The objects end with their owner.
    lab.wait_for("never")


def get_from_ray(version):
    ray = others.ray()
    stored = ray.cloudpickle.loads((lab.FOLDER / "references").read_bytes())
    with lab.measured() as cost:
        infer(ray.get(stored[version]))
    return cost


def dask_sum(is_quick, copy=True):
    """Machines 0 to 2 each have a server and a worker. Dask's own array is in the memory of these
    workers.
    """
    lab.start_cluster("512MiB", servers=3)
    others.start_dask(3, range(3))
    return lab.on(3, sum_with_dask, 96 if is_quick else 768, copy).result()


def dask_sum_of_views(is_quick):
    """The same with `to_dask(copy=False)`."""
    return dask_sum(is_quick, copy=False)


def sum_with_dask(size_mib, copy):
    import dask.array
    from distributed import wait

    shape, count = (size_mib, MIB // 8), 5
    with others.dask(3, 3):
        shared = mcomp.create("ones", shape, split=True)
        own = dask.array.random.default_rng(0).random(shape, chunks=(32, -1)).persist()
        wait(own)
        dask.array.store(own, shared, lock=False)
        expected, chunks = own.sum().compute(), shared.to_dask((32, -1), copy=copy)

        def add_up(array):
            assert np.isclose(array.sum().compute(), expected)

        before = lab.traffic(MACHINES)
        ours = typical(lambda _: add_up(chunks), count)
        moved = (lab.traffic(MACHINES) - before) / (count + 1)
        theirs = typical(lambda _: add_up(own), count)
    title = "Dask sum" if copy else "Dask sum of views"
    return [
        compared(f"{title}, {size_mib} MiB", ours, "Dask's own array", theirs),
        Row(f"{title}: per cent of the array that moves", 100 * moved / shared.nbytes, at_most=1),
    ]


def dask_submit(is_quick):
    """Machine 2 submits tasks to a worker on machine 1. Their argument is an array on machine 0,
    or a string. The tasks do not use it, so this is the cost of passing a handle.
    """
    size_mib = 8 if is_quick else 256
    lab.start_cluster(f"{size_mib + 1}MiB")
    others.start_dask(3, [1])
    return [lab.on(2, submit_tasks, size_mib, 1 if is_quick else 15).result()]


def submit_tasks(size_mib, count):
    shared = mcomp.create("argument", size_mib * MIB, "u1")
    with others.dask(3, 1) as client:

        def submit_all(argument, number):
            # Each task has a different second argument, or Dask would merge those with the string.
            tasks = [client.submit(operator.is_, argument, (number, task)) for task in range(100)]
            assert not any(client.gather(tasks))

        ours = typical(lambda number: submit_all(shared, number), count)
        theirs = typical(lambda number: submit_all("argument", number), count)
    return compared(f"100 submits with {size_mib} MiB", ours, "a string", theirs)


SIDE = 256
"""Rows and columns of the grid on each machine."""


def stencil(is_quick):
    """Machines 0 and 1 each relax half of a grid, and exchange one row in each step."""
    lab.start_cluster("16MiB", servers=2)
    steps = 5 if is_quick else 2000
    for rank in (0, 1):
        lab.on(rank, create, f"halo/{rank}", (2, SIDE), "f8", rank).result()
        lab.on(rank, create, f"arrived/{rank}", 1, "i8", rank).result()
    ours, theirs = (
        slowest(lab.on(rank, way, rank, steps) for rank in (0, 1))
        for way in (with_signals, with_sockets)
    )
    lab.on(0, create, "barrier", 1, "i8").result()
    meetings = [call.result() for call in [lab.on(machine, meet, steps) for machine in (2, 3)]]
    most = max(meetings, key=lambda cost: cost.round_trips)
    return [
        compared("step of a stencil", ours, "sockets", theirs),
        Row("barrier: round trips", round(most.round_trips, 1), str(most), at_most=2),
    ]


def relax(rank, steps, exchange):
    """`exchange(step, row)` sends the last row, and returns that of the other machine."""
    grid = np.full((SIDE + 1, SIDE), float(rank))

    def step(number):
        grid[-1] = exchange(number, grid[-2])
        grid[1:-1, 1:-1] = (grid[:-2, 1:-1] + grid[2:, 1:-1] + grid[1:-1, :-2] + grid[1:-1, 2:]) / 4

    cost = typical(step, steps)
    assert 0 < grid[-2, SIDE // 2] < 1
    return cost


def with_signals(rank, steps):
    halo, arrived = mcomp.attach(f"halo/{rank}"), mcomp.attach(f"arrived/{rank}")
    other_halo, other_arrived = (
        mcomp.attach(f"halo/{1 - rank}"),
        mcomp.attach(f"arrived/{1 - rank}"),
    )

    # The other machine is at most one step ahead, so two rows suffice.
    def exchange(step, row):
        other_halo.write(step % 2, row, signal=(other_arrived, 0))
        arrived.wait(0, step, lab.TIMEOUT_S)
        return halo[step % 2]

    return relax(rank, steps, exchange)


def with_sockets(rank, steps):
    with contextlib.ExitStack() as stack:
        if rank == 0:
            server = stack.enter_context(socket.create_server(("", 7)))
            lab.announce("listening")
            connection = stack.enter_context(server.accept()[0])
        else:
            lab.wait_for("listening")
            connection = stack.enter_context(socket.create_connection(("m0", 7)))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def exchange(_step, row):
            connection.sendall(row)
            return np.frombuffer(connection.recv(row.nbytes, socket.MSG_WAITALL))

        return relax(rank, steps, exchange)


def meet(steps):
    counters = mcomp.attach("barrier")
    return typical(lambda _: counters.barrier(0, 2, lab.TIMEOUT_S), steps)


def dataset(is_quick):
    """Ten random rows of a snapshot file, with its opening, beside an export of that file. The file
    is in memory.
    """
    size_mib = 8 if is_quick else 1024
    lab.start_cluster(f"{size_mib + 1}MiB")
    return [lab.on(0, read_saved, size_mib).result()]


def read_saved(size_mib):
    table = np.random.default_rng(0).random((size_mib * MIB // (4 * WIDTH), WIDTH), "f4")
    mcomp.put("table", table)
    path, ids = mcomp.snapshot().path, batches(len(table), 5, 10)

    def read(number):
        assert np.array_equal(mcomp.open_snapshot(path)["table"][ids[number]], table[ids[number]])

    ten = typical(read, 5)
    command = [*lab.MCOMP, "snapshot", "export", path, "-o", lab.FOLDER / "image"]
    export = typical(lambda _: subprocess.check_output(command), 1)
    title = f"ten rows of a snapshot of {size_mib} MiB: per cent of an export"
    return Row(
        title,
        100 * ten.seconds / export.seconds,
        f"{ten.seconds * 1e3:.1f} ms of {export.seconds:.2f} s",
    )


def shuffled_raw(is_quick):
    """Shuffled rows of an uncompressed snapshot beside uncompressed HDF5, in processor time.
    Both files are in memory. mcomp verifies each row against the file's signature.
    """
    lab.start_cluster("257MiB", snapshot_level=0)
    return lab.on(0, read_shuffled, is_quick, "level 0").result()


def shuffled_zstd(is_quick):
    """The same with the default compression, where each row costs the decompression of a frame."""
    lab.start_cluster("257MiB")
    return lab.on(0, read_shuffled, is_quick, "level 1").result()


def read_shuffled(is_quick, level):
    import h5py

    table = np.random.default_rng(0).random((1 << (13 if is_quick else 19), WIDTH), "f4")
    mcomp.put("table", table)
    saved = mcomp.snapshot()["table"]
    with h5py.File(lab.FOLDER / "table.h5", "w") as file:
        file["table"] = table
    hdf5 = h5py.File(lab.FOLDER / "table.h5")["table"]

    def from_hdf5(ids):
        # h5py needs ascending indices. Sorting them is twice as fast as a call for each row.
        order = np.argsort(ids)
        rows = np.empty((len(ids), WIDTH), "f4")
        rows[order] = hdf5[ids[order]]
        return rows

    def seconds_per_row(read, batches):
        assert np.array_equal(read(batches[0]), table[batches[0]])
        start = time.process_time()
        for ids in batches[1:]:
            read(ids)
        return (time.process_time() - start) / batches[1:].size

    shuffled = np.random.default_rng(1).permutation(len(table))[: 32 * BATCH]
    results = []
    for size in (64, BATCH):
        ours = seconds_per_row(saved.read, shuffled.reshape(-1, size))
        theirs = seconds_per_row(from_hdf5, shuffled.reshape(-1, size))
        title = f"{size:,} shuffled rows of a snapshot, {level}: processor time / h5py"
        details = f"each row: mcomp {ours * 1e6:.1f} us; h5py {theirs * 1e6:.1f} us"
        results.append(Row(title, ours / theirs, details))
    return results


def save_and_resume(is_quick, round_trip_us):
    """A table on two machines with a shared folder, beside PyTorch's distributed checkpoint. Our
    resume includes the start of the cluster, whereas PyTorch loads into ranks that already run.
    """
    import jobs
    import table

    mib = 16 if is_quick else 1024

    def run(job, *arguments):
        with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, table.quiet():
            return jobs.run(
                job, 2, mib, Path(folder), *arguments, machines=2, round_trip_us=round_trip_us
            )

    saving, resuming, _ = run(table.save_and_resume, True)
    torch_saving, torch_loading = run(table.torch_save_and_load)
    return [
        lab.compared(f"save {mib:,} MiB", saving, "PyTorch", torch_saving),
        lab.compared(f"start and resume {mib:,} MiB", resuming, "PyTorch's load", torch_loading),
    ]


CASES = [
    rows,
    many_indices,
    dataloader,
    sparse_sgd,
    model,
    dask_sum,
    dask_sum_of_views,
    dask_submit,
    stencil,
    global_arrays.matrix_product,
    dataset,
    shuffled_raw,
    shuffled_zstd,
    *ragged.CASES,
    *cache.CASES,
    *slices.CASES,
    *lists.CASES,
    *keys.CASES,
    *datasets.CASES,
]

if __name__ == "__main__":
    sys.exit(
        lab.main(
            "Measure arrays between machines, beside other systems",
            CASES,
            MACHINES,
            [save_and_resume],
        )
    )
