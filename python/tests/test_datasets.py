"""Changing a dataset: `mcomp.xarray.write` and `append`, and writes to its bare arrays."""

import ctypes
import multiprocessing
import os
import pickle
import signal
from concurrent.futures import ThreadPoolExecutor

import cftime
import dask.array
import mcomp
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from mcomp._storage import _transfer
from mcomp._write import _executor, _growth
from mcomp.errors import KeyReusedError, LockLostError
from mcomp.xarray import _update, append, attach, put, write
from support import TIMEOUT, has_version
from test_languages import C
from xarray.testing import assert_identical

LATITUDES = [-60.0, 0.0, 60.0]


@pytest.fixture
def name(name):
    yield name
    mcomp.remove(name, recursive=True, missing_ok=True)


@pytest.fixture(params=["in memory", "loaded", "in pieces"])
def given(request, monkeypatch):
    """A function that puts a dataset into the form for one of the three ways of writing it."""
    if request.param == "in memory":
        return lambda dataset: dataset
    if request.param == "in pieces":
        monkeypatch.setattr(_update, "_MAX_LOADED", 0)
    return lambda dataset: dataset.chunk(dict.fromkeys(dataset.dims, 2))


def days(*numbers):
    """Every value of this dataset shows which day it belongs to."""
    numbers = np.array(numbers, int)
    return xr.Dataset(
        {
            "sst": (("time", "lat"), numbers[:, None] + np.array([0, 0.25, 0.5]), {"units": "K"}),
            "count": ("time", numbers.astype("i2")),
            "site": ("time", np.array([f"{number:4}" for number in numbers], object)),
            "depth": ("lat", [1.0, np.nan, 3.0]),
        },
        {"time": numbers.astype("M8[D]").astype("M8[s]"), "lat": LATITUDES, "height": 2.0},
    )


def load(name, cluster=None):
    return xr.load_dataset(name, engine="mcomp", cluster=cluster)


def numbers_of(dataset):
    """Check that every value has its date, and return the days."""
    numbers = dataset["count"].values.tolist()
    assert_identical(dataset, days(*numbers))
    return numbers


def test_appends_go_by_name_and_count_once(name, given):
    put(name, days(0), maxshape={"time": 6}, split=True)
    assert append(name, given(days(1, 2, 3).transpose("lat", "time")), once="a") == slice(1, 4)
    assert append(name, given(days(4).isel(time=0).drop_vars(["depth", "lat"]))) == slice(4, 5)
    assert append(name, days(1, 2, 3), once="a") == slice(1, 4)
    assert append(name, given(days())) == slice(5, 5)
    with pytest.raises(KeyReusedError):
        append(name, given(days(1, 2, 9)), once="a")
    assert append(name, given(days(1, 2, 9)), once="a", check_values=False) == slice(1, 4)
    with pytest.raises(ValueError, match="maxshape"):
        append(name, given(days(5, 6)))
    assert numbers_of(load(name)) == numbers_of(attach(name)) == [0, 1, 2, 3, 4]


def test_variables_that_are_too_large_for_a_batch(name, monkeypatch):
    put(name, days(0), maxshape={"time": 3})
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 16)
    append(name, days(9, 9))
    write(name, days(1, 2).drop_vars("time"), {"time": slice(1, 3)})
    mcomp.attach(f"{name}/time")[1:] = days(1, 2).time
    assert numbers_of(load(name)) == [0, 1, 2]


def test_regions_are_slices_or_labels(name, given):
    expected = days(0, 1, 2, 3, 4)
    blank = expected.assign(sst=xr.full_like(expected.sst, np.nan), count=expected["count"] * 0)
    put(name, blank.isel(time=[0]), maxshape={"time": 9})
    append(name, blank.isel(time=slice(1, None)))
    write(name, given(days(3, 4).transpose()), "auto")
    write(name, given(days(2).isel(time=0)), "auto")
    write(name, given(days(0, 1).isel(lat=[0])), {"time": slice(2), "lat": "auto"})
    write(name, given(days(0, 1)[["sst"]].isel(lat=[1, 2])), {"time": "auto", "lat": slice(-2, 9)})
    write(name, given(days()), "auto")
    assert_identical(load(name), expected)
    write(name, given(expected.assign(depth=("lat", [7, 8, 9]))))
    assert load(name).depth.values.tolist() == [7, 8, 9]


