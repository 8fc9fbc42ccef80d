"""When we copy or convert records, their padding brings no other bytes to the cluster.

From NumPy 2.5 on, an assignment copies that padding, so CI also runs this file with a newer NumPy.
"""

import mcomp
import numpy as np
import pandas as pd
import pytest
from mcomp._casts import _padding
from mcomp._storage import _transfer

GARBAGE = 0xA5
PADDED = np.dtype([("flag", "?"), ("value", "f8")], align=True)
DTYPES = {
    "aligned": PADDED,
    "nested": np.dtype([("tag", "u1"), ("pairs", PADDED, (2,))]),
    "offsets": np.dtype({"names": ["value"], "formats": ["f8"], "offsets": [3], "itemsize": 13}),
    "long double": np.dtype([("flag", "?"), ("value", "G")], align=True),
}


def set_to_one(array):
    if array.dtype.names is None:
        array[...] = 1
    for name in array.dtype.names or ():
        set_to_one(array[name])


def records(count, dtype, padding=GARBAGE):
    """Returns records whose fields are all 1, with this byte between those fields."""
    array = np.full(count * dtype.itemsize, padding, "u1").view(dtype)
    set_to_one(array)
    return array


def check(name, count, dtype):
    stored = mcomp.attach(name)[...]
    assert (stored == records(count, dtype)).all()
    # After its elements, a growing array stores its last keyed append, which has a random ID.
    assert GARBAGE not in mcomp.raw.read(name, stored.nbytes)


@pytest.fixture(params=DTYPES)
def dtype(request):
    return DTYPES[request.param]


VALUES = {
    "strided": lambda count, dtype: records(2 * count, dtype)[::2],
    "one row": lambda count, dtype: records(1, dtype),
    "scalar": lambda count, dtype: records(1, dtype)[0],
    "list": lambda count, dtype: list(records(count, dtype)),
}


@pytest.mark.parametrize("value", VALUES)
@pytest.mark.parametrize("count", [4, 400])
def test_an_assignment(name, dtype, value, count):
    array = mcomp.create(name, count, dtype)
    for index in (..., slice(None, None, -1), np.arange(count), np.ones(count, bool)):
        array[index] = VALUES[value](count, dtype)
        check(name, count, dtype)
    with mcomp.batch() as batch:
        batch.set(array, ..., VALUES[value](count, dtype))
    check(name, count, dtype)


@pytest.mark.parametrize("step", [1, -1])
def test_an_assignment_in_slabs(name, dtype, step, monkeypatch):
    monkeypatch.setattr(_transfer, "SLAB_BYTES", 1000)
    mcomp.create(name, 400, dtype)[::step] = records(800, dtype)[::2]
    check(name, 400, dtype)


@pytest.mark.parametrize("value", ["strided", "list"])
def test_put_and_append(name, dtype, value):
    array = mcomp.put(name, VALUES[value](4, dtype), dtype=dtype, maxshape=8)
    array.append(VALUES[value](4, dtype))
    check(name, 8, dtype)


@pytest.mark.parametrize("dtype", ["g", None])
def test_a_conversion_to_long_doubles(name, dtype):
    array = mcomp.put(name, [np.longdouble(1), 1.0] * 20, dtype=dtype, maxshape=80)
    assert mcomp.raw.read(name, array.nbytes) == _padding.clear(np.ones(40, "g")).tobytes()
    for index in (..., np.arange(40), np.ones(40, bool)):
        # NumPy hands this freed memory to the next array of its size.
        np.full(array.nbytes, GARBAGE, "u1")
        array[index] = np.ones(40)
        assert mcomp.raw.read(name, array.nbytes) == _padding.clear(np.ones(40, "g")).tobytes()
    array.append([1.0] * 40)
    assert mcomp.raw.read(name, array.nbytes) == _padding.clear(np.ones(80, "g")).tobytes()


def long_doubles(dtype, padding):
    """Returns 40 ones, with this byte in their padding."""
    values = _padding.clear(np.ones(40, dtype))
    values.view("u1").reshape(40, -1)[...] |= ~_padding._value_bytes(values.dtype) & padding
    return values


@pytest.mark.parametrize("dtype", ["g", "G"])
def test_byte_swapped_long_doubles(name, dtype):
    array = mcomp.create(name, 40, f">{dtype}")
    array[...] = long_doubles(dtype, GARBAGE).byteswap().view(array.dtype)[::-1]
    assert mcomp.raw.read(name, array.nbytes) == long_doubles(dtype, 0).byteswap().tobytes()


CONVERTED = {
    "table": lambda: pd.DataFrame({"a": long_doubles("g", GARBAGE), "b": np.ones(40, int)}),
    "masked": lambda: np.ma.array(long_doubles("g", GARBAGE), mask=np.arange(40) % 2),
    "list": lambda: list(long_doubles("g", GARBAGE)),
}


@pytest.mark.parametrize(("value", "dtype"), [("table", "g"), ("masked", "g"), ("list", None)])
def test_other_values_that_become_long_doubles(name, value, dtype):
    array = mcomp.put(name, CONVERTED[value](), dtype=dtype)
    assert mcomp.raw.read(name, array.nbytes) == _padding.clear(array.read()).tobytes()


def test_a_fill_value(name, dtype):
    array = mcomp.create(name, 4, dtype, fill_value=records(1, dtype)[0], maxshape=8)
    array.resize(8)
    check(name, 8, dtype)


def test_an_array_within_an_object(name, dtype):
    mcomp.put(name, {"rows": records(8, dtype)[::2]})
    rows = mcomp.get(name)["rows"]
    assert (rows == records(4, dtype)).all()
    assert GARBAGE not in rows.tobytes()


def test_the_rows_of_a_ragged_table(name, dtype):
    mcomp.ragged.put(name, [records(1, dtype), records(3, dtype)])
    check(f"{name}/values", 4, dtype)


def test_padding_is_no_part_of_the_digest_of_an_append(name, dtype):
    array = mcomp.create(name, 0, dtype, maxshape=4)
    for padding in (1, GARBAGE):
        assert array.append(records(2, dtype, padding), once="task") == slice(0, 2)
    check(name, 2, dtype)


def test_the_padding_of_a_field_may_be_the_value_of_another(name):
    union = np.dtype({"names": ["record", "bytes"], "formats": [PADDED, "16u1"], "offsets": [0, 0]})
    values = np.full(4 * union.itemsize, GARBAGE, "u1").view(union)
    assert (mcomp.put(name, values[::2])["bytes"] == GARBAGE).all()
