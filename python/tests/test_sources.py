"""Arrays of h5py, zarr, netCDF4, Dask and xarray as the value of `put` and of an assignment."""

import contextlib
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import dask.array
import h5py
import mcomp
import netCDF4
import numpy as np
import pytest
import xarray as xr
import zarr
from distributed import Client
from mcomp._storage import _transfer
from support import TIMEOUT, command, has_version, run, wait_until

CUBE = np.arange(7 * 5 * 6, dtype="f4").reshape(7, 5, 6)
CHUNKS = (3, 2, 4)
DIMS = ("t", "y", "x")


@pytest.fixture
def hdf5(tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        yield file


@pytest.fixture
def netcdf(tmp_path):
    with netCDF4.Dataset(tmp_path / "a.nc", "w") as file:
        for dim, length in zip(DIMS, CUBE.shape, strict=True):
            file.createDimension(dim, length)
        yield file


@pytest.fixture
def sources(hdf5, netcdf, tmp_path, monkeypatch):
    """CUBE in every supported form, with slabs so small that each source has several."""
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 200)
    netcdf.createVariable("chunked", "f4", DIMS, chunksizes=CHUNKS, zlib=True)[:] = CUBE
    netcdf.createVariable("packed", "i2", DIMS).scale_factor = np.float32(0.5)
    netcdf["packed"][:] = CUBE
    labelled = xr.DataArray(CUBE, dims=DIMS)
    labelled.to_dataset(name="a").to_netcdf(tmp_path / "b.nc", encoding={"a": {"zlib": True}})
    with xr.open_dataarray(tmp_path / "b.nc") as lazy:
        yield [
            hdf5.create_dataset("contiguous", data=CUBE),
            hdf5.create_dataset("chunked", data=CUBE, chunks=CHUNKS, compression="gzip"),
            hdf5.create_dataset("one chunk", data=CUBE, chunks=CUBE.shape),
            zarr.array(CUBE, store=str(tmp_path / "a.zarr"), chunks=CHUNKS),
            netcdf["chunked"],
            netcdf["packed"],
            dask.array.from_array(CUBE, CHUNKS),
            labelled,
            labelled.chunk(2),
            lazy,
        ]


def assert_equal(array, expected):
    np.testing.assert_array_equal(array[...], expected, strict=True)


def assert_no_draft():
    def drafts():
        listed = json.loads(command("ls", "--json"))["allocations"]
        return [each for each in listed if "draft" in each["labels"]]

    wait_until(lambda: not drafts())


@pytest.mark.parametrize("options", [{}, {"split": True}, {"align_rows": True}])
def test_put_copies_the_elements(name, sources, options):
    for source in sources:
        assert_equal(mcomp.put(name, source, replace=True, **options), CUBE)


@pytest.mark.parametrize("order", "CF")
def test_put_converts_the_dtype_and_the_order(name, sources, order):
    for source in *sources, CUBE, np.asfortranarray(CUBE), CUBE.tolist():
        array = mcomp.put(name, source, dtype=">i2", order=order, replace=True)
        assert_equal(array, CUBE.astype(">i2"))
        assert array.order == order


def test_put_keeps_the_byte_order(name, hdf5, netcdf):
    big = CUBE.astype(">f4")
    netcdf.createVariable("a", ">f4", DIMS, endian="big")[:] = big
    files = hdf5.create_dataset("a", data=big), netcdf["a"], zarr.array(big)
    for source in big, big[::-1][::-1], *files, dask.array.from_array(big, 2), xr.DataArray(big):
        assert_equal(mcomp.put(name, source, replace=True), CUBE.astype(source.dtype))
    native = mcomp.put(name, mcomp.put(name, big, replace=True), dtype="f4", replace=True)
    native.add_at(..., 1)
    assert_equal(native, CUBE + 1)


