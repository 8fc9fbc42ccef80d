"""Rows of different lengths, beside Redis and beside an array of equal rows."""

import mcomp
import numpy as np

import lab
import others
from lab import Row, compared, typical
from relay import Relay

BATCH = 1024
MEAN_LENGTH = 256
"""In int32, so that a row has 1 KiB on average."""


def new_rows(is_quick):
    random = np.random.default_rng(0)
    lengths = random.lognormal(np.log(MEAN_LENGTH) - 0.5, 1, 20_000 if is_quick else 200_000)
    return [np.full(round(length), row, "i4") for row, length in enumerate(lengths)]


def ragged_rows(is_quick):
    """Machine 2 reads a table that is split over machines 0 and 1. Redis on machine 0 has a key for
    each row.
    """
    lab.start_cluster("32MiB" if is_quick else "256MiB", servers=2)
    others.start_redis(0)
    return lab.on(2, time_rows, is_quick).result()


def time_rows(is_quick):
    rows = new_rows(is_quick)
    table = mcomp.ragged.put("ragged", rows, split=True)
    equal = mcomp.create("equal", (len(rows), MEAN_LENGTH), "i4", fill_value=1, split=True)
    redis = others.redis(0)
    for first in range(0, len(rows), BATCH):
        redis.mset(dict(enumerate(map(bytes, rows[first : first + BATCH]), first)))
    count = 3 if is_quick else 200
    ids = np.random.default_rng(1).integers(len(rows), size=(count + 1, BATCH))

    def from_redis(number):
        return [np.frombuffer(row, "i4") for row in redis.mget(ids[number].tolist())]

    assert all(map(np.array_equal, table[ids[0]], from_redis(0)))
    as_list = typical(lambda number: table[ids[number]], count)
    mget = typical(from_redis, count)
    flat = typical(lambda number: table.flat(ids[number]), count)
    of_equal = typical(lambda number: equal[ids[number]], count)
    flat_row = compared("read 1,024 ragged rows, flat", flat, "equal rows", of_equal, at_most=1.5)
    return [compared("read 1,024 ragged rows", as_list, "Redis", mget, at_most=1), flat_row]


def ragged_traffic(is_quick):
    """Machine 1 reads such a table from machine 0."""
    lab.start_cluster("32MiB" if is_quick else "256MiB")
    return lab.on(1, count_traffic, is_quick).result()


def count_traffic(is_quick):
    rows = new_rows(is_quick)
    table = mcomp.ragged.put("ragged", rows)
    ids = np.random.default_rng(1).choice(len(rows), BATCH, replace=False)
    own_bytes = sum(rows[row].nbytes for row in ids)
    read = typical(lambda _: table[ids], 3)
    attach = typical(lambda _: mcomp.ragged.attach("ragged"), 3)
    relay = Relay()
    relayed = mcomp.ragged.attach("ragged", cluster=mcomp.connect(relay.config))
    round_trips = relay.round_trips(lambda: relayed[ids])
    return [
        Row("1,024 ragged rows: bytes / their own", read.bytes / own_bytes, at_most=1.1),
        Row("1,024 ragged rows: round trips in sequence", round_trips, at_most=2),
        Row("attach a ragged table: KiB", attach.bytes / 1024, at_most=16),
    ]


CASES = [ragged_rows, ragged_traffic]
