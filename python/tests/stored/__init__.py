"""Jobs that an earlier build has saved in `tests/data`, and the code that filled them.

The module `stored.NAME` has filled the job `tests/data/version-N/NAME`. Its samples are plain
Python, NumPy, pandas, Arrow or PyTorch, so they also serve as the expected values, and no encoder
of ours takes part in the comparison. The job's `written-by.txt` names the commit and the libraries.

A job is never written again, so don't change what its module stores. A new kind of value gets a new
module and job; see "Changing a format" in docs/internals/adding.md.
"""

import contextlib
import functools
import shutil
import struct
from pathlib import Path

import mcomp
import numpy as np

DATA = Path(__file__).parents[3] / "tests/data"
WRITING_SERVERS = 2


def copy_of(job, folder):
    """Copies a job, because a resume writes to its folder. Returns the copy."""
    copy = folder / job.name
    copy.mkdir(0o700)
    for file in job.iterdir():
        # Git doesn't record that the key must be private.
        Path(shutil.copyfile(file, copy / file.name)).chmod(0o600)
    return copy


@contextlib.contextmanager
def resumed(job, folder, servers):
    assert servers != WRITING_SERVERS
    with mcomp.scratch(servers, resume=copy_of(job, folder)) as cluster:
        yield cluster


@functools.singledispatch
def assert_same(expected, found):
    """Compares more strictly than `==`, for which 1, 1.0 and True are the same."""
    assert type(found) is type(expected)
    assert repr(found) == repr(expected)
    assert found is expected or found == expected


@assert_same.register
def _(expected: float, found):
    assert type(found) is type(expected)
    assert struct.pack("d", found) == struct.pack("d", expected)


@assert_same.register
def _(expected: list | tuple, found):
    assert type(found) is type(expected)
    for expected_item, found_item in zip(expected, found, strict=True):
        assert_same(expected_item, found_item)


@assert_same.register
def _(expected: dict, found):
    assert type(found) is type(expected)
    assert_same(list(expected.items()), list(found.items()))
    if type(expected) is not dict:
        assert_same(vars(expected), vars(found))


@assert_same.register
def _(expected: np.ndarray, found):
    assert type(found) is type(expected)
    # Equal dtypes can still differ in their alignment, or in being a `np.record`.
    assert repr(found.dtype) == repr(expected.dtype)
    assert found.shape == expected.shape
    if expected.dtype.hasobject:
        assert_same(expected.tolist(), found.tolist())
    elif expected.dtype.names:
        # The padding between fields can hold anything.
        for field in expected.dtype.names:
            assert_same(np.asarray(expected[field]), np.asarray(found[field]))
    else:
        assert found.tobytes() == expected.tobytes()
