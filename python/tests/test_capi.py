"""Programs in C and Fortran, compiled with the installed library of capi/."""

import json
import os
import shutil
import subprocess
import sys

import mcomp
import numpy as np
import pytest
from support import (
    MACHINES,
    ROOT,
    TIMEOUT,
    as_ordinary_user,
    check_exit_waits_for_the_pager,
    command,
    run,
    scratch,
)

CAPI = ROOT / "capi"


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    prefix = tmp_path_factory.mktemp("capi")
    run(CAPI / "install", prefix, os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug"))

    def build(compiler, source, *options, is_static=False):
        flags = run(
            "pkg-config", "--cflags", "--libs", "--static", prefix / "lib/pkgconfig/mcomp.pc"
        )
        flags = (
            flags.replace("-lmcomp", "-l:libmcomp.a")
            if is_static
            else f"{flags} -Wl,-rpath,{prefix}/lib"
        )
        options += "-Wall", "-Wextra", "-Werror", "-Wl,--as-needed"
        run(compiler, *options, CAPI / source, *flags.split(), "-o", prefix / "program", cwd=prefix)
        return prefix / "program"

    yield build
    shutil.rmtree(prefix)


@pytest.mark.parametrize("is_static", [False, True])
def test_forked_processes_fill_an_array(build, is_static):
    assert int(run(build("cc", "examples/squares.c", is_static=is_static))) == sum(
        i * i for i in range(4000)
    )


@pytest.mark.parametrize("source", ["tests/contract.c", "tests/guest.c"])
def test_the_promises_of_the_header_hold(build, source):
    with mcomp.scratch(1, "1MiB"):
        run(build("cc", source), str(mcomp.status()[0]["pid"]), timeout=TIMEOUT)


def test_a_cluster_without_a_size_refuses_too_much(build):
    with mcomp.scratch():
        assert run(build("cc", "tests/too_much.c")).startswith("no memory for 1048576.00 GiB: ")


def test_rows_are_split_over_servers(build):
    with mcomp.scratch(3, "1MiB"):
        run(build("cc", "tests/placement.c"), timeout=TIMEOUT)


def test_c_and_python_need_only_the_bundle_of_clients(build, tmp_path):
    host = "127.99.{}.{}".format(*os.getpid().to_bytes(4)[2:])
    command("init", "--hosts", host, "-k", "1MiB", "--dir", tmp_path)
    of_host, bundle = ("--config", tmp_path / f"{host}.bundle"), tmp_path / "client.bundle"
    over_tls = {
        "MCOMP_CONFIG": str(bundle),
        "MCOMP_CLIENT_UNIX": "false",
        "MCOMP_CLIENT_SEGMENT": "false",
    }
    with subprocess.Popen(
        [sys.executable, "-m", "mcomp", "server", *of_host], stdout=subprocess.PIPE
    ) as server:
        try:
            assert b"ready" in server.stdout.readline()
            assert int(run(build("cc", "examples/squares.c"), env=environment(over_tls))) > 0
            code = "import mcomp; print(mcomp.create('ones', 3, 'u1')[:] + 1)"
            assert run(sys.executable, "-c", code, env=environment(over_tls)) == "[1 1 1]"
            assert mcomp.connect(bundle).status()[0]["pid"] == server.pid
        finally:
            server.kill()
            server.wait()
            command("purge", *of_host)


def environment(machine):
    """The library looks for the command in $PATH."""
    return {
        **os.environ,
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
        **machine,
    }


@MACHINES
def test_source_and_target_may_overlap(build, machine):
    with mcomp.scratch(2, "8MiB"):
        run(build("cc", "tests/overlap.c"), env=environment(machine), timeout=TIMEOUT)


def test_raw_pointers_pass_between_machines(build):
    program = build("cc", "examples/list.c")
    mcomp.raw.alloc(4096, "list")
    for machine, words, listed in (
        ("left", ["a", "b"], "b a"),
        ("right", ["c"], "c b a"),
        ("left", [], "c b a"),
    ):
        assert (
            run(program, *words, env=environment({"MCOMP_PAGER": machine}), timeout=TIMEOUT)
            == listed
        )
    mcomp.raw.free("list")


@MACHINES
def test_an_ordinary_user_protects_pins_and_passes_mapped_memory(build, machine):
    with scratch():
        line = (
            *as_ordinary_user(),
            build("cc", "tests/mapping.c"),
            "mcomp snapshot create --temporary",
        )
        run(*line, env=environment(machine), timeout=TIMEOUT)


@pytest.mark.parametrize("is_static", [False, True])
def test_the_exit_delivers_the_stores(build, is_static):
    check_exit_waits_for_the_pager(build("cc", "tests/exit.c", is_static=is_static))


@MACHINES
def test_a_mapping_continues_after_dlclose(build, machine):
    program = build("cc", "tests/unload.c")
    mcomp.raw.alloc(1, "word")
    run(program, program.parent / "lib/libmcomp.so", env=environment(machine), timeout=TIMEOUT)
    assert mcomp.raw.read("word") == b"\7"
    mcomp.raw.free("word")


@needs("gfortran")
def test_fortran_changes_an_array_of_python(build):
    field = mcomp.put("field", np.asfortranarray(np.arange(6.0).reshape(2, 3)))
    program = build("gfortran", "examples/scale.f90")
    run(program)
    assert (field[...].tolist(), mcomp.attach("sums")[...].tolist()) == (
        [[0, 2, 4], [6, 8, 10]],
        [6, 10, 14],
    )
    mcomp.remove("sums")
    mcomp.put("field", np.zeros((2, 3)), replace=True)
    assert (
        '"field" has order C'
        in subprocess.run(program, capture_output=True, text=True, check=False).stderr
    )
    mcomp.remove("field")


def test_c_and_python_have_the_same_arrays(build):
    with mcomp.scratch(3, "8MiB"):
        matrix, counters = (
            mcomp.create("py/matrix", (4, 3), "f8"),
            mcomp.create("py/counters", 2, "i8"),
        )
        mcomp.create("py/aligned", (4, 3), "f8", align_rows=True)
        mcomp.create("py/swapped", 4, ">f8")
        mcomp.raw.alloc(8, "py/bytes")
        run(build("cc", "tests/arrays.c"), timeout=TIMEOUT)
        assert (matrix[:2].tolist(), counters[...].tolist()) == ([[0, 0, 0], [1, 2, 3]], [0, 1])
        assert mcomp.attach("c/c")[...].tolist() == [[0, 1, 2], [3, 4, 5]]
        assert mcomp.attach("c/f")[...].tolist() == [[0, 2, 4], [1, 3, 5]]
        twins = {
            "f": mcomp.create("py/f", (2, 3), "i4", order="F"),
            "scalar": mcomp.create("py/scalar", (), bool),
            "empty": mcomp.create("py/empty", (0, 3), complex),
            "on": mcomp.create("py/on", (3000, 100), "f4", order="F", server=2),
            "split": mcomp.create("py/split", (3000, 100), "f4", split=[2, 0]),
            "all": mcomp.create("py/all", (3000, 100), "f4", split=True),
        }
        for name, twin in twins.items():
            array = mcomp.attach(f"c/{name}")
            assert array._storage.allocation.labels == twin._storage.allocation.labels
            assert name not in ("on", "split", "all") or array.shards == twin.shards


@pytest.mark.parametrize("replicas", [1, 3])
def test_patches_in_c(build, replicas):
    with mcomp.scratch(3, "2MiB", replicas=replicas):
        mcomp.create("py/padded", (23, 11, 19), "i4", align_rows=True, split=True)
        label = json.dumps({"dtype": "|u1", "itemsize": 1, "shape": [3 * 4096], "order": "C"})
        allocate("py/scattered", label, [(0, 4096), (1, 4096), (0, 4096)])
        # The last row holds the operands for the sum, the minimum and the maximum in the others.
        numbers = np.array([[1, -2, 100]] * 3 + [[-1, 3, 100]])
        dtypes = "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f4", "f8"
        for dtype in dtypes:
            mcomp.put(f"py/{dtype}", numbers.astype(dtype))

        on_server_0 = run(build("cc", "tests/patches.c"), timeout=TIMEOUT)

        columns = mcomp.attach("c/columns").shards[1]
        assert (columns.server, on_server_0) == (0, f"0:50 {columns.span.start}:300")
        for name in "c/c", "c/f", "py/padded":
            assert mcomp.get(name).ravel().tolist() == list(range(23 * 11 * 19))
        corner = np.arange(2048).reshape([2] * 11)
        np.testing.assert_array_equal(mcomp.get("c/many"), np.pad(corner, (1, 0)))
        sums = np.zeros((40, 40))
        sums[0] = 1
        sums[5:35, 7:] = 8 * 20
        np.testing.assert_array_equal(mcomp.get("c/sums"), sums)
        for dtype in dtypes:
            old, operands = numbers.astype(dtype)[2:]
            expected = [function(old, operands) for function in (np.add, np.minimum, np.maximum)]
            np.testing.assert_array_equal(mcomp.get(f"py/{dtype}")[:3], expected)


def allocate(name, label, parts):
    """Creates an array with a label or a placement that `mcomp.create` would never choose."""
    size = sum(size for _, size in parts)
    mcomp._default._core.allocate(size, name, [("array", label)], False, parts, False)


@needs("gfortran")
def test_patches_in_fortran(build):
    with mcomp.scratch(3, "1MiB"):
        mcomp.put("py/rows", np.arange(6).reshape(2, 3), align_rows=True)
        run(build("gfortran", "tests/patches.f90"), timeout=TIMEOUT)
        expected = np.zeros((50, 300))
        expected[1:4, 98:105] = 3 * np.arange(1, 22).reshape(3, 7, order="F")
        np.testing.assert_array_equal(mcomp.get("f/grid"), expected)


@needs("mpirun")
def test_mpi_ranks_multiply_matrices(build, tmp_path):
    program = build("mpifort", "examples/matrix_product.f90")
    mpirun = [
        "mpirun",
        "-n",
        "3",
        "--oversubscribe",
        "--allow-run-as-root",
        "--timeout",
        str(TIMEOUT),
    ]
    only_loopback = {
        "TMPDIR": str(tmp_path),
        "OMPI_MCA_btl": "self,tcp",
        "OMPI_MCA_btl_tcp_if_include": "lo",
        "OMPI_MCA_oob_tcp_if_include": "lo",
    }
    with mcomp.scratch(3, "1MiB"):
        # The blocks don't divide the matrix evenly.
        output = run(*mpirun, program, "100", "32", env=os.environ | only_loopback)
        assert output.endswith("the product is right")
        i, j = np.ogrid[1:101, 1:101]
        np.testing.assert_array_equal(mcomp.get("product/c"), (i + 2 * j) @ (i - 3 * j))
        assert len(mcomp.attach("product/c").shards) == 3


def test_c_follows_the_length_of_a_growing_array(build):
    rows = mcomp.create("rows", (0, 2), "i8", maxshape=(1000, 2), split=True)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(["timeout", str(TIMEOUT), build("cc", "tests/growing.c")], **pipes) as c:

        def ask():
            print(file=c.stdin, flush=True)
            return c.stdout.readline().strip()

        assert ask().endswith("within the shape [0, 2]")
        rows.append([3, 4])
        assert ask() == "lengths 1 1 1, last 4, beyond 64"
        rows.append(np.full((600, 2), 5))
        assert ask() == "lengths 601 601 601, last 5, beyond 64"
    mcomp.remove("rows")


def test_c_rejects_a_length_beyond_maxshape(build):
    mcomp.create("rows", (0, 2), "i8", maxshape=(9, 2))
    mcomp.raw.write(("rows", 4096), (10).to_bytes(8, "little"))
    output = run(build("cc", "tests/growing.c"), input="\n", timeout=TIMEOUT)
    assert "its length 10 exceeds" in output
    mcomp.remove("rows")


@needs("gfortran")
def test_fortran_appends_and_takes_a_snapshot(build):
    with mcomp.scratch(3, "1MiB"):
        # Programs that use Global Arrays need 64-bit default integers.
        program = build("gfortran", "tests/series.f90", "-fdefault-integer-8")
        path = run(program, timeout=TIMEOUT)
        field = np.arange(1, 7).reshape(2, 3, order="F")
        for series in mcomp.attach("series"), mcomp.open_snapshot(path)["series"]:
            assert (series.dims, series.maxshape) == (("time", "x", "y"), (4, 2, 3))
            np.testing.assert_array_equal(series[...], [field, 10 * field, 100 * field])


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("is_python_first", [False, True])
@pytest.mark.parametrize(
    ("compiler", "source"),
    [("cc", "tests/keys.c"), pytest.param("gfortran", "tests/keys.f90", marks=needs("gfortran"))],
)
def test_a_keyed_call_is_the_same_in_every_language(
    build, compiler, source, is_python_first, order
):
    program = build(compiler, source)
    values = np.arange(1, 7).reshape(2, 3)
    with mcomp.scratch(2, "4MiB"):
        sums = mcomp.create("sums", (600, 3), "i8", order=order, split=True)
        log = mcomp.create("log", (0, 3), "i8", maxshape=(9, 3))
        log.append([0, 0, 0])
        mcomp.create("round", 1, "i8").add_at(0, 1, once="patch")

        def call_in_python():
            sums.add_at(np.s_[4:6, 1:3], values[:, :2], once="patch")
            sums.add_at([599, 0], values, once="r\u00f6ws")
            assert log.append(values, once="append") == slice(1, 3)

        if is_python_first:
            call_in_python()
        pending = run(program, timeout=TIMEOUT).split()
        assert pending == (["0", "0", "1"] if is_python_first else ["1", "1", "1"])
        call_in_python()

        expected = np.zeros((600, 3))
        expected[4:6, 1:3] = values[:, :2]
        expected[[599, 0]] = values
        np.testing.assert_array_equal(sums[...], expected)
        np.testing.assert_array_equal(log[1:], values)
        assert mcomp.attach("round").pending(["patch"]) == ["patch"]
