"""Running a scratch cluster on the machines of Dask's workers, and sharing it with them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pickle
from collections.abc import Callable, Iterator
from typing import Any

from distributed import WorkerPlugin
from distributed.comm.addressing import get_address_host
from distributed.core import Status

from mcomp._cluster import Cluster
from mcomp._default_client import default_client
from mcomp._errors import Error, make
from mcomp._jobs import _dask_scaling
from mcomp._jobs._launchers import EndedError, Launcher, LaunchSpec, Membership

_END_TIMEOUT = 10
"""The longest time, in seconds, that an unresponsive worker can delay the cluster's shutdown."""

_CHECK_INTERVAL = 0.5
"""Seconds between two checks of a worker's node daemon."""

_RETRY_INTERVAL = 3
"""Seconds until we try again to start a node daemon."""

_JOB_ID_VARIABLES = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "JOB_ID")
"""The same as in launch/src/scratch/batch.rs."""


class DaskLauncher(Launcher):
    """Starts each machine's node daemon from one of the Dask workers there."""

    remedy_from_outside = (
        "If this machine reaches only the scheduler, as with Dask Gateway, submit the whole job as "
        "a task, which passes its distributed.worker_client() as on="
    )

    def __init__(self, client: Any) -> None:
        self._client = client
        self._has_own_job: dict[str, bool] = {}
        # We list the workers with `nthreads`, because `scheduler_info` truncates its list.
        worker_by_host = {get_address_host(worker): worker for worker in client.nthreads()}
        self._workers = sorted(worker_by_host.items())
        if not self._workers:
            raise make(
                "unavailable",
                "the Dask Client has no workers to run the servers: call its wait_for_workers() "
                "first (with adapt(), set minimum=1), or pass it as workers= instead of on=",
            )
        super().__init__(*(f"--machine={host}" for host, _ in self._workers))

    def start_node_daemon(self, machine: int, launch_spec: LaunchSpec) -> str:
        host, worker = self._workers[machine]
        replies = self._client.run(_start_node_daemon, launch_spec, host, workers=[worker])
        output, batch_job = replies[worker]
        self._has_own_job[worker] = batch_job != _batch_job()
        return output

    def has_lost_machine(self) -> bool:
        present = self._client.nthreads()
        return any(worker not in present for _, worker in self._workers)

    def protected(
        self, name: str, servers: int | None, give_notice: Callable[[], None]
    ) -> contextlib.AbstractContextManager[None]:
        starters = {worker: self._has_own_job[worker] for _, worker in self._workers[:servers]}
        return _dask_scaling.protected(self._client, name, starters, give_notice)


def hosts(client: Any) -> Iterator[str]:
    """Yield the host at which the client reaches its scheduler, and then those of the workers."""
    yield get_address_host(client.scheduler.address)
    for worker in client.nthreads():
        yield get_address_host(worker)


@contextlib.contextmanager
def shared(client: Any, config: str, join_spec: LaunchSpec, has_servers: bool) -> Iterator[None]:
    """Make a cluster the default in the client's present and future workers, in a `with` block."""
    plugin = _Plugin(config, client.id, join_spec, has_servers)
    pid = os.getpid()
    try:
        client.register_plugin(plugin)
        yield
    finally:
        # Dask might have shut down already. A forked child also gets here when it exits, but it
        # lacks the Dask client's threads, so it must not call the client.
        with contextlib.suppress(Exception):
            if client.status == "running" and os.getpid() == pid:
                remove = client.scheduler.unregister_worker_plugin
                client.sync(remove, name=plugin.name, callback_timeout=_END_TIMEOUT)


async def _start_node_daemon(launch_spec: LaunchSpec, host: str) -> tuple[str, list[str | None]]:
    """Start the daemon from a thread, to avoid blocking the worker's event loop."""
    return await asyncio.to_thread(launch_spec.start_node_daemon, host), _batch_job()


