"""Long transfers show a progress bar in terminals and notebooks, and nowhere else."""

import importlib
import io
import sys
from contextlib import redirect_stderr, redirect_stdout
from types import SimpleNamespace

import mcomp
import numpy as np
import pytest
from jupyter_client.manager import run_kernel
from support import TIMEOUT


@pytest.mark.parametrize("is_terminal", [False, True])
def test_long_transfers_have_a_progress_bar(name, is_terminal, monkeypatch, capsys):
    monkeypatch.setattr(mcomp._display, "QUIET_SECONDS", 0)
    monkeypatch.setattr(mcomp._display, "PART", 8192)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    # A library may import ipykernel in a batch job. That must not put bars into the job's log.
    importlib.import_module("ipykernel.zmqshell")
    assert mcomp.put(name, np.arange(5000))[1:].tolist() == list(range(1, 5000))
    assert (f"{name}:   0%" in capsys.readouterr().err) == is_terminal


@pytest.mark.parametrize("redirect", [redirect_stdout, redirect_stderr])
def test_long_transfers_succeed_with_any_output_stream(name, redirect, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(mcomp._display, "QUIET_SECONDS", 0)
    closed = io.TextIOWrapper(io.BytesIO())
    closed.close()
    value = bytes(1 << 20)
    for stream in None, closed, SimpleNamespace(write=len):
        with redirect(stream):
            mcomp.put(name, value, replace=True)
        assert mcomp.get(name) == value


def test_a_notebook_shows_progress_bars(name, tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    cell = f"import mcomp; mcomp._display.QUIET_SECONDS = 0; mcomp.put('{name}', bytes(1 << 20))"
    messages = []
    with run_kernel() as client:
        client.execute_interactive(cell, output_hook=messages.append, timeout=TIMEOUT)
    output = "".join(message["content"].get("text", "") for message in messages)
    assert f"{name}:   0%" in output
