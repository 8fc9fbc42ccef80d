"""`Scratch`, the client that `mcomp.scratch` returns, and the handling of that call's arguments."""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import glob
import math
import numbers
import operator
import os
import re
import sys
import warnings
from typing import Any

from mcomp import _mapping_registry
from mcomp._client import open_core
from mcomp._cluster import Cluster
from mcomp._core import Dataset
from mcomp._default_client import default_client
from mcomp._display import log
from mcomp._errors import ClusterLostError, Error, make
from mcomp._jobs import _addresses, _ending, _ranks
from mcomp._jobs._collectives import Group, group_of
from mcomp._jobs._controller import Controller, spawn_controller
from mcomp._jobs._discovery import import_ray
from mcomp._jobs._launchers import Launcher, LaunchSpec

_BLOCK_BYTES = 4096

_KEEP_MAX = 1_000_000

_FOLDER_PREFIX = "/dev/shm/mcomp-scratch-"
"""How the path to the folder of a scratch cluster begins."""

_SECTIONS = ""
"""Extra sections for the cluster's mcomp.cfg. Only tests set this."""

_PROBE_TIMEOUT = 2
"""Seconds for which a server must be silent after Ctrl-C before we say that we wait for it."""

_running: list[Scratch] = []
"""The scratch clusters that are still open, oldest first."""


