"""A batch job for test_preemption.py. It fills an array from dask-jobqueue workers, and continues
where it was after a requeue. It takes no snapshot itself, and has no handler for SIGTERM.
"""

import json
import os
import socket
import threading
from pathlib import Path

import mcomp
import numpy as np
from dask_jobqueue import SLURMCluster
from distributed import Client

CHUNKS = 16
ROWS_PER_CHUNK = 8
COLUMNS = 1000
RESTARTS = int(os.getenv("SLURM_RESTART_COUNT", "0"))


def record(**event):
    with open("events", "a") as events:
        events.write(json.dumps(event) + "\n")


def fill(squares, chunk):
    """Idempotent: it only assigns, and sets the chunk's flag after its rows."""
    done = mcomp.attach("done")
    for row in range(chunk * ROWS_PER_CHUNK, (chunk + 1) * ROWS_PER_CHUNK):
        squares[row] = np.arange(row * COLUMNS, (row + 1) * COLUMNS) ** 2
        # The first run stands still in the middle of a task, until the test has it preempted.
        if RESTARTS == 0 and done[...].sum() >= CHUNKS // 2:
            Path("midway").touch()
            threading.Event().wait()
    done[chunk] = True
    record(chunk=chunk, restarts=RESTARTS, host=socket.gethostname())


def main():
    jobs = SLURMCluster(
        cores=1,
        memory="1GiB",
        queue="all",
        job_extra_directives=["--exclude=m[0-1]"],
        log_directory="../logs",
        scheduler_options={"dashboard_address": None},
    )
    with (
        jobs,
        Client(jobs) as client,
        mcomp.scratch(on="slurm", workers=client, resume="saved") as cluster,
    ):
        if cluster.resumed is None:
            mcomp.create("squares", (CHUNKS * ROWS_PER_CHUNK, COLUMNS), "i8", split=True)
            mcomp.create("done", CHUNKS, bool)
        squares = mcomp.attach("squares")
        servers = [socket.gethostbyaddr(shard.host)[0] for shard in squares.shards]
        record(servers=servers, resumed=cluster.resumed is not None)

        jobs.adapt(maximum_jobs=2, target_duration="1s")
        missing = np.flatnonzero(~mcomp.attach("done")[...]).tolist()
        client.gather([client.submit(fill, squares, chunk) for chunk in missing])
        np.save("result.npy", squares[...])


if __name__ == "__main__":
    main()
