"""Rows of different lengths, beside Redis and beside an array of equal rows."""

import itertools
import pickle

import mcomp
import numpy as np
import pyarrow as pa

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
    flat_row = compared("read 1,024 ragged rows, flat", flat, "equal rows", of_equal)
    return [compared("read 1,024 ragged rows", as_list, "Redis", mget), flat_row]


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


def new_samples(is_quick):
    """Returns dicts with two ragged fields and two numbers, of 1 KiB on average."""
    samples = []
    for number, row in enumerate(new_rows(is_quick)):
        tokens = row[: len(row) * 4 // 5]
        mask = np.ones(len(tokens), "u1")
        samples.append({"tokens": tokens, "mask": mask, "label": number % 10, "weight": 0.5})
    return samples


def put_in_parts(samples, count, **options):
    """Returns the names of the parts."""
    names = [f"samples-{count}-{part}" for part in range(count)]
    bounds = np.linspace(0, len(samples), count + 1, dtype=int)
    for name, (first, end) in zip(names, itertools.pairwise(bounds), strict=True):
        mcomp.ragged.put(name, samples[first:end], **options)
    return names


def ragged_samples(is_quick):
    """Like `ragged_rows`, for dicts. Redis holds their pickles."""
    lab.start_cluster("64MiB" if is_quick else "384MiB", servers=2)
    others.start_redis(0)
    return lab.on(2, time_samples, is_quick).result()


def time_samples(is_quick):
    samples = new_samples(is_quick)
    redis = others.redis(0)
    for first in range(0, len(samples), BATCH):
        redis.mset(dict(enumerate(map(pickle.dumps, samples[first : first + BATCH]), first)))
    count = 3 if is_quick else 200
    ids = np.random.default_rng(1).integers(len(samples), size=(count + 1, BATCH))

    def from_redis(number):
        return [pickle.loads(sample) for sample in redis.mget(ids[number].tolist())]

    def time_parts(parts):
        names = put_in_parts(samples, parts, split=True)
        table = mcomp.ragged.concat(names)
        np.testing.assert_equal(table[ids[0]], from_redis(0))
        ours = typical(lambda number: table[ids[number]], count)
        mget = typical(from_redis, count)
        pickled = pickle.dumps(table)
        first_use = typical(lambda number: pickle.loads(pickled)[ids[number]], 3)
        for name in names:
            mcomp.remove(name)
        title = f"read 1,024 samples in {parts} part{'s' * (parts > 1)}"
        return [
            compared(title, ours, "Redis", mget),
            Row(f"{title}, first after unpickling: ms", first_use.seconds * 1000, str(first_use)),
        ]

    return [*time_parts(1), *time_parts(16), *time_parts(256), time_put(samples)]


def time_put(samples):
    table = pa.Table.from_pylist(samples)

    def put_table(_):
        mcomp.ragged.put("table", table, split=True, replace=True)

    def put_columns(_):
        for field, column in zip(table.column_names, table.columns, strict=True):
            if pa.types.is_list(column.type):
                mcomp.ragged.put(field, column, split=True, replace=True)
            else:
                mcomp.put(field, column.to_numpy(), split=True, replace=True)

    whole = typical(put_table, 7)
    mcomp.remove("table")
    return compared("put an Arrow table", whole, "its columns", typical(put_columns, 7))


def sample_traffic(_):
    """Machine 1 reads a table with 16 fields and 16 parts from machine 0."""
    lab.start_cluster("32MiB")
    return lab.on(1, count_sample_round_trips).result()


def count_sample_round_trips():
    samples = [{f"field-{field}": "x" * (row % 128) for field in range(16)} for row in range(2048)]
    names = put_in_parts(samples, 16)
    ids = np.random.default_rng(1).choice(len(samples), BATCH, replace=False)
    relay = Relay()
    table = mcomp.ragged.concat(names, cluster=mcomp.connect(relay.config))
    # The first read takes hundreds of round trips, which the relay would delay if it were counting.
    table[ids]
    round_trips = relay.round_trips(lambda: table[ids])
    title = "1,024 samples with 16 fields in 16 parts: round trips in sequence"
    return [Row(title, round_trips, at_most=2)]


CASES = [ragged_rows, ragged_traffic, ragged_samples, sample_traffic]