@dataclasses.dataclass
class Settings:
    """The arguments of `mcomp.scratch`, which documents them."""

    servers: int | None = None
    size: str | int | None = None
    replicas: int = 1
    on: Any = None
    workers: Any = None
    launcher: str | None = None
    interface: str | None = None
    ports: str | None = None
    snapshots: str | os.PathLike[str] | None = None
    remote_snapshots: bool = False
    resume: str | os.PathLike[str] | None = None
    every: str | float | None = None
    keep: int = 3
    compress: bool = True
    encrypt: bool = True

    def check(self) -> None:
        """Raise if an argument is invalid, and round the size up."""
        if self.servers is not None and not hasattr(self.servers, "__index__"):
            raise TypeError(
                f"servers has type {type(self.servers).__name__}: "
                "pass a number, the memory as size=, the machines as on=, and a name as name="
            )
        if isinstance(self.size, str):
            self.size = _parse_size(self.size)
        if isinstance(self.size, float) and self.size.is_integer():
            self.size = int(self.size)
        if isinstance(self.size, numbers.Real) and float(self.size) < _BLOCK_BYTES:
            raise make(
                "usage",
                f"size={self.size} is too small, because a number counts bytes: leave size= out "
                'to take memory as needed, or add a unit, as in size="4GiB"',
            )
        # A computed size, such as `2 * data.nbytes`, is rarely a whole number of blocks.
        if isinstance(self.size, numbers.Integral) and self.size > 0:
            self.size = math.ceil(self.size / _BLOCK_BYTES) * _BLOCK_BYTES
        for name in ("launcher", "interface", "snapshots", "resume"):
            value = getattr(self, name)
            if not (value is None or isinstance(value, (str, bytes, os.PathLike))):
                raise TypeError(f"{name} has type {type(value).__name__}: pass a string")
        if not isinstance(self.ports, str | None):
            raise TypeError(
                f'ports has type {type(self.ports).__name__}: pass a string such as "9000:9100"'
            )
        if isinstance(self.every, bool) or not isinstance(self.every, str | numbers.Real | None):
            raise TypeError(
                f'every has type {type(self.every).__name__}: pass a string such as "10min", or a '
                "number of seconds"
            )
        if not 1 <= operator.index(self.keep) <= _KEEP_MAX:
            raise make("usage", f"invalid keep={self.keep}: pass a number from 1 to {_KEEP_MAX}")
        # A stray 0 or "" must not turn encryption off, nor a path the check of the folder.
        for name in ("encrypt", "remote_snapshots"):
            value = getattr(self, name)
            if not isinstance(value, bool):
                raise TypeError(f"{name} has type {type(value).__name__}: pass True or False")
        if self.workers is not None and not (_is_ray(self.workers) or _is_dask(self.workers)):
            raise make("usage", f'invalid workers={self.workers!r}: pass a Dask Client, or "ray"')
        for system in (self.on, self.workers):
            if _is_ray(system) and not import_ray().is_initialized():
                raise make("usage", "this process is not connected to Ray: call ray.init() first")
            if _is_dask(system) and system.asynchronous:
                raise make("usage", "the Dask Client is asynchronous: pass a synchronous one")

    def describe_for_ranks(self) -> tuple[str, list[str]]:
        """Check the arguments of one rank, and return them as text and as flags."""
        if self.workers is not None or self.launcher is not None:
            raise make(
                "usage", "a cluster of ranks takes neither workers= nor launcher=: omit them"
            )
        self.check()
        return str(dataclasses.replace(self, on=None)), self.flags()

    def flags(self) -> list[str]:
        """Return the controller's flags, except those that list the machines."""
        flags = [f"--replicas={operator.index(self.replicas)}", f"--sections={_SECTIONS}"]
        flags.append(f"--keep={operator.index(self.keep)}")
        if self.servers is not None:
            flags.append(f"--servers={operator.index(self.servers)}")
        if self.size is not None:
            flags.append(f"--size={self.size}")
        if self.every is not None:
            every = self.every if isinstance(self.every, str) else f"{float(self.every):.3f}"
            flags.append(f"--every={every}")
        for name in ("launcher", "interface", "ports", "snapshots", "resume"):
            value = getattr(self, name)
            if value is not None:
                flags.append(f"--{name}={os.path.expanduser(os.fsdecode(value))}")
        if self.remote_snapshots:
            flags.append("--remote-snapshots")
        if self.workers is not None:
            flags.append("--remote-workers")
            is_local = self.on is None or _ranks.is_here(self.on)
            if is_local and (address := _address_for(self.workers)):
                flags.append(f"--own-address={address}")
        for name in ("compress", "encrypt"):
            flags.append(f"--{name}={'true' if getattr(self, name) else 'false'}")
        return flags

    def is_like(self, other: Settings) -> bool:
        """Return whether both describe the same cluster, even if their paths are spelled apart."""
        return self.normalized() == other.normalized()

    def normalized(self) -> dict[str, Any]:
        """Return the arguments by name, with absolute paths."""
        arguments = dict(vars(self))
        for name in ("snapshots", "resume"):
            if arguments[name] is not None:
                arguments[name] = os.path.abspath(os.path.expanduser(arguments[name]))
        return arguments

    def __str__(self) -> str:
        arguments = []
        for name, value in vars(self).items():
            is_default = value == getattr(Settings, name)
            if _is_dask(value):
                arguments.append(f"{name}=<the same Client>")
            elif not is_default:
                arguments.append(f"{name}={value!r}")
        return f"mcomp.scratch({', '.join(arguments)})"


def _parse_size(text: str) -> str | int:
    """Convert the sizes that Dask knows but mcomp.cfg doesn't, such as "1GB" and "1.5 GiB"."""
    if text.isdecimal():
        return int(text)
    match = re.fullmatch(r"(\d+(\.\d+)?) *([kmgt])(i?b)?", text.strip().lower())
    if match is None:
        return text
    number, fraction, prefix, unit = match.groups()
    if unit != "b" and not fraction:
        return text
    base = 1000 if unit == "b" else 1024
    return math.ceil(float(number) * base ** ("kmgt".index(prefix) + 1))


