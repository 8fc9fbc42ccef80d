"""Redis, Ray and Dask on the machines of a lab. Their processes end with the lab."""

import os
import socket
import subprocess
import sys

import lab

REDIS_PORT = 6380
RAY_PORT = 6379
DASK_PORT = 8786


def _start(machine, *words):
    """Starts a program that runs until the lab ends. Its messages go to a file of the lab."""
    with open(lab.FOLDER / f"{machine}.log", "ab") as log:
        return subprocess.Popen(
            lab.command_on(machine, *words), stdout=log, stderr=log, cwd=lab.FOLDER
        )


def start_redis(machine):
    _start(
        machine, "redis-server", "--port", str(REDIS_PORT), "--protected-mode", "no", "--save", ""
    )


def redis(machine):
    """A client of the Redis on that machine, which may still be starting."""
    import redis
    from redis.backoff import ConstantBackoff
    from redis.retry import Retry

    client = redis.Redis(f"m{machine}", REDIS_PORT, retry=Retry(ConstantBackoff(0.1), 300))
    client.ping()
    return client


def start_ray(machines, store_bytes):
    """Starts a node on each of the first machines. Machine 1 has the resource "m1", and so on."""
    os.environ |= {
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_AUTH_TOKEN": os.urandom(16).hex(),
        "RAY_TMPDIR": str(lab.FOLDER),
    }
    for machine in range(machines):
        head = (
            ["--head", f"--port={RAY_PORT}", "--include-dashboard=false"]
            if machine == 0
            else [f"--address={_ray_head()}"]
        )
        resources = [
            "--num-cpus=1",
            f'--resources={{"m{machine}": 100}}',
            f"--object-store-memory={store_bytes}",
        ]
        address = f"--node-ip-address={socket.gethostbyname(f'm{machine}')}"
        if (
            _start(
                machine,
                sys.executable,
                "-m",
                "ray.scripts.scripts",
                "start",
                address,
                *head,
                *resources,
            ).wait()
            != 0
        ):
            raise ChildProcessError((lab.FOLDER / f"{machine}.log").read_text())


def ray():
    """The module `ray`, connected to the node of this machine."""
    import ray

    ray.init(
        _ray_head(),
        _node_ip_address=socket.gethostbyname(socket.gethostname()),
        log_to_driver=False,
    )
    return ray


def _ray_head():
    return f"{socket.gethostbyname('m0')}:{RAY_PORT}"


def start_dask(scheduler, workers):
    """Starts the scheduler on one machine, and a worker with one thread on each of the machines
    `workers`.
    """
    os.environ["DASK_TEMPORARY_DIRECTORY"] = str(lab.FOLDER)
    dask = [sys.executable, "-m", "dask"]
    _start(scheduler, *dask, "scheduler", f"--port={DASK_PORT}", "--no-dashboard")
    for machine in workers:
        _start(
            machine,
            *dask,
            "worker",
            f"m{scheduler}:{DASK_PORT}",
            "--nthreads=1",
            "--no-nanny",
            "--no-dashboard",
        )


def dask(scheduler, workers):
    """A client of the scheduler on that machine, when it has this number of workers."""
    from distributed import Client

    client = Client(f"m{scheduler}:{DASK_PORT}", timeout=lab.TIMEOUT_S)
    client.wait_for_workers(workers, lab.TIMEOUT_S)
    return client
