"""`map_copy` sends whole elements, and the single fields of records."""

import threading
from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np
import pytest
from support import TIMEOUT


@pytest.mark.parametrize(
    ("dtype", "early", "late"),
    [("i8", 5, 512), (">u2", 1, 256), ("c16", 1, 2j), ("S3", b"\0b", b"a"), ("M8[s]", 5, 512)],
)
@pytest.mark.parametrize("options", [{}, {"order": "F"}, {"align_rows": True}])
def test_the_later_of_two_writers_wins(name, dtype, early, late, options):
    array = mcomp.create(name, (4, 3), dtype, **options)
    expected = np.zeros(array.shape, dtype)
    with array.map_copy() as outer, array.map_copy() as inner:
        inner[...] = expected[...] = early
        outer[1:, 1] = expected[1:, 1] = late
    assert array[...].tolist() == expected.tolist()


def test_elements_stay_whole_across_the_steps_of_a_shard(name):
    array = mcomp.create(name, 2_200_000, "S3", split=[0, 1])
    part = array.shards[1].array
    with part.map_copy() as outer, part.map_copy() as inner:
        inner[...] = b"abc"
        outer[::2], outer[1::2] = b"x", b"\0\0z"
    assert (part[...] == outer).all()


def test_writers_of_different_fields_keep_each_others_values(name):
    point = np.dtype([("x", "u1"), ("y", "i4")], align=True)
    array = mcomp.create(name, 3, [("label", "i8"), ("count", "u2"), ("ends", point, 2)])
    with array.map_copy() as outer, array.map_copy() as inner:
        inner["label"], inner["count"], inner["ends"]["y"] = 5, 7, 5
        outer["label"], outer["ends"]["x"], outer["ends"]["y"][:, 1] = 512, 9, 512
    record = array[2]
    assert (record["label"], record["count"]) == (512, 7)
    assert record["ends"].tolist() == [(9, 5), (9, 512)]


def test_many_writers_leave_values_that_one_has_stored(name):
    array = mcomp.create(name, 2000, "u8")
    all_fetched = threading.Barrier(32, timeout=TIMEOUT)

    def store(bit):
        with array.map_copy() as copy:
            all_fetched.wait()
            copy[...] = 1 << bit

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(store, range(0, 64, 2)))
    assert all(value.bit_count() == 1 for value in array[...].tolist())
