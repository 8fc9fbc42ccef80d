"""Launchers, which start a scratch cluster's node daemon on each machine.

The node daemon runs that machine's servers on behalf of the controller, the `mcomp scratch`
process. The controller can start daemons locally, over ssh and through Slurm by itself. For Dask
and Ray, this process has to start them, and also has to tell the workers about the new cluster.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

from mcomp import _command

TIMEOUT = 120
"""Seconds to wait for one step on another machine."""


class LaunchSpec:
    """The line of input that a node daemon needs to start, which includes the cluster's secret.

    Dask and Ray log the `repr` of task arguments, so we wrap the line to keep it out of their logs.
    """

    def __init__(self, line: str) -> None:
        self._line = line

    def start_node_daemon(self, host: str) -> str:
        """Start a node daemon on this machine, and return what it prints during startup.

        We detach it through a shell, because Dask and Ray workers kill their child processes.
        """
        near, far = socket.socketpair()
        with near:
            with far:
                daemon = [_command.path(), "scratch", "--node-daemon", f"--host={host}"]
                _command.wait(_command.spawn(["/bin/sh", "-c", '"$@" <&1 &', "sh", *daemon], far))
            near.settimeout(TIMEOUT)
            output = b""
            # If the daemon exits without reading its input, the connection is reset. We still want
            # the error message that it printed first.
            with contextlib.suppress(ConnectionError):
                near.sendall(self._line.encode(), socket.MSG_NOSIGNAL)
            with contextlib.suppress(ConnectionError):
                while part := near.recv(4096):
                    output += part
            return output.decode(errors="replace")


class Launcher:
    """Decides how a scratch cluster's node daemons are started on their machines.

    `flags` are extra arguments for the controller, the `mcomp scratch` process. With this base
    class, the controller starts the daemons. Subclasses instead pass it one `--machine` flag per
    machine, and start the daemons themselves.
    """

    def __init__(self, *flags: str) -> None:
        self.flags = flags

    def launch(self, launch_spec: str, report: Callable[[int, str], None]) -> None:
        """Start a node daemon for each `--machine` flag, in background threads.

        Each thread calls `report` with the machine's index, and the daemon's output or an error.
        """

        def run(machine: int) -> None:
            try:
                report(machine, self.start_node_daemon(machine, LaunchSpec(launch_spec)))
            except Exception as error:
                report(machine, f"{type(error).__name__}: {error}")

        for machine in range(len(self.flags)):
            threading.Thread(target=run, args=[machine], name="mcomp-launch", daemon=True).start()

    def start_node_daemon(self, machine: int, launch_spec: LaunchSpec) -> str:
        """Run `LaunchSpec.start_node_daemon` on the machine with this index."""
        raise NotImplementedError

    @contextlib.contextmanager
    def shared(self, config: str) -> Iterator[None]:
        """Make the new cluster the default in the job's workers, during a `with` block."""
        yield
