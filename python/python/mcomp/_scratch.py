"""`Scratch`: a temporary cluster on this machine."""

from __future__ import annotations

import atexit
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from mcomp import _command
from mcomp._cluster import Cluster, _default_cluster
from mcomp._errors import make


class Scratch(Cluster):
    """A client that owns its cluster. See `mcomp.scratch`."""

    def __init__(self, servers: int, size: str | int, replicas: int) -> None:
        text = _configuration(servers, size, replicas)
        config = Path(tempfile.mkdtemp(prefix="mcomp-"), "mcomp.cfg")
        # `mcomp up` creates the secret. With its whole path, a copy of the configuration works too.
        secret = json.dumps(str(config.absolute().with_name("mcomp.secret")), ensure_ascii=False)
        config.write_text(f"{text}\n[security]\nsecret_file = {secret}\n", encoding="utf-8")
        self._owner = os.getpid()
        self._guard = _start(config)
        self._replaced = _default_cluster()._opened, os.environ.get("MCOMP_CONFIG")
        super().__init__(config)
        _default_cluster()._opened, os.environ["MCOMP_CONFIG"] = self._opened, self.config
        atexit.register(self.close)

    def close(self) -> None:
        """Stops the servers, and removes their memory. In a forked process, only its own locks end."""
        super().close()
        if os.getpid() != self._owner:
            return
        atexit.unregister(self.close)
        if _default_cluster()._opened is self._opened:
            _default_cluster()._opened, variable = self._replaced
            os.environ.pop("MCOMP_CONFIG", None)
            if variable is not None:
                os.environ["MCOMP_CONFIG"] = variable
        self._guard.terminate()
        self._guard.wait()


def _start(config: Path) -> subprocess.Popen[bytes]:
    """Starts the guard, and waits until the servers are ready."""
    script = Path(__file__).with_name("_scratch_guard.py")
    with tempfile.TemporaryFile() as messages:
        guard = subprocess.Popen(
            [sys.executable, "-I", script, _command.path(), config, str(os.getpid())],
            env={name: value for name, value in os.environ.items() if not name.startswith("MCOMP_")},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=messages,
            start_new_session=True,
        )
        assert guard.stdout is not None
        try:
            # `mcomp up` prints one line when all servers are ready, and ends without one if they cannot start.
            with guard.stdout:
                if guard.stdout.readline():
                    return guard
            messages.seek(0)
            said = messages.read().decode(errors="replace")
            raise make("unavailable", f"the servers did not start: {' '.join(said.split())}")
        except BaseException:
            guard.terminate()
            guard.wait()
            raise


def _configuration(servers: int, size: str | int, replicas: int) -> str:
    # With a loopback address of its own, the ports of the cluster stay free until its servers start.
    host = "127." + ".".join(str(1 + byte % 254) for byte in os.urandom(3))
    sockets = [socket.create_server((host, 0)) for _ in range(2 * servers)]
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    name = f"scratch-{os.urandom(6).hex()}"
    lines = ["[cluster]", f'name = "{name}"', f'k = "{size}"', f"n = {servers}", f"replicas = {replicas}"]
    for server, snapshot in zip(ports[::2], ports[1::2], strict=True):
        lines += ["[[server]]", f'address = "{host}:{server}"', f'snapshot = "{host}:{snapshot}"']
    return "\n".join([*lines, "[snapshot]", 'every = "off"', ""])