def scratch(settings: Settings) -> Scratch:
    """Implement `mcomp.scratch`.

    A cluster that no `with` block manages is probably meant to last. In a notebook, a second call
    usually comes from running the same cell again, and the user expects the arrays to stay.
    """
    group = group_of(settings.on)
    # Ranks check their arguments together, so that a mistake on one of them raises on all.
    if group is None:
        settings.check()
        _check_private(settings)
    # All ranks must take part in a start, so none can decide by itself to reuse a cluster.
    is_interactive = group is None and _ending.is_interactive()
    previous = _running[-1] if _running else None
    if previous is None or previous._owner != os.getpid() or previous._is_in_with_block:
        return Scratch(settings, group)
    is_lost = is_interactive and previous._core.has_lost_memory()
    if is_lost and (settings.resume is None or not previous._settings.is_like(settings)):
        raise make(
            "cluster_lost",
            "the running scratch cluster has lost memory: copy what you need from its remaining "
            "servers, and close() it before you start another one",
        )
    if is_lost or previous._controller.has_exited():
        # Nobody else would tell a notebook's user why the cluster is gone.
        try:
            previous.close()
        except Error as error:
            warnings.warn(str(error), RuntimeWarning, stacklevel=3)
        return Scratch(settings, group)
    if is_interactive and previous._settings.is_like(settings):
        previous._is_reused = True
        return previous
    try:
        names = previous.ls()
        hidden = f"its values, such as {names[0]!r}" if names else None
    except Error as error:
        hidden = f"any values that it still has ({error})"
    if hidden is not None:
        if is_interactive:
            raise make(
                "usage",
                f"a scratch cluster with other arguments is running, and a new one would hide "
                f"{hidden}: keep them with {previous._settings}, or first remove() them or "
                "close() the running cluster",
            )
        warnings.warn(
            f"a scratch cluster is already running, and the new one hides {hidden}: close the "
            "older cluster first",
            RuntimeWarning,
            stacklevel=3,
        )
    return Scratch(settings, group)


def _check_private(settings: Settings) -> None:
    """Object if the job's other processes probably expect to share this cluster, but won't."""
    is_for_workers = _is_ray(settings.on) or _is_dask(settings.on) or settings.workers is not None
    if is_for_workers or _ranks.is_here(settings.on):
        return
    _ranks.refuse_private()
    outer = os.getenv("MCOMP_CONFIG", "")
    # The command sets $MCOMP_PROGRAM, but users can too, so this guess only justifies a warning.
    is_in_command = "MCOMP_PROGRAM" in os.environ and outer.startswith(_FOLDER_PREFIX)
    # If this process or the one that forked it has a cluster, another one is no accident.
    if is_in_command and os.path.exists(outer) and not _running:
        warnings.warn(
            "this program runs under `mcomp scratch`, and mcomp.scratch() hides that cluster "
            "behind a private one: remove the call to share arrays with the rest of the job, or "
            'pass on="here"',
            RuntimeWarning,
            stacklevel=4,
        )


