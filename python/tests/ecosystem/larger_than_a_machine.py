"""The Dask job of test_containers.py, whose array is larger than each of its first machines."""

import tempfile

import mcomp
import numpy as np
from distributed import Client

LENGTH = (304 << 20) // 8
STEP = 100_000


def count(number, hits):
    hits.add_at(np.arange(0, LENGTH, STEP), 1, once=f"part-{number}")


def take_memory_on_first_machine(dask_worker):
    if "192.0.2.2:" in dask_worker.address:
        dask_worker.ballast = b"x" * (80 << 20)


def run(scheduler, machines, parts, folder):
    with Client(scheduler, timeout=120) as client:
        client.wait_for_workers(machines)
        with mcomp.scratch(on=client, resume=folder) as cluster:
            hits = mcomp.attach("hits") if cluster.resumed else mcomp.create("hits", LENGTH, "i8")
            assert len({shard.server for shard in hits.shards}) == machines
            client.gather(client.map(count, parts, hits=hits))
            assert (hits[::STEP] == parts.stop).all()
            return [shard.span for shard in hits.shards]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as saved:
        run("m0:8786", 3, range(6), saved)
        # The first job has counted half of these parts already.
        spans = run("m0:8788", 2, range(3, 9), saved)
        with Client("m0:8788") as large:
            large.run(take_memory_on_first_machine)
        assert run("m0:8788", 2, range(6, 12), saved) != spans
