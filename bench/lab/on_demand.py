"""What a scratch cluster without a size costs, beside one with a size and beside Python's own
shared memory. This runs on one machine, so it needs neither root nor a lab.
"""

import argparse
import collections
import contextlib
import os
import signal
import statistics
import tempfile
import time
from functools import partial
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import mcomp
import numpy as np

from lab import TIMEOUT_S, Row

MIB = 1 << 20


class Times(collections.defaultdict):
    """The seconds that each step of one candidate has taken, by the step's title."""

    def __init__(self):
        super().__init__(list)

    @contextlib.contextmanager
    def of(self, step):
        start = time.perf_counter()
        yield
        self[step].append(time.perf_counter() - start)


def alternate(ours, other, theirs, rounds, at_most):
    """Calls two candidates in turns, so that both meet the same load. Yields a row per step."""
    our_times, their_times = Times(), Times()
    turns = [(ours, our_times), (theirs, their_times)]
    for _ in range(rounds):
        for candidate, times in turns:
            candidate(times)
        turns.reverse()
    for step in our_times:
        own, rival = (statistics.median(times[step]) * 1e3 for times in (our_times, their_times))
        details = f"on demand: {own:,.3f} ms; {other}: {rival:,.3f} ms"
        yield Row(f"{step}: time / {other}", own / rival, details, at_most=at_most)


def empty_mib(*arguments):
    """Returns the memory of a new cluster's segments, and of the folder with its metadata."""
    with mcomp.scratch(*arguments) as cluster:
        paths = list(Path("/dev/shm").glob(f"mcomp.{cluster.name}.*"))
        paths += Path(cluster.config).parent.rglob("*")
        files = {(stat.st_dev, stat.st_ino): stat.st_blocks for stat in map(os.stat, paths)}
    return sum(files.values()) * 512 / MIB


def empty(mib, rounds):
    def start(arguments, times):
        with times.of("start"):
            cluster = mcomp.scratch(*arguments)
        cluster.close()

    fixed = 3, "64MiB"
    yield Row("empty cluster: MiB", empty_mib(), f"3 x 64 MiB: {empty_mib(*fixed):.0f}", at_most=32)
    yield from alternate(partial(start, ()), "3 x 64 MiB", partial(start, fixed), rounds, 1)


def wait_until(event):
    deadline = time.monotonic() + TIMEOUT_S
    while not event():
        if time.monotonic() > deadline:
            raise TimeoutError("the server has not reached the expected state")
        time.sleep(0.002)


def fill(mib, rounds):
    count = mib * MIB // 8

    def ours(step, value, times):
        with times.of(step):
            mcomp.create("table", count, "f8")[...] = value
        mcomp.remove("table")
        # The next round must neither reuse these pages nor compete with their release.
        wait_until(lambda: mcomp.status()[0]["memory"]["reserved_bytes"] <= MIB)

    def theirs(step, value, times):
        with times.of(step):
            memory = SharedMemory(create=True, size=8 * count)
            np.ndarray(count, "f8", memory.buf)[...] = value
        memory.close()
        memory.unlink()

    with mcomp.scratch():
        for kind, value, at_most in ("a scalar", 1, 1.5), ("an ndarray", np.ones(count), 2.5):
            task = f"create {mib} MiB, assign {kind}", value
            yield from alternate(
                partial(ours, *task), "shared_memory", partial(theirs, *task), rounds, at_most
            )


def recovery(mib, rounds):
    values = np.random.default_rng(0).random(mib // 4 * MIB // 8)

    def job(size, times):
        with tempfile.TemporaryDirectory() as folder:
            with mcomp.scratch(1, size, resume=folder):
                table = mcomp.put("table", values)
                pid = mcomp.status()[0]["pid"]
                with times.of(f"restart a server with {mib // 4} MiB"):
                    os.kill(pid, signal.SIGKILL)
                    wait_until(lambda: mcomp.status()[0].get("pid", pid) != pid)
                    table[0] = 1
                with times.of(f"save {mib // 4} MiB"):
                    mcomp.snapshot()
            with times.of(f"resume {mib // 4} MiB"):
                cluster = mcomp.scratch(1, size, resume=folder)
            cluster.close()

    size = f"{mib // 4 + 44}MiB"
    yield from alternate(partial(job, None), f"size={size}", partial(job, size), rounds, 1.2)


def calls(mib, rounds):
    values = np.ones(MIB // 8)

    def use(cluster, times):
        table = cluster.create("table", len(values), exist_ok=True)
        for step, index in ("an element", 7), ("1 MiB", slice(1, None)):
            value = values[index]
            for _ in range(20):
                with times.of(f"write {step}"):
                    table[index] = value
                with times.of(f"read {step}"):
                    table[index]
        names = [f"small{number}" for number in range(10)]
        for name in names:
            with times.of("create 8 KiB"):
                cluster.create(name, 1024)
        for name in names:
            cluster.remove(name)

    with mcomp.scratch() as ours, mcomp.scratch(1, "64MiB") as fixed:
        yield from alternate(partial(use, ours), "size=64MiB", partial(use, fixed), 8 * rounds, 1.1)


def main():
    cases = {case.__name__: case for case in [empty, fill, recovery, calls]}
    parser = argparse.ArgumentParser(description="Measure a cluster that takes memory on demand")
    parser.add_argument(
        "--only", action="append", choices=cases, help="run only this case; may be repeated"
    )
    parser.add_argument(
        "--mib", type=int, default=1024, help="size to fill; a quarter is saved (default: 1024)"
    )
    parser.add_argument("--rounds", type=int, default=3, help="turns of a candidate (default: 3)")
    options = parser.parse_args()
    print(Row.HEAD, flush=True)
    for name in options.only or cases:
        for row in cases[name](options.mib, options.rounds):
            print(row, flush=True)


if __name__ == "__main__":
    main()
