"""The *proxy*, a process that owns a scratch cluster on behalf of all ranks of a job.

A controller (`mcomp scratch --owner`) ends its cluster when its parent exits, but the cluster of a
job must outlive any single rank. So rank 0 starts this script with the controller's command line,
and the script becomes that parent. Each rank keeps a connection to it, and exchanges the same JSON
lines as with a controller (launch/src/scratch/owner.rs), plus these:

- Rank 0 is connected through our stdin. Once the cluster runs, it sends `{"listen": HOST, "ports":
  "FIRST:LAST" or null, "token": …, "ranks": N}`, and we reply `{"port": …}`.
- Each other rank connects to that TCP port, and sends the token as a line and then `{"rank": R,
  "received": N}`. We reply `{"joined": N}`, and continue with line N of our output for that rank,
  or name a later line if we no longer have that one.
- Such a rank reconnects in the same way after a reset or a timeout (see `_proxy_link`). It repeats
  its messages, so they have a `"sequence"` number by which we handle each only once.
- A rank that closes the cluster sends `{"closed": true}`, and we reply `{"remaining": N}` with the
  number of ranks that have not. It stays connected to learn when the cluster has ended.

We end the cluster when every rank has closed it, has died or has been unreachable for longer than
any outage, or soon after a rank has reported that it is dying of SIGTERM. Only the orderly end of a
connection shows that its peer is gone, so both sides reset a connection that they merely abandon.
The kernel also resets that of a process that dies with unread data, so we send a rank only what it
needs.

This script must import only the standard library, because it runs without the rank's `sys.path`.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import errno
import hmac
import json
import os
import resource
import signal
import socket
import struct
import subprocess
import sys
from typing import Any

_SIGTERM_GRACE = 10
"""Seconds for which the other ranks keep the cluster after one has begun to die of SIGTERM.

They might be saving their work. But they might also be blocked in a collective operation with the
dying rank, where Python runs no signal handler, and the exit snapshot must precede the SIGKILL.
"""

_STRANGERS_MAX = 256
"""How many connections without a token we keep, in addition to one for each rank."""

_ACCEPTS_MAX = _STRANGERS_MAX // 8
"""How many connections we accept in one iteration of the event loop.

Reading a rank's token takes a few iterations, during which a flood must not displace the rank.
"""

_BACKLOG = 4096
"""The requested length of the kernel's accept queue. The kernel caps it at `net.core.somaxconn`.

`socket.SOMAXCONN` comes from the headers that Python was built with, and is 128 on conda-forge.
"""

_SILENCE_MAX = 30
"""Seconds for which the kernel holds back a connection that has sent nothing."""

SILENCE_TIMEOUT = 5
"""Seconds of silence after which a rank's connection counts as broken, and the rank reconnects.

If we kept the connection, TCP could back off for two minutes beyond the end of an outage.
"""

_HISTORY_LINES_MAX = 256
"""How many of our latest lines we keep for each rank, in case its connection loses them."""

_ENDS = ("call_failed", "failed", "succeeded", "idle")
"""How ranks can end. The first of these that any rank reports is the end of the job."""

_LINE_BYTES_MAX = 1 << 22


def outage_timeout() -> float:
    """Return the seconds of an outage that a job outlives (`OUTAGE_TIMEOUT` in crates/wire)."""
    return float(os.getenv("MCOMP_TEST_OUTAGE", "300s").removesuffix("s"))


def detect_silence(connection: Any) -> None:
    """Make a TCP socket fail if its peer's machine is silent for `SILENCE_TIMEOUT`."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_TIMEOUT * 1000)


def reset_on_close(connection: Any) -> None:
    """Make closing a TCP socket send a reset instead of an orderly end."""
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def _reset(peer: asyncio.StreamWriter) -> None:
    reset_on_close(peer.get_extra_info("socket"))
    peer.transport.abort()


