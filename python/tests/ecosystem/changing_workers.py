"""A job for test_workers.py, whose workers change while its scratch clusters run. It prints a line
when it is ready for a change, and continues when it reads one.
"""

import socket
import sys

import mcomp
import numpy as np
import pytest

SHAPE = (6, 4096)


def wait_for_the_test(event):
    print(event, file=sys.__stdout__, flush=True)
    sys.stdin.readline()


def add_one(array):
    """Uses a pickled array, whose cluster does not have to be the default one."""
    array.add_at(..., 1, once=False)
    return socket.gethostname()


def use_names():
    """Uses the default cluster in each way. It leaves a pager and a copy of an object behind."""
    assert mcomp.local_server() is None
    counts = mcomp.attach("counts")
    mcomp.kept = mcomp.get("object"), counts.mapped()
    step, memory = mcomp.kept
    memory += step["by"]
    mcomp.sync(memory)
    return socket.gethostname()


def create_names():
    mcomp.put("object", {"by": np.full(SHAPE, 10)})
    return mcomp.create("counts", SHAPE, "i8", split=True)


def on_dask():
    from distributed import Client

    def on_late_worker(function, *arguments):
        return client.submit(function, *arguments, workers="192.0.2.5", pure=False).result()

    client = Client("m0:8786")
    client.wait_for_workers(3)
    with (
        mcomp.scratch(size="1MiB", on=client, replicas=3) as safe_cluster,
        mcomp.scratch(size="1MiB", on=client) as cluster,
    ):
        replicated = safe_cluster.create("counts", SHAPE, "i8", split=True)
        counts = create_names()

        wait_for_the_test("join")
        client.wait_for_workers(4)
        assert on_late_worker(use_names) == "m4"
        assert on_late_worker(add_one, counts) == "m4"
        assert on_late_worker(add_one, replicated) == "m4"
        assert (counts[...] == 11).all()
        assert len(cluster.status()) == 3

        *kept, lost = counts.shards
        assert lost.host == "192.0.2.4"
        wait_for_the_test("leave")
        # The error belongs to the task, and the worker goes on to the next ones.
        failing = client.submit(np.sum, counts, workers="192.0.2.5", pure=False)
        with pytest.raises(mcomp.errors.ClusterLostError, match="192.0.2.4"):
            counts[lost.rows]
        with pytest.raises(mcomp.errors.ClusterLostError, match="192.0.2.4"):
            failing.result()
        for shard in kept:
            assert (counts[shard.rows] == 11).all()
        assert on_late_worker(add_one, replicated) == "m4"
        assert (replicated[...] == 2).all()


def on_ray():
    import ray

    def on_late_worker(function, *arguments):
        task = ray.remote(max_retries=0, resources={"node:192.0.2.2": 0.01})(function)
        return ray.get(task.remote(*arguments))

    ray.init("auto", log_to_driver=False)
    with (
        mcomp.scratch(size="1MiB", on="ray") as older_cluster,
        mcomp.scratch(size="1MiB", on="ray") as cluster,
    ):
        older = older_cluster.create("counts", SHAPE, "i8")
        counts = create_names()

        wait_for_the_test("join")
        # The node first hears of one cluster through a pickle, and of the other through a name.
        assert on_late_worker(add_one, older) == "m1"
        assert on_late_worker(use_names) == "m1"
        assert on_late_worker(add_one, counts) == "m1"
        assert (older[...] == 1).all()
        assert (counts[...] == 11).all()
        assert len(cluster.status()) == 1


if __name__ == "__main__":
    # The schedulers print too.
    sys.stdout = sys.stderr
    {"dask": on_dask, "ray": on_ray}[sys.argv[1]]()
