"""The replay buffer and the stream of the manual keep their promises when processes fail."""

import signal

import mcomp
import numpy as np
import pages
import pytest
from support import ROOT, TIMEOUT, program, stop, wait_until


def code_of(page):
    """Returns the module that a page tells its reader to save."""
    blocks = pages.blocks((ROOT / "docs/how-to" / page).read_text())
    (module,) = [block for block in blocks if block.file_name]
    return module.code


def class_of(page, name):
    namespace = {}
    exec(code_of(page), namespace)
    return namespace[name]


# A row spans three blocks, so one can change while both ends of the row stay the same.
TRANSITION = np.dtype([("state", "i8", 1500)])

# With one slot, each step overwrites the one before it.
OPEN_STREAM = code_of("stream.md") + "stream = Stream(sys.argv[1], (1000,), 'i8', slots=1)\n"
WRITER = OPEN_STREAM + "stream.send(int(line) for line in sys.stdin)"
READER = f"""{OPEN_STREAM}
for number, values in stream.receive({TIMEOUT}):
    print(number, *set(values.tolist()))
    input()
"""


@pytest.fixture
def buffer(name):
    buffer = class_of("replay-buffer.md", "ReplayBuffer")(name, 3, TRANSITION)
    yield buffer
    mcomp.remove(buffer.ring.name)
    mcomp.remove(buffer.reserved.name)


@pytest.fixture
def stream(name):
    stream = class_of("stream.md", "Stream")(name, (1000,), "i8", slots=1)
    yield stream
    mcomp.remove(stream.ring.name)
    mcomp.remove(stream.counts.name)


def add(buffer, *values):
    buffer.add(np.array([(value,) for value in values], TRANSITION))


def sampled(buffer):
    """Returns all values in a batch that is large enough to draw every row."""
    batch = buffer.sample(64, np.random.default_rng(0))
    return np.unique(batch["state"]).tolist()


def send(writer, *values):
    print(*values, sep="\n", file=writer.stdin, flush=True)


def test_the_learner_drops_an_unwritten_row(buffer):
    assert sampled(buffer) == []

    # A collector is killed after it has reserved its row.
    buffer.reserved.fetch_add(0, 1)
    add(buffer, 7)
    assert sampled(buffer) == [7]

    # A transition that really consists of zeros is kept.
    add(buffer, 0)
    assert sampled(buffer) == [0, 7]


@pytest.mark.parametrize("start", [0, 4096, 8192])
def test_the_learner_drops_a_half_overwritten_row(buffer, start):
    add(buffer, 1, 2)
    old_row = buffer.ring[:1]
    add(buffer, 3, 4)
    assert sampled(buffer) == [2, 3, 4]

    # The collector of the old row wakes after the wrap, and writes one more block.
    row = buffer.ring.read(slice(1))
    block = slice(start, start + 4096)
    row.view("u1")[block] = old_row.view("u1")[block]
    buffer.ring[:1] = row
    assert sampled(buffer) == [2, 3]


def test_a_killed_reader_loses_no_step(stream, name):
    with program(WRITER, name) as writer:
        send(writer, 10, 11, 12)
        writer.stdin.close()
        with program(READER, name) as reader:
            assert reader.stdout.readline() == "0 10\n"
            print(file=reader.stdin, flush=True)
            assert reader.stdout.readline() == "1 11\n"

        steps = [(number, set(values)) for number, values in stream.receive(TIMEOUT)]
        assert steps == [(1, {11}), (2, {12})]
        assert writer.wait() == 0

    # A reader that restarts after the end still finds it.
    assert list(stream.receive(TIMEOUT)) == []


def test_a_replaced_reader_that_wakes_gets_no_overwritten_step(stream, name):
    with program(WRITER, name) as writer, program(READER, name) as reader:
        # `notify` returns whether the reader is waiting for step 0.
        wait_until(lambda: stream.counts.notify(0))
        stop(reader)
        send(writer, 10, 11)
        replacement = stream.receive(TIMEOUT)
        assert next(replacement)[0] == 0
        assert next(replacement)[0] == 1

        reader.send_signal(signal.SIGCONT)
        assert reader.stdout.readline() == "1 11\n"


def test_a_stopped_or_dead_writer_times_out(stream, name):
    with program(WRITER, name) as writer:
        stop(writer)
        send(writer, 10)
        with pytest.raises(TimeoutError):
            next(stream.receive(0.05))

        writer.send_signal(signal.SIGCONT)
        number, values = next(stream.receive(TIMEOUT))
        assert (number, set(values)) == (0, {10})

    steps = stream.receive(0.5)
    assert next(steps)[0] == 0
    with pytest.raises(TimeoutError):
        next(steps)
    with pytest.raises(RuntimeError, match="had a writer"):
        stream.send([11])
