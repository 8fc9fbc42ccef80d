"""Arrays on chosen servers, split arrays, and their shards."""

import os
import pickle
from concurrent.futures import ThreadPoolExecutor

import mcomp
import numpy as np
import pytest
from support import MACHINES, TIMEOUT, command, program, wait_until


def placement(array):
    return [(shard.server, shard.span.start, shard.span.stop) for shard in array.shards]


def numbers(*shape):
    return np.arange(np.prod(shape), dtype="i8").reshape(shape)


@pytest.mark.parametrize(
    ("shape", "options", "expected"),
    [
        ((3000, 50), {"split": True}, [(0, 0, 1024), (1, 1024, 2048), (2, 2048, 3000)]),
        ((300, 50), {"split": True}, [(0, 0, 103), (1, 103, 205), (2, 205, 300)]),
        ((4, 512), {"split": np.array([2, 0])}, [(2, 0, 2), (0, 2, 4)]),
        ((2, 1250), {"split": True}, [(0, 0, 1), (1, 1, 2)]),
        ((513,), {"split": range(1, 3)}, [(1, 0, 512), (2, 512, 513)]),
        ((24, 50), {"split": True, "align_rows": True}, [(0, 0, 8), (1, 8, 16), (2, 16, 24)]),
        ((10,), {"split": [2, 1]}, [(2, 0, 10)]),
        ((0, 5), {"split": True}, [(0, 0, 0)]),
        ((5, 0), {"split": [1, 2]}, [(1, 0, 5)]),
        ((0, 5), {"server": 2}, [(2, 0, 0)]),
        ((700, 3), {"server": 1}, [(1, 0, 700)]),
    ],
)
def test_shards_tile_the_rows(name, shape, options, expected):
    data = numbers(*shape)
    assert placement(mcomp.create(name, shape, "i8", lifetime="process", **options)) == expected
    array = mcomp.put(name, data, replace=True, **options)
    assert placement(array) == expected
    assert mcomp.attach(name).shards == array.shards
    for shard in array.shards:
        np.testing.assert_array_equal(shard.array[...], data[shard.rows])
        assert placement(shard.array) == [(shard.server, 0, len(shard.array))]
        assert shard.is_local
    np.testing.assert_array_equal(array.local[...], data)
    np.testing.assert_array_equal(array.to_dask().compute(), data)
    assert data.size == 0 or "align_rows" in options or mcomp.raw.read(name) == data.tobytes()


def test_an_array_without_dimensions_has_one_shard(name):
    array = mcomp.put(name, np.array(7), server=2)
    [shard] = array.shards
    assert (shard.server, shard.array[()], array.local[()], array.to_dask().compute()) == (
        2,
        7,
        7,
        7,
    )
    assert array[shard.index] == 7


@pytest.mark.parametrize(
    ("shape", "options", "error"),
    [
        (8, {"server": 3}, ValueError),
        (8, {"server": -1}, ValueError),
        (8, {"server": True}, TypeError),
        (8, {"server": 0, "split": True}, ValueError),
        (8, {"split": [0, 3]}, ValueError),
        (8, {"split": [1, 1]}, ValueError),
        (8, {"split": []}, ValueError),
        (8, {"split": [0.0]}, TypeError),
        (8, {"split": 2}, TypeError),
        ((), {"split": True}, ValueError),
        ((), {"split": True, "order": "F"}, ValueError),
    ],
)
def test_a_bad_placement_creates_nothing(name, shape, options, error):
    with pytest.raises(error):
        mcomp.create(name, shape, **options)
    assert mcomp.ls(name) == []


def test_named_servers_are_a_demand():
    with mcomp.scratch(3, "1MiB"):
        mcomp.create("filler", 900 << 10, "u1", server=1)
        for options in {"server": 1}, {"split": [0, 1, 2]}:
            with pytest.raises(MemoryError, match="server 1"):
                mcomp.create("array", 600 << 10, "u1", **options)
        # The failed calls have left nothing.
        mcomp.create("array", 2 << 20, "u1", split=[0, 2])


