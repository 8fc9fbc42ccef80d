"""Calls with `once=` count once, whoever repeats them, and whatever interrupts them."""

import contextlib
import json
import pickle
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest import mock

import mcomp
import mcomp._jobs._scratch
import numpy as np
import pytest
from mcomp.errors import KeyReusedError, UnknownOutcomeError
from support import TIMEOUT, command, kill_pid, program, stop_unless_exited, wait_until

ROWS = 6000

INDICES = {
    "all": np.s_[...],
    "backwards": np.s_[::-3, 1:40:2],
    "repeated rows": np.random.default_rng(0).integers(ROWS, size=5000),
    "interleaved rows": np.s_[[5000, 3, 5000, 2], ::7],
    "columns": np.s_[:, [5, 1, 5]],
    "several pieces": tuple(np.random.default_rng(1).integers([[ROWS], [40]], size=(2, 600_000))),
    "nothing": np.s_[3:3],
}


def key_count(name):
    (entry,) = json.loads(command("--json", "ls", name))["allocations"]
    return entry.get("keys")


def values_for(index, shape=(ROWS, 40)):
    return np.random.default_rng(2).integers(1, 99, np.empty(shape, "u1")[index].shape)


@pytest.mark.parametrize("order", "CF")
def test_each_kind_of_index_counts_once_alone_and_in_a_batch(name, order):
    array = mcomp.create(name, (ROWS, 40), "i8", order=order, split=True)
    expected = np.zeros(array.shape, "i8")
    for key, index in INDICES.items():
        values = values_for(index)
        array.add_at(index, values, once=key)
        with mcomp.batch() as batch:
            batch.add_at(array, index, values, once=key)
            batch.add_at(array, index, 2, once=(key, "broadcast"))
        array.add_at(index, np.full_like(values, 2), once=(key, "broadcast"))
        np.add.at(expected, index, values + 2)
    np.testing.assert_array_equal(array[...], expected)


def test_which_keys_are_equal(name):
    array = mcomp.create(name, 1, "i8")
    distinct = [1, "1", b"1", (1,), ((1,),), (1, 1), -1, 2**70, "", (), "a/b", "\udcff", "\0"]
    for key in [*distinct, np.int64(1), np.str_("1"), Path("a/b"), (np.uint8(1), 1)]:
        array.add_at(0, 1, once=key)
    assert array[0] == key_count(name) == len(distinct)
    assert array.pending(iter([3, Path("a/b"), 1, 2, 3])) == [3, 2, 3]
    for key in (None, True, np.True_, 1.0, [1], (1, None)):
        with pytest.raises(TypeError, match="is not a key"):
            array.add_at(0, 1, once=key)
    with pytest.raises(TypeError, match="single key"):
        array.pending("abc")
    array.add_at(0, 1, once=False)
    assert array[0] == len(distinct) + 1


def test_a_key_is_bound_to_its_index_and_values(name):
    array = mcomp.create(name, 4, "f4", maxshape=9)
    with pytest.raises(IndexError):
        array.add_at([0, 4], 1, once="k")
    array.add_at([0, 1], [1, 2], once="k")
    array.add_at([-4, 1], np.array([1, 2], "f8"), once="k")
    for other in (
        lambda: array.add_at([0, 2], [1, 2], once="k"),
        lambda: array.add_at([0, 2], [1, 2], once="k", check_values=False),
        lambda: array.append([1, 2], once="k", check_values=False),
        lambda: array.append([1, 2], once="k"),
    ):
        with pytest.raises(KeyReusedError, match="deterministic") as caught:
            other()
        assert pickle.loads(pickle.dumps(caught.value)).is_complete
        assert caught.value.__notes__ == ["the key is 'k'"]
    array.append(5, once="row")
    with pytest.raises(KeyReusedError) as caught:
        array.add_at(0, 1, once="row")
    assert caught.value.is_complete
    assert array[:].tolist() == [1, 2, 0, 0, 5]