def test_put_casts_like_astype_or_raises(name, netcdf):
    assert_equal(mcomp.put(name, np.array(-5, "i1"), dtype="U"), np.array(-5, "i1").astype("U"))
    with pytest.raises(OverflowError) if has_version(np, 2) else pytest.deprecated_call():
        mcomp.put(name, [300], dtype="u1", replace=True)
    with pytest.raises(TypeError, match="specify a unit"):
        mcomp.put(name, np.array(["2020-01-01"]), dtype="M8", replace=True)
    missing = mcomp.put(name, netcdf.createVariable("a", "i4", ("y",)), dtype="f4", replace=True)
    assert np.isnan(missing[...]).all()
    filled = mcomp.create(name, 3, fill_value=2.5, replace=True)
    assert mcomp.put(name, filled, dtype="i1", replace=True).fill_value == 2
    for value, options in [
        (CUBE, {"dtype": "(6,)f4"}),
        (CUBE, {"dtype": object}),
        (CUBE, {"order": "K"}),
        (CUBE, {"order": "F", "align_rows": True}),
        (np.array(["1", "x"]), {"dtype": "f4"}),
        ({"a": CUBE}, {"dtype": "f4"}),
        ({"a": CUBE}, {"order": "C"}),
    ]:
        with pytest.raises((TypeError, ValueError)):
            mcomp.put(name, value, replace=True, **options)
    assert mcomp.attach(name).dtype == "i1"
    assert_no_draft()


@pytest.mark.filterwarnings("error")
def test_put_warns_unless_the_order_f_was_chosen(name):
    columns = np.ones((3, 2), order="F")
    with pytest.warns(mcomp.errors.OrderWarning, match="order='C'") as caught:
        assert mcomp.put(name, columns).order == "F"
    assert caught[0].filename == __file__
    chosen = mcomp.put(name, columns, order="F", replace=True)
    assert mcomp.put(name, chosen, replace=True).order == "F"
    assert mcomp.put(name, columns, align_rows=True, replace=True).order == "C"


@pytest.mark.parametrize("order", "CF")
@pytest.mark.parametrize(
    "index", [np.s_[1, :7], np.s_[:, 13::-2, ::-1], np.s_[0, [3, 1, 4, 1, 5, 9, 2]]]
)
def test_assignment_is_as_in_numpy(name, sources, order, index):
    expected = np.zeros((2, 14, 5, 6))
    expected[index] = CUBE
    for source in sources:
        array = mcomp.create(name, expected.shape, order=order, replace=True)
        array[index] = source
        assert_equal(array, expected)
        with pytest.raises(ValueError, match="broadcast"):
            array[0, :6] = source
        with pytest.raises(ValueError, match="mode='r'"):
            mcomp.attach(name, mode="r")[index] = source


def test_each_compressed_chunk_is_read_once(name, sources, monkeypatch):
    reads = []
    read = h5py.Dataset.__getitem__
    monkeypatch.setattr(
        h5py.Dataset, "__getitem__", lambda self, box: reads.append(box) or read(self, box)
    )
    mcomp.put(name, sources[1])
    assert len(reads) > 1
    for box in reads:
        assert all(part.start % length == 0 for part, length in zip(box, CHUNKS, strict=True))


def test_a_data_array_brings_its_labels(name):
    source = xr.DataArray(np.ones((2, 2), order="F"), dims=("y", "x"), attrs={"units": "K"})
    with pytest.warns(mcomp.errors.OrderWarning):
        array = mcomp.put(name, source)
    assert (array.dims, array.attrs, array.order) == (("y", "x"), {"units": "K"}, "F")
    array = mcomp.put(name, source, order="C", dims=("a", "b"), attrs={}, replace=True)
    assert (array.dims, array.attrs) == (("a", "b"), {})


def test_a_repeated_dimension_is_not_taken_for_a_transposition(name):
    array = mcomp.create(name, (2, 2), "i8", dims=("band", "band"))
    array[1] = xr.DataArray([1, 2], dims="band")
    assert array[...].tolist() == [[0, 0], [1, 2]]


