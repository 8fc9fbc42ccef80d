"""Datasets in `mcomp.xarray`, and `Array.to_xarray`."""

import pickle
import random
import subprocess
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cftime
import dask.array
import iris_sample_data
import mcomp
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from xarray.testing import assert_identical


@pytest.fixture
def name(name):
    yield name
    mcomp.remove(name, recursive=True, missing_ok=True)


def contents_of(path):
    """Return all that a netCDF file says, with its types, and without decoding anything."""

    def attributes(owner):
        found = {key: owner.getncattr(key) for key in owner.ncattrs()}
        return {
            key: (type(value), np.asarray(value).dtype, repr(value)) for key, value in found.items()
        }

    with netCDF4.Dataset(path) as file:
        file.set_auto_maskandscale(False)
        file.set_auto_chartostring(False)
        contents = {"": attributes(file)}
        for key, dim in file.dimensions.items():
            contents[key, "dimension"] = len(dim), dim.isunlimited()
        for key, variable in file.variables.items():
            values = np.asarray(variable[...])
            digest = repr(values.tolist()).encode() if values.dtype == object else values.tobytes()
            contents[key] = (
                variable.dimensions,
                values.dtype,
                zlib.crc32(digest),
                attributes(variable),
            )
    return contents


def assert_saved_alike(found, original, folder, **options):
    original.to_netcdf(folder / "original.nc", **options)
    found.to_netcdf(folder / "found.nc", **options)
    assert contents_of(folder / "found.nc") == contents_of(folder / "original.nc")


@pytest.mark.filterwarnings("error:Variable .* has datetime type and a bounds variable")
def test_real_files_survive_a_snapshot_and_a_restore(tmp_path):
    paths = sorted(Path(iris_sample_data.path).rglob("*.nc"))
    assert len(paths) >= 15
    with mcomp.scratch(3, "16MiB"):
        for path in paths:
            with xr.open_dataset(path) as dataset:
                mcomp.xarray.put(f"in/{path.stem}", dataset, split=True)
        saved = mcomp.snapshot(temporary=True)
        mcomp.remove("in", recursive=True)
        assert mcomp.ls() == []
        in_snapshot = mcomp.xarray.attach("in/ostia_monthly", cluster=saved)
        assert_identical(in_snapshot, xr.load_dataset(f"{iris_sample_data.path}/ostia_monthly.nc"))
        saved.restore("in/", to="out/")
        for path in paths:
            restored = mcomp.xarray.attach(f"out/{path.stem}")
            original = xr.load_dataset(path)
            assert_identical(restored, original)
            assert_saved_alike(restored, original, tmp_path)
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

    monkeypatch.setattr(mcomp._named_bytes.Drafts, "publish_all", publish_and_pause)
    mcomp.xarray.put(name, xr.Dataset({"a": 2}), replace=True)
    assert_identical(mcomp.xarray.attach(name), dataset)
    assert f"{name}/other" in mcomp.ls(name)


def fail(block):
    raise OSError("the file is gone")


