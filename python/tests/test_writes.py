"""Every call that writes, with every kind of value, under Dask's distributed scheduler."""

import os
import pickle
import signal
from concurrent.futures import ThreadPoolExecutor

import dask
import dask.array as da
import h5py
import mcomp
import netCDF4
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import xarray as xr
import zarr
from distributed import Client
from mcomp._storage import _transfer
from mcomp.xarray import _update
from numpy.testing import assert_array_equal
from PIL import Image
from support import stop_pid, wait_until

pytestmark = pytest.mark.filterwarnings(
    "error::RuntimeWarning", "ignore::mcomp.errors.ReplicasWarning"
)

VALUES = np.array([1.0, 2, 3, 4])


class Exports:
    """A value of an unknown package, which has nothing but the methods of one protocol."""

    def __new__(cls, value, *methods):
        def forward(name):
            return lambda _, *arguments, **options: getattr(value, name)(*arguments, **options)

        return type("Unknown", (), {name: forward(name) for name in methods})()


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with (
        dask.config.set(temporary_directory=str(tmp_path_factory.mktemp("dask"))),
        Client(n_workers=1, threads_per_worker=2, dashboard_address=None) as client,
    ):
        yield client


@pytest.fixture
def name(name):
    yield name
    mcomp.remove(name, recursive=True, missing_ok=True)


def as_dataset(value):
    return xr.Dataset({"v": value if isinstance(value, xr.DataArray) else ("x", value)})


def in_batch(method, *arguments, **options):
    with mcomp.batch() as batch:
        getattr(batch, method)(*arguments, **options)


def with_signal(array, value):
    counter = mcomp.create(f"{array.name}/counter", 1, "i8", replace=True)
    array.write(..., value, signal=(counter, 0))


def under_lock(array, value):
    with mcomp.lock(array.name) as held:
        held.attach(array.name)[...] = value


def of_dataset(function, **options):
    return lambda array, value: function(array.name[:-2], as_dataset(value), **options)


# For each call: what the array holds before, and how to make it hold VALUES.
CALLS = {
    "assignment": ([0] * 4, lambda a, v: a.write(..., v)),
    "assignment to rows": ([0] * 4, lambda a, v: a.write([0, 1, 2, 3], v)),
    "assignment with a signal": ([0] * 4, with_signal),
    "assignment under a lock": ([0] * 4, under_lock),
    "add_at": ([0] * 4, lambda a, v: a.add_at(..., v)),
    "add_at with a key": ([0] * 4, lambda a, v: a.add_at([0, 1, 2, 3], v, once="key")),
    "min_at": ([9] * 4, lambda a, v: a.min_at(..., v)),
    "max_at": ([0] * 4, lambda a, v: a.max_at(..., v)),
    "append": ([], lambda a, v: a.append(v)),
    "append with a key": ([], lambda a, v: a.append(v, once="key")),
    "put": ([], lambda a, v: mcomp.put(a.name, v, dtype="f8", replace=True)),
    "batch.set": ([0] * 4, lambda a, v: in_batch("set", a, ..., v)),
    "batch.add_at": ([0] * 4, lambda a, v: in_batch("add_at", a, ..., v, once="key")),
    "xarray.put": ([], of_dataset(mcomp.xarray.put, replace=True)),
    "xarray.write": ([0] * 4, of_dataset(mcomp.xarray.write)),
    "xarray.append": ([], of_dataset(mcomp.xarray.append, once="key")),
}


def new_target(name, call):
    before = np.array(CALLS[call][0], float)
    mcomp.remove(name, recursive=True, missing_ok=True)
    if call.startswith("xarray"):
        mcomp.xarray.put(name, as_dataset(before), maxshape={"x": 4})
        return mcomp.attach(f"{name}/v")
    return mcomp.put(f"{name}/v", before, maxshape=4)


