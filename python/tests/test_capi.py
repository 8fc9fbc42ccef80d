"""Programs in C and Fortran, compiled with the installed library of capi/."""

import os
import shutil
import sys

import mcomp
import numpy as np
import pytest
from support import ROOT, TIMEOUT, run

CAPI = ROOT / "capi"


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    prefix = tmp_path_factory.mktemp("capi")
    run(CAPI / "install", prefix, os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug"))

    def build(compiler, source, is_static=False):
        flags = run("pkg-config", "--cflags", "--libs", "--static", prefix / "lib/pkgconfig/mcomp.pc")
        flags = flags.replace("-lmcomp", "-l:libmcomp.a") if is_static else f"{flags} -Wl,-rpath,{prefix}/lib"
        run(compiler, "-Wall", "-Wextra", "-Werror", CAPI / source, *flags.split(), "-o", prefix / "program")
        return prefix / "program"

    yield build
    shutil.rmtree(prefix)


@pytest.mark.parametrize("is_static", [False, True])
def test_forked_processes_fill_an_array(build, is_static):
    assert int(run(build("cc", "examples/squares.c", is_static))) == sum(i * i for i in range(4000))


@pytest.mark.parametrize("source", ["tests/contract.c", "tests/guest.c"])
def test_the_promises_of_the_header_hold(build, source):
    with mcomp.scratch(1, "1MiB"):
        run(build("cc", source), str(mcomp.status()[0]["pid"]), timeout=TIMEOUT)


@pytest.mark.parametrize("machine", [{}, {"MCOMP_PAGER": "a"}], ids=["in place", "pager"])
def test_source_and_target_may_overlap(build, machine):
    with mcomp.scratch(2, "8MiB"):
        # The library looks for the command in $PATH.
        path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        run(build("cc", "tests/overlap.c"), env={**os.environ, "PATH": path, **machine}, timeout=TIMEOUT)


@pytest.mark.skipif(not (shutil.which("gfortran") or os.getenv("MCOMP_TEST_ALL")), reason="gfortran is not installed")
def test_fortran_changes_an_array_of_python(build):
    field = mcomp.put("field", np.arange(10.0))
    run(build("gfortran", "examples/scale.f90"))
    assert field[...].tolist() == list(range(0, 20, 2))
    mcomp.remove("field")
