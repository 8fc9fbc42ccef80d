"""How a Ray worker finds the scratch cluster of its job.

Ray starts workers and nodes at any time, and a running job cannot change their environment
variables. So the cluster's owner creates a named actor, the *directory*, which workers look for.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import threading
import time
from typing import Any, NamedTuple

from mcomp import _core
from mcomp._client import open_core
from mcomp._errors import Error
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
    """Tracks the scratch clusters of this worker's job.

    The newest one is the default. We join the older ones too, because a pickled array can refer to
    any of them.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._expires = 0.0
        self._joined: dict[str, _Joined] = {}
        self._core: _core.Cluster | None = None

    def core(self) -> _core.Cluster | None:
        """Return a client for the newest cluster, or None if the job has none."""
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
        names = sorted(name for name in ray.util.list_named_actors() if name.startswith(prefix))
        for name, joined in list(self._joined.items()):
            if name not in names or joined.has_left():
                del self._joined[name]
                joined.leave()
            if name not in names:
                joined.core.stop_waiting()
        for name in names:
            if name in self._joined:
                continue
            try:
                self._join(name)
            except Error:
                # An older cluster's failure must not affect the tasks that use the default one.
                if name == names[-1]:
                    self._core = None
                    raise
        self._core = self._joined[max(self._joined)].core if self._joined else None
        self._expires = started + LOOKUP_INTERVAL

    def _join(self, directory: str) -> None:
        ray = import_ray()
        try:
            # In Ray 2.46, a method only has a weak reference to its actor, so we must hold one.
            actor = ray.get_actor(directory)
            entry: Entry = ray.get(actor.entry.remote(), timeout=TIMEOUT)
        except (ValueError, ray.exceptions.ActorDiedError):
            # The owner has just closed the cluster.
            return
        with contextlib.ExitStack() as on_error:
            membership = None
            if ray.get_runtime_context().get_node_id() not in entry.nodes:
                membership = entry.join_spec.join()
                on_error.callback(membership.close)
            self._joined[directory] = _Joined(open_core(entry.config), membership)
            on_error.pop_all()


class _Joined(NamedTuple):
    """A scratch cluster that this worker can use."""

    core: _core.Cluster

    membership: Membership | None
    """The worker's own node daemon, unless the controller has started one on this node."""

    def has_left(self) -> bool:
        return self.membership is not None and self.membership.has_exited()

    def leave(self) -> None:
        if self.membership is not None:
            self.membership.close()
