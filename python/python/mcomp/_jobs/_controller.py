"""The *controller*, the `mcomp scratch` process that creates and removes a scratch cluster for us.

launch/src/scratch/owner.rs describes the JSON lines that we exchange with it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import queue
import secrets
import select
import signal
import socket
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from mcomp import _command, _display
from mcomp._core import ControllerConnection, SigtermFallback
from mcomp._display import log
from mcomp._errors import Error, make
from mcomp._jobs._launchers import Launcher, has_hung_up

_ERROR_KINDS = ("usage", "bad_data", "cluster_lost", "full")
"""The error kinds that we pass on unchanged when `mcomp scratch` fails to start a cluster.

We report every other kind as "unavailable".
"""

_saving: list[Controller] = []
"""The controllers that must save their cluster before SIGTERM ends this process."""

_fallback: SigtermFallback | None = None
"""The native thread that ends those clusters and this process if `_save_and_die` can't."""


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
        # The controller refuses the variables that ask for snapshots which it wouldn't take.
        return near, _command.spawn([*command, *flags], far, kept=("MCOMP_SNAPSHOT_",))


def run_command(flags: list[str], key: str) -> dict[str, Any]:
    """Run `mcomp scratch` for a named cluster, and return its result, which has this key."""
    connection, pid = spawn_controller(flags)
    try:
        with connection:
            return Controller(connection, pid).receive(key)
    except BaseException:
        # This also cancels a start that is under way.
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        raise
    finally:
        _command.wait(pid)


class Controller:
    """The `mcomp scratch` process. It removes the cluster when we close it or exit."""

    def __init__(self, connection: socket.socket, pid: int | None) -> None:
        self._socket = connection
        self._socket.settimeout(None)
        self._pid = pid
        # Our SIGTERM handler sends too, and can interrupt a `send` of the same thread.
        self._sending = threading.RLock()
        self._received = b""
        self._listener: _Listener | None = None
        self._bar: _display.Bar | None = None
        # Our SIGTERM handler needs these if it interrupts a `close` that has read the last line.
        self._has_reported_end = False
        self._failure: Error | None = None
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
        if started["array_note"] is not None:
            _log_once(started["array_note"])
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
            if "note" in message:
                log(message["note"])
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
        Reports of progress are shown instead of yielded.
        """
        try:
            while True:
                while b"\n" in self._received:
                    line, _, self._received = self._received.partition(b"\n")
                    text = line.decode(errors="replace")
                    message = parse(text)
                    # Any other line ends the bar, because our caller might print or return.
                    self._show(message.get("progress"))
                    if "progress" not in message:
                        yield text
                part = self._listener.read() if self._listener else self._socket.recv(65536)
                if not part:
                    return
                self._received += part
        except OSError:
            return
        finally:
            self._show(None)

    def _show(self, progress: dict[str, Any] | None) -> None:
        # Drawing takes locks, which the code that SIGTERM has interrupted might hold.
        if signal.getsignal(signal.SIGTERM) is _keep_saving:
            return
        if self._bar is not None and (progress is None or progress["step"] != self._bar.name):
            self._bar.close()
            self._bar = None
        if progress is not None:
            self._bar = self._bar or _display.Bar(progress["step"])
            self._bar.update(progress["done"], progress["total"])

    def _report(self, machine: int, output: str) -> None:
        self.send({"machine": machine, "output": output})

    def send(self, message: dict[str, Any]) -> None:
        """Send a line to the controller, unless it has exited."""
        with self._sending, contextlib.suppress(OSError):
            self._socket.sendall(_encode(message), socket.MSG_NOSIGNAL)

    def report_end(self, end: str) -> None:
        """Tell the controller which `_ending.End` it is if this program goes away now."""
        self.send({"end": end})

    def give_notice(self) -> None:
        """Say that a machine might be about to leave, and wait until the cluster has saved."""
        if self._listener is not None:
            # The proxy of a job's ranks finds the one to acknowledge by this number.
            notice = secrets.randbits(63)
            self.send({"notice": notice})
            self._listener.await_acknowledgement(notice)

    def save_on_sigterm(self) -> None:
        """On SIGTERM, keep this process alive until the controller has saved a snapshot.

        A batch system kills the whole job, including the controller, as soon as the job's main
        process has exited. We install no handler if the program already handles or ignores SIGTERM,
        or if we aren't on the main thread, where Python doesn't allow it.

        From now on, we also receive warnings and acknowledgements in the background.
        """
        global _fallback
        output = self._socket.fileno()
        farewell = b"".join(map(_encode, self._farewell()))
        shared = ControllerConnection(output, self._input_descriptor(), farewell, self._received)
        self._listener = _Listener(shared, output)
        self._received = b""
        _saving.append(self)
        _fallback = _fallback or SigtermFallback()
        _fallback.watch(shared)
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, _save_and_die)
        if is_main and signal.getsignal(signal.SIGTERM) is _save_and_die:
            SigtermFallback.adopt_handler()

    def begin_to_end(self) -> None:
        """Tell the controller that we have received SIGTERM, and that it must end the cluster."""
        for message in self._farewell():
            self.send(message)

    def _farewell(self) -> list[dict[str, Any]]:
        return [{"signal": signal.SIGTERM}, {"closed": True}]

    def _input_descriptor(self) -> int:
        return self._socket.fileno()

    def _request_end(self) -> None:
        self.send({"closed": True})

    def lend_descriptor(self) -> int:
        """Return a descriptor for writing to the controller, which stays open until `take_back`."""
        return os.dup(self._socket.fileno())

    def take_back(self, descriptor: int) -> None:
        os.close(descriptor)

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
            raise failure

    def _await_end(self, is_saving: bool) -> Error | None:
        """End the cluster, log the controller's notes until it exits, and return any error."""
        with self._socket, contextlib.ExitStack() as stack:
            if self._listener is not None:
                stack.callback(self._listener.close)
            self._request_end()
            for line in self._lines():
                message = parse(line)
                if "note" in message:
                    log(message["note"])
                elif "warning" in message:
                    log(message["warning"])
                elif "ended" in message:
                    self._has_reported_end = True
                elif "error" in message and self.is_running:
                    kind = "cluster_lost" if message["kind"] == "cluster_lost" else "unavailable"
                    self._has_reported_end = True
                    self._failure = make(kind, message["error"])
        if self._pid is not None:
            _command.wait(self._pid)
        if is_saving and not self._has_reported_end:
            text = (
                "`mcomp scratch` was killed, so the job's last changes might not be saved: its "
                "machines try to save what they have, and the next resume waits for that"
            )
            return make("unavailable", text)
        failure = self._failure
        self._failure = None
        return failure


