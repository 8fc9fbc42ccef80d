"""A job has finished although its libraries keep idle workers."""

import subprocess
import sys

import mcomp
import pytest

JOB = """
import sys, mcomp, psutil
with mcomp.scratch(1, "1MiB", resume=sys.argv[1]):
    result = mcomp.create("result", 1)
    mcomp.snapshot()
    before = len(psutil.Process().children())
    exec(sys.argv[2])
    assert len(psutil.Process().children()) > before
"""

WORK = {
    "scikit-learn": """
from sklearn.dummy import DummyClassifier
from sklearn.model_selection import cross_val_score
result[0] = cross_val_score(DummyClassifier(), [[0]] * 6, [1] * 6, cv=6, n_jobs=2).sum()
""",
    "DataLoader": """
from torch.utils.data import DataLoader
loader = DataLoader([1, 2, 3], num_workers=1, persistent_workers=True)
result[0] = sum(loader).item()
""",
}


@pytest.mark.parametrize("library", WORK)
def test_a_job_with_an_idle_pool_resumes_with_its_last_results(tmp_path, library):
    line = [sys.executable, "-c", JOB, tmp_path, WORK[library]]
    job = subprocess.run(line, capture_output=True, text=True, check=False)
    assert job.returncode == 0, job.stderr
    assert "waiting for process" not in job.stderr
    with mcomp.scratch(1, "1MiB", resume=tmp_path):
        assert mcomp.get("result") == 6
