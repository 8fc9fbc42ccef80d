"""Arrays that grow: every reader sees the current length, and only rows that are complete."""

import contextlib
import copy
import json
import multiprocessing
import operator
import os
import pickle
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import h5py
import joblib
import mcomp
import numpy as np
import pytest
import xarray
from dask.base import tokenize
from mcomp._storage import _storage
from mcomp.errors import LockLostError, UnknownOutcomeError
from numpy.testing import assert_array_equal
from support import TIMEOUT, command, program, stop_pid, wait_until

WIDTH = 700
"""The int64 elements in a row that spans two or three blocks, and so could tear."""

APPENDER = """
import os, signal, numpy as np

array = mcomp.attach(sys.argv[1])
author = int(sys.argv[2])

def append(serial):
    rows = np.full((2, array.maxshape[1]), author * 1_000_000 + serial)
    print(array.append(rows).start, rows[0, 0])
"""

STOPS = """
module, _, function = sys.argv[3].rpartition(".")
module = sys.modules[f"mcomp.{module}"]
original = getattr(module, function)

def stop_first(*arguments):
    os.kill(os.getpid(), signal.SIGSTOP)
    return original(*arguments)

setattr(module, function, stop_first)
# The tests want to see the rejection, after which an append would try again.
mcomp._write._growth._MAX_LOST_TURNS = 0
try:
    append(0)
except mcomp.Error as error:
    print(type(error).__name__, error.outcome)
"""

# The functions below `mcomp` with which an appender begins each of its steps.
BEFORE_WRITE = "_storage._transfer.write"
BEFORE_COMMIT = "_write._growth._commit"


def before(monkeypatch, step, action):
    """Make the next append of this process call `action` before one of its steps."""
    original = operator.attrgetter(step)(mcomp)

    def once(*arguments):
        monkeypatch.setattr(f"mcomp.{step}", original)
        action()
        return original(*arguments)

    monkeypatch.setattr(f"mcomp.{step}", once)


