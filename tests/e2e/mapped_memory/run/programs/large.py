"""large.py array|dict: keeps all of the standard input in memory, and prints checksums of it."""

import subprocess
import sys
import zlib

MAX_BYTES = 112 << 20
# Python takes objects of this size from its own arenas.
VALUE_BYTES = 400


def array():
    import numpy as np

    room = np.empty(MAX_BYTES, np.uint8)
    words = room[: sys.stdin.buffer.readinto(room)].view(np.uint64)
    words += np.uint64(1)
    return int(words.sum())


def dictionary():
    values = dict(enumerate(iter(lambda: sys.stdin.buffer.read(VALUE_BYTES), b"")))
    checksum = 0
    for step in range(200):
        checksum = zlib.crc32(values[step * 7919 % len(values)], checksum)
    while values:
        checksum = zlib.crc32(values.popitem()[1], checksum)
    return checksum


kept = bytearray(b"kept") * (1 << 18)
result = {"array": array, "dict": dictionary}[sys.argv[1]]()
# A child gets a large block through a pipe.
print(result, subprocess.run(["cksum"], input=kept, capture_output=True, check=True).stdout)
