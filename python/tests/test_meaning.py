"""A variable of a file keeps its calendar, packing and fill value, or is refused."""

import h5py
import mcomp
import netCDF4
import numpy as np
import pytest
import xarray as xr
import zarr
from support import has_version

PACKING = {"scale_factor": np.float32(0.25), "add_offset": np.float32(273)}
VARIABLES = {
    "packed": (np.array([28, 68, -9], "i2"), {"units": "K", "_FillValue": -9, **PACKING}),
    "unsigned": (np.array([1, -2, -1], "i1"), {"_Unsigned": "true", "_FillValue": -1}),
    "gaps": (np.array([1, 1e20, 3], "f8"), {"_FillValue": 1e20}),
    "missing": (np.array([1, 2, -9], "f4"), {"missing_value": np.float32(-9)}),
    "time": (np.array([0, 59, 61200.0]), {"units": "days since 1850-01-01", "calendar": "360_day"}),
}
ENCODED = ["packed", "unsigned", "gaps", "missing"]
RAW = xr.Dataset({key: ("x", *variable) for key, variable in VARIABLES.items()})
DECODED = xr.decode_cf(RAW).load()
ZARR_FORMATS = [2, 3] if has_version(zarr, 3) else [2]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    RAW.to_netcdf(folder / "a.nc")
    for number in ZARR_FORMATS:
        RAW.to_zarr(folder / f"zarr {number}", zarr_format=number, consolidated=False)
    return folder


@pytest.fixture(params=["h5py", "netCDF4", "xarray", *(f"zarr {each}" for each in ZARR_FORMATS)])
def raw(request, folder):
    """The variables, from a reader that decodes nothing."""
    if request.param == "h5py":
        with h5py.File(folder / "a.nc") as file:
            yield file
    elif request.param == "netCDF4":
        with netCDF4.Dataset(folder / "a.nc") as file:
            file.set_auto_maskandscale(False)
            yield file
    elif request.param == "xarray":
        with xr.open_dataset(folder / "a.nc", decode_cf=False) as file:
            yield file
    else:
        yield zarr.open_group(folder / request.param, mode="r")


@pytest.fixture
def netcdf(folder):
    with netCDF4.Dataset(folder / "a.nc") as file:
        yield file


def assert_means(array, key):
    decoded = xr.decode_cf(array.to_xarray().to_dataset(name=key))
    np.testing.assert_array_equal(decoded[key], DECODED[key])


def writes_of(array, value):
    """Return each way of writing a value to a matrix whose rows are like it."""

    def in_batch(method):
        with mcomp.batch() as batch:
            getattr(batch, method)(array, 0, value)

    return [
        lambda: array.write(0, value),
        lambda: array.write(slice(1), [value]),
        lambda: array.append(value),
        lambda: array.add_at(0, value),
        lambda: array.max_at(0, value),
        lambda: in_batch("set"),
        lambda: in_batch("add_at"),
    ]


def test_a_copy_can_be_decoded_like_its_file(name, raw, tmp_path):
    for key in VARIABLES:
        array = mcomp.put(name, raw[key], replace=True)
        assert_means(array, key)
        array[...] = raw[key]
        array.to_xarray().to_netcdf(tmp_path / "saved.nc")
        np.testing.assert_array_equal(xr.load_dataarray(tmp_path / "saved.nc"), DECODED[key])
        units = {"units": RAW[key].attrs.get("units", "1")}
        assert_means(mcomp.put(name, raw[key], attrs=units, replace=True), key)


@pytest.mark.parametrize("is_masked", [True, False])
@pytest.mark.parametrize("is_scaled", [True, False])
def test_what_netcdf4_has_applied_is_not_applied_again(name, netcdf, is_masked, is_scaled):
    netcdf.set_auto_mask(is_masked)
    netcdf.set_auto_scale(is_scaled)
    for key in VARIABLES.keys() - {"unsigned"}:
        assert_means(mcomp.put(name, netcdf[key], dtype="f8", replace=True), key)
    if not is_masked:
        assert_means(mcomp.put(name, netcdf["unsigned"], replace=True), "unsigned")


