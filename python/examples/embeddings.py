"""Train one embedding table from four processes, without a lock.

Each step reads a random set of rows in one round trip, and adds its updates in another. The table
is split across the servers, so it could be larger than the memory of any one machine.
"""

from concurrent.futures import ProcessPoolExecutor

import mcomp
import numpy as np

ITEMS = 2_000
WIDTH = 48
RATE = 0.25


def goal(ids):
    """Return the vectors that training should converge to. A real job would have a model here."""
    return np.sin(np.outer(ids, np.arange(WIDTH)))


def train(table, seed):
    random = np.random.default_rng(seed)
    for _ in range(100):
        ids = random.integers(ITEMS, size=256)
        gradient = table[ids] - goal(ids)
        table.add_at(ids, -RATE * gradient)


def error(table):
    ids = np.arange(0, ITEMS, 7)
    return np.abs(table[ids] - goal(ids)).mean()


if __name__ == "__main__":
    with mcomp.scratch(), ProcessPoolExecutor(4) as pool:
        # A row is 192 bytes. `align_rows` keeps each one within a 4 KiB block, so no process ever
        # reads a half-updated row.
        table = mcomp.create("embeddings", (ITEMS, WIDTH), "f4", split=True, align_rows=True)
        before = error(table)
        list(pool.map(train, [table] * 4, range(4)))
        print(f"error: {before:.2f} before, {error(table):.2f} after")
