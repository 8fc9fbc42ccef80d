"""Running a scratch cluster on the nodes of a Ray cluster.

See `_discovery` for how the Ray workers then find it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from mcomp._errors import make
from mcomp._jobs._discovery import import_ray, write_ray_marker
from mcomp._jobs._launchers import TIMEOUT, Launcher, LaunchSpec


class RayLauncher(Launcher):
    """Starts each machine's node daemon from a Ray task pinned to that node."""

    def __init__(self) -> None:
        ray = import_ray()
        if not ray.is_initialized():
            raise make("usage", "this process is not connected to Ray: call ray.init() first")
        self._nodes = sorted(
            (node["NodeManagerAddress"], node["NodeID"]) for node in ray.nodes() if node["Alive"]
        )
        super().__init__(*(f"--machine={host}" for host, _ in self._nodes))

    def start_node_daemon(self, machine: int, launch_spec: LaunchSpec) -> str:
        host, node = self._nodes[machine]
        return import_ray().get(
            _submit(node, LaunchSpec.start_node_daemon, launch_spec, host), timeout=TIMEOUT
        )

    @contextlib.contextmanager
    def shared(self, config: str) -> Iterator[None]:
        ray = import_ray()
        tasks = []
        for host, node in self._nodes:
            tasks.append((host, _submit(node, write_ray_marker, config)))
        for host, task in tasks:
            try:
                ray.get(task, timeout=TIMEOUT)
            except ray.exceptions.RayError as error:
                raise make(
                    "unavailable", f"the cluster did not start on {host}: {error}"
                ) from error
        yield


def _submit(node: str, function: Any, *arguments: Any) -> Any:
    """Start a task on a specific node. It reserves no CPU, so it runs even if the node is full."""
    ray = import_ray()
    strategy = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=False)
    return ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=strategy)(function).remote(
        *arguments
    )
