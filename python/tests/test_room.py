"""While the cluster has room, writers succeed and readers finish."""

import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import mcomp
import numpy as np
import pytest
import zarr
from mcomp import _named_bytes, _places, _put_get
from mcomp.zarr import Store
from support import command, program, stop
from zarr.abc.store import SuffixByteRequest
from zarr.core.buffer import cpu

KIB = 1 << 10
MIB = 1 << 20


@pytest.fixture(scope="module", params=[1, 3], ids=["unreplicated", "replicated"])
def replicas(request):
    return request.param


@pytest.fixture(scope="module")
def small_cluster(replicas):
    """Three servers with 1 MiB of the address space each."""
    with mcomp.scratch(3, "1MiB", replicas=replicas) as cluster:
        assert cluster.size == 3 * MIB
        yield cluster


@pytest.fixture(autouse=True)
def empty_cluster(small_cluster):
    yield
    for name in mcomp.ls():
        mcomp.remove(name)


def fragment():
    """Leaves 1.5 MiB free, in ranges of 128 KiB."""
    for number in range(24):
        mcomp.create(f"filler/{number}", 128 * KIB, "u1", server=number // 8)
    for number in range(0, 24, 2):
        mcomp.remove(f"filler/{number}")


def rows_by_server(array):
    return [(shard.server, len(shard.array)) for shard in array.shards]


def sessions():
    return {each["id"] for each in json.loads(command("session", "ls", "--json"))["sessions"]}


def put_chunk(name, data):
    Store("z").set_sync(name.removeprefix("z/"), cpu.Buffer.from_bytes(data.tobytes()))


KINDS = {
    "array": (lambda name, data: mcomp.put(name, data, replace=True), mcomp.get),
    "split": (lambda name, data: mcomp.put(name, data, replace=True, split=True), mcomp.get),
    "object": (
        lambda name, data: mcomp.put(name, {"data": data}, replace=True),
        lambda name: mcomp.get(name)["data"],
    ),
    "bytes": (lambda name, data: mcomp.put(name, data.tobytes(), replace=True), mcomp.get),
    "raw": (put_chunk, mcomp.get),
    "zarr": (put_chunk, lambda name: Store("z").get_sync(name.removeprefix("z/")).to_bytes()),
}
"""How to store an array of bytes as each kind of value, and how to load it."""


@pytest.mark.parametrize("kind", KINDS)
def test_a_value_fits_into_fragmented_memory(kind):
    put, get = KINDS[kind]
    fragment()
    data = np.random.default_rng(0).integers(0, 256, 1400 * KIB + 1, "u1")
    put("z/value", data)
    assert bytes(get("z/value")) == data.tobytes()
    with pytest.raises(MemoryError, match="the cluster has no room"):
        put("z/more", data[: 200 * KIB])


@pytest.mark.parametrize("options", [{}, {"order": "F"}, {"lifetime": "process"}, {"split": True}])
def test_a_scattered_array_works_like_any_other(options, replicas):
    fragment()
    expected = np.arange(500 * 301).reshape(500, 301)
    array = mcomp.create("array", expected.shape, "i8", **options)
    assert not array[...].any()
    array[...] = expected
    array.add_at(slice(None), 1)
    with array.map() if replicas == 1 else array.map_copy() as memory:
        assert np.array_equal(memory, expected + 1)
        memory -= 1
    parts = [shard.array[...] for shard in array.shards]
    assert np.array_equal(np.concatenate(parts, array.shards[0].axis), expected)


@pytest.mark.parametrize(
    ("free_blocks", "expected"),
    [(0, [(1, 150), (2, 150)]), (36, [(0, 20), (1, 140), (2, 140)])],
)
def test_other_servers_share_what_a_full_one_cannot_take(free_blocks, expected):
    mcomp.create("filler", (256 - free_blocks, 4096), "u1", server=0)
    assert rows_by_server(mcomp.create("array", (300, 4096), "u1", split=True)) == expected
    mcomp.create("tiny", (1, 4096), "u1", split=True)


@pytest.mark.parametrize(
    ("taken", "rows", "expected"),
    [(1, 200, [200]), (0, 256, [86, 85, 85]), (0, 384, [128] * 3), (150, 150, [50] * 3)],
    ids=["fits", "as large as a server", "larger", "larger than what is left"],
)
@pytest.mark.filterwarnings("ignore:.* has replicas")
def test_an_array_is_divided_unless_a_server_has_room_for_it_and_its_keys(taken, rows, expected):
    if taken:
        mcomp.create("filler", (3 * taken, 4096), "u1", split=True)
    array = mcomp.create("array", (rows, 512), "i8")
    assert [count for _, count in rows_by_server(array)] == expected
    array.add_at([0, -1], 1, once="task")


def test_concurrent_creators_can_use_all_memory():
    fragment()

    def create(number):
        mcomp.put(f"part/{number}", np.full(192 * KIB, number, "u1"), split=number % 2 == 0)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(create, range(8)))
    for number in range(8):
        assert (mcomp.get(f"part/{number}") == number).all()


def before_each_read(monkeypatch, action):
    """Runs `action` whenever a reader has chosen a version, and is about to read it."""
    read_version = _named_bytes.read_version

    def interrupted(core, name, read, *arguments, **options):
        def read_later(version):
            action()
            return read(version)

        return read_version(core, name, read_later, *arguments, **options)

    monkeypatch.setattr(_named_bytes, "read_version", interrupted)


def replacing(put, size):
    """Stores version 1, and returns a function that replaces the value twice."""
    numbers = iter(range(1, 10))

    def replace_twice():
        for _ in range(2):
            put("z/value", np.full(size, next(numbers), "u1"))

    put("z/value", np.full(size, next(numbers), "u1"))
    return replace_twice


