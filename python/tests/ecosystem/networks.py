"""Programs for test_networks.py. The first argument names the function to run."""

import os
import sys

import mcomp
import pages
import pytest
from support import ROOT

GUIDE = ROOT / "docs/how-to/networks.md"
WIRE = ["192.0.2.1", "192.0.2.2"]
CABLE = ["198.51.100.1", "198.51.100.2"]


def server_hosts():
    return [shard.host for shard in mcomp.create("wide", 9999, split=True, exist_ok=True).shards]


def follow_guide(number, **names):
    """Runs one of the guide's jobs."""
    jobs = [block.code for block in pages.blocks(GUIDE.read_text()) if block.tester]
    names |= {"mcomp": mcomp, "__name__": "__main__"}
    exec(jobs[number], names)
    assert names["result"].tolist() == [1, 0, 0, 1]


def dask_outside():
    from distributed import Client

    with Client("m0:8786") as client:
        client.wait_for_workers(2)
        with pytest.raises(ConnectionError, match=r"cannot connect to .* task, .*worker_client"):
            mcomp.scratch(on=client)
        follow_guide(0, client=client)


def dask_on_login_node():
    from distributed import Client

    # A connection through loopback shows nothing, so the route to the workers decides.
    for scheduler in "m0:8786", "localhost:8786":
        with Client(scheduler) as client, mcomp.scratch(workers=client):
            assert server_hosts() == WIRE[:1]


def ray_outside():
    import ray

    ray.init("ray://192.0.2.1:10000")
    with pytest.raises(ConnectionError, match=r"cannot connect to .*ray://.* task"):
        mcomp.scratch(on="ray")
    follow_guide(1, ray=ray)


def ray_on_login_node():
    import ray

    ray.init("192.0.2.1:6379")
    with mcomp.scratch(workers="ray"):
        assert server_hosts() == WIRE[:1]


def torch_rank():
    import torch.distributed as dist

    dist.init_process_group("gloo")
    for variable, value, expected in [
        ("NCCL_SOCKET_IFNAME", "^wire", CABLE),
        ("NCCL_SOCKET_IFNAME", "missing,wi", WIRE),
        ("GLOO_SOCKET_IFNAME", "ib0", CABLE),
    ]:
        os.environ[variable] = value
        with mcomp.scratch(on="torch"):
            assert server_hosts() == expected
            dist.barrier()


def mpi_rank():
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    # The second cluster needs ports on which the connections of the first still linger.
    for _ in range(2):
        with mcomp.scratch(on=world, ports="9000:9003"):
            assert server_hosts() == CABLE
            world.barrier()
        world.barrier()
    with pytest.raises(ConnectionError, match="rank 0's machine needs 1 more port"):
        mcomp.scratch(on=world, ports="9100:9102")


if __name__ == "__main__":
    globals()[sys.argv[1]]()
