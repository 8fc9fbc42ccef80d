"""A soak test: arrays, mappings, snapshots, moves and kills together.

scripts/stress/soak runs this file.

Two clusters run side by side, each in its own lab: one without replicas, whose memory can be
mapped, and one with three. The programs of soak_work.py run on all machines. Meanwhile we repeat a
cycle: move a server, kill a server, a snapshot process and some short-lived programs, wait until
the cluster is healthy, and measure all processes.

A process that is restarted every minute cannot show a leak. So after a quarter of the run we spare
server 0 and its snapshot process, which is the master, and fill the bounded caches of the servers.

The soak fails on any error, hang or wrong sum, and if a figure is not level over the second half,
as soak_growth.py defines it. The memory of a process that was restarted meanwhile depends on its
age, so we print it without judging it. A run of less than 20 minutes has few samples, so it can
both miss a leak and report a false one. A server's leak shows only once it has used up the heap
that the last compaction of the Raft log has freed.

At the same time, soak_container.py runs a busy and an idle job under the limits of a container.
"""

import argparse
import collections
import contextlib
import itertools
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import lab
import soak_container
import soak_work as work
from soak_growth import judge, measure_process

TIMEOUT_S = 120
"""Anything that takes longer counts as a hang."""

SAMPLES_PER_CYCLE = 5
MACHINES = range(work.WORKERS)
SERVERS = range(work.SERVERS)
ROLES = ("server", "snapshotter")
VISITOR_COLUMNS = range(work.WORKERS, work.WORKERS + 16)
CONFIG = lab.FOLDER / "mcomp.cfg"
SNAPSHOTS = lab.FOLDER / "snapshots"
LOG = lab.FOLDER / "log"

# The time limits are generous, so that a busy machine does not look like an outage.
SETTINGS = f"""
[snapshot]
every = "5s"
dir = "{SNAPSHOTS}"
full_every = 6
hold_max = "2s"
[limits]
retry_window = "20s"
[client]
timeout = "20s"
connect_timeout = "10s"
[mapping]
lease = "15s"
[security]
secret_file = "mcomp.secret"
"""


def proc_of(machine):
    """The folder in /proc of the process that holds a machine's namespaces."""
    return Path("/proc", (lab.FOLDER / f"m{machine}.pid").read_text())


def find_processes(machine):
    """Returns the pids of a machine's processes by name, such as "server 1" or "pager"."""
    namespace = (proc_of(machine) / "ns/pid_for_children").readlink()
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (folder / "ns/pid").readlink() != namespace:
                continue
            words = (folder / "cmdline").read_text().split("\0")
            for kind in (*ROLES, "pager", "worker", "visitor"):
                if kind in words and kind in ROLES:
                    found[f"{kind} {words[words.index('--id') + 1]}"] = int(folder.name)
                elif kind in words:
                    found[f"{kind} on m{machine}"] = int(folder.name)
    return found


def measure():
    """Returns the pid and the figures of each process by name, and the use of all /dev/shm."""
    sample = {}
    shm_kib = 0
    for machine in MACHINES:
        shm = os.statvfs(proc_of(machine) / "root/dev/shm")
        shm_kib += (shm.f_blocks - shm.f_bfree) * shm.f_frsize // 1024
        for name, pid in find_processes(machine).items():
            # A pager can end at any time.
            if figures := measure_process(pid):
                sample[name] = figures
    sample["/dev/shm"] = {"pid": 0, "KiB": shm_kib}
    return sample


