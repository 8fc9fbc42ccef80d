"""A cache of samples, beside Redis, LMDB, and no cache at all."""

import os
import pickle
import tempfile
import time
from pathlib import Path

import mcomp
import numpy as np
from PIL import Image

import lab
import others
from lab import Row, alternating, compared, median, typical
from relay import Relay

BATCH = 64
MIB = 1 << 20
SIDES = {15: 71, 150: 224}
"""The side of a square RGB image, by its size in kB."""


class Images:
    def __init__(self, kilobytes, total_mib):
        side = SIDES[kilobytes]
        self.noise = np.random.default_rng(0).integers(256, size=(side, side, 3), dtype="u1")
        self.length = total_mib * MIB // self.noise.nbytes

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return {"image": self.noise ^ np.uint8(index % 256), "label": index % 1000}


def in_batches(ids):
    return [list(ids[first : first + BATCH]) for first in range(0, len(ids), BATCH)]


def filled(images, name):
    cached = mcomp.cache.CachedDataset(images, name)
    for ids in in_batches(range(len(images))):
        cached.__getitems__(ids)
    return cached


def cache_hits(is_quick):
    """Machine 2 reads a cache that is split over machines 0 and 1. Redis is on machine 0."""
    lab.start_cluster("32MiB" if is_quick else "512MiB", servers=2)
    others.start_redis(0)
    return lab.on(2, time_hits, "from two other machines", [15, 150], is_quick).result()


def cache_plaintext_hits(is_quick):
    """Like `cache_hits`, but mcomp doesn't encrypt either."""
    lab.start_cluster("32MiB" if is_quick else "512MiB", servers=2, encrypt=False)
    others.start_redis(0)
    where = "from two other machines, unencrypted"
    return lab.on(2, time_hits, where, [150], is_quick).result()


def cache_local_hits(is_quick):
    """Machine 0 has the server, Redis, LMDB's file and the reader."""
    lab.start_cluster("64MiB" if is_quick else "1GiB")
    others.start_redis(0)
    return lab.on(0, time_hits, "on the server's machine", [15, 150], is_quick).result()


def time_hits(where, sizes_kb, is_quick):
    rows = []
    for kilobytes in sizes_kb:
        images = Images(kilobytes, 16 if is_quick else 384)
        title = f"{BATCH} cached samples of {kilobytes} kB {where}"
        rows += compare_hits(images, title, is_quick)
    return rows


def compare_hits(images, title, is_quick):
    cached = filled(images, "images")
    redis = others.redis(0)
    for ids in in_batches(range(len(images))):
        redis.mset({index: pickle.dumps(images[index]) for index in ids})
    count = 3 if is_quick else 300
    ids = np.random.default_rng(1).integers(len(images), size=(count + 1, BATCH)).tolist()

    def from_redis(number):
        return [pickle.loads(sample) for sample in redis.mget(ids[number])]

    np.testing.assert_equal(cached.__getitems__(ids[0]), from_redis(0))
    ours, theirs = alternating([lambda number: cached.__getitems__(ids[number]), from_redis], count)
    rows = [compared(title, ours, "Redis", theirs)]
    if mcomp.local_server() is not None and images.noise.shape[0] == SIDES[150]:
        rows.append(compared(title, ours, "LMDB", time_lmdb(images, ids)))
    redis.flushall()
    mcomp.remove("images")
    return rows


def time_lmdb(images, ids):
    import lmdb

    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        lmdb.open(folder, map_size=1 << 32, sync=False) as database,
    ):
        with database.begin(write=True) as writing:
            for index in range(len(images)):
                writing.put(b"%d" % index, pickle.dumps(images[index]))

        def read(number):
            with database.begin(buffers=True) as reading:
                return [pickle.loads(reading.get(b"%d" % index)) for index in ids[number]]

        return typical(read, len(ids) - 1)


