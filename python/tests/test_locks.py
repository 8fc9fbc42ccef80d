"""A thread that has lost the lock of its `with` block changes nothing."""

import contextlib
import os
import uuid
from concurrent.futures import ThreadPoolExecutor

import dask.array
import mcomp
import numpy as np
import pytest
from mcomp.errors import LockLostError
from support import TIMEOUT, command, wait_until


def lose_locks(client):
    """Ends the client's session, as a long pause would. The client doesn't know it yet."""
    command("session", "end", str(uuid.UUID(int=client._core.session_id())))


@contextlib.contextmanager
def lost_lock(client):
    """Runs a block to its end, although its lock is lost from the start."""
    with contextlib.ExitStack() as block:
        block.enter_context(client.lock("lock"))
        lose_locks(client)
        yield
        with pytest.raises(LockLostError, match="before its `with` block finished"):
            block.close()


def in_batch(client, queue):
    with client.batch() as batch:
        queue(batch)


def in_mapped_copy(array):
    with array.map_copy() as copy:
        copy[0] = 1


def writes_of(client):
    """Creates some values, and returns each kind of call that changes them."""
    array = client.create("array", 4, "i8", replace=True)
    rows = client.create("rows", 0, "i8", maxshape=100, replace=True)
    keyed = client.create("keyed", 4, "i8", replace=True)
    keyed.add_at(0, 1, once="earlier")
    client.put("removed", b"1", replace=True)
    freed = client.raw.alloc(8)
    saved = client.snapshot(temporary=True)
    chunks = dask.array.ones(4, dtype="i8", chunks=2)
    raw = client.raw
    return {
        "element": lambda: array.write(0, 1),
        "stride": lambda: array.write(slice(None, None, 2), 1),
        "index array": lambda: array.write([3, 0], [1, 2]),
        "fill": lambda: array.write(..., 1),
        "add_at": lambda: array.add_at([0], 1),
        "max_at": lambda: array.max_at([0], 1),
        "keyed add_at": lambda: keyed.add_at(0, 1, once="late"),
        "fetch_add": lambda: array.fetch_add(0, 1),
        "compare_exchange": lambda: array.compare_exchange(0, 0, 1),
        "signal": lambda: array.write(0, 1, signal=(array, 1)),
        "strided signal": lambda: array.write([2, 0], 1, signal=(array, 1)),
        "barrier": lambda: array.barrier(0, 1),
        "map_copy": lambda: in_mapped_copy(array),
        "batch": lambda: in_batch(client, lambda batch: batch.set(array, 0, 1)),
        "keyed batch": lambda: in_batch(client, lambda batch: batch.add_at(keyed, 0, 1, once=1)),
        "forget": keyed.forget,
        "raw.write": lambda: raw.write("array", b"1"),
        "raw.fill": lambda: raw.fill("array", 8, 1),
        "raw.add": lambda: raw.add("array", 1),
        "raw.compare_exchange": lambda: raw.compare_exchange("array", 0, 1),
        # These need a session, so they also make the client notice that it has lost its own.
        "append": lambda: rows.append(1),
        "keyed append": lambda: rows.append(1, once="late"),
        "resize": lambda: rows.resize(5),
        "Dask chunks": lambda: array.write(..., chunks),
        "Dask additions": lambda: array.add_at(..., chunks),
        "one Dask chunk": lambda: array.add_at(..., chunks.rechunk(4)),
        "raw.free": lambda: raw.free(freed),
        "remove": lambda: client.remove("removed"),
        "put": lambda: client.put("array", np.ones(4), replace=True),
        "put of an object": lambda: client.put("array", {"step": 1}, replace=True),
        "create": lambda: client.create("array", 1, replace=True),
        "restore": lambda: saved.restore("array", to="restored"),
    }


def contents():
    values = {name: np.asarray(mcomp.get(name)).tolist() for name in mcomp.ls()}
    return values, mcomp.attach("keyed").pending(["earlier", "late", 1])


@pytest.fixture
def one_server():
    """With only one server, none can lag behind the loss of a lock."""
    with mcomp.scratch(1):
        yield


