"""The build backend: maturin, and then the library of `mcomp run`. Maturin builds only one library
for a wheel.

As a program, it adds a library that is already built: mcomp_build.py WHEEL LIBRARY.
"""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import maturin

LIBRARY = "libmcomp_preload.so"


def __getattr__(hook):
    """All other hooks are those of maturin."""
    return getattr(maturin, hook)


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    name = maturin.build_wheel(wheel_directory, config_settings, metadata_directory)
    add_library(Path(wheel_directory, name), build_library())
    return name


def build_library():
    """Builds the library, and returns its path."""
    command = [
        "cargo",
        "build",
        "--profile",
        "release",
        "-p",
        "mcomp-preload",
        "--message-format",
        "json-render-diagnostics",
    ]
    messages = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.splitlines()
    files = []
    for message in messages:
        files += json.loads(message).get("filenames", [])
    return next(file for file in files if LIBRARY in file)


def add_library(wheel, library):
    """Replaces a wheel by one with the library in its package."""
    tool = [sys.executable, "-m", "wheel"]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*tool, "unpack", "--dest", folder, wheel], check=True)
        (contents,) = Path(folder).iterdir()
        shutil.copy(library, contents / "mcomp" / LIBRARY)
        subprocess.run([*tool, "pack", "--dest-dir", folder, contents], check=True)
        (packed,) = Path(folder).glob("*.whl")
        shutil.move(packed, wheel)


if __name__ == "__main__":
    add_library(*sys.argv[1:])
