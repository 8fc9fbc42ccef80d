"""Start programs in each way for which Python uses fork(2), while other threads exist."""

import multiprocessing
import os
import subprocess
import threading
import warnings

# Python 3.12 warns of every fork in a process that has threads.
warnings.simplefilter("ignore", DeprecationWarning)
names = [str(number) for number in range(100_000)]
# With jemalloc, these push the bookkeeping of later threads into the heap.
blocks = [bytes(size) for size in range(520, 620) for _ in range(100)]


def check_names():
    assert names[-1] == "99999"


def square(number):
    return int(names[number]) ** 2


def start_programs():
    subprocess.run(["echo", "user"], user=os.getuid(), check=True)
    subprocess.run(["echo", "group"], group=os.getgid(), check=True)
    subprocess.run(["echo", "preexec_fn"], preexec_fn=check_names, check=True)
    child = os.fork()
    if child == 0:
        os.execvp("echo", ["echo", "fork"])
    os.waitpid(child, 0)


thread = threading.Thread(target=start_programs)
thread.start()
thread.join()
with multiprocessing.get_context("fork").Pool(2) as pool:
    print(pool.map(square, range(3)))
