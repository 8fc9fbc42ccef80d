"""Programs that started before every server of their cluster moved to another machine."""

import os
import pickle
import socket
import subprocess
import sys

import lab
import mcomp
from support import TIMEOUT, wait_until
from test_lab import _find_the_lab, pytestmark  # noqa: F401

SERVERS = 3
"""Server `i` moves from machine `i` to machine `SERVERS + i`."""

CLIENT_MACHINE = SERVERS
"""The programs run where server 0 arrives, so they map memory both in place and through a pager."""

# How each program finds the cluster.
FOLLOWERS = "seed", "old file"
SLEEPERS = "updated file", "pickle"

RUN_EXAMPLES = "seed", "updated file"

TOTAL = len(FOLLOWERS) * SERVERS
"""The final value of each count. Every follower adds 1 after every move."""


def move(server, text):
    """Move a server, given the text of the current mcomp.cfg. Return the updated text."""
    machine = SERVERS + server
    old, new = (socket.gethostbyname(f"m{each}") for each in (server, machine))
    moved = text.replace(f'"{old}:', f'"{new}:')
    folder = lab.FOLDER / f"m{machine}"
    folder.mkdir()
    (folder / "mcomp.secret").symlink_to(lab.FOLDER / "mcomp.secret")
    (folder / "before.cfg").write_text(text)
    (folder / "mcomp.cfg").write_text(moved)
    for role in ("server", "snapshotter"):
        words = ["--config", folder / "mcomp.cfg", role, "--id", str(server)]
        subprocess.Popen(lab.command_on(machine, *lab.MCOMP, *words))
    words = ["--config", folder / "before.cfg", "member", "replace", str(server), f"{new}:7401"]
    lab.command(machine, *words)
    return moved


def wait_for_exit_of_server():
    def is_refused():
        with socket.socket() as probe:
            return probe.connect_ex((socket.gethostname(), 7401)) != 0

    wait_until(is_refused, interval=0.1)


def use_everything(kind):
    """Run the example of every public function and method on the default cluster."""
    lab.announce(f"{kind} checked")
    if kind not in RUN_EXAMPLES:
        return
    # This imports Dask and xarray, which is too slow for the lab's many other processes.
    import test_docstrings

    lab.wait_for(f"examples of {kind}")
    for name in test_docstrings.WITH_EXAMPLES:
        for allocation in mcomp.ls():
            mcomp.remove(allocation, recursive=True, missing_ok=True)
        test_docstrings.test_example(name)


def first_element_in_new_process(array):
    code = "import pickle, sys; print(pickle.load(sys.stdin.buffer)[0])"
    line = [sys.executable, "-c", code]
    return int(subprocess.check_output(line, input=pickle.dumps(array), timeout=TIMEOUT))


def follow_moves(kind):
    """Use the cluster between the moves. This program's mcomp.cfg or seed is never updated."""
    if kind == "seed":
        os.environ["MCOMP_SEEDS"] = "m0:7401"
        os.environ["MCOMP_SECURITY_SECRET_FILE"] = str(lab.FOLDER / "mcomp.secret")
    counts = mcomp.attach("counts")
    lab.announce(f"{kind} started")
    for server in range(SERVERS):
        lab.wait_for(f"moved {server}")
        counts.add_at(slice(None), 1)
        lab.announce(f"{kind} followed {server}")
    lab.wait_for(f"turn of {kind}")
    (lab.FOLDER / "counts.pickle").write_bytes(pickle.dumps(counts))
    assert first_element_in_new_process(counts) == TOTAL
    with counts.map() as mapped:
        assert (mapped == TOTAL).all()
    if kind == "seed":
        # Some examples create a second client, which needs current addresses like any new program.
        del os.environ["MCOMP_SEEDS"], os.environ["MCOMP_SECURITY_SECRET_FILE"]
        os.environ["MCOMP_CONFIG"] = str(lab.FOLDER / "updated.cfg")
    use_everything(kind)


def sleep_through_moves(kind):
    """Send nothing during the moves, and then learn the new addresses from one source alone."""
    if kind == "updated file":
        os.environ["MCOMP_CONFIG"] = str(lab.FOLDER / "updated.cfg")
    counts = mcomp.attach("counts")
    assert counts[0] == 0
    lab.announce(f"{kind} started")
    lab.wait_for(f"turn of {kind}")
    if kind == "pickle":
        assert pickle.loads((lab.FOLDER / "counts.pickle").read_bytes())[0] == TOTAL
    assert (counts[...] == TOTAL).all()
    use_everything(kind)


def create_counts():
    mcomp.create("counts", SERVERS * 1024, "i8", split=True)


def move_all_servers():
    sections = '[client]\ntimeout = "30s"\n[limits]\nretry_window = "1s"'
    lab.start_cluster("4MiB", servers=SERVERS, sections=sections)
    text = (lab.FOLDER / "mcomp.cfg").read_text()
    (lab.FOLDER / "updated.cfg").write_text(text)
    lab.on(CLIENT_MACHINE, create_counts).result()
    programs = {}
    for kind in FOLLOWERS:
        programs[kind] = lab.on(CLIENT_MACHINE, follow_moves, kind)
    for kind in SLEEPERS:
        programs[kind] = lab.on(CLIENT_MACHINE, sleep_through_moves, kind)
    for kind in programs:
        lab.wait_for(f"{kind} started")

    for server in range(SERVERS):
        text = move(server, text)
        lab.announce(f"moved {server}")
        for kind in FOLLOWERS:
            lab.wait_for(f"{kind} followed {server}")
    for machine in range(SERVERS):
        lab.on(machine, wait_for_exit_of_server).result()
        lab.link(machine, "cut")
    (lab.FOLDER / "updated.cfg").write_text(text)

    for kind in programs:
        lab.announce(f"turn of {kind}")
        lab.wait_for(f"{kind} checked")
    # The examples use fixed names, so the programs run them one after the other.
    for kind, program in programs.items():
        lab.announce(f"examples of {kind}")
        program.result()


def test_old_programs_can_do_everything_after_all_servers_have_moved():
    lab.run(move_all_servers, machines=2 * SERVERS)