class _Listener:
    """A thread that takes the urgent messages out of the controller's output, and queues the rest.

    Our SIGTERM handler waits for that queue, so the thread must never need a lock that the
    interrupted main thread might hold.
    """

    def __init__(self, connection: ControllerConnection, descriptor: int) -> None:
        self._connection = connection
        self._other_lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._acknowledged: set[int] = set()
        self._has_ended = False
        self._waiters: list[queue.SimpleQueue[None]] = []
        start_thread(self._run, descriptor)

    def close(self) -> None:
        """Stop using the socket, which is about to be closed."""
        self._connection.close()

    def read(self) -> bytes:
        """Wait for the next line, or return no bytes if the controller has exited."""
        line = self._other_lines.get()
        if not line:
            self._other_lines.put(line)
        return line

    def await_acknowledgement(self, notice: int) -> None:
        wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._waiters.append(wakeups)
        while notice not in self._acknowledged and not self._has_ended:
            wakeups.get()
        self._waiters.remove(wakeups)

    def _run(self, descriptor: int) -> None:
        try:
            readable = select.poll()
            readable.register(descriptor, select.POLLIN)
            rest = b""
            while (part := self._connection.receive()) is not None:
                *lines, rest = (rest + part).split(b"\n")
                for line in lines:
                    self._handle(line)
                if not part:
                    # After SIGTERM, `_fallback` reads the socket too, which might not wake us.
                    readable.poll(1000)
        finally:
            self._has_ended = True
            self._other_lines.put(b"")
            self._wake()

    def _handle(self, line: bytes) -> None:
        message = parse(line.decode(errors="replace"))
        if "acknowledged" in message:
            self._acknowledged.add(message["acknowledged"])
            self._wake()
            return
        if "warning" in message:
            # Printing takes locks. If Python can't start a thread, `close` logs the warning.
            with contextlib.suppress(RuntimeError):
                start_thread(_warn, message["warning"])
                return
        self._other_lines.put(line + b"\n")

    def _wake(self) -> None:
        for wakeups in list(self._waiters):
            wakeups.put(None)


def start_thread(function: Callable[..., None], *arguments: object) -> None:
    """Start a thread that receives no signals, because the program might `sigwait` for them."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        threading.Thread(target=function, args=arguments, name="mcomp-scratch", daemon=True).start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _warn(text: str) -> None:
    # Without a registry, the same warning is shown again when the problem comes back.
    warnings.warn_explicit(text, RuntimeWarning, "mcomp", 0)


@functools.cache
def _log_once(note: str) -> None:
    log(note)


def _encode(message: dict[str, Any]) -> bytes:
    return json.dumps(message).encode() + b"\n"


def parse(line: str) -> dict[str, Any]:
    """Return the message in a line of the controller's output, or {} if it is plain text."""
    return json.loads(line) if line.startswith('{"') else {}


def _save_and_die(*_: object) -> None:
    SigtermFallback.begin_to_die()
    # Ignore further SIGTERMs while we save. When Slurm preempts a job, it sends one as a warning
    # and another when the grace period is over.
    signal.signal(signal.SIGTERM, _keep_saving)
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
        SigtermFallback.die()


def _keep_saving(*_: object) -> None:
    """Ignore a signal. With SIG_IGN, the workers that a pool starts meanwhile would do so too."""


def _release_sigterm() -> None:
    """Restore the default SIGTERM action once no cluster is left that we must save on SIGTERM."""
    global _fallback
    if _saving:
        return
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) is _save_and_die:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # Our handler still needs its fallback if it is running, or if this thread can't remove it.
    if signal.getsignal(signal.SIGTERM) not in (_save_and_die, _keep_saving):
        _fallback = None


def _forget_after_fork() -> None:
    """Let SIGTERM end a forked child at once, without touching its parent's clusters."""
    _saving.clear()
    if signal.getsignal(signal.SIGTERM) is _keep_saving:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _release_sigterm()


os.register_at_fork(after_in_child=_forget_after_fork)
