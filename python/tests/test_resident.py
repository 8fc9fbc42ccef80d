"""Bytes that a process reads from a local server don't stay in its resident memory."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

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

def requests():
    counts = [server["counters"]["ops"] for server in mcomp.status()]
    return sum(ops.get("readv", 0) + ops.get("batch", 0) for ops in counts)

def is_requested(read):
    before = requests()
    read()
    return requests() > before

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

def sparse_gather():
    assert np.array_equal(table[shuffled[:2000], 7], shuffled[:2000])

def sparse_column():
    assert np.array_equal(table[::8, 7], np.arange(0, len(table), 8))

def dense_column():
    assert np.array_equal(table[:, ::128].mean(axis=1), np.arange(len(table)))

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


@pytest.mark.parametrize("read", ["sparse_gather", "sparse_column", "dense_column"])
def test_scattered_reads_are_requests_until_repetition_has_mapped_their_pages(read):
    code = f"""
import os

def check():
    table[0], table[-1]
    assert is_requested({read})
    assert resident_mib() < 32
    for _ in range(200):
        {read}()
    assert not is_requested({read})

check()
# A child inherits none of the page tables.
if os.fork() == 0:
    check()
    os._exit(0)
assert os.wait()[1] == 0
print(resident_mib())
"""
    assert resident_mib_after(code) >= 64


def test_a_list_over_many_arrays_is_a_request_if_the_same_list_over_one_array_is():
    code = """
def read_through(count):
    # A new client has mapped none of the pages.
    client = mcomp.connect()
    handle = client.attach("table")._storage.handle
    rows = np.arange(0, len(table), 8)
    starts = rows * table[0].nbytes
    sources = np.arange(len(starts)) % count
    lengths = np.full(len(starts), 8)
    into = np.empty(len(starts))
    handle.read(0, 8)
    arguments = [([handle] * count, sources, starts, lengths, into)]
    assert is_requested(lambda: mcomp._core.read_lists(arguments)), count
    assert np.array_equal(into, rows)

read_through(1)
read_through(1024)
print(resident_mib())
"""
    assert resident_mib_after(code) < 32


IN_WORKER = """
from distributed import Client

def few():
    assert np.array_equal(table[::256, 7], np.arange(0, len(table), 256))

def read_everything():
    peak = 0
    for read in 2 * [few, gather, scan, rows, column, threads]:
        read()
        peak = max(peak, resident_mib())
    return peak

# The worker starts in a process that has already read from the cluster.
table[0]
options = {"n_workers": 1, "memory_limit": "400MiB", "dashboard_address": None}
with Client(processes=False, **options) as client:
    print(client.submit(read_everything).result())
"""


def test_repeated_reads_stay_within_a_tenth_of_the_limit_of_a_dask_worker():
    assert resident_mib_after(IN_WORKER) <= 40


@pytest.mark.root("only root can mount a /dev/shm with huge pages")
def test_the_limit_holds_if_a_fault_maps_a_huge_page():
    if not Path("/sys/kernel/mm/transparent_hugepage").exists():
        pytest.skip("the kernel has no huge pages")
    script = 'mount -t tmpfs -o huge=always shm /dev/shm && exec "$@"'
    python = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable]
    setup = f"""
import mcomp, numpy as np
cluster = mcomp.scratch(1, "132MiB")
mcomp.create("table", ({ROWS}, {WIDTH}), "f8")[...] = np.arange({ROWS})[:, None]
"""
    assert int(run(*python, "-c", setup + PRELUDE + IN_WORKER, timeout=TIMEOUT)) <= 40


@pytest.mark.parametrize("dtype", ["u1", "u2", "u4", "u8"])
def test_many_elements_in_any_order_show_each_block_at_one_instant(cluster, dtype):
    """They are copied without being sorted by block, until a write interferes."""
    rng = np.random.default_rng(0)
    values = rng.integers(256, size=4096 // np.dtype(dtype).itemsize, dtype=dtype)
    mcomp.put(dtype, values)
    # A new client hasn't met the writers of earlier tests.
    block = mcomp.connect(cluster.config).attach(dtype)
    # A longer index would be read in several pieces, each at its own instant.
    index = rng.integers(3, len(values), size=8192)
    assert np.array_equal(block[:], values)
    assert np.array_equal(block[index], values[index])

    def write():
        for step in range(256):
            block[:] = values ^ step

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        while not writer.done():
            steps = block[index] ^ values[index]
            assert steps.min() == steps.max()
        writer.result()
