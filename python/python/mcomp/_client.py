"""A lazily opened native (Rust) client, which `Cluster` shares with the modules below it."""

from __future__ import annotations

import os
from collections.abc import Iterable

from mcomp import _command, _core


class Client:
    """A native client that might not be open yet.

    If `opened` is None, the first use of `core` searches for the default configuration.
    """

    def __init__(self, opened: _core.Cluster | None = None) -> None:
        self.opened = opened

    @property
    def core(self) -> _core.Cluster:
        """The native client, opened on first use."""
        opened = self.opened
        if opened is None:
            opened = open_core()
            self.opened = opened
        return opened


def open_core(
    config: str | os.PathLike[str] | None = None,
    *,
    seeds: str | Iterable[str] | None = None,
    timeout: float | None = None,
) -> _core.Cluster:
    """Create a native client. The parameters are those of `mcomp.connect`."""
    if seeds is not None and not isinstance(seeds, str):
        seeds = ",".join(seeds)
    pager_program = os.environ.get("MCOMP_PROGRAM") or _command.path()
    return _core.Cluster(config, seeds, timeout, pager_program)
