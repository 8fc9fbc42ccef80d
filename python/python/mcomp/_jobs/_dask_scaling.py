"""Protects the machines of a scratch cluster's servers when Dask scales down.

A scheduler plugin keeps Dask from choosing their workers. If one leaves anyway, the plugin has the
cluster saved. The worker waits for that, because its batch job ends when it exits. So does whoever
has retired it, who cancels that job next.

The plugin and the cluster's owner talk through Dask's events, under the plugin's name:
`{"leaving": WORKER}` is answered by `{"saved": WORKER}`, and `{"ended": True}` removes the plugin.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
from collections.abc import Callable, Iterator
from types import MethodType
from typing import Any

from distributed import NannyPlugin, SchedulerPlugin
from distributed.comm.addressing import get_address_host
from distributed.core import Status, rpc

from mcomp._display import log
from mcomp._libraries import dask_internals

_OWNER_TIMEOUT = 600
"""Seconds without a heartbeat from the cluster's owner, after which a worker retires unsaved."""

_CONNECT_TIMEOUT = 2
"""Seconds for which a closing worker tries to reach its scheduler, which might be gone."""


@contextlib.contextmanager
def protected(
    client: Any, name: str, starters: dict[str, bool], give_notice: Callable[[], None]
) -> Iterator[None]:
    """Run the plugin in a `with` block.

    `starters` has the address of each worker that has started servers, and says whether that worker
    has a batch job of its own. `give_notice` returns once the cluster has tried to save.
    """

    def on_event(event: tuple[float, dict[str, Any]]) -> None:
        _, message = event
        if "leaving" in message:
            # The client handles no other message from the scheduler until we return.
            client.loop.add_callback(save_for, message["leaving"])

    async def save_for(worker: str) -> None:
        leaving.append(worker)
        if len(leaving) > 1:
            return
        try:
            # An exiting interpreter starts no threads, but it is about to save anyway.
            with contextlib.suppress(RuntimeError):
                await asyncio.to_thread(give_notice)
        finally:
            saved = leaving.copy()
            leaving.clear()
            for address in saved:
                await acknowledge(address)

    async def acknowledge(worker: str) -> None:
        # The worker waits for this message for as long as our client is alive.
        while client.status == "running":
            with contextlib.suppress(OSError):
                await client.scheduler.log_event(topic=name, msg={"saved": worker})
                return
            await asyncio.sleep(1)

    # The workers that share the running snapshot.
    leaving: list[str] = []
    pid = os.getpid()
    client.subscribe_topic(name, on_event)
    try:
        client.register_plugin(_ServerProtection(name, client.id, starters))
    except ImportError as error:
        log(f"Dask might retire the workers with servers: install mcomp on its scheduler ({error})")
    try:
        yield
    finally:
        # Dask might have shut down already, and a forked child lacks the client's threads.
        with contextlib.suppress(Exception):
            if client.status == "running" and os.getpid() == pid:
                client.unsubscribe_topic(name)
                client.log_event(name, {"ended": True})


async def await_snapshot(node: Any, worker: str, name: str) -> None:
    """Wait until the cluster has saved, if the closing `worker` makes that necessary.

    `node` is that worker or its nanny.
    """
    options = {"connection_args": node.connection_args, "timeout": _CONNECT_TIMEOUT}
    connect: Any = rpc
    with contextlib.suppress(OSError):
        async with connect(node.scheduler.address, **options) as scheduler:
            await scheduler.mcomp_before_leaving(name=name, worker=worker)


async def _before_leaving(scheduler: Any, name: str, worker: str) -> None:
    """Answer `await_snapshot` in the scheduler. The cluster might have ended in the meantime."""
    if name in scheduler.plugins:
        await scheduler.plugins[name].before_leaving(worker)


class _PatientNanny(NannyPlugin):  # type: ignore[misc, unused-ignore]
    """Makes a closing nanny wait too, which would otherwise kill its worker after four seconds."""

    def __init__(self, name: str) -> None:
        self.name = name

    async def teardown(self, nanny: Any) -> None:
        if nanny.status == Status.closing and nanny.worker_address:
            await await_snapshot(nanny, nanny.worker_address, self.name)


