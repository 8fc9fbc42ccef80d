"""Measures the package beside multiprocessing.shared_memory, and beside Redis and Ray if they are
installed.

Usage: python bench.py [MiB of the array for the workers]
"""

import contextlib
import importlib.util
import multiprocessing
import shutil
import subprocess
import sys
import tempfile
import time
import timeit
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import mcomp
import numpy as np

COUNT = 8 << 20
WORKERS = 4


def report(case, ours, other, theirs):
    print(
        f"| {case} | {ours * 1e6:,.2f} | {other} | {theirs * 1e6:,.2f} | {theirs / ours:.3g} |",
        flush=True,
    )


def compare(case, ours, other, theirs, **names):
    """Reports the best times of two statements, which take turns."""
    timers = [
        timeit.Timer(code, globals={"np": np, "mcomp": mcomp, **names}) for code in (ours, theirs)
    ]
    counts = [max(1, int(0.03 / min(timer.repeat(3, 1)))) for timer in timers]
    rounds = [
        [timer.timeit(count) / count for timer, count in zip(timers, counts, strict=True)]
        for _ in range(9)
    ]
    best = np.min(rounds, axis=0)
    report(case, best[0], other, best[1])


@contextlib.contextmanager
def standard_array():
    memory = SharedMemory(create=True, size=8 * COUNT)
    memory.unlink()
    array = np.ndarray(COUNT, "f8", memory.buf)
    array[:] = 1
    yield array


def calls(array, plain):
    for size, count in (("8 B", 1), ("4 KiB", 512), ("1 MiB", 1 << 17), ("64 MiB", COUNT)):
        names = {
            "a": array,
            "addr": array._storage.allocation.addr,
            "out": np.ones(count),
            "part": plain[:count],
            "i": slice(count),
        }
        compare(
            f"`read_into`, {size}",
            "mcomp.raw.read_into(addr, out)",
            "`np.copyto`",
            "np.copyto(out, part)",
            **names,
        )
        compare(
            f"`a.read(i, out)`, {size}",
            "a.read(i, out)",
            "`np.copyto`",
            "np.copyto(out, part)",
            **names,
        )
    compare(
        "`a[i] = x`, not mapped",
        "a[5] = 1.0",
        "shared_memory",
        "plain[5] = 1.0",
        a=array,
        plain=plain,
    )
    loop = "for i in range(1000): "
    batch = f"with mcomp.batch() as b:\n {loop}b.set(a, i, 1.0)"
    compare("1000 of them in a batch", batch, "one by one", f"{loop}a[i] = 1.0", a=array)


def mapped(array, plain):
    indices = np.random.default_rng(1).integers(COUNT, size=100_000)
    cases = {
        "sum": "X.sum()",
        "add in place": "np.add(X, 1, out=X)",
        "random indices": "X[i]",
        "`a[i] = x`": "X[5] = 1.0",
    }
    with array.map() as memory:
        for case, code in cases.items():
            compare(
                f"mapped, {case}",
                code,
                "shared_memory",
                code.replace("X", "Y"),
                X=memory,
                Y=plain,
                i=indices,
            )


def beside_redis(array):
    import redis

    with tempfile.TemporaryDirectory() as folder:
        line = ["redis-server", "--port", "0", "--unixsocket", f"{folder}/socket", "--save", ""]
        with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as server:
            try:
                next(line for line in server.stdout if "ready to accept" in line.lower())
                names = {
                    "r": redis.Redis(unix_socket_path=f"{folder}/socket"),
                    "addr": array._storage.allocation.addr,
                }
                for size, data in (("8 B", bytes(8)), ("1 MiB", bytes(1 << 20))):
                    compare(
                        f"`write`, {size}",
                        "mcomp.raw.write(addr, d)",
                        "redis-py",
                        "r.set('k', d)",
                        d=data,
                        **names,
                    )
                    compare(
                        f"`read`, {size}",
                        "mcomp.raw.read(addr, len(d))",
                        "redis-py",
                        "r.get('k')",
                        d=data,
                        **names,
                    )
            finally:
                server.terminate()


def private_bytes():
    lines = Path("/proc/self/status").read_text().splitlines()
    return sum(
        int(line.split()[1]) << 10 for line in lines if line.startswith(("RssAnon", "VmPTE"))
    )


def touch(array):
    """Reads from each page. Returns the memory that this process has taken for it."""
    before = private_bytes()
    memory = np.asarray(array, copy=False)
    assert memory[::512].all()
    return private_bytes() - before


def sharing(data):
    def once(call):
        return timeit.timeit(call, number=1)

    case = f"{data.nbytes >> 20} MiB to {WORKERS} workers"
    with ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn")) as pool:
        list(pool.map(time.sleep, [1] * WORKERS))
        put, extra = once(lambda: mcomp.put("large", data)), []
        shared = once(lambda: extra.extend(pool.map(touch, [mcomp.attach("large")] * WORKERS)))
        pickled = once(lambda: list(pool.map(touch, [data] * WORKERS)))
    report(case, shared, "pickle", pickled)
    report(f"{case}, with `put`", put + shared, "pickle", pickled)
    if importlib.util.find_spec("ray"):
        import ray

        with ray.init(num_cpus=WORKERS, include_dashboard=False, logging_level="error"):
            task = ray.remote(touch)
            ray.get([task.remote(data[:1]) for _ in range(WORKERS)])
            of_ray = once(lambda: ray.get(list(map(task.remote, [ray.put(data)] * WORKERS))))
        report(f"{case}, with `put`", put + shared, "Ray", of_ray)
    print(f"\nExtra memory of all workers: {sum(extra) / data.nbytes:.1%} of the array")


def main(mebibytes=1024):
    print("| case | mcomp, µs | beside | µs | speed of mcomp |\n|---|--:|---|--:|--:|")
    with mcomp.scratch(1, f"{mebibytes + 128}MiB"), standard_array() as plain:
        array = mcomp.put("array", plain)
        calls(array, plain)
        if importlib.util.find_spec("redis") and shutil.which("redis-server"):
            beside_redis(array)
        mapped(array, plain)
        sharing(np.ones(mebibytes << 17))
    code = (
        "import time; began = time.perf_counter(); import mcomp; print(time.perf_counter() - began)"
    )
    times = [float(subprocess.check_output([sys.executable, "-c", code])) for _ in range(5)]
    print(f"import mcomp: {min(times) * 1e3:.0f} ms")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