def with_attrs(key, **attrs):
    return lambda day: day.assign({key: day[key].assign_attrs(attrs)})


REFUSED = {
    "is -60.0 where the values have 60.0": lambda day: day.sortby("lat", ascending=False),
    "height' is 2.0 where": lambda day: day.assign_coords(height=10.0),
    "depth' is 1.0 where": lambda day: day.assign(depth=day.depth + 1),
    "the units K, but the values have degC": with_attrs("sst", units="degC"),
    "scale_factor": with_attrs("count", scale_factor=0.1),
    "no variable 'wind'": lambda day: day.assign(wind=1),
    "the dimensions": lambda day: day.assign(sst=day.sst.isel(lat=0, drop=True)),
    "2 elements along 'lat'": lambda day: day.isel(lat=[0, 1]),
    "0.5 would become 0": lambda day: day.assign(count=("time", [0.5])),
    "70000 would become": lambda day: day.assign(count=("time", [70_000])),
    "'Trondheim' is longer": lambda day: day.assign(site=("time", ["Trondheim"])),
    "holds str, not int": lambda day: day.assign(site=("time", [1])),
}
# Older releases convert all times to nanoseconds.
if has_version(xr, 2025, 1, 2):
    REFUSED["would become 1970-01-02T00:00:00"] = lambda day: day.assign_coords(
        time=day.time + np.timedelta64(1, "ms")
    )


@pytest.mark.parametrize("message", REFUSED)
def test_a_refused_call_changes_nothing(name, message):
    put(name, days(0, 1), maxshape={"time": 3})
    day = days(1)
    day["sst"][...] = 99
    for changed in REFUSED[message](day), REFUSED[message](day).chunk():
        with pytest.raises((TypeError, ValueError, OverflowError), match=message):
            append(name, changed)
        with pytest.raises((TypeError, ValueError, OverflowError), match=message):
            write(name, changed, {"time": slice(1, 2)})
    assert numbers_of(load(name)) == [0, 1]


def test_wrong_regions_and_shapes_are_explained(name):
    put(name, days(0, 2, 1, 1), maxshape={"time": 9})
    for message, call in {
        "has no label 1970-01-08": lambda: write(name, days(7), "auto"),
        "more than once": lambda: write(name, days(1), "auto"),
        "in another order": lambda: write(name, days(2, 0), "auto"),
        "where the values have 1970-01-03": lambda: write(name, days(2), {"time": slice(1)}),
        "beyond the end": lambda: write(name, days(4), {"time": slice(4, 5)}),
        "its place .* has 4": lambda: write(name, days(0)),
        "no dimension 'day'": lambda: write(name, days(0), {"day": slice(1)}),
        "invalid region": lambda: write(name, days(0), {"time": 0}),
        r"\['site'\] are missing": lambda: append(name, days(3).drop_vars("site")),
        "invalid maxshape": lambda: put(name, days(0), maxshape={"time": None}),
        "expand_dims": lambda: put(name, days(0).isel(time=0), maxshape={"time": 9}),
        "transpose": lambda: put(name, days(0), maxshape={"lat": 9}),
        "already has the length 2": lambda: put(name, days(0, 1), maxshape={"time": 1}),
        "no values yet": lambda: put(name, days(), maxshape={"time": 1}, replace=True),
    }.items():
        with pytest.raises((TypeError, ValueError), match=message):
            call()
    assert numbers_of(load(name)) == [0, 2, 1, 1]
    put(name, days(0), replace=True)
    with pytest.raises(ValueError, match="fixed size"):
        append(name, days(1))


