"""One scratch cluster for all ranks of an MPI or torch.distributed job.

The ranks use their job's own communication only to start the cluster. From then on, each of them
is connected to the proxy (see `_proxy`), so a rank can close the cluster without waiting for the
others, and after MPI or the process group has shut down.
"""

from __future__ import annotations

import atexit
import base64
import contextlib
import hmac
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from mcomp._client import open_core
from mcomp._core import Recipient, seal
from mcomp._display import log
from mcomp._errors import Error, make
from mcomp._jobs import _addresses, _proxy
from mcomp._jobs._collectives import Group
from mcomp._jobs._controller import Controller, parse, spawn_controller
from mcomp._jobs._ending import Script
from mcomp._jobs._launchers import TIMEOUT, LaunchSpec
from mcomp._jobs._proxy_link import ProxyLink

_FAILED_EXIT_TIMEOUT = 2
"""Seconds for which a rank that exits with an error waits for the others to close the cluster."""

_LAUNCHER_CHECK_INTERVAL = 0.5
"""Seconds between two checks that torchrun is still running."""

_TAMPERING_ADVICE = (
    "start the job again, and let nobody else write to the ranks' channel, such as PyTorch's store"
)

_connected: list[RankController] = []
"""This process's open connections to proxies."""


def start(
    group: Group,
    describe: Callable[[], tuple[str, list[str]]],
    ports: str | None,
    stack: contextlib.ExitStack,
) -> tuple[Controller, dict[str, Any]]:
    """Start a cluster together with the other ranks, and make `stack` close it.

    `describe` checks this rank's arguments, and returns them as text and as the controller's flags.
    We return this rank's connection, and the `config` and `resumed` that the controller reported.
    """
    for earlier in list(_connected):
        earlier.forget_if_ended()
    parent = os.getppid()
    launch = _Launch(group, describe, ports, stack)
    plan = group.step(launch.introduce, launch.start_controller)
    started = group.step(lambda: launch.start_node_daemon(plan), launch.await_cluster)
    group.step(lambda: launch.join(started), lambda results: results)
    if "TORCHELASTIC_RUN_ID" in os.environ:
        watch = launch.controller.watch_torchrun
        threading.Thread(target=watch, args=[parent], name="mcomp-torchrun", daemon=True).start()
    return launch.controller, started


