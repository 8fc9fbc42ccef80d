"""Several processes create the same name, in a cluster that has room for only one copy."""

import contextlib
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import dask
import dask.array as da
import mcomp
import mcomp.xarray
import numpy as np
import pytest
import xarray as xr
from distributed import Client
from support import TIMEOUT, check_ctrl_c_ends, program, stop

MIB = 1 << 20

# Allocates an array of ones, and waits for a line before it fills the array.
SLOW_CREATOR = """
import dask, dask.array, numpy as np

def ones():
    print("allocated")
    sys.stdin.readline()
    return np.ones(size, "u1")

name, size, exist_ok = sys.argv[1], int(sys.argv[2]), sys.argv[3] == "True"
lazy = dask.array.from_delayed(dask.delayed(ones)(), (size,), "u1")
try:
    print(np.unique(mcomp.put(name, lazy, exist_ok=exist_ok)[:]))
except mcomp.Error as error:
    print(error.outcome)
"""


@pytest.fixture(scope="module")
def small_cluster():
    with mcomp.scratch(3, "1MiB") as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def empty_cluster(small_cluster):
    yield
    for name in mcomp.ls():
        mcomp.remove(name, recursive=True, missing_ok=True)


@contextlib.contextmanager
def slow_creator(name, size=2 * MIB, exist_ok=True):
    with program(SLOW_CREATOR, name, size, exist_ok) as creator:
        assert creator.stdout.readline() == "allocated\n"
        yield creator


def in_threads(count, call):
    """Makes `count` calls at once, and returns the exception of each, or None."""
    start = threading.Barrier(count, timeout=TIMEOUT)

    def run():
        start.wait()
        call()

    with ThreadPoolExecutor(count) as pool:
        futures = [pool.submit(run) for _ in range(count)]
        return [future.exception(TIMEOUT) for future in futures]


def test_200_threads_get_one_complete_array():
    def create():
        array = mcomp.create("n" * 512, MIB // 4, "i8", fill_value=7, exist_ok=True)
        assert array[-1] == 7
        array.add_at(0, 1)

    assert in_threads(200, create) == [None] * 200
    assert mcomp.attach("n" * 512)[0] == 207


@pytest.mark.parametrize(
    "create",
    [
        lambda: mcomp.create("value", 2 * MIB, "u1", fill_value=1),
        lambda: mcomp.put("value", np.ones(2 * MIB, "u1")),
        lambda: mcomp.put("value", bytes(2 * MIB)),
        lambda: mcomp.xarray.put("value", xr.Dataset({"v": ("x", np.ones(2 * MIB, "u1"))})),
    ],
    ids=["create", "array", "object", "dataset"],
)
def test_the_losers_learn_that_the_name_exists(create):
    kinds = [error.kind for error in in_threads(8, create) if error is not None]
    assert kinds == ["exists"] * 7


def test_an_existing_value_is_kept_and_the_source_is_not_read():
    mcomp.put("array", np.arange(3, dtype="f4"))
    failing = da.from_delayed(dask.delayed(divmod)(1, 0), (3,), "f8")
    assert mcomp.put("array", failing, dtype="f4", exist_ok=True)[:].tolist() == [0, 1, 2]
    assert mcomp.create("array", (), "(3,)f4", exist_ok=True)[:].tolist() == [0, 1, 2]

    for step in 1, 2:
        assert mcomp.put("object", {"step": step}, exist_ok=True) is None
        mcomp.create("log", 0, maxshape=5, exist_ok=True).append([step])
    assert mcomp.get("object") == {"step": 1}
    assert mcomp.get("log").tolist() == [1, 2]


def test_an_existing_value_must_agree():
    mcomp.create("fixed", 3)
    mcomp.create("log", 1, maxshape=3)
    mcomp.put("object", "text")
    for problem, call, arguments, options in [
        (r"shape \(3,\), not \(4,\)", mcomp.create, ("fixed", 4), {}),
        (r"shape \(3,\), not \(0,\)", mcomp.create, ("fixed", 0), {"maxshape": 3}),
        (r"shape \(1,\), not \(2,\)", mcomp.create, ("log", 2), {"maxshape": 3}),
        (r"maxshape \(3,\), not \(4,\)", mcomp.create, ("log", 1), {"maxshape": 4}),
        ("dtype float64, not >f8", mcomp.create, ("fixed", 3, ">f8"), {}),
        ("dtype float64, not int64", mcomp.put, ("fixed", [1, 2, 3]), {}),
        (r"shape \(3,\), not \(1, 3\)", mcomp.put, ("fixed", np.ones((1, 3))), {}),
        ("not an array", mcomp.create, ("object", 3), {}),
        ("not an object", mcomp.put, ("fixed", "text"), {}),
    ]:
        with pytest.raises(FileExistsError, match=problem):
            call(*arguments, **options, exist_ok=True)
    with pytest.raises(ValueError, match="only one of them"):
        mcomp.create("fixed", 3, replace=True, exist_ok=True)


def test_a_creator_that_fails_passes_its_turn_on():
    failing = da.from_delayed(dask.delayed(divmod)(1, 0), (2 * MIB,), "u1")
    errors = in_threads(4, lambda: mcomp.put("array", failing, exist_ok=True))
    assert [type(error) for error in errors] == [ZeroDivisionError] * 4


def test_ctrl_c_ends_the_wait_and_leaves_the_name_free():
    with slow_creator("array") as creator:
        check_ctrl_c_ends(lambda: mcomp.create("array", 2 * MIB, "u1", exist_ok=True))
        assert creator.communicate("\n", TIMEOUT)[0] == "[1]\n"
    mcomp.remove("array")
    assert not mcomp.create("array", 2 * MIB, "u1")[:].any()


def test_another_creator_takes_over_from_one_that_is_killed_or_stopped():
    """The three cases run side by side, because a session takes 10 seconds to expire."""
    size = 900 << 10
    with (
        slow_creator("killed", size) as killed,
        slow_creator("patient", size) as patient,
        slow_creator("strict", size, exist_ok=False) as strict,
    ):
        killed.kill()
        stop(patient)
        stop(strict)
        for name in "killed", "patient", "strict":
            mcomp.create(name, size, "u1", fill_value=2)
        for creator, outcome in (patient, "[2]\n"), (strict, "fail\n"):
            creator.send_signal(signal.SIGCONT)
            assert creator.communicate("\n", TIMEOUT)[0] == outcome
    for name in "killed", "patient", "strict":
        assert (mcomp.get(name) == 2).all()


def test_waiting_dask_tasks_leave_their_threads_to_the_creator(name):
    def task(_):
        return mcomp.put(name, da.ones(100_000, chunks=25_000), exist_ok=True)[:].sum()

    options = {"processes": False, "dashboard_address": None, "protocol": "inproc://"}
    with Client(n_workers=1, threads_per_worker=2, **options) as client:
        sums = [each.result(TIMEOUT) for each in client.map(task, range(6))]
    assert sums == [100_000] * 6
