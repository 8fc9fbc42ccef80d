"""Writes with a signal, and barriers at a counter."""

from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np
import pytest
from mcomp._write import _signals
from support import TIMEOUT

INDICES = [
    3,
    ...,
    (2, 1),
    (slice(None), 1),
    slice(None, None, -2),
    [4, 0, 4],
    np.arange(6) > 3,
    slice(0, 0),
]


@pytest.fixture
def counters(name):
    yield mcomp.create(name + "/counters", 3, "i8")
    mcomp.remove(name + "/counters", missing_ok=True)


@pytest.mark.parametrize("max_bytes", [_signals._MAX_BYTES, 0], ids=["short", "long"])
@pytest.mark.parametrize("order", ["C", "F"])
def test_each_index_writes_as_numpy_does_and_signals_once(
    name, counters, order, max_bytes, monkeypatch
):
    monkeypatch.setattr(_signals, "_MAX_BYTES", max_bytes)
    array, expected = mcomp.create(name, (6, 4), "f4", order=order), np.zeros((6, 4), "f4")
    for count, index in enumerate(INDICES, 1):
        values = np.random.default_rng(count).random(expected[index].shape)
        expected[index] = values
        assert array.write(index, values, signal=(counters, -2)) is None
        assert (array[...].tolist(), counters[...].tolist()) == (expected.tolist(), [0, count, 0])
    array.write(0, 7)
    assert (array[0, 3], counters[1]) == (7, len(INDICES))


def test_wrong_arguments_change_nothing(name, counters):
    array = mcomp.create(name, 4, "f8")
    reader = mcomp.attach(counters.name, mode="r")
    for error, index, values, signal in [
        (IndexError, 4, 1, (counters, 0)),
        (ValueError, ..., [1, 2], (counters, 0)),
        (IndexError, 0, 1, (counters, 3)),
        (ValueError, 0, 1, (counters, slice(2))),
        (ValueError, 0, 1, (array, 1)),
        (ValueError, 0, 1, (reader, 0)),
        (TypeError, 0, 1, (np.zeros(3, "i8"), 0)),
        (TypeError, 0, 1, counters),
    ]:
        with pytest.raises(error):
            array.write(index, values, signal=signal)
    for error, parties in [
        (ValueError, 0),
        (ValueError, -1),
        (ValueError, 2**32),
        (TypeError, 1.0),
    ]:
        with pytest.raises(error):
            counters.barrier(0, parties)
    with pytest.raises(ValueError, match="mode='r'"):
        reader.barrier(0, 1)
    assert not array[...].any()
    assert not counters[...].any()


def test_the_error_names_the_array_that_has_ended():
    with mcomp.scratch(1, "1MiB"):
        array, counters = mcomp.create("array", 4, "f8"), mcomp.create("counters", 1, "i8")
        mcomp.remove("array")
        with pytest.raises(FileNotFoundError, match="array"):
            array.write(0, 1, signal=(counters, 0))
        assert counters[0] == 0
        array = mcomp.create("array", 4, "f8")
        mcomp.remove("counters")
        with pytest.raises(FileNotFoundError, match="counters"):
            array.write(0, 1, signal=(counters, 0))
        assert array[0] == 0


def test_a_party_that_times_out_has_left(counters):
    with pytest.raises(TimeoutError, match="1 of 2 parties"):
        counters.barrier(0, 2, timeout=0.01)
    assert (counters[0], counters.barrier(0, 1), counters.barrier(0, 1)) == (0, 1, 2)


@pytest.mark.parametrize(("replicas", "threads"), [(1, 200), (3, 8)])
def test_threads_pass_rows_around_a_ring(replicas, threads):
    with mcomp.scratch(3, "4MiB", replicas=replicas):
        rows, counters = (
            mcomp.create("rows", (threads, 600), "f8"),
            mcomp.create("counters", threads + 1, "i8"),
        )

        def run(own):
            after = (own + 1) % threads
            for step in (1, 2, 3):
                rows.write(after, step, signal=(counters, after))
                assert counters.wait(own, step - 1, TIMEOUT) == step
                assert (rows[own] == step).all()
                assert counters.barrier(threads, threads, TIMEOUT) == step

        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(run, range(threads)))
