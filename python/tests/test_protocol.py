"""The Python programs in the specifications of the protocol and of snapshot files work."""

import contextlib
import hashlib
import hmac
import os
import re
import signal
import ssl
import struct
import tomllib
from pathlib import Path

import mcomp
import numpy as np
import pages
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from support import ROOT, command, scratch, wait_until

DOCUMENT = (ROOT / "docs/internals/protocol.md").read_text()


def documented_client(secret_file=None):
    """The names that the document's two Python blocks define, joined as the document says."""
    first, secure = re.findall(r"```python\n(.*?)```", DOCUMENT, re.DOTALL)
    definitions = first.partition("\nserver = Server(")[0]
    definitions = re.sub(r"socket\.create_connection\(.*\)", r"secure(\g<0>, FILE)", definitions)
    names = {"FILE": secret_file}
    exec(definitions + secure, names)
    return names


@contextlib.contextmanager
def connect(cluster, secret_file):
    config = tomllib.loads(Path(cluster.config).read_text())
    host, _, port = config["server"][0]["address"].rpartition(":")
    client = documented_client(secret_file)
    server = client["Server"]((host, int(port)), cluster.name, 0, cluster.size, 1)
    with server.socket, server.replies:
        yield server, client["READ"], client["WRITE"]


def check_reads_and_writes(cluster, secret_file):
    with connect(cluster, secret_file) as (server, read, write):
        for length in (5, 1 << 20):
            data = os.urandom(length)
            server.call(write, struct.pack("<Q", 100) + data)
            assert cluster.raw.read(100, length) == data

            data = os.urandom(length)
            cluster.raw.write(100, data)
            assert server.call(read, struct.pack("<QQ", 100, length)) == data


def secret_of(cluster):
    return Path(cluster.config).with_name("mcomp.secret")


def export(secret, copy):
    command("secret", "export", secret, "--role", "client", "-o", copy)
    return copy


def keys(secret_file, word):
    """The hexadecimal keys in the lines that start with `word`, newest first."""
    return re.findall(rf"^{word}\s+(\w+)", secret_file.read_text(), re.MULTILINE)


def write_keys(path, client, server):
    path.write_text(f"client {client}\nserver {server}\n")
    return path


def test_the_library_sees_the_same_memory(tmp_path):
    with scratch() as cluster:
        check_reads_and_writes(cluster, export(secret_of(cluster), tmp_path / "client"))


def test_files_from_before_and_during_a_rotation_work(tmp_path):
    with scratch() as cluster:
        old = export(secret_of(cluster), tmp_path / "old")
        command("secret", "rotate", secret_of(cluster))
        both = export(secret_of(cluster), tmp_path / "both")
        # The server has only the old keys so far.
        check_reads_and_writes(cluster, both)

        # The server presents its old key to a client that lists no keys.
        new_client, _ = keys(both, "client")
        _, old_server = keys(both, "server")
        new = write_keys(tmp_path / "new", new_client, old_server)

        def has_reloaded():
            # The reload can also close the connection, which leaves no header to unpack.
            with contextlib.suppress(OSError, struct.error), connect(cluster, new):
                return True
            return False

        os.kill(cluster.status()[0]["pid"], signal.SIGHUP)
        wait_until(has_reloaded)
        for secret_file in (old, both, new):
            check_reads_and_writes(cluster, secret_file)


def test_each_side_refuses_another_secret(tmp_path):
    command("secret", "create", tmp_path / "other")
    other = export(tmp_path / "other", tmp_path / "other client")
    with scratch() as cluster:
        own = export(secret_of(cluster), tmp_path / "own client")

        # Only one key is wrong in each file, so the other side's check can't hide a missing one.
        mixed = write_keys(tmp_path / "mixed", *keys(other, "client"), *keys(own, "server"))
        with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
            check_reads_and_writes(cluster, mixed)

        mixed = write_keys(tmp_path / "mixed", *keys(own, "client"), *keys(other, "server"))
        with pytest.raises(ConnectionError, match="the server has another secret"):
            check_reads_and_writes(cluster, mixed)


def test_the_test_vector(tmp_path):
    vector = dict(re.findall(r"^(\w+\.\w+) +([0-9a-f]{16,})$", DOCUMENT, re.MULTILINE))
    key = b"\7" * 32

    for owner in ("client", "node", "admin", "server"):
        seed = hmac.digest(key, f"mcomp tls {owner}".encode(), "sha256")
        public = Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()
        assert vector[f"{owner}.seed"] == seed.hex()
        assert vector[f"{owner}.public"] == public.hex()
        assert vector[f"{owner}.name"] == hashlib.sha256(public).hexdigest()[:16]

    pkcs8, certificate = documented_client()["identity"](key)
    assert pkcs8[-32:].hex() == vector["client.seed"]
    assert hashlib.sha256(certificate).hexdigest() == vector["client.sha256"]

    secret = tmp_path / "secret"
    secret.touch(0o600)
    # Roles can't share a key, and the server's key is derived from that of the node.
    secret.write_text(f"client {'08' * 32}\nnode {key.hex()}\n")
    assert keys(export(secret, tmp_path / "client"), "server") == [vector["server.public"]]


@pytest.mark.parametrize(("compress", "k"), [(True, 1 << 20), (False, 1 << 20), (False, 65 << 20)])
def test_the_parser_of_snapshot_files(compress, k):
    specification = (ROOT / "docs/internals/snapshot-format.md").read_text()
    parser = {}
    exec(pages.blocks(specification)[-1].code, parser)

    with mcomp.scratch(2, k, compress=compress) as cluster:
        mcomp.put("numbers", np.arange(k // 4 - 60_000), split=True)
        path = mcomp.snapshot(temporary=True).path
        [node_key] = keys(Path(cluster.config).with_name("mcomp.secret"), "node")
        assert parser["read_full"](path, bytes.fromhex(node_key)) == mcomp.raw.read(0, 2 * k)
