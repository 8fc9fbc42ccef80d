"""What a scratch cluster chooses when it is given neither servers nor a size."""

import subprocess
import sys
import tomllib
from pathlib import Path

import mcomp
import numpy as np
import pytest
from support import TIMEOUT, run

MIB = 1 << 20
GIB = 1 << 30

JOB = """
import mcomp, sys
with mcomp.scratch(2, resume=sys.argv[1]):
    table = mcomp.create("table", (4, 1 << 20), "u1", split=True, exist_ok=True)
    with table.map() as memory:
        memory[:, 0] += 1
    del memory
    print(mcomp.status()[0]["k"], table[:, 0].sum())
"""


def settings_of(cluster):
    return tomllib.loads(Path(cluster.config).read_text())["cluster"]


def test_one_server_takes_anonymous_memory_on_demand():
    with mcomp.scratch() as cluster:
        settings = settings_of(cluster)
        assert (settings["n"], settings["on_demand"]) == (1, True)
        segment = Path(f"/dev/shm/mcomp.{cluster.name}.0")
        assert segment.is_symlink()
        assert segment.stat().st_blocks * 512 < 8 * MIB


def test_replicas_get_their_servers_and_a_size():
    with mcomp.scratch(replicas=3) as cluster:
        settings = settings_of(cluster)
        assert (settings["n"], settings["k"]) == (3, 64 * MIB)
        assert "on_demand" not in settings


def test_arrays_without_a_split_use_all_servers():
    with mcomp.scratch(2):
        arrays = [mcomp.create(name, MIB, "u1") for name in "ab"]
        assert {array.shards[0].server for array in arrays} == {0, 1}


@pytest.mark.parametrize(
    ("limit", "k"), [(f"--as={64 * GIB}", 8 * GIB), (f"--fsize={GIB}", 256 * MIB)]
)
def test_a_job_resumes_under_a_resource_limit(tmp_path, limit, k):
    job = sys.executable, "-c", JOB, tmp_path
    run(*job)
    assert run("prlimit", limit, *job) == f"{k} 8"


def test_the_last_byte_of_an_odd_range_is_usable(tmp_path, monkeypatch):
    k = 5 * MIB + 3 * 4096
    monkeypatch.setenv("MCOMP_TEST_K", str(k))
    values = np.arange(2 * k // 8)
    with mcomp.scratch(2, resume=tmp_path) as cluster:
        assert settings_of(cluster)["k"] == k
        with pytest.raises(MemoryError, match="only 11 MiB of addresses: raise `ulimit -v`"):
            mcomp.create("large", 16 * MIB, "u1")
        mcomp.put("small", np.ones(3))
        mcomp.remove("small")
        table = mcomp.create("table", values.shape, values.dtype, split=True)
        assert not table[:].any()
        table[:] = values
    with mcomp.scratch(2, resume=tmp_path):
        assert np.array_equal(mcomp.get("table"), values)


def test_a_server_whose_link_is_broken_saves_and_refuses_a_restart(tmp_path):
    with mcomp.scratch(snapshots=tmp_path) as cluster:
        mcomp.put("before", np.arange(3))
        # The node daemon would restore a deleted link within a second, but it keeps a broken one.
        broken = Path(cluster.config).with_name("broken")
        broken.symlink_to("missing")
        broken.replace(f"/dev/shm/mcomp.{cluster.name}.0")
        line = [sys.executable, "-m", "mcomp", "up", "--restart", "0"]
        ended = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        assert "keep this server running" in ended.stderr
        mcomp.put("after", np.ones(MIB))
        saved = mcomp.snapshot()
        assert (saved["before"][2], saved["after"][-1]) == (2, 1)


@pytest.mark.root("a PID namespace needs root")
def test_a_size_lets_another_pid_namespace_map_in_place():
    code = """
import mcomp
try:
    with mcomp.create("mapped", 1).map():
        print("mapped")
except mcomp.errors.MapError as error:
    print(error)
"""
    without_userfaultfd = sys.executable, Path(__file__).with_name("old_kernel.py")
    line = "unshare", "--pid", "--fork", "--mount-proc", *without_userfaultfd, sys.executable
    with mcomp.scratch():
        assert "size=" in run(*line, "-c", code)
    with mcomp.scratch(size="1MiB"):
        assert run(*line, "-c", code) == "mapped"