def cache_traffic(_):
    """Machine 1 reads a cache of several pieces from machine 0."""
    lab.start_cluster("64MiB")
    images = Images(15, 24)
    lab.on(0, filled, images, "images").result()
    return lab.on(1, count_round_trips, images).result()


def count_round_trips(images):
    relay = Relay()
    os.environ["MCOMP_CONFIG"] = str(relay.config)
    cached = mcomp.cache.CachedDataset(images, "images")
    ids = np.random.default_rng(1).choice(len(images), BATCH, replace=False).tolist()
    round_trips = relay.round_trips(lambda: cached.__getitems__(ids))
    return [Row(f"{BATCH} cached samples: round trips in sequence", round_trips, at_most=2)]


class Photos:
    """JPEG files of 500 x 375 pixels, like ImageNet's, which we decode and resize."""

    def __init__(self, folder, count):
        self.paths = [Path(folder, f"{index}.jpg") for index in range(count)]
        random = np.random.default_rng(0)
        for path in self.paths:
            coarse = Image.fromarray(random.integers(256, size=(94, 125, 3), dtype="u1"))
            coarse.resize((500, 375)).save(path, quality=90)

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        with Image.open(self.paths[index]) as photo:
            return {"image": np.array(photo.resize((224, 224))), "label": index % 1000}


def cache_first_epoch(is_quick):
    """Machine 2 decodes files, and fills a cache on machines 0 and 1."""
    lab.start_cluster("32MiB" if is_quick else "256MiB", servers=2)
    return lab.on(2, time_first_epoch, is_quick).result()


def time_first_epoch(is_quick):
    def epoch(read):
        with lab.measured() as cost:
            for ids in in_batches(np.random.default_rng(1).permutation(len(photos)).tolist()):
                read(ids)
        return cost

    with tempfile.TemporaryDirectory() as folder:
        photos = Photos(folder, BATCH if is_quick else 1024)
        plain = []
        filling = []
        for _ in range(3):
            mcomp.remove("photos", missing_ok=True)
            cached = mcomp.cache.CachedDataset(photos, "photos")
            plain.append(epoch(lambda ids: [photos[index] for index in ids]))
            filling.append(epoch(cached.__getitems__))
        second = epoch(cached.__getitems__)
    return [
        compared("first epoch over JPEG files", median(filling), "no cache", median(plain)),
        compared("second epoch over JPEG files", second, "no cache", median(plain)),
    ]


def cache_large(is_quick):
    """New processes on machine 2 read a large cache on machines 0 and 1."""
    lab.start_cluster("64MiB" if is_quick else "5GiB", servers=2)
    mib = 32 if is_quick else 4096
    pickled, overhead = lab.on(0, fill_large, mib).result()
    first = median([lab.on(2, time_first_batch, pickled).result() for _ in range(5)])
    return [
        Row(f"first batch from {mib:,} MiB: ms", first.seconds * 1000, str(first)),
        Row("memory beyond 16 MiB / samples of 15 kB", overhead, at_most=1.2),
    ]


def fill_large(mib):
    images = Images(15, mib)
    cached = mcomp.cache.CachedDataset(images, "images")
    worst = 0
    checked_at = 0
    for ids in in_batches(range(len(images))):
        cached.__getitems__(ids)
        if time.monotonic() > checked_at + 0.01:
            checked_at = time.monotonic()
            used = sum(server["bytes_used"] for server in mcomp.status())
            worst = max(worst, (used - 16 * MIB) / ((ids[-1] + 1) * images.noise.nbytes))
    return pickle.dumps(cached), worst


def time_first_batch(pickled):
    mcomp.status()
    mcomp.ls("none")
    cached = pickle.loads(pickled)
    ids = np.random.default_rng().integers(len(cached), size=BATCH).tolist()
    with lab.measured() as cost:
        cached.__getitems__(ids)
    return cost


CASES = [
    cache_hits,
    cache_plaintext_hits,
    cache_local_hits,
    cache_traffic,
    cache_first_epoch,
    cache_large,
]
