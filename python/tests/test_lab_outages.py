"""Calls outlive dead connections and network outages, on the network of `mcomp-bench lab`."""

import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import jobs
import lab
import mcomp
import pytest
from mcomp._named_bytes import Drafts
from support import ROOT, TIMEOUT, command, stop_pid, wait_until

pytestmark = pytest.mark.root("a lab needs root")


@pytest.fixture(autouse=True)
def _find_the_lab(monkeypatch):
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    monkeypatch.setenv("PATH", str(built), prepend=os.pathsep)


def connections_of_server():
    """Returns the unread bytes of each connection of server 0, by the client's port."""
    line = lab.command_on(0, "ss", "-Htn", "state", "established", "sport = :7401")
    rows = [row.split() for row in subprocess.check_output(line, text=True).splitlines()]
    return {peer.rpartition(":")[2]: int(unread) for unread, _, _, peer in rows}


def own_connections():
    """Returns the unacknowledged bytes of each connection to server 0, by our port."""
    line = ["ss", "-Htn", "state", "established", "dport = :7401"]
    rows = [row.split() for row in subprocess.check_output(line, text=True).splitlines()]
    return {own.rpartition(":")[2]: int(unacknowledged) for _, unacknowledged, own, _ in rows}


def new_client():
    """Returns a client with one connection, and that connection's port."""
    before = own_connections()
    client = mcomp.connect(timeout=TIMEOUT)
    client.raw.read(0, 1)
    [port] = own_connections().keys() - before
    return client, port


def forget(port):
    """Makes the server's packets to this port vanish. Requests still arrive, and are executed."""
    jobs.shell(0, f"ip rule add ipproto tcp dport {port} blackhole")


def use_forgotten_connections():
    lab.start_cluster("32MiB")
    sender, sender_port = new_client()
    waiter, waiter_port = new_client()
    writer, writer_port = new_client()
    pid = json.loads(command("status", "--json"))["servers"][0]["pid"]
    lab.on(0, stop_pid, pid).result()
    with ThreadPoolExecutor() as pool:
        write = pool.submit(writer.raw.write, 4096, bytes(24 * jobs.MIB))
        # This request is acknowledged, so only keepalive can tell that its connection has died.
        additions = [pool.submit(waiter.raw.add, 0, 1)]
        wait_until(lambda: connections_of_server()[waiter_port] > 0)
        wait_until(lambda: own_connections()[waiter_port] == 0)
        forget(waiter_port)
        forget(sender_port)
        additions.append(pool.submit(sender.raw.add, 0, 1))
        wait_until(lambda: waiter_port not in own_connections(), interval=0.2)
        jobs.shell(0, f"kill -CONT {pid}")
        assert sorted(addition.result() for addition in additions) == [0, 1]
        write.result()
    assert sender.raw.add(0, 0) == 2
    assert writer_port in own_connections(), "a full receive window is no reason to reconnect"


def test_a_forgotten_connection_is_replaced_and_that_of_a_frozen_server_is_kept():
    jobs.run(use_forgotten_connections, machines=1)


def await_expiry_and_meet(config):
    os.environ["MCOMP_CONFIG"] = config
    wait_until(lambda: not json.loads(command("session", "ls", "--json"))["sessions"], 0.5)
    lab.link(1, "mend")
    mcomp.barrier("step", 2, timeout=TIMEOUT)


def cut_once(_):
    if not lab.has_happened("cut"):
        lab.link(1, "cut")
        lab.announce("cut")


def first_access_of_mapping(array):
    with array.map() as memory:
        memory[1] = 5


def cut_off_the_login_node():
    with jobs.scratch(1, 8, resume=lab.FOLDER / "saved") as cluster, ThreadPoolExecutor(9) as pool:
        config = os.environ["MCOMP_CONFIG"]
        hits = mcomp.create("hits", 2, "i8")
        hits.add_at(0, 1)
        mcomp.create("old", 1)
        stranger = mcomp.connect(config)
        # The outage begins when this array is filled, and has no name yet.
        with mock.patch.object(Drafts, "_before_publishing", cut_once):
            calls = [pool.submit(mcomp.create, "new", 1000, fill_value=1)]
            wait_until(lambda: lab.has_happened("cut"))
        calls += [
            pool.submit(hits.add_at, 0, 1),
            pool.submit(lambda: stranger.attach("hits").add_at(0, 1, once="key")),
            pool.submit(mcomp.remove, "old"),
            pool.submit(mcomp.barrier, "step", 2),
            pool.submit(mcomp.snapshot),
            pool.submit(first_access_of_mapping, hits),
            pool.submit(command, "ls"),
        ]
        with pytest.raises(mcomp.Error, match="server 0"):
            mcomp.connect(config, timeout=0.5).attach("hits")
        lab.on(0, await_expiry_and_meet, config).result()
        for call in calls:
            call.result()
        assert hits[:].tolist() == [3, 5]
        assert cluster.get("new").sum() == 1000
        with pytest.raises(FileNotFoundError):
            cluster.attach("old")


def test_the_calls_of_a_job_outlive_an_outage_that_ends_their_session(capfd):
    jobs.run(cut_off_the_login_node, machines=1)
    assert "waiting for up to 360s, because" in capfd.readouterr().err


def count_a_run():
    with jobs.scratch(3, 0, replicas=3, resume=lab.FOLDER / "saved"):
        runs = mcomp.create("runs", 3000, "i8", split=True, exist_ok=True)
        runs[:] += 1
        return runs[:].min()


def resume_while_handshakes_lose_packets():
    assert count_a_run() == 1
    rule = 'iifname "wire" tcp flags & (syn | ack) == syn | ack numgen inc mod 5 == 4 drop'
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    subprocess.check_call(["nft", f"table inet lab {{ {chain}; }}"])
    assert count_a_run() == 2
    assert count_a_run() == 3


@pytest.mark.skipif(not shutil.which("nft"), reason="nft is not installed")
def test_a_job_with_replicas_resumes_and_saves_although_every_fifth_handshake_loses_a_packet():
    jobs.run(resume_while_handshakes_lose_packets, machines=3)
