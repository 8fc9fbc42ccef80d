"""Doing what an error says leads to success, for the errors that newcomers meet most."""

import os
import re
import shlex
import subprocess
import sys
from typing import NamedTuple

import pytest
from support import TIMEOUT, memory_cgroup, run


class Case(NamedTuple):
    setup: str
    mistake: str
    advice: str
    """A pattern for the remedy in the message. Its groups fill the braces in `fix`."""
    fix: str


SMALL = "small = mcomp.scratch(size='1MiB')"
WITHOUT_SIZE = "small.close(); mcomp.scratch({}None); again()"
ARRAY = "a = mcomp.create(name, 3)"


def pickled(setup):
    """The case of a value that only a pickle can store."""
    fix = "mcomp.put(name, value, {0}); assert type(mcomp.get(name, {0})) is type(value)"
    first_remedy = r": pass (allow_pickle=True) to put\(\) and get\(\), or"
    return Case(setup, "mcomp.put(name, value)", first_remedy, fix)


CASES = {
    "no cluster": Case(
        "os.environ['MCOMP_CONFIG'] = 'missing.cfg'",
        "mcomp.create(name, 3)",
        r"call (mcomp\S+)",
        "{}; again()",
    ),
    "a second notebook": Case(
        "mcomp.connect().create(name, 3); del os.environ['MCOMP_CONFIG']",
        "mcomp.attach(name)",
        r"\n +(.*CLUSTER.*)",
        "{}\nagain()",
    ),
    "a size without a unit": Case(
        "",
        "mcomp.scratch(size=4)",
        r"leave (size=) out",
        "mcomp.scratch({}None).create(name, 1 << 20)",
    ),
    "a size in place of servers": Case(
        "", "mcomp.scratch('1MiB')", r"the memory as (\w+=)", "mcomp.scratch({}'1MiB')"
    ),
    "larger than the cluster": Case(
        SMALL, "mcomp.create(name, 1 << 20)", r"leave (size=) out", WITHOUT_SIZE
    ),
    "a full cluster": Case(
        f"{SMALL}; mcomp.create('old', 100_000)",
        "mcomp.create(name, 100_000)",
        r"with (\w+)\(\) \((\w+)\(\) lists .* leave (size=) out",
        "mcomp.{}(*mcomp.{}()); again(); " + WITHOUT_SIZE,
    ),
    "a cell that runs twice": Case(
        ARRAY,
        ARRAY,
        r"pass (\w+=True) .* or (\w+=True)",
        "mcomp.create(name, 3, {}); mcomp.create(name, 3, {})",
    ),
    "a misspelled name": Case(
        ARRAY, "mcomp.attach(name[:-1])", r"use (\S+) to list", "assert name in mcomp.{}"
    ),
    "an append to a fixed size": Case(
        ARRAY,
        "a.append([1.0])",
        r"create it with (\w+=)",
        "a = mcomp.create(name, 3, {}9, replace=True); again()",
    ),
    "numpy's add.at": Case(
        f"import numpy; {ARRAY}; index, values = [0, 0], 1",
        "numpy.add.at(a, index, values)",
        r"(a\.add_at\(.*?\))",
        "{}; assert a[0] == 2",
    ),
    "a FITS table": pickled(
        "import numpy; from astropy.io import fits; "
        "value = fits.BinTableHDU(numpy.zeros(2, [('flux', 'f4'), ('name', 'S3')])).data"
    ),
    "a subclass of DataFrame": pickled(
        "import pandas\nclass Shapes(pandas.DataFrame): pass\nvalue = Shapes({'area': [1]})"
    ),
    "a column that Arrow can't convert": pickled(
        "import pandas; value = pandas.DataFrame({'x': pandas.arrays.SparseArray([1, 0])})"
    ),
    "any other class": pickled("import fractions; value = fractions.Fraction(1, 3)"),
    "an xarray dataset": Case(
        "import xarray; value = xarray.Dataset({'t': ('x', [1.0])})",
        "mcomp.put(name, value)",
        r"^[^:]*: use (\S+)\(\)",
        "{}(name, value); mcomp.remove(name, recursive=True)",
    ),
    "inherited attrs": Case(
        "import xarray; value = xarray.DataArray([1.0], attrs={'source': sys})",
        "mcomp.put(name, value)",
        r"^[^:]*: pass (\S+)",
        "assert mcomp.put(name, value, {})[0] == 1",
    ),
    "inherited attrs that are too large": Case(
        "import xarray; value = xarray.DataArray([1.0], attrs={'history': 'x' * 5000})",
        "mcomp.put(name, value)",
        r"^[^:]*: pass (\S+)",
        "assert mcomp.put(name, value, {})[0] == 1",
    ),
    "an addition to records": Case(
        "a = mcomp.create(name, 3, [('id', 'S8'), ('x', 'f8')]); values = [0, 1, 2]",
        "a.add_at(..., values)",
        r"(a\.add_at\(.*?\))",
        "{}; assert a['x'].tolist() == values",
    ),
    "an addition to packed records": Case(
        "import numpy; fields = [('id', 'S3'), ('x', 'f8')]; values = 1",
        "mcomp.create(name, 3, fields).add_at(..., values)",
        r"with (align=True), and then .* (a\.add_at\(.*?\))",
        "a = mcomp.create(name, 3, numpy.dtype(fields, {}), replace=True); {}",
    ),
    "a mask that a pickle would lose": Case(
        "from astropy.utils.masked import Masked; value = Masked([1, 2], mask=[True, False])",
        "mcomp.put(name, value)",
        r"even in a pickle: [^;]* with (dtype=float)[^;]*$",
        "assert str(mcomp.put(name, value, {})[0]) == 'nan'",
    ),
    "the keys of a dict": Case(
        "value = {'a': 1}.keys()",
        "mcomp.put(name, value)",
        r"^[^:]*: convert it with (\w+)\(\)$",
        "mcomp.put(name, {}(value))",
    ),
    "ragged rows that are objects": Case(
        "import types; rows = [types.SimpleNamespace(x=1)]",
        "mcomp.ragged.put(name, rows, dtype='f4')",
        r"a row is an array of numbers.* with (mcomp.*)",
        "mcomp.ragged.put(name, [vars(rows[0])]); mcomp.remove(name); {}",
    ),
    "ragged rows that are tuples": Case(
        "rows = [([1, 2], 0)]",
        "mcomp.ragged.put(name, rows)",
        r"a row is an array of numbers.* with (mcomp.*)",
        "{}",
    ),
}

