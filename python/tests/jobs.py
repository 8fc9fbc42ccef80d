"""Jobs that start scratch clusters on the machines of a lab, and the folders that they save to.

A job runs on the *login node*, an extra machine without a server. Unlike the other machines, it
sees all processes of the lab, so it can launch programs anywhere, signal them and measure them.
"""

import contextlib
import os
import shlex
import subprocess

import lab
import mcomp
import numpy as np
import psutil

MIB = 1 << 20
STRIPE = 64 * MIB
"""The unit in which a snapshot process writes to a shared file."""

_LAUNCHER = """sh -c 'exec mcomp-bench on "${0#m}" -- "$@"'"""
_LOG_IN = """
mount -t tmpfs shm /dev/shm
exec nsenter --target "$(cat "$0")" --net --uts --ipc env TMPDIR=/dev/shm "$@"
"""


def run(job, *arguments, machines, **options):
    """Calls a function on the login node of a new lab with that many other machines."""
    log_in = ["sh", "-ec", _LOG_IN, lab.FOLDER / f"m{machines}.pid"]
    return lab.run(job, *arguments, machines=machines + 1, wrapper=log_in, **options)


def scratch(machines, table_mib, **options):
    """Starts a cluster with room for a table on the first machines. Machine 0 is the master."""
    hosts = [f"m{machine}" for machine in range(machines)]
    size = (table_mib // machines + 8) * MIB
    return mcomp.scratch(size=size, on=hosts, launcher=_LAUNCHER, **options)


def shell(machine, script):
    subprocess.check_call(lab.command_on(machine, "sh", "-ec", script))


def hide(folder, machine):
    """Gives a machine an empty folder of its own at this path."""
    shell(machine, f"mount -t tmpfs other {shlex.quote(str(folder))}")


def processes(machine):
    """Returns the processes that use a machine's network."""
    holder = (lab.FOLDER / f"m{machine}.pid").read_text()
    network = os.readlink(f"/proc/{holder}/ns/net")
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{process.pid}/ns/net") == network:
                found.append(process)
    return found


def snapshot_process(machine):
    for process in processes(machine):
        with contextlib.suppress(psutil.NoSuchProcess):
            if "snapshotter" in process.cmdline():
                return process
    raise ProcessLookupError(f"machine {machine} runs no snapshot process")


def link_bytes(machines):
    """Returns the bytes that each of the first machines has sent and received so far."""
    return np.array([lab.link(machine)["bytes"] for machine in range(machines)])
