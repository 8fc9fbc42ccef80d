"""A job for test_jobs.py: it creates a cluster, uses it on all machines, prints a line, and ends
with its stdin.
"""

import os
import pickle
import socket
import subprocess
import sys
import time
from pathlib import Path

import mcomp
import numpy as np

sys.path.append(str(Path(__file__).parents[1]))
from support import wait_for_exit


def visit(array):
    """Runs on each machine. It leaves a pager and a copy behind."""
    mcomp.kept = mcomp.get("object"), np.asarray(mcomp.attach("counts"), copy=False)
    array.fetch_add(0, mcomp.kept[0]["one"])
    return socket.gethostname()


def visit_by(*prefix):
    """A pickle needs no variable."""
    code = (
        "import pickle, socket, sys; pickle.load(sys.stdin.buffer).fetch_add(0, 1); "
        "print(socket.gethostname())"
    )
    return lambda array: subprocess.check_output(
        [*prefix, sys.executable, "-c", code], input=pickle.dumps(array)
    )


def on_ssh():
    def visit_all(array):
        return [
            visit_by("sh", "-c", f'ssh {host} "$0" "$1" "\'$2\'"')(array).decode().strip()
            for host in hosts
        ]

    hosts = ["m0", "m1"]
    return hosts, visit_all


def on_slurm():
    def visit_all(array):
        return [
            visit_by("srun", "-N1", "-n1", "-w", node)(array).decode().strip()
            for node in ["m0", "m1"]
        ]

    return "slurm", visit_all


def on_dask():
    from distributed import Client

    def visit_all(array):
        # The nannies kill the workers that have started the node daemons.
        client.restart()
        return set(client.run(visit, array).values())

    client = Client("m0:8786")
    client.wait_for_workers(3)
    return client, visit_all


def on_ray():
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    def on_all(function, *arguments):
        task = ray.remote(max_retries=0)(function)
        strategies = [
            NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in ray.nodes()
        ]
        return [
            task.options(scheduling_strategy=strategy).remote(*arguments) for strategy in strategies
        ]

    def visit_all(array):
        # These workers have started the node daemons.
        ray.wait(on_all(lambda: os.kill(os.getpid(), 9)), num_returns=2)
        return ray.get(on_all(visit, array))

    ray.init("auto", log_to_driver=False)
    return "ray", visit_all


def kill_and_await_restart(cluster):
    """Kills this machine's server and snapshot process. A snapshot then needs both of them back."""
    before = {server["pid"] for server in cluster.status()}
    pattern = " (server|snapshotter) --id "
    pids = subprocess.check_output(["pgrep", "-f", pattern], text=True).split()
    subprocess.check_call(["pkill", "-KILL", "-f", pattern])
    # Until the old snapshot process has exited, its port still accepts our connection.
    wait_for_exit(*pids)
    while True:
        after = {server.get("pid") for server in cluster.status()}
        if None not in after and after != before:
            break
        time.sleep(0.01)
    cluster.snapshot(temporary=True)


def main(launcher):
    # Ray prints the deaths of workers.
    result, sys.stdout = sys.stdout, sys.stderr
    on, visit_all = globals()[f"on_{launcher}"]()
    with mcomp.scratch(size="1MiB", on=on) as cluster:
        assert len(cluster.status()) == 2
        kill_and_await_restart(cluster)
        counts = mcomp.create("counts", 1, "i8")
        mcomp.put("object", {"one": 1})
        assert sorted(visit_all(counts)) == ["m0", "m1"]
        visits = counts[0]
        assert visits >= 2
        secret = Path(cluster.config).with_name("mcomp.secret").read_text().split()[-1]
        print(os.getpid(), secret, file=result, flush=True)
        sys.stdin.read()
        assert counts[0] == visits
        assert not any("error" in server for server in cluster.status())


if __name__ == "__main__":
    main(sys.argv[1])