def test_unusual_hdf5_data_sets(name, hdf5):
    hdf5["scalar"] = 1.5
    hdf5["empty"] = np.zeros((0, 3))
    hdf5["strings"] = np.array([b"ab", b"c"])
    hdf5["records"] = np.array([(1, b"a")], ">i2,S2")
    hdf5.create_dataset("vectors", (4,), "(3,)i2", chunks=(2,))[1] = [1, 2, 3]
    hdf5.create_dataset("enum", data=[1, 0], dtype=h5py.enum_dtype({"no": 0, "yes": 1}))
    for source in hdf5.values():
        assert_equal(mcomp.put(name, source, replace=True), source[...])
    assert_equal(mcomp.put(name, hdf5["strings"][...], replace=True), hdf5["strings"][...])

    hdf5["variable length"] = ["a", "bc"]
    hdf5["null"] = h5py.Empty("f4")
    for key in "variable length", "null":
        with pytest.raises(TypeError, match="Python objects|no shape"):
            mcomp.put(name, hdf5[key], replace=True, allow_pickle=True)


def test_the_advice_for_text_cuts_no_string(name, hdf5, netcdf, tmp_path):
    words = np.array(["Oslo", "Tromsø", "", "x" * 99, "end"], object)
    netcdf.createVariable("words", str, "y")[:] = words
    in_zarr = tmp_path / "a.zarr"
    xr.Dataset({"words": ("y", words)}).to_zarr(in_zarr, consolidated=False)
    for value in [
        hdf5.create_dataset("words", data=words, dtype=h5py.string_dtype()),
        hdf5.create_dataset("matrix", data=words[None], dtype=h5py.string_dtype()),
        hdf5["words"].asstr(),
        netcdf["words"],
        zarr.open_array(in_zarr / "words"),
        dask.array.from_array(words, 2),
    ]:
        with pytest.raises(TypeError, match="Python objects") as raised:
            mcomp.put(name, value)
        assert eval(str(raised.value).partition(" with ")[2])[:] == words.tolist()
        mcomp.remove(name)
        with pytest.raises(TypeError, match="cut strings off"):
            mcomp.put(name, value, dtype=str)

    value = xr.DataArray(words, dims="y")
    with pytest.raises(TypeError, match="Python objects") as raised:
        mcomp.put(name, value)
    eval(str(raised.value).partition(" with ")[2])
    assert mcomp.xarray.attach(name)["values"].values.tolist() == words.tolist()
    mcomp.remove(name, recursive=True)

    hdf5["records"] = np.array([(1, "Tromsø")], [("id", "i8"), ("site", h5py.string_dtype())])
    value = hdf5["records"]
    with pytest.raises(TypeError, match="Python objects") as raised:
        mcomp.put(name, value)
    table = eval(
        str(raised.value).partition(" with ")[2], {"name": name, "value": value, **globals()}
    )
    assert table[:] == [{"id": 1, "site": "Tromsø".encode()}]


def test_views_of_hdf5_data_sets(name, hdf5):
    hdf5["records"] = np.array([(1, [2, 3]), (4, [5, 6])], "i2,(2,)f4")
    hdf5["numbers"] = CUBE
    hdf5["text"] = ["a", "bc"]
    for view in [
        hdf5["records"].fields("f1"),
        hdf5["records"].fields(["f0"]),
        hdf5["numbers"].astype("i2"),
        hdf5["text"].astype("S2"),
    ]:
        assert_equal(mcomp.put(name, view, replace=True), view[...])
    array = mcomp.create(name, 2, "U2", replace=True)
    array[...] = hdf5["text"].asstr()
    assert array[...].tolist() == ["a", "bc"]


def test_missing_floats_become_nan(name, netcdf):
    variable = netcdf.createVariable("sst", "f4", ("y",), fill_value=1e20)
    variable[:2] = 1
    expected = np.array([1, 1, np.nan, np.nan, np.nan], "f4")
    for source in variable, dask.array.from_array(variable[:], 2):
        assert_equal(mcomp.put(name, source, replace=True), expected)
    for source in variable, variable[:]:
        array = mcomp.create(name, (3, 5), "f4", replace=True)
        array[0] = source
        array[[1]] = source
        with pytest.raises(ValueError, match="masked elements"):
            array.add_at(2, source)
        array[2:] = source
        assert_equal(array, np.stack([expected] * 3))
    scalar = netcdf.createVariable("scalar", "f4")
    assert_equal(mcomp.put(name, scalar, replace=True), np.float32("nan"))
    packed = netcdf.createVariable("packed", "i2")
    packed.scale_factor = np.float32(0.5)
    assert_equal(mcomp.put(name, packed, replace=True), np.float32("nan"))


