"""Snapshots as datasets: reads of a file, and restores of a prefix while all else runs."""

import json
import os
import pickle
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dask.array
import dask.base
import mcomp
import numpy as np
import pytest
from support import TIMEOUT, command, program, run, wait_until

# Noise is stored as it is, so a test can find it in the file.
GRID = np.random.default_rng(1).integers(0, 2**64, (1200, 500), "u8")

NO_CLUSTER = {name: value for name, value in os.environ.items() if not name.startswith("MCOMP_")}


@pytest.fixture(scope="module", autouse=True)
def cluster():
    """A cluster of its own, because a snapshot has all memory."""
    with mcomp.scratch(3, "16MiB") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def saved(cluster):
    mcomp.put("sim/grid", GRID)
    mcomp.put("sim/columns", GRID[:50, :7], order="F")
    mcomp.create("sim/empty", (0, 3))
    mcomp.create("sim/zeros", 10_000, lifetime="process")
    mcomp.raw.write(mcomp.raw.alloc(3, "plain"), b"abc")
    saved = mcomp.snapshot(temporary=True)
    for name in mcomp.ls():
        mcomp.remove(name)
    return saved


@pytest.fixture(autouse=True)
def _empty_afterwards(saved):
    yield
    for name in mcomp.ls():
        mcomp.remove(name)
    assert allocations() == []


def allocations():
    return json.loads(command("ls", "--json"))["allocations"]


def damaged_copy(saved, folder):
    """A copy with one wrong bit in the last row of the grid."""
    contents = bytearray(Path(saved.path).read_bytes())
    at = contents.find(GRID[-1, :2].tobytes())
    assert at > 0
    contents[at] ^= 1
    (folder / "copy.mcs").write_bytes(contents)
    return folder / "copy.mcs"


def bytes_read():
    return int(Path("/proc/thread-self/io").read_text().split()[1])


def test_names(saved):
    assert (
        saved.ls() == list(saved) == ["plain", "sim/columns", "sim/empty", "sim/grid", "sim/zeros"]
    )
    assert (saved.ls("sim/g"), saved.ls("x")) == (["sim/grid"], [])
    assert ["plain" in saved, "sim/" in saved] == [True, False]
    assert json.loads(command("snapshot", "show", saved.path, "--json"))["names"] == saved.ls()
    assert "sim/columns" in command("snapshot", "show", saved.path)
    for error in (KeyError, FileNotFoundError):
        with pytest.raises(error, match="sim/nothing"):
            saved["sim/nothing"]
    with pytest.raises(ValueError, match="not an array"):
        saved["plain"]


def test_values(saved):
    assert saved.get("plain") == b"abc"
    assert saved.get("sim/empty").shape == (0, 3)
    assert np.array_equal(saved.get("sim/zeros"), np.zeros(10_000))
    assert np.array_equal(saved.get("sim/columns"), GRID[:50, :7])


@pytest.mark.parametrize(
    "index",
    [
        ...,
        np.s_[10:20],
        np.s_[::-7, 3],
        (5, 5),
        [1199, 0, 600, 0],
        GRID[:, 0] % 9 == 0,
        np.s_[[3, 900], 2:5],
    ],
    ids=type,
)
def test_indices(saved, index):
    assert np.array_equal(saved["sim/grid"][index], GRID[index])


def test_a_saved_array_has_no_writes_and_no_memory(saved):
    grid = saved["sim/grid"]
    assert isinstance(grid, mcomp.Array)
    assert saved.path in repr(grid)
    for call in (
        lambda: grid.__setitem__(0, 1),
        lambda: grid.fetch_add((0, 0), 1),
        lambda: grid.add_at([0], 1),
    ):
        with pytest.raises(ValueError, match="read-only"):
            call()
    for call in (
        grid.map,
        grid.mapped,
        lambda: grid.wait((0, 0), 0),
        lambda: grid.local,
        lambda: grid.shards,
    ):
        with pytest.raises((mcomp.Error, AttributeError), match="snapshot file"):
            call()


def test_a_read_takes_only_its_pieces_and_each_once(saved):
    before = bytes_read()
    grid = mcomp.open_snapshot(saved.path)["sim/grid"]
    for row in range(10):
        grid[row]
    assert bytes_read() - before < 100_000
    grid[np.random.default_rng(2).permutation(1200)]
    assert bytes_read() - before < 2**20 + 1.1 * os.path.getsize(saved.path)


