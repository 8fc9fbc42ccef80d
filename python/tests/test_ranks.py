"""Ranks share one scratch cluster or are refused, and their messages don't reveal its secret.

ecosystem/test_ranks.py has the real launchers.
"""

import base64
import json
import os
import re
import subprocess
import sys
import uuid
from pathlib import Path

import mcomp
import pytest
from mcomp._core import Recipient, seal
from mcomp._jobs import _collectives, _scratch
from support import TIMEOUT

SCRATCH = [sys.executable, "-m", "mcomp", "scratch", "--size=1MiB"]
TORCHRUN = {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
SRUN = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_TASKS_PER_NODE": "1(x2)"}


def set_variables(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def ended(*line):
    return subprocess.run(line, capture_output=True, text=True, check=False, timeout=TIMEOUT)


@pytest.mark.parametrize(
    "variables",
    [
        TORCHRUN,
        # The processes that Lightning starts.
        {"LOCAL_RANK": "1", "WORLD_SIZE": "2"},
        {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "2"},
        {"PMI_RANK": "0", "PMI_SIZE": "2"},
        SRUN,
        SRUN | {"WORLD_SIZE": "1"},
    ],
)
def test_a_rank_is_refused_a_private_cluster(variables, monkeypatch, cluster):
    set_variables(monkeypatch, variables)
    for arguments in {}, {"on": "slurm"}:
        with pytest.raises(ValueError, match=r'one of 2 ranks \(\w+=\d, \w+=2\).*on="here"'):
            mcomp.scratch(**arguments)
    assert os.environ["MCOMP_CONFIG"] == cluster.config
    command = ended(*SCRATCH, "--", "echo", "ran")
    assert (command.returncode, command.stdout) == (64, "")
    assert re.search("one of 2 ranks.*--on here", command.stderr)


@pytest.mark.parametrize(
    "variables",
    [
        {"RANK": "0", "WORLD_SIZE": "1"},
        # A job script prepares the variables of its ranks.
        {"WORLD_SIZE": "2", "SLURM_NTASKS": "2", "SLURM_PROCID": "0"},
        {"SLURM_ARRAY_TASK_ID": "1", "SLURM_ARRAY_TASK_COUNT": "2", "SLURM_PROCID": "0"},
        SRUN | {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"},
    ],
)
def test_other_processes_are_not_refused(variables, monkeypatch):
    set_variables(monkeypatch, variables)
    with mcomp.scratch(size="1MiB"):
        assert mcomp.ls() == []


def test_a_rank_can_ask_for_a_private_cluster(monkeypatch):
    set_variables(monkeypatch, TORCHRUN)
    code = "import mcomp; mcomp.put('outer', 1); mcomp.scratch(on='here'); print(mcomp.ls())"
    command = ended(*SCRATCH, "--on=here", "--", sys.executable, "-Werror", "-c", code)
    assert (command.returncode, command.stdout) == (0, "[]\n"), command.stderr


WORKERS = """
import multiprocessing, os, mcomp

def start():
    with mcomp.scratch(size="1MiB"):
        print("worker", flush=True)

if __name__ == "__main__":
    child = multiprocessing.get_context("spawn").Process(target=start)
    child.start()
    child.join()
    with mcomp.scratch(size="1MiB", on="here"):
        if os.fork() == 0:
            start()
            os._exit(0)
        os.wait()
"""


def test_the_workers_of_a_rank_are_no_ranks(monkeypatch, tmp_path):
    set_variables(monkeypatch, TORCHRUN)
    (tmp_path / "rank.py").write_text(WORKERS)
    rank = ended(sys.executable, tmp_path / "rank.py")
    assert rank.stdout == "worker\nworker\n", rank.stderr


def test_a_name_is_refused_if_the_ranks_are_on_several_machines(monkeypatch):
    name = "test-" + uuid.uuid4().hex
    set_variables(monkeypatch, TORCHRUN)
    named = mcomp.scratch(name=name, size="1MiB")
    try:
        assert ended(*SCRATCH, "--name", name).stdout.strip() == named.config
        monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
        with pytest.raises(ValueError, match="each machine a separate cluster"):
            mcomp.scratch(name=name)
        assert "each machine would get" in ended(*SCRATCH, "--name", name).stderr
        assert mcomp.scratch(name=name, on="here").config == named.config
        assert ended(*SCRATCH, "--name", name, "--on=here").stdout.strip() == named.config
    finally:
        named.stop()


def test_only_its_recipient_opens_a_message_and_only_unchanged():
    recipient = Recipient()
    sealed = seal(recipient.public_key, b"secret")
    assert b"secret" not in sealed
    assert recipient.open(sealed) == b"secret"
    for other in recipient, Recipient():
        with pytest.raises(ValueError, match="another key"):
            other.open(sealed)
    for at in range(len(sealed)):
        for ending in (lambda rest: b"", lambda rest: bytes([rest[0] ^ 0x80]) + rest[1:]):
            recipient = Recipient()
            sealed = seal(recipient.public_key, b"secret")
            with pytest.raises(ValueError, match="was changed"):
                recipient.open(sealed[:at] + ending(sealed[at:]))
    # With a key of zeros, anybody could compute the shared secret.
    for invalid in b"", bytes(32):
        with pytest.raises(ValueError, match="no valid"):
            seal(invalid, b"secret")


class Alone(_collectives.Group):
    """A single rank that records its messages, and can replace the key in them."""

    rank = 0
    size = 1

    def __init__(self, public_key=None):
        self.public_key = public_key
        self.messages = []

    def gather(self, value):
        if self.public_key is not None and not self.messages:
            value["value"]["public_key"] = base64.b64encode(self.public_key).decode()
        self.messages.append(value)
        return [value]

    def scatter(self, values):
        self.messages.append(values)
        return values[0]

    def own_address(self):
        return None


def test_the_messages_of_a_start_contain_no_key(monkeypatch):
    group = Alone()
    monkeypatch.setattr(_scratch, "group_of", lambda _: group)
    with mcomp.scratch(on="torch", size="1MiB") as cluster:
        secret = Path(cluster.config).with_name("mcomp.secret").read_text()
    keys = re.findall("[0-9a-f]{64}", secret)
    sealed = base64.b64decode(group.messages[1][0]["value"]["launch_spec"])
    assert len(keys) == 3
    assert not [key for key in keys if key in json.dumps(group.messages) or key.encode() in sealed]


@pytest.mark.parametrize(
    ("public_key", "message"),
    [(Recipient().public_key, "rank 0 cannot decrypt"), (bytes(32), "the key of rank 0")],
    ids=["other", "invalid"],
)
def test_a_start_fails_if_the_key_of_a_rank_was_replaced(public_key, message, monkeypatch):
    monkeypatch.setattr(_scratch, "group_of", lambda _: Alone(public_key))
    with pytest.raises(ConnectionError, match=message):
        mcomp.scratch(on="torch", size="1MiB")