@contextlib.contextmanager
def stopped_appender(name, author, step):
    with program(APPENDER + STOPS, name, author, step) as process:
        _, status = os.waitpid(process.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        yield process


def resume(process):
    process.send_signal(signal.SIGCONT)
    return process.communicate(timeout=TIMEOUT)[0].strip()


def lock_holder():
    """Return the ID of the only session that holds or awaits a lock."""
    sessions = json.loads(command("--json", "session", "ls"))["sessions"]
    [holder] = [session["id"] for session in sessions if session["locks"]]
    return holder


def expire(session):
    """End a session, instead of waiting 10 seconds for it to expire."""
    line = [sys.executable, "-m", "mcomp", "session", "end", session]
    result = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    # On a busy machine, it might have expired by now.
    assert result.returncode == 0 or "it has ended" in result.stderr, result.stderr


def test_append_and_resize(name):
    array = mcomp.create(name, (1, 2), "i4", maxshape=(7, 2), fill_value=-1)
    assert (array.shape, array.maxshape) == ((1, 2), (7, 2))
    assert array.append([[1, 2], [3, 4]]) == slice(1, 3)
    assert array.append(np.array([5.0, 6])) == slice(3, 4)
    assert array.append(np.empty((0, 2))) == slice(4, 4)
    array.resize(5)
    array.resize(5)
    for call, text in [
        (lambda: array.append(np.ones((3, 2))), "8 rows would exceed"),
        (lambda: array.resize(8), "8 rows would exceed"),
        (lambda: array.resize(4), "cannot shrink"),
        (lambda: array.append(1), "shape"),
        (lambda: array.append([[1], [2]]), "shape"),
        (lambda: array.append(np.array([5.5, 6])), "5.5 would become 5"),
        (lambda: mcomp.attach(name, mode="r").append([1, 2]), "mode='r'"),
        (lambda: array.shards[0].array.append([1, 2]), "shard"),
    ]:
        with pytest.raises(ValueError, match=text):
            call()
    with pytest.raises(ValueError, match="only its first axis"):
        array.resize((6, 3))
    assert array[...].tolist() == [[-1, -1], [1, 2], [3, 4], [5, 6], [-1, -1]]


def test_records_padded_rows_and_an_array_as_the_source(name):
    array = mcomp.create(name, 0, "i1,f4", maxshape=9, align_rows=True)
    array.append((1, 2.5))
    array.append([(3, 4.5), (5, 6.5)])
    assert array.append(array) == slice(3, 6)
    assert array["f0"].tolist() == [1, 3, 5] * 2


def test_rows_from_files_and_other_packages(name, tmp_path):
    array = mcomp.create(name, (0, 2, 2), maxshape=(9, 2, 2), dims=("time", "y", "x"))
    step = xarray.DataArray([[1, 2], [3, 4]], dims=("y", "x"))
    with h5py.File(tmp_path / "steps.h5", "w") as file:
        array.append(file.create_dataset("steps", data=[step.values] * 2))
    array.append(array.to_dask(1) * 2)
    array.append(step)
    array.append(np.ma.masked_equal(step.values, 2))
    array.append(step.T)
    assert_array_equal(array[:, 0, 1], [2, 2, 4, 4, 2, np.nan, 2])


@pytest.mark.parametrize(
    ("shape", "options"),
    [
        ((2, 3), {"maxshape": (1, 3)}),
        ((-1, 3), {"maxshape": (1, 3)}),
        ((2, 3), {"maxshape": (4, 4)}),
        ((2, 3), {"maxshape": 4}),
        ((2, 3), {"maxshape": (None, 3)}),
        ((2, 3), {"maxshape": (4, 3), "order": "F"}),
        ((), {"maxshape": ()}),
    ],
)
def test_an_invalid_maxshape_creates_nothing(name, shape, options):
    with pytest.raises(ValueError, match="maxshape|negative"):
        mcomp.create(name, shape, **options)
    assert mcomp.ls(name) == []


def test_an_array_of_fixed_size_has_no_length_to_read(name):
    array = mcomp.create(name, (2, 3))
    with pytest.raises(ValueError, match="fixed size"):
        array.append(np.ones(3))
    mcomp.remove(name)
    assert array.shape == array.maxshape == (2, 3)


@pytest.mark.parametrize("maxshape", [(0, 3), (5, 0)])
@pytest.mark.parametrize("options", [{}, {"split": True}, {"lifetime": "process"}])
def test_an_array_without_elements(name, maxshape, options):
    array = mcomp.create(name, (0, maxshape[1]), maxshape=maxshape, **options)
    array.resize(maxshape[0])
    assert array.mapped().shape == array.local.shape == mcomp.get(name).shape == maxshape


def test_the_format(name):
    array = mcomp.create(name, (2, 3), "u1", maxshape=(1025, 3), align_rows=True)
    label = json.loads(dict(array._storage.allocation.labels)["array"])
    assert label == {
        "dtype": "|u1",
        "itemsize": 1,
        "maxshape": [1025, 3],
        "order": "C",
        "row_stride": 4,
        "length_offset": 8192,
    }
    assert mcomp.raw.read((name, 8192), 8) == (2).to_bytes(8, "little")

    mcomp.raw.write((name, 8192), (1026).to_bytes(8, "little"))
    for call in (array.read, lambda: array.append([1, 2, 3])):
        with pytest.raises(ValueError, match="damaged"):
            call()


def released(array):
    with array.map_copy() as memory:
        return memory


def copied(array):
    return mcomp.put(array.name + "/copy", array, replace=True)[...]


READS = {
    "index": lambda array: array[:1000],
    "negative index": lambda array: array[::-1][::-1],
    "read": lambda array: array.read(),
    "asarray": np.asarray,
    "copy": copy.copy,
    "iteration": lambda array: [row for row in array],
    "reversed": lambda array: list(reversed(array))[::-1],
    "pickle": lambda array: pickle.loads(pickle.dumps(array))[...],
    "shards": lambda array: np.concatenate(
        [pickle.loads(pickle.dumps(shard)).array[...] for shard in array.shards]
    ),
    "local": lambda array: array.local[...],
    "mapped": lambda array: array.mapped(),
    "pickled view": lambda array: pickle.loads(pickle.dumps(array.mapped())),
    "map_copy": released,
    "dlpack": np.from_dlpack,
    "dask": lambda array: array.to_dask(4).compute(),
    "xarray": lambda array: array.to_xarray().values,
    "get": lambda array: mcomp.get(array.name),
    "put": copied,
}


@pytest.mark.parametrize("read", READS)
def test_each_read_uses_the_current_length_once(name, read, monkeypatch):
    rows = np.arange(30 * WIDTH).reshape(30, WIDTH)
    writer = mcomp.create(name, (0, WIDTH), "i8", maxshape=rows.shape, split=True)
    reader = mcomp.attach(name)
    assert len(READS[read](reader)) == 0
    writer.append(rows[:15])
    original = _storage.read_length

    def read_and_then_grow(*arguments):
        length = original(*arguments)
        writer.append(rows[length])
        return length

    monkeypatch.setattr(_storage, "read_length", read_and_then_grow)
    assert_array_equal(READS[read](reader), rows[:15])
    monkeypatch.undo()
    assert len(reader) == 16
    mcomp.remove(name + "/copy", missing_ok=True)


def test_rows_beyond_the_length_are_out_of_bounds(name):
    array = mcomp.create(name, 2, "i8", maxshape=5)
    for call in (
        lambda: array[2],
        lambda: array[[0, 2]],
        lambda: array.write(2, 1),
        lambda: array.add_at([2], 1),
        lambda: array.fetch_add(2, 1),
        lambda: array.wait(2, 1),
        lambda: mcomp.batch().__enter__().set(array, 2, 1),
    ):
        with pytest.raises(IndexError):
            call()
    array[...] = 7
    with mcomp.batch() as batch:
        batch.set(array, -1, 8)
        array.append(0)
        batch.set(array, -1, 9)
    assert np.frombuffer(mcomp.raw.read(name, 40), "i8").tolist() == [7, 8, 9, 0, 0]


def test_a_batch_reads_the_length_again_only_for_a_new_row(name):
    array = mcomp.create(name, (3, 2), "i8", maxshape=(5, 2))
    counting = mock.patch.object(_storage, "read_length", wraps=_storage.read_length)
    with counting as read_length, mcomp.batch() as batch:
        for row in np.arange(3):
            batch.set(array, (row, 1), row)
        assert read_length.call_count == 1
        array.resize(4)
        batch.set(array, 3, 3)
    assert array[:, 1].tolist() == [0, 1, 2, 3]


def test_handles_follow_the_length_and_their_parts_do_not(name):
    array = mcomp.create(name, (1, 2), "i4", maxshape=(5, 2))
    pickled = pickle.dumps(array)
    handles = [array, mcomp.attach(name, mode="r"), pickle.loads(pickled)]
    parts = [array.local, array.shards[0].array, array.mapped(), array.to_dask()]
    keys = joblib.hash(array), tokenize(array)
    assert joblib.hash(array) == keys[0]
    array.resize(3)
    for handle in handles:
        assert (len(handle), handle.shape, handle.size, handle.nbytes) == (3, (3, 2), 6, 24)
        assert "shape=(3, 2) maxshape=(5, 2)" in repr(handle)
    assert [np.asarray(part).shape for part in parts] == [(1, 2)] * 4
    assert joblib.hash(array) != keys[0]
    assert tokenize(array) != keys[1]

    mcomp.remove(name)
    for handle in (array, pickle.loads(pickled)):
        assert (handle.maxshape, handle.ndim, handle.dtype) == ((5, 2), 2, "i4")
        assert " maxshape=(5, 2)" in repr(handle)
        with pytest.raises(FileNotFoundError):
            len(handle)


def test_a_snapshot_during_an_append_restores_without_its_rows(name, monkeypatch):
    array = mcomp.create(name, (0, WIDTH), "i8", maxshape=(9, WIDTH), split=True)
    array.append(np.full((4, WIDTH), 1))
    snapshots = []
    before(monkeypatch, BEFORE_COMMIT, lambda: snapshots.append(mcomp.snapshot(temporary=True)))
    array.append(np.full((4, WIDTH), 2))
    [snapshot] = snapshots
    saved = snapshot[name]
    assert "shape=(4, 700) maxshape=(9, 700)" in repr(saved)
    unpickled = pickle.loads(pickle.dumps(saved))
    for rows in (saved, list(saved), unpickled, saved.to_dask(), snapshot.get(name)):
        assert_array_equal(rows, np.ones((4, WIDTH)))
    with pytest.raises(ValueError, match="snapshot"):
        saved.resize(5)

    snapshot.restore(name)
    with pytest.raises(FileNotFoundError):
        array.resize(9)
    restored = mcomp.attach(name)
    restored.resize(6)
    assert restored[:, -1].tolist() == [1, 1, 1, 1, 0, 0]


@pytest.mark.parametrize("step", [BEFORE_WRITE, BEFORE_COMMIT])
def test_a_rename_or_replacement_during_an_append(cluster, name, step, monkeypatch):
    array = mcomp.create(name + "/old", 0, "i8", maxshape=5)
    before(monkeypatch, step, lambda: cluster._core.rename(name + "/old", name))
    array.append([1, 2])
    assert mcomp.get(name).tolist() == [1, 2]

    before(monkeypatch, step, lambda: mcomp.create(name, 0, "i8", maxshape=5, replace=True))
    with pytest.raises(FileNotFoundError, match="no rows were added"):
        array.append([3])
    assert mcomp.get(name).tolist() == []


@pytest.mark.parametrize("step", [BEFORE_WRITE, BEFORE_COMMIT])
def test_an_append_that_loses_its_turn_takes_another(name, step, monkeypatch):
    array = mcomp.create(name, 0, "i8", maxshape=5)

    def overtake():
        expire(lock_holder())
        mcomp.connect().attach(name).append([1])

    before(monkeypatch, step, overtake)
    assert array.append([2]) == slice(1, 2)
    assert array[...].tolist() == [1, 2]


def test_an_append_under_a_lock_needs_that_lock(name):
    mcomp.create(name, 0, "i8", maxshape=5)
    with mcomp.lock(name) as held:
        array = held.attach(name)
        array.append([1])
        assert array[...].tolist() == [1]
    with mcomp.lock(name) as successor:
        assert successor.attach(name)[...].tolist() == [1]
    with pytest.raises(LockLostError):
        array.append([2])
    assert mcomp.get(name).tolist() == [1]


def test_a_child_that_is_forked_during_an_append_waits_for_its_turn(name, monkeypatch):
    array = mcomp.create(name, 0, "i8", maxshape=5)
    child = multiprocessing.get_context("fork").Process(target=array.append, args=(2,), daemon=True)
    before(monkeypatch, BEFORE_COMMIT, child.start)
    array.append(1)
    child.join(TIMEOUT)
    assert array[...].tolist() == [1, 2]


def test_a_stopped_server_never_causes_a_wrong_outcome(monkeypatch):
    with mcomp.scratch(1, "1MiB") as cluster, mcomp.connect(cluster.config, timeout=1) as hasty:
        array = mcomp.create("log", 0, "i8", maxshape=5)
        server = mcomp.status()[0]["pid"]

        def append_while_stopped(step, value):
            before(monkeypatch, step, lambda: stop_pid(server))
            try:
                hasty.attach("log").append(value)
            finally:
                os.kill(server, signal.SIGCONT)

        with pytest.raises(mcomp.Error, match="no rows were added") as raised:
            append_while_stopped(BEFORE_WRITE, 1)
        assert raised.value.outcome == "fail"
        assert array.append([]) == slice(0, 0)

        with pytest.raises(UnknownOutcomeError, match="rows 0:1 may or may not"):
            append_while_stopped(BEFORE_COMMIT, 2)
        settled = [2] * array.append([]).stop
        array.append(3)
        assert array[...].tolist() == [*settled, 3]


@pytest.fixture(scope="class", params=[1, 3])
def replicas(request):
    with mcomp.scratch(3, "32MiB", replicas=request.param):
        yield request.param


@pytest.mark.usefixtures("replicas")
class TestConcurrentAppenders:
    def test_threads_without_faults(self, name):
        array = mcomp.create(name, (0, WIDTH), "i8", maxshape=(40, WIDTH), split=True)

        def append(value):
            rows = array.append(np.full(WIDTH, value))
            assert (array[rows] == value).all()
            return rows.start

        with ThreadPoolExecutor(8) as pool:
            starts = list(pool.map(append, range(40)))
        assert array[starts, 0].tolist() == list(range(40))

    @pytest.mark.parametrize("step", [BEFORE_WRITE, BEFORE_COMMIT])
    def test_an_appender_wakes_up_during_the_append_of_its_successor(self, name, step, monkeypatch):
        array = mcomp.create(name, (0, WIDTH), "i8", maxshape=(30, WIDTH), split=True)
        assert array.shards[0].server != array._storage.handle.servers()[-1]
        outputs = []
        with stopped_appender(name, 1, step) as late:
            expire(lock_holder())
            before(monkeypatch, BEFORE_COMMIT, lambda: outputs.append(resume(late)))
            array.resize(len(array) + 1)
        assert outputs == ["LockLostError fail"]
        assert_array_equal(array[...], np.zeros((1, WIDTH)))

    def test_three_appenders_a_stopped_and_a_killed_one(self, name, replicas):
        array = mcomp.create(name, (0, WIDTH), "i8", maxshape=(400, WIDTH), split=True)
        # Each line of input starts a round of appends.
        rounds = (
            "for round, _ in enumerate(sys.stdin):\n for i in range(20): append(round * 20 + i)"
        )
        observed = []

        def start_round():
            for appender in appenders:
                print(file=appender.stdin, flush=True)

        def observe_until(length):
            def observe():
                observed.append(mcomp.snapshot(temporary=True)[name][...])
                observed.extend(array[...] for _ in range(5))
                return len(observed[-1]) >= length

            wait_until(observe, 0.1)

        with contextlib.ExitStack() as processes:
            appenders = [
                processes.enter_context(program(APPENDER + rounds, name, author))
                for author in (1, 2, 3)
            ]
            stopped = processes.enter_context(stopped_appender(name, 4, BEFORE_WRITE))
            holder = lock_holder()
            start_round()
            expire(holder)
            observe_until(120)

            killed = processes.enter_context(stopped_appender(name, 5, BEFORE_COMMIT))
            holder = lock_holder()
            killed.kill()
            start_round()
            observe_until(120)
            # Wait for the real expiry only once.
            if replicas > 1:
                expire(holder)
            observe_until(130)
            assert resume(stopped) == "LockLostError fail"
            observe_until(240)
            reports = "".join(appender.communicate(timeout=TIMEOUT)[0] for appender in appenders)

        expected = np.full((240, WIDTH), -1)
        for line in reports.splitlines():
            start, value = map(int, line.split())
            expected[start : start + 2] = value
        assert_array_equal(array, expected)
        for rows in observed:
            assert len(rows) % 2 == 0
            assert_array_equal(rows, expected[: len(rows)])


WAITS = """
import os, signal, threading

mcomp.create(sys.argv[1] + "/alive", 1, lifetime="process")
# By then, the servers have told the appender at least once to keep waiting.
threading.Timer(3, os.kill, (os.getpid(), signal.SIGSTOP)).start()
print(mcomp.attach(sys.argv[1]).append(2, once=2).start)
"""


def test_an_appender_goes_on_if_its_session_expires_while_it_waits(name):
    array = mcomp.create(name, 0, "i8", maxshape=5)
    with contextlib.ExitStack() as processes:
        with mcomp.lock(f"mcomp.append/{array._storage.allocation.generation}"):
            process = processes.enter_context(program(WAITS, name))
            os.waitpid(process.pid, os.WUNTRACED)
            wait_until(lambda: not mcomp.ls(f"{name}/alive"))
        process.send_signal(signal.SIGCONT)
        assert process.stdout.readline() == "0\n"
    assert array[:].tolist() == [2]