@pytest.mark.parametrize(
    ("variables", "error", "message"),
    [
        ({"z": ("x", np.array(["a", 1], object))}, TypeError, "astype"),
        ({"z": ("x", np.array(["a\0"], object))}, ValueError, "would become"),
        ({"z": ("x", pd.Categorical(["a"]))}, TypeError, "variable 'z'"),
        ({"z": ((), 1, {"phase": 1j})}, TypeError, "variable 'z'"),
        ({1: 1}, TypeError, "not a string"),
        ({f"{i:0200}": 1 for i in range(150)}, ValueError, "fewer names"),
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

    def read_and_replace(*arguments):
        monkeypatch.undo()
        manifest = mcomp.xarray._stored._manifest_of(*arguments)
        mcomp.xarray.put(name, new, replace=True)
        return manifest

    monkeypatch.setattr(mcomp.xarray._stored, "_manifest_of", read_and_replace)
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
    for call in mcomp.attach, mcomp.get:
        with pytest.raises(ValueError, match=r"mcomp\.xarray\.attach"):
            call(name)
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


def test_put_runs_a_shared_task_once(name):
    runs = []

    def model(block):
        runs.append(1)
        return np.random.default_rng().integers(1000, size=block.shape)

    def to_text(block):
        return block.astype(str).astype(object)

    base = dask.array.zeros(8, chunks=2).map_blocks(model, meta=np.empty(0, int))
    text = base.map_blocks(to_text, meta=np.empty(0, object))
    dataset = xr.Dataset(
        {"a": ("x", base), "b": ("x", base), "c": ("x", 2 * base), "text": ("x", text)}
    )
    mcomp.xarray.put(name, dataset)
    with mcomp.lock(name) as fenced:
        mcomp.xarray.put(f"{name}/fenced", dataset, cluster=fenced)
    assert len(runs) == 2 * 4
    for each in name, f"{name}/fenced":
        found = mcomp.xarray.attach(each).compute()
        assert found.a.equals(found.b)
        assert found.c.equals(2 * found.a)
        assert found.text.astype(int).equals(found.a)


ATTRS = {
    "scale": np.float32(0.01), "range": np.array([0, 3000], "i2"), "one": np.array([1.5]),
    "none": np.empty((0, 2), "u1"), "zero-d": np.array(np.nan), "huge": np.uint64(2**64 - 1),
    "text": np.str_("é"), "texts": np.array(["a", "bc"]), "byte": np.bytes_(b"\xff"),
    "bytes": b"\0\xff\0", "date": np.datetime64("2024-01-01"), "gap": np.timedelta64("NaT", "s"),
    "flag": np.True_, "plain": [1, 2.5, "x", None, {"nested": np.int8(1)}],
}  # fmt: skip


@pytest.mark.parametrize("history", ["short", "long " * 2000])
def test_attributes_of_any_size_keep_their_types(name, history):
    attrs = {**ATTRS, "history": history}
    dates = [cftime.DatetimeNoLeap(1, 1, 1)]
    mcomp.xarray.put(
        name, xr.Dataset({"a": ("x", [1], attrs), "t": ("x", dates, attrs)}, attrs=attrs)
    )
    dataset = mcomp.xarray.attach(name)
    array = mcomp.attach(f"{name}/a")
    for found in dataset, dataset.a, dataset.t, array, array.to_xarray():
        assert repr(dict(found.attrs)) == repr(attrs)
    assert mcomp.attach(f"{name}/t").attrs["calendar"] == "noleap"


def test_the_attributes_of_many_variables_exceed_one_publication(name):
    dataset = xr.Dataset({f"v{i}": ((), i, {"text": "x" * 3000}) for i in range(30)})
    mcomp.xarray.put(name, dataset)
    assert_identical(xr.open_dataset(name, engine="mcomp"), dataset)
    with pytest.raises(ValueError, match="incomplete without the dataset"):
        mcomp.snapshot(temporary=True).restore(f"{name}/v0", to=f"{name}/copy")


def test_to_netcdf_chooses_the_encoding_that_it_would_without_mcomp(name, tmp_path):
    days = xr.date_range("2024-01-01", periods=2)
    dates = xr.date_range("2024-01-01", periods=2, calendar="360_day")
    cloud = np.dtype("u1", metadata={"enum": {"clear": 0, "overcast": 1}, "enum_name": "cover"})
    dataset = xr.Dataset(
        {
            "free": ("x", days),
            "only units": ("x", days, {}, {"units": "hours since 2000-01-01"}),
            "dates": ("x", dates),
            "gaps": ("x", days - days[0]),
            "text": ("x", np.array(["a", "bc"], object), {}, {"dtype": "S1"}),
            "padded": ((), np.array(b"ab", "S5")),
            "flags": ("x", [True, False]),
            "packed": (
                "x",
                [1.5, np.nan],
                {},
                {"dtype": "i2", "scale_factor": 0.5, "_FillValue": -1},
            ),
            "unfilled": ("x", [1.5, 2], {}, {"_FillValue": None}),
            "cloud": ("x", np.array([0, 1], "u1"), {}, {"dtype": cloud}),
        }
    )
    dataset.encoding["unlimited_dims"] = {"x"}
    mcomp.xarray.put(name, dataset)
    assert_saved_alike(mcomp.xarray.attach(name), dataset, tmp_path)
    assert_saved_alike(xr.open_dataset(name, engine="mcomp"), dataset, tmp_path)


@pytest.mark.filterwarnings("ignore:.*does not have a Zarr V3 specification")
def test_a_zarr_store_comes_back(name, tmp_path):
    dataset = xr.Dataset({"text": ("x", np.array(["a", "bc"], object)), "wave": ("x", [1j, 2])})
    dataset.to_zarr(tmp_path, consolidated=False)
    mcomp.xarray.put(name, xr.open_zarr(tmp_path, consolidated=False))
    assert_identical(mcomp.xarray.attach(name), dataset)


def test_the_chunks_of_all_variables_follow_the_largest(name):
    variables = {
        "bounds": (("t", "side"), np.ones((100, 2))),
        "sst": (("t", "x"), np.ones((100, 300))),
    }
    mcomp.xarray.put(name, xr.Dataset(variables), split=True)
    shards = tuple(len(shard.array) for shard in mcomp.attach(f"{name}/sst").shards)
    assert len(shards) > 1
    for found in mcomp.xarray.attach(name), xr.open_dataset(name, engine="mcomp", chunks={}):
        assert found.chunks["t"] == shards
        assert found.map_blocks(lambda part: part + 1).bounds.sum() == 400
    assert len(mcomp.xarray.attach(name, chunks="20kB").chunks["t"]) > len(shards)


def test_the_backend_selects_like_xarray(name):
    cube = np.arange(120).reshape(2, 3, 4, 5)
    dataset = xr.Dataset(
        {"a": (tuple("wxyz"), cube), "b": (tuple("wxyz"), cube.astype(str).astype(object))}
    )
    mcomp.xarray.put(name, dataset)
    found = xr.open_dataset(name, engine="mcomp", cache=False)
    chance = random.Random(1)
    parts = [
        -1,
        slice(None),
        slice(1, None, -1),
        slice(0),
        [1, -2, 1],
        [],
        xr.Variable("p", [1, 0]),
    ]
    for _ in range(150):
        index = {dim: chance.choice(parts) for dim in dataset.dims}
        order = chance.sample(list(dataset.dims), 4)
        assert_identical(
            found.transpose(*order).isel(index).load(), dataset.transpose(*order).isel(index)
        )
    with pytest.raises(IndexError):
        found.a.isel(w=2, x=[0, 1]).load()
    assert_identical(pickle.loads(pickle.dumps(found)), dataset)
    assert b"mcomp" not in pickle.dumps(found.compute())
    assert list(xr.open_dataset(name, engine="mcomp", drop_variables="a")) == ["b"]


@pytest.mark.filterwarnings("ignore:The specified chunks separate")
def test_two_opens_never_share_dask_keys(name):
    mcomp.xarray.put(name, xr.Dataset({"a": ("x", [1, 2])}))
    opens = [
        lambda: xr.open_dataset(name, engine="mcomp", chunks={}),
        lambda: xr.open_dataset(name, engine="mcomp", chunks=1),
        lambda: xr.open_dataset(name, engine="mcomp").chunk(),
        lambda: mcomp.xarray.attach(name),
    ]
    old = [call().persist() for call in opens]
    mcomp.attach(f"{name}/a")[...] = 5
    for call, before in zip(opens, old, strict=True):
        assert (call() - before).a.values.tolist() == [4, 3]


def test_datasets_need_no_dask(name):
    program = f"""
import sys
from importlib.machinery import PathFinder

# None in `sys.modules` would not do, because xarray takes any entry there for an imported Dask.
class WithoutDask(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name == "dask" else super().find_spec(name, path, target)

sys.meta_path[sys.meta_path.index(PathFinder)] = WithoutDask
import mcomp, xarray as xr
step = xr.Dataset({{"a": ("t", [1.5])}}, {{"t": [7]}})
mcomp.xarray.put({name!r}, step, maxshape={{"t": 2}})
mcomp.xarray.write({name!r}, step * 2, "auto")
mcomp.xarray.append({name!r}, step)
assert xr.open_dataset({name!r}, engine="mcomp").a.values.tolist() == [3, 1.5]
assert "dask" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
