"""The cases of arrays.py for scattered elements, which index arrays select."""

import functools
import itertools
import os
import pickle
import socket
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np

import lab
import others
import slices
from lab import Row, compared, typical

MIB = 1 << 20
BANDS = 8
"""The parts of the grid in the hand-written shuffle."""


def binning(is_quick):
    """Two Dask workers compute the sum and the count of satellite measurements in each cell of a
    grid. Their machines, 0 and 1, have a server each. The points start in the workers' memory, and
    the grids end up in the servers' or the workers' memory.
    """
    shape, points = ((180, 360), 200_000) if is_quick else ((1800, 3600), 50_000_000)
    return run_binning(shape, points, ["tree of bincounts", "shuffle"])


def fine_binning(is_quick):
    """The same with a grid that is too large for a `bincount` in each task."""
    shape, points = ((900, 1800), 100_000) if is_quick else ((9000, 18000), 10_000_000)
    return run_binning(shape, points, ["shuffle"])


def run_binning(shape, points, baselines):
    lab.start_cluster(f"{4 * shape[0] * shape[1] // MIB + 16}MiB", servers=2)
    # The scheduler and the workers import this file for the functions of the tasks.
    paths = [os.path.dirname(os.path.abspath(__file__)), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    others.start_dask(2, [0, 1])
    return lab.on(2, bin_points, shape, points, baselines).result()


def granule(number, size, shape):
    """The cells and values of a fifth of a polar orbit, in scan lines of 1,000 points."""
    phase = (number + np.linspace(0, 1, size // 1000, endpoint=False)[:, None]) * 2 * np.pi / 5
    latitude = np.arcsin(0.98 * np.sin(phase))
    # The Earth turns below the orbit, and the swath is 20 degrees wide at the equator.
    track = np.arctan2(-0.2 * np.sin(phase), np.cos(phase)) - phase / 14.2
    longitude = track + np.linspace(-0.17, 0.17, 1000) / np.cos(latitude)
    rows = ((latitude / np.pi + 0.5) * shape[0]).astype(int)
    columns = np.floor(longitude / (2 * np.pi) * shape[1]).astype(int) % shape[1]
    return (rows * shape[1] + columns).ravel(), np.random.default_rng(number).random(size, "f4")


def add_granule(points, sums, counts, once):
    cells, values = points
    sums.add_at(cells, values, once=once)
    counts.add_at(cells, 1, once=once)


def split_granule(points, band_size):
    cells, values = points
    bands = (cells // band_size).astype("u1")
    order = np.argsort(bands, kind="stable")
    ends = np.cumsum(np.bincount(bands, minlength=BANDS))
    return [(cells[part], values[part]) for part in np.split(order, ends[:-1])]


def bin_band(parts, first, band_size):
    cells, values = (np.concatenate(column) for column in zip(*parts, strict=True))
    cells -= first
    return np.bincount(cells, values, band_size), np.bincount(cells, minlength=band_size)


def join_pairs(pairs, length, dtypes):
    """Concatenates delayed pairs of vectors into two Dask arrays."""
    import dask.array as da

    return [
        da.concatenate([da.from_delayed(pair[at], (length,), dtype) for pair in pairs])
        for at, dtype in enumerate(dtypes)
    ]


def bin_points(shape, points, baselines):
    import dask
    import dask.array as da
    from distributed import wait

    cells, size = shape[0] * shape[1], min(points // 4, 1_000_000)
    with others.dask(2, 2) as client:
        granules = client.persist(
            [dask.delayed(granule)(number, size, shape) for number in range(points // size)]
        )
        wait(granules)

        def with_mcomp(keys):
            sums = mcomp.create("sums", cells, "f4", split=True)
            counts = mcomp.create("counts", cells, "i4", split=True)
            add = dask.delayed(add_granule)
            pairs = zip(granules, keys, strict=False)
            dask.compute([add(each, sums, counts, key) for each, key in pairs])
            return sums, counts

        def with_tree():
            ids, values = join_pairs(granules, size, ["i8", "f4"])
            grids = dask.persist(da.bincount(ids, values, cells), da.bincount(ids, None, cells))
            wait(grids)
            return grids

        def with_shuffle():
            band_size = cells // BANDS
            split = [dask.delayed(split_granule)(each, band_size) for each in granules]
            bands = [
                dask.delayed(bin_band)([each[band] for each in split], band * band_size, band_size)
                for band in range(BANDS)
            ]
            grids = dask.persist(*join_pairs(bands, band_size, ["f8", "i8"]))
            wait(grids)
            return grids

        def measure(way):
            """The median cost of three runs, and the totals of each band of both grids."""
            costs = []
            for _ in range(3):
                with lab.measured() as cost:
                    grids = way()
                costs.append(cost)
                totals = [band_totals(grid) for grid in grids]
                del grids
                for name in mcomp.ls():
                    mcomp.remove(name)
            return lab.median(costs), totals

        plain, totals = measure(lambda: with_mcomp(itertools.repeat(False)))
        keyed, keyed_totals = measure(lambda: with_mcomp(itertools.count()))
        assert totals[1].sum() == keyed_totals[1].sum() == points
        rows = []
        for other in baselines:
            theirs, expected = measure(with_shuffle if other == "shuffle" else with_tree)
            assert np.allclose(totals, expected, rtol=1e-4)
            title = f"bin {points / 1e6:g}M points into {shape[0]} x {shape[1]}"
            for ours, suffix in ((plain, ""), (keyed, " with keys")):
                row = Row(
                    f"{title}{suffix}: time / Dask, {other}",
                    ours.seconds / theirs.seconds,
                    f"mcomp: {ours.seconds:.2f} s; {other}: {theirs.seconds:.2f} s",
                    chart=f"{title} / Dask, {other}" if ours is plain else "",
                )
                rows.append(row)
    return rows


def band_totals(grid):
    lazy = grid.to_dask() if isinstance(grid, mcomp.Array) else grid
    edges = range(0, len(grid) + 1, len(grid) // BANDS)
    totals = [lazy[start:stop].sum(dtype="f8") for start, stop in itertools.pairwise(edges)]
    return np.stack(totals).compute()


def element_times(is_quick):
    """A random sixteenth of a float32 vector on machine 0, beside a socket server that indexes with
    NumPy. Neither side encrypts.
    """
    count = 50_000 if is_quick else 1_000_000
    lab.start_cluster("128MiB", encrypt=False)
    lab.on(0, serve_elements, count)
    lab.wait_for("listening")
    return lab.on(1, time_elements, count, 1 if is_quick else 15).result()


def serve_elements(count):
    vector, ids, values = np.ones(16 * count, "f4"), np.empty(count, "i8"), np.empty(count, "f4")
    with socket.create_server(("", 7)) as server:
        lab.announce("listening")
        connection, _ = server.accept()
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = connection.makefile("rb")
    while stream.peek(1):
        operation = pickle.load(stream)
        slices.receive(stream, ids)
        if operation == "read":
            connection.sendall(vector[ids])
            continue
        if operation == "write":
            vector[ids] = slices.receive(stream, values)
        else:
            np.add.at(vector, ids, slices.receive(stream, values))
        connection.sendall(b".")


def time_elements(count, repetitions):
    connection = socket.create_connection(("m0", 7))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = connection.makefile("rb")
    ids = np.random.default_rng(1).choice(16 * count, count, replace=False)
    array, values = slices.prepare(16 * count, "f4", ids)

    def ask(operation, _number):
        connection.sendall(pickle.dumps(operation))
        connection.sendall(ids)
        if operation == "read":
            slices.receive(stream, np.empty_like(values))
        else:
            connection.sendall(values)
            assert stream.read(1) == b"."

    rows = []
    for operation, action in slices.operations(array, ids, values).items():
        ours = typical(action, repetitions)
        theirs = typical(functools.partial(ask, operation), repetitions)
        title = f"{operation} {count:,} random elements: time / socket"
        details = f"mcomp: {ours.seconds * 1e3:.2f} ms; socket: {theirs.seconds * 1e3:.2f} ms"
        rows.append(Row(title, ours.seconds / theirs.seconds, details))
    return rows


def short_list(is_quick):
    """The fixed cost of an index array, on the server's own machine."""
    lab.start_cluster("1MiB")
    return [lab.on(0, time_short_list, 10 if is_quick else 20_000).result()]


def time_short_list(count):
    array = mcomp.put("numbers", np.arange(1000, dtype="f4"))
    assert array[[7, 99]].tolist() == [7, 99]
    two, one = typical(lambda _: array[[7, 99]], count), typical(lambda _: array[5], count)
    details = f"a[[7, 99]]: {two.seconds * 1e6:.1f} us; a[5]: {one.seconds * 1e6:.1f} us"
    return Row("local a[[7, 99]]: time / a[5]", two.seconds / one.seconds, details)


def replica_changes(is_quick):
    """The traffic on the whole network when machine 3 changes a few bytes in each of many blocks,
    which machines 0 to 2 replicate.
    """
    lab.start_cluster("16MiB" if is_quick else "128MiB", servers=3, replicas=3)
    return lab.on(3, count_changes, 64 if is_quick else 256).result()


def count_changes(side):
    random = np.random.default_rng(0)
    shape = side, side, side
    cube = mcomp.put("cube", random.random(shape, "f4"))
    # About one element in every fourth block.
    scattered = np.unravel_index(random.choice(side**3, side**3 // 4096, replace=False), shape)
    rows = []
    for title, index in {"a plane": np.s_[:, :, 5], "scattered elements": scattered}.items():
        values = random.random(cube[index].shape, "f4")
        before = lab.traffic(4)
        cube[index] = values
        moved = lab.traffic(4) - before
        assert np.array_equal(cube[index], values)
        details = f"{moved:,.0f} bytes for {values.nbytes:,}"
        title = f"three replicas, {title}: network bytes / changed"
        rows.append(Row(title, moved / values.nbytes, details, at_most=100))
    return rows


def replica_create(is_quick):
    """Machine 3 creates a large array with three replicas, and meanwhile small ones."""
    size_mib = 24 if is_quick else 1024
    lab.start_cluster(f"{size_mib // 3 + 16}MiB", servers=3, replicas=3)
    return lab.on(3, time_creates, size_mib).result()


def seconds_to_create(cluster, name, size):
    """Infinite if the call fails, so that the table shows the failure and the run goes on."""
    start = time.perf_counter()
    try:
        cluster.create(name, size, "u1")
    except mcomp.Error:
        return float("inf")
    return time.perf_counter() - start


def time_creates(size_mib):
    first, second = mcomp.connect(), mcomp.connect()
    for number, cluster in enumerate([first, second]):
        cluster.create(f"warm/{number}", 1)
    small = []
    before = lab.traffic(4)
    with ThreadPoolExecutor(1) as pool:
        large = pool.submit(seconds_to_create, first, "large", size_mib * MIB)
        while not (small and large.done()):
            time.sleep(0.1)
            small.append(seconds_to_create(second, f"small/{len(small)}", 8))
    moved = (lab.traffic(4) - before) / MIB
    title = f"three replicas, create of {size_mib} MiB"
    return [
        Row(f"{title}: seconds", large.result(), f"{moved:,.1f} MiB on the network"),
        Row(f"{title}: seconds of a small one", max(small), f"worst of {len(small)}"),
    ]


def year_of_maps(is_quick):
    """Machine 1 reads from daily maps on machine 0, and from a zarr array on its own disk. That has
    zarr's default chunks and compression, and its files are in the page cache.
    """
    lab.start_cluster("400MiB")
    return lab.on(1, read_maps, (365, 18, 36) if is_quick else (365, 360, 720)).result()


def read_maps(shape):
    import tensorstore
    import zarr

    random, count = np.random.default_rng(0), 7
    climate = np.linspace(250, 300, shape[1], dtype="f4")[:, None]
    year = (climate + random.standard_normal(shape, "f4")).round(2)
    shared = mcomp.put("year", year)
    places = [random.integers(length, size=(count + 1, 1000)) for length in shape]
    days, rows, columns = places
    selections = {
        "one map": lambda number: int(days[number, 0]),
        "one time series": lambda number: np.s_[:, int(rows[number, 0]), int(columns[number, 0])],
        "1,000 points": lambda number: tuple(axis[number] for axis in places),
    }
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        stored = zarr.create_array(folder, data=year)
        opened = tensorstore.open({"driver": "zarr3", "kvstore": f"file://{folder}/"}).result()
        peers = {
            "zarr": stored.__getitem__,
            "tensorstore": lambda index: opened[index].read().result(),
        }

        def measure(read, select):
            assert np.array_equal(read(select(0)), year[select(0)])
            return typical(lambda number: read(select(number)), count)

        results = []
        for title, select in selections.items():
            ours = measure(shared.read, select)
            for other, read in peers.items():
                results.append(compared(f"{title} of a year", ours, other, measure(read, select)))
    return results


CASES = [
    binning,
    fine_binning,
    element_times,
    short_list,
    replica_changes,
    replica_create,
    year_of_maps,
]
