"""The *controller*, the `mcomp scratch` process that creates and removes a scratch cluster for us.

launch/src/scratch/owner.rs describes the JSON lines that we exchange with it.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import socket
import threading
from collections.abc import Iterator, Sequence
from typing import Any

from mcomp import _command
from mcomp._errors import Error, make
from mcomp._jobs._launchers import Launcher, has_hung_up

_ERROR_KINDS = ("usage", "bad_data")
"""The error kinds that we pass on unchanged when `mcomp scratch` fails to start a cluster.

We report every other kind as "unavailable".
"""

_saving: list[Controller] = []
"""The controllers that must save their cluster before SIGTERM ends this process."""


def spawn_controller(flags: list[str], proxy: Sequence[str] = ()) -> tuple[socket.socket, int]:
    """Start a controller, and return our connection to it and the ID of our child process.

    If there is a `proxy` command, that becomes our child, and owns the controller in our place.
    """
    command = [*proxy, _command.path(), "--json", "scratch"]
    if not proxy:
        command.append(f"--owner={os.getpid()}")
    # Tell `mcomp scratch` which cluster this program already uses. If that one saves snapshots, the
    # command warns that they won't include the new cluster's data, and refuses to save to the same
    # folder.
    if outer := os.getenv("MCOMP_CONFIG"):
        command.append(f"--owner-config={outer}")
    near, far = socket.socketpair()
    with far:
        return near, _command.spawn([*command, *flags], far)


class Controller:
    """The `mcomp scratch` process. It removes the cluster when we disconnect or exit."""

    def __init__(self, connection: socket.socket, pid: int | None) -> None:
        self._socket = connection
        self._socket.settimeout(None)
        self._pid = pid
        # Our SIGTERM handler sends too, and can interrupt a `send` of the same thread.
        self._sending = threading.RLock()
        self._received = b""
        self.is_running = False

    def start(self, launcher: Launcher) -> dict[str, Any]:
        """Start the node daemons, and then continue like `await_cluster`."""
        if launcher.starts_node_daemons:
            launcher.launch(self.receive("launch_spec")["launch_spec"], self._report)
        started = self.await_cluster()
        self.is_running = True
        return started

    def await_cluster(self) -> dict[str, Any]:
        """Wait until the cluster is ready, and return the message that describes it."""
        started = self.receive("config")
        for note in started["notes"]:
            log(note)
        return started

    def receive(self, key: str) -> dict[str, Any]:
        """Return the next startup message that has this key, or raise the controller's error."""
        said = ""
        for line in self._lines():
            # The controller's stderr arrives on the same socket as its JSON messages. We collect
            # the non-JSON lines in `said`, for the error message in case the startup fails.
            message = parse(line)
            if key in message:
                return message
            if "error" in message:
                kind = message["kind"] if message["kind"] in _ERROR_KINDS else "unavailable"
                raise make(kind, message["error"])
            if message:
                said = ""
            else:
                said += f" {line.strip()}"
        raise make(
            "unavailable", f"the servers did not start:{said or ' `mcomp scratch` was killed'}"
        )

    def _lines(self) -> Iterator[str]:
        """Yield the controller's output lines. We treat a connection reset as the end of output.

        We buffer the lines ourselves instead of using `socket.makefile`, which is not reentrant.
        Our SIGTERM handler might call this method while an earlier call is waiting for data.
        """
        with contextlib.suppress(OSError):
            while True:
                while b"\n" in self._received:
                    line, _, self._received = self._received.partition(b"\n")
                    yield line.decode(errors="replace")
                part = self._socket.recv(65536)
                if not part:
                    return
                self._received += part

    def _report(self, machine: int, output: str) -> None:
        self.send({"machine": machine, "output": output})

    def send(self, message: dict[str, Any]) -> None:
        """Send a line to the controller, unless it has exited."""
        line = json.dumps(message) + "\n"
        with self._sending, contextlib.suppress(OSError):
            self._socket.sendall(line.encode(), socket.MSG_NOSIGNAL)

    def report_end(self, has_succeeded: bool) -> None:
        """Tell the controller whether this program has done its work without a signal or error."""
        self.send({"succeeded": has_succeeded})

    def save_on_sigterm(self) -> None:
        """On SIGTERM, keep this process alive until the controller has saved a snapshot.

        A batch system kills the whole job, including the controller, as soon as the job's main
        process has exited. We install no handler if the program already handles or ignores SIGTERM,
        or if we aren't on the main thread, where Python doesn't allow it.
        """
        _saving.append(self)
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, _save_and_die)

    def begin_to_end(self) -> None:
        """Tell the controller that we have received SIGTERM, and that it must end the cluster."""
        # Unlike a signal, the message certainly arrives before the request to close the cluster.
        self.send({"signal": signal.SIGTERM})
        self._disconnect()
        # But we can't send the message if we are closing already, and the controller might be
        # waiting for a full disk.
        assert self._pid is not None
        with contextlib.suppress(ChildProcessError, ProcessLookupError):
            # This fails if the process has been reaped, so that its ID might have been reused.
            os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            os.kill(self._pid, signal.SIGTERM)

    def _disconnect(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def has_exited(self) -> bool:
        """Return whether the controller has exited, without waiting."""
        return has_hung_up(self._socket)

    def close(self) -> None:
        """Tell the controller to save a snapshot and end the cluster, then wait for it to exit.

        Raises an error if the cluster has failed, or if its exit snapshot could not be saved.
        """
        is_saving = self in _saving
        try:
            failure = self._await_end(is_saving)
        except BaseException:
            if is_saving:
                saver = "the cluster" if self._pid is None else f"process {self._pid}"
                log(f"{saver} goes on saving the exit snapshot in the background")
            raise
        finally:
            if self in _saving:
                _saving.remove(self)
                _release_sigterm()
        if failure is not None:
            raise make("unavailable", failure)

    def _await_end(self, is_saving: bool) -> str | None:
        """Disconnect, log the controller's notes until it exits, and return its error, if any."""
        failure: str | None = None
        if is_saving:
            failure = "no snapshot was saved at the end of the job: `mcomp scratch` was killed"
        with self._socket:
            self._disconnect()
            for line in self._lines():
                message = parse(line)
                if "note" in message:
                    log(message["note"])
                elif "ended" in message:
                    failure = None
                elif "error" in message and self.is_running:
                    failure = message["error"]
        if self._pid is not None:
            _command.wait(self._pid)
        return failure


def log(note: str) -> None:
    """Show a message of the controller to the user."""
    logging.getLogger("mcomp").warning("mcomp: %s", note)


def parse(line: str) -> dict[str, Any]:
    """Return the message in a line of the controller's output, or {} if it is plain text."""
    return json.loads(line) if line.startswith('{"') else {}


def _save_and_die(*_: object) -> None:
    # Ignore further SIGTERMs while we save. When Slurm preempts a job, it sends one as a warning
    # and another when the grace period is over.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        # A cluster that waits for its disk must not use up the time of the others.
        for controller in _saving:
            controller.begin_to_end()
        for controller in list(_saving):
            try:
                controller.close()
            except Error as error:
                # The signal might have interrupted a write to `sys.stderr`, which isn't reentrant.
                os.write(2, f"mcomp: {error}\n".encode(errors="replace"))
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
        # We only get here as PID 1 of a container, for which the kernel ignores a SIGTERM that has
        # no handler. Exit with the status that a shell would report for that signal.
        os._exit(128 + signal.SIGTERM)


def _release_sigterm() -> None:
    """Restore the default SIGTERM action once no cluster is left that we must save on SIGTERM."""
    is_main = threading.current_thread() is threading.main_thread()
    if not _saving and is_main and signal.getsignal(signal.SIGTERM) is _save_and_die:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _forget_after_fork() -> None:
    """Let SIGTERM end a forked child at once, without touching its parent's clusters."""
    _saving.clear()
    _release_sigterm()


os.register_at_fork(after_in_child=_forget_after_fork)
