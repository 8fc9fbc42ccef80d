"""`Scratch`, the client that `mcomp.scratch` returns.

The actual work of creating and removing the cluster is done by the *controller*, an `mcomp scratch`
process that we spawn. cli/src/scratch/owner.rs describes the JSON lines that we exchange with it.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import operator
import os
import socket
import sys
import threading
from collections.abc import Iterator
from typing import Any

from mcomp import _command
from mcomp._cluster import Cluster
from mcomp._default_client import default_client
from mcomp._errors import make
from mcomp._jobs._launchers import Launcher

_SECTIONS = ""
"""Extra sections for the cluster's mcomp.cfg. Only tests set this."""


class Scratch(Cluster):
    """A client that owns a temporary cluster. See `mcomp.scratch`."""

    def __init__(
        self,
        servers: int | None,
        size: str | int,
        replicas: int,
        on: Any,
        snapshots: str | os.PathLike[str] | None,
        encrypt: bool,
    ) -> None:
        if servers is not None and not hasattr(servers, "__index__"):
            raise TypeError(
                f"servers has type {type(servers).__name__}: "
                "pass a number, and list the machines with on="
            )
        # A stray None must not turn encryption off.
        if not isinstance(encrypt, bool):
            raise TypeError(f"encrypt has type {type(encrypt).__name__}: pass True or False")
        launcher = _choose_launcher(on)
        flags = [
            f"--size={size}",
            f"--replicas={operator.index(replicas)}",
            f"--sections={_SECTIONS}",
            *launcher.flags,
        ]
        if servers is not None:
            flags.append(f"--servers={operator.index(servers)}")
        if snapshots is not None:
            flags.append(f"--snapshots={os.fsdecode(snapshots)}")
        if not encrypt:
            flags.append("--no-encrypt")
        self._owner = os.getpid()
        with contextlib.ExitStack() as stack:
            controller = stack.enter_context(contextlib.closing(_Controller(flags)))
            super().__init__(controller.start(launcher))
            stack.enter_context(default_client.replaced_by(self._core))
            stack.enter_context(launcher.shared(self.config))
            self._end = stack.pop_all()
        atexit.register(self.close)

    def close(self) -> None:
        """Stop the servers and discard their memory.

        In a forked child, this only closes the child's client, and the cluster keeps running.
        """
        try:
            super().close()
        finally:
            if os.getpid() == self._owner:
                atexit.unregister(self.close)
                self._end.close()


def _choose_launcher(on: Any) -> Launcher:
    """Return the launcher for the `on` argument of `mcomp.scratch`."""
    if on is None:
        return Launcher()
    if (
        isinstance(on, (list, tuple))
        and on
        and all(isinstance(host, str) and "," not in host for host in on)
    ):
        # The trailing comma marks a host list, even if its only host is named "slurm".
        return Launcher(f"--on={','.join(on)},")
    if isinstance(on, str) and on == "slurm":
        return Launcher("--on=slurm")
    if isinstance(on, str) and on == "ray":
        from mcomp._jobs._on_ray import RayLauncher

        return RayLauncher()
    if "distributed" in sys.modules and isinstance(on, sys.modules["distributed"].Client):
        from mcomp._jobs._on_dask import DaskLauncher

        return DaskLauncher(on)
    raise make(
        "usage", f'invalid on={on!r}: pass a Dask Client, "ray", "slurm", or a list of ssh hosts'
    )


class _Controller:
    """The `mcomp scratch` process. It removes the cluster when we disconnect or exit."""

    def __init__(self, flags: list[str]) -> None:
        self._socket, far = socket.socketpair()
        self._socket.settimeout(None)
        self._sending = threading.Lock()
        with far:
            self._pid = _command.spawn(
                [_command.path(), "--json", "scratch", f"--owner={os.getpid()}", *flags], far
            )

    def start(self, launcher: Launcher) -> str:
        """Wait until the cluster is ready, and return the path to its mcomp.cfg."""
        said = ""
        for line in self._lines():
            # The socket also carries stderr. We collect those lines to explain a failed start.
            message = json.loads(line) if line.startswith('{"') else {}
            if "config" in message:
                return message["config"]
            if "error" in message:
                raise make(
                    "usage" if message["kind"] == "usage" else "unavailable", message["error"]
                )
            if "launch_spec" in message:
                launcher.launch(message["launch_spec"], self._report)
            if message:
                said = ""
            else:
                said += f" {line.strip()}"
        raise make(
            "unavailable", f"the servers did not start:{said or ' `mcomp scratch` was killed'}"
        )

    def _lines(self) -> Iterator[str]:
        """Yield the controller's output lines. We treat a connection reset as the end of output."""
        with (
            self._socket.makefile(encoding="utf-8", errors="replace") as lines,
            contextlib.suppress(ConnectionResetError),
        ):
            yield from lines

    def _report(self, machine: int, output: str) -> None:
        line = json.dumps({"machine": machine, "output": output}) + "\n"
        # The controller might already have abandoned the start and closed the connection.
        with self._sending, contextlib.suppress(OSError):
            self._socket.sendall(line.encode(), socket.MSG_NOSIGNAL)

    def close(self) -> None:
        """Tell the controller to remove the cluster, and wait until it has exited."""
        with self._socket, contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        _command.wait(self._pid)
