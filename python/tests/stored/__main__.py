"""Saves a new job with the installed mcomp, which must be a build of COMMIT.

Usage, in python/tests: python -m stored version-N/NAME COMMIT

The job has the checkpoints that `fill` in `stored.NAME` takes. Use the libraries of oldest.txt,
because a pickle of a newer NumPy doesn't load with an older one.
"""

import importlib
import platform
import shutil
import sys
import tempfile
from pathlib import Path

import mcomp

from stored import DATA, WRITING_SERVERS

LIBRARIES = ["cftime", "ml_dtypes", "numpy", "pandas", "pyarrow", "torch", "xarray", "zarr"]


def save(job, commit):
    folder = DATA / job
    if folder.exists():
        sys.exit(f"{folder} exists, and a job is never written again: add one with another name")
    module = importlib.import_module(f"stored.{folder.name}")
    with (
        tempfile.TemporaryDirectory() as temporary,
        mcomp.scratch(WRITING_SERVERS, snapshots=temporary, compress=module.COMPRESS),
    ):
        module.fill()
        # The end of the job adds a full file, which a resume would prefer to an incremental one.
        folder.mkdir()
        for file in [*Path(temporary).glob("*.mcs"), Path(temporary, "mcomp.snapshot-key")]:
            shutil.copyfile(file, folder / file.name)
    lines = [f"python -m stored {job} {commit}", "", f"Python {platform.python_version()}"]
    lines += [
        f"{name} {sys.modules[name].__version__}" for name in LIBRARIES if name in sys.modules
    ]
    (folder / "written-by.txt").write_text("\n".join(lines) + "\n")


if len(sys.argv) != 3:
    sys.exit(__doc__)
save(*sys.argv[1:])
