"""A batch job for test_preemption.py. It bins files on dask-jobqueue workers, and continues where
it was after a requeue. It takes no snapshot itself, and has no handler for SIGTERM.
"""

import json
import os
import signal
import socket
import threading
import time
from pathlib import Path

import binning
import mcomp
from dask_jobqueue import SLURMCluster
from distributed import Client, wait


def record(**event):
    with open("events", "a") as events:
        events.write(json.dumps(event) + "\n")


def wait_for_file(path):
    """The test gives up if this takes too long."""
    while not Path(path).exists():
        time.sleep(0.05)


def suffer_faults(client, paths):
    """Finishes the first eight files, interrupts the next two, and waits to be preempted."""

    def submit(number, fault=None, worker=None):
        return client.submit(binning.process, paths[number], fault, workers=worker, pure=False)

    # Dask also reruns the finished tasks of a killed worker, because we keep their futures.
    client.wait_for_workers(2)
    tasks = [submit(0), submit(1)]
    client.gather(tasks)
    tasks += [submit(2, "exit"), submit(3, "kill")]
    client.gather(tasks)

    tasks = [submit(number) for number in (4, 5, 6)]
    wait(tasks, return_when="FIRST_COMPLETED")
    os.kill(mcomp.status()[0]["pid"], signal.SIGKILL)
    client.gather(tasks)

    # One worker finishes the file of a paused one, which then wakes up and continues.
    client.wait_for_workers(2)
    first, second = client.nthreads()
    paused = submit(7, "pause", first)
    wait_for_file(f"{paths[7]}.paused")
    submit(7, worker=second).result()
    os.remove(f"{paths[7]}.paused")
    paused.result()

    tasks = [submit(8, "hang", first)]
    wait_for_file(f"{paths[8]}.hangs")
    tasks.append(submit(9, "pause", second))
    wait_for_file(f"{paths[9]}.paused")
    Path("midway").touch()
    threading.Event().wait()


def main():
    os.environ["PYTHONPATH"] = str(Path(__file__).parent)
    paths = binning.write_files(Path.cwd())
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
        binning.create_arrays()
        shards = mcomp.attach("keyed/sum").shards
        todo = binning.pending(paths)
        record(
            servers=[socket.gethostbyaddr(shard.host)[0] for shard in shards],
            todo=[int(path.stem) for path in todo],
        )
        if cluster.resumed is None:
            jobs.scale(jobs=2)
            suffer_faults(client, todo)

        jobs.adapt(maximum_jobs=2, target_duration="1s")
        client.gather(client.map(binning.process, todo))
        record(exact=binning.exact_arrays(paths), todo=binning.pending(paths))
        Path("finished").touch()


if __name__ == "__main__":
    main()
