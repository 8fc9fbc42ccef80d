"""The *proxy*, a process that owns a scratch cluster on behalf of all ranks of a job.

A controller (`mcomp scratch --owner`) ends its cluster when its parent exits, but the cluster of a
job must outlive any single rank. So rank 0 starts this script with the controller's command line,
and the script becomes that parent. Each rank keeps a connection to it, and exchanges the same JSON
lines as with a controller (launch/src/scratch/owner.rs), plus these:

- Rank 0 is connected through our stdin. Once the cluster runs, it sends `{"listen": HOST, "ports":
  "FIRST:LAST" or null, "token": …, "ranks": N}`, and we reply `{"port": …}`.
- Each other rank connects to that TCP port and sends the token as a line. We reply
  `{"joined": true}`, and close the port when all have joined.
- A rank that closes the cluster sends `{"closed": true}`, and we reply `{"remaining": N}` with the
  number of ranks that have not. It stays connected to learn when the cluster has ended.

We end the cluster when every rank has closed it or disconnected, or soon after a rank has reported
that it is dying of SIGTERM. This script must import only the standard library, because it runs
without the rank's `sys.path`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hmac
import json
import os
import resource
import signal
import socket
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

_SILENCE_MAX = 30
"""Seconds for which the kernel holds back a connection that has sent nothing."""

_DEAD_PEER_TIMEOUT = 300 + 120
"""Seconds after which we give up on a silent connection between a rank and the proxy.

A job outlives an outage of 300 s (`OUTAGE_TIMEOUT` in crates/wire), after which TCP can take
another 120 s to retransmit.
"""

_ENDS = ("call_failed", "failed", "succeeded", "idle")
"""How ranks can end. The first of these that any rank reports is the end of the job."""

_LINE_BYTES_MAX = 1 << 22


def detect_dead_peer(connection: Any, seconds: int = _DEAD_PEER_TIMEOUT) -> None:
    """Make a TCP socket fail if its peer's machine is silent for this long."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, seconds * 1000)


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


def _send(peer: asyncio.StreamWriter, message: dict[str, Any]) -> None:
    if not peer.is_closing():
        peer.write(json.dumps(message).encode() + b"\n")


