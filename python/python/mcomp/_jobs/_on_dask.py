"""Running a scratch cluster on the machines of a Dask cluster's workers."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from typing import Any

from distributed import WorkerPlugin
from distributed.comm.addressing import get_address_host
from tornado.ioloop import PeriodicCallback

from mcomp._cluster import Cluster
from mcomp._default_client import default_client
from mcomp._errors import make
from mcomp._jobs._discovery import is_private
from mcomp._jobs._launchers import Launcher, LaunchSpec

_END_TIMEOUT = 10
"""The longest time, in seconds, that an unresponsive worker can delay the cluster's shutdown."""

_CHECK_INTERVAL_MS = 500


class DaskLauncher(Launcher):
    """Starts each machine's node daemon from one of the Dask workers there."""

    def __init__(self, client: Any) -> None:
        if client.asynchronous:
            raise make("usage", "the Dask Client is asynchronous: pass a synchronous one")
        self._client = client
        # We list the workers with `nthreads`, because `scheduler_info` truncates its list.
        worker_by_host = {get_address_host(worker): worker for worker in client.nthreads()}
        self._workers = sorted(worker_by_host.items())
        if not self._workers:
            raise make(
                "unavailable", "the Dask Client has no workers: call its wait_for_workers() first"
            )
        super().__init__(*(f"--machine={host}" for host, _ in self._workers))

    def start_node_daemon(self, machine: int, launch_spec: LaunchSpec) -> str:
        host, worker = self._workers[machine]
        return self._client.run(_start_node_daemon, launch_spec, host, workers=[worker])[worker]

    @contextlib.contextmanager
    def shared(self, config: str) -> Iterator[None]:
        plugin = _Plugin(config)
        pid = os.getpid()
        try:
            self._client.register_plugin(plugin)
            yield
        finally:
            # Dask might have shut down already. A forked child also gets here when it exits, but it
            # lacks the Dask client's threads, so it must not call the client.
            with contextlib.suppress(Exception):
                if self._client.status == "running" and os.getpid() == pid:
                    remove = self._client.scheduler.unregister_worker_plugin
                    self._client.sync(remove, name=plugin.name, callback_timeout=_END_TIMEOUT)


async def _start_node_daemon(launch_spec: LaunchSpec, host: str) -> str:
    """Start the daemon from a thread, to avoid blocking the worker's event loop."""
    return await asyncio.to_thread(launch_spec.start_node_daemon, host)


class _Plugin(WorkerPlugin):  # type: ignore[misc, unused-ignore]
    """Makes a scratch cluster the default in all current and future workers on its machines.

    If the process that owns the cluster is killed, nobody unregisters the plugin. So the plugin
    also deactivates itself when the cluster's folder disappears.
    """

    def __init__(self, config: str) -> None:
        self.name = config

    def setup(self, worker: Any) -> None:
        self._end = contextlib.ExitStack()
        if is_private(self.name):
            cluster = self._end.enter_context(Cluster(self.name))
            self._end.enter_context(default_client.replaced_by(cluster._core))
            check = PeriodicCallback(self._end_with_folder, _CHECK_INTERVAL_MS)
            self._end.callback(check.stop)
            check.start()

    def _end_with_folder(self) -> None:
        if not is_private(self.name):
            self._end.close()

    def teardown(self, worker: Any) -> None:
        self._end.close()
