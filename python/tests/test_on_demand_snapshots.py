"""Saving, restoring and resuming a cluster without a size cost only what is in use."""

import subprocess
import sys

import mcomp
import numpy as np
import pytest
from support import TIMEOUT, command, memory_cgroup, run, wait_until
from test_on_demand import BASE_BYTES, MIB, memory

FAR = 900 * MIB
needs_cgroups = pytest.mark.root("a memory cgroup needs root")


def refusal(*arguments):
    line = [sys.executable, "-m", "mcomp", *arguments]
    ended = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ended.returncode != 0
    return ended.stderr


def test_increments_are_exact_while_memory_comes_and_goes(tmp_path):
    with mcomp.scratch(snapshots=tmp_path) as cluster:
        mcomp.create("table", 8 * MIB, "u1", fill_value=1)
        mcomp.snapshot()
        for saves_in_between in False, True:
            mcomp.remove("table")
            wait_until(lambda: memory(cluster) < BASE_BYTES)
            if saves_in_between:
                mcomp.snapshot(incremental=True)
            table = mcomp.create("table", 8 * MIB, "u1")
            table[MIB + saves_in_between * MIB] = 2
            saved = mcomp.snapshot(incremental=True)
            assert np.array_equal(saved["table"][:], table[:])

        image = tmp_path / "image"
        command("snapshot", "export", saved.path, "-o", image)
        assert image.stat().st_size == 8 * MIB
        assert image.read_bytes() == table[:].tobytes()
        mcomp.raw.write(1 << 39, b"far")
        assert "regular file" in refusal("snapshot", "export", mcomp.snapshot().path, "-o", "-")


