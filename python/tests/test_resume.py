"""A job resumes from the snapshots of an earlier one, which had another cluster."""

import contextlib
import errno
import fcntl
import json
import os
import re
import shlex
import shutil
import socket
import ssl
import struct
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mcomp
import numpy as np
import pytest
import xarray as xr
from jupyter_client.manager import start_new_kernel
from support import TIMEOUT, command, run, wait_until

KEY = "mcomp.snapshot-key"
SCRATCH = [sys.executable, "-m", "mcomp", "scratch", "--servers=1"]
GRID = np.arange(3000 * 50.0).reshape(3000, 50)


def files_in(folder):
    return sorted(folder.glob("*.mcs"))


def rows_of(array):
    return [(shard.server, shard.rows) for shard in array.shards]


def not_saved():
    return pytest.raises(mcomp.errors.ClusterLostError, match="no snapshot was saved")


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A folder with the exit snapshot of a job on three servers."""
    folder = tmp_path_factory.mktemp("original")
    with mcomp.scratch(3, "2MiB", snapshots=folder):
        mcomp.put("grid", GRID, split=True)
        mcomp.put("noise", np.random.default_rng(1).bytes(50_000))
        mcomp.put("state", {"step": 7})
    return folder


@pytest.fixture
def folder(original, tmp_path):
    return shutil.copytree(original, tmp_path / "saved")


def test_split_arrays_follow_the_servers_from_job_to_job(folder):
    for step, (servers, replicas) in enumerate([(3, 3), (2, 1), (1, 1), (4, 3)], start=7):
        before = set(files_in(folder))
        with mcomp.scratch(servers, f"{6 // servers + 1}MiB", replicas=replicas, resume=folder):
            grid = mcomp.attach("grid")
            assert np.array_equal(grid[:], GRID)
            assert rows_of(grid) == rows_of(mcomp.create("new", GRID.shape, "f8", split=True))
            mcomp.remove("new")
            assert mcomp.get("state") == {"step": step}
            mcomp.put("state", {"step": step + 1}, replace=True)
        assert len(set(files_in(folder)) - before) == 1
    assert len(files_in(folder)) == 3


def test_arrays_from_one_server_spread_like_new_ones_and_have_room_for_keys(tmp_path):
    def create(prefix):
        mcomp.put(f"{prefix}/fixed", GRID[:300], split=True)
        mcomp.put(f"{prefix}/growing", GRID[:250], maxshape=(300, 50), split=True)
        mcomp.xarray.put(f"{prefix}/set", xr.Dataset({"v": (("y", "x"), GRID[:300])}), split=True)

    with mcomp.scratch(1, "4MiB", resume=tmp_path):
        create("old")
        mcomp.create("large", (300, 512), "i8").add_at([0, -1], 1, once="first")
        # Together, these would fill their old server.
        for number in range(16):
            mcomp.create(f"small/{number}", 32 << 10, "u1")
    with mcomp.scratch(3, "1MiB", resume=tmp_path):
        large = mcomp.attach("large")
        assert [len(shard.array) for shard in large.shards] == [100, 100, 100]
        for key in "first", "second":
            large.add_at([0, -1], 1, once=key)
        assert (large[[0, -1]] == 2).all()
        mcomp.remove("large")
        create("new")
        for name in "fixed", "growing", "set/v":
            old, new = mcomp.attach(f"old/{name}"), mcomp.attach(f"new/{name}")
            assert rows_of(old) == rows_of(new)
            assert np.array_equal(old[:], new[:])


def test_a_programs_snapshot_is_preferred_to_a_later_mid_step_one_but_not_to_a_finished_one(folder):
    with contextlib.suppress(KeyError), mcomp.scratch(1, "4MiB", resume=folder) as cluster:
        assert mcomp.open_snapshot(cluster.resumed).kind == "finished"
        mcomp.put("state", {"step": 8}, replace=True)
        saved = mcomp.snapshot()
        assert saved.kind == "checkpoint"
        mcomp.put("state", {"step": 8.5}, replace=True)
        raise KeyError
    with mcomp.scratch(1, "4MiB", resume=folder) as cluster:
        assert str(cluster.resumed) == saved.path
        assert mcomp.get("state") == {"step": 8}
        listed = json.loads(command("--json", "snapshot", "ls"))["snapshots"]
        mcomp.put("state", {"step": 9}, replace=True)
    assert [file["kind"] for file in listed] == ["finished", "checkpoint", "mid-step"]
    with mcomp.scratch(1, "4MiB", resume=folder):
        assert mcomp.get("state") == {"step": 9}
    assert {file["mac"] for file in listed} == {"fits"}
    with mcomp.scratch(1, "4MiB", resume=listed[-1]["path"]):
        assert mcomp.get("state") == {"step": 8.5}


def contents(folder):
    """Returns the step and the kind of each file."""
    files = [mcomp.open_snapshot(path, unsigned=True) for path in files_in(folder)]
    return sorted((file.get("state")["step"], file.kind) for file in files)


def job(*steps, fails=False, servers=1, **options):
    """Runs a job. A number is a step to record, and a dict has the arguments of a checkpoint."""
    with contextlib.suppress(KeyError), mcomp.scratch(servers, "4MiB", **options):
        for step in steps:
            if isinstance(step, dict):
                mcomp.snapshot(**step)
            else:
                mcomp.put("state", {"step": step}, replace=True)
        if fails:
            raise KeyError


def test_each_kind_of_snapshot_only_replaces_its_like(folder):
    options = {"resume": folder, "keep": 1}
    job(8, fails=True, **options)
    job(9, fails=True, servers=2, **options)
    assert contents(folder) == [(7, "finished"), (9, "interrupted")]
    job(10, {}, 11, {"keep": 2}, 12, {"keep": 2}, 13, fails=True, **options)
    job(14, {"keep": 2}, 15, servers=3, **options)
    checkpoints = [(10, "checkpoint"), (12, "checkpoint"), (14, "checkpoint")]
    assert contents(folder) == sorted([*checkpoints, (13, "mid-step"), (15, "finished")])
    job(16, fails=True, **options)
    job(17, fails=True, every="1h", **options)
    others = [(15, "finished"), (16, "mid-step"), (17, "interrupted")]
    assert contents(folder) == [*checkpoints, *others]
    with pytest.raises(ValueError, match="keep=0"):
        mcomp.scratch(resume=folder, keep=0)
    with pytest.raises(ValueError, match="keep=0"):
        mcomp.snapshot(keep=0)


def test_a_resume_prunes_what_earlier_runs_have_left_but_only_in_its_own_folder(folder, tmp_path):
    for steps in [8], [9], [10, {}, 11], [12]:
        before = {path: path.read_bytes() for path in files_in(folder)}
        job(*steps, fails=True, resume=folder, keep=1)
        # We undo the pruning, as if the job had been killed before it.
        for path, content in before.items():
            path.write_bytes(content)
    job(resume=folder, snapshots=tmp_path / "other", keep=1)
    assert len(files_in(folder)) == 6
    with mcomp.scratch(1, "4MiB", resume=folder, keep=1):
        # The files 11 and 12 are mid-step.
        assert [step for step, _ in contents(folder)] == [7, 9, 10, 12]


def test_a_run_that_only_reads_keeps_as_many_files_as_the_job_did(folder):
    for step in 8, 9:
        job(step, resume=folder)
    job(resume=folder, keep=1)
    assert len(files_in(folder)) == 3


def test_other_work_stays_until_the_advised_command_deletes_it(folder, caplog):
    (named,) = files_in(folder)
    job(8, resume=named, keep=1)
    with mcomp.scratch(1, "80MiB", resume=folder, keep=1):
        mcomp.put("state", {"step": 9}, replace=True)
        mcomp.put("large", np.random.default_rng(1).bytes(65 << 20))
    assert "snapshot prune" not in caplog.text
    job(1, snapshots=folder, keep=1)
    job(2, resume=folder, keep=1)
    assert [step for step, _ in contents(folder)] == [2, 7, 9]
    named.rename(folder / "best.mcs")
    advice = re.search(r"nothing will replace \d\d MiB.*`mcomp (.*)`", caplog.text)
    with mcomp.scratch(1, "4MiB", resume=folder), pytest.raises(AssertionError, match="is using"):
        command(*shlex.split(advice[1]))
    command(*shlex.split(advice[1]))
    assert [step for step, _ in contents(folder)] == [2, 7]


def test_a_named_file_survives_an_interruption_and_the_advised_command(tmp_path):
    job(1, {"keep": 1}, 2, resume=tmp_path)
    (named,) = [path for path in files_in(tmp_path) if mcomp.open_snapshot(path).kind != "finished"]
    job(1.5, fails=True, resume=named)
    command("snapshot", "prune", "--all", "--unreplaced", str(tmp_path))
    job(3, {"keep": 1}, resume=tmp_path)
    assert named.exists()


def test_threads_rotate_checkpoints_beside_periodic_snapshots(tmp_path):
    with mcomp.scratch(2, "4MiB", resume=tmp_path, every=0.1):
        done = mcomp.create("done", 32, bool)

        def step(index):
            done[index] = True
            mcomp.snapshot(keep=1)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(step, range(len(done))))
    saved = map(mcomp.open_snapshot, files_in(tmp_path))
    (checkpoint,) = [snapshot for snapshot in saved if snapshot.kind == "checkpoint"]
    assert checkpoint["done"][:].all()


def test_a_file_with_another_signature_is_never_deleted(folder):
    with mcomp.scratch(1, "4MiB", resume=folder, keep=1):
        (folder / KEY).unlink()
    assert contents(folder) == [(7, "finished")] * 2


def test_half_a_step_is_not_chosen_when_the_checkpoints_are_gone(tmp_path, caplog):
    base = tmp_path / "base"
    own = tmp_path / "own"
    job(1, {}, resume=base)
    job(1.5, fails=True, resume=base, snapshots=own)
    (mid_step,) = files_in(own)
    with pytest.raises(ValueError, match=mid_step.name):
        mcomp.scratch(resume=own)
    with mcomp.scratch(1, resume=base, snapshots=own):
        assert mcomp.get("state") == {"step": 1}
        assert f"next start, resume from {mid_step}" in caplog.text


def test_a_checkpoint_counts_after_its_file_was_moved_away(tmp_path):
    with contextlib.suppress(KeyError), mcomp.scratch(1, "1MiB", resume=tmp_path):
        mcomp.put("state", {"step": 1})
        os.remove(mcomp.snapshot().path)
        raise KeyError
    assert contents(tmp_path) == [(1, "mid-step")]


@pytest.mark.parametrize(("servers", "replicas"), [(3, 1), (2, 1), (3, 3)])
def test_a_run_that_only_reads_adds_no_snapshot(folder, servers, replicas):
    before = files_in(folder)
    with mcomp.scratch(servers, f"{6 // servers}MiB", replicas=replicas, resume=folder, every=0.1):
        grid = mcomp.create("grid", GRID.shape, split=True, exist_ok=True)
        assert grid.pending([1]) == [1]
        assert np.array_equal(mcomp.get("grid"), GRID)
        assert mcomp.get("state") == {"step": 7}
    job(fails=True, resume=folder)
    assert files_in(folder) == before


@pytest.mark.parametrize(("mode", "added"), [("r", 0), ("r+", 1)])
def test_without_userfaultfd_only_a_writable_mapping_counts_as_a_change(folder, mode, added):
    code = f"import mcomp\nwith mcomp.attach('grid', mode={mode!r}).map() as memory: memory.sum()"
    old_kernel = [sys.executable, Path(__file__).with_name("old_kernel.py")]
    run(*SCRATCH, f"--resume={folder}", "--", *old_kernel, sys.executable, "-c", code)
    assert len(files_in(folder)) == 1 + added


def store_through_a_mapping():
    with mcomp.attach("grid").map() as memory:
        memory[-1, -1] = 0


CHANGES = {
    "block": lambda _: mcomp.attach("grid").add_at((-1, -1), 1),
    "mapping": lambda _: store_through_a_mapping(),
    "address": lambda _: mcomp.raw.write(5 << 20, b"x"),
    "new name": lambda _: mcomp.create("zeros", 1),
    "removed name": lambda _: mcomp.remove("noise"),
    "deleted file": os.remove,
}


@pytest.mark.parametrize("change", CHANGES)
def test_any_change_is_saved(folder, change):
    before = set(files_in(folder))
    with mcomp.scratch(3, "2MiB", resume=folder) as cluster:
        CHANGES[change](cluster.resumed)
    assert set(files_in(folder)) - before


def test_only_a_resume_by_name_turns_an_unchanged_chain_into_a_complete_file(tmp_path):
    with contextlib.suppress(KeyError), mcomp.scratch(1, "1MiB", resume=tmp_path):
        mcomp.put("state", {"step": 1})
        command("snapshot", "create", "--keep=1")
        newest = command("snapshot", "create", "--incremental").strip()
        assert "-incr-" in newest
        raise KeyError
    before = files_in(tmp_path)
    job(resume=tmp_path)
    assert files_in(tmp_path) == before
    job(resume=newest)
    assert (1, "finished") in contents(tmp_path)


def test_a_task_of_a_job_array_is_told_once_that_its_cluster_is_private():
    code = "import mcomp\nfor _ in range(2): mcomp.scratch(1, '1MiB').close()"
    for line in [sys.executable, "-c", code], [*SCRATCH, "--", "true"]:
        task = subprocess.run(
            ["env", "SLURM_ARRAY_TASK_ID=0", *line], capture_output=True, check=True
        )
        assert task.stderr.count(b"task of a job array") == 1


def test_restoring_a_name_spares_its_neighbors():
    with mcomp.scratch(1, "1MiB"):
        for name in "run1", "run1/grid", "run10", "run1_sum":
            mcomp.create(name, 1)
        saved = mcomp.snapshot(temporary=True)
        assert saved.restore("run1") == ["run1", "run1/grid"]
        assert saved.restore("run1/", to="old") == ["old/grid"]
        assert command("restore", saved.path, "--prefix=run1", "--to=b").split() == ["b", "b/grid"]
        with pytest.raises(FileNotFoundError, match="none below it"):
            saved.restore("run")


START = "cluster = mcomp.scratch(1, '1MiB', snapshots=sys.argv[1])\n"
HANDLER = "signal.signal(signal.SIGTERM, lambda *_: {})\n"
SIGTERM = "signal.raise_signal(signal.SIGTERM)\n"
ENDINGS = {
    "end of the script": (START, True),
    "exit code 0": (START + "with cluster: sys.exit(0)", True),
    "unused handler": (START + HANDLER.format(None) + "cluster.close()", True),
    "terminated pool": (START + "with multiprocessing.Pool(1) as pool: pool.apply(int)", True),
    "child that is terminated at once": (
        "import os\nos.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), 15))\n"
        + START
        + "os.fork() or os._exit(0)\nassert os.wait()[1] == signal.SIGTERM",
        True,
    ),
    "exit code 3": (START + "with cluster: sys.exit(3)", False),
    "exit code 3 without a block": (START + "sys.exit(3)", False),
    "exception without a block": (START + "1 / 0", False),
    "finally": (START + "try: 1 / 0\nfinally: cluster.close()", False),
    "handler that returns": (START + HANDLER.format(None) + SIGTERM, False),
    "handler that exits": (
        START + HANDLER.format("sys.exit()") + f"with cluster: {SIGTERM}",
        False,
    ),
    "handler beside asyncio": (
        START + HANDLER.format(None) + "signal.set_wakeup_fd(-1)\n" + SIGTERM,
        False,
    ),
    "handler of asyncio": (
        START + "import asyncio\nasync def main():\n"
        " asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, int)\n"
        f" {SIGTERM}asyncio.run(main())",
        False,
    ),
    "error at the prompt": (START + "import code\ncode.InteractiveConsole().push('1 / 0')", True),
    "exception after a prompt": ("sys.ps1 = '>'\n" + START + "1 / 0", False),
    "inside another cluster": (
        "mcomp.scratch(1, snapshots=sys.argv[1] + '/outer')\n" + HANDLER.format(None) + START,
        True,
    ),
    "worker that is joined at exit": (
        START + "import time\nmultiprocessing.Process(target=time.sleep, args=[1]).start()",
        True,
    ),
    "daemonic worker": (
        START + "multiprocessing.set_start_method('fork')\n"
        "started = multiprocessing.Semaphore(0)\n"
        "work = lambda: (started.release(), signal.pause())\n"
        "multiprocessing.Process(target=work, daemon=True).start()\nstarted.acquire()",
        True,
    ),
    "process left": (START + "left = subprocess.Popen('cat', stdin=subprocess.PIPE)", True),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_program_has_finished_unless_a_signal_or_an_error_has_ended_it(tmp_path, ending):
    code, is_finished = ENDINGS[ending]
    code = "import mcomp, multiprocessing, signal, subprocess, sys\n" + code
    subprocess.run([sys.executable, "-c", code, tmp_path], timeout=TIMEOUT, check=False)
    assert (mcomp.open_snapshot(files_in(tmp_path)[-1]).kind == "finished") == is_finished


@pytest.mark.parametrize(
    ("script", "is_finished"),
    [
        ("true", True),
        ("false", False),
        ("trap 'kill $!; exit 0' USR1; sleep 60 & kill -USR1 $PPID; wait", False),
        ('until grep -q "waiting for process" "$0"; do sleep 0.1; done &', True),
    ],
)
def test_a_command_has_finished_unless_a_signal_or_an_error_has_ended_it(
    tmp_path, script, is_finished
):
    log = tmp_path / "log"
    line = [*SCRATCH, f"--snapshots={tmp_path}", "--", "sh", "-c", script, log]
    with log.open("w") as said:
        subprocess.run(line, stderr=said, timeout=TIMEOUT, check=False)
    (saved,) = map(mcomp.open_snapshot, files_in(tmp_path))
    assert (saved.kind == "finished") == is_finished


CTRL_C = "signal.raise_signal(signal.SIGINT)"


CHECKPOINT = "mcomp.snapshot()\n"
ADVICE = "counts as interrupted, so a resume goes back to its last checkpoint"
CAUGHT_CTRL_C = f"with contextlib.suppress(KeyboardInterrupt): {CTRL_C}\n"


def end_job(folder, flags, code, typed=""):
    """Returns the kind of a job's exit snapshot, and whether it was told to close its cluster."""
    code = "import contextlib, mcomp, signal, sys\n" + code
    (folder / "job.py").write_text(code)
    line = [sys.executable, *flags, "job.py", folder]
    ended = subprocess.run(
        line, input=typed, cwd=folder, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    return mcomp.open_snapshot(files_in(folder)[-1]).kind, ADVICE in ended.stderr


@pytest.mark.parametrize(
    ("code", "kind", "is_told"),
    [
        (START + CHECKPOINT + "sys.exit(0)", "mid-step", True),
        (START + CHECKPOINT + "1 / 0", "mid-step", False),
        (START + CHECKPOINT + HANDLER.format("sys.exit()") + SIGTERM, "mid-step", False),
        (START + "sys.exit(0)", "interrupted", False),
        (START.replace(")", ", every='1h')") + CHECKPOINT + "sys.exit(0)", "interrupted", False),
    ],
)
def test_a_script_is_told_if_only_sys_exit_undoes_its_work(tmp_path, code, kind, is_told):
    assert end_job(tmp_path, [], code) == (kind, is_told)


@pytest.mark.parametrize(
    ("script", "lines", "kind", "is_told"),
    [
        ("", [START, CHECKPOINT, "pritn()", CTRL_C, "cluster.close()"], "finished", False),
        ("", [START, CHECKPOINT, CTRL_C, "with cluster: pass\n"], "finished", False),
        ("", [START, CHECKPOINT, f"with cluster:\n {CAUGHT_CTRL_C}"], "mid-step", False),
        ("", [START, HANDLER.format(None), SIGTERM, "cluster.close()"], "interrupted", False),
        ("", [START, CHECKPOINT, CTRL_C, "result = 1"], "mid-step", True),
        (START + CHECKPOINT, ["exit()"], "mid-step", True),
        (START + CTRL_C, ["cluster.close()"], "finished", False),
        (START + CAUGHT_CTRL_C + "cluster.close()", [], "interrupted", False),
    ],
)
def test_at_a_prompt_only_closing_finishes_a_job(tmp_path, script, lines, kind, is_told):
    assert end_job(tmp_path, ["-i"], script, "\n".join([*lines, ""])) == (kind, is_told)


def test_the_code_module_is_a_prompt_too(tmp_path):
    typed = "import mcomp; cluster = mcomp.scratch(1, '1MiB', resume='.')\n"
    run(sys.executable, "-m", "code", input=typed, cwd=tmp_path)
    assert mcomp.open_snapshot(files_in(tmp_path)[-1]).kind == "interrupted"


def test_typing_exit_in_ipython_does_not_finish_an_interrupted_cell(tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    typed = f"import mcomp, signal; mcomp.scratch(1, '1MiB', resume='.')\n{CTRL_C}\nexit()\n"
    run(sys.executable, "-m", "IPython", "--simple-prompt", input=typed, cwd=tmp_path)
    (saved,) = map(mcomp.open_snapshot, files_in(tmp_path))
    assert saved.kind == "interrupted"


@pytest.mark.parametrize(
    ("last_cell", "is_killed", "result"),
    [
        ("pritn()", False, 42),
        ("pass", True, 42),
        (CTRL_C, False, 0),
        ("open('busy', 'x'); signal.pause()", True, 0),
    ],
)
def test_a_kernel_has_finished_unless_its_last_cell_was_cut_short(
    tmp_path, monkeypatch, last_cell, is_killed, result
):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    kernel, client = start_new_kernel(cwd=tmp_path)
    try:
        start = "import mcomp, signal; mcomp.scratch(1, '1MiB', resume='saved')"
        checkpoint = "result = mcomp.create('result', 1); mcomp.snapshot()"
        for cell in start, checkpoint, "pritn()", CTRL_C, "result[0] = 42":
            client.execute(cell, stop_on_error=False, reply=True, timeout=TIMEOUT)
        if "busy" in last_cell:
            client.execute(last_cell)
            wait_until((tmp_path / "busy").exists)
        else:
            client.execute(last_cell, reply=True, timeout=TIMEOUT)
    finally:
        client.stop_channels()
        kernel.shutdown_kernel(now=is_killed)
    with mcomp.scratch(1, "1MiB", resume=tmp_path / "saved"):
        assert mcomp.get("result") == result


@pytest.mark.parametrize("has_allocations", [False, True])
def test_addresses_stay_valid_without_names(tmp_path, has_allocations):
    with mcomp.scratch(2, "1MiB", resume=tmp_path / "new") as cluster:
        assert cluster.resumed is None
        address = 1_500_000
        if has_allocations:
            mcomp.raw.alloc(1 << 20, "named")
            address = mcomp.raw.alloc(600_000).addr + 500_000
        mcomp.raw.write(address, b"kept")
    with pytest.raises(mcomp.Error, match="does not fit into 1 servers"):
        mcomp.scratch(1, "1MiB", resume=tmp_path / "new")
    with mcomp.scratch(3, "640KiB", resume=tmp_path / "new"):
        assert mcomp.raw.read(address, 4) == b"kept"


def test_more_names_than_one_command_can_publish(tmp_path):
    names = [f"{index:0400}" for index in range(200)]
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path):
        for name in names:
            mcomp.put(name, name.encode())
    with mcomp.scratch(2, "1MiB", resume=tmp_path):
        assert [mcomp.get(name).decode() for name in mcomp.ls()] == names


@pytest.mark.parametrize(("replicas", "step"), [(1, 7), (3, 8)])
def test_a_lost_server_prevents_the_exit_snapshot_unless_it_has_replicas(folder, replicas, step):
    outcome = not_saved() if replicas == 1 else contextlib.nullcontext()
    with outcome, mcomp.scratch(3, "2MiB", replicas=replicas, resume=folder) as cluster:
        mcomp.put("state", {"step": 8}, replace=True)
        command("kill", "2")
        os.remove(f"/dev/shm/mcomp.{cluster.name}.2")
    with mcomp.scratch(1, "4MiB", resume=folder):
        assert mcomp.get("state") == {"step": step}
        assert np.array_equal(mcomp.get("grid"), GRID)


def test_a_job_does_not_wait_to_save_replicas_that_are_lost(folder):
    with not_saved(), mcomp.scratch(3, "2MiB", replicas=3, resume=folder) as cluster:
        for server in range(3):
            command("kill", str(server))
        for server in range(3):
            os.remove(f"/dev/shm/mcomp.{cluster.name}.{server}")


def test_an_empty_replacement_for_a_server_is_not_saved(folder):
    before = files_in(folder)
    with not_saved(), mcomp.scratch(3, "2MiB", resume=folder) as cluster:
        command("kill", "2")
        os.remove(f"/dev/shm/mcomp.{cluster.name}.2")
        command("start", "2")
    assert files_in(folder) == before


def test_a_flood_of_failed_handshakes_does_not_prevent_the_exit_snapshot(tmp_path):
    stop = threading.Event()
    # Only a ClientHello counts as a handshake.
    sent = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), sent, False, "mcomp").do_handshake()
    hello = sent.read()

    def connect_to_all(addresses):
        for host, port in addresses:
            with (
                contextlib.suppress(OSError),
                socket.create_connection((host, int(port)), timeout=0.1) as connection,
            ):
                connection.sendall(hello)

    def flood(addresses):
        while not stop.is_set():
            connect_to_all(addresses)

    with contextlib.ExitStack() as cleanup, mcomp.scratch(1, "1MiB", snapshots=tmp_path) as cluster:
        addresses = re.findall(r'"(127[\d.]+):(\d+)"', Path(cluster.config).read_text())
        assert len(addresses) == 2
        # Use up the 1,024 handshakes that an address may fail, and then keep it that way.
        for _ in range(1500):
            connect_to_all(addresses)
        attacker = threading.Thread(target=flood, args=[addresses])
        attacker.start()
        cleanup.callback(attacker.join)
        cleanup.callback(stop.set)
    assert len(files_in(tmp_path)) == 1