class Soak:
    """One cluster with its programs, and the faults that we inflict on them."""

    def __init__(self, replicas, seed):
        self.replicas = replicas
        self.seed = seed
        self.random = random.Random(seed)
        self.started = time.monotonic()
        self.log = LOG.open("a", buffering=1)
        self.machine_of = list(SERVERS)
        self.daemons = {}
        self.workers = []
        # A column rests between two visitors, so that no request of the first is still under way.
        self.visitor_columns = itertools.cycle(VISITOR_COLUMNS)
        self.checked_snapshot = None
        self.saved_sums = 0
        self.counts = collections.Counter()

    def elapsed(self):
        return time.monotonic() - self.started

    def count(self, event):
        self.counts[event] += 1
        print(f"soak, after {self.elapsed():.1f} s: {event}", file=self.log)

    def wait_until(self, condition, what):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, f"waited {TIMEOUT_S} s for {what}"
            for name, daemon in self.daemons.items():
                assert daemon.poll() is None, f"{name} has ended with status {daemon.returncode}"
            assert not any(worker.has_ended() for worker in self.workers), "a worker has failed"
            time.sleep(0.5)

    def spawn(self, machine, *words):
        """Starts the command `mcomp` on a machine, which has its own folder for the metadata."""
        folder = lab.FOLDER / f"m{machine}"
        folder.mkdir(exist_ok=True)
        line = lab.command_on(machine, *lab.MCOMP, *map(str, words), f"--base-dir={folder}")
        return subprocess.Popen(line, stdout=self.log, stderr=self.log)

    def command(self, *words, machine=MACHINES[-1], allowed=(0,)):
        """Runs the command `mcomp`, and returns whether it has succeeded."""
        status = self.spawn(machine, *words).wait(TIMEOUT_S)
        assert status in allowed, f"mcomp {words} has ended with status {status}"
        return status == 0

    def address(self, server, first_port=7401):
        return f"{socket.gethostbyname(f'm{self.machine_of[server]}')}:{first_port + server}"

    def write_config(self):
        lines = ["[cluster]", 'name = "soak"', 'k = "16MiB"', f"n = {len(SERVERS)}"]
        lines += [f"replicas = {self.replicas}"]
        for server in SERVERS:
            lines += ["[[server]]", f'address = "{self.address(server)}"']
            lines += [f'snapshot = "{self.address(server, 7501)}"']
            # Otherwise `health` would object whenever two servers share a machine.
            lines += [f'zone = "zone{server}"']
        draft = CONFIG.with_suffix(".new")
        draft.write_text("\n".join(lines) + SETTINGS)
        draft.replace(CONFIG)

    def start_daemon(self, role, server):
        self.daemons[role, server] = self.spawn(self.machine_of[server], role, "--id", server)

    def start(self, seconds):
        os.environ["MCOMP_CONFIG"] = str(CONFIG)
        self.write_config()
        self.command("secret", "create")
        for role, server in itertools.product(ROLES, SERVERS):
            self.start_daemon(role, server)
        self.wait_for_health()
        lab.on(MACHINES[-1], work.create_arrays, seconds).result()
        for machine in MACHINES:
            self.workers.append(lab.on(machine, work.worker, machine, self.replicas, self.seed))
        self.wait_for_steps(MACHINES)

    def wait_for_health(self):
        self.wait_until(lambda: self.command("health", allowed=(0, 1, 69)), "a healthy cluster")

    def wait_for_steps(self, columns):
        before = {column: work.acknowledged_steps(column) for column in columns}
        self.wait_until(
            lambda: all(work.acknowledged_steps(c) > before[c] + 1 for c in columns),
            f"progress in the columns {list(columns)}",
        )

    @contextlib.contextmanager
    def hurry(self):
        """Makes all programs work without pauses, from shortly before the block to its end."""
        lab.announce("hurry")
        time.sleep(self.random.uniform(0.05, 0.3))
        yield
        (lab.FOLDER / "hurry").unlink()

    @contextlib.contextmanager
    def visit(self):
        """Runs a short-lived program during the block, and then kills it."""
        machine = self.random.choice(MACHINES)
        column = next(self.visitor_columns)
        visitor = lab.on(machine, work.visitor, column, self.replicas)
        self.wait_for_steps([column])
        yield
        with self.hurry():
            assert not visitor.has_ended(), "a visitor has failed"
            os.kill(find_processes(machine)[f"visitor on m{machine}"], signal.SIGKILL)
        self.wait_until(visitor.has_ended, "the end of a killed visitor")
        self.count("visitors killed")

    def kill(self, role, server):
        pid = find_processes(self.machine_of[server])[f"{role} {server}"]
        is_outage = role == "server" and self.replicas == 1
        edges = work.read_counter(work.OUTAGE_EDGES)
        with self.hurry():
            if is_outage:
                work.write_counter(work.OUTAGE_EDGES, edges + 1)
            os.kill(pid, signal.SIGKILL)
        self.count(f"{role}s killed")
        self.daemons[role, server].wait(TIMEOUT_S)
        time.sleep(self.random.uniform(0, 2))
        self.start_daemon(role, server)
        self.wait_for_health()
        if is_outage:
            work.write_counter(work.OUTAGE_EDGES, edges + 2)

    @contextlib.contextmanager
    def move(self, server):
        """Moves a server as docs/operate/resize.md describes. The block runs while the old
        processes redirect their clients, and afterwards we wait for them to end by themselves.
        """
        source = self.machine_of[server]
        old = [self.daemons.pop((role, server)) for role in ROLES]
        self.machine_of[server] = (source + 1) % len(SERVERS)
        self.write_config()
        for role in ROLES:
            self.start_daemon(role, server)
        replace = ("member", "replace", server, self.address(server))
        # The status 75 asks us to try again, for example because of a mapping in place.
        self.wait_until(lambda: self.command(*replace, allowed=(0, 75)), "a move")
        self.count(f"moves of server {server}")
        self.wait_for_health()
        yield
        self.wait_until(lambda: None not in [p.poll() for p in old], "the end of a moved server")
        # Without replicas, the old server must free its memory by itself.
        if self.replicas > 1:
            self.command("purge", "--yes", server, machine=source)

    def check_new_snapshot(self):
        def newest():
            return max(SNAPSHOTS.glob("*.mcs"), default=None)

        self.wait_until(lambda: newest() != self.checked_snapshot, "a scheduled snapshot")
        self.checked_snapshot = newest()
        self.command("snapshot", "verify", self.checked_snapshot)
        self.saved_sums = work.check_snapshot(self.checked_snapshot, self.saved_sums)
        self.count("snapshots checked")

    def cycle(self, moved, victims):
        with self.move(moved), self.visit():
            for role in ROLES:
                self.kill(role, self.random.choice(victims))
                self.check_new_snapshot()
        with self.visit():
            self.kill("server", self.random.choice(victims))
        self.check_new_snapshot()
        self.wait_for_steps(MACHINES)

    def run(self, seconds):
        """Returns the lines of the report, and a list of problems."""
        self.start(seconds)
        moved = itertools.cycle(SERVERS)
        while self.elapsed() < seconds / 4:
            self.cycle(next(moved), victims=SERVERS)

        victims = SERVERS[1:]
        moved = itertools.cycle(victims)
        filler = lab.on(MACHINES[-1], work.fill_caches, self.replicas)
        while self.elapsed() < seconds / 2 or not filler.has_ended():
            assert self.elapsed() < seconds + 10 * TIMEOUT_S, "filling the caches hangs"
            self.cycle(next(moved), victims)
        filler.result()

        samples = []
        second_half = self.elapsed()
        while self.elapsed() < second_half + seconds / 2 or len(samples) < 3 * SAMPLES_PER_CYCLE:
            self.cycle(next(moved), victims)
            # We always measure at this point of the cycle, so that the samples are comparable.
            for _ in range(SAMPLES_PER_CYCLE):
                time.sleep(0.5)
                samples.append(measure())

        lab.announce("stop")
        self.counts["failed calls resolved"] = sum(worker.result() for worker in self.workers)
        summary = lab.on(MACHINES[-1], work.check_end).result()

        survivors = ["server 0", "snapshotter 0", f"worker on m{MACHINES[-1]}"]
        if self.replicas == 1:
            survivors.append(f"pager on m{MACHINES[-1]}")
        table, problems = judge(samples, survivors)
        counts = ", ".join(f"{event}: {count}" for event, count in sorted(self.counts.items()))
        return [f"after {self.elapsed():.0f} s, {summary}", counts, *table], problems


