"""Protection, prefetch, pins and waits of mapped arrays."""

import os
import pickle
import signal
import subprocess
import sys
import time
import warnings

import mcomp
import numpy as np
import pytest
from mcomp.shared_memory import SharedMemory
from support import (
    MACHINES,
    TIMEOUT,
    as_ordinary_user,
    check_exit_waits_for_the_pager,
    command,
    pager,
    program,
    run,
    scratch,
    stop,
)

START = """
import ctypes, mcomp, os, signal, sys, threading, warnings
import numpy as np
"""


def output_of(code, *arguments, **variables):
    line = *as_ordinary_user(), sys.executable, "-uc", START + code, *arguments
    return run(*line, env={**os.environ, **variables}, timeout=TIMEOUT)


@MACHINES
def test_a_store_through_a_reader_ends_the_process(name, machine):
    array = mcomp.put(name, np.ones(4096))
    code = """
def is_protected(memory):
    with open("/proc/self/maps") as areas:
        (rights,) = (
            area.split()[1] for area in areas if int(area.split("-")[0], 16) == memory.ctypes.data
        )
    if os.fork() == 0:
        PR_SET_DUMPABLE = 4
        assert memory.all() and ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0) == 0
        ctypes.memset(memory.ctypes.data, 0, 8)
        os._exit(0)
    return (rights, os.waitstatus_to_exitcode(os.wait()[1])) == ("r--s", -signal.SIGSEGV)

reader, writer = mcomp.attach(sys.argv[1], mode="r"), mcomp.attach(sys.argv[1])
assert is_protected(np.asarray(reader, copy=False))
with reader.map() as protected, writer.map("r") as early:
    assert is_protected(protected) and is_protected(early)
try:
    mcomp.raw.read_into(sys.argv[1], (ctypes.c_char * 8).from_address(protected.ctypes.data))
except mcomp.errors.UsageError as error:
    print(error)

memory = writer.mapped()
assert np.shares_memory(memory, early) and not early.flags.writeable
memory[1] = 2
if os.fork() == 0:
    memory[2] = protected[1] + 1
else:
    assert os.wait()[1] == 0
"""
    assert "read-only mapping" in output_of(code, name, **machine)
    assert array[:4].tolist() == [1, 2, 3, 1]


@pytest.mark.parametrize("modes", [("r", "r+"), ("r+", "r")])
def test_numpy_sees_that_a_reader_overlaps_a_writer(name, modes):
    expected = np.arange(5000)
    mcomp.put(name, expected)
    views = {mode: mcomp.attach(name, mode=mode).mapped() for mode in modes}
    views["r+"][1:] += views["r"][:-1]
    expected[1:] += expected[:-1]
    assert (mcomp.attach(name)[:] == expected).all()
    with pytest.raises(ValueError, match="WRITEABLE"):
        views["r"].flags.writeable = True


def test_a_mapping_lasts_without_a_block(name):
    array = mcomp.create(name, (300, 20), "M8[s]", order="F")
    memory = array.mapped(prefetch=True)[::-2, 3:]
    memory[0, 0] = 7
    mcomp.sync(memory)
    assert array[-1, 3] == np.datetime64(7, "s")
    with mcomp.pin(memory[:0]):
        pass
    with pytest.raises(mcomp.errors.MapError, match="expired"), mcomp.pin(array.mapped()):
        time.sleep(1.5)
    with pytest.raises(ValueError, match="contiguous"), mcomp.pin(memory):
        pass
    with pytest.raises(ValueError, match="private"):
        mcomp.sync(memory.copy())


@MACHINES
def test_an_ordinary_user_passes_mapped_memory_to_calls(machine, tmp_path):
    code = """
import subprocess
from zarr.core.buffer import cpu
first, second = mcomp.create("first", 1 << 16, "u1"), mcomp.create("second", 1 << 16, "u1")
memory, store = first.mapped(), mcomp.zarr.Store("store")

def in_batch():
    with mcomp.batch() as batch:
        batch.raw.write("second", memory)

writes = [
    ("second", lambda: mcomp.raw.write("second", memory)),
    ("second", lambda: second.__setitem__(..., memory)),
    ("second", in_batch),
    ("copy", lambda: mcomp.put("copy", memory)),
    ("store/chunk", lambda: store.set_sync("chunk", cpu.Buffer.from_array_like(memory))),
]
for byte, (name, write) in enumerate(writes, 1):
    first[...] = byte
    write()
    assert mcomp.raw.read(name) == bytes([byte]) * memory.size, byte

def pinned():
    with open(sys.argv[1], "w+b", buffering=0) as file:
        file.write(second[...])
        while True:
            try:
                with mcomp.pin(memory):
                    return os.preadv(file.fileno(), [memory], 0)
            except mcomp.errors.MapError:
                pass

# A read with a fencing token always uses a socket.
with mcomp.lock("lock") as held:
    reads = [
        lambda: held.raw.read_into("second", memory),
        lambda: held.attach("second").read(out=memory),
        pinned,
    ]
    for byte, read in enumerate(reads, 10):
        second[...] = byte
        read()
        line = [sys.executable, "-m", "mcomp", "snapshot", "create", "--temporary"]
        subprocess.run(line, check=True)
        assert (first[...] == byte).all(), byte
"""
    with scratch():
        output_of(code, tmp_path / "file", **machine)