def test_an_object_is_placed_by_its_bytes():
    with mcomp.scratch(2, "1MiB"):
        value = {"bytes": os.urandom(1500 << 10)}
        with pytest.raises(MemoryError, match="server 1"):
            mcomp.put("object", value, server=1)
        mcomp.put("object", value, split=[1, 0])
        assert mcomp.get("object") == value


def test_replicated_arrays_are_split_by_home_server():
    with mcomp.scratch(3, "1MiB", replicas=3):
        data = numbers(300, 50)
        array = mcomp.put("array", data, split=[2, 0])
        assert [shard.server for shard in array.shards] == [2, 0]
        with array.shards[1].array.map_copy() as rows:
            rows += 1
        data[array.shards[1].rows] += 1
        assert (array[...] == data).all()


def test_a_shard_is_an_array_of_the_same_memory(name):
    model = numbers(300, 50)
    array = mcomp.put(name, model, split=[2, 0, 1])
    shard = array.shards[1]
    part, rows = pickle.loads(pickle.dumps(shard)).array, model[shard.rows]

    # The last row of this shard ends on the next server.
    part[-1] = rows[-1] = -1
    part[::7, 3] = rows[::7, 3] = -2
    part[[5, -1], 1:] = rows[[5, -1], 1:] = -1
    part.add_at([0, -1, 0], 3)
    np.add.at(rows, [0, -1, 0], 3)
    assert (part[[-1, 0]] == rows[[-1, 0]]).all()
    assert part.fetch_add((-1, -1), 5) == 2
    rows[-1, -1] += 5
    with mcomp.batch() as batch:
        batch.set(part, (0, 0), -3)
        rows[0, 0] = -3
    with part.map_copy() as copy:
        copy[1] = rows[1] = -4
    with part.map(prefetch=True) as memory:
        memory[2] = rows[2] = -5
        assert np.shares_memory(memory, array.mapped())
    np.testing.assert_array_equal(array[...], model)

    with pytest.raises(IndexError):
        part[len(rows)] = 0
    with pytest.raises(ValueError, match="mode='r'"):
        mcomp.attach(name, mode="r").shards[1].array[0] = 0
    mcomp.remove(name)
    with pytest.raises(FileNotFoundError):
        part[0]


def test_threads_use_extents_in_opposite_orders(name):
    orders = [[0, 1, 2], [2, 1, 0]]
    with mcomp.scratch(3, "1MiB"), ThreadPoolExecutor(100) as threads:
        arrays = [
            mcomp.create(f"{name}/{order[0]}", (3, 512), "i8", split=order) for order in orders
        ]

        def count(number):
            array = arrays[number % 2]
            array.add_at(..., 1)
            return array[...].min()

        # There are more threads than connections, so calls wait for each other.
        assert min(threads.map(count, range(600), timeout=TIMEOUT)) > 0
        assert all((array[...] == 300).all() for array in arrays)


FORKED = """
import os
memory = mcomp.attach(sys.argv[1]).mapped()
mcomp.remove(sys.argv[1])
memory += 1
if os.fork() == 0:
    memory += 1
    mcomp.sync(memory)
    os._exit(0)
print(os.wait()[1], (memory.ravel() - range(memory.size) == 2).all())
"""


@MACHINES
def test_one_pointer_outlasts_a_removal_and_a_fork(name, machine):
    mcomp.put(name, numbers(300, 50), split=[2, 0, 1])
    with program(FORKED, name, env=os.environ | machine) as process:
        assert process.communicate(timeout=TIMEOUT)[0] == "0 True\n"


def test_a_shard_is_mapped_while_another_server_is_down():
    # Each attempt to map the whole array waits for the dead server until the timeout.
    with mcomp.scratch(3, "1MiB") as cluster, mcomp.connect(cluster.config, timeout=3) as hasty:
        model = numbers(300, 50)
        mcomp.put("array", model, split=[2, 0, 1])
        array = hasty.attach("array")
        shard = array.shards[2]
        command("kill", "2")
        wait_until(lambda: "error" in mcomp.status()[2])
        with pytest.raises(ConnectionError):
            array.mapped()
        with shard.array.map(prefetch=True) as memory:
            memory += 1
            assert np.shares_memory(memory, shard.array.mapped("r"))
            reader = hasty.attach("array", mode="r")
            assert np.shares_memory(memory, reader.shards[2].array.mapped())
            with pytest.raises(mcomp.errors.MapError, match="delete the views"):
                reader.mapped()
        assert (array[shard.rows] == model[shard.rows] + 1).all()
        del memory
        with pytest.raises(ConnectionError):
            reader.mapped()


