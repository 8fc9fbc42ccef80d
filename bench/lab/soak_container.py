"""The part of the soak (soak.py) that runs a job in a default container, with 64 MiB of /dev/shm.

The job has a scratch cluster of two servers. Forty more clients only keep their sessions alive.

- A *busy* job makes 100,000 calls that use names per half hour, and has periodic snapshots. All
  figures must be level over the second half of its calls.
- An *idle* job stores a few values and then waits. All figures must have reached their maximum in
  the first third of the run, which by default is ten minutes. The Raft log needs a few compactions
  to reach its size, so a whole run of less than ten minutes can fail for no other reason.

Then the job gets SIGTERM, and the next job must find all of its values.

We tell the job when to make its calls, and measure in between. So a slow machine only takes longer.
"""

import contextlib
import math
import multiprocessing
import os
import signal
import time
from pathlib import Path

import mcomp
import numpy as np

import lab
import soak_work
from soak_growth import ALLOWANCES, judge, measure_process

SERVERS = 2
IDLE_CLIENTS = 40
CALLS_PER_SECOND = 100_000 / 1800
CALLS_PER_STEP = 10
SAMPLES = 120

KEPT_STEPS = 20
"""A step uses new names, and removes those of the step that is this much older."""

BUSY_ALLOWANCES = ALLOWANCES | {"entries": 3}
IDLE_ALLOWANCES = BUSY_ALLOWANCES | {"KiB": 256}

# The shell stays as the container's init process, which reaps orphans.
CONTAINER = [
    *("setpriv", "--pdeathsig=KILL", "unshare", "--pid", "--kill-child", "--mount-proc"),
    *("sh", "-c", 'mount -t tmpfs -o size=64m shm /dev/shm && "$@"; exit', "sh"),
]


def step(number):
    """Makes `CALLS_PER_STEP` calls that use names."""
    mcomp.create(f"kept/{number}/array", 10, "i8", split=True)[...] = number
    mcomp.put(f"kept/{number}/object", {"step": number})
    assert mcomp.get(f"kept/{number}/object") == {"step": number}
    assert len(mcomp.ls(f"kept/{number}/")) == 2
    mcomp.attach("steps").add_at(0, 1)
    with mcomp.lock(f"lock/{number}"):
        mcomp.put("latest", np.full(10, number), replace=True)
    mcomp.barrier(f"barrier/{number}", 1)
    for kind in ("array", "object"):
        mcomp.remove(f"kept/{number - KEPT_STEPS}/{kind}", missing_ok=number < KEPT_STEPS)


def job(pipe, snapshots, is_busy):
    """Receives ranges of steps and makes them, until SIGTERM."""
    with mcomp.scratch(SERVERS, resume=snapshots, every="1s" if is_busy else None) as cluster:
        mcomp.create("steps", 1, "i8")
        if is_busy:
            soak_work.fill_caches(replicas=1)
        pipe.send(cluster.config)
        while True:
            for number in pipe.recv():
                step(number)
            pipe.send("done")


def idle_clients(pipe, config):
    """Opens the sessions. When asked, reports how many of them are still alive."""
    clients = [mcomp.connect(config) for _ in range(IDLE_CLIENTS)]
    for number, client in enumerate(clients):
        client.create(f"idle/{number}", 1, lifetime="process")
    pipe.send("ready")
    pipe.recv()
    pipe.send(len(clients[0].ls("idle/")))
    signal.pause()


def next_job(pipe, snapshots, steps):
    with mcomp.scratch(SERVERS, resume=snapshots) as cluster:
        assert cluster.resumed, "the job has saved nothing"
        assert mcomp.open_snapshot(cluster.resumed).kind == "interrupted", cluster.resumed
        assert mcomp.attach("steps")[0] == steps
        assert mcomp.attach("latest")[...].tolist() == [steps - 1] * 10
        assert len(mcomp.ls("kept/")) == 2 * KEPT_STEPS
        for number in range(steps - KEPT_STEPS, steps):
            assert mcomp.attach(f"kept/{number}/array")[...].tolist() == [number] * 10
            assert mcomp.get(f"kept/{number}/object") == {"step": number}
    pipe.send("done")


