"""A cluster whose servers have host names, while a name server is down."""

import subprocess

import lab
import mcomp
import numpy as np
import pytest
from test_lab import _find_the_lab, pytestmark  # noqa: F401

CLIENT_MACHINE = 2


def break_name_server():
    """Makes each lookup outlast a connection's timeout, before it falls back to /etc/hosts."""
    files = {
        "resolv.conf": "nameserver 192.0.2.200\noptions timeout:3 attempts:1 ndots:0\nsearch .\n",
        "nsswitch.conf": "hosts: dns files\n",
    }
    for name, text in files.items():
        (lab.FOLDER / name).write_text(text)
        for machine in range(CLIENT_MACHINE + 1):
            bind = ["mount", "--bind", lab.FOLDER / name, f"/etc/{name}"]
            subprocess.check_call(lab.command_on(machine, *bind))


def write_and_save():
    mcomp.create("ones", 9999, split=True)[:] = 1
    return mcomp.open_snapshot(mcomp.snapshot().path)["ones"][:]


def read_without_names():
    with pytest.raises(mcomp.Error, match=r"the DNS has not resolved m0 .*/etc/resolv\.conf"):
        mcomp.connect(timeout=1).raw.read(0, 1)


def use_a_slow_dns():
    lab.start_cluster("1MiB", servers=2, by_name=True)
    break_name_server()
    health = [*lab.MCOMP, "health", "--timeout=1s"]
    health = subprocess.Popen(lab.command_on(CLIENT_MACHINE, *health), stdout=subprocess.PIPE)
    impatient = lab.on(CLIENT_MACHINE, read_without_names)
    saved = lab.on(CLIENT_MACHINE, write_and_save).result()
    impatient.result()
    return saved, health.communicate()[0].decode()


def test_a_dead_name_server_only_delays_a_program_and_errors_name_it():
    saved, health = lab.run(use_a_slow_dns)
    assert np.array_equal(saved, np.ones(9999))
    assert "the DNS has not resolved m0" in health
