"""What a new user types first either works, or names the right call."""

import copy
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import threading

import dask.array as da
import mcomp
import numpy as np
import pandas as pd
import psutil
import pytest
import xarray as xr
from astropy import units
from support import TIMEOUT, kill_pid, program, stop_pid, wait_until


@pytest.mark.parametrize(("text", "size"), [("1MB", 245 * 4096), ("1.5 MiB", 3 << 19)])
def test_sizes_are_written_as_in_dask(text, size):
    with mcomp.scratch(1, text) as cluster:
        assert cluster.size == size


def test_resize_is_called_as_in_h5py(name):
    array = mcomp.create(name, (0, 2), maxshape=(9, 2))
    array.resize((3, 2))
    array.resize(len(array) + 1, axis=0)
    for arguments in [(5, 1), ((5,),), ((),)]:
        with pytest.raises(ValueError, match="only its first axis"):
            array.resize(*arguments)
    assert array.shape == (4, 2)


def test_both_barriers_take_a_timeout(name, monkeypatch):
    for barrier, place in (mcomp.barrier, name), (mcomp.create(name, 1, "i8").barrier, 0):
        with pytest.raises(TimeoutError):
            barrier(place, 2, timeout=0.01)
    # Without a timeout, the wait outlasts its first request.
    monkeypatch.setattr(mcomp._client, "_LONG_WAIT", 0.1)
    late = threading.Timer(0.5, mcomp.barrier, [name, 2, TIMEOUT])
    late.start()
    mcomp.barrier(name, 2)
    late.join()


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("a.attrs['units'] = 'K'", "pass attrs="),
        ("a.attrs.update(units='K')", "pass attrs="),
        ("a.map()[0] = 1", "a.mapped()"),
        ("a.map().sum()", "with a.map() as"),
        ("np.asarray(a.map_copy())", "with a.map_copy() as"),
        ("mcomp.connect('host:7401')", "seeds='host:7401'"),
        ("mcomp.connect('tcp://host:7401')", "seeds='host:7401'"),
        ("xr.open_dataset('any', engine='mcomp', decode_coords='all')", "decode_cf"),
        ("np.add.at(a, [0], 1)", "a.add_at(index, values)"),
        ("np.sqrt(a, out=a)", "a[...]"),
        ("mcomp.create(a.name, 3)", "exist_ok=True"),
    ],
)
def test_a_mistake_names_the_right_call(name, line, remedy):
    names = {"a": mcomp.create(name, 3), "mcomp": mcomp, "np": np, "xr": xr}
    with pytest.raises((TypeError, AttributeError, mcomp.Error), match=re.escape(remedy)):
        exec(line, names)


def test_copies_of_attrs_can_change(name):
    attrs = mcomp.create(name, 3, attrs={"units": "K"}).attrs
    for own in attrs.copy(), copy.deepcopy(attrs), attrs | {}:
        assert own.pop("units") == "K"


def test_ufuncs_keep_the_types_of_other_libraries(name):
    array = mcomp.put(name, np.arange(3.0))
    ones = np.ones(3)
    for other in (
        ones,
        np.ma.array(ones),
        da.ones(3),
        xr.DataArray(ones),
        pd.Series(ones),
        ones * units.m,
    ):
        for result in np.multiply(array, other), np.multiply(other, array), other * array:
            assert type(result) is type(other)
            assert np.asarray(result).tolist() == [0, 1, 2]


def test_a_cluster_shows_its_memory_and_its_last_snapshot(tmp_path):
    with mcomp.scratch(1, "4MiB", resume=tmp_path) as cluster:
        mcomp.create("table", 1 << 20, "u1")
        assert repr(cluster).endswith(": 1 MiB used, 3 MiB free, no snapshot yet>")
        mcomp.snapshot()
        assert re.search(r"last snapshot \d+ s ago", repr(cluster))
        server = mcomp.status()[0]["pid"]
        stop_pid(server)
        frozen = repr(cluster)
        os.kill(server, signal.SIGCONT)
    assert frozen.endswith("not reachable>")
    assert repr(cluster).endswith("closed>")
    with mcomp.scratch(1, "4MiB", resume=tmp_path) as cluster:
        assert os.path.basename(cluster.resumed) in repr(cluster)


def error_of(*arguments, folder, config=""):
    variables = os.environ | {"MCOMP_CONFIG": config}
    line = [sys.executable, *arguments]
    ended = subprocess.run(line, env=variables, cwd=folder, capture_output=True, text=True)
    assert ended.returncode != 0
    return ended.stderr


def test_a_neighbor_is_told_the_line_that_connects(tmp_path):
    with mcomp.scratch(1, "1MiB") as cluster:
        error = error_of("-c", "import mcomp; mcomp.ls()", folder=tmp_path)
        assert "mcomp.scratch()" not in error
        assert f'os.environ["MCOMP_CONFIG"] = "{cluster.config}"' in error
        error = error_of("-m", "mcomp", "ls", folder=tmp_path)
        assert f"export MCOMP_CONFIG={cluster.config}" in error
    error = error_of("-c", "import mcomp; mcomp.ls()", folder=tmp_path, config=cluster.config)
    assert "has ended" in error
    assert os.environ["MCOMP_CONFIG"] in error


def test_a_killed_cluster_is_not_listed(tmp_path):
    with program("print(mcomp.scratch(1, '1MiB').name); sys.stdin.read()") as owner:
        name = owner.stdout.readline().strip()
        processes = psutil.Process(owner.pid).children(recursive=True)
        for process in processes:
            stop_pid(process.pid)
        for process in reversed(processes):
            kill_pid(process.pid)
        wait_until(lambda: name not in error_of("-m", "mcomp", "ls", folder=tmp_path))
    # The next cluster removes the files.
    mcomp.scratch(1, "1MiB").close()


def use_table(call):
    global table
    if call == "attach":
        table = mcomp.attach("table")
    else:
        table[0] = 1


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("call", ["attach", "write"])
def test_a_worker_does_not_wait_for_a_cluster_that_has_ended(call, replicas, monkeypatch):
    monkeypatch.setenv("MCOMP_CLIENT_TIMEOUT", "10min")
    cluster = mcomp.scratch(3, "1MiB", replicas=replicas)
    with cluster, multiprocessing.get_context("fork").Pool(1) as pool:
        mcomp.create("table", 3)
        pool.map(use_table, ["attach", "write"])
        cluster.close()
        with pytest.raises(mcomp.Error, match="has ended"):
            pool.apply_async(use_table, [call]).get(TIMEOUT)