@pytest.fixture(scope="module")
def values(tmp_path_factory):
    folder = tmp_path_factory.mktemp("values")
    np.save(folder / "v.npy", VALUES)
    as_dataset(VALUES).to_netcdf(folder / "v.nc", engine="netcdf4")
    shared = mcomp.put("values", VALUES)
    with (
        h5py.File(folder / "v.h5", "w") as hdf5,
        netCDF4.Dataset(folder / "v.nc") as netcdf,
        xr.open_dataset(folder / "v.nc", engine="netcdf4", cache=False) as opened,
    ):
        yield {
            "ndarray": VALUES.astype(">f4"),
            "list": [1, 2.0, 3, np.float32(4)],
            "tuple": (1, 2, 3, 4),
            "range": range(1, 5),
            "masked array": np.ma.array(VALUES),
            "Series": pd.Series(VALUES),
            "memmap": np.load(folder / "v.npy", "r"),
            "Array": shared,
            "mapping": shared.mapped("r"),
            "snapshot": mcomp.snapshot(temporary=True)["values"],
            "h5py": hdf5.create_dataset("v", data=VALUES),
            "netCDF4": netcdf["v"],
            "zarr": zarr.array(VALUES, chunks=(2,)),
            "DataArray": xr.DataArray(VALUES, dims="x"),
            "DataArray in a file": opened["v"],
            "DataArray in Dask": xr.DataArray(VALUES, dims="x").chunk(3),
            "Dask": da.from_array(VALUES, 2),
            "pyarrow": pa.array(VALUES),
            "exports an Arrow array": Exports(pa.array(VALUES), "__arrow_c_array__"),
            "exports an Arrow stream": Exports(pa.chunked_array([VALUES]), "__arrow_c_stream__"),
            "exports DLPack": Exports(VALUES, "__dlpack__", "__dlpack_device__"),
        }
    mcomp.remove("values")


@pytest.mark.parametrize("is_large", [False, True], ids=["at once", "in pieces"])
@pytest.mark.parametrize("call", CALLS)
def test_every_call_takes_every_value(client, name, values, call, is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr(_transfer, "SLAB_BYTES", 16)
        monkeypatch.setattr(_update, "_MAX_LOADED", 0)
    for kind, value in values.items():
        if call.startswith("xarray") and kind.startswith(("exports", "tuple")):
            # xarray itself takes these for scalars.
            continue
        array = new_target(name, call)
        if call == "batch.add_at" and "Dask" in kind:
            with pytest.raises(TypeError, match="a batch can't add Dask"):
                CALLS[call][1](array, value)
            continue
        CALLS[call][1](array, value)
        assert_array_equal(mcomp.get(array.name), VALUES, kind)


def test_every_value_can_be_a_ragged_row(client, name, values):
    for kind, value in values.items():
        for dtype in None, "f8":
            table = mcomp.ragged.put(name, [value], dtype=dtype, replace=True)
            assert table[0].tolist() == VALUES.tolist(), kind
        table[0] = [0] * 4
        table[0] = value
        assert table[0].tolist() == VALUES.tolist(), kind
    matrix = xr.DataArray([VALUES, -VALUES], {"y": [5, 6], "x": VALUES})
    assert_array_equal(mcomp.ragged.put(name, matrix, replace=True)[:], matrix)
    assert_array_equal(mcomp.ragged.put(name, [matrix], replace=True)[0], matrix)


def test_a_null_in_a_wrapped_ragged_row_is_refused(client, name):
    masked = da.from_array(np.ma.masked_equal(VALUES, 2))
    encoded = pd.arrays.ArrowExtensionArray(pa.array([1.0, None]).dictionary_encode("encode"))
    frame = pd.DataFrame({"a": pd.array([1.0, None], "Float64"), "b": [1.0, 2.0]})
    for row in masked, pd.Series(encoded), frame, pa.table(frame):
        with pytest.raises(ValueError, match=r"row 0 .* null"):
            mcomp.ragged.put(name, [row])
    with pytest.raises(ValueError, match="row 1 is null"):
        mcomp.ragged.create(name, masked.astype(int), "f8")


def test_a_permuted_arrow_tensor_keeps_its_values(client, name):
    elements = np.arange(24.0)
    tensor_type = pa.fixed_shape_tensor(pa.float64(), [2, 3, 4], permutation=[2, 0, 1])
    [tensor] = tensor_type.wrap_array(pa.FixedSizeListArray.from_arrays(elements, 24))
    expected = elements.reshape(2, 3, 4).transpose(2, 0, 1)
    array = mcomp.create(name, expected.shape, "f8")
    array[...] = tensor
    assert_array_equal(array[...], expected)
    mcomp.remove(name)
    assert_array_equal(mcomp.ragged.put(name, [[tensor]])[0], [expected])


@pytest.mark.parametrize("mode", ["L", "RGB", "RGBA", "F"])
def test_an_image_of_pillow_has_the_values_that_numpy_gives_it(client, name, mode):
    image = Image.fromarray(np.arange(18, dtype="u1").reshape(2, 3, 3)).convert(mode)
    expected = np.asarray(image)
    array = mcomp.create(name, expected.shape, expected.dtype)
    array[...] = image
    assert_array_equal(array[...], expected)
    mcomp.remove(name)
    assert_array_equal(mcomp.ragged.put(name, [image])[0], expected, strict=True)


def failing_values(folder, fault):
    """The first chunk suffers a fault while the second one runs, which then waits for a file."""
    caller = os.getpid()

    def compute(chunk):
        if chunk[0] == VALUES[0]:
            wait_until((folder / "running").exists)
            if fault is OSError:
                raise OSError("a damaged file")
            os.kill(caller, signal.SIGINT)
        (folder / "running").touch()
        wait_until((folder / "go").exists)
        return chunk

    return da.from_array(VALUES, 2).map_blocks(compute, meta=VALUES[:0])


@pytest.mark.parametrize("fault", [OSError, KeyboardInterrupt])
@pytest.mark.parametrize("call", [call for call in CALLS if call != "batch.add_at"])
def test_a_failed_call_stays_failed(client, name, call, fault, tmp_path, monkeypatch):
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 16)
    monkeypatch.setattr(_update, "_MAX_LOADED", 0)
    before, write = CALLS[call]
    array = new_target(name, call)
    try:
        with pytest.raises(fault):
            write(array, failing_values(tmp_path, fault))
    finally:
        (tmp_path / "go").touch()
    wait_until(
        lambda: not any(client.run(lambda dask_worker: len(dask_worker.active_keys)).values())
    )
    assert mcomp.get(array.name).tolist() == before
    write(array, da.from_array(VALUES, 2))
    assert_array_equal(mcomp.get(array.name), VALUES)


