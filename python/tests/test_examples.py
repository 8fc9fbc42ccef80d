"""The notebook works, and the package needs neither a $PATH nor other packages."""

import re
import sys

import nbclient
import nbformat
import pages
from support import ROOT, run

EXAMPLES = ROOT / "python/examples"


def test_the_readme_works_without_a_cluster_and_a_path(tmp_path):
    blocks = pages.blocks((ROOT / "README.md").read_text())
    [program] = [block for block in blocks if block.file_name == "count.py"]
    (tmp_path / "first.py").write_text(program.code)
    printed = run(
        sys.executable, "first.py", cwd=tmp_path, env={"DASK_TEMPORARY_DIRECTORY": str(tmp_path)}
    )
    assert printed == "[8 9] 1000000"


def test_the_notebook(tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    notebook = nbclient.execute(nbformat.read(EXAMPLES / "tour.ipynb", 4))
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", [])]
    # The progress bar of a slow start leaves an empty output.
    shown = [output.data for output in outputs if any(output.get("data", {}).values())]
    status, array, doubled, of_worker = shown
    assert (
        status["text/html"].count("<td>serving</td>") == status["text/plain"].count("serving") == 1
    )
    assert "<td>(1000, 1000)</td>" in array["text/html"]
    assert re.fullmatch(
        r"<mcomp.Array 'temps' shape=\(1000, 1000\) dtype=float32 server=\d size=3.815 MiB>",
        array["text/plain"],
    )
    assert (doubled["text/plain"], of_worker["text/plain"]) == (
        "[0.0, 500.0, 1000.0, 1500.0]",
        "[21.5, 21.5, 21.5]",
    )


def test_bytes_need_no_other_package():
    code = (
        "import mcomp.shared_memory, sys; mcomp.raw.read(0, 8); print({'numpy'} & set(sys.modules))"
    )
    assert run(sys.executable, "-c", code) == "set()"