def test_another_job_reads_a_file_that_our_key_next_to_it_signed(folder):
    (file,) = files_in(folder)
    with mcomp.scratch(1, "4MiB"):
        assert mcomp.open_snapshot(file).restore("state") == ["state"]
        assert mcomp.get("state") == {"step": 7}
        command("snapshot", "verify", str(file))
        (folder / KEY).chmod(0o644)
        with pytest.raises(mcomp.Error, match="unsigned=True"):
            mcomp.open_snapshot(file)


def test_the_key_next_to_a_jobs_file_does_without_a_missing_secret(folder, tmp_path, monkeypatch):
    (file,) = files_in(folder)
    config = tmp_path / "mcomp.cfg"
    config.write_text(
        '[cluster]\nname = "clone"\nk = 4096\nn = 1\n[[server]]\naddress = "127.0.0.1:1"\n'
        '[security]\nsecret_file = "missing"\n'
    )
    config.chmod(0o600)
    monkeypatch.setenv("MCOMP_CONFIG", str(config))
    read = "import mcomp, sys; print(mcomp.open_snapshot(sys.argv[1]).get('state'))"
    assert "7" in run(sys.executable, "-c", read, file)
    command("snapshot", "verify", str(file))
    (folder / KEY).unlink()
    refused = subprocess.run([sys.executable, "-c", read, file], capture_output=True, check=False)
    assert b"cannot be checked" in refused.stderr


