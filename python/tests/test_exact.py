"""A value is kept or refused: it is never truncated, wrapped, or stripped of what it knows."""

import collections
import datetime as dt
import enum
import functools
import itertools
import math
from decimal import Decimal

import astropy.nddata
import astropy.table
import astropy.units
import dask.array
import h5py
import mcomp
import ml_dtypes
import netCDF4
import numpy as np
import pandas as pd
import pint
import pyarrow as pa
import pytest
import xarray as xr
from astropy.utils.masked import Masked
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from mcomp._casts import _lossless
from mcomp._storage import _transfer
from mcomp._write import _dimensions, _sources
from numpy.testing import assert_array_equal
from support import memory_below

pytestmark = pytest.mark.filterwarnings("error")

REFUSALS = TypeError, ValueError, OverflowError
POINT = np.dtype([("id", "u1"), ("at", "f4", 2)])

KEPT = [
    ([2.0, True, np.int8(3), np.array(4), Decimal(5), 6 + 0j], "i2", [2, 1, 3, 4, 5, 6]),
    ([2**63 + 1, 0.0, 1], "u8", [2**63 + 1, 0, 1]),
    ([2**70, 0.1, np.nan, -np.inf], ">f4", [2.0**70, 0.1, np.nan, -np.inf]),
    ([range(2), np.ones(2), (2, 3)], "u1", [[0, 1], [1, 1], [2, 3]]),
    (memoryview(b"ab"), "i4", [97, 98]),
    ([[], []], "M8[s]", [[], []]),
    (np.empty((0, 2), "U1"), "f4", np.empty((0, 2))),
    ([0.1, 256, np.inf], ml_dtypes.bfloat16, [0.1, 256, np.inf]),
    (np.array([3], ml_dtypes.bfloat16), "i1", [3]),
    (np.array(["a\0b", b"c"], object), ">U3", ["a\0b", "c"]),
    (np.array(["ab"], "U9"), "S2", [b"ab"]),
    ([b"a\0"], "V2", [b"a\0"]),
    (["2024-01-01 00:00", "NaT", dt.date(1970, 1, 1)], ">M8[D]", ["2024", "NaT", "1970"]),
    ([np.datetime64("3000"), np.datetime64(0, "ns")], "M8[s]", ["3000", "1970"]),
    ([pd.Timestamp(1), pd.NaT, np.datetime64("NaT", "s")], "M8[ns]", [1, "NaT", "NaT"]),
    ([dt.timedelta(hours=1), pd.NaT, "NaT"], "m8[m]", [60, "NaT", "NaT"]),
    ([(1, [2, 3]), (4.0, (5, 6))], POINT, [(1, [2, 3]), (4, [5, 6])]),
    (np.array([(1, 2)], [("b", "i8"), ("a", "f8")]), [("a", "u1"), ("b", "u1")], [(2, 1)]),
]  # fmt: skip

REFUSED = [
    (0.5, "i8"), (np.nan, "i8"), (70000, "i2"), (-1, "u8"), (2**64, "u8"), (2.0**63, "i8"),
    (2**53 + 1, "f8"), ([2**53 + 1, 0.5], "f8"), (2**70 + 1, "f8"), (10**400, "f8"), (2, "?"),
    (1e39, "f4"), (1e39j, "c8"), (1j, "f8"), (257, ml_dtypes.bfloat16), (1e39, ml_dtypes.bfloat16),
    (100.0, ml_dtypes.float4_e2m1fn), (Decimal("0.5"), "i4"), (None, "i8"),
    ("1", "i4"), ([1, "a"], "U9"), ("abc", "U2"), ("a\0", "U2"), ("é", "S9"), (b"a", "V2"),
    (1, "M8[s]"), (1, "m8[s]"), (np.timedelta64(1, "s"), "i8"), (np.timedelta64(1, "s"), "M8[s]"),
    ([np.array([1], "M8[ns]")], "i8"), (np.timedelta64(1, "Y"), "m8[s]"),
    (np.datetime64("2024-01-02T06"), "M8[D]"), (np.datetime64("3000"), "M8[ns]"),
    ("2024-01-02T06", "M8[D]"), ("3000-01-01", "M8[ns]"), ("2024-01-02T06:00Z", "M8[s]"),
    ("20240102", "M8[D]"), ("now", "M8[s]"), (pd.Timestamp(1), "M8[us]"),
    (dt.datetime(2024, 1, 1, tzinfo=dt.UTC), "M8[s]"), (dt.timedelta.max, "m8[us]"),
    ((256, 0), POINT), ((1,), POINT), (1, POINT), (np.zeros(1, "u1,2f4"), POINT),
    ([[1], [2, 3]], "i4"), ([1, [2]], "i4"), ([[1], 2], "i4"), ([np.ones(2), [1]], "i4"),
]  # fmt: skip