@pytest.mark.parametrize("kind", KINDS)
def test_a_reader_finishes_although_each_version_is_replaced(kind, monkeypatch):
    put, get = KINDS[kind]
    before_each_read(monkeypatch, replacing(put, 900 * KIB))
    assert bytes(get("z/value")) == b"\3" * (900 * KIB)
    assert json.loads(command("stat", "--json"))["retained"] == 0


@pytest.mark.parametrize("kind", KINDS)
def test_a_reader_raises_if_the_writer_needs_its_version(kind, monkeypatch):
    put, get = KINDS[kind]
    before_each_read(monkeypatch, replacing(put, 1200 * KIB))
    with pytest.raises(MemoryError, match="no room to keep the old version"):
        get("z/value")


def test_an_uncontended_reader_needs_no_session():
    mcomp.put("value", np.ones(3))
    before = sessions()
    with mcomp.connect() as reader:
        reader.get("value")
        assert sessions() <= before


def test_other_handles_of_a_retained_version_fail(small_cluster, replicas):
    old = mcomp.put("value", np.ones(3))
    reference = small_cluster._core.retain_softly("value")
    mcomp.put("value", np.zeros(3), replace=True)
    with pytest.raises(FileNotFoundError):
        old[0] = 2
    if replicas == 1:
        with pytest.raises(FileNotFoundError):
            old.mapped()
    assert reference.open().read(0, 24) == np.ones(3).tobytes()


def test_a_reader_whose_session_has_ended_tries_again(monkeypatch):
    mcomp.put("value", np.zeros(3))
    others = sessions()
    read = _put_get._read
    steps = iter([1, 2])

    def interrupted(core, version):
        step = next(steps, None)
        if step is not None:
            mcomp.put("value", np.full(3, step), replace=True)
        if step == 2:
            [session] = sessions() - others
            command("session", "end", session)
        return read(core, version)

    monkeypatch.setattr(_put_get, "_read", interrupted)
    with mcomp.connect() as reader:
        assert reader.get("value").tolist() == [2, 2, 2]


@pytest.mark.parametrize("end", [stop, lambda process: process.kill()], ids=["stopped", "dead"])
def test_an_absent_reader_makes_no_writer_fail(end):
    code = """
def read(version):
    print("retained")
    sys.stdin.readline()
    return version.read(slice(None))
_, data = mcomp._named_bytes.read_version(mcomp._default._core, "value", read, is_contended=True)
print(set(data))
"""
    mcomp.put("value", np.ones(1400 * KIB, "u1"))
    with program("import mcomp._named_bytes\n" + code) as reader:
        assert reader.stdout.readline() == "retained\n"
        end(reader)
        for _ in range(3):
            mcomp.put("value", np.zeros(1400 * KIB, "u1"), replace=True)
        if end is stop:
            reader.send_signal(signal.SIGCONT)
            assert reader.communicate("\n")[0] == "retained\n{0}\n"


def test_a_reader_that_lost_a_race_waits_once_and_without_commands(monkeypatch):
    mcomp.put("value", np.ones(3))
    before = sessions()
    now = 0

    def sleep(seconds):
        nonlocal now
        now += 1

    def remove_late(version):
        nonlocal now
        now += 7
        mcomp.remove("value")
        return version.read(_named_bytes.WHOLE)

    clock = SimpleNamespace(monotonic=lambda: now, sleep=sleep)
    monkeypatch.setattr(_named_bytes, "time", clock)
    monkeypatch.setattr(_places, "time", clock)
    with mcomp.connect() as reader:
        assert _named_bytes.read_version(reader._core, "value", remove_late, wait=10) is None
        assert sessions() <= before
    assert now == 10


def test_the_second_read_of_busy_shards_succeeds(monkeypatch):
    monkeypatch.setattr(mcomp.zarr, "_contended_until", {})
    array = zarr.create_array(Store("z"), shape=(128,), chunks=(2,), shards=(8,), dtype="u1")
    array[:] = 1
    shard = np.frombuffer(mcomp.get("z/c/0"), "u1")
    read = _named_bytes.Version.read

    def then_replace(version, part):
        data = read(version, part)
        put_chunk(version.allocation.name.removeprefix("z/"), shard)
        return data

    monkeypatch.setattr(_named_bytes.Version, "read", then_replace)
    with pytest.raises(FileNotFoundError, match="read it again"):
        array[2:4]
    for _ in range(2):
        assert array[2::8].tolist() == [1] * 16


def test_an_idle_thread_releases_the_shard_whose_index_it_read(monkeypatch):
    monkeypatch.setattr(mcomp.zarr, "_contended_until", {"z": time.monotonic() + 600})
    monkeypatch.setattr(mcomp.zarr, "_RETAIN_SECONDS", 0)
    put_chunk("c/0", np.ones(8 * KIB, "u1"))
    Store("z").get_sync("c/0", byte_range=SuffixByteRequest(4))
    mcomp.remove("z/c/0")
    for thread in threading.enumerate():
        if thread.name == "mcomp-release":
            thread.join(30)
    assert json.loads(command("stat", "--json"))["retained"] == 0


def test_many_readers_beside_a_writer():
    def work(number):
        for step in range(20):
            if number == 0:
                mcomp.put("value", np.full(100 * KIB, step, "u1"), replace=True)
            else:
                version, [data] = _named_bytes.load(
                    mcomp._default._core, "value", is_contended=True
                )
                assert data == data[:1] * version.allocation.size

    mcomp.put("value", np.zeros(100 * KIB, "u1"))
    with ThreadPoolExecutor(9) as pool:
        list(pool.map(work, range(9)))
