"""Processes on three machines add to one split array, while servers are killed and connections
break.
"""

import contextlib
import socket
import subprocess
import threading
from pathlib import Path

import lab
import mcomp
import numpy as np
from support import kill_pid
from test_lab import _find_the_lab, pytestmark  # noqa: F401

MACHINES, PROCESSES, BINS, CALL = 3, 8, 30_000, 2_500
CALLS = 1_000_000 // (PROCESSES * CALL)


def create():
    mcomp.create("sums", BINS, "f8", split=True)


def read():
    return mcomp.attach("sums").read()


def break_connections():
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            if link.is_socket():
                with socket.fromfd(
                    int(link.name), socket.AF_INET, socket.SOCK_STREAM
                ) as connection:
                    connection.shutdown(socket.SHUT_RDWR)


def add(process):
    """Adds until the last kill, and at least its part of a million values. Returns its own sums."""
    shared, own, random = mcomp.attach("sums"), np.zeros(BINS), np.random.default_rng(process)
    lab.announce(f"attached-{process}")
    calls = 0
    while calls < CALLS or not lab.has_happened("killed"):
        bins, values = random.integers(BINS, size=CALL), random.integers(1, 100, CALL).astype("f8")
        if calls % 10 == 0:
            threading.Timer(random.uniform(0, 0.01), break_connections).start()
        shared.add_at(bins, values)
        np.add.at(own, bins, values)
        every = slice(None, None, int(random.choice([-7, 2, 600])))
        shared.add_at(every, 1)
        with mcomp.batch() as batch:
            batch.add_at(shared, bins, values)
            batch.add_at(shared, every, 2)
            batch.get(shared, every)
        np.add.at(own, bins, values)
        own[every] += 3
        calls += 1
    return own


def kill(server):
    kill_pid(mcomp.status()[server]["pid"])


def kill_and_start(server):
    lab.on(server, kill, server).result()
    started = subprocess.Popen(
        lab.command_on(server, *lab.MCOMP, "server", "--id", str(server)), stdout=subprocess.PIPE
    )
    assert started.stdout.readline(), "the server is ready"


def add_beside_faults():
    lab.start_cluster("1MiB", servers=MACHINES, sections='[client]\ntimeout = "60s"')
    lab.on(0, create).result()
    calls = [lab.on(process % MACHINES, add, process) for process in range(PROCESSES)]
    for process in range(PROCESSES):
        lab.wait_for(f"attached-{process}")
    for server in range(MACHINES):
        kill_and_start(server)
    lab.announce("killed")
    return sum(call.result() for call in calls), lab.on(1, read).result()


def test_a_million_values_count_once_and_no_call_fails():
    expected, found = lab.run(add_beside_faults)
    np.testing.assert_array_equal(found, expected)