@pytest.mark.parametrize("k", [1 << 40, (1 << 39) + 3 * 4096])
def test_a_restore_replaces_the_memory_and_keeps_only_what_it_needs(tmp_path, monkeypatch, k):
    monkeypatch.setenv("MCOMP_TEST_K", str(k))
    with mcomp.scratch(2, snapshots=tmp_path) as cluster:
        mcomp.create("small", 3, "u1", fill_value=3)
        mcomp.create("table", 16 * MIB, "u1", split=True)[-1] = 1
        mcomp.raw.write(k + FAR, b"kept")
        path = mcomp.snapshot().path
        mcomp.attach("table")[:: MIB // 2] = 2
        mcomp.create("later", 16 * MIB, "u1")
        mcomp.raw.write(FAR, b"gone" * 2 * MIB)

        command("restore", path)
        restored = mcomp.connect(cluster.config)
        assert restored.ls() == ["small", "table"]
        assert restored.attach("small")[:].tolist() == [3, 3, 3]
        assert restored.attach("table")[:].sum() == 1
        assert restored.raw.read(FAR, 4) == bytes(4)
        wait_until(lambda: memory(cluster) < 17 * MIB + 2 * BASE_BYTES)
        assert memory(cluster) > 17 * MIB
        restored.remove("table")
        wait_until(lambda: memory(cluster) < MIB + 2 * BASE_BYTES)
        assert restored.raw.read(k + FAR, 4) == b"kept"


@needs_cgroups
def test_a_restore_that_does_not_fit_changes_nothing(tmp_path):
    with memory_cgroup(96 * MIB) as cgroup, mcomp.scratch(snapshots=tmp_path) as cluster:
        mcomp.create("gap", 32 * MIB, "u1")
        mcomp.create("saved", 40 * MIB, "u1")[-1] = 1
        mcomp.remove("gap")
        path = mcomp.snapshot().path
        mcomp.remove("saved")
        wait_until(lambda: memory(cluster) < BASE_BYTES)
        (cgroup / "cgroup.procs").write_text(str(cluster.status()[0]["pid"]))

        old = mcomp.create("old", 32 * MIB, "u1")
        with old.map() as mapped:
            mapped[0] = 2
            assert "no memory for 40 MiB" in refusal("restore", path)
            mapped[1] = 3
        del mapped
        assert mcomp.ls() == ["old"]
        assert old[:3].tolist() == [2, 3, 0]

        mcomp.remove("old")
        command("restore", path)
        assert mcomp.connect(cluster.config).attach("saved")[-1] == 1


def test_a_small_cluster_names_a_way_to_restore_that_works(tmp_path):
    with mcomp.scratch(2, snapshots=tmp_path):
        mcomp.create("split", MIB, "u1", split=True, fill_value=1)
        mcomp.create("in/one/piece", 5 * MIB, "u1", fill_value=2)
        path = mcomp.snapshot().path
    with mcomp.scratch(2, size="4MiB"):
        assert "--prefix ''" in refusal("restore", "--foreign", path)
        command("restore", "--foreign", path, "--prefix", "")
        assert (mcomp.attach("split")[:] == 1).all()
        assert (mcomp.attach("in/one/piece")[:] == 2).all()


def test_a_job_resumes_with_and_without_a_size(tmp_path):
    with mcomp.scratch(2, resume=tmp_path):
        mcomp.create("table", 4 * MIB, "u1", split=True)
    runs = [
        {"servers": 1},
        {"servers": 2, "size": "3MiB"},
        {"servers": 2},
        {"replicas": 3},
    ]
    for number, options in enumerate(runs):
        with mcomp.scratch(resume=tmp_path, **options) as cluster:
            table = mcomp.attach("table")
            assert table[-1] == number
            table[-1] += 1
            if "replicas" in options:
                assert memory(cluster) < 1024 * MIB
            elif "size" not in options:
                assert 4 * MIB < memory(cluster) < 4 * MIB + 2 * BASE_BYTES
                mcomp.create("more", 16 * MIB, "u1")
                mcomp.remove("more")


@pytest.mark.parametrize("servers", [1, 2])
def test_plain_bytes_keep_their_addresses(tmp_path, servers):
    address = servers * 8 * MIB - 4
    with mcomp.scratch(servers, size="8MiB", resume=tmp_path) as cluster:
        mcomp.create("table", 2 * MIB, "u1", split=True, fill_value=1)
        mcomp.raw.write(address, b"kept")
    with mcomp.scratch(servers, resume=tmp_path) as cluster:
        assert len({shard.server for shard in mcomp.attach("table").shards}) == servers
        before = memory(cluster)
        mcomp.remove("table")
        wait_until(lambda: memory(cluster) < before - MIB)
        assert mcomp.raw.read(address, 4) == b"kept"


def test_a_removed_array_that_was_still_mapped_is_released_after_a_resume(tmp_path):
    with mcomp.scratch(snapshots=tmp_path):
        with mcomp.create("removed", 8 * MIB, "u1", fill_value=1).map("r"):
            mcomp.remove("removed")
            path = mcomp.snapshot().path
        assert not mcomp.ls()
    with mcomp.scratch(resume=path) as cluster:
        wait_until(lambda: memory(cluster) < BASE_BYTES)
    mcomp.scratch(size="1MiB", resume=path).close()


def test_leftovers_of_small_values_do_not_keep_a_job_at_its_size(tmp_path):
    for size in 100, 1000:
        with mcomp.scratch(2, size="2MiB", resume=tmp_path):
            mcomp.create("table", MIB, "u1", exist_ok=True)
            mcomp.create("small", size, "u1", fill_value=1)
            mcomp.remove("small")
    with mcomp.scratch(2, resume=tmp_path):
        mcomp.create("large", 8 * MIB, "u1")


def test_plain_bytes_are_never_dropped_silently(tmp_path, caplog):
    remedy = "servers=2, and no size"
    address = (1 << 40) + FAR
    with mcomp.scratch(2, resume=tmp_path):
        mcomp.raw.write(address, b"kept")
    with pytest.raises(Exception, match=remedy):
        mcomp.scratch(2, size="2MiB", resume=tmp_path)
    with mcomp.scratch(1, resume=tmp_path):
        assert mcomp.raw.read(address, 4) == b"kept"
    with mcomp.scratch(2, resume=tmp_path):
        assert mcomp.raw.read(address, 4) == b"kept"
        with pytest.raises(ValueError, match=f"mcomp fill {address // 4096 * 4096} 4096 0"):
            mcomp.create("table", 1, "u1")
        mcomp.raw.write(address, bytes(4))
        mcomp.create("table", 1, "u1")
        mcomp.raw.write(address, b"kept")
    assert remedy not in caplog.text
    mcomp.scratch(1, resume=tmp_path).close()
    assert remedy in caplog.text


@needs_cgroups
def test_a_key_table_that_does_not_fit_is_not_added():
    keys = iter(range(100_000))

    def add_keys_until_memory_grows():
        before = memory(cluster)
        while memory(cluster) < before + MIB:
            with mcomp.batch() as batch:
                for _ in range(500):
                    batch.add_at(counter, 0, 1, once=next(keys))

    with memory_cgroup(32 * MIB) as cgroup, mcomp.scratch() as cluster:
        counter = mcomp.create("counter", 1, "i8")
        add_keys_until_memory_grows()
        (cgroup / "cgroup.procs").write_text(str(cluster.status()[0]["pid"]))
        with pytest.raises(Exception, match="no room for the keys"):
            add_keys_until_memory_grows()


FILL_AND_RESUME = """
import os, pathlib, sys
cgroup, folder = map(pathlib.Path, sys.argv[1:])
(cgroup / "cgroup.procs").write_text(str(os.getpid()))
import mcomp, pytest

with mcomp.scratch(resume=folder), pytest.raises(MemoryError):
    for number in range(100):
        mcomp.create(str(number), 8 << 20, "u1")[-1] = 1
with mcomp.scratch(resume=folder):
    assert [mcomp.attach(name)[-1] for name in mcomp.ls()] == [1] * number
    mcomp.attach("0").add_at([0], 1, once="after the resume")
ballast = b"x" * (64 << 20)
with pytest.raises(MemoryError, match="no memory for .* MiB.*memory cgroup"):
    mcomp.scratch(resume=folder)
"""


@needs_cgroups
def test_a_job_that_has_filled_its_machine_resumes_there_but_not_with_less(tmp_path):
    with memory_cgroup(256 * MIB) as cgroup:
        run(sys.executable, "-c", FILL_AND_RESUME, cgroup, tmp_path)
