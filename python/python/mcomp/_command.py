"""Locating and spawning the `mcomp` command, which runs servers and pagers for this package."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import socket


@functools.cache
def path() -> str:
    """Return the path of the script installed with this package, or "mcomp" to search $PATH."""
    packages = os.path.dirname(os.path.dirname(__file__))
    # pip puts the package in PREFIX/lib/pythonX.Y/site-packages and the script in PREFIX/bin, or
    # both under the --target folder. For an editable install, we look next to the interpreter.
    prefix = f"{packages}/../../.." if packages.endswith("-packages") else packages
    for folder in (f"{prefix}/bin", f"{packages}/bin", os.path.dirname(sys.executable)):
        script = os.path.abspath(f"{folder}/mcomp")
        if os.path.isfile(script):
            return script
    return "mcomp"


def spawn(words: list[str], streams: socket.socket, kept: tuple[str, ...] = ()) -> int:
    """Start a program in a new session, and return its process ID.

    The socket becomes its stdin, stdout and stderr. It inherits no other file descriptors, no
    signal mask or dispositions, and no MCOMP_ variables, which might describe another cluster,
    except for those with a prefix in `kept`. It ignores SIGUSR1 and SIGUSR2, because Slurm sends
    those to every process of a job, for example to request a checkpoint.
    """
    import signal

    streams.setblocking(True)
    actions: list[tuple[int, ...]] = []
    for descriptor in (0, 1, 2):
        actions.append((os.POSIX_SPAWN_DUP2, streams.fileno(), descriptor))
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        # glibc refuses to close a descriptor above `ulimit -n`, so the program inherits those.
        if 2 < descriptor < os.sysconf("SC_OPEN_MAX"):
            actions.append((os.POSIX_SPAWN_CLOSE, descriptor))
    kept += ("MCOMP_TEST_K", "MCOMP_TEST_OUTAGE")
    variables = {}
    for name, value in os.environ.items():
        if not name.startswith("MCOMP_") or name.startswith(kept):
            variables[name] = value
    signals = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
    line = ["/bin/sh", "-c", 'trap "" USR1 USR2; exec "$0" "$@"', *words]
    start = functools.partial(
        os.posix_spawn, line[0], line, variables, file_actions=actions, setsigmask=()
    )
    try:
        return start(setsigdef=signals, setsid=True)
    except NotImplementedError:
        # `setsid` is missing if Python was built against glibc before 2.26, as conda's is. A new
        # process group also shields the program from Ctrl-C.
        return start(setsigdef=signals, setpgroup=0)


def wait(pid: int) -> None:
    """Wait for a child to exit.

    The wait fails harmlessly if the application has already reaped the child, or ignores SIGCHLD.
    """
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)
