"""The oldest versions that we declare agree, and older ones get an error."""

import re
import sys
import tomllib

import mcomp
import pytest
from support import ROOT, run

OLDEST = dict(re.findall(r"(?m)^(\w+)==(.*)$", (ROOT / "python/tests/oldest.txt").read_text()))
PROJECT = tomllib.loads((ROOT / "python/pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
ZARR_FOR_STORE = EXTRAS["zarr"][0].removeprefix("zarr>=")

# Dask keeps working, because its modules have already imported these.
WITH_OLD_DASK = """
import sys
import dask.array, distributed, mcomp

dask.__version__ = "2024.8.0"
sys.modules["dask.task_spec"] = None
del dask._task_spec.List
array = mcomp.attach(sys.argv[1])
"""

TASKS = """
with distributed.Client(processes=False, protocol="tcp://", dashboard_address=None) as client:
    print(client.submit(array.add_at, 0, 1, once=1).exception())
    assert client.submit(array.__getitem__, 0).result() == 0
"""

ASSIGNMENT = """
try:
    array[:] = dask.array.ones(2)
except ImportError as error:
    print(error)
assert not array[:].any()
"""

# Such a Dask doesn't let us see when a call of `tokenize` begins.
TOKENS = """
mcomp._libraries.dask_internals.tokenize_call = lambda: None
assert dask.base.tokenize(lambda array=array: 0) != dask.base.tokenize(lambda array=array: 0)
"""


def test_the_manual_names_the_oldest_versions():
    limits = (ROOT / "docs/reference/limits.md").read_text().lower()
    for library, version in [*OLDEST.items(), ("zarr", ZARR_FOR_STORE)]:
        assert f"{library} {version}" in limits


def test_the_requirements_accept_the_oldest_versions():
    for requirement in PROJECT["dependencies"] + EXTRAS["xarray"]:
        library, version = requirement.split(">=")
        assert version == OLDEST[library.partition("[")[0]]


@pytest.mark.parametrize("code", [TASKS, ASSIGNMENT], ids=["tasks", "assignment"])
def test_an_older_dask_writes_nothing(name, code):
    mcomp.create(name, 2)
    output = run(sys.executable, "-c", WITH_OLD_DASK + code, name)
    assert "Dask 2024.8.0 is too old" in output
    assert output.count(f"install Dask {OLDEST['dask']} or newer") == 1


def test_an_older_dask_merges_no_equal_calls(name):
    mcomp.create(name, 2)
    run(sys.executable, "-c", WITH_OLD_DASK + TOKENS, name)


def test_the_store_names_the_zarr_that_it_needs(monkeypatch):
    monkeypatch.setattr("zarr.__version__", OLDEST["zarr"])
    monkeypatch.setitem(sys.modules, "zarr.abc.store", None)
    monkeypatch.delitem(sys.modules, "mcomp.zarr", raising=False)
    with pytest.raises(ImportError, match=f"install zarr {ZARR_FOR_STORE} or newer"):
        import mcomp.zarr  # noqa: F401
