"""Processes and waits for the tests."""

import contextlib
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
TIMEOUT = 60


def run(*command, **options):
    """Runs a program that must succeed, and returns its output."""
    ended = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.strip()


def command(*arguments):
    """Runs the command `mcomp` for the default cluster."""
    return run(sys.executable, "-m", "mcomp", *arguments)


@contextlib.contextmanager
def program(code, *arguments, **options):
    """Runs Python code in a process with pipes, and kills it at the end of the block."""
    line = [sys.executable, "-uc", "import mcomp, sys\n" + code, *map(str, arguments)]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(event):
    deadline = time.monotonic() + TIMEOUT
    while not event():
        assert time.monotonic() < deadline, "the event did not happen"
        time.sleep(0.01)
