"""What a table costs when it takes much of its machine's memory. This runs on one machine, so it
needs neither root nor a lab.
"""

import argparse
import multiprocessing
import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp
import numpy as np
from distributed import Client

from lab import Row

MIB = 1 << 20
ROW_BYTES = 512
BATCH_ROWS = 1024


def create_table(mib):
    return mcomp.create("table", (mib * MIB // ROW_BYTES, ROW_BYTES // 4), "f4", fill_value=1)


def through_socket(config):
    """Returns the table, for a client that reads only with requests."""
    os.environ["MCOMP_CLIENT_SEGMENT"] = "false"
    try:
        return mcomp.connect(config).attach("table")
    finally:
        del os.environ["MCOMP_CLIENT_SEGMENT"]


def processor_ms(server_pid):
    """Returns the processor time of this thread and of the server together."""
    threads = Path(f"/proc/{server_pid}/task").glob("*/schedstat")
    server_ns = sum(int(path.read_text().split()[0]) for path in threads)
    return (time.thread_time_ns() + server_ns) / 1e6


def gather_ms(table, server_pid, skipped=0, batches=200, batch_rows=BATCH_ROWS):
    """Returns the mean cost of a batch of random rows. A median would hide occasional faults."""
    indices = np.random.default_rng().integers(len(table), size=(skipped + batches, batch_rows))
    table[0]  # Connecting is not part of a read.
    for index in indices[:skipped]:
        table[index]
    start = processor_ms(server_pid)
    for index in indices[skipped:]:
        table[index]
    return (processor_ms(server_pid) - start) / batches


def in_turns(title, local, other, theirs, rounds, at_most):
    """Compares two measurements, which take turns so that both meet the same load."""
    pairs = [(local(), theirs()) for _ in range(rounds)]
    own, rival = map(statistics.median, zip(*pairs, strict=True))
    details = f"local: {own:,.2f} ms; {other}: {rival:,.2f} ms"
    return Row(f"{title}: processor time / {other}", own / rival, details, at_most=at_most)


def against_socket(table, config, server_pid, skipped):
    """Returns the mean cost of a batch of rows, locally and through the socket. Both run in this
    thread and in short turns, because a request's cost varies with the process and over time.
    """
    readers = table, through_socket(config)
    gather_ms(table, server_pid, skipped, batches=1)
    turns = [[gather_ms(reader, server_pid, batches=20) for reader in readers] for _ in range(15)]
    return np.mean(turns, axis=0)


def row_of_batches(source, costs, at_most):
    local, socket = np.mean(costs, axis=0)
    title = f"{BATCH_ROWS:,} random rows of {source}: processor time / socket"
    details = f"local: {local:,.2f} ms; socket: {socket:,.2f} ms"
    return Row(title, local / socket, details, at_most=at_most)


def rows(mib, rounds):
    options = {"n_workers": 1, "memory_limit": "1GiB", "dashboard_address": None}
    with Client(**options) as dask, mcomp.scratch(on=dask) as cluster:
        task = create_table(mib), cluster.config, mcomp.status()[0]["pid"]

        def in_new_process():
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                return pool.apply(against_socket, (*task, 0))

        def in_worker():
            return dask.submit(against_socket, *task, 300, pure=False).result()

        for reader, measure in ("a new process", in_new_process), ("a Dask worker", in_worker):
            costs = [measure() for _ in range(rounds)]
            yield row_of_batches(f"{mib:,} MiB in {reader}", costs, 1.2)


def hot_rows(mib, rounds):
    with mcomp.scratch() as cluster:
        task = create_table(256), cluster.config, mcomp.status()[0]["pid"]
        costs = [against_socket(*task, 1000) for _ in range(rounds)]
        yield row_of_batches("256 MiB that are read often", costs, 0.6)


def elements(mib, rounds):
    values = np.random.default_rng(0).random(128 * MIB // 8)
    with mcomp.scratch():
        table = mcomp.put("table", values)
        pid = mcomp.status()[0]["pid"]
        options = {"skipped": 5, "batches": 10, "batch_rows": 10**6}
        yield in_turns(
            "a million random elements of 128 MiB",
            lambda: gather_ms(table, pid, **options),
            "NumPy",
            lambda: gather_ms(values, pid, **options),
            rounds,
            2.5,
        )


def sum_ms(table, server_pid):
    start = processor_ms(server_pid)
    table.sum()
    return processor_ms(server_pid) - start


def sums(mib, rounds):
    # The private copy has to fit beside the table.
    mib //= 2
    with mcomp.scratch():
        table = create_table(mib)
        values = np.ones(table.shape, table.dtype)
        pid = mcomp.status()[0]["pid"]
        yield in_turns(
            f"the sum of {mib:,} MiB",
            lambda: sum_ms(table, pid),
            "NumPy",
            lambda: sum_ms(values, pid),
            rounds,
            2,
        )


def save_beside_writer(table, update):
    """Returns the seconds of a full snapshot, and the mean milliseconds of a write meanwhile."""
    dice = np.random.default_rng()
    writes = 0
    start = time.perf_counter()
    with ThreadPoolExecutor(1) as pool:
        save = pool.submit(mcomp.snapshot, keep=1)
        while not save.done():
            table.add_at(dice.integers(len(table), size=BATCH_ROWS), update[:BATCH_ROWS])
            writes += 1
        save.result()
    seconds = time.perf_counter() - start
    return seconds, seconds * 1e3 / writes


def saves(mib, rounds):
    """These figures have no target of their own: compare them between two builds."""
    mib //= 4
    values = np.random.default_rng(0).random((MIB // ROW_BYTES, ROW_BYTES // 4), "f4")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, mcomp.scratch(resume=folder):
        table = create_table(mib)
        for row in range(0, len(table), len(values)):
            table[row : row + len(values)] = values
        costs = [save_beside_writer(table, values) for _ in range(rounds)]
        mcomp.remove("table")
    seconds, write_ms = np.median(costs, axis=0)
    yield Row(f"a snapshot of {mib:,} MiB beside a writer: s", seconds)
    yield Row(f"adding to {BATCH_ROWS:,} random rows meanwhile: ms", write_ms)


def main():
    cases = {case.__name__: case for case in [rows, hot_rows, elements, sums, saves]}
    parser = argparse.ArgumentParser(description="Measure a table that fills much of the memory")
    parser.add_argument(
        "--only", action="append", choices=cases, help="run only this case; may be repeated"
    )
    parser.add_argument("--mib", type=int, default=8192, help="size of the table (default: 8192)")
    parser.add_argument("--rounds", type=int, default=3, help="turns of a candidate (default: 3)")
    options = parser.parse_args()
    print(Row.HEAD, flush=True)
    for name in options.only or cases:
        for row in cases[name](options.mib, options.rounds):
            print(row, flush=True)


if __name__ == "__main__":
    main()
