"""The cases of arrays.py for what idempotency keys cost."""

import itertools
import json
import subprocess

import mcomp
import numpy as np

import lab
import slices
from lab import Row, typical
from relay import Relay


def key_traffic(is_quick):
    """Round trips and bytes of calls with keys on an array on machine 0, from machine 1."""
    lab.start_cluster("64MiB", encrypt=False)
    return lab.on(1, count_traffic, 2_000 if is_quick else 100_000).result()


def use_keys(array, keys):
    for first in range(0, len(keys), 1000):
        with mcomp.batch() as batch:
            for key in keys[first : first + 1000]:
                batch.add_at(array, key % len(array), 1, once=key)


def count_traffic(key_count):
    array = mcomp.create("data", 100_000, "i8")
    keys, ids = range(key_count), np.random.default_rng(0).integers(len(array), size=20_000)
    use_keys(array, keys)
    relay = Relay()
    cluster = mcomp.connect(relay.config)
    relayed = cluster.attach("data")
    new_keys = (f"new {number}" for number in itertools.count())

    def add_in_batch():
        with cluster.batch() as batch:
            for _ in range(4):
                batch.add_at(relayed, ids, 1, once=next(new_keys))

    array.add_at(ids, 1, once="finished")
    return [
        Row(
            "add_at with a key: round trips",
            relay.round_trips(lambda: relayed.add_at(ids, 1, once=next(new_keys))),
            at_most=4,
        ),
        Row("a batch with four keys: round trips", relay.round_trips(add_in_batch), at_most=4),
        Row(
            "repeating a finished call: bytes",
            slices.least_bytes(lambda: array.add_at(ids, 1, once="finished")),
            at_most=4096,
        ),
        Row(
            f"pending of {key_count:,} keys: round trips",
            relay.round_trips(lambda: relayed.pending(keys)),
            at_most=10,
        ),
    ]


def write_traffic(is_quick):
    """Round trips of the writes that look for keys, or that shut out late Dask chunks."""
    lab.start_cluster("64MiB", encrypt=False)
    return lab.on(1, count_write_traffic).result()


def count_write_traffic():
    import dask.array

    dask.config.set(scheduler="synchronous")
    relay = Relay()
    cluster = mcomp.connect(relay.config)
    array = cluster.create("data", 9)
    layers = [cluster.create(f"layer{number}", 9) for number in range(20)]

    def fill_layers():
        with cluster.batch() as batch:
            for layer in layers:
                batch.set(layer, ..., 0)

    def assign(index, value):
        return relay.round_trips(lambda: array.write(index, value))

    one, two = (assign(slice(8), dask.array.ones(8, chunks=size)) for size in (8, 4))
    return [
        Row("filling part of an array: round trips", assign(slice(8), 0), at_most=1),
        Row("writing all of it: round trips", assign(..., list(range(9))), at_most=1),
        Row("filling all of it: round trips", assign(..., 0), at_most=2),
        Row("filling 20 arrays in a batch: round trips", relay.round_trips(fill_layers), at_most=2),
        Row(
            "a Dask chunk: round trips",
            max(one, two / 2),
            f"a write of one chunk: {one}; of two: {two}",
            at_most=3,
        ),
    ]


def key_times(is_quick):
    """Machine 2 adds to random elements of an array that is split over machines 0 and 1."""
    lab.start_cluster("64MiB", servers=2)
    return [lab.on(2, time_additions, *((5_000, 1) if is_quick else (500_000, 15))).result()]


def time_additions(size, count):
    array = mcomp.create("data", 4_000_000, "f8", split=True)
    random = np.random.default_rng(0)
    ids, values = random.integers(len(array), size=size), random.random(size)
    keys = itertools.count()
    plain, keyed = [], []
    for _ in range(3):
        plain.append(typical(lambda _: array.add_at(ids, values), count))
        keyed.append(typical(lambda _: array.add_at(ids, values, once=next(keys)), count))
    plain, keyed = lab.median(plain), lab.median(keyed)
    return Row(
        f"add_at of {size:,} elements with a key: time / without",
        keyed.seconds / plain.seconds,
        f"with: {keyed}; without: {plain}",
    )


def many_keys(is_quick):
    """Machine 3 uses many keys on an array that is split over four servers."""
    lab.start_cluster("256MiB", servers=4)
    return lab.on(3, measure_many_keys, 2_000 if is_quick else 1_000_000).result()


def measure_many_keys(count):
    def allocated():
        return json.loads(subprocess.check_output([*lab.MCOMP, "--json", "stat"]))["allocated"]

    def time_calls(prefix):
        ids = np.linspace(0, len(array) - 1, 8, dtype=int)
        return typical(lambda number: array.add_at(ids, 1, once=(prefix, number)), 200)

    array = mcomp.create("data", 100_000, "i8", split=True)
    before = allocated()
    first = time_calls("first")
    use_keys(array, range(count))
    last = time_calls("last")
    return [
        Row(f"{count:,} keys: bytes for each", (allocated() - before) / count, at_most=256),
        Row(
            f"{count:,} keys: time of the last calls / the first",
            last.seconds / first.seconds,
            f"last: {last}; first: {first}",
        ),
    ]


CASES = [key_traffic, write_traffic, key_times, many_keys]