@pytest.mark.parametrize("key", ["BACKUP", "DIR", "EVERY"])
def test_a_variable_for_snapshots_that_a_job_would_not_take_is_refused(tmp_path, monkeypatch, key):
    variable = f"MCOMP_SNAPSHOT_{key}"
    monkeypatch.setenv(variable, "5min")
    with pytest.raises(ValueError, match=f"{variable}.*unset it"):
        mcomp.scratch(resume=tmp_path / "saved")
    assert not list(tmp_path.iterdir())
    mcomp.scratch(1, "1MiB").close()


def test_a_job_accepts_a_variable_that_turns_periodic_snapshots_off(tmp_path, monkeypatch):
    monkeypatch.setenv("MCOMP_SNAPSHOT_EVERY", "off")
    with mcomp.scratch(1, "1MiB", resume=tmp_path):
        mcomp.put("state", 7)
    assert len(list(tmp_path.glob("*.mcs"))) == 1


def test_a_worker_that_expects_a_backup_does_not_wait_for_it(tmp_path):
    with mcomp.scratch(1, "1MiB", snapshots=tmp_path):
        worker = [sys.executable, "-c", "import mcomp; mcomp.snapshot()"]
        variables = {**os.environ, "MCOMP_SNAPSHOT_BACKUP": "copies"}
        done = subprocess.run(
            worker, env=variables, capture_output=True, check=False, timeout=TIMEOUT
        )
        assert b"unset $MCOMP_SNAPSHOT_BACKUP" in done.stderr


