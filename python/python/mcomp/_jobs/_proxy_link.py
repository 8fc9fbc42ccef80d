"""A rank's TCP connection to the proxy, which outlives resets and outages.

`_proxy` describes the protocol. A thread reads the connection and replaces it when it breaks, so
this also works while the rank computes. Senders write to the connection themselves, because the
report of a SIGTERM (python/src/signals.rs) can't wait for a thread that needs the GIL. The thread
takes no lock, because our SIGTERM handler waits for it, and might have interrupted a sender.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import time
import weakref
from typing import Any

from mcomp._jobs import _proxy
from mcomp._jobs._controller import parse, start_thread

_RETRY_INTERVAL = 0.5
"""Seconds between two attempts to reconnect."""

_JOINED = re.compile(rb'{"joined": (\d+)}\n')
_REPLY_BYTES_MAX = 100


class ProxyLink:
    """The connection of rank `number`. The proxy's lines can be read from `output`."""

    def __init__(self, connection: socket.socket, address: Any, token: str, number: int) -> None:
        # Each new connection takes over this socket's descriptor. Other threads can write to it at
        # any time, so we only close it when nobody refers to us any more.
        self._socket = connection
        weakref.finalize(self, connection.close).atexit = False
        self._attempt = connection
        self._address = address
        self._token = token
        self._number = number
        self.output, self._relay = socket.socketpair()
        # The newest message of each kind, as a line. We replace this dict instead of changing it.
        self._sent: dict[str, str] = {}
        self._sequence = 0
        self._received = 0
        self._has_seen_end = False
        self._is_hurried = False
        start_thread(self._run)

    def fileno(self) -> int:
        """Return a descriptor that always refers to the current connection."""
        return self._socket.fileno()

    def send(self, message: dict[str, Any]) -> None:
        """Send a message now or after reconnecting. Only one thread may call this at a time."""
        [kind] = message
        self._sequence += 1
        sent = {other: line for other, line in self._sent.items() if other != kind}
        sent[kind] = json.dumps({**message, "sequence": self._sequence}) + "\n"
        self._sent = sent
        self._send_all()

    def _send_all(self) -> None:
        """Send the earlier messages too, so that a new one can't overtake one that was lost."""
        with contextlib.suppress(OSError):
            self._socket.sendall("".join(self._sent.values()).encode(), socket.MSG_NOSIGNAL)

    def hurry(self) -> None:
        """From now on, give up after a few seconds of an outage, and without an error."""
        self._is_hurried = True

    def forget_after_fork(self) -> None:
        for inherited in self._socket, self._attempt, self._relay:
            inherited.close()

    def _run(self) -> None:
        with self._relay, contextlib.suppress(OSError):
            try:
                self._greet(self._socket)
            except OSError:
                _proxy.reset_on_close(self._socket)
                self._socket.settimeout(None)
                if not self._reconnect():
                    return
            while self._relay_until_break():
                if not self._reconnect():
                    return

    def _relay_until_break(self) -> bool:
        """Pass on the proxy's whole lines, and return whether more of them can follow."""
        rest = b""
        while part := self._receive():
            *lines, rest = (rest + part).split(b"\n")
            for line in lines:
                self._received += 1
                message = parse(line.decode(errors="replace"))
                if "ended" in message or "error" in message:
                    self._has_seen_end = True
                self._relay.sendall(line + b"\n", socket.MSG_NOSIGNAL)
        # If a sender has taken the error of a broken connection, `recv` reports an orderly end. But
        # only after a real one does the socket still have a peer.
        try:
            self._socket.getpeername()
        except OSError:
            return not self._has_seen_end
        return False

    def _receive(self) -> bytes:
        try:
            # We wait without taking the data. If we never get the GIL back, python/src/sigterm.rs
            # must still find the proxy's last lines in the socket.
            self._socket.recv(1, socket.MSG_PEEK)
            return self._socket.recv(65536)
        except OSError:
            return b""

    def _reconnect(self) -> bool:
        """Replace the broken connection, or else tell the rank why we can't and return False."""
        broken_at = time.monotonic()
        machine = f"rank 0's machine at {self._address[0]}"
        while True:
            try:
                self._connect()
            except ConnectionRefusedError:
                self._give_up(f"the scratch cluster ended while {machine} was unreachable")
                return False
            except OSError as error:
                seconds = time.monotonic() - broken_at
                timeout = _proxy.SILENCE_TIMEOUT if self._is_hurried else _proxy.outage_timeout()
                if seconds >= timeout:
                    self._give_up(f"cannot reconnect to {machine} after {seconds:.0f} s ({error})")
                    return False
                time.sleep(_RETRY_INTERVAL)
            else:
                return True

    def _connect(self) -> None:
        self._attempt = socket.socket(self._socket.family)
        with self._attempt as attempt:
            try:
                attempt.settimeout(_proxy.SILENCE_TIMEOUT)
                attempt.connect(self._address)
                self._greet(attempt)
            except OSError:
                # The proxy would take an orderly end for this rank's death.
                _proxy.reset_on_close(attempt)
                raise
            os.dup2(attempt.fileno(), self._socket.fileno(), inheritable=False)
        self._send_all()

    def _greet(self, connection: socket.socket) -> None:
        _proxy.detect_silence(connection)
        connection.settimeout(_proxy.SILENCE_TIMEOUT)
        identity = json.dumps({"rank": self._number, "received": self._received})
        connection.sendall(f"{self._token}\n{identity}\n".encode(), socket.MSG_NOSIGNAL)
        with connection.makefile("rb", buffering=0) as unbuffered:
            reply = unbuffered.readline(_REPLY_BYTES_MAX)
        joined = _JOINED.fullmatch(reply)
        if joined is None:
            raise ConnectionRefusedError("another program listens at the proxy's port")
        self._received = int(joined[1])
        connection.settimeout(None)
        self._relay.sendall(reply, socket.MSG_NOSIGNAL)

    def _give_up(self, reason: str) -> None:
        text = f"{reason}, so this rank cannot tell whether the job was saved: see rank 0's output"
        messages: list[dict[str, Any]] = [{"error": text, "kind": "unavailable"}]
        if self._is_hurried:
            # An error would replace the exception that is ending the rank, such as Ctrl-C's.
            messages = [{"note": text}, {"ended": True}]
        for message in messages:
            self._relay.sendall(json.dumps(message).encode() + b"\n", socket.MSG_NOSIGNAL)
