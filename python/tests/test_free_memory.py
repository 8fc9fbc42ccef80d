"""In a cluster without a size, reports and errors speak of memory, and not of addresses."""

import base64
import contextlib
import http.client
import json
import re
import socket
import subprocess
import sys

import mcomp
import numpy as np
import psutil
import pytest
import xarray as xr
import zarr
from mcomp.shared_memory import SharedMemory
from support import TIMEOUT, command, wait_until

MIB = 1 << 20
RAM = psutil.virtual_memory().total
MCOMP = [sys.executable, "-m", "mcomp"]
NO_MEMORY = (
    rf"no memory for [\d.]+ [MG]iB: {re.escape(socket.gethostname())} has room for .* free of .*"
    r"more machines, or remove arrays\. A named cluster or an earlier job's node daemon may hold "
    r"memory: `mcomp scratch --list` on that machine shows them$"
)


@contextlib.contextmanager
def gateway(cluster):
    """Yields a function that sends an HTTP request, and returns the JSON of the response."""
    line = [*MCOMP, "--json", "--config", cluster.config, "gateway", "--listen", "127.0.0.1:0"]

    def request(*arguments):
        with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as connection:
            connection.request(*arguments)
            return json.load(connection.getresponse())

    with subprocess.Popen(line, stdout=subprocess.PIPE) as process:
        try:
            address = json.loads(process.stdout.readline())["address"]
            yield request
        finally:
            process.kill()


def test_reports_show_memory():
    with mcomp.scratch(2) as cluster, gateway(cluster) as request:
        table = mcomp.create("table", 16 * MIB, "u1", server=1)
        assert "16 MiB used" in repr(cluster)
        assert re.search(r"1 +16 MiB", repr(mcomp.status()))
        assert "16 MiB taken" in command("status")
        # Both servers share this machine, whose memory must count only once.
        assert 16 * MIB < json.loads(command("--json", "stat"))["size"] < RAM
        assert 16 * MIB < request("GET", "/v1/live/0")["memory_bytes"] < RAM

        def shows_the_write():
            table[-1] = 1
            server = request("GET", "/v1/live/0")["servers"][1]
            return server["span_bytes"] == 16 * MIB and base64.b64decode(server["heat"])[-1] > 0

        wait_until(shows_the_write, 0.1)

        # The maps include the memory that the servers could still take, so they look nearly empty.
        live = request("GET", "/v1/live/0")
        shown = sum(server["map_bytes"] for server in live["servers"])
        assert shown == pytest.approx(live["memory_bytes"], rel=0.2)
        assert sum("·" * 40 in line for line in command("top").splitlines()) == 2

        bench = command("--json", "bench", "--count=1", "--warm-up=0s", "--size=8", "--depth=1")
        assert json.loads(bench)["len"] == 64 * MIB
        assert "16 MiB used" in repr(cluster)


def test_too_much_is_the_same_error_with_or_without_addresses_for_it():
    steps = xr.Dataset({"rain": ("day", np.zeros(1, "u1"))})
    calls = [
        lambda size: mcomp.create("huge", size, "u1"),
        lambda size: mcomp.create("huge", size, "u1", split=True),
        lambda size: mcomp.create("huge", size, "u1", server=1),
        lambda size: mcomp.create("huge", 0, "u1", maxshape=size),
        lambda size: mcomp.put("huge", np.broadcast_to(np.uint8(1), size)),
        lambda size: mcomp.xarray.put("huge", steps, maxshape={"day": size}),
        lambda size: SharedMemory(create=True, size=size),
        mcomp.raw.alloc,
    ]
    with mcomp.scratch(2) as cluster:
        for size in 3 * RAM, cluster.size * 3 // 4, 2 * cluster.size:
            for call in calls:
                with pytest.raises(MemoryError, match=NO_MEMORY):
                    call(size)
            ended = subprocess.run([*MCOMP, "alloc", str(size)], capture_output=True, text=True)
            assert ended.returncode == 73
            assert re.search(NO_MEMORY, ended.stderr)
        assert ": 0 B used" in repr(cluster)


@pytest.mark.root("only root can replace /proc/meminfo")
def test_small_requests_get_that_error_on_a_full_machine(tmp_path):
    meminfo = tmp_path / "meminfo"

    def set_free(mib):
        meminfo.write_text(f"MemTotal: {1 << 20} kB\nMemAvailable: {mib << 10} kB\n")

    set_free(900)
    line = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /proc/meminfo && exec "$@"']
    line += [meminfo, *MCOMP, "scratch", "--", "sh", "-c", 'echo "$MCOMP_CONFIG"; cat']
    with (
        subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job,
        mcomp.connect(job.stdout.readline().strip()) as cluster,
        gateway(cluster) as request,
    ):
        counts = cluster.create("counts", 2 * MIB, "u1")
        store = mcomp.zarr.Store("store", cluster=cluster)
        calls = [
            lambda: counts.add_at([0], 1, once="key"),
            lambda: cluster.put("object", {"a": 1}),
            lambda: zarr.create_array(store, shape=(1,), dtype="u1"),
            lambda: cluster.raw.write(64 * MIB, b"plain"),
        ]
        set_free(1)
        for call in calls:
            with pytest.raises(MemoryError, match=NO_MEMORY):
                call()
        problem = request("PUT", f"/v1/memory/{64 * MIB}", b"plain")
        assert (problem["kind"], problem["outcome"]) == ("full", "fail")
        assert re.search(NO_MEMORY, problem["detail"])

        set_free(900)
        for call in calls:
            call()
        assert counts[0] == 1

        log = cluster.create("log", 0, "u1", maxshape=4 * MIB)
        set_free(1)
        log.append(np.ones(4 * MIB, "u1"))