class Scratch(Cluster):
    """A client that owns a temporary cluster. See `mcomp.scratch`."""

    resumed: str | None
    """The snapshot file that this cluster has started from, or None if it started empty."""

    def __init__(self, settings: Settings, group: Group | None) -> None:
        self._settings = settings
        self._owner = os.getpid()
        self._is_in_with_block = False
        self._is_reused = False
        self._ending: _ending.Ending | None = None
        with contextlib.ExitStack() as stack:
            # The workers must stay until the controller has exited, because its last snapshot needs
            # the dirty pages of their mappings.
            sharing = stack.enter_context(contextlib.ExitStack())
            if group is None:
                launcher = _choose_launcher(settings.on)
                controller = Controller(*spawn_controller([*settings.flags(), *launcher.flags]))
                stack.callback(controller.close)
                with launcher.explaining_failures():
                    started = controller.start(launcher)
            else:
                from mcomp._jobs import _on_ranks

                describe = settings.describe_for_ranks
                controller, started = _on_ranks.start(group, describe, settings.ports, stack)
            self._controller = controller
            super().__init__(started["config"])
            self.resumed = started["resumed"]
            if settings.snapshots is not None or settings.resume is not None:
                paths = settings.normalized()
                self._saves_at: str = os.fsdecode(paths["snapshots"] or paths["resume"])
                controller.save_on_sigterm()
                self._ending = _ending.watch(controller)
                # The controller must also learn of a SIGTERM during its exit snapshot.
                sharing.callback(self._ending.close)
            sharing.enter_context(default_client.replaced_by(self._core))
            if group is None:
                self._share(sharing, launcher, LaunchSpec(started["join_spec"]))
            self._end = stack.pop_all()
        _running.append(self)
        atexit.register(self._close_at_exit)

    def _share(self, stack: contextlib.ExitStack, launcher: Launcher, spec: LaunchSpec) -> None:
        """Make this cluster the default in the Dask and Ray workers, until `stack` is closed."""
        on = self._settings.on
        workers = self._settings.workers
        if _is_ray(on) or _is_ray(workers):
            from mcomp._jobs import _on_ray

            stack.enter_context(_on_ray.shared(launcher, self.config, spec))
        for client in {system for system in (on, workers) if _is_dask(system)}:
            from mcomp._jobs import _on_dask

            stack.enter_context(_on_dask.shared(client, self.config, spec, client is on))
        servers = self._settings.servers
        stack.enter_context(launcher.protected(self.config, servers, self._controller.give_notice))

    def _describe(self) -> str:
        return super()._describe() if self in _running else "closed"

    def _without_snapshot(self) -> str:
        if self.resumed is None:
            return super()._without_snapshot()
        return f"resumed from {os.path.basename(self.resumed)}"

    def __enter__(self) -> Scratch:
        self._is_in_with_block = True
        if self._ending is not None:
            self._ending.forgive_ctrl_c()
        return self

    def __exit__(self, *raised: Any) -> None:
        self._is_in_with_block = False
        # A block that has merely borrowed a notebook's cluster must not discard the other arrays.
        if not self._is_reused:
            self._close(raised[1])

    def close(self) -> None:
        """Save an exit snapshot if there is a folder for it, stop the servers, and free the memory.

        If the snapshot can't be saved, as on a full disk or while a server keeps dying, this logs
        the reason and waits until it can. In a forked child, it only closes the child's client, and
        the cluster keeps running. If ranks share the cluster, only the last one to close it does
        all this, and the others return at once.

        Raises
        ------
        mcomp.errors.ClusterLostError
            If memory is lost, and that has either prevented the snapshot, or might have caused the
            `mcomp.Error` that is being handled.
        ConnectionError
            If SIGTERM has ended that wait, or if one of the cluster's processes kept dying. The
            cluster is removed anyway.
        """
        if self._ending is not None and not self._is_in_with_block:
            self._ending.forgive_ctrl_c()
        # In a `finally` block, this is the exception that is ending the job.
        self._close(sys.exception())

    def _close_at_exit(self) -> None:
        self._close(None, is_exiting=True)

    def _close(self, error: BaseException | None, is_exiting: bool = False) -> None:
        if os.getpid() != self._owner or self not in _running:
            super().close()
            return
        if isinstance(error, SystemExit) and error.code in (None, 0):
            error = None
        lacks_only_close = False
        try:
            with self._end:
                atexit.unregister(self._close_at_exit)
                _running.remove(self)
                self._end.callback(_mapping_registry.keep_after_end, self._core)
                # Arrays that outlive the cluster must not wait for it to return.
                self._end.callback(self._core.stop_waiting)
                end = self._end_of_job(error, is_exiting)
                self._controller.report_end(end)
                if is_exiting and end == "failed" and self._ending is not None:
                    lacks_only_close = self._ending.lacks_only_close()
                if _ending.has_seen_ctrl_c(error):
                    self._report_silent_server()
                # Our session ends with the cluster anyway.
                try:
                    with contextlib.suppress(Error):
                        super().close()
                except KeyboardInterrupt:
                    # We go on to wait for the controller.
                    self._report_silent_server()
                    raise
        except ClusterLostError as lost:
            if error is None or isinstance(error, Exception):
                raise
            # A loop that retries after a loss must not swallow Ctrl-C.
            log(str(lost))
        finally:
            self._core.settle_mappings()
        if lacks_only_close and self._might_resume_from_checkpoint():
            log(
                "this job counts as interrupted, so a resume goes back to its last checkpoint, if "
                "it has one. To finish a job at a prompt or with sys.exit(), use `with "
                "mcomp.scratch(...)`, or call close() on its cluster once the work has succeeded"
            )

    def _might_resume_from_checkpoint(self) -> bool:
        """Return False if we can tell that a resume won't pass over an interrupted job's state."""
        if self._settings.every is not None:
            return False
        folder = self._saves_at
        if os.path.isfile(folder):
            folder = os.path.dirname(os.path.realpath(folder))
        # Only the machine that writes the snapshots is sure to see the folder.
        if not os.path.exists(os.path.join(folder, "mcomp.snapshot-key")):
            return True
        own_files = glob.glob(glob.escape(os.path.join(folder, self._core.name)) + "*.mcs")
        try:
            return any(Dataset(path).kind in ("checkpoint", "mid-step") for path in own_files)
        except Error:
            return True

    def _report_silent_server(self) -> None:
        """Say so if a server doesn't reply. The controller takes far longer to notice an outage."""
        with contextlib.suppress(Error):
            for is_ok, text in open_core(self.config, timeout=_PROBE_TIMEOUT).status():
                if not is_ok and not self._core.has_lost_memory():
                    log(f"the job's end might have to wait for the network: {text}")
                    return

    def _end_of_job(self, error: BaseException | None, is_exiting: bool) -> _ending.End:
        if error is not None:
            return "call_failed" if _involves_mcomp(error) else "failed"
        if self._ending is None:
            return "succeeded"
        return self._ending.at_exit() if is_exiting else self._ending.at_close()


