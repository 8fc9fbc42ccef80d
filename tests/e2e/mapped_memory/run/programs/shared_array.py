"""shared_array.py producer|consumer: the standard library and NumPy share an array."""

import multiprocessing
import sys
from multiprocessing import resource_tracker, shared_memory

import numpy as np

COUNT = 1 << 19


def array_in(memory):
    return np.ndarray(COUNT, np.int64, memory.buf)


def produce():
    memory = shared_memory.SharedMemory("t-array", create=True, size=8 * COUNT)
    array_in(memory)[:] = np.arange(COUNT)
    print("ready", flush=True)
    sys.stdin.read()
    child = multiprocessing.get_context("fork").Process(target=lambda: array_in(memory).put(0, 7))
    child.start()
    child.join()
    assert array_in(memory)[0] == 7
    assert np.array_equal(array_in(memory)[1:], 2 * np.arange(1, COUNT))
    memory.close()
    memory.unlink()


def consume():
    memory = shared_memory.SharedMemory("t-array")
    # Otherwise the end of this process unlinks the name, as it does on one machine.
    resource_tracker.unregister("/t-array", "shared_memory")
    assert memory.size == 8 * COUNT
    array_in(memory)[:] *= 2
    memory.close()


{"producer": produce, "consumer": consume}[sys.argv[1]]()