def test_values_that_fit_are_kept():
    for value, dtype, expected in KEPT:
        with np.errstate(all="raise"):
            result = _lossless.cast(value, dtype)
        assert repr(result) == repr(np.array(expected, dtype))
        assert _lossless.cast(result, dtype) is result


def test_values_that_would_change_are_refused():
    for value, dtype in REFUSED:
        with np.errstate(all="raise"), pytest.raises(REFUSALS):
            print(value, "became", _lossless.cast(value, dtype))


NUMBERS = st.sampled_from(["?", "i1", ">i4", "i8", "u1", "u4", "u8", "f2", "f4", ">f8"])


@settings(
    max_examples=200, deadline=None, database=None, suppress_health_check=[HealthCheck.too_slow]
)
@given(arrays.arrays(NUMBERS, 1), NUMBERS, st.booleans())
def test_a_number_is_refused_only_if_numpy_would_change_it(values, dtype, as_list):
    with np.errstate(all="ignore"):
        expected = values.astype(dtype)
    before, after = values.item(), expected.item()
    is_rounded = type(before) is type(after) is float and math.isinf(before) == math.isinf(after)
    source = [before] if as_list else values
    if before == after or is_rounded:
        assert_array_equal(_lossless.cast(source, dtype), expected, strict=True)
    else:
        with pytest.raises((ValueError, OverflowError), match="would become"):
            _lossless.cast(source, dtype)


def test_a_large_cast_needs_little_memory_and_names_the_first_bad_value():
    values = np.zeros((2, 1 << 20))
    values[1, -2:] = 0.25, 0.5
    with (
        memory_below(values.size * 1.5),
        pytest.raises(ValueError, match="0.25 would become 0 in dtype int8"),
    ):
        _lossless.cast(values, "i1")


def test_an_append_from_any_source_is_exact_or_adds_nothing(name, tmp_path, monkeypatch):
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 8)
    array = mcomp.create(name, 0, "i4", maxshape=100)

    def sources(values, file):
        yield from (values.tolist(), values, pd.Series(values), xr.DataArray(values))
        yield dask.array.from_array(values, 2)
        yield mcomp.put(f"{name}/source", values, replace=True)
        yield file.create_dataset(str(values), data=values)

    with h5py.File(tmp_path / "rows.h5", "w") as file:
        for source in sources(np.array([1, 2, 2.5]), file):
            for once in False, "key":
                with pytest.raises(ValueError, match="2.5 would become 2"):
                    array.append(source, once=once)
        assert len(array) == 0
        for source in sources(np.array([1.0, 2, 3]), file):
            assert array[array.append(source)].tolist() == [1, 2, 3]
    with pytest.raises(TypeError, match="cannot be stored"):
        array.append(dask.array.from_delayed(dask.delayed(pytest.fail)(), (1,), "U1"))


def test_an_append_does_not_promote_columns_or_masked_integers(name):
    array = mcomp.create(name, (0, 2), "i8", maxshape=(1, 2))
    array.append(pd.DataFrame({"a": [2**53 + 1], "b": [1.0]}))
    assert array[0].tolist() == [2**53 + 1, 1]
    floats = mcomp.create(f"{name}/floats", 0, maxshape=2)
    with pytest.raises(ValueError, match="would become"):
        floats.append(np.ma.array([2**53 + 1, 0], mask=[0, 1]))
    floats.append(np.ma.array([2**53 + 1, 0], mask=[1, 0]))
    assert_array_equal(floats[:], [np.nan, 0])


