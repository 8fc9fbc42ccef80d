"""`Named`, the client of a scratch cluster that has a name and outlives this program.

The command `mcomp scratch` starts, joins and stops such clusters (launch/src/scratch/named.rs).
Running it would double the time that a short script needs to join, so we skip it, and the imports
for it, if the cluster is running and obviously has the options that we were given.
"""

from __future__ import annotations

import contextlib
import json
import os
from typing import Any

from mcomp import _core, _mapping_registry
from mcomp._cluster import Cluster
from mcomp._default_client import default_client
from mcomp._errors import Error
from mcomp._jobs import _ranks

_defaults: list[Named] = []
"""The clients from `mcomp.scratch` that are still open, oldest first."""


def scratch(name: str, given: dict[str, Any]) -> Named:
    """Implement `mcomp.scratch` with a name. `given` has the other arguments that aren't None."""
    if _ranks.is_here(given.get("on")):
        given = {key: value for key, value in given.items() if key != "on"}
    else:
        _ranks.refuse_named()
    entry = _find(name, given) or _run(_flags_of_start(name, given), "config")
    # A cell or a task that runs again must not leave another client behind each time.
    previous = _defaults[-1] if _defaults else None
    if previous is not None and previous._can_be_reused(entry["config"]):
        previous._is_reused = True
        return previous
    cluster = Named(entry)
    cluster._end.enter_context(default_client.replaced_by(cluster._core))
    _defaults.append(cluster)
    return cluster


def connect(name: str, timeout: float | None) -> Named:
    """Implement `mcomp.connect` with a name."""
    entry = _find(name, {}) or _run([f"--name={name}", "--join"], "config")
    return Named(entry, timeout)


def _find(name: str, given: dict[str, Any]) -> dict[str, Any] | None:
    """Describe the running cluster, unless the command might have something to say about it."""
    if not isinstance(name, str):
        raise TypeError(f"name has type {type(name).__name__}: pass a string")
    found = _core.find_named(name)
    if found is None:
        return None
    entry: dict[str, Any] = json.loads(found)
    for key, value in given.items():
        if entry["settings"].get(key) != _spelling(key, value):
            return None
    return None if entry["warning"] else entry


def _spelling(key: str, value: object) -> str:
    """Guess how the cluster spells an option. A wrong guess only means that the command decides."""
    if isinstance(value, str) and key in ("servers", "replicas", "keep", "compress", "encrypt"):
        # Such as keep="3", which a start would refuse.
        return repr(value)
    if key in ("snapshots", "resume") and isinstance(value, str | os.PathLike):
        return os.path.join(os.getcwd(), os.path.expanduser(os.fsdecode(value)))
    return json.dumps(value) if isinstance(value, bool) else str(value)


def _flags_of_start(name: str, given: dict[str, Any]) -> list[str]:
    from mcomp._jobs._scratch import Settings

    if "on" in given or "workers" in given:
        # The command refuses other machines, and explains the alternative.
        return [f"--name={name}", "--remote-workers"]
    settings = Settings(**given)
    settings.check()
    flags = [f"--name={name}"]
    for flag in settings.flags():
        key = flag.removeprefix("--").partition("=")[0]
        # A default that the program hasn't asked for must not contradict the running cluster.
        if key in given or key == "sections":
            flags.append(flag)
    return flags


def _run(flags: list[str], key: str) -> dict[str, Any]:
    from mcomp._jobs._controller import run_command

    return run_command(flags, key)


class Named(Cluster):
    """A client of a scratch cluster that stays until it is stopped. See `mcomp.scratch`."""

    resumed: str | None
    """The snapshot file that this cluster has started from, or None if it started empty."""

    def __init__(self, entry: dict[str, Any], timeout: float | None = None) -> None:
        super().__init__(entry["config"], timeout=timeout)
        self.resumed = entry["resumed"]
        self._name: str = entry["name"]
        self._end = contextlib.ExitStack()
        self._is_in_with_block = False
        self._is_reused = False
        self._is_stopped = False

    @property
    def name(self) -> str:
        """The name that the cluster was given."""
        return self._name

    def _can_be_reused(self, config: str) -> bool:
        is_default = default_client.opened is self._core
        return is_default and self.config == config and not self._is_in_with_block

    def _describe(self) -> str:
        return "stopped" if self._is_stopped else super()._describe()

    def _without_snapshot(self) -> str:
        if self.resumed is None:
            return super()._without_snapshot()
        return f"resumed from {os.path.basename(self.resumed)}"

    def __enter__(self) -> Named:
        self._is_in_with_block = True
        return self

    def __exit__(self, *_: object) -> None:
        self._is_in_with_block = False
        # A block that has merely borrowed this client must leave it to its earlier user.
        if not self._is_reused:
            self.close()

    def close(self) -> None:
        """Disconnect as `Cluster.close` does, and restore the previous default cluster.

        The cluster and its arrays stay, and nothing is saved.
        """
        with contextlib.suppress(ValueError):
            _defaults.remove(self)
        with self._end:
            if not self._is_stopped:
                super().close()

    def stop(self) -> None:
        """End the cluster for all programs, and wait until its memory is free.

        If the cluster has a snapshot folder, it saves there first. If it can't, as on a full disk,
        this logs the reason and waits until it can. Ctrl-C ends the wait, but not the attempts. A
        later cluster with the same name is never affected. If the cluster had ended before this
        call, we only log a warning, because we can't know how it ended.

        Raises
        ------
        mcomp.errors.ClusterLostError
            If lost memory has prevented the snapshot.
        ConnectionError
            If the cluster ends during this call in any other way, and might not have saved.
        """
        if self._is_stopped:
            return
        clients = [self]
        clients += [other for other in _defaults if other.config == self.config]
        for client in clients:
            # Our sessions end with the cluster anyway.
            with contextlib.suppress(Error):
                client.close()
        _mapping_registry.keep_after_end(self._core)
        _run([f"--stop={self._name}", f"--only={self._core.name}"], "stopped")
        self._core.settle_mappings()
        for client in clients:
            client._is_stopped = True
            # Arrays that outlive the cluster must not wait for it to return.
            client._core.stop_waiting()
