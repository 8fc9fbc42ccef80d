"""The source package and the wheel are complete.

scripts/release also compiles and installs them.
"""

import re
import shutil
import subprocess
import sys

from mcomp import _command
from support import ROOT, command, run


def test_the_source_package_has_all_files_of_the_build(tmp_path):
    run("maturin", "sdist", "--out", tmp_path, cwd=ROOT / "python")
    shutil.unpack_archive(next(tmp_path.iterdir()), tmp_path, filter="data")
    included = [
        source.parent / file
        for source in tmp_path.glob("**/src/**/*.rs")
        if not source.match("*tests.rs")
        for file in re.findall(
            r'include_\w+!\("(.*?)"', source.read_text().split("#[cfg(test)]")[0]
        )
    ]
    assert included
    assert [file for file in included if not file.is_file()] == []
    for file in ["backend/mcomp_build.py", "python/_mcomp_command.py", "run/preload/Cargo.toml"]:
        assert list(tmp_path.glob(f"*/{file}"))


def test_the_command_of_the_package_shares_memory_of_other_programs():
    start = "run", "--share", "t-package", "--", sys.executable, "-c"
    attach = (
        "import _posixshmem as shm, mmap, os; "
        "file = shm.shm_open('/t-package', os.O_RDWR | os.O_CREAT, 0o600); "
    )
    command(*start, attach + "os.ftruncate(file, 5); mmap.mmap(file, 5).write(b'hello')")
    assert "shm/t-package" in command("ls")
    assert (
        command(
            *start,
            attach + "print(mmap.mmap(file, 5).read().decode()); shm.shm_unlink('/t-package')",
        )
        == "hello"
    )


def test_the_command_starts_without_importing_the_package():
    # Every process of a cluster would pay for that import.
    line = [sys.executable, "-X", "importtime", _command.path(), "--version"]
    result = subprocess.run(line, capture_output=True, text=True, check=True)
    assert result.stdout.startswith("mcomp ")
    imported = re.findall(r"\| +(\S+)$", result.stderr, re.MULTILINE)
    assert "_mcomp_command" in imported
    assert "mcomp" not in imported


def test_importing_the_package_does_not_load_numpy():
    # NumPy takes longer to import than the package, and starts threads.
    assert run(sys.executable, "-c", "import mcomp, sys; print('numpy' in sys.modules)") == "False"
