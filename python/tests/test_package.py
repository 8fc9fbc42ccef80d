"""The source package is complete. scripts/wheel also compiles and installs it."""

import re
import shutil

from support import ROOT, run


def test_the_source_package_has_all_files_of_the_build(tmp_path):
    run("maturin", "sdist", "--out", tmp_path, cwd=ROOT / "python")
    shutil.unpack_archive(next(tmp_path.iterdir()), tmp_path, filter="data")
    included = [
        source.parent / file
        for source in tmp_path.glob("**/src/**/*.rs")
        if not source.match("*tests.rs")
        for file in re.findall(r'include_\w+!\("(.*?)"', source.read_text().split("#[cfg(test)]")[0])
    ]
    assert included
    assert [file for file in included if not file.is_file()] == []
