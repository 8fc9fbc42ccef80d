"""Under a memory limit, a copy that can't fit is an error, and one that can fit succeeds."""

import os
import re
import sys
from pathlib import Path

import mcomp
import numpy as np
import pytest
from support import TIMEOUT, memory_cgroup, run

MIB = 1 << 20
needs_cgroups = pytest.mark.root("a memory cgroup needs root")

# The program enters the cgroup after its imports, whose size varies.
PROLOGUE = """
import copy, gc, os, pathlib, sys
import mcomp, mcomp.ragged, numpy as np, pytest
MIB = 1 << 20
pathlib.Path(sys.argv[1], "cgroup.procs").write_text(str(os.getpid()))
"""


def run_within(mib, code, *arguments):
    with memory_cgroup(mib * MIB) as cgroup:
        for swap in cgroup / "memory.swappiness", cgroup / "memory.swap.max":
            if swap.exists():
                swap.write_text("0")
        # Otherwise glibc raises this threshold, and keeps freed arrays of up to 32 MiB.
        environment = os.environ | {"MALLOC_MMAP_THRESHOLD_": str(128 << 10)}
        program = sys.executable, "-c", PROLOGUE + code, cgroup, *arguments
        run(*program, env=environment, timeout=TIMEOUT)


TOO_LARGE = """
a, half, wide = mcomp.attach("a"), mcomp.attach("half"), mcomp.attach("wide")
rows, text = mcomp.ragged.attach("rows"), mcomp.ragged.attach("text")
saved = mcomp.open_snapshot(sys.argv[2])

def in_batch(read):
    with mcomp.batch() as batch:
        for _ in range(64):
            read(batch)

for call in [
    lambda: a[...],
    lambda: a[[0] * 64],
    lambda: a[np.ones(64, bool)],
    lambda: np.asarray(a),
    lambda: np.asarray(half, "f8"),
    lambda: copy.deepcopy(a),
    lambda: copy.deepcopy(a.mapped()),
    lambda: half.map_copy().__enter__(),
    lambda: in_batch(lambda batch: batch.get(a, 0)),
    lambda: in_batch(lambda batch: batch.raw.read("a", MIB)),
    lambda: mcomp.raw.read("a"),
    lambda: mcomp.get("a"),
    lambda: mcomp.get("object"),
    lambda: mcomp.get("many bytes"),
    lambda: mcomp.get("text object"),
    lambda: mcomp.get("pickle", allow_pickle=True),
    lambda: saved.get("a"),
    lambda: saved.get("object"),
    lambda: rows[[0] * 64],
    lambda: text[[0] * 15],
    lambda: rows[[1] * 400_000],
    lambda: a.add_at(..., np.broadcast_to(True, a.shape)),
    lambda: wide.write(..., np.ma.array(np.zeros(wide.shape, "u1"), mask=True)),
]:
    with pytest.raises(mcomp.errors.FullError, match="no memory for a copy.*cgroup.*room for"):
        call()
assert half[...].all()
"""


@needs_cgroups
def test_a_copy_that_cannot_fit_is_an_error():
    with mcomp.scratch():
        mcomp.create("a", (64, MIB), "u1")
        mcomp.create("half", 24 * MIB, "u1", fill_value=1)
        mcomp.put("object", {"a": np.zeros(64 * MIB, "u1")})
        mcomp.create("wide", 8 * MIB, "f8")
        # The shared copies of these objects fit, but not what we decode from them.
        mcomp.put("many bytes", [bytes([at]) * MIB for at in range(28)])
        mcomp.put("text object", ["x" * 24 * MIB])
        mcomp.put("pickle", {"x" * 24 * MIB}, allow_pickle=True)
        mcomp.ragged.put("rows", [np.zeros(MIB, "u1"), np.zeros(1, "u1")])
        mcomp.ragged.put("text", ["x" * MIB])
        run_within(76, TOO_LARGE, mcomp.snapshot(temporary=True).path)


# Besides the object, the limit has room for only one array or copy of this size.
UNUSED = """
gc.disable()
SIZE = 96 * MIB

def drop_in_a_cycle(value):
    cycle = [value]
    cycle.append(cycle)

with mcomp.scratch():
    mcomp.put("object", {"a": np.zeros(SIZE, "u1")})
    for allocate in lambda: mcomp.create("a", SIZE, "u1"), lambda: mcomp.raw.alloc(SIZE, name="a"):
        used = mcomp.get("object")
        with pytest.raises(MemoryError):
            allocate()
        drop_in_a_cycle(used)
        del used
        allocate()
        mcomp.remove("a")
    mcomp.get("object")
    drop_in_a_cycle(mcomp.raw.read("object"))
    mcomp.raw.read("object")
"""


@needs_cgroups
def test_unused_copies_make_room():
    run_within(310, UNUSED)


def test_core_files_leave_a_mapped_array_out(name):
    with mcomp.create(name, 4096, "u1").map() as memory:
        areas = re.findall(
            r"^(\w+)-(\w+) .*?^VmFlags:(.*?)$", Path("/proc/self/smaps").read_text(), re.M | re.S
        )
        address = memory.ctypes.data
    [flags] = [flags for start, end, flags in areas if int(start, 16) <= address < int(end, 16)]
    assert "dd" in flags.split()