def calls_of(array):
    """Return the calls that assign to an array, and those that accumulate."""
    ready = mcomp.create(f"{array.name}/ready", 1, "i8")

    def in_batch(method):
        def call(index, values):
            with mcomp.batch() as batch:
                getattr(batch, method)(array, index, values)

        return call

    def add_once(index, values):
        array.add_at(index, values, once="key")
        array.forget()

    assignments = [array.write, functools.partial(array.write, signal=(ready, 0)), in_batch("set")]
    return assignments, [array.add_at, array.max_at, add_once, in_batch("add_at")]


def test_every_call_goes_by_dimension_names(name, tmp_path, monkeypatch):
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 16)
    array = mcomp.create(name, (2, 2, 2), dims=("t", "y", "x"))
    assignments, accumulations = calls_of(array)
    value = xr.DataArray([[1.0, 2], [3, 4]], dims=("y", "t"))
    expected = xr.DataArray(np.zeros(array.shape), dims=array.dims)
    expected[...] = value
    path = tmp_path / "value.nc"
    value.to_netcdf(path, engine="netcdf4")
    with netCDF4.Dataset(path) as file, xr.open_dataarray(path, engine="netcdf4") as lazy:
        sources = value, lazy, *file.variables.values(), mcomp.put(f"{name}/value", value)
        cases = list(itertools.product(assignments + accumulations, sources))
        cases += [(array.write, value.chunk(1)), (array.add_at, value.chunk(1))]
        for call, source in cases:
            array[...] = 0
            call(..., source)
            assert_array_equal(array[...], expected)


def test_names_follow_the_index(name):
    array = mcomp.create(name, (2, 2, 2), dims=("t", "y", "x"))
    value = xr.DataArray([[1.0, 2], [3, 4]], dims=("x", "y"))
    both = np.array([0, 1])
    for index in 0, (0, None), (0, slice(None), both), (0, both >= 0), (0, *np.ix_(both, both)):
        array[...] = 0
        array[index] = value
        assert_array_equal(array[0], value.T)
    array[...] = [value, value + 1]
    assert_array_equal(array[1], value.T + 1)
    array[0] = xr.DataArray(value.values)
    assert_array_equal(array[0], value)
    array.add_at((0, 0, both), xr.DataArray([1, 1], dims="sample"))
    bins = xr.DataArray([1, 0], dims="sample")
    array[0, :, bins] = value.rename(x="sample").T
    assert array[0].tolist() == [[3, 1], [4, 2]]
    for index, source in [
        ((..., 0), value),
        (0, value.rename(x="lon")),
        (0, value.rename(x="lon", y="lat")),
        ((0, both, both), value[0]),
    ]:
        with pytest.raises(ValueError, match="doesn't identify an axis"):
            array[index] = source


def test_the_selected_axes_are_those_of_numpy(name):
    whole = mcomp.create(name, (2, 3, 4, 5))._storage.whole
    entries = 0, slice(None), None, ..., "all"
    for parts in itertools.product(entries, repeat=3):
        if parts.count("all") > 1 or parts.count(...) > 1:
            continue
        index = tuple([0] * 7 if part == "all" else part for part in parts)
        lengths = []
        for axis in _dimensions.selected_axes(whole, index):
            lengths.append(
                1 if axis.origin is None else np.ones(whole.shape[axis.origin])[axis.entry].size
            )
        assert tuple(lengths) == whole.select(index).shape


def test_a_transposed_value_can_read_its_target(name):
    values = np.arange(9).reshape(3, 3)
    array = mcomp.put(name, values, dims=("y", "x"))
    array[...] = array.to_xarray(1).rename(x="y", y="x")
    assert_array_equal(array[...], values.T)


def test_put_renames_dimensions_but_does_not_mix_them_up(name):
    value = xr.DataArray([[1, 2], [3, 4]], dims=("x", "y"))
    assert_array_equal(mcomp.put(name, value, dims=("y", "x"), order="C")[...], value.T)
    assert_array_equal(mcomp.put(name, value, dims=("lon", "y"), replace=True)[...], value)
    with pytest.raises(ValueError, match="another axis"):
        mcomp.put(name, value, dims=("y", "z"), replace=True)


