"""A scratch cluster on the machines of Dask's workers."""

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
"""Seconds for which a silent worker delays the end of the cluster."""

_CHECK_INTERVAL_MS = 500


class DaskLauncher(Launcher):
    """Starts each guard from one worker of its machine."""

    def __init__(self, client: Any) -> None:
        if client.asynchronous:
            raise make("usage", "the Dask Client is asynchronous: pass a synchronous one")
        self._client = client
        # `scheduler_info` lists only a few workers.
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
            # Dask may have ended first. The exit of a forked child comes here too, and lacks the
            # threads of the client.
            with contextlib.suppress(Exception):
                if self._client.status == "running" and os.getpid() == pid:
                    remove = self._client.scheduler.unregister_worker_plugin
                    self._client.sync(remove, name=plugin.name, callback_timeout=_END_TIMEOUT)


async def _start_node_daemon(launch_spec: LaunchSpec, host: str) -> str:
    """A thread waits for the guard, because this runs in the event loop of the worker."""
    return await asyncio.to_thread(launch_spec.start_node_daemon, host)


class _Plugin(WorkerPlugin):  # type: ignore[misc, unused-ignore]
    """Makes a scratch cluster the default of each worker, also of those that start later on its
    machines.

    A killed creator cannot remove the plugin, so the plugin also ends with the folder of the
    cluster.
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
