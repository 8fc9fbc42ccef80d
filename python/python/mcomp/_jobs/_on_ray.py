"""A scratch cluster on the nodes of Ray.

Ray starts workers at any time, and a running job cannot change their environment. So the folder of the cluster gets a file
that names the node and the job, and the default cluster of a worker looks for that file at each call.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mcomp import _core
from mcomp._cluster import _open
from mcomp._default_cluster import DefaultCluster
from mcomp._errors import make
from mcomp._jobs._launchers import TIMEOUT, Invitation, Launcher, is_private


class RayLauncher(Launcher):
    """Starts each guard from a task on its node."""

    def __init__(self) -> None:
        ray = _ray()
        if not ray.is_initialized():
            raise make("usage", "this process is not connected to Ray: call ray.init() first")
        self._nodes = sorted((node["NodeManagerAddress"], node["NodeID"]) for node in ray.nodes() if node["Alive"])
        super().__init__(*(f"--machine={host}" for host, _ in self._nodes))

    def start_guard(self, machine: int, invitation: Invitation) -> str:
        host, node = self._nodes[machine]
        return _ray().get(_submit(node, Invitation.start_guard, invitation, host), timeout=TIMEOUT)

    @contextlib.contextmanager
    def shared(self, config: str) -> Iterator[None]:
        ray = _ray()
        for host, task in [(host, _submit(node, _mark, config)) for host, node in self._nodes]:
            try:
                ray.get(task, timeout=TIMEOUT)
            except ray.exceptions.RayError as error:
                raise make("unavailable", f"the cluster did not start on {host}: {error}") from error
        yield


def _ray() -> Any:
    """Ray is imported at its first use, because a child of a worker has its environment, and may not need it."""
    return importlib.import_module("ray")


def _submit(node: str, function: Any, *arguments: Any) -> Any:
    """Starts a task on a node, even if other tasks use all its cores."""
    ray = _ray()
    strategy = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node, soft=False)
    return ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=strategy)(function).remote(*arguments)


def _mark(config: str) -> None:
    Path(config).with_name(_mark_name()).touch()


@functools.cache
def _mark_name() -> str:
    """A worker serves only one job."""
    context = _ray().get_runtime_context()
    return f"ray.{context.get_node_id()}.{context.get_job_id()}"


def _config_of_job() -> str | None:
    """The configuration of the newest scratch cluster of this worker's job."""
    if "ray" not in sys.modules or not _ray().is_initialized():
        return None
    found = []
    for name in os.listdir("/dev/shm"):
        if name.startswith("mcomp-scratch-") and is_private(config := f"/dev/shm/{name}/mcomp.cfg"):
            with contextlib.suppress(FileNotFoundError):
                found.append((os.stat(f"/dev/shm/{name}/{_mark_name()}").st_mtime_ns, config))
    return max(found)[1] if found else None


@functools.lru_cache(4)
def _client(config: str) -> _core.Cluster:
    return _open(config, None)


class WorkerDefault(DefaultCluster):
    """The default cluster in a worker of Ray. A scratch cluster of the job goes before mcomp.cfg."""

    _own: _core.Cluster | None

    @property
    def _opened(self) -> _core.Cluster | None:
        config = None if self._replacements else _config_of_job()
        return self._own if config is None else _client(config)

    @_opened.setter
    def _opened(self, opened: _core.Cluster | None) -> None:
        self._own = opened

    def _usual(self) -> _core.Cluster | None:
        return self._own
