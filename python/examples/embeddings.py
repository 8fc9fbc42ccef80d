"""Random rows of a large table: four processes train one table of embeddings, without a lock.

Each step reads its rows in one round trip, and adds its changes in another. The table may exceed
the memory of any machine.
"""

from concurrent.futures import ProcessPoolExecutor

import mcomp
import numpy as np

ITEMS = 2_000
WIDTH = 48
RATE = 0.25


def goal(ids):
    """The vectors that the training must find. A real job has a model here."""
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
        # A row has 192 bytes. With `align_rows`, none crosses a block, so no process reads half of
        # a change.
        table = mcomp.create("embeddings", (ITEMS, WIDTH), "f4", split=True, align_rows=True)
        before = error(table)
        list(pool.map(train, [table] * 4, range(4)))
        print(f"error: {before:.2f} before, {error(table):.2f} after")