def test_a_template_gets_its_other_coordinates_but_keeps_its_shared_variables(name):
    def with_run(dataset):
        return dataset.assign_coords(run=dataset["count"] + 0.5)

    put(name, with_run(days(0)).reindex(time=days(0, 1).time))
    write(name, with_run(days(1)), "auto")
    assert load(name).run.values.tolist() == [0.5, 1.5]
    with pytest.raises(ValueError, match="run' is 1.5 where"):
        write(name, days(1).assign_coords(run=("time", [7])), "auto")
    put(name, days(0), maxshape={"time": 2}, replace=True)
    with pytest.raises(ValueError, match="depth' is nan where"):
        write(name, days(0).fillna({"depth": 2}), "auto")


def test_undecoded_numbers_only_take_numbers_that_mean_the_same(name):
    attrs = {"scale_factor": 0.5, "units": "days since 2000-01-01"}
    put(name, xr.Dataset({"a": ("t", [6], attrs), "b": ("t", [1.0], {"_FillValue": np.nan})}))
    write(name, xr.Dataset({"a": ("t", [8], {**attrs, "calendar": "Gregorian"}), "b": ("t", [2])}))
    for message, variable in {
        "scale_factor 0.5": ("t", [3.0]),
        "calendar standard": ("t", [3], {**attrs, "calendar": "360_day"}),
    }.items():
        with pytest.raises(ValueError, match=message):
            write(name, xr.Dataset({"a": variable}))
    with pytest.raises(ValueError, match="would become"):
        write(name, xr.Dataset({"b": ("t", pd.array([2**53 + 1], "Int64"))}))
    assert load(name).to_array().values.tolist() == [[8], [2]]


@pytest.mark.parametrize("dtype", ["U", "S", object])
def test_the_encoding_makes_room_for_longer_strings(name, dtype):
    def sites(*names):
        return xr.Dataset({"site": ("t", np.array(names, dtype))})

    first = sites("Oslo")
    first["site"].encoding["dtype"] = "U9"
    put(name, first, maxshape={"t": 3})
    append(name, sites("Trondheim"))
    with pytest.raises(ValueError, match="variable's encoding"):
        append(name, sites("Longyearbyen"))
    assert load(name).equals(sites("Oslo", "Trondheim"))


def test_a_dataset_can_start_empty(name):
    dates = xr.date_range("2024-02-29", periods=2, calendar="360_day")
    sites = np.array(["Trondheim", np.nan], object)
    steps = xr.Dataset({"site": ("time", sites)}, {"time": dates})
    steps["sst"] = ("time", "y", "x"), np.ones((2, 180, 360), "f4")
    empty = steps.isel(time=slice(0))
    empty.time.encoding["calendar"] = "360_day"
    empty.site.encoding["dtype"] = "U16"
    put(name, empty, maxshape={"time": 3})
    assert attach(name).sizes == load(name).sizes == empty.sizes
    append(name, steps)
    for other in cftime.DatetimeNoLeap(2024, 3, 1), np.datetime64("2024-03-01", "ns"), 7:
        with pytest.raises(TypeError, match="calendar '360_day'"):
            append(name, steps.isel(time=[0]).assign_coords(time=[other]))
    assert_identical(load(name), steps)


@pytest.mark.parametrize("chunks", [None, {"x": 2}])
def test_values_that_read_the_dataset_are_copied_first(name, chunks, monkeypatch):
    put(name, xr.Dataset({"u": ("x", np.arange(6)), "v": ("x", -np.arange(6))}))
    monkeypatch.setattr(_update, "_MAX_LOADED", 0)
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 16)
    with dask.config.set(scheduler="synchronous"):
        opened = xr.open_dataset(name, engine="mcomp", cache=False).isel(x=slice(None, None, -1))
        reverse = opened if chunks is None else opened.chunk(chunks)
        write(name, reverse.rename(u="v", v="u"))
        assert load(name).u.values.tolist() == [-5, -4, -3, -2, -1, 0]
        mcomp.attach(f"{name}/v")[...] = reverse.v
    assert load(name).v.values.tolist() == [0, 1, 2, 3, 4, 5]


