"""Launchers, which start a scratch cluster's node daemon on each machine.

The node daemon runs that machine's servers on behalf of the controller, the `mcomp scratch`
process. The controller can start daemons locally, over ssh and through Slurm by itself. For Dask
and Ray, this process has to start them. The ranks of a job start their own; see `_on_ranks`.

A Dask or Ray worker also starts a node daemon without servers for itself, which writes the
cluster's configuration and secret on the worker's machine. That is how a late worker joins.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
from collections.abc import Callable, Iterator

from mcomp import _command
from mcomp._errors import UnavailableError, make

TIMEOUT = 120
"""Seconds to wait for one step on another machine."""

# Lines that a worker's node daemon prints; see launch/src/scratch/client_node.rs.
_JOINED = b"mcomp node daemon has joined\n"
_ENDED = b"the cluster has ended, or a firewall rejects all connections to it"

# Part of the controller's error for a node daemon that it can't reach.
_UNREACHABLE = "cannot connect to "


class EndedError(UnavailableError):
    """A worker cannot join a scratch cluster, because the cluster has ended."""

    kind = "unavailable"


class LaunchSpec:
    """The line of input that a node daemon needs to start, which includes the cluster's secret.

    Dask and Ray log the `repr` of task arguments, so we wrap the line to keep it out of their logs.
    """

    def __init__(self, line: str) -> None:
        self._line = line

    def start_node_daemon(self, host: str) -> str:
        """Start a node daemon on this machine, and return what it prints during startup."""
        with self._spawn(f"--host={host}") as daemon:
            return _read(daemon).decode(errors="replace")

    def join(self) -> Membership:
        """Start a node daemon without servers, and wait until it has written the folder."""
        with contextlib.ExitStack() as stack:
            daemon = stack.enter_context(self._spawn())
            output = _read(daemon, until=_JOINED)
            if not output.endswith(_JOINED):
                reason = output.decode(errors="replace").strip() or "its node daemon was killed"
                error = make(
                    "unavailable", f"this worker cannot join the scratch cluster: {reason}"
                )
                raise EndedError(str(error)) if _ENDED in output else error
            stack.pop_all()
        return Membership(daemon)

    def _spawn(self, *flags: str) -> socket.socket:
        """Start a node daemon, and return the socket that is its stdin, stdout and stderr.

        We detach it through a shell, because Dask and Ray workers kill their child processes.
        """
        near, far = socket.socketpair()
        with far:
            daemon = [_command.path(), "scratch", "--node-daemon", *flags]
            _command.wait(_command.spawn(["/bin/sh", "-c", '"$@" <&1 &', "sh", *daemon], far))
        near.settimeout(TIMEOUT)
        # If the daemon exits without reading its input, the connection is reset. We still want the
        # error message that it printed first.
        with contextlib.suppress(ConnectionError):
            near.sendall(self._line.encode(), socket.MSG_NOSIGNAL)
        return near


def _read(daemon: socket.socket, until: bytes | None = None) -> bytes:
    """Return a node daemon's output, up to its end or up to the text `until`."""
    output = b""
    with contextlib.suppress(ConnectionError):
        while part := daemon.recv(4096):
            output += part
            if until is not None and output.endswith(until):
                break
    return output


def has_hung_up(connection: socket.socket) -> bool:
    """Return whether the other end of a Unix socket is closed, without waiting."""
    hangup = select.poll()
    hangup.register(connection, select.POLLHUP)
    return bool(hangup.poll(0))


class Membership:
    """A worker's own node daemon, which keeps a scratch cluster usable on the worker's machine.

    The daemon exits when the cluster has ended, or when this process exits or calls `close`.
    """

    def __init__(self, daemon: socket.socket) -> None:
        self._daemon = daemon
        self._last_output = b""

    def has_exited(self) -> bool:
        """Return whether the node daemon has exited, without waiting."""
        return has_hung_up(self._daemon)

    def has_seen_the_end(self) -> bool:
        """Return whether the node daemon has exited because the cluster has ended."""
        if self.has_exited():
            self._last_output += _read(self._daemon)
        return _ENDED in self._last_output

    def close(self) -> None:
        """Stop the node daemon, and wait until it has cleaned up."""
        with self._daemon, contextlib.suppress(OSError):
            self._daemon.shutdown(socket.SHUT_WR)
            _read(self._daemon)


class Launcher:
    """Decides how a scratch cluster's node daemons are started on their machines.

    `flags` are extra arguments for the controller, the `mcomp scratch` process. With this base
    class, the controller starts the daemons. Subclasses instead pass it one `--machine` flag per
    machine, and start the daemons themselves.
    """

    remedy_from_outside = ""
    """What the user can do if this launcher reaches the machines, but our own connections don't."""

    def __init__(self, *flags: str) -> None:
        self.flags = flags
        self.starts_node_daemons = any(flag.startswith("--machine=") for flag in flags)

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

    def has_lost_machine(self) -> bool:
        """Return whether one of the machines that we have chosen is known to have left."""
        return False

    @contextlib.contextmanager
    def explaining_failures(self) -> Iterator[None]:
        """Add what only the launcher knows to the error of a failed start.

        If a machine has left, we report a loss, so that the job tries again.
        """
        try:
            yield
        except UnavailableError as error:
            if self.has_lost_machine():
                raise make("cluster_lost", str(error)) from error
            if self.remedy_from_outside and _UNREACHABLE in str(error):
                raise make("unavailable", f"{error}. {self.remedy_from_outside}") from None
            raise

    def protected(
        self, name: str, servers: int | None, give_notice: Callable[[], None]
    ) -> contextlib.AbstractContextManager[None]:
        """In a `with` block, keep the machines with servers, or give notice before they leave."""
        return contextlib.nullcontext()
