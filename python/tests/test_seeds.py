"""Clients without an mcomp.cfg."""

import pickle
import sys
import tomllib
from pathlib import Path

import mcomp
import pytest
from support import run


@pytest.fixture
def seed(cluster, monkeypatch):
    """The address of the last server. The secret is in its variable."""
    path = Path(cluster.config)
    config = tomllib.loads(path.read_text())
    monkeypatch.setenv(
        "MCOMP_SECURITY_SECRET_FILE", str(path.parent / config["security"]["secret_file"])
    )
    monkeypatch.setenv("MCOMP_CONFIG", "/no/such/file")
    return config["server"][-1]["address"]


def test_a_seed_replaces_the_file(cluster, seed, name):
    with mcomp.connect(seeds=["127.0.0.1:1", seed]) as seeded:
        assert (seeded.name, seeded.size) == (cluster.name, cluster.size)
        array = seeded.create(name, (8, 1024), split=True)
        array[...] = 7
        assert pickle.loads(pickle.dumps(array))[7, 0] == mcomp.attach(name)[7, 0] == 7


def test_the_variable_comes_before_a_file_and_after_a_scratch_cluster(cluster, seed, monkeypatch):
    monkeypatch.setenv("MCOMP_SEEDS", seed)
    show_name = sys.executable, "-c", "import mcomp; print(mcomp.connect().name)"
    assert run(*show_name) == cluster.name
    monkeypatch.delenv("MCOMP_SECURITY_SECRET_FILE")
    with mcomp.scratch(1, "1MiB") as other:
        assert run(*show_name) == other.name


def test_wrong_seeds_are_reported():
    with pytest.raises(ValueError, match="port"):
        mcomp.connect(seeds="host")
    with pytest.raises(mcomp.Error, match=r"127\.0\.0\.1:1 is unavailable"):
        mcomp.connect(seeds="127.0.0.1:1")