def test_missing_times_become_nat(name):
    array = mcomp.create(name, 2, "M8[s]")
    array[...] = np.ma.array(np.array(["2000", "2001"], "M8[D]"), mask=[False, True])
    assert_equal(array, np.array(["2000", "NaT"], "M8[s]"))


@pytest.mark.parametrize("dims", [("y", "x"), ("x",)])
@pytest.mark.parametrize("is_compressed", [False, True])
def test_netcdf_characters(name, netcdf, dims, is_compressed):
    variable = netcdf.createVariable("station", "S1", dims, zlib=is_compressed)
    characters = np.broadcast_to(np.frombuffer("Köln\0".encode(), "S1"), variable.shape)
    variable[:] = characters
    assert_equal(mcomp.put(name, variable), characters)
    variable._Encoding = "utf-8"
    assert_equal(
        mcomp.put(name, variable, replace=True), np.full(variable.shape[:-1], "Köln", "U6")
    )
    unwritten = netcdf.createVariable("crs", "c")
    assert_equal(mcomp.put(name, unwritten, replace=True), np.array(b"", "S1"))


@pytest.mark.parametrize("dims", [("y",), ()])
def test_missing_integers_raise_unless_the_target_has_nan(name, netcdf, dims):
    variable = netcdf.createVariable("count", "i4", dims)
    old = mcomp.create(name, 5, "i4")
    with pytest.raises(ValueError, match="has no NaN"):
        mcomp.put(name, variable, replace=True)
    with pytest.raises(ValueError, match="has no NaN"):
        old[...] = variable
    assert not old[...].any()
    assert_no_draft()
    floats = mcomp.create(name, 5, replace=True)
    floats[...] = variable
    assert np.isnan(floats[...]).all()


def test_dask_computes_a_shared_task_once(name):
    calls = []

    def produce():
        calls.append(1)
        return CUBE

    source = dask.array.from_delayed(dask.delayed(produce)(), CUBE.shape, CUBE.dtype).rechunk(2)
    assert_equal(mcomp.put(name, source), CUBE)
    assert calls == [1]
    with pytest.raises(ValueError, match="compute_chunk_sizes"):
        mcomp.put(name, source[source > 1], replace=True)


def test_a_dask_source_can_read_its_own_target(name):
    square = np.arange(36.0).reshape(6, 6)
    array = mcomp.put(name, square)
    memory = np.asarray(array.mapped())
    lock = threading.Lock()

    def from_function(read):
        rows = [dask.array.from_delayed(dask.delayed(read)(i), (6,), float) for i in range(6)]
        return dask.array.stack(rows)

    for source in [
        array.to_dask(2).T,
        dask.array.from_array(mcomp.attach(name), 2).T,
        array.to_xarray(2).T,
        from_function(lambda i: array[:, i]),
        from_function(lambda i: memory[:, i].copy()),
        from_function(lambda i: lock and array[:, i]),
    ]:
        array[...] = square
        with dask.config.set(scheduler="synchronous"):
            array[...] = source
        assert_equal(array, square.T)
    assert_no_draft()


def test_another_dask_source_needs_no_room_for_a_copy(hdf5):
    with mcomp.scratch(1, "1MiB"):
        array = mcomp.create("large", (7, 100_000), "u1")
        small = mcomp.put("small", np.ones(100_000, "u1"))
        source = dask.array.from_array(hdf5.create_dataset("a", array.shape, "u1", fillvalue=2))
        array[...] = source + small.to_dask()
        assert (array[...] == 3).all()


def test_sources_can_be_appended(name, sources):
    array = mcomp.create(name, (0, 5, 6), "f4", maxshape=(100, 5, 6))
    for source in sources:
        assert_equal(array[array.append(source)], CUBE)


