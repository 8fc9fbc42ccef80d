"""A job whose table nearly fills its memory limit is saved periodically, preempted and resumed.

Usage: full_table.py dask|ray LIMIT_MIB TABLE_MIB SNAPSHOTS

Run it under that limit, in an empty folder on a disk. The job adds to random rows until SNAPSHOTS
periodic snapshots have been saved, and then gets SIGTERM in the middle of its tasks.
"""

import contextlib
import itertools
import logging
import os
import signal
import subprocess
import sys
from pathlib import Path

import mcomp
import numpy as np

FRAMEWORK = sys.argv[1]
LIMIT_MIB, TABLE_MIB, SNAPSHOTS = map(int, sys.argv[2:5])
WORKERS = 2
TASKS_PER_ROUND = 8
# A row has 512 bytes, and the table starts as copies of this MiB, which doesn't compress.
START = np.random.default_rng(0).integers(1 << 31, size=(2048, 128), dtype="u4")
ROWS = TABLE_MIB * len(START)


def rows_of(task):
    return np.random.default_rng(task).integers(ROWS, size=4096)


def add(table, task):
    # All workers together need 5 % of the limit for their temporaries.
    temporary = np.ones((LIMIT_MIB << 20) // 20 // WORKERS, "u1")
    table.add_at(rows_of(task), temporary[-1], once=task)


def hide_failed_heartbeats():
    """Stops this Dask worker from logging failed heartbeats.

    SIGTERM kills the scheduler with the job. A worker that is waiting for the reply to a heartbeat
    then logs a traceback, which says nothing about mcomp.
    """
    logger = logging.getLogger("distributed.worker")
    logger.addFilter(lambda record: "scheduler during heartbeat" not in record.getMessage())


@contextlib.contextmanager
def start_workers():
    """Yields the argument `on`, and functions that start a task and wait for a list of them."""
    if FRAMEWORK == "ray":
        import ray

        ray.init(num_cpus=WORKERS, object_store_memory=80 << 20, include_dashboard=False)
        try:
            yield "ray", ray.remote(max_retries=0)(add).remote, ray.get
        finally:
            ray.shutdown()
    else:
        from distributed import Client

        with Client(n_workers=WORKERS, threads_per_worker=1, dashboard_address=None) as dask:
            dask.run(hide_failed_heartbeats)
            yield dask, lambda *task: dask.submit(add, *task), dask.gather


def work_until_preempted():
    with (
        start_workers() as (on, submit, gather),
        mcomp.scratch(2, on=on, resume="saved", every=1, keep=1),
    ):
        table = mcomp.create("table", (ROWS, 128), "u4", split=True)
        for row in range(0, ROWS, len(START)):
            table[row : row + len(START)] = START
        # The next file might have been cut while we were still filling the table.
        files = set(Path("saved").glob("*.mcs"))
        enough = len(files) + 1 + SNAPSHOTS
        for first in itertools.count(0, TASKS_PER_ROUND):
            Path("finished").write_text(str(first))
            running = [submit(table, first + task) for task in range(TASKS_PER_ROUND)]
            files.update(Path("saved").glob("*.mcs"))
            if len(files) >= enough:
                Path("preempted").touch()
                os.kill(os.getpid(), signal.SIGTERM)
            gather(running)


def resume_and_check():
    finished = int(Path("finished").read_text())
    tasks = range(finished + TASKS_PER_ROUND)
    with mcomp.scratch(2, resume="saved", keep=1):
        table = mcomp.attach("table")
        for task in tasks[finished:]:
            add(table, task)
        counts = np.zeros(ROWS, "u4")
        for task in tasks:
            np.add.at(counts, rows_of(task), 1)
        for row in range(0, ROWS, len(START)):
            rows = slice(row, row + len(START))
            assert (table[rows] == START + counts[rows, None]).all()
        # This spares us an exit snapshot of the table.
        mcomp.remove("table")
    print(f"the sums of {len(tasks)} tasks are exact")


def main():
    job = subprocess.run([sys.executable, *sys.argv, "job"], stderr=subprocess.PIPE, text=True)
    print(job.stderr, file=sys.stderr)
    # The exit code is up to the framework's signal handler.
    assert Path("preempted").exists()
    assert "Traceback" not in job.stderr
    assert "cannot save" not in job.stderr
    assert job.stderr.count("writes waited") <= 1
    resume_and_check()


if __name__ == "__main__":
    if sys.argv[-1] == "job":
        work_until_preempted()
    else:
        main()
