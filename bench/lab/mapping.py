"""Mapped memory between machines. scripts/bench-lab runs this file.

Each case has a lab of its own, with the server on machine 0. It measures the installed package
`mcomp`, or with $MCOMP_PROGRAM also another command. So this file can compare two versions. A
missed target is no failure of the run.
"""

import contextlib
import math
import mmap
import os
import socket
import statistics
import sys
import time
from pathlib import Path

import mcomp
import numpy as np

import lab
from lab import Row

MIB = 1 << 20
PAGE_BYTES = 4096
PAGE_WORDS = PAGE_BYTES // 8


def create(name, size):
    """Makes an array of `size` bytes, with one row for each page."""
    return mcomp.put(name, np.ones((size // PAGE_BYTES, PAGE_WORDS), "u8"))


def plain_memory(shape, dtype):
    """Shared memory of this machine, which begins at a page."""
    size = int(np.prod(shape)) * np.dtype(dtype).itemsize
    array = np.ndarray(shape, dtype, mmap.mmap(-1, size))
    array.fill(1)
    return array


def network(is_quick):
    """The lab itself: a socket that returns each byte."""
    count = 20 if is_quick else 2000
    lab.on(0, echo)
    lab.wait_for("listening")
    cost, median_s = lab.on(1, ping, count).result()
    return [Row(f"socket: microseconds for each of {count} round trips", median_s * 1e6, str(cost))]


def echo():
    with socket.create_server(("", 7)) as server:
        lab.announce("listening")
        connection, _ = server.accept()
        while byte := connection.recv(1):
            connection.send(byte)


def ping(count):
    times = []
    with socket.create_connection(("m0", 7), timeout=60) as connection, lab.measured() as cost:
        for _ in range(count):
            start = time.perf_counter()
            connection.send(b"x")
            connection.recv(1)
            times.append(time.perf_counter() - start)
    return cost, statistics.median(times)


STEPS = {"upward": 1, "downward": -1, "of every second block": 2}


def scans(is_quick):
    """One load from each block. Each order has a machine of its own, because cached blocks affect
    read-ahead.
    """
    size = (4 if is_quick else 64) * MIB
    lab.start_cluster(f"{4 * size // MIB}MiB")
    return [
        lab.on(machine, scan, order, size).result() for machine, order in enumerate(STEPS, start=1)
    ]


def scan(order, size):
    with create(socket.gethostname(), size).map("r") as pages, lab.measured() as cost:
        # NumPy may reverse the order of a reduction.
        words = [pages[page, 0] for page in range(len(pages))[:: STEPS[order]]]
    assert set(words) == {1}
    return Row(
        f"scan {order}: blocks for each round trip",
        len(words) / cost.round_trips,
        str(cost),
        at_least=64,
    )


LINES = ["m.sum()", "np.copyto(aligned, m)", "m[::-1].sum()", "m @ factor"]


def libraries(_is_quick):
    """Lines of NumPy that read all of a matrix, each on a machine of its own. The order is the
    choice of memcpy and BLAS.
    """
    lab.start_cluster("32MiB")
    return [lab.on(machine, evaluate, line).result() for machine, line in enumerate(LINES, start=1)]


def evaluate(line):
    aligned = plain_memory((512, 2048), "f4")
    names = {"np": np, "aligned": aligned, "factor": np.ones((2048, 64), "f4")}
    with mcomp.put(socket.gethostname(), aligned).map("r") as m, lab.measured() as cost:
        eval(line, names | {"m": m})
    pages = aligned.nbytes / PAGE_BYTES
    return Row(
        f"{line}: pages for each round trip", pages / cost.round_trips, str(cost), at_least=16
    )


def eviction(is_quick):
    """Repeated passes over an array that is a little larger than the cache."""
    cache_mib = 16 if is_quick else 128
    size = cache_mib * MIB * 9 // 8
    lab.start_cluster(f"{2 * cache_mib}MiB", sections=f'[mapping]\ncache = "{cache_mib}MiB"')
    passes = 1 if is_quick else 10
    cost = lab.on(1, pass_repeatedly, size, passes).result()
    title = "pass over 1.125 x the cache: per cent of it that moves"
    return [Row(title, 100 * cost.bytes / passes / size, f"{passes} passes: {cost}", at_most=30)]


def pass_repeatedly(size, passes):
    with create("large", size).map("r") as pages:
        pages[:, 0].sum()
        with lab.measured() as cost:
            for _ in range(passes):
                assert pages[:, 0].sum() == len(pages)
    return cost


def write_back(is_quick):
    """A program rewrites its cached array all the time. Without write-back, that is as fast as
    plain memory.
    """
    size, seconds = (4 * MIB, 0.1) if is_quick else (128 * MIB, 10)
    lab.start_cluster(f"{2 * size // MIB}MiB")
    plain_s, mapped_s, cost = lab.on(1, rewrite_both, size, seconds).result()
    details = f"a pass: {mapped_s * 1e3:.1f} ms, plain {plain_s * 1e3:.1f} ms; all: {cost}"
    title = f"busy writer of {size // MIB} MiB: time over that of plain memory"
    return [Row(title, mapped_s / plain_s, details)]


def rewrite_both(size, seconds):
    """Returns the mean times of a pass. Plain memory is measured before and after, because the
    speed of a machine drifts.
    """
    plain = plain_memory(size // 8, "u8")
    before_s = rewrite(plain, seconds / 4)
    with create("busy", size).map() as pages:
        pages += 1
        with lab.measured() as cost:
            mapped_s = rewrite(pages, seconds)
    return (before_s + rewrite(plain, seconds / 4)) / 2, mapped_s, cost


def rewrite(array, seconds):
    passes, start = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - start) < seconds:
        array += 1
        passes += 1
    return elapsed / passes


def snapshots(is_quick):
    """Two machines store during snapshots. The large writer waits while its blocks move, and the
    small one should not.
    """
    size, count = (8 * MIB, 1) if is_quick else (128 * MIB, 5)
    lab.start_cluster(f"{size // MIB + 8}MiB")
    writers = [
        lab.on(1, store_until_done, "small", PAGE_BYTES, 0.001),
        lab.on(2, store_until_done, "large", size, 0),
    ]
    lab.wait_for("small")
    lab.wait_for("large")
    periods = [take_snapshot() for _ in range(count)]
    lab.announce("done")
    small_ms, large_ms = (longest_wait_ms(writer.result(), periods) for writer in writers)
    title = f"snapshot: wait of a small writer over that of one of {size // MIB} MiB"
    return [
        Row(
            title,
            small_ms / large_ms,
            f"longest waits: {small_ms:.1f} ms and {large_ms:.1f} ms",
        )
    ]


def store_until_done(name, size, pause_s):
    """Stores to all pages, 1 MiB in each step. Returns the start and the end of each step."""
    steps = []
    with create(name, size).map() as pages:
        pages += 1
        lab.announce(name)
        parts = np.array_split(pages, max(1, size // MIB))
        while not lab.has_happened("done"):
            for part in parts:
                start = time.monotonic()
                part += 1
                steps.append((start, time.monotonic()))
            time.sleep(pause_s)
    return steps


def take_snapshot():
    """Returns its start and its end. The pause before it lets the writers change all their pages
    again.
    """
    time.sleep(1)
    start = time.monotonic()
    lab.command(0, "snapshot", "create")
    return start, time.monotonic()


def longest_wait_ms(steps, periods):
    """The median over all periods of their longest step."""
    longest = []
    for first, last in periods:
        waits = [end - start for start, end in steps if start < last and end > first]
        longest.append(max(waits, default=math.nan))
    return statistics.median(longest) * 1e3


def many_in_place(is_quick):
    return many(10 if is_quick else 1000, 0, "in place")


def many_paged(is_quick):
    return many(10 if is_quick else 1000, 1, "through a pager")


def many(count, machine, way):
    """One process maps many arrays."""
    lab.start_cluster("16MiB")
    return lab.on(machine, map_many, count, way).result()


def map_many(count, way):
    arrays = [create(f"a{number}", PAGE_BYTES) for number in range(count)]
    with contextlib.ExitStack() as mappings:
        before = count_resources()
        with lab.measured() as cost:
            for array in arrays:
                assert mappings.enter_context(array.map())[0, 0] == 1
        threads, descriptors = count_resources() - before
    title = f"{count} mappings {way}"
    return [
        Row(f"{title}: milliseconds for each", cost.seconds * 1e3 / count, str(cost)),
        Row(f"{title}: threads", threads, at_most=1),
        Row(f"{title}: descriptors", descriptors, at_most=3),
    ]


def count_resources():
    """Threads and descriptors. The thread of the session does not count, because it belongs to the
    names, as to a lock.
    """
    names = []
    for thread in os.listdir("/proc/self/task"):
        # A thread may end meanwhile.
        with contextlib.suppress(OSError):
            names.append(Path(f"/proc/self/task/{thread}/comm").read_text().strip())
    return np.array([len(names) - names.count("mcomp-session"), len(os.listdir("/proc/self/fd"))])


CASES = [network, scans, libraries, eviction, write_back, snapshots, many_in_place, many_paged]

if __name__ == "__main__":
    sys.exit(lab.main("Measure mapped memory between machines", CASES, machines=1 + len(LINES)))