def test_bare_arrays_share_the_length_and_cannot_grow_alone(name):
    put(name, days(0), maxshape={"time": 5})
    array = mcomp.attach(f"{name}/count")
    handles = array, pickle.loads(pickle.dumps(array))
    append(name, days(1, 2))
    for handle in handles:
        assert handle[...].tolist() == [0, 1, 2]
        for call in handle.append, handle.resize:
            with pytest.raises(ValueError, match=r"mcomp\.xarray\.append"):
                call(4)
    with C() as c:
        shape = (ctypes.c_uint64 * 1)()
        opened = c.opens("open", c.cluster, array.name.encode())
        c.call("describe_array", opened, None, None, shape, None)
        assert shape[0] == 3

    mcomp.create(array.name, 3, "i2", dims="time", replace=True)
    for call in load, lambda name: append(name, days(3)):
        with pytest.raises(ValueError, match="doesn't grow with it"):
            call(name)
    put(name, days(7), maxshape={"time": 5}, replace=True)
    append(name, days(8))
    assert numbers_of(load(name)) == [7, 8]
    with pytest.raises(FileNotFoundError):
        len(array)


def test_bare_writes_keep_strings_dates_and_coordinates(name):
    dates = xr.date_range("2024-01-01", periods=3, calendar="noleap").values
    other_dates = xr.date_range("2024-01-01", periods=3, calendar="360_day").values
    put(name, days(0, 1, 2).assign(issued=("time", dates), other=("time", other_dates)))
    site, issued, sst = (mcomp.attach(f"{name}/{key}") for key in ("site", "issued", "sst"))
    site[:] = ["", None, "Oslo"]
    site[:] = site[:]
    issued[:2] = np.ma.array(dates[1:], mask=[False, True])
    too_long = np.array(["Trondheim"], object)
    with mcomp.lock(name) as fenced, mcomp.batch() as batch:
        reads_itself = site.to_dask()[2:].map_blocks(np.char.add, "fjord", dtype="U9")
        for call in (
            lambda: site.write(0, "Trondheim"),
            lambda: site.write(0, too_long.astype(str)),
            lambda: site.write(slice(1), dask.array.from_array(too_long, 1)),
            lambda: fenced.attach(site.name).write(slice(1), reads_itself),
            lambda: batch.set(site, 0, "Trondheim"),
            lambda: site.write(0, 1.5),
            lambda: issued.write(0, np.datetime64("2024-01-01", "ns")),
            lambda: issued.write(0, cftime.Datetime360Day(2024, 1, 1)),
            lambda: sst.write(0, days(0).sst[0, ::-1]),
            lambda: issued.write(..., mcomp.attach(f"{name}/other")),
            lambda: sst.write(np.array(0), days(9).sst[0]),
            lambda: sst.write(0, days(0).sst[0].assign_attrs(scale_factor=2)),
            lambda: sst.add_at(slice(1), days(9).sst),
        ):
            with pytest.raises(
                (TypeError, ValueError), match="Trondheim|Oslofjord|holds|values have"
            ):
                call()
    sst[1:, [2, 0]] = days(1, 2).sst[:, [2, 0]].T
    found = load(name)
    assert found.sst.equals(days(0, 1, 2).sst)
    assert found.site.fillna("missing").values.tolist() == ["", "missing", "Oslo"]
    assert found.issued.fillna(0).values.tolist() == [dates[1], 0, dates[2]]


@pytest.mark.parametrize("way", ["write", "append", "assign", "map"])
def test_a_changed_variable_is_no_longer_packed(name, way, tmp_path):
    packing = {"dtype": "i1", "scale_factor": 0.5, "_FillValue": -1}
    dataset = xr.Dataset({"a": ("t", [1.5], {}, packing), "b": ("x", [1.5], {}, packing)})
    put(name, dataset, maxshape={"t": 2})
    array = mcomp.attach(f"{name}/a")
    array.mapped("r")
    assert attach(name).a.encoding["scale_factor"] == 0.5
    if way == "assign":
        array[0] = 999.1
    elif way == "map":
        with array.map() as memory:
            memory[0] = 999.1
    else:
        getattr(mcomp.xarray, way)(name, xr.Dataset({"a": ("t", [999.1])}))
    attach(name).to_netcdf(tmp_path / "out.nc")
    saved = xr.load_dataset(tmp_path / "out.nc")
    assert saved.a[-1] == 999.1
    assert saved.b.encoding["dtype"] == "i1"


