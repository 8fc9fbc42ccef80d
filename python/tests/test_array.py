"""Arrays behave like those of NumPy, and are shared."""

import multiprocessing
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np
import pytest
from mcomp.shared_memory import ShareableList, SharedMemory
from support import TIMEOUT, has_version, run, wait_until

INDICES = [
    ..., 0, -1, (1, 2), (1, 2, 3), slice(None), slice(None, None, -1), slice(1, 1),
    (slice(None), 0), (..., 2), (slice(None, None, 2), slice(3, 0, -2)), (None, 1), (0, ..., None),
    (slice(None), slice(None), slice(0, 4, 3)), (slice(None), slice(None), slice(None, None, -1)),
    np.int64(2), (slice(-2, None), slice(1, 2), -1),
]  # fmt: skip
DTYPES = ["u1", ">i2", "f4", "c16", "datetime64[s]", "S3", [("x", "i4"), ("y", "f8", (2,))]]


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_indices_are_those_of_numpy(name, dtype, order):
    dtype = np.dtype(dtype)
    shape = (4, 5, 6)
    local = (
        np.frombuffer(np.random.default_rng(1).bytes(120 * dtype.itemsize), dtype)
        .reshape(shape)
        .copy(order)
    )
    shared = mcomp.put(name, local, order=order)
    assert (shared.order, shared.dtype, shared.shape) == (order, dtype, shape)
    for index in INDICES:
        found, expected = shared[index], local[index]
        assert (type(found), found.dtype, found.shape) == (
            type(expected),
            expected.dtype,
            expected.shape,
        ), index
        assert found.tobytes() == expected.tobytes(), index
        value = np.flip(local)[index]
        shared[index] = value
        local[index] = value
        assert shared[...].tobytes() == local.tobytes(), index


def test_fields_are_shared(name):
    shared = mcomp.create(name, 100, [("x", "i4"), ("y", "f8")])
    shared["y"] = np.arange(100)
    shared["x"] = 7
    assert shared[9].tolist() == (7, 9.0)


def test_sparse_parts_are_read_and_written(name):
    shared = mcomp.create(name, (300, 1000), "i8")
    shared[:, 5] = np.arange(300)
    assert shared[:, 5].tolist() == list(range(300))
    assert shared.read().sum() == 299 * 150


def test_wrong_indices_are_rejected(name):
    shared = mcomp.create(name, (3, 3))
    for index in ([0, 3], np.array([True, False]), [0.5], (0, 0, 0), 3, 1.5):
        with pytest.raises(IndexError):
            shared[index]
        with pytest.raises(IndexError):
            shared[index] = 1
    with pytest.raises(TypeError):
        shared + 1
    with pytest.raises(TypeError, match="Python objects"):
        mcomp.put(name + "o", [object()])


def test_errors_are_those_of_python(name):
    with pytest.raises(FileNotFoundError):
        mcomp.attach(name)
    mcomp.create(name, 3)
    with pytest.raises(FileExistsError) as caught:
        mcomp.create(name, 3)
    assert (caught.value.kind, caught.value.outcome) == ("exists", "fail")
    with pytest.raises(MemoryError):
        mcomp.create(name + "b", 1 << 40, "u1")
    with pytest.raises(ValueError, match="mode"):
        mcomp.attach(name, mode="r")[0] = 1
    with pytest.raises(ValueError, match="mode"):
        mcomp.attach(name, mode="r").fetch_add(0, 1)
    with pytest.raises(IndexError):
        mcomp.raw.read((name, 20), 8)


def test_a_replaced_array_is_seen_whole(name):
    mcomp.put(name, np.zeros(5000, "i8"))

    def replace():
        for value in range(1, 30):
            mcomp.put(name, np.full(5000, value), replace=True)

    with ThreadPoolExecutor(1) as pool:
        replacing = pool.submit(replace)
        while not replacing.done():
            _, [data] = mcomp._named_bytes.load(mcomp._default._core, name)
            assert len(set(np.frombuffer(data, "i8").tolist())) == 1
        replacing.result()