def test_a_prefetch_leaves_no_wait_and_a_small_cache_warns():
    code = """
warnings.simplefilter("error", mcomp.errors.CacheWarning)
try:
    mcomp.attach("large").mapped()
except mcomp.errors.CacheWarning as warning:
    print(warning)
with mcomp.attach("small").map("r", prefetch=True) as memory:
    print("fetched")
    input()
    print(memory.sum())
"""
    with (
        scratch('cache = "4MiB"'),
        pager() as (own_pager, variables),
        warnings.catch_warnings(action="error"),
    ):
        mcomp.create("large", 5 << 20, "u1").mapped()
        mcomp.put("small", np.ones(1 << 20, "u1"))
        with program(START + code, env=variables) as process:
            assert (
                "'large' (5 MiB) is larger than this machine's cache (4 MiB)"
                in process.stdout.readline()
            )
            assert process.stdout.readline() == "fetched\n"
            stop(own_pager)
            print(file=process.stdin, flush=True)
            assert int(process.stdout.readline()) == 1 << 20


def test_a_stopped_pager_blocks_neither_ctrl_c_nor_other_threads():
    code = """
import time
kept, second = [mcomp.create("first", 1).mapped()], mcomp.create("second", 1)
kept[0][0] = 7
print("stored")
input()
began = time.monotonic()

signal.signal(signal.SIGALRM, signal.default_int_handler)
for call in (lambda: mcomp.sync(kept[0]), second.mapped):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        call()
    except KeyboardInterrupt:
        print("interrupted")

dropper = threading.Thread(target=kept.clear)
dropper.start()
dropper.join(0.2)
print(dropper.is_alive() and time.monotonic() - began < 40)
"""
    with (
        scratch(),
        pager() as (own_pager, variables),
        program(START + code, env=variables) as process,
    ):
        assert process.stdout.readline() == "stored\n"
        stop(own_pager)
        print(file=process.stdin, flush=True)
        assert [process.stdout.readline().strip() for _ in range(3)] == [
            "interrupted",
            "interrupted",
            "True",
        ]
        own_pager.send_signal(signal.SIGCONT)
        assert process.wait(TIMEOUT) == 0
        assert mcomp.attach("first")[0] == 7


def test_the_child_of_a_fork_waits_for_a_stopped_server():
    code = """
memory = mcomp.create("word", 1).mapped()
memory[0] = 7
print("stored")
input()
if os.fork() == 0:
    os._exit(int(memory[0]))
print(os.waitstatus_to_exitcode(os.wait()[1]))
"""
    with (
        scratch(),
        pager() as (_, variables),
        program(START + code, env=variables, stderr=subprocess.STDOUT) as process,
    ):
        assert process.stdout.readline() == "stored\n"
        command("freeze", "0")
        print(file=process.stdin, flush=True)
        line = process.stdout.readline()
        command("thaw", "0")
        assert "waits for its mapped memory" in line
        assert process.stdout.readline() == "7\n"


def test_the_exit_delivers_the_stores_of_an_array_that_is_never_freed():
    code = """
memory = mcomp.attach("word").mapped()
ctypes.pythonapi.Py_IncRef(ctypes.py_object(memory))
memory[0] = 7
print("stored")
sys.stdin.read()
"""
    check_exit_waits_for_the_pager(sys.executable, "-uc", START + code)


def test_an_array_of_a_lock_cannot_be_mapped(name):
    array = mcomp.create(name, 512, "i8")
    # The lock's array must not find this mapping of the same memory either.
    memory = array.mapped()
    with mcomp.lock(name) as held:
        fenced = held.attach(name)
        for attempt in (
            fenced.mapped,
            fenced.map().__enter__,
            lambda: fenced.mapped("r"),
            held.attach(name, mode="r").mapped,
            fenced.shards[0].array.mapped,
            lambda: fenced.__array__(copy=False),
            lambda: SharedMemory(name, cluster=held),
        ):
            with pytest.raises(ValueError, match="through a lock"):
                attempt()
        with pytest.raises(BufferError, match="through a lock"):
            np.from_dlpack(fenced)
        with pytest.raises(TypeError, match="fencing token"):
            pickle.dumps(fenced)
        with fenced.map_copy() as copy:
            copy[0] = 1
    assert memory[0] == 1
    with mcomp.lock(name) as successor:
        assert successor.attach(name)[0] == 1
    with pytest.raises(mcomp.errors.LockLostError), fenced.map_copy() as copy:
        copy[0] = 2
    assert memory[0] == 1
