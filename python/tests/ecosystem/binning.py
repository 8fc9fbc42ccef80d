"""A task for the tests of idempotency keys. It bins a file into a sum and a count, and logs a
row. It does so twice, with and without keys, so that both see the same faults.
"""

import os
import random
import signal
import subprocess
import threading
from pathlib import Path

import mcomp
import numpy as np

FILES = 12
CELLS = 20_000
POINTS = 50_000
ARRAYS = "sum", "count", "log"


def write_files(folder):
    """Returns their paths. The values are whole numbers, so sums don't depend on their order."""
    paths = [Path(folder, f"{number}.npy") for number in range(FILES)]
    for number, path in enumerate(paths):
        np.save(path, np.random.default_rng(number).integers(CELLS, size=(2, POINTS)))
    return paths


def create_arrays():
    for prefix in "keyed", "plain":
        options = {"split": True, "exist_ok": True}
        mcomp.create(f"{prefix}/sum", CELLS, "f8", **options)
        mcomp.create(f"{prefix}/count", CELLS, "i8", **options)
        mcomp.create(f"{prefix}/log", (0, 2), "i8", maxshape=(10 * FILES, 2), **options)


def pending(paths):
    """The files that some array still lacks."""
    missing = set()
    for name in ARRAYS:
        missing.update(mcomp.attach(f"keyed/{name}").pending(paths))
    return [path for path in paths if path in missing]


def process(path, fault=None):
    """Only the first attempt suffers the `fault`, which is one of:

    - "exit": the worker is killed between the additions and the append.
    - "hang": the task blocks there forever, after it has created the file PATH.hangs.
    - "kill": the worker is killed at a random moment.
    - "pause": the worker is stopped at a random moment, while the file PATH.paused exists.
    """
    if fault is not None:
        try:
            Path(f"{path}.attempted").touch(exist_ok=False)
        except FileExistsError:
            fault = None
    cells, values = np.load(path)
    signaller = None
    for prefix, once in ("plain", False), ("keyed", path):
        total, count, log = (mcomp.attach(f"{prefix}/{name}") for name in ARRAYS)
        if once and fault in ("kill", "pause"):
            signaller = signal_soon(path, fault)
        with mcomp.batch() as batch:
            batch.add_at(total, cells, values, once=once)
            batch.add_at(count, cells, 1, once=once)
        if once and fault == "exit":
            os.kill(os.getpid(), signal.SIGKILL)
        if once and fault == "hang":
            Path(f"{path}.hangs").touch()
            threading.Event().wait()
        log.append([int(path.stem), values.sum()], once=once)
    if signaller is not None:
        signaller.wait()
    # With a small result, Dask would never run a finished task again.
    return bytes(200 << 10)


def signal_soon(path, fault):
    """Starts a process that kills or pauses this one during its next calls, or else after them."""
    script = "kill -s KILL $PPID"
    if fault == "pause":
        script = 'kill -s STOP $PPID; : >"$0"; while [ -e "$0" ]; do sleep 0.05; done; '
        script += "kill -s CONT $PPID"
    delay = random.uniform(0, 0.01)
    return subprocess.Popen(["sh", "-c", f"sleep {delay:.4f}; {script}", f"{path}.paused"])


def exact_arrays(paths):
    """The names of the arrays that equal NumPy's."""
    cells, values = np.stack([np.load(path) for path in paths], axis=1)
    expected = {
        "sum": np.bincount(cells.ravel(), values.ravel(), CELLS).tolist(),
        "count": np.bincount(cells.ravel(), minlength=CELLS).tolist(),
        "log": [[number, total] for number, total in enumerate(values.sum(axis=1).tolist())],
    }
    exact = []
    for prefix in "keyed", "plain":
        for name in ARRAYS:
            found = mcomp.get(f"{prefix}/{name}").tolist()
            if (sorted(found) if name == "log" else found) == expected[name]:
                exact.append(f"{prefix}/{name}")
    return exact


ONLY_KEYED = [f"keyed/{name}" for name in ARRAYS]
"""What `exact_arrays` must return after a rerun."""