def test_dask_workers_supply_a_put_and_an_append(name, tmp_path):
    source = dask.array.ma.masked_equal(dask.array.from_array(CUBE, (4, 5, 6)), 3)
    expected = np.where(CUBE == 3, np.float32("nan"), CUBE)
    # Unlike threads of our own, these workers unpickle their tasks.
    with Client(
        processes=False,
        dashboard_address=None,
        local_directory=tmp_path,
        host="127.0.0.1",
        protocol="tcp",
    ):
        assert_equal(mcomp.put(name, source), expected)
        array = mcomp.create(name, (0, 5, 6), "f4", maxshape=(14, 5, 6), replace=True)
        array.append(source)
        array[...] = array.to_dask(4)[::-1]
    assert_equal(array, expected[::-1])


def test_a_dask_source_is_computed_before_it_blocks_other_appenders(name):
    array = mcomp.create(name, 0, maxshape=2)
    with ThreadPoolExecutor(1) as pool:

        def after_another_append():
            pool.submit(array.append, 1).result(TIMEOUT)
            return np.array([2.0])

        array.append(dask.array.from_delayed(dask.delayed(after_another_append)(), (1,), float))
    assert array[...].tolist() == [1, 2]
    assert_no_draft()


def test_a_dask_assignment_that_fails_halfway_has_an_unknown_outcome(name):
    array = mcomp.create(name, 2)
    calls = []

    def fail_second(chunk):
        calls.append(1)
        return mcomp.get(f"{name}/missing") if len(calls) == 2 else chunk

    source = dask.array.ones(2, chunks=1).map_blocks(fail_second, meta=np.empty(0))
    with dask.config.set(scheduler="synchronous"), pytest.raises(mcomp.Error) as raised:
        array[...] = source
    assert (raised.value.outcome, array[...].sum()) == ("unknown", 1)


def test_missing_values_in_a_list_of_rows(name, netcdf):
    variable = netcdf.createVariable("sst", "f4", ("y",), fill_value=1e20)
    variable[:2] = 1
    array = mcomp.create(name, (0, 1, 5), "f4", maxshape=(3, 1, 5))
    array.append([[variable[:]], [variable[:]]])
    array[1] = [variable]
    array.append([variable[:]])
    assert_equal(array, np.tile(np.array([1, 1, np.nan, np.nan, np.nan], "f4"), (3, 1, 1)))
    with pytest.raises(ValueError, match="has no NaN"):
        mcomp.create(name, (1, 5), "i4", replace=True)[...] = [variable[:]]


@pytest.mark.parametrize("change", [lambda chunk: chunk / 2, lambda chunk: chunk[:1]])
def test_dask_chunks_must_match_their_declaration(name, change):
    source = dask.array.arange(4, chunks=2).map_blocks(change, dtype=int)
    with pytest.raises(ValueError, match="declares"):
        mcomp.put(name, source)


def test_nothing_is_pickled_by_reference(name, sources, hdf5, netcdf, tmp_path):
    lazy = [each for each in sources if not getattr(each, "_in_memory", False)]
    containers = [hdf5, netcdf, zarr.open_group(tmp_path / "group"), sources[-1].to_dataset()]
    for value in [*containers, *([each] for each in lazy), *({1j: each} for each in lazy)]:
        with pytest.raises(TypeError, match="only refers to its data"):
            mcomp.put(name, value, allow_pickle=True)
    loaded = xr.Dataset({"a": (DIMS, CUBE)})
    with pytest.raises(TypeError, match=r"use mcomp\.xarray\.put"):
        mcomp.put(name, loaded)
    mcomp.put(name, loaded, allow_pickle=True)
    xr.testing.assert_identical(mcomp.get(name, allow_pickle=True), loaded)


def test_threads_copy_at_the_same_time(name, hdf5):
    sources = [hdf5.create_dataset("a", data=CUBE), dask.array.from_array(CUBE, CHUNKS)]
    shared = mcomp.create(name, (16, *CUBE.shape), "f4")

    def copy(number):
        with contextlib.ExitStack() as cleanup:
            own = mcomp.put(f"{name}/{number}", sources[number % 2])
            cleanup.callback(mcomp.remove, own.name)
            assert_equal(own, CUBE)
        shared[number] = sources[number % 2]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(copy, range(16)))
    assert (shared[...] == CUBE).all()


