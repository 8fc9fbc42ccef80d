"""On a machine with other users and inherited limits, mcomp works or says what is in its way."""

import os
import socket
import subprocess
import sys

from support import TIMEOUT, command, run

MCOMP = [sys.executable, "-m", "mcomp"]


def error_of(*line):
    ended = subprocess.run(line, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ended.returncode != 0
    return ended.stderr


def test_a_cluster_starts_with_a_descriptor_above_the_limit():
    job = """
import mcomp, os, resource
os.dup2(os.open(os.devnull, os.O_RDONLY), 512)
resource.setrlimit(resource.RLIMIT_NOFILE, (512, 512))
mcomp.scratch().close()
"""
    run(sys.executable, "-c", job, timeout=TIMEOUT)


def test_a_missing_temporary_folder_is_named(tmp_path):
    gone = tmp_path / "gone"
    assert f"$TMPDIR ({gone})" in error_of("env", f"TMPDIR={gone}", *MCOMP, "scratch", "--", "true")


def test_a_snapshot_in_a_private_folder_is_not_reported_missing(tmp_path):
    private = tmp_path / "private"
    private.mkdir(mode=0)
    unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.getuid() == 0 else []
    error = error_of(*unprivileged, *MCOMP, "snapshot", "verify", private / "theirs.mcs")
    private.rmdir()
    assert "Permission denied" in error


def test_the_error_for_a_taken_port_says_where_to_change_it(tmp_path):
    config = tmp_path / "mcomp.cfg"
    command("--config", config, "config", "init")
    line = [*MCOMP, "--config", config]
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        config.write_text(config.read_text().replace("127.0.0.1:7401", address))
        assert "change the port in mcomp.cfg" in error_of(*line, "server", "--id=0")
        assert "--listen" in error_of(*line, "gateway", "--listen", address)