def _count(array, barrier):
    barrier.wait(TIMEOUT)
    for _ in range(200):
        array.fetch_add(3, 1)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_processes_share_an_array(name, method):
    array = mcomp.create(name, 10, "i8")
    context = multiprocessing.get_context(method)
    barrier = context.Barrier(4)
    processes = [context.Process(target=_count, args=(array, barrier)) for _ in range(4)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert [process.exitcode for process in processes] == [0] * 4
    assert array.read().tolist() == [0, 0, 0, 800, 0, 0, 0, 0, 0, 0]


def test_atomic_operations_have_the_type_of_the_array(name):
    array = mcomp.create(name, 2, "i8")
    assert array.fetch_add(0, -5) == 0
    assert array.fetch_add(0, 1) == -5
    assert array.compare_exchange(0, -4, 9)
    assert not array.compare_exchange(0, -4, 10)
    assert array[0] == 9
    with pytest.raises(ValueError, match="one int64"):
        array.fetch_add(..., 1)


def test_threads_share_a_cluster(name):
    array = mcomp.create(name, (16, 1000), "i4")
    errors = []

    def write(line):
        try:
            for value in range(20):
                array[line] = value
                assert (array[line] == value).all()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=write, args=(line,)) for line in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert (array.read() == 19).all()


def test_the_end_of_a_block_names_a_lost_lock(name):
    with (
        mcomp.connect() as client,
        pytest.raises(mcomp.errors.LockLostError, match=name),
        client.lock(name),
    ):
        client.close()


def test_locks_exclude_others(name):
    with mcomp.lock(name) as held:
        with pytest.raises(TimeoutError), mcomp.lock(name, timeout=0.1):
            pass
        mcomp.raw.alloc(8, name)
        held.raw.write(name, b"12345678")
    with mcomp.lock(name, timeout=0) as successor:
        # The block's server might not know of the new holder until that holder accesses the block.
        successor.raw.read(name)
        with pytest.raises(mcomp.errors.LockLostError):
            held.raw.write(name, b"too late")
    assert mcomp.raw.read(name) == b"12345678"


def test_threads_wait_and_meet(name):
    flag = mcomp.create(name, 1, "i8")
    with pytest.raises(TimeoutError):
        flag.wait(0, 0, timeout=0.01)
    with ThreadPoolExecutor(16) as pool:
        results = pool.map(
            lambda _: (flag.wait(0, 0, TIMEOUT), mcomp.barrier(name, 16, timeout=TIMEOUT)),
            range(16),
        )
        wait_until(lambda: flag.notify(0))
        with flag.map() as memory:
            memory[0] = -3
        flag.notify(0)
        assert [value for value, _ in set(results)] == [-3]


def test_a_batch_has_a_result_for_each_operation(name, cluster):
    array = mcomp.create(name, (2, 2), "i8")
    with mcomp.batch() as batch:
        batch.set(array, 1, [3, 4])
        batch.raw.write(name, b"\5")
        batch.raw.add(name, -1)
        batch.raw.read((name, 16), 1)
        assert not array[...].any()
    assert (batch.results, array[...].tolist()) == ([None, None, 5, b"\3"], [[4, 0], [3, 4]])

    def queue():
        batch.raw.add(name, 1)
        batch.raw.read(cluster.size, 1)

    with pytest.raises(mcomp.errors.UnknownOutcomeError, match="1 of 2"), batch:
        queue()
    assert [type(result) for result in batch.results] == [int, mcomp.errors.RangeError]


def test_a_batch_rejects_names_and_late_operations(name):
    array = mcomp.create(name, 2)
    with mcomp.batch() as batch, pytest.raises(TypeError, match=r"not a str: .* attach"):
        batch.get(name, 0)
    for late in lambda: batch.set(array, 0, 1), lambda: batch.raw.add(name, 1):
        with pytest.raises(ValueError, match="batch has ended"):
            late()


def test_an_array_can_end_with_its_client(name):
    with mcomp.connect() as client:
        client.create(name, 3, lifetime="process")[1] = 5
        assert mcomp.attach(name)[1] == 5
    assert mcomp.ls(name) == []