@pytest.mark.parametrize(
    ("packing", "misfit"),
    [
        ({"dtype": "i1", "scale_factor": 0.5, "_FillValue": -1}, 64),
        ({"dtype": "i1", "scale_factor": 0.5, "add_offset": 1, "_FillValue": -1}, 0.5),
        ({"dtype": "i1", "scale_factor": 0.5, "_Unsigned": "true", "_FillValue": -1}, 127.5),
        ({"dtype": "i1", "scale_factor": 0.5}, np.nan),
        ({"dtype": "f4"}, 1e300),
        ({"missing_value": -9.0}, -9),
    ],
)
def test_an_open_dataset_does_not_pack_a_new_value_that_would_change(name, packing, misfit):
    put(name, xr.Dataset({"a": ("t", [1.5, 2], {}, packing)}))
    opened = attach(name), xr.open_dataset(name, engine="mcomp", cache=False)
    array = mcomp.attach(f"{name}/a")
    array[...] = opened[0].a * 2
    for dataset in opened:
        assert dataset.a.values.tolist() == [3, 4]
    array[0] = misfit
    for dataset in opened:
        with pytest.raises(ValueError, match="open the dataset again"):
            dataset.a.compute()
    assert opened[1].a[1] == 4
    np.testing.assert_array_equal(attach(name).a, [misfit, 4])


def test_fill_values_hide_no_new_value_and_lose_no_missing_one(name, tmp_path):
    def step(date, number, text):
        variables = {"number": ("t", [number]), "text": ("t", np.array([text], object))}
        return xr.Dataset({"date": ("t", np.array([date], "M8[ns]")), **variables})

    steps = [
        step("2000-01-02", 1.0, "abc"),
        step("1999-12-23", -9.0, np.nan),
        step("NaT", np.nan, ""),
    ]
    steps[0]["date"].encoding = {"units": "days since 2000-01-01", "dtype": "i4", "_FillValue": -9}
    steps[0]["number"].encoding = {"_FillValue": -9.0}
    steps[0]["text"].encoding = {"_FillValue": "NA"}
    put(name, steps[0], maxshape={"t": 3})
    append(name, xr.concat(steps[1:], "t"))
    attach(name).to_netcdf(tmp_path / "out.nc")
    assert_identical(xr.load_dataset(tmp_path / "out.nc"), xr.concat(steps, "t"))


def test_a_restore_brings_back_the_length_and_the_keys_with_the_rows(name):
    put(name, days(0), maxshape={"time": 5})
    append(name, days(1), once=1)
    saved = mcomp.snapshot(temporary=True)
    append(name, days(2), once=2)
    assert saved[f"{name}/count"][...].tolist() == [0, 1]
    with pytest.raises(ValueError, match="restore them together"):
        saved.restore(f"{name}/count")
    saved.restore(name)
    saved.restore(name, to=f"{name}/copy")
    for each in name, f"{name}/copy":
        assert append(each, days(3), once=2) == slice(2, 3)
        assert append(each, days(1), once=1) == slice(1, 2)
        assert mcomp.get(f"{each}/count").tolist() == numbers_of(load(each)) == [0, 1, 3]


def test_a_former_holder_of_a_lock_changes_nothing(name):
    put(name, days(0), maxshape={"time": 5})
    with mcomp.lock(name) as former:
        append(name, days(1), cluster=former)
    with mcomp.lock(name) as successor:
        write(name, days(0, 1), cluster=successor)
    with pytest.raises(LockLostError):
        append(name, days(2), cluster=former)
    with pytest.raises(LockLostError):
        write(name, days(1)[["sst"]] * 2, "auto", cluster=former)
    assert numbers_of(load(name)) == [0, 1]


