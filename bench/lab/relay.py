"""Counts how often a client has to wait for replies before it can go on sending.

The lab's network counts every change of direction on a connection. That overstates the round trips
of a long pipelined transfer, because its first replies arrive while the client is still sending.
This relay forwards requests at once, but withholds all replies until both sides have fallen silent.
A client that pipelines its requests has sent all of them by then, so it waits only once.

Between measurements the relay withholds nothing, because preparing one can take hundreds of round
trips.
"""

import os
import re
import select
import socket
import threading
from pathlib import Path

SILENCE_S = 0.1
"""How long both sides must be silent before we conclude that the client is waiting."""


class Relay:
    """A TCP relay to the lab's first server, which runs until this process exits. A client reaches
    the server through it by connecting with the configuration file `config`.
    """

    def __init__(self):
        original = Path(os.environ["MCOMP_CONFIG"])
        text = original.read_text()
        host, port = re.search('address = "(.*):(.*)"', text).groups()
        self._server = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        own_port = self._listener.getsockname()[1]
        self.config = original.with_name(f"relay-{own_port}.cfg")
        self.config.write_text(text.replace(f"{host}:{port}", f"127.0.0.1:{own_port}"))
        self._waits = 0
        self._is_counting = False
        threading.Thread(target=self._forward, daemon=True).start()

    def round_trips(self, action):
        """Returns how often `action()` waits for the server.

        Opening a connection adds to the count, and so does a client that stalls for `SILENCE_S` on
        a busy machine. Nothing can lower it, so we return the lowest count of a few attempts.
        """
        counts = []
        self._is_counting = True
        while len(counts) < 4 and 1 not in counts:
            before = self._waits
            action()
            counts.append(self._waits - before)
        self._is_counting = False
        return min(counts)

    def _forward(self):
        other_end = {}
        withheld = {}  # the replies for each of the client's sockets
        has_sent = False
        while True:
            readable, _, _ = select.select([self._listener, *other_end], [], [], SILENCE_S)
            for source in readable:
                if source is self._listener:
                    client = source.accept()[0]
                    server = socket.create_connection(self._server)
                    for end in (client, server):
                        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    other_end |= {client: server, server: client}
                    withheld[client] = bytearray()
                    continue
                data = source.recv(1 << 20)
                if not data:
                    del other_end[source]
                elif source in withheld:
                    other_end[source].sendall(data)
                    has_sent = True
                else:
                    withheld[other_end[source]] += data
            if self._is_counting and (readable or not any(withheld.values())):
                continue
            # A slow server's replies can take several releases, which are still a single wait.
            if has_sent:
                self._waits += 1
            has_sent = False
            for client, replies in withheld.items():
                if replies:
                    client.sendall(replies)
                    replies.clear()