def test_the_error_for_other_values_names_an_option_that_accepts_them(name):
    array = mcomp.create(name, 1, "i8", maxshape=9)
    # The second append moves the first one from the length's block to its slot.
    calls = {"add": partial(array.add_at, [0]), "older": array.append, "last": array.append}
    results = {key: call([1], once=key, check_values=False) for key, call in calls.items()}
    for key, call in calls.items():
        with pytest.raises(KeyReusedError, match="check_values=False"):
            call([2], once=key)
        assert call([2], once=key, check_values=False) == call([1], once=key) == results[key]
    with pytest.raises(KeyReusedError, match="other positions"):
        array.append([1, 1], once="last", check_values=False)
    assert array[:].tolist() == [1, 1, 1]


def test_the_calls_of_a_batch_fail_on_their_own(name):
    array = mcomp.create(name, 2, "i8")
    array.add_at(0, 1, once="old")
    with pytest.raises(OverflowError), mcomp.batch() as batch:  # noqa: PT012
        batch.add_at(array, 1, 99, once="new")
        batch.raw.read(-1, 8)
    with pytest.raises(UnknownOutcomeError), mcomp.batch() as batch:  # noqa: PT012
        batch.add_at(array, 0, 5, once="old")
        batch.add_at(array, 1, 7, once="new")
        batch.get(array, ...)
        with pytest.raises(ValueError, match="already adds"):
            batch.add_at(mcomp.attach(name), 1, 7, once="new")
    assert isinstance(batch.results[0], KeyReusedError)
    assert batch.results[2].tolist() == [1, 7]


def test_keys_live_and_die_with_their_array():
    with mcomp.scratch(2, "4MiB") as cluster:
        array = mcomp.create("a", 5000, "i8", split=True, maxshape=6000)
        other_process = mcomp.connect(cluster.config).attach("a")
        for value in (1, 2):
            for each in (other_process, array):
                each.add_at(0, value, once="changes")
            array.forget()
        assert array[0] == 3
        assert key_count("a") is None
        assert array.append([7], once="rows") == slice(5000, 5001)
        array.add_at(0, 1, once="k")
        array[:10] = 0
        assert mcomp.put("copy", array).pending(["k"]) == ["k"]
        assert mcomp.ls() == ["a", "copy"]
        assert "keys=2" in command("ls")

        snapshot = mcomp.snapshot(temporary=True)
        assert mcomp.create("a", 1, replace=True).pending(["k"]) == ["k"]
        with pytest.raises(FileNotFoundError):
            array.add_at(0, 1, once="k")
        with pytest.raises(ValueError, match="restore it first"):
            snapshot["a"].pending(["k"])
        snapshot.restore("a")
        assert mcomp.attach("a").pending(["k", "rows", "changes"]) == ["changes"]
        mcomp.remove("a")
        mcomp.remove("copy")
        assert json.loads(command("--json", "stat"))["allocated"] == 0


def test_an_overwritten_slot_is_an_error_until_the_keys_are_forgotten():
    with mcomp.scratch(1, "1MiB") as cluster:
        array = mcomp.create("a", 1, "i8", maxshape=2)
        array.add_at(0, 1, once="key")
        words = np.frombuffer(cluster.raw.read(0, 1 << 20), "u8")
        # Only the claim has large words. Clearing its state makes the slot look free.
        cluster.raw.write(8 * int(np.argmax(words > 1 << 32)), b"\0")
        with pytest.raises(ValueError, match="damaged"):
            array.add_at(0, 1, once="key")
        with pytest.raises(ValueError, match="damaged"):
            array.append([1], once="key")
        array.forget()
        array.add_at(0, 1, once="key")
        assert array[:].tolist() == [2]


def test_a_full_server_leaves_the_key_unused():
    with mcomp.scratch(1, "1MiB"):
        array = mcomp.create("a", 1 << 16, "i8")
        mcomp.create("filler", 1 << 16, "i8")
        with pytest.raises(MemoryError, match="no room for the keys"):
            array.add_at(0, 1, once="k")
        mcomp.remove("filler")
        array.add_at(0, 2, once="k")
        assert array[0] == 2