class Program:
    """A function in a child process, whose first argument is a pipe to us."""

    def __init__(self, function, *arguments):
        context = multiprocessing.get_context("fork")
        self.pipe, far = context.Pipe()
        self.process = context.Process(
            target=function, name=function.__name__, args=(far, *arguments)
        )
        self.process.start()
        far.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.join()

    def receive(self):
        assert self.pipe.poll(lab.TIMEOUT_S), f"{self.process.name} hangs"
        return self.pipe.recv()

    def ask(self, request):
        self.pipe.send(request)
        return self.receive()


def name_of(process):
    """Names a process by its folder in /proc. Returns None unless it is part of the cluster."""
    for child in multiprocessing.active_children():
        if child.pid == int(process.name):
            return child.name
    words = (process / "cmdline").read_text().replace("=", "\0").split("\0")
    for role in ("server", "snapshotter"):
        if role in words:
            return f"{role} {words[words.index('--id') + 1]}"
    if "scratch" in words:
        return "node daemon" if "--node-daemon" in words else "controller"
    return None


def measure_folder(folder):
    figures = {"pid": 0, "KiB": 0, "entries": 0}
    for parent, folders, files in os.walk(folder):
        for name in folders + files:
            # `stat` follows the links to the segments, which are anonymous files here.
            with contextlib.suppress(FileNotFoundError):
                figures["KiB"] += Path(parent, name).stat().st_blocks // 2
            figures["entries"] += 1
    return figures


def measure(disk):
    processes = list(Path("/proc").glob("[0-9]*"))
    sample = {
        "/dev/shm": measure_folder("/dev/shm"),
        "disk": measure_folder(disk),
        "processes": {"pid": 0, "entries": len(processes)},
    }
    for process in processes:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name = name_of(process)
            figures = measure_process(int(process.name))
            if name and figures:
                sample[name] = figures
    return sample


def soak(disk, seconds, is_busy):
    """Runs in the container. Returns the lines of the report, and a list of problems."""
    os.environ["TMPDIR"] = str(disk)
    snapshots = disk / "snapshots"
    calls = seconds * CALLS_PER_SECOND if is_busy else 0
    steps_per_sample = math.ceil(calls / CALLS_PER_STEP / SAMPLES)
    samples = []
    with Program(job, snapshots, is_busy) as owner, Program(idle_clients, owner.receive()) as idle:
        idle.receive()
        steps = KEPT_STEPS
        owner.ask(range(steps))
        started = time.monotonic()
        for number in range(1, SAMPLES + 1):
            time.sleep(max(started + seconds * number / SAMPLES - time.monotonic(), 0))
            samples.append(measure(disk))
            owner.ask(range(steps, steps + steps_per_sample))
            steps += steps_per_sample
        summary = (
            f"after {time.monotonic() - started:.0f} s, {steps * CALLS_PER_STEP:,} calls, "
            f"{idle.ask('count')} idle sessions"
        )
        owner.process.terminate()
        owner.process.join(lab.TIMEOUT_S)
        status = owner.process.exitcode
        assert status == -signal.SIGTERM, f"after SIGTERM, the job's status is {status}"
    with Program(next_job, snapshots, steps) as successor:
        successor.receive()

    survivors = ["controller", "node daemon"]
    for server in range(SERVERS):
        survivors += [f"server {server}", f"snapshotter {server}"]
    if is_busy:
        table, problems = judge(samples[SAMPLES // 2 :], survivors, BUSY_ALLOWANCES)
    else:
        table, problems = judge(samples, survivors, IDLE_ALLOWANCES)
    return [summary, "SIGTERM has saved the job, and the next one has everything", *table], problems


def start(disk, seconds, is_busy):
    """Starts `soak` in a new container, whose files go to the new folder `disk`."""
    disk.mkdir()
    return lab.Call(CONTAINER, soak, (disk, seconds, is_busy))
