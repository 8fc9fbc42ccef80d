"""Running a scratch cluster on the nodes of a Ray cluster, and sharing it with Ray's workers.

See `_discovery` for how the workers find it.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from typing import Any

from mcomp._errors import make
from mcomp._jobs._discovery import LOOKUP_INTERVAL, Entry, directory_prefix, import_ray
from mcomp._jobs._launchers import TIMEOUT, Launcher, LaunchSpec

_SUBREAPER = "RAY_kill_child_processes_on_worker_exit_with_raylet_subreaper"


class RayLauncher(Launcher):
    """Starts each machine's node daemon from a Ray task pinned to that node."""

    remedy_from_outside = (
        "If this machine reaches only the head node, as with ray://, run the whole job as a task, "
        'which calls mcomp.scratch(on="ray") inside the Ray cluster'
    )

    def __init__(self) -> None:
        self._nodes = []
        for node in import_ray().nodes():
            if node["Alive"]:
                self._nodes.append((node["NodeManagerAddress"], node["NodeID"]))
        self._nodes.sort()
        self.node_ids = frozenset(node for _, node in self._nodes)
        super().__init__(*(f"--machine={host}" for host, _ in self._nodes))

    def start_node_daemon(self, machine: int, launch_spec: LaunchSpec) -> str:
        ray = import_ray()
        host, node = self._nodes[machine]
        # The task reserves no CPU, so it runs even if the node is full.
        task = ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=_on_node(node, soft=False))
        return ray.get(task(_start_node_daemon).remote(launch_spec, host), timeout=TIMEOUT)

    def has_lost_machine(self) -> bool:
        alive = {node["NodeID"] for node in import_ray().nodes() if node["Alive"]}
        return not self.node_ids <= alive


def _start_node_daemon(launch_spec: LaunchSpec, host: str) -> str:
    if os.environ.get(_SUBREAPER, "").lower() in ("1", "true"):
        return f"Ray would kill the servers as orphans: start Ray without {_SUBREAPER}"
    return launch_spec.start_node_daemon(host)


class _Directory:
    """The Ray actor that tells workers how to use a scratch cluster. It ends with its owner."""

    def __init__(self, entry: Entry) -> None:
        self._entry = entry

    def entry(self) -> Entry:
        return self._entry


@contextlib.contextmanager
def shared(launcher: Launcher, config: str, join_spec: LaunchSpec) -> Iterator[None]:
    """Make a cluster the default in the job's present and future workers, in a `with` block."""
    ray = import_ray()
    pid = os.getpid()
    nodes = launcher.node_ids if isinstance(launcher, RayLauncher) else frozenset()
    # The actor runs next to us if it can, because any other node might leave.
    actor = ray.remote(
        num_cpus=0,
        max_restarts=-1,
        max_task_retries=-1,
        scheduling_strategy=_on_node(ray.get_runtime_context().get_node_id(), soft=True),
    )(_Directory)
    name = f"{directory_prefix()}{time.time_ns()}"
    directory = actor.options(name=name).remote(Entry(config, join_spec, nodes))
    # Running workers might rely on an earlier search until then. Starting the actor takes most of
    # that time anyway.
    visible = time.monotonic() + LOOKUP_INTERVAL
    try:
        try:
            ray.get(directory.entry.remote(), timeout=TIMEOUT)
        except ray.exceptions.RayError as error:
            raise make("unavailable", f"Ray did not start mcomp's actor: {error}") from error
        time.sleep(max(visible - time.monotonic(), 0))
        yield
    finally:
        # Ray might have shut down already, and a forked child must not call it.
        if os.getpid() == pid and ray.is_initialized():
            with contextlib.suppress(Exception):
                ray.kill(directory)


def _on_node(node: str, soft: bool) -> Any:
    return import_ray().util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=soft)
