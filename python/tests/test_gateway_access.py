"""Without a token, the gateway serves only its own user and root."""

import contextlib
import http.client
import json
import signal
import subprocess
import sys

import mcomp
import pytest
from mcomp import _command
from support import TIMEOUT, run, stop, wait_until

ROOT_ONLY = pytest.mark.root("only root can act as another user")
TOKEN = "0123456789abcdef"

STRANGER = """
import encodings.idna, os, socket, sys
host, port, request, end = sys.argv[1:]
os.setuid(54321)
with socket.create_connection((host, int(port))) as connection:
    connection.sendall(request.encode())
    if end == "read":
        print(connection.makefile().read())
"""


@contextlib.contextmanager
def gateway(cluster, *flags, host="127.0.0.1", prefix=()):
    """Yields a gateway's process and port."""
    line = [*prefix, _command.path(), "--json", "--config", cluster.config, "gateway", *flags]
    with subprocess.Popen([*line, f"--listen={host}:0"], stdout=subprocess.PIPE) as process:
        try:
            address = json.loads(process.stdout.readline())["address"]
            yield process, int(address.rpartition(":")[2])
        finally:
            process.kill()


def get(port, host="127.0.0.1", headers=None):
    with contextlib.closing(http.client.HTTPConnection(host, port, TIMEOUT)) as connection:
        connection.request("GET", "/openapi.json", headers=headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def write_as_stranger(port, name, host="127.0.0.1", end="read"):
    request = (
        f"PUT /v1/memory/{name.replace('/', '%2F')} HTTP/1.0\r\n"
        f"Authorization: Bearer {TOKEN}\r\nContent-Length: 1\r\n\r\n\x01"
    )
    return run(sys.executable, "-Sc", STRANGER, host, str(port), request, end, timeout=TIMEOUT)


@pytest.fixture
def token_flag(tmp_path):
    path = tmp_path / "token"
    path.touch(0o600)
    path.write_text(TOKEN)
    return f"--token-file={path}"


@ROOT_ONLY
@pytest.mark.parametrize(
    ("listen", "host"),
    [("127.0.0.2", "127.0.0.2"), ("[::1]", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")],
)
def test_another_user_needs_a_token(cluster, name, token_flag, listen, host):
    byte = mcomp.create(name, 1, "u1")
    with gateway(cluster, host=listen) as (_, port):
        assert get(port, host)[0] == 200
        refusal = write_as_stranger(port, name, host)
    assert "belongs to user 54321" in refusal
    assert "--token-file" in refusal
    assert byte[0] == 0
    with gateway(cluster, token_flag, host=listen) as (_, port):
        write_as_stranger(port, name, host)
    assert byte[0] == 1


@ROOT_ONLY
def test_a_closed_socket_does_not_pass_for_roots(cluster, name):
    """The kernel lists a closed socket with the user ID 0."""
    byte = mcomp.create(name, 1, "u1")
    with gateway(cluster, "--max-connections=1") as (process, port):
        stop(process)
        write_as_stranger(port, name, end="close")
        process.send_signal(signal.SIGCONT)
        # We get the only connection once the stranger's request is finished.
        wait_until(lambda: get(port)[0] == 200)
    assert byte[0] == 0


@ROOT_ONLY
@pytest.mark.parametrize(("own_id", "own_status"), [(0, 200), (1000, 200), (65534, 403)])
def test_a_user_namespace_lets_no_stranger_in(cluster, name, own_id, own_status):
    """In the namespace, all other users appear as 65534."""
    with gateway(cluster, prefix=["unshare", f"--map-user={own_id}"]) as (_, port):
        assert "user namespace" in write_as_stranger(port, name)
        assert get(port)[0] == own_status


@pytest.mark.parametrize("headers", [{"Host": "hub.example"}, {"X-Forwarded-For": "192.0.2.1"}])
def test_behind_a_proxy_the_refusal_names_the_option_that_works(cluster, token_flag, headers):
    with gateway(cluster) as (_, port):
        status, refusal = get(port, headers=headers)
    assert status in (403, 421)
    assert "--token-file" in refusal
    with gateway(cluster, token_flag) as (_, port):
        assert get(port, headers={**headers, "Authorization": f"Bearer {TOKEN}"})[0] == 200