@pytest.fixture(scope="class", params=[1, 3], ids=["one replica", "three replicas"])
def replicas(request):
    with mcomp.scratch(3, "8MiB", replicas=request.param):
        yield request.param


class TestManyThreads:
    def test_all_make_the_same_additions_while_the_tables_grow(self, name, replicas):
        keys = 2000 if replicas == 1 else 1200
        array = mcomp.create(name, 3000, "i8", split=True)

        def add(thread):
            # Four threads share each key, and two of them send theirs in a batch.
            own = range(thread // 4, keys, 50)
            if thread % 2:
                for key in own:
                    array.add_at([key, 2999], 1, once=key)
                return
            with mcomp.batch() as batch:
                for key in own if thread % 4 else reversed(own):
                    batch.add_at(array, [key, 2999], 1, once=key)

        with ThreadPoolExecutor(200) as pool:
            list(pool.map(add, range(200)))
        assert array[:].tolist() == [1] * keys + [0] * (2999 - keys) + [keys]
        assert array.pending(range(keys + 1)) == [keys]
        assert key_count(name) == keys

    def test_each_element_gets_one_of_their_unchecked_values(self, name, replicas):
        array = mcomp.create(name, (3000, 8), "i8", split=True)
        start = threading.Barrier(32, timeout=TIMEOUT)

        def add(thread):
            for key in range(8):
                start.wait()
                array.add_at(np.s_[:, key], 100 + thread, once=key, check_values=False)
                assert array[:, key].all()

        with ThreadPoolExecutor(32) as pool:
            list(pool.map(add, range(32)))
        assert np.isin(array[...], range(100, 132)).all()

    def test_all_get_the_same_rows_from_an_append(self, name, replicas):
        array = mcomp.create(name, (0, 2), "i8", maxshape=(1000, 2), split=True)

        def append(thread):
            array.append([-1, -1])
            return [
                array.append([[key, 0], [key, 1]], once=key) for key in range(thread % 4, 20, 4)
            ]

        with ThreadPoolExecutor(16) as pool:
            slices = list(pool.map(append, range(16)))
        assert slices == slices[:4] * 4
        assert [array[rows][0, 0] for rows in slices[1]] == [1, 5, 9, 13, 17]
        assert len(array) == 16 + 40
        assert array.pending(range(21)) == [20]
        assert key_count(name) == 20


def test_an_append_without_rows_leaves_its_key_unused(name):
    array = mcomp.create(name, 0, "i8", maxshape=4)
    assert array.append([], once="k") == slice(0, 0)
    with pytest.raises(ValueError, match="maxshape"):
        array.append([1] * 5, once="k")
    assert array.pending(["k"]) == ["k"]
    assert array.append([1, 2], once="k") == slice(0, 2)
    array.resize(3)
    array.forget()
    assert array.pending(["k"]) == ["k"]
    assert array.append(4, once="k") == slice(3, 4)
    # The array is full, but this adds nothing.
    assert array.append([4], once="k") == slice(3, 4)


def test_the_padding_of_long_doubles_is_no_part_of_the_digest(name):
    dtype = np.dtype([("z", "G"), ("flag", "?")], align=True)
    array = mcomp.create(name, 0, dtype, maxshape=4)
    for garbage in (1, 2):
        rows = np.full(2 * dtype.itemsize, garbage, "u1").view(dtype)
        rows["z"] = 0
        rows["z"] += 1 + 2j
        rows["flag"] = True
        assert array.append(rows, once="k") == slice(0, 2)
    assert array["z"].tolist() == [1 + 2j] * 2


def test_an_appender_finds_its_predecessor_in_a_table_that_it_did_not_know(name, cluster):
    array = mcomp.create(name, 1, "i8", maxshape=99)
    clients = [mcomp.connect(cluster.config).attach(name) for _ in range(10)]
    for each in clients:
        each.add_at(0, 1, once="learn the first table")
    with mcomp.batch() as batch:
        for key in range(1000):
            batch.add_at(array, 0, 0, once=key)
    for _ in range(2):
        for number, each in enumerate(clients * 4):
            each.append(number, once=f"row {number}")
    assert array[1:].tolist() == list(range(40))


LONG_CALL = """
import numpy as np
array = mcomp.attach("a")
index = np.random.default_rng(0).integers(len(array), size=1_500_000)
array.add_at(index, 1, once=("long", int(sys.argv[1])))
"""
LENGTH = 300_000


def long_index():
    return np.random.default_rng(0).integers(LENGTH, size=1_500_000)


@contextlib.contextmanager
def stopped_halfway(array, number=0):
    """Runs a call of six pieces in another process, and stops it after it has added something."""
    before = array[:1000].sum()
    with program(LONG_CALL, number) as process:
        wait_until(lambda: array[:1000].sum() > before, interval=0)
        stop_unless_exited(process.pid)
        yield process


def interrupt(array):
    """Returns the key of a call that was killed halfway, and the number of calls that we began.

    The process can be too quick for us on a busy machine, so we might need several.
    """
    for number in range(20):
        with stopped_halfway(array, number):
            pass
        if array.pending([("long", number)]):
            return ("long", number), number + 1
    raise AssertionError("no call was interrupted")


def test_a_stopped_call_is_completed_without_waiting_and_adds_nothing_when_it_wakes():
    with mcomp.scratch(2, "4MiB"):
        array = mcomp.create("a", LENGTH, "i8", split=True)
        with stopped_halfway(array) as process:
            with pytest.raises(KeyReusedError):
                array.add_at(0, 1, once=("long", 0))
            with mcomp.batch() as batch:
                batch.add_at(array, long_index(), 1, once=("long", 0))
            process.send_signal(signal.SIGCONT)
            assert process.wait() == 0
        np.testing.assert_array_equal(array[:], np.bincount(long_index(), minlength=LENGTH))


def test_with_replicas_an_interrupted_call_is_never_repeated(tmp_path):
    with (
        mock.patch.object(mcomp._jobs._scratch, "_SECTIONS", '[client]\ntimeout = "2s"\n'),
        mcomp.scratch(3, "4MiB", replicas=3, resume=tmp_path),
    ):
        array = mcomp.create("a", LENGTH, "i8", split=True)
        key, calls = interrupt(array)
        with pytest.raises(KeyReusedError) as caught:
            array.add_at(0, 1, once=key)
        assert not caught.value.is_complete
        with pytest.raises(UnknownOutcomeError, match="With replicas"):
            array.add_at(long_index(), 1, once=key)
    with mcomp.scratch(2, "4MiB", resume=tmp_path):
        array = mcomp.attach("a")
        with pytest.raises(UnknownOutcomeError, match="With replicas"):
            array.add_at(long_index(), 1, once=key)
        assert array[:].sum() <= calls * len(long_index())
        array.add_at(0, 1, once="new")


def test_a_call_from_a_cluster_without_replicas_is_completed_in_one_with_them(tmp_path):
    with mcomp.scratch(2, "4MiB", resume=tmp_path):
        key, calls = interrupt(mcomp.create("a", LENGTH, "i8", split=True))
    with mcomp.scratch(3, "4MiB", replicas=3, resume=tmp_path):
        array = mcomp.attach("a")
        array.add_at(long_index(), 1, once=key)
        np.testing.assert_array_equal(array[:], calls * np.bincount(long_index(), minlength=LENGTH))


def test_a_killed_call_is_finished_with_other_values_also_on_other_servers(tmp_path):
    def finish_and_check():
        array = mcomp.attach("a")
        before = array[:]
        with pytest.raises(KeyReusedError, match=r"unfinished.*check_values=False"):
            array.add_at(long_index(), 1000, once=key)
        with mcomp.batch() as batch:
            batch.add_at(array, long_index(), 1000, once=key, check_values=False)
        assert array.pending([key]) == []
        # The key still belongs to the first values.
        array.add_at(long_index(), 1, once=key)
        second, first = divmod(array[:], 1000)
        assert (first >= before).all()
        expected = calls * np.bincount(long_index(), minlength=LENGTH)
        np.testing.assert_array_equal(first + second, expected)

    with mcomp.scratch(2, "4MiB", snapshots=tmp_path):
        key, calls = interrupt(mcomp.create("a", LENGTH, "i8", split=True))
        path = mcomp.snapshot().path
        finish_and_check()
    with mcomp.scratch(3, "4MiB"):
        mcomp.open_snapshot(path, unsigned=True).restore("a")
        finish_and_check()


def run_calls(array, log, keys):
    indices = list(INDICES.values())
    for key in keys:
        index = indices[key % len(indices)]
        array.add_at(index, values_for(index), once=key)
        log.append([key], once=key)


def test_snapshots_during_keyed_calls_are_completed_exactly_on_other_servers(tmp_path):
    """Each cluster continues from a snapshot of the previous one, which it takes during its calls.

    It also restores its further snapshots by name, and completes them.
    """
    keys = range(21)
    expected = np.zeros((ROWS, 40), "i8")
    for index in list(INDICES.values()) * 3:
        np.add.at(expected, index, values_for(index))

    def complete_and_check():
        array, log = mcomp.attach("job/a"), mcomp.attach("job/log")
        run_calls(array, log, sorted({*array.pending(keys), *log.pending(keys)}))
        np.testing.assert_array_equal(array[...], expected)
        assert sorted(log[:]) == list(keys)

    earliest = None
    for number, servers in enumerate([3, 2, 4, 3]):
        with mcomp.scratch(servers, "8MiB", snapshots=tmp_path / str(number)):
            if earliest is None:
                mcomp.create("job/a", (ROWS, 40), "i8", split=True)
                mcomp.create("job/log", 0, "i8", maxshape=2000, split=True)
            else:
                mcomp.open_snapshot(earliest, unsigned=True).restore("job/")
            array, log = mcomp.attach("job/a"), mcomp.attach("job/log")
            with ThreadPoolExecutor(3) as pool:
                calls = [pool.submit(run_calls, array, log, keys[at::2]) for at in (0, 1, 1)]
                snapshots = [mcomp.snapshot()]
                while len(snapshots) < 4 and not all(call.done() for call in calls):
                    snapshots.append(mcomp.snapshot())
                for call in calls:
                    call.result()
            complete_and_check()
            for snapshot in snapshots:
                snapshot.restore("job/")
                complete_and_check()
            earliest = snapshots[0].path


def test_killed_servers_fail_no_call_and_repeat_no_element():
    with mcomp.scratch(2, "8MiB"):
        array = mcomp.create("a", LENGTH, "i8", split=True)
        index = long_index()[:50_000]
        is_over = threading.Event()

        def add():
            key = 0
            while not is_over.is_set():
                array.add_at(index, 1, once=key)
                key += 1
            return key

        with ThreadPoolExecutor(2) as pool:
            calls = [pool.submit(add) for _ in range(2)]
            try:
                for server in (0, 1, 0, 1):
                    before = array[index[0]]
                    wait_until(lambda before=before: array[index[0]] > before, interval=0)
                    wait_until(lambda server=server: "pid" in mcomp.status()[server])
                    kill_pid(mcomp.status()[server]["pid"])
                    array[:].sum()
            finally:
                is_over.set()
        count = max(call.result() for call in calls)
        np.testing.assert_array_equal(array[:], count * np.bincount(index, minlength=LENGTH))


def test_forget_beside_keyed_calls_never_lets_a_key_count_twice_in_a_round(name):
    array = mcomp.create(name, 600, "i8")

    def add(_):
        for key in range(len(array)):
            with contextlib.suppress(UnknownOutcomeError):
                array.add_at(key, 1, once=key)

    with ThreadPoolExecutor(4) as pool:
        calls = pool.map(add, range(4))
        wait_until(lambda: array[300] > 0, interval=0)
        array.forget()
        list(calls)
    assert set(array[:].tolist()) <= {1, 2}
