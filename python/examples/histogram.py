"""Build a 2D histogram from many Dask tasks, each of which adds its points to one shared array.

A task's points can fall anywhere in the histogram. With a chunked store such as zarr, concurrent
tasks would overwrite each other's chunks.
"""

import sys

import mcomp
import numpy as np
from dask.distributed import Client

SIDE = 1024
TASKS = 8
POINTS = 50_000


def add_points(density, started, task):
    # Dask reruns a task if its worker dies, but `add_at` is not idempotent. We would rather fail
    # the job than count points twice.
    if started.fetch_add(task, 1):
        raise RuntimeError(f"task {task} has run before")
    points = np.random.default_rng(task).normal(SIDE / 2, SIDE / 8, (2, POINTS))
    rows, columns = points.astype(int).clip(0, SIDE - 1)
    density.add_at((rows, columns), 1)


def main(folder):
    with (
        Client(n_workers=2, dashboard_address=None) as client,
        mcomp.scratch(2, on=client, snapshots=folder),
    ):
        density = mcomp.create("density", (SIDE, SIDE), "i4", split=True)
        started = mcomp.create("started", TASKS, "i8")
        client.gather([client.submit(add_points, density, started, task) for task in range(TASKS)])
        print("in the cluster:", density.to_dask().sum().compute())
        path = mcomp.snapshot().path

    # Reading the snapshot needs no cluster. We pass `unsigned` because the secret that signed the
    # file disappeared with the scratch cluster.
    saved = mcomp.open_snapshot(path, unsigned=True)
    print("in the file:", saved["density"][:].sum())


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "snapshots")
