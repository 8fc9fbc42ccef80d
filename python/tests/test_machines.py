"""Mapped arrays on several machines. Processes with different pagers share no page, as on different
machines.
"""

import functools
import json
import os

import mcomp
import numpy as np
import pytest
from support import TIMEOUT, command, program, wait_until

# Writer 0 counts, and writer 1 copies its last page. So at each instant, no page has a greater
# number than an earlier page.
WRITER = """
import time
own = int(sys.argv[1])
with mcomp.attach("pages").map() as pages:
    while True:
        step = pages[0, -1, 0] + (own == 0)
        for page in pages[own]:
            page[:] = step
            time.sleep(0.001)
"""

READER = """
with mcomp.attach("pages").map("r") as pages:
    print(pages.tolist())
"""


def on_machine(machine, code, *arguments):
    """Runs code without a $PATH, so the package has to find its own command for the pager."""
    return program(
        code, *arguments, env={"MCOMP_CONFIG": os.environ["MCOMP_CONFIG"], "MCOMP_PAGER": machine}
    )


def check_instant(pages):
    steps = pages[:, :, 0].ravel().tolist()
    assert steps == sorted(steps, reverse=True)
    assert np.ptp(pages[0]) <= 1


def test_two_machines_write_and_a_third_reads():
    with mcomp.scratch(2, "64KiB"):
        pages = mcomp.create("pages", (2, 12, 512), "i8")
        assert "server=0,1" in repr(pages)
        with on_machine("a", WRITER, 0), on_machine("b", WRITER, 1) as second:
            wait_until(lambda: pages[1, -1, 0] >= 3)
            snapshots = [command("snapshot", "create", "--temporary")]
            second.kill()
            snapshots.append(command("snapshot", "create", "--temporary"))
            reached = pages[0, 0, 0]
            wait_until(lambda: pages[0, -1, 0] > reached)
        with on_machine("c", READER) as reader:
            seen = np.array(json.load(reader.stdout))
        check_instant(seen)
        assert (seen == pages[...]).all()

        for snapshot in snapshots:
            command("restore", snapshot)
            mcomp.reconnect()
            restored = mcomp.attach("pages")[...]
            check_instant(restored)
            assert 3 <= restored[1, -1, 0] <= restored[0, 0, 0] <= reached


def test_waits_and_shared_memory_span_machines(name):
    mcomp.create(name, 100, "i8")
    sums = mcomp.shared_memory.ShareableList([0])
    producer = """
numbers = mcomp.attach(sys.argv[1])
with numbers.map() as memory:
    for at in range(100):
        memory[at] = at + 1
        numbers.notify(at)
"""
    consumer = """
numbers = mcomp.attach(sys.argv[1])
mcomp.shared_memory.ShareableList(name=sys.argv[2])[0] = sum(
    numbers.wait(at, 0) for at in range(100)
)
"""
    with (
        on_machine("a", producer, name) as first,
        on_machine("b", consumer, name, sums.shm.name) as second,
    ):
        assert (first.wait(TIMEOUT), second.wait(TIMEOUT)) == (0, 0)
    assert sums[0] == 5050
    sums.shm.unlink()


def test_the_child_of_a_fork_keeps_the_memory_of_another_machine(name):
    array = mcomp.create(name, 2, "i8")
    code = """
import os
with mcomp.attach(sys.argv[1]).map() as memory:
    memory[0] = 7
    if os.fork() == 0:
        memory[1] = memory[0] + 1
    else:
        assert os.wait()[1] == 0
"""
    with on_machine("a", code, name) as process:
        assert process.wait(TIMEOUT) == 0
    assert array[...].tolist() == [7, 8]


@pytest.mark.parametrize("machine", [None, "a"])
def test_a_child_outlives_its_parent_and_the_name(name, machine):
    mcomp.put(name, np.arange(2))
    code = """
import os
memory = np.asarray(mcomp.attach(sys.argv[1]), copy=False)
mcomp.remove(sys.argv[1])
if os.fork() != 0:
    os._exit(0)
print(os.getpid(), memory[1])
sys.stdin.read()
"""
    start = program if machine is None else functools.partial(on_machine, machine)
    with start("import numpy as np" + code, name) as parent:
        child, value = map(int, parent.stdout.readline().split())
        assert value == 1

        def mapping_processes():
            return {
                mapping["pid"] for mapping in json.loads(command("map", "ls", "--json"))["mappings"]
            }

        wait_until(lambda: mapping_processes() & {parent.pid, child} == {child})
