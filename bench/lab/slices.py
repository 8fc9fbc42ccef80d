"""The cases of arrays.py that check whether a selection costs only its own bytes.

The client runs on a machine without a server. Bytes are those of its link, with all headers. Round
trips are counted by `Relay`, so pipelined requests count once.
"""

import functools
import pickle
import socket

import mcomp
import numpy as np

import lab
from lab import Row, peak_bytes, typical
from relay import Relay

MIB = 1 << 20


def selections(is_quick):
    """Maps each slice's title to the shape and dtype of its array, and to its index."""
    side = 1024 if is_quick else 4096
    top, left, edge = (length * side // 4096 for length in (1500, 1000, 1024))
    matrix = (side, side), "f4"
    tile = np.s_[top : top + edge, left : left + edge]
    return {
        f"m[{top}:{top + edge}, {left}:{left + edge}]": (*matrix, tile),
        f"m[:{side // 2}, ::2]": (*matrix, np.s_[: side // 2, ::2]),
        "m[::4, ::4]": (*matrix, np.s_[::4, ::4]),
        "rgb[..., 0]": ((side // 2, side // 2, 3), "u1", np.s_[..., 0]),
        "xyz[:, 0]": ((side**2 // 16, 3), "f4", np.s_[:, 0]),
        "cube[:, :, 5]": ((side // 16,) * 3, "f4", np.s_[:, :, 5]),
    }


def prepare(shape, dtype, index):
    """Creates an array, checks all operations on it, and returns it with values for `index`.

    The values differ from each other, so that the client cannot send them as a broadcast scalar.
    """
    mcomp.remove("data", missing_ok=True)
    array = mcomp.create("data", shape, dtype)
    expected = np.zeros(shape, dtype)
    values = np.random.default_rng(0).integers(1, 100, expected[index].shape).astype(dtype)
    array[index] = values
    array.add_at(index, values)
    expected[index] = 2 * values
    assert np.array_equal(array[index], expected[index])
    assert np.array_equal(array[...], expected)
    return array, values


def operations(array, index, values):
    """The calls that we measure. They ignore the argument that `typical` passes."""
    return {
        "read": lambda *_: array.read(index),
        "write": lambda *_: array.write(index, values),
        "add_at": lambda *_: array.add_at(index, values),
    }


def slice_traffic(is_quick):
    """Bytes and round trips for slices of an array on machine 0, from machine 1."""
    lab.start_cluster("128MiB", encrypt=False)
    return lab.on(1, count_slices, is_quick).result()


def count_slices(is_quick):
    relay = Relay()
    relayed = mcomp.connect(relay.config)
    rows = []
    for title, (shape, dtype, index) in selections(is_quick).items():
        array, values = prepare(shape, dtype, index)
        through_relay = operations(relayed.attach(array.name), index, values)
        for operation, action in operations(array, index, values).items():
            moved = least_bytes(action)
            waits = relay.round_trips(through_relay[operation])
            ratio = (moved - 4096) / values.nbytes
            details = f"{moved:,} bytes for {values.nbytes:,}"
            rows += [
                Row(
                    f"{operation} {title}: (bytes - 4 KiB) / selected", ratio, details, at_most=1.1
                ),
                Row(f"{operation} {title}: round trips", waits, at_most=1),
            ]
    return rows


def least_bytes(action):
    """The lower traffic of two calls, because TCP can retransmit packets on a busy machine."""
    counts = []
    for _ in range(2):
        with lab.measured() as cost:
            action()
        counts.append(cost.bytes)
    return min(counts)


def slice_times(is_quick):
    """The same slices beside a socket server that slices with NumPy. Neither side encrypts."""
    lab.start_cluster("128MiB", encrypt=False)
    lab.on(0, serve_slices, is_quick)
    lab.wait_for("listening")
    return lab.on(1, time_slices, is_quick).result()


def receive(stream, array):
    assert stream.readinto(memoryview(array).cast("B")) == array.nbytes
    return array


def serve_slices(is_quick):
    arrays = {
        title: np.ones(shape, dtype)[index]
        for title, (shape, dtype, index) in selections(is_quick).items()
    }
    with socket.create_server(("", 7)) as server:
        lab.announce("listening")
        connection, _ = server.accept()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = connection.makefile("rb")
    buffers = {title: selected.copy() for title, selected in arrays.items()}
    while stream.peek(1):
        operation, title = pickle.load(stream)
        selected, buffer = arrays[title], buffers[title]
        if operation == "read":
            buffer[...] = selected
            connection.sendall(buffer)
            continue
        if operation == "write":
            selected[...] = receive(stream, buffer)
        else:
            selected += receive(stream, buffer)
        connection.sendall(b".")


def time_slices(is_quick):
    connection = socket.create_connection(("m0", 7))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = connection.makefile("rb")

    def ask(operation, title, values, _number):
        connection.sendall(pickle.dumps((operation, title)))
        if operation == "read":
            receive(stream, np.empty_like(values))
        else:
            connection.sendall(values)
            assert stream.read(1) == b"."

    rows, count = [], 1 if is_quick else 15
    for title, (shape, dtype, index) in selections(is_quick).items():
        array, values = prepare(shape, dtype, index)
        for operation, action in operations(array, index, values).items():
            ours = typical(action, count)
            theirs = typical(functools.partial(ask, operation, title, values), count)
            ratio = ours.seconds / theirs.seconds
            details = f"mcomp: {ours.seconds * 1e3:.2f} ms; socket: {theirs.seconds * 1e3:.2f} ms"
            rows.append(Row(f"{operation} {title}: time / socket", ratio, details))
    return rows


def slice_replicas(is_quick):
    """The traffic that the same slices cause between three replicas, with their heartbeats."""
    lab.start_cluster("16MiB" if is_quick else "128MiB", servers=3, replicas=3, encrypt=False)
    return lab.on(3, count_replicas, is_quick).result()


def count_replicas(is_quick):
    def between_replicas():
        *servers, client = (lab.link(machine)["bytes"] for machine in range(4))
        # A packet between two servers crosses both of their links.
        return (sum(servers) - client) / 2

    rows = []
    for title, (shape, dtype, index) in selections(is_quick).items():
        array, values = prepare(shape, dtype, index)
        for operation, action in operations(array, index, values).items():
            before = between_replicas()
            with lab.measured() as cost:
                action()
            ratio = (between_replicas() - before) / values.nbytes
            details = f"the client's link: {cost.bytes / values.nbytes:.2f}"
            rows.append(Row(f"{operation} {title}: between replicas / selected", ratio, details))
    return rows


def random_elements(is_quick):
    """A random sixteenth of the elements of a float32 vector."""
    lab.start_cluster("128MiB")
    return lab.on(1, count_elements, 50_000 if is_quick else 1_000_000).result()


def count_elements(count):
    ids = np.random.default_rng(1).choice(16 * count, count, replace=False)
    rows = []
    array, values = prepare(16 * count, "f4", ids)
    for operation, action in operations(array, ids, values).items():
        moved = least_bytes(action)
        title = f"{operation} {count:,} random elements: bytes / selected"
        rows.append(Row(title, moved / values.nbytes, at_most=1.9))
    return rows


def repeats_and_columns(is_quick):
    """Index arrays that repeat their positions, or that select a few columns."""
    lab.start_cluster("64MiB")
    return lab.on(1, count_repeats, 200_000 if is_quick else 1_000_000).result()


def count_repeats(count):
    ids = np.random.default_rng(1).integers(1000, size=count)
    table = mcomp.create("table", (count // 10, 128), "f4")
    columns = np.arange(len(table), dtype="f4")[:, None] + np.zeros(2, "f4")
    rows = []
    for title, action, selected in [
        ("read 8,192 of 100 rows", lambda: table[ids[:8192] % 100], 100 * 512),
        ("add_at 100,000 times to 1,000 rows", lambda: table.add_at(ids[:100_000], 1), 1000 * 512),
        ("read table[:, [3, 70]]", lambda: table[:, [3, 70]], columns.nbytes),
        (
            "write table[:, [3, 70]]",
            lambda: table.write(np.s_[:, [3, 70]], columns),
            columns.nbytes,
        ),
    ]:
        rows.append(Row(f"{title}: bytes / selected", least_bytes(action) / selected, at_most=1.1))
    return rows


def scalar_fill(is_quick):
    """The traffic of `a[...] = 1`, and the growth of the client's resident memory."""
    size_mib = 32 if is_quick else 384
    lab.start_cluster(f"{size_mib + 1}MiB")
    return lab.on(1, fill, size_mib).result()


def fill(size_mib):
    array = mcomp.create("ones", (size_mib, MIB // 4), "f4")
    peak_bytes()
    before = peak_bytes()
    with lab.measured() as cost:
        array[...] = 1
    peak = peak_bytes() - before
    assert all((array[row] == 1).all() for row in (0, size_mib // 2, -1))
    title = f"a[...] = 1 on {size_mib} MiB"
    return [
        Row(f"{title}: MiB on the wire", cost.bytes / MIB, str(cost), at_most=1),
        Row(f"{title}: MiB of the client's memory", peak / MIB, at_most=16),
    ]


def tables(is_quick):
    """A batch with 128 rows from each of 26 embedding tables, as in a recommendation model."""
    lab.start_cluster("128MiB")
    return lab.on(1, use_tables, 1000 if is_quick else 50_000).result()


def use_tables(length):
    random = np.random.default_rng(0)
    local = random.random((26, length, 16), "f4")
    ids = random.integers(length, size=(len(local), 128))
    for number, table in enumerate(local):
        mcomp.put(f"table/{number}", table)
    relay = Relay()
    cluster = mcomp.connect(relay.config)
    shared = [cluster.attach(f"table/{number}") for number in range(len(local))]

    def read():
        with cluster.batch() as batch:
            for table, rows in zip(shared, ids, strict=True):
                batch.get(table, rows)
        assert np.array_equal(batch.results, np.take_along_axis(local, ids[..., None], 1))

    def add():
        with cluster.batch() as batch:
            for table, copy, rows in zip(shared, local, ids, strict=True):
                batch.add_at(table, rows, 1)
                np.add.at(copy, rows, np.float32(1))

    # Reading last also checks the additions.
    title = "rows of 26 tables in a batch: round trips"
    return [
        Row(f"add_at {title}", relay.round_trips(add), at_most=1),
        Row(f"read {title}", relay.round_trips(read), at_most=1),
    ]


def hdf5_put(is_quick):
    """The growth of the client's resident memory while it stores a chunked HDF5 data set."""
    size_mib = 96 if is_quick else 1024
    lab.start_cluster(f"{size_mib + 1}MiB")
    lab.on(1, write_hdf5, size_mib).result()
    return [lab.on(1, put_hdf5, size_mib).result()]


def write_hdf5(size_mib):
    import h5py

    with h5py.File(lab.FOLDER / "steps.h5", "w") as file:
        steps = file.create_dataset("steps", (size_mib, 512, 512), "f4", chunks=(1, 256, 256))
        for step in range(size_mib):
            steps[step] = np.full(steps.shape[1:], step, "f4")


def put_hdf5(size_mib):
    import h5py

    with h5py.File(lab.FOLDER / "steps.h5") as file:
        peak_bytes()
        before = peak_bytes()
        with lab.measured() as cost:
            array = mcomp.put("steps", file["steps"])
        peak = peak_bytes() - before
    assert np.array_equal(array[:, -1, -1], np.arange(size_mib))
    title = f"put of {size_mib} MiB of HDF5: MiB of the client's memory"
    return Row(title, peak / MIB, f"{cost.seconds:.2f} s", at_most=64)


CASES = [
    slice_traffic,
    slice_times,
    slice_replicas,
    random_elements,
    repeats_and_columns,
    scalar_fill,
    tables,
    hdf5_put,
]