@pytest.mark.parametrize("high", [2**64, 2**56], ids=["uncompressed", "compressed"])
def test_shuffled_rows_read_about_those_rows_in_many_threads(high):
    table = np.random.default_rng(3).integers(0, high, (1 << 14, 64), "u8")
    mcomp.put("table", table, split=True)
    saved = mcomp.snapshot(temporary=True)["table"]

    def read(seed):
        ids = np.random.default_rng(seed).choice(len(table), 16)
        before = bytes_read()
        assert np.array_equal(saved[ids], table[ids])
        return (bytes_read() - before) / len(ids)

    with ThreadPoolExecutor(8) as pool:
        assert max(pool.map(read, range(32))) < (16_000 if high == 2**64 else 40_000)


def test_split_and_aligned_arrays_and_objects():
    split = mcomp.put("x/split", GRID[:100], split=[2, 0])
    mcomp.put("x/placed", GRID[0], server=1)
    mcomp.create("x/aligned", (100, 25), "u8", align_rows=True)[...] = GRID[:100, :25]
    mcomp.put("x/model", {"weights": GRID[0], 1: (2.5, b"bytes")})
    mcomp.put("x/list", [1, 2])
    mcomp.put("x/set", {1}, allow_pickle=True)
    saved = mcomp.snapshot(temporary=True)
    saved.restore("x/", to="y/")
    for read in (lambda name: saved["x/" + name], lambda name: mcomp.attach("y/" + name)):
        assert np.array_equal(read("split")[...], GRID[:100])
        assert np.array_equal(read("split")[::-1], GRID[99::-1])
        assert np.array_equal(read("aligned")[[99, 1]], GRID[[99, 1], :25])
    for model in (saved.get("x/model"), mcomp.get("y/model")):
        assert np.array_equal(model["weights"], GRID[0])
        assert model[1] == (2.5, b"bytes")
    assert saved.get("x/list").tolist() == [1, 2]
    assert saved.get("x/set", allow_pickle=True) == {1}
    with pytest.raises(ValueError, match="allow_pickle"):
        saved.get("x/set")
    placement = [(shard.server, shard.rows) for shard in split.shards]
    assert [(shard.server, shard.rows) for shard in mcomp.attach("y/split").shards] == placement
    assert [shard.server for shard in mcomp.attach("y/placed").shards] == [1]
    with mcomp.scratch(1, "4MiB"):
        mcomp.open_snapshot(saved.path, unsigned=True).restore("x/")
        assert np.array_equal(mcomp.get("x/split"), GRID[:100])


def test_an_incremental_chain_stays_readable_after_its_files_are_deleted():
    grid = mcomp.put("grid", GRID)
    parent = mcomp.snapshot(temporary=True).path
    grid[600], grid[700:710] = 1, 0
    child = command("snapshot", "create", "--temporary", "--incremental")
    saved = mcomp.open_snapshot(child)
    os.remove(parent)
    with pytest.raises(mcomp.errors.FileError, match="parent"):
        mcomp.open_snapshot(child)
    os.remove(child)
    assert np.array_equal(pickle.loads(pickle.dumps(saved["grid"]))[...], grid[...])


def test_damage_fails_its_rows_and_the_whole_restore(saved, tmp_path):
    damaged = mcomp.open_snapshot(damaged_copy(saved, tmp_path))
    assert np.array_equal(damaged["sim/grid"][:10], GRID[:10])
    with pytest.raises(mcomp.errors.FileError, match="checksums"):
        damaged["sim/grid"][-1]
    present = mcomp.put("sim/columns", np.ones(3))
    with pytest.raises(mcomp.errors.FileError, match="checksums"):
        damaged.restore("sim/")
    assert (len(allocations()), present[0]) == (1, 1)


def test_files_that_are_no_snapshots(saved, tmp_path):
    (tmp_path / "short").write_bytes(Path(saved.path).read_bytes()[:-1])
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "short", tmp_path / "pipe", tmp_path, __file__):
        with pytest.raises(mcomp.errors.FileError):
            mcomp.open_snapshot(path)
    with pytest.raises(FileNotFoundError):
        mcomp.open_snapshot(tmp_path / "nothing")


def test_signatures(saved, tmp_path):
    forged = bytearray(Path(saved.path).read_bytes())
    forged[-57] ^= 1
    (tmp_path / "forged").write_bytes(forged)
    with pytest.raises(mcomp.errors.FileError, match="MAC is wrong"):
        mcomp.open_snapshot(tmp_path / "forged", unsigned=True)
    opened = mcomp.open_snapshot(saved.path)
    with mcomp.scratch(1, "1MiB"):
        for call in (lambda: mcomp.open_snapshot(saved.path), lambda: opened.restore("plain")):
            with pytest.raises(PermissionError, match="unsigned=True"):
                call()
        assert mcomp.open_snapshot(saved.path, unsigned=True).restore("plain") == ["plain"]


