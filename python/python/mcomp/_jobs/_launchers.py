"""Launchers: the ways to start the guard of a scratch cluster on each machine.

The command starts guards through ssh and Slurm by itself. Dask and Ray need this process, and their
workers must learn of the cluster.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

from mcomp import _command

TIMEOUT = 120
"""Seconds for a step on another machine."""


class LaunchSpec:
    """The line with the secret. Dask and Ray log the `repr` of arguments, which does not show it."""

    def __init__(self, line: str) -> None:
        self._line = line

    def start_node_daemon(self, host: str) -> str:
        """Starts the guard of this machine, and returns its output. It is no child, because workers
        kill those.
        """
        near, far = socket.socketpair()
        with near:
            with far:
                daemon = [_command.path(), "scratch", "--node-daemon", f"--host={host}"]
                _command.wait(_command.spawn(["/bin/sh", "-c", '"$@" <&1 &', "sh", *daemon], far))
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

    def launch(self, launch_spec: str, report: Callable[[int, str], None]) -> None:
        """Starts a guard for each `--machine`. A thread passes its number and output to `report`."""

        def run(machine: int) -> None:
            try:
                report(machine, self.start_node_daemon(machine, LaunchSpec(launch_spec)))
            except Exception as error:
                report(machine, f"{type(error).__name__}: {error}")

        for machine in range(len(self.flags)):
            threading.Thread(target=run, args=[machine], name="mcomp-launch", daemon=True).start()

    def start_node_daemon(self, machine: int, launch_spec: LaunchSpec) -> str:
        """Calls `launch_spec.start_node_daemon` on a machine."""
        raise NotImplementedError

    @contextlib.contextmanager
    def shared(self, config: str) -> Iterator[None]:
        """Makes the cluster the default of the launcher's workers."""
        yield
