"""Runs the functions of tests and benchmarks on the machines of `mcomp-bench lab`, and measures
their cost.

    def probe():                         # runs on machine 1
        with lab.measured() as cost:
            mcomp.raw.read(0, 8)
        return cost.round_trips

    def case():                          # runs in the lab, outside of its machines
        lab.start_cluster("1MiB")
        return lab.on(1, probe).result()

    if __name__ == "__main__":
        print(lab.run(case))

Each call is a new process, which imports the file of the function. Arguments and results are
pickled. Nothing needs a cleanup, because all processes and files end with the lab. `mcomp-bench`
must be on the PATH. The benchmarks in bench/lab find this module through PYTHONPATH, which the
scripts that start them set.
"""

import argparse
import contextlib
import dataclasses
import importlib
import json
import os
import pickle
import signal
import socket
import statistics
import subprocess
import sys
import time
from pathlib import Path

FOLDER = Path("/run/lab")
"""Shared by all machines, and in memory."""

TIMEOUT_S = 300
MCOMP = (
    [os.environ["MCOMP_PROGRAM"]]
    if "MCOMP_PROGRAM" in os.environ
    else [sys.executable, "-m", "mcomp"]
)


class Call:
    """A function that runs in a process of its own, behind the words of `prefix`."""

    def __init__(self, prefix, function, arguments):
        self._name = function.__name__
        line = [*prefix, sys.executable, __file__, function.__code__.co_filename, self._name]
        # Threads of BLAS would compete with the other machines for the cores.
        environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
        self._process = subprocess.Popen(
            line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
        )
        self._process.stdin.write(pickle.dumps(arguments))
        self._process.stdin.flush()

    def has_ended(self):
        return self._process.poll() is not None

    def result(self):
        """Waits for the result. Raises `ChildProcessError` after a failure, whose details are on
        stderr.
        """
        try:
            output, _ = self._process.communicate(timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            raise ChildProcessError(f"{self._name} has not ended within {TIMEOUT_S} s") from None
        if self._process.returncode != 0:
            raise ChildProcessError(
                f"{self._name} has ended with status {self._process.returncode}"
            )
        return pickle.loads(output)


def _serve_call(path, name):
    """The other side of `Call`. The result has stdout for itself, so all other output goes to
    stderr.
    """
    # Ctrl-C reaches all processes of a lab, and each would otherwise print a traceback.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    with os.fdopen(os.dup(1), "wb") as results:
        os.dup2(2, 1)
        sys.path.insert(0, os.path.dirname(path))
        function = getattr(importlib.import_module(Path(path).stem), name)
        results.write(pickle.dumps(function(*pickle.load(sys.stdin.buffer))))


def start(function, *arguments, machines=3, round_trip_us=200, wrapper=()):
    """Starts a function in a new lab. The lab is killed if the calling thread ends first.

    `wrapper` is a command in the lab that runs the function's process, as `env` or `nice` would.
    """
    prefix = [
        "setpriv",
        "--pdeathsig=KILL",
        "mcomp-bench",
        "lab",
        f"--machines={machines}",
        f"--round-trip-us={round_trip_us}",
        "--",
        *wrapper,
    ]
    return Call(prefix, function, arguments)


def run(function, *arguments, **options):
    """Calls a function in a new lab, and returns its result. The options are those of `start`."""
    return start(function, *arguments, **options).result()


def command_on(machine, *words):
    """The command line that runs a program on a machine, for `subprocess`."""
    return ["mcomp-bench", "on", str(machine), "--", *words]


def on(machine, function, *arguments):
    """Starts a function on a machine."""
    return Call(command_on(machine), function, arguments)


def link(machine, change=None):
    """Returns the counts of a machine's link. `change` is "cut" or "mend"."""
    line = ["mcomp-bench", "link", str(machine), *([change] if change else [])]
    return json.loads(subprocess.check_output(line))


def traffic(machines):
    """Bytes on the whole network of a lab with that many machines. Each byte crosses two links."""
    return sum(link(machine)["bytes"] for machine in range(machines)) / 2


def announce(event):
    """Tells all machines that an event has happened."""
    (FOLDER / event).touch()


def has_happened(event):
    return (FOLDER / event).exists()


def wait_for(event):
    """Waits for `announce`. The time limit of the call ends the wait."""
    while not has_happened(event):
        time.sleep(0.01)


def start_cluster(
    k, *, servers=1, replicas=1, encrypt=True, snapshot_level=1, sections="", by_name=False
):
    """Starts a server with `k` of memory on each of the first machines. Later calls use that
    cluster, which has a secret. With `by_name`, its configuration has host names.
    """
    lines = ["[cluster]", 'name = "lab"', f'k = "{k}"', f"n = {servers}"]
    lines += [f"replicas = {replicas}"]
    for machine in range(servers):
        address = f"m{machine}" if by_name else socket.gethostbyname(f"m{machine}")
        lines += ["[[server]]", f'address = "{address}:7401"', f'snapshot = "{address}:7501"']
    lines += ["[snapshot]", 'every = "off"', f"level = {snapshot_level}"]
    lines += ["[security]", 'secret_file = "mcomp.secret"', f"encrypt = {str(encrypt).lower()}"]
    lines += [sections]
    config = FOLDER / "mcomp.cfg"
    config.write_text("\n".join(lines))
    os.environ["MCOMP_CONFIG"] = str(config)
    command(0, "secret", "create", "--quiet")
    started = [
        subprocess.Popen(command_on(machine, *MCOMP, "up"), stdout=subprocess.PIPE)
        for machine in range(servers)
    ]
    for machine, up in enumerate(started):
        if not up.stdout.readline():
            raise ChildProcessError(f"`mcomp up` has failed on machine {machine}")


def command(machine, *words):
    """Runs the command `mcomp` on a machine, and returns its output."""
    return subprocess.check_output(command_on(machine, *MCOMP, *words), text=True)


@dataclasses.dataclass
class Cost:
    seconds: float = 0
    bytes: float = 0
    round_trips: float = 0

    def __str__(self):
        return (
            f"{self.seconds * 1e3:,.2f} ms, {self.bytes / 1024:,.0f} KiB, "
            f"{round(self.round_trips, 1):g} round trips"
        )


@contextlib.contextmanager
def measured():
    """Measures a `with` block on a machine. The counts include all other programs there."""
    machine = socket.gethostname().removeprefix("m")
    cost, before = Cost(), link(machine)
    start = time.perf_counter()
    yield cost
    cost.seconds = time.perf_counter() - start
    after = link(machine)
    cost.bytes = after["bytes"] - before["bytes"]
    cost.round_trips = after["round_trips"] - before["round_trips"]


def typical(action, count, first=0):
    """Calls `action(first)` to warm up, and then `count` times with the following numbers. Returns
    the median time, and the mean traffic.
    """
    action(first)
    times = []
    with measured() as total:
        for number in range(first + 1, first + count + 1):
            start = time.perf_counter()
            action(number)
            times.append(time.perf_counter() - start)
    return Cost(statistics.median(times), total.bytes / count, total.round_trips / count)


def alternating(actions, count, turns=10):
    """Like `typical` for each action. They take turns, because a shared machine's speed drifts."""
    calls = -(-count // turns)
    costs = [[] for _ in actions]
    for first in range(0, count, calls):
        for action, own in zip(actions, costs, strict=True):
            own.append(typical(action, min(calls, count - first), first))
    return [median(own) for own in costs]


def median(costs):
    return sorted(costs, key=lambda cost: cost.seconds)[len(costs) // 2]


def peak_bytes():
    """Returns the peak of the resident memory since the last call; see proc_pid_clear_refs(5)."""
    peak_kib = Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]
    Path("/proc/self/clear_refs").write_text("5")
    return int(peak_kib) * 1024


@dataclasses.dataclass
class Row:
    """A line of the table: a value, and the measurements behind it.

    Counts such as bytes and round trips can have a target. Times have none, because they depend on
    the machine.
    """

    title: str
    value: float
    details: str = ""
    at_least: float | None = None
    at_most: float | None = None
    chart: str = ""
    """The name by which chart.py selects this row, if it compares mcomp's time with another."""

    HEAD = f"{'case':66} {'value':>8}  {'target':7} {'':6}  details"

    def __str__(self):
        target, verdict = "", ""
        if self.at_least is not None:
            target, verdict = (
                f">= {self.at_least:g}",
                "met" if self.value >= self.at_least else "MISSED",
            )
        if self.at_most is not None:
            target, verdict = (
                f"<= {self.at_most:g}",
                "met" if self.value <= self.at_most else "MISSED",
            )
        digits = 4 if 0 < self.value < 0.01 else 2
        return f"{self.title:66} {self.value:8.{digits}f}  {target:7} {verdict:6}  {self.details}"


def compared(title, ours, other, theirs):
    """The row for the costs of mcomp and of another system."""
    details = f"mcomp: {ours}; {other}: {theirs}"
    return Row(
        f"{title}: time / {other}",
        ours.seconds / theirs.seconds,
        details,
        chart=f"{title} / {other}",
    )


def main(description, cases, machines, with_own_labs=()):
    """Runs the cases that the command line selects, each in its own lab, and prints their rows.
    Returns the exit code. The further cases `with_own_labs` start their labs themselves.
    """
    cases = {case.__name__: case for case in [*cases, *with_own_labs]}
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--only", action="append", choices=cases, help="run only this case; may be repeated"
    )
    parser.add_argument(
        "--round-trip-us", type=int, default=200, help="time that the network adds (default: 200)"
    )
    parser.add_argument(
        "--quick", action="store_true", help="check that the cases run; their values mean little"
    )
    parser.add_argument(
        "--chart", metavar="FILE", help="draw the README's chart of arrays; needs matplotlib"
    )
    options = parser.parse_args()
    has_failed, table = False, []
    print(Row.HEAD, flush=True)
    for name in options.only or cases:
        try:
            if cases[name] in with_own_labs:
                rows = cases[name](options.quick, options.round_trip_us)
            else:
                rows = run(
                    cases[name],
                    options.quick,
                    machines=machines,
                    round_trip_us=options.round_trip_us,
                )
            print(*rows, sep="\n", flush=True)
            table += rows
        except ChildProcessError as error:
            print(f"failed: {error}", flush=True)
            has_failed = True
    if options.chart and not has_failed:
        import chart  # from bench/lab, the folder of the running benchmark

        chart.draw(
            chart.array_ratios({row.chart: row.value for row in table}),
            f"{options.round_trip_us} µs per round trip",
            options.chart,
        )
    return int(has_failed)


if __name__ == "__main__":
    _serve_call(*sys.argv[1:])