def test_units_are_never_dropped(name):
    array = mcomp.create(name, 2, maxshape=9, attrs={"units": "m"})
    assignments, accumulations = calls_of(array)
    calls = [*assignments, *accumulations, lambda _, rows: array.append(rows)]
    for km in (
        np.ones(2) * astropy.units.km,
        pint.UnitRegistry(["km = [length]"]).Quantity(np.ones(2), "km"),
    ):
        for call, value in itertools.product(calls, [km, list(km), xr.DataArray(km)]):
            with pytest.raises(TypeError, match="have the unit 'km'"):
                call(..., value)
        lazy = dask.array.from_delayed(dask.delayed(lambda km=km: km)(), (2,), float)
        for call in array.write, array.add_at, calls[-1]:
            with pytest.raises(TypeError, match="have the unit 'km'"):
                call(..., lazy)
    for call in calls:
        with pytest.raises(ValueError, match="the units m, but the values have km"):
            call(..., xr.DataArray([1, 1], attrs={"units": "km"}))
    array.append(xr.DataArray([1], attrs={"units": "m"}))
    assert array[:].tolist() == [0, 0, 1]


def test_masked_elements_are_assigned_as_nan_and_never_accumulated(name):
    array = mcomp.create(name, 2, maxshape=20)
    assignments, accumulations = calls_of(array)
    masked = np.ma.array([1.0, 2], mask=[False, True])
    column = pd.Series([1, None], dtype="Int64")
    values = (
        masked,
        list(masked),
        Masked(masked),
        astropy.table.MaskedColumn(masked),
        column,
        [1, pd.NA],
    )
    for value in values:
        for call in assignments:
            array[:2] = 0
            call(slice(2), value)
            assert_array_equal(array[:2], [1, np.nan])
        assert_array_equal(array[array.append(value)], [1, np.nan])
        for call in accumulations:
            with pytest.raises(ValueError, match="masked elements"):
                call(slice(2), value)
    array[:2] = 0
    for lazy in (
        dask.array.from_array(masked),
        dask.array.ma.masked_equal(array.to_dask()[:2], 0),
    ):
        with pytest.raises(ValueError, match="masked elements"):
            array.add_at(slice(2), lazy)
    assert not array[:2].any()


def test_fill_values_keep_their_masks_and_units(name):
    for km in 5 * astropy.units.km, xr.DataArray(5, attrs={"units": "km"}):
        with pytest.raises(REFUSALS, match="km"):
            mcomp.create(name, 1, fill_value=km, attrs={"units": "m"})
    assert np.isnan(mcomp.create(name, 1, fill_value=np.ma.masked)[0])


def test_enums_none_and_lists_of_rows_are_cast_exactly():
    red = enum.Enum("Color", {"RED": "red"}, type=str).RED
    assert _lossless.cast([red, "x"], "U9").tolist() == ["red", "x"]
    assert_array_equal(_lossless.cast([1.0, None], "f4"), [1, np.nan])
    day = dt.datetime(2024, 1, 1)
    assert _lossless.cast([day, None], "M8[s]").tolist() == [day, None]
    assert _lossless.cast([np.arange(2.0)] * 2, "u1").tolist() == [[0, 1], [0, 1]]
    for other in np.array([0.5]), np.array([1]), np.arange(2):
        with pytest.raises(ValueError, match=r"would become|ragged"):
            _lossless.cast([np.array([2**53 + 1]), other], "f8")


def test_sources_are_checked_anywhere_in_a_sequence(name):
    array = mcomp.create(
        name, (2, 2, 2), dims=("t", "y", "x"), attrs={"units": "m"}, maxshape=(9, 2, 2)
    )
    tile = xr.DataArray([[1, 2], [3, 4]], dims=("x", "y"))
    for rows in [np.zeros((2, 2)), tile], collections.deque([tile]):
        array.append(rows)
        assert_array_equal(array[-1], tile.T)
    array[None, :1] = [[tile]]
    assert_array_equal(array[0], tile.T)
    with pytest.raises(ValueError, match="the units m, but the values have km"):
        array[0] = [[0, 0], [0, xr.DataArray(1, attrs={"units": "km"})]]