class _Proxy:
    def __init__(self, process: subprocess.Popen[bytes], controller: asyncio.StreamWriter) -> None:
        self._process = process
        self._controller = controller
        self._ranks: list[asyncio.StreamWriter] = []
        # The ranks that are connected and have not closed the cluster.
        self._holders: set[asyncio.StreamWriter] = set()
        self._ends: dict[asyncio.StreamWriter, str] = {}
        # The rank that shows the controller's notes, because it has made us end the cluster.
        self._last: asyncio.StreamWriter | None = None
        self._notes: list[bytes] = []

    def add_rank(self, rank: asyncio.StreamWriter) -> None:
        self._ranks.append(rank)
        self._holders.add(rank)

    async def serve_rank(self, lines: asyncio.StreamReader, rank: asyncio.StreamWriter) -> None:
        """Handle a rank's messages until it disconnects."""
        with contextlib.suppress(OSError):
            while (line := await lines.readline()).endswith(b"\n"):
                message = json.loads(line)
                if "listen" in message:
                    await self._listen(rank, message)
                elif "closed" in message:
                    _send(rank, {"remaining": len(self._holders - {rank})})
                    self._release(rank)
                elif "signal" in message:
                    self._terminate(rank)
                elif "end" in message:
                    self._ends[rank] = message["end"]
                elif not self._controller.is_closing():
                    # A node daemon's output, a notice or a caught signal needs no translation.
                    self._controller.write(line)
        rank.close()
        self._release(rank)

    async def _listen(self, first: asyncio.StreamWriter, request: dict[str, Any]) -> None:
        """Accept the other ranks in the background, and tell the `first` one the port."""
        host = request["listen"]
        token = request["token"]
        count = request["ranks"]
        strangers: list[asyncio.StreamWriter] = []

        async def accept(lines: asyncio.StreamReader, peer: asyncio.StreamWriter) -> None:
            strangers.append(peer)
            if len(strangers) > count + _STRANGERS_MAX:
                strangers.pop(0).close()
            greeting = b""
            with contextlib.suppress(OSError, EOFError):
                greeting = await lines.readexactly(len(token) + 1)
            if peer not in strangers:
                return
            strangers.remove(peer)
            if not hmac.compare_digest(greeting, f"{token}\n".encode()):
                peer.close()
                return
            detect_dead_peer(peer.get_extra_info("socket"))
            self.add_rank(peer)
            if len(self._ranks) == count:
                server.close()
                while strangers:
                    strangers.pop().close()
            _send(peer, {"joined": True})
            await self.serve_rank(lines, peer)

        try:
            bound = _bind(host, request["ports"])
            server = await asyncio.start_server(accept, sock=bound, backlog=_ACCEPTS_MAX)
            with server.sockets[0].dup() as listener:
                # asyncio also uses `backlog` for the kernel's queue, which must hold all ranks.
                listener.listen(socket.SOMAXCONN)
                # A rank then arrives together with its token. A sandbox might lack this option.
                with contextlib.suppress(OSError):
                    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, _SILENCE_MAX)
        except OSError as error:
            text = f"cannot listen for the other ranks at {host}: {error}"
            _send(first, {"error": text, "kind": "unavailable"})
            return
        _send(first, {"port": server.sockets[0].getsockname()[1]})
        if count == 1:
            server.close()

    def _terminate(self, rank: asyncio.StreamWriter) -> None:
        """Handle a rank's report that it will die of SIGTERM once the cluster has ended."""
        _send(self._controller, {"signal": signal.SIGTERM})
        asyncio.get_running_loop().call_later(_SIGTERM_GRACE, self._end, rank)
        self._release(rank)

    def _release(self, rank: asyncio.StreamWriter) -> None:
        self._holders.discard(rank)
        if not self._holders:
            self._end(rank)

    def _end(self, last: asyncio.StreamWriter) -> None:
        """Tell the controller to save the exit snapshot and remove the cluster."""
        if self._last is not None:
            return
        self._last = last
        self._flush_notes(last)
        ends = {self._ends.get(rank, "failed") for rank in self._ranks}
        _send(self._controller, {"end": next(end for end in _ENDS if end in ends)})
        _send(self._controller, {"closed": True})

    def _flush_notes(self, rank: asyncio.StreamWriter) -> None:
        if not rank.is_closing():
            rank.writelines(self._notes)
        self._notes.clear()

    async def relay(self, lines: asyncio.StreamReader) -> None:
        """Pass the controller's output on to the ranks, and disconnect them when it has exited."""
        with contextlib.suppress(OSError):
            while line := await lines.readline():
                if line.startswith(b'{"note"'):
                    self._notes.append(line)
                elif line.startswith(b'{"progress"'):
                    # Only one rank waits for the start or the end. If it doesn't read, a backlog
                    # would keep us from exiting.
                    rank = self._last or self._ranks[0]
                    if not rank.is_closing() and rank.transport.get_write_buffer_size() == 0:
                        rank.write(line)
                elif line.startswith(b'{"warning"'):
                    connected = [rank for rank in self._ranks if not rank.is_closing()]
                    if connected:
                        connected[0].write(line)
                else:
                    # A cluster that fails reports its error before any rank has closed it.
                    self._flush_notes(self._last or self._ranks[0])
                    for rank in self._ranks:
                        if not rank.is_closing():
                            rank.write(line)
                if self._last is not None:
                    self._flush_notes(self._last)
        self._process.wait()
        for rank in self._ranks:
            rank.close()
        for rank in self._ranks:
            with contextlib.suppress(OSError):
                await rank.wait_closed()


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
    proxy.add_rank(first)
    serving = asyncio.create_task(proxy.serve_rank(lines, first))
    await proxy.relay(output)
    serving.cancel()


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