def test_a_mapped_buffer_may_overlap_the_extents():
    with mcomp.scratch(2, "5MiB"):
        # The second extent has the lower addresses, and a call with a mapped buffer has parts of 4
        # MiB.
        model = numbers(10 << 17)
        array = mcomp.put("array", model, split=[1, 0])
        memory, half = array.mapped(), len(model) // 2
        for early, late in [(slice(-9), slice(9, None)), (slice(9, None), slice(-9))]:
            array[early] = memory[late]
            model[early] = model[late].copy()
            array.read(early, out=memory[late])
            model[late] = model[early].copy()
            assert (memory == model).all()
        # As plain addresses, the two extents have changed places.
        memory[:] = model = numbers(10 << 17)
        mcomp.raw.write(0, memory)
        assert (array[...] == np.roll(model, half)).all()


@pytest.mark.parametrize("data", [numbers(300, 50), numbers(300, 50).T], ids=["C", "F"])
def test_shards_return_with_a_restore(data):
    with mcomp.scratch(2, "1MiB"):
        before = placement(
            mcomp.put("array", data, order="F" if data.flags.fnc else "C", split=[1, 0])
        )
        snapshot = command("snapshot", "create", "--temporary")
        assert (mcomp.open_snapshot(snapshot)["array"].to_dask().compute() == data).all()
        mcomp.remove("array")
        command("restore", snapshot)
        mcomp.reconnect()
        assert placement(mcomp.attach("array")) == before
        assert (mcomp.attach("array")[...] == data).all()


def test_an_array_in_order_f_may_span_servers():
    with mcomp.scratch(2, "64KiB"):
        data = np.asfortranarray(numbers(100, 100))
        array = mcomp.put("array", data, order="F")
        assert placement(array) == [(0, 0, 52), (1, 52, 100)]
        assert (array.to_dask((30, 70)).compute() == data).all()


@pytest.mark.parametrize("shape", [(300, 50), (1024, 4, 3), (2, 1250), (1500,), (0, 5), (5, 0)])
def test_order_f_is_split_like_its_transpose(name, shape):
    data = numbers(*shape).T
    twin = mcomp.create(f"{name}/twin", shape, "i8", split=[2, 0, 1])
    array = mcomp.create(name, data.shape, "i8", order="F", split=[2, 0, 1])
    array[...] = data
    assert placement(array) == placement(twin)
    for shard in pickle.loads(pickle.dumps(array.shards)):
        assert shard.axis == data.ndim - 1
        assert shard.array.shape == data[shard.index].shape
        np.testing.assert_array_equal(shard.array[...], data[shard.index])
        assert placement(shard.array) == [(shard.server, 0, shard.array.shape[-1])]
    np.testing.assert_array_equal(array.local[...], data)


def test_a_shard_of_columns_is_an_array_of_the_same_memory(name):
    model = numbers(300, 50).T
    array = mcomp.put(name, model, order="F", split=True)
    shard = array.shards[1]
    part, columns = pickle.loads(pickle.dumps(shard.array)), model[shard.index]

    part[::7, -1] = columns[::7, -1] = -1
    part.add_at(3, 5)
    columns[3] += 5
    with part.map_copy() as copy:
        copy[1] = columns[1] = -2
    with part.map() as memory:
        memory[2] = columns[2] = -3
        assert memory.flags.f_contiguous
        np.testing.assert_array_equal(pickle.loads(pickle.dumps(memory[:, 1:])), columns[:, 1:])
    np.testing.assert_array_equal(array[...], model)
    assert "columns=103:205" in repr(part)
    with pytest.raises(ValueError, match="order 'F'.*`index`"):
        _ = shard.rows
    np.testing.assert_array_equal(part.local[...], model[:, 103:205])
