"""The package's public names, as programs, editors and type checkers see them."""

import pickle
import re
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

import mcomp
import pytest
from distributed.core import error_message
from support import TIMEOUT, command

# A type checker must reject exactly the lines that end with "# wrong".
PROGRAM = """\
from typing import assert_type

import mcomp
import numpy as np

grid = mcomp.create("grid", (2, 3), "i8", order="F", lifetime="process")
assert_type(grid, mcomp.Array)
assert_type(mcomp.attach("grid", mode="r"), mcomp.Array)
assert_type(mcomp.put("ramp", np.arange(3), replace=True), mcomp.Array)
assert_type(mcomp.ls(), list[str])
assert_type(mcomp.snapshot(), mcomp.Snapshot)
assert_type(mcomp.raw.alloc(8), mcomp.raw.Allocation)
assert_type(mcomp.connect().raw.read("grid"), bytes)
assert_type(grid.fetch_add((0, 0), 1), int)
assert_type(mcomp.__version__, str)
error: mcomp.Error = mcomp.errors.NotFoundError()
mcomp.create("twin", grid.shape, order=grid.order)
mcomp.shared_memory.SharedMemory("memory")

mcomp.atach("grid")  # wrong
mcomp.read("grid")  # wrong
mcomp.raw.raed("grid")  # wrong
mcomp.errors.NotFundError()  # wrong
mcomp.connect().atach("grid")  # wrong
grid.fetch_ad((0, 0), 1)  # wrong
mcomp.attach(7)  # wrong
mcomp.attach("grid", mode="w")  # wrong
mcomp.create("grid")  # wrong
mcomp.create("grid", 3, order="K")  # wrong
mcomp.create("grid", 3, lifetime="job")  # wrong
mcomp.lock("grid", wait=5)  # wrong
grid.map("w")  # wrong
with mcomp.lock("grid", timeout=5) as held, mcomp.batch() as batch:
    held.atach("grid")  # wrong
    batch.sett(grid, 0, 1)  # wrong
"""


@pytest.mark.parametrize(
    "checker", [["mypy"], ["pyright", "--pythonpath", sys.executable]], ids=["mypy", "pyright"]
)
def test_type_checkers_reject_exactly_the_wrong_calls(checker, tmp_path, monkeypatch):
    # Otherwise pyright asks PyPI for its latest version.
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")
    (tmp_path / "program.py").write_text(PROGRAM)
    line = [sys.executable, "-m", *checker, "program.py"]
    checked = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, check=False)
    rejected = set(map(int, re.findall(r"program\.py:(\d+)\S*(?: -)? error", checked.stdout)))
    lines = enumerate(PROGRAM.splitlines(), start=1)
    wrong = {number for number, text in lines if text.endswith("# wrong")}
    assert rejected == wrong, checked.stdout + checked.stderr


def test_dir_lists_only_the_public_names():
    assert set(dir(mcomp)) == {*mcomp.__all__, "__version__", "errors", "raw"}
    assert mcomp.__version__ in command("--version").split()


@pytest.mark.parametrize("module", [mcomp.raw, mcomp.errors])
def test_a_name_in_the_wrong_place_points_to_its_module(module):
    for name in module.__all__:
        with pytest.raises(AttributeError, match=f"use {module.__name__}.{name}$"):
            getattr(mcomp, name)
        assert not hasattr(mcomp.Cluster, name)


def test_all_exceptions_and_warnings_are_public():
    members = vars(mcomp._errors).values()
    classes = {each for each in members if isinstance(each, type) and issubclass(each, Exception)}
    assert classes == {mcomp.Error, *(getattr(mcomp.errors, name) for name in mcomp.errors.__all__)}


@pytest.mark.parametrize("kind", mcomp._errors._CLASSES)
def test_an_error_reaches_the_client_from_a_dask_worker(kind):
    error = mcomp._errors.make(kind, "text")
    received = pickle.loads(error_message(error)["exception"].data)
    assert (type(received), received.kind, str(received)) == (type(error), kind, "text")


def test_an_error_keeps_its_public_name_and_its_kind_in_a_pickle(name):
    with pytest.raises(mcomp.errors.NotFoundError) as raised:
        mcomp.attach(name)
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.kind, error.outcome) == ("not_found", "fail")
    assert traceback.format_exception_only(error)[0].startswith("mcomp.errors.NotFoundError: ")


def test_raw_calls_work_after_pickling_and_from_many_threads(name):
    mcomp.raw.alloc(8, name)
    add = pickle.loads(pickle.dumps(mcomp.raw.add))
    with ThreadPoolExecutor(8) as pool:
        tickets = pool.map(add, [name] * 200, [1] * 200, timeout=TIMEOUT)
        assert sorted(tickets) == list(range(200))
