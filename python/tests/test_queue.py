"""Queues deliver each item once, also beside killed and stopped processes."""

import contextlib
import multiprocessing
import os
import signal
import struct

import mcomp
import pytest
from mcomp.queue import Empty, Full, Queue
from support import TIMEOUT, program, wait_until

LARGE = 1 << 20


def test_limits(name):
    with pytest.raises(FileNotFoundError):
        Queue(name)
    with pytest.raises(ValueError, match="at least 1"):
        Queue(name, 0)
    queue = Queue(name, 2, 100)
    with pytest.raises(FileExistsError, match="maxsize=2"):
        Queue(name, 3)
    with pytest.raises(ValueError, match="101 bytes"):
        queue.put_bytes(bytes(101))
    with pytest.raises(Empty):
        queue.get(timeout=0.01)
    queue.put_nowait({"a": 1})
    queue.put_bytes(b"")
    with pytest.raises(Full):
        queue.put(3, timeout=0.01)
    assert (queue.full(), queue.get_nowait(), queue.get_bytes(), queue.empty()) == (True, {"a": 1}, b"", True)


def _produce(queue):
    for number in range(100):
        queue.put(number)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_processes_share_a_queue(name, method):
    queue = Queue(name, 4)
    producer = multiprocessing.get_context(method).Process(target=_produce, args=(queue,), daemon=True)
    producer.start()
    assert [queue.get(timeout=TIMEOUT) for _ in range(100)] == list(range(100))
    producer.join()


@contextlib.contextmanager
def stopped_inside_put(queue):
    """A producer that has claimed the only slot of a queue, and has not finished its item."""
    code = f"queue = mcomp.queue.Queue(sys.argv[1])\nfor _ in sys.stdin: queue.put_bytes(b'z' * {LARGE})"
    with program(code, queue.name) as producer:
        while True:
            print(file=producer.stdin, flush=True)
            while queue.empty():
                os.sched_yield()
            producer.send_signal(signal.SIGSTOP)
            os.waitpid(producer.pid, os.WUNTRACED)
            # client/src/queue.rs has the layout.
            _, lap, _, _, mark = struct.unpack("5Q", mcomp.read(queue.name, 40))
            if mark < 2 * lap:
                break
            producer.send_signal(signal.SIGCONT)
            queue.get_bytes()
        yield producer


def test_the_half_item_of_a_killed_producer_is_skipped(name):
    queue = Queue(name, 1, LARGE)
    with stopped_inside_put(queue) as producer:
        producer.kill()
    with pytest.raises(Empty):
        queue.get_nowait()
    queue.put_nowait("next")
    assert queue.get_nowait() == "next"


def test_a_stopped_producer_damages_no_later_item(name):
    queue = Queue(name, 1, LARGE)
    with stopped_inside_put(queue) as producer:
        with pytest.raises(Empty):
            queue.get_nowait()
        queue.put_bytes(b"a" * LARGE)
        producer.send_signal(signal.SIGCONT)
        # The producer writes the rest of its item into the same slot, and then waits for the head.
        wait_until(lambda: mcomp.notify(name))
        assert [set(queue.get_bytes(TIMEOUT)) for _ in range(2)] == [set(b"a"), set(b"z")]


def test_a_killed_consumer_loses_at_most_one_item(name):
    queue = Queue(name, 500, 32)
    for number in range(500):
        queue.put(number)
    code = "queue = mcomp.queue.Queue(sys.argv[1])\nwhile True: sys.stdout.write(f'{queue.get()}\\n')"
    with program(code, name) as consumer:
        first = consumer.stdout.readline()
        consumer.kill()
        taken = [int(line) for line in [first, *consumer.stdout]]
    queue.put(None)
    assert taken == list(range(len(taken)))
    assert list(iter(queue.get_nowait, None)) in (list(range(len(taken), 500)), list(range(len(taken) + 1, 500)))
