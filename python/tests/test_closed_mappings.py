"""What becomes of a view when its scratch cluster ends. A wrong outcome would kill the process."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support import TIMEOUT

START = """
import mcomp, os, pickle, subprocess, sys, threading
import numpy as np

def on_another_machine(code):
    line = sys.executable, "-uc", f"import mcomp; {code}; print(); input()"
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    process = subprocess.Popen(line, env=os.environ | {"MCOMP_PAGER": "b"}, **pipes)
    process.stdout.readline()
    return process
"""


def ended(code, *prefix, **variables):
    return subprocess.run(
        [*prefix, sys.executable, "-uc", START + code],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


def check_quiet(code, *prefix):
    process = ended(code, *prefix)
    assert (process.returncode, process.stderr) == (0, "")


@pytest.mark.parametrize(
    "prefix",
    [[], [sys.executable, Path(__file__).with_name("old_kernel.py")]],
    ids=["userfaultfd", "plain"],
)
def test_views_keep_their_values_as_private_memory(prefix):
    code = """
import warnings
warnings.filterwarnings("ignore", "without userfaultfd")
expected = np.arange(300_000)
with mcomp.scratch(2):
    split = mcomp.create("split", len(expected), "i8", split=True, lifetime="process").mapped()
    split[:] = expected
    reader = mcomp.put("reader", expected).mapped("r")
    split[0] = expected[0] = 7
if os.fork() == 0:
    split[1] = 8
    os._exit(int((split[2:] != reader[2:]).any()))
assert os.wait()[1] == 0
assert (split == expected).all() and (reader[1:] == expected[1:]).all()
split += 1
assert (split == expected + 1).all()
assert (pickle.loads(pickle.dumps(split[::2])) == split[::2]).all()
try:
    mcomp.sync(split)
except mcomp.errors.MapError as error:
    sys.exit("its scratch cluster was closed" not in str(error))
sys.exit("sync claims that the servers have the stores")
"""
    check_quiet(code, *prefix)


def test_a_view_outlives_a_named_cluster():
    process = ended(f"""
cluster = mcomp.scratch(name="closed-{os.getpid()}")
try:
    view = mcomp.put("a", [1, 2]).mapped()
finally:
    cluster.stop()
print(view.tolist())
""")
    assert process.stdout == "[1, 2]\n", process.stderr


@pytest.mark.parametrize("size", [None, "32MiB"], ids=["anonymous", "file"])
def test_only_the_mapped_memory_stays_and_only_until_its_last_view(size):
    check_quiet(f"""
def has_mapped(inode):
    with open("/proc/self/maps") as areas:
        return any(area.split()[4] == str(inode) for area in areas)

with mcomp.scratch(1, {size!r}) as cluster:
    before, kept, after = (mcomp.put(name, np.ones(8 << 20, "u1")) for name in "abc")
    view = kept.mapped("r")[5:]
    assert before[0] == 1
    path = f"/dev/shm/mcomp.{{cluster._core.name}}.0"
    assert os.path.islink(path) or {size!r}
    segment = os.open(path, os.O_RDONLY)
assert view.all()
status = os.fstat(segment)
assert 8 << 20 <= status.st_blocks * 512 < 12 << 20, status
del view
assert not has_mapped(status.st_ino)
""")


def test_the_close_fetches_what_another_machine_has_stored():
    check_quiet("""
with mcomp.scratch(1):
    view = mcomp.create("a", 5000, "i8").mapped()
    worker = on_another_machine("m = mcomp.attach('a').mapped(); m[600:] = 7")
worker.communicate(b"\\n")
assert view.tolist() == [0] * 600 + [7] * 4400
""")


def test_a_page_that_another_machine_has_not_returned_is_never_stale():
    process = ended("""
with mcomp.scratch(1) as cluster:
    view = mcomp.put("a", np.ones(1 << 20, "i8")).mapped()
    # As on a rank that closes before the others, the store comes after our request for such pages.
    mcomp._mapping_registry.keep_after_end(cluster._core)
    mcomp._mapping_registry.keep_after_end = lambda core: None
    worker = on_another_machine("m = mcomp.attach('a').mapped(); m[len(m) // 2] = 7")
worker.communicate(b"\\n")
print(view[0], view[-1])
print(view[len(view) // 2])
""")
    # On a slow machine, the pager has already written the page back.
    assert (process.returncode, process.stdout) in [(-signal.SIGBUS, "1 1\n"), (0, "1 1\n7\n")]
    assert process.returncode == 0 or "before another machine had returned it" in process.stderr


def test_threads_use_a_view_while_its_cluster_closes():
    check_quiet("""
def count(row):
    started.wait()
    while not is_closed.is_set():
        view[row, counts[row] % 1024] += 1
        counts[row] += 1

counts, started, is_closed = [0] * 8, threading.Barrier(9), threading.Event()
threads = [threading.Thread(target=count, args=[row]) for row in range(8)]
sys.setswitchinterval(1e-4)
with mcomp.scratch(2):
    view = mcomp.create("a", (8, 1024), "i8", split=True).mapped()
    for thread in threads:
        thread.start()
    started.wait()
is_closed.set()
for thread in threads:
    thread.join()
assert view.sum(axis=1).tolist() == counts
""")


def test_a_remote_page_says_why_it_is_gone():
    code = """
with mcomp.scratch(1):
    view = mcomp.create("a", 1).mapped()
try:
    while True:
        mcomp.sync(view)
except mcomp.errors.MapError:
    view[0]
"""
    process = ended(code, MCOMP_PAGER="a")
    assert process.returncode == -signal.SIGBUS
    assert "maps is gone: its scratch cluster was closed" in process.stderr