def _bind(host: str, ports: str | None) -> socket.socket:
    """Return a socket that listens on a free port of the range, or on any if there is no range."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    if ports is None:
        return socket.create_server((host, 0), family=family)
    ends = [int(end) for end in ports.split(":")]
    for port in range(ends[-1], ends[0] - 1, -1):
        address = f"[{host}]:{port}" if family == socket.AF_INET6 else f"{host}:{port}"
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
                # A node daemon holds this name while it reserves the port for a server; see
                # launch/src/scratch/ports.rs.
                claim.bind(f"\0mcomp-port-{address}")
                return socket.create_server((host, port), family=family)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise OSError(
        f"all of the ports {ports} are in use: pass a larger range as ports=, because rank 0's "
        "machine needs 1 more port than its node daemon and servers"
    )


def _encode(message: dict[str, Any]) -> bytes:
    return json.dumps(message).encode() + b"\n"


def _send(peer: asyncio.StreamWriter, message: dict[str, Any]) -> None:
    if not peer.is_closing():
        peer.write(_encode(message))


class _Rank:
    """What we know about a rank, across all of its connections."""

    def __init__(self, peer: asyncio.StreamWriter) -> None:
        self.peer = peer
        self.end = "failed"
        self.notice: int | None = None
        # The sequence number of the last message that we have handled.
        self.handled = 0
        # While we wait for the rank to reconnect, the timer that gives it up.
        self.outage: asyncio.TimerHandle | None = None
        self._history: collections.deque[bytes] = collections.deque(maxlen=_HISTORY_LINES_MAX)
        self._written = 0

    def is_connected(self) -> bool:
        return not self.peer.is_closing()

    def send(self, message: dict[str, Any]) -> None:
        self.write(_encode(message))

    def write(self, line: bytes) -> None:
        self._history.append(line)
        self._written += 1
        if self.is_connected():
            self.peer.write(line)

    def resume(self, peer: asyncio.StreamWriter, received: int) -> None:
        """Continue on this connection, after the number of lines that the rank has `received`."""
        if self.peer is not peer:
            _reset(self.peer)
            self.peer = peer
        if self.outage is not None:
            self.outage.cancel()
            self.outage = None
        oldest = self._written - len(self._history)
        first = max(received, oldest)
        _send(peer, {"joined": first})
        peer.write(b"".join(list(self._history)[first - oldest :]))


class _Proxy:
    def __init__(self, process: subprocess.Popen[bytes], controller: asyncio.StreamWriter) -> None:
        self._process = process
        self._controller = controller
        self._ranks: dict[int, _Rank] = {}
        # The ranks that have not closed the cluster, and that we haven't given up.
        self._holders: set[_Rank] = set()
        # The rank that shows the controller's notes, because it has made us end the cluster.
        self._last: _Rank | None = None
        self._notes: list[bytes] = []

    def add_rank(self, number: int, peer: asyncio.StreamWriter) -> _Rank:
        rank = _Rank(peer)
        self._ranks[number] = rank
        self._holders.add(rank)
        return rank

    async def serve_rank(self, lines: asyncio.StreamReader, rank: _Rank) -> None:
        """Handle a rank's messages until its current connection ends."""
        peer = rank.peer
        is_gone = True
        try:
            while (line := await lines.readline()).endswith(b"\n"):
                await self._handle(rank, json.loads(line))
        except OSError as error:
            # EPIPE means that we have written after an orderly end. No network can break rank 0's
            # Unix socket.
            is_gone = isinstance(error, BrokenPipeError) or rank is self._ranks[0]
        peer.close()
        if rank.peer is not peer:
            return
        if is_gone:
            self._release(rank)
        else:
            loop = asyncio.get_running_loop()
            rank.outage = loop.call_later(outage_timeout(), self._give_up, rank)

    async def _handle(self, rank: _Rank, message: dict[str, Any]) -> None:
        sequence = message.pop("sequence", None)
        if sequence is not None:
            if sequence <= rank.handled:
                return
            rank.handled = sequence
        if "listen" in message:
            await self._listen(rank, message)
        elif "closed" in message:
            rank.send({"remaining": len(self._holders - {rank})})
            self._release(rank)
        elif "signal" in message:
            self._terminate(rank)
        elif "end" in message:
            rank.end = message["end"]
        elif "notice" in message:
            rank.notice = message["notice"]
            _send(self._controller, message)
        else:
            # A node daemon's output or a caught signal needs no translation.
            _send(self._controller, message)

    async def _listen(self, first: _Rank, request: dict[str, Any]) -> None:
        """Accept the other ranks in the background, and tell the `first` one the port."""
        host = request["listen"]
        token = request["token"]
        count = request["ranks"]
        strangers: list[asyncio.StreamWriter] = []

        async def accept(lines: asyncio.StreamReader, peer: asyncio.StreamWriter) -> None:
            strangers.append(peer)
            if len(strangers) > count + _STRANGERS_MAX:
                # This might be a rank, which must try again.
                _reset(strangers.pop(0))
            greeting = b""
            with contextlib.suppress(OSError, EOFError):
                greeting = await lines.readexactly(len(token) + 1)
            if peer not in strangers:
                return
            strangers.remove(peer)
            if not hmac.compare_digest(greeting, f"{token}\n".encode()):
                peer.close()
                return
            try:
                detect_silence(peer.get_extra_info("socket"))
                identity = json.loads(await lines.readline())
            except (OSError, ValueError):
                _reset(peer)
                return
            number = identity["rank"]
            if number not in range(1, count):
                peer.close()
                return
            rank = self._ranks.get(number) or self.add_rank(number, peer)
            rank.resume(peer, identity["received"])
            await self.serve_rank(lines, rank)

        try:
            bound = _bind(host, request["ports"])
            server = await asyncio.start_server(accept, sock=bound, backlog=_ACCEPTS_MAX)
            with server.sockets[0].dup() as listener:
                # asyncio also uses `backlog` for the kernel's queue, which must hold all ranks.
                listener.listen(_BACKLOG)
                # A rank then arrives together with its token. A sandbox might lack this option.
                with contextlib.suppress(OSError):
                    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, _SILENCE_MAX)
        except OSError as error:
            text = f"cannot listen for the other ranks at {host}: {error}"
            first.send({"error": text, "kind": "unavailable"})
            return
        first.send({"port": server.sockets[0].getsockname()[1]})
        if count == 1:
            server.close()

    def _terminate(self, rank: _Rank) -> None:
        """Handle a rank's report that it will die of SIGTERM once the cluster has ended."""
        _send(self._controller, {"signal": signal.SIGTERM})
        asyncio.get_running_loop().call_later(_SIGTERM_GRACE, self._end, rank)
        self._release(rank)

    def _give_up(self, rank: _Rank) -> None:
        rank.outage = None
        self._release(rank)

    def _release(self, rank: _Rank) -> None:
        self._holders.discard(rank)
        if not self._holders:
            self._end(rank)

    def _end(self, last: _Rank) -> None:
        """Tell the controller to save the exit snapshot and remove the cluster."""
        if self._last is not None:
            return
        self._last = last
        self._flush_notes(last)
        ends = {rank.end for rank in self._ranks.values()}
        _send(self._controller, {"end": next(end for end in _ENDS if end in ends)})
        _send(self._controller, {"closed": True})

    def _flush_notes(self, rank: _Rank) -> None:
        for note in self._notes:
            rank.write(note)
        self._notes.clear()

    async def relay(self, lines: asyncio.StreamReader) -> None:
        """Pass the controller's output on to the ranks, and disconnect them when it has exited."""
        ranks = self._ranks.values()
        with contextlib.suppress(OSError):
            while line := await lines.readline():
                if line.startswith(b'{"note"'):
                    self._notes.append(line)
                elif line.startswith(b'{"progress"'):
                    # Only one rank waits for the start or the end. If it doesn't read, a backlog
                    # would keep us from exiting.
                    rank = self._last or self._ranks[0]
                    if rank.is_connected() and rank.peer.transport.get_write_buffer_size() == 0:
                        rank.write(line)
                elif line.startswith(b'{"warning"'):
                    connected = [rank for rank in ranks if rank.is_connected()]
                    if connected:
                        connected[0].write(line)
                elif line.startswith(b'{"acknowledged"'):
                    notice = json.loads(line)["acknowledged"]
                    for rank in ranks:
                        if rank.notice == notice:
                            rank.write(line)
                else:
                    # A cluster that fails reports its error before any rank has closed it.
                    self._flush_notes(self._last or self._ranks[0])
                    for rank in ranks:
                        rank.write(line)
                if self._last is not None:
                    self._flush_notes(self._last)
        self._process.wait()
        await self._await_reconnections()
        peers = [rank.peer for rank in ranks]
        for peer in peers:
            peer.close()
        for peer in peers:
            with contextlib.suppress(OSError):
                await peer.wait_closed()

    async def _await_reconnections(self) -> None:
        """Give the ranks that are reconnecting a moment to learn how the cluster has ended.

        An exit snapshot that has waited for an outage can finish before their next attempt.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_TIMEOUT):
                while any(rank.outage is not None for rank in self._ranks.values()):
                    await asyncio.sleep(0.1)


async def _main(command: list[str]) -> None:
    # A batch system signals all processes of a job, which still needs its cluster. Unlike SIG_IGN,
    # a handler is not inherited by the controller.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    near, far = socket.socketpair()
    with far:
        command = [*command, f"--owner={os.getpid()}"]
        streams = far.fileno()
        process = subprocess.Popen(command, stdin=streams, stdout=streams, stderr=streams)
    # A large job has more ranks than the usual soft limit of 1,024 descriptors.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    output, controller = await asyncio.open_connection(sock=near, limit=_LINE_BYTES_MAX)
    lines, first = await asyncio.open_connection(sock=socket.socket(fileno=0))
    proxy = _Proxy(process, controller)
    serving = asyncio.create_task(proxy.serve_rank(lines, proxy.add_rank(0, first)))
    await proxy.relay(output)
    serving.cancel()


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
