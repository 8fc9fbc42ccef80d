"""Launchers: the ways to start the guard of a scratch cluster on each machine.

The command starts guards through ssh and Slurm by itself. Dask and Ray need this process, and their workers must learn
of the cluster.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from mcomp import _command
from mcomp._errors import make

TIMEOUT = 120
"""Seconds for a step on another machine."""


class Invitation:
    """The line with the secret. Dask and Ray log the `repr` of arguments, which does not show it."""

    def __init__(self, line: str) -> None:
        self._line = line

    def start_guard(self, host: str) -> str:
        """Starts the guard of this machine, and returns its output. It is no child, because workers kill those."""
        near, far = socket.socketpair()
        with near:
            with far:
                guard = [_command.path(), "scratch", "--node-daemon", f"--host={host}"]
                _command.wait(_command.spawn(["/bin/sh", "-c", '"$@" <&1 &', "sh", *guard], far))
            near.settimeout(TIMEOUT)
            output = b""
            # A guard that ends without reading resets the connection, after its message.
            with contextlib.suppress(ConnectionError):
                near.sendall(self._line.encode(), socket.MSG_NOSIGNAL)
            with contextlib.suppress(ConnectionError):
                while part := near.recv(4096):
                    output += part
            return output.decode(errors="replace")


class Launcher:
    """A launcher of the command. `flags` are its arguments."""

    def __init__(self, *flags: str) -> None:
        self.flags = flags

    def launch(self, invitation: str, report: Callable[[int, str], None]) -> None:
        """Starts a guard for each `--machine`. A thread passes its number and output to `report`."""

        def run(machine: int) -> None:
            try:
                report(machine, self.start_guard(machine, Invitation(invitation)))
            except Exception as error:
                report(machine, f"{type(error).__name__}: {error}")

        for machine in range(len(self.flags)):
            threading.Thread(target=run, args=[machine], name="mcomp-launch", daemon=True).start()

    def start_guard(self, machine: int, invitation: Invitation) -> str:
        """Calls `invitation.start_guard` on a machine."""
        raise NotImplementedError

    @contextlib.contextmanager
    def shared(self, config: str) -> Iterator[None]:
        """Makes the cluster the default of the launcher's workers."""
        yield


def choose(on: Any) -> Launcher:
    """The launcher for the argument `on` of `scratch`."""
    if on is None:
        return Launcher()
    if isinstance(on, (list, tuple)) and on and all(isinstance(host, str) and "," not in host for host in on):
        return Launcher(f"--on={','.join(on)},")
    if isinstance(on, str) and on == "slurm":
        return Launcher("--on=slurm")
    if isinstance(on, str) and on == "ray":
        from mcomp._jobs._on_ray import RayLauncher

        return RayLauncher()
    if "distributed" in sys.modules and isinstance(on, sys.modules["distributed"].Client):
        from mcomp._jobs._on_dask import DaskLauncher

        return DaskLauncher(on)
    raise make("usage", f'on={on!r} names no machines: pass a Client of Dask, "ray", "slurm", or a list of ssh hosts')


def is_private(config: str) -> bool:
    """Whether the folder of a scratch cluster exists here. Any user can take its name after the end of the cluster."""
    try:
        return os.lstat(os.path.dirname(config)).st_uid == os.geteuid() and os.path.isfile(config)
    except OSError:
        return False