@pytest.mark.parametrize("replicas", [1, 3])
def test_late_chunks_and_concurrent_calls_on_threads(replicas, tmp_path):
    with mcomp.scratch(3, "4MiB", replicas=replicas), dask.config.set(scheduler="threads"):
        for call in "assignment", "add_at with a key":
            array = new_target("late", call)
            folder = tmp_path / call
            folder.mkdir()
            with ThreadPoolExecutor(2) as pool, dask.config.set(pool=pool):
                with pytest.raises(OSError, match="damaged"):
                    CALLS[call][1](array, failing_values(folder, OSError))
                (folder / "go").touch()
            assert not array[:].any()

        # All calls have their own fencing tokens, and meet in one block.
        rows = mcomp.create("rows", (33, 4))

        def work(row):
            rows[row] = da.from_array(VALUES, 2)
            rows.add_at(-1, da.from_array(VALUES, 2), once=row)

        with ThreadPoolExecutor(32) as pool:
            list(pool.map(work, range(32)))
        assert_array_equal(rows[...], [*[VALUES] * 32, 32 * VALUES])


def test_the_error_says_if_late_chunks_cannot_be_shut_out():
    with mcomp.scratch(1, "1MiB") as cluster, mcomp.connect(cluster.config, timeout=1) as hasty:
        mcomp.create("array", 4)
        server = mcomp.status()[0]["pid"]

        def stop_the_server(_chunk):
            stop_pid(server)
            raise OSError("a damaged file")

        values = da.ones(4, chunks=2).map_blocks(stop_the_server, meta=VALUES[:0])
        try:
            with (
                dask.config.set(scheduler="sync"),
                pytest.raises(OSError, match="still be written"),
            ):
                hasty.attach("array")[:] = values
        finally:
            os.kill(server, signal.SIGCONT)


def test_a_call_goes_on_after_its_session_has_ended(name):
    with mcomp.connect() as cluster, dask.config.set(scheduler="sync"):
        array = cluster.create(name, 4)
        faults = [cluster.close]

        def lose_the_session(chunk):
            while faults:
                faults.pop()()
                # This returns only when all servers have caught up with the log.
                mcomp.create(f"{name}/later", 3 * 4096, split=True)
            return chunk

        array[:] = da.from_array(VALUES, 2).map_blocks(lose_the_session, meta=VALUES[:0])
        assert_array_equal(array[:], VALUES)


@pytest.mark.parametrize(
    ("arrow", "expected"),
    [
        (pa.chunked_array([[1], [None]]), [1, np.nan]),
        (pa.chunked_array([pa.DictionaryArray.from_arrays([0, 1], [1, None])]), [1, np.nan]),
        (pa.chunked_array([pa.RunEndEncodedArray.from_arrays([1, 2], [1, None])]), [1, np.nan]),
        (pa.table({"a": [1, None], "b": [True, False]}), [[1, 1], [np.nan, 0]]),
        (
            pa.chunked_array([[[1, None], None]], pa.list_(pa.int8(), 2)),
            [[1, np.nan], [np.nan] * 2],
        ),
    ],
)
def test_the_nulls_of_any_arrow_exporter_are_missing_values(name, arrow, expected):
    value = Exports(arrow, "__arrow_c_stream__")
    array = mcomp.put(name, value, dtype="f4")
    assert_array_equal(array[...], expected)
    with pytest.raises(ValueError, match="masked elements"):
        array.add_at(..., value)
    with pytest.raises(ValueError, match="has no NaN"):
        mcomp.put(name, value, dtype="i8", replace=True)


