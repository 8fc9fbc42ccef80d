"""Writes with a signal, and barriers at a counter."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np
import pytest
from mcomp._write import _signals
from support import TIMEOUT, wait_until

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
    assert (counters.barrier(0, 1), counters.barrier(0, 1)) == (1, 2)


def check_next_round(arrivals, number):
    """One of two parties must not pass alone, and both together must pass this round."""
    with pytest.raises(TimeoutError, match="1 of 2 parties"):
        arrivals.barrier(0, 2, timeout=0)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda _: arrivals.barrier(0, 2, TIMEOUT), "ab")) == [number] * 2


def snapshot_while_one_waits(arrivals):
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(arrivals.barrier, 0, 2, TIMEOUT)
        wait_until(lambda: arrivals.notify(0))
        saved = mcomp.snapshot(temporary=True)
        assert arrivals.barrier(0, 2, TIMEOUT) == waiting.result()
    return saved


def test_a_restore_drops_the_arrivals_of_its_snapshot():
    with mcomp.scratch(1, "1MiB"):
        arrivals = mcomp.create("arrivals", 1, "i8")
        check_next_round(arrivals, 1)
        snapshot_while_one_waits(arrivals).restore("arrivals")
        check_next_round(mcomp.attach("arrivals"), 2)


def test_each_resume_drops_the_arrivals_of_its_snapshot(tmp_path):
    for number in 1, 2, 3:
        with contextlib.suppress(InterruptedError), mcomp.scratch(1, "1MiB", resume=tmp_path):
            arrivals = mcomp.create("arrivals", 1, "i8", exist_ok=True)
            check_next_round(arrivals, number)
            snapshot_while_one_waits(arrivals)
            raise InterruptedError


def test_a_plain_count_of_arrivals_loses_only_its_unfinished_round():
    """Earlier clients saved a counter in this form."""
    with mcomp.scratch(1, "1MiB"):
        mcomp.put("arrivals", np.array([7]))
        mcomp.snapshot(temporary=True).restore("arrivals")
        check_next_round(mcomp.attach("arrivals"), 4)


@pytest.mark.parametrize("parties", [1, 2, 32])
def test_zero_resets_a_barrier(counters, parties):
    with ThreadPoolExecutor(parties) as pool:
        for _ in range(5):
            for number in 1, 2:
                rounds = pool.map(lambda _: counters.barrier(0, parties, TIMEOUT), range(parties))
                assert set(rounds) == {number}
            counters[0] = 0


def test_an_overwritten_barrier_does_not_open(counters):
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(counters.barrier, 0, 2, TIMEOUT)
        wait_until(lambda: counters.notify(0))
        counters[0] = -1
        with pytest.raises(ValueError, match="overwritten"):
            waiting.result()
    assert counters.barrier(0, 1) == 1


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