def soak(replicas, seconds, seed):
    """Runs in a lab. Its files end with it, so a failure prints the end of the log."""
    try:
        return Soak(replicas, seed).run(seconds)
    except Exception:
        print(f"The log of the cluster with replicas = {replicas} ends with:")
        print(*LOG.read_text().splitlines()[-60:], sep="\n", flush=True)
        raise


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=30, help="duration (default: 30)")
    parser.add_argument(
        "--seed",
        type=int,
        default=random.randrange(1 << 32),
        help="selects the operations and faults, but not their timing (default: random)",
    )
    parser.add_argument("--only", choices=["labs", "containers"], help="run only this part")
    options = parser.parse_args()
    print(f"soaking for {options.minutes:g} minutes with --seed {options.seed}", flush=True)
    seconds = round(options.minutes * 60)
    with tempfile.TemporaryDirectory(prefix="mcomp-soak-") as folder:
        running = {}
        if options.only != "containers":
            for replicas in (1, 3):
                call = lab.start(soak, replicas, seconds, options.seed, machines=len(MACHINES))
                running[f"replicas = {replicas}"] = call
        if options.only != "labs":
            for kind in ("busy", "idle"):
                call = soak_container.start(Path(folder, kind), seconds, is_busy=kind == "busy")
                running[f"{kind} container"] = call
        return print_reports(running)


def print_reports(running):
    """Waits for each part of the soak and prints its report. Returns the exit code."""
    has_failed = False
    for title, call in running.items():
        while not call.has_ended():
            time.sleep(1)
        try:
            report, problems = call.result()
        except ChildProcessError as error:
            report, problems = [], [error]
        print(f"\n{title}", *report, sep="\n")
        for problem in problems:
            print(f"FAILED: {problem}")
            has_failed = True
        sys.stdout.flush()
    return int(has_failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