class _ServerProtection(SchedulerPlugin):  # type: ignore[misc, unused-ignore]
    def __init__(self, name: str, owner: str, starters: dict[str, bool]) -> None:
        self.name = name
        self._owner = owner
        # For each machine with servers, whether they end with the batch job of some of its workers.
        self._has_own_job = {get_address_host(worker): own for worker, own in starters.items()}
        # The workers that are leaving those machines. Each event is set once its worker can go.
        self._leaving: dict[str, asyncio.Event] = {}

    async def start(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        scheduler.handlers["mcomp_before_leaving"] = MethodType(_before_leaving, scheduler)
        # Nobody waits for the nannies, because one might be stuck in its start, or have vanished.
        plugin = pickle.dumps(_PatientNanny(self.name))
        scheduler.loop.add_callback(scheduler.register_nanny_plugin, None, plugin, self.name, False)

    def valid_workers_downscaling(self, scheduler: Any, workers: list[Any]) -> list[Any]:
        needed = set()
        for host, has_own_job in self._has_own_job.items():
            addresses = self._workers_on(host)
            # dask-jobqueue cancels a whole batch job when it retires any of that job's workers.
            needed.update(addresses if has_own_job else addresses[:1])
        return [worker for worker in workers if worker.address not in needed]

    def _workers_on(self, host: str) -> list[str]:
        addresses = self._scheduler.host_info.get(host, {}).get("addresses", ())
        return sorted(address for address in addresses if address not in self._leaving)

    def log_event(self, topic: str, msg: Any) -> None:
        if not isinstance(msg, dict):
            return
        # Only this event tells a retirement from a death, after which a nanny starts a new worker.
        if topic == "all" and msg.get("action") == "remove-worker" and msg.get("expected"):
            self._give_notice(msg["worker"])
        elif topic == self.name and msg.get("saved") in self._leaving:
            self._leaving[msg["saved"]].set()
        elif topic == self.name and "ended" in msg:
            self._end()

    def _give_notice(self, worker: str) -> None:
        host = get_address_host(worker)
        if host not in self._has_own_job or worker in self._leaving:
            return
        self._leaving[worker] = asyncio.Event()
        if self._has_own_job[host] or not self._workers_on(host):
            self._scheduler.log_event(self.name, {"leaving": worker})
        else:
            self._leaving[worker].set()

    async def before_leaving(self, worker: str) -> None:
        self._give_notice(worker)
        await self._await_snapshot(worker)

    async def _await_snapshot(self, worker: str) -> None:
        saved = self._leaving.get(worker)
        owner = self._scheduler.clients.get(self._owner)
        last_seen = None
        # A large snapshot can take any time, and the owner reports if it fails or stalls.
        while saved and owner and not saved.is_set() and owner.last_seen != last_seen:
            last_seen = owner.last_seen
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(saved.wait(), _OWNER_TIMEOUT)

    async def remove_worker(
        self, scheduler: Any, worker: str, *, stimulus_id: str, **_: Any
    ) -> None:
        # A worker that retires itself waits later, while it closes. If we delayed it here, its next
        # heartbeat would close its nanny too, and defeat `--lifetime-restart`.
        if not stimulus_id.startswith(dask_internals.SELF_RETIREMENT_STIMULUS):
            await self._await_snapshot(worker)

    def add_worker(self, scheduler: Any, worker: str) -> None:
        # A worker with a fixed port returns with the same address.
        self._leaving.pop(worker, asyncio.Event()).set()

    def remove_client(self, scheduler: Any, client: str) -> None:
        if client == self._owner:
            self._end()

    def _end(self) -> None:
        self._scheduler.remove_plugin(self.name)
        self._scheduler.loop.add_callback(self._remove_from_nannies)
        for saved in self._leaving.values():
            saved.set()

    async def _remove_from_nannies(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            await self._scheduler.unregister_nanny_plugin(comm=None, name=self.name)