def _batch_job() -> list[str | None]:
    return [os.getenv(name) for name in _JOB_ID_VARIABLES]


async def _unregister_orphan(name: str, owner: str, dask_scheduler: Any) -> None:
    """Run in the scheduler when a worker has seen the end of a cluster.

    A firewall can look the same to a single worker, so the owner's Dask client must be gone too.
    """
    if name in dask_scheduler.worker_plugins and owner not in dask_scheduler.clients:
        await dask_scheduler.unregister_worker_plugin(comm=None, name=name)


class _Plugin(WorkerPlugin):  # type: ignore[misc, unused-ignore]
    """Joins a worker to a scratch cluster, and makes that cluster its default.

    The cluster's owner can't unregister the plugin if it is killed, or has closed its Dask client
    first. So a worker does that too, once its node daemon has noticed the end of the cluster.
    Otherwise each new worker would try to join all such clusters that its scheduler has ever seen.
    """

    def __init__(self, config: str, owner: str, join_spec: LaunchSpec, has_servers: bool) -> None:
        self.name = config
        self._owner = owner
        self._has_servers = has_servers
        self._join_spec = join_spec

    async def setup(self, worker: Any) -> None:
        self._end = contextlib.ExitStack()
        self._membership: Membership | None = None
        self._cluster: Cluster | None = None
        self._has_ended = False
        self._end.callback(self._leave)
        # A late worker sets up all plugins concurrently. We reserve the default before the first
        # `await`, so that the newest cluster wins.
        self._supply_default = self._end.enter_context(default_client.reserved())
        await self._join()
        if self._has_ended:
            self._deactivate(worker)
        else:
            self._end.callback(asyncio.create_task(self._stay_joined(worker)).cancel)

    async def _join(self) -> None:
        """Start a node daemon. We only log a failure, because an exception would end the worker."""
        self._leave()
        try:
            self._membership = await asyncio.to_thread(self._join_spec.join)
            if self._cluster is None:
                self._cluster = self._end.enter_context(Cluster(self.name))
                self._supply_default(self._cluster._core)
        except (Error, OSError) as error:
            logging.getLogger("distributed.worker").warning("mcomp: %s", error)
            self._has_ended = isinstance(error, EndedError)
            self._leave()
            if self._cluster is None:
                # Tasks that need the cluster must fail, instead of using another one.
                self._supply_default(None)

    async def _stay_joined(self, worker: Any) -> None:
        """Keep a node daemon running until the cluster has ended, and then deactivate."""
        while not self._has_ended:
            if self._membership is None:
                await asyncio.sleep(_RETRY_INTERVAL)
                await self._join()
            elif not self._membership.has_exited():
                await asyncio.sleep(_CHECK_INTERVAL)
            elif self._membership.has_seen_the_end():
                self._has_ended = True
            else:
                await self._join()
        self._deactivate(worker)

    def _deactivate(self, worker: Any) -> None:
        worker.loop.add_callback(self._report_end, worker)
        self._stop_waiting()
        self._end.close()

    async def _report_end(self, worker: Any) -> None:
        # If this fails, the next worker that starts reports the end again.
        with contextlib.suppress(Exception):
            await worker.scheduler.run_function(
                function=pickle.dumps(_unregister_orphan),
                args=pickle.dumps((self.name, self._owner)),
            )

    def _stop_waiting(self) -> None:
        """Keep the ended cluster's tasks from occupying the worker until they time out."""
        if self._cluster is not None:
            self._cluster._core.stop_waiting()

    def _leave(self) -> None:
        if self._membership is not None:
            self._membership.close()
            self._membership = None

    async def teardown(self, worker: Any) -> None:
        """Run when the cluster has ended, or when the worker leaves it."""
        with self._end:
            if worker.status != Status.closing:
                self._stop_waiting()
            elif self._has_servers and not self._has_ended:
                await _dask_scaling.await_snapshot(worker, worker.address, self.name)
