"""The build backend: maturin, plus the preload library that `mcomp run` needs.

Maturin puts only one library into a wheel, so we build the second one and add it afterwards.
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
    """Delegate all other build hooks to maturin."""
    return getattr(maturin, hook)


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    """Build the wheel with maturin, add the preload library, and return the wheel's file name."""
    name = maturin.build_wheel(wheel_directory, config_settings, metadata_directory)
    add_file(Path(wheel_directory, name), build_library())
    return name


def build_library():
    """Build the preload library, and return its path."""
    command = [
        "cargo",
        "build",
        "--release",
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


def add_file(wheel, file):
    """Repack a wheel in place, with the file added to its `mcomp` package."""
    tool = [sys.executable, "-m", "wheel"]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*tool, "unpack", "--dest", folder, wheel], check=True)
        (contents,) = Path(folder).iterdir()
        shutil.copy(file, contents / "mcomp")
        subprocess.run([*tool, "pack", "--dest-dir", folder, contents], check=True)
        (packed,) = Path(folder).glob("*.whl")
        shutil.move(packed, wheel)