@pytest.mark.usefixtures("one_server")
@pytest.mark.parametrize("is_same_client", [True, False])
def test_a_former_holder_changes_nothing(is_same_client):
    with mcomp.connect() as holder, mcomp.connect() as other:
        writes = writes_of(holder if is_same_client else other)
        before = contents()
        with lost_lock(holder):
            # In the first round, the servers have to refuse. In the second, the holder knows.
            for _ in range(2):
                for kind, write in writes.items():
                    with pytest.raises(mcomp.Error) as raised:
                        write()
                    # A failure in one of several Dask chunks always admits to a partial write.
                    error = raised.value.__cause__ if "Dask" in kind else None
                    assert isinstance(error or raised.value, LockLostError), kind
                    assert contents() == before, kind
                wait_until(lambda: is_same_client or holder._core.session_id() is None)


@pytest.mark.usefixtures("one_server")
@pytest.mark.parametrize("is_same_client", [True, False])
def test_a_holder_can_write(is_same_client):
    with mcomp.connect() as holder, mcomp.connect() as other:
        writes = writes_of(holder if is_same_client else other)
        with holder.lock("outer"), other.lock("inner"):
            for write in writes.values():
                write()
        assert mcomp.ls() == ["array", "keyed", "restored", "rows"]
        assert mcomp.get("keyed").tolist() == [3, 0, 0, 0]
        assert mcomp.get("rows").tolist() == [1, 1, 0, 0, 0]


@pytest.mark.usefixtures("one_server")
@pytest.mark.parametrize("is_same_client", [True, False])
def test_an_inner_lock_does_not_hide_the_loss_of_an_outer_one(is_same_client):
    array = mcomp.create("array", 1)
    with mcomp.connect() as outer, mcomp.connect() as other:
        inner = outer if is_same_client else other
        with lost_lock(outer), inner.lock("inner") as held:
            for target in array, held.attach("array"):
                with pytest.raises(LockLostError):
                    target[0] = 1
    assert array[0] == 0


@pytest.mark.usefixtures("one_server")
def test_a_lock_fences_only_the_writes_of_its_thread_and_cluster(cluster, name):
    array, elsewhere = mcomp.create("array", 4), cluster.create(name, 1)
    with mcomp.connect() as holder, lost_lock(holder), ThreadPoolExecutor(1) as pool:
        pool.submit(array.write, 0, 1).result(TIMEOUT)
        if not (child := os.fork()):
            try:
                array[1] = 1
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        with array.map() as memory:
            memory[2] = 1
        elsewhere[0] = 1
        in_batch(mcomp, lambda batch: batch.get(array, 0))
        assert array[:].tolist() == [1, 1, 1, 0]
    array[3] = 1
    assert elsewhere[0] == 1


@pytest.mark.usefixtures("one_server")
def test_blocks_can_end_in_any_order_and_on_any_thread():
    array = mcomp.create("array", 1)
    first, second = mcomp.lock("first"), mcomp.lock("second")
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    array[0] += 1
    with ThreadPoolExecutor(1) as pool:
        pool.submit(second.__exit__, None, None, None).result(TIMEOUT)
    array[0] += 1
    assert array[0] == 2


@pytest.mark.filterwarnings("ignore:.*has replicas")
@pytest.mark.parametrize(("replicas", "threads"), [(1, 64), (3, 8)])
def test_threads_take_turns(replicas, threads):
    with mcomp.scratch(3, "4MiB", replicas=replicas):
        totals, keyed = mcomp.create("totals", 4, "i8"), mcomp.create("keyed", 1, "i8")

        def add(number):
            with mcomp.lock(f"total{number % 4}", timeout=TIMEOUT):
                totals[number % 4] += 1
                keyed.add_at(0, 1, once=number)
            # The key tables that we share must not keep the token of a lock that has ended.
            keyed.add_at(0, 1, once=(number, "unlocked"))

        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(add, range(threads)))
        assert (totals[:].tolist(), keyed[0]) == ([threads // 4] * 4, 2 * threads)