class _Launch:
    """The steps of a start, in their order. Those that take all ranks' results run on rank 0."""

    controller: RankController

    def __init__(
        self,
        group: Group,
        describe: Callable[[], tuple[str, list[str]]],
        ports: str | None,
        stack: contextlib.ExitStack,
    ) -> None:
        self._group = group
        self._describe = describe
        self._ports = ports
        self._stack = stack
        self._recipient = Recipient()

    def introduce(self) -> dict[str, Any]:
        arguments, self._flags = self._describe()
        host = socket.gethostname()
        # Containers can have the same host name, but each needs a node daemon for its /dev/shm.
        boot_file = Path("/proc/sys/kernel/random/boot_id")  # gVisor has none.
        boot = boot_file.read_text() if boot_file.exists() else ""
        return {
            "arguments": arguments,
            "host": host,
            "address": self._group.own_address(),
            "machine": f"{host} {boot} {os.stat('/dev/shm').st_dev}",
            "cpus": list(os.sched_getaffinity(0)),
            "public_key": base64.b64encode(self._recipient.public_key).decode(),
        }

    def start_controller(self, ranks: list[dict[str, Any]]) -> list[dict[str, Any] | None]:
        """Return a plan for the first rank on each machine, which starts the node daemon there.

        The other ranks get None. A plan's launch spec contains the secret, and strangers might be
        able to read the job's messages, so we encrypt it for that rank's temporary key.
        """
        by_machine: dict[str, dict[str, Any]] = {}
        for number, rank in enumerate(ranks):
            if rank["arguments"] != ranks[0]["arguments"]:
                raise make(
                    "usage",
                    f"rank 0 calls {ranks[0]['arguments']}, but rank {number} calls "
                    f"{rank['arguments']}: pass the same arguments on all ranks",
                )
            first = {"rank": number, "host": rank["host"], "address": rank["address"], "cpus": []}
            machine = by_machine.setdefault(rank["machine"], first)
            machine["cpus"] = sorted({*machine["cpus"], *rank["cpus"]})
        machines = list(by_machine.values())
        self._starters = [machine["rank"] for machine in machines]

        flags = [*self._flags, *(f"--machine={machine['host']}" for machine in machines)]
        if len(machines) > 1:
            # A host's own name often resolves to a loopback address.
            flags.append("--remote-workers")
            # So does $MASTER_ADDR on its own machine, which then follows the route to another one.
            peers = [machine["address"] for machine in machines if machine["address"]]
            for machine in machines:
                machine["peers"] = peers[:1]
        else:
            machines[0]["address"] = "127.0.0.1"
        with _running_on(machines[0]["cpus"]):
            proxy = [sys.executable, "-P", "-S", _proxy.__file__]
            self._adopt(RankController(*spawn_controller(flags, proxy)))
        launch_spec = self.controller.receive("launch_spec")["launch_spec"]
        plans = {}
        for machine in machines:
            number = machine["rank"]
            sealed = _seal_launch_spec(launch_spec, ranks[number]["public_key"], number)
            plans[number] = {**machine, "launch_spec": sealed}
        return [plans.get(rank) for rank in range(len(ranks))]

    def start_node_daemon(self, plan: dict[str, Any] | None) -> str | None:
        """Return the node daemon's output, if this rank is the first on its machine."""
        if plan is None:
            return None
        host = plan["address"] or _addresses.towards(plan["peers"]) or plan["host"]
        try:
            with _running_on(plan["cpus"]):
                return self._open_launch_spec(plan["launch_spec"]).start_node_daemon(host)
        except (OSError, ValueError) as error:
            # The controller must still connect to the other node daemons, to stop them.
            return f"{type(error).__name__}: {error}"

    def _open_launch_spec(self, sealed: str) -> LaunchSpec:
        try:
            return LaunchSpec(self._recipient.open(base64.b64decode(sealed)).decode())
        except ValueError as error:
            problem = f"rank {self._group.rank} cannot decrypt its launch spec ({error})"
            raise ValueError(f"{problem}: {_TAMPERING_ADVICE}") from None

    def await_cluster(self, outputs: list[str | None]) -> list[dict[str, Any]]:
        """Return what the ranks need in order to join the running cluster."""
        for machine, rank in enumerate(self._starters):
            self.controller.send({"machine": machine, "output": outputs[rank]})
        started = self.controller.await_cluster()
        # Server 0 runs on this machine, at an address that all ranks can reach.
        host = open_core(started["config"]).host(0)
        token = _proxy_token(started["config"])
        self.controller.send(
            {"listen": host, "ports": self._ports, "token": token, "ranks": self._group.size}
        )
        running = {
            "config": started["config"],
            "resumed": started["resumed"],
            "host": host,
            "port": self.controller.receive("port")["port"],
        }
        return [running] * self._group.size

    def join(self, started: dict[str, Any]) -> None:
        # If this rank cannot read the cluster's files, the others must learn that in this step.
        open_core(started["config"])
        if self._group.rank != 0:
            token = _proxy_token(started["config"])
            address = (started["host"], started["port"])
            try:
                connection = socket.create_connection(address, TIMEOUT)
            except OSError as error:
                raise make(
                    "unavailable",
                    f"cannot connect to rank 0's machine at {started['host']} ({error}): allow TCP "
                    "between the machines, name the open ports with ports=, or choose another "
                    "network with interface=",
                ) from error
            link = ProxyLink(connection, address, token, self._group.rank)
            self._adopt(_LinkedController(link))
            self.controller.receive("joined")
        self.controller.is_running = True

    def _adopt(self, controller: RankController) -> None:
        self.controller = controller
        self._stack.callback(self.controller.close)


def _seal_launch_spec(launch_spec: str, public_key: str, rank: int) -> str:
    try:
        return base64.b64encode(seal(base64.b64decode(public_key), launch_spec.encode())).decode()
    except ValueError as error:
        problem = f"cannot encrypt the launch spec for the key of rank {rank} ({error})"
        raise make("unavailable", f"{problem}: {_TAMPERING_ADVICE}") from None


def _proxy_token(config: str) -> str:
    """Derive the proxy's token from this machine's copy of the secret, so we needn't send it."""
    secret = Path(config).with_name("mcomp.secret").read_bytes()
    return hmac.digest(secret, b"mcomp proxy token", "sha256").hex()


@contextlib.contextmanager
def _running_on(cpus: list[int]) -> Iterator[None]:
    """Let the processes that this thread starts in a `with` block use these CPUs.

    mpiexec and srun bind a rank to one core, on which it spins while it waits for a message. The
    servers work for all of the machine's ranks, so they get the CPUs of all of them.
    """
    own = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        os.sched_setaffinity(0, own)


