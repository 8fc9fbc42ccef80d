"""A job for test_leaving.py, which runs the manual's loop while one of its machines leaves.

Each task records in `runs/` in which cluster it has finished. The job pauses halfway, until the
test has removed a machine.
"""

import sys
import time
from pathlib import Path

import mcomp
import numpy as np

PATHS = list(range(24))
SHAPE = (6, 4096)
PAUSE_AFTER = 9
HOME = Path.cwd()


def values_of(path):
    return np.random.default_rng(path).integers(100, size=SHAPE)


def grid(path, total):
    cluster = total._storage.handle.name
    if len(list(HOME.glob("runs/*"))) >= PAUSE_AFTER:
        (HOME / f"paused-{path}").touch()
        while not (HOME / "go").exists():
            time.sleep(0.01)
    total.add_at(..., values_of(path), once=path)
    (HOME / f"runs/{path} {cluster}").touch()


def on_dask(loop):
    from distributed import Client

    client = Client("m0:8786")
    client.wait_for_workers(3)
    exec(loop, {"mcomp": mcomp, "client": client, "grid": grid, "paths": PATHS, "shape": SHAPE})


def on_ray(_):
    import ray

    ray.init("auto", log_to_driver=False)
    task = ray.remote(grid)
    for attempt in range(3):
        try:
            with mcomp.scratch(on="ray", resume="saved", every="5min"):
                total = mcomp.create("total", SHAPE, split=True, exist_ok=True)
                ray.get([task.remote(path, total) for path in total.pending(PATHS)])
            break
        except mcomp.errors.ClusterLostError:
            if attempt == 2:
                raise


if __name__ == "__main__":
    (HOME / "runs").mkdir()
    print("started", flush=True)
    sys.stdout = sys.stderr
    {"dask": on_dask, "ray": on_ray}[sys.argv[1]](sys.argv[2])
    with mcomp.scratch(1, resume="saved"):
        assert np.array_equal(mcomp.get("total"), sum(map(values_of, PATHS)))
