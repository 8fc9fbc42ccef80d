"""One scratch cluster for all tests, and the rules for tests that cannot run here."""

import os
import signal
import uuid

import mcomp
import pytest

# scripts/test-ecosystem runs these tests, in an environment of their own.
collect_ignore = ["ecosystem"]

# A job in the background of a shell ignores Ctrl-C, and so would its children.
signal.signal(signal.SIGINT, signal.default_int_handler)

# From Python 3.12 on, a program with threads prints this warning when it forks. Many tests fork
# such a program on purpose, and check its output.
os.environ["PYTHONWARNINGS"] = "ignore:This process:DeprecationWarning"


def pytest_collection_modifyitems(items):
    if os.geteuid() == 0:
        return
    for item in items:
        for mark in item.iter_markers("root"):
            item.add_marker(pytest.mark.skip(reason=mark.args[0]))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Fails a skipped test under MCOMP_TEST_ALL=1, so that CI notices a missing program."""
    report = yield
    if report.skipped and os.getenv("MCOMP_TEST_ALL") == "1":
        report.outcome = "failed"
        report.longrepr = f"MCOMP_TEST_ALL=1 requires all tests, but: {report.longrepr}"
    return report


@pytest.fixture(scope="session", autouse=True)
def cluster():
    with mcomp.scratch(servers=3) as cluster:
        yield cluster


@pytest.fixture
def name():
    name = "t/" + uuid.uuid4().hex
    yield name
    mcomp.remove(name, missing_ok=True)
