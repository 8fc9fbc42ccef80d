"""A store to the result of an index changes the array as in NumPy, or raises.

scripts/test-python also runs this file on the newest Python, whose bytecode differs.
"""

import copy
import re

import mcomp
import numpy as np
import pytest

RECORDS = np.dtype([("id", "i4"), ("w", "f8")])


def grid():
    return np.arange(12.0).reshape(4, 3)


def records():
    return np.array([(1, 0.5), (2, 1.5)], RECORDS)


@pytest.mark.parametrize(
    ("make", "line"),
    [
        (grid, "a[0][1] = 7"),
        (grid, "a[0][1:] += 7"),
        (grid, "a[1:3].fill(0)"),
        (grid, "a[...].sort()"),
        (grid, "a[:, 0][[1, 2]] = 7"),
        (grid, "a[1, 1, ...][()] = 7"),
        (grid, "a[None][0] = 7"),
        (grid, "a[np.int8(1)][0] = 7"),
        (grid, "np.add(a[0], 7, out=a[0])"),
        (grid, "np.copyto(a[0], 7)"),
        (grid, "np.flip(a)[0] = 7"),
        (grid, "row = a[0]; row /= 2"),
        (grid, "(row := a[0])[0] = 7"),
        (grid, "a.local[0][0] = 7"),
        (records, "a[0]['w'] = 7"),
        (records, "a[0]['w'] += 7"),
        (records, "a['w'][0] = 7"),
        (records, "a[['w']][0] = 7"),
    ],
)
def test_a_store_to_what_would_be_a_view_raises(name, make, line):
    array = mcomp.put(name, make())
    with pytest.raises(ValueError, match="read-only"):
        exec(line, {"a": array, "np": np})
    assert np.array_equal(array[...], make())


@pytest.mark.parametrize(
    ("make", "line"),
    [
        (grid, "a[1] += 1"),
        (grid, "a[-1, 1] -= 1"),
        (grid, "a[1:3] += 2"),
        (grid, "a[n:] += 2"),
        (grid, "a[::2, 1:] += a[1::2, 1:]"),
        (grid, "a[...] *= -1"),
        (grid, "a[n if n else 0] += 1"),
        (grid, "a[[0, 2]] += 1"),
        (records, "a['w'] += 1"),
    ],
)
def test_an_augmented_assignment_changes_the_array(name, make, line):
    array, expected = mcomp.put(name, make()), make()
    for each in array, expected:
        # Python specializes the instructions of a loop after some rounds.
        exec(f"for _ in range(99): {line}", {"a": each, "n": 1})
    assert np.array_equal(array[...], expected)


def test_what_numpy_copies_is_writable(name):
    array = mcomp.put(name, grid())
    with mcomp.batch() as batch:
        batch.get(array, 0)
    for own in (
        array[[0, 1]],
        array[np.arange(100) % 4],
        array[grid() > 3],
        array[:, [0]],
        array.read(0),
        array.__getitems__([1])[0],
        array.to_dask().blocks[0].compute(scheduler="sync"),
        batch.results[0],
        mcomp.get(name),
    ):
        own[0] = -1
    assert np.array_equal(array[...], grid())


def test_a_snapshot_follows_the_same_rule(name):
    mcomp.put(name, grid())
    saved = mcomp.snapshot(temporary=True)[name]
    assert not saved[0].flags.writeable
    assert saved[[0]].flags.writeable
    assert saved.read(0).flags.writeable
    with pytest.raises(ValueError, match="in a snapshot"):
        saved[0] += 1


def test_ragged_rows_follow_the_same_rule(name):
    table = mcomp.ragged.put(name, {"tokens": [[1, 2], [3]], "label": [0, 1]})
    tokens, labels = table["tokens"], table["label"]
    for protected in (
        tokens[0],
        tokens[:][1],
        tokens[...][1],
        next(iter(tokens)),
        table[0]["tokens"],
        next(iter(table))["tokens"],
        labels[:],
    ):
        with pytest.raises(ValueError, match="read-only"):
            protected[0] = 9
    for own in (
        tokens[[0]][0],
        tokens[[True, True]][0],
        tokens.flat(0)[0],
        table.__getitems__([0, 1])[0]["tokens"],
        copy.deepcopy(tokens)[0],
        labels[[0, 1]],
    ):
        own[0] = 9
    tokens[0] += 10
    labels[:] += 10
    labels[1] += 10
    assert [row.tolist() for row in tokens] == [[11, 12], [3]]
    assert labels[:].tolist() == [10, 21]


@pytest.mark.parametrize(
    ("method", "call"),
    [
        ("fill", "fill(value)"),
        ("flat", "flat[index] = values"),
        ("partition", "partition(kth)"),
        ("put", "put(index, values)"),
        ("sort", "sort()"),
    ],
)
def test_the_remedy_for_an_in_place_method_changes_the_array(name, method, call):
    array, expected = mcomp.put(name, -grid()), -grid()
    with pytest.raises(AttributeError) as raised:
        getattr(array, method)
    remedy = re.search(r"(?:use|and) (a\[\S*(?: \S*)?\] = .*?)(?: to write)?$", str(raised.value))
    names = {"np": np, "value": 7, "kth": 1, "index": [1, 10], "values": [5, 6]}
    exec(remedy[1], names | {"a": array})
    exec(f"a.{call}", names | {"a": expected})
    assert np.array_equal(array[...], expected)
