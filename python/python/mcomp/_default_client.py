"""The client behind the module-level functions, which a scratch cluster can temporarily replace."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

from mcomp import _core
from mcomp._client import Client

_NO_CONFIG = "/dev/null/this-worker-could-not-join-its-scratch-cluster"
"""A $MCOMP_CONFIG for child processes that makes them fail, and that nobody can create."""

_Replacement = tuple[_core.Cluster | None, str]
"""A default client, and the $MCOMP_CONFIG with which child processes find the same cluster."""


class DefaultClient(Client):
    """A client for the default configuration, or for the newest scratch cluster that is running."""

    def __init__(self) -> None:
        super().__init__()
        self._replacements: dict[object, _Replacement | None] = {}
        # The client, $MCOMP_CONFIG and $MCOMP_SEEDS from before the first replacement. We restore
        # them when the last replacement is removed.
        self._original: tuple[_core.Cluster | None, str | None, str | None] = (None, None, None)

    @contextlib.contextmanager
    def replaced_by(self, core: _core.Cluster) -> Iterator[None]:
        """Make `core` the default client during a `with` block, also for new child processes.

        Several of these `with` blocks can be active at once, and they can exit in any order. The
        default is always the client of the most recently entered block that is still active.
        """
        with self._replaced((core, core.config)):
            yield

    @contextlib.contextmanager
    def reserved(self) -> Iterator[Callable[[_core.Cluster | None], None]]:
        """Like `replaced_by`, for a client that doesn't exist yet.

        Yields a function that supplies the client, or None to make every use of the default fail.
        Until that function is called, the block has no effect.
        """
        with self._replaced(None) as block:

            def supply(core: _core.Cluster | None) -> None:
                if block in self._replacements:
                    config = _NO_CONFIG if core is None else core.config
                    self._replacements[block] = core, config
                    self._use_newest()

            yield supply

    @contextlib.contextmanager
    def _replaced(self, replacement: _Replacement | None) -> Iterator[object]:
        if not self._replacements:
            self._original = (self._own(), os.getenv("MCOMP_CONFIG"), os.getenv("MCOMP_SEEDS"))
        block = object()
        self._replacements[block] = replacement
        self._use_newest()
        try:
            yield block
        finally:
            del self._replacements[block]
            self._use_newest()

    def _use_newest(self) -> None:
        for replacement in reversed(self._replacements.values()):
            if replacement is not None:
                self._use(*replacement)
                return
        self._use(*self._original)

    def _own(self) -> _core.Cluster | None:
        """Return the value last assigned to `opened`, bypassing any getter in a subclass."""
        return self.opened

    def _use(
        self, opened: _core.Cluster | None, config: str | None, seeds: str | None = None
    ) -> None:
        self.opened = opened
        for variable, value in (("MCOMP_CONFIG", config), ("MCOMP_SEEDS", seeds)):
            if value is None:
                os.environ.pop(variable, None)
            else:
                os.environ[variable] = value


class RayWorkerClient(DefaultClient):
    """The default client in a Ray worker, which prefers a scratch cluster of the worker's job."""

    _assigned: _core.Cluster | None

    def __init__(self) -> None:
        from mcomp._jobs._discovery import JobCluster

        super().__init__()
        self._job_cluster = JobCluster()
        os.register_at_fork(before=self._join_before_fork)

    def _join_before_fork(self) -> None:
        """Find the job's cluster now, because a forked DataLoader worker cannot ask Ray."""
        with contextlib.suppress(Exception):
            self._job_cluster.core()

    @property
    def opened(self) -> _core.Cluster | None:
        if not self._replacements:
            core = self._job_cluster.core()
            if core is not None:
                return core
        return self._assigned

    @opened.setter
    def opened(self, opened: _core.Cluster | None) -> None:
        self._assigned = opened

    def _own(self) -> _core.Cluster | None:
        return self._assigned


default_client = RayWorkerClient() if "RAY_RAYLET_PID" in os.environ else DefaultClient()