def _involves_mcomp(error: BaseException) -> bool:
    """Return whether an exception is one of ours, or wraps one as Ray's errors of tasks do."""
    candidates = (error, error.__cause__, getattr(error, "cause", None))
    return any(isinstance(candidate, Error) for candidate in candidates)


def _is_ray(system: Any) -> bool:
    return isinstance(system, str) and system == "ray"


def _is_dask(system: Any) -> bool:
    return isinstance(system, getattr(sys.modules.get("distributed"), "Client", ()))


def _address_for(workers: Any) -> str | None:
    """Return this machine's address on the network of a Dask or Ray cluster, if we can tell."""
    if _is_ray(workers):
        return _addresses.towards([import_ray().util.get_node_ip_address()])
    from mcomp._jobs import _on_dask

    return _addresses.towards(_on_dask.hosts(workers))


def _choose_launcher(on: Any) -> Launcher:
    """Return the launcher for the `on` argument of `mcomp.scratch`."""
    if on is None or _ranks.is_here(on):
        return Launcher()
    if (
        isinstance(on, (list, tuple))
        and on
        and all(isinstance(host, str) and "," not in host for host in on)
    ):
        # The trailing comma marks a host list, even if its only host is named "slurm".
        return Launcher(f"--on={','.join(on)},")
    if isinstance(on, str) and on == "slurm":
        return Launcher("--on=slurm")
    if _is_ray(on):
        from mcomp._jobs._on_ray import RayLauncher

        return RayLauncher()
    if _is_dask(on):
        from mcomp._jobs._on_dask import DaskLauncher

        return DaskLauncher(on)
    raise make(
        "usage",
        f'invalid on={on!r}: pass "here", a Dask Client, "ray", "slurm", "torch", an mpi4py '
        "communicator, or a list of ssh hosts",
    )