def test_a_field_of_a_record_goes_by_position(name):
    array = mcomp.create(name, 0, POINT, dims="t", maxshape=1)
    array.append((1, xr.DataArray([2, 3], dims="k")))
    assert array[0]["at"].tolist() == [2, 3]


def test_other_containers_keep_their_masks_and_units(name):
    array = mcomp.create(name, 0, maxshape=20)
    masked = np.ma.array([1.0, 2], mask=[False, True])
    for value in (
        collections.deque(masked),
        astropy.nddata.NDData(masked),
        pa.array([1, None]),
        pa.chunked_array([[1], [None]]),
    ):
        assert_array_equal(array[array.append(value)], [1, np.nan])
        with pytest.raises(ValueError, match="masked elements"):
            array.add_at(slice(2), value)
    km = np.ones(2) * astropy.units.km
    for value in (
        collections.deque(km),
        astropy.nddata.CCDData(km),
        np.ma.array(km),
        astropy.table.Table({"a": km})[0],
    ):
        with pytest.raises(TypeError, match="have the unit 'km'"):
            array.append(value)
    for value, problem in (
        (pa.array([2**53 + 1, None]), "would become"),
        (pa.array([0], pa.timestamp("s", "UTC")), "time zone"),
        (astropy.table.Table({"a": masked})[-1], "fields|dtype"),
    ):
        with pytest.raises(REFUSALS, match=problem):
            array.append(value)


def test_an_index_keeps_its_names_and_masks(name):
    array = mcomp.create(name, (2, 2), dims=("y", "x"))
    mask = xr.DataArray([[False, True], [False, False]], dims=("x", "y"))
    rows = xr.DataArray([[0, 1], [0, 1]], dims=("p", "q"))
    for call in array.write, array.add_at:
        for index in mask, mask.chunk(), (rows, rows.T):
            for value in 1, dask.array.ones(()):
                with pytest.raises(ValueError, match="the dimensions"):
                    call(index, value)
        for data in [0, 1], [True, True]:
            masked = np.ma.array(data, mask=[False, True])
            for index in masked, dask.array.from_array(masked):
                with pytest.raises(IndexError, match="masked elements"):
                    call(index, 1)
    array[mask.T] = 1
    assert array[...].tolist() == [[0, 0], [1, 0]]


@pytest.mark.parametrize("dims", [None, ("bin", "channel")])
def test_weights_follow_their_bins(name, dims):
    histogram = mcomp.create(name, (4, 2), dims=dims)
    bins = xr.DataArray([[0, 1], [2, 3]], dims=("p", "q"))
    histogram.add_at((bins, 0), bins.T)
    assert histogram[:, 0].tolist() == [0, 1, 2, 3]
    weights = xr.DataArray([[1, 2], [3, 4]], dims=("sample", "channel"))
    histogram[...] = 0
    histogram.add_at([0, 1], weights)
    histogram.add_at(xr.DataArray([2, 3], dims="sample"), weights.T)
    assert histogram[...].tolist() == [[1, 2], [3, 4]] * 2


def test_the_units_of_files_are_compared_and_copied(name, tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        data = file.create_dataset("data", data=[1.0])
        data.attrs["units"] = np.array([b"m"])
        array = mcomp.put(name, data)
        assert array.attrs == {"units": "m"}
        array[:] = data
        data.attrs["units"] = "km"
        with pytest.raises(ValueError, match="the units m, but the values have km"):
            array[:] = data.astype("f4")
    with netCDF4.Dataset(tmp_path / "a.nc", "w") as file:
        variable = file.createVariable("data", "f8")
        variable.units = "km"
        assert mcomp.put(name, variable, replace=True).attrs == {"units": "km"}
        assert mcomp.put(name, variable, replace=True, attrs={}).attrs == {}


def test_slabs_are_sized_for_the_wider_dtype(name):
    view = mcomp.create(name, 1)._storage.whole
    source = _sources.source_of(np.broadcast_to(np.uint8(1), _transfer.SLAB_BYTES))
    assert len(list(source.in_order_for(view, "C").slabs())) == 8
