"""The process through which a job's ranks reach their controller. ecosystem/ has real ranks."""

import json
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from support import TIMEOUT, stop_pid

WITH_SHORT_SOMAXCONN = """
import runpy, socket
socket.SOMAXCONN = 128  # as in conda-forge's Python
runpy.run_module("mcomp._jobs._proxy", run_name="__main__")
"""


def test_a_busy_proxy_queues_more_ranks_than_pythons_somaxconn():
    ranks = min(300, int(Path("/proc/sys/net/core/somaxconn").read_text()))
    controller = ["sh", "-c", "exec cat >/dev/null"]
    line = [sys.executable, "-c", WITH_SHORT_SOMAXCONN, *controller]
    with ExitStack() as cleanup:
        first, far = map(cleanup.enter_context, socket.socketpair())
        proxy = cleanup.enter_context(subprocess.Popen(line, stdin=far))
        cleanup.callback(proxy.kill)
        first.settimeout(TIMEOUT)
        request = {"listen": "127.0.0.1", "ports": None, "token": "secret", "ranks": ranks}
        first.sendall(json.dumps(request).encode() + b"\n")
        with first.makefile() as replies:
            address = "127.0.0.1", json.loads(replies.readline())["port"]

        stop_pid(proxy.pid)
        for _ in range(ranks):
            # If the queue is full, the kernel ignores the connection, and we get a timeout.
            rank = cleanup.enter_context(socket.create_connection(address, TIMEOUT))
            # A connection only enters the queue with its first bytes.
            rank.sendall(b"secret")