def test_replicated_memory_has_arrays():
    with mcomp.scratch(size="1MiB", replicas=3):
        array = mcomp.put("counts", np.arange(5000))
        assert (array.fetch_add(7, 1), array.wait(7, 7), array[6:9].tolist()) == (7, 8, [6, 8, 8])
        with array.map_copy() as even, array.map_copy() as odd:
            even[::2], odd[1::2] = -1, -2
            assert array[0] == 0
        assert array[...].tolist() == [-1, -2] * 2500
        with pytest.raises(ValueError, match="read-only"):
            even[0] = 1


def test_mapped_arrays_are_the_shared_memory(name):
    array = mcomp.put(name, np.arange(600_000.0).reshape(600, 1000))
    with array.map() as mapped:
        assert mapped.sum() == 599_999 * 300_000
        mapped[5:10] *= 2
        assert (array[5] == np.arange(5000, 6000) * 2).all()
        array[7] = 1
        assert (mapped[7] == 1).all()
    with array.map("r") as mapped, pytest.raises(ValueError, match="read-only"):
        mapped[0] = 1
    if has_version(np, 2):
        assert np.asarray(array, copy=False)[7, 7] == 1


def test_mapped_arrays_survive_a_fork(name):
    array = mcomp.put(name, np.arange(5000))
    with array.map() as mapped:

        def change():
            mapped[4000] += 5

        child = multiprocessing.get_context("fork").Process(target=change)
        child.start()
        child.join()
        assert child.exitcode == 0
        assert mapped[4000] == 4005


def test_shared_memory_has_the_interface_of_the_standard_library(name):
    memory = SharedMemory(name, create=True, size=100)
    other = SharedMemory(name)
    other.buf[3] = 7
    assert memory.buf[3] == 7
    array = np.ndarray(10, "u1", memory.buf)
    memory.close()
    assert memory.buf is None
    assert array[3] == 7
    other.close()
    other.unlink()
    with pytest.raises(FileNotFoundError):
        SharedMemory(name)


def test_lists_are_shared():
    values = ShareableList([1, 2.5, True, None, "text\0", b"bytes\0"])
    other = ShareableList(name=values.shm.name)
    other[0] = 9
    assert list(values) == [9, 2.5, True, None, "text\0", b"bytes\0"]
    assert list(pickle.loads(pickle.dumps(values))) == list(values)
    values.shm.unlink()


def test_a_list_has_its_items_as_soon_as_it_has_a_name(name, monkeypatch):
    seen = []

    def attach_first(*arguments):
        monkeypatch.undo()
        seen.extend(ShareableList(name=name))
        return mcomp._mapping_registry.new(*arguments)

    monkeypatch.setattr(mcomp._mapping_registry, "new", attach_first)
    assert list(ShareableList([1, "two"], name=name)) == seen == [1, "two"]


def test_values_are_not_changed_in_silence(name):
    with pytest.raises(TypeError, match="mask"):
        mcomp.put(name, np.ma.array([1, 2], mask=[0, 1]))
    array = mcomp.put(name, np.zeros(1, "i8"))
    for value in (0.9, "7"):
        with pytest.raises(TypeError):
            array.fetch_add(0, value)
        with pytest.raises(TypeError):
            array.compare_exchange(0, 0, value)
    assert array.fetch_add(0, np.int32(1)) == 0


@pytest.mark.parametrize("size", [12 << 10, 16 << 10, 1 << 20, 3 << 20])
def test_no_other_memory_takes_the_place_of_a_mapping_after_a_fork(name, size):
    mcomp.put(name, np.full(size, 7, "u1"))
    code = """
import mmap, os, numpy as np
memory = mcomp.attach(sys.argv[1]).mapped()
if os.fork() == 0:
    if os.fork() == 0:
        print(memory.max())
    os._exit(0)
"""
    # This handler runs before that of the package.
    handler = f"lambda: kept.extend(mmap.mmap(-1, {size}) for _ in range(50))"
    early = f"import os; kept = []; os.register_at_fork(after_in_child={handler})"
    assert run(sys.executable, "-uc", f"{early}\nimport mcomp, sys{code}", name) == "7"
