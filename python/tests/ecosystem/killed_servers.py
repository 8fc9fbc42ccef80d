"""A job for test_jobs.py, whose servers on two ssh hosts are killed ten times while it works.

It checks its own results, and contains no error handling.
"""

import json
import subprocess
import sys
import time
from pathlib import Path

import mcomp
import numpy as np

HOSTS = ["m0", "m1"]
KILLS = 10
ROWS = 2048


def work(worker):
    """Repeats each kind of call until the kills are over, and prints the tickets that it drew."""
    latest = mcomp.attach("latest")
    sums = mcomp.attach("sums")
    counters = mcomp.attach("counters")
    log = mcomp.attach("log")
    tickets = []
    while not Path("killed").exists():
        step = len(tickets) + 1
        latest[:, worker] = step
        sums.add_at(..., 1)
        # The first counter is on one server, and the last on the other.
        tickets.append([int(counters.fetch_add(at, 1)) for at in (0, ROWS - 1)])
        assert (latest[:, worker] == step).all()
        log.append([worker, step])
        Path(f"worked-{worker}").touch()
    print(json.dumps(tickets))


def await_progress(workers):
    """Waits until each worker has done a whole step, which needs both servers."""
    # A step that was under way at the kill might have made all of its calls already.
    for _ in range(2):
        for number, worker in enumerate(workers):
            worked = Path(f"worked-{number}")
            worked.unlink(missing_ok=True)
            while not worked.exists():
                assert worker.poll() is None, "a worker has failed"
                time.sleep(0.01)


def main():
    with mcomp.scratch(size="4MiB", on=HOSTS, resume="saved") as cluster:
        mcomp.create("latest", (ROWS, len(HOSTS)), "i8", split=True)
        mcomp.create("sums", ROWS, "i8", split=True)
        mcomp.create("counters", ROWS, "i8", split=True)
        mcomp.create("log", (0, 2), "i8", maxshape=(200_000, 2), split=True)
        workers = []
        for number, host in enumerate(HOSTS):
            line = [f"MCOMP_CONFIG={cluster.config}", sys.executable, __file__, str(number)]
            workers.append(subprocess.Popen(["ssh", host, *line], stdout=subprocess.PIPE))
        await_progress(workers)
        for number in range(KILLS):
            server = number % len(HOSTS)
            pid = mcomp.status()[server]["pid"]
            subprocess.check_call(["ssh", HOSTS[server], f"kill -s KILL {pid}"])
            await_progress(workers)
        Path("killed").touch()
        tickets = [json.loads(worker.communicate()[0]) for worker in workers]

    steps = [len(drawn) for drawn in tickets]
    for drawn in np.concatenate(tickets).T:
        assert sorted(drawn) == list(range(sum(steps)))
    with mcomp.scratch(1, resume="saved"):
        assert (mcomp.get("latest") == steps).all()
        assert (mcomp.get("sums") == sum(steps)).all()
        log = mcomp.attach("log")[...]
    assert len(log) == sum(steps)
    for number, count in enumerate(steps):
        assert log[log[:, 0] == number, 1].tolist() == list(range(1, count + 1))
    print("exact")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        work(int(sys.argv[1]))
    else:
        main()
