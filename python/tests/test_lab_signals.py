"""Round trips of signals and barriers, counted on the network of `mcomp-bench lab`."""

import os
from concurrent.futures import ThreadPoolExecutor

import lab
import mcomp
import numpy as np
import pytest
from support import ROOT, TIMEOUT

pytestmark = pytest.mark.root("a lab needs root")

PARTIES = 4


def fewest_round_trips(call):
    """Earlier calls may open connections, and a loaded machine may make a wait last longer than a
    second.
    """
    counts = []
    for _ in range(4):
        with lab.measured() as cost:
            call()
        counts.append(cost.round_trips)
    return min(counts)


def signal_and_meet():
    near, counters = (
        mcomp.create("near", (257, 512), "f8", server=0),
        mcomp.create("counters", 2, "i8", server=0),
    )
    far = mcomp.create("far", (256, 512), "f8", server=1)
    small = mcomp.create("small", 8, server=0)
    # Without its session, the process sends no heartbeats.
    mcomp._default.close()
    with ThreadPoolExecutor(PARTIES) as pool:
        calls = {
            "row": lambda: near.write(0, np.ones(512), signal=(counters, 0)),
            "column": lambda: near.write((..., 0), 1, signal=(counters, 0)),
            "1 MiB": lambda: near.write(slice(256), 1, signal=(counters, 0)),
            "whole array": lambda: small.write(..., np.ones(8), signal=(counters, 0)),
            "fill": lambda: small.write(..., 1, signal=(counters, 0)),
            "two servers": lambda: far.write(0, 1, signal=(counters, 0)),
            "wait": lambda: counters.wait(0, 0, TIMEOUT),
            "barrier": lambda: list(
                pool.map(lambda _: counters.barrier(1, PARTIES, TIMEOUT), range(PARTIES))
            ),
        }
        return {name: fewest_round_trips(call) for name, call in calls.items()}


def serve():
    lab.start_cluster("4MiB", servers=2)
    return lab.on(2, signal_and_meet).result()


def test_signals_take_one_round_trip_and_barriers_two(monkeypatch):
    monkeypatch.setenv(
        "PATH",
        os.environ.get("MCOMP_TEST_LIBRARIES", str(ROOT / "target/debug")),
        prepend=os.pathsep,
    )
    # The last party of a barrier does not wait. Filling a whole array looks for its keys.
    assert lab.run(serve) == {
        "row": 1,
        "column": 1,
        "1 MiB": 1,
        "whole array": 1,
        "fill": 2,
        "two servers": 2,
        "wait": 1,
        "barrier": 2 * PARTIES - 1,
    }
