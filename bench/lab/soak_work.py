"""The programs of the soak (soak.py), and the checks of what they have computed.

They share three arrays:

- `sums` receives additions. Each worker owns every eighth column, and repeats its additions to them
  in a private array. Column 0 is shared: whoever adds to it adds the same to its own *tally* among
  the next columns. Both are in one block and change atomically, so column 0 always equals the sum
  of the tallies.
- `stairs` has a column for each program. A *step* adds 1 to the next cell of that column, in a
  fixed order that visits another server each time. The sum of a column therefore determines all of
  its cells, which exposes a lost or repeated step, and a snapshot that mixes two instants.
- `log` grows by one numbered row for each round of a worker.

Without replicas, a call can fail or have an unknown outcome while a killed server is down. Its
program then reads the cells that only it changes, which tell exactly what has taken effect. Any
other error fails the soak.
"""

import contextlib
import os
import time

import mcomp
import numpy as np
from mcomp.errors import MapError, TimedOutError, UnavailableError, UnknownOutcomeError

import lab

SERVERS = 3
WORKERS = SERVERS + 1
"""One for each machine. The last machine never has a server."""

COLUMNS = 512
"""A row of this many integers fills one block."""

SUMS_SHAPE = (384, COLUMNS)
COLUMN_STRIDE = 8
TALLIES = slice(1, 1 + WORKERS)
ATOMIC_ROWS = range(0, SUMS_SHAPE[0], SUMS_SHAPE[0] // SERVERS)
LOCKED_ROWS = [row + 1 for row in ATOMIC_ROWS]
STAIRS_ROWS = 24
STEP_ORDER = np.arange(STAIRS_ROWS).reshape(SERVERS, -1).T.ravel()
PAUSE_S = 0.1
ROUNDS_PER_SECOND_MAX = 10
OUTAGE_EDGES = lab.FOLDER / "outage-edges"
"""Counts the starts and ends of outages, so it is odd during one."""


def create_arrays(seconds):
    mcomp.create("sums", SUMS_SHAPE, "i8", split=True)
    mcomp.create("stairs", (STAIRS_ROWS, COLUMNS), "i8", split=True)
    rows = WORKERS * ROUNDS_PER_SECOND_MAX * (seconds + 300)
    mcomp.create("log", (0, 2), "i8", maxshape=(rows, 2))


def fill_caches(replicas):
    """Fills the servers' bounded caches, which would otherwise grow like a leak for a long time."""

    def write_log_entry():
        mcomp.put("filler", np.zeros(1), attrs={"padding": "x" * 3000}, replace=True)

    # The Raft log and the allocation table's undo log are each limited to 4 MiB.
    for _ in range(1500):
        persist(write_log_entry)
    if replicas > 1:
        # A replica keeps a history of its last 250,000 operations on blocks.
        blocks = mcomp.create("temporary/filler", (256, COLUMNS), "i8", lifetime="process")
        for _ in range(1100):
            blocks.add_at(np.s_[:, 0], 1)


def pause():
    """Limits the processor time, except around a fault, which should hit requests in flight."""
    if not lab.has_happened("hurry"):
        time.sleep(PAUSE_S)


def read_counter(path):
    """A counter is the size of a sparse file, which changes atomically."""
    return path.stat().st_size if path.exists() else 0


def write_counter(path, value):
    path.touch()
    os.truncate(path, value)


def attempt(operation):
    """Returns whether an operation has succeeded. Raises its error unless an outage explains it."""
    edges = read_counter(OUTAGE_EDGES)
    try:
        operation()
    except (UnavailableError, UnknownOutcomeError, MapError, TimedOutError):
        if edges % 2 == 0 and read_counter(OUTAGE_EDGES) == edges:
            raise
        return False
    return True


def persist(operation):
    while not attempt(operation):
        time.sleep(PAUSE_S)


def acknowledged_steps(column):
    """The number of steps that the programs of a column have seen succeed."""
    return read_counter(lab.FOLDER / f"steps{column}")


def count_steps(stairs, column):
    """Returns the number of steps in a column, after checking that each one is in its place."""
    cells = stairs[:, column][STEP_ORDER]
    steps = int(cells.sum())
    laps, rest = divmod(steps, STAIRS_ROWS)
    expected = laps + (np.arange(STAIRS_ROWS) < rest)
    np.testing.assert_array_equal(cells, expected, f"column {column} of the stairs")
    return steps


def resolve_steps(stairs, column):
    """Returns the number of steps in a column after a failed call, or the kill of its program.

    A step is atomic, so the column tells whether the one step that was in flight has taken effect.
    """
    steps = count_steps(stairs, column)
    acknowledged = acknowledged_steps(column)
    assert steps - acknowledged in (0, 1), f"column {column}: {steps} steps, not {acknowledged}"
    return steps


class Climber:
    """Takes steps in one column of `stairs`, by each way of reaching the memory."""

    def __init__(self, column, replicas):
        self.stairs = mcomp.attach("stairs")
        self.column = column
        self.replicas = replicas
        self.resolve()

    def resolve(self):
        self.acknowledge(resolve_steps(self.stairs, self.column))

    def next_cell(self):
        return STEP_ORDER[self.steps % STAIRS_ROWS], self.column

    def acknowledge(self, steps):
        self.steps = steps
        write_counter(lab.FOLDER / f"steps{self.column}", steps)

    def climb(self):
        self.stairs.add_at(self.next_cell(), 1)
        self.acknowledge(self.steps + 1)
        self.stairs[self.next_cell()] += 1
        self.acknowledge(self.steps + 1)
        if self.replicas > 1:
            # Replicated memory can only be mapped as a copy.
            with self.stairs.map_copy() as memory:
                memory[self.next_cell()] += 1
            self.acknowledge(self.steps + 1)
            pause()
        else:
            # The part on this machine is mapped in place, and the rest through the pager. A move
            # waits for the end of a mapping in place, so we keep this one for less than a second.
            with self.stairs.map() as memory:
                for _ in range(5):
                    memory[self.next_cell()] += 1
                    self.acknowledge(self.steps + 1)
                    pause()
        assert count_steps(self.stairs, self.column) == self.steps


def visitor(column, replicas):
    """Climbs until it is killed, and leaves a lock and an array for the cluster to clean up."""
    with mcomp.lock(f"visitor{column}"):
        mcomp.create(f"temporary/visitor{column}", 10_000, lifetime="process")
        climber = Climber(column, replicas)
        while True:
            if not attempt(climber.climb):
                persist(climber.resolve)


class Worker:
    """A program that lives as long as the soak, and uses all features."""

    def __init__(self, number, replicas, seed):
        self.number = number
        self.replicas = replicas
        self.random = np.random.default_rng([seed, number])
        self.climber = Climber(number, replicas)
        self.log = mcomp.attach("log")
        self.rounds = 0
        self.sums = mcomp.attach("sums")
        self.tally = 1 + number
        self.own_columns = np.s_[:, self.tally :: COLUMN_STRIDE]
        # What our columns of `sums` hold before and after the call in progress.
        self.before = np.full(SUMS_SHAPE, 0)
        self.after = np.full(SUMS_SHAPE, 0)
        self.lasting = None
        if replicas == 1 and number == WORKERS - 1:
            # This mapping follows all moves and kills, and keeps its machine's pager alive.
            self.lasting = self.sums.mapped()
        self.put()

    @contextlib.contextmanager
    def adding(self, index, values):
        """Repeats the block's addition in private. `index` selects no cell twice."""
        self.after[index] += values
        yield
        self.before[index] += values

    def resolve(self):
        """Finds out what a failed operation has done."""
        self.climber.resolve()
        cells = self.sums[self.own_columns]
        is_valid = (cells == self.before[self.own_columns]) | (
            cells == self.after[self.own_columns]
        )
        assert is_valid.all(), f"worker {self.number} has wrong sums at {np.argwhere(~is_valid)}"
        self.before[self.own_columns] = cells
        self.after[self.own_columns] = cells
        # An empty append makes the outcome of an earlier one final.
        self.log.append(self.log[:0])
        rounds = count_rounds(self.log[...], self.number)
        assert rounds - self.rounds in (0, 1), f"the log has {rounds} rounds, not {self.rounds}"
        self.rounds = rounds
        mcomp.remove(f"temporary/{self.number}", recursive=True, missing_ok=True)

    def random_columns(self, size=None):
        """Selects among our columns, except for the tally."""
        columns = range(self.tally + COLUMN_STRIDE, COLUMNS, COLUMN_STRIDE)
        return self.random.choice(columns, size, replace=False)

    def add_scattered(self):
        index = self.random.integers(SUMS_SHAPE[0], size=20), self.random_columns(20)
        values = self.random.integers(1, 1000, size=20)
        with self.adding(index, values):
            self.sums.add_at(index, values)

    def add_to_slice(self):
        index = np.s_[self.random.integers(30) :: 30, self.random_columns() :: COLUMN_STRIDE]
        with self.adding(index, 1):
            self.sums.add_at(index, 1)

    def add_through_lasting_mapping(self):
        if self.lasting is not None:
            index = np.s_[self.random.integers(30) :: 30, self.random_columns()]
            with self.adding(index, 1):
                self.lasting[index] += 1

    def add_to_shared_cell(self):
        row = self.random.choice(ATOMIC_ROWS)
        with self.adding((row, self.tally), 1):
            self.sums.add_at(np.s_[row, : TALLIES.stop], self.shared_increment())

    def add_under_lock(self):
        row = self.random.choice(LOCKED_ROWS)
        with mcomp.lock("sums") as held, self.adding((row, self.tally), 1):
            held.attach("sums")[row, : TALLIES.stop] += self.shared_increment()

    def shared_increment(self):
        return [int(column in (0, self.tally)) for column in range(TALLIES.stop)]

    def put(self):
        value = int(self.random.integers(1 << 60))
        weights = np.full(self.random.integers(1, 20_000), value)
        mcomp.put(f"model{self.number}", {"value": value, "weights": weights}, replace=True)
        assert mcomp.get(f"model{self.number}")["value"] == value

    def get(self):
        model = mcomp.get(f"model{self.random.integers(WORKERS)}", wait=60)
        assert (model["weights"] == model["value"]).all()

    def create_and_remove(self):
        name = f"temporary/{self.number}/{self.random.integers(1 << 60)}"
        array = mcomp.create(name, int(self.random.integers(1, 20_000)), "i8", split=True)
        array[::3] = 7
        with array.map() if self.replicas == 1 else array.map_copy() as memory:
            memory += 1
        assert array[...].sum() == len(array) + 7 * len(range(0, len(array), 3))
        mcomp.remove(name)

    def append(self):
        self.log.append([self.number, self.rounds])
        self.rounds += 1


def worker(number, replicas, seed):
    """Works until the event "stop", and then compares its part of the arrays with its own record.
    Returns the number of failed operations that it has resolved.
    """
    own = Worker(number, replicas, seed)
    operations = [own.add_scattered, own.add_to_slice, own.add_through_lasting_mapping]
    operations += [own.add_to_shared_cell, own.add_under_lock, own.climber.climb]
    operations += [own.put, own.get, own.create_and_remove, own.append]
    failures = 0
    while not lab.has_happened("stop"):
        for operation in own.random.permutation(operations):
            if not attempt(operation):
                persist(own.resolve)
                failures += 1
            pause()
    np.testing.assert_array_equal(own.sums[own.own_columns], own.before[own.own_columns])
    assert count_steps(own.climber.stairs, number) == own.climber.steps
    assert count_rounds(own.log[...], number) == own.rounds
    return failures


def check_tallies(sums):
    np.testing.assert_array_equal(sums[:, 0], sums[:, TALLIES].sum(axis=1), "the shared column")


def count_rounds(log, number):
    """Returns the number of a worker's rows in `log`, after checking that each is there once."""
    rounds = log[log[:, 0] == number, 1]
    np.testing.assert_array_equal(rounds, np.arange(len(rounds)), f"log of worker {number}")
    return len(rounds)


def check_snapshot(path, earlier_sums):
    """Checks that a snapshot shows one instant, which is not before that of `earlier_sums`.
    Returns its own sums.
    """
    saved = mcomp.open_snapshot(path)
    stairs = saved["stairs"][...]
    for column in np.flatnonzero(stairs.any(axis=0)):
        count_steps(stairs, column)
    log = saved["log"][...]
    for number in range(WORKERS):
        count_rounds(log, number)
    sums = saved["sums"][...]
    check_tallies(sums)
    assert (sums >= earlier_sums).all(), f"{path} lacks additions that an earlier snapshot has"
    return sums


def check_end():
    """Checks what the workers cannot check by themselves, and returns a summary."""
    sums = mcomp.get("sums")
    check_tallies(sums)
    stairs = mcomp.get("stairs")
    steps = sum(resolve_steps(stairs, column) for column in range(COLUMNS))
    log = mcomp.get("log")
    deadline = time.monotonic() + 60
    while left := mcomp.ls("temporary/"):
        assert time.monotonic() < deadline, f"the arrays of killed programs remain: {left}"
        time.sleep(1)
    return f"exact: a total of {sums.sum():,}, {steps:,} steps, {len(log):,} appended rows"