def test_files_and_pickles_need_no_cluster(saved, tmp_path, monkeypatch):
    shutil.copy(saved.path, tmp_path / "copy.mcs")
    monkeypatch.chdir(tmp_path)
    pickled = pickle.dumps(mcomp.open_snapshot("copy.mcs")["sim/grid"])
    code = (
        "import mcomp, pickle; "
        f"print(pickle.loads({pickled!r})[7, 7], mcomp.open_snapshot({saved.path!r}).get('plain'))"
    )
    assert run(sys.executable, "-c", code, env=NO_CLUSTER, cwd="/") == f"{GRID[7, 7]} b'abc'"
    os.replace(mcomp.snapshot(temporary=True).path, tmp_path / "copy.mcs")
    with pytest.raises(FileNotFoundError, match="different snapshot"):
        pickle.loads(pickled)[0]


def test_dask(saved):
    grid = saved["sim/grid"]
    for lazy in (dask.array.from_array(grid, chunks=300), grid.to_dask(chunks=300)):
        assert lazy.sum().compute() == GRID.sum()
    tokens = [
        dask.base.tokenize(each)
        for each in (grid, mcomp.open_snapshot(saved.path)["sim/grid"], saved["sim/zeros"])
    ]
    assert tokens[0] == tokens[1] != tokens[2]


DAEMON = """
import os
grid = mcomp.open_snapshot(sys.argv[1])["sim/grid"]
if os.fork() == 0:
    os.closerange(3, 100)
    others = [os.open("/dev/zero", os.O_RDONLY) for _ in range(20)]
    value = grid[7, 7]
    del grid
    print(value, sum(len(os.read(other, 1)) for other in others))
    os._exit(0)
os.wait()
"""


def test_a_forked_child_may_close_all_descriptors(saved):
    with program(DAEMON, saved.path) as process:
        assert process.stdout.read().split() == [str(GRID[7, 7]), "20"]


def test_a_file_on_another_machine_is_reported_at_its_first_use(monkeypatch, tmp_path):
    real = mcomp._core.Dataset
    monkeypatch.setattr(mcomp._core, "Dataset", lambda _: real(tmp_path / "nothing"))
    saved = mcomp.snapshot(temporary=True)
    with pytest.raises(FileNotFoundError, match=r"on the machine of snapshot process 0 \(127"):
        saved.ls()
    monkeypatch.undo()
    assert (os.path.exists(saved.path), saved.ls()) == (True, [])


def test_ctrl_c_ends_the_wait_for_a_frozen_master():
    command("freeze", "0", "--snapshotter")
    try:
        code = (
            "import signal\nsignal.signal(signal.SIGALRM, "
            "signal.default_int_handler)\nsignal.alarm(1)\nmcomp.snapshot(temporary=True)"
        )
        with program(code, stderr=subprocess.PIPE) as process:
            assert "KeyboardInterrupt" in process.communicate(timeout=TIMEOUT)[1]
    finally:
        command("thaw", "0", "--snapshotter")


def test_a_restore_replaces_only_its_names(saved):
    old, newer, other = (mcomp.put(name, np.ones(3)) for name in ("sim/grid", "sim/newer", "plain"))
    mapped = old.mapped()
    with mcomp.lock("held"), mcomp.connect() as restorer:
        assert restorer.open_snapshot(saved.path).restore("sim/") == saved.ls("sim/")
    assert np.array_equal(mcomp.attach("sim/grid")[...], GRID)
    with pytest.raises(FileNotFoundError):
        old[0]
    assert (mapped[0], newer[0], other[0]) == (1, 1, 1)
    assert mcomp.ls("sim/z") == ["sim/zeros"], "a restored name outlives its process"


def test_a_full_server_sends_an_array_elsewhere(saved):
    mcomp.create("full", 15 << 20, "u1", server=0)
    assert saved.restore("sim/grid", to="moved") == ["moved"]
    assert np.array_equal(mcomp.get("moved"), GRID)


def test_names_fit_into_the_memory_that_they_had():
    # The first one reaches into the second server.
    for name, mebibytes in [("z", 24), ("a", 4), ("b", 12)]:
        mcomp.create(name, mebibytes << 20, "u1")
    saved = mcomp.snapshot(temporary=True)
    for name in saved:
        mcomp.remove(name)
    assert saved.restore("") == ["a", "b", "z"]


