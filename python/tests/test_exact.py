"""A value is kept or refused: it is never truncated, wrapped, or stripped of what it knows."""

import datetime as dt
import math
import tracemalloc
from decimal import Decimal

import ml_dtypes
import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from mcomp._array import _exact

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
    (100.0, ml_dtypes.float4_e2m1fn), (Decimal("0.5"), "i4"), (None, "f8"),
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
            result = _exact.cast(value, dtype)
        assert repr(result) == repr(np.array(expected, dtype))
        assert _exact.cast(result, dtype) is result


def test_values_that_would_change_are_refused():
    for value, dtype in REFUSED:
        with np.errstate(all="raise"), pytest.raises(REFUSALS):
            print(value, "became", _exact.cast(value, dtype))


NUMBERS = st.sampled_from(["?", "i1", ">i4", "i8", "u1", "u4", "u8", "f2", "f4", ">f8"])


@settings(max_examples=200, deadline=None, database=None)
@given(arrays.arrays(NUMBERS, 1), NUMBERS, st.booleans())
def test_a_number_is_refused_only_if_numpy_would_change_it(values, dtype, as_list):
    with np.errstate(all="ignore"):
        expected = values.astype(dtype)
    before, after = values.item(), expected.item()
    is_rounded = type(before) is type(after) is float and math.isinf(before) == math.isinf(after)
    source = [before] if as_list else values
    if before == after or is_rounded:
        np.testing.assert_array_equal(_exact.cast(source, dtype), expected, strict=True)
    else:
        with pytest.raises((ValueError, OverflowError), match="would become"):
            _exact.cast(source, dtype)


def test_a_large_cast_needs_little_memory_and_names_the_first_bad_value():
    values = np.zeros((2, 1 << 20))
    values[1, -2:] = 0.25, 0.5
    tracemalloc.start()
    with pytest.raises(ValueError, match="0.25 would become 0 in dtype int8"):
        _exact.cast(values, "i1")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < values.size * 1.5