@pytest.mark.parametrize("options", [{}, {"resume": "old", "snapshots": "new"}])
def test_a_remote_folder_is_only_for_saving(options):
    with pytest.raises(ValueError, match=r"needs snapshots=.*excludes resume="):
        mcomp.scratch(remote_snapshots=True, **options)


def flip(folder, offset):
    (file,) = files_in(folder)
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


def give_away(folder):
    os.chown(folder / KEY, 12345, -1)


def link_key(folder):
    (folder / KEY).rename(folder / "target")
    (folder / KEY).symlink_to("target")


@pytest.mark.parametrize(
    ("spoil", "text"),
    [
        pytest.param(lambda folder: flip(folder, 100), "might be the newest", id="header"),
        pytest.param(lambda folder: flip(folder, 20_000), "is damaged", id="chunk"),
        pytest.param(lambda folder: flip(folder, -60), "MAC is wrong", id="signature"),
        pytest.param(lambda folder: (folder / KEY).write_text("1" * 64), "not signed", id="key"),
        pytest.param(lambda folder: (folder / KEY).unlink(), KEY, id="no key"),
        pytest.param(lambda folder: (folder / KEY).chmod(0o644), "chmod 600", id="mode"),
        pytest.param(
            give_away,
            "belongs to user 12345",
            id="owner",
            marks=pytest.mark.root("only root can give a file to another user"),
        ),
        pytest.param(link_key, "not a regular file", id="link"),
    ],
)
def test_a_failed_resume_fails_the_start_and_saves_nothing(folder, spoil, text):
    spoil(folder)
    before = files_in(folder)
    with pytest.raises(mcomp.Error, match=text):
        mcomp.scratch(1, "4MiB", resume=folder)
    assert files_in(folder) == before


