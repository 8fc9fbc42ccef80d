"""The blocked matrix product of capi/examples, beside the same program on Global Arrays.

Needs Debian's packages gfortran, libopenmpi-dev, libglobalarrays-dev, libarmci-mpi-dev,
libscalapack-openmpi-dev and libopenblas-dev.

That build of Global Arrays uses the one-sided calls of MPI, which Open MPI implements over TCP with
messages ("pt2pt"). A rank only serves those messages while it is in an MPI call, because pt2pt
doesn't support a progress thread. mcomp has its servers for that. On the other hand, mcomp writes
through the server even to the memory of a rank's own machine. Neither side encrypts.
"""

import os
import shutil
import statistics
import subprocess
from pathlib import Path

import lab
from lab import Row

HERE = Path(__file__).resolve().parent
CAPI = HERE.parents[1] / "capi"

MACHINES = range(2)
"""Each has one rank, half of the columns of each matrix, and for mcomp a server."""

MPIRUN = [
    "mpirun",
    "--allow-run-as-root",
    *("--host", ",".join(f"m{machine}" for machine in MACHINES)),
    # The lab's machines share their cores, so binding would put all ranks on the first core.
    *("--bind-to", "none"),
    *("--mca", "pml", "ob1"),
    *("--mca", "btl", "self,tcp"),
    *("--mca", "osc", "pt2pt"),
]

SETTINGS = [
    {"ARMCI_STRIDED_METHOD": method, "OMPI_MCA_mpi_yield_when_idle": yields}
    for method in ("DIRECT", "IOV")
    for yields in ("0", "1")
]
"""We compare with the fastest of these settings of Global Arrays.

A patch travels as one MPI datatype (DIRECT) or as one operation per column (IOV, the default). A
rank that polls without yielding replies sooner, but can take a core from the lab's network.
"""


def matrix_product(is_quick):
    """Ranks on machines 0 and 1 draw tasks from a counter, get two blocks, and accumulate their
    product. Each program times this phase, and then checks every element of its result.
    """
    rows, block, runs = (200, 48, 1) if is_quick else (2048, 256, 3)
    ours, theirs = build_with_mcomp(), build_with_global_arrays()
    lab.start_cluster("256MiB", servers=len(MACHINES), encrypt=False)

    results = []
    for _ in range(runs):
        results.append(multiply(ours, rows, block, {}))
        lab.command(0, "free", "product/c")
    our_seconds, our_bytes = statistics.median_low(results)

    medians = []
    for settings in SETTINGS:
        results = [multiply(theirs, rows, block, settings) for _ in range(runs)]
        medians.append((statistics.median_low(results), " ".join(map("=".join, settings.items()))))
    (their_seconds, their_bytes), best = min(medians)

    details = (
        f"mcomp: {our_seconds:.3f} s, {our_bytes / 2**20:,.0f} MiB; "
        f"Global Arrays: {their_seconds:.3f} s, {their_bytes / 2**20:,.0f} MiB, with {best}"
    )
    return [
        Row(
            f"matrix product of {rows:,} rows: time / Global Arrays",
            our_seconds / their_seconds,
            details,
            chart="matrix product in Fortran / Global Arrays",
        )
    ]


def build_with_mcomp():
    built = Path(shutil.which("mcomp-bench")).resolve().parent
    source = CAPI / "examples/matrix_product.f90"
    return build("with-mcomp", source, f"-I{CAPI}/include", built / "libmcomp.a")


def build_with_global_arrays():
    libraries = "-lga-openmpi", "-larmci-openmpi", "-lscalapack-openmpi", "-lopenblas"
    source = HERE / "matrix_product.F90"
    return build("with-ga", source, "-fdefault-integer-8", "-I/usr/include", *libraries)


def build(name, *arguments):
    subprocess.run(["mpifort", "-O2", *arguments, "-o", name], cwd=lab.FOLDER, check=True)
    return lab.FOLDER / name


def multiply(program, rows, block, settings):
    """Returns the seconds that a program reports, and the bytes that its whole run has moved."""
    before = lab.link(0)["bytes"]
    timing, verdict = mpirun(settings, program, str(rows), str(block)).splitlines()
    moved = lab.link(0)["bytes"] - before
    assert verdict == "the product is right"
    # In half of the tasks, the blocks of A and B are on different machines. So if fewer bytes have
    # crossed the network, the ranks have found another way, such as shared memory.
    assert moved >= (rows // block) ** 3 // 2 * 8 * block**2
    return float(timing.split()[0]), moved


def mpirun(settings, *command):
    """Runs a command with one rank on each machine, and returns its output.

    mpirun on machine 0 would start its daemons with ssh, but only the lab can start a process on
    another machine. So the lab starts a shell there that reads its script from a FIFO, and our
    replacement for ssh writes the daemon's command line to that FIFO.
    """
    agent = lab.FOLDER / "launch"
    agent.write_text(f'#!/bin/sh\nhost=$1; shift; echo "$*" >{lab.FOLDER}/$host.fifo\n')
    agent.chmod(0o755)
    environment = os.environ | settings
    shells = []
    for machine in MACHINES[1:]:
        fifo = lab.FOLDER / f"m{machine}.fifo"
        fifo.unlink(missing_ok=True)
        os.mkfifo(fifo)
        shells.append(subprocess.Popen(lab.command_on(machine, "sh", fifo), env=environment))
    line = lab.command_on(0, *MPIRUN, "--mca", "plm_rsh_agent", agent, *command)
    output = subprocess.check_output(line, env=environment, stdin=subprocess.DEVNULL, text=True)
    for shell in shells:
        shell.wait()
    return output