NEWCOMER = """
import mcomp, os, re, sys
name, setup, mistake, advice, fix = sys.argv[1:]

def again():
    exec(mistake, globals())

exec(setup)
try:
    again()
except Exception as error:
    message = str(error)
found = re.search(advice, message)
assert found, message
assert not re.search("`mcomp | --", message[: found.start()]), f"the shell comes first: {message}"
exec(fix.format(*found.groups()))
"""


@pytest.mark.parametrize("case", CASES.values(), ids=list(CASES))
def test_following_the_message_succeeds(case, cluster, name, tmp_path):
    case = case._replace(advice=case.advice.replace("CLUSTER", cluster.name))
    run(sys.executable, "-c", NEWCOMER, name, *case, cwd=tmp_path, timeout=TIMEOUT)


@pytest.mark.root("a cgroup needs root")
def test_the_remedies_for_an_array_that_fits_only_once_kill_nothing(tmp_path):
    code = """
import dask, mcomp, os, pathlib, pytest, sys
pathlib.Path(sys.argv[1], "cgroup.procs").write_text(str(os.getpid()))
with mcomp.scratch():
    a = mcomp.create("a", (300, 1 << 18), "f4", fill_value=2)
    assert a.std(axis=0).max() == a.var(axis=1).max() == 0
    for mistake in lambda: a.argmax, lambda: a + 1, lambda: a[...], lambda: a.map()[0]:
        with pytest.raises(Exception, match=r"mapped\\(\\).*NumPy's .*temporaries must fit"):
            mistake()
    assert a.to_dask(chunks="8MiB").argmax().compute(scheduler="sync") == 0
"""
    with memory_cgroup(560 << 20) as cgroup:
        run(sys.executable, "-c", code, cgroup, cwd=tmp_path, timeout=TIMEOUT)


@pytest.mark.root("only root can mount a small /dev/shm")
def test_up_in_a_small_dev_shm_names_a_command_that_works(tmp_path):
    script = 'mount -t tmpfs -o size=16m shm /dev/shm && exec "$@"'
    python = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable, "-m"]
    host = "127.98.{}.{}".format(*os.getpid().to_bytes(4)[2:])
    config = tmp_path / "mcomp.cfg"
    config.write_text(
        f"cluster = {{ name = 'small-{os.getpid()}', k = '32MiB', n = 1 }}\n"
        f"[[server]]\naddress = '{host}:7401'\nsnapshot = '{host}:7501'\n"
    )
    line = [*python, "mcomp", "up", "--config", config]
    up = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    found = re.search(r"/dev/shm has [^`]*`(.*?) COMMAND`", up.stderr)
    assert found, up.stderr
    job = [sys.executable, "-m", "mcomp", "alloc", "32MiB"]
    run(*python, *shlex.split(found[1]), *job, timeout=TIMEOUT)