def test_a_missing_file_is_not_an_empty_folder(tmp_path):
    with pytest.raises(mcomp.Error, match=r"mistyped\.mcs"):
        mcomp.scratch(1, "1MiB", resume=tmp_path / "mistyped.mcs")


def test_the_command_resumes_beside_the_file_of_a_killed_writer(folder):
    (file,) = files_in(folder)
    (folder / ".mcs-1-0123456789abcdef.tmp").write_bytes(b"half")
    job = "import mcomp, os; print(mcomp.get('state'), os.environ['MCOMP_RESUMED'])"
    scratch = [*SCRATCH, f"--resume={folder}"]
    assert run(*scratch, "--", sys.executable, "-c", job) == f"{{'step': 7}} {file}"


@pytest.mark.parametrize("error", [0, errno.ENOSYS, errno.EINVAL], ids=["NFS", "Lustre", "other"])
def test_a_killed_writers_file_is_deleted_or_named_whatever_locks_there_are(folder, error):
    mounted = [sys.executable, Path(__file__).with_name("network_locks.py"), folder, str(error)]
    killed, live = (folder / f".mcs-{pid}-0123456789abcdef.tmp" for pid in (0, 1))
    killed.touch()
    job = [sys.executable, "-c", "import mcomp; mcomp.put('state', {'step': 8}, replace=True)"]
    with live.open("w") as writer:
        fcntl.fcntl(writer, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
        notes = subprocess.check_output(
            [*mounted, *SCRATCH, "--size=4MiB", f"--resume={folder}", "--", *job],
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT,
        )
    assert contents(folder)[-1] == (8, "finished")
    assert live.exists()
    assert killed.exists() == (str(killed) in notes) == bool(error)
