"""Every release reads the arrays, idempotency keys and datasets in the snapshots of earlier ones.

`tests/data/version-N/job` is the folder of a job that ran `fill` with that cluster version. With
``MCOMP_TEST_UPDATE=1``, we first write the newest of these folders again. The files of a released
version never change; see docs/internals/adding.md.
"""

import os
import shutil
from pathlib import Path

import dask.array as da
import mcomp
import numpy as np
import pytest
import xarray as xr
from mcomp.errors import KeyReusedError
from support import program, stop, wait_until

DATA = Path(__file__).parents[2] / "tests/data"
VERSIONS = sorted(DATA.glob("version-*"), key=lambda path: int(path.name.removeprefix("version-")))
assert VERSIONS, "pytest would skip all tests"

GRID = np.arange(6000, dtype="f4").reshape(2000, 3) % 7
RECORDS = np.array([(1, "µm"), (2, "km")], dtype=[("id", ">i2"), ("unit", "U2")])
KEYS = [7, "a.nc", b"raw", Path("b.nc"), ("c.nc", 2)]
ONES = da.ones(8, dtype="i8", chunks=2)
LONG = 1_000_000
LONG_CALL = f"""
import numpy as np
mcomp.attach("long").add_at(np.arange({LONG})[::-1], 1, once="killed")
"""


def day(number):
    rain = np.full((1, 2), number, dtype="f4")
    return xr.Dataset(
        {"rain": (("time", "site"), rain, {"units": "mm", "valid_range": np.array([0, 500])})},
        {"time": [np.datetime64(f"2024-01-0{number}", "ns")], "site": ["Oslo", "Århus"]},
        {"title": "gauges"},
    )


def kill_an_addition_halfway():
    array = mcomp.create("long", LONG, "i8", split=True)
    with program(LONG_CALL) as process:
        wait_until(lambda: array[::1000].any(), interval=0)
        stop(process)
    assert not array[:].all(), "the call was too quick: try again"


def fill():
    kill_an_addition_halfway()
    mcomp.put("grid", GRID, split=True)
    mcomp.put("columns", GRID, order="F")
    mcomp.put("records", RECORDS)
    mcomp.put("bytes", b"\0plain\xff")
    sums = mcomp.create("sums", 8, "i8")
    for place, key in enumerate(KEYS):
        sums.add_at([place], 10, once=key)
    sums.add_at(..., ONES, once="chunks")
    log = mcomp.create("log", (0, 2), "i4", maxshape=(100, 2))
    log.append([[1, 2]], once="first")
    mcomp.xarray.put("obs", day(1).isel(time=[]), maxshape={"time": 9})
    for number in (1, 2):
        mcomp.xarray.append("obs", day(number), once=number)


def renew(job, folder):
    with mcomp.scratch(2, snapshots=folder):
        fill()
    shutil.rmtree(job, ignore_errors=True)
    job.mkdir()
    for file in [*folder.glob("*.mcs"), folder / "mcomp.snapshot-key"]:
        shutil.copyfile(file, job / file.name)


@pytest.fixture(scope="module", params=VERSIONS, ids=lambda path: path.name)
def resumed(request, tmp_path_factory):
    job = request.param / "job"
    if "MCOMP_TEST_UPDATE" in os.environ and request.param == VERSIONS[-1]:
        renew(job, tmp_path_factory.mktemp("saved"))
    folder = tmp_path_factory.mktemp("job")
    for file in job.iterdir():
        # Git doesn't record that the key must be private.
        Path(shutil.copyfile(file, folder / file.name)).chmod(0o600)
    with mcomp.scratch(3, resume=folder) as cluster:
        yield cluster


def test_arrays_keep_their_values_and_types(resumed):
    for name, expected in {"grid": GRID, "columns": GRID, "records": RECORDS}.items():
        np.testing.assert_array_equal(resumed.attach(name)[...], expected, strict=True)
    assert resumed.get("bytes") == b"\0plain\xff"


def test_finished_additions_are_not_repeated(resumed):
    sums = resumed.attach("sums")
    assert sums.pending([*KEYS, "chunks", "new"]) == ["new"]
    for place, key in enumerate(KEYS):
        sums.add_at([place], 10, once=key)
    sums.add_at(..., ONES, once="chunks")
    with pytest.raises(KeyReusedError):
        sums.add_at([0], 11, once=KEYS[0])
    sums.add_at([7], 100, once="new")
    assert sums[:].tolist() == [11, 11, 11, 11, 11, 1, 1, 101]


def test_an_interrupted_addition_adds_only_what_is_missing(resumed):
    array = resumed.attach("long")
    assert 0 < array[:].sum() < LONG
    array.add_at(np.arange(LONG)[::-1], 1, once="killed")
    assert (array[:] == 1).all()


def test_an_array_continues_to_grow(resumed):
    log = resumed.attach("log")
    log.append([[1, 2]], once="first")
    log.append([[3, 4]], once="second")
    assert log[:].tolist() == [[1, 2], [3, 4]]


def test_a_dataset_continues_to_grow(resumed):
    assert mcomp.xarray.pending("obs", [1, 2, 3]) == [3]
    for number in (2, 3):
        mcomp.xarray.append("obs", day(number), once=number)
    expected = xr.concat([day(number) for number in (1, 2, 3)], "time")
    xr.testing.assert_identical(xr.open_dataset("obs", engine="mcomp").load(), expected)