def test_a_rejected_restore_changes_nothing(saved):
    with pytest.raises(FileNotFoundError, match="simulation/"):
        saved.restore("simulation/")
    for prefix, to in [("sim/grid", ""), ("sim/", "x" * 510), ("sim/", "\n")]:
        with pytest.raises(ValueError, match="would get the name"):
            saved.restore(prefix, to=to)
    for server in range(3):
        mcomp.create(f"full/{server}", 15 << 20, "u1", server=server)
    with pytest.raises(MemoryError):
        saved.restore("sim/")
    assert len(allocations()) == 3


def test_names_that_exceed_one_command_are_rejected_first():
    for number in range(140):
        mcomp.raw.alloc(1, f"{number:03}")
    saved = mcomp.snapshot(temporary=True)
    with pytest.raises(ValueError, match="140 names"):
        saved.restore("", to="x" * 500)
    assert len(saved.restore("", to="x" * 430)) == 140


def test_an_exception_during_the_copy_changes_nothing(saved):
    def interrupt(done, total):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        saved._dataset.restore(mcomp._default._core, "plain", "plain", interrupt)
    assert allocations() == []


def test_the_command(saved, tmp_path):
    assert command("restore", saved.path, "--prefix", "sim/", "--dry-run").split() == saved.ls(
        "sim/"
    )
    assert allocations() == []
    other = mcomp.put("other", np.ones(3))
    reply = command("restore", saved.path, "--prefix", "sim/grid", "--to", "Grid", "--json")
    assert json.loads(reply)["names"] == ["Grid"]
    assert np.array_equal(mcomp.get("Grid"), GRID)
    mcomp.snapshot(temporary=True)
    assert command("restore", "latest", "--prefix", "other", "--to", "copy") == "copy"
    assert other[0] == mcomp.get("copy")[0] == 1
    damaged = damaged_copy(saved, tmp_path)
    for code, *arguments in [
        (1, saved.path, "--prefix=x"),
        (65, damaged, "--prefix=", "--dry-run"),
        (64, saved.path, "--to=x"),
    ]:
        line = [sys.executable, "-m", "mcomp", "restore", *arguments]
        assert subprocess.run(line, capture_output=True, check=False).returncode == code


def test_quiet_restores_are_one_instant_and_disturb_no_other_name():
    names, versions = [f"pair/{number}" for number in range(6)], []
    for version in range(2):
        for name in names:
            mcomp.put(name, np.full(1000, version), replace=True)
        versions.append(mcomp.snapshot(temporary=True))
    counter, done = mcomp.create("counter", 1, "i8"), threading.Event()
    core = mcomp._default._core

    def count():
        calls = 0
        while not done.is_set():
            counter.fetch_add(0, 1)
            calls += 1
            # One query has all names as of one instant.
            generations.append(frozenset(found.generation for found in core.with_prefix("pair/")))
        return calls

    def restore(number):
        assert versions[number % 2].restore("pair/") == names
        assert versions[number % 2]["pair/0"][[5, 1]].tolist() == [number % 2] * 2

    generations = []
    with ThreadPoolExecutor(8) as threads:
        counted = threads.submit(count)
        try:
            wait_until(lambda: generations)
            list(threads.map(restore, range(24)))
        finally:
            done.set()
    assert counted.result() == counter[0]
    seen = set(generations)
    assert len(frozenset().union(*seen)) == len(names) * len(seen), (
        "no allocation belongs to two versions"
    )
    assert len({mcomp.get(name)[0] for name in names}) == 1


def test_a_snapshot_with_a_lost_block_is_an_error_that_names_its_file(tmp_path):
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path) as cluster:
        blocks = mcomp.put("blocks", np.ones((3, 4096), "u1"))
        number = cluster._core.find("blocks").addr // 4096
        with open(f"/dev/shm/mcomp.{cluster.name}.0", "r+b") as segment:
            # Set the block's flag "torn". See docs/internals/segment.md.
            os.pwrite(segment.fileno(), b"\1", 4096 + number * 64 + 56)

        with pytest.raises(mcomp.errors.FileError, match="has 1 poisoned") as raised:
            mcomp.snapshot()
        [path] = [word for word in str(raised.value).split() if word.endswith(".mcs")]
        assert mcomp.open_snapshot(path)["blocks"][2].all()

        line = [sys.executable, "-m", "mcomp"]
        created = subprocess.run([*line, "snapshot", "create"], capture_output=True, check=False)
        assert (created.returncode, created.stdout) == (65, b"")
        shell = subprocess.run([*line, "shell"], input=b'{"op":"snapshot"}', capture_output=True)
        assert json.loads(shell.stdout)["kind"] == "bad_data"

        blocks[0] = 2
        assert mcomp.snapshot()["blocks"][:, 0].tolist() == [2, 1, 1]
