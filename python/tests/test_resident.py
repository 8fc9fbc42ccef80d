"""Bytes that a process reads from a local server don't stay in its resident memory."""

import sys

import mcomp
import numpy as np
import pytest
from support import TIMEOUT, run

ROWS = 1 << 14
WIDTH = 1 << 10
"""The table has 128 MiB."""

# Each test runs in a new process, which has never read the table.
PRELUDE = """
import joblib, mcomp, numpy as np
from concurrent.futures import ThreadPoolExecutor

table = mcomp.attach("table")
shuffled = np.random.default_rng(0).permutation(len(table))

def resident_mib():
    with open("/proc/self/status") as status:
        return int(status.read().partition("RssShmem:")[2].split()[0]) >> 10

def scan():
    for start in range(0, len(table), 512):
        assert table[start : start + 512][-1, -1] == start + 511

def rows():
    for row in range(0, len(table), 4):
        assert table[row, 0] == row

def column():
    assert np.array_equal(table[:, 7], np.arange(len(table)))

def gather():
    assert np.array_equal(table[shuffled, 7], shuffled)

def checksum():
    joblib.hash(table)

def threads():
    with ThreadPoolExecutor(8) as pool:
        for ids, values in pool.map(lambda ids: (ids, table[ids, 7]), np.split(shuffled, 64)):
            assert np.array_equal(values, ids)
"""


@pytest.fixture(scope="module", autouse=True)
def cluster():
    with mcomp.scratch(2, "66MiB") as cluster:
        table = mcomp.create("table", (ROWS, WIDTH), "f8", split=True)
        table[...] = np.arange(ROWS)[:, None]
        yield cluster


def resident_mib_after(code):
    return int(run(sys.executable, "-c", f"{PRELUDE}\n{code}", timeout=TIMEOUT))


@pytest.mark.parametrize("read", ["scan", "rows", "column", "checksum"])
def test_one_pass_leaves_little_resident(read):
    assert resident_mib_after(f"{read}(); print(resident_mib())") < 32


def test_memory_that_is_read_repeatedly_stays_resident():
    """Otherwise every random row of a large table would cost a page fault."""
    assert resident_mib_after("gather(); gather(); print(resident_mib())") >= 128


def test_repeated_reads_stay_within_a_tenth_of_the_limit_of_a_dask_worker():
    code = """
from distributed import Client

def read_everything():
    peak = 0
    for read in 2 * [gather, scan, rows, column, threads]:
        read()
        peak = max(peak, resident_mib())
    return peak

# The worker starts in a process that has already read from the cluster.
table[0]
options = {"n_workers": 1, "memory_limit": "400MiB", "dashboard_address": None}
with Client(processes=False, **options) as client:
    print(client.submit(read_everything).result())
"""
    assert resident_mib_after(code) <= 42
