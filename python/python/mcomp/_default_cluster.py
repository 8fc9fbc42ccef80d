"""`DefaultCluster`: the cluster of the module's functions, which scratch clusters replace for a while."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from mcomp import _core
from mcomp._cluster import Cluster


class DefaultCluster(Cluster):
    """A client that looks for mcomp.cfg when it is used first."""

    def __init__(self) -> None:
        self._opened = None
        self._replacements: list[Cluster] = []
        self._original: tuple[_core.Cluster | None, str | None, str | None] = None, None, None

    @contextlib.contextmanager
    def _replaced_by(self, cluster: Cluster) -> Iterator[None]:
        """Uses another cluster, also in child processes. Replacements may end in any order, and the newest one counts."""
        if not self._replacements:
            self._original = self._usual(), os.environ.get("MCOMP_CONFIG"), os.environ.get("MCOMP_SEEDS")
        self._replacements.append(cluster)
        self._use(cluster._core, cluster.config)
        try:
            yield
        finally:
            self._replacements.remove(cluster)
            if self._replacements:
                self._use(self._replacements[-1]._core, self._replacements[-1].config)
            else:
                self._use(*self._original)

    def _usual(self) -> _core.Cluster | None:
        """The client of mcomp.cfg, if it is open."""
        return self._opened

    def _use(self, opened: _core.Cluster | None, config: str | None, seeds: str | None = None) -> None:
        self._opened = opened
        for variable, value in (("MCOMP_CONFIG", config), ("MCOMP_SEEDS", seeds)):
            if value is None:
                os.environ.pop(variable, None)
            else:
                os.environ[variable] = value


def create() -> DefaultCluster:
    """The default cluster of this process."""
    if "RAY_RAYLET_PID" not in os.environ:
        return DefaultCluster()
    from mcomp._jobs._on_ray import WorkerDefault

    return WorkerDefault()
