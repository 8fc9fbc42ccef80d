"""The command `mcomp`, with which this package starts servers and pagers."""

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
    """The script that was installed with this package. Without one, the name for a search in $PATH."""
    packages = os.path.dirname(os.path.dirname(__file__))
    # pip installs into PREFIX/lib/pythonX.Y/site-packages, or into the folder of --target. An
    # editable package is elsewhere.
    prefix = f"{packages}/../../.." if packages.endswith("-packages") else packages
    for folder in (f"{prefix}/bin", f"{packages}/bin", os.path.dirname(sys.executable)):
        script = os.path.abspath(f"{folder}/mcomp")
        if os.path.isfile(script):
            return script
    return "mcomp"


def spawn(words: list[str], streams: socket.socket) -> int:
    """Starts a program in a new session, with a socket as its standard streams. Returns its process
    id.

    It gets neither the signal settings of this process, nor its other files, nor the variables of
    another cluster. It ignores SIGUSR1 and SIGUSR2, which Slurm sends to all processes of a job,
    for example to ask for a checkpoint.
    """
    import signal

    streams.setblocking(True)
    actions: list[tuple[int, ...]] = []
    for descriptor in (0, 1, 2):
        actions.append((os.POSIX_SPAWN_DUP2, streams.fileno(), descriptor))
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor > 2:
            actions.append((os.POSIX_SPAWN_CLOSE, descriptor))
    variables = {name: value for name, value in os.environ.items() if not name.startswith("MCOMP_")}
    signals = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
    line = ["/bin/sh", "-c", 'trap "" USR1 USR2; exec "$0" "$@"', *words]
    start = functools.partial(
        os.posix_spawn, line[0], line, variables, file_actions=actions, setsigmask=()
    )
    try:
        return start(setsigdef=signals, setsid=True)
    except NotImplementedError:
        # Python was built for a glibc before 2.26, as that of conda is. A process group also keeps
        # Ctrl-C away.
        return start(setsigdef=signals, setpgroup=0)


def wait(pid: int) -> None:
    """Waits for the end of a child. The program may reap it first, or ignore SIGCHLD."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)