def test_unpacked_values_are_not_called_packed(name, netcdf):
    for value in netcdf["packed"], DECODED["packed"]:
        with pytest.raises(ValueError, match="already been unpacked"):
            mcomp.put(name, value, attrs=netcdf["packed"].__dict__)
    counts = mcomp.put(name, RAW["packed"])
    for value in netcdf["packed"], DECODED["packed"]:
        with pytest.raises(ValueError, match="scale_factor 0.25, but the values are decoded"):
            counts[...] = value
    assert_means(counts, "packed")


def test_a_cast_takes_the_fill_value_along(name, raw):
    array = mcomp.put(name, raw["gaps"], dtype="f4")
    array[...] = raw["gaps"]
    assert_means(array, "gaps")
    with pytest.raises(ValueError, match="-9, which dtype uint16 cannot hold"):
        mcomp.put(name, raw["packed"], dtype="u2", replace=True)
    with pytest.raises(ValueError, match="_Unsigned, which a cast"):
        mcomp.put(name, raw["unsigned"], dtype="f4", replace=True)


def test_a_view_of_h5py_takes_the_fill_value_along(name, folder):
    with h5py.File(folder / "a.nc") as file:
        assert_means(mcomp.put(name, file["gaps"].astype("f4")), "gaps")


@pytest.mark.parametrize("key", ENCODED)
def test_encoded_numbers_do_not_pass_for_plain_ones(name, raw, key):
    array = mcomp.create(name, (1, 3), maxshape=(2, 3), attrs={"units": "K"})
    other = f"{name}/other"
    for call in [
        *writes_of(array, raw[key]),
        lambda: mcomp.put(other, [raw[key]], dtype="f8"),
        lambda: mcomp.ragged.put(other, [raw[key]]),
        lambda: mcomp.ragged.put(other, {"field": raw[key]}),
    ]:
        with pytest.raises(ValueError, match="has no .* but the values have .* decode them"):
            call()
    assert array[...].tolist() == [[0, 0, 0]]
    array[0] = DECODED[key]
    assert_means(mcomp.put(name, array[0], replace=True), key)


@pytest.mark.parametrize(
    ("key", "change"),
    [
        ("time", {"calendar": "noleap"}),
        ("time", {"calendar": None}),
        ("packed", {"scale_factor": 0.5}),
        ("packed", {"add_offset": 0}),
        ("gaps", {"_FillValue": -9.0}),
    ],
)
def test_an_array_refuses_another_calendar_or_packing(name, raw, key, change):
    array = mcomp.create(name, (1, 3), maxshape=(2, 3), attrs=RAW[key].attrs | change)
    for call in writes_of(array, raw[key]):
        with pytest.raises(ValueError, match=f"{[*change][0]}.*but the values have"):
            call()
    assert array[...].tolist() == [[0, 0, 0]]


def test_the_servers_do_not_add_fill_values(name, raw):
    array = mcomp.put(name, raw["gaps"])
    with pytest.raises(ValueError, match="_FillValue 1e.20, which the servers would ignore"):
        array.add_at(..., raw["gaps"])
    array.add_at(..., DECODED["gaps"].fillna(0))
    assert array[...].tolist() == [2, 1e20, 6]


def test_attributes_without_an_effect_are_accepted(name, tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["a"] = [1.5]
        attrs = {"scale_factor": [1.0], "add_offset": 0, "_FillValue": np.nan}
        file["a"].attrs.update(attrs, units=h5py.Empty("S1"))
        array = mcomp.create(name, 1, attrs={"units": "1"})
        array[...] = file["a"]
        array.add_at(..., file["a"])
    assert array[0] == 3
