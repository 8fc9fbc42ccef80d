"""Datasets in `mcomp.xarray`, and `Array.to_xarray`."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cftime
import dask.array
import iris_sample_data
import mcomp
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from xarray.testing import assert_identical


@pytest.fixture
def name(name):
    yield name
    mcomp.remove(name, recursive=True, missing_ok=True)


@pytest.mark.filterwarnings("error:Variable .* has datetime type and a bounds variable")
def test_real_files_survive_a_snapshot_and_a_restore(tmp_path):
    paths = sorted(Path(iris_sample_data.path).rglob("*.nc"))
    assert len(paths) >= 15
    with mcomp.scratch(3, "16MiB"):
        for path in paths:
            with xr.open_dataset(path) as dataset:
                mcomp.xarray.put(f"in/{path.stem}", dataset, split=True)
        saved = mcomp.snapshot()
        mcomp.remove("in", recursive=True)
        assert mcomp.ls() == []
        in_snapshot = mcomp.xarray.attach("in/ostia_monthly", cluster=saved)
        assert_identical(in_snapshot, xr.load_dataset(f"{iris_sample_data.path}/ostia_monthly.nc"))
        saved.restore("in/", to="out/")
        for path in paths:
            restored = mcomp.xarray.attach(f"out/{path.stem}")
            restored.to_netcdf(tmp_path / path.name)
            original = xr.load_dataset(path)
            assert_identical(restored, original)
            assert_identical(xr.load_dataset(tmp_path / path.name), original)
            assert restored.dtypes == original.dtypes


@pytest.mark.parametrize("is_lazy", [False, True])
def test_dates_and_strings_come_back_exactly(name, is_lazy):
    dates = [cftime.Datetime360Day(1, 2, 30), cftime.Datetime360Day(9000, 1, 1, 0, 0, 0, 1)]
    dataset = xr.Dataset(
        {
            "dates": ("x", dates, {"axis": "T"}),
            "text": ("x", np.array(["é", ""], object)),
            "bytes": ("x", np.array([b"ab", b"c"], object)),
            "missing text": ("x", np.array(["", np.nan], object)),
            "missing bytes": ("x", np.array([np.nan, b"1"], object)),
            "missing scalar": ((), np.array(np.nan, object)),
            "undecoded": ("x", [1, -9], {"units": "days since 2000-01-01", "_FillValue": -9}),
            "times": ("x", np.array(["2020-01-01", "NaT"], "M8[s]")),
            "nothing": ("none", np.array([], object)),
            "scalar": np.array("one", object),
        },
        {"x": pd.Index(["a", "bc"]), "time": dates, "height": 2.0, "flag": ("x", ["a", None])},
        {"history": "long " * 2000, "levels": np.arange(3)},
    )
    mcomp.xarray.put(name, dataset.chunk(x=1) if is_lazy else dataset, split=True)
    found = mcomp.xarray.attach(name)
    assert_identical(found, dataset)
    assert found.dtypes == dataset.dtypes
    assert mcomp.attach(f"{name}/dates").attrs["calendar"] == "360_day"


def test_variables_follow_writes_and_keep_explicit_chunks(name, tmp_path):
    dataset = xr.Dataset({"a": (("t", "x"), np.zeros((9, 512))), "b": ("x", np.ones(512))})
    mcomp.xarray.put(name, dataset.assign_coords(label=("t", np.arange(9))), split=True)
    found = mcomp.xarray.attach(name, chunks={"t": 4})
    assert found.a.chunks == ((4, 4, 1), (512,))
    assert found.label.chunks is None
    assert found.a.sum() == 0
    array = mcomp.attach(f"{name}/a")
    array[8, 0] = 5
    assert found.a.sum() == 5
    found.to_zarr(tmp_path / "out", consolidated=False)
    found.a[8, 0] = 6
    assert array[8, 0] == 5
    for call in array.to_dask, array.to_xarray, lambda c: mcomp.xarray.attach(name, chunks=c):
        with pytest.raises(ValueError, match="no dimension 'time'"):
            call({"time": 1})


def test_a_variable_is_chunked_by_name_and_exported_without_its_prefix(name, tmp_path):
    array = mcomp.put(f"{name}/sst", np.ones((4, 2)), dims=("time", "x"))
    assert array.to_dask({"time": 3}).chunks == array.to_dask({0: 3}).chunks == ((3, 1), (2,))
    array.to_xarray().to_zarr(tmp_path / "out", consolidated=False)
    assert xr.open_zarr(tmp_path / "out", consolidated=False).sst.sum() == 8
    with pytest.raises(AttributeError, match=r"to_xarray\(\).sel"):
        array.sel(time=0)


def test_one_array_becomes_a_data_array(name):
    base = name.split("/")[-1]
    array = mcomp.put(name, np.arange(3), dims="x", attrs={"units": "m"})
    expected = xr.DataArray(np.arange(3), dims="x", name=base, attrs={"units": "m"})
    assert_identical(array.to_xarray(), expected)
    array = mcomp.put(name, np.ones((2, 1)), replace=True)
    assert_identical(array.to_xarray(), xr.DataArray(np.ones((2, 1)), name=base))


def test_replacing_removes_only_the_old_variables(name):
    mcomp.xarray.put(name, xr.Dataset({"a": 1, "b": 1}))
    mcomp.create(f"{name}/other", 1)
    with pytest.raises(FileExistsError):
        mcomp.xarray.put(name, xr.Dataset({"c": 2}))
    mcomp.xarray.put(name, xr.Dataset({"a": 2}), replace=True)
    assert mcomp.ls(name) == [name, f"{name}/a", f"{name}/other"]
    assert_identical(mcomp.xarray.attach(name), xr.Dataset({"a": 2}))


def test_a_slow_replacement_leaves_the_variables_of_a_later_one(name, monkeypatch):
    dataset = xr.Dataset({"a": 1, "b": 1})
    mcomp.xarray.put(name, dataset)

    def publish_and_pause(drafts):
        monkeypatch.undo()
        drafts.publish_all()
        mcomp.xarray.put(name, dataset, replace=True)
        # This can reuse the address of the old variable.
        mcomp.create(f"{name}/other", ())

    monkeypatch.setattr(mcomp._values.Drafts, "publish_all", publish_and_pause)
    mcomp.xarray.put(name, xr.Dataset({"a": 2}), replace=True)
    assert_identical(mcomp.xarray.attach(name), dataset)
    assert f"{name}/other" in mcomp.ls(name)


def fail(block):
    raise OSError("the file is gone")


@pytest.mark.parametrize(
    ("variables", "error", "message"),
    [
        ({"z": ("x", np.array(["a", 1], object))}, TypeError, "astype"),
        ({"z": ("x", np.array(["a\0"], object))}, TypeError, "trailing NULs"),
        ({"z": ("x", pd.Categorical(["a"]))}, TypeError, "variable 'z'"),
        ({"z": ((), 1, {"history": "x" * 5000})}, ValueError, "variable 'z'"),
        ({1: 1}, TypeError, "not a string"),
        ({f"v{i}": ((), 1, {"text": "x" * 4000}) for i in range(17)}, ValueError, "fewer names"),
        ({}, OSError, "the file is gone"),
    ],
)
def test_a_failed_put_changes_nothing(name, variables, error, message):
    old = xr.Dataset({"a": 1})
    mcomp.xarray.put(name, old)
    # This variable fails when it is copied, so the other errors must be found before any copy.
    unreadable = dask.array.ones(2).map_blocks(fail, meta=np.ones(0))
    with pytest.raises(error, match=message):
        mcomp.xarray.put(
            name, xr.Dataset({"a": 2, "b": ("y", unreadable), **variables}), replace=True
        )
    assert_identical(mcomp.xarray.attach(name), old)
    assert mcomp.ls(name) == [name, f"{name}/a"]


def test_attach_never_mixes_two_versions(name, monkeypatch):
    mcomp.xarray.put(name, xr.Dataset(coords={"a": 1}, attrs={"version": 1}))
    new = xr.Dataset(coords={"a": 2}, attrs={"version": 2})

    def replace_and_attach(_, *arguments, **options):
        monkeypatch.undo()
        mcomp.xarray.put(name, new, replace=True)
        return mcomp.attach(*arguments, **options)

    monkeypatch.setattr(mcomp.Cluster, "attach", replace_and_attach)
    assert_identical(mcomp.xarray.attach(name), new)


def test_other_names_are_no_datasets(name):
    with pytest.raises(FileNotFoundError):
        mcomp.xarray.attach(name)
    for value in np.ones(1), {"format": "mcomp.xarray 1"}:
        mcomp.put(name, value, replace=True)
        with pytest.raises(ValueError, match="not a dataset"):
            mcomp.xarray.attach(name)


def test_a_dataset_is_not_mistaken_for_a_single_value(name):
    mcomp.xarray.put(name, xr.Dataset({"a": ("x", [1])}))
    with pytest.raises(ValueError, match=r"mcomp\.xarray\.attach"):
        mcomp.attach(name)
    with pytest.raises(ValueError, match="recursive=True"):
        mcomp.remove(name)
    assert mcomp.ls(name) == [name, f"{name}/a"]


def test_recursive_removal_stops_at_the_slash(name):
    for suffix in "/a", "/b/c", "-other":
        mcomp.create(name + suffix, 1)
    with pytest.raises(FileNotFoundError):
        mcomp.remove(name)
    mcomp.remove(name, recursive=True)
    assert mcomp.ls(name) == [name + "-other"]
    with pytest.raises(FileNotFoundError):
        mcomp.remove(name, recursive=True)
    mcomp.remove(name + "-other", recursive=True)


def test_threads_store_and_open_datasets(name):
    def round_trip(number):
        dataset = xr.Dataset({"a": ("x", np.full(3, number))}, {"x": [1, 2, 3]})
        for _ in range(2):
            mcomp.xarray.put(f"{name}/{number}", dataset, replace=True)
            assert_identical(mcomp.xarray.attach(f"{name}/{number}"), dataset)
        mcomp.remove(f"{name}/{number}", recursive=True)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(round_trip, range(8)))
    assert mcomp.ls(name) == []
