"""How a Ray worker finds the scratch cluster of its job.

Ray starts workers and nodes at any time, and a running job cannot change their environment
variables. So the cluster's owner creates a named actor, the *directory*, which workers look for.
"""

from __future__ import annotations

import importlib
import os
import sys
import threading
import time
from typing import Any, NamedTuple

from mcomp import _core
from mcomp._client import open_core
from mcomp._errors import make
from mcomp._jobs._launchers import TIMEOUT, LaunchSpec, Membership

LOOKUP_INTERVAL = 1.0
"""Seconds for which a worker relies on its last search for a directory."""


class Entry(NamedTuple):
    """What a directory tells the workers."""

    config: str
    """The path to the cluster's mcomp.cfg."""

    join_spec: LaunchSpec

    nodes: frozenset[str]
    """The IDs of the Ray nodes that have a node daemon, so that their workers need none."""


def import_ray() -> Any:
    """Import Ray on demand.

    A Ray worker's child process inherits the worker's environment and so looks like a worker, but
    it might never use Ray.
    """
    return importlib.import_module("ray")


def directory_prefix() -> str:
    """Return how the names of this job's directories begin. They end with their creation time."""
    return f"mcomp-scratch-{import_ray().get_runtime_context().get_job_id()}-"


class JobCluster:
    """Tracks the newest scratch cluster of this worker's job."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._expires = 0.0
        self._directory: str | None = None
        self._core: _core.Cluster | None = None
        self._membership: Membership | None = None

    def core(self) -> _core.Cluster | None:
        """Return a client for that cluster, or None if the job has none."""
        # A forked child must not call Ray, so it keeps what its parent has found.
        if os.getpid() != self._pid or "ray" not in sys.modules:
            return self._core
        if time.monotonic() >= self._expires or self._has_vanished():
            with self._lock:
                self._look_up()
        return self._core

    def _has_vanished(self) -> bool:
        """Return whether the cluster's folder is gone, which usually means that it has ended."""
        core = self._core
        return core is not None and not os.path.exists(core.config)

    def _look_up(self) -> None:
        ray = import_ray()
        if not ray.is_initialized():
            return
        started = time.monotonic()
        prefix = directory_prefix()
        names = [name for name in ray.util.list_named_actors() if name.startswith(prefix)]
        newest = max(names, default=None)
        has_left = self._membership is not None and self._membership.has_ended()
        if newest != self._directory or has_left:
            self._leave()
            if newest is not None:
                self._join(newest)
        self._expires = started + LOOKUP_INTERVAL

    def _join(self, directory: str) -> None:
        ray = import_ray()
        try:
            entry: Entry = ray.get(ray.get_actor(directory).entry.remote(), timeout=TIMEOUT)
        except (ValueError, ray.exceptions.ActorDiedError):
            # The owner has just closed the cluster.
            return
        if ray.get_runtime_context().get_node_id() not in entry.nodes:
            self._membership = entry.join_spec.join()
        # Any user can reuse the folder's name once it has been deleted.
        folder = os.path.dirname(entry.config)
        if not os.path.exists(folder) or os.lstat(folder).st_uid != os.geteuid():
            raise make("unavailable", f"{folder} was deleted: check that the cluster still runs")
        self._core = open_core(entry.config)
        self._directory = directory

    def _leave(self) -> None:
        if self._membership is not None:
            self._membership.close()
        self._membership = None
        self._core = None
        self._directory = None
