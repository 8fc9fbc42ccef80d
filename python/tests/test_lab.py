"""The network of `mcomp-bench lab`, and the benchmarks on it. No test here depends on speed."""

import ctypes
import os
import shutil
import socket
import sys
import time
from pathlib import Path

import lab
import mcomp
import numpy as np
import pytest
from support import ROOT, TESTS, TIMEOUT, run

pytestmark = pytest.mark.root("a lab needs root")


@pytest.fixture(autouse=True)
def _find_the_lab(monkeypatch):
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    monkeypatch.setenv("PATH", str(built), prepend=os.pathsep)


def echo():
    with socket.create_server(("", 7)) as server:
        lab.announce("listening")
        connection, _ = server.accept()
        while data := connection.recv(1000, socket.MSG_WAITALL):
            connection.sendall(data)


def talk():
    with socket.create_connection(("m0", 7), TIMEOUT) as connection:
        with lab.measured() as cost:
            for _ in range(5):
                connection.sendall(bytes(1000))
                connection.recv(1000)
        lab.link(0, "cut")
        connection.sendall(b"x" * 1000)
        time.sleep(0.1)
        during_cut = lab.link(1)["round_trips"]
        lab.link(0, "mend")
        return cost, during_cut, connection.recv(1)


def converse():
    lab.on(0, echo)
    lab.wait_for("listening")
    return *lab.on(1, talk).result(), lab.link(2)


def test_the_network_delays_counts_cuts_and_mends():
    cost, during_cut, reply, bystander = lab.run(converse, round_trip_us=20_000)
    assert cost.seconds >= 5 * 0.02
    assert (cost.round_trips, during_cut, reply) == (5, 5, b"x")
    assert cost.bytes >= 2 * 5 * 1000
    assert bystander == {"bytes": 0, "round_trips": 0, "is_cut": False}


def put_model():
    mcomp.put("first", {})
    with lab.measured() as cost:
        mcomp.put("model", {layer: np.full(20_000, layer, "f4") for layer in range(100)})
    return cost


def get_model(is_first):
    with lab.measured() as cost:
        model = mcomp.get("model")
    assert [array[-1] for array in model.values()] == list(range(100))
    lab.announce("first" if is_first else "second")
    lab.wait_for("second")
    return cost


def share_model():
    lab.start_cluster("16MiB")
    stored = lab.on(1, put_model).result()
    first = lab.on(1, get_model, True)
    lab.wait_for("first")
    second = lab.on(1, get_model, False).result()
    return stored, first.result(), second


def test_a_model_crosses_the_network_once_for_each_machine():
    stored, first, second = lab.run(share_model, machines=2)
    assert stored.round_trips <= 30
    assert 8e6 < first.bytes < 9e6
    assert second.bytes < 20_000
    assert second.round_trips <= 30


def test_all_benchmarks_run():
    environment = os.environ | {"PYTHONPATH": str(TESTS)}
    table = run(sys.executable, ROOT / "bench/lab/mapping.py", "--quick", env=environment)
    assert "10 mappings through a pager: descriptors" in table


def use_rows():
    table = mcomp.create("table", (24_000, 64), "f4", split=True)
    ids = np.random.default_rng(1).integers(len(table), size=1024)
    calls = [
        lambda: table[ids],
        lambda: table.__getitems__(ids.tolist()),
        lambda: table[ids, 2:50:2],
        lambda: table.__setitem__(ids, 1),
        lambda: table.add_at(ids, 1),
    ]
    # Without its session, the process sends no heartbeats.
    mcomp._default.close()
    costs = []
    for call in calls:
        call()
        with lab.measured() as cost:
            call()
        costs.append(cost)
    return costs


def serve_rows():
    lab.start_cluster("16MiB", servers=2)
    return lab.on(2, use_rows).result()


def test_rows_take_one_round_trip_for_each_server():
    costs = lab.run(serve_rows)
    assert [cost.round_trips for cost in costs] == [2] * 5
    assert max(cost.bytes for cost in costs) < 2 * 1024 * 256


def use_patches():
    """Returns the first column and the number of columns on this machine, and the cost of each
    patch function of the C library for a tile that spans both servers.
    """
    library = ctypes.CDLL(Path(shutil.which("mcomp-bench")).resolve().with_name("libmcomp.so"))
    cluster, array, ndim = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.c_size_t(2)
    pair = ctypes.c_uint64 * 2
    assert library.mcomp_connect(None, ctypes.byref(cluster)) == 0
    assert library.mcomp_open(cluster, b"matrix", ctypes.byref(array)) == 0
    start, count = pair(), pair()
    assert library.mcomp_local_patch(array, ndim, start, count) == 0

    buffer = (ctypes.c_float * (120 * 200))()
    tile = b"f4", ord("F"), ndim, pair(7, 150), pair(100, 200), buffer, ctypes.byref(pair(120))
    calls = [
        lambda: library.mcomp_get_patch(array, *tile),
        lambda: library.mcomp_put_patch(array, *tile),
        lambda: library.mcomp_accumulate_patch(array, 1, *tile),
    ]
    costs = []
    for call in calls:
        call()
        with lab.measured() as cost:
            assert call() == 0
        costs.append(cost)
    return (start[1], count[1]), costs


def create_matrix():
    mcomp.create("matrix", (512, 512), "f4", order="F", split=True)


def serve_patches():
    lab.start_cluster("16MiB", servers=2)
    lab.on(0, create_matrix).result()
    return [lab.on(machine, use_patches).result() for machine in (1, 2)]


def test_a_patch_in_c_takes_one_round_trip_for_each_server():
    (beside_server_1, _), (without_server, costs) = lab.run(serve_patches)
    assert (beside_server_1, without_server) == ((256, 256), (0, 0))
    assert [cost.round_trips for cost in costs] == [2] * 3
    assert max(cost.bytes for cost in costs) < 1.1 * 4 * 100 * 200 + 4096