class RankController(Controller):
    """A rank's connection to the controller, through the proxy. Only rank 0 has the proxy's PID."""

    def __init__(self, connection: socket.socket, pid: int | None) -> None:
        super().__init__(connection, pid)
        self._script = Script()
        self._has_left = False
        self._is_dying = False
        _connected.append(self)

    def watch_torchrun(self, pid: int) -> None:
        """Release this rank's hold if its parent process dies before it has closed the cluster.

        Unlike mpiexec and srun, a torchrun that gets SIGKILL leaves its ranks running. They would
        keep the memory, and the lock on the snapshot folder that the next job needs.
        """
        while not self._has_left:
            if os.getppid() != pid:
                self.send({"closed": True})
                log(f"torchrun (process {pid}) has died, so this rank closes the scratch cluster")
                return
            time.sleep(_LAUNCHER_CHECK_INTERVAL)

    def begin_to_end(self) -> None:
        self._is_dying = True
        super().begin_to_end()

    def _farewell(self) -> list[dict[str, Any]]:
        return [{"signal": signal.SIGTERM}]

    def has_exited(self) -> bool:
        return self._socket.fileno() < 0 or self._await_hangup(0)

    def _await_hangup(self, seconds: float) -> bool:
        hangup = select.poll()
        hangup.register(self._socket, select.POLLRDHUP)
        return bool(hangup.poll(seconds * 1000))

    def close(self) -> None:
        """Leave the cluster to the other ranks. The last one waits for its end, like an owner.

        Waiting for the others here could deadlock, because they might be waiting for this rank in a
        collective operation.
        """
        if self._is_dying or self._leave() == 0:
            self._wait()

    def _leave(self) -> int:
        """Release this rank's hold, and return the number of ranks that still have one."""
        self._has_left = True
        self.send({"closed": True})
        for line in self._lines():
            message = parse(line)
            if "remaining" in message:
                return message["remaining"]
            if "note" in message:
                log(message["note"])
            elif "error" in message or "ended" in message:
                # The cluster has ended without waiting for us. `_wait` reads this line again.
                self._received = f"{line}\n".encode() + self._received
                break
        return 0

    def _request_end(self) -> None:
        """Do nothing, because the proxy decides when the cluster ends."""

    def _wait(self) -> None:
        try:
            super().close()
        finally:
            if self in _connected:
                _connected.remove(self)

    def forget_if_ended(self) -> None:
        """Free the connection to a cluster that we have left, and that the others have ended."""
        if self._has_left and self.has_exited():
            self._wait_and_log()

    def wait_at_exit(self) -> None:
        """Keep this process alive until the cluster has ended, as `MPI_Finalize` would.

        Slurm kills a node's servers when the node's last rank has exited. But a rank that has
        failed must exit, because only then does the launcher stop the other ranks. So it has the
        cluster saved first.
        """
        if not self._has_left:
            return
        has_succeeded = self.is_running and not self._script.has_failed()
        if not has_succeeded and not self._await_hangup(_FAILED_EXIT_TIMEOUT):
            self.give_notice()
            if self._leave() > 0:
                return
        self._wait_and_log()

    def _wait_and_log(self) -> None:
        try:
            self._wait()
        except Error as error:
            log(str(error))

    def forget_after_fork(self) -> None:
        self._socket.close()


class _LinkedController(RankController):
    """The connection of a rank other than rank 0, which has to cross the network.

    Closing waits for an outage, unless the rank is failing, as it is after SIGTERM or Ctrl-C.
    """

    def __init__(self, link: ProxyLink) -> None:
        self._link = link
        self._has_failed = False
        super().__init__(link.output, None)

    def send(self, message: dict[str, Any]) -> None:
        with self._sending:
            self._link.send(message)

    def _input_descriptor(self) -> int:
        return self._link.fileno()

    def lend_descriptor(self) -> int:
        return self._link.fileno()

    def take_back(self, descriptor: int) -> None:
        """Do nothing, because the link owns the descriptor."""

    def report_end(self, end: str) -> None:
        self._has_failed = end == "failed"
        super().report_end(end)

    def close(self) -> None:
        if self._is_dying or self._has_failed:
            self._link.hurry()
        super().close()

    def wait_at_exit(self) -> None:
        if self._script.has_failed():
            self._link.hurry()
        super().wait_at_exit()

    def forget_after_fork(self) -> None:
        super().forget_after_fork()
        self._link.forget_after_fork()


@atexit.register
def _wait_at_exit() -> None:
    """Run after each cluster's own exit handler, which is registered later, has closed it."""
    for controller in list(_connected):
        controller.wait_at_exit()


def _forget_after_fork() -> None:
    """Keep a forked child from holding the cluster for a rank that has died."""
    while _connected:
        _connected.pop().forget_after_fork()


os.register_at_fork(after_in_child=_forget_after_fork)
