"""An ordinary user maps arrays on the machines of `mcomp-bench lab`."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import lab
import mcomp
import numpy as np
import pages
import pytest
from support import ROOT

pytestmark = pytest.mark.root("a lab needs root")

MIB = 1 << 20
TABLE_BYTES = 64 * MIB


@pytest.fixture(autouse=True)
def _find_the_lab(monkeypatch):
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    monkeypatch.setenv("PATH", str(built), prepend=os.pathsep)


def as_user(machine, function, *arguments):
    """Calls a function on a machine, as an ordinary user, and returns its result."""
    prefix = lab.command_on(machine, ROOT / "scripts/lib/as-user")
    return lab.Call(prefix, function, arguments).result()


def start_cluster():
    """Starts a server on machine 0, and returns the contents of the files that a client needs."""
    lab.start_cluster("128MiB", sections='[mapping]\ncache = "4MiB"')
    return {name: (lab.FOLDER / name).read_bytes() for name in ("mcomp.cfg", "mcomp.secret")}


def install(files):
    """Gives the user a private copy of the cluster's files, and returns the path of mcomp.cfg."""
    for name, contents in files.items():
        path = Path.home() / name
        path.touch(0o600)
        path.write_bytes(contents)
    return Path.home() / "mcomp.cfg"


def follow_the_guide(files):
    """Runs the guide's examples with the lab's cluster, instead of the one that they start."""
    text = (ROOT / "docs/how-to/map.md").read_text()
    assert text.count("mcomp.scratch()") == 1
    text = text.replace("mcomp.scratch()", "mcomp.connect()")
    text = f"```console\n$ export MCOMP_CONFIG={install(files)}\n```\n{text}"
    page = Path.home() / "map.md"
    page.write_text(text)
    subprocess.run([sys.executable, pages.__file__, page], check=True)


def guide_from_another_machine():
    as_user(1, follow_the_guide, start_cluster())


def test_every_example_of_the_mapping_guide_runs_from_another_machine():
    """test_docs.py runs them in place, which CI does as an ordinary user too."""
    lab.run(guide_from_another_machine, machines=2)


def save_table(files):
    """Saves a mapping, and returns by how many bytes that raised the peak of resident memory."""
    os.environ["MCOMP_CONFIG"] = str(install(files))
    values = np.arange(TABLE_BYTES // 8).reshape(-1, 1024)
    with pytest.warns(mcomp.errors.CacheWarning):
        mapped = mcomp.put("table", values).mapped()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.npy")
        # This shows that the user's system calls really can't resolve page faults.
        with pytest.raises(OSError, match=r"written|Bad address"):
            np.save(path, np.asarray(mapped))
        lab.peak_bytes()
        before = lab.peak_bytes()
        np.save(path, mapped.T)
        growth = lab.peak_bytes() - before
        assert np.array_equal(np.load(path), values.T)
    return growth


def save_from_another_machine():
    return as_user(1, save_table, start_cluster())


def test_a_table_larger_than_the_cache_is_saved_in_bounded_memory():
    assert lab.run(save_from_another_machine, machines=2) < TABLE_BYTES / 4