@pytest.mark.parametrize("option", [{"dtype": "f8"}, {"dims": ("y", "x")}, {"maxshape": (3, 2)}])
def test_an_option_makes_put_return_a_writable_array(name, option):
    frame = pd.DataFrame({"a": [1, 2], "b": [0.5, None]})
    rows = frame.to_numpy().tolist()
    for value in frame, pa.table(frame), rows, tuple(rows), np.ma.masked_invalid(rows):
        array = mcomp.put(name, value, replace=True, **option)
        assert_array_equal(array[...], rows)
        array[0] = 0


def test_put_keeps_other_values_as_they_are(name):
    frame = pd.DataFrame({"a": [1, 2]})
    for value in frame, pa.table(frame), (1, 2), [1, "a"]:
        mcomp.put(name, value, replace=True)
        assert type(mcomp.get(name)) is type(value)
    exporter = Exports(VALUES, "__dlpack__", "__dlpack_device__")
    assert_array_equal(mcomp.put(name, exporter, replace=True)[...], VALUES)


@pytest.mark.parametrize("allow_pickle", [False, True])
def test_split_only_says_where_a_value_lies(name, tmp_path, allow_pickle):
    def outcome(value, **placement):
        try:
            stored = mcomp.put(name, value, replace=True, allow_pickle=allow_pickle, **placement)
        except TypeError as error:
            return "refused", str(error)
        loaded = mcomp.get(name, allow_pickle=allow_pickle)
        # A pickle covers the type, labels, dtype and elements of any kind of value.
        return type(stored), pickle.dumps(loaded)

    frame = pd.DataFrame({"a": [1, 2], "b": [0.5, None]}, index=["x", "y"])
    with h5py.File(tmp_path / "file.h5", "w") as file:
        arrays = [
            VALUES, [1, 2], [[1, 0.5], [2, 3]], da.from_array(VALUES, 2), zarr.array(VALUES),
            xr.DataArray(VALUES, dims="x"), file.create_dataset("values", data=VALUES),
            mcomp.put(f"{name}/source", VALUES),
        ]  # fmt: skip
        objects = [
            None, 7, 0.5, np.float32(1), "file.nc", b"bytes", [], (1, 2), ["a", "long text"],
            [b"a", b"b\0"], [1, "a"], [2**64], [VALUES, VALUES], [[1], [1, 2]], {"a": VALUES},
            frame, frame.assign(b="text"), frame["a"], pa.table(frame),
        ]  # fmt: skip
        pickles = [
            range(3), {1}, tmp_path, np.ma.masked_less(VALUES, 2), np.array([1, None]),
            pa.array([1, None]), frame.index, Image.new("L", (2, 2)),
        ]  # fmt: skip
        for values, kind in [
            (arrays, mcomp.Array),
            (objects, type(None)),
            (pickles, type(None) if allow_pickle else "refused"),
        ]:
            for value in values:
                expected = outcome(value)
                assert expected[0] == kind, value
                assert outcome(value, split=True) == expected, value
                assert outcome(value, split=[2, 0]) == expected, value
    with pytest.raises(ValueError, match="no rows to split: put it on one server"):
        mcomp.put(name, np.array(7), replace=True, split=True)


def test_arrow_tensors_keep_their_shape_and_columns_fill_fields(name):
    tensors = np.arange(48.0).reshape(2, 2, 3, 4).transpose(0, 2, 1, 3)
    column = pa.FixedShapeTensorArray.from_numpy_ndarray(tensors)
    assert_array_equal(mcomp.put(name, column, dtype="f8")[...], tensors)
    records = mcomp.put(name, pa.table({"f1": [0.5], "f0": [1]}), dtype="i4,f8", replace=True)
    assert records[:].tolist() == [(1, 0.5)]
    with pytest.raises(TypeError, match="not the fields"):
        records[:] = pd.DataFrame({"a": [1]})


def test_put_matches_the_names_of_the_arrays_in_a_list(name):
    tile = xr.DataArray([[1, 2], [3, 4]], dims=("y", "x"))
    assert_array_equal(mcomp.put(name, [tile, tile.T], dims=("t", "y", "x"))[...], [tile, tile])


def test_a_batch_needs_its_with_block(name):
    array = mcomp.create(name, 1)
    batch = mcomp.batch()
    for queue in (
        lambda: batch.set(array, 0, 7),
        lambda: batch.get(array, 0),
        lambda: batch.raw.write(name, b"a"),
    ):
        with pytest.raises(ValueError, match="would never be sent"):
            queue()
