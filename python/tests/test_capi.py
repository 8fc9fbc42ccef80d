"""Programs in C and Fortran, compiled with the installed library of capi/."""

import os
import shutil
import sys

import mcomp
import numpy as np
import pytest
from support import MACHINES, ROOT, TIMEOUT, as_ordinary_user, check_exit_waits_for_the_pager, run, scratch

CAPI = ROOT / "capi"


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    prefix = tmp_path_factory.mktemp("capi")
    run(CAPI / "install", prefix, os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug"))

    def build(compiler, source, is_static=False):
        flags = run("pkg-config", "--cflags", "--libs", "--static", prefix / "lib/pkgconfig/mcomp.pc")
        flags = flags.replace("-lmcomp", "-l:libmcomp.a") if is_static else f"{flags} -Wl,-rpath,{prefix}/lib"
        options = "-Wall", "-Wextra", "-Werror", "-Wl,--as-needed"
        run(compiler, *options, CAPI / source, *flags.split(), "-o", prefix / "program")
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


def test_rows_are_split_over_servers(build):
    with mcomp.scratch(3, "1MiB"):
        run(build("cc", "tests/placement.c"), timeout=TIMEOUT)


def environment(machine):
    """The library looks for the command in $PATH."""
    return {**os.environ, "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]), **machine}


@MACHINES
def test_source_and_target_may_overlap(build, machine):
    with mcomp.scratch(2, "8MiB"):
        run(build("cc", "tests/overlap.c"), env=environment(machine), timeout=TIMEOUT)


@MACHINES
def test_an_ordinary_user_protects_pins_and_passes_mapped_memory(build, machine):
    with scratch():
        line = *as_ordinary_user(), build("cc", "tests/mapping.c"), "mcomp snapshot create"
        run(*line, env=environment(machine), timeout=TIMEOUT)


@pytest.mark.parametrize("is_static", [False, True])
def test_the_exit_delivers_the_stores(build, is_static):
    check_exit_waits_for_the_pager(build("cc", "tests/exit.c", is_static))


@MACHINES
def test_a_mapping_continues_after_dlclose(build, machine):
    program = build("cc", "tests/unload.c")
    mcomp.alloc(1, "word")
    run(program, program.parent / "lib/libmcomp.so", env=environment(machine), timeout=TIMEOUT)
    assert mcomp.read("word") == b"\7"
    mcomp.free("word")


@pytest.mark.skipif(not (shutil.which("gfortran") or os.getenv("MCOMP_TEST_ALL")), reason="gfortran is not installed")
def test_fortran_changes_an_array_of_python(build):
    field = mcomp.put("field", np.arange(10.0))
    run(build("gfortran", "examples/scale.f90"))
    assert field[...].tolist() == list(range(0, 20, 2))
    mcomp.remove("field")