MEASURE = """
import re, sys, h5py, mcomp

def peak():
    return int(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]) << 10

with h5py.File(sys.argv[1]) as file:
    mcomp.create("warm", 1)
    before = peak()
    for source in file.values():
        array = mcomp.put("large", source)
        assert array[-1, -1] == source[-1, -1] == 2
        mcomp.remove("large")
    print(peak() - before)
"""


def test_put_needs_little_memory(tmp_path):
    # Each data set has 128 MiB, but we write almost nothing, so the file is sparse.
    layouts = [
        ((4096, 4096), {}),
        ((2, 1 << 23), {}),
        ((1 << 16, 256), {"chunks": (1 << 16, 1), "compression": "gzip"}),
        ((4096, 4096), {"chunks": (4096, 4096)}),
        ((4096, 4096), {"chunks": (16, 16)}),
    ]
    with h5py.File(tmp_path / "large.h5", "w") as file:
        for number, (shape, options) in enumerate(layouts):
            file.create_dataset(str(number), shape, "f8", **options)[-1, -1] = 2
    with mcomp.scratch(1, "130MiB"):
        assert int(run(sys.executable, "-c", MEASURE, tmp_path / "large.h5")) < 64 << 20


def test_put_keeps_the_dimension_names_of_a_file(name, hdf5, netcdf):
    labelled = hdf5.create_dataset("labelled", data=CUBE)
    for dim, label in zip(labelled.dims, DIMS, strict=True):
        assert mcomp.put(name, labelled, replace=True).dims is None
        dim.label = label
    from_xarray = zarr.array(CUBE)
    from_xarray.attrs["_ARRAY_DIMENSIONS"] = DIMS
    sources = [labelled, netcdf.createVariable("a", "f4", DIMS), from_xarray]
    if has_version(zarr, 3):
        sources.append(zarr.array(CUBE, dimension_names=DIMS))
        sources.append(zarr.array(CUBE, zarr_format=2, attributes={"_ARRAY_DIMENSIONS": DIMS}))
    for source in sources:
        assert mcomp.put(name, source, replace=True).dims == DIMS


def test_a_path_is_not_mistaken_for_its_file(name, tmp_path):
    with pytest.raises(ValueError, match="does not open files"):
        mcomp.put(name, "file.nc", dims=DIMS)
    with pytest.raises(ValueError, match="does not open files"):
        mcomp.put(name, tmp_path, dims=DIMS)


@pytest.mark.parametrize(("chunk", "declared"), [([300], "i1"), (["abcdef"], "U3"), ([0.5], "i8")])
def test_no_way_to_store_a_dask_array_truncates_its_chunks(name, chunk, declared):
    lazy = dask.array.from_delayed(dask.delayed(np.array)(chunk), (1,), declared)
    array = mcomp.create(name, 1, np.array(chunk).dtype, maxshape=2)
    for store in (
        lambda: array.write(..., lazy),
        lambda: array.write([0], lazy),
        lambda: array.append(lazy),
    ):
        with pytest.raises(ValueError, match="declares"):
            store()


def test_dask_chunks_of_another_dtype_are_accepted_if_they_fit(name):
    for chunks, declared in [
        ([np.array([10**9, "NaT"], "M8[ns]")], "M8[s]"),
        ([np.ones(2, [("x", "f8")])], [("x", "f4")]),
        ([np.array([b"ab"]), np.array(["abc"], "U9")], "U3"),
        ([np.array([]), np.array([5])], "i1"),
    ]:
        parts = [dask.array.from_delayed(dask.delayed(it), it.shape, declared) for it in chunks]
        stored = mcomp.put(name, dask.array.concatenate(parts), replace=True)
        assert stored[...].tobytes() == b"".join(it.astype(declared).tobytes() for it in chunks)
