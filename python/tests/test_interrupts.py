"""Ctrl-C ends each call that waits for servers or machines that don't reply."""

import os

import mcomp
import pytest
from support import TIMEOUT, check_ctrl_c_ends, command


@pytest.fixture(scope="module")
def frozen():
    """A client of a frozen cluster, with an array, a snapshot and a lock from before."""
    with mcomp.scratch(1, "1MiB") as scratch:
        client = mcomp.connect(scratch.config, timeout=2 * TIMEOUT)
        array = client.create("array", 1000, "i8")
        snapshot = client.snapshot(temporary=True)
        lock = client.lock("held")
        lock.__enter__()
        command("freeze", "0")
        command("freeze", "0", "--snapshotter")
        yield {"client": client, "array": array, "snapshot": snapshot, "lock": lock}
        command("thaw", "0")
        client.close()


@pytest.mark.parametrize(
    "call",
    [
        "client.lock('other').__enter__()",
        "lock.__exit__(None, None, None)",
        "client.barrier('barrier', 2)",
        "client.snapshot(temporary=True)",
        "snapshot.restore('array')",
        "client.create('new', 1)",
        "client.attach('array')",
        "client.put('value', 1)",
        "client.get('value')",
        "client.remove('array')",
        "client.ls()",
        "array.wait(0, 0)",
        "array.add_at(0, 1)",
        "array.mapped()",
        "array.map_copy().__enter__()",
        "client.close()",
    ],
)
def test_ctrl_c_ends_the_wait_for_a_frozen_cluster(frozen, call):
    check_ctrl_c_ends(lambda: eval(call, dict(frozen)))


def test_ctrl_c_ends_the_wait_for_a_machine_of_a_scratch_cluster(tmp_path, monkeypatch):
    ssh = tmp_path / "ssh"
    ssh.write_text("#!/bin/sh\nexec sleep 600\n")
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    check_ctrl_c_ends(lambda: mcomp.scratch(1, "1MiB", on=["far"]))
