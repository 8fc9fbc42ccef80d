"""`sum`, `mean`, `var` and the other reductions agree with NumPy, and need little memory."""

import pickle
import statistics
from fractions import Fraction

import dask.array as da
import mcomp
import ml_dtypes
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from support import memory_below

FUNCTIONS = np.sum, np.mean, np.var, np.std, np.min, np.max, np.any, np.all
DTYPES = "? i1 u1 >i4 i8 u8 f2 f4 >f4 f8 g c8 m8[s] M8[D] U2 i1,f4"
GRID = np.arange(35).reshape(7, 5)
MIB = 1 << 20


@pytest.fixture
def small_slabs(monkeypatch):
    monkeypatch.setattr("mcomp._array._reductions._SLAB_BYTES", 32)


@st.composite
def values_and_axis(draw):
    dtype = np.dtype(draw(st.sampled_from(DTYPES.split())))
    shape = draw(st.lists(st.sampled_from([3, 5, 2, 4, 1, 0]), max_size=4))
    elements = None
    if dtype.kind in "fc":
        # Whether a sum overflows would depend on the order of its terms.
        elements = st.floats(-64, 64, width=16) | st.sampled_from([0, np.nan, np.inf, -np.inf])
    elif dtype.kind == "m":
        elements = st.builds(np.timedelta64, st.integers(-99, 99) | st.just("NaT"), st.just("s"))
    values = draw(arrays.arrays(dtype, tuple(shape), elements=elements))
    # The last of these integers is out of bounds.
    axes = st.none() | st.integers(-len(shape), len(shape)) | arrays.valid_tuple_axes(len(shape))
    return values, draw(axes)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@settings(max_examples=150, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(values_and_axis(), st.booleans(), st.sampled_from("CF"), st.sampled_from([16, 56, 200, MIB]))
def test_reductions_agree_with_numpy(name, monkeypatch, case, keepdims, order, slab_bytes):
    monkeypatch.setattr("mcomp._array._reductions._SLAB_BYTES", slab_bytes)
    values, axis = case
    array = mcomp.put(name, values, order=order, replace=True)
    for function in FUNCTIONS:
        try:
            expected = function(values, axis, keepdims=keepdims)
        except (TypeError, ValueError) as error:
            with pytest.raises(type(error)):
                function(array, axis, keepdims=keepdims)
            continue
        found = function(array, axis, keepdims=keepdims)
        assert type(found) is type(expected)
        assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
        if function in (np.sum, np.mean) and found.dtype.kind in "fc":
            wide = values.astype(np.promote_types(values.dtype, "f8"))
            reference = function(wide, axis, keepdims=keepdims)
            # Terms can cancel, so the error is relative to their magnitudes.
            magnitudes = function(np.where(np.isfinite(wide), abs(wide), 0), axis)
            scale = np.nan_to_num(magnitudes).max(initial=1)
            tolerance = 32 * float(np.finfo(found.dtype).eps) * scale
            np.testing.assert_allclose(found, reference, rtol=0, atol=tolerance)
        elif function in (np.var, np.std):
            wide = values.astype(np.promote_types(values.dtype, "f8"))
            reference = function(wide, axis, keepdims=keepdims)
            eps = max(float(np.finfo(found.dtype).eps), 2**-52)
            # The rounding of the mean leaves a spread even among equal values.
            floor = 64 * 2**-52 * np.nan_to_num(abs(wide), posinf=0).max(initial=1)
            atol = max(floor**2 if function is np.var else floor, np.finfo(found.dtype).tiny)
            np.testing.assert_allclose(found, reference, rtol=64 * eps, atol=atol)
        else:
            np.testing.assert_array_equal(found, expected)


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.parametrize(
    ("dtype", "terms"),
    [
        ("f2", [60_000] * 4 + [-60_000] * 4),
        ("f4", [2**30, 0, 0, 0] + [1] * 128),
        (ml_dtypes.bfloat16, [4096] + [1] * 32),
    ],
)
def test_the_sums_of_slabs_neither_overflow_nor_get_lost(name, dtype, terms):
    total = mcomp.put(name, np.array(terms, dtype)).sum()
    assert (total.dtype, float(total)) == (dtype, sum(terms))


def test_the_means_of_long_columns_are_accurate(name):
    """NumPy's own result is off by several percent: https://github.com/numpy/numpy/issues/29772"""
    array = mcomp.create(name, (MIB, 2), "f4", fill_value=273.15)
    np.testing.assert_allclose(array.mean(axis=0), 273.15, rtol=1e-6)


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.parametrize(("dtype", "mean"), [("f8", 1e12), ("f4", 1e5), ("i8", 2**50)])
def test_a_large_mean_costs_the_variance_no_accuracy(name, dtype, mean):
    values = (mean + 9 * np.random.default_rng(0).standard_normal((99, 2))).astype(dtype)
    exact = [float(statistics.variance(map(Fraction, column))) for column in values.T.tolist()]
    errors = abs(mcomp.put(name, values).var(0, ddof=1) / exact - 1)
    numpys_errors = abs(values.var(0, ddof=1) / exact - 1)
    assert errors.max() <= numpys_errors.max() + 4 * np.finfo(values.var().dtype).eps


@pytest.mark.usefixtures("small_slabs")
def test_a_first_slab_that_is_far_from_the_mean_costs_no_accuracy(name):
    values = np.r_[np.zeros(4), np.full(4000, 1e9 + 0.1)]
    assert mcomp.put(name, values).var() == pytest.approx(values.var(), rel=1e-13, abs=0)


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("dtype", ["f8", "c16"])
@pytest.mark.parametrize("last", [[np.inf], [np.inf, -np.inf], [np.nan], [1e200]])
def test_the_variance_is_nan_with_an_infinite_term_and_infinite_after_overflow(name, dtype, last):
    values = np.array([0] * 8 + last, dtype)
    np.testing.assert_array_equal(mcomp.put(name, values).var(), values.var(), strict=True)


def test_the_variance_takes_numpys_other_arguments(name):
    array = mcomp.put(name, GRID)
    for options in {"dtype": "f4"}, {"dtype": int}, {"where": GRID > 2}, {"ddof": 0.5}:
        np.testing.assert_array_equal(np.var(array, **options), GRID.var(**options), strict=True)
    with np.errstate(divide="ignore"), pytest.warns(RuntimeWarning, match="Degrees of freedom"):
        assert array.std(ddof=35) == np.inf


def test_the_memory_of_a_reduction_does_not_grow_with_the_number_of_slabs(name, monkeypatch):
    monkeypatch.setattr("mcomp._array._reductions._SLAB_BYTES", 8)
    array = mcomp.create(name, 2000, "i8", fill_value=1)
    array.sum()
    with memory_below(100_000):
        assert array.sum() == 2000


@pytest.mark.usefixtures("small_slabs")
@pytest.mark.parametrize(
    "options", [{"maxshape": (99, 5)}, {"align_rows": True}, {"order": "F"}], ids=str
)
def test_every_kind_of_array_has_reductions(name, options):
    array = mcomp.create(name, GRID.shape, GRID.dtype, **options)
    array[...] = GRID
    for each in (array, pickle.loads(pickle.dumps(array)), mcomp.snapshot(temporary=True)[name]):
        for axis in (None, 0, 1):
            np.testing.assert_array_equal(each.mean(axis), GRID.mean(axis))


def test_a_shard_reduces_only_its_rows(name):
    array = mcomp.put(name, np.arange(3072), split=True)
    assert [shard.array.min() for shard in array.shards] == [0, 1024, 2048]


@pytest.mark.usefixtures("small_slabs")
def test_the_other_arguments_of_numpy_work(name):
    array = mcomp.put(name, GRID)
    for function in (np.sum, np.mean):
        for dtype in ("?", "i1", "f4", object):
            assert repr(function(array, dtype=dtype)) == repr(function(GRID, dtype=dtype))
    assert np.max(array, initial=-1, where=GRID < 9) == 8
    out = np.zeros(5)
    assert array.min(0, out) is out
    assert out.tolist() == [0, 1, 2, 3, 4]


def test_other_libraries_still_convert_an_array(name):
    array = mcomp.put(name, GRID)
    assert type(xr.DataArray(array).data) is np.ndarray
    assert isinstance(np.ma.max(array, axis=0), np.ma.MaskedArray)
    assert da.from_array(array).sum().compute(scheduler="sync") == GRID.sum()
    assert pd.DataFrame(array).sum().tolist() == GRID.sum(0).tolist()


@pytest.mark.parametrize(
    ("shape", "dtype", "order", "axis"),
    [
        ((9 * 1024, 1024), "f8", "C", None),
        ((2, 9 * MIB), "f8", "C", 1),
        ((9 * MIB, 2), "f8", "F", 0),
        # These results take 128 MiB, and the totals of float16 are four times as wide.
        ((16 * MIB, 2), "u1", "F", 1),
        ((2, 64 * MIB), "f2", "C", 0),
    ],
)
def test_a_reduction_needs_at_most_64_mib_besides_its_result(name, shape, dtype, order, axis):
    array = mcomp.create(name, shape, dtype, order=order, fill_value=3)
    size = 1 if axis is None else array.size // shape[axis]
    with memory_below(size * np.ones(1, dtype).mean().itemsize + 64 * MIB):
        mean = np.mean(array, axis)
    assert mean.size == size
    assert np.all(mean == 3)