@pytest.mark.parametrize(("replicas", "threads"), [(1, 100), (3, 8)])
def test_threads_without_faults(replicas, threads):
    def work(number):
        rows = append("obs", days(number), once=number if number % 2 else False)
        write("obs", days(number), "auto")
        assert numbers_of(load("obs"))[rows] == [number]

    with mcomp.scratch(3, "4MiB", replicas=replicas), ThreadPoolExecutor(threads) as pool:
        put("obs", days(-1), maxshape={"time": threads + 1}, split=True)
        list(pool.map(work, range(threads)))
        assert sorted(numbers_of(load("obs"))) == list(range(-1, threads))


def append_days(name, numbers, module=None, function=None, fault=None):
    """Append each day on its own. Send ourselves the signal `fault` before `function` runs."""
    if fault is not None:
        original = getattr(module, function)

        def fail_first(*arguments, **options):
            setattr(module, function, original)
            os.kill(os.getpid(), fault)
            return original(*arguments, **options)

        setattr(module, function, fail_first)
    for number in numbers:
        append(name, days(number), once=number)


def test_values_keep_their_dates_when_appenders_are_killed_and_paused(name):
    def start(*arguments):
        fork = multiprocessing.get_context("fork")
        processes.append(fork.Process(target=append_days, args=(name, *arguments), daemon=True))
        processes[-1].start()
        return processes[-1]

    put(name, days(0), maxshape={"time": 30}, split=True)
    processes = []
    try:
        # This one holds the lock, and will write its rows long after others have committed theirs.
        # That is rejected, so it takes another turn.
        paused = start([100], _executor, "_write_batch", signal.SIGSTOP)
        os.waitid(os.P_PID, paused.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        healthy = [start(range(1, 11)), start(range(5, 21))]
        snapshots = [mcomp.snapshot(temporary=True)]
        for process in healthy:
            process.join(TIMEOUT)
            assert process.exitcode == 0
        start([200], _growth, "_commit", signal.SIGKILL).join(TIMEOUT)
        os.kill(paused.pid, signal.SIGCONT)
        paused.join(TIMEOUT)
        assert [process.exitcode for process in processes] == [0, 0, 0, -signal.SIGKILL]
    finally:
        for process in processes:
            process.kill()
    snapshots.append(mcomp.snapshot(temporary=True))
    assert sorted(numbers_of(load(name))) == [*range(21), 100]
    assert numbers_of(load(name, snapshots[1])) == numbers_of(load(name))
    assert set(numbers_of(load(name, snapshots[0]))) <= set(range(21))


def raster(x, meridian=-75):
    projection = {"grid_mapping_name": "transverse_mercator", "GeoTransform": str(x[0])}
    projection["longitude_of_central_meridian"] = meridian
    dataset = xr.Dataset({"red": ("x", np.ones(len(x)))}, {"x": x, "crs": ((), 0, projection)})
    dataset.red.encoding = {"dtype": "i2", "_FillValue": -9999}
    return dataset


@pytest.mark.parametrize(("corner", "pixel"), [(500_000, 30.1), (-0.4, 0.1)])
def test_a_tile_is_matched_by_its_place(name, corner, pixel):
    x = corner + pixel * np.arange(8)
    put(name, raster(x))
    for store in (
        lambda tile: write(name, tile, "auto"),
        lambda tile: write(name, tile, {"x": slice(4, 8)}),
        lambda tile: mcomp.attach(f"{name}/red").write(slice(4, 8), tile.red),
    ):
        for rounded in np.nextafter(x[4:], 1), x[4:] + 180 - 180, x[4:].astype("f4"):
            store(raster(rounded))
        with pytest.raises(ValueError, match="no label|where the values have"):
            store(raster(x[4:] + pixel / 100))
        with pytest.raises(ValueError, match="another grid mapping"):
            store(raster(x[4:], -69))
    assert np.array_equal(load(name).x, x)
    assert np.isnan(load(name).red.encoding["_FillValue"])
