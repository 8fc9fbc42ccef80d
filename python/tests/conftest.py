"""One scratch cluster for all tests."""

import signal
import uuid

import mcomp
import pytest

# scripts/test-ecosystem runs these tests, in an environment of their own.
collect_ignore = ["ecosystem"]

# A job in the background of a shell ignores Ctrl-C, and so would its children.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def cluster():
    with mcomp.scratch() as cluster:
        yield cluster


@pytest.fixture
def name():
    name = "t/" + uuid.uuid4().hex
    yield name
    mcomp.remove(name, missing_ok=True)
